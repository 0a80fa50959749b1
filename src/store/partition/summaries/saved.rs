//! Saves and loads the partition summaries: each partition's totals and Merkle trees. They are in
//! the file `summaries`, in the directory of the index (the LSM tree that stores the objects).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::scrub::{PartitionScan, ScrubPass};
use crate::data_dir;
use crate::index::IndexError;
use crate::index::fjall::from_io;
use ringfort_base::codec;
use ringfort_base::id::PartitionId;
use ringfort_proto::cluster::summary::PartitionSummary;

const FILE_NAME: &str = "summaries";
/// The format version of this file, and of the rows of the due index (the index of tombstones and
/// expiring objects). If the file has any other version, both are rebuilt.
const VERSION: u8 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct SavedSummaries<'a> {
    /// The first journal group (batch of write-ahead log records) that is not reflected in the
    /// summaries.
    pub next_journal_group: u64,
    /// The sequence number of the index's newest change when the file was saved. See
    /// [`crate::index::Index::last_seqno`].
    pub last_change_sequence: Option<u64>,
    /// The reclaimable bytes in the main index.
    pub main_index_garbage_bytes: u64,
    /// The reclaimable bytes in the due index, or `None` if there is no due index.
    pub due_index_garbage_bytes: Option<u64>,
    /// The encoded due index changes that may not be in that index's tables yet.
    pub unflushed_due_index_changes: codec::Blob,
    /// The progress of the scrub (the background integrity check) over all partitions.
    pub scrub_pass: ScrubPass,
    /// The scrub's progress in its current partition.
    pub scrub_scan: Option<PartitionScan>,
    pub summaries: Cow<'a, BTreeMap<PartitionId, PartitionSummary>>,
}

impl SavedSummaries<'_> {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(VERSION, FILE_NAME.as_bytes(), self)
    }
}

pub(super) struct SummaryFile {
    /// The path and an open handle of the file's directory, or `None` if nothing is saved to disk.
    /// The handle stays open so that the directory can be synced after a file removal, even if the
    /// process has run out of file descriptors.
    dir: Option<(PathBuf, fs::File)>,
}

impl SummaryFile {
    pub fn new(dir: Option<&Path>) -> Result<Self, IndexError> {
        let dir =
            dir.map(|path| fs::File::open(path).map(|dir_handle| (path.to_owned(), dir_handle)));
        Ok(Self {
            dir: dir.transpose().map_err(|error| from_io(&error))?,
        })
    }

    /// Returns `None` if the file is missing or unreadable. The summaries must then be rebuilt.
    pub fn read(&self) -> Option<SavedSummaries<'static>> {
        let decode = |bytes: Vec<u8>| {
            codec::decode_checked(VERSION, FILE_NAME.as_bytes(), &bytes).map_err(io::Error::other)
        };
        match fs::read(self.dir.as_ref()?.0.join(FILE_NAME)).and_then(decode) {
            Ok(saved) => Some(saved),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, "the saved Merkle trees cannot be read; they are rebuilt");
                None
            }
        }
    }

    /// Replaces the file durably. If that fails, removes the outdated file.
    pub fn write(&self, bytes: &[u8]) -> Result<(), IndexError> {
        let Some((dir, _)) = &self.dir else {
            return Ok(());
        };
        data_dir::write_atomically(&dir.join(FILE_NAME), bytes).or_else(|error| {
            tracing::warn!(%error, "the Merkle trees cannot be saved; a restart would rebuild them");
            self.remove()
        })
    }

    pub fn remove(&self) -> Result<(), IndexError> {
        let Some((dir, dir_handle)) = &self.dir else {
            return Ok(());
        };
        match fs::remove_file(dir.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            remove_result => remove_result
                .and_then(|()| dir_handle.sync_all())
                .map_err(|error| from_io(&error)),
        }
    }
}
