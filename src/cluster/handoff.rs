//! Keeps this node's data in step with the layout. It adopts each layout, pulls new partitions,
//! reports progress, drops partitions that it no longer owns, and delivers hints. One task does
//! this and spawns the long jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ringfort_base::tick;
use ringfort_base::time::{self, SteadyTime, WallTime};
use tokio::task::JoinHandle;

use crate::cleanup::{Failures, Job};
use crate::durability::Durability;
use crate::handoff::pull::{Pulling, Transfer, Turns};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::REPORT_AGAIN;
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::Keys;
use ringfort_kv::replica::Replica;
use ringfort_proto::cluster::handoff::Here;
use ringfort_proto::control::members::Change;
use ringfort_proto::control::part::Pause;
use ringfort_proto::control::{Command, Refused};
use ringfort_proto::kv::bucket::OutOfRange;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Stamp;
use ringfort_runtime::budget::Budget;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;

mod anew;
mod gaps;
pub mod give;
pub(crate) mod hinted;
pub(crate) mod pull;
mod removal;

/// How often partitions, reports and hints are checked while the control state does not change.
const RING_TICK: Duration = Duration::from_millis(250);
/// The wait after dropping partitions failed. The cause, a full disk or a damaged object, lasts a
/// while.
const FORGET_AGAIN: Duration = Duration::from_secs(5);
/// Handoff is stalled if no partition arrives for this long beyond ten times the average.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// The longest pause of handoff: a weekend. A forgotten pause leaves the cluster degraded.
const HANDOFF_PAUSE_MAX: Duration = Duration::from_secs(72 * 3600);

/// This node's progress in pulling its new partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Partitions still to merge.
    pub partitions: usize,
    /// Bytes of objects received since the start.
    pub bytes: u64,
    /// The time left at the pace so far. `None` until a partition is merged, and while the rest is
    /// stalled.
    pub eta: Option<Duration>,
}

/// Measures how fast partitions arrive.
#[derive(Debug, Default)]
pub struct Pace {
    /// The start of the measurement, and the partitions left at that time.
    since: Option<(Instant, usize)>,
    left: usize,
    changed_at: Option<Instant>,
}

impl Pace {
    pub fn left(&mut self, left: usize, now: Instant) {
        self.since = match self.since {
            _ if left == 0 => None,
            Some((since, all)) if left <= self.left => Some((since, all)),
            // The count rose, so this is a new plan with an unknown pace.
            Some(_) | None => Some((now, left)),
        };
        if std::mem::replace(&mut self.left, left) != left {
            self.changed_at = Some(now);
        }
    }

    pub fn eta(&self, now: Instant) -> Option<Duration> {
        let (since, all) = self.since?;
        let done = u32::try_from(all.saturating_sub(self.left))
            .ok()
            .filter(|done| *done > 0)?;
        let each = now.saturating_duration_since(since) / done;

        let is_stalled =
            now.saturating_duration_since(self.changed_at?) > STALLED_AFTER + each * 10;
        (!is_stalled).then_some(each * u32::try_from(self.left).ok()?)
    }
}

/// The task's state between ticks.
struct Mover {
    pulls: BTreeMap<PartitionId, Pulling>,
    /// Partitions that this node is known to have held. For a new list it pulls only the
    /// differences, even if that list became current before this node reported.
    had: BTreeSet<PartitionId>,
    /// The view, whether this node refilled, and its synced partitions, when it last found no work.
    nothing_to_pull: Option<(u64, bool, BTreeMap<PartitionId, u64>)>,
    turns: Arc<Turns>,
    /// Drops unowned keys before a refill.
    pruning: Option<JoinHandle<()>>,
    telling: BTreeMap<NodeId, JoinHandle<()>>,
    report: Option<JoinHandle<()>>,
    reported: Option<Instant>,
    /// The layout version and the number of unsynced owners for which all unowned partitions were
    /// dropped. A transition can end before its last owner is synced, and that owner's report
    /// changes no version.
    forgotten_at: Option<(u64, usize)>,
    /// On success returns the values that it started with, so that later changes are checked again.
    forgetting: Option<JoinHandle<Option<(u64, usize)>>>,
    /// The layout version for which the actor was already renewed. In that version this node mints
    /// nothing for the keys that it drops.
    renewed_for: Arc<Mutex<Option<u64>>>,
}

/// Moves partitions to and from this node.
pub struct Handoff {
    budget: Arc<Budget>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    keys: Keys,
    replica: Arc<Replica>,
    durability: Arc<Durability>,
    /// Bytes of objects received since the start.
    handed_off: AtomicU64,
    pace: Mutex<Pace>,
    pub(crate) cleanup_failures: Failures,
    /// Merged partitions that are not yet in the marks, each with the version of its owner list and
    /// its purged stamp.
    merged: Mutex<Vec<(PartitionId, u64, Option<Stamp>)>>,
}

impl Handoff {
    pub fn new(
        runtime: &Runtime,
        keys: Keys,
        replica: Arc<Replica>,
        durability: Arc<Durability>,
    ) -> Self {
        Self {
            budget: runtime.budget.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            keys,
            replica,
            durability,
            handed_off: AtomicU64::default(),
            pace: Mutex::default(),
            cleanup_failures: Failures::default(),
            merged: Mutex::default(),
        }
    }

    pub fn progress(&self) -> Progress {
        let view = self.control.view();
        let me = self.cluster.who.node;
        let numbers = view.state.numbers();
        let partitions = view
            .state
            .layout
            .assignments()
            .filter(|(_, assignment)| !assignment.sources(me, &numbers).is_empty())
            .count();
        let eta = self.pace.lock().eta(time::mono());
        Progress {
            partitions,
            bytes: self.handed_off.load(Ordering::Relaxed),
            eta,
        }
    }

    /// The pause in force, if any. Each node decides by its own clock whether it has expired.
    pub fn pause(&self) -> Option<Pause> {
        self.control
            .state()
            .pause
            .clone()
            .filter(|pause| pause.until_ms > WallTime::now().as_millis())
    }

    /// Pauses handoff on all nodes, or resumes it with `None`. Refuses a pause longer than
    /// `HANDOFF_PAUSE_MAX`.
    pub async fn set_pause(
        &self,
        caller: &Caller,
        pause: Option<(String, Duration)>,
    ) -> Result<(), NodeError> {
        let since = WallTime::now();
        let pause = pause.map(|(reason, lasts)| {
            if lasts > HANDOFF_PAUSE_MAX {
                let hours = HANDOFF_PAUSE_MAX.as_secs() / 3600;
                let range = format!("at most {hours} h");
                let given = lasts.as_secs();
                return Err(Refused::from(OutOfRange {
                    field: "the time that handoff is paused, in seconds,",
                    given,
                    range,
                }));
            }
            Ok(Pause {
                reason,
                since_ms: since.as_millis(),
                until_ms: (since + lasts).as_millis(),
            })
        });
        let pause = pause.transpose().map_err(NodeError::Control)?;
        self.control
            .submit(caller, Command::Cluster(Change::PauseHandoff { pause }))
            .await?;
        Ok(())
    }

    /// Saves new hints, and drops those for nodes that have left.
    async fn save_hints(&self) {
        let saves = self.cluster.hints.has_unsaved() && !self.store.is_short_of_space();
        let mut gone = self.cluster.hints.nodes();
        gone.retain(|node| {
            self.cluster.is_serving() && self.control.state().member(*node).is_none()
        });
        if !saves && gone.is_empty() {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        let saved = worker::block("saving hints", move || {
            gone.into_iter().for_each(|node| cluster.hints.forget(node));
            if saves {
                cluster.hints.save();
            }
            Ok(())
        });
        let _else_at_the_next_tick = saved.await;
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut moved = self.control.watch_index();
        let mut mover = Mover::new();
        loop {
            self.save_hints().await;
            mover.look(&self).await;
            if self.store.is_burnt()
                && let Err(error) = self.store.renew().await
            {
                tracing::debug!(%error, "what minted something that the disk refused cannot be renewed yet");
            }
            tokio::select! {
                _sender_lives = moved.changed() => {}
                () = tick::next(RING_TICK) => {}
                () = self.stopping.begun() => return,
            }
        }
    }
}

impl Mover {
    fn new() -> Self {
        Self {
            pulls: BTreeMap::new(),
            had: BTreeSet::new(),
            nothing_to_pull: None,
            turns: Arc::new(Turns::new()),
            pruning: None,
            telling: BTreeMap::new(),
            report: None,
            reported: None,
            forgotten_at: None,
            forgetting: None,
            renewed_for: Arc::default(),
        }
    }

    async fn look(&mut self, handoff: &Arc<Handoff>) {
        let view = handoff.control.view();
        if let Err(error) = mark(handoff, &view).await {
            tracing::warn!(%error, "this node's part in the ring could not be noted; nothing is said of it");
            return;
        }
        if !handoff.cluster.is_serving() {
            if handoff.durability.is_refilling()
                && view.state.layout.is_lost(handoff.cluster.who.node)
            {
                self.refill(handoff, &view);
            }
            return;
        }
        self.pull(handoff, &view);
        self.report(handoff, &view);
        self.forget(handoff, &view).await;
        self.tell(handoff, &view);
    }

    /// Drops unowned keys, and then pulls. A pull under a newer layout must wait, or its keys could
    /// be dropped too.
    fn refill(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        if self
            .pruning
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            return;
        }
        if handoff.durability.is_pruned(view) {
            return self.pull(handoff, view);
        }

        let handoff = handoff.clone();
        let view = Arc::clone(view);
        self.pruning = Some(worker::spawn("giving up partitions", async move {
            match anew::drop_unowned(&handoff, &view).await {
                Ok(()) => handoff.durability.set_pruned(&view),
                Err(error) => {
                    tracing::warn!(%error, "the refill cannot drop the keys that other nodes own");
                    tokio::time::sleep(FORGET_AGAIN).await;
                }
            }
        }));
    }

    /// Starts a pull for each partition that this node is to own, and cancels the pulls that are no
    /// longer needed.
    fn pull(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        self.turns.pause(handoff.pause().is_some());
        let numbers = view.state.numbers();
        let me = handoff.cluster.who.node;
        let refills = handoff.durability.is_refilling();

        // Other inputs matter only while there is something to pull.
        if let Some((index, refilled, done)) = &self.nothing_to_pull
            && (*index, *refilled) == (view.index, refills)
            && handoff.cluster.marks.read(|marks| marks.synced == *done)
        {
            return handoff.pace.lock().left(0, time::mono());
        }

        let done = handoff.cluster.marks.read(|marks| marks.synced.clone());
        let mut left = 0;
        for (partition, assignment) in view.state.layout.assignments() {
            let since = done.get(&partition).copied().unwrap_or(0);
            if assignment.now.is_synced(me) || since > 0 || refills {
                self.had.insert(partition);
            }
            let wanted = if refills {
                handoff
                    .durability
                    .refill_of(view, assignment)
                    .filter(|sources| sources.since > since)
            } else {
                assignment
                    .sources(me, &numbers)
                    .into_iter()
                    .find(|sources| sources.since > since)
            };
            left += usize::from(wanted.is_some());
            let same = self
                .pulls
                .get(&partition)
                .is_some_and(|pulling| Some(&pulling.sources) == wanted.as_ref());
            let ended = self.pulls.get(&partition).is_some_and(Pulling::has_ended);
            if same && !ended {
                continue;
            }
            let Some(sources) = wanted else {
                // Keep a finished pull whose list another plan replaces. It does not count, but its
                // data is here.
                if assignment.next.is_none() || !ended {
                    self.pulls.remove(&partition);
                }
                continue;
            };
            let before = self.pulls.remove(&partition);
            let here = if self.had.contains(&partition) {
                Here::Some
            } else {
                Here::Nothing
            };
            let transfer = Transfer::new(handoff, view, partition);
            let pulling = Pulling::begin(transfer, sources, Arc::clone(&self.turns), here, before);
            self.pulls.insert(partition, pulling);
        }
        self.nothing_to_pull =
            (left == 0 && self.pulls.is_empty()).then_some((view.index, refills, done));
        handoff.pace.lock().left(left, time::mono());
    }

    /// Reports this node's progress until the control state shows it.
    fn report(&mut self, handoff: &Arc<Handoff>, view: &View) {
        let me = handoff.cluster.who.node;
        let layout = &view.state.layout;
        let unknown = |(partition, since): &(PartitionId, u64)| {
            layout
                .assignment(*partition)
                .lists()
                .any(|list| list.since == *since && !list.is_synced(me))
        };
        let (adopted, synced) = handoff.cluster.marks.read(|marks| {
            let all = marks
                .synced
                .iter()
                .map(|(partition, since)| (*partition, *since));
            (marks.adopted, all.filter(unknown).collect::<Vec<_>>())
        });

        let is_new =
            layout.adopted.get(&me).is_none_or(|known| *known < adopted) || !synced.is_empty();
        let under_way = self
            .report
            .as_ref()
            .is_some_and(|report| !report.is_finished());
        let just_said = self.reported.is_some_and(|at| at.elapsed() < RING_TICK);
        if !is_new || under_way || just_said || view.state.member(me).is_none() {
            return;
        }
        self.reported = Some(time::mono());
        let handoff = handoff.clone();
        self.report = Some(worker::spawn("report", async move {
            let command = Command::Cluster(Change::Report {
                node: me,
                adopted,
                synced,
            });
            if let Err(error) = handoff.control.group.propose(command).await {
                tracing::debug!(%error, "a report was not taken; it is said again");
                tokio::time::sleep(REPORT_AGAIN).await;
            }
        }));
    }

    /// Starts dropping the partitions that this node no longer owns.
    async fn forget(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        if self
            .forgetting
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            return;
        }
        let version = view.state.layout.version;
        if let Some(task) = self.forgetting.take()
            && let Some(began_at) = task.await.ok().flatten()
        {
            self.forgotten_at = Some(began_at);
        }

        if !view.state.layout.is_at_rest() || view.state.members.len() <= 1 {
            return handoff.cleanup_failures.clear(Job::MovedKeys);
        }

        let lists = view
            .state
            .layout
            .assignments()
            .map(|(_, assignment)| &assignment.now);
        let unsynced = lists
            .map(|list| {
                list.owners
                    .iter()
                    .filter(|owner| !list.is_synced(**owner))
                    .count()
            })
            .sum();
        if self.forgotten_at != Some((version, unsynced)) {
            let handoff = handoff.clone();
            let view = Arc::clone(view);
            let renewed_for = Arc::clone(&self.renewed_for);
            self.forgetting = Some(worker::spawn("giving up partitions", async move {
                let done = forget(&handoff, &view, &renewed_for).await;
                match done {
                    Ok(()) => {
                        handoff.cleanup_failures.clear(Job::MovedKeys);
                        Some((version, unsynced))
                    }
                    Err(error) => {
                        handoff
                            .cleanup_failures
                            .record(Job::MovedKeys, SteadyTime::now());
                        tracing::warn!(%error, "what others own now could not be given up");
                        let mut moved = handoff.control.watch_index();
                        let passes = async {
                            while handoff.control.view().state.layout.version == version
                                && moved.changed().await.is_ok()
                            {}
                        };
                        let _whichever_is_first = tokio::time::timeout(FORGET_AGAIN, passes).await;
                        None
                    }
                }
            }));
        }
    }

    /// Delivers hints, with one task per node.
    fn tell(&mut self, handoff: &Arc<Handoff>, view: &View) {
        self.telling.retain(|_, task| !task.is_finished());
        for other in handoff.cluster.hints.nodes() {
            if view.state.member(other).is_some()
                && !self.telling.contains_key(&other)
                && !handoff.cluster.is_silent(other)
            {
                self.telling.insert(
                    other,
                    worker::spawn(
                        "telling what was missed",
                        hinted::run(handoff.clone(), other),
                    ),
                );
            }
        }
    }
}

/// Durably records the adopted layout version, if it changed.
async fn mark(handoff: &Handoff, view: &View) -> Result<(), NodeError> {
    let version = view.state.layout.version;
    if handoff.cluster.marks.read(|marks| marks.adopted >= version) {
        return Ok(());
    }
    handoff
        .cluster
        .change_marks(move |marks| {
            marks.adopted = marks.adopted.max(version);
            marks.missed.clear();
        })
        .await
}

/// Drops the keys that this node no longer owns. Before the first one it renews the actor, once per
/// layout version. Returns early if the version changes, and a later tick starts over.
async fn forget(
    handoff: &Arc<Handoff>,
    view: &Arc<View>,
    renewed_for: &Mutex<Option<u64>>,
) -> Result<(), NodeError> {
    let me = handoff.cluster.who.node;
    let version = view.state.layout.version;
    for partition in PartitionId::all() {
        for bucket in view.state.buckets.values() {
            if !view.state.layout.may_forget(me, partition, bucket.numbers) {
                continue;
            }

            let mut keys = handoff.page_of_keys(partition, bucket.id, None).await?;
            if keys.is_empty() {
                continue;
            }
            if *renewed_for.lock() != Some(version) {
                handoff.store.renew().await?;
                *renewed_for.lock() = Some(version);
            }
            let count = handoff
                .store
                .summaries()
                .bucket(partition, bucket.id)
                .map(|totals| totals.keys);
            tracing::info!(%partition, keys = count, "others own this part now; it is given up here");

            while let Some(last) = keys.last().cloned() {
                if handoff.control.view().state.layout.version != version {
                    return Ok(());
                }

                // This node may own a key again by the time of its update.
                let control = Arc::clone(&handoff.control);
                let is_still_unowned = move |key: &IndexKey, _: &_| {
                    let view = control.view();
                    view.state.layout.version == version && may_give_up(&view, me, key)
                };
                handoff.remove_keys(keys, is_still_unowned).await?;
                keys = handoff
                    .page_of_keys(partition, bucket.id, Some(last))
                    .await?;
            }
        }
    }
    Ok(())
}

/// Whether this node may drop a key, by the current numbers of its bucket. False if the bucket is
/// unknown: the purge of a removed bucket deletes those keys.
fn may_give_up(view: &View, me: NodeId, key: &IndexKey) -> bool {
    let bucket = view.bucket(key.bucket());
    bucket.is_some_and(|bucket| {
        view.state
            .layout
            .may_forget(me, key.partition(), bucket.numbers)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use std::collections::BTreeMap;
    use std::sync::Arc;

    use super::{Pace, may_give_up};
    use ringfort_base::id::{BucketId, ClusterId, NodeId};
    use ringfort_base::limits::PARTITIONS;
    use ringfort_base::time;
    use ringfort_proto::cluster::ring::layout::Candidate;
    use ringfort_proto::cluster::ring::plan::Plan;
    use ringfort_proto::control::members::LayoutCommit;
    use ringfort_proto::control::{ClusterIdentity, Command, State};
    use ringfort_proto::kv::bucket::Definition;
    use ringfort_proto::kv::key::{IndexKey, Key};
    use ringfort_runtime::cluster::view::View;

    #[test]
    fn a_stalled_handoff_has_no_estimate() {
        let start = time::mono();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut pace = Pace::default();
        pace.left(101, start);
        pace.left(1, after(100));
        assert_eq!(pace.eta(after(100)), Some(Duration::from_secs(1)));

        pace.left(1, after(200));
        assert_eq!(pace.eta(after(200)), None);
    }

    /// Has all nodes adopt and sync until the layout is at rest.
    fn finish(state: &mut State) {
        let numbers = state.numbers();
        for node in [1, 2, 3, 1, 2, 3] {
            let lists = state
                .layout
                .assignments()
                .flat_map(|(p, assignment)| assignment.lists().map(move |list| (p, list.since)));
            let synced: Vec<_> = lists.collect();
            let version = state.layout.version;
            state
                .layout
                .report(NodeId(node), version, &synced, &numbers);
        }
        assert!(state.layout.is_at_rest());
    }

    #[test]
    fn a_place_is_given_up_by_the_numbers_that_its_bucket_has_now() {
        let mut state = State::default();
        let birth = ClusterIdentity {
            cluster: ClusterId(1),
            node: NodeId(1),
            at_ms: 1,
            context_secret: [3; 32],
        };
        state.apply(Command::Begin(birth)).unwrap();
        state.layout_commit = LayoutCommit::Manual;
        let put = |n| Command::PutBucket {
            name: "b".into(),
            definition: Definition {
                n,
                r: 1,
                w: n,
                ..Definition::default()
            },
        };
        state.apply(put(1)).unwrap();
        let owners: Vec<_> = [1, 2, 3].map(NodeId).into();
        let nodes: BTreeMap<_, _> = owners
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
            base: state.layout.planned,
            nodes,
            lists: vec![owners; PARTITIONS],
        };
        let numbers = state.numbers();
        state.layout.commit(plan, &numbers).unwrap();
        finish(&mut state);
        let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
        let may =
            |state: &State| may_give_up(&View::new(1, Arc::new(state.clone())), NodeId(3), &key);
        assert!(may(&state), "one owner is enough");
        state.apply(put(3)).unwrap();
        assert!(!may(&state));
        finish(&mut state);
        assert!(!may(&state), "it is an owner now");
        state
            .apply(Command::RemoveBucket { name: "b".into() })
            .unwrap();
        assert!(!may(&state));
    }

    #[test]
    fn the_rest_takes_as_long_as_what_came_did() {
        let mut pace = Pace::default();
        let began = time::mono();
        let after = |seconds| began + Duration::from_secs(seconds);
        pace.left(0, began);
        assert_eq!(pace.eta(after(1)), None, "nothing is to come");
        pace.left(100, began);
        assert_eq!(pace.eta(after(1)), None, "nothing has come yet");
        pace.left(75, after(10));
        assert_eq!(pace.eta(after(10)), Some(Duration::from_secs(30)));
        pace.left(200, after(20));
        assert_eq!(pace.eta(after(21)), None, "another plan has another pace");
        pace.left(150, after(30));
        assert_eq!(pace.eta(after(30)), Some(Duration::from_secs(30)));
        pace.left(0, after(40));
        assert_eq!(pace.eta(after(40)), None);
    }
}
