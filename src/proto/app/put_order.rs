//! Prevents a delayed write of an app object from overwriting a newer value.
//!
//! An app object (a stateful instance of a class of the app) is stored as one value, its row. A
//! *put* is a write to another key, which a method requests with `me.put`. The put is first
//! committed in the row (a transactional outbox). Later it is *delivered*: written to its target
//! key. Any node may deliver a put, more than once and at any later time.
//!
//! The delivery is conditional: the target key's timestamp must be older than the put's commit
//! timestamp. If this condition fails, which is unusual, there are two cases:
//! - The put is dropped as superseded (obsolete) if an earlier method call or timer run committed
//!   it, and another writer has changed the key since. The object's own puts do not count as such a
//!   change. For example, the outbox may hold puts A and B to one key. If A is delivered after B
//!   was committed, the key's timestamp is newer than B's commit, yet B must still replace A.
//! - Otherwise the put is written. The key's timestamp is inconclusive here: it may be from the
//!   same millisecond as the commit, or from a wrong clock. So the delivering node reads the key,
//!   and then checks that the object's row is unchanged. An unchanged row proves that no later put
//!   of the object wrote the key. The node then replaces exactly the version that it has read.

use serde::{Deserialize, Serialize};

use crate::kv::object::Stamp;
use ringfort_base::id::BucketId;

/// When a put was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutCommit {
    /// The id of the put's target bucket at the time of the commit. A restore gives the bucket a
    /// new id, and its values new timestamps. If the id has changed, `stamp` therefore cannot be
    /// compared with the timestamps in the bucket.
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

    /// Whether the put is obsolete, given the timestamp of its target key's current version. It is
    /// obsolete if that version was written at or after the commit. This includes a version that an
    /// earlier delivery of this same put wrote. A timestamp in the future supersedes nothing.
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
