//! Writes `tracing` events to standard error and to the log `blackbox/log`. A bounded queue feeds
//! the writer thread, so logging never waits for the disk. Dropped lines are counted and reported.
//! [`ringfort_observe::flood`] limits each call site. Operators can change the level of a target
//! for a time.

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
use ringfort_base::flight::supervisor_log;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_SEGMENT_BYTES, LOG_TARGET_BYTES_MAX};
use ringfort_base::time::{self, Uptime, WallTime};
use ringfort_base::{flight, module_name};
use ringfort_observe::flood::{Flood, Verdict};
use ringfort_observe::logline;
use ringfort_observe::logline::{Record, text};
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::search::Level;
use ringfort_proto::diagnostics::stamp::Stamp;
use ringfort_runtime::cluster::LogClock;
use ringfort_store::log_file::read::Reader;
use ringfort_store::log_file::{Bounds, Mark, Writer};

pub mod layer;
pub mod merged;
mod stderr;

/// Bytes of one node's log: a million lines, which last months on an idle node and a day on one in
/// trouble.
const LOG_BYTES_MAX: u64 = 192 * 1024 * 1024;
/// Queued lines: one second of several floods.
const LOG_QUEUE_LINES_MAX: usize = 8192;
const LOG_QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long the writer sleeps when idle. Reports of dropped lines and the expiry of changed levels
/// are at most this late.
const LOG_TICK: Duration = Duration::from_millis(500);
/// How often the log is synced while lines arrive. A power cut loses at most this much.
const LOG_SYNC_EVERY: Duration = Duration::from_secs(5);
/// Levels that may be changed at a time.
const LOG_LEVELS_MAX: usize = 32;
/// The longest time for a changed level: enough to wait overnight for a problem.
const LOG_LEVEL_FOR_MAX: Duration = Duration::from_secs(24 * 3600);

/// Precedes every filter, so that a filter that names these crates wins. `h2` warns once per bad
/// frame from a client, so anyone who can connect could fill the disk. `openraft` logs every step,
/// and logs a silent node as an error. `control` reports what matters of that.
const QUIET: &str = "h2=error,openraft=off";

/// The target of the log's messages about itself.
const TARGET: &str = "ringfort::log";

/// The directory of this node's log, under `blackbox`.
pub const LOG_DIR: &str = "log";

/// How standard error is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    Terminal,
    /// systemd adds the time, and reads the priority.
    Journal,
    Plain,
}

/// A temporary change of a log level.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Raised {
    pub target: String,
    /// The least important level that is logged.
    pub level: Level,
    /// Milliseconds since 1970.
    pub until_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LevelError {
    #[error("`{target}` is not a part of the program: write it as ringfort::store, or h2")]
    Target { target: String },
    /// The duration is out of range.
    #[error("a level is changed for 1 s to {} h; nothing was changed", LOG_LEVEL_FOR_MAX.as_secs() / 3600)]
    For,
    #[error(
        "{LOG_LEVELS_MAX} levels are changed already; wait until one of them ends, or set one of those anew"
    )]
    TooMany,
}

/// Lines that wait for the disk.
#[derive(Default)]
struct Queue {
    records: VecDeque<Record>,
    bytes: usize,
    /// Lines dropped for lack of room since the writer last emptied the queue.
    dropped: u64,
    closing: bool,
}

struct Inner {
    last: AtomicU64,
    queue: Mutex<Queue>,
    filled: Condvar,
    flood: Mutex<Flood<Site>>,
    /// Total lines that did not reach the log.
    lost: AtomicU64,
    shown: Mutex<StderrWriter>,
    /// Lines that standard error did not accept.
    unshown: AtomicU64,
    written: watch::Sender<u64>,
    filter: Mutex<Filtering>,
    style: Style,
    log: OnceLock<LogFile>,
}

struct Filtering {
    base: String,
    raised: Vec<Raised>,
    handle: Option<reload::Handle<EnvFilter, Registry>>,
}

struct LogFile {
    dir: PathBuf,
    writer: Mutex<Option<thread::JoinHandle<()>>>,
}

/// A call site that logs.
#[derive(Debug, Clone, Copy)]
struct Site(&'static Metadata<'static>);

impl Site {
    fn address(&self) -> usize {
        std::ptr::from_ref(self.0).addr()
    }
}

impl PartialEq for Site {
    fn eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }
}

impl Eq for Site {}

impl PartialOrd for Site {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Site {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.address().cmp(&other.address())
    }
}

/// The log. Cheap to clone.
#[derive(Clone)]
pub struct Logs(Arc<Inner>);

impl LogClock for Logs {
    fn stamp(&self) -> u64 {
        Self::stamp(self).0
    }

    fn observe(&self, stamp: u64) {
        Self::hear(self, Stamp(stamp));
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct LogCounts {
    /// Lines dropped because one call site logged too much.
    pub flooded: u64,
    /// Lines dropped because the queue or the disk was full.
    pub lost: u64,
    /// Lines that were not shown on standard error, because nobody reads it.
    pub unshown: u64,
}

/// Extracts from a line what the log's index needs.
pub fn read_mark(line: &[u8]) -> Option<Mark> {
    let head = logline::head(line)?;
    Some(Mark {
        stamp: head.key.stamp.0,
        level: head.level.number(),
        marks: head.marks,
    })
}

pub fn reader(dir: PathBuf) -> Reader {
    Reader::new(dir, read_mark)
}

/// The last stamp for a search without an end. It excludes lines written while a clock was ahead,
/// unless the search begins there. `box_end` is the last stamp in the black box of another node,
/// whose clock may have been ahead until it ended.
pub(super) fn open_end(since_ms: u64, box_end: Option<Stamp>) -> u64 {
    let latest_ms = dates::latest_ms(
        WallTime::now()
            .as_millis()
            .max(box_end.map_or(0, Stamp::ms)),
    );
    latest_ms
        .filter(|latest_ms| since_ms <= *latest_ms)
        .map_or(u64::MAX, |latest_ms| Stamp::end_of_ms(latest_ms).0)
}

impl Logs {
    /// The log receives nothing until [`Self::listen`], and writes no file until [`Self::keep`].
    pub fn new() -> Self {
        let style = match (io::stderr().is_terminal(), is_journal(&io::stderr())) {
            (true, _) => Style::Terminal,
            (false, true) => Style::Journal,
            (false, false) => Style::Plain,
        };
        let filter = Filtering {
            base: "info".to_owned(),
            raised: Vec::new(),
            handle: None,
        };
        Self(Arc::new(Inner {
            last: AtomicU64::new(0),
            queue: Mutex::default(),
            filled: Condvar::new(),
            flood: Mutex::default(),
            lost: AtomicU64::new(0),
            shown: Mutex::new(StderrWriter::new()),
            unshown: AtomicU64::new(0),
            written: watch::Sender::new(0),
            filter: Mutex::new(filter),
            style,
            log: OnceLock::new(),
        }))
    }

    /// Installs this log as the global subscriber, with `filter`.
    pub fn listen(&self, filter: &str) {
        let (env, handle) = reload::Layer::new(parse(QUIET, filter, &[]));
        let subscriber = Registry::default()
            .with(env)
            .with(layer::Layer::new(self.clone()));
        // Only a second call fails.
        let _already_set = tracing::subscriber::set_global_default(subscriber);
        let mut filtering = self.0.filter.lock();
        filter.clone_into(&mut filtering.base);
        filtering.handle = Some(handle);
    }

    /// Replaces the filter. Temporary levels stay in force.
    pub fn set_filter(&self, filter: &str) {
        let mut filtering = self.0.filter.lock();
        filter.clone_into(&mut filtering.base);
        filtering.apply();
    }

    /// Changes the level of a target for a time.
    pub fn raise(&self, target: &str, level: Level, for_ms: u64) -> Result<Raised, LevelError> {
        check_level(target, for_ms)?;
        let until = WallTime::now() + Duration::from_millis(for_ms);
        let raised = Raised {
            target: target.to_owned(),
            level,
            until_ms: until.as_millis(),
        };
        let mut filtering = self.0.filter.lock();
        filtering.raised.retain(|before| before.target != target);
        if filtering.raised.len() >= LOG_LEVELS_MAX {
            return Err(LevelError::TooMany);
        }
        filtering.raised.push(raised.clone());
        filtering.apply();
        Ok(raised)
    }

    pub fn raised(&self) -> Vec<Raised> {
        self.0.filter.lock().raised.clone()
    }

    /// Ends the temporary levels that have expired.
    fn end_raised(&self) {
        let now = WallTime::now();
        // An end beyond this was set by a clock that was ahead.
        let to_come = now + Duration::from_millis(1)
            ..=now + LOG_LEVEL_FOR_MAX + Duration::from_millis(dates::AHEAD_MS_MAX);
        let mut filtering = self.0.filter.lock();
        let (ended, lasting) = std::mem::take(&mut filtering.raised)
            .into_iter()
            .partition(|raised| !to_come.contains(&WallTime::from_millis(raised.until_ms)));
        filtering.raised = lasting;
        let ended: Vec<Raised> = ended;
        if !ended.is_empty() {
            filtering.apply();
        }
        drop(filtering);
        for raised in ended {
            tracing::info!(part = raised.target, "a level is as it was before");
        }
    }

    /// The stamp for a line that is logged now.
    pub fn stamp(&self) -> Stamp {
        let wall_ms = WallTime::now().as_millis();
        let next = |last| Stamp(last).unless_ahead_of(wall_ms).next(wall_ms);
        let before = self
            .0
            .last
            .try_update(Ordering::AcqRel, Ordering::Acquire, |last| {
                Some(next(last).0)
            });
        next(before.unwrap_or_else(|last| last))
    }

    /// Takes in a stamp from another node, so that later local stamps are higher.
    pub fn hear(&self, stamp: Stamp) {
        let wall_ms = WallTime::now().as_millis();
        let _same = self
            .0
            .last
            .try_update(Ordering::AcqRel, Ordering::Acquire, |last| {
                let heard = Stamp(last).hear(stamp, wall_ms);
                (heard.0 != last).then_some(heard.0)
            });
    }

    /// Starts writing the log to `dir`, including the lines queued so far. After an error, lines go
    /// to standard error only.
    pub fn keep(&self, dir: &Path, node: NodeId) -> io::Result<()> {
        let bounds = Bounds {
            segment_bytes: LOG_SEGMENT_BYTES,
            total_bytes: LOG_BYTES_MAX,
        };
        let writer = Writer::open(dir, bounds, read_mark)?;
        let last = writer
            .reader()
            .tail(1)?
            .first()
            .and_then(|line| logline::head(&line.bytes));
        if let Some(last) = last {
            self.hear(last.key.stamp);
        }
        let logs = self.clone();
        let next = last.map_or(1, |last| last.key.n + 1);
        let work = move || {
            Appender {
                logs,
                writer,
                node,
                next,
                heard: 0,
                synced: time::mono(),
                dirty: false,
            }
            .run()
        };
        let thread = thread::Builder::new().name("log".to_owned()).spawn(work)?;
        let log = LogFile {
            dir: dir.to_owned(),
            writer: Mutex::new(Some(thread)),
        };
        let _already_kept = self.0.log.set(log);
        Ok(())
    }

    /// Writes the queued lines and stops the writer.
    pub fn close(&self) {
        self.0.queue.lock().closing = true;
        self.0.filled.notify_all();
        let writer = self.0.log.get().and_then(|log| log.writer.lock().take());
        if let Some(writer) = writer {
            // A panic of the writer cannot be logged.
            let _ended = writer.join();
        }
    }

    /// `None` before [`Self::keep`].
    pub fn log(&self) -> Option<Reader> {
        self.0.log.get().map(|log| reader(log.dir.clone()))
    }

    /// Counts the batches written to the log.
    pub fn written(&self) -> watch::Receiver<u64> {
        self.0.written.subscribe()
    }

    pub fn counts(&self) -> LogCounts {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let lost = count(&self.0.lost);
        let unshown = count(&self.0.unshown);
        LogCounts {
            flooded: self.0.flood.lock().dropped(),
            lost,
            unshown,
        }
    }

    /// Whether a line of this call site is accepted, and how many were dropped before it.
    fn admit(&self, metadata: &'static Metadata<'static>) -> Verdict {
        self.0
            .flood
            .lock()
            .handle_line(Site(metadata), Uptime::now().as_millis())
    }

    /// Takes the queued lines of a process without a log file, to pass them to one that has a file.
    pub(super) fn take_waiting(&self) -> Vec<Record> {
        let mut queue = self.0.queue.lock();
        queue.bytes = 0;
        std::mem::take(&mut queue.records).into()
    }

    /// Shows `words` on standard error and queues the record.
    fn take(&self, record: Record, words: &str) {
        self.show(record.level, words);
        self.keep_record(record);
    }

    fn keep_record(&self, record: Record) {
        let mut queue = self.0.queue.lock();
        // Under the lock, so that stamps rise in the log.
        let record = Record {
            stamp: self.stamp(),
            ..record
        };
        let bytes = record.message.len() + record.target.len() + 256;
        if queue.closing
            || queue.records.len() >= LOG_QUEUE_LINES_MAX
            || queue.bytes + bytes > LOG_QUEUE_BYTES_MAX
        {
            queue.dropped += 1;
            self.0.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.bytes += bytes;
        queue.records.push_back(record);
        drop(queue);
        self.0.filled.notify_one();
    }

    fn show(&self, level: Level, words: &str) {
        let wall_ms = WallTime::now().as_millis();
        // The crash buffer gives the supervisor the last lines, however this process ends and
        // whether or not they reached the disk.
        flight::note_line(show(wall_ms, level, words, Style::Plain).as_bytes());
        let shown = show(wall_ms, level, words, self.0.style);
        if !self.0.shown.lock().show(&shown) {
            self.0.unshown.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn own(&self, level: Level, message: &str, fields: BTreeMap<String, String>) -> Record {
        Record {
            stamp: self.stamp(),
            node: NodeId(0),
            n: 0,
            level,
            target: TARGET.to_owned(),
            message: message.to_owned(),
            fields,
            spans: Vec::new(),
        }
    }

    fn tell_dropped(&self, place: &str, dropped: u64) {
        let fields = BTreeMap::from([
            ("dropped".to_owned(), dropped.to_string()),
            (
                "place".to_owned(),
                place.trim_start_matches("event ").to_owned(),
            ),
        ]);
        let record = self.own(
            Level::Warn,
            "one place logged too much; lines of it were left out",
            fields,
        );
        let words = text::body(&record);
        self.take(record, &words);
    }
}

pub fn check_level(target: &str, for_ms: u64) -> Result<(), LevelError> {
    let named = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':' | '-');
    if target.is_empty() || target.len() > LOG_TARGET_BYTES_MAX || !target.chars().all(named) {
        return Err(LevelError::Target {
            target: text::one_line(&target.chars().take(64).collect::<String>()),
        });
    }
    if !(1000..=time::millis(LOG_LEVEL_FOR_MAX)).contains(&for_ms) {
        return Err(LevelError::For);
    }
    Ok(())
}

impl Default for Logs {
    fn default() -> Self {
        Self::new()
    }
}

impl Filtering {
    fn apply(&self) {
        if let Some(handle) = &self.handle {
            // Fails only after logging has ended.
            let _ended = handle.reload(parse(QUIET, &self.base, &self.raised));
        }
    }
}

/// The environment variable that tells a child that `pipe` leads to systemd's journal, if standard
/// error does.
pub fn journal_through(pipe: &impl AsFd) -> Option<(&'static str, String)> {
    let stat = rustix::fs::fstat(pipe)
        .ok()
        .filter(|_| is_journal(&std::io::stderr()))?;
    Some(("JOURNAL_STREAM", format!("{}:{}", stat.st_dev, stat.st_ino)))
}

/// Whether `file` is systemd's journal. The variable alone does not show that: processes whose
/// output goes elsewhere inherit it.
fn is_journal(file: &impl AsFd) -> bool {
    let is = |stat: rustix::fs::Stat| {
        std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", stat.st_dev, stat.st_ino))
    };
    rustix::fs::fstat(file).is_ok_and(is)
}

fn parse(quiet: &str, base: &str, raised: &[Raised]) -> EnvFilter {
    let raised: String = raised
        .iter()
        .map(|raised| format!(",{}={}", raised.target, raised.level))
        .collect();
    let with = |base: &str| module_name::filter_for_code(&format!("{quiet},{base}{raised}"));
    EnvFilter::try_new(with(base)).unwrap_or_else(|_invalid| EnvFilter::new(with("info")))
}

fn show(wall_ms: u64, level: Level, words: &str, style: Style) -> String {
    let at = time::rfc3339(wall_ms);
    let name = level.name().to_uppercase();
    match style {
        Style::Plain => format!("{at} {name:>5} {words}\n"),
        Style::Terminal => {
            let colour = match level {
                Level::Error => 31,
                Level::Warn => 33,
                Level::Info => 32,
                Level::Debug => 34,
                Level::Trace => 35,
            };
            format!("\x1b[2m{at}\x1b[0m \x1b[{colour}m{name:>5}\x1b[0m {words}\n")
        }
        Style::Journal => {
            let priority = level.syslog();
            let lines = words.lines().map(|line| format!("<{priority}>{line}\n"));
            lines.collect()
        }
    }
}

/// The writer thread.
struct Appender {
    logs: Logs,
    writer: Writer,
    node: NodeId,
    next: u64,
    /// Bytes of the supervisor's log that were copied into this one.
    heard: u64,
    synced: std::time::Instant,
    dirty: bool,
}

impl Appender {
    fn run(mut self) {
        loop {
            let (batch, dropped, closing) = self.wait();
            if dropped > 0 {
                let fields = BTreeMap::from([("dropped".to_owned(), dropped.to_string())]);
                let lost = self.logs.own(
                    Level::Warn,
                    "lines did not go into the log: too many came at once",
                    fields,
                );
                self.logs.show(lost.level, &text::body(&lost));
                self.write(vec![lost]);
            }
            self.write(batch);
            self.look_around();
            if closing {
                let _unsynced = self.writer.sync();
                return;
            }
        }
    }

    /// The next lines, the number dropped, and whether the log is closing. Waits at most
    /// [`LOG_TICK`].
    fn wait(&mut self) -> (Vec<Record>, u64, bool) {
        let mut queue = self.logs.0.queue.lock();
        let empty =
            |queue: &mut Queue| queue.records.is_empty() && queue.dropped == 0 && !queue.closing;
        self.logs
            .0
            .filled
            .wait_while_for(&mut queue, empty, LOG_TICK);
        queue.bytes = 0;
        let batch = std::mem::take(&mut queue.records).into();
        (batch, std::mem::take(&mut queue.dropped), queue.closing)
    }

    fn write(&mut self, batch: Vec<Record>) {
        if batch.is_empty() {
            return;
        }
        let mut lost = 0;
        for record in batch {
            let line = Record {
                node: self.node,
                n: self.next,
                ..record
            }
            .encode();
            let appended = read_mark(&line).map(|mark| self.writer.append(&mark, &line));
            if matches!(appended, Some(Ok(_))) {
                self.next += 1
            } else {
                lost += 1
            }
        }
        if self.writer.flush().is_err() {
            lost += 1;
        }
        self.logs.0.lost.fetch_add(lost, Ordering::Relaxed);
        self.dirty = true;
        self.logs.0.written.send_modify(|batches| *batches += 1);
    }

    /// Periodic work: reports dropped lines, ends expired levels and syncs the log.
    fn look_around(&mut self) {
        let quiet = self
            .logs
            .0
            .flood
            .lock()
            .handle_timeout(Uptime::now().as_millis());
        for (place, dropped) in quiet {
            self.logs.tell_dropped(place.0.name(), dropped);
        }
        self.logs.end_raised();
        self.hear_supervisor();
        if self.dirty && self.synced.elapsed() >= LOG_SYNC_EVERY {
            // The log stays useful even if it cannot be synced.
            let _unsynced = self.writer.sync();
            (self.synced, self.dirty) = (time::mono(), false);
        }
    }

    /// Stores the supervisor's lines, which it has already shown itself. Each gets a fresh stamp to
    /// keep the log ordered, and its original time as `said_at`.
    fn hear_supervisor(&mut self) {
        let said = supervisor_log::hear(self.heard);
        self.heard += said.len() as u64;
        for mut record in said.split(|byte| *byte == b'\n').filter_map(Record::parse) {
            record
                .fields
                .insert("said_at".to_owned(), time::rfc3339(record.stamp.ms()));
            self.logs.keep_record(record);
        }
    }
}
