//! One version of the app on this node. Its processes take calls from one queue, so calls simply wait while a process is
//! replaced. When the last sender of the queue is dropped, the processes finish their calls and end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{self, BoxFuture};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;

use crate::failure::Failure;
use crate::host::{BARRED_TIME, CallError, Nested, Shared};
use crate::messages;
use crate::package::Package;
use crate::process::Process;
use ringfort_base::time;
use ringfort_engine::wire::{self, Cause, TEXT_BYTES_MAX, ToEngine};
use ringfort_proto::access::audit::Via;
use ringfort_proto::access::fleet::Device;
use ringfort_proto::access::rights::{self, Area};
use ringfort_proto::access::scope::Scope;
use ringfort_proto::app::Switch;
use ringfort_proto::app::tally::Tally;
use ringfort_runtime::admission::share::{Part, Share};
use ringfort_runtime::caller::{APP_PREFIX, Caller};
use ringfort_runtime::worker;

/// How long a call waits for a process.
pub(crate) const QUEUE_TIME: Duration = Duration::from_secs(5);
pub(crate) const QUEUE_CALLS_MAX: usize = 4096;
const PROCESSES_MAX: usize = 4;
/// The least time between two starts in one place, and the pause after one that failed.
const START_EVERY: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Distinct failures of a version that get a report. More would push the node's own reports out.
pub(crate) const REPORTS_MAX: usize = 16;
/// Has the version. It tells the app's own responses from the node's refusals.
const FROM_APP: HeaderName = HeaderName::from_static("ringfort-app");

pub(crate) type Queue = tokio::sync::Mutex<mpsc::Receiver<Call>>;

pub(crate) struct Call {
    pub(crate) method: Method,
    pub(crate) url: String,
    pub(crate) headers: String,
    pub(crate) body: Bytes,
    pub(crate) device: Option<Arc<Device>>,
    pub(crate) share: Option<Arc<Share>>,
    pub(crate) began: Instant,
    pub(crate) reply: oneshot::Sender<Result<Response<Bytes>, CallError>>,
    pub(crate) _permits: (OwnedSemaphorePermit, Option<Part>),
}

impl Call {
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        self.reply.is_closed() || now > self.began + QUEUE_TIME
    }

    /// The number of its device.
    pub(crate) fn sender(&self) -> Option<u64> {
        self.share.as_ref().map(|share| share.number().get())
    }

    pub(crate) fn refuse(self, error: CallError) {
        let _client_left = self.reply.send(Err(error));
    }
}

pub(crate) struct Version {
    pub(crate) package: Arc<Package>,
    pub(crate) record: Mutex<Record>,
    /// The app itself, as the sender of nested requests.
    caller: Caller,
    shared: Arc<Shared>,
    queue: OnceLock<mpsc::WeakSender<Call>>,
    /// Devices whose call has broken a limit, and when.
    barred: Mutex<BTreeMap<u64, Instant>>,
}

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) total: Tally,
    /// Since the host last looked, for the alarm.
    pub(crate) recent: Tally,
    pub(crate) time: Duration,
    pub(crate) pids: BTreeSet<u32>,
    /// The count and the public reason of each distinct failure.
    pub(crate) failures: BTreeMap<String, (u64, String)>,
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
            queue: OnceLock::new(),
            barred: Mutex::default(),
        })
    }

    /// Returns when the first process is ready. `None` if the package has no code.
    pub(crate) async fn start(self: &Arc<Self>) -> Result<Option<mpsc::Sender<Call>>, Failure> {
        if self.package.source.is_none() {
            return Ok(None);
        }
        let mut first = Some(Process::start(self).await?);
        self.record.lock().pids.extend(first.as_ref().map(Process::pid));
        let (calls, queue) = mpsc::channel(QUEUE_CALLS_MAX);
        self.queue.get_or_init(|| calls.downgrade());
        let queue = Arc::new(Queue::new(queue));
        // Half of the cores stay free for the store, whatever the app does.
        for _ in 0..std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, PROCESSES_MAX)) {
            worker::spawn_for_request("app-engine", Arc::clone(self).keep_process(Arc::clone(&queue), first.take()));
        }
        Ok(Some(calls))
    }

    async fn keep_process(self: Arc<Self>, queue: Arc<Queue>, mut ready: Option<Process>) {
        let mut draining = None;
        loop {
            let began = time::mono();
            let started = if let Some(ready) = ready.take() { Ok(ready) } else { Process::start(&self).await };
            let mut process = match started {
                Ok(process) => process,
                Err(failure) => {
                    self.note_death(failure, None);
                    if timeout(RETRY_AFTER, refuse_all(&queue)).await.is_ok() {
                        return;
                    }
                    continue;
                }
            };
            let pid = process.pid();
            self.record.lock().pids.insert(pid);
            let needs_successor = process.serve(&queue).await;
            self.record.lock().pids.remove(&pid);
            // At most two processes exist in this place, because each may hold a full heap.
            if let Some(earlier) = draining.replace(worker::spawn("app-drain", process.drain())) {
                let _panic_is_reported = earlier.await;
            }
            if !needs_successor {
                return;
            }
            tokio::time::sleep(START_EVERY.saturating_sub(began.elapsed())).await;
        }
    }

    pub(crate) fn load_message(&self) -> Vec<u8> {
        let manifest = &self.package.manifest;
        let alarms: Vec<_> = manifest.alarms.keys().collect();
        let about = json!({ "name": manifest.name, "version": manifest.version, "alarms": alarms }).to_string();
        let mut message = Vec::new();
        wire::write(
            &mut message,
            &ToEngine::Load { code: self.package.source.as_ref().map_or("", |it| &it.code), about: &about },
        );
        message
    }

    /// `share` is that of the device whose call sends the request.
    pub(crate) fn request(
        &self,
        request: Option<Request<Bytes>>,
        share: Option<Arc<Share>>,
    ) -> BoxFuture<'static, Response<Bytes>> {
        let Some((mut request, api)) = request.zip(self.shared.api.read().clone()) else {
            return Box::pin(future::ready(messages::invalid_request()));
        };
        request.extensions_mut().insert(Nested(Caller { share, ..self.caller.clone() }));
        api(request)
    }

    /// Gives a call that has had no effect to another process.
    pub(crate) fn requeue(&self, call: Call) {
        match self.queue.get().and_then(|queue| queue.upgrade()?.try_reserve_owned().ok()) {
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

    pub(crate) fn finish(&self, call: Call, mut outcome: Result<Response<Bytes>, CallError>) {
        if let (Ok(response), Ok(version)) = (&mut outcome, HeaderValue::from_str(&self.package.manifest.version)) {
            response.headers_mut().insert(FROM_APP, version);
        }
        let has_failed = match &outcome {
            Ok(response) => response.status() == StatusCode::INTERNAL_SERVER_ERROR,
            Err(error) => matches!(error, CallError::Failed),
        };
        let mut record = self.record.lock();
        record.total.count_call(call.sender(), has_failed);
        record.recent.count_call(call.sender(), has_failed);
        record.time += call.began.elapsed();
        drop(record);
        drop(call._permits);
        let _client_left = call.reply.send(outcome);
    }

    pub(crate) fn note_death(self: &Arc<Self>, failure: Failure, device: Option<u64>) {
        self.note_failure(failure);
        let mut record = self.record.lock();
        record.total.count_death(device);
        record.recent.count_death(device);
    }

    /// Logs each failure, and reports the first of its kind.
    pub(crate) fn note_failure(self: &Arc<Self>, failure: Failure) {
        let text = match failure {
            // The app has just logged the error itself.
            Failure::Call(Cause::Status500, _) => "the app failed: it answered 500".to_owned(),
            Failure::Call(..) | Failure::Process(_) => {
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
