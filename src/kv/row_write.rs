//! Writes one row (a key and its value) of an import or a restore. The importing thread starts many
//! rows, and waits for each of them later. A key's *owners* are the nodes that replicate it.

use std::cell::Cell;
use std::time::Duration;

use ringfort_base::codec::Blob;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_proto::kv::map;
use ringfort_proto::kv::map::patch::Patch;
use tokio::sync::oneshot;

use crate::Keys;
use crate::coordinator::WriteRequest;
use crate::coordinator::absorb::ForeignObject;
use crate::coordinator::write::PendingWrite;
use crate::mint::{MintOutcome, MintRule};
use ringfort_base::limits::{IMPORT_IN_FLIGHT_BYTES_MAX, OPERATION_BUDGET};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{
    Action, Condition, Content, Object, ReplaceScope, Sibling, Update,
};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::PendingCommit;

/// An import limits the total size of its unfinished rows, its *bytes in flight*. Each row counts
/// as the size of its value plus this overhead.
const ROW_OVERHEAD_BYTES: usize = 1024;
/// The overhead of a row that is written by its own async task, in place of `ROW_OVERHEAD_BYTES`.
/// It limits an import to 512 such rows in flight, which leaves capacity for client requests.
const TASK_ROW_OVERHEAD_BYTES: usize = IMPORT_IN_FLIGHT_BYTES_MAX / 512;

/// The delay between two attempts to write a row.
const ROW_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A row's expiry time counts as equal to the stored expiry time if the two differ by at most this
/// much. They rarely match exactly, because a row's expiry time is the current time plus its TTL.
const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// How long to retry a row of [`Keys::put_merged_row`]. Such a row may be dozens of MiB in size.
const MERGED_ROW_TIMEOUT: Duration = Duration::from_secs(60);

/// The effect of writing a row on its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowEffect {
    Unchanged,
    Added,
    Changed,
}

/// The result of comparing a row with the stored value of its key.
#[derive(Clone, Copy)]
struct RowComparison {
    effect: RowEffect,
    /// Whether the row must be written. With `ExistingValuePolicy::Replace`, this is also true for
    /// an unchanged value whose expiry differs.
    must_write: bool,
}

impl RowComparison {
    fn of(stored: Option<&Object>, row_action: &Action, on_existing: ExistingValuePolicy) -> Self {
        let now_ms = WallTime::now().as_millis();
        let live_siblings: Vec<&Sibling> = stored
            .into_iter()
            .flat_map(|object| object.live_siblings(now_ms))
            .collect();

        let has_same_content = |sibling: &&&Sibling| match (&sibling.content, row_action) {
            (
                Content::Value {
                    content_type: old_type,
                    body: old_body,
                },
                Action::Put {
                    content_type, body, ..
                },
            ) => old_type == content_type && old_body == body,
            (Content::Tombstone, _) | (_, Action::Delete | Action::Patch(_)) => false,
        };
        let has_same_expiry = |sibling: &Sibling| match (sibling.expires_ms, row_action.ttl_ms()) {
            (Some(old_expires_ms), Some(ttl_ms)) => {
                old_expires_ms.abs_diff(now_ms.saturating_add(ttl_ms)) <= EXPIRY_TOLERANCE_MS
            }
            (old_expires_ms, ttl_ms) => old_expires_ms == ttl_ms,
        };

        let (effect, must_write) = match (on_existing, live_siblings.iter().find(has_same_content))
        {
            _ if live_siblings.is_empty() => (RowEffect::Added, true),
            (ExistingValuePolicy::Keep, _) | (ExistingValuePolicy::AddSibling, Some(_)) => {
                (RowEffect::Unchanged, false)
            }
            (ExistingValuePolicy::Replace, Some(matching_sibling)) if live_siblings.len() == 1 => {
                (RowEffect::Unchanged, !has_same_expiry(matching_sibling))
            }
            (ExistingValuePolicy::Replace | ExistingValuePolicy::AddSibling, _) => {
                (RowEffect::Changed, true)
            }
        };
        Self { effect, must_write }
    }
}

/// Whether a row's task must read the stored value before it writes the row.
#[derive(Clone, Copy)]
enum RowCheck {
    /// No read is needed: the row must be written, and its effect is already known.
    MustWrite(RowEffect),
    /// The row must first be compared with the stored value. The policy applies if the key has a
    /// value.
    CompareFirst(ExistingValuePolicy),
}

/// The strong (linearizable) fields of a record in a `map` bucket. They are stored apart from the
/// record's ordinary fields, under `key` in an internal bucket.
struct StrongFields {
    key: IndexKey,
    patch: Patch,
}

/// A row that is being written.
pub enum RowWrite {
    /// The write has completed, and there is nothing to wait for.
    Stored(RowEffect),
    /// The row is queued for this node's journal. This node was the key's only owner in `epoch`
    /// (the version of the partition's owner assignment).
    OnSoleOwner {
        effect: RowEffect,
        pending: PendingCommit,
        epoch: u64,
        request: WriteRequest,
    },
    /// The row is being replicated to the other owners, in a batch with other writes.
    Batched {
        effect: RowEffect,
        pending: PendingWrite,
        request: WriteRequest,
    },
    /// A task reads, forwards or retries the row.
    InTask(oneshot::Receiver<Result<RowEffect, NodeError>>),
}

impl RowWrite {
    /// Returns the bytes that the row counts towards an import's bytes in flight.
    pub fn bytes_in_flight(&self, action: &Action) -> usize {
        let value_bytes = if let Action::Put { body, .. } = action {
            body.0.len()
        } else {
            0
        };
        let overhead_bytes = if matches!(self, Self::InTask(_)) {
            TASK_ROW_OVERHEAD_BYTES
        } else {
            ROW_OVERHEAD_BYTES
        };

        // Cap the counted size, so that several very large rows can be in flight and share a disk
        // sync.
        value_bytes.min(IMPORT_IN_FLIGHT_BYTES_MAX / 8) + overhead_bytes
    }

    /// Blocks until the first attempt of a `Batched` row ends, and starts a retry after a transient
    /// failure. Returns any other row unchanged.
    pub fn wait_for_first_attempt(self, kv: &Keys) -> Result<Self, NodeError> {
        let Self::Batched {
            effect,
            pending,
            request,
        } = self
        else {
            return Ok(self);
        };

        match pending
            .blocking_recv()
            .unwrap_or(Err(NodeError::Unconfirmed))
        {
            Err(error) if is_transient(&error) => {
                Ok(kv.write_row_in_task(request, RowCheck::MustWrite(effect)))
            }
            write_result => write_result.map(|_done| Self::Stored(effect)),
        }
    }

    /// Blocks until the row is durable on a quorum.
    pub fn block_until_durable(self, kv: &Keys) -> Result<RowEffect, NodeError> {
        match self {
            Self::Stored(effect) => Ok(effect),
            Self::OnSoleOwner {
                effect,
                pending,
                epoch,
                request,
            } => {
                pending.wait_durable_blocking()?;

                // If the owners changed before the row was durable, write the row again to reach
                // the new owners.
                if kv.view().assignment(request.key.partition()).epoch != epoch {
                    kv.write_row_in_task(request, RowCheck::MustWrite(effect))
                        .block_until_durable(kv)?;
                }
                Ok(effect)
            }
            Self::Batched { .. } => self.wait_for_first_attempt(kv)?.block_until_durable(kv),
            Self::InTask(receiver) => receiver
                .blocking_recv()
                .unwrap_or(Err(NodeError::Unconfirmed)),
        }
    }
}

impl Keys {
    /// Blocks for up to `timeout`, until the storage index has applied another record.
    pub fn wait_for_index_progress(&self, timeout: Duration) {
        let progress = self.0.store.index_progress();
        // On a timeout or failure the caller checks again, with its own deadline.
        let _timed_out = progress.wait_for(progress.applied_sequence() + 1, time::mono() + timeout);
    }

    /// Starts to write one row of an import. `on_existing` decides what happens to a current value.
    pub fn put_row(
        &self,
        bucket: &Bucket,
        key: &Key,
        action: Action,
        on_existing: ExistingValuePolicy,
    ) -> Result<RowWrite, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        let ttl_ms = action.ttl_ms().or(bucket.definition.ttl_ms);
        let update = self.row_update(bucket.definition.kind, action.with_ttl(ttl_ms), on_existing);
        let view = self.view();
        view.bucket_info(bucket.id).ok_or(NodeError::BucketGone)?;
        let assignment = view.assignment(index_key.partition());

        if view.state.strong_fields(bucket.id).is_some() {
            return Ok(
                self.write_record_in_task(WriteRequest::new(index_key, update, None), on_existing)
            );
        }

        if update.kind.is_strong() {
            let condition = if on_existing == ExistingValuePolicy::Keep {
                Condition::Absent
            } else {
                Condition::None
            };
            let request = WriteRequest::new(
                index_key,
                Update {
                    condition,
                    ..update
                },
                None,
            );
            return Ok(self.write_row_in_task(request, RowCheck::CompareFirst(on_existing)));
        }

        if !self.is_sole_owner(assignment) {
            return Ok(self.replicate_row(WriteRequest::new(index_key, update, None), on_existing));
        }

        // This node is the only owner, so it compares and writes under the partition's lock.
        let observed_effect = Cell::new(RowEffect::Added);
        let should_skip = |stored: &Object| {
            let comparison = RowComparison::of(Some(stored), &update.action, on_existing);
            observed_effect.set(comparison.effect);
            !comparison.must_write
        };
        let MintOutcome {
            version,
            pending_commit,
        } = self.mint(&view, &index_key, &update, MintRule::SkipIf(&should_skip))?;
        let effect = if version.is_some_and(|version| !version.is_retry) {
            observed_effect.get()
        } else {
            RowEffect::Unchanged
        };

        let epoch = assignment.epoch;
        let request = WriteRequest::new(index_key, update, None);
        Ok(match pending_commit {
            Some(pending_commit) => RowWrite::OnSoleOwner {
                effect,
                pending: pending_commit,
                epoch,
                request,
            },
            None => RowWrite::Stored(effect),
        })
    }

    fn row_update(&self, kind: Kind, action: Action, on_existing: ExistingValuePolicy) -> Update {
        Update {
            kind,
            action,
            replace_scope: match on_existing {
                ExistingValuePolicy::Replace | ExistingValuePolicy::Keep => ReplaceScope::Current,
                ExistingValuePolicy::AddSibling => {
                    ReplaceScope::ReadContext(Some(Context::default()))
                }
            },
            condition: Condition::None,
            op_id: self.0.op_id_generator.next(),
            has_idempotency_key: false,
            dedup_until_ms: Some((MonotonicTime::now() + OPERATION_BUDGET).as_millis()),
        }
    }

    /// Implements [`Self::put_row`] if this node is not the key's sole owner.
    fn replicate_row(&self, request: WriteRequest, on_existing: ExistingValuePolicy) -> RowWrite {
        // With `Replace`, a row that differs from this node's copy must be written, whatever the
        // other owners hold. Such a row needs no comparison against a quorum.
        let may_compare_locally =
            on_existing == ExistingValuePolicy::Replace && self.owns(&request.key);
        let compare = |local_object: Option<&Object>| {
            RowComparison::of(local_object, &request.update.action, on_existing)
        };

        // Only a last-write-wins (`lww`) row can be written without its own task, because it needs
        // no quorum read. In a `siblings` bucket, for example, a write must first read the
        // concurrent values that it replaces.
        if may_compare_locally && request.update.kind == Kind::Lww && self.0.cluster.is_serving() {
            let effect = Cell::new(RowEffect::Added);
            let should_skip = |local_object: &Object| {
                let comparison = compare(Some(local_object));
                effect.set(comparison.effect);
                !comparison.must_write
            };

            match self.start_write(request.clone(), MintRule::SkipIf(&should_skip)) {
                Ok(Some(pending)) => {
                    return RowWrite::Batched {
                        effect: effect.get(),
                        pending,
                        request,
                    };
                }
                Ok(None) => {
                    return self.write_row_in_task(request, RowCheck::CompareFirst(on_existing));
                }
                Err(_retried_in_task) => {}
            }
        }

        let mut check = RowCheck::CompareFirst(on_existing);
        if may_compare_locally && let Ok(local_object) = self.0.store.read_newest(&request.key) {
            let comparison = compare(local_object.as_deref());
            if comparison.must_write {
                check = RowCheck::MustWrite(comparison.effect);
            }
        }
        self.write_row_in_task(request, check)
    }

    fn write_row_in_task(&self, request: WriteRequest, check: RowCheck) -> RowWrite {
        let kv = self.clone();
        spawn_row_task(async move { kv.write_row(&request, check).await })
    }

    /// Writes a record of a `map` bucket in a new task: first its ordinary fields, then its strong
    /// fields.
    fn write_record_in_task(
        &self,
        mut request: WriteRequest,
        on_existing: ExistingValuePolicy,
    ) -> RowWrite {
        let kv = self.clone();
        spawn_row_task(async move {
            let strong_fields = kv.take_strong_fields(&request.key, &mut request.update.action)?;
            let effect = kv
                .write_row(&request, RowCheck::CompareFirst(on_existing))
                .await?;
            kv.write_strong_fields(strong_fields, on_existing, effect)
                .await
        })
    }

    /// Restores a key whose values exceed the count or size limits of an ordinary write. Builds the
    /// key's whole stored state, and merges that state into the owners' copies.
    pub fn put_merged_row(
        &self,
        bucket: &Bucket,
        key: &Key,
        mut values: Vec<Action>,
        on_existing: ExistingValuePolicy,
    ) -> RowWrite {
        let kv = self.clone();
        let index_key = IndexKey::new(bucket.id, key);
        let kind = bucket.definition.kind;
        spawn_row_task(async move {
            let strong_fields = match values.first_mut() {
                Some(first_value) => kv.take_strong_fields(&index_key, first_value)?,
                None => None,
            };

            let keeps_existing = on_existing == ExistingValuePolicy::Keep
                && kv.read_key(&index_key, None).await?.is_some_and(|stored| {
                    stored
                        .live_siblings(WallTime::now().as_millis())
                        .next()
                        .is_some()
                });
            if !keeps_existing {
                kv.merge_row(
                    index_key.clone(),
                    kv.mint_restored(&index_key, kind, &values)?,
                )
                .await?;
            }

            let effect = if keeps_existing {
                RowEffect::Unchanged
            } else {
                RowEffect::Added
            };
            kv.write_strong_fields(strong_fields, on_existing, effect)
                .await
        })
    }

    async fn merge_row(&self, key: IndexKey, object: Object) -> Result<(), NodeError> {
        let deadline = MonotonicTime::now() + MERGED_ROW_TIMEOUT;
        let mut foreign_objects = [ForeignObject {
            key,
            object,
            purge_floor: 0,
        }];
        loop {
            self.0.disk.check_accepts_writes()?;
            foreign_objects[0].purge_floor =
                self.0.store.purge_floor(foreign_objects[0].key.partition());
            match self
                .merge_foreign_objects(&self.view(), &foreign_objects)
                .await
                .pop()
            {
                Some(Ok(true)) => return Ok(()),
                _ if MonotonicTime::now() < deadline => tokio::time::sleep(ROW_RETRY_DELAY).await,
                Some(Err(error)) => return Err(error),
                Some(Ok(false)) | None => return Err(NodeError::Busy),
            }
        }
    }

    /// Removes the strong fields from a record and returns them. Returns `None` if it has none.
    fn take_strong_fields(
        &self,
        key: &IndexKey,
        record: &mut Action,
    ) -> Result<Option<StrongFields>, NodeError> {
        let view = self.view();
        let (Some((strong_field_names, strong_bucket)), Action::Put { body, .. }) =
            (view.state.strong_fields(key.bucket()), record)
        else {
            return Ok(None);
        };

        let (other_fields, patch) =
            map::split_strong_fields(&String::from_utf8_lossy(&body.0), strong_field_names);
        *body = Blob(other_fields.into_bytes().into());
        let key = IndexKey::new(strong_bucket.id, &Key::new(key.user_key().to_vec())?);
        Ok((!patch.edits.is_empty()).then_some(StrongFields { key, patch }))
    }

    /// Writes the strong fields of a row, and leaves stored fields that the row omits unchanged.
    /// Given the row's `effect` on the record's ordinary fields, returns its effect on the whole
    /// record.
    async fn write_strong_fields(
        &self,
        fields: Option<StrongFields>,
        on_existing: ExistingValuePolicy,
        effect: RowEffect,
    ) -> Result<RowEffect, NodeError> {
        let Some(StrongFields { key, patch }) = fields else {
            return Ok(effect);
        };

        let stored_object = self.read_key(&key, None).await?;
        let old_body = stored_object
            .as_ref()
            .and_then(|stored_object| Some(&*stored_object.siblings.first()?.live_value(0)?.1.0));
        if old_body.is_some()
            && (on_existing == ExistingValuePolicy::Keep
                || map::patch_plain_json(old_body, &patch)?
                    .as_deref()
                    .map(str::as_bytes)
                    == old_body)
        {
            return Ok(effect);
        }

        let update = self.row_update(Kind::Strong, Action::Patch(patch), on_existing);
        let effect = if effect == RowEffect::Unchanged {
            RowEffect::Changed
        } else {
            effect
        };
        self.write_row(
            &WriteRequest::new(key, update, None),
            RowCheck::MustWrite(effect),
        )
        .await
    }

    async fn write_row(
        &self,
        request: &WriteRequest,
        check: RowCheck,
    ) -> Result<RowEffect, NodeError> {
        let effect = match check {
            RowCheck::MustWrite(effect) => effect,
            RowCheck::CompareFirst(on_existing) => {
                let stored_object = self.read_key(&request.key, None).await?;
                let comparison = RowComparison::of(
                    stored_object.as_deref(),
                    &request.update.action,
                    on_existing,
                );
                if !comparison.must_write {
                    return Ok(RowEffect::Unchanged);
                }
                comparison.effect
            }
        };

        // The deadline counts from now, even if this retries a failed write. The importing thread
        // may have noticed that failure long after it happened.
        let deadline = MonotonicTime::now() + OPERATION_BUDGET;
        // All attempts share one operation id, so that the row is applied only once.
        let update = Update {
            dedup_until_ms: Some(deadline.as_millis()),
            ..request.update.clone()
        };

        loop {
            match self
                .write(
                    &self.view(),
                    WriteRequest::new(request.key.clone(), update.clone(), None),
                )
                .await
            {
                Err(error) if is_transient(&error) && MonotonicTime::now() < deadline => {
                    tokio::time::sleep(ROW_RETRY_DELAY).await
                }
                Err(NodeError::Refused(Refusal::ConditionFailed)) => {
                    return Ok(RowEffect::Unchanged);
                }
                write_result => return write_result.map(|_done| effect),
            }
        }
    }
}

fn spawn_row_task(
    write: impl Future<Output = Result<RowEffect, NodeError>> + Send + 'static,
) -> RowWrite {
    let (sender, receiver) = oneshot::channel();
    let write = Box::pin(write);
    worker::spawn("row of an import", async move {
        let _importer_gone = sender.send(write.await);
    });
    RowWrite::InTask(receiver)
}

/// Whether a row should be retried after this error. An import must survive owners that are briefly
/// slow.
fn is_transient(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::OutcomeUnknown { .. }
            | NodeError::TooFewOwners { .. }
            | NodeError::Unconfirmed
            | NodeError::Busy
            | NodeError::OutboxFull
    )
}

/// What an import does with a key that has a value already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingValuePolicy {
    /// Replaces the existing value, unless the new value and its expiry are the same.
    Replace,
    /// Keeps the existing value, so that a resumed import does not overwrite changes by other
    /// clients.
    Keep,
    /// Adds the new value as a sibling (a concurrent value), unless the key already has that value.
    /// Use this policy for values that were siblings in the source data.
    AddSibling,
}
