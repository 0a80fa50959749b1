//! Takes the jobs of the app's queues, and gives each to its export. Every node has `at_once` workers for each such queue.

mod dead;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringfort_features::app_jobs::JobError;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::call::{Role, Work};
use crate::host::{CallError, Host};
use crate::manifest::Worker;
use ringfort_base::{time, units};
use ringfort_features::queues::take::Wish;
use ringfort_features::queues::view::JobView;
use ringfort_features::queues::{Queue, Queues};
use ringfort_proto::queue::id::Receipt;
use ringfort_proto::queue::step::Report;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};

/// The jobs of a machine that dies go to others after this time.
const LEASE: Duration = Duration::from_secs(20);
const WAIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);
/// How long a node that stops lets its jobs run.
const STOP_TIME: Duration = Duration::from_secs(3);

pub struct Workers {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    stopping: Stopping,
    queues: Arc<Queues>,
    host: Arc<Host>,
    /// Each running job holds it for reading.
    busy: tokio::sync::RwLock<()>,
}

/// The error stays with the job, so it may quote the app.
fn failure(error: impl Into<String>) -> Report {
    Report::Fail { error: error.into(), delay_ms: None, retry: true }
}

fn report_of(error: CallError) -> Report {
    if let CallError::Failed(why) = error {
        return failure(why);
    }
    match error.into() {
        JobError::NotBegun(_) => Report::Release,
        JobError::Failed(why) | JobError::Unknown(why) => failure(why),
    }
}

impl Workers {
    pub fn new(runtime: &Runtime, queues: Arc<Queues>, host: Arc<Host>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            stopping: runtime.stopping.clone(),
            queues,
            host,
            busy: Default::default(),
        }
    }

    /// A worker outlives a deployment, so that its job can finish. It idles while the manifest has no place for it.
    pub async fn run(self: Arc<Self>) {
        let mut switched = self.host.current.subscribe();
        let mut started = BTreeMap::<_, JoinHandle<()>>::new();
        let mut for_dead = BTreeMap::<_, JoinHandle<()>>::new();
        loop {
            for (name, queue) in self.host.package().iter().flat_map(|package| &package.manifest.queues) {
                if queue.worker_for_dead().is_some() {
                    let this = Arc::clone(&self);
                    let name = name.clone();
                    let entry = for_dead.entry(name.clone());
                    entry.or_insert_with(|| {
                        worker::keep("dead jobs", move || Arc::clone(&this).hand_over_dead(name.clone()))
                    });
                }
                for place in 0..queue.worker().map_or(0, |it| it.at_once) {
                    let this = Arc::clone(&self);
                    let name = name.clone();
                    let entry = started.entry((name.clone(), place));
                    entry.or_insert_with(|| {
                        worker::keep("queue worker", move || Arc::clone(&this).work(name.clone(), place))
                    });
                }
            }
            tokio::select! {
                () = self.stopping.begun() => return,
                _ = switched.changed() => {}
            }
        }
    }

    /// Lets running jobs report before this node stops.
    pub async fn finish_jobs(&self) {
        let _else_their_leases_end = timeout(STOP_TIME + PAUSE, self.busy.write()).await;
    }

    fn worker_of(&self, name: &str) -> Option<Worker> {
        self.host.package()?.manifest.queues.get(name)?.worker()
    }

    async fn work(self: Arc<Self>, name: String, place: usize) {
        let mut switched = self.host.current.subscribe();
        while !self.stopping.has_begun() {
            switched.mark_unchanged();
            let is_wanted = self.worker_of(&name).is_some_and(|it| place < it.at_once);
            let end = async {
                tokio::select! {
                    () = self.stopping.begun() => {}
                    _ = switched.changed() => {}
                    () = sleep(WAIT), if is_wanted => {}
                }
            };
            if !is_wanted {
                end.await;
            } else if let Err(error) = Box::pin(self.work_once(&name, end)).await {
                tracing::debug!(%error, "the app cannot work on a queue now");
                sleep(PAUSE).await;
            }
        }
    }

    async fn work_once(&self, name: &str, end: impl Future<Output = ()>) -> Result<(), NodeError> {
        // A take uses a try, so a node that could not run the job leaves it to others.
        if self.control.state().is_app_held()
            || self.cluster.sends_away()
            || self.host.current.borrow().problem.is_some()
        {
            return Err(NodeError::Busy);
        }
        let queue = self.queues.named(name).await?;
        let wish = Wish { group: None, lease_ms: time::millis(LEASE), limit: 1, wait: WAIT, began: time::mono() };
        let mut jobs = self.queues.take(&queue, &wish).await?;
        if jobs.is_empty() {
            jobs = self.queues.wait(&Caller::local(), &queue, &wish, futures_util::FutureExt::map(end, Ok)).await?;
        }
        let Some(mut job) = jobs.pop() else { return Ok(()) };
        let _busy = self.busy.read().await;
        let receipt = job.receipt.take().and_then(|it| Receipt::parse(&it)).ok_or(NodeError::Unknown)?;
        let latest_start = wish.began + Duration::from_millis(job.start_within_ms.take().unwrap_or(0));
        let report = tokio::select! {
            outcome = self.call(|| self.worker_of(name), &job, latest_start) => outcome.err().unwrap_or(Report::Done),
            () = self.keep_lease(&queue, &receipt) => failure("the machine could not extend the lease"),
            () = async { self.stopping.begun().await; sleep(STOP_TIME).await } => failure("the machine stopped"),
        };
        self.report(&queue, &receipt, report, Instant::now() + LEASE).await
    }

    /// Repeats a report until it is taken or refused.
    async fn report(&self, queue: &Queue, receipt: &Receipt, report: Report, until: Instant) -> Result<(), NodeError> {
        let repeat = async {
            loop {
                match self.queues.report(queue, receipt, report.clone()).await {
                    ended @ (Ok(()) | Err(NodeError::StaleReceipt | NodeError::NoSuchBucket { .. })) => return ended,
                    Err(_) => sleep(PAUSE).await,
                }
            }
        };
        timeout_at(until, repeat).await.unwrap_or(Err(NodeError::Unknown))
    }

    /// Returns when the job is lost, or is about to be.
    async fn keep_lease(&self, queue: &Queue, receipt: &Receipt) {
        let mut extended = Instant::now();
        loop {
            sleep(LEASE / 4).await;
            let until = std::mem::replace(&mut extended, Instant::now()) + LEASE - PAUSE;
            if self.report(queue, receipt, Report::Extend { lease_ms: None }, until).await.is_err() {
                return;
            }
        }
    }

    /// Dropping the future ends the call.
    async fn call(
        &self,
        worker: impl Fn() -> Option<Worker>,
        job: &JobView,
        latest_start: std::time::Instant,
    ) -> Result<(), Report> {
        // A job of a new version must not meet the old export.
        self.host.wait_until_running().await.map_err(report_of)?;
        let Worker { export, timeout_ms, .. } =
            worker().filter(|_| time::mono() < latest_start).ok_or(Report::Release)?;
        let job = serde_json::to_string(job).map_err(|error| failure(error.to_string()))?;
        // Other jobs can hold the process up, so it checks this again.
        let start_by = time::system_ms() + time::millis(latest_start.saturating_duration_since(time::mono()));
        let input = format!(r#"{{"export":"{export}","start_by":{start_by},"job":{job}}}"#);
        let work = Work::Job { role: Role::Workers, export: export.clone(), input, lease: None };
        let outcome = self.host.current.borrow().queue(work, None).map_err(report_of)?;
        let too_slow = |_| {
            let why = format!("the try took longer than {}", units::short_duration(timeout_ms));
            if let Some(version) = &self.host.current.borrow().version {
                version.log("error", &[&format!("the app failed: {export}: {why}")]);
                version.record.lock().count_unreported(format!("{export}: {why}"));
            }
            failure(why)
        };
        let answer = timeout(Duration::from_millis(timeout_ms), outcome).await.map_err(too_slow)?.map_err(report_of)?;
        if answer.body() == "late" { Err(Report::Release) } else { Ok(()) }
    }
}
