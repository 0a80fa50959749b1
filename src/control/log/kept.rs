//! Holds the log entries since the last purge in memory. Their journal positions show which part of
//! the journal can go.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

use openraft::{Entry, EntryPayload};

use crate::log::record::{Base, Record};
use crate::types::{Ballot, Id, Members, Types};
use ringfort_proto::control::State;
use ringfort_proto::control::history::{History, Lineage};
use ringfort_store::journal::writer::Sequence;
use ringfort_store::journal::{JournalError, Position};

struct LoggedEntry {
    entry: Entry<Types>,
    bytes: usize,
    group: Group,
}

/// The journal group that holds a record.
#[derive(Clone, Copy)]
enum Group {
    /// The first replayed group, which begins where the journal does.
    First,
    At(Position),
    /// The first group that ends at or after this sequence.
    With(Sequence),
    None,
}

#[derive(Default)]
pub struct LogCache {
    lines: BTreeMap<u64, LoggedEntry>,
    /// The membership changes among `lines`.
    members: BTreeMap<u64, Members>,
    /// The last entry in the snapshot when the journal was opened.
    snapshot: Option<Id>,
    /// The last purged entry.
    pub purged: Option<Id>,
    pub ballot: Option<Ballot>,
    /// The last entry known to be committed.
    pub committed: Option<Id>,
    /// Bytes of records since the last snapshot.
    pub logged: u64,
    /// Where the next journal group begins, once that is known.
    next: Option<Position>,
    /// The last sequence and start position of each group written since the open.
    groups: VecDeque<(Sequence, Position)>,
}

impl LogCache {
    /// An empty cache for the replay of a journal. `snapshot` is the last entry in the snapshot.
    pub fn after(snapshot: Option<Id>) -> Self {
        Self {
            snapshot,
            ..Self::default()
        }
    }

    /// Applies one journal group during recovery.
    pub fn replay(&mut self, records: &[&[u8]], behind: Position) -> Result<(), JournalError> {
        let group = self.next.map_or(Group::First, Group::At);
        for bytes in records {
            let record = Record::unseal(bytes).map_err(|error| corrupt(error.to_string()))?;
            self.replay_one(record, bytes.len(), group)?;
        }
        self.next = Some(behind);
        Ok(())
    }

    fn replay_one(
        &mut self,
        record: Record,
        bytes: usize,
        group: Group,
    ) -> Result<(), JournalError> {
        match record {
            Record::Line(line) => {
                let index = line.id.index;
                if self.last().is_some_and(|last| last.index + 1 != index) && !self.skip_to(index) {
                    return Err(corrupt(format!(
                        "entry {index} does not follow on the one before it"
                    )));
                }
                let entry = line
                    .entry()
                    .ok_or_else(|| corrupt(format!("entry {index} names no group")))?;
                self.append_one(entry, bytes, group);
            }
            Record::Ballot(ballot) => self.ballot = Some(ballot),
            Record::Truncate { since } => self.truncate(since),
            Record::Base(Base {
                purged,
                ballot,
                committed,
            }) => {
                self.purge(purged);
                (self.ballot, self.committed) = (ballot, committed);
            }
            Record::Committed(id) => self.committed = Some(id),
        }
        Ok(())
    }

    /// Bridges a gap before the entry `index` with the snapshot, and returns whether that covers
    /// it. Releases before 0.6.0 wrote no `Base` for a snapshot that they found beside an empty
    /// log.
    fn skip_to(&mut self, index: u64) -> bool {
        let is_ahead = self.last().is_none_or(|last| last.index < index);
        let is_covered = is_ahead
            && self
                .snapshot
                .is_some_and(|snapshot| index <= snapshot.index + 1);
        if is_covered {
            self.truncate(0);
            self.purged = None;
        }
        is_covered
    }

    /// After replay, fails with `Corrupt` if entries are missing between the snapshot and the log.
    /// A log that ends before the snapshot stays as it is, so that openraft purges it and the
    /// journal gets the `Base`.
    pub fn settle(&mut self) -> Result<(), JournalError> {
        let next = |id: Option<Id>| id.map_or(0, |id| id.index + 1);
        if next(self.purged) > next(self.snapshot) {
            let last = next(self.purged) - 1;
            return Err(corrupt(format!(
                "entries up to {last} are in a snapshot that is not there"
            )));
        }

        if let Some(first) = self
            .lines
            .keys()
            .next()
            .copied()
            .filter(|first| *first != next(self.purged))
        {
            // As in `skip_to`.
            let covering = self.snapshot.filter(|snapshot| first <= snapshot.index + 1);
            self.purge(
                covering.ok_or_else(|| corrupt(format!("entries before {first} are missing")))?,
            );
        }

        self.logged = self.bytes_after(self.snapshot) as u64;
        Ok(())
    }

    pub fn bytes_after(&self, id: Option<Id>) -> usize {
        self.lines
            .range(id.map_or(0, |id| id.index + 1)..)
            .map(|(_, place)| place.bytes)
            .sum()
    }

    /// Where the first group after the open begins.
    pub fn opened_at(&mut self, position: Position) {
        self.next = Some(position);
    }

    /// Records a group that became durable.
    pub fn group_ended(&mut self, last: Sequence, behind: Position) {
        if let Some(begins) = self.next.replace(behind) {
            // These positions decide which segments are removed.
            assert!(begins.group < behind.group, "groups end in their order");
            assert!(
                self.groups.back().is_none_or(|(before, _)| *before <= last),
                "sequences never go back"
            );
            self.groups.push_back((last, begins));
        }
    }

    /// Records the journal sequences of the entries from `first` on.
    pub fn placed(&mut self, first: u64, sequences: &[Sequence]) {
        for (place, sequence) in self
            .lines
            .range_mut(first..)
            .map(|(_, place)| place)
            .zip(sequences)
        {
            place.group = Group::With(*sequence);
        }
    }

    pub fn last(&self) -> Option<Id> {
        self.lines
            .values()
            .next_back()
            .map(|place| place.entry.log_id.into())
            .or(self.purged)
    }

    /// The latest membership in the retained entries, if they have one.
    pub fn members(&self) -> Option<&Members> {
        self.members.values().next_back()
    }

    /// The lineage of this log, given the state after the entries before `applied`.
    pub fn lineage(&self, state: &State, applied: u64) -> Lineage {
        let mut history = History::clone(&state.sections.history);
        for (index, place) in self.lines.range(applied..) {
            match &place.entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(_) => history.add(*index, None, state.next_bucket),
                EntryPayload::Normal(command) => {
                    history.add(*index, command.begins_branch(), state.next_bucket)
                }
            }
        }
        Lineage {
            history,
            applied,
            end: self.last().map_or(0, |id| id.index + 1).max(applied),
        }
    }

    /// The entries in a range, up to `bytes_max` but at least one.
    pub fn entries(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> Vec<Entry<Types>> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for place in self.lines.range(range).map(|(_, place)| place) {
            bytes += place.bytes;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(place.entry.clone());
        }
        entries
    }

    pub fn append(&mut self, entries: impl Iterator<Item = (Entry<Types>, usize)>) {
        for (entry, bytes) in entries {
            self.append_one(entry, bytes, Group::None);
        }
    }

    fn append_one(&mut self, entry: Entry<Types>, bytes: usize, group: Group) {
        if let EntryPayload::Membership(membership) = &entry.payload {
            self.members.insert(entry.log_id.index, membership.into());
        }
        self.lines.insert(
            entry.log_id.index,
            LoggedEntry {
                entry,
                bytes,
                group,
            },
        );
    }

    /// Removes this entry and all later ones.
    pub fn truncate(&mut self, since: u64) {
        self.lines.split_off(&since);
        self.members.split_off(&since);
    }

    /// Removes the entries up to and including this one.
    pub fn purge(&mut self, upto: Id) {
        self.purged = self
            .purged
            .filter(|known| known.index > upto.index)
            .or(Some(upto));
        self.drop_upto(upto.index);
    }

    fn drop_upto(&mut self, upto: u64) {
        self.lines = self.lines.split_off(&(upto + 1));
        self.members = self.members.split_off(&(upto + 1));
    }

    /// The position from which the journal must be replayed, once the base record with these
    /// sequences has replaced older ones.
    pub fn oldest_needed(&mut self, base: &[Sequence]) -> Option<Position> {
        let at_base = self.begins(Group::With(*base.first()?))?;
        let needed = match self.lines.values().next() {
            None => at_base,
            Some(place) => self.begins(place.group).map(|oldest| {
                if oldest.group < at_base.group {
                    oldest
                } else {
                    at_base
                }
            })?,
        };
        while self
            .groups
            .get(1)
            .is_some_and(|(_, begins)| begins.group <= needed.group)
        {
            self.groups.pop_front();
        }
        Some(needed)
    }

    fn begins(&self, group: Group) -> Option<Position> {
        match group {
            Group::First | Group::None => None,
            Group::At(position) => Some(position),
            Group::With(sequence) => self
                .groups
                .iter()
                .find(|(last, _)| *last >= sequence)
                .map(|(_, position)| *position),
        }
    }
}

fn corrupt(reason: String) -> JournalError {
    JournalError::Corrupt {
        place: "a control record".to_owned(),
        reason,
    }
}
