//! Caches the Raft log in memory. The cache holds every entry that has not been purged (removed
//! because a snapshot covers it). It also tracks where each entry is in the journal on disk, to
//! determine which part of the journal can be removed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

use openraft::{Entry, EntryPayload};

use crate::log::record::{PurgeCheckpoint, RaftRecord};
use crate::types::{Ballot, EntryId, Members, RaftTypes, index_after};
use ringfort_proto::control::State;
use ringfort_proto::control::history::{History, LogSummary};
use ringfort_store::journal::writer::Sequence;
use ringfort_store::journal::{JournalError, Position};

struct LoggedEntry {
    entry: Entry<RaftTypes>,
    /// The size of the entry's journal record.
    record_bytes: usize,
    group: GroupLocation,
}

/// Locates the journal group that holds a record. A journal group is one group commit: the records
/// that are written with one sync.
#[derive(Clone, Copy)]
enum GroupLocation {
    /// The first replayed group, which begins where the journal does.
    First,
    /// A replayed group that begins at this position.
    At(Position),
    /// A group written since the journal was opened, identified by the sequence number of one of
    /// its records.
    BySequence(Sequence),
    /// The record is not durable yet.
    Unknown,
}

/// The state of the Raft log in memory, which a replay of the journal rebuilds.
#[derive(Default)]
pub struct LogCache {
    /// The retained entries, by index.
    entries: BTreeMap<u64, LoggedEntry>,
    /// The membership changes among `entries`, by index.
    memberships: BTreeMap<u64, Members>,
    /// The last entry that the snapshot covered at the time the journal was opened.
    last_in_snapshot: Option<EntryId>,
    /// The last purged entry.
    pub last_purged: Option<EntryId>,
    /// This node's Raft vote: a term, and the node that it voted for in that term.
    pub ballot: Option<Ballot>,
    /// The last entry known to be committed.
    pub last_committed: Option<EntryId>,
    /// The size of the records written since the last snapshot was triggered.
    pub bytes_since_snapshot: u64,
    /// Where the next journal group begins, once that is known.
    next_group_start: Option<Position>,
    /// The groups written since the journal was opened, as (sequence number of the last record,
    /// start position).
    written_groups: VecDeque<(Sequence, Position)>,
}

impl LogCache {
    /// Creates an empty cache for the replay of a journal.
    pub fn for_replay(last_in_snapshot: Option<EntryId>) -> Self {
        Self {
            last_in_snapshot,
            ..Self::default()
        }
    }

    /// Replays the records of one journal group at startup. The next group begins at `group_end`.
    pub fn replay(&mut self, records: &[&[u8]], group_end: Position) -> Result<(), JournalError> {
        let group = self
            .next_group_start
            .map_or(GroupLocation::First, GroupLocation::At);
        for bytes in records {
            let record =
                RaftRecord::decode(bytes).map_err(|error| corruption_error(error.to_string()))?;
            self.replay_record(record, bytes.len(), group)?;
        }

        self.next_group_start = Some(group_end);
        Ok(())
    }

    fn replay_record(
        &mut self,
        record: RaftRecord,
        record_bytes: usize,
        group: GroupLocation,
    ) -> Result<(), JournalError> {
        match record {
            RaftRecord::Entry(log_entry) => {
                let index = log_entry.id.index;
                if self
                    .last_entry()
                    .is_some_and(|last| last.index + 1 != index)
                    && !self.skip_covered_gap(index)
                {
                    return Err(corruption_error(format!(
                        "entry {index} does not follow on the one before it"
                    )));
                }

                let entry = log_entry
                    .into_raft_entry()
                    .ok_or_else(|| corruption_error(format!("entry {index} names no group")))?;
                self.append_one(entry, record_bytes, group);
            }
            RaftRecord::Ballot(ballot) => self.ballot = Some(ballot),
            RaftRecord::Truncate { from_index } => self.truncate(from_index),
            RaftRecord::PurgeCheckpoint(PurgeCheckpoint {
                last_purged,
                ballot,
                last_committed,
            }) => {
                self.purge(last_purged);
                self.ballot = ballot;
                self.last_committed = last_committed;
            }
            RaftRecord::Committed(id) => self.last_committed = Some(id),
        }
        Ok(())
    }

    /// Handles a gap (missing entries) before the entry `index`. If the snapshot covers the gap,
    /// discards the entries before the gap and returns true.
    ///
    /// Releases before 0.6.0 could leave such a gap. When they started with a snapshot and an empty
    /// log, they wrote no `PurgeCheckpoint` record for the entries in the snapshot.
    fn skip_covered_gap(&mut self, index: u64) -> bool {
        let is_past_log_end = self.last_entry().is_none_or(|last| last.index < index);
        let is_covered = is_past_log_end
            && self
                .last_in_snapshot
                .is_some_and(|last_in_snapshot| index <= last_in_snapshot.index + 1);

        if is_covered {
            self.truncate(0);
            self.last_purged = None;
        }
        is_covered
    }

    /// Checks the log after a replay. Fails with `Corrupt` if entries are missing between the
    /// snapshot and the start of the log.
    ///
    /// A log that ends before the snapshot's last entry is valid. Its obsolete entries are kept
    /// here, so that openraft purges them and thereby writes a `PurgeCheckpoint` record.
    pub fn finish_replay(&mut self) -> Result<(), JournalError> {
        if index_after(self.last_purged) > index_after(self.last_in_snapshot) {
            let last_purged_index = index_after(self.last_purged) - 1;
            return Err(corruption_error(format!(
                "entries up to {last_purged_index} are in a snapshot that is not there"
            )));
        }

        // As in `skip_covered_gap`, a gap before the first entry is valid if the snapshot covers
        // it.
        if let Some(&first_index) = self.entries.keys().next()
            && first_index != index_after(self.last_purged)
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

        self.bytes_since_snapshot = self.bytes_after(self.last_in_snapshot) as u64;
        Ok(())
    }

    /// The total size of the records of the entries after `id`.
    pub fn bytes_after(&self, id: Option<EntryId>) -> usize {
        self.entries
            .range(index_after(id)..)
            .map(|(_, logged_entry)| logged_entry.record_bytes)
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
            // Assert that groups arrive in order, because `written_groups` decides which journal
            // segments are removed.
            assert!(
                start.group_number < group_end.group_number,
                "groups end in their order"
            );
            assert!(
                self.written_groups
                    .back()
                    .is_none_or(|(previous_sequence, _)| *previous_sequence <= last_sequence),
                "sequences never go back"
            );
            self.written_groups.push_back((last_sequence, start));
        }
    }

    /// Records the journal's sequence numbers for the entries from `first_index` on.
    pub fn set_sequences(&mut self, first_index: u64, sequences: &[Sequence]) {
        for ((_, logged_entry), sequence) in self.entries.range_mut(first_index..).zip(sequences) {
            logged_entry.group = GroupLocation::BySequence(*sequence);
        }
    }

    /// The last retained entry, or the last purged entry if none is retained.
    pub fn last_entry(&self) -> Option<EntryId> {
        self.entries
            .values()
            .next_back()
            .map(|logged_entry| logged_entry.entry.log_id.into())
            .or(self.last_purged)
    }

    /// The latest membership in the retained entries, if they have one.
    pub fn members(&self) -> Option<&Members> {
        self.memberships.values().next_back()
    }

    /// Summarizes this log, so that a peer can detect whether the two logs have diverged. `state`
    /// is the result of applying the entries before `applied_end_index`.
    pub fn summary(&self, state: &State, applied_end_index: u64) -> LogSummary {
        let mut history = History::clone(&state.sections.history);
        for (index, logged_entry) in self.entries.range(applied_end_index..) {
            match &logged_entry.entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(_) => history.add(*index, None, state.next_bucket_id),
                EntryPayload::Normal(command) => {
                    history.add(*index, command.new_branch_id(), state.next_bucket_id)
                }
            }
        }

        LogSummary {
            history,
            applied_end_index,
            end_index: index_after(self.last_entry()).max(applied_end_index),
        }
    }

    /// Returns the entries in a range, up to a size of `bytes_max`. The first entry is returned
    /// even if it is larger.
    pub fn entries(&self, range: impl RangeBounds<u64>, bytes_max: usize) -> Vec<Entry<RaftTypes>> {
        let mut total_bytes = 0;
        let mut entries = Vec::new();
        for (_, logged_entry) in self.entries.range(range) {
            total_bytes += logged_entry.record_bytes;
            if total_bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(logged_entry.entry.clone());
        }
        entries
    }

    /// Appends entries that are not durable yet, each with the size of its record.
    pub fn append(&mut self, entries: impl Iterator<Item = (Entry<RaftTypes>, usize)>) {
        for (entry, record_bytes) in entries {
            self.append_one(entry, record_bytes, GroupLocation::Unknown);
        }
    }

    fn append_one(&mut self, entry: Entry<RaftTypes>, record_bytes: usize, group: GroupLocation) {
        if let EntryPayload::Membership(membership) = &entry.payload {
            self.memberships
                .insert(entry.log_id.index, membership.into());
        }

        self.entries.insert(
            entry.log_id.index,
            LoggedEntry {
                entry,
                record_bytes,
                group,
            },
        );
    }

    /// Removes the entry at `from_index` and all later ones.
    pub fn truncate(&mut self, from_index: u64) {
        self.entries.split_off(&from_index);
        self.memberships.split_off(&from_index);
    }

    /// Removes the entries up to and including `last_purged`.
    pub fn purge(&mut self, last_purged: EntryId) {
        if self
            .last_purged
            .is_none_or(|purged| purged.index <= last_purged.index)
        {
            self.last_purged = Some(last_purged);
        }
        self.remove_entries_through(last_purged.index);
    }

    fn remove_entries_through(&mut self, last_index: u64) {
        self.entries = self.entries.split_off(&(last_index + 1));
        self.memberships = self.memberships.split_off(&(last_index + 1));
    }

    /// Returns the journal position at which a replay must start after a purge, and forgets the
    /// groups before that position. Returns `None` if the position is unknown or is the start of
    /// the journal.
    ///
    /// `purge_sequences` has one element: the sequence number of the purge's `PurgeCheckpoint`
    /// record.
    pub fn advance_replay_start(&mut self, purge_sequences: &[Sequence]) -> Option<Position> {
        // A replay needs both the `PurgeCheckpoint` record and the oldest retained entry.
        let purge_group_start =
            self.group_start(GroupLocation::BySequence(*purge_sequences.first()?))?;
        let mut replay_start = purge_group_start;
        if let Some(oldest_entry) = self.entries.values().next() {
            let oldest_group_start = self.group_start(oldest_entry.group)?;
            if oldest_group_start.group_number < purge_group_start.group_number {
                replay_start = oldest_group_start;
            }
        }

        // Forget the groups before `replay_start`.
        while self
            .written_groups
            .get(1)
            .is_some_and(|(_, start)| start.group_number <= replay_start.group_number)
        {
            self.written_groups.pop_front();
        }

        Some(replay_start)
    }

    fn group_start(&self, group: GroupLocation) -> Option<Position> {
        match group {
            GroupLocation::First | GroupLocation::Unknown => None,
            GroupLocation::At(position) => Some(position),
            GroupLocation::BySequence(sequence) => self
                .written_groups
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
