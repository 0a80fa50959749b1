//! Counts a retried write to a map once, even if two replicas have applied it.
//!
//! A retry normally finds the first attempt in the record's deduplication records. If the first
//! attempt reached no quorum, the retry may miss it. Both attempts then exist as *copies* with
//! different dots (write ids), and a merge must reconcile them:
//! - A counter's total does not show the individual adds, so each add with an idempotency key also
//!   stores a *note*, [`Part::AddNote`]. If a request has several notes, only one counts. The notes
//!   of such a request are retained as long as the totals that include them.
//! - A value or a set element is the same in both copies. If one side of a merge has removed the
//!   item of one copy, the item of the other copy counts as removed too.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Field, Item, Part};
use super::{AddNotePolicy, IDEMPOTENCY_KEYS_MAX};
use crate::kv::causal::{Context, Dot};
use crate::kv::object::{DedupRecord, Stamp};
use crate::mutant::Mutant;
use ringfort_base::id::OpId;
use ringfort_base::limits::IDEMPOTENCY_KEY_TTL;
use ringfort_base::{checksum, time};

/// The maximum number of notes that one record retains for adds that are not known to be
/// duplicated. It exceeds the number of idempotency keys, because one patch may add to many
/// counters.
const NOTES_MAX: usize = 4 * IDEMPOTENCY_KEYS_MAX;
/// How much the difference between two nodes' timestamps may fall short of the real time between
/// their writes.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Identifies a request in the notes of its adds.
pub(super) fn request_id(op: OpId, digest: u64) -> u64 {
    checksum::sha256_u64(&[&op.0.to_le_bytes(), &digest.to_le_bytes()])
}

/// Builds the marker that tells whether a merge reconciles the copies of an operation. It is stored
/// as the client context of the operation's [`DedupRecord`], which a map does not otherwise use. A
/// non-empty marker means yes, and needs the cluster's data format level to be at least 4. Below
/// that level the marker is empty, because a peer of release 0.5.0 keeps the copies separate, and
/// all replicas must merge alike.
pub(super) fn reconcile_marker(is_noted: bool) -> Context {
    let mut marker = Context::new();
    if is_noted {
        marker.add_run(super::placeholder_write(1).dot);
    }
    marker
}

/// The pairs of dots that are copies of one request, in both orders. Attempts that are further
/// apart than the lifetime of an idempotency key are separate requests.
pub(super) fn copy_pairs(ops: &[DedupRecord]) -> Vec<(Dot, Dot)> {
    let retry_window = (time::millis(IDEMPOTENCY_KEY_TTL) - CLOCK_SKEW_MS) << 16;
    let mut by_request = BTreeMap::<_, Vec<&DedupRecord>>::new();
    for op in ops.iter().filter(|op| {
        op.client_context
            .as_ref()
            .is_some_and(|marker| marker.entry_count() > 0)
    }) {
        by_request.entry((op.id, op.digest)).or_default().push(op);
    }

    let mut pairs = Vec::new();
    for attempts in by_request.values() {
        for (one, other) in attempts
            .iter()
            .flat_map(|one| attempts.iter().map(move |other| (one, other)))
        {
            if one.dot.actor != other.dot.actor
                && one.stamp.0.abs_diff(other.stamp.0) < retry_window
            {
                pairs.push((one.dot, other.dot));
            }
        }
    }
    pairs
}

/// What one side of a merge has seen.
#[derive(Clone, Copy)]
pub(super) struct MergeSide<'s> {
    pub(super) context: &'s Context,
    pub(super) copies: &'s [(Dot, Dot)],
}

impl MergeSide<'_> {
    /// Whether this side has seen an item of the other side, or a copy of it, and no longer has it.
    /// `own_items` are this side's items of the same field.
    pub(super) fn has_removed(self, item: &Item, own_items: &[Item]) -> bool {
        if Mutant::MergeRevivesAnItem.is_on() || own_items.binary_search(item).is_ok() {
            return false;
        }
        if self.context.covers(item.dot) {
            return true;
        }

        let is_removed = |copy: Dot| {
            self.context.covers(copy)
                && own_items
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
    /// The notes of each request that has more than one note, by request id.
    fn repeated_adds(&self) -> BTreeMap<u64, Vec<&Item>> {
        let mut requests: Vec<u64> = self.items.iter().filter_map(request_id_of).collect();
        requests.sort_unstable();
        let repeated_ids: BTreeSet<u64> = requests
            .chunk_by(u64::eq)
            .filter_map(|equal_ids| equal_ids.get(1).copied())
            .collect();

        let notes_of = |request| {
            self.items
                .iter()
                .filter(|item| request_id_of(item) == Some(request))
                .collect()
        };
        repeated_ids
            .into_iter()
            .map(|request| (request, notes_of(request)))
            .collect()
    }

    /// The amount of a note, if the sum still includes it.
    fn counted_amount(&self, note: &Item) -> Option<i64> {
        let Part::AddNote { first, amount, .. } = note.part else {
            return None;
        };
        let total_start = Dot {
            counter: first,
            ..note.dot
        };
        let is_reset = |item: &Item| matches!(item.part, Part::Reset { first, last, .. } if first == total_start && last >= note.dot.counter);
        (self
            .items
            .iter()
            .any(|item| item.total_start() == Some(total_start))
            && !self.items.iter().any(is_reset))
        .then_some(amount)
    }

    /// The amount by which the totals exceed the true sum because of retries. Normally one copy of
    /// an add is valid. But if a removal has deleted one copy, all remaining copies are excess.
    pub(super) fn excess_from_retries(&self) -> i128 {
        let mut excess = 0;
        for notes in self.repeated_adds().values() {
            if Mutant::CountBothCopies.is_on() {
                continue;
            }

            let counted_amounts: Vec<i64> = notes
                .iter()
                .filter_map(|note| self.counted_amount(note))
                .collect();
            let valid_copies = usize::from(counted_amounts.len() == notes.len());
            excess += counted_amounts
                .into_iter()
                .skip(valid_copies)
                .map(i128::from)
                .sum::<i128>();
        }
        excess
    }

    /// The first request id, counting up from `request`, that no note uses. This distinguishes a
    /// new request from an earlier one with the same key and body, whose notes are still stored.
    pub(super) fn unused_request_id(&self, mut request: u64) -> u64 {
        while self
            .items
            .iter()
            .any(|item| request_id_of(item) == Some(request))
        {
            request = request.wrapping_add(1);
        }
        request
    }

    /// Drops the notes that no second copy can need any more. `ops` are the record's deduplication
    /// records.
    pub(super) fn drop_old_notes(&mut self, ops: &[DedupRecord], policy: AddNotePolicy) {
        let mut notes: Vec<(Stamp, Dot)> = Vec::new();
        self.visit_items(&mut |item| {
            notes.extend(request_id_of(item).map(|_| (item.stamp, item.dot)))
        });
        if notes.is_empty() {
            return;
        }

        notes.sort_unstable();
        let count_cutoff = notes.iter().rev().nth(NOTES_MAX).copied();
        let op_dots: BTreeSet<Dot> = ops.iter().map(|op| op.dot).collect();
        let should_keep = |note: &Item| {
            Some((note.stamp, note.dot)) > count_cutoff
                && (policy == AddNotePolicy::Retained || op_dots.contains(&note.dot))
        };
        self.retain_notes(&should_keep, true);
    }

    /// Keeps the notes for which `should_keep` holds. With `preserves_sums`, it also keeps the
    /// notes that prevent an add from being counted twice.
    pub(super) fn retain_notes(
        &mut self,
        should_keep: &dyn Fn(&Item) -> bool,
        preserves_sums: bool,
    ) {
        let prevents_double_count = |notes: &[&Item]| {
            preserves_sums && notes.iter().any(|note| self.counted_amount(note).is_some())
        };
        let needed_requests: BTreeSet<u64> = self
            .repeated_adds()
            .into_iter()
            .filter(|(_, notes)| prevents_double_count(notes))
            .map(|(request, _)| request)
            .collect();
        self.items.retain(|item| {
            request_id_of(item)
                .is_none_or(|request| needed_requests.contains(&request) || should_keep(item))
        });

        for child in self.children.values_mut() {
            child.retain_notes(should_keep, preserves_sums);
        }
        self.children.retain(|_, child| !child.is_empty());
    }
}

fn request_id_of(item: &Item) -> Option<u64> {
    if let Part::AddNote { request_id, .. } = item.part {
        Some(request_id)
    } else {
        None
    }
}
