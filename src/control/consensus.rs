//! Defines the interface through which callers propose commands and read the control state (the
//! replicated metadata of the cluster).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::Refused;

/// Why a proposal failed. After `Unknown` the command may have taken effect. After any other error
/// it has not.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state machine refused the command. Nothing changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("the disk is full; nothing was changed")]
    NoSpace,
    /// There is no leader with a majority, too many proposals are pending, or the node is stopping.
    #[error("the control group takes no changes now: {reason}; nothing was changed; try again")]
    Unavailable { reason: String },
    /// The command was submitted, but no response came.
    #[error("the change was not confirmed in time; whether it took effect is unknown")]
    Unknown,
}

impl ProposeError {
    pub(crate) fn unavailable(reason: &str) -> Self {
        let reason = reason.to_owned();
        Self::Unavailable { reason }
    }
}

/// The future that [`Consensus::propose`] returns.
pub type ProposalFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Applied, ProposeError>> + Send + 'a>>;

/// Puts commands in one agreed order, and holds the resulting state.
pub trait Consensus: Send + Sync + 'static {
    /// Commits a command. When this returns `Ok`, the change is durable and visible in
    /// [`Consensus::state`].
    fn propose(&self, command: Command) -> ProposalFuture<'_>;
    /// Returns this node's copy of the state.
    fn state(&self) -> Arc<State>;
    /// Returns the log position (the index after the last applied entry) and the state at that
    /// position.
    fn view(&self) -> (u64, Arc<State>);
    /// Flushes pending writes and closes cleanly. Blocks.
    fn close(&self);
}
