//! A task as a backup stores it.

use serde::{Deserialize, Serialize};

use ringfort_proto::tasks::definition::Document;
use ringfort_proto::tasks::state::Task;

/// A task without its ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTask {
    pub definition: Document,
    pub paused: bool,
    pub fence: u64,
    /// The app's version lacks it, and one that has it resumes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused_by_app: bool,
}

impl SavedTask {
    #[must_use]
    pub fn of(task: &Task, paused_by_app: bool) -> Self {
        Self { definition: task.definition.document(), paused: task.paused, fence: task.fence, paused_by_app }
    }
}
