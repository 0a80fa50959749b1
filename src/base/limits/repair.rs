//! Limits of anti-entropy: how fast partitions are scanned and compared.

use std::time::Duration;

/// How long a partition must be without writes before a differing root counts as a fault.
pub const SETTLED_AFTER: Duration = Duration::from_secs(1);
/// The approximate rate at which a search for differing keys reads small values, within the
/// background budget. It is used only for estimates.
pub const SEARCH_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;

/// How often two owners compare the Merkle roots of the partitions that both own. All 256 roots
/// take 4 KiB.
pub const ROOTS_EVERY: Duration = Duration::from_secs(5);
/// How many comparisons of partitions may be in progress on a node. Most of them wait between two
/// checks, and more would only hold more keys in memory.
pub const COMPARISONS_AT_ONCE: usize = 64;
/// How many comparisons may read, fetch and send objects at once, each at up to
/// `HANDOFF_BYTES_PER_SECOND`.
pub const COMPARISONS_AT_WORK: usize = 4;
/// Repair waits while more bytes than this are not yet indexed, so that devices have priority. It
/// is a quarter of the amount that makes them wait.
pub const REPAIR_OVERLAY_BYTES: usize = crate::limits::OVERLAY_BYTES_MAX / 4;

/// After a forward jump, the wall clock must hold for at least this long, and at most twice as
/// long, before values are removed by it. A clock that goes wrong on Friday evening is noticed on
/// Monday. The cost is the space of values written before the jump.
pub const CLOCK_BELIEVED_AFTER: Duration = Duration::from_secs(72 * 3600);
