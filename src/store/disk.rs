//! The file operations that the journal (the write-ahead log) needs from a directory. [`FsDisk`]
//! uses the real file system. Tests implement the same trait to inject faults and crashes, and to
//! simulate machines.

use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::{fs, io};

pub trait Disk: Send + Sync + 'static {
    type File: DiskFile;
    /// The names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates a file, and fails if it exists. Its directory entry is durable only after
    /// [`Disk::sync_dir`].
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens a file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Renames a file, replacing any file named `to`. Durable only after [`Disk::sync_dir`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;
}

pub trait DiskFile: Send + 'static {
    fn size(&self) -> io::Result<u64>;
    /// Reads up to `bytes.len()` bytes. Returns the number read, which is 0 at the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Returns the number of bytes written, which may be less than `bytes.len()`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    /// Makes written data durable. Never retry after an error: the data may be lost even if the
    /// retry succeeds.
    fn sync_data(&self) -> io::Result<()>;
    /// Extends the file with reserved blocks that read as zeros, without writing them.
    fn allocate(&self, _size: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Writes all bytes, retrying short writes. After an error some of the bytes may be in the file.
pub fn write_all_at<F: DiskFile>(file: &F, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.write_at(bytes, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written_len) => {
                bytes = bytes.get(written_len..).unwrap_or_default();
                offset += written_len as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Fails with `UnexpectedEof` if the file is too short.
pub fn read_exact_at<F: DiskFile>(file: &F, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let mut filled_len = 0;
    while let Some(rest) = bytes.get_mut(filled_len..)
        && !rest.is_empty()
    {
        match file.read_at(rest, offset + filled_len as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read_len) => filled_len += read_len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[derive(Debug, Clone)]
pub struct FsDisk {
    dir: PathBuf,
}

impl FsDisk {
    /// The directory must exist.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }
}

impl Disk for FsDisk {
    type File = fs::File;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<fs::File> {
        fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.dir.join(name))
    }

    fn open(&self, name: &str) -> io::Result<fs::File> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.dir.join(name))?;

        // Readahead would cache the file in large folios (runs of pages), and each small write
        // would then dirty up to 2 MiB.
        let _best_effort = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        fs::File::open(&self.dir)?.sync_all()
    }
}

impl DiskFile for fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        fs::File::sync_data(self)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(
            self,
            rustix::fs::FallocateFlags::empty(),
            0,
            size,
        )?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dirtied_bytes() -> u64 {
        let io_counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        io_counters
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "))
            .unwrap()
            .parse()
            .unwrap()
    }

    #[test]
    fn a_small_write_dirties_little_of_a_segment_that_was_read_from_disk() {
        const FILE_BYTES: usize = 32 << 20;
        let dir = tempfile::tempdir().unwrap();
        let disk = FsDisk::new(dir.path().to_owned());
        let created_file = disk.create("segment").unwrap();
        write_all_at(&created_file, &vec![0; FILE_BYTES], 0).unwrap();
        created_file.sync_all().unwrap();
        rustix::fs::fadvise(&created_file, 0, None, rustix::fs::Advice::DontNeed).unwrap();

        let file = disk.open("segment").unwrap();
        read_exact_at(&file, 0, FILE_BYTES).unwrap();
        let dirtied_before = dirtied_bytes();
        write_all_at(&file, b"group", 20 << 20).unwrap();
        assert!(dirtied_bytes() - dirtied_before <= 256 * 1024);
    }
}
