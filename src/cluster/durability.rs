//! Checks that this node still has all that it acked, and refills it if not (ADR 23). One task
//! drives `proto::cluster::durability` for the life of the process.
//!
//! Invariants:
//! - A node in doubt is not [serving](Cluster::is_serving). It does not ack, answer reads, mint,
//!   vote or report journal positions.
//! - The node always answers what it remembers of its peers, so nodes that start together do not
//!   wait for each other.
//! - A loss is on disk from before the refill until its end, so a killed node resumes.
//! - The node durably clears its marks of merged partitions before it reports the loss to the
//!   layout. The layout records the loss before the first partition is merged. All partitions are
//!   durably merged before the node serves.
//! - The journal gets a new number before the node reports its position again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_base::{rng, tick};
use ringfort_runtime::join::join_all;
use tokio::sync::watch;

use ringfort_base::id::NodeId;
use ringfort_base::limits::REPORT_AGAIN;
use ringfort_control::consensus::Consensus as _;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::cluster::durability::{
    ClaimedReach, Doubt, DurablePositions, Gap, Reach, Remembered, Verdict, VoteGuard,
    refilled_journal_id,
};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::sources::Sources;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::Change;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::view::{Lane, View, draw};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::data_dir::unless_disk_is_full;
use ringfort_store::identity::Identity;
use ringfort_store::marks::Marks;
use ringfort_store::memory::{Known, Loss, Own};
use ringfort_store::partition::open::DiskStore;

/// Timeout for asking a peer what it remembers. The peer answers from memory.
const DOUBT_ASK: Duration = Duration::from_millis(500);
/// How long a starting node waits for all peers to answer before a majority is enough. It exceeds
/// the longest redial wait.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(3);
/// Check interval while the node is in doubt or refilling.
const DURABILITY_TICK: Duration = Duration::from_millis(100);
/// How often the peers' journal positions are saved, if they changed. That costs one small file and
/// a sync that no request waits for. A shorter rollback goes unnoticed if every node that saw more
/// rolls back too.
const MEMORY_EVERY: Duration = Duration::from_secs(1);

/// The durable positions of both journals when this process started, or when the first run with the
/// same doubt did.
#[derive(Debug, Clone, Copy)]
pub struct Opened {
    pub start: u64,
    pub data: u64,
    pub control: u64,
    pub others_vote: bool,
}

#[derive(Default)]
struct Doubts {
    data: Option<Doubt>,
    control: Option<Doubt>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossView {
    /// `None` while the node is still asking its peers.
    pub why: Option<String>,
    /// Partitions refilled so far.
    pub merged: usize,
    pub partitions: usize,
    /// The refill cannot end until an operator accepts a loss.
    pub is_blocked: bool,
}

fn reach(own: Own, opened: u64, group: u64) -> Reach {
    Reach {
        journal: own.journal,
        opened,
        group,
    }
}

/// Tracks whether this node still has all that it acknowledged.
pub struct Durability {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    opened: Mutex<Opened>,
    doubts: Mutex<Doubts>,
    woken: watch::Sender<()>,
    /// The refill's progress at the last check: merged and total partitions.
    refilled: Mutex<(usize, usize)>,
    /// The layout version under which this refill has dropped the keys that the node does not own.
    pruned_at: Mutex<Option<u64>>,
}

impl Durability {
    /// A node whose data nobody shares is certain at once. It asks about the control journal only
    /// if others vote.
    pub fn open(runtime: &Runtime, opened: Opened, identity: &Identity) -> std::io::Result<Self> {
        let cluster = &runtime.cluster;
        let state = runtime.control.state();
        let memory = &cluster.memory;
        let counts_on_others = !state.layout.shares_with(identity.node).is_empty();
        // A node that has just joined has not acked anything yet.
        let asks_data =
            identity.born && counts_on_others && memory.read(|known| known.loss.is_none());
        let asks_control = opened.others_vote && memory.read(|known| !known.pledge_broken);
        let recorded = memory.change(|known| {
            known.data.doubt = asks_data.then(|| known.data.doubt.unwrap_or(opened.data));
            known.control.doubt =
                asks_control.then(|| known.control.doubt.unwrap_or(opened.control));
        });
        // On a full disk the change holds in memory, and is written as soon as there is room.
        unless_disk_is_full(recorded)?;
        let Known {
            data,
            control,
            loss,
            ..
        } = memory.read(Known::clone);
        let opened = Opened {
            data: data.doubt.unwrap_or(opened.data),
            control: control.doubt.unwrap_or(opened.control),
            ..opened
        };
        let patient_until = SteadyTime::now() + DOUBT_TIMEOUT;
        let doubt =
            |own: Own, opened| Doubt::new(reach(own, opened, opened), patient_until.as_millis());
        cluster.set_whole(!asks_data && loss.is_none());
        Ok(Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            opened: Mutex::new(opened),
            doubts: Mutex::new(Doubts {
                data: asks_data.then(|| doubt(data, opened.data)),
                control: asks_control.then(|| doubt(control, opened.control)),
            }),
            woken: watch::Sender::new(()),
            refilled: Mutex::default(),
            pruned_at: Mutex::default(),
        })
    }

    /// The journal positions that this node reports to its peers.
    pub fn durable_positions(&self) -> Option<DurablePositions> {
        // Read the positions first. What becomes durable afterwards is in a later report.
        let data = self.store.journal().durable_group();
        let control = self.control.group.durable_group();
        // A journal that has caught up keeps its old id for a moment. Peers would take a report
        // under it for a new loss.
        let (own_data, own_control) = self.cluster.memory.read(|known| {
            (
                known.loss.is_none().then_some(known.data),
                (!known.pledge_broken).then_some(known.control),
            )
        });
        let opened = *self.opened.lock();
        let certain_of_control = self.doubts.lock().control.is_none()
            && self.control.group.vote_guard() == VoteGuard::Kept;

        Some(DurablePositions {
            start: opened.start,
            data: own_data
                .filter(|_| self.cluster.is_whole())
                .map(|own| reach(own, opened.data, data)),
            control: own_control
                .filter(|_| certain_of_control)
                .map(|own| reach(own, opened.control, control)),
        })
    }

    pub fn remembered(&self, node: NodeId) -> Response {
        Response::Remembered(self.cluster.memory.read(|known| known.others.of(node)))
    }

    /// Handles a peer that remembers more than this run started with. The peer was unreachable when
    /// this node asked.
    pub fn hear_loss(&self, from: NodeId, remembered: Remembered) {
        let opened = *self.opened.lock();
        let (data, control) = self
            .cluster
            .memory
            .read(|known| (known.data, known.control));
        let speaks = |said: Option<ClaimedReach>, own: Own, opened_at| {
            let said =
                said.filter(|said| said.start < opened.start && said.reach.journal == own.journal)?;
            reach(own, opened_at, opened_at).misses(&said.reach)
        };
        let mut doubts = self.doubts.lock();
        if let Some(gap) = speaks(remembered.data, data, opened.data) {
            tracing::error!(%from, gap = gap.in_words(), "the journal is not what it was");
            self.cluster.set_whole(false);
            doubts.data = Some(missing(gap, from, reach(data, opened.data, opened.data)));
        }
        if let Some(gap) = speaks(remembered.control, control, opened.control) {
            tracing::error!(%from, gap = gap.in_words(), "the control journal is not what it was");
            self.control.group.set_vote_guard(VoteGuard::Asking);
            doubts.control = Some(missing(
                gap,
                from,
                reach(control, opened.control, opened.control),
            ));
        }
        drop(doubts);
        self.woken.send_replace(());
    }

    /// Whether this node must merge its partitions again.
    pub(crate) fn is_refilling(&self) -> bool {
        !self.cluster.is_whole()
            && self
                .cluster
                .memory
                .read(|known| known.loss.as_ref().is_some_and(|loss| loss.begun))
    }

    pub(crate) fn is_pruned(&self, view: &View) -> bool {
        *self.pruned_at.lock() == Some(view.state.layout.version)
    }

    pub(crate) fn set_pruned(&self, view: &View) {
        *self.pruned_at.lock() = Some(view.state.layout.version);
    }

    /// `None` unless this node's data is in doubt or lost.
    pub fn loss(&self) -> Option<LossView> {
        if self.cluster.is_whole() {
            return None;
        }
        let why = self
            .cluster
            .memory
            .read(|known| known.loss.as_ref().map(|loss| loss.why.clone()));
        let (merged, partitions) = *self.refilled.lock();
        let view = self.control.view();
        let is_blocked = why.is_some()
            && view.state.layout.assignments().any(|(_, assignment)| {
                !self.is_loss_accepted(&view, assignment)
                    && self.partial_refill(&view, assignment).is_some()
            });
        Some(LossView {
            why,
            merged,
            partitions,
            is_blocked,
        })
    }

    /// The sources for refilling a partition. `None` if this node does not own it.
    pub(crate) fn refill_of(&self, view: &View, assignment: &Assignment) -> Option<Sources> {
        let me = self.cluster.who.node;
        if !assignment.lists().any(|list| list.owners.contains(&me)) {
            return None;
        }

        let partial = self
            .is_loss_accepted(view, assignment)
            .then(|| self.partial_refill(view, assignment))
            .flatten();
        partial.or_else(|| Some(assignment.refill(me, &view.state.numbers())))
    }

    pub(crate) fn partial_refill(&self, view: &View, assignment: &Assignment) -> Option<Sources> {
        let state = &view.state;
        let is_member = |node| state.member(node).is_some();
        assignment.partial_refill(self.cluster.who.node, &state.numbers(), is_member, |node| {
            state.layout.is_lost(node)
        })
    }

    /// By `doctor --accept-loss` on this node, or by `remove --accept-loss` of another owner.
    fn is_loss_accepted(&self, view: &View, assignment: &Assignment) -> bool {
        self.cluster.memory.is_loss_accepted()
            || assignment
                .now
                .owners
                .iter()
                .any(|owner| view.state.gone.contains(owner))
    }

    /// Resolves doubts, refills lost data and saves the peers' positions, until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut woken = self.woken.subscribe();
        let mut noted = time::mono();
        let mut checker = Checker {
            durability: self.clone(),
            contact_since: time::mono(),
            lost_said: None,
            floor_asked: None,
            newer_voters: None,
            voters_asked: Some(time::mono()),
        };
        loop {
            let step = checker.look().await;
            if let Err(error) = &step {
                tracing::warn!(%error, "how this node stands could not be noted; it is tried again");
            }
            if noted.elapsed() + DURABILITY_TICK >= MEMORY_EVERY {
                noted = time::mono();
                self.note_memory().await;
            }
            let pause = if checker.is_at_rest() {
                MEMORY_EVERY
            } else {
                DURABILITY_TICK
            };
            tokio::select! {
                () = tick::next(pause) => {}
                _sender_lives = woken.changed() => {}
                () = self.stopping.begun() => break,
            }
        }
        self.note_memory().await;
    }

    async fn note_memory(self: &Arc<Self>) {
        let state = self.control.state();
        if let Err(error) = self
            .change_memory(move |known| known.others.keep(|node| !state.is_gone(node)))
            .await
        {
            tracing::warn!(%error, "what is remembered of the others could not be noted");
        }
    }

    /// Records that the peers have confirmed one of the journals.
    async fn end_doubt(
        self: &Arc<Self>,
        journal: fn(&mut Known) -> &mut Own,
    ) -> Result<(), NodeError> {
        match self
            .change_memory(move |known| journal(known).doubt = None)
            .await
        {
            Err(NodeError::Io { doing, source }) => {
                unless_disk_is_full(Err(source)).map_err(|source| NodeError::Io { doing, source })
            }
            recorded => recorded,
        }
    }

    async fn change_memory(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Known) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = self.clone();
        worker::block("noting what is remembered", move || {
            let noted = this.cluster.memory.change(change);
            noted.map_err(|source| NodeError::Io {
                doing: "noting what is remembered of the journals",
                source,
            })
        })
        .await
    }
}

fn missing(gap: Gap, from: NodeId, reach: Reach) -> Doubt {
    let group = match gap {
        Gap::WentBack { from, .. } | Gap::Another { from } => from,
    };
    let mut doubt = Doubt::new(reach, 0);
    doubt.hear(from, Some(&Reach { group, ..reach }));
    doubt
}

struct Checker {
    durability: Arc<Durability>,
    /// The view counts as fresh if there was contact with the leader after this time.
    contact_since: Instant,
    lost_said: Option<Instant>,
    floor_asked: Option<Instant>,
    /// The other voters, as a peer with a newer log named them. The control journal takes no entry
    /// during its check, so it cannot learn that a recovery has replaced its voters.
    newer_voters: Option<BTreeSet<NodeId>>,
    voters_asked: Option<Instant>,
}

impl Checker {
    fn is_at_rest(&self) -> bool {
        let doubts = self.durability.doubts.lock();
        doubts.data.is_none()
            && doubts.control.is_none()
            && self.durability.cluster.is_whole()
            && self.durability.control.group.vote_guard() == VoteGuard::Kept
    }

    async fn look(&mut self) -> Result<(), NodeError> {
        self.ask().await;
        self.judge_data().await?;
        self.judge_control().await?;
        self.advance_vote_guard().await?;
        self.make_good().await
    }

    /// Asks the peers that have not answered yet what they remember.
    async fn ask(&self) {
        let unheard: Vec<NodeId> = {
            let doubts = self.durability.doubts.lock();
            let asked = |node: &NodeId| {
                [&doubts.data, &doubts.control]
                    .into_iter()
                    .flatten()
                    .any(|doubt| !doubt.has_heard(*node))
            };
            self.everyone().into_iter().filter(asked).collect()
        };
        let durability = &self.durability;
        let ask = async |to: NodeId| {
            let left_ms = time::millis(DOUBT_ASK);
            let steady_ms = SteadyTime::now().as_millis();
            let stamp = durability.cluster.stamp();
            let question = RequestFrame {
                epoch: 0,
                view: 0,
                steady_ms,
                left_ms,
                floor: 0,
                stamp,
                request: Request::Remember,
            };
            let answer = durability
                .cluster
                .ask(to, Lane::Requests, question.encode(), DOUBT_ASK)
                .await;
            match answer {
                Ok(ResponseFrame {
                    response: Response::Remembered(remembered),
                    ..
                }) => Some((to, remembered)),
                Ok(_) | Err(_) => None,
            }
        };
        for (from, remembered) in join_all(unheard.into_iter().map(ask))
            .await
            .into_iter()
            .flatten()
        {
            let mut doubts = self.durability.doubts.lock();
            if let Some(doubt) = &mut doubts.data {
                doubt.hear(from, remembered.data.map(|said| said.reach).as_ref());
            }
            if let Some(doubt) = &mut doubts.control {
                doubt.hear(from, remembered.control.map(|said| said.reach).as_ref());
            }
        }
    }

    fn everyone(&self) -> BTreeSet<NodeId> {
        let state = self.durability.control.state();
        let me = self.durability.cluster.who.node;
        let mut all: BTreeSet<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|id| state.member(*id).is_some())
            .collect();
        all.extend(self.durability.control.group.voters());
        all.extend(self.newer_voters.iter().flatten());
        all.remove(&me);
        all
    }

    async fn judge_data(&self) -> Result<(), NodeError> {
        let view = self.durability.control.view();
        let mut others = view
            .state
            .layout
            .shares_with(self.durability.cluster.who.node);
        // Do not wait for a removed node: an operator decided to go on without it.
        others.retain(|node| view.state.member(*node).is_some());
        let verdict = self
            .durability
            .doubts
            .lock()
            .data
            .as_ref()
            .map(|doubt| doubt.verdict(&others, SteadyTime::now().as_millis()));
        match verdict {
            None | Some(Verdict::Wait) => {}
            Some(Verdict::Whole) => {
                self.durability.end_doubt(|known| &mut known.data).await?;
                let mut doubts = self.durability.doubts.lock();
                // A peer may have reported a gap in the meantime.
                if doubts.data.as_ref().is_some_and(|doubt| {
                    doubt.verdict(&others, SteadyTime::now().as_millis()) != Verdict::Whole
                }) {
                    return Ok(());
                }
                doubts.data = None;
                self.durability.cluster.set_whole(true);
                tracing::info!("the others know of nothing that this node has not");
            }
            Some(Verdict::Misses(gap)) => {
                let why = format!("the journal {}", gap.in_words());
                tracing::error!(
                    why,
                    "this node has lost what it had acked; it gets it back from the others before it serves"
                );
                let loss = Loss { why, begun: false };
                self.durability
                    .change_memory(|known| known.loss = Some(loss))
                    .await?;
                self.durability.doubts.lock().data = None;
            }
        }
        Ok(())
    }

    async fn judge_control(&mut self) -> Result<(), NodeError> {
        let me = self.durability.cluster.who.node;
        let group = &self.durability.control.group;
        let known_voters = || {
            group
                .voters()
                .into_iter()
                .filter(|node| *node != me)
                .collect()
        };
        let others: BTreeSet<NodeId> = self.newer_voters.clone().unwrap_or_else(known_voters);
        let verdict = self
            .durability
            .doubts
            .lock()
            .control
            .as_ref()
            .map(|doubt| doubt.verdict(&others, SteadyTime::now().as_millis()));
        match verdict {
            None => self.newer_voters = None,
            Some(Verdict::Wait) => {
                if is_due(&mut self.voters_asked, DOUBT_TIMEOUT + DOUBT_ASK) {
                    self.newer_voters = group.newer_voters(DOUBT_ASK).await;
                }
            }
            Some(Verdict::Whole) => {
                self.durability
                    .end_doubt(|known| &mut known.control)
                    .await?;
                let mut doubts = self.durability.doubts.lock();
                if doubts.control.as_ref().is_some_and(|doubt| {
                    doubt.verdict(&others, SteadyTime::now().as_millis()) != Verdict::Whole
                }) {
                    return Ok(());
                }
                doubts.control = None;
                group.set_vote_guard(VoteGuard::Kept);
            }
            Some(Verdict::Misses(gap)) => {
                let why = gap.in_words();
                tracing::error!(
                    why,
                    "the control journal is not what it was: no vote before the leader has caught it up"
                );
                self.durability
                    .change_memory(|known| known.pledge_broken = true)
                    .await?;
                group.set_vote_guard(VoteGuard::Broken);
                self.durability.doubts.lock().control = None;
            }
        }
        Ok(())
    }

    /// A voter that lost its promises asks the others for their terms, and votes again once it has
    /// caught up.
    async fn advance_vote_guard(&mut self) -> Result<(), NodeError> {
        if !self
            .durability
            .cluster
            .memory
            .read(|known| known.pledge_broken)
        {
            return Ok(());
        }
        let group = &self.durability.control.group;
        match group.vote_guard() {
            VoteGuard::Asking => {}
            VoteGuard::Broken => {
                if is_due(&mut self.floor_asked, DOUBT_ASK)
                    && let Some(floor) = group.floor(DOUBT_ASK).await
                {
                    group.set_vote_guard(VoteGuard::CatchingUp { floor });
                }
            }
            VoteGuard::CatchingUp { .. } => {}
            VoteGuard::Kept => {
                self.durability.opened.lock().control = group.durable_group();
                self.durability
                    .change_memory(|known| {
                        known.control = refilled_journal(known.control);
                        known.pledge_broken = false;
                    })
                    .await?;
                tracing::info!("the control journal is caught up; this node votes again");
            }
        }
        Ok(())
    }

    /// Refills lost data. The layout must record the loss before any partition is merged.
    async fn make_good(&mut self) -> Result<(), NodeError> {
        let Some(loss) = self
            .durability
            .cluster
            .memory
            .read(|known| known.loss.clone())
        else {
            return Ok(());
        };
        if !loss.begun {
            // The remaining data may be older than the floors that this node agreed to.
            let forget = |marks: &mut Marks| {
                marks.synced.clear();
                marks.floors.clear();
            };
            *self.durability.pruned_at.lock() = None;
            self.durability.cluster.change_marks(forget).await?;
            self.durability
                .change_memory(|known| {
                    known.loss = Some(Loss {
                        begun: true,
                        ..loss
                    })
                })
                .await?;
        }
        let durability = &self.durability;
        let contact = durability
            .control
            .group
            .contact()
            .and_then(|age| time::mono().checked_sub(age));
        if contact.is_none_or(|at| at < self.contact_since) {
            return Ok(());
        }
        let view = durability.control.view();
        let me = durability.cluster.who.node;
        if view.state.member(me).is_none() {
            return Ok(());
        }
        if !view.state.layout.is_lost(me) {
            if is_due(&mut self.lost_said, REPORT_AGAIN) {
                self.say_lost().await;
            }
            return Ok(());
        }
        let (merged, partitions) = refilled(durability, &view);
        *self.durability.refilled.lock() = (merged, partitions);
        if merged < partitions || !durability.is_pruned(&view) {
            return Ok(());
        }

        let is_partial = |it| {
            durability.is_loss_accepted(&view, it) && durability.partial_refill(&view, it).is_some()
        };
        if view
            .state
            .layout
            .assignments()
            .any(|(_, assignment)| is_partial(assignment))
        {
            self.end_fences(&view).await?;
            self.audit_partial_refill().await?;
        }
        self.is_refilled().await
    }

    /// A register's row may have gone back, and its fence would then be issued twice.
    async fn end_fences(&self, view: &View) -> Result<(), NodeError> {
        for (name, bucket) in view.state.user_buckets() {
            if bucket.definition.kind == Kind::Register {
                let command = Command::RaiseFences {
                    register: name.clone(),
                    floor: 0,
                };
                self.durability.control.group.propose(command).await?;
            }
        }
        Ok(())
    }

    async fn audit_partial_refill(&self) -> Result<(), NodeError> {
        let name = self.durability.cluster.who.name.clone();
        let by = Attribution {
            name,
            via: Via::Local,
            from: None,
            at_ms: WallTime::now().as_millis(),
        };
        let what = "recovers from incomplete copies after `--accept-loss`; acknowledged writes may be lost".to_owned();
        let entry = Command::NoteAccess.with_audit(by, what, AuditAction::Recover.into());
        self.durability.control.group.propose(entry).await?;
        Ok(())
    }

    async fn say_lost(&self) {
        let command = Command::Cluster(Change::Lost {
            node: self.durability.cluster.who.node,
        });
        if let Err(error) = self.durability.control.group.propose(command).await {
            tracing::debug!(%error, "that this node has lost what it had could not be said yet");
        }
    }

    async fn is_refilled(&self) -> Result<(), NodeError> {
        let opened = self.durability.store.journal().durable_group();
        self.durability
            .change_memory(|known| {
                known.data = refilled_journal(known.data);
                known.loss = None;
            })
            .await?;
        self.durability.opened.lock().data = opened;
        self.durability.cluster.set_whole(true);
        tracing::info!("this node has back what it had lost, and serves");
        Ok(())
    }
}

fn refilled_journal(previous: Own) -> Own {
    let random = rng::nonzero_u64().unwrap_or_else(|_no_entropy| draw());
    Own {
        journal: refilled_journal_id(previous.journal, random),
        doubt: None,
    }
}

fn is_due(last: &mut Option<Instant>, every: Duration) -> bool {
    let due = last.is_none_or(|at| at.elapsed() >= every);
    if due {
        *last = Some(time::mono());
    }
    due
}

/// Returns the number of merged partitions and the total.
fn refilled(durability: &Durability, view: &View) -> (usize, usize) {
    let done = durability.cluster.marks.read(|marks| marks.synced.clone());
    let wanted: Vec<_> = view
        .state
        .layout
        .assignments()
        .filter_map(|(partition, assignment)| {
            Some((partition, durability.refill_of(view, assignment)?.since))
        })
        .collect();
    let is_done =
        |(partition, since): &&(_, u64)| done.get(partition).is_some_and(|done| done >= since);
    (wanted.iter().filter(is_done).count(), wanted.len())
}
