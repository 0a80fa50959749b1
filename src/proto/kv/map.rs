//! A key of a `map` bucket holds a *record*: a JSON object in which concurrent writes merge field
//! by field (a CRDT). A [`apply_patch`] changes the record. Its *items* are the merge metadata, which the
//! module `record` defines. The record is stored as an ordinary object with two siblings (value
//! slots):
//!
//! ```text
//! siblings = [the record as JSON, or a tombstone] [its items, as a value that expired at time 0]
//! ```
//! So reads, lists, exports, watches and indexes see one JSON value, and a deleted record is purged
//! like any other tombstone. The first sibling is computed from the second, so replicas that have
//! seen the same writes hold the same bytes.
//!
//! Strongly consistent ("strong") fields are not part of the record. They are one JSON object under
//! the same key of a strong bucket: see [`patch_plain_json`].

mod edit;
pub mod patch;
mod record;
mod retries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use ringfort_base::codec::Blob;
use ringfort_base::id::{Incarnation, NodeId};
use ringfort_base::limits::RANDOM_OP_IDS_MAX;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_128;

use self::edit::Write;
use self::patch::{Fault, FieldChange, Patch};
use self::record::{Field, Part, Shape};
use self::retries::MergeSide;
use super::causal::{Actor, Context, Dot};
use super::object::apply::{self, ApplyOutcome, Refusal};
use super::object::{
    Action, Basis, Condition, Content, DedupRecord, NewVersion, Object, Sibling, Stamp, Update,
};

pub const JSON_CONTENT_TYPE: &str = "application/json";
/// The maximum number of fields and added set elements in one record. A counter is one item,
/// however many machines have added to it.
pub const ITEMS_MAX: usize = 1000;
/// The maximum size of a record as JSON. Each write sends and stores the whole record.
pub const BYTES_MAX: usize = 256 * 1024;
/// The maximum number of idempotency keys that one record stores for deduplication.
pub const IDEMPOTENCY_KEYS_MAX: usize = 256;
/// The maximum number of actors (writers) in a client's causal context, which travels in a header.
const CONTEXT_ACTORS_MAX: usize = 128;
const VERSION: u8 = 1;

/// Whether, and for how long, a record stores a *note* of each counter add that has an idempotency
/// key. If two replicas applied the same request, the notes let a merge count its add once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddNotePolicy {
    /// No notes are stored. This applies while the cluster's data format level is below 4, because
    /// a peer might be unable to read them.
    Unnoted,
    /// A note is dropped when the record drops the idempotency key of its request.
    Noted,
    /// A note stays longer, because a replica that was unreachable may still deliver another
    /// attempt of the request.
    Retained,
}

/// A record with its merge metadata, as the second sibling stores it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct MapRecord {
    #[serde(with = "record::flat")]
    root: Field,
    /// The timestamp of the latest write that was not a deletion, and the expiry time that it set.
    expiry: Option<(Stamp, Option<u64>)>,
}

impl MapRecord {
    fn of(object: &Object) -> Option<Self> {
        let Content::Value { body, .. } = &object.siblings.get(1)?.content else {
            return None;
        };
        postcard::from_bytes(&body.0)
            .ok()
            .and_then(|(version, record): (u8, Self)| (version == VERSION).then_some(record))
    }

    /// The two siblings that store this record. `(stamp, dot)` is its latest write.
    fn siblings(&self, json: Option<String>, (stamp, dot): (Stamp, Dot)) -> Vec<Sibling> {
        let body = Blob(
            postcard::to_vec(&(VERSION, self))
                .unwrap_or_default()
                .into(),
        );
        let items = Sibling {
            dot,
            stamp,
            expires_ms: Some(0),
            content: Content::Value {
                content_type: String::new(),
                body,
            },
        };
        vec![
            visible_sibling(
                json,
                stamp,
                self.expiry.and_then(|(_, expires_ms)| expires_ms),
            ),
            items,
        ]
    }
}

/// Builds the sibling that readers see. No single write creates it, so its dot (write id) is a hash
/// of the JSON and the timestamp. The ETag, which derives from the dot, thus changes with each
/// write and each visible merge.
fn visible_sibling(json: Option<String>, stamp: Stamp, expires_ms: Option<u64>) -> Sibling {
    let hash = xxh3_128(json.as_deref().unwrap_or_default().as_bytes());
    let [high, low] = [hash >> 64, hash & u128::from(u64::MAX)]
        .map(|half| u64::try_from(half).unwrap_or_default());
    let dot = Dot {
        actor: Actor {
            node: NodeId(0),
            incarnation: Incarnation(high ^ stamp.0),
        },
        counter: low,
    };
    match json {
        Some(json) => {
            let content = Content::Value {
                content_type: JSON_CONTENT_TYPE.to_owned(),
                body: Blob(json.into_bytes().into()),
            };
            Sibling {
                dot,
                stamp,
                expires_ms,
                content,
            }
        }
        None => Sibling {
            dot,
            stamp,
            expires_ms: None,
            content: Content::Tombstone,
        },
    }
}

/// The timestamp and dot of a record's latest write. `None` if the object is not a map record.
pub fn latest_write(object: &Object) -> Option<(Stamp, Dot)> {
    let [_, items] = object.siblings.as_slice() else {
        return None;
    };
    (items.expires_ms == Some(0) && items.content != Content::Tombstone)
        .then_some((items.stamp, items.dot))
}

pub(super) fn apply(old: &Object, update: &Update, new_version: NewVersion) -> ApplyOutcome {
    let mut record = MapRecord::of(old).unwrap_or_default();
    let digest = apply::update_digest(update);
    match old
        .ops
        .iter()
        .find(|op| op.id == update.op_id && new_version.dedup_clock.still_deduplicates(op))
    {
        Some(op) if op.digest != digest => return ApplyOutcome::Refused(Refusal::OpReused),
        Some(op) => {
            return ApplyOutcome::Duplicate {
                context: record.root.client_context(&old.context),
                stamp: op.stamp,
            };
        }
        None if update.condition != Condition::None => {
            return ApplyOutcome::Refused(Refusal::ConditionOnMap);
        }
        None => {}
    }

    let dot = Dot {
        actor: new_version.actor,
        counter: new_version.counter,
    };
    let stamp = Stamp::after(
        new_version.stamp_ms,
        latest_write(old)
            .map(|(stamp, _)| stamp)
            .max(new_version.highest_purged),
    );
    let now_ms = new_version.now_ms.saturating_add(new_version.clock_lag_ms);
    let request_id = (update.has_idempotency_key
        && new_version.add_notes != AddNotePolicy::Unnoted)
        .then(|| retries::request_id(update.op_id, digest));
    let mut write = Write {
        dot,
        stamp,
        read_context: None,
        request_id,
    };

    let marker = update
        .has_idempotency_key
        .then(|| retries::reconcile_marker(request_id.is_some()));
    let new_op = update.dedup_until_ms.map(|until_ms| DedupRecord {
        id: update.op_id,
        dot,
        stamp,
        digest,
        until_ms,
        client_context: marker,
    });
    let ops = keep_latest_ops(
        old.ops
            .iter()
            .filter(|op| new_version.dedup_clock.still_deduplicates(op))
            .cloned()
            .chain(new_op)
            .collect(),
    );
    record.root.drop_old_notes(&ops, new_version.add_notes);

    if record
        .expiry
        .and_then(|(_, expires_ms)| expires_ms)
        .is_some_and(|expires_ms| expires_ms <= now_ms)
    {
        record.root.clear(&write);
    }
    if let Basis::ReadContext(Some(read_context)) = &update.basis {
        write.read_context =
            Some(read_context).filter(|read_context| read_context.entry_count() > 0);
    }

    let json = match apply_action(
        &mut record.root,
        &update.action,
        &write,
        body_of(old, now_ms).map_or(0, <[u8]>::len),
    ) {
        Ok(json) => json,
        Err(refusal) => return ApplyOutcome::Refused(refusal),
    };
    if update.action != Action::Delete {
        record.expiry = Some((
            stamp,
            update.action.ttl_ms().map(|ttl| now_ms.saturating_add(ttl)),
        ));
    }

    let mut context = old.context.clone();
    context.add_run(dot);
    let client_context = record.root.client_context(&context);
    ApplyOutcome::Applied {
        object: Object {
            context,
            siblings: record.siblings(json, (stamp, dot)),
            ops,
        },
        context: client_context,
        stamp,
    }
}

/// Applies `action` and returns the new JSON. A merge may have left a record above its limits, so
/// only a write that grows it is refused.
fn apply_action(
    root: &mut Field,
    action: &Action,
    write: &Write<'_>,
    old_bytes: usize,
) -> Result<Option<String>, Refusal> {
    let old_item_count = root.count_fields_and_elements();
    let record_refusal = |fault| Refusal::Field { edit: None, fault };
    match action {
        Action::Delete => root.clear(write),
        Action::Put { body, .. } => root
            .set(
                &patch::compact_object(&body.0).map_err(record_refusal)?,
                0,
                write,
            )
            .map_err(record_refusal)?,
        Action::Patch(patch) => root.apply_patch(patch, write)?,
    }

    root.drop_old_resets(write.stamp);
    match root.json() {
        _ if root.count_fields_and_elements() > old_item_count.max(ITEMS_MAX) => {
            Err(record_refusal(Fault::TooManyItems))
        }
        Some(json) if json.len() > old_bytes.max(BYTES_MAX) => Err(record_refusal(Fault::TooLarge)),
        json => Ok(json),
    }
}

/// Drops the oldest deduplication records. Operations with an idempotency key and those with a
/// random id have separate limits. `ops` has the oldest first.
fn keep_latest_ops(mut ops: Vec<DedupRecord>) -> Vec<DedupRecord> {
    let mut keyed_count = ops.iter().filter(|op| op.client_context.is_some()).count();
    let mut random_count = ops.len() - keyed_count;
    ops.retain(|op| {
        let (remaining, max) = if op.client_context.is_some() {
            (&mut keyed_count, IDEMPOTENCY_KEYS_MAX)
        } else {
            (&mut random_count, RANDOM_OP_IDS_MAX)
        };
        *remaining -= 1;
        *remaining < max
    });
    ops
}

/// Merges two copies of a record. The merge is commutative, associative and idempotent.
pub(super) fn merge(a: &Object, b: &Object) -> Object {
    let mut ops = [a.ops.as_slice(), &b.ops].concat();
    ops.sort_by_key(|op| (op.stamp, op.dot));
    ops.dedup_by_key(|op| op.dot);

    let siblings = match (
        a.context.includes(&b.context),
        b.context.includes(&a.context),
        latest_write(a).max(latest_write(b)),
    ) {
        (true, ..) | (.., None) => a.siblings.clone(),
        (_, true, _) => b.siblings.clone(),
        (false, false, Some(latest)) => {
            let [record_a, record_b] = [a, b].map(|side| MapRecord::of(side).unwrap_or_default());
            let copies = retries::copy_pairs(&ops);
            let [side_a, side_b] = [a, b].map(|side| MergeSide {
                context: &side.context,
                copies: &copies,
            });
            let root = Field::merge((record_a.root, side_a), (record_b.root, side_b));
            let record = MapRecord {
                root,
                expiry: record_a.expiry.max(record_b.expiry),
            };
            record.siblings(record.root.json(), latest)
        }
    };

    let mut context = a.context.clone();
    context.merge(&b.context);
    Object {
        context,
        siblings,
        ops: keep_latest_ops(ops),
    }
}

/// The context that a client gets as `Ringfort-Context`. If the context would be too long, it is
/// empty instead, and a write then treats it as no context.
pub fn client_context(object: &Object) -> Context {
    MapRecord::of(object)
        .unwrap_or_default()
        .root
        .client_context(&object.context)
}

/// Validates a record from another cluster.
pub fn is_valid(object: &Object) -> bool {
    let Some((record, latest)) = MapRecord::of(object).zip(latest_write(object)) else {
        return false;
    };
    let json = record.root.json();
    object.context.is_canonical()
        && record.root.is_valid(&object.context)
        && json
            .as_deref()
            .is_none_or(|json| serde_json::from_str::<&RawValue>(json).is_ok())
        && record.siblings(json, latest) == object.siblings
}

/// Removes the notes from a record, for a linked cluster whose data format level is below 4 and
/// which cannot read them. See [`AddNotePolicy`].
pub fn without_add_notes(object: Object) -> Object {
    let Some((mut record, latest)) = MapRecord::of(&object).zip(latest_write(&object)) else {
        return object;
    };
    record.root.retain_notes(&|_| false, false);
    Object {
        siblings: record.siblings(record.root.json(), latest),
        ..object
    }
}

/// Returns (whether any field was set to an integer, whether any counter was added to).
pub fn has_set_integers_and_adds(object: &Object) -> (bool, bool) {
    let mut parts = (false, false);
    MapRecord::of(object)
        .unwrap_or_default()
        .root
        .visit_items(&mut |item| {
            let is_add = item.total_start().is_some();
            parts.0 |= !is_add && item.shape() == Some(Shape::Counter);
            parts.1 |= is_add;
        });
    parts
}

/// The time until which a deleted record must be retained for its *resets*: the markers that keep a
/// concurrent add from bringing back the old value of a removed counter. `None` if the object is
/// not a deleted record or has no resets.
pub fn resets_kept_until_ms(object: &Object) -> Option<u64> {
    latest_write(object)?;
    if object.siblings.first()?.content != Content::Tombstone {
        return None;
    }
    let mut latest = None;
    MapRecord::of(object)?.root.visit_items(&mut |item| {
        if matches!(item.part, Part::Reset { .. }) {
            latest = latest.max(Some(item.stamp));
        }
    });
    latest.map(|stamp| (stamp.0 >> 16) + edit::RESET_RETENTION_MS)
}

/// The record as a sink delivers it to another system. The dot's node id is replaced by a count of
/// writes, so that a record that has seen more writes gets a higher version.
pub fn sink_version(object: &Object) -> Option<Sibling> {
    let visible = object.siblings.first()?;
    let actor = Actor {
        node: NodeId(object.context.counter_sum()),
        ..visible.dot.actor
    };
    Some(Sibling {
        dot: Dot {
            actor,
            ..visible.dot
        },
        ..visible.clone()
    })
}

fn body_of(object: &Object, now_ms: u64) -> Option<&[u8]> {
    object
        .siblings
        .iter()
        .find_map(|sibling| Some(&*sibling.live_value(now_ms)?.1.0))
}

/// A placeholder write, for edits to a temporary record that is never merged.
fn placeholder_write(counter: u64) -> Write<'static> {
    let actor = Actor {
        node: NodeId(0),
        incarnation: Incarnation(0),
    };
    Write {
        dot: Dot { actor, counter },
        stamp: Stamp(counter),
        read_context: None,
        request_id: None,
    }
}

/// Builds the fields of a JSON object, without checking the limits on their number and size.
fn fields_set_by(write: &Write<'_>, body: &[u8]) -> Result<Field, Refusal> {
    let mut root = Field::default();
    let result = patch::compact_object(body).and_then(|json| root.set(&json, 0, write));
    result
        .map(|()| root)
        .map_err(|fault| Refusal::Field { edit: None, fault })
}

/// The JSON that a read would return after a `PUT` of `body`, ignoring the size limits. Fails if
/// `body` is not a JSON object or is too deep.
pub fn normalize(body: &[u8]) -> Result<String, Refusal> {
    Ok(fields_set_by(&placeholder_write(1), body)?
        .json()
        .unwrap_or_default())
}

/// Checks that a `PUT` of `body` to a new key would be accepted.
pub fn check_put(body: &[u8]) -> Result<(), Refusal> {
    let put = Action::Put {
        content_type: String::new(),
        body: Blob(body.to_vec().into()),
        ttl_ms: None,
    };
    apply_action(&mut Field::default(), &put, &placeholder_write(1), 0).map(drop)
}

/// Builds the siblings of a restored record from its JSON, ignoring the size limits.
pub(super) fn restored_siblings(
    body: &[u8],
    (stamp, dot): (Stamp, Dot),
    expires_ms: Option<u64>,
) -> Result<Vec<Sibling>, Refusal> {
    let root = fields_set_by(
        &Write {
            dot,
            stamp,
            read_context: None,
            request_id: None,
        },
        body,
    )?;
    let record = MapRecord {
        root,
        expiry: Some((stamp, expires_ms)),
    };
    Ok(record.siblings(record.root.json(), (stamp, dot)))
}

/// Applies a patch, all or nothing, to plain JSON, the form in which strong fields are stored.
/// `None` if no field is left.
pub fn patch_plain_json(old: Option<&[u8]>, patch: &Patch) -> Result<Option<String>, Refusal> {
    let mut root = Field::default();
    let record_refusal = |fault| Refusal::Field { edit: None, fault };
    if let Some(old) = old {
        root.set(
            &patch::compact_object(old).map_err(record_refusal)?,
            0,
            &placeholder_write(1),
        )
        .map_err(record_refusal)?;
    }
    let json = apply_action(
        &mut root,
        &Action::Patch(patch.clone()),
        &placeholder_write(2),
        0,
    )?;
    Ok(json.filter(|json| json != "{}"))
}

fn fields_of(json: Option<&[u8]>) -> BTreeMap<String, &RawValue> {
    json.and_then(|json| serde_json::from_slice(json).ok())
        .unwrap_or_default()
}

/// Combines a record and its strong fields into one value. `strong_names` lists the strong fields.
/// If the record has a field with such a name, which a linked cluster may have written, that field
/// is left out.
pub fn with_strong_fields(
    record: Option<&Object>,
    strong: Option<&Object>,
    strong_names: &BTreeSet<String>,
    now_ms: u64,
) -> Object {
    let [record_json, strong_json] = [record, strong].map(|part| body_of(part?, now_ms));
    let mut fields = fields_of(record_json);
    fields.retain(|name, _| !strong_names.contains(name));
    fields.extend(fields_of(strong_json));
    let json = record_json
        .or(strong_json)
        .and_then(|_| serde_json::to_string(&fields).ok());

    let stamp = record
        .into_iter()
        .chain(strong)
        .flat_map(|part| part.live_siblings(now_ms))
        .map(|value| value.stamp)
        .max();
    Object {
        siblings: vec![visible_sibling(json, stamp.unwrap_or(Stamp(0)), None)],
        ..Object::default()
    }
}

/// Splits a JSON object into the JSON without the strong fields, and a patch that sets the strong
/// fields.
pub fn split_strong_fields(json: &str, strong_names: &BTreeSet<String>) -> (String, Patch) {
    let (strong_fields, record_fields): (BTreeMap<_, _>, BTreeMap<_, _>) =
        fields_of(Some(json.as_bytes()))
            .into_iter()
            .partition(|(name, _)| strong_names.contains(name));
    let edits = strong_fields
        .into_iter()
        .map(|(name, value)| (vec![name], FieldChange::Set(value.get().to_owned())))
        .collect();
    (
        serde_json::to_string(&record_fields).unwrap_or_default(),
        Patch {
            edits,
            ttl_ms: None,
        },
    )
}
