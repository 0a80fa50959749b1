//! Runs the calls of one stored object (an instance of one of the app's classes) one at a time.
//! Senders, such as devices, are served round-robin. Each sender's calls keep their order.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};

#[derive(Default)]
pub(super) struct CallQueue {
    object_lock: Mutex<()>,
    /// One lock for each sender id. A call takes its sender's lock before it waits for
    /// `object_lock`, so at most one call per sender competes for the object.
    sender_locks: parking_lot::Mutex<BTreeMap<Option<u64>, Arc<Mutex<()>>>>,
}

impl CallQueue {
    pub(super) async fn lock(
        &self,
        sender_id: Option<u64>,
    ) -> (MutexGuard<'_, ()>, OwnedMutexGuard<()>) {
        let sender_lock = {
            let mut sender_locks = self.sender_locks.lock();
            sender_locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(sender_locks.entry(sender_id).or_default())
        };

        let sender_guard = sender_lock.lock_owned().await;
        (self.object_lock.lock().await, sender_guard)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::CallQueue;

    #[tokio::test]
    async fn calls_of_different_devices_alternate() {
        let queue = CallQueue::default();
        let execution_order = parking_lot::Mutex::new(String::new());
        let call = async |(sender_id, call_label): (u64, char)| {
            let _guards = queue.lock(Some(sender_id)).await;
            tokio::task::yield_now().await;
            execution_order.lock().push(call_label);
        };

        join_all([(1, 'a'), (1, 'b'), (1, 'c'), (2, 'X'), (2, 'Y')].map(call)).await;
        assert_eq!(*execution_order.lock(), "aXbYc");
    }
}
