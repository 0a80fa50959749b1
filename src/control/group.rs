//! Runs this node's part of the Raft group, with openraft. The group replicates the cluster's
//! metadata, called the control state. A single node is a group of one voter from its first start,
//! so no migration is needed when other nodes join.
//!
//! This file opens the group and reports its status. `propose` submits commands, `ticker` runs
//! elections and periodic work, and `membership` changes the voters.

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
use crate::lane::{RaftClient, RaftTransport, TransportError};
use crate::level_mark::FormatLevelHook;
use crate::log::Log;
use crate::machine::{StateMachine, StateView};
use crate::match_index::ReplicationProgress;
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

/// The number of resource locks. The locks serialize commands that change the same resource, such
/// as a bucket. The hash of a resource selects its lock; a collision only causes a needless wait.
const RESOURCE_LOCK_COUNT: usize = 256;

/// A snapshot is triggered after this many bytes have been written to the Raft log.
const SNAPSHOT_TRIGGER_BYTES: u64 = 512 * 1024;
/// The number of log entries retained after a snapshot. They let a briefly absent node catch up
/// without receiving the whole state.
const LOG_ENTRIES_KEPT_AFTER_SNAPSHOT: u64 = 64;
/// The size of a snapshot chunk. At the lowest supported throughput, sending a chunk takes a fifth
/// of `SNAPSHOT_CHUNK_TIMEOUT`.
const SNAPSHOT_CHUNK_BYTES: usize = 64 * 1024;
/// The limit on pending commands per node. Further commands are rejected with HTTP 503.
const PENDING_PROPOSALS_MAX: usize = 256;
/// openraft's leader lease: how long a voter refuses votes after a message from the leader.
/// Pre-votes are refused for longer (`CONTROL_LEASE`), so a voter that grants a pre-vote can also
/// grant the vote.
const OPENRAFT_LEASE: Duration = Duration::from_millis(600);
/// How long a candidate waits for a vote, including the voter's disk sync. openraft requires this
/// timeout to be shorter than `OPENRAFT_LEASE`.
const VOTE_TIMEOUT: Duration = Duration::from_millis(590);
/// While large entries are still arriving, a wait for this node to catch up is extended to at most
/// this duration. At the lowest supported throughput, the largest command takes about half this
/// time to arrive.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(15);
/// The timeout for a snapshot chunk. For the last chunk, it includes installing the snapshot.
const SNAPSHOT_CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a starting node already belongs to a group, creates a new group, or joins a group.
#[derive(Debug, Clone, Copy)]
pub enum StartMode {
    /// The node is already a member, so a missing journal (the Raft log's files) is corruption.
    Existing,
    /// The node creates a group, and is its only voter.
    Bootstrap(recovery::JournalIdentity),
    /// The node waits for a leader to add it.
    Join(recovery::JournalIdentity),
}

/// This node's handle to the Raft group. Clones share the same state.
#[derive(Clone)]
pub struct Group(Arc<Inner>);

struct Inner {
    local_id: NodeId,
    raft: Raft<RaftTypes>,
    log: Log,
    match_indexes: Arc<ReplicationProgress>,
    client: Arc<RaftClient>,
    /// The fragments of large requests from peers.
    incoming_transfers: Mutex<IncomingTransfers>,
    snapshot_writer: Arc<SnapshotWriter>,
    /// Keeps a [copy] of the control state outside the Raft log's directory, for repairing a
    /// damaged log or snapshot. Set by [`Group::maintain_state_copy`].
    state_copy_writer: OnceLock<copy::CopyWriter>,
    /// The latest applied state, with its log position.
    state_view: watch::Receiver<StateView>,
    election_timer: Mutex<ElectionTimer>,
    leader_contact: Mutex<LeaderContact>,
    /// The ballot (term and leader) under which this process last committed `Command::BeginBranch`.
    /// Each new leader commits that command once, so that nodes can detect diverged logs (see
    /// [`divergence`]).
    divergence_marker_ballot: tokio::sync::Mutex<Option<Ballot>>,
    /// What this node knows about the Raft logs of its peers, for detecting diverged logs.
    peer_histories: Mutex<PeerHistories>,
    /// Becomes true once this node has stored a leader's snapshot from a diverged log. The node
    /// must then restart, to drop the data that belongs to its old log.
    must_restart: watch::Receiver<bool>,
    /// Keeps this node from voting while it may have lost earlier votes or entries.
    vote_guard: Mutex<VoteGuard>,
    /// For each member that is down, the time at which this node first saw it down.
    down_since: Mutex<BTreeMap<NodeId, Instant>>,
    /// Limits the pending commands to `PENDING_PROPOSALS_MAX`.
    proposal_permits: Arc<Semaphore>,
    /// The locks that serialize commands on the same resource. See [`Self::lock_resource`].
    resource_locks: [tokio::sync::RwLock<()>; RESOURCE_LOCK_COUNT],
    fatal_error_handler: FatalErrorHandler,
    is_closing: AtomicBool,
}

/// When this node was last in contact with a leader that had the support of a majority.
#[derive(Default)]
struct LeaderContact {
    /// The time of the latest confirmed contact. A contact is confirmed once this node has applied
    /// everything that the leader had committed at that time.
    confirmed_at: Option<Instant>,
    /// A newer contact that is not confirmed yet: its time, and the leader's commit index plus one.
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

/// Ends the process after the failure of a task that is essential to the group.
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
        election_timeout_min: millis(VOTE_TIMEOUT),
        election_timeout_max: millis(OPENRAFT_LEASE),
        // The `ticker` module starts elections itself, after a pre-vote.
        enable_elect: false,
        install_snapshot_timeout: millis(SNAPSHOT_CHUNK_TIMEOUT),
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES as u64,
        // `snapshot_if_due` triggers snapshots by the log's size in bytes, not by its entry count.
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
    /// Opens the Raft log in `dir` and starts Raft. A snapshot or record that does not decode is
    /// reported as corruption.
    ///
    /// If this node is the sole voter, it has applied its whole log when this returns. Any other
    /// node catches up from the leader later.
    pub async fn open(
        dir: &Path,
        local_id: NodeId,
        mode: StartMode,
        transport: Arc<dyn RaftTransport>,
        on_fatal_error: OnPoison,
    ) -> Result<(Self, RecoveryReport), JournalError> {
        let stored_snapshot = snapshot::read(dir)?;
        let fatal_error_handler = FatalErrorHandler(Arc::new(Mutex::new(Some(on_fatal_error))));
        let match_indexes = Arc::new(ReplicationProgress::new(local_id.0));

        // Open the log.
        let journal_identity = match mode {
            StartMode::Existing => None,
            StartMode::Bootstrap(journal_identity) | StartMode::Join(journal_identity) => {
                Some(journal_identity)
            }
        };
        let journal_error_handler = fatal_error_handler.clone();
        let on_fatal_error =
            Box::new(move |error: &JournalError| journal_error_handler.trigger(error));
        let (log, report) = Log::open(
            dir,
            journal_identity,
            stored_snapshot.last_entry,
            Arc::clone(&match_indexes),
            on_fatal_error,
        )?;

        // A former leader must win a new election before it leads again, unless it is the only
        // voter.
        let members = log
            .members()
            .unwrap_or_else(|| stored_snapshot.membership.members.clone());
        if !members.is_sole_voter(local_id) {
            log.resign_leadership();
        }

        // Start Raft, which replays the committed entries into the state machine.
        let snapshot_writer = Arc::new(SnapshotWriter::new(dir.join(snapshot::FILE_NAME)));
        let state_machine = StateMachine::new(
            stored_snapshot,
            Arc::clone(&snapshot_writer),
            Arc::clone(&match_indexes),
            log.format_level_hook.clone(),
        );
        let state_view = state_machine.watch();
        let is_replay_finished = state_machine.replay_finished_flag();
        let must_restart = state_machine.watch_must_restart();
        let client = Arc::new(RaftClient::new(
            transport,
            state_view.clone(),
            log.clone(),
            Arc::clone(&match_indexes),
        ));
        let network = Network(Arc::clone(&client));
        let raft = Raft::new(
            local_id.0,
            Arc::new(raft_config()),
            network,
            log.clone(),
            state_machine,
        )
        .await
        .map_err(raft_stopped_error)?;
        is_replay_finished.store(true, Ordering::Relaxed);

        if let StartMode::Bootstrap(_) = mode
            && !raft.is_initialized().await.map_err(raft_stopped_error)?
        {
            raft.initialize(BTreeMap::from([(local_id.0, EmptyNode {})]))
                .await
                .map_err(raft_stopped_error)?;
        }

        let election_timer = Mutex::new(ElectionTimer::new(
            local_id,
            time::millis(CONTROL_LEASE),
            Uptime::now().as_millis(),
            random_u64(),
        ));
        let inner = Arc::new(Inner {
            local_id,
            raft,
            log,
            match_indexes,
            client,
            incoming_transfers: Mutex::default(),
            resource_locks: std::array::from_fn(|_| tokio::sync::RwLock::default()),
            snapshot_writer,
            state_copy_writer: OnceLock::new(),
            state_view,
            election_timer,
            leader_contact: Mutex::default(),
            divergence_marker_ballot: tokio::sync::Mutex::default(),
            peer_histories: Mutex::default(),
            must_restart,
            vote_guard: Mutex::default(),
            down_since: Mutex::default(),
            proposal_permits: Arc::new(Semaphore::new(PENDING_PROPOSALS_MAX)),
            fatal_error_handler,
            is_closing: AtomicBool::new(false),
        });

        // The process exits if the ticker fails. Without the ticker, this node would never start an
        // election again.
        spawn_metered(tasks::track_vital(
            "campaigns",
            ticker::run(Arc::downgrade(&inner)),
            exit_after_task_failure,
        ));

        inner.wait_until_applied_if_sole_voter().await?;
        Ok((Self(inner), report))
    }

    /// Starts to maintain a [copy] of the control state, next to the Raft log's directory `dir`.
    pub fn maintain_state_copy(&self, dir: &Path, cluster: ClusterId) {
        self.0
            .state_copy_writer
            .get_or_init(|| copy::CopyWriter::new(dir, cluster))
            .write_if_due(&self.0.state_view.borrow());
    }

    /// Returns the hook that runs before a higher format level (version of the cluster's data
    /// formats) is stored. Set the hook's callback before any peer can reach this node.
    pub fn format_level_hook(&self) -> &FormatLevelHook {
        &self.0.log.format_level_hook
    }

    /// Subscribes to changes of the control state. The log position of the state never decreases
    /// while the process runs.
    pub fn watch(&self) -> watch::Receiver<StateView> {
        // Without `mark_unchanged`, the clone would report a change at once, because `state_view`
        // has seen only the initial state.
        let mut receiver = self.0.state_view.clone();
        receiver.mark_unchanged();
        receiver
    }

    /// How long ago this node was last in contact with a leader that had the support of a majority.
    /// `None` if it never was. A contact counts only once this node has applied everything that was
    /// committed at the time of the contact.
    pub fn contact_age(&self) -> Option<Duration> {
        self.0.contact_age()
    }

    /// Returns the leader, if it is live. A remote leader is live if this node has heard from it
    /// recently. If this node is the leader, it is live while a majority confirms its leadership
    /// and its disk is not stalled.
    pub fn leader(&self) -> Option<NodeId> {
        let leader = self.0.leader()?;
        self.0.has_live_leader().then_some(NodeId(leader))
    }

    /// If this node is the leader, returns its ballot and how long ago a majority last confirmed
    /// its leadership.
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

    /// Requests the status of another node. A node that may have lost data uses this to learn its
    /// peers' terms and last entries.
    pub async fn request_status(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Status, TransportError> {
        let Response::Status(status) = self.0.client.request_status(node, timeout).await? else {
            return Err(TransportError::NoResponse);
        };
        Ok(*status)
    }

    /// Whether a wait for this node to catch up should continue past its timeout. True while this
    /// node is not the leader and large entries are still arriving, until `CATCH_UP_WAIT_MAX` after
    /// `started_at`, the start of the wait.
    pub fn should_extend_wait(&self, started_at: Instant) -> bool {
        self.0.should_extend_wait(started_at)
    }

    /// The throughput of the last large request to `node` in bytes per second, or `None` without a
    /// recent measurement.
    pub fn throughput(&self, node: NodeId) -> Option<u64> {
        self.0.client.throughput(node)
    }

    /// Reports a sign that the leader has failed, such as a reset connection. An election can then
    /// start a little sooner.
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

    /// The current leader as far as this node knows, whether or not it is reachable.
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
        self.state_view.borrow().applied_end_index
    }

    /// This node's ballot, if it is the leader.
    fn leader_ballot(&self) -> Option<Ballot> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let is_leader = metrics.state == ServerState::Leader && metrics.vote.committed;
        is_leader.then(|| metrics.vote.into())
    }

    /// If this node is the sole voter, waits until it has applied its whole log. Such a node needs
    /// no peers to commit its entries. Any other node returns at once.
    async fn wait_until_applied_if_sole_voter(&self) -> Result<(), JournalError> {
        let read_members =
            |state: &OpenraftState| Members::from(state.membership_state.effective().membership());
        let members = self
            .raft
            .with_raft_state(read_members)
            .await
            .map_err(raft_stopped_error)?;
        if !members.is_sole_voter(self.local_id) {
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
                let applied_end_index = self.next_index_to_apply();
                if let Some((contact_at, _)) = contact
                    .unconfirmed
                    .take_if(|(_, required_index)| *required_index <= applied_end_index)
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

        let view = self.state_view.borrow().clone();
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
            next_index: view.applied_end_index,
            members,
            leader,
            contact_age_ms: self.contact_age().map(time::millis),
            generation: view.state.generation,
        }
    }

    fn should_extend_wait(&self, started_at: Instant) -> bool {
        started_at.elapsed() < CATCH_UP_WAIT_MAX
            && self.leader_ballot().is_none()
            && self.incoming_transfers.lock().is_active()
    }

    /// Waits until this node has applied all entries before `end_index`, and returns false on
    /// timeout. The wait continues past the timeout while large entries are still arriving.
    async fn wait_until_applied(&self, end_index: u64, mut timeout: Duration) -> bool {
        let started_at = time::mono();
        let mut view_receiver = self.state_view.clone();

        loop {
            match tokio::time::timeout(
                timeout,
                view_receiver.wait_for(|view| view.applied_end_index >= end_index),
            )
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
        if self.log.bytes_since_snapshot() >= cache_size::scaled_for_tests(SNAPSHOT_TRIGGER_BYTES) {
            self.log.reset_bytes_since_snapshot();
            let group = Arc::clone(self);
            spawn("control snapshot", async move {
                group.raft.trigger().snapshot().await
            });

            // Rewrite the state copy too. Raft purges old entries after the snapshot, and a repair
            // could not bring an older copy up to date without them.
            if let Some(state_copy_writer) = self.state_copy_writer.get() {
                state_copy_writer.request_write();
            }
        }

        if let Some(state_copy_writer) = self.state_copy_writer.get() {
            state_copy_writer.write_if_due(&self.state_view.borrow());
        }
    }

    fn last_entry(&self) -> Option<EntryId> {
        self.log.last_entry()
    }

    fn close(&self) {
        self.stop();
        self.snapshot_writer.close();
        if let Some(state_copy_writer) = self.state_copy_writer.get() {
            let view = self.state_view.borrow().clone();
            state_copy_writer.close(&view);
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
