//! The state machine for a *turn*: one method call or timer run of an app object. An app object is
//! a stateful instance of a class of the app, and is stored as one value, its *row*. The state
//! machine does no I/O: a driver performs each [`TurnStep`] and passes back the result.
//!
//! Several nodes may run turns of the same object at once. No lock is held: only the ETag condition
//! on each write of the row keeps them from overwriting each other.
//!
//! A *put* is a write to a bucket or queue that the object's method requests. A put to a queue
//! enqueues a *job*. Each put is first committed in the row, and then *delivered* (written to its
//! target).
//!
//! 1. Read the row, and deliver the puts that an earlier turn has left in it.
//! 2. Run the method on a copy of the state. The method has no side effects, and returns an
//!    [`ObjectChange`].
//! 3. Write state, timer and puts as one row, conditional on the ETag. After a conflict, begin
//!    again.
//! 4. Deliver the puts, respond, and remove the puts from the row. If this node crashes before the
//!    removal, the row becomes due for a retry, and a timer on another node delivers the puts.
//! 5. If the row has collected enough idempotency (`once`) keys, move them to the object's
//!    [`archive`](super::archive).
//!
//! A call may skip the read in step 1, and start from the local replica's copy of the row, which
//! may be stale. A successful conditional write then proves that the copy was current. If the call
//! writes nothing, a read must confirm the copy before the response is sent.
//!
//! Puts that cannot be delivered stay in the row, as its *backlog*. Calls continue despite a
//! backlog, because a call may be needed to unblock the delivery. But a call that adds puts may be
//! refused; see `check_backlog`.
//!
//! The driver may give up at any step. The call has then had no effect, unless a write succeeded or
//! had an unknown outcome.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::archive::{Archive, ArchiveRef, Maintenance, ROW_CALLS_MAX};
use super::once::{OnceKey, OnceScope, RepeatKind};
use super::row::{BackgroundFailure, CompletedCall, Json, ObjectRow, Put};
use crate::kv::object::{Action, Condition};
use crate::mutant::Mutant;
use crate::queue::id::{RunningJob, Tag};
use ringfort_base::checksum;
use ringfort_base::codec::{self, Blob};

#[cfg(test)]
mod tests;

/// The size limit of an object's undelivered puts, as JSON. Together with the state and the stored
/// results of `once` calls, the puts must fit into one value.
const BACKLOG_BYTES_MAX: usize = 576 << 10;

/// What starts a turn. It is sent between nodes, so variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    /// A method call. `argument` is JSON, and `once` is an idempotency key.
    Call {
        method: String,
        argument: Option<String>,
        once: Option<String>,
    },
    /// The row is due for a timer run, a delivery or the expiry of its `once` keys. The turn checks
    /// the due time again after reading the row.
    Timer,
    /// An operator runs the object's timer method, `wake`, immediately.
    Wake,
}

/// The object's new contents after a method has run, and the method's result.
#[derive(Debug, Default, Deserialize)]
pub struct ObjectChange {
    pub state: Option<Json>,
    pub wake_at: Option<u64>,
    pub alarms: BTreeSet<String>,
    /// The puts that the method has requested.
    #[serde(rename = "out")]
    pub puts: Vec<Put>,
    pub result: Json,
    /// A random value that the driver supplies. It becomes [`ObjectRow::job_id_seed`] if the method
    /// has set a new timer.
    #[serde(skip)]
    pub job_id_seed: Option<Tag>,
    /// The most by which this node's clock may be behind the true time. It is 0 unless the nodes'
    /// clocks disagree. The driver sets this field.
    #[serde(skip)]
    pub clock_uncertainty_ms: u64,
}

/// The I/O that the driver must perform next. The driver passes the result to the matching `on_…`
/// method of [`Turn`].
#[derive(Debug)]
pub enum TurnStep {
    Read,
    /// The response was computed from the local copy of the row. Read the row to confirm that this
    /// copy was current.
    ConfirmRow,
    /// Read the object's archive. [`Turn::row`] holds the expected ETag of the archive. If one
    /// replica has that ETag, no quorum read is needed.
    ReadArchive,
    /// Deliver the puts in [`Turn::row`].
    Deliver,
    /// Run the method on [`Turn::row`], with `wake_at` as the object's current timer.
    Run {
        wake_at: Option<u64>,
    },
    Write(Action, Condition),
    /// Write the object's archive. The driver may skip this step and end the turn, which leaves all
    /// `once` keys in the row. Below cluster data format level 4, it must skip this step.
    WriteArchive(Action, Condition),
    End,
}

/// Why a call has had no effect. It is sent between nodes, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    MethodThrew(String),
    #[error("the object's earlier puts are not delivered yet: {0}")]
    PutsUndelivered(String),
    #[error("the object's state has format {0}, which needs a later version of the app")]
    NewerFormat(u32),
    #[error("the bucket of this class has a value under this id that is no object")]
    Unreadable,
    #[error("there is no such object")]
    NoSuchObject,
    #[error("this `once` key was used with another argument")]
    OnceKeyReused,
}

#[derive(Debug)]
enum TurnPhase {
    /// This turn has not written anything yet.
    Preparing,
    /// Holds a response that is valid only if a read confirms that the local copy of the row was
    /// current.
    Confirming(Result<Json, Refusal>),
    /// The change is being written and its puts delivered. Holds the method's result meanwhile.
    Committing(Json),
    Responded,
    /// The archive is being written. Holds the time of the newest archived call, or `None` if the
    /// archive is being deleted.
    Archiving(Option<u64>),
}

#[derive(Debug)]
pub struct Turn {
    trigger: Trigger,
    /// The schema version of the state, as the running code declares it for this class.
    schema_version: u32,
    row: ObjectRow,
    etag: Option<String>,
    /// The row must be written even if the method changes nothing.
    is_dirty: bool,
    /// The row comes from the local replica, and may be stale or uncommitted.
    is_unconfirmed: bool,
    calling_job: Option<RunningJob>,
    once_scope: Option<OnceScope>,
    /// The object's archive, or `None` until it is read.
    archive: Option<Archive>,
    /// The error with which the delivery of earlier turns' puts failed, if it did.
    delivery_error: Option<String>,
    /// See [`Turn::set_restore_delay`].
    restore_delay_ms: Option<u64>,
    /// The number of puts that this turn has appended to the row.
    new_put_count: usize,
    phase: TurnPhase,
    response: Option<Result<Json, Refusal>>,
}

impl Trigger {
    pub fn method(&self) -> &str {
        if let Self::Call { method, .. } = self {
            method
        } else {
            "wake"
        }
    }
}

impl Turn {
    /// Creates a turn, whose first step is [`TurnStep::Read`].
    pub fn new(trigger: Trigger, schema_version: u32) -> Self {
        Self {
            trigger,
            schema_version,
            row: ObjectRow::default(),
            etag: None,
            is_dirty: false,
            is_unconfirmed: false,
            calling_job: None,
            once_scope: None,
            archive: None,
            delivery_error: None,
            restore_delay_ms: None,
            new_put_count: 0,
            phase: TurnPhase::Preparing,
            response: None,
        }
    }

    /// Sets the queue job that makes this call. `check_backlog` is more lenient with such a call,
    /// to avoid a deadlock: the backlog may be waiting for room in the queue, and there is room
    /// only after the job has finished.
    #[must_use]
    pub fn with_calling_job(self, calling_job: Option<RunningJob>) -> Self {
        Self {
            calling_job,
            ..self
        }
    }

    /// Sets the scope of the call's `once` key, which ties the key to one caller and one argument.
    #[must_use]
    pub fn with_once_scope(self, once_scope: Option<OnceScope>) -> Self {
        Self { once_scope, ..self }
    }

    fn once_key(&self) -> Option<OnceKey> {
        let Trigger::Call {
            method,
            once: Some(once),
            ..
        } = &self.trigger
        else {
            return None;
        };
        Some(OnceKey::new(method, once, self.once_scope))
    }

    pub fn row(&self) -> &ObjectRow {
        &self.row
    }

    /// Takes the response for the caller, once it is ready. The driver calls this before each step.
    pub fn take_response(&mut self) -> Option<Result<Json, Refusal>> {
        self.response.take()
    }

    /// Starts the turn from the local replica's copy of the row. Returns [`TurnStep::Read`] if that
    /// copy cannot be used.
    pub fn start_from_local_row(
        &mut self,
        value_and_etag: Option<(&[u8], String)>,
        now_ms: u64,
    ) -> TurnStep {
        // Only a method call may start from the local row. A timer that looks due in a stale row
        // has often run already.
        if !matches!(self.trigger, Trigger::Call { .. }) {
            return TurnStep::Read;
        }

        let (bytes, etag) = value_and_etag.unzip();
        match bytes.map_or(Some(ObjectRow::default()), ObjectRow::decode) {
            // The local row may be uncommitted, so its puts must not be delivered. Use it only if
            // it has none.
            Some(row) if row.outbox.is_empty() && !row.is_scheduled_too_late(now_ms) => {
                self.row = row
            }
            _ => return TurnStep::Read,
        }
        self.etag = etag;
        self.is_unconfirmed = !Mutant::TrustTheLocalRow.is_on();
        self.run_or_finish(now_ms)
    }

    /// Handles the result of [`TurnStep::Read`] or [`TurnStep::ConfirmRow`]: the stored value with
    /// its ETag, if the key exists.
    pub fn on_read(&mut self, value_and_etag: Option<(&[u8], String)>, now_ms: u64) -> TurnStep {
        let (bytes, etag) = value_and_etag.unzip();
        self.is_unconfirmed = false;
        if let TurnPhase::Confirming(response) =
            std::mem::replace(&mut self.phase, TurnPhase::Preparing)
            && etag == self.etag
        {
            return self.finish(response, now_ms);
        }

        self.is_dirty = false;
        self.archive = None;
        self.delivery_error = None;
        self.restore_delay_ms = None;

        let Some(row) = bytes.map_or(Some(ObjectRow::default()), ObjectRow::decode) else {
            return self.finish(Err(Refusal::Unreadable), now_ms);
        };
        self.row = row;
        self.etag = etag;

        self.is_dirty = self.row.is_scheduled_too_late(now_ms);
        if self.trigger == Trigger::Timer && !self.is_dirty {
            if self.row.due_at_ms.is_none_or(|due| due > now_ms) {
                return self.finish(Ok(Json::default()), now_ms);
            }
            self.is_dirty = true;
        }

        if self.row.outbox.is_empty() {
            self.run_or_finish(now_ms)
        } else {
            TurnStep::Deliver
        }
    }

    /// Whether [`Self::row`] may be stale. The driver may then discard the method's result, and
    /// continue with [`TurnStep::Read`].
    pub fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed
    }

    /// Returns the ETag of [`Self::row`], or `None` if no row is stored.
    pub fn etag(&self) -> Option<&String> {
        self.etag.as_ref()
    }

    /// Whether an earlier turn committed the put at `index`. Delivery skips such a put if someone
    /// else has since written its key. A put of the current turn overwrites its key in any case.
    /// That is linearizable, because the turn has not responded yet.
    pub fn is_put_from_earlier_turn(&self, index: usize) -> bool {
        !matches!(self.phase, TurnPhase::Committing(_))
            || index + self.new_put_count < self.row.outbox.len()
    }

    /// Returns the puts that come before the put at `index` and write the same key.
    pub fn earlier_puts_to_same_key(&self, index: usize) -> impl Iterator<Item = &Put> {
        let put = self.row.outbox.get(index);
        self.row
            .outbox
            .iter()
            .take(index)
            .filter(move |earlier| put.is_some_and(|put| put.has_same_key_as(earlier)))
    }

    /// Whether the response is decided. Any further write only records deliveries or a failure.
    pub fn is_response_decided(&self) -> bool {
        matches!(self.phase, TurnPhase::Responded | TurnPhase::Archiving(_))
    }

    /// Removes the delivered puts at these indexes. Call this before [`Self::on_delivered`].
    /// Otherwise, if only some puts failed, all would be delivered again, and a job could run
    /// twice.
    ///
    /// A delivered put stays in the row while a later put to the same key is undelivered. The later
    /// put's delivery needs it to tell the object's own value from another writer's; see
    /// [`super::put_order`].
    pub fn remove_delivered(&mut self, delivered_indexes: &BTreeSet<usize>) {
        let puts = self.row.outbox.iter().enumerate();
        let undelivered_puts: Vec<_> = puts
            .filter(|(index, put)| !delivered_indexes.contains(index) && put.commit.is_some())
            .collect();
        let is_needed_by_later_put = |put: &Put| {
            undelivered_puts
                .iter()
                .any(|(_, later)| later.has_same_key_as(put))
        };
        let mut removable_indexes = delivered_indexes.clone();
        removable_indexes.retain(|index| {
            self.row
                .outbox
                .get(*index)
                .is_some_and(|put| !is_needed_by_later_put(put))
        });

        let puts = std::mem::take(&mut self.row.outbox).into_iter().enumerate();
        self.row.outbox = puts
            .filter(|(index, _)| !removable_indexes.contains(index))
            .map(|(_, put)| put)
            .collect();
        self.is_dirty |= !removable_indexes.is_empty();
    }

    /// Postpones the next delivery attempt without counting a failure. Calls may add more puts
    /// meanwhile. Pass `Some` only if all remaining puts target buckets that refuse writes during a
    /// restore. Call this before [`Self::on_delivered`].
    pub fn set_restore_delay(&mut self, delay_ms: Option<u64>) {
        self.restore_delay_ms = delay_ms;
    }

    /// Handles the result of [`TurnStep::Deliver`].
    pub fn on_delivered(&mut self, outcome: Result<(), String>, now_ms: u64) -> TurnStep {
        if outcome.is_ok() || Mutant::ClearPutsEarly.is_on() {
            self.row.outbox.clear();
            if self.row.failure.is_some() && self.delivery_error.is_some() {
                self.row.failure = None;
                self.delivery_error = None;
            }
            self.is_dirty = true;
        }

        if let TurnPhase::Committing(result) = &mut self.phase {
            let result = std::mem::take(result);
            return self.finish(Ok(result), now_ms);
        }

        let is_delivery_only = self.trigger == Trigger::Timer
            && self.row.wake_at.is_none_or(|wake_at| wake_at > now_ms);
        match outcome {
            Ok(()) => self.row.failure = None,
            Err(error) if self.restore_delay_ms.is_some() => self.delivery_error = Some(error),
            Err(error) if is_delivery_only || Mutant::BacklogRefusesEveryCall.is_on() => {
                return self.fail(Refusal::PutsUndelivered(error), now_ms);
            }
            Err(error) => self.delivery_error = Some(error),
        }
        self.run_or_finish(now_ms)
    }

    fn needs_archive(&self) -> bool {
        match &self.trigger {
            Trigger::Call { once: Some(_), .. } => {
                self.row.archive.is_some() || self.row.completed_calls.len() + 1 >= ROW_CALLS_MAX
            }
            Trigger::Timer => self.row.archive.is_some() && self.row.state.is_none(),
            Trigger::Call { once: None, .. } | Trigger::Wake => false,
        }
    }

    /// Handles the result of [`TurnStep::ReadArchive`]: the stored value with its ETag, if the key
    /// exists.
    pub fn on_archive_read(
        &mut self,
        value_and_etag: Option<(Blob, String)>,
        now_ms: u64,
    ) -> TurnStep {
        self.archive = Some(Archive::new(value_and_etag));
        self.run_or_finish(now_ms)
    }

    /// Returns the response to a repeated call, or `None` if the object has no earlier call with
    /// this `once` key.
    fn deduplicated_response(&self, now_ms: u64) -> Option<Result<Json, Refusal>> {
        let once_key = self.once_key()?;
        if Mutant::IgnoreIdempotencyKey.is_on() {
            return None;
        }

        let match_in_row = self
            .row
            .completed_calls
            .iter()
            .find_map(|call| Some((once_key.compare(&call.once_key)?, call)));
        let earlier_call = match match_in_row {
            Some((repeat_kind, call)) => Ok((repeat_kind, call.result.clone())),
            None => self
                .archive
                .as_ref()?
                .find(&self.row, &once_key, now_ms)
                .transpose()?,
        };

        Some(match earlier_call {
            Ok((RepeatKind::SameArgument, result)) => Ok(result),
            Ok((RepeatKind::OtherArgument, _)) => Err(Refusal::OnceKeyReused),
            Err(_) => Err(Refusal::Unreadable),
        })
    }

    /// Returns the next step: reading the archive if it is still needed, or else running the
    /// method. Finishes the turn instead if the call is a repeat, no timer is due, or the method
    /// cannot run.
    fn run_or_finish(&mut self, now_ms: u64) -> TurnStep {
        if self.archive.is_none() && self.needs_archive() {
            return TurnStep::ReadArchive;
        }
        if let Some(response) = self.deduplicated_response(now_ms) {
            return self.finish(response, now_ms);
        }

        let object_exists = self.row.state.is_some();
        match self.trigger {
            Trigger::Timer if self.row.wake_at.is_none_or(|wake_at| wake_at > now_ms) => {
                self.finish(Ok(Json::default()), now_ms)
            }
            Trigger::Wake if !object_exists => self.fail(Refusal::NoSuchObject, now_ms),
            _ if object_exists && self.row.schema_version > self.schema_version => {
                self.fail(Refusal::NewerFormat(self.row.schema_version), now_ms)
            }
            Trigger::Call { .. } => TurnStep::Run {
                wake_at: self.row.wake_at,
            },
            Trigger::Timer | Trigger::Wake => TurnStep::Run { wake_at: None },
        }
    }

    /// Handles the result of [`TurnStep::Run`]: the method's change, or the error that it threw.
    pub fn on_method_result(
        &mut self,
        outcome: Result<ObjectChange, String>,
        now_ms: u64,
    ) -> TurnStep {
        let ObjectChange {
            state,
            mut wake_at,
            mut alarms,
            mut puts,
            result,
            job_id_seed,
            clock_uncertainty_ms,
        } = match outcome {
            Ok(change) => change,
            Err(error) => return self.fail(Refusal::MethodThrew(error), now_ms),
        };
        if state.is_none() {
            wake_at = None;
            alarms.clear();
        }

        if let Err(refusal) = self.check_backlog(&puts) {
            return self.fail(refusal, now_ms);
        }
        if self.restore_delay_ms.is_none()
            && let Some(error) = self.delivery_error.clone()
        {
            self.record_timer_failure(&Refusal::PutsUndelivered(error), now_ms);
        }

        let once_key = self.once_key().map(|key| key.stored_form);
        let old_row = &mut self.row;
        let is_call = matches!(self.trigger, Trigger::Call { .. });
        let is_unchanged = state.as_ref().map(|json| (json.get(), self.schema_version))
            == old_row
                .state
                .as_ref()
                .map(|json| (json.get(), old_row.schema_version))
            && (wake_at, &alarms) == (old_row.wake_at, &old_row.alarms);
        if is_call && is_unchanged && puts.is_empty() && once_key.is_none() {
            return self.finish(Ok(result), now_ms);
        }

        let mut completed_calls = std::mem::take(&mut old_row.completed_calls);
        completed_calls.extend(once_key.map(|once_key| CompletedCall {
            once_key,
            completed_at_ms: now_ms.saturating_add(clock_uncertainty_ms),
            result: result.clone(),
        }));

        let keeps_timer = is_call && wake_at == old_row.wake_at;
        let old_failure = old_row.failure.take();
        let failure = if keeps_timer || self.delivery_error.is_some() {
            old_failure
        } else {
            None
        };

        // A timer run derives both the idempotency keys of its jobs and the next seed from the
        // stored seed. So a timer run that is repeated after a restore produces the same keys and
        // seed.
        let job_id_seed = match old_row.job_id_seed.zip(old_row.wake_at) {
            Some((old_seed, _)) if keeps_timer => Some(old_seed),
            Some((old_seed, fired_at)) if self.trigger == Trigger::Timer => {
                derive_job_keys(&mut puts, &format!("{} {fired_at}", old_seed.0));
                Some(Tag(checksum::sha256_u64(&[&old_seed.0.to_le_bytes()])))
            }
            _ => job_id_seed,
        };

        self.new_put_count = puts.len();
        puts.splice(..0, old_row.outbox.drain(..));
        let job_id_seed = wake_at.and(job_id_seed);
        let archive = old_row.archive.take();
        self.row = ObjectRow {
            due_at_ms: old_row.due_at_ms,
            alarms,
            schema_version: self.schema_version,
            state,
            wake_at,
            job_id_seed,
            outbox: puts,
            completed_calls,
            archive,
            failure,
        };

        self.response = Mutant::AnswerBeforeTheCommit
            .is_on()
            .then(|| Ok(result.clone()));
        self.phase = TurnPhase::Committing(result);
        self.write_row(now_ms)
    }

    /// Checks whether `new_puts` may be added to the backlog of undelivered puts, if there is one.
    fn check_backlog(&self, new_puts: &[Put]) -> Result<(), Refusal> {
        let Some(error) = &self.delivery_error else {
            return Ok(());
        };
        if new_puts.is_empty() {
            return Ok(());
        }

        let undelivered_puts = &self.row.outbox;
        let backlog_bytes =
            serde_json::to_vec(&(undelivered_puts, new_puts)).map_or(usize::MAX, |json| json.len());
        let waits_behind_backlog = |put: &Put| {
            undelivered_puts.iter().any(|earlier| {
                earlier.bucket == put.bucket && earlier.job_group() == put.job_group()
            })
        };
        let may_block_delivery = |job: &RunningJob| {
            undelivered_puts.iter().any(|put| {
                job.blocks_group(&put.bucket, put.job_group())
                    || job.queue.as_ref() == Some(&put.bucket)
            })
        };

        match &self.calling_job {
            Some(job) if may_block_delivery(job) && backlog_bytes <= BACKLOG_BYTES_MAX => Ok(()),
            // The backlog is full, and drains only when jobs in the calling job's queue finish.
            // `PutsUndelivered` could make this job retry forever, so return `MethodThrew`, which
            // counts as a failure of the job.
            Some(job) if may_block_delivery(job) => Err(Refusal::MethodThrew(
                "the jobs of this queue enqueue more jobs into it than the object can keep"
                    .to_owned(),
            )),
            // Other jobs, and any caller during a restore, may freely fill half of the backlog.
            // That leaves room for jobs of the target queues, which must finish for it to drain.
            Some(_) if backlog_bytes <= BACKLOG_BYTES_MAX / 2 => Ok(()),
            None if backlog_bytes <= BACKLOG_BYTES_MAX / 2 && self.restore_delay_ms.is_some() => {
                Ok(())
            }
            // Otherwise no new put may have the same bucket and job group as an undelivered put.
            _ if backlog_bytes <= BACKLOG_BYTES_MAX
                && !new_puts.iter().any(waits_behind_backlog) =>
            {
                Ok(())
            }
            _ => Err(Refusal::PutsUndelivered(error.clone())),
        }
    }

    /// Handles a successful [`TurnStep::Write`].
    pub fn on_row_written(&mut self, etag: String, now_ms: u64) -> TurnStep {
        self.etag = Some(etag);
        self.is_unconfirmed = false;

        let TurnPhase::Committing(result) = &mut self.phase else {
            return self.maintain_archive(now_ms);
        };
        if self.new_put_count > 0 {
            return TurnStep::Deliver;
        }
        let result = std::mem::take(result);
        self.finish(Ok(result), now_ms)
    }

    /// Updates the archive if needed, as the last step of a turn that has written its row.
    fn maintain_archive(&mut self, now_ms: u64) -> TurnStep {
        let Some(archive) = self.archive.take() else {
            return TurnStep::End;
        };

        match archive.plan_maintenance(&self.row, now_ms) {
            // `Err` means that the archive is unreadable. Such an archive is never overwritten, and
            // calls that need it are refused.
            Ok(Maintenance::None) | Err(_) => TurnStep::End,
            Ok(Maintenance::DropReference) => {
                self.row.archive = None;
                self.write_row(now_ms)
            }
            Ok(Maintenance::Write {
                action,
                condition,
                newest_ms,
            }) => {
                self.phase = TurnPhase::Archiving(newest_ms);
                TurnStep::WriteArchive(action, condition)
            }
        }
    }

    /// Handles a successful [`TurnStep::WriteArchive`].
    pub fn on_archive_written(&mut self, etag: String, now_ms: u64) -> TurnStep {
        let TurnPhase::Archiving(newest_ms) = self.phase else {
            return TurnStep::End;
        };
        self.row.archive = newest_ms.map(|newest_call_ms| ArchiveRef {
            etag,
            newest_call_ms,
        });
        if self.row.archive.is_some() {
            self.row.completed_calls.clear();
        }
        self.write_row(now_ms)
    }

    /// Handles a write whose condition failed. The turn restarts, unless its response is already
    /// decided.
    pub fn on_conflict(&mut self) -> TurnStep {
        if self.is_response_decided() {
            return TurnStep::End;
        }
        self.phase = TurnPhase::Preparing;
        TurnStep::Read
    }

    fn fail(&mut self, refusal: Refusal, now_ms: u64) -> TurnStep {
        self.record_timer_failure(&refusal, now_ms);
        self.finish(Err(refusal), now_ms)
    }

    fn record_timer_failure(&mut self, refusal: &Refusal, now_ms: u64) {
        if self.trigger == Trigger::Timer {
            let failure_count = self
                .row
                .failure
                .as_ref()
                .map_or(1, |failure| failure.failure_count.saturating_add(1));
            self.row.failure = Some(BackgroundFailure {
                failed_at_ms: now_ms,
                failure_count,
                error: refusal.to_string(),
            });
            if self.row.wake_at.is_some() && Mutant::LoseAFailedTimer.is_on() {
                self.row.wake_at = None;
            }
        }
    }

    fn finish(&mut self, response: Result<Json, Refusal>, now_ms: u64) -> TurnStep {
        if self.is_unconfirmed {
            self.phase = TurnPhase::Confirming(response);
            return TurnStep::ConfirmRow;
        }

        self.response = Some(response);
        match std::mem::replace(&mut self.phase, TurnPhase::Responded) {
            _ if self.is_dirty => self.write_row(now_ms),
            TurnPhase::Committing(_) => self.maintain_archive(now_ms),
            TurnPhase::Preparing
            | TurnPhase::Confirming(_)
            | TurnPhase::Responded
            | TurnPhase::Archiving(_) => TurnStep::End,
        }
    }

    fn write_row(&mut self, now_ms: u64) -> TurnStep {
        self.is_dirty = false;
        let previous_due_ms = self.row.due_at_ms;
        self.row.prune_and_reschedule(now_ms, self.restore_delay_ms);

        // While there is a backlog, only a timer turn may postpone the due time. Without this rule,
        // frequent calls could postpone the timer turn forever. Only a timer turn counts delivery
        // failures, so `REPEATED_FAILURE_ALARM` would never be raised.
        if let Some(old_due_ms) = previous_due_ms
            && self.delivery_error.is_some()
            && self.trigger != Trigger::Timer
        {
            self.row.due_at_ms = self.row.due_at_ms.min(Some(old_due_ms.max(now_ms)));
        }

        let to_put_action = |body: Vec<u8>| Action::Put {
            content_type: "application/json".to_owned(),
            body: Blob(body.into()),
            ttl_ms: None,
        };
        let condition = match &self.etag {
            _ if Mutant::CommitWithoutTheETag.is_on() => Condition::None,
            Some(etag) => Condition::MatchesEtag(vec![etag.clone()]),
            None => Condition::Absent,
        };
        TurnStep::Write(
            self.row.encode().map_or(Action::Delete, to_put_action),
            condition,
        )
    }
}

/// Derives each job's idempotency key from `origin`, which must uniquely identify the turn, and
/// from the job's content. A turn that is repeated after a restore thus reuses a job's id only if
/// the content is the same. This matters because workers drop a job whose id they have already
/// seen.
pub fn derive_job_keys(puts: &mut [Put], origin: &str) {
    for (index, put) in puts
        .iter_mut()
        .enumerate()
        .filter(|(_, put)| put.job_options.is_some())
    {
        let prefix = format!("{origin} {index} {}\n", put.bucket);
        put.key = codec::hex(&checksum::sha256_16(&[
            prefix.as_bytes(),
            put.value_text().as_bytes(),
        ]));
    }
}
