//! Rebuilds a damaged control directory from the snapshot, the [copy](crate::copy) and the intact
//! groups of the journal.
//!
//! A member keeps only what is certainly committed, gives up its vote, and gets the rest from the
//! leader. That loses nothing, so it happens at the start. A single node applies every readable
//! entry, once an operator accepts the loss.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::log::record::Record;
use crate::recover::{
    Evidence, FindEvidence, examine, finish_earlier, is_outdated, new_group, replace,
};
use crate::snapshot::Snapshot;
use crate::types::{Ballot, Content, Id, Line, Members, MembershipEntry};
use crate::{copy, snapshot};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::control::copy::RestoredCopy;
use ringfort_proto::control::orphans::StoredBuckets;
use ringfort_proto::control::{ClusterIdentity, Command, State};
use ringfort_proto::kv::bucket::number_of;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::Birth;
use ringfort_store::journal::{JournalError, salvage};
use ringfort_store::marks::MarksFile;
use ringfort_store::memory::MemoryFile;
use ringfort_store::{data_dir, memory};

/// Losses that the audit entry of a repair names. The doctor prints all.
const AUDITED_LOSSES_MAX: usize = 20;
/// What a lost entry may have been.
const CONSEQUENCES: &str = "check buckets, tokens, users, fleets, documents and settings";

/// Replaces the control directory of a member if it is damaged, and returns the damage and where
/// the old files are. Damage on a single node is an error.
pub fn heal_member(
    dir: &Path,
    birth: Birth,
) -> Result<Option<(JournalError, PathBuf)>, JournalError> {
    finish_earlier(dir)?;
    let damage = match examine(dir) {
        Ok(_) => return Ok(None),
        Err(damage @ JournalError::Corrupt { .. }) => damage,
        Err(error) => return Err(error),
    };

    let remains = Remains::read(dir, birth)?;
    let Some(start) = remains.for_member()? else {
        return Err(damage);
    };
    let aside = data_dir::aside_name(dir);
    remains.rejoin(&aside, &start)?;
    Ok(Some((damage, aside)))
}

/// The losses of the repair that made this state, as its last audit entry names them. A member has
/// none.
pub(super) fn recorded_losses(state: &State) -> Vec<String> {
    let entry = state
        .audit
        .entries()
        .next_back()
        .filter(|_| other_members(state, None).len() <= 1);
    entry.map(|entry| entry.what.clone()).into_iter().collect()
}

/// What is readable of a control directory.
pub(super) struct Remains {
    dir: PathBuf,
    birth: Birth,
    /// The newer of the snapshot and the copy, or the initial state.
    base: Snapshot,
    lines: BTreeMap<u64, Found>,
    ballot: Option<Ballot>,
    /// The last entry that is known to have been committed.
    committed: Option<Id>,
    /// Whether the journal was closed, and its last group is intact.
    has_end: bool,
}

struct Found {
    line: Line,
    /// Counts the earlier gaps in the journal. A record that removed this entry may have been in a
    /// later one.
    stretch: u64,
    is_committed: bool,
}

impl Remains {
    pub fn read(dir: &Path, birth: Birth) -> Result<Self, JournalError> {
        let snapshot = match snapshot::read(dir) {
            Err(JournalError::Corrupt { .. }) => None,
            read => Some(read?),
        };
        let newest = snapshot
            .into_iter()
            .chain(copy::read(dir, birth.cluster))
            .max_by_key(next_index);

        let journal = salvage::read(&Arc::new(FsDisk::new(dir.to_owned())))?;
        let generation = journal
            .superblock
            .map_or(birth.generation, |known| known.generation)
            + 1;
        let last_group = journal.groups.keys().next_back().copied();
        let is_closed = journal
            .superblock
            .is_some_and(|known| known.clean && last_group == Some(known.durable_group));
        let mut remains = Self {
            dir: dir.to_owned(),
            birth: Birth {
                generation,
                ..birth
            },
            base: newest.unwrap_or_default(),
            lines: BTreeMap::new(),
            ballot: None,
            committed: None,
            has_end: is_closed && !is_outdated(dir)?,
        };

        let mut stretch = 0;
        for (group, records) in &journal.groups {
            stretch += u64::from(!journal.groups.contains_key(&group.saturating_sub(1)));
            for record in records {
                let record = Record::unseal(record).ok();
                // A received snapshot replaces entries too.
                stretch += u64::from(matches!(record, None | Some(Record::Base(_))));
                record
                    .into_iter()
                    .for_each(|record| remains.replay(record, stretch));
            }
        }
        Ok(remains)
    }

    fn replay(&mut self, record: Record, stretch: u64) {
        match record {
            Record::Line(line) => {
                self.lines.split_off(&line.id.index);
                self.lines.insert(
                    line.id.index,
                    Found {
                        line,
                        stretch,
                        is_committed: false,
                    },
                );
            }
            Record::Truncate { since } => drop(self.lines.split_off(&since)),
            Record::Ballot(ballot) => self.ballot = Some(ballot),
            Record::Base(base) => {
                self.ballot = base.ballot;
                self.committed = self.committed.max(Some(base.purged));
            }
            Record::Committed(id) => {
                self.committed = self.committed.max(Some(id));
                let open = self
                    .lines
                    .range_mut(..=id.index)
                    .rev()
                    .map(|(_, found)| found);
                for found in open.take_while(|found| !found.is_committed) {
                    let has_same_leader =
                        (found.line.id.term, found.line.id.node) == (id.term, id.node);
                    found.is_committed = found.stretch == stretch || has_same_leader;
                }
            }
        }
    }

    /// The directory of the data journal, which holds what this node knows beside the control
    /// state.
    fn journal_dir(&self) -> PathBuf {
        self.dir.with_file_name("journal")
    }

    /// The state from which a member starts again, or `None` on a single node. Fails on a member
    /// that no longer knows where its peers are.
    pub fn for_member(&self) -> Result<Option<Snapshot>, JournalError> {
        let me = self.birth.node;
        let mut start = self.base.clone();
        while let Some(found) = self
            .lines
            .get(&next_index(&start))
            .filter(|found| found.is_committed)
        {
            apply(&mut start, &found.line);
        }

        let is_other = |node: &NodeId| *node != me && !start.state.is_gone(*node);
        let Members { voters, learners } = &start.membership.members;
        let mut others = other_members(&start.state, Some(me));
        others.extend(
            voters
                .iter()
                .flatten()
                .chain(learners)
                .copied()
                .map(NodeId)
                .filter(is_other),
        );
        if others.is_empty() {
            let known = memory::read(&self.journal_dir())
                .map_err(JournalError::io("reading the known peers"))?;
            let mut remembered = known.map(|known| known.others).unwrap_or_default();
            remembered.keep(|node| is_other(&node));
            return if remembered.is_empty() {
                Ok(None)
            } else {
                Err(peers_unknown())
            };
        }

        // As the only voter it would lead at once, without the entries that its peers have.
        if start.membership.members.voters == Members::sole(me.0).voters {
            let voters = vec![others.iter().map(|node| node.0).collect()];
            start.membership.members = Members {
                voters,
                learners: [me.0].into(),
            };
        }
        Ok(Some(start))
    }

    pub fn rejoin(&self, aside: &Path, start: &Snapshot) -> Result<(), JournalError> {
        // First, because the new journal holds none of the votes and entries that this node has
        // acknowledged.
        MemoryFile::open(&self.journal_dir())
            .and_then(|(memory, _)| memory.change(|known| known.pledge_broken = true))
            .map_err(JournalError::io(
                "recording the loss of the control journal",
            ))?;
        replace(&self.dir, aside, self.birth, start)
    }

    /// Returns a description of each loss.
    pub fn repair_alone(
        self,
        aside: &Path,
        find_evidence: &FindEvidence<'_>,
    ) -> Result<Vec<String>, JournalError> {
        // Damaged marks are the doctor's next finding, and only a state without a copy depends on
        // them.
        let adopted = MarksFile::open(&self.journal_dir())
            .map_or(0, |marks| marks.read(|marks| marks.adopted));
        let mut repair = Repair {
            current: self.base.clone(),
            adopted,
            unknown_buckets: None,
            lost: Vec::new(),
        };

        for Found { line, .. } in self
            .lines
            .range(next_index(&self.base)..)
            .map(|(_, found)| found)
        {
            // No command precedes the one that begins the cluster.
            let is_first = match &line.content {
                Content::Command(command) => matches!(**command, Command::Begin(_)),
                Content::Blank | Content::Members(_) => repair.current.state.birth.is_none(),
            };
            if !is_first {
                repair.skip_to(line.id.index, self.birth)?;
            }
            repair.apply(line);
        }
        repair.skip_to(self.committed.map_or(0, |id| id.index + 1), self.birth)?;
        if !self.has_end || repair.current.state.birth.is_none() {
            let since = repair.current.state.last_change();
            repair.lost.push(format!(
                "any change of the control state after {since}, if there was one: {CONSEQUENCES}"
            ));
            repair.begin_gap(self.birth)?;
        }

        let Repair {
            current: Snapshot {
                last, mut state, ..
            },
            unknown_buckets,
            mut lost,
            ..
        } = repair;
        if let Some(unknown) = unknown_buckets {
            let Evidence { buckets, format } =
                find_evidence().map_err(JournalError::io("reading the node's data"))?;
            if let Some(format) = format.filter(|format| format.level > state.level()) {
                state.sections.format = Some(format);
            }
            lost.extend(keep_orphans(&mut state, &buckets, unknown));

            // The later entries may have set fences back to values that were issued.
            state.skip_lost_ids(adopted);
        }

        let named = lost
            .iter()
            .take(AUDITED_LOSSES_MAX)
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join("; ");
        let at_ms = WallTime::now().as_millis();
        let by = Attribution {
            name: "local owner".to_owned(),
            via: Via::Local,
            from: None,
            at_ms,
        };
        let losses = if lost.is_empty() { "nothing" } else { &named };
        state.audit_recovery(
            by,
            format!("repairs the control journal, and loses {losses}"),
        );

        let start = new_group(
            self.birth.node,
            last.max(self.committed),
            self.ballot,
            state,
        );
        replace(&self.dir, aside, self.birth, &start)?;
        Ok(lost)
    }
}

/// Applies the readable entries of a single node.
struct Repair {
    current: Snapshot,
    /// The layout version that the node had adopted.
    adopted: u64,
    /// The bucket numbers that were skipped at the first lost entry. It is unknown which of them
    /// the log has issued.
    unknown_buckets: Option<Range<u32>>,
    lost: Vec<String>,
}

impl Repair {
    /// Gives up the missing entries before `index`, if there are any.
    fn skip_to(&mut self, index: u64, birth: Birth) -> Result<(), JournalError> {
        let first = next_index(&self.current);
        if index <= first {
            return Ok(());
        }

        let since = self.current.state.last_change();
        self.lost.push(format!(
            "entries {first} to {} of the control log, after {since}: {CONSEQUENCES}",
            index - 1
        ));
        self.begin_gap(birth)
    }

    fn begin_gap(&mut self, birth: Birth) -> Result<(), JournalError> {
        let state = &mut self.current.state;
        if self.unknown_buckets.is_none() {
            let first = state.next_bucket;
            state.skip_lost_ids(self.adopted);
            self.unknown_buckets = Some(first..state.next_bucket);
        }
        if state.birth.is_some() {
            return Ok(());
        }

        // A new secret invalidates all that was sealed with the old one.
        let context_secret = rng::array().map_err(JournalError::io("asking for randomness"))?;
        let at_ms = WallTime::now().as_millis();
        let identity = ClusterIdentity {
            cluster: birth.cluster,
            node: birth.node,
            at_ms,
            context_secret,
        };
        state.apply(Command::Begin(identity)).map_err(|refused| {
            JournalError::io("beginning the cluster again")(io::Error::other(refused))
        })?;
        self.lost.push("all earlier buckets, tokens, users and settings: the cluster begins again without them".into());
        Ok(())
    }

    fn apply(&mut self, line: &Line) {
        let command = match &line.content {
            Content::Command(command) if self.unknown_buckets.is_some() => command,
            Content::Command(_) | Content::Blank | Content::Members(_) => {
                return apply(&mut self.current, line);
            }
        };
        self.current.last = Some(line.id);

        let old = &self.current.state;
        let mut new = old.clone();
        // The entry that raised the level may be among the lost ones.
        let raised = command.level().format().map_or(Ok(()), |format| {
            new.apply(Command::RaiseLevel(format)).map(drop)
        });
        let change = format!("the change that {}", command.in_words_at(old));
        if let Err(refused) = raised.and_then(|()| new.apply(Command::clone(command))) {
            // The node's own records, such as the runs of a task, would bury the operator's
            // changes.
            let is_operators =
                matches!(**command, Command::Ordered { .. } | Command::Audited { .. });
            return self
                .lost
                .extend(is_operators.then(|| format!("{change} ({refused})")));
        }

        // A later entry may have revoked it by its old number.
        if new.next_ids().numbered != old.next_ids().numbered {
            return self.lost.push(format!(
                "{change}, because its number is unknown; make it again"
            ));
        }

        // A whole restore first marks the cluster as a copy. If that entry is lost, the site's
        // servers must not be called.
        if new.sections.restored_ms > old.sections.restored_ms && !new.is_restored_copy() {
            let made = time::rfc3339(new.sections.restored_ms);
            new.sections.restored_copy = Some(RestoredCopy {
                cluster: "unknown".to_owned(),
                made,
            });
            self.lost.push(
                "whether this cluster is a restored copy; it is one until `ringfort promote`"
                    .to_owned(),
            );
        }
        self.current.state = new;
    }
}

/// Gives the stored buckets with `unknown` numbers new names, and describes what is lost of them.
fn keep_orphans(state: &mut State, stored: &StoredBuckets, unknown: Range<u32>) -> Vec<String> {
    // By their ids, because a restore in place gives a new one to an old name.
    let recreated = state
        .user_buckets()
        .filter(|(_, bucket)| number_of(bucket.id) >= unknown.end);
    let mut lost: Vec<_> = recreated
        .map(|(name, _)| format!("the id of bucket `{name}`, which is therefore empty"))
        .collect();

    let adopted = state.adopt_orphans(stored, unknown);
    lost.extend(adopted.iter().map(|(name, kind)| {
        format!(
            "the name and settings of a bucket, whose values are now in `{name}` (kind {})",
            kind.name()
        )
    }));

    // It would otherwise begin every object anew.
    if !adopted.is_empty() && state.sections.app.current().is_some() {
        state.sections.app_site.is_held = true;
    }
    lost
}

fn next_index(snapshot: &Snapshot) -> u64 {
    snapshot.last.map_or(0, |id| id.index + 1)
}

/// Applies an entry as the state machine does.
pub(super) fn apply(snapshot: &mut Snapshot, line: &Line) {
    snapshot.last = Some(line.id);
    match &line.content {
        Content::Blank => {}
        Content::Members(members) => {
            snapshot.membership = MembershipEntry {
                id: Some(line.id),
                members: members.clone(),
            };
            snapshot.state.add_to_history(line.id.index, None);
        }
        // A refused command changes nothing, as in the first run.
        Content::Command(command) => drop(
            snapshot
                .state
                .apply_entry(line.id.index, Command::clone(command)),
        ),
    }
}

fn other_members(state: &State, me: Option<NodeId>) -> BTreeSet<NodeId> {
    state
        .members
        .keys()
        .copied()
        .filter(|node| Some(*node) != me && state.member(*node).is_some())
        .collect()
}

fn peers_unknown() -> JournalError {
    let reason = "it is damaged, and `control.copy` does not name the other machines, which have the control state; \
                  `ringfort remove` this machine there, and let it join again with an empty data directory";
    JournalError::Corrupt {
        place: "the control directory".to_owned(),
        reason: reason.to_owned(),
    }
}
