//! A standby follows its primary, takes over, and is rejoined, again and again. The world runs the
//! shipped control state of both sites. Each site's data is modelled as one store, because
//! `increments.rs` covers the replicas. Two nodes of the standby fetch at once, and crash at any step.
//!
//! The promises:
//! - After a promotion, the new primary has exactly the values that the old one had at the moment
//!   that the takeover names.
//! - After a switch, it has the old primary's last values.
//! - A former primary saves every key that it changed after that moment.

use std::collections::BTreeMap;

use crate::rng::Rng;
use ringfort_base::id::{BucketId, ClusterId, NodeId};
use ringfort_proto::control::{ClusterIdentity, Command, State};
use ringfort_proto::kv::increment::{Cursor, Position, Runs};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::mutant::Mutant;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::DialConfig;
use ringfort_proto::standby::{
    self, Commit, FollowPosition, Follower, Invite, Pages, Report, SavedKeys, StandbyCommand,
};

const STEPS: usize = 2000;
const KEYS: u8 = 6;
/// The number of keys in a segment of a full copy.
const SEGMENT_KEYS: u8 = 2;
const NODE: NodeId = NodeId(1);

/// What happened in some runs, so that a run without its faults does not pass for a proof.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub promotions: u64,
    pub switches: u64,
    pub rejoins: u64,
    pub unsent_keys: u64,
    pub segments: u64,
    pub refused_commits: u64,
    pub crashes: u64,
    pub purges: u64,
}

/// The later version wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    number: u64,
    is_tombstone: bool,
}

/// The version number of each key that is not deleted.
type Values = BTreeMap<u8, u64>;

/// The next step of one node of the standby.
#[derive(Default)]
enum Fetch {
    #[default]
    Begin,
    Confirm(Follower),
    Stage(Follower),
    Commit(Commit),
    Merge {
        revision: u64,
        pages: Pages,
        merged_count: usize,
    },
}

#[derive(Default)]
struct Site {
    state: State,
    /// Each key's version, with the sequence number of its last change.
    entries: BTreeMap<u8, (Version, u64)>,
    next_seqno: u64,
    runs: Runs,
    staged: BTreeMap<u64, Vec<(u8, Version)>>,
    fetches: [Fetch; 2],
}

impl Site {
    fn new(cluster: u128) -> Self {
        let mut site = Self::default();
        let identity = ClusterIdentity {
            cluster: ClusterId(cluster),
            first_node: NODE,
            created_ms: 0,
            context_secret: [0; 32],
        };
        site.state.apply(Command::Bootstrap(identity)).unwrap();
        site.state.sections.format = FormatLevel::FOUR.to_stored();
        site
    }

    /// Returns whether the command was accepted.
    fn apply(&mut self, command: StandbyCommand) -> bool {
        self.state.apply(Command::Standby(command)).is_ok()
    }

    fn merge(&mut self, key: u8, version: Version) {
        if self
            .entries
            .get(&key)
            .is_none_or(|(stored, _)| *stored < version)
        {
            self.entries.insert(key, (version, self.next_seqno));
            self.next_seqno += 1;
        }
    }

    fn values(&self) -> Values {
        let live_entries = self
            .entries
            .iter()
            .filter(|(_, (version, _))| !version.is_tombstone);
        live_entries
            .map(|(key, (version, _))| (*key, version.number))
            .collect()
    }

    fn issue_cursor(&mut self) -> Cursor {
        let position = Position {
            run: 1,
            seqno: self.next_seqno,
        };
        if let Some(runs) = self.runs.with_reservation_for(position) {
            self.runs = runs;
        }
        [(NODE, position)].into()
    }

    fn changes_since(&self, cursor: &Cursor) -> Vec<(u8, Version)> {
        let first_seqno = self.runs.first_seqno_to_list(cursor.get(&NODE).copied());
        let changed_entries = self
            .entries
            .iter()
            .filter(|(_, (_, seqno))| *seqno >= first_seqno);
        changed_entries
            .map(|(key, (version, _))| (*key, *version))
            .collect()
    }

    /// Returns whether a tombstone was purged.
    fn purge(&mut self, key: u8) -> bool {
        let seqno_limit = self.runs.purge_limit(self.state.retained_positions(NODE));
        let may_purge = self.entries.get(&key).is_some_and(|(version, seqno)| {
            version.is_tombstone && seqno_limit.is_none_or(|limit| *seqno < limit)
        });
        may_purge && self.entries.remove(&key).is_some()
    }

    fn switch_id(&self) -> Option<u64> {
        self.state.sections.standby.primary()?.switch_id
    }
}

struct World<'c> {
    rng: Rng,
    /// The number of the current step. It serves as the time, and as every id.
    now: u64,
    /// The primary's values at each snapshot.
    snapshots: BTreeMap<u64, Values>,
    counts: &'c mut Counts,
}

fn link(primary: &mut Site, standby: &mut Site) {
    let remote = DialConfig {
        addresses: Vec::new(),
        ca_certificate: None,
        secret: Secret::new(String::new()),
    };
    let invite = Invite {
        secret_hash: [0; 32],
        expires_ms: 0,
        own_addresses: Vec::new(),
    };
    assert!(primary.apply(StandbyCommand::Invite(invite)));
    assert!(primary.apply(StandbyCommand::Accept {
        invite_hash: [0; 32],
        remote_cluster: ClusterId(2),
        remote: remote.clone(),
        at_ms: 0
    }));

    let identity = Box::new(primary.state.shared_identity().unwrap());
    assert!(standby.apply(StandbyCommand::Link {
        remote_cluster: ClusterId(1),
        remote,
        own_addresses: Vec::new(),
        term: 0,
        identity
    }));
}

/// The cursor with which a transfer from `position` begins.
fn cursor_of(position: &FollowPosition) -> Cursor {
    match position {
        FollowPosition::Changes(cursor) => cursor.clone(),
        FollowPosition::Start | FollowPosition::Copying { .. } => Cursor::new(),
    }
}

/// Returns the broken promise.
pub fn run(seed: u64, mutant: Option<Mutant>, counts: &mut Counts) -> Result<(), String> {
    let (mut first, mut second) = (Site::new(1), Site::new(2));
    link(&mut first, &mut second);
    let mut world = World {
        rng: Rng::new(seed),
        now: 0,
        snapshots: BTreeMap::new(),
        counts,
    };

    Mutant::set_active(mutant);
    let result = (0..STEPS).try_for_each(|_| match world.rng.below(2) {
        0 => world.step(&mut first, &mut second),
        _ => world.step(&mut second, &mut first),
    });
    Mutant::set_active(None);
    result.map_err(|broken| format!("seed {seed}, step {}: {broken}", world.now))
}

impl World<'_> {
    /// Lets `site` take one step. A step that does not fit its role does nothing.
    fn step(&mut self, site: &mut Site, other: &mut Site) -> Result<(), String> {
        self.now += 1;
        let key = self.rng.below(KEYS.into()) as u8;
        // The second node is slow, so that the first overtakes it.
        let node = usize::from(self.rng.chance(100_000));

        match self.rng.below(100) {
            0..20 if !site.state.sections.standby.is_closed() => {
                let is_tombstone = self.rng.chance(400_000);
                site.merge(
                    key,
                    Version {
                        number: self.now,
                        is_tombstone,
                    },
                );
            }
            20..35 => self.counts.purges += u64::from(site.purge(key)),
            35..85 => {
                let fetch = std::mem::take(&mut site.fetches[node]);
                site.fetches[node] = self.advance(fetch, site, other).unwrap_or_default();
            }
            85..88 => {
                let fetch = std::mem::take(&mut site.fetches[node]);
                self.counts.crashes += u64::from(!matches!(fetch, Fetch::Begin));
            }
            88 => return self.take_over(site, other, None),
            89 if other.state.sections.standby.follower().is_some() => {
                site.apply(StandbyCommand::Close {
                    switch_id: self.now,
                });
            }
            90 if let Some(switch_id) = site.switch_id() => {
                site.apply(StandbyCommand::Reopen { switch_id });
            }
            91..95 if let Some(switch_id) = other.switch_id() => {
                return self.take_over(site, other, Some(switch_id));
            }
            95..98 => step_down(site, other),
            98.. => return self.rejoin(site, other),
            _ => {}
        }
        Ok(())
    }

    /// Takes one step of a fetch, and returns the next. `None` starts over.
    fn advance(&mut self, fetch: Fetch, site: &mut Site, primary: &mut Site) -> Option<Fetch> {
        let current = site.state.sections.standby.follower()?.clone();
        match fetch {
            Fetch::Begin => Some(match current.unmerged {
                Some(pages) => Fetch::Merge {
                    revision: current.revision,
                    pages,
                    merged_count: 0,
                },
                None => Fetch::Confirm(current),
            }),
            Fetch::Confirm(follower) => {
                let command = StandbyCommand::Confirm {
                    cursor: cursor_of(&follower.position),
                    report: Report::default(),
                    at_ms: self.now,
                };
                primary.apply(command).then_some(Fetch::Stage(follower))
            }
            Fetch::Stage(follower) => self.stage(&follower, site, primary).map(Fetch::Commit),
            Fetch::Commit(commit) => {
                let is_accepted = site.apply(StandbyCommand::Commit(Box::new(commit)));
                self.counts.refused_commits += u64::from(!is_accepted);
                None
            }
            Fetch::Merge { pages, .. } if current.unmerged != Some(pages) => None,
            Fetch::Merge {
                revision,
                pages,
                merged_count,
            } => {
                let Some(&(key, version)) = site.staged[&pages.id].get(merged_count) else {
                    site.apply(StandbyCommand::Merged { revision });
                    return None;
                };
                site.merge(key, version);
                Some(Fetch::Merge {
                    revision,
                    pages,
                    merged_count: merged_count + 1,
                })
            }
        }
    }

    /// Reads a transfer from a new snapshot of the primary, and stages it.
    fn stage(
        &mut self,
        follower: &Follower,
        site: &mut Site,
        primary: &mut Site,
    ) -> Option<Commit> {
        let cursor = cursor_of(&follower.position);
        if standby::is_behind(
            &cursor,
            primary.state.sections.standby.primary()?.cursor.as_ref()?,
        ) {
            return None;
        }
        self.snapshots.insert(self.now, primary.values());
        let end_cursor = primary.issue_cursor();
        let mut changes = primary.changes_since(&cursor);

        let first_copied_key = match &follower.position {
            FollowPosition::Start => Some(0),
            FollowPosition::Copying { after, .. } => {
                Some(after.to_index_key().unwrap().user_key()[0] + 1)
            }
            FollowPosition::Changes(_) => None,
        };
        let mut resume_after = None;
        if let Some(first_key) = first_copied_key {
            let end_key = first_key + SEGMENT_KEYS;
            changes.retain(|(key, _)| (first_key..end_key).contains(key));
            let last_key = IndexKey::new(BucketId(1), &Key::new(vec![end_key - 1]).unwrap());
            resume_after = (end_key < KEYS).then(|| WireKey::from(&last_key));
            self.counts.segments += 1;
        }

        let pages = Pages {
            id: self.now,
            count: u32::from(!changes.is_empty()),
        };
        site.staged.insert(pages.id, changes);
        let is_increment = first_copied_key.is_none();
        Some(Commit {
            revision: follower.revision,
            pages,
            state_digest: None,
            position: follower.position.advanced(end_cursor, resume_after),
            moment_ms: is_increment.then_some(self.now),
            switch_id: primary.switch_id().filter(|_| is_increment),
            obstacles: Vec::new(),
        })
    }

    fn take_over(
        &mut self,
        site: &mut Site,
        old_primary: &Site,
        switch_id: Option<u64>,
    ) -> Result<(), String> {
        let Some(revision) = site.state.sections.standby.follower().map(|it| it.revision) else {
            return Ok(());
        };
        let start_cursor = site.issue_cursor();
        if !site.apply(StandbyCommand::Promote {
            revision,
            switch_id,
            start_cursor,
            at_ms: self.now,
        }) {
            return Ok(());
        }

        let expected = if switch_id.is_some() {
            self.counts.switches += 1;
            old_primary.values()
        } else {
            self.counts.promotions += 1;
            let takeover = site
                .state
                .sections
                .standby
                .primary()
                .and_then(|it| it.takeover.as_ref());
            self.snapshots[&takeover.unwrap().moment_ms].clone()
        };
        if site.values() != expected {
            return Err(format!(
                "the new primary has {:?} instead of {expected:?}",
                site.values()
            ));
        }
        Ok(())
    }

    fn rejoin(&mut self, site: &mut Site, primary: &Site) -> Result<(), String> {
        let Some(former) = site.state.sections.standby.former().cloned() else {
            return Ok(());
        };
        let changed_keys = Vec::from_iter(
            site.changes_since(&former.takeover.received_cursor)
                .into_iter()
                .map(|(key, _)| key),
        );

        let (sent_values, values) = (&self.snapshots[&former.takeover.moment_ms], site.values());
        for key in (0..KEYS).filter(|key| values.get(key) != sent_values.get(key)) {
            if former.was_switched || !changed_keys.contains(&key) {
                return Err(format!("the unsent write to key {key} is not saved"));
            }
            self.counts.unsent_keys += 1;
        }

        for key in changed_keys {
            site.entries.remove(&key);
            if let Some((version, _)) = primary.entries.get(&key) {
                site.merge(key, *version);
            }
        }
        let saved_keys = SavedKeys {
            pages: Pages {
                id: self.now,
                count: 0,
            },
            visible_key_count: 0,
            since_ms: 0,
        };
        assert!(site.apply(StandbyCommand::RecordChangedKeys(saved_keys)));
        assert!(site.apply(StandbyCommand::FinishRejoin {
            layout_version: site.state.layout.version
        }));
        self.counts.rejoins += 1;
        Ok(())
    }
}

/// Tells `site` of a takeover by `other`, if there was one.
fn step_down(site: &mut Site, other: &Site) {
    let standby = &other.state.sections.standby;
    if let (Some(pair), Some(takeover)) = (
        &standby.pair,
        standby.primary().and_then(|it| it.takeover.clone()),
    ) && site.state.sections.standby.primary().is_some()
    {
        site.apply(StandbyCommand::StepDown {
            term: pair.term,
            takeover,
        });
        // The machines of a site restart when it stops being the primary.
        site.fetches = Default::default();
    }
}
