//! An *append* is a write for which the node generates the key from a timestamp. The file
//! `appended` in the data directory holds an upper bound on the timestamps that this node has used.
//! With this bound, generated keys still increase after a restart, even if the clock was set back.

use std::path::Path;
use std::{fs, io};

use crate::data_dir;
use ringfort_base::codec;

const FILE_NAME: &str = "appended";
const VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"appended until";

/// Returns the stored upper bound, in milliseconds. Returns 0 if the file is unreadable, in which
/// case the node relies on its clock alone.
pub fn read(dir: &Path) -> u64 {
    fs::read(dir.join(FILE_NAME))
        .ok()
        .and_then(|bytes| codec::decode_checked(VERSION, CHECKSUM_TAG, &bytes).ok())
        .unwrap_or_default()
}

/// Replaces the file atomically and durably. This call blocks.
pub fn write(dir: &Path, upper_bound_ms: u64) -> io::Result<()> {
    data_dir::write_atomically(
        &dir.join(FILE_NAME),
        &codec::encode_checked(VERSION, CHECKSUM_TAG, &upper_bound_ms),
    )
}

#[cfg(test)]
mod tests {
    use super::{FILE_NAME, codec, fs, read, write};

    #[test]
    fn the_file_format_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 300).unwrap();
        assert_eq!(
            (
                codec::hex(&fs::read(dir.path().join(FILE_NAME)).unwrap()).as_str(),
                read(dir.path())
            ),
            ("01ac02450eaa40", 300)
        );
    }
}
