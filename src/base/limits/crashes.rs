//! Limits of what is kept and told about processes that ended.

use std::time::Duration;

/// Bytes of one report: several of them fit into a mail, and it fits into one frame between nodes.
pub const CRASH_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of one node's crash reports that a machine keeps: a page of reports is some hundred KiB at the most.
pub const CRASH_BYTES_PER_NODE_MAX: u64 = 16 * 1024 * 1024;
/// Members, threads and other lists in a report.
pub const CRASH_ROWS: usize = 64;
/// Bytes of a backtrace: the deepest of ours has a hundred frames.
pub const CRASH_BACKTRACE_BYTES: usize = 64 * 1024;
/// How long one node looks through its reports for what they say: with the way there and back within the time that all are
/// given to answer.
pub const CRASH_SEARCH_BUDGET: Duration = Duration::from_secs(1);
/// Peers that keep a report: one of them may be gone as well.
pub const CRASH_COPIES: usize = 2;

/// Bytes of what a supervisor says during one life of its worker: a hundred lines, of which there are a few.
pub const DECK_SAID_BYTES: u64 = 64 * 1024;

/// Between two looks of the supervisor at its worker.
pub const WATCH_TICK: Duration = Duration::from_millis(250);
/// A runtime that does not turn for so long, while its process lives, turns no more: ten times what a busy one takes.
pub const RUNTIME_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Between two beats of the runtime.
pub const RUNTIME_BEAT: Duration = Duration::from_millis(250);

/// How long a crash sender may take, with all peers together.
pub const CRASH_SENDER_BUDGET: Duration = Duration::from_secs(10);

/// Ends in a row, each soon after its start, after which a rescue console is served in place of a worker: one more of the same
/// would only say the same, and with the pauses between them a passing cause has had its time.
pub const RESCUE_AFTER_ENDS: u32 = 5;
/// How long everything stored is read through at most, when an operator asks for it.
pub const RESCUE_EXAMINE_MAX: Duration = Duration::from_secs(900);
