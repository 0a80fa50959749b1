//! A limit on disk space, given as a percentage of the disk or as a size.

use std::str::FromStr;

use ringfort_base::size;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskShare {
    Percent(u8),
    Bytes(u64),
}

impl Default for DiskShare {
    fn default() -> Self {
        Self::Bytes(0)
    }
}

impl DiskShare {
    /// The limit in bytes, for a disk whose size is `disk_bytes`.
    pub fn limit_bytes(self, disk_bytes: u64) -> u64 {
        match self {
            Self::Percent(percent) => disk_bytes / 100 * u64::from(percent),
            Self::Bytes(bytes) => bytes,
        }
    }

    pub fn is_zero(self) -> bool {
        matches!(self, Self::Percent(0) | Self::Bytes(0))
    }
}

/// The error for a text that is neither a percentage nor a size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be a share of the disk such as 20%, or a size such as 50GiB")]
pub struct ParseDiskShareError;

impl FromStr for DiskShare {
    type Err = ParseDiskShareError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let share = match text.strip_suffix('%') {
            Some(number) => number
                .trim()
                .parse()
                .ok()
                .filter(|percent| *percent <= 100)
                .map(Self::Percent),
            None if text == "0" => Some(Self::Bytes(0)),
            None => size::parse(text).ok().map(Self::Bytes),
        };
        share.ok_or(ParseDiskShareError)
    }
}

#[cfg(test)]
mod tests {
    use super::DiskShare;

    #[test]
    fn a_share_is_a_percentage_or_a_size() {
        let parse_to_bytes = |text: &str| {
            text.parse::<DiskShare>()
                .ok()
                .map(|share| share.limit_bytes(1000))
        };
        assert_eq!(
            ["20%", "20 %", "2KiB", "0"].map(parse_to_bytes),
            [200, 200, 2048, 0].map(Some)
        );
        assert_eq!(
            ["101%", "-1%", "20", "", "half"].map(parse_to_bytes),
            [None; 5]
        );
    }
}
