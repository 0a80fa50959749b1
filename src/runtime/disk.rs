//! The disk of the data directory: whether it has room for new data, and temporary files for
//! uploads.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::mpsc;

use crate::error::NodeError;
use crate::worker;
use ringfort_store::data_dir;
use ringfort_store::roots::LostFile;
use ringfort_store::space::Space;

/// The most pieces of a body that one blocking call writes.
const PIECES_PER_WRITE: usize = 16;

/// The result of the last disk check.
#[derive(Debug, Clone, Default)]
pub struct Health {
    pub space: Option<Space>,
    /// A directory of this node that has disappeared, worded as the start of a sentence.
    pub gone: Option<String>,
    /// A single file that the next start needs and will not find.
    pub taken: Option<LostFile>,
    /// Free bytes or inodes are below the reserve.
    pub disk_full: bool,
    /// The index is stuck on one step.
    pub index_slow: bool,
    /// The index failed while the disk was full.
    pub index_lacked_room: bool,
}

impl Health {
    /// Whether new writes would be lost at the next start.
    pub fn keeps_nothing(&self) -> bool {
        self.gone.is_some() || matches!(self.taken, Some(LostFile::Journal(_)))
    }
}

/// The pieces of a body; an error ends it.
pub type Pieces = mpsc::Receiver<io::Result<Bytes>>;

/// The data disk. The monitor in `diagnostics` measures it twice a second.
pub struct DataDisk {
    dir: PathBuf,
    reserve: AtomicU64,
    reclaimable: AtomicU64,
    pub health: RwLock<Health>,
}

impl DataDisk {
    pub fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    pub fn new(dir: PathBuf, reserve: u64) -> Self {
        Self {
            dir,
            reserve: AtomicU64::new(reserve),
            reclaimable: AtomicU64::new(0),
            health: RwLock::default(),
        }
    }

    /// Refuses new data while free bytes or inodes are below the reserve, or the node's files are
    /// gone.
    pub fn check_space(&self) -> Result<(), NodeError> {
        let health = self.health();
        if health.keeps_nothing() {
            return Err(NodeError::FilesGone);
        }

        let Health {
            space, disk_full, ..
        } = health;
        if let Some(left) = space.and_then(|space| space.short_of_files()) {
            return Err(NodeError::NoFiles { left });
        }
        if disk_full {
            return Err(NodeError::DiskFull {
                reserve_mib: self.reserve() / (1024 * 1024),
            });
        }
        Ok(())
    }

    pub fn health(&self) -> Health {
        self.health.read().clone()
    }

    /// Free bytes below which writes are refused.
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    /// Takes effect at the next disk check, within half a second.
    pub fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    /// The size of the default backups, which are deleted when writes need their space.
    pub fn reclaimable(&self) -> u64 {
        self.reclaimable.load(Ordering::Relaxed)
    }

    pub fn set_reclaimable(&self, bytes: u64) {
        self.reclaimable.store(bytes, Ordering::Relaxed);
    }

    /// Creates a temporary file, which disappears when it is closed. It blocks.
    pub fn unnamed_file(&self) -> std::io::Result<File> {
        data_dir::unnamed(&self.dir)
    }

    /// Writes a body to an unnamed file, which disappears when it is closed.
    pub async fn spool_to_file(&self, mut body: Pieces) -> Result<File, NodeError> {
        let doing = "keeping the upload";

        let dir = self.dir.clone();
        let mut file = worker::block_io(doing, move || data_dir::unnamed(&dir)).await?;

        while let Some(piece) = body.recv().await {
            let upload_error = |error| {
                NodeError::Unsuitable(format!("the upload broke off: {error}; nothing was stored"))
            };
            let mut pieces = vec![piece.map_err(upload_error)?];
            while pieces.len() < PIECES_PER_WRITE
                && let Ok(piece) = body.try_recv()
            {
                pieces.push(piece.map_err(upload_error)?);
            }

            self.check_space()?;
            let written = worker::block_io(doing, move || {
                pieces.iter().try_for_each(|piece| file.write_all(piece))?;
                Ok(file)
            });
            file = written.await?;
        }

        Ok(file)
    }

    /// Free and total space at the last measurement.
    pub fn space(&self) -> Option<Space> {
        self.health.read().space
    }
}
