//! Searches for log lines and crash reports, as one node sends them to another.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::diagnostics::stamp::Stamp;
use ringfort_base::id::NodeId;

/// A search for log lines. A missing field matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LineSearch {
    /// This level and more important ones.
    pub level: Option<Level>,
    /// This target and all under it.
    pub target: Option<String>,
    /// A substring of the message, a field or a span.
    pub text: Option<String>,
    /// Matched against the same texts.
    pub regex: Option<String>,
    /// Milliseconds since 1970, inclusive.
    pub since_ms: Option<u64>,
    /// Inclusive.
    pub until_ms: Option<u64>,
}

/// A search for crash reports. A missing field matches everything.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CrashSearch {
    /// A case-insensitive substring of any text of a report.
    pub text: Option<String>,
    /// Must match one of the report's texts.
    pub regex: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    Forward,
    Backward,
}

/// The level of a log line. The most important comes first.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Error,
    Warn,
    /// A state that matters to an operator.
    Info,
    /// A branch that was taken.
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

    /// 0 for an error, and so on.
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
    pub fn syslog(self) -> u8 {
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

/// The position of a log line in the order of the lines of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub stamp: Stamp,
    pub node: NodeId,
    pub n: u64,
}

impl Key {
    /// Sorts before all lines with this stamp.
    pub fn at(stamp: Stamp) -> Self {
        Self {
            stamp,
            node: NodeId(0),
            n: 0,
        }
    }

    /// Reads a cursor: `STAMP.NODE.NUMBER`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let stamp = Stamp::parse(parts.next()?)?;
        let node = NodeId(parts.next()?.parse().ok()?);
        let n = parts.next()?.parse().ok()?;
        parts.next().is_none().then_some(Self { stamp, node, n })
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.stamp, self.node, self.n)
    }
}
