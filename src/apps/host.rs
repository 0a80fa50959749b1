//! Runs the app's active version on this node, and passes requests to it. The previous version
//! serves until the new one has loaded. The host also proposes a rollback if a new version fails on
//! this node.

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
use crate::servers::Servers;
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
use ringfort_proto::app::tally::Tally;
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

/// A call takes one permit per block of this size in its request, so all open calls hold at most 32
/// MiB.
const BYTES_PER_PERMIT: usize = 8 << 10;
/// The interval between health checks. It also limits how often a node proposes changes of the
/// app's alarms, because each proposal is a command for the control group.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a start waits for the previous package, whose scripts open tabs may still request.
const PREVIOUS_PACKAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// If all failures come from one device, no rollback happens until this long after the deployment.
/// Calls from other devices may show meanwhile that the version works.
const SINGLE_DEVICE_ROLLBACK_DELAY_MS: u64 = 5_000;
/// The `AppFailing` alarm is based on the calls in the current and the previous period of this
/// length.
const ALARM_PERIOD: Duration = Duration::from_secs(150);

/// The version of the app that this node runs, with its call queues and health.
#[derive(Clone, Default)]
pub(crate) struct RunningApp {
    /// The app revision in the control state that this node last switched to, or tried to.
    pub(crate) revision: u64,
    pub(crate) version: Option<Arc<Version>>,
    calls: Arc<CallSenders>,
    pub(crate) pages: Option<Arc<Pages>>,
    /// The call and failure counts of the previous version, as the baseline for an automatic
    /// rollback.
    previous_tallies: Tallies,
    /// The call and failure counts of the last complete [`ALARM_PERIOD`].
    pub(crate) last_period: Tally,
    /// Why the active version failed to start, and the time of that attempt.
    pub(crate) problem: Option<(String, Instant)>,
    /// Why the running package would be rejected at its next start, for example because its key is
    /// no longer trusted.
    pub(crate) refusal: Option<String>,
}

pub struct Host {
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) control: Arc<Control>,
    pub(crate) packages: Arc<PackageStore>,
    pub(crate) shared: Arc<HostServices>,
    pub(crate) current: watch::Sender<RunningApp>,
    pub(crate) objects: ObjectStats,
    closing: Stopping,
    permits: Arc<Semaphore>,
    visitor_permits: Arc<Semaphore>,
    unreported: tokio::sync::Mutex<mpsc::Receiver<UnreportedFailure>>,
}

impl RunningApp {
    /// Queues a call. The returned future does not keep the version's processes alive.
    pub(crate) fn enqueue(
        &self,
        work: Work,
        sender: Option<u64>,
    ) -> Result<impl Future<Output = CallOutcome> + use<>, CallError> {
        let queue = work.queue(sender, &self.calls).ok_or(CallError::NoApp)?;
        let (reply, replied) = oneshot::channel();
        queue
            .try_send(Call::new(work, sender, reply))
            .map_err(|_full| CallError::Busy)?;
        Ok(async { replied.await.unwrap_or(Err(CallError::Unknown)) })
    }

    /// Checks that the caller may call the app, and returns the maximum body size in bytes.
    pub(crate) fn admit(
        &self,
        caller: &Caller,
        web: Option<&WebCaller>,
        path: &str,
    ) -> Result<usize, CallError> {
        let manifest = &self
            .version
            .as_ref()
            .ok_or(CallError::NotRunning)?
            .package
            .manifest;
        self.calls.get(&Role::Handlers).ok_or(CallError::NoApp)?;

        // The version may have changed since the web port has admitted the request.
        if let Some(web) = web {
            let is_user = matches!(web, WebCaller::User { .. });
            return match &manifest.web {
                Some(section) if is_user || section.is_public(path) => Ok(manifest.body_bytes_max),
                Some(_) | None => Err(NodeError::Forbidden(
                    "the app no longer serves this path".to_owned(),
                )
                .into()),
            };
        }

        // Console sessions are refused, because any page that an admin opens could otherwise call
        // the app.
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
                .is_some_and(|web| !web.admits_devices(path))
        {
            let why = "a device may call only the paths in `web.devices` of the app's app.toml";
            return Err(NodeError::Forbidden(why.to_owned()).into());
        }
        Ok(manifest.body_bytes_max)
    }
}

impl Host {
    pub fn new(runtime: &Runtime, packages: Arc<PackageStore>, servers: Arc<Servers>) -> Self {
        let (failures, unreported) = mpsc::channel(CRASH_REPORTS_MAX);
        let cluster = runtime.cluster.clone();
        let control = runtime.control.clone();
        let control_for_secrets = runtime.control.clone();
        Self {
            addresses: runtime.addresses.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            packages,
            shared: Arc::new(HostServices {
                time_ms: Box::new(move || cluster.time_ms()),
                has_closed_buckets: Box::new(move || control.state().has_closed_buckets()),
                secrets: Box::new(move || {
                    Arc::clone(control_for_secrets.state().sections.app_secrets.arc())
                }),
                servers: Some(servers),
                outcomes: runtime.outcomes.clone(),
                failures,
                ..HostServices::without_node()
            }),
            objects: ObjectStats::default(),
            current: watch::Sender::default(),
            closing: runtime.closing.clone(),
            permits: Arc::new(Semaphore::new(QUEUE_CALLS_MAX)),
            visitor_permits: Arc::new(Semaphore::new(QUEUE_CALLS_MAX / 4)),
            unreported: unreported.into(),
        }
    }

    /// Sets the API that serves nested requests. It is built from the finished node, so the
    /// constructor cannot take it.
    pub fn set_api(&self, api: Api) {
        *self.shared.api.write() = Some(api);
    }

    /// Authorizes a caller before its request body is read, and returns the maximum body size in
    /// bytes.
    pub fn admit(&self, caller: &Caller, head: &Parts) -> Result<usize, CallError> {
        if self.is_held() {
            return Err(CallError::NotRunning);
        }
        self.current
            .borrow()
            .admit(caller, head.extensions.get(), head.uri.path())
    }

    /// Whether a restore has put the app on hold until an admin starts it. A held app is still
    /// loaded, so that its status can list the remaining setup steps.
    pub fn is_held(&self) -> bool {
        self.control.state().sections.app_site.is_held
    }

    /// Waits a moment for an app that is still loading, as after a start of the node.
    pub async fn wait_until_running(&self) -> Result<(), CallError> {
        if self.control.state().sections.app.current().is_none() {
            self.control.catch_up_if_possible().await;
        }

        let state = self.control.state();
        if state.is_app_held() {
            return Err(CallError::NotRunning);
        }
        state.sections.app.current().ok_or(CallError::NoApp)?;
        self.wait_for_revision(state.sections.app.revision, QUEUE_TIMEOUT)
            .await;
        Ok(())
    }

    /// Waits until this node has switched to `revision` or failed to, but no longer than
    /// `time_limit`.
    pub(crate) async fn wait_for_revision(&self, revision: u64, time_limit: Duration) {
        let _too_late = timeout(
            time_limit,
            self.current
                .subscribe()
                .wait_for(|current| current.revision >= revision),
        )
        .await
        .is_err();
    }

    /// Queues a request for the app's `fetch` handler. A handler that has started keeps running
    /// even if the returned future is dropped. `claims` is the payload of a device's token.
    pub fn fetch(
        &self,
        caller: &Caller,
        head: &Parts,
        url: String,
        body: Bytes,
        claims: &str,
    ) -> Result<impl Future<Output = Result<Response<Bytes>, CallError>> + use<>, CallError> {
        let web = head.extensions.get::<WebCaller>();
        let identity = match web {
            Some(web) => serde_json::json!(web).to_string(),
            None => claims.to_owned(),
        };
        let (role, pool) = match web {
            Some(WebCaller::Visitor { .. }) => (Role::Visitors, &self.visitor_permits),
            Some(WebCaller::User { .. }) | None => (Role::Handlers, &self.permits),
        };

        let headers = messages::headers_for_engine(&head.headers);
        let device_permit = caller
            .share
            .as_ref()
            .map(|share| share.take(Pool::AppCalls, 1))
            .transpose()?;
        let request_bytes = url.len() + headers.len() + identity.len() + body.len();
        let permits = u32::try_from(request_bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX);
        let permits = Arc::clone(pool)
            .try_acquire_many_owned(permits)
            .map_err(|_full| CallError::Busy)?;

        // Below format level 4, a retry may reach a release that gives all tokens the same
        // idempotency keys.
        let token = match caller.token_identity() {
            Some(token) if self.control.state().level() >= Level::FOUR => Some(token),
            _ => None,
        };
        let work = Work::Fetch {
            method: head.method.clone(),
            url,
            headers,
            body,
            device: caller.device.clone(),
            identity,
            role,
            share: caller.share.clone(),
            token,
            _permits: (permits, device_permit),
        };

        let current = self.current.borrow();
        current.admit(caller, web, head.uri.path())?;
        let outcome = current.enqueue(
            work,
            caller.share.as_ref().map(|share| share.number().get()),
        )?;
        Ok(async {
            timeout(QUEUE_TIMEOUT + CALL_TIMEOUT, outcome)
                .await
                .unwrap_or(Err(CallError::Unknown))
        })
    }

    /// Waits for the next failure that needs a crash report. Returns `None` when the node stops.
    pub async fn next_failure(&self) -> Option<(RedactedFailure, Option<NativeStack>)> {
        let (version, failure, log) = tokio::select! {
            () = self.closing.begun() => return None,
            next = async { self.unreported.lock().await.recv().await } => next?,
        };

        let describe = move || {
            let redacted = failure.redacted(&version.package, &log);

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
        worker::block("describing a failure of the app", describe)
            .await
            .ok()
    }

    fn publish_engine_health(&self) {
        let current = self.current.borrow();
        let lacks_process = current
            .version
            .as_ref()
            .is_some_and(|it| !it.stats.lock().failing_starts.is_empty());
        self.cluster.set_impaired(
            Impairment::Engine,
            current.problem.is_some() || lacks_process,
        );
    }

    /// Verifies the running package's signature again after the settings have changed. Otherwise a
    /// site that has removed the signing key would notice only at its next restart.
    async fn check_trust(&self) {
        let Some(package) = self.package() else {
            return;
        };
        let refusal = self
            .packages
            .open(package.bytes.clone())
            .await
            .err()
            .map(without_outcome);

        // Notify only on a real change, because queue workers treat every notification as a new
        // version.
        self.current.send_if_modified(|current| {
            std::mem::replace(&mut current.refusal, refusal) != current.refusal
        });
    }

    async fn switch_to(&self, app: &App) {
        let revision = app.revision;
        let Some(active) = app.current() else {
            self.shared.alarms.lock().clear();
            self.current.send_replace(RunningApp {
                revision,
                ..RunningApp::default()
            });
            return;
        };

        let started = async {
            let (version, calls) = self.start(active.package).await?;
            let pages = self.load_pages(&version.package, app).await?;
            Ok::<_, StartError>((version, calls, pages))
        }
        .await;

        self.current.send_modify(|current| match started {
            Ok((version, calls, pages)) => {
                tracing::info!(app = active.name, version = active.version, "the app runs");
                let previous_tallies = current
                    .version
                    .as_ref()
                    .map(|old| old.stats.lock().total)
                    .unwrap_or_default();
                *current = RunningApp {
                    revision,
                    version: Some(version),
                    calls,
                    pages,
                    previous_tallies,
                    ..RunningApp::default()
                };
            }
            Err(error) => {
                let why = error.to_string();
                if current
                    .problem
                    .as_ref()
                    .is_none_or(|(known, _)| *known != why)
                {
                    tracing::warn!(
                        app = active.name,
                        version = active.version,
                        why,
                        "the app cannot be started"
                    );
                }
                current.revision = revision;
                current.problem = Some((why, time::mono()));
            }
        });

        self.packages.prune_cache().await;
    }

    async fn start(&self, id: PackageId) -> Result<(Arc<Version>, Arc<CallSenders>), StartError> {
        let version = Version::new(
            self.packages.open_stored(id).await?,
            Arc::clone(&self.shared),
        );
        let calls = version
            .start()
            .await
            .map_err(|failure| LoadError::new(&failure, &version.package))?;
        Ok((version, Arc::new(calls)))
    }

    async fn load_pages(
        &self,
        package: &Arc<Package>,
        app: &App,
    ) -> Result<Option<Arc<Pages>>, NodeError> {
        let Some(current) = prepare_pages(Arc::clone(package)).await? else {
            return Ok(None);
        };

        // After a rollback, only this node's memory knows the version that it has replaced.
        let running_pages = self.current.borrow().pages.clone();
        let loaded = running_pages
            .iter()
            .flat_map(|pages| [&pages.current].into_iter().chain(&pages.earlier));
        let mut earlier = Vec::from_iter(loaded.filter(|it| it.package != package.id).cloned());
        earlier.truncate(EARLIER_VERSIONS_MAX);

        if let Some(previous) = app.previous()
            && earlier.iter().all(|it| it.package != previous.package)
        {
            match timeout(
                PREVIOUS_PACKAGE_TIMEOUT,
                self.packages.open_stored(previous.package),
            )
            .await
            {
                Ok(Ok(previous)) => {
                    earlier.truncate(EARLIER_VERSIONS_MAX - 1);
                    earlier.extend(prepare_pages(previous).await?);
                }
                Ok(Err(_)) | Err(_) => {
                    tracing::info!("the pages of the app's previous version are not available")
                }
            }
        }
        Ok(Some(Arc::new(Pages { current, earlier })))
    }

    /// Rolls a new version back if it fails on this node.
    async fn roll_back_if_failing(&self) -> Result<(), NodeError> {
        let state = self.control.state();
        let app = &state.sections.app;
        let at_ms = self.cluster.time_ms();
        let RunningApp {
            revision,
            version: Some(version),
            previous_tallies,
            problem: None,
            ..
        } = self.current.borrow().clone()
        else {
            return Ok(());
        };

        let mut tallies = version.stats.lock().total;
        let verdict = |tallies: &Tallies| {
            tallies
                .iter()
                .zip(&previous_tallies)
                .find_map(|(now, before)| now.failure_reason(before))
        };
        if revision != app.revision || !app.is_on_trial_at(at_ms) || verdict(&tallies).is_none() {
            return Ok(());
        }

        // One faulty device must not cause a rollback, so add the senders that the peers have seen.
        if tallies.iter().any(Tally::blames_one_device) {
            if state.current_app()?.at_ms.abs_diff(at_ms) < SINGLE_DEVICE_ROLLBACK_DELAY_MS {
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
        let Some(verdict) = verdict(&tallies) else {
            return Ok(());
        };

        // This fails if the previous version is no longer trusted.
        let previous = self
            .packages
            .open_stored(state.previous_app()?.package)
            .await?;
        if !version.package.can_fall_back_to(&previous) {
            return Ok(());
        }

        let most_frequent = version
            .stats
            .lock()
            .failures
            .values()
            .map(ReportedFailure::count_and_reason)
            .max();
        let (_, most_frequent) = most_frequent.unwrap_or_default();
        let main_cause = most_frequent.split_once(": ").map(|(_, what)| {
            format!(
                "; most often {}",
                ringfort_engine::wire::truncate(what, 300)
            )
        });

        let from = &state.current_app()?.version;
        let to = &state.previous_app()?.version;
        let why = format!(
            "from {from} to {to}, because {verdict}{}",
            main_cause.unwrap_or_default()
        );

        let machine = Caller {
            name: self.cluster.who.name.as_str().into(),
            ..Caller::local()
        };
        let rollback = Rollback {
            why,
            at_ms,
            is_automatic: true,
        };
        self.control
            .submit(
                &machine,
                Command::App(AppCommand::RollBack { revision, rollback }),
            )
            .await
            .map(drop)
    }

    /// The alarm changes that the app has made on this node and that are not yet in the control
    /// state.
    pub(crate) fn unpublished_alarms(&self, app: &App) -> BTreeMap<String, AppAlarmState> {
        let now_ms = self.cluster.time_ms();
        let mut own = self.shared.alarms.lock();
        own.retain(|name, _| {
            app.current()
                .is_some_and(|current| current.alarms.contains(name))
        });
        own.iter()
            .filter(|(name, own)| app.should_publish_alarm(name, **own, now_ms))
            .map(|(name, own)| (name.clone(), *own))
            .collect()
    }

    async fn publish_alarms(&self) -> Result<(), NodeError> {
        let unpublished = self.unpublished_alarms(&self.control.state().sections.app);
        if !unpublished.is_empty() {
            self.control
                .group
                .propose(Command::App(AppCommand::SetAlarms(unpublished)))
                .await?;
        }
        Ok(())
    }
}

async fn prepare_pages(package: Arc<Package>) -> Result<Option<Arc<VersionFiles>>, NodeError> {
    let doing = "preparing the app's pages";
    let prepare = move || VersionFiles::prepare(&package);
    Ok(worker::block_io(doing, prepare).await?.map(Arc::new))
}

/// Checks that the code loads, in a temporary engine process. This works without a running node.
pub async fn try_loading(package: &Arc<Package>) -> Result<(), LoadError> {
    if package.source.is_none() {
        return Ok(());
    }
    let standalone = Arc::new(HostServices::without_node());
    let started = Process::start(
        &Version::new(Arc::clone(package), standalone),
        Role::Handlers,
    )
    .await;
    started
        .map_err(|failure| LoadError::new(&failure, package))?
        .drain()
        .await;
    Ok(())
}

/// Why the app's code does not load. `summary` is the beginning of what the engine has reported.
/// The code has not seen a request yet, so it needs no redaction.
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

/// Follows deployments. The progress is the settings that the running version was checked against.
impl Worker<Option<Arc<Settings>>> for Host {
    const NAME: &str = "app";
    const STOP: Stop = Stop::AtClose;

    async fn work(self: &Arc<Self>, known: &mut Option<Arc<Settings>>) -> Wake {
        let settings = self.packages.configuration.now();
        if known
            .replace(Arc::clone(&settings))
            .is_some_and(|known| !Arc::ptr_eq(&known, &settings))
        {
            self.check_trust().await;
        }

        let state = self.control.state();
        let RunningApp {
            revision, problem, ..
        } = self.current.borrow().clone();
        let is_retry_due =
            problem.is_some_and(|(_, failed_at)| failed_at.elapsed() >= LOAD_RETRY_DELAY);
        if (revision != state.sections.app.revision || is_retry_due)
            && !state.awaits_first_buckets()
        {
            self.switch_to(&state.sections.app).await;
            self.publish_engine_health();
        }

        // A version that was deployed below format level 4 has no record of its buckets.
        let is_active = |package: &Arc<Package>| {
            state
                .sections
                .app
                .current()
                .is_some_and(|it| it.package == package.id)
        };
        if let Some(package) = self.package().filter(is_active)
            && let Err(error) = self.packages.declare_buckets(&package).await
        {
            tracing::debug!(%error, "recording the app's buckets failed and will be retried");
            worker::record_error(&error);
        }

        match self.current.borrow().problem {
            Some(_) => Wake::ControlChangeOrTick(LOAD_RETRY_DELAY / 2),
            None => Wake::ControlChange,
        }
    }

    async fn signal(&self, known: &mut Option<Arc<Settings>>) {
        let is_new =
            |now: &Arc<Settings>| known.as_ref().is_none_or(|known| !Arc::ptr_eq(known, now));
        let _never_closed = self
            .packages
            .configuration
            .watch()
            .wait_for(is_new)
            .await
            .is_ok();
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<Arc<Settings>>) {
        self.current.send_replace(RunningApp::default());
        *self.shared.api.write() = None;
    }
}

/// When the current period of the app's failure counts began.
#[derive(Default)]
pub struct HealthPeriod(Option<Instant>);

/// Monitors the app once it has been called, and rolls back a version that fails.
impl Worker<HealthPeriod> for Host {
    const NAME: &str = "app health";
    const STOP: Stop = Stop::AtClose;
    const START: Wake = Wake::Signal;

    async fn work(self: &Arc<Self>, period: &mut HealthPeriod) -> Wake {
        self.publish_engine_health();

        if period.0.get_or_insert_with(time::mono).elapsed() >= ALARM_PERIOD {
            period.0 = Some(time::mono());
            self.current.send_modify(|current| {
                let recent = current
                    .version
                    .as_ref()
                    .map(|it| std::mem::take(&mut it.stats.lock().recent));
                current.last_period = recent.unwrap_or_default();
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

    async fn signal(&self, _: &mut HealthPeriod) {
        let mut changes = self.current.subscribe();
        let _never_closed = changes.wait_for(|app| !app.calls.is_empty()).await.is_ok();
        tick::next(HEALTH_CHECK_INTERVAL).await;
    }
}
