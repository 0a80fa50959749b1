//! Several groups in one process, with real journals, over lanes that tests cut and freeze.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;

use super::{Group, StartMode};
use crate::consensus::{Consensus, ProposeError};
use crate::lane::{Call, LaneError, NoPeers, RaftLane};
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
use ringfort_proto::level::Level;
use ringfort_store::journal::recovery;
use ringfort_store::journal::writer::OnPoison;

mod alone;
mod faults;
mod forks;
mod formats;
mod growth;
mod pledges;
mod repairs;
mod slow_line;

/// Far above what anything here takes on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the lanes do now.
#[derive(Default)]
struct Weather {
    cut: BTreeSet<(u64, u64)>,
    frozen: BTreeSet<u64>,
    /// The node behind the slow line, and until when the line is busy towards it and from it.
    slow: Option<(u64, [Instant; 2])>,
}

#[derive(Default)]
struct Net {
    nodes: Mutex<BTreeMap<u64, Group>>,
    weather: Mutex<Weather>,
}

impl Net {
    fn passes(&self, from: u64, to: u64) -> bool {
        let weather = self.weather.lock();
        !weather.cut.contains(&(from, to))
            && !weather.frozen.contains(&from)
            && !weather.frozen.contains(&to)
    }

    /// When a message that is sent now arrives. The slow line has 1 Mbit/s, a round trip of 300 ms
    /// and an endless queue.
    fn arrival(&self, from: u64, to: u64, bytes: usize) -> Option<Instant> {
        let mut weather = self.weather.lock();
        let (node, busy_until) = weather
            .slow
            .as_mut()
            .filter(|(node, _)| [from, to].contains(node))?;
        let busy_until = &mut busy_until[usize::from(from == *node)];
        *busy_until = time::mono().max(*busy_until) + Duration::from_micros(8 * bytes as u64);
        Some(*busy_until + Duration::from_millis(150))
    }

    async fn carry(&self, from: u64, to: u64, bytes: usize) {
        if let Some(arrival) = self.arrival(from, to, bytes) {
            tokio::time::sleep_until(arrival.into()).await;
        }
    }

    fn node(&self, id: u64) -> Option<Group> {
        self.nodes.lock().get(&id).cloned()
    }
}

struct Lane {
    me: u64,
    net: Arc<Net>,
}

impl RaftLane for Lane {
    fn call(&self, to: NodeId, body: Vec<u8>, _within: Duration) -> Call<'_> {
        Box::pin(async move {
            if !self.net.passes(self.me, to.0) {
                // Lost: whoever asked waits in vain.
                std::future::pending::<()>().await;
            }
            let Some(group) = self.net.node(to.0) else {
                return Err(LaneError::NotSent);
            };
            let from = NodeId(self.me);
            // In the other process: it goes on also where nobody waits for it.
            let net = Arc::clone(&self.net);
            let exchange = async move {
                net.carry(from.0, to.0, body.len()).await;
                let answer = group.handle(from, body).await;
                net.carry(to.0, from.0, answer.len()).await;
                answer
            };
            let answer = spawn("control command", exchange).await.unwrap();
            if !self.net.passes(to.0, self.me) {
                std::future::pending::<()>().await;
            }
            Ok(answer)
        })
    }
}

/// Nodes 1, 2, ... with their directories.
#[derive(Default)]
struct Cluster {
    net: Arc<Net>,
    dirs: BTreeMap<u64, TempDir>,
}

fn cluster_identity(node: u64) -> recovery::JournalIdentity {
    recovery::JournalIdentity {
        cluster: ClusterId(5),
        node: NodeId(node),
        generation: 0,
        tag: node,
    }
}

fn put(name: impl Into<String>) -> Command {
    Command::PutBucket {
        name: name.into(),
        definition: Definition::default(),
    }
}

fn begin() -> Command {
    Command::Begin(control::ClusterIdentity {
        cluster: ClusterId(5),
        node: NodeId(1),
        at_ms: 0,
        context_secret: [1; 32],
    })
}

fn recovery(generation: u64, lost: &[u64]) -> Recovery {
    let by = Attribution::local("local owner", 7);
    Recovery {
        generation,
        lost: lost.iter().copied().map(NodeId).collect(),
        by,
    }
}

/// Enough for a snapshot, in one command of which nothing but its own bytes is left.
fn many_columns(round: u32) -> Command {
    let columns = (0..1500)
        .map(|i| format!("column {round} {i:040}"))
        .collect();
    Command::SetColumns {
        bucket: "a".into(),
        columns,
    }
}

fn remove(name: &str) -> Command {
    Command::RemoveBucket { name: name.into() }
}

fn add_token() -> Command {
    Command::AddToken(Token {
        name: "t".into(),
        hash: [2; 32],
        rights: Rights::default(),
        made_ms: 1,
        expires_ms: None,
    })
}

fn put_admin() -> Command {
    let user = User {
        password_hash: "x".into(),
        scopes: vec![Scope::Admin],
        made_ms: 1,
    };
    let name = "ann".into();
    Command::PutUser { name, user }
}

fn session() -> Session {
    Session {
        user: "ann".into(),
        made_ms: 1,
        expires_ms: 2,
    }
}

fn add_session() -> Command {
    Command::AddSession {
        key: [4; 32],
        session: session(),
    }
}

fn leader_ballot(term: u64, node: u64) -> Ballot {
    Ballot {
        term,
        node,
        committed: true,
    }
}

fn append(ballot: Ballot, lines: Vec<LogEntry>) -> Request {
    Request::Append {
        ballot,
        before: None,
        lines,
        committed: None,
    }
}

/// Gives a group a request of its own generation from a peer.
async fn ask(group: &Group, from: u64, request: Request) -> Response {
    let body = request.seal(group.state().generation);
    let response = group.handle(NodeId(from), body).await;
    ResponseFrame::unseal(&response).unwrap().answer
}

/// Opens node 1 without peers. It founds a group, unless `dir` has one.
async fn open_with(dir: &Path, on_poison: OnPoison) -> Group {
    let mode = StartMode::Found(cluster_identity(1));
    let opened = Group::open(dir, NodeId(1), mode, Arc::new(NoPeers), on_poison).await;
    opened.unwrap().0
}

async fn open(dir: &Path) -> Group {
    open_with(dir, Box::new(|error: &_| panic!("{error}"))).await
}

/// Repairs node 1, whose data shows nothing about lost entries.
fn accept_loss(dir: &Path, aside: &Path) -> Vec<String> {
    let identity = cluster_identity(1);
    recover::accept_loss(dir, aside, NodeId(1), identity, &|| Ok(Default::default())).unwrap()
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        // The journal may still be preparing its next segment.
        if file
            .path()
            .extension()
            .is_none_or(|extension| extension != "new")
        {
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

/// Waits for a value.
async fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = time::mono() + TIMEOUT;
    loop {
        if let Some(value) = probe() {
            return value;
        }
        assert!(time::mono() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

impl Cluster {
    /// One node alone, with its first command.
    async fn of_one() -> Self {
        let mut cluster = Self::default();
        let group = cluster
            .start(1, StartMode::Found(cluster_identity(1)))
            .await;
        group.propose(begin()).await.unwrap();
        cluster
    }

    /// This many voters.
    async fn of(nodes: u64) -> Self {
        let mut cluster = Self::of_one().await;
        for node in 2..=nodes {
            cluster.join(node).await;
        }
        cluster.set_members(&(1..=nodes).collect::<Vec<_>>()).await;
        cluster
    }

    fn dir(&self, node: u64) -> PathBuf {
        self.dirs[&node].path().join("control")
    }

    async fn start(&mut self, node: u64, mode: StartMode) -> Group {
        self.start_with(node, mode, VoteGuard::Kept).await
    }

    async fn join(&mut self, node: u64) -> Group {
        let mode = StartMode::Join(cluster_identity(node));
        self.start(node, mode).await
    }

    async fn start_with(&mut self, node: u64, mode: StartMode, vote_guard: VoteGuard) -> Group {
        if let std::collections::btree_map::Entry::Vacant(place) = self.dirs.entry(node) {
            let dir = place.insert(tempfile::tempdir().unwrap());
            std::fs::create_dir(dir.path().join("control")).unwrap();
        }
        let lane = Arc::new(Lane {
            me: node,
            net: Arc::clone(&self.net),
        });
        let on_poison = Box::new(move |error: &_| panic!("node {node}: {error}"));
        let (group, _) = Group::open(&self.dir(node), NodeId(node), mode, lane, on_poison)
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

    fn all(&self) -> Vec<Group> {
        self.net.nodes.lock().values().cloned().collect()
    }

    /// As a process that is killed: its journal is not closed. What it had written is there for the
    /// next life.
    async fn kill(&mut self, node: u64) {
        let group = self.net.nodes.lock().remove(&node).unwrap();
        group.0.stop();
        group.0.raft.shutdown().await.unwrap();
        group.0.writer.close();
        let old = self.dir(node);
        let copy = self.dirs[&node].path().join("copy");
        copy_files(&old, &copy);
        group.0.log.close();
        std::fs::remove_dir_all(&old).unwrap();
        std::fs::rename(copy, old).unwrap();
    }

    async fn restart(&mut self, node: u64) -> Group {
        self.kill(node).await;
        self.start(node, StartMode::Known).await
    }

    /// The one that all who run take for the leader.
    async fn leader(&self) -> u64 {
        let among: Vec<_> = self.all();
        eventually("a leader", || agreed(&among)).await
    }

    /// Makes the leader arrange the group until nothing is left to do.
    async fn set_members(&self, nodes: &[u64]) {
        let (members, live) = candidates(nodes);
        let voters = if nodes.len() < 3 { 1 } else { 3 };
        let deadline = time::mono() + TIMEOUT;
        loop {
            for group in self.all() {
                let _later = group.reconcile(&members, &live).await;
            }
            let membership = |group: &Group| {
                let status = group.status().members;
                let named = status
                    .voters
                    .iter()
                    .flatten()
                    .chain(&status.learners)
                    .count();
                status.voters.len() == 1 && status.voters[0].len() == voters && named == nodes.len()
            };
            let running: Vec<_> = nodes
                .iter()
                .filter_map(|node| self.net.node(*node))
                .collect();
            if running.iter().all(membership) {
                return;
            }
            assert!(
                time::mono() < deadline,
                "never seated: {:?}",
                self.all().iter().map(Group::status).collect::<Vec<_>>()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn cut(&self, from: u64, to: u64) {
        self.net.weather.lock().cut.insert((from, to));
    }

    fn isolate(&self, node: u64) {
        for other in self.dirs.keys().copied().filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    fn freeze(&self, node: u64) {
        self.net.weather.lock().frozen.insert(node);
    }

    fn slow_down(&self, node: u64) {
        self.net.weather.lock().slow = Some((node, [time::mono(); 2]));
    }

    async fn raise_level(&self) {
        let format = Level::NEWEST.format().unwrap();
        self.commit(1, Command::RaiseLevel(format)).await;
    }

    fn heal(&self) {
        *self.net.weather.lock() = Weather::default();
    }

    /// The state that all who run come to.
    async fn agree(&self) -> Arc<State> {
        let among = self.all();
        eventually("one state", || {
            let views: Vec<_> = among
                .iter()
                .map(|group| group.watch().borrow().clone())
                .collect();
            let last = among
                .iter()
                .map(|group| group.0.last())
                .collect::<BTreeSet<_>>();
            let same = views.windows(2).all(|two| two[0].next == two[1].next) && last.len() == 1;
            let whole =
                last.first().copied().flatten().map(|id| id.index + 1) == Some(views[0].next);
            (same && whole && agreed(&among).is_some()).then(|| Arc::clone(&views[0].state))
        })
        .await;
        let states: Vec<_> = among.iter().map(|group| group.state()).collect();
        assert!(states.windows(2).all(|two| two[0] == two[1]), "they differ");
        Arc::clone(&states[0])
    }

    fn close(&self) {
        for group in self.all() {
            group.close();
        }
    }
}

/// These nodes as members, and as those that are up.
fn candidates(nodes: &[u64]) -> (BTreeMap<NodeId, Candidate>, BTreeSet<NodeId>) {
    let ids = nodes.iter().copied().map(NodeId);
    (
        ids.clone()
            .map(|node| (node, Candidate::default()))
            .collect(),
        ids.collect(),
    )
}

fn agreed(among: &[Group]) -> Option<u64> {
    let leaders: BTreeSet<_> = among.iter().map(Group::leader).collect();
    let leader = leaders
        .first()
        .copied()
        .flatten()
        .filter(|_| leaders.len() == 1)?;
    let leads = |group: &Group| group.0.me == leader && group.0.leader_ballot().is_some();
    among.iter().any(leads).then_some(leader.0)
}

fn names(state: &State) -> Vec<&str> {
    state.buckets.keys().map(String::as_str).collect()
}

fn is_refusal(outcome: &Result<Applied, ProposeError>) -> bool {
    matches!(outcome, Err(ProposeError::Unavailable { .. }))
}
