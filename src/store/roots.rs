//! Detects directories that were removed or renamed under a running node. Writes to them would
//! succeed, but the next start would not find them. It also checks the single files that the next
//! start needs.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::index::fjall::CURRENT;
use crate::marks;
use crate::partition::files::Needed;

/// The paths are relative to the data directory. The index is omitted because it may be rebuilt.
const WATCHED: [&str; 3] = ["", JOURNAL, "identity"];
const JOURNAL: &str = "journal";

/// The identities of the watched directories.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roots(Vec<(&'static str, FileId)>);

/// Device and inode number.
type FileId = (u64, u64);

fn file_id(path: &Path) -> io::Result<FileId> {
    std::fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

impl Roots {
    /// Records the watched directories that exist.
    pub fn note(data: &Path) -> Self {
        Self(
            WATCHED
                .into_iter()
                .filter_map(|name| Some((name, file_id(&data.join(name)).ok()?)))
                .collect(),
        )
    }

    /// The first directory that is missing or was replaced. One that cannot be checked counts as
    /// present. A missing journal is left to [`Files`], because a start recovers it like its files.
    pub fn gone(&self, data: &Path) -> Option<PathBuf> {
        for (name, recorded) in &self.0 {
            let path = data.join(name);
            let is_gone = match file_id(&path) {
                Ok(current) => current != *recorded,
                Err(error) => error.kind() == io::ErrorKind::NotFound && *name != JOURNAL,
            };
            if is_gone {
                return Some(path);
            }
        }
        None
    }
}

/// Files that the node replaces in place, and that may not exist yet.
const RENEWED: [&str; 2] = [marks::NAME, CURRENT];

/// A file that the next start will not find.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LostFile {
    Journal(PathBuf),
    Index(PathBuf),
}

/// The identity of each needed file when it was first seen.
#[derive(Debug, Default)]
pub struct Files(BTreeMap<PathBuf, FileId>);

impl Files {
    /// The first needed file that is missing or was replaced. It must be `needed` both before and
    /// after the check, which excludes files that the node removes itself. One that cannot be
    /// checked counts as present.
    pub fn taken(&mut self, needed: impl Fn() -> Needed) -> Option<LostFile> {
        let before = needed();
        self.0
            .retain(|path, _| before.journal.contains(path) || before.index.contains(path));

        let mut journal = before.journal;
        let mut index = before.index;
        journal.retain(|path| self.is_taken(path));
        index.retain(|path| self.is_taken(path));
        if journal.is_empty() && index.is_empty() {
            return None;
        }

        let after = needed();
        if let Some(path) = journal.intersection(&after.journal).next() {
            return Some(LostFile::Journal(path.clone()));
        }
        let path = index.intersection(&after.index).next()?;
        Some(LostFile::Index(path.clone()))
    }

    fn is_taken(&mut self, path: &Path) -> bool {
        let is_renewed = RENEWED.iter().any(|name| path.ends_with(name));
        match file_id(path) {
            Ok(now) => *self.0.entry(path.to_owned()).or_insert(now) != now && !is_renewed,
            Err(error) => {
                error.kind() == io::ErrorKind::NotFound
                    && (!is_renewed || self.0.contains_key(path))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::path::PathBuf;

    use super::{Files, LostFile, Roots};
    use crate::partition::files::Needed;

    #[test]
    fn a_file_that_is_needed_and_taken_away_is_named_and_one_that_is_needed_no_more_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["1", "2", "marks"] {
            std::fs::write(path(name), "x").unwrap();
        }
        let needed = |names: &[&str]| {
            names
                .iter()
                .map(|name| path(name))
                .collect::<std::collections::BTreeSet<PathBuf>>()
        };
        let of = |journal: &[&str], index: &[&str]| Needed {
            journal: needed(journal),
            index: needed(index),
        };
        let mut files = Files::default();
        assert_eq!(files.taken(|| of(&["1", "marks"], &["2"])), None);
        std::fs::remove_file(path("2")).unwrap();
        assert_eq!(
            files.taken(|| of(&["1", "marks"], &["2"])),
            Some(LostFile::Index(path("2")))
        );
        // The node itself removed the file between the two calls.
        let calls = Cell::new(0);
        let purged = || {
            calls.set(calls.get() + 1);
            if calls.get() == 1 {
                of(&["1"], &["2"])
            } else {
                of(&["1"], &[])
            }
        };
        assert_eq!((files.taken(purged), calls.get()), (None, 2));
        // A replaced file counts as taken, unless it is one of `RENEWED`.
        for name in ["1", "marks"] {
            std::fs::write(path("new"), "x").unwrap();
            std::fs::rename(path("new"), path(name)).unwrap();
        }
        assert_eq!(files.taken(|| of(&["marks"], &[])), None);
        assert_eq!(
            files.taken(|| of(&["1", "marks"], &[])),
            None,
            "it was forgotten while it was not needed"
        );
        std::fs::write(path("new"), "x").unwrap();
        std::fs::rename(path("new"), path("1")).unwrap();
        assert_eq!(
            files.taken(|| of(&["1", "marks"], &[])),
            Some(LostFile::Journal(path("1")))
        );
        std::fs::remove_file(path("marks")).unwrap();
        assert_eq!(
            files.taken(|| of(&["marks", "current"], &[])),
            Some(LostFile::Journal(path("marks"))),
            "none was never there"
        );
    }

    #[test]
    fn a_directory_that_is_removed_or_another_one_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        std::fs::create_dir_all(data.join("journal")).unwrap();
        let roots = Roots::note(&data);
        assert_eq!(
            roots.gone(&data),
            None,
            "one that was never there is not missed"
        );
        std::fs::rename(data.join("journal"), dir.path().join("aside")).unwrap();
        assert_eq!(roots.gone(&data), None, "its files are reported");
        std::fs::create_dir(data.join("journal")).unwrap();
        assert_eq!(roots.gone(&data), Some(data.join("journal")), "another one");
        std::fs::remove_dir(data.join("journal")).unwrap();
        std::fs::rename(dir.path().join("aside"), data.join("journal")).unwrap();
        assert_eq!(roots.gone(&data), None, "it was put back");
        std::fs::rename(&data, dir.path().join("old")).unwrap();
        assert_eq!(roots.gone(&data), Some(data));
    }
}
