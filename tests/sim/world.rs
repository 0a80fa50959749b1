//! A world: machines, devices, and what befalls them, from a seed to a verdict.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use crate::check::{Promise, Reference, Violation};
use crate::client::Client;
use crate::control::{Bucket, Change, Log, View};
use crate::disk::Disk;
use crate::faults::{Fault, Faults};
use crate::io::{Event, Io, node_of};
use crate::net::{Host, Net};
use crate::node::Node;
use crate::node::tombstones::MEMORY_MS;
use crate::queue::Us;
use crate::rng::Rng;
use crate::words;
use ringfort_base::id::OpId;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::cluster::ring::numbers::ReplicationParams;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::quorum::fanout::Fanout;
use ringfort_proto::mutant::Mutant;

/// How long things go wrong.
pub const ROUGH: Us = 20_000_000;
/// How long nothing does, before everything has to be well.
const CALM: Us = 12_000_000;
/// How much longer a purge may take that began before the end, and how often it is looked.
const PURGE_TIME: Us = 10_000_000;
/// See [`PURGE_TIME`].
const PURGE_LOOK: Us = 50_000;
/// Room for the entries and the progress of a change log.
const LOG_PLACES: usize = 2000;
/// Devices.
const CLIENTS: usize = 5;
/// The mean time between two operations of one device: ten a second.
const PAUSE: Us = 100_000;
/// Devices of a run without a fault, and their pause: many write two keys through all nodes at the
/// same time.
const CROWD: (usize, Us) = (16, PAUSE);
/// Keys of each bucket.
const KEYS: usize = 4;
/// Answers come from the calm: a device has asked for so long when its question must be answered.
pub const LAST_READS: Us = 6_000_000;

/// What a run is made from.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// Cuts nodes off just after they have applied an `lww` write that another owner will apply
    /// too.
    pub late_copies: bool,
    /// Everything that varies.
    pub seed: u64,
    /// Only these faults; `None` = drawn.
    pub faults: Option<Vec<Fault>>,
    /// Whether lines are kept for a person to read.
    pub traced: bool,
    /// A rule that is broken.
    pub mutant: Option<Mutant>,
    /// Only this promise counts as broken; `None` = all.
    pub looks_for: Option<Promise>,
    /// Whether every node runs a caching program.
    pub watched: bool,
    /// Whether the buckets have sinks. Such a world also loses disks, and purges only the
    /// tombstones of strong keys.
    pub sinks: bool,
    /// Whether the buckets are strong. Such a world also loses disks.
    pub strong: bool,
    /// Whether two buckets are maps, and the third holds a strong field.
    pub maps: bool,
    /// Whether the buckets hold the rows and chunks of files. Such a world also loses disks.
    pub files: bool,
    /// Whether a strong bucket holds the objects of an app. Such a world also loses disks.
    pub objects: bool,
    /// Whether a bucket is a queue. Such a world also loses disks.
    pub queues: bool,
}

/// How a run ended.
#[derive(Debug, Clone)]
pub struct Report {
    /// The first promise that was broken.
    pub violation: Option<Violation>,
    /// Faults that never hit: the run has shown nothing.
    pub missed: Vec<Fault>,
    /// Faults of this run.
    pub faults: Vec<Fault>,
    /// A hash over all that happened.
    pub fingerprint: u64,
    /// Events handled.
    pub events: u64,
    /// Simulated time.
    pub simulated: Us,
    /// Answers that were checked.
    pub checked: u64,
    /// Writes that were answered with `ok`.
    pub acked: u64,
    /// Tombstones that went.
    pub purged: u64,
    /// Writes that met a higher stamp after their coordinator had given the key up.
    pub outlived_ownership: u64,
    /// Changed keys that their owner no longer held when a watch polled for them.
    pub purged_before_poll: u64,
    /// Reads that found a tombstone while it was purged, after all faults had ended.
    pub read_while_purged: u64,
    /// Objects that were moved because two owners did not hold the same.
    pub repaired: u64,
    /// Events that the caching programs got.
    pub announced: u64,
    /// Their entries that were checked.
    pub cached: u64,
    /// Entries that receivers hold at the end.
    pub delivered: u64,
    /// Writes to records that were read beside a removal which had not seen them.
    pub outlived_a_removal: u64,
    /// Payments that the bound of a strong field refused.
    pub refused_payments: u64,
    pub files: files::FileCounts,
    pub objects: objects::ObjectCounts,
    pub queues: queues::QueueCounts,
    /// Versions that an owner logged for another node.
    pub leftovers: u64,
    /// Versions that were proposed and never chosen.
    pub lost_versions: usize,
    /// The last lines, where the run was traced.
    pub trace: Vec<String>,
}

pub struct World {
    io: Io,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    next_op: u128,
    /// Of the last reads, those that are answered.
    last_reads: Vec<bool>,
    calm: bool,
    /// The last fault, or a later read that met a purge. Its repair gives the tombstone back to
    /// some owners, and they have to compare and purge once more.
    disturbed_at: Us,
    ended: bool,
    acked: u64,
    /// What vanished, and is back where it is here no more.
    gone: BTreeSet<(Host, usize)>,
    /// How many machines make the first plan.
    first_machines: usize,
    has_sinks: bool,
    is_strong: bool,
    has_maps: bool,
    has_files: bool,
    files: files::Files,
    has_queues: bool,
    queues: queues::Queues,
    has_objects: bool,
    objects: objects::Objects,
    /// Takes the place of all drawn faults.
    stall: Option<stalls::Stall>,
    balances: balances::Balances,
    /// What each device asks of a strong key now.
    wishes: BTreeMap<usize, strong::Wish>,
    /// The version of each strong key that a device saw last.
    last_seen: BTreeMap<usize, Option<(OpId, Dot)>>,
}

mod balances;
mod caches;
mod devices;
pub mod files;
mod nemesis;
pub mod objects;
pub mod queues;
mod rest;
mod sinks;
pub mod stalls;
pub mod strong;
mod vanish;

/// Runs a world to its end.
pub fn run(plan: &Plan) -> Report {
    Mutant::set_active(plan.mutant);
    run_world(World::new(plan), plan)
}

fn run_world(mut world: World, plan: &Plan) -> Report {
    world.io.looks_for = plan.looks_for;
    world.begin();
    while !world.ended
        && world.io.violation.is_none()
        && let Some(event) = world.io.queue.next()
    {
        world.io.events += 1;
        world.handle(event);
    }
    let missed = world.io.faults.missed(world.io.net.counts);
    Report {
        violation: world.io.violation.clone(),
        missed,
        faults: world.io.faults.enabled().to_vec(),
        fingerprint: world.io.fingerprint,
        events: world.io.events,
        simulated: world.io.queue.now(),
        checked: world.io.reference.checked,
        acked: world.acked,
        purged: world.io.purged,
        outlived_ownership: world.io.outlived_ownership,
        purged_before_poll: world.io.purged_before_poll,
        read_while_purged: world.io.read_while_purged,
        repaired: world.io.repaired,
        announced: world.io.announced,
        cached: world.io.cached,
        outlived_a_removal: world.io.reference.records.outlived_a_removal,
        refused_payments: world.balances.refused,
        files: world.files.counts,
        objects: world.objects.counts,
        queues: world.queues.counts,
        leftovers: world.io.changes.leftovers,
        lost_versions: world.io.strong.lineage.lost_versions(),
        delivered: world
            .io
            .changes
            .receivers
            .values()
            .map(|receiver| receiver.table.len() as u64)
            .sum(),
        trace: world.io.take_trace(),
    }
}

/// The buckets of this world.
fn buckets() -> Vec<Bucket> {
    let bucket = |kind, n, r, w| Bucket {
        kind,
        numbers: ReplicationParams { n, r, w }.into(),
    };
    vec![
        bucket(Kind::Siblings, 3, 2, 2),
        bucket(Kind::Lww, 3, 2, 2),
        bucket(Kind::Siblings, 5, 3, 3),
    ]
}

/// The second one takes writes in any minority.
fn map_buckets() -> Vec<Bucket> {
    let bucket = |kind, r, w| Bucket {
        kind,
        numbers: ReplicationParams { n: 3, r, w }.into(),
    };
    vec![
        bucket(Kind::Map, 2, 2),
        bucket(Kind::Map, 3, 1),
        bucket(Kind::Strong, 2, 2),
    ]
}

impl World {
    fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed);
        let is_strong = plan.strong || plan.objects || plan.queues;
        let draw = if plan.sinks {
            Faults::draw_for_sinks
        } else if is_strong || plan.files {
            Faults::draw_for_strong_keys
        } else {
            Faults::draw
        };
        let faults = plan
            .faults
            .as_deref()
            .map_or_else(|| draw(&mut rng), Faults::only);
        let moves = faults.enabled().contains(&Fault::Layout);
        let hosts = if moves { 6 } else { *rng.pick(&[3, 3, 5]) };
        let mut buckets = if plan.maps { map_buckets() } else { buckets() };
        buckets
            .iter_mut()
            .filter(|_| is_strong)
            .for_each(|bucket| bucket.kind = Kind::Strong);
        let mut counts = vec![KEYS; buckets.len()];
        if plan.files {
            buckets = [Kind::File, Kind::Lww]
                .map(|kind| Bucket { kind, ..buckets[0] })
                .into();
            counts = vec![KEYS, files::CHUNK_KEYS];
        }
        let (partition_of, bucket_of) = keys(&counts);
        let kinds: Vec<_> = bucket_of
            .iter()
            .map(|bucket| buckets[*bucket].kind)
            .collect();
        let first_machines = if moves { 3 } else { hosts };
        let logs: Vec<_> = buckets
            .iter()
            .filter(|_| plan.sinks)
            .map(|bucket| Bucket {
                kind: Kind::Siblings,
                ..*bucket
            })
            .collect();
        buckets.extend(logs);
        let index_keys = partition_of.len() + if plan.sinks { LOG_PLACES } else { 0 };
        let log = Log::new(View::first(&[node_of(0)], buckets));
        let net = Net::new(faults.weather());
        let nodes = (0..hosts)
            .map(|host| Node::new(host, Disk::new(index_keys)))
            .collect();
        let (clients, pause) = if faults.enabled().is_empty() {
            CROWD
        } else {
            (CLIENTS, if plan.maps { PAUSE / 3 } else { PAUSE })
        };
        let clients = (0..clients)
            .map(|_| Client::new(bucket_of.len(), pause))
            .collect();
        let last_reads = vec![plan.files || plan.objects || plan.queues; bucket_of.len()];
        let tombstones = rng.chance(500_000) && (is_strong || !plan.sinks);
        let memory = if tombstones {
            MEMORY_MS * 1000
        } else {
            Us::MAX
        };
        let mut reference = Reference::new(&kinds, memory);
        reference.has_several_wrong_clocks = plan.seed % 4 == 3;
        let mut io = Io::new(
            net,
            rng,
            log,
            reference,
            faults,
            hosts,
            partition_of,
            bucket_of,
            plan.traced,
        );
        io.tombstones = tombstones;
        io.next_late_copy = plan.late_copies.then_some(0);
        io.is_watched = plan.watched;
        if plan.seed % 4 == 3 {
            io.fanout = Fanout::Quorum;
        }
        Self {
            io,
            nodes,
            clients,
            next_op: 1,
            last_reads,
            calm: false,
            disturbed_at: ROUGH,
            ended: false,
            acked: 0,
            gone: BTreeSet::new(),
            first_machines,
            has_sinks: plan.sinks,
            is_strong,
            has_queues: plan.queues,
            queues: queues::Queues::default(),
            has_objects: plan.objects,
            objects: objects::Objects::default(),
            has_maps: plan.maps,
            has_files: plan.files,
            files: files::Files::default(),
            stall: None,
            balances: balances::Balances::default(),
            wishes: BTreeMap::new(),
            last_seen: BTreeMap::new(),
        }
    }

    /// Whether nothing goes wrong but that many write the same keys.
    fn is_crowded(&self) -> bool {
        self.io.faults.enabled().is_empty()
    }

    fn begin(&mut self) {
        if self.is_strong || self.has_maps || self.has_files {
            self.begin_strong();
        }
        for node in &mut self.nodes {
            node.start(&mut self.io);
        }
        if self.io.faults.has(Fault::OldView) {
            let host = self.io.rng.below(self.nodes.len() as u64) as usize;
            self.old_view(host);
        }
        // A cluster begins with one machine; the others join while devices are at work.
        let machines = (0..self.first_machines).map(node_of).collect();
        self.change(&Change::Machines(machines));
        if self.has_sinks {
            self.make_sinks();
        }
        for client in 0..self.clients.len() {
            let delay = self.io.rng.within(1, PAUSE);
            self.io
                .queue
                .after(delay, Event::Client { client, turn: 0 });
        }
        self.io.queue.after(1_000_000, Event::Nemesis);
        self.io.queue.after(ROUGH, Event::Calm);
        self.io.queue.after(ROUGH + CALM, Event::End);
        if self.io.is_watched {
            self.io
                .queue
                .after(ROUGH + caches::FRESH_AFTER, Event::Caches);
        }
    }

    fn handle(&mut self, event: Event) {
        let (host, life) = match &event {
            Event::Word { to, life, .. } if *to < self.nodes.len() => (*to, *life),
            Event::Synced { host, life }
            | Event::Noted { host, life }
            | Event::Timer { host, life, .. }
            | Event::Tick { host, life } => (*host, *life),
            _ => return self.handle_other(event),
        };
        if self.io.lives[host] != (life, true) {
            return;
        }
        let node = &mut self.nodes[host];
        if node.paused.is_some() {
            return node.deferred.push(event);
        }
        self.io.mix(self.io.queue.now() << 8 | host as u64);
        match event {
            Event::Word { word, .. } => node.word(&mut self.io, word),
            Event::Synced { .. } => node.synced(&mut self.io),
            Event::Noted { .. } => node.noted(&mut self.io),
            Event::Timer { job, .. } => node.timer(&mut self.io, job),
            Event::Tick { .. } => node.tick(&mut self.io),
            _ => {}
        }
        if node.dying {
            node.crash(&mut self.io);
            let back = self.io.rng.within(50_000, 3_000_000);
            self.io.queue.after(back, Event::Restart(host));
        }
    }

    fn handle_other(&mut self, event: Event) {
        match event {
            Event::Word { to, word, .. } => self.client_word(to - self.nodes.len(), word),
            Event::Client { client, turn } => self.client_turn(client, turn),
            Event::View { host, index } => self.view_comes(host, index),
            Event::Change(change) => self.change(&change),
            Event::Nemesis => self.nemesis(),
            Event::Mend => self.io.net.mend(),
            Event::Restart(host) => {
                if !self.io.lives[host].1 {
                    self.nodes[host].start(&mut self.io);
                }
            }
            Event::Resume(host) => self.resume(host),
            Event::Calm => self.calm(),
            Event::Caches => self.check_caches(),
            Event::End => self.end(),
            Event::Synced { .. }
            | Event::Noted { .. }
            | Event::Timer { .. }
            | Event::Tick { .. } => {}
        }
    }

    /// A node's copy of the control state comes so far, unless it stands still.
    fn view_comes(&mut self, host: Host, index: usize) {
        let now = self.io.queue.now();
        let until = self.io.old_view_until[host];
        let node = &mut self.nodes[host];
        if until > now || node.paused.is_some() || !self.io.lives[host].1 {
            if until > now && index > node.view {
                self.io.faults.hit(Fault::OldView);
            }
            let again = until.saturating_sub(now).max(100_000);
            return self.io.queue.after(again, Event::View { host, index });
        }
        node.learn(&mut self.io, index);
    }

    fn change(&mut self, change: &Change) {
        if !self.io.log.apply(change) {
            return;
        }
        let index = self.io.log.len() - 1;
        self.io
            .trace(|| format!("log {index}: {}", words::change(change)));
        for host in 0..self.nodes.len() {
            let delay = self.io.rng.within(1_000, 200_000);
            self.io.queue.after(delay, Event::View { host, index });
        }
    }

    fn resume(&mut self, host: Host) {
        let node = &mut self.nodes[host];
        let Some(since) = node.paused.take() else {
            return;
        };
        let stood = self.io.queue.now() - since;
        self.io
            .trace(|| format!("n{} goes on after {stood} us", node_of(host)));
        let deferred = std::mem::take(&mut node.deferred);
        // After a gap it drops its connections: whoever asked has moved on.
        let keeps = |event: &Event| stood < 500_000 || !matches!(event, Event::Word { .. });
        for event in deferred.into_iter().filter(keeps) {
            self.io.queue.after(0, event);
        }
    }

    fn calm(&mut self) {
        self.calm = true;
        self.io.strong.stragglers = 0;
        self.io.fanout = Fanout::All;
        self.io
            .trace(|| "from now on nothing goes wrong".to_owned());
        self.io.net.heal();
        self.io.next_late_copy = None;
        self.io.faults.heal_disks();

        for host in 0..self.nodes.len() {
            // The views that were held back are queued for the planned end of that fault.
            if std::mem::take(&mut self.io.old_view_until[host]) > self.io.queue.now() {
                self.io.queue.after(
                    0,
                    Event::View {
                        host,
                        index: self.io.log.len() - 1,
                    },
                );
            }
            self.nodes[host].crash_in = None;
            (self.nodes[host].clock_ms, self.io.clocks_ms[host]) = (0, 0);
            if self.nodes[host].paused.is_some() {
                self.resume(host);
            }
            if !self.io.lives[host].1 {
                self.nodes[host].start(&mut self.io);
            }
        }
    }

    /// Every key must answer a last read by now.
    fn end(&mut self) {
        self.disturbed_at = self
            .disturbed_at
            .max(self.io.changes.busy_until.min(10 * ROUGH));
        let going = |node: &Node| node.is_purging() || !node.disk.is_idle();
        let extra = if self.nodes.iter().any(going) {
            PURGE_TIME
        } else {
            0
        };
        if self.io.queue.now() < self.disturbed_at + CALM + extra {
            // Tombstones that go are gone from one owner, and from one disk, before the other.
            return self.io.queue.after(PURGE_LOOK, Event::End);
        }
        if self.last_reads.iter().all(|read| *read) || self.io.violation.is_some() {
            self.ended = true;
            if self.has_sinks {
                self.io.check(self.check_deliveries());
            }
            if self.is_strong {
                let checked = self.check_histories();
                self.io.check(checked);
            }
            if self.has_files {
                self.io.check(self.check_files());
            }
            if self.has_queues {
                self.io.check(self.check_queues());
            }
            if self.has_objects {
                self.io.check(self.check_objects());
            }
            let checked = self.is_at_rest();
            self.io.check(checked);
            return;
        }
        let silent: Vec<_> = (0..self.last_reads.len())
            .filter(|key| !self.last_reads[*key])
            .collect();
        self.io.check(Err(Violation(
            Promise::Well,
            format!("long after all is well, nobody can read the keys {silent:?}"),
        )));
    }
}

/// So many keys of each bucket, with their partitions. A bucket uses few partitions, so that their
/// keys meet.
fn keys(counts: &[usize]) -> (Vec<PartitionId>, Vec<usize>) {
    let mut partition_of = Vec::new();
    let mut bucket_of = Vec::new();
    for (bucket, count) in counts.iter().enumerate() {
        for number in (0..KEYS).cycle().take(*count) {
            let key = Key::new(vec![number as u8]).unwrap_or_else(|_| unreachable!("one byte"));
            partition_of.push(IndexKey::new(BucketId(bucket as u32), &key).partition());
            bucket_of.push(bucket);
        }
    }
    (partition_of, bucket_of)
}
