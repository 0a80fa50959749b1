//! Stores the [`ClockHistory`], which determines how much this node trusts its wall clock, in the
//! file `journal/clock`. The file is replaced atomically and durably about once an hour.

use std::path::Path;
use std::{fs, io};

use crate::data_dir;
use ringfort_base::codec;
use ringfort_proto::cluster::clock::ClockHistory;

const FILE_NAME: &str = "clock";
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"clock";

/// Returns `None` if the file is missing or damaged. The node then trusts its clock less, but loses
/// no data.
pub fn read(dir: &Path) -> io::Result<Option<ClockHistory>> {
    match fs::read(dir.join(FILE_NAME)) {
        Ok(bytes) => Ok(codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, &bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces the file atomically and durably. This call blocks.
pub fn write(dir: &Path, history: &ClockHistory) -> io::Result<()> {
    data_dir::write_atomically(
        &dir.join(FILE_NAME),
        &codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, history),
    )
}

#[cfg(test)]
mod tests {
    use super::{FILE_NAME, read, write};
    use ringfort_base::codec;
    use ringfort_proto::cluster::clock::{ClockHistory, ClockReading};

    #[test]
    fn the_file_format_is_stable_and_a_damaged_file_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        let mut history = ClockHistory::for_new_node(ClockReading {
            boot_id: 1,
            monotonic_ms: 200_002,
            wall_ms: 3,
        });
        history.record_reading(ClockReading {
            boot_id: 1,
            monotonic_ms: 200_302,
            wall_ms: 1_000_000,
        });
        write(dir.path(), &history).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(history));
        let path = dir.path().join(FILE_NAME);
        assert_eq!(
            codec::hex(&std::fs::read(&path).unwrap()),
            "0101ee9c0cc0843dac0291823d91823dc0843da2847a91823d85aeb951"
        );
        std::fs::write(&path, "damaged").unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
    }
}
