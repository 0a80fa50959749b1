//! A *cell* is the Paxos acceptor state that an owner (replica) holds for one strongly consistent
//! key. This file also decides how the owner answers a proposer. A cell is stored as an object:
//!
//! ```text
//! siblings = [promised ballot] [accepted ballot] [the value, if any] [the outbox]…
//! ```
//! The ballots are stored as tombstones, and the accepted ballot's expiry field holds
//! [`CellState::ops_dropped_through`]. Because the ballots are tombstones, the object's fingerprint covers
//! both ballots, its highest timestamp is at least that of the promise, and its ETag depends only
//! on the value. The [`outbox`] holds versions that may not be in the change log yet. A cell
//! without a value or an outbox can be purged.

use serde::{Deserialize, Serialize};

use super::outbox::{self, Outbox};
use crate::kv::causal::{Actor, Context, Dot};
use crate::kv::object::{Content, DedupRecord, Object, Sibling, Stamp};
use crate::mutant::Mutant;
use ringfort_base::id::{Incarnation, NodeId};

/// The rank of a proposal. No two proposals have the same ballot, because no dot (write id) is used
/// twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    pub stamp: Stamp,
    pub dot: Dot,
}

impl Ballot {
    pub const ZERO: Self = Self {
        stamp: Stamp(0),
        dot: Dot {
            actor: Actor {
                node: NodeId(0),
                incarnation: Incarnation(0),
            },
            counter: 0,
        },
    };

    fn of(sibling: Option<&Sibling>) -> Self {
        sibling.map_or(Self::ZERO, |sibling| Self {
            stamp: sibling.stamp,
            dot: sibling.dot,
        })
    }

    pub(crate) fn as_sibling(self, expires_ms: Option<u64>) -> Sibling {
        Sibling {
            dot: self.dot,
            stamp: self.stamp,
            expires_ms,
            content: Content::Tombstone,
        }
    }
}

/// The state of a key on which its owners agree through Paxos.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CellState {
    /// The key's value. It keeps the dot and timestamp of its write, even when it is accepted again
    /// under later ballots.
    pub value: Option<Sibling>,
    /// Deduplication records, oldest first: the last proposal of each recent proposer, and the
    /// operations that had an idempotency key.
    pub ops: Vec<DedupRecord>,
    /// Deduplication records up to this timestamp may have been dropped, so a proposal that old may
    /// have taken effect without being in `ops`.
    pub ops_dropped_through: Stamp,
    pub outbox: Outbox,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    pub promised: Ballot,
    pub accepted: Ballot,
    pub state: CellState,
}

/// A cell's promised ballot and its accepted ballot.
pub fn ballots(object: Option<&Object>) -> (Ballot, Ballot) {
    let siblings = object.map_or(&[][..], |object| &object.siblings);
    (Ballot::of(siblings.first()), Ballot::of(siblings.get(1)))
}

/// Whether an object is a cell. Only a cell has siblings but an empty context: any other object's
/// context covers its siblings.
pub fn is_cell(object: &Object) -> bool {
    let is_ballot = |sibling: &Sibling| sibling.content == Content::Tombstone;
    object.context == Context::new()
        && object
            .siblings
            .get(..2)
            .is_some_and(|ballots| ballots.iter().all(is_ballot))
}

pub fn value(object: &Object) -> Option<&Sibling> {
    object
        .siblings
        .get(2)
        .filter(|sibling| !outbox::is_outbox_entry(sibling))
}

impl Cell {
    pub fn of(object: Option<&Object>) -> Self {
        let (promised, accepted) = ballots(object);
        let siblings = object.map_or(&[][..], |object| &object.siblings);
        let ops_dropped_through = Stamp(
            siblings
                .get(1)
                .and_then(|accepted| accepted.expires_ms)
                .unwrap_or(0),
        );
        let ops = object.map(|object| object.ops.clone()).unwrap_or_default();
        let value = object.and_then(value);
        let outbox = Outbox::of(siblings.get(2..).unwrap_or_default(), value);
        Self {
            promised,
            accepted,
            state: CellState {
                value: value.cloned(),
                ops,
                ops_dropped_through,
                outbox,
            },
        }
    }

    pub fn into_object(self) -> Object {
        let CellState {
            value,
            ops,
            ops_dropped_through,
            outbox,
        } = self.state;
        let outbox = outbox.into_stored(value.as_ref().map(|value| value.dot));
        let ballots = [
            self.promised.as_sibling(None),
            self.accepted.as_sibling(Some(ops_dropped_through.0)),
        ];
        Object {
            context: Context::new(),
            siblings: ballots.into_iter().chain(value).chain(outbox).collect(),
            ops,
        }
    }
}

/// The ballot that an object has accepted, unless it has promised a higher one since.
pub fn settled_ballot(object: Option<&Object>) -> Option<Ballot> {
    let (promised, accepted) = ballots(object);
    (promised == accepted).then_some(accepted)
}

/// Wraps a value in an ordinary object, as other kinds of buckets hold it. The object's context
/// contains only the value's dot.
pub fn value_to_object(value: Sibling) -> Object {
    Object {
        context: context_of(value.dot),
        siblings: vec![value],
        ops: Vec::new(),
    }
}

/// The causal context that an owner reports to a watch (a subscription to changes); `None` for a
/// key that was never written. A value has the context that [`value_to_object`] gives it, so a
/// watch does not mistake a promise or a failed condition for a change. Each deletion has its own
/// context, so that a watch can tell it from the previous deletion.
pub fn watch_context(object: &Object) -> Option<Context> {
    // The last entry of `ops` is the last proposal that changed the value. Trimming the outbox does
    // not change that entry, so a watch does not see the deletion twice.
    value(object)
        .map(|value| value.dot)
        .or(object.ops.last().map(|op| op.dot))
        .map(context_of)
}

fn context_of(dot: Dot) -> Context {
    let mut context = Context::new();
    context.add(dot);
    context
}

/// Merges two owners' cells. The result may pair an accepted state with a higher promise from the
/// other cell. This is safe: that state was really proposed under its ballot, so Paxos allows any
/// later proposer to adopt it.
pub fn merge(a: &Object, b: &Object) -> Object {
    let (promised_a, accepted_a) = ballots(Some(a));
    let (promised_b, accepted_b) = ballots(Some(b));
    let mut cell = Cell::of(Some(if accepted_b > accepted_a { b } else { a }));
    if accepted_a == accepted_b {
        cell.state.ops_dropped_through = cell
            .state
            .ops_dropped_through
            .max(Cell::of(Some(b)).state.ops_dropped_through);
    }
    Cell {
        promised: promised_a.max(promised_b),
        ..cell
    }
    .into_object()
}

/// Handles the first phase of Paxos (prepare). Returns the object to store and to send back. The
/// error is the timestamp that a ballot must exceed. `highest_purged` is the highest timestamp of
/// the cells purged in the partition. The promises of purged cells still apply, because another
/// owner may not have removed its copy yet.
pub fn promise(
    stored: Option<&Object>,
    ballot: Ballot,
    highest_purged: Option<Stamp>,
) -> Result<Object, Stamp> {
    let mut cell = Cell::of(stored);
    let purged_promise = match highest_purged {
        Some(stamp) if !Mutant::PurgeForgetsPromise.is_on() => Some(stamp),
        Some(_) | None => None,
    };
    if ballot < cell.promised || Some(ballot.stamp) <= purged_promise {
        return Err(cell.promised.stamp.max(highest_purged.unwrap_or(Stamp(0))));
    }

    if cell.accepted == Ballot::ZERO {
        cell.state.ops_dropped_through = cell
            .state
            .ops_dropped_through
            .max(highest_purged.unwrap_or(Stamp(0)));
    }
    Ok(Cell {
        promised: ballot,
        ..cell
    }
    .into_object())
}

/// Handles the second phase of Paxos (accept). On `Ok`, the caller stores the proposal. The error
/// is the timestamp that a ballot must exceed.
pub fn accept(stored: Option<&Object>, proposal: &Object) -> Result<(), Stamp> {
    let (promised, _) = ballots(stored);
    if ballots(Some(proposal)).1 < promised {
        Err(promised.stamp)
    } else {
        Ok(())
    }
}
