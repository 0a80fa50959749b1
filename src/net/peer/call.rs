//! A pending call waits for its response. Dropping it forgets the request.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::peer::lane::Answer;
use crate::peer::{CallError, Peer};
use crate::wire::Lane;
use ringfort_base::time;

/// A bulk call is extended by this much at a time, if a long frame has made progress within the
/// same time.
const EXTENSION: Duration = Duration::from_millis(1500);
/// The limit of all extensions. The pages of four partitions take a seventh of it at 1 Mbit/s.
const EXTENDED_MAX: Duration = Duration::from_secs(120);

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
    pub(super) fn new(
        peer: Arc<Peer>,
        lane: Lane,
        id: u64,
        answer: oneshot::Receiver<Answer>,
    ) -> Self {
        Self {
            answer,
            entry: Entry {
                peer,
                lane,
                id,
                is_ended: false,
            },
        }
    }

    /// On the bulk lane the call outlasts `within` while long frames are under way. Otherwise a
    /// page that takes longer on a slow line would be requested again and again, and the retries
    /// would fill the line.
    pub(super) async fn wait(mut self, mut within: Duration) -> Answer {
        let mut overdue_since = None;
        let answer = loop {
            if let Ok(answer) = tokio::time::timeout(within, &mut self.answer).await {
                break answer;
            }

            let Entry { peer, lane, .. } = &self.entry;
            let is_moving =
                *lane == Lane::Bulk && peer.out.of(*lane).heard.has_long_frame_within(EXTENSION);
            if !is_moving || overdue_since.get_or_insert_with(time::mono).elapsed() >= EXTENDED_MAX
            {
                return Err(CallError::TimedOut);
            }
            within = EXTENSION;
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
