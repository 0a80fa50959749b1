//! Two sites whose operators link, unlink and recreate buckets, over a line that is cut and that
//! loses, repeats and reorders parcels. It has the shipped control state, objects, merges, floors
//! and rules of a link. Inside a site a write and a purge are one step each; the other worlds test
//! those. `model` says what each key must hold.

mod model;
mod site;

use std::collections::{BTreeMap, BTreeSet};

use self::model::{Change, History, Known};
use self::site::{Entry, Site};
use crate::rng::Rng;
use ringfort_base::id::PartitionId;
use ringfort_proto::change_log::pace::{BatchSize, BatchSizer};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::mutant::Mutant;
use ringfort_proto::site::exchange::{self, Frame, ObjectBatch, SitePurgeFloors};
use ringfort_proto::site::first_link::{self, LinkObstacle};

const STEPS: usize = 1500;
const BUCKETS: [(&str, Kind); 3] = [
    ("lww", Kind::Lww),
    ("siblings", Kind::Siblings),
    ("map", Kind::Map),
];
const KEYS: [&str; 3] = ["a", "b", "c"];

/// A bucket's name and a key.
type Name = (&'static str, &'static str);

/// What happened in some runs, so that a run without its faults does not pass for a proof.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub writes: u64,
    pub merges: u64,
    pub cuts: u64,
    pub purges: u64,
    /// Objects that came under an old floor, and were refused.
    pub late: u64,
    pub links: u64,
    pub merged_links: u64,
    pub refused_links: u64,
    pub recreated: u64,
}

#[derive(Clone)]
enum Message {
    /// With what the sender knew of each key when it read it.
    Parcel {
        floors: SitePurgeFloors,
        bytes: Vec<u8>,
        known: BTreeMap<Name, Known>,
        entries: Vec<Entry>,
    },
    Confirmation(Vec<Entry>),
}

struct World<'c> {
    rng: Rng,
    now_ms: u64,
    sites: [Site; 2],
    history: History,
    /// Each with the site that it goes to.
    in_flight: Vec<(usize, Message)>,
    /// For the messages to each site. A line may fail in one direction only.
    is_cut: [bool; 2],
    /// A bucket that each site cannot read now. Its changes wait, and those of other buckets pass
    /// them.
    unreadable: [Option<&'static str>; 2],
    is_linked: bool,
    /// The receiver's floors, as each sender last heard them.
    floors: [Option<SitePurgeFloors>; 2],
    paces: [BatchSizer; 2],
    etags: BTreeMap<(Name, String), Vec<String>>,
    counts: &'c mut Counts,
    trace: Vec<String>,
}

/// Returns the broken promise, behind the steps that led to it.
pub fn run(seed: u64, mutant: Option<Mutant>, counts: &mut Counts) -> Result<(), String> {
    Mutant::set_active(mutant);
    let mut rng = Rng::new(seed);
    let sites = [1, 2].map(|number| Site::new(number, &mut rng));
    let mut world = World {
        rng,
        now_ms: 1_800_000_000_000,
        sites,
        history: History::default(),
        in_flight: Vec::new(),
        is_cut: [false; 2],
        unreadable: [None; 2],
        is_linked: false,
        floors: [None, None],
        paces: [BatchSizer::SLOW_START; 2],
        etags: BTreeMap::new(),
        counts,
        trace: Vec::new(),
    };
    let ended = (0..STEPS)
        .try_for_each(|_| world.step())
        .and_then(|()| world.settle());
    ended.map_err(|broken| format!("{}\nseed {seed}: {broken}", world.trace.join("\n")))
}

impl World<'_> {
    fn step(&mut self) -> Result<(), String> {
        self.now_ms += 1;
        let at = self.rng.below(2) as usize;
        let name = (self.rng.pick(&BUCKETS).0, *self.rng.pick(&KEYS));
        match self.rng.below(1000) {
            0..250 => return self.write(at, name),
            250..420 => self.send(at),
            420..750 => return self.arrive(),
            750..780 => self.ask_for_floors(at),
            780..910 => KEYS
                .into_iter()
                .for_each(|key| self.purge(at, (name.0, key))),
            910..920 => self.unreadable[at] = self.unreadable[at].xor(Some(name.0)),
            920..950 => self.cut_or_heal(at),
            950..953 => self.sites[at].restart(&mut self.rng),
            953..960 => self.unlink(),
            960..965 => return self.empty(at, name.0),
            965..970 => self.recreate(at, name.0),
            _ => self.link(),
        }
        Ok(())
    }

    fn write(&mut self, at: usize, name: Name) -> Result<(), String> {
        let change = match (name.0, self.rng.below(10)) {
            (_, 0..3) => Change::Delete,
            ("map", 3) => Change::Put,
            ("map", _) => Change::Add,
            ("siblings", 3..6) => Change::PutBeside,
            _ => Change::Put,
        };
        self.change(at, name, change)
    }

    fn change(&mut self, at: usize, name: Name, change: Change) -> Result<(), String> {
        if !self.sites[at].takes_writes(name) {
            return Ok(());
        }
        self.now_ms += 1;
        let value = self
            .history
            .record(change, self.sites[at].known.entry(name).or_default());
        self.trace
            .push(format!("site {at}: {change:?} {value} at {name:?}"));
        self.sites[at].write(name, change, value, self.now_ms, &mut self.rng);
        self.counts.writes += 1;
        self.check(at, name)
    }

    /// Compares each copy of a key with the model, and its ETag with all that any site gave before.
    fn check(&mut self, at: usize, name: Name) -> Result<(), String> {
        let site = &self.sites[at];
        let expected = self
            .history
            .values(name.0, site.known.get(&name).unwrap_or(&Known::new()));
        for (values, etag) in site.copies(name, self.now_ms) {
            if values != expected {
                return Err(format!(
                    "site {at} has {values:?} at {name:?}, and must have {expected:?}"
                ));
            }
            let earlier = self
                .etags
                .entry((name, etag))
                .or_insert_with(|| values.clone());
            if *earlier != values {
                return Err(format!(
                    "one ETag of {name:?} names {earlier:?} and {values:?}"
                ));
            }
        }
        Ok(())
    }

    fn cut_or_heal(&mut self, to: usize) {
        let is_cut = !self.is_cut[to];
        self.is_cut[to] = is_cut;
        if self.rng.chance(500_000) {
            self.is_cut = [is_cut; 2];
        }
        self.counts.cuts += u64::from(is_cut);
    }

    fn ask_for_floors(&mut self, from: usize) {
        let by_partition = PartitionId::all()
            .map(|partition| self.sites[1 - from].floor(partition).get())
            .collect();
        self.floors[from] = Some(SitePurgeFloors {
            layout_version: 0,
            by_partition,
        });
    }

    fn send(&mut self, from: usize) {
        let Some(floors) = self.floors[from].clone().filter(|_| self.is_linked) else {
            return;
        };
        let site = &mut self.sites[from];
        site.copy();
        let skipped = if self.rng.chance(300_000) {
            self.rng.below(site.log.len() as u64) as usize
        } else {
            0
        };
        let readable = site
            .log
            .iter()
            .skip(skipped)
            .filter(|entry| self.unreadable[from] != Some(entry.name.0));
        let entries: Vec<Entry> = readable
            .take(self.paces[from].entries_max())
            .cloned()
            .collect();
        let names: BTreeSet<Name> = entries.iter().map(|entry| entry.name).collect();
        let known = names
            .iter()
            .map(|name| (*name, site.known.get(name).cloned().unwrap_or_default()))
            .collect();
        let bytes = Frame {
            sender_cluster: site.cluster(),
            level: exchange::BASE_FORMAT_LEVEL,
            body: site.pack(&entries),
            sinks: exchange::SinkFingerprints::new(),
        }
        .encode();
        let load = BatchSize {
            entry_count: entries.len(),
            bytes: bytes.len(),
        };
        if self.is_cut[1 - from] {
            self.paces[from].record_failure(load, 0);
        } else if !entries.is_empty() {
            self.paces[from].record_success(load, 0);
            self.in_flight.push((
                1 - from,
                Message::Parcel {
                    floors,
                    bytes,
                    known,
                    entries,
                },
            ));
        }
    }

    fn arrive(&mut self) -> Result<(), String> {
        if self.in_flight.is_empty() {
            return Ok(());
        }
        // Mostly the newest, so that some messages stay behind for long.
        let last = self.in_flight.len() - 1;
        let nth = if self.rng.chance(200_000) {
            self.rng.below(last as u64) as usize
        } else {
            last
        };
        let (to, message) = if self.rng.chance(150_000) {
            self.in_flight[nth].clone()
        } else {
            self.in_flight.remove(nth)
        };
        if self.is_cut[to] || self.rng.chance(50_000) {
            Ok(())
        } else {
            self.receive(to, message)
        }
    }

    fn receive(&mut self, to: usize, message: Message) -> Result<(), String> {
        let (floors, bytes, known, mut entries) = match message {
            Message::Parcel {
                floors,
                bytes,
                known,
                entries,
            } => (floors, bytes, known, entries),
            Message::Confirmation(entries) => {
                self.sites[to].log.retain(|entry| !entries.contains(entry));
                return Ok(());
            }
        };
        for (wanted, object) in Frame::<ObjectBatch>::decode(&bytes)
            .map_err(|error| error.to_string())?
            .body
            .objects
        {
            let (name, known) = known
                .iter()
                .find(|(name, _)| site::is_named(&wanted, **name))
                .ok_or("an unknown key")?;
            if !exchange::is_valid_object(&object, site::kind_of(name.0)) {
                return Err(format!("site {to} gets a malformed object for {name:?}"));
            }
            if self.sites[to].merge(*name, &object, &floors) {
                self.trace
                    .push(format!("site {to}: merges {known:?} at {name:?}"));
                self.sites[to].known.entry(*name).or_default().extend(known);
                self.counts.merges += 1;
                self.check(to, *name)?;
            } else {
                entries.retain(|entry| entry.name != *name);
                self.counts.late += 1;
            }
        }
        self.in_flight
            .push((1 - to, Message::Confirmation(entries)));
        Ok(())
    }

    fn purge(&mut self, at: usize, name: Name) {
        if self.sites[at].purge(name, self.now_ms) {
            self.trace.push(format!("site {at}: purges {name:?}"));
            self.counts.purges += 1;
        }
    }

    /// The secret ends with the link, so no message of it arrives later.
    fn unlink(&mut self) {
        if std::mem::take(&mut self.is_linked) {
            self.trace.push("unlink".to_owned());
            self.sites.iter_mut().for_each(Site::unlink);
            self.in_flight.clear();
            self.floors = [None, None];
        }
    }

    /// An operator deletes all keys of a bucket.
    fn empty(&mut self, at: usize, bucket: &'static str) -> Result<(), String> {
        KEYS.into_iter()
            .try_for_each(|key| self.change(at, (bucket, key), Change::Delete))
    }

    fn recreate(&mut self, at: usize, bucket: &'static str) {
        if self.sites[at].recreate(bucket) {
            self.trace
                .push(format!("site {at}: removes and creates {bucket}"));
            self.counts.recreated += 1;
        }
    }

    /// The operator follows the advice of each refusal.
    fn link(&mut self) {
        if self.is_linked {
            return;
        }
        for (bucket, _) in BUCKETS {
            let [here, there] = self
                .sites
                .each_ref()
                .map(|site| site.contents(bucket, self.now_ms));
            // After a purge the result of a merge depends on what each site has forgotten. The
            // manual warns of that.
            let is_exact = self.sites.iter().all(|site| !site.has_forgotten(bucket));
            let either = self.rng.below(2) as usize;
            let removed_at = match first_link::find_link_obstacle(here, there) {
                None => continue,
                Some(LinkObstacle::ValuesOnBothSites) if is_exact && self.rng.chance(600_000) => {
                    self.counts.merged_links += 1;
                    continue;
                }
                Some(
                    LinkObstacle::ValuesOnBothSites
                    | LinkObstacle::CountersOnBothSites
                    | LinkObstacle::ExpiringRecords,
                ) => either,
                Some(LinkObstacle::OnlyLocalTombstones) => 0,
                Some(LinkObstacle::OnlyRemoteTombstones) => 1,
            };
            self.counts.refused_links += 1;
            self.recreate(removed_at, bucket);
        }
        let clusters = self.sites.each_ref().map(Site::cluster);
        for (site, other) in self.sites.iter_mut().zip(clusters.into_iter().rev()) {
            site.link(other, self.now_ms);
        }
        self.trace.push("link".to_owned());
        self.is_linked = true;
        self.counts.links += 1;
    }

    /// Over a whole line both sites must come to hold all that either knows.
    fn settle(&mut self) -> Result<(), String> {
        self.link();
        self.is_cut = [false; 2];
        self.unreadable = [None; 2];
        for _ in 0..1000 {
            for from in 0..2 {
                self.ask_for_floors(from);
                self.send(from);
                while let Some((to, message)) = self.in_flight.pop() {
                    self.receive(to, message)?;
                }
            }
            if self.sites.iter().all(|site| site.log.is_empty()) {
                return BUCKETS
                    .iter()
                    .flat_map(|it| KEYS.map(|key| (it.0, key)))
                    .try_for_each(|name| self.check_equal(name));
            }
        }
        Err("the link does not come to rest".to_owned())
    }

    fn check_equal(&mut self, name: Name) -> Result<(), String> {
        let all: Known = self
            .sites
            .iter()
            .filter_map(|site| site.known.get(&name))
            .flatten()
            .copied()
            .collect();
        (0..2).try_for_each(|at| {
            self.sites[at].known.insert(name, all.clone());
            self.check(at, name)
        })
    }
}
