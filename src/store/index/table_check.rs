//! Verifies the file of an LSM table against its checksum in the manifest (the list of tables).
//! Scanning the keys would not be enough to find damage on disk: a scan skips the Bloom filters,
//! and may be served from the block cache or the kernel's page cache.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use lsm_tree::Table;
use rustix::fs::OFlags;
use rustix::io::Errno;
use xxhash_rust::xxh3::Xxh3Default;

use crate::index::IndexError;
use crate::index::fjall::from_io;
use crate::index::manifest::ListedTable;

const READ_CHUNK_BYTES: usize = 1024 * 1024;
/// Direct I/O needs a buffer that is aligned to the device's blocks.
const DIRECT_IO_ALIGNMENT: usize = 4096;

#[derive(Clone)]
pub struct TableCheck {
    path: PathBuf,
    manifest_entry: ListedTable,
    /// This reference prevents a compaction from deleting the file during the check.
    _pinned_table: Option<Table>,
    offset: u64,
    hasher: Box<Xxh3Default>,
}

impl TableCheck {
    pub(super) fn new(table: &Table) -> Self {
        Self {
            _pinned_table: Some(table.clone()),
            ..Self::of_file(table.path.to_path_buf(), ListedTable::of(table))
        }
    }

    pub(super) fn of_file(path: PathBuf, manifest_entry: ListedTable) -> Self {
        Self {
            path,
            manifest_entry,
            _pinned_table: None,
            offset: 0,
            hasher: Box::default(),
        }
    }

    pub fn table_id(&self) -> u64 {
        self.manifest_entry.id
    }

    /// Hashes the next `READ_CHUNK_BYTES` of the file. Returns the number of bytes read and the
    /// check to continue with, which is `None` once the whole file is verified. Fails with
    /// `Corrupt` if the file is damaged.
    pub fn verify_next_chunk(mut self) -> Result<(u64, Option<Self>), IndexError> {
        let chunk = read_uncached(&self.path, self.offset, READ_CHUNK_BYTES).map_err(|error| {
            match Errno::from_io_error(&error) {
                Some(Errno::IO) => self.corruption_error(error),
                _ => from_io(&error),
            }
        })?;
        let chunk_len = chunk.len();
        self.hasher.update(&chunk);
        self.offset += chunk_len as u64;

        if chunk_len > 0 {
            Ok((chunk_len as u64, Some(self)))
        } else if self.hasher.digest128() == self.manifest_entry.checksum {
            Ok((0, None))
        } else {
            Err(self.corruption_error("its checksum does not match"))
        }
    }

    /// Reads the rest of the file, and returns whether the file is intact.
    pub(super) fn verify_to_end(mut self) -> Result<bool, IndexError> {
        loop {
            match self.verify_next_chunk() {
                Ok((_, Some(check))) => self = check,
                Ok((_, None)) => return Ok(true),
                Err(IndexError::Corrupt { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    fn corruption_error(&self, cause: impl std::fmt::Display) -> IndexError {
        IndexError::Corrupt {
            detail: format!("{}: {cause}", self.path.display()),
        }
    }
}

/// Reads up to `len` bytes, bypassing the page cache where the file system allows it.
pub(super) fn read_uncached(path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
    let offset_in_block =
        usize::try_from(offset % DIRECT_IO_ALIGNMENT as u64).map_err(io::Error::other)?;
    let aligned_len = (offset_in_block + len).next_multiple_of(DIRECT_IO_ALIGNMENT);
    let mut buffer = vec![0; aligned_len + DIRECT_IO_ALIGNMENT];
    let padding_len = buffer.as_ptr().addr().wrapping_neg() % DIRECT_IO_ALIGNMENT;
    let aligned_buffer = buffer
        .split_at_mut(padding_len)
        .1
        .split_at_mut(aligned_len)
        .0;

    let mut read_with_flags = |flags: OFlags| {
        let file = File::options()
            .read(true)
            .custom_flags(flags.bits().cast_signed())
            .open(path)?;
        file.read_at(aligned_buffer, offset - offset_in_block as u64)
    };

    // Some file systems have no direct I/O.
    let read_len = match read_with_flags(OFlags::DIRECT) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            read_with_flags(OFlags::empty())?
        }
        result => result?,
    };
    Ok(Bytes::from(buffer).slice(
        padding_len + offset_in_block
            ..padding_len + read_len.clamp(offset_in_block, offset_in_block + len),
    ))
}
