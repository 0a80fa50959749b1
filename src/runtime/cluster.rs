//! The cluster as subsystems use it: this node's identity, whether it may serve, the status of its
//! peers, requests to them, and the time that they agree on.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::cluster::hints::Hints;
use crate::cluster::status::{OwnReport, drain_of};
use crate::cluster::transport::{EndedBy, Lane, NotAnswered, Waiting, Wire};
use crate::control::Control;
use crate::control::view::View;
use crate::error::NodeError;
use crate::peer_status::PeerStatuses;
use crate::stopping::Stopping;
use crate::worker;
use ringfort_base::id::{ClusterId, NodeId, PartitionId};
use ringfort_base::limits::{RECENT_CONTACT, REPLICAS_MAX};
use ringfort_base::rng;
use ringfort_base::time::{self, SteadyTime};
use ringfort_net::peer::round_trips::Pings;
use ringfort_proto::cluster::durability::DurablePositions;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::history::HistoryMark;
use ringfort_proto::control::part::Drain;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Ended, Notice, Request, RequestFrame, Response, ResponseFrame};
use ringfort_proto::migrate;
use ringfort_store::marks::{Marks, MarksFile};
use ringfort_store::memory::MemoryFile;

mod clocks;
pub mod fitness;
pub mod hints;
pub mod queries;
pub mod status;
pub mod transport;

/// How long a node that did not respond is tried last. This is short, because the node may return
/// at any moment.
const SILENT_PERIOD: Duration = Duration::from_secs(1);

/// This node's identity.
#[derive(Debug, Clone)]
pub struct Who {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub name: String,
}

/// The logical clock of the log. Messages carry its stamps, so that the logs of all nodes merge in
/// causal order.
pub trait LogClock: Send + Sync {
    fn stamp(&self) -> u64;
    /// Lines logged after this call sort after `stamp`.
    fn observe(&self, stamp: u64);
}

/// This node's state in the cluster. The drivers in the `cluster` crate keep its fields up to date.
pub struct Cluster {
    pub who: Who,
    pub started: Instant,
    control: Arc<Control>,
    stopping: Stopping,
    wire: OnceLock<Arc<dyn Wire>>,
    log_clock: OnceLock<Arc<dyn LogClock>>,
    /// This node's durable record of its part in the ring.
    pub marks: MarksFile,
    /// Held while the marks are written. Without it, each waiting writer would occupy a thread.
    marks_write_lock: tokio::sync::Mutex<()>,
    /// How far the journals of this node and of the others were durable.
    pub memory: MemoryFile,
    is_whole: AtomicBool,
    /// See [`Self::has_seen_majority`].
    seen_majority: AtomicBool,
    report: Mutex<OwnReport>,
    /// The bits of [`fitness::Impairment`].
    impairments: AtomicU8,
    pub hints: Hints,
    peer_status: watch::Sender<Arc<PeerStatuses>>,
    /// How far this node's clock is behind the median, if that is enough for an alarm. Otherwise 0.
    pub behind_ms: AtomicU64,
    stamp_clock: clocks::StampClock,
    forwards: Mutex<BTreeMap<u64, mpsc::Sender<EndedBy>>>,
    next_job: AtomicU64,
    /// The nodes that did not respond to a request, and until when each is tried last.
    silent: Mutex<BTreeMap<NodeId, Instant>>,
    /// Set once the control state has caught up after the start. See [`Self::is_serving`].
    caught_up: AtomicBool,
}

/// A forwarded write that waits for its result. Dropping it unregisters the job.
pub struct Forwarding {
    cluster: Arc<Cluster>,
    pub job: u64,
    pub ended: mpsc::Receiver<EndedBy>,
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        self.cluster.forwards.lock().remove(&self.job);
    }
}

impl Cluster {
    pub fn new(
        who: Who,
        control: Arc<Control>,
        stopping: Stopping,
        marks: MarksFile,
        hints: Hints,
        memory: MemoryFile,
        peer_status: watch::Sender<Arc<PeerStatuses>>,
    ) -> std::io::Result<Self> {
        Ok(Self {
            who,
            started: time::mono(),
            control,
            stopping,
            wire: OnceLock::new(),
            log_clock: OnceLock::new(),
            hints,
            marks,
            marks_write_lock: tokio::sync::Mutex::default(),
            memory,
            is_whole: AtomicBool::new(false),
            seen_majority: AtomicBool::new(false),
            report: Mutex::default(),
            impairments: AtomicU8::new(0),
            peer_status,
            behind_ms: AtomicU64::new(0),
            stamp_clock: clocks::StampClock::default(),
            forwards: Mutex::default(),
            next_job: AtomicU64::new(rng::nonzero_u64()?),
            silent: Mutex::default(),
            caught_up: AtomicBool::new(false),
        })
    }

    /// Sets the transport to other nodes. Only the first call has an effect.
    pub fn set_wire(&self, wire: Arc<dyn Wire>) {
        let _already_set = self.wire.set(wire);
    }

    /// Whether this node may serve the partitions that it owns. It must hold all that it has
    /// acknowledged, and its view must have reached the layout that it last adopted.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        if self.control.departure_reason.get().is_some() || !self.is_whole() {
            return false;
        }
        if self.caught_up.load(Ordering::Acquire) {
            return true;
        }

        let state = self.control.state();
        let serving = self.marks.read(|marks| marks.adopted) <= state.layout.version
            && !migrate::is_pending(&state);
        if serving {
            self.caught_up.store(true, Ordering::Release);
        }
        serving
    }

    /// Sorts owners into the order in which to try them: this node first, and those that recently
    /// did not respond last.
    pub fn nearest(&self, mut owners: Vec<NodeId>) -> Vec<NodeId> {
        let me = self.who.node;
        let now = time::mono();
        let silent = self.silent.lock();

        owners.sort_by_key(|node| {
            let is_remote = *node != me;
            let is_silent = silent.get(node).is_some_and(|until| *until > now);
            (is_remote, is_silent)
        });
        owners
    }

    /// Records that a message arrived from a node, so that it is no longer tried last.
    pub fn mark_responsive(&self, from: NodeId) {
        self.silent.lock().remove(&from);
    }

    /// Whether a recent request to the node got no response.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.silent
            .lock()
            .get(&node)
            .is_some_and(|until| *until > time::mono())
    }

    fn mark_silent(&self, node: NodeId) {
        self.silent
            .lock()
            .insert(node, time::mono() + SILENT_PERIOD);
    }

    /// Encodes a request about a partition. `floor` is the purge floor from before its objects were
    /// read.
    pub fn encode_request(
        &self,
        view: &View,
        partition: PartitionId,
        floor: u64,
        left_ms: u64,
        request: Request,
    ) -> Vec<u8> {
        let epoch = view.assignment(partition).epoch;
        let stamp = self.stamp();
        RequestFrame {
            epoch,
            view: view.needed,
            steady_ms: SteadyTime::now().as_millis(),
            left_ms,
            floor,
            stamp,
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
        within: Duration,
    ) -> Waiting<Result<ResponseFrame, NotAnswered>> {
        let Some(wire) = self.wire.get() else {
            return Box::pin(std::future::ready(Err(NotAnswered::NotSent)));
        };

        // The view is at least as new as the one that the request was made under.
        let view = self.control.view();
        let marked = HistoryMark::of(&view.state.sections.history, view.needed)
            .map(|mark| mark.before(body.as_ref()));
        let pending =
            wire.send_request(to, lane, marked.as_deref().unwrap_or(body.as_ref()), within);

        let this = Arc::clone(self);
        Box::pin(async move {
            match pending.await {
                Ok(bytes) => {
                    this.mark_responsive(to);

                    // A response that does not decode is from another release, or is empty.
                    let response =
                        ResponseFrame::decode(&bytes).map_err(|_unreadable| NotAnswered::Silent)?;
                    this.observe_stamp(response.stamp);

                    // This must happen before the response counts towards a quorum.
                    if let Some(durable_positions) = response.durable_positions {
                        this.note_durable_positions(to, durable_positions);
                    }
                    Ok(response)
                }
                Err(why) => {
                    this.mark_silent(to);
                    Err(why)
                }
            }
        })
    }

    /// The frame of a request that concerns no single partition.
    pub fn frame(&self, request: Request, within: Duration) -> RequestFrame {
        let view = self.control.view().needed;
        let steady_ms = SteadyTime::now().as_millis();
        let left_ms = time::millis(within);
        RequestFrame {
            epoch: 0,
            view,
            steady_ms,
            left_ms,
            floor: 0,
            stamp: self.stamp(),
            request,
        }
    }

    /// Sends a request that concerns no partition. Returns `None` if no response arrives.
    pub async fn request(
        self: &Arc<Self>,
        to: NodeId,
        request: Request,
        within: Duration,
    ) -> Option<Response> {
        let body = self.frame(request, within).encode();
        let frame = self
            .send_request(to, Lane::Requests, body, within)
            .await
            .ok()?;
        Some(frame.response)
    }

    /// Whether a node is this one, or gossip reports it as up or suspect.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.who.node
            || self
                .peer_status
                .borrow()
                .get(&node)
                .is_some_and(|peer| matches!(peer.status, Status::Up | Status::Suspect))
    }

    /// Sends a one-way message, which may be lost.
    pub fn send_notice(&self, to: NodeId, notice: &Notice) {
        if let Some(wire) = self.wire.get() {
            wire.send_notice(to, notice.encode());
        }
    }

    /// The recent round-trip time to another node.
    pub fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.wire.get()?.round_trip(to)
    }

    pub fn pings(&self, to: NodeId) -> Pings {
        self.wire
            .get()
            .map(|wire| wire.pings(to))
            .unwrap_or_default()
    }

    /// Whether anything arrived from a node recently, on any connection. A node that receives
    /// nothing sends little gossip, but its connections still ping.
    pub fn has_recent_traffic(&self, from: NodeId) -> bool {
        let ago = self
            .wire
            .get()
            .and_then(|wire| wire.time_since_received(from));
        ago.is_some_and(|ago| ago < RECENT_CONTACT)
    }

    /// Bytes queued for all other nodes.
    pub fn queued_peer_bytes(&self) -> usize {
        self.wire.get().map_or(0, |wire| wire.waiting_bytes())
    }

    /// Adds an address at which a member was found.
    pub fn add_address(&self, node: NodeId, address: String) {
        if let Some(wire) = self.wire.get() {
            wire.add_address(node, address);
        }
    }

    /// Registers a forwarded write under a new job id, with which the owner reports the result.
    pub fn begin_forward(self: &Arc<Self>) -> Forwarding {
        let job = self.next_job.fetch_add(1, Ordering::Relaxed);
        // Each owner that may be tried needs a slot. A moving partition has two lists of owners.
        let (sender, ended) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        self.forwards.lock().insert(job, sender);

        Forwarding {
            cluster: Arc::clone(self),
            job,
            ended,
        }
    }

    pub fn peer_status(&self) -> Arc<PeerStatuses> {
        Arc::clone(&self.peer_status.borrow())
    }

    /// Whether a peer runs a release that cannot follow the control state, and so checks requests
    /// against outdated tokens and buckets.
    pub fn is_unsupported(&self, node: NodeId) -> bool {
        self.peer_status.borrow().get(&node).is_some_and(|peer| {
            peer.reason == ringfort_proto::cluster::member::view::Reason::Unsupported
        })
    }

    /// Records a hint: an owner missed a write, and gets the key when it returns.
    pub fn missed(&self, node: NodeId, key: &IndexKey) {
        // The background task of `Handoff` saves the hint to disk.
        self.hints.miss(node, key);
    }

    /// Records how far another node reports its journals to be durable, and notifies it if it
    /// reported more before.
    pub fn note_durable_positions(&self, from: NodeId, reported: DurablePositions) {
        if let Some(refuted) = self.memory.record_report(from, reported) {
            tracing::warn!(%from, "this node reports an earlier journal position than before, and is notified");
            self.send_notice(from, &Notice::YouHad(refuted));
        }
    }

    /// The log clock's stamp for an outgoing message.
    pub fn stamp(&self) -> u64 {
        self.log_clock.get().map_or(0, |clock| clock.stamp())
    }

    /// Advances the log clock past the stamp of an incoming message.
    pub fn observe_stamp(&self, stamp: u64) {
        if let Some(clock) = self.log_clock.get() {
            clock.observe(stamp);
        }
    }

    /// This node's drain, if one is in force.
    pub fn diverted(&self) -> Option<Drain> {
        let state = self.control.state();
        state.member(self.who.node).and_then(drain_of)
    }

    /// Whether clients should use other nodes, because this one is drained or stopping.
    pub fn sends_away(&self) -> bool {
        self.stopping.has_begun() || self.diverted().is_some()
    }

    /// Changes the marks, and returns when the change is durable.
    pub async fn change_marks(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Marks) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = Arc::clone(self);
        let _write_guard = self.marks_write_lock.lock().await;
        worker::block("saving the ring state", move || {
            this.marks.change(change).map_err(|error| NodeError::Io {
                doing: "saving this node's ring state",
                source: std::io::Error::other(error),
            })
        })
        .await
    }

    /// Whether this node still has all that it has acknowledged. It serves only then.
    pub fn is_whole(&self) -> bool {
        self.is_whole.load(Ordering::Acquire)
    }

    pub fn set_whole(&self, is_whole: bool) {
        self.is_whole.store(is_whole, Ordering::Release);
    }

    /// The connections to the other nodes. `None` until the node is open.
    pub fn wire(&self) -> Option<&Arc<dyn Wire>> {
        self.wire.get()
    }

    /// Sets the clock whose stamps messages carry.
    pub fn set_log_clock(&self, clock: Arc<dyn LogClock>) {
        let _already_set = self.log_clock.set(clock);
    }

    /// Delivers the result of a write that this node forwarded.
    pub fn forward_ended(&self, job: u64, from: NodeId, ended: Ended) {
        let waiting = self.forwards.lock().get(&job).cloned();
        if let Some(waiting) = waiting {
            let _full_or_gone = waiting.try_send((from, ended));
        }
    }
}
