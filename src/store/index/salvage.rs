//! Rebuilds a damaged index: its tables are copied into a fresh index, and the old one is set aside. Unreadable parts
//! are recorded as key ranges, in which a missing key is reported as `corrupt`.
//!
//! ```text
//! index/db            in use          index/db.rebuild    being filled; removed at the next start
//! index/db.broken-N   set aside       index/db.fresh      filled; replaces db now or at the next start
//! index/REBUILD       left by a process whose index failed while running
//! index/chunks        stays in place; a rebuild drops the pointers to damaged chunks
//! index/unreadable.json   the lost ranges
//! ```
//! An initialized node never silently gets an empty index, because the journal lacks the checkpointed data.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use fjall::{AbstractTree, SeqNo};
use lsm_tree::{AnyTree, SequenceNumberCounter, UserKey};
use serde::{Deserialize, Serialize};

use crate::data_dir;
use crate::index::chunks::files::{self, ChunkFiles, Pointer};
use crate::index::chunks::{ChunkedIndex, check};
use crate::index::fjall::FjallIndex;
use crate::index::table_check::TableCheck;
use crate::index::{Change, Index, IndexError, fjall as engine};
use ringfort_base::{codec, time};

pub(crate) const DB: &str = "db";
const CHUNKS: &str = "chunks";
const REBUILD_DIR: &str = "db.rebuild";
const FRESH: &str = "db.fresh";
const REBUILD_MARK: &str = "REBUILD";
const UNREADABLE: &str = "unreadable.json";

/// Flushing a rebuilt index may take this long; longer means the disk hangs.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Failures in a row. A table's iterator skips a damaged block, but retries an unpartitioned block index for ever.
const FAILED_BLOCKS_MAX: usize = 4096;

/// Lost key ranges, each `from..to`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Unreadable(Vec<(Vec<u8>, Vec<u8>)>);

impl Unreadable {
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|(from, to)| from.as_slice() <= key && key < to.as_slice())
    }

    #[must_use]
    pub fn overlaps(&self, from: &[u8], to: &[u8]) -> bool {
        self.0.iter().any(|(bad_from, bad_to)| from < bad_to.as_slice() && bad_from.as_slice() < to)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn in_words(&self) -> Vec<String> {
        let words = |(from, to): &(Vec<u8>, Vec<u8>)| format!("{} up to {}", from.escape_ascii(), to.escape_ascii());
        self.0.iter().map(words).collect()
    }
}

#[derive(Serialize, Deserialize)]
struct UnreadableFile {
    ranges: Vec<(String, String)>,
}

pub struct OpenIndex {
    pub index: ChunkedIndex,
    pub unreadable: Unreadable,
    /// Descriptions of the repairs.
    pub mended: Vec<String>,
}

/// Creates the empty index of a new node, replacing what an interrupted first start left.
pub fn create(dir: &Path) -> Result<OpenIndex, IndexError> {
    remove_dir(&dir.join(DB)).map_err(from_io)?;
    let index = ChunkedIndex::open(FjallIndex::create(&dir.join(DB))?, &dir.join(CHUNKS))?;
    sync_dir(dir).map_err(from_io)?;
    Ok(OpenIndex { index, unreadable: Unreadable::default(), mended: Vec::new() })
}

/// Opens the index under `dir`, and rebuilds it from its tables if it does not open or failed in the last run.
/// `Corrupt` means that even the list of tables is unreadable, and only a refill or `doctor --accept-loss` helps. After
/// `Full` nothing was set aside.
pub fn open(dir: &Path) -> Result<OpenIndex, IndexError> {
    remove_dir(&dir.join(REBUILD_DIR)).map_err(from_io)?;
    if dir.join(FRESH).exists() {
        put_in_place(dir).map_err(from_io)?;
    }
    let mark = dir.join(REBUILD_MARK);
    let reason = if mark.exists() { fs::read_to_string(&mark).map_err(from_io)? } else { String::new() };
    let opened = if reason.is_empty() { open_caught(&dir.join(DB)) } else { Err(IndexError::Io { detail: reason }) };
    let mut mended = Vec::new();
    let index = match opened {
        Ok(index) => index,
        Err(full @ IndexError::Full { .. }) => return Err(full),
        Err(error) => {
            mended.push(rebuild(dir, &error)?);
            open_caught(&dir.join(DB))?
        }
    };
    let unreadable = read_unreadable(dir).map_err(from_io)?;
    Ok(OpenIndex { index: ChunkedIndex::open(index, &dir.join(CHUNKS))?, unreadable, mended })
}

/// Makes the next start rebuild the index.
pub fn ask_for_rebuild(dir: &Path, reason: &str) -> io::Result<()> {
    data_dir::write_whole(&dir.join(REBUILD_MARK), reason.as_bytes())
}

/// Whether the next start rebuilds the index.
#[must_use]
pub fn is_rebuild_requested(dir: &Path) -> bool {
    dir.join(REBUILD_MARK).exists()
}

/// Whether the index that an earlier rebuild set aside is still there.
#[must_use]
pub fn has_set_aside(dir: &Path) -> bool {
    aside(dir, 1).exists()
}

/// Whether the file of any table differs from its checksum. The index must be closed.
pub fn has_damaged_table(dir: &Path) -> Result<bool, IndexError> {
    let tree = open_tables(&tables_in_use(dir))?;
    for table in tree.current_version().iter_tables() {
        if !TableCheck::new(table).read_to_end()? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// An index with a damaged block still opens, so its files are checked too.
fn open_and_check(dir: &Path) -> Result<(), IndexError> {
    drop(open(dir)?);
    if has_damaged_table(dir)? {
        rebuild(dir, &IndexError::Corrupt { detail: "a table does not match its checksum".to_owned() })?;
    }
    Ok(())
}

/// Accepts the loss of unreadable data and returns descriptions of it. Unreadable keys become absent. An index
/// whose tables cannot be listed is replaced by an empty one. If the disk is only full or failing, it fails and
/// discards nothing.
pub fn accept_loss(dir: &Path) -> Result<Vec<String>, IndexError> {
    let mut lost = Vec::new();
    match open_and_check(dir) {
        Ok(()) => {}
        Err(error @ IndexError::Corrupt { .. }) => {
            lost.push(format!("the whole index ({error}); only what the journal still holds is left"));
            let unmarked = fs::remove_file(dir.join(REBUILD_MARK));
            let aside = unmarked.or_else(unless_missing).and_then(|()| set_aside(dir)).map_err(from_io)?;
            fs::rename(dir.join(CHUNKS), aside.join(CHUNKS)).or_else(unless_missing).map_err(from_io)?;
            drop(create(dir)?);
        }
        Err(error @ (IndexError::Full { .. } | IndexError::Io { .. } | IndexError::Stalled)) => return Err(error),
    }
    let unreadable = read_unreadable(dir).map_err(from_io)?;
    lost.extend(unreadable.in_words());
    if !unreadable.is_empty() {
        fs::remove_file(dir.join(UNREADABLE)).map_err(from_io)?;
    }
    Ok(lost)
}

/// fjall panics on some kinds of damage, which must not end the process.
fn open_caught(dir: &Path) -> Result<FjallIndex, IndexError> {
    std::panic::catch_unwind(AssertUnwindSafe(|| FjallIndex::open(dir)))
        .unwrap_or_else(|_panic| Err(IndexError::Corrupt { detail: "the storage engine panicked at opening".into() }))
}

/// Fills a fresh index from the tables of the old one and swaps it in.
fn rebuild(dir: &Path, why: &IndexError) -> Result<String, IndexError> {
    let fresh = FjallIndex::create(&dir.join(REBUILD_DIR))?;
    let (kept, unreadable) = copy_tables(dir, &fresh)?;
    fresh.settle(time::mono() + SETTLE_TIMEOUT)?;
    drop(fresh);
    let mut all = read_unreadable(dir).map_err(from_io)?;
    all.0.extend(unreadable.0);
    write_unreadable(dir, &all).map_err(from_io)?;
    // After this rename, any later start continues with the fresh index.
    fs::rename(dir.join(REBUILD_DIR), dir.join(FRESH)).and_then(|()| sync_dir(dir)).map_err(from_io)?;
    let aside = put_in_place(dir).map_err(from_io)?;
    Ok(format!(
        "the index could not be used ({why}); {kept} keys were read from its tables into a new one, {} ranges could \
         not be read; the old one is kept as {}",
        all.0.len(),
        aside.display()
    ))
}

/// Sets the old index aside and moves the fresh one in. Safe to repeat after an interruption.
fn put_in_place(dir: &Path) -> io::Result<PathBuf> {
    let aside = set_aside(dir)?;
    fs::remove_file(dir.join(REBUILD_MARK)).or_else(unless_missing)?;
    fs::rename(dir.join(FRESH), dir.join(DB))?;
    sync_dir(dir)?;
    Ok(aside)
}

fn aside(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("db.broken-{number}"))
}

fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let name = |number| aside(dir, number);
    let free = (1..).map(name).find(|path| !path.exists()).unwrap_or_else(|| name(0));
    if dir.join(DB).exists() {
        fs::rename(dir.join(DB), &free)?;
    }
    Ok(free)
}

fn remove_dir(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir).or_else(unless_missing)
}

fn unless_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

fn from_io(error: io::Error) -> IndexError {
    engine::from_io(&error)
}

fn copy_tables(dir: &Path, fresh: &FjallIndex) -> Result<(u64, Unreadable), IndexError> {
    let chunks = ChunkFiles::open(&dir.join(CHUNKS))?.pin();
    let mut kept = 0;
    let mut damaged = Vec::new();

    let mut unreadable = walk_tables(&dir.join(DB).join(engine::KEYSPACE_DIR), &mut |key, stored| {
        match Pointer::decode(key, stored).map_or(Ok(()), |pointer| check::verify(&chunks, key, pointer)) {
            Err(IndexError::Corrupt { .. }) => damaged.push((key.to_vec(), [key, &[0]].concat())),
            verified => {
                verified.and_then(|()| fresh.apply(&[Change { key, object: Some(stored) }]))?;
                kept += 1;
            }
        }
        Ok(())
    })?;

    unreadable.0.extend(damaged);
    Ok((kept, unreadable))
}

/// Visits every entry of the index under `dir` without opening it for use. Returns the unreadable ranges, including
/// those already recorded. Fails if the list of tables is unreadable.
pub fn walk(dir: &Path, visit: &mut Walk<'_>) -> Result<Unreadable, IndexError> {
    let mut all = read_unreadable(dir).map_err(from_io)?;
    let chunks = ChunkFiles::open(&dir.join(CHUNKS))?.pin();
    let unreadable = walk_tables(&tables_in_use(dir), &mut |key, stored| match Pointer::decode(key, stored) {
        Some(pointer) => visit(key, &files::read(&chunks, pointer)?),
        None => visit(key, stored),
    })?;

    all.0.extend(unreadable.0);
    Ok(all)
}

fn tables_in_use(dir: &Path) -> PathBuf {
    dir.join(if dir.join(FRESH).exists() { FRESH } else { DB }).join(engine::KEYSPACE_DIR)
}

/// Called with each key and object of a walk.
pub type Walk<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), IndexError> + 'a;

fn open_tables(tables: &Path) -> Result<AnyTree, IndexError> {
    engine::check_list(tables)?;
    let open =
        || lsm_tree::Config::new(tables, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open();
    std::panic::catch_unwind(AssertUnwindSafe(open))
        .map_err(|_panic| IndexError::Corrupt { detail: "the list of tables cannot be read".into() })?
        .map_err(|error| engine::from_lsm(&error))
}

/// Reads the newest entries one partition at a time. A damaged partition is read from both ends, and the range between its
/// first and last damaged block key by key.
fn walk_tables(tables: &Path, visit: &mut Walk<'_>) -> Result<Unreadable, IndexError> {
    let tree = open_tables(tables)?;
    let entries = |from: &[u8], to: &[u8]| {
        tree.range::<Vec<u8>, _>(from.to_vec()..to.to_vec(), SeqNo::MAX, None).map(lsm_tree::Guard::into_inner)
    };

    let mut unreadable = Unreadable::default();
    for partition in 0..=u8::MAX {
        let mut from = vec![partition];
        let mut to = partition.checked_add(1).map_or_else(|| vec![u8::MAX; 2048], |next| vec![next]);

        let mut failure = None;
        for (key, object) in entries(&from, &to).map_while(|entry| entry.map_err(|error| failure = Some(error)).ok()) {
            visit(&key, &object)?;
            from = [&key, &[0][..]].concat();
        }
        let Some(error) = failure else { continue };

        if unreadable.is_empty() {
            tracing::warn!(%error, partition, "a part of an index table cannot be read");
        }
        for (key, object) in entries(&from, &to).rev().map_while(Result::ok) {
            visit(&key, &object)?;
            to = key.to_vec();
        }
        walk_damaged_range(&tree, &from, &to, visit)?;
        unreadable.0.push((from, to));
    }
    Ok(unreadable)
}

/// One block of a sparse table can span many keys of other tables. A lookup still finds those, and fails only if the
/// damaged block may have a newer version.
fn walk_damaged_range(tree: &AnyTree, from: &[u8], to: &[u8], visit: &mut Walk<'_>) -> Result<(), IndexError> {
    for table in tree.current_version().iter_tables() {
        let mut failures = 0;
        for entry in table.range(UserKey::from(from)..UserKey::from(to)) {
            let Ok(entry) = entry else {
                failures += 1;
                if failures == FAILED_BLOCKS_MAX {
                    break;
                }
                continue;
            };
            failures = 0;

            if let Ok(Some(newest)) = tree.get_internal_entry(&entry.key.user_key, SeqNo::MAX)
                && newest.key.seqno == entry.key.seqno
                && !newest.is_tombstone()
            {
                visit(&newest.key.user_key, &newest.value)?;
            }
        }
    }
    Ok(())
}

fn read_unreadable(dir: &Path) -> io::Result<Unreadable> {
    let text = match fs::read(dir.join(UNREADABLE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Unreadable::default()),
        Err(error) => return Err(error),
    };
    let file: UnreadableFile = serde_json::from_slice(&text).map_err(io::Error::other)?;
    let decode = |text: &str| codec::from_base64url(text).ok_or(io::ErrorKind::InvalidData);
    let mut ranges = Vec::new();
    for (from, to) in &file.ranges {
        ranges.push((decode(from)?, decode(to)?));
    }
    Ok(Unreadable(ranges))
}

fn write_unreadable(dir: &Path, unreadable: &Unreadable) -> io::Result<()> {
    if unreadable.is_empty() {
        return Ok(());
    }
    let ranges = unreadable.0.iter().map(|(from, to)| (codec::base64url(from), codec::base64url(to))).collect();
    let text = serde_json::to_vec_pretty(&UnreadableFile { ranges }).map_err(io::Error::other)?;
    data_dir::write_whole(&dir.join(UNREADABLE), &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepting_a_damaged_block_drops_only_its_keys_and_uncovers_no_older_value() {
        let dir = tempfile::tempdir().unwrap();
        let keys = || (0..2000_u32).map(u32::to_be_bytes);
        let index = create(dir.path()).unwrap().index;
        for version in [1, 2] {
            keys().for_each(|key| index.apply(&[Change { key: &key, object: Some(&[version; 1000]) }]).unwrap());
            index.settle(time::mono() + SETTLE_TIMEOUT).unwrap();
        }
        let newest = index.files().into_iter().find(|path| path.parent().unwrap().ends_with("tables")).unwrap();
        drop(index);
        assert!(!has_damaged_table(dir.path()).unwrap());

        let mut bytes = fs::read(&newest).unwrap();
        let at = bytes.len() / 3;
        bytes[at] ^= 1;
        fs::write(newest, bytes).unwrap();
        assert_eq!(accept_loss(dir.path()).unwrap().len(), 1);
        assert!(!has_damaged_table(dir.path()).unwrap());

        let index = open(dir.path()).unwrap().index;
        let left: Vec<_> = keys().filter_map(|key| index.get(&key).unwrap()).collect();
        assert!((1980..2000).contains(&left.len()) && left.iter().all(|object| *object == [2; 1000]));
    }

    #[test]
    fn a_rebuild_keeps_every_key_that_a_lookup_could_read() {
        for damaged_version in [1, 2, 3] {
            let dir = tempfile::tempdir().unwrap();
            let keys = || (0..3000_u32).map(u32::to_be_bytes);
            let index = create(dir.path()).unwrap().index;
            let mut damaged = None;
            for (version, step) in [(1, 1), (2, 25), (3, 2)] {
                let before = index.files();
                for key in keys().step_by(step) {
                    index.apply(&[Change { key: &key, object: Some(&[version; 1000]) }]).unwrap();
                }
                index.settle(time::mono() + SETTLE_TIMEOUT).unwrap();

                let is_new = |path: &PathBuf| path.parent().unwrap().ends_with("tables") && !before.contains(path);
                damaged = damaged.or(index.files().into_iter().find(is_new).filter(|_| version == damaged_version));
            }
            drop(index);

            let damaged = damaged.unwrap();
            let mut bytes = fs::read(&damaged).unwrap();
            for at in [bytes.len() / 8, bytes.len() / 3] {
                bytes[at] ^= 1;
            }
            fs::write(damaged, bytes).unwrap();

            let read_all = || {
                let index = open(dir.path()).unwrap().index;
                keys().map(|key| index.get(&key).ok().flatten().map(|object| object[0])).collect::<Vec<_>>()
            };
            let before = read_all();
            assert!(before.contains(&None));
            accept_loss(dir.path()).unwrap();
            assert!(read_all() == before, "damage in table {damaged_version}");
        }
    }
}
