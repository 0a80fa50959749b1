//! A key of a `map` bucket holds a *record*: a JSON object in which concurrent writes merge field
//! by field (a CRDT). A [`Patch`] changes individual fields. A field consists of *items*, such as
//! an assigned value or an added set element (see the module `record`). Each item carries a *dot*,
//! the unique id of the write that created it.
//!
//! A record is stored as an ordinary object. It reuses the object's list of siblings, which
//! normally holds concurrent values, as follows:
//!
//! ```text
//! siblings = [the record as JSON, or a tombstone] [its items, as a value that expired at time 0]
//! ```
//! The second sibling counts as expired, so reads, lists, exports, watches and indexes see only the
//! first. In a deleted record, neither sibling is live, so the key is purged like any other deleted
//! key. The first sibling is computed from the second, so replicas that have seen the same writes
//! hold the same bytes.
//!
//! Strongly consistent ("strong") fields are not part of the record. They are stored as one JSON
//! object in a separate, strongly consistent bucket, under the same key: see [`patch_plain_json`].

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
use self::record::{Field, ItemContent, Shape};
use self::retries::MergeSide;
use super::causal::{Actor, Context, Dot};
use super::object::apply::{self, ApplyOutcome, Refusal};
use super::object::{
    Action, Condition, Content, DedupRecord, NewVersion, Object, ReplaceScope, Sibling, Stamp,
    Update,
};

pub const JSON_CONTENT_TYPE: &str = "application/json";
/// The maximum number of fields and individually added set elements in one record. A counter counts
/// as one field, however many nodes have added to it. Only writes are checked, so a merge may
/// exceed the limit.
pub const ITEMS_MAX: usize = 1000;
/// The maximum size of a record as JSON. It is small, because each write sends and stores the whole
/// record. A merge may exceed it.
pub const BYTES_MAX: usize = 256 * 1024;
/// The maximum number of idempotency keys that one record stores for deduplication.
pub const IDEMPOTENCY_KEYS_MAX: usize = 256;
/// The maximum number of actors (writers) in a client's causal context, the set of writes that the
/// client has seen. The context must fit into an HTTP header.
const CONTEXT_ACTORS_MAX: usize = 128;
const FORMAT_VERSION: u8 = 1;

/// How long a record stores its *add notes*. An add note describes one counter increment (an `add`)
/// that was sent with an idempotency key. If two replicas applied the same request, a merge uses
/// the notes to count the increment only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddNotePolicy {
    /// No notes are stored. This applies while the cluster's data format level is below 4, because
    /// a peer might be unable to decode them.
    NoNotes,
    /// A note is dropped together with the deduplication record of its request.
    DropWithDedupRecord,
    /// A note outlives the deduplication record of its request, because a replica that also applied
    /// the request may be unreachable for longer than that record is kept.
    OutliveDedupRecord,
}

/// A record with its merge metadata, as the second sibling stores it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct MapRecord {
    #[serde(with = "record::flat")]
    root: Field,
    /// The timestamp of the latest write that was not a deletion, and the record's expiry time as
    /// set by that write.
    expiry: Option<(Stamp, Option<u64>)>,
}

impl MapRecord {
    fn from_object(object: &Object) -> Option<Self> {
        let Content::Value { body, .. } = &object.siblings.get(1)?.content else {
            return None;
        };
        postcard::from_bytes(&body.0)
            .ok()
            .and_then(|(version, record): (u8, Self)| (version == FORMAT_VERSION).then_some(record))
    }

    /// The two siblings that store this record. `(stamp, dot)` identifies the record's latest
    /// write.
    fn to_siblings(&self, json: Option<String>, (stamp, dot): (Stamp, Dot)) -> Vec<Sibling> {
        let body = Blob(
            postcard::to_vec(&(FORMAT_VERSION, self))
                .unwrap_or_default()
                .into(),
        );
        let items_sibling = Sibling {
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
            items_sibling,
        ]
    }
}

/// Builds the sibling that readers see. Its JSON may combine several writes, so its dot is a hash
/// of the JSON and the timestamp. The ETag is derived from the dot, and therefore changes with each
/// write and with each merge that alters the JSON.
fn visible_sibling(json: Option<String>, stamp: Stamp, expires_ms: Option<u64>) -> Sibling {
    let hash = xxh3_128(json.as_deref().unwrap_or_default().as_bytes());
    let [high_bits, low_bits] = [hash >> 64, hash & u128::from(u64::MAX)]
        .map(|half| u64::try_from(half).unwrap_or_default());
    let dot = Dot {
        actor: Actor {
            node: NodeId(0),
            incarnation: Incarnation(high_bits ^ stamp.0),
        },
        counter: low_bits,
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
    let [_, items_sibling] = object.siblings.as_slice() else {
        return None;
    };
    (items_sibling.expires_ms == Some(0) && items_sibling.content != Content::Tombstone)
        .then_some((items_sibling.stamp, items_sibling.dot))
}

pub(super) fn apply(old: &Object, update: &Update, new_version: NewVersion) -> ApplyOutcome {
    let mut record = MapRecord::from_object(old).unwrap_or_default();
    let request_digest = apply::update_digest(update);
    match old
        .dedup_records
        .iter()
        .find(|op| op.op_id == update.op_id && new_version.dedup_clock.still_deduplicates(op))
    {
        Some(op) if op.request_digest != request_digest => {
            return ApplyOutcome::Refused(Refusal::OpIdReused);
        }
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
        new_version.cluster_time_ms,
        latest_write(old)
            .map(|(stamp, _)| stamp)
            .max(new_version.highest_purged_stamp),
    );
    let now_ms = new_version.now_ms.saturating_add(new_version.clock_lag_ms);
    let request_id = (update.has_idempotency_key
        && new_version.add_note_policy != AddNotePolicy::NoNotes)
        .then(|| retries::request_id(update.op_id, request_digest));
    let mut write = Write {
        dot,
        stamp,
        read_context: None,
        request_id,
    };

    let reconcile_marker = update
        .has_idempotency_key
        .then(|| retries::reconcile_marker(request_id.is_some()));
    let new_dedup_record = update.dedup_until_ms.map(|valid_until_ms| DedupRecord {
        op_id: update.op_id,
        dot,
        stamp,
        request_digest,
        valid_until_ms,
        client_context: reconcile_marker,
    });
    let dedup_records = trim_dedup_records(
        old.dedup_records
            .iter()
            .filter(|op| new_version.dedup_clock.still_deduplicates(op))
            .cloned()
            .chain(new_dedup_record)
            .collect(),
    );
    record
        .root
        .drop_old_notes(&dedup_records, new_version.add_note_policy);

    let expires_ms = record.expiry.and_then(|(_, expires_ms)| expires_ms);
    if expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms) {
        record.root.clear(&write);
    }
    if let ReplaceScope::ReadContext(Some(read_context)) = &update.replace_scope {
        write.read_context =
            Some(read_context).filter(|read_context| read_context.entry_count() > 0);
    }

    let json = match apply_action(
        &mut record.root,
        &update.action,
        &write,
        live_body(old, now_ms).map_or(0, <[u8]>::len),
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
            siblings: record.to_siblings(json, (stamp, dot)),
            dedup_records,
        },
        context: client_context,
        stamp,
    }
}

/// Applies `action` and returns the new JSON. A record that a merge has left above its size limits
/// accepts writes that do not make it larger.
fn apply_action(
    root: &mut Field,
    action: &Action,
    write: &Write<'_>,
    old_json_len: usize,
) -> Result<Option<String>, Refusal> {
    let old_item_count = root.count_fields_and_elements();
    let to_refusal = |fault| Refusal::InvalidMapWrite {
        edit_index: None,
        fault,
    };
    match action {
        Action::Delete => root.clear(write),
        Action::Put { body, .. } => root
            .set(
                &patch::compact_object(&body.0).map_err(to_refusal)?,
                0,
                write,
            )
            .map_err(to_refusal)?,
        Action::Patch(patch) => root.apply_patch(patch, write)?,
    }

    root.drop_old_resets(write.stamp);
    match root.json() {
        _ if root.count_fields_and_elements() > old_item_count.max(ITEMS_MAX) => {
            Err(to_refusal(Fault::TooManyItems))
        }
        Some(json) if json.len() > old_json_len.max(BYTES_MAX) => Err(to_refusal(Fault::TooLarge)),
        json => Ok(json),
    }
}

/// Drops the oldest deduplication records that exceed a limit. Operations with an idempotency key
/// and operations with a random id have separate limits. The input must be sorted oldest first.
fn trim_dedup_records(mut dedup_records: Vec<DedupRecord>) -> Vec<DedupRecord> {
    let mut keyed_count = dedup_records
        .iter()
        .filter(|dedup_record| dedup_record.client_context.is_some())
        .count();
    let mut random_id_count = dedup_records.len() - keyed_count;
    dedup_records.retain(|dedup_record| {
        let (remaining_count, limit) = if dedup_record.client_context.is_some() {
            (&mut keyed_count, IDEMPOTENCY_KEYS_MAX)
        } else {
            (&mut random_id_count, RANDOM_OP_IDS_MAX)
        };
        *remaining_count -= 1;
        *remaining_count < limit
    });
    dedup_records
}

/// Merges two copies of a record. The merge is commutative, associative and idempotent.
pub(super) fn merge(a: &Object, b: &Object) -> Object {
    let mut dedup_records = [a.dedup_records.as_slice(), &b.dedup_records].concat();
    dedup_records.sort_by_key(|dedup_record| (dedup_record.stamp, dedup_record.dot));
    dedup_records.dedup_by_key(|dedup_record| dedup_record.dot);

    let siblings = match (
        a.context.includes(&b.context),
        b.context.includes(&a.context),
        latest_write(a).max(latest_write(b)),
    ) {
        (true, ..) | (.., None) => a.siblings.clone(),
        (_, true, _) => b.siblings.clone(),
        (false, false, Some(latest_stamp_and_dot)) => {
            let [record_a, record_b] =
                [a, b].map(|side| MapRecord::from_object(side).unwrap_or_default());
            let copy_pairs = retries::copy_pairs(&dedup_records);
            let [side_a, side_b] = [a, b].map(|side| MergeSide {
                context: &side.context,
                copy_pairs: &copy_pairs,
            });
            let root = Field::merge((record_a.root, side_a), (record_b.root, side_b));
            let record = MapRecord {
                root,
                expiry: record_a.expiry.max(record_b.expiry),
            };
            record.to_siblings(record.root.json(), latest_stamp_and_dot)
        }
    };

    let mut context = a.context.clone();
    context.merge(&b.context);
    Object {
        context,
        siblings,
        dedup_records: trim_dedup_records(dedup_records),
    }
}

/// Makes `newer` replace `local` in a merge, if `local` had expired when `newer` was written. That is
/// for a copy which the writer's purge of the expired record has not reached.
pub fn supersede_expired(newer: &mut Object, local: &Object) {
    let expires_ms = local.siblings.first().and_then(|record| record.expires_ms);
    let written_at_ms = newer.siblings.last().map(Sibling::written_at_ms);
    if expires_ms.is_some() && expires_ms <= written_at_ms {
        newer.context.merge(&local.context);
    }
}

/// The causal context for the `Ringfort-Context` response header. Returns an empty context if the
/// real one is too long. A write treats an empty context like a missing one.
pub fn client_context(object: &Object) -> Context {
    MapRecord::from_object(object)
        .unwrap_or_default()
        .root
        .client_context(&object.context)
}

/// Whether a record that was received from another cluster is well-formed.
pub fn is_valid(object: &Object) -> bool {
    let Some((record, latest_stamp_and_dot)) =
        MapRecord::from_object(object).zip(latest_write(object))
    else {
        return false;
    };
    let json = record.root.json();
    object.context.is_canonical()
        && record.root.is_valid(&object.context)
        && json
            .as_deref()
            .is_none_or(|json| serde_json::from_str::<&RawValue>(json).is_ok())
        && record.to_siblings(json, latest_stamp_and_dot) == object.siblings
}

/// Removes the add notes (see [`AddNotePolicy`]) from a record, for replication to another cluster.
/// A cluster below data format level 4 cannot decode them.
pub fn without_add_notes(object: Object) -> Object {
    let Some((mut record, latest_stamp_and_dot)) =
        MapRecord::from_object(&object).zip(latest_write(&object))
    else {
        return object;
    };
    record.root.retain_notes(&|_| false, false);
    Object {
        siblings: record.to_siblings(record.root.json(), latest_stamp_and_dot),
        ..object
    }
}

/// Returns two flags: whether any field holds an integer that was assigned with `set`, and whether
/// any field holds a counter that was changed with `add`.
pub fn integer_write_kinds(object: &Object) -> (bool, bool) {
    let mut flags = (false, false);
    MapRecord::from_object(object)
        .unwrap_or_default()
        .root
        .visit_items(&mut |item| {
            let is_add = item.total_start().is_some();
            flags.0 |= !is_add && item.shape() == Some(Shape::Counter);
            flags.1 |= is_add;
        });
    flags
}

/// The time at which the last *reset* of a deleted record expires. `None` if the object is not a
/// deleted record or has no resets.
///
/// A reset is an item that marks a counter's removal. If the record were purged earlier, a merge
/// with a concurrent increment would bring back the counter's old value.
pub fn resets_expire_at_ms(object: &Object) -> Option<u64> {
    latest_write(object)?;
    if object.siblings.first()?.content != Content::Tombstone {
        return None;
    }
    let mut latest_reset_stamp = None;
    MapRecord::from_object(object)?
        .root
        .visit_items(&mut |item| {
            if matches!(item.content, ItemContent::Reset { .. }) {
                latest_reset_stamp = latest_reset_stamp.max(Some(item.stamp));
            }
        });
    latest_reset_stamp.map(|stamp| (stamp.0 >> 16) + edit::RESET_RETENTION_MS)
}

/// Returns the record's first sibling (its JSON) for a sink, which exports changes. The sibling's
/// dot is modified so that the sink can order the record's versions.
///
/// A sink compares versions by timestamp and then by dot. The unmodified sibling cannot be ordered
/// that way: a merge can change the record without raising its timestamp, and the stored dot is a
/// hash.
pub fn sink_version(object: &Object) -> Option<Sibling> {
    let visible = object.siblings.first()?;
    // Dots compare by node id first. With the sum of the context's counters as the node id, the
    // version that has seen more writes sorts higher.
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

fn live_body(object: &Object, now_ms: u64) -> Option<&[u8]> {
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

/// Builds the field tree that results if `write` stores the JSON object `body`. The limits on field
/// count and size are not checked.
fn fields_from_json(write: &Write<'_>, body: &[u8]) -> Result<Field, Refusal> {
    let mut root = Field::default();
    let result = patch::compact_object(body).and_then(|json| root.set(&json, 0, write));
    result
        .map(|()| root)
        .map_err(|fault| Refusal::InvalidMapWrite {
            edit_index: None,
            fault,
        })
}

/// The JSON that a read would return after a `PUT` of `body`, ignoring the size limits. Fails if
/// `body` is not a JSON object or is too deep.
pub fn normalize(body: &[u8]) -> Result<String, Refusal> {
    Ok(fields_from_json(&placeholder_write(1), body)?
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
    let root = fields_from_json(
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
    Ok(record.to_siblings(record.root.json(), (stamp, dot)))
}

/// Applies a patch atomically to plain JSON without merge metadata. Strong fields are stored in
/// this form. Returns `None` if no field is left.
pub fn patch_plain_json(old_json: Option<&[u8]>, patch: &Patch) -> Result<Option<String>, Refusal> {
    let mut root = Field::default();
    let to_refusal = |fault| Refusal::InvalidMapWrite {
        edit_index: None,
        fault,
    };
    if let Some(old_json) = old_json {
        root.set(
            &patch::compact_object(old_json).map_err(to_refusal)?,
            0,
            &placeholder_write(1),
        )
        .map_err(to_refusal)?;
    }
    let json = apply_action(
        &mut root,
        &Action::Patch(patch.clone()),
        &placeholder_write(2),
        0,
    )?;
    Ok(json.filter(|json| json != "{}"))
}

fn top_level_fields(json: Option<&[u8]>) -> BTreeMap<String, &RawValue> {
    json.and_then(|json| serde_json::from_slice(json).ok())
        .unwrap_or_default()
}

/// Combines a record and its strong fields into one value. The fields in `strong_names` are taken
/// only from `strong_object`. `record` may have fields with the same names, replicated from another
/// cluster, and those are ignored.
pub fn with_strong_fields(
    record: Option<&Object>,
    strong_object: Option<&Object>,
    strong_names: &BTreeSet<String>,
    now_ms: u64,
) -> Object {
    let [record_json, strong_json] =
        [record, strong_object].map(|object| live_body(object?, now_ms));
    let mut fields = top_level_fields(record_json);
    fields.retain(|name, _| !strong_names.contains(name));
    fields.extend(top_level_fields(strong_json));
    let json = record_json
        .or(strong_json)
        .and_then(|_| serde_json::to_string(&fields).ok());

    let stamp = record
        .into_iter()
        .chain(strong_object)
        .flat_map(|object| object.live_siblings(now_ms))
        .map(|sibling| sibling.stamp)
        .max();
    Object {
        siblings: vec![visible_sibling(json, stamp.unwrap_or(Stamp(0)), None)],
        ..Object::default()
    }
}

/// Splits a JSON object in two: the JSON of its ordinary fields, and a patch that sets its strong
/// fields.
pub fn split_strong_fields(json: &str, strong_names: &BTreeSet<String>) -> (String, Patch) {
    let (strong_fields, record_fields): (BTreeMap<_, _>, BTreeMap<_, _>) =
        top_level_fields(Some(json.as_bytes()))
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
