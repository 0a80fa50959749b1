//! Runs one version of the app on this node. The app's JavaScript runs in child processes, the
//! "engine processes". Each process has a [`Role`]: the kind of work that it does, such as HTTP
//! handlers or queued jobs. The processes of a role share one call queue, so calls wait while a
//! process is replaced. When the queue is closed, the processes finish their calls and exit.
//!
//! An "export" is a function that the app's code exports. A "nested request" is a request that the
//! code sends during a call. A "job" is a task run, a sink delivery or a queued job. A "method"
//! belongs to a stored object, a persistent instance of one of the app's classes. A call's "sender"
//! is the device, user or visitor that made it, or the object whose timer did.

pub(crate) mod process;
pub(crate) mod shared;
mod unconfirmed;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{self, BoxFuture};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::call::{Call, CallError, CallOutcome, DEVICE_BAN_DURATION, QUEUE_TIMEOUT, Role, Work};
use crate::dependencies::{RecentErrors, ResourceUses};
use crate::failure::{EngineFailure, ReportedFailure};
use crate::messages;
use crate::package::Package;
use crate::version::process::Process;
use crate::version::shared::{HostServices, NestedCaller};
use crate::view::HandlerStats;
use ringfort_base::time;
use ringfort_engine::wire::{self, Cause, Content, TEXT_BYTES_MAX, ToEngine};
use ringfort_observe::outcomes::dependencies::{Dependencies, RecentError};
use ringfort_observe::outcomes::{HTTP_HANDLER_EXPORT, METHOD_CALLS, SeriesKind, SeriesResult};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::rights::{self, Area};
use ringfort_proto::access::scope::Scope;
use ringfort_proto::app::AppAlarmState;
use ringfort_proto::app::tally::CallCounts;
use ringfort_proto::resource::{Resource, ResourceKind};
use ringfort_runtime::caller::{APP_PREFIX, Caller};
use ringfort_runtime::share::WRITE_OVERHEAD_BYTES;
use ringfort_runtime::share_owner::{is_user_or_visitor_id, is_visitor_id};
use ringfort_runtime::{outcomes, worker};

pub(crate) const QUEUE_CALLS_MAX: usize = 4096;
const PROCESSES_MAX: usize = 4;
/// The limit for each of two kinds of extra process. It is low because each process may hold a full
/// JavaScript heap. The kinds are:
/// - A role's replaced processes that are still finishing their jobs.
/// - The processes that each run one job in isolation.
const EXTRA_PROCESSES_MAX: usize = 3;
/// The minimum time between the start of a process and the start of its replacement.
const START_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The retry delay after a process has failed to start.
const START_RETRY_DELAY: Duration = Duration::from_secs(2);
/// A *speculative* call runs a method on a possibly stale copy of its object's state. After such a
/// call exceeds a resource limit, speculation is disabled for this long. Without the pause, every
/// stale copy could force another process restart.
const SPECULATION_PAUSE: Duration = Duration::from_secs(60);
/// The maximum number of crash reports for one version, with one report per distinct failure. More
/// reports would evict the node's own crash reports.
pub(crate) const CRASH_REPORTS_MAX: usize = 16;
/// A response header with the app's version. It distinguishes the app's responses from errors that
/// the node generated.
const APP_VERSION_HEADER: HeaderName = HeaderName::from_static("ringfort-app");

pub(crate) type CallReceiver = tokio::sync::Mutex<mpsc::Receiver<Call>>;

/// The sending end of each role's call queue. The map is empty for a package without code.
pub(crate) type CallQueues = BTreeMap<Role, mpsc::Sender<Call>>;

/// The counts that determine whether the app is rolled back automatically. Index 0 counts ordinary
/// calls, and index 1 the timer runs of stored objects.
///
/// They are separate because the failures of a single sender cause no rollback while other senders
/// succeed. In a combined count, one faulty device could look like two senders: the device, and the
/// timer of the object that it uses.
pub(crate) type RollbackCounts = [CallCounts; 2];

pub(crate) struct Version {
    pub(crate) package: Arc<Package>,
    pub(crate) stats: Mutex<VersionStats>,
    /// The identity under which the app's code sends nested requests to the API.
    caller: Caller,
    services: Arc<HostServices>,
    call_queues: Mutex<BTreeMap<Role, mpsc::WeakSender<Call>>>,
    /// The `Class.method` names that the code reported when it loaded.
    pub(crate) method_names: OnceLock<BTreeSet<String>>,
    /// The start time of each ban, by device id. A device is banned when one of its calls exceeds a
    /// resource limit.
    banned_devices: Mutex<BTreeMap<u64, Instant>>,
    /// When a speculative method last exceeded a limit.
    speculation_failed_at: Mutex<Option<Instant>>,
    /// Limits the processes that [`Self::run_isolated`] starts.
    isolation_permits: Arc<Semaphore>,
}

/// This node's statistics for one version. They are used for the app's status, its alarms and the
/// automatic rollback.
#[derive(Default)]
pub(crate) struct VersionStats {
    /// Whether callers who are not signed in (visitors) can call the app.
    has_visitors: bool,
    /// The call and failure counts since this version started. They can trigger an automatic
    /// rollback.
    pub(crate) rollback_counts: RollbackCounts,
    /// The call and failure counts since [`crate::host::Host`] last reset them, which it does
    /// periodically. They can raise the alarm about a failing app.
    pub(crate) current_period_counts: CallCounts,
    pub(crate) stats_by_export: BTreeMap<String, HandlerStats>,
    /// For each export that runs queued jobs, the number of consecutive failures and the time of
    /// the last failure.
    pub(crate) consecutive_failures: BTreeMap<String, (u64, Instant)>,
    pub(crate) restart_count: u64,
    /// The roles whose latest process failed to start.
    pub(crate) roles_failing_to_start: BTreeSet<Role>,
    pub(crate) pids: BTreeSet<u32>,
    /// The failures that have a crash report, by [`EngineFailure::grouping_key`].
    pub(crate) reported_failures: BTreeMap<String, ReportedFailure>,
    /// For each reason, the number of failures that get no crash report, because the app may not be
    /// at fault.
    pub(crate) unreported_failures: BTreeMap<String, u64>,
    /// The resources that each exported function has used.
    pub(crate) resource_uses: ResourceUses,
    /// The names of the secrets that a call tried to read while they were not set.
    pub(crate) missing_secrets: BTreeSet<String>,
    /// The recent errors. Each error's text is a key of `reported_failures` or of
    /// `unreported_failures`.
    pub(crate) recent_errors: RecentErrors,
}

impl VersionStats {
    /// Counts a failure that gets no crash report. Support bundles include `reason`, so it must not
    /// contain user data.
    pub(crate) fn count_unreported_failure(&mut self, reason: String) {
        *self.unreported_failures.entry(reason).or_default() += 1;
    }

    /// Returns the counts in which to record a call: those for the rollback, those for the alarm,
    /// both or neither.
    ///
    /// Jobs are recorded in neither. They mostly fail because of an external server or one bad
    /// event, which a rollback does not fix. Calls from anonymous visitors count only towards the
    /// alarm, so that visitors cannot force a rollback.
    fn counts_for_call(
        &mut self,
        role: Role,
        call: Option<&Call>,
    ) -> impl Iterator<Item = &mut CallCounts> {
        let [call_counts, timer_counts] = &mut self.rollback_counts;
        let is_timer = call.is_some_and(|call| call.work.is_timer());

        // Timer runs, and method calls made by jobs, may be processing a visitor's input. If the
        // app has visitors, treat these like calls from a visitor.
        let sender_id = if is_timer {
            None
        } else {
            call.and_then(|call| call.sender_id)
        };
        let may_be_from_visitor =
            self.has_visitors && role != Role::HttpHandlers && sender_id.is_none_or(is_visitor_id);

        let (rollback_counts, alarm_counts) = if role.runs_jobs() {
            (None, None)
        } else if may_be_from_visitor {
            (None, Some(&mut self.current_period_counts))
        } else if is_timer {
            (Some(timer_counts), Some(&mut self.current_period_counts))
        } else {
            (Some(call_counts), Some(&mut self.current_period_counts))
        };
        rollback_counts.into_iter().chain(alarm_counts)
    }
}

impl Version {
    pub(crate) fn new(package: Arc<Package>, services: Arc<HostServices>) -> Arc<Self> {
        let manifest = &package.manifest;
        let caller_name = format!("{APP_PREFIX}{}", manifest.name);
        let document_areas = manifest
            .documents
            .keys()
            .map(|name| format!("{}{name}", rights::DOCUMENT_PREFIX));
        // An area is a bucket or document that the caller may access. An empty list would grant
        // access to all data. To keep the list non-empty, add `caller_name` as a dummy area that
        // matches no bucket.
        let area_names = manifest
            .buckets
            .keys()
            .cloned()
            .chain(document_areas)
            .chain([caller_name.clone()]);
        let allowed_areas = area_names
            .map(|bucket| Area {
                bucket,
                prefix: String::new(),
            })
            .collect();

        let caller = Caller {
            name: caller_name.into(),
            scopes: [Scope::Data].into(),
            allowed_areas,
            via: Via::Token,
            ..Caller::anonymous(None)
        };
        let has_visitors = manifest.has_public_handler_paths();

        Arc::new(Self {
            package,
            stats: Mutex::new(VersionStats {
                has_visitors,
                ..VersionStats::default()
            }),
            caller,
            services,
            call_queues: Mutex::default(),
            method_names: OnceLock::new(),
            banned_devices: Mutex::default(),
            speculation_failed_at: Mutex::default(),
            isolation_permits: Arc::new(Semaphore::new(EXTRA_PROCESSES_MAX)),
        })
    }

    /// Starts the engine processes, and returns their call queues once the first process of each
    /// role is ready.
    pub(crate) async fn start(self: &Arc<Self>) -> Result<CallQueues, EngineFailure> {
        let manifest = &self.package.manifest;
        // One role uses at most half of the cores, so that the rest stay free for the storage
        // engine.
        let pool_size = std::thread::available_parallelism()
            .map_or(1, |cores| (cores.get() / 2).clamp(1, PROCESSES_MAX));
        let has_code = self.package.source.is_some();
        let has_visitors = manifest.has_public_handler_paths();
        let has_objects = !manifest.classes.is_empty();

        let roles = [
            (Role::HttpHandlers, pool_size, has_code),
            (Role::VisitorHandlers, 1, has_visitors && has_code),
            (Role::Methods, pool_size, has_objects),
            (Role::VisitorMethods, 1, has_visitors && has_objects),
            (Role::Tasks, 1, manifest.task_exports().next().is_some()),
            (
                Role::SinkConsumers,
                1,
                manifest.sink_exports().next().is_some(),
            ),
            (
                Role::QueueWorkers,
                1,
                manifest.queue_exports().next().is_some(),
            ),
        ];

        let mut queues = CallQueues::new();
        for (role, process_count, _) in roles.into_iter().filter(|(.., is_used)| *is_used) {
            let mut first_process = Some(Process::start(self, role).await?);
            self.stats
                .lock()
                .pids
                .extend(first_process.as_ref().map(Process::pid));

            let (call_sender, queue) = mpsc::channel(QUEUE_CALLS_MAX);
            self.call_queues
                .lock()
                .insert(role, call_sender.downgrade());
            queues.insert(role, call_sender);
            let queue = Arc::new(CallReceiver::new(queue));
            for _ in 0..process_count {
                worker::spawn_for_request(
                    "app-engine",
                    Arc::clone(self).supervise_process(
                        role,
                        Arc::clone(&queue),
                        first_process.take(),
                    ),
                );
            }
        }
        Ok(queues)
    }

    async fn supervise_process(
        self: Arc<Self>,
        role: Role,
        queue: Arc<CallReceiver>,
        mut started_process: Option<Process>,
    ) {
        let mut drain_tasks = Vec::<JoinHandle<()>>::new();
        loop {
            let started_at = time::mono();
            let start_result = if let Some(started_process) = started_process.take() {
                Ok(started_process)
            } else {
                Process::start(&self, role).await
            };
            let mut process = match start_result {
                Ok(process) => process,
                Err(failure) => {
                    self.record_failed_start(role, failure);
                    if timeout(START_RETRY_DELAY, refuse_all(&queue)).await.is_ok() {
                        return;
                    }
                    continue;
                }
            };

            let pid = process.pid();
            self.stats.lock().pids.insert(pid);
            self.stats.lock().roles_failing_to_start.remove(&role);

            // A process is replaced after it cancels a job, because the job may have left a lock
            // held. The old process then drains: it finishes its running calls.
            //
            // For `Role::QueueWorkers`, postpone the replacement while too many old processes are
            // draining. That is safe: if a queued job blocks on such a lock, it times out and is
            // rerun in a process of its own. Tasks and sink deliveries are not rerun, so their
            // processes are replaced at once.
            let is_replaceable = || {
                role != Role::QueueWorkers
                    || drain_tasks
                        .iter()
                        .filter(|drain_task| !drain_task.is_finished())
                        .count()
                        < EXTRA_PROCESSES_MAX
            };
            let needs_replacement = process.serve(&queue, is_replaceable).await;
            self.stats.lock().pids.remove(&pid);

            drain_tasks.retain(|drain_task| !drain_task.is_finished());
            drain_tasks.push(worker::spawn("app-drain", process.drain()));
            if !needs_replacement {
                return;
            }
            if !role.runs_jobs() && drain_tasks.len() > 1 {
                // Wait for the older process to exit, because each process may hold a full heap.
                let _join_result = drain_tasks.remove(0).await;
            } else if drain_tasks.len() > EXTRA_PROCESSES_MAX {
                // A job may run for a day, so do not wait for a draining process to exit. Abort the
                // newest draining process, which has the least work to lose.
                if let Some(newest_drain_task) = drain_tasks.pop() {
                    newest_drain_task.abort();
                }
            }
            tokio::time::sleep(START_INTERVAL_MIN.saturating_sub(started_at.elapsed())).await;
        }
    }

    /// Runs a job in a dedicated process. Any crash or timeout can then be attributed to that job.
    pub(crate) async fn run_isolated(
        self: &Arc<Self>,
        work: Work,
    ) -> Result<oneshot::Receiver<CallOutcome>, CallError> {
        let permit = timeout(
            QUEUE_TIMEOUT,
            Arc::clone(&self.isolation_permits).acquire_owned(),
        )
        .await
        .map_err(|_elapsed| CallError::Busy)?;
        let process = Process::start(self, work.role())
            .await
            .map_err(|_start_failure| CallError::NotRunning)?;

        let (reply_sender, reply_receiver) = oneshot::channel();
        worker::spawn("app-alone", async move {
            process
                .run_single_call(Call::new(work, None, reply_sender))
                .await;
            drop(permit);
        });
        Ok(reply_receiver)
    }

    pub(crate) fn encode_load_message(&self, role: Role) -> Vec<u8> {
        let manifest = &self.package.manifest;
        let alarm_names: Vec<_> = manifest.alarms.keys().collect();
        let format_versions_by_class: BTreeMap<_, _> = manifest
            .classes
            .iter()
            .map(|(name, class)| (name, class.format_version))
            .collect();
        let manifest_json = json!({
            "name": manifest.name,
            "version": manifest.version,
            "alarms": alarm_names,
            "classes": format_versions_by_class,
            "outputs": Vec::from_iter(manifest.buckets.keys().filter(|bucket| manifest.allows_object_puts(bucket))),
            "queues": Vec::from_iter(manifest.buckets.keys().filter(|bucket| manifest.is_queue(bucket))),
            "servers": Vec::from_iter(manifest.servers.keys()),
            "secrets": Vec::from_iter(manifest.secrets.keys()),
            "live": Vec::from_iter(manifest.buckets.keys().filter(|bucket| manifest.allows_live_stream(bucket))),
            "files": Vec::from_iter(manifest.buckets.keys().filter(|bucket| manifest.holds_files(bucket))),
            "is_test": self.services.runs_tests,
            "jobs": Vec::from_iter(manifest.job_exports()),
        })
        .to_string();

        let mut message = Vec::new();
        wire::write_frame(
            &mut message,
            &ToEngine::Load {
                runs_jobs: role.runs_jobs(),
                code: self
                    .package
                    .source
                    .as_ref()
                    .map_or("", |source| &source.code),
                manifest_json: &manifest_json,
            },
        );
        message
    }

    /// Serves a nested request of `call`. The request is addressed to the API or to an external
    /// server.
    pub(crate) fn serve_nested_request(
        &self,
        call: &Call,
        http_method: &str,
        path: &str,
        content: Content<'_>,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let attempt_expired_response = || {
            messages::problem_response(504, "job_over", "this try has lost its turn or its time")
        };
        let Work::Job { lease, .. } = &call.work else {
            return self.route_nested_request(&call.work, http_method, path, content);
        };
        if call.reply_sender.is_closed() {
            return Box::pin(future::ready(attempt_expired_response()));
        }

        let response = self.route_nested_request(&call.work, http_method, path, content);
        let Some(mut lease) = lease.clone() else {
            return response;
        };
        Box::pin(async move {
            if lease.wait_until_valid().await.is_ok() {
                response.await
            } else {
                attempt_expired_response()
            }
        })
    }

    /// Routes a nested request to the API or to an external server. The request is not sent until
    /// the returned future is polled.
    fn route_nested_request(
        &self,
        work: &Work,
        http_method: &str,
        path: &str,
        content: Content<'_>,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let invalid_request = || Box::pin(future::ready(messages::invalid_request_response()));
        let server_target = path.strip_prefix(messages::SERVER_PATH_PREFIX);
        // Refuse a method's writes and its requests to external servers. A method must have no side
        // effects, because its result may be discarded. That happens if another write changes the
        // object's state before the method's new state is saved.
        if work.role() == Role::Methods && (http_method != "GET" || server_target.is_some()) {
            return invalid_request();
        }

        self.stats.lock().resource_uses.record(
            &self.package.manifest,
            work.export_name(),
            (http_method, path),
        );
        if let Some((target, servers)) = server_target.zip(self.services.external_servers.as_ref())
        {
            return servers.fetch(
                &self.package.manifest,
                work.role(),
                (http_method, target),
                content,
            );
        }

        let Some((mut request, api_handler)) =
            messages::request_from_engine(http_method, path, content)
                .zip(self.services.nested_request_handler.read().clone())
        else {
            return invalid_request();
        };

        let (share, invoking_token_identity) = if let Work::Fetch {
            share, token_hash, ..
        } = work
        {
            (share.clone(), *token_hash)
        } else {
            (None, None)
        };
        request.extensions_mut().insert(NestedCaller(Caller {
            share,
            invoking_token_identity,
            ..self.caller.clone()
        }));
        if let Some(attempt) = work.attempt() {
            // Count the bytes that the job writes. Skip batch requests, which may contain only
            // reads. The batch handler counts their writes itself.
            if http_method != "GET" && request.uri().path() != "/v1/batch" {
                attempt.run.add_written_bytes(
                    (WRITE_OVERHEAD_BYTES + path.len() + request.body().len()) as u64,
                );
            }
            request.extensions_mut().insert(Arc::clone(&attempt.run));
        }
        api_handler(request)
    }

    /// Returns a call to its queue, for another process to run. The call must not have had any
    /// effect yet.
    pub(crate) fn requeue(&self, call: Call) {
        match call
            .work
            .select_queue(call.sender_id, &self.call_queues.lock())
            .and_then(|queue| queue.upgrade()?.try_reserve_owned().ok())
        {
            Some(permit) => drop(permit.send(call)),
            None => call.refuse(CallError::Interrupted),
        }
    }

    /// Bans the device whose call has exceeded a resource limit, for [`DEVICE_BAN_DURATION`]. A
    /// timeout causes no ban.
    fn ban_device(&self, call: &Call, failure: &EngineFailure) {
        let Some(device_id) = call.sender_id else {
            return;
        };
        if matches!(failure, EngineFailure::Call(Cause::OutOfTime, _)) {
            return;
        }

        let mut banned_devices = self.banned_devices.lock();
        banned_devices.retain(|_, banned_at| banned_at.elapsed() < DEVICE_BAN_DURATION);
        banned_devices.insert(device_id, time::mono());
    }

    pub(crate) fn is_banned(&self, device_id: u64, now: Instant) -> bool {
        self.banned_devices
            .lock()
            .get(&device_id)
            .is_some_and(|banned_at| now < *banned_at + DEVICE_BAN_DURATION)
    }

    fn may_speculate(&self, now: Instant) -> bool {
        self.speculation_failed_at
            .lock()
            .is_none_or(|failed_at| now >= failed_at + SPECULATION_PAUSE)
    }

    /// Records a call's outcome, and sends it to the caller. `has_dependency_failed` means that
    /// Ringfort or an external server could not serve one of the call's nested requests. A failure
    /// of the call then does not count towards a rollback.
    pub(crate) fn finish_call(
        &self,
        call: Call,
        mut outcome: CallOutcome,
        has_dependency_failed: bool,
    ) {
        if let (Ok(response), Ok(version_header)) = (
            &mut outcome,
            HeaderValue::from_bytes(self.package.manifest.version.as_bytes()),
        ) {
            response
                .headers_mut()
                .insert(APP_VERSION_HEADER, version_header);
        }

        let has_failed = match &outcome {
            Ok(response) => response.status() == StatusCode::INTERNAL_SERVER_ERROR,
            Err(error) => matches!(error, CallError::CodeFailed(_)) || call.work.role().runs_jobs(),
        };
        // The outcome statistics count every `Err` as unsuccessful. `has_failed` is narrower,
        // because it can cause a rollback. For example, it excludes a nested request's error that
        // an HTTP handler did not catch.
        let result_label = match outcome {
            Err(CallError::NestedRequestFailed { status: 429 })
                if call.sender_id.is_some_and(is_visitor_id) =>
            {
                SeriesResult::VisitorRefused
            }
            Ok(_) if !has_failed => SeriesResult::Ok,
            Ok(_) | Err(_) => SeriesResult::Failed,
        };

        let duration = call.queued_at.elapsed();
        let labeled_outcome = outcomes::Outcome::new(
            call.work.activity_label(),
            (SeriesKind::Export, call.work.export_name()),
            result_label,
        );
        self.services.outcome_stats.add(
            &outcomes::Outcome {
                duration,
                ..labeled_outcome
            },
            1,
        );

        let mut stats = self.stats.lock();
        for counts in stats.counts_for_call(call.work.role(), Some(&call)) {
            counts.count_call(call.sender_id, has_failed && !has_dependency_failed);
        }
        // Do not attribute the failure to its sender if that is a user or a visitor. The alarm
        // ignores failures that all come from one sender, because they suggest a faulty device. It
        // would otherwise also ignore a single failing web caller, such as a webhook.
        if has_failed && !has_dependency_failed && call.sender_id.is_some_and(is_user_or_visitor_id)
        {
            stats.current_period_counts.mark_failure_unattributed();
        }
        stats
            .stats_by_export
            .entry(call.work.export_name().to_owned())
            .or_default()
            .record_call(has_failed, duration);

        // Record the failed nested request as the cause of this failure, with two exceptions:
        // - Status 500 comes from a failed method, whose own process reports the failure.
        // - If the job's caller has stopped waiting, this node refused the request on purpose.
        if let Err(CallError::NestedRequestFailed { status }) = outcome
            && has_failed
            && status != 500
            && !call.reply_sender.is_closed()
        {
            let export = call.work.export_name();
            stats.count_unreported_failure(format!(
                "{export} could not reach its data or a server ({status}); see `ringfort app logs`"
            ));
        }

        let awaits_restore = matches!(outcome, Err(CallError::NestedRequestFailed { status: 503 }))
            && (self.services.has_restoring_buckets)();
        if call.work.role() == Role::QueueWorkers && !awaits_restore {
            let export = call.work.export_name();
            let previous_failure_count = stats
                .consecutive_failures
                .remove(export)
                .map_or(0, |(count, _)| count);
            if has_failed {
                stats.consecutive_failures.insert(
                    export.to_owned(),
                    (previous_failure_count + 1, time::mono()),
                );
            }
        }

        drop(stats);
        drop(call.work);
        // The send fails if the client has stopped waiting.
        let _send_result = call.reply_sender.send(outcome);
    }

    fn record_failed_start(self: &Arc<Self>, role: Role, failure: EngineFailure) {
        self.stats.lock().roles_failing_to_start.insert(role);
        if matches!(failure, EngineFailure::Call(..)) {
            return self.record_process_death(role, failure, None);
        }

        // The app's code did not throw, and has loaded on this node before. So the machine is at
        // fault.
        self.record_machine_fault(failure);
    }

    /// Records a failure that the machine caused. It counts towards the alarm, but not towards a
    /// rollback.
    fn record_machine_fault(self: &Arc<Self>, failure: EngineFailure) {
        self.record_failure(failure);
        let mut stats = self.stats.lock();
        stats.restart_count += 1;
        stats.current_period_counts.count_process_death(None);
    }

    pub(crate) fn record_process_death(
        self: &Arc<Self>,
        role: Role,
        failure: EngineFailure,
        call: Option<&Call>,
    ) {
        if matches!(failure, EngineFailure::Killed(_)) {
            return self.record_machine_fault(failure);
        }

        self.record_failure(failure);
        let mut stats = self.stats.lock();
        stats.restart_count += 1;
        for counts in stats.counts_for_call(role, call) {
            counts.count_process_death(call.and_then(|call| call.sender_id));
        }
    }

    /// Logs a failure, and requests a crash report unless the version has `CRASH_REPORTS_MAX`
    /// already. Failures with the same grouping key share one report.
    pub(crate) fn record_failure(self: &Arc<Self>, failure: EngineFailure) {
        let log_text = match failure {
            // The app has just logged the error itself, so omit the details.
            EngineFailure::Call(Cause::Status500, _) => {
                "the app failed: it answered 500".to_owned()
            }
            EngineFailure::Call(..)
            | EngineFailure::Process(_)
            | EngineFailure::Signal(..)
            | EngineFailure::Killed(_) => {
                format!(
                    "the app failed: {}",
                    wire::truncate(&failure.full_text(&self.package), 2 * TEXT_BYTES_MAX)
                )
            }
        };

        let grouping_key = failure.grouping_key(&self.package);
        let mut stats = self.stats.lock();
        let component = match &failure {
            EngineFailure::Call(_, thrown) => {
                ResourceKind::Export.named(thrown.export.as_deref().unwrap_or(HTTP_HANDLER_EXPORT))
            }
            EngineFailure::Process(_) | EngineFailure::Signal(..) | EngineFailure::Killed(_) => {
                Resource::APP
            }
        };
        stats.recent_errors.record(component, grouping_key.clone());

        let reported_failures = &mut stats.reported_failures;
        if let Some(reported) = reported_failures.get(&grouping_key) {
            reported
                .repeat_counter
                .record_repeat((self.services.now_ms)());
        } else if reported_failures.len() < CRASH_REPORTS_MAX
            && self
                .services
                .failure_sender
                .try_send((
                    Arc::clone(self),
                    failure,
                    self.services.log.recent_entries(),
                ))
                .is_ok()
        {
            reported_failures.insert(grouping_key, ReportedFailure::default());
        }
        self.services.log.add(
            &self.package.manifest.version,
            "error",
            [log_text].into_iter(),
        );
    }

    pub(crate) fn dependencies(&self) -> Dependencies {
        let stats = self.stats.lock();
        let with_redacted_reason =
            |error: RecentError| match stats.reported_failures.get(&error.reason) {
                Some(ReportedFailure { reason, .. }) => (!reason.is_empty()).then(|| RecentError {
                    reason: reason.clone(),
                    ..error
                }),
                None => stats
                    .unreported_failures
                    .contains_key(&error.reason)
                    .then_some(error),
            };

        let mut errors =
            Vec::from_iter(stats.recent_errors.list().filter_map(with_redacted_reason));
        errors.extend(
            self.services
                .external_servers
                .iter()
                .flat_map(|servers| servers.recent_errors()),
        );
        let uses = stats
            .resource_uses
            .all_dependencies(&self.package.manifest, stats.stats_by_export.keys());
        Dependencies {
            uses,
            write_only_uses: stats.resource_uses.write_only_uses(),
            errors,
            blocking_conditions: Vec::new(),
        }
    }

    /// Counts a duplicate call. Such a call repeated an idempotency key, and received the stored
    /// result.
    pub(crate) fn record_duplicate_call(&self, export: &str) {
        self.services.outcome_stats.add(
            &outcomes::Outcome::new(
                METHOD_CALLS,
                (SeriesKind::Export, export),
                SeriesResult::Duplicate,
            ),
            1,
        );
    }

    /// Records that `export` has read a secret that is not set, and returns the reason for the
    /// call's failure.
    fn record_missing_secret(&self, export: &str, name: &str) -> String {
        let reason = format!("{export} needs the secret `{name}`, which this site has not set");
        self.log("warn", &[&reason]);

        let mut stats = self.stats.lock();
        stats.missing_secrets.insert(name.to_owned());
        stats
            .recent_errors
            .record(ResourceKind::Export.named(export), reason.clone());
        stats.count_unreported_failure(reason.clone());
        reason
    }

    /// Records that `export` writes to `bucket`.
    pub(crate) fn record_put(&self, export: &str, bucket: &str) {
        self.stats
            .lock()
            .resource_uses
            .record_put(&self.package.manifest, export, bucket);
    }

    pub(crate) fn log(&self, level: &str, arguments: &[&str]) {
        let Some(source) = &self.package.source else {
            return;
        };
        let arguments = arguments
            .iter()
            .map(|argument| source.map_stack_traces(wire::truncate(argument, TEXT_BYTES_MAX)));
        self.services
            .log
            .add(&self.package.manifest.version, level, arguments);
    }

    pub(crate) fn set_alarm(&self, name: &str, is_raised: bool) {
        if self.package.manifest.alarms.contains_key(name) {
            let at_ms = (self.services.now_ms)();
            self.services
                .alarms
                .lock()
                .insert(name.to_owned(), AppAlarmState { is_raised, at_ms });
        }
    }
}

/// Refuses every call in the queue, until the queue is closed.
async fn refuse_all(queue: &CallReceiver) {
    loop {
        let Some(call) = queue.lock().await.recv().await else {
            return;
        };
        call.refuse(CallError::NotRunning);
    }
}
