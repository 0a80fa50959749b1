//! The log that the app's JavaScript code writes with `console.log`. This log may contain data from
//! client devices. So each node keeps it only in memory, separate from the node's own log.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::source::{Source, WITHHELD};
use ringfort_base::time::WallTime;
use ringfort_base::{schema, sort};
use ringfort_runtime::cluster::queries::Unanswered;

const LOG_LINES_MAX: usize = 1000;
/// The size limit of the log. It ensures that the whole log fits into one message between nodes,
/// even if JSON escapes every byte.
const LOG_BYTES_MAX: usize = 256 << 10;
/// The number of recent lines that a crash report or a support bundle includes.
const REPORTED_LINES_MAX: usize = 30;
/// The maximum number of arguments that are logged for one `console.log` call.
const ARGUMENTS_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct LogEntry {
    sequence_number: u64,
    logged_at: WallTime,
    app_version: String,
    level: &'static str,
    /// The arguments of the `console.log` call, as text.
    arguments: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppLogLine")]
pub struct Line {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub machine: String,
    /// The version of the app that wrote the line.
    pub version: String,
    pub level: String,
    pub text: String,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppLog")]
pub struct LogView {
    /// The log lines, oldest first.
    pub lines: Vec<Line>,
    /// A cursor to pass as `after`, to get only newer lines.
    pub next: String,
    /// The machines that did not respond, and whose lines are therefore missing.
    pub unanswered: Vec<Unanswered>,
}

/// The lines of one node that are newer than a reader's cursor.
#[derive(Serialize, Deserialize)]
pub(crate) struct LogPage {
    #[serde(rename = "node")]
    node_id: u64,
    /// The sequence number of the node's newest line.
    #[serde(rename = "last")]
    last_sequence_number: u64,
    lines: Vec<Line>,
}

/// For each node id, the sequence number of the last line that a reader has received.
pub type Cursor = BTreeMap<u64, u64>;

/// Parses `NODE.SEQUENCE` pairs that are separated by underscores, such as `1.42_2.17`.
pub fn parse_cursor(text: &str) -> Option<Cursor> {
    let parse_pair = |(node_id, sequence_number): (&str, &str)| {
        node_id.parse().ok().zip(sequence_number.parse().ok())
    };
    text.split_terminator('_')
        .map(|pair| parse_pair(pair.split_once('.')?))
        .collect()
}

#[derive(Default)]
pub(crate) struct Log(Mutex<LogBuffer>);

#[derive(Default)]
struct LogBuffer {
    entries: VecDeque<LogEntry>,
    total_bytes: usize,
}

impl LogEntry {
    fn size_bytes(&self) -> usize {
        self.arguments.iter().map(String::len).sum()
    }

    pub(crate) fn text(&self) -> String {
        format!("{}: {}", self.level, self.arguments.join(" "))
    }

    /// Formats the entry, and withholds each argument that is not a literal in the app's `source`.
    pub(crate) fn redacted(&self, source: Option<&Source>) -> String {
        let arguments: Vec<_> = self
            .arguments
            .iter()
            .map(|argument| {
                source
                    .and_then(|source| source.find_literal(argument))
                    .unwrap_or(WITHHELD)
            })
            .collect();
        format!(
            "{} {} {}",
            self.logged_at.rfc3339(),
            self.level,
            arguments.join(" ")
        )
    }
}

impl Log {
    pub(crate) fn add(
        &self,
        app_version: &str,
        level: &str,
        arguments: impl Iterator<Item = String>,
    ) {
        let level = ["debug", "warn", "error"]
            .into_iter()
            .find(|name| *name == level)
            .unwrap_or("info");
        let arguments = arguments.take(ARGUMENTS_MAX).collect();
        let logged_at = WallTime::now();

        let mut buffer = self.0.lock();
        // Derive the first sequence number from the clock, so that the numbers keep increasing
        // across restarts.
        let sequence_number = buffer
            .entries
            .back()
            .map_or(logged_at.as_millis() * 1000, |newest| {
                newest.sequence_number + 1
            });
        let entry = LogEntry {
            sequence_number,
            logged_at,
            app_version: app_version.to_owned(),
            level,
            arguments,
        };
        buffer.total_bytes += entry.size_bytes();
        buffer.entries.push_back(entry);

        while buffer.entries.len() > LOG_LINES_MAX || buffer.total_bytes > LOG_BYTES_MAX {
            buffer.total_bytes -= buffer
                .entries
                .pop_front()
                .map_or(0, |oldest| oldest.size_bytes());
        }
    }

    pub(crate) fn recent_entries(&self) -> Vec<LogEntry> {
        let entries = &self.0.lock().entries;
        entries
            .iter()
            .skip(entries.len().saturating_sub(REPORTED_LINES_MAX))
            .cloned()
            .collect()
    }

    pub(crate) fn page(&self, node_id: u64, machine_name: &str, cursor: &Cursor) -> LogPage {
        let entries = &self.0.lock().entries;
        let to_line = |entry: &LogEntry| Line {
            at: entry.logged_at.rfc3339(),
            machine: machine_name.to_owned(),
            version: entry.app_version.clone(),
            level: entry.level.to_owned(),
            text: entry.arguments.join(" "),
        };
        let new_entries = entries
            .iter()
            .filter(|entry| Some(&entry.sequence_number) > cursor.get(&node_id));
        LogPage {
            node_id,
            last_sequence_number: entries.back().map_or(0, |newest| newest.sequence_number),
            lines: new_entries.map(to_line).collect(),
        }
    }
}

impl LogView {
    pub(crate) fn merge(
        mut cursor: Cursor,
        pages: Vec<LogPage>,
        unanswered: Vec<Unanswered>,
    ) -> Self {
        cursor.extend(
            pages
                .iter()
                .map(|page| (page.node_id, page.last_sequence_number)),
        );

        let mut lines: Vec<_> = pages.into_iter().flat_map(|page| page.lines).collect();
        sort::by(&mut lines, |left, right| left.at.cmp(&right.at));

        let cursor_parts: Vec<_> = cursor
            .iter()
            .map(|(node_id, sequence_number)| format!("{node_id}.{sequence_number}"))
            .collect();
        Self {
            lines,
            next: cursor_parts.join("_"),
            unanswered,
        }
    }
}
