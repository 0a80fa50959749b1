//! A call of the app's code, on its way to a process and back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, Response};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::blame::Attempt;
use ringfort_engine::wire::{Content, ToEngine};
use ringfort_proto::access::fleet::Device;
use ringfort_runtime::admission::share::{Part, Share};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;

/// How long a call waits for a process.
pub(crate) const QUEUE_TIME: Duration = Duration::from_secs(5);

/// A broken limit holds up all calls of a process, so a device can cause one only this often.
pub const BARRED_TIME: Duration = Duration::from_secs(10);

/// Each role has processes of its own. Otherwise handlers that wait for methods could take all places, a job that
/// computes would hold devices up, and one bad event would end all tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Handlers,
    Methods,
    Tasks,
    Consumers,
    Workers,
}

impl Role {
    pub(crate) fn runs_jobs(self) -> bool {
        matches!(self, Self::Tasks | Self::Consumers | Self::Workers)
    }
}

#[derive(Debug)]
pub enum CallError {
    /// The cluster has no app, or one without code.
    NoApp,
    NotRunning,
    Busy,
    /// An earlier call of this device has broken a limit.
    Barred,
    Refused(Box<NodeError>),
    /// The code threw or broke a limit. The text may quote a device.
    Failed(String),
    /// The handler did not catch this refusal of the store.
    Store {
        status: u16,
    },
    /// Ringfort has refused a task before that had changed anything.
    Deferred,
    /// Its process ended before the handler had sent any change.
    Interrupted,
    Unknown,
}

impl From<NodeError> for CallError {
    fn from(error: NodeError) -> Self {
        Self::Refused(Box::new(error))
    }
}

pub(crate) type Outcome = Result<Response<Bytes>, CallError>;

pub(crate) struct Call {
    pub(crate) work: Work,
    /// The number of its device, or of the object whose timer it is.
    pub(crate) sender: Option<u64>,
    pub(crate) began: Instant,
    pub(crate) reply: oneshot::Sender<Outcome>,
}

pub(crate) enum Work {
    Fetch {
        method: Method,
        url: String,
        headers: String,
        body: Bytes,
        device: Option<Arc<Device>>,
        share: Option<Arc<Share>>,
        _permits: (OwnedSemaphorePermit, Option<Part>),
    },
    Method {
        export: String,
        input: String,
    },
    Job {
        role: Role,
        export: String,
        input: String,
        lease: Option<LeaseWatch>,
        /// Only a job of a queue has one.
        attempt: Option<Arc<Attempt>>,
    },
}

impl Work {
    pub(crate) fn role(&self) -> Role {
        match self {
            Self::Fetch { .. } => Role::Handlers,
            Self::Method { .. } => Role::Methods,
            Self::Job { role, .. } => *role,
        }
    }

    pub(crate) fn is_timer(&self) -> bool {
        matches!(self.export().split_once('.'), Some((_, "wake")))
    }

    /// The activity under which the outcomes count this work.
    pub(crate) fn activity(&self) -> &'static str {
        match self.role() {
            Role::Handlers => "handler calls",
            Role::Methods if self.is_timer() => "timers",
            Role::Methods => "method calls",
            Role::Tasks => "task runs",
            Role::Consumers => "sink deliveries",
            Role::Workers => "job runs",
        }
    }

    pub(crate) fn attempt(&self) -> Option<&Attempt> {
        if let Self::Job { attempt, .. } = self { attempt.as_deref() } else { None }
    }

    pub(crate) fn export(&self) -> &str {
        match self {
            Self::Fetch { .. } => "fetch",
            Self::Method { export, .. } | Self::Job { export, .. } => export,
        }
    }
}

impl Call {
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        self.reply.is_closed() || now > self.began + QUEUE_TIME
    }

    pub(crate) fn refuse(self, error: CallError) {
        let _client_left = self.reply.send(Err(error));
    }

    pub(crate) fn message(&self, call: u64) -> ToEngine<'_> {
        let sender = self.sender;
        match &self.work {
            Work::Fetch { method, url, headers, body, device, .. } => {
                let device = device.as_ref().map(|device| (&*device.fleet, &*device.id));
                ToEngine::Fetch {
                    call,
                    sender,
                    method: method.as_str(),
                    url,
                    device,
                    content: Content { headers, body },
                }
            }
            Work::Method { input, .. } | Work::Job { input, .. } => ToEngine::Invoke { call, sender, input },
        }
    }
}
