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
use ringfort_runtime::outcomes::Outcomes;

/// Serves the app's nested requests, which are the API requests that its code makes during a call.
pub type Api = Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync>;

/// A request extension that marks a request as coming from the app. Only code in this process can
/// add it. The [`Caller`] carries the quotas of the device that called the app, so the request is
/// charged to that device.
#[derive(Clone)]
pub struct NestedCaller(pub Caller);

/// A failure that awaits its crash report, with the version that failed and the last log lines
/// before the failure.
pub(crate) type UnreportedFailure = (Arc<Version>, EngineFailure, Vec<LogEntry>);

/// State and services that outlive a single version of the app.
pub(crate) struct HostServices {
    pub(crate) now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Returns whether an unfinished restore blocks access to any bucket.
    pub(crate) has_closed_buckets: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) current_secrets: Box<dyn Fn() -> SecretValues + Send + Sync>,
    pub(crate) api: RwLock<Option<Api>>,
    /// `None` if the code runs without a node, as in a test or a check that the code loads.
    pub(crate) servers: Option<Arc<ExternalServers>>,
    pub(crate) log: Log,
    /// The statistics of call results.
    pub(crate) outcomes: Arc<Outcomes>,
    /// The state to which the app last set each of its alarms on this node.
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
            has_closed_buckets: Box::new(|| false),
            current_secrets: Box::new(SecretValues::default),
            servers: None,
            api: RwLock::default(),
            log: Log::default(),
            outcomes: Arc::default(),
            alarms: Mutex::default(),
            failure_sender: mpsc::channel(1).0,
            runs_tests: false,
        }
    }
}
