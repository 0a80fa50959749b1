//! Limits of scheduled tasks and of the external programs that run them. A task's runner is the
//! program or node that executes it.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The maximum size of a task's note, URL or cron expression. All of them are stored in the
/// replicated cluster metadata.
pub const TASK_TEXT_BYTES_MAX: usize = 1024;
/// The delay between a failed first attempt and the second attempt.
pub const TASK_FIRST_RETRY_DELAY_MS: u64 = 2000;
/// How often a node checks whether a task is due. After a runner's heartbeat times out, the
/// failover must finish within two seconds, so this interval must be much shorter.
pub const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest wait before a task runner polls for work again. It is short, so that a runner soon
/// notices a task that has become due because the clock was corrected.
pub const RUNNER_POLL_DELAY_MS_MAX: u64 = 5000;

/// How long the ledger (the history of task runs) keeps a row: a year, plus a month in which to
/// review it.
pub const LEDGER_TTL_MS: u64 = 400 * 86_400_000;
/// How many of a task's ledger rows are also stored in the cluster metadata, so that a node without
/// a quorum can still show them.
pub const LEDGER_ROWS_IN_METADATA: usize = 5;

/// The allowed range of a program's heartbeat timeout. Even the minimum outlasts a leader election.
pub const HEARTBEAT_TIMEOUT_MS_RANGE: RangeInclusive<u64> = 3000..=3_600_000;
/// The default heartbeat timeout of a program. It outlasts a restart of the node that the program
/// is connected to.
pub const HEARTBEAT_TIMEOUT_MS_DEFAULT: u64 = 10_000;
/// The heartbeat timeout when a node itself is the task's runner. If that node dies, another must
/// take over within seven seconds. This timeout plus a leader election must fit into that time.
pub const NODE_HEARTBEAT_TIMEOUT_MS: u64 = 4000;
/// The longest `Retry-After` delay that is honoured after a failed attempt. The attempt counts as
/// running during the delay, and its failure is reported only afterwards.
pub const TASK_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
