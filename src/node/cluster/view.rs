//! What this node shares with the drivers of its part in the cluster: its view of the ring, the way to ask others, what it
//! noticed about them, and what waits for a word of theirs.

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use crate::Node;
use crate::error::NodeError;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{
    HEARD_LATELY, PEER_ADDRESS_BYTES_MAX, PEER_ADDRESSES_MAX, PEERS_MAX, REPLICAS_MAX, SILENCE_REMEMBERED,
};
use ringfort_base::{rng, time};
use ringfort_control::consensus::Consensus as _;
use ringfort_net::peer::round_trips::Pings;
use ringfort_proto::cluster::ring::layout;
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::numbers::BucketNumbers;
use ringfort_proto::control::members::Member;
use ringfort_proto::control::{Bucket, State, restore};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::message::{Ended, Notice, Request, RequestFrame, ResponseFrame};
use ringfort_proto::tasks::ledger;

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotAnswered {
    /// It never left this machine: nothing was done.
    NotSent,
    /// Nobody knows whether it was done.
    Silent,
}

/// An answer on its way.
pub type Waiting<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Which questions do not wait for which.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Devices wait for it.
    Requests,
    /// Partitions on their way, and what was missed.
    Bulk,
}

/// The way to other nodes.
pub trait Wire: Send + Sync + 'static {
    /// Asks a node; the answer comes within the time, or not at all.
    fn ask(&self, to: NodeId, lane: Lane, body: &[u8], within: Duration) -> Waiting<Result<Vec<u8>, NotAnswered>>;
    /// Tells a node something, as well as can be.
    fn say(&self, to: NodeId, body: Vec<u8>);

    /// Calls a member at these addresses from now on.
    fn look_for(&self, node: NodeId, addresses: Vec<String>);

    /// A member may be at this address too.
    fn find(&self, node: NodeId, address: String);

    /// Where a member is reached now; none where it is not.
    fn reaches_at(&self, node: NodeId) -> Option<String>;

    /// How long the smallest question to a member and its answer take of late; none where that is not known.
    fn round_trip(&self, to: NodeId) -> Option<Duration>;

    /// The last pings to a member.
    fn pings(&self, to: NodeId) -> Pings;

    /// How long ago anything came from a member; none where nothing ever did.
    fn heard_ago(&self, from: NodeId) -> Option<Duration>;

    /// Bytes that wait to be written to all members.
    fn waiting_bytes(&self) -> usize;
}

/// A bucket, for those who know only its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Known {
    /// How concurrent writes are settled.
    pub kind: Kind,
    pub numbers: BucketNumbers,
}

/// The control state at one point of its log.
pub struct View {
    pub index: u64,
    pub state: Arc<State>,
    buckets: HashMap<BucketId, Known>,
    /// Buckets that an unfinished restore keeps closed.
    closed: BTreeSet<String>,
}

impl View {
    /// Of this state, behind so many entries.
    pub(crate) fn new(index: u64, state: Arc<State>) -> Self {
        let known = |bucket: &Bucket| Known { kind: bucket.definition.kind, numbers: bucket.numbers };
        let buckets = state.buckets.values().map(|bucket| (bucket.id, known(bucket))).collect();
        let closed = state.unfinished_restores().flat_map(|restore| restore.closed).collect();
        Self { index, state, buckets, closed }
    }

    /// Who owns a partition.
    #[must_use]
    pub fn assignment(&self, partition: PartitionId) -> &Assignment {
        self.state.layout.assignment(partition)
    }

    /// A bucket whose keys may be read and written.
    ///
    /// # Errors
    /// [`NodeError::NoSuchBucket`], [`NodeError::Restoring`].
    pub fn named(&self, bucket: &str) -> Result<&Bucket, NodeError> {
        self.check_open(bucket)?;
        self.defined(bucket)
    }

    /// # Errors
    /// [`NodeError::Restoring`].
    pub fn check_open(&self, bucket: &str) -> Result<(), NodeError> {
        if self.closed.contains(bucket) { Err(NodeError::Restoring { name: bucket.to_owned() }) } else { Ok(()) }
    }

    /// A bucket, also while a restore fills it.
    ///
    /// # Errors
    /// [`NodeError::NoSuchBucket`].
    pub fn defined(&self, bucket: &str) -> Result<&Bucket, NodeError> {
        let known = self.state.buckets.get(bucket).filter(|_| bucket != ledger::BUCKET && !restore::is_marker(bucket));
        known.ok_or_else(|| NodeError::NoSuchBucket { name: bucket.to_owned() })
    }

    /// A bucket by its number.
    #[must_use]
    pub fn bucket(&self, id: BucketId) -> Option<Known> {
        self.buckets.get(&id).copied()
    }
}

/// A rule of the layout for a core.
pub(crate) fn rule(rule: layout::Quorum<'_>) -> Quorum {
    Quorum { owners: rule.owners.into_owned(), need: rule.need }
}

/// How a forwarded write ended, by whom.
pub type EndedBy = (NodeId, Ended);

/// A forward that waits for its end; forgotten when dropped.
pub(crate) struct Forwarding {
    node: Node,
    pub(crate) job: u64,
    pub(crate) ended: mpsc::Receiver<EndedBy>,
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        self.node.0.cluster.forwards.lock().remove(&self.job);
    }
}

impl Node {
    /// The way to others, once there is one; the first word counts.
    pub fn joins_by(&self, wire: Arc<dyn Wire>) {
        let _already_there = self.0.cluster.wire.set(wire);
    }

    /// The control state as this node knows it, with what is looked up in it often.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        let cluster = &self.0.cluster;
        let (index, state) = self.0.consensus.view();
        let known = Arc::clone(&cluster.view.read());
        if known.index >= index && Arc::ptr_eq(&known.state, &state) {
            return known;
        }
        let next = Arc::new(View::new(index, state));
        let mut view = cluster.view.write();
        // Two may have read it in this order and come here in the other.
        if index >= view.index {
            *view = Arc::clone(&next);
            cluster.moved.send_if_modified(|moved| std::mem::replace(moved, index) != index);
        }
        next
    }

    /// Whether this node has what it said it had, and its view has come as far as it had already said: before that it may not
    /// answer for what it owns.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        let cluster = &self.0.cluster;
        if self.0.cast_out.get().is_some() || !cluster.stand.is_whole() {
            return false;
        }
        if cluster.caught_up.load(Ordering::Acquire) {
            return true;
        }
        let serving = cluster.marks.read(|marks| marks.adopted) <= self.view().state.layout.version;
        if serving {
            cluster.caught_up.store(true, Ordering::Release);
        }
        serving
    }

    /// Takes up every view as it comes, so that those who wait for one hear of it.
    pub async fn follow_views(self) {
        let mut views = self.0.consensus.watch();
        while views.changed().await.is_ok() {
            let _taken_up = self.view();
        }
    }

    pub(crate) fn moved(&self) -> watch::Receiver<u64> {
        self.0.cluster.moved.subscribe()
    }

    /// Waits until this node's view has come so far; whether it has in time.
    pub(crate) async fn reach(&self, index: u64, until_ms: u64) -> bool {
        if self.view().index >= index {
            return true;
        }
        let mut moved = self.moved();
        let left = Duration::from_millis(until_ms.saturating_sub(now_ms()));
        tokio::time::timeout(left, moved.wait_for(|moved| *moved >= index)).await.is_ok_and(|moved| moved.is_ok())
    }

    /// The nodes of a list in the order in which they should be asked: this one first, those that were silent last.
    pub(crate) fn nearest(&self, mut owners: Vec<NodeId>) -> Vec<NodeId> {
        let (me, now) = (self.who().node, time::mono());
        let silent = self.0.cluster.silent.lock();
        owners.sort_by_key(|node| (*node != me, silent.get(node).is_some_and(|until| *until > now)));
        owners
    }

    /// A word came from this node.
    pub(crate) fn heard(&self, from: NodeId) {
        self.0.cluster.silent.lock().remove(&from);
    }

    /// Whether nothing came back from it lately.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.0.cluster.silent.lock().get(&node).is_some_and(|until| *until > time::mono())
    }

    fn was_silent(&self, node: NodeId) {
        self.0.cluster.silent.lock().insert(node, time::mono() + SILENCE_REMEMBERED);
    }

    /// A question about a partition, as this view sees it.
    pub(crate) fn question(&self, view: &View, partition: PartitionId, left_ms: u64, request: Request) -> Vec<u8> {
        self.question_at(view, partition, self.0.store.floor(partition), left_ms, request)
    }

    /// The same with what was read when the partition's floor was this.
    pub(crate) fn question_at(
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

    pub(crate) fn ask(
        &self,
        to: NodeId,
        lane: Lane,
        body: impl AsRef<[u8]>,
        within: Duration,
    ) -> Waiting<Result<ResponseFrame, NotAnswered>> {
        let Some(wire) = self.0.cluster.wire.get() else {
            return Box::pin(std::future::ready(Err(NotAnswered::NotSent)));
        };
        let answer = wire.ask(to, lane, body.as_ref(), within);
        let node = self.clone();
        Box::pin(async move {
            match answer.await {
                Ok(bytes) => {
                    node.heard(to);
                    // What does not decode is of another release or no answer at all.
                    let answer = ResponseFrame::decode(&bytes).map_err(|_unreadable| NotAnswered::Silent)?;
                    node.hear_stamp(answer.stamp);
                    // Before anybody counts it.
                    if let Some(standing) = answer.standing {
                        node.note_durable_positions(to, standing);
                    }
                    Ok(answer)
                }
                Err(why) => {
                    node.was_silent(to);
                    Err(why)
                }
            }
        })
    }

    pub(crate) fn say(&self, to: NodeId, word: &Notice) {
        if let Some(wire) = self.0.cluster.wire.get() {
            wire.say(to, word.encode());
        }
    }

    /// How long the smallest question to another node and its answer take of late.
    pub(crate) fn round_trip(&self, to: NodeId) -> Option<Duration> {
        self.0.cluster.wire.get()?.round_trip(to)
    }

    /// The last pings to another node.
    pub(crate) fn pings(&self, to: NodeId) -> Pings {
        self.0.cluster.wire.get().map(|wire| wire.pings(to)).unwrap_or_default()
    }

    /// Whether anything comes from another node, on whatever connection: who hears nobody says little of itself, and its
    /// connections still ask for signs of life.
    pub(crate) fn hears(&self, from: NodeId) -> bool {
        let ago = self.0.cluster.wire.get().and_then(|wire| wire.heard_ago(from));
        ago.is_some_and(|ago| ago < HEARD_LATELY)
    }

    /// Bytes that wait to be written to all others.
    pub(crate) fn waiting_for_others(&self) -> usize {
        self.0.cluster.wire.get().map_or(0, |wire| wire.waiting_bytes())
    }

    /// A member answered there, as somebody says.
    pub(crate) fn call_at(&self, node: NodeId, address: String) {
        if let Some(wire) = self.0.cluster.wire.get() {
            wire.find(node, address);
        }
    }

    /// Looks for a member there too, besides where the cluster says that it is. Nobody is let in by this.
    fn look_for(&self, node: NodeId, said: Vec<String>) {
        let state = self.state();
        let Some(member) = state.member(node).filter(|_| node != self.who().node) else { return };
        let (known, wire) = (&member.addresses, self.0.cluster.wire.get());
        let fits = |address: &String| address.len() <= PEER_ADDRESS_BYTES_MAX && !known.contains(address);
        let mut all: Vec<String> = said.into_iter().filter(fits).take(PEER_ADDRESSES_MAX / 2).collect();
        if let Some(wire) = wire.filter(|_| !all.is_empty()) {
            all.extend(known.iter().cloned());
            wire.look_for(node, all);
        }
    }

    /// A node does not reach who leads: it is looked for where it says, and told where the others are.
    fn hear_where(&self, from: NodeId, addresses: Vec<String>) {
        self.look_for(from, addresses);
        let state = self.state();
        let there = state.members.iter().filter(|(node, _)| state.member(**node).is_some());
        // Where this node reaches one says more than what the cluster knew before all of them moved.
        let reached = |node| self.0.cluster.wire.get().and_then(|wire| wire.reaches_at(node));
        let places = |(node, member): (&NodeId, &Member)| {
            (*node, reached(*node).into_iter().chain(member.addresses.iter().cloned()).collect())
        };
        let nodes = there.map(places).collect();
        self.say(from, &Notice::TheyAreHere { nodes });
    }

    /// Another node says something.
    pub fn hear(&self, from: NodeId, bytes: &[u8]) {
        match Notice::decode(bytes) {
            Ok(Notice::Ended { job, ended }) => {
                let waits = self.0.cluster.forwards.lock().get(&job).cloned();
                if let Some(waits) = waits {
                    let _full_or_gone = waits.try_send((from, ended));
                }
            }
            Ok(Notice::IAmHere { addresses }) => self.hear_where(from, addresses),
            Ok(Notice::TheyAreHere { nodes }) => {
                nodes.into_iter().take(PEERS_MAX).for_each(|(node, addresses)| self.look_for(node, addresses));
            }
            Ok(Notice::YouHad(remembered)) => self.hear_loss(from, remembered),
            Ok(Notice::LastWords { reason }) => self.hear_last_words(from, reason),
            Err(error) => tracing::debug!(%from, %error, "a word of another node is not understood"),
        }
    }

    /// A name for a forward, under which its end is told.
    pub(crate) fn begin_forward(&self) -> Forwarding {
        let cluster = &self.0.cluster;
        let job = cluster.next_job.fetch_add(1, Ordering::Relaxed);
        // One for each owner that may be asked: those of two lists.
        let (ends, ended) = mpsc::channel(2 * usize::from(REPLICAS_MAX));
        cluster.forwards.lock().insert(job, ends);
        Forwarding { node: self.clone(), job, ended }
    }
}

/// Something that others cannot foresee; without entropy, that of the clock.
#[must_use]
pub(crate) fn draw() -> u64 {
    rng::nonzero_u64().unwrap_or_else(|_no_entropy| now_ms())
}

/// The clock of the cores: never jumps while the process lives.
#[must_use]
pub(crate) fn now_ms() -> u64 {
    time::steady_ms().0
}
