//! Releases an *orphaned* job: a queued job that is leased to a worker that never received it. This
//! happens if the worker's request for a job times out, but Paxos later commits that request. In a
//! group of jobs that run in order, the orphan would block the later jobs until its lease ends.

use std::sync::Arc;
use std::time::Duration;

use super::{CHECK_INTERVAL, Strong};
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::queue::step::QueueStep;
use ringfort_runtime::worker;

/// How long a release is retried while no majority of the key's replicas is reachable. After that,
/// the job stays leased until its lease expires.
const RETRY_BUDGET: Duration = Duration::from_secs(600);

/// Proposes `release_step` in the background. The step releases the lease, or cancels the worker's
/// timed-out request if that has not been applied yet.
pub(super) fn release_in_background(strong: &Arc<Strong>, key: &IndexKey, release_step: QueueStep) {
    let strong = Arc::clone(strong);
    let key = key.clone();
    worker::spawn("orphaned job", async move {
        let started_at = MonotonicTime::now();
        while started_at.elapsed() < RETRY_BUDGET {
            // Submit the release even while no majority is reachable. The release then waits in the
            // key's queue of pending operations, and is part of the first Paxos proposal that
            // succeeds. Otherwise another request could run first, find the lease expired, and
            // treat the job as timed out.
            let attempt_started_at = MonotonicTime::now();
            if strong
                .apply_queue_step(&key, release_step.clone())
                .await
                .is_ok()
            {
                return;
            }

            if attempt_started_at.elapsed() < CHECK_INTERVAL {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    });
}
