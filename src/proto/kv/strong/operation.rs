//! What a request does to the state of a strong key, and how a state remembers which proposals and
//! requests took effect.

use ringfort_base::codec::Blob;
use serde::{Deserialize, Serialize};

use super::cell::{Ballot, State};
use super::outbox::Trim;
use crate::change_log::entry::SinkId;
use crate::cluster::time::ClusterTime;
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::object::apply::{Refusal, digest_of};
use crate::kv::object::{Action, Condition, Content, Memory, Object, SeenOp, Sibling, Stamp};
use crate::mutant::Mutant;
use crate::queue::id::Tag;
use crate::queue::row::Row;
use crate::queue::step::{JobCommand, Reply, Step, TargetJobs};
use ringfort_base::id::OpId;

/// Idempotency keys that one key remembers.
pub const NAMED_MAX: usize = 256;
/// Proposers whose last proposal one key remembers.
const PROPOSERS_MAX: usize = 16;

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Read,
    /// `name` comes from an `Idempotency-Key`.
    Write {
        action: Action,
        condition: Condition,
        name: Option<OpId>,
    },
    Trim(Trim),
    Queue(Box<Step>),
}

/// Sent between nodes: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Found(Option<Sibling>),
    /// The version that this try or an earlier one created.
    Written {
        dot: Dot,
        stamp: Stamp,
    },
    /// With the current version.
    Refused(Refusal, Option<Dot>),
    /// After a trim. It is empty unless the trim only reads.
    Outbox(Vec<Sibling>),
    /// The write has had no effect.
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
    pub(super) tried: Vec<(Ballot, Outcome)>,
}

/// The clock by which a state remembers proposals and idempotency keys, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Keeping {
    pub memory: Memory,
    pub proposal_ms: u64,
    pub name_ms: u64,
}

/// What the proposer knows of the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct Surroundings {
    /// The bucket's newest sink, in the view that gave the proposal its epoch.
    pub sink: Option<SinkId>,
    /// The cluster's time. Only a queue needs it.
    pub time: ClusterTime,
}

/// What a state shows about a request's earlier tries.
pub(super) enum Past {
    NoEffect,
    TookEffect(Outcome),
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
    pub fn releases(&self) -> impl Iterator<Item = Step> {
        self.tried
            .iter()
            .filter_map(|(_, outcome)| match (&self.operation, outcome) {
                (Operation::Queue(step), Outcome::Stepped { reply, .. }) => step.release(reply),
                _ => None,
            })
    }
}

impl Operation {
    pub(super) fn undoes_a_take(&self) -> bool {
        matches!(self, Self::Queue(step) if matches!(**step, Step::UndoTake { .. }))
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

impl State {
    /// A proposer has one proposal per key in flight, so its last effective proposal decides the
    /// outcome of all its others.
    pub(super) fn past_of(&self, request: &Request) -> Past {
        if Mutant::RetryBlindly.is_on() {
            return Past::NoEffect;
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
        let is_hidden = |(ballot, _): &(Ballot, Outcome)| match last_of(ballot) {
            Some(last) => last.dot.counter > ballot.dot.counter,
            None => self.forgotten >= ballot.stamp,
        };
        match took_effect {
            Some((_, outcome)) => Past::TookEffect(outcome.clone()),
            None if request.tried.iter().any(is_hidden) => Past::Unknown,
            None => Past::NoEffect,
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
        keeping: Keeping,
        around: Surroundings,
    ) -> (Outcome, bool) {
        if around.sink.is_none() {
            self.outbox.0.clear();
        }
        match operation {
            Operation::Read => (Outcome::Found(self.value.clone()), false),
            // A trim may be repeated, so the state need not remember it.
            Operation::Trim(trim) => {
                self.outbox.trim(trim, around.sink);
                (
                    Outcome::Outbox(if trim.logged.is_empty() {
                        self.outbox.0.clone()
                    } else {
                        Vec::new()
                    }),
                    false,
                )
            }
            Operation::Queue(step) => self.step(step, version, keeping, around.time),
            Operation::Write {
                action,
                condition,
                name,
            } => {
                let (outcome, is_changed) = self.write(action, condition, *name, version, keeping);
                if is_changed && around.sink.is_some() {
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

    fn named(&self, name: Option<OpId>, keeping: Keeping) -> Option<&SeenOp> {
        self.ops
            .iter()
            .find(|seen| !is_proposal(seen) && Some(seen.id) == name && keeping.memory.holds(seen))
    }

    fn remember(
        &mut self,
        name: Option<OpId>,
        digest: u64,
        Ballot { stamp, dot }: Ballot,
        keeping: Keeping,
    ) {
        let until_ms = keeping.memory.now_ms.saturating_add(keeping.name_ms);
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
        step: &Step,
        version: Ballot,
        keeping: Keeping,
        time: ClusterTime,
    ) -> (Outcome, bool) {
        let outcome = |reply, at_ms| Outcome::Stepped {
            reply: Box::new(reply),
            dot: version.dot,
            at_ms,
        };
        let stored = self.value.as_ref().and_then(|value| value.live(0));
        let Some(mut row) = stored.map_or(Some(Row::default()), |(_, body)| Row::decode(&body.0))
        else {
            return (outcome(Reply::Unreadable, time.now_ms), false);
        };
        let has_undone = row.undo_take(step);
        let has_advanced = row.advance_to(time);
        let (name, digest) = step.new_job().map_or((None, 0), |new| {
            (new.name, new.name.map_or(0, |_| new.digest()))
        });
        if let Step::PutByJob(_, by, _) = step
            && row.jobs.iter().all(|job| job.id != *by)
        {
            // A duplicate of the dead job would be dropped together with it.
            self.ops.retain(|seen| {
                is_proposal(seen)
                    || Some(seen.id) != name
                    || Tag::from_version(seen.stamp, seen.dot) != *by
            });
        }
        if let Step::Order(JobCommand::Cancel, which) = step {
            // A cancel and a new put under the same name is how a reminder is moved.
            let is_cancelled = |id| {
                [TargetJobs::All, TargetJobs::One(id)].contains(which)
                    && row.jobs.iter().any(|job| job.id == id)
            };
            self.ops.retain(|seen| {
                is_proposal(seen) || !is_cancelled(Tag::from_version(seen.stamp, seen.dot))
            });
        }
        // The row knows a name while its job is there, and the state also for a while after it is
        // done.
        let reply = match self.named(name, keeping) {
            Some(seen) if seen.digest == digest => {
                Reply::Duplicate(Tag::from_version(seen.stamp, seen.dot))
            }
            Some(_) => Reply::NameReused,
            None => row.apply(step, Tag::from_version(version.stamp, version.dot)),
        };
        self.remember(
            name.filter(|_| reply.is_a_change()),
            digest,
            version,
            keeping,
        );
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
        keeping: Keeping,
    ) -> (Outcome, bool) {
        let present = self.value.as_ref().map(|value| value.dot);
        let digest = name.map_or(0, |_| digest_of(action));
        if let Some(seen) = self.named(name, keeping) {
            let repeat = Outcome::Written {
                dot: seen.dot,
                stamp: seen.stamp,
            };
            return (
                if seen.digest == digest {
                    repeat
                } else {
                    Outcome::Refused(Refusal::OpReused, present)
                },
                false,
            );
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
                .is_some_and(|own| etags.iter().any(|it| it == "*" || *it == own)),
        };
        if !holds {
            return (Outcome::Refused(Refusal::ConditionFailed, present), false);
        }
        if self.outbox.is_full() {
            return (Outcome::OutboxFull, false);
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
                    Err(refusal) => return (Outcome::Refused(refusal, present), false),
                }
            }
        };
        self.set(value, version);
        self.remember(name, digest, version, keeping);
        (
            Outcome::Written {
                dot: version.dot,
                stamp: version.stamp,
            },
            true,
        )
    }

    /// Records that this proposal has changed the state, and forgets entries beyond the limits on
    /// age and count.
    pub(super) fn note(&mut self, Ballot { stamp, dot }: Ballot, keeping: Keeping) {
        self.ops
            .retain(|seen| !is_proposal(seen) || seen.dot.actor != dot.actor);
        let until_ms = keeping.memory.now_ms.saturating_add(keeping.proposal_ms);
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
            let stays = *left < max && keeping.memory.holds(seen);
            if !stays && is_proposal(seen) {
                self.forgotten = self.forgotten.max(seen.stamp);
            }
            stays
        });
    }
}
