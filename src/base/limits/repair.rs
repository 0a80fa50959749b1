//! Limits of anti-entropy: how fast partitions are scanned and compared.

use std::time::Duration;

/// How long a partition must be without writes before differing Merkle roots count as a real
/// divergence.
pub const PARTITION_QUIET_AFTER: Duration = Duration::from_secs(1);
/// The approximate read rate of the throttled scan for differing keys, if values are small. It is
/// used only to estimate how long a repair takes.
pub const REPAIR_SCAN_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;

/// How often two nodes compare the Merkle roots of the partitions that both own. The roots of all
/// 256 partitions take 4 KiB.
pub const ROOT_COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of unfinished partition comparisons on a node, active or waiting. Most are
/// only waiting to recheck their differing keys. So a higher limit would not speed up repair, and
/// would hold more keys in memory.
pub const PENDING_COMPARISONS_MAX: usize = 64;
/// How many comparisons may read, fetch and send objects at once, each at up to
/// `HANDOFF_BYTES_PER_SECOND`.
pub const ACTIVE_COMPARISONS_MAX: usize = 4;
/// Repair pauses while the indexing backlog exceeds this many bytes, so that client writes have
/// priority. Client writes are refused at four times this backlog.
pub const REPAIR_UNINDEXED_BYTES_MAX: usize = crate::limits::UNINDEXED_BYTES_MAX / 4;

/// The minimum time before a node trusts a forward jump of its wall clock. Until then, the node
/// ignores the jump when it deletes expired values that were written before the jump. Three days
/// give an operator until Monday to correct a clock that went wrong on Friday evening.
///
/// The actual wait can be twice as long. Time is divided into windows of this length, and a jump is
/// trusted at the end of the window after the one in which it occurred.
pub const CLOCK_TRUSTED_AFTER: Duration = Duration::from_secs(72 * 3600);
