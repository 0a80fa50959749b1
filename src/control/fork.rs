//! The fork file records that this node is switching to another history of the control state. The
//! file remains until the node has dropped the data of the buckets whose ids have a different
//! meaning in that history. It is written before the other history's snapshot, and read at the next
//! start.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::snapshot;
use ringfort_base::codec;
use ringfort_store::data_dir;

const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"control fork";

/// The content of the fork file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The generation of the other history. If the control state has a lower generation, the
    /// snapshot of the other history has not been stored.
    pub generation: u64,
    /// The data of all buckets from this number on must be dropped.
    pub first_bucket: u32,
}

/// The file is beside the control directory, because the data must be dropped even if that
/// directory is replaced.
fn path(dir: &Path) -> PathBuf {
    dir.with_extension("fork")
}

impl Fork {
    /// Reads the fork file that belongs to the control directory `dir`, if there is one.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        let Some(bytes) = snapshot::read_bytes(&path(dir))? else {
            return Ok(None);
        };

        codec::unseal(VERSION, CONTEXT, &bytes)
            .map(Some)
            .map_err(io::Error::other)
    }

    pub(crate) fn write(self, dir: &Path) -> io::Result<()> {
        data_dir::write_whole(&path(dir), &codec::seal(VERSION, CONTEXT, &self))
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
