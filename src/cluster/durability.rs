//! Detects whether this node has lost writes that it acknowledged (ADR 23). After a loss, the node
//! refills: it copies its partitions back from their other owners.
//!
//! A node has two journals (write-ahead logs): the data journal and the control (Raft) journal. A
//! journal's position is the sequence number of its last durable group commit. Nodes report their
//! positions to their peers.
//!
//! At startup, a node compares its positions with those that its peers last saw. If a peer saw a
//! later position, the node has lost writes. Until the comparison is complete, the journal and the
//! node are *unverified*. The comparison logic is in `proto::cluster::durability`, and one
//! long-lived task drives it.
//!
//! Invariants:
//! - An unverified node is not [serving](Cluster::is_serving). It does not acknowledge writes,
//!   create versions of keys, answer reads, vote or report journal positions.
//! - Even an unverified node tells a peer which positions it last saw from that peer. Nodes that
//!   start together therefore do not wait for each other.
//! - A loss is recorded on disk until the refill ends, so a killed node resumes the refill.
//! - A refill takes these steps in order:
//!   1. The node durably clears its record of which partitions it has already copied.
//!   2. It reports the loss, and waits until the layout records it. The layout is the replicated
//!      assignment of partitions to nodes.
//!   3. It copies the partitions, and serves again once all of them are durable.
//! - After a refill, the journal gets a new id before the node reports its position again.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::durability::checker::DurabilityChecker;
use ringfort_base::id::NodeId;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::cluster::durability::{
    DurablePositions, JournalCheck, JournalGap, JournalPosition, RecordedPositions,
    ReportedPosition, VoteGuard,
};
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::sources::MergeSources;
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

/// How long a starting node waits for every peer to report which journal positions it last saw from
/// this node. After that, the reports of a majority (counting this node) are enough. This timeout
/// exceeds the longest delay between reconnection attempts.
const ALL_PEERS_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between checks while a journal is unverified or being refilled.
const ACTIVE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the peers' journal positions are saved, if they changed. A save writes and syncs one
/// small file, and no request waits for it.
///
/// A crash loses the positions received since the last save. That rarely matters, because every
/// node records them. A peer's lost writes go unnoticed only if all other nodes lose those
/// positions too.
const POSITION_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The journal positions to verify against the peers: normally those at the start of this process.
/// If an earlier run ended with a journal still unverified, that run's start position is used
/// instead.
#[derive(Debug, Clone, Copy)]
pub struct StartPositions {
    /// The incarnation number of this run, which increases with each start of the process.
    pub incarnation: u64,
    /// The sequence number of the data journal's last durable group commit.
    pub data_position: u64,
    /// The sequence number of the control journal's last durable group commit.
    pub control_position: u64,
    pub has_other_voters: bool,
}

/// The unfinished checks of the data journal and the control journal.
#[derive(Default)]
struct PendingChecks {
    data: Option<JournalCheck>,
    control: Option<JournalCheck>,
}

/// The state of this node while its data is unverified or lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossView {
    /// The cause of the loss. It is `None` while the node still waits for its peers' responses.
    pub cause: Option<String>,
    /// The number of partitions that have been refilled so far.
    pub refilled_partitions: usize,
    pub total_partitions: usize,
    /// Whether the refill cannot finish until an operator accepts that writes may be lost.
    pub is_blocked: bool,
}

fn journal_position(
    journal_state: JournalState,
    group_at_start: u64,
    last_group: u64,
) -> JournalPosition {
    JournalPosition {
        journal_id: journal_state.journal_id,
        group_at_start,
        last_group,
    }
}

/// Tracks whether this node still has all writes that it acknowledged.
pub struct Durability {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    store: Arc<DiskStore>,
    start_positions: Mutex<StartPositions>,
    pending_checks: Mutex<PendingChecks>,
    wakeup: Notify,
    /// The refill's progress at the last check, as `(refilled partitions, total partitions)`.
    refill_progress: Mutex<(usize, usize)>,
    /// The layout version under which a refill last finished dropping the keys that this node does
    /// not own. A refill drops those keys before it copies any partition.
    pruned_layout_version: Mutex<Option<u64>>,
}

impl Durability {
    /// Decides which journals must be verified, and records that on disk. The data journal is
    /// checked only if other nodes hold replicas of this node's data, and the control journal only
    /// if the Raft group has other voters.
    pub fn open(
        runtime: &Runtime,
        at_start: StartPositions,
        identity: &Identity,
    ) -> std::io::Result<Self> {
        let cluster = &runtime.cluster;
        let state = runtime.control.state();
        let durability_file = &cluster.durability;

        let has_co_owners = !state.layout.co_owners_of(identity.node).is_empty();
        // A node that has just joined is not initialized yet, and has acknowledged no writes.
        let must_check_data = identity.is_initialized
            && has_co_owners
            && durability_file.read(|saved| saved.loss.is_none());
        let must_check_control =
            at_start.has_other_voters && durability_file.read(|saved| !saved.has_lost_raft_state);

        let save_result = durability_file.update(|saved| {
            saved.data_journal.unconfirmed_group = must_check_data.then(|| {
                saved
                    .data_journal
                    .unconfirmed_group
                    .unwrap_or(at_start.data_position)
            });
            saved.raft_journal.unconfirmed_group = must_check_control.then(|| {
                saved
                    .raft_journal
                    .unconfirmed_group
                    .unwrap_or(at_start.control_position)
            });
        });
        // If the disk is full, the change still applies in memory, and is written once there is
        // space.
        ignore_disk_full(save_result)?;

        let DurabilityState {
            data_journal,
            raft_journal,
            loss,
            ..
        } = durability_file.read(DurabilityState::clone);
        let at_start = StartPositions {
            data_position: data_journal
                .unconfirmed_group
                .unwrap_or(at_start.data_position),
            control_position: raft_journal
                .unconfirmed_group
                .unwrap_or(at_start.control_position),
            ..at_start
        };

        let deadline = MonotonicTime::now() + ALL_PEERS_TIMEOUT;
        let new_check = |journal_state: JournalState, position| {
            JournalCheck::new(
                journal_position(journal_state, position, position),
                deadline.as_millis(),
            )
        };
        cluster.set_has_all_acknowledged_data(!must_check_data && loss.is_none());
        Ok(Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            store: runtime.store.clone(),
            start_positions: Mutex::new(at_start),
            pending_checks: Mutex::new(PendingChecks {
                data: must_check_data.then(|| new_check(data_journal, at_start.data_position)),
                control: must_check_control
                    .then(|| new_check(raft_journal, at_start.control_position)),
            }),
            wakeup: Notify::new(),
            refill_progress: Mutex::default(),
            pruned_layout_version: Mutex::default(),
        })
    }

    /// The journal positions that this node reports to its peers.
    pub fn durable_positions(&self) -> Option<DurablePositions> {
        // Read the positions first, and check afterwards whether the journals are verified. Writes
        // that become durable in between are left to a later report.
        let last_data_group = self.store.journal().durable_group();
        let last_control_group = self.control.raft.durable_journal_group();

        // Omit a journal's position while a loss is recorded for it. The journal gets its new id
        // only when the loss record is cleared, and peers would mistake a position with the old id
        // for another loss.
        let (data_journal, control_journal) = self.cluster.durability.read(|saved| {
            (
                saved.loss.is_none().then_some(saved.data_journal),
                (!saved.has_lost_raft_state).then_some(saved.raft_journal),
            )
        });

        let at_start = *self.start_positions.lock();
        let is_control_verified = self.pending_checks.lock().control.is_none()
            && self.control.raft.vote_guard() == VoteGuard::Unrestricted;

        let data = match data_journal {
            Some(journal_state) if self.cluster.has_all_acknowledged_data() => Some(
                journal_position(journal_state, at_start.data_position, last_data_group),
            ),
            _ => None,
        };
        let control = match control_journal {
            Some(journal_state) if is_control_verified => Some(journal_position(
                journal_state,
                at_start.control_position,
                last_control_group,
            )),
            _ => None,
        };
        Some(DurablePositions {
            incarnation: at_start.incarnation,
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

    /// Handles a notice that this node may have lost writes, from a peer that was unreachable
    /// during the startup check. `last_seen` is the peer's record of this node's positions. If that
    /// record shows that a journal has lost writes, the journal's check is reopened.
    pub fn handle_loss_notice(&self, peer: NodeId, last_seen: RecordedPositions) {
        let at_start = *self.start_positions.lock();
        let (data_journal, control_journal) = self
            .cluster
            .durability
            .read(|saved| (saved.data_journal, saved.raft_journal));

        let find_gap =
            |recorded: Option<ReportedPosition>, journal_state: JournalState, start_position| {
                let recorded = recorded?;
                if recorded.incarnation < at_start.incarnation
                    && recorded.position.journal_id == journal_state.journal_id
                {
                    journal_position(journal_state, start_position, start_position)
                        .find_gap(&recorded.position)
                } else {
                    None
                }
            };

        let mut pending_checks = self.pending_checks.lock();
        if let Some(gap) = find_gap(last_seen.data, data_journal, at_start.data_position) {
            tracing::error!(from = %peer, gap = gap.describe(), "the journal is not what it was");
            self.cluster.set_has_all_acknowledged_data(false);
            pending_checks.data = Some(check_with_gap(
                gap,
                peer,
                journal_position(data_journal, at_start.data_position, at_start.data_position),
            ));
        }
        if let Some(gap) = find_gap(
            last_seen.control,
            control_journal,
            at_start.control_position,
        ) {
            tracing::error!(from = %peer, gap = gap.describe(), "the control journal is not what it was");
            self.control.raft.set_vote_guard(VoteGuard::Checking);
            pending_checks.control = Some(check_with_gap(
                gap,
                peer,
                journal_position(
                    control_journal,
                    at_start.control_position,
                    at_start.control_position,
                ),
            ));
        }

        drop(pending_checks);
        self.wakeup.notify_one();
    }

    /// Whether this node is copying its partitions back from the other owners after a loss.
    pub(crate) fn is_refilling(&self) -> bool {
        !self.cluster.has_all_acknowledged_data()
            && self.cluster.durability.read(|saved| {
                saved
                    .loss
                    .as_ref()
                    .is_some_and(|loss| loss.has_refill_begun)
            })
    }

    /// Whether the refill has finished dropping unowned keys under the layout in `view`.
    pub(crate) fn has_dropped_unowned_keys(&self, view: &View) -> bool {
        *self.pruned_layout_version.lock() == Some(view.state.layout.version)
    }

    pub(crate) fn mark_unowned_keys_dropped(&self, view: &View) {
        *self.pruned_layout_version.lock() = Some(view.state.layout.version);
    }

    /// Returns the state of the check or refill, or `None` if this node is known to have all
    /// acknowledged data.
    pub fn loss_view(&self) -> Option<LossView> {
        if self.cluster.has_all_acknowledged_data() {
            return None;
        }

        let cause = self
            .cluster
            .durability
            .read(|saved| saved.loss.as_ref().map(|loss| loss.description.clone()));
        let (refilled_partitions, total_partitions) = *self.refill_progress.lock();

        let view = self.control.view();
        let is_blocked = cause.is_some()
            && view.state.layout.assignments().any(|(_, assignment)| {
                !self.is_loss_accepted(&view, assignment)
                    && self.partial_refill_sources(&view, assignment).is_some()
            });
        Some(LossView {
            cause,
            refilled_partitions,
            total_partitions,
            is_blocked,
        })
    }

    /// Returns the replicas from which to refill a partition, or `None` if this node does not own
    /// the partition.
    pub(crate) fn refill_sources(
        &self,
        view: &View,
        assignment: &Assignment,
    ) -> Option<MergeSources> {
        let local_node = self.cluster.identity.node;
        if !assignment
            .lists()
            .any(|list| list.owners.contains(&local_node))
        {
            return None;
        }

        if self.is_loss_accepted(view, assignment)
            && let Some(sources) = self.partial_refill_sources(view, assignment)
        {
            return Some(sources);
        }
        Some(assignment.refill_sources(local_node, &view.state.all_bucket_quorums()))
    }

    /// Returns the sources for a partial refill of a partition, or `None` if a complete refill is
    /// possible. A refill is partial if the remaining replicas are too few to be sure of holding
    /// every acknowledged write.
    pub(crate) fn partial_refill_sources(
        &self,
        view: &View,
        assignment: &Assignment,
    ) -> Option<MergeSources> {
        let state = &view.state;
        let is_member = |node| state.member(node).is_some();
        assignment.partial_refill_sources(
            self.cluster.identity.node,
            &state.all_bucket_quorums(),
            is_member,
            |node| state.layout.is_lost(node),
        )
    }

    /// Whether an operator has accepted that writes may be lost. The operator either ran
    /// `doctor --accept-loss` on this node, or removed another owner with `remove --accept-loss`.
    fn is_loss_accepted(&self, view: &View, assignment: &Assignment) -> bool {
        self.cluster.durability.is_loss_accepted()
            || assignment
                .current
                .owners
                .iter()
                .any(|owner| view.state.accepted_lost_nodes.contains(owner))
    }

    async fn save_peer_positions(self: &Arc<Self>) {
        let state = self.control.state();
        if let Err(error) = self
            .update_saved_state(move |saved| {
                saved.peer_positions.retain(|node| !state.was_removed(node))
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
        select_journal: fn(&mut DurabilityState) -> &mut JournalState,
    ) -> Result<(), NodeError> {
        match self
            .update_saved_state(move |saved| select_journal(saved).unconfirmed_group = None)
            .await
        {
            Err(NodeError::Io { operation, source }) => {
                ignore_disk_full(Err(source)).map_err(NodeError::io(operation))
            }
            save_result => save_result,
        }
    }

    async fn update_saved_state(
        self: &Arc<Self>,
        change: impl FnOnce(&mut DurabilityState) + Send + 'static,
    ) -> Result<(), NodeError> {
        let this = self.clone();
        worker::run_blocking("saving the journal positions", move || {
            let save_result = this.cluster.durability.update(change);
            save_result.map_err(NodeError::io("saving the journal positions"))
        })
        .await
    }
}

/// Builds a journal check that already contains `peer`'s evidence of lost writes (`gap`).
fn check_with_gap(gap: JournalGap, peer: NodeId, local_position: JournalPosition) -> JournalCheck {
    let last_group = match gap {
        JournalGap::RolledBack { from, .. } | JournalGap::DifferentJournal { from } => from,
    };

    let mut check = JournalCheck::new(local_position, 0);
    check.record_report(
        peer,
        Some(&JournalPosition {
            last_group,
            ..local_position
        }),
    );
    check
}

/// Verifies the journals, refills lost data and saves the peers' journal positions.
impl Worker<Option<(DurabilityChecker, Instant)>> for Durability {
    const NAME: &str = "durability";

    async fn work(self: &Arc<Self>, task_state: &mut Option<(DurabilityChecker, Instant)>) -> Wake {
        let (checker, saved_at) =
            task_state.get_or_insert_with(|| (DurabilityChecker::new(self.clone()), time::mono()));
        if let Err(error) = checker.check().await {
            tracing::warn!(%error, "saving this node's standing failed and will be retried");
            worker::record_error(&error);
        }

        if saved_at.elapsed() + ACTIVE_CHECK_INTERVAL >= POSITION_SAVE_INTERVAL {
            *saved_at = time::mono();
            self.save_peer_positions().await;
        }

        if checker.is_idle() {
            Wake::Tick(POSITION_SAVE_INTERVAL)
        } else {
            Wake::Tick(ACTIVE_CHECK_INTERVAL)
        }
    }

    async fn signal(&self, _: &mut Option<(DurabilityChecker, Instant)>) {
        self.wakeup.notified().await;
    }

    async fn finish(self: &Arc<Self>, _: &mut Option<(DurabilityChecker, Instant)>) {
        self.save_peer_positions().await;
    }
}
