//! Performs the I/O for a [`Turn`], the state machine of one method call or timer run of a stored
//! object. A stored object is an instance of one of the app's JavaScript classes, and its state is
//! stored in one row. A turn reads that row, runs the method, and writes the row.
//!
//! A turn's "puts" are the method's writes to other buckets and queues. They are first committed in
//! the row, and delivered to their targets afterwards.
//!
//! The row's bucket may have a change log, which records every write for consumers. A full change
//! log can make a row write fail.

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

/// How many bytes of each row write are exempt from the calling device's write quota, if the row's
/// bucket has a change log. The device has already been charged about this much for the request
/// itself.
const LOGGED_ROW_UNCHARGED_BYTES: usize = 512;
/// The size limit of a method's output ([`ObjectChange`]). The output and the last sixteen call
/// results must together fit into the object's row, which is one stored value. This limit is only a
/// safety net: Ringfort's JavaScript wrapper around the method enforces lower ones.
const CHANGE_BYTES_MAX: usize = 800 << 10;
/// If the nodes' clocks disagree by more than this, a method fails when it reads the time
/// (`me.now`).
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
    #[serde(rename = "is_once")]
    has_idempotency_key: bool,
    /// The Unix time in milliseconds, or `None` if the nodes' clocks disagree too much.
    #[serde(rename = "now")]
    now_ms: Option<u64>,
    /// The format version of `state`.
    #[serde(rename = "format")]
    format_version: u32,
    state: Option<&'i RawValue>,
    /// When the object's timer fires, in Unix milliseconds.
    #[serde(rename = "wake_at")]
    wake_at_ms: Option<u64>,
    alarms: &'i BTreeSet<String>,
}

/// Why a method's run produced no change to commit.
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

fn row_and_etag(stored_row: Option<&Sibling>) -> Option<(&[u8], String)> {
    stored_row.and_then(|sibling| Some((&*sibling.live_value(0)?.1.0, etag(sibling.dot))))
}

fn put_quota_bytes(put: &Put) -> usize {
    WRITE_OVERHEAD_BYTES + put.key.len() + put.value_text().len()
}

/// Assigns an idempotency key to each job that the method has enqueued, so that a repeated delivery
/// enqueues it only once. Also validates the jobs: an invalid job must fail the call before the
/// commit, not at its delivery.
fn prepare_enqueued_jobs(
    mut change: ObjectChange,
    call: &ObjectCall,
    device_tag: Option<Tag>,
    now_ms: u64,
) -> Result<ObjectChange, MethodError> {
    for Put {
        key,
        value,
        job_options,
        ..
    } in &mut change.puts
    {
        let Some(job_options) = job_options else {
            continue;
        };
        let (content_type, body) = content_type_and_body(value)?;
        job_options.enqueued_ms = Some(now_ms);
        job_options.device = device_tag;
        job_options.build_job(content_type, &body)?;
        *key = format!("{:032x}", rng::u128().map_err(MethodError::NoRandomness)?);
    }

    // If the call's idempotency key is the id of the calling job, replace the random keys with keys
    // derived from that id. Each retry of the calling job then enqueues its jobs under the same
    // keys.
    //
    // Do not derive keys from any other idempotency key. A new call may reuse such a key later, and
    // its jobs would be dropped as duplicates.
    if let Trigger::Call {
        method,
        once: Some(idempotency_key),
        ..
    } = &call.trigger
        && call.once_scope.is_none()
        && JobId::parse(idempotency_key).is_some()
    {
        derive_job_keys(
            &mut change.puts,
            &serde_json::json!([call.class, call.id, method, idempotency_key]).to_string(),
        );
    }
    Ok(change)
}

/// Records which buckets and queues a method writes to, for the diagnostics. `qualified_method` has
/// the form `Class.method`.
fn record_puts(
    object: &ResolvedObject,
    qualified_method: &str,
    change: &Result<ObjectChange, MethodError>,
) {
    if let (Ok(change), Some(version)) = (change, &object.running_app.version) {
        for put in &change.puts {
            version.record_put(qualified_method, &put.bucket);
        }
    }
}

/// Records a deduplicated call for the diagnostics. Such a call repeated an idempotency key, so it
/// received the saved result and its method did not run.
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
        version.record_duplicate_call(&format!("{}.{method}", call.class));
    }
}

impl Objects {
    pub(super) async fn run_turn(
        &self,
        call: &ObjectCall,
        calling_job: Option<RunningJob>,
        received_at: Instant,
        reply_sender: oneshot::Sender<ObjectResponse>,
    ) {
        let mut reply_sender = Some(reply_sender);
        let mut respond = |response: ObjectResponse| {
            if let Err(ObjectError::Refused(Refusal::MethodThrew(error))) = &response {
                self.host
                    .object_stats
                    .record_failure(call, error, self.cluster.earliest_time_ms());
            }
            if let Some(reply_sender) = reply_sender.take() {
                let _ignored_if_caller_left = reply_sender.send(response);
            }
        };

        if let Err(error) = self
            .run_turn_steps(call, calling_job, received_at, &mut respond)
            .await
        {
            respond(Err(error));
        }
    }

    async fn run_turn_steps(
        &self,
        call: &ObjectCall,
        calling_job: Option<RunningJob>,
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
            .with_calling_job(calling_job)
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
                TurnStep::Read | TurnStep::ConfirmRow => {
                    let stored_row = match prefetched_row.take() {
                        Some(stored_row) => stored_row,
                        None => self.read_row(&object, call).await?,
                    };
                    turn.on_read(row_and_etag(stored_row.as_ref()), now_ms())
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
                TurnStep::Run {
                    wake_at: wake_at_ms,
                } => {
                    let Some(outcome) = self
                        .run_method(&object, call, &turn, wake_at_ms, &mut prefetched_row)
                        .await?
                    else {
                        step = TurnStep::Read;
                        continue;
                    };
                    // If this process was paused, later calls may have run on another node. Fail
                    // this call, so that it cannot commit after them. The conditional write alone
                    // would not prevent that, because those calls may have left the row unchanged.
                    if self.was_paused_since_arrival(call, received_at) {
                        return Err(unavailable_error("its machine was frozen"));
                    }

                    quota_bytes = match &outcome {
                        Ok(change) => self.outbox_quota_bytes(call, &change.puts).await,
                        Err(_) => 0,
                    };
                    turn.on_method_result(outcome.map_err(|error| error.to_string()), now_ms())
                }
                TurnStep::Deliver => {
                    let (delivered_indexes, outcome) =
                        Box::pin(self.deliver_all(&object, &turn)).await;
                    turn.remove_delivered(&delivered_indexes);
                    turn.set_restore_delay(self.restore_retry_delay_ms(&turn.row().outbox));
                    turn.on_delivered(outcome.map_err(|error| error.to_string()), now_ms())
                }
                TurnStep::Write(action, condition) => match self
                    .write_row(&object, &turn, action, condition)
                    .await
                {
                    Ok(etag) => turn.on_row_written(etag, now_ms()),
                    Err(NodeError::Refused(apply::Refusal::ConditionFailed)) => turn.on_conflict(),
                    Err(error) => return Err(self.map_write_error(error)),
                },
            };
        }
    }

    /// Whether this process was paused after the call arrived. The caller may then have timed out
    /// and sent later calls to another node. Always false for a timer, and in a single-node
    /// cluster.
    fn was_paused_since_arrival(&self, call: &ObjectCall, received_at: Instant) -> bool {
        call.trigger != Trigger::Timer
            && !pulse::last_pause_within(received_at.elapsed()).is_zero()
            && self.control.state().members.len() > 1
    }

    fn map_write_error(&self, error: NodeError) -> ObjectError {
        if matches!(
            error,
            NodeError::DiskFull { .. } | NodeError::OutOfInodes { .. } | NodeError::FilesGone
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
            // This read also completes or aborts all pending Paxos writes to the row. Without that,
            // the pending write of a timed-out call could override a later call. For example, a
            // call to clear a flag would find it clear and write nothing, and the pending write
            // could then set it.
            Trigger::Call { .. } | Trigger::Wake => {
                self.kv.strong().read_settled_as_writer(&object.key).await
            }
        };
        result.map_err(unavailable_error)
    }

    fn first_step(&self, object: &ResolvedObject, turn: &mut Turn) -> TurnStep {
        match self.kv.strong().read_local(&object.key) {
            // Start speculatively from the local replica's row. If that row is stale, the
            // conditional write fails and the turn restarts.
            //
            // Do not speculate if the change log is full. The write would be refused before its
            // condition revealed a stale row. The call would then fail, even if it needs no write
            // on the current row.
            Some(local_row) if self.kv.check_key_log_not_full(&object.key).is_ok() => turn
                .start_from_local_row(
                    row_and_etag(local_row.as_ref()),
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
            // The row also stores call results to deduplicate retries. They are not charged,
            // because the app does not control their size.
            UNCHARGED_ROW_BYTES + row.dedup_bytes()
        };
        row_bytes.saturating_sub(uncharged_bytes) as u64
    }

    /// Returns the bytes that are charged to a device's write quota for a method's puts. An
    /// enqueued job costs extra if it belongs to a group (a sequence of jobs that run in order).
    /// All jobs of a group share one row, and enqueuing rewrites that row.
    async fn outbox_quota_bytes(&self, call: &ObjectCall, puts: &[Put]) -> u64 {
        let charges_for_job_groups = call.sender_id.is_some()
            && matches!(call.trigger, Trigger::Call { .. } | Trigger::Wake);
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

    /// Runs the method in an engine process. The result is one of:
    ///
    /// - `Ok(Some(_))`: the method's change, or its failure.
    /// - `Ok(None)`: the row must be read, and the method run again.
    /// - `Err(_)`: the method could not be run.
    async fn run_method(
        &self,
        object: &ResolvedObject,
        call: &ObjectCall,
        turn: &Turn,
        wake_at_ms: Option<u64>,
        prefetched_row: &mut Option<Option<Sibling>>,
    ) -> Result<Option<Result<ObjectChange, MethodError>>, ObjectError> {
        let row = turn.row();
        let ObjectCall {
            class,
            id,
            trigger,
            sender_id,
            ..
        } = call;
        let method = trigger.method();
        let qualified_method = format!("{class}.{method}");
        let method_exists = object
            .running_app
            .version
            .as_ref()
            .and_then(|version| version.method_names.get())
            .is_some_and(|methods| methods.contains(&qualified_method));

        let cluster_time = self.cluster.time_or_local();
        let mut input = MethodInput {
            class,
            id,
            method,
            argument: None,
            has_idempotency_key: false,
            now_ms: (cluster_time.uncertainty_ms <= CLOCK_UNCERTAINTY_MS_MAX)
                .then_some(cluster_time.latest_ms()),
            format_version: row.schema_version,
            state: row.state.as_deref(),
            wake_at_ms,
            alarms: &row.alarms,
        };

        match trigger {
            Trigger::Timer => {
                self.host
                    .object_stats
                    .record_fired_timer(row.due_at_ms.map_or(0, |scheduled_ms| {
                        cluster_time.now_ms.saturating_sub(scheduled_ms)
                    }))
            }
            Trigger::Wake if method_exists => {}
            Trigger::Call { argument, once, .. } if method_exists && method != "wake" => {
                input.argument = argument
                    .as_deref()
                    .map(serde_json::from_str)
                    .transpose()
                    .map_err(unavailable_error)?;
                input.has_idempotency_key = once.is_some();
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

        let run_in_engine = || {
            let work = Work::Method {
                export: qualified_method.clone(),
                input: serde_json::to_string(&input).unwrap_or_default(),
                is_speculative: turn.is_unconfirmed(),
            };
            let enqueue_result = object.running_app.enqueue(work, *sender_id);
            async { enqueue_result?.await }
        };

        // Retry once if the engine process died. This is safe, because a method has no effect until
        // its change is committed.
        let outcome = match run_in_engine().await {
            Err(CallError::Interrupted) => run_in_engine().await,
            outcome => outcome,
        };

        let outcome = self
            .confirm_failure(object, call, turn, outcome, prefetched_row)
            .await?;

        let change = self.convert_outcome(call, outcome, &input, cluster_time)?;
        if let Some(change) = &change {
            record_puts(object, &qualified_method, change);
        }
        Ok(change)
    }

    /// Resolves a `SpeculativeFailure`, and returns any other `outcome` unchanged. If the method
    /// ran on the current row, the failure is confirmed. Otherwise the result is `RetryNeeded`.
    ///
    /// Stores the current row in `prefetched_row`, so that the turn need not read it again.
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
        let current_row = prefetched_row.insert(Box::pin(self.read_row(object, call)).await?);
        let is_current = current_row
            .as_ref()
            .map(|current_row| etag(current_row.dot))
            .as_ref()
            == turn.etag();

        Ok(Err(match &object.running_app.version {
            Some(version) if is_current => version.confirm_failure(*failure),
            _ => CallError::RetryNeeded,
        }))
    }

    /// Converts the engine's outcome of a method into the result of [`Self::run_method`].
    fn convert_outcome(
        &self,
        call: &ObjectCall,
        outcome: CallOutcome,
        input: &MethodInput<'_>,
        cluster_time: ClusterTime,
    ) -> Result<Option<Result<ObjectChange, MethodError>>, ObjectError> {
        let result = match outcome.map(http::Response::into_body) {
            Err(CallError::RetryNeeded | CallError::SpeculativeFailure(_)) => return Ok(None),
            Ok(json) => self.parse_change(call, &json, cluster_time),
            Err(CallError::NestedRequestFailed { .. }) if input.now_ms.is_none() => {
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
        cluster_time: ClusterTime,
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

        // Enqueued jobs are attributed to the calling device. A timer has no calling device: its
        // sender is the object itself.
        let device_tag = match call.trigger {
            Trigger::Call { .. } | Trigger::Wake => call.sender_id.map(Tag),
            Trigger::Timer => None,
        };
        let mut change = match change.and_then(|change| {
            prepare_enqueued_jobs(change, call, device_tag, cluster_time.latest_ms())
        }) {
            Ok(change) => change,
            Err(error) => return Ok(Err(error)),
        };

        if change
            .puts
            .iter()
            .filter_map(|put| put.job_options.as_ref()?.ttl_ms)
            .any(|ttl_ms| !cluster_time.can_measure_ttl(ttl_ms))
        {
            return Err(unavailable_error(NodeError::ClockDisputed));
        }

        self.assign_put_timestamps(&mut change.puts);
        if change.wake_at.is_some() {
            change.job_id_seed = Some(Tag(random_u64()));
        }
        Ok(Ok(ObjectChange {
            clock_uncertainty_ms: cluster_time.uncertainty_ms,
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
            view.value_bucket(&object.bucket_name)?,
            &object.key,
            action,
            WriteOptions::default(),
        )?;

        // A full change log blocks only the write that decides the call's response. Later writes
        // just record a failure or delivered puts. If those were refused, the puts would be
        // delivered again and again.
        if !turn.is_response_decided() {
            self.kv.check_key_log_not_full(&object.key)?;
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
