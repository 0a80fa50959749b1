//! The format levels, and the first release of each. [`crate::control::format`] decides what needs
//! a level, and when a cluster may raise its own.

use serde::{Deserialize, Serialize};

use ringfort_base::release::{self, OLDEST_PEER};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Level(pub u8);

/// The first format level. Before it a cluster had none, which counts as level 0.
pub(crate) const LEVEL_ONE: Level = Level(1);

/// Each level at which this program serves, with its first release.
const FIRST_RELEASES: [(Level, &str); 2] = [(Level::OLDEST, OLDEST_PEER), (Level::FOUR, "0.6.0")];

impl Level {
    /// The highest level that the [oldest peer](OLDEST_PEER) reads. A cluster below it [is
    /// migrated](crate::migrate) before it serves.
    pub const OLDEST: Self = Self(3);
    /// The level with the formats that release 0.6.0 adds.
    pub const FOUR: Self = Self(4);
    /// The highest level that this program reads.
    pub const NEWEST: Self = Self::FOUR;

    /// Returns the highest level that a release reads, as far as this program knows. An unsupported
    /// release gets the default level.
    pub fn of(name: &str) -> Self {
        let reached = FIRST_RELEASES
            .into_iter()
            .filter(|(_, first)| !release::is_newer(first, name));
        reached.map(|(level, _)| level).max().unwrap_or_default()
    }

    /// This level with its first release. `None` for a level at which this program does not serve.
    pub fn format(self) -> Option<Format> {
        let (level, first) = FIRST_RELEASES
            .into_iter()
            .find(|(level, _)| *level == self)?;
        Some(Format {
            level,
            release: first.to_owned(),
        })
    }
}

/// A level as it is stored. It names its release, so that an older program can report which release
/// the cluster needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Format {
    pub level: Level,
    pub release: String,
}
