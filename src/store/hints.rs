//! The files for hinted handoff. A *hint* records that another node has missed a write. It holds
//! only the key, not the value. The hints for each node are split into segments. Each segment is a
//! file, named after the node's id and the segment's number. The files are never synced, because
//! anti-entropy repairs a key even if its hint is lost.
//!
//! ```text
//! NODE-SEGMENT = (length u16 little-endian · index key)…
//! ```
//! There is no checksum, because an index key is partly self-checking: it begins with a partition
//! number that is derived from the rest of the key. A damaged key usually fails this check, and is
//! skipped. Undetected damage only yields a hint for a wrong key, which costs one needless read.

use std::io::Write;
use std::path::PathBuf;
use std::{fs, io};

use crate::data_dir;
use ringfort_base::id::NodeId;
use ringfort_proto::kv::key::IndexKey;

#[derive(Debug)]
pub struct HintFiles {
    dir: PathBuf,
}

/// The bytes that a hint takes in a file.
pub fn hint_bytes(key: &IndexKey) -> u64 {
    2 + key.as_bytes().len() as u64
}

impl HintFiles {
    /// The directory is created when the first hint is appended.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    fn path(&self, node: NodeId, segment_number: u64) -> PathBuf {
        self.dir.join(format!("{}-{segment_number}", node.0))
    }

    /// The node, the segment number and the size in bytes of each file.
    pub fn list(&self) -> io::Result<Vec<(NodeId, u64, u64)>> {
        let mut segments = Vec::new();
        if !self.dir.try_exists()? {
            return Ok(segments);
        }

        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if let Some((node, segment_number)) =
                entry.file_name().to_string_lossy().split_once('-')
                && let (Ok(node), Ok(segment_number)) = (node.parse(), segment_number.parse())
            {
                segments.push((NodeId(node), segment_number, entry.metadata()?.len()));
            }
        }
        Ok(segments)
    }

    pub fn append(&self, node: NodeId, segment_number: u64, keys: &[IndexKey]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for key in keys {
            let key_len = u16::try_from(key.as_bytes().len()).map_err(io::Error::other)?;
            bytes.extend(key_len.to_le_bytes());
            bytes.extend(key.as_bytes());
        }

        // Create only the hints directory. A missing parent means that the node's data directory
        // was removed, and it must not be recreated here.
        if !self.dir.try_exists()? {
            fs::create_dir(&self.dir)?;
        }
        fs::File::options()
            .create(true)
            .append(true)
            .open(self.path(node, segment_number))?
            .write_all(&bytes)
    }

    /// Reads the keys of a segment, and skips keys that were only partly written before a power
    /// cut.
    pub fn read(&self, node: NodeId, segment_number: u64) -> io::Result<Vec<IndexKey>> {
        let bytes = fs::read(self.path(node, segment_number))?;
        let mut rest = bytes.as_slice();
        let mut keys = Vec::new();
        while let Some((key_len, tail)) = rest.split_first_chunk()
            && let Some((key, tail)) = tail.split_at_checked(u16::from_le_bytes(*key_len).into())
        {
            keys.extend(IndexKey::parse(key));
            rest = tail;
        }
        Ok(keys)
    }

    pub fn remove(&self, node: NodeId, segment_number: u64) -> io::Result<()> {
        fs::remove_file(self.path(node, segment_number)).or_else(data_dir::ignore_not_found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_base::id::BucketId;
    use ringfort_proto::kv::key::Key;

    const GOLDEN: &[u8] = b"\x09\x00\x7b\x00\x00\x00\x01EDDF";

    #[test]
    fn the_file_format_is_stable_and_a_torn_last_key_is_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let files = HintFiles::new(dir.path().to_owned());
        let keys = [IndexKey::new(
            BucketId(1),
            &Key::new(b"EDDF".into()).unwrap(),
        )];
        files.append(NodeId(2), 5, &keys).unwrap();
        assert_eq!(fs::read(dir.path().join("2-5")).unwrap(), GOLDEN);

        fs::write(dir.path().join("2-5"), [GOLDEN, &GOLDEN[..6]].concat()).unwrap();
        assert_eq!(files.read(NodeId(2), 5).unwrap(), keys);
    }
}
