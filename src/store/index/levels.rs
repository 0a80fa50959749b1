//! The operations that change the tables of the storage index: flushing memtables, merging
//! (compacting) tables, and rewriting one table. The index is a leveled LSM tree, built on the
//! library lsm-tree (the *engine*). Every step leaves a valid tree on disk.
//!
//! Only the compactor's thread runs compactions, so the levels do not change between choosing a
//! compaction and starting it. While a long merge runs, a helper thread may flush to level 0.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, io, panic, thread};

use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, MoveDown, PullDown};
use lsm_tree::table::Writer;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Result, SeqNo, Table, TableId};

use crate::index::fjall::{CURRENT_FILE, LEVEL_0_RUNS_MAX, from_lsm};
use crate::index::guard::CompactionGuard;
use crate::index::view::ViewPublisher;
use crate::index::{IndexError, guard};

/// The deepest level. Flushes write to level 0, the top level. The other levels fill from the
/// deepest upward. A level is *used* if it holds a table.
const LAST_LEVEL: u8 = 6;
/// The engine's default table size.
const TABLE_BYTES: u64 = 64 * 1024 * 1024;
/// The engine's default for the number of tables at which level 0 is compacted.
const LEVEL_0_COMPACTION_TRIGGER: usize = 4;
/// Level 0 is merged into itself (an intra-L0 compaction) if a merge into the next level would read
/// more than this multiple of the size of level 0.
const SELF_MERGE_SIZE_RATIO: u64 = 8;
/// Level 0 is merged into itself only while it is also smaller than this.
const LEVEL_0_SELF_MERGE_BYTES_MAX: u64 = TABLE_BYTES / 2;
/// The input size above which Ringfort avoids a merge, if it has an alternative. The limit does not
/// apply to merges that the engine plans.
pub(super) const MERGE_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// During a long merge, a helper thread flushes the sealed memtables at this interval.
const BACKGROUND_FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// The sequence number below which the engine may drop a key's replaced versions. The maximum lets
/// it drop all of them. That is safe because a read needs only the newest version, and a scan holds
/// its own references to the tables.
const GC_WATERMARK: SeqNo = SeqNo::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CompactionOutcome {
    Done,
    NothingToDo,
    NoDiskSpace,
}

pub(super) struct Levels {
    tree: AnyTree,
    views: Arc<ViewPublisher>,
    compaction_guard: Arc<CompactionGuard>,
}

/// The total size of the tables on disk.
pub(super) fn total_file_bytes<'a>(tables: impl IntoIterator<Item = &'a Table>) -> u64 {
    tables
        .into_iter()
        .map(|table| table.metadata.file_size)
        .sum()
}

impl Levels {
    pub(super) fn new(views: Arc<ViewPublisher>, compaction_guard: Arc<CompactionGuard>) -> Self {
        Self {
            tree: views.current().tree.clone(),
            views,
            compaction_guard,
        }
    }

    /// All tables in the order in which a read searches them: the newest first.
    pub(super) fn tables(&self) -> Vec<Table> {
        self.tree.current_version().iter_tables().cloned().collect()
    }

    pub(super) fn level_tables(&self, level: u8) -> Vec<Table> {
        let version = self.tree.current_version();
        let runs = version
            .level(level.into())
            .into_iter()
            .flat_map(|level| level.iter());
        runs.flat_map(|run| run.iter()).cloned().collect()
    }

    /// The non-empty levels other than level 0, in ascending order.
    fn used_levels(&self) -> Vec<u8> {
        (1..=LAST_LEVEL)
            .filter(|level| !self.level_tables(*level).is_empty())
            .collect()
    }

    /// Returns table `id` and the tables that may hold newer entries for its keys. `None` if a
    /// compaction has removed table `id`.
    pub(super) fn table_with_newer_tables(&self, id: TableId) -> Option<(Table, Vec<Table>)> {
        let mut newer_tables = self.tables();
        newer_tables.truncate(newer_tables.iter().position(|table| table.id() == id)? + 1);
        let table = newer_tables.pop()?;
        newer_tables.retain(|other| {
            other
                .metadata
                .key_range
                .overlaps_with_key_range(&table.metadata.key_range)
        });
        Some((table, newer_tables))
    }

    /// Flushes the sealed (read-only) memtables, and returns the new tables.
    pub(super) fn flush(&self) -> Result<Vec<Table>> {
        let first_new_id = self.tree.next_table_id();
        if self
            .tree
            .flush(&self.tree.get_flush_lock(), GC_WATERMARK)?
            .is_some()
        {
            self.views.refresh();
        }
        Ok(self
            .level_tables(0)
            .into_iter()
            .filter(|table| table.id() >= first_new_id)
            .collect())
    }

    pub(super) fn is_level_0_full(&self) -> bool {
        self.level_tables(0).len() >= LEVEL_0_COMPACTION_TRIGGER
    }

    /// Runs the engine's next ordinary compaction, or a smaller one if the disk has no room for it.
    pub(super) fn compact(&self) -> Result<CompactionOutcome> {
        let strategy = Leveled::default();
        let level_0_tables = self.level_tables(0);
        let input_bytes = match self.preview_compaction(&strategy) {
            Choice::DoNothing => return Ok(CompactionOutcome::NothingToDo),
            Choice::Move(_) | Choice::Drop(_) => 0,
            Choice::Merge(input) => {
                let is_input = |table: &Table| input.table_ids.contains(&table.id());
                let input_bytes =
                    total_file_bytes(self.tables().iter().filter(|table| is_input(table)));

                // Even a tiny table of level 0 spans the whole key range, so merging it down would
                // rewrite the whole next level.
                let is_level_0_small = total_file_bytes(&level_0_tables)
                    < LEVEL_0_SELF_MERGE_BYTES_MAX.min(input_bytes / SELF_MERGE_SIZE_RATIO);
                if is_level_0_small
                    && level_0_tables.iter().any(is_input)
                    && self.compact_if_room(total_file_bytes(&level_0_tables), || {
                        self.run_strategy(PullDown(0, 0))
                    })? == CompactionOutcome::Done
                {
                    return Ok(CompactionOutcome::Done);
                }
                input_bytes
            }
        };

        let outcome = self.compact_if_room(input_bytes, || {
            self.with_background_flushes(|| self.run_strategy(strategy))
        })?;
        if outcome == CompactionOutcome::Done || level_0_tables.len() < LEVEL_0_COMPACTION_TRIGGER {
            return Ok(outcome);
        }

        if self.tree.l0_run_count() < LEVEL_0_RUNS_MAX {
            return self.drain_level_0(total_file_bytes(&level_0_tables));
        }

        // Level 0 is at its limit, which blocks all writes. So pass a size of 0, to attempt the
        // merge even if disk space seems short. If space does run out, that is now an error.
        match self.drain_level_0(0)? {
            CompactionOutcome::NoDiskSpace => {
                Err(io::Error::from(io::ErrorKind::StorageFull).into())
            }
            outcome @ (CompactionOutcome::Done | CompactionOutcome::NothingToDo) => Ok(outcome),
        }
    }

    /// Merges all tables into the last level, which also drops tombstones.
    pub(super) fn merge_all(&self, estimated_output_bytes: u64) -> Result<CompactionOutcome> {
        let merge = || self.publish_view(self.tree.major_compact(TABLE_BYTES, GC_WATERMARK));
        self.compact_if_room(estimated_output_bytes, || {
            self.with_background_flushes(merge)
        })
    }

    /// Merges level 0 into the next used level, or into the last level if none is used. Tables that
    /// are flushed meanwhile stay in level 0.
    ///
    /// If that merge would be too large, writes to the empty level just above the next used level
    /// instead. The exception is when that would leave no empty level for `rewrite_table`.
    pub(super) fn drain_level_0(&self, estimated_level_0_bytes: u64) -> Result<CompactionOutcome> {
        if self.level_tables(0).is_empty() {
            return Ok(CompactionOutcome::NothingToDo);
        }

        let next_used_level = self.used_levels().first().copied().unwrap_or(LAST_LEVEL);
        let merged_bytes =
            estimated_level_0_bytes + total_file_bytes(&self.level_tables(next_used_level));
        // `rewrite_table` needs one empty level. If the next used level is 1 or 2, none can be
        // spared, so merge into that level whatever the size.
        if next_used_level <= 2
            || (merged_bytes <= MERGE_BYTES_MAX && self.compaction_guard.has_room(merged_bytes))
        {
            self.compact_if_room(merged_bytes, || {
                self.with_background_flushes(|| self.run_strategy(PullDown(0, next_used_level)))
            })
        } else {
            self.compact_if_room(estimated_level_0_bytes, || {
                self.run_strategy(PullDown(0, next_used_level - 1))
            })
        }
    }

    /// Rewrites one table without the values that newer tables replace or remove. Level 0 must be
    /// empty.
    ///
    /// The engine has no call for this, and allows no custom strategy. So this function makes the
    /// leveled strategy choose the table:
    ///
    /// 1. Empty the level above the table.
    /// 2. Put a *marker table* there, with a single entry for one of the table's keys.
    /// 3. Merge that level into the next. Only the table to rewrite overlaps the marker, so only
    ///    these two are merged. The [`CompactionGuard`] drops the replaced values meanwhile.
    pub(super) fn rewrite_table(
        &self,
        id: TableId,
        estimated_output_bytes: u64,
    ) -> Result<CompactionOutcome> {
        if self.merge_leftover_marker()? == CompactionOutcome::NoDiskSpace {
            return Ok(CompactionOutcome::NoDiskSpace);
        }

        let Some((table, newer_tables)) = self.table_with_newer_tables(id) else {
            return Ok(CompactionOutcome::NothingToDo);
        };

        // The rewrite moves whole levels, and a move treats all tables of a level as one sorted
        // run. That is correct only if the level already has a single run.
        let has_single_runs = self
            .tree
            .current_version()
            .iter_levels()
            .all(|level| level.run_count() <= 1);
        if newer_tables.is_empty()
            || !has_single_runs
            || !self.level_tables(0).is_empty()
            || self.used_levels().len() == usize::from(LAST_LEVEL)
        {
            return Ok(CompactionOutcome::NothingToDo);
        }

        // The marker table holds a copy of the newest entry for the table's first key. So the
        // marker affects no read, even if a crash leaves it on another level.
        let Some(marker_entry) = guard::find_entry(&self.tables(), table.metadata.key_range.min())?
        else {
            return Ok(CompactionOutcome::NothingToDo);
        };

        self.compact_if_room(estimated_output_bytes, || {
            self.move_levels_down()?;

            let is_above_table = |level: &u8| {
                self.level_tables(*level)
                    .iter()
                    .all(|table| table.id() != id)
            };
            let levels_above: Vec<u8> = self
                .used_levels()
                .into_iter()
                .take_while(is_above_table)
                .collect();
            let Some(marker_level) = levels_above.last() else {
                return Ok(());
            };
            levels_above
                .iter()
                .try_for_each(|level| self.run_strategy(MoveDown(*level, level - 1)))?;

            let marker_id = self.add_marker_table(marker_entry)?;
            self.run_strategy(MoveDown(0, *marker_level))?;

            let strategy = strategy_to_merge_level(levels_above.len());
            // Merge only if the input is exactly the marker and the table. With any other input,
            // the `CompactionGuard` could drop the newest value of a key.
            if let Choice::Merge(input) = self.preview_compaction(&strategy)
                && input.table_ids == [marker_id, id].into_iter().collect()
            {
                self.compaction_guard
                    .dropping_keys_of(newer_tables, || self.run_strategy(strategy))?;
            }
            self.move_levels_down()
        })
    }

    /// Frees a level for [`Self::rewrite_table`] if all levels are in use. An interrupted rewrite
    /// leaves its marker table alone on a level. This function finds such a level, and merges the
    /// level above into it.
    fn merge_leftover_marker(&self) -> Result<CompactionOutcome> {
        let has_only_marker = |level: &u8| matches!(&self.level_tables(*level)[..], [table] if table.metadata.item_count == 1);
        let Some(level) = (2..LAST_LEVEL).find(has_only_marker) else {
            return Ok(CompactionOutcome::NothingToDo);
        };
        if self.used_levels().len() != usize::from(LAST_LEVEL) {
            return Ok(CompactionOutcome::NothingToDo);
        }

        self.compact_if_room(total_file_bytes(&self.level_tables(level - 1)), || {
            self.run_strategy(PullDown(level - 1, level))
        })
    }

    /// Moves the used levels down to the deepest levels, in order, so that no empty level lies
    /// between or below them. Level 0 stays in place.
    fn move_levels_down(&self) -> Result<()> {
        let moves = self
            .used_levels()
            .into_iter()
            .rev()
            .zip((1..=LAST_LEVEL).rev());
        moves
            .filter(|(from, to)| from != to)
            .try_for_each(|(from, to)| self.run_strategy(MoveDown(from, to)))
    }

    /// Adds a table with one entry to level 0.
    fn add_marker_table(&self, marker_entry: InternalValue) -> Result<TableId> {
        let id = self.tree.get_next_table_id();
        let config = self.tree.tree_config();
        let path = config
            .path
            .join(lsm_tree::file::TABLES_FOLDER)
            .join(id.to_string());

        let mut writer = Writer::new(path.clone(), id, 0)?;
        writer.write(marker_entry)?;
        let (_, checksum) = writer.finish()?.ok_or(lsm_tree::Error::Unrecoverable)?;

        let table = Table::recover(
            path,
            checksum,
            0,
            self.tree.id(),
            Arc::clone(&config.cache),
            None,
            false,
            false,
        )?;
        self.tree
            .register_tables(&[table], None, None, &[], GC_WATERMARK)?;
        Ok(id)
    }

    fn preview_compaction(&self, strategy: &Leveled) -> Choice {
        strategy.choose(
            &self.tree.current_version(),
            self.tree.tree_config(),
            &Default::default(),
        )
    }

    fn run_strategy(&self, strategy: impl CompactionStrategy + 'static) -> Result<()> {
        self.publish_view(self.tree.compact(Arc::new(strategy), GC_WATERMARK))
    }

    /// Ends a compaction by publishing a new view (the list of tables that readers use). The input
    /// files are deleted once no reader holds the old view.
    fn publish_view(&self, result: Result<()>) -> Result<()> {
        self.compaction_guard
            .is_merge_finishing
            .store(false, Ordering::Release);
        self.views.refresh();
        result
    }

    /// Runs a merge or a table scan while a second thread flushes memtables. Without that thread, a
    /// journal checkpoint would wait for its flush until the merge ends, which can take a minute.
    ///
    /// `merge` must not write to level 0. Its output would count as newer than the tables flushed
    /// meanwhile, and would hide their values.
    pub(super) fn with_background_flushes<T>(
        &self,
        merge: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        thread::scope(|scope| {
            let (stop_sender, stop_receiver) = mpsc::sync_channel::<()>(0);
            let flusher = thread::Builder::new()
                .name("flusher".to_owned())
                .spawn_scoped(scope, move || {
                    while stop_receiver.recv_timeout(BACKGROUND_FLUSH_INTERVAL)
                        == Err(RecvTimeoutError::Timeout)
                    {
                        self.flush()?;
                    }
                    Ok(())
                });

            let merge_result = merge();
            drop(stop_sender);

            // If the thread could not be spawned, sealed memtables wait for the caller's next
            // flush.
            let Ok(flusher) = flusher else {
                return merge_result;
            };
            flusher
                .join()
                .unwrap_or_else(|panic_payload| panic::resume_unwind(panic_payload))
                .and(merge_result)
        })
    }

    /// Runs a compaction if the disk has room for its expected `output_bytes`. If the compaction
    /// fails, removes its unfinished tables.
    fn compact_if_room(
        &self,
        output_bytes: u64,
        compact: impl FnOnce() -> Result<()>,
    ) -> Result<CompactionOutcome> {
        if !self.compaction_guard.has_room(output_bytes) {
            return Ok(CompactionOutcome::NoDiskSpace);
        }

        let first_new_id = self.tree.next_table_id();
        let Err(error) = compact() else {
            return Ok(CompactionOutcome::Done);
        };

        let version = self.tree.current_version();
        let dir = &self.tree.tree_config().path;
        // If the manifest on disk is not the tree's current version, it may already list the new
        // tables. They must not be deleted then, so leave the cleanup to the next open.
        if !fs::read(dir.join(CURRENT_FILE))?.starts_with(&version.id().to_le_bytes()) {
            return Err(error);
        }

        for id in first_new_id..self.tree.next_table_id() {
            if version.iter_tables().all(|table| table.id() != id) {
                let _best_effort =
                    fs::remove_file(dir.join(lsm_tree::file::TABLES_FOLDER).join(id.to_string()));
            }
        }

        if matches!(from_lsm(&error), IndexError::Full { .. }) {
            Ok(CompactionOutcome::NoDiskSpace)
        } else {
            Err(error)
        }
    }
}

/// Returns a leveled strategy that merges one chosen level into the next, because it considers only
/// that level to be over capacity. `levels_above_count` is the number of used levels above the
/// chosen level.
fn strategy_to_merge_level(levels_above_count: usize) -> Leveled {
    // Each ratio is a level's capacity relative to the level above. The tiny ratio puts the chosen
    // level over capacity, and the huge one restores the capacity of the levels below it. The
    // threshold of 255 tables keeps level 0 from being chosen.
    let mut ratios = vec![10.0; levels_above_count.saturating_sub(1)];
    ratios.extend([1e-20, 1e22, 10.0]);
    Leveled::default()
        .with_l0_threshold(u8::MAX)
        .with_level_ratio_policy(ratios)
}
