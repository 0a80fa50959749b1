//! A long poll that waits for one key to change. One task per watched bucket (the driver) reads a
//! changed key once, and all waiters for that key share the result.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{WatchedBucket, Watches};
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_kv::Keys;
use ringfort_kv::requests::ReadValue;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

pub struct KeyWaiter {
    kv: Keys,
    watched_bucket: Arc<WatchedBucket>,
    bucket_name: String,
    key: Key,
    /// The result of the driver's latest read of the key.
    latest_read: watch::Receiver<Option<Arc<Object>>>,
}

impl Watches {
    /// Starts to listen for changes of a key. Fails if the bucket is missing, or if too many
    /// buckets are watched.
    ///
    /// Call this before reading the key. Otherwise a change between the two calls would be missed.
    pub async fn create_waiter(
        self: &Arc<Self>,
        caller: &Caller,
        bucket_name: &str,
        key: &Key,
    ) -> Result<KeyWaiter, NodeError> {
        let bucket_id = self.watchable_bucket_id(bucket_name).await?;
        let (watched_bucket, latest_read) =
            self.add_client(bucket_id, caller.share.as_ref(), |clients| {
                clients
                    .waiters
                    .entry(key.as_bytes().to_vec())
                    .or_default()
                    .subscribe()
            })?;
        Ok(KeyWaiter {
            kv: self.kv.clone(),
            watched_bucket,
            bucket_name: bucket_name.to_owned(),
            key: key.clone(),
            latest_read,
        })
    }
}

impl KeyWaiter {
    /// Whether the bucket's watch has ended. If so, [`Self::wait_for_change`] returns immediately.
    pub fn has_ended(&self) -> bool {
        self.latest_read.has_changed().is_err()
    }

    /// Waits until the key's value differs from `last_value` or the watch ends, and returns the
    /// current value. `last_value` must come from a quorum read.
    pub async fn wait_for_change(
        &mut self,
        last_value: Option<&ReadValue>,
    ) -> Result<Option<ReadValue>, NodeError> {
        let last_state_tag = Keys::state_tag(last_value);
        let index_key = IndexKey::new(self.watched_bucket.bucket_id, &self.key);
        let live_siblings = last_value
            .into_iter()
            .flat_map(|last_value| last_value.object.live_siblings(last_value.now_ms));
        let earliest_expiry_ms = live_siblings.filter_map(|sibling| sibling.expires_ms).min();

        loop {
            let time_to_expiry = earliest_expiry_ms.map_or(Duration::MAX, |earliest_expiry_ms| {
                Duration::from_millis(
                    earliest_expiry_ms.saturating_sub(WallTime::now().as_millis()) + 1,
                )
            });
            let wait_result =
                tokio::time::timeout(time_to_expiry, self.latest_read.changed()).await;

            // The driver's read may have begun before the quorum read that returned `last_value`.
            // Use the driver's result only if it is not older than `last_value`.
            let is_current = |object: &Arc<Object>| {
                self.kv.is_not_older(
                    &index_key,
                    object,
                    last_value.map(|last_value| &*last_value.object),
                )
            };
            let driver_object = self.latest_read.borrow_and_update().clone();
            let current_value = match (&wait_result, driver_object) {
                (Ok(Ok(())), Some(object)) if is_current(&object) => {
                    Some(self.kv.to_read_value(&index_key, object))
                }
                (Ok(Ok(())), None) if last_state_tag.is_empty() => None,
                _ => self.kv.get_for_watch(&self.bucket_name, &self.key).await?,
            };

            // `Ok(Err(_))` means that the watch has ended, because the node is stopping or the
            // bucket was removed or replaced.
            if Keys::state_tag(current_value.as_ref()) != last_state_tag
                || matches!(wait_result, Ok(Err(_)))
            {
                return Ok(current_value);
            }
        }
    }
}

impl Drop for KeyWaiter {
    fn drop(&mut self) {
        let mut clients = self.watched_bucket.clients.lock();

        // Drop the receiver while the lock is held, by replacing it with a dummy. Otherwise two
        // waiters that end concurrently could each still count the other's receiver, and neither
        // would remove the channel.
        drop(std::mem::replace(
            &mut self.latest_read,
            watch::channel(None).1,
        ));
        clients.last_wait_ended_at = MonotonicTime::now();
        if clients
            .waiters
            .get(self.key.as_bytes())
            .is_some_and(|waiters| waiters.receiver_count() == 0)
        {
            clients.waiters.remove(self.key.as_bytes());
        }
    }
}
