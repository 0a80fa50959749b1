//! Prevents a delayed write of an app object from overwriting a newer value.
//!
//! An app object (a stateful instance of a class of the app) is stored as one value, its row. A
//! *put* is a write to another key, which a method requests with `me.put`. The put is first
//! committed in the row (a transactional outbox). Later it is *delivered*: written to its target
//! key. Any node may deliver a put, more than once and at any later time.
//!
//! A delivery is a conditional write, which succeeds only if the target key's timestamp is older
//! than the put's commit timestamp. If the condition fails, which is rare, the node reads the key.
//!
//! The node then drops the put as superseded if all of these hold:
//! - The put is left over from an earlier method call or timer run.
//! - The key was written after the put's commit.
//! - That write was not a late delivery of one of the object's earlier puts.
//!
//! Otherwise the node overwrites the key, whose timestamp may just come from a wrong clock. It
//! first checks that the object's row is unchanged, so that it cannot overwrite a later put.

use serde::{Deserialize, Serialize};

use crate::kv::object::Stamp;
use ringfort_base::id::BucketId;

/// When a put was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutCommit {
    /// The id of the put's target bucket at the time of the commit. A different id means that the
    /// bucket was restored, with new timestamps that cannot be compared with `stamp`.
    pub bucket: BucketId,
    /// The hybrid logical clock timestamp of the commit.
    pub stamp: Stamp,
}

impl PutCommit {
    /// Whether the commit's timestamp can be compared with the timestamps in `bucket`.
    /// `last_restore_ms` is the time of the last restore of the whole cluster.
    pub fn is_comparable(self, bucket: BucketId, last_restore_ms: u64) -> bool {
        self.bucket == bucket && self.stamp >= Stamp::after(last_restore_ms, None)
    }

    /// Whether the target key's current version was written between the commit and now, inclusive.
    /// Such a version supersedes the put, even if it comes from an earlier delivery of this put. A
    /// version with a timestamp in the future does not.
    pub fn is_superseded_by(self, version_timestamp: Stamp, now_ms: u64) -> bool {
        (self.stamp..Stamp::after(now_ms.saturating_add(1), None)).contains(&version_timestamp)
    }
}

#[cfg(test)]
mod tests {
    use super::PutCommit;
    use crate::kv::object::Stamp;
    use ringfort_base::id::BucketId;

    #[test]
    fn a_commit_serializes_to_the_golden_json() {
        let commit = PutCommit {
            bucket: BucketId(7),
            stamp: Stamp::after(2000, None),
        };
        assert_eq!(
            serde_json::to_string(&commit).unwrap(),
            r#"{"bucket":7,"stamp":131072000}"#
        );
    }

    #[test]
    fn only_a_version_between_the_commit_and_now_supersedes_a_put() {
        let commit = PutCommit {
            bucket: BucketId(7),
            stamp: Stamp::after(2000, None),
        };
        let supersedes = |at_ms| commit.is_superseded_by(Stamp::after(at_ms, None), 5000);
        assert_eq!(
            [1999, 2000, 5000, 5001].map(supersedes),
            [false, true, true, false]
        );

        assert!(commit.is_comparable(BucketId(7), 1000));
        assert!(
            !commit.is_comparable(BucketId(8), 1000),
            "the bucket was restored"
        );
        assert!(
            !commit.is_comparable(BucketId(7), 3000),
            "the site was restored"
        );
    }
}
