//! What a request does to the state of a strong key, and how a state remembers which proposals and requests took effect.

use ringfort_base::codec::Blob;
use serde::{Deserialize, Serialize};

use super::cell::{Ballot, State};
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::object::apply::{Refusal, digest_of};
use crate::kv::object::{Action, Condition, Content, Memory, Object, SeenOp, Sibling, Stamp};
use crate::mutant::Mutant;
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
}

/// An operation with what is known of its earlier tries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub operation: Operation,
    /// The proposals in which it changed the state. Any one of them may have taken effect.
    pub(super) tried: Vec<(Ballot, Outcome)>,
}

/// The clock by which a state remembers proposals and idempotency keys, and for how long.
#[derive(Debug, Clone, Copy)]
pub struct Keeping {
    pub memory: Memory,
    pub proposal_ms: u64,
    pub name_ms: u64,
}

/// What a state shows about a request's earlier tries.
pub(super) enum Past {
    NoEffect,
    TookEffect(Outcome),
    Unknown,
}

impl From<Operation> for Request {
    fn from(operation: Operation) -> Self {
        Self { operation, tried: Vec::new() }
    }
}

impl Request {
    /// Whether it is certain to have had no effect so far.
    #[must_use]
    pub fn is_untried(&self) -> bool {
        self.tried.is_empty()
    }
}

/// The ETag of a value, as every other kind of bucket makes it.
#[must_use]
pub fn etag(dot: Dot) -> String {
    let content = Content::Value { content_type: String::new(), body: Default::default() };
    Object { siblings: vec![Sibling { dot, stamp: Stamp(0), expires_ms: None, content }], ..Object::default() }.etag(0)
}

fn is_proposal(seen: &SeenOp) -> bool {
    seen.answer.is_none()
}

impl State {
    /// A proposer has one proposal per key in flight, so its last effective proposal decides the outcome of all its
    /// others.
    pub(super) fn past_of(&self, request: &Request) -> Past {
        if Mutant::RetryBlindly.is_on() {
            return Past::NoEffect;
        }
        let last_of =
            |ballot: &Ballot| self.ops.iter().find(|seen| is_proposal(seen) && seen.dot.actor == ballot.dot.actor);
        let took_effect =
            request.tried.iter().find(|(ballot, _)| last_of(ballot).is_some_and(|last| last.dot == ballot.dot));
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

    /// Applies an operation, which makes the version `dot` if it writes. Returns also whether it changed the state.
    pub(super) fn apply(&mut self, operation: &Operation, dot: Dot, stamp: Stamp, keeping: Keeping) -> (Outcome, bool) {
        let present = self.value.as_ref().map(|value| value.dot);
        let Operation::Write { action, condition, name } = operation else {
            return (Outcome::Found(self.value.clone()), false);
        };
        let digest = name.map_or(0, |_| digest_of(action));
        if let Some(seen) =
            self.ops.iter().find(|seen| !is_proposal(seen) && Some(seen.id) == *name && keeping.memory.holds(seen))
        {
            let repeat = Outcome::Written { dot: seen.dot, stamp: seen.stamp };
            return (if seen.digest == digest { repeat } else { Outcome::Refused(Refusal::OpReused, present) }, false);
        }
        let holds = match condition {
            Condition::None => true,
            Condition::Absent => present.is_none(),
            Condition::Matches(etags) => {
                present.map(etag).is_some_and(|own| etags.iter().any(|it| it == "*" || *it == own))
            }
        };
        if !holds {
            return (Outcome::Refused(Refusal::ConditionFailed, present), false);
        }
        let value = match action {
            Action::Put { content_type, body, .. } => Some((content_type.clone(), body.clone())),
            Action::Delete => None,
            Action::Patch(patch) => {
                let old = self.value.as_ref().and_then(|value| Some(&*value.live(0)?.1.0));
                match map::patch_plain(old, patch) {
                    Ok(json) => json.map(|json| (map::JSON.to_owned(), Blob(json.into_bytes().into()))),
                    Err(refusal) => return (Outcome::Refused(refusal, present), false),
                }
            }
        };
        self.value = value.map(|(content_type, body)| Sibling {
            dot,
            stamp,
            expires_ms: None,
            content: Content::Value { content_type, body },
        });
        let until_ms = keeping.memory.now_ms.saturating_add(keeping.name_ms);
        self.ops.extend(name.map(|id| SeenOp { id, dot, stamp, digest, until_ms, answer: Some(Context::new()) }));
        (Outcome::Written { dot, stamp }, true)
    }

    /// Records that this proposal has changed the state, and forgets entries beyond the limits on age and count.
    pub(super) fn note(&mut self, Ballot { stamp, dot }: Ballot, keeping: Keeping) {
        self.ops.retain(|seen| !is_proposal(seen) || seen.dot.actor != dot.actor);
        let until_ms = keeping.memory.now_ms.saturating_add(keeping.proposal_ms);
        self.ops.push(SeenOp { id: OpId(0), dot, stamp, digest: 0, until_ms, answer: None });
        let mut proposals = self.ops.iter().filter(|seen| is_proposal(seen)).count();
        let mut names = self.ops.len() - proposals;
        self.ops.retain(|seen| {
            let (left, max) = if is_proposal(seen) { (&mut proposals, PROPOSERS_MAX) } else { (&mut names, NAMED_MAX) };
            *left -= 1;
            let stays = *left < max && keeping.memory.holds(seen);
            if !stays && is_proposal(seen) {
                self.forgotten = self.forgotten.max(seen.stamp);
            }
            stays
        });
    }
}
