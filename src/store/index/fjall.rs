//! The storage index: a sorted map from keys to objects, built on the LSM tree library fjall (the
//! *engine*). Ringfort's own thread (module `compactor`) runs the flushes and *merges*
//! (compactions). Reads and inserts use the module `view`, which avoids the engine's lock.
//!
//! fjall's own journal is discarded whenever the index is opened. Every change is either in a
//! checksummed table, or is replayed from Ringfort's journal. fjall's journal is not trusted
//! because, in a test, one flipped bit in it silently lost records.
//!
//! Without its journal, fjall restarts its sequence numbers at zero. So this module numbers the
//! changes itself, starting above the highest number in the tables (ADR 5). This design relies on
//! undocumented parts of fjall, so fjall's version is pinned.
//!
//! Each keyspace (one tree of a fjall database) lists its tables in a manifest. This module checks
//! the manifests before fjall opens them. Without this check, fjall would replace a missing
//! manifest or keyspace with an empty one, and then delete all tables as unlisted.

use std::collections::BTreeSet;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fjall::{AbstractTree, Database, Keyspace};
use lsm_tree::compaction::Factory;
use lsm_tree::{InternalValue, Memtable, SequenceNumberCounter, TableId, ValueType};
use parking_lot::{Condvar, Mutex, MutexGuard};
use ringfort_base::cgroup;

use super::settings;
use crate::cache_size;
use crate::data_dir::sync_dir;
use crate::index::bulk::LargeObjectReader;
use crate::index::compactor::Compactor;
use crate::index::guard::CompactionGuard;
use crate::index::levels::{Levels, total_file_bytes};
use crate::index::manifest::{self, Manifest};
use crate::index::position::IndexPosition;
use crate::index::runs::RunsFile;
use crate::index::salvage::{self, LostRange, Replacements, Salvage};
use crate::index::snapshot::TreeSnapshot;
use crate::index::table_check::TableCheck;
use crate::index::view::ViewPublisher;
use crate::index::{
    END_OF_KEYS, Index, IndexChange, IndexError, ScanVisitor, SnapshotScan, directory, voice,
};
use crate::journal::writer::RecordBytes;
use ringfort_base::time;
use ringfort_proto::kv::increment::{Position, Runs};

/// The size at which a memtable is sealed (closed to writes, and queued for a flush). A larger size
/// causes fewer merges, but uses more memory under a write load.
const INDEX_MEMTABLE_BYTES: u64 = 16 * 1024 * 1024;

pub(super) const KEYSPACE: &str = "objects";
/// The directory of `KEYSPACE`. fjall gives the first keyspace number 1.
pub const KEYSPACE_DIR: &str = "keyspaces/1";
/// The file that names a keyspace's current manifest (its list of tables).
pub const CURRENT_FILE: &str = "current";
/// The directory in which fjall stores the names and settings of its keyspaces.
pub(super) const KEYSPACE_NAMES_DIR: &str = "keyspaces/0";
/// Without this file, fjall treats the directory as a new database.
pub(super) const VERSION_FILE: &str = "version";

/// The smallest object that is returned without a copy. Smaller objects are copied out of their
/// block, so that caching such an object does not keep the whole block in memory.
const ZERO_COPY_BYTES_MIN: usize = 32 * 1024;
/// The polling interval for flushes, because fjall offers no notification.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Writes wait once this many memtables are unflushed. This is fjall's own limit.
const SEALED_MEMTABLES_MAX: usize = 4;
/// Writes wait once level 0 has this many sorted runs of tables. This is fjall's own limit.
pub(super) const LEVEL_0_RUNS_MAX: usize = 20;
/// The limit on level 0 runs while merges wait for a salvage (the replacement of a damaged table).
/// It must stay below 256, because the manifest stores the number of runs in one byte.
const LEVEL_0_RUNS_MAX_WHILE_DAMAGED: usize = 200;

pub struct FjallIndex {
    /// Declared first so that it is dropped first. The compactor's thread must end before the
    /// database unlocks the directory.
    compactor: Compactor,
    /// Holds the directory's lock. `None` only while the database is being reopened.
    database: Mutex<Option<(Database, Keyspace)>>,
    views: Arc<ViewPublisher>,
    compaction_guard: Arc<CompactionGuard>,
    /// Assigns a sequence number to each change.
    seqno_counter: SequenceNumberCounter,
    /// Prevents a restart from reusing sequence numbers that a backup has seen. A *run* here is the
    /// time from opening the index to closing it, not a sorted run of tables.
    runs_file: RunsFile,
    dir: PathBuf,
    cache_bytes: u64,
    bulk_reader: OnceLock<LargeObjectReader>,
    /// Whether the code that uses this index will salvage damaged tables. If false, writes fail
    /// once a merge has read a damaged table.
    is_salvage_expected: AtomicBool,
    /// The bytes of values that the changes in the active memtable have made obsolete.
    unsealed_garbage_bytes: AtomicU64,
    /// Used only to sleep between polls. Nothing notifies the condition variable.
    poll_timer: (Mutex<()>, Condvar),
}

/// New tables that will replace damaged tables. They are on disk, but not yet in the manifest. No
/// merge runs while this value exists.
pub(crate) struct PreparedSalvage<'a> {
    damaged_ids: BTreeSet<TableId>,
    replacements: Replacements,
    _merge_lock: MutexGuard<'a, ()>,
}

impl PreparedSalvage<'_> {
    pub(crate) fn lost_ranges(&self) -> &[LostRange] {
        &self.replacements.lost_ranges
    }

    pub(crate) fn damaged_table_count(&self) -> usize {
        self.damaged_ids.len()
    }
}

impl FjallIndex {
    /// Creates an empty index in a directory that must not exist. A failure may leave files that
    /// block the next attempt.
    pub fn create(dir: &Path) -> Result<Self, IndexError> {
        Self::create_with_cache(dir, settings::cache_bytes(cgroup::usable_memory_bytes()))
    }

    pub fn create_with_cache(dir: &Path, cache_bytes: u64) -> Result<Self, IndexError> {
        if dir.exists() {
            return Err(IndexError::Io {
                detail: format!("{} is there already", dir.display()),
            });
        }

        let index = Self::start(dir, cache_bytes)?;
        sync_dir(&dir.join("keyspaces")).map_err(|error| from_io(&error))?;
        Ok(index)
    }

    /// Opens an existing index, and fails with `Corrupt` if it is missing. A failed open leaves the
    /// stored values unchanged.
    pub fn open(dir: &Path) -> Result<Self, IndexError> {
        Self::open_with_cache(dir, settings::cache_bytes(cgroup::usable_memory_bytes()))
    }

    pub(crate) fn open_with_cache(dir: &Path, cache_bytes: u64) -> Result<Self, IndexError> {
        let prepare_and_start =
            || prepare_to_open(dir).and_then(|()| Self::start(dir, cache_bytes));

        let index = prepare_and_start()?;
        if index
            .database
            .lock()
            .as_ref()
            .is_some_and(|(_, keyspace)| super::migrate::has_current_settings(&keyspace.config))
        {
            settings::remove_template(dir);
            return Ok(index);
        }

        drop(index);
        if let Err(error) = super::migrate::replace_settings(dir) {
            tracing::warn!(%error, "the index keeps the settings of an older release until the next start");
        }
        prepare_and_start()
    }

    fn start(dir: &Path, cache_bytes: u64) -> Result<Self, IndexError> {
        voice::install_logger();
        let compaction_guard = Arc::new(CompactionGuard::new(dir));
        let (database, keyspace) = open_database(dir, cache_bytes, &compaction_guard)?;

        let views = Arc::new(ViewPublisher::new(&keyspace.tree));
        let runs_file = RunsFile::open(dir).map_err(|error| from_io(&error))?;
        let first_seqno = runs_file
            .runs()
            .first_seqno(views.current().highest_seqno());
        let index = Self {
            compactor: Compactor::default(),
            database: Mutex::new(Some((database, keyspace))),
            seqno_counter: SequenceNumberCounter::new(first_seqno),
            runs_file,
            views,
            compaction_guard,
            dir: dir.to_owned(),
            cache_bytes,
            bulk_reader: OnceLock::new(),
            is_salvage_expected: AtomicBool::new(false),
            unsealed_garbage_bytes: AtomicU64::new(0),
            poll_timer: (Mutex::new(()), Condvar::new()),
        };
        index.start_compactor()?;
        Ok(index)
    }

    fn start_compactor(&self) -> Result<(), IndexError> {
        let levels = Levels::new(Arc::clone(&self.views), Arc::clone(&self.compaction_guard));
        self.compactor
            .start(levels)
            .map_err(|error| from_io(&error))
    }

    /// Returns a `TableCheck`, which verifies a file's checksum, for each table that may hold keys
    /// in `from..to`.
    pub(crate) fn table_checks(&self, from: &[u8], to: &[u8]) -> Vec<TableCheck> {
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        let view = self.views.current();
        let tables = view
            .tables()
            .filter(|table| table.metadata.key_range.overlaps_with_bounds(&bounds));
        tables.map(TableCheck::new).collect()
    }

    /// The version number of the manifest. It rises with every flush and merge.
    pub(crate) fn manifest_version(&self) -> u64 {
        self.views.current().manifest_version
    }

    /// Takes a snapshot with `pending` applied on top.
    pub(super) fn snapshot(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> TreeSnapshot {
        TreeSnapshot::new(self.views.current(), self.next_seqno(), pending)
    }

    pub(crate) fn next_seqno(&self) -> u64 {
        self.seqno_counter.get()
    }

    /// Returns the record of the index's runs (periods from opening to closing). See `runs_file`.
    pub(crate) fn runs(&self) -> Runs {
        self.runs_file.runs()
    }

    /// Converts `seqno` to a backup cursor position that stays valid across restarts. May write to
    /// disk.
    pub(crate) fn issue_position(&self, seqno: u64) -> Result<Position, IndexError> {
        self.runs_file.issue(seqno).map_err(|error| from_io(&error))
    }

    /// Reads a key's object, and the sequence number of the change that stored it.
    pub(crate) fn get_with_seqno(
        &self,
        key: &[u8],
    ) -> Result<Option<(u64, lsm_tree::Slice)>, IndexError> {
        let entry = self
            .views
            .current()
            .get(key)
            .map_err(|error| from_lsm(&error))?;
        Ok(entry
            .filter(|entry| !entry.is_tombstone())
            .map(|entry| (entry.key.seqno, entry.value)))
    }

    /// Lets writes continue after a merge has read a damaged table. The caller must then salvage
    /// the table.
    pub(super) fn expect_salvage(&self) {
        self.is_salvage_expected.store(true, Ordering::Relaxed);
    }

    /// Whether merges are suspended because of an unreadable table. They then wait for a salvage,
    /// or for [`Self::resume_merges`].
    pub(super) fn are_merges_suspended(&self) -> bool {
        self.compactor.suspension_cause().is_some()
    }

    pub(super) fn resume_merges(&self) {
        self.compactor.resume_merges();
    }

    /// Copies the readable entries of the damaged tables into new tables. Reads, writes and flushes
    /// continue meanwhile. Merges stay suspended afterwards.
    pub(super) fn prepare_salvage(
        &self,
        damaged_ids: &BTreeSet<TableId>,
    ) -> Result<PreparedSalvage<'_>, IndexError> {
        let cause = IndexError::Corrupt {
            detail: "a table does not match its checksum".to_owned(),
        };
        let _merge_lock = self.compactor.suspend_merges(cause);

        // Skip damaged tables that are no longer in the manifest. If a damaged table's data blocks
        // are intact, an ordinary merge may have replaced it already.
        let tree = self.views.current().tree.clone();
        let manifest = Manifest::of(&tree);
        let damaged_ids = manifest
            .tables()
            .map(|table| table.id)
            .filter(|id| damaged_ids.contains(id))
            .collect();

        let keyspace_dir = self.dir.join(KEYSPACE_DIR);
        let replacements = Salvage::new(&keyspace_dir, &mut || tree.get_next_table_id())
            .replace(&manifest, &damaged_ids)?;
        Ok(PreparedSalvage {
            damaged_ids,
            replacements,
            _merge_lock,
        })
    }

    /// Adds the replacements to the manifest, and reopens the tree. Reads continue meanwhile. All
    /// changes must be flushed before the call, and none may be applied during it. After an error
    /// the index accepts no more changes.
    pub(super) fn finish_salvage(&self, salvage: &PreparedSalvage<'_>) -> Result<(), IndexError> {
        self.compactor.stop();
        self.reopen_with(salvage)
            .inspect_err(|error| self.compactor.fail(error.clone()))
    }

    fn reopen_with(&self, salvage: &PreparedSalvage<'_>) -> Result<(), IndexError> {
        let old_view = self.views.current();
        assert!(
            old_view.active_memtable.is_empty() && old_view.sealed_memtable_count() == 0,
            "the new tree would lack changes in memory"
        );
        let mut manifest = Manifest::of(&old_view.tree);
        salvage.replacements.apply_to(&mut manifest);

        let mut database = self.database.lock();
        let keyspace_dir = self.dir.join(KEYSPACE_DIR);
        salvage::keep_for_inspection(
            &keyspace_dir,
            &salvage.damaged_ids,
            &self.dir.with_file_name(directory::DAMAGED_DIR),
        );
        manifest
            .install(&keyspace_dir)
            .map_err(|error| from_io(&error))?;

        *database = None;
        prepare_to_open(&self.dir)?;
        let (_, new_keyspace) = database.insert(open_database(
            &self.dir,
            self.cache_bytes,
            &self.compaction_guard,
        )?);

        // Advance the new tree's table ids past the old tree's. A scan may still hold an obsolete
        // table of the old tree. Dropping that table deletes the file named after its id, which
        // would destroy a new table with the same id.
        while new_keyspace.tree.next_table_id() < old_view.tree.next_table_id() {
            new_keyspace.tree.get_next_table_id();
        }

        self.views.switch_to(&new_keyspace.tree);
        if let Some(reader) = self.bulk_reader.get() {
            reader.clear();
        }
        self.start_compactor()
    }

    /// Inserts a change under the next sequence number. Returns whether the memtable is full.
    fn insert(&self, memtable: &Memtable, key: &[u8], object: Option<RecordBytes>) -> bool {
        let seqno = self.seqno_counter.next();
        let (_, memtable_bytes) = memtable.insert(match object {
            Some(object) => InternalValue::from_components(key, object, seqno, ValueType::Value),
            None => {
                self.add_garbage(key.len() as u64);
                InternalValue::new_tombstone(key, seqno)
            }
        });
        self.is_memtable_full(memtable_bytes)
    }

    /// Whether a memtable of this size should be sealed. The limit is doubled while a merge is
    /// finishing, because the merge then holds the tree's lock and sealing would block.
    fn is_memtable_full(&self, memtable_bytes: u64) -> bool {
        let limit_bytes = cache_size::scaled_for_tests(INDEX_MEMTABLE_BYTES);
        if self
            .compaction_guard
            .is_merge_finishing
            .load(Ordering::Acquire)
        {
            memtable_bytes >= 2 * limit_bytes
        } else {
            memtable_bytes >= limit_bytes
        }
    }

    /// Waits while flushes or merges are behind, and returns the memtable for the next changes.
    ///
    /// This replaces the backpressure of fjall's insert methods. The index avoids those methods,
    /// because they write each change to fjall's journal.
    fn wait_for_write_capacity(&self) -> Result<Arc<Memtable>, IndexError> {
        loop {
            self.compactor.check_failure()?;
            let view = self.views.current();
            let level_0_run_limit = match self.compactor.suspension_cause() {
                None => LEVEL_0_RUNS_MAX,
                Some(_)
                    if self.is_salvage_expected.load(Ordering::Relaxed)
                        && view.level_0_run_count < LEVEL_0_RUNS_MAX_WHILE_DAMAGED =>
                {
                    LEVEL_0_RUNS_MAX_WHILE_DAMAGED
                }
                Some(suspension_cause) => return Err(suspension_cause),
            };
            if view.sealed_memtable_count() < SEALED_MEMTABLES_MAX
                && view.level_0_run_count < level_0_run_limit
            {
                return Ok(Arc::clone(&view.active_memtable));
            }

            drop(view);
            self.poll_timer
                .1
                .wait_for(&mut self.poll_timer.0.lock(), FLUSH_POLL_INTERVAL);
        }
    }

    /// Waits until no sealed memtable is left. The sealed changes are then durable, because the
    /// tree drops a memtable only after its tables are in the synced manifest.
    ///
    /// Polling the tables for the newest change instead could hang. That change may be a tombstone,
    /// which a merge can drop between two polls.
    fn poll_for_flush(&self, interval: Duration, deadline: Instant) -> Result<(), IndexError> {
        while self.views.current().sealed_memtable_count() > 0 {
            self.compactor.check_failure()?;
            let remaining = deadline.saturating_duration_since(time::mono());
            if remaining.is_zero() {
                return Err(IndexError::Stalled);
            }
            self.poll_timer
                .1
                .wait_for(&mut self.poll_timer.0.lock(), remaining.min(interval));
        }
        Ok(())
    }

    fn get_value(&self, key: &[u8]) -> Result<Option<lsm_tree::Slice>, IndexError> {
        Ok(self.get_with_seqno(key)?.map(|(_, value)| value))
    }
}

fn open_database(
    dir: &Path,
    cache_bytes: u64,
    compaction_guard: &Arc<CompactionGuard>,
) -> Result<(Database, Keyspace), IndexError> {
    let filter: Arc<dyn Factory> = compaction_guard.clone();
    let database = Database::builder(dir)
        .cache_size(cache_size::scaled_for_tests(cache_bytes))
        .worker_threads_unchecked(0)
        .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&filter))))
        .manual_journal_persist(true)
        .open()
        .map_err(from_fjall)?;
    let keyspace = database
        .keyspace(KEYSPACE, settings::keyspace_options)
        .map_err(from_fjall)?;
    Ok((database, keyspace))
}

/// Fails if fjall would treat the directory as a new, empty database. Otherwise discards fjall's
/// journal.
fn prepare_to_open(dir: &Path) -> Result<(), IndexError> {
    std::fs::metadata(dir.join(VERSION_FILE)).map_err(|error| from_io(&error))?;
    manifest::read_verified_bytes(&dir.join(KEYSPACE_DIR))?;

    // fjall stores the names of keyspaces in a tree of their own. If that tree's manifest is
    // outdated and lists no table, fjall finds no name for our keyspace and deletes it.
    if Manifest::read(&dir.join(KEYSPACE_NAMES_DIR))?
        .tables()
        .next()
        .is_none()
    {
        return Err(IndexError::Corrupt {
            detail: format!("{}: its keyspace has no name", dir.display()),
        });
    }

    discard_fjall_journal(dir).map_err(|error| from_io(&error))
}

fn discard_fjall_journal(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            std::fs::remove_file(path)?;
        }
    }
    sync_dir(dir)
}

pub(super) fn visit_all(
    entries: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    visit: &mut ScanVisitor<'_>,
) -> Result<(), IndexError> {
    for entry in entries {
        let entry = entry.map_err(|error| from_lsm(&error))?;
        if visit(&entry.key.user_key, &entry.value).is_break() {
            break;
        }
    }
    Ok(())
}

impl Index for FjallIndex {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        Ok(self.get_value(key)?.map(|object| object.to_vec()))
    }

    fn get_shared(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        let value = self.get_value(key)?;
        Ok(value.map(|object| {
            if object.len() >= ZERO_COPY_BYTES_MIN {
                object.into()
            } else {
                RecordBytes::new(&object)
            }
        }))
    }

    fn get_bulk(&self, key: &[u8]) -> Result<Option<RecordBytes>, IndexError> {
        let value = self
            .bulk_reader
            .get_or_init(LargeObjectReader::new)
            .get(&self.views.current(), key);
        Ok(value.map_err(|error| from_lsm(&error))?.map(Into::into))
    }

    fn apply(&self, changes: &[IndexChange<'_>]) -> Result<(), IndexError> {
        let mut memtable = self.wait_for_write_capacity()?;
        for change in changes {
            if self.insert(&memtable, change.key, change.object.map(RecordBytes::new)) {
                drop(memtable);
                self.seal();
                memtable = self.wait_for_write_capacity()?;
            }
        }
        Ok(())
    }

    fn apply_shared(&self, changes: &[(&[u8], Option<RecordBytes>)]) -> Result<(), IndexError> {
        let memtable = self.wait_for_write_capacity()?;
        for (key, object) in changes {
            self.insert(&memtable, key, object.clone());
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), IndexError> {
        visit_all(self.views.current().range(from, to), visit)
    }

    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), IndexError> {
        visit_all(self.views.current().range(from, to).rev(), visit)
    }

    fn snapshot_with(&self, pending: Vec<(Vec<u8>, Option<RecordBytes>)>) -> SnapshotScan {
        let snapshot = self.snapshot(pending);
        Box::new(move |from, to, visit| snapshot.scan(from, to, visit))
    }

    fn needs_flush(&self) -> bool {
        self.is_memtable_full(self.views.current().active_memtable.size())
    }

    fn has_unsealed_changes(&self) -> bool {
        !self.views.current().active_memtable.is_empty()
    }

    fn record_position(&self, position: IndexPosition) {
        self.insert(
            &self.views.current().active_memtable,
            &END_OF_KEYS,
            Some(position.encode().into()),
        );
    }

    fn position(&self) -> Result<Option<IndexPosition>, IndexError> {
        let view = self.views.current();
        let entry = view.get(&END_OF_KEYS).map_err(|error| from_lsm(&error))?;
        Ok(IndexPosition::decode_if_current(
            entry,
            view.highest_seqno(),
        ))
    }

    fn seal(&self) {
        if self.has_unsealed_changes() && self.views.rotate_memtable() {
            let garbage_bytes = self.unsealed_garbage_bytes.swap(0, Ordering::Relaxed);
            self.compactor
                .garbage_bytes()
                .fetch_add(garbage_bytes, Ordering::AcqRel);
            self.compactor.wake();
        }
    }

    fn last_seqno(&self) -> Option<u64> {
        self.views.current().highest_seqno()
    }

    fn add_garbage(&self, bytes: u64) {
        self.unsealed_garbage_bytes
            .fetch_add(bytes, Ordering::Relaxed);
    }

    fn garbage_bytes(&self) -> u64 {
        self.compactor.garbage_bytes().load(Ordering::Acquire)
            + self.unsealed_garbage_bytes.load(Ordering::Relaxed)
    }

    fn restore_garbage(&self, bytes: u64) {
        self.compactor
            .garbage_bytes()
            .store(bytes, Ordering::Release);
        self.compactor.wake();
    }

    fn wait_for_flush(&self, deadline: Instant) -> Result<(), IndexError> {
        self.poll_for_flush(FLUSH_POLL_INTERVAL, deadline)
    }

    fn set_short_of_space(&self, is_short: bool) {
        self.compactor.set_short_of_space(is_short);
    }

    fn disk_bytes(&self) -> u64 {
        // This excludes fjall's journal, which is preallocated to 64 MiB and discarded at each
        // open.
        total_file_bytes(self.views.current().tables())
    }

    /// Reads the list of files from the tree itself, so it may wait for the tree's lock. The
    /// manifest version cached in `views` can lag, and name a file that was just deleted.
    fn files(&self) -> Vec<PathBuf> {
        let _reopen_lock = self.database.lock();
        let version = self.views.current().tree.current_version();
        let keyspace_dir = self.dir.join(KEYSPACE_DIR);

        let mut files = vec![
            keyspace_dir.join(CURRENT_FILE),
            keyspace_dir.join(format!("v{}", version.id())),
        ];
        files.extend(
            version
                .iter_tables()
                .map(|table| manifest::table_path(&keyspace_dir, table.id())),
        );
        files
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a foreign enum that may grow"
)]
fn from_fjall(error: fjall::Error) -> IndexError {
    match error {
        fjall::Error::Storage(error) => from_lsm(&error),
        fjall::Error::Io(error) => from_io(&error),
        fjall::Error::Decompress(_)
        | fjall::Error::InvalidTrailer
        | fjall::Error::InvalidTag(_)
        | fjall::Error::InvalidVersion(_)
        | fjall::Error::JournalRecovery(_)
        | fjall::Error::Unrecoverable => IndexError::Corrupt {
            detail: error.to_string(),
        },
        // `Poisoned` does not carry the original error, which fjall only logs.
        fjall::Error::Poisoned => IndexError::Io {
            detail: with_first_engine_error(error.to_string()),
        },
        other => IndexError::Io {
            detail: other.to_string(),
        },
    }
}

fn with_first_engine_error(text: String) -> String {
    match voice::first_error() {
        Some(cause) => format!("{text}, since it met this: {cause}"),
        None => text,
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a foreign enum that may grow"
)]
pub(super) fn from_lsm(error: &lsm_tree::Error) -> IndexError {
    match error {
        // The engine seeks backward from the end of a table to its trailer. The seek fails with
        // `InvalidInput` if the file is shorter than the trailer.
        lsm_tree::Error::Io(error) if error.kind() == io::ErrorKind::InvalidInput => {
            IndexError::Corrupt {
                detail: format!("a table of the index is truncated: {error}"),
            }
        }
        lsm_tree::Error::Io(error) => from_io(error),
        lsm_tree::Error::ChecksumMismatch { .. } => IndexError::Corrupt {
            detail: "a block of the index does not match its checksum".to_owned(),
        },
        // All other errors mean damaged data.
        other => IndexError::Corrupt {
            detail: other.to_string(),
        },
    }
}

pub(crate) fn from_io(error: &io::Error) -> IndexError {
    let detail = error.to_string();
    let kind = error.kind();
    if crate::data_dir::is_disk_full(kind) {
        IndexError::Full { detail }
    } else if [io::ErrorKind::NotFound, io::ErrorKind::UnexpectedEof].contains(&kind) {
        // A missing or truncated file counts as damage.
        IndexError::Corrupt { detail }
    } else {
        IndexError::Io { detail }
    }
}

#[cfg(test)]
mod tests;
