//! The lock service. A *register* is a bucket of locks, and `id` names one lock in it. A client
//! program acquires a lock (`take`), saves state under it, and releases it. Each acquisition issues
//! a higher fencing token (`fence`). A lock's holder, token and state are stored together in one
//! row.
//!
//! [`ringfort_proto::register`] explains how fencing tokens ensure that only a lock's current
//! holder can save.

mod health;
mod programs;
mod refused;
mod view;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::errors::corrupt_error;
use crate::kv_requests::put_action;
use crate::tasks::TaskService;
use programs::ProgramDirectory;
use ringfort_base::codec::Blob;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::MonotonicTime;
use ringfort_kv::Keys;
use ringfort_kv::requests::WriteOptions;
use ringfort_observe::outcomes::{SeriesKind, SeriesResult};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Sibling};
use ringfort_proto::kv::partition;
use ringfort_proto::paxos::operation;
use ringfort_proto::refusal::Reason;
use ringfort_proto::register::RegisterRow;
use ringfort_proto::resource::ResourceKind;
use ringfort_proto::tasks::program::ProgramSession;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::{Outcome, OutcomeCounters};

pub use refused::RefusedView;
pub use ringfort_proto::register::SavedState;
pub use view::{IdFilter, IdView, ProgramRef};

pub struct Registers {
    control: Arc<Control>,
    outcome_metrics: Arc<OutcomeCounters>,
    cluster: Arc<Cluster>,
    kv: Keys,
    programs: ProgramDirectory,
    counts: Mutex<RegisterCounts>,
}

/// The counters of all registers on this node since its process started.
#[derive(Debug, Clone, Default)]
pub struct RegisterCounts {
    pub take_count: u64,
    /// The number of acquisitions in which the previous holder had not released the lock.
    pub takeover_count: u64,
    pub save_count: u64,
    pub refused_save_count: u64,
    /// The number of refused states that were deleted because their lock had too many. A refused
    /// state is the data of a refused save, which is kept for recovery.
    pub evicted_state_count: u64,
    /// The register name and the monotonic time of the last refused save.
    pub last_refused_save: Option<(String, MonotonicTime)>,
}

#[derive(Debug)]
pub enum TakeOutcome {
    Taken {
        fence: u64,
        etag: String,
        state: Option<SavedState>,
    },
    /// Another running program holds the lock.
    HeldByOther(Box<IdView>),
}

#[derive(Debug)]
pub enum SaveOutcome {
    Saved {
        etag: String,
    },
    /// The save used an outdated fencing token. `fence` is the current token. The refused state is
    /// stored for recovery, under `refused_state_name`.
    Fenced {
        fence: u64,
        refused_state_name: String,
    },
    /// The fencing token is current, but the state has changed since the caller read it. `etag` is
    /// the current ETag.
    EtagMismatch {
        etag: String,
    },
}

#[derive(Debug)]
pub enum ReleaseOutcome {
    Released,
    /// The release used an outdated fencing token. `fence` is the current token.
    Fenced {
        fence: u64,
    },
}

/// The row of a lock, with the data needed for a compare-and-set.
struct LoadedRow {
    /// The cluster's metadata, from which `fence_floor` is read. It is fetched after the row, so
    /// that the floor is at least as new as the row.
    view: Arc<View>,
    key: IndexKey,
    /// Fencing tokens at or below this value are invalid.
    fence_floor: u64,
    /// The ETag of the row, or `None` if the lock has no row yet.
    etag: Option<String>,
    row: RegisterRow,
}

/// Returns the register's fence floor. Fencing tokens at or below the floor are invalid. The floor
/// is raised when rows may have been rolled back, for example by a restore.
fn fence_floor_of(view: &View, key: &IndexKey) -> u64 {
    view.state
        .sections
        .fence_floors
        .by_register
        .get(&key.bucket())
        .copied()
        .unwrap_or(0)
}

fn register_bucket<'v>(view: &'v View, register_name: &str) -> Result<&'v Bucket, NodeError> {
    let bucket = view.value_bucket(register_name)?;
    if bucket.definition.kind == Kind::Register {
        return Ok(bucket);
    }
    let kind = bucket.definition.kind.name();
    Err(Reason::Invalid
        .because(format!(
            "bucket `{register_name}` is of kind {kind}; create one with `--kind register`"
        ))
        .into())
}

fn decode_json_value<T: serde::de::DeserializeOwned>(value: &Sibling) -> Result<T, NodeError> {
    let body = value.live_value(0).map_or(&[][..], |(_, body)| &body.0);
    serde_json::from_slice(body)
        .map_err(|error| corrupt_error(format!("no row of a register: {error}")))
}

fn json_put_action(value: &impl serde::Serialize) -> Action {
    let body = Blob(serde_json::to_vec(value).unwrap_or_default().into());
    put_action("application/json", body)
}

/// Fails once the operation's time limit has passed. This bounds the compare-and-set retries on a
/// contended row.
fn check_retry_budget(started_at: MonotonicTime) -> Result<(), NodeError> {
    if MonotonicTime::now() < started_at + OPERATION_BUDGET {
        Ok(())
    } else {
        Err(NodeError::Busy)
    }
}

impl Registers {
    pub fn new(runtime: &Runtime, kv: Keys, tasks: Arc<TaskService>) -> Self {
        let programs = ProgramDirectory::new(
            Arc::clone(&runtime.control),
            tasks,
            runtime.cluster.identity.name.clone(),
        );
        Self {
            control: runtime.control.clone(),
            outcome_metrics: runtime.request_outcomes.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            programs,
            counts: Mutex::default(),
        }
    }

    pub fn counts(&self) -> RegisterCounts {
        self.counts.lock().clone()
    }

    async fn index_key(&self, register_name: &str, id: &Key) -> Result<IndexKey, NodeError> {
        Ok(IndexKey::new(
            register_bucket(
                &*self.control.view_with_bucket(register_name).await?,
                register_name,
            )?
            .id,
            id,
        ))
    }

    async fn read_row(&self, register_name: &str, id: &Key) -> Result<LoadedRow, NodeError> {
        let key = self.index_key(register_name, id).await?;
        let value = self.kv.strong().read(&key).await?;
        let view = self.control.view();
        let row = value
            .as_ref()
            .map(decode_json_value)
            .transpose()?
            .unwrap_or_default();
        Ok(LoadedRow {
            fence_floor: fence_floor_of(&view, &key),
            view,
            key,
            etag: value.map(|value| operation::etag(value.dot)),
            row,
        })
    }

    /// Stores the row and returns its ETag. Returns `None` if the row or the fence floor has
    /// changed since the read.
    async fn replace_row(
        &self,
        register_name: &str,
        loaded: &LoadedRow,
    ) -> Result<Option<String>, NodeError> {
        let if_match = loaded.etag.clone().map(|etag| vec![etag]);

        let options = WriteOptions {
            if_absent: if_match.is_none(),
            if_match,
            ..WriteOptions::default()
        };
        let update = self.kv.build_update(
            register_bucket(&loaded.view, register_name)?,
            &loaded.key,
            json_put_action(&loaded.row),
            options,
        )?;
        match Box::pin(self.kv.write_strong(&loaded.key, update)).await {
            Err(NodeError::Refused(Refusal::ConditionFailed)) => Ok(None),
            // The fence floor rose during the write, so the token just written is invalid. A
            // rolled-back version of the row may already have issued the same token.
            Ok(_) if fence_floor_of(&self.control.view(), &loaded.key) != loaded.fence_floor => {
                Ok(None)
            }
            write_result => Ok(Some(write_result?.1)),
        }
    }

    /// Acquires the lock `id` for a session (one run of a program), unless another running session
    /// holds it. A retry is safe, because the current holder gets the same fencing token again.
    pub async fn take(
        &self,
        caller: &Caller,
        register_name: &str,
        id: &Key,
        session: &ProgramSession,
    ) -> Result<TakeOutcome, NodeError> {
        let started_at = MonotonicTime::now();
        let session_key = session.to_string();
        if !caller.may(Need::Data) {
            Box::pin(self.programs.check_session_is_known(session, &session_key)).await?;
        }

        loop {
            let mut loaded = self.read_row(register_name, id).await?;
            self.programs
                .enrol(session, &session_key, loaded.key.bucket())
                .await?;

            let holder = loaded.row.holder(loaded.fence_floor);
            if let Some(etag) = loaded.etag.clone()
                && holder == Some(session_key.as_str())
            {
                // The session already holds the lock. But it may have sent a release that timed out
                // and is still in flight. `read_settled` first commits or aborts every pending
                // write, so such a release cannot take effect after this take.
                let settled_value = Box::pin(self.kv.strong().read_settled(&loaded.key)).await?;
                if settled_value.is_some_and(|value| operation::etag(value.dot) == etag) {
                    return Ok(TakeOutcome::Taken {
                        fence: loaded.row.fence,
                        etag,
                        state: loaded.row.state(),
                    });
                }

                check_retry_budget(started_at)?;
                continue;
            }

            if let Some(holder) = holder
                && let Some(heartbeat_age_ms) =
                    Box::pin(self.programs.check_holder_liveness(holder)).await?
            {
                let mut id_view = self.build_id_view(id, &loaded).await;
                if let Some(holder) = &mut id_view.holder {
                    holder.silent_ms = Some(heartbeat_age_ms);
                }

                return Ok(TakeOutcome::HeldByOther(Box::new(id_view)));
            }

            let is_takeover = holder.is_some();
            loaded
                .row
                .acquire(session, loaded.fence_floor, self.cluster.earliest_time_ms());
            if let Some(etag) = self.replace_row(register_name, &loaded).await? {
                let mut counts = self.counts.lock();
                counts.take_count += 1;
                counts.takeover_count += u64::from(is_takeover);

                self.outcome_metrics.add(
                    &Outcome::new(
                        "granted ids",
                        (SeriesKind::Register, register_name),
                        if is_takeover {
                            SeriesResult::TakenOver
                        } else {
                            SeriesResult::Free
                        },
                    ),
                    1,
                );
                return Ok(TakeOutcome::Taken {
                    fence: loaded.row.fence,
                    etag,
                    state: loaded.row.state(),
                });
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Saves state under a fencing token. `if_match` must contain the row's ETag, or `*`. The ETag
    /// check stops a holder's delayed save from overwriting a newer save by the same holder. A
    /// retry succeeds despite its outdated ETag if the row already holds `state`.
    ///
    /// If the token is outdated, the save is refused, and the state is stored separately for
    /// recovery. If storing it fails, the call returns an error, so that the program retains its
    /// copy of the state.
    pub async fn save(
        &self,
        caller: &Caller,
        register_name: &str,
        id: &Key,
        fence: u64,
        if_match: &[String],
        state: SavedState,
    ) -> Result<SaveOutcome, NodeError> {
        let started_at = MonotonicTime::now();

        loop {
            let mut loaded = self.read_row(register_name, id).await?;
            let etag = match loaded.etag.clone() {
                Some(etag) if loaded.row.may_save(fence, loaded.fence_floor) => etag,
                _ => {
                    Box::pin(self.evict_refused_states(&loaded.key, fence, &state)).await?;
                    let refused_state_name = Box::pin(self.store_refused_state(
                        &loaded.key,
                        caller.name.to_string(),
                        fence,
                        &state,
                    ))
                    .await?;

                    let mut counts = self.counts.lock();
                    counts.refused_save_count += 1;
                    counts.last_refused_save =
                        Some((register_name.to_owned(), MonotonicTime::now()));
                    return Ok(SaveOutcome::Fenced {
                        fence: loaded.row.fence,
                        refused_state_name,
                    });
                }
            };
            if !if_match
                .iter()
                .any(|expected_etag| expected_etag == "*" || *expected_etag == etag)
            {
                let is_repeated_request = loaded.row.state().as_ref() == Some(&state);
                return Ok(if is_repeated_request {
                    SaveOutcome::Saved { etag }
                } else {
                    SaveOutcome::EtagMismatch { etag }
                });
            }

            loaded.row.set_state(Some(&state));
            if let Some(etag) = self.replace_row(register_name, &loaded).await? {
                self.counts.lock().save_count += 1;
                return Ok(SaveOutcome::Saved { etag });
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Releases a lock that is held under the fencing token `fence`. A retry is safe.
    pub async fn release(
        &self,
        register_name: &str,
        id: &Key,
        fence: u64,
        should_drop_state: bool,
    ) -> Result<ReleaseOutcome, NodeError> {
        let started_at = MonotonicTime::now();

        loop {
            let mut loaded = self.read_row(register_name, id).await?;
            let row = &mut loaded.row;
            if !row.may_save(fence, loaded.fence_floor) {
                let is_repeated_request = fence == row.fence
                    && fence > loaded.fence_floor
                    && !(should_drop_state && row.state_size().is_some());
                return Ok(if is_repeated_request {
                    ReleaseOutcome::Released
                } else {
                    ReleaseOutcome::Fenced { fence: row.fence }
                });
            }

            row.release();
            if should_drop_state {
                row.set_state(None);
            }

            if self.replace_row(register_name, &loaded).await?.is_some() {
                return Ok(ReleaseOutcome::Released);
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Releases a lock on behalf of an operator, whichever program holds it.
    pub async fn force_release(
        &self,
        caller: &Caller,
        register_name: &str,
        id: &Key,
    ) -> Result<(), NodeError> {
        self.record_audit(caller, "frees an id", register_name, id)
            .await?;
        let started_at = MonotonicTime::now();

        loop {
            let mut loaded = self.read_row(register_name, id).await?;
            if loaded.row.holder(loaded.fence_floor).is_none() {
                return Ok(());
            }

            loaded.row.release();
            if self.replace_row(register_name, &loaded).await?.is_some() {
                return Ok(());
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Writes an audit entry. Call this before making the change. The entry contains only a hash of
    /// the id, because ids may identify people.
    async fn record_audit(
        &self,
        caller: &Caller,
        action_text: &str,
        register_name: &str,
        id: &Key,
    ) -> Result<(), NodeError> {
        let id_hash = partition::key_hash(
            self.index_key(register_name, id).await?.bucket(),
            id.as_bytes(),
        );
        let description =
            format!("{action_text} in register `{register_name}` (id {id_hash:016x})");
        self.control
            .record_audit(
                caller,
                AuditAction::WriteData.on_resource(ResourceKind::Bucket, register_name),
                description,
            )
            .await
    }
}
