//! A cluster that was restored from a full backup is a "restored copy" until an admin promotes it.
//! The original cluster may still be running, so a copy calls no server, sends nothing and uploads
//! nothing.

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
    pub fn check_not_copy(&self) -> Result<(), Refused> {
        if self.is_restored_copy() {
            Err(Reason::Conflict.because(COPY_IS_ISOLATED))
        } else {
            Ok(())
        }
    }

    /// Whether a task or source must not run until this copy is promoted. That includes the app's
    /// tasks: such a task may write before it calls a server, and would then use up its attempts. A
    /// task without a `call` is exempt, because it runs only if a program connects to take it.
    pub fn task_awaits_promotion(&self, definition: &Definition) -> bool {
        self.is_restored_copy() && definition.call.is_some()
    }
}
