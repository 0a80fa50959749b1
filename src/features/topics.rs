//! Generates the increasing, time-based keys for values that are appended to a topic. The file
//! `appended` stores a time later than every generated key, so that keys keep increasing after a
//! restart with a clock that was set back.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use ringfort_proto::watch::topic::{STEP_BACK_MS_MAX, Sequence};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::draw;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::appended;

/// How far the time in the file is ahead of the newest key. A busy node rewrites the file once per
/// this interval, and a restart takes about as long.
const AHEAD_MS: u64 = 1000;

pub struct Topics {
    cluster: Arc<Cluster>,
    dir: PathBuf,
    sequence: tokio::sync::Mutex<Sequence>,
    /// The time that is stored in the file. The lock is held until a write of the file ends, even
    /// if the request is cancelled.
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

    /// Returns the next key. Keys use the cluster's time, so that a single node's wrong clock has
    /// no effect.
    pub async fn next_key(&self) -> Result<String, NodeError> {
        let mut sequence = self.sequence.lock().await;
        let (key, key_ms) = sequence.next(self.cluster.time_ms(), draw());

        // The stored time must be later than this key. A stored time that is far ahead predates a
        // large clock correction and no longer protects anything, so it is replaced too.
        let is_covered =
            move |until_ms: u64| (key_ms + 1..=key_ms + STEP_BACK_MS_MAX).contains(&until_ms);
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
                    (key_ms + AHEAD_MS).max(*until_ms)
                } else {
                    key_ms + AHEAD_MS
                };
                appended::write(&dir, next_ms)
                    .map_err(NodeError::io("writing the file `appended`"))?;
                *until_ms = next_ms;
                Ok(())
            };
            worker::block("append", write).await?;
        }
        Ok(key)
    }
}
