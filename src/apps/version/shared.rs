//! The services of the node that every version of the app uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::log::{Entry, Log};
use crate::servers::Servers;
use crate::version::Version;
use ringfort_base::time;
use ringfort_proto::app::Switch;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::outcomes::Outcomes;

/// Answers the app's nested requests.
pub type Api = Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync>;

/// Marks a request as the app's own. Only code in this process can add it. The caller has the share of the device that has
/// called the app.
#[derive(Clone)]
pub struct Nested(pub Caller);

/// A new failure, with the last lines of the log before it.
pub(crate) type Unreported = (Arc<Version>, Failure, Vec<Entry>);

/// What outlasts a version.
pub(crate) struct Shared {
    pub(crate) time_ms: Box<dyn Fn() -> u64 + Send + Sync>,
    pub(crate) has_closed_buckets: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) api: RwLock<Option<Api>>,
    /// `None` while a package is only tried.
    pub(crate) servers: Option<Arc<Servers>>,
    pub(crate) log: Log,
    pub(crate) outcomes: Arc<Outcomes>,
    /// The app's last word on this node about each of its alarms.
    pub(crate) alarms: Mutex<BTreeMap<String, Switch>>,
    pub(crate) failures: mpsc::Sender<Unreported>,
    /// The code is a test file of `ringfort app test`.
    pub(crate) runs_tests: bool,
}

impl Shared {
    pub(crate) fn without_node() -> Self {
        Self {
            time_ms: Box::new(time::wall_ms),
            has_closed_buckets: Box::new(|| false),
            servers: None,
            api: RwLock::default(),
            log: Log::default(),
            outcomes: Arc::default(),
            alarms: Mutex::default(),
            failures: mpsc::channel(1).0,
            runs_tests: false,
        }
    }
}
