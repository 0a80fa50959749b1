//! The file `appended` of the data directory holds a time that is later than every key which this
//! node has made for an append. It keeps keys rising after a restart with a clock that was set
//! back.

use std::path::Path;
use std::{fs, io};

use crate::data_dir;
use ringfort_base::codec;

const NAME: &str = "appended";
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"appended until";

/// Returns 0 if the file is unreadable, so the node uses its clock.
pub fn read(dir: &Path) -> u64 {
    fs::read(dir.join(NAME))
        .ok()
        .and_then(|bytes| codec::unseal(VERSION, CONTEXT, &bytes).ok())
        .unwrap_or_default()
}

/// Replaces the file atomically and durably. Blocks.
pub fn write(dir: &Path, until_ms: u64) -> io::Result<()> {
    data_dir::write_whole(&dir.join(NAME), &codec::seal(VERSION, CONTEXT, &until_ms))
}

#[cfg(test)]
mod tests {
    use super::{NAME, codec, fs, read, write};

    #[test]
    fn the_file_has_these_bytes() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 300).unwrap();
        assert_eq!(
            (
                codec::hex(&fs::read(dir.path().join(NAME)).unwrap()).as_str(),
                read(dir.path())
            ),
            ("01ac02450eaa40", 300)
        );
    }
}
