//! The entry by which the tables record how much of the journal they hold. It is the last change
//! before each flush, so it becomes durable in the same step as the changes that it describes. With
//! it, a start notices an index or a journal that was put back from an older copy, and a repair
//! knows which groups must not be replayed.
//!
//! Its key is `END_OF_KEYS`, which no scan includes.

use lsm_tree::{InternalValue, SeqNo};
use serde::{Deserialize, Serialize};

use crate::index::END_OF_KEYS;
use ringfort_base::codec;

const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"position";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IndexPosition {
    /// The first journal group that the tables may lack.
    pub next_group: u64,
    /// The number of the list of tables that the field indexes had at the last checkpoint.
    pub fields_list: u64,
}

impl IndexPosition {
    pub(super) fn encode(self) -> Vec<u8> {
        codec::seal(VERSION, CONTEXT, &self)
    }

    /// The position in `entry`, unless the tree has a later change.
    pub(super) fn if_current(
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
        codec::unseal(VERSION, CONTEXT, &entry.value).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::IndexPosition;

    #[test]
    fn golden_bytes() {
        assert_eq!(
            IndexPosition {
                next_group: 300,
                fields_list: 7
            }
            .encode(),
            [1, 172, 2, 7, 193, 128, 23, 78]
        );
    }
}
