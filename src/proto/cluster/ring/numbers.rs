//! Computes the effective N, R and W of a bucket, also on a list shorter than N and while the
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
    /// The numbers on a list of this length. On a list shorter than `n`, all nodes are owners, and
    /// `r` and `w` are their majority.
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

/// A bucket's numbers. Two sets apply while they change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct BucketNumbers {
    /// The latest numbers.
    pub now: Numbers,
    /// The previous numbers, until the change is finished.
    pub old: Option<Old>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Old {
    pub numbers: Numbers,
    /// They apply to lists from before this version of the layout.
    pub before: u64,
}

impl From<Numbers> for BucketNumbers {
    fn from(now: Numbers) -> Self {
        Self { now, old: None }
    }
}

impl BucketNumbers {
    /// The numbers for a list that was introduced in version `since`.
    pub fn on(self, since: u64) -> Numbers {
        match self.old {
            Some(old) if since < old.before => old.numbers,
            Some(_) | None => self.now,
        }
    }
}

/// The distinct combinations, of which even a thousand buckets have few. Without buckets, the
/// default.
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
    fn a_list_that_is_too_short_makes_all_of_it_owners_and_its_majority_the_quorum() {
        let wanted = Numbers { n: 5, r: 1, w: 5 };
        let on = |owners| {
            let Numbers { n, r, w } = wanted.effective(owners);
            (n, r, w)
        };
        assert_eq!(
            [on(1), on(2), on(3), on(4)],
            [(1, 1, 1), (2, 2, 2), (3, 2, 2), (4, 3, 3)]
        );
        assert_eq!([on(5), on(9), on(usize::MAX)], [(5, 1, 5); 3]);
    }

    #[test]
    fn old_numbers_hold_on_lists_from_before_the_change() {
        let old = Numbers { n: 3, r: 2, w: 2 };
        let now = Numbers { n: 5, r: 3, w: 3 };
        let changing = BucketNumbers {
            now,
            old: Some(Old {
                numbers: old,
                before: 7,
            }),
        };
        assert_eq!(
            [changing.on(6), changing.on(7), changing.on(8)],
            [old, now, now]
        );
        assert_eq!(BucketNumbers::from(now).on(0), now);
    }
}
