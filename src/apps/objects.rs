//! Routes calls to the app's stored objects. A stored object is an instance of one of the app's
//! classes, whose state is kept in one row. A "turn" is one method call or timer run of an object.
//! The object's "puts" are its writes to other buckets, which are committed in its row and
//! delivered afterwards.
//!
//! A call goes to the first reachable node among the replicas (owners) of the object's key. That
//! node runs the object's calls one at a time (see `docs/internals/adr/0039-objects.md`). This
//! routing only avoids write conflicts and is not needed for correctness, so a call that certainly
//! had no effect can be retried on the next node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_features::queues::Queues;
use ringfort_proto::app::once::OnceScope;
use ringfort_proto::level::Level;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::call::{CallError, QUEUE_TIMEOUT};
use crate::host::{Host, RunningApp};
use crate::package::Package;
use ringfort_base::id::NodeId;
use ringfort_base::message::without_outcome;
use ringfort_base::{pulse, time};
use ringfort_engine::wire::{CALL_TIMEOUT, truncate};
use ringfort_features::due::DueRowIndex;
use ringfort_features::indexes::Indexes;
use ringfort_features::queues::nested::JobRun;
use ringfort_kv::Keys;
use ringfort_proto::access::fleet::AccessTarget;
use ringfort_proto::access::scope::Need;
use ringfort_proto::app::PackageId;
use ringfort_proto::app::call::{CallOutput, ObjectCall, ObjectError, ObjectResponse};
use ringfort_proto::app::row::ObjectRow;
use ringfort_proto::app::turn::{Refusal, Trigger};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::message::{Request, Response};
use ringfort_proto::queue::id::{JobId, RunningJob};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::transport::{Lane, NoResponse};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::share_owner::is_visitor_id;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};

pub mod alarms;
mod archives;
mod delivery;
mod driver;
mod queue;

pub mod list;
mod timers;
pub mod view;

/// The size limit of a call's request body: the argument together with the class, id and method
/// names.
pub const CALL_BYTES_MAX: usize = 128 << 10;
/// The size limit of a call's idempotency key, which the API calls `once`. The limit is large
/// enough for the id of any queued job, which workers use as such a key.
const ONCE_KEY_BYTES_MAX: usize = 512;
/// The maximum number of calls that may wait for one object.
const WAITING_CALLS_MAX: usize = 256;
/// Limits the calls that enter the cluster at this node. Each call takes one permit, plus one for
/// every [`BYTES_PER_PERMIT`] of its argument. With this limit, calls use at most half of the
/// requests that a connection to a peer can have in flight. The other half stays free for the Paxos
/// messages that commit the calls.
const CALL_PERMITS: usize = 1024;
const BYTES_PER_PERMIT: usize = 16 << 10;
/// The maximum number of turns that run concurrently. Each turn holds its object's row in memory.
const TURNS_MAX: usize = 256;
/// The limit on the total size of the states and arguments of all running methods. Parsed JSON
/// takes up to fifty times its size in the engine's heap.
const TOTAL_INPUT_BYTES_MAX: usize = 1536 << 10;
/// How long a node that receives a forwarded call waits to reach the sender's app revision (the
/// number that changes with each deployment or rollback).
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call from a visitor (a caller who is not signed in) waits for a permit of
/// `visitor_call_slots`.
const VISITOR_SLOT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Objects {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    indexes: Arc<Indexes>,
    job_queues: Arc<Queues>,
    host: Arc<Host>,
    timer_rows: DueRowIndex,
    stopping: Stopping,
    /// One queue for each object that has running or waiting calls.
    call_queues: Mutex<BTreeMap<IndexKey, Arc<queue::CallQueue>>>,
    call_permits: Semaphore,
    turn_slots: Semaphore,
    /// Limits how many calls of visitors may be waiting or running, so that most turn slots and
    /// most of each object's queue stay free for other callers.
    visitor_call_slots: Arc<Semaphore>,
    /// Like `call_permits` (see [`CALL_PERMITS`]), but for the calls of visitors.
    visitor_permits: Semaphore,
    input_byte_permits: Semaphore,
    alarm_counts: Mutex<alarms::AlarmCounts>,
    /// The timestamp (hybrid logical clock) that this node gave to its latest put.
    last_put_timestamp: Mutex<Stamp>,
    /// Held while this node proposes the creation of the bucket that archives old idempotency keys.
    archive_proposal_lock: Arc<Semaphore>,
}

/// Where an object is stored, and in which format version, according to one version of the app.
struct ResolvedObject {
    running_app: RunningApp,
    package: Arc<Package>,
    key: IndexKey,
    bucket: String,
    format_version: u32,
}

fn unavailable_error(error: impl std::fmt::Display) -> ObjectError {
    ObjectError::Unavailable(without_outcome(error))
}

fn busy_error() -> ObjectError {
    unavailable_error("too many calls wait for objects")
}

impl Objects {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        indexes: Arc<Indexes>,
        job_queues: Arc<Queues>,
        host: Arc<Host>,
    ) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            timer_rows: DueRowIndex::new(runtime, kv.clone(), |id, value| {
                str::from_utf8(id).is_ok() && ObjectRow::decode(value).is_some()
            }),
            kv,
            indexes,
            job_queues,
            host,
            stopping: runtime.stopping.clone(),
            call_queues: Mutex::default(),
            call_permits: Semaphore::new(CALL_PERMITS),
            turn_slots: Semaphore::new(TURNS_MAX),
            visitor_call_slots: Arc::new(Semaphore::new(TURNS_MAX / 8)),
            visitor_permits: Semaphore::new(CALL_PERMITS / 2),
            input_byte_permits: Semaphore::new(TOTAL_INPUT_BYTES_MAX),
            alarm_counts: Mutex::default(),
            last_put_timestamp: Mutex::new(Stamp(0)),
            archive_proposal_lock: Arc::new(Semaphore::new(1)),
        }
    }

    /// Calls a method of a stored object, and returns the result as JSON. The bytes that the method
    /// writes are charged to the calling device's write quota.
    pub async fn call(
        self: &Arc<Self>,
        caller: &Caller,
        class: String,
        id: String,
        trigger: Trigger,
    ) -> Result<String, NodeError> {
        let output = self.execute(caller, class, id, trigger, None).await?;
        if let Some(share) = &caller.share
            && output.written_bytes > 0
        {
            share.overdraw_volume(output.written_bytes);
        }
        Ok(output.result)
    }

    async fn execute(
        self: &Arc<Self>,
        caller: &Caller,
        class: String,
        id: String,
        trigger: Trigger,
        mut job: Option<RunningJob>,
    ) -> Result<CallOutput, NodeError> {
        if self.host.is_on_hold() {
            return Err(unavailable_error(
                "the app is held until an admin runs `ringfort app start`",
            )
            .into());
        }

        let mut permit_count = 1;
        if let Trigger::Call { argument, once, .. } = &trigger {
            if once
                .as_ref()
                .is_some_and(|once| !(1..=ONCE_KEY_BYTES_MAX).contains(&once.len()))
            {
                return Err(NodeError::OutOfRange {
                    field: "once",
                    reason: format!("it has 1 to {ONCE_KEY_BYTES_MAX} bytes"),
                });
            }
            // A queue worker outside the app identifies its job by passing the job's id as the
            // idempotency key.
            if !caller.is_app() {
                job = once
                    .as_deref()
                    .and_then(JobId::parse)
                    .map(|id| RunningJob { queue: None, id });
            }
            permit_count += argument.as_ref().map_or(0, String::len) / BYTES_PER_PERMIT;
        }

        let sender = caller.share.as_ref().map(|share| share.owner_id().get());
        let semaphore = if sender.is_some_and(is_visitor_id) {
            &self.visitor_permits
        } else {
            &self.call_permits
        };
        let _permits = semaphore
            .try_acquire_many(permit_count.try_into().unwrap_or(u32::MAX))
            .map_err(|_full| busy_error())?;

        let key = self.resolve_and_authorize(caller, &class, &id).await?.key;
        let once_scope = self.once_scope(caller, &trigger, job.as_ref());
        let call = Arc::new(ObjectCall {
            class,
            id,
            trigger,
            sender,
            once_scope,
        });
        let mut response = self.route_call(&key, &call).await;

        // If the object has refused the call because it has undelivered puts, there may be a
        // deadlock: the puts may be waiting for room in the queue of the calling job, and that job
        // makes room only by finishing. In that case, retry with the job attached, which makes the
        // object accept the call. The retry runs on this node, because a forwarded call cannot
        // carry the job.
        if let (Err(ObjectError::Refused(Refusal::PutsUndelivered(_))), Some(job)) =
            (&response, job)
            && Box::pin(self.job_queues.may_block_puts(&job))
                .await
                .map_err(unavailable_error)?
        {
            response = self.run_locally(key, call, Some(job)).await;
        }
        Ok(response?)
    }

    /// Returns the hashes (the "scope") that bind the call's idempotency key (`once`) to its caller
    /// and argument. `None` means that the call has no such key, or that the key matches any caller
    /// and argument.
    fn once_scope(
        &self,
        caller: &Caller,
        trigger: &Trigger,
        job: Option<&RunningJob>,
    ) -> Option<OnceScope> {
        let Trigger::Call {
            argument,
            once: Some(once),
            ..
        } = trigger
        else {
            return None;
        };
        // A key that identifies a queued job gets no scope, because a retry of the job may come
        // from a different worker, and may have a different timestamp in its argument.
        let identifies_job =
            job.is_some_and(|job| !caller.is_app() || once.contains(&job.id.to_string()));
        if identifies_job || self.control.state().level() < Level::FOUR {
            return None;
        }
        Some(OnceScope::new(
            &caller.idempotency_scope(),
            argument.as_deref(),
        ))
    }

    /// Like [`Self::call`], but for a call that the app makes while it runs a queued job.
    pub async fn call_from_job(
        self: &Arc<Self>,
        run: &JobRun,
        caller: &Caller,
        class: String,
        id: String,
        trigger: Trigger,
    ) -> Result<String, NodeError> {
        let (saved_result_key, argument) = match &trigger {
            Trigger::Call {
                method,
                once: Some(once),
                argument,
            } => {
                let mut key = vec![class.clone(), id.clone(), method.clone(), once.clone()];
                // The job saves each call's result under this key, to replay it if the call is
                // repeated. A call that reuses the idempotency key `once` with a different argument
                // must not get that result, but reach the object, which refuses the call. So the
                // key includes the argument. The exception is a `once` that contains the job's id,
                // which matches any argument.
                if !once.contains(&run.job.id.to_string()) {
                    key.extend(argument.clone());
                }
                (Some(key), argument.clone())
            }
            Trigger::Call { .. } | Trigger::Timer | Trigger::Wake => (None, None),
        };

        let call = async {
            let output = self
                .execute(caller, class, id, trigger, Some(run.job.clone()))
                .await?;
            run.add_written_bytes(output.written_bytes);
            Ok(output.result)
        };
        run.call_object(saved_result_key, argument.as_deref(), Box::pin(call))
            .await
    }

    async fn resolve_and_authorize(
        &self,
        caller: &Caller,
        class: &str,
        id: &str,
    ) -> Result<ResolvedObject, NodeError> {
        Key::new(id.into())?;
        let object = if let Ok(object) = self.resolve(class, id) {
            object
        } else {
            // The class may belong to a version that was deployed a moment ago, so wait until this
            // node runs the active version.
            if let Err(CallError::NoApp) = Box::pin(self.host.wait_until_running()).await {
                self.control.state().current_app_version()?;
            }
            self.resolve(class, id)?
        };

        if !caller.may_access(Need::Data, &object.bucket, AccessTarget::Key(id.as_bytes())) {
            return Err(caller.outside_areas_error("this object is outside"));
        }
        Ok(object)
    }

    fn resolve(&self, class: &str, id: &str) -> Result<ResolvedObject, ObjectError> {
        let running_app = self.host.running_app.borrow().clone();
        let version = running_app
            .version
            .as_ref()
            .ok_or(ObjectError::NotRunning)?;
        let package = Arc::clone(&version.package);
        let no_such_class_error = || {
            ObjectError::NotFound(format!(
                "app.toml declares no class `{}`",
                truncate(class, 64).escape_debug()
            ))
        };
        let declared_class = package
            .manifest
            .objects
            .get(class)
            .ok_or_else(no_such_class_error)?;

        let view = self.control.view();
        view.check_not_restoring(&declared_class.bucket)
            .map_err(unavailable_error)?;
        let bucket = view
            .value_bucket(&declared_class.bucket)
            .ok()
            .filter(|bucket| bucket.definition.kind == Kind::Strong);
        let missing_bucket_error = || {
            unavailable_error(format!(
                "the bucket `{}` is gone; restore it from a backup",
                declared_class.bucket
            ))
        };
        let key = IndexKey::new(
            bucket.ok_or_else(missing_bucket_error)?.id,
            &Key::new(id.into()).map_err(unavailable_error)?,
        );
        Ok(ResolvedObject {
            key,
            bucket: declared_class.bucket.clone(),
            format_version: declared_class.format,
            running_app,
            package,
        })
    }

    async fn route_call(
        self: &Arc<Self>,
        key: &IndexKey,
        call: &Arc<ObjectCall>,
    ) -> ObjectResponse {
        let own_node = self.cluster.identity.node;
        let mut nodes = self.kv.strong().responsive_owners(key);
        if !nodes.contains(&own_node) {
            nodes.push(own_node);
        }

        let package = self.host.package().map(|package| package.id);
        let mut final_error = ObjectError::NotRunning;
        for node in nodes {
            let response = if node == own_node {
                self.run_locally(key.clone(), Arc::clone(call), None).await
            } else {
                self.forward(node, call).await
            };
            match response {
                Err(ObjectError::NotRunning) => {}
                Err(ObjectError::Refused(Refusal::NewerFormat(_)))
                    if Box::pin(self.may_be_outdated(package)).await => {}
                Err(ObjectError::DiskFull) => final_error = ObjectError::DiskFull,
                response => return response,
            }
        }
        Err(final_error)
    }

    /// Whether `package_id` may no longer be the package of the app's active version. During a
    /// deployment, other nodes can migrate objects to a new format before this node has switched
    /// versions.
    async fn may_be_outdated(&self, package_id: Option<PackageId>) -> bool {
        self.control.raft.catch_up().await.is_err()
            || self
                .control
                .state()
                .sections
                .app
                .active_version()
                .map(|active| active.package)
                != package_id
    }

    async fn forward(&self, owner: NodeId, call: &ObjectCall) -> ObjectResponse {
        let revision = self.host.running_app.borrow().revision;
        let request = match call.once_scope {
            Some(scope) => Request::ScopedCall(revision, Box::new(call.clone()), scope),
            None => Request::CallObject(revision, Box::new(call.clone())),
        };
        let body = self
            .cluster
            .request_frame(request, REVISION_WAIT_TIMEOUT)
            .encode();
        let mut pending_response =
            self.cluster
                .send_request(owner, Lane::Requests, body, QUEUE_TIMEOUT + CALL_TIMEOUT);

        loop {
            match timeout(POLL_INTERVAL, &mut pending_response)
                .await
                .map(|frame| frame.map(|frame| frame.response))
            {
                Ok(Ok(Response::CallResult(response))) => return *response,
                Ok(Ok(Response::Refused(_)) | Err(NoResponse::NotSent)) => {
                    return Err(ObjectError::NotRunning);
                }
                Err(_still_waiting) if self.kv.strong().is_reachable(owner) => {}
                _ => return Err(ObjectError::OutcomeUnknown),
            }
        }
    }

    /// Runs a call that another node has forwarded. `revision` is the app revision of that node.
    /// This node first waits until it runs that revision too, so that a new handler never calls an
    /// old version of a method.
    pub async fn handle_forwarded_call(
        self: &Arc<Self>,
        revision: u64,
        call: ObjectCall,
    ) -> Response {
        self.host
            .wait_for_revision(revision, REVISION_WAIT_TIMEOUT)
            .await;

        // If this process has just resumed after being suspended or frozen, the sender has probably
        // timed out already, so do not run the call.
        let is_ready = !self.stopping.has_begun() && !pulse::has_just_resumed();
        let object = self.resolve(&call.class, &call.id).ok();
        let key = object
            .filter(|object| {
                is_ready
                    && object.running_app.revision >= revision
                    && object.running_app.start_failure.is_none()
            })
            .map(|object| object.key);
        Response::CallResult(Box::new(match key {
            Some(key) => self.run_locally(key, Arc::new(call), None).await,
            None => Err(ObjectError::NotRunning),
        }))
    }

    /// Waits briefly for running calls, including those from other nodes, before this node stops.
    pub async fn finish_calls(&self) {
        let started_at = time::mono();
        while !self.call_queues.lock().is_empty() && started_at.elapsed() < QUEUE_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a call on this node. The turn runs in a separate task, because it still has work to do
    /// after it has sent the response.
    async fn run_locally(
        self: &Arc<Self>,
        key: IndexKey,
        call: Arc<ObjectCall>,
        job: Option<RunningJob>,
    ) -> ObjectResponse {
        let mut visitor_permit = None;
        if call.sender.is_some_and(is_visitor_id) {
            let acquire_result = timeout(
                VISITOR_SLOT_TIMEOUT,
                Arc::clone(&self.visitor_call_slots).acquire_owned(),
            )
            .await;
            visitor_permit = Some(acquire_result.map_err(|_elapsed| busy_error())?);
        }

        let queue = match self.call_queues.lock().entry(key.clone()).or_default() {
            queue if Arc::strong_count(queue) > WAITING_CALLS_MAX => return Err(busy_error()),
            queue => Arc::clone(queue),
        };

        let (reply, reply_receiver) = oneshot::channel();
        let objects = Arc::clone(self);
        worker::spawn_for_request("object", async move {
            let _visitor_permit = visitor_permit;
            let started_at = time::mono();
            match timeout(QUEUE_TIMEOUT, async {
                (
                    queue.lock(call.sender).await,
                    objects.turn_slots.acquire().await,
                )
            })
            .await
            {
                Ok(_guards) if !reply.is_closed() => {
                    objects.run_turn(&call, job, started_at, reply).await
                }
                _ => drop(reply.send(Err(busy_error()))),
            }

            // Remove the object's queue if the map holds the last reference to it.
            let mut queues = objects.call_queues.lock();
            drop(queue);
            if queues
                .get(&key)
                .is_some_and(|queue| Arc::strong_count(queue) == 1)
            {
                queues.remove(&key);
            }
        });
        reply_receiver
            .await
            .unwrap_or(Err(ObjectError::OutcomeUnknown))
    }
}
