//! A crash report records which process failed, when, on which node and why, together with evidence
//! such as a backtrace. Reports are stored and exchanged as JSON. A report's size is bounded, and
//! the report lists what was truncated to fit.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use ringfort_base::exit::Exit;
use ringfort_base::flight::{WorkInProgress, truncate_text};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{
    CRASH_BACKTRACE_BYTES_MAX, CRASH_LIST_ENTRIES_MAX, CRASH_REPORT_BYTES_MAX,
};
use ringfort_base::{checksum, codec, module_name, schema};
use ringfort_proto::diagnostics::dates;
use ringfort_proto::diagnostics::facts::CrashCause;
use ringfort_proto::migrate;

pub mod filter;
pub mod repeats;
#[cfg(test)]
mod tests;

/// The maximum number of log lines in a report. The cause is usually in the last few.
const LOG_LINES_MAX: usize = 50;
const EVENTS_MAX: usize = 50;
/// The maximum length of one line of a report. It is enough for a long log line.
const LINE_BYTES_MAX: usize = 2048;

/// The version of the report format. Later versions only add fields.
pub const FORMAT_VERSION: u32 = 1;
/// The number of digits of the timestamp in an id. Thirteen digits of milliseconds suffice until
/// the year 2286.
const TIME_DIGITS: usize = 13;
/// The number of random hex digits in an id.
const RANDOM_DIGITS: usize = 8;
/// The number of stack frames in a fingerprint, the hash that identifies a crash's cause. Only
/// frames in Ringfort's or the deployed app's code count.
const FINGERPRINT_FRAMES: usize = 5;
/// A report's `reason` starts with this text if the process's exit was not recorded. The rest of
/// `reason` is then only a guess at the cause.
pub const UNRECORDED_EXIT_REASON: &str = "it ended without a note on its disk";
const REPLACEMENT_CHAR: char = '\u{fffd}';

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "CrashKind")]
pub enum Kind {
    Panic,
    Signal,
    /// The kernel killed the process for lack of memory.
    Oom,
    /// The process hung, and its supervisor process killed it.
    Watchdog,
    /// The process exited with a status.
    Exit,
    /// The server process and its supervisor process ended together, as in a power failure.
    Power,
    /// The app that is deployed to the cluster failed. The node keeps running.
    App,
}

impl Kind {
    pub const ALL: [Self; 7] = [
        Self::Panic,
        Self::Signal,
        Self::Oom,
        Self::Watchdog,
        Self::Exit,
        Self::Power,
        Self::App,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Panic => "panic",
            Self::Signal => "signal",
            Self::Oom => "oom",
            Self::Watchdog => "watchdog",
            Self::Exit => "exit",
            Self::Power => "power",
            Self::App => "app",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The id of a crash report, in the form `MILLISECONDS-NODE-RANDOM`. Ids are unique and sort by
/// time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline)]
pub struct CrashId(String);

impl CrashId {
    pub fn new(at_ms: u64, node: NodeId, random: u32) -> Self {
        Self(format!(
            "{:0TIME_DIGITS$}-{node}-{random:0RANDOM_DIGITS$x}",
            at_ms.min(9_999_999_999_999)
        ))
    }

    /// Accepts only the exact id format, so an id can never be a file path.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let time_text = parts.next()?;
        let node_text = parts.next()?;
        let random_text = parts.next()?;

        let is_decimal =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let is_hex = |text: &str| {
            text.bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };

        let is_valid_node = is_decimal(node_text)
            && node_text
                .parse::<u64>()
                .is_ok_and(|number| number.to_string() == node_text);
        let is_valid = time_text.len() == TIME_DIGITS
            && is_decimal(time_text)
            && is_valid_node
            && random_text.len() == RANDOM_DIGITS
            && is_hex(random_text);
        (is_valid && parts.next().is_none()).then(|| Self(text.to_owned()))
    }

    /// The key that sorts reports, oldest first.
    ///
    /// A report dated more than a day in the future comes from a wrong clock. It sorts first, so
    /// that it is deleted before correctly dated reports. The one-day margin tolerates a peer whose
    /// clock is set to the wrong time zone.
    pub fn sort_key(&self, now_ms: u64) -> (bool, Self) {
        const DAY_MS: u64 = 24 * 3_600_000;
        (
            !dates::is_too_far_ahead(self.created_ms().saturating_sub(DAY_MS), now_ms),
            self.clone(),
        )
    }

    /// When the report was created. If the process's exit was not recorded, the report is created
    /// at the next start, possibly long after [`Report::at`].
    pub fn created_ms(&self) -> u64 {
        self.0
            .get(..TIME_DIGITS)
            .and_then(|time_text| time_text.parse().ok())
            .unwrap_or(0)
    }

    pub fn node(&self) -> NodeId {
        NodeId(
            self.0
                .split('-')
                .nth(1)
                .and_then(|node| node.parse().ok())
                .unwrap_or(0),
        )
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for CrashId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("not the id of a crash report")
    }
}

impl From<CrashId> for String {
    fn from(id: CrashId) -> Self {
        id.0
    }
}

/// The last measured memory use of the process and free memory of its machine, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Memory {
    pub resident: Option<u64>,
    /// The highest resident size.
    #[serde(rename = "peak")]
    pub peak_resident: Option<u64>,
    /// The memory limit of the process's cgroup.
    pub limit: Option<u64>,
    pub machine_free: Option<u64>,
}

/// The free and total space of the data directory's disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "CrashDisk")]
pub struct Disk {
    pub free: u64,
    pub total: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Crash")]
pub struct Report {
    pub version: u32,
    pub id: CrashId,
    pub node: NodeId,
    /// The name of the node.
    pub name: String,
    /// When the crash happened, by the node's wall clock. If the exit was not recorded, this is the
    /// last time at which the process was known to be running.
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The time of `at`, in milliseconds since 1970.
    pub at_ms: u64,
    pub release: String,
    /// The source commit from which the program was built.
    pub build: String,
    /// For a failure of the app, the app's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_version: Option<String>,
    pub kind: Kind,
    pub reason: String,
    /// The exit code of the process, or 128 plus the number of the signal that ended it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_status: Option<i32>,
    /// Whether the failure ended the process.
    pub fatal: bool,
    /// A hash that is equal for crashes with the same cause.
    pub fingerprint: String,
    /// Whether the node entered rescue mode after too many failed starts in a row. In that mode, it
    /// serves only a rescue console.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "rescue")]
    pub entered_rescue: bool,
    /// How often the same failure recurred without a separate report.
    #[serde(default)]
    pub repeats: u64,
    /// When the failure last recurred. Absent if it has not recurred since this report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::time)]
    pub repeated_at: Option<String>,
    /// The name of the thread that failed.
    #[serde(default)]
    pub thread: Option<String>,
    /// The name of the async task that failed.
    #[serde(default)]
    pub task: Option<String>,
    /// Function names, innermost first.
    #[serde(default)]
    pub backtrace: Vec<String>,
    /// The last lines of the log, oldest first.
    #[serde(default)]
    pub log: Vec<String>,
    /// The last events, oldest first.
    #[serde(default)]
    pub events: Vec<String>,
    /// The cluster's members, as the node last saw them.
    #[serde(default)]
    pub members: Vec<String>,
    /// The node's work in progress, by kind of request.
    #[serde(default)]
    pub doing: Vec<WorkInProgress>,
    /// The process's threads and what each was waiting for, if the threads could be inspected.
    #[serde(default)]
    pub threads: Vec<String>,
    #[serde(default)]
    pub uptime_ms: u64,
    /// When the process started, in milliseconds since 1970 by the node's clock. Present only if
    /// the exit was not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    #[serde(default)]
    pub memory: Memory,
    #[serde(default)]
    pub open_files: Option<u64>,
    #[serde(default)]
    pub disk: Option<Disk>,
    /// The kernel's messages about memory.
    #[serde(default)]
    #[serde(rename = "kernel")]
    pub kernel_log: Vec<String>,
    /// Notes on what was dropped to keep the report within its limits.
    #[serde(default)]
    #[serde(rename = "cut")]
    pub truncation_notes: Vec<String>,
}

/// The summary of a report, for lists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CrashSummary")]
pub struct Short {
    pub id: CrashId,
    pub node: NodeId,
    /// The name of the node.
    pub name: String,
    /// When the crash happened, by the node's wall clock.
    #[schemars(transform = schema::time)]
    pub at: String,
    pub kind: Kind,
    pub reason: String,
    /// The exit code of the process, or 128 plus the number of the signal that ended it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_status: Option<i32>,
    pub fatal: bool,
    /// A hash that is equal for crashes with the same cause.
    pub fingerprint: String,
    pub release: String,
    /// For a failure of the app, the app's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_version: Option<String>,
    /// Whether the node entered rescue mode after too many failed starts in a row. In that mode, it
    /// serves only a rescue console.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "rescue")]
    pub entered_rescue: bool,
    #[serde(default)]
    pub task: Option<String>,
    /// How often the same failure recurred without a separate report.
    #[serde(default)]
    pub repeats: u64,
    /// When the failure last recurred. Absent if it has not recurred since this report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::time)]
    pub repeated_at: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CrashError {
    #[error("it has {0} bytes, and a report has at most {CRASH_REPORT_BYTES_MAX}")]
    TooLarge(usize),
    #[error("it is not a crash report: {0}")]
    Malformed(String),
    #[error("its id is of another node than it says")]
    NodeMismatch,
}

impl Short {
    pub fn cause(&self) -> CrashCause {
        let exit = self.exit_status.and_then(Exit::from_code);
        match self.kind {
            Kind::Power => CrashCause::Unrecorded,
            Kind::Watchdog => CrashCause::Hang,
            Kind::Exit if matches!(exit, Some(Exit::Io | Exit::TryAgain)) => CrashCause::Disk,
            Kind::Exit | Kind::Panic | Kind::Signal | Kind::Oom | Kind::App => CrashCause::Other,
        }
    }
}

impl Report {
    /// A report with only the required fields.
    pub fn new(id: CrashId, at: String, at_ms: u64, kind: Kind, reason: String) -> Self {
        Self {
            version: FORMAT_VERSION,
            node: id.node(),
            id,
            name: String::new(),
            at,
            at_ms,
            release: String::new(),
            build: String::new(),
            app_version: None,
            kind,
            reason,
            exit_status: None,
            fatal: true,
            fingerprint: String::new(),
            entered_rescue: false,
            repeats: 0,
            repeated_at: None,
            thread: None,
            task: None,
            backtrace: Vec::new(),
            log: Vec::new(),
            events: Vec::new(),
            members: Vec::new(),
            doing: Vec::new(),
            threads: Vec::new(),
            uptime_ms: 0,
            since_ms: None,
            memory: Memory::default(),
            open_files: None,
            disk: None,
            kernel_log: Vec::new(),
            truncation_notes: Vec::new(),
        }
    }

    /// Adds the fingerprint, replaces unprintable characters, and truncates the fields to their
    /// limits.
    #[must_use]
    pub fn finalize(self) -> Self {
        // Replace the app's version with a constant, so that the fingerprint does not depend on it.
        // `fingerprint` masks numbers, but would still distinguish `2.0` from `2.0.0-beta`.
        let normalized_reason = match &self.app_version {
            Some(version) => self
                .reason
                .replacen(&format!(" {version}: "), " 0.0.0: ", 1),
            None => self.reason.clone(),
        };

        let fingerprint = fingerprint(self.kind, &normalized_reason, &self.backtrace);
        Self {
            fingerprint,
            ..self
        }
        .truncated_to_limits()
    }

    /// Encodes the report as JSON. A report that was truncated to its limits takes at most
    /// [`CRASH_REPORT_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).unwrap_or_default()
    }

    /// Parses a report from an untrusted source, and truncates its fields to their limits.
    pub fn parse(bytes: &[u8]) -> Result<Self, CrashError> {
        if bytes.len() > CRASH_REPORT_BYTES_MAX {
            return Err(CrashError::TooLarge(bytes.len()));
        }

        let report: Self = serde_json::from_slice(bytes)
            .map_err(|error| CrashError::Malformed(truncate_text(error.to_string(), 200)))?;
        if report.id.node() != report.node {
            return Err(CrashError::NodeMismatch);
        }
        Ok(report.truncated_to_limits())
    }

    pub fn summary(&self) -> Short {
        Short {
            exit_status: self
                .exit_status
                .or_else(|| migrate::texts::exit_status(&self.reason)),
            id: self.id.clone(),
            node: self.node,
            name: self.name.clone(),
            at: self.at.clone(),
            kind: self.kind,
            reason: self.reason.clone(),
            fatal: self.fatal,
            fingerprint: self.fingerprint.clone(),
            release: self.release.clone(),
            app_version: self.app_version.clone(),
            entered_rescue: self.entered_rescue,
            task: self.task.clone(),
            repeats: self.repeats,
            repeated_at: self.repeated_at.clone(),
        }
    }

    /// Makes all texts printable, and truncates them to their limits. For each shortened list
    /// except `doing`, adds a note with the number of dropped entries.
    fn truncated_to_limits(mut self) -> Self {
        let mut truncation_notes = std::mem::take(&mut self.truncation_notes);
        truncation_notes.truncate(CRASH_LIST_ENTRIES_MAX);

        let mut truncate_rows =
            |section_name: &str, rows: &mut Vec<String>, rows_max: usize, keep_newest: bool| {
                let excess_row_count = rows.len().saturating_sub(rows_max);
                if excess_row_count > 0 {
                    truncation_notes.push(format!(
                        "{excess_row_count} of {} rows of {section_name}",
                        rows.len()
                    ));
                    let dropped_range = if keep_newest {
                        0..excess_row_count
                    } else {
                        rows_max..rows.len()
                    };
                    drop(rows.drain(dropped_range));
                }
                for row in rows {
                    *row = printable_line(std::mem::take(row), LINE_BYTES_MAX);
                }
            };

        self.log.iter_mut().for_each(redact_setup_code);
        migrate::quotes::remove_from_events(&mut self.events);

        truncate_rows("the log", &mut self.log, LOG_LINES_MAX, true);
        truncate_rows("the events", &mut self.events, EVENTS_MAX, true);
        truncate_rows(
            "the members",
            &mut self.members,
            CRASH_LIST_ENTRIES_MAX,
            false,
        );
        truncate_rows(
            "the threads",
            &mut self.threads,
            CRASH_LIST_ENTRIES_MAX,
            false,
        );
        truncate_rows(
            "the kernel's log",
            &mut self.kernel_log,
            CRASH_LIST_ENTRIES_MAX,
            true,
        );

        let mut bytes_left = CRASH_BACKTRACE_BYTES_MAX;
        let frame_count = self.backtrace.len();
        self.backtrace = std::mem::take(&mut self.backtrace)
            .into_iter()
            .map(|frame| printable_line(frame, LINE_BYTES_MAX))
            .take_while(|frame| {
                let fits = frame.len() < bytes_left;
                bytes_left = bytes_left.saturating_sub(frame.len() + 1);
                fits
            })
            .collect();
        if self.backtrace.len() < frame_count {
            truncation_notes.push(format!(
                "{} of {frame_count} frames of the backtrace",
                frame_count - self.backtrace.len()
            ));
        }

        self.doing.truncate(CRASH_LIST_ENTRIES_MAX);
        for work in &mut self.doing {
            work.what = printable_line(std::mem::take(&mut work.what), 64);
        }

        let truncate_in_place =
            |text: &mut String, max_bytes| *text = printable_line(std::mem::take(text), max_bytes);
        truncate_in_place(&mut self.reason, LINE_BYTES_MAX);
        for text in [
            &mut self.name,
            &mut self.at,
            &mut self.release,
            &mut self.build,
            &mut self.fingerprint,
        ] {
            truncate_in_place(text, 256);
        }
        self.thread = self.thread.map(|text| printable_line(text, 256));
        self.task = self.task.map(|text| printable_line(text, 256));
        self.app_version = self.app_version.map(|text| printable_line(text, 256));
        self.repeated_at = self.repeated_at.map(|text| printable_line(text, 256));

        self.truncation_notes = truncation_notes
            .into_iter()
            .map(|text| printable_line(text, 256))
            .collect();
        self.truncation_notes.dedup();
        self
    }
}

impl Short {
    /// Parses a summary from another node, and truncates its fields to their limits.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        // A valid summary is far below this limit. Even its longest field, `reason`, has at most
        // `LINE_BYTES_MAX` bytes.
        if bytes.len() > 8 * LINE_BYTES_MAX {
            return None;
        }

        let summary: Self = serde_json::from_slice(bytes).ok()?;
        (summary.id.node() == summary.node).then(|| Self {
            name: printable_line(summary.name, 256),
            at: printable_line(summary.at, 256),
            reason: printable_line(summary.reason, LINE_BYTES_MAX),
            fingerprint: printable_line(summary.fingerprint, 256),
            release: printable_line(summary.release, 256),
            app_version: summary
                .app_version
                .map(|version| printable_line(version, 256)),
            task: summary.task.map(|task| printable_line(task, 256)),
            repeated_at: summary.repeated_at.map(|at| printable_line(at, 256)),
            ..summary
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// Redacts the setup code, the secret needed to create the first user. The node prints the code to
/// standard error, so it can end up in a report's log, and reports are sent to the vendor. Stored
/// reports are also redacted when they are read, because older releases did not redact them.
fn redact_setup_code(log_line: &mut String) {
    if let Some((before, rest)) = log_line.split_once(" code=\"") {
        *log_line = format!(
            "{before} code=(not written){}",
            rest.split_once('"').map_or("", |(_code, after)| after)
        );
    }
}

/// Turns `text` into one printable line of at most `max_bytes`, by replacing the characters that
/// move a terminal's cursor or change the text direction. JSON encoding at most doubles the size of
/// such a line, which bounds the size of a report.
pub fn printable_line(text: String, max_bytes: usize) -> String {
    let is_unprintable = |c: char| {
        c.is_control()
            || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{2028}' | '\u{2029}')
    };

    let text = truncate_text(text, max_bytes);
    if text.contains(is_unprintable) {
        let printable_text: String = text
            .chars()
            .map(|c| {
                if c == '\t' {
                    ' '
                } else if is_unprintable(c) {
                    REPLACEMENT_CHAR
                } else {
                    c
                }
            })
            .collect();
        return truncate_text(printable_text, max_bytes);
    }
    text
}

/// Computes a hash that identifies the cause of a crash. The hash covers the kind, the reason
/// (ignoring numbers), and the innermost stack frames in Ringfort's or the app's code.
pub fn fingerprint(kind: Kind, reason: &str, backtrace: &[String]) -> String {
    let frames = fingerprint_frames(kind, backtrace).map(|frame| {
        if kind == Kind::App {
            without_line_and_column(frame)
        } else {
            frame
        }
    });
    let frames = Vec::from_iter(frames);

    let digest = checksum::sha256(&[
        kind.name().as_bytes(),
        b"\n",
        without_numbers(reason).as_bytes(),
        b"\n",
        frames.join("\n").as_bytes(),
    ]);
    codec::hex(digest.get(..8).unwrap_or_default())
}

/// The stack frames that the fingerprint covers: the innermost frames in Ringfort's code. For a
/// failure of the app, they are the innermost frames in the app's code.
pub fn fingerprint_frames(kind: Kind, backtrace: &[String]) -> impl Iterator<Item = &str> {
    let frames = backtrace
        .iter()
        .filter(move |frame| kind == Kind::App || frame.contains("ringfort::"));
    let frames = frames
        .filter(|frame| !is_panic_hook(frame))
        .take(FINGERPRINT_FRAMES);
    frames.map(move |frame| {
        if kind == Kind::App {
            frame.as_str()
        } else {
            without_frame_number_and_hash(frame)
        }
    })
}

/// The panic hook is in the backtrace of every panic, so its frames identify no cause.
fn is_panic_hook(frame: &str) -> bool {
    frame.contains("::crashes::panic_hook::")
}

/// Reduces a stack frame of the app, `NAME (FILE:LINE:COLUMN)`, to the function and the file. With
/// line numbers, any edit higher up in the file would change the fingerprint.
fn without_line_and_column(frame: &str) -> &str {
    frame.rsplitn(3, ':').last().unwrap_or(frame)
}

/// Removes a frame's number and its symbol hash, which differs between builds.
fn without_frame_number_and_hash(frame: &str) -> &str {
    let frame = frame.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':' || c == ' ');
    match frame.rsplit_once("::h") {
        Some((name, hash))
            if hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()) =>
        {
            name
        }
        Some(_) | None => frame,
    }
}

/// Replaces each word that contains a digit, such as an address, by `#`.
fn without_numbers(reason: &str) -> String {
    let mut normalized = String::new();
    for word in reason.split_inclusive(|c: char| !c.is_alphanumeric()) {
        let (word, separator) = match word.char_indices().last() {
            Some((separator_index, c)) if !c.is_alphanumeric() => word.split_at(separator_index),
            Some(_) | None => (word, ""),
        };
        let has_digit = word.bytes().any(|byte| byte.is_ascii_digit());
        normalized.push_str(if has_digit { "#" } else { word });
        normalized.push_str(separator);
    }
    normalized
}

/// Extracts the function names from the text of a `std::backtrace::Backtrace`, and drops the source
/// locations. Crate names such as `ringfort_store` become module paths such as `ringfort::store`.
pub fn parse_backtrace(backtrace: &str) -> Vec<String> {
    let is_frame = |line: &&str| {
        let frame_number = line.split(':').next().unwrap_or_default();
        !frame_number.is_empty() && frame_number.bytes().all(|byte| byte.is_ascii_digit())
    };
    backtrace
        .lines()
        .map(str::trim)
        .filter(is_frame)
        .map(module_name::to_public_names)
        .collect()
}

pub fn describe_signal(signal: i32) -> String {
    let (name, description) = match signal {
        1 => ("SIGHUP", "its terminal went away"),
        2 => ("SIGINT", "interrupted from a terminal"),
        3 => ("SIGQUIT", "told to quit from a terminal"),
        4 => ("SIGILL", "an instruction that this processor does not have"),
        5 => ("SIGTRAP", "a trap for a debugger"),
        6 => ("SIGABRT", "it gave up by itself (abort)"),
        7 => (
            "SIGBUS",
            "memory behind which there is no file or no page any more",
        ),
        8 => ("SIGFPE", "a calculation that has no result"),
        9 => ("SIGKILL", "killed from outside, or by the kernel"),
        11 => ("SIGSEGV", "it touched memory that is not its own"),
        13 => ("SIGPIPE", "it wrote to somebody who is gone"),
        15 => (
            "SIGTERM",
            "told to stop, and did not come to do it in order",
        ),
        24 => ("SIGXCPU", "it used more processor time than it may"),
        25 => ("SIGXFSZ", "a file became larger than it may"),
        31 => ("SIGSYS", "a system call that it may not make"),
        other => return format!("signal {other}"),
    };
    format!("{name}: {description}")
}
