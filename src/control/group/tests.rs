//! A test harness that runs several Raft nodes in one process. The nodes store their logs in real
//! journals (write-ahead logs). They communicate over a simulated network, in which a test can cut
//! links and disconnect nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;

use super::{Group, StartMode};
use crate::consensus::{Consensus, ProposeError};
use crate::lane::{CallFuture, NoPeers, RaftTransport, TransportError};
use crate::message::{Request, Response, ResponseFrame};
use crate::recover;
use crate::task::spawn;
use crate::types::{Ballot, LogEntry};
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::time;
use ringfort_proto::access::audit::Attribution;
use ringfort_proto::access::rights::Rights;
use ringfort_proto::access::scope::Scope;
use ringfort_proto::applied::Applied;
use ringfort_proto::cluster::durability::VoteGuard;
use ringfort_proto::control;
use ringfort_proto::control::recovery::Recovery;
use ringfort_proto::control::voters::Candidate;
use ringfort_proto::control::{Command, Session, State, Token, User};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::FormatLevel;
use ringfort_store::journal::recovery;
use ringfort_store::journal::writer::OnPoison;

// A group of a single node.
mod alone;
mod faults;
mod forks;
mod formats;
// A group that grows from one node to several.
mod growth;
// A voter that has lost its votes and acknowledged entries.
mod pledges;
mod repairs;
// A node behind a slow link.
mod slow_line;

/// The timeout of every wait. It is generous even for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The current faults of the simulated network.
#[derive(Default)]
struct NetworkFaults {
    cut_links: BTreeSet<(u64, u64)>,
    disconnected_nodes: BTreeSet<u64>,
    /// The id of the node behind the slow link, and the time at which the link becomes free in each
    /// direction: `[to the node, from the node]`.
    slow_link: Option<(u64, [Instant; 2])>,
}

#[derive(Default)]
struct SimulatedNetwork {
    nodes: Mutex<BTreeMap<u64, Group>>,
    faults: Mutex<NetworkFaults>,
}

impl SimulatedNetwork {
    fn can_deliver(&self, from: u64, to: u64) -> bool {
        let faults = self.faults.lock();
        !faults.cut_links.contains(&(from, to))
            && !faults.disconnected_nodes.contains(&from)
            && !faults.disconnected_nodes.contains(&to)
    }

    /// The arrival time of a message that is sent now, or `None` if it is not delayed. The slow
    /// link has 1 Mbit/s, a round trip of 300 ms and an unbounded queue.
    fn arrival_time(&self, from: u64, to: u64, message_len: usize) -> Option<Instant> {
        let mut faults = self.faults.lock();
        let (node, busy_until) = faults
            .slow_link
            .as_mut()
            .filter(|(node, _)| [from, to].contains(node))?;
        let busy_until = &mut busy_until[usize::from(from == *node)];
        *busy_until = time::mono().max(*busy_until) + Duration::from_micros(8 * message_len as u64);
        Some(*busy_until + Duration::from_millis(150))
    }

    async fn wait_for_arrival(&self, from: u64, to: u64, message_len: usize) {
        if let Some(arrival_time) = self.arrival_time(from, to, message_len) {
            tokio::time::sleep_until(arrival_time.into()).await;
        }
    }

    fn node(&self, id: u64) -> Option<Group> {
        self.nodes.lock().get(&id).cloned()
    }
}

struct SimulatedTransport {
    local_id: u64,
    net: Arc<SimulatedNetwork>,
}

impl RaftTransport for SimulatedTransport {
    fn call(&self, to: NodeId, body: Vec<u8>, _timeout: Duration) -> CallFuture<'_> {
        Box::pin(async move {
            if !self.net.can_deliver(self.local_id, to.0) {
                // The request is lost, so the caller waits until its timeout.
                std::future::pending::<()>().await;
            }
            let Some(group) = self.net.node(to.0) else {
                return Err(TransportError::NotSent);
            };
            let from = NodeId(self.local_id);
            // Handle the request in its own task. Like a real peer, the task continues if the
            // caller stops waiting.
            let net = Arc::clone(&self.net);
            let exchange = async move {
                net.wait_for_arrival(from.0, to.0, body.len()).await;
                let response = group.handle_request(from, body).await;
                net.wait_for_arrival(to.0, from.0, response.len()).await;
                response
            };
            let response = spawn("control command", exchange).await.unwrap();
            if !self.net.can_deliver(to.0, self.local_id) {
                std::future::pending::<()>().await;
            }
            Ok(response)
        })
    }
}

/// A test cluster, whose node ids count from 1.
#[derive(Default)]
struct Cluster {
    net: Arc<SimulatedNetwork>,
    dirs: BTreeMap<u64, TempDir>,
}

fn journal_identity(node: u64) -> recovery::JournalIdentity {
    recovery::JournalIdentity {
        cluster: ClusterId(5),
        node: NodeId(node),
        generation: 0,
        journal_id: node,
    }
}

fn put_bucket(name: impl Into<String>) -> Command {
    Command::PutBucket {
        name: name.into(),
        definition: Definition::default(),
    }
}

fn bootstrap_command() -> Command {
    Command::Bootstrap(control::ClusterIdentity {
        cluster: ClusterId(5),
        first_node: NodeId(1),
        created_ms: 0,
        context_secret: [1; 32],
    })
}

fn recovery_params(generation: u64, lost_nodes: &[u64]) -> Recovery {
    let author = Attribution::local("local owner", 7);
    Recovery {
        generation,
        lost_voters: lost_nodes.iter().copied().map(NodeId).collect(),
        author,
    }
}

/// A large command that sets many CSV columns on bucket `a`. Commands with different values of
/// `round` overwrite each other's columns, so a series of them grows the log but not the state.
fn set_many_columns(round: u32) -> Command {
    let columns = (0..1500)
        .map(|i| format!("column {round} {i:040}"))
        .collect();
    Command::SetColumns {
        bucket: "a".into(),
        columns,
    }
}

fn remove_bucket(name: &str) -> Command {
    Command::RemoveBucket { name: name.into() }
}

fn add_token() -> Command {
    Command::AddToken(Token {
        name: "t".into(),
        hash: [2; 32],
        rights: Rights::default(),
        created_ms: 1,
        expires_ms: None,
    })
}

fn put_admin() -> Command {
    let user = User {
        password_hash: "x".into(),
        scopes: vec![Scope::Admin],
        created_ms: 1,
    };
    let name = "ann".into();
    Command::PutUser { name, user }
}

fn session() -> Session {
    Session {
        user: "ann".into(),
        created_ms: 1,
        expires_ms: 2,
    }
}

fn add_session() -> Command {
    Command::AddSession {
        key: [4; 32],
        session: session(),
    }
}

/// The ballot of `node` after it has won the election for `term`.
fn leader_ballot(term: u64, node: u64) -> Ballot {
    Ballot {
        term,
        node,
        is_committed: true,
    }
}

fn append_request(ballot: Ballot, entries: Vec<LogEntry>) -> Request {
    Request::Append {
        ballot,
        previous_entry: None,
        entries,
        last_committed: None,
    }
}

/// Sends `request` to `group` as if from the node `from`, with the group's current generation.
async fn send_request(group: &Group, from: u64, request: Request) -> Response {
    let body = request.encode(group.state().generation);
    let response = group.handle_request(NodeId(from), body).await;
    ResponseFrame::decode(&response).unwrap().response
}

/// Opens node 1 without peers. The node creates a new group, unless `dir` already holds a group.
async fn open_with_error_callback(dir: &Path, on_fatal_error: OnPoison) -> Group {
    let mode = StartMode::Bootstrap(journal_identity(1));
    let open_result = Group::open(dir, NodeId(1), mode, Arc::new(NoPeers), on_fatal_error).await;
    open_result.unwrap().0
}

async fn open_single_node(dir: &Path) -> Group {
    open_with_error_callback(dir, Box::new(|error: &_| panic!("{error}"))).await
}

/// Repairs the damaged Raft files of node 1, assuming that the node stores no user data. Returns a
/// description of each loss. The damaged files are moved to `quarantine_dir`.
fn repair_with_data_loss(dir: &Path, quarantine_dir: &Path) -> Vec<String> {
    let identity = journal_identity(1);
    recover::repair_accepting_loss(dir, quarantine_dir, NodeId(1), identity, &|| {
        Ok(Default::default())
    })
    .unwrap()
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        // Skip temporary `.new` files. The journal may still be preparing its next segment in such
        // a file.
        if file
            .path()
            .extension()
            .is_none_or(|extension| extension != "new")
        {
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

/// Polls `probe` until it returns a value. Panics with `description` after `TIMEOUT`.
async fn eventually<T>(description: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = time::mono() + TIMEOUT;
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(time::mono() < deadline, "never: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

impl Cluster {
    /// Starts a single node, and commits `Command::Bootstrap`, which initializes the cluster.
    async fn single_node() -> Self {
        let mut cluster = Self::default();
        let group = cluster
            .start(1, StartMode::Bootstrap(journal_identity(1)))
            .await;
        group.propose(bootstrap_command()).await.unwrap();
        cluster
    }

    /// Starts a cluster of `node_count` nodes.
    async fn with_nodes(node_count: u64) -> Self {
        let mut cluster = Self::single_node().await;
        for node in 2..=node_count {
            cluster.join(node).await;
        }
        cluster
            .reconcile_members(&(1..=node_count).collect::<Vec<_>>())
            .await;
        cluster
    }

    fn dir(&self, node: u64) -> PathBuf {
        self.dirs[&node].path().join("control")
    }

    async fn start(&mut self, node: u64, mode: StartMode) -> Group {
        self.start_with_vote_guard(node, mode, VoteGuard::Unrestricted)
            .await
    }

    async fn join(&mut self, node: u64) -> Group {
        let mode = StartMode::Join(journal_identity(node));
        self.start(node, mode).await
    }

    async fn start_with_vote_guard(
        &mut self,
        node: u64,
        mode: StartMode,
        vote_guard: VoteGuard,
    ) -> Group {
        if let std::collections::btree_map::Entry::Vacant(vacant_entry) = self.dirs.entry(node) {
            let dir = vacant_entry.insert(tempfile::tempdir().unwrap());
            std::fs::create_dir(dir.path().join("control")).unwrap();
        }
        let transport = Arc::new(SimulatedTransport {
            local_id: node,
            net: Arc::clone(&self.net),
        });
        let on_fatal_error = Box::new(move |error: &_| panic!("node {node}: {error}"));
        let (group, _) = Group::open(
            &self.dir(node),
            NodeId(node),
            mode,
            transport,
            on_fatal_error,
        )
        .await
        .unwrap();
        group.set_vote_guard(vote_guard);
        self.net.nodes.lock().insert(node, group.clone());
        group
    }

    fn node(&self, node: u64) -> Group {
        self.net.node(node).unwrap()
    }

    async fn commit(&self, node: u64, command: Command) {
        self.node(node).propose(command).await.unwrap();
    }

    fn running_nodes(&self) -> Vec<Group> {
        self.net.nodes.lock().values().cloned().collect()
    }

    /// Simulates a killed process: the next start finds everything that was written, but no record
    /// of a clean shutdown.
    async fn kill(&mut self, node: u64) {
        let group = self.net.nodes.lock().remove(&node).unwrap();
        group.0.stop();
        group.0.raft.shutdown().await.unwrap();
        group.0.snapshot_writer.close();
        let control_dir = self.dir(node);
        let crash_image = self.dirs[&node].path().join("copy");
        copy_files(&control_dir, &crash_image);
        group.0.log.close();
        std::fs::remove_dir_all(&control_dir).unwrap();
        std::fs::rename(crash_image, control_dir).unwrap();
    }

    async fn restart(&mut self, node: u64) -> Group {
        self.kill(node).await;
        self.start(node, StartMode::Existing).await
    }

    /// Waits until all running nodes agree on a leader, and returns its id.
    async fn wait_for_leader(&self) -> u64 {
        let groups: Vec<_> = self.running_nodes();
        eventually("a leader", || agreed_leader(&groups)).await
    }

    /// Makes `nodes` the Raft members, and waits until the running ones see the new membership.
    /// Three nodes become voters, or one if there are fewer than three. The rest become learners.
    async fn reconcile_members(&self, nodes: &[u64]) {
        let (members, live_nodes) = reconcile_arguments(nodes);
        let voter_count = if nodes.len() < 3 { 1 } else { 3 };
        let deadline = time::mono() + TIMEOUT;
        loop {
            for group in self.running_nodes() {
                let _result = group.reconcile_membership(&members, &live_nodes).await;
            }
            let has_final_membership = |group: &Group| {
                let raft_members = group.status().members;
                let member_count = raft_members
                    .voters
                    .iter()
                    .flatten()
                    .chain(&raft_members.learners)
                    .count();
                raft_members.voters.len() == 1
                    && raft_members.voters[0].len() == voter_count
                    && member_count == nodes.len()
            };
            let running_groups: Vec<_> = nodes
                .iter()
                .filter_map(|node| self.net.node(*node))
                .collect();
            if running_groups.iter().all(has_final_membership) {
                return;
            }
            assert!(
                time::mono() < deadline,
                "never seated: {:?}",
                self.running_nodes()
                    .iter()
                    .map(Group::status)
                    .collect::<Vec<_>>()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn cut_link(&self, from: u64, to: u64) {
        self.net.faults.lock().cut_links.insert((from, to));
    }

    fn isolate(&self, node: u64) {
        for other_node in self
            .dirs
            .keys()
            .copied()
            .filter(|other_node| *other_node != node)
        {
            self.cut_link(node, other_node);
            self.cut_link(other_node, node);
        }
    }

    /// Drops all messages to and from `node`. The node keeps running.
    fn drop_all_traffic_of(&self, node: u64) {
        self.net.faults.lock().disconnected_nodes.insert(node);
    }

    fn slow_down_link(&self, node: u64) {
        self.net.faults.lock().slow_link = Some((node, [time::mono(); 2]));
    }

    async fn raise_format_level(&self) {
        let format = FormatLevel::NEWEST.to_stored().unwrap();
        self.commit(1, Command::RaiseFormatLevel(format)).await;
    }

    fn heal_network(&self) {
        *self.net.faults.lock() = NetworkFaults::default();
    }

    /// Waits until all running nodes have applied the same entries, and returns their common state.
    async fn converged_state(&self) -> Arc<State> {
        let groups = self.running_nodes();
        eventually("one state", || {
            let views: Vec<_> = groups
                .iter()
                .map(|group| group.watch().borrow().clone())
                .collect();
            let last_entries = groups
                .iter()
                .map(|group| group.0.last_entry())
                .collect::<BTreeSet<_>>();
            let are_in_sync = views
                .windows(2)
                .all(|pair| pair[0].applied_end_index == pair[1].applied_end_index)
                && last_entries.len() == 1;
            let is_fully_applied = last_entries
                .first()
                .copied()
                .flatten()
                .map(|id| id.index + 1)
                == Some(views[0].applied_end_index);
            (are_in_sync && is_fully_applied && agreed_leader(&groups).is_some())
                .then(|| Arc::clone(&views[0].state))
        })
        .await;
        let states: Vec<_> = groups.iter().map(|group| group.state()).collect();
        assert!(
            states.windows(2).all(|pair| pair[0] == pair[1]),
            "they differ"
        );
        Arc::clone(&states[0])
    }

    fn close(&self) {
        for group in self.running_nodes() {
            group.close();
        }
    }
}

/// The arguments of `Group::reconcile_membership` for a cluster whose members are `nodes`, all of
/// them live.
fn reconcile_arguments(nodes: &[u64]) -> (BTreeMap<NodeId, Candidate>, BTreeSet<NodeId>) {
    let ids = nodes.iter().copied().map(NodeId);
    (
        ids.clone()
            .map(|node| (node, Candidate::default()))
            .collect(),
        ids.collect(),
    )
}

fn agreed_leader(groups: &[Group]) -> Option<u64> {
    let leaders: BTreeSet<_> = groups.iter().map(Group::leader).collect();
    let leader = leaders
        .first()
        .copied()
        .flatten()
        .filter(|_| leaders.len() == 1)?;
    let is_leader = |group: &Group| group.0.local_id == leader && group.0.leader_ballot().is_some();
    groups.iter().any(is_leader).then_some(leader.0)
}

fn bucket_names(state: &State) -> Vec<&str> {
    state.buckets.keys().map(String::as_str).collect()
}

fn is_unavailable(outcome: &Result<Applied, ProposeError>) -> bool {
    matches!(outcome, Err(ProposeError::Unavailable { .. }))
}
