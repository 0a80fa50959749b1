//! Prevents a delayed write of an app object from overwriting a newer value.
//!
//! An app object is stored as one value, its row. When a method calls `me.put` to write another
//! key, this put is first committed in the row (a transactional outbox). It is delivered, that is,
//! written to the target key, afterwards. Any node may deliver it, more than once and at any later
//! time.
//!
//! The delivery is conditional: the target key's timestamp must be older than the put's commit.
//! Usually this condition holds. If it fails, there are two cases:
//! - An earlier method call or timer run committed the put, and another writer has changed the key
//!   since. The put is then superseded. A write by an earlier put from the same outbox does not
//!   count, because that write may be timestamped at its late delivery.
//! - Otherwise the key's timestamp proves nothing: it may be from the same millisecond as the
//!   commit, or from a wrong clock. The delivering node reads the key, checks that the object's row
//!   is unchanged, and then replaces exactly the version that it has read. Because the row is
//!   unchanged, that version cannot come from a later put of the object.

use serde::{Deserialize, Serialize};

use crate::kv::object::Stamp;
use ringfort_base::id::BucketId;

/// When a put was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutCommit {
    /// The id of the put's bucket at the time of the commit. A restore gives the bucket a new id,
    /// and its values new timestamps.
    pub bucket: BucketId,
    /// The hybrid logical clock timestamp of the commit.
    pub stamp: Stamp,
}

impl PutCommit {
    /// Whether the commit's timestamp can be compared with the timestamps in `bucket`.
    /// `restored_ms` is the time of the last restore of the whole cluster.
    pub fn is_comparable(self, bucket: BucketId, restored_ms: u64) -> bool {
        self.bucket == bucket && self.stamp >= Stamp::after(restored_ms, None)
    }

    /// Whether a version of the key was written after the commit, or is the put itself. Returns
    /// false for a version whose timestamp is in the future.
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
