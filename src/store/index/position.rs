//! The entry that records how much of the journal the index's tables hold. It is the last change
//! before each flush, so it becomes durable in the same step as the changes that it describes. It
//! lets a starting node detect an index or a journal that was restored from an older copy, and
//! tells a repair which commit groups (batches of journal records) must not be replayed.
//!
//! Its key is `END_OF_KEYS`, which no scan includes.

use lsm_tree::{InternalValue, SeqNo};
use serde::{Deserialize, Serialize};

use crate::index::END_OF_KEYS;
use ringfort_base::codec;

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"position";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IndexPosition {
    /// The first commit group of the journal that the tables may lack.
    pub next_group: u64,
    /// The secondary indexes on fields have their own LSM tree. This is the version of that tree's
    /// manifest at the last checkpoint, by which an older copy of that tree is detected.
    pub fields_manifest_version: u64,
}

impl IndexPosition {
    pub(super) fn encode(self) -> Vec<u8> {
        codec::seal(FORMAT_VERSION, CHECKSUM_CONTEXT, &self)
    }

    /// Decodes the position in `entry`. Returns `None` if the tree has a later change, which makes
    /// the position outdated.
    pub(super) fn decode_if_current(
        entry: Option<InternalValue>,
        last_change: Option<SeqNo>,
    ) -> Option<Self> {
        let entry = entry?;
        if Some(entry.key.seqno) == last_change {
            Self::decode(&entry)
        } else {
            None
        }
    }

    pub(super) fn decode(entry: &InternalValue) -> Option<Self> {
        debug_assert!(*entry.key.user_key == END_OF_KEYS);
        codec::unseal(FORMAT_VERSION, CHECKSUM_CONTEXT, &entry.value).ok()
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
