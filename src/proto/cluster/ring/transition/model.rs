//! Runs random histories of one partition against a model of its nodes. A history contains changes
//! of owners (transitions), and changes of a bucket's replica count N and quorum sizes R and W. The
//! injected faults are stale request coordinators, delayed messages, data loss and dead nodes.
//!
//! The test checks two properties. A read must find every write that was acknowledged (acked)
//! before the read began. Once the faults stop, every transition must end.
//!
//! Parameters named `…_pick` are random bytes that select one of several choices.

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

/// Combinations of N, R and W. All have R+W > N, which guarantees that a read finds every acked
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

/// The ids of a node's stored writes, by bucket index. A write's id is its index in
/// `World::writes`.
type WritesByBucket = BTreeMap<usize, BTreeSet<usize>>;

#[derive(Default)]
struct Node {
    /// The newest control state that the node has adopted, as an index into `World::control_log`.
    log_index: usize,
    stored_writes: WritesByBucket,
    /// The other owners whose data this node has merged, keyed by (target list id, source list id).
    /// A partition has two lists of owners during a transition. A node catches up for the target
    /// list by copying from owners in the source list.
    merged_sources: BTreeMap<(u64, u64), BTreeSet<NodeId>>,
    /// The ids of the owner lists for which the node has caught up (is *synced*): it holds all
    /// acked writes.
    synced_list_ids: BTreeSet<u64>,
    /// Whether the node has lost its data and is copying it back (a refill). It answers no request
    /// during the refill.
    is_refilling: bool,
}

/// A request in flight. `log_index` identifies the control state that its coordinator used.
struct Request {
    log_index: usize,
    bucket_index: usize,
    responders: BTreeSet<NodeId>,
}

struct World {
    control_log: Vec<ControlState>,
    nodes: BTreeMap<NodeId, Node>,
    /// The nodes that were removed permanently.
    dead_nodes: BTreeSet<NodeId>,
    writes: Vec<Request>,
    acked_writes: BTreeSet<usize>,
    /// Sync reports that have not reached the control state yet. Each has the reporting node, its
    /// adopted layout version and its `synced_list_ids`.
    pending_reports: Vec<(NodeId, u64, BTreeSet<u64>)>,
    /// Reads in flight. Each has the request, the writes that it must find, and the writes that it
    /// has found so far.
    reads: Vec<(Request, BTreeSet<usize>, BTreeSet<usize>)>,
    completed_read_count: usize,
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
            control_log: vec![control],
            nodes: (1..=NODE_COUNT)
                .map(|id| (NodeId(id), Node::default()))
                .collect(),
            dead_nodes: BTreeSet::new(),
            writes: Vec::new(),
            acked_writes: BTreeSet::new(),
            pending_reports: Vec::new(),
            reads: Vec::new(),
            completed_read_count: 0,
        }
    }

    fn newest_state(&self) -> &ControlState {
        self.control_log.last().unwrap()
    }

    fn step(&mut self, (kind, arg_1, arg_2, arg_3): Step) {
        let node = NodeId(u64::from(arg_1) % NODE_COUNT + 1);
        match kind % 64 {
            0..8 => self.begin_write(arg_1, arg_2, arg_3),
            8..16 => self.deliver_write(arg_1, arg_2),
            16..22 => self.begin_read(arg_1, arg_2),
            22..32 => self.deliver_read(arg_1, arg_2),
            32..34 => self.adopt(node, self.control_log.len() - 1),
            34..40 => self.merge_one_source(node, arg_2, arg_3),
            40..43 => self.send_report(node, arg_2),
            43 => {
                if let Some(index) = usize::from(arg_1).checked_rem(self.pending_reports.len()) {
                    self.deliver_report(index);
                }
            }
            44..56 => self.run_background_work(node, arg_2),
            56 | 57 => self.commit_random_plan(arg_2, arg_3),
            58 => self.change_replication(arg_1, arg_2),
            59 => self.drop_previous_params_and_add_bucket(arg_1, arg_2),
            60 => self.delete_unowned_data(node),
            61 | 62 => self.maybe_wipe(node, arg_2),
            _ => self.maybe_kill(node, arg_2),
        }
    }

    /// Picks the log index of a coordinator's control state, which may be stale.
    fn pick_log_index(&self, pick: u8) -> usize {
        let commands_behind = if pick < 128 {
            0
        } else {
            usize::from(pick - 128) / 16
        };
        self.control_log.len().saturating_sub(1 + commands_behind)
    }

    fn new_request(&self, staleness_pick: u8, bucket_pick: u8) -> Request {
        let log_index = self.pick_log_index(staleness_pick);
        Request {
            log_index,
            bucket_index: usize::from(bucket_pick) % self.control_log[log_index].buckets.len(),
            responders: BTreeSet::new(),
        }
    }

    /// Returns whether `node` accepts a request whose coordinator used the control state at
    /// `log_index`. If the node accepts and has an older state, it adopts the coordinator's state.
    fn try_accept(&mut self, node: NodeId, log_index: usize) -> bool {
        let epoch = self.control_log[log_index].assignment().epoch;
        let node_epoch = self.control_log[self.nodes[&node].log_index]
            .assignment()
            .epoch;
        if self.dead_nodes.contains(&node) || self.nodes[&node].is_refilling || node_epoch > epoch {
            return false;
        }
        self.adopt(node, log_index);
        true
    }

    fn adopt(&mut self, node: NodeId, log_index: usize) {
        let node = self.nodes.get_mut(&node).unwrap();
        node.log_index = node.log_index.max(log_index);
    }

    fn begin_write(&mut self, staleness_pick: u8, bucket_pick: u8, owner_mask: u8) {
        self.writes
            .push(self.new_request(staleness_pick, bucket_pick));
        let owners = self.write_owners(self.writes.len() - 1);
        for index in (0..owners.len()).filter(|index| owner_mask & (1 << (index % 8)) != 0) {
            self.deliver_write(0, u8::try_from(index).unwrap());
        }
    }

    fn write_owners(&self, write_id: usize) -> Vec<NodeId> {
        let Request {
            log_index,
            bucket_index,
            ..
        } = self.writes[write_id];
        self.control_log[log_index]
            .assignment()
            .write_owners(self.control_log[log_index].buckets[bucket_index])
            .collect()
    }

    /// Delivers one of the four most recent writes to one owner.
    fn deliver_write(&mut self, age_pick: u8, owner_pick: u8) {
        let Some(write_id) = self.writes.len().checked_sub(1 + usize::from(age_pick) % 4) else {
            return;
        };
        let owners = self.write_owners(write_id);
        let owner = owners[usize::from(owner_pick) % owners.len()];
        let Request {
            log_index,
            bucket_index,
            ..
        } = self.writes[write_id];
        if !self.try_accept(owner, log_index) {
            return;
        }
        self.nodes
            .get_mut(&owner)
            .unwrap()
            .stored_writes
            .entry(bucket_index)
            .or_default()
            .insert(write_id);
        let responders = &mut self.writes[write_id].responders;
        responders.insert(owner);
        let control = &self.control_log[log_index];
        let has_quorums = control
            .assignment()
            .write_quorums(control.buckets[bucket_index])
            .all(|quorum| {
                quorum
                    .owners
                    .iter()
                    .filter(|node| responders.contains(node))
                    .count()
                    >= quorum.required_count
            });
        if has_quorums {
            self.acked_writes.insert(write_id);
        }
    }

    fn begin_read(&mut self, staleness_pick: u8, bucket_pick: u8) {
        let request = self.new_request(staleness_pick, bucket_pick);
        let required_writes = self
            .acked_writes
            .iter()
            .copied()
            .filter(|write_id| self.writes[*write_id].bucket_index == request.bucket_index)
            .collect();
        self.reads.push((request, required_writes, BTreeSet::new()));
    }

    fn deliver_read(&mut self, read_pick: u8, owner_pick: u8) {
        let Some(read_index) = usize::from(read_pick).checked_rem(self.reads.len()) else {
            return;
        };
        let Request {
            log_index,
            bucket_index,
            ..
        } = self.reads[read_index].0;
        let quorum = self.control_log[log_index]
            .assignment()
            .read_quorum(self.control_log[log_index].buckets[bucket_index]);
        let quorum_size = quorum.required_count;
        let owners = quorum.owners.into_owned();
        let Some(index) = usize::from(owner_pick).checked_rem(owners.len()) else {
            return;
        };
        if !self.try_accept(owners[index], log_index) {
            return;
        }
        let (request, _, found_writes) = &mut self.reads[read_index];
        request.responders.insert(owners[index]);
        found_writes.extend(
            self.nodes[&owners[index]]
                .stored_writes
                .get(&bucket_index)
                .into_iter()
                .flatten(),
        );
        if request.responders.len() >= quorum_size {
            let (request, required_writes, found_writes) = self.reads.swap_remove(read_index);
            assert!(
                required_writes.is_subset(&found_writes),
                "{:?} of {log_index} missed {:?}",
                request.responders,
                &required_writes - &found_writes
            );
            self.completed_read_count += 1;
        }
    }

    fn source_sets(&self, node: NodeId) -> Vec<MergeSources> {
        let control = &self.control_log[self.nodes[&node].log_index];
        control.assignment().sources(node, &control.buckets)
    }

    /// Lets `node` copy and merge the data of one source. Once it has merged enough sources, the
    /// node becomes synced, or ends its refill.
    fn merge_one_source(&mut self, node: NodeId, list_pick: u8, source_pick: u8) {
        if self.dead_nodes.contains(&node) {
            return;
        }
        let log_index = self.nodes[&node].log_index;
        let is_refilling = self.nodes[&node].is_refilling;
        let source_sets = if is_refilling {
            let control = &self.control_log[log_index];
            vec![control.assignment().refill_sources(node, &control.buckets)]
        } else {
            self.source_sets(node)
        };
        let Some(index) = usize::from(list_pick).checked_rem(source_sets.len()) else {
            return;
        };
        let source_set = &source_sets[index];
        let source_nodes = source_set.nodes();
        if let Some(index) = usize::from(source_pick).checked_rem(source_nodes.len())
            && self.try_accept(source_nodes[index], log_index)
        {
            let source = source_nodes[index];
            let stored_writes = self.nodes[&source_nodes[index]].stored_writes.clone();
            let source_control = self.control_log[self.nodes[&source].log_index].clone();
            // A source skips the buckets that its control state does not contain yet. That is safe:
            // it cannot have acked a write to such a bucket, because accepting a write makes a node
            // adopt the coordinator's control state.
            let replication_of =
                |bucket_index: usize| source_control.buckets.get(bucket_index).copied();
            let is_sent = |bucket_index: usize| {
                replication_of(bucket_index).is_some_and(|replication| {
                    source_control
                        .assignment()
                        .sends_bucket(source, node, replication)
                })
            };
            let node = self.nodes.get_mut(&node).unwrap();
            node.merged_sources
                .entry((source_set.target_list_id, source_set.source_list_id))
                .or_default()
                .insert(source);
            for (bucket_index, writes) in stored_writes
                .into_iter()
                .filter(|(bucket_index, _)| is_sent(*bucket_index))
            {
                node.stored_writes
                    .entry(bucket_index)
                    .or_default()
                    .extend(writes);
            }
        }
        let mut merged_sources = self.nodes[&node]
            .merged_sources
            .get(&(source_set.target_list_id, source_set.source_list_id))
            .cloned()
            .unwrap_or_default();
        if !is_refilling {
            merged_sources.insert(node);
        }
        // A refill also ends once the node has merged all other owners, because no further source
        // exists. That is safe: `maybe_wipe` wipes a node only if the other owners hold every acked
        // write.
        let ControlState { layout, buckets } = &self.control_log[log_index];
        let mut all_owners = buckets.iter().flat_map(|replication| {
            layout
                .assignment(PARTITION)
                .current
                .quorum_rule(*replication)
                .owners
        });
        let has_merged_all_owners = is_refilling
            && all_owners.all(|other| *other == node || merged_sources.contains(other));
        if has_merged_all_owners || source_set.is_satisfied_by(&merged_sources) {
            let node = self.nodes.get_mut(&node).unwrap();
            if is_refilling {
                node.is_refilling = false;
                node.merged_sources.clear();
            } else {
                node.synced_list_ids.insert(source_set.target_list_id);
            }
        }
    }

    fn send_report(&mut self, node: NodeId, delay_pick: u8) {
        let Node {
            log_index,
            synced_list_ids,
            is_refilling,
            ..
        } = &self.nodes[&node];
        if self.dead_nodes.contains(&node) || *is_refilling {
            return;
        }
        self.pending_reports.push((
            node,
            self.control_log[*log_index].layout.version,
            synced_list_ids.clone(),
        ));
        if !delay_pick.is_multiple_of(4) {
            self.deliver_report(self.pending_reports.len() - 1);
        }
    }

    fn deliver_report(&mut self, index: usize) {
        let (node, adopted_version, synced_list_ids) = self.pending_reports.swap_remove(index);
        // All partitions go through the same changes, so the report covers all of them.
        let synced_lists: Vec<_> = PartitionId::all()
            .flat_map(|partition| {
                synced_list_ids
                    .iter()
                    .map(move |list_id| (partition, *list_id))
            })
            .collect();
        self.apply_command(|control| {
            control.layout.handle_sync_report(
                node,
                adopted_version,
                &synced_lists,
                &control.buckets,
            );
        });
    }

    /// Runs a node's background work: adopt the newest layout, merge some sources, and send a sync
    /// report.
    fn run_background_work(&mut self, node: NodeId, pick: u8) {
        self.adopt(node, self.control_log.len() - 1);
        for source_pick in 0..6_u8 {
            self.merge_one_source(node, pick, source_pick.wrapping_add(pick));
        }
        self.send_report(node, 1);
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
            self.control_log.push(control);
        }
    }

    fn commit_random_plan(&mut self, order_pick: u8, owner_count_pick: u8) {
        let mut ids: Vec<_> = (1..=NODE_COUNT)
            .map(NodeId)
            .filter(|node| !self.dead_nodes.contains(node))
            .collect();
        let rotation = usize::from(order_pick) % ids.len();
        ids.rotate_left(rotation);
        if order_pick.is_multiple_of(2) {
            let third_index = 2 % ids.len();
            ids.swap(0, third_index);
        }
        ids.truncate(usize::from(owner_count_pick) % 6 + 1);
        self.commit_owners(&ids);
    }

    fn commit_owners(&mut self, owners: &[NodeId]) {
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

    fn change_replication(&mut self, bucket_pick: u8, params_pick: u8) {
        self.apply_command(|control| {
            let bucket_index = usize::from(bucket_pick) % control.buckets.len();
            if let Ok(new_replication) = control
                .layout
                .change_replication(control.buckets[bucket_index], pick_params(params_pick))
            {
                control.buckets[bucket_index] = new_replication;
            }
        });
    }

    /// Drops each bucket's previous N, R and W once no owner list uses them, as the real state
    /// machine does. Sometimes also creates a bucket.
    fn drop_previous_params_and_add_bucket(&mut self, chance_pick: u8, params_pick: u8) {
        self.apply_command(|control| {
            for replication in &mut control.buckets {
                if control.layout.is_replication_settled(*replication) {
                    *replication = replication.latest.into();
                }
            }
            if chance_pick.is_multiple_of(8) && control.buckets.len() < 4 {
                control.buckets.push(pick_params(params_pick).into());
            }
        });
    }

    fn delete_unowned_data(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).unwrap();
        let control = &self.control_log[node.log_index];
        for (bucket_index, replication) in control.buckets.iter().enumerate() {
            if control.layout.may_delete_data(id, PARTITION, *replication) {
                node.stored_writes.remove(&bucket_index);
            }
        }
    }

    /// Sometimes wipes a node's data, but only one node at a time, and only if the other owners
    /// hold every acked write.
    fn maybe_wipe(&mut self, id: NodeId, chance_pick: u8) {
        if !chance_pick.is_multiple_of(4)
            || !self.dead_nodes.is_empty()
            || self.nodes.values().any(|node| node.is_refilling)
        {
            return;
        }
        // Skip the wipe if the node may hold the only copy of an acked write.
        let ControlState { layout, buckets } = self.newest_state();
        let assignment = layout.assignment(PARTITION);
        if buckets.iter().any(|replication| {
            assignment.is_owner(id, *replication) && !assignment.is_copy_redundant(id, *replication)
        }) {
            return;
        }
        self.apply_command(|control| control.layout.mark_lost(id));
        let log_index = self.control_log.len() - 1;
        self.nodes.insert(
            id,
            Node {
                log_index,
                is_refilling: true,
                ..Node::default()
            },
        );
    }

    /// Sometimes removes a node permanently. The operator accepts the loss of any write that no
    /// other owner holds.
    fn maybe_kill(&mut self, id: NodeId, chance_pick: u8) {
        if !chance_pick.is_multiple_of(4)
            || self.dead_nodes.len() > 2
            || self.nodes.values().any(|node| node.is_refilling)
        {
            return;
        }
        self.dead_nodes.insert(id);
        self.accept_loss();
        self.commit_random_plan(chance_pick, 4);
        self.accept_loss();
    }

    /// Lets the operator accept the data loss on the dead nodes. Reads then no longer have to find
    /// the acked writes that no surviving owner holds.
    fn accept_loss(&mut self) {
        let dead_nodes = self.dead_nodes.clone();
        let mut partitions_with_loss = Vec::new();
        self.apply_command(|control| {
            partitions_with_loss = control.layout.accept_loss(&dead_nodes, &control.buckets)
        });
        if !partitions_with_loss.contains(&PARTITION) {
            return;
        }
        // Acks from `dead_nodes` no longer count for writes in flight.
        for write in &mut self.writes {
            write.responders.retain(|node| !dead_nodes.contains(node));
        }
        if self.newest_state().assignment().next.is_none() {
            // Accepting the loss completed the transition, which was only waiting for former owners
            // that are dead. The new owners hold every acked write.
            return;
        }
        let mut surviving_writes = BTreeSet::new();
        for bucket_index in 0..self.newest_state().buckets.len() {
            for node in &self.newest_state().assignment().current.owners {
                // A former owner may not have learned yet that it is an owner again. It may still
                // delete its data, so its writes do not count as surviving.
                let Node {
                    log_index,
                    stored_writes,
                    ..
                } = &self.nodes[node];
                let ControlState { layout, buckets } = &self.control_log[*log_index];
                if !buckets.get(bucket_index).is_some_and(|replication| {
                    layout.may_delete_data(*node, PARTITION, *replication)
                }) {
                    surviving_writes.extend(
                        stored_writes
                            .get(&bucket_index)
                            .into_iter()
                            .flatten()
                            .copied(),
                    );
                }
            }
        }
        self.acked_writes
            .retain(|write_id| surviving_writes.contains(write_id));
        for (_, required_writes, _) in &mut self.reads {
            required_writes.retain(|write_id| surviving_writes.contains(write_id));
        }
    }

    /// Lets all live nodes finish their work, and replaces the dead nodes. Then checks that every
    /// transition has ended, and that read quorums find every acked write.
    fn heal_and_check(&mut self) {
        let live_nodes: Vec<_> = self
            .nodes
            .keys()
            .copied()
            .filter(|node| !self.dead_nodes.contains(node))
            .collect();
        for _ in 0..12 {
            self.run_sync_round(&live_nodes);
        }
        let owners: Vec<_> = live_nodes.iter().copied().take(5).collect();
        for _ in 0..3 {
            self.accept_loss();
            self.commit_owners(&owners);
            self.accept_loss();
            for _ in 0..12 {
                self.run_sync_round(&live_nodes);
            }
        }
        let control = self.newest_state().clone();
        assert!(
            control.layout.has_no_transitions(),
            "{:?} without {:?}",
            control.assignment(),
            self.dead_nodes
        );
        assert_eq!(
            (
                &control.assignment().current.owners,
                &control.assignment().current.synced
            ),
            (&owners, &owners)
        );
        for (bucket_index, replication) in control.buckets.iter().enumerate() {
            let acked_count = self
                .acked_writes
                .iter()
                .filter(|write_id| self.writes[**write_id].bucket_index == bucket_index)
                .count();
            let quorum = control.assignment().read_quorum(*replication);
            for skipped_count in 0..=quorum.owners.len() - quorum.required_count {
                let queried_owners = quorum
                    .owners
                    .iter()
                    .skip(skipped_count)
                    .take(quorum.required_count);
                let found_writes: BTreeSet<_> = queried_owners
                    .filter_map(|node| self.nodes[node].stored_writes.get(&bucket_index))
                    .flatten()
                    .collect();
                assert!(
                    found_writes
                        .iter()
                        .filter(|write_id| self.acked_writes.contains(write_id))
                        .count()
                        == acked_count
                );
            }
        }
    }

    fn run_sync_round(&mut self, live_nodes: &[NodeId]) {
        for &node in live_nodes {
            self.adopt(node, self.control_log.len() - 1);
        }
        for &node in live_nodes {
            for pick in 0..32_u8 {
                self.merge_one_source(node, pick % 2, pick / 2);
            }
            self.send_report(node, 1);
        }
    }
}

proptest! {
    #![proptest_config(Config { cases: rounds(30, 300), failure_persistence: None, ..Config::default() })]

    #[test]
    fn reads_find_all_acked_writes_and_every_transition_ends(steps in prop::collection::vec(any::<Step>(), 0..400)) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
        }
        world.heal_and_check();
    }
}
