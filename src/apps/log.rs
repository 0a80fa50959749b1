//! The app's own log. It may contain device data, so each node keeps it only in memory, separate
//! from the node's log.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::source::{Source, WITHHELD};
use ringfort_base::time::WallTime;
use ringfort_base::{schema, sort};
use ringfort_runtime::cluster::queries::Unanswered;

const LINES_MAX: usize = 1000;
/// The size limit of the log. The whole log fits into one message between nodes, even if JSON
/// escapes every byte.
const BYTES_MAX: usize = 256 << 10;
/// The number of recent lines that a crash report or a support bundle includes.
const REPORTED_LINES_MAX: usize = 30;
/// The most arguments of one `console.log` call that are kept.
const ARGUMENTS_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct LogEntry {
    number: u64,
    at: WallTime,
    version: String,
    level: &'static str,
    parts: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppLogLine")]
pub struct Line {
    #[schemars(transform = schema::time)]
    pub at: String,
    pub machine: String,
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
    pub unanswered: Vec<Unanswered>,
}

/// One node's lines after a cursor, and the sequence number of its last line.
#[derive(Serialize, Deserialize)]
pub(crate) struct LogPage {
    node: u64,
    last: u64,
    lines: Vec<Line>,
}

/// For each node id, the sequence number of the last line that a reader has received.
pub type Cursor = BTreeMap<u64, u64>;

pub fn parse_cursor(text: &str) -> Option<Cursor> {
    let parse = |(node, number): (&str, &str)| node.parse().ok().zip(number.parse().ok());
    text.split_terminator('_')
        .map(|pair| parse(pair.split_once('.')?))
        .collect()
}

#[derive(Default)]
pub(crate) struct Log(Mutex<LogBuffer>);

#[derive(Default)]
struct LogBuffer {
    entries: VecDeque<LogEntry>,
    bytes: usize,
}

impl LogEntry {
    fn bytes(&self) -> usize {
        self.parts.iter().map(String::len).sum()
    }

    pub(crate) fn text(&self) -> String {
        format!("{}: {}", self.level, self.parts.join(" "))
    }

    pub(crate) fn redacted(&self, source: Option<&Source>) -> String {
        let parts: Vec<_> = self
            .parts
            .iter()
            .map(|part| {
                source
                    .and_then(|it| it.find_literal(part))
                    .unwrap_or(WITHHELD)
            })
            .collect();
        format!("{} {} {}", self.at.rfc3339(), self.level, parts.join(" "))
    }
}

impl Log {
    pub(crate) fn add(&self, version: &str, level: &str, parts: impl Iterator<Item = String>) {
        let level = ["debug", "warn", "error"]
            .into_iter()
            .find(|known| *known == level)
            .unwrap_or("info");
        let parts = parts.take(ARGUMENTS_MAX).collect();
        let at = WallTime::now();

        let mut lines = self.0.lock();
        // The first sequence number comes from the clock, so that numbers keep rising across a
        // restart.
        let number = lines
            .entries
            .back()
            .map_or(at.as_millis() * 1000, |last| last.number + 1);
        let entry = LogEntry {
            number,
            at,
            version: version.to_owned(),
            level,
            parts,
        };
        lines.bytes += entry.bytes();
        lines.entries.push_back(entry);

        while lines.entries.len() > LINES_MAX || lines.bytes > BYTES_MAX {
            lines.bytes -= lines.entries.pop_front().map_or(0, |oldest| oldest.bytes());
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

    pub(crate) fn page(&self, node: u64, machine: &str, after: &Cursor) -> LogPage {
        let entries = &self.0.lock().entries;
        let line = |entry: &LogEntry| Line {
            at: entry.at.rfc3339(),
            machine: machine.to_owned(),
            version: entry.version.clone(),
            level: entry.level.to_owned(),
            text: entry.parts.join(" "),
        };
        let new = entries
            .iter()
            .filter(|entry| Some(&entry.number) > after.get(&node));
        LogPage {
            node,
            last: entries.back().map_or(0, |last| last.number),
            lines: new.map(line).collect(),
        }
    }
}

impl LogView {
    pub(crate) fn merge(
        mut cursor: Cursor,
        pages: Vec<LogPage>,
        unanswered: Vec<Unanswered>,
    ) -> Self {
        cursor.extend(pages.iter().map(|page| (page.node, page.last)));

        let mut lines: Vec<_> = pages.into_iter().flat_map(|page| page.lines).collect();
        sort::by(&mut lines, |one, other| one.at.cmp(&other.at));

        let next: Vec<_> = cursor
            .iter()
            .map(|(node, number)| format!("{node}.{number}"))
            .collect();
        Self {
            lines,
            next: next.join("_"),
            unanswered,
        }
    }
}
