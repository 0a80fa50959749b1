//! Checks that this node still has all writes that it acknowledged, and if not, refills them:
//! copies them back from the other owners (ADR 23). For the check, a starting node compares its
//! data journal and its control (Raft) journal with the positions that its peers last saw. Until
//! then a journal is unverified ("in doubt"). One task drives `proto::cluster::durability` for as
//! long as the process runs.
//!
//! Invariants:
//! - An unverified node is not [serving](Cluster::is_serving). It does not acknowledge writes,
//!   create versions of keys, answer reads, vote or report journal positions.
//! - The node always answers a peer's query for that peer's last seen positions, so nodes that
//!   start together do not wait for each other.
//! - A loss is recorded on disk until the refill ends, so a killed node resumes the refill.
//! - The node durably clears its record of merged partitions before it reports the loss to the
//!   layout. The layout records the loss before the first partition is merged. All partitions are
//!   durably merged before the node serves.
//! - After a refill, the journal gets a new id before the node reports its position again.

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
use ringfort_store::data_dir::ignore_disk_full;
use ringfort_store::identity::Identity;
use ringfort_store::memory::{DurabilityState, JournalState};
use ringfort_store::partition::open::DiskStore;
use std::time::Instant;
use tokio::sync::Notify;

mod checker;

/// How long a starting node waits for all peers to answer before it accepts the answers of a
/// majority. This exceeds the longest delay between reconnection attempts.
const ALL_PEERS_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between checks while a journal is unverified or being refilled.
const DURABILITY_TICK: Duration = Duration::from_millis(100);
/// How often the peers' journal positions are saved, if they changed. That costs one small file and
/// a sync that no request waits for. A peer's loss of writes from within this interval goes
/// unnoticed if every node that saw those writes loses its unsaved positions too.
const SAVE_POSITIONS_EVERY: Duration = Duration::from_secs(1);

/// The durable positions of both journals when this process started. If an earlier run ended before
/// a journal was verified, its starting position is used instead.
#[derive(Debug, Clone, Copy)]
pub struct StartPositions {
    /// The incarnation number of this run. Each start has a higher one.
    pub start: u64,
    /// The last durable commit group of the data journal.
    pub data: u64,
    /// The last durable commit group of the control journal.
    pub control: u64,
    pub has_other_voters: bool,
}

/// The unfinished checks of the data journal and the control journal.
#[derive(Default)]
struct PendingChecks {
    data: Option<JournalCheck>,
    control: Option<JournalCheck>,
}

/// The state of a node whose data is unverified or lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossView {
    /// The cause of the loss. It is `None` while the node still waits for its peers' responses.
    pub why: Option<String>,
    /// The number of partitions that are refilled so far.
    pub merged: usize,
    pub partitions: usize,
    /// Whether the refill cannot finish until an operator accepts that writes may be lost.
    pub is_blocked: bool,
}

fn journal_position(journal_state: JournalState, opened: u64, group: u64) -> Reach {
    Reach {
        journal_id: journal_state.journal_id,
        group_at_start: opened,
        last_group: group,
    }
}

/// Tracks whether this node still has all writes that it acknowledged.
pub struct Durability {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    store: Arc<DiskStore>,
    opened: Mutex<StartPositions>,
    pending_checks: Mutex<PendingChecks>,
    wakeup: Notify,
    /// The refill's progress at the last check: merged and total partitions.
    refill_progress: Mutex<(usize, usize)>,
    /// The layout version under which this refill has dropped the keys that the node does not own.
    pruned_layout_version: Mutex<Option<u64>>,
}

impl Durability {
    /// Decides which journals must be verified, and records that on disk. The data journal is
    /// checked only if other nodes hold replicas of this node's data, and the control journal only
    /// if the control group has other voters.
    pub fn open(
        runtime: &Runtime,
        opened: StartPositions,
        identity: &Identity,
    ) -> std::io::Result<Self> {
        let cluster = &runtime.cluster;
        let state = runtime.control.state();
        let memory = &cluster.durability;

        let shares_data = !state.layout.co_owners_of(identity.node).is_empty();
        // A node that has just joined has not acked anything yet.
        let must_check_data =
            identity.is_initialized && shares_data && memory.read(|saved| saved.loss.is_none());
        let must_check_control =
            opened.has_other_voters && memory.read(|saved| !saved.has_lost_raft_state);

        let save_result = memory.change(|saved| {
            saved.data.unconfirmed_group =
                must_check_data.then(|| saved.data.unconfirmed_group.unwrap_or(opened.data));
            saved.control.unconfirmed_group = must_check_control
                .then(|| saved.control.unconfirmed_group.unwrap_or(opened.control));
        });
        // If the disk is full, the change still applies in memory, and is written once there is
        // space.
        ignore_disk_full(save_result)?;

        let DurabilityState {
            data,
            control,
            loss,
            ..
        } = memory.read(DurabilityState::clone);
        let opened = StartPositions {
            data: data.unconfirmed_group.unwrap_or(opened.data),
            control: control.unconfirmed_group.unwrap_or(opened.control),
            ..opened
        };

        let deadline = SteadyTime::now() + ALL_PEERS_TIMEOUT;
        let new_check = |journal_state: JournalState, opened| {
            JournalCheck::new(
                journal_position(journal_state, opened, opened),
                deadline.as_millis(),
            )
        };
        cluster.set_has_all_acknowledged_data(!must_check_data && loss.is_none());
        Ok(Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            store: runtime.store.clone(),
            opened: Mutex::new(opened),
            pending_checks: Mutex::new(PendingChecks {
                data: must_check_data.then(|| new_check(data, opened.data)),
                control: must_check_control.then(|| new_check(control, opened.control)),
            }),
            wakeup: Notify::new(),
            refill_progress: Mutex::default(),
            pruned_layout_version: Mutex::default(),
        })
    }

    /// The journal positions that this node reports to its peers.
    pub fn durable_positions(&self) -> Option<DurablePositions> {
        // Read the positions first. Writes that become durable afterwards are covered by a later
        // report.
        let data = self.store.journal().durable_group();
        let control = self.control.group.durable_group();

        // A journal that has caught up after a loss briefly keeps its old id. Its position is
        // omitted meanwhile, because peers would treat a report under that id as a new loss.
        let (own_data, own_control) = self.cluster.durability.read(|saved| {
            (
                saved.loss.is_none().then_some(saved.data),
                (!saved.has_lost_raft_state).then_some(saved.control),
            )
        });

        let opened = *self.opened.lock();
        let is_control_verified = self.pending_checks.lock().control.is_none()
            && self.control.group.vote_guard() == VoteGuard::Unrestricted;

        let data = match own_data {
            Some(journal_state) if self.cluster.has_all_acknowledged_data() => {
                Some(journal_position(journal_state, opened.data, data))
            }
            _ => None,
        };
        let control = match own_control {
            Some(journal_state) if is_control_verified => {
                Some(journal_position(journal_state, opened.control, control))
            }
            _ => None,
        };
        Some(DurablePositions {
            incarnation: opened.start,
            data,
            control,
        })
    }

    /// Responds with the last journal positions that `node` has reported to this node.
    pub fn last_seen_positions(&self, node: NodeId) -> Response {
        Response::LastSeenPositions(
            self.cluster
                .durability
                .read(|saved| saved.peer_positions.positions_of(node)),
        )
    }

    /// Handles a peer's notice that it has seen higher journal positions of this node than this run
    /// started with. That peer was unreachable during the startup check.
    pub fn handle_loss_notice(&self, from: NodeId, last_seen: Remembered) {
        let opened = *self.opened.lock();
        let (data, control) = self
            .cluster
            .durability
            .read(|saved| (saved.data, saved.control));

        let find_gap =
            |claimed: Option<ClaimedReach>, journal_state: JournalState, start_position| {
                let claimed = claimed?;
                if claimed.incarnation < opened.start
                    && claimed.reach.journal_id == journal_state.journal_id
                {
                    journal_position(journal_state, start_position, start_position)
                        .find_gap(&claimed.reach)
                } else {
                    None
                }
            };

        let mut pending_checks = self.pending_checks.lock();
        if let Some(gap) = find_gap(last_seen.data, data, opened.data) {
            tracing::error!(%from, gap = gap.describe(), "the journal is not what it was");
            self.cluster.set_has_all_acknowledged_data(false);
            pending_checks.data = Some(check_with_gap(
                gap,
                from,
                journal_position(data, opened.data, opened.data),
            ));
        }
        if let Some(gap) = find_gap(last_seen.control, control, opened.control) {
            tracing::error!(%from, gap = gap.describe(), "the control journal is not what it was");
            self.control.group.set_vote_guard(VoteGuard::Checking);
            pending_checks.control = Some(check_with_gap(
                gap,
                from,
                journal_position(control, opened.control, opened.control),
            ));
        }

        drop(pending_checks);
        self.wakeup.notify_one();
    }

    /// Whether this node is copying its partitions back from the other owners after a loss.
    pub(crate) fn is_refilling(&self) -> bool {
        !self.cluster.has_all_acknowledged_data()
            && self
                .cluster
                .durability
                .read(|saved| saved.loss.as_ref().is_some_and(|loss| loss.is_refill_begun))
    }

    /// Whether the refill has dropped the keys that this node does not own in this view's layout.
    pub(crate) fn is_pruned(&self, view: &View) -> bool {
        *self.pruned_layout_version.lock() == Some(view.state.layout.version)
    }

    pub(crate) fn set_pruned(&self, view: &View) {
        *self.pruned_layout_version.lock() = Some(view.state.layout.version);
    }

    /// Returns the state of the check or refill, or `None` unless this node's data is unverified or
    /// lost.
    pub fn loss(&self) -> Option<LossView> {
        if self.cluster.has_all_acknowledged_data() {
            return None;
        }

        let why = self
            .cluster
            .durability
            .read(|saved| saved.loss.as_ref().map(|loss| loss.description.clone()));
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

    /// Returns the replicas from which to refill a partition, or `None` if this node does not own
    /// the partition.
    pub(crate) fn refill_sources(&self, view: &View, assignment: &Assignment) -> Option<Sources> {
        let me = self.cluster.identity.node;
        if !assignment.lists().any(|list| list.owners.contains(&me)) {
            return None;
        }

        if self.is_loss_accepted(view, assignment)
            && let Some(sources) = self.partial_refill(view, assignment)
        {
            return Some(sources);
        }
        Some(assignment.refill_sources(me, &view.state.numbers()))
    }

    /// Returns the remaining replicas of a partition if they are too few for a complete refill.
    pub(crate) fn partial_refill(&self, view: &View, assignment: &Assignment) -> Option<Sources> {
        let state = &view.state;
        let is_member = |node| state.member(node).is_some();
        assignment.partial_refill(
            self.cluster.identity.node,
            &state.numbers(),
            is_member,
            |node| state.layout.is_lost(node),
        )
    }

    /// Whether an operator has accepted the loss, by `doctor --accept-loss` on this node or by
    /// `remove --accept-loss` of another owner.
    fn is_loss_accepted(&self, view: &View, assignment: &Assignment) -> bool {
        self.cluster.durability.is_loss_accepted()
            || assignment
                .current
                .owners
                .iter()
                .any(|owner| view.state.gone.contains(owner))
    }

    async fn save_peer_positions(self: &Arc<Self>) {
        let state = self.control.state();
        if let Err(error) = self
            .update_saved_state(move |saved| {
                saved.peer_positions.retain(|node| !state.is_gone(node))
            })
            .await
        {
            tracing::warn!(%error, "the peers' journal positions could not be saved");
            worker::record_error(&error);
        }
    }

    /// Records that the peers have confirmed one of the journals.
    async fn mark_verified(
        self: &Arc<Self>,
        journal: fn(&mut DurabilityState) -> &mut JournalState,
    ) -> Result<(), NodeError> {
        match self
            .update_saved_state(move |saved| journal(saved).unconfirmed_group = None)
            .await
        {
            Err(NodeError::Io { doing, source }) => {
                ignore_disk_full(Err(source)).map_err(NodeError::io(doing))
            }
            save_result => save_result,
        }
    }

    async fn update_saved_state(
        self: &Arc<Self>,
        change: impl FnOnce(&mut DurabilityState) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = self.clone();
        worker::block("saving the journal positions", move || {
            let save_result = this.cluster.durability.change(change);
            save_result.map_err(NodeError::io("saving the journal positions"))
        })
        .await
    }
}

/// Builds a check in which the peer `from` has already reported `gap`.
fn check_with_gap(gap: Gap, from: NodeId, reach: Reach) -> JournalCheck {
    let group = match gap {
        Gap::RolledBack { from, .. } | Gap::DifferentJournal { from } => from,
    };

    let mut check = JournalCheck::new(reach, 0);
    check.record_report(
        from,
        Some(&Reach {
            last_group: group,
            ..reach
        }),
    );
    check
}

/// Verifies the journals, refills lost data and saves the peers' journal positions.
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

        if checker.is_idle() {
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
