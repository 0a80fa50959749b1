//! The services of the node that every version of the app uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;

use crate::failure::EngineFailure;
use crate::log::{Log, LogEntry};
use crate::secrets::SecretValues;
use crate::servers::ExternalServers;
use crate::version::Version;
use ringfort_base::time::WallTime;
use ringfort_proto::app::AppAlarmState;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::outcomes::OutcomeCounters;

/// Serves the app's nested requests, which are the API requests that its code makes during a call.
pub type NestedRequestHandler =
    Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync>;

/// A request extension that marks a request as coming from the app. A remote client cannot forge
/// it. The [`Caller`] has the app's identity. If the app is serving a client such as a device, the
/// `Caller` also carries that client's quota, so that the request counts against it.
#[derive(Clone)]
pub struct NestedCaller(pub Caller);

/// A failure whose crash report is not written yet: the app version that failed, the failure, and
/// the last log lines before it.
pub(crate) type UnreportedFailure = (Arc<Version>, EngineFailure, Vec<LogEntry>);

/// State and services that outlive a single version of the app.
pub(crate) struct HostServices {
    pub(crate) now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Returns whether an unfinished restore blocks access to any bucket.
    pub(crate) has_restoring_buckets: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) current_secrets: Box<dyn Fn() -> SecretValues + Send + Sync>,
    pub(crate) nested_request_handler: RwLock<Option<NestedRequestHandler>>,
    /// `None` if the code runs without a node, as in a test or a check that the code loads.
    pub(crate) external_servers: Option<Arc<ExternalServers>>,
    pub(crate) log: Log,
    /// Counts the app's calls by their result.
    pub(crate) outcome_stats: Arc<OutcomeCounters>,
    /// The latest state of each alarm that the app has set on this node, by alarm name.
    pub(crate) alarms: Mutex<BTreeMap<String, AppAlarmState>>,
    /// Passes new failures to the app's `Host`, which writes their crash reports.
    pub(crate) failure_sender: mpsc::Sender<UnreportedFailure>,
    /// Whether the code is a test file of `ringfort app test`.
    pub(crate) runs_tests: bool,
}

impl HostServices {
    pub(crate) fn without_node() -> Self {
        Self {
            now_ms: Box::new(|| WallTime::now().as_millis()),
            has_restoring_buckets: Box::new(|| false),
            current_secrets: Box::new(SecretValues::default),
            external_servers: None,
            nested_request_handler: RwLock::default(),
            log: Log::default(),
            outcome_stats: Arc::default(),
            alarms: Mutex::default(),
            failure_sender: mpsc::channel(1).0,
            runs_tests: false,
        }
    }
}
