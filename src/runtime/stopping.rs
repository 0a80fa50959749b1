//! Notifies background tasks and streams that the node is shutting down.

use tokio::sync::watch;

/// The node's shutdown signal. All clones observe the same signal.
#[derive(Debug, Clone, Default)]
pub struct ShutdownSignal(watch::Sender<bool>);

impl ShutdownSignal {
    pub fn begin(&self) {
        self.0.send_replace(true);
    }

    pub fn has_begun(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns once the shutdown has begun.
    pub async fn wait_until_begun(&self) {
        let mut receiver = self.0.subscribe();
        let _never_closed = receiver.wait_for(|has_begun| *has_begun).await;
    }
}
