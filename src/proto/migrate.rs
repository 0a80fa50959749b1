//! The compatibility code for releases 0.1.0 to 0.4.0 and their format levels 0 to 2. (A cluster's
//! format level is the version of the data formats that it may write.) A node serves requests only
//! at [`Level::OLDEST`] or above, so no other module needs a code path for the older levels.
//!
//! - [`raise`] decides how a cluster that was stopped on such a release reaches that level.
//! - `control::migrate` lets an old control log (the Raft log of the cluster's metadata) replay
//!   with the same results as under the release that wrote it.
//! - [`crate::access::audit::migrate`], [`texts`] and [`quotes`] convert records that were stored
//!   as sentences, when they are read.

pub mod quotes;
pub mod raise;
#[cfg(test)]
mod tests;
pub mod texts;

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditRecord;
use crate::control::{Command, State};
use crate::level::Level;

/// Whether the cluster's format level is still below [`Level::OLDEST`]. No node serves requests
/// until the level is raised.
pub fn is_pending(state: &State) -> bool {
    state.level() < Level::OLDEST
}

/// Wraps `command` in its audit record, like [`Command::with_audit`], but uses the legacy wrapper
/// while the migration is pending. This is for commands on a stopped node, whose data directory may
/// have been written by any release.
pub fn with_audit(
    state: &State,
    command: Command,
    author: Attribution,
    description: String,
    record: AuditRecord,
) -> Command {
    if is_pending(state) {
        return Command::LegacyAudited {
            by: author,
            audit_text: description,
            command: Box::new(command),
        };
    }
    command.with_audit(author, description, record)
}
