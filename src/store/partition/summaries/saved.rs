//! Reads and writes the file `summaries` in the directory of the index.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::scrub::{Pass, Scan};
use crate::data_dir;
use crate::index::IndexError;
use crate::index::fjall::from_io;
use ringfort_base::codec;
use ringfort_base::id::PartitionId;
use ringfort_proto::cluster::summary::Summary;

const NAME: &str = "summaries";
/// The format version, which also covers the rows of the due index. Any other version causes a
/// rebuild.
const VERSION: u8 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Saved<'a> {
    /// The first journal group that the summaries do not include.
    pub next_group: u64,
    /// [`crate::index::Index::last_change`].
    pub last_change: Option<u64>,
    pub garbage_bytes: u64,
    /// `None` if there is no due index.
    pub due_garbage_bytes: Option<u64>,
    pub due_unflushed: codec::Blob,
    pub pass: Pass,
    pub scan: Option<Scan>,
    pub summaries: Cow<'a, BTreeMap<PartitionId, Summary>>,
}

impl Saved<'_> {
    pub fn encode(&self) -> Vec<u8> {
        codec::seal(VERSION, NAME.as_bytes(), self)
    }
}

pub(super) struct SummaryFile {
    /// The directory stays open, so that an outdated file can be removed durably while the process
    /// has no descriptor left.
    dir: Option<(PathBuf, fs::File)>,
}

impl SummaryFile {
    pub fn new(dir: Option<&Path>) -> Result<Self, IndexError> {
        let dir = dir.map(|path| fs::File::open(path).map(|handle| (path.to_owned(), handle)));
        Ok(Self {
            dir: dir.transpose().map_err(|error| from_io(&error))?,
        })
    }

    /// `None` if the summaries must be rebuilt.
    pub fn read(&self) -> Option<Saved<'static>> {
        let decode = |bytes: Vec<u8>| {
            codec::unseal(VERSION, NAME.as_bytes(), &bytes).map_err(io::Error::other)
        };
        match fs::read(self.dir.as_ref()?.0.join(NAME)).and_then(decode) {
            Ok(saved) => Some(saved),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, "the saved Merkle trees cannot be read; they are rebuilt");
                None
            }
        }
    }

    /// Replaces the file durably, or else removes it.
    pub fn write(&self, bytes: &[u8]) -> Result<(), IndexError> {
        let Some((dir, _)) = &self.dir else {
            return Ok(());
        };
        data_dir::write_whole(&dir.join(NAME), bytes).or_else(|error| {
            tracing::warn!(%error, "the Merkle trees cannot be saved; a restart would rebuild them");
            self.remove()
        })
    }

    pub fn remove(&self) -> Result<(), IndexError> {
        let Some((dir, handle)) = &self.dir else {
            return Ok(());
        };
        match fs::remove_file(dir.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed
                .and_then(|()| handle.sync_all())
                .map_err(|error| from_io(&error)),
        }
    }
}
