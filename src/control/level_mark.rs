//! Notifies the node of a higher format level before the log or a snapshot stores it.

use std::io;
use std::sync::{Arc, OnceLock};

use ringfort_proto::level::Format;

/// Records a format on disk. It blocks, but a cluster raises its level only once per release.
pub type MarkCallback = Box<dyn Fn(&Format) -> io::Result<()> + Send + Sync>;

/// Holds the callback that records a new format level. Clones share the callback.
#[derive(Clone, Default)]
pub struct LevelMark(Arc<OnceLock<MarkCallback>>);

impl LevelMark {
    /// Sets the callback. Only the first call has an effect.
    pub fn set(&self, mark: MarkCallback) {
        let _already_set = self.0.set(mark);
    }

    /// Runs the callback, if one is set. After an error the caller must not store the new level.
    pub(crate) fn before_storing(&self, format: &Format) -> io::Result<()> {
        match self.0.get() {
            Some(mark) => mark(format),
            None => Ok(()),
        }
    }
}
