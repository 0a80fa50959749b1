//! Tasks: scheduled work, like cron jobs. A task runs either on one machine for the whole cluster,
//! or on each machine.
//!
//! A *tick* is a moment at which a task is due ([`schedule`]). A *run* is the work for one tick,
//! and consists of one or more *attempts*. An attempt's *holder* is the node or external
//! [`program`] that executes it. Each attempt gets a higher fencing token than the previous one.
//! The [`ledger`], the task's history, records each tick in exactly one row.
//!
//! [`state`] is the replicated part, changed by commands in the cluster's Raft log. The
//! [`scheduler`] runs on the Raft leader: it receives the holders' heartbeats and proposes those
//! commands.

pub mod definition;
pub mod health;
pub mod ledger;
pub mod lives;
pub mod program;
pub mod schedule;
pub mod scheduler;
pub mod state;

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

/// Why a request about a task is refused. A refused request changes nothing.
///
/// This enum is sent between nodes by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TaskError {
    #[error("there is no task `{0}`")]
    NotFound(String),
    #[error("{field}: {reason}")]
    Invalid { field: String, reason: String },
    #[error("there are {max} {what} already, which is the most")]
    LimitReached { what: String, max: usize },
    /// The request conflicts with the task's current state.
    #[error("task `{task}` {reason}")]
    Conflict { task: String, reason: String },
    /// The request's fencing token, `given`, belongs to an attempt that has ended. `latest` is the
    /// task's current token.
    #[error("the try with fence {given} is over, so stop its work; the latest fence is {latest}")]
    Fenced { given: u64, latest: u64 },
    #[error(
        "another process is the program `{0}` until it falls silent; give each process a name of its own"
    )]
    ProgramNameTaken(String),
    /// The task or the Raft leader changed after the scheduler made its decision.
    #[error("the task changed at the same moment")]
    StaleDecision,
    /// Occurs only while the Raft log of an old release is replayed.
    #[error("a machine runs release {0}, which has no tasks")]
    OldRelease(String),
    #[error(
        "this life of program `{0}` is over, and others may hold its ids; forget them all, and begin a new life"
    )]
    SessionEnded(String),
}

impl TaskError {
    pub fn invalid(field: &str, reason: impl ToString) -> Self {
        Self::Invalid {
            field: field.to_owned(),
            reason: reason.to_string(),
        }
    }

    pub fn conflict(task_name: &str, reason: &str) -> Self {
        Self::Conflict {
            task: task_name.to_owned(),
            reason: reason.to_owned(),
        }
    }
}
