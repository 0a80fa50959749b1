//! A backup chain follows a cluster whose nodes crash, lose or roll back their disks, hand keys over
//! and purge tombstones. The world runs the shipped rules of `proto::kv::increment` over a model of
//! the storage index. Replication is modelled as single steps; the other worlds test it.
//!
//! The promise is checked after every base and increment: the backup holds each key at a version
//! that is at least as new as any that a quorum has ever held. For the key whose quorums do
//! not overlap, the promise is weaker: an increment that reads all its owners has a version at least
//! as new as any that all of them have held.

use std::collections::BTreeMap;

use crate::rng::Rng;
use ringfort_base::id::NodeId;
use ringfort_proto::kv::increment::{ChangedKey, Cursor, Position, Replica, Runs};
use ringfort_proto::mutant::Mutant;

const STEPS: usize = 3000;
const NODES: usize = 4;
const KEYS: usize = 4;
/// Each key has three owners, and both quorums are two.
const QUORUM: usize = 2;
/// The exception: this key is read from one owner and written to one. It is never handed over,
/// because the repair of a stale owner is what corrects the backup.
const WEAK_KEY: usize = KEYS - 1;
const OWNERS: usize = 3;

/// What happened in some runs, so that a run without its faults does not pass for a proof.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub bases: u64,
    pub increments: u64,
    pub increments_without_a_node: u64,
    pub held_cursors: u64,
    pub skipped_keys: u64,
    pub purges: u64,
    pub delayed_purges: u64,
    pub crashes: u64,
    pub lost_disks: u64,
    pub handoffs: u64,
}

/// The later version wins. Its number also serves as its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    number: u64,
    is_tombstone: bool,
}

/// What survives a crash.
#[derive(Clone, Default)]
struct Disk {
    /// Each key's version, with the sequence number of its last change.
    entries: BTreeMap<usize, (Version, u64)>,
    /// The changes from this number on are only in the journal, and get new numbers in a replay.
    flushed_below: u64,
    runs: Runs,
}

#[derive(Default)]
struct Node {
    disk: Disk,
    /// An earlier copy of the data directory, which an operator may put back.
    old_disk: Disk,
    run: u64,
    next_seqno: u64,
    is_down: bool,
    /// Set after the loss of a disk, until the node has copied its keys again.
    is_unsynced: bool,
    /// The node's copy of the cursor, which may lag.
    known_cursor: Cursor,
}

impl Node {
    fn version(&self, key: usize) -> Option<Version> {
        self.disk.entries.get(&key).map(|(version, _)| *version)
    }

    fn set(&mut self, key: usize, version: Option<Version>) {
        if self.version(key) == version {
            return;
        }
        match version {
            Some(version) => self.disk.entries.insert(key, (version, self.next_seqno)),
            None => self.disk.entries.remove(&key),
        };
        self.next_seqno += 1;
    }

    fn merge(&mut self, key: usize, version: Option<Version>) {
        self.set(key, self.version(key).max(version));
    }

    fn restart(&mut self, run: u64) {
        let flushed_below = self.disk.flushed_below;
        self.run = run;
        self.next_seqno = self.disk.runs.first_seqno(flushed_below.checked_sub(1));
        for (_, seqno) in self
            .disk
            .entries
            .values_mut()
            .filter(|(_, seqno)| *seqno >= flushed_below)
        {
            *seqno = self.next_seqno;
            self.next_seqno += 1;
        }
    }

    fn issue_position(&mut self) -> Position {
        let position = Position {
            run: self.run,
            seqno: self.next_seqno,
        };
        if let Some(runs) = self.disk.runs.with_reservation_for(position) {
            self.disk.runs = runs;
        }
        position
    }
}

#[derive(Default)]
struct Key {
    owners: Vec<usize>,
    /// The node that is about to replace the first owner. It already gets the writes.
    next_owner: Option<usize>,
    /// The newest version that a quorum has held, or for `WEAK_KEY` all owners.
    committed: Option<Version>,
    newest_tombstone: Option<Version>,
}

struct World<'c> {
    rng: Rng,
    /// The chance of each write, crash and move, in millionths. A purge needs a calm period.
    unrest: u32,
    nodes: [Node; NODES],
    keys: [Key; KEYS],
    last_number: u64,
    cursor: Cursor,
    /// The values that a restore of the chain would give.
    saved: [Option<Version>; KEYS],
    counts: &'c mut Counts,
    trace: Vec<String>,
}

fn id_of(node: usize) -> NodeId {
    NodeId(node as u64)
}

fn quorum_of(key: usize) -> usize {
    if key == WEAK_KEY { 1 } else { QUORUM }
}

fn live_value(version: Option<Version>) -> Option<Version> {
    version.filter(|version| !version.is_tombstone)
}

/// Returns the broken promise, behind the last steps that led to it.
pub fn run(seed: u64, mutant: Option<Mutant>, counts: &mut Counts) -> Result<(), String> {
    Mutant::set_active(mutant);
    let mut world = World {
        rng: Rng::new(seed),
        unrest: [100_000, 300_000, 1_000_000][(seed % 3) as usize],
        nodes: std::array::from_fn(|node| Node {
            run: node as u64,
            ..Node::default()
        }),
        keys: std::array::from_fn(|key| Key {
            owners: (0..OWNERS).map(|offset| (key + offset) % NODES).collect(),
            ..Key::default()
        }),
        last_number: NODES as u64,
        cursor: Cursor::new(),
        saved: [None; KEYS],
        counts,
        trace: Vec::new(),
    };

    let result = (0..STEPS).try_for_each(|_| world.step());
    Mutant::set_active(None);
    result.map_err(|broken| {
        let last_steps = &world.trace[world.trace.len().saturating_sub(60)..];
        format!("{}\nseed {seed}: {broken}", last_steps.join("\n"))
    })
}

impl World<'_> {
    fn step(&mut self) -> Result<(), String> {
        let node = self.rng.below(NODES as u64) as usize;
        let key = self.rng.below(KEYS as u64) as usize;
        let is_calm = !self.rng.chance(self.unrest);
        match self.rng.below(100) {
            0..14 | 57..60 | 70..73 if is_calm => {}
            0..14 => self.write(key),
            14..44 => self.repair(key, node),
            44..54 => self.purge(key),
            54..57 => self.nodes[node].disk.flushed_below = self.nodes[node].next_seqno,
            57..60 => self.crash(node),
            60..68 => self.recover(node),
            68 => self.lose_disk(node),
            69 => self.nodes[node].old_disk = self.nodes[node].disk.clone(),
            70..73 if key == WEAK_KEY => {}
            70..73 => self.hand_over(key, node),
            73..80 => self.nodes[node].known_cursor = self.cursor.clone(),
            80..82 => return self.base(),
            _ => return self.increment(),
        }

        for key in 0..KEYS {
            let mut versions: Vec<_> = self
                .synced_owners(key)
                .map(|node| self.nodes[node].version(key))
                .collect();
            versions.sort_by(|left, right| right.cmp(left));
            let holder_count = if key == WEAK_KEY { OWNERS } else { QUORUM };
            let held_by_quorum = versions.get(holder_count - 1).copied().flatten();
            self.keys[key].committed = self.keys[key].committed.max(held_by_quorum);
        }
        Ok(())
    }

    fn fresh_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn synced_owners(&self, key: usize) -> impl Iterator<Item = usize> {
        self.keys[key]
            .owners
            .iter()
            .copied()
            .filter(|node| !self.nodes[*node].is_unsynced)
    }

    fn live_synced_owners(&self, key: usize) -> Vec<usize> {
        self.synced_owners(key)
            .filter(|node| !self.nodes[*node].is_down)
            .collect()
    }

    fn merged(&self, key: usize, nodes: &[usize]) -> Option<Version> {
        nodes
            .iter()
            .filter_map(|node| self.nodes[*node].version(key))
            .max()
    }

    /// A write reaches any subset of the owners. The others get it by repair.
    fn write(&mut self, key: usize) {
        let version = Version {
            number: self.fresh_number(),
            is_tombstone: self.rng.chance(400_000),
        };
        if version.is_tombstone {
            self.keys[key].newest_tombstone = Some(version);
        }

        let targets: Vec<_> = self.keys[key]
            .owners
            .iter()
            .copied()
            .chain(self.keys[key].next_owner)
            .collect();
        for node in targets {
            if !self.nodes[node].is_down && self.rng.chance(600_000) {
                self.nodes[node].merge(key, Some(version));
                self.trace
                    .push(format!("node {node} stores key {key}: {version:?}"));
            }
        }
    }

    fn repair(&mut self, key: usize, to: usize) {
        let owners = self.live_synced_owners(key);
        if owners.contains(&to) {
            let from = *self.rng.pick(&owners);
            let version = self.nodes[from].version(key);
            self.nodes[to].merge(key, version);
            self.trace
                .push(format!("node {to} repairs key {key} from node {from}"));
        } else if !self.keys[key].owners.contains(&to)
            && self.keys[key].next_owner != Some(to)
            && !self.nodes[to].is_down
        {
            self.nodes[to].set(key, None);
        }
    }

    fn purge(&mut self, key: usize) {
        let Key {
            owners, next_owner, ..
        } = &self.keys[key];
        let tombstone = self.nodes[owners[0]]
            .version(key)
            .filter(|version| version.is_tombstone);
        let is_ready = |(index, node): (usize, &Node)| {
            let expected = if owners.contains(&index) {
                tombstone
            } else {
                None
            };
            !node.is_down && !node.is_unsynced && node.version(key) == expected
        };
        if tombstone.is_none()
            || next_owner.is_some()
            || !self.nodes.iter().enumerate().all(is_ready)
        {
            return;
        }

        let agrees = |owner: &usize| {
            let node = &self.nodes[*owner];
            let position = node.known_cursor.get(&id_of(*owner)).copied();
            let limit = node.disk.runs.purge_limit(std::iter::once(position));
            limit.is_none_or(|limit| node.disk.entries[&key].1 < limit)
        };
        if !owners.iter().all(agrees) {
            self.counts.delayed_purges += 1;
            return;
        }

        self.nodes.iter_mut().for_each(|node| node.set(key, None));
        self.counts.purges += 1;
        self.trace.push(format!("key {key} is purged"));
    }

    fn crash(&mut self, node: usize) {
        let run = self.fresh_number();
        self.nodes[node].restart(run);
        self.nodes[node].is_down = self.rng.chance(700_000);
        self.counts.crashes += 1;
        self.trace.push(format!("node {node} crashes"));
    }

    /// The node starts, or refills its keys from all other owners.
    fn recover(&mut self, node: usize) {
        if std::mem::take(&mut self.nodes[node].is_down) || !self.nodes[node].is_unsynced {
            return;
        }
        let owned_keys: Vec<_> = (0..KEYS)
            .filter(|key| self.keys[*key].owners.contains(&node))
            .collect();
        if owned_keys
            .iter()
            .any(|key| self.live_synced_owners(*key).len() < QUORUM)
        {
            return;
        }

        for key in 0..KEYS {
            let version = self.merged(key, &self.live_synced_owners(key));
            self.nodes[node].set(key, version.filter(|_| owned_keys.contains(&key)));
        }
        self.nodes[node].is_unsynced = false;
        self.trace.push(format!("node {node} is refilled"));
    }

    fn lose_disk(&mut self, node: usize) {
        if self.nodes.iter().any(|node| node.is_unsynced) {
            return;
        }
        let is_rolled_back = self.rng.chance(500_000);
        let run = self.fresh_number();

        let lost = &mut self.nodes[node];
        lost.disk = if is_rolled_back {
            lost.old_disk.clone()
        } else {
            Disk::default()
        };
        lost.is_unsynced = true;
        lost.restart(run);
        self.counts.lost_disks += 1;
        self.trace.push(format!(
            "node {node} loses its disk; rolled back: {is_rolled_back}"
        ));
    }

    /// Begins to move a key to `node`, or completes the key's move.
    fn hand_over(&mut self, key: usize, node: usize) {
        let Some(next_owner) = self.keys[key].next_owner else {
            self.keys[key].next_owner =
                Some(node).filter(|node| !self.keys[key].owners.contains(node));
            return;
        };
        let sources = self.live_synced_owners(key);
        if sources.len() < QUORUM
            || self.nodes[next_owner].is_down
            || self.nodes.iter().any(|node| node.is_unsynced)
        {
            return;
        }

        let version = self.merged(key, &sources);
        self.nodes[next_owner].merge(key, version);
        let Key {
            owners,
            next_owner: pending,
            ..
        } = &mut self.keys[key];
        let old_owner = owners.remove(0);
        owners.extend(pending.take());
        self.counts.handoffs += 1;
        self.trace.push(format!(
            "key {key} moves from node {old_owner} to node {next_owner}"
        ));
    }

    /// The nodes of a snapshot. `None` if some key has no read quorum among them.
    fn snapshot_nodes(&mut self) -> Option<Vec<usize>> {
        let silent_node = self.rng.below(3 * NODES as u64) as usize;
        let nodes: Vec<_> = (0..NODES)
            .filter(|node| !self.nodes[*node].is_down && *node != silent_node)
            .collect();
        let has_quorum = |key| {
            self.synced_owners(key)
                .filter(|node| nodes.contains(node))
                .count()
                >= quorum_of(key)
        };
        (0..KEYS).all(has_quorum).then_some(nodes)
    }

    /// Does what `kv::snapshot::increment` does. Returns the changed keys and the next cursor.
    fn read_changes(&mut self, nodes: &[usize], since: &Cursor) -> (Vec<(usize, Version)>, Cursor) {
        let mut cursor = since.clone();
        let mut since_seqnos = [0; NODES];
        for &node in nodes {
            let position = self.nodes[node].issue_position();
            since_seqnos[node] = self.nodes[node]
                .disk
                .runs
                .first_seqno_to_list(since.get(&id_of(node)).copied());
            cursor.insert(id_of(node), position);
        }
        let issued = cursor.clone();

        let mut changes = Vec::new();
        for key in 0..KEYS {
            let to_replica = |&node: &usize| {
                let (version, seqno) = *self.nodes[node].disk.entries.get(&key)?;
                let replica = Replica {
                    node: id_of(node),
                    fingerprint: version.number,
                    listed_seqno: (seqno >= since_seqnos[node]).then_some(seqno),
                    is_reader: self.synced_owners(key).any(|owner| owner == node),
                };
                (replica.is_reader || replica.listed_seqno.is_some()).then_some(replica)
            };
            let replicas: Vec<_> = nodes.iter().filter_map(to_replica).collect();
            if replicas
                .iter()
                .all(|replica| replica.listed_seqno.is_none())
            {
                continue;
            }

            let changed_key = ChangedKey(&replicas);
            let sources: Vec<_> = changed_key
                .copies_to_merge()
                .map(|it| it.node.0 as usize)
                .collect();
            let merged = self.merged(key, &sources);
            changed_key.rewind_cursor(
                &mut cursor,
                merged.map(|version| version.number),
                quorum_of(key),
            );
            match merged
                .filter(|version| changed_key.must_be_saved(version.number, key != WEAK_KEY))
            {
                Some(version) => changes.push((key, version)),
                None => self.counts.skipped_keys += 1,
            }
        }

        self.counts.held_cursors += u64::from(cursor != issued);
        (changes, cursor)
    }

    /// A base reads each key from any read quorum. It inherits the cursor, unless the chain ended.
    fn base(&mut self) -> Result<(), String> {
        let Some(nodes) = self.snapshot_nodes() else {
            return Ok(());
        };
        let inherited = if self.rng.chance(300_000) {
            Cursor::new()
        } else {
            self.cursor.clone()
        };
        for &node in &nodes {
            self.nodes[node].known_cursor = inherited.clone();
        }
        (_, self.cursor) = self.read_changes(&nodes, &inherited);

        for key in 0..KEYS {
            let mut readers: Vec<_> = self
                .synced_owners(key)
                .filter(|node| nodes.contains(node))
                .collect();
            let first_reader = self.rng.below(readers.len() as u64) as usize;
            readers.rotate_left(first_reader);
            self.saved[key] = live_value(self.merged(key, &readers[..quorum_of(key)]));
        }
        self.counts.bases += 1;
        self.trace
            .push(format!("base from {nodes:?}: {:?}", self.saved));
        self.check(&self.saved, &nodes)
    }

    /// An increment is a valid moment even if its writer fails to advance the chain.
    fn increment(&mut self) -> Result<(), String> {
        let Some(nodes) = self.snapshot_nodes() else {
            return Ok(());
        };
        let (changes, cursor) = self.read_changes(&nodes, &self.cursor.clone());

        let mut saved = self.saved;
        for &(key, version) in &changes {
            saved[key] = live_value(Some(version));
        }
        let is_recorded = self.rng.chance(900_000);
        if is_recorded {
            (self.saved, self.cursor) = (saved, cursor);
        }

        self.counts.increments += 1;
        self.counts.increments_without_a_node += u64::from(nodes.len() < NODES);
        self.trace.push(format!(
            "increment from {nodes:?}, recorded: {is_recorded}: {changes:?}"
        ));
        self.check(&saved, &nodes)
    }

    fn check(&self, saved: &[Option<Version>; KEYS], nodes: &[usize]) -> Result<(), String> {
        for (index, (key, saved)) in self.keys.iter().zip(saved).enumerate() {
            let reader_count = self
                .synced_owners(index)
                .filter(|node| nodes.contains(node))
                .count();
            if index == WEAK_KEY && reader_count < OWNERS {
                continue;
            }

            // A missing key stands for the newest deletion, whether or not that was acknowledged.
            if saved.or(key.newest_tombstone) < key.committed {
                return Err(format!(
                    "the backup has key {index} as {saved:?}, but a quorum held {:?}",
                    key.committed
                ));
            }
        }
        Ok(())
    }
}
