//! Generates time-based keys for values that are appended to a topic (a set of keys with a common
//! prefix). A node's keys increase, unless the clock is set back by more than `STEP_BACK_MS_MAX`.
//!
//! The local file `appended` stores a time that is later than the newest key's timestamp. This
//! keeps the keys increasing across a restart.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use ringfort_proto::watch::topic::{KeyGenerator, STEP_BACK_MS_MAX};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::random::random_u64;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::appended;

/// The stored time is set this far ahead of the newest key's timestamp, so that a busy node
/// rewrites the file only once a second. If the lead were longer than a restart takes, the first
/// keys after a restart would be dated in the future.
const STORED_TIME_LEAD_MS: u64 = 1000;

pub struct Topics {
    cluster: Arc<Cluster>,
    data_dir: PathBuf,
    key_generator: tokio::sync::Mutex<KeyGenerator>,
    /// The time that is stored in the file. A write of the file holds this lock until it completes,
    /// even if the request is cancelled.
    stored_time_ms: Arc<Mutex<u64>>,
}

impl Topics {
    pub fn open(runtime: &Runtime) -> Self {
        let stored_time_ms = appended::read(runtime.disk.dir());
        Self {
            cluster: runtime.cluster.clone(),
            data_dir: runtime.disk.dir().to_owned(),
            key_generator: KeyGenerator::starting_at(stored_time_ms).into(),
            stored_time_ms: Arc::new(stored_time_ms.into()),
        }
    }

    /// Returns the next key. Its timestamp is the cluster's time, which is derived from the clocks
    /// of several nodes. While that time is unknown, this node's clock is used.
    pub async fn next_key(&self) -> Result<String, NodeError> {
        let mut key_generator = self.key_generator.lock().await;
        let (key, key_time_ms) = key_generator.next(self.cluster.earliest_time_ms(), random_u64());

        // The stored time must be later than the key's timestamp, by at most `STEP_BACK_MS_MAX`.
        // The upper limit makes the stored time move back when the keys do, after a larger backward
        // step of the clock.
        let is_valid_for_key = move |stored_time_ms: u64| {
            (key_time_ms + 1..=key_time_ms + STEP_BACK_MS_MAX).contains(&stored_time_ms)
        };
        if !self
            .stored_time_ms
            .try_lock()
            .is_some_and(|stored_time_ms| is_valid_for_key(*stored_time_ms))
        {
            let data_dir = self.data_dir.clone();
            let stored_time_ms = Arc::clone(&self.stored_time_ms);
            let write = move || {
                let mut stored_time_ms = stored_time_ms.lock();
                let new_time_ms = if is_valid_for_key(*stored_time_ms) {
                    (key_time_ms + STORED_TIME_LEAD_MS).max(*stored_time_ms)
                } else {
                    key_time_ms + STORED_TIME_LEAD_MS
                };
                appended::write(&data_dir, new_time_ms)
                    .map_err(NodeError::io("writing the file `appended`"))?;
                *stored_time_ms = new_time_ms;
                Ok(())
            };
            worker::run_blocking("append", write).await?;
        }
        Ok(key)
    }
}
