//! Retries a backup's failed reads, so that the backup survives a busy or restarting machine. A
//! backup reads a bucket in pages (batches of entries).

use std::time::{Duration, Instant};

use tokio::time::sleep;

use ringfort_base::backoff::Backoff;
use ringfort_base::time;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;

/// How long the read of one page is retried. This is long enough for another machine to restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The backoff between the attempts to read one page.
pub struct PageRetries {
    backoff: Backoff,
    deadline: Instant,
}

impl Default for PageRetries {
    fn default() -> Self {
        let backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(4));
        Self {
            backoff,
            deadline: time::mono() + RETRY_TIMEOUT,
        }
    }
}

impl PageRetries {
    /// Waits before the next attempt. Returns the error if it is permanent, or the deadline has
    /// passed.
    pub async fn wait_or_give_up(&mut self, error: NodeError) -> Result<(), NodeError> {
        let is_transient = matches!(
            error,
            NodeError::TooSlow { .. }
                | NodeError::TooFewOwners { .. }
                | NodeError::Busy
                | NodeError::ReadRepairFailed
        );
        if !is_transient || time::mono() >= self.deadline {
            return Err(error);
        }

        tracing::debug!(%error, "a page of a backup is read again");
        sleep(self.backoff.next_delay(random_u64())).await;
        Ok(())
    }
}
