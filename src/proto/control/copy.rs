//! A cluster that was restored from a whole backup is a copy until an admin promotes it. The site
//! that made the backup may still be running, so a copy calls no server, sends nothing and uploads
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

    /// Whether a task or source waits for the promotion. That includes the app's tasks, because one
    /// that writes before it calls a server would use up its tries. A task without a `call` runs
    /// only if a program connects to take it.
    pub fn holds_task(&self, definition: &Definition) -> bool {
        self.is_restored_copy() && definition.call.is_some()
    }
}
