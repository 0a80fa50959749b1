//! A call into the app's code: the work that is queued for an engine process (which runs the app's
//! JavaScript), and the outcome of that work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, Response};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::blame::JobAttempt;
use crate::failure::EngineFailure;
use ringfort_base::time;
use ringfort_engine::wire::{Content, ToEngine};
use ringfort_observe::outcomes::METHOD_CALLS;
use ringfort_proto::access::fleet::Device;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::control::State;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;
use ringfort_runtime::share::{Share, SharePermit};
use ringfort_runtime::share_owner::is_visitor_id;

/// How long a call may wait in the queue for an engine process.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a device's calls are refused after one of its calls has exceeded the CPU or memory
/// limit. Such a call stalls all other calls in its process, so a device must not be able to repeat
/// the call at will.
pub const DEVICE_BAN_DURATION: Duration = Duration::from_secs(10);

/// The kind of work that an engine process runs. Each role has its own processes, so that one kind
/// of work cannot harm another. If roles shared processes:
///
/// - HTTP handlers that wait for object methods could leave no capacity to run those methods;
/// - a CPU-heavy job would delay the requests of devices;
/// - a crash while handling one sink event (a change in a bucket) would abort all running scheduled
///   tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// Calls of the app's HTTP handler, `fetch`.
    HttpHandlers,
    /// HTTP handler calls from anonymous visitors. Anybody can send such calls, so they are
    /// isolated from the calls of authenticated callers.
    VisitorHandlers,
    /// Methods and timers of stored objects (instances of the app's classes, with persistent
    /// state).
    Methods,
    /// Methods of stored objects that the HTTP handler calls on behalf of visitors.
    VisitorMethods,
    /// Runs of scheduled tasks.
    Tasks,
    /// Deliveries of sink events (changes in buckets) to the app.
    SinkConsumers,
    /// Jobs from queues.
    QueueWorkers,
}

impl Role {
    pub(crate) fn runs_jobs(self) -> bool {
        matches!(self, Self::Tasks | Self::SinkConsumers | Self::QueueWorkers)
    }
}

/// The user or anonymous visitor who calls the app from its web pages. It is attached to the
/// request as an extension.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WebCaller {
    User {
        id: String,
        name: String,
        scopes: Vec<Scope>,
        groups: BTreeSet<String>,
    },
    Visitor {
        address: IpAddr,
    },
}

impl WebCaller {
    /// Builds the caller for the user `name`. Returns `None` if the user no longer exists.
    pub fn user(state: &State, name: &str) -> Option<Self> {
        let user = state.users.get(name)?;
        let groups = state.groups_of(name).clone();
        Some(Self::User {
            id: user.id(name),
            name: name.to_owned(),
            scopes: user.scopes.clone(),
            groups,
        })
    }
}

#[derive(Debug)]
pub enum CallError {
    /// The cluster has no app, or its app has no code.
    NoApp,
    NotRunning,
    Busy,
    /// An earlier call from this device exceeded a limit; see [`DEVICE_BAN_DURATION`].
    DeviceBanned,
    Refused(Box<NodeError>),
    /// The app's code threw an error or exceeded a limit. The text may contain user data.
    CodeFailed(String),
    /// A request that the app's code sent to Ringfort or to an external server failed with this
    /// status, and the app did not catch the error.
    NestedRequestFailed {
        status: u16,
    },
    /// The call had no effect and can be retried. There are two cases:
    ///
    /// - Ringfort refused a task's request before the task had changed anything.
    /// - An object's method was given a possibly stale copy of the object's state, and must be
    ///   retried after a consistent read.
    RetryNeeded,
    /// An object's method failed on a possibly stale copy of the object's state. The failure is
    /// logged and counted only after the code that queued the call has confirmed that the copy was
    /// current.
    SpeculativeFailure(Box<UnconfirmedFailure>),
    /// The engine process ended before the call had sent any write.
    Interrupted,
    /// The call may or may not have taken effect.
    OutcomeUnknown,
}

impl From<NodeError> for CallError {
    fn from(error: NodeError) -> Self {
        Self::Refused(Box::new(error))
    }
}

/// A method's failure that is not yet logged or counted, because a stale copy of the object's state
/// may have caused it.
pub struct UnconfirmedFailure {
    pub(crate) call: Call,
    pub(crate) failure: EngineFailure,
    /// Whether this call exceeded a limit and so made the engine process unusable. False if the
    /// process was already unusable.
    pub(crate) broke_process: bool,
    /// Whether one of the call's own requests failed because of Ringfort or an external server.
    pub(crate) had_dependency_failure: bool,
}

impl UnconfirmedFailure {
    /// Passes this failure to the code that queued the call, as [`CallError::SpeculativeFailure`].
    pub(crate) fn send_to_caller(mut self) {
        let reply_sender = std::mem::replace(&mut self.call.reply_sender, oneshot::channel().0);
        let _ignored_if_caller_left =
            reply_sender.send(Err(CallError::SpeculativeFailure(Box::new(self))));
    }
}

impl fmt::Debug for UnconfirmedFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.failure.fmt(formatter)
    }
}

pub(crate) type CallOutcome = Result<Response<Bytes>, CallError>;

pub(crate) struct Call {
    pub(crate) work: Work,
    /// Identifies the caller, such as a device or a visitor. For a call made by a stored object's
    /// timer, it identifies that object.
    pub(crate) sender_id: Option<u64>,
    pub(crate) queued_at: Instant,
    pub(crate) reply_sender: oneshot::Sender<CallOutcome>,
}

/// What an engine process runs for a call: the `fetch` handler, an object's method, or a job.
pub(crate) enum Work {
    Fetch {
        method: Method,
        url: String,
        headers: String,
        body: Bytes,
        device: Option<Arc<Device>>,
        /// Who made the call: for a device, the claims of its token (JWT) in Base64url; for a web
        /// page, a [`WebCaller`] as JSON; otherwise empty.
        caller_identity: String,
        role: Role,
        /// The caller's quota ("share") of this node's resources, if the caller has one.
        share: Option<Arc<Share>>,
        /// A hash of the caller's token. It scopes idempotency keys, so that different tokens can
        /// use the same key.
        token_hash: Option<u64>,
        _permits: (OwnedSemaphorePermit, Option<SharePermit>),
    },
    Method {
        export: String,
        input: String,
        /// Whether the object's state in `input` may be stale. If so, a failure ends the call with
        /// [`CallError::SpeculativeFailure`].
        is_speculative: bool,
    },
    Job {
        role: Role,
        export: String,
        input: String,
        lease: Option<LeaseWatch>,
        /// Set only for jobs from a queue, not for tasks and sink deliveries.
        attempt: Option<Arc<JobAttempt>>,
    },
}

impl Work {
    pub(crate) fn role(&self) -> Role {
        match self {
            Self::Method { .. } => Role::Methods,
            Self::Fetch { role, .. } | Self::Job { role, .. } => *role,
        }
    }

    /// Selects the call queue for this work. A method call on behalf of a visitor uses the queue of
    /// [`Role::VisitorMethods`], if `queues` has that queue.
    pub(crate) fn select_queue<'q, Q>(
        &self,
        sender_id: Option<u64>,
        queues: &'q BTreeMap<Role, Q>,
    ) -> Option<&'q Q> {
        if self.role() == Role::Methods
            && sender_id.is_some_and(is_visitor_id)
            && let Some(queue) = queues.get(&Role::VisitorMethods)
        {
            return Some(queue);
        }
        queues.get(&self.role())
    }

    pub(crate) fn is_speculative(&self) -> bool {
        matches!(
            self,
            Self::Method {
                is_speculative: true,
                ..
            }
        )
    }

    pub(crate) fn is_timer(&self) -> bool {
        matches!(self.export_name().split_once('.'), Some((_, "wake")))
    }

    /// The label under which the request statistics count this work.
    pub(crate) fn activity_label(&self) -> &'static str {
        match self.role() {
            Role::HttpHandlers | Role::VisitorHandlers => "handler calls",
            Role::Methods if self.is_timer() => "timers",
            Role::Methods | Role::VisitorMethods => METHOD_CALLS,
            Role::Tasks => "task runs",
            Role::SinkConsumers => "sink deliveries",
            Role::QueueWorkers => "job runs",
        }
    }

    pub(crate) fn attempt(&self) -> Option<&JobAttempt> {
        if let Self::Job { attempt, .. } = self {
            attempt.as_deref()
        } else {
            None
        }
    }

    /// The name of the JavaScript export that runs: `fetch`, `Class.method`, or the function of a
    /// task, sink or queue.
    pub(crate) fn export_name(&self) -> &str {
        match self {
            Self::Fetch { .. } => "fetch",
            Self::Method { export, .. } | Self::Job { export, .. } => export,
        }
    }
}

impl Call {
    pub(crate) fn new(
        work: Work,
        sender_id: Option<u64>,
        reply_sender: oneshot::Sender<CallOutcome>,
    ) -> Self {
        Self {
            work,
            sender_id,
            queued_at: time::mono(),
            reply_sender,
        }
    }

    /// Whether the caller has stopped waiting, or the call has been queued for longer than
    /// [`QUEUE_TIMEOUT`].
    pub(crate) fn is_abandoned_or_expired(&self, now: Instant) -> bool {
        self.reply_sender.is_closed() || now > self.queued_at + QUEUE_TIMEOUT
    }

    pub(crate) fn refuse(self, error: CallError) {
        let _ignored_if_caller_left = self.reply_sender.send(Err(error));
    }

    pub(crate) fn to_engine_message(&self, call_id: u64) -> ToEngine<'_> {
        let sender_id = self.sender_id;
        match &self.work {
            Work::Fetch {
                method,
                url,
                headers,
                body,
                device,
                caller_identity,
                ..
            } => {
                let device = device.as_ref().map(|device| (&*device.fleet, &*device.id));
                ToEngine::Fetch {
                    call: call_id,
                    sender: sender_id,
                    method: method.as_str(),
                    url,
                    device,
                    identity: caller_identity,
                    content: Content { headers, body },
                }
            }
            Work::Method { input, .. } | Work::Job { input, .. } => ToEngine::Invoke {
                call: call_id,
                sender: sender_id,
                input,
            },
        }
    }
}
