//! Releases a job whose take has timed out. The take may still be chosen, and the job's group would
//! then wait a whole lease for a worker that never got the job.

use std::sync::Arc;
use std::time::Duration;

use super::{CHECK_INTERVAL, Strong};
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::queue::step::QueueStep;
use ringfort_runtime::worker;

/// How long a release waits for a majority. After that, only the end of the lease frees the job.
const RETRY_BUDGET: Duration = Duration::from_secs(600);

/// Proposes the release in the background. If the take has had no effect, the release changes
/// nothing, but keeps the take from having one later.
pub(super) fn release(strong: &Arc<Strong>, key: &IndexKey, step: QueueStep) {
    let strong = Arc::clone(strong);
    let key = key.clone();
    worker::spawn("orphaned job", async move {
        let began = SteadyTime::now();
        while began.elapsed() < RETRY_BUDGET {
            // Wait in the key's queue even without a majority. The first proposal that succeeds
            // then has this step, and no other step can find the lease expired before it.
            let attempt_began = SteadyTime::now();
            if strong.step(&key, step.clone()).await.is_ok() {
                return;
            }

            if attempt_began.elapsed() < CHECK_INTERVAL {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    });
}
