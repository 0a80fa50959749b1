//! A pending call waits for its response. Dropping it forgets the request.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::peer::lane::Answer;
use crate::peer::{CallError, Peer};
use crate::wire::Lane;

pub(super) struct PendingCall {
    answer: oneshot::Receiver<Answer>,
    entry: Entry,
}

/// Removes the call from its lane on drop.
struct Entry {
    peer: Arc<Peer>,
    lane: Lane,
    id: u64,
    is_ended: bool,
}

impl PendingCall {
    pub(super) fn new(peer: Arc<Peer>, lane: Lane, id: u64, answer: oneshot::Receiver<Answer>) -> Self {
        Self { answer, entry: Entry { peer, lane, id, is_ended: false } }
    }

    pub(super) async fn wait(mut self, within: Duration) -> Answer {
        let Ok(answer) = tokio::time::timeout(within, &mut self.answer).await else {
            return Err(CallError::TimedOut);
        };
        self.entry.is_ended = true;
        // The lane sends a result for every call that it ends, so this is only a fallback.
        answer.unwrap_or(Err(CallError::Lost))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if !self.is_ended {
            self.peer.out.of(self.lane).forget_call(self.id);
        }
    }
}
