//! Merges the objects that two replicas (the two *sides*) hold for one key. The merge is
//! commutative, associative and idempotent, so the order and repetition of messages do not matter.
//!
//! A value survives if the other side holds it too, or has never seen it. If the other side has
//! seen the value but no longer holds it, a later write has replaced it.
//!
//! A write that was forwarded to two replicas can be applied by both. The operation then has two
//! *copies* with different dots (write ids). A side that has seen one copy counts as having seen
//! the operation. If several copies survive, only the copy with the lowest dot is retained.

use crate::kv::bucket::Kind;
use crate::kv::causal::Dot;
use crate::kv::map;
use crate::kv::object::{DedupRecord, Object, Sibling};
use crate::kv::strong::cell;
use crate::mutant::Mutant;
use ringfort_base::id::OpId;
use ringfort_base::limits::RANDOM_OP_IDS_MAX;

/// The maximum number of idempotency keys that an object holds after a write with such a key. A
/// client that writes twice a second can still retry each write for 30 s.
pub(super) const KEYED_OPS_MAX: usize = 64;
/// The maximum number of idempotency keys after a merge. It exceeds [`KEYED_OPS_MAX`], because each
/// side may have accepted writes that the other side had not seen.
pub(super) const MERGED_KEYED_OPS_MAX: usize = KEYED_OPS_MAX + 32;

/// Merges two objects of one key. In a `siblings` bucket, the merge keeps every sibling (concurrent
/// value), so the result may have more of them than a write is allowed to create.
pub fn merge(a: &Object, b: &Object, kind: Kind) -> Object {
    if a == b {
        return a.clone();
    }
    if kind == Kind::Map {
        return map::merge(a, b);
    }

    let mut context = a.context.clone();
    context.merge(&b.context);
    let dedup_records = merge_dedup_records(a, b);
    let mut siblings = match kind {
        // The highest timestamp wins, and the dot breaks a tie.
        Kind::Lww => {
            let all_siblings = a.siblings.iter().chain(&b.siblings);
            all_siblings
                .max_by_key(|sibling| (sibling.stamp, sibling.dot))
                .cloned()
                .into_iter()
                .collect()
        }
        Kind::Strong | Kind::Register | Kind::File | Kind::Queue => return cell::merge(a, b),
        Kind::Siblings | Kind::Map => concurrent_values(a, b, &dedup_records),
    };
    if Mutant::MergeDropsASibling.is_on() {
        siblings.truncate(1);
    }

    Object {
        context,
        siblings,
        dedup_records,
    }
}

/// The values that have not been replaced on either side.
fn concurrent_values(a: &Object, b: &Object, dedup_records: &[DedupRecord]) -> Vec<Sibling> {
    let mut siblings: Vec<Sibling> = Vec::with_capacity(a.siblings.len() + b.siblings.len());
    for sibling in a.siblings.iter().chain(&b.siblings) {
        let dots = dots_of_operation(dedup_records, sibling.dot);
        let existing_copy = siblings
            .iter_mut()
            .find(|existing| dots.contains(&existing.dot));
        match existing_copy {
            _ if is_replaced(a, &dots) || is_replaced(b, &dots) => {}
            Some(existing) if existing.dot > sibling.dot => *existing = sibling.clone(),
            Some(_) => {}
            None => siblings.push(sibling.clone()),
        }
    }
    siblings.sort_by_key(|sibling| sibling.dot);
    siblings
}

/// Whether `side` has seen the operation's value and has since replaced it. `dots` identifies all
/// copies of the operation.
fn is_replaced(side: &Object, dots: &[Dot]) -> bool {
    let is_dropped = |dot: &&Dot| side.context.covers(**dot) && !side.has_sibling(**dot);
    let holds_a_copy = dots.iter().any(|dot| side.has_sibling(*dot));
    let has_dedup_record = |dot: &Dot| side.dedup_records.iter().any(|record| record.dot == *dot);
    // If `side` holds one copy but has dropped another, its deduplication records show why:
    // - If it has a record for the dropped copy, an earlier merge dropped that copy as a duplicate.
    //   The value is not replaced.
    // - If it has a record only for another copy, a client overwrote the dropped copy on a
    //   different replica. All copies count as replaced.
    let is_replaced_elsewhere =
        |dot: &&Dot| is_dropped(dot) && !has_dedup_record(dot) && dots.iter().any(has_dedup_record);
    if holds_a_copy {
        dots.iter().any(|dot| is_replaced_elsewhere(&dot))
    } else {
        dots.iter().any(|dot| is_dropped(&dot))
    }
}

/// All dots of the operation that `dot` belongs to, including `dot`.
pub(super) fn dots_of_operation(dedup_records: &[DedupRecord], dot: Dot) -> Vec<Dot> {
    let Some(record) = dedup_records.iter().find(|record| record.dot == dot) else {
        return vec![dot];
    };
    dedup_records
        .iter()
        .filter(|other| other.op_id == record.op_id)
        .map(|other| other.dot)
        .collect()
}

/// Combines the deduplication records of both sides. The result has one record for each pair of
/// operation and actor (the process that applied it). Of two records for the same pair, the later
/// one wins.
fn merge_dedup_records(a: &Object, b: &Object) -> Vec<DedupRecord> {
    let mut dedup_records: Vec<DedupRecord> =
        Vec::with_capacity(a.dedup_records.len() + b.dedup_records.len());
    for record in a.dedup_records.iter().chain(&b.dedup_records) {
        match dedup_records.iter_mut().find(|existing| {
            existing.op_id == record.op_id && existing.dot.actor == record.dot.actor
        }) {
            Some(existing) if (existing.stamp, existing.dot) < (record.stamp, record.dot) => {
                *existing = record.clone()
            }
            Some(_) => {}
            None => dedup_records.push(record.clone()),
        }
    }

    // Sort by timestamp, which respects causality. The expiry times cannot be compared, because
    // they come from the clocks of different processes.
    dedup_records.sort_by_key(|record| (record.stamp, record.dot));
    retain_latest(&mut dedup_records, has_random_id, RANDOM_OP_IDS_MAX);
    retain_latest(
        &mut dedup_records,
        has_idempotency_key,
        MERGED_KEYED_OPS_MAX,
    );
    dedup_records
}

/// Whether the client sent the operation with an `Idempotency-Key`.
pub(super) fn has_idempotency_key(record: &DedupRecord) -> bool {
    record.client_context.is_some()
}

pub(super) fn has_random_id(record: &DedupRecord) -> bool {
    record.client_context.is_none()
}

/// Among the records that `is_selected` matches, keeps only those of the latest `limit` operations.
///
/// All records of one operation are dropped together. Otherwise `is_replaced` could mistake a
/// dropped duplicate for a value that a client overwrote.
pub(super) fn retain_latest(
    dedup_records: &mut Vec<DedupRecord>,
    is_selected: fn(&DedupRecord) -> bool,
    limit: usize,
) {
    if dedup_records.len() <= limit {
        return;
    }
    let mut newest_first_ids: Vec<OpId> = Vec::with_capacity(dedup_records.len());
    for record in dedup_records
        .iter()
        .rev()
        .filter(|record| is_selected(record))
    {
        if !newest_first_ids.contains(&record.op_id) {
            newest_first_ids.push(record.op_id);
        }
    }
    let dropped_ids = newest_first_ids.get(limit..).unwrap_or_default();
    dedup_records.retain(|record| !dropped_ids.contains(&record.op_id));
}
