//! Limits of tasks and programs.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The maximum size of a note, a URL or a cron expression. All of them are stored in the control
/// state.
pub const TASK_TEXT_BYTES_MAX: usize = 1024;
/// The pause between a failed first try and the second.
pub const TASK_RETRY_MS: u64 = 2000;
/// How often a node with tasks checks for work. It is short compared with the two seconds that a
/// takeover may add to the heartbeat timeout.
pub const TASK_POLL: Duration = Duration::from_millis(100);
/// The longest time between two requests for a task, so that a corrected clock takes effect.
pub const TASK_ASK_MS_MAX: u64 = 5000;

/// How long the ledger keeps a row: a year, plus a month in which to review it.
pub const LEDGER_TTL_MS: u64 = 400 * 86_400_000;
/// How many ledger rows of a task stay in the control state, where a node without a quorum can
/// still show them.
pub const LEDGER_ROWS_KEPT: usize = 5;

/// The allowed range of a program's heartbeat timeout. The shortest one outlasts an election.
pub const TIMEOUT_MS: RangeInclusive<u64> = 3000..=3_600_000;
/// The heartbeat timeout of a program that sets none. It outlasts a restart of the program's node.
pub const TIMEOUT_MS_DEFAULT: u64 = 10_000;
/// The heartbeat timeout of a node that calls a program. Together with an election, it stays within
/// the seven seconds of a takeover.
pub const NODE_TIMEOUT_MS: u64 = 4000;
/// How long a failed try stays open for the `Retry-After` of its server. Its failure shows only
/// afterwards.
pub const TASK_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
