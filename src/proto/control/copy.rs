//! A cluster that was restored from a full backup is a "restored copy" until an admin promotes it.
//! The original cluster may still be running, so a copy must not contact any external server, for
//! example to run a task or upload a backup.

use serde::{Deserialize, Serialize};

use super::State;
use crate::refusal::{Reason, Refused};
use crate::tasks::definition::Definition;

/// Why a copy refuses to contact a server.
pub const COPY_IS_ISOLATED: &str = "this cluster is a restored copy, which contacts no server; if it replaces the site, run `ringfort promote`";

/// The backup that a copy was restored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The id of the cluster that made the backup.
    pub cluster: String,
    /// When the backup began, in RFC 3339 format.
    pub made: String,
}

impl State {
    pub fn is_restored_copy(&self) -> bool {
        self.sections.restored_copy.is_some()
    }

    /// Refuses an action that would contact a server, if this cluster is a copy.
    pub fn check_not_restored_copy(&self) -> Result<(), Refused> {
        if self.is_restored_copy() {
            Err(Reason::Conflict.because(COPY_IS_ISOLATED))
        } else {
            Ok(())
        }
    }

    /// Whether a scheduled task must not run until this copy is promoted. Even a task that calls
    /// the app's own code waits: it may write before it contacts a server, and would then use up
    /// its attempts. A task without a `call` target is exempt, because it runs only if an external
    /// worker connects and takes it.
    pub fn task_awaits_promotion(&self, definition: &Definition) -> bool {
        self.is_restored_copy() && definition.call.is_some()
    }
}
