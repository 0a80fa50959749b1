//! Releases an orphaned job of a job queue. When a worker's request to take a job times out, Paxos
//! may still choose that request later. The job would then be leased to a worker that never got it,
//! and the jobs that must run after it (its group) would be blocked until the lease ends.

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
pub(super) fn release_in_background(strong: &Arc<Strong>, key: &IndexKey, step: QueueStep) {
    let strong = Arc::clone(strong);
    let key = key.clone();
    worker::spawn("orphaned job", async move {
        let started_at = SteadyTime::now();
        while started_at.elapsed() < RETRY_BUDGET {
            // Submit the release even while there is no majority, so that it waits among the key's
            // pending requests. The first proposal that succeeds then includes the release, so no
            // other request can find the lease expired first.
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
