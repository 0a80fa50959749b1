//! Writes one row (a key and its value) of an import or a restore. The importing thread starts many
//! rows, and waits for each of them later. A key's *owners* are the nodes that replicate it.

use std::cell::Cell;
use std::time::Duration;

use ringfort_base::codec::Blob;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_proto::kv::map;
use ringfort_proto::kv::map::patch::Patch;
use tokio::sync::oneshot;

use crate::Keys;
use crate::coordinator::WriteRequest;
use crate::coordinator::absorb::ForeignObject;
use crate::coordinator::write::PendingWrite;
use crate::mint::{MintRule, Minted};
use ringfort_base::limits::{IMPORT_BYTES_IN_FLIGHT, OPERATION_BUDGET};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Basis, Condition, Content, Object, Sibling, Update};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::PendingCommit;

/// The overhead that each row adds to an import's bytes in flight, on top of its value.
const ROW_OVERHEAD_BYTES: usize = 1024;
/// The overhead of a row that is written by its own task. It limits an import to 512 such rows in
/// flight, which leaves capacity for client requests.
const TASK_ROW_OVERHEAD_BYTES: usize = IMPORT_BYTES_IN_FLIGHT / 512;

/// The delay between two attempts to write a row.
const ROW_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Expiry times that differ by at most this much count as equal, because a row's TTL starts only
/// when the row is written.
const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// How long to retry a row of [`Keys::put_merged_row`]. Such a row may be dozens of MiB in size.
const MERGED_ROW_BUDGET: Duration = Duration::from_secs(60);

/// What a row did to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowEffect {
    Unchanged,
    Added,
    Changed,
}

/// How a row compares with what its key holds.
#[derive(Clone, Copy)]
struct Comparison {
    effect: RowEffect,
    /// Whether the row must be written. This is also true for an unchanged value whose expiry
    /// differs.
    must_write: bool,
}

impl Comparison {
    fn of(old: Option<&Object>, row: &Action, on_existing: ExistingValuePolicy) -> Self {
        let now_ms = WallTime::now().as_millis();
        let live_siblings: Vec<&Sibling> = old
            .into_iter()
            .flat_map(|old| old.live_siblings(now_ms))
            .collect();

        let has_content = |sibling: &&&Sibling| match (&sibling.content, row) {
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
        let has_same_expiry = |sibling: &Sibling| match (sibling.expires_ms, row.ttl_ms()) {
            (Some(old_ms), Some(ttl_ms)) => {
                old_ms.abs_diff(now_ms.saturating_add(ttl_ms)) <= EXPIRY_TOLERANCE_MS
            }
            (old_ms, ttl_ms) => old_ms == ttl_ms,
        };

        let (effect, must_write) = match (on_existing, live_siblings.iter().find(has_content)) {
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

/// What is known about a row before its task writes it.
#[derive(Clone, Copy)]
enum RowCheck {
    /// The row must be written, and has this effect.
    MustWrite(RowEffect),
    /// The row must first be compared with the owners' value. The policy decides what happens if
    /// there is one.
    CompareFirst(ExistingValuePolicy),
}

/// The strong (linearizable) fields of a record in a `map` bucket, and their key in the internal
/// bucket that stores them.
struct StrongFields {
    key: IndexKey,
    patch: Patch,
}

/// A row that is being written.
pub enum RowWrite {
    /// The write has completed, and there is nothing to wait for.
    Stored(RowEffect),
    /// The row is queued for the journal of this node, which was the only owner in `epoch` (a
    /// version of the partition's owner assignment).
    OnSoleOwner {
        effect: RowEffect,
        pending: PendingCommit,
        epoch: u64,
        request: WriteRequest,
    },
    /// The row is in a write batch for the other owners.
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
        let overhead = if matches!(self, Self::InTask(_)) {
            TASK_ROW_OVERHEAD_BYTES
        } else {
            ROW_OVERHEAD_BYTES
        };

        // The cap leaves room for several of even the largest rows, so that they share a disk sync.
        value_bytes.min(IMPORT_BYTES_IN_FLIGHT / 8) + overhead
    }

    /// If the row is in a write batch, blocks until its first attempt ends, and starts a retry
    /// after a transient failure.
    pub fn wait_for_first_attempt(self, kv: &Keys) -> Result<Self, NodeError> {
        let Self::Batched {
            effect,
            pending,
            request,
        } = self
        else {
            return Ok(self);
        };

        match pending.blocking_recv().unwrap_or(Err(NodeError::Unknown)) {
            Err(error) if is_transient(&error) => {
                Ok(kv.write_row_in_task(request, RowCheck::MustWrite(effect)))
            }
            written => written.map(|_done| Self::Stored(effect)),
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
                pending.durable_blocking()?;

                // Nodes that became owners before the row was durable need it too.
                if kv.view().assignment(request.key.partition()).epoch != epoch {
                    kv.write_row_in_task(request, RowCheck::MustWrite(effect))
                        .block_until_durable(kv)?;
                }
                Ok(effect)
            }
            Self::Batched { .. } => self.wait_for_first_attempt(kv)?.block_until_durable(kv),
            Self::InTask(receiver) => receiver.blocking_recv().unwrap_or(Err(NodeError::Unknown)),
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
        let should_skip = |old: &Object| {
            let comparison = Comparison::of(Some(old), &update.action, on_existing);
            observed_effect.set(comparison.effect);
            !comparison.must_write
        };
        let Minted { version, pending } =
            self.mint(&view, &index_key, &update, MintRule::SkipIf(&should_skip))?;
        let effect = if version.is_some_and(|version| !version.is_retry) {
            observed_effect.get()
        } else {
            RowEffect::Unchanged
        };

        let epoch = assignment.epoch;
        let request = WriteRequest::new(index_key, update, None);
        Ok(match pending {
            Some(pending) => RowWrite::OnSoleOwner {
                effect,
                pending,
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
            basis: match on_existing {
                ExistingValuePolicy::Replace | ExistingValuePolicy::Keep => Basis::Current,
                ExistingValuePolicy::AddSibling => Basis::ReadContext(Some(Context::default())),
            },
            condition: Condition::None,
            op_id: self.0.op_ids.next(),
            has_idempotency_key: false,
            dedup_until_ms: Some((SteadyTime::now() + OPERATION_BUDGET).as_millis()),
        }
    }

    /// Implements [`Self::put_row`] for a key with several owners.
    fn replicate_row(&self, request: WriteRequest, on_existing: ExistingValuePolicy) -> RowWrite {
        // A row that replaces a different local value must be written whatever the other owners
        // hold, so they need not be read.
        let trusts_local_copy =
            on_existing == ExistingValuePolicy::Replace && self.owns(&request.key);
        let compare =
            |local: Option<&Object>| Comparison::of(local, &request.update.action, on_existing);

        // Only a last-write-wins (`lww`) row can be written without a task, because a write to a
        // `siblings` bucket must first read the versions that it replaces.
        if trusts_local_copy && request.update.kind == Kind::Lww && self.0.cluster.is_serving() {
            let effect = Cell::new(RowEffect::Added);
            let should_skip = |local: &Object| {
                let comparison = compare(Some(local));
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
        if trusts_local_copy && let Ok(local) = self.0.store.read_newest(&request.key) {
            let comparison = compare(local.as_deref());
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

    /// Writes a record and its strong fields, one after the other.
    fn write_record_in_task(
        &self,
        mut request: WriteRequest,
        on_existing: ExistingValuePolicy,
    ) -> RowWrite {
        let kv = self.clone();
        spawn_row_task(async move {
            let strong = kv.take_strong_fields(&request.key, &mut request.update.action)?;
            let effect = kv
                .write_row(&request, RowCheck::CompareFirst(on_existing))
                .await?;
            kv.write_strong_fields(strong, on_existing, effect).await
        })
    }

    /// Restores a key that has more or larger values than an ordinary write allows. It builds the
    /// key's whole stored state, and merges that into the owners' copies.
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
            let strong = match values.first_mut() {
                Some(first_value) => kv.take_strong_fields(&index_key, first_value)?,
                None => None,
            };

            let keeps_existing = on_existing == ExistingValuePolicy::Keep
                && kv.read_key(&index_key, None).await?.is_some_and(|old| {
                    old.live_siblings(WallTime::now().as_millis())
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
            kv.write_strong_fields(strong, on_existing, effect).await
        })
    }

    async fn merge_row(&self, key: IndexKey, object: Object) -> Result<(), NodeError> {
        let deadline = SteadyTime::now() + MERGED_ROW_BUDGET;
        let mut row = [ForeignObject {
            key,
            object,
            purge_floor: 0,
        }];
        loop {
            self.0.disk.check_space()?;
            row[0].purge_floor = self.0.store.purge_floor(row[0].key.partition());
            match self.merge_foreign_objects(&self.view(), &row).await.pop() {
                Some(Ok(true)) => return Ok(()),
                _ if SteadyTime::now() < deadline => tokio::time::sleep(ROW_RETRY_DELAY).await,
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

    /// Writes the strong fields of a row, and leaves stored fields that the row lacks unchanged.
    /// `effect` is the row's effect on the record's other fields, and the result is its effect on
    /// the whole record.
    async fn write_strong_fields(
        &self,
        fields: Option<StrongFields>,
        on_existing: ExistingValuePolicy,
        effect: RowEffect,
    ) -> Result<RowEffect, NodeError> {
        let Some(StrongFields { key, patch }) = fields else {
            return Ok(effect);
        };

        let stored = self.read_key(&key, None).await?;
        let old_body = stored
            .as_ref()
            .and_then(|stored| Some(&*stored.siblings.first()?.live_value(0)?.1.0));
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
                let stored = self.read_key(&request.key, None).await?;
                let comparison =
                    Comparison::of(stored.as_deref(), &request.update.action, on_existing);
                if !comparison.must_write {
                    return Ok(RowEffect::Unchanged);
                }
                comparison.effect
            }
        };

        // The retry deadline starts only now, because the importer may notice a failed row long
        // after it was started. The operation id stays the same, so that the row is applied only
        // once.
        let deadline = SteadyTime::now() + OPERATION_BUDGET;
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
                Err(error) if is_transient(&error) && SteadyTime::now() < deadline => {
                    tokio::time::sleep(ROW_RETRY_DELAY).await
                }
                Err(NodeError::Refused(Refusal::ConditionFailed)) => {
                    return Ok(RowEffect::Unchanged);
                }
                written => return written.map(|_done| effect),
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

/// Whether a row should be retried. Owners that are slow for a moment must not end an import.
fn is_transient(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::OutcomeUnknown { .. }
            | NodeError::TooFewOwners { .. }
            | NodeError::Unknown
            | NodeError::Busy
            | NodeError::OutboxFull
    )
}

/// What an import does with a key that has a value already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingValuePolicy {
    /// Replaces the existing value, unless the new value and its expiry are the same.
    Replace,
    /// Keeps the existing value, so that a resumed import preserves what other clients changed
    /// meanwhile.
    Keep,
    /// Adds the new value as a sibling (a concurrent value), unless it is already there. This is
    /// for values that were siblings at their source.
    AddSibling,
}
