//! Reads a strong (linearizable) key in one round trip. The owners (the key's replicas) respond
//! with their durable state. If the result is uncertain, the read goes through the
//! [`proposer`](super::proposer), which runs a full Paxos proposal. The proposal also brings the
//! owners into agreement, so later reads need only one round again.

use std::sync::Arc;

use super::PaxosQuorums;
use crate::kv::object::Object;
use crate::kv::quorum::Owners;
use crate::kv::strong::cell::{Ballot, ballots};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// How long to wait for a majority.
const TIMEOUT_MS: u64 = 300;
/// How long to wait for more responses if a majority has responded and there is no verdict yet.
const GRACE_MS: u64 = 10;

#[derive(Debug, PartialEq, Eq)]
pub enum ReadVerdict {
    /// A majority has accepted this state, and has promised nothing since.
    Chosen(Option<Arc<Object>>),
    Uncertain,
}

#[derive(Debug)]
pub struct FastRead {
    quorums: PaxosQuorums,
    /// Each owner's accepted ballot, or `None` if the owner has since promised a higher ballot.
    responses: Vec<(NodeId, Option<Ballot>)>,
    failed_owners: Owners,
    /// The owners that must respond. See [`Self::with_required_owners`].
    required_owners: Owners,
    /// The ballot and state on which a majority agrees. They are held here until all required
    /// owners have responded.
    chosen: Option<(Ballot, Option<Arc<Object>>)>,
    deadline_ms: u64,
}

impl FastRead {
    /// The caller must send the read to all of [`PaxosQuorums::owners`].
    pub fn new(quorums: PaxosQuorums, now_ms: u64) -> Self {
        Self {
            quorums,
            responses: Vec::new(),
            failed_owners: Owners::new(),
            required_owners: Owners::new(),
            chosen: None,
            deadline_ms: now_ms + TIMEOUT_MS,
        }
    }

    /// Makes the result uncertain if one of these owners does not respond, has an outstanding
    /// promise, or has accepted a higher ballot than the majority.
    ///
    /// A proposal that skips the prepare round may reach only one owner, and leave no promise on
    /// the others. Without this check, the read could miss that proposal, and anti-entropy repair
    /// could then spread it to a majority.
    #[must_use]
    pub fn with_required_owners(self, required_owners: Owners) -> Self {
        Self {
            required_owners,
            ..self
        }
    }

    /// Handles an owner's response. Returns the verdict once there is one.
    pub fn handle_response(
        &mut self,
        from: NodeId,
        object: Option<Arc<Object>>,
        now_ms: u64,
    ) -> Option<ReadVerdict> {
        let (promised, accepted) = ballots(object.as_deref());
        let unsuperseded_ballot =
            (promised == accepted || Mutant::ReadIgnoresPromise.is_on()).then_some(accepted);
        self.responses.push((from, unsuperseded_ballot));
        let agreeing_owners: Owners = self
            .responses
            .iter()
            .filter(|(_, ballot)| *ballot == Some(accepted))
            .map(|(owner, _)| *owner)
            .collect();
        if unsuperseded_ballot.is_some() && self.quorums.can_read(&agreeing_owners) {
            self.chosen = Some((accepted, object));
        }

        let required_owners_confirm = |chosen_ballot: Ballot| {
            self.required_owners.iter().all(|required_owner| {
                self.responses.iter().any(|(owner, owner_ballot)| {
                    owner == required_owner
                        && owner_ballot.is_some_and(|owner_ballot| owner_ballot <= chosen_ballot)
                })
            })
        };
        match self
            .chosen
            .take_if(|(ballot, _)| required_owners_confirm(*ballot))
        {
            Some((_, object)) => Some(ReadVerdict::Chosen(object)),
            None => self.verdict_if_uncertain(now_ms),
        }
    }

    /// Records that an owner refused or cannot be reached.
    pub fn handle_failure(&mut self, from: NodeId, now_ms: u64) -> Option<ReadVerdict> {
        self.failed_owners.push(from);
        self.verdict_if_uncertain(now_ms)
    }

    fn verdict_if_uncertain(&mut self, now_ms: u64) -> Option<ReadVerdict> {
        let responders: Owners = self.responses.iter().map(|(owner, _)| *owner).collect();
        if self.quorums.can_read(&responders) {
            self.deadline_ms = self.deadline_ms.min(now_ms + GRACE_MS);
        }
        let non_failed_owners = self.quorums.owners_except(&self.failed_owners);
        (non_failed_owners
            .iter()
            .all(|owner| responders.contains(owner))
            || !self.quorums.can_read(&non_failed_owners))
        .then_some(ReadVerdict::Uncertain)
    }

    /// The deadline, after which the verdict is [`ReadVerdict::Uncertain`].
    pub fn deadline_ms(&self) -> u64 {
        self.deadline_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::fixtures::quorum_rule;
    use crate::kv::object::Stamp;
    use crate::kv::strong::cell::Cell;

    fn accepted_cell(stamp: u64) -> Option<Arc<Object>> {
        let ballot = Ballot {
            stamp: Stamp(stamp),
            ..Ballot::ZERO
        };
        Some(Arc::new(
            Cell {
                promised: ballot,
                accepted: ballot,
                ..Cell::from_object(None)
            }
            .into_object(),
        ))
    }

    #[test]
    fn read_is_uncertain_if_a_required_owner_is_ahead_of_the_majority() {
        for (required_owner_stamp, verdict) in [
            (4, ReadVerdict::Chosen(accepted_cell(5))),
            (5, ReadVerdict::Chosen(accepted_cell(5))),
            (6, ReadVerdict::Uncertain),
        ] {
            let quorum = quorum_rule(1..=3, 2);
            let quorums = PaxosQuorums {
                write_quorums: vec![quorum.clone()],
                read_quorum: quorum,
            };
            let mut read =
                FastRead::new(quorums, 0).with_required_owners(Owners::from_iter([NodeId(3)]));

            assert_eq!(read.handle_response(NodeId(1), accepted_cell(5), 0), None);
            assert_eq!(read.handle_response(NodeId(2), accepted_cell(5), 0), None);
            assert_eq!(
                read.handle_response(NodeId(3), accepted_cell(required_owner_stamp), 0),
                Some(verdict)
            );
        }
    }
}
