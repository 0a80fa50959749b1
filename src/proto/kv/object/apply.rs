//! Applies a client's write to a stored object, as a pure function. This checks conditions,
//! deduplicates retries, and decides which concurrent values (siblings) the write replaces. A *dot*
//! identifies one write, and a *context* is the set of dots that a client or an object has seen.
//! `lww` means last write wins.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::map::patch::Fault;
use crate::kv::object::merge::{
    KEYED_OPS_MAX, dots_of_operation, has_random_id, is_keyed, keep_latest,
};
use crate::kv::object::{
    Action, Basis, Condition, Content, DedupClock, DedupRecord, NewVersion, Object, Sibling, Stamp,
    Update,
};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, RANDOM_OP_IDS_MAX};
use ringfort_base::{checksum, time};

/// The maximum number of concurrent values of one key. A write beyond this limit gets HTTP 409, and
/// the client must merge the values.
pub const SIBLINGS_MAX: usize = 64;

/// An `Idempotency-Key` is never evicted within this time of its write. A write that would evict it
/// is refused instead.
const RETRY_WINDOW_MS: u64 = 30_000;

/// The result of [`apply`]. Only `Applied` changes the object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyOutcome {
    Applied {
        object: Object,
        /// The context for a client that wants to replace what it just wrote.
        context: Context,
        stamp: Stamp,
    },
    /// The operation was applied before, and gets the same response as then.
    Duplicate {
        context: Context,
        stamp: Stamp,
    },
    Refused(Refusal),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// `If-Match` or `If-None-Match` does not hold.
    #[error("the condition does not hold for what is stored now")]
    ConditionFailed,
    /// An `lww` bucket cannot guarantee a condition.
    #[error(
        "an lww bucket cannot keep a condition, as two writers could both succeed; use a bucket of kind `strong`"
    )]
    ConditionOnLww,
    /// No node sends this. It stays to keep the variant numbers on the wire.
    #[error("a deletion needs the context of the read that it is based on")]
    ContextNeeded,
    /// The operation id was used for another request.
    #[error("this idempotency key was used for another request")]
    OpReused,
    #[error(
        "this key got {KEYED_OPS_MAX} writes with an idempotency key in 30 s; wait, or write without one"
    )]
    TooManyOps,
    #[error(
        "this key has {SIBLINGS_MAX} concurrent values; read them, merge them, and write with their context"
    )]
    TooManySiblings,
    #[error(
        "a map bucket takes no condition, because its writes merge; use `least` or `most` on a strong field"
    )]
    ConditionOnMap,
    /// A write to a map is invalid. `edit` is the index of the patch's edit that failed, if a
    /// single edit is the cause.
    #[error("{fault}")]
    Field { edit: Option<u16>, fault: Fault },
}

/// Applies `update` to the object of a key. `new_version` supplies the dot and the time of the new
/// version.
pub fn apply(old: Option<&Object>, update: &Update, new_version: NewVersion) -> ApplyOutcome {
    let empty = Object::default();
    let old = old.unwrap_or(&empty);
    if update.kind == Kind::Map {
        return map::apply(old, update, new_version);
    }

    let digest = update_digest(update);
    if let Some(record) = old.ops.iter().find(|record| {
        record.id == update.op_id && new_version.dedup_clock.still_deduplicates(record)
    }) {
        return outcome_of_repeat(record, digest);
    }

    if let Some(refusal) = find_refusal(old, update, new_version) {
        return ApplyOutcome::Refused(refusal);
    }
    let dot = Dot {
        actor: new_version.actor,
        counter: new_version.counter,
    };
    let stamp = choose_stamp(old, update, new_version);
    let read_context = match &update.basis {
        Basis::ReadContext(Some(read_context)) => read_context.clone(),
        Basis::ReadContext(None) | Basis::Current => old.context.clone(),
    };

    let mut siblings = surviving_siblings(old, update.kind, &read_context);
    if siblings.len() >= SIBLINGS_MAX {
        return ApplyOutcome::Refused(Refusal::TooManySiblings);
    }

    // A plain `push` would allocate room for four siblings. That wastes memory in an import, which
    // holds a hundred thousand objects at once.
    siblings.reserve_exact(1);
    if update.kind == Kind::Lww && old.highest_version() > Some((stamp, dot)) {
        siblings.clone_from(&old.siblings);
    } else {
        siblings.push(new_sibling(
            update,
            dot,
            stamp,
            new_version.now_ms.saturating_add(new_version.clock_lag_ms),
        ));
    }

    siblings.sort_by_key(|sibling| sibling.dot);

    let mut context = old.context.clone();
    context.merge(&read_context);
    context.add_run(dot);
    let client_context = context_for_client(&siblings, &context, &read_context, dot);
    let ops = updated_dedup_records(
        old,
        update,
        new_version.dedup_clock,
        new_dedup_record(update, dot, stamp, digest, &client_context),
    );
    ApplyOutcome::Applied {
        object: Object {
            context,
            siblings,
            ops,
        },
        context: client_context,
        stamp,
    }
}

fn choose_stamp(old: &Object, update: &Update, new_version: NewVersion) -> Stamp {
    let highest_stamp = old.highest_version().map(|(stamp, _)| stamp);
    let fixed_stamp = if let Condition::OlderThan(stamp) = update.condition {
        Some(stamp)
    } else {
        new_version.fixed_stamp
    };
    match fixed_stamp {
        Some(stamp) if highest_stamp.is_some() => stamp,
        Some(stamp) => stamp.max(Stamp::after(0, new_version.highest_purged)),
        None => Stamp::after(
            new_version.stamp_ms,
            highest_stamp.or(new_version.highest_purged),
        ),
    }
}

/// Creates the version of an `lww` write again ("remints" it), with a new dot and a timestamp
/// higher than both `stamp_to_beat` and the locally stored version, the local winner. That winner
/// may have replaced the write already. But the write is not yet acknowledged, so it may still be
/// ordered after that winner.
pub fn remint(
    old: &Object,
    update: &Update,
    stamp_to_beat: Stamp,
    new_version: NewVersion,
) -> (Object, Context, Stamp) {
    let dot = Dot {
        actor: new_version.actor,
        counter: new_version.counter,
    };

    let highest = old
        .highest_version()
        .map_or(stamp_to_beat, |(stamp, _)| stamp.max(stamp_to_beat));
    let stamp = Stamp::after(new_version.stamp_ms, Some(highest));
    let mut context = old.context.clone();
    context.add_run(dot);
    let record = new_dedup_record(update, dot, stamp, update_digest(update), &context);
    let ops = updated_dedup_records(old, update, new_version.dedup_clock, record);
    let siblings = vec![new_sibling(
        update,
        dot,
        stamp,
        new_version.now_ms.saturating_add(new_version.clock_lag_ms),
    )];
    (
        Object {
            context: context.clone(),
            siblings,
            ops,
        },
        context,
        stamp,
    )
}

/// Whether [`remint`] may be used for a repeated operation, whose first version has the dot
/// `first_dot`. An operation with an idempotency key may have been acknowledged long ago, so it
/// must not overtake a higher timestamp, which may belong to a later write. A write that was
/// forwarded twice is only seconds old, and counts as unacknowledged while its value is still
/// stored here.
pub fn may_remint_repeat(old: &Object, update: &Update, first_dot: Dot) -> bool {
    !update.has_idempotency_key && old.has_sibling(first_dot)
}

fn outcome_of_repeat(record: &DedupRecord, digest: u64) -> ApplyOutcome {
    if record.digest != digest {
        return ApplyOutcome::Refused(Refusal::OpReused);
    }
    let own_write_only = || {
        let mut context = Context::new();
        context.add(record.dot);
        context
    };
    ApplyOutcome::Duplicate {
        context: record.client_context.clone().unwrap_or_else(own_write_only),
        stamp: record.stamp,
    }
}

fn find_refusal(old: &Object, update: &Update, new_version: NewVersion) -> Option<Refusal> {
    let now_ms = new_version.now_ms;
    let is_lww = update.kind == Kind::Lww;
    let refusal = match &update.condition {
        Condition::None => None,
        Condition::OlderThan(limit) => old
            .highest_version()
            .is_some_and(|(stamp, _)| stamp >= *limit)
            .then_some(Refusal::ConditionFailed),
        Condition::Absent | Condition::MatchesEtag(_) if is_lww => Some(Refusal::ConditionOnLww),
        Condition::Absent => old
            .live_siblings(now_ms)
            .next()
            .is_some()
            .then_some(Refusal::ConditionFailed),
        Condition::MatchesEtag(etags) => {
            let matches_etag = |etag: &String| etag == "*" || *etag == old.etag(now_ms);
            let is_match =
                old.live_siblings(now_ms).next().is_some() && etags.iter().any(matches_etag);
            (!is_match).then_some(Refusal::ConditionFailed)
        }
    };

    if refusal.is_none()
        && update.has_idempotency_key
        && would_evict_recent_key(old, new_version.dedup_clock)
    {
        return Some(Refusal::TooManyOps);
    }
    refusal
}

/// Whether one more `Idempotency-Key` would evict a key that a client may still retry.
fn would_evict_recent_key(old: &Object, dedup_clock: DedupClock) -> bool {
    let recent_from_ms = dedup_clock
        .now_ms
        .saturating_add(time::millis(IDEMPOTENCY_KEY_TTL) - RETRY_WINDOW_MS);
    let recent_records = old.ops.iter().filter(|record| {
        is_keyed(record) && dedup_clock.is_unexpired(record) && record.until_ms >= recent_from_ms
    });
    old.ops.len() >= KEYED_OPS_MAX
        && recent_records
            .map(|record| record.id)
            .collect::<BTreeSet<_>>()
            .len()
            >= KEYED_OPS_MAX
}

/// The old siblings that stay: those that the writer has not read. If two replicas applied the same
/// write, it has two dots, and reading either counts. None stay in an `lww` bucket, which has one
/// version. Expired values are treated like tombstones: they stay until a writer's context covers
/// them.
fn surviving_siblings(old: &Object, kind: Kind, read_context: &Context) -> Vec<Sibling> {
    match kind {
        Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue | Kind::Map => {
            Vec::new()
        }
        Kind::Siblings => {
            let was_read = |sibling: &&Sibling| {
                dots_of_operation(&old.ops, sibling.dot)
                    .iter()
                    .any(|dot| read_context.covers(*dot))
            };
            old.siblings
                .iter()
                .filter(|sibling| !was_read(sibling))
                .cloned()
                .collect()
        }
    }
}

/// The sibling that `update` creates. Its time to live counts from `now_ms`.
pub fn new_sibling(update: &Update, dot: Dot, stamp: Stamp, now_ms: u64) -> Sibling {
    let (content, ttl_ms) = match &update.action {
        Action::Put {
            content_type,
            body,
            ttl_ms,
        } => (
            Content::Value {
                content_type: content_type.clone(),
                body: body.clone(),
            },
            *ttl_ms,
        ),
        Action::Delete | Action::Patch(_) => (Content::Tombstone, None),
    };

    Sibling {
        dot,
        stamp,
        expires_ms: ttl_ms.map(|ttl| now_ms.saturating_add(ttl)),
        content,
    }
}

/// The context to return to the writer. It is the object's whole context if no unread sibling
/// remains. Otherwise it covers the version vector that the writer had read, its own write, and the
/// remaining siblings that it had read.
fn context_for_client(
    siblings: &[Sibling],
    full_context: &Context,
    read_context: &Context,
    dot: Dot,
) -> Context {
    let is_seen = |sibling: &&Sibling| sibling.dot == dot || read_context.covers(sibling.dot);
    if siblings.iter().all(|sibling| is_seen(&sibling)) {
        return full_context.clone();
    }
    read_context.with_single_dots(siblings.iter().filter(is_seen).map(|sibling| sibling.dot))
}

/// The deduplication record of this operation, or `None` if it needs none.
fn new_dedup_record(
    update: &Update,
    dot: Dot,
    stamp: Stamp,
    digest: u64,
    client_context: &Context,
) -> Option<DedupRecord> {
    let until_ms = update.dedup_until_ms?;
    Some(DedupRecord {
        id: update.op_id,
        dot,
        stamp,
        digest,
        until_ms,
        client_context: update.has_idempotency_key.then(|| client_context.clone()),
    })
}

/// The deduplication records that are still valid, followed by `new_record`.
fn updated_dedup_records(
    old: &Object,
    update: &Update,
    dedup_clock: DedupClock,
    new_record: Option<DedupRecord>,
) -> Vec<DedupRecord> {
    let is_valid = |record: &&DedupRecord| dedup_clock.still_deduplicates(record);
    let should_keep = |record: &&DedupRecord| {
        record.id != update.op_id
            && old
                .ops
                .iter()
                .filter(is_valid)
                .any(|other| other.id == record.id)
    };

    let mut ops: Vec<DedupRecord> = old.ops.iter().filter(should_keep).cloned().collect();
    // Under heavy load the oldest random ids are dropped. They only deduplicate writes that were
    // forwarded in the last few seconds.
    keep_latest(
        &mut ops,
        has_random_id,
        RANDOM_OP_IDS_MAX - usize::from(new_record.is_some()),
    );
    if update.has_idempotency_key {
        keep_latest(&mut ops, is_keyed, KEYED_OPS_MAX - 1);
    }

    ops.reserve_exact(usize::from(new_record.is_some()));
    ops.extend(new_record);
    ops
}

/// A hash of the request, which distinguishes a retry from another request with the same id.
pub(crate) fn update_digest(update: &Update) -> u64 {
    if !update.has_idempotency_key {
        // Only the cluster itself repeats a random id, so there is no need to hash a large value.
        return 0;
    }
    action_digest(&update.action)
}

pub(crate) fn action_digest(action: &Action) -> u64 {
    match action {
        Action::Put {
            content_type,
            body,
            ttl_ms,
        } => {
            let ttl = ttl_ms.unwrap_or(0).to_le_bytes();
            let len = u64::try_from(content_type.len())
                .unwrap_or(u64::MAX)
                .to_le_bytes();
            checksum::sha256_u64(&[b"put", &ttl, &len, content_type.as_bytes(), &body.0])
        }
        Action::Delete => checksum::sha256_u64(&[b"delete"]),
        Action::Patch(patch) => {
            checksum::sha256_u64(&[b"patch", &postcard::to_vec(patch).unwrap_or_default()])
        }
    }
}
