//! Reads and writes the records (JSON objects) of `map` buckets. A record is stored in two parts:
//!
//! - The *merged fields* are stored like any other value. Concurrent changes to them are merged.
//! - The *strong fields* are linearizable. They are stored together as one value, under the same
//!   key in an internal bucket that uses Paxos.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::{Context, Dot, token};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map;
use ringfort_proto::kv::map::patch::{self, FieldChange, Patch};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Object};

use super::Keys;
use super::coordinator::read::ReadRequirements;
use super::requests::{ReadOptions, ReadValue, Receipt, WriteOptions};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// How long a read waits for a quorum, if the caller can also proceed without one.
pub(super) const OPTIONAL_QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a patch changes strong fields. Fails if the patch mixes strong and merged fields. Also
/// fails if an increment of a merged field has a bound (`least` or `most`), because only a strong
/// field can enforce one.
fn changes_strong_fields(
    patch: &Patch,
    strong_field_names: Option<&BTreeSet<String>>,
) -> Result<bool, NodeError> {
    let is_strong_field = |path: &[String]| {
        strong_field_names
            .zip(path.first())
            .is_some_and(|(strong_field_names, top_level_field)| {
                strong_field_names.contains(top_level_field)
            })
    };
    let (strong_edits, merged_edits): (Vec<_>, Vec<_>) = patch
        .edits
        .iter()
        .partition(|(path, _)| is_strong_field(path));

    if let Some(((strong_path, _), (merged_path, _))) =
        strong_edits.first().zip(merged_edits.first())
    {
        let [strong_field, merged_field] =
            [strong_path, merged_path].map(|path| patch::named(path));
        return Err(NodeError::BadPatch(format!(
            "{strong_field} is strong and {merged_field} is not, so they cannot change together; send two requests"
        )));
    }

    match merged_edits
        .iter()
        .find(|(_, change)| matches!(change, FieldChange::Add { least, most, .. } if least.or(*most).is_some()))
    {
        Some((path, _)) => Err(NodeError::BadPatch(format!(
            "{} is not strong, so no machine could keep `least` or `most`; create the bucket with `--field NAME=strong`",
            patch::named(path)
        ))),
        None => Ok(!strong_edits.is_empty()),
    }
}

impl Keys {
    /// Writes to a `map` bucket. Refuses a patch for a bucket of any other kind.
    pub(super) async fn put_record(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        action: Action,
        options: WriteOptions,
    ) -> Result<Receipt, NodeError> {
        if bucket.definition.kind != Kind::Map {
            let kind = bucket.definition.kind.name();
            return Err(NodeError::BadPatch(format!(
                "PATCH needs a bucket of kind map, and this one is of kind {kind}; PUT the whole value"
            )));
        }
        if options.if_absent || options.if_match.is_some() {
            return Err(Refusal::ConditionOnMap.into());
        }

        let strong_fields = view.state.strong_fields(bucket.id);
        if options.ttl_ms.is_some()
            && let Some(reason) = view.state.ttl_refusal_reason(bucket.id)
        {
            return Err(NodeError::OutOfRange {
                field: "ttl",
                reason: reason.to_owned(),
            });
        }

        let strong_options = WriteOptions {
            idempotency_key: options.idempotency_key.clone(),
            ..WriteOptions::default()
        };
        match (&action, strong_fields) {
            (Action::Patch(patch), _) => {
                let is_strong = changes_strong_fields(
                    patch,
                    strong_fields.map(|(strong_field_names, _)| strong_field_names),
                )?;
                let write_result = if is_strong && let Some((_, strong_bucket)) = strong_fields {
                    self.put_into_bucket(view, strong_bucket, key, action.clone(), strong_options)
                        .await
                        .map(|receipt| {
                            let context = token::encode(
                                &self.0.context_secret,
                                &IndexKey::new(bucket.id, key),
                                &Context::new(),
                            );
                            Receipt {
                                context,
                                etag: None,
                                ..receipt
                            }
                        })
                } else {
                    self.put_into_bucket(view, bucket, key, action.clone(), options)
                        .await
                };
                write_result.map_err(|error| add_field_name(error, patch))
            }
            (Action::Put { body, .. }, Some((strong_field_names, _))) => {
                if let Some((path, _)) =
                    map::split_strong_fields(&map::normalize(&body.0)?, strong_field_names)
                        .1
                        .edits
                        .first()
                {
                    let field = patch::named(path);
                    return Err(NodeError::BadPatch(format!(
                        "{field} is strong, and a PUT replaces only the other fields; PATCH it"
                    )));
                }
                self.put_into_bucket(view, bucket, key, action, options)
                    .await
            }
            (Action::Delete, Some((_, strong_bucket))) => {
                // The two parts cannot be deleted atomically. This order makes a half-deleted
                // record unlikely:
                // 1. Read the strong fields, to check that a majority is reachable.
                // 2. Delete the merged fields. This can fail for many reasons, such as a full
                //    change log.
                // 3. Delete the strong fields. This needs only the majority.
                self.read_strong(&IndexKey::new(strong_bucket.id, key))
                    .await?;
                let receipt = self
                    .put_into_bucket(view, bucket, key, action, options)
                    .await?;

                let strong_result = self
                    .put_into_bucket(view, strong_bucket, key, Action::Delete, strong_options)
                    .await;
                strong_result
                    .map(|_| receipt)
                    .map_err(|_strong_delete_error| NodeError::OutcomeUnknown {
                        acked_by: Vec::new(),
                    })
            }
            (Action::Put { .. } | Action::Delete, None) => {
                self.put_into_bucket(view, bucket, key, action, options)
                    .await
            }
        }
    }

    /// Reads both parts of a record. If the strong fields cannot be read, returns the merged fields
    /// and lists the strong fields as unavailable. If there are no merged fields to return either,
    /// the read fails.
    pub(super) async fn get_record(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        options: ReadOptions,
    ) -> Result<Option<ReadValue>, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        let merged_read = self.get_from_bucket(view, bucket, key, options);
        let Some((strong_field_names, strong_bucket)) = view.state.strong_fields(bucket.id) else {
            return merged_read.await;
        };

        let (merged_result, strong_result) = join(
            merged_read,
            self.read_strong(&IndexKey::new(strong_bucket.id, key)),
        )
        .await;
        let merged_part =
            merged_result?.unwrap_or_else(|| self.to_read_value(&index_key, Arc::default()));
        let (strong_part, unavailable_fields) = match strong_result {
            Ok(strong_part) => (strong_part, Vec::new()),
            Err(error)
                if merged_part
                    .object
                    .live_siblings(merged_part.now_ms)
                    .next()
                    .is_none() =>
            {
                return Err(error);
            }
            Err(_) => (None, strong_field_names.iter().cloned().collect()),
        };

        let object = map::with_strong_fields(
            Some(&merged_part.object),
            strong_part.as_deref(),
            strong_field_names,
            merged_part.now_ms,
        );
        Ok(Some(ReadValue {
            object: Arc::new(object),
            unavailable_fields,
            ..merged_part
        }))
    }

    /// Whether fewer of the key's owners (replicas) are up than a read quorum needs. A quorum read
    /// would then only time out.
    pub(super) fn lacks_read_quorum(&self, key: &IndexKey) -> bool {
        let view = self.view();
        let Some(bucket_info) = view.bucket_info(key.bucket()) else {
            return false;
        };

        let quorum = view
            .assignment(key.partition())
            .read_quorum(bucket_info.replication);
        let live_owners = quorum
            .owners
            .iter()
            .filter(|owner| self.0.cluster.is_up(**owner));
        live_owners.count() < quorum.required_count
    }

    /// Reads from a bucket whose read and write quorums need not overlap (R + W <= N). Without a
    /// quorum, reads a single owner, so that the minority side of a network partition can read its
    /// own writes. That weakens no guarantee, because any read of such a bucket may miss a write.
    pub(super) async fn read_weak_record(
        &self,
        key: &IndexKey,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        if !self.lacks_read_quorum(key) {
            match self
                .read_object(
                    key,
                    ReadRequirements::default(),
                    MonotonicTime::now() + OPTIONAL_QUORUM_TIMEOUT,
                )
                .await
            {
                Err(NodeError::TooFewOwners { .. } | NodeError::ReadRepairFailed) => {}
                result => return result,
            }
        }
        self.read_from_one_owner(key, MonotonicTime::now() + OPERATION_BUDGET)
            .await
    }

    /// Reads a key so that the result includes every acknowledged write, even in a bucket whose
    /// normal reads may miss one.
    ///
    /// `expected_writes` are the ids of writes that the caller has seen in the bucket's change log.
    /// A log entry can be visible before its write has reached a quorum, so the first read may lack
    /// one of these writes. In that case, a second read queries all live owners.
    pub async fn read_acknowledged(
        &self,
        bucket: &Bucket,
        key: &IndexKey,
        expected_writes: &[Dot],
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let owner_count = self
            .view()
            .assignment(key.partition())
            .read_quorum(bucket.replication)
            .owners
            .len();

        // A read of this many owners overlaps every write quorum.
        let overlapping_quorum_size = (owner_count + 1).saturating_sub(bucket.definition.w.into());
        let read_at_least = |responses_min: usize| {
            let requirements = ReadRequirements {
                required_responses: u8::try_from(
                    overlapping_quorum_size.max(responses_min).min(owner_count),
                )
                .ok(),
                ..ReadRequirements::default()
            };
            self.read_object(key, requirements, MonotonicTime::now() + OPERATION_BUDGET)
        };

        let first_result = read_at_least(0).await?;
        if expected_writes.iter().all(|dot| {
            first_result
                .as_ref()
                .is_some_and(|object| object.context.covers(*dot))
        }) {
            return Ok(first_result);
        }

        read_at_least(self.0.cluster.live_owners(key).len()).await
    }
}

/// If `error` identifies a refused edit of `patch` by its index, returns an error that names the
/// edit's field instead. The index would mean nothing to the client.
fn add_field_name(error: NodeError, patch: &Patch) -> NodeError {
    if let NodeError::Refused(Refusal::InvalidMapWrite {
        edit_index: Some(edit_index),
        fault,
    }) = error
        && let Some((path, _)) = patch.edits.get(usize::from(edit_index))
    {
        return NodeError::BadPatchField {
            field_label: patch::named(path),
            fault,
        };
    }
    error
}
