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

/// The maximum number of pieces of a request body that one blocking call writes.
const PIECES_PER_WRITE: usize = 16;

/// The result of the last disk check.
#[derive(Debug, Clone, Default)]
pub struct Health {
    pub space: Option<Space>,
    /// Describes a directory of this node that has disappeared. The text is the start of a
    /// sentence.
    pub missing_directory: Option<String>,
    /// A file that has disappeared although the next start needs it.
    pub missing_file: Option<LostFile>,
    /// Free bytes or inodes are below the reserve.
    pub disk_full: bool,
    /// The index is stuck on one step.
    pub index_slow: bool,
    /// The index failed while the disk was full.
    pub index_lacked_room: bool,
}

impl Health {
    /// Whether new writes would be lost at the next start.
    pub fn would_lose_writes(&self) -> bool {
        self.missing_directory.is_some() || matches!(self.missing_file, Some(LostFile::Journal(_)))
    }
}

/// The pieces of a request body. An error ends the stream.
pub type Pieces = mpsc::Receiver<io::Result<Bytes>>;

/// The data disk. The monitor in `diagnostics` measures it twice a second.
pub struct DataDisk {
    dir: PathBuf,
    reserve_bytes: AtomicU64,
    reclaimable_bytes: AtomicU64,
    pub health: RwLock<Health>,
}

impl DataDisk {
    pub fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    pub fn new(dir: PathBuf, reserve_bytes: u64) -> Self {
        Self {
            dir,
            reserve_bytes: AtomicU64::new(reserve_bytes),
            reclaimable_bytes: AtomicU64::new(0),
            health: RwLock::default(),
        }
    }

    /// Refuses new data while free bytes or inodes are below the reserve, or the node's files are
    /// gone.
    pub fn check_space(&self) -> Result<(), NodeError> {
        let health = self.health();
        if health.would_lose_writes() {
            return Err(NodeError::FilesGone);
        }

        let Health {
            space, disk_full, ..
        } = health;
        if let Some(left) = space.and_then(|space| space.free_inodes_if_short()) {
            return Err(NodeError::NoFiles { left });
        }
        if disk_full {
            return Err(NodeError::DiskFull {
                reserve_mib: self.reserve_bytes() / (1024 * 1024),
            });
        }
        Ok(())
    }

    pub fn health(&self) -> Health {
        self.health.read().clone()
    }

    /// Free bytes below which writes are refused.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    /// Takes effect at the next disk check, within half a second.
    pub fn set_reserve(&self, bytes: u64) {
        self.reserve_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The size of the backups in the default backup directory. They are deleted when writes need
    /// their space.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.reclaimable_bytes.load(Ordering::Relaxed)
    }

    pub fn set_reclaimable(&self, bytes: u64) {
        self.reclaimable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Creates a temporary file, which disappears when it is closed. Blocks.
    pub fn unnamed_file(&self) -> std::io::Result<File> {
        data_dir::anonymous_file(&self.dir)
    }

    /// Writes a body to an unnamed file, which disappears when it is closed.
    pub async fn spool_to_file(&self, mut body: Pieces) -> Result<File, NodeError> {
        let task_name = "keeping the upload";

        let dir = self.dir.clone();
        let mut file = worker::block_io(task_name, move || data_dir::anonymous_file(&dir)).await?;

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
            let write_result = worker::block_io(task_name, move || {
                pieces.iter().try_for_each(|piece| file.write_all(piece))?;
                Ok(file)
            });
            file = write_result.await?;
        }

        Ok(file)
    }

    /// Free and total space at the last measurement.
    pub fn space(&self) -> Option<Space> {
        self.health.read().space
    }
}
