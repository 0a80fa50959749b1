//! Generates the increasing, time-based keys for values that are appended to a topic (a set of keys
//! with a common prefix). The file `appended` stores a time later than every generated key, so that
//! keys keep increasing after a restart with a clock that was set back.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use ringfort_proto::watch::topic::{KeyGenerator, STEP_BACK_MS_MAX};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::appended;

/// How far the time in the file is set ahead of the newest key, so that a busy node rewrites the
/// file only once per this interval. A restart takes about as long, so the clock has normally
/// reached the stored time by then.
const STORED_TIME_LEAD_MS: u64 = 1000;

pub struct Topics {
    cluster: Arc<Cluster>,
    dir: PathBuf,
    sequence: tokio::sync::Mutex<KeyGenerator>,
    /// The time that is stored in the file. The lock is held until a write of the file ends, even
    /// if the request is cancelled.
    stored_time_ms: Arc<Mutex<u64>>,
}

impl Topics {
    pub fn open(runtime: &Runtime) -> Self {
        let stored_time_ms = appended::read(runtime.disk.dir());
        Self {
            cluster: runtime.cluster.clone(),
            dir: runtime.disk.dir().to_owned(),
            sequence: KeyGenerator::starting_at(stored_time_ms).into(),
            stored_time_ms: Arc::new(stored_time_ms.into()),
        }
    }

    /// Returns the next key. Keys use the cluster's time, so that a single node's wrong clock has
    /// no effect.
    pub async fn next_key(&self) -> Result<String, NodeError> {
        let mut sequence = self.sequence.lock().await;
        let (key, key_ms) = sequence.next(self.cluster.earliest_time_ms(), random_u64());

        // The stored time must be later than this key. A stored time that is far ahead predates a
        // large clock correction and no longer protects anything, so it is replaced too.
        let covers_key = move |stored_time_ms: u64| {
            (key_ms + 1..=key_ms + STEP_BACK_MS_MAX).contains(&stored_time_ms)
        };
        if !self
            .stored_time_ms
            .try_lock()
            .is_some_and(|stored_time_ms| covers_key(*stored_time_ms))
        {
            let dir = self.dir.clone();
            let stored_time_ms = Arc::clone(&self.stored_time_ms);
            let write = move || {
                let mut stored_time_ms = stored_time_ms.lock();
                let next_ms = if covers_key(*stored_time_ms) {
                    (key_ms + STORED_TIME_LEAD_MS).max(*stored_time_ms)
                } else {
                    key_ms + STORED_TIME_LEAD_MS
                };
                appended::write(&dir, next_ms)
                    .map_err(NodeError::io("writing the file `appended`"))?;
                *stored_time_ms = next_ms;
                Ok(())
            };
            worker::block("append", write).await?;
        }
        Ok(key)
    }
}
