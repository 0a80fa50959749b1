//! The index on fjall. Our own thread writes its tables (`compactor`).
//!
//! Every open discards fjall's own journal. Its records are already in tables or in our journal after the checkpoint,
//! and in a test a flipped bit in it lost records silently. Only the tables count, and they detect every flip. Without
//! a journal fjall restarts its sequence at 0, which would hide its own tables, so the sequence is raised above the
//! highest one in them (ADR 5). That uses two undocumented fields of fjall, so its version is pinned.
//!
//! A keyspace's list of tables is trusted only if its checksum matches. fjall writes that checksum but never checks it.
//! If a list or keyspace is missing, fjall creates an empty one and deletes the tables that no list names.

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fjall::{AbstractTree, Database, Keyspace};
use lsm_tree::compaction::Factory;
use lsm_tree::{InternalValue, Memtable, SeqNo, Tree, ValueType};
use parking_lot::{Condvar, Mutex};
use ringfort_base::cgroup;

use super::settings;
use crate::cache_size;
use crate::index::bulk::BulkReader;
use crate::index::compactor::Compactor;
use crate::index::guard::Guard;
use crate::index::levels::Levels;
use crate::index::table_check::TableCheck;
use crate::index::{Change, FrozenScan, Index, IndexError, Visit, voice};
use crate::journal::writer::RecordBytes;
use ringfort_base::time;

/// fjall's memtable: a larger one means fewer compactions, and more memory while writes go on.
const INDEX_MEMTABLE_BYTES: u64 = 16 * 1024 * 1024;

pub(super) const KEYSPACE: &str = "objects";
/// The directory of that keyspace. fjall gives the first keyspace number 1.
pub const KEYSPACE_DIR: &str = "keyspaces/1";
/// Names the list of a keyspace's tables.
pub const CURRENT: &str = "current";
/// The names of keyspaces, and their settings.
pub(super) const NAMES_DIR: &str = "keyspaces/0";

/// A smaller object is copied, or a cache that holds it would keep its whole block in memory.
const SHARED_BYTES_MIN: usize = 32 * 1024;
/// The polling interval for flushes, because fjall offers no notification.
const SETTLE_POLL: Duration = Duration::from_millis(2);
/// Writes wait once this many memtables are unflushed, or this many runs are unmerged. These are fjall's own limits.
const SEALED_MAX: usize = 4;
pub(super) const UNORDERED_MAX: usize = 20;

pub struct FjallIndex {
    /// First, so that its thread ends before the database unlocks the directory.
    compactor: Compactor,
    database: Database,
    objects: Keyspace,
    bulk: OnceLock<BulkReader>,
    /// The garbage that the active memtable causes.
    unsealed_garbage_bytes: AtomicU64,
    /// Used only for timed waits.
    pause: (Mutex<()>, Condvar),
}

impl FjallIndex {
    /// Creates an empty index in a directory that must not exist. A failure may leave files that block the next
    /// attempt.
    pub fn create(dir: &Path) -> Result<Self, IndexError> {
        Self::create_with_cache(dir, settings::cache_bytes(cgroup::memory_total()))
    }

    pub(crate) fn create_with_cache(dir: &Path, cache_bytes: u64) -> Result<Self, IndexError> {
        if dir.exists() {
            return Err(IndexError::Io { detail: format!("{} is there already", dir.display()) });
        }
        let made = Self::start(dir, cache_bytes)?;
        let keyspaces = std::fs::File::open(dir.join("keyspaces"));
        keyspaces.and_then(|keyspaces| keyspaces.sync_all()).map_err(|error| from_io(&error))?;
        Ok(made)
    }

    /// A missing index is `Corrupt`. An error changes no stored value.
    pub fn open(dir: &Path) -> Result<Self, IndexError> {
        Self::open_with_cache(dir, settings::cache_bytes(cgroup::memory_total()))
    }

    pub(crate) fn open_with_cache(dir: &Path, cache_bytes: u64) -> Result<Self, IndexError> {
        check_list(&dir.join(NAMES_DIR))?;
        check_list(&dir.join(KEYSPACE_DIR))?;
        let start =
            || discard_journal(dir).map_err(|error| from_io(&error)).and_then(|()| Self::start(dir, cache_bytes));
        let index = start()?;
        if settings::are_wanted(&index.objects.config) {
            settings::remove_leftover(dir);
            return Ok(index);
        }
        drop(index);
        if let Err(error) = settings::replace(dir) {
            tracing::warn!(%error, "the index keeps the settings of an older release until the next start");
        }
        start()
    }

    fn start(dir: &Path, cache_bytes: u64) -> Result<Self, IndexError> {
        voice::listen();
        let guard = Arc::new(Guard::new(dir));
        let filter: Arc<dyn Factory> = guard.clone();
        let database = Database::builder(dir)
            .cache_size(cache_size::scaled(cache_bytes))
            .worker_threads_unchecked(0)
            .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&filter))))
            .manual_journal_persist(true)
            .open()
            .map_err(from_fjall)?;
        let objects = database.keyspace(KEYSPACE, settings::wanted).map_err(from_fjall)?;
        let next = objects.tree.get_highest_seqno().map_or(0, |highest| highest + 1);
        database.supervisor.seqno.fetch_max(next);
        database.supervisor.snapshot_tracker.set(database.supervisor.seqno.get());
        let compactor = Compactor::spawn(Levels::new(objects.tree.clone(), guard)).map_err(|error| from_io(&error))?;
        Ok(Self {
            compactor,
            database,
            objects,
            bulk: OnceLock::new(),
            unsealed_garbage_bytes: AtomicU64::new(0),
            pause: (Mutex::new(()), Condvar::new()),
        })
    }

    /// A check for each table that may hold keys in `from..to`.
    pub(crate) fn table_checks(&self, from: &[u8], to: &[u8]) -> Vec<TableCheck> {
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        let version = self.objects.tree.current_version();
        let tables = version.iter_tables().filter(|table| table.metadata.key_range.overlaps_with_bounds(&bounds));
        tables.map(TableCheck::new).collect()
    }

    /// Returns whether the memtable is full.
    fn insert(&self, key: &[u8], object: Option<RecordBytes>) -> bool {
        let supervisor = &self.database.supervisor;
        let number = supervisor.seqno.next();
        let (_, memtable_bytes) = match object {
            Some(object) => self.objects.tree.insert(key, object, number),
            None => {
                self.add_garbage(key.len() as u64);
                self.objects.tree.remove(key, number)
            }
        };
        supervisor.snapshot_tracker.publish(number);
        memtable_bytes >= cache_size::scaled(INDEX_MEMTABLE_BYTES)
    }

    /// Applies backpressure when flushes or compactions fall behind. fjall's own inserts do this too, but they also
    /// write each change to its journal, which is never read.
    fn await_tables(&self) -> Result<(), IndexError> {
        loop {
            self.compactor.check()?;
            let tree = &self.objects.tree;
            if tree.sealed_memtable_count() < SEALED_MAX && tree.l0_run_count() < UNORDERED_MAX {
                return Ok(());
            }
            self.pause.1.wait_for(&mut self.pause.0.lock(), SETTLE_POLL);
        }
    }

    /// The tree drops a sealed memtable once its tables are in the synced list, which shows that it is durable. The
    /// highest sequence in the tables does not, because a compaction drops removals, even the newest.
    fn poll_for_flush(&self, poll: Duration, deadline: Instant) -> Result<(), IndexError> {
        while self.objects.tree.sealed_memtable_count() > 0 {
            self.compactor.check()?;
            let left = deadline.saturating_duration_since(time::mono());
            if left.is_zero() {
                return Err(IndexError::Stalled);
            }
            self.pause.1.wait_for(&mut self.pause.0.lock(), left.min(poll));
        }
        Ok(())
    }
}

/// Fails with `Corrupt` if a keyspace's list of tables is missing or damaged.
///
/// ```text
/// current = list number u64 · XXH3-128 of the file v<list number> · 0      all little-endian
/// ```
pub(super) fn check_list(keyspace: &Path) -> Result<(), IndexError> {
    let corrupt = |what: &str| IndexError::Corrupt { detail: format!("{}: {what}", keyspace.display()) };
    let read = |name: &str| {
        std::fs::read(keyspace.join(name)).map_err(|error| match from_io(&error) {
            IndexError::Corrupt { detail } => corrupt(&format!("its list of tables is missing: {detail}")),
            other @ (IndexError::Full { .. } | IndexError::Io { .. } | IndexError::Stalled) => other,
        })
    };
    let current = read(CURRENT)?;
    let number = current.get(..8).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
    let checksum = current.get(8..24).and_then(|bytes| bytes.try_into().ok()).map(u128::from_le_bytes);
    let (Some(number), Some(checksum), Some([0])) = (number, checksum, current.get(24..)) else {
        return Err(corrupt("the number of its list of tables is damaged"));
    };
    // A damaged list changes about half the bits of its hash. A difference of one bit means that only the checksum is
    // damaged.
    if (xxhash_rust::xxh3::xxh3_128(&read(&format!("v{number}"))?) ^ checksum).count_ones() > 1 {
        return Err(corrupt("its list of tables is damaged"));
    }
    Ok(())
}

fn discard_journal(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            std::fs::remove_file(path)?;
        }
    }
    std::fs::File::open(dir)?.sync_all()
}

impl Index for FjallIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.objects.get(key).map_err(from_fjall)?.map(|object| object.to_vec()))
    }

    fn get_shared(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        let found = self.objects.get(key).map_err(from_fjall)?;
        Ok(found.map(|object| if object.len() >= SHARED_BYTES_MIN { object.into() } else { RecordBytes::new(&object) }))
    }

    fn get_bulk(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        let found = self.bulk.get_or_init(BulkReader::new).get(&self.objects.tree, key);
        Ok(found.map_err(|error| from_fjall(error.into()))?.map(Into::into))
    }

    fn apply(&self, changes: &[Change<'_>]) -> Result<(), IndexError> {
        self.await_tables()?;
        for change in changes {
            if self.insert(change.key, change.object.map(RecordBytes::new)) {
                self.seal();
                self.await_tables()?;
            }
        }
        Ok(())
    }

    fn apply_shared(&self, changes: &[(&[u8], Option<RecordBytes>)]) -> Result<(), IndexError> {
        self.await_tables()?;
        for (key, object) in changes {
            self.insert(key, object.clone());
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), IndexError> {
        for guard in self.objects.range::<&[u8], _>((Bound::Included(from), Bound::Excluded(to))) {
            let (key, object) = guard.into_inner().map_err(from_fjall)?;
            if visit(&key, &object).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), IndexError> {
        for guard in self.objects.range::<&[u8], _>((Bound::Included(from), Bound::Excluded(to))).rev() {
            let (key, object) = guard.into_inner().map_err(from_fjall)?;
            if visit(&key, &object).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Pins a single version of the tree. A snapshot of fjall would also keep every later memtable in memory.
    fn freeze(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> FrozenScan {
        let version = self.objects.tree.get_version_history_lock().latest_version();
        let next = self.database.supervisor.seqno.get();

        let on_top = Arc::new(Memtable::new(0));
        for (key, object) in pending {
            on_top.insert(match object {
                Some(object) => InternalValue::from_components(key, object, next, ValueType::Value),
                None => InternalValue::new_tombstone(key, next),
            });
        }

        Box::new(move |from, to, visit| {
            let on_top = Some((Arc::clone(&on_top), SeqNo::MAX));
            for entry in Tree::create_internal_range(version.clone(), &(from..to), next, on_top) {
                let entry = entry.map_err(|error| from_lsm(&error))?;
                if visit(&entry.key.user_key, &entry.value).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn is_full(&self) -> bool {
        self.objects.tree.active_memtable().size() >= cache_size::scaled(INDEX_MEMTABLE_BYTES)
    }

    fn seal(&self) {
        if self.objects.tree.rotate_memtable().is_some() {
            let sealed = self.unsealed_garbage_bytes.swap(0, Ordering::Relaxed);
            self.compactor.garbage_bytes().fetch_add(sealed, Ordering::AcqRel);
            self.compactor.wake();
        }
    }

    fn last_change(&self) -> Option<u64> {
        self.objects.tree.get_highest_seqno()
    }

    fn add_garbage(&self, bytes: u64) {
        self.unsealed_garbage_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn garbage_bytes(&self) -> u64 {
        self.compactor.garbage_bytes().load(Ordering::Acquire) + self.unsealed_garbage_bytes.load(Ordering::Relaxed)
    }

    fn restore_garbage(&self, bytes: u64) {
        self.compactor.garbage_bytes().store(bytes, Ordering::Release);
        self.compactor.wake();
    }

    fn wait_for_flush(&self, deadline: Instant) -> Result<(), IndexError> {
        self.poll_for_flush(SETTLE_POLL, deadline)
    }

    fn set_short_of_space(&self, is_short: bool) {
        self.compactor.set_short_of_space(is_short);
    }

    fn bytes(&self) -> u64 {
        // Without fjall's journal, whose file is made 64 MiB long and is thrown away.
        self.objects.disk_space()
    }

    fn files(&self) -> Vec<PathBuf> {
        let version = self.objects.tree.current_version();
        let keyspace = &self.objects.tree.tree_config().path;
        let mut files = vec![keyspace.join(CURRENT), keyspace.join(format!("v{}", version.id()))];
        files.extend(version.iter_tables().map(|table| table.path.to_path_buf()));
        files
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a foreign enum that may grow")]
fn from_fjall(error: fjall::Error) -> IndexError {
    match error {
        fjall::Error::Storage(error) => from_lsm(&error),
        fjall::Error::Io(error) => from_io(&error),
        fjall::Error::Decompress(_)
        | fjall::Error::InvalidTrailer
        | fjall::Error::InvalidTag(_)
        | fjall::Error::InvalidVersion(_)
        | fjall::Error::JournalRecovery(_)
        | fjall::Error::Unrecoverable => IndexError::Corrupt { detail: error.to_string() },
        // `Poisoned` has no cause. fjall only logged it.
        fjall::Error::Poisoned => IndexError::Io { detail: poisoned(error.to_string()) },
        other => IndexError::Io { detail: other.to_string() },
    }
}

fn poisoned(text: String) -> String {
    match voice::first_error() {
        Some(first) => format!("{text}, since it met this: {first}"),
        None => text,
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a foreign enum that may grow")]
pub(super) fn from_lsm(error: &lsm_tree::Error) -> IndexError {
    match error {
        lsm_tree::Error::Io(error) => from_io(error),
        // All other errors mean damaged data.
        other => IndexError::Corrupt { detail: other.to_string() },
    }
}

pub(crate) fn from_io(error: &io::Error) -> IndexError {
    let detail = error.to_string();
    let kind = error.kind();
    if [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&kind) {
        IndexError::Full { detail }
    } else if [io::ErrorKind::NotFound, io::ErrorKind::UnexpectedEof].contains(&kind) {
        // A missing or truncated file counts as damage.
        IndexError::Corrupt { detail }
    } else {
        IndexError::Io { detail }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::time::Duration;

    use fjall::AbstractTree;

    use super::{FjallIndex, INDEX_MEMTABLE_BYTES};
    use crate::index::{Change, Index};
    use ringfort_base::time;

    fn all(index: &FjallIndex) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut found = Vec::new();
        index
            .scan(&[], &[255; 9], &mut |key, object| {
                found.push((key.to_vec(), object.to_vec()));
                ControlFlow::Continue(())
            })
            .unwrap();
        found
    }

    /// fjall's own rotation lets the memtable grow for as long as its worker is busy, and can stall.
    #[test]
    fn a_memtable_stays_within_its_limit_however_busy_the_worker_is() {
        const WRITES: u32 = 400_000;
        let parent = tempfile::tempdir().unwrap();
        let index = FjallIndex::create(&parent.path().join("db")).unwrap();
        let mut largest = 0;
        for n in 0..WRITES {
            // Unordered keys give the compactions work.
            let key = format!("{:032}", u64::from(n) * 7_919_101 % 1_000_003);
            index.apply(&[Change { key: key.as_bytes(), object: Some(&[7; 100]) }]).unwrap();
            largest = largest.max(index.objects.tree.active_memtable().size());
        }
        assert!(largest < INDEX_MEMTABLE_BYTES + 1024, "{largest}");
    }

    #[test]
    fn bulk_reads_find_the_newest_table_and_leave_the_main_cache_alone() {
        let parent = tempfile::tempdir().unwrap();
        let index = FjallIndex::create(&parent.path().join("db")).unwrap();
        assert!(index.objects.tree.tree_config().descriptor_table.is_some());
        for object in [Some(vec![1; 70_000]), Some(vec![2; 70_000]), None] {
            index.apply(&[Change { key: b"k", object: object.as_deref() }]).unwrap();
            assert!(index.get_bulk(b"k").unwrap().is_none());
            index.settle(time::mono() + Duration::from_secs(60)).unwrap();
            assert!(index.get_bulk(b"k").unwrap().as_deref() == object.as_deref());
            assert!(object.is_none() || index.objects.tree.tree_config().cache.size() < 70_000);
        }
    }

    #[test]
    fn a_frozen_scan_outlasts_later_writes_and_compactions() {
        let parent = tempfile::tempdir().unwrap();
        let index = FjallIndex::create(&parent.path().join("db")).unwrap();
        let put = |keys: &[u8], value: u8| {
            keys.chunks(1).for_each(|key| index.apply(&[Change { key, object: Some(&[value]) }]).unwrap());
        };
        let settle = || index.settle(time::mono() + Duration::from_secs(60)).unwrap();
        put(b"abcd", b'1');
        settle();
        put(b"b", b'2');
        let frozen = index.freeze(vec![(b"c".into(), Some(b"3".to_vec().into())), (b"d".into(), None)]);

        for _ in 0..10 {
            put(b"abcde", b'9');
            settle();
        }

        let mut found = Vec::new();
        let scanned = frozen(b"a", b"z", &mut |key, object| {
            found.extend([key, object].concat());
            ControlFlow::Continue(())
        });
        scanned.unwrap();
        assert_eq!(found, b"a1b2c3");
    }

    #[test]
    fn a_settled_index_keeps_no_memtable_in_memory() {
        let parent = tempfile::tempdir().unwrap();
        let index = FjallIndex::create(&parent.path().join("db")).unwrap();
        index.apply(&[Change { key: b"a", object: Some(b"1") }]).unwrap();
        let memtable = std::sync::Arc::downgrade(&index.objects.tree.active_memtable());
        let deadline = time::mono() + Duration::from_secs(10);
        index.settle(deadline).unwrap();
        // The compactor holds it a moment longer.
        while memtable.strong_count() > 0 {
            assert!(time::mono() < deadline, "the memtable is still held");
            std::thread::yield_now();
        }
        assert_eq!(all(&index), [(b"a".to_vec(), b"1".to_vec())]);
    }

    /// Measured without the check: the 103rd random flip here hid keys, and the index opened as if nothing were wrong.
    #[test]
    fn a_list_of_tables_with_any_bit_flipped_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("db");
        let index = FjallIndex::create(&dir).unwrap();
        index.apply(&[Change { key: b"a", object: Some(b"1") }]).unwrap();
        index.settle(time::mono() + Duration::from_secs(10)).unwrap();
        drop(index);
        let keyspace = dir.join(super::KEYSPACE_DIR);
        let refused_when_flipped = |name: &str, byte: usize, bit: u8| {
            let whole = std::fs::read(keyspace.join(name)).unwrap();
            let mut flipped = whole.clone();
            *flipped.get_mut(byte).unwrap() ^= 1 << bit;
            std::fs::write(keyspace.join(name), &flipped).unwrap();
            let refused = super::check_list(&keyspace).is_err();
            std::fs::write(keyspace.join(name), whole).unwrap();
            refused
        };
        let current = std::fs::read(keyspace.join("current")).unwrap();
        let list = format!("v{}", u64::from_le_bytes(*current.first_chunk().unwrap()));
        for byte in 0..std::fs::read(keyspace.join(&list)).unwrap().len() {
            assert!((0..8).all(|bit| refused_when_flipped(&list, byte, bit)), "{list} byte {byte}");
        }
        for byte in 0..current.len() {
            // Bytes 8 to 23 are the checksum. One flipped bit there does not mean that the list is damaged.
            let checksum = (8..24).contains(&byte);
            assert!((0..8).all(|bit| refused_when_flipped("current", byte, bit) != checksum), "current byte {byte}");
        }
        super::check_list(&keyspace).unwrap();
    }

    #[test]
    fn a_removal_that_a_compaction_drops_at_once_is_settled_all_the_same() {
        let parent = tempfile::tempdir().unwrap();
        let index = FjallIndex::create(&parent.path().join("db")).unwrap();
        // Every fourth table triggers a compaction, which ends long before the next poll.
        for _ in 0..5 {
            index.apply(&[Change { key: b"a", object: Some(b"1") }, Change { key: b"a", object: None }]).unwrap();
            index.seal();
            index.poll_for_flush(Duration::from_millis(100), time::mono() + Duration::from_secs(10)).unwrap();
        }
    }

    #[test]
    fn an_engine_that_can_write_no_more_tables_is_noticed_at_once_and_says_why() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("db");
        let index = FjallIndex::create(&dir).unwrap();
        std::fs::remove_dir_all(dir.join(super::KEYSPACE_DIR).join("tables")).unwrap();
        index.apply(&[Change { key: b"a", object: Some(b"1") }]).unwrap();
        let error = index.settle(time::mono() + Duration::from_secs(10)).unwrap_err().to_string();
        assert!(error.contains("No such file"), "{error}");
    }

    #[test]
    fn an_empty_index_takes_next_to_no_room() {
        let parent = tempfile::tempdir().unwrap();
        let index = FjallIndex::create(&parent.path().join("db")).unwrap();
        assert!(index.bytes() < 64 * 1024, "{}", index.bytes());
    }

    #[test]
    fn what_is_settled_survives_the_loss_of_fjalls_journal_and_later_writes_win() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("db");
        drop(FjallIndex::create(&dir).unwrap());
        let put = |index: &FjallIndex, key: &[u8], object: &[u8]| {
            index.apply(&[Change { key, object: Some(object) }]).unwrap();
        };
        for round in 0..4_u8 {
            let index = FjallIndex::open(&dir).unwrap();
            let before = all(&index);
            assert_eq!(before.len(), if round == 0 { 0 } else { 2 }, "round {round}: {before:?}");
            assert_eq!(index.get(b"a").unwrap(), (round > 0).then(|| vec![round - 1]));
            put(&index, b"a", &[round]);
            put(&index, b"b", &[round]);
            assert_eq!(index.get(b"a").unwrap(), Some(vec![round]));
            index.settle(time::mono() + Duration::from_secs(10)).unwrap();
            put(&index, b"lost", b"never settled");
        }
    }
}
