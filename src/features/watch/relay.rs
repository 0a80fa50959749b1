//! Lets another subsystem, such as presence, add its events to the change streams that clients have
//! open on a bucket.

use std::sync::atomic::Ordering;

use super::Watches;
use super::event::KeyChange;
use ringfort_base::id::BucketId;
use ringfort_base::time::SteadyTime;

impl Watches {
    /// Publishes a change to this node's clients that watch `key`. `make_change` is called only if
    /// there are such clients.
    pub fn publish_change(
        &self,
        bucket: BucketId,
        key: &[u8],
        make_change: impl FnOnce() -> KeyChange,
    ) {
        let Some(watched_bucket) = self.buckets.lock().get(&bucket).cloned() else {
            return;
        };

        let mut clients = watched_bucket.clients.lock();
        if clients.audience.is_watched(key) {
            clients.publish(key, make_change(), SteadyTime::now().as_millis());
            self.event_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends a reset event ("any key may have changed") to this node's clients that watch the
    /// bucket, because they may have missed a change.
    pub(crate) fn publish_reset(&self, bucket: BucketId) {
        let Some(watched_bucket) = self.buckets.lock().get(&bucket).cloned() else {
            return;
        };
        watched_bucket
            .clients
            .lock()
            .audience
            .reset(|signal| signal.send_replace(()));
        self.reset_count.fetch_add(1, Ordering::Relaxed);
    }
}
