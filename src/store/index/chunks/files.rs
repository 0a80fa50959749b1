//! Defines chunk files and pointers. A chunk is a piece of an uploaded file. Each chunk is encoded
//! as an *object* (a stored value with its checksum), and appended to a chunk file outside the LSM
//! tree. The tree stores only a pointer to it.
//!
//! ```text
//! index/chunks/BUCKET-NUMBER = objects, each with its checksum, back to back
//! pointer = [0xb1][bucket, number, offset, length: varints][CRC32C of the key and these bytes]
//! ```
//! A file needs no framing: the LSM tree stores the location of each object, and an object's
//! checksum covers its key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::index::IndexError;
use crate::index::fjall::from_io;
use crate::journal::writer::RecordBytes;
use ringfort_base::codec;
use ringfort_base::id::BucketId;

/// The first byte of a pointer. It distinguishes a pointer from an object, which starts with its
/// format version.
const POINTER_TAG: u8 = 0xb1;
/// The size at which a new file is started. Files are kept small, because garbage collection needs
/// free space to copy a file's live objects before it can delete the file.
const FILE_ROTATION_BYTES: u64 = 32 * 1024 * 1024;
/// Limits the number of unsynced files, because each holds a file descriptor. Above this limit, the
/// index requests a flush, which syncs them.
const UNSYNCED_FILES_MAX: usize = 8;
/// Writeback is started each time this many bytes have been appended, so that the next fsync has
/// little to do.
const WRITEBACK_BYTES: u64 = 2 * 1024 * 1024;

/// Identifies a chunk file. Each file belongs to one bucket, so a scan of that bucket finds all
/// pointers into the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileId {
    pub bucket: BucketId,
    pub number: u64,
}

impl FileId {
    fn file_name(self) -> String {
        format!("{}-{}", self.bucket.0, self.number)
    }

    fn parse(name: &str) -> Option<Self> {
        let (bucket, number) = name.split_once('-')?;
        Some(Self {
            bucket: BucketId(bucket.parse().ok()?),
            number: number.parse().ok()?,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pointer {
    pub file_id: FileId,
    pub offset: u64,
    pub len: u32,
}

impl Pointer {
    pub fn encode(self, key: &[u8]) -> RecordBytes {
        codec::encode_checked(POINTER_TAG, key, &self).into()
    }

    /// Decodes `tree_entry`, the tree's value for `key`. Returns `None` if the entry is an object
    /// rather than a pointer. A damaged pointer is treated as an object, and then fails the
    /// object's checksum.
    pub fn decode(key: &[u8], tree_entry: &[u8]) -> Option<Self> {
        if tree_entry.first() == Some(&POINTER_TAG) {
            codec::decode_checked(POINTER_TAG, key, tree_entry).ok()
        } else {
            None
        }
    }

    /// The object's length in bytes.
    pub fn object_bytes(self) -> u64 {
        self.len.into()
    }
}

pub struct ChunkFile {
    pub path: PathBuf,
    size_bytes: AtomicU64,
    should_delete_on_drop: AtomicBool,
}

impl ChunkFile {
    fn new(path: PathBuf, size_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            path,
            size_bytes: AtomicU64::new(size_bytes),
            should_delete_on_drop: AtomicBool::new(false),
        })
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire)
    }

    /// Reads an object. The caller must verify its checksum. If the bytes are lost, returns a
    /// placeholder that fails the checksum.
    ///
    /// No file descriptor is cached, because opening the file costs less than reading the object.
    pub fn read(&self, pointer: Pointer) -> Result<RecordBytes, IndexError> {
        let result = File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(pointer.offset))?;
            RecordBytes::from_reader(&mut file, pointer.len as usize)
        });
        result.or_else(|error| {
            if is_damage(&error) {
                Ok(lost_object_placeholder())
            } else {
                Err(from_io(&error))
            }
        })
    }
}

impl Drop for ChunkFile {
    fn drop(&mut self) {
        if *self.should_delete_on_drop.get_mut()
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(%error, "an obsolete file of chunks stays until the next start");
        }
    }
}

/// Whether a read error means that data is lost: the file is missing or truncated, or the device
/// reports `EIO`.
pub fn is_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
    ) || Errno::from_io_error(error) == Some(Errno::IO)
}

/// A placeholder for an object whose bytes are lost. It fails every checksum, so its key is
/// reported as damaged and can be removed.
pub fn lost_object_placeholder() -> RecordBytes {
    RecordBytes::new(&[])
}

/// A snapshot of the set of chunk files. They stay on disk while the snapshot is held.
pub type PinnedFiles = Arc<BTreeMap<FileId, Arc<ChunkFile>>>;

pub fn read(files: &PinnedFiles, pointer: Pointer) -> Result<RecordBytes, IndexError> {
    files
        .get(&pointer.file_id)
        .map_or_else(|| Ok(lost_object_placeholder()), |file| file.read(pointer))
}

pub struct ChunkFiles {
    dir: PathBuf,
    /// All chunk files. A file is added before the first pointer to it is written, and removed
    /// after the last pointer is gone.
    files_by_id: RwLock<PinnedFiles>,
    next_number: AtomicU64,
}

impl ChunkFiles {
    pub fn open(dir: &Path) -> Result<Self, IndexError> {
        let files_by_id = list_chunk_files(dir).map_err(|error| IndexError::Io {
            detail: format!("{}: {error}", dir.display()),
        })?;
        let next_number = files_by_id
            .keys()
            .map(|file_id| file_id.number.saturating_add(1))
            .max()
            .unwrap_or(1)
            .into();
        Ok(Self {
            dir: dir.to_owned(),
            files_by_id: RwLock::new(Arc::new(files_by_id)),
            next_number,
        })
    }

    pub fn pin(&self) -> PinnedFiles {
        self.with_files_locked(Arc::clone)
    }

    /// Calls `run` under the read lock, so that no file is added or removed meanwhile.
    pub fn with_files_locked<T>(&self, run: impl FnOnce(&PinnedFiles) -> T) -> T {
        run(&self.files_by_id.read())
    }

    /// Removes these files from the set. Each is deleted from disk once no [`PinnedFiles`] snapshot
    /// holds it.
    pub fn remove(&self, file_ids: &[FileId]) {
        for file_id in file_ids {
            let removed_file = Arc::make_mut(&mut self.files_by_id.write()).remove(file_id);
            if let Some(removed_file) = removed_file {
                removed_file
                    .should_delete_on_drop
                    .store(true, Ordering::Release);
            }
        }
    }

    /// Creates an empty file, and syncs its directory entry.
    fn create(&self, bucket: BucketId) -> io::Result<(FileId, Arc<ChunkFile>)> {
        if self.pin().is_empty() {
            fs::create_dir(&self.dir).or_else(|error| {
                if self.dir.is_dir() {
                    Ok(())
                } else {
                    Err(error)
                }
            })?;
            File::open(self.dir.join(".."))?.sync_all()?;
        }

        let dir = File::open(&self.dir)?;
        let id = FileId {
            bucket,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
        };
        let path = self.dir.join(id.file_name());
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;

        let file = ChunkFile::new(path, 0);
        Arc::make_mut(&mut self.files_by_id.write()).insert(id, Arc::clone(&file));
        dir.sync_all()?;
        Ok((id, file))
    }
}

fn list_chunk_files(dir: &Path) -> io::Result<BTreeMap<FileId, Arc<ChunkFile>>> {
    let mut files = BTreeMap::new();
    if !dir.try_exists()? {
        return Ok(files);
    }

    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(id) = entry.file_name().to_str().and_then(FileId::parse) {
            files.insert(id, ChunkFile::new(entry.path(), entry.metadata()?.len()));
        }
    }
    Ok(files)
}

/// Appends to one active file per bucket. It never appends to a file that an earlier process wrote.
#[derive(Default)]
pub struct Appender {
    active_files: BTreeMap<BucketId, (FileId, Arc<ChunkFile>)>,
    unsynced_files: BTreeMap<FileId, File>,
}

impl Appender {
    pub fn append(
        &mut self,
        files: &ChunkFiles,
        bucket: BucketId,
        object: &[u8],
    ) -> io::Result<Pointer> {
        let (id, file) = match self.active_files.entry(bucket) {
            Entry::Occupied(entry) if entry.get().1.size_bytes() < FILE_ROTATION_BYTES => {
                entry.into_mut()
            }
            entry @ (Entry::Occupied(_) | Entry::Vacant(_)) => {
                entry.insert_entry(files.create(bucket)?).into_mut()
            }
        };
        let handle = match self.unsynced_files.entry(*id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(File::options().write(true).open(&file.path)?),
        };

        let pointer = Pointer {
            file_id: *id,
            offset: file.size_bytes(),
            len: object.len().try_into().map_err(io::Error::other)?,
        };
        handle.write_all_at(object, pointer.offset)?;
        let end_offset = pointer.offset + pointer.object_bytes();
        file.size_bytes.store(end_offset, Ordering::Release);

        // Each time the file grows past a multiple of `WRITEBACK_BYTES`, ask the kernel to start
        // writing the completed range to disk. For dirty pages, `DontNeed` starts the writeback and
        // leaves them in the cache.
        let range_start = pointer.offset / WRITEBACK_BYTES * WRITEBACK_BYTES;
        if end_offset >= range_start + WRITEBACK_BYTES {
            let _best_effort = fadvise(
                &*handle,
                range_start,
                NonZeroU64::new(WRITEBACK_BYTES),
                Advice::DontNeed,
            );
        }
        Ok(pointer)
    }

    /// Stops appending to this file.
    pub fn close_file(&mut self, file_id: FileId) {
        self.active_files.retain(|_, (id, _)| *id != file_id);
    }

    pub fn needs_sync(&self) -> bool {
        self.unsynced_files.len() > UNSYNCED_FILES_MAX
    }

    pub fn sync(&mut self) -> io::Result<()> {
        std::mem::take(&mut self.unsynced_files)
            .values()
            .try_for_each(File::sync_data)
    }
}
