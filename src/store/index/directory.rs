//! Opens the directory of the storage index, and repairs what keeps it from opening.
//!
//! ```text
//! index/db                the tree                index/chunks     the large objects to which it points
//! index/unreadable.json   the gaps (`crate::gaps`)  index/damaged    damaged tables, kept for inspection
//! index/REBUILD           makes the next start check every table
//! ```
//! A node never silently gets an empty index, because the journal lacks the checkpointed data.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::{fs, io};

use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{Table, TableId};

use crate::data_dir::{self, ignore_not_found, remove_dir, sync_dir};
use crate::gaps::Gaps;
use crate::index::blocks::{self, Piece};
use crate::index::chunks::ChunkedIndex;
use crate::index::chunks::files::{self, ChunkFiles, Pointer};
use crate::index::fjall::{FjallIndex, KEYSPACE_DIR, from_io, from_lsm};
use crate::index::manifest::{self, ListedTable, Manifest};
use crate::index::position::IndexPosition;
use crate::index::salvage::{self, LostRange, Salvage};
use crate::index::tables::{self, TableFiles};
use crate::index::{END_OF_KEYS, Index, IndexError, guard, settings};

pub(crate) const DB: &str = "db";
const CHUNKS: &str = "chunks";
pub(super) const DAMAGED: &str = "damaged";
const CHECK_MARK: &str = "REBUILD";
/// A complete copy of the tree, left by a rebuild of release 0.5.0 or earlier that was interrupted.
const FRESH: &str = "db.fresh";
/// An incomplete copy, left in the same way.
const UNFINISHED: &str = "db.rebuild";

pub struct OpenIndex {
    pub index: ChunkedIndex,
    pub gaps: Gaps,
    /// Descriptions of the repairs.
    pub repairs: Vec<String>,
}

/// Creates the empty index of a new node, replacing what an interrupted first start left.
pub fn create(dir: &Path) -> Result<OpenIndex, IndexError> {
    remove_dir(&dir.join(DB)).map_err(|error| from_io(&error))?;
    let index = ChunkedIndex::open(FjallIndex::create(&dir.join(DB))?, &dir.join(CHUNKS))?;
    sync_dir(dir).map_err(|error| from_io(&error))?;
    Ok(OpenIndex {
        index,
        gaps: Gaps::open(dir)?,
        repairs: Vec::new(),
    })
}

/// Opens the index under `dir`, and salvages what is damaged. `checkpoint` is the first group that
/// the journal replays, if that is known. Fails with `Corrupt` only if no table is left;
/// [`replace_missing`] then begins an empty index.
pub fn open(dir: &Path, checkpoint: Option<u64>) -> Result<OpenIndex, IndexError> {
    finish_earlier_rebuild(dir).map_err(|error| from_io(&error))?;
    let gaps = Gaps::open(dir)?;
    let mut repair = Repair::new(dir, &gaps);

    // Unverified gaps are recorded before the new list, so their salvage may have been interrupted.
    let checks_all = is_check_requested(dir) || !gaps.unverified().is_empty();
    let manifest = repair.current_list(checkpoint)?;
    if checks_all {
        repair.tables(&manifest, |_| true)?;
    }

    let tree = match open_tree(dir) {
        Ok(tree) => tree,
        Err(full @ IndexError::Full { .. }) => return Err(full),
        Err(error) => repair.reopen(&error)?,
    };
    fs::remove_file(dir.join(CHECK_MARK))
        .or_else(ignore_not_found)
        .map_err(|error| from_io(&error))?;

    let repairs = repair.repairs;
    Ok(OpenIndex {
        index: ChunkedIndex::open(tree, &dir.join(CHUNKS))?,
        gaps,
        repairs,
    })
}

/// Begins an empty index in place of one that has no table left. Every key that it lacks counts as
/// lost.
pub fn replace_missing(dir: &Path) -> Result<(), IndexError> {
    Gaps::open(dir)?.add(&[LostRange::everything(false)])?;

    let keyspace = keyspace_of(dir);
    fs::create_dir_all(keyspace.join(TABLES_FOLDER))
        .and_then(|()| Manifest::of_last_level(Vec::new()).install(&keyspace))
        .and_then(|()| keyspace.ancestors().skip(1).take(3).try_for_each(sync_dir))
        .map_err(|error| from_io(&error))
}

/// Makes the next start compare every table with its checksum.
pub fn request_check(dir: &Path, reason: &str) -> io::Result<()> {
    data_dir::write_whole(&dir.join(CHECK_MARK), reason.as_bytes())
}

fn is_check_requested(dir: &Path) -> bool {
    dir.join(CHECK_MARK).exists()
}

/// Opens the tree and reads its position, so that damage to that block is repaired at once.
fn open_tree(dir: &Path) -> Result<FjallIndex, IndexError> {
    // fjall panics on some kinds of damage, which must not end the process.
    let tree = catch_unwind(AssertUnwindSafe(|| FjallIndex::open(&dir.join(DB)))).unwrap_or_else(
        |_panic| {
            Err(IndexError::Corrupt {
                detail: "the storage engine panicked at opening".into(),
            })
        },
    )?;
    tree.position()?;
    Ok(tree)
}

struct Repair<'a> {
    dir: &'a Path,
    keyspace: PathBuf,
    gaps: &'a Gaps,
    repairs: Vec<String>,
}

impl<'a> Repair<'a> {
    fn new(dir: &'a Path, gaps: &'a Gaps) -> Self {
        Self {
            dir,
            keyspace: keyspace_of(dir),
            gaps,
            repairs: Vec::new(),
        }
    }

    /// The list of tables. If it is damaged or outdated, a new one is made from the table files.
    fn current_list(&mut self, checkpoint: Option<u64>) -> Result<Manifest, IndexError> {
        let cause = match read_current_list(&self.keyspace, checkpoint) {
            Err(cause @ IndexError::Corrupt { .. }) => cause,
            read => return read,
        };

        let files = manifest::table_files(&self.keyspace).map_err(|error| from_io(&error))?;
        let Some(mut last_id) = files.last().copied() else {
            return Err(cause);
        };
        let mut next_id = || {
            last_id += 1;
            last_id
        };
        let manifest = Salvage::new(&self.keyspace, &mut next_id).merge_files()?;

        self.install(&manifest, &[LostRange::everything(true)])?;
        self.repairs.push(format!(
            "{cause}; a new list was made from the {} table files",
            files.len()
        ));
        Ok(manifest)
    }

    /// Salvages the damaged ones among the selected tables. Returns whether there were any.
    fn tables(
        &mut self,
        manifest: &Manifest,
        is_suspect: impl Fn(ListedTable) -> bool,
    ) -> Result<bool, IndexError> {
        let files = TableFiles::new(&self.keyspace);
        let mut damaged = BTreeSet::new();
        for listed in manifest.tables().filter(|listed| is_suspect(**listed)) {
            if !files.is_intact(*listed)? {
                damaged.insert(listed.id);
            }
        }
        if damaged.is_empty() {
            return Ok(false);
        }

        let in_use = manifest::table_files(&self.keyspace).map_err(|error| from_io(&error))?;
        let mut last_id = in_use
            .into_iter()
            .chain(damaged.iter().copied())
            .max()
            .unwrap_or(0);
        let mut next_id = || {
            last_id += 1;
            last_id
        };
        fs::create_dir_all(self.keyspace.join(TABLES_FOLDER)).map_err(|error| from_io(&error))?;
        let replacements =
            Salvage::new(&self.keyspace, &mut next_id).replace(manifest, &damaged)?;

        let mut manifest = manifest.clone();
        replacements.apply_to(&mut manifest);
        salvage::keep_for_inspection(&self.keyspace, &damaged, &self.dir.join(DAMAGED));
        self.install(&manifest, &replacements.lost)?;
        self.repairs.push(format!(
            "the damaged tables {damaged:?} were replaced by what is readable of them"
        ));
        Ok(true)
    }

    /// Records the gaps before it installs the list, because a tree must never lack an entry
    /// without a record of that.
    fn install(&self, manifest: &Manifest, lost: &[LostRange]) -> Result<(), IndexError> {
        self.gaps.add(lost)?;
        manifest
            .install(&self.keyspace)
            .map_err(|error| from_io(&error))
    }

    /// Opens a tree that has failed to open, after the cheapest repair that helps.
    fn reopen(&mut self, cause: &IndexError) -> Result<FjallIndex, IndexError> {
        let files = TableFiles::new(&self.keyspace);
        let is_unreadable = |listed| {
            files
                .open(listed)
                .and_then(|table| position_in(std::slice::from_ref(&table)))
                .is_err()
        };
        if self.tables(&Manifest::read(&self.keyspace)?, is_unreadable)?
            && let Ok(tree) = open_tree(self.dir)
        {
            return Ok(tree);
        }

        // The engine's other files hold no data.
        self.tables(&Manifest::read(&self.keyspace)?, |_| true)?;
        settings::recreate(&self.dir.join(DB)).map_err(|error| from_io(&error))?;
        let tree = open_tree(self.dir)?;
        self.repairs.push(format!(
            "the index did not open ({cause}); the engine's own files were written again"
        ));
        Ok(tree)
    }
}

/// Fails with `Corrupt` if the list is damaged, or older than a flush on which the journal relies.
fn read_current_list(keyspace: &Path, checkpoint: Option<u64>) -> Result<Manifest, IndexError> {
    let manifest = Manifest::read(keyspace)?;
    let mut unlisted = manifest::table_files(keyspace).map_err(|error| from_io(&error))?;
    for listed in manifest.tables() {
        unlisted.remove(&listed.id);
    }

    // A kill leaves unlisted tables too. They are unfinished, or were merged, or hold only what the
    // journal replays.
    let files = TableFiles::new(keyspace);
    let position_of = |id: TableId| {
        position_in(&[files.open_unlisted(id).ok()?])
            .ok()?
            .map(|at| at.next_group)
    };
    let is_checkpointed = |group: &u64| checkpoint.is_none_or(|checkpoint| *group <= checkpoint);
    let Some(newest_unlisted) = unlisted
        .into_iter()
        .filter_map(position_of)
        .filter(is_checkpointed)
        .max()
    else {
        return Ok(manifest);
    };

    let newest_listed = manifest
        .tables()
        .filter_map(|listed| position_of(listed.id))
        .max();
    if newest_listed < Some(newest_unlisted) {
        let detail = format!(
            "{}: its list of tables is older than its tables",
            keyspace.display()
        );
        return Err(IndexError::Corrupt { detail });
    }
    Ok(manifest)
}

fn position_in(tables: &[Table]) -> Result<Option<IndexPosition>, IndexError> {
    let entry = guard::find(tables, &END_OF_KEYS).map_err(|error| from_lsm(&error))?;
    Ok(entry.as_ref().and_then(IndexPosition::decode))
}

/// What [`examine`] has found.
pub enum Examined {
    /// All objects were visited.
    Intact {
        position: Option<IndexPosition>,
        last_change: Option<u64>,
    },
    /// No object was visited, because the remaining tables alone would show outdated ones.
    DamagedTables(Vec<DamagedTable>),
}

pub struct DamagedTable {
    pub path: PathBuf,
    /// Whether data blocks are damaged. Otherwise only the block index, filter or trailer is, and a
    /// salvage loses nothing.
    pub has_lost_entries: bool,
}

/// Called with each key and object of an examination.
pub type Walk<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), IndexError> + 'a;

/// Checks the tables under `dir`, and visits every object if they are intact. Changes nothing.
/// Fails with `Corrupt` if the list of tables is missing, damaged or outdated.
pub fn examine(
    dir: &Path,
    checkpoint: Option<u64>,
    visit: &mut Walk<'_>,
) -> Result<Examined, IndexError> {
    let keyspace = dir
        .join(if dir.join(FRESH).exists() { FRESH } else { DB })
        .join(KEYSPACE_DIR);
    let files = TableFiles::new(&keyspace);
    let mut intact = Vec::new();
    let mut damaged = Vec::new();

    for listed in read_current_list(&keyspace, checkpoint)?.tables() {
        if files.is_intact(*listed)? {
            intact.push(files.open(*listed)?);
        } else {
            let path = files.path(listed.id);
            let bytes = blocks::read_file(&path).map_err(|error| from_io(&error))?;
            let has_lost_entries = blocks::pieces(&bytes).any(|piece| matches!(piece, Piece::Hole));
            damaged.push(DamagedTable {
                path,
                has_lost_entries,
            });
        }
    }
    if !damaged.is_empty() {
        return Ok(Examined::DamagedTables(damaged));
    }

    let chunks = ChunkFiles::open(&dir.join(CHUNKS))?.pin();
    for entry in tables::newest_values(&intact) {
        let entry = entry?;
        let key = &*entry.key.user_key;
        match Pointer::decode(key, &entry.value) {
            _ if *key == END_OF_KEYS => {}
            Some(pointer) => visit(key, &files::read(&chunks, pointer)?)?,
            None => visit(key, &entry.value)?,
        }
    }

    let last_change = intact.iter().map(Table::get_highest_seqno).max();
    let entry = guard::find(&intact, &END_OF_KEYS).map_err(|error| from_lsm(&error))?;
    Ok(Examined::Intact {
        position: IndexPosition::if_current(entry, last_change),
        last_change,
    })
}

/// Salvages the tables under `dir`, and visits all that they hold. A chunk is visited as its
/// pointer.
pub fn visit_salvaged(
    dir: &Path,
    checkpoint: Option<u64>,
    visit: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<(), IndexError> {
    finish_earlier_rebuild(dir).map_err(|error| from_io(&error))?;
    let gaps = Gaps::open(dir)?;
    let mut repair = Repair::new(dir, &gaps);
    let manifest = match repair.current_list(checkpoint) {
        // No table is left.
        Err(IndexError::Corrupt { .. }) => return Ok(()),
        manifest => manifest?,
    };
    repair.tables(&manifest, |_| true)?;

    let files = TableFiles::new(&repair.keyspace);
    let manifest = Manifest::read(&repair.keyspace)?;
    let tables = manifest
        .tables()
        .map(|listed| files.open(*listed))
        .collect::<Result<Vec<_>, _>>()?;
    for entry in tables::newest_values(&tables) {
        let entry = entry?;
        visit(&entry.key.user_key, &entry.value);
    }
    Ok(())
}

fn keyspace_of(dir: &Path) -> PathBuf {
    dir.join(DB).join(KEYSPACE_DIR)
}

fn finish_earlier_rebuild(dir: &Path) -> io::Result<()> {
    remove_dir(&dir.join(UNFINISHED))?;
    if !dir.join(FRESH).exists() {
        return Ok(());
    }

    if dir.join(DB).exists() {
        data_dir::set_aside(&dir.join(DB))?;
    }
    fs::rename(dir.join(FRESH), dir.join(DB))?;
    sync_dir(dir)
}
