//! Lists the files that a store needs in order to reopen. [`crate::roots::WatchedFiles`] uses the
//! list to report files that are removed while the node runs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use crate::disk::Disk;
use crate::index::Index;
use crate::journal::{format, superblock};
use crate::marks;
use crate::partition::Store;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NeededFiles {
    /// The files of the journal (write-ahead log). If one is missing, a restart may lose recent
    /// writes, and also those made after the file disappeared.
    pub journal: BTreeSet<PathBuf>,
    /// The files of the index (the LSM tree that stores the objects). Losing one loses older
    /// writes.
    pub index: BTreeSet<PathBuf>,
}

impl<D: Disk, I: Index> Store<D, I> {
    /// The files that the store needs in order to reopen. The store may remove a file right after
    /// this call. So a missing file counts as lost only if a second call still lists it.
    pub fn needed_files(&self, journal_dir: &Path) -> NeededFiles {
        let segment_names = self
            .journal()
            .needed_segments()
            .segments()
            .map(format::segment_name);
        let fixed_names = [superblock::FILE_NAME, marks::FILE_NAME].map(str::to_owned);
        let journal = fixed_names
            .into_iter()
            .chain(segment_names)
            .map(|name| journal_dir.join(name))
            .collect();
        NeededFiles {
            journal,
            index: self.shared.index.files().into_iter().collect(),
        }
    }

    /// While this flag is set, the store refuses writes from clients and other nodes, because a
    /// restart would lose them.
    pub fn set_files_missing(&self, are_files_missing: bool) {
        self.shared
            .are_files_missing
            .store(are_files_missing, Ordering::Relaxed);
    }
}
