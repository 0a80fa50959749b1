//! A *format level* is the version of the stored and wire formats that a cluster uses. It
//! determines which releases can read the cluster's data. This file lists the levels and the first
//! release that reads each. [`crate::control::format`] decides which level a change needs, and when
//! a cluster may raise its level.

use serde::{Deserialize, Serialize};

use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct FormatLevel(pub u8);

/// The first format level. A cluster that predates format levels counts as level 0.
pub(crate) const LEVEL_ONE: FormatLevel = FormatLevel(1);

/// The supported levels, each with the first release that reads it.
const FIRST_RELEASES: [(FormatLevel, &str); 2] = [
    (FormatLevel::OLDEST, OLDEST_PEER),
    (FormatLevel::FOUR, "0.6.0"),
];

impl FormatLevel {
    /// The lowest supported level, which is the highest level that [`OLDEST_PEER`] reads. A cluster
    /// at a lower level [is migrated](crate::migrate) before it serves requests.
    pub const OLDEST: Self = Self(3);
    /// The level that release 0.6.0 introduces.
    pub const FOUR: Self = Self(4);
    /// The highest level that this release reads.
    pub const NEWEST: Self = Self::FOUR;

    /// Returns the highest level that the named release reads. The result is at most
    /// [`Self::NEWEST`], even for a newer release. A release older than [`OLDEST_PEER`] gets level
    /// 0.
    pub fn of_release(release_name: &str) -> Self {
        let readable_levels = FIRST_RELEASES
            .into_iter()
            .filter(|(_, first_release)| !release::is_newer(first_release, release_name));
        readable_levels
            .map(|(level, _)| level)
            .max()
            .unwrap_or_default()
    }

    /// Pairs this level with the first release that reads it. `None` if the level is not supported.
    pub fn to_stored(self) -> Option<StoredLevel> {
        let (level, first_release) = FIRST_RELEASES
            .into_iter()
            .find(|(level, _)| *level == self)?;
        Some(StoredLevel {
            level,
            release: first_release.to_owned(),
        })
    }
}

/// The stored form of a level. `release` is the first release that reads the level. A node that is
/// too old for the level shows `release` to the operator, as the release to install.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLevel {
    pub level: FormatLevel,
    pub release: String,
}
