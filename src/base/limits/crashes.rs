//! Limits of crash reports, and of the supervisor process, which restarts the worker process after
//! a crash.

use std::time::Duration;

/// The maximum size of one crash report. Several reports fit into an email, and a single report
/// fits into one frame between nodes.
pub const CRASH_REPORT_BYTES_MAX: usize = 1024 * 1024;
/// The maximum total size of the crash reports that a machine stores about one node. It is ample,
/// because a typical report is far smaller than `CRASH_REPORT_BYTES_MAX`.
pub const CRASH_BYTES_PER_NODE_MAX: u64 = 16 * 1024 * 1024;
/// The maximum number of entries in each list of a report, such as members and threads.
pub const CRASH_LIST_ENTRIES_MAX: usize = 64;
/// The maximum size of a backtrace. Ringfort's deepest stack has about a hundred frames.
pub const CRASH_BACKTRACE_BYTES_MAX: usize = 64 * 1024;
/// How long one node may search its crash reports. The search plus the network round trip must end
/// within the timeout of a cluster-wide query.
pub const CRASH_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many peers store a copy of a crash report. A single peer is not enough, because it may be
/// down too.
pub const CRASH_REPORT_COPIES: usize = 2;

/// How many bytes the supervisor may log during the lifetime of one worker. That is room for a
/// hundred lines, and the supervisor usually logs only a few.
pub const SUPERVISOR_LOG_BYTES_MAX: u64 = 64 * 1024;

/// How often the supervisor checks its worker.
pub const SUPERVISOR_TICK: Duration = Duration::from_millis(250);
/// The worker's async runtime counts as hung if it makes no progress for this long while the
/// process is alive. The stalls of a merely busy runtime last only a tenth as long.
pub const RUNTIME_HANG_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the worker's async runtime signals to the supervisor that it is making progress.
pub const RUNTIME_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The total time allowed for sending a crash report to all peers.
pub const CRASH_SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// If the worker exits soon after its start this many times in a row, the cause is unlikely to be
/// transient. The supervisor then rolls back to the previous release. If it cannot, it starts the
/// rescue console, a web page for diagnosis and repair.
pub const EXITS_BEFORE_RESCUE: u32 = 5;
/// The timeout for the rescue console's check of all stored data.
pub const RESCUE_EXAMINE_MAX: Duration = Duration::from_secs(900);
