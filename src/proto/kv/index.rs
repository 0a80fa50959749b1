//! A secondary index finds keys by a field of their JSON values. Each owner (replica) builds the
//! index rows from its own copies of the keys. The rows are not replicated
//! (`docs/internals/adr/0033-indexes.md`).
//!
//! Each index row is a single byte string. It also serves as a scan cursor, so it is called a
//! *position*. A position consists of a *term*, a separator and the key. The term is the truncated
//! and escaped field value:
//!
//! ```text
//! position = [the value, cut to 256 bytes, with each byte 0 escaped as 0 255] 0 0 [key]
//! ```
//! Positions sort by value and then by key. A query collects positions from a read quorum of each
//! partition, and merges them ([`Candidates::merge`]). An owner's index may be out of date. So the
//! query then reads each key from a quorum and checks its current value ([`Selection::is_hit`]).

pub mod numbers;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use ringfort_base::checksum;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::object::Object;
use super::pointer;
use super::rows::{Partitions, ScanOrder, prefix_end};

/// The maximum number of indexes of one bucket. The limit is small because each write parses its
/// value once for each index.
pub const INDEXES_MAX: usize = 8;
/// If the field is a JSON array, at most this many of its elements are indexed.
pub const ELEMENTS_MAX: usize = 1000;
/// The maximum number of bytes of a field value that the index stores. Longer values are still
/// found, but sort by this prefix only.
pub const TERM_BYTES_MAX: usize = 256;
/// An upper bound on the length of a position.
pub const POSITION_BYTES_MAX: usize = 2048;

/// How an index interprets and sorts the field's values. This enum is persisted by variant index,
/// so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "IndexType")]
pub enum Type {
    /// Strings, in byte order. Numbers and booleans are indexed as their JSON text.
    #[default]
    Text,
    /// Numbers, including those in strings, because a CSV import stores only strings.
    Number,
    /// Numbers in strings whose comma is always the decimal mark, so that `1,250` is 1.25 and
    /// `1.250` is 1250.
    #[serde(rename = "number_with_comma")]
    NumberWithComma,
}

impl Type {
    pub fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Number => "number",
            Self::NumberWithComma => "number_with_comma",
        }
    }

    /// Encodes a query operand or a stored JSON number as bytes whose order matches the order of
    /// the values. Returns `None` if the index is numeric and `text` is not a number.
    pub fn encode_value(self, text: &str) -> Option<Vec<u8>> {
        match self {
            Self::Text => Some(text.as_bytes().to_vec()),
            Self::Number => encode_number(&numbers::with_decimal_point(text)?),
            Self::NumberWithComma => {
                encode_number(text.trim()).or_else(|| self.encode_string_value(text))
            }
        }
    }

    /// Like [`Self::encode_value`], but for the content of a stored JSON string.
    pub fn encode_string_value(self, text: &str) -> Option<Vec<u8>> {
        match self {
            Self::Text | Self::Number => self.encode_value(text),
            Self::NumberWithComma => encode_number(
                &numbers::from_decimal_comma(text).unwrap_or_else(|| text.trim().to_owned()),
            ),
        }
    }
}

/// Encodes a number as sortable bytes: the nearest `f64`, followed by the rounding error, which
/// distinguishes large integers that round to the same `f64`. The error is 0 unless `text` is an
/// integer.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the float of a whole number is whole, and fits as that does"
)]
fn encode_number(text: &str) -> Option<Vec<u8>> {
    // Adding 0.0 turns -0.0 into 0.0.
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())? + 0.0;
    let rounding_error = text.parse::<i128>().map_or(0, |integer| {
        integer.saturating_sub(float as i128).clamp(-0x8000, 0x7fff)
    });
    let sortable_bits = if float < 0.0 {
        !float.to_bits()
    } else {
        float.to_bits() | 1 << 63
    };

    Some(
        [
            &sortable_bits.to_be_bytes()[..],
            &u16::try_from(rounding_error + 0x8000).ok()?.to_be_bytes(),
        ]
        .concat(),
    )
}

/// An index as users define it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "IndexDefinition")]
pub struct Definition {
    /// A JSON pointer.
    pub field: String,
    #[serde(rename = "type", default)]
    pub of_type: Type,
}

/// An index as an owner stores it. The index's name is omitted, so that two indexes with the same
/// definition share their rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub bucket: BucketId,
    field_path: Vec<String>,
    value_type: Type,
}

impl Index {
    pub fn new(bucket: BucketId, definition: &Definition) -> Self {
        Self {
            bucket,
            field_path: pointer::parse_field_path(&definition.field).unwrap_or_default(),
            value_type: definition.of_type,
        }
    }

    /// The id that prefixes all of this index's rows. It is never 0.
    pub fn id(&self) -> u64 {
        checksum::sha256_u64(&[&postcard::to_vec(self).unwrap_or_default()]).max(1)
    }

    /// The encoded values of the indexed field. They come from all siblings (concurrent values of
    /// the key), except those that are compressed, deleted, or expired at `now_ms`.
    fn encoded_values(&self, object: &Object, now_ms: u64) -> BTreeSet<Vec<u8>> {
        let uncompressed_siblings = object
            .siblings
            .iter()
            .filter(|sibling| sibling.content_encoding().is_empty());
        let field_values = uncompressed_siblings.filter_map(|sibling| {
            pointer::find(&sibling.live_value(now_ms)?.1.0, &self.field_path)
        });
        let mut values = BTreeSet::new();
        for json in field_values {
            if json.starts_with('[') {
                let elements = serde_json::from_str::<Vec<&RawValue>>(json).unwrap_or_default();
                values.extend(
                    elements
                        .iter()
                        .take(ELEMENTS_MAX)
                        .filter_map(|element| self.encode_scalar(element.get())),
                );
            } else {
                values.extend(self.encode_scalar(json));
            }
        }
        values
    }

    fn encode_scalar(&self, json: &str) -> Option<Vec<u8>> {
        match json.bytes().next()? {
            b'"' => self
                .value_type
                .encode_string_value(&serde_json::from_str::<String>(json).ok()?),
            b'[' | b'{' | b'n' => None,
            _ => self.value_type.encode_value(json),
        }
    }

    /// The index rows of a key. Expired values are included, so that the rows do not depend on a
    /// clock. A query filters out the expired values.
    pub fn positions(&self, key: &[u8], object: &Object) -> BTreeSet<Vec<u8>> {
        self.encoded_values(object, 0)
            .iter()
            .map(|value| position(value, key))
            .collect()
    }
}

fn term(value: &[u8]) -> Vec<u8> {
    let mut term = Vec::with_capacity(value.len().min(TERM_BYTES_MAX) + 32);
    for byte in value.iter().take(TERM_BYTES_MAX) {
        term.extend_from_slice(if *byte == 0 {
            &[0, 255]
        } else {
            std::slice::from_ref(byte)
        });
    }
    term
}

fn position(value: &[u8], key: &[u8]) -> Vec<u8> {
    let mut position = term(value);
    position.extend_from_slice(&[0, 0]);
    position.extend_from_slice(key);
    position
}

/// Returns the key at the end of a position, or `None` if the position has no separator.
pub fn key_of(position: &[u8]) -> Option<&[u8]> {
    position.get(position.windows(2).position(|pair| pair == [0, 0])? + 2..)
}

/// The position that `key` has in a numeric index if its field value is `time_ms`.
pub fn position_of_time(time_ms: u64, key: &[u8]) -> Vec<u8> {
    position(
        &encode_number(&time_ms.to_string()).unwrap_or_default(),
        key,
    )
}

/// Reverses [`position_of_time`].
pub fn time_and_key_of(position: &[u8]) -> Option<(u64, Blob)> {
    let mut term_bytes = position.iter().copied();
    let mut bits = 0;
    for _ in 0..size_of::<f64>() {
        let byte = term_bytes.next()?;
        bits = bits << 8 | u64::from(byte);
        if byte == 0 {
            term_bytes.next();
        }
    }
    let time_ms = f64::from_bits(bits ^ 1 << 63).to_string().parse().ok()?;
    Some((time_ms, Blob(key_of(position)?.to_vec().into())))
}

/// The conditions of a query. The bounds are field values in their encoded, sortable form. A key
/// matches if one of its values meets all conditions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selection {
    pub equals: Option<Vec<u8>>,
    pub starts_with: Option<Vec<u8>>,
    /// The value must be at least this.
    pub lower_bound: Option<Vec<u8>>,
    /// The value must be less than this.
    pub upper_bound: Option<Vec<u8>>,
    /// Only keys that start with this prefix match.
    pub key_prefix: Vec<u8>,
}

/// The range of positions `from..to`, and the direction in which it is scanned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PositionRange {
    pub from: Blob,
    pub to: Blob,
    pub order: ScanOrder,
}

impl PositionRange {
    /// Shrinks the range to the positions that follow `position` in scan order.
    pub fn skip_through(&mut self, position: &[u8]) {
        match self.order {
            ScanOrder::Forward => {
                self.from = self
                    .from
                    .clone()
                    .max(Blob([position, &[0]].concat().into()))
            }
            ScanOrder::Backward => self.to = self.to.clone().min(Blob(position.to_vec().into())),
        }
    }
}

impl Selection {
    fn matches(&self, value: &Vec<u8>) -> bool {
        self.equals
            .as_ref()
            .is_none_or(|expected| value == expected)
            && self
                .starts_with
                .as_ref()
                .is_none_or(|prefix| value.starts_with(prefix))
            && self
                .lower_bound
                .as_ref()
                .is_none_or(|lower_bound| value >= lower_bound)
            && self
                .upper_bound
                .as_ref()
                .is_none_or(|upper_bound| value < upper_bound)
    }

    /// The range to scan. It contains the positions of all matching keys.
    pub fn position_range(&self, order: ScanOrder) -> PositionRange {
        let position_prefixes = [
            self.equals
                .as_ref()
                .map(|value| position(value, &self.key_prefix)),
            self.starts_with.as_deref().map(term),
        ];
        let upper_bound = self.upper_bound.as_ref().and_then(|value| {
            if value.len() <= TERM_BYTES_MAX {
                Some(term(value))
            } else {
                prefix_end(&position(value, &[]))
            }
        });
        let to = position_prefixes
            .iter()
            .flatten()
            .filter_map(|prefix| prefix_end(prefix))
            .chain(upper_bound)
            .min();
        let from = position_prefixes
            .into_iter()
            .flatten()
            .chain(self.lower_bound.as_deref().map(term))
            .max();
        let to = to.unwrap_or_else(|| vec![u8::MAX; POSITION_BYTES_MAX]);
        PositionRange {
            from: Blob(from.unwrap_or_default().into()),
            to: Blob(to.into()),
            order,
        }
    }

    /// Whether the position `candidate` is a query result, given the current `object` of its key.
    /// If a key has several matching values, only the first value in scan order is a hit. So each
    /// key is returned once.
    pub fn is_hit(
        &self,
        index: &Index,
        candidate: &[u8],
        object: &Object,
        order: ScanOrder,
        now_ms: u64,
    ) -> bool {
        let values = index.encoded_values(object, now_ms);
        let mut matching_values = values.iter().filter(|value| self.matches(value));
        let first_match = if order == ScanOrder::Forward {
            matching_values.next()
        } else {
            matching_values.next_back()
        };

        first_match
            .zip(key_of(candidate))
            .is_some_and(|(value, key)| position(value, key) == candidate)
    }
}

/// A request for an owner's next page of positions, limited to the keys in `partitions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchRequest {
    pub index: Index,
    pub partitions: Partitions,
    pub key_prefix: Blob,
    pub range: PositionRange,
    pub limit: u32,
}

/// An owner's positions for a search, in scan order.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Candidates {
    pub positions: Vec<Blob>,
    /// The last position that the scan covered, or `None` if the scan reached the end. `positions`
    /// holds every match up to and including it.
    ///
    /// Never reveal this field to the client: it may contain a key that the client is not allowed
    /// to see.
    pub scanned_through: Option<Blob>,
}

impl Candidates {
    /// Merges the candidates of all owners. The result ends at the earliest position where an
    /// owner's scan stopped.
    pub fn merge(responses: Vec<Self>, order: ScanOrder) -> Self {
        let scanned_through = responses
            .iter()
            .filter_map(|response| response.scanned_through.clone());
        let scanned_through = scanned_through.reduce(|earliest, position| {
            if order.is_before(&position.0, &earliest.0) {
                position
            } else {
                earliest
            }
        });
        let is_reached_by_all = |position: &Blob| {
            scanned_through
                .as_ref()
                .is_none_or(|scanned_through| !order.is_before(&scanned_through.0, &position.0))
        };

        let sorted_positions: BTreeSet<Blob> = responses
            .into_iter()
            .flat_map(|response| response.positions)
            .filter(is_reached_by_all)
            .collect();
        let positions = if order == ScanOrder::Forward {
            sorted_positions.into_iter().collect()
        } else {
            sorted_positions.into_iter().rev().collect()
        };
        Self {
            positions,
            scanned_through,
        }
    }
}

/// An index request to another node. It is encoded by variant index, so add variants only at the
/// end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexRequest {
    Search(SearchRequest),
    /// Requests the build progress of these indexes.
    Progress(Vec<Index>),
}

/// The response to an [`IndexRequest`]. It is encoded by variant index, so add variants only at the
/// end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexResponse {
    Found(Candidates),
    /// The owner is still building the index for these partitions.
    Building(Partitions),
    /// The node does not own these partitions, or cannot read them.
    Unavailable(Partitions),
    /// For each requested index, in request order, the partitions for which the index is already
    /// built. The string is the error that blocks the build, if any.
    Progress(Vec<Partitions>, Option<String>),
}
