//! Reads a file for an upload, and fails before its last bytes if the file was overwritten
//! meanwhile.
//!
//! A node would store the mix of old and new bytes under a valid digest. Appending is harmless,
//! because the upload ends at the length that the file had at its start.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use sha2::{Digest, Sha256};

pub(super) struct CheckedReader {
    file: io::Take<File>,
    len: u64,
    modified: SystemTime,
    digest: Sha256,
    has_changed: Arc<AtomicBool>,
}

impl CheckedReader {
    /// Reads the first `len` bytes of `file`. Sets `has_changed` when it fails because of a change.
    pub(super) fn new(file: File, len: u64, has_changed: Arc<AtomicBool>) -> io::Result<Self> {
        let modified = file.metadata()?.modified()?;
        Ok(Self {
            file: file.take(len),
            len,
            modified,
            digest: Sha256::new(),
            has_changed,
        })
    }

    fn was_overwritten(&self) -> io::Result<bool> {
        let mut file = self.file.get_ref();
        if file.metadata()?.modified()? == self.modified {
            return Ok(false);
        }

        let mut current = digest_io::IoWrapper(Sha256::new());
        file.rewind()?;
        io::copy(&mut file.take(self.len), &mut current)?;
        Ok(current.0.finalize() != self.digest.clone().finalize())
    }
}

impl Read for CheckedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.file.limit() == 0 {
            return Ok(0);
        }

        let count = self.file.read(buffer)?;
        self.digest.update(buffer.get(..count).unwrap_or_default());

        let was_truncated = count == 0;
        if was_truncated || (self.file.limit() == 0 && self.was_overwritten()?) {
            self.has_changed.store(true, Ordering::Release);
            return Err(io::Error::other("it has changed"));
        }
        Ok(count)
    }
}
