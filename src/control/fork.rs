//! The fork file records that this node is switching to another history of the control state (the
//! cluster's replicated metadata). That happens when the nodes' Raft logs have diverged, and an
//! operator has chosen another node's log in a recovery.
//!
//! A bucket id may mean a different bucket in the other history, so the node must drop the data of
//! such buckets. The file is written before the other history's snapshot, read at the next start,
//! and removed once the data is dropped.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::snapshot;
use ringfort_base::codec;
use ringfort_store::data_dir;

const VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"control fork";

/// The content of the fork file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The generation of the other history (a number that rises with each recovery). If this node's
    /// control state has a lower generation, the snapshot of the other history has not been stored.
    pub generation: u64,
    /// The data of all buckets from this number on must be dropped.
    pub first_bucket_to_drop: u32,
}

/// Returns the path of the fork file. It is beside the control directory `dir`, because the data
/// must be dropped even if that directory is replaced.
fn path(dir: &Path) -> PathBuf {
    dir.with_extension("fork")
}

impl Fork {
    /// Reads the fork file that belongs to the control directory `dir`, if there is one.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = snapshot::read_bytes(&path(dir))? else {
            return Ok(None);
        };

        codec::unseal(VERSION, CHECKSUM_CONTEXT, &bytes)
            .map(Some)
            .map_err(io::Error::other)
    }

    pub(crate) fn write(self, dir: &Path) -> io::Result<()> {
        data_dir::write_atomically(&path(dir), &codec::seal(VERSION, CHECKSUM_CONTEXT, &self))
    }

    /// Removes the file durably. If it reappeared after a crash, a later start would drop the data
    /// of the new history.
    pub fn remove(dir: &Path) -> io::Result<()> {
        std::fs::remove_file(path(dir))?;

        match dir.parent() {
            Some(parent) => std::fs::File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    }
}
