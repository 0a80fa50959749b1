//! A job queue is a strong (linearizable) bucket (ADR 40). These modules hold its logic, without
//! I/O. The server (`features::queues`) and the simulator (`tests/sim/world/queues.rs`) both use
//! them.
//!
//! 1. The jobs of a group run in order. A group is stored under one key, whose value is the group's
//!    [`row`]. A job without a group has a key of its own.
//! 2. Each operation, or [`step`], is a pure function of the row and the cluster's time. It runs
//!    inside a Paxos proposal, so steps never conflict.
//! 3. Each replica keeps a [`window`]: a list of the next rows with a job that is ready to run. The
//!    replica offers these rows to workers. An offer may be outdated, so the step that leases the
//!    job checks the row again.
//! 4. When a job expires or has no attempts left, its row becomes due for background maintenance
//!    ([`crate::due`]). The maintenance marks the job as *dead*.
//! 5. A row with too many dead jobs is also due for maintenance, which moves the oldest of them to
//!    the [`archive`].

pub mod archive;
pub mod id;
pub mod options;
pub mod progress;
pub mod request;
pub mod row;
pub mod step;
pub mod window;

use std::collections::BTreeMap;

use crate::due;
use crate::kv::index::Definition;

pub const JOB_BYTES_MAX: usize = 64 << 10;
pub const GROUP_NAME_BYTES_MAX: usize = 256;
/// The most live (not dead) jobs in one group. The limit is small because each step rewrites the
/// whole group. A running job that enqueues more jobs may exceed the limit in some cases; see
/// `step::Reserve`.
pub const GROUP_JOBS_MAX: usize = 256;
pub const GROUP_BYTES_MAX: usize = 256 << 10;
/// The most dead jobs that stay in their group's row. They may take up [`GROUP_BYTES_MAX`] bytes in
/// addition to the live jobs. Beyond either limit, the oldest move to the [`archive`].
pub const GROUP_DEAD_JOBS_MAX: usize = 32;
/// The size limit of a failed job's stored error message.
pub const ERROR_BYTES_MAX: usize = 1024;
/// The key prefix of jobs that have no group.
pub const UNGROUPED_PREFIX: char = '~';

/// The row field that holds the earliest time at which a worker may take the row's first job. Its
/// index has the same name.
pub const READY_FIELD: &str = "ready";
/// The row field that holds the time at which the row's most recent dead job died. Its index has
/// the same name.
pub const DIED_FIELD: &str = "died";

/// The fixed set of indexes that every queue has.
pub fn indexes() -> BTreeMap<String, Definition> {
    [READY_FIELD, due::FIELD, DIED_FIELD]
        .map(|field| (field.to_owned(), due::time_index(field)))
        .into()
}

/// Whether the row with this key holds a job without a group.
pub fn is_ungrouped(key: &[u8]) -> bool {
    key.first()
        .is_some_and(|first_byte| char::from(*first_byte) == UNGROUPED_PREFIX)
}
