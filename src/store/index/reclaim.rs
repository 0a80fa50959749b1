//! Returns the disk space of removed and replaced values. The engine compacts only when writes fill
//! a level, so on its own it would keep them for ever. A pass measures the garbage in each table,
//! then rewrites the tables where that pays. It needs free space for the live part of one table
//! only, and keeps no state on disk.

use std::collections::BTreeMap;

use lsm_tree::{Result, Table, TableId};

use crate::index::guard;
use crate::index::levels::{CompactionOutcome, Levels, MERGE_BYTES_MAX, bytes_of};

#[cfg(test)]
mod tests;

/// Less garbage than this is left to ordinary compactions.
const GARBAGE_BYTES_MIN: u64 = 1024 * 1024;
/// Data is rewritten when 1/N of it is garbage. This bounds the wear on flash memory.
const SHARE: u64 = 10;
/// Replaces [`SHARE`] while free space is below the reserve.
const SHARE_WHEN_SHORT: u64 = 100;
/// An index with at most this much live data is rewritten in one go.
const SMALL_INDEX_BYTES: u64 = 64 * 1024 * 1024;
/// What a table stores for an entry besides key and value, roughly.
const ENTRY_OVERHEAD_BYTES: u64 = 8;

/// Estimated bytes on disk that no read needs.
#[derive(Debug, Clone, Copy, Default)]
struct Garbage {
    /// Values that a newer entry replaces or removes.
    values: u64,
    /// Tombstones. Only a merge into the last level drops them.
    tombstones: u64,
}

/// Whether so much new garbage may have brought some tables of an index to their [`SHARE`].
pub(super) fn is_worth_measuring(garbage_bytes: u64, index_bytes: u64) -> bool {
    garbage_bytes >= GARBAGE_BYTES_MIN.max(index_bytes / SHARE / 2)
}

/// One pass over the tables, in steps, so that flushes and ordinary compactions run in between.
pub(super) struct Pass {
    share: u64,
    bytes_before: u64,
    unmeasured: Vec<TableId>,
    garbage: BTreeMap<TableId, Garbage>,
    /// The tables still to rewrite, the cheapest last. `None` before they are chosen.
    chosen: Option<Vec<TableId>>,
}

impl Pass {
    pub(super) fn begin(levels: &Levels, is_short: bool) -> Self {
        let share = if is_short { SHARE_WHEN_SHORT } else { SHARE };
        let tables = levels.tables();
        let unmeasured = tables.iter().map(Table::id).collect();
        Self {
            share,
            bytes_before: bytes_of(&tables),
            unmeasured,
            garbage: BTreeMap::new(),
            chosen: None,
        }
    }

    pub(super) fn bytes_before(&self) -> u64 {
        self.bytes_before
    }

    /// Measures or rewrites one table. Returns the outcome when the pass has ended.
    pub(super) fn step(&mut self, levels: &Levels) -> Result<Option<CompactionOutcome>> {
        if let Some(id) = self.unmeasured.pop() {
            let scan = || {
                levels
                    .with_newer(id)
                    .map(|(table, newer)| measure(&table, &newer))
                    .transpose()
            };
            self.garbage
                .extend(levels.with_flushes(scan)?.map(|garbage| (id, garbage)));
            return Ok(None);
        }

        let Some(chosen) = &mut self.chosen else {
            return self.choose(levels);
        };
        let Some(id) = chosen.pop() else {
            return Ok(Some(CompactionOutcome::Done));
        };
        let Some(live) = levels
            .with_newer(id)
            .map(|(table, _)| self.live_bytes(&[table]))
        else {
            return Ok(None);
        };

        let flushed = self.live_bytes(&levels.level(0));
        if levels.empty_level_0(flushed)? == CompactionOutcome::NoRoom {
            return Ok(Some(CompactionOutcome::NoRoom));
        }

        // A flush refilled level 0 during that merge, so the table is tried again.
        if !levels.level(0).is_empty() {
            self.chosen.get_or_insert_default().push(id);
            return Ok(None);
        }

        match levels.rewrite(id, live)? {
            CompactionOutcome::NoRoom => Ok(Some(CompactionOutcome::NoRoom)),
            CompactionOutcome::Done | CompactionOutcome::NothingToDo => Ok(None),
        }
    }

    fn choose(&mut self, levels: &Levels) -> Result<Option<CompactionOutcome>> {
        let mut tables = levels.tables();
        let total = bytes_of(&tables);
        let tombstones = tables
            .iter()
            .map(|table| self.garbage_of(table).tombstones)
            .sum();
        let live = self.live_bytes(&tables).saturating_sub(tombstones);

        let is_small = live <= SMALL_INDEX_BYTES && total <= MERGE_BYTES_MAX;
        if is_small
            && self.is_worth_rewriting(total - live, total)
            && levels.merge_all(live)? == CompactionOutcome::Done
        {
            return Ok(Some(CompactionOutcome::Done));
        }

        tables
            .retain(|table| self.garbage_of(table).values * self.share >= table.metadata.file_size);

        // The first rewrite also costs a merge of the upper levels.
        if !self.is_worth_rewriting(
            bytes_of(&tables) - self.live_bytes(&tables),
            total.min(MERGE_BYTES_MAX),
        ) {
            return Ok(Some(CompactionOutcome::NothingToDo));
        }

        tables.sort_by_key(|table| self.live_bytes(std::slice::from_ref(table)));
        self.chosen = Some(tables.iter().rev().map(Table::id).collect());
        Ok(None)
    }

    fn is_worth_rewriting(&self, garbage: u64, total: u64) -> bool {
        garbage >= GARBAGE_BYTES_MIN.max(total / self.share)
    }

    fn garbage_of(&self, table: &Table) -> Garbage {
        self.garbage.get(&table.id()).copied().unwrap_or_default()
    }

    fn live_bytes(&self, tables: &[Table]) -> u64 {
        bytes_of(tables).saturating_sub(
            tables
                .iter()
                .map(|table| self.garbage_of(table).values)
                .sum(),
        )
    }
}

fn measure(table: &Table, newer: &[Table]) -> Result<Garbage> {
    if newer.is_empty() && table.tombstone_count() == 0 {
        return Ok(Garbage::default());
    }

    let mut total_bytes = 0;
    let mut garbage = Garbage::default();
    let mut previous = None;
    for entry in table.scan()? {
        let entry = entry?;
        let key = &entry.key.user_key;
        let bytes = (key.len() + entry.value.len()) as u64 + ENTRY_OVERHEAD_BYTES;
        total_bytes += bytes;
        if entry.is_tombstone() {
            garbage.tombstones += bytes;
        } else if previous.as_ref() == Some(key) || guard::find(newer, key)?.is_some() {
            garbage.values += bytes;
        }
        previous = Some(entry.key.user_key);
    }

    // The sizes are scaled to the file, because a table may be compressed.
    let on_disk = |bytes: u64| bytes.saturating_mul(table.metadata.file_size) / total_bytes.max(1);
    Ok(Garbage {
        values: on_disk(garbage.values),
        tombstones: on_disk(garbage.tombstones),
    })
}
