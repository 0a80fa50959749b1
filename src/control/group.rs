//! Runs this node's part of the control group (the Raft group that replicates the cluster's
//! metadata), with openraft. That metadata is called the control state. A single node is a group of
//! one voter from its first start, so no migration is needed when other nodes join. This file opens
//! the group and reports its status. `propose` submits commands, `ticker` runs elections and
//! periodic work, and `membership` changes the voters.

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
use crate::group::divergence::PeerHistories;
use crate::lane::fragments::IncomingTransfers;
use crate::lane::replication::Network;
use crate::lane::{LaneError, Link, RaftLane};
use crate::level_mark::FormatLevelHook;
use crate::log::Log;
use crate::machine::{StateMachine, StateView};
use crate::match_index::MatchIndexes;
use crate::message::{Response, Role, Status};
use crate::random::random_u64;
use crate::snapshot;
use crate::snapshot::SnapshotWriter;
use crate::task::{spawn, spawn_metered};
use crate::types::{Ballot, EntryId, Members, RaftTypes};
use ringfort_base::exit::Exit;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::{CONTROL_HEARTBEAT_INTERVAL, CONTROL_LEASE};
use ringfort_base::time::{self, Uptime};
use ringfort_base::{exit, tasks};
use ringfort_proto::cluster::durability::VoteGuard;
use ringfort_proto::control::election::ElectionTimer;
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::journal::{JournalError, RecoveryReport, recovery};

pub mod divergence;
mod handle;
mod membership;
mod propose;
mod ticker;
mod vote_guard;

#[cfg(test)]
mod tests;

pub use membership::ReconcileError;

/// The number of locks that serialize commands which change the same resource, such as a bucket.
/// Each resource is hashed to a lock, so a collision only causes a needless wait.
const CONFLICT_LOCK_COUNT: usize = 256;

/// A snapshot is triggered after this many bytes have been written to the control journal, which
/// stores the Raft log.
const CONTROL_SNAPSHOT_BYTES: u64 = 512 * 1024;
/// The number of log entries that are kept after a snapshot, so that a briefly absent node catches
/// up without receiving the whole state.
const LOG_ENTRIES_KEPT_AFTER_SNAPSHOT: u64 = 64;
/// The size of a snapshot chunk. At the lowest supported throughput, sending a chunk takes a fifth
/// of `CONTROL_CHUNK_TIMEOUT`.
const CONTROL_CHUNK_BYTES: usize = 64 * 1024;
/// The limit on pending commands per node. Further commands are rejected with HTTP 503.
const CONTROL_PROPOSALS_MAX: usize = 256;
/// The leader lease inside openraft. A voter refuses votes during this lease, and pre-votes during
/// `CONTROL_LEASE`. This lease is the shorter one, so that a voter that grants a pre-vote also
/// grants the vote that follows.
const OPENRAFT_LEASE: Duration = Duration::from_millis(600);
/// How long a candidate waits for a vote, including the voter's disk sync. openraft requires this
/// timeout to be shorter than `OPENRAFT_LEASE`.
const CONTROL_VOTE_TIMEOUT: Duration = Duration::from_millis(590);
/// How long a request waits for this node to catch up over a slow link. The node receives about
/// 1 MB in that time.
const CONTROL_CATCH_UP_MAX: Duration = Duration::from_secs(15);
/// The timeout for a snapshot chunk. It also covers the installation of the snapshot, which
/// precedes the response to the last chunk.
const CONTROL_CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a starting node already belongs to a group, creates a new group, or joins a group.
#[derive(Debug, Clone, Copy)]
pub enum StartMode {
    /// The node is already a member, so a missing journal is corruption.
    Existing,
    /// The node creates a group, and is its only voter.
    Bootstrap(recovery::JournalIdentity),
    /// The node waits for a leader to add it.
    Join(recovery::JournalIdentity),
}

/// The control group on this node. Clones share it.
#[derive(Clone)]
pub struct Group(Arc<Inner>);

struct Inner {
    me: NodeId,
    raft: Raft<RaftTypes>,
    log: Log,
    match_indexes: Arc<MatchIndexes>,
    link: Arc<Link>,
    /// The fragments of large requests from peers.
    incoming_transfers: Mutex<IncomingTransfers>,
    snapshot_writer: Arc<SnapshotWriter>,
    /// Writes the second [copy] of the control state, once that has been enabled.
    copy_writer: OnceLock<copy::CopyWriter>,
    /// The latest applied state, with its log position.
    view: watch::Receiver<StateView>,
    election_timer: Mutex<ElectionTimer>,
    leader_contact: Mutex<LeaderContact>,
    /// The ballot (term and leader) under which this process, as the leader, has logged
    /// `Command::BeginBranch`. That entry lets nodes detect diverged logs; see [`divergence`].
    branch_ballot: tokio::sync::Mutex<Option<Ballot>>,
    peer_histories: Mutex<PeerHistories>,
    /// Becomes true once this node has stored a leader's snapshot that conflicts with its own data.
    /// The node must then restart to drop that data.
    must_restart: watch::Receiver<bool>,
    /// Keeps this node from voting while it may have lost earlier votes or entries.
    vote_guard: Mutex<VoteGuard>,
    /// When each member was first reported down.
    down_since: Mutex<BTreeMap<NodeId, Instant>>,
    /// Limits the pending commands to `CONTROL_PROPOSALS_MAX`.
    proposal_permits: Arc<Semaphore>,
    /// These locks serialize the commands that change the same resource. See
    /// [`Self::lock_resource`].
    conflict_locks: [tokio::sync::RwLock<()>; CONFLICT_LOCK_COUNT],
    fatal_error_handler: FatalErrorHandler,
    is_closing: AtomicBool,
}

/// When this node last had contact with a leader that holds a majority.
#[derive(Default)]
struct LeaderContact {
    /// The time of the latest confirmed contact. A contact is confirmed once this node has applied
    /// everything that the leader had committed at that time.
    confirmed_at: Option<Instant>,
    /// The time of a newer, unconfirmed contact, and a log index. The contact is confirmed once
    /// this node has applied the entries before that index.
    unconfirmed: Option<(Instant, u64)>,
}

/// Holds the callback that ends the process after a fatal error. Only the first error runs it.
#[derive(Clone)]
struct FatalErrorHandler(Arc<Mutex<Option<OnPoison>>>);

impl FatalErrorHandler {
    fn trigger(&self, error: &JournalError) {
        let on_fatal_error = self.0.lock().take();
        if let Some(on_fatal_error) = on_fatal_error {
            on_fatal_error(error);
        }
    }
}

type Metrics = RaftMetrics<u64, EmptyNode>;
type OpenraftState = RaftState<u64, EmptyNode, TokioInstant>;

/// Ends the process, because the group cannot work without the task that failed.
fn exit_after_task_failure(name: &'static str, reason: &str) {
    tracing::error!(
        task = name,
        why = reason,
        "task {name} failed, and nobody is elected without it; the process exits and restarts"
    );
    exit::die(Exit::Internal)
}

fn raft_config() -> Config {
    let millis = time::millis;
    Config {
        cluster_name: "ringfort".to_owned(),
        heartbeat_interval: millis(CONTROL_HEARTBEAT_INTERVAL),
        election_timeout_min: millis(CONTROL_VOTE_TIMEOUT),
        election_timeout_max: millis(OPENRAFT_LEASE),
        // `ticker` starts elections, after a pre-vote.
        enable_elect: false,
        install_snapshot_timeout: millis(CONTROL_CHUNK_TIMEOUT),
        snapshot_max_chunk_size: CONTROL_CHUNK_BYTES as u64,
        // `snapshot_if_due` triggers snapshots by the size of the log, not by its number of
        // entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: LOG_ENTRIES_KEPT_AFTER_SNAPSHOT,
        ..Config::default()
    }
}

fn raft_stopped_error(error: impl std::fmt::Display) -> JournalError {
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
        mode: StartMode,
        lane: Arc<dyn RaftLane>,
        on_fatal_error: OnPoison,
    ) -> Result<(Self, RecoveryReport), JournalError> {
        let stored_snapshot = snapshot::read(dir)?;
        let fatal_error_handler = FatalErrorHandler(Arc::new(Mutex::new(Some(on_fatal_error))));
        let match_indexes = Arc::new(MatchIndexes::new(me.0));

        // Open the log.
        let identity = match mode {
            StartMode::Existing => None,
            StartMode::Bootstrap(identity) | StartMode::Join(identity) => Some(identity),
        };
        let journal_error_handler = fatal_error_handler.clone();
        let on_fatal_error =
            Box::new(move |error: &JournalError| journal_error_handler.trigger(error));
        let (log, report) = Log::open(
            dir,
            identity,
            stored_snapshot.last_entry,
            Arc::clone(&match_indexes),
            on_fatal_error,
        )?;

        // A former leader must win a new election before it leads again, unless it is the only
        // voter.
        let members = log
            .members()
            .unwrap_or_else(|| stored_snapshot.membership.members.clone());
        if !members.is_sole_voter(me) {
            log.resign();
        }

        // Start Raft, which replays the committed entries into the state machine.
        let snapshot_writer = Arc::new(SnapshotWriter::new(dir.join(snapshot::FILE_NAME)));
        let machine = StateMachine::new(
            stored_snapshot,
            Arc::clone(&snapshot_writer),
            Arc::clone(&match_indexes),
            log.format_level_hook.clone(),
        );
        let view = machine.watch();
        let is_replay_finished = machine.replay_finished_flag();
        let must_restart = machine.watch_must_restart();
        let link = Arc::new(Link::new(
            lane,
            view.clone(),
            log.clone(),
            Arc::clone(&match_indexes),
        ));
        let network = Network(Arc::clone(&link));
        let raft = Raft::new(me.0, Arc::new(raft_config()), network, log.clone(), machine)
            .await
            .map_err(raft_stopped_error)?;
        is_replay_finished.store(true, Ordering::Relaxed);

        if let StartMode::Bootstrap(_) = mode
            && !raft.is_initialized().await.map_err(raft_stopped_error)?
        {
            raft.initialize(BTreeMap::from([(me.0, EmptyNode {})]))
                .await
                .map_err(raft_stopped_error)?;
        }

        let election_timer = Mutex::new(ElectionTimer::new(
            me,
            time::millis(CONTROL_LEASE),
            Uptime::now().as_millis(),
            random_u64(),
        ));
        let inner = Arc::new(Inner {
            me,
            raft,
            log,
            match_indexes,
            link,
            incoming_transfers: Mutex::default(),
            conflict_locks: std::array::from_fn(|_| tokio::sync::RwLock::default()),
            snapshot_writer,
            copy_writer: OnceLock::new(),
            view,
            election_timer,
            leader_contact: Mutex::default(),
            branch_ballot: tokio::sync::Mutex::default(),
            peer_histories: Mutex::default(),
            must_restart,
            vote_guard: Mutex::default(),
            down_since: Mutex::default(),
            proposal_permits: Arc::new(Semaphore::new(CONTROL_PROPOSALS_MAX)),
            fatal_error_handler,
            is_closing: AtomicBool::new(false),
        });

        // The process exits if the ticker fails, because without it this node would never stand for
        // election again.
        spawn_metered(tasks::track_vital(
            "campaigns",
            ticker::run(Arc::downgrade(&inner)),
            exit_after_task_failure,
        ));

        inner.wait_until_applied_if_sole_voter().await?;
        Ok((Self(inner), report))
    }

    /// From now on, maintains a [copy] of the control state beside the group's directory `dir`.
    pub fn maintain_state_copy(&self, dir: &Path, cluster: ClusterId) {
        self.0
            .copy_writer
            .get_or_init(|| copy::CopyWriter::new(dir, cluster))
            .write_if_due(&self.0.view.borrow());
    }

    /// Returns the holder of the callback that runs before a higher format level (the version of
    /// the cluster's data formats) is stored. Set the callback before any peer can reach the group.
    pub fn format_level_hook(&self) -> &FormatLevelHook {
        &self.0.log.format_level_hook
    }

    /// Subscribes to changes of the control state. The log position of the state never decreases
    /// while the process runs.
    pub fn watch(&self) -> watch::Receiver<StateView> {
        // A cloned receiver has seen only what the group's own receiver has: the initial state.
        // Mark the current state as seen, so that the subscriber wakes only for later changes.
        let mut changes = self.0.view.clone();
        changes.mark_unchanged();
        changes
    }

    /// How long ago this node was last in contact with a leader that holds a majority, or `None` if
    /// it never was. A contact counts only once this node has applied everything that was committed
    /// at that time.
    pub fn contact_age(&self) -> Option<Duration> {
        self.0.contact_age()
    }

    /// Returns the leader, if it is live. If this node is the leader, it counts as live only while
    /// a majority confirms its leadership.
    pub fn leader(&self) -> Option<NodeId> {
        let leader = self.0.leader()?;
        self.0.has_live_leader().then_some(NodeId(leader))
    }

    /// The ballot under which this node leads, and how long ago a majority confirmed that ballot.
    pub fn leadership(&self) -> Option<(Ballot, Duration)> {
        let ballot = self.0.leader_ballot()?;
        let now = time::mono();
        let confirmed_at =
            self.0
                .match_indexes
                .majority_confirmed_at(ballot, &self.0.members(), now)?;
        Some((ballot, now.saturating_duration_since(confirmed_at)))
    }

    /// The voters that this node knows of. During a membership change, these are the new voters.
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

    /// Whether a node is a voter. During a membership change, both the old and the new voters
    /// count.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.0
            .members()
            .voter_sets()
            .iter()
            .any(|voters| voters.contains(&node))
    }

    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// Requests the status of another node. Recovery uses this to find a reachable node with a
    /// longer log.
    pub async fn request_status(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Status, LaneError> {
        let Response::Status(status) = self.0.link.request_status(node, timeout).await? else {
            return Err(LaneError::NoAnswer);
        };
        Ok(*status)
    }

    /// Whether a caller that has been waiting since `started_at` for this node to catch up should
    /// wait past its timeout, because large entries are still arriving.
    pub fn should_extend_wait(&self, started_at: Instant) -> bool {
        self.0.should_extend_wait(started_at)
    }

    /// The throughput of the last large request to `node` in bytes per second, or `None` without a
    /// recent measurement.
    pub fn throughput(&self, node: NodeId) -> Option<u64> {
        self.0.link.throughput(node)
    }

    /// Reports a hint that the leader is gone, such as a reset connection. The hint lets an
    /// election start a little sooner.
    pub fn suspect_leader(&self) {
        self.0.election_timer().suspect_leader_failure();
    }
}

impl Inner {
    fn election_timer(&self) -> MutexGuard<'_, ElectionTimer> {
        self.election_timer.lock()
    }

    fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow().clone()
    }

    /// The leader according to this node's last vote, whether or not it is reachable.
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

    /// The index of the last applied entry plus one.
    fn next_index_to_apply(&self) -> u64 {
        self.view.borrow().next_index
    }

    /// This node's ballot, if it is the leader.
    fn leader_ballot(&self) -> Option<Ballot> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let is_leader = metrics.state == ServerState::Leader && metrics.vote.committed;
        is_leader.then(|| metrics.vote.into())
    }

    /// Waits until a sole voter has applied its whole log, all of which is committed. Any other
    /// node returns at once.
    async fn wait_until_applied_if_sole_voter(&self) -> Result<(), JournalError> {
        let read_members =
            |state: &OpenraftState| Members::from(state.membership_state.effective().membership());
        let members = self
            .raft
            .with_raft_state(read_members)
            .await
            .map_err(raft_stopped_error)?;
        if !members.is_sole_voter(self.me) {
            return Ok(());
        }

        let last_index = self.log.last_entry().map(|id| id.index);
        let has_applied_all = move |metrics: &Metrics| {
            metrics.state == ServerState::Leader
                && metrics.last_applied.map(|id| id.index) >= last_index
        };
        self.raft
            .wait(None)
            .metrics(has_applied_all, "a sole voter has its whole state")
            .await
            .map_err(raft_stopped_error)?;
        Ok(())
    }

    /// See [`Group::contact_age`].
    fn contact_age(&self) -> Option<Duration> {
        let now = time::mono();
        let confirmed_at = match self.leader_ballot() {
            Some(ballot) => self
                .match_indexes
                .majority_confirmed_at(ballot, &self.members(), now),
            None => {
                let mut contact = self.leader_contact.lock();
                let next_index = self.next_index_to_apply();
                if let Some((contact_at, _)) = contact
                    .unconfirmed
                    .take_if(|(_, required_index)| *required_index <= next_index)
                {
                    contact.confirmed_at = contact.confirmed_at.max(Some(contact_at));
                }
                contact.confirmed_at
            }
        };

        Some(now.saturating_duration_since(confirmed_at?))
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
        let last_entry = self.log.last_entry();
        let members = metrics.membership_config.membership().into();
        let leader = match metrics.current_leader {
            Some(leader) if self.has_live_leader() => Some(leader),
            Some(_) | None => None,
        };

        Status {
            role,
            term: metrics.current_term,
            last_entry,
            next_index: view.next_index,
            members,
            leader,
            contact_age_ms: self.contact_age().map(time::millis),
            generation: view.state.generation,
        }
    }

    fn should_extend_wait(&self, started_at: Instant) -> bool {
        started_at.elapsed() < CONTROL_CATCH_UP_MAX
            && self.leader_ballot().is_none()
            && self.incoming_transfers.lock().is_active()
    }

    /// Waits until this node has applied all entries before `next_index`, and returns false on
    /// timeout. The wait continues past the timeout while large entries are still arriving.
    async fn wait_until_applied(&self, next_index: u64, mut timeout: Duration) -> bool {
        let started_at = time::mono();
        let mut view = self.view.clone();

        loop {
            match tokio::time::timeout(timeout, view.wait_for(|view| view.next_index >= next_index))
                .await
            {
                Ok(result) => return result.is_ok(),
                Err(_elapsed) => timeout = CONTROL_HEARTBEAT_INTERVAL,
            }

            if !self.should_extend_wait(started_at) {
                return false;
            }
        }
    }

    /// Starts a snapshot if the log has grown enough, and rewrites the [copy] of the state if it is
    /// outdated.
    fn snapshot_if_due(self: &Arc<Self>) {
        if self.log.logged_bytes() >= cache_size::scaled_for_tests(CONTROL_SNAPSHOT_BYTES) {
            self.log.reset_logged_bytes();
            let group = Arc::clone(self);
            spawn("control snapshot", async move {
                group.raft.trigger().snapshot().await
            });

            // The snapshot lets Raft purge old entries, including those that would bring the old
            // copy up to date. So rewrite the copy too.
            if let Some(copy_writer) = self.copy_writer.get() {
                copy_writer.request_write();
            }
        }

        if let Some(copy_writer) = self.copy_writer.get() {
            copy_writer.write_if_due(&self.view.borrow());
        }
    }

    fn last_entry(&self) -> Option<EntryId> {
        self.log.last_entry()
    }

    fn close(&self) {
        self.stop();
        self.snapshot_writer.close();
        if let Some(copy_writer) = self.copy_writer.get() {
            let view = self.view.borrow().clone();
            copy_writer.close(&view);
        }
        self.log.close();
    }

    /// Signals openraft to shut down, without waiting.
    fn stop(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
        // The first poll sends the shutdown signal.
        let _shutdown = self.raft.shutdown().now_or_never();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
    }
}
