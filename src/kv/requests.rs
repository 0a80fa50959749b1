//! Reads and writes one key: turns the client's options into an update, applies it to the key's
//! partition, and returns a receipt. A key's *owners* are the nodes that replicate it. This file
//! handles a key that only this node owns, and [`coordinator`](super::coordinator) handles keys
//! with several owners. A *strong* key is linearizable, and goes through Paxos instead.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ringfort_proto::kv::map;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::Keys;
use crate::coordinator::read::ReadLevel;
use crate::coordinator::{CompletedWrite, WriteRequest};
use crate::mint::{MintRule, Minted, Version};
use crate::strong::StrongWrite;
use ringfort_base::codec::Blob;
use ringfort_base::id::{NodeId, OpId, PartitionId};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OPERATION_BUDGET};
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_base::{checksum, rng, schema};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{Kind, NO_TTL_MESSAGE};
use ringfort_proto::kv::causal::{Context, token};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Basis, Condition, Object, Stamp, Update};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::paxos::operation;
use ringfort_proto::paxos::operation::Operation;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// Generates unique operation ids from a random start and a counter.
pub struct OpIds {
    first_id: u128,
    count: AtomicU64,
}

impl OpIds {
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            first_id: rng::u128()?,
            count: AtomicU64::new(0),
        })
    }

    pub fn next(&self) -> OpId {
        OpId(
            self.first_id
                .wrapping_add(u128::from(self.count.fetch_add(1, Ordering::Relaxed))),
        )
    }
}

/// How long a write's response may be delayed to count the key's siblings (concurrent values).
const SIBLING_COUNT_TIMEOUT: Duration = Duration::from_millis(100);

/// The options of a write, from the headers and the query of its request.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// The header `Ringfort-Context`: the causal context from the client's read, which names the
    /// versions that the write replaces.
    pub context: Option<String>,
    /// Whether the request has `If-None-Match: *`.
    pub if_absent: bool,
    /// The ETags of `If-Match`.
    pub if_match: Option<Vec<String>>,
    /// See [`Condition::OlderThan`].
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
    pub at: String,
    /// The number of siblings, if concurrent writes have left more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
    /// Whether the bucket's read and write quorums (R and W) allow a later read to miss this write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub weak: bool,
    /// The ETag of the value stored in a strong bucket, for the next conditional write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

/// The result of a read.
#[derive(Debug, Clone)]
pub struct Value {
    pub object: Arc<Object>,
    /// The token for the header `Ringfort-Context`.
    pub context: String,
    /// The wall-clock time that the read uses for expiry.
    pub now_ms: u64,
    /// The names of the strong fields of a record (a value in a `map` bucket) that this read does
    /// not include.
    pub unavailable_fields: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyOwners {
    pub partition: PartitionId,
    pub owners: Vec<NodeId>,
}

impl Keys {
    /// Stores a value. Returns when it is on disk.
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
                .is_some_and(|w| w != bucket.definition.w)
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

    /// Writes one key of `bucket`. A record of a `map` bucket keeps its strong fields in a separate
    /// bucket, so one call writes either those or the other fields.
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

        let w = options.required_acks;
        let update = self.build_update(bucket, &index_key, action, options)?;

        let (
            CompletedWrite {
                context,
                stamp,
                acked_by,
            },
            etag,
            siblings,
        ) = if bucket.definition.kind.is_strong() {
            let stores_value = update.action != Action::Delete;
            let (completed, etag) = Box::pin(self.write_strong(&index_key, update)).await?;
            (completed, stores_value.then_some(etag), None)
        } else {
            let request = WriteRequest {
                may_be_retried: false,
                ..WriteRequest::new(index_key.clone(), update, w)
            };
            let deadline = request.deadline;
            let has_siblings = bucket.definition.kind == Kind::Siblings;
            let completed = self.write(view, request).await?;

            let siblings = if has_siblings {
                Box::pin(self.count_siblings(&index_key, deadline)).await
            } else {
                None
            };
            (completed, None, siblings)
        };

        Ok(Receipt {
            outcome: "ok".into(),
            context: token::encode(&self.0.context_secret, &index_key, &context),
            acked_by,
            owners,
            synced: true,
            at: time::rfc3339(stamp.0 >> 16),
            siblings,
            weak: bucket.definition.has_weak_quorums(),
            etag,
        })
    }

    /// Writes a strong key. Also returns the ETag of the new value.
    pub async fn write_strong(
        &self,
        key: &IndexKey,
        update: Update,
    ) -> Result<(CompletedWrite, String), NodeError> {
        self.check_log_room_for_key(key)?;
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
            Action::Put { .. } | Action::Patch(_) => self.0.disk.check_space()?,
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

        let log = self.view().change_log_of(key.bucket());
        let StrongWrite {
            dot,
            stamp,
            accepted_by,
        } = match log {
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

    /// If `row` stores one of an app's stateful objects, returns the key and the ETag of that
    /// object's archive, if it has one. The archive holds the results of past method calls on the
    /// object.
    async fn stored_archive(
        &self,
        row: &IndexKey,
    ) -> Result<Option<(IndexKey, String)>, NodeError> {
        let Some(key) = self
            .view()
            .state
            .archive_location_of(row)
            .map(|(_, key)| key)
        else {
            return Ok(None);
        };

        let value = self.0.strong.read(&key).await?;
        Ok(value.map(|value| (key, operation::etag(value.dot))))
    }

    /// Deletes the archive of a deleted row. The delete is conditional, so that it does not remove
    /// the archive of an object that was recreated meanwhile.
    async fn delete_archive(
        &self,
        row: &IndexKey,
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
                // A method call writes the archive after it has responded, so the object's last
                // call may have just changed the archive. Read its new ETag and retry.
                Err(NodeError::Refused(Refusal::ConditionFailed)) => {
                    next_archive = self.stored_archive(row).await?
                }
                result => return result.map(drop),
            }

            if self.0.strong.read(row).await?.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Reads a strong key, and returns it as an object like those of other bucket kinds.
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
        let update = self.build_update(bucket, &index_key, action, WriteOptions::default())?;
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
            basis: Basis::ReadContext(Some(replaced_context)),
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
        let Some(id) = self
            .view()
            .state
            .buckets
            .get(bucket)
            .map(|bucket| bucket.id)
        else {
            return Ok(None);
        };

        let object = self.read_key(&IndexKey::new(id, key), None).await?;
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
            let value =
                Box::pin(self.0.strong.read_including(key, required_owner.as_slice())).await?;
            return Ok(value.map(|value| Arc::new(cell::value_to_object(value))));
        }

        if self.is_sole_owner(self.view().assignment(key.partition())) {
            return Ok(self.0.store.read(key)?);
        }

        self.read_object(
            key,
            ReadLevel {
                required_owner,
                ..ReadLevel::default()
            },
            SteadyTime::now() + OPERATION_BUDGET,
        )
        .await
    }

    /// Returns the number of siblings on the nearest owner, if there are several.
    async fn count_siblings(&self, key: &IndexKey, deadline: SteadyTime) -> Option<usize> {
        // The write is done, so the count is not worth a long wait.
        let object = timeout(
            SIBLING_COUNT_TIMEOUT,
            self.read_from_one_owner(key, deadline),
        )
        .await
        .ok()?
        .ok()??;

        let count = object.live_siblings(WallTime::now().as_millis()).count();
        (count > 1).then_some(count)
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

        let me = self.me();
        let is_only_owner = self.is_sole_owner(assignment);
        // A frequently written record may have dropped the operation id before a second attempt
        // arrives. A counter increment in the patch would then count twice.
        let must_not_repeat = matches!(request.update.action, Action::Patch(_))
            && !request.update.has_idempotency_key;

        if is_only_owner {
            if must_not_repeat {
                request.update.mark_as_never_repeated();
            }
            let Minted { version, pending } =
                self.mint(view, key, &request.update, MintRule::Always)?;
            let Version { context, stamp, .. } = version.ok_or(NodeError::Unknown)?;
            if let Some(pending) = pending {
                pending.durable().await?;
            }

            // If other nodes became owners meanwhile, the write continues below as a retry, which
            // replicates it.
            if self.view().assignment(key.partition()).epoch == assignment.epoch {
                return Ok(CompletedWrite {
                    context,
                    stamp,
                    acked_by: vec![me],
                });
            }
            if must_not_repeat {
                return Err(NodeError::OutcomeUnknown { acked_by: vec![me] });
            }
        }

        let can_coordinate =
            self.0.cluster.is_serving() && assignment.is_owner(me, bucket_info.replication);
        let has_other_owner = || {
            assignment
                .write_owners(bucket_info.replication)
                .any(|owner| owner != me)
        };
        let result = if can_coordinate {
            let op_until_ms = request.update.dedup_until_ms;
            if !request.may_be_retried && !is_only_owner {
                request.update.mark_as_never_repeated();
            }
            match self.write_locally(&request).await {
                Ok(local_write) => self.finish_write(request, local_write).await,
                Err(NodeError::Corrupt { .. }) if has_other_owner() => {
                    // Forwarding may try several owners, so the write needs its deduplication
                    // record after all.
                    request.update.dedup_until_ms = op_until_ms;
                    Box::pin(self.forward_write(&request)).await
                }
                Err(error) => Err(error),
            }
        } else {
            Box::pin(self.forward_write(&request)).await
        };

        match result {
            // A write that is already on this disk must not be reported as having changed nothing.
            Err(NodeError::OutcomeUnknown { .. }) | Ok(_) => result,
            Err(_) if is_only_owner => Err(NodeError::OutcomeUnknown { acked_by: vec![me] }),
            Err(_) => result,
        }
    }

    /// Whether this node is an owner of the key in the current view.
    pub fn owns(&self, key: &IndexKey) -> bool {
        let view = self.view();
        let bucket_info = view.bucket_info(key.bucket());
        bucket_info.is_some_and(|bucket_info| {
            view.assignment(key.partition())
                .is_owner(self.me(), bucket_info.replication)
        })
    }

    /// Whether this node is the partition's only owner, has a complete copy and is ready to serve
    /// it, and no move of the partition is planned.
    pub fn is_sole_owner(&self, assignment: &Assignment) -> bool {
        let me = self.me();
        assignment.next.is_none()
            && assignment.current.owners == [me]
            && assignment.current.is_synced(me)
            && self.0.cluster.is_serving()
    }

    /// Returns a tag that identifies the live values of a key, for a later conditional write. The
    /// tag is empty if there are none.
    pub fn state_tag(value: Option<&Value>) -> String {
        match value {
            Some(value) if value.object.live_siblings(value.now_ms).next().is_some() => {
                value.object.etag(value.now_ms)
            }
            Some(_) | None => String::new(),
        }
    }

    /// Stores or deletes only if the key's live values still have the tag `expected_tag`. Otherwise
    /// it fails with [`Refusal::ConditionFailed`]. A last-write-wins (`lww`) or `map` bucket has no
    /// conditional writes, so there the tag is checked just before the write, and the later of two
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
            .context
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
        let (op_id, has_idempotency_key, op_ttl) = match options.idempotency_key {
            Some(idempotency_key) => {
                let id = checksum::sha256_16(&[
                    &self.view().idempotency_scope(key),
                    b"\0",
                    &idempotency_key,
                ]);
                (OpId(u128::from_le_bytes(id)), true, IDEMPOTENCY_KEY_TTL)
            }
            None => (self.0.op_ids.next(), false, OPERATION_BUDGET),
        };
        let dedup_until_ms = Some((SteadyTime::now() + op_ttl).as_millis());
        let basis = context.map_or(Basis::Current, |context| Basis::ReadContext(Some(context)));

        Ok(Update {
            kind: bucket.definition.kind,
            action,
            basis,
            condition,
            op_id,
            has_idempotency_key,
            dedup_until_ms,
        })
    }

    /// Reads the durable object of a key from enough owners. Returns `None` if they hold none. The
    /// object may have no live value.
    pub async fn get(
        &self,
        bucket: &str,
        key: &Key,
        options: ReadOptions,
    ) -> Result<Option<Value>, NodeError> {
        let view = self.0.control.view_with_bucket(bucket).await?;
        let bucket = view.value_bucket(bucket)?;

        if bucket.definition.kind == Kind::Map {
            return Box::pin(self.get_record(&view, bucket, key, options)).await;
        }
        self.get_from_bucket(&view, bucket, key, options).await
    }

    /// Reads a key for a client that watches it. Unlike [`Self::get`], it omits the strong fields
    /// of a record, because watches do not cover them. In a file bucket, it reads the row that
    /// describes the file.
    pub async fn get_for_watch(&self, bucket: &str, key: &Key) -> Result<Option<Value>, NodeError> {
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
    ) -> Result<Option<Value>, NodeError> {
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
            let level = ReadLevel {
                required_responses: options.required_responses,
                needs_all_owners: options.consistency == Consistency::All,
                required_owner: None,
            };
            let deadline = SteadyTime::now() + OPERATION_BUDGET;
            match options.consistency {
                Consistency::Local => self.read_from_one_owner(&index_key, deadline).await?,
                Consistency::Quorum | Consistency::All => {
                    self.read_object(&index_key, level, deadline).await?
                }
            }
        };

        Ok(object.map(|object| self.to_read_result(&index_key, object)))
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
            // An absent strong key has no history to compare with.
            None => !self.is_strong(key),
            Some(reference) => {
                self.is_strong(key)
                    && object.highest_version().map(|newest| newest.0)
                        > reference.highest_version().map(|newest| newest.0)
            }
        }
    }

    /// Wraps an object as the result of a read. All strong fields of a record count as unavailable,
    /// because they are stored in another bucket and the object lacks them.
    pub fn to_read_result(&self, key: &IndexKey, object: Arc<Object>) -> Value {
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

        Value {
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

/// Checks that `?w=` or `?r=` lies between the bucket's configured W or R and its replica count N,
/// and that enough owners exist.
fn check_requested_quorum(
    field: &'static str,
    requested: Option<u8>,
    configured: u8,
    replica_count: u8,
    owner_count: usize,
) -> Result<(), NodeError> {
    let Some(requested) = requested else {
        return Ok(());
    };

    if requested < configured || requested > replica_count {
        return Err(NodeError::OutOfRange {
            field,
            reason: format!(
                "{requested} is not within {configured} to {replica_count}; it may only raise the bucket's number"
            ),
        });
    }

    // With fewer than N nodes, all nodes are owners, and the configured W or R shrinks to their
    // majority. A higher requested number does not shrink, so it can exceed the owners.
    if requested > configured && usize::from(requested) > owner_count {
        return Err(NodeError::NoQuorum {
            wanted: requested,
            owners: u8::try_from(owner_count).unwrap_or(u8::MAX),
        });
    }
    Ok(())
}
