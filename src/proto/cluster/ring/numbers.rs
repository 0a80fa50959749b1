//! A bucket's *numbers* are its replica count N and its quorum sizes R and W. This file computes
//! their effective values, including on a list of owners that is shorter than N and while the
//! numbers change.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::Definition;

/// The number of replicas, and how many of them must respond to a read and to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Numbers {
    /// Replicas: the first `n` nodes of a list.
    pub n: u8,
    pub r: u8,
    pub w: u8,
}

impl Default for Numbers {
    fn default() -> Self {
        Self::from(&Definition::default())
    }
}

impl From<&Definition> for Numbers {
    fn from(definition: &Definition) -> Self {
        Self {
            n: definition.n,
            r: definition.r,
            w: definition.w,
        }
    }
}

impl Numbers {
    /// Returns the numbers that apply to a list of `owners` nodes. If the list is shorter than `n`,
    /// all its nodes are replicas, and `r` and `w` are their majority.
    #[must_use]
    pub fn effective(self, owners: usize) -> Self {
        match u8::try_from(owners) {
            Ok(owners) if owners < self.n => {
                let majority = owners / 2 + 1;
                Self {
                    n: owners,
                    r: majority,
                    w: majority,
                }
            }
            Ok(_) | Err(_) => self,
        }
    }

    /// Whether a read may miss an acked write.
    pub fn is_weak(self) -> bool {
        u16::from(self.r) + u16::from(self.w) <= u16::from(self.n)
    }
}

/// A bucket's numbers. While they change, both the previous and the latest numbers apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct BucketNumbers {
    /// The latest numbers.
    pub latest: Numbers,
    /// The previous numbers, until the change is finished.
    pub old: Option<Old>,
}

/// The numbers that a bucket had before an unfinished change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Old {
    pub numbers: Numbers,
    /// The numbers apply to lists that were introduced before this layout version.
    pub before_version: u64,
}

impl From<Numbers> for BucketNumbers {
    fn from(now: Numbers) -> Self {
        Self {
            latest: now,
            old: None,
        }
    }
}

impl BucketNumbers {
    /// The numbers for a list that was introduced in version `since`.
    pub fn for_list(self, since: u64) -> Numbers {
        match self.old {
            Some(old) if since < old.before_version => old.numbers,
            Some(_) | None => self.latest,
        }
    }
}

/// Returns the distinct entries of `numbers`, of which even a thousand buckets have few. If there
/// are no buckets, returns the default numbers.
pub(super) fn distinct(numbers: &[BucketNumbers]) -> Vec<BucketNumbers> {
    let distinct: BTreeSet<_> = numbers.iter().copied().collect();
    if distinct.is_empty() {
        vec![BucketNumbers::default()]
    } else {
        distinct.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{BucketNumbers, Numbers, Old};

    #[test]
    fn a_list_shorter_than_n_uses_all_its_nodes_and_majority_quorums() {
        let configured = Numbers { n: 5, r: 1, w: 5 };
        let effective_for = |owners| {
            let Numbers { n, r, w } = configured.effective(owners);
            (n, r, w)
        };
        assert_eq!(
            [
                effective_for(1),
                effective_for(2),
                effective_for(3),
                effective_for(4)
            ],
            [(1, 1, 1), (2, 2, 2), (3, 2, 2), (4, 3, 3)]
        );
        assert_eq!(
            [
                effective_for(5),
                effective_for(9),
                effective_for(usize::MAX)
            ],
            [(5, 1, 5); 3]
        );
    }

    #[test]
    fn old_numbers_apply_to_lists_from_before_the_change() {
        let old = Numbers { n: 3, r: 2, w: 2 };
        let now = Numbers { n: 5, r: 3, w: 3 };
        let changing = BucketNumbers {
            latest: now,
            old: Some(Old {
                numbers: old,
                before_version: 7,
            }),
        };
        assert_eq!(
            [
                changing.for_list(6),
                changing.for_list(7),
                changing.for_list(8)
            ],
            [old, now, now]
        );
        assert_eq!(BucketNumbers::from(now).for_list(0), now);
    }
}
