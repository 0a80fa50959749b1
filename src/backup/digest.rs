//! Computes the checksums of the files in a backup chain (a full backup and the incremental backups
//! that build on it).

use ringfort_base::checksum::IncrementalSha256;
use ringfort_proto::kv::backup::chain_files::Checksum;

/// The size and checksum of a file that is being stored or read.
#[derive(Default)]
pub(crate) struct FileDigest {
    hasher: IncrementalSha256,
    /// The number of bytes hashed so far.
    pub bytes: u64,
}

impl FileDigest {
    pub fn update(&mut self, chunk: &[u8]) {
        self.hasher.update(chunk);
        self.bytes += chunk.len() as u64;
    }

    pub fn checksum(&self) -> Checksum {
        self.hasher.digest().into()
    }

    /// The content of a checksum file, in the format of `sha256sum`.
    pub fn checksum_line(&self, path: &str) -> String {
        format!(
            "{}  {path}\n",
            ringfort_base::codec::hex(&self.hasher.digest())
        )
    }
}
