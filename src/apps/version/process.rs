//! Drives one engine process, which is a child process that runs the app's JavaScript. This module
//! starts the process, passes calls to it, and serves its nested requests. A process that violates
//! the protocol is killed.
//!
//! - A call is one invocation of the app's code.
//! - A nested request is a request that the code sends during a call. If it fails through no fault
//!   of the app, that is a [`DependencyFailure`].
//! - A job is a call that runs in the background, such as a queued job. It is abandoned once its
//!   caller has stopped waiting for it.

mod failed_calls;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Interval, MissedTickBehavior, timeout};

use crate::blame::DependencyFailure;
use crate::call::{Call, CallError, CallOutcome, Role};
use crate::failure::{EngineFailure, NativeStack};
use crate::messages::ServerFailure;
use crate::secrets::{SecretMask, SecretValues};
use crate::version::{CallReceiver, Version};
use crate::{messages, served};
use ringfort_base::{program, time};
use ringfort_engine::wire::{
    self, CALL_TIMEOUT, Content, FRAME_TO_NODE_BYTES_MAX, NESTED_REQUESTS_MAX, ToEngine, ToNode,
};
use ringfort_observe::crash;
use ringfort_proto::app::SERVERS_MAX;

/// The maximum number of concurrent calls in one process. It is twice the limit on the calls that
/// may wait for a single stored object (`objects::WAITING_CALLS_MAX`), so that one busy object
/// cannot take all slots. A stored object is an instance of one of the app's classes.
const OPEN_CALLS_MAX: usize = 512;
/// The maximum number of nested requests that one process may have in flight: the sum of the
/// engine's limits for each kind of request.
const ALL_NESTED_REQUESTS_MAX: usize = NESTED_REQUESTS_MAX[0]
    + NESTED_REQUESTS_MAX[1]
    + SERVERS_MAX * NESTED_REQUESTS_MAX[2]
    + NESTED_REQUESTS_MAX[3];
const SIGKILL: i32 = 9;
const READ_CHUNK_BYTES: usize = 16 << 10;
/// Each tick shrinks the socket buffers to this capacity, in case a large body has grown them.
const IDLE_BUFFER_BYTES_MAX: usize = 256 << 10;
const TICK_INTERVAL: Duration = Duration::from_secs(2);
/// A process that is loading or has open calls is killed if it sends nothing for more than this
/// many ticks. A healthy engine would have reported a call timeout by then. The limit counts ticks
/// and not elapsed time, so that a pause of the whole machine counts as only one tick.
const SILENT_TICKS_MAX: u64 = CALL_TIMEOUT.as_secs() / TICK_INTERVAL.as_secs() + 1;
/// Like [`SILENT_TICKS_MAX`], for a process that runs jobs. It is five times a job's CPU time
/// limit, because on a busy machine a job's wall time can far exceed its CPU time.
const JOB_SILENT_TICKS_MAX: u64 = 5 * wire::JOB_CPU_MAX.as_secs() / TICK_INTERVAL.as_secs();
const DRAIN_TIMEOUT: Duration = CALL_TIMEOUT.saturating_add(TICK_INTERVAL);

/// A running engine process, with its socket and its open calls.
pub(crate) struct Process {
    version: Arc<Version>,
    role: Role,
    child: Child,
    socket: UnixStream,
    /// The bytes read from the socket that have not been parsed yet.
    input: Vec<u8>,
    /// The encoded messages to the process.
    output: Vec<u8>,
    /// How much of `output` has been written to the socket.
    written_bytes: usize,
    open_calls: BTreeMap<u64, OpenCall>,
    last_call_number: u64,
    nested_requests: FuturesUnordered<BoxFuture<'static, (NestedRequest, Response<Bytes>)>>,
    /// The end offset in `output` of each unsent reply to a nested request. These replies count
    /// towards [`ALL_NESTED_REQUESTS_MAX`]. Without that, a process that does not read its socket
    /// could exhaust the node's memory.
    reply_end_offsets: Vec<usize>,
    phase: ProcessPhase,
    tick_timer: Interval,
    silent_ticks: u64,
    /// The wall clock offset that was last sent to the process; see [`time::set_wall_offset`].
    sent_clock_offset_ms: i64,
    /// The secrets that were last sent to the process.
    secrets: SecretValues,
    secret_mask: SecretMask,
    /// Whether a job in this process has been cancelled, or is about to be. That job may leave
    /// memory allocated or a lock held, so new jobs are sent to a new process.
    needs_replacement: bool,
    /// Whether the process may be replaced now. This is false while too many replaced processes are
    /// still finishing their jobs.
    is_replaceable: bool,
    /// The most recent dependency failures, each with the number of the call that received it. They
    /// are kept because other calls may await the same promise and fail for the same reason, for
    /// example when they share a sign-in to an external server.
    dependency_failures: VecDeque<(u64, DependencyFailure)>,
    /// The native stack that the process sends when it receives a fatal signal.
    native_stack: Option<NativeStack>,
}

/// Identifies a nested request in flight, and the call that sent it.
#[derive(Clone, Copy)]
struct NestedRequest {
    request_number: u64,
    call_number: u64,
    is_write: bool,
    is_to_external_server: bool,
}

/// A call that has been sent to the process and has not finished yet.
struct OpenCall {
    call: Call,
    /// Whether the call has sent a nested request other than GET.
    may_have_written: bool,
    /// The number of the call's writes that may have taken effect, because Ringfort has not refused
    /// them.
    unrefused_write_count: u64,
    /// The number of the call's requests to external servers that have no response yet.
    pending_external_request_count: u32,
    dependency_failure: Option<DependencyFailure>,
    /// Whether this call is a job that was abandoned at the time of the last tick. If so, the next
    /// tick cancels it. The job thus has at least one tick interval to clean up.
    was_abandoned_at_last_tick: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessPhase {
    Loading,
    Serving,
    /// The call queue is closed, because this version of the app takes no more calls.
    Retired,
    /// The process has exceeded a limit or died. Only the first such failure is recorded.
    Broken,
}

impl OpenCall {
    fn record_dependency_failure(&mut self, failure: DependencyFailure) {
        if let DependencyFailure::RefusedByRingfort { detail, .. }
        | DependencyFailure::ExternalServer(ServerFailure {
            outage_message: Some(detail),
        }) = &failure
            && let Some(attempt) = self.call.work.attempt()
            && !self.call.reply_sender.is_closed()
        {
            attempt.dependency_error.get_or_init(|| detail.clone());
        }
        self.dependency_failure = Some(failure);
    }

    /// The HTTP status with which Ringfort refused one of the call's nested requests. `None` unless
    /// such a refusal is the call's latest dependency failure.
    fn refusal_status(&self) -> Option<u16> {
        if let Some(DependencyFailure::RefusedByRingfort { status, .. }) = self.dependency_failure {
            Some(status)
        } else {
            None
        }
    }
}

impl Process {
    /// Spawns an engine process, and waits until it has loaded the app's code.
    pub(crate) async fn start(version: &Arc<Version>, role: Role) -> Result<Self, EngineFailure> {
        let (child, socket) = spawn().map_err(|error| {
            EngineFailure::Process(format!("its process cannot be started: {error}"))
        })?;

        let mut tick_timer =
            tokio::time::interval_at((time::mono() + TICK_INTERVAL).into(), TICK_INTERVAL);
        tick_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut process = Self {
            version: Arc::clone(version),
            role,
            child,
            socket,
            input: Vec::new(),
            output: version.encode_load_message(role),
            written_bytes: 0,
            open_calls: BTreeMap::new(),
            last_call_number: wire::LOAD_CALL_ID,
            nested_requests: FuturesUnordered::new(),
            reply_end_offsets: Vec::new(),
            phase: ProcessPhase::Loading,
            tick_timer,
            silent_ticks: 0,
            sent_clock_offset_ms: 0,
            secrets: SecretValues::default(),
            secret_mask: SecretMask::default(),
            needs_replacement: false,
            is_replaceable: true,
            dependency_failures: VecDeque::new(),
            native_stack: None,
        };

        while process.phase == ProcessPhase::Loading {
            process.handle_next_event(None).await?;
        }
        Ok(process)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id().unwrap_or(0)
    }

    /// Takes calls from the queue until the process must stop. Returns whether a new process must
    /// replace this one.
    pub(crate) async fn serve(
        &mut self,
        queue: &CallReceiver,
        is_replaceable: impl Fn() -> bool,
    ) -> bool {
        while self.phase == ProcessPhase::Serving {
            self.is_replaceable = is_replaceable();
            if self.needs_replacement && self.is_replaceable {
                break;
            }
            if let Err(failure) = self.handle_next_event(Some(queue)).await {
                self.handle_process_death(failure);
            }
        }
        self.phase != ProcessPhase::Retired
    }

    pub(crate) async fn run_single_call(mut self, call: Call) {
        self.send_call(call, time::mono());
        self.drain().await;
    }

    /// Lets the open calls finish, and ends the process. Calls that are still open after
    /// `DRAIN_TIMEOUT` fail. Jobs have no such deadline, unless the process is `Broken`.
    pub(crate) async fn drain(mut self) {
        let started_at = time::mono();
        while !self.open_calls.is_empty()
            && (started_at.elapsed() < DRAIN_TIMEOUT
                || (self.role.runs_jobs() && self.phase != ProcessPhase::Broken))
        {
            if let Err(failure) = self.handle_next_event(None).await {
                self.handle_process_death(failure);
            }
        }

        self.fail_open_calls();
        let _kill_result = self.child.kill().await;
        while self.nested_requests.next().await.is_some() {}
    }

    fn handle_process_death(&mut self, failure: EngineFailure) {
        if matches!(failure, EngineFailure::Killed(_)) {
            let attempts = self
                .open_calls
                .values()
                .filter_map(|open_call| open_call.call.work.attempt());
            for attempt in attempts {
                attempt.was_killed.store(true, Ordering::Relaxed);
            }
        }
        self.mark_broken(failure, None);
        self.fail_open_calls();
    }

    fn mark_broken(&mut self, failure: EngineFailure, call_number: Option<u64>) {
        if std::mem::replace(&mut self.phase, ProcessPhase::Broken) != ProcessPhase::Broken {
            self.version.record_process_death(
                self.role,
                failure,
                call_number.and_then(|number| Some(&self.open_calls.get(&number)?.call)),
            );
        }
    }

    fn fail_open_calls(&mut self) {
        for OpenCall {
            call,
            may_have_written,
            ..
        } in std::mem::take(&mut self.open_calls).into_values()
        {
            let error = if may_have_written {
                CallError::OutcomeUnknown
            } else {
                CallError::Interrupted
            };
            self.version.finish_call(call, Err(error), false);
        }
    }

    /// Handles one event. An error means that the process has died or must be killed.
    async fn handle_next_event(
        &mut self,
        queue: Option<&CallReceiver>,
    ) -> Result<(), EngineFailure> {
        let free_slots = OPEN_CALLS_MAX - self.open_calls.len();
        let mut new_calls = Vec::new();
        let receive_calls = async {
            Some(
                queue?
                    .lock()
                    .await
                    .recv_many(&mut new_calls, free_slots)
                    .await,
            )
        };
        let unwritten = self.output.split_at(self.written_bytes).1;
        let (mut reader, mut writer) = self.socket.split();
        self.input.reserve(READ_CHUNK_BYTES);

        // The `writer.write` branch comes after the branches that append to `output`, so that their
        // messages are batched into one write.
        tokio::select! {
            biased;
            Some(call_count) = receive_calls, if free_slots > 0 => {
                if call_count == 0 {
                    self.phase = ProcessPhase::Retired;
                }
                let now = time::mono();
                for call in new_calls {
                    self.send_call(call, now);
                }
            }
            Some((nested_request, response)) = self.nested_requests.next() => self.send_reply(nested_request, &response),
            write_result = writer.write(unwritten), if !unwritten.is_empty() => {
                // Discard the output after a write error. The read branch then receives the
                // process's last messages and the EOF.
                self.advance_output(write_result.unwrap_or(self.output.len() - self.written_bytes));
            }
            read_result = reader.read_buf(&mut self.input) => match read_result {
                Ok(0) | Err(_) => return Err(self.cause_of_death().await),
                Ok(_) => self.read_messages()?,
            },
            _ = self.tick_timer.tick() => self.tick()?,
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), EngineFailure> {
        self.input.shrink_to(IDLE_BUFFER_BYTES_MAX);
        self.output.shrink_to(IDLE_BUFFER_BYTES_MAX);

        self.silent_ticks +=
            u64::from(self.phase == ProcessPhase::Loading || !self.open_calls.is_empty());
        let has_jobs = self.role.runs_jobs() && !self.open_calls.is_empty();
        if has_jobs {
            for (&call_number, open_call) in &mut self.open_calls {
                if std::mem::replace(
                    &mut open_call.was_abandoned_at_last_tick,
                    open_call.call.reply_sender.is_closed(),
                ) {
                    wire::write_frame(&mut self.output, &ToEngine::Cancel { call: call_number });
                    self.needs_replacement = true;
                }
            }
            wire::write_frame(&mut self.output, &ToEngine::Ping);
        }

        let silent_ticks_max = if has_jobs {
            JOB_SILENT_TICKS_MAX
        } else {
            SILENT_TICKS_MAX
        };
        if self.silent_ticks > silent_ticks_max {
            return Err(EngineFailure::Process(
                "its process stopped answering, and was killed".to_owned(),
            ));
        }
        Ok(())
    }

    fn advance_output(&mut self, byte_count: usize) {
        self.written_bytes += byte_count;
        self.reply_end_offsets
            .retain(|end| *end > self.written_bytes);
        if 2 * self.written_bytes >= self.output.len() {
            for end in &mut self.reply_end_offsets {
                *end -= self.written_bytes;
            }
            self.output.drain(..std::mem::take(&mut self.written_bytes));
        }
    }

    fn send_call(&mut self, call: Call, now: Instant) {
        if call
            .sender_id
            .is_some_and(|device_id| self.version.is_banned(device_id, now))
        {
            return call.refuse(CallError::DeviceBanned);
        }
        if call.is_abandoned_or_expired(now) {
            return call.refuse(CallError::Busy);
        }
        if call.work.is_speculative() && !self.version.may_speculate(now) {
            return call.refuse(CallError::RetryNeeded);
        }

        // If one of the open jobs is abandoned, this process will cancel it and then be replaced.
        // So requeue the new job for the replacement process.
        if self.role.runs_jobs()
            && self.is_replaceable
            && self
                .open_calls
                .values()
                .any(|open_call| open_call.call.reply_sender.is_closed())
        {
            self.needs_replacement = true;
            return self.version.requeue(call);
        }

        // Mark the jobs that share this process, because they can delay each other. It is enough to
        // mark the new job and the latest open job, because the older jobs are already marked.
        if self.needs_replacement || !self.open_calls.is_empty() {
            let latest_open_call = self
                .open_calls
                .last_key_value()
                .map(|(_, open_call)| &open_call.call);
            let attempts = latest_open_call
                .into_iter()
                .chain([&call])
                .filter_map(|call| call.work.attempt());
            for attempt in attempts {
                attempt.has_shared_process.store(true, Ordering::Relaxed);
            }
        }

        let offset_ms = time::wall_offset_ms();
        if std::mem::replace(&mut self.sent_clock_offset_ms, offset_ms) != offset_ms {
            wire::write_frame(&mut self.output, &ToEngine::ShiftClock { by_ms: offset_ms });
        }

        self.send_secrets_if_changed();

        self.last_call_number += 1;
        wire::write_frame(
            &mut self.output,
            &call.to_engine_message(self.last_call_number),
        );
        self.open_calls.insert(
            self.last_call_number,
            OpenCall {
                call,
                may_have_written: false,
                unrefused_write_count: 0,
                pending_external_request_count: 0,
                dependency_failure: None,
                was_abandoned_at_last_tick: false,
            },
        );
    }

    fn send_secrets_if_changed(&mut self) {
        let declared_secrets = &self.version.package.manifest.secrets;
        if declared_secrets.is_empty() {
            return;
        }

        let secrets = (self.version.services.current_secrets)();
        if !Arc::ptr_eq(&secrets, &self.secrets) {
            let readable_secrets = BTreeMap::from_iter(
                secrets
                    .iter()
                    .filter(|(name, _)| declared_secrets.contains_key(*name)),
            );
            wire::write_frame(
                &mut self.output,
                &ToEngine::SetSecrets {
                    json: &serde_json::json!(readable_secrets).to_string(),
                },
            );
            self.secret_mask.add(&secrets);
            self.secrets = secrets;
        }
    }

    /// Records that a call has read a secret that the manifest declares, but no admin has set. This
    /// is not the app's fault, so it does not count towards rolling back this version of the app,
    /// and uses up none of a job's attempts.
    fn handle_missing_secret(&mut self, call_number: u64, name: &str) {
        let is_declared = self.version.package.manifest.secrets.contains_key(name);
        if is_declared && let Some(open_call) = self.open_calls.get_mut(&call_number) {
            let detail = self
                .version
                .record_missing_secret(open_call.call.work.export_name(), name);
            open_call.record_dependency_failure(DependencyFailure::RefusedByRingfort {
                status: 503,
                detail,
            });
        }
    }

    fn handle_response(&mut self, call_number: u64, status: u16, content: Content<'_>) {
        let response = messages::response_from_engine(status, content);
        match response.and_then(|response| {
            served::resolve_serve_header(response, &self.version.package.manifest)
        }) {
            Some(mut response) => {
                let open_call = self.open_calls.get(&call_number);
                if open_call.is_some_and(|open_call| open_call.may_have_written) {
                    response.extensions_mut().insert(served::MayHaveWritten);
                }
                self.finish_call(call_number, Ok(response));
            }
            None => {
                self.version.record_failure(EngineFailure::Process(
                    "its response has an invalid header, or too many".to_owned(),
                ));
                self.finish_call(call_number, Err(CallError::CodeFailed(String::new())));
            }
        }
    }

    fn send_reply(&mut self, nested_request: NestedRequest, response: &Response<Bytes>) {
        let NestedRequest {
            request_number,
            call_number,
            is_write,
            is_to_external_server,
        } = nested_request;
        if let Some(open_call) = self.open_calls.get_mut(&call_number) {
            open_call.pending_external_request_count -= u32::from(is_to_external_server);
        }

        if let Some(failure) = DependencyFailure::from_response(response) {
            if self.dependency_failures.len() == OPEN_CALLS_MAX {
                self.dependency_failures.pop_front();
            }
            self.dependency_failures
                .push_back((call_number, failure.clone()));
            if let Some(open_call) = self.open_calls.get_mut(&call_number) {
                open_call.record_dependency_failure(failure);
                // A refused write had no effect, so stop counting it. A write that failed with 504
                // still counts, because its outcome is unknown.
                open_call.unrefused_write_count -= u64::from(
                    is_write
                        && open_call
                            .refusal_status()
                            .is_some_and(|status| status != 504),
                );
            }
        }

        let content = Content {
            headers: &messages::headers_for_engine(response.headers()),
            body: response.body(),
        };
        wire::write_frame(
            &mut self.output,
            &ToEngine::Reply {
                request: request_number,
                status: response.status().as_u16(),
                content,
            },
        );
        self.reply_end_offsets.push(self.output.len());
    }

    fn read_messages(&mut self) -> Result<(), EngineFailure> {
        self.silent_ticks = 0;
        let mut input = std::mem::take(&mut self.input);
        let mut rest = input.as_slice();
        while let Some(message) = wire::read_frame(&mut rest, FRAME_TO_NODE_BYTES_MAX)
            .map_err(|_parse_error| protocol_violation())?
        {
            self.handle_message(message)?;
        }

        input.drain(..input.len() - rest.len());
        self.input = input;
        Ok(())
    }

    fn handle_message(&mut self, message: ToNode<'_>) -> Result<(), EngineFailure> {
        let is_loading = self.phase == ProcessPhase::Loading;
        match message {
            ToNode::Log { level, parts } => {
                let parts = Vec::from_iter(parts.iter().map(|part| self.secret_mask.apply(part)));
                self.version
                    .log(level, &Vec::from_iter(parts.iter().map(String::as_str)));
            }
            ToNode::SandboxFailed { reason } if is_loading => {
                return Err(EngineFailure::Process(format!(
                    "this machine cannot confine its process with seccomp: {reason}"
                )));
            }
            ToNode::Pong => {}
            ToNode::SharedFailure { call, origin_call } => {
                let failure = self
                    .dependency_failures
                    .iter()
                    .rfind(|(call, _)| *call == origin_call);
                if let Some((open_call, (_, failure))) = self.open_calls.get_mut(&call).zip(failure)
                {
                    open_call.record_dependency_failure(failure.clone());
                }
            }
            ToNode::Responded { content, .. } if is_loading => {
                let method_names = serde_json::from_slice(content.body)
                    .map_err(|_parse_error| protocol_violation())?;
                self.version.method_names.get_or_init(|| method_names);
                self.phase = ProcessPhase::Serving;
            }
            ToNode::Failed { cause, thrown, .. } if is_loading => {
                return Err(EngineFailure::Call(cause, thrown));
            }
            ToNode::Snapshot { snapshot, stack } => {
                self.native_stack = Some(NativeStack {
                    snapshot,
                    memory: Bytes::copy_from_slice(stack),
                });
            }
            ToNode::Stuck { call } => return Err(self.handle_uninterruptible_call(call)),
            ToNode::NotStarted { call } => {
                if let Some(open_call) = self.open_calls.remove(&call) {
                    self.version.requeue(open_call.call);
                }
            }
            ToNode::Responded {
                call,
                status,
                content,
            } => self.handle_response(call, status, content),
            ToNode::Failed {
                call,
                cause,
                thrown,
            } => self.fail_call(call, cause, self.mask_secrets(&thrown)),
            ToNode::MissingSecret { call, name } => self.handle_missing_secret(call, name),
            ToNode::Refused { call, status } => self.fail_on_error_response(call, status),
            ToNode::Alarm { name, is_on } => self.version.set_alarm(name, is_on),
            ToNode::Request {
                request,
                call,
                method,
                path,
                content,
            } if !is_loading
                && self.nested_requests.len() + self.reply_end_offsets.len()
                    < ALL_NESTED_REQUESTS_MAX =>
            {
                let open_call = self
                    .open_calls
                    .get_mut(&call)
                    .ok_or_else(protocol_violation)?;
                let is_to_external_server = path.starts_with(messages::SERVER_PATH_PREFIX);
                let nested_request = NestedRequest {
                    request_number: request,
                    call_number: call,
                    is_write: method != "GET",
                    is_to_external_server,
                };
                open_call.pending_external_request_count += u32::from(is_to_external_server);
                open_call.may_have_written |= nested_request.is_write;
                open_call.unrefused_write_count += u64::from(nested_request.is_write);
                let response =
                    self.version
                        .serve_nested_request(&open_call.call, method, path, content);
                self.nested_requests
                    .push(Box::pin(async move { (nested_request, response.await) }));
            }
            ToNode::Request { .. } | ToNode::SandboxFailed { .. } => {
                return Err(protocol_violation());
            }
        }
        Ok(())
    }

    fn finish_call(&mut self, call_number: u64, outcome: CallOutcome) {
        let Some(open_call) = self.open_calls.remove(&call_number) else {
            return;
        };
        let is_safe_to_retry = self.role == Role::Tasks
            && open_call.refusal_status().is_some()
            && open_call.unrefused_write_count == 0;
        let outcome = outcome.map_err(|error| {
            if is_safe_to_retry {
                CallError::RetryNeeded
            } else {
                error
            }
        });
        self.version.finish_call(
            open_call.call,
            outcome,
            open_call.dependency_failure.is_some(),
        );
    }

    async fn cause_of_death(&mut self) -> EngineFailure {
        if let Some(stack) = self.native_stack.take() {
            let sender_note = if stack.snapshot.is_external {
                "; another process sent the signal"
            } else {
                ""
            };
            let description = format!(
                "its process ended by {}{sender_note}",
                crash::describe_signal(stack.snapshot.signal)
            );
            return EngineFailure::Signal(description, stack);
        }

        let Ok(Ok(status)) = timeout(TICK_INTERVAL, self.child.wait()).await else {
            return protocol_violation();
        };
        let Some(signal) = status.signal() else {
            return EngineFailure::Process(format!("its process ended with {status}"));
        };
        let description = format!("its process ended by {}", crash::describe_signal(signal));
        if signal == SIGKILL {
            EngineFailure::Killed(description)
        } else {
            EngineFailure::Process(description)
        }
    }
}

fn protocol_violation() -> EngineFailure {
    EngineFailure::Process("its process sent an invalid message, and was killed".to_owned())
}

/// Spawns an engine process, and returns the socket to it. The process exits when that socket is
/// closed.
fn spawn() -> io::Result<(Child, UnixStream)> {
    let (node_end, engine_end) = std::os::unix::net::UnixStream::pair()?;
    let mut command = Command::new(program::executable_path()?);
    // Clear the environment, which may hold the node's secrets. Use UTC, so that the app behaves
    // the same on every machine.
    command
        .arg(ringfort_engine::SUBCOMMAND_NAME)
        .env_clear()
        .env("TZ", "UTC0")
        .envs([ringfort_base::allocator::tuning_env_var()]);
    let child = command
        .stdin(OwnedFd::from(engine_end))
        .kill_on_drop(true)
        .spawn()?;
    node_end.set_nonblocking(true)?;
    Ok((child, UnixStream::from_std(node_end)?))
}
