//! The compatibility code for releases 0.1.0 to 0.4.0 and their format levels 0 to 2. A node serves
//! only at [`Level::OLDEST`] or above, so no other module has a second code path for them.
//!
//! - [`raise`] decides how a cluster that was stopped on such a release reaches that level.
//! - `control::migrate` lets an old control log replay as its release has applied it.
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

/// Whether the cluster has yet to raise its level. None of its nodes serves meanwhile.
pub fn is_pending(state: &State) -> bool {
    state.level() < Level::OLDEST
}

/// Like [`Command::with_audit`], but for a stopped node, whose directory may be of any release.
pub fn with_audit(
    state: &State,
    command: Command,
    by: Attribution,
    what: String,
    record: AuditRecord,
) -> Command {
    if is_pending(state) {
        return Command::Ordered {
            by,
            what,
            command: Box::new(command),
        };
    }
    command.with_audit(by, what, record)
}
