//! Replicates buckets to a second site, which is another cluster. The sending cluster queues its
//! changes in the change log of the internal sink [`SITE_SINK_NAME`], and sends them in batches.
//!
//! One site opens all connections: the *calling site*, on which `ringfort site link` was run. It
//! uses the modules `driver` (background work), `flow` (batch transfer) and `line` (the HTTP
//! connection). The other site serves its requests in the module `answer`. Both sites read and
//! merge stored values through `transfer`, and pass them on to their own receivers through `sinks`.
//! [`ringfort_proto::site::exchange`] explains why a deleted value never reappears.

mod answer;
mod compare;
mod driver;
mod flow;
mod health;
mod line;
mod linking;
mod sinks;
mod transfer;
pub mod view;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::dialer::{other_site_error, unexpected_response_error};
use crate::sinks::SinkService;
use ringfort_base::id::PartitionId;
use ringfort_kv::Keys;
use ringfort_kv::entries::UnsentKeys;
#[cfg(doc)]
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::level::FormatLevel;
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
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_store::partition::open::DiskStore;

pub struct SiteService {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    sinks: Arc<SinkService>,
    store: Arc<DiskStore>,
    disk: Arc<DataDisk>,
    /// The node's admission limits.
    permits: Arc<Permits>,
    settings: watch::Receiver<Arc<Settings>>,
    stopping: ShutdownSignal,
    link_status: Mutex<health::LinkStatus>,
    /// The number of objects (stored values with their version metadata) that this node has read to
    /// send to the other site.
    sent_object_count: AtomicU64,
    /// The number of objects from the other site that this node has merged.
    received_object_count: AtomicU64,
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
            sent_object_count: Default::default(),
            received_object_count: Default::default(),
        }
    }

    /// Returns the keys in `partition` that have changes waiting for the other site. The tombstones
    /// of these keys must not be purged yet. Skips each bucket for which this node is not a replica
    /// of `partition`. Blocks the thread.
    pub fn unsent_keys(&self, partition: PartitionId) -> UnsentKeys {
        let view = self.control.view();
        let local_node_id = self.cluster.identity.node;
        let outgoing_link = view
            .state
            .site_link()
            .filter(|link| link.terms.direction.sends());
        let unsent_keys_of = |bucket_name: &String| {
            let bucket = view
                .state
                .buckets
                .get(bucket_name)
                .filter(|linked_bucket| {
                    view.assignment(partition)
                        .is_owner(local_node_id, linked_bucket.replication)
                })?;
            Some((
                bucket.id,
                self.sinks.keys_unsent_to_site(bucket_name, partition),
            ))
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

    /// Returns the newest data format version that this site accepts from the other site.
    fn accepted_format_level(&self) -> FormatLevel {
        if self.control.state().level() >= FormatLevel::FOUR {
            FormatLevel::FOUR
        } else {
            exchange::BASE_FORMAT_LEVEL
        }
    }

    fn new_frame<T>(&self, level: FormatLevel, body: T) -> Frame<T> {
        Frame {
            sender_cluster: self.cluster.identity.cluster,
            level,
            body,
            sinks: self.sink_fingerprints(),
        }
    }
}
