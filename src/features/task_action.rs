//! What an operator can do to a task or a source.

use ringfort_runtime::error::NodeError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskAction {
    Run,
    Pause,
    Resume,
    Remove,
}

impl TaskAction {
    /// Parses the action from the last segment of a URL path.
    pub fn from_path_segment(segment: &str) -> Result<Self, NodeError> {
        match segment {
            "run" => Ok(Self::Run),
            "pause" => Ok(Self::Pause),
            "resume" => Ok(Self::Resume),
            _ => Err(NodeError::not_found("action", segment)),
        }
    }
}
