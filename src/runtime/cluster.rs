//! The cluster as subsystems use it: who this node is, whether it may serve, what it sees of the others, how it sends
//! them requests, and what time they agree on.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::cluster::hints::Hints;
use crate::cluster::status::{OwnReport, PeerStatuses, drain_of};
use crate::cluster::view::{EndedBy, Lane, NotAnswered, View, Waiting, Wire};
use crate::control::Control;
use crate::error::NodeError;
use crate::stopping::Stopping;
use crate::worker;
use ringfort_base::id::{ClusterId, NodeId, PartitionId};
use ringfort_base::limits::{HEARD_LATELY, REPLICAS_MAX, TASK_ASK_MS_MAX};
use ringfort_base::{rng, time};
use ringfort_net::peer::round_trips::Pings;
use ringfort_proto::cluster::durability::DurablePositions;
use ringfort_proto::cluster::member::view::Status;
use ringfort_proto::control::members::MemberState;
use ringfort_proto::control::part::Drain;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Ended, Notice, Request, RequestFrame, Response, ResponseFrame};
use ringfort_proto::tasks::schedule;
use ringfort_store::marks::{Marks, MarksFile};
use ringfort_store::memory::MemoryFile;

pub mod hints;
pub mod questions;
pub mod status;
pub mod view;

/// Gossip brings the clocks of other nodes this late. A node's own clock is the better one while it is as near to their median.
const CLOCK_REPORT_LAG_MS: u64 = 1000;
/// How long a node that did not answer is asked last: it may be back the next second.
const SILENCE_REMEMBERED: Duration = Duration::from_secs(1);

/// Who this node is.
#[derive(Debug, Clone)]
pub struct Who {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Its name for people.
    pub name: String,
}

/// The logical clock of the log. Messages carry its stamps, so that the logs of all nodes merge in causal order.
pub trait LogClock: Send + Sync {
    fn stamp(&self) -> u64;
    /// Lines that are logged from now on come after this stamp.
    fn hear(&self, stamp: u64);
}

/// This node's place in the cluster. The drivers of the crate `cluster` keep its fields up to date.
pub struct Cluster {
    pub who: Who,
    pub started: Instant,
    control: Arc<Control>,
    stopping: Stopping,
    wire: OnceLock<Arc<dyn Wire>>,
    log_clock: OnceLock<Arc<dyn LogClock>>,
    /// What this node remembers of its part in the ring.
    pub marks: MarksFile,
    /// Held while the marks are written. Without it, writers would wait on a thread each.
    marks_turn: tokio::sync::Mutex<()>,
    /// How far the journals of this node and of the others were durable.
    pub memory: MemoryFile,
    is_whole: AtomicBool,
    /// See [`Self::has_met`].
    met: AtomicBool,
    report: Mutex<OwnReport>,
    pub hints: Hints,
    /// What is seen of the others.
    peer_status: watch::Sender<Arc<PeerStatuses>>,
    /// By how many milliseconds this node's clock is behind the median, where that is worth an alarm; else 0.
    pub behind_ms: AtomicU64,
    forwards: Mutex<BTreeMap<u64, mpsc::Sender<EndedBy>>>,
    next_job: AtomicU64,
    silent: Mutex<BTreeMap<NodeId, Instant>>,
    caught_up: AtomicBool,
}

/// A forward that waits for its end; forgotten when dropped.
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
            hints: Hints::new(&marks),
            marks,
            marks_turn: tokio::sync::Mutex::default(),
            memory,
            is_whole: AtomicBool::new(false),
            met: AtomicBool::new(false),
            report: Mutex::default(),
            peer_status,
            behind_ms: AtomicU64::new(0),
            forwards: Mutex::default(),
            next_job: AtomicU64::new(rng::nonzero_u64()?),
            silent: Mutex::default(),
            caught_up: AtomicBool::new(false),
        })
    }

    /// The way to others, once there is one; the first word counts.
    pub fn joins_by(&self, wire: Arc<dyn Wire>) {
        let _already_there = self.wire.set(wire);
    }

    /// Whether this node has what it said it had, and its view has come as far as it had already said: before that it may not
    /// answer for what it owns.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        if self.control.cast_out.get().is_some() || !self.is_whole() {
            return false;
        }
        if self.caught_up.load(Ordering::Acquire) {
            return true;
        }
        let serving = self.marks.read(|marks| marks.adopted) <= self.control.view().state.layout.version;
        if serving {
            self.caught_up.store(true, Ordering::Release);
        }
        serving
    }

    /// The nodes of a list in the order in which they should be asked: this one first, those that were silent last.
    pub fn nearest(&self, mut owners: Vec<NodeId>) -> Vec<NodeId> {
        let me = self.who.node;
        let now = time::mono();
        let silent = self.silent.lock();
        owners.sort_by_key(|node| (*node != me, silent.get(node).is_some_and(|until| *until > now)));
        owners
    }

    /// A word came from this node.
    pub fn heard(&self, from: NodeId) {
        self.silent.lock().remove(&from);
    }

    /// Whether nothing came back from it lately.
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.silent.lock().get(&node).is_some_and(|until| *until > time::mono())
    }

    fn was_silent(&self, node: NodeId) {
        self.silent.lock().insert(node, time::mono() + SILENCE_REMEMBERED);
    }

    /// A request about a partition, with the purge floor from before its objects were read.
    pub fn question_at(
        &self,
        view: &View,
        partition: PartitionId,
        floor: u64,
        left_ms: u64,
        request: Request,
    ) -> Vec<u8> {
        let epoch = view.assignment(partition).epoch;
        let stamp = self.stamp();
        RequestFrame { epoch, view: view.index, steady_ms: time::steady_ms().0, left_ms, floor, stamp, request }
            .encode()
    }

    pub fn ask(
        self: &Arc<Self>,
        to: NodeId,
        lane: Lane,
        body: impl AsRef<[u8]>,
        within: Duration,
    ) -> Waiting<Result<ResponseFrame, NotAnswered>> {
        let Some(wire) = self.wire.get() else {
            return Box::pin(std::future::ready(Err(NotAnswered::NotSent)));
        };
        let answer = wire.ask(to, lane, body.as_ref(), within);
        let this = Arc::clone(self);
        Box::pin(async move {
            match answer.await {
                Ok(bytes) => {
                    this.heard(to);
                    // What does not decode is of another release or no answer at all.
                    let answer = ResponseFrame::decode(&bytes).map_err(|_unreadable| NotAnswered::Silent)?;
                    this.hear_stamp(answer.stamp);
                    // Before anybody counts it.
                    if let Some(durable_positions) = answer.durable_positions {
                        this.note_durable_positions(to, durable_positions);
                    }
                    Ok(answer)
                }
                Err(why) => {
                    this.was_silent(to);
                    Err(why)
                }
            }
        })
    }

    /// Sends a request that concerns no partition; none without an answer.
    pub async fn request(self: &Arc<Self>, to: NodeId, request: Request, within: Duration) -> Option<Response> {
        let view = self.control.view().index;
        let steady_ms = time::steady_ms().0;
        let left_ms = time::millis(within);
        let frame = RequestFrame { epoch: 0, view, steady_ms, left_ms, floor: 0, stamp: self.stamp(), request };
        Some(self.ask(to, Lane::Requests, frame.encode(), within).await.ok()?.response)
    }

    /// Whether a node is this one, or not known to have failed or stopped.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.who.node
            || self
                .peer_status
                .borrow()
                .get(&node)
                .is_some_and(|peer| matches!(peer.status, Status::Up | Status::Suspect))
    }

    /// The owners of a place that are up, in the same order on all nodes.
    pub fn live_owners(&self, key: &IndexKey) -> Vec<NodeId> {
        let view = self.control.view();
        let owners =
            view.bucket(key.bucket()).map(|known| view.assignment(key.partition()).write_owners(known.numbers));
        owners.into_iter().flatten().filter(|node| self.is_up(*node)).collect()
    }

    pub fn say(&self, to: NodeId, word: &Notice) {
        if let Some(wire) = self.wire.get() {
            wire.say(to, word.encode());
        }
    }

    /// How long the smallest question to another node and its answer take of late.
    pub fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.wire.get()?.round_trip(to)
    }

    /// The last pings to another node.
    pub fn pings(&self, to: NodeId) -> Pings {
        self.wire.get().map(|wire| wire.pings(to)).unwrap_or_default()
    }

    /// Whether anything comes from another node, on whatever connection: who hears nobody says little of itself, and its
    /// connections still ask for signs of life.
    pub fn hears(&self, from: NodeId) -> bool {
        let ago = self.wire.get().and_then(|wire| wire.heard_ago(from));
        ago.is_some_and(|ago| ago < HEARD_LATELY)
    }

    /// Bytes that wait to be written to all others.
    pub fn waiting_for_others(&self) -> usize {
        self.wire.get().map_or(0, |wire| wire.waiting_bytes())
    }

    /// A member answered there, as somebody says.
    pub fn call_at(&self, node: NodeId, address: String) {
        if let Some(wire) = self.wire.get() {
            wire.find(node, address);
        }
    }

    /// A name for a forward, under which its end is told.
    pub fn begin_forward(self: &Arc<Self>) -> Forwarding {
        let job = self.next_job.fetch_add(1, Ordering::Relaxed);
        // One for each owner that may be asked: those of two lists.
        let (ends, ended) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        self.forwards.lock().insert(job, ends);
        Forwarding { cluster: Arc::clone(self), job, ended }
    }

    /// What this node sees of the others.
    #[must_use]
    pub fn peer_status(&self) -> Arc<PeerStatuses> {
        Arc::clone(&self.peer_status.borrow())
    }

    /// An owner missed a key; it is told when it is back.
    pub fn missed(&self, node: NodeId, key: &IndexKey) {
        // Whether the disk has to know, the keeper of the ring sees.
        let _marked_soon = self.hints.miss(node, key);
    }

    /// Another node says how far its journals are durable.
    pub fn note_durable_positions(&self, from: NodeId, said: DurablePositions) {
        if let Some(refuted) = self.memory.hear(from, said) {
            tracing::warn!(%from, "this node speaks of less than it had before; it is told");
            self.say(from, &Notice::YouHad(refuted));
        }
    }

    /// A stamp for what this node says to another one now.
    pub fn stamp(&self) -> u64 {
        self.log_clock.get().map_or(0, |clock| clock.stamp())
    }

    /// Another node said something then: what is logged here from now on is later.
    pub fn hear_stamp(&self, stamp: u64) {
        if let Some(clock) = self.log_clock.get() {
            clock.hear(stamp);
        }
    }

    /// Why devices are asked to go elsewhere, where they are.
    #[must_use]
    pub fn diverted(&self) -> Option<Drain> {
        let state = self.control.state();
        state.member(self.who.node).and_then(drain_of)
    }

    /// Whether devices are asked to go to other nodes: because somebody wants it, or because this one stops.
    #[must_use]
    pub fn sends_away(&self) -> bool {
        self.stopping.has_begun() || self.diverted().is_some()
    }

    /// The wall clocks of the other members. That of a dead node runs on from its last report, and still outvotes a wrong one.
    fn other_clocks(&self) -> Vec<Option<u64>> {
        let state = self.control.state();
        let peer_status = self.peer_status();
        let steady_ms = time::steady_ms().0;
        let others = state
            .members
            .iter()
            .filter(|(node, member)| **node != self.who.node && member.state != MemberState::Removed);
        others.map(|(node, _)| peer_status.get(node)?.wall_ms(steady_ms)).collect()
    }

    /// The wall clock of the cluster: this node's own, unless the others outvote it.
    pub fn time_ms(&self) -> u64 {
        let own_ms = time::wall_ms();
        let median_ms = schedule::cluster_time(self.other_clocks().into_iter().flatten().chain([own_ms]).collect());
        if own_ms.abs_diff(median_ms) <= CLOCK_REPORT_LAG_MS { own_ms } else { median_ms }
    }

    /// A node that has just started does not know yet whether its clock is the wrong one.
    pub fn knows_time(&self) -> bool {
        time::millis(self.started.elapsed()) > TASK_ASK_MS_MAX || self.other_clocks().iter().all(Option::is_some)
    }

    /// Changes the marks, and returns when the change is durable.
    pub async fn change_marks(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Marks) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = Arc::clone(self);
        let _turn = self.marks_turn.lock().await;
        worker::block("noting the part in the ring", move || {
            this.marks.change(change).map_err(|error| NodeError::Io {
                doing: "noting this node's part in the ring",
                source: std::io::Error::other(error),
            })
        })
        .await
    }

    /// Whether this node still has all that it acknowledged. It serves only then.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.is_whole.load(Ordering::Acquire)
    }

    pub fn set_whole(&self, is_whole: bool) {
        self.is_whole.store(is_whole, Ordering::Release);
    }

    /// The connections to the other nodes; none before the node is open.
    #[must_use]
    pub fn wire(&self) -> Option<&Arc<dyn Wire>> {
        self.wire.get()
    }

    /// From now on, messages carry a stamp of this clock.
    pub fn stamp_with(&self, clock: Arc<dyn LogClock>) {
        let _already_set = self.log_clock.set(clock);
    }

    /// Another node reports how a write ended that this one had forwarded to it.
    pub fn forward_ended(&self, job: u64, from: NodeId, ended: Ended) {
        let waiting = self.forwards.lock().get(&job).cloned();
        if let Some(waiting) = waiting {
            let _full_or_gone = waiting.try_send((from, ended));
        }
    }
}
