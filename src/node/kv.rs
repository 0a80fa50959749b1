//! The key-value service stores values in buckets. [`Keys`] is its handle: `requests` takes reads and writes, `mint` makes
//! each new version, and the `coordinator` asks the owners of a key. `replica` answers as an owner, and `strong` has the linearizable keys.
//! Lists, imports, exports
//! and backups build on them.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::cluster::handle::Cluster;
use crate::cluster::view::View;
use crate::control::Control;
use crate::disk::DataDisk;
use crate::error::NodeError;
use crate::kv::admission::Permits;
use crate::kv::coordinator::answered::Answered;
use crate::kv::coordinator::batcher::Batcher;
use crate::kv::requests::OpIds;
use crate::kv::strong::Strong;
use ringfort_base::checksum::HmacKey;
use ringfort_base::id::BucketId;
use ringfort_base::id::NodeId;
use ringfort_base::id::PartitionId;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::quorum::fanout::Sampler;
use ringfort_proto::message::Request;
use ringfort_store::partition::open::DiskStore;

pub mod admission;
pub mod backup;
pub mod buckets;
pub(crate) mod catch_ups;
mod changes;
pub(crate) mod coordinator;
pub mod edits;
mod entries;
pub mod export;
pub mod import;
pub mod list;
mod maps;
pub(crate) mod mint;
pub(crate) mod replica;
pub mod requests;
pub(crate) mod strong;

/// Reads, writes and lists keys anywhere in the cluster. Its clones are the same service.
#[derive(Clone)]
pub struct Keys(Arc<Inner>);

struct Inner {
    store: Arc<DiskStore>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    context_secret: Redacted<HmacKey>,
    ops: OpIds,
    entries: entries::Entries,
    answered: Answered,
    batcher: Batcher<coordinator::write::Run>,
    read_sampler: Mutex<Sampler>,
    strong: Arc<Strong>,
}

impl Keys {
    pub(crate) fn new(
        store: Arc<DiskStore>,
        control: Arc<Control>,
        cluster: Arc<Cluster>,
        disk: Arc<DataDisk>,
        permits: Arc<Permits>,
        context_secret: Redacted<HmacKey>,
    ) -> std::io::Result<Self> {
        let (ops, answered, batcher) = (OpIds::new()?, Answered::default(), Batcher::default());
        let read_sampler = Mutex::default();
        let strong = Arc::new(Strong::new(Arc::clone(&store), Arc::clone(&control), Arc::clone(&cluster)));
        Ok(Self(Arc::new(Inner {
            store,
            control,
            cluster,
            disk,
            permits,
            context_secret,
            ops,
            entries: entries::Entries::default(),
            answered,
            batcher,
            read_sampler,
            strong,
        })))
    }

    fn me(&self) -> NodeId {
        self.0.cluster.who.node
    }

    fn view(&self) -> Arc<View> {
        self.0.control.view()
    }

    pub(crate) fn strong(&self) -> &Arc<Strong> {
        &self.0.strong
    }

    fn is_strong(&self, place: &IndexKey) -> bool {
        self.view().bucket(place.bucket()).is_some_and(|known| known.kind.is_strong())
    }

    /// Frees the space of a removed bucket on this node.
    pub(crate) fn purge(&self, bucket: BucketId) {
        self.0.store.progress().purge(bucket);
    }

    /// A question about a partition, as this view sees it.
    pub(crate) fn question(&self, view: &View, partition: PartitionId, left_ms: u64, request: Request) -> Vec<u8> {
        self.0.cluster.question_at(view, partition, self.0.store.floor(partition), left_ms, request)
    }

    pub(crate) fn wait_for_all_of_it(&self) -> Result<(), NodeError> {
        let store = &self.0.store;
        let caught_up = store.progress().wait_for(store.journal().durable(), time::mono() + OPERATION_BUDGET);
        caught_up.map_err(|_stalled| NodeError::TooSlow { budget: OPERATION_BUDGET })
    }
}
