//! The disk of the data directory: whether it has room for new data, and temporary files for uploads.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::diagnostics::health::Health;
use crate::error::NodeError;
use crate::kv::import;
use crate::worker;
use ringfort_store::data_dir;

/// Pieces of a body that are written together.
const PIECES_AT_ONCE: usize = 16;

/// The data disk. [`crate::diagnostics::health`] measures it twice a second.
pub struct DataDisk {
    dir: PathBuf,
    reserve: AtomicU64,
    pub(crate) health: RwLock<Health>,
}

impl DataDisk {
    pub(crate) fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    pub(crate) fn new(dir: PathBuf, reserve: u64) -> Self {
        Self { dir, reserve: AtomicU64::new(reserve), health: RwLock::default() }
    }

    /// Refuses new data while free space is below the reserve.
    ///
    /// # Errors
    /// [`NodeError::DiskFull`], [`NodeError::NoFiles`], [`NodeError::FilesGone`].
    pub(crate) fn check_space(&self) -> Result<(), NodeError> {
        let health = self.health();
        if health.keeps_nothing() {
            return Err(NodeError::FilesGone);
        }
        let Health { space, disk_full, .. } = health;
        if let Some(left) = space.and_then(|space| space.short_of_files()) {
            return Err(NodeError::NoFiles { left });
        }
        if disk_full {
            return Err(NodeError::DiskFull { reserve_mib: self.reserve() / (1024 * 1024) });
        }
        Ok(())
    }

    pub(crate) fn health(&self) -> Health {
        self.health.read().clone()
    }

    /// Free bytes below which writes are refused.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        self.reserve.load(Ordering::Relaxed)
    }

    /// Changes them; the next look at the disk, half a second later at most, goes by them.
    pub fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    /// Creates a temporary file, which disappears when it is closed. It blocks.
    pub(crate) fn unnamed_file(&self) -> std::io::Result<File> {
        data_dir::unnamed(&self.dir)
    }

    /// Keeps a body in a file without a name, which is gone with the last who has it open.
    pub(crate) async fn take_in(&self, mut body: import::Pieces) -> Result<File, NodeError> {
        let failed = |source| NodeError::Io { doing: "keeping the upload", source };
        let dir = self.dir.clone();
        let mut file = worker::block("keeping the upload", move || data_dir::unnamed(&dir).map_err(failed)).await?;
        while let Some(piece) = body.recv().await {
            let broke = |error| NodeError::Unsuitable(format!("the upload broke off: {error}; nothing was stored"));
            let mut pieces = vec![piece.map_err(broke)?];
            while pieces.len() < PIECES_AT_ONCE
                && let Ok(piece) = body.try_recv()
            {
                pieces.push(piece.map_err(broke)?);
            }
            self.check_space()?;
            let written = worker::block("keeping the upload", move || {
                pieces.iter().try_for_each(|piece| file.write_all(piece)).map_err(failed)?;
                Ok(file)
            });
            file = written.await?;
        }
        Ok(file)
    }
}
