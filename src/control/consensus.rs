//! Defines the interface through which callers propose commands and read the control state (the
//! replicated metadata of the cluster).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use ringfort_proto::applied::Applied;
use ringfort_proto::control::{Command, State};
use ringfort_proto::refusal::Refused;

/// Why a proposal failed. After `Unknown`, the command may have taken effect. After any other
/// error, the command has had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state machine refused the command. Nothing changed.
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("the disk is full; nothing was changed")]
    NoSpace,
    /// The command was not accepted, for example because no leader has a majority, too many
    /// proposals are pending, or the leader is stopping.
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

/// Orders commands by consensus, and holds the state that results from applying them.
pub trait Consensus: Send + Sync + 'static {
    /// Commits a command. When this returns `Ok`, the change is durable and visible in
    /// [`Consensus::state`].
    fn propose(&self, command: Command) -> ProposalFuture<'_>;
    /// Returns this node's copy of the state.
    fn state(&self) -> Arc<State>;
    /// Returns this node's log position (the index of the last applied entry plus one), and the
    /// state at that position.
    fn position_and_state(&self) -> (u64, Arc<State>);
    /// Flushes pending writes and closes cleanly. Blocks.
    fn close(&self);
}
