//! Keeps this node's data in step with the layout. It adopts each layout, pulls new partitions, reports progress, drops
//! partitions that it no longer owns, and delivers hints. One task does this and spawns the long jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::durability;
use crate::durability::Durability;
use crate::handoff::pull::{Pulling, Transfer, Turns};
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{HANDOFF_BUSY_PAUSE, REPORT_AGAIN};
use ringfort_base::time;
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::Keys;
use ringfort_kv::replica::Replica;
use ringfort_proto::cluster::handoff::Here;
use ringfort_proto::control::members::Change;
use ringfort_proto::control::part::Pause;
use ringfort_proto::control::{Command, Refused};
use ringfort_proto::kv::bucket::OutOfRange;
use ringfort_proto::kv::key::IndexKey;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::{Decision, StoreError};

mod anew;
pub mod give;
pub(crate) mod hinted;
pub(crate) mod pull;

/// How often a node looks after its partitions, reports and hints when nothing else makes it.
const RING_TICK: Duration = Duration::from_millis(200);
/// How long what could not be given up is left alone: the disk is full or an object damaged, and stays so for a while.
const FORGET_AGAIN: Duration = Duration::from_secs(5);
/// How long handoff may be paused: over a weekend. A pause that is forgotten keeps the cluster weak.
const HANDOFF_PAUSE_MAX: Duration = Duration::from_secs(72 * 3600);

/// How far this node is with the partitions that it is to own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Partitions that it still has to merge.
    pub partitions: usize,
    /// Bytes of objects that came for partitions since the start.
    pub bytes: u64,
    /// How long the rest takes at the pace so far; none before a partition is merged.
    pub eta: Option<Duration>,
}

/// How fast partitions come, while some are to come.
#[derive(Debug, Default)]
pub struct Pace {
    /// Since when, and how many there were then, or came to be since.
    since: Option<(Instant, usize)>,
    left: usize,
}

impl Pace {
    /// So many are left.
    pub fn left(&mut self, left: usize, now: Instant) {
        self.since = match self.since {
            _ if left == 0 => None,
            Some((since, all)) if left <= self.left => Some((since, all)),
            // More than before: another plan, whose pace is not known.
            Some(_) | None => Some((now, left)),
        };
        self.left = left;
    }

    /// How long the rest takes if it goes on so.
    #[must_use]
    pub fn eta(&self, now: Instant) -> Option<Duration> {
        let (since, all) = self.since?;
        let done = u32::try_from(all.saturating_sub(self.left)).ok().filter(|done| *done > 0)?;
        Some(now.saturating_duration_since(since) / done * u32::try_from(self.left).ok()?)
    }
}

/// What the task remembers from one look to the next.
struct Mover {
    pulls: BTreeMap<PartitionId, Pulling>,
    /// Partitions that this node was seen to hold: of another list of theirs it needs what differs, even where the others made
    /// that the present one before it said a word.
    had: BTreeSet<PartitionId>,
    turns: Arc<Turns>,
    telling: BTreeMap<NodeId, JoinHandle<()>>,
    report: Option<JoinHandle<()>>,
    reported: Option<Instant>,
    /// The layout's version at which everything that can be given up was.
    forgotten_at: Option<u64>,
    /// Ends with the version at which it began, where all went well: what changed meanwhile is looked at again.
    forgetting: Option<JoinHandle<Option<u64>>>,
    /// The layout's version for which another actor mints already: in it this node mints nothing for what it gives up.
    renewed_for: Arc<Mutex<Option<u64>>>,
    buckets: Option<BTreeSet<BucketId>>,
}

/// Moves partitions to and from this node.
pub struct Handoff {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    keys: Keys,
    replica: Arc<Replica>,
    durability: Arc<Durability>,
    /// Bytes of objects that came to this node since its start.
    handed_off: AtomicU64,
    pace: Mutex<Pace>,
}

impl Handoff {
    pub fn new(runtime: &Runtime, keys: Keys, replica: Arc<Replica>, durability: Arc<Durability>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            keys,
            replica,
            durability,
            handed_off: AtomicU64::default(),
            pace: Mutex::default(),
        }
    }

    /// How far this node is with the partitions that it is to own.
    #[must_use]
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
        Progress { partitions, bytes: self.handed_off.load(Ordering::Relaxed), eta }
    }

    /// Why partitions on their way wait, where they do. Who knows the time at which that ends is who is asked.
    #[must_use]
    pub fn pause(&self) -> Option<Pause> {
        self.control.state().pause.clone().filter(|pause| pause.until_ms > time::wall_ms())
    }

    /// Partitions on their way wait on every node, or go on.
    ///
    /// # Errors
    /// [`NodeError`]; also for a pause that is too long.
    pub async fn set_pause(&self, caller: &Caller, pause: Option<(String, Duration)>) -> Result<(), NodeError> {
        let since_ms = time::wall_ms();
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
            Ok(Pause { reason, since_ms, until_ms: since_ms.saturating_add(time::millis(lasts)) })
        });
        let pause = pause.transpose().map_err(NodeError::Control)?;
        self.control.order(caller, Command::Cluster(Change::PauseHandoff { pause })).await?;
        Ok(())
    }

    /// Looks after this node's part in the ring until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut moved = self.control.moved();
        let mut mover = Mover::new();
        loop {
            mover.look(&self).await;
            if self.store.is_burnt()
                && let Err(error) = self.store.renew().await
            {
                tracing::debug!(%error, "what minted something that the disk refused cannot be renewed yet");
            }
            tokio::select! {
                _sender_lives = moved.changed() => {}
                () = tokio::time::sleep(RING_TICK) => {}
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
            turns: Arc::new(Turns::new()),
            telling: BTreeMap::new(),
            report: None,
            reported: None,
            forgotten_at: None,
            forgetting: None,
            renewed_for: Arc::default(),
            buckets: None,
        }
    }

    async fn look(&mut self, handoff: &Arc<Handoff>) {
        let view = handoff.control.view();
        if let Err(error) = mark(handoff, &view).await {
            tracing::warn!(%error, "this node's part in the ring could not be noted; nothing is said of it");
            return;
        }
        self.purge(handoff, &view);
        if !handoff.cluster.is_serving() {
            if handoff.durability.is_refilling() && view.state.layout.is_lost(handoff.cluster.who.node) {
                self.pull(handoff, &view);
            }
            return;
        }
        self.pull(handoff, &view);
        self.report(handoff, &view);
        self.forget(handoff, &view).await;
        self.tell(handoff, &view);
    }

    /// Data of buckets that are removed goes; at the first look also that of those that went while this node was down, or
    /// that a crash in the middle of a removal left.
    fn purge(&mut self, handoff: &Handoff, view: &View) {
        let there: BTreeSet<BucketId> = view.state.buckets.values().map(|bucket| bucket.id).collect();
        match self.buckets.replace(there.clone()) {
            Some(before) => before.difference(&there).for_each(|gone| handoff.store.progress().purge(*gone)),
            None => handoff.store.progress().purge_others(there, BucketId(view.state.next_bucket)),
        }
    }

    /// Begins to merge the partitions that this node is to own, and gives up those that it is not to own any more.
    fn pull(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        self.turns.pause(handoff.pause().is_some());
        let numbers = view.state.numbers();
        let me = handoff.cluster.who.node;
        let refills = handoff.durability.is_refilling();
        let done = handoff.cluster.marks.read(|marks| marks.synced.clone());
        let mut left = 0;
        for (partition, assignment) in view.state.layout.assignments() {
            let since = done.get(&partition).copied().unwrap_or(0);
            if assignment.now.is_synced(me) || since > 0 || refills {
                self.had.insert(partition);
            }
            let wanted = if refills {
                durability::refill_of(assignment, view, me).filter(|sources| sources.since > since)
            } else {
                assignment.sources(me, &numbers).into_iter().find(|sources| sources.since > since)
            };
            left += usize::from(wanted.is_some());
            let same = self.pulls.get(&partition).is_some_and(|pulling| Some(&pulling.sources) == wanted.as_ref());
            let ended = self.pulls.get(&partition).is_some_and(Pulling::has_ended);
            if same && !ended {
                continue;
            }
            let Some(sources) = wanted else {
                // What was merged for a list that another plan replaces is here, though it does not count.
                if assignment.next.is_none() || !ended {
                    self.pulls.remove(&partition);
                }
                continue;
            };
            let before = self.pulls.remove(&partition);
            let here = if self.had.contains(&partition) { Here::Some } else { Here::Nothing };
            let transfer = Transfer::new(handoff, view, partition);
            let pulling = Pulling::begin(transfer, sources, Arc::clone(&self.turns), here, before);
            self.pulls.insert(partition, pulling);
        }
        handoff.pace.lock().left(left, time::mono());
    }

    /// Tells the cluster how far this node is, until the log shows it.
    fn report(&mut self, handoff: &Arc<Handoff>, view: &View) {
        let me = handoff.cluster.who.node;
        let (adopted, synced) = handoff.cluster.marks.read(|marks| (marks.adopted, marks.synced.clone()));
        let layout = &view.state.layout;
        let unknown = |(partition, since): &(PartitionId, u64)| {
            layout.assignment(*partition).lists().any(|list| list.since == *since && !list.is_synced(me))
        };
        let synced: Vec<_> = synced.into_iter().filter(unknown).collect();
        let is_new = layout.adopted.get(&me).is_none_or(|known| *known < adopted) || !synced.is_empty();
        let under_way = self.report.as_ref().is_some_and(|report| !report.is_finished());
        let just_said = self.reported.is_some_and(|at| at.elapsed() < RING_TICK);
        if !is_new || under_way || just_said || view.state.member(me).is_none() {
            return;
        }
        self.reported = Some(time::mono());
        let handoff = handoff.clone();
        self.report = Some(worker::spawn("report", async move {
            let command = Command::Cluster(Change::Report { node: me, adopted, synced });
            if let Err(error) = handoff.control.group.propose(command).await {
                tracing::debug!(%error, "a report was not taken; it is said again");
                tokio::time::sleep(REPORT_AGAIN).await;
            }
        }));
    }

    /// Gives up what this node has no business with any more.
    async fn forget(&mut self, handoff: &Arc<Handoff>, view: &Arc<View>) {
        if self.forgetting.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let version = view.state.layout.version;
        if let Some(task) = self.forgetting.take()
            && let Some(began_at) = task.await.ok().flatten()
        {
            self.forgotten_at = Some(began_at);
        }
        if self.forgotten_at != Some(version) && view.state.layout.is_at_rest() && view.state.members.len() > 1 {
            let handoff = handoff.clone();
            let view = Arc::clone(view);
            let renewed_for = Arc::clone(&self.renewed_for);
            self.forgetting = Some(worker::spawn("giving up partitions", async move {
                let done = forget(&handoff, &view, &renewed_for).await;
                match done {
                    Ok(()) => Some(version),
                    Err(error) => {
                        tracing::warn!(%error, "what others own now could not be given up");
                        let mut moved = handoff.control.moved();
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

    /// Tells those who missed something, one task for each.
    fn tell(&mut self, handoff: &Arc<Handoff>, view: &View) {
        self.telling.retain(|_, task| !task.is_finished());
        for other in handoff.cluster.hints.nodes() {
            if view.state.member(other).is_none() {
                handoff.cluster.hints.forget(other);
            } else if !self.telling.contains_key(&other) && !handoff.cluster.is_silent(other) {
                self.telling
                    .insert(other, worker::spawn("telling what was missed", hinted::run(handoff.clone(), other)));
            }
        }
    }
}

/// Notes durably what this node has adopted and who missed what, where it is not noted yet.
async fn mark(handoff: &Handoff, view: &View) -> Result<(), NodeError> {
    let version = view.state.layout.version;
    let missed = handoff.cluster.hints.marked();
    let noted = handoff.cluster.marks.read(|marks| marks.adopted >= version && marks.missed == missed);
    if noted {
        return Ok(());
    }
    handoff
        .cluster
        .change_marks(move |marks| {
            marks.adopted = marks.adopted.max(version);
            marks.missed = missed;
        })
        .await
}

/// Removes what others own now. Before the first key goes another actor mints, once for a version of the layout. Ends
/// where that changes: another look goes by the new one.
async fn forget(handoff: &Arc<Handoff>, view: &Arc<View>, renewed_for: &Mutex<Option<u64>>) -> Result<(), NodeError> {
    let me = handoff.cluster.who.node;
    let version = view.state.layout.version;
    for partition in PartitionId::all() {
        for bucket in view.state.buckets.values() {
            if !view.state.layout.may_forget(me, partition, bucket.numbers) {
                continue;
            }
            let looker = handoff.clone();
            let id = bucket.id;
            let index_keys = worker::block("looking what to give up", move || keys_of(&looker, partition, id)).await?;
            if index_keys.is_empty() {
                continue;
            }
            if *renewed_for.lock() != Some(version) {
                handoff.store.renew().await?;
                *renewed_for.lock() = Some(version);
            }
            tracing::info!(%partition, keys = index_keys.len(), "others own this part now; it is given up here");
            for key in index_keys {
                if handoff.control.view().state.layout.version != version {
                    return Ok(());
                }
                // It may have come to own it again.
                give_up(handoff, &key, || may_give_up(&handoff.control.view(), me, &key)).await?;
            }
        }
    }
    Ok(())
}

fn keys_of(handoff: &Handoff, partition: PartitionId, bucket: BucketId) -> Result<Vec<IndexKey>, NodeError> {
    handoff.keys.wait_for_index()?;
    let mut keys = Vec::new();
    handoff.store.scan(partition, bucket, Bound::Unbounded, &mut |key, _| {
        keys.push(key.clone());
        ControlFlow::Continue(())
    })?;
    Ok(keys)
}

/// Gives up what is at a place, durably, if it still may when its turn comes.
async fn give_up(handoff: &Handoff, key: &IndexKey, may: impl Fn() -> bool) -> Result<(), NodeError> {
    loop {
        let given_up = handoff
            .store
            .update(key, |held, _| if held.is_some() && may() { Decision::Remove(()) } else { Decision::Leave(()) });
        match given_up {
            Ok((Some(pending), ())) => return Ok(pending.durable().await?),
            Ok((None, ())) => return Ok(()),
            Err(StoreError::Busy) if !handoff.stopping.has_begun() => tokio::time::sleep(HANDOFF_BUSY_PAUSE).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Whether others own a place, by the numbers that its bucket has now. What is of no bucket is not given up: it is removed
/// where its bucket was.
fn may_give_up(view: &View, me: NodeId, key: &IndexKey) -> bool {
    let bucket = view.bucket(key.bucket());
    bucket.is_some_and(|bucket| view.state.layout.may_forget(me, key.partition(), bucket.numbers))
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
    use ringfort_proto::control::{Birth, Command, State};
    use ringfort_proto::kv::bucket::Definition;
    use ringfort_proto::kv::key::{IndexKey, Key};
    use ringfort_runtime::cluster::view::View;

    /// All of them adopt and are synced, until nothing is left to do.
    fn finish(state: &mut State) {
        let numbers = state.numbers();
        for node in [1, 2, 3, 1, 2, 3] {
            let lists = state
                .layout
                .assignments()
                .flat_map(|(p, assignment)| assignment.lists().map(move |list| (p, list.since)));
            let synced: Vec<_> = lists.collect();
            let version = state.layout.version;
            state.layout.report(NodeId(node), version, &synced, &numbers);
        }
        assert!(state.layout.is_at_rest());
    }

    #[test]
    fn a_place_is_given_up_by_the_numbers_that_its_bucket_has_now() {
        let mut state = State::default();
        let birth = Birth { cluster: ClusterId(1), node: NodeId(1), at_ms: 1, context_secret: [3; 32] };
        state.apply(Command::Begin(birth)).unwrap();
        state.layout_commit = LayoutCommit::Manual;
        let put = |n| Command::PutBucket {
            name: "b".into(),
            definition: Definition { n, r: 1, w: n, ..Definition::default() },
        };
        state.apply(put(1)).unwrap();
        let owners: Vec<_> = [1, 2, 3].map(NodeId).into();
        let nodes: BTreeMap<_, _> =
            owners.iter().map(|&node| (node, Candidate { zone: node.to_string(), weight: 1 })).collect();
        let plan = Plan { base: state.layout.planned, nodes, lists: vec![owners; PARTITIONS] };
        let numbers = state.numbers();
        state.layout.commit(plan, &numbers).unwrap();
        finish(&mut state);
        let key = IndexKey::new(BucketId(1), &Key::new(b"k".to_vec()).unwrap());
        let may = |state: &State| may_give_up(&View::new(1, Arc::new(state.clone())), NodeId(3), &key);
        assert!(may(&state), "one owner is enough");
        state.apply(put(3)).unwrap();
        assert!(!may(&state));
        finish(&mut state);
        assert!(!may(&state), "it is an owner now");
        state.apply(Command::RemoveBucket { name: "b".into() }).unwrap();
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
