//! Runs random histories of one partition against a model of its nodes. Despite changes of owners
//! (transitions), changes of a bucket's replica count N and quorum sizes R and W, stale
//! coordinators, late messages, data loss and dead nodes, a read must find every write acked before
//! it began. Once the faults stop, every transition must end.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::{any, prop};
use proptest::proptest;
use proptest::test_runner::Config;

use crate::cluster::ring::layout::{Assignment, Candidate, Layout};
use crate::cluster::ring::numbers::{BucketReplication, ReplicationParams};
use crate::cluster::ring::plan::Plan;
use crate::cluster::ring::sources::MergeSources;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::PARTITIONS;
use ringfort_test_deps::rounds;

const PARTITION: PartitionId = PartitionId(3);
const NODE_COUNT: u64 = 7;

/// Combinations of N, R and W. All have R+W > N, because only then must a read find every acked
/// write.
const NRW_CHOICES: [(u8, u8, u8); 8] = [
    (3, 2, 2),
    (3, 1, 3),
    (3, 3, 1),
    (5, 3, 3),
    (5, 2, 4),
    (4, 3, 2),
    (2, 1, 2),
    (1, 1, 1),
];

fn pick_params(pick: u8) -> ReplicationParams {
    let (n, r, w) = NRW_CHOICES[usize::from(pick) % NRW_CHOICES.len()];
    ReplicationParams { n, r, w }
}

/// The Raft-replicated control state after one command.
#[derive(Clone)]
struct ControlState {
    layout: Layout,
    buckets: Vec<BucketReplication>,
}

impl ControlState {
    fn assignment(&self) -> &Assignment {
        self.layout.assignment(PARTITION)
    }
}

/// The ids of the stored writes, by bucket.
type Data = BTreeMap<usize, BTreeSet<usize>>;

#[derive(Default)]
struct Node {
    /// The index in the control log of the newest state that the node has adopted.
    log_index: usize,
    data: Data,
    /// The merged sources, by the ids of the target list and the source list.
    merged: BTreeMap<(u64, u64), BTreeSet<NodeId>>,
    /// The ids of the owner lists in which the node is synced, that is, holds all acked writes.
    synced: BTreeSet<u64>,
    /// The node has lost its data, and answers nothing until it has copied the data back.
    is_refilling: bool,
}

/// A request in flight. `log_index` identifies the control state that its coordinator used.
struct Request {
    log_index: usize,
    bucket: usize,
    answered: BTreeSet<NodeId>,
}

struct World {
    log: Vec<ControlState>,
    nodes: BTreeMap<NodeId, Node>,
    gone: BTreeSet<NodeId>,
    writes: Vec<Request>,
    acked: BTreeSet<usize>,
    /// Undelivered reports, each with the node, its adopted version and its synced lists.
    pending_reports: Vec<(NodeId, u64, BTreeSet<u64>)>,
    /// Reads in flight, each with the writes that it must find and those found so far.
    reads: Vec<(Request, BTreeSet<usize>, BTreeSet<usize>)>,
    completed_reads: usize,
}

/// The kind of an action, and three random arguments for it.
type Step = (u8, u8, u8, u8);

impl World {
    fn new() -> Self {
        let layout = Layout::single_node(
            NodeId(1),
            Candidate {
                zone: String::new(),
                weight: 1,
            },
        );
        let control = ControlState {
            layout,
            buckets: vec![pick_params(0).into(), pick_params(3).into()],
        };
        Self {
            log: vec![control],
            nodes: (1..=NODE_COUNT)
                .map(|id| (NodeId(id), Node::default()))
                .collect(),
            gone: BTreeSet::new(),
            writes: Vec::new(),
            acked: BTreeSet::new(),
            pending_reports: Vec::new(),
            reads: Vec::new(),
            completed_reads: 0,
        }
    }

    fn newest_state(&self) -> &ControlState {
        self.log.last().unwrap()
    }

    fn step(&mut self, (kind, arg_1, arg_2, arg_3): Step) {
        let node = NodeId(u64::from(arg_1) % NODE_COUNT + 1);
        match kind % 64 {
            0..8 => self.begin_write(arg_1, arg_2, arg_3),
            8..16 => self.deliver_write(arg_1, arg_2),
            16..22 => self.begin_read(arg_1, arg_2),
            22..32 => self.deliver_read(arg_1, arg_2),
            32..34 => self.adopt(node, self.log.len() - 1),
            34..40 => self.merge(node, arg_2, arg_3),
            40..43 => self.report(node, arg_2),
            43 => {
                if let Some(index) = usize::from(arg_1).checked_rem(self.pending_reports.len()) {
                    self.deliver_report(index);
                }
            }
            44..56 => self.run_background_work(node, arg_2),
            56 | 57 => self.commit(arg_2, arg_3),
            58 => self.change_replication(arg_1, arg_2),
            59 => self.drop_previous_params_and_add_bucket(arg_1, arg_2),
            60 => self.delete_unowned_data(node),
            61 | 62 => self.wipe(node, arg_2),
            _ => self.kill(node, arg_2),
        }
    }

    /// Picks the log index that a possibly stale coordinator knows.
    fn pick_log_index(&self, pick: u8) -> usize {
        let age = if pick < 128 {
            0
        } else {
            usize::from(pick - 128) / 16
        };
        self.log.len().saturating_sub(1 + age)
    }

    fn request(&self, staleness: u8, bucket: u8) -> Request {
        let log_index = self.pick_log_index(staleness);
        Request {
            log_index,
            bucket: usize::from(bucket) % self.log[log_index].buckets.len(),
            answered: BTreeSet::new(),
        }
    }

    /// Whether a node accepts a request made at `log_index`. A node that is behind catches up
    /// first.
    fn try_accept(&mut self, node: NodeId, log_index: usize) -> bool {
        let epoch = self.log[log_index].assignment().epoch;
        let node_epoch = self.log[self.nodes[&node].log_index].assignment().epoch;
        if self.gone.contains(&node) || self.nodes[&node].is_refilling || node_epoch > epoch {
            return false;
        }
        self.adopt(node, log_index);
        true
    }

    fn adopt(&mut self, node: NodeId, log_index: usize) {
        let node = self.nodes.get_mut(&node).unwrap();
        node.log_index = node.log_index.max(log_index);
    }

    fn begin_write(&mut self, staleness: u8, bucket: u8, owner_mask: u8) {
        self.writes.push(self.request(staleness, bucket));
        let owners = self.write_owners(self.writes.len() - 1);
        for index in (0..owners.len()).filter(|index| owner_mask & (1 << (index % 8)) != 0) {
            self.deliver_write(0, u8::try_from(index).unwrap());
        }
    }

    fn write_owners(&self, write: usize) -> Vec<NodeId> {
        let Request {
            log_index, bucket, ..
        } = self.writes[write];
        self.log[log_index]
            .assignment()
            .write_owners(self.log[log_index].buckets[bucket])
            .collect()
    }

    /// Delivers one of the four most recent writes to one owner.
    fn deliver_write(&mut self, age: u8, owner: u8) {
        let Some(write) = self.writes.len().checked_sub(1 + usize::from(age) % 4) else {
            return;
        };
        let owners = self.write_owners(write);
        let to = owners[usize::from(owner) % owners.len()];
        let Request {
            log_index, bucket, ..
        } = self.writes[write];
        if !self.try_accept(to, log_index) {
            return;
        }
        self.nodes
            .get_mut(&to)
            .unwrap()
            .data
            .entry(bucket)
            .or_default()
            .insert(write);
        let answered = &mut self.writes[write].answered;
        answered.insert(to);
        let control = &self.log[log_index];
        let has_quorums = control
            .assignment()
            .write_quorums(control.buckets[bucket])
            .all(|quorum| {
                quorum
                    .owners
                    .iter()
                    .filter(|node| answered.contains(node))
                    .count()
                    >= quorum.required
            });
        if has_quorums {
            self.acked.insert(write);
        }
    }

    fn begin_read(&mut self, staleness: u8, bucket: u8) {
        let request = self.request(staleness, bucket);
        let required_writes = self
            .acked
            .iter()
            .copied()
            .filter(|write| self.writes[*write].bucket == request.bucket)
            .collect();
        self.reads.push((request, required_writes, BTreeSet::new()));
    }

    fn deliver_read(&mut self, pick: u8, owner: u8) {
        let Some(read) = usize::from(pick).checked_rem(self.reads.len()) else {
            return;
        };
        let Request {
            log_index, bucket, ..
        } = self.reads[read].0;
        let quorum = self.log[log_index]
            .assignment()
            .read_quorum(self.log[log_index].buckets[bucket]);
        let required = quorum.required;
        let owners = quorum.owners.into_owned();
        let Some(index) = usize::from(owner).checked_rem(owners.len()) else {
            return;
        };
        if !self.try_accept(owners[index], log_index) {
            return;
        }
        let (request, _, found_writes) = &mut self.reads[read];
        request.answered.insert(owners[index]);
        found_writes.extend(
            self.nodes[&owners[index]]
                .data
                .get(&bucket)
                .into_iter()
                .flatten(),
        );
        if request.answered.len() >= required {
            let (request, required_writes, found_writes) = self.reads.swap_remove(read);
            assert!(
                required_writes.is_subset(&found_writes),
                "{:?} of {log_index} missed {:?}",
                request.answered,
                &required_writes - &found_writes
            );
            self.completed_reads += 1;
        }
    }

    fn sources(&self, node: NodeId) -> Vec<MergeSources> {
        let control = &self.log[self.nodes[&node].log_index];
        control.assignment().sources(node, &control.buckets)
    }

    /// Lets `node` copy and merge the data of one source, and marks it as synced if that is enough.
    fn merge(&mut self, node: NodeId, list_pick: u8, source_pick: u8) {
        if self.gone.contains(&node) {
            return;
        }
        let log_index = self.nodes[&node].log_index;
        let is_wiped = self.nodes[&node].is_refilling;
        let sources = if is_wiped {
            let control = &self.log[log_index];
            vec![control.assignment().refill_sources(node, &control.buckets)]
        } else {
            self.sources(node)
        };
        let Some(index) = usize::from(list_pick).checked_rem(sources.len()) else {
            return;
        };
        let sources = &sources[index];
        let source_nodes = sources.nodes();
        if let Some(index) = usize::from(source_pick).checked_rem(source_nodes.len())
            && self.try_accept(source_nodes[index], log_index)
        {
            let source = source_nodes[index];
            let data = self.nodes[&source_nodes[index]].data.clone();
            let source_control = self.log[self.nodes[&source].log_index].clone();
            // A source sends nothing of a bucket that it does not know yet. That is safe, because
            // all its data of that bucket is also on other nodes.
            let replication_of = |bucket: usize| source_control.buckets.get(bucket).copied();
            let is_sent = |bucket: usize| {
                replication_of(bucket).is_some_and(|replication| {
                    source_control
                        .assignment()
                        .sends_bucket(source, node, replication)
                })
            };
            let node = self.nodes.get_mut(&node).unwrap();
            node.merged
                .entry((sources.target_list_id, sources.source_list_id))
                .or_default()
                .insert(source);
            for (bucket, writes) in data.into_iter().filter(|(bucket, _)| is_sent(*bucket)) {
                node.data.entry(bucket).or_default().extend(writes);
            }
        }
        let mut merged = self.nodes[&node]
            .merged
            .get(&(sources.target_list_id, sources.source_list_id))
            .cloned()
            .unwrap_or_default();
        if !is_wiped {
            merged.insert(node);
        }
        // With W = 1 no set of other owners is enough. The model then acts as an operator who knows
        // that nothing was lost, because that bucket was created after the wipe.
        let ControlState { layout, buckets } = &self.log[log_index];
        let mut all_owners = buckets.iter().flat_map(|replication| {
            layout
                .assignment(PARTITION)
                .current
                .quorum_rule(*replication)
                .owners
        });
        let is_loss_accepted =
            is_wiped && all_owners.all(|other| *other == node || merged.contains(other));
        if is_loss_accepted || sources.is_satisfied_by(&merged) {
            let node = self.nodes.get_mut(&node).unwrap();
            if is_wiped {
                node.is_refilling = false;
                node.merged.clear();
            } else {
                node.synced.insert(sources.target_list_id);
            }
        }
    }

    fn report(&mut self, node: NodeId, delay_pick: u8) {
        let Node {
            log_index,
            synced,
            is_refilling,
            ..
        } = &self.nodes[&node];
        if self.gone.contains(&node) || *is_refilling {
            return;
        }
        self.pending_reports
            .push((node, self.log[*log_index].layout.version, synced.clone()));
        if !delay_pick.is_multiple_of(4) {
            self.deliver_report(self.pending_reports.len() - 1);
        }
    }

    fn deliver_report(&mut self, index: usize) {
        let (node, adopted, synced) = self.pending_reports.swap_remove(index);
        // All partitions go through the same changes, so the report covers all of them.
        let synced: Vec<_> = PartitionId::all()
            .flat_map(|partition| synced.iter().map(move |since| (partition, *since)))
            .collect();
        self.apply_command(|control| {
            control
                .layout
                .handle_sync_report(node, adopted, &synced, &control.buckets);
        });
    }

    /// Runs a node's background work: it adopts the newest layout, merges some sources and reports.
    fn run_background_work(&mut self, node: NodeId, pick: u8) {
        self.adopt(node, self.log.len() - 1);
        for source_pick in 0..6_u8 {
            self.merge(node, pick, source_pick.wrapping_add(pick));
        }
        self.report(node, 1);
    }

    fn apply_command(&mut self, apply: impl FnOnce(&mut ControlState)) {
        let mut control = self.newest_state().clone();
        apply(&mut control);
        for list in control.assignment().lists() {
            let owners: BTreeSet<_> = list.owners.iter().collect();
            assert!(
                owners.len() == list.owners.len() && (1..=9).contains(&owners.len()),
                "{list:?}"
            );
            assert!(
                list.synced.is_sorted_by(|a, b| a < b)
                    && list.synced.iter().all(|node| owners.contains(node)),
                "{list:?}"
            );
        }
        if control.layout != self.newest_state().layout
            || control.buckets != self.newest_state().buckets
        {
            self.log.push(control);
        }
    }

    fn commit(&mut self, order_pick: u8, len_pick: u8) {
        let mut ids: Vec<_> = (1..=NODE_COUNT)
            .map(NodeId)
            .filter(|node| !self.gone.contains(node))
            .collect();
        let rotation = usize::from(order_pick) % ids.len();
        ids.rotate_left(rotation);
        if order_pick.is_multiple_of(2) {
            let third = 2 % ids.len();
            ids.swap(0, third);
        }
        ids.truncate(usize::from(len_pick) % 6 + 1);
        self.commit_list(&ids);
    }

    fn commit_list(&mut self, owners: &[NodeId]) {
        let candidates = owners
            .iter()
            .map(|id| {
                (
                    *id,
                    Candidate {
                        zone: String::new(),
                        weight: 1,
                    },
                )
            })
            .collect();
        let plan = Plan {
            base_version: self.newest_state().layout.planned_version,
            candidates,
            lists: vec![owners.to_vec(); PARTITIONS],
        };
        self.apply_command(|control| {
            let _: Result<(), _> = control.layout.commit_plan(plan, &control.buckets);
        });
    }

    fn change_replication(&mut self, bucket: u8, params_pick: u8) {
        self.apply_command(|control| {
            let bucket = usize::from(bucket) % control.buckets.len();
            if let Ok(changed) = control
                .layout
                .change_replication(control.buckets[bucket], pick_params(params_pick))
            {
                control.buckets[bucket] = changed;
            }
        });
    }

    /// Drops previous values of N, R and W that no longer apply, as the real state machine does,
    /// and sometimes creates a bucket.
    fn drop_previous_params_and_add_bucket(&mut self, chance: u8, params_pick: u8) {
        self.apply_command(|control| {
            for bucket in &mut control.buckets {
                if control.layout.is_replication_settled(*bucket) {
                    *bucket = bucket.latest.into();
                }
            }
            if chance.is_multiple_of(8) && control.buckets.len() < 4 {
                control.buckets.push(pick_params(params_pick).into());
            }
        });
    }

    fn delete_unowned_data(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        let control = &self.log[node.log_index];
        for (bucket, replication) in control.buckets.iter().enumerate() {
            if control.layout.may_delete_data(id, PARTITION, *replication) {
                node.data.remove(&bucket);
            }
        }
    }

    /// Sometimes wipes a node's data, but only one node at a time, and only if the other owners
    /// hold every acked write.
    fn wipe(&mut self, id: NodeId, chance: u8) {
        if !chance.is_multiple_of(4)
            || !self.gone.is_empty()
            || self.nodes.values().any(|node| node.is_refilling)
        {
            return;
        }
        // A write that one owner acked alone would be lost for good.
        let ControlState { layout, buckets } = self.newest_state();
        let assignment = layout.assignment(PARTITION);
        if buckets.iter().any(|replication| {
            assignment.is_owner(id, *replication) && !assignment.is_copy_redundant(id, *replication)
        }) {
            return;
        }
        self.apply_command(|control| control.layout.mark_lost(id));
        let log_index = self.log.len() - 1;
        self.nodes.insert(
            id,
            Node {
                log_index,
                is_refilling: true,
                ..Node::default()
            },
        );
    }

    /// Sometimes removes a node for good. The operator accepts the loss of writes that no other
    /// owner held.
    fn kill(&mut self, id: NodeId, chance: u8) {
        if !chance.is_multiple_of(4)
            || self.gone.len() > 2
            || self.nodes.values().any(|node| node.is_refilling)
        {
            return;
        }
        self.gone.insert(id);
        self.accept_loss();
        self.commit(chance, 4);
        self.accept_loss();
    }

    fn accept_loss(&mut self) {
        let gone = self.gone.clone();
        let mut forced_partitions = Vec::new();
        self.apply_command(|control| {
            forced_partitions = control.layout.accept_loss(&gone, &control.buckets)
        });
        if !forced_partitions.contains(&PARTITION) {
            return;
        }
        // Writes in flight are acked without the gone nodes or not at all.
        for write in &mut self.writes {
            write.answered.retain(|node| !gone.contains(node));
        }
        if self.newest_state().assignment().next.is_none() {
            return; // The transition has ended, so only the old list had blocked it.
        }
        let mut surviving_writes = BTreeSet::new();
        for bucket in 0..self.newest_state().buckets.len() {
            for node in &self.newest_state().assignment().current.owners {
                // A node that has become an owner again may not know that yet, and may still delete
                // its data.
                let Node {
                    log_index, data, ..
                } = &self.nodes[node];
                let ControlState { layout, buckets } = &self.log[*log_index];
                if !buckets.get(bucket).is_some_and(|replication| {
                    layout.may_delete_data(*node, PARTITION, *replication)
                }) {
                    surviving_writes.extend(data.get(&bucket).into_iter().flatten().copied());
                }
            }
        }
        self.acked.retain(|write| surviving_writes.contains(write));
        for (_, required_writes, _) in &mut self.reads {
            required_writes.retain(|write| surviving_writes.contains(write));
        }
    }

    /// Lets all live nodes finish their work, and replaces the dead ones.
    fn heal_and_check(&mut self) {
        let live_nodes: Vec<_> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| !self.gone.contains(node))
            .collect();
        for _ in 0..12 {
            self.run_sync_round(&live_nodes);
        }
        let owners: Vec<_> = live_nodes.iter().copied().take(5).collect();
        for _ in 0..3 {
            self.accept_loss();
            self.commit_list(&owners);
            self.accept_loss();
            for _ in 0..12 {
                self.run_sync_round(&live_nodes);
            }
        }
        let control = self.newest_state().clone();
        assert!(
            control.layout.is_at_rest(),
            "{:?} without {:?}",
            control.assignment(),
            self.gone
        );
        assert_eq!(
            (
                &control.assignment().current.owners,
                &control.assignment().current.synced
            ),
            (&owners, &owners)
        );
        for (bucket, replication) in control.buckets.iter().enumerate() {
            let acked_count = self
                .acked
                .iter()
                .filter(|write| self.writes[**write].bucket == bucket)
                .count();
            let quorum = control.assignment().read_quorum(*replication);
            for skip in 0..=quorum.owners.len() - quorum.required {
                let queried_owners = quorum.owners.iter().skip(skip).take(quorum.required);
                let found_writes: BTreeSet<_> = queried_owners
                    .filter_map(|node| self.nodes[node].data.get(&bucket))
                    .flatten()
                    .collect();
                assert!(
                    found_writes
                        .iter()
                        .filter(|write| self.acked.contains(write))
                        .count()
                        == acked_count
                );
            }
        }
    }

    fn run_sync_round(&mut self, live_nodes: &[NodeId]) {
        for &node in live_nodes {
            self.adopt(node, self.log.len() - 1);
        }
        for &node in live_nodes {
            for pick in 0..32_u8 {
                self.merge(node, pick % 2, pick / 2);
            }
            self.report(node, 1);
        }
    }
}

proptest! {
    #![proptest_config(Config { cases: rounds(30, 300), failure_persistence: None, ..Config::default() })]

    #[test]
    fn a_read_finds_what_was_acked_and_every_transition_ends(steps in prop::collection::vec(any::<Step>(), 0..400)) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
        }
        world.heal_and_check();
    }
}
