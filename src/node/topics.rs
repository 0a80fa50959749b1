//! Makes the keys of appended values.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::cluster::view::draw;
use crate::error::NodeError;
use crate::worker;
use ringfort_base::time;
use ringfort_proto::watch::topic::Sequence;
use ringfort_store::appended;

/// So far ahead is the time on disk. A busy node writes it once in this time, and a restart takes about as long.
const AHEAD_MS: u64 = 1000;

pub struct Topics {
    dir: PathBuf,
    sequence: tokio::sync::Mutex<Sequence>,
    /// What the file says. It is locked while the file is written, also if the request is dropped meanwhile.
    until_ms: Arc<Mutex<u64>>,
}

impl Topics {
    pub(crate) fn open(dir: PathBuf) -> Self {
        let until_ms = appended::read(&dir);
        Self { dir, sequence: Sequence::from(until_ms).into(), until_ms: Arc::new(until_ms.into()) }
    }

    /// A key that sorts behind all that this node has made before.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn next_name(&self) -> Result<String, NodeError> {
        let mut sequence = self.sequence.lock().await;
        let (name, ms) = sequence.next(time::wall_ms(), draw());
        if self.until_ms.try_lock().is_none_or(|until_ms| ms >= *until_ms) {
            let (dir, until_ms) = (self.dir.clone(), Arc::clone(&self.until_ms));
            let write = move || {
                let mut until_ms = until_ms.lock();
                let next_ms = (ms + AHEAD_MS).max(*until_ms);
                appended::write(&dir, next_ms)
                    .map_err(|source| NodeError::Io { doing: "writing the file `appended`", source })?;
                *until_ms = next_ms;
                Ok(())
            };
            worker::block("append", write).await?;
        }
        Ok(name)
    }
}
