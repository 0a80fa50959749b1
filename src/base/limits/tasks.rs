//! Limits of scheduled tasks and of the external programs that run them.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The maximum size of a note, a URL or a cron expression. All of them are stored in the control
/// state.
pub const TASK_TEXT_BYTES_MAX: usize = 1024;
/// The delay between a failed first attempt and the second attempt.
pub const TASK_RETRY_MS: u64 = 2000;
/// How often a node with tasks checks for work. It is short compared with the two seconds that a
/// takeover may add to the heartbeat timeout.
pub const TASK_POLL: Duration = Duration::from_millis(100);
/// The longest time that a runner waits before it polls again for a task, so that a corrected clock
/// takes effect soon.
pub const TASK_POLL_DELAY_MS_MAX: u64 = 5000;

/// How long the ledger (the history of task runs) keeps a row: a year, plus a month in which to
/// review it.
pub const LEDGER_TTL_MS: u64 = 400 * 86_400_000;
/// How many ledger rows of a task stay in the control state, where a node without a quorum can
/// still show them.
pub const LEDGER_ROWS_KEPT: usize = 5;

/// The allowed range of a program's heartbeat timeout. Even the minimum outlasts a leader election.
pub const HEARTBEAT_TIMEOUT_MS_RANGE: RangeInclusive<u64> = 3000..=3_600_000;
/// The heartbeat timeout of a program that sets none. It outlasts a restart of the program's node.
pub const HEARTBEAT_TIMEOUT_MS_DEFAULT: u64 = 10_000;
/// The heartbeat timeout of a node that runs a task by calling a program. This timeout plus a
/// leader election stays within the seven seconds allowed for a takeover.
pub const NODE_HEARTBEAT_TIMEOUT_MS: u64 = 4000;
/// The longest `Retry-After` delay that a failed attempt honours. The attempt counts as running
/// during the delay, and its failure is reported only afterwards.
pub const TASK_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
