//! An index finds keys by a field of their JSON values. Each owner (replica) builds the index rows
//! from the objects that it holds, and the rows are not replicated
//! (`docs/internals/adr/0033-indexes.md`).
//!
//! An index row is a *position*. Its first part, the escaped field value, is the *term*:
//!
//! ```text
//! position = [the value, cut to 256 bytes, with each byte 0 escaped as 0 255] 0 0 [key]
//! ```
//! Positions sort by value and then by key. A query asks as many owners of each partition as a read
//! does, and merges their positions ([`Candidates::merge`]). An owner may be out of date, so the
//! query then reads each key from a quorum and checks its value ([`Selection::is_hit`]).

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
/// The maximum number of elements of one list that are indexed.
pub const ELEMENTS_MAX: usize = 1000;
/// The number of bytes of a value that the index stores. Longer values are still found, but sort by
/// this prefix only.
pub const TERM_BYTES_MAX: usize = 256;
/// An upper bound on the length of a position.
pub const POSITION_BYTES_MAX: usize = 2048;

/// How an index interprets and sorts the field's values. This is stored, so variants are appended,
/// never reordered.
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

    /// Encodes a value from a query, or a JSON number, as bytes that sort like the values. `None`
    /// if the type needs a number and the text is not one.
    pub fn encode_value(self, text: &str) -> Option<Vec<u8>> {
        match self {
            Self::Text => Some(text.as_bytes().to_vec()),
            Self::Number => encode_number(&numbers::with_decimal_point(text)?),
            Self::NumberWithComma => {
                encode_number(text.trim()).or_else(|| self.encode_string_value(text))
            }
        }
    }

    /// Encodes a stored JSON string as bytes that sort like the values.
    pub fn encode_string_value(self, text: &str) -> Option<Vec<u8>> {
        match self {
            Self::Text | Self::Number => self.encode_value(text),
            Self::NumberWithComma => encode_number(
                &numbers::from_decimal_comma(text).unwrap_or_else(|| text.trim().to_owned()),
            ),
        }
    }
}

/// Encodes a number as sortable bytes: the nearest float, followed by an integer's distance from
/// that float, so that all 64-bit integers stay distinct.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the float of a whole number is whole, and fits as that does"
)]
fn encode_number(text: &str) -> Option<Vec<u8>> {
    // Adding 0.0 turns -0.0 into 0.0.
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())? + 0.0;
    let distance = text.parse::<i128>().map_or(0, |integer| {
        integer.saturating_sub(float as i128).clamp(-0x8000, 0x7fff)
    });
    let bits = if float < 0.0 {
        !float.to_bits()
    } else {
        float.to_bits() | 1 << 63
    };

    Some(
        [
            &bits.to_be_bytes()[..],
            &u16::try_from(distance + 0x8000).ok()?.to_be_bytes(),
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

/// An index as an owner stores it. It has no name, so indexes with different names but the same
/// definition share their rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub bucket: BucketId,
    path: Vec<String>,
    of_type: Type,
}

impl Index {
    pub fn new(bucket: BucketId, definition: &Definition) -> Self {
        Self {
            bucket,
            path: pointer::parse_field_path(&definition.field).unwrap_or_default(),
            of_type: definition.of_type,
        }
    }

    /// The id that prefixes all of this index's rows. It is never 0.
    pub fn id(&self) -> u64 {
        checksum::sha256_u64(&[&postcard::to_vec(self).unwrap_or_default()]).max(1)
    }

    /// The field's encoded values in all siblings (the key's concurrent values) that are readable
    /// at `now_ms`.
    fn values(&self, object: &Object, now_ms: u64) -> BTreeSet<Vec<u8>> {
        let uncompressed_siblings = object
            .siblings
            .iter()
            .filter(|sibling| sibling.coding().is_empty());
        let field_values = uncompressed_siblings
            .filter_map(|sibling| pointer::find(&sibling.live_value(now_ms)?.1.0, &self.path));
        let mut values = BTreeSet::new();
        for json in field_values {
            if json.starts_with('[') {
                let elements = serde_json::from_str::<Vec<&RawValue>>(json).unwrap_or_default();
                values.extend(
                    elements
                        .iter()
                        .take(ELEMENTS_MAX)
                        .filter_map(|element| self.value(element.get())),
                );
            } else {
                values.extend(self.value(json));
            }
        }
        values
    }

    fn value(&self, json: &str) -> Option<Vec<u8>> {
        match json.bytes().next()? {
            b'"' => self
                .of_type
                .encode_string_value(&serde_json::from_str::<String>(json).ok()?),
            b'[' | b'{' | b'n' => None,
            _ => self.of_type.encode_value(json),
        }
    }

    /// The index rows of a key. Expired values are included, so that the rows do not depend on a
    /// clock. A query filters them out.
    pub fn positions(&self, key: &[u8], object: &Object) -> BTreeSet<Vec<u8>> {
        self.values(object, 0)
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

pub fn key_of(position: &[u8]) -> Option<&[u8]> {
    position.get(position.windows(2).position(|pair| pair == [0, 0])? + 2..)
}

/// The position of `key` in an index of numbers, for the value `time_ms`.
pub fn position_of_time(time_ms: u64, key: &[u8]) -> Vec<u8> {
    position(
        &encode_number(&time_ms.to_string()).unwrap_or_default(),
        key,
    )
}

/// Reverses [`position_of_time`].
pub fn time_and_key_of(position: &[u8]) -> Option<(u64, Blob)> {
    let mut term = position.iter().copied();
    let mut bits = 0;
    for _ in 0..size_of::<f64>() {
        let byte = term.next()?;
        bits = bits << 8 | u64::from(byte);
        if byte == 0 {
            term.next();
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
    /// The inclusive lower bound.
    pub from: Option<Vec<u8>>,
    /// The exclusive upper bound.
    pub before: Option<Vec<u8>>,
    /// A prefix of the keys.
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
    /// Skips this position and all before it in the scan order.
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
        self.equals.as_ref().is_none_or(|equal| value == equal)
            && self
                .starts_with
                .as_ref()
                .is_none_or(|start| value.starts_with(start))
            && self.from.as_ref().is_none_or(|from| value >= from)
            && self.before.as_ref().is_none_or(|before| value < before)
    }

    /// The range to scan, which includes the position of every hit.
    pub fn position_range(&self, order: ScanOrder) -> PositionRange {
        let position_prefixes = [
            self.equals
                .as_ref()
                .map(|value| position(value, &self.key_prefix)),
            self.starts_with.as_deref().map(term),
        ];
        let upper_bound = self.before.as_ref().and_then(|value| {
            if value.len() <= TERM_BYTES_MAX {
                Some(term(value))
            } else {
                prefix_end(&position(value, &[]))
            }
        });
        let to = position_prefixes
            .iter()
            .flatten()
            .filter_map(|start| prefix_end(start))
            .chain(upper_bound)
            .min();
        let from = position_prefixes
            .into_iter()
            .flatten()
            .chain(self.from.as_deref().map(term))
            .max();
        let to = to.unwrap_or_else(|| vec![u8::MAX; POSITION_BYTES_MAX]);
        PositionRange {
            from: Blob(from.unwrap_or_default().into()),
            to: Blob(to.into()),
            order,
        }
    }

    /// Whether a candidate position matches the query, given the current object of its key. A key
    /// with several matching values is a hit only at the position of the first of them in scan
    /// order.
    pub fn is_hit(
        &self,
        index: &Index,
        candidate: &[u8],
        object: &Object,
        order: ScanOrder,
        now_ms: u64,
    ) -> bool {
        let values = index.values(object, now_ms);
        let mut matching = values.iter().filter(|value| self.matches(value));
        let first_match = if order == ScanOrder::Forward {
            matching.next()
        } else {
            matching.next_back()
        };

        first_match
            .zip(key_of(candidate))
            .is_some_and(|(value, key)| position(value, key) == candidate)
    }
}

/// Asks an owner for the next positions of keys in these partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Search {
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
    /// The position at which the scan stopped: no position up to and including it is missing. It
    /// may contain a key that the client is not allowed to see. `None` if the scan reached the end.
    pub scanned_through: Option<Blob>,
}

impl Candidates {
    /// Merges the candidates of all owners, up to the position that every owner has reached.
    pub fn merge(responses: Vec<Self>, order: ScanOrder) -> Self {
        let scanned_through = responses
            .iter()
            .filter_map(|response| response.scanned_through.clone());
        let scanned_through = scanned_through.reduce(|one, other| {
            if order.is_before(&other.0, &one.0) {
                other
            } else {
                one
            }
        });
        let is_reached_by_all = |position: &Blob| {
            scanned_through
                .as_ref()
                .is_none_or(|scanned_through| !order.is_before(&scanned_through.0, &position.0))
        };

        let sorted: BTreeSet<Blob> = responses
            .into_iter()
            .flat_map(|response| response.positions)
            .filter(is_reached_by_all)
            .collect();
        let positions = if order == ScanOrder::Forward {
            sorted.into_iter().collect()
        } else {
            sorted.into_iter().rev().collect()
        };
        Self {
            positions,
            scanned_through,
        }
    }
}

/// A request about an index to another node. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexRequest {
    Search(Search),
    /// Asks how much of these indexes is built.
    Progress(Vec<Index>),
}

/// The response to an [`IndexRequest`]. Variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexResponse {
    Found(Candidates),
    /// The owner is still building the index for these partitions.
    Building(Partitions),
    /// The node does not own these partitions, or cannot read them.
    Unavailable(Partitions),
    /// For each requested index, in order, the partitions for which it is built. Also the error
    /// that blocks the build, if any.
    Progress(Vec<Partitions>, Option<String>),
}
