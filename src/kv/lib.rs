//! The key-value service, which stores values in buckets. [`Keys`] is its handle. The main modules:
//!
//! - `requests` accepts reads and writes.
//! - `mint` creates each new version of a key.
//! - `coordinator` sends each request to the key's owners (the nodes that replicate it).
//! - `replica` handles those requests on an owner.
//! - `strong` implements linearizable keys.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::coordinator::answered::RecentResponses;
use crate::coordinator::batcher::Batcher;
use crate::requests::OpIdGenerator;
use crate::strong::Strong;
use ringfort_base::checksum::HmacKey;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::redact::Redacted;
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::quorum::fanout::Sampler;
use ringfort_proto::message::Request;
use ringfort_runtime::Runtime;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::open::DiskStore;

mod changes;
pub mod coordinator;
pub mod entries;
pub mod list;
mod log_writes;
mod maps;
pub mod mint;
mod outbox;
mod remove_bucket;
pub mod replica;
pub mod requests;
pub mod row_write;
pub mod snapshot;
pub mod strong;

/// Reads, writes and lists keys anywhere in the cluster. Clones share their state.
#[derive(Clone)]
pub struct Keys(Arc<Inner>);

struct Inner {
    store: Arc<DiskStore>,
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    /// The HMAC key that signs the causal context tokens given to clients.
    context_secret: Redacted<HmacKey>,
    op_id_generator: OpIdGenerator,
    log_entry_state: entries::LogEntryState,
    recent_responses: RecentResponses,
    write_batcher: Batcher<Box<coordinator::write::CoordinatedWrite>>,
    read_batcher: Batcher<Option<Box<coordinator::read::CoordinatedRead>>>,
    /// Tracks which peers respond fastest to reads.
    read_sampler: Mutex<Sampler>,
    strong: Arc<Strong>,
    snapshots: Arc<snapshot::local::LocalSnapshots>,
    /// Limits the backlog of strong (linearizable) writes that are acknowledged, but not yet copied
    /// to their bucket's change log.
    unlogged_write_permits: Arc<tokio::sync::Semaphore>,
}

impl Keys {
    pub fn new(runtime: &Runtime, context_secret: Redacted<HmacKey>) -> std::io::Result<Self> {
        Ok(Self(Arc::new(Inner {
            store: runtime.store.clone(),
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            context_secret,
            op_id_generator: OpIdGenerator::new()?,
            log_entry_state: entries::LogEntryState::default(),
            recent_responses: RecentResponses::default(),
            write_batcher: Batcher::default(),
            read_batcher: Batcher::default(),
            read_sampler: Mutex::default(),
            strong: Arc::new(Strong::new(runtime)),
            snapshots: Arc::new(snapshot::local::LocalSnapshots::new(runtime)),
            unlogged_write_permits: Arc::new(tokio::sync::Semaphore::new(
                outbox::UNLOGGED_WRITE_PERMITS,
            )),
        })))
    }

    fn local_node(&self) -> NodeId {
        self.0.cluster.identity.node
    }

    /// Returns this node's current copy of the cluster's configuration.
    pub fn view(&self) -> Arc<View> {
        self.0.control.view()
    }

    pub fn strong(&self) -> &Arc<Strong> {
        &self.0.strong
    }

    fn is_strong(&self, key: &IndexKey) -> bool {
        self.view()
            .bucket_info(key.bucket())
            .is_some_and(|bucket_info| bucket_info.kind.is_strong())
    }

    /// Encodes a request to a peer about a partition. The request carries:
    ///
    /// - the partition's epoch in `view` (the version of its owner assignment);
    /// - the partition's purge floor (a number that rises when tombstones are purged);
    /// - `time_left_ms`, the time until the request's deadline.
    pub fn encode_request(
        &self,
        view: &View,
        partition: PartitionId,
        time_left_ms: u64,
        request: Request,
    ) -> Vec<u8> {
        self.0.cluster.encode_request(
            view,
            partition,
            self.0.store.purge_floor(partition),
            time_left_ms,
            request,
        )
    }

    /// Blocks until the storage index has applied every record that is durable in the journal now.
    /// Fails if that takes longer than `OPERATION_BUDGET`.
    pub fn wait_for_index_to_catch_up(&self) -> Result<(), NodeError> {
        let store = &self.0.store;
        let wait_result = store.index_progress().wait_for(
            store.journal().durable_sequence(),
            time::mono() + OPERATION_BUDGET,
        );
        wait_result.map_err(|_stalled| NodeError::TooSlow {
            budget: OPERATION_BUDGET,
        })
    }
}
