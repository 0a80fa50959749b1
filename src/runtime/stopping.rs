//! The signal that notifies background work and streams that the node is stopping.

use tokio::sync::watch;

/// Clones share the signal.
#[derive(Debug, Clone, Default)]
pub struct Stopping(watch::Sender<bool>);

impl Stopping {
    pub fn begin(&self) {
        self.0.send_replace(true);
    }

    pub fn has_begun(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns once the shutdown has begun.
    pub async fn wait_until_begun(&self) {
        let mut signal = self.0.subscribe();
        let _never_closed = signal.wait_for(|has_begun| *has_begun).await;
    }
}
