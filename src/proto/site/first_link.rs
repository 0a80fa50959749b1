//! Decides whether a bucket that exists on both sites may be linked. From then on the sites merge
//! all that they hold, including deleted keys, as if it had been written while the line was down.
//! That is right only for data whose history both sites have seen.

use serde::{Deserialize, Serialize};

use super::NO_TTL;
use crate::kv::bucket::Kind;
use crate::kv::map;
use crate::kv::object::Object;
use crate::mutant::Mutant;

/// What a bucket holds on one site, as far as a link depends on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    pub values: bool,
    /// Deleted or expired keys that are not purged yet.
    pub deletes: bool,
    /// In a map: whole numbers that were set, and adds to a counter.
    pub set_numbers: bool,
    pub adds: bool,
    /// In a map: records that will expire.
    pub ttl: bool,
}

impl Contents {
    /// Records one key. Returns whether further keys can change a decision.
    pub fn note(&mut self, kind: Kind, object: &Object, now_ms: u64) -> bool {
        let value = object.live(now_ms).next();
        self.values |= value.is_some();
        self.deletes |= value.is_none();

        if kind != Kind::Map {
            return !self.values;
        }

        let (set_numbers, adds) = map::counter_parts(object);
        self.set_numbers |= set_numbers;
        self.adds |= adds;
        self.ttl |= value.is_some_and(|record| record.expires_ms.is_some());
        !self.ttl
    }

    /// For a bucket that is too large to read to its end: the rest may hold values and counters.
    pub fn assume_more(&mut self, kind: Kind) {
        self.values = true;
        self.set_numbers = kind == Kind::Map;
        self.adds = kind == Kind::Map;
    }

    pub fn is_empty(self) -> bool {
        !self.values && (!self.deletes || Mutant::LinkIgnoresDeletes.is_on())
    }
}

/// Why a bucket is not linked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The only obstacle that `--merge` overrides.
    ValuesOnBoth,
    /// The deletes would remove the other site's values.
    OnlyDeletesHere,
    OnlyDeletesThere,
    /// A number that was copied from the other site includes its adds, which would then count on
    /// top of it.
    Counters,
    Ttl,
}

/// Returns what prevents the link, or `None` if the bucket may be linked.
pub fn obstacle(local: Contents, remote: Contents) -> Option<Obstacle> {
    match (local.values, remote.values) {
        _ if local.ttl || remote.ttl => Some(Obstacle::Ttl),
        _ if local.is_empty() || remote.is_empty() => None,
        (false, false) => None,
        (false, true) => Some(Obstacle::OnlyDeletesHere),
        (true, false) => Some(Obstacle::OnlyDeletesThere),
        (true, true) if local.set_numbers && remote.adds || remote.set_numbers && local.adds => {
            Some(Obstacle::Counters)
        }
        (true, true) => Some(Obstacle::ValuesOnBoth),
    }
}

impl Obstacle {
    /// Describes the obstacle and its remedy.
    pub fn describe(self, bucket: &str) -> String {
        let only_deletes = |site: &str| {
            format!(
                "bucket `{bucket}` has no values on {site}, but it remembers deleted keys, and the link would delete them on \
                 both sites; run `ringfort bucket rm {bucket}` on {site}, and link again"
            )
        };
        match self {
            Self::ValuesOnBoth => format!(
                "bucket `{bucket}` has values on both sites; remove the bucket on the site with the older data, or add \
                 `--merge`, by which a key that one site has deleted either comes back or is deleted on both"
            ),
            Self::OnlyDeletesHere => only_deletes("this site"),
            Self::OnlyDeletesThere => only_deletes("the other site"),
            Self::Counters => format!(
                "map `{bucket}` has numbers on both sites that a merge could count twice, so `--merge` does not help; remove \
                 the bucket on the site with the older data, after an export if you need its records"
            ),
            Self::Ttl => {
                format!(
                    "map `{bucket}` has records that expire; {NO_TTL}; write them without one, or let them end"
                )
            }
        }
    }
}
