//! A *cell* is the Paxos acceptor state that a replica holds for one strongly consistent key. This
//! module also implements the acceptor's prepare and accept steps.
//!
//! A cell is stored as an ordinary object. It reuses the object's list of siblings, which normally
//! holds concurrent values, as follows:
//!
//! ```text
//! siblings = [promised ballot] [accepted ballot] [the value, if any] [the outbox]…
//! ```
//! Each ballot is stored as a tombstone. This layout has three effects:
//! - The object's fingerprint, by which replicas compare their copies, covers both ballots.
//! - The object's highest timestamp is at least the timestamp of the promised ballot.
//! - The object's ETag depends only on the value.
//!
//! The `expires_ms` field of the accepted ballot stores [`CellState::dedup_dropped_through`].
//!
//! The [`outbox`] holds written versions that may not be in the change log yet. A cell with no
//! value and an empty outbox can be purged (removed from disk).

use serde::{Deserialize, Serialize};

use super::outbox::{self, Outbox};
use crate::kv::causal::{Actor, Context, Dot};
use crate::kv::object::{Content, DedupRecord, Object, Sibling, Stamp};
use crate::mutant::Mutant;
use ringfort_base::id::{Incarnation, NodeId};

/// A Paxos ballot (proposal number). Ballots are unique, because no dot (write id) is used twice.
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

    fn from_sibling(sibling: Option<&Sibling>) -> Self {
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

/// The part of a cell that the replicas agree on through Paxos.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CellState {
    /// The key's value. It keeps the dot and timestamp of its write, even when it is accepted again
    /// under later ballots.
    pub value: Option<Sibling>,
    /// Deduplication records, oldest first. There is one for the last proposal of each recent
    /// proposer, and one for each recent operation with an idempotency key.
    pub dedup_records: Vec<DedupRecord>,
    /// Deduplication records up to this timestamp may have been dropped. So a proposal with a
    /// timestamp up to this one may have taken effect even if it has no record.
    pub dedup_dropped_through: Stamp,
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
    (
        Ballot::from_sibling(siblings.first()),
        Ballot::from_sibling(siblings.get(1)),
    )
}

/// Whether an object is a cell. Only a cell is stored with siblings but with an empty causal
/// context.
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
    pub fn from_object(object: Option<&Object>) -> Self {
        let (promised, accepted) = ballots(object);
        let siblings = object.map_or(&[][..], |object| &object.siblings);
        let dedup_dropped_through = Stamp(
            siblings
                .get(1)
                .and_then(|accepted| accepted.expires_ms)
                .unwrap_or(0),
        );
        let dedup_records = object
            .map(|object| object.dedup_records.clone())
            .unwrap_or_default();
        let value = object.and_then(value);
        let outbox = Outbox::from_siblings(siblings.get(2..).unwrap_or_default(), value);
        Self {
            promised,
            accepted,
            state: CellState {
                value: value.cloned(),
                dedup_records,
                dedup_dropped_through,
                outbox,
            },
        }
    }

    pub fn into_object(self) -> Object {
        let CellState {
            value,
            dedup_records,
            dedup_dropped_through,
            outbox,
        } = self.state;
        let outbox = outbox.into_stored(value.as_ref().map(|value| value.dot));
        let ballots = [
            self.promised.as_sibling(None),
            self.accepted.as_sibling(Some(dedup_dropped_through.0)),
        ];
        Object {
            context: Context::new(),
            siblings: ballots.into_iter().chain(value).chain(outbox).collect(),
            dedup_records,
        }
    }
}

/// The cell's accepted ballot. `None` if the cell has since promised a higher ballot, which means
/// that a proposal may be in progress.
pub fn settled_ballot(object: Option<&Object>) -> Option<Ballot> {
    let (promised, accepted) = ballots(object);
    (promised == accepted).then_some(accepted)
}

/// Wraps a value in an object without ballots, as eventually consistent buckets store it. The
/// object's context contains only the value's dot.
pub fn value_to_object(value: Sibling) -> Object {
    Object {
        context: single_dot_context(value.dot),
        siblings: vec![value],
        dedup_records: Vec::new(),
    }
}

/// Returns a causal context (set of seen writes) that changes when the key is written. A watch (a
/// client's subscription) compares these contexts to detect changes. `None` if the key was never
/// written.
///
/// The context holds only the dot of the current value or of the latest deletion. So a new promise
/// or a failed conditional write does not change it.
pub fn watch_context(object: &Object) -> Option<Context> {
    // If the cell has no value, its last deduplication record is that of the deletion. Trimming the
    // outbox adds no record, so a watch does not report the deletion twice.
    value(object)
        .map(|value| value.dot)
        .or(object.dedup_records.last().map(|record| record.dot))
        .map(single_dot_context)
}

fn single_dot_context(dot: Dot) -> Context {
    let mut context = Context::new();
    context.add(dot);
    context
}

/// Merges the cells of two replicas. Takes the higher promised ballot, and the state with the
/// higher accepted ballot, even if they come from different cells. This is safe because the state
/// keeps the ballot under which it was proposed.
pub fn merge(a: &Object, b: &Object) -> Object {
    let (promised_a, accepted_a) = ballots(Some(a));
    let (promised_b, accepted_b) = ballots(Some(b));
    let mut cell = Cell::from_object(Some(if accepted_b > accepted_a { b } else { a }));
    if accepted_a == accepted_b {
        cell.state.dedup_dropped_through = cell
            .state
            .dedup_dropped_through
            .max(Cell::from_object(Some(b)).state.dedup_dropped_through);
    }
    Cell {
        promised: promised_a.max(promised_b),
        ..cell
    }
    .into_object()
}

/// Handles the first phase of Paxos (prepare). Returns the updated object, which the caller stores
/// and sends to the proposer. On a rejection, returns the timestamp that the proposer's next ballot
/// must exceed.
///
/// `highest_purged_stamp` is the highest timestamp of any cell that was purged from the partition.
/// It acts as a promise, so `ballot` must be higher. Otherwise another replica's copy of a purged
/// cell could win a merge against the new ballot.
pub fn promise(
    stored_cell: Option<&Object>,
    ballot: Ballot,
    highest_purged_stamp: Option<Stamp>,
) -> Result<Object, Stamp> {
    let mut cell = Cell::from_object(stored_cell);
    let enforced_purged_stamp = match highest_purged_stamp {
        Some(stamp) if !Mutant::PurgeForgetsPromise.is_on() => Some(stamp),
        Some(_) | None => None,
    };
    if ballot < cell.promised || Some(ballot.stamp) <= enforced_purged_stamp {
        return Err(cell
            .promised
            .stamp
            .max(highest_purged_stamp.unwrap_or(Stamp(0))));
    }

    if cell.accepted == Ballot::ZERO {
        cell.state.dedup_dropped_through = cell
            .state
            .dedup_dropped_through
            .max(highest_purged_stamp.unwrap_or(Stamp(0)));
    }
    Ok(Cell {
        promised: ballot,
        ..cell
    }
    .into_object())
}

/// Handles the second phase of Paxos (accept). On `Ok`, the caller stores the proposal. On a
/// rejection, returns the timestamp that the proposer's next ballot must exceed.
pub fn accept(stored_cell: Option<&Object>, proposal: &Object) -> Result<(), Stamp> {
    let (promised, _) = ballots(stored_cell);
    if ballots(Some(proposal)).1 < promised {
        Err(promised.stamp)
    } else {
        Ok(())
    }
}
