//! Runs this node's part of the Raft group, with openraft. A single node is a group of one voter
//! from its first start, so nothing is converted when others join. This file opens the group and
//! reports its status. `propose` submits commands, `ticker` runs elections and periodic work, and
//! `membership` changes the voters.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use openraft::{
    Config, EmptyNode, Raft, RaftMetrics, RaftState, ServerState, SnapshotPolicy, TokioInstant,
};
use parking_lot::{Mutex, MutexGuard};
use ringfort_store::cache_size;
use tokio::sync::{Semaphore, watch};

use crate::copy;
use crate::group::divergence::Histories;
use crate::lane::fragments::Incoming;
use crate::lane::replication::Network;
use crate::lane::{LaneError, Link, RaftLane};
use crate::level_mark::LevelMark;
use crate::log::Log;
use crate::machine::{Machine, View};
use crate::match_index::Matched;
use crate::message::{Response, Role, Status};
use crate::snapshot;
use crate::snapshot::Writer;
use crate::types::{Ballot, Id, Members, Types};
use ringfort_base::exit::Exit;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{CONTROL_HEARTBEAT, CONTROL_LEASE};
use ringfort_base::time::{self, Uptime};
use ringfort_base::{exit, rng, tasks};
use ringfort_proto::cluster::durability::VoteGuard;
use ringfort_proto::control::election::ElectionTimer;
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::journal::{JournalError, Report, recovery};

pub mod divergence;
mod handle;
mod membership;
mod propose;
mod ticker;
mod vote_guard;

#[cfg(test)]
mod tests;

/// Bytes of the control journal after which a snapshot replaces it.
const CONTROL_SNAPSHOT_BYTES: u64 = 512 * 1024;
/// Log entries kept after a snapshot, so that a briefly absent node catches up without receiving
/// the whole state.
const CONTROL_LOG_KEEP: u64 = 64;
/// The size of a snapshot chunk. At the lowest throughput it takes a fifth of its timeout.
const CONTROL_PIECE_BYTES: usize = 64 * 1024;
/// The limit on pending commands per node. Further ones get 503.
const CONTROL_PROPOSALS_MAX: usize = 256;
/// openraft's own lease. It is shorter than ours, so that a voter that reports no leader also
/// grants its vote.
const CONTROL_LEASE_INNER: Duration = Duration::from_millis(600);
/// How long a candidate waits for a vote, which is synced before it is given. openraft requires
/// less than its lease.
const CONTROL_VOTE_WAIT: Duration = Duration::from_millis(590);
/// How long a request waits for a node on a slow line that is behind. It receives about 1 MB in
/// that time.
const CONTROL_CATCH_UP_MAX: Duration = Duration::from_secs(15);
/// The timeout for a snapshot chunk. The last one is installed before its response.
const CONTROL_PIECE_WAIT: Duration = Duration::from_secs(10);

/// How a node gets its group.
#[derive(Debug, Clone, Copy)]
pub enum Birth {
    /// It is already a member, so a missing journal is corruption.
    Known,
    /// It founds a group as its only voter.
    Found(recovery::Birth),
    /// It waits for a leader to add it.
    Join(recovery::Birth),
}

/// The control group on this node. Clones share it.
#[derive(Clone)]
pub struct Group(Arc<Inner>);

struct Inner {
    me: NodeId,
    raft: Raft<Types>,
    log: Log,
    matched: Arc<Matched>,
    link: Arc<Link>,
    transfers: Mutex<Incoming>,
    writer: Arc<Writer>,
    copy: OnceLock<copy::Keeper>,
    view: watch::Receiver<View>,
    campaign: Mutex<ElectionTimer>,
    contact: Mutex<Contact>,
    /// The ballot under which this process has begun a branch of the history.
    branch: tokio::sync::Mutex<Option<Ballot>>,
    histories: Mutex<Histories>,
    must_restart: watch::Receiver<bool>,
    /// Whether this node may have lost earlier votes or entries.
    vote_guard: Mutex<VoteGuard>,
    /// When each member was first reported down.
    down: Mutex<BTreeMap<NodeId, Instant>>,
    places: Arc<Semaphore>,
    poison: Poison,
    closing: AtomicBool,
}

/// When this node last had contact with a leader that holds a majority.
#[derive(Default)]
struct Contact {
    at: Option<Instant>,
    /// A contact time that counts once this node has applied the entries before this index.
    when: Option<(Instant, u64)>,
}

/// Ends the process once, on behalf of the first caller.
#[derive(Clone)]
struct Poison(Arc<Mutex<Option<OnPoison>>>);

impl Poison {
    fn fire(&self, error: &JournalError) {
        let on_poison = self.0.lock().take();
        if let Some(on_poison) = on_poison {
            on_poison(error);
        }
    }
}

type Metrics = RaftMetrics<u64, EmptyNode>;
type State = RaftState<u64, EmptyNode, TokioInstant>;

/// Spawns a task that must end with its group or by a deadline.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    run(tasks::once(name, task))
}

fn end(name: &'static str, why: &str) {
    tracing::error!(
        task = name,
        why,
        "task {name} failed, and nobody is elected without it; the process ends and starts anew"
    );
    exit::die(Exit::Internal)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place of this layer that spawns"
)]
fn run<T: Send + 'static>(task: tasks::Metered<T>) -> tokio::task::JoinHandle<T> {
    tokio::spawn(task)
}

pub(crate) fn draw() -> u64 {
    // Without entropy the clock is enough to make nodes differ.
    rng::nonzero_u64().unwrap_or_else(|_no_entropy| Uptime::now().as_millis())
}

fn config() -> Config {
    let ms = time::millis;
    Config {
        cluster_name: "ringfort".to_owned(),
        heartbeat_interval: ms(CONTROL_HEARTBEAT),
        election_timeout_min: ms(CONTROL_VOTE_WAIT),
        election_timeout_max: ms(CONTROL_LEASE_INNER),
        enable_elect: false,
        install_snapshot_timeout: ms(CONTROL_PIECE_WAIT),
        snapshot_max_chunk_size: CONTROL_PIECE_BYTES as u64,
        // Snapshots are triggered by bytes, not by entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: CONTROL_LOG_KEEP,
        ..Config::default()
    }
}

fn ended(error: impl std::fmt::Display) -> JournalError {
    JournalError::Poisoned {
        source: std::io::Error::other(format!("the control group ended: {error}")),
    }
}

impl Group {
    /// Opens the group's journal in `dir` and starts Raft. A sole voter has its whole state when
    /// this returns; other nodes get the rest from their leader. A snapshot or record that does not
    /// decode is corruption.
    pub async fn open(
        dir: &Path,
        me: NodeId,
        birth: Birth,
        lane: Arc<dyn RaftLane>,
        on_poison: OnPoison,
    ) -> Result<(Self, Report), JournalError> {
        let known = snapshot::read(dir)?;
        let poison = Poison(Arc::new(Mutex::new(Some(on_poison))));
        let matched = Arc::new(Matched::new(me.0));
        let born = match birth {
            Birth::Known => None,
            Birth::Found(birth) | Birth::Join(birth) => Some(birth),
        };
        let by_journal = poison.clone();
        let on_poison = Box::new(move |error: &JournalError| by_journal.fire(error));
        let (log, report) = Log::open(dir, born, known.last, Arc::clone(&matched), on_poison)?;
        let members = log
            .members()
            .unwrap_or_else(|| known.membership.members.clone());
        if members.voters != Members::sole(me.0).voters {
            log.resign();
        }
        let writer = Arc::new(Writer::new(dir.join(snapshot::NAME)));
        let machine = Machine::new(
            known,
            Arc::clone(&writer),
            Arc::clone(&matched),
            log.level_mark.clone(),
        );
        let view = machine.watch();
        let live = machine.live();
        let must_restart = machine.must_restart();
        let link = Arc::new(Link::new(
            lane,
            view.clone(),
            log.clone(),
            Arc::clone(&matched),
        ));
        let network = Network(Arc::clone(&link));
        let raft = Raft::new(me.0, Arc::new(config()), network, log.clone(), machine)
            .await
            .map_err(ended)?;
        live.store(true, Ordering::Relaxed);
        if let Birth::Found(_) = birth
            && !raft.is_initialized().await.map_err(ended)?
        {
            raft.initialize(BTreeMap::from([(me.0, EmptyNode {})]))
                .await
                .map_err(ended)?;
        }
        let campaign = Mutex::new(ElectionTimer::new(
            me,
            time::millis(CONTROL_LEASE),
            Uptime::now().as_millis(),
            draw(),
        ));
        let inner = Arc::new(Inner {
            me,
            raft,
            log,
            matched,
            link,
            transfers: Mutex::default(),
            writer,
            copy: OnceLock::new(),
            view,
            campaign,
            contact: Mutex::default(),
            branch: tokio::sync::Mutex::default(),
            histories: Mutex::default(),
            must_restart,
            vote_guard: Mutex::default(),
            down: Mutex::default(),
            places: Arc::new(Semaphore::new(CONTROL_PROPOSALS_MAX)),
            poison,
            closing: AtomicBool::new(false),
        });
        // Without it this node would never stand for election again.
        run(tasks::vital(
            "campaigns",
            ticker::keep(Arc::downgrade(&inner)),
            end,
        ));
        inner.settle().await?;
        Ok((Self(inner), report))
    }

    /// From now on, keeps a [copy](crate::copy) of the state beside the group's directory `dir`.
    pub fn keep_copy(&self, dir: &Path, cluster: ClusterId) {
        self.0
            .copy
            .get_or_init(|| copy::Keeper::new(dir, cluster))
            .follow(&self.0.view.borrow());
    }

    /// Set this before any peer can reach the group.
    pub fn level_mark(&self) -> &LevelMark {
        &self.0.log.level_mark
    }

    /// Publishes each new state. It never goes back while the process runs.
    pub fn watch(&self) -> watch::Receiver<View> {
        self.0.view.clone()
    }

    /// How long ago this node was last in contact with a leader that holds a majority, and had
    /// everything committed at that time. `None` if it never was.
    pub fn contact(&self) -> Option<Duration> {
        self.0.contact()
    }

    /// The leader, if this node hears from one. It names itself only while a majority confirms it.
    pub fn leader(&self) -> Option<NodeId> {
        self.0
            .leader()
            .filter(|_| self.0.hears_leader())
            .map(NodeId)
    }

    /// The ballot under which this node leads, and how long ago a majority confirmed that ballot.
    pub fn lead(&self) -> Option<(Ballot, Duration)> {
        let ballot = self.0.leads()?;
        let now = time::mono();
        let held = self.0.matched.held_since(ballot, &self.0.members(), now)?;
        Some((ballot, now.saturating_duration_since(held)))
    }

    /// The voters that this node knows of. During a membership change, the new set.
    pub fn voters(&self) -> Vec<NodeId> {
        let members = self.0.members();
        members
            .voters
            .last()
            .into_iter()
            .flatten()
            .copied()
            .map(NodeId)
            .collect()
    }

    /// Whether a node is a voter. During a membership change, both sets count.
    pub fn votes(&self, node: NodeId) -> bool {
        self.0
            .members()
            .nodes()
            .iter()
            .any(|voters| voters.contains(&node))
    }

    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Asks another node for its status. Recovery uses this to find a reachable node with a longer
    /// log.
    pub async fn status_of(&self, node: NodeId, within: Duration) -> Result<Status, LaneError> {
        let Response::Status(status) = self.0.link.ask_status(node, within).await? else {
            return Err(LaneError::NoAnswer);
        };
        Ok(*status)
    }

    /// Whether a wait that began at `since` should go on past its timeout, because large entries
    /// are still arriving.
    pub fn is_worth_waiting(&self, since: Instant) -> bool {
        self.0.is_worth_waiting(since)
    }

    /// The bytes per second of the last large request to a node, if that was recent.
    pub fn throughput(&self, node: NodeId) -> Option<u64> {
        self.0.link.throughput(node)
    }

    /// A hint that the leader is gone, such as a reset connection. It lets an election start a
    /// little sooner.
    pub fn leader_seems_gone(&self) {
        self.0.campaign().leader_seems_gone();
    }
}

impl Inner {
    fn campaign(&self) -> MutexGuard<'_, ElectionTimer> {
        self.campaign.lock()
    }

    fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow().clone()
    }

    /// The leader of the last vote, whether or not it is reachable.
    fn leader(&self) -> Option<u64> {
        self.raft.metrics().borrow().current_leader
    }

    fn members(&self) -> Members {
        self.raft
            .metrics()
            .borrow()
            .membership_config
            .membership()
            .into()
    }

    fn next(&self) -> u64 {
        self.view.borrow().next
    }

    /// This node's ballot, if it is the leader.
    fn leads(&self) -> Option<Ballot> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leads = metrics.state == ServerState::Leader && metrics.vote.committed;
        leads.then(|| metrics.vote.into())
    }

    /// Waits until a sole voter has applied its whole log, all of which is committed.
    async fn settle(&self) -> Result<(), JournalError> {
        let membership =
            |state: &State| Members::from(state.membership_state.effective().membership());
        let members = self.raft.with_raft_state(membership).await.map_err(ended)?;
        if members.voters != Members::sole(self.me.0).voters {
            return Ok(());
        }
        let last = self.log.last().map(|id| id.index);
        let has_all = move |metrics: &Metrics| {
            metrics.state == ServerState::Leader && metrics.last_applied.map(|id| id.index) >= last
        };
        self.raft
            .wait(None)
            .metrics(has_all, "a sole voter has its whole state")
            .await
            .map_err(ended)?;
        Ok(())
    }

    fn contact(&self) -> Option<Duration> {
        let now = time::mono();
        let at = match self.leads() {
            Some(ballot) => self.matched.held_since(ballot, &self.members(), now),
            None => {
                let mut contact = self.contact.lock();
                let next = self.next();
                if let Some((at, _)) = contact.when.take_if(|(_, needs)| *needs <= next) {
                    contact.at = contact.at.max(Some(at));
                }
                contact.at
            }
        };
        at.map(|at| now.saturating_duration_since(at))
    }

    fn status(&self) -> Status {
        let metrics = self.metrics();
        let role = match metrics.state {
            _ if metrics.running_state.is_err() => Role::Ended,
            ServerState::Leader => Role::Leader,
            ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Voter,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Ended,
        };
        let view = self.view.borrow().clone();
        Status {
            role,
            term: metrics.current_term,
            last: self.log.last(),
            next: view.next,
            members: metrics.membership_config.membership().into(),
            leader: metrics.current_leader.filter(|_| self.hears_leader()),
            contact_ms: self.contact().map(time::millis),
            generation: view.state.generation,
        }
    }

    fn is_worth_waiting(&self, since: Instant) -> bool {
        since.elapsed() < CONTROL_CATCH_UP_MAX
            && self.leads().is_none()
            && self.transfers.lock().is_active()
    }

    /// Waits until this node has applied everything before `next`. Returns false on timeout.
    async fn shows(&self, next: u64, mut within: Duration) -> bool {
        let began = time::mono();
        let mut view = self.view.clone();
        loop {
            match tokio::time::timeout(within, view.wait_for(|view| view.next >= next)).await {
                Ok(waited) => return waited.is_ok(),
                Err(_late) => within = CONTROL_HEARTBEAT,
            }
            if !self.is_worth_waiting(began) {
                return false;
            }
        }
    }

    /// Starts a snapshot if the log has grown enough, and a write of the copy if that is outdated.
    fn snapshot_if_due(self: &Arc<Self>) {
        if self.log.logged() >= cache_size::scaled(CONTROL_SNAPSHOT_BYTES) {
            self.log.begin_anew();
            let group = Arc::clone(self);
            spawn("control snapshot", async move {
                group.raft.trigger().snapshot().await
            });
            // The log will soon no longer reach back to the old copy.
            self.copy.get().inspect(|copy| copy.request());
        }

        if let Some(copy) = self.copy.get() {
            copy.follow(&self.view.borrow());
        }
    }

    fn last(&self) -> Option<Id> {
        self.log.last()
    }

    fn close(&self) {
        self.stop();
        self.writer.close();
        if let Some(copy) = self.copy.get() {
            let view = self.view.borrow().clone();
            copy.close(&view);
        }
        self.log.close();
    }

    /// Asks openraft to shut down, without waiting.
    fn stop(&self) {
        self.closing.store(true, Ordering::Relaxed);
        // The first poll sends the shutdown signal.
        let _under_way = self.raft.shutdown().now_or_never();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
    }
}
