//! Runs anti-entropy on this node. `survey` scans each partition, `compare` repairs differences with other owners, and
//! `tombstones` purges. `answer` serves the requests of peers. `view` and `nodes` report progress for this node and for
//! all. The cores `exchange`, `merkle` and `purge` in `proto::cluster` make the decisions.
//!
//! Anti-entropy stores no state, so a start scans everything again. Hints, handoff and read repair act sooner, and
//! anti-entropy finds what they miss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::cluster::repair::compare::Comparing;
use crate::cluster::repair::nodes::Digested;
use crate::cluster::repair::survey::Survey;
use crate::cluster::view::{Lane, View, now_ms};
use crate::{Node, worker};
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{
    ANSWER_BUDGET, COMPARISONS_AT_ONCE, COMPARISONS_AT_WORK, PARTITIONS, REPAIR_OVERLAY_BYTES, ROOTS_EVERY,
};
use ringfort_base::time;
use ringfort_proto::cluster::exchange::{Ended, Ledger, Root};
use ringfort_proto::message::{Request, RequestFrame, Response, ResponseFrame};

mod answer;
mod compare;
pub mod nodes;
mod survey;
mod tombstones;
pub mod view;

/// What was done since the start.
#[derive(Debug, Default)]
pub struct Counts {
    /// Partitions compared with another owner, by their roots.
    pub compared: AtomicU64,
    pub differing: AtomicU64,
    /// Keys that another owner's copy changed here.
    pub brought: AtomicU64,
    /// Keys that another owner merged from here.
    pub sent: AtomicU64,
    /// Bytes of objects that moved for it.
    pub bytes: AtomicU64,
    pub surveyed: AtomicU64,
    /// Bytes read for that.
    pub surveyed_bytes: AtomicU64,
    pub purged: AtomicU64,
}

#[derive(Debug, Default)]
pub struct Repair {
    /// What was found in each partition; bounded by their number and that of buckets: 16 bytes for each that has data there.
    surveys: Mutex<BTreeMap<PartitionId, Survey>>,
    ledger: Mutex<Ledger>,
    /// When roots are asked for next, on the steady clock.
    next_round_ms: AtomicU64,
    /// The digests of the control state, as they were made last.
    digested: Mutex<Option<Digested>>,
    /// For people.
    pub counts: Counts,
}

fn count(counter: &AtomicU64, more: usize) {
    counter.fetch_add(more as u64, Ordering::Relaxed);
}

/// The buckets of which two nodes hold the same, once all is well.
fn shared_buckets(view: &View, one: NodeId, other: NodeId, partition: PartitionId) -> BTreeSet<BucketId> {
    let assignment = view.assignment(partition);
    let shared = view.state.buckets.values().filter(|bucket| assignment.shares(one, other, bucket.numbers));
    shared.map(|bucket| bucket.id).collect()
}

impl Node {
    /// What this node holds of a partition, of the buckets that another one owns there as well; none before it was looked
    /// through, and where this node is no source of it itself.
    fn root(&self, view: &View, other: NodeId, partition: PartitionId) -> Option<Root> {
        if !self.may_give(view, partition) {
            return None;
        }
        let surveys = self.0.upkeep.repair.surveys.lock();
        let survey = surveys.get(&partition)?;
        let (assignment, me) = (view.assignment(partition), self.who().node);
        let counts = |id: BucketId| view.bucket(id).is_some_and(|known| assignment.shares(me, other, known.numbers));
        Some(Root { sum: survey.sum_of(counts), settled: survey.as_of >= self.0.store.changed(partition) })
    }

    /// Compares what this node holds with what the other owners do, until the node stops.
    pub async fn keep_repaired(self) {
        let mut rounds = Rounds { under_way: Vec::new(), turns: Arc::new(Semaphore::new(COMPARISONS_AT_WORK)) };
        loop {
            self.0.upkeep.repair.next_round_ms.store(now_ms() + time::millis(ROOTS_EVERY), Ordering::Relaxed);
            tokio::select! {
                () = self.drained() => return,
                () = tokio::time::sleep(ROOTS_EVERY) => {}
            }
            if self.cluster().is_serving() && self.0.store.overlay_bytes() < REPAIR_OVERLAY_BYTES {
                rounds.round(&self).await;
            }
        }
    }
}

/// Comparisons, round after round.
struct Rounds {
    under_way: Vec<JoinHandle<()>>,
    turns: Arc<Semaphore>,
}

impl Rounds {
    async fn round(&mut self, node: &Node) {
        self.under_way.retain(|comparing| !comparing.is_finished());
        let view = node.view();
        let me = node.who().node;
        let partitions = |other: NodeId| {
            let both = |partition: &PartitionId| !shared_buckets(&view, me, other, *partition).is_empty();
            PartitionId::all().filter(both).collect::<BTreeSet<_>>()
        };
        let others = view.state.members.keys().copied().filter(|other| *other != me);
        let pairs: BTreeMap<NodeId, BTreeSet<PartitionId>> =
            others.map(|other| (other, partitions(other))).filter(|(_, partitions)| !partitions.is_empty()).collect();
        node.0
            .upkeep
            .repair
            .ledger
            .lock()
            .keep(|partition, other| pairs.get(&other).is_some_and(|partitions| partitions.contains(&partition)));
        let there = pairs.into_iter().filter(|(other, _)| !node.cluster().is_silent(*other));
        let asked = there.map(|(other, partitions)| ask_roots(node, &view, other, partitions));
        for (other, roots) in join_all(asked).await {
            self.compare(node, &view, other, roots);
        }
    }

    fn compare(&mut self, node: &Node, view: &Arc<View>, other: NodeId, roots: Vec<(PartitionId, Root)>) {
        let repair = &node.0.upkeep.repair;
        for (partition, theirs) in roots {
            let Some(mine) = node.root(view, other, partition) else { continue };
            count(&repair.counts.compared, 1);
            let full = self.under_way.len() >= COMPARISONS_AT_ONCE;
            let me = node.who().node;
            let begins = repair.ledger.lock().roots(me, other, partition, (mine, theirs), now_ms());
            if begins && full {
                repair.ledger.lock().ended(other, partition, None, now_ms());
            } else if begins {
                let comparing = Comparing::new(node, view, other, partition, Arc::clone(&self.turns));
                self.under_way.push(worker::spawn("comparing a partition", comparing.run()));
            }
        }
    }
}

/// What another node holds of partitions, where it says so.
async fn ask_roots(
    node: &Node,
    view: &View,
    other: NodeId,
    partitions: BTreeSet<PartitionId>,
) -> (NodeId, Vec<(PartitionId, Root)>) {
    let asked = partitions.iter().map(|partition| (*partition, view.assignment(*partition).epoch)).collect();
    let question = RequestFrame {
        epoch: view.state.layout.version,
        view: view.index,
        steady_ms: now_ms(),
        left_ms: time::millis(ANSWER_BUDGET),
        floor: 0,
        stamp: node.cluster().stamp(),
        request: Request::Roots { partitions: asked },
    };
    let roots = match node.cluster().ask(other, Lane::Bulk, question.encode(), ANSWER_BUDGET).await {
        Ok(ResponseFrame { response: Response::Roots(roots), .. })
            if roots.len() == partitions.len() && roots.len() <= PARTITIONS =>
        {
            roots
        }
        Ok(_) | Err(_) => Vec::new(),
    };
    (other, partitions.into_iter().zip(roots).filter_map(|(partition, root)| Some((partition, root?))).collect())
}

/// A comparison has ended.
fn note(node: &Node, other: NodeId, partition: PartitionId, ended: Option<Ended>) {
    let repair = &node.0.upkeep.repair;
    repair.ledger.lock().ended(other, partition, ended, now_ms());
    let Some(ended) = ended.filter(|ended| ended.differing > 0) else { return };
    count(&repair.counts.differing, ended.differing);
    tracing::info!(
        %partition, node = %other, keys = ended.differing, brought = ended.brought, sent = ended.sent,
        "this partition was not the same on both nodes; it is repaired"
    );
}
