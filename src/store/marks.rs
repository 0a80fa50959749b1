//! `journal/marks` stores this node's ring state: the adopted layout version, the merged partitions
//! and the purge floors. The small file is replaced atomically and durably.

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

pub const NAME: &str = "marks";
/// The temporary name during a write.
const NEXT: &str = "marks.next";
const VERSION: u8 = 2;
const CONTEXT: &[u8] = b"marks";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Marks {
    /// The layout version below which this node refuses requests.
    pub adopted: u64,
    /// The partitions that this node has merged, each with the layout version that introduced the
    /// owner list it merged for.
    pub synced: BTreeMap<PartitionId, u64>,
    /// Identifies the last start and always increases: the wall clock's milliseconds, or the
    /// previous value plus one.
    pub starts: u64,
    /// The hints of releases before 0.5.0, by partition. Anti-entropy covers them.
    pub missed: BTreeMap<NodeId, BTreeSet<PartitionId>>,
    /// Floors of partitions (`proto::cluster::purge`) that this node has agreed to.
    pub floors: BTreeMap<PartitionId, u64>,
    /// The highest purged stamp of each partition.
    pub purged: BTreeMap<PartitionId, Stamp>,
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

/// Format 1, from releases without purging.
#[derive(Serialize, Deserialize)]
struct MarksV1 {
    adopted: u64,
    synced: BTreeMap<PartitionId, u64>,
    starts: u64,
    missed: BTreeMap<NodeId, BTreeSet<PartitionId>>,
}

const VERSION_1: u8 = 1;

fn unseal(bytes: &[u8]) -> Option<Marks> {
    if let Ok(marks) = codec::unseal(VERSION, CONTEXT, bytes) {
        return Some(marks);
    }
    let MarksV1 {
        adopted,
        synced,
        starts,
        missed,
    } = codec::unseal(VERSION_1, CONTEXT, bytes).ok()?;
    Some(Marks {
        adopted,
        synced,
        starts,
        missed,
        ..Marks::default()
    })
}

pub struct MarksFile {
    dir: PathBuf,
    marks: Mutex<Marks>,
    /// Serializes changes, so that `marks` need not be locked while the file is written.
    writing: Mutex<()>,
}

impl MarksFile {
    /// A missing file gives empty marks.
    pub fn open(dir: &Path) -> Result<Self, MarksError> {
        let path = dir.join(NAME);
        let marks = match fs::read(&path) {
            Ok(bytes) => unseal(&bytes).ok_or(MarksError::Damaged { path })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Marks::default(),
            Err(source) => return Err(MarksError::Io { path, source }),
        };
        Ok(Self {
            dir: dir.to_owned(),
            marks: Mutex::new(marks),
            writing: Mutex::new(()),
        })
    }

    /// Renames a damaged file so that the node starts with empty marks. Returns the new name.
    pub fn set_aside(dir: &Path) -> Result<PathBuf, MarksError> {
        let path = dir.join(NAME);
        data_dir::set_aside(&path).map_err(|source| MarksError::Io { path, source })
    }

    /// Copies the marks into a directory that has none yet.
    pub fn carry_over(from: &Path, to: &Path) -> Result<(), MarksError> {
        let known = Self::open(from)?.read(Marks::clone);
        Self::open(to)?.change(|marks| *marks = known)
    }

    /// Passes the marks to `inspect`, which sees only durable ones.
    pub fn read<T>(&self, inspect: impl FnOnce(&Marks) -> T) -> T {
        inspect(&self.marks.lock())
    }

    /// Applies a change durably. Blocks on the disk unless nothing changes. After an error the
    /// marks are unchanged.
    pub fn change(&self, change: impl FnOnce(&mut Marks)) -> Result<(), MarksError> {
        let _guard = self.writing.lock();
        let before = self.marks.lock().clone();
        let mut next = before.clone();
        change(&mut next);
        if next == before {
            return Ok(());
        }

        self.write(&codec::seal(VERSION, CONTEXT, &next))
            .map_err(|source| {
                let path = self.dir.join(NAME);
                MarksError::Io { path, source }
            })?;
        *self.marks.lock() = next;
        Ok(())
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let next = self.dir.join(NEXT);
        let mut file = File::create(&next)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&next, self.dir.join(NAME))?;
        data_dir::sync_dir(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{CONTEXT, Marks, MarksError, MarksFile, MarksV1, NAME, VERSION_1};
    use ringfort_base::codec;
    use ringfort_base::id::{NodeId, PartitionId};

    #[test]
    fn marks_of_a_release_that_purged_nothing_are_read_and_written_anew() {
        let dir = tempfile::tempdir().unwrap();
        let synced = [(PartitionId(3), 5)].into();
        let missed = [(NodeId(2), [PartitionId(9)].into())].into();
        let before = MarksV1 {
            adopted: 7,
            synced,
            starts: 2,
            missed,
        };
        fs::write(
            dir.path().join(NAME),
            codec::seal(VERSION_1, CONTEXT, &before),
        )
        .unwrap();
        let MarksV1 {
            adopted,
            synced,
            starts,
            missed,
        } = before;
        let expected = Marks {
            adopted,
            synced,
            starts,
            missed,
            ..Marks::default()
        };
        let marks = MarksFile::open(dir.path()).unwrap();
        assert_eq!(marks.read(Marks::clone), expected);
        marks.change(|marks| marks.starts = 3).unwrap();
        assert_eq!(
            MarksFile::open(dir.path()).unwrap().read(Marks::clone),
            Marks {
                starts: 3,
                ..expected
            }
        );
    }

    #[test]
    fn what_was_marked_is_there_after_a_start_and_damage_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let marks = MarksFile::open(dir.path()).unwrap();
        assert_eq!(marks.read(Marks::clone), Marks::default());
        marks.change(|_same| {}).unwrap();
        assert!(!dir.path().join(NAME).exists(), "nothing to write");
        marks
            .change(|marks| {
                marks.adopted = 7;
                marks.synced.insert(PartitionId(3), 5);
                marks.floors.insert(PartitionId(3), 2);
                marks
                    .missed
                    .entry(NodeId(2))
                    .or_default()
                    .insert(PartitionId(9));
            })
            .unwrap();
        let before = marks.read(Marks::clone);
        assert_eq!(
            MarksFile::open(dir.path()).unwrap().read(Marks::clone),
            before
        );
        let path = dir.path().join(NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[2] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(matches!(
            MarksFile::open(dir.path()),
            Err(MarksError::Damaged { .. })
        ));
        let aside = MarksFile::set_aside(dir.path()).unwrap();
        assert_eq!(fs::read(aside).unwrap(), bytes);
        let anew = MarksFile::open(dir.path()).unwrap();
        assert_eq!(anew.read(Marks::clone), Marks::default());
        anew.change(|marks| *marks = before.clone()).unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        MarksFile::carry_over(dir.path(), elsewhere.path()).unwrap();
        assert_eq!(
            MarksFile::open(elsewhere.path())
                .unwrap()
                .read(Marks::clone),
            before
        );
    }
}
