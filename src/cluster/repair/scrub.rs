//! Schedules the scrub, which reads all stored data once a day to find disk damage. The reading
//! itself is in `store::partition::summaries::scrub`. Two jobs take priority over the daily pass:
//! - Finding the extent of each new *gap*, a key range that damage has destroyed.
//! - Rebuilding missing Merkle trees, which the store keeps in its `summaries`.
//!
//! A *table* is a file of the LSM tree. On a running node, only the scrub replaces a damaged table.
//! A read or compaction that finds damage merely triggers a check of the files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::repair::lost_keys;
use ringfort_base::id::PartitionId;
use ringfort_base::limits::PARTITIONS;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::budget::{Budget, Priority};
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::gaps::Gap;
use ringfort_store::index::chunks::check::{DiskCheck, DiskCheckId};
use ringfort_store::partition::StoreError;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::summaries::scrub::ScrubOutcome;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time from the start of one pass to the next. It should be short enough to find a damaged
/// replica before a second replica is damaged too.
const PASS_INTERVAL_MS: u64 = 24 * 3_600_000;
/// The interval between saves of the progress. A killed process loses at most this much progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);
/// The retry delay after a partition could not be read. It is long, because damage does not go away
/// by itself.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const LOGGED_FAILURES_MAX: usize = 3;

/// How far this node has checked its disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ScrubProgress {
    /// The number of partitions that the current pass has checked, out of 256; null between two
    /// passes.
    pub checked: Option<usize>,
    /// The number of partitions whose Merkle trees must be rebuilt, for example after a repair.
    /// Anti-entropy does not compare them until then.
    pub rebuilding: usize,
    /// The number of partitions that cannot be read, or that have lost keys.
    pub unreadable: usize,
    /// When the last full pass ended.
    pub last_pass: Option<String>,
    /// When the scrub last found that a partition's data differed from what was written.
    pub last_mismatch: Option<String>,
}

/// The state of a full check, which verifies the checksums of all files. One is requested when a
/// chunk of a large value is found damaged, or when a peer is about to recover its lost data from
/// this node.
#[derive(Clone, Copy, Default)]
enum FullCheck {
    #[default]
    None,
    Requested,
    Ended {
        started_at: Instant,
    },
}

/// The state of [`Scrubber::check_after_failed_read`] between its calls.
#[derive(Default)]
struct FailedReadCheck {
    /// The number of failed reads at the end of the previous check.
    failed_read_count: u64,
    /// The time of the previous check, if it repaired nothing.
    found_nothing_at: Option<Instant>,
}

pub struct Scrubber {
    budget: Arc<Budget>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    /// Partitions to check now, without waiting for the daily pass to reach them.
    requested_partitions: Mutex<Partitions>,
    /// When each unreadable partition last failed.
    failed_partitions: Mutex<BTreeMap<PartitionId, Instant>>,
    /// The tables and chunks that matched their checksums in this pass. One table can hold many
    /// partitions, and this set ensures that it is checked only once.
    passed_checks: Mutex<BTreeSet<DiskCheckId>>,
    full_check: Mutex<FullCheck>,
    scrubbed_partition_count: AtomicU64,
    scrubbed_bytes: AtomicU64,
    mismatch_count: AtomicU64,
    salvaged_table_count: AtomicU64,
}

impl Scrubber {
    pub(super) fn new(runtime: &Runtime) -> Self {
        Self {
            budget: runtime.budget.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            requested_partitions: Mutex::default(),
            failed_partitions: Mutex::default(),
            passed_checks: Mutex::default(),
            full_check: Mutex::default(),
            scrubbed_partition_count: AtomicU64::default(),
            scrubbed_bytes: AtomicU64::default(),
            mismatch_count: AtomicU64::default(),
            salvaged_table_count: AtomicU64::default(),
        }
    }

    /// Schedules a partition ahead of the current pass.
    pub(super) fn request_scrub(&self, partition: PartitionId) {
        self.requested_partitions.lock().insert(partition);
    }

    /// Whether no partition is unreadable or has a gap. This needs a finished full check that began
    /// within the last `max_age_ms`. If there is none, requests one and returns false.
    pub fn are_tables_intact(&self, max_age_ms: u64) -> bool {
        let mut full_check = self.full_check.lock();
        if let FullCheck::Ended { started_at } = *full_check
            && time::millis(started_at.elapsed()) <= max_age_ms
        {
            return self.failed_partitions.lock().is_empty() && self.store.gaps().is_empty();
        }

        *full_check = FullCheck::Requested;
        false
    }

    fn are_files_missing(&self) -> bool {
        let health = self.disk.health();
        health.missing_directory.is_some() || health.missing_file.is_some()
    }

    /// Checks a partition in which a read has failed, so that its repair does not wait for the next
    /// pass.
    async fn check_after_failed_read(&self, previous_check: &mut FailedReadCheck) {
        let damage = self.store.damage().summary();
        let should_check = damage.occurrence_count > previous_check.failed_read_count
            && previous_check
                .found_nothing_at
                .is_none_or(|checked_at| checked_at.elapsed() >= RETRY_DELAY);
        if !should_check {
            return;
        }
        let Some((partition, _)) = damage.latest_damage else {
            return;
        };

        self.passed_checks.lock().clear();
        let salvaged_before = self.salvaged_table_count.load(Ordering::Relaxed);
        let repairs_before = self.store.damage().repair_count();
        if let Err(error) = self
            .check_and_repair_files(partition, Priority::Urgent)
            .await
        {
            self.record_failure(partition, &error);
        }
        self.request_scrub(partition);

        let has_found_nothing = self.store.damage().repair_count() == repairs_before;
        // If something was repaired but no table was rewritten, the damage was in a chunk file.
        // Such a file holds chunks of all partitions, so the other partitions need a check too.
        if !has_found_nothing
            && self.salvaged_table_count.load(Ordering::Relaxed) == salvaged_before
        {
            *self.full_check.lock() = FullCheck::Requested;
        }

        *previous_check = FailedReadCheck {
            failed_read_count: self.store.damage().summary().occurrence_count,
            found_nothing_at: has_found_nothing.then(time::mono),
        };
    }

    /// If a read error has suspended compactions (the store calls them merges), searches for the
    /// damaged table and repairs it. Resumes compactions if all tables are intact.
    async fn check_after_failed_compaction(&self, last_checked_at: &mut Option<Instant>) {
        if !self.store.are_merges_suspended()
            || last_checked_at.is_some_and(|checked_at| checked_at.elapsed() < RETRY_DELAY)
        {
            return;
        }

        self.passed_checks.lock().clear();
        for partition in PartitionId::all() {
            if let Err(error) = self
                .check_and_repair_files(partition, Priority::Urgent)
                .await
            {
                self.record_failure(partition, &error);
                *last_checked_at = Some(time::mono());
                return;
            }
            if !self.store.are_merges_suspended() {
                return;
            }
        }

        tracing::warn!(
            "a merge has failed, but all tables match their checksums; it is tried again"
        );
        self.store.resume_merges();
        *last_checked_at = Some(time::mono());
    }

    async fn begin_pass_if_due(&self) {
        let pass = self.store.summaries().scrub_pass();
        let now_ms = WallTime::now().as_millis();

        // The pass counts as finished if only unreadable partitions remain, so that they do not
        // block the next pass.
        let has_pass_ended = || {
            pass.unchecked_partitions
                .iter()
                .all(|partition| self.failed_partitions.lock().contains_key(&partition))
        };
        if now_ms.abs_diff(pass.started_at_ms) >= PASS_INTERVAL_MS && has_pass_ended() {
            self.passed_checks.lock().clear();

            let store = Arc::clone(&self.store);
            let begin = worker::run_blocking("scrubbing", move || {
                store.summaries().begin_pass(now_ms);
                Ok(())
            });
            // If this fails, the next tick retries it.
            let _begin_result = begin.await;
        }
    }

    async fn run_full_check_if_requested(&self) {
        if !matches!(*self.full_check.lock(), FullCheck::Requested) {
            return;
        }

        let started_at = time::mono();
        self.passed_checks.lock().clear();
        for partition in PartitionId::all() {
            if let Err(error) = self
                .check_and_repair_files(partition, Priority::Urgent)
                .await
            {
                self.record_failure(partition, &error);
                break;
            }
        }
        *self.full_check.lock() = FullCheck::Ended { started_at };
    }

    fn record_failure(&self, partition: PartitionId, error: &NodeError) {
        // Only the first few failures are logged, because one damaged table can fail all
        // partitions.
        let mut failed_partitions = self.failed_partitions.lock();
        if failed_partitions.insert(partition, time::mono()).is_none()
            && failed_partitions.len() <= LOGGED_FAILURES_MAX
        {
            tracing::warn!(%partition, %error, "the scrub cannot read a partition to its end");
            worker::record_error(&error);
        }
    }

    /// Chooses the partition to scrub next. First come partitions that have a gap of unknown extent
    /// or no Merkle tree. Then come requested partitions, then the rest of the current pass, and
    /// finally retries of failed partitions.
    fn next_partition(&self) -> Option<(PartitionId, Priority)> {
        let failed_partitions = self.failed_partitions.lock();
        let first_readable = |partitions: Partitions| {
            partitions
                .iter()
                .find(|partition| !failed_partitions.contains_key(partition))
        };

        if let Some(partition) = first_readable(self.store.gaps().unverified_partitions())
            .or_else(|| first_readable(self.store.summaries().partitions_without_summary()))
        {
            return Some((partition, Priority::Urgent));
        }

        let oldest_failure = failed_partitions
            .iter()
            .min_by_key(|(_, failed_at)| *failed_at);
        let partition_to_retry = oldest_failure
            .filter(|(_, failed_at)| failed_at.elapsed() >= RETRY_DELAY)
            .map(|(partition, _)| *partition);
        let partition = first_readable(*self.requested_partitions.lock())
            .or(first_readable(
                self.store.summaries().scrub_pass().unchecked_partitions,
            ))
            .or(partition_to_retry)?;
        Some((partition, Priority::Routine))
    }

    /// Scrubs one partition, and returns whether it was read to its end.
    async fn scrub(&self, partition: PartitionId, priority: Priority) -> bool {
        let outcome = match self.read_partition(partition, priority).await {
            Ok(outcome) => outcome,
            Err(error) => {
                self.record_failure(partition, &error);
                return false;
            }
        };

        if outcome == ScrubOutcome::Mismatch {
            tracing::error!(%partition, "the disk does not hold what was written; the other owners repair the partition");
            self.mismatch_count.fetch_add(1, Ordering::Relaxed);
        }
        self.failed_partitions.lock().remove(&partition);
        self.requested_partitions.lock().remove(partition);
        self.scrubbed_partition_count
            .fetch_add(1, Ordering::Relaxed);
        true
    }

    async fn read_partition(
        &self,
        partition: PartitionId,
        priority: Priority,
    ) -> Result<ScrubOutcome, NodeError> {
        // An urgent scrub skips the file checksums, because its result (a Merkle tree or a gap's
        // extent) is needed soon. The next pass verifies them.
        if priority == Priority::Routine {
            self.check_and_repair_files(partition, priority).await?;
        }

        loop {
            match self.scrub_page(partition, priority).await {
                Ok(ScrubOutcome::Unfinished) => {}
                result => return result,
            }
        }
    }

    /// Compares the files of a partition with their checksums, and repairs the damaged ones.
    async fn check_and_repair_files(
        &self,
        partition: PartitionId,
        priority: Priority,
    ) -> Result<(), NodeError> {
        let mut damaged_tables = BTreeSet::new();
        let check_result = self
            .find_damaged_tables(partition, priority, &mut damaged_tables)
            .await;
        if damaged_tables.is_empty() {
            return check_result;
        }

        match self.salvage(damaged_tables.clone()).await {
            // A salvage opens all tables, so it also fails on a damaged table that is not in
            // `damaged_tables`. Search all partitions for damaged tables, and try again.
            Err(NodeError::Corrupt { .. }) => self.passed_checks.lock().clear(),
            salvage_result => return salvage_result,
        }

        for partition in PartitionId::all() {
            let _search_result = self
                .find_damaged_tables(partition, priority, &mut damaged_tables)
                .await;
        }
        self.salvage(damaged_tables).await
    }

    /// Adds the partition's damaged tables to `damaged_tables`. Fails if one of its files could not
    /// be checked.
    async fn find_damaged_tables(
        &self,
        partition: PartitionId,
        priority: Priority,
        damaged_tables: &mut BTreeSet<u64>,
    ) -> Result<(), NodeError> {
        // If an earlier scrub could not read the partition, ignore `passed_checks`. A table may
        // have been damaged after it passed its check.
        let has_scrub_failed = self.failed_partitions.lock().contains_key(&partition);
        let mut result = Ok(());

        let store = Arc::clone(&self.store);
        for check in
            worker::run_blocking("scrubbing", move || Ok(store.disk_checks(partition))).await?
        {
            let check_id = check.id();
            let is_known_damaged =
                matches!(check_id, DiskCheckId::Table(table) if damaged_tables.contains(&table));
            if is_known_damaged
                || (!has_scrub_failed && self.passed_checks.lock().contains(&check_id))
            {
                continue;
            }

            match (self.run_check_with_retry(check, priority).await, check_id) {
                (Ok(()), _) => _ = self.passed_checks.lock().insert(check_id),
                (Err(NodeError::Corrupt { detail }), DiskCheckId::Table(table)) => {
                    tracing::error!(detail, "a table of the index is damaged");
                    self.store
                        .damage()
                        .record(partition, &StoreError::Corrupt { detail });
                    damaged_tables.insert(table);
                }
                (Err(NodeError::Corrupt { detail }), DiskCheckId::FieldTable(_)) => {
                    self.store.rebuild_field_indexes(&detail)
                }
                // Continue with the other files. A chunk check reads its chunk pointers from the
                // tables, so it may have failed because of a damaged table. That table's own check
                // will find the damage.
                (Err(error), _) => result = Err(error),
            }
        }

        result
    }

    /// Replaces these damaged tables with their readable parts.
    async fn salvage(&self, tables: BTreeSet<u64>) -> Result<(), NodeError> {
        if self.are_files_missing() {
            return Err(NodeError::FilesGone);
        }

        let table_count = tables.len() as u64;
        let store = Arc::clone(&self.store);
        worker::run_blocking("salvaging tables", move || {
            Ok(store.salvage_tables(&tables)?)
        })
        .await?;

        self.salvaged_table_count
            .fetch_add(table_count, Ordering::Relaxed);
        self.failed_partitions.lock().clear();
        Ok(())
    }

    /// Runs one check of a table or of chunks. The check fails only if two reads fail, so that a
    /// transient disk controller error does not cause a repair.
    async fn run_check_with_retry(
        &self,
        check: DiskCheck,
        priority: Priority,
    ) -> Result<(), NodeError> {
        let Err(error) = self.run_check_once(check.clone(), priority).await else {
            return Ok(());
        };

        tracing::warn!(%error, "a table of the index failed its check, and is read again");
        tokio::time::sleep(POLL_INTERVAL).await;
        self.run_check_once(check, priority).await
    }

    async fn run_check_once(
        &self,
        mut check: DiskCheck,
        priority: Priority,
    ) -> Result<(), NodeError> {
        loop {
            let store = Arc::clone(&self.store);
            let check_page = move || Ok(store.check_page(check)?);
            let (bytes, remaining_check) =
                self.budget.run(priority, "scrubbing", check_page).await?;
            self.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);

            let Some(remaining_check) = remaining_check else {
                return Ok(());
            };
            check = remaining_check;
        }
    }

    async fn scrub_page(
        &self,
        partition: PartitionId,
        priority: Priority,
    ) -> Result<ScrubOutcome, NodeError> {
        let store = Arc::clone(&self.store);
        let control = Arc::clone(&self.control);
        let scrub_next_page = move || {
            Ok(store.scrub_page(partition, &|bucket| {
                control.view().bucket_info(bucket).is_some()
            })?)
        };

        let (outcome, bytes) = self
            .budget
            .run(priority, "scrubbing", scrub_next_page)
            .await?;
        self.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(outcome)
    }

    pub(super) fn progress(&self) -> ScrubProgress {
        let pass = self.store.summaries().scrub_pass();
        let mut unreadable_partitions: Partitions =
            self.store.gaps().all().iter().map(Gap::partition).collect();
        unreadable_partitions.extend(self.failed_partitions.lock().keys().copied().collect());

        ScrubProgress {
            checked: (!pass.unchecked_partitions.is_empty())
                .then(|| PARTITIONS - pass.unchecked_partitions.len()),
            rebuilding: self.store.summaries().partitions_without_summary().len(),
            unreadable: unreadable_partitions.len(),
            last_pass: pass.completed_at_ms.map(time::rfc3339),
            last_mismatch: pass
                .last_mismatch
                .map(|(_, mismatch_ms)| time::rfc3339(mismatch_ms)),
        }
    }

    pub(super) fn gauges(&self) -> [Gauge; 8] {
        let load_count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let last_pass_end_s = self
            .store
            .summaries()
            .scrub_pass()
            .completed_at_ms
            .map_or(0, |ms| ms / 1000);
        [
            (
                "ringfort_survey_partitions_total",
                "Partitions that the scrub has read.",
                load_count(&self.scrubbed_partition_count),
            ),
            (
                "ringfort_survey_bytes_total",
                "Bytes that the scrub has read.",
                load_count(&self.scrubbed_bytes),
            ),
            (
                "ringfort_scrub_mismatches_total",
                "Partitions that did not match their Merkle trees.",
                load_count(&self.mismatch_count),
            ),
            (
                "ringfort_scrub_field_index_mismatches_total",
                "Indexes on fields that lacked rows, and were built again.",
                self.store.field_indexes().missing_row_rebuilds(),
            ),
            (
                "ringfort_salvaged_tables_total",
                "Damaged tables that were replaced by their readable part.",
                load_count(&self.salvaged_table_count),
            ),
            (
                "ringfort_unreadable_partitions",
                "Partitions that cannot be read, or that have lost keys.",
                self.progress().unreadable as u64,
            ),
            (
                "ringfort_scrub_last_pass_timestamp_seconds",
                "When the last full scrub ended.",
                last_pass_end_s,
            ),
            (
                "ringfort_scrub_rebuilding_partitions",
                "Partitions that have no Merkle tree yet.",
                self.store.summaries().partitions_without_summary().len() as u64,
            ),
        ]
        .map(|(name, help, value)| Gauge { name, help, value })
    }

    /// Returns an alarm finding for the first problem that applies: an unreadable partition, lost
    /// keys, or a recent mismatch. The text never quotes an error, because an error may contain a
    /// user's key.
    pub(super) fn alarm_finding(&self, local_node: Subject) -> Option<Finding> {
        if !self.failed_partitions.lock().is_empty() {
            let cause = "The scrub cannot read all stored data. A machine that joins, leaves or recovers may wait for it.";
            let remedy = "Check the disk, and that it has room. The machine's log says why it does not repair itself.";
            return Some(Finding::new(
                Code::ScrubFailed,
                local_node,
                cause.to_owned(),
                remedy,
            ));
        }
        if let Some(finding) =
            lost_keys::alarm_finding(&self.control.state(), &self.store.gaps().all(), local_node)
        {
            return Some(finding);
        }

        let (partition, mismatch_ms) = self.store.summaries().scrub_pass().last_mismatch?;
        if mismatch_ms.abs_diff(WallTime::now().as_millis()) >= PASS_INTERVAL_MS {
            return None;
        }

        let cause = format!(
            "Partition {partition} did not hold what was written to it. Other copies repair it, if there are any."
        );
        Some(Finding::new(
            Code::ScrubFailed,
            local_node,
            cause,
            "Check the disk.",
        ))
    }
}

#[derive(Default)]
pub struct ScrubTaskState {
    has_started: bool,
    unsaved_since: Option<Instant>,
    compaction_checked_at: Option<Instant>,
    failed_read_check: FailedReadCheck,
}

impl Worker<ScrubTaskState> for Scrubber {
    const NAME: &str = "scrub";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut ScrubTaskState) -> Wake {
        if !std::mem::replace(&mut state.has_started, true) {
            let partition_count = self.store.summaries().partitions_without_summary().len();
            if partition_count > 0 && self.store.index_bytes() > 0 {
                tracing::info!(
                    partitions = partition_count,
                    "rebuilding Merkle trees; comparisons and key counts omit these partitions meanwhile"
                );
            }
        }

        // Pause while files are missing: a file may only have been renamed, and must not be treated
        // as lost. The module `rebuild` handles a file that stays missing.
        if self.are_files_missing() {
            return Wake::Tick(POLL_INTERVAL);
        }

        self.check_after_failed_read(&mut state.failed_read_check)
            .await;
        self.check_after_failed_compaction(&mut state.compaction_checked_at)
            .await;
        self.begin_pass_if_due().await;
        self.run_full_check_if_requested().await;

        let next_partition = self.next_partition();
        if let Some((partition, priority)) = next_partition
            && self.scrub(partition, priority).await
        {
            state.unsaved_since.get_or_insert_with(time::mono);
        }

        if let Some(unsaved_since) = state.unsaved_since
            && (next_partition.is_none() || unsaved_since.elapsed() >= SAVE_INTERVAL)
        {
            state.unsaved_since = None;
            let store = Arc::clone(&self.store);
            if let Err(error) =
                worker::run_blocking("scrubbing", move || Ok(store.save_summaries()?)).await
            {
                tracing::warn!(%error, "the progress of the scrub cannot be saved");
                worker::record_error(&error);
            }
        }

        if next_partition.is_some() {
            Wake::Now
        } else {
            Wake::Tick(POLL_INTERVAL)
        }
    }
}
