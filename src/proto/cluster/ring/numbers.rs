//! A bucket's replication parameters are its replica count N, its read quorum size R and its write
//! quorum size W. This file computes their effective values. Those can differ from the configured
//! values when a partition has fewer than N owners, and while the parameters are being changed.
//!
//! The *layout* is the versioned table that holds each partition's list of owners.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::kv::bucket::Definition;

/// The number of replicas, and how many of them must respond to a read and to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicationParams {
    /// The replica count. The replicas are the first `n` nodes in a partition's list of owners.
    pub n: u8,
    pub r: u8,
    pub w: u8,
}

impl Default for ReplicationParams {
    fn default() -> Self {
        Self::from(&Definition::default())
    }
}

impl From<&Definition> for ReplicationParams {
    fn from(definition: &Definition) -> Self {
        Self {
            n: definition.n,
            r: definition.r,
            w: definition.w,
        }
    }
}

impl ReplicationParams {
    /// Returns the parameters that apply to a list of `owner_count` nodes. If the list is shorter
    /// than `n`, all its nodes are replicas, and `r` and `w` are both set to a majority of those
    /// nodes.
    #[must_use]
    pub fn effective(self, owner_count: usize) -> Self {
        match u8::try_from(owner_count) {
            Ok(owner_count) if owner_count < self.n => {
                let majority = owner_count / 2 + 1;
                Self {
                    n: owner_count,
                    r: majority,
                    w: majority,
                }
            }
            Ok(_) | Err(_) => self,
        }
    }

    /// Whether a read may miss an acknowledged write, because the read and write quorums need not
    /// overlap.
    pub fn is_weak(self) -> bool {
        u16::from(self.r) + u16::from(self.w) <= u16::from(self.n)
    }
}

/// A bucket's N, R and W. While they change, both the previous and the latest values apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct BucketReplication {
    pub latest: ReplicationParams,
    /// The previous parameters, until the change is finished.
    pub previous: Option<PreviousParams>,
}

/// The parameters that a bucket had before an unfinished change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PreviousParams {
    pub params: ReplicationParams,
    /// The layout version at which the change began. Owner lists that were introduced before this
    /// version use `params`.
    pub before_version: u64,
}

impl From<ReplicationParams> for BucketReplication {
    fn from(latest: ReplicationParams) -> Self {
        Self {
            latest,
            previous: None,
        }
    }
}

impl BucketReplication {
    /// Returns the parameters for a list of owners that was introduced in layout version
    /// `list_version`.
    pub fn for_list(self, list_version: u64) -> ReplicationParams {
        match self.previous {
            Some(previous) if list_version < previous.before_version => previous.params,
            Some(_) | None => self.latest,
        }
    }
}

/// Returns the distinct replication parameters of these buckets, or the default parameters if there
/// is no bucket. Even a thousand buckets have only a few distinct sets of parameters.
pub(super) fn distinct_or_default(buckets: &[BucketReplication]) -> Vec<BucketReplication> {
    let distinct: BTreeSet<_> = buckets.iter().copied().collect();
    if distinct.is_empty() {
        vec![BucketReplication::default()]
    } else {
        distinct.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{BucketReplication, PreviousParams, ReplicationParams};

    #[test]
    fn a_list_shorter_than_n_uses_all_its_nodes_and_majority_quorums() {
        let configured = ReplicationParams { n: 5, r: 1, w: 5 };
        let effective_for = |owner_count| {
            let ReplicationParams { n, r, w } = configured.effective(owner_count);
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
    fn previous_parameters_apply_to_lists_from_before_the_change() {
        let old_params = ReplicationParams { n: 3, r: 2, w: 2 };
        let latest = ReplicationParams { n: 5, r: 3, w: 3 };
        let replication = BucketReplication {
            latest,
            previous: Some(PreviousParams {
                params: old_params,
                before_version: 7,
            }),
        };
        assert_eq!(
            [
                replication.for_list(6),
                replication.for_list(7),
                replication.for_list(8)
            ],
            [old_params, latest, latest]
        );
        assert_eq!(BucketReplication::from(latest).for_list(0), latest);
    }
}
