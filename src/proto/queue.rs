//! A job queue is a strong bucket (ADR 40). `features::queues` drives these cores, and so does `tests/sim/world/queues.rs`.
//!
//! 1. A group is one key, and its [`row`] holds all its jobs. A job without a group has a key of its own.
//! 2. Each [`step`] is a pure function of the row and the cluster's time. It runs inside a proposal, so steps never conflict.
//! 3. Each owner keeps a [`window`] of the next ready rows, and offers them to takers. That is only advice: the step decides.
//! 4. A row whose job must be declared dead is due, like the timer of an object ([`crate::due`]).
//! 5. So is a row with too many dead jobs, until the oldest have moved to the [`archive`].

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
/// Each step rewrites its whole group.
pub const GROUP_JOBS_MAX: usize = 256;
pub const GROUP_BYTES_MAX: usize = 256 << 10;
/// In the row of a group, within [`GROUP_BYTES_MAX`] of their own. Older ones move to the [`archive`].
pub const DEAD_MAX: usize = 32;
pub const ERROR_BYTES_MAX: usize = 1024;
/// Begins the key of a job that has no group.
pub const NO_GROUP: char = '~';

/// Fields of a row, and their indexes.
pub const READY: &str = "ready";
pub const DIED: &str = "died";

/// Every queue has exactly these.
#[must_use]
pub fn indexes() -> BTreeMap<String, Definition> {
    [READY, due::FIELD, DIED].map(|field| (field.to_owned(), due::index_of(field))).into()
}
