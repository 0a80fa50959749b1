//! Applies the journal (write-ahead log) to the index (the LSM tree that stores the objects) at
//! startup, so that the index holds every journaled write.
//!
//! Usually only the groups (batches of records) after the journal's checkpoint are replayed. But
//! the index may be an older copy, or may have lost tables. It then gets what it lacks from earlier
//! groups, if the journal still has them. A journal that is older than the index is refused.

use std::sync::Arc;

use crate::disk::Disk;
use crate::index::position::IndexPosition;
use crate::index::salvage::LostRange;
use crate::index::{Index, IndexChange, IndexError};
use crate::journal::superblock::Superblock;
use crate::journal::writer::RecordBytes;
use crate::journal::{JournalError, recovery};
use crate::partition::Shared;
use crate::partition::fields::indexer::Indexer;
use crate::partition::follow::keep_newest_per_key;
use crate::partition::open::OpenError;
use crate::partition::record::{self, JournalRecord};
use crate::partition::salvage::JournalTail;
use ringfort_proto::kv::key::IndexKey;

pub(super) struct Replay<'a, D, I> {
    shared: &'a Shared<I>,
    field_indexer: &'a mut Indexer,
    disk: &'a Arc<D>,
    /// Whether `verify_gaps` has yet to run. It narrows the gaps (key ranges that the index may
    /// have lost) by comparing the index with its saved Merkle trees, the summaries. It can run
    /// only once the replay has brought the index to the same journal group as the summaries.
    must_verify_gaps: bool,
    /// A description of each repair that the replay has found necessary.
    repairs: Vec<String>,
}

impl<'a, D: Disk, I: Index> Replay<'a, D, I> {
    pub fn new(shared: &'a Shared<I>, field_indexer: &'a mut Indexer, disk: &'a Arc<D>) -> Self {
        Self {
            shared,
            field_indexer,
            disk,
            must_verify_gaps: false,
            repairs: Vec::new(),
        }
    }

    /// Applies any groups before the checkpoint that the index lacks. If the journal no longer has
    /// them, records the missing data as gaps. `next_group` is the first group that the index may
    /// lack. Fails with `Corrupt` if the index is ahead of the journal.
    pub fn catch_up_to_checkpoint(
        &mut self,
        superblock: &Superblock,
        next_group: Option<u64>,
    ) -> Result<(), OpenError> {
        self.refuse_outdated_journal(superblock)?;
        let checkpoint_group = superblock.checkpoint.group_number;
        let index_position = IndexPosition {
            next_group: checkpoint_group,
            fields_manifest_version: self.field_indexer.manifest_version(),
        };
        self.shared.summaries.begin_replay(index_position);

        let first_missing_group =
            next_group.filter(|next_group| is_behind_checkpoint(*next_group, checkpoint_group));
        if first_missing_group.is_none()
            && self
                .shared
                .lost_key_ranges
                .unverified_partitions()
                .is_empty()
        {
            return Ok(());
        }

        let journal_tail = JournalTail::read(self.disk, checkpoint_group)?;
        if let Some(first_group) = first_missing_group {
            self.replay_journal_tail(&journal_tail, first_group)?;
        }

        let mut repair_guard = self.shared.summaries.begin_repair();
        repair_guard.restart_scrub();
        self.shared
            .fill_gaps_from(&journal_tail, &mut repair_guard)?;
        self.must_verify_gaps = !self
            .shared
            .lost_key_ranges
            .unverified_partitions()
            .is_empty();

        // Save the index's position, so that the next startup does not treat the index as behind
        // again. The gaps now record what the index lacks.
        if self.must_verify_gaps {
            repair_guard.flush(&self.shared.index)?;
        }
        Ok(())
    }

    /// Fails if the index is ahead of the journal. Replaying such a journal would overwrite newer
    /// objects with older ones.
    fn refuse_outdated_journal(&self, superblock: &Superblock) -> Result<(), OpenError> {
        let index_next_group = self
            .shared
            .index
            .position()?
            .map_or(0, |position| position.next_group);
        if index_next_group <= superblock.durable_group + 1 {
            return Ok(());
        }

        let (_, report) = recovery::replay_read_only(&**self.disk, &mut |_, _| Ok(()))?;
        Ok(check_journal_reaches_index(
            report.last_group,
            index_next_group,
        )?)
    }

    /// Replays the groups from `first_group` up to the checkpoint. If the journal no longer has
    /// them all, the whole index is recorded as a gap (a key range that may be lost).
    fn replay_journal_tail(
        &mut self,
        journal_tail: &JournalTail,
        first_group: u64,
    ) -> Result<(), OpenError> {
        let Some(groups) = journal_tail.groups_from(first_group) else {
            self.repairs.push(
                "the index is older than the journal, which no longer has all that it lacks"
                    .to_owned(),
            );
            return Ok(self
                .shared
                .lost_key_ranges
                .add_lost_ranges(&[LostRange::everything(true)])?);
        };

        // Discard the summaries if they lack these groups and the index has lost tables. An update
        // of the summaries needs each key's old version, which may have been in a lost table.
        if !self
            .shared
            .lost_key_ranges
            .unverified_partitions()
            .is_empty()
            && first_group >= self.shared.summaries.next_group()
        {
            self.shared.summaries.begin_repair().discard()?;
        }
        for (group_number, records) in groups {
            self.apply_group(
                &records.iter().map(Vec::as_slice).collect::<Vec<_>>(),
                *group_number,
            )?;
        }
        Ok(())
    }

    /// Replays one journal group into the index. This is idempotent: groups are replayed in journal
    /// order, so each key ends up with its last version.
    pub fn apply_group(
        &mut self,
        records: &[&[u8]],
        group_number: u64,
    ) -> Result<(), JournalError> {
        let unknown_record_error = || {
            JournalError::Corrupt {
            place: "a journal record".to_owned(),
            reason: "a record is of a kind that this release does not know; it was written by a newer one".to_owned(),
        }
        };
        let decoded_records: Vec<_> = records
            .iter()
            .map(|bytes| record::decode(bytes).ok_or_else(unknown_record_error))
            .collect::<Result<_, _>>()?;

        let mut changes = Vec::with_capacity(records.len());
        for (key, object) in decoded_records
            .iter()
            .filter_map(JournalRecord::key_and_object)
        {
            IndexKey::parse(key).ok_or_else(unknown_record_error)?;
            changes.push((key, object.map(RecordBytes::new)));
        }
        keep_newest_per_key(&mut changes);

        self.apply_changes(
            &changes,
            group_number,
            record::is_start_of_older_release(&decoded_records),
        )
        .map_err(|error| JournalError::Io {
            doing: "replaying into the index",
            source: std::io::Error::other(error),
        })
    }

    fn apply_changes(
        &mut self,
        changes: &[(&[u8], Option<RecordBytes>)],
        group_number: u64,
        is_start_of_older_release: bool,
    ) -> Result<(), IndexError> {
        let Shared {
            index, summaries, ..
        } = self.shared;
        if self.must_verify_gaps && group_number >= summaries.next_group() {
            self.verify_gaps(group_number)?;
        }

        self.field_indexer
            .apply_changes(index, &IndexChange::borrow_all(changes), true, &|| ())?;
        summaries.replay(index, changes, group_number, is_start_of_older_release)
    }

    /// Narrows the unverified gaps by comparing the index with its summaries. `next_group` is the
    /// first group that the index lacks.
    fn verify_gaps(&mut self, next_group: u64) -> Result<(), IndexError> {
        self.must_verify_gaps = false;
        self.shared.summaries.end_replay(next_group)?;
        self.shared.verify_gaps(self.disk)
    }

    /// Ends the replay. `next_group` is the number of the next group that the journal will write.
    /// Returns descriptions of the repairs.
    pub fn finish(mut self, next_group: u64) -> Result<Vec<String>, IndexError> {
        self.shared.summaries.end_replay(next_group)?;
        if self.must_verify_gaps {
            self.verify_gaps(next_group)?;
        }
        Ok(self.repairs)
    }
}

/// Whether the index may lack groups before the checkpoint. `next_group` is the first group that
/// the index has not applied.
///
/// A lag of one group does not count. An idle journal appends an empty group that the index never
/// receives, and moves the checkpoint past it.
pub(crate) fn is_behind_checkpoint(next_group: u64, checkpoint_group: u64) -> bool {
    next_group + 1 < checkpoint_group
}

/// Fails with `Corrupt` if the index has applied a group beyond `last_group`, the journal's last
/// group.
pub(crate) fn check_journal_reaches_index(
    last_group: u64,
    index_next_group: u64,
) -> Result<(), JournalError> {
    if index_next_group <= last_group + 1 {
        return Ok(());
    }

    let reason = format!(
        "it ends with group {last_group}, but the index has group {}",
        index_next_group - 1
    );
    Err(JournalError::Corrupt {
        place: "its last segment".to_owned(),
        reason,
    })
}
