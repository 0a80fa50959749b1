//! What a request does to the state of a strong key, and how a state remembers which proposals and
//! requests took effect.

use ringfort_base::codec::Blob;
use serde::{Deserialize, Serialize};

use crate::cluster::time::ClusterTime;
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::object::apply::{Refusal, digest_of};
use crate::kv::object::{Action, Condition, Content, Memory, Object, SeenOp, Sibling, Stamp};
use crate::kv::strong::cell::{Ballot, CellState};
use crate::kv::strong::outbox::Trim;
use crate::mutant::Mutant;
use crate::queue::id::Tag;
use crate::queue::row::QueueRow;
use crate::queue::step::{JobCommand, QueueStep, Reply, TargetJobs};
use crate::sink_id::SinkId;
use ringfort_base::id::OpId;

/// Idempotency keys that one key remembers.
pub const NAMED_MAX: usize = 256;
/// Proposers whose last proposal one key remembers.
const PROPOSERS_MAX: usize = 16;

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Read,
    /// A put, patch or deletion. `name` comes from an `Idempotency-Key`.
    Write {
        action: Action,
        condition: Condition,
        name: Option<OpId>,
    },
    Trim(Trim),
    Queue(Box<QueueStep>),
}

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationOutcome {
    Found(Option<Sibling>),
    /// The version that this try or an earlier one created.
    Written {
        dot: Dot,
        stamp: Stamp,
    },
    /// The write was refused. The dot is that of the current version.
    Refused(Refusal, Option<Dot>),
    /// The result of a trim. It is empty unless the trim only reads the outbox.
    Outbox(Vec<Sibling>),
    /// The outbox is full, and the write has had no effect.
    OutboxFull,
    /// `dot` orders the steps of one proposal, and `at_ms` is the time of the group.
    Stepped {
        reply: Box<Reply>,
        dot: Dot,
        at_ms: u64,
    },
}

/// An operation with what is known of its earlier tries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub operation: Operation,
    /// The first proposal in which it changed the state, and all later ones. Any one of them may
    /// have taken effect. Each is named by its first version, which has the dot of its ballot and
    /// at least its stamp.
    pub(super) tried: Vec<(Ballot, OperationOutcome)>,
}

/// The clock by which a state remembers proposals and idempotency keys, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct OpRetention {
    pub memory: Memory,
    pub proposal_ms: u64,
    pub name_ms: u64,
}

/// What the proposer knows of the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProposalContext {
    /// The bucket's newest sink, in the view that gave the proposal its epoch.
    pub sink: Option<SinkId>,
    /// The cluster's time. Only a queue needs it.
    pub time: ClusterTime,
}

/// What a state shows about a request's earlier tries.
pub(super) enum EarlierTries {
    NoEffect,
    TookEffect(OperationOutcome),
    Unknown,
}

impl From<Operation> for Request {
    fn from(operation: Operation) -> Self {
        Self {
            operation,
            tried: Vec::new(),
        }
    }
}

impl Request {
    /// Whether it is certain to have had no effect so far.
    pub fn is_untried(&self) -> bool {
        self.tried.is_empty()
    }

    /// The steps that give back the jobs that its tries may have leased.
    pub fn releases(&self) -> impl Iterator<Item = QueueStep> {
        self.tried
            .iter()
            .filter_map(|(_, outcome)| match (&self.operation, outcome) {
                (Operation::Queue(step), OperationOutcome::Stepped { reply, .. }) => {
                    step.release(reply)
                }
                _ => None,
            })
    }
}

impl Operation {
    pub(super) fn is_undo_take(&self) -> bool {
        matches!(self, Self::Queue(step) if matches!(**step, QueueStep::UndoTake { .. }))
    }
}

/// The ETag of a value, as every other kind of bucket makes it.
pub fn etag(dot: Dot) -> String {
    let content = Content::Value {
        content_type: String::new(),
        body: Default::default(),
    };
    Object {
        siblings: vec![Sibling {
            dot,
            stamp: Stamp(0),
            expires_ms: None,
            content,
        }],
        ..Object::default()
    }
    .etag(0)
}

fn is_proposal(seen: &SeenOp) -> bool {
    seen.answer.is_none()
}

impl CellState {
    /// A proposer has one proposal per key in flight, so its last effective proposal decides the
    /// outcome of all its others.
    pub(super) fn earlier_tries_of(&self, request: &Request) -> EarlierTries {
        if Mutant::RetryBlindly.is_on() {
            return EarlierTries::NoEffect;
        }

        let last_of = |ballot: &Ballot| {
            self.ops
                .iter()
                .find(|seen| is_proposal(seen) && seen.dot.actor == ballot.dot.actor)
        };
        let took_effect = request
            .tried
            .iter()
            .find(|(ballot, _)| last_of(ballot).is_some_and(|last| last.dot == ballot.dot));
        let is_hidden = |(ballot, _): &(Ballot, OperationOutcome)| match last_of(ballot) {
            Some(last) => last.dot.counter > ballot.dot.counter,
            None => self.forgotten >= ballot.stamp,
        };
        match took_effect {
            Some((_, outcome)) => EarlierTries::TookEffect(outcome.clone()),
            None if request.tried.iter().any(is_hidden) => EarlierTries::Unknown,
            None => EarlierTries::NoEffect,
        }
    }

    /// Raises a new version above the earlier ones. A higher ballot does not ensure that, because
    /// proposals without a first round keep the stamp of their ballot while their versions follow
    /// the clock.
    pub(super) fn next_version(&self, candidate: Ballot) -> Ballot {
        match self.ops.last() {
            Some(last) if (last.stamp, last.dot) >= (candidate.stamp, candidate.dot) => Ballot {
                stamp: Stamp::after(0, Some(last.stamp)),
                ..candidate
            },
            _ => candidate,
        }
    }

    /// Applies an operation, which makes `version` if it writes. Returns also whether it changed
    /// the state.
    pub(super) fn apply(
        &mut self,
        operation: &Operation,
        version: Ballot,
        retention: OpRetention,
        context: ProposalContext,
    ) -> (OperationOutcome, bool) {
        if context.sink.is_none() {
            self.outbox.0.clear();
        }

        match operation {
            Operation::Read => (OperationOutcome::Found(self.value.clone()), false),
            // A trim may be repeated, so the state need not remember it.
            Operation::Trim(trim) => {
                self.outbox.trim(trim, context.sink);
                let versions = if trim.logged.is_empty() {
                    self.outbox.0.clone()
                } else {
                    Vec::new()
                };
                (OperationOutcome::Outbox(versions), false)
            }
            Operation::Queue(step) => self.step(step, version, retention, context.time),
            Operation::Write {
                action,
                condition,
                name,
            } => {
                let (outcome, is_changed) =
                    self.write(action, condition, *name, version, retention);
                if is_changed && context.sink.is_some() {
                    self.outbox.0.push(
                        self.value
                            .clone()
                            .unwrap_or_else(|| version.as_sibling(None)),
                    );
                }
                (outcome, is_changed)
            }
        }
    }

    fn find_keyed_op(&self, name: Option<OpId>, retention: OpRetention) -> Option<&SeenOp> {
        self.ops.iter().find(|seen| {
            !is_proposal(seen) && Some(seen.id) == name && retention.memory.holds(seen)
        })
    }

    fn remember(
        &mut self,
        name: Option<OpId>,
        digest: u64,
        Ballot { stamp, dot }: Ballot,
        retention: OpRetention,
    ) {
        let until_ms = retention.memory.now_ms.saturating_add(retention.name_ms);
        self.ops.extend(name.map(|id| SeenOp {
            id,
            dot,
            stamp,
            digest,
            until_ms,
            answer: Some(Context::new()),
        }));
    }

    fn set(&mut self, value: Option<(String, Blob)>, version: Ballot) {
        let content = value.map(|(content_type, body)| Content::Value { content_type, body });
        self.value = content.map(|content| Sibling {
            content,
            ..version.as_sibling(None)
        });
    }

    fn step(
        &mut self,
        step: &QueueStep,
        version: Ballot,
        retention: OpRetention,
        time: ClusterTime,
    ) -> (OperationOutcome, bool) {
        let outcome = |reply, at_ms| OperationOutcome::Stepped {
            reply: Box::new(reply),
            dot: version.dot,
            at_ms,
        };

        let stored = self.value.as_ref().and_then(|value| value.live(0));
        let Some(mut row) = stored.map_or(Some(QueueRow::default()), |(_, body)| {
            QueueRow::decode(&body.0)
        }) else {
            return (outcome(Reply::Unreadable, time.now_ms), false);
        };

        let has_undone = row.undo_take(step);
        let has_advanced = row.advance_to(time);
        let (name, digest) = step.new_job().map_or((None, 0), |new| {
            (new.name, new.name.map_or(0, |_| new.digest()))
        });
        if let QueueStep::PutByJob(_, by, _) = step
            && row.jobs.iter().all(|job| job.id != *by)
        {
            // A duplicate of the dead job would be dropped together with it.
            self.ops.retain(|seen| {
                is_proposal(seen)
                    || Some(seen.id) != name
                    || Tag::from_version(seen.stamp, seen.dot) != *by
            });
        }

        if let QueueStep::Order(JobCommand::Cancel, targets) = step {
            // A cancel and a new put under the same name is how a reminder is moved.
            let is_cancelled = |id| {
                [TargetJobs::All, TargetJobs::One(id)].contains(targets)
                    && row.jobs.iter().any(|job| job.id == id)
            };
            self.ops.retain(|seen| {
                is_proposal(seen) || !is_cancelled(Tag::from_version(seen.stamp, seen.dot))
            });
        }

        // The row remembers an idempotency key while it holds the job. The state also remembers the
        // key for a while after the job is done.
        let reply = match self.find_keyed_op(name, retention) {
            Some(seen) if seen.digest == digest => {
                Reply::Duplicate(Tag::from_version(seen.stamp, seen.dot))
            }
            Some(_) => Reply::NameReused,
            None => row.apply(step, Tag::from_version(version.stamp, version.dot)),
        };
        if reply.is_a_change() {
            self.remember(name, digest, version, retention);
        }

        let is_changed = has_undone || has_advanced || reply.is_a_change();
        if is_changed {
            self.set(
                row.encode()
                    .map(|json| (map::JSON.to_owned(), Blob(json.into()))),
                version,
            );
        }
        (outcome(reply, row.at), is_changed)
    }

    fn write(
        &mut self,
        action: &Action,
        condition: &Condition,
        name: Option<OpId>,
        version: Ballot,
        retention: OpRetention,
    ) -> (OperationOutcome, bool) {
        let present = self.value.as_ref().map(|value| value.dot);
        let digest = name.map_or(0, |_| digest_of(action));
        if let Some(seen) = self.find_keyed_op(name, retention) {
            let outcome = if seen.digest == digest {
                OperationOutcome::Written {
                    dot: seen.dot,
                    stamp: seen.stamp,
                }
            } else {
                OperationOutcome::Refused(Refusal::OpReused, present)
            };
            return (outcome, false);
        }

        let holds = match condition {
            Condition::None => true,
            Condition::Absent => present.is_none(),
            // A deletion keeps its stamp only among the operations.
            Condition::OlderThan(limit) => {
                let stamps = self
                    .value
                    .iter()
                    .map(|value| value.stamp)
                    .chain(self.ops.iter().map(|seen| seen.stamp));
                stamps.max() < Some(*limit)
            }
            Condition::Matches(etags) => present
                .map(etag)
                .is_some_and(|own| etags.iter().any(|tag| tag == "*" || *tag == own)),
        };
        if !holds {
            return (
                OperationOutcome::Refused(Refusal::ConditionFailed, present),
                false,
            );
        }

        if self.outbox.is_full() {
            return (OperationOutcome::OutboxFull, false);
        }
        let value = match action {
            Action::Put {
                content_type, body, ..
            } => Some((content_type.clone(), body.clone())),
            Action::Delete => None,
            Action::Patch(patch) => {
                let old = self
                    .value
                    .as_ref()
                    .and_then(|value| Some(&*value.live(0)?.1.0));
                match map::patch_plain(old, patch) {
                    Ok(json) => {
                        json.map(|json| (map::JSON.to_owned(), Blob(json.into_bytes().into())))
                    }
                    Err(refusal) => return (OperationOutcome::Refused(refusal, present), false),
                }
            }
        };

        self.set(value, version);
        self.remember(name, digest, version, retention);
        (
            OperationOutcome::Written {
                dot: version.dot,
                stamp: version.stamp,
            },
            true,
        )
    }

    /// Records that this proposal has changed the state, and forgets entries beyond the limits on
    /// age and count.
    pub(super) fn note(&mut self, Ballot { stamp, dot }: Ballot, retention: OpRetention) {
        self.ops
            .retain(|seen| !is_proposal(seen) || seen.dot.actor != dot.actor);
        let until_ms = retention
            .memory
            .now_ms
            .saturating_add(retention.proposal_ms);
        self.ops.push(SeenOp {
            id: OpId(0),
            dot,
            stamp,
            digest: 0,
            until_ms,
            answer: None,
        });

        let mut proposals = self.ops.iter().filter(|seen| is_proposal(seen)).count();
        let mut names = self.ops.len() - proposals;
        self.ops.retain(|seen| {
            let (left, max) = if is_proposal(seen) {
                (&mut proposals, PROPOSERS_MAX)
            } else {
                (&mut names, NAMED_MAX)
            };
            *left -= 1;
            let is_kept = *left < max && retention.memory.holds(seen);
            if !is_kept && is_proposal(seen) {
                self.forgotten = self.forgotten.max(seen.stamp);
            }
            is_kept
        });
    }
}
