//! The register service. A register is a bucket whose keys ("ids") are locks with attached state. A
//! client program acquires ("takes") an id, saves state under it and releases it. Each take issues
//! a higher fencing token ("fence"). [`ringfort_proto::register`] explains how fencing tokens
//! ensure that only the current holder of an id can save.

mod health;
mod programs;
mod refused;
mod view;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::errors::corrupt;
use crate::kv_requests::put_action;
use crate::tasks::TaskService;
use programs::Programs;
use ringfort_base::codec::Blob;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::SteadyTime;
use ringfort_kv::Keys;
use ringfort_kv::requests::WriteOptions;
use ringfort_observe::outcomes::SeriesKind;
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
use ringfort_runtime::outcomes::{Outcome, Outcomes};

pub use refused::RefusedView;
pub use ringfort_proto::register::SavedState;
pub use view::{IdFilter, IdView, ProgramRef};

pub struct Registers {
    control: Arc<Control>,
    outcome_metrics: Arc<Outcomes>,
    cluster: Arc<Cluster>,
    kv: Keys,
    programs: Programs,
    counts: Mutex<RegisterCounts>,
}

/// The counters of all registers on this node since its process started.
#[derive(Debug, Clone, Default)]
pub struct RegisterCounts {
    pub takes: u64,
    /// The number of takes of an id whose previous holder had not released it.
    pub takeovers: u64,
    pub saves: u64,
    pub refused_saves: u64,
    /// The state of a refused save is stored for recovery. This counts the stored states that were
    /// deleted to make room for newer ones of the same id.
    pub evicted_states: u64,
    /// The register name and the monotonic time of the last refused save.
    pub last_refused_save: Option<(String, SteadyTime)>,
}

#[derive(Debug)]
pub enum TakeOutcome {
    Taken {
        fence: u64,
        etag: String,
        state: Option<SavedState>,
    },
    /// Another running program holds the id.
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

/// The row of an id, with what is needed to replace it conditionally.
struct LoadedRow {
    /// The cluster's metadata. It is fetched after the row, so that `fence_floor`, which comes from
    /// it, is at least as new as the row.
    view: Arc<View>,
    key: IndexKey,
    /// Fencing tokens up to and including this value are void.
    fence_floor: u64,
    /// The ETag of the row, or `None` if the id has no row yet.
    etag: Option<String>,
    row: RegisterRow,
}

/// Returns the register's fence floor: fencing tokens up to and including this value are void. The
/// floor is raised when rows may have been rolled back, as in a restore.
fn fence_floor_of(view: &View, key: &IndexKey) -> u64 {
    view.state
        .sections
        .fence_floors
        .floors
        .get(&key.bucket())
        .copied()
        .unwrap_or(0)
}

fn register_bucket<'v>(view: &'v View, name: &str) -> Result<&'v Bucket, NodeError> {
    let bucket = view.value_bucket(name)?;
    if bucket.definition.kind == Kind::Register {
        return Ok(bucket);
    }
    let kind = bucket.definition.kind.name();
    Err(Reason::Invalid
        .because(format!(
            "bucket `{name}` is of kind {kind}; create one with `--kind register`"
        ))
        .into())
}

fn from_json<T: serde::de::DeserializeOwned>(value: &Sibling) -> Result<T, NodeError> {
    let body = value.live_value(0).map_or(&[][..], |(_, body)| &body.0);
    serde_json::from_slice(body).map_err(|error| corrupt(format!("no row of a register: {error}")))
}

fn json_put_action(value: &impl serde::Serialize) -> Action {
    let body = Blob(serde_json::to_vec(value).unwrap_or_default().into());
    put_action("application/json", body)
}

/// Fails once the operation's time budget is spent. This ends the retries on a row that keeps
/// changing.
fn check_retry_budget(started_at: SteadyTime) -> Result<(), NodeError> {
    if SteadyTime::now() < started_at + OPERATION_BUDGET {
        Ok(())
    } else {
        Err(NodeError::Busy)
    }
}

impl Registers {
    pub fn new(runtime: &Runtime, kv: Keys, tasks: Arc<TaskService>) -> Self {
        let programs = Programs::new(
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

    async fn index_key(&self, name: &str, id: &Key) -> Result<IndexKey, NodeError> {
        Ok(IndexKey::new(
            register_bucket(&*self.control.view_with_bucket(name).await?, name)?.id,
            id,
        ))
    }

    async fn read_row(&self, name: &str, id: &Key) -> Result<LoadedRow, NodeError> {
        let key = self.index_key(name, id).await?;
        let value = self.kv.strong().read(&key).await?;
        let view = self.control.view();
        let row = value
            .as_ref()
            .map(from_json)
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
        name: &str,
        current: &LoadedRow,
    ) -> Result<Option<String>, NodeError> {
        let if_match = current.etag.clone().map(|etag| vec![etag]);

        let options = WriteOptions {
            if_absent: if_match.is_none(),
            if_match,
            ..WriteOptions::default()
        };
        let update = self.kv.build_update(
            register_bucket(&current.view, name)?,
            &current.key,
            json_put_action(&current.row),
            options,
        )?;
        match Box::pin(self.kv.write_strong(&current.key, update)).await {
            Err(NodeError::Refused(Refusal::ConditionFailed)) => Ok(None),
            // The fence floor rose during the write, so this row's fencing token is void. It may
            // also duplicate a token whose row was lost, for example in a restore.
            Ok(_) if fence_floor_of(&self.control.view(), &current.key) != current.fence_floor => {
                Ok(None)
            }
            write_result => Ok(Some(write_result?.1)),
        }
    }

    /// Grants an id to a program session, unless another running session holds it. A retry is safe,
    /// because the current holder gets the same fencing token again.
    pub async fn take(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
        session: &ProgramSession,
    ) -> Result<TakeOutcome, NodeError> {
        let started_at = SteadyTime::now();
        let session_id = session.to_string();
        if !caller.may(Need::Data) {
            Box::pin(self.programs.check_session_is_known(session, &session_id)).await?;
        }

        loop {
            let mut current = self.read_row(name, id).await?;
            self.programs
                .enrol(session, &session_id, current.key.bucket())
                .await?;

            let holder = current.row.holder(current.fence_floor);
            if let Some(etag) = current.etag.clone()
                && holder == Some(session_id.as_str())
            {
                // An earlier release by this holder may have timed out and still be in flight.
                // `read_settled` first decides every pending write, so the release cannot take
                // effect after this grant.
                let settled_value = Box::pin(self.kv.strong().read_settled(&current.key)).await?;
                if settled_value.is_some_and(|value| operation::etag(value.dot) == etag) {
                    return Ok(TakeOutcome::Taken {
                        fence: current.row.fence,
                        etag,
                        state: current.row.state(),
                    });
                }

                check_retry_budget(started_at)?;
                continue;
            }

            if let Some(holder) = holder
                && let Some(silent_ms) =
                    Box::pin(self.programs.check_holder_liveness(holder)).await?
            {
                let mut view = self.view_of(id, &current).await;
                if let Some(holder) = &mut view.holder {
                    holder.silent_ms = Some(silent_ms);
                }

                return Ok(TakeOutcome::HeldByOther(Box::new(view)));
            }

            let is_takeover = holder.is_some();
            current.row.take(
                session,
                current.fence_floor,
                self.cluster.earliest_time_ms(),
            );
            if let Some(etag) = self.replace_row(name, &current).await? {
                let mut counts = self.counts.lock();
                counts.takes += 1;
                counts.takeovers += u64::from(is_takeover);

                self.outcome_metrics.add(
                    &Outcome::new(
                        "granted ids",
                        (SeriesKind::Register, name),
                        if is_takeover { "taken_over" } else { "free" },
                    ),
                    1,
                );
                return Ok(TakeOutcome::Taken {
                    fence: current.row.fence,
                    etag,
                    state: current.row.state(),
                });
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Saves state under a fencing token. `if_match` prevents a delayed save by the same holder
    /// from overwriting a newer one. A state with an outdated token is stored for recovery. If
    /// storing it fails, the call fails, so that the program does not discard its copy.
    pub async fn save(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
        fence: u64,
        if_match: &[String],
        state: SavedState,
    ) -> Result<SaveOutcome, NodeError> {
        let started_at = SteadyTime::now();

        loop {
            let mut current = self.read_row(name, id).await?;
            let etag = match current.etag.clone() {
                Some(etag) if current.row.may_save(fence, current.fence_floor) => etag,
                _ => {
                    Box::pin(self.evict_refused_states(&current.key, fence, &state)).await?;
                    let refused_state_name = Box::pin(self.store_refused(
                        &current.key,
                        caller.name.to_string(),
                        fence,
                        &state,
                    ))
                    .await?;

                    let mut counts = self.counts.lock();
                    counts.refused_saves += 1;
                    counts.last_refused_save = Some((name.to_owned(), SteadyTime::now()));
                    return Ok(SaveOutcome::Fenced {
                        fence: current.row.fence,
                        refused_state_name,
                    });
                }
            };
            if !if_match
                .iter()
                .any(|expected_etag| expected_etag == "*" || *expected_etag == etag)
            {
                let is_repeat = current.row.state().as_ref() == Some(&state);
                return Ok(if is_repeat {
                    SaveOutcome::Saved { etag }
                } else {
                    SaveOutcome::EtagMismatch { etag }
                });
            }

            current.row.set_state(Some(&state));
            if let Some(etag) = self.replace_row(name, &current).await? {
                self.counts.lock().saves += 1;
                return Ok(SaveOutcome::Saved { etag });
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Releases an id that is held under the fencing token `fence`. A retry is safe.
    pub async fn release(
        &self,
        name: &str,
        id: &Key,
        fence: u64,
        drops_state: bool,
    ) -> Result<ReleaseOutcome, NodeError> {
        let started_at = SteadyTime::now();

        loop {
            let mut current = self.read_row(name, id).await?;
            let row = &mut current.row;
            if !row.may_save(fence, current.fence_floor) {
                let is_repeat = fence == row.fence
                    && fence > current.fence_floor
                    && !(drops_state && row.size().is_some());
                return Ok(if is_repeat {
                    ReleaseOutcome::Released
                } else {
                    ReleaseOutcome::Fenced { fence: row.fence }
                });
            }

            row.release();
            if drops_state {
                row.set_state(None);
            }

            if self.replace_row(name, &current).await?.is_some() {
                return Ok(ReleaseOutcome::Released);
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Frees an id on behalf of an operator, whichever program holds it.
    pub async fn force_release(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
    ) -> Result<(), NodeError> {
        self.record_audit(caller, "frees an id", name, id).await?;
        let started_at = SteadyTime::now();

        loop {
            let mut current = self.read_row(name, id).await?;
            if current.row.holder(current.fence_floor).is_none() {
                return Ok(());
            }

            current.row.release();
            if self.replace_row(name, &current).await?.is_some() {
                return Ok(());
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Writes the audit entry, which must precede the change. The entry contains only a hash of the
    /// id, because ids may identify people.
    async fn record_audit(
        &self,
        caller: &Caller,
        action_text: &str,
        name: &str,
        id: &Key,
    ) -> Result<(), NodeError> {
        let hash = partition::hash_of(self.index_key(name, id).await?.bucket(), id.as_bytes());
        let description = format!("{action_text} in register `{name}` (id {hash:016x})");
        self.control
            .record_audit(
                caller,
                AuditAction::WriteData.on_resource(ResourceKind::Bucket, name),
                description,
            )
            .await
    }
}
