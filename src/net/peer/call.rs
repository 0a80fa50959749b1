//! A pending call: a request that was queued for a peer and awaits its response. Dropping a pending
//! call stops the wait, but does not cancel the request on the peer.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::peer::lane::CallResult;
use crate::peer::{CallError, Peer};
use crate::wire::Lane;
use ringfort_base::time;

/// The step by which a call's timeout is extended on the bulk lane (the connection for large
/// transfers). The timeout is extended only if a long frame made progress within the last
/// `TIMEOUT_EXTENSION`. A frame is long if receiving it takes several socket reads.
const TIMEOUT_EXTENSION: Duration = Duration::from_millis(1500);
/// The limit on the sum of a call's extensions. This is ample: four concurrent partition transfers
/// on a 1 Mbit/s link need about a seventh of this time to send one batch each.
const TOTAL_EXTENSION_MAX: Duration = Duration::from_secs(120);

pub(super) struct PendingCall {
    receiver: oneshot::Receiver<CallResult>,
    guard: CallGuard,
}

/// On drop, removes an unfinished call from the pending calls of its connection.
struct CallGuard {
    peer: Arc<Peer>,
    lane: Lane,
    request_id: u64,
    is_completed: bool,
}

impl PendingCall {
    pub(super) fn new(
        peer: Arc<Peer>,
        lane: Lane,
        request_id: u64,
        receiver: oneshot::Receiver<CallResult>,
    ) -> Self {
        Self {
            receiver,
            guard: CallGuard {
                peer,
                lane,
                request_id,
                is_completed: false,
            },
        }
    }

    /// Waits for the result. On the bulk lane, `timeout` is extended while long frames are in
    /// transit. Without the extension, a response on a slow link could always time out, and its
    /// retries would saturate the link.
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
                    .receive_activity
                    .has_long_frame_within(TIMEOUT_EXTENSION);
            if !is_progressing
                || overdue_since.get_or_insert_with(time::mono).elapsed() >= TOTAL_EXTENSION_MAX
            {
                return Err(CallError::TimedOut);
            }
            timeout = TIMEOUT_EXTENSION;
        };

        self.guard.is_completed = true;
        // `ConnectionLost` is only a fallback. The lane sends a result for every call that it ends,
        // so the channel never closes without one.
        result.unwrap_or(Err(CallError::ConnectionLost))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        if !self.is_completed {
            self.peer
                .outbound
                .for_lane(self.lane)
                .remove_pending_call(self.request_id);
        }
    }
}
