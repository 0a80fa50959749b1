//! A cluster that was restored from a full backup is a "restored copy" until an admin promotes it.
//! The original cluster may still be running, so a copy must not contact any external server, for
//! example to run a task or upload a backup.

use serde::{Deserialize, Serialize};

use super::State;
use crate::refusal::{Reason, Refused};
use crate::tasks::definition::Definition;

/// The error message for an action that a restored copy refuses because it would contact a server.
pub const COPY_ISOLATION_MESSAGE: &str = "this cluster is a restored copy, which contacts no server; if it replaces the site, run `ringfort promote`";

/// Marks a cluster as a restored copy, and identifies the backup that it was restored from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCopy {
    /// The id of the cluster that created the backup.
    pub source_cluster_id: String,
    /// When the backup began, in RFC 3339 format.
    pub made: String,
}

impl State {
    pub fn is_restored_copy(&self) -> bool {
        self.sections.restored_copy.is_some()
    }

    /// Fails if this cluster is a restored copy. Call it before any action that contacts a server.
    pub fn check_not_restored_copy(&self) -> Result<(), Refused> {
        if self.is_restored_copy() {
            Err(Reason::Conflict.because(COPY_ISOLATION_MESSAGE))
        } else {
            Ok(())
        }
    }

    /// Whether a scheduled task must wait until this copy is promoted.
    ///
    /// A task with a `call_target` waits, because the cluster itself would make the call. It waits
    /// even if the target is the deployed app. Otherwise the app might write data, fail to reach a
    /// server, and use up the task's attempts.
    ///
    /// Other tasks need not wait, because they run only when an external worker claims them.
    pub fn task_awaits_promotion(&self, definition: &Definition) -> bool {
        self.is_restored_copy() && definition.call_target.is_some()
    }
}
