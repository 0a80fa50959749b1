//! One version of the app on this node. The processes of a role take calls from one queue, so calls simply wait while one is
//! replaced. When the last sender of the queue is dropped, the processes finish their calls and end.

pub(crate) mod process;
pub(crate) mod shared;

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

use crate::call::{BARRED_TIME, Call, CallError, Outcome, QUEUE_TIME, Role, Work};
use crate::failure::Failure;
use crate::package::Package;
use crate::version::process::Process;
use crate::version::shared::{Nested, Shared};
use crate::view::AppExport;
use crate::{messages, servers};
use ringfort_base::time;
use ringfort_engine::wire::{self, Cause, Content, TEXT_BYTES_MAX, ToEngine};
use ringfort_observe::outcomes::{EXPORT, OK};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::rights::{self, Area};
use ringfort_proto::access::scope::Scope;
use ringfort_proto::app::Switch;
use ringfort_proto::app::tally::Tally;
use ringfort_runtime::admission::share::WRITE_WEIGHT;
use ringfort_runtime::caller::{APP_PREFIX, Caller};
use ringfort_runtime::{outcomes, worker};

pub(crate) const QUEUE_CALLS_MAX: usize = 4096;
const PROCESSES_MAX: usize = 4;
/// Of one role, the replaced processes that still finish their jobs; also the jobs that run alone. Each may hold a full heap.
const EXTRA_PROCESSES_MAX: usize = 3;
/// The least time between two starts in one place, and the pause after one that failed.
const START_EVERY: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Distinct failures of a version that get a report. More would push the node's own reports out.
pub(crate) const REPORTS_MAX: usize = 16;
/// Has the version. It tells the app's own responses from the node's refusals.
const FROM_APP: HeaderName = HeaderName::from_static("ringfort-app");

pub(crate) type Queue = tokio::sync::Mutex<mpsc::Receiver<Call>>;

/// Empty for a package without code.
pub(crate) type Queues = BTreeMap<Role, mpsc::Sender<Call>>;

/// Of calls and of timers. Counted together, a device and its own object would be two senders.
pub(crate) type Tallies = [Tally; 2];

pub(crate) struct Version {
    pub(crate) package: Arc<Package>,
    pub(crate) record: Mutex<Record>,
    /// The app itself, as the sender of nested requests.
    caller: Caller,
    shared: Arc<Shared>,
    queues: Mutex<BTreeMap<Role, mpsc::WeakSender<Call>>>,
    /// `Class.method`, as the code has told when it loaded.
    pub(crate) methods: OnceLock<BTreeSet<String>>,
    /// Devices whose call has broken a limit, and when.
    barred: Mutex<BTreeMap<u64, Instant>>,
    /// For [`Self::run_alone`].
    isolated: Arc<Semaphore>,
}

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) total: Tallies,
    /// Since the host last looked, for the alarm.
    pub(crate) recent: Tally,
    pub(crate) exports: BTreeMap<String, AppExport>,
    /// Of each export of a queue: its failures since its last success, and the time of the last.
    pub(crate) failed_in_a_row: BTreeMap<String, (u64, Instant)>,
    pub(crate) restarts: u64,
    /// The roles whose last process did not start.
    pub(crate) failing_starts: BTreeSet<Role>,
    pub(crate) pids: BTreeSet<u32>,
    /// The count and the public reason of each distinct failure.
    pub(crate) failures: BTreeMap<String, (u64, String)>,
    /// How often jobs have failed for each reason that need not be the app's fault, and so gets no report.
    pub(crate) unreported: BTreeMap<String, u64>,
}

impl Record {
    /// The reason leaves the site in bundles, so it must not quote any data.
    pub(crate) fn count_unreported(&mut self, reason: String) {
        *self.unreported.entry(reason).or_default() += 1;
    }

    /// A job has none: it mostly fails for a server or for one event, which no rollback mends.
    fn tallies(&mut self, role: Role, call: Option<&Call>) -> impl Iterator<Item = &mut Tally> {
        let [of_calls, of_timers] = &mut self.total;
        let is_timer = call.is_some_and(|call| call.work.is_timer());
        [if is_timer { of_timers } else { of_calls }, &mut self.recent].into_iter().filter(move |_| !role.runs_jobs())
    }
}

impl Version {
    pub(crate) fn new(package: Arc<Package>, shared: Arc<Shared>) -> Arc<Self> {
        let manifest = &package.manifest;
        let name = format!("{APP_PREFIX}{}", manifest.name);
        let documents = manifest.documents.keys().map(|name| format!("{}{name}", rights::DOCUMENT));
        // No area at all would mean all data, so there is always one that names nothing.
        let areas = manifest.buckets.keys().cloned().chain(documents).chain([name.clone()]);
        let only = areas.map(|bucket| Area { bucket, prefix: String::new() }).collect();
        let caller = Caller {
            name: name.into(),
            scopes: [Scope::Data].into(),
            only,
            via: Via::Token,
            ..Caller::anonymous(None)
        };
        Arc::new(Self {
            package,
            record: Mutex::default(),
            caller,
            shared,
            queues: Mutex::default(),
            methods: OnceLock::new(),
            barred: Mutex::default(),
            isolated: Arc::new(Semaphore::new(EXTRA_PROCESSES_MAX)),
        })
    }

    /// Returns when the first process of each role is ready.
    pub(crate) async fn start(self: &Arc<Self>) -> Result<Queues, Failure> {
        let manifest = &self.package.manifest;
        // Half of the cores stay free for the store, whatever one role does.
        let many = std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, PROCESSES_MAX));
        let roles = [
            (Role::Handlers, many, self.package.source.is_some()),
            (Role::Methods, many, !manifest.objects.is_empty()),
            (Role::Tasks, 1, manifest.task_exports().next().is_some()),
            (Role::Consumers, 1, manifest.consumer_exports().next().is_some()),
            (Role::Workers, 1, manifest.worker_exports().next().is_some()),
        ];
        let mut queues = Queues::new();
        for (role, processes, _) in roles.into_iter().filter(|(.., is_used)| *is_used) {
            let mut first = Some(Process::start(self, role).await?);
            self.record.lock().pids.extend(first.as_ref().map(Process::pid));
            let (calls, queue) = mpsc::channel(QUEUE_CALLS_MAX);
            self.queues.lock().insert(role, calls.downgrade());
            queues.insert(role, calls);
            let queue = Arc::new(Queue::new(queue));
            for _ in 0..processes {
                worker::spawn_for_request(
                    "app-engine",
                    Arc::clone(self).keep_process(role, Arc::clone(&queue), first.take()),
                );
            }
        }
        Ok(queues)
    }

    async fn keep_process(self: Arc<Self>, role: Role, queue: Arc<Queue>, mut ready: Option<Process>) {
        let mut draining = Vec::<JoinHandle<()>>::new();
        loop {
            let began = time::mono();
            let started = if let Some(ready) = ready.take() { Ok(ready) } else { Process::start(&self, role).await };
            let mut process = match started {
                Ok(process) => process,
                Err(failure) => {
                    self.note_failed_start(role, failure);
                    if timeout(RETRY_AFTER, refuse_all(&queue)).await.is_ok() {
                        return;
                    }
                    continue;
                }
            };
            let pid = process.pid();
            self.record.lock().pids.insert(pid);
            self.record.lock().failing_starts.remove(&role);
            // A queued job that is stuck behind a cancelled one runs again alone. Tasks and consumers have no such way out.
            let is_replaceable = || {
                role != Role::Workers
                    || draining.iter().filter(|drain| !drain.is_finished()).count() < EXTRA_PROCESSES_MAX
            };
            let needs_successor = process.serve(&queue, is_replaceable).await;
            self.record.lock().pids.remove(&pid);

            draining.retain(|drain| !drain.is_finished());
            draining.push(worker::spawn("app-drain", process.drain()));
            if !needs_successor {
                return;
            }
            if !role.runs_jobs() && draining.len() > 1 {
                // At most two processes exist in this place, because each may hold a full heap.
                let _panic_is_reported = draining.remove(0).await;
            } else if draining.len() > EXTRA_PROCESSES_MAX {
                // A job may take a day, and new ones must not wait for it. The newest process has the least work to lose.
                draining.pop().iter().for_each(JoinHandle::abort);
            }
            tokio::time::sleep(START_EVERY.saturating_sub(began.elapsed())).await;
        }
    }

    /// Runs a job in a process of its own, where a crash or a timeout can only be its fault.
    pub(crate) async fn run_alone(self: &Arc<Self>, work: Work) -> Result<oneshot::Receiver<Outcome>, CallError> {
        let permit =
            timeout(QUEUE_TIME, Arc::clone(&self.isolated).acquire_owned()).await.map_err(|_late| CallError::Busy)?;
        let process = Process::start(self, work.role()).await.map_err(|_like_its_siblings| CallError::NotRunning)?;

        let (reply, replied) = oneshot::channel();
        worker::spawn("app-alone", async move {
            process.run_once(Call { work, sender: None, began: time::mono(), reply }).await;
            drop(permit);
        });
        Ok(replied)
    }

    pub(crate) fn load_message(&self, role: Role) -> Vec<u8> {
        let manifest = &self.package.manifest;
        let alarms: Vec<_> = manifest.alarms.keys().collect();
        let classes: BTreeMap<_, _> = manifest.objects.iter().map(|(name, class)| (name, class.format)).collect();
        let about = json!({
            "name": manifest.name,
            "version": manifest.version,
            "alarms": alarms,
            "classes": classes,
            "outputs": Vec::from_iter(manifest.buckets.keys().filter(|bucket| manifest.takes_puts(bucket))),
            "queues": Vec::from_iter(manifest.buckets.keys().filter(|bucket| manifest.takes_jobs(bucket))),
            "servers": Vec::from_iter(manifest.servers.keys()),
            "is_test": self.shared.runs_tests,
            "jobs": Vec::from_iter(manifest.job_exports()),
        })
        .to_string();
        let mut message = Vec::new();
        wire::write(
            &mut message,
            &ToEngine::Load {
                runs_jobs: role.runs_jobs(),
                code: self.package.source.as_ref().map_or("", |it| &it.code),
                about: &about,
            },
        );
        message
    }

    /// Answers a nested request of this call.
    pub(crate) fn request(
        &self,
        call: &Call,
        method: &str,
        path: &str,
        content: Content<'_>,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let over = || messages::refusal(504, "job_over", "this try has lost its turn or its time");
        let Work::Job { lease, .. } = &call.work else { return self.send(&call.work, method, path, content) };
        if call.reply.is_closed() {
            return Box::pin(future::ready(over()));
        }
        let response = self.send(&call.work, method, path, content);
        let Some(mut lease) = lease.clone() else { return response };
        Box::pin(async move { if lease.check().await.is_ok() { response.await } else { over() } })
    }

    /// Nothing happens until the future is polled.
    fn send(&self, work: &Work, method: &str, path: &str, content: Content<'_>) -> BoxFuture<'static, Response<Bytes>> {
        let invalid = || Box::pin(future::ready(messages::invalid_request()));
        let of_server = path.strip_prefix(servers::PATH_PREFIX);
        // A run of a method that loses to a rival must leave no trace.
        if work.role() == Role::Methods && (method != "GET" || of_server.is_some()) {
            return invalid();
        }
        if let Some((target, servers)) = of_server.zip(self.shared.servers.as_ref()) {
            return servers.fetch(&self.package.manifest, work.role(), (method, target), content);
        }
        let Some((mut request, api)) = messages::request_of(method, path, content).zip(self.shared.api.read().clone())
        else {
            return invalid();
        };
        let share = if let Work::Fetch { share, .. } = work { share.clone() } else { None };
        request.extensions_mut().insert(Nested(Caller { share, ..self.caller.clone() }));
        if let Some(attempt) = work.attempt() {
            if method != "GET" {
                attempt.run.count_written((WRITE_WEIGHT + path.len() + request.body().len()) as u64);
            }
            request.extensions_mut().insert(Arc::clone(&attempt.run));
        }
        api(request)
    }

    /// Gives a call that has had no effect to another process.
    pub(crate) fn requeue(&self, call: Call) {
        match self.queues.lock().get(&call.work.role()).and_then(|queue| queue.upgrade()?.try_reserve_owned().ok()) {
            Some(place) => drop(place.send(call)),
            None => call.refuse(CallError::Interrupted),
        }
    }

    pub(crate) fn bar(&self, device: u64) {
        let mut barred = self.barred.lock();
        barred.retain(|_, since| since.elapsed() < BARRED_TIME);
        barred.insert(device, time::mono());
    }

    pub(crate) fn is_barred(&self, device: u64, now: Instant) -> bool {
        self.barred.lock().get(&device).is_some_and(|since| now < *since + BARRED_TIME)
    }

    /// A call that `met_obstacle` never counts against this version.
    pub(crate) fn finish(&self, call: Call, mut outcome: Outcome, met_obstacle: bool) {
        if let (Ok(response), Ok(version)) = (&mut outcome, HeaderValue::from_str(&self.package.manifest.version)) {
            response.headers_mut().insert(FROM_APP, version);
        }
        let has_failed = match &outcome {
            Ok(response) => response.status() == StatusCode::INTERNAL_SERVER_ERROR,
            Err(error) => matches!(error, CallError::Failed(_)) || call.work.role().runs_jobs(),
        };
        let took = call.began.elapsed();
        let counted = outcomes::Outcome::new(
            call.work.activity(),
            (EXPORT, call.work.export()),
            if has_failed { "failed" } else { OK },
        );
        self.shared.outcomes.add(&outcomes::Outcome { took, ..counted }, 1);

        let mut record = self.record.lock();
        record
            .tallies(call.work.role(), Some(&call))
            .for_each(|tally| tally.count_call(call.sender, has_failed && !met_obstacle));
        record.exports.entry(call.work.export().to_owned()).or_default().count(has_failed, took);
        // A 500 is a failed method, which its own process reports. A job that was given up is refused everything.
        if let Err(CallError::Store { status }) = outcome
            && has_failed
            && status != 500
            && !call.reply.is_closed()
        {
            let export = call.work.export();
            record.count_unreported(format!(
                "{export} could not reach its data or a server ({status}); see `ringfort app logs`"
            ));
        }
        let awaits_restore =
            matches!(outcome, Err(CallError::Store { status: 503 })) && (self.shared.has_closed_buckets)();
        if call.work.role() == Role::Workers && !awaits_restore {
            let export = call.work.export();
            let before = record.failed_in_a_row.remove(export).map_or(0, |(count, _)| count);
            record.failed_in_a_row.extend(has_failed.then(|| (export.to_owned(), (before + 1, time::mono()))));
        }
        drop(record);
        drop(call.work);
        let _client_left = call.reply.send(outcome);
    }

    fn note_failed_start(self: &Arc<Self>, role: Role, failure: Failure) {
        self.record.lock().failing_starts.insert(role);
        if matches!(failure, Failure::Call(..)) {
            return self.note_death(role, failure, None);
        }

        // This code has loaded here before.
        self.note_fault_of_machine(failure);
    }

    /// It needs an alarm, but no rollback.
    fn note_fault_of_machine(self: &Arc<Self>, failure: Failure) {
        self.note_failure(failure);
        let mut record = self.record.lock();
        record.restarts += 1;
        record.recent.count_death(None);
    }

    pub(crate) fn note_death(self: &Arc<Self>, role: Role, failure: Failure, call: Option<&Call>) {
        if matches!(failure, Failure::Killed(_)) {
            return self.note_fault_of_machine(failure);
        }

        self.note_failure(failure);
        let mut record = self.record.lock();
        record.restarts += 1;
        record.tallies(role, call).for_each(|tally| tally.count_death(call.and_then(|call| call.sender)));
    }

    /// Logs each failure, and reports the first of its kind.
    pub(crate) fn note_failure(self: &Arc<Self>, failure: Failure) {
        let text = match failure {
            // The app has just logged the error itself.
            Failure::Call(Cause::Status500, _) => "the app failed: it answered 500".to_owned(),
            Failure::Call(..) | Failure::Process(_) | Failure::Killed(_) => {
                format!("the app failed: {}", wire::cut(&failure.in_full(&self.package), 2 * TEXT_BYTES_MAX))
            }
        };
        let identity = failure.identity();
        let failures = &mut self.record.lock().failures;
        if let Some((count, _)) = failures.get_mut(&identity) {
            *count += 1;
        } else if failures.len() < REPORTS_MAX
            && self.shared.failures.try_send((Arc::clone(self), failure, self.shared.log.last())).is_ok()
        {
            failures.insert(identity, (1, String::new()));
        }
        self.shared.log.add(&self.package.manifest.version, "error", [text].into_iter());
    }

    pub(crate) fn log(&self, level: &str, parts: &[&str]) {
        let Some(source) = &self.package.source else { return };
        let parts = parts.iter().map(|part| source.translate(wire::cut(part, TEXT_BYTES_MAX)));
        self.shared.log.add(&self.package.manifest.version, level, parts);
    }

    pub(crate) fn set_alarm(&self, name: &str, is_on: bool) {
        if self.package.manifest.alarms.contains_key(name) {
            let at_ms = (self.shared.time_ms)();
            self.shared.alarms.lock().insert(name.to_owned(), Switch { is_on, at_ms });
        }
    }
}

/// Returns when the queue is closed.
async fn refuse_all(queue: &Queue) {
    loop {
        let Some(call) = queue.lock().await.recv().await else { return };
        call.refuse(CallError::NotRunning);
    }
}
