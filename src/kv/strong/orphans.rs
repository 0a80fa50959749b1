//! Releases a job whose take has timed out. The take may still be chosen, and its group would then wait a whole lease
//! for a worker that never got the job.

use std::sync::Arc;
use std::time::Duration;

use super::{CHECK_EVERY, Strong};
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::queue::step::Step;
use ringfort_runtime::worker;

/// How long a release waits for a majority. After that, only the end of the lease frees the job.
const RETRY_FOR: Duration = Duration::from_secs(600);
/// Short, because the release must come before any other step finds the lease expired.
const MAJORITY_POLL: Duration = Duration::from_millis(50);

/// If the take has had no effect, the release changes nothing, and keeps it from having one later.
pub(super) fn release(strong: &Arc<Strong>, key: &IndexKey, step: Step) {
    let strong = Arc::clone(strong);
    let key = key.clone();
    worker::spawn("orphaned job", async move {
        let began = SteadyTime::now();
        while began.elapsed() < RETRY_FOR {
            let has_majority = strong.reaches_majority(&key, &[]);
            if has_majority && strong.step(&key, step.clone()).await.is_ok() {
                return;
            }
            tokio::time::sleep(if has_majority { CHECK_EVERY } else { MAJORITY_POLL }).await;
        }
    });
}
