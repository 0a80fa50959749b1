//! Merges two replicas' copies of one key. The merge is commutative, associative and idempotent, so
//! the order and repetition of messages do not matter.
//!
//! A value stays if the other side holds it too or has not seen it. If the other side has seen it
//! and does not hold it, a writer that read it has replaced it. A write that was forwarded to two
//! replicas can be applied by both, under different dots (write ids). Seeing one of these dots
//! counts as seeing the operation, and of several live copies the one with the lowest dot stays.

use crate::kv::bucket::Kind;
use crate::kv::causal::Dot;
use crate::kv::map;
use crate::kv::object::{DedupRecord, Object, Sibling};
use crate::kv::strong::cell;
use crate::mutant::Mutant;
use ringfort_base::id::OpId;
use ringfort_base::limits::RANDOM_OP_IDS_MAX;

/// The maximum number of idempotency keys that one object stores. It covers the retry window of a
/// device that writes twice a second.
pub(super) const KEYED_OPS_MAX: usize = 64;
/// The same limit for a merged object. It is higher, because two coordinators may each have
/// accepted writes that the other had not seen.
pub(super) const KEYED_OPS_MERGED_MAX: usize = KEYED_OPS_MAX + 32;

/// Merges two copies of a key. The result may exceed a write's limit on siblings, because a merge
/// never drops a concurrent value.
pub fn merge(a: &Object, b: &Object, kind: Kind) -> Object {
    if a == b {
        return a.clone();
    }
    if kind == Kind::Map {
        return map::merge(a, b);
    }

    let mut context = a.context.clone();
    context.merge(&b.context);
    let ops = merge_dedup_records(a, b);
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
        Kind::Siblings | Kind::Map => concurrent_values(a, b, &ops),
    };
    if Mutant::MergeDropsASibling.is_on() {
        siblings.truncate(1);
    }

    Object {
        context,
        siblings,
        ops,
    }
}

/// The values that neither side has seen replaced.
fn concurrent_values(a: &Object, b: &Object, ops: &[DedupRecord]) -> Vec<Sibling> {
    let mut siblings: Vec<Sibling> = Vec::with_capacity(a.siblings.len() + b.siblings.len());
    for sibling in a.siblings.iter().chain(&b.siblings) {
        let dots = dots_of_operation(ops, sibling.dot);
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

/// Whether `side` has seen the operation with these dots, and a later write has replaced the
/// operation's value there.
fn is_replaced(side: &Object, dots: &[Dot]) -> bool {
    let is_dropped = |dot: &&Dot| side.context.covers(**dot) && !side.has_sibling(**dot);
    let holds_a_copy = dots.iter().any(|dot| side.has_sibling(*dot));
    let has_dedup_record = |dot: &Dot| side.ops.iter().any(|op| op.dot == *dot);
    // If one copy is gone and another stays, there are two cases. If both have a deduplication
    // record, an earlier merge kept one of them. Otherwise a client read the missing copy elsewhere
    // and replaced it, which replaces the whole operation.
    let is_replaced_elsewhere =
        |dot: &&Dot| is_dropped(dot) && !has_dedup_record(dot) && dots.iter().any(has_dedup_record);
    if holds_a_copy {
        dots.iter().any(|dot| is_replaced_elsewhere(&dot))
    } else {
        dots.iter().any(|dot| is_dropped(&dot))
    }
}

/// All dots of the operation that `dot` belongs to, including `dot`.
pub(super) fn dots_of_operation(ops: &[DedupRecord], dot: Dot) -> Vec<Dot> {
    let Some(op) = ops.iter().find(|op| op.dot == dot) else {
        return vec![dot];
    };
    ops.iter()
        .filter(|other| other.id == op.id)
        .map(|other| other.dot)
        .collect()
}

/// The deduplication records of both sides, one for each operation and actor that applied it. If an
/// actor has two records of an operation, the later one wins.
fn merge_dedup_records(a: &Object, b: &Object) -> Vec<DedupRecord> {
    let mut ops: Vec<DedupRecord> = Vec::with_capacity(a.ops.len() + b.ops.len());
    for op in a.ops.iter().chain(&b.ops) {
        match ops
            .iter_mut()
            .find(|existing| existing.id == op.id && existing.dot.actor == op.dot.actor)
        {
            Some(existing) if (existing.stamp, existing.dot) < (op.stamp, op.dot) => {
                *existing = op.clone()
            }
            Some(_) => {}
            None => ops.push(op.clone()),
        }
    }

    // Sort by timestamp, which respects causality. `until_ms` values come from the clocks of
    // different processes, and cannot be compared.
    ops.sort_by_key(|op| (op.stamp, op.dot));
    keep_latest(&mut ops, has_random_id, RANDOM_OP_IDS_MAX);
    keep_latest(&mut ops, is_keyed, KEYED_OPS_MERGED_MAX);
    ops
}

/// Whether the client sent the operation with an `Idempotency-Key`.
pub(super) fn is_keyed(op: &DedupRecord) -> bool {
    op.client_context.is_some()
}

pub(super) fn has_random_id(op: &DedupRecord) -> bool {
    op.client_context.is_none()
}

/// Keeps the latest `max` of the selected operations. All copies of an operation are dropped
/// together, because a remaining record would wrongly imply that this node never held the other
/// copies.
pub(super) fn keep_latest(
    ops: &mut Vec<DedupRecord>,
    is_selected: fn(&DedupRecord) -> bool,
    max: usize,
) {
    if ops.len() <= max {
        return;
    }
    let mut ids: Vec<OpId> = Vec::with_capacity(ops.len());
    for op in ops.iter().rev().filter(|op| is_selected(op)) {
        if !ids.contains(&op.id) {
            ids.push(op.id);
        }
    }
    let dropped_ids = ids.get(max..).unwrap_or_default();
    ops.retain(|op| !dropped_ids.contains(&op.id));
}
