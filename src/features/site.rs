//! Replicates buckets to a second site, which is another cluster. The sending cluster queues its
//! changes in the change log of the internal sink [`SITE`], and leases them from there in batches.
//! The site on which `ringfort site link` was run makes all calls (modules `driver` and `flow`,
//! over a connection from `line`), and the other site handles them (`answer`). Both sites read and
//! merge objects through `transfer`. [`ringfort_proto::site::exchange`] explains why a deleted
//! value never reappears.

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
use ringfort_kv::entries::UnsentKeys;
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
    kv: Keys,
    sinks: Arc<SinkService>,
    store: Arc<DiskStore>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    settings: watch::Receiver<Arc<Settings>>,
    stopping: Stopping,
    link_status: Mutex<health::LinkStatus>,
    /// The number of objects that this node has read for the other site.
    sent_objects: AtomicU64,
    /// The number of objects from the other site that this node has merged.
    received_objects: AtomicU64,
}

impl SiteService {
    pub fn new(runtime: &Runtime, kv: Keys, sinks: Arc<SinkService>) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            sinks,
            store: runtime.store.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            settings: runtime.configuration.watch(),
            stopping: runtime.stopping.clone(),
            link_status: Default::default(),
            sent_objects: Default::default(),
            received_objects: Default::default(),
        }
    }

    /// Returns the keys of a partition whose changes the other site has not received, and whose
    /// tombstones must therefore not be purged. Covers the buckets for which this node replicates
    /// the partition. Blocks the thread.
    pub fn unsent_keys(&self, partition: PartitionId) -> UnsentKeys {
        let view = self.control.view();
        let own_id = self.cluster.identity.node;
        let outgoing_link = view
            .state
            .site_link()
            .filter(|link| link.terms.direction.sends());
        let unsent_keys_of = |name: &String| {
            let bucket = view
                .state
                .buckets
                .get(name)
                .filter(|it| view.assignment(partition).is_owner(own_id, it.replication))?;
            Some((bucket.id, self.sinks.waiting_keys(name, partition)))
        };
        UnsentKeys(
            outgoing_link
                .into_iter()
                .flat_map(|link| &link.terms.buckets)
                .filter_map(unsent_keys_of)
                .collect(),
        )
    }

    fn current_link(&self) -> Result<Link, NodeError> {
        let no_link_error = || {
            Reason::NotFound
                .because("this cluster has no second site; begin with `ringfort site invite`")
        };
        Ok(self
            .control
            .state()
            .site_link()
            .cloned()
            .ok_or_else(no_link_error)?)
    }

    /// Returns the newest version of the data format (its "level") that this site accepts.
    fn accepted_format_level(&self) -> Level {
        if self.control.state().level() >= Level::FOUR {
            Level::FOUR
        } else {
            exchange::BASE_FORMAT_LEVEL
        }
    }

    fn new_frame<T>(&self, level: Level, body: T) -> Frame<T> {
        Frame {
            cluster: self.cluster.identity.cluster,
            level,
            body,
        }
    }
}

/// Makes the error for a call that the other site refused or did not receive.
fn other_site_error(reason: impl Into<String>) -> NodeError {
    NodeError::OtherSite(reason.into())
}

fn unexpected_response_error() -> NodeError {
    other_site_error("the other site's response does not fit the request")
}
