//! Lets another subsystem add its events to the streams of a bucket.

use std::sync::atomic::Ordering;

use super::Watches;
use super::event::KeyChange;
use ringfort_base::id::BucketId;
use ringfort_base::time::SteadyTime;

impl Watches {
    /// Publishes a change to this node's clients that watch `key`. `change` is called only if there
    /// are any.
    pub fn announce(&self, bucket: BucketId, key: &[u8], change: impl FnOnce() -> KeyChange) {
        let Some(watched) = self.buckets.lock().get(&bucket).cloned() else {
            return;
        };

        let mut clients = watched.clients.lock();
        if clients.audience.is_watched(key) {
            clients.publish(key, change(), SteadyTime::now().as_millis());
            self.event_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends a reset to this node's clients that watch the bucket, because they may have missed an
    /// event.
    pub(crate) fn announce_reset(&self, bucket: BucketId) {
        let Some(watched) = self.buckets.lock().get(&bucket).cloned() else {
            return;
        };
        watched
            .clients
            .lock()
            .audience
            .reset(|signal| signal.send_replace(()));
        self.reset_count.fetch_add(1, Ordering::Relaxed);
    }
}
