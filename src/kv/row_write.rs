//! Writes one row of an import or a restore. The importing thread starts many rows, and waits for
//! each of them later.

use std::cell::Cell;
use std::time::Duration;

use ringfort_base::codec::Blob;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_proto::kv::map;
use ringfort_proto::kv::map::patch::Patch;
use tokio::sync::oneshot;

use crate::Keys;
use crate::coordinator::WriteRequest;
use crate::coordinator::absorb::Foreign;
use crate::coordinator::write::PendingWrite;
use crate::mint::{Minted, Rule};
use ringfort_base::limits::{IMPORT_BYTES_IN_FLIGHT, OPERATION_BUDGET};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Basis, Condition, Content, Object, Sibling, Update};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::Pending;

/// The bytes that a row counts for, in addition to its value.
const IMPORT_ROW_WEIGHT: usize = 1024;
/// The same for a row that sends its own messages. A limit of 512 such rows leaves room for client
/// requests.
const IMPORT_TASK_WEIGHT: usize = IMPORT_BYTES_IN_FLIGHT / 512;

/// The pause between two tries to write a row.
const ROW_PAUSE: Duration = Duration::from_millis(200);
/// Expiry times this close count as equal, because a row's TTL starts only when the row is written.
const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// How long to retry a row that can only be written as a merge. It may have dozens of MiB.
const MERGED_ROW_BUDGET: Duration = Duration::from_secs(60);

/// What a row did to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Unchanged,
    Added,
    Changed,
}

/// How a row compares with what its key holds.
#[derive(Clone, Copy)]
struct Comparison {
    effect: Effect,
    /// An unchanged row is still written if its expiry differs.
    must_write: bool,
}

impl Comparison {
    fn of(old: Option<&Object>, row: &Action, existing: ExistingRow) -> Self {
        let now_ms = WallTime::now().as_millis();
        let live: Vec<&Sibling> = old.into_iter().flat_map(|old| old.live(now_ms)).collect();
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
        let ends_alike = |sibling: &Sibling| match (sibling.expires_ms, row.ttl_ms()) {
            (Some(old_ms), Some(ttl_ms)) => {
                old_ms.abs_diff(now_ms.saturating_add(ttl_ms)) <= EXPIRY_TOLERANCE_MS
            }
            (old_ms, ttl_ms) => old_ms == ttl_ms,
        };
        let (effect, must_write) = match (existing, live.iter().find(has_content)) {
            _ if live.is_empty() => (Effect::Added, true),
            (ExistingRow::Keep, _) | (ExistingRow::Beside, Some(_)) => (Effect::Unchanged, false),
            (ExistingRow::Replace, Some(same)) if live.len() == 1 => {
                (Effect::Unchanged, !ends_alike(same))
            }
            (ExistingRow::Replace | ExistingRow::Beside, _) => (Effect::Changed, true),
        };
        Self { effect, must_write }
    }
}

/// The row's effect if it is known to need a write, or else the rule for comparing it with the
/// owners' value.
#[derive(Clone, Copy)]
enum Need {
    Known(Effect),
    AskOwners(ExistingRow),
}

/// The strong fields of a record, and their key in the internal bucket.
struct StrongFields {
    key: IndexKey,
    patch: Patch,
}

/// A row that is being written.
pub enum RowWrite {
    /// Nothing to wait for.
    Stored(Effect),
    /// This node was the only owner in that epoch.
    Alone {
        effect: Effect,
        pending: Pending,
        epoch: u64,
        wanted: WriteRequest,
    },
    /// The row is in a write batch for the other owners.
    Batched {
        effect: Effect,
        pending: PendingWrite,
        wanted: WriteRequest,
    },
    /// A task reads, forwards or retries the row.
    InTask(oneshot::Receiver<Result<Effect, NodeError>>),
}

impl RowWrite {
    /// What the row counts towards an import's bytes in flight.
    pub fn weight(&self, action: &Action) -> usize {
        let value = if let Action::Put { body, .. } = action {
            body.0.len()
        } else {
            0
        };
        // Even the largest rows share a sync with some others.
        value.min(IMPORT_BYTES_IN_FLIGHT / 8)
            + if matches!(self, Self::InTask(_)) {
                IMPORT_TASK_WEIGHT
            } else {
                IMPORT_ROW_WEIGHT
            }
    }

    /// Blocks until the row's batch ends, and starts a retry after a transient failure.
    pub fn after_first_try(self, kv: &Keys) -> Result<Self, NodeError> {
        let Self::Batched {
            effect,
            pending,
            wanted,
        } = self
        else {
            return Ok(self);
        };
        match pending.blocking_recv().unwrap_or(Err(NodeError::Unknown)) {
            Err(error) if is_transient(&error) => {
                Ok(kv.write_row_in_task(wanted, Need::Known(effect)))
            }
            written => written.map(|_done| Self::Stored(effect)),
        }
    }

    /// Blocks until the row is durable on a quorum.
    pub fn durable_blocking(self, kv: &Keys) -> Result<Effect, NodeError> {
        match self {
            Self::Stored(effect) => Ok(effect),
            Self::Alone {
                effect,
                pending,
                epoch,
                wanted,
            } => {
                pending.durable_blocking()?;
                // Nodes that became owners before it was durable need it too.
                if kv.view().assignment(wanted.key.partition()).epoch != epoch {
                    kv.write_row_in_task(wanted, Need::Known(effect))
                        .durable_blocking(kv)?;
                }
                Ok(effect)
            }
            Self::Batched { .. } => self.after_first_try(kv)?.durable_blocking(kv),
            Self::InTask(told) => told.blocking_recv().unwrap_or(Err(NodeError::Unknown)),
        }
    }
}

impl Keys {
    /// Waits up to `a_while` for the index to advance.
    pub fn wait_for_index(&self, a_while: Duration) {
        let progress = self.0.store.progress();
        // On a timeout or failure the caller checks again, with its own deadline.
        let _late = progress.wait_for(progress.applied() + 1, time::mono() + a_while);
    }

    /// Starts to write one row of an import. `existing` decides what happens to a current value.
    pub fn put_row(
        &self,
        bucket: &Bucket,
        key: &Key,
        action: Action,
        existing: ExistingRow,
    ) -> Result<RowWrite, NodeError> {
        let index_key = IndexKey::new(bucket.id, key);
        let ttl_ms = action.ttl_ms().or(bucket.definition.ttl_ms);
        let update = self.row_update(bucket.definition.kind, action.living(ttl_ms), existing);
        let view = self.view();
        let assignment = view.assignment(index_key.partition());
        if view.state.strong_fields(bucket.id).is_some() {
            return Ok(
                self.write_both_in_task(WriteRequest::new(index_key, update, None), existing)
            );
        }
        if update.kind.is_strong() {
            let condition = if existing == ExistingRow::Keep {
                Condition::Absent
            } else {
                Condition::None
            };
            let wanted = WriteRequest::new(
                index_key,
                Update {
                    condition,
                    ..update
                },
                None,
            );
            return Ok(self.write_row_in_task(wanted, Need::AskOwners(existing)));
        }
        if !self.is_alone(assignment) {
            return Ok(self.replicate_row(WriteRequest::new(index_key, update, None), existing));
        }
        let written = Cell::new(Effect::Added);
        let is_there = |old: &Object| {
            let comparison = Comparison::of(Some(old), &update.action, existing);
            written.set(comparison.effect);
            !comparison.must_write
        };
        let Minted { version, pending } =
            self.mint(&view, &index_key, &update, Rule::Unless(&is_there))?;
        let effect = if version.is_some_and(|version| !version.is_repeat) {
            written.get()
        } else {
            Effect::Unchanged
        };
        let epoch = assignment.epoch;
        let wanted = WriteRequest::new(index_key, update, None);
        Ok(
            pending.map_or(RowWrite::Stored(effect), |pending| RowWrite::Alone {
                effect,
                pending,
                epoch,
                wanted,
            }),
        )
    }

    fn row_update(&self, kind: Kind, action: Action, existing: ExistingRow) -> Update {
        Update {
            kind,
            action,
            basis: match existing {
                ExistingRow::Replace | ExistingRow::Keep => Basis::Current,
                ExistingRow::Beside => Basis::Read(Some(Context::default())),
            },
            condition: Condition::None,
            op: self.0.ops.next(),
            keyed: false,
            op_until_ms: Some((SteadyTime::now() + OPERATION_BUDGET).as_millis()),
        }
    }

    /// [`Self::put_row`] for a key with several owners.
    fn replicate_row(&self, wanted: WriteRequest, existing: ExistingRow) -> RowWrite {
        // A replacing row that differs from the local value is written whatever the others hold, so
        // skip the read.
        let trusts_own = existing == ExistingRow::Replace && self.owns(&wanted.key);
        let compare = |here: Option<&Object>| Comparison::of(here, &wanted.update.action, existing);
        // Only `lww` can skip the task: in a `siblings` bucket a write first reads what it
        // replaces.
        if trusts_own && wanted.update.kind == Kind::Lww && self.0.cluster.is_serving() {
            let effect = Cell::new(Effect::Added);
            let is_there = |here: &Object| {
                let comparison = compare(Some(here));
                effect.set(comparison.effect);
                !comparison.must_write
            };
            match self.start_write(wanted.clone(), Rule::Unless(&is_there)) {
                Ok(Some(pending)) => {
                    return RowWrite::Batched {
                        effect: effect.get(),
                        pending,
                        wanted,
                    };
                }
                Ok(None) => return self.write_row_in_task(wanted, Need::AskOwners(existing)),
                Err(_the_task_tries_again) => {}
            }
        }
        let here = trusts_own
            .then(|| self.0.store.newest(&wanted.key))
            .and_then(Result::ok);
        let known = here
            .map(|here| compare(here.as_deref()))
            .filter(|it| it.must_write)
            .map(|it| it.effect);
        self.write_row_in_task(wanted, known.map_or(Need::AskOwners(existing), Need::Known))
    }

    fn write_row_in_task(&self, wanted: WriteRequest, need: Need) -> RowWrite {
        let kv = self.clone();
        in_task(async move { kv.write_row(&wanted, need).await })
    }

    /// Writes a record and its strong fields, one after the other.
    fn write_both_in_task(&self, mut wanted: WriteRequest, existing: ExistingRow) -> RowWrite {
        let kv = self.clone();
        in_task(async move {
            let strong = kv.take_strong_fields(&wanted.key, &mut wanted.update.action)?;
            let effect = kv.write_row(&wanted, Need::AskOwners(existing)).await?;
            kv.write_strong_fields(strong, existing, effect).await
        })
    }

    /// Restores a key that has more or larger values than an ordinary write allows.
    pub fn put_merged_row(
        &self,
        bucket: &Bucket,
        key: &Key,
        mut values: Vec<Action>,
        existing: ExistingRow,
    ) -> RowWrite {
        let kv = self.clone();
        let index_key = IndexKey::new(bucket.id, key);
        let kind = bucket.definition.kind;
        in_task(async move {
            let strong = values
                .first_mut()
                .map_or(Ok(None), |first| kv.take_strong_fields(&index_key, first))?;
            let is_kept = existing == ExistingRow::Keep
                && kv
                    .read_key(&index_key, None)
                    .await?
                    .is_some_and(|old| old.live(WallTime::now().as_millis()).next().is_some());
            if !is_kept {
                kv.merge_row(
                    index_key.clone(),
                    kv.mint_restored(&index_key, kind, &values)?,
                )
                .await?;
            }
            kv.write_strong_fields(
                strong,
                existing,
                if is_kept {
                    Effect::Unchanged
                } else {
                    Effect::Added
                },
            )
            .await
        })
    }

    async fn merge_row(&self, key: IndexKey, object: Object) -> Result<(), NodeError> {
        let until = SteadyTime::now() + MERGED_ROW_BUDGET;
        let mut row = [Foreign {
            key,
            object,
            floor: 0,
        }];
        loop {
            self.0.disk.check_space()?;
            row[0].floor = self.0.store.floor(row[0].key.partition());
            match self.absorb(&self.view(), &row).await.pop() {
                Some(Ok(true)) => return Ok(()),
                _ if SteadyTime::now() < until => tokio::time::sleep(ROW_PAUSE).await,
                Some(Err(error)) => return Err(error),
                Some(Ok(false)) | None => return Err(NodeError::Busy),
            }
        }
    }

    /// Takes the strong fields out of a record. None if it has none.
    fn take_strong_fields(
        &self,
        key: &IndexKey,
        record: &mut Action,
    ) -> Result<Option<StrongFields>, NodeError> {
        let view = self.view();
        let (Some((names, strong)), Action::Put { body, .. }) =
            (view.state.strong_fields(key.bucket()), record)
        else {
            return Ok(None);
        };
        let (merged, patch) = map::split(&String::from_utf8_lossy(&body.0), names);
        *body = Blob(merged.into_bytes().into());
        let key = IndexKey::new(strong.id, &Key::new(key.user_key().to_vec())?);
        Ok((!patch.edits.is_empty()).then_some(StrongFields { key, patch }))
    }

    /// Keeps strong fields that the row does not have. `effect` is the effect on the merged fields.
    async fn write_strong_fields(
        &self,
        fields: Option<StrongFields>,
        existing: ExistingRow,
        effect: Effect,
    ) -> Result<Effect, NodeError> {
        let Some(StrongFields { key, patch }) = fields else {
            return Ok(effect);
        };
        let there = self.read_key(&key, None).await?;
        let old = there
            .as_ref()
            .and_then(|there| Some(&*there.siblings.first()?.live(0)?.1.0));
        if old.is_some()
            && (existing == ExistingRow::Keep
                || map::patch_plain(old, &patch)?.as_deref().map(str::as_bytes) == old)
        {
            return Ok(effect);
        }
        let update = self.row_update(Kind::Strong, Action::Patch(patch), existing);
        let effect = if effect == Effect::Unchanged {
            Effect::Changed
        } else {
            effect
        };
        self.write_row(&WriteRequest::new(key, update, None), Need::Known(effect))
            .await
    }

    async fn write_row(&self, wanted: &WriteRequest, need: Need) -> Result<Effect, NodeError> {
        let effect = match need {
            Need::Known(effect) => effect,
            Need::AskOwners(existing) => {
                let there = self.read_key(&wanted.key, None).await?;
                let comparison = Comparison::of(there.as_deref(), &wanted.update.action, existing);
                if !comparison.must_write {
                    return Ok(Effect::Unchanged);
                }
                comparison.effect
            }
        };
        // The budget starts here, because the importer may reach a failed row late. The operation
        // id stays the same.
        let until = SteadyTime::now() + OPERATION_BUDGET;
        let update = Update {
            op_until_ms: Some(until.as_millis()),
            ..wanted.update.clone()
        };
        loop {
            match self
                .write(
                    &self.view(),
                    WriteRequest::new(wanted.key.clone(), update.clone(), None),
                )
                .await
            {
                Err(error) if is_transient(&error) && SteadyTime::now() < until => {
                    tokio::time::sleep(ROW_PAUSE).await
                }
                Err(NodeError::Refused(Refusal::ConditionFailed)) => return Ok(Effect::Unchanged),
                written => return written.map(|_done| effect),
            }
        }
    }
}

fn in_task(write: impl Future<Output = Result<Effect, NodeError>> + Send + 'static) -> RowWrite {
    let (tell, told) = oneshot::channel();
    let write = Box::pin(write);
    worker::spawn("row of an import", async move {
        let _nobody_waits = tell.send(write.await);
    });
    RowWrite::InTask(told)
}

/// Owners that are slow for a moment must not end an import.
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
pub enum ExistingRow {
    /// Replaces it, unless the value and its expiry are the same.
    Replace,
    /// Keeps it. An import that resumes after an interruption preserves what others changed
    /// meanwhile.
    Keep,
    /// Adds the new value as a sibling, unless it is already there. The values were concurrent at
    /// their source.
    Beside,
}
