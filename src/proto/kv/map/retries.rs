//! Counts a retried write once, although two owners have applied it.
//!
//! A retry finds the first try in the record's operations, unless that try has reached no quorum.
//! Both then exist as copies with different dots, until a merge brings them together:
//! - A total hides its adds, so each add with an idempotency key leaves a note, [`Part::Added`]. Of
//!   the notes of one request only one counts. Such notes stay as long as their totals do.
//! - A value or an element is the same in both copies. A side that has removed one copy's has
//!   removed the other's too.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Field, Item, Part};
use super::{KeyedAdds, NAMED_MAX};
use crate::kv::causal::{Context, Dot};
use crate::kv::object::{SeenOp, Stamp};
use crate::mutant::Mutant;
use ringfort_base::id::OpId;
use ringfort_base::limits::KEYED_OP_TTL;
use ringfort_base::{checksum, time};

/// The notes that one record keeps of adds without a second copy. A patch may add to many counters.
const NOTES_MAX: usize = 4 * NAMED_MAX;
/// How much the stamps of two nodes may understate the time between their writes.
const STAMP_ERROR_MS: u64 = 60_000;

/// Identifies a request in the notes of its adds.
pub(super) fn request(op: OpId, digest: u64) -> u64 {
    checksum::sha256_u64(&[&op.0.to_le_bytes(), &digest.to_le_bytes()])
}

/// The `answer` of a keyed operation, for which a record has no other use. It distinguishes the
/// operations of format level 4 from those that a peer of 0.5.0 may merge too, and whose copies
/// must therefore stay separate.
pub(super) fn mark(is_noted: bool) -> Context {
    let mut mark = Context::new();
    if is_noted {
        mark.add_run(super::first_write(1).dot);
    }
    mark
}

/// The pairs of dots that are copies of one request, in both orders. After its key is forgotten,
/// the same request is a new one.
pub(super) fn copies(ops: &[SeenOp]) -> Vec<(Dot, Dot)> {
    let window = (time::millis(KEYED_OP_TTL) - STAMP_ERROR_MS) << 16;
    let mut by_request = BTreeMap::<_, Vec<&SeenOp>>::new();
    for op in ops
        .iter()
        .filter(|op| op.answer.as_ref().is_some_and(|mark| mark.parts() > 0))
    {
        by_request.entry((op.id, op.digest)).or_default().push(op);
    }

    let mut pairs = Vec::new();
    for tries in by_request.values() {
        for (one, other) in tries
            .iter()
            .flat_map(|one| tries.iter().map(move |other| (one, other)))
        {
            if one.dot.actor != other.dot.actor && one.stamp.0.abs_diff(other.stamp.0) < window {
                pairs.push((one.dot, other.dot));
            }
        }
    }
    pairs
}

/// What one side of a merge has seen.
#[derive(Clone, Copy)]
pub(super) struct Side<'s> {
    pub(super) context: &'s Context,
    pub(super) copies: &'s [(Dot, Dot)],
}

impl Side<'_> {
    /// Whether this side has seen an item of the other side, or a copy of it, and lacks it in
    /// `held`, its own field.
    pub(super) fn has_removed(self, item: &Item, held: &[Item]) -> bool {
        if Mutant::MergeRevivesAnItem.is_on() || held.binary_search(item).is_ok() {
            return false;
        }
        if self.context.covers(item.dot) {
            return true;
        }

        let is_removed = |copy: Dot| {
            self.context.covers(copy)
                && held
                    .iter()
                    .all(|own| own.dot != copy || own.part != item.part)
        };
        matches!(item.part, Part::Value(_) | Part::Element(_))
            && self
                .copies
                .iter()
                .any(|(dot, copy)| *dot == item.dot && is_removed(*copy))
    }
}

impl Field {
    /// The notes of each request that has several.
    fn repeated_adds(&self) -> BTreeMap<u64, Vec<&Item>> {
        let mut requests: Vec<u64> = self.items.iter().filter_map(request_of).collect();
        requests.sort_unstable();
        let repeated: BTreeSet<u64> = requests
            .chunk_by(u64::eq)
            .filter_map(|same| same.get(1).copied())
            .collect();

        let notes_of = |request| {
            self.items
                .iter()
                .filter(|item| request_of(item) == Some(request))
                .collect()
        };
        repeated
            .into_iter()
            .map(|request| (request, notes_of(request)))
            .collect()
    }

    /// The amount of a note, if the sum still includes it.
    fn counted_amount(&self, note: &Item) -> Option<i64> {
        let Part::Added { first, amount, .. } = note.part else {
            return None;
        };
        let run = Dot {
            counter: first,
            ..note.dot
        };
        let is_reset = |item: &Item| matches!(item.part, Part::Reset { first, last, .. } if first == run && last >= note.dot.counter);
        (self.items.iter().any(|item| item.run() == Some(run)) && !self.items.iter().any(is_reset))
            .then_some(amount)
    }

    /// The amount by which the totals exceed the true sum because of retries. A removal that has
    /// seen one copy of an add has removed the add.
    pub(super) fn counted_twice(&self) -> i128 {
        let mut excess = 0;
        for notes in self.repeated_adds().values() {
            if Mutant::CountBothCopies.is_on() {
                continue;
            }

            let counted: Vec<i64> = notes
                .iter()
                .filter_map(|note| self.counted_amount(note))
                .collect();
            let valid_copies = usize::from(counted.len() == notes.len());
            excess += counted
                .into_iter()
                .skip(valid_copies)
                .map(i128::from)
                .sum::<i128>();
        }
        excess
    }

    /// The first id from `request` on that no note uses. It distinguishes a new request from an
    /// earlier one with the same key and body, whose notes are still stored.
    pub(super) fn unused_request(&self, mut request: u64) -> u64 {
        while self
            .items
            .iter()
            .any(|item| request_of(item) == Some(request))
        {
            request = request.wrapping_add(1);
        }
        request
    }

    /// Drops the notes that no second copy can need any more. `ops` are the operations that the
    /// record remembers.
    pub(super) fn forget_adds(&mut self, ops: &[SeenOp], policy: KeyedAdds) {
        let mut notes: Vec<(Stamp, Dot)> = Vec::new();
        self.visit(&mut |item| notes.extend(request_of(item).map(|_| (item.stamp, item.dot))));
        if notes.is_empty() {
            return;
        }

        notes.sort_unstable();
        let too_many = notes.iter().rev().nth(NOTES_MAX).copied();
        let remembered: BTreeSet<Dot> = ops.iter().map(|op| op.dot).collect();
        let should_keep = |note: &Item| {
            Some((note.stamp, note.dot)) > too_many
                && (policy == KeyedAdds::Retained || remembered.contains(&note.dot))
        };
        self.retain_adds(&should_keep, true);
    }

    /// Keeps the notes for which `should_keep` holds. With `keeps_sums`, it also keeps those
    /// that correct a sum.
    pub(super) fn retain_adds(&mut self, should_keep: &dyn Fn(&Item) -> bool, keeps_sums: bool) {
        let corrects = |notes: &[&Item]| {
            keeps_sums && notes.iter().any(|note| self.counted_amount(note).is_some())
        };
        let needed: BTreeSet<u64> = self
            .repeated_adds()
            .into_iter()
            .filter(|(_, notes)| corrects(notes))
            .map(|(request, _)| request)
            .collect();
        self.items.retain(|item| {
            request_of(item).is_none_or(|request| needed.contains(&request) || should_keep(item))
        });

        for child in self.children.values_mut() {
            child.retain_adds(should_keep, keeps_sums);
        }
        self.children.retain(|_, child| !child.is_empty());
    }
}

fn request_of(item: &Item) -> Option<u64> {
    if let Part::Added { request, .. } = item.part {
        Some(request)
    } else {
        None
    }
}
