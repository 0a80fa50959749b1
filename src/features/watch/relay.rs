//! Lets other subsystems publish events to the clients that watch a bucket. For example, the
//! presence service publishes that a device came online.

use std::sync::atomic::Ordering;

use super::Watches;
use super::event::KeyChange;
use ringfort_base::id::BucketId;
use ringfort_base::time::MonotonicTime;

impl Watches {
    /// Publishes a change to this node's clients that watch `key`. `build_change` is called only if
    /// there are such clients.
    pub fn publish_change(
        &self,
        bucket_id: BucketId,
        key: &[u8],
        build_change: impl FnOnce() -> KeyChange,
    ) {
        let Some(watched_bucket) = self.watched_buckets.lock().get(&bucket_id).cloned() else {
            return;
        };

        let mut clients = watched_bucket.clients.lock();
        if clients.stream_subscribers.is_watched(key) {
            clients.publish(key, build_change(), MonotonicTime::now().as_millis());
            self.event_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends a reset event ("any key may have changed") to this node's clients that watch the
    /// bucket. Call it when they may have missed a change.
    pub(crate) fn publish_reset(&self, bucket_id: BucketId) {
        let Some(watched_bucket) = self.watched_buckets.lock().get(&bucket_id).cloned() else {
            return;
        };
        watched_bucket
            .clients
            .lock()
            .stream_subscribers
            .reset(|signal| signal.send_replace(()));
        self.reset_count.fetch_add(1, Ordering::Relaxed);
    }
}
