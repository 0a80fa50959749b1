//! The fork file records which buckets' data this node must drop at its next start. It is written
//! when the node switches to another node's Raft log. That happens when the two logs (histories)
//! have diverged, and an operator has chosen the other one in a disaster recovery.
//!
//! The data must be dropped because a bucket id may mean a different bucket in the new history. The
//! file is written before the new history's snapshot is stored, and is removed once the data is
//! dropped.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::snapshot;
use ringfort_base::codec;
use ringfort_store::data_dir;

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"control fork";

/// The content of the fork file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The new history's generation, a number that each disaster recovery increases. If the state
    /// on disk has a lower generation at startup, the node stopped before it had stored the new
    /// snapshot.
    pub generation: u64,
    /// The data of every bucket with this id or a higher id must be dropped.
    pub first_bucket_to_drop: u32,
}

/// Returns the path of the fork file. `control_dir` holds the Raft log and snapshot. The file is
/// outside that directory, because the data must be dropped even if the directory is replaced.
fn path(control_dir: &Path) -> PathBuf {
    control_dir.with_extension("fork")
}

impl Fork {
    /// Reads the fork file next to `control_dir`, if there is one.
    pub fn read(control_dir: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = snapshot::read_bytes(&path(control_dir))? else {
            return Ok(None);
        };

        codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, &bytes)
            .map(Some)
            .map_err(io::Error::other)
    }

    pub(crate) fn write(self, control_dir: &Path) -> io::Result<()> {
        data_dir::write_atomically(
            &path(control_dir),
            &codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, &self),
        )
    }

    /// Removes the file durably. If the file reappeared after a crash, the next start would drop
    /// those bucket ids again, although they now hold data of the new history.
    pub fn remove(control_dir: &Path) -> io::Result<()> {
        std::fs::remove_file(path(control_dir))?;

        match control_dir.parent() {
            Some(parent) => std::fs::File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    }
}
