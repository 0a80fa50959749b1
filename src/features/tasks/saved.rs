//! The form in which a backup stores a scheduled task.

use serde::{Deserialize, Serialize};

use ringfort_base::redact;
use ringfort_proto::tasks::definition::Document;
use ringfort_proto::tasks::state::Task;

/// A task as saved in a backup. The run history is omitted, and so are any secret parameters in the
/// URL that the task calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTask {
    pub definition: Document,
    pub paused: bool,
    /// The fencing token of the task's latest attempt.
    pub fence: u64,
    /// Whether the task is paused because the app's current version does not define it. Deploying a
    /// version that defines the task resumes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused_by_app: bool,
}

impl SavedTask {
    pub fn from_task(task: &Task, paused_by_app: bool) -> Self {
        let mut definition = task.definition.to_document();
        definition.call = definition
            .call
            .as_deref()
            .map(redact::without_secret_parameters);

        // Save the task as paused if a secret was removed from its URL, because every call to the
        // restored URL would fail.
        let paused = task.is_paused || definition.call != task.definition.call_target;
        Self {
            definition,
            paused,
            fence: task.fence,
            paused_by_app,
        }
    }
}
