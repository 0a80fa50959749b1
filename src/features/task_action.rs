//! What an operator can do to a scheduled task, or to a source (a scheduled file import).

use ringfort_runtime::error::NodeError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskAction {
    RunNow,
    Pause,
    Resume,
    Remove,
}

impl TaskAction {
    /// Parses the action from the last segment of a URL path.
    pub fn from_path_segment(segment: &str) -> Result<Self, NodeError> {
        match segment {
            "run" => Ok(Self::RunNow),
            "pause" => Ok(Self::Pause),
            "resume" => Ok(Self::Resume),
            _ => Err(NodeError::not_found("action", segment)),
        }
    }
}
