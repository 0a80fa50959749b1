//! The file `documents` of the data directory records the time up to which this node has switched
//! to staged versions. It keeps an isolated node from serving an older version when its clock goes
//! back.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::codec;

const NAME: &str = "documents";
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"served documents";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Served {
    /// A later reset of the seal voids `from_ms`.
    pub resets: u64,
    pub from_ms: u64,
}

/// Without a readable file, the node uses the cluster's seal and its clock.
pub fn read(dir: &Path) -> Served {
    fs::read(dir.join(NAME))
        .ok()
        .and_then(|bytes| codec::unseal(VERSION, CONTEXT, &bytes).ok())
        .unwrap_or_default()
}

/// Replaces the file atomically and durably. Blocks.
pub fn write(dir: &Path, served: Served) -> io::Result<()> {
    data_dir::write_whole(&dir.join(NAME), &codec::seal(VERSION, CONTEXT, &served))
}

#[cfg(test)]
mod tests {
    use super::{NAME, Served, codec, fs, read, write};

    #[test]
    fn the_file_has_these_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let served = Served {
            resets: 1,
            from_ms: 300,
        };
        write(dir.path(), served).unwrap();
        assert_eq!(
            codec::hex(&fs::read(dir.path().join(NAME)).unwrap()),
            "0101ac0263cfbe0c"
        );
        assert_eq!(read(dir.path()), served);
    }
}
