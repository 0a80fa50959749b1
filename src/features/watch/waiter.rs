//! A request that waits for one key. All that wait for the same key share the driver's read of it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{WatchedBucket, Watches};
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_kv::Keys;
use ringfort_kv::requests::Value;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

pub struct Waiter {
    keys: Keys,
    watched: Arc<WatchedBucket>,
    bucket: String,
    key: Key,
    read: watch::Receiver<Option<Arc<Object>>>,
}

impl Watches {
    /// Starts to listen for a key. Read the key only afterwards, or a change in between is missed.
    /// Fails like [`Self::subscribe`].
    pub async fn waiter(
        self: &Arc<Self>,
        caller: &Caller,
        bucket: &str,
        key: &Key,
    ) -> Result<Waiter, NodeError> {
        let id = self.resolve(bucket).await?;
        let (watched, read) = self.join(id, caller.share.as_ref(), |clients| {
            clients
                .waiters
                .entry(key.as_bytes().to_vec())
                .or_default()
                .subscribe()
        })?;
        Ok(Waiter {
            keys: self.keys.clone(),
            watched,
            bucket: bucket.to_owned(),
            key: key.clone(),
            read,
        })
    }
}

impl Waiter {
    /// Whether the watch is over, so that [`Self::changed`] no longer waits.
    pub fn has_ended(&self) -> bool {
        self.read.has_changed().is_err()
    }

    /// Waits until the key's values differ from `known`, which came from a quorum read, and returns
    /// the new ones.
    pub async fn changed(&mut self, known: Option<&Value>) -> Result<Option<Value>, NodeError> {
        let state = Keys::state_of(known);
        let key = IndexKey::new(self.watched.bucket, &self.key);
        let live = known
            .into_iter()
            .flat_map(|known| known.object.live(known.now_ms));
        let ends_ms = live.filter_map(|sibling| sibling.expires_ms).min();

        loop {
            let remaining = ends_ms.map_or(Duration::MAX, |ends_ms| {
                Duration::from_millis(ends_ms.saturating_sub(WallTime::now().as_millis()) + 1)
            });
            let signal = tokio::time::timeout(remaining, self.read.changed()).await;

            // The driver's read may have begun before this request's own.
            let is_current = |object: &Arc<Object>| {
                self.keys
                    .is_not_older(&key, object, known.map(|known| &*known.object))
            };
            let shared = self.read.borrow_and_update().clone();
            let found = match (&signal, shared) {
                (Ok(Ok(())), Some(object)) if is_current(&object) => {
                    Some(self.keys.value_of(&key, object))
                }
                (Ok(Ok(())), None) if state.is_empty() => None,
                _ => self.keys.get_watched(&self.bucket, &self.key).await?,
            };

            // The signal closes when the node stops or the bucket is replaced.
            if Keys::state_of(found.as_ref()) != state || matches!(signal, Ok(Err(_))) {
                return Ok(found);
            }
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut clients = self.watched.clients.lock();

        // Under the lock, so that the last of several that end together sees itself as the last.
        drop(std::mem::replace(&mut self.read, watch::channel(None).1));
        clients.waited_at = SteadyTime::now();
        if clients
            .waiters
            .get(self.key.as_bytes())
            .is_some_and(|waiters| waiters.receiver_count() == 0)
        {
            clients.waiters.remove(self.key.as_bytes());
        }
    }
}
