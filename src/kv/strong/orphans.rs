//! Releases a queue job after a worker's request to take it has timed out. Paxos may still choose
//! that request, and the job's group would then be blocked for a whole lease by a worker that never
//! got the job.

use std::sync::Arc;
use std::time::Duration;

use super::{CHECK_INTERVAL, Strong};
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::queue::step::QueueStep;
use ringfort_runtime::worker;

/// How long a release waits for a majority. After that, only the end of the lease frees the job.
const RETRY_BUDGET: Duration = Duration::from_secs(600);

/// Proposes the release in the background. If the request to take the job has had no effect, the
/// release changes nothing, but prevents that request from taking effect later.
pub(super) fn release(strong: &Arc<Strong>, key: &IndexKey, step: QueueStep) {
    let strong = Arc::clone(strong);
    let key = key.clone();
    worker::spawn("orphaned job", async move {
        let started_at = SteadyTime::now();
        while started_at.elapsed() < RETRY_BUDGET {
            // Wait in the key's queue even without a majority. The first proposal that succeeds
            // then includes the release, so no other step can find the lease expired first.
            let attempt_started_at = SteadyTime::now();
            if strong.apply_queue_step(&key, step.clone()).await.is_ok() {
                return;
            }

            if attempt_started_at.elapsed() < CHECK_INTERVAL {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    });
}
