//! Defines the criteria with which one node searches another node's log lines and crash reports.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::diagnostics::stamp::Stamp;
use ringfort_base::id::NodeId;

/// A search for log lines. A field that is `None` matches every line.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LineSearch {
    /// Matches lines of this level or a more severe level.
    pub level: Option<Level>,
    /// Matches lines of this log target (a module path), including its submodules.
    pub target: Option<String>,
    /// A substring of the line's message, or of one of its fields or tracing spans.
    pub text: Option<String>,
    /// A regular expression that must match the line's message, or one of its fields or tracing
    /// spans.
    pub regex: Option<String>,
    /// The start of the time range, inclusive, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// The end of the time range, inclusive.
    pub until_ms: Option<u64>,
}

/// A search for crash reports. A field that is `None` matches every report.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CrashSearch {
    /// A case-insensitive substring of any text field of the report.
    pub text: Option<String>,
    /// A regular expression that must match a text field of the report.
    pub regex: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    Forward,
    Backward,
}

/// The level of a log line, from the most to the least severe.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Error,
    Warn,
    /// Information that matters to an operator.
    Info,
    /// Details for debugging, such as a decision of the program.
    Debug,
    Trace,
}

impl Level {
    pub const ALL: [Self; 5] = [
        Self::Error,
        Self::Warn,
        Self::Info,
        Self::Debug,
        Self::Trace,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
            Self::Trace => "trace",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|level| level.name() == name)
    }

    /// The level as a number, from 0 for `Error` to 4 for `Trace`.
    pub fn number(self) -> u8 {
        match self {
            Self::Error => 0,
            Self::Warn => 1,
            Self::Info => 2,
            Self::Debug => 3,
            Self::Trace => 4,
        }
    }

    /// The priority in `journald` and `syslog`.
    pub fn syslog_priority(self) -> u8 {
        match self {
            Self::Error => 3,
            Self::Warn => 4,
            Self::Info => 6,
            Self::Debug | Self::Trace => 7,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The sort key of a log line. It defines a total order over the lines of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LineKey {
    /// The line's hybrid logical clock (HLC) timestamp.
    pub stamp: Stamp,
    pub node: NodeId,
    /// The line's sequence number on its node.
    #[serde(rename = "n")]
    pub sequence_number: u64,
}

impl LineKey {
    /// The key that sorts before all lines with this timestamp.
    pub fn first_at(stamp: Stamp) -> Self {
        Self {
            stamp,
            node: NodeId(0),
            sequence_number: 0,
        }
    }

    /// Parses the key's text form, `TIMESTAMP.NODE.NUMBER`, which serves as a paging cursor.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let stamp = Stamp::parse(parts.next()?)?;
        let node = NodeId(parts.next()?.parse().ok()?);
        let sequence_number = parts.next()?.parse().ok()?;
        parts.next().is_none().then_some(Self {
            stamp,
            node,
            sequence_number,
        })
    }
}

impl fmt::Display for LineKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.stamp, self.node, self.sequence_number)
    }
}
