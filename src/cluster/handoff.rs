//! Keeps this node's data consistent with the layout, which assigns partitions to nodes. One task
//! runs these steps, and spawns the long-running ones:
//!
//! - Adopt each layout version, by recording it on disk.
//! - Pull the partitions that this node gains: fetch them from other owners and merge them.
//! - Report progress to the Raft group, which replicates the layout as part of the control state.
//! - Drop the partitions that this node loses.
//! - Deliver hints: send other owners the writes that they missed.
//!
//! A node that has lost data uses the same pulls to copy it back. This is called a *refill*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use tokio::task::JoinHandle;

use crate::cleanup::{CleanupFailures, CleanupJob};
use crate::durability::Durability;
use crate::handoff::pull::{PartitionTransfer, PullLimiter, PullTask};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::CONTROL_REPORT_RETRY_DELAY;
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::Keys;
use ringfort_kv::replica::Replica;
use ringfort_proto::cluster::handoff::LocalCopy;
use ringfort_proto::control::Command;
use ringfort_proto::control::members::ClusterChange;
use ringfort_proto::control::part::HandoffPause;
use ringfort_proto::kv::bucket::OutOfRange;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::refusal::Refused;
use ringfort_runtime::budget::Budget;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;

mod anew;
pub mod gaps;
pub mod give;
pub(crate) mod hinted;
pub(crate) mod pull;
pub mod removal;

/// The handoff task checks for work at this interval, and also whenever the control state changes.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The retry delay after a failure to drop partitions. The usual causes, a full disk or a damaged
/// object, do not go away quickly.
const DROP_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The base timeout for detecting a stall. Handoff is stalled if no partition arrives within
/// `STALL_TIMEOUT_BASE + 10 * (average time per partition)`.
const STALL_TIMEOUT_BASE: Duration = Duration::from_secs(30);
/// The longest time for which an operator may pause handoff. It covers a weekend. Without a limit,
/// a forgotten pause would leave the cluster degraded.
const HANDOFF_PAUSE_MAX: Duration = Duration::from_secs(72 * 3600);

/// This node's progress in pulling its new partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PullProgress {
    /// The number of partitions that this node still has to pull.
    pub remaining_partitions: usize,
    /// Bytes of objects received since this process started.
    pub received_bytes: u64,
    /// The estimated time left, at the rate so far. It is `None` until a partition is merged, and
    /// while handoff is stalled.
    pub eta: Option<Duration>,
}

/// Measures how fast partitions arrive.
#[derive(Debug, Default)]
pub struct PullRate {
    /// When the measurement began, and how many partitions remained at that time.
    baseline: Option<(Instant, usize)>,
    remaining_count: usize,
    count_changed_at: Option<Instant>,
}

impl PullRate {
    pub fn record(&mut self, remaining_count: usize, now: Instant) {
        self.baseline = match self.baseline {
            _ if remaining_count == 0 => None,
            Some((began_at, initial_count)) if remaining_count <= self.remaining_count => {
                Some((began_at, initial_count))
            }
            // This is the first count, or a new layout has raised the count. Start a new
            // measurement.
            Some(_) | None => Some((now, remaining_count)),
        };

        if std::mem::replace(&mut self.remaining_count, remaining_count) != remaining_count {
            self.count_changed_at = Some(now);
        }
    }

    pub fn eta(&self, now: Instant) -> Option<Duration> {
        let (began_at, initial_count) = self.baseline?;
        let done_count = u32::try_from(initial_count.saturating_sub(self.remaining_count)).ok()?;
        if done_count == 0 {
            return None;
        }
        let time_per_partition = now.saturating_duration_since(began_at) / done_count;

        let is_stalled = now.saturating_duration_since(self.count_changed_at?)
            > STALL_TIMEOUT_BASE + time_per_partition * 10;
        if is_stalled {
            return None;
        }
        Some(time_per_partition * u32::try_from(self.remaining_count).ok()?)
    }
}

/// The state of the handoff task between its ticks.
#[derive(Default)]
pub struct HandoffDriver {
    pulls: BTreeMap<PartitionId, PullTask>,
    /// Partitions for which this node may already have data, so that a pull fetches only the
    /// differences. Any finished pull counts, even one that was never reported to the Raft group.
    held_partitions: BTreeSet<PartitionId>,
    /// The inputs of the last `update_pulls` call, if it found nothing to pull: the Raft log index,
    /// whether this node was refilling, and the merged layout version of each partition.
    last_idle_inputs: Option<(u64, bool, BTreeMap<PartitionId, u64>)>,
    limiter: Arc<PullLimiter>,
    /// The task that drops unowned keys before a refill.
    refill_drop_task: Option<JoinHandle<()>>,
    hint_deliveries: BTreeMap<NodeId, JoinHandle<()>>,
    report_task: Option<JoinHandle<()>>,
    reported_at: Option<Instant>,
    /// `(layout version, number of unsynced owners)` at the last successful drop of unowned
    /// partitions. An owner is unsynced until it reports that it has pulled its partition.
    ///
    /// A change of either value triggers another drop. The version alone would not suffice: a
    /// report from an unsynced owner can make more data droppable without changing the version.
    last_drop_inputs: Option<(u64, usize)>,
    /// The task that drops unowned partitions. On success it returns the new `last_drop_inputs`.
    /// They are captured when the task starts, so that a change while it runs triggers another
    /// drop.
    drop_task: Option<JoinHandle<Option<(u64, usize)>>>,
    /// The layout version in which `drop_moved_keys` last renewed this node's actor (its writer id
    /// in version vectors). One renewal per layout version is enough, because the node does not
    /// write to the dropped keys until the layout changes.
    actor_renewal_version: Arc<Mutex<Option<u64>>>,
}

/// Moves partitions to and from this node.
pub struct Handoff {
    budget: Arc<Budget>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    stopping: ShutdownSignal,
    store: Arc<DiskStore>,
    kv: Keys,
    replica: Arc<Replica>,
    durability: Arc<Durability>,
    /// Bytes of objects received since this process started.
    received_bytes: AtomicU64,
    pull_rate: Mutex<PullRate>,
    pub(crate) cleanup_failures: CleanupFailures,
    /// Finished pulls that are not yet recorded on disk. Each entry holds the partition, the layout
    /// version that introduced its owner list, and the highest purged tombstone timestamp.
    unsaved_merges: Mutex<Vec<(PartitionId, u64, Option<Stamp>)>>,
}

impl Handoff {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        replica: Arc<Replica>,
        durability: Arc<Durability>,
    ) -> Self {
        Self {
            budget: runtime.budget.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            kv,
            replica,
            durability,
            received_bytes: AtomicU64::default(),
            pull_rate: Mutex::default(),
            cleanup_failures: CleanupFailures::default(),
            unsaved_merges: Mutex::default(),
        }
    }

    pub fn progress(&self) -> PullProgress {
        let view = self.control.view();
        let local_node = self.cluster.identity.node;
        let bucket_quorums = view.state.all_bucket_quorums();
        let remaining_partitions = view
            .state
            .layout
            .assignments()
            .filter(|(_, assignment)| !assignment.sources(local_node, &bucket_quorums).is_empty())
            .count();

        let eta = self.pull_rate.lock().eta(time::mono());
        PullProgress {
            remaining_partitions,
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            eta,
        }
    }

    /// Returns the pause in force, if any. Each node decides by its own clock whether the pause has
    /// expired.
    pub fn current_pause(&self) -> Option<HandoffPause> {
        self.control
            .state()
            .handoff_pause
            .clone()
            .filter(|pause| pause.until_ms > WallTime::now().as_millis())
    }

    /// Pauses handoff on all nodes. `pause` holds the reason and the duration; `None` resumes
    /// handoff. Refuses a pause longer than `HANDOFF_PAUSE_MAX`.
    pub async fn set_pause(
        &self,
        caller: &Caller,
        pause: Option<(String, Duration)>,
    ) -> Result<(), NodeError> {
        let now = WallTime::now();
        let pause = match pause {
            Some((_, duration)) if duration > HANDOFF_PAUSE_MAX => {
                let hours = HANDOFF_PAUSE_MAX.as_secs() / 3600;
                return Err(NodeError::Control(Refused::from(OutOfRange {
                    field: "the time that handoff is paused, in seconds,".into(),
                    given: duration.as_secs(),
                    range: format!("at most {hours} h"),
                })));
            }
            Some((reason, duration)) => Some(HandoffPause {
                reason,
                since_ms: now.as_millis(),
                until_ms: (now + duration).as_millis(),
            }),
            None => None,
        };

        self.control
            .submit(
                caller,
                Command::Cluster(ClusterChange::PauseHandoff { pause }),
            )
            .await?;
        Ok(())
    }

    /// Saves new hints, and drops the hints for nodes that have left.
    async fn save_hints(&self) {
        let must_save = self.cluster.hints.has_unsaved() && !self.store.is_short_of_space();
        let mut departed_nodes = self.cluster.hints.nodes();
        departed_nodes.retain(|node| {
            self.cluster.is_serving() && self.control.state().member(*node).is_none()
        });
        if !must_save && departed_nodes.is_empty() {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        let save = worker::run_blocking("saving hints", move || {
            for node in departed_nodes {
                cluster.hints.remove_node(node);
            }
            if must_save {
                cluster.hints.save();
            }
            Ok(())
        });
        // If the save fails, the next tick retries it.
        let _save_result = save.await;
    }
}

impl HandoffDriver {
    async fn tick(&mut self, handoff: &Arc<Handoff>) {
        let view = handoff.control.view();
        if let Err(error) = record_adopted_layout(handoff, &view).await {
            tracing::warn!(%error, "this node's ring state could not be saved, so it is not reported");
            worker::record_error(&error);
            return;
        }

        if !handoff.cluster.is_serving() {
            if handoff.durability.is_refilling()
                && view.state.layout.is_lost(handoff.cluster.identity.node)
            {
                self.advance_refill(handoff, &view);
            }
            return;
        }

        self.update_pulls(handoff, &view);
        self.report_progress(handoff, &view);
        self.start_drop_task(handoff, &view).await;
        self.deliver_hints(handoff, &view);
    }

    /// Advances a refill after data loss: drops the keys that this node does not own, and then
    /// pulls. No pull starts while a drop is running, because a drop under an older layout could
    /// remove the pulled keys.
    fn advance_refill(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        if self
            .refill_drop_task
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            return;
        }
        if handoff.durability.has_dropped_unowned_keys(view) {
            return self.update_pulls(handoff, view);
        }

        let handoff = handoff.clone();
        let view = Arc::clone(view);
        self.refill_drop_task = Some(worker::spawn("giving up partitions", async move {
            match anew::drop_unowned_keys(&handoff, &view).await {
                Ok(()) => handoff.durability.mark_unowned_keys_dropped(&view),
                Err(error) => {
                    tracing::warn!(%error, "the refill cannot drop the keys that other nodes own");
                    tokio::time::sleep(DROP_RETRY_DELAY).await;
                }
            }
        }));
    }

    /// Starts a pull for each partition that this node is to own, and cancels the pulls that are no
    /// longer needed.
    fn update_pulls(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        let bucket_quorums = view.state.all_bucket_quorums();
        let local_node = handoff.cluster.identity.node;
        let is_refilling = handoff.durability.is_refilling();

        // The standby's next increment must compare every key that a pull stores, so its lag would
        // grow for as long as the pulls are faster. A refill does not yield: it restores redundancy.
        let now_ms = handoff.cluster.earliest_time_ms();
        let primary = view.state.sections.standby.primary();
        let yields_to_standby =
            !is_refilling && primary.is_some_and(|it| it.is_increment_overdue(now_ms));
        self.limiter
            .set_paused(yields_to_standby || handoff.current_pause().is_some());

        // Skip the scan below if the last scan found nothing to pull, and the inputs saved in
        // `last_idle_inputs` have not changed. The scan's other inputs matter only while there is
        // something to pull.
        if let Some((log_index, was_refilling, merged_versions)) = &self.last_idle_inputs
            && (*log_index, *was_refilling) == (view.index, is_refilling)
            && handoff
                .cluster
                .ring_state
                .read(|ring_state| ring_state.merged_partitions == *merged_versions)
        {
            return handoff.pull_rate.lock().record(0, time::mono());
        }

        let merged_versions = handoff
            .cluster
            .ring_state
            .read(|ring_state| ring_state.merged_partitions.clone());
        let mut remaining_count = 0;
        for (partition, assignment) in view.state.layout.assignments() {
            let merged_version = merged_versions.get(&partition).copied().unwrap_or(0);
            if assignment.current.is_synced(local_node) || merged_version > 0 || is_refilling {
                self.held_partitions.insert(partition);
            }
            let needed_sources = if is_refilling {
                handoff
                    .durability
                    .refill_sources(view, assignment)
                    .filter(|sources| sources.target_list_id > merged_version)
            } else {
                assignment
                    .sources(local_node, &bucket_quorums)
                    .into_iter()
                    .find(|sources| sources.target_list_id > merged_version)
            };
            remaining_count += usize::from(needed_sources.is_some());

            let has_same_sources = self
                .pulls
                .get(&partition)
                .is_some_and(|pull| Some(&pull.sources) == needed_sources.as_ref());
            let has_ended = self.pulls.get(&partition).is_some_and(PullTask::has_ended);
            if has_same_sources && !has_ended {
                continue;
            }

            let Some(sources) = needed_sources else {
                // No pull is needed now. If the pull has ended but the partition is still moving,
                // keep it in `pulls`. Another layout change may start a new pull, which then takes
                // over the old one's record of what was already fetched.
                if assignment.next.is_none() || !has_ended {
                    self.pulls.remove(&partition);
                }
                continue;
            };

            let previous_pull = self.pulls.remove(&partition);
            let local_copy = if self.held_partitions.contains(&partition) {
                LocalCopy::Partial
            } else {
                LocalCopy::Nothing
            };
            let transfer = PartitionTransfer::new(handoff, view, partition);
            let pull = PullTask::spawn(
                transfer,
                sources,
                Arc::clone(&self.limiter),
                local_copy,
                previous_pull,
            );
            self.pulls.insert(partition, pull);
        }

        self.last_idle_inputs = (remaining_count == 0 && self.pulls.is_empty()).then_some((
            view.index,
            is_refilling,
            merged_versions,
        ));
        handoff
            .pull_rate
            .lock()
            .record(remaining_count, time::mono());
    }

    /// Reports the adopted layout version and the merged partitions to the Raft group. Repeats the
    /// report until the control state reflects it.
    fn report_progress(&mut self, handoff: &Arc<Handoff>, view: &View) {
        let local_node = handoff.cluster.identity.node;
        let layout = &view.state.layout;
        let is_unreported = |(partition, list_version): &(PartitionId, u64)| {
            layout
                .assignment(*partition)
                .lists()
                .any(|list| list.since_version == *list_version && !list.is_synced(local_node))
        };
        let (adopted_version, synced_lists) = handoff.cluster.ring_state.read(|ring_state| {
            let merged_lists = ring_state
                .merged_partitions
                .iter()
                .map(|(partition, list_version)| (*partition, *list_version));
            (
                ring_state.adopted_layout_version,
                merged_lists.filter(is_unreported).collect::<Vec<_>>(),
            )
        });

        let has_unreported_progress = layout
            .adopted_versions
            .get(&local_node)
            .is_none_or(|reported_version| *reported_version < adopted_version)
            || !synced_lists.is_empty();
        let is_report_in_flight = self
            .report_task
            .as_ref()
            .is_some_and(|task| !task.is_finished());
        let was_just_sent = self
            .reported_at
            .is_some_and(|reported_at| reported_at.elapsed() < TICK_INTERVAL);
        if !has_unreported_progress
            || is_report_in_flight
            || was_just_sent
            || view.state.member(local_node).is_none()
        {
            return;
        }

        self.reported_at = Some(time::mono());
        let handoff = handoff.clone();
        self.report_task = Some(worker::spawn("report", async move {
            let command = Command::Cluster(ClusterChange::ReportProgress {
                node: local_node,
                adopted_version,
                synced_lists,
            });
            if let Err(error) = handoff.control.raft.propose(command).await {
                tracing::debug!(%error, "a report was not accepted, and will be resent");
                tokio::time::sleep(CONTROL_REPORT_RETRY_DELAY).await;
            }
        }));
    }

    /// Starts dropping the partitions that this node no longer owns, unless a drop is running or
    /// any partition is still moving.
    async fn start_drop_task(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        if self
            .drop_task
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            return;
        }

        let layout_version = view.state.layout.version;
        if let Some(task) = self.drop_task.take()
            && let Some(drop_inputs) = task.await.ok().flatten()
        {
            self.last_drop_inputs = Some(drop_inputs);
        }

        if !view.state.layout.has_no_transitions() || view.state.members.len() <= 1 {
            return handoff.cleanup_failures.clear(CleanupJob::MovedKeys);
        }

        let owner_lists = view
            .state
            .layout
            .assignments()
            .map(|(_, assignment)| &assignment.current);
        let unsynced_count = owner_lists
            .map(|list| {
                list.owners
                    .iter()
                    .filter(|owner| !list.is_synced(**owner))
                    .count()
            })
            .sum();

        if self.last_drop_inputs != Some((layout_version, unsynced_count)) {
            let handoff = handoff.clone();
            let view = Arc::clone(view);
            let actor_renewal_version = Arc::clone(&self.actor_renewal_version);
            self.drop_task = Some(worker::spawn("giving up partitions", async move {
                match drop_moved_keys(&handoff, &view, &actor_renewal_version).await {
                    Ok(()) => {
                        handoff.cleanup_failures.clear(CleanupJob::MovedKeys);
                        Some((layout_version, unsynced_count))
                    }
                    Err(error) => {
                        handoff
                            .cleanup_failures
                            .record(CleanupJob::MovedKeys, MonotonicTime::now());
                        tracing::warn!(%error, "what others own now could not be given up");

                        let mut index_changes = handoff.control.watch_index();
                        let layout_changed = async {
                            while handoff.control.view().state.layout.version == layout_version
                                && index_changes.changed().await.is_ok()
                            {
                            }
                        };
                        let _changed_or_elapsed =
                            tokio::time::timeout(DROP_RETRY_DELAY, layout_changed).await;
                        None
                    }
                }
            }));
        }
    }

    /// Starts one hint delivery task for each responsive peer that has hints waiting.
    fn deliver_hints(&mut self, handoff: &Arc<Handoff>, view: &View) {
        self.hint_deliveries.retain(|_, task| !task.is_finished());
        for peer in handoff.cluster.hints.nodes() {
            if view.state.member(peer).is_some()
                && !self.hint_deliveries.contains_key(&peer)
                && !handoff.cluster.is_unresponsive(peer)
            {
                self.hint_deliveries.insert(
                    peer,
                    worker::spawn(
                        "telling what was missed",
                        hinted::deliver_all(handoff.clone(), peer),
                    ),
                );
            }
        }
    }
}

/// Durably records the adopted layout version, if it changed.
async fn record_adopted_layout(handoff: &Handoff, view: &View) -> Result<(), NodeError> {
    let version = view.state.layout.version;
    if handoff
        .cluster
        .ring_state
        .read(|ring_state| ring_state.adopted_layout_version >= version)
    {
        return Ok(());
    }
    handoff
        .cluster
        .change_ring_state(move |ring_state| {
            ring_state.adopted_layout_version = ring_state.adopted_layout_version.max(version);
            ring_state.legacy_hints.clear();
        })
        .await
}

/// Drops the keys that this node no longer owns. Returns early if the layout version changes; a
/// later tick starts over.
///
/// Before the first removal in each layout version, the node switches to a new actor (its writer id
/// in version vectors). If the old actor wrote a dropped key again, the write would supersede that
/// actor's earlier versions on other nodes without having read them.
async fn drop_moved_keys(
    handoff: &Arc<Handoff>,
    view: &Arc<View>,
    actor_renewal_version: &Mutex<Option<u64>>,
) -> Result<(), NodeError> {
    let local_node = handoff.cluster.identity.node;
    let layout_version = view.state.layout.version;
    for partition in PartitionId::all() {
        for bucket in view.state.buckets.values() {
            if !view
                .state
                .layout
                .may_delete_data(local_node, partition, bucket.replication)
            {
                continue;
            }

            let mut keys = handoff.page_of_keys(partition, bucket.id, None).await?;
            if keys.is_empty() {
                continue;
            }

            if *actor_renewal_version.lock() != Some(layout_version) {
                handoff.store.renew_actor().await?;
                *actor_renewal_version.lock() = Some(layout_version);
            }

            let key_count = handoff
                .store
                .summaries()
                .bucket_totals(partition, bucket.id)
                .map(|totals| totals.keys);
            tracing::info!(%partition, keys = key_count, "others own this part now; it is given up here");

            while let Some(last_key) = keys.last().cloned() {
                if handoff.control.view().state.layout.version != layout_version {
                    return Ok(());
                }

                // Check the ownership again as each key is removed, because a layout change may
                // have given the key back to this node.
                let control = Arc::clone(&handoff.control);
                let is_still_unowned = move |key: &IndexKey, _: &_| {
                    let view = control.view();
                    view.state.layout.version == layout_version
                        && may_drop_key(&view, local_node, key)
                };
                handoff.remove_keys(keys, is_still_unowned).await?;
                keys = handoff
                    .page_of_keys(partition, bucket.id, Some(last_key))
                    .await?;
            }
        }
    }
    Ok(())
}

/// Whether this node may drop a key, according to the current replica counts of its bucket. Returns
/// false if the bucket is unknown, because a separate task deletes the keys of removed buckets.
fn may_drop_key(view: &View, local_node: NodeId, key: &IndexKey) -> bool {
    let bucket = view.bucket_info(key.bucket());
    bucket.is_some_and(|bucket| {
        view.state
            .layout
            .may_delete_data(local_node, key.partition(), bucket.replication)
    })
}

impl Worker<HandoffDriver> for Handoff {
    const NAME: &str = "ring";

    async fn work(self: &Arc<Self>, driver: &mut HandoffDriver) -> Wake {
        self.save_hints().await;
        driver.tick(self).await;
        if self.store.is_actor_blocked()
            && let Err(error) = self.store.renew_actor().await
        {
            tracing::debug!(%error, "the actor of a write that the disk refused cannot be renewed yet");
            worker::record_error(&error);
        }
        Wake::ControlChangeOrTick(TICK_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use std::collections::BTreeMap;
    use std::sync::Arc;

    use super::{PullRate, may_drop_key};
    use ringfort_base::id::{BucketId, ClusterId, NodeId};
    use ringfort_base::limits::PARTITIONS;
    use ringfort_base::time;
    use ringfort_proto::cluster::ring::layout::Candidate;
    use ringfort_proto::cluster::ring::plan::Plan;
    use ringfort_proto::control::members::LayoutCommit;
    use ringfort_proto::control::{ClusterIdentity, Command, State};
    use ringfort_proto::kv::bucket::Definition;
    use ringfort_proto::kv::key::{IndexKey, Key};
    use ringfort_runtime::control::view::View;

    #[test]
    fn a_stalled_handoff_has_no_estimate() {
        let start = time::mono();
        let time_after = |seconds| start + Duration::from_secs(seconds);
        let mut pull_rate = PullRate::default();
        pull_rate.record(101, start);
        pull_rate.record(1, time_after(100));
        assert_eq!(pull_rate.eta(time_after(100)), Some(Duration::from_secs(1)));

        pull_rate.record(1, time_after(200));
        assert_eq!(pull_rate.eta(time_after(200)), None);
    }

    /// Makes every node report that it has adopted the layout and pulled its partitions, so that
    /// all partitions finish moving.
    fn finish_transitions(state: &mut State) {
        let bucket_quorums = state.all_bucket_quorums();
        for node in [1, 2, 3, 1, 2, 3] {
            let lists = state
                .layout
                .assignments()
                .flat_map(|(partition, assignment)| {
                    assignment
                        .lists()
                        .map(move |list| (partition, list.since_version))
                });
            let synced_lists: Vec<_> = lists.collect();
            let version = state.layout.version;
            state
                .layout
                .handle_sync_report(NodeId(node), version, &synced_lists, &bucket_quorums);
        }
        assert!(state.layout.has_no_transitions());
    }

    #[test]
    fn dropping_a_key_depends_on_the_current_replica_count_of_its_bucket() {
        let mut state = State::default();
        let identity = ClusterIdentity {
            cluster: ClusterId(1),
            first_node: NodeId(1),
            created_ms: 1,
            context_secret: [3; 32],
        };
        state.apply(Command::Bootstrap(identity)).unwrap();
        state.layout_commit = LayoutCommit::Manual;
        let put_bucket = |replica_count| Command::PutBucket {
            name: "b".into(),
            definition: Definition {
                n: replica_count,
                r: 1,
                w: replica_count,
                ..Definition::default()
            },
        };
        state.apply(put_bucket(1)).unwrap();
        let owners: Vec<_> = [1, 2, 3].map(NodeId).into();
        let candidates: BTreeMap<_, _> = owners
            .iter()
            .map(|&node| {
                (
                    node,
                    Candidate {
                        zone: node.to_string(),
                        weight: 1,
                    },
                )
            })
            .collect();
        let plan = Plan {
            base_version: state.layout.planned_version,
            candidates,
            lists: vec![owners; PARTITIONS],
        };
        let bucket_quorums = state.all_bucket_quorums();
        state.layout.commit_plan(plan, &bucket_quorums).unwrap();
        finish_transitions(&mut state);
        let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
        let may_drop =
            |state: &State| may_drop_key(&View::new(1, Arc::new(state.clone())), NodeId(3), &key);
        assert!(may_drop(&state), "one owner is enough");
        state.apply(put_bucket(3)).unwrap();
        assert!(!may_drop(&state));
        finish_transitions(&mut state);
        assert!(!may_drop(&state), "it is an owner now");
        state
            .apply(Command::RemoveBucket { name: "b".into() })
            .unwrap();
        assert!(!may_drop(&state));
    }

    #[test]
    fn eta_extrapolates_the_rate_so_far_and_resets_for_a_new_plan() {
        let mut pull_rate = PullRate::default();
        let start = time::mono();
        let time_after = |seconds| start + Duration::from_secs(seconds);
        pull_rate.record(0, start);
        assert_eq!(pull_rate.eta(time_after(1)), None, "nothing is to come");
        pull_rate.record(100, start);
        assert_eq!(pull_rate.eta(time_after(1)), None, "nothing has come yet");
        pull_rate.record(75, time_after(10));
        assert_eq!(pull_rate.eta(time_after(10)), Some(Duration::from_secs(30)));
        pull_rate.record(200, time_after(20));
        assert_eq!(
            pull_rate.eta(time_after(21)),
            None,
            "another plan has another pace"
        );
        pull_rate.record(150, time_after(30));
        assert_eq!(pull_rate.eta(time_after(30)), Some(Duration::from_secs(30)));
        pull_rate.record(0, time_after(40));
        assert_eq!(pull_rate.eta(time_after(40)), None);
    }
}
