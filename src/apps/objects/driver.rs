//! Performs the I/O for a [`Turn`], the state machine of one method call or timer run of a stored
//! object. A stored object is an instance of one of the app's JavaScript classes, whose state is
//! kept in one row. A turn reads that row, runs the method, and writes the row.
//!
//! A turn's "puts" are the method's writes to other buckets and queues. They are committed in the
//! row, and delivered afterwards.

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

use ringfort_base::{pulse, rng};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::oneshot;

use super::delivery::{DamagedPut, content_type_and_body};
use super::{Objects, ResolvedObject, TOTAL_INPUT_BYTES_MAX, busy_error, unavailable_error};
use crate::call::{CallError, CallOutcome, Work};
use ringfort_engine::wire::{CALL_TIMEOUT, truncate};
use ringfort_features::queues::UNCHARGED_ROW_BYTES;
use ringfort_kv::requests::WriteOptions;
use ringfort_proto::app::call::{CallOutput, ObjectCall, ObjectError, ObjectResponse};
use ringfort_proto::app::row::{ObjectRow, Put};
use ringfort_proto::app::turn::{ObjectChange, Refusal, Trigger, Turn, TurnStep, derive_job_keys};
use ringfort_proto::cluster::time::ClusterTime;
use ringfort_proto::kv::object::{Action, Condition, Sibling, Update, apply};
use ringfort_proto::paxos::operation::etag;
use ringfort_proto::queue::id::{JobId, RunningJob, Tag};
use ringfort_proto::queue::options::InvalidJobOption;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::share::WRITE_OVERHEAD_BYTES;

/// If the object's bucket has a change log, a written row counts against the calling device's write
/// quota only beyond this size. The device has already been charged about as much for the request
/// itself.
const LOGGED_ROW_UNCHARGED_BYTES: usize = 512;
/// The size limit of a method's output ([`ObjectChange`]). An output of this size still fits into
/// one stored value, together with the last sixteen call results, which the row keeps to
/// deduplicate retries. Ringfort's own JavaScript code in the engine process enforces lower limits.
const CHANGE_BYTES_MAX: usize = 800 << 10;
/// While the nodes' clocks disagree by more than this, a method that reads the time (`me.now`) is
/// refused.
const CLOCK_UNCERTAINTY_MS_MAX: u64 = 5 * 60_000;

/// The input of a method call, which is sent as JSON to `prelude/object.js` in the engine process
/// (the child process that runs the app's code).
#[derive(Serialize)]
struct MethodInput<'i> {
    class: &'i str,
    id: &'i str,
    method: &'i str,
    #[serde(skip_serializing_if = "Option::is_none")]
    argument: Option<&'i RawValue>,
    /// Whether the call has an idempotency key.
    is_once: bool,
    /// The time in milliseconds, or `None` if the nodes' clocks disagree too much.
    now: Option<u64>,
    /// The format version of `state`.
    format: u32,
    state: Option<&'i RawValue>,
    /// When the object's timer fires, in milliseconds.
    wake_at: Option<u64>,
    alarms: &'i BTreeSet<String>,
}

/// Why a method that has run produced no change to commit.
#[derive(Debug, thiserror::Error)]
enum MethodError {
    /// The method threw an error or exceeded a limit. `message` comes from the engine process.
    #[error("{message}")]
    Threw { message: String },
    #[error("it could not reach its data during a restore")]
    BlockedByRestore,
    #[error("{class}.{method} left a change that cannot be stored")]
    InvalidChange { class: String, method: String },
    #[error(transparent)]
    DamagedPut(#[from] DamagedPut),
    #[error("me.enqueue: {0}")]
    InvalidJob(#[from] InvalidJobOption),
    #[error(transparent)]
    NoRandomness(io::Error),
}

fn row_and_etag(value: Option<&Sibling>) -> Option<(&[u8], String)> {
    value.and_then(|sibling| Some((&*sibling.live_value(0)?.1.0, etag(sibling.dot))))
}

fn put_quota_bytes(put: &Put) -> usize {
    WRITE_OVERHEAD_BYTES + put.key.len() + put.value_text().len()
}

/// Gives each enqueued job an idempotency key, so that a repeated delivery enqueues it only once.
/// Also validates the jobs, because a job that its queue would reject must fail the call before the
/// commit.
fn prepare_enqueued_jobs(
    mut change: ObjectChange,
    call: &ObjectCall,
    device: Option<Tag>,
    now_ms: u64,
) -> Result<ObjectChange, MethodError> {
    for Put {
        key, value, job, ..
    } in &mut change.out
    {
        let Some(options) = job else { continue };
        let (content_type, body) = content_type_and_body(value)?;
        options.since = Some(now_ms);
        options.device = device;
        options.build_job(content_type, &body)?;
        *key = format!("{:032x}", rng::u128().map_err(MethodError::NoRandomness)?);
    }

    // If the call's idempotency key (`once`) is the id of the calling job, replace the random keys
    // with keys derived from that id. Each retry of the calling job then enqueues its jobs under
    // the same keys. Other idempotency keys are unsuitable for this, because they may be reused for
    // a new call.
    if let Trigger::Call {
        method,
        once: Some(once),
        ..
    } = &call.trigger
        && call.once_scope.is_none()
        && JobId::parse(once).is_some()
    {
        derive_job_keys(
            &mut change.out,
            &serde_json::json!([call.class, call.id, method, once]).to_string(),
        );
    }
    Ok(change)
}

/// Records which buckets and queues a method writes to, for the diagnostics.
fn record_puts(object: &ResolvedObject, export: &str, change: &Result<ObjectChange, MethodError>) {
    if let (Ok(change), Some(version)) = (change, &object.running_app.version) {
        for put in &change.out {
            version.record_put(export, &put.bucket);
        }
    }
}

/// Records, for the diagnostics, that a call repeated an idempotency key and got the saved result
/// without running its method.
fn record_deduplicated_call(object: &ResolvedObject, call: &ObjectCall) {
    if let (
        Trigger::Call {
            method,
            once: Some(_),
            ..
        },
        Some(version),
    ) = (&call.trigger, &object.running_app.version)
    {
        version.record_repeated_call(&format!("{}.{method}", call.class));
    }
}

impl Objects {
    pub(super) async fn run_turn(
        &self,
        call: &ObjectCall,
        job: Option<RunningJob>,
        received_at: Instant,
        reply: oneshot::Sender<ObjectResponse>,
    ) {
        let mut reply = Some(reply);
        let mut respond = |response: ObjectResponse| {
            if let Err(ObjectError::Refused(Refusal::MethodThrew(error))) = &response {
                self.host
                    .object_stats
                    .record_failure(call, error, self.cluster.earliest_time_ms());
            }
            if let Some(reply) = reply.take() {
                let _ignored_if_caller_left = reply.send(response);
            }
        };

        if let Err(error) = self
            .run_turn_steps(call, job, received_at, &mut respond)
            .await
        {
            respond(Err(error));
        }
    }

    async fn run_turn_steps(
        &self,
        call: &ObjectCall,
        job: Option<RunningJob>,
        received_at: Instant,
        respond: &mut impl FnMut(ObjectResponse),
    ) -> Result<(), ObjectError> {
        let object = self.resolve(&call.class, &call.id)?;
        self.cluster
            .wait_for_time()
            .await
            .map_err(unavailable_error)?;

        let now_ms = || self.cluster.earliest_time_ms();
        let mut turn = Turn::new(call.trigger.clone(), object.format_version)
            .with_calling_job(job)
            .with_once_scope(call.once_scope);
        let mut step = self.first_step(&object, &mut turn);
        let mut quota_bytes = 0;
        let mut prefetched_row = None;
        let mut has_method_run = false;
        loop {
            has_method_run |= matches!(step, TurnStep::Run { .. });
            if let Some(result) = turn.take_response() {
                if result.is_ok() && !has_method_run {
                    record_deduplicated_call(&object, call);
                }
                respond(
                    result
                        .map(|json| CallOutput {
                            result: json.get().to_owned(),
                            written_bytes: quota_bytes,
                        })
                        .map_err(ObjectError::Refused),
                );
            }
            if let TurnStep::Write(Action::Put { body, .. }, _) = &step {
                quota_bytes += self.row_quota_bytes(&object, turn.row(), body.0.len());
            }

            step = match step {
                TurnStep::End => return Ok(()),
                TurnStep::Read if received_at.elapsed() > CALL_TIMEOUT => {
                    return Err(unavailable_error("the call timed out"));
                }
                TurnStep::Read | TurnStep::Confirm => {
                    let value = match prefetched_row.take() {
                        Some(value) => value,
                        None => self.read_row(&object, call).await?,
                    };
                    turn.on_read(row_and_etag(value.as_ref()), now_ms())
                }
                TurnStep::ReadArchive => {
                    turn.on_archive_read(self.read_archive(&object, turn.row()).await?, now_ms())
                }
                TurnStep::WriteArchive(action, condition) => {
                    let Some(etag) = Box::pin(self.write_archive(&object, action, condition)).await
                    else {
                        return Ok(());
                    };
                    turn.on_archive_written(etag, now_ms())
                }
                TurnStep::Run { wake_at } => {
                    let Some(outcome) = self
                        .run_method(&object, call, &turn, wake_at, &mut prefetched_row)
                        .await?
                    else {
                        step = TurnStep::Read;
                        continue;
                    };
                    // The method has had no effect yet, so the call can still be dropped if the
                    // caller may have given up on it. The row's write condition does not prevent
                    // such a late commit, because the caller's later calls may have left the row
                    // unchanged.
                    if self.has_stalled_since_arrival(call, received_at) {
                        return Err(unavailable_error("its machine was frozen"));
                    }

                    quota_bytes = match &outcome {
                        Ok(change) => self.call_quota_bytes(call, &change.out).await,
                        Err(_) => 0,
                    };
                    turn.on_method_result(outcome.map_err(|error| error.to_string()), now_ms())
                }
                TurnStep::Deliver => {
                    let (delivered, outcome) = Box::pin(self.deliver_all(&object, &turn)).await;
                    turn.remove_delivered(&delivered);
                    turn.set_restore_delay(self.restore_retry_delay_ms(&turn.row().out));
                    turn.on_delivered(outcome.map_err(|error| error.to_string()), now_ms())
                }
                TurnStep::Write(action, condition) => match self
                    .write_row(&object, &turn, action, condition)
                    .await
                {
                    Ok(etag) => turn.on_written(etag, now_ms()),
                    Err(NodeError::Refused(apply::Refusal::ConditionFailed)) => turn.on_conflict(),
                    Err(error) => return Err(self.map_write_error(error)),
                },
            };
        }
    }

    /// Whether this process has stalled since the call arrived. The caller may then have timed out
    /// and made later calls on another node, in which case this call must not commit.
    fn has_stalled_since_arrival(&self, call: &ObjectCall, received_at: Instant) -> bool {
        call.trigger != Trigger::Timer
            && !pulse::last_pause_within(received_at.elapsed()).is_zero()
            && self.control.state().members.len() > 1
    }

    fn map_write_error(&self, error: NodeError) -> ObjectError {
        if matches!(
            error,
            NodeError::DiskFull { .. } | NodeError::NoFiles { .. } | NodeError::FilesGone
        ) {
            ObjectError::DiskFull
        } else if matches!(error, NodeError::ChangeLogFull) {
            ObjectError::LogFull
        } else if matches!(
            error,
            NodeError::TooFewOwners { .. }
                | NodeError::Busy
                | NodeError::OutboxFull
                | NodeError::Refused(_)
        ) {
            unavailable_error(error)
        } else {
            ObjectError::OutcomeUnknown
        }
    }

    async fn read_row(
        &self,
        object: &ResolvedObject,
        call: &ObjectCall,
    ) -> Result<Option<Sibling>, ObjectError> {
        let result = match call.trigger {
            Trigger::Timer => self.kv.strong().read(&object.key).await,
            // This read also completes or aborts all pending Paxos writes of the row. An earlier
            // call may have timed out with its write still pending, and the caller may now be
            // undoing that call. The pending write must not take effect later, even if this call
            // writes nothing.
            Trigger::Call { .. } | Trigger::Wake => {
                self.kv.strong().read_settled_as_writer(&object.key).await
            }
        };
        result.map_err(unavailable_error)
    }

    fn first_step(&self, object: &ResolvedObject, turn: &mut Turn) -> TurnStep {
        match self.kv.strong().read_local(&object.key) {
            // Start speculatively from the local replica's row: if that row is stale, the
            // conditional write fails and the turn starts again. Do not speculate if the change log
            // is full. The write would be refused before its condition is checked, so the call
            // would fail even if the current row needs no write.
            Some(value) if self.kv.check_log_room_for_key(&object.key).is_ok() => turn
                .start_from_local_row(
                    row_and_etag(value.as_ref()),
                    self.cluster.earliest_time_ms(),
                ),
            _ => TurnStep::Read,
        }
    }

    /// Returns the bytes that are charged to a device's write quota for writing an object's row. A
    /// bucket with a change log costs more, because the log keeps every version of the row.
    fn row_quota_bytes(&self, object: &ResolvedObject, row: &ObjectRow, row_bytes: usize) -> u64 {
        if row_bytes <= LOGGED_ROW_UNCHARGED_BYTES {
            return 0;
        }
        let uncharged_bytes = if self
            .control
            .view()
            .change_log_of(object.key.bucket())
            .is_some()
        {
            LOGGED_ROW_UNCHARGED_BYTES
        } else {
            // The call results that the row stores to deduplicate retries are not charged, because
            // the app has no control over their size.
            UNCHARGED_ROW_BYTES + row.dedup_bytes()
        };
        row_bytes.saturating_sub(uncharged_bytes) as u64
    }

    /// Returns the bytes that are charged to a device's write quota for a method's puts. An
    /// enqueued job can cost extra, because enqueuing rewrites the row that stores all jobs of its
    /// group (a sequence of jobs that run in order).
    async fn call_quota_bytes(&self, call: &ObjectCall, puts: &[Put]) -> u64 {
        let charges_for_job_groups =
            call.sender.is_some() && matches!(call.trigger, Trigger::Call { .. } | Trigger::Wake);
        let mut bytes = 0;
        for put in puts {
            bytes += put_quota_bytes(put);
            if charges_for_job_groups && let Some(group) = put.job_group() {
                // An unavailable queue must not fail the call, because the job can wait in the
                // object's row.
                bytes += Box::pin(self.job_queues.chargeable_row_bytes(&put.bucket, group))
                    .await
                    .unwrap_or(0);
            }
        }
        bytes as u64
    }

    /// Runs the method in an engine process. The outer error means that the method could not be
    /// run, and the inner error is a failure of the app's code. `None` means that the method must
    /// run again after the row has been read.
    async fn run_method(
        &self,
        object: &ResolvedObject,
        call: &ObjectCall,
        turn: &Turn,
        wake_at: Option<u64>,
        prefetched_row: &mut Option<Option<Sibling>>,
    ) -> Result<Option<Result<ObjectChange, MethodError>>, ObjectError> {
        let row = turn.row();
        let ObjectCall {
            class,
            id,
            trigger,
            sender,
            ..
        } = call;
        let method = trigger.method();
        let export = format!("{class}.{method}");
        let method_exists = object
            .running_app
            .version
            .as_ref()
            .and_then(|version| version.method_names.get())
            .is_some_and(|methods| methods.contains(&export));

        let time = self.cluster.time_or_own();
        let mut input = MethodInput {
            class,
            id,
            method,
            argument: None,
            is_once: false,
            now: (time.uncertainty_ms <= CLOCK_UNCERTAINTY_MS_MAX).then_some(time.latest_ms()),
            format: row.format,
            state: row.state.as_deref(),
            wake_at,
            alarms: &row.alarms,
        };

        match trigger {
            Trigger::Timer => self.host.object_stats.record_fired_timer(
                row.due
                    .map_or(0, |scheduled_ms| time.now_ms.saturating_sub(scheduled_ms)),
            ),
            Trigger::Wake if method_exists => {}
            Trigger::Call { argument, once, .. } if method_exists && method != "wake" => {
                input.argument = argument
                    .as_deref()
                    .map(serde_json::from_str)
                    .transpose()
                    .map_err(unavailable_error)?;
                input.is_once = once.is_some();
            }
            Trigger::Wake | Trigger::Call { .. } => {
                let method = truncate(method, 64).escape_debug();
                return Err(ObjectError::NotFound(format!(
                    "class `{class}` has no method `{method}` that can be called"
                )));
            }
        }

        let input_bytes: usize = [input.state, input.argument]
            .iter()
            .flatten()
            .map(|json| json.get().len())
            .sum();
        let _permits = self
            .input_byte_permits
            .acquire_many(
                input_bytes
                    .min(TOTAL_INPUT_BYTES_MAX)
                    .try_into()
                    .unwrap_or(0),
            )
            .await;

        let run_once = || {
            let work = Work::Method {
                export: export.clone(),
                input: serde_json::to_string(&input).unwrap_or_default(),
                is_speculative: turn.is_unconfirmed(),
            };
            let queued = object.running_app.enqueue(work, *sender);
            async { queued?.await }
        };

        // Retry once if the process died, because a method has no effect until its change is
        // committed.
        let outcome = match run_once().await {
            Err(CallError::Interrupted) => run_once().await,
            outcome => outcome,
        };

        let outcome = self
            .confirm_failure(object, call, turn, outcome, prefetched_row)
            .await?;

        let change = self.interpret_outcome(call, outcome, &input, time)?;
        if let Some(change) = &change {
            record_puts(object, &export, change);
        }
        Ok(change)
    }

    /// If the method failed while it ran speculatively on the local replica's row, reads the
    /// current row. The failure counts only if both rows are the same version; otherwise the method
    /// must run again. Stores the row that was read in `prefetched_row` for the next step.
    async fn confirm_failure(
        &self,
        object: &ResolvedObject,
        call: &ObjectCall,
        turn: &Turn,
        outcome: CallOutcome,
        prefetched_row: &mut Option<Option<Sibling>>,
    ) -> Result<CallOutcome, ObjectError> {
        let Err(CallError::SpeculativeFailure(failure)) = outcome else {
            return Ok(outcome);
        };
        let value = prefetched_row.insert(Box::pin(self.read_row(object, call)).await?);
        let is_current = value.as_ref().map(|value| etag(value.dot)).as_ref() == turn.etag();

        Ok(Err(match &object.running_app.version {
            Some(version) if is_current => version.confirm_failure(*failure),
            _ => CallError::Deferred,
        }))
    }

    /// Converts the engine's outcome of a method into the result of [`Self::run_method`].
    fn interpret_outcome(
        &self,
        call: &ObjectCall,
        outcome: CallOutcome,
        input: &MethodInput<'_>,
        time: ClusterTime,
    ) -> Result<Option<Result<ObjectChange, MethodError>>, ObjectError> {
        let result = match outcome.map(http::Response::into_body) {
            Err(CallError::Deferred | CallError::SpeculativeFailure(_)) => return Ok(None),
            Ok(json) => self.parse_change(call, &json, time),
            Err(CallError::NestedRequestFailed { .. }) if input.now.is_none() => {
                Err(unavailable_error(NodeError::ClockDisputed))
            }
            Err(CallError::CodeFailed(message)) => Ok(Err(MethodError::Threw { message })),
            // The timer could not reach a bucket that is being restored. Record this as a failure
            // in the row, so that the timer is retried with a back-off. Otherwise it would fire
            // again at once and starve other timers.
            Err(CallError::NestedRequestFailed { status: 503 })
                if call.trigger == Trigger::Timer && self.control.state().has_closed_buckets() =>
            {
                Ok(Err(MethodError::BlockedByRestore))
            }
            Err(CallError::DeviceBanned | CallError::NestedRequestFailed { status: 429 }) => {
                Err(ObjectError::DeviceBanned)
            }
            Err(CallError::NoApp | CallError::NotRunning) => Err(ObjectError::NotRunning),
            Err(CallError::Busy | CallError::Refused(_)) => Err(busy_error()),
            Err(CallError::NestedRequestFailed { .. }) => {
                Err(unavailable_error("the method could not reach its data"))
            }
            Err(CallError::Interrupted | CallError::OutcomeUnknown) => {
                Err(unavailable_error("the app's process ended"))
            }
        };
        result.map(Some)
    }

    /// Parses a method's output, and prepares the jobs that it enqueues. The inner error means that
    /// the output is invalid. The outer error means that the nodes' clocks disagree too much to
    /// measure a job's TTL.
    fn parse_change(
        &self,
        call: &ObjectCall,
        json: &[u8],
        time: ClusterTime,
    ) -> Result<Result<ObjectChange, MethodError>, ObjectError> {
        let change = if json.len() <= CHANGE_BYTES_MAX {
            serde_json::from_slice(json).ok()
        } else {
            None
        };
        let change = change.ok_or_else(|| MethodError::InvalidChange {
            class: call.class.clone(),
            method: call.trigger.method().to_owned(),
        });

        // Enqueued jobs are attributed to the calling device. A timer has no such device: its
        // `sender` identifies the object itself.
        let device = match call.trigger {
            Trigger::Call { .. } | Trigger::Wake => call.sender.map(Tag),
            Trigger::Timer => None,
        };
        let mut change = match change
            .and_then(|change| prepare_enqueued_jobs(change, call, device, time.latest_ms()))
        {
            Ok(change) => change,
            Err(error) => return Ok(Err(error)),
        };

        if change
            .out
            .iter()
            .filter_map(|put| put.job.as_ref()?.ttl)
            .any(|ttl_ms| !time.can_measure_ttl(ttl_ms))
        {
            return Err(unavailable_error(NodeError::ClockDisputed));
        }

        self.timestamp_puts(&mut change.out);
        if change.wake_at.is_some() {
            change.seed = Some(Tag(random_u64()));
        }
        Ok(Ok(ObjectChange {
            doubt_ms: time.uncertainty_ms,
            ..change
        }))
    }

    /// Writes the object's row, and returns its new ETag.
    async fn write_row(
        &self,
        object: &ResolvedObject,
        turn: &Turn,
        action: Action,
        condition: Condition,
    ) -> Result<String, NodeError> {
        let view = self.control.view();
        let update = self.kv.build_update(
            view.value_bucket(&object.bucket)?,
            &object.key,
            action,
            WriteOptions::default(),
        )?;

        // A full change log may block only the write that precedes the response. The write after
        // the response removes the delivered puts from the row. If that write were blocked, the
        // puts would be delivered again and again.
        if !turn.is_response_decided() {
            self.kv.check_log_room_for_key(&object.key)?;
        }

        let update = Update {
            condition,
            ..update
        };
        let (_, etag) = self
            .kv
            .write_strong_despite_a_full_log(&object.key, update)
            .await?;
        Ok(etag)
    }
}
