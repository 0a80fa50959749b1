//! Frees the disk space of removed and replaced values (garbage). The LSM engine compacts only when
//! writes fill a level, so without further writes the garbage would stay forever. A *reclaim pass*
//! measures the garbage in each table, then rewrites the tables that have enough garbage. A pass
//! needs only enough free space for the live part of one table, and stores no state on disk.

use std::collections::BTreeMap;

use lsm_tree::{Result, Table, TableId};

use crate::index::guard;
use crate::index::levels::{CompactionOutcome, Levels, MERGE_BYTES_MAX, total_file_bytes};

#[cfg(test)]
mod tests;

/// The minimum amount of garbage for a reclaim pass. Smaller amounts are left to ordinary
/// compactions.
const GARBAGE_BYTES_MIN: u64 = 1024 * 1024;
/// A table is rewritten once its garbage reaches `table size / GARBAGE_DIVISOR`. Rewriting tables
/// with less garbage would cause more wear on flash memory.
const GARBAGE_DIVISOR: u64 = 10;
/// Replaces [`GARBAGE_DIVISOR`] while the disk is short of space.
const LOW_SPACE_GARBAGE_DIVISOR: u64 = 100;
/// An index with at most this much live data is rewritten in a single merge, unless its total size
/// exceeds `MERGE_BYTES_MAX`.
const SMALL_INDEX_BYTES: u64 = 64 * 1024 * 1024;
/// The approximate bytes that a table stores for an entry besides its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 8;

/// Estimated bytes on disk that no read needs.
#[derive(Debug, Clone, Copy, Default)]
struct Garbage {
    /// Values that a newer entry replaces or removes.
    value_bytes: u64,
    /// Tombstones. Only a merge into the last level drops them.
    tombstone_bytes: u64,
}

/// Whether there is enough new garbage to start a pass. The index as a whole needs only half the
/// garbage ratio at which a table is rewritten, because garbage is spread unevenly over the tables.
pub(super) fn is_worth_measuring(garbage_bytes: u64, index_bytes: u64) -> bool {
    garbage_bytes >= GARBAGE_BYTES_MIN.max(index_bytes / GARBAGE_DIVISOR / 2)
}

/// One reclaim pass over all tables. It advances in steps, so that flushes and ordinary compactions
/// can run between the steps.
pub(super) struct ReclaimPass {
    garbage_divisor: u64,
    index_bytes_at_start: u64,
    unmeasured_table_ids: Vec<TableId>,
    garbage_by_table: BTreeMap<TableId, Garbage>,
    /// The tables still to rewrite, in reverse order: the table with the least live data is popped
    /// first. `None` until all tables are measured.
    tables_to_rewrite: Option<Vec<TableId>>,
}

impl ReclaimPass {
    pub(super) fn begin(levels: &Levels, is_short_of_space: bool) -> Self {
        let garbage_divisor = if is_short_of_space {
            LOW_SPACE_GARBAGE_DIVISOR
        } else {
            GARBAGE_DIVISOR
        };
        let tables = levels.tables();
        let unmeasured_table_ids = tables.iter().map(Table::id).collect();
        Self {
            garbage_divisor,
            index_bytes_at_start: total_file_bytes(&tables),
            unmeasured_table_ids,
            garbage_by_table: BTreeMap::new(),
            tables_to_rewrite: None,
        }
    }

    pub(super) fn index_bytes_at_start(&self) -> u64 {
        self.index_bytes_at_start
    }

    /// Runs one step: measures a table, chooses the tables to rewrite, or rewrites a table. Returns
    /// the outcome if the pass has ended, and `None` if more steps follow.
    pub(super) fn step(&mut self, levels: &Levels) -> Result<Option<CompactionOutcome>> {
        if let Some(id) = self.unmeasured_table_ids.pop() {
            let measure = || {
                levels
                    .table_with_newer_tables(id)
                    .map(|(table, newer_tables)| measure_garbage(&table, &newer_tables))
                    .transpose()
            };
            self.garbage_by_table.extend(
                levels
                    .with_background_flushes(measure)?
                    .map(|garbage| (id, garbage)),
            );
            return Ok(None);
        }

        let Some(tables_to_rewrite) = &mut self.tables_to_rewrite else {
            return self.choose_tables(levels);
        };
        let Some(id) = tables_to_rewrite.pop() else {
            return Ok(Some(CompactionOutcome::Done));
        };
        let Some(live_bytes) = levels
            .table_with_newer_tables(id)
            .map(|(table, _)| self.live_bytes(&[table]))
        else {
            return Ok(None);
        };

        let level_0_bytes = self.live_bytes(&levels.level_tables(0));
        if levels.drain_level_0(level_0_bytes)? == CompactionOutcome::NoDiskSpace {
            return Ok(Some(CompactionOutcome::NoDiskSpace));
        }

        // A rewrite needs an empty level 0. If a flush has refilled the level meanwhile, retry this
        // table in the next step.
        if !levels.level_tables(0).is_empty() {
            self.tables_to_rewrite.get_or_insert_default().push(id);
            return Ok(None);
        }

        match levels.rewrite_table(id, live_bytes)? {
            CompactionOutcome::NoDiskSpace => Ok(Some(CompactionOutcome::NoDiskSpace)),
            CompactionOutcome::Done | CompactionOutcome::NothingToDo => Ok(None),
        }
    }

    fn choose_tables(&mut self, levels: &Levels) -> Result<Option<CompactionOutcome>> {
        let mut tables = levels.tables();
        let total_bytes = total_file_bytes(&tables);
        let tombstone_bytes = tables
            .iter()
            .map(|table| self.garbage_of(table).tombstone_bytes)
            .sum();
        let live_bytes = self.live_bytes(&tables).saturating_sub(tombstone_bytes);

        let is_small_index = live_bytes <= SMALL_INDEX_BYTES && total_bytes <= MERGE_BYTES_MAX;
        if is_small_index
            && self.is_worth_rewriting(total_bytes - live_bytes, total_bytes)
            && levels.merge_all(live_bytes)? == CompactionOutcome::Done
        {
            return Ok(Some(CompactionOutcome::Done));
        }

        tables.retain(|table| {
            self.garbage_of(table).value_bytes * self.garbage_divisor >= table.metadata.file_size
        });

        // Before the first rewrite, level 0 must be merged into a lower level. To allow for that
        // cost, compare the garbage with the whole index (up to `MERGE_BYTES_MAX`), not just with
        // the chosen tables.
        if !self.is_worth_rewriting(
            total_file_bytes(&tables) - self.live_bytes(&tables),
            total_bytes.min(MERGE_BYTES_MAX),
        ) {
            return Ok(Some(CompactionOutcome::NothingToDo));
        }

        tables.sort_by_key(|table| self.live_bytes(std::slice::from_ref(table)));
        self.tables_to_rewrite = Some(tables.iter().rev().map(Table::id).collect());
        Ok(None)
    }

    fn is_worth_rewriting(&self, garbage_bytes: u64, total_bytes: u64) -> bool {
        garbage_bytes >= GARBAGE_BYTES_MIN.max(total_bytes / self.garbage_divisor)
    }

    fn garbage_of(&self, table: &Table) -> Garbage {
        self.garbage_by_table
            .get(&table.id())
            .copied()
            .unwrap_or_default()
    }

    fn live_bytes(&self, tables: &[Table]) -> u64 {
        total_file_bytes(tables).saturating_sub(
            tables
                .iter()
                .map(|table| self.garbage_of(table).value_bytes)
                .sum(),
        )
    }
}

fn measure_garbage(table: &Table, newer_tables: &[Table]) -> Result<Garbage> {
    if newer_tables.is_empty() && table.tombstone_count() == 0 {
        return Ok(Garbage::default());
    }

    let mut total_bytes = 0;
    let mut garbage = Garbage::default();
    let mut previous_key = None;
    for entry in table.scan()? {
        let entry = entry?;
        let key = &entry.key.user_key;
        let entry_bytes = (key.len() + entry.value.len()) as u64 + ENTRY_OVERHEAD_BYTES;
        total_bytes += entry_bytes;
        if entry.is_tombstone() {
            garbage.tombstone_bytes += entry_bytes;
        } else if previous_key.as_ref() == Some(key)
            || guard::find_entry(newer_tables, key)?.is_some()
        {
            garbage.value_bytes += entry_bytes;
        }
        previous_key = Some(entry.key.user_key);
    }

    // The sizes are scaled to the size of the file, because a table may be compressed.
    let to_disk_bytes =
        |bytes: u64| bytes.saturating_mul(table.metadata.file_size) / total_bytes.max(1);
    Ok(Garbage {
        value_bytes: to_disk_bytes(garbage.value_bytes),
        tombstone_bytes: to_disk_bytes(garbage.tombstone_bytes),
    })
}
