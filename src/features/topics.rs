//! Makes the keys of appended values.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use ringfort_proto::watch::topic::{STEP_BACK_MS_MAX, Sequence};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::appended;

/// How far the time on disk is ahead of the keys. A busy node writes it once per this interval, and
/// a restart takes about as long.
const AHEAD_MS: u64 = 1000;

pub struct Topics {
    cluster: Arc<Cluster>,
    dir: PathBuf,
    sequence: tokio::sync::Mutex<Sequence>,
    /// The time in the file. It stays locked while the file is written, even if the request is
    /// dropped.
    until_ms: Arc<Mutex<u64>>,
}

impl Topics {
    pub fn open(runtime: &Runtime) -> Self {
        let until_ms = appended::read(runtime.disk.dir());
        Self {
            cluster: runtime.cluster.clone(),
            dir: runtime.disk.dir().to_owned(),
            sequence: Sequence::from(until_ms).into(),
            until_ms: Arc::new(until_ms.into()),
        }
    }

    /// Returns the next key. It uses the cluster's time, so that one wrong clock among several has
    /// no effect.
    pub async fn next_name(&self) -> Result<String, NodeError> {
        let mut sequence = self.sequence.lock().await;
        let (name, ms) = sequence.next(self.cluster.time_ms(), draw());

        // A file from before a large correction of the clock protects nothing.
        let is_covered = move |until_ms: u64| (ms + 1..=ms + STEP_BACK_MS_MAX).contains(&until_ms);
        if !self
            .until_ms
            .try_lock()
            .is_some_and(|until_ms| is_covered(*until_ms))
        {
            let dir = self.dir.clone();
            let until_ms = Arc::clone(&self.until_ms);
            let write = move || {
                let mut until_ms = until_ms.lock();
                let next_ms = if is_covered(*until_ms) {
                    (ms + AHEAD_MS).max(*until_ms)
                } else {
                    ms + AHEAD_MS
                };
                appended::write(&dir, next_ms)
                    .map_err(NodeError::io("writing the file `appended`"))?;
                *until_ms = next_ms;
                Ok(())
            };
            worker::block("append", write).await?;
        }
        Ok(name)
    }
}
