//! Writes `tracing` events to standard error and to the log in the directory `blackbox/log`. A
//! bounded queue feeds the writer thread, so logging never waits for the disk. Dropped lines are
//! counted and reported. [`ringfort_observe::flood`] rate-limits each call site.
//!
//! Operators can temporarily change the log level of a `tracing` target (a module).
//!
//! Each line has a [`Stamp`], a timestamp from a hybrid logical clock (HLC). The stamps order the
//! lines of different nodes.

use std::collections::{BTreeMap, VecDeque};
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use tracing::Metadata;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::logs::stderr::StderrWriter;
use ringfort_base::codec::Blob;
use ringfort_base::flight::supervisor_log;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_SEGMENT_BYTES, LOG_TARGET_BYTES_MAX};
use ringfort_base::time::{self, Uptime, WallTime};
use ringfort_base::{flight, module_name};
use ringfort_observe::flood::{FloodVerdict, LogRateLimiter};
use ringfort_observe::logline;
use ringfort_observe::logline::{LineHead, LogRecord, text};
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::search::Level;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::cluster::LogClock;
use ringfort_store::log_file::read::{Line, Reader};
use ringfort_store::log_file::{LineProperties, SizeLimits, Writer};

pub mod layer;
mod stderr;

/// The maximum size of one node's log, about a million lines. That lasts for months on an idle
/// node, and for a day on a node in trouble.
const LOG_BYTES_MAX: u64 = 192 * 1024 * 1024;
/// The capacity of the writer's queue. It is enough for one second of lines, even if several call
/// sites flood the log.
const LOG_QUEUE_LINES_MAX: usize = 8192;
const LOG_QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long the writer sleeps when idle. This bounds how late it reports dropped lines and removes
/// expired temporary levels.
const WRITER_IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// How often the log is synced while lines arrive. A power cut loses at most this period's lines.
const LOG_SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of temporary log levels in effect at once.
const TEMPORARY_LEVELS_MAX: usize = 32;
/// A level may be changed for at most this long, which is enough to wait overnight for a problem.
const LOG_LEVEL_DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// The default `EnvFilter` directives. The configured filter is appended to them, so it can
/// override them.
///
/// `h2` warns about every bad HTTP/2 frame, so any client could flood the log. `openraft` logs
/// every step, and logs an unresponsive node as an error. Ringfort's `control` crate logs the
/// important Raft events itself.
const DEFAULT_DIRECTIVES: &str = "h2=error,openraft=off";

/// The `tracing` target for messages about the log itself.
const INTERNAL_TARGET: &str = "ringfort::log";

/// The directory of this node's log, under `blackbox`.
pub const LOG_DIR: &str = "log";

/// The format of the lines on standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StderrStyle {
    Terminal,
    /// For systemd's journal. Each line has a priority prefix. It has no time, because systemd adds
    /// one.
    Journal,
    Plain,
}

/// A temporary change of a log level.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct TemporaryLevel {
    pub target: String,
    /// The least important level that is logged.
    pub level: Level,
    /// When the change ends, in milliseconds since 1970.
    pub until_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LevelError {
    #[error("`{target}` is not a part of the program: write it as ringfort::store, or h2")]
    InvalidTarget { target: String },
    #[error("a level is changed for 1 s to {} h; nothing was changed", LOG_LEVEL_DURATION_MAX.as_secs() / 3600)]
    InvalidDuration,
    #[error(
        "{TEMPORARY_LEVELS_MAX} levels are changed already; wait until one of them ends, or change one of those"
    )]
    TooMany,
}

/// Lines that wait to be written to the log file.
#[derive(Default)]
struct RecordQueue {
    records: VecDeque<LogRecord>,
    bytes: usize,
    /// The number of lines dropped because the queue was full, since the writer last emptied it.
    dropped_count: u64,
    is_closing: bool,
}

struct LogsState {
    last_stamp: AtomicU64,
    queue: Mutex<RecordQueue>,
    queue_changed: Condvar,
    /// The rate limiter for each call site.
    rate_limiter: Mutex<LogRateLimiter<CallSite>>,
    /// The total number of lines that did not reach the log file.
    lost_lines: AtomicU64,
    stderr: Mutex<StderrWriter>,
    /// The number of lines that standard error did not accept.
    stderr_dropped: AtomicU64,
    batches_written: watch::Sender<u64>,
    filter: Mutex<FilterState>,
    style: StderrStyle,
    log_file: OnceLock<LogFile>,
}

struct FilterState {
    /// The configured filter directives, to which the temporary levels are added.
    configured_filter: String,
    temporary_levels: Vec<TemporaryLevel>,
    handle: Option<reload::Handle<EnvFilter, Registry>>,
}

struct LogFile {
    dir: PathBuf,
    writer_thread: Mutex<Option<thread::JoinHandle<()>>>,
}

/// A `tracing` macro call in the source code, identified by the address of its metadata.
#[derive(Debug, Clone, Copy)]
struct CallSite(&'static Metadata<'static>);

impl CallSite {
    fn address(&self) -> usize {
        std::ptr::from_ref(self.0).addr()
    }
}

impl PartialEq for CallSite {
    fn eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }
}

impl Eq for CallSite {}

impl PartialOrd for CallSite {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for CallSite {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.address().cmp(&other.address())
    }
}

/// A handle to the process's logging system. Cheap to clone.
#[derive(Clone)]
pub struct Logs(Arc<LogsState>);

impl LogClock for Logs {
    fn next_timestamp(&self) -> u64 {
        Self::stamp(self).0
    }

    fn observe(&self, stamp: u64) {
        Self::observe_stamp(self, Stamp(stamp));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct DroppedLineCounts {
    /// Lines dropped because one call site logged too much.
    #[serde(rename = "flooded")]
    pub rate_limited_count: u64,
    /// Lines that did not reach the log file, for example because the queue or the disk was full.
    #[serde(rename = "lost")]
    pub lost_count: u64,
    /// Lines that were not shown on standard error, because nobody reads it.
    #[serde(rename = "unshown")]
    pub stderr_dropped_count: u64,
}

/// Extracts a line's properties for the log's index.
pub fn indexed_properties(line: &[u8]) -> Option<LineProperties> {
    let head = logline::parse_head(line)?;
    Some(LineProperties {
        timestamp: head.key.stamp.0,
        level: head.level.number(),
        search_bits: head.target_bits,
    })
}

pub fn reader(dir: PathBuf) -> Reader {
    Reader::new(dir, indexed_properties)
}

/// Returns the header of a log's newest line.
pub(crate) fn last_line_header(reader: &Reader) -> io::Result<Option<LineHead>> {
    let last_line = reader.tail(1)?.pop();
    Ok(last_line.and_then(|line| logline::parse_head(&line.bytes)))
}

/// Appends a record to a log, without flushing it.
pub(crate) fn append(writer: &mut Writer, record: &LogRecord) -> io::Result<()> {
    let line = record.encode();
    writer.append(&indexed_properties(&line).unwrap_or_default(), &line)?;
    Ok(())
}

/// Converts lines to the form in which they are sent to a peer.
pub(crate) fn to_blobs(lines: Vec<Line>) -> Vec<Blob> {
    Vec::from_iter(lines.into_iter().map(|line| Blob(line.bytes.into())))
}

/// Returns the upper bound on HLC timestamps for a search that has no end time. The bound is
/// shortly after the current time, to exclude lines written while a clock was ahead. Returns
/// `u64::MAX` if `since_ms` is later than that bound, or if the current time is implausibly early.
///
/// When searching a copy of another node's log, pass its last timestamp as `copy_last_stamp`. The
/// bound then covers the whole copy, because that node's clock may have been ahead until it
/// stopped.
pub(super) fn open_ended_search_limit(since_ms: u64, copy_last_stamp: Option<Stamp>) -> u64 {
    let latest_ms = dates::latest_plausible_ms(
        WallTime::now()
            .as_millis()
            .max(copy_last_stamp.map_or(0, Stamp::ms)),
    );

    match latest_ms {
        Some(latest_ms) if since_ms <= latest_ms => Stamp::end_of_ms(latest_ms).0,
        Some(_) | None => u64::MAX,
    }
}

impl Logs {
    /// Creates the logging system. It receives events only after [`Self::install_subscriber`], and
    /// writes a file only after [`Self::start_writing`].
    pub fn new() -> Self {
        let style = match (
            io::stderr().is_terminal(),
            is_systemd_journal(&io::stderr()),
        ) {
            (true, _) => StderrStyle::Terminal,
            (false, true) => StderrStyle::Journal,
            (false, false) => StderrStyle::Plain,
        };
        let filter = FilterState {
            configured_filter: "info".to_owned(),
            temporary_levels: Vec::new(),
            handle: None,
        };

        Self(Arc::new(LogsState {
            last_stamp: AtomicU64::new(0),
            queue: Mutex::default(),
            queue_changed: Condvar::new(),
            rate_limiter: Mutex::default(),
            lost_lines: AtomicU64::new(0),
            stderr: Mutex::new(StderrWriter::new()),
            stderr_dropped: AtomicU64::new(0),
            batches_written: watch::Sender::new(0),
            filter: Mutex::new(filter),
            style,
            log_file: OnceLock::new(),
        }))
    }

    /// Installs this log as the global subscriber, with `filter`.
    pub fn install_subscriber(&self, filter: &str) {
        let (filter_layer, handle) = reload::Layer::new(build_filter(filter, &[]));
        let subscriber = Registry::default()
            .with(filter_layer)
            .with(layer::Layer::new(self.clone()));
        // This fails only if a global subscriber is already set.
        let _already_set = tracing::subscriber::set_global_default(subscriber);

        let mut filter_state = self.0.filter.lock();
        filter.clone_into(&mut filter_state.configured_filter);
        filter_state.handle = Some(handle);
    }

    /// Replaces the filter. Temporary levels stay in force.
    pub fn set_filter(&self, filter: &str) {
        let mut filter_state = self.0.filter.lock();
        filter.clone_into(&mut filter_state.configured_filter);
        filter_state.apply();
    }

    /// Changes the level of a target for `duration_ms` milliseconds.
    pub fn set_temporary_level(
        &self,
        target: &str,
        level: Level,
        duration_ms: u64,
    ) -> Result<TemporaryLevel, LevelError> {
        check_temporary_level(target, duration_ms)?;

        let until = WallTime::now() + Duration::from_millis(duration_ms);
        let temporary_level = TemporaryLevel {
            target: target.to_owned(),
            level,
            until_ms: until.as_millis(),
        };

        let mut filter_state = self.0.filter.lock();
        filter_state
            .temporary_levels
            .retain(|existing| existing.target != target);
        if filter_state.temporary_levels.len() >= TEMPORARY_LEVELS_MAX {
            return Err(LevelError::TooMany);
        }
        filter_state.temporary_levels.push(temporary_level.clone());
        filter_state.apply();
        Ok(temporary_level)
    }

    pub fn temporary_levels(&self) -> Vec<TemporaryLevel> {
        self.0.filter.lock().temporary_levels.clone()
    }

    /// Ends the temporary levels that have expired.
    fn expire_temporary_levels(&self) {
        let now = WallTime::now();
        // Also end a level whose end time is further away than the longest allowed duration. That
        // level was set while the clock was ahead.
        let valid_end_times = now + Duration::from_millis(1)
            ..=now + LOG_LEVEL_DURATION_MAX + Duration::from_millis(dates::AHEAD_MS_MAX);

        let mut filter_state = self.0.filter.lock();
        let (expired, remaining): (Vec<TemporaryLevel>, _) =
            std::mem::take(&mut filter_state.temporary_levels)
                .into_iter()
                .partition(|temporary_level| {
                    !valid_end_times.contains(&WallTime::from_millis(temporary_level.until_ms))
                });
        filter_state.temporary_levels = remaining;
        if !expired.is_empty() {
            filter_state.apply();
        }
        drop(filter_state);

        for temporary_level in expired {
            tracing::info!(part = temporary_level.target, "a level is as it was before");
        }
    }

    /// Returns the HLC timestamp for a line that is logged now.
    pub fn stamp(&self) -> Stamp {
        let wall_ms = WallTime::now().as_millis();
        let next = |last| Stamp(last).reset_if_ahead_of(wall_ms).next(wall_ms);
        let update = self
            .0
            .last_stamp
            .try_update(Ordering::AcqRel, Ordering::Acquire, |last| {
                Some(next(last).0)
            });
        next(update.unwrap_or_else(|last| last))
    }

    /// Advances the HLC to `stamp`, so that later local timestamps are higher. Ignores a `stamp`
    /// that is implausibly far in the future.
    pub fn observe_stamp(&self, stamp: Stamp) {
        let wall_ms = WallTime::now().as_millis();
        let _unchanged =
            self.0
                .last_stamp
                .try_update(Ordering::AcqRel, Ordering::Acquire, |last| {
                    let merged = Stamp(last).receive(stamp, wall_ms);
                    (merged.0 != last).then_some(merged.0)
                });
    }

    /// Starts writing the log to `dir`, including the lines queued so far. If this function fails,
    /// lines are written to standard error only.
    pub fn start_writing(&self, dir: &Path, node: NodeId) -> io::Result<()> {
        let size_limits = SizeLimits {
            segment_bytes: LOG_SEGMENT_BYTES,
            total_bytes: LOG_BYTES_MAX,
        };
        let writer = Writer::open(dir, size_limits, indexed_properties)?;

        let last_header = last_line_header(&writer.reader())?;
        if let Some(last_header) = last_header {
            self.observe_stamp(last_header.key.stamp);
        }

        let logs = self.clone();
        let next_sequence_number =
            last_header.map_or(1, |last_header| last_header.key.sequence_number + 1);
        let run_writer_thread = move || {
            WriterThread {
                logs,
                writer,
                node,
                next_sequence_number,
                supervisor_log_offset: 0,
                synced_at: time::mono(),
                has_unsynced_lines: false,
            }
            .run()
        };
        let thread = thread::Builder::new()
            .name("log".to_owned())
            .spawn(run_writer_thread)?;

        let log = LogFile {
            dir: dir.to_owned(),
            writer_thread: Mutex::new(Some(thread)),
        };
        let _already_set = self.0.log_file.set(log);
        Ok(())
    }

    /// Writes the queued lines and stops the writer.
    pub fn close(&self) {
        self.0.queue.lock().is_closing = true;
        self.0.queue_changed.notify_all();

        let writer_thread = self
            .0
            .log_file
            .get()
            .and_then(|log| log.writer_thread.lock().take());
        if let Some(writer_thread) = writer_thread {
            // Ignore a panic of the writer thread, because no writer is left to log it.
            let _join_result = writer_thread.join();
        }
    }

    /// Returns a reader of the log file, or `None` if no file is being written yet.
    pub fn file_reader(&self) -> Option<Reader> {
        self.0.log_file.get().map(|log| reader(log.dir.clone()))
    }

    /// Returns a watch channel that counts the batches of lines written to the log file.
    pub fn watch_batches_written(&self) -> watch::Receiver<u64> {
        self.0.batches_written.subscribe()
    }

    pub fn dropped_line_counts(&self) -> DroppedLineCounts {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let lost_count = load(&self.0.lost_lines);
        let stderr_dropped_count = load(&self.0.stderr_dropped);
        DroppedLineCounts {
            rate_limited_count: self.0.rate_limiter.lock().dropped_total(),
            lost_count,
            stderr_dropped_count,
        }
    }

    /// Applies the call site's rate limit to a line. If the line is allowed, the result includes
    /// the number of lines from that call site that were dropped before it.
    fn check_rate_limit(&self, metadata: &'static Metadata<'static>) -> FloodVerdict {
        self.0
            .rate_limiter
            .lock()
            .admit_line(CallSite(metadata), Uptime::now().as_millis())
    }

    /// Removes and returns the queued lines. The supervisor process has no log file, so it passes
    /// these lines to its child, the worker process, to be written there.
    pub(super) fn take_queued_records(&self) -> Vec<LogRecord> {
        let mut queue = self.0.queue.lock();
        queue.bytes = 0;
        std::mem::take(&mut queue.records).into()
    }

    /// Shows `body` on standard error and queues the record.
    fn emit(&self, record: LogRecord, body: &str) {
        self.write_to_stderr(record.level, body);
        self.enqueue(record);
    }

    fn enqueue(&self, record: LogRecord) {
        let mut queue = self.0.queue.lock();
        // Take the timestamp under the lock, so that the log is in timestamp order.
        let record = LogRecord {
            stamp: self.stamp(),
            ..record
        };

        let bytes = record.message.len() + record.target.len() + 256;
        if queue.is_closing
            || queue.records.len() >= LOG_QUEUE_LINES_MAX
            || queue.bytes + bytes > LOG_QUEUE_BYTES_MAX
        {
            queue.dropped_count += 1;
            self.0.lost_lines.fetch_add(1, Ordering::Relaxed);
            return;
        }

        queue.bytes += bytes;
        queue.records.push_back(record);
        drop(queue);
        self.0.queue_changed.notify_one();
    }

    fn write_to_stderr(&self, level: Level, body: &str) {
        let wall_ms = WallTime::now().as_millis();
        // Copy the line to the crash buffer, which outlives this process. After a crash, the
        // supervisor process reads the last lines from there, even if they never reached the disk.
        flight::record_log_line(format_line(wall_ms, level, body, StderrStyle::Plain).as_bytes());

        let line = format_line(wall_ms, level, body, self.0.style);
        if !self.0.stderr.lock().write_line(&line) {
            self.0.stderr_dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Builds a record of a message about the log itself.
    fn internal_record(
        &self,
        level: Level,
        message: &str,
        fields: BTreeMap<String, String>,
    ) -> LogRecord {
        LogRecord {
            stamp: self.stamp(),
            node: NodeId(0),
            sequence_number: 0,
            level,
            target: INTERNAL_TARGET.to_owned(),
            message: message.to_owned(),
            fields,
            spans: Vec::new(),
        }
    }

    fn report_dropped(&self, call_site: &str, dropped_count: u64) {
        let fields = BTreeMap::from([
            ("dropped".to_owned(), dropped_count.to_string()),
            (
                "place".to_owned(),
                call_site.trim_start_matches("event ").to_owned(),
            ),
        ]);

        let record = self.internal_record(
            Level::Warn,
            "one place logged too much; lines of it were left out",
            fields,
        );
        let body = text::format_body(&record);
        self.emit(record, &body);
    }
}

/// Validates the target and the duration of a temporary log level.
pub fn check_temporary_level(target: &str, duration_ms: u64) -> Result<(), LevelError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':' | '-');
    if target.is_empty() || target.len() > LOG_TARGET_BYTES_MAX || !target.chars().all(is_allowed) {
        return Err(LevelError::InvalidTarget {
            target: text::escape_single_line(&target.chars().take(64).collect::<String>()),
        });
    }
    if !(1000..=time::millis(LOG_LEVEL_DURATION_MAX)).contains(&duration_ms) {
        return Err(LevelError::InvalidDuration);
    }
    Ok(())
}

impl Default for Logs {
    fn default() -> Self {
        Self::new()
    }
}

impl FilterState {
    fn apply(&self) {
        if let Some(handle) = &self.handle {
            // Ignore the error: a reload fails only if the subscriber no longer exists.
            let _reload_result = handle.reload(build_filter(
                &self.configured_filter,
                &self.temporary_levels,
            ));
        }
    }
}

/// Returns the environment variable that makes a child process format its lines for systemd's
/// journal when it writes them to `pipe`. Returns `None` if this process's own standard error is
/// not the journal.
pub fn journal_env_for_pipe(pipe: &impl AsFd) -> Option<(&'static str, String)> {
    let stat = rustix::fs::fstat(pipe).ok()?;
    if !is_systemd_journal(&std::io::stderr()) {
        return None;
    }

    Some(("JOURNAL_STREAM", format!("{}:{}", stat.st_dev, stat.st_ino)))
}

/// Returns whether `file` is systemd's journal. The presence of `JOURNAL_STREAM` is not enough,
/// because a process inherits the variable even if its output is redirected.
fn is_systemd_journal(file: &impl AsFd) -> bool {
    let matches_variable = |stat: rustix::fs::Stat| {
        std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", stat.st_dev, stat.st_ino))
    };
    rustix::fs::fstat(file).is_ok_and(matches_variable)
}

/// Builds a filter from the default directives, `configured_filter` and the temporary levels. If
/// the result is invalid, uses `info` in place of `configured_filter`.
fn build_filter(configured_filter: &str, temporary_levels: &[TemporaryLevel]) -> EnvFilter {
    let overrides: String = temporary_levels
        .iter()
        .map(|temporary| format!(",{}={}", temporary.target, temporary.level))
        .collect();
    let directives_with = |filter: &str| {
        module_name::filter_with_compiler_names(&format!(
            "{DEFAULT_DIRECTIVES},{filter}{overrides}"
        ))
    };
    EnvFilter::try_new(directives_with(configured_filter))
        .unwrap_or_else(|_invalid| EnvFilter::new(directives_with("info")))
}

fn format_line(wall_ms: u64, level: Level, body: &str, style: StderrStyle) -> String {
    let timestamp = time::rfc3339(wall_ms);
    let level_name = level.name().to_uppercase();
    match style {
        StderrStyle::Plain => format!("{timestamp} {level_name:>5} {body}\n"),
        StderrStyle::Terminal => {
            let colour = match level {
                Level::Error => 31,
                Level::Warn => 33,
                Level::Info => 32,
                Level::Debug => 34,
                Level::Trace => 35,
            };
            format!("\x1b[2m{timestamp}\x1b[0m \x1b[{colour}m{level_name:>5}\x1b[0m {body}\n")
        }
        StderrStyle::Journal => {
            let priority = level.syslog_priority();
            let lines = body.lines().map(|line| format!("<{priority}>{line}\n"));
            lines.collect()
        }
    }
}

/// The state of the writer thread, which appends the queued lines to the log file.
struct WriterThread {
    logs: Logs,
    writer: Writer,
    node: NodeId,
    /// The sequence number of the next line.
    next_sequence_number: u64,
    /// How many bytes of the supervisor's log have been copied into this log.
    supervisor_log_offset: u64,
    synced_at: std::time::Instant,
    has_unsynced_lines: bool,
}

impl WriterThread {
    fn run(mut self) {
        loop {
            let (batch, dropped_count, is_closing) = self.wait_for_batch();
            if dropped_count > 0 {
                let fields = BTreeMap::from([("dropped".to_owned(), dropped_count.to_string())]);
                let notice = self.logs.internal_record(
                    Level::Warn,
                    "lines did not go into the log: too many came at once",
                    fields,
                );
                self.logs
                    .write_to_stderr(notice.level, &text::format_body(&notice));
                self.write(vec![notice]);
            }

            self.write(batch);
            self.handle_tick();

            if is_closing {
                let _sync_result = self.writer.sync();
                return;
            }
        }
    }

    /// Returns the next lines, the number of dropped ones, and whether the log is closing. Waits at
    /// most [`WRITER_IDLE_INTERVAL`].
    fn wait_for_batch(&mut self) -> (Vec<LogRecord>, u64, bool) {
        let mut queue = self.logs.0.queue.lock();
        let is_idle = |queue: &mut RecordQueue| {
            queue.records.is_empty() && queue.dropped_count == 0 && !queue.is_closing
        };
        self.logs
            .0
            .queue_changed
            .wait_while_for(&mut queue, is_idle, WRITER_IDLE_INTERVAL);
        queue.bytes = 0;
        let batch = std::mem::take(&mut queue.records).into();
        (
            batch,
            std::mem::take(&mut queue.dropped_count),
            queue.is_closing,
        )
    }

    fn write(&mut self, batch: Vec<LogRecord>) {
        if batch.is_empty() {
            return;
        }

        let mut lost_count = 0;
        for record in batch {
            let line = LogRecord {
                node: self.node,
                sequence_number: self.next_sequence_number,
                ..record
            }
            .encode();
            let append_result =
                indexed_properties(&line).map(|properties| self.writer.append(&properties, &line));
            if matches!(append_result, Some(Ok(_))) {
                self.next_sequence_number += 1
            } else {
                lost_count += 1
            }
        }

        if self.writer.flush().is_err() {
            lost_count += 1;
        }

        self.logs
            .0
            .lost_lines
            .fetch_add(lost_count, Ordering::Relaxed);
        self.has_unsynced_lines = true;
        self.logs
            .0
            .batches_written
            .send_modify(|batches| *batches += 1);
    }

    /// Reports dropped lines, ends expired temporary levels, copies the supervisor process's lines
    /// and syncs the log.
    fn handle_tick(&mut self) {
        let unreported_drops = self
            .logs
            .0
            .rate_limiter
            .lock()
            .take_quiet_site_drops(Uptime::now().as_millis());
        for (call_site, dropped_count) in unreported_drops {
            self.logs.report_dropped(call_site.0.name(), dropped_count);
        }

        self.logs.expire_temporary_levels();
        self.copy_supervisor_log();

        if self.has_unsynced_lines && self.synced_at.elapsed() >= LOG_SYNC_INTERVAL {
            // Ignore the error, because the log stays useful even if it cannot be synced.
            let _sync_result = self.writer.sync();
            (self.synced_at, self.has_unsynced_lines) = (time::mono(), false);
        }
    }

    /// Copies the new lines of the supervisor (the parent process) into this log. Each line gets a
    /// new timestamp to keep the log ordered, and keeps its original time in the field `said_at`.
    /// The supervisor has already written the lines to standard error.
    fn copy_supervisor_log(&mut self) {
        let lines = supervisor_log::read_from(self.supervisor_log_offset);
        self.supervisor_log_offset += lines.len() as u64;

        for mut record in lines
            .split(|byte| *byte == b'\n')
            .filter_map(LogRecord::parse)
        {
            record
                .fields
                .insert("said_at".to_owned(), time::rfc3339(record.stamp.ms()));
            self.logs.enqueue(record);
        }
    }
}
