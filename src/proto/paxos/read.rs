//! Reads a strong key in one round. The owners (the key's replicas) respond with their durable
//! state. If the result is uncertain, the read goes through the [`proposer`](super::proposer),
//! which also settles the key for later reads.

use std::sync::Arc;

use super::PaxosQuorums;
use crate::kv::object::Object;
use crate::kv::quorum::Owners;
use crate::kv::strong::cell::{Ballot, ballots};
use crate::mutant::Mutant;
use ringfort_base::id::NodeId;

/// How long to wait for a majority.
const TIMEOUT_MS: u64 = 300;
/// How long to wait for more answers after a majority disagrees.
const GRACE_MS: u64 = 10;

#[derive(Debug, PartialEq, Eq)]
pub enum ReadVerdict {
    Chosen(Option<Arc<Object>>),
    Uncertain,
}

#[derive(Debug)]
pub struct FastRead {
    quorums: PaxosQuorums,
    /// Each owner's accepted ballot, or `None` if the owner has since promised a higher ballot.
    responses: Vec<(NodeId, Option<Ballot>)>,
    failed_owners: Owners,
    /// See [`Self::including`].
    required_owners: Owners,
    /// What a majority agrees on, while a required owner's response is outstanding.
    chosen: Option<(Ballot, Option<Arc<Object>>)>,
    deadline_ms: u64,
}

impl FastRead {
    /// The driver must send the read to all of [`PaxosQuorums::owners`].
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

    /// Makes the result uncertain if one of these owners does not respond or is ahead of the
    /// majority. A proposal that skipped the prepare round may have reached only that owner, and a
    /// repair could still cause that proposal to be chosen.
    #[must_use]
    pub fn including(self, required_owners: Owners) -> Self {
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
        let settled =
            (promised == accepted || Mutant::ReadIgnoresPromise.is_on()).then_some(accepted);
        self.responses.push((from, settled));
        let agreeing: Owners = self
            .responses
            .iter()
            .filter(|(_, ballot)| *ballot == Some(accepted))
            .map(|(owner, _)| *owner)
            .collect();
        if settled.is_some() && self.quorums.can_read(&agreeing) {
            self.chosen = Some((accepted, object));
        }

        let covers_required_owners = |chosen: Ballot| {
            self.required_owners.iter().all(|required| {
                self.responses.iter().any(|(owner, settled_ballot)| {
                    owner == required
                        && settled_ballot.is_some_and(|settled_ballot| settled_ballot <= chosen)
                })
            })
        };
        match self
            .chosen
            .take_if(|(ballot, _)| covers_required_owners(*ballot))
        {
            Some((_, object)) => Some(ReadVerdict::Chosen(object)),
            None => self.check_uncertain(now_ms),
        }
    }

    /// Records that an owner refused or cannot be reached.
    pub fn handle_failure(&mut self, from: NodeId, now_ms: u64) -> Option<ReadVerdict> {
        self.failed_owners.push(from);
        self.check_uncertain(now_ms)
    }

    fn check_uncertain(&mut self, now_ms: u64) -> Option<ReadVerdict> {
        let responders: Owners = self.responses.iter().map(|(owner, _)| *owner).collect();
        if self.quorums.can_read(&responders) {
            self.deadline_ms = self.deadline_ms.min(now_ms + GRACE_MS);
        }
        let remaining = self.quorums.owners_except(&self.failed_owners);
        (remaining.iter().all(|owner| responders.contains(owner))
            || !self.quorums.can_read(&remaining))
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
    use crate::kv::fixtures::rule;
    use crate::kv::object::Stamp;
    use crate::kv::strong::cell::Cell;

    fn cell(stamp: u64) -> Option<Arc<Object>> {
        let ballot = Ballot {
            stamp: Stamp(stamp),
            ..Ballot::ZERO
        };
        Some(Arc::new(
            Cell {
                promised: ballot,
                accepted: ballot,
                ..Cell::of(None)
            }
            .into_object(),
        ))
    }

    #[test]
    fn read_is_uncertain_if_a_required_owner_is_ahead_of_the_majority() {
        for (required_owner_stamp, verdict) in [
            (4, ReadVerdict::Chosen(cell(5))),
            (5, ReadVerdict::Chosen(cell(5))),
            (6, ReadVerdict::Uncertain),
        ] {
            let quorum = rule(1..=3, 2);
            let quorums = PaxosQuorums {
                writes: vec![quorum.clone()],
                reads: quorum,
            };
            let mut read = FastRead::new(quorums, 0).including(Owners::from_iter([NodeId(3)]));

            assert_eq!(read.handle_response(NodeId(1), cell(5), 0), None);
            assert_eq!(read.handle_response(NodeId(2), cell(5), 0), None);
            assert_eq!(
                read.handle_response(NodeId(3), cell(required_owner_stamp), 0),
                Some(verdict)
            );
        }
    }
}
