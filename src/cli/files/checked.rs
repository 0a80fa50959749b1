//! A reader for uploads that detects whether the file is overwritten while it is being read. If so,
//! the last read fails, which aborts the upload.
//!
//! Without this check, a node would store a mix of old and new bytes with a valid digest. Appending
//! to the file is harmless, because only the file's original length is uploaded.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use sha2::{Digest, Sha256};

pub(super) struct ChangeDetectingReader {
    file: io::Take<File>,
    len: u64,
    modified_at_start: SystemTime,
    digest_of_read_bytes: Sha256,
    has_changed: Arc<AtomicBool>,
}

impl ChangeDetectingReader {
    /// Creates a reader for the first `len` bytes of `file`. The reader sets `has_changed` when it
    /// fails because the file has changed.
    pub(super) fn new(file: File, len: u64, has_changed: Arc<AtomicBool>) -> io::Result<Self> {
        let modified_at_start = file.metadata()?.modified()?;
        Ok(Self {
            file: file.take(len),
            len,
            modified_at_start,
            digest_of_read_bytes: Sha256::new(),
            has_changed,
        })
    }

    fn was_overwritten(&self) -> io::Result<bool> {
        let mut file = self.file.get_ref();
        if file.metadata()?.modified()? == self.modified_at_start {
            return Ok(false);
        }

        let mut current_digest = digest_io::IoWrapper(Sha256::new());
        file.rewind()?;
        io::copy(&mut file.take(self.len), &mut current_digest)?;
        Ok(current_digest.0.finalize() != self.digest_of_read_bytes.clone().finalize())
    }
}

impl Read for ChangeDetectingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.file.limit() == 0 {
            return Ok(0);
        }

        let count = self.file.read(buffer)?;
        self.digest_of_read_bytes
            .update(buffer.get(..count).unwrap_or_default());

        let was_truncated = count == 0;
        if was_truncated || (self.file.limit() == 0 && self.was_overwritten()?) {
            self.has_changed.store(true, Ordering::Release);
            return Err(io::Error::other("it has changed"));
        }
        Ok(count)
    }
}
