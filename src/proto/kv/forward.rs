//! Forwards a write to an owner of its key, because only an owner may mint a version. A forwarded
//! write is never forwarded again, which limits the nodes that can apply it.
//!
//! An owner confirms receipt at once. If it stays silent or uses half of the remaining time, the
//! next owner gets the write. The operation id stays the same, which reveals the duplicate if both
//! apply it. Two adds to a counter would both count, so a write to a map is forwarded
//! [`Forward::once`].
//!
//! An owner that was passed over may only be slow, and its result still counts. So the forward
//! waits a while for it when no other owner is left.

use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

use crate::kv::quorum::write::QUORUM_WAIT_MS;
use crate::mutant::Mutant;

/// How long an owner may take to confirm receipt: several round trips on a bad line.
pub const RECEIVED_MS: u64 = 100;
/// A forward waits at least this long before it gives up on slow owners: as long as a write waits
/// for its quorum.
const TIMEOUT_MS: u64 = QUORUM_WAIT_MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// The owner has received the write and is working on it.
    Received,
    /// The owner has done nothing and will do nothing. Another owner may try.
    NotDone,
    /// The owner took the write but stored nothing, because of a local fault. Another owner may
    /// try.
    Undone,
    /// The owner rejects the write and stores nothing. Every other owner would do the same.
    Failed,
    /// The owner is unreachable and may or may not have received the write.
    Silent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardEffect {
    Ask(NodeId),
    /// The write was rejected, or no owner or no time is left.
    GiveUp {
        /// An owner may have applied the write, so the outcome is `unknown`, not `failed`.
        perhaps_done: bool,
    },
}

/// The state of one forwarded write.
#[derive(Debug)]
pub struct Forward {
    owners: Vec<NodeId>,
    owners_tried: usize,
    perhaps_done: bool,
    /// Whether the owner that was tried last has confirmed receipt.
    received: bool,
    /// An owner has not answered in time, and may still send its result.
    is_overdue: bool,
    /// The end of the wait for an overdue owner when no other owner is left.
    overdue_deadline_ms: u64,
    deadline_ms: u64,
    next_at_ms: u64,
    effect: Option<ForwardEffect>,
    is_finished: bool,
    is_once: bool,
}

impl Forward {
    /// `owners` is in order of preference.
    pub fn new(owners: Vec<NodeId>, now_ms: u64, deadline_ms: u64) -> Self {
        let mut forward = Self {
            owners,
            owners_tried: 0,
            perhaps_done: false,
            received: false,
            is_overdue: false,
            overdue_deadline_ms: deadline_ms.min(now_ms + TIMEOUT_MS),
            deadline_ms,
            next_at_ms: deadline_ms,
            effect: None,
            is_finished: false,
            is_once: false,
        };

        forward.try_next_owner(now_ms);
        forward
    }

    /// Makes the forward try the next owner only if the previous one certainly did nothing.
    #[must_use]
    pub fn once(self) -> Self {
        Self {
            is_once: !Mutant::ForwardTwice.is_on(),
            ..self
        }
    }

    fn try_next_owner(&mut self, now_ms: u64) {
        let may_send = now_ms < self.deadline_ms && !(self.is_once && self.perhaps_done);
        match self.owners.get(self.owners_tried) {
            Some(&owner) if may_send => {
                self.owners_tried += 1;
                self.received = false;
                self.next_at_ms = self.deadline_ms.min(now_ms + RECEIVED_MS);
                self.effect = Some(ForwardEffect::Ask(owner));
            }
            Some(_) | None if self.is_overdue && now_ms < self.overdue_deadline_ms => {
                self.next_at_ms = self.overdue_deadline_ms
            }
            Some(_) | None => self.give_up(),
        }
    }

    fn give_up(&mut self) {
        self.is_finished = true;
        // An earlier owner may have applied the write, whatever the last one reports.
        self.effect = Some(ForwardEffect::GiveUp {
            perhaps_done: self.perhaps_done,
        });
    }

    /// Ignores input from an owner that was passed over. Its result still counts: the driver takes
    /// the first from any owner.
    pub fn handle(&mut self, from: NodeId, input: Input, now_ms: u64) {
        if self.is_finished || self.owners.get(self.owners_tried.saturating_sub(1)) != Some(&from) {
            return;
        }

        match input {
            Input::Received => {
                self.received = true;
                self.next_at_ms = now_ms + self.deadline_ms.saturating_sub(now_ms) / 2;
            }
            Input::NotDone => {
                // An owner that confirmed receipt is rejecting a duplicate of the forward, and may
                // apply the first copy.
                self.perhaps_done |= self.received;
                self.try_next_owner(now_ms);
            }
            Input::Undone => self.try_next_owner(now_ms),
            Input::Failed => self.give_up(),
            Input::Silent => {
                self.perhaps_done = true;
                self.try_next_owner(now_ms);
            }
        }
    }

    pub fn poll_effect(&mut self) -> Option<ForwardEffect> {
        self.effect.take()
    }

    pub fn poll_timeout(&self) -> Option<u64> {
        if self.is_finished {
            None
        } else if self.is_once {
            Some(self.deadline_ms)
        } else {
            Some(self.next_at_ms)
        }
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if self.poll_timeout().is_some_and(|at_ms| now_ms >= at_ms) {
            self.perhaps_done = true;
            self.is_overdue = true;
            self.try_next_owner(now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Forward, ForwardEffect, Input, RECEIVED_MS};
    use ringfort_base::id::NodeId;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const PERHAPS_DONE: ForwardEffect = ForwardEffect::GiveUp { perhaps_done: true };
    const NOT_DONE: ForwardEffect = ForwardEffect::GiveUp {
        perhaps_done: false,
    };

    #[test]
    fn a_silent_owner_times_out_with_an_unknown_result() {
        let mut forward = Forward::new(vec![A, B], 0, 1000);
        assert_eq!(forward.poll_effect(), Some(ForwardEffect::Ask(A)));
        forward.handle_timeout(RECEIVED_MS - 1);
        assert_eq!(forward.poll_effect(), None);
        forward.handle_timeout(RECEIVED_MS);
        assert_eq!(forward.poll_effect(), Some(ForwardEffect::Ask(B)));
        forward.handle(A, Input::NotDone, 110);
        assert_eq!(forward.poll_effect(), None, "it was given up");
        forward.handle(B, Input::NotDone, 120);
        assert_eq!(
            forward.poll_effect(),
            None,
            "the result of A may still come"
        );
        forward.handle_timeout(1000);
        assert_eq!(forward.poll_effect(), Some(PERHAPS_DONE));
        assert_eq!(forward.poll_timeout(), None);
    }

    #[test]
    fn a_slow_owner_gets_two_seconds_if_no_other_owner_is_left() {
        let late = || {
            let mut forward = Forward::new(vec![A], 0, 10_000);
            assert_eq!(forward.poll_effect(), Some(ForwardEffect::Ask(A)));
            forward.handle_timeout(RECEIVED_MS);
            assert_eq!(
                (forward.poll_effect(), forward.poll_timeout()),
                (None, Some(2000))
            );
            forward
        };
        let mut at_work = late();
        at_work.handle(A, Input::Received, 400);
        assert_eq!(at_work.poll_timeout(), Some(5200));
        let mut silent = late();
        silent.handle_timeout(2000);
        assert_eq!(silent.poll_effect(), Some(PERHAPS_DONE));
    }

    #[test]
    fn nothing_is_done_if_every_owner_reports_that() {
        let mut forward = Forward::new(vec![A, B], 0, 1000);
        forward.handle(A, Input::NotDone, 1);
        forward.handle(B, Input::NotDone, 2);
        assert_eq!(forward.poll_effect(), Some(NOT_DONE));
        let mut nobody = Forward::new(vec![], 0, 1000);
        assert_eq!(nobody.poll_effect(), Some(NOT_DONE));
    }

    #[test]
    fn a_refusal_proves_nothing_about_an_owner_that_was_silent_before() {
        let mut forward = Forward::new(vec![A, B], 0, 1000);
        forward.handle(A, Input::Silent, 1);
        forward.handle(B, Input::Failed, 2);
        assert_eq!(forward.poll_effect(), Some(PERHAPS_DONE));
        let mut first = Forward::new(vec![A, B], 0, 1000);
        first.handle(A, Input::Failed, 1);
        assert_eq!(first.poll_effect(), Some(NOT_DONE));
    }

    #[test]
    fn who_has_taken_it_and_then_refuses_it_may_have_done_it() {
        let mut forward = Forward::new(vec![A, B], 0, 1000);
        forward.handle(A, Input::Received, 1);
        forward.handle(A, Input::NotDone, 2);
        forward.handle(B, Input::NotDone, 3);
        assert_eq!(forward.poll_effect(), Some(PERHAPS_DONE));
    }

    #[test]
    fn who_has_taken_it_and_stored_nothing_leaves_it_to_the_next_one() {
        let mut forward = Forward::new(vec![A, B], 0, 1000);
        for owner in [A, B] {
            assert_eq!(forward.poll_effect(), Some(ForwardEffect::Ask(owner)));
            forward.handle(owner, Input::Received, 1);
            forward.handle(owner, Input::Undone, 2);
        }
        assert_eq!(forward.poll_effect(), Some(NOT_DONE));
    }

    #[test]
    fn an_owner_at_work_gets_half_of_the_time_that_is_left() {
        let mut forward = Forward::new(vec![A, B], 0, 1000);
        let _asked = forward.poll_effect();
        forward.handle(A, Input::Received, 100);
        assert_eq!(forward.poll_timeout(), Some(550));
        forward.handle_timeout(550);
        assert_eq!(forward.poll_effect(), Some(ForwardEffect::Ask(B)));
        forward.handle(B, Input::Received, 560);
        assert_eq!(forward.poll_timeout(), Some(780));
        forward.handle_timeout(1000);
        assert_eq!(forward.poll_effect(), Some(PERHAPS_DONE));
    }
}
