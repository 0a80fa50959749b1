//! An in-memory disk that tracks what is durable and what is only in the page cache. It can inject
//! faults, and can list states (images) that a power cut may leave. Its rules are:
//!
//! - A write is durable after the next `sync_data` of its file.
//! - A create, rename or remove is durable after `sync_dir`.
//! - A power cut may preserve or lose each unsynced write, or tear it at sector boundaries.
//! - Any prefix of the unsynced directory changes may survive a power cut.
//! - After a failed sync, the cache still shows data that never reached the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::disk::{Disk, DiskFile};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The maximum number of writes that the journal may leave unsynced at once. Asserting this limit
/// bounds the number of power-cut images.
const UNSYNCED_WRITES_MAX: usize = 3;

/// A copy-on-write byte buffer.
type Bytes = Arc<Vec<u8>>;

#[derive(Debug, Clone)]
struct Write {
    offset: usize,
    bytes: Bytes,
}

#[derive(Debug, Clone, Default)]
struct Inode {
    cached_bytes: Bytes,
    durable_bytes: Bytes,
    unsynced_writes: Vec<Write>,
}

#[derive(Debug, Clone)]
enum DirectoryChange {
    Create(String, usize),
    Rename(String, String),
    Remove(String),
}

impl DirectoryChange {
    fn apply(&self, directory: &mut BTreeMap<String, usize>) {
        match self {
            Self::Create(name, inode) => {
                directory.insert(name.clone(), *inode);
            }
            Self::Rename(from, to) => {
                if let Some(inode) = directory.remove(from) {
                    directory.insert(to.clone(), inode);
                }
            }
            Self::Remove(name) => {
                directory.remove(name);
            }
        }
    }
}

/// The full state of a disk at one moment, including the page cache. It is cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct DiskState {
    inodes: Vec<Inode>,
    /// Maps each file name to its index in `inodes`.
    directory: BTreeMap<String, usize>,
    durable_directory: BTreeMap<String, usize>,
    unsynced_dir_changes: Vec<DirectoryChange>,
}

/// The faults to inject. Syncs are numbered from 1, and setting the faults restarts the count.
/// Syncs of temporary files (`.new`) are not counted.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// The number of the sync that fails. Its data stays in the cache and never becomes durable.
    pub failing_sync: Option<u64>,
    /// The number of the sync that does nothing but reports success.
    pub lying_sync: Option<u64>,
    /// Simulates partial writes: each call writes at most this many bytes.
    pub write_bytes_max: Option<usize>,
    /// Creating or growing a file fails.
    pub is_full: bool,
    /// Simulates a copy-on-write file system with this many free bytes. Every write consumes free
    /// bytes, even an overwrite.
    pub free_bytes: Option<usize>,
    /// Syncs of temporary files (`.new`) fail.
    pub fails_temporary_syncs: bool,
}

impl Faults {
    pub fn disk_full() -> Self {
        Self {
            is_full: true,
            ..Self::default()
        }
    }

    pub fn with_free_bytes(bytes: usize) -> Self {
        Self {
            free_bytes: Some(bytes),
            ..Self::default()
        }
    }

    pub fn with_failing_sync(number: u64) -> Self {
        Self {
            failing_sync: Some(number),
            ..Self::default()
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    disk_state: DiskState,
    faults: Faults,
    sync_count: u64,
    /// How many file creations have failed on a full disk since the faults were set.
    failed_creation_count: u64,
    history: Option<Vec<DiskState>>,
}

impl Inner {
    /// Adds the current state to the history, if that is being recorded. Called before each
    /// operation that changes the disk.
    fn record_state(&mut self) {
        if let Some(history) = &mut self.history {
            history.push(self.disk_state.clone());
        }
    }

    fn is_temporary(&self, inode: usize) -> bool {
        self.disk_state
            .directory
            .iter()
            .any(|(name, entry_inode)| *entry_inode == inode && name.ends_with(".new"))
    }
}

/// A handle to the disk. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<Inner>>);

/// An open file on a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryFile {
    disk: MemoryDisk,
    inode: usize,
}

impl MemoryDisk {
    /// A disk in this state, without faults.
    pub fn from_state(disk_state: DiskState) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            disk_state,
            ..Inner::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }

    /// Makes every disk operation block until the returned guard is dropped.
    pub fn freeze(&self) -> impl Drop {
        self.lock()
    }

    /// Sets the faults to inject, and resets the counters.
    pub fn set_faults(&self, faults: Faults) {
        let mut state = self.lock();
        state.faults = faults;
        state.sync_count = 0;
        state.failed_creation_count = 0;
    }

    /// How many file creations have failed on a full disk since the faults were set.
    pub fn failed_creation_count(&self) -> u64 {
        self.lock().failed_creation_count
    }

    /// The number of syncs since the faults were set, excluding those of temporary files.
    pub fn sync_count(&self) -> u64 {
        self.lock().sync_count
    }

    /// A snapshot of the disk, including the page cache.
    pub fn snapshot(&self) -> DiskState {
        self.lock().disk_state.clone()
    }

    /// Starts to record the disk's state before each change.
    pub fn start_recording(&self) {
        self.lock().history = Some(Vec::new());
    }

    /// The states recorded since the last call.
    pub fn take_history(&self) -> Vec<DiskState> {
        self.lock().history.replace(Vec::new()).unwrap_or_default()
    }

    /// A file's bytes as reads see them.
    pub fn read_file(&self, name: &str) -> Vec<u8> {
        let disk_state = self.snapshot();
        disk_state.inodes[disk_state.directory[name]]
            .cached_bytes
            .to_vec()
    }

    /// Replaces or creates a file durably, bypassing the faults and the history.
    pub fn replace_file(&self, name: &str, bytes: Vec<u8>) {
        let disk_state = &mut self.lock().disk_state;
        let bytes = Arc::new(bytes);
        let inode = Inode {
            cached_bytes: Arc::clone(&bytes),
            durable_bytes: bytes,
            unsynced_writes: Vec::new(),
        };
        disk_state
            .directory
            .insert(name.to_owned(), disk_state.inodes.len());
        disk_state
            .durable_directory
            .insert(name.to_owned(), disk_state.inodes.len());
        disk_state.inodes.push(inode);
    }

    /// Whether the synced content of any durable file contains `bytes`.
    pub fn contains_durably(&self, bytes: &[u8]) -> bool {
        let disk_state = self.snapshot();
        let mut files = disk_state
            .durable_directory
            .values()
            .map(|inode| &disk_state.inodes[*inode].durable_bytes);
        files.any(|durable_bytes| {
            durable_bytes
                .windows(bytes.len())
                .any(|window| window == bytes)
        })
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().disk_state.directory.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<MemoryFile> {
        let mut state = self.lock();
        state.record_state();
        if state.faults.is_full {
            state.failed_creation_count += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        if state.disk_state.directory.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = state.disk_state.inodes.len();
        state.disk_state.inodes.push(Inode::default());
        state.disk_state.directory.insert(name.to_owned(), inode);
        state
            .disk_state
            .unsynced_dir_changes
            .push(DirectoryChange::Create(name.to_owned(), inode));
        Ok(MemoryFile {
            disk: self.clone(),
            inode,
        })
    }

    fn open(&self, name: &str) -> io::Result<MemoryFile> {
        let inode = self.lock().disk_state.directory.get(name).copied();
        Ok(MemoryFile {
            disk: self.clone(),
            inode: inode.ok_or(io::ErrorKind::NotFound)?,
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.apply_directory_change(
            from,
            DirectoryChange::Rename(from.to_owned(), to.to_owned()),
        )
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.apply_directory_change(name, DirectoryChange::Remove(name.to_owned()))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.record_state();
        state.disk_state.durable_directory = state.disk_state.directory.clone();
        state.disk_state.unsynced_dir_changes.clear();
        Ok(())
    }
}

impl MemoryDisk {
    fn apply_directory_change(&self, name: &str, change: DirectoryChange) -> io::Result<()> {
        let mut state = self.lock();
        state.record_state();
        if !state.disk_state.directory.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        change.apply(&mut state.disk_state.directory);
        state.disk_state.unsynced_dir_changes.push(change);
        Ok(())
    }
}

impl DiskFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(u64::try_from(
            self.disk.lock().disk_state.inodes[self.inode]
                .cached_bytes
                .len(),
        )
        .unwrap())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let cached_bytes = Arc::clone(&self.disk.lock().disk_state.inodes[self.inode].cached_bytes);
        let available_bytes = cached_bytes
            .get(usize::try_from(offset).unwrap()..)
            .unwrap_or_default();
        let len = available_bytes.len().min(bytes.len());
        bytes[..len].copy_from_slice(&available_bytes[..len]);
        Ok(len)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut state = self.disk.lock();
        state.record_state();
        let offset = usize::try_from(offset).unwrap();
        let mut len = state
            .faults
            .write_bytes_max
            .map_or(bytes.len(), |max| max.min(bytes.len()));
        if let Some(free_bytes) = &mut state.faults.free_bytes {
            if *free_bytes == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            len = len.min(*free_bytes);
            *free_bytes -= len;
        }
        let is_full = state.faults.is_full;
        let inode = &mut state.disk_state.inodes[self.inode];
        if is_full && offset + len > inode.cached_bytes.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let bytes = &bytes[..len];
        overwrite(&mut inode.cached_bytes, offset, bytes);
        inode.unsynced_writes.push(Write {
            offset,
            bytes: Arc::new(bytes.to_vec()),
        });
        Ok(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.record_state();
        let is_temporary = state.is_temporary(self.inode);
        state.sync_count += u64::from(!is_temporary);
        let faults = state.faults;
        let sync_number = (!is_temporary).then_some(state.sync_count);
        let inode = &mut state.disk_state.inodes[self.inode];
        if sync_number.is_some() && sync_number == faults.lying_sync {
            return Ok(());
        }
        if (sync_number.is_some() && sync_number == faults.failing_sync)
            || (is_temporary && faults.fails_temporary_syncs)
        {
            inode.unsynced_writes.clear();
            return Err(io::Error::other("planned"));
        }
        for write in std::mem::take(&mut inode.unsynced_writes) {
            overwrite(&mut inode.durable_bytes, write.offset, &write.bytes);
        }
        Ok(())
    }
}

fn overwrite(file: &mut Bytes, offset: usize, bytes: &[u8]) {
    let file = Arc::make_mut(file);
    let end = offset + bytes.len();
    if file.len() < end {
        file.resize(end, 0);
    }
    file[offset..end].copy_from_slice(bytes);
}

impl DiskState {
    /// The state after a power cut that loses everything unsynced.
    pub fn after_power_cut(&self) -> Self {
        let no_writes: Vec<_> = self
            .unsynced_writes()
            .into_iter()
            .map(|(inode, _)| (inode, Vec::new()))
            .collect();
        self.build_image(&self.durable_directory, &no_writes)
    }

    /// Calls `visit` with the states that a power cut may leave. Writes are torn only in the
    /// patterns that `torn_variants` lists.
    pub fn for_each_crash_image(&self, visit: &mut impl FnMut(Self)) {
        let unsynced_writes = self.unsynced_writes();
        let mut directory = self.durable_directory.clone();
        for surviving_change_count in 0..=self.unsynced_dir_changes.len() {
            if let Some(last_change_index) = surviving_change_count.checked_sub(1) {
                self.unsynced_dir_changes[last_change_index].apply(&mut directory);
            }
            let name_of = |inode| {
                directory
                    .iter()
                    .find(|(_, entry_inode)| **entry_inode == inode)
                    .map(|(name, _)| name.as_str())
            };
            let variants = unsynced_writes
                .iter()
                .map(|(inode, write)| match name_of(*inode) {
                    // The file has no name, so its content does not matter.
                    None => vec![Vec::new()],
                    // Recovery deletes temporary files without reading them, so two variants
                    // suffice: the write is lost, or it survives completely.
                    Some(name) if name.ends_with(".new") => vec![Vec::new(), vec![write.clone()]],
                    Some(_) => self.torn_variants(*inode, write),
                });
            let variants: Vec<_> = variants.collect();
            let named_file_write_count = unsynced_writes
                .iter()
                .filter(|(inode, _)| name_of(*inode).is_some())
                .count();
            assert!(
                named_file_write_count <= UNSYNCED_WRITES_MAX,
                "{named_file_write_count} outstanding writes"
            );
            for_each_combination(&variants, &mut Vec::new(), &mut |choice: &[Vec<
                Write,
            >]| {
                let inodes = unsynced_writes.iter().map(|(inode, _)| *inode);
                let surviving_writes: Vec<_> = inodes.zip(choice.iter().cloned()).collect();
                visit(self.build_image(&directory, &surviving_writes));
            });
        }
    }

    fn unsynced_writes(&self) -> Vec<(usize, Write)> {
        let inodes = self.inodes.iter().enumerate();
        inodes
            .flat_map(|(inode_number, inode)| {
                inode
                    .unsynced_writes
                    .iter()
                    .map(move |write| (inode_number, write.clone()))
            })
            .collect()
    }

    /// Lists the sets of sectors of `write` that may survive a power cut: none, all, any prefix,
    /// any suffix, or all but one. Sectors that the write does not change are ignored.
    fn torn_variants(&self, inode: usize, write: &Write) -> Vec<Vec<Write>> {
        let durable_bytes = &self.inodes[inode].durable_bytes;
        let mut sectors = Vec::new();
        let mut sector_start = write.offset;
        let end = write.offset + write.bytes.len();
        while sector_start < end {
            let sector_end = ((sector_start / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
            let bytes = &write.bytes[sector_start - write.offset..sector_end - write.offset];
            if durable_bytes.get(sector_start..sector_end) != Some(bytes) {
                sectors.push(Write {
                    offset: sector_start,
                    bytes: Arc::new(bytes.to_vec()),
                });
            }
            sector_start = sector_end;
        }
        let sector_count = sectors.len();
        let mut masks = BTreeSet::new();
        for boundary in 0..=sector_count {
            masks.insert(
                (0..sector_count)
                    .map(|sector| sector < boundary)
                    .collect::<Vec<_>>(),
            );
            masks.insert((0..sector_count).map(|sector| sector >= boundary).collect());
            masks.insert((0..sector_count).map(|sector| sector != boundary).collect());
        }
        let select_sectors = |mask: Vec<bool>| {
            sectors
                .iter()
                .zip(mask)
                .filter(|(_, survives)| *survives)
                .map(|(sector, _)| sector.clone())
                .collect()
        };
        masks.into_iter().map(select_sectors).collect()
    }

    /// Builds a fully synced state with these file names, from the durable bytes plus
    /// `surviving_writes`.
    fn build_image(
        &self,
        directory: &BTreeMap<String, usize>,
        surviving_writes: &[(usize, Vec<Write>)],
    ) -> Self {
        let mut inodes = Vec::with_capacity(directory.len());
        let mut image_directory = BTreeMap::new();
        for (name, inode) in directory {
            let mut durable_bytes = Arc::clone(&self.inodes[*inode].durable_bytes);
            for (_, writes) in surviving_writes
                .iter()
                .filter(|(written_inode, _)| written_inode == inode)
            {
                writes
                    .iter()
                    .for_each(|write| overwrite(&mut durable_bytes, write.offset, &write.bytes));
            }
            image_directory.insert(name.clone(), inodes.len());
            inodes.push(Inode {
                cached_bytes: Arc::clone(&durable_bytes),
                durable_bytes,
                unsynced_writes: Vec::new(),
            });
        }
        Self {
            inodes,
            directory: image_directory.clone(),
            durable_directory: image_directory,
            unsynced_dir_changes: Vec::new(),
        }
    }
}

fn for_each_combination<T: Clone>(
    variants: &[Vec<T>],
    chosen: &mut Vec<T>,
    visit: &mut impl FnMut(&[T]),
) {
    let Some((first, rest)) = variants.split_first() else {
        return visit(chosen);
    };
    for variant in first {
        chosen.push(variant.clone());
        for_each_combination(rest, chosen, visit);
        chosen.pop();
    }
}
