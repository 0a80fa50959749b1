//! Holds the log entries since the last purge in memory. Their positions in the journal determine
//! which part of the journal can be removed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

use openraft::{Entry, EntryPayload};

use crate::log::record::{Base, RaftRecord};
use crate::types::{Ballot, EntryId, Members, Types, index_after};
use ringfort_proto::control::State;
use ringfort_proto::control::history::{History, Lineage};
use ringfort_store::journal::writer::Sequence;
use ringfort_store::journal::{JournalError, Position};

struct LoggedEntry {
    entry: Entry<Types>,
    /// The size of the entry's journal record.
    bytes: usize,
    group: JournalGroup,
}

/// Locates the journal group that holds a record. A group is the set of records that the journal
/// writes with one sync.
#[derive(Clone, Copy)]
enum JournalGroup {
    /// The first replayed group, which begins where the journal does.
    First,
    /// A replayed group that begins at this position.
    At(Position),
    /// The first group that ends at or after this sequence number.
    BySequence(Sequence),
    /// The record is not durable yet.
    Unknown,
}

/// The state of the Raft log in memory, which a replay of the journal rebuilds.
#[derive(Default)]
pub struct LogCache {
    /// The retained entries, by index.
    entries: BTreeMap<u64, LoggedEntry>,
    /// The membership changes among `entries`.
    members: BTreeMap<u64, Members>,
    /// The last entry in the snapshot when the journal was opened.
    last_in_snapshot: Option<EntryId>,
    /// The last purged entry.
    pub purged: Option<EntryId>,
    pub ballot: Option<Ballot>,
    /// The last entry known to be committed.
    pub committed: Option<EntryId>,
    /// Bytes of records since the last snapshot.
    pub logged_bytes: u64,
    /// Where the next journal group begins, once that is known.
    next_group_start: Option<Position>,
    /// For each group written since the journal was opened, the sequence number of its last record
    /// and its start position.
    groups: VecDeque<(Sequence, Position)>,
}

impl LogCache {
    /// Creates an empty cache for the replay of a journal.
    pub fn for_replay(last_in_snapshot: Option<EntryId>) -> Self {
        Self {
            last_in_snapshot,
            ..Self::default()
        }
    }

    /// Applies one journal group during recovery. The next group begins at `group_end`.
    pub fn replay(&mut self, records: &[&[u8]], group_end: Position) -> Result<(), JournalError> {
        let group = self
            .next_group_start
            .map_or(JournalGroup::First, JournalGroup::At);
        for bytes in records {
            let record =
                RaftRecord::unseal(bytes).map_err(|error| corruption_error(error.to_string()))?;
            self.replay_record(record, bytes.len(), group)?;
        }

        self.next_group_start = Some(group_end);
        Ok(())
    }

    fn replay_record(
        &mut self,
        record: RaftRecord,
        bytes: usize,
        group: JournalGroup,
    ) -> Result<(), JournalError> {
        match record {
            RaftRecord::Entry(log_entry) => {
                let index = log_entry.id.index;
                if self
                    .last_entry()
                    .is_some_and(|last| last.index + 1 != index)
                    && !self.bridge_gap(index)
                {
                    return Err(corruption_error(format!(
                        "entry {index} does not follow on the one before it"
                    )));
                }

                let entry = log_entry
                    .into_raft_entry()
                    .ok_or_else(|| corruption_error(format!("entry {index} names no group")))?;
                self.append_one(entry, bytes, group);
            }
            RaftRecord::Ballot(ballot) => self.ballot = Some(ballot),
            RaftRecord::Truncate { since } => self.truncate(since),
            RaftRecord::Base(Base {
                purged,
                ballot,
                committed,
            }) => {
                self.purge(purged);
                self.ballot = ballot;
                self.committed = committed;
            }
            RaftRecord::Committed(id) => self.committed = Some(id),
        }
        Ok(())
    }

    /// Returns whether the snapshot covers the gap before the entry `index`, and if so discards the
    /// entries before the gap. Such gaps exist because releases before 0.6.0 wrote no `Base` record
    /// when they found a snapshot beside an empty log.
    fn bridge_gap(&mut self, index: u64) -> bool {
        let is_ahead = self.last_entry().is_none_or(|last| last.index < index);
        let is_covered = is_ahead
            && self
                .last_in_snapshot
                .is_some_and(|last_in_snapshot| index <= last_in_snapshot.index + 1);

        if is_covered {
            self.truncate(0);
            self.purged = None;
        }
        is_covered
    }

    /// Checks the log after a replay, and fails with `Corrupt` if entries are missing between the
    /// snapshot and the log. A log that ends before the snapshot stays as it is, so that openraft
    /// purges it and thereby writes a `Base` record.
    pub fn finish_replay(&mut self) -> Result<(), JournalError> {
        if index_after(self.purged) > index_after(self.last_in_snapshot) {
            let last_purged_index = index_after(self.purged) - 1;
            return Err(corruption_error(format!(
                "entries up to {last_purged_index} are in a snapshot that is not there"
            )));
        }

        // As in `bridge_gap`, a gap before the first entry is valid if the snapshot covers it.
        if let Some(&first_index) = self.entries.keys().next()
            && first_index != index_after(self.purged)
        {
            match self.last_in_snapshot {
                Some(last_in_snapshot) if first_index <= last_in_snapshot.index + 1 => {
                    self.purge(last_in_snapshot)
                }
                Some(_) | None => {
                    return Err(corruption_error(format!(
                        "entries before {first_index} are missing"
                    )));
                }
            }
        }

        self.logged_bytes = self.bytes_after(self.last_in_snapshot) as u64;
        Ok(())
    }

    /// The total size of the records of the entries after `id`.
    pub fn bytes_after(&self, id: Option<EntryId>) -> usize {
        self.entries
            .range(index_after(id)..)
            .map(|(_, logged_entry)| logged_entry.bytes)
            .sum()
    }

    /// Records the position at which the newly opened journal will write its next group.
    pub fn record_open_position(&mut self, position: Position) {
        self.next_group_start = Some(position);
    }

    /// Records a group that became durable. `last_sequence` is the sequence number of its last
    /// record.
    pub fn record_group(&mut self, last_sequence: Sequence, group_end: Position) {
        if let Some(start) = self.next_group_start.replace(group_end) {
            // Check the order, because these positions decide which segments are removed.
            assert!(start.group < group_end.group, "groups end in their order");
            assert!(
                self.groups
                    .back()
                    .is_none_or(|(previous_sequence, _)| *previous_sequence <= last_sequence),
                "sequences never go back"
            );
            self.groups.push_back((last_sequence, start));
        }
    }

    /// Records the journal's sequence numbers for the entries from `first_index` on.
    pub fn set_sequences(&mut self, first_index: u64, sequences: &[Sequence]) {
        for ((_, logged_entry), sequence) in self.entries.range_mut(first_index..).zip(sequences) {
            logged_entry.group = JournalGroup::BySequence(*sequence);
        }
    }

    /// The last retained entry, or the last purged entry if none is retained.
    pub fn last_entry(&self) -> Option<EntryId> {
        self.entries
            .values()
            .next_back()
            .map(|logged_entry| logged_entry.entry.log_id.into())
            .or(self.purged)
    }

    /// The latest membership in the retained entries, if they have one.
    pub fn members(&self) -> Option<&Members> {
        self.members.values().next_back()
    }

    /// Describes this log's history, for comparison with a peer's. `state` is the result of the
    /// entries before the index `applied`.
    pub fn lineage(&self, state: &State, applied: u64) -> Lineage {
        let mut history = History::clone(&state.sections.history);
        for (index, logged_entry) in self.entries.range(applied..) {
            match &logged_entry.entry.payload {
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
            end: index_after(self.last_entry()).max(applied),
        }
    }

    /// Returns the entries in a range, up to a size of `bytes_max`. The first entry is returned
    /// even if it is larger.
    pub fn entries(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> Vec<Entry<Types>> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for (_, logged_entry) in self.entries.range(range) {
            bytes += logged_entry.bytes;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(logged_entry.entry.clone());
        }
        entries
    }

    /// Appends entries that are not durable yet, each with the size of its record.
    pub fn append(&mut self, entries: impl Iterator<Item = (Entry<Types>, usize)>) {
        for (entry, bytes) in entries {
            self.append_one(entry, bytes, JournalGroup::Unknown);
        }
    }

    fn append_one(&mut self, entry: Entry<Types>, bytes: usize, group: JournalGroup) {
        if let EntryPayload::Membership(membership) = &entry.payload {
            self.members.insert(entry.log_id.index, membership.into());
        }

        self.entries.insert(
            entry.log_id.index,
            LoggedEntry {
                entry,
                bytes,
                group,
            },
        );
    }

    /// Removes the entry at index `since` and all later ones.
    pub fn truncate(&mut self, since: u64) {
        self.entries.split_off(&since);
        self.members.split_off(&since);
    }

    /// Removes the entries up to and including `upto`.
    pub fn purge(&mut self, upto: EntryId) {
        if self.purged.is_none_or(|purged| purged.index <= upto.index) {
            self.purged = Some(upto);
        }
        self.remove_upto(upto.index);
    }

    fn remove_upto(&mut self, upto: u64) {
        self.entries = self.entries.split_off(&(upto + 1));
        self.members = self.members.split_off(&(upto + 1));
    }

    /// Returns the position from which the journal must be replayed, now that a base record has
    /// replaced older records. `base_sequences` holds the sequence number of that record. Returns
    /// `None` if the position is unknown or is the start of the journal.
    pub fn advance_replay_start(&mut self, base_sequences: &[Sequence]) -> Option<Position> {
        // A replay needs both the base record and the oldest retained entry.
        let base_start = self.group_start(JournalGroup::BySequence(*base_sequences.first()?))?;
        let mut replay_start = base_start;
        if let Some(oldest) = self.entries.values().next() {
            let oldest_start = self.group_start(oldest.group)?;
            if oldest_start.group < base_start.group {
                replay_start = oldest_start;
            }
        }

        // Forget the groups before that position.
        while self
            .groups
            .get(1)
            .is_some_and(|(_, start)| start.group <= replay_start.group)
        {
            self.groups.pop_front();
        }

        Some(replay_start)
    }

    fn group_start(&self, group: JournalGroup) -> Option<Position> {
        match group {
            JournalGroup::First | JournalGroup::Unknown => None,
            JournalGroup::At(position) => Some(position),
            JournalGroup::BySequence(sequence) => self
                .groups
                .iter()
                .find(|(last_sequence, _)| *last_sequence >= sequence)
                .map(|(_, position)| *position),
        }
    }
}

fn corruption_error(reason: String) -> JournalError {
    JournalError::Corrupt {
        place: "a control record".to_owned(),
        reason,
    }
}
