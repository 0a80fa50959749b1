//! Errors in serving a peer's request. The peer receives only the kind of refusal, so this node
//! logs the cause.

use crate::error::NodeError;
use ringfort_proto::message::{RefusalReason, Response};
use ringfort_store::partition::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("this node is not ready for the request")]
    NotReady,
    #[error("the request has a malformed key")]
    MalformedKey,
    #[error("the request exceeds a limit")]
    TooLarge,
    #[error(transparent)]
    Failed(#[from] NodeError),
}

impl From<StoreError> for PeerError {
    fn from(error: StoreError) -> Self {
        Self::Failed(error.into())
    }
}

impl PeerError {
    /// Logs the cause, and returns the refusal for the peer.
    pub fn into_refusal(self) -> RefusalReason {
        let refusal = match self {
            Self::NotReady
            | Self::Failed(NodeError::Busy | NodeError::Stopping | NodeError::TooSlow { .. }) => {
                tracing::debug!(error = %self, "a peer's request is refused for now");
                return RefusalReason::Unavailable;
            }
            Self::MalformedKey | Self::TooLarge => RefusalReason::Invalid,
            Self::Failed(_) => RefusalReason::ReadFailed,
        };

        tracing::warn!(error = %self, "a peer's request failed");
        refusal
    }
}

/// Converts a handler's result into the response for the peer.
pub fn into_peer_response(result: Result<Response, impl Into<PeerError>>) -> Response {
    result.unwrap_or_else(|error| Response::Refused(error.into().into_refusal()))
}

#[cfg(test)]
mod tests {
    use super::{NodeError, PeerError, RefusalReason, StoreError};

    #[test]
    fn busy_invalid_and_failed_requests_get_different_refusals() {
        let errors = [
            NodeError::Busy.into(),
            PeerError::MalformedKey,
            StoreError::Corrupt {
                detail: String::new(),
            }
            .into(),
        ];
        assert_eq!(
            errors.map(PeerError::into_refusal),
            [
                RefusalReason::Unavailable,
                RefusalReason::Invalid,
                RefusalReason::ReadFailed
            ]
        );
    }
}
