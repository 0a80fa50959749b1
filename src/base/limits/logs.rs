//! Limits of the log, the event timeline, and the copies of other nodes' logs.

use std::time::Duration;

/// The maximum size of one log line. It is enough for a backtrace, or for a message that fills two
/// screens plus its fields.
pub const LOG_LINE_BYTES_MAX: usize = 32 * 1024;
/// The size of a log block, the unit that a search either reads or skips. A block takes one disk
/// read and holds a few hundred lines.
pub const LOG_BLOCK_BYTES: usize = 64 * 1024;
/// The size of one log segment. A full log drops its oldest lines one segment at a time.
pub const LOG_SEGMENT_BYTES: u64 = 8 * 1024 * 1024;
/// The maximum number of lines in one page of log search results. A person is unlikely to scroll
/// through more.
pub const LOG_PAGE_LINES_MAX: usize = 1000;
/// The maximum size of one page of log lines. Several pages still fit into one network frame.
pub const LOG_PAGE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size of one field of a log line, and of one `tracing` span as text.
pub const LOG_FIELD_BYTES_MAX: usize = 1024;
/// The maximum size of a log line's target, which is a module path.
pub const LOG_TARGET_BYTES_MAX: usize = 128;
/// The maximum size of a search text or expression. It is about the length of a long terminal line.
pub const LOG_SEARCH_BYTES_MAX: usize = 256;
/// How far another node's hybrid logical clock (HLC) timestamp may be ahead of the local wall clock
/// and still be accepted.
pub const PEER_CLOCK_AHEAD_MS_MAX: u64 = 60_000;
/// The default number of lines in one page of log search results: one or two screens.
pub const LOG_PAGE_LINES_DEFAULT: usize = 200;

/// The maximum number of black boxes on one node. A black box is a copy of one peer's logs. Only
/// two peers at a time send their logs to a node, but the node also keeps the boxes of earlier
/// senders.
pub const BLACK_BOXES_MAX: usize = 8;
/// The maximum size of one black box. It covers the peer's crash reports, and the peer's log,
/// timeline and metrics with their indexes. Even a small machine can spare this much.
pub const BLACK_BOX_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The maximum number of log lines on one page of the console: about 60 KiB.
pub const CONSOLE_LOG_ROWS_MAX: usize = 100;

/// The maximum number of timeline entries in one page, and in one node's response. That many fit
/// into one message between nodes, even with the longest texts.
pub const TIMELINE_PAGE_MAX: usize = 500;
/// The default number of entries in a page of the timeline.
pub const TIMELINE_PAGE_DEFAULT: usize = 200;
/// The timeline links an event to its cause only if they are at most this far apart. This covers
/// even the slowest consequences: the replacement of a Raft voter, and the first anti-entropy
/// repair.
pub const TIMELINE_CAUSE_WINDOW_MS: u64 = 5 * 60 * 1000;

/// How many log lines a support bundle (a diagnostics archive) holds. They take 8 MiB as text, and
/// a twentieth of that when compressed.
pub const BUNDLE_LOG_LINES: usize = 40_000;
/// How many complete crash reports a support bundle holds.
pub const BUNDLE_CRASH_REPORTS: usize = 50;

/// How long an email stays queued if the SMTP relay does not accept it.
pub const UNSENT_MAIL_TTL: Duration = Duration::from_secs(3 * 24 * 3600);
