//! A pending call waits for its response. Dropping it forgets the request.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::peer::lane::CallResult;
use crate::peer::{CallError, Peer};
use crate::wire::Lane;
use ringfort_base::time;

/// A bulk call is extended by this much at a time, if a long frame has made progress within the
/// same time.
const EXTENSION: Duration = Duration::from_millis(1500);
/// The limit on the sum of all extensions. The pages of four partitions take a seventh of it at
/// 1 Mbit/s.
const EXTENDED_MAX: Duration = Duration::from_secs(120);

pub(super) struct PendingCall {
    receiver: oneshot::Receiver<CallResult>,
    guard: CallGuard,
}

/// Removes the call from its lane on drop.
struct CallGuard {
    peer: Arc<Peer>,
    lane: Lane,
    id: u64,
    is_completed: bool,
}

impl PendingCall {
    pub(super) fn new(
        peer: Arc<Peer>,
        lane: Lane,
        id: u64,
        receiver: oneshot::Receiver<CallResult>,
    ) -> Self {
        Self {
            receiver,
            guard: CallGuard {
                peer,
                lane,
                id,
                is_completed: false,
            },
        }
    }

    /// Waits for the result. On the bulk lane the call outlasts `timeout` while long frames are
    /// under way. Otherwise a page that takes longer on a slow link would be requested again and
    /// again, and the retries would fill the link.
    pub(super) async fn wait(mut self, mut timeout: Duration) -> CallResult {
        let mut overdue_since = None;
        let result = loop {
            if let Ok(result) = tokio::time::timeout(timeout, &mut self.receiver).await {
                break result;
            }

            let CallGuard { peer, lane, .. } = &self.guard;
            let is_progressing = *lane == Lane::Bulk
                && peer
                    .out
                    .of(*lane)
                    .last_received
                    .has_long_frame_within(EXTENSION);
            if !is_progressing
                || overdue_since.get_or_insert_with(time::mono).elapsed() >= EXTENDED_MAX
            {
                return Err(CallError::TimedOut);
            }
            timeout = EXTENSION;
        };

        self.guard.is_completed = true;
        // The lane sends a result for every call that it ends, so this is only a fallback.
        result.unwrap_or(Err(CallError::Lost))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        if !self.is_completed {
            self.peer.out.of(self.lane).forget_call(self.id);
        }
    }
}
