//! The state machine for a turn, which is one method call or timer run of an app object. The object
//! is stored as one value, its row. The state machine does no I/O: a driver performs each
//! [`TurnStep`] and passes back the result. Any node may run a turn, and several may do so at once.
//! Only the conditional write on the ETag of the object's row prevents them from overwriting each
//! other. A put is a write to a bucket or queue that the object's method requests. It is first
//! committed in the row, and then delivered to its target.
//!
//! 1. Read the row, and deliver the puts that an earlier turn has left in it.
//! 2. Run the method on a copy of the state. Its only effect is the [`ObjectChange`] that it
//!    returns.
//! 3. Write state, timer and puts as one row, conditional on the ETag. After a conflict, begin
//!    again.
//! 4. Deliver the puts, respond, and remove the puts from the row. If this node dies first, a timer
//!    on another node delivers them when the row's `due` time is reached.
//! 5. If the row has collected enough idempotency (`once`) keys, move them to the object's
//!    [`archive`](super::archive).
//!
//! Instead of step 1, a call may begin with the row in the local replica. The write's condition
//! then proves that the row was current. If the call writes nothing, a read must confirm the row
//! before the response.
//!
//! Puts that cannot be delivered stay in the row. The object then refuses only calls whose puts
//! would wait behind them, because any other call may be needed to unblock the delivery.
//!
//! The driver may give up at any step. The call has then had no effect, unless a write has
//! succeeded or its outcome is unknown.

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
    /// A node has found that the row's `due` time has been reached. The turn checks this again
    /// after reading the row.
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
    pub out: Vec<Put>,
    pub result: Json,
    /// A random [`ObjectRow::seed`] from the driver, in case the method has set a new timer.
    #[serde(skip)]
    pub seed: Option<Tag>,
    /// How far the local clock may be behind the true time while the nodes' clocks disagree. The
    /// driver sets it.
    #[serde(skip)]
    pub doubt_ms: u64,
}

/// The I/O that the driver must perform next. The driver passes the result to the matching `on_…`
/// method of [`Turn`].
#[derive(Debug)]
pub enum TurnStep {
    Read,
    /// Like [`Self::Read`], but to confirm that the local copy of the row, on which the response is
    /// based, was current.
    Confirm,
    /// Read the object's archive. No quorum is needed if a replica has the ETag that [`Turn::row`]
    /// refers to.
    ReadArchive,
    /// Deliver the puts in [`Turn::row`].
    Deliver,
    /// Run the method on [`Turn::row`], with `wake_at` as the object's current timer.
    Run {
        wake_at: Option<u64>,
    },
    Write(Action, Condition),
    /// Write the object's archive. The driver may end the turn instead, and must do so while the
    /// cluster's data format level is below 4. All `once` keys then stay in the row.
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
    /// The archive is being written. Holds the time of its newest call, or `None` for its deletion.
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
    /// Why the puts of earlier turns are still in the row.
    delivery_error: Option<String>,
    /// See [`Turn::set_restore_delay`].
    restore_pause_ms: Option<u64>,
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
            restore_pause_ms: None,
            new_put_count: 0,
            phase: TurnPhase::Preparing,
            response: None,
        }
    }

    /// Sets the queue job that makes this call. Such a call may add puts even while earlier puts
    /// are undelivered, because those may be waiting for room in this job's group, which the job
    /// frees by finishing.
    #[must_use]
    pub fn with_calling_job(self, calling_job: Option<RunningJob>) -> Self {
        Self {
            calling_job,
            ..self
        }
    }

    /// Binds the call's `once` key to its caller and its argument.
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

    /// Starts the turn from the row in the local replica instead of with [`TurnStep::Read`], if
    /// that is safe.
    pub fn start_from_local_row(
        &mut self,
        stored: Option<(&[u8], String)>,
        now_ms: u64,
    ) -> TurnStep {
        // Only a method call may start from the local row. A timer often appears due only because
        // the local replica lags, so running the timer's method would be wasted work.
        if !matches!(self.trigger, Trigger::Call { .. }) {
            return TurnStep::Read;
        }

        let (bytes, etag) = stored.unzip();
        match bytes.map_or(Some(ObjectRow::default()), ObjectRow::decode) {
            // The local row may be uncommitted, so its puts must not be delivered. Use it only if
            // it has none.
            Some(row) if row.out.is_empty() && !row.is_scheduled_too_late(now_ms) => self.row = row,
            _ => return TurnStep::Read,
        }
        self.etag = etag;
        self.is_unconfirmed = !Mutant::TrustTheLocalRow.is_on();
        self.run_or_finish(now_ms)
    }

    /// Handles the result of [`TurnStep::Read`] or [`TurnStep::Confirm`]: the stored value with its
    /// ETag, if the key exists.
    pub fn on_read(&mut self, stored: Option<(&[u8], String)>, now_ms: u64) -> TurnStep {
        let (bytes, etag) = stored.unzip();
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
        self.restore_pause_ms = None;

        let Some(row) = bytes.map_or(Some(ObjectRow::default()), ObjectRow::decode) else {
            return self.finish(Err(Refusal::Unreadable), now_ms);
        };
        self.row = row;
        self.etag = etag;

        self.is_dirty = self.row.is_scheduled_too_late(now_ms);
        if self.trigger == Trigger::Timer && !self.is_dirty {
            if self.row.due.is_none_or(|due| due > now_ms) {
                return self.finish(Ok(Json::default()), now_ms);
            }
            self.is_dirty = true;
        }

        if self.row.out.is_empty() {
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

    /// Returns the ETag of [`Self::row`], if the object exists.
    pub fn etag(&self) -> Option<&String> {
        self.etag.as_ref()
    }

    /// Whether the put at this index was committed by an earlier turn, so that a newer write may
    /// have superseded it. This turn's own puts cannot be superseded: the turn has not responded
    /// yet, so they count as newer than any other write.
    pub fn is_put_from_earlier_turn(&self, index: usize) -> bool {
        !matches!(self.phase, TurnPhase::Committing(_))
            || index + self.new_put_count < self.row.out.len()
    }

    /// Returns the puts that come before the put at `index` and write the same key.
    pub fn earlier_puts_to_same_key(&self, index: usize) -> impl Iterator<Item = &Put> {
        let put = self.row.out.get(index);
        self.row
            .out
            .iter()
            .take(index)
            .filter(move |earlier| put.is_some_and(|put| put.has_same_key_as(earlier)))
    }

    /// Whether the response is decided. Any further write only records deliveries or a failure.
    pub fn is_response_decided(&self) -> bool {
        matches!(self.phase, TurnPhase::Responded | TurnPhase::Archiving(_))
    }

    /// Removes the delivered puts at these indexes. Call this before [`Self::on_delivered`], so
    /// that they are not delivered again after a partial failure, which could run a job twice.
    ///
    /// A delivered put stays in the row while a later put for the same key is waiting, because the
    /// later put must recognize the value that the earlier one wrote; see [`super::put_order`].
    pub fn remove_delivered(&mut self, indexes: &BTreeSet<usize>) {
        let puts = self.row.out.iter().enumerate();
        let waiting_puts: Vec<_> = puts
            .filter(|(index, put)| !indexes.contains(index) && put.committed.is_some())
            .collect();
        let is_needed = |put: &Put| {
            waiting_puts
                .iter()
                .any(|(_, later)| later.has_same_key_as(put))
        };
        let mut removable_indexes = indexes.clone();
        removable_indexes
            .retain(|index| self.row.out.get(*index).is_some_and(|put| !is_needed(put)));

        let puts = std::mem::take(&mut self.row.out).into_iter().enumerate();
        self.row.out = puts
            .filter(|(index, _)| !removable_indexes.contains(index))
            .map(|(_, put)| put)
            .collect();
        self.is_dirty |= !removable_indexes.is_empty();
    }

    /// Sets the retry delay if all remaining puts are for buckets that refuse writes because a
    /// restore is filling them. Call this before [`Self::on_delivered`]. Such a wait is not a
    /// failure of the object, and further puts may be queued meanwhile.
    pub fn set_restore_delay(&mut self, pause_ms: Option<u64>) {
        self.restore_pause_ms = pause_ms;
    }

    /// Handles the result of [`TurnStep::Deliver`].
    pub fn on_delivered(&mut self, outcome: Result<(), String>, now_ms: u64) -> TurnStep {
        if outcome.is_ok() || Mutant::ClearPutsEarly.is_on() {
            self.row.out.clear();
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

        let is_delivery_only =
            self.trigger == Trigger::Timer && self.row.wake_at.is_none_or(|at| at > now_ms);
        match outcome {
            Ok(()) => self.row.failure = None,
            Err(error) if self.restore_pause_ms.is_some() => self.delivery_error = Some(error),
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
                self.row.archive.is_some() || self.row.done.len() + 1 >= ROW_CALLS_MAX
            }
            Trigger::Timer => self.row.archive.is_some() && self.row.state.is_none(),
            Trigger::Call { once: None, .. } | Trigger::Wake => false,
        }
    }

    /// Handles the result of [`TurnStep::ReadArchive`]: the stored value with its ETag, if the key
    /// exists.
    pub fn on_archive_read(&mut self, stored: Option<(Blob, String)>, now_ms: u64) -> TurnStep {
        self.archive = Some(Archive::new(stored));
        self.run_or_finish(now_ms)
    }

    /// Returns the response to a repeated call, or `None` if the object has no earlier call with
    /// this `once` key.
    fn response_to_repeat(&self, now_ms: u64) -> Option<Result<Json, Refusal>> {
        let once = self.once_key()?;
        if Mutant::ForgetAOnceKey.is_on() {
            return None;
        }

        let in_row = self
            .row
            .done
            .iter()
            .find_map(|call| Some((once.compare(&call.once)?, call)));
        let earlier_call = match in_row {
            Some((repeat, call)) => Ok((repeat, call.result.clone())),
            None => self
                .archive
                .as_ref()?
                .find(&self.row, &once, now_ms)
                .transpose()?,
        };

        Some(match earlier_call {
            Ok((RepeatKind::SameArgument, result)) => Ok(result),
            Ok((RepeatKind::OtherArgument, _)) => Err(Refusal::OnceKeyReused),
            Err(_) => Err(Refusal::Unreadable),
        })
    }

    /// Returns the step that runs the method. Finishes the turn instead if the call is a repeat, no
    /// timer is due, or the method cannot run.
    fn run_or_finish(&mut self, now_ms: u64) -> TurnStep {
        if self.archive.is_none() && self.needs_archive() {
            return TurnStep::ReadArchive;
        }
        if let Some(response) = self.response_to_repeat(now_ms) {
            return self.finish(response, now_ms);
        }

        let exists = self.row.state.is_some();
        match self.trigger {
            Trigger::Timer if self.row.wake_at.is_none_or(|at| at > now_ms) => {
                self.finish(Ok(Json::default()), now_ms)
            }
            Trigger::Wake if !exists => self.fail(Refusal::NoSuchObject, now_ms),
            _ if exists && self.row.format > self.schema_version => {
                self.fail(Refusal::NewerFormat(self.row.format), now_ms)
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
            mut out,
            result,
            seed,
            doubt_ms,
        } = match outcome {
            Ok(change) => change,
            Err(error) => return self.fail(Refusal::MethodThrew(error), now_ms),
        };
        if state.is_none() {
            wake_at = None;
            alarms.clear();
        }

        if let Err(refusal) = self.check_backlog(&out) {
            return self.fail(refusal, now_ms);
        }
        if self.restore_pause_ms.is_none()
            && let Some(error) = self.delivery_error.clone()
        {
            self.record_timer_failure(&Refusal::PutsUndelivered(error), now_ms);
        }

        let once = self.once_key().map(|once| once.stored_form);
        let old_row = &mut self.row;
        let is_call = matches!(self.trigger, Trigger::Call { .. });
        let is_unchanged = state.as_ref().map(|json| (json.get(), self.schema_version))
            == old_row
                .state
                .as_ref()
                .map(|json| (json.get(), old_row.format))
            && (wake_at, &alarms) == (old_row.wake_at, &old_row.alarms);
        if is_call && is_unchanged && out.is_empty() && once.is_none() {
            return self.finish(Ok(result), now_ms);
        }

        let mut done = std::mem::take(&mut old_row.done);
        done.extend(once.map(|once| CompletedCall {
            once,
            at: now_ms.saturating_add(doubt_ms),
            result: result.clone(),
        }));

        let keeps_timer = is_call && wake_at == old_row.wake_at;
        let old_failure = old_row.failure.take();
        let failure = if keeps_timer || self.delivery_error.is_some() {
            old_failure
        } else {
            None
        };

        // A timer run derives its job keys and the next seed from the stored seed, so that it
        // derives the same values if it is repeated after a restore.
        let seed = match old_row.seed.zip(old_row.wake_at) {
            Some((old_seed, _)) if keeps_timer => Some(old_seed),
            Some((old_seed, at)) if self.trigger == Trigger::Timer => {
                derive_job_keys(&mut out, &format!("{} {at}", old_seed.0));
                Some(Tag(checksum::sha256_u64(&[&old_seed.0.to_le_bytes()])))
            }
            _ => seed,
        };

        self.new_put_count = out.len();
        out.splice(..0, old_row.out.drain(..));
        let seed = wake_at.and(seed);
        let archive = old_row.archive.take();
        self.row = ObjectRow {
            due: old_row.due,
            alarms,
            format: self.schema_version,
            state,
            wake_at,
            seed,
            out,
            done,
            archive,
            failure,
        };

        self.response = Mutant::AnswerBeforeTheCommit
            .is_on()
            .then(|| Ok(result.clone()));
        self.phase = TurnPhase::Committing(result);
        self.write(now_ms)
    }

    /// Checks whether `new_puts` may be added while earlier ones cannot be delivered.
    fn check_backlog(&self, new_puts: &[Put]) -> Result<(), Refusal> {
        let Some(error) = &self.delivery_error else {
            return Ok(());
        };
        if new_puts.is_empty() {
            return Ok(());
        }

        let waiting_puts = &self.row.out;
        let bytes =
            serde_json::to_vec(&(waiting_puts, new_puts)).map_or(usize::MAX, |json| json.len());
        let must_wait = |put: &Put| {
            waiting_puts.iter().any(|earlier| {
                earlier.bucket == put.bucket && earlier.job_group() == put.job_group()
            })
        };
        let is_in_same_queue = |job: &RunningJob| {
            waiting_puts.iter().any(|put| {
                job.blocks_group(&put.bucket, put.job_group())
                    || job.queue.as_ref() == Some(&put.bucket)
            })
        };

        match &self.calling_job {
            Some(job) if is_in_same_queue(job) && bytes <= BACKLOG_BYTES_MAX => Ok(()),
            // The job might wait forever for its own queue to drain, so report the refusal as the
            // job's own failure.
            Some(job) if is_in_same_queue(job) => Err(Refusal::MethodThrew(
                "the jobs of this queue enqueue more jobs into it than the object can keep"
                    .to_owned(),
            )),
            // Other callers may fill only half of the limit. The rest is reserved for the jobs
            // whose completion lets the backlog drain.
            Some(_) if bytes <= BACKLOG_BYTES_MAX / 2 => Ok(()),
            None if bytes <= BACKLOG_BYTES_MAX / 2 && self.restore_pause_ms.is_some() => Ok(()),
            _ if bytes <= BACKLOG_BYTES_MAX && !new_puts.iter().any(must_wait) => Ok(()),
            _ => Err(Refusal::PutsUndelivered(error.clone())),
        }
    }

    /// Handles a successful [`TurnStep::Write`].
    pub fn on_written(&mut self, etag: String, now_ms: u64) -> TurnStep {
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
            // An unreadable archive is never overwritten. Calls that need it are refused.
            Ok(Maintenance::None) | Err(_) => TurnStep::End,
            Ok(Maintenance::DropReference) => {
                self.row.archive = None;
                self.write(now_ms)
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
        self.row.archive = newest_ms.map(|at| ArchiveRef { etag, at });
        if self.row.archive.is_some() {
            self.row.done.clear();
        }
        self.write(now_ms)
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
            let tries = self
                .row
                .failure
                .as_ref()
                .map_or(1, |last| last.tries.saturating_add(1));
            self.row.failure = Some(BackgroundFailure {
                at: now_ms,
                tries,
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
            return TurnStep::Confirm;
        }

        self.response = Some(response);
        match std::mem::replace(&mut self.phase, TurnPhase::Responded) {
            _ if self.is_dirty => self.write(now_ms),
            TurnPhase::Committing(_) => self.maintain_archive(now_ms),
            TurnPhase::Preparing
            | TurnPhase::Confirming(_)
            | TurnPhase::Responded
            | TurnPhase::Archiving(_) => TurnStep::End,
        }
    }

    fn write(&mut self, now_ms: u64) -> TurnStep {
        self.is_dirty = false;
        let due_before = self.row.due;
        self.row.prune_and_reschedule(now_ms, self.restore_pause_ms);

        // A steady stream of calls must not postpone the timer that raises the alarm about
        // undelivered puts.
        if let Some(due) = due_before
            && self.delivery_error.is_some()
            && self.trigger != Trigger::Timer
        {
            self.row.due = self.row.due.min(Some(due.max(now_ms)));
        }

        let put_action = |body: Vec<u8>| Action::Put {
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
            self.row.encode().map_or(Action::Delete, put_action),
            condition,
        )
    }
}

/// Derives each job's idempotency key from a unique `origin`, so that the jobs get the same ids if
/// the turn is repeated after a restore. The content is hashed too, because a worker would drop a
/// different job whose id it has already seen.
pub fn derive_job_keys(puts: &mut [Put], origin: &str) {
    for (index, put) in puts
        .iter_mut()
        .enumerate()
        .filter(|(_, put)| put.job.is_some())
    {
        let prefix = format!("{origin} {index} {}\n", put.bucket);
        put.key = codec::hex(&checksum::sha256_16(&[
            prefix.as_bytes(),
            put.value_text().as_bytes(),
        ]));
    }
}
