//! Reads and writes single keys. A write turns the client's options into an update, applies the
//! update to the key's partition, and returns a receipt.
//!
//! A key's *owners* are the nodes that replicate it. This file itself handles keys whose only owner
//! is this node. It passes other keys to [`coordinator`](super::coordinator). A *strong* key is
//! linearizable, and is read and written through Paxos instead.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringfort_proto::kv::map;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::Keys;
use crate::coordinator::read::ReadRequirements;
use crate::coordinator::{CompletedWrite, WriteRequest};
use crate::mint::{MintOutcome, MintRule, Version};
use crate::strong::StrongWrite;
use ringfort_base::codec::Blob;
use ringfort_base::id::{NodeId, OpId, PartitionId};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OPERATION_BUDGET};
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_base::{checksum, rng, schema};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{Kind, NO_TTL_MESSAGE};
use ringfort_proto::kv::causal::{Context, token};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Condition, Object, ReplaceScope, Stamp, Update};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::paxos::operation;
use ringfort_proto::paxos::operation::Operation;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// Generates unique operation ids by counting up from a random number.
pub struct OpIdGenerator {
    first_id: u128,
    issued_count: AtomicU64,
}

impl OpIdGenerator {
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            first_id: rng::u128()?,
            issued_count: AtomicU64::new(0),
        })
    }

    pub fn next(&self) -> OpId {
        OpId(self.first_id.wrapping_add(u128::from(
            self.issued_count.fetch_add(1, Ordering::Relaxed),
        )))
    }
}

/// The longest time that a write's response is delayed in order to count the key's siblings
/// (concurrent values).
const SIBLING_COUNT_TIMEOUT: Duration = Duration::from_millis(100);

/// The options of a write, from the headers and the query of its request.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// The header `Ringfort-Context`: the causal context from the client's read, which names the
    /// versions that the write replaces.
    pub context_token: Option<String>,
    /// Whether the request has `If-None-Match: *`.
    pub if_absent: bool,
    /// The ETags of `If-Match`.
    pub if_match: Option<Vec<String>>,
    /// If set, the write applies only if the stored version is older than this timestamp. See
    /// [`Condition::OlderThan`].
    pub if_older_than: Option<Stamp>,
    /// The header `Idempotency-Key`, combined with the caller's identity so that the keys of
    /// different callers do not collide.
    pub idempotency_key: Option<Vec<u8>>,
    /// The parameter `?ttl=`.
    pub ttl_ms: Option<u64>,
    /// The parameter `?w=`: how many owners must acknowledge the write.
    pub required_acks: Option<u8>,
}

/// How many owners must respond to a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Only the nearest owner with a complete copy is read, which is fast but may be stale.
    Local,
    /// A read quorum, whose size R the bucket defines, must respond.
    #[default]
    Quorum,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadOptions {
    /// The parameter `?r=`: how many owners must respond.
    pub required_responses: Option<u8>,
    /// The parameter `?consistency=`.
    pub consistency: Consistency,
}

/// The response to a durable write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// Always `ok`.
    #[schemars(transform = schema::one_of(&["ok"]))]
    pub outcome: Cow<'static, str>,
    /// The causal context of this write. Send it with the next write to replace this version.
    pub context: String,
    /// The owners that have the write on disk.
    pub acked_by: Vec<NodeId>,
    pub owners: Vec<NodeId>,
    /// Whether the write was synced to disk (fsync).
    pub synced: bool,
    #[schemars(transform = schema::time)]
    #[serde(rename = "at")]
    pub written_at: String,
    /// The number of siblings, if concurrent writes have left more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "siblings")]
    pub sibling_count: Option<usize>,
    /// Whether a later read may miss this write, because the bucket's read and write quorums need
    /// not overlap.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "weak")]
    pub has_weak_quorums: bool,
    /// The ETag of the value stored in a strong bucket, for the next conditional write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

/// The result of a read.
#[derive(Debug, Clone)]
pub struct ReadValue {
    pub object: Arc<Object>,
    /// The token for the header `Ringfort-Context`.
    pub context: String,
    /// The wall-clock time that the read uses for expiry.
    pub now_ms: u64,
    /// The names of the strong fields that are missing from this result. Only a record (a value in
    /// a `map` bucket) has strong fields.
    pub unavailable_fields: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyOwners {
    pub partition: PartitionId,
    pub owners: Vec<NodeId>,
}

impl Keys {
    /// Applies a put, patch or delete to a key. Returns when the write is durable.
    pub async fn put(
        &self,
        bucket: &str,
        key: Key,
        action: Action,
        options: WriteOptions,
    ) -> Result<Receipt, NodeError> {
        let view = self.0.control.view_with_bucket(bucket).await?;
        view.check_writable(bucket)?;
        let bucket = view.value_bucket(bucket)?;

        if bucket.definition.kind == Kind::Map || matches!(action, Action::Patch(_)) {
            return Box::pin(self.put_record(&view, bucket, &key, action, options)).await;
        }
        self.put_into_bucket(&view, bucket, &key, action, options)
            .await
    }

    /// Checks the requested write quorum (`?w=`), and returns the key's owners.
    pub(super) fn check_write(
        view: &View,
        bucket: &Bucket,
        key: &IndexKey,
        options: &WriteOptions,
    ) -> Result<Vec<NodeId>, NodeError> {
        let owners = owners_of(view, bucket, key);
        if bucket.definition.kind.is_strong()
            && options
                .required_acks
                .is_some_and(|required_acks| required_acks != bucket.definition.w)
        {
            let reason =
                "a write to a strong bucket always waits for a majority; leave `w` out".to_owned();
            return Err(NodeError::OutOfRange { field: "w", reason });
        }

        check_requested_quorum(
            "w",
            options.required_acks,
            bucket.definition.w,
            bucket.definition.n,
            owners.len(),
        )?;
        Ok(owners)
    }

    /// Writes a key in `bucket`. For a `map` bucket, this does not write the value's strong fields.
    /// They are stored in another bucket, and need a separate call.
    pub(super) async fn put_into_bucket(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        action: Action,
        options: WriteOptions,
    ) -> Result<Receipt, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        let owners = Self::check_write(view, bucket, &index_key, &options)?;

        let required_acks = options.required_acks;
        let update = self.build_update(bucket, &index_key, action, options)?;

        let (
            CompletedWrite {
                context,
                stamp,
                acked_by,
            },
            etag,
            sibling_count,
        ) = if bucket.definition.kind.is_strong() {
            let stores_value = update.action != Action::Delete;
            let (completed_write, etag) = Box::pin(self.write_strong(&index_key, update)).await?;
            (completed_write, stores_value.then_some(etag), None)
        } else {
            let request = WriteRequest {
                may_be_retried: false,
                ..WriteRequest::new(index_key.clone(), update, required_acks)
            };
            let deadline = request.deadline;
            let is_siblings_bucket = bucket.definition.kind == Kind::Siblings;
            let completed_write = self.write(view, request).await?;

            let sibling_count = if is_siblings_bucket {
                Box::pin(self.count_siblings(&index_key, deadline)).await
            } else {
                None
            };
            (completed_write, None, sibling_count)
        };

        Ok(Receipt {
            outcome: "ok".into(),
            context: token::encode(&self.0.context_secret, &index_key, &context),
            acked_by,
            owners,
            synced: true,
            written_at: time::rfc3339(stamp.0 >> 16),
            sibling_count,
            has_weak_quorums: bucket.definition.has_weak_quorums(),
            etag,
        })
    }

    /// Writes a strong key. Also returns the ETag of the new value.
    pub async fn write_strong(
        &self,
        key: &IndexKey,
        update: Update,
    ) -> Result<(CompletedWrite, String), NodeError> {
        self.check_key_log_not_full(key)?;
        self.write_strong_despite_a_full_log(key, update).await
    }

    /// Like [`Self::write_strong`], but does not refuse the write if the bucket's change log is
    /// full.
    pub async fn write_strong_despite_a_full_log(
        &self,
        key: &IndexKey,
        update: Update,
    ) -> Result<(CompletedWrite, String), NodeError> {
        let Update {
            action,
            condition,
            op_id,
            has_idempotency_key,
            ..
        } = update;

        match action {
            Action::Put {
                ttl_ms: Some(_), ..
            } => {
                return Err(NodeError::OutOfRange {
                    field: "ttl",
                    reason: NO_TTL_MESSAGE.to_owned(),
                });
            }
            Action::Put { .. } | Action::Patch(_) => self.0.disk.check_accepts_writes()?,
            Action::Delete => {}
        }

        let archive = if action == Action::Delete {
            Box::pin(self.stored_archive(key)).await?
        } else {
            None
        };

        let operation = Operation::Write {
            action,
            condition,
            idempotency_key: has_idempotency_key.then_some(op_id),
        };

        let change_log = self.view().change_log_of(key.bucket());
        let StrongWrite {
            dot,
            stamp,
            accepted_by,
        } = match change_log {
            Some(_) => Box::pin(self.write_and_log(key, operation)).await?,
            None => self.0.strong.write(key, operation).await?,
        };

        if let Some(archive) = archive
            && let Err(error) = Box::pin(self.delete_archive(key, archive)).await
        {
            tracing::debug!(%error, "the archive of a deleted object was not deleted");
        }

        let mut context = Context::new();
        context.add(dot);
        Ok((
            CompletedWrite {
                context,
                stamp,
                acked_by: accepted_by,
            },
            operation::etag(dot),
        ))
    }

    /// Returns the key and the ETag of the archive of `object_key`, if it has one. An *archive* is
    /// a separate key that holds the results of past method calls on a stateful object (an instance
    /// of a class in the deployed app).
    async fn stored_archive(
        &self,
        object_key: &IndexKey,
    ) -> Result<Option<(IndexKey, String)>, NodeError> {
        let Some(key) = self
            .view()
            .state
            .archive_location_of(object_key)
            .map(|(_, key)| key)
        else {
            return Ok(None);
        };

        let value = self.0.strong.read(&key).await?;
        Ok(value.map(|value| (key, operation::etag(value.dot))))
    }

    /// Deletes the archive of a deleted stateful object. The delete is conditional on the archive's
    /// ETag, because the object may have been recreated with a new archive.
    async fn delete_archive(
        &self,
        object_key: &IndexKey,
        archive: (IndexKey, String),
    ) -> Result<(), NodeError> {
        let mut next_archive = Some(archive);
        while let Some((key, etag)) = next_archive {
            let condition = Condition::MatchesEtag(vec![etag]);
            let delete = Operation::Write {
                action: Action::Delete,
                condition,
                idempotency_key: None,
            };
            match self.0.strong.write(&key, delete).await {
                // A method call writes the archive after it has responded. The object's last call
                // may therefore have just changed the archive. Read the new ETag and retry.
                Err(NodeError::Refused(Refusal::ConditionFailed)) => {
                    next_archive = self.stored_archive(object_key).await?
                }
                result => return result.map(drop),
            }

            if self.0.strong.read(object_key).await?.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Reads a strong key, and converts its value to an [`Object`], the type that reads of other
    /// keys return.
    pub(super) async fn read_strong(
        &self,
        key: &IndexKey,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let value = self.0.strong.read(key).await?;
        Ok(value.map(|value| Arc::new(cell::value_to_object(value))))
    }

    /// Stores a value in an internal bucket, which clients cannot address.
    pub async fn put_internal(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        action: Action,
    ) -> Result<(), NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        let options = WriteOptions {
            ttl_ms: action.ttl_ms(),
            ..WriteOptions::default()
        };
        let update = self.build_update(bucket, &index_key, action, options)?;
        self.write(view, WriteRequest::new(index_key, update, None))
            .await
            .map(drop)
    }

    /// Writes a key of an internal bucket, and replaces the siblings that `replaced_context`
    /// covers.
    pub async fn replace_internal(
        &self,
        bucket: &str,
        key: &IndexKey,
        action: Action,
        replaced_context: Context,
    ) -> Result<(), NodeError> {
        let view = self.view();
        let bucket = view
            .state
            .buckets
            .get(bucket)
            .ok_or(NodeError::BucketGone)?;

        let update = Update {
            replace_scope: ReplaceScope::ReadContext(Some(replaced_context)),
            ..self.build_update(bucket, key, action, WriteOptions::default())?
        };

        self.write(
            &view,
            WriteRequest {
                may_be_retried: false,
                ..WriteRequest::new(key.clone(), update, None)
            },
        )
        .await
        .map(drop)
    }

    /// Reads a value from an internal bucket.
    pub async fn get_internal(&self, bucket: &str, key: &Key) -> Result<Option<Blob>, NodeError> {
        let Some(bucket_id) = self
            .view()
            .state
            .buckets
            .get(bucket)
            .map(|bucket| bucket.id)
        else {
            return Ok(None);
        };

        let object = self.read_key(&IndexKey::new(bucket_id, key), None).await?;
        let wall_ms = WallTime::now().as_millis();
        Ok(object.and_then(|object| {
            Some(
                object
                    .live_siblings(wall_ms)
                    .next()?
                    .live_value(wall_ms)?
                    .1
                    .clone(),
            )
        }))
    }

    /// Reads a key from a read quorum, which includes the owner `required_owner` if one is given.
    pub async fn read_key(
        &self,
        key: &IndexKey,
        required_owner: Option<NodeId>,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        if self.is_strong(key) {
            let value = Box::pin(
                self.0
                    .strong
                    .read_including_owners(key, required_owner.as_slice()),
            )
            .await?;
            return Ok(value.map(|value| Arc::new(cell::value_to_object(value))));
        }

        if self.is_sole_owner(self.view().assignment(key.partition())) {
            return Ok(self.0.store.read(key)?);
        }

        self.read_object(
            key,
            ReadRequirements {
                required_owner,
                ..ReadRequirements::default()
            },
            MonotonicTime::now() + OPERATION_BUDGET,
        )
        .await
    }

    /// Returns the number of siblings on the nearest owner, if there are several.
    async fn count_siblings(&self, key: &IndexKey, deadline: MonotonicTime) -> Option<usize> {
        // The write has already succeeded, so omit the count rather than wait long for it.
        let object = timeout(
            SIBLING_COUNT_TIMEOUT,
            self.read_from_one_owner(key, deadline),
        )
        .await
        .ok()?
        .ok()??;

        let sibling_count = object.live_siblings(WallTime::now().as_millis()).count();
        (sibling_count > 1).then_some(sibling_count)
    }

    /// Writes locally, coordinates the write, or forwards it to an owner.
    pub(crate) async fn write(
        &self,
        view: &View,
        mut request: WriteRequest,
    ) -> Result<CompletedWrite, NodeError> {
        let key = &request.key;
        let assignment = view.assignment(key.partition());
        let Some(bucket_info) = view.bucket_info(key.bucket()) else {
            return Err(NodeError::BucketGone);
        };

        if bucket_info.kind.is_strong() {
            return Ok(Box::pin(self.write_strong(&request.key, request.update))
                .await?
                .0);
        }

        let local_node = self.local_node();
        let is_sole_owner = self.is_sole_owner(assignment);
        // A patch without an idempotency key must not be retried, because a counter increment could
        // be applied twice. Deduplication would not prevent that, because a frequently written key
        // may evict the first attempt's record before the retry arrives.
        let must_not_repeat = matches!(request.update.action, Action::Patch(_))
            && !request.update.has_idempotency_key;

        if is_sole_owner {
            if must_not_repeat {
                request.update.mark_as_never_repeated();
            }
            let MintOutcome {
                version,
                pending_commit,
            } = self.mint(view, key, &request.update, MintRule::Always)?;
            let Version { context, stamp, .. } = version.ok_or(NodeError::Unconfirmed)?;
            if let Some(pending_commit) = pending_commit {
                pending_commit.wait_durable().await?;
            }

            // The write is complete unless the partition's owners changed meanwhile. If they did,
            // the code below retries the write, which replicates it to the new owners.
            if self.view().assignment(key.partition()).epoch == assignment.epoch {
                return Ok(CompletedWrite {
                    context,
                    stamp,
                    acked_by: vec![local_node],
                });
            }
            if must_not_repeat {
                return Err(NodeError::OutcomeUnknown {
                    acked_by: vec![local_node],
                });
            }
        }

        let can_coordinate =
            self.0.cluster.is_serving() && assignment.is_owner(local_node, bucket_info.replication);
        let has_other_owner = || {
            assignment
                .write_owners(bucket_info.replication)
                .any(|owner| owner != local_node)
        };
        let result = if can_coordinate {
            let dedup_until_ms = request.update.dedup_until_ms;
            if !request.may_be_retried && !is_sole_owner {
                request.update.mark_as_never_repeated();
            }
            match self.write_locally(&request).await {
                Ok(local_write) => self.finish_write(request, local_write).await,
                Err(NodeError::Corrupt { .. }) if has_other_owner() => {
                    // The local copy is corrupt, so forward the write. It may then reach several
                    // owners, so undo `mark_as_never_repeated` to let them deduplicate it.
                    request.update.dedup_until_ms = dedup_until_ms;
                    Box::pin(self.forward_write(&request)).await
                }
                Err(error) => Err(error),
            }
        } else {
            Box::pin(self.forward_write(&request)).await
        };

        match result {
            // If this node was the sole owner, it has already stored the write. An error then does
            // not mean that the write failed, so report an unknown outcome.
            Err(NodeError::OutcomeUnknown { .. }) | Ok(_) => result,
            Err(_) if is_sole_owner => Err(NodeError::OutcomeUnknown {
                acked_by: vec![local_node],
            }),
            Err(_) => result,
        }
    }

    /// Whether this node is an owner of the key in the current view.
    pub fn owns(&self, key: &IndexKey) -> bool {
        let view = self.view();
        let bucket_info = view.bucket_info(key.bucket());
        bucket_info.is_some_and(|bucket_info| {
            view.assignment(key.partition())
                .is_owner(self.local_node(), bucket_info.replication)
        })
    }

    /// Whether this node can serve the partition alone. The node must be the only owner, have a
    /// complete copy, and be ready to serve. No move of the partition may be planned.
    pub fn is_sole_owner(&self, assignment: &Assignment) -> bool {
        let local_node = self.local_node();
        assignment.next.is_none()
            && assignment.current.owners == [local_node]
            && assignment.current.is_synced(local_node)
            && self.0.cluster.is_serving()
    }

    /// Returns a tag that identifies the live values of a key, for a later conditional write. The
    /// tag is empty if the key has no live value.
    pub fn state_tag(value: Option<&ReadValue>) -> String {
        match value {
            Some(value) if value.object.live_siblings(value.now_ms).next().is_some() => {
                value.object.etag(value.now_ms)
            }
            Some(_) | None => String::new(),
        }
    }

    /// Stores or deletes only if the key's [`Self::state_tag`] still equals `expected_tag`.
    /// Otherwise fails with [`Refusal::ConditionFailed`].
    ///
    /// Last-write-wins (`lww`) and `map` buckets have no conditional writes. For them, a separate
    /// read checks the tag just before the write. The check is not atomic, so the later of two
    /// concurrent writes wins.
    pub async fn put_if_unchanged(
        &self,
        bucket: &str,
        key: Key,
        action: Action,
        expected_tag: String,
        options: WriteOptions,
    ) -> Result<Receipt, NodeError> {
        let options = match self
            .0
            .control
            .view_with_bucket(bucket)
            .await?
            .value_bucket(bucket)?
            .definition
            .kind
        {
            Kind::Lww | Kind::Map => {
                let is_unchanged = Self::state_tag(
                    self.get(bucket, &key, ReadOptions::default())
                        .await?
                        .as_ref(),
                ) == expected_tag;
                if !is_unchanged {
                    return Err(Refusal::ConditionFailed.into());
                }
                options
            }
            Kind::Siblings | Kind::Strong | Kind::Register | Kind::File | Kind::Queue
                if expected_tag.is_empty() =>
            {
                WriteOptions {
                    if_absent: true,
                    ..options
                }
            }
            Kind::Siblings | Kind::Strong | Kind::Register | Kind::File | Kind::Queue => {
                WriteOptions {
                    if_match: Some(vec![expected_tag]),
                    ..options
                }
            }
        };

        self.put(bucket, key, action, options).await
    }

    /// Builds the update for a write from the client's options. Fails if the context token is
    /// invalid.
    pub fn build_update(
        &self,
        bucket: &Bucket,
        key: &IndexKey,
        action: Action,
        options: WriteOptions,
    ) -> Result<Update, NodeError> {
        let context = options
            .context_token
            .map(|text| token::decode(&self.0.context_secret, key, &text))
            .transpose()?;

        let condition = match (options.if_absent, options.if_match) {
            (true, _) => Condition::Absent,
            (false, Some(etags)) => Condition::MatchesEtag(etags),
            (false, None) => options
                .if_older_than
                .map_or(Condition::None, Condition::OlderThan),
        };

        let action = action.with_ttl(options.ttl_ms.or(bucket.definition.ttl_ms));
        let (op_id, has_idempotency_key, dedup_ttl) = match options.idempotency_key {
            Some(idempotency_key) => {
                let hash = checksum::sha256_16(&[
                    &self.view().idempotency_scope(key),
                    b"\0",
                    &idempotency_key,
                ]);
                (OpId(u128::from_le_bytes(hash)), true, IDEMPOTENCY_KEY_TTL)
            }
            None => (self.0.op_id_generator.next(), false, OPERATION_BUDGET),
        };
        let dedup_until_ms = Some((MonotonicTime::now() + dedup_ttl).as_millis());
        let replace_scope = context.map_or(ReplaceScope::Current, |context| {
            ReplaceScope::ReadContext(Some(context))
        });

        Ok(Update {
            kind: bucket.definition.kind,
            action,
            replace_scope,
            condition,
            op_id,
            has_idempotency_key,
            dedup_until_ms,
        })
    }

    /// Reads the durable object of a key from as many owners as `options` require. Returns `None`
    /// if none of them holds an object. The object may have no live value, for example after a
    /// delete.
    pub async fn get(
        &self,
        bucket: &str,
        key: &Key,
        options: ReadOptions,
    ) -> Result<Option<ReadValue>, NodeError> {
        let view = self.0.control.view_with_bucket(bucket).await?;
        let bucket = view.value_bucket(bucket)?;

        if bucket.definition.kind == Kind::Map {
            return Box::pin(self.get_record(&view, bucket, key, options)).await;
        }
        self.get_from_bucket(&view, bucket, key, options).await
    }

    /// Reads a key for a client that watches it. Unlike [`Self::get`], it omits the strong fields
    /// of a record, because watches do not cover them. In a file bucket, it reads the file's
    /// metadata.
    pub async fn get_for_watch(
        &self,
        bucket: &str,
        key: &Key,
    ) -> Result<Option<ReadValue>, NodeError> {
        let view = self.0.control.view_with_bucket(bucket).await?;
        self.get_from_bucket(
            &view,
            view.bucket_of_any_kind(bucket)?,
            key,
            ReadOptions::default(),
        )
        .await
    }

    pub(super) async fn get_from_bucket(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        options: ReadOptions,
    ) -> Result<Option<ReadValue>, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        if options.required_responses.is_some() && !bucket.definition.kind.is_strong() {
            let owner_count = view
                .assignment(index_key.partition())
                .write_owners(bucket.replication)
                .count();
            check_requested_quorum(
                "r",
                options.required_responses,
                bucket.definition.r,
                bucket.definition.n,
                owner_count,
            )?;
        }

        let object = if bucket.definition.kind.is_strong() {
            Box::pin(self.read_strong(&index_key)).await?
        } else if self.is_sole_owner(view.assignment(index_key.partition())) {
            self.0.store.read(&index_key)?
        } else if bucket.definition.kind == Kind::Map
            && bucket.definition.has_weak_quorums()
            && options == ReadOptions::default()
        {
            Box::pin(self.read_weak_record(&index_key)).await?
        } else {
            let requirements = ReadRequirements {
                required_responses: options.required_responses,
                needs_all_owners: options.consistency == Consistency::All,
                required_owner: None,
            };
            let deadline = MonotonicTime::now() + OPERATION_BUDGET;
            match options.consistency {
                Consistency::Local => self.read_from_one_owner(&index_key, deadline).await?,
                Consistency::Quorum | Consistency::All => {
                    self.read_object(&index_key, requirements, deadline).await?
                }
            }
        };

        Ok(object.map(|object| self.to_read_value(&index_key, object)))
    }

    /// Whether `object` is the same state of the key as `reference`, or a later state.
    pub fn is_not_older(
        &self,
        key: &IndexKey,
        object: &Object,
        reference: Option<&Object>,
    ) -> bool {
        match reference {
            Some(reference) if object.context.includes(&reference.context) => true,
            // Any object counts as later than an absent key, unless the key is strong. A deleted
            // strong key also reads as absent, so `object` could predate the deletion.
            None => !self.is_strong(key),
            Some(reference) => {
                self.is_strong(key)
                    && object
                        .highest_version()
                        .map(|highest_version| highest_version.0)
                        > reference
                            .highest_version()
                            .map(|highest_version| highest_version.0)
            }
        }
    }

    /// Wraps an object as the result of a read. For a value in a `map` bucket, all strong fields
    /// are listed as unavailable, because they are stored in another bucket.
    pub fn to_read_value(&self, key: &IndexKey, object: Arc<Object>) -> ReadValue {
        let encode = |context| token::encode(&self.0.context_secret, key, context);
        let (context, unavailable_fields) = if map::latest_write(&object).is_some() {
            (
                encode(&map::client_context(&object)),
                self.view()
                    .state
                    .schema(key.bucket())
                    .strong_fields
                    .iter()
                    .cloned()
                    .collect(),
            )
        } else {
            (encode(&object.context), Vec::new())
        };

        ReadValue {
            object,
            context,
            now_ms: WallTime::now().as_millis(),
            unavailable_fields,
        }
    }

    pub fn key_owners(&self, bucket: &str, key: &Key) -> Result<KeyOwners, NodeError> {
        let view = self.view();
        let bucket = view.value_bucket(bucket)?;
        let index_key = IndexKey::new(bucket.id, key);
        Ok(KeyOwners {
            partition: index_key.partition(),
            owners: owners_of(&view, bucket, &index_key),
        })
    }
}

fn owners_of(view: &View, bucket: &Bucket, key: &IndexKey) -> Vec<NodeId> {
    view.assignment(key.partition())
        .write_owners(bucket.replication)
        .collect()
}

/// Checks a quorum size that the client requested with `?w=` or `?r=`. The size must lie between
/// the bucket's configured size and its replica count, and enough owners must exist.
fn check_requested_quorum(
    field: &'static str,
    requested_size: Option<u8>,
    configured_size: u8,
    replica_count: u8,
    owner_count: usize,
) -> Result<(), NodeError> {
    let Some(requested_size) = requested_size else {
        return Ok(());
    };

    if requested_size < configured_size || requested_size > replica_count {
        return Err(NodeError::OutOfRange {
            field,
            reason: format!(
                "{requested_size} is not within {configured_size} to {replica_count}; it may only raise the bucket's number"
            ),
        });
    }

    // A small cluster may have fewer owners than `replica_count`. The configured quorum size then
    // shrinks to a majority of the owners. A larger requested size does not shrink, so refuse it if
    // it exceeds the number of owners.
    if requested_size > configured_size && usize::from(requested_size) > owner_count {
        return Err(NodeError::QuorumTooLarge {
            wanted: requested_size,
            owners: u8::try_from(owner_count).unwrap_or(u8::MAX),
        });
    }
    Ok(())
}
