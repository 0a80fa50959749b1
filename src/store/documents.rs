//! A *document* is a piece of configuration whose versions take effect at scheduled times. The file
//! `documents` in the data directory stores the effective time of the newest version that this node
//! has served. Without the file, an isolated node could serve an older version again after its
//! clock is set back.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::codec;

const FILE_NAME: &str = "documents";
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"served documents";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct ServedWatermark {
    /// How many times an admin had reset the cluster's *seal* when this watermark was written. The
    /// seal is the time up to which the history of documents is final. A later reset invalidates
    /// the watermark.
    pub seal_reset_count: u64,
    /// The effective time of the newest version that this node has served.
    pub effective_from_ms: u64,
}

/// Reads the watermark. Returns an all-zero watermark if the file is missing or unreadable. The
/// node then relies only on its own clock and on the cluster's seal (see `ServedWatermark`).
pub fn read(dir: &Path) -> ServedWatermark {
    fs::read(dir.join(FILE_NAME))
        .ok()
        .and_then(|bytes| codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, &bytes).ok())
        .unwrap_or_default()
}

/// Replaces the file atomically and durably. This call blocks.
pub fn write(dir: &Path, watermark: ServedWatermark) -> io::Result<()> {
    data_dir::write_atomically(
        &dir.join(FILE_NAME),
        &codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, &watermark),
    )
}

#[cfg(test)]
mod tests {
    use super::{FILE_NAME, ServedWatermark, codec, fs, read, write};

    #[test]
    fn the_file_format_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let watermark = ServedWatermark {
            seal_reset_count: 1,
            effective_from_ms: 300,
        };
        write(dir.path(), watermark).unwrap();
        assert_eq!(
            codec::hex(&fs::read(dir.path().join(FILE_NAME)).unwrap()),
            "0101ac0263cfbe0c"
        );
        assert_eq!(read(dir.path()), watermark);
    }
}
