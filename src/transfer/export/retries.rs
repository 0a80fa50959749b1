//! Lets the export of a backup outlast a busy or restarting machine.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use ringfort_base::backoff::Backoff;
use ringfort_base::time;
use ringfort_runtime::cluster::view::draw;
use ringfort_runtime::error::NodeError;

/// Long enough for a restart of another machine.
const RETRY_FOR: Duration = Duration::from_secs(60);

/// The pauses between the tries of one page.
pub struct PageRetries {
    backoff: Backoff,
    deadline: Instant,
}

impl Default for PageRetries {
    fn default() -> Self {
        let backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(4));
        Self { backoff, deadline: time::mono() + RETRY_FOR }
    }
}

impl PageRetries {
    /// Waits for the next try. Returns the error if it is permanent, or the time is over.
    pub async fn after(&mut self, error: NodeError) -> Result<(), NodeError> {
        let is_transient = matches!(
            error,
            NodeError::TooSlow { .. } | NodeError::TooFewOwners { .. } | NodeError::Busy | NodeError::NotSettled
        );
        if !is_transient || time::mono() >= self.deadline {
            return Err(error);
        }

        tracing::debug!(%error, "a page of a backup is read again");
        sleep(self.backoff.wait(draw())).await;
        Ok(())
    }
}
