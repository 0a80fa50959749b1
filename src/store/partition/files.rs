//! Lists the files that a store needs at its next open. [`crate::roots::Files`] reports any that
//! are removed while the node runs.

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
    /// The journal's files. Losing one may lose recent and future writes.
    pub journal: BTreeSet<PathBuf>,
    /// The index's files. Losing one loses older writes.
    pub index: BTreeSet<PathBuf>,
}

impl<D: Disk, I: Index> Store<D, I> {
    /// The files that the next open needs. If a file is missing and a later call still lists it,
    /// something other than the store removed it.
    pub fn needed_files(&self, journal_dir: &Path) -> NeededFiles {
        let segments = self
            .journal()
            .needed_segments()
            .segments()
            .map(format::segment_name);
        let fixed_names = [superblock::FILE_NAME, marks::FILE_NAME].map(str::to_owned);
        let journal = fixed_names
            .into_iter()
            .chain(segments)
            .map(|name| journal_dir.join(name))
            .collect();
        NeededFiles {
            journal,
            index: self.shared.index.files().into_iter().collect(),
        }
    }

    /// While this flag is set, the store refuses writes from clients and other nodes, because the
    /// next start would not find those writes.
    pub fn set_files_missing(&self, are_files_missing: bool) {
        self.shared
            .are_files_missing
            .store(are_files_missing, Ordering::Relaxed);
    }
}
