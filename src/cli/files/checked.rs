//! A reader for uploads that detects whether the file is overwritten while it is being read. In
//! that case the final read fails, which aborts the upload.
//!
//! Without this check, a node would store a mix of old and new bytes, and compute a valid checksum
//! for that mix. Appending to the file is harmless, because only the file's original length is
//! uploaded.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use sha2::{Digest, Sha256};

pub(super) struct ChangeDetectingReader {
    file: io::Take<File>,
    len: u64,
    initial_mtime: SystemTime,
    read_bytes_hasher: Sha256,
    has_changed: Arc<AtomicBool>,
}

impl ChangeDetectingReader {
    /// Creates a reader for the first `len` bytes of `file`. If the file is overwritten or
    /// truncated, the reader sets `has_changed` before it returns an error.
    pub(super) fn new(file: File, len: u64, has_changed: Arc<AtomicBool>) -> io::Result<Self> {
        let initial_mtime = file.metadata()?.modified()?;
        Ok(Self {
            file: file.take(len),
            len,
            initial_mtime,
            read_bytes_hasher: Sha256::new(),
            has_changed,
        })
    }

    fn was_overwritten(&self) -> io::Result<bool> {
        let mut file = self.file.get_ref();
        if file.metadata()?.modified()? == self.initial_mtime {
            return Ok(false);
        }

        let mut reread_hasher = digest_io::IoWrapper(Sha256::new());
        file.rewind()?;
        io::copy(&mut file.take(self.len), &mut reread_hasher)?;
        Ok(reread_hasher.0.finalize() != self.read_bytes_hasher.clone().finalize())
    }
}

impl Read for ChangeDetectingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.file.limit() == 0 {
            return Ok(0);
        }

        let read_len = self.file.read(buffer)?;
        self.read_bytes_hasher
            .update(buffer.get(..read_len).unwrap_or_default());

        let was_truncated = read_len == 0;
        if was_truncated || (self.file.limit() == 0 && self.was_overwritten()?) {
            self.has_changed.store(true, Ordering::Release);
            return Err(io::Error::other("it has changed"));
        }
        Ok(read_len)
    }
}
