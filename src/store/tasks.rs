//! Stores the state of per-node tasks (scheduled jobs that every node runs for itself) in the file
//! `tasks` of the data directory.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::codec;
use ringfort_base::shared::Shared;
use ringfort_proto::tasks::state::Tasks;

const FILE_NAME: &str = "tasks";
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"local tasks";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LocalTasks {
    pub tasks: Shared<Tasks>,
    /// The revision of the cluster's task definitions that `tasks` reflects. It is used to ignore
    /// older definitions, which the node's copy of the cluster metadata may hold after startup.
    pub synced_revision: u64,
}

/// Reads the state. Returns the default if the file is missing or unreadable; each task then
/// resumes at its next scheduled time.
pub fn read(dir: &Path) -> LocalTasks {
    let decoded = fs::read(dir.join(FILE_NAME)).and_then(|bytes| {
        codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, &bytes).map_err(io::Error::other)
    });
    decoded.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "the file `tasks` cannot be read; tasks on this machine go on with their next tick");
        }
        LocalTasks::default()
    })
}

/// Replaces the file atomically and durably. Blocks.
pub fn write(dir: &Path, local_tasks: &LocalTasks) -> io::Result<()> {
    data_dir::write_atomically(
        &dir.join(FILE_NAME),
        &codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, local_tasks),
    )
}
