//! Lets another subsystem add its events to the streams of a bucket.

use std::sync::atomic::Ordering;

use super::Watches;
use super::event::KeyChange;
use ringfort_base::id::BucketId;
use ringfort_base::time::SteadyTime;

impl Watches {
    /// Notifies this node's watchers of a key, if it has any.
    pub fn announce(&self, bucket: BucketId, key: &[u8], change: impl FnOnce() -> KeyChange) {
        let Some(watched) = self.buckets.lock().get(&bucket).cloned() else {
            return;
        };

        let mut clients = watched.clients.lock();
        if clients.audience.is_watched(key) {
            clients.publish(key, change(), SteadyTime::now().as_millis());
            self.events.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Notifies this node's watchers that they may have missed an event.
    pub(crate) fn announce_reset(&self, bucket: BucketId) {
        let Some(watched) = self.buckets.lock().get(&bucket).cloned() else {
            return;
        };
        watched
            .clients
            .lock()
            .audience
            .reset(|signal| signal.send_replace(()));
        self.resets.fetch_add(1, Ordering::Relaxed);
    }
}
