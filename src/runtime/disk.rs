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

/// The maximum number of chunks of a request body that one blocking call writes.
const CHUNKS_PER_WRITE: usize = 16;

/// The result of the last disk check.
#[derive(Debug, Clone, Default)]
pub struct DiskHealth {
    pub space: Option<Space>,
    /// Describes a directory of this node that has disappeared. The text is the start of a
    /// sentence.
    pub missing_directory: Option<String>,
    /// A file that has disappeared although the next start needs it.
    pub missing_file: Option<LostFile>,
    /// Whether free bytes or inodes are below the reserve that the node keeps free.
    pub disk_full: bool,
    /// Whether the storage index (the LSM tree) has been stuck on one operation for too long.
    pub is_index_stuck: bool,
    /// Whether the storage index failed while the disk was full.
    pub index_lacked_room: bool,
}

impl DiskHealth {
    /// Whether new writes would be lost at the next start.
    pub fn would_lose_writes(&self) -> bool {
        self.missing_directory.is_some() || matches!(self.missing_file, Some(LostFile::Journal(_)))
    }
}

/// The chunks of a request body. An error ends the stream.
pub type BodyChunks = mpsc::Receiver<io::Result<Bytes>>;

/// The data disk. The monitor in `diagnostics` measures it twice a second.
pub struct DataDisk {
    dir: PathBuf,
    reserve_bytes: AtomicU64,
    reclaimable_bytes: AtomicU64,
    pub health: RwLock<DiskHealth>,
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

        let DiskHealth {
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

    pub fn health(&self) -> DiskHealth {
        self.health.read().clone()
    }

    /// Free bytes below which writes are refused.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    /// Sets the free bytes below which writes are refused. It takes effect at the next disk check,
    /// within half a second.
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
    pub async fn spool_to_file(&self, mut body: BodyChunks) -> Result<File, NodeError> {
        let task_name = "keeping the upload";

        let dir = self.dir.clone();
        let mut file = worker::block_io(task_name, move || data_dir::anonymous_file(&dir)).await?;

        while let Some(chunk) = body.recv().await {
            let upload_error = |error| {
                NodeError::Unprocessable(format!(
                    "the upload broke off: {error}; nothing was stored"
                ))
            };
            let mut chunks = vec![chunk.map_err(upload_error)?];
            while chunks.len() < CHUNKS_PER_WRITE
                && let Ok(chunk) = body.try_recv()
            {
                chunks.push(chunk.map_err(upload_error)?);
            }

            self.check_space()?;
            let write_result = worker::block_io(task_name, move || {
                chunks.iter().try_for_each(|chunk| file.write_all(chunk))?;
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
