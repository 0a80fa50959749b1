//! Limits of anti-entropy: how fast partitions are scanned and compared.

use std::time::Duration;

/// How long a partition must be without writes before differing Merkle roots count as a real
/// divergence.
pub const PARTITION_QUIET_AFTER: Duration = Duration::from_secs(1);
/// The approximate rate at which the search for keys that differ between replicas reads small
/// values, while throttled as background work. It is used only to estimate how long a repair takes.
pub const REPAIR_SCAN_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;

/// How often two owners compare the Merkle roots of the partitions that both own. All 256 roots
/// take 4 KiB.
pub const ROOT_COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// How many comparisons of partitions may be in progress on a node. Most of them are waiting for
/// their next check, so a higher limit would only hold more keys in memory.
pub const COMPARISONS_AT_ONCE: usize = 64;
/// How many comparisons may read, fetch and send objects at once, each at up to
/// `HANDOFF_BYTES_PER_SECOND`.
pub const ACTIVE_COMPARISONS_MAX: usize = 4;
/// Repair pauses while more than this many written bytes are not yet indexed, so that writes from
/// devices have priority. It is a quarter of the backlog at which those writes are refused.
pub const REPAIR_UNINDEXED_BYTES_MAX: usize = crate::limits::UNINDEXED_BYTES_MAX / 4;

/// After the wall clock jumps forward, it must stay steady for between one and two of these periods
/// before the new time is used to delete expired values. So a clock that goes wrong on Friday
/// evening can still be corrected on Monday. Meanwhile, values written before the jump keep using
/// space.
pub const CLOCK_TRUSTED_AFTER: Duration = Duration::from_secs(72 * 3600);
