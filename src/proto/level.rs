//! A format level numbers the stored and wire formats that a cluster uses, and so decides which
//! releases can read its data. This file lists the levels and the first release of each.
//! [`crate::control::to_format`] decides which level a change needs, and when a cluster may raise its
//! level.

use serde::{Deserialize, Serialize};

use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Level(pub u8);

/// The first format level. A cluster from before format levels existed counts as level 0.
pub(crate) const LEVEL_ONE: Level = Level(1);

/// Each level that this program can run a cluster at, with the first release that reads that level.
const FIRST_RELEASES: [(Level, &str); 2] = [(Level::OLDEST, OLDEST_PEER), (Level::FOUR, "0.6.0")];

impl Level {
    /// The lowest level at which this program runs a cluster: the highest that the [oldest
    /// supported release](OLDEST_PEER) reads. A cluster at a lower level [is
    /// migrated](crate::migrate) before it serves requests.
    pub const OLDEST: Self = Self(3);
    /// The level with the formats that release 0.6.0 adds.
    pub const FOUR: Self = Self(4);
    /// The highest level that this program reads.
    pub const NEWEST: Self = Self::FOUR;

    /// Returns the highest level that a release reads, as far as this program knows. A release
    /// older than [`OLDEST_PEER`] gets level 0.
    pub fn of_release(release_name: &str) -> Self {
        let readable_levels = FIRST_RELEASES
            .into_iter()
            .filter(|(_, first_release)| !release::is_newer(first_release, release_name));
        readable_levels
            .map(|(level, _)| level)
            .max()
            .unwrap_or_default()
    }

    /// This level with its first release. `None` if this program cannot run a cluster at this
    /// level.
    pub fn to_format(self) -> Option<Format> {
        let (level, first_release) = FIRST_RELEASES
            .into_iter()
            .find(|(level, _)| *level == self)?;
        Some(Format {
            level,
            release: first_release.to_owned(),
        })
    }
}

/// A level as it is stored. It names the first release that reads the level, so that an older
/// program can report which release the cluster needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Format {
    pub level: Level,
    pub release: String,
}
