//! Limits of the logs: the log, the timeline, and what is kept of other nodes' logs.

use std::time::Duration;

/// Bytes of one line of a log: a message of a screen or two with its fields, a backtrace's worth at most.
pub const LOG_LINE_BYTES_MAX: usize = 32 * 1024;
/// Bytes after which a block of a log ends: one read of a disk, some hundred lines of which all are skipped at once.
pub const LOG_BLOCK_BYTES: usize = 64 * 1024;
/// Bytes of one segment of a log: this much of the oldest lines goes when there is no room for more.
pub const LOG_SEGMENT_BYTES: u64 = 8 * 1024 * 1024;
/// Lines of one page of a log: what somebody scrolls through.
pub const LOG_PAGE_LINES_MAX: usize = 1000;
/// Bytes of one page of a log: with others of its kind it still fits a frame between nodes.
pub const LOG_PAGE_BYTES_MAX: usize = 1024 * 1024;

/// Bytes of one field of a line, and of one span.
pub const LOG_FIELD_BYTES_MAX: usize = 1024;
/// Bytes of a target: a path of modules.
pub const LOG_TARGET_BYTES_MAX: usize = 128;
/// Bytes of a text or expression that is looked for: a long line of a terminal.
pub const LOG_SEARCH_BYTES_MAX: usize = 256;
/// Milliseconds by which another node's stamp may lie ahead of the own wall clock and still be taken in.
pub const LOG_AHEAD_MS_MAX: u64 = 60_000;
/// Lines of a page where nobody says: about what a screen or two show.
pub const LOG_PAGE_LINES: usize = 200;

/// Nodes whose logs one node keeps: two are its own part, others were when the layout was another.
pub const BOXES_MAX: usize = 8;
/// Bytes that one node keeps of another: what a small machine can spare. Its log, timeline and figures are in it, their
/// indexes, and its crash reports.
pub const BOX_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Lines on one page of the console: about 60 KiB.
pub const LOG_ROWS_MAX: usize = 100;

/// Entries that one node tells, and a page shows: with the longest texts still below a message between nodes.
pub const TIMELINE_PAGE_MAX: usize = 500;
/// Entries shown where nobody says how many.
pub const TIMELINE_PAGE: usize = 200;
/// What follows from something does so within this time: replacing a voter, or the first repair, takes the longest.
pub const TIMELINE_CAUSE_MS: u64 = 5 * 60 * 1000;

/// Lines of the log in a bundle: 8 MiB of text, a twentieth of that packed.
pub const BUNDLE_LOG_LINES: usize = 40_000;
/// Whole crash reports in a bundle.
pub const BUNDLE_CRASHES: usize = 50;

/// How long a mail waits for its relay.
pub const MAIL_KEPT: Duration = Duration::from_secs(3 * 24 * 3600);
