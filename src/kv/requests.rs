//! Reads and writes one key: turns the client's options into an update, applies it to the key's
//! partition, and returns a receipt. This file handles a key that only this node owns, and
//! [`coordinator`](super::coordinator) handles keys with several owners.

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
use crate::strong::Written;
use ringfort_base::codec::Blob;
use ringfort_base::id::{NodeId, OpId, PartitionId};
use ringfort_base::limits::{KEYED_OP_TTL, OPERATION_BUDGET};
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_base::{checksum, rng, schema};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{Kind, NO_TTL};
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
    start: u128,
    count: AtomicU64,
}

impl OpIds {
    pub fn new() -> std::io::Result<Self> {
        Ok(Self {
            start: rng::u128()?,
            count: AtomicU64::new(0),
        })
    }

    pub fn next(&self) -> OpId {
        OpId(
            self.start
                .wrapping_add(u128::from(self.count.fetch_add(1, Ordering::Relaxed))),
        )
    }
}

/// How long a receipt waits for the number of siblings.
const COUNT_BUDGET: Duration = Duration::from_millis(100);

/// The options of a write, from the headers and the query of its request.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// The header `Ringfort-Context`.
    pub context: Option<String>,
    /// Whether the request has `If-None-Match: *`.
    pub if_absent: bool,
    /// The ETags of `If-Match`.
    pub if_match: Option<Vec<String>>,
    /// See [`Condition::OlderThan`].
    pub if_older_than: Option<Stamp>,
    /// The header `Idempotency-Key`, combined with the caller's identity so that the keys of
    /// different callers do not collide.
    pub idempotency: Option<Vec<u8>>,
    /// The parameter `?ttl=`.
    pub ttl_ms: Option<u64>,
    /// The parameter `?w=`.
    pub w: Option<u8>,
}

/// How many owners must respond to a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Only the nearest synced owner is read, which is fast but may be stale.
    Local,
    /// As many owners as the bucket's R must respond.
    #[default]
    Quorum,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadOptions {
    /// The parameter `?r=`.
    pub r: Option<u8>,
    /// The parameter `?consistency=`.
    pub consistency: Consistency,
}

/// The response to a write that is on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// Always `ok`.
    #[schemars(transform = schema::one_of(&["ok"]))]
    pub outcome: Cow<'static, str>,
    /// The context for a following write by a client that has seen only this one.
    pub context: String,
    /// The owners that have the write on disk.
    pub acked_by: Vec<NodeId>,
    pub owners: Vec<NodeId>,
    /// The write is synced to disk, not only written.
    pub synced: bool,
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The number of siblings, if concurrent writes have left more than one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<usize>,
    /// The bucket's R and W allow a later read to miss this write.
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
    /// The strong fields of a record that are missing from this read.
    pub unavailable: Vec<String>,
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
        let bucket = view.named(bucket)?;

        if bucket.definition.kind == Kind::Map || matches!(action, Action::Patch(_)) {
            return Box::pin(self.put_record(&view, bucket, &key, action, options)).await;
        }
        self.put_into(&view, bucket, &key, action, options).await
    }

    /// Checks `?w=`, and returns the owners.
    pub(super) fn check_write(
        view: &View,
        bucket: &Bucket,
        key: &IndexKey,
        options: &WriteOptions,
    ) -> Result<Vec<NodeId>, NodeError> {
        let owners = owners_of(view, bucket, key);
        if bucket.definition.kind.is_strong() && options.w.is_some_and(|w| w != bucket.definition.w)
        {
            let reason =
                "a write to a strong bucket always waits for a majority; leave `w` out".to_owned();
            return Err(NodeError::OutOfRange { field: "w", reason });
        }

        check_raised(
            "w",
            options.w,
            bucket.definition.w,
            bucket.definition.n,
            owners.len(),
        )?;
        Ok(owners)
    }

    /// Writes one key of a resolved bucket. For a record, this is only its merged or only its
    /// strong fields.
    pub(super) async fn put_into(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        action: Action,
        options: WriteOptions,
    ) -> Result<Receipt, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        let owners = Self::check_write(view, bucket, &index_key, &options)?;

        let w = options.w;
        let update = self.update_of(bucket, &index_key, action, options)?;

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
            let (done, etag) = Box::pin(self.write_strong(&index_key, update)).await?;
            (done, stores_value.then_some(etag), None)
        } else {
            let request = WriteRequest {
                may_repeat: false,
                ..WriteRequest::new(index_key.clone(), update, w)
            };
            let deadline = request.deadline;
            let has_siblings = bucket.definition.kind == Kind::Siblings;
            let done = self.write(view, request).await?;

            let siblings = if has_siblings {
                Box::pin(self.count_siblings(&index_key, deadline)).await
            } else {
                None
            };
            (done, None, siblings)
        };

        Ok(Receipt {
            outcome: "ok".into(),
            context: token::encode(&self.0.context_secret, &index_key, &context),
            acked_by,
            owners,
            synced: true,
            at: time::rfc3339(stamp.0 >> 16),
            siblings,
            weak: bucket.definition.is_weak(),
            etag,
        })
    }

    /// Writes a strong key. Also returns the ETag of the new value.
    pub async fn write_strong(
        &self,
        key: &IndexKey,
        update: Update,
    ) -> Result<(CompletedWrite, String), NodeError> {
        self.check_log_of(key)?;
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
            op,
            keyed,
            ..
        } = update;

        match action {
            Action::Put {
                ttl_ms: Some(_), ..
            } => {
                return Err(NodeError::OutOfRange {
                    field: "ttl",
                    reason: NO_TTL.to_owned(),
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
            name: keyed.then_some(op),
        };

        let log = self.view().log_of(key.bucket());
        let Written {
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

    /// Returns the key and the ETag of the archive of an app's object, if one is stored. The
    /// archive holds results of the object's calls.
    async fn stored_archive(
        &self,
        row: &IndexKey,
    ) -> Result<Option<(IndexKey, String)>, NodeError> {
        let Some(key) = self.view().state.archive_of(row).map(|(_, key)| key) else {
            return Ok(None);
        };

        let value = self.0.strong.read(&key).await?;
        Ok(value.map(|value| (key, operation::etag(value.dot))))
    }

    /// Deletes the archive of a deleted row. The delete is conditional, so that it spares the
    /// archive of an object that has been created again.
    async fn delete_archive(
        &self,
        row: &IndexKey,
        archive: (IndexKey, String),
    ) -> Result<(), NodeError> {
        let mut stored = Some(archive);
        while let Some((key, etag)) = stored {
            let condition = Condition::Matches(vec![etag]);
            let delete = Operation::Write {
                action: Action::Delete,
                condition,
                name: None,
            };
            match self.0.strong.write(&key, delete).await {
                // A call writes the archive after its response, so the last call may have changed
                // it just now.
                Err(NodeError::Refused(Refusal::ConditionFailed)) => {
                    stored = self.stored_archive(row).await?
                }
                done => return done.map(drop),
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
        Ok(value.map(|value| Arc::new(cell::plain(value))))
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
        let update = self.update_of(bucket, &index_key, action, WriteOptions::default())?;
        self.write(view, WriteRequest::new(index_key, update, None))
            .await
            .map(drop)
    }

    /// Replaces the siblings that `replaced` covers, in a key of an internal bucket.
    pub async fn replace_internal(
        &self,
        bucket: &str,
        key: &IndexKey,
        action: Action,
        replaced: Context,
    ) -> Result<(), NodeError> {
        let view = self.view();
        let bucket = view
            .state
            .buckets
            .get(bucket)
            .ok_or(NodeError::BucketGone)?;

        let update = Update {
            basis: Basis::Read(Some(replaced)),
            ..self.update_of(bucket, key, action, WriteOptions::default())?
        };

        self.write(
            &view,
            WriteRequest {
                may_repeat: false,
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
        Ok(object.and_then(|object| Some(object.live(wall_ms).next()?.live(wall_ms)?.1.clone())))
    }

    /// Reads a key from a read quorum, which includes the owner `including` if one is given.
    pub async fn read_key(
        &self,
        key: &IndexKey,
        including: Option<NodeId>,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        if self.is_strong(key) {
            let value = Box::pin(self.0.strong.read_including(key, including.as_slice())).await?;
            return Ok(value.map(|value| Arc::new(cell::plain(value))));
        }

        if self.is_alone(self.view().assignment(key.partition())) {
            return Ok(self.0.store.read(key)?);
        }

        self.read_object(
            key,
            ReadLevel {
                including,
                ..ReadLevel::default()
            },
            SteadyTime::now() + OPERATION_BUDGET,
        )
        .await
    }

    /// Returns the number of siblings on the nearest owner, if there are several.
    async fn count_siblings(&self, key: &IndexKey, deadline: SteadyTime) -> Option<usize> {
        // The write is done, so the count is not worth a long wait.
        let object = timeout(COUNT_BUDGET, self.read_one(key, deadline))
            .await
            .ok()?
            .ok()??;

        let count = object.live(WallTime::now().as_millis()).count();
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
        let Some(known) = view.bucket(key.bucket()) else {
            return Err(NodeError::BucketGone);
        };

        if known.kind.is_strong() {
            return Ok(Box::pin(self.write_strong(&request.key, request.update))
                .await?
                .0);
        }

        let me = self.me();
        let is_only_owner = self.is_alone(assignment);
        // A busy record may have forgotten the operation by the time of a second attempt, and an
        // add would then count twice.
        let must_not_repeat =
            matches!(request.update.action, Action::Patch(_)) && !request.update.keyed;

        if is_only_owner {
            if must_not_repeat {
                request.update.never_repeats();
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

        let can_coordinate = self.0.cluster.is_serving() && assignment.is_owner(me, known.numbers);
        let has_other_owner = || {
            assignment
                .write_owners(known.numbers)
                .any(|owner| owner != me)
        };
        let written = if can_coordinate {
            let op_until_ms = request.update.op_until_ms;
            if !request.may_repeat && !is_only_owner {
                request.update.never_repeats();
            }
            match self.write_locally(&request).await {
                Ok(local) => self.finish_write(request, local).await,
                Err(NodeError::Corrupt { .. }) if has_other_owner() => {
                    // A forwarded write may be repeated.
                    request.update.op_until_ms = op_until_ms;
                    Box::pin(self.forward(&request)).await
                }
                Err(error) => Err(error),
            }
        } else {
            Box::pin(self.forward(&request)).await
        };

        match written {
            // A write that is already on this disk must not be reported as having changed nothing.
            Err(NodeError::OutcomeUnknown { .. }) | Ok(_) => written,
            Err(_) if is_only_owner => Err(NodeError::OutcomeUnknown { acked_by: vec![me] }),
            Err(_) => written,
        }
    }

    /// Whether this node is an owner of the key in the current view.
    pub fn owns(&self, key: &IndexKey) -> bool {
        let view = self.view();
        let known = view.bucket(key.bucket());
        known.is_some_and(|known| {
            view.assignment(key.partition())
                .is_owner(self.me(), known.numbers)
        })
    }

    /// Whether this node is the partition's only owner, is synced and serving, and no move is
    /// planned.
    pub fn is_alone(&self, assignment: &Assignment) -> bool {
        let me = self.me();
        assignment.next.is_none()
            && assignment.now.owners == [me]
            && assignment.now.is_synced(me)
            && self.0.cluster.is_serving()
    }

    /// Returns a tag that identifies the live values of a key, for [`Keys::put_unchanged`]. The tag
    /// is empty if there are none.
    pub fn state_of(value: Option<&Value>) -> String {
        match value {
            Some(value) if value.object.live(value.now_ms).next().is_some() => {
                value.object.etag(value.now_ms)
            }
            Some(_) | None => String::new(),
        }
    }

    /// Stores or deletes only if the key's live values still match `state`, which a user saw.
    /// Otherwise it fails with [`Refusal::ConditionFailed`]. An `lww` or `map` bucket has no
    /// conditional writes, so the state is checked just before the write, and the later of two
    /// concurrent writes wins.
    pub async fn put_unchanged(
        &self,
        bucket: &str,
        key: Key,
        action: Action,
        state: String,
        options: WriteOptions,
    ) -> Result<Receipt, NodeError> {
        let options = match self
            .0
            .control
            .view_with_bucket(bucket)
            .await?
            .named(bucket)?
            .definition
            .kind
        {
            Kind::Lww | Kind::Map => {
                let is_unchanged = Self::state_of(
                    self.get(bucket, &key, ReadOptions::default())
                        .await?
                        .as_ref(),
                ) == state;
                if !is_unchanged {
                    return Err(Refusal::ConditionFailed.into());
                }
                options
            }
            Kind::Siblings | Kind::Strong | Kind::Register | Kind::File | Kind::Queue
                if state.is_empty() =>
            {
                WriteOptions {
                    if_absent: true,
                    ..options
                }
            }
            Kind::Siblings | Kind::Strong | Kind::Register | Kind::File | Kind::Queue => {
                WriteOptions {
                    if_match: Some(vec![state]),
                    ..options
                }
            }
        };

        self.put(bucket, key, action, options).await
    }

    /// Builds the update for a write from the client's options. Fails if the context token is
    /// invalid.
    pub fn update_of(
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
            (false, Some(etags)) => Condition::Matches(etags),
            (false, None) => options
                .if_older_than
                .map_or(Condition::None, Condition::OlderThan),
        };

        let action = action.living(options.ttl_ms.or(bucket.definition.ttl_ms));
        let (op, keyed, op_ttl) = match options.idempotency {
            Some(name) => {
                let id = checksum::sha256_16(&[&self.view().operation_scope(key), b"\0", &name]);
                (OpId(u128::from_le_bytes(id)), true, KEYED_OP_TTL)
            }
            None => (self.0.op_ids.next(), false, OPERATION_BUDGET),
        };
        let op_until_ms = Some((SteadyTime::now() + op_ttl).as_millis());
        let basis = context.map_or(Basis::Current, |context| Basis::Read(Some(context)));

        Ok(Update {
            kind: bucket.definition.kind,
            action,
            basis,
            condition,
            op,
            keyed,
            op_until_ms,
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
        let bucket = view.named(bucket)?;

        if bucket.definition.kind == Kind::Map {
            return Box::pin(self.get_record(&view, bucket, key, options)).await;
        }
        self.get_from(&view, bucket, key, options).await
    }

    /// Like [`Self::get`], but without the strong fields of a record, which a watch does not see.
    /// For a file, it reads the file's row.
    pub async fn get_watched(&self, bucket: &str, key: &Key) -> Result<Option<Value>, NodeError> {
        let view = self.0.control.view_with_bucket(bucket).await?;
        self.get_from(
            &view,
            view.of_any_kind(bucket)?,
            key,
            ReadOptions::default(),
        )
        .await
    }

    pub(super) async fn get_from(
        &self,
        view: &View,
        bucket: &Bucket,
        key: &Key,
        options: ReadOptions,
    ) -> Result<Option<Value>, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        if options.r.is_some() && !bucket.definition.kind.is_strong() {
            let owners = view
                .assignment(index_key.partition())
                .write_owners(bucket.numbers)
                .count();
            check_raised(
                "r",
                options.r,
                bucket.definition.r,
                bucket.definition.n,
                owners,
            )?;
        }

        let object = if bucket.definition.kind.is_strong() {
            Box::pin(self.read_strong(&index_key)).await?
        } else if self.is_alone(view.assignment(index_key.partition())) {
            self.0.store.read(&index_key)?
        } else if bucket.definition.kind == Kind::Map
            && bucket.definition.is_weak()
            && options == ReadOptions::default()
        {
            Box::pin(self.read_weak_record(&index_key)).await?
        } else {
            let level = ReadLevel {
                r: options.r,
                all: options.consistency == Consistency::All,
                including: None,
            };
            let deadline = SteadyTime::now() + OPERATION_BUDGET;
            match options.consistency {
                Consistency::Local => self.read_one(&index_key, deadline).await?,
                Consistency::Quorum | Consistency::All => {
                    self.read_object(&index_key, level, deadline).await?
                }
            }
        };

        Ok(object.map(|object| self.value_of(&index_key, object)))
    }

    /// Whether `object` is the same state of the key as `known`, or a later one.
    pub fn is_not_older(&self, key: &IndexKey, object: &Object, known: Option<&Object>) -> bool {
        match known {
            Some(known) if object.context.includes(&known.context) => true,
            // An absent strong key has no history to compare with.
            None => !self.is_strong(key),
            Some(known) => {
                self.is_strong(key) && object.top().map(|top| top.0) > known.top().map(|top| top.0)
            }
        }
    }

    /// Wraps an object as the result of a read. All strong fields of a record count as unavailable,
    /// because the object holds only the merged ones.
    pub fn value_of(&self, key: &IndexKey, object: Arc<Object>) -> Value {
        let encode = |context| token::encode(&self.0.context_secret, key, context);
        let (context, unavailable) = if map::top(&object).is_some() {
            (
                encode(&map::client_context(&object)),
                self.view()
                    .state
                    .schema(key.bucket())
                    .strong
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
            unavailable,
        }
    }

    pub fn key_owners(&self, bucket: &str, key: &Key) -> Result<KeyOwners, NodeError> {
        let view = self.view();
        let bucket = view.named(bucket)?;
        let index_key = IndexKey::new(bucket.id, key);
        Ok(KeyOwners {
            partition: index_key.partition(),
            owners: owners_of(&view, bucket, &index_key),
        })
    }
}

fn owners_of(view: &View, bucket: &Bucket, key: &IndexKey) -> Vec<NodeId> {
    view.assignment(key.partition())
        .write_owners(bucket.numbers)
        .collect()
}

/// Checks that `?w=` or `?r=` lies between the bucket's own number and its N, and that enough
/// owners exist.
fn check_raised(
    field: &'static str,
    requested: Option<u8>,
    least: u8,
    most: u8,
    owners: usize,
) -> Result<(), NodeError> {
    let Some(requested) = requested else {
        return Ok(());
    };

    if requested < least || requested > most {
        return Err(NodeError::OutOfRange {
            field,
            reason: format!(
                "{requested} is not within {least} to {most}; it may only raise the bucket's number"
            ),
        });
    }

    // With fewer than N nodes, all are owners and the bucket's number shrinks to their majority. A
    // number above the bucket's is taken literally.
    if requested > least && usize::from(requested) > owners {
        return Err(NodeError::NoQuorum {
            wanted: requested,
            owners: u8::try_from(owners).unwrap_or(u8::MAX),
        });
    }
    Ok(())
}
