//! The errors of collecting and packing a diagnostics bundle.

use std::io;

use zip::result::ZipError;

use super::PART_TIMEOUT;
use super::sealed::EncryptError;
use ringfort_observe::logline::filter::SearchError;
use ringfort_runtime::error::NodeError;

/// Why a bundle lacks one of its documents.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectError {
    #[error("no answer within {} s", PART_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Search(#[from] SearchError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Why the collected documents could not be packed into a bundle.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PackError {
    /// The bundle's file `path` would contain a secret, which `what` describes.
    #[error("{path} would contain {what}, so no bundle was made; tell your vendor")]
    ContainsSecret { path: String, what: String },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Report(#[from] askama::Error),
    #[error(transparent)]
    Zip(#[from] ZipError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Encrypt(#[from] EncryptError),
}

impl From<PackError> for NodeError {
    fn from(error: PackError) -> Self {
        Self::Unprocessable(error.to_string())
    }
}
