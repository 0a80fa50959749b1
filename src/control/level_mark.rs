//! Tells the node of a higher format level before the log or a snapshot stores it.

use std::io;
use std::sync::{Arc, OnceLock};

use ringfort_proto::control::format::Format;

/// Notes a format on the disk. It blocks, but a cluster raises its level once in a release.
pub type Mark = Box<dyn Fn(&Format) -> io::Result<()> + Send + Sync>;

/// Its clones are the same one.
#[derive(Clone, Default)]
pub struct LevelMark(Arc<OnceLock<Mark>>);

impl LevelMark {
    /// The first call counts.
    pub fn set(&self, mark: Mark) {
        let _already_set = self.0.set(mark);
    }

    pub(crate) fn before_storing(&self, format: &Format) -> io::Result<()> {
        self.0.get().map_or(Ok(()), |mark| mark(format))
    }
}
