//! Defines a bucket's settings (conflict resolution, replica count, quorums and time to live) and
//! the flag bits in its id.

use schemars::JsonSchema;
use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use ringfort_base::id::BucketId;
use ringfort_base::limits::{REPLICAS_MAX, TTL_MS_MAX};

/// How concurrent writes to one key are resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Concurrent values are all retained. A writer that has read them can replace them.
    Siblings,
    /// Last write wins, by hybrid logical clock (HLC) timestamp. This suits data with a single
    /// writer.
    Lww,
    /// Strongly consistent: the replicas agree on each write through Paxos.
    Strong,
    /// Strongly consistent keys that act as named locks, each with at most one holder. Only the
    /// lock service (the `register` feature) writes these keys.
    Register,
    /// JSON objects whose fields merge: see `kv::map`.
    Map,
    /// Strongly consistent keys that refer to the chunks of large values: see `files`.
    File,
    /// Strongly consistent keys that hold jobs: see `queue`.
    Queue,
}

impl Kind {
    pub fn is_strong(self) -> bool {
        matches!(
            self,
            Self::Strong | Self::Register | Self::File | Self::Queue
        )
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Siblings => "siblings",
            Self::Lww => "lww",
            Self::Strong => "strong",
            Self::Register => "register",
            Self::Map => "map",
            Self::File => "file",
            Self::Queue => "queue",
        }
    }
}

/// A flag in a bucket id: a key's partition is determined by its prefix, not by the whole key. The
/// flag lets the store compute the partition without the bucket's definition.
const PREFIX_BIT: u32 = 1 << 30;
/// A flag in a bucket id: the bucket holds a log of another bucket's changes. The last byte of each
/// key is the key's partition number.
pub const CHANGE_LOG_BIT: u32 = 1 << 31;
/// A flag in a bucket id: the bucket is internal, and each of its keys is stored in the same
/// partition as a related key of another bucket. The last byte of each key is that partition's
/// number. Such buckets require version 4 of the cluster's data formats (format level 4).
pub const COLOCATED_BIT: u32 = 1 << 29;

/// What decides a key's partition. It is fixed when the bucket is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PartitionBy {
    #[default]
    Key,
    Prefix,
}

impl PartitionBy {
    pub fn of_bucket(bucket: BucketId) -> Self {
        if bucket.0 & PREFIX_BIT == 0 {
            Self::Key
        } else {
            Self::Prefix
        }
    }

    /// Builds a bucket id from the bucket's sequence number, and sets the flag for this
    /// partitioning.
    pub fn bucket_id(self, sequence_number: u32) -> BucketId {
        match self {
            Self::Key => BucketId(sequence_number),
            Self::Prefix => BucketId(sequence_number | PREFIX_BIT),
        }
    }

    pub fn is_key(&self) -> bool {
        *self == Self::Key
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Prefix => "prefix",
        }
    }

    /// Returns an error message if a bucket of `kind` does not support this partitioning.
    pub fn unsupported_reason(self, kind: Kind) -> Option<&'static str> {
        (self == Self::Prefix && matches!(kind, Kind::Register | Kind::File | Kind::Queue))
            .then_some("only a bucket of kind `lww`, `siblings`, `map` or `strong` can be partitioned by prefix")
    }
}

/// A bucket's sequence number: its id without the flag bits. Buckets that were created later have
/// higher numbers.
pub fn sequence_number_of(bucket: BucketId) -> u32 {
    bucket.0 & !(CHANGE_LOG_BIT | PREFIX_BIT | COLOCATED_BIT)
}

/// The error message for a time to live on a strongly consistent bucket.
pub const NO_TTL_MESSAGE: &str = "a strong bucket, file bucket or register has no ttl, because the machines' clocks would disagree on when a value ends";

/// A label for how important the bucket's data is. It does not change how the data is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BucketClass")]
pub enum Class {
    Losable,
    Normal,
    Critical,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BucketSize {
    /// The number of keys that have a value.
    pub keys: u64,
    pub bytes: u64,
}

impl BucketSize {
    pub fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub kind: Kind,
    /// The number of replicas, 1 to 9. In a cluster with fewer nodes, every node is a replica.
    pub n: u8,
    /// The number of replicas that must respond to a read; at most `n`.
    pub r: u8,
    /// The number of replicas that must have a write on disk before it is acknowledged; at most
    /// `n`.
    pub w: u8,
    /// The default time to live of a value, in milliseconds.
    pub ttl_ms: Option<u64>,
    pub class: Class,
}

impl Default for Definition {
    fn default() -> Self {
        Self {
            kind: Kind::Lww,
            n: 3,
            r: 2,
            w: 2,
            ttl_ms: None,
            class: Class::Normal,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{field} is {given}; it must be {range}")]
pub struct OutOfRange {
    pub field: Cow<'static, str>,
    /// The rejected value.
    pub given: u64,
    pub range: String,
}

impl Definition {
    pub fn check(&self) -> Result<(), OutOfRange> {
        let check_range = |field: &'static str, value: u8, max: u8| {
            let range = format!("1 to {max}");
            if (1..=max).contains(&value) {
                Ok(())
            } else {
                Err(OutOfRange {
                    field: field.into(),
                    given: value.into(),
                    range,
                })
            }
        };

        check_range("n", self.n, REPLICAS_MAX)?;
        check_range("r", self.r, self.n)?;
        check_range("w", self.w, self.n)?;
        match self.ttl_ms {
            Some(value) if value == 0 || value > TTL_MS_MAX => Err(OutOfRange {
                field: "ttl".into(),
                given: value,
                range: "between 1ms and 3660d".to_owned(),
            }),
            Some(_) | None => Ok(()),
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether a read may miss an acknowledged write, because the quorums need not overlap
    /// (`r + w <= n`). The web console and each write's response report weak quorums.
    pub fn has_weak_quorums(&self) -> bool {
        u16::from(self.r) + u16::from(self.w) <= u16::from(self.n)
    }
}

#[cfg(test)]
mod tests {
    use super::Definition;

    #[test]
    fn out_of_range_replica_counts_quorums_and_ttls_are_rejected() {
        let valid_definition = Definition::default();
        assert!(valid_definition.check().is_ok());
        assert!(!valid_definition.has_weak_quorums());
        let invalid_definitions = [
            Definition {
                n: 0,
                ..valid_definition.clone()
            },
            Definition {
                n: 10,
                ..valid_definition.clone()
            },
            Definition {
                r: 0,
                ..valid_definition.clone()
            },
            Definition {
                w: 4,
                ..valid_definition.clone()
            },
            Definition {
                ttl_ms: Some(0),
                ..valid_definition.clone()
            },
            Definition {
                ttl_ms: Some(u64::MAX),
                ..valid_definition.clone()
            },
        ];
        assert!(
            invalid_definitions
                .iter()
                .all(|definition| definition.check().is_err())
        );
        assert!(
            Definition {
                r: 1,
                ..valid_definition
            }
            .has_weak_quorums()
        );
    }
}
