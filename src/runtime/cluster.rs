//! The subsystems' interface to the cluster. It provides this node's identity and serving status,
//! the status of its peers, requests to peers, and the cluster's agreed time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::cluster::hints::Hints;
use crate::cluster::status::{LocalReport, active_drain_of};
use crate::cluster::transport::{BoxedFuture, ForwardReply, Lane, NoResponse, PeerTransport};
use crate::control::Control;
use crate::control::view::View;
use crate::error::NodeError;
use crate::peer_status::PeerStatuses;
use crate::stopping::ShutdownSignal;
use crate::worker;
use ringfort_base::id::{ClusterId, NodeId, PartitionId};
use ringfort_base::limits::{RECENT_CONTACT_WINDOW, REPLICAS_MAX};
use ringfort_base::rng;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_net::peer::round_trips::PingCounts;
use ringfort_proto::cluster::durability::DurablePositions;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::history::HistoryMark;
use ringfort_proto::control::part::Drain;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{
    Notice, Request, RequestFrame, Response, ResponseFrame, WriteOutcome,
};
use ringfort_proto::migrate;
use ringfort_store::marks::{Marks, MarksFile};
use ringfort_store::memory::DurabilityFile;

mod clocks;
pub mod fitness;
pub mod hints;
pub mod queries;
pub mod status;
pub mod transport;

/// How long a node counts as unresponsive after it has missed a response. Meanwhile, requests try
/// the other owners (replicas) of a key first. The period is short, because the node may return at
/// any moment.
const UNRESPONSIVE_PERIOD: Duration = Duration::from_secs(1);

/// This node's identity.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub name: String,
}

/// The hybrid logical clock (HLC) of the diagnostic log. Messages carry its timestamps, so that the
/// logs of all nodes merge in causal order.
pub trait LogClock: Send + Sync {
    /// Returns the timestamp for an outgoing message.
    fn next_timestamp(&self) -> u64;
    /// Advances the clock past `stamp`, so that later log lines get a higher timestamp.
    fn observe(&self, stamp: u64);
}

/// This node's state in the cluster. The background tasks of the `cluster` crate keep the fields up
/// to date.
pub struct Cluster {
    pub identity: NodeIdentity,
    pub started_at: Instant,
    control: Arc<Control>,
    stopping: ShutdownSignal,
    transport: OnceLock<Arc<dyn PeerTransport>>,
    log_clock: OnceLock<Arc<dyn LogClock>>,
    /// This node's persisted ring state: the layout version that it has adopted, the partitions
    /// that it has copied from other owners, and its progress in purging tombstones.
    pub ring_state: MarksFile,
    /// Held while the ring state is written. Concurrent writers wait asynchronously on this lock,
    /// so that they do not each occupy a blocking thread.
    ring_state_write_lock: tokio::sync::Mutex<()>,
    /// The last known durable positions in the journals (write-ahead logs) of this node and its
    /// peers.
    pub durability: DurabilityFile,
    has_all_acknowledged_data: AtomicBool,
    /// Whether a majority of the data-owning nodes has been seen up since this node started.
    has_seen_majority: AtomicBool,
    local_report: Mutex<LocalReport>,
    /// A bit set of this node's current [`fitness::Impairment`]s.
    impairments: AtomicU8,
    pub hints: Hints,
    peer_status: watch::Sender<Arc<PeerStatuses>>,
    /// How far this node's clock is behind the median of the nodes' clocks. It is 0 unless the
    /// difference is large enough for an alarm.
    pub clock_behind_ms: AtomicU64,
    version_clock: clocks::VersionClock,
    /// The result channel of each `PendingForward`, by write id.
    forwarded_writes: Mutex<BTreeMap<u64, mpsc::Sender<ForwardReply>>>,
    next_write_id: AtomicU64,
    /// The nodes that did not respond to a request, each with the end of its
    /// [`UNRESPONSIVE_PERIOD`].
    unresponsive_until: Mutex<BTreeMap<NodeId, Instant>>,
    /// Set once this node's copy of the control state (the Raft-replicated metadata) has caught up
    /// after a start. See [`Self::is_serving`].
    has_caught_up: AtomicBool,
}

/// A write that this node has forwarded to an owner of the key, and that still awaits its result.
/// Dropping it unregisters the write.
pub struct PendingForward {
    cluster: Arc<Cluster>,
    pub write_id: u64,
    pub results: mpsc::Receiver<ForwardReply>,
}

impl Drop for PendingForward {
    fn drop(&mut self) {
        self.cluster.forwarded_writes.lock().remove(&self.write_id);
    }
}

impl Cluster {
    pub fn new(
        identity: NodeIdentity,
        control: Arc<Control>,
        stopping: ShutdownSignal,
        ring_state: MarksFile,
        hints: Hints,
        durability: DurabilityFile,
        peer_status: watch::Sender<Arc<PeerStatuses>>,
    ) -> std::io::Result<Self> {
        Ok(Self {
            identity,
            started_at: time::mono(),
            control,
            stopping,
            transport: OnceLock::new(),
            log_clock: OnceLock::new(),
            hints,
            ring_state,
            ring_state_write_lock: tokio::sync::Mutex::default(),
            durability,
            has_all_acknowledged_data: AtomicBool::new(false),
            has_seen_majority: AtomicBool::new(false),
            local_report: Mutex::default(),
            impairments: AtomicU8::new(0),
            peer_status,
            clock_behind_ms: AtomicU64::new(0),
            version_clock: clocks::VersionClock::default(),
            forwarded_writes: Mutex::default(),
            next_write_id: AtomicU64::new(rng::nonzero_u64()?),
            unresponsive_until: Mutex::default(),
            has_caught_up: AtomicBool::new(false),
        })
    }

    /// Sets the transport to other nodes. Only the first call has an effect.
    pub fn set_transport(&self, transport: Arc<dyn PeerTransport>) {
        let _already_set = self.transport.set(transport);
    }

    /// Whether this node may serve the partitions that it owns. All of these must hold:
    /// - The node has not left the cluster.
    /// - It still has all data that it has acknowledged.
    /// - Its copy of the control state has caught up with the partition layout that the node last
    ///   adopted.
    /// - That copy needs no migration from an older format.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        if self.control.departure_reason.get().is_some() || !self.has_all_acknowledged_data() {
            return false;
        }
        if self.has_caught_up.load(Ordering::Acquire) {
            return true;
        }

        let state = self.control.state();
        let is_serving = self
            .ring_state
            .read(|ring_state| ring_state.adopted_layout_version)
            <= state.layout.version
            && !migrate::is_pending(&state);
        if is_serving {
            self.has_caught_up.store(true, Ordering::Release);
        }
        is_serving
    }

    /// Sorts owners into the order in which to try them: this node first, and unresponsive nodes
    /// last.
    pub fn sort_in_contact_order(&self, mut owners: Vec<NodeId>) -> Vec<NodeId> {
        let local_id = self.identity.node;
        let now = time::mono();
        let unresponsive_until = self.unresponsive_until.lock();

        owners.sort_by_key(|node| {
            let is_remote = *node != local_id;
            let is_unresponsive = unresponsive_until
                .get(node)
                .is_some_and(|period_end| *period_end > now);
            (is_remote, is_unresponsive)
        });
        owners
    }

    /// Records that a message arrived from a node, which therefore no longer counts as
    /// unresponsive.
    pub fn mark_responsive(&self, from: NodeId) {
        self.unresponsive_until.lock().remove(&from);
    }

    /// Whether a recent request to the node got no response.
    pub fn is_unresponsive(&self, node: NodeId) -> bool {
        self.unresponsive_until
            .lock()
            .get(&node)
            .is_some_and(|period_end| *period_end > time::mono())
    }

    fn mark_unresponsive(&self, node: NodeId) {
        self.unresponsive_until
            .lock()
            .insert(node, time::mono() + UNRESPONSIVE_PERIOD);
    }

    /// Encodes a request about a partition. `time_left_ms` is the time left until the request's
    /// deadline.
    ///
    /// `purge_floor` is the partition's tombstone purge watermark at the time when the request's
    /// objects were read. A receiver with a higher floor refuses the objects, because they could
    /// resurrect a deleted value (see `proto::cluster::purge`).
    pub fn encode_request(
        &self,
        view: &View,
        partition: PartitionId,
        purge_floor: u64,
        time_left_ms: u64,
        request: Request,
    ) -> Vec<u8> {
        let epoch = view.assignment(partition).epoch;
        let log_stamp = self.log_timestamp();
        RequestFrame {
            epoch,
            view_index: view.required_index,
            monotonic_ms: MonotonicTime::now().as_millis(),
            time_left_ms,
            purge_floor,
            log_stamp,
            request,
        }
        .encode()
    }

    /// Sends an encoded request to a peer, and decodes its response.
    pub fn send_request(
        self: &Arc<Self>,
        to: NodeId,
        lane: Lane,
        body: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> BoxedFuture<Result<ResponseFrame, NoResponse>> {
        let Some(transport) = self.transport.get() else {
            return Box::pin(std::future::ready(Err(NoResponse::NotSent)));
        };

        // Prefix the request with a `HistoryMark` (this node's position in the Raft log), so that
        // the receiver can detect that their logs have diverged. The mark is taken now, after the
        // request was built, so it covers every log entry that the request depends on.
        let view = self.control.view();
        let body_with_history_mark =
            HistoryMark::of(&view.state.sections.history, view.required_index)
                .map(|mark| mark.prepend_to(body.as_ref()));
        let pending_response = transport.send_request(
            to,
            lane,
            body_with_history_mark.as_deref().unwrap_or(body.as_ref()),
            timeout,
        );

        let this = Arc::clone(self);
        Box::pin(async move {
            match pending_response.await {
                Ok(bytes) => {
                    this.mark_responsive(to);

                    // A response fails to decode if it is empty or comes from another release.
                    let response = ResponseFrame::decode(&bytes)
                        .map_err(|_unreadable| NoResponse::Unanswered)?;
                    this.observe_log_timestamp(response.log_stamp);

                    // The peer's durable journal positions must be recorded before its response
                    // counts towards a quorum.
                    if let Some(durable_positions) = response.durable_positions {
                        this.record_durable_positions(to, durable_positions);
                    }
                    Ok(response)
                }
                Err(error) => {
                    this.mark_unresponsive(to);
                    Err(error)
                }
            }
        })
    }

    /// Adds the frame header to a request that concerns no single partition.
    pub fn request_frame(&self, request: Request, timeout: Duration) -> RequestFrame {
        let view_index = self.control.view().required_index;
        let monotonic_ms = MonotonicTime::now().as_millis();
        let time_left_ms = time::millis(timeout);
        RequestFrame {
            epoch: 0,
            view_index,
            monotonic_ms,
            time_left_ms,
            purge_floor: 0,
            log_stamp: self.log_timestamp(),
            request,
        }
    }

    /// Sends a request that concerns no partition. Returns `None` if no response arrives.
    pub async fn request(
        self: &Arc<Self>,
        to: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Option<Response> {
        let body = self.request_frame(request, timeout).encode();
        let frame = self
            .send_request(to, Lane::Foreground, body, timeout)
            .await
            .ok()?;
        Some(frame.response)
    }

    /// Whether gossip reports a node as up or suspect. Always true for this node.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.identity.node
            || self
                .peer_status
                .borrow()
                .get(&node)
                .is_some_and(|peer| matches!(peer.status, Status::Up | Status::Suspect))
    }

    /// Sends a one-way message, which may be lost.
    pub fn send_notice(&self, to: NodeId, notice: &Notice) {
        if let Some(transport) = self.transport.get() {
            transport.send_notice(to, notice.encode());
        }
    }

    /// The recent round-trip time to another node.
    pub fn round_trip_time(&self, to: NodeId) -> Option<Duration> {
        self.transport.get()?.round_trip_time(to)
    }

    pub fn ping_counts(&self, to: NodeId) -> PingCounts {
        self.transport
            .get()
            .map(|transport| transport.ping_counts(to))
            .unwrap_or_default()
    }

    /// Whether anything arrived from a node recently, on any connection. This detects a live node
    /// that gossip misses: a node that can send but not receive answers no gossip, but its pings
    /// still arrive.
    pub fn has_recent_traffic(&self, from: NodeId) -> bool {
        let idle_time = self
            .transport
            .get()
            .and_then(|transport| transport.time_since_received(from));
        idle_time.is_some_and(|idle_time| idle_time < RECENT_CONTACT_WINDOW)
    }

    /// Bytes queued for all other nodes.
    pub fn queued_peer_bytes(&self) -> usize {
        self.transport
            .get()
            .map_or(0, |transport| transport.queued_bytes())
    }

    /// Adds an address at which to try to connect to a member.
    pub fn add_address(&self, node: NodeId, address: String) {
        if let Some(transport) = self.transport.get() {
            transport.add_address(node, address);
        }
    }

    /// Registers a forwarded write under a new id. The owner of the key reports the result with
    /// that id.
    pub fn register_forwarded_write(self: &Arc<Self>) -> PendingForward {
        let write_id = self.next_write_id.fetch_add(1, Ordering::Relaxed);
        // The channel needs a slot for each owner that may be tried. That is up to twice the
        // replica count, because a partition that is moving has both its old and its new owners.
        let (sender, results) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        self.forwarded_writes.lock().insert(write_id, sender);

        PendingForward {
            cluster: Arc::clone(self),
            write_id,
            results,
        }
    }

    pub fn peer_status(&self) -> Arc<PeerStatuses> {
        Arc::clone(&self.peer_status.borrow())
    }

    /// Whether a peer runs a release that is too old to apply the entries of the Raft log. Such a
    /// peer misses changes to the metadata, so it checks requests against outdated tokens and
    /// buckets.
    pub fn runs_unsupported_release(&self, node: NodeId) -> bool {
        self.peer_status.borrow().get(&node).is_some_and(|peer| {
            peer.reason == ringfort_proto::cluster::member::view::StatusReason::Unsupported
        })
    }

    /// Records a hint that `node` missed a write to `key`. The key's value is sent to that node
    /// when it is reachable again.
    pub fn record_hint(&self, node: NodeId, key: &IndexKey) {
        // This only queues the hint in memory. A background task (`Handoff`) saves it to disk.
        self.hints.record(node, key);
    }

    /// Records the durable journal positions that a peer reports. If the peer reported higher
    /// positions before, it has lost data and is notified.
    pub fn record_durable_positions(&self, from: NodeId, reported_positions: DurablePositions) {
        if let Some(earlier_positions) = self.durability.record_report(from, reported_positions) {
            tracing::warn!(%from, "this node reports an earlier journal position than before, and is notified");
            self.send_notice(from, &Notice::DataLossDetected(earlier_positions));
        }
    }

    /// The log clock's timestamp for an outgoing message.
    pub fn log_timestamp(&self) -> u64 {
        self.log_clock
            .get()
            .map_or(0, |clock| clock.next_timestamp())
    }

    /// Advances the log clock past the timestamp of an incoming message.
    pub fn observe_log_timestamp(&self, timestamp: u64) {
        if let Some(clock) = self.log_clock.get() {
            clock.observe(timestamp);
        }
    }

    /// This node's drain, if one is active. An operator drains a node to direct clients to other
    /// nodes.
    pub fn active_drain(&self) -> Option<Drain> {
        let state = self.control.state();
        state.member(self.identity.node).and_then(active_drain_of)
    }

    /// Whether clients should use other nodes, because this one is drained or stopping.
    pub fn is_draining_or_stopping(&self) -> bool {
        self.stopping.has_begun() || self.active_drain().is_some()
    }

    /// Changes the ring state, and returns when the change is durable.
    pub async fn change_ring_state(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Marks) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = Arc::clone(self);
        let _write_guard = self.ring_state_write_lock.lock().await;
        worker::run_blocking("saving the ring state", move || {
            this.ring_state
                .update(change)
                .map_err(|error| NodeError::Io {
                    operation: "saving this node's ring state",
                    source: std::io::Error::other(error),
                })
        })
        .await
    }

    /// Whether this node still has all data that it has acknowledged. A node that has lost such
    /// data does not serve.
    pub fn has_all_acknowledged_data(&self) -> bool {
        self.has_all_acknowledged_data.load(Ordering::Acquire)
    }

    pub fn set_has_all_acknowledged_data(&self, has_all_data: bool) {
        self.has_all_acknowledged_data
            .store(has_all_data, Ordering::Release);
    }

    /// The connections to the other nodes. `None` until startup has called [`Self::set_transport`].
    pub fn transport(&self) -> Option<&Arc<dyn PeerTransport>> {
        self.transport.get()
    }

    /// Sets the clock that timestamps messages. Only the first call has an effect.
    pub fn set_log_clock(&self, clock: Arc<dyn LogClock>) {
        let _already_set = self.log_clock.set(clock);
    }

    /// Delivers the result of a write that this node forwarded.
    pub fn deliver_forward_result(&self, write_id: u64, from: NodeId, result: WriteOutcome) {
        let sender = self.forwarded_writes.lock().get(&write_id).cloned();
        if let Some(sender) = sender {
            let _full_or_gone = sender.try_send((from, result));
        }
    }
}
