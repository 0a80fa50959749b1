//! Tracks whether the data directory's disk has room for new data, and creates temporary files for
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
use ringfort_store::identity::IdentityError;
use ringfort_store::roots::LostFile;
use ringfort_store::space::Space;

/// The maximum number of chunks of a request body that one blocking call writes.
const CHUNKS_PER_WRITE: usize = 16;

/// The result of the last disk check.
#[derive(Debug, Clone, Default)]
pub struct DiskHealth {
    pub space: Option<Space>,
    /// The path of one of this node's directories, if that directory has disappeared.
    pub missing_directory: Option<String>,
    /// A file that has disappeared although the next start needs it.
    pub missing_file: Option<LostFile>,
    /// Whether free bytes or inodes are below the reserve that the node keeps free.
    pub is_full: bool,
    /// Whether the storage index (the LSM tree) has been busy with one operation for too long.
    pub is_index_stalled: bool,
    /// Whether the storage index failed while the disk was full.
    pub index_failed_while_full: bool,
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

    /// Runs blocking work on the files in `identity/`.
    pub async fn with_identity_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&std::path::Path) -> Result<T, IdentityError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let dir = self.dir.join("identity");
        worker::run_blocking_io("using the files in identity/", move || {
            work(&dir).map_err(io::Error::other)
        })
        .await
    }

    pub fn new(dir: PathBuf, reserve_bytes: u64) -> Self {
        Self {
            dir,
            reserve_bytes: AtomicU64::new(reserve_bytes),
            reclaimable_bytes: AtomicU64::new(0),
            health: RwLock::default(),
        }
    }

    /// Fails if new data must be refused: free bytes or inodes are below the reserve, or a
    /// directory or journal file of this node has disappeared.
    pub fn check_accepts_writes(&self) -> Result<(), NodeError> {
        let health = self.health();
        if health.would_lose_writes() {
            return Err(NodeError::FilesGone);
        }

        let DiskHealth { space, is_full, .. } = health;
        if let Some(free_inodes) = space.and_then(|space| space.free_inodes_if_low()) {
            return Err(NodeError::OutOfInodes { left: free_inodes });
        }
        if is_full {
            return Err(NodeError::DiskFull {
                reserve_mib: self.reserve_bytes() / (1024 * 1024),
            });
        }
        Ok(())
    }

    pub fn health(&self) -> DiskHealth {
        self.health.read().clone()
    }

    /// The disk reserve. Writes are refused when fewer bytes than this are free.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    /// Sets the disk reserve. It takes effect at the next disk check, within half a second.
    pub fn set_reserve_bytes(&self, bytes: u64) {
        self.reserve_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The size of the backups in the default backup directory. This space is reclaimable, because
    /// those backups are deleted when writes need it.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.reclaimable_bytes.load(Ordering::Relaxed)
    }

    pub fn set_reclaimable_bytes(&self, bytes: u64) {
        self.reclaimable_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Creates a temporary file, which disappears when it is closed. Does blocking I/O.
    pub fn create_temp_file(&self) -> std::io::Result<File> {
        data_dir::anonymous_file(&self.dir)
    }

    /// Writes a request body to a temporary file, which disappears when it is closed.
    pub async fn spool_to_file(&self, mut body: BodyChunks) -> Result<File, NodeError> {
        let task_name = "keeping the upload";

        let dir = self.dir.clone();
        let mut file =
            worker::run_blocking_io(task_name, move || data_dir::anonymous_file(&dir)).await?;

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

            self.check_accepts_writes()?;
            let write_chunks = worker::run_blocking_io(task_name, move || {
                chunks.iter().try_for_each(|chunk| file.write_all(chunk))?;
                Ok(file)
            });
            file = write_chunks.await?;
        }

        Ok(file)
    }

    /// Free and total space at the last measurement.
    pub fn space(&self) -> Option<Space> {
        self.health.read().space
    }
}
