//! Drives one engine process: starts it, passes calls to it, and serves its nested requests. A
//! process that violates the protocol is killed.
//!
//! A nested request is one that the app's code sends during a call. An [`Obstacle`] is an error
//! response to it that is not the app's fault. A job is abandoned once its caller has stopped
//! waiting for it.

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

use crate::blame::Obstacle;
use crate::call::{Call, CallError, CallOutcome, Role};
use crate::failure::{EngineFailure, NativeStack};
use crate::messages::ServerFailure;
use crate::secrets::{Mask, SecretValues};
use crate::version::{CallReceiver, Version};
use crate::{messages, served};
use ringfort_base::{program, time};
use ringfort_engine::wire::{
    self, CALL_TIMEOUT, Content, FRAME_TO_NODE_BYTES_MAX, NESTED_REQUESTS_MAX, ToEngine, ToNode,
};
use ringfort_observe::crash;
use ringfort_proto::app::SERVERS_MAX;

/// The maximum number of concurrent calls in one process. This is twice the number that may wait
/// for one stored object.
const OPEN_CALLS_MAX: usize = 512;
const ALL_NESTED_REQUESTS_MAX: usize = NESTED_REQUESTS_MAX[0]
    + NESTED_REQUESTS_MAX[1]
    + SERVERS_MAX * NESTED_REQUESTS_MAX[2]
    + NESTED_REQUESTS_MAX[3];
const SIGKILL: i32 = 9;
const READ_BYTES: usize = 16 << 10;
/// A buffer that a large body has grown beyond this is freed at the next tick.
const BUFFER_BYTES_KEPT: usize = 256 << 10;
const TICK_INTERVAL: Duration = Duration::from_secs(2);
/// A busy process that sends nothing for more than this many ticks is killed, because a healthy
/// engine times its calls out itself. Counting ticks instead of elapsed time avoids blaming the app
/// for a frozen machine.
const SILENT_TICKS_MAX: u64 = CALL_TIMEOUT.as_secs() / TICK_INTERVAL.as_secs() + 1;
/// The same limit for a process that runs jobs. On a busy machine, a job's CPU budget can take far
/// longer in wall time.
const JOB_SILENT_TICKS_MAX: u64 = 5 * wire::JOB_CPU_MAX.as_secs() / TICK_INTERVAL.as_secs();
const DRAIN_TIMEOUT: Duration = CALL_TIMEOUT.saturating_add(TICK_INTERVAL);

pub(crate) struct Process {
    version: Arc<Version>,
    role: Role,
    child: Child,
    socket: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
    written: usize,
    calls: BTreeMap<u64, OpenCall>,
    last_call: u64,
    requests: FuturesUnordered<BoxFuture<'static, (NestedRequest, Response<Bytes>)>>,
    /// The end offset of each unsent reply in `output`. These replies count towards the request
    /// limit, because a process that does not read could otherwise exhaust the node's memory.
    reply_ends: Vec<usize>,
    phase: ProcessPhase,
    ticks: Interval,
    silent_ticks: u64,
    /// The wall clock offset that was last sent to the process; see [`time::move_wall`].
    clock_moved_ms: i64,
    /// The secrets that were last sent to the process.
    secrets: SecretValues,
    mask: Mask,
    /// Whether the process has cancelled a job. That job may have left memory or a lock behind, so
    /// new jobs go to a new process.
    has_cancelled: bool,
    /// Whether the process may be replaced now. It may not while too many replaced processes are
    /// still finishing their jobs.
    is_replaceable: bool,
    /// The most recent obstacles, each with the number of the call that met it. Calls can share a
    /// promise, such as that of a sign-in, and then fail together.
    obstacles: VecDeque<(u64, Obstacle)>,
    /// Set once the process has announced that a signal ends it.
    native_stack: Option<NativeStack>,
}

/// Identifies a nested request in flight, and the call that sent it.
#[derive(Clone, Copy)]
struct NestedRequest {
    request: u64,
    call: u64,
    is_write: bool,
    is_to_server: bool,
}

struct OpenCall {
    call: Call,
    /// Whether the call has sent a nested request other than GET.
    may_have_written: bool,
    /// The number of the call's writes that Ringfort has not refused.
    effects: u64,
    /// The call's requests to external servers that have no response yet.
    awaited_servers: u32,
    obstacle: Option<Obstacle>,
    /// Whether the job was already abandoned at the previous tick. If so, it has had time to clean
    /// up and is cancelled.
    was_abandoned: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessPhase {
    Loading,
    Serving,
    /// The process's version takes no more calls.
    Retired,
    /// The process has exceeded a limit or died. Only the first such failure is reported.
    Broken,
}

impl OpenCall {
    fn record_obstacle(&mut self, obstacle: Obstacle) {
        if let Obstacle::Refusal { detail, .. }
        | Obstacle::Server(ServerFailure {
            outage: Some(detail),
        }) = &obstacle
            && let Some(attempt) = self.call.work.attempt()
            && !self.call.reply.is_closed()
        {
            attempt.refusal.get_or_init(|| detail.clone());
        }
        self.obstacle = Some(obstacle);
    }

    /// The HTTP status of the call's last obstacle, if that was a refusal by Ringfort.
    fn refusal_status(&self) -> Option<u16> {
        if let Some(Obstacle::Refusal { status, .. }) = self.obstacle {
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

        let mut ticks =
            tokio::time::interval_at((time::mono() + TICK_INTERVAL).into(), TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut process = Self {
            version: Arc::clone(version),
            role,
            child,
            socket,
            input: Vec::new(),
            output: version.encode_load_message(role),
            written: 0,
            calls: BTreeMap::new(),
            last_call: wire::LOAD_CALL_NUMBER,
            requests: FuturesUnordered::new(),
            reply_ends: Vec::new(),
            phase: ProcessPhase::Loading,
            ticks,
            silent_ticks: 0,
            clock_moved_ms: 0,
            secrets: SecretValues::default(),
            mask: Mask::default(),
            has_cancelled: false,
            is_replaceable: true,
            obstacles: VecDeque::new(),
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

    /// Takes calls from the queue until the process must stop. Returns whether it needs a
    /// replacement.
    pub(crate) async fn serve(
        &mut self,
        queue: &CallReceiver,
        is_replaceable: impl Fn() -> bool,
    ) -> bool {
        while self.phase == ProcessPhase::Serving {
            self.is_replaceable = is_replaceable();
            if self.has_cancelled && self.is_replaceable {
                break;
            }
            if let Err(failure) = self.handle_next_event(Some(queue)).await {
                self.handle_process_loss(failure);
            }
        }
        self.phase != ProcessPhase::Retired
    }

    pub(crate) async fn run_once(mut self, call: Call) {
        self.send_call(call, time::mono());
        self.drain().await;
    }

    /// Lets the open calls finish, and ends the process.
    pub(crate) async fn drain(mut self) {
        let began = time::mono();
        while !self.calls.is_empty()
            && (began.elapsed() < DRAIN_TIMEOUT
                || (self.role.runs_jobs() && self.phase != ProcessPhase::Broken))
        {
            if let Err(failure) = self.handle_next_event(None).await {
                self.handle_process_loss(failure);
            }
        }

        self.abandon_calls();
        let _already_dead = self.child.kill().await;
        while self.requests.next().await.is_some() {}
    }

    fn handle_process_loss(&mut self, failure: EngineFailure) {
        if matches!(failure, EngineFailure::Killed(_)) {
            let attempts = self
                .calls
                .values()
                .filter_map(|open| open.call.work.attempt());
            for attempt in attempts {
                attempt.was_killed.store(true, Ordering::Relaxed);
            }
        }
        self.mark_broken(failure, None);
        self.abandon_calls();
    }

    fn mark_broken(&mut self, failure: EngineFailure, call: Option<u64>) {
        if std::mem::replace(&mut self.phase, ProcessPhase::Broken) != ProcessPhase::Broken {
            self.version.record_process_death(
                self.role,
                failure,
                call.and_then(|call| Some(&self.calls.get(&call)?.call)),
            );
        }
    }

    fn abandon_calls(&mut self) {
        for OpenCall {
            call,
            may_have_written,
            ..
        } in std::mem::take(&mut self.calls).into_values()
        {
            let error = if may_have_written {
                CallError::Unknown
            } else {
                CallError::Interrupted
            };
            self.version.finish_call(call, Err(error), false);
        }
    }

    /// Handles one event. An error means that the process is lost.
    async fn handle_next_event(
        &mut self,
        queue: Option<&CallReceiver>,
    ) -> Result<(), EngineFailure> {
        let free_slots = OPEN_CALLS_MAX - self.calls.len();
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
        let unwritten = self.output.split_at(self.written).1;
        let (mut reader, mut writer) = self.socket.split();
        self.input.reserve(READ_BYTES);

        // The write branch comes after the branches that add output, so that their messages are
        // batched into one write.
        tokio::select! {
            biased;
            Some(count) = receive_calls, if free_slots > 0 => {
                if count == 0 {
                    self.phase = ProcessPhase::Retired;
                }
                let now = time::mono();
                for call in new_calls {
                    self.send_call(call, now);
                }
            }
            Some((sent, response)) = self.requests.next() => self.send_reply(sent, &response),
            written = writer.write(unwritten), if !unwritten.is_empty() => {
                // Discard the output after a write error. The read branch then receives the
                // process's last messages and the EOF.
                self.advance_output(written.unwrap_or(self.output.len() - self.written));
            }
            read = reader.read_buf(&mut self.input) => match read {
                Ok(0) | Err(_) => return Err(self.cause_of_death().await),
                Ok(_) => self.read_messages()?,
            },
            _ = self.ticks.tick() => self.tick()?,
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), EngineFailure> {
        self.input.shrink_to(BUFFER_BYTES_KEPT);
        self.output.shrink_to(BUFFER_BYTES_KEPT);

        self.silent_ticks +=
            u64::from(self.phase == ProcessPhase::Loading || !self.calls.is_empty());
        let has_jobs = self.role.runs_jobs() && !self.calls.is_empty();
        if has_jobs {
            for (&call, open) in &mut self.calls {
                if std::mem::replace(&mut open.was_abandoned, open.call.reply.is_closed()) {
                    wire::write(&mut self.output, &ToEngine::Cancel { call });
                    self.has_cancelled = true;
                }
            }
            wire::write(&mut self.output, &ToEngine::Ping);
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

    fn advance_output(&mut self, bytes: usize) {
        self.written += bytes;
        self.reply_ends.retain(|end| *end > self.written);
        if 2 * self.written >= self.output.len() {
            for end in &mut self.reply_ends {
                *end -= self.written;
            }
            self.output.drain(..std::mem::take(&mut self.written));
        }
    }

    fn send_call(&mut self, call: Call, now: Instant) {
        if call
            .sender
            .is_some_and(|device| self.version.is_barred(device, now))
        {
            return call.refuse(CallError::Barred);
        }
        if call.is_stale(now) {
            return call.refuse(CallError::Busy);
        }
        if call.work.is_speculative() && !self.version.may_speculate(now) {
            return call.refuse(CallError::Deferred);
        }

        // An abandoned job is about to be cancelled, so leave the new job to the replacement
        // process.
        if self.role.runs_jobs()
            && self.is_replaceable
            && self.calls.values().any(|open| open.call.reply.is_closed())
        {
            self.has_cancelled = true;
            return self.version.requeue(call);
        }

        // Mark the new call and the latest open one as sharing the process. Older open calls are
        // already marked.
        if self.has_cancelled || !self.calls.is_empty() {
            let other = self.calls.last_key_value().map(|(_, open)| &open.call);
            let attempts = other
                .into_iter()
                .chain([&call])
                .filter_map(|call| call.work.attempt());
            for attempt in attempts {
                attempt.shared_process.store(true, Ordering::Relaxed);
            }
        }

        let by_ms = time::moved_ms();
        if std::mem::replace(&mut self.clock_moved_ms, by_ms) != by_ms {
            wire::write(&mut self.output, &ToEngine::MoveClock { by_ms });
        }

        self.send_secrets_if_changed();

        self.last_call += 1;
        wire::write(&mut self.output, &call.to_engine_message(self.last_call));
        self.calls.insert(
            self.last_call,
            OpenCall {
                call,
                may_have_written: false,
                effects: 0,
                awaited_servers: 0,
                obstacle: None,
                was_abandoned: false,
            },
        );
    }

    fn send_secrets_if_changed(&mut self) {
        let declared = &self.version.package.manifest.secrets;
        if declared.is_empty() {
            return;
        }

        let secrets = (self.version.shared.secrets)();
        if !Arc::ptr_eq(&secrets, &self.secrets) {
            let readable = BTreeMap::from_iter(
                secrets
                    .iter()
                    .filter(|(name, _)| declared.contains_key(*name)),
            );
            wire::write(
                &mut self.output,
                &ToEngine::SetSecrets {
                    json: &serde_json::json!(readable).to_string(),
                },
            );
            self.mask.add(&secrets);
            self.secrets = secrets;
        }
    }

    /// Records that a call has read a declared secret that is not set. The site must fix that, so
    /// it causes no rollback and uses none of a job's tries.
    fn handle_missing_secret(&mut self, call: u64, name: &str) {
        let is_declared = self.version.package.manifest.secrets.contains_key(name);
        if is_declared && let Some(open) = self.calls.get_mut(&call) {
            let detail = self
                .version
                .record_missing_secret(open.call.work.export(), name);
            open.record_obstacle(Obstacle::Refusal {
                status: 503,
                detail,
            });
        }
    }

    fn handle_response(&mut self, call: u64, status: u16, content: Content<'_>) {
        let response = messages::response_from_engine(status, content);
        match response
            .and_then(|response| served::resolve(response, &self.version.package.manifest))
        {
            Some(response) => self.finish_call(call, Ok(response)),
            None => {
                self.version.record_failure(EngineFailure::Process(
                    "its response has an invalid header, or too many".to_owned(),
                ));
                self.finish_call(call, Err(CallError::Failed(String::new())));
            }
        }
    }

    fn send_reply(&mut self, sent: NestedRequest, response: &Response<Bytes>) {
        let NestedRequest {
            request,
            call,
            is_write,
            is_to_server,
        } = sent;
        if let Some(open) = self.calls.get_mut(&call) {
            open.awaited_servers -= u32::from(is_to_server);
        }

        if let Some(obstacle) = Obstacle::from_response(response) {
            if self.obstacles.len() == OPEN_CALLS_MAX {
                self.obstacles.pop_front();
            }
            self.obstacles.push_back((call, obstacle.clone()));
            if let Some(open) = self.calls.get_mut(&call) {
                open.record_obstacle(obstacle);
                // A refused write had no effect, except after a 504, whose outcome is unknown.
                open.effects -= u64::from(
                    is_write && open.refusal_status().is_some_and(|status| status != 504),
                );
            }
        }

        let content = Content {
            headers: &messages::headers_for_engine(response.headers()),
            body: response.body(),
        };
        wire::write(
            &mut self.output,
            &ToEngine::Reply {
                request,
                status: response.status().as_u16(),
                content,
            },
        );
        self.reply_ends.push(self.output.len());
    }

    fn read_messages(&mut self) -> Result<(), EngineFailure> {
        self.silent_ticks = 0;
        let mut input = std::mem::take(&mut self.input);
        let mut rest = input.as_slice();
        while let Some(message) = wire::read(&mut rest, FRAME_TO_NODE_BYTES_MAX)
            .map_err(|_garbage| protocol_violation())?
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
                let parts = Vec::from_iter(parts.iter().map(|part| self.mask.apply(part)));
                self.version
                    .log(level, &Vec::from_iter(parts.iter().map(String::as_str)));
            }
            ToNode::Unconfined { why } if is_loading => {
                return Err(EngineFailure::Process(format!(
                    "this machine cannot confine its process with seccomp: {why}"
                )));
            }
            ToNode::Pong => {}
            ToNode::SharesError { call, of } => {
                let obstacle = self.obstacles.iter().rfind(|(call, _)| *call == of);
                if let Some((open, (_, obstacle))) = self.calls.get_mut(&call).zip(obstacle) {
                    open.record_obstacle(obstacle.clone());
                }
            }
            ToNode::Responded { content, .. } if is_loading => {
                let methods = serde_json::from_slice(content.body)
                    .map_err(|_garbage| protocol_violation())?;
                self.version.methods.get_or_init(|| methods);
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
            ToNode::Stuck { call } => return Err(self.handle_stuck_call(call)),
            ToNode::Returned { call } => {
                if let Some(open) = self.calls.remove(&call) {
                    self.version.requeue(open.call);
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
            } => self.fail_call(call, cause, self.without_secrets(&thrown)),
            ToNode::MissingSecret { call, name } => self.handle_missing_secret(call, name),
            ToNode::Refused { call, status } => self.fail_by_obstacle(call, status),
            ToNode::Alarm { name, is_on } => self.version.set_alarm(name, is_on),
            ToNode::Request {
                request,
                call,
                method,
                path,
                content,
            } if !is_loading
                && self.requests.len() + self.reply_ends.len() < ALL_NESTED_REQUESTS_MAX =>
            {
                let open = self.calls.get_mut(&call).ok_or_else(protocol_violation)?;
                let is_to_server = path.starts_with(messages::SERVER_PATH_PREFIX);
                let sent = NestedRequest {
                    request,
                    call,
                    is_write: method != "GET",
                    is_to_server,
                };
                open.awaited_servers += u32::from(is_to_server);
                open.may_have_written |= sent.is_write;
                open.effects += u64::from(sent.is_write);
                let response = self
                    .version
                    .serve_nested_request(&open.call, method, path, content);
                self.requests
                    .push(Box::pin(async move { (sent, response.await) }));
            }
            ToNode::Request { .. } | ToNode::Unconfined { .. } => return Err(protocol_violation()),
        }
        Ok(())
    }

    fn finish_call(&mut self, call: u64, outcome: CallOutcome) {
        let Some(open) = self.calls.remove(&call) else {
            return;
        };
        let can_wait =
            self.role == Role::Tasks && open.refusal_status().is_some() && open.effects == 0;
        let outcome = outcome.map_err(|error| if can_wait { CallError::Deferred } else { error });
        self.version
            .finish_call(open.call, outcome, open.obstacle.is_some());
    }

    async fn cause_of_death(&mut self) -> EngineFailure {
        if let Some(stack) = self.native_stack.take() {
            let sender = if stack.snapshot.is_external {
                "; another process sent the signal"
            } else {
                ""
            };
            let how = format!(
                "its process ended by {}{sender}",
                crash::describe_signal(stack.snapshot.signal)
            );
            return EngineFailure::Signal(how, stack);
        }

        let Ok(Ok(status)) = timeout(TICK_INTERVAL, self.child.wait()).await else {
            return protocol_violation();
        };
        let Some(signal) = status.signal() else {
            return EngineFailure::Process(format!("its process ended with {status}"));
        };
        let how = format!("its process ended by {}", crash::describe_signal(signal));
        if signal == SIGKILL {
            EngineFailure::Killed(how)
        } else {
            EngineFailure::Process(how)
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
    let mut command = Command::new(program::own()?);
    // The node's environment may hold secrets. Every machine gives the app the same time zone.
    command
        .arg(ringfort_engine::COMMAND)
        .env_clear()
        .env("TZ", "UTC0")
        .envs([ringfort_base::allocator::settings()]);
    let child = command
        .stdin(OwnedFd::from(engine_end))
        .kill_on_drop(true)
        .spawn()?;
    node_end.set_nonblocking(true)?;
    Ok((child, UnixStream::from_std(node_end)?))
}
