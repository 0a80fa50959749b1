//! Every proposal of a world with the one that it builds on. That shows which versions are chosen,
//! also those that no device heard of, and lets a model follow each queue step by step.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::{Promise, Violation};
use crate::queue_model::Model;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::strong::cell::{Ballot, Cell};
use ringfort_proto::paxos::operation::{Operation, OperationOutcome};
use ringfort_proto::paxos::proposer::{BATCH_REQUESTS_MAX, ProposalOutcome};
use ringfort_proto::sink_id::SinkId;

#[derive(Debug, Default)]
struct Proposal {
    /// The highest accepted ballot that its first round has found.
    parent: Option<Ballot>,
    sink: Option<SinkId>,
    is_sent: bool,
    is_chosen: bool,
    versions: Vec<Dot>,
    queue: Model,
}

#[derive(Debug, Default)]
pub struct Lineage {
    /// By the dot of the ballot.
    proposals: BTreeMap<Dot, Proposal>,
    pub chosen: BTreeSet<Dot>,
}

fn ballot_of(version: Dot) -> Dot {
    Dot {
        counter: version.counter / BATCH_REQUESTS_MAX * BATCH_REQUESTS_MAX,
        ..version
    }
}

impl Lineage {
    pub fn begin(&mut self, ballot: Dot, sink: Option<SinkId>) {
        self.proposals.insert(
            ballot,
            Proposal {
                sink,
                ..Proposal::default()
            },
        );
    }

    pub fn promised(&mut self, ballot: Dot, accepted: Ballot) {
        if let Some(proposal) = self.proposals.get_mut(&ballot).filter(|it| !it.is_sent) {
            proposal.parent = proposal.parent.max(Some(accepted));
        }
    }

    pub fn send<'p>(
        &mut self,
        cell: &Cell,
        batch: impl Iterator<Item = (&'p Operation, &'p ProposalOutcome)>,
    ) -> Result<(), Violation> {
        let ballot = cell.accepted.dot;
        let parent = self.proposals[&ballot]
            .parent
            .and_then(|parent| self.proposals.get(&parent.dot));
        let queue = parent.map(|it| it.queue.clone()).unwrap_or_default();
        let proposal = self.proposals.entry(ballot).or_default();
        proposal.queue = queue;
        proposal.is_sent = true;
        let mut steps = BTreeMap::new();
        for pair in batch {
            match pair {
                (_, ProposalOutcome::Done(OperationOutcome::Written { dot, .. })) => {
                    proposal.versions.push(*dot)
                }
                (
                    Operation::Queue(step),
                    ProposalOutcome::Done(OperationOutcome::QueueReply { reply, dot, at_ms }),
                ) if ballot_of(*dot) == ballot => {
                    steps.insert(dot, (step, reply, at_ms));
                }
                _ => {}
            }
        }
        if !cell
            .state
            .outbox
            .0
            .is_sorted_by_key(|it| (it.stamp, it.dot))
        {
            return Err(Violation(
                Promise::Delivered,
                format!("a later write of {ballot:?} has the lower version"),
            ));
        }

        steps
            .into_values()
            .try_for_each(|(step, reply, at_ms)| proposal.queue.follow(step, reply, *at_ms))
    }

    /// A majority has accepted it, and with it all that it builds on.
    pub fn choose(&mut self, mut ballot: Dot) {
        while let Some(proposal) = self.proposals.get_mut(&ballot).filter(|it| !it.is_chosen) {
            proposal.is_chosen = true;
            self.chosen.extend(&proposal.versions);
            ballot = proposal.parent.unwrap_or(Ballot::ZERO).dot;
        }
    }

    /// The newest sink that the proposer of a version knew.
    pub fn sink_at(&self, version: Dot) -> Option<SinkId> {
        self.proposals[&ballot_of(version)].sink
    }

    /// Versions that were proposed and never chosen.
    pub fn lost_versions(&self) -> usize {
        self.proposals
            .values()
            .flat_map(|it| &it.versions)
            .filter(|it| !self.chosen.contains(it))
            .count()
    }
}
