//! Records that this node leaves its history for another, until it has dropped the data of the
//! buckets whose ids mean something else there. The file is written before the other history's
//! snapshot, and read at the next start.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::snapshot;
use ringfort_base::codec;
use ringfort_store::data_dir;

const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"control fork";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The generation of the other history. While the control state has a lower one, its snapshot
    /// was not stored.
    pub generation: u64,
    /// The data of all buckets from this number on must go.
    pub first_bucket: u32,
}

/// Beside the control directory, because the data must go even if that is replaced.
fn path(dir: &Path) -> PathBuf {
    dir.with_extension("fork")
}

impl Fork {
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

    /// Durably, or a later start would drop the data of the new history.
    pub fn remove(dir: &Path) -> io::Result<()> {
        std::fs::remove_file(path(dir))?;
        dir.parent()
            .map_or(Ok(()), |parent| std::fs::File::open(parent)?.sync_all())
    }
}
