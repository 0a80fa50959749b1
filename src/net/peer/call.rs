//! A request to a peer that is waiting for its response. Dropping it stops the wait, but does not
//! cancel the request on the peer.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::peer::lane::CallResult;
use crate::peer::{CallError, Peer};
use crate::wire::Lane;
use ringfort_base::time;

/// The timeout of a call on the bulk lane (the connection for large transfers) is extended by this
/// much at a time, as long as a large frame has made progress within the last such interval.
const TIMEOUT_EXTENSION: Duration = Duration::from_millis(1500);
/// The limit on the sum of all extensions. It is generous: at 1 Mbit/s, four concurrent partition
/// transfers need a seventh of this time for one batch of data each.
const TOTAL_EXTENSION_MAX: Duration = Duration::from_secs(120);

pub(super) struct PendingCall {
    receiver: oneshot::Receiver<CallResult>,
    guard: CallGuard,
}

/// On drop, removes an unfinished call from the pending calls of its connection.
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

    /// Waits for the result. On the bulk lane the call outlasts `timeout` while large frames are
    /// being transferred. Otherwise a response that takes longer than `timeout` on a slow link
    /// would be requested again and again, and the retries would fill the link.
    pub(super) async fn wait(mut self, mut timeout: Duration) -> CallResult {
        let mut overdue_since = None;
        let result = loop {
            if let Ok(result) = tokio::time::timeout(timeout, &mut self.receiver).await {
                break result;
            }

            let CallGuard { peer, lane, .. } = &self.guard;
            let is_progressing = *lane == Lane::Bulk
                && peer
                    .outbound
                    .for_lane(*lane)
                    .last_received
                    .has_long_frame_within(TIMEOUT_EXTENSION);
            if !is_progressing
                || overdue_since.get_or_insert_with(time::mono).elapsed() >= TOTAL_EXTENSION_MAX
            {
                return Err(CallError::TimedOut);
            }
            timeout = TIMEOUT_EXTENSION;
        };

        self.guard.is_completed = true;
        // The connection sends a result for every call that it ends, so the sender is never dropped
        // unused. This is only a fallback.
        result.unwrap_or(Err(CallError::ConnectionLost))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        if !self.is_completed {
            self.peer.outbound.for_lane(self.lane).forget_call(self.id);
        }
    }
}
