//! Detects directories that were removed or renamed while the node runs. Writes to their open files
//! would still succeed, but the next startup would not find the data. This module also detects the
//! loss of individual files that the next startup needs.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::index::fjall::CURRENT_FILE;
use crate::marks;
use crate::partition::files::NeededFiles;

/// The directories that are checked for loss, relative to the data directory. The directory `index`
/// is not watched, because it may be rebuilt.
const WATCHED_DIRS: [&str; 3] = ["", JOURNAL_DIR, "identity"];
const JOURNAL_DIR: &str = "journal";

/// The name, device and inode number of each watched directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchedDirs(Vec<(&'static str, FileId)>);

/// Device and inode number.
type FileId = (u64, u64);

fn file_id(path: &Path) -> io::Result<FileId> {
    std::fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

impl WatchedDirs {
    /// Records the watched directories that exist.
    pub fn record(data_dir: &Path) -> Self {
        Self(
            WATCHED_DIRS
                .into_iter()
                .filter_map(|name| Some((name, file_id(&data_dir.join(name)).ok()?)))
                .collect(),
        )
    }

    /// The first watched directory that is missing or was replaced. A directory that cannot be
    /// checked counts as present.
    ///
    /// The journal (write-ahead log) directory is reported only if it was replaced. If it is
    /// missing, [`WatchedFiles`] reports its files instead, because startup treats a missing
    /// journal directory like missing journal files.
    pub fn first_lost(&self, data_dir: &Path) -> Option<PathBuf> {
        for (name, recorded_id) in &self.0 {
            let path = data_dir.join(name);
            let is_lost = match file_id(&path) {
                Ok(current_id) => current_id != *recorded_id,
                Err(error) => error.kind() == io::ErrorKind::NotFound && *name != JOURNAL_DIR,
            };
            if is_lost {
                return Some(path);
            }
        }
        None
    }
}

/// Files that the node itself replaces, so a changed inode is normal. A new node may not have
/// created them yet, so they count as lost only if they were seen before.
const REPLACEABLE_FILES: [&str; 2] = [marks::FILE_NAME, CURRENT_FILE];

/// A file that the next startup needs, but that was removed or replaced while the node runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LostFile {
    Journal(PathBuf),
    Index(PathBuf),
}

/// The device and inode number that each needed file had when it was first seen.
#[derive(Debug, Default)]
pub struct WatchedFiles(BTreeMap<PathBuf, FileId>);

impl WatchedFiles {
    /// The first needed file that is missing or was replaced. A file that cannot be checked counts
    /// as present.
    ///
    /// A file is reported only if `list_needed` lists it both before and after the check. This
    /// excludes files that the node itself removes in the meantime.
    pub fn first_lost(&mut self, list_needed: impl Fn() -> NeededFiles) -> Option<LostFile> {
        let needed_before = list_needed();
        self.0.retain(|path, _| {
            needed_before.journal.contains(path) || needed_before.index.contains(path)
        });

        let mut lost_journal_files = needed_before.journal;
        let mut lost_index_files = needed_before.index;
        lost_journal_files.retain(|path| self.is_missing_or_replaced(path));
        lost_index_files.retain(|path| self.is_missing_or_replaced(path));
        if lost_journal_files.is_empty() && lost_index_files.is_empty() {
            return None;
        }

        let needed_after = list_needed();
        if let Some(path) = lost_journal_files
            .intersection(&needed_after.journal)
            .next()
        {
            return Some(LostFile::Journal(path.clone()));
        }
        let path = lost_index_files.intersection(&needed_after.index).next()?;
        Some(LostFile::Index(path.clone()))
    }

    fn is_missing_or_replaced(&mut self, path: &Path) -> bool {
        let is_replaceable = REPLACEABLE_FILES.iter().any(|name| path.ends_with(name));
        match file_id(path) {
            Ok(current_id) => {
                *self.0.entry(path.to_owned()).or_insert(current_id) != current_id
                    && !is_replaceable
            }
            Err(error) => {
                error.kind() == io::ErrorKind::NotFound
                    && (!is_replaceable || self.0.contains_key(path))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::path::PathBuf;

    use super::{LostFile, WatchedDirs, WatchedFiles};
    use crate::partition::files::NeededFiles;

    #[test]
    fn a_lost_file_is_reported_only_while_it_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["1", "2", "marks"] {
            std::fs::write(path(name), "x").unwrap();
        }
        let paths = |names: &[&str]| {
            names
                .iter()
                .map(|name| path(name))
                .collect::<std::collections::BTreeSet<PathBuf>>()
        };
        let needed = |journal: &[&str], index: &[&str]| NeededFiles {
            journal: paths(journal),
            index: paths(index),
        };
        let mut files = WatchedFiles::default();
        assert_eq!(files.first_lost(|| needed(&["1", "marks"], &["2"])), None);
        std::fs::remove_file(path("2")).unwrap();
        assert_eq!(
            files.first_lost(|| needed(&["1", "marks"], &["2"])),
            Some(LostFile::Index(path("2")))
        );
        // Simulate that the node itself removes the file between the two calls of `list_needed`.
        let call_count = Cell::new(0);
        let needed_only_at_first_call = || {
            call_count.set(call_count.get() + 1);
            if call_count.get() == 1 {
                needed(&["1"], &["2"])
            } else {
                needed(&["1"], &[])
            }
        };
        assert_eq!(
            (
                files.first_lost(needed_only_at_first_call),
                call_count.get()
            ),
            (None, 2)
        );
        // A replaced file counts as lost, unless it is one of `REPLACEABLE_FILES`.
        for name in ["1", "marks"] {
            std::fs::write(path("new"), "x").unwrap();
            std::fs::rename(path("new"), path(name)).unwrap();
        }
        assert_eq!(files.first_lost(|| needed(&["marks"], &[])), None);
        assert_eq!(
            files.first_lost(|| needed(&["1", "marks"], &[])),
            None,
            "it was forgotten while it was not needed"
        );
        std::fs::write(path("new"), "x").unwrap();
        std::fs::rename(path("new"), path("1")).unwrap();
        assert_eq!(
            files.first_lost(|| needed(&["1", "marks"], &[])),
            Some(LostFile::Journal(path("1")))
        );
        std::fs::remove_file(path("marks")).unwrap();
        assert_eq!(
            files.first_lost(|| needed(&["marks", "current"], &[])),
            Some(LostFile::Journal(path("marks"))),
            "none was never there"
        );
    }

    #[test]
    fn a_removed_or_replaced_directory_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        std::fs::create_dir_all(data_dir.join("journal")).unwrap();
        let watched_dirs = WatchedDirs::record(&data_dir);
        assert_eq!(
            watched_dirs.first_lost(&data_dir),
            None,
            "one that was never there is not missed"
        );
        std::fs::rename(data_dir.join("journal"), dir.path().join("aside")).unwrap();
        assert_eq!(
            watched_dirs.first_lost(&data_dir),
            None,
            "its files are reported"
        );
        std::fs::create_dir(data_dir.join("journal")).unwrap();
        assert_eq!(
            watched_dirs.first_lost(&data_dir),
            Some(data_dir.join("journal")),
            "another one"
        );
        std::fs::remove_dir(data_dir.join("journal")).unwrap();
        std::fs::rename(dir.path().join("aside"), data_dir.join("journal")).unwrap();
        assert_eq!(watched_dirs.first_lost(&data_dir), None, "it was put back");
        std::fs::rename(&data_dir, dir.path().join("old")).unwrap();
        assert_eq!(watched_dirs.first_lost(&data_dir), Some(data_dir));
    }
}
