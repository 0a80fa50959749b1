//! The form in which a backup stores a scheduled task.

use serde::{Deserialize, Serialize};

use ringfort_base::redact;
use ringfort_proto::tasks::definition::Document;
use ringfort_proto::tasks::state::Task;

/// A task without its run history, and without the secret parameters of its URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTask {
    pub definition: Document,
    pub paused: bool,
    /// The task's latest fencing token.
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

        // Save the task as paused if a secret was removed from its URL, because every call would
        // fail.
        let paused = task.paused || definition.call != task.definition.call;
        Self {
            definition,
            paused,
            fence: task.fence,
            paused_by_app,
        }
    }
}
