//! A log record holds one line with its node, time and level. This module encodes, parses, filters,
//! merges and displays records.
//!
//! ```text
//! {"stamp":"019ac2…0001","node":1,"n":12,"level":"info","target":"a::b","message":"…","fields":{"k":"v"},"spans":["s"]}
//! ```
//!
//! The order of the members is part of the format, because the first five are read without a
//! parser. Empty fields and spans are omitted.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_FIELD_BYTES_MAX, LOG_LINE_BYTES_MAX, LOG_TARGET_BYTES_MAX};
use ringfort_proto::diagnostics::search::{Key, Level};
use ringfort_proto::diagnostics::stamp::Stamp;

pub mod filter;
pub mod merge;
#[cfg(test)]
mod tests;
pub mod text;

/// A longer message is cut, with a note. Twice this still fits a line, which leaves room for
/// escapes.
const LOG_MESSAGE_BYTES_MAX: usize = 12 * 1024;
/// The limit on the fields of a record, and on its spans. No call site has half as many.
pub(crate) const LOG_FIELDS_MAX: usize = 24;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Record")]
pub struct LogRecord {
    /// A hybrid stamp, so that causes sort before their effects.
    #[schemars(with = "String")]
    pub stamp: Stamp,
    pub node: NodeId,
    pub n: u64,
    pub level: Level,
    /// The module path.
    pub target: String,
    pub message: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: BTreeMap<String, String>,
    /// The spans in which the line was logged, the outermost first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spans: Vec<String>,
}

/// The part of a line that is read without a parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    pub key: Key,
    pub level: Level,
    /// The [`target_marks`] of its target.
    pub marks: u128,
}

impl LogRecord {
    pub fn key(&self) -> Key {
        Key {
            stamp: self.stamp,
            node: self.node,
            n: self.n,
        }
    }

    /// Encodes the record as a line of at most [`LOG_LINE_BYTES_MAX`] bytes, without a newline.
    /// Text that is too long is cut, with a note.
    pub fn encode(&self) -> Vec<u8> {
        let mut record = self.clone();
        record.truncate(LOG_MESSAGE_BYTES_MAX, LOG_FIELD_BYTES_MAX);
        let line = serde_json::to_vec(&record).unwrap_or_default();
        if line.len() <= LOG_LINE_BYTES_MAX {
            return line;
        }

        // JSON escaping can turn one byte into six, so try again with much lower limits.
        record.truncate(LOG_MESSAGE_BYTES_MAX / 8, LOG_FIELD_BYTES_MAX / 16);
        record.fields = record.fields.into_iter().take(LOG_FIELDS_MAX / 2).collect();
        record.spans.truncate(LOG_FIELDS_MAX / 4);
        serde_json::to_vec(&record).unwrap_or_default()
    }

    fn truncate(&mut self, message_max: usize, field_max: usize) {
        text::cut(&mut self.target, LOG_TARGET_BYTES_MAX);
        text::cut(&mut self.message, message_max);

        let fields = std::mem::take(&mut self.fields);
        for (mut name, mut value) in fields.into_iter().take(LOG_FIELDS_MAX) {
            text::cut(&mut name, LOG_TARGET_BYTES_MAX / 2);
            text::cut(&mut value, field_max);
            self.fields.insert(name, value);
        }

        self.spans.truncate(LOG_FIELDS_MAX);
        for span in &mut self.spans {
            text::cut(span, field_max);
        }
    }

    /// Parses a line. Returns `None` if it is invalid or too long.
    pub fn parse(line: &[u8]) -> Option<Self> {
        if line.len() > LOG_LINE_BYTES_MAX {
            return None;
        }
        serde_json::from_slice(line).ok()
    }
}

/// Reads only a line's first members. `None` if the line is invalid.
pub fn head(line: &[u8]) -> Option<Head> {
    let rest = line.strip_prefix(b"{\"stamp\":\"")?;
    let (stamp, rest) = rest.split_at_checked(16)?;
    let stamp = Stamp::parse(std::str::from_utf8(stamp).ok()?)?;

    let (node, rest) = parse_number(rest.strip_prefix(b"\",\"node\":")?)?;
    let (n, rest) = parse_number(rest.strip_prefix(b",\"n\":")?)?;

    let rest = rest.strip_prefix(b",\"level\":\"")?;
    let level = Level::ALL
        .into_iter()
        .find(|level| rest.starts_with(level.name().as_bytes()))?;

    let rest = rest
        .get(level.name().len()..)?
        .strip_prefix(b"\",\"target\":\"")?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    let target = std::str::from_utf8(rest.get(..end)?).ok()?;

    line.ends_with(b"}").then(|| Head {
        key: Key {
            stamp,
            node: NodeId(node),
            n,
        },
        level,
        marks: target_marks(target),
    })
}

fn parse_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let digits = bytes
        .iter()
        .take(20)
        .take_while(|byte| byte.is_ascii_digit())
        .count();
    let (number, rest) = bytes.split_at_checked(digits)?;
    Some((std::str::from_utf8(number).ok()?.parse().ok()?, rest))
}

/// One bit for the target and one for each parent path, so that a search by any of them can skip
/// blocks.
pub fn target_marks(target: &str) -> u128 {
    let parents = target
        .match_indices("::")
        .filter_map(|(at, _)| target.get(..at));
    parents
        .chain([target])
        .map(path_mark)
        .fold(0, |marks, bit| marks | bit)
}

/// The bit that every line under this path has.
pub fn path_mark(path: &str) -> u128 {
    1_u128 << (xxh3_64(path.as_bytes()) % 128)
}
