//! Notifies the node of a higher format level before the log or a snapshot stores it.

use std::io;
use std::sync::{Arc, OnceLock};

use ringfort_proto::control::format::Format;

/// Records a format on disk. It blocks, but a cluster raises its level only once per release.
pub type Mark = Box<dyn Fn(&Format) -> io::Result<()> + Send + Sync>;

/// Clones share the callback.
#[derive(Clone, Default)]
pub struct LevelMark(Arc<OnceLock<Mark>>);

impl LevelMark {
    /// Only the first call has an effect.
    pub fn set(&self, mark: Mark) {
        let _already_set = self.0.set(mark);
    }

    pub(crate) fn before_storing(&self, format: &Format) -> io::Result<()> {
        self.0.get().map_or(Ok(()), |mark| mark(format))
    }
}
