//! Compatibility with releases 0.1.0 to 0.4.0, which used format levels 0 to 2. (A cluster's format
//! level is the version of the data formats that it may write.) A node serves requests only at
//! [`FormatLevel::OLDEST`] or above, so no other module needs a code path for levels 0 to 2.
//!
//! - [`raise`] brings a cluster that last ran one of these releases up to [`FormatLevel::OLDEST`].
//! - `control::migrate` makes old entries of the Raft log replay with their original results.
//! - [`crate::access::audit::migrate`] converts old free-text audit entries to structured records
//!   when they are read.
//! - [`texts`] does the same for timeline entries and crash reports.
//! - [`quotes`] removes the client requests that are quoted in old alarm messages. Such a request
//!   may contain secrets.

pub mod quotes;
pub mod raise;
#[cfg(test)]
mod tests;
pub mod texts;

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditRecord;
use crate::control::{Command, State};
use crate::level::FormatLevel;

/// Whether the cluster's format level is still below [`FormatLevel::OLDEST`]. No node serves
/// requests until the level is raised.
pub fn is_pending(state: &State) -> bool {
    state.level() < FormatLevel::OLDEST
}

/// Attaches an audit record to `command`, like [`Command::with_audit`]. While the migration is
/// pending, wraps `command` in [`Command::LegacyAudited`] instead. Offline tools need this
/// function, because they may open a data directory that any release has written.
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
