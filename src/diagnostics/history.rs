//! Saves histories to disk. A *history* is a set of measurements that is held in memory, and saved
//! in the directory `blackbox` to survive a restart. There are three histories:
//! - [`series`]: the metrics for the console's charts.
//! - [`trends`]: the outcomes of requests.
//! - [`availability`]: when all data could be read and written.
//!
//! A history is used only for diagnosis. Its file is therefore not fsynced, and a new history
//! starts if the file is unreadable.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};

use crate::blackbox;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

pub mod availability;
pub mod series;
pub mod trends;

/// A history that can be saved in a [`HistoryFile`].
trait StorableHistory: Default + Send + 'static {
    /// Returns `None` while there is nothing to save.
    fn to_bytes(&self) -> Option<Vec<u8>>;

    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

struct HistoryFile<T> {
    path: PathBuf,
    history: Mutex<T>,
    /// This lock is held during a save, so that saves do not overlap.
    save_lock: Arc<tokio::sync::Mutex<()>>,
}

impl<T: StorableHistory> HistoryFile<T> {
    /// Loads the history from its file. This blocks on disk I/O.
    fn open(data_dir: &Path, file_name: &str) -> Arc<Self> {
        let path = data_dir.join(blackbox::BLACKBOX_DIR).join(file_name);
        let load_result = fs::read(&path)
            .and_then(|bytes| T::from_bytes(&bytes).ok_or(io::ErrorKind::InvalidData.into()));
        let history = match load_result {
            Ok(history) => history,
            Err(error) if error.kind() == io::ErrorKind::NotFound => T::default(),
            Err(error) => {
                tracing::info!(%error, name = file_name, "a history is unreadable, and is reset");
                T::default()
            }
        };

        Arc::new(Self {
            path,
            history: Mutex::new(history),
            save_lock: Arc::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, T> {
        self.history.lock()
    }

    /// Saves the history in a background task, so that the caller can keep recording measurements
    /// while the disk hangs. Does nothing and returns false if the previous save is still running.
    fn spawn_save(self: &Arc<Self>) -> bool {
        let Ok(guard) = Arc::clone(&self.save_lock).try_lock_owned() else {
            return false;
        };

        let this = Arc::clone(self);
        worker::spawn("saving a history", async move {
            this.write().await;
            drop(guard);
        });
        true
    }

    async fn save(self: &Arc<Self>) {
        let _guard = self.save_lock.lock().await;
        Arc::clone(self).write().await;
    }

    async fn write(self: Arc<Self>) {
        let task_description = "saving a history";
        let write_file = move || {
            let Some(bytes) = self.lock().to_bytes() else {
                return Ok(());
            };
            let temp_path = self.path.with_extension("next");
            fs::write(&temp_path, bytes)
                .and_then(|()| fs::rename(temp_path, &self.path))
                .map_err(NodeError::io(task_description))
        };

        if let Err(error) = worker::run_blocking(task_description, write_file).await {
            tracing::debug!(%error, "a history is not saved");
        }
    }
}
