//! Stores the state of the tasks that run on each node, in the file `tasks` of the data directory.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::codec;
use ringfort_base::shared::Shared;
use ringfort_proto::tasks::state::Tasks;

const NAME: &str = "tasks";
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"local tasks";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LocalTasks {
    pub tasks: Shared<Tasks>,
    /// The revision of the cluster's tasks that the local tasks follow. After a start, the control
    /// state may be older for a moment.
    pub followed: u64,
}

/// Without a readable file, the tasks go on with their next tick.
pub fn read(dir: &Path) -> LocalTasks {
    let read = fs::read(dir.join(NAME))
        .and_then(|bytes| codec::unseal(VERSION, CONTEXT, &bytes).map_err(io::Error::other));
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "the file `tasks` cannot be read; tasks on this machine go on with their next tick");
        }
        LocalTasks::default()
    })
}

/// Replaces the file atomically and durably. Blocks.
pub fn write(dir: &Path, local: &LocalTasks) -> io::Result<()> {
    data_dir::write_whole(&dir.join(NAME), &codec::seal(VERSION, CONTEXT, local))
}
