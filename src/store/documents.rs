//! A *document* is configuration whose versions each take effect at a scheduled time. The file
//! `documents` in the data directory records when the newest version that this node has served took
//! effect. The file prevents an isolated node from serving an older version when its clock goes
//! back.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::codec;

const FILE_NAME: &str = "documents";
const VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"served documents";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct ServedWatermark {
    /// How often the cluster had reset its *seal*, the time up to which the history of documents is
    /// final. A later reset invalidates this record.
    pub seal_resets: u64,
    /// The time at which the newest version that this node serves took effect.
    pub effective_from_ms: u64,
}

/// Returns zeros if the file is unreadable. The node then relies on the cluster's seal (the time up
/// to which the history of documents is final) and its own clock.
pub fn read(dir: &Path) -> ServedWatermark {
    fs::read(dir.join(FILE_NAME))
        .ok()
        .and_then(|bytes| codec::unseal(VERSION, CHECKSUM_CONTEXT, &bytes).ok())
        .unwrap_or_default()
}

/// Replaces the file atomically and durably. Blocks.
pub fn write(dir: &Path, served: ServedWatermark) -> io::Result<()> {
    data_dir::write_atomically(
        &dir.join(FILE_NAME),
        &codec::seal(VERSION, CHECKSUM_CONTEXT, &served),
    )
}

#[cfg(test)]
mod tests {
    use super::{FILE_NAME, ServedWatermark, codec, fs, read, write};

    #[test]
    fn the_file_format_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let served = ServedWatermark {
            seal_resets: 1,
            effective_from_ms: 300,
        };
        write(dir.path(), served).unwrap();
        assert_eq!(
            codec::hex(&fs::read(dir.path().join(FILE_NAME)).unwrap()),
            "0101ac0263cfbe0c"
        );
        assert_eq!(read(dir.path()), served);
    }
}
