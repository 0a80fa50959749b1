//! Limits of crash reports and of the supervisor.

use std::time::Duration;

/// Bytes of one report: several of them fit into a mail, and it fits into one frame between nodes.
pub const CRASH_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of one node's crash reports that a machine keeps: a page of reports is some hundred KiB at
/// the most.
pub const CRASH_BYTES_PER_NODE_MAX: u64 = 16 * 1024 * 1024;
/// Members, threads and other lists in a report.
pub const CRASH_ROWS: usize = 64;
/// Bytes of a backtrace: the deepest of ours has a hundred frames.
pub const CRASH_BACKTRACE_BYTES: usize = 64 * 1024;
/// How long one node searches its reports. With the round trip, this stays within the time that all
/// nodes have to answer.
pub const CRASH_SEARCH_BUDGET: Duration = Duration::from_secs(1);
/// Peers that store a report. One of them may be down too.
pub const CRASH_COPIES: usize = 2;

/// Bytes of the supervisor's log during one run of its worker: a hundred lines, where a few are
/// usual.
pub const SUPERVISOR_LOG_BYTES: u64 = 64 * 1024;

/// How often the supervisor checks its worker.
pub const WATCH_TICK: Duration = Duration::from_millis(250);
/// A runtime without progress for this long, in a live process, counts as hung. It is ten times
/// what a busy one takes.
pub const RUNTIME_SILENCE_MAX: Duration = Duration::from_secs(3);
/// The interval of the runtime's heartbeat.
pub const RUNTIME_BEAT: Duration = Duration::from_millis(250);

/// How long a crash sender may take, with all peers together.
pub const CRASH_SENDER_BUDGET: Duration = Duration::from_secs(10);

/// Consecutive ends, each soon after its start, after which a rescue console replaces the worker.
/// Another attempt would fail alike, and the pauses between them have outlasted a transient cause.
pub const RESCUE_AFTER_ENDS: u32 = 5;
/// The time limit when an operator has all stored data examined.
pub const RESCUE_EXAMINE_MAX: Duration = Duration::from_secs(900);
