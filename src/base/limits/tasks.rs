//! Limits of tasks and programs.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Tasks of a cluster. At the shortest interval they make [`TASK_STARTS_PER_S_MAX`] starts.
pub const TASKS_MAX: usize = 200;
/// Tries that start in one second; further ones wait. Each costs the control group two commands.
pub const TASK_STARTS_PER_S_MAX: usize = 20;
/// Intervals: a takeover fits into the shortest, and the ledger keeps a row for the longest.
pub const TASK_INTERVAL_MS: RangeInclusive<u64> = 10_000..=LEDGER_TTL_MS;
/// `late` and `limit` of a task.
pub const TASK_DURATION_MS: RangeInclusive<u64> = 1000..=LEDGER_TTL_MS;
/// Tries of one run. The pause doubles with each, to more than eight minutes before the last.
pub const TASK_TRIES_MAX: u32 = 10;
/// Bytes of a note, a URL or a cron expression: all of them are control state.
pub const TASK_TEXT_BYTES_MAX: usize = 1024;
/// The pause between a first try that failed and the second.
pub const TASK_RETRY_MS: u64 = 2000;
/// The longest pause of a node whose program refuses connections.
pub const TASK_REFUSED_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a node that stops waits for its calls, while it still serves.
pub const TASK_STOP_WAIT: Duration = Duration::from_secs(5);
/// How often a node with tasks looks for work: short beside the two seconds that a takeover may add to the patience.
pub const TASK_POLL: Duration = Duration::from_millis(100);
/// The longest time between two questions for a task, so that a corrected clock takes effect.
pub const TASK_ASK_MS_MAX: u64 = 5000;
/// The longest `wait` of a worker: proxies end quiet requests after about this time.
pub const TASK_WAIT_MS_MAX: u64 = 60_000;
/// Workers that wait at one node: a quarter of its requests, so that devices still get in.
pub const TASK_WAITERS_MAX: usize = 256;
/// Gossip brings the clocks of other nodes this late. A node's own clock is the better one while it is as near to their median.
pub const CLOCK_REPORT_LAG_MS: u64 = 1000;
/// Ticks of a cron expression that one row counts. They are computed one by one while heartbeats wait.
pub const TICKS_PER_ROW_MAX: u64 = 20_000;

/// How long the ledger keeps a row: a year, and a month to look at it.
pub const LEDGER_TTL_MS: u64 = 400 * 86_400_000;
/// Rows of a task that stay in the control state, where a node without a quorum can still show them.
pub const LEDGER_ROWS_KEPT: usize = 5;
/// Rows of a task that wait for the ledger's bucket; while it takes no writes, further ones are added up.
pub const LEDGER_ROWS_WAITING_MAX: usize = 50;

/// Programs that the leader keeps in memory.
pub const PROGRAMS_MAX: usize = 1000;
/// Bytes of a program's name: that of a task, and a suffix.
pub const PROGRAM_NAME_BYTES_MAX: usize = 80;
/// Bytes of the URL that a program gives for itself: the list of all programs fits into one message.
pub const PROGRAM_URL_BYTES_MAX: usize = 256;
/// How long a silent program stays in the list, for an operator who looks for it.
pub const PROGRAM_LISTED_MS: u64 = 60_000;
/// The patience of a program; the shortest outlasts an election.
pub const PATIENCE_MS: RangeInclusive<u64> = 3000..=3_600_000;
/// The patience of a program that names none: it outlasts the restart of its node.
pub const PATIENCE_MS_DEFAULT: u64 = 10_000;
/// The patience of a node that calls a program. With an election it stays within the seven seconds of a takeover.
pub const NODE_PATIENCE_MS: u64 = 4000;
/// A leader that stood still or had no majority for this long may have missed heartbeats, and counts silence anew.
pub const LEADER_GAP_MS_MAX: u64 = 1500;
