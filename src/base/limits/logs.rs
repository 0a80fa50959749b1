//! Limits of the logs: the log, the timeline, and what is kept of other nodes' logs.

use std::time::Duration;

/// The maximum size of one log line. It holds a message of a screen or two with its fields, or a
/// backtrace.
pub const LOG_LINE_BYTES_MAX: usize = 32 * 1024;
/// Bytes at which a log block ends: one disk read, and a few hundred lines that a search can skip
/// at once.
pub const LOG_BLOCK_BYTES: usize = 64 * 1024;
/// Bytes of one log segment. A full log drops this much of its oldest lines at a time.
pub const LOG_SEGMENT_BYTES: u64 = 8 * 1024 * 1024;
/// Lines of one log page: as many as a person scrolls through.
pub const LOG_PAGE_LINES_MAX: usize = 1000;
/// The maximum size of one log page. Several pages still fit into a frame between nodes.
pub const LOG_PAGE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size of one field of a line, and of one span.
pub const LOG_FIELD_BYTES_MAX: usize = 1024;
/// The maximum size of a target, which is a module path.
pub const LOG_TARGET_BYTES_MAX: usize = 128;
/// The maximum size of a search text or expression, which is about a long terminal line.
pub const LOG_SEARCH_BYTES_MAX: usize = 256;
/// Milliseconds by which another node's stamp may be ahead of the local wall clock and still be
/// accepted.
pub const LOG_AHEAD_MS_MAX: u64 = 60_000;
/// The default number of lines in a page, which fill a screen or two.
pub const LOG_PAGE_LINES: usize = 200;

/// The maximum number of nodes whose logs one node keeps. Two are its current share, and the rest
/// remain from earlier layouts.
pub const BOXES_MAX: usize = 8;
/// How many bytes one node keeps for another, which even a small machine can spare. This covers the
/// log, timeline and figures, their indexes, and the crash reports.
pub const BOX_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Lines on one page of the console: about 60 KiB.
pub const LOG_ROWS_MAX: usize = 100;

/// The maximum number of timeline entries that one node sends and a page shows. Even with the
/// longest texts, they fit into a message between nodes.
pub const TIMELINE_PAGE_MAX: usize = 500;
/// The default number of entries in a page of the timeline.
pub const TIMELINE_PAGE: usize = 200;
/// An effect follows its cause within this time. Replacing a voter and the first repair take the
/// longest.
pub const TIMELINE_CAUSE_MS: u64 = 5 * 60 * 1000;

/// How many log lines a bundle holds. They take 8 MiB as text, and a twentieth of that compressed.
pub const BUNDLE_LOG_LINES: usize = 40_000;
/// How many complete crash reports a bundle holds.
pub const BUNDLE_CRASHES: usize = 50;

/// How long an unsent mail is kept while it waits for its relay.
pub const MAIL_KEPT: Duration = Duration::from_secs(3 * 24 * 3600);
