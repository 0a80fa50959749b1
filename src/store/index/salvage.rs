//! Replaces damaged tables of the LSM tree by tables with their readable entries, and reports the
//! key ranges that were lost. It writes only new files. Nothing changes for readers until the
//! caller installs the new manifest (the list of tables), so a salvage can be interrupted and
//! repeated.
//!
//! A lost entry may have replaced a value in an older table, and that value must not reappear. If
//! the damaged table's Bloom filter contains the key, the new table gets an empty value for it,
//! which fails its checksum and so reads as damaged. If the filter is unreadable, the range is
//! reported as [possibly outdated](LostRange::may_be_outdated).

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

/// The size at which a merge begins its next table, as in the engine's own merges.
const TABLE_BYTES: u64 = 64 * 1024 * 1024;
/// At most this many damaged tables are kept for inspection, so that a failing disk does not fill
/// up with them.
const KEPT_TABLES_MAX: usize = 4;

/// Keys whose entries may be lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostRange {
    pub keys: Range<Vec<u8>>,
    /// Whether the values that are left in the range may be outdated. Otherwise they are current,
    /// but keys may be missing.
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

/// Salvages the tables of the tree in the directory `keyspace`. No merge may run meanwhile.
pub(super) struct Salvage<'a> {
    keyspace: PathBuf,
    files: TableFiles,
    next_id: &'a mut dyn FnMut() -> TableId,
    /// The table files created so far. They are removed if the salvage fails.
    created_ids: Vec<TableId>,
}

impl<'a> Salvage<'a> {
    pub fn new(keyspace: &Path, next_id: &'a mut dyn FnMut() -> TableId) -> Self {
        Self {
            keyspace: keyspace.to_owned(),
            files: TableFiles::new(keyspace),
            next_id,
            created_ids: Vec::new(),
        }
    }

    /// Writes a replacement for each damaged table in the manifest.
    pub fn replace(
        mut self,
        manifest: &Manifest,
        damaged: &BTreeSet<TableId>,
    ) -> Result<Replacements, IndexError> {
        let result = self.replace_all(manifest, damaged);
        self.remove_new_files_on_error(result)
    }

    /// Merges all table files into a new last level, for a keyspace whose manifest is lost. Any key
    /// may be missing from the result.
    pub fn merge_files(mut self) -> Result<Manifest, IndexError> {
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

    fn replace_all(
        &mut self,
        manifest: &Manifest,
        damaged: &BTreeSet<TableId>,
    ) -> Result<Replacements, IndexError> {
        let mut replacements = Replacements::default();
        let mut open_tables = BTreeMap::new();
        for listed in manifest.tables() {
            match self.files.open(*listed) {
                Ok(table) => _ = open_tables.insert(listed.id, table),
                Err(_) if damaged.contains(&listed.id) => {}
                Err(error) => return Err(error),
            }
        }

        // The oldest run is repaired first, so that all older tables are readable when a damaged
        // table is repaired.
        let runs: Vec<&Run> = manifest.runs().collect();
        let mut older = Vec::new();
        for (depth, run) in runs.iter().enumerate().rev() {
            let newer = runs
                .iter()
                .take(depth)
                .copied()
                .flatten()
                .filter_map(|listed| open_tables.get(&listed.id));
            let newer: Vec<Table> = newer.cloned().collect();
            let mut readable_tables = Vec::new();

            for (position, listed) in run.iter().enumerate() {
                let table = open_tables.get(&listed.id);
                if !damaged.contains(&listed.id) {
                    readable_tables.extend(table.cloned());
                    continue;
                }

                let bounds = table.map_or_else(
                    || range_between_neighbours(run, position, &open_tables),
                    range_of,
                );
                let context = DamageContext {
                    table,
                    bounds,
                    newer: &newer,
                    older: &older,
                };
                let replacement =
                    self.copy_readable_entries(listed.id, &context, &mut replacements.lost_ranges)?;
                readable_tables.extend(
                    replacement
                        .map(|replacement| self.files.open(replacement))
                        .transpose()?,
                );
                replacements.tables.insert(listed.id, replacement);
            }
            older.extend(readable_tables);
        }
        Ok(replacements)
    }

    /// Copies the readable entries of one table, and adds the key ranges of its holes (unreadable
    /// parts) to `lost`.
    fn copy_readable_entries(
        &mut self,
        id: TableId,
        context: &DamageContext<'_>,
        lost: &mut Vec<LostRange>,
    ) -> Result<Option<ListedTable>, IndexError> {
        let file = blocks::read_file(&self.files.path(id)).map_err(|error| from_io(&error))?;
        let mut new_table = self.create_table()?;
        let mut next_key = context.bounds.start.clone();
        let mut is_after_hole = false;

        for piece in blocks::read_pieces(&file) {
            let entries = match piece {
                TablePiece::Entries(entries) if context.is_plausible(&entries, &next_key) => {
                    entries
                }
                TablePiece::Entries(_) | TablePiece::Damaged => {
                    is_after_hole = true;
                    continue;
                }
            };

            for entry in entries {
                if std::mem::take(&mut is_after_hole) {
                    lost.extend(
                        context
                            .cover_hole(next_key..entry.key.user_key.to_vec(), &mut new_table)?,
                    );
                }
                next_key = successor_key(&entry.key.user_key);
                new_table.write(entry)?;
            }
        }

        if is_after_hole {
            lost.extend(context.cover_hole(next_key..context.bounds.end.clone(), &mut new_table)?);
        }
        new_table.finish()
    }

    fn merge_all(&mut self) -> Result<Manifest, IndexError> {
        let mut inputs = Vec::new();
        for id in manifest::table_file_ids(&self.keyspace).map_err(|error| from_io(&error))? {
            match self.files.open_unlisted(id) {
                Ok(table) if table.iter().all(|entry| entry.is_ok()) => inputs.push(table),
                Ok(_) | Err(_) => {
                    let bounds = Vec::new()..successor_key(&END_OF_KEYS);
                    let context = DamageContext {
                        table: None,
                        bounds,
                        newer: &[],
                        older: &[],
                    };
                    let copy = self.copy_readable_entries(id, &context, &mut Vec::new())?;
                    inputs.extend(copy.map(|copy| self.files.open(copy)).transpose()?);
                }
            }
        }

        let mut run = Run::new();
        let mut new_table = self.create_table()?;
        for entry in tables::newest_values(&inputs) {
            if new_table.bytes() >= TABLE_BYTES {
                run.extend(std::mem::replace(&mut new_table, self.create_table()?).finish()?);
            }
            new_table.write(entry?)?;
        }
        run.extend(new_table.finish()?);
        Ok(Manifest::of_last_level(run))
    }

    fn create_table(&mut self) -> Result<NewTable, IndexError> {
        let id = (self.next_id)();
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
    newer: &'a [Table],
    older: &'a [Table],
}

impl DamageContext<'_> {
    /// Whether a block belongs to this table. The search for the next block after a damaged header
    /// could mistake the bytes of a stored value for a block.
    fn is_plausible(&self, entries: &[InternalValue], next_key: &[u8]) -> bool {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return false;
        };
        let key = &*first.key.user_key;
        let is_in_order = next_key <= key && *last.key.user_key < *self.bounds.end;

        let lacks_first_key =
            |table: &Table| matches!(table.get(key, SeqNo::MAX, Builder::get_hash(key)), Ok(None));
        is_in_order && !self.table.is_some_and(lacks_first_key)
    }

    /// Handles a hole (an unreadable part of the table) with the range `keys`. For each key of an
    /// older table whose newer entry was in the hole, writes an empty value, so that the outdated
    /// value does not reappear. Returns the lost range, or `None` if the hole held no key.
    fn cover_hole(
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
            .older
            .iter()
            .flat_map(|table| table.range(range.clone()));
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

            // The lookup reads the damaged block, and so fails, only if the Bloom filter contains
            // the key. A failure therefore means that the key was probably in the hole.
            let was_in_hole = table
                .get(&key, SeqNo::MAX, Builder::get_hash(&key))
                .is_err();
            if was_in_hole && !matches!(guard::find_entry(self.newer, &key), Ok(Some(_))) {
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

fn range_of(table: &Table) -> Range<Vec<u8>> {
    table.metadata.key_range.min().to_vec()..successor_key(table.metadata.key_range.max())
}

/// The key range between the nearest tables before and after `position` that could be opened.
fn range_between_neighbours(
    run: &Run,
    position: usize,
    open_tables: &BTreeMap<TableId, Table>,
) -> Range<Vec<u8>> {
    let previous_table = run
        .iter()
        .take(position)
        .rev()
        .find_map(|listed| open_tables.get(&listed.id));
    let next_table = run
        .iter()
        .skip(position + 1)
        .find_map(|listed| open_tables.get(&listed.id));

    let start = previous_table.map_or_else(Vec::new, |table| range_of(table).end);
    start
        ..next_table.map_or_else(
            || successor_key(&END_OF_KEYS),
            |table| range_of(table).start,
        )
}

fn successor_key(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Hard-links damaged tables into `dir` for inspection, because the next open deletes them.
pub(super) fn keep_for_inspection(keyspace: &Path, damaged: &BTreeSet<TableId>, dir: &Path) {
    for id in damaged {
        let path = manifest::table_path(keyspace, *id);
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
