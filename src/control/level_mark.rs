//! Runs a callback that records a new format level on disk, before the level is written to the Raft
//! log or a snapshot. The format level is the version of the cluster's data formats, and determines
//! which releases can read the data.

use std::io;
use std::sync::{Arc, OnceLock};

use ringfort_proto::level::StoredLevel;

/// Records a format level on disk. The callback may block, which is acceptable because a cluster
/// raises its level only once per release.
pub type FormatLevelCallback = Box<dyn Fn(&StoredLevel) -> io::Result<()> + Send + Sync>;

/// Holds the callback that records a new format level. Clones share the callback.
#[derive(Clone, Default)]
pub struct FormatLevelHook(Arc<OnceLock<FormatLevelCallback>>);

impl FormatLevelHook {
    /// Sets the callback. Only the first call has an effect.
    pub fn set(&self, callback: FormatLevelCallback) {
        let _already_set = self.0.set(callback);
    }

    /// Runs the callback, if one is set. After an error the caller must not store the new level.
    pub(crate) fn run_before_storing(&self, new_level: &StoredLevel) -> io::Result<()> {
        match self.0.get() {
            Some(callback) => callback(new_level),
            None => Ok(()),
        }
    }
}
