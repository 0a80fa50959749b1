//! One site: its control state, two machines that each hold every key, and the log of what the
//! other site lacks.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{Change, Known};
use super::{BUCKETS, KEYS, Name};
use crate::rng::Rng;
use ringfort_base::codec::Blob;
use ringfort_base::id::{ClusterId, Incarnation, NodeId, OpId, PartitionId};
use ringfort_proto::cluster::clock::ExpiryTime;
use ringfort_proto::cluster::purge::{self, PurgeFloor};
use ringfort_proto::control::{ClusterIdentity, Command, State};
use ringfort_proto::kv::bucket::{Definition, Kind};
use ringfort_proto::kv::causal::{Actor, Context};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map::AddNotePolicy;
use ringfort_proto::kv::map::patch::Patch;
use ringfort_proto::kv::object::apply::{self, ApplyOutcome};
use ringfort_proto::kv::object::merge::merge;
use ringfort_proto::kv::object::{
    Action, Condition, DedupClock, NewVersion, Object, ReplaceScope, Stamp, Update,
};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::site::exchange::{self, ChangedKey, ObjectBatch, SitePurgeFloors};
use ringfort_proto::site::first_link::BucketContents;
use ringfort_proto::site::{Direction, Link, LinkTerms, Role, SiteCommand};

const MEMORY: DedupClock = DedupClock {
    now_ms: 0,
    has_just_started: false,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    number: u64,
    pub name: Name,
}

struct Machine {
    actor: Actor,
    counters: BTreeMap<PartitionId, u64>,
    objects: BTreeMap<IndexKey, Object>,
}

pub struct Site {
    state: State,
    machines: [Machine; 2],
    floors: BTreeMap<PartitionId, PurgeFloor>,
    purged: BTreeMap<PartitionId, Stamp>,
    pub log: Vec<Entry>,
    entries: u64,
    /// The first copy of a link is not in the log yet.
    is_copying: bool,
    /// The operations that the model credits this site with.
    pub known: BTreeMap<Name, Known>,
    /// Keys that were purged without a link.
    forgotten: BTreeSet<Name>,
}

pub fn kind_of(bucket: &str) -> Kind {
    BUCKETS
        .iter()
        .find(|(name, _)| *name == bucket)
        .expect("a bucket of the world")
        .1
}

pub fn is_named(wanted: &ChangedKey, (bucket, key): Name) -> bool {
    wanted.bucket == bucket && *wanted.key.0 == *key.as_bytes()
}

fn blob(text: &str) -> Blob {
    Blob(text.as_bytes().to_vec().into())
}

fn create(bucket: &str) -> Command {
    Command::PutBucket {
        name: bucket.to_owned(),
        definition: Definition {
            kind: kind_of(bucket),
            ..Definition::default()
        },
    }
}

impl Site {
    pub fn new(cluster: u128, rng: &mut Rng) -> Self {
        let mut state = State::default();
        let birth = ClusterIdentity {
            cluster: ClusterId(cluster),
            first_node: NodeId(1),
            created_ms: 0,
            context_secret: [0; 32],
        };
        let level = Command::RaiseFormatLevel(
            FormatLevel::NEWEST
                .to_stored()
                .expect("a level above the base"),
        );
        for command in [Command::Bootstrap(birth), level]
            .into_iter()
            .chain(BUCKETS.map(|(bucket, _)| create(bucket)))
        {
            state.apply(command).expect("a new site");
        }
        let machines = [1, 2].map(|node| Machine {
            actor: Actor {
                node: NodeId(node),
                incarnation: Incarnation(rng.next()),
            },
            counters: BTreeMap::new(),
            objects: BTreeMap::new(),
        });
        Self {
            state,
            machines,
            floors: BTreeMap::new(),
            purged: BTreeMap::new(),
            log: Vec::new(),
            entries: 0,
            is_copying: false,
            known: BTreeMap::new(),
            forgotten: BTreeSet::new(),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.state
            .cluster_identity
            .as_ref()
            .expect("a site has begun")
            .cluster
    }

    fn index_key(&self, (bucket, key): Name) -> IndexKey {
        IndexKey::new(
            self.state.buckets[bucket].id,
            &Key::new(key.into()).expect("a short key"),
        )
    }

    /// What a quorum read gives.
    fn read(&self, name: Name) -> Option<Object> {
        let key = self.index_key(name);
        let copies = self
            .machines
            .iter()
            .filter_map(|machine| machine.objects.get(&key).cloned());
        copies.reduce(|one, other| merge(&one, &other, kind_of(name.0)))
    }

    /// The sorted values and the ETag on each machine.
    pub fn copies(&self, name: Name, now_ms: u64) -> [(Vec<String>, String); 2] {
        self.machines.each_ref().map(|machine| {
            let object = machine
                .objects
                .get(&self.index_key(name))
                .cloned()
                .unwrap_or_default();
            let bodies = object
                .siblings
                .iter()
                .filter_map(|sibling| sibling.live_value(now_ms));
            let mut values: Vec<_> = bodies
                .map(|(_, body)| String::from_utf8_lossy(&body.0).into_owned())
                .collect();
            values.sort();
            (values, object.etag(now_ms))
        })
    }

    /// A link brings back a key that this site has deleted and purged. A write before the copy has
    /// arrived replaces those old values that its own machine wrote, and leaves the others. Both
    /// are right, so the model has no answer for it.
    pub fn takes_writes(&self, name: Name) -> bool {
        self.state.site_link().is_none() || !self.forgotten.contains(&name)
    }

    pub fn write(&mut self, name: Name, change: Change, value: usize, now_ms: u64, rng: &mut Rng) {
        let kind = kind_of(name.0);
        let put = |text: String| Action::Put {
            content_type: String::new(),
            body: blob(&text),
            ttl_ms: None,
        };
        let action = match change {
            Change::Put if kind == Kind::Map => put(format!("{{\"n\":{value}}}")),
            Change::Put | Change::PutBeside => put(value.to_string()),
            Change::Add => Action::Patch(
                Patch::parse_operations(format!("{{\"n\":{{\"add\":{value}}}}}").as_bytes())
                    .expect("an add"),
            ),
            Change::Delete => Action::Delete,
        };
        let basis = if change == Change::PutBeside {
            ReplaceScope::ReadContext(Some(Context::new()))
        } else {
            ReplaceScope::Current
        };
        let op = OpId(value as u128);
        let update = Update {
            kind,
            action,
            replace_scope: basis,
            condition: Condition::None,
            op_id: op,
            has_idempotency_key: false,
            dedup_until_ms: None,
        };
        let key = self.index_key(name);
        let old = self.read(name);
        let above = self.purged.get(&key.partition()).copied();
        let coordinator = &mut self.machines[rng.below(2) as usize];
        let counter = *coordinator
            .counters
            .entry(key.partition())
            .and_modify(|it| *it += 1)
            .or_insert(1);
        let actor = coordinator.actor.in_bucket(key.bucket());
        let version = NewVersion {
            actor,
            counter,
            now_ms,
            cluster_time_ms: now_ms,
            fixed_stamp: None,
            add_note_policy: AddNotePolicy::DropWithDedupRecord,
            clock_lag_ms: 0,
            highest_purged_stamp: above,
            dedup_clock: MEMORY,
        };
        let ApplyOutcome::Applied { object, .. } = apply::apply(old.as_ref(), &update, version)
        else {
            panic!("a write without a condition is refused")
        };
        coordinator.objects.insert(key, object.clone());
        self.store(name, &object);
        self.add_entry(name);
    }

    fn store(&mut self, name: Name, object: &Object) {
        let key = self.index_key(name);
        for machine in &mut self.machines {
            let held = machine
                .objects
                .entry(key.clone())
                .or_insert_with(|| object.clone());
            *held = merge(held, object, kind_of(name.0));
        }
    }

    fn add_entry(&mut self, name: Name) {
        if self.state.site_link().is_some() {
            self.entries += 1;
            self.log.push(Entry {
                number: self.entries,
                name,
            });
        }
    }

    /// Logs all keys, deleted ones too, if the link is new.
    pub fn copy(&mut self) {
        if std::mem::take(&mut self.is_copying) {
            for name in BUCKETS
                .iter()
                .flat_map(|(bucket, _)| KEYS.map(|key| (*bucket, key)))
            {
                if self.read(name).is_some() {
                    self.add_entry(name);
                }
            }
        }
    }

    pub fn pack(&self, entries: &[Entry]) -> ObjectBatch {
        let names: BTreeSet<Name> = entries.iter().map(|entry| entry.name).collect();
        let wanted = |name: Name| ChangedKey {
            bucket: name.0.to_owned(),
            key: blob(name.1),
            dots: Vec::new(),
        };
        ObjectBatch {
            objects: names
                .into_iter()
                .filter_map(|name| Some((wanted(name), self.read(name)?)))
                .collect(),
            monotonic_ms: 0,
        }
    }

    pub fn floor(&self, partition: PartitionId) -> PurgeFloor {
        self.floors.get(&partition).copied().unwrap_or_default()
    }

    /// False if the object was read before a purge here.
    pub fn merge(&mut self, name: Name, object: &Object, floors: &SitePurgeFloors) -> bool {
        let partition = self.index_key(name).partition();
        let is_held = self.read(name).is_some();
        let is_fresh = floors
            .floor_of(partition, 0)
            .is_some_and(|floor| !self.floor(partition).refuses(floor, is_held));
        if is_fresh {
            self.store(name, object);
            self.forgotten.remove(&name);
        }
        is_fresh
    }

    pub fn purge(&mut self, name: Name, now_ms: u64) -> bool {
        let key = self.index_key(name);
        let is_linked = self.state.site_link().is_some();
        let is_unsent = self.is_copying || self.log.iter().any(|entry| entry.name == name);
        let may_go = |object: &Object| {
            let is_kept = is_linked && exchange::tombstone_retention_left_ms(object, now_ms) > 0;
            purge::may_purge(object, MEMORY, ExpiryTime::fully_trusted(now_ms))
                && !is_unsent
                && !is_kept
        };
        let Some((stamp, _)) = self
            .read(name)
            .filter(may_go)
            .and_then(|tombstone| tombstone.highest_version())
        else {
            return false;
        };
        let floor = self.floors.entry(key.partition()).or_default();
        floor.raise_and_enforce(floor.get() + 1);
        self.purged
            .entry(key.partition())
            .and_modify(|highest| *highest = stamp.max(*highest))
            .or_insert(stamp);
        self.machines
            .iter_mut()
            .for_each(|machine| drop(machine.objects.remove(&key)));
        self.forgotten.extend((!is_linked).then_some(name));
        true
    }

    pub fn has_forgotten(&self, bucket: &str) -> bool {
        self.forgotten.iter().any(|name| name.0 == bucket)
    }

    pub fn restart(&mut self, rng: &mut Rng) {
        let machine = &mut self.machines[rng.below(2) as usize];
        machine.actor.incarnation = Incarnation(rng.next());
        machine.counters.clear();
    }

    pub fn contents(&self, bucket: &'static str, now_ms: u64) -> BucketContents {
        let mut contents = BucketContents::default();
        let mut objects = KEYS.into_iter().filter_map(|key| self.read((bucket, key)));
        let _has_read_all =
            objects.all(|object| contents.add_key(kind_of(bucket), &object, now_ms));
        contents
    }

    /// False if the link refuses it.
    pub fn recreate(&mut self, bucket: &'static str) -> bool {
        if self
            .state
            .apply(Command::RemoveBucket {
                name: bucket.to_owned(),
            })
            .is_err()
        {
            return false;
        }
        self.state.apply(create(bucket)).expect("a new bucket");
        self.known.retain(|name, _| name.0 != bucket);
        self.forgotten.retain(|name| name.0 != bucket);
        true
    }

    pub fn link(&mut self, other: ClusterId, now_ms: u64) {
        for (bucket, _) in BUCKETS {
            if self.contents(bucket, now_ms).has_values {
                // The other site has nothing of what was purged here.
                self.forgotten.retain(|name| name.0 != bucket);
            } else {
                // Its operator sees an empty bucket, and expects a copy of the other one.
                self.known.retain(|name, _| name.0 != bucket);
            }
        }
        let buckets = BUCKETS.map(|(bucket, _)| bucket.to_owned()).into();
        let terms = LinkTerms {
            buckets,
            direction: Direction::Both,
            lag_alarm_ms: 1000,
        };
        let link = Box::new(Link {
            remote_cluster: other,
            terms,
            role: Role::Answering([0; 32]),
            linked_at_ms: now_ms,
        });
        let command = SiteCommand::Link {
            link,
            remote_buckets: BTreeMap::new(),
            invite_hash: None,
            is_remote_unlinked: true,
        };
        self.state.apply(Command::Site(command)).expect("a link");
        self.is_copying = true;
    }

    /// Waiting changes are given up.
    pub fn unlink(&mut self) {
        self.state
            .apply(Command::Site(SiteCommand::Remove))
            .expect("a link to remove");
        self.log.clear();
        self.is_copying = false;
    }
}
