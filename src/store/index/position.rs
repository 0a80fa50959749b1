//! Defines the index entry that records how much of the journal (the write-ahead log) is in the
//! index's tables. The entry is the last change before each flush, so it becomes durable together
//! with the changes that it describes. It has two uses:
//!
//! - Startup detects that the index or the journal was restored from an older copy.
//! - A repair skips the commit groups (batches of journal records) that are already in the tables.
//!
//! The entry's key is `END_OF_KEYS`, which no scan includes.

use lsm_tree::{InternalValue, SeqNo};
use serde::{Deserialize, Serialize};

use crate::index::END_OF_KEYS;
use ringfort_base::codec;

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"position";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IndexPosition {
    /// The number of the first commit group that may be missing from the tables.
    pub next_group: u64,
    /// The secondary indexes are in a separate LSM tree. This is that tree's manifest version at
    /// the last checkpoint. If the version on disk is lower, that tree is an older copy.
    pub fields_manifest_version: u64,
}

impl IndexPosition {
    pub(super) fn encode(self) -> Vec<u8> {
        codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, &self)
    }

    /// Decodes the position in `entry`. Returns `None` if the entry is missing or damaged, or if a
    /// later change to the tree has made it outdated.
    pub(super) fn decode_if_current(
        entry: Option<InternalValue>,
        last_seqno: Option<SeqNo>,
    ) -> Option<Self> {
        let entry = entry?;
        if Some(entry.key.seqno) == last_seqno {
            Self::decode(&entry)
        } else {
            None
        }
    }

    pub(super) fn decode(entry: &InternalValue) -> Option<Self> {
        debug_assert!(*entry.key.user_key == END_OF_KEYS);
        codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, &entry.value).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::IndexPosition;

    #[test]
    fn encoding_matches_the_golden_bytes() {
        assert_eq!(
            IndexPosition {
                next_group: 300,
                fields_manifest_version: 7
            }
            .encode(),
            [1, 172, 2, 7, 193, 128, 23, 78]
        );
    }
}
