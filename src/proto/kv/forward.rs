//! Forwards a write to an *owner*, a node that stores the key. Only an owner may create a new
//! version of the key. An owner never forwards the write again, so only the owners that this node
//! contacts can apply it.
//!
//! An owner confirms receipt immediately, and then has half of the remaining time to send the
//! result. If either message times out, the owner is *overdue*, and the write is sent to the next
//! owner. An overdue owner may only be slow, so its result is still accepted.
//!
//! Two owners may therefore apply the same write. A later merge detects the duplicate by its
//! operation id. A counter increment in a `map` bucket could still count twice, so writes to such a
//! bucket use [`WriteForwarder::at_most_once`].

use serde::{Deserialize, Serialize};

use ringfort_base::id::NodeId;

use crate::kv::quorum::write::QUORUM_WAIT_MS;
use crate::mutant::Mutant;

/// How long an owner may take to confirm receipt: several round trips on a slow link.
pub const RECEIPT_TIMEOUT_MS: u64 = 100;
/// How long to wait for an overdue owner when no other owner is left, counted from the start of
/// forwarding. It equals the time that a write waits for its quorum.
const OVERDUE_WAIT_MS: u64 = QUORUM_WAIT_MS;

/// A response from an owner, or the failure to reach that owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// The owner has received the write and is working on it.
    Received,
    /// The owner declines this message, so another owner may try. If the owner sent `Received`
    /// earlier, it got the message twice, and may still apply the first copy.
    Declined,
    /// The owner accepted the write but stored nothing, because of a local fault. Another owner may
    /// try.
    LocalFault,
    /// The owner rejects the write and stores nothing. Every other owner would do the same.
    Rejected,
    /// The owner is unreachable and may or may not have received the write.
    Unreachable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardEffect {
    SendTo(NodeId),
    /// The write was rejected, or no owner or no time is left.
    GiveUp {
        /// Whether an owner may have applied the write. If so, the client is told `unknown` instead
        /// of `failed`.
        may_be_applied: bool,
    },
}

/// The state of one forwarded write.
#[derive(Debug)]
pub struct WriteForwarder {
    owners: Vec<NodeId>,
    tried_owner_count: usize,
    /// Whether an owner that was tried may have applied the write.
    may_be_applied: bool,
    /// Whether the owner that was tried last has confirmed receipt.
    is_receipt_confirmed: bool,
    /// Whether an owner has missed its timeout and may still send its result.
    has_overdue_owner: bool,
    /// The end of the wait for an overdue owner when no other owner is left.
    overdue_deadline_ms: u64,
    deadline_ms: u64,
    next_timeout_ms: u64,
    pending_effect: Option<ForwardEffect>,
    is_finished: bool,
    is_at_most_once: bool,
}

impl WriteForwarder {
    /// `owners` is in order of preference.
    pub fn new(owners: Vec<NodeId>, now_ms: u64, deadline_ms: u64) -> Self {
        let mut forwarder = Self {
            owners,
            tried_owner_count: 0,
            may_be_applied: false,
            is_receipt_confirmed: false,
            has_overdue_owner: false,
            overdue_deadline_ms: deadline_ms.min(now_ms + OVERDUE_WAIT_MS),
            deadline_ms,
            next_timeout_ms: deadline_ms,
            pending_effect: None,
            is_finished: false,
            is_at_most_once: false,
        };

        forwarder.try_next_owner(now_ms);
        forwarder
    }

    /// Ensures that at most one owner applies the write. The next owner is tried only if no earlier
    /// owner can have applied it.
    #[must_use]
    pub fn at_most_once(self) -> Self {
        Self {
            is_at_most_once: !Mutant::ForwardTwice.is_on(),
            ..self
        }
    }

    fn try_next_owner(&mut self, now_ms: u64) {
        let may_send = now_ms < self.deadline_ms && !(self.is_at_most_once && self.may_be_applied);
        match self.owners.get(self.tried_owner_count) {
            Some(&owner) if may_send => {
                self.tried_owner_count += 1;
                self.is_receipt_confirmed = false;
                self.next_timeout_ms = self.deadline_ms.min(now_ms + RECEIPT_TIMEOUT_MS);
                self.pending_effect = Some(ForwardEffect::SendTo(owner));
            }
            Some(_) | None if self.has_overdue_owner && now_ms < self.overdue_deadline_ms => {
                self.next_timeout_ms = self.overdue_deadline_ms
            }
            Some(_) | None => self.give_up(),
        }
    }

    fn give_up(&mut self) {
        self.is_finished = true;
        // An earlier owner may have applied the write, whatever the last owner reports.
        self.pending_effect = Some(ForwardEffect::GiveUp {
            may_be_applied: self.may_be_applied,
        });
    }

    /// Handles input from the owner that was tried last, and ignores input from earlier owners.
    /// Successful results do not pass through here: the caller accepts the first one from any
    /// owner, even an overdue owner.
    pub fn handle(&mut self, sender: NodeId, input: Input, now_ms: u64) {
        if self.is_finished
            || self.owners.get(self.tried_owner_count.saturating_sub(1)) != Some(&sender)
        {
            return;
        }

        match input {
            Input::Received => {
                self.is_receipt_confirmed = true;
                self.next_timeout_ms = now_ms + self.deadline_ms.saturating_sub(now_ms) / 2;
            }
            Input::Declined => {
                // A decline after a confirmation means that the owner got the message twice and
                // declined the second copy. It may still apply the first.
                self.may_be_applied |= self.is_receipt_confirmed;
                self.try_next_owner(now_ms);
            }
            Input::LocalFault => self.try_next_owner(now_ms),
            Input::Rejected => self.give_up(),
            Input::Unreachable => {
                self.may_be_applied = true;
                self.try_next_owner(now_ms);
            }
        }
    }

    pub fn poll_effect(&mut self) -> Option<ForwardEffect> {
        self.pending_effect.take()
    }

    pub fn poll_timeout(&self) -> Option<u64> {
        if self.is_finished {
            None
        } else if self.is_at_most_once {
            Some(self.deadline_ms)
        } else {
            Some(self.next_timeout_ms)
        }
    }

    pub fn handle_timeout(&mut self, now_ms: u64) {
        if self
            .poll_timeout()
            .is_some_and(|timeout_ms| now_ms >= timeout_ms)
        {
            self.may_be_applied = true;
            self.has_overdue_owner = true;
            self.try_next_owner(now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ForwardEffect, Input, RECEIPT_TIMEOUT_MS, WriteForwarder};
    use ringfort_base::id::NodeId;

    const OWNER_A: NodeId = NodeId(1);
    const OWNER_B: NodeId = NodeId(2);
    const GIVE_UP_UNKNOWN: ForwardEffect = ForwardEffect::GiveUp {
        may_be_applied: true,
    };
    const GIVE_UP_FAILED: ForwardEffect = ForwardEffect::GiveUp {
        may_be_applied: false,
    };

    #[test]
    fn a_silent_owner_times_out_with_an_unknown_result() {
        let mut forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        assert_eq!(
            forwarder.poll_effect(),
            Some(ForwardEffect::SendTo(OWNER_A))
        );
        forwarder.handle_timeout(RECEIPT_TIMEOUT_MS - 1);
        assert_eq!(forwarder.poll_effect(), None);
        forwarder.handle_timeout(RECEIPT_TIMEOUT_MS);
        assert_eq!(
            forwarder.poll_effect(),
            Some(ForwardEffect::SendTo(OWNER_B))
        );
        forwarder.handle(OWNER_A, Input::Declined, 110);
        assert_eq!(forwarder.poll_effect(), None, "it was given up");
        forwarder.handle(OWNER_B, Input::Declined, 120);
        assert_eq!(
            forwarder.poll_effect(),
            None,
            "the result of A may still come"
        );
        forwarder.handle_timeout(1000);
        assert_eq!(forwarder.poll_effect(), Some(GIVE_UP_UNKNOWN));
        assert_eq!(forwarder.poll_timeout(), None);
    }

    #[test]
    fn a_slow_owner_gets_two_seconds_if_no_other_owner_is_left() {
        let overdue_forwarder = || {
            let mut forwarder = WriteForwarder::new(vec![OWNER_A], 0, 10_000);
            assert_eq!(
                forwarder.poll_effect(),
                Some(ForwardEffect::SendTo(OWNER_A))
            );
            forwarder.handle_timeout(RECEIPT_TIMEOUT_MS);
            assert_eq!(
                (forwarder.poll_effect(), forwarder.poll_timeout()),
                (None, Some(2000))
            );
            forwarder
        };
        let mut confirmed_forwarder = overdue_forwarder();
        confirmed_forwarder.handle(OWNER_A, Input::Received, 400);
        assert_eq!(confirmed_forwarder.poll_timeout(), Some(5200));
        let mut silent_forwarder = overdue_forwarder();
        silent_forwarder.handle_timeout(2000);
        assert_eq!(silent_forwarder.poll_effect(), Some(GIVE_UP_UNKNOWN));
    }

    #[test]
    fn the_write_fails_if_every_owner_declines() {
        let mut forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        forwarder.handle(OWNER_A, Input::Declined, 1);
        forwarder.handle(OWNER_B, Input::Declined, 2);
        assert_eq!(forwarder.poll_effect(), Some(GIVE_UP_FAILED));
        let mut ownerless_forwarder = WriteForwarder::new(vec![], 0, 1000);
        assert_eq!(ownerless_forwarder.poll_effect(), Some(GIVE_UP_FAILED));
    }

    #[test]
    fn a_rejection_after_an_unreachable_owner_leaves_the_result_unknown() {
        let mut forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        forwarder.handle(OWNER_A, Input::Unreachable, 1);
        forwarder.handle(OWNER_B, Input::Rejected, 2);
        assert_eq!(forwarder.poll_effect(), Some(GIVE_UP_UNKNOWN));
        let mut rejected_forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        rejected_forwarder.handle(OWNER_A, Input::Rejected, 1);
        assert_eq!(rejected_forwarder.poll_effect(), Some(GIVE_UP_FAILED));
    }

    #[test]
    fn an_owner_that_confirms_receipt_and_then_declines_may_have_applied_the_write() {
        let mut forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        forwarder.handle(OWNER_A, Input::Received, 1);
        forwarder.handle(OWNER_A, Input::Declined, 2);
        forwarder.handle(OWNER_B, Input::Declined, 3);
        assert_eq!(forwarder.poll_effect(), Some(GIVE_UP_UNKNOWN));
    }

    #[test]
    fn the_next_owner_is_tried_after_a_local_fault() {
        let mut forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        for owner in [OWNER_A, OWNER_B] {
            assert_eq!(forwarder.poll_effect(), Some(ForwardEffect::SendTo(owner)));
            forwarder.handle(owner, Input::Received, 1);
            forwarder.handle(owner, Input::LocalFault, 2);
        }
        assert_eq!(forwarder.poll_effect(), Some(GIVE_UP_FAILED));
    }

    #[test]
    fn an_owner_that_confirms_receipt_gets_half_of_the_remaining_time() {
        let mut forwarder = WriteForwarder::new(vec![OWNER_A, OWNER_B], 0, 1000);
        let _first_request = forwarder.poll_effect();
        forwarder.handle(OWNER_A, Input::Received, 100);
        assert_eq!(forwarder.poll_timeout(), Some(550));
        forwarder.handle_timeout(550);
        assert_eq!(
            forwarder.poll_effect(),
            Some(ForwardEffect::SendTo(OWNER_B))
        );
        forwarder.handle(OWNER_B, Input::Received, 560);
        assert_eq!(forwarder.poll_timeout(), Some(780));
        forwarder.handle_timeout(1000);
        assert_eq!(forwarder.poll_effect(), Some(GIVE_UP_UNKNOWN));
    }
}
