//! Decides whether a bucket that exists on two sites (clusters) may be linked, that is, replicated
//! between them. Linking merges the values and tombstones of both sites as if a network partition
//! had healed. That is correct only for data with a common history, so the link may be refused if
//! both sites already hold data in the bucket.

use serde::{Deserialize, Serialize};

use super::TTL_FORBIDDEN_REASON;
use crate::kv::bucket::Kind;
use crate::kv::map;
use crate::kv::object::Object;
use crate::mutant::Mutant;

/// What a bucket holds on one site, as far as it matters for linking.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketContents {
    pub has_values: bool,
    /// Whether there are deleted or expired keys whose tombstones are not purged yet.
    pub has_tombstones: bool,
    /// Whether a map bucket has integer fields that were assigned rather than incremented.
    pub has_assigned_numbers: bool,
    /// Whether a map bucket has counter increments.
    pub has_increments: bool,
    /// Whether a map bucket has records that will expire.
    pub has_expiring_records: bool,
}

impl BucketContents {
    /// Adds one scanned key to the summary. Returns whether the scan must continue, because further
    /// keys could still change the result of [`find_link_obstacle`].
    pub fn add_key(&mut self, kind: Kind, object: &Object, now_ms: u64) -> bool {
        let value = object.live_siblings(now_ms).next();
        self.has_values |= value.is_some();
        self.has_tombstones |= value.is_none();

        if kind != Kind::Map {
            return !self.has_values;
        }

        let (has_assigned_numbers, has_increments) = map::integer_write_kinds(object);
        self.has_assigned_numbers |= has_assigned_numbers;
        self.has_increments |= has_increments;
        self.has_expiring_records |= value.is_some_and(|record| record.expires_ms.is_some());
        !self.has_expiring_records
    }

    /// Assumes that the unread keys hold values and, in a `map` bucket, both assigned numbers and
    /// increments. Call it for a bucket that is too large to scan completely.
    pub fn assume_unread_keys_hold_data(&mut self, kind: Kind) {
        self.has_values = true;
        self.has_assigned_numbers = kind == Kind::Map;
        self.has_increments = kind == Kind::Map;
    }

    pub fn is_empty(self) -> bool {
        !self.has_values && (!self.has_tombstones || Mutant::LinkIgnoresDeletes.is_on())
    }
}

/// Why a bucket cannot be linked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkObstacle {
    /// Both sites have values. This is the only obstacle that `ringfort site link --merge`
    /// overrides.
    ValuesOnBothSites,
    /// This site has only tombstones, which would delete the other site's values.
    OnlyLocalTombstones,
    /// The other site has only tombstones, which would delete this site's values.
    OnlyRemoteTombstones,
    /// One site has assigned numbers, and the other has increments. An assigned number may be a
    /// copy that already includes those increments, so a merge could count them twice.
    CountersOnBothSites,
    /// A `map` bucket has records with a TTL, which a linked `map` bucket must not have.
    ExpiringRecords,
}

/// Returns what prevents the link, or `None` if the bucket may be linked.
pub fn find_link_obstacle(local: BucketContents, remote: BucketContents) -> Option<LinkObstacle> {
    match (local.has_values, remote.has_values) {
        _ if local.has_expiring_records || remote.has_expiring_records => {
            Some(LinkObstacle::ExpiringRecords)
        }
        _ if local.is_empty() || remote.is_empty() => None,
        (false, false) => None,
        (false, true) => Some(LinkObstacle::OnlyLocalTombstones),
        (true, false) => Some(LinkObstacle::OnlyRemoteTombstones),
        (true, true)
            if local.has_assigned_numbers && remote.has_increments
                || remote.has_assigned_numbers && local.has_increments =>
        {
            Some(LinkObstacle::CountersOnBothSites)
        }
        (true, true) => Some(LinkObstacle::ValuesOnBothSites),
    }
}

impl LinkObstacle {
    /// Describes the obstacle and its remedy.
    pub fn describe(self, bucket: &str) -> String {
        let only_deletes_message = |site: &str| {
            format!(
                "bucket `{bucket}` has no values on {site}, but it remembers deleted keys, and the link would delete them on \
                 both sites; run `ringfort bucket rm {bucket}` on {site}, and link again"
            )
        };
        match self {
            Self::ValuesOnBothSites => format!(
                "bucket `{bucket}` has values on both sites; remove the bucket on the site with the older data, or add \
                 `--merge`, by which a key that one site has deleted either comes back or is deleted on both"
            ),
            Self::OnlyLocalTombstones => only_deletes_message("this site"),
            Self::OnlyRemoteTombstones => only_deletes_message("the other site"),
            Self::CountersOnBothSites => format!(
                "map `{bucket}` has numbers on both sites that a merge could count twice, so `--merge` does not help; remove \
                 the bucket on the site with the older data, after an export if you need its records"
            ),
            Self::ExpiringRecords => {
                format!(
                    "map `{bucket}` has records that expire; {TTL_FORBIDDEN_REASON}; write them without one, or let them end"
                )
            }
        }
    }
}
