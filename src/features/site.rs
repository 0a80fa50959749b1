//! The link to a second site. Each direction is the pull sink [`SITE`] of the sending cluster. The
//! site that ran `link` makes the calls (modules `driver` and `flow`, over a connection from
//! `line`), and the other site handles them (`answer`). Both read and merge objects through
//! `transfer`. [`ringfort_proto::site::exchange`] explains why no deleted value comes back.

mod answer;
mod compare;
mod driver;
mod flow;
mod health;
pub mod line;
mod linking;
mod transfer;
pub mod view;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::sinks::SinkService;
use ringfort_base::id::PartitionId;
use ringfort_kv::Keys;
use ringfort_kv::entries::Unsent;
#[cfg(doc)]
use ringfort_proto::change_log::sink::SITE;
use ringfort_proto::level::Level;
use ringfort_proto::refusal::Reason;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{self, Frame};
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::stopping::Stopping;
use ringfort_store::partition::open::DiskStore;

pub struct SiteService {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    keys: Keys,
    sinks: Arc<SinkService>,
    store: Arc<DiskStore>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    settings: watch::Receiver<Arc<Settings>>,
    stopping: Stopping,
    contact: Mutex<health::Contact>,
    /// Objects that this node has read for the other site, and merged from it.
    sent: AtomicU64,
    received: AtomicU64,
}

impl SiteService {
    pub fn new(runtime: &Runtime, keys: Keys, sinks: Arc<SinkService>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            keys,
            sinks,
            store: runtime.store.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            settings: runtime.configuration.watch(),
            stopping: runtime.stopping.clone(),
            contact: Default::default(),
            sent: Default::default(),
            received: Default::default(),
        }
    }

    /// Returns the keys that a purge must keep because the other site lacks their changes, in the
    /// buckets that this node owns. This function blocks.
    pub fn unsent(&self, partition: PartitionId) -> Unsent {
        let view = self.control.view();
        let own_id = self.cluster.who.node;
        let sent = view
            .state
            .site_link()
            .filter(|link| link.terms.direction.sends());
        let waiting = |name: &String| {
            let bucket = view
                .state
                .buckets
                .get(name)
                .filter(|it| view.assignment(partition).is_owner(own_id, it.numbers))?;
            Some((bucket.id, self.sinks.waiting_keys(name, partition)))
        };
        Unsent(
            sent.into_iter()
                .flat_map(|link| &link.terms.buckets)
                .filter_map(waiting)
                .collect(),
        )
    }

    fn current_link(&self) -> Result<Link, NodeError> {
        let missing = || {
            Reason::NotFound
                .because("this cluster has no second site; begin with `ringfort site invite`")
        };
        Ok(self
            .control
            .state()
            .site_link()
            .cloned()
            .ok_or_else(missing)?)
    }

    /// Returns the highest format level of objects that this site accepts.
    fn level(&self) -> Level {
        if self.control.state().level() >= Level::FOUR {
            Level::FOUR
        } else {
            exchange::LEVEL
        }
    }

    fn frame<T>(&self, level: Level, body: T) -> Frame<T> {
        Frame {
            cluster: self.cluster.who.cluster,
            level,
            body,
        }
    }
}

/// Makes the error for a call that the other site refused or did not receive.
fn failed(why: impl Into<String>) -> NodeError {
    NodeError::OtherSite(why.into())
}

fn unexpected() -> NodeError {
    failed("the other site's response does not fit the request")
}
