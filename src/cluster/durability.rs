//! Checks that this node still has all writes that it acknowledged, and refills them if not (ADR
//! 23). One task drives `proto::cluster::durability` for as long as the process runs.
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

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::durability::checker::DurabilityChecker;
use ringfort_base::id::NodeId;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::cluster::durability::{
    ClaimedReach, DurablePositions, Gap, JournalCheck, Reach, Remembered, VoteGuard,
};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::sources::Sources;
use ringfort_proto::message::Response;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::data_dir::unless_disk_is_full;
use ringfort_store::identity::Identity;
use ringfort_store::memory::{DurabilityState, JournalState};
use ringfort_store::partition::open::DiskStore;
use std::time::Instant;
use tokio::sync::Notify;

mod checker;

/// How long a starting node waits for all peers to answer before a majority is enough. It exceeds
/// the longest redial wait.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between checks while the node is in doubt or refilling.
const DURABILITY_TICK: Duration = Duration::from_millis(100);
/// How often the peers' journal positions are saved, if they changed. That costs one small file and
/// a sync that no request waits for. A shorter rollback goes unnoticed if every node that saw more
/// rolls back too.
const SAVE_POSITIONS_EVERY: Duration = Duration::from_secs(1);

/// The durable positions of both journals when this process started, or when the first run with the
/// same doubt did.
#[derive(Debug, Clone, Copy)]
pub struct Opened {
    pub start: u64,
    pub data: u64,
    pub control: u64,
    pub others_vote: bool,
}

/// The checks that are still open, for the data journal and for the control journal.
#[derive(Default)]
struct Doubts {
    data: Option<JournalCheck>,
    control: Option<JournalCheck>,
}

/// The state of a node whose data is in doubt or lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossView {
    /// The cause of the loss. It is `None` while the node still waits for its peers' responses.
    pub why: Option<String>,
    /// The number of partitions that are refilled so far.
    pub merged: usize,
    pub partitions: usize,
    /// The refill cannot end until an operator accepts a loss.
    pub is_blocked: bool,
}

fn reach(own: JournalState, opened: u64, group: u64) -> Reach {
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
    store: Arc<DiskStore>,
    opened: Mutex<Opened>,
    doubts: Mutex<Doubts>,
    wakeup: Notify,
    /// The refill's progress at the last check: merged and total partitions.
    refill_progress: Mutex<(usize, usize)>,
    /// The layout version under which this refill has dropped the keys that the node does not own.
    pruned_at: Mutex<Option<u64>>,
}

impl Durability {
    /// Decides which journals are in doubt, and records that on disk. The data journal is in doubt
    /// only if other nodes share this node's data, and the control journal only if other nodes
    /// vote.
    pub fn open(runtime: &Runtime, opened: Opened, identity: &Identity) -> std::io::Result<Self> {
        let cluster = &runtime.cluster;
        let state = runtime.control.state();
        let memory = &cluster.memory;

        let shares_data = !state.layout.shares_with(identity.node).is_empty();
        // A node that has just joined has not acked anything yet.
        let checks_data = identity.born && shares_data && memory.read(|known| known.loss.is_none());
        let checks_control = opened.others_vote && memory.read(|known| !known.pledge_broken);

        let recorded = memory.change(|known| {
            known.data.doubt = checks_data.then(|| known.data.doubt.unwrap_or(opened.data));
            known.control.doubt =
                checks_control.then(|| known.control.doubt.unwrap_or(opened.control));
        });
        // On a full disk the change holds in memory, and is written as soon as there is room.
        unless_disk_is_full(recorded)?;

        let DurabilityState {
            data,
            control,
            loss,
            ..
        } = memory.read(DurabilityState::clone);
        let opened = Opened {
            data: data.doubt.unwrap_or(opened.data),
            control: control.doubt.unwrap_or(opened.control),
            ..opened
        };

        let deadline = SteadyTime::now() + DOUBT_TIMEOUT;
        let doubt = |own: JournalState, opened| {
            JournalCheck::new(reach(own, opened, opened), deadline.as_millis())
        };
        cluster.set_whole(!checks_data && loss.is_none());
        Ok(Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            store: runtime.store.clone(),
            opened: Mutex::new(opened),
            doubts: Mutex::new(Doubts {
                data: checks_data.then(|| doubt(data, opened.data)),
                control: checks_control.then(|| doubt(control, opened.control)),
            }),
            wakeup: Notify::new(),
            refill_progress: Mutex::default(),
            pruned_at: Mutex::default(),
        })
    }

    /// The journal positions that this node reports to its peers.
    pub fn durable_positions(&self) -> Option<DurablePositions> {
        // Read the positions first. What becomes durable afterwards is in a later report.
        let data = self.store.journal().durable_group();
        let control = self.control.group.durable_group();

        // A journal that has caught up keeps its old id for a moment. It is left out meanwhile,
        // because peers would treat a report under that id as a new loss.
        let (own_data, own_control) = self.cluster.memory.read(|known| {
            (
                known.loss.is_none().then_some(known.data),
                (!known.pledge_broken).then_some(known.control),
            )
        });

        let opened = *self.opened.lock();
        let certain_of_control = self.doubts.lock().control.is_none()
            && self.control.group.vote_guard() == VoteGuard::Kept;

        let data = match own_data {
            Some(own) if self.cluster.is_whole() => Some(reach(own, opened.data, data)),
            _ => None,
        };
        let control = match own_control {
            Some(own) if certain_of_control => Some(reach(own, opened.control, control)),
            _ => None,
        };
        Some(DurablePositions {
            start: opened.start,
            data,
            control,
        })
    }

    /// Responds with the journal positions that this node remembers of `node`.
    pub fn remembered(&self, node: NodeId) -> Response {
        Response::Remembered(self.cluster.memory.read(|known| known.others.of(node)))
    }

    /// Handles the notice of a peer that remembers higher journal positions than this run started
    /// with. That peer was unreachable during the check at the start.
    pub fn handle_loss_notice(&self, from: NodeId, remembered: Remembered) {
        let opened = *self.opened.lock();
        let (data, control) = self
            .cluster
            .memory
            .read(|known| (known.data, known.control));

        let find_gap = |claimed: Option<ClaimedReach>, own: JournalState, opened_at| {
            let claimed = claimed?;
            if claimed.start < opened.start && claimed.reach.journal == own.journal {
                reach(own, opened_at, opened_at).misses(&claimed.reach)
            } else {
                None
            }
        };

        let mut doubts = self.doubts.lock();
        if let Some(gap) = find_gap(remembered.data, data, opened.data) {
            tracing::error!(%from, gap = gap.describe(), "the journal is not what it was");
            self.cluster.set_whole(false);
            doubts.data = Some(doubt_with_gap(
                gap,
                from,
                reach(data, opened.data, opened.data),
            ));
        }
        if let Some(gap) = find_gap(remembered.control, control, opened.control) {
            tracing::error!(%from, gap = gap.describe(), "the control journal is not what it was");
            self.control.group.set_vote_guard(VoteGuard::Asking);
            doubts.control = Some(doubt_with_gap(
                gap,
                from,
                reach(control, opened.control, opened.control),
            ));
        }

        drop(doubts);
        self.wakeup.notify_one();
    }

    /// Whether this node must merge its partitions again.
    pub(crate) fn is_refilling(&self) -> bool {
        !self.cluster.is_whole()
            && self
                .cluster
                .memory
                .read(|known| known.loss.as_ref().is_some_and(|loss| loss.begun))
    }

    /// Whether the refill has dropped the unowned keys under this view's layout.
    pub(crate) fn is_pruned(&self, view: &View) -> bool {
        *self.pruned_at.lock() == Some(view.state.layout.version)
    }

    pub(crate) fn set_pruned(&self, view: &View) {
        *self.pruned_at.lock() = Some(view.state.layout.version);
    }

    /// Returns the state of the check or refill, or `None` unless this node's data is in doubt or
    /// lost.
    pub fn loss(&self) -> Option<LossView> {
        if self.cluster.is_whole() {
            return None;
        }

        let why = self
            .cluster
            .memory
            .read(|known| known.loss.as_ref().map(|loss| loss.why.clone()));
        let (merged, partitions) = *self.refill_progress.lock();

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

    /// Returns the sources for refilling a partition, or `None` if this node does not own it.
    pub(crate) fn refill_of(&self, view: &View, assignment: &Assignment) -> Option<Sources> {
        let me = self.cluster.who.node;
        if !assignment.lists().any(|list| list.owners.contains(&me)) {
            return None;
        }

        if self.is_loss_accepted(view, assignment)
            && let Some(sources) = self.partial_refill(view, assignment)
        {
            return Some(sources);
        }
        Some(assignment.refill(me, &view.state.numbers()))
    }

    pub(crate) fn partial_refill(&self, view: &View, assignment: &Assignment) -> Option<Sources> {
        let state = &view.state;
        let is_member = |node| state.member(node).is_some();
        assignment.partial_refill(self.cluster.who.node, &state.numbers(), is_member, |node| {
            state.layout.is_lost(node)
        })
    }

    /// Whether an operator has accepted the loss, by `doctor --accept-loss` on this node or by
    /// `remove --accept-loss` of another owner.
    fn is_loss_accepted(&self, view: &View, assignment: &Assignment) -> bool {
        self.cluster.memory.is_loss_accepted()
            || assignment
                .now
                .owners
                .iter()
                .any(|owner| view.state.gone.contains(owner))
    }

    async fn save_peer_positions(self: &Arc<Self>) {
        let state = self.control.state();
        if let Err(error) = self
            .change_memory(move |known| known.others.keep(|node| !state.is_gone(node)))
            .await
        {
            tracing::warn!(%error, "the peers' journal positions could not be saved");
            worker::record_error(&error);
        }
    }

    /// Records that the peers have confirmed one of the journals.
    async fn end_doubt(
        self: &Arc<Self>,
        journal: fn(&mut DurabilityState) -> &mut JournalState,
    ) -> Result<(), NodeError> {
        match self
            .change_memory(move |known| journal(known).doubt = None)
            .await
        {
            Err(NodeError::Io { doing, source }) => {
                unless_disk_is_full(Err(source)).map_err(NodeError::io(doing))
            }
            recorded => recorded,
        }
    }

    async fn change_memory(
        self: &Arc<Self>,
        change: impl FnOnce(&mut DurabilityState) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = self.clone();
        worker::block("saving the journal positions", move || {
            let changed = this.cluster.memory.change(change);
            changed.map_err(NodeError::io("saving the journal positions"))
        })
        .await
    }
}

/// Builds a doubt in which the peer `from` has already reported the gap.
fn doubt_with_gap(gap: Gap, from: NodeId, reach: Reach) -> JournalCheck {
    let group = match gap {
        Gap::WentBack { from, .. } | Gap::Another { from } => from,
    };

    let mut doubt = JournalCheck::new(reach, 0);
    doubt.record_report(from, Some(&Reach { group, ..reach }));
    doubt
}

/// Resolves doubts, refills lost data and saves the peers' positions.
impl Worker<Option<(DurabilityChecker, Instant)>> for Durability {
    const NAME: &str = "durability";

    async fn work(self: &Arc<Self>, progress: &mut Option<(DurabilityChecker, Instant)>) -> Wake {
        let (checker, saved_at) =
            progress.get_or_insert_with(|| (DurabilityChecker::new(self.clone()), time::mono()));
        if let Err(error) = checker.check().await {
            tracing::warn!(%error, "saving this node's standing failed and will be retried");
            worker::record_error(&error);
        }

        if saved_at.elapsed() + DURABILITY_TICK >= SAVE_POSITIONS_EVERY {
            *saved_at = time::mono();
            self.save_peer_positions().await;
        }

        if checker.is_at_rest() {
            Wake::Tick(SAVE_POSITIONS_EVERY)
        } else {
            Wake::Tick(DURABILITY_TICK)
        }
    }

    async fn signal(&self, _: &mut Option<(DurabilityChecker, Instant)>) {
        self.wakeup.notified().await;
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<(DurabilityChecker, Instant)>) {
        self.save_peer_positions().await;
    }
}
