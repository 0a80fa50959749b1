//! The link to a second site. Each direction is the pull sink [`SITE`] of the sending cluster. The site that ran `link` calls
//! the other (`driver` and `flow`, over a `line`), which `answer`s. Both read and merge objects through `transfer`.
//! [`ringfort_proto::site::exchange`] explains why nothing deleted comes back.

mod answer;
mod compare;
mod driver;
mod flow;
mod health;
mod line;
mod linking;
mod transfer;
pub mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster::handle::Cluster;
use crate::control::Control;
use crate::disk::DataDisk;
use crate::error::NodeError;
use crate::kv::Keys;
use crate::kv::admission::Permits;
use crate::settings::Settings;
use crate::sinks::SinkService;
use crate::stopping::Stopping;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::control::rejection::Reason;
use ringfort_proto::kv::key::IndexKey;
#[cfg(doc)]
use ringfort_proto::log::sink::SITE;
use ringfort_proto::site::Link;
use ringfort_proto::site::exchange::{self, Frame};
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

/// The keys of a partition whose tombstones the other site may still need. `None` stands for all keys of a bucket.
pub(crate) struct Unsent(BTreeMap<BucketId, Option<BTreeSet<Vec<u8>>>>);

impl Unsent {
    pub(crate) fn contains(&self, place: &IndexKey) -> bool {
        self.0.get(&place.bucket()).is_some_and(|keys| keys.as_ref().is_none_or(|keys| keys.contains(place.user_key())))
    }
}

impl SiteService {
    #[expect(clippy::too_many_arguments, reason = "a subsystem names each of its dependencies")]
    pub(crate) fn new(
        control: Arc<Control>,
        cluster: Arc<Cluster>,
        keys: Keys,
        sinks: Arc<SinkService>,
        store: Arc<DiskStore>,
        disk: Arc<DataDisk>,
        permits: Arc<Permits>,
        settings: watch::Receiver<Arc<Settings>>,
        stopping: Stopping,
    ) -> Self {
        let (contact, sent, received) = Default::default();
        Self { control, cluster, keys, sinks, store, disk, permits, settings, stopping, contact, sent, received }
    }

    /// What a purge must leave alone, of the buckets that this node owns. Blocks.
    pub(crate) fn unsent(&self, partition: PartitionId) -> Unsent {
        let (view, me) = (self.control.view(), self.cluster.who.node);
        let sent = view.state.site_link().filter(|link| link.terms.direction.sends());
        let waiting = |name: &String| {
            let bucket =
                view.state.buckets.get(name).filter(|it| view.assignment(partition).is_owner(me, it.numbers))?;
            Some((bucket.id, self.sinks.waiting_keys(name, partition)))
        };
        Unsent(sent.into_iter().flat_map(|link| &link.terms.buckets).filter_map(waiting).collect())
    }

    fn current_link(&self) -> Result<Link, NodeError> {
        let missing = || Reason::NotFound.because("this cluster has no second site; begin with `ringfort site invite`");
        Ok(self.control.state().site_link().cloned().ok_or_else(missing)?)
    }

    fn frame<T>(&self, body: T) -> Frame<T> {
        Frame { cluster: self.cluster.who.cluster, level: self.control.state().level().min(exchange::LEVEL), body }
    }
}

/// The other site refused, or was not reached.
fn failed(why: impl Into<String>) -> NodeError {
    NodeError::OtherSite(why.into())
}

fn unexpected() -> NodeError {
    failed("the other site's answer does not fit the question")
}

fn invalid(field: &str, why: impl std::fmt::Display) -> NodeError {
    Reason::Invalid.because(format!("{field}: {why}")).into()
}
