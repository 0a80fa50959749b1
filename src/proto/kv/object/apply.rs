//! Applies a client's write to a stored object, as a pure function. It checks conditions,
//! deduplicates retries, and decides which concurrent values (siblings) the write replaces.
//!
//! A *dot* identifies one write. A *context* is the set of dots that a client or an object has
//! seen. An `lww` bucket is a last-write-wins bucket.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::map::patch::Fault;
use crate::kv::object::merge::{
    KEYED_OPS_MAX, dots_of_operation, has_idempotency_key, has_random_id, retain_latest,
};
use crate::kv::object::{
    Action, Condition, Content, DedupClock, DedupRecord, NewVersion, Object, ReplaceScope, Sibling,
    Stamp, Update,
};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, RANDOM_OP_IDS_MAX};
use ringfort_base::{checksum, time};

/// A write fails with HTTP 409 if it would leave a key with more concurrent values than this. The
/// client must then merge the values.
pub const SIBLINGS_MAX: usize = 64;

/// The deduplication record of an `Idempotency-Key` is retained for at least this long. A write
/// that would evict a younger record is refused.
const RETRY_WINDOW_MS: u64 = 30_000;

/// The result of [`apply`]. Only `Applied` changes the object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyOutcome {
    Applied {
        object: Object,
        /// The context to return to the client. A write with this context replaces the new value.
        context: Context,
        stamp: Stamp,
    },
    /// The operation was already applied. `stamp` is its original timestamp.
    Duplicate {
        context: Context,
        stamp: Stamp,
    },
    Refused(Refusal),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The write's precondition, such as `If-Match`, is not met.
    #[error("the condition does not hold for what is stored now")]
    ConditionFailed,
    /// An `lww` bucket cannot guarantee a condition.
    #[error(
        "an lww bucket cannot keep a condition, as two writers could both succeed; use a bucket of kind `strong`"
    )]
    ConditionOnLww,
    /// No longer sent. It remains so that the later variants keep their numbers in the wire format.
    #[error("a deletion needs the context of the read that it is based on")]
    ContextNeeded,
    /// The operation id was already used for a different request.
    #[error("this idempotency key was used for another request")]
    OpIdReused,
    #[error(
        "this key got {KEYED_OPS_MAX} writes with an idempotency key in 30 s; wait, or write without one"
    )]
    TooManyIdempotencyKeys,
    #[error(
        "this key has {SIBLINGS_MAX} concurrent values; read them, merge them, and write with their context"
    )]
    TooManySiblings,
    #[error(
        "a map bucket takes no condition, because its writes merge; use `least` or `most` on a strong field"
    )]
    ConditionOnMap,
    /// A write to a `map` bucket is invalid. If one edit of a patch is the cause, `edit_index`
    /// identifies that edit.
    #[error("{fault}")]
    InvalidMapWrite {
        edit_index: Option<u16>,
        fault: Fault,
    },
}

/// Applies `update` to the object of a key. `new_version` supplies the dot and the time of the new
/// version.
pub fn apply(old: Option<&Object>, update: &Update, new_version: NewVersion) -> ApplyOutcome {
    let empty_object = Object::default();
    let old = old.unwrap_or(&empty_object);
    if update.kind == Kind::Map {
        return map::apply(old, update, new_version);
    }

    let digest = update_digest(update);
    if let Some(record) = old.dedup_records.iter().find(|record| {
        record.op_id == update.op_id && new_version.dedup_clock.still_deduplicates(record)
    }) {
        return outcome_of_duplicate(record, digest);
    }

    if let Some(refusal) = find_refusal(old, update, new_version) {
        return ApplyOutcome::Refused(refusal);
    }
    let dot = Dot {
        actor: new_version.actor,
        counter: new_version.counter,
    };
    let stamp = choose_stamp(old, update, new_version);
    let read_context = match &update.replace_scope {
        ReplaceScope::ReadContext(Some(read_context)) => read_context.clone(),
        ReplaceScope::ReadContext(None) | ReplaceScope::Current => old.context.clone(),
    };

    let mut siblings = surviving_siblings(old, update.kind, &read_context);
    if siblings.len() >= SIBLINGS_MAX {
        return ApplyOutcome::Refused(Refusal::TooManySiblings);
    }

    // Without this, `push` would allocate room for four siblings. That would waste memory during an
    // import, which holds a hundred thousand objects at once.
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
    let dedup_records = updated_dedup_records(
        old,
        update,
        new_version.dedup_clock,
        new_dedup_record(update, dot, stamp, digest, &client_context),
    );
    ApplyOutcome::Applied {
        object: Object {
            context,
            siblings,
            dedup_records,
        },
        context: client_context,
        stamp,
    }
}

/// Returns the timestamp of the new version.
fn choose_stamp(old: &Object, update: &Update, new_version: NewVersion) -> Stamp {
    let highest_stamp = old.highest_version().map(|(stamp, _)| stamp);
    let fixed_stamp = if let Condition::OlderThan(stamp) = update.condition {
        Some(stamp)
    } else {
        new_version.fixed_stamp
    };
    match fixed_stamp {
        Some(stamp) if highest_stamp.is_some() => stamp,
        Some(stamp) => stamp.max(Stamp::after(0, new_version.highest_purged_stamp)),
        None => Stamp::after(
            new_version.cluster_time_ms,
            highest_stamp.or(new_version.highest_purged_stamp),
        ),
    }
}

/// Reissues ("remints") the `lww` write `update` as a new version with a new dot. The new timestamp
/// exceeds both `stamp_to_beat` and the timestamp of the stored version.
///
/// If another write has meanwhile replaced `update`, the new version overwrites that write. This is
/// correct because `update` has not been acknowledged yet, so the two writes are concurrent and
/// either may win.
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

    let highest_stamp = old
        .highest_version()
        .map_or(stamp_to_beat, |(stamp, _)| stamp.max(stamp_to_beat));
    let stamp = Stamp::after(new_version.cluster_time_ms, Some(highest_stamp));
    let mut context = old.context.clone();
    context.add_run(dot);
    let record = new_dedup_record(update, dot, stamp, update_digest(update), &context);
    let dedup_records = updated_dedup_records(old, update, new_version.dedup_clock, record);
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
            dedup_records,
        },
        context,
        stamp,
    )
}

/// Whether an already applied operation may be reissued with [`remint`]. `first_dot` is the dot
/// that the operation got when it was applied.
/// - An operation with an idempotency key must not be reminted. It may have been acknowledged long
///   ago, and a remint could then overwrite a write that followed the acknowledgement.
/// - Any other duplicate is a write that was forwarded twice, and is only seconds old. It may be
///   reminted if `old` still holds its value, which shows that no write has replaced it here.
pub fn may_remint_duplicate(old: &Object, update: &Update, first_dot: Dot) -> bool {
    !update.has_idempotency_key && old.has_sibling(first_dot)
}

fn outcome_of_duplicate(record: &DedupRecord, digest: u64) -> ApplyOutcome {
    if record.request_digest != digest {
        return ApplyOutcome::Refused(Refusal::OpIdReused);
    }
    let single_dot_context = || {
        let mut context = Context::new();
        context.add(record.dot);
        context
    };
    ApplyOutcome::Duplicate {
        context: record
            .client_context
            .clone()
            .unwrap_or_else(single_dot_context),
        stamp: record.stamp,
    }
}

fn find_refusal(old: &Object, update: &Update, new_version: NewVersion) -> Option<Refusal> {
    let now_ms = new_version.now_ms;
    let is_lww = update.kind == Kind::Lww;
    let refusal = match &update.condition {
        Condition::None => None,
        Condition::OlderThan(stamp_limit) => old
            .highest_version()
            .is_some_and(|(stamp, _)| stamp >= *stamp_limit)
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
        && would_evict_recent_record(old, new_version.dedup_clock)
    {
        return Some(Refusal::TooManyIdempotencyKeys);
    }
    refusal
}

/// Whether storing one more `Idempotency-Key` would evict one that is younger than
/// [`RETRY_WINDOW_MS`].
fn would_evict_recent_record(old: &Object, dedup_clock: DedupClock) -> bool {
    let recent_expiry_min_ms = dedup_clock
        .now_ms
        .saturating_add(time::millis(IDEMPOTENCY_KEY_TTL) - RETRY_WINDOW_MS);
    let recent_records = old.dedup_records.iter().filter(|record| {
        has_idempotency_key(record)
            && dedup_clock.is_unexpired(record)
            && record.valid_until_ms >= recent_expiry_min_ms
    });
    old.dedup_records.len() >= KEYED_OPS_MAX
        && recent_records
            .map(|record| record.op_id)
            .collect::<BTreeSet<_>>()
            .len()
            >= KEYED_OPS_MAX
}

/// The old siblings that the writer has not read, including tombstones and expired values. Returns
/// none unless `kind` is `Siblings`.
///
/// A value has two dots if two replicas applied its write. It counts as read if `read_context`
/// covers either dot.
fn surviving_siblings(old: &Object, kind: Kind, read_context: &Context) -> Vec<Sibling> {
    match kind {
        Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue | Kind::Map => {
            Vec::new()
        }
        Kind::Siblings => {
            let was_read = |sibling: &&Sibling| {
                dots_of_operation(&old.dedup_records, sibling.dot)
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
        expires_ms: ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms)),
        content,
    }
}

/// The context to return to the writer, for use in its next write. It is `full_context` if the
/// writer has seen every sibling. Otherwise it is built from `read_context` and the seen siblings,
/// including the new one, so that the next write does not replace an unseen sibling.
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
    request_digest: u64,
    client_context: &Context,
) -> Option<DedupRecord> {
    let valid_until_ms = update.dedup_until_ms?;
    Some(DedupRecord {
        op_id: update.op_id,
        dot,
        stamp,
        request_digest,
        valid_until_ms,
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
    let is_still_valid = |record: &&DedupRecord| dedup_clock.still_deduplicates(record);
    let should_keep = |record: &&DedupRecord| {
        record.op_id != update.op_id
            && old
                .dedup_records
                .iter()
                .filter(is_still_valid)
                .any(|other| other.op_id == record.op_id)
    };

    let mut records: Vec<DedupRecord> = old
        .dedup_records
        .iter()
        .filter(should_keep)
        .cloned()
        .collect();
    // Under heavy load, drop the oldest records of operations without an idempotency key. Their
    // random ids only serve to deduplicate writes that were forwarded in the last few seconds.
    retain_latest(
        &mut records,
        has_random_id,
        RANDOM_OP_IDS_MAX - usize::from(new_record.is_some()),
    );
    if update.has_idempotency_key {
        retain_latest(&mut records, has_idempotency_key, KEYED_OPS_MAX - 1);
    }

    records.reserve_exact(usize::from(new_record.is_some()));
    records.extend(new_record);
    records
}

/// A hash of the request, which distinguishes a retry from another request with the same id.
pub(crate) fn update_digest(update: &Update) -> u64 {
    if !update.has_idempotency_key {
        // The operation id is random, so no client can reuse it for a different request. Skip the
        // hash, which is expensive for a large value.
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
            let ttl_bytes = ttl_ms.unwrap_or(0).to_le_bytes();
            let content_type_len = u64::try_from(content_type.len())
                .unwrap_or(u64::MAX)
                .to_le_bytes();
            checksum::sha256_u64(&[
                b"put",
                &ttl_bytes,
                &content_type_len,
                content_type.as_bytes(),
                &body.0,
            ])
        }
        Action::Delete => checksum::sha256_u64(&[b"delete"]),
        Action::Patch(patch) => {
            checksum::sha256_u64(&[b"patch", &postcard::to_vec(patch).unwrap_or_default()])
        }
    }
}
