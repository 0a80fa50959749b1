//! Ensures that a retried write to a map record (a JSON object whose fields merge) takes effect
//! once, even if two replicas have applied it. [`super::record`] defines the items that a field
//! consists of.
//!
//! A retry is normally detected by the deduplication record of the first attempt. But if the first
//! attempt reached no quorum, the retry may go to a replica that lacks this record. The write then
//! exists as two *copies* with different dots (write ids), which a merge must reconcile:
//! - A counter stores only the *total* of each writer's adds. So an add with an idempotency key
//!   also stores a *note*, [`ItemContent::AddNote`]. Notes with the same request id are copies of
//!   one add, which counts only once. They are kept as long as a total includes any of the copies.
//! - If either replica has removed one copy of a value or a set element, the other copy counts as
//!   removed too.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Field, Item, ItemContent};
use super::{AddNotePolicy, IDEMPOTENCY_KEYS_MAX};
use crate::kv::causal::{Context, Dot};
use crate::kv::object::{DedupRecord, Stamp};
use crate::mutant::Mutant;
use ringfort_base::id::OpId;
use ringfort_base::limits::IDEMPOTENCY_KEY_TTL;
use ringfort_base::{checksum, time};

/// The maximum number of notes in one record, not counting the notes of known duplicates. It
/// exceeds the limit on idempotency keys, because one patch may add to many counters.
const NOTES_MAX: usize = 4 * IDEMPOTENCY_KEYS_MAX;
/// A margin for clock skew. Two writes on different nodes may be this much further apart in real
/// time than their timestamps suggest.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Derives the request id that is stored in the notes.
pub(super) fn request_id(op_id: OpId, request_digest: u64) -> u64 {
    checksum::sha256_u64(&[&op_id.0.to_le_bytes(), &request_digest.to_le_bytes()])
}

/// Encodes `should_reconcile`, which tells a merge whether to reconcile the copies of a request. A
/// non-empty `Context` means true. The flag has this form because it is stored in
/// [`DedupRecord::client_context`], which maps do not otherwise use.
///
/// All replicas must merge alike, and release 0.5.0 does not reconcile copies. So the flag is true
/// only from data format level 4, which excludes that release.
pub(super) fn reconcile_marker(should_reconcile: bool) -> Context {
    let mut marker = Context::new();
    if should_reconcile {
        marker.add_run(super::placeholder_write(1).dot);
    }
    marker
}

/// Returns each pair of dots that are copies of one request, as both `(a, b)` and `(b, a)`. Two
/// attempts are not copies if their idempotency key may have expired between them.
pub(super) fn copy_pairs(dedup_records: &[DedupRecord]) -> Vec<(Dot, Dot)> {
    let stamp_distance_max = (time::millis(IDEMPOTENCY_KEY_TTL) - CLOCK_SKEW_MS) << 16;
    let mut attempts_by_request = BTreeMap::<_, Vec<&DedupRecord>>::new();
    for dedup_record in dedup_records.iter().filter(|dedup_record| {
        dedup_record
            .client_context
            .as_ref()
            .is_some_and(|marker| marker.entry_count() > 0)
    }) {
        attempts_by_request
            .entry((dedup_record.op_id, dedup_record.request_digest))
            .or_default()
            .push(dedup_record);
    }

    let mut pairs = Vec::new();
    for attempts in attempts_by_request.values() {
        for (attempt, other_attempt) in attempts.iter().flat_map(|attempt| {
            attempts
                .iter()
                .map(move |other_attempt| (attempt, other_attempt))
        }) {
            if attempt.dot.actor != other_attempt.dot.actor
                && attempt.stamp.0.abs_diff(other_attempt.stamp.0) < stamp_distance_max
            {
                pairs.push((attempt.dot, other_attempt.dot));
            }
        }
    }
    pairs
}

/// The writes that one of the two merged replicas has seen, and the known pairs of copies.
#[derive(Clone, Copy)]
pub(super) struct MergeSide<'s> {
    pub(super) context: &'s Context,
    pub(super) copy_pairs: &'s [(Dot, Dot)],
}

impl MergeSide<'_> {
    /// Whether this side has removed `item`, which the other side holds. `held_items` are this
    /// side's items of the same field.
    ///
    /// This side has removed an item if it has seen the item's dot but no longer holds the item.
    /// For a value or a set element, removing one copy counts as removing all copies.
    pub(super) fn has_removed(self, item: &Item, held_items: &[Item]) -> bool {
        if Mutant::MergeRevivesAnItem.is_on() || held_items.binary_search(item).is_ok() {
            return false;
        }
        if self.context.covers(item.dot) {
            return true;
        }

        let is_removed = |copy_dot: Dot| {
            self.context.covers(copy_dot)
                && held_items
                    .iter()
                    .all(|held_item| held_item.dot != copy_dot || held_item.content != item.content)
        };
        matches!(
            item.content,
            ItemContent::Value(_) | ItemContent::Element(_)
        ) && self
            .copy_pairs
            .iter()
            .any(|(dot, copy_dot)| *dot == item.dot && is_removed(*copy_dot))
    }
}

impl Field {
    /// The notes of each request that has more than one note, by request id.
    fn repeated_adds(&self) -> BTreeMap<u64, Vec<&Item>> {
        let mut request_ids: Vec<u64> = self.items.iter().filter_map(request_id_of).collect();
        request_ids.sort_unstable();
        let repeated_ids: BTreeSet<u64> = request_ids
            .chunk_by(u64::eq)
            .filter_map(|equal_ids| equal_ids.get(1).copied())
            .collect();

        let notes_of = |request_id| {
            self.items
                .iter()
                .filter(|item| request_id_of(item) == Some(request_id))
                .collect()
        };
        repeated_ids
            .into_iter()
            .map(|request_id| (request_id, notes_of(request_id)))
            .collect()
    }

    /// The amount of the note's add, or `None` if the counter's value no longer includes that add.
    fn counted_amount(&self, note: &Item) -> Option<i64> {
        let ItemContent::AddNote {
            first_write_number,
            amount,
            ..
        } = note.content
        else {
            return None;
        };
        let total_start = Dot {
            counter: first_write_number,
            ..note.dot
        };
        let cancels_add = |item: &Item| matches!(item.content, ItemContent::Reset { total_start: reset_start, last_write_number, .. } if reset_start == total_start && last_write_number >= note.dot.counter);
        (self
            .items
            .iter()
            .any(|item| item.total_start() == Some(total_start))
            && !self.items.iter().any(cancels_add))
        .then_some(amount)
    }

    /// The amount by which the totals overcount because of duplicated adds. Normally one copy of an
    /// add counts, and the others are excess. But if a removal of the counter has cancelled one
    /// copy, the add must not count at all, so every remaining copy is excess.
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
            let valid_copy_count = usize::from(counted_amounts.len() == notes.len());
            excess += counted_amounts
                .into_iter()
                .skip(valid_copy_count)
                .map(i128::from)
                .sum::<i128>();
        }
        excess
    }

    /// Returns the first id from `request_id` upwards that no note uses. A request that reuses an
    /// expired idempotency key with the same body hashes to the old request's id. If it kept that
    /// id, it would be mistaken for a copy of the old request.
    pub(super) fn unused_request_id(&self, mut request_id: u64) -> u64 {
        while self
            .items
            .iter()
            .any(|item| request_id_of(item) == Some(request_id))
        {
            request_id = request_id.wrapping_add(1);
        }
        request_id
    }

    /// Drops all but the newest `NOTES_MAX` notes. Depending on `policy`, also drops the notes
    /// whose deduplication record is gone. Notes that prevent an add from counting twice are always
    /// kept.
    pub(super) fn drop_old_notes(&mut self, dedup_records: &[DedupRecord], policy: AddNotePolicy) {
        let mut note_versions: Vec<(Stamp, Dot)> = Vec::new();
        self.visit_items(&mut |item| {
            note_versions.extend(request_id_of(item).map(|_| (item.stamp, item.dot)))
        });
        if note_versions.is_empty() {
            return;
        }

        note_versions.sort_unstable();
        let newest_excess_version = note_versions.iter().rev().nth(NOTES_MAX).copied();
        let dedup_dots: BTreeSet<Dot> = dedup_records
            .iter()
            .map(|dedup_record| dedup_record.dot)
            .collect();
        let should_keep = |note: &Item| {
            Some((note.stamp, note.dot)) > newest_excess_version
                && (policy == AddNotePolicy::OutliveDedupRecord || dedup_dots.contains(&note.dot))
        };
        self.retain_notes(&should_keep, true);
    }

    /// Retains the notes for which `should_keep` returns true. If `keeps_needed_notes` is set, also
    /// retains the notes needed to prevent an add from counting twice.
    pub(super) fn retain_notes(
        &mut self,
        should_keep: &dyn Fn(&Item) -> bool,
        keeps_needed_notes: bool,
    ) {
        let prevents_double_count = |notes: &[&Item]| {
            keeps_needed_notes && notes.iter().any(|note| self.counted_amount(note).is_some())
        };
        let needed_request_ids: BTreeSet<u64> = self
            .repeated_adds()
            .into_iter()
            .filter(|(_, notes)| prevents_double_count(notes))
            .map(|(request_id, _)| request_id)
            .collect();
        self.items.retain(|item| {
            request_id_of(item).is_none_or(|request_id| {
                needed_request_ids.contains(&request_id) || should_keep(item)
            })
        });

        for child in self.children.values_mut() {
            child.retain_notes(should_keep, keeps_needed_notes);
        }
        self.children.retain(|_, child| !child.is_empty());
    }
}

fn request_id_of(item: &Item) -> Option<u64> {
    if let ItemContent::AddNote { request_id, .. } = item.content {
        Some(request_id)
    } else {
        None
    }
}
