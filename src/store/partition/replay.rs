//! Brings the index up to the end of the journal at a start.
//!
//! Usually that is a replay from the checkpoint. But either may have been put back from an older
//! copy, and the index may have lost tables. So the replay first compares their positions, and
//! takes what the index lacks from earlier groups.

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
use crate::partition::follow::keep_newest;
use crate::partition::open::OpenError;
use crate::partition::record::{self, JournalRecord};
use crate::partition::salvage::JournalTail;
use ringfort_proto::kv::key::IndexKey;

pub(super) struct Replay<'a, D, I> {
    shared: &'a Shared<I>,
    fields: &'a mut Indexer,
    disk: &'a Arc<D>,
    /// Whether gaps wait for the moment at which the index should equal its summaries.
    must_verify: bool,
    repairs: Vec<String>,
}

impl<'a, D: Disk, I: Index> Replay<'a, D, I> {
    pub fn new(shared: &'a Shared<I>, fields: &'a mut Indexer, disk: &'a Arc<D>) -> Self {
        Self {
            shared,
            fields,
            disk,
            must_verify: false,
            repairs: Vec::new(),
        }
    }

    /// Makes the index hold everything before the checkpoint, or records what it lacks.
    /// `next_group` is the first group that it may lack. Fails with `Corrupt` if the journal ends
    /// before that.
    pub fn reach_checkpoint(
        &mut self,
        superblock: &Superblock,
        next_group: Option<u64>,
    ) -> Result<(), OpenError> {
        self.refuse_older_journal(superblock)?;
        let checkpoint = superblock.proven.group;
        let position = IndexPosition {
            next_group: checkpoint,
            fields_list: self.fields.list_number(),
        };
        self.shared.summaries.begin_replay(position);

        let behind_from = next_group.filter(|next_group| is_behind(*next_group, checkpoint));
        if behind_from.is_none() && self.shared.gaps.unverified().is_empty() {
            return Ok(());
        }

        let tail = JournalTail::read(self.disk, checkpoint)?;
        if let Some(first) = behind_from {
            self.catch_up(&tail, first)?;
        }

        let mut repairing = self.shared.summaries.begin_repair();
        repairing.restart_scrub();
        self.shared.fill_gaps_from(&tail, &mut repairing)?;
        self.must_verify = !self.shared.gaps.unverified().is_empty();

        // The gaps now record what the index lacks, so the next start must not find it behind
        // again.
        if self.must_verify {
            repairing.flush(&self.shared.index)?;
        }
        Ok(())
    }

    /// Fails if the journal ends before the position of the index, because its replay would put
    /// older objects over newer ones.
    fn refuse_older_journal(&self, superblock: &Superblock) -> Result<(), OpenError> {
        let next_group = self
            .shared
            .index
            .position()?
            .map_or(0, |position| position.next_group);
        if next_group <= superblock.durable_group + 1 {
            return Ok(());
        }

        let (_, report) = recovery::examine(&**self.disk, &mut |_, _| Ok(()))?;
        Ok(check_reaches(report.last, next_group)?)
    }

    /// Replays the groups from `first` up to the checkpoint. If the journal no longer has them, the
    /// whole index becomes a gap.
    fn catch_up(&mut self, tail: &JournalTail, first: u64) -> Result<(), OpenError> {
        let Some(groups) = tail.groups_from(first) else {
            self.repairs.push(
                "the index is older than the journal, which no longer has all that it lacks"
                    .to_owned(),
            );
            return Ok(self.shared.gaps.add(&[LostRange::everything(true)])?);
        };

        // An index that has lost tables does not know what these groups replace, so their changes
        // could not be counted.
        if !self.shared.gaps.unverified().is_empty() && first >= self.shared.summaries.next_group()
        {
            self.shared.summaries.begin_repair().discard()?;
        }
        for (number, records) in groups {
            self.group(
                &records.iter().map(Vec::as_slice).collect::<Vec<_>>(),
                *number,
            )?;
        }
        Ok(())
    }

    /// Applies a journal group to the index again. Groups come in journal order, so the last
    /// version wins and replay is idempotent.
    pub fn group(&mut self, records: &[&[u8]], number: u64) -> Result<(), JournalError> {
        let unknown = || {
            JournalError::Corrupt {
            place: "a journal record".to_owned(),
            reason: "a record is of a kind that this release does not know; it was written by a newer one".to_owned(),
        }
        };
        let decoded: Vec<_> = records
            .iter()
            .map(|bytes| record::decode(bytes).ok_or_else(unknown))
            .collect::<Result<_, _>>()?;

        let mut changes = Vec::with_capacity(records.len());
        for (key, object) in decoded.iter().filter_map(JournalRecord::change) {
            IndexKey::parse(key).ok_or_else(unknown)?;
            changes.push((key, object.map(RecordBytes::new)));
        }
        keep_newest(&mut changes);

        self.apply(
            &changes,
            number,
            record::is_start_of_older_release(&decoded),
        )
        .map_err(|error| JournalError::Io {
            doing: "replaying into the index",
            source: std::io::Error::other(error),
        })
    }

    fn apply(
        &mut self,
        changes: &[(&[u8], Option<RecordBytes>)],
        number: u64,
        is_foreign: bool,
    ) -> Result<(), IndexError> {
        let Shared {
            index, summaries, ..
        } = self.shared;
        if self.must_verify && number >= summaries.next_group() {
            self.verify_gaps(number)?;
        }

        self.fields
            .follow(index, &IndexChange::all_of(changes), true, &|| ())?;
        summaries.replay(index, changes, number, is_foreign)
    }

    /// Narrows the unverified gaps by comparing the index with its summaries. `next_group` is the
    /// position of the index.
    fn verify_gaps(&mut self, next_group: u64) -> Result<(), IndexError> {
        self.must_verify = false;
        self.shared.summaries.end_replay(next_group)?;
        self.shared.verify_gaps(self.disk)
    }

    /// Ends the replay of a journal that goes on with `next_group`. Returns descriptions of the
    /// repairs.
    pub fn finish(mut self, next_group: u64) -> Result<Vec<String>, IndexError> {
        self.shared.summaries.end_replay(next_group)?;
        if self.must_verify {
            self.verify_gaps(next_group)?;
        }
        Ok(self.repairs)
    }
}

/// Whether an index may lack groups before the checkpoint, which itself may skip one empty group.
pub(crate) fn is_behind(next_group: u64, checkpoint: u64) -> bool {
    next_group + 1 < checkpoint
}

/// Fails with `Corrupt` if a journal ends before the position of its index.
pub(crate) fn check_reaches(last_group: u64, next_group_of_index: u64) -> Result<(), JournalError> {
    if next_group_of_index <= last_group + 1 {
        return Ok(());
    }

    let reason = format!(
        "it ends with group {last_group}, but the index has group {}",
        next_group_of_index - 1
    );
    Err(JournalError::Corrupt {
        place: "its last segment".to_owned(),
        reason,
    })
}
