//! Describes why an import refuses a file. The full message may quote the file's content. Common
//! refusals therefore also have a summary that quotes nothing.

use std::{fmt, io};

use ringfort_runtime::error::NodeError;

/// The error of an import's first pass, which validates the file and stores nothing.
#[derive(Debug)]
pub struct FileRefusal {
    pub error: NodeError,
    /// The reason for the refusal, without any of the file's content. It is safe to include in a
    /// support bundle (a diagnostics archive).
    pub summary: Option<String>,
}

#[derive(Debug)]
struct SummarizedError {
    message: String,
    summary: String,
}

/// Creates an error about the file's content. `message` may quote the file, but `summary` must not.
pub(super) fn summarized_error(message: String, summary: String) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        SummarizedError { message, summary },
    )
}

impl FileRefusal {
    /// Refuses a file that could be parsed, but whose rows cannot be imported.
    pub(super) fn unsuitable(message: String, summary: String) -> Self {
        Self {
            error: NodeError::Unprocessable(message),
            summary: Some(summary),
        }
    }

    /// Refuses a file that could not be read or parsed.
    pub(super) fn unreadable(error: &io::Error) -> Self {
        let summarized = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<SummarizedError>());
        Self {
            error: NodeError::Unprocessable(format!("{error}; nothing was stored")),
            summary: summarized.map(|inner| inner.summary.clone()),
        }
    }
}

impl From<NodeError> for FileRefusal {
    fn from(error: NodeError) -> Self {
        Self {
            error,
            summary: None,
        }
    }
}

impl From<FileRefusal> for NodeError {
    fn from(refusal: FileRefusal) -> Self {
        refusal.error
    }
}

impl fmt::Display for SummarizedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SummarizedError {}
