//! Builds a list from a read quorum of each partition, this node first. An owner may fall silent,
//! fail to read or know a newer layout. The list then resumes after the last complete key, with
//! other owners or the newer layout. It retries an owner only if no other is left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, try_join_all};

use crate::Keys;
use crate::list::Range;
use crate::list::here::{Gathered, Here, Part, has_moved};
use crate::snapshot::Snapshot;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};
use ringfort_base::limits::{KEY_BYTES_MAX, OPERATION_BUDGET, ROWS_BUDGET, ROWS_MAX};
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::cluster::ring;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Sibling;
use ringfort_proto::kv::quorum::Quorum;
use ringfort_proto::kv::rows;
use ringfort_proto::kv::rows::{Depth, Entry, Merging, Partitions, RowsRequest, Step, TooFew, Way};
use ringfort_proto::kv::strong::cell;
use ringfort_proto::message::{
    Request, RequestFrame, Response, ResponseFrame, SnapshotRequest, Why,
};
use ringfort_runtime::admission::Permit;
use ringfort_runtime::cluster::view::{Lane, View, draw, rule};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// How often one step of a list restarts because of a newer layout. Before each restart, this
/// node's view catches up with the owner that refused.
const ROWS_STALE_MAX: usize = 8;
/// Doubtful rows of a strong bucket that are read at a time. Each may bring a large value.
const DOUBTS_AT_ONCE: usize = 64;

/// Walks a bucket in key order over a read quorum, including deleted and expired keys.
pub struct Walk {
    kv: Keys,
    bucket: BucketId,
    partitions: Partitions,
    /// Starts after the last complete key.
    range: Range,
    depth: Depth,
    /// Entries wanted at a time.
    limit: usize,
    run: Option<Run>,
    /// The next rows of a strong bucket, with their doubts resolved.
    settled: VecDeque<Entry>,
    /// The partitions that each node could not list.
    without: BTreeMap<NodeId, Partitions>,
    /// The reason, if this node could not list some.
    why: Option<NodeError>,
    /// Shared with the scans, which keep it even after the client has disconnected.
    turn: Arc<Permit>,
    snapshot: Option<Arc<Snapshot>>,
    settles_every_row: bool,
}

/// A walk under one view, over a fixed set of owners.
struct Run {
    view: Arc<View>,
    kind: Kind,
    merging: Merging,
    here: Option<Box<Here>>,
}

pub enum Ready {
    Entry(Box<Entry>),
    /// Call [`Walk::fill`] first.
    Wanting,
    End,
}

enum OwnerRows {
    /// Its next rows, and whether more follow.
    Rows(Vec<Entry>, bool),
    /// The owner cannot list these partitions. The error is set only for this node.
    Without(Partitions, Option<NodeError>),
    /// The owner has a newer layout. Holds the index of its view.
    Stale(u64),
}

impl Walk {
    pub fn new(
        kv: &Keys,
        bucket: BucketId,
        mut range: Range,
        depth: Depth,
        limit: usize,
        turn: Arc<Permit>,
    ) -> Self {
        cut(&mut range); // The merge of two records needs their items.
        let depth = if kv
            .view()
            .bucket(bucket)
            .is_some_and(|known| known.kind == Kind::Map)
        {
            Depth::Whole
        } else {
            depth
        };
        let kv = kv.clone();
        let without = BTreeMap::new();
        Self {
            kv,
            bucket,
            partitions: ring::partition_of_all(bucket, &range.prefix)
                .map_or(Partitions::ALL, |one| Partitions::from_iter([one])),
            range,
            depth,
            limit,
            run: None,
            settled: VecDeque::new(),
            without,
            why: None,
            turn,
            snapshot: None,
            settles_every_row: false,
        }
    }

    /// Reads this snapshot, if one is given, in place of the present data.
    #[must_use]
    pub fn at(self, snapshot: Option<&Arc<Snapshot>>) -> Self {
        Self {
            snapshot: snapshot.cloned(),
            ..self
        }
    }

    /// Reads each row of a strong bucket with
    /// [`Strong::read_settled`](crate::strong::Strong::read_settled).
    #[must_use]
    pub(crate) fn settling_every_row(self) -> Self {
        Self {
            settles_every_row: true,
            ..self
        }
    }

    fn view(&self) -> Arc<View> {
        self.snapshot
            .as_ref()
            .map_or_else(|| self.kv.view(), |snapshot| Arc::clone(&snapshot.view))
    }

    /// Takes larger steps from now on. Each step enters every partition, however few rows it
    /// brings.
    pub(crate) fn widen(&mut self) {
        self.limit = (self.limit * 4).min(ROWS_MAX).max(self.limit);
    }

    /// Continues in a single partition, after this key.
    pub(crate) fn move_to(&mut self, partition: PartitionId, after: Vec<u8>) {
        (self.partitions, self.range.after, self.run) =
            (Partitions::from_iter([partition]), after, None);
        self.settled.clear();
    }

    /// The last complete key, or the start of the range.
    pub fn behind(&self) -> &[u8] {
        &self.range.after
    }

    /// The next entry, without waiting.
    pub fn ready(&mut self) -> Ready {
        // No key can have such a long prefix.
        if self.range.prefix.len() > KEY_BYTES_MAX {
            return Ready::End;
        }
        let Some(run) = &mut self.run else {
            return Ready::Wanting;
        };
        match self
            .settled
            .pop_front()
            .map_or_else(|| run.merging.step(), |entry| Step::Entry(Box::new(entry)))
        {
            Step::Entry(entry) => {
                self.range.after.clear();
                self.range.after.extend_from_slice(entry.key());
                Ready::Entry(entry)
            }
            Step::Wanting => Ready::Wanting,
            Step::End => Ready::End,
        }
    }

    /// Fetches rows from every owner whose rows are needed next. Fails with
    /// [`NodeError::TooFewOwners`] if a partition has no quorum, and with [`NodeError::TooSlow`] at
    /// the deadline.
    pub async fn fill(&mut self, until: SteadyTime) -> Result<(), NodeError> {
        // Owners that failed in an earlier step may have recovered.
        let mut forgivable = !self.without.is_empty();
        let mut stale = 0;
        while SteadyTime::now() < until && stale <= ROWS_STALE_MAX {
            let mut run = match self
                .run
                .take()
                .map_or_else(|| self.begin(), |run| Ok(Ok(run)))?
            {
                Ok(run) => run,
                Err(_) if forgivable => {
                    forgivable = false;
                    self.without.clear();
                    continue;
                }
                Err(too_few) => return Err(self.too_few(too_few)),
            };
            let mut is_whole = true;
            let mut ahead = None;
            for (from, heard) in self.hear(&mut run, until).await {
                is_whole &= self.took(&mut run, from, heard, &mut ahead);
            }
            if is_whole {
                // In a snapshot the highest accepted ballot wins, as it would in the first proposal
                // after a power cut.
                if run.kind.is_strong() && self.snapshot.is_none() {
                    self.settled = Box::pin(self.settle(&mut run)).await?.into();
                }
                self.run = Some(run);
                // If the bucket was removed, the rows may be only its remains.
                return self
                    .view()
                    .bucket(self.bucket)
                    .map(|_| ())
                    .ok_or(NodeError::BucketGone);
            }
            if let Some(ahead) = ahead {
                stale += 1;
                self.kv.0.control.wait_for_index(ahead, until).await;
            }
        }
        Err(NodeError::TooSlow {
            budget: OPERATION_BUDGET,
        })
    }

    /// Takes all rows of a strong bucket that are complete, and reads those again whose value may
    /// not be the chosen one.
    async fn settle(&self, run: &mut Run) -> Result<Vec<Entry>, NodeError> {
        let mut entries = Vec::new();
        while let Step::Entry(mut entry) = run.merging.step() {
            // While a partition moves, a value needs a majority of both its lists, and a list asks
            // only one.
            entry.is_doubtful |= run.view.assignment(entry.key.partition()).next.is_some();
            entry.is_doubtful |= self.settles_every_row;
            entries.push(*entry);
        }
        let mut doubtful: Vec<&mut Entry> = entries
            .iter_mut()
            .filter(|entry| entry.is_doubtful)
            .collect();
        for some in doubtful.chunks_mut(DOUBTS_AT_ONCE) {
            let found = try_join_all(some.iter().map(|entry| self.read_again(&entry.key))).await?;
            for (entry, object) in some.iter_mut().zip(found) {
                let key = entry.key.clone();
                let object = object.map(cell::plain).unwrap_or_default();
                **entry = match self.depth {
                    Depth::Brief => Entry::brief(key, object, run.kind),
                    Depth::Whole => Entry::whole(key, object),
                };
            }
        }
        Ok(entries)
    }

    async fn read_again(&self, key: &IndexKey) -> Result<Option<Sibling>, NodeError> {
        let strong = self.kv.strong();
        if self.settles_every_row {
            strong.read_settled(key).await
        } else {
            strong.read(key).await
        }
    }

    /// Plans a run under the current view, without the owners that are known to have failed.
    fn begin(&self) -> Result<Result<Run, TooFew>, NodeError> {
        let view = self.view();
        let me = self.kv.me();
        let known = view.bucket(self.bucket).ok_or(NodeError::BucketGone)?;
        let partitions = view
            .state
            .layout
            .assignments()
            .filter(|(partition, _)| self.partitions.contains(*partition));
        let rules: Vec<(PartitionId, Quorum)> = partitions
            .map(|(partition, assignment)| (partition, rule(assignment.reads(known.numbers))))
            .collect();

        let mut without = self.without.clone();
        if let Some(snapshot) = &self.snapshot {
            let absent = view
                .state
                .members
                .keys()
                .filter(|node| !snapshot.nodes.contains(node));
            without.extend(absent.map(|node| (*node, Partitions::ALL)));
        }
        let plan = match rows::plan(&rules, &classes(&self.kv, &rules), &without) {
            Ok(plan) => plan,
            Err(too_few) => return Ok(Err(too_few)),
        };
        let part = |partitions: &Partitions| Part {
            bucket: self.bucket,
            kind: known.kind,
            partitions: *partitions,
            range: self.range.clone(),
            depth: self.depth,
            snapshot: self.snapshot.as_ref().map(|snapshot| snapshot.id),
        };
        let here = plan
            .get(&me)
            .map(|mine| Box::new(Here::new(&self.kv, part(mine))));
        let merging = Merging::new(plan, self.range.way, known.kind, &self.range.after);
        Ok(Ok(Run {
            view,
            kind: known.kind,
            merging,
            here,
        }))
    }

    async fn hear(&self, run: &mut Run, until: SteadyTime) -> Vec<(NodeId, OwnerRows)> {
        let me = self.kv.me();
        let mut looks = None;
        let mut asks = Vec::new();
        for (node, partitions, after) in run.merging.wanted() {
            if node == me {
                looks = run.here.take();
            } else {
                asks.push(self.ask(&run.view, node, partitions, after, until));
            }
        }
        let look = async {
            match looks {
                Some(here) => Some(self.look_here(&run.view, here).await),
                None => None,
            }
        };
        let (looked, mut heard) = join(look, join_all(asks)).await;
        if let Some((here, mine)) = looked {
            run.here = here;
            heard.push((me, mine));
        }
        heard
    }

    async fn look_here(&self, view: &View, mut here: Box<Here>) -> (Option<Box<Here>>, OwnerRows) {
        if !self.kv.0.cluster.is_serving() {
            return (None, OwnerRows::Without(Partitions::ALL, None));
        }
        let limit = self.limit;
        let turn = Arc::clone(&self.turn);
        let partitions = here.partitions();
        let looked = worker::block("listing keys", move || {
            let _turn = turn;
            let gathered = here.gather(limit);
            Ok((here, gathered))
        });
        let (mut here, Gathered { entries, more }) = match looked.await {
            Ok(looked) => looked,
            Err(why) => return (None, OwnerRows::Without(Partitions::ALL, Some(why))),
        };
        if has_moved(&self.view(), view.state.layout.version, partitions) {
            return (None, OwnerRows::Stale(0));
        }
        if !here.lost.is_empty() {
            return (None, OwnerRows::Without(here.lost, here.why.take()));
        }
        (Some(here), OwnerRows::Rows(entries, more))
    }

    fn ask(
        &self,
        view: &View,
        to: NodeId,
        partitions: Partitions,
        after: &[u8],
        until: SteadyTime,
    ) -> impl Future<Output = (NodeId, OwnerRows)> + use<> {
        // The owner's share plus a margin, because keys are spread unevenly and some are deleted.
        let share = match self.partitions.len() {
            1 => self.limit,
            all => self.limit * partitions.len() * 5 / (all * 4) + 16,
        };
        let request = RowsRequest {
            partitions,
            bucket: self.bucket,
            prefix: Blob(bytes::Bytes::copy_from_slice(&self.range.prefix)),
            after: Blob(bytes::Bytes::copy_from_slice(after)),
            way: self.range.way,
            limit: u32::try_from(share.min(ROWS_MAX)).unwrap_or(u32::MAX),
            depth: self.depth,
        };
        let left_ms = time::millis(until.remaining().min(ROWS_BUDGET));
        let epoch = view.state.layout.version;
        let request = match &self.snapshot {
            Some(snapshot) => {
                Request::Snapshot(snapshot.id, SnapshotRequest::Rows(Box::new(request)))
            }
            None => Request::Rows(Box::new(request)),
        };
        let steady_ms = SteadyTime::now().as_millis();
        let stamp = self.kv.0.cluster.stamp();
        let question = RequestFrame {
            epoch,
            view: view.needed,
            steady_ms,
            left_ms,
            floor: 0,
            stamp,
            request,
        };
        let lane = match self.depth {
            Depth::Brief => Lane::Requests,
            Depth::Whole => Lane::Bulk,
        };
        let answer =
            self.kv
                .0
                .cluster
                .ask(to, lane, question.encode(), Duration::from_millis(left_ms));
        let bucket = self.bucket;
        async move {
            let heard = match answer.await {
                Ok(ResponseFrame {
                    response:
                        Response::Rows {
                            rows,
                            more,
                            without,
                        },
                    ..
                }) if without.is_empty() => {
                    let entries: Option<Vec<Entry>> =
                        rows.into_iter().map(|row| row.open(bucket)).collect();
                    entries.map(|entries| OwnerRows::Rows(entries, more))
                }
                Ok(ResponseFrame {
                    response: Response::Rows { without, .. },
                    ..
                }) => Some(without.common(partitions))
                    .filter(|some| !some.is_empty())
                    .map(|some| OwnerRows::Without(some, None)),
                Ok(ResponseFrame {
                    response: Response::Refused(Why::Stale),
                    view,
                    ..
                }) => Some(OwnerRows::Stale(view)),
                Ok(_) | Err(_) => None,
            };
            (
                to,
                heard.unwrap_or(OwnerRows::Without(Partitions::ALL, None)),
            )
        }
    }

    /// Takes an owner's answer. Returns whether the run can continue.
    fn took(
        &mut self,
        run: &mut Run,
        from: NodeId,
        heard: OwnerRows,
        ahead: &mut Option<u64>,
    ) -> bool {
        match heard {
            OwnerRows::Rows(entries, more) => {
                let taken = run.merging.take(from, entries, more);
                if taken.is_err() {
                    tracing::warn!(%from, "rows of another node are not those that it was asked for");
                    self.without.insert(from, Partitions::ALL);
                }
                taken.is_ok()
            }
            OwnerRows::Without(partitions, why) => {
                self.without.entry(from).or_default().extend(partitions);
                self.why = why.or_else(|| self.why.take());
                false
            }
            OwnerRows::Stale(index) => {
                *ahead = (*ahead).max(Some(index));
                false
            }
        }
    }

    /// If this node is the only owner, its own error is more useful.
    fn too_few(&mut self, TooFew { there, need }: TooFew) -> NodeError {
        let why = self.why.take().filter(|_| (there, need) == (0, 1));
        why.unwrap_or(NodeError::TooFewOwners {
            answered: there,
            need,
        })
    }
}

/// Shortens an `after` that is longer than any key, so that the range still selects the same keys.
fn cut(range: &mut Range) {
    if range.after.len() > KEY_BYTES_MAX {
        range.after.truncate(KEY_BYTES_MAX);
        if range.way == Way::Back {
            range.after.push(0);
        }
    }
}

/// Groups the owners in order of preference: this node, responsive nodes, silent nodes. The
/// responsive ones are rotated at random to spread the load of lists.
pub fn classes(kv: &Keys, rules: &[(PartitionId, Quorum)]) -> [Vec<NodeId>; 3] {
    let owners: BTreeSet<NodeId> = rules
        .iter()
        .flat_map(|(_, rule)| rule.owners.iter().copied())
        .collect();
    let (mine, others): (Vec<_>, Vec<_>) = owners.into_iter().partition(|owner| *owner == kv.me());
    let (silent, mut loud): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|owner| kv.0.cluster.is_silent(*owner));
    if loud.len() > 1 {
        let first = usize::try_from(draw() % loud.len() as u64).unwrap_or_default();
        loud.rotate_left(first);
    }
    [mine, loud, silent]
}
