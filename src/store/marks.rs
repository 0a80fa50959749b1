//! The small file `journal/marks` is replaced atomically and durably. It stores this node's
//! replication progress:
//!
//! - The layout (assignment of partitions to owners) that the node has adopted.
//! - The partitions that it has merged from their other owners.
//! - How far tombstones have been purged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::codec;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_proto::kv::object::Stamp;

pub const FILE_NAME: &str = "marks";
/// The temporary name during a write.
const TEMPORARY_NAME: &str = "marks.next";
const FORMAT_VERSION: u8 = 2;
const CHECKSUM_TAG: &[u8] = b"marks";

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Marks {
    /// The version of the adopted layout. This node refuses requests that carry an older version.
    pub adopted_layout_version: u64,
    /// The partitions whose data this node has merged from other owners. A merge is done for one
    /// list of owners, and the value is the layout version that introduced that list.
    pub merged_partitions: BTreeMap<PartitionId, u64>,
    /// Identifies the node's latest run, and rises with every start. It is the wall-clock time in
    /// milliseconds, or the previous value plus one if that is higher.
    pub last_incarnation: u64,
    /// For each other node, the partitions in which it missed writes. Only releases before 0.5.0
    /// recorded these hints here. Anti-entropy repairs those partitions.
    pub legacy_hints: BTreeMap<NodeId, BTreeSet<PartitionId>>,
    /// The purge floor of each partition: a number that rises with each purge of tombstones. This
    /// node refuses data that a peer read under a lower floor, because merging it could resurrect
    /// deleted values. See `proto::cluster::purge`.
    pub purge_floors: BTreeMap<PartitionId, u64>,
    /// The highest timestamp among the purged tombstones of each partition.
    pub highest_purged_timestamps: BTreeMap<PartitionId, Stamp>,
}

#[derive(Debug, thiserror::Error)]
pub enum MarksError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "{path} is damaged; start with `ringfort doctor --accept-loss`, which lets the node merge its partitions again"
    )]
    Damaged { path: PathBuf },
}

/// Format 1, from releases that did not purge tombstones. Its fields are the first four of
/// [`Marks`].
#[derive(Serialize, Deserialize)]
struct MarksV1 {
    adopted_layout_version: u64,
    merged_partitions: BTreeMap<PartitionId, u64>,
    last_incarnation: u64,
    legacy_hints: BTreeMap<NodeId, BTreeSet<PartitionId>>,
}

const FORMAT_VERSION_1: u8 = 1;

fn decode_marks(bytes: &[u8]) -> Option<Marks> {
    if let Ok(marks) = codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, bytes) {
        return Some(marks);
    }
    let MarksV1 {
        adopted_layout_version,
        merged_partitions,
        last_incarnation,
        legacy_hints,
    } = codec::decode_checked(FORMAT_VERSION_1, CHECKSUM_TAG, bytes).ok()?;
    Some(Marks {
        adopted_layout_version,
        merged_partitions,
        last_incarnation,
        legacy_hints,
        ..Marks::default()
    })
}

pub struct MarksFile {
    dir: PathBuf,
    marks: Mutex<Marks>,
    /// Serializes changes, so that `marks` need not be locked while the file is written.
    write_lock: Mutex<()>,
}

impl MarksFile {
    /// Loads the marks. They are empty if the file is missing.
    pub fn open(dir: &Path) -> Result<Self, MarksError> {
        let path = dir.join(FILE_NAME);
        let marks = match fs::read(&path) {
            Ok(bytes) => decode_marks(&bytes).ok_or(MarksError::Damaged { path })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Marks::default(),
            Err(source) => return Err(MarksError::Io { path, source }),
        };
        Ok(Self {
            dir: dir.to_owned(),
            marks: Mutex::new(marks),
            write_lock: Mutex::new(()),
        })
    }

    /// Renames a damaged file so that the node starts with empty marks. Returns the new name.
    pub fn quarantine(dir: &Path) -> Result<PathBuf, MarksError> {
        let path = dir.join(FILE_NAME);
        data_dir::rename_as_lost(&path).map_err(|source| MarksError::Io { path, source })
    }

    /// Copies the marks into a directory that has none yet.
    pub fn copy(source_dir: &Path, target_dir: &Path) -> Result<(), MarksError> {
        let source_marks = Self::open(source_dir)?.read(Marks::clone);
        Self::open(target_dir)?.update(|marks| *marks = source_marks)
    }

    /// Calls `inspect` with the marks. Only changes that are already durable are visible.
    pub fn read<T>(&self, inspect: impl FnOnce(&Marks) -> T) -> T {
        inspect(&self.marks.lock())
    }

    /// Applies a change durably. Blocks on disk I/O if the marks changed. After an error, the marks
    /// in memory are unchanged.
    pub fn update(&self, change: impl FnOnce(&mut Marks)) -> Result<(), MarksError> {
        let _guard = self.write_lock.lock();
        let old_marks = self.marks.lock().clone();
        let mut new_marks = old_marks.clone();
        change(&mut new_marks);
        if new_marks == old_marks {
            return Ok(());
        }

        self.write(&codec::encode_checked(
            FORMAT_VERSION,
            CHECKSUM_TAG,
            &new_marks,
        ))
        .map_err(|source| {
            let path = self.dir.join(FILE_NAME);
            MarksError::Io { path, source }
        })?;
        *self.marks.lock() = new_marks;
        Ok(())
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let temporary_path = self.dir.join(TEMPORARY_NAME);
        let mut file = File::create(&temporary_path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary_path, self.dir.join(FILE_NAME))?;
        data_dir::sync_dir(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{CHECKSUM_TAG, FILE_NAME, FORMAT_VERSION_1, Marks, MarksError, MarksFile, MarksV1};
    use ringfort_base::codec;
    use ringfort_base::id::{NodeId, PartitionId};

    #[test]
    fn format_1_is_read_and_rewritten_in_the_current_format() {
        let dir = tempfile::tempdir().unwrap();
        let merged_partitions = [(PartitionId(3), 5)].into();
        let legacy_hints = [(NodeId(2), [PartitionId(9)].into())].into();
        let marks_v1 = MarksV1 {
            adopted_layout_version: 7,
            merged_partitions,
            last_incarnation: 2,
            legacy_hints,
        };
        fs::write(
            dir.path().join(FILE_NAME),
            codec::encode_checked(FORMAT_VERSION_1, CHECKSUM_TAG, &marks_v1),
        )
        .unwrap();
        let MarksV1 {
            adopted_layout_version,
            merged_partitions,
            last_incarnation,
            legacy_hints,
        } = marks_v1;
        let expected = Marks {
            adopted_layout_version,
            merged_partitions,
            last_incarnation,
            legacy_hints,
            ..Marks::default()
        };
        let marks = MarksFile::open(dir.path()).unwrap();
        assert_eq!(marks.read(Marks::clone), expected);
        marks.update(|marks| marks.last_incarnation = 3).unwrap();
        assert_eq!(
            MarksFile::open(dir.path()).unwrap().read(Marks::clone),
            Marks {
                last_incarnation: 3,
                ..expected
            }
        );
    }

    #[test]
    fn changes_survive_reopening_and_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let marks = MarksFile::open(dir.path()).unwrap();
        assert_eq!(marks.read(Marks::clone), Marks::default());
        marks.update(|_unchanged| {}).unwrap();
        assert!(!dir.path().join(FILE_NAME).exists(), "nothing to write");
        marks
            .update(|marks| {
                marks.adopted_layout_version = 7;
                marks.merged_partitions.insert(PartitionId(3), 5);
                marks.purge_floors.insert(PartitionId(3), 2);
                marks
                    .legacy_hints
                    .entry(NodeId(2))
                    .or_default()
                    .insert(PartitionId(9));
            })
            .unwrap();
        let saved_marks = marks.read(Marks::clone);
        assert_eq!(
            MarksFile::open(dir.path()).unwrap().read(Marks::clone),
            saved_marks
        );
        let path = dir.path().join(FILE_NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[2] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(matches!(
            MarksFile::open(dir.path()),
            Err(MarksError::Damaged { .. })
        ));
        let damaged_path = MarksFile::quarantine(dir.path()).unwrap();
        assert_eq!(fs::read(damaged_path).unwrap(), bytes);
        let reset_marks = MarksFile::open(dir.path()).unwrap();
        assert_eq!(reset_marks.read(Marks::clone), Marks::default());
        reset_marks
            .update(|marks| *marks = saved_marks.clone())
            .unwrap();
        let other_dir = tempfile::tempdir().unwrap();
        MarksFile::copy(dir.path(), other_dir.path()).unwrap();
        assert_eq!(
            MarksFile::open(other_dir.path())
                .unwrap()
                .read(Marks::clone),
            saved_marks
        );
    }
}
