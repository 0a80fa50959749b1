//! The register service: programs take, save and release ids. [`ringfort_proto::register`] explains
//! why only one can save.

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
use ringfort_proto::tasks::program::Life;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::outcomes::{Outcome, Outcomes};

pub use refused::RefusedView;
pub use ringfort_proto::register::Stored;
pub use view::{IdFilter, IdView, ProgramRef};

pub struct Registers {
    control: Arc<Control>,
    outcomes: Arc<Outcomes>,
    cluster: Arc<Cluster>,
    keys: Keys,
    programs: Programs,
    counts: Mutex<RegisterCounts>,
}

/// The counters of all registers on this node since its process started.
#[derive(Debug, Clone, Default)]
pub struct RegisterCounts {
    pub takes: u64,
    /// The number of takes of an id that its holder had not released.
    pub takeovers: u64,
    pub saves: u64,
    pub refused: u64,
    /// The number of refused states that newer ones of the same id evicted.
    pub dropped: u64,
    /// The register of the last refused save, and its time by the steady clock.
    pub last_refused: Option<(String, SteadyTime)>,
}

#[derive(Debug)]
pub enum TakeOutcome {
    Taken {
        fence: u64,
        etag: String,
        state: Option<Stored>,
    },
    Held(Box<IdView>),
}

#[derive(Debug)]
pub enum SaveOutcome {
    Saved {
        etag: String,
    },
    /// The save used an old fence. `fence` is the current one, and `kept` is the name under which
    /// the refused state is stored.
    Fenced {
        fence: u64,
        kept: String,
    },
    /// The fence is current, but another save came in between. `etag` is the current ETag.
    Changed {
        etag: String,
    },
}

#[derive(Debug)]
pub enum ReleaseOutcome {
    Done,
    Fenced { fence: u64 },
}

/// The row of an id, with what is needed to replace it conditionally.
struct FoundRow {
    /// The view is taken after the read, so that its fence floor is at least as new as the row.
    view: Arc<View>,
    key: IndexKey,
    floor: u64,
    /// The ETag of the row, or `None` if the id has no row yet.
    etag: Option<String>,
    row: RegisterRow,
}

/// Returns the register's fence floor. Fences up to the floor are void.
fn floor_of(view: &View, key: &IndexKey) -> u64 {
    view.state
        .sections
        .fences
        .floors
        .get(&key.bucket())
        .copied()
        .unwrap_or(0)
}

fn register_bucket<'v>(view: &'v View, name: &str) -> Result<&'v Bucket, NodeError> {
    let bucket = view.named(name)?;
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
    let body = value.live(0).map_or(&[][..], |(_, body)| &body.0);
    serde_json::from_slice(body).map_err(|error| corrupt(format!("no row of a register: {error}")))
}

fn json_put_action(value: &impl serde::Serialize) -> Action {
    let body = Blob(serde_json::to_vec(value).unwrap_or_default().into());
    put_action("application/json", body)
}

/// Fails once the operation's time is used up, which ends the retries on a row that keeps changing.
fn check_retry_budget(started_at: SteadyTime) -> Result<(), NodeError> {
    if SteadyTime::now() < started_at + OPERATION_BUDGET {
        Ok(())
    } else {
        Err(NodeError::Busy)
    }
}

impl Registers {
    pub fn new(runtime: &Runtime, keys: Keys, tasks: Arc<TaskService>) -> Self {
        let programs = Programs::new(
            Arc::clone(&runtime.control),
            tasks,
            runtime.cluster.who.name.clone(),
        );
        Self {
            control: runtime.control.clone(),
            outcomes: runtime.outcomes.clone(),
            cluster: runtime.cluster.clone(),
            keys,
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

    async fn find(&self, name: &str, id: &Key) -> Result<FoundRow, NodeError> {
        let key = self.index_key(name, id).await?;
        let value = self.keys.strong().read(&key).await?;
        let view = self.control.view();
        let row = value
            .as_ref()
            .map(from_json)
            .transpose()?
            .unwrap_or_default();
        Ok(FoundRow {
            floor: floor_of(&view, &key),
            view,
            key,
            etag: value.map(|value| operation::etag(value.dot)),
            row,
        })
    }

    /// Stores the row and returns its ETag. Returns `None` if the row or the fence floor has
    /// changed since the read.
    async fn replace(&self, name: &str, found: &FoundRow) -> Result<Option<String>, NodeError> {
        let if_match = found.etag.clone().map(|etag| vec![etag]);

        let options = WriteOptions {
            if_absent: if_match.is_none(),
            if_match,
            ..WriteOptions::default()
        };
        let update = self.keys.update_of(
            register_bucket(&found.view, name)?,
            &found.key,
            json_put_action(&found.row),
            options,
        )?;
        match Box::pin(self.keys.write_strong(&found.key, update)).await {
            Err(NodeError::Refused(Refusal::ConditionFailed)) => Ok(None),
            // A new floor voids the fence of this row, and a lost row may have had the same fence.
            Ok(_) if floor_of(&self.control.view(), &found.key) != found.floor => Ok(None),
            written => Ok(Some(written?.1)),
        }
    }

    /// Gives an id to a program session, unless another running session holds it. A retry is safe,
    /// because the holder gets the same fence.
    pub async fn take(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
        session: &Life,
    ) -> Result<TakeOutcome, NodeError> {
        let started_at = SteadyTime::now();
        let session_id = session.to_string();
        if !caller.may(Need::Data) {
            Box::pin(self.programs.check_is_known(session, &session_id)).await?;
        }

        loop {
            let mut found = self.find(name, id).await?;
            self.programs
                .enrol(session, &session_id, found.key.bucket())
                .await?;

            let holder = found.row.holder(found.floor);
            if let Some(etag) = found.etag.clone()
                && holder == Some(session_id.as_str())
            {
                // A release of this holder may have timed out, and must not take effect after this
                // grant.
                let settled = Box::pin(self.keys.strong().read_settled(&found.key)).await?;
                if settled.is_some_and(|value| operation::etag(value.dot) == etag) {
                    return Ok(TakeOutcome::Taken {
                        fence: found.row.fence,
                        etag,
                        state: found.row.state(),
                    });
                }

                check_retry_budget(started_at)?;
                continue;
            }

            if let Some(holder) = holder
                && let Some(silent_ms) = Box::pin(self.programs.challenge(holder)).await?
            {
                let mut view = self.view_of(id, &found).await;
                if let Some(holder) = &mut view.holder {
                    holder.silent_ms = Some(silent_ms);
                }

                return Ok(TakeOutcome::Held(Box::new(view)));
            }

            let is_takeover = holder.is_some();
            found.row.take(session, found.floor, self.cluster.time_ms());
            if let Some(etag) = self.replace(name, &found).await? {
                let mut counts = self.counts.lock();
                counts.takes += 1;
                counts.takeovers += u64::from(is_takeover);

                self.outcomes.add(
                    &Outcome::new(
                        "granted ids",
                        ("register", name),
                        if is_takeover { "taken_over" } else { "free" },
                    ),
                    1,
                );
                return Ok(TakeOutcome::Taken {
                    fence: found.row.fence,
                    etag,
                    state: found.row.state(),
                });
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Saves under a fence. `if_match` keeps a delayed save of the same holder from replacing a
    /// newer one. Fails if a refused state cannot be kept, so that the program keeps it.
    pub async fn save(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
        fence: u64,
        if_match: &[String],
        state: Stored,
    ) -> Result<SaveOutcome, NodeError> {
        let started_at = SteadyTime::now();

        loop {
            let mut found = self.find(name, id).await?;
            let etag = match found.etag.clone() {
                Some(etag) if found.row.may_save(fence, found.floor) => etag,
                _ => {
                    Box::pin(self.drop_oldest_refused(&found.key, fence, &state)).await?;
                    let kept = Box::pin(self.store_refused(
                        &found.key,
                        caller.name.to_string(),
                        fence,
                        &state,
                    ))
                    .await?;

                    let mut counts = self.counts.lock();
                    counts.refused += 1;
                    counts.last_refused = Some((name.to_owned(), SteadyTime::now()));
                    return Ok(SaveOutcome::Fenced {
                        fence: found.row.fence,
                        kept,
                    });
                }
            };
            if !if_match.iter().any(|named| named == "*" || *named == etag) {
                let is_repeat = found.row.state().as_ref() == Some(&state);
                return Ok(if is_repeat {
                    SaveOutcome::Saved { etag }
                } else {
                    SaveOutcome::Changed { etag }
                });
            }

            found.row.set_state(Some(&state));
            if let Some(etag) = self.replace(name, &found).await? {
                self.counts.lock().saves += 1;
                return Ok(SaveOutcome::Saved { etag });
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Releases an id that is held under `fence`. A retry is safe.
    pub async fn release(
        &self,
        name: &str,
        id: &Key,
        fence: u64,
        drops_state: bool,
    ) -> Result<ReleaseOutcome, NodeError> {
        let started_at = SteadyTime::now();

        loop {
            let mut found = self.find(name, id).await?;
            let row = &mut found.row;
            if !row.may_save(fence, found.floor) {
                let is_repeat = fence == row.fence
                    && fence > found.floor
                    && !(drops_state && row.size().is_some());
                return Ok(if is_repeat {
                    ReleaseOutcome::Done
                } else {
                    ReleaseOutcome::Fenced { fence: row.fence }
                });
            }

            row.free();
            if drops_state {
                row.set_state(None);
            }

            if self.replace(name, &found).await?.is_some() {
                return Ok(ReleaseOutcome::Done);
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Frees an id on behalf of an operator, whichever program holds it.
    pub async fn free(&self, caller: &Caller, name: &str, id: &Key) -> Result<(), NodeError> {
        self.audit(caller, "frees an id", name, id).await?;
        let started_at = SteadyTime::now();

        loop {
            let mut found = self.find(name, id).await?;
            if found.row.holder(found.floor).is_none() {
                return Ok(());
            }

            found.row.free();
            if self.replace(name, &found).await?.is_some() {
                return Ok(());
            }

            check_retry_budget(started_at)?;
        }
    }

    /// Writes the audit entry, which must precede the change. The entry names the id by its hash,
    /// because ids may identify people.
    async fn audit(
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
                AuditAction::WriteData.on(ResourceKind::Bucket, name),
                description,
            )
            .await
    }
}
