//! Read-modify-write of one object.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::{Context, Dot};
use crate::kv::map;
use crate::kv::map::patch::Fault;
use crate::kv::object::merge::{KEYED_OPS_MAX, copies, is_keyed, is_random, keep_latest};
use crate::kv::object::{
    Action, Basis, Condition, Content, Memory, NewVersion, Object, SeenOp, Sibling, Stamp, Update,
};
use ringfort_base::limits::{KEYED_OP_TTL, RANDOM_OPS_MAX};
use ringfort_base::{checksum, time};

/// Concurrent values of one key. A write beyond this gets 409, and the client must merge.
pub const SIBLINGS_MAX: usize = 64;

/// An `Idempotency-Key` is never evicted within this time of its write. The new write is refused
/// instead.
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
    /// The operation was applied before and gets the same response.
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
    /// `edit` is the index of the failed edit, if a single one is to blame.
    #[error("{fault}")]
    Field { edit: Option<u16>, fault: Fault },
}

/// Applies `update` to the object of a key. `mint` supplies the dot and the time of the new
/// version.
pub fn apply(old: Option<&Object>, update: &Update, mint: NewVersion) -> ApplyOutcome {
    let empty = Object::default();
    let old = old.unwrap_or(&empty);
    if update.kind == Kind::Map {
        return map::apply(old, update, mint);
    }

    let digest = digest(update);
    if let Some(seen) = old
        .ops
        .iter()
        .find(|seen| seen.id == update.op && mint.memory.holds(seen))
    {
        return repeated_outcome(seen, digest);
    }

    if let Some(refusal) = refusal_of(old, update, mint) {
        return ApplyOutcome::Refused(refusal);
    }
    let dot = Dot {
        actor: mint.actor,
        counter: mint.counter,
    };
    let stamp = stamp_of(old, update, mint);
    let read = match &update.basis {
        Basis::Read(Some(read)) => read.clone(),
        Basis::Read(None) | Basis::Current => old.context.clone(),
    };

    let mut siblings = kept(old, update.kind, &read);
    if siblings.len() >= SIBLINGS_MAX {
        return ApplyOutcome::Refused(Refusal::TooManySiblings);
    }

    // A push would reserve room for four, and an import has a hundred thousand objects in memory.
    siblings.reserve_exact(1);
    if update.kind == Kind::Lww && old.top() > Some((stamp, dot)) {
        siblings.clone_from(&old.siblings);
    } else {
        siblings.push(written(
            update,
            dot,
            stamp,
            mint.now_ms.saturating_add(mint.behind_ms),
        ));
    }

    siblings.sort_by_key(|sibling| sibling.dot);

    let mut context = old.context.clone();
    context.merge(&read);
    context.add_run(dot);
    let client_context = context_for_client(&siblings, &context, &read, dot);
    let ops = remembered_ops(
        old,
        update,
        mint.memory,
        seen_op(update, dot, stamp, digest, &client_context),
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

fn stamp_of(old: &Object, update: &Update, mint: NewVersion) -> Stamp {
    let highest = old.top().map(|(stamp, _)| stamp);
    let fixed = if let Condition::OlderThan(stamp) = update.condition {
        Some(stamp)
    } else {
        mint.fixed
    };
    match fixed {
        Some(stamp) if highest.is_some() => stamp,
        Some(stamp) => stamp.max(Stamp::after(0, mint.above)),
        None => Stamp::after(mint.stamp_ms, highest.or(mint.above)),
    }
}

/// Mints an `lww` write again under a new dot, above both `above` and the local winner. The local
/// winner may have replaced the write already, but the write is still in flight, so it may be
/// ordered later.
pub fn remint(
    old: &Object,
    update: &Update,
    above: Stamp,
    mint: NewVersion,
) -> (Object, Context, Stamp) {
    let dot = Dot {
        actor: mint.actor,
        counter: mint.counter,
    };

    let highest = old.top().map_or(above, |(stamp, _)| stamp.max(above));
    let stamp = Stamp::after(mint.stamp_ms, Some(highest));
    let mut context = old.context.clone();
    context.add_run(dot);
    let seen = seen_op(update, dot, stamp, digest(update), &context);
    let ops = remembered_ops(old, update, mint.memory, seen);
    let siblings = vec![written(
        update,
        dot,
        stamp,
        mint.now_ms.saturating_add(mint.behind_ms),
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

/// Whether a repeated operation may be minted again above a higher stamp. A keyed one may have been
/// acked long ago, so the higher stamp may be a later write. A repeated forward is seconds old, and
/// counts as unanswered while its value is still stored here.
pub fn may_remint_repeat(old: &Object, update: &Update, minted: Dot) -> bool {
    !update.keyed && old.has(minted)
}

fn repeated_outcome(seen: &SeenOp, digest: u64) -> ApplyOutcome {
    if seen.digest != digest {
        return ApplyOutcome::Refused(Refusal::OpReused);
    }
    let own_write_only = || {
        let mut context = Context::new();
        context.add(seen.dot);
        context
    };
    ApplyOutcome::Duplicate {
        context: seen.answer.clone().unwrap_or_else(own_write_only),
        stamp: seen.stamp,
    }
}

fn refusal_of(old: &Object, update: &Update, mint: NewVersion) -> Option<Refusal> {
    let now_ms = mint.now_ms;
    let lww = update.kind == Kind::Lww;
    let refusal = match &update.condition {
        Condition::None => None,
        Condition::OlderThan(limit) => old
            .top()
            .is_some_and(|(stamp, _)| stamp >= *limit)
            .then_some(Refusal::ConditionFailed),
        Condition::Absent | Condition::Matches(_) if lww => Some(Refusal::ConditionOnLww),
        Condition::Absent => old
            .live(now_ms)
            .next()
            .is_some()
            .then_some(Refusal::ConditionFailed),
        Condition::Matches(etags) => {
            let matches_etag = |etag: &String| etag == "*" || *etag == old.etag(now_ms);
            let fits = old.live(now_ms).next().is_some() && etags.iter().any(matches_etag);
            (!fits).then_some(Refusal::ConditionFailed)
        }
    };

    if refusal.is_none() && update.keyed && is_flooded(old, mint.memory) {
        return Some(Refusal::TooManyOps);
    }
    refusal
}

/// Whether one more `Idempotency-Key` would evict one that a client may still retry.
fn is_flooded(old: &Object, memory: Memory) -> bool {
    let recent_from_ms = memory
        .now_ms
        .saturating_add(time::millis(KEYED_OP_TTL) - RETRY_WINDOW_MS);
    let recent = old
        .ops
        .iter()
        .filter(|seen| is_keyed(seen) && memory.is_fresh(seen) && seen.until_ms >= recent_from_ms);
    old.ops.len() >= KEYED_OPS_MAX
        && recent.map(|seen| seen.id).collect::<BTreeSet<_>>().len() >= KEYED_OPS_MAX
}

/// The old siblings that stay: those that the writer has not read under any of their dots. None
/// stay in an `lww` bucket, which has one version. Expired values stay like tombstones; the context
/// covers them anyway.
fn kept(old: &Object, kind: Kind, read: &Context) -> Vec<Sibling> {
    match kind {
        Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue | Kind::Map => {
            Vec::new()
        }
        Kind::Siblings => {
            let is_read = |sibling: &&Sibling| {
                copies(&old.ops, sibling.dot)
                    .iter()
                    .any(|dot| read.covers(*dot))
            };
            old.siblings
                .iter()
                .filter(|sibling| !is_read(sibling))
                .cloned()
                .collect()
        }
    }
}

/// The sibling that `update` creates. Its time to live counts from `now_ms`.
pub fn written(update: &Update, dot: Dot, stamp: Stamp, now_ms: u64) -> Sibling {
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
/// remains. Otherwise it covers the runs that the writer had read, its own write, and the remaining
/// siblings that it had read.
fn context_for_client(siblings: &[Sibling], all: &Context, read: &Context, dot: Dot) -> Context {
    let seen = |sibling: &&Sibling| sibling.dot == dot || read.covers(sibling.dot);
    if siblings.iter().all(|sibling| seen(&sibling)) {
        return all.clone();
    }
    read.narrowed(siblings.iter().filter(seen).map(|sibling| sibling.dot))
}

/// The entry that remembers this operation, or `None` if it need not be remembered.
fn seen_op(
    update: &Update,
    dot: Dot,
    stamp: Stamp,
    digest: u64,
    answer: &Context,
) -> Option<SeenOp> {
    let until_ms = update.op_until_ms?;
    Some(SeenOp {
        id: update.op,
        dot,
        stamp,
        digest,
        until_ms,
        answer: update.keyed.then(|| answer.clone()),
    })
}

/// The operations that are still remembered, with the new one.
fn remembered_ops(
    old: &Object,
    update: &Update,
    memory: Memory,
    new: Option<SeenOp>,
) -> Vec<SeenOp> {
    let fresh = |seen: &&SeenOp| memory.holds(seen);
    let kept = |seen: &&SeenOp| {
        seen.id != update.op
            && old
                .ops
                .iter()
                .filter(fresh)
                .any(|other| other.id == seen.id)
    };

    let mut ops: Vec<SeenOp> = old.ops.iter().filter(kept).cloned().collect();
    // Under heavy load the oldest random ids are dropped. They only guard against forwards of the
    // last seconds.
    keep_latest(
        &mut ops,
        is_random,
        RANDOM_OPS_MAX - usize::from(new.is_some()),
    );
    if update.keyed {
        keep_latest(&mut ops, is_keyed, KEYED_OPS_MAX - 1);
    }

    ops.reserve_exact(usize::from(new.is_some()));
    ops.extend(new);
    ops
}

/// Distinguishes a retry from another request with the same id.
pub(crate) fn digest(update: &Update) -> u64 {
    if !update.keyed {
        // Only the cluster itself repeats a random id, so there is no need to hash a large value.
        return 0;
    }
    digest_of(&update.action)
}

pub(crate) fn digest_of(action: &Action) -> u64 {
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
