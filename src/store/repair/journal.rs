//! Replaces a damaged journal by one with its readable records.
//!
//! The new journal begins at the first group that the index lacks. Earlier groups are left out,
//! because a replay of them without the missing ones would put older objects over newer.
//!
//! ```text
//! journal.rebuild   being filled; removed when the repair is repeated
//! journal.fresh     complete; replaces `journal` now or at the next start
//! journal.lost-N    the damaged one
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
use crate::partition::open::{self, OpenError, Owner, SIZES};
use crate::partition::record::{self, JournalRecord};
use crate::partition::summaries;
use ringfort_base::limits::GROUP_BYTES_MAX;
use ringfort_base::rng;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

const UNFINISHED: &str = "rebuild";
const FRESH: &str = "fresh";

/// An interval of lost writes between two readable ones. The bounds are the times of the readable
/// writes' versions, in wall milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostWrites {
    pub after_ms: Option<u64>,
    pub before_ms: Option<u64>,
}

/// A repair that has read the damaged journal, and changed nothing in it.
pub struct JournalRepair {
    pub lost_writes: Vec<LostWrites>,
    /// The keys whose last record is known to be damaged.
    pub lost_keys: BTreeSet<IndexKey>,
    records: Vec<Vec<u8>>,
    first_group: u64,
    generation: u64,
    /// Whether the summaries and the field indexes describe the index at `first_group`.
    is_derived_data_current: bool,
}

impl JournalRepair {
    /// Returns `None` if the journal needs no repair. The index must have tables, or have been
    /// replaced.
    pub fn plan(journal: &Path, index: &Path) -> Result<Option<Self>, OpenError> {
        let checkpoint = open::checkpoint_of(journal);
        let (position, is_exact) = super::position_of_index(index, checkpoint)?;

        let disk = Arc::new(FsDisk::new(journal.to_owned()));
        match recovery::examine(&*disk, &mut |_, _| Ok(())) {
            Ok((_, report)) if position.is_none_or(|next_group| next_group <= report.last + 1) => {
                return Ok(None);
            }
            Ok(_) | Err(JournalError::Corrupt { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        Self::read(&disk, checkpoint, (position, is_exact)).map(Some)
    }

    /// Replaces an intact journal by one without the groups that the index holds, so that no
    /// salvage brings their records back. Returns where the old one is kept.
    pub fn drop_applied_groups(
        journal: &Path,
        index: &Path,
        owner: Owner,
    ) -> Result<PathBuf, OpenError> {
        let checkpoint = open::checkpoint_of(journal);
        let position = super::position_of_index(index, checkpoint)?;
        Self::read(
            &Arc::new(FsDisk::new(journal.to_owned())),
            checkpoint,
            position,
        )?
        .install(journal, index, owner)
    }

    fn read(
        disk: &Arc<FsDisk>,
        checkpoint: Option<u64>,
        (position, is_exact): (Option<u64>, bool),
    ) -> Result<Self, OpenError> {
        let salvage = salvage::read(disk)?;
        let first_group = match (position, checkpoint) {
            // A checkpoint may skip one empty group.
            (Some(position), Some(checkpoint)) if position + 1 == checkpoint => checkpoint,
            (Some(group), _) | (None, Some(group)) => group,
            (None, None) => start_of_last_run(&salvage),
        };

        let mut repair = Self {
            lost_writes: Vec::new(),
            lost_keys: BTreeSet::new(),
            records: Vec::new(),
            first_group,
            generation: salvage
                .superblock
                .map_or(0, |superblock| superblock.generation)
                + 1,
            is_derived_data_current: is_exact && checkpoint == Some(first_group),
        };
        repair.collect(salvage);
        Ok(repair)
    }

    fn collect(&mut self, mut salvage: Salvage) {
        let end = JournalEnd::of(&salvage, self.first_group);

        let earlier = salvage
            .groups
            .range(..self.first_group)
            .rev()
            .flat_map(|(_, records)| records.iter().rev());
        let mut last_ms = earlier.filter_map(|bytes| time_of(bytes)).next();
        let mut open_loss = None;

        for number in self.first_group..end.next_group {
            let Some(records) = salvage.groups.remove(&number) else {
                let remnant = salvage.remnants.remove(&number);
                if remnant.as_ref().is_none_or(|records| !records.is_empty()) {
                    open_loss.get_or_insert(LostWrites {
                        after_ms: last_ms,
                        before_ms: None,
                    });
                }
                for bytes in remnant.into_iter().flatten() {
                    self.add_unverified(bytes);
                }
                continue;
            };

            // A copy from another node can be much older than the writes around it.
            let newest_ms = records.iter().filter_map(|bytes| time_of(bytes)).max();
            if newest_ms.is_some() && newest_ms >= last_ms {
                if let Some(loss) = open_loss.take() {
                    self.lost_writes.push(LostWrites {
                        before_ms: newest_ms,
                        ..loss
                    });
                }
                last_ms = newest_ms;
            }

            for bytes in records {
                self.add(bytes);
            }
        }

        if end.is_lost {
            open_loss.get_or_insert(LostWrites {
                after_ms: last_ms,
                before_ms: None,
            });
        }
        self.lost_writes.extend(open_loss);
    }

    fn add(&mut self, bytes: Vec<u8>) {
        if let Some((key, _)) = record::decode(&bytes)
            .as_ref()
            .and_then(JournalRecord::change)
        {
            self.lost_keys.remove(&IndexKey::of_record(key));
            self.records.push(bytes);
        }
    }

    /// Takes a record of a damaged group if it is an object, whose own checksum covers it and its
    /// key.
    fn add_unverified(&mut self, bytes: Vec<u8>) {
        let Some(JournalRecord::Object { key, object }) = record::decode(&bytes) else {
            return;
        };
        let Some(key) = IndexKey::parse(key) else {
            return;
        };

        if Object::decode(&key, object).is_ok() {
            self.add(bytes);
        } else {
            self.lost_keys.insert(key);
        }
    }

    /// Writes the new journal and puts it in place. Returns where the damaged one is kept.
    pub fn install(self, journal: &Path, index: &Path, owner: Owner) -> Result<PathBuf, OpenError> {
        let io = |source| OpenError::Io {
            doing: "replacing the damaged journal",
            source,
        };
        let unfinished = journal.with_extension(UNFINISHED);
        if unfinished.exists() {
            fs::remove_dir_all(&unfinished).map_err(io)?;
        }
        data_dir::make(&unfinished).map_err(io)?;

        let tag = rng::nonzero_u64().map_err(io)?;
        let identity = JournalIdentity {
            cluster: owner.cluster,
            node: owner.node,
            generation: self.generation,
            tag,
        };
        let mut log = recovery::create_at(
            Arc::new(FsDisk::new(unfinished.clone())),
            SIZES,
            identity,
            self.first_group,
        )?;
        append_all(&mut log, &self.records)?;
        log.close()?;
        copy_other_files(journal, &unfinished).map_err(io)?;

        // The field indexes and the summaries rely on a replay of the same groups as before.
        if !self.is_derived_data_current {
            indexer::remove_tree(&index.join(open::FIELDS_DIR))?;
            super::advance_position(index, open::checkpoint_of(journal), self.first_group)?;
            summaries::remove_saved(&index.join(directory::DB))?;
        }

        fs::rename(&unfinished, journal.with_extension(FRESH)).map_err(io)?;
        let aside = finish_replacement(journal).map_err(io)?;
        Ok(aside.unwrap_or_else(|| journal.to_owned()))
    }
}

/// Where a damaged journal ends.
struct JournalEnd {
    next_group: u64,
    /// Whether later groups may have existed.
    is_lost: bool,
}

impl JournalEnd {
    fn of(salvage: &Salvage, first_group: u64) -> Self {
        let last_seen = salvage
            .groups
            .keys()
            .chain(salvage.remnants.keys())
            .max()
            .copied()
            .unwrap_or(0);
        let durable = salvage
            .superblock
            .map_or(0, |superblock| superblock.durable_group);
        let next_group = last_seen.max(durable) + 1;

        // Nothing follows an orderly stop. If the index is further, this superblock is an older
        // copy.
        let is_closed = salvage
            .superblock
            .is_some_and(|superblock| superblock.clean)
            && durable + 1 >= first_group;
        let is_lost = !is_closed
            && (salvage.has_cut_segment
                || last_seen + 1 < first_group.max(durable + 1)
                || last_seen == 0);
        Self {
            next_group,
            is_lost,
        }
    }
}

/// Without a position, only the groups after the last missing one are safe to replay.
fn start_of_last_run(salvage: &Salvage) -> u64 {
    let mut numbers = salvage.groups.keys().rev();
    numbers
        .find(|number| !salvage.groups.contains_key(&(**number - 1)))
        .copied()
        .unwrap_or(1)
}

fn time_of(record: &[u8]) -> Option<u64> {
    let JournalRecord::Object { key, object } = record::decode(record)? else {
        return None;
    };
    let object = Object::decode(&IndexKey::of_record(key), object).ok()?;
    object.siblings.iter().map(|sibling| sibling.at_ms()).max()
}

/// Appends the records in large groups, because each group costs a sync.
fn append_all(log: &mut Log<FsDisk>, mut records: &[Vec<u8>]) -> Result<(), JournalError> {
    while !records.is_empty() {
        let mut bytes = 0;
        let fits = |record: &&Vec<u8>| {
            bytes += format::record_bytes(record.len());
            bytes <= GROUP_BYTES_MAX
        };
        let (group, rest) = records.split_at(records.iter().take_while(fits).count().max(1));

        log.append(group.iter().map(Vec::as_slice))?;
        log.sync()?;
        records = rest;
    }
    Ok(())
}

/// Copies the marks and the node's other state files, which share the journal's directory.
fn copy_other_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_journal = name.to_str().is_some_and(|name| {
            name == superblock::NAME
                || name.ends_with(".new")
                || format::parse_segment_name(name).is_some()
        });

        if !is_journal && entry.file_type()?.is_file() {
            data_dir::write_whole(&to.join(name), &fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

/// Puts a complete new journal in place, if there is one. Call it before anything reads the
/// journal's directory. Returns where the damaged one is kept.
pub fn finish_replacement(journal: &Path) -> io::Result<Option<PathBuf>> {
    let fresh = journal.with_extension(FRESH);
    if !fresh.try_exists()? {
        return Ok(None);
    }

    // After an interruption the directory may be the empty one that every start creates.
    let is_empty = fs::read_dir(journal)?.next().is_none();
    let aside = if is_empty {
        None
    } else {
        Some(data_dir::set_aside(journal)?)
    };
    fs::rename(&fresh, journal)?;
    data_dir::sync_parent(journal)?;
    Ok(aside)
}
