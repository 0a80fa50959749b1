//! Replaces a damaged journal (write-ahead log) with a new journal that holds its readable records.
//!
//! The journal consists of numbered groups (batches of records), which are applied to the index
//! (the LSM tree that stores the objects). The new journal begins at the first group that the index
//! lacks. Replaying earlier groups would be unsafe: if the group with a key's newest version is
//! lost, the replay would overwrite that version in the index with an older one.
//!
//! ```text
//! journal.rebuild   the unfinished new journal; removed if the repair is repeated
//! journal.fresh     the complete new journal; replaces `journal` now or at the next startup
//! journal.lost-N    the damaged journal, set aside
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use crate::data_dir;
use crate::disk::FsDisk;
use crate::index::directory;
use crate::journal::log::Log;
use crate::journal::recovery::{self, JournalIdentity};
use crate::journal::salvage::{self, Salvage};
use crate::journal::{JournalError, format, superblock};
use crate::partition::fields::indexer;
use crate::partition::open::{self, OpenError, SEGMENT_SIZES, StoreOwner};
use crate::partition::record::{self, JournalRecord};
use crate::partition::summaries;
use ringfort_base::limits::COMMIT_GROUP_BYTES_MAX;
use ringfort_base::rng;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

const UNFINISHED_EXTENSION: &str = "rebuild";
const COMPLETE_EXTENSION: &str = "fresh";

/// A time interval in which writes were lost. Its bounds are the wall-clock timestamps of the
/// readable writes before and after the loss. A bound is `None` if there is no such write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LossInterval {
    pub after_ms: Option<u64>,
    pub before_ms: Option<u64>,
}

/// A planned repair. The damaged journal has been read, but not changed.
pub struct JournalRepair {
    pub loss_intervals: Vec<LossInterval>,
    /// The keys whose last record is known to be damaged.
    pub lost_keys: BTreeSet<IndexKey>,
    records: Vec<Vec<u8>>,
    /// The number of the new journal's first group.
    first_group: u64,
    /// The new journal's generation: the old journal's generation plus one.
    generation: u64,
    /// Whether the derived data is up to date for a replay that starts at `first_group`. Derived
    /// data is the summaries (each partition's Merkle trees) and the field (secondary) indexes.
    is_derived_data_current: bool,
}

impl JournalRepair {
    /// Plans a repair, or returns `None` if the journal needs none. If the index has lost all its
    /// tables, call [`super::replace_missing_index`] first.
    pub fn plan(journal_dir: &Path, index_dir: &Path) -> Result<Option<Self>, OpenError> {
        let checkpoint_group = open::read_checkpoint_group(journal_dir);
        let (index_next_group, summaries_match_index) =
            super::position_of_index(index_dir, checkpoint_group)?;

        let disk = Arc::new(FsDisk::new(journal_dir.to_owned()));
        match recovery::replay_read_only(&*disk, &mut |_, _| Ok(())) {
            Ok((_, report))
                if index_next_group
                    .is_none_or(|next_group| next_group <= report.last_group + 1) =>
            {
                return Ok(None);
            }
            Ok(_) | Err(JournalError::Corrupt { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        Self::read(
            &disk,
            checkpoint_group,
            (index_next_group, summaries_match_index),
        )
        .map(Some)
    }

    /// Rewrites an intact journal without the groups that the index has applied. A later repair
    /// then cannot restore objects from those groups. Returns the path to which the old journal was
    /// moved.
    pub fn drop_applied_groups(
        journal_dir: &Path,
        index_dir: &Path,
        owner: StoreOwner,
    ) -> Result<PathBuf, OpenError> {
        let checkpoint_group = open::read_checkpoint_group(journal_dir);
        let index_position = super::position_of_index(index_dir, checkpoint_group)?;
        Self::read(
            &Arc::new(FsDisk::new(journal_dir.to_owned())),
            checkpoint_group,
            index_position,
        )?
        .install(journal_dir, index_dir, owner)
    }

    fn read(
        disk: &Arc<FsDisk>,
        checkpoint_group: Option<u64>,
        (index_next_group, summaries_match_index): (Option<u64>, bool),
    ) -> Result<Self, OpenError> {
        let salvage = salvage::read(disk)?;
        let first_group = match (index_next_group, checkpoint_group) {
            // An index that is one group behind the checkpoint (where a replay starts) lacks
            // nothing. That group is the empty one that an idle journal appends.
            (Some(index_next_group), Some(checkpoint_group))
                if index_next_group + 1 == checkpoint_group =>
            {
                checkpoint_group
            }
            (Some(group), _) | (None, Some(group)) => group,
            (None, None) => start_of_last_run(&salvage),
        };

        let mut repair = Self {
            loss_intervals: Vec::new(),
            lost_keys: BTreeSet::new(),
            records: Vec::new(),
            first_group,
            generation: salvage
                .superblock
                .map_or(0, |superblock| superblock.generation)
                + 1,
            is_derived_data_current: summaries_match_index && checkpoint_group == Some(first_group),
        };
        repair.collect_records_and_losses(salvage);
        Ok(repair)
    }

    fn collect_records_and_losses(&mut self, mut salvage: Salvage) {
        let end = JournalEnd::of(&salvage, self.first_group);

        let earlier_records = salvage
            .groups
            .range(..self.first_group)
            .rev()
            .flat_map(|(_, records)| records.iter().rev());
        let mut last_write_ms = earlier_records
            .filter_map(|record_bytes| write_time_ms(record_bytes))
            .next();
        let mut open_loss_interval = None;

        for group_number in self.first_group..end.next_group {
            let Some(records) = salvage.groups.remove(&group_number) else {
                let damaged_records = salvage.damaged_groups.remove(&group_number);
                if damaged_records
                    .as_ref()
                    .is_none_or(|records| !records.is_empty())
                {
                    open_loss_interval.get_or_insert(LossInterval {
                        after_ms: last_write_ms,
                        before_ms: None,
                    });
                }
                for record_bytes in damaged_records.into_iter().flatten() {
                    self.add_record_if_intact(record_bytes);
                }
                continue;
            };

            // Ignore timestamps that go backward. An object replicated from another node can be
            // much older than the writes around it.
            let newest_ms = records
                .iter()
                .filter_map(|record_bytes| write_time_ms(record_bytes))
                .max();
            if newest_ms.is_some() && newest_ms >= last_write_ms {
                if let Some(loss) = open_loss_interval.take() {
                    self.loss_intervals.push(LossInterval {
                        before_ms: newest_ms,
                        ..loss
                    });
                }
                last_write_ms = newest_ms;
            }

            for record_bytes in records {
                self.add_record(record_bytes);
            }
        }

        if end.may_be_truncated {
            open_loss_interval.get_or_insert(LossInterval {
                after_ms: last_write_ms,
                before_ms: None,
            });
        }
        self.loss_intervals.extend(open_loss_interval);
    }

    fn add_record(&mut self, record_bytes: Vec<u8>) {
        if let Some((key, _)) = record::decode(&record_bytes)
            .as_ref()
            .and_then(JournalRecord::key_and_object)
        {
            self.lost_keys.remove(&IndexKey::from_validated(key));
            self.records.push(record_bytes);
        }
    }

    /// Adds a record from a damaged group if it holds an intact object. An object has its own
    /// checksum, which also covers its key. Other kinds of record cannot be verified, and are
    /// skipped.
    fn add_record_if_intact(&mut self, record_bytes: Vec<u8>) {
        let Some(JournalRecord::Object { key, object }) = record::decode(&record_bytes) else {
            return;
        };
        let Some(key) = IndexKey::parse(key) else {
            return;
        };

        if Object::decode(&key, object).is_ok() {
            self.add_record(record_bytes);
        } else {
            self.lost_keys.insert(key);
        }
    }

    /// Writes the new journal and swaps it in. Returns the path to which the damaged journal was
    /// moved.
    pub fn install(
        self,
        journal_dir: &Path,
        index_dir: &Path,
        owner: StoreOwner,
    ) -> Result<PathBuf, OpenError> {
        let to_open_error = |source| OpenError::Io {
            doing: "replacing the damaged journal",
            source,
        };
        let unfinished_dir = journal_dir.with_extension(UNFINISHED_EXTENSION);
        if unfinished_dir.exists() {
            fs::remove_dir_all(&unfinished_dir).map_err(to_open_error)?;
        }
        data_dir::create_private_dir(&unfinished_dir).map_err(to_open_error)?;

        let journal_id = rng::nonzero_u64().map_err(to_open_error)?;
        let identity = JournalIdentity {
            cluster: owner.cluster,
            node: owner.node,
            generation: self.generation,
            journal_id,
        };
        let mut log = recovery::create_with_first_group(
            Arc::new(FsDisk::new(unfinished_dir.clone())),
            SEGMENT_SIZES,
            identity,
            self.first_group,
        )?;
        append_all(&mut log, &self.records)?;
        log.close()?;
        copy_other_files(journal_dir, &unfinished_dir).map_err(to_open_error)?;

        // The field indexes and the summaries are valid only if the new journal is replayed from
        // the old journal's checkpoint. If it is not, remove them so that they are rebuilt.
        if !self.is_derived_data_current {
            indexer::remove_tree(&index_dir.join(open::FIELDS_DIR))?;
            super::advance_position(
                index_dir,
                open::read_checkpoint_group(journal_dir),
                self.first_group,
            )?;
            summaries::remove_saved(&index_dir.join(directory::DB_DIR))?;
        }

        fs::rename(
            &unfinished_dir,
            journal_dir.with_extension(COMPLETE_EXTENSION),
        )
        .map_err(to_open_error)?;
        let old_journal_path = finish_replacement(journal_dir).map_err(to_open_error)?;
        Ok(old_journal_path.unwrap_or_else(|| journal_dir.to_owned()))
    }
}

/// Where a damaged journal ends.
struct JournalEnd {
    next_group: u64,
    /// Whether `next_group` and later groups may have been written and then lost.
    may_be_truncated: bool,
}

impl JournalEnd {
    fn of(salvage: &Salvage, first_group: u64) -> Self {
        let last_seen_group = salvage
            .groups
            .keys()
            .chain(salvage.damaged_groups.keys())
            .max()
            .copied()
            .unwrap_or(0);
        let last_durable_group = salvage
            .superblock
            .map_or(0, |superblock| superblock.durable_group);
        let next_group = last_seen_group.max(last_durable_group) + 1;

        // If the superblock (the journal's header file) records a clean shutdown, no group follows
        // its last durable group. But do not trust a superblock that is behind the index, because
        // it is an outdated copy.
        let was_closed_cleanly = salvage
            .superblock
            .is_some_and(|superblock| superblock.is_closed_cleanly)
            && last_durable_group + 1 >= first_group;
        let may_be_truncated = !was_closed_cleanly
            && (salvage.has_truncated_segment
                || last_seen_group + 1 < first_group.max(last_durable_group + 1)
                || last_seen_group == 0);
        Self {
            next_group,
            may_be_truncated,
        }
    }
}

/// The first group of the last run of consecutive intact groups. If the index's position is
/// unknown, only this run is safe to replay. The index may already hold newer versions from the
/// lost group that precedes the run, and replaying earlier groups would overwrite them.
fn start_of_last_run(salvage: &Salvage) -> u64 {
    let mut group_numbers = salvage.groups.keys().rev();
    group_numbers
        .find(|number| !salvage.groups.contains_key(&(**number - 1)))
        .copied()
        .unwrap_or(1)
}

/// Returns when the newest value in a record's object was written, or `None` if the record holds no
/// intact object.
fn write_time_ms(record: &[u8]) -> Option<u64> {
    let JournalRecord::Object { key, object } = record::decode(record)? else {
        return None;
    };
    let object = Object::decode(&IndexKey::from_validated(key), object).ok()?;
    object
        .siblings
        .iter()
        .map(|sibling| sibling.written_at_ms())
        .max()
}

/// Appends the records in large groups, because each group costs a sync.
fn append_all(log: &mut Log<FsDisk>, mut records: &[Vec<u8>]) -> Result<(), JournalError> {
    while !records.is_empty() {
        let mut group_bytes = 0;
        let fits_in_group = |record: &&Vec<u8>| {
            group_bytes += format::record_bytes(record.len());
            group_bytes <= COMMIT_GROUP_BYTES_MAX
        };
        let (group, rest) =
            records.split_at(records.iter().take_while(fits_in_group).count().max(1));

        log.append(group.iter().map(Vec::as_slice))?;
        log.sync()?;
        records = rest;
    }
    Ok(())
}

/// Copies the unrelated state files that share the journal's directory, such as `marks` (the node's
/// replication progress).
fn copy_other_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_journal_file = name.to_str().is_some_and(|name| {
            name == superblock::FILE_NAME
                || name.ends_with(".new")
                || format::parse_segment_name(name).is_some()
        });

        if !is_journal_file && entry.file_type()?.is_file() {
            data_dir::write_atomically(&to.join(name), &fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

/// Swaps in the complete new journal, if there is one. Must be called before anything reads the
/// journal's directory. Returns the damaged journal's new path if this call moved it.
pub fn finish_replacement(journal_dir: &Path) -> io::Result<Option<PathBuf>> {
    let new_journal_path = journal_dir.with_extension(COMPLETE_EXTENSION);
    if !new_journal_path.try_exists()? {
        return Ok(None);
    }

    // An interrupted attempt may already have moved the damaged journal. In that case startup has
    // just created an empty directory in its place.
    let is_empty = fs::read_dir(journal_dir)?.next().is_none();
    let old_journal_path = if is_empty {
        None
    } else {
        Some(data_dir::rename_as_lost(journal_dir)?)
    };
    fs::rename(&new_journal_path, journal_dir)?;
    data_dir::sync_parent(journal_dir)?;
    Ok(old_journal_path)
}
