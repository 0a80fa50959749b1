//! Lets the thread that writes a scheduled task's data check the task's lease before each write.
//!
//! The lease ensures that the task runs on one node at a time. The store checks no fencing tokens,
//! so without this check it would accept writes after the lease has expired.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::error::NodeError;
use ringfort_base::time::BootTime;

/// The task runner's side of the lease. Dropping it ends the task's current run.
pub struct LeaseRenewer(watch::Sender<BootTime>);

/// The writer's side of the lease. It holds the lease's expiry time as a `BootTime`, so the lease
/// also runs out while the machine is suspended.
#[derive(Clone)]
pub struct LeaseWatch(watch::Receiver<BootTime>);

impl LeaseRenewer {
    pub fn new(valid_for_ms: u64) -> Self {
        Self(watch::Sender::new(
            BootTime::now() + Duration::from_millis(valid_for_ms),
        ))
    }

    pub fn renew(&self, valid_for_ms: u64) {
        self.0
            .send_replace(BootTime::now() + Duration::from_millis(valid_for_ms));
    }

    pub fn watch(&self) -> LeaseWatch {
        LeaseWatch(self.0.subscribe())
    }
}

impl LeaseWatch {
    /// Returns once the lease is valid. If the lease has expired, waits for a renewal, which a
    /// newly elected Raft leader may still grant. Fails once the [`LeaseRenewer`] is dropped.
    pub async fn wait_until_valid(&mut self) -> Result<(), NodeError> {
        while self.0.has_changed().is_ok() {
            if BootTime::now() < *self.0.borrow_and_update() {
                return Ok(());
            }
            let _renewed_or_ended = self.0.changed().await;
        }
        Err(NodeError::Unconfirmed)
    }

    /// The blocking form of [`Self::wait_until_valid`].
    pub fn block_until_valid(&mut self) -> Result<(), NodeError> {
        if let Some(result) = self.wait_until_valid().now_or_never() {
            return result;
        }
        Handle::current().block_on(self.wait_until_valid())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_thread_waits_for_renewal_of_an_expired_lease_and_fails_after_the_renewer_is_dropped()
    {
        let renewer = LeaseRenewer::new(0);
        let spawn_check = |mut watch: LeaseWatch| {
            tokio::task::spawn_blocking(move || watch.block_until_valid().is_ok())
        };
        let mut blocked_check = spawn_check(renewer.watch());
        assert!(
            tokio::time::timeout(Duration::from_millis(50), &mut blocked_check)
                .await
                .is_err()
        );
        renewer.renew(60_000);
        assert!(blocked_check.await.unwrap());
        let watch = renewer.watch();
        drop(renewer);
        assert!(!spawn_check(watch).await.unwrap());
    }
}
