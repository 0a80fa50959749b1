//! Runs the active version of the app (the JavaScript code that is deployed to the cluster) on this
//! node, and passes requests to it. During a deployment, the previous version serves requests until
//! the new version has loaded. If the new version fails on this node, the host proposes a rollback.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Response;
use http::request::Parts;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::level::Level;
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
use crate::version::{CRASH_REPORTS_MAX, CallSenders, QUEUE_CALLS_MAX, Tallies, Version};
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
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};

pub use crate::version::shared::{Api, NestedCaller};
pub use ringfort_engine::wire::{BODY_BYTES_MAX as REPLY_BYTES_MAX, CALL_TIMEOUT as REPLY_TIME};

/// A call takes one semaphore permit for each block of this size in its request. The number of
/// permits thus limits the total size of the requests of all unfinished calls to 32 MiB.
const BYTES_PER_PERMIT: usize = 8 << 10;
/// The interval between health checks. Each check also proposes any changes in the app's alarms to
/// the control group (the Raft group), so the interval limits the rate of these proposals too.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a starting version waits to load the package of the previous version. That package is
/// needed because open browser tabs may still request its scripts.
const PREVIOUS_PACKAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// If all failures come from one device, an automatic rollback waits until this long after the
/// deployment. In that time, calls from other devices may show that the version works.
const SINGLE_DEVICE_ROLLBACK_DELAY_MS: u64 = 5_000;
/// Calls are counted in periods of this length. The `AppFailing` alarm is based on the counts of
/// the current and the previous period.
const ALARM_PERIOD: Duration = Duration::from_secs(150);

/// The version of the app that this node runs, with its call queues and health.
#[derive(Clone, Default)]
pub(crate) struct RunningApp {
    /// The app revision to which this node last switched or tried to switch. The revision is a
    /// cluster-wide number that changes with each deployment or rollback.
    pub(crate) revision: u64,
    pub(crate) version: Option<Arc<Version>>,
    call_queues: Arc<CallSenders>,
    pub(crate) pages: Option<Arc<Pages>>,
    /// The call and failure counts of the previous version, as the baseline for an automatic
    /// rollback.
    previous_version_tallies: Tallies,
    /// The call and failure counts of the last complete [`ALARM_PERIOD`].
    pub(crate) last_period_tally: CallCounts,
    /// Why the active version failed to start, and the time of that attempt.
    pub(crate) start_failure: Option<(String, Instant)>,
    /// Why the running package would be rejected at its next start, for example because its signing
    /// key is no longer trusted.
    pub(crate) trust_error: Option<String>,
}

pub struct Host {
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    pub(crate) packages: Arc<PackageStore>,
    pub(crate) services: Arc<HostServices>,
    pub(crate) running_app: watch::Sender<RunningApp>,
    pub(crate) object_stats: ObjectStats,
    closing: Stopping,
    /// Limits the total size of unfinished calls; see [`BYTES_PER_PERMIT`].
    request_permits: Arc<Semaphore>,
    /// Like `request_permits`, but a smaller limit for the calls of visitors, who are not signed
    /// in.
    visitor_permits: Arc<Semaphore>,
    unreported_failures: tokio::sync::Mutex<mpsc::Receiver<UnreportedFailure>>,
}

impl RunningApp {
    /// Queues a call. The returned future does not keep the version's processes alive.
    pub(crate) fn enqueue(
        &self,
        work: Work,
        sender: Option<u64>,
    ) -> Result<impl Future<Output = CallOutcome> + use<>, CallError> {
        let queue = work
            .select_queue(sender, &self.call_queues)
            .ok_or(CallError::NoApp)?;
        let (reply, reply_receiver) = oneshot::channel();
        queue
            .try_send(Call::new(work, sender, reply))
            .map_err(|_full| CallError::Busy)?;
        Ok(async {
            reply_receiver
                .await
                .unwrap_or(Err(CallError::OutcomeUnknown))
        })
    }

    /// Checks that the caller may call the app, and returns the maximum body size in bytes.
    pub(crate) fn admit(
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
            .get(&Role::Handlers)
            .ok_or(CallError::NoApp)?;

        // The listener for the app's web pages has already authorized the request. Check again,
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

        // Sessions of the admin console are refused. Otherwise any web page that an admin opens
        // could call the app with the admin's session.
        let is_admitted = match &caller.device {
            Some(device) => manifest.fleets.contains_key(&device.fleet),
            None => caller.may(Need::Data) && !caller.is_limited() && caller.via != Via::Session,
        };
        if !is_admitted {
            let why = "the app admits the devices of the fleets in its app.toml, and tokens with the scope data for all data";
            return Err(NodeError::Forbidden(why.to_owned()).into());
        }

        if caller.device.is_some()
            && manifest
                .web
                .as_ref()
                .is_some_and(|web_section| !web_section.admits_devices(path))
        {
            let why = "a device may call only the paths in `web.devices` of the app's app.toml";
            return Err(NodeError::Forbidden(why.to_owned()).into());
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
        let (failure_sender, unreported_failures) = mpsc::channel(CRASH_REPORTS_MAX);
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
                has_closed_buckets: Box::new(move || control.state().has_closed_buckets()),
                current_secrets: Box::new(move || {
                    Arc::clone(control_for_secrets.state().sections.app_secrets.arc())
                }),
                servers: Some(servers),
                outcomes: runtime.request_outcomes.clone(),
                failure_sender,
                ..HostServices::without_node()
            }),
            object_stats: ObjectStats::default(),
            running_app: watch::Sender::default(),
            closing: runtime.closing.clone(),
            request_permits: Arc::new(Semaphore::new(QUEUE_CALLS_MAX)),
            visitor_permits: Arc::new(Semaphore::new(QUEUE_CALLS_MAX / 4)),
            unreported_failures: unreported_failures.into(),
        }
    }

    /// Sets the API that serves the app's own requests to Ringfort. The constructor cannot take
    /// this API, because the API is built from the complete node, which contains this host.
    pub fn set_api(&self, api: Api) {
        *self.services.api.write() = Some(api);
    }

    /// Authorizes a caller before its request body is read, and returns the maximum body size in
    /// bytes.
    pub fn admit(&self, caller: &Caller, request_parts: &Parts) -> Result<usize, CallError> {
        if self.is_on_hold() {
            return Err(CallError::NotRunning);
        }
        self.running_app.borrow().admit(
            caller,
            request_parts.extensions.get(),
            request_parts.uri.path(),
        )
    }

    /// Whether the app is on hold: after a backup has been restored, it takes no calls until an
    /// admin starts it. An app on hold is still loaded, so that its status can list the remaining
    /// setup steps.
    pub fn is_on_hold(&self) -> bool {
        self.control.state().sections.site_app_state.is_suspended
    }

    /// Waits up to `QUEUE_TIMEOUT` for an app that is still loading, for example after the node
    /// has started.
    pub async fn wait_until_running(&self) -> Result<(), CallError> {
        if self.control.state().sections.app.active_version().is_none() {
            self.control.catch_up_if_possible().await;
        }

        let state = self.control.state();
        if state.is_app_held() {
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

    /// Waits until this node has switched to `revision` or failed to, but no longer than
    /// `time_limit`.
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

    /// Queues a request for the app's `fetch` handler. A handler that has started keeps running
    /// even if the returned future is dropped. `claims` is the payload of a device's token.
    pub fn fetch(
        &self,
        caller: &Caller,
        request_parts: &Parts,
        url: String,
        body: Bytes,
        claims: &str,
    ) -> Result<impl Future<Output = Result<Response<Bytes>, CallError>> + use<>, CallError> {
        let web_caller = request_parts.extensions.get::<WebCaller>();
        let caller_identity = match web_caller {
            Some(web_caller) => serde_json::json!(web_caller).to_string(),
            None => claims.to_owned(),
        };
        let (role, semaphore) = match web_caller {
            Some(WebCaller::Visitor { .. }) => (Role::Visitors, &self.visitor_permits),
            Some(WebCaller::User { .. }) | None => (Role::Handlers, &self.request_permits),
        };

        let headers = messages::headers_for_engine(&request_parts.headers);
        let device_permit = caller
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

        // Omit the token's identity while the cluster's format level (the version of its data
        // formats) is below 4. The cluster may then still have nodes of an older release, which do
        // not separate idempotency keys by token. A retry that reaches such a node must use the
        // same key.
        let token_hash = match caller.token_identity() {
            Some(token_hash) if self.control.state().level() >= Level::FOUR => Some(token_hash),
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
            _permits: (permits, device_permit),
        };

        let running_app = self.running_app.borrow();
        running_app.admit(caller, web_caller, request_parts.uri.path())?;
        let outcome = running_app.enqueue(
            work,
            caller.share.as_ref().map(|share| share.owner_id().get()),
        )?;
        Ok(async {
            timeout(QUEUE_TIMEOUT + CALL_TIMEOUT, outcome)
                .await
                .unwrap_or(Err(CallError::OutcomeUnknown))
        })
    }

    /// Waits for the next failure that needs a crash report. Returns `None` when the node stops.
    pub async fn next_failure(&self) -> Option<(RedactedFailure, Option<NativeStack>)> {
        let (version, failure, log) = tokio::select! {
            () = self.closing.wait_until_begun() => return None,
            next = async { self.unreported_failures.lock().await.recv().await } => next?,
        };

        let redact_failure = move || {
            let redacted = failure.redact(&version.package, &log);

            let key = failure.grouping_key(&version.package);
            let mut stats = version.stats.lock();
            let reported = stats.failures.entry(key).or_default();
            reported.reason.clone_from(&redacted.reason);
            Ok((
                RedactedFailure {
                    repeats: reported.repeats.clone(),
                    ..redacted
                },
                failure.into_native_stack(),
            ))
        };
        worker::block("describing a failure of the app", redact_failure)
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
            Impairment::Engine,
            running_app.start_failure.is_some() || has_failing_process_starts,
        );
    }

    /// Verifies the running package's signature again after the settings have changed. Otherwise an
    /// admin who has removed the signing key would learn only at the next restart that the package
    /// is rejected.
    async fn recheck_signature(&self) {
        let Some(package) = self.package() else {
            return;
        };
        let trust_error = self
            .packages
            .open(package.bytes.clone())
            .await
            .err()
            .map(without_outcome);

        // Notify subscribers only if the value has changed, because the app's queue workers treat
        // every notification as a new version of the app.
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
                    let previous_version_tallies = running_app
                        .version
                        .as_ref()
                        .map(|old| old.stats.lock().rollback_tallies)
                        .unwrap_or_default();
                    *running_app = RunningApp {
                        revision,
                        version: Some(version),
                        call_queues,
                        pages,
                        previous_version_tallies,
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

    async fn start(&self, id: PackageId) -> Result<(Arc<Version>, Arc<CallSenders>), StartError> {
        let version = Version::new(
            self.packages.open_stored(id).await?,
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

        // Keep serving the static files of the versions that are already loaded. After a rollback,
        // the cluster's state no longer lists the version that was rolled back, so the loaded pages
        // are the only record of its files.
        let running_pages = self.running_app.borrow().pages.clone();
        let loaded_files = running_pages
            .iter()
            .flat_map(|pages| [&pages.current].into_iter().chain(&pages.earlier));
        let mut earlier_files = Vec::from_iter(
            loaded_files
                .filter(|files| files.package != package.id)
                .cloned(),
        );
        earlier_files.truncate(EARLIER_VERSIONS_MAX);

        if let Some(previous) = app.previous_version()
            && earlier_files
                .iter()
                .all(|files| files.package != previous.package)
        {
            match timeout(
                PREVIOUS_PACKAGE_TIMEOUT,
                self.packages.open_stored(previous.package),
            )
            .await
            {
                Ok(Ok(previous)) => {
                    earlier_files.truncate(EARLIER_VERSIONS_MAX - 1);
                    earlier_files.extend(prepare_pages(previous).await?);
                }
                Ok(Err(_)) | Err(_) => {
                    tracing::info!("the pages of the app's previous version are not available")
                }
            }
        }
        Ok(Some(Arc::new(Pages {
            current: current_files,
            earlier: earlier_files,
        })))
    }

    /// Rolls a new version back if it fails on this node.
    async fn roll_back_if_failing(&self) -> Result<(), NodeError> {
        let state = self.control.state();
        let app = &state.sections.app;
        let at_ms = self.cluster.earliest_time_ms();
        let RunningApp {
            revision,
            version: Some(version),
            previous_version_tallies,
            start_failure: None,
            ..
        } = self.running_app.borrow().clone()
        else {
            return Ok(());
        };

        let mut tallies = version.stats.lock().rollback_tallies;
        let rollback_reason = |tallies: &Tallies| {
            tallies
                .iter()
                .zip(&previous_version_tallies)
                .find_map(|(tally, previous_tally)| tally.failure_reason(previous_tally))
        };
        if revision != app.revision
            || !app.is_on_trial_at(at_ms)
            || rollback_reason(&tallies).is_none()
        {
            return Ok(());
        }

        // A single faulty device must not cause a rollback, so also take into account the devices
        // that have called the other nodes.
        if tallies.iter().any(CallCounts::blames_one_device) {
            if state.current_app_version()?.deployed_ms.abs_diff(at_ms)
                < SINGLE_DEVICE_ROLLBACK_DELAY_MS
            {
                return Ok(());
            }
            let request = DiagnosisQuery::App(AppRequest::Tally { revision });
            let (responses, _) = self
                .cluster
                .ask_all(request, HEALTH_CHECK_INTERVAL, async { Tallies::default() })
                .await;
            for peer_tallies in &responses {
                for (tally, peer_tally) in tallies.iter_mut().zip(peer_tallies) {
                    tally.add_senders_of(peer_tally);
                }
            }
        }
        let Some(reason) = rollback_reason(&tallies) else {
            return Ok(());
        };

        // Opening the previous package fails if its signing key is no longer trusted. In that case
        // there must be no rollback.
        let previous_package = self
            .packages
            .open_stored(state.previous_app_version()?.package)
            .await?;
        if !version.package.can_fall_back_to(&previous_package) {
            return Ok(());
        }

        let most_frequent_failure = version
            .stats
            .lock()
            .failures
            .values()
            .map(ReportedFailure::count_and_reason)
            .max();
        let (_, most_frequent_reason) = most_frequent_failure.unwrap_or_default();
        let main_cause = most_frequent_reason
            .split_once(": ")
            .map(|(_, description)| {
                format!(
                    "; most often {}",
                    ringfort_engine::wire::truncate(description, 300)
                )
            });

        let failing_version = &state.current_app_version()?.version;
        let previous_version = &state.previous_app_version()?.version;
        let why = format!(
            "from {failing_version} to {previous_version}, because {reason}{}",
            main_cause.unwrap_or_default()
        );

        let machine_caller = Caller {
            name: self.cluster.identity.name.as_str().into(),
            ..Caller::local()
        };
        let rollback = Rollback {
            reason: why,
            at_ms,
            is_automatic: true,
        };
        self.control
            .submit(
                &machine_caller,
                Command::App(AppCommand::RollBack { revision, rollback }),
            )
            .await
            .map(drop)
    }

    /// Returns the alarms that the app has raised or cleared on this node, but that do not have
    /// this status in the cluster's replicated state yet.
    pub(crate) fn unpublished_alarms(&self, app: &App) -> BTreeMap<String, AppAlarmState> {
        let now_ms = self.cluster.earliest_time_ms();
        let mut local_alarms = self.services.alarms.lock();
        local_alarms.retain(|name, _| {
            app.active_version()
                .is_some_and(|current| current.alarms.contains(name))
        });
        local_alarms
            .iter()
            .filter(|(name, alarm_state)| app.should_publish_alarm(name, **alarm_state, now_ms))
            .map(|(name, alarm_state)| (name.clone(), *alarm_state))
            .collect()
    }

    async fn publish_alarms(&self) -> Result<(), NodeError> {
        let unpublished = self.unpublished_alarms(&self.control.state().sections.app);
        if !unpublished.is_empty() {
            self.control
                .raft
                .propose(Command::App(AppCommand::SetAlarms(unpublished)))
                .await?;
        }
        Ok(())
    }
}

async fn prepare_pages(package: Arc<Package>) -> Result<Option<Arc<VersionFiles>>, NodeError> {
    let description = "preparing the app's pages";
    let prepare = move || VersionFiles::prepare(&package);
    Ok(worker::block_io(description, prepare).await?.map(Arc::new))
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
        Role::Handlers,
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

/// The background worker that switches this node to each newly deployed version. Its state, which
/// lasts from one run of `work` to the next, is the settings against which the running package's
/// signature was last checked.
impl Worker<Option<Arc<Settings>>> for Host {
    const NAME: &str = "app";
    const STOP: Stop = Stop::CancelAfterLastRequest;

    async fn work(self: &Arc<Self>, checked_settings: &mut Option<Arc<Settings>>) -> Wake {
        let settings = self.packages.configuration.current();
        if checked_settings
            .replace(Arc::clone(&settings))
            .is_some_and(|old| !Arc::ptr_eq(&old, &settings))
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

        // The cluster's state records a version's buckets only from data format level 4 on. If the
        // active version was deployed at a lower level, add that record now.
        let is_active = |package: &Arc<Package>| {
            state
                .sections
                .app
                .active_version()
                .is_some_and(|active| active.package == package.id)
        };
        if let Some(package) = self.package().filter(is_active)
            && let Err(error) = self.packages.declare_buckets(&package).await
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
        let is_new = |settings: &Arc<Settings>| {
            checked_settings
                .as_ref()
                .is_none_or(|old| !Arc::ptr_eq(old, settings))
        };
        let _never_closed = self
            .packages
            .configuration
            .watch()
            .wait_for(is_new)
            .await
            .is_ok();
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<Arc<Settings>>) {
        self.running_app.send_replace(RunningApp::default());
        *self.services.api.write() = None;
    }
}

/// The start of the current `ALARM_PERIOD`, in which the app's calls and failures are counted.
#[derive(Default)]
pub struct AlarmPeriodStart(Option<Instant>);

/// The background worker that checks the app's health while a version with code is running, and
/// rolls back a version that fails.
impl Worker<AlarmPeriodStart> for Host {
    const NAME: &str = "app health";
    const STOP: Stop = Stop::CancelAfterLastRequest;
    const START: Wake = Wake::Signal;

    async fn work(self: &Arc<Self>, period: &mut AlarmPeriodStart) -> Wake {
        self.publish_engine_health();

        if period.0.get_or_insert_with(time::mono).elapsed() >= ALARM_PERIOD {
            period.0 = Some(time::mono());
            self.running_app.send_modify(|current| {
                let period_tally = current
                    .version
                    .as_ref()
                    .map(|version| std::mem::take(&mut version.stats.lock().alarm_tally));
                current.last_period_tally = period_tally.unwrap_or_default();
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
        let mut changes = self.running_app.subscribe();
        let _never_closed = changes
            .wait_for(|app| !app.call_queues.is_empty())
            .await
            .is_ok();
        tick::next(HEALTH_CHECK_INTERVAL).await;
    }
}
