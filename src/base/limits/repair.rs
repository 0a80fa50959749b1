//! Limits of anti-entropy: how fast partitions are looked through and compared.

use std::time::Duration;

/// How often it is looked for partitions that have to be looked through.
pub const SURVEY_TICK: Duration = Duration::from_millis(500);
/// How long a partition has to be left alone before it is looked through: while writes go on it would be for nothing.
pub const SURVEY_QUIET: Duration = Duration::from_secs(1);
/// Bytes of objects read a second to look through partitions: 100 MB take four seconds, and a disk does far more.
pub const SURVEY_BYTES_PER_SECOND: u64 = 32 * 1024 * 1024;

/// How often two owners compare the roots of what both own: 256 of them are 4 KiB.
pub const ROOTS_EVERY: Duration = Duration::from_secs(5);
/// Comparisons of partitions under way on a node. Most of them rest between two looks; more would only hold more names in
/// memory.
pub const COMPARISONS_AT_ONCE: usize = 64;
/// Of these at work: reading, bringing and sending objects, each as fast as a partition may come (`HANDOFF_BYTES_PER_SECOND`).
pub const COMPARISONS_AT_WORK: usize = 4;
/// Bytes on their way to the index above which repair waits: devices go first. A quarter of what makes them wait.
pub const REPAIR_OVERLAY_BYTES: usize = crate::limits::OVERLAY_BYTES_MAX / 4;

/// How long a wall clock has to stand after a jump forward, at least, before a value is removed by it: one that is wrong since
/// Friday evening is noticed on Monday. At most twice as long. It costs the room of values that were written before the jump.
pub const CLOCK_BELIEVED_AFTER: Duration = Duration::from_secs(72 * 3600);
