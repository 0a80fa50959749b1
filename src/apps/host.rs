//! Runs the active version of the app (the JavaScript code that is deployed to the cluster) on this
//! node, and passes requests to it. The code runs in child processes, the "engine processes".
//!
//! During a deployment, the previous version serves requests until the new version has loaded. If
//! the new version loads but its calls then keep failing on this node, the [`Host`] proposes a
//! rollback.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Response;
use http::request::Parts;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::level::FormatLevel;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::call::{Call, CallError, CallOutcome, QUEUE_TIMEOUT, Role, WebCaller, Work};
use crate::failure::{EngineFailure, NativeStack, RedactedFailure, ReportedFailure};
use crate::messages;
use crate::object_stats::ObjectStats;
use crate::package::Package;
use crate::pages::{EARLIER_VERSIONS_MAX, Pages, VersionFiles};
use crate::servers::ExternalServers;
use crate::store::PackageStore;
use crate::version::process::Process;
use crate::version::shared::{HostServices, UnreportedFailure};
use crate::version::{CRASH_REPORTS_MAX, CallQueues, QUEUE_CALLS_MAX, RollbackCounts, Version};
use ringfort_base::message::without_outcome;
use ringfort_base::{tick, time};
use ringfort_control::consensus::Consensus as _;
use ringfort_engine::wire::CALL_TIMEOUT;
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::tally::CallCounts;
use ringfort_proto::app::{App, AppAlarmState, AppCommand, AppRequest, PackageId, Rollback};
use ringfort_proto::control::Command;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::fitness::Impairment;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::share::Pool;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};

pub use crate::version::shared::{NestedCaller, NestedRequestHandler};
pub use ringfort_engine::wire::{BODY_BYTES_MAX as REPLY_BYTES_MAX, CALL_TIMEOUT as REPLY_TIME};

/// A call takes one semaphore permit for every `BYTES_PER_PERMIT` bytes of its request. As a
/// result, `request_permits` limits the request data of all unfinished calls to 32 MiB.
const BYTES_PER_PERMIT: usize = 8 << 10;
/// The interval between health checks. Each check also proposes the changes in the app's alarms to
/// Raft, so there is at most one such proposal per interval.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The timeout for loading the previous version's package when a new version starts. Open browser
/// tabs may still request scripts from that package.
const PREVIOUS_PACKAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// If all failures come from one device, an automatic rollback waits until this long after the
/// deployment. In that time, calls from other devices may show that the version works.
const SINGLE_DEVICE_ROLLBACK_DELAY_MS: u64 = 5_000;
/// Calls and failures are counted in periods of this length. The alarm about a failing app
/// (`AppFailing`) uses the counts of the current and the previous period.
const ALARM_PERIOD: Duration = Duration::from_secs(150);

/// The version of the app that this node runs, with its call queues and health.
#[derive(Clone, Default)]
pub(crate) struct RunningApp {
    /// The revision that this node last tried to switch to, successfully or not. The app's revision
    /// is a cluster-wide number that changes with each deployment or rollback.
    pub(crate) revision: u64,
    pub(crate) version: Option<Arc<Version>>,
    call_queues: Arc<CallQueues>,
    pub(crate) pages: Option<Arc<Pages>>,
    /// The previous version's call and failure counts. They are the baseline for deciding on an
    /// automatic rollback.
    previous_version_counts: RollbackCounts,
    /// The call and failure counts of the last complete [`ALARM_PERIOD`].
    pub(crate) previous_period_counts: CallCounts,
    /// Why the active version failed to start, and the time of that attempt.
    pub(crate) start_failure: Option<(String, Instant)>,
    /// Why the running package would be rejected at its next start, for example because its signing
    /// key is no longer trusted.
    pub(crate) trust_error: Option<String>,
}

/// Runs the app on this node, and passes calls to it.
pub struct Host {
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    pub(crate) packages: Arc<PackageStore>,
    pub(crate) services: Arc<HostServices>,
    pub(crate) running_app: watch::Sender<RunningApp>,
    pub(crate) object_stats: ObjectStats,
    shutdown_signal: ShutdownSignal,
    /// Limits the total size of unfinished calls; see [`BYTES_PER_PERMIT`].
    request_permits: Arc<Semaphore>,
    /// Like `request_permits`, but smaller, and for the calls of visitors (callers who are not
    /// signed in).
    visitor_permits: Arc<Semaphore>,
    failure_receiver: tokio::sync::Mutex<mpsc::Receiver<UnreportedFailure>>,
}

impl RunningApp {
    /// Enqueues a call. `sender_id` identifies the caller, such as a device. The returned future
    /// does not keep the version's engine processes alive.
    pub(crate) fn enqueue(
        &self,
        work: Work,
        sender_id: Option<u64>,
    ) -> Result<impl Future<Output = CallOutcome> + use<>, CallError> {
        let queue = work
            .select_queue(sender_id, &self.call_queues)
            .ok_or(CallError::NoApp)?;
        let (reply_sender, reply_receiver) = oneshot::channel();
        queue
            .try_send(Call::new(work, sender_id, reply_sender))
            .map_err(|_full| CallError::Busy)?;
        Ok(async {
            reply_receiver
                .await
                .unwrap_or(Err(CallError::OutcomeUnknown))
        })
    }

    /// Checks that the caller may call the app, and returns the maximum body size in bytes.
    pub(crate) fn authorize(
        &self,
        caller: &Caller,
        web_caller: Option<&WebCaller>,
        path: &str,
    ) -> Result<usize, CallError> {
        let manifest = &self
            .version
            .as_ref()
            .ok_or(CallError::NotRunning)?
            .package
            .manifest;
        self.call_queues
            .get(&Role::HttpHandlers)
            .ok_or(CallError::NoApp)?;

        // The HTTP server for the app's web pages has already authorized this request. Check again,
        // because another version of the app may have become active since.
        if let Some(web_caller) = web_caller {
            let is_user = matches!(web_caller, WebCaller::User { .. });
            return match &manifest.web {
                Some(web_section) if is_user || web_section.is_public(path) => {
                    Ok(manifest.body_bytes_max)
                }
                Some(_) | None => Err(NodeError::Forbidden(
                    "the app no longer serves this path".to_owned(),
                )
                .into()),
            };
        }

        // Refuse callers who authenticate with an admin console session. Otherwise any web page
        // that an admin opens could use that session to call the app (cross-site request forgery).
        let is_authorized = match &caller.device {
            Some(device) => manifest.fleets.contains_key(&device.fleet),
            None => {
                caller.may(Need::Data)
                    && !caller.has_restricted_access()
                    && caller.via != Via::Session
            }
        };
        if !is_authorized {
            let reason = "the app admits the devices of the fleets in its app.toml, and tokens with the scope data for all data";
            return Err(NodeError::Forbidden(reason.to_owned()).into());
        }

        if caller.device.is_some()
            && manifest
                .web
                .as_ref()
                .is_some_and(|web_section| !web_section.is_open_to_devices(path))
        {
            let reason = "a device may call only the paths in `web.devices` of the app's app.toml";
            return Err(NodeError::Forbidden(reason.to_owned()).into());
        }
        Ok(manifest.body_bytes_max)
    }
}

impl Host {
    pub fn new(
        runtime: &Runtime,
        packages: Arc<PackageStore>,
        servers: Arc<ExternalServers>,
    ) -> Self {
        let (failure_sender, failure_receiver) = mpsc::channel(CRASH_REPORTS_MAX);
        let cluster = runtime.cluster.clone();
        let control = runtime.control.clone();
        let control_for_secrets = runtime.control.clone();
        Self {
            addresses: runtime.addresses.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            packages,
            services: Arc::new(HostServices {
                now_ms: Box::new(move || cluster.earliest_time_ms()),
                has_restoring_buckets: Box::new(move || control.state().has_closed_buckets()),
                current_secrets: Box::new(move || {
                    Arc::clone(control_for_secrets.state().sections.app_secrets.arc())
                }),
                external_servers: Some(servers),
                outcome_stats: runtime.request_outcomes.clone(),
                failure_sender,
                ..HostServices::without_node()
            }),
            object_stats: ObjectStats::default(),
            running_app: watch::Sender::default(),
            shutdown_signal: runtime.closing.clone(),
            request_permits: Arc::new(Semaphore::new(QUEUE_CALLS_MAX)),
            visitor_permits: Arc::new(Semaphore::new(QUEUE_CALLS_MAX / 4)),
            failure_receiver: failure_receiver.into(),
        }
    }

    /// Sets the API that serves the app's own requests to Ringfort. The constructor cannot take the
    /// API: the API is built from the complete node, and the node contains this `Host`.
    pub fn set_api(&self, api: NestedRequestHandler) {
        *self.services.nested_request_handler.write() = Some(api);
    }

    /// Authorizes a caller before its request body is read, and returns the maximum body size in
    /// bytes.
    pub fn authorize(&self, caller: &Caller, request_parts: &Parts) -> Result<usize, CallError> {
        if self.is_suspended() {
            return Err(CallError::NotRunning);
        }
        self.running_app.borrow().authorize(
            caller,
            request_parts.extensions.get(),
            request_parts.uri.path(),
        )
    }

    /// Whether the app is suspended. After a restore from a backup, the app accepts no calls until
    /// an admin starts it. A suspended app is still loaded, so that its status can list the
    /// remaining setup steps.
    pub fn is_suspended(&self) -> bool {
        self.control.state().sections.site_app_state.is_suspended
    }

    /// Waits up to `QUEUE_TIMEOUT` for an app that is still loading, for example after the node
    /// has started.
    pub async fn wait_until_running(&self) -> Result<(), CallError> {
        if self.control.state().sections.app.active_version().is_none() {
            self.control.catch_up_if_possible().await;
        }

        let state = self.control.state();
        if state.is_app_blocked_by_restore() {
            return Err(CallError::NotRunning);
        }
        state
            .sections
            .app
            .active_version()
            .ok_or(CallError::NoApp)?;
        self.wait_for_revision(state.sections.app.revision, QUEUE_TIMEOUT)
            .await;
        Ok(())
    }

    /// Waits at most `time_limit` for this node to switch to `revision`. A failed switch ends the
    /// wait too.
    pub(crate) async fn wait_for_revision(&self, revision: u64, time_limit: Duration) {
        let _timed_out = timeout(
            time_limit,
            self.running_app
                .subscribe()
                .wait_for(|running_app| running_app.revision >= revision),
        )
        .await
        .is_err();
    }

    /// Enqueues a request for the app's HTTP handler, `fetch`. A handler that has started keeps
    /// running even if the returned future is dropped. `token_claims` is the payload of the calling
    /// device's token.
    pub fn fetch(
        &self,
        caller: &Caller,
        request_parts: &Parts,
        url: String,
        body: Bytes,
        token_claims: &str,
    ) -> Result<impl Future<Output = Result<Response<Bytes>, CallError>> + use<>, CallError> {
        let web_caller = request_parts.extensions.get::<WebCaller>();
        let caller_identity = match web_caller {
            Some(web_caller) => serde_json::json!(web_caller).to_string(),
            None => token_claims.to_owned(),
        };
        let (role, semaphore) = match web_caller {
            Some(WebCaller::Visitor { .. }) => (Role::VisitorHandlers, &self.visitor_permits),
            Some(WebCaller::User { .. }) | None => (Role::HttpHandlers, &self.request_permits),
        };

        let headers = messages::headers_for_engine(&request_parts.headers);
        let caller_share_permit = caller
            .share
            .as_ref()
            .map(|share| share.take(Pool::AppCalls, 1))
            .transpose()?;
        let request_bytes = url.len() + headers.len() + caller_identity.len() + body.len();
        let permit_count =
            u32::try_from(request_bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX);
        let permits = Arc::clone(semaphore)
            .try_acquire_many_owned(permit_count)
            .map_err(|_full| CallError::Busy)?;

        // The token's hash keeps the idempotency keys of different tokens apart. Omit the hash
        // below data format level 4, because the cluster may then contain older nodes that do not
        // use it. A retry must get the same key on every node.
        let token_hash = match caller.token_identity() {
            Some(token_hash) if self.control.state().level() >= FormatLevel::FOUR => {
                Some(token_hash)
            }
            _ => None,
        };
        let work = Work::Fetch {
            method: request_parts.method.clone(),
            url,
            headers,
            body,
            device: caller.device.clone(),
            caller_identity,
            role,
            share: caller.share.clone(),
            token_hash,
            _permits: (permits, caller_share_permit),
        };

        let running_app = self.running_app.borrow();
        running_app.authorize(caller, web_caller, request_parts.uri.path())?;
        let pending_outcome = running_app.enqueue(
            work,
            caller.share.as_ref().map(|share| share.owner_id().get()),
        )?;
        Ok(async {
            timeout(QUEUE_TIMEOUT + CALL_TIMEOUT, pending_outcome)
                .await
                .unwrap_or(Err(CallError::OutcomeUnknown))
        })
    }

    /// Waits for the next failure that needs a crash report. Returns `None` when the node stops.
    pub async fn next_failure(&self) -> Option<(RedactedFailure, Option<NativeStack>)> {
        let (version, failure, log_entries) = tokio::select! {
            () = self.shutdown_signal.wait_until_begun() => return None,
            received = async { self.failure_receiver.lock().await.recv().await } => received?,
        };

        let redact_failure = move || {
            let redacted_failure = failure.redact(&version.package, &log_entries);

            let grouping_key = failure.grouping_key(&version.package);
            let mut stats = version.stats.lock();
            let reported_failure = stats.reported_failures.entry(grouping_key).or_default();
            reported_failure.reason.clone_from(&redacted_failure.reason);
            Ok((
                RedactedFailure {
                    repeat_counter: reported_failure.repeat_counter.clone(),
                    ..redacted_failure
                },
                failure.into_native_stack(),
            ))
        };
        worker::run_blocking("describing a failure of the app", redact_failure)
            .await
            .ok()
    }

    fn publish_engine_health(&self) {
        let running_app = self.running_app.borrow();
        let has_failing_process_starts = running_app
            .version
            .as_ref()
            .is_some_and(|version| !version.stats.lock().roles_failing_to_start.is_empty());
        self.cluster.set_impaired(
            Impairment::App,
            running_app.start_failure.is_some() || has_failing_process_starts,
        );
    }

    /// Verifies the running package's signature again after a settings change. If an admin has
    /// removed the signing key, the problem then shows immediately, and not only at the next
    /// restart.
    async fn recheck_signature(&self) {
        let Some(package) = self.running_package() else {
            return;
        };
        let trust_error = self
            .packages
            .open(package.bytes.clone())
            .await
            .err()
            .map(without_outcome);

        // Notify subscribers only if `trust_error` has changed. The workers that run the app's
        // queued jobs treat every notification as a new version of the app.
        self.running_app.send_if_modified(|running_app| {
            std::mem::replace(&mut running_app.trust_error, trust_error) != running_app.trust_error
        });
    }

    async fn switch_to(&self, app: &App) {
        let revision = app.revision;
        let Some(active_version) = app.active_version() else {
            self.services.alarms.lock().clear();
            self.running_app.send_replace(RunningApp {
                revision,
                ..RunningApp::default()
            });
            return;
        };

        let start_result = async {
            let (version, call_queues) = self.start(active_version.package).await?;
            let pages = self.load_pages(&version.package, app).await?;
            Ok::<_, StartError>((version, call_queues, pages))
        }
        .await;

        self.running_app
            .send_modify(|running_app| match start_result {
                Ok((version, call_queues, pages)) => {
                    tracing::info!(
                        app = active_version.name,
                        version = active_version.version,
                        "the app runs"
                    );
                    let previous_version_counts = running_app
                        .version
                        .as_ref()
                        .map(|previous_version| previous_version.stats.lock().rollback_counts)
                        .unwrap_or_default();
                    *running_app = RunningApp {
                        revision,
                        version: Some(version),
                        call_queues,
                        pages,
                        previous_version_counts,
                        ..RunningApp::default()
                    };
                }
                Err(error) => {
                    let why = error.to_string();
                    if running_app
                        .start_failure
                        .as_ref()
                        .is_none_or(|(previous_reason, _)| *previous_reason != why)
                    {
                        tracing::warn!(
                            app = active_version.name,
                            version = active_version.version,
                            why,
                            "the app cannot be started"
                        );
                    }
                    running_app.revision = revision;
                    running_app.start_failure = Some((why, time::mono()));
                }
            });

        self.packages.prune_cache().await;
    }

    async fn start(
        &self,
        package_id: PackageId,
    ) -> Result<(Arc<Version>, Arc<CallQueues>), StartError> {
        let version = Version::new(
            self.packages.open_stored(package_id).await?,
            Arc::clone(&self.services),
        );
        let call_queues = version
            .start()
            .await
            .map_err(|failure| LoadError::new(&failure, &version.package))?;
        Ok((version, Arc::new(call_queues)))
    }

    async fn load_pages(
        &self,
        package: &Arc<Package>,
        app: &App,
    ) -> Result<Option<Arc<Pages>>, NodeError> {
        let Some(current_files) = prepare_pages(Arc::clone(package)).await? else {
            return Ok(None);
        };

        // Keep serving the static files of earlier versions, for browser tabs that are still open.
        // Start with the files that are already loaded. They may include those of a rolled-back
        // version, which the cluster's state no longer lists.
        let running_pages = self.running_app.borrow().pages.clone();
        let loaded_files = running_pages.iter().flat_map(|pages| {
            [&pages.current_files]
                .into_iter()
                .chain(&pages.earlier_files)
        });
        let mut earlier_files = Vec::from_iter(
            loaded_files
                .filter(|files| files.package_id != package.id)
                .cloned(),
        );
        earlier_files.truncate(EARLIER_VERSIONS_MAX);

        if let Some(previous_version) = app.previous_version()
            && earlier_files
                .iter()
                .all(|files| files.package_id != previous_version.package)
        {
            match timeout(
                PREVIOUS_PACKAGE_TIMEOUT,
                self.packages.open_stored(previous_version.package),
            )
            .await
            {
                Ok(Ok(previous_package)) => {
                    earlier_files.truncate(EARLIER_VERSIONS_MAX - 1);
                    earlier_files.extend(prepare_pages(previous_package).await?);
                }
                Ok(Err(_)) | Err(_) => {
                    tracing::info!("the pages of the app's previous version are not available")
                }
            }
        }
        Ok(Some(Arc::new(Pages {
            current_files,
            earlier_files,
        })))
    }

    /// Rolls the active version back if its calls keep failing on this node during its trial
    /// period. A version that fails to start is not rolled back.
    async fn roll_back_if_failing(&self) -> Result<(), NodeError> {
        let state = self.control.state();
        let app = &state.sections.app;
        let now_ms = self.cluster.earliest_time_ms();
        let RunningApp {
            revision,
            version: Some(version),
            previous_version_counts,
            start_failure: None,
            ..
        } = self.running_app.borrow().clone()
        else {
            return Ok(());
        };

        let mut rollback_counts = version.stats.lock().rollback_counts;
        let rollback_reason = |rollback_counts: &RollbackCounts| {
            rollback_counts
                .iter()
                .zip(&previous_version_counts)
                .find_map(|(counts, previous_counts)| counts.failure_reason(previous_counts))
        };
        if revision != app.revision
            || !app.is_on_trial_at(now_ms)
            || rollback_reason(&rollback_counts).is_none()
        {
            return Ok(());
        }

        // If all failures on this node come from one device, the device may be at fault. Add the
        // callers and failing devices that the other nodes have seen, and then decide again.
        if rollback_counts.iter().any(CallCounts::blames_one_device) {
            if state.active_app_version()?.deployed_ms.abs_diff(now_ms)
                < SINGLE_DEVICE_ROLLBACK_DELAY_MS
            {
                return Ok(());
            }
            let request = DiagnosisQuery::App(AppRequest::CallCounts { revision });
            let (responses, _) = self
                .cluster
                .query_all(request, HEALTH_CHECK_INTERVAL, async {
                    RollbackCounts::default()
                })
                .await;
            for peer_rollback_counts in &responses {
                for (counts, peer_counts) in rollback_counts.iter_mut().zip(peer_rollback_counts) {
                    counts.add_senders_of(peer_counts);
                }
            }
        }
        let Some(reason) = rollback_reason(&rollback_counts) else {
            return Ok(());
        };

        // Opening the previous package fails if its signing key is no longer trusted. That prevents
        // the rollback, as intended.
        let previous_package = self
            .packages
            .open_stored(state.previous_app_version()?.package)
            .await?;
        if !version.package.can_roll_back_to(&previous_package) {
            return Ok(());
        }

        let most_frequent_failure = version
            .stats
            .lock()
            .reported_failures
            .values()
            .map(ReportedFailure::count_and_reason)
            .max();
        let (_, most_frequent_reason) = most_frequent_failure.unwrap_or_default();
        let main_cause_suffix = most_frequent_reason
            .split_once(": ")
            .map(|(_, description)| {
                format!(
                    "; most often {}",
                    ringfort_engine::wire::truncate(description, 300)
                )
            });

        let failing_version = &state.active_app_version()?.version;
        let previous_version = &state.previous_app_version()?.version;
        let full_reason = format!(
            "from {failing_version} to {previous_version}, because {reason}{}",
            main_cause_suffix.unwrap_or_default()
        );

        let local_caller = Caller {
            name: self.cluster.identity.name.as_str().into(),
            ..Caller::local()
        };
        let rollback = Rollback {
            reason: full_reason,
            at_ms: now_ms,
            is_automatic: true,
        };
        self.control
            .submit(
                &local_caller,
                Command::App(AppCommand::RollBack { revision, rollback }),
            )
            .await
            .map(drop)
    }

    /// Returns the alarm changes (raised or cleared) that the app made on this node and that are
    /// not yet in the cluster's replicated state.
    pub(crate) fn unpublished_alarms(&self, app: &App) -> BTreeMap<String, AppAlarmState> {
        let now_ms = self.cluster.earliest_time_ms();
        let mut local_alarms = self.services.alarms.lock();
        local_alarms.retain(|name, _| {
            app.active_version()
                .is_some_and(|active_version| active_version.alarms.contains(name))
        });
        local_alarms
            .iter()
            .filter(|(name, alarm_state)| app.should_publish_alarm(name, **alarm_state, now_ms))
            .map(|(name, alarm_state)| (name.clone(), *alarm_state))
            .collect()
    }

    async fn publish_alarms(&self) -> Result<(), NodeError> {
        let alarm_changes = self.unpublished_alarms(&self.control.state().sections.app);
        if !alarm_changes.is_empty() {
            self.control
                .raft
                .propose(Command::App(AppCommand::SetAlarms(alarm_changes)))
                .await?;
        }
        Ok(())
    }
}

async fn prepare_pages(package: Arc<Package>) -> Result<Option<Arc<VersionFiles>>, NodeError> {
    let description = "preparing the app's pages";
    let prepare = move || VersionFiles::prepare(&package);
    Ok(worker::run_blocking_io(description, prepare)
        .await?
        .map(Arc::new))
}

/// Checks that the app's code loads, by starting a temporary engine process. This works without a
/// running node.
pub async fn check_code_loads(package: &Arc<Package>) -> Result<(), LoadError> {
    if package.source.is_none() {
        return Ok(());
    }
    let standalone_services = Arc::new(HostServices::without_node());
    let start_result = Process::start(
        &Version::new(Arc::clone(package), standalone_services),
        Role::HttpHandlers,
    )
    .await;
    start_result
        .map_err(|failure| LoadError::new(&failure, package))?
        .drain()
        .await;
    Ok(())
}

/// Why the app's code does not load. `summary` holds the first lines of the engine's error. It
/// needs no redaction, because the code has not seen any request data yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    #[error(
        "the app does not load: {summary}; Ringfort lacks Node's modules, so use a Web API or a package for browsers"
    )]
    NodeModule { summary: String },
    #[error(
        "the app does not load: {summary}; a package holds one module, so bundle it: `npm install --save-dev esbuild`"
    )]
    NotBundled { summary: String },
    #[error("the app does not load: {summary}")]
    Failed { summary: String },
}

impl LoadError {
    pub(crate) fn new(failure: &EngineFailure, package: &Package) -> Self {
        let text = failure.full_text(package);
        let summary = Vec::from_iter(text.lines().take(3).map(str::trim)).join(", ");
        if text.contains("could not load module 'node:") {
            Self::NodeModule { summary }
        } else if text.contains("could not load module") {
            Self::NotBundled { summary }
        } else {
            Self::Failed { summary }
        }
    }
}

/// Why a stored package cannot be started on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("{}", without_outcome(.0))]
    Package(#[from] NodeError),
    #[error(transparent)]
    Load(#[from] LoadError),
}

/// The background worker that switches this node to each newly deployed version. It also verifies
/// the running package's signature again whenever the node's settings change. `checked_settings`
/// holds the settings that the worker saw last.
impl Worker<Option<Arc<Settings>>> for Host {
    const NAME: &str = "app";
    const STOP: Stop = Stop::CancelAfterLastRequest;

    async fn work(self: &Arc<Self>, checked_settings: &mut Option<Arc<Settings>>) -> Wake {
        let settings = self.packages.configuration.current();
        if checked_settings
            .replace(Arc::clone(&settings))
            .is_some_and(|old_settings| !Arc::ptr_eq(&old_settings, &settings))
        {
            self.recheck_signature().await;
        }

        let state = self.control.state();
        let RunningApp {
            revision,
            start_failure,
            ..
        } = self.running_app.borrow().clone();
        let is_retry_due =
            start_failure.is_some_and(|(_, failed_at)| failed_at.elapsed() >= LOAD_RETRY_DELAY);
        if (revision != state.sections.app.revision || is_retry_due)
            && !state.awaits_first_buckets()
        {
            self.switch_to(&state.sections.app).await;
            self.publish_engine_health();
        }

        // A deployment records the version's buckets in the cluster's state, but only at data
        // format level 4 or higher. If the level was raised after the deployment, record them now.
        let is_active = |package: &Arc<Package>| {
            state
                .sections
                .app
                .active_version()
                .is_some_and(|active| active.package == package.id)
        };
        if let Some(package) = self.running_package().filter(is_active)
            && let Err(error) = self.packages.record_declared_buckets(&package).await
        {
            tracing::debug!(%error, "recording the app's buckets failed and will be retried");
            worker::record_error(&error);
        }

        match self.running_app.borrow().start_failure {
            Some(_) => Wake::ControlChangeOrTick(LOAD_RETRY_DELAY / 2),
            None => Wake::ControlChange,
        }
    }

    async fn signal(&self, checked_settings: &mut Option<Arc<Settings>>) {
        let is_unchecked = |settings: &Arc<Settings>| {
            checked_settings
                .as_ref()
                .is_none_or(|old| !Arc::ptr_eq(old, settings))
        };
        let _never_closed = self
            .packages
            .configuration
            .watch()
            .wait_for(is_unchecked)
            .await
            .is_ok();
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<Arc<Settings>>) {
        self.running_app.send_replace(RunningApp::default());
        *self.services.nested_request_handler.write() = None;
    }
}

/// The start of the current `ALARM_PERIOD`, in which the app's calls and failures are counted.
#[derive(Default)]
pub struct AlarmPeriodStart(Option<Instant>);

/// The background worker that checks the app's health, and rolls back a failing version. It runs
/// only while the running version contains code.
impl Worker<AlarmPeriodStart> for Host {
    const NAME: &str = "app health";
    const STOP: Stop = Stop::CancelAfterLastRequest;
    const START: Wake = Wake::Signal;

    async fn work(self: &Arc<Self>, period_start: &mut AlarmPeriodStart) -> Wake {
        self.publish_engine_health();

        if period_start.0.get_or_insert_with(time::mono).elapsed() >= ALARM_PERIOD {
            period_start.0 = Some(time::mono());
            self.running_app.send_modify(|running_app| {
                let period_counts = running_app
                    .version
                    .as_ref()
                    .map(|version| std::mem::take(&mut version.stats.lock().current_period_counts));
                running_app.previous_period_counts = period_counts.unwrap_or_default();
            });
        }

        if let Err(error) = self
            .roll_back_if_failing()
            .await
            .and(self.publish_alarms().await)
        {
            tracing::debug!(%error, "a control command for the app failed and will be retried");
            worker::record_error(&error);
        }
        Wake::Signal
    }

    async fn signal(&self, _: &mut AlarmPeriodStart) {
        let mut app_receiver = self.running_app.subscribe();
        let _never_closed = app_receiver
            .wait_for(|app| !app.call_queues.is_empty())
            .await
            .is_ok();
        tick::next(HEALTH_CHECK_INTERVAL).await;
    }
}
