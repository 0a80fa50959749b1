//! *Salvages* damaged tables of the LSM tree: copies their readable entries to new tables, and
//! reports the key ranges that were lost. A salvage writes only new files. Nothing changes for
//! readers until the caller installs the new manifest (the list of tables), so a salvage can be
//! interrupted and repeated.
//!
//! A lost entry may have replaced a value in an older table, and that value must not reappear. The
//! damaged table's Bloom filter shows which keys were probably lost. The new table hides each such
//! key's older value with an empty value. An empty value has no valid checksum, so reads report the
//! key as damaged.
//!
//! If the damaged table does not open, its Bloom filter is unavailable. Older values in the lost
//! range then stay visible, and are reported as [possibly outdated](LostRange::may_be_outdated).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{InternalValue, SeqNo, Table, TableId, UserKey, ValueType};

use crate::index::blocks::{self, TablePiece};
use crate::index::fjall::{from_io, from_lsm};
use crate::index::manifest::{self, ListedTable, Manifest, Run};
use crate::index::tables::{self, NewTable, TableFiles};
use crate::index::{END_OF_KEYS, IndexError, guard};

/// The size at which a merge starts a new output table. The library lsm-tree uses the same size for
/// its compactions.
const TABLE_BYTES: u64 = 64 * 1024 * 1024;
/// At most this many damaged tables are kept for inspection, so that a failing disk does not fill
/// up with them.
const KEPT_TABLES_MAX: usize = 4;

/// Keys whose entries may be lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostRange {
    pub keys: Range<Vec<u8>>,
    /// Whether the remaining values in the range may be outdated. If false, they are current, but
    /// keys may be missing.
    pub may_be_outdated: bool,
}

impl LostRange {
    pub fn everything(may_be_outdated: bool) -> Self {
        Self {
            keys: Vec::new()..END_OF_KEYS.to_vec(),
            may_be_outdated,
        }
    }
}

/// New tables that are on disk, but not in the manifest yet.
#[derive(Default)]
pub(super) struct Replacements {
    /// The replacement for each damaged table, or `None` if nothing in that table was readable.
    tables: BTreeMap<TableId, Option<ListedTable>>,
    pub lost_ranges: Vec<LostRange>,
}

impl Replacements {
    pub fn apply_to(&self, manifest: &mut Manifest) {
        for (damaged_id, replacement) in &self.tables {
            manifest.replace(*damaged_id, *replacement);
        }
    }
}

/// Salvages the tables of the tree in the directory `keyspace_dir`. No compaction may run
/// meanwhile.
pub(super) struct Salvage<'a> {
    keyspace_dir: PathBuf,
    files: TableFiles,
    allocate_id: &'a mut dyn FnMut() -> TableId,
    /// The table files created so far. They are removed if the salvage fails.
    created_ids: Vec<TableId>,
}

impl<'a> Salvage<'a> {
    pub fn new(keyspace_dir: &Path, allocate_id: &'a mut dyn FnMut() -> TableId) -> Self {
        Self {
            keyspace_dir: keyspace_dir.to_owned(),
            files: TableFiles::new(keyspace_dir),
            allocate_id,
            created_ids: Vec::new(),
        }
    }

    /// Writes a replacement for each damaged table in the manifest.
    pub fn replace(
        mut self,
        manifest: &Manifest,
        damaged_ids: &BTreeSet<TableId>,
    ) -> Result<Replacements, IndexError> {
        let result = self.write_replacements(manifest, damaged_ids);
        self.remove_new_files_on_error(result)
    }

    /// Builds a new manifest for a tree whose manifest is lost, by merging all table files into a
    /// new last level. Any key may be missing from the result.
    pub fn rebuild_manifest(mut self) -> Result<Manifest, IndexError> {
        let result = self.merge_all();
        self.remove_new_files_on_error(result)
    }

    fn remove_new_files_on_error<T>(&self, result: Result<T, IndexError>) -> Result<T, IndexError> {
        if result.is_err() {
            for id in &self.created_ids {
                let _best_effort = fs::remove_file(self.files.path(*id));
            }
        }
        result
    }

    fn write_replacements(
        &mut self,
        manifest: &Manifest,
        damaged_ids: &BTreeSet<TableId>,
    ) -> Result<Replacements, IndexError> {
        let mut replacements = Replacements::default();
        let mut open_tables = BTreeMap::new();
        for listed_table in manifest.tables() {
            match self.files.open(*listed_table) {
                Ok(table) => _ = open_tables.insert(listed_table.id, table),
                Err(_) if damaged_ids.contains(&listed_table.id) => {}
                Err(error) => return Err(error),
            }
        }

        // Start with the oldest sorted run, because repairing a table requires reading all older
        // tables.
        let runs: Vec<&Run> = manifest.runs().collect();
        let mut older_tables = Vec::new();
        for (run_index, run) in runs.iter().enumerate().rev() {
            let newer_tables = runs
                .iter()
                .take(run_index)
                .copied()
                .flatten()
                .filter_map(|listed_table| open_tables.get(&listed_table.id));
            let newer_tables: Vec<Table> = newer_tables.cloned().collect();
            let mut readable_tables = Vec::new();

            for (table_index, listed_table) in run.iter().enumerate() {
                let table = open_tables.get(&listed_table.id);
                if !damaged_ids.contains(&listed_table.id) {
                    readable_tables.extend(table.cloned());
                    continue;
                }

                let bounds = table.map_or_else(
                    || range_between_neighbours(run, table_index, &open_tables),
                    key_range_of,
                );
                let context = DamageContext {
                    table,
                    bounds,
                    newer_tables: &newer_tables,
                    older_tables: &older_tables,
                };
                let replacement = self.copy_readable_entries(
                    listed_table.id,
                    &context,
                    &mut replacements.lost_ranges,
                )?;
                readable_tables.extend(
                    replacement
                        .map(|replacement| self.files.open(replacement))
                        .transpose()?,
                );
                replacements.tables.insert(listed_table.id, replacement);
            }
            older_tables.extend(readable_tables);
        }
        Ok(replacements)
    }

    /// Copies the readable entries of one table, and adds the key ranges of its holes (unreadable
    /// parts) to `lost_ranges`.
    fn copy_readable_entries(
        &mut self,
        id: TableId,
        context: &DamageContext<'_>,
        lost_ranges: &mut Vec<LostRange>,
    ) -> Result<Option<ListedTable>, IndexError> {
        let file_bytes =
            blocks::read_file(&self.files.path(id)).map_err(|error| from_io(&error))?;
        let mut new_table = self.create_table()?;
        let mut next_key_min = context.bounds.start.clone();
        let mut is_after_hole = false;

        for piece in blocks::read_pieces(&file_bytes) {
            let entries = match piece {
                TablePiece::Entries(entries) if context.is_plausible(&entries, &next_key_min) => {
                    entries
                }
                TablePiece::Entries(_) | TablePiece::Damaged => {
                    is_after_hole = true;
                    continue;
                }
            };

            for entry in entries {
                if std::mem::take(&mut is_after_hole) {
                    lost_ranges.extend(
                        context.handle_hole(
                            next_key_min..entry.key.user_key.to_vec(),
                            &mut new_table,
                        )?,
                    );
                }
                next_key_min = successor_key(&entry.key.user_key);
                new_table.write(entry)?;
            }
        }

        if is_after_hole {
            lost_ranges.extend(
                context.handle_hole(next_key_min..context.bounds.end.clone(), &mut new_table)?,
            );
        }
        new_table.finish()
    }

    fn merge_all(&mut self) -> Result<Manifest, IndexError> {
        let mut input_tables = Vec::new();
        for id in manifest::table_file_ids(&self.keyspace_dir).map_err(|error| from_io(&error))? {
            match self.files.open_unlisted(id) {
                Ok(table) if table.iter().all(|entry| entry.is_ok()) => input_tables.push(table),
                Ok(_) | Err(_) => {
                    let bounds = Vec::new()..successor_key(&END_OF_KEYS);
                    let context = DamageContext {
                        table: None,
                        bounds,
                        newer_tables: &[],
                        older_tables: &[],
                    };
                    let salvaged_table =
                        self.copy_readable_entries(id, &context, &mut Vec::new())?;
                    input_tables.extend(
                        salvaged_table
                            .map(|salvaged_table| self.files.open(salvaged_table))
                            .transpose()?,
                    );
                }
            }
        }

        let mut run = Run::new();
        let mut new_table = self.create_table()?;
        for entry in tables::newest_values(&input_tables) {
            if new_table.uncompressed_bytes() >= TABLE_BYTES {
                run.extend(std::mem::replace(&mut new_table, self.create_table()?).finish()?);
            }
            new_table.write(entry?)?;
        }
        run.extend(new_table.finish()?);
        Ok(Manifest::with_last_level(run))
    }

    fn create_table(&mut self) -> Result<NewTable, IndexError> {
        let id = (self.allocate_id)();
        self.created_ids.push(id);
        self.files.create(id)
    }
}

/// What is known about a damaged table.
struct DamageContext<'a> {
    /// The damaged table, or `None` if it does not open.
    table: Option<&'a Table>,
    /// The table's keys lie in this range.
    bounds: Range<Vec<u8>>,
    newer_tables: &'a [Table],
    older_tables: &'a [Table],
}

impl DamageContext<'_> {
    /// Whether a block's entries appear to belong to this table. After a damaged block header,
    /// `blocks::read_pieces` searches for the next one, and may mistake a stored value for a block.
    fn is_plausible(&self, entries: &[InternalValue], next_key_min: &[u8]) -> bool {
        let (Some(first_entry), Some(last_entry)) = (entries.first(), entries.last()) else {
            return false;
        };
        let first_key = &*first_entry.key.user_key;
        let is_in_order = next_key_min <= first_key && *last_entry.key.user_key < *self.bounds.end;

        let lacks_first_key = |table: &Table| {
            matches!(
                table.get(first_key, SeqNo::MAX, Builder::get_hash(first_key)),
                Ok(None)
            )
        };
        is_in_order && !self.table.is_some_and(lacks_first_key)
    }

    /// Handles a hole (an unreadable part of the table) that spans `keys`. Returns the lost range,
    /// or `None` if the range is empty.
    ///
    /// Writes an empty value to hide each older value that a lost entry probably replaced.
    fn handle_hole(
        &self,
        keys: Range<Vec<u8>>,
        new_table: &mut NewTable,
    ) -> Result<Option<LostRange>, IndexError> {
        let keys = keys.start..keys.end.min(END_OF_KEYS.to_vec());
        if keys.is_empty() {
            return Ok(None);
        }

        let range = UserKey::from(&keys.start)..UserKey::from(&keys.end);
        let mut older_entries = self
            .older_tables
            .iter()
            .flat_map(|table| table.range(range.clone()));
        // Without the table's Bloom filter, the replaced values cannot be identified and hidden.
        let Some(table) = self.table else {
            let may_be_outdated = older_entries.next().is_some();
            return Ok(Some(LostRange {
                keys,
                may_be_outdated,
            }));
        };

        let mut replaced_seqnos = BTreeMap::<UserKey, SeqNo>::new();
        for entry in older_entries {
            let entry = entry.map_err(|error| from_lsm(&error))?;
            let key = entry.key.user_key;

            // If the Bloom filter contains the key, the lookup reads the damaged block and fails.
            // If the filter lacks the key, the lookup returns `Ok(None)`. So a failure means that
            // the key was probably in the hole.
            let was_in_hole = table
                .get(&key, SeqNo::MAX, Builder::get_hash(&key))
                .is_err();
            if was_in_hole && !matches!(guard::find_entry(self.newer_tables, &key), Ok(Some(_))) {
                let seqno = replaced_seqnos.entry(key).or_default();
                *seqno = entry.key.seqno.max(*seqno);
            }
        }

        for (key, seqno) in replaced_seqnos {
            new_table.write(InternalValue::from_components(
                key,
                [],
                seqno + 1,
                ValueType::Value,
            ))?;
        }
        Ok(Some(LostRange {
            keys,
            may_be_outdated: false,
        }))
    }
}

fn key_range_of(table: &Table) -> Range<Vec<u8>> {
    table.metadata.key_range.min().to_vec()..successor_key(table.metadata.key_range.max())
}

/// Bounds the keys of a table that cannot be opened. Returns the key range between its nearest
/// readable neighbours in the run.
fn range_between_neighbours(
    run: &Run,
    table_index: usize,
    open_tables: &BTreeMap<TableId, Table>,
) -> Range<Vec<u8>> {
    let previous_table = run
        .iter()
        .take(table_index)
        .rev()
        .find_map(|listed_table| open_tables.get(&listed_table.id));
    let next_table = run
        .iter()
        .skip(table_index + 1)
        .find_map(|listed_table| open_tables.get(&listed_table.id));

    let start = previous_table.map_or_else(Vec::new, |table| key_range_of(table).end);
    start
        ..next_table.map_or_else(
            || successor_key(&END_OF_KEYS),
            |table| key_range_of(table).start,
        )
}

fn successor_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Hard-links damaged tables into `dir` for inspection, because the next open deletes them.
pub(super) fn keep_for_inspection(
    keyspace_dir: &Path,
    damaged_ids: &BTreeSet<TableId>,
    dir: &Path,
) {
    for id in damaged_ids {
        let path = manifest::table_path(keyspace_dir, *id);
        let result = fs::create_dir_all(dir).and_then(|()| {
            let has_room = fs::read_dir(dir)?.count() < KEPT_TABLES_MAX;
            if has_room && path.exists() {
                fs::hard_link(&path, dir.join(format!("table-{id}")))
            } else {
                Ok(())
            }
        });

        if let Err(error) = result {
            tracing::warn!(%error, table = id, "a damaged table cannot be kept for inspection");
        }
    }
}
