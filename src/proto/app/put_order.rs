//! Keeps a late `me.put` from replacing a newer value. Any node may deliver a put, several times
//! and at any later moment.
//!
//! A put is written on the condition that its key has nothing as new as its commit. Usually that
//! holds. Otherwise:
//! - If the put comes from an earlier turn and the key has changed since the commit, the put has
//!   been superseded. The value of an earlier put in the same row is no such change, because its
//!   stamp may be that of its late delivery.
//! - In any other case the key's stamp proves nothing: it may be from the same millisecond, or from
//!   a wrong clock. The driver reads the key, then checks that the object's row is unchanged, and
//!   replaces the value that it has read. That value cannot come from a later put of the object.

use serde::{Deserialize, Serialize};

use crate::kv::object::Stamp;
use ringfort_base::id::BucketId;

/// When a put was committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Commit {
    /// The id that the put's bucket had. A restore gives the bucket a new id, and its values new
    /// stamps.
    pub bucket: BucketId,
    pub stamp: Stamp,
}

impl Commit {
    /// Whether the commit's stamp can be compared with those in this bucket. `restored_ms` is the
    /// time of the last restore of the whole site.
    pub fn is_comparable(self, bucket: BucketId, restored_ms: u64) -> bool {
        self.bucket == bucket && self.stamp >= Stamp::after(restored_ms, None)
    }

    /// Whether a version was written after the commit, or is the put itself. A version with a stamp
    /// in the future counts as neither.
    pub fn is_superseded_by(self, version: Stamp, now_ms: u64) -> bool {
        (self.stamp..Stamp::after(now_ms.saturating_add(1), None)).contains(&version)
    }
}

#[cfg(test)]
mod tests {
    use super::Commit;
    use crate::kv::object::Stamp;
    use ringfort_base::id::BucketId;

    #[test]
    fn a_commit_is_stored_in_these_bytes() {
        let commit = Commit {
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
        let commit = Commit {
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
