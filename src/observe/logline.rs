//! Encodes, parses, filters, merges and displays log records. A record is one log message with its
//! node, time and level. It is encoded as one line of JSON:
//!
//! ```text
//! {"stamp":"019ac2…0001","node":1,"n":12,"level":"info","target":"a::b","message":"…","fields":{"k":"v"},"spans":["s"]}
//! ```
//!
//! The order of the JSON members is part of the format, because [`parse_head`] reads the first five
//! members without a JSON parser. `fields` and `spans` are omitted if they are empty.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use ringfort_base::id::NodeId;
use ringfort_base::limits::{LOG_FIELD_BYTES_MAX, LOG_LINE_BYTES_MAX, LOG_TARGET_BYTES_MAX};
use ringfort_proto::diagnostics::search::{Level, LineKey};
use ringfort_proto::diagnostics::stamp::Stamp;

pub mod filter;
pub mod merge;
#[cfg(test)]
mod tests;
pub mod text;

/// The maximum length of a message. A longer message is truncated and marked as such.
/// `LOG_LINE_BYTES_MAX`, the limit for the whole encoded line, is more than twice this value, to
/// leave room for JSON escapes.
const LOG_MESSAGE_BYTES_MAX: usize = 12 * 1024;
/// The maximum number of fields in a record, and also of spans. Ringfort's own logging calls stay
/// below half of this limit.
pub(crate) const LOG_FIELDS_MAX: usize = 24;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Record")]
pub struct LogRecord {
    /// A hybrid logical clock timestamp, so that causes sort before their effects.
    #[schemars(with = "String")]
    pub stamp: Stamp,
    pub node: NodeId,
    /// The line's sequence number on its node.
    #[serde(rename = "n")]
    pub sequence_number: u64,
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
pub struct LineHead {
    /// The sort key of the line: its timestamp, node and sequence number.
    pub key: LineKey,
    pub level: Level,
    /// The Bloom filter bits of the line's target. See [`target_bits`].
    pub target_bits: u128,
}

impl LogRecord {
    pub fn key(&self) -> LineKey {
        LineKey {
            stamp: self.stamp,
            node: self.node,
            sequence_number: self.sequence_number,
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

/// Reads only the leading JSON members of a line. Returns `None` if they are malformed or the line
/// does not end with `}`. The rest of the line is not validated.
pub fn parse_head(line: &[u8]) -> Option<LineHead> {
    let rest = line.strip_prefix(b"{\"stamp\":\"")?;
    let (stamp_hex, rest) = rest.split_at_checked(16)?;
    let stamp = Stamp::parse(std::str::from_utf8(stamp_hex).ok()?)?;

    let (node, rest) = parse_number(rest.strip_prefix(b"\",\"node\":")?)?;
    let (sequence_number, rest) = parse_number(rest.strip_prefix(b",\"n\":")?)?;

    let rest = rest.strip_prefix(b",\"level\":\"")?;
    let level = Level::ALL
        .into_iter()
        .find(|level| rest.starts_with(level.name().as_bytes()))?;

    let rest = rest
        .get(level.name().len()..)?
        .strip_prefix(b"\",\"target\":\"")?;
    let target_len = rest.iter().position(|byte| *byte == b'"')?;
    let target = std::str::from_utf8(rest.get(..target_len)?).ok()?;

    line.ends_with(b"}").then(|| LineHead {
        key: LineKey {
            stamp,
            node: NodeId(node),
            sequence_number,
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
    let (digits, rest) = bytes.split_at_checked(digit_count)?;
    Some((std::str::from_utf8(digits).ok()?.parse().ok()?, rest))
}

/// The Bloom filter bits of a log target: one bit for the target and one for each parent module
/// path. Log files store lines in blocks, and each block records the union of its lines' bits. A
/// search for a module path can then skip every block that lacks that path's bit.
pub fn target_bits(target: &str) -> u128 {
    let parent_paths = target
        .match_indices("::")
        .filter_map(|(separator_index, _)| target.get(..separator_index));
    parent_paths
        .chain([target])
        .map(path_bit)
        .fold(0, |bits, bit| bits | bit)
}

/// The Bloom filter bit that is set for every line whose target is `path` or one of its submodules.
pub fn path_bit(path: &str) -> u128 {
    1_u128 << (xxh3_64(path.as_bytes()) % 128)
}
