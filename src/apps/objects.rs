//! Routes calls to the app's stored objects (see `docs/internals/adr/0039-objects.md`). A stored
//! object is an instance of one of the app's classes, and its state is stored in one row.
//!
//! A call goes to the first reachable replica of that row, which runs the object's calls one at a
//! time. This routing only avoids write conflicts; correctness does not depend on it. So a call
//! that is known to have had no effect can be retried on the next replica.
//!
//! A "turn" is one method call or timer run of an object. A "put" is an object's write to another
//! bucket or queue. A put is first committed in the object's row, and delivered afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_features::queues::Queues;
use ringfort_proto::app::once::OnceScope;
use ringfort_proto::level::FormatLevel;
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
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::{Runtime, worker};

pub mod alarms;
mod archives;
mod delivery;
mod driver;
mod queue;

pub mod list;
mod timers;
pub mod view;

/// The size limit of a call's request body, which holds the class name, object id, method name and
/// argument.
pub const CALL_BYTES_MAX: usize = 128 << 10;
/// The size limit of a call's idempotency key, which the API calls `once`. Queue workers use a
/// job's id as this key, so the limit is large enough for any job id.
const ONCE_KEY_BYTES_MAX: usize = 512;
/// The maximum number of calls that may wait for one object.
const WAITING_CALLS_MAX: usize = 256;
/// The number of permits for the calls that originate at this node. Each call takes one permit,
/// plus one for every [`BYTES_PER_PERMIT`] of its argument. Calls from visitors (callers who are
/// not signed in) have separate permits, and calls forwarded by other nodes need none.
///
/// `CALL_PERMIT_COUNT` is half of a peer connection's limit on in-flight requests. So forwarded
/// calls leave room on the connection for the Paxos messages that commit their writes.
const CALL_PERMIT_COUNT: usize = 1024;
const BYTES_PER_PERMIT: usize = 16 << 10;
/// The maximum number of turns that run concurrently. Each turn holds its object's row in memory.
const TURNS_MAX: usize = 256;
/// The limit on the total size of the states and arguments of all running methods. Parsed JSON can
/// take fifty times its text size in the JavaScript engine's heap.
const TOTAL_INPUT_BYTES_MAX: usize = 1536 << 10;
/// How long a forwarded call waits for this node to reach the forwarding node's app revision. The
/// revision is a number that changes with each deployment or rollback.
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call from a visitor (a caller who is not signed in) waits for a permit of
/// `visitor_call_slots`.
const VISITOR_SLOT_TIMEOUT: Duration = Duration::from_secs(1);
/// The polling interval of two checks: whether the node that runs a forwarded call is still
/// reachable, and whether all calls have finished before a shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Objects {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    indexes: Arc<Indexes>,
    job_queues: Arc<Queues>,
    host: Arc<Host>,
    timer_index: DueRowIndex,
    shutdown_signal: ShutdownSignal,
    /// One queue for each object that has running or waiting calls.
    call_queues: Mutex<BTreeMap<IndexKey, Arc<queue::CallQueue>>>,
    call_permits: Semaphore,
    turn_slots: Semaphore,
    /// Limits the number of waiting or running calls from visitors, so that most of the
    /// `turn_slots` and most of each object's queue stay available to other callers.
    visitor_call_slots: Arc<Semaphore>,
    /// Like `call_permits` (see [`CALL_PERMIT_COUNT`]), but for the calls of visitors.
    visitor_call_permits: Semaphore,
    input_byte_permits: Semaphore,
    alarm_counts: Mutex<alarms::AlarmCounts>,
    /// The timestamp (hybrid logical clock) that this node assigned to its latest put.
    last_put_timestamp: Mutex<Stamp>,
    /// Held while this node has a Raft proposal in flight to create an archive bucket. Such a
    /// bucket stores the objects' old idempotency keys.
    archive_proposal_lock: Arc<Semaphore>,
}

/// An object's storage location and format version, as declared by one version of the app.
struct ResolvedObject {
    running_app: RunningApp,
    package: Arc<Package>,
    key: IndexKey,
    bucket_name: String,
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
            timer_index: DueRowIndex::new(runtime, kv.clone(), |id, value| {
                str::from_utf8(id).is_ok() && ObjectRow::decode(value).is_some()
            }),
            kv,
            indexes,
            job_queues,
            host,
            shutdown_signal: runtime.stopping.clone(),
            call_queues: Mutex::default(),
            call_permits: Semaphore::new(CALL_PERMIT_COUNT),
            turn_slots: Semaphore::new(TURNS_MAX),
            visitor_call_slots: Arc::new(Semaphore::new(TURNS_MAX / 8)),
            visitor_call_permits: Semaphore::new(CALL_PERMIT_COUNT / 2),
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
            share.overdraw_quota(output.written_bytes);
        }
        Ok(output.result)
    }

    async fn execute(
        self: &Arc<Self>,
        caller: &Caller,
        class: String,
        id: String,
        trigger: Trigger,
        mut calling_job: Option<RunningJob>,
    ) -> Result<CallOutput, NodeError> {
        if self.host.is_suspended() {
            return Err(unavailable_error(
                "the app is held until an admin runs `ringfort app start`",
            )
            .into());
        }

        let mut permit_count = 1;
        if let Trigger::Call {
            argument,
            once: once_key,
            ..
        } = &trigger
        {
            if once_key
                .as_ref()
                .is_some_and(|once_key| !(1..=ONCE_KEY_BYTES_MAX).contains(&once_key.len()))
            {
                return Err(NodeError::OutOfRange {
                    field: "once",
                    reason: format!("it has 1 to {ONCE_KEY_BYTES_MAX} bytes"),
                });
            }
            // A queue worker outside the app identifies its job by passing the job's id as the
            // idempotency key.
            if !caller.is_app() {
                calling_job = once_key
                    .as_deref()
                    .and_then(JobId::parse)
                    .map(|id| RunningJob { queue: None, id });
            }
            permit_count += argument.as_ref().map_or(0, String::len) / BYTES_PER_PERMIT;
        }

        let sender_id = caller.share.as_ref().map(|share| share.owner_id().get());
        let semaphore = if sender_id.is_some_and(is_visitor_id) {
            &self.visitor_call_permits
        } else {
            &self.call_permits
        };
        let _permits = semaphore
            .try_acquire_many(permit_count.try_into().unwrap_or(u32::MAX))
            .map_err(|_full| busy_error())?;

        let key = self.resolve_and_authorize(caller, &class, &id).await?.key;
        let once_scope = self.once_scope(caller, &trigger, calling_job.as_ref());
        let call = Arc::new(ObjectCall {
            class,
            id,
            trigger,
            sender_id,
            once_scope,
        });
        let mut response = self.route_call(&key, &call).await;

        // A queued job can deadlock with the object that it calls. The object refuses calls until
        // its puts are delivered, a put waits for room in the job's queue, and the job frees that
        // room only after its call succeeds.
        //
        // If this deadlock is possible, retry with `calling_job` set, which makes the object accept
        // the call. Retry on this node, because a forwarded call cannot include `calling_job`.
        if let (Err(ObjectError::Refused(Refusal::PutsUndelivered(_))), Some(calling_job)) =
            (&response, calling_job)
            && Box::pin(self.job_queues.may_block_puts(&calling_job))
                .await
                .map_err(unavailable_error)?
        {
            response = self.run_locally(key, call, Some(calling_job)).await;
        }
        Ok(response?)
    }

    /// Returns the hashes that bind the call's idempotency key (`once`) to this caller and
    /// argument. Returns `None` if the call has no key, if the key identifies a queued job, or if
    /// the cluster's data format level is below 4.
    fn once_scope(
        &self,
        caller: &Caller,
        trigger: &Trigger,
        calling_job: Option<&RunningJob>,
    ) -> Option<OnceScope> {
        let Trigger::Call {
            argument,
            once: Some(once_key),
            ..
        } = trigger
        else {
            return None;
        };
        // Do not bind a key that identifies a queued job. A retry of the job must be recognized as
        // a duplicate, even if it comes from another worker or has another argument, such as a
        // newer timestamp.
        let identifies_job = calling_job.is_some_and(|calling_job| {
            !caller.is_app() || once_key.contains(&calling_job.id.to_string())
        });
        if identifies_job || self.control.state().level() < FormatLevel::FOUR {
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
        job_run: &JobRun,
        caller: &Caller,
        class: String,
        id: String,
        trigger: Trigger,
    ) -> Result<String, NodeError> {
        let (saved_result_key, argument) = match &trigger {
            Trigger::Call {
                method,
                once: Some(once_key),
                argument,
            } => {
                // The job saves the call's result under `key_parts`, and replays it if the call is
                // repeated.
                let mut key_parts =
                    vec![class.clone(), id.clone(), method.clone(), once_key.clone()];
                // Include the argument, so that a call that reuses `once_key` with another argument
                // reaches the object and is refused. A `once_key` that contains the job's id is
                // valid for any argument.
                if !once_key.contains(&job_run.job.id.to_string()) {
                    key_parts.extend(argument.clone());
                }
                (Some(key_parts), argument.clone())
            }
            Trigger::Call { .. } | Trigger::Timer | Trigger::Wake => (None, None),
        };

        let execute_call = async {
            let output = self
                .execute(caller, class, id, trigger, Some(job_run.job.clone()))
                .await?;
            job_run.add_written_bytes(output.written_bytes);
            Ok(output.result)
        };
        job_run
            .call_object(
                saved_result_key,
                argument.as_deref(),
                Box::pin(execute_call),
            )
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
                self.control.state().active_app_version()?;
            }
            self.resolve(class, id)?
        };

        if !caller.may_access(
            Need::Data,
            &object.bucket_name,
            AccessTarget::Key(id.as_bytes()),
        ) {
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
            .classes
            .get(class)
            .ok_or_else(no_such_class_error)?;

        let control_view = self.control.view();
        control_view
            .check_not_restoring(&declared_class.bucket)
            .map_err(unavailable_error)?;
        let bucket = control_view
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
            bucket_name: declared_class.bucket.clone(),
            format_version: declared_class.format_version,
            running_app,
            package,
        })
    }

    async fn route_call(
        self: &Arc<Self>,
        key: &IndexKey,
        call: &Arc<ObjectCall>,
    ) -> ObjectResponse {
        let local_node = self.cluster.identity.node;
        let mut candidate_nodes = self.kv.strong().responsive_owners(key);
        if !candidate_nodes.contains(&local_node) {
            candidate_nodes.push(local_node);
        }

        let package_id = self.host.running_package().map(|package| package.id);
        let mut final_error = ObjectError::NotRunning;
        for node in candidate_nodes {
            let response = if node == local_node {
                self.run_locally(key.clone(), Arc::clone(call), None).await
            } else {
                self.forward(node, call).await
            };
            match response {
                Err(ObjectError::NotRunning) => {}
                Err(ObjectError::Refused(Refusal::NewerFormat(_)))
                    if Box::pin(self.package_may_be_outdated(package_id)).await => {}
                Err(ObjectError::DiskFull) => final_error = ObjectError::DiskFull,
                response => return response,
            }
        }
        Err(final_error)
    }

    /// Whether a newer deployment may have replaced the package `package_id`. During a deployment,
    /// other nodes can migrate objects to a new format before this node has switched versions.
    async fn package_may_be_outdated(&self, package_id: Option<PackageId>) -> bool {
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
        let encoded_request = self
            .cluster
            .request_frame(request, REVISION_WAIT_TIMEOUT)
            .encode();
        let mut pending_response = self.cluster.send_request(
            owner,
            Lane::Foreground,
            encoded_request,
            QUEUE_TIMEOUT + CALL_TIMEOUT,
        );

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
    /// This node first waits until it runs that revision or a later one, so that the new version's
    /// code never calls a method of the old version.
    pub async fn handle_forwarded_call(
        self: &Arc<Self>,
        revision: u64,
        call: ObjectCall,
    ) -> Response {
        self.host
            .wait_for_revision(revision, REVISION_WAIT_TIMEOUT)
            .await;

        // Do not run the call if this node is stopping, or if its process has just resumed from a
        // pause. After a pause, the forwarding node has probably timed out already.
        let is_ready = !self.shutdown_signal.has_begun() && !pulse::has_just_resumed();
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

    /// Waits briefly for running calls to finish, including forwarded ones. Call this before the
    /// node stops.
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
        calling_job: Option<RunningJob>,
    ) -> ObjectResponse {
        let mut visitor_permit = None;
        if call.sender_id.is_some_and(is_visitor_id) {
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

        let (reply_sender, reply_receiver) = oneshot::channel();
        let objects = Arc::clone(self);
        worker::spawn_for_request("object", async move {
            let _visitor_permit = visitor_permit;
            let started_at = time::mono();
            match timeout(QUEUE_TIMEOUT, async {
                (
                    queue.lock(call.sender_id).await,
                    objects.turn_slots.acquire().await,
                )
            })
            .await
            {
                Ok(_guards) if !reply_sender.is_closed() => {
                    objects
                        .run_turn(&call, calling_job, started_at, reply_sender)
                        .await
                }
                _ => drop(reply_sender.send(Err(busy_error()))),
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
