//! Names the files of a backup chain: a full backup (the *base*) and its incremental backups. A
//! node cannot decrypt its backups, so the names alone must let it find a restore point, detect a
//! missing increment and verify a file.
//!
//! ```text
//! STEM.backup.gz[.age]                                          the base
//! increments/STEM/ringfort-TIME-SUM[-EPOCH].base.sha256         the base's time and checksum
//! increments/STEM/ringfort-TIME-PREVIOUS-SUM.increment.gz[.age] an increment
//! increments/STEM/ringfort-TIME-PREVIOUS.increment.gz[.age]     an increment uploaded in parts
//! increments/STEM/ringfort-TIME-SUM.sha256                      that increment's checksum
//! ```
//!
//! - `TIME` is the time of the file's snapshot, in Unix milliseconds.
//! - `PREVIOUS` is the `TIME` of the file that it builds on.
//! - `SUM` is the first half of the file's SHA-256, in hex.
//! - `EPOCH` counts how often the clock was set back before the chain began. It is omitted if 0.
//!
//! Two valid increments can have the same `PREVIOUS`. This happens if a node stores an increment,
//! but fails before it records that in the cluster's state.

use std::collections::{BTreeMap, BTreeSet};

use super::{ENCRYPTED_SUFFIX, FILE_NAME_SUFFIX, without_encrypted_suffix};
use ringfort_base::codec;

/// The parent folder of all chain folders. It is in the same directory as the bases.
pub const INCREMENTS_FOLDER: &str = "increments";
const NAME_PREFIX: &str = "ringfort-";
const INCREMENT_SUFFIX: &str = ".increment.gz";
const CHECKSUM_SUFFIX: &str = ".sha256";
const BASE_CHECKSUM_SUFFIX: &str = ".base.sha256";

/// The first half of a file's SHA-256.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum([u8; 16]);

impl From<[u8; 32]> for Checksum {
    fn from(sha256: [u8; 32]) -> Self {
        Self(sha256.first_chunk().copied().unwrap_or_default())
    }
}

/// The path of a chain's folder, relative to the directory of its base.
pub fn folder_of(base_name: &str) -> String {
    let stem = without_encrypted_suffix(base_name).trim_end_matches(FILE_NAME_SUFFIX);
    format!("{INCREMENTS_FOLDER}/{stem}")
}

/// Whether `path` has the form of a file in a chain's folder. Such a path cannot leave the backup
/// directory.
pub fn is_chain_file(path: &str) -> bool {
    matches!(
        *path.split('/').collect::<Vec<_>>(),
        [INCREMENTS_FOLDER, stem, name] if stem.starts_with(NAME_PREFIX) && name.starts_with(NAME_PREFIX)
    )
}

/// When the snapshot of a base was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BaseTime {
    pub at_ms: u64,
    pub clock_epoch: u32,
}

pub fn base_checksum_name(time: BaseTime, Checksum(sum): Checksum) -> String {
    let epoch = match time.clock_epoch {
        0 => String::new(),
        epoch => format!("-{epoch}"),
    };
    format!(
        "{NAME_PREFIX}{}-{}{epoch}{BASE_CHECKSUM_SUFFIX}",
        time.at_ms,
        codec::hex(&sum)
    )
}

pub fn is_base_checksum(name: &str) -> bool {
    name.ends_with(BASE_CHECKSUM_SUFFIX)
}

/// An increment's place in its chain: the times of its own snapshot and of the snapshot that it
/// builds on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    pub at_ms: u64,
    pub previous_ms: u64,
}

impl Link {
    /// The increment's file name. If `checksum` is `None`, the increment is ignored until the file
    /// [`Self::checksum_name`] exists.
    pub fn name(self, checksum: Option<Checksum>, is_encrypted: bool) -> String {
        let Self { at_ms, previous_ms } = self;
        let sum = checksum.map_or_default(|Checksum(sum)| format!("-{}", codec::hex(&sum)));
        let suffix = if is_encrypted { ENCRYPTED_SUFFIX } else { "" };
        format!("{NAME_PREFIX}{at_ms}-{previous_ms}{sum}{INCREMENT_SUFFIX}{suffix}")
    }

    pub fn checksum_name(self, Checksum(sum): Checksum) -> String {
        format!(
            "{NAME_PREFIX}{}-{}{CHECKSUM_SUFFIX}",
            self.at_ms,
            codec::hex(&sum)
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncrementFile {
    pub name: String,
    /// The size of the file.
    pub bytes: u64,
    pub link: Link,
    pub checksum: Checksum,
}

/// The contents of a chain's folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainFiles {
    /// The time of the base's snapshot.
    pub base_ms: u64,
    pub base_checksum: Checksum,
    /// How often the clock was set back before the chain began.
    pub clock_epoch: u32,
    /// The increments by their times.
    pub increments: BTreeMap<u64, IncrementFile>,
}

/// The error for a missing increment that a later one builds on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The time of the missing increment's snapshot.
    pub missing_ms: u64,
    /// The time of the newest snapshot before the gap that can be restored.
    pub intact_until_ms: u64,
}

impl ChainFiles {
    /// Parses the file names and sizes in a chain's folder. Returns `None` if the base's checksum
    /// file is missing. A full backup without that file is not the base of a chain, and may not be
    /// a point-in-time snapshot.
    pub fn parse(listing: &[(String, u64)]) -> Option<Self> {
        let checksums_with = |suffix: &'static str| {
            listing.iter().filter_map(move |(name, _)| {
                let mut fields = name
                    .strip_prefix(NAME_PREFIX)?
                    .strip_suffix(suffix)?
                    .split('-');
                let at_ms: u64 = fields.next()?.parse().ok()?;
                let checksum = Checksum(codec::from_hex(fields.next()?)?);
                let clock_epoch: u32 = fields.next().unwrap_or("0").parse().ok()?;
                Some((at_ms, checksum, clock_epoch))
            })
        };
        let (base_ms, base_checksum, clock_epoch) = checksums_with(BASE_CHECKSUM_SUFFIX).next()?;
        let separate_checksums: BTreeMap<_, _> = checksums_with(CHECKSUM_SUFFIX)
            .map(|(at_ms, checksum, _)| (at_ms, checksum))
            .collect();

        let parse_increment = |(name, bytes): &(String, u64)| {
            let fields = without_encrypted_suffix(name).strip_prefix(NAME_PREFIX)?;
            let mut fields = fields.strip_suffix(INCREMENT_SUFFIX)?.split('-');
            let link = Link {
                at_ms: fields.next()?.parse().ok()?,
                previous_ms: fields.next()?.parse().ok()?,
            };
            let checksum = match fields.next() {
                Some(sum) => Checksum(codec::from_hex(sum)?),
                None => *separate_checksums.get(&link.at_ms)?,
            };
            let file = IncrementFile {
                name: name.clone(),
                bytes: *bytes,
                link,
                checksum,
            };
            (link.previous_ms < link.at_ms).then_some((link.at_ms, file))
        };
        Some(Self {
            base_ms,
            base_checksum,
            clock_epoch,
            increments: listing.iter().filter_map(parse_increment).collect(),
        })
    }

    /// The time of the chain's newest snapshot at or before `at_ms`. That snapshot may depend on a
    /// missing increment.
    pub fn newest_snapshot_until(&self, at_ms: u64) -> Option<u64> {
        let newest_increment = self.increments.range(..=at_ms).next_back();
        let snapshot_ms = newest_increment.map_or(self.base_ms, |(snapshot_ms, _)| *snapshot_ms);
        (snapshot_ms <= at_ms).then_some(snapshot_ms)
    }

    /// The increments that lead from the base to `snapshot_ms`, the oldest first.
    pub fn path_to(&self, mut snapshot_ms: u64) -> Result<Vec<&IncrementFile>, Gap> {
        let mut path = Vec::new();
        while snapshot_ms != self.base_ms {
            let increment = self.increments.get(&snapshot_ms).ok_or_else(|| Gap {
                missing_ms: snapshot_ms,
                intact_until_ms: self.intact_until(snapshot_ms),
            })?;
            path.push(increment);
            snapshot_ms = increment.link.previous_ms;
        }
        path.reverse();
        Ok(path)
    }

    /// The time of the newest snapshot up to `at_ms` that depends on no missing increment. Never
    /// earlier than `base_ms`.
    pub fn intact_until(&self, at_ms: u64) -> u64 {
        let mut intact_snapshot_times = BTreeSet::from([self.base_ms]);
        for (snapshot_ms, increment) in self.increments.range(..=at_ms) {
            if intact_snapshot_times.contains(&increment.link.previous_ms) {
                intact_snapshot_times.insert(*snapshot_ms);
            }
        }
        intact_snapshot_times
            .last()
            .copied()
            .unwrap_or(self.base_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::{BaseTime, ChainFiles, Checksum, Gap, Link, base_checksum_name, is_chain_file};

    const SUM: Checksum = Checksum([7; 16]);
    const BASE_TIME: BaseTime = BaseTime {
        at_ms: 100,
        clock_epoch: 2,
    };

    /// A chain with its base at time 100, and increments with these times and predecessors.
    fn chain(links: &[(u64, u64)]) -> ChainFiles {
        let increments = links
            .iter()
            .map(|&(at_ms, previous_ms)| Link { at_ms, previous_ms }.name(Some(SUM), true));
        let listing: Vec<_> = increments
            .chain([base_checksum_name(BASE_TIME, SUM)])
            .map(|name| (name, 1))
            .collect();
        ChainFiles::parse(&listing).unwrap()
    }

    #[test]
    fn the_chosen_snapshot_is_never_after_the_requested_time() {
        let chain = chain(&[(200, 100), (300, 200)]);

        let snapshot_times = [99, 100, 299, 300].map(|at_ms| chain.newest_snapshot_until(at_ms));

        assert_eq!(snapshot_times, [None, Some(100), Some(200), Some(300)]);
    }

    #[test]
    fn the_name_of_the_base_checksum_holds_the_clock_epoch() {
        let name = format!("ringfort-100-{}-2.base.sha256", "07".repeat(16));

        assert_eq!(base_checksum_name(BASE_TIME, SUM), name);
        assert_eq!(chain(&[]).clock_epoch, 2);
    }

    #[test]
    fn a_path_skips_an_increment_that_nothing_builds_on() {
        let chain = chain(&[(200, 100), (250, 100), (300, 250)]);

        let path = chain.path_to(300).unwrap();

        assert_eq!(
            Vec::from_iter(path.iter().map(|increment| increment.link.at_ms)),
            [250, 300]
        );
    }

    #[test]
    fn a_gap_names_the_missing_increment_and_the_last_intact_snapshot() {
        let chain = chain(&[(200, 100), (400, 300), (500, 400)]);

        assert_eq!(
            chain.path_to(500),
            Err(Gap {
                missing_ms: 300,
                intact_until_ms: 200
            })
        );
    }

    #[test]
    fn an_increment_in_parts_counts_only_with_its_checksum() {
        let link = Link {
            at_ms: 200,
            previous_ms: 100,
        };
        let names = [
            base_checksum_name(BASE_TIME, SUM),
            link.name(None, false),
            link.checksum_name(SUM),
        ];
        let listing = names.map(|name| (name, 1));

        let counts = [&listing[..2], &listing]
            .map(|listing| ChainFiles::parse(listing).unwrap().increments.len());

        assert_eq!(counts, [0, 1]);
    }

    #[test]
    fn a_chain_file_stays_inside_the_backup_directory() {
        let paths = [
            "increments/ringfort-a/ringfort-b",
            "increments/../ringfort-b",
            "increments/ringfort-a/../../x",
        ];

        assert_eq!(paths.map(is_chain_file), [true, false, false]);
    }
}
