//! Opens the storage index, an LSM tree built on the library fjall. Repairs any damage that
//! prevents the index from opening. *Salvaging* a damaged table means replacing it with a new table
//! that holds its readable entries.
//!
//! ```text
//! index/db                the LSM tree
//! index/db/runs           sequence numbers reserved for the cursors of incremental backups
//! index/chunks            the large objects to which the tree points
//! index/unreadable.json   the gaps: key ranges that may be lost (`crate::gaps`)
//! index/damaged           damaged tables, kept for inspection
//! index/REBUILD           makes the next start check every table
//! ```
//! A missing index is never silently replaced with an empty one: the journal (the write-ahead log)
//! keeps only the writes since its last checkpoint, so it cannot rebuild the index.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::{fs, io};

use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{Table, TableId};

use crate::data_dir::{self, ignore_not_found, remove_dir, sync_dir};
use crate::gaps::Gaps;
use crate::index::blocks::{self, TablePiece};
use crate::index::chunks::ChunkedIndex;
use crate::index::chunks::files::{self, ChunkFiles, Pointer};
use crate::index::fjall::{FjallIndex, KEYSPACE_DIR, from_io, from_lsm};
use crate::index::manifest::{self, ListedTable, Manifest};
use crate::index::position::IndexPosition;
use crate::index::salvage::{self, LostRange, Salvage};
use crate::index::tables::{self, TableFiles};
use crate::index::{END_OF_KEYS, Index, IndexError, guard, settings};

pub(crate) const DB_DIR: &str = "db";
const CHUNKS_DIR: &str = "chunks";
pub(super) const DAMAGED_DIR: &str = "damaged";
const CHECK_REQUEST_FILE: &str = "REBUILD";
/// Releases up to 0.5.0 rebuilt the tree by copying it. This directory holds a complete copy that
/// an interrupted rebuild has not yet renamed to `DB_DIR`.
const COMPLETE_REBUILD_DIR: &str = "db.fresh";
/// Like [`COMPLETE_REBUILD_DIR`], but for an incomplete copy.
const PARTIAL_REBUILD_DIR: &str = "db.rebuild";

pub struct OpenIndex {
    pub index: ChunkedIndex,
    pub gaps: Gaps,
    /// Descriptions of the repairs that were made while opening.
    pub repairs: Vec<String>,
}

/// Creates the empty index of a new node. Removes any tree left by an interrupted first start.
pub fn create(dir: &Path) -> Result<OpenIndex, IndexError> {
    remove_dir(&dir.join(DB_DIR)).map_err(|error| from_io(&error))?;
    let index = ChunkedIndex::open(
        FjallIndex::create(&dir.join(DB_DIR))?,
        &dir.join(CHUNKS_DIR),
    )?;
    sync_dir(dir).map_err(|error| from_io(&error))?;
    Ok(OpenIndex {
        index,
        gaps: Gaps::open(dir)?,
        repairs: Vec::new(),
    })
}

/// Opens the index under `dir`, and salvages what is damaged. `checkpoint_group` is the number of
/// the first commit group (batch of records) that the journal will replay, or `None` if unknown.
///
/// Fails with `Corrupt` if the repairs fail. That normally means that no table is left, in which
/// case [`replace_missing`] can create an empty index.
pub fn open(dir: &Path, checkpoint_group: Option<u64>) -> Result<OpenIndex, IndexError> {
    finish_legacy_rebuild(dir).map_err(|error| from_io(&error))?;
    let gaps = Gaps::open(dir)?;
    let mut repairer = Repairer::new(dir, &gaps);

    // Unverified gaps may mean that a salvage was interrupted, because a salvage records them
    // before it installs the new manifest (the list of tables). The manifest may then still list
    // damaged tables.
    let must_check_all_tables = is_check_requested(dir) || !gaps.unverified_partitions().is_empty();
    let manifest = repairer.read_or_rebuild_manifest(checkpoint_group)?;
    if must_check_all_tables {
        repairer.salvage_tables(&manifest, |_| true)?;
    }

    let tree = match open_tree(dir) {
        Ok(tree) => tree,
        Err(full @ IndexError::Full { .. }) => return Err(full),
        Err(error) => repairer.repair_and_open(&error)?,
    };
    fs::remove_file(dir.join(CHECK_REQUEST_FILE))
        .or_else(ignore_not_found)
        .map_err(|error| from_io(&error))?;

    let repairs = repairer.repairs;
    Ok(OpenIndex {
        index: ChunkedIndex::open(tree, &dir.join(CHUNKS_DIR))?,
        gaps,
        repairs,
    })
}

/// Creates an empty index in place of one that has no table left, and records the whole key range
/// as lost.
pub fn replace_missing(dir: &Path) -> Result<(), IndexError> {
    Gaps::open(dir)?.add_lost_ranges(&[LostRange::everything(false)])?;

    let keyspace_dir = keyspace_dir_in(dir);
    fs::create_dir_all(keyspace_dir.join(TABLES_FOLDER))
        .and_then(|()| Manifest::with_last_level(Vec::new()).install(&keyspace_dir))
        .and_then(|()| {
            keyspace_dir
                .ancestors()
                .skip(1)
                .take(3)
                .try_for_each(sync_dir)
        })
        .map_err(|error| from_io(&error))
}

/// Makes the next start compare every table with its checksum.
pub fn request_check(dir: &Path, reason: &str) -> io::Result<()> {
    data_dir::write_atomically(&dir.join(CHECK_REQUEST_FILE), reason.as_bytes())
}

fn is_check_requested(dir: &Path) -> bool {
    dir.join(CHECK_REQUEST_FILE).exists()
}

/// Opens the tree, and test-reads its [`IndexPosition`] entry. This reveals a damaged block while
/// startup can still repair it.
fn open_tree(dir: &Path) -> Result<FjallIndex, IndexError> {
    // fjall panics on some kinds of damage, which must not end the process.
    let tree = catch_unwind(AssertUnwindSafe(|| FjallIndex::open(&dir.join(DB_DIR))))
        .unwrap_or_else(|_panic| {
            Err(IndexError::Corrupt {
                detail: "the storage engine panicked at opening".into(),
            })
        })?;
    tree.position()?;
    Ok(tree)
}

struct Repairer<'a> {
    dir: &'a Path,
    keyspace_dir: PathBuf,
    gaps: &'a Gaps,
    repairs: Vec<String>,
}

impl<'a> Repairer<'a> {
    fn new(dir: &'a Path, gaps: &'a Gaps) -> Self {
        Self {
            dir,
            keyspace_dir: keyspace_dir_in(dir),
            gaps,
            repairs: Vec::new(),
        }
    }

    /// Returns the manifest (the list of tables). If it is damaged or outdated, builds a new one
    /// from the table files.
    fn read_or_rebuild_manifest(
        &mut self,
        checkpoint_group: Option<u64>,
    ) -> Result<Manifest, IndexError> {
        let cause = match read_up_to_date_manifest(&self.keyspace_dir, checkpoint_group) {
            Err(cause @ IndexError::Corrupt { .. }) => cause,
            result => return result,
        };

        let table_ids =
            manifest::table_file_ids(&self.keyspace_dir).map_err(|error| from_io(&error))?;
        let Some(mut last_id) = table_ids.last().copied() else {
            return Err(cause);
        };
        let mut allocate_id = || {
            last_id += 1;
            last_id
        };
        let manifest = Salvage::new(&self.keyspace_dir, &mut allocate_id).rebuild_manifest()?;

        self.install(&manifest, &[LostRange::everything(true)])?;
        self.repairs.push(format!(
            "{cause}; a new list was made from the {} table files",
            table_ids.len()
        ));
        Ok(manifest)
    }

    /// Verifies the checksums of the tables that `should_check` selects, and salvages the damaged
    /// ones. Returns whether any was damaged.
    fn salvage_tables(
        &mut self,
        manifest: &Manifest,
        should_check: impl Fn(ListedTable) -> bool,
    ) -> Result<bool, IndexError> {
        let table_files = TableFiles::new(&self.keyspace_dir);
        let mut damaged_ids = BTreeSet::new();
        for listed_table in manifest
            .tables()
            .filter(|listed_table| should_check(**listed_table))
        {
            if !table_files.is_intact(*listed_table)? {
                damaged_ids.insert(listed_table.id);
            }
        }
        if damaged_ids.is_empty() {
            return Ok(false);
        }

        let existing_ids =
            manifest::table_file_ids(&self.keyspace_dir).map_err(|error| from_io(&error))?;
        let mut last_id = existing_ids
            .into_iter()
            .chain(damaged_ids.iter().copied())
            .max()
            .unwrap_or(0);
        let mut allocate_id = || {
            last_id += 1;
            last_id
        };
        fs::create_dir_all(self.keyspace_dir.join(TABLES_FOLDER))
            .map_err(|error| from_io(&error))?;
        let replacements =
            Salvage::new(&self.keyspace_dir, &mut allocate_id).replace(manifest, &damaged_ids)?;

        let mut manifest = manifest.clone();
        replacements.apply_to(&mut manifest);
        salvage::keep_for_inspection(
            &self.keyspace_dir,
            &damaged_ids,
            &self.dir.join(DAMAGED_DIR),
        );
        self.install(&manifest, &replacements.lost_ranges)?;
        self.repairs.push(format!(
            "the damaged tables {damaged_ids:?} were replaced by what is readable of them"
        ));
        Ok(true)
    }

    /// Installs the manifest. The lost ranges are recorded first, so that a crash cannot leave a
    /// loss unrecorded.
    fn install(&self, manifest: &Manifest, lost_ranges: &[LostRange]) -> Result<(), IndexError> {
        self.gaps.add_lost_ranges(lost_ranges)?;
        manifest
            .install(&self.keyspace_dir)
            .map_err(|error| from_io(&error))
    }

    /// Repairs a tree that failed to open, and opens it. The cheapest repair is tried first.
    fn repair_and_open(&mut self, cause: &IndexError) -> Result<FjallIndex, IndexError> {
        let table_files = TableFiles::new(&self.keyspace_dir);
        let is_unreadable = |listed_table| {
            table_files
                .open(listed_table)
                .and_then(|table| journal_position_in(std::slice::from_ref(&table)))
                .is_err()
        };
        if self.salvage_tables(&Manifest::read(&self.keyspace_dir)?, is_unreadable)?
            && let Ok(tree) = open_tree(self.dir)
        {
            return Ok(tree);
        }

        // Check all tables, and recreate fjall's own bookkeeping files, which hold no user data.
        self.salvage_tables(&Manifest::read(&self.keyspace_dir)?, |_| true)?;
        settings::recreate_engine_files(&self.dir.join(DB_DIR)).map_err(|error| from_io(&error))?;
        let tree = open_tree(self.dir)?;
        self.repairs.push(format!(
            "the index did not open ({cause}); the engine's own files were written again"
        ));
        Ok(tree)
    }
}

/// Reads the manifest. Fails with `Corrupt` if it is damaged or outdated.
///
/// The manifest is outdated if an unlisted table is newer than all listed tables, but not newer
/// than the journal's checkpoint. Using it would lose that table's writes, because the journal does
/// not replay them.
fn read_up_to_date_manifest(
    keyspace_dir: &Path,
    checkpoint_group: Option<u64>,
) -> Result<Manifest, IndexError> {
    let manifest = Manifest::read(keyspace_dir)?;
    let mut unlisted_ids =
        manifest::table_file_ids(keyspace_dir).map_err(|error| from_io(&error))?;
    for listed_table in manifest.tables() {
        unlisted_ids.remove(&listed_table.id);
    }

    // An unlisted table does not prove that the manifest is outdated, because a killed process
    // leaves such tables too. Those are harmless: each is unfinished, was already merged, or holds
    // only writes that the journal replays.
    let table_files = TableFiles::new(keyspace_dir);
    let next_group_of = |id: TableId| {
        journal_position_in(&[table_files.open_unlisted(id).ok()?])
            .ok()?
            .map(|position| position.next_group)
    };
    let is_checkpointed =
        |group: &u64| checkpoint_group.is_none_or(|checkpoint_group| *group <= checkpoint_group);
    let Some(newest_unlisted_group) = unlisted_ids
        .into_iter()
        .filter_map(next_group_of)
        .filter(is_checkpointed)
        .max()
    else {
        return Ok(manifest);
    };

    let newest_listed_group = manifest
        .tables()
        .filter_map(|listed_table| next_group_of(listed_table.id))
        .max();
    if newest_listed_group < Some(newest_unlisted_group) {
        let detail = format!(
            "{}: its list of tables is older than its tables",
            keyspace_dir.display()
        );
        return Err(IndexError::Corrupt { detail });
    }
    Ok(manifest)
}

/// Returns the journal position up to which `tables` hold the writes, if they record one.
fn journal_position_in(tables: &[Table]) -> Result<Option<IndexPosition>, IndexError> {
    let entry = guard::find_entry(tables, &END_OF_KEYS).map_err(|error| from_lsm(&error))?;
    Ok(entry.as_ref().and_then(IndexPosition::decode))
}

/// What [`examine`] has found.
pub enum ExamineOutcome {
    /// All tables are intact, and all objects were visited.
    Intact {
        position: Option<IndexPosition>,
        last_seqno: Option<u64>,
    },
    /// These tables are damaged. No object was visited, because the intact tables alone could show
    /// outdated objects.
    DamagedTables(Vec<DamagedTable>),
}

pub struct DamagedTable {
    pub path: PathBuf,
    /// Whether data blocks are damaged. If false, the damage is limited to the block index, Bloom
    /// filter or trailer, and a salvage loses nothing.
    pub has_lost_entries: bool,
}

/// The callback of [`examine`], which receives each key and its object.
pub type ObjectVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), IndexError> + 'a;

/// Checks the tables under `dir`, and visits every object if they are intact. Changes nothing.
/// Fails with `Corrupt` if the list of tables is missing, damaged or outdated.
pub fn examine(
    dir: &Path,
    checkpoint_group: Option<u64>,
    visit: &mut ObjectVisitor<'_>,
) -> Result<ExamineOutcome, IndexError> {
    let keyspace_dir = dir
        .join(if dir.join(COMPLETE_REBUILD_DIR).exists() {
            COMPLETE_REBUILD_DIR
        } else {
            DB_DIR
        })
        .join(KEYSPACE_DIR);
    let table_files = TableFiles::new(&keyspace_dir);
    let mut intact_tables = Vec::new();
    let mut damaged_tables = Vec::new();

    for listed_table in read_up_to_date_manifest(&keyspace_dir, checkpoint_group)?.tables() {
        if table_files.is_intact(*listed_table)? {
            intact_tables.push(table_files.open(*listed_table)?);
        } else {
            let path = table_files.path(listed_table.id);
            let bytes = blocks::read_file(&path).map_err(|error| from_io(&error))?;
            let has_lost_entries =
                blocks::read_pieces(&bytes).any(|piece| matches!(piece, TablePiece::Damaged));
            damaged_tables.push(DamagedTable {
                path,
                has_lost_entries,
            });
        }
    }
    if !damaged_tables.is_empty() {
        return Ok(ExamineOutcome::DamagedTables(damaged_tables));
    }

    let chunk_files = ChunkFiles::open(&dir.join(CHUNKS_DIR))?.pin();
    for entry in tables::newest_values(&intact_tables) {
        let entry = entry?;
        let key = &*entry.key.user_key;
        match Pointer::decode(key, &entry.value) {
            _ if *key == END_OF_KEYS => {}
            Some(pointer) => visit(key, &files::read(&chunk_files, pointer)?)?,
            None => visit(key, &entry.value)?,
        }
    }

    let last_seqno = intact_tables.iter().map(Table::get_highest_seqno).max();
    let entry =
        guard::find_entry(&intact_tables, &END_OF_KEYS).map_err(|error| from_lsm(&error))?;
    Ok(ExamineOutcome::Intact {
        position: IndexPosition::decode_if_current(entry, last_seqno),
        last_seqno,
    })
}

/// Salvages the tables under `dir`, and visits the newest value of each key. For an object that is
/// stored in `index/chunks`, `visit` gets the pointer instead of the data.
pub fn visit_salvaged(
    dir: &Path,
    checkpoint_group: Option<u64>,
    visit: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<(), IndexError> {
    finish_legacy_rebuild(dir).map_err(|error| from_io(&error))?;
    let gaps = Gaps::open(dir)?;
    let mut repairer = Repairer::new(dir, &gaps);
    let manifest = match repairer.read_or_rebuild_manifest(checkpoint_group) {
        // No table is left.
        Err(IndexError::Corrupt { .. }) => return Ok(()),
        manifest => manifest?,
    };
    repairer.salvage_tables(&manifest, |_| true)?;

    let table_files = TableFiles::new(&repairer.keyspace_dir);
    let manifest = Manifest::read(&repairer.keyspace_dir)?;
    let tables = manifest
        .tables()
        .map(|listed_table| table_files.open(*listed_table))
        .collect::<Result<Vec<_>, _>>()?;
    for entry in tables::newest_values(&tables) {
        let entry = entry?;
        visit(&entry.key.user_key, &entry.value);
    }
    Ok(())
}

fn keyspace_dir_in(dir: &Path) -> PathBuf {
    dir.join(DB_DIR).join(KEYSPACE_DIR)
}

fn finish_legacy_rebuild(dir: &Path) -> io::Result<()> {
    remove_dir(&dir.join(PARTIAL_REBUILD_DIR))?;
    if !dir.join(COMPLETE_REBUILD_DIR).exists() {
        return Ok(());
    }

    if dir.join(DB_DIR).exists() {
        data_dir::rename_as_lost(&dir.join(DB_DIR))?;
    }
    fs::rename(dir.join(COMPLETE_REBUILD_DIR), dir.join(DB_DIR))?;
    sync_dir(dir)
}
