//! A log record holds one line with its node, time and level. This module encodes, parses, filters,
//! merges and displays records.
//!
//! ```text
//! {"stamp":"019ac2…0001","node":1,"n":12,"level":"info","target":"a::b","message":"…","fields":{"k":"v"},"spans":["s"]}
//! ```
//!
//! The order of the JSON members is part of the format, because [`Head`] is read from the first
//! five without a JSON parser. `fields` and `spans` are omitted if they are empty.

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

/// The limit on a message. A longer message is truncated and marked as such. A line can hold twice
/// this size, which leaves room for JSON escapes.
const LOG_MESSAGE_BYTES_MAX: usize = 12 * 1024;
/// The maximum number of fields in a record, and also of spans. No logging call in Ringfort uses
/// even half of this number.
pub(crate) const LOG_FIELDS_MAX: usize = 24;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Record")]
pub struct LogRecord {
    /// A hybrid logical clock timestamp, so that causes sort before their effects.
    #[schemars(with = "String")]
    pub stamp: Stamp,
    pub node: NodeId,
    /// The sequence number that the node gave to this line.
    pub n: u64,
    pub level: Level,
    /// The path of the module that logged the line.
    pub target: String,
    pub message: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: BTreeMap<String, String>,
    /// The tracing spans in which the line was logged, the outermost first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spans: Vec<String>,
}

/// The leading JSON members of a line, which are read without a JSON parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The sort key of the line: its timestamp, node and sequence number.
    pub key: Key,
    pub level: Level,
    /// The Bloom filter bits of the line's target. See [`target_bits`].
    pub target_bits: u128,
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
    /// Text that is too long is truncated and marked as such.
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

    fn truncate(&mut self, message_bytes_max: usize, field_bytes_max: usize) {
        text::truncate(&mut self.target, LOG_TARGET_BYTES_MAX);
        text::truncate(&mut self.message, message_bytes_max);

        let fields = std::mem::take(&mut self.fields);
        for (mut name, mut value) in fields.into_iter().take(LOG_FIELDS_MAX) {
            text::truncate(&mut name, LOG_TARGET_BYTES_MAX / 2);
            text::truncate(&mut value, field_bytes_max);
            self.fields.insert(name, value);
        }

        self.spans.truncate(LOG_FIELDS_MAX);
        for span in &mut self.spans {
            text::truncate(span, field_bytes_max);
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

/// Reads only the leading JSON members of a line. `None` if the line is invalid.
pub fn parse_head(line: &[u8]) -> Option<Head> {
    let rest = line.strip_prefix(b"{\"stamp\":\"")?;
    let (stamp, rest) = rest.split_at_checked(16)?;
    let stamp = Stamp::parse(std::str::from_utf8(stamp).ok()?)?;

    let (node, rest) = parse_number(rest.strip_prefix(b"\",\"node\":")?)?;
    let (sequence, rest) = parse_number(rest.strip_prefix(b",\"n\":")?)?;

    let rest = rest.strip_prefix(b",\"level\":\"")?;
    let level = Level::ALL
        .into_iter()
        .find(|level| rest.starts_with(level.name().as_bytes()))?;

    let rest = rest
        .get(level.name().len()..)?
        .strip_prefix(b"\",\"target\":\"")?;
    let target_len = rest.iter().position(|byte| *byte == b'"')?;
    let target = std::str::from_utf8(rest.get(..target_len)?).ok()?;

    line.ends_with(b"}").then(|| Head {
        key: Key {
            stamp,
            node: NodeId(node),
            n: sequence,
        },
        level,
        target_bits: target_bits(target),
    })
}

fn parse_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let digit_count = bytes
        .iter()
        .take(20)
        .take_while(|byte| byte.is_ascii_digit())
        .count();
    let (number, rest) = bytes.split_at_checked(digit_count)?;
    Some((std::str::from_utf8(number).ok()?.parse().ok()?, rest))
}

/// The Bloom filter bits of a log target: one bit for the target and one for each parent module
/// path. A search for a module path can skip any stored block of lines whose combined bits lack the
/// bit of that path.
pub fn target_bits(target: &str) -> u128 {
    let parents = target
        .match_indices("::")
        .filter_map(|(separator_index, _)| target.get(..separator_index));
    parents
        .chain([target])
        .map(path_bit)
        .fold(0, |bits, bit| bits | bit)
}

/// The Bloom filter bit that is set for every line whose target is `path` or one of its submodules.
pub fn path_bit(path: &str) -> u128 {
    1_u128 << (xxh3_64(path.as_bytes()) % 128)
}
