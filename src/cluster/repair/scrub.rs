//! Schedules the scrub (`store::partition::summaries::scrub`). It rebuilds missing summaries first, and otherwise checks all
//! partitions once a day.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use ringfort_base::id::PartitionId;
use ringfort_base::limits::PARTITIONS;
use ringfort_base::tick;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::diagnostics::alarm_code::Code;
use ringfort_proto::kv::rows::Partitions;
use ringfort_runtime::budget::{Budget, Priority};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::index::chunks::check::{CheckId, DiskCheck};
use ringfort_store::partition::StoreError;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::summaries::scrub::Outcome;

const TICK: Duration = Duration::from_secs(1);
/// From the start of one pass to the next, so that damage on one disk is found before a second copy is damaged.
const PASS_EVERY_MS: u64 = 24 * 3_600_000;
/// A kill loses at most this much progress.
const SAVE_EVERY: Duration = Duration::from_secs(600);
/// The wait after a partition failed. Damage does not go away by itself.
const RETRY_AFTER: Duration = Duration::from_secs(60);
const LOGGED_FAILURES_MAX: usize = 3;

/// How far this node has checked its disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ScrubProgress {
    /// Partitions that the current pass has checked, of 256; null between two passes.
    pub checked: Option<usize>,
    /// Partitions whose Merkle trees must be rebuilt, as after an update from 0.4.0. They are not compared meanwhile.
    pub rebuilding: usize,
    /// Partitions that cannot be read, or that lie in a damaged file.
    pub unreadable: usize,
    /// When the last full pass ended.
    pub last_pass: Option<String>,
    /// When a partition last held other data than was written to it.
    pub last_mismatch: Option<String>,
}

/// A check of all tables, for a peer that is about to depend on them.
#[derive(Clone, Copy, Default)]
enum Verification {
    #[default]
    None,
    Requested,
    Ended {
        began: Instant,
    },
}

pub struct Scrubber {
    budget: Arc<Budget>,
    control: Arc<Control>,
    stopping: Stopping,
    store: Arc<DiskStore>,
    /// Partitions to check before their turn.
    requested: Mutex<Partitions>,
    /// When each unreadable partition last failed.
    failed: Mutex<BTreeMap<PartitionId, Instant>>,
    /// The tables and chunks that matched their checksums in this pass. One table can hold many partitions.
    intact_tables: Mutex<BTreeSet<CheckId>>,
    /// The last table that did not, and the error.
    pub(super) damaged_table: watch::Sender<Option<(CheckId, String)>>,
    verification: Mutex<Verification>,
    scrubbed: AtomicU64,
    scrubbed_bytes: AtomicU64,
    mismatches: AtomicU64,
}

impl Scrubber {
    pub(super) fn new(runtime: &Runtime) -> Self {
        Self {
            budget: runtime.budget.clone(),
            control: runtime.control.clone(),
            stopping: runtime.stopping.clone(),
            store: runtime.store.clone(),
            requested: Mutex::default(),
            failed: Mutex::default(),
            intact_tables: Mutex::default(),
            damaged_table: watch::Sender::default(),
            verification: Mutex::default(),
            scrubbed: AtomicU64::default(),
            scrubbed_bytes: AtomicU64::default(),
            mismatches: AtomicU64::default(),
        }
    }

    /// Checks a partition next.
    pub(super) fn request(&self, partition: PartitionId) {
        self.requested.lock().insert(partition);
    }

    /// Whether a check that began within this time found no damage. Requests one if there was none.
    pub fn are_tables_intact(&self, max_age_ms: u64) -> bool {
        let mut verification = self.verification.lock();
        if matches!(*verification, Verification::Ended { began } if time::millis(began.elapsed()) <= max_age_ms) {
            return self.failed.lock().is_empty();
        }

        *verification = Verification::Requested;
        false
    }

    /// Scrubs until the node stops.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.stopping.begun() => {}
            () = self.keep_scrubbing() => {}
        }
    }

    async fn keep_scrubbing(&self) {
        let partitions = self.store.summaries().missing().len();
        if partitions > 0 && self.store.index_bytes() > 0 {
            tracing::info!(
                partitions,
                "rebuilding Merkle trees; comparisons and key counts omit these partitions meanwhile"
            );
        }

        let mut unsaved_since = None;
        let mut followed_up = None;
        loop {
            self.follow_up_damage(&mut followed_up);
            self.begin_pass_if_due().await;
            self.verify_if_requested().await;

            let next = self.next_partition();
            if let Some((partition, priority)) = next
                && self.scrub(partition, priority).await
            {
                unsaved_since.get_or_insert_with(time::mono);
            }

            if unsaved_since.take_if(|since| next.is_none() || since.elapsed() >= SAVE_EVERY).is_some() {
                let store = Arc::clone(&self.store);
                if let Err(error) = worker::block("scrubbing", move || Ok(store.save_summaries()?)).await {
                    tracing::warn!(%error, "the progress of the scrub cannot be saved");
                }
            }
            if next.is_none() {
                tick::next(TICK).await;
            }
        }
    }

    /// Checks a partition in which another read has failed, so that its repair does not wait for the next pass. `last` has
    /// the number of failed reads and the time of the previous check.
    fn follow_up_damage(&self, last: &mut Option<(u64, Instant)>) {
        let met = self.store.damage().met();
        let is_due = last.is_none_or(|(times, at)| met.times > times && at.elapsed() >= RETRY_AFTER);

        if let Some((partition, _)) = met.last
            && is_due
            && self.failed.lock().is_empty()
        {
            *last = Some((met.times, time::mono()));
            self.intact_tables.lock().clear();
            self.request(partition);
        }
    }

    async fn begin_pass_if_due(&self) {
        let pass = self.store.summaries().pass();
        let now_ms = WallTime::now().as_millis();

        // An unreadable partition must not stop the checks of the others.
        let has_ended = || pass.unchecked.iter().all(|partition| self.failed.lock().contains_key(&partition));
        if now_ms.abs_diff(pass.began_ms) >= PASS_EVERY_MS && has_ended() {
            self.intact_tables.lock().clear();
            self.damaged_table.send_replace(None);

            let store = Arc::clone(&self.store);
            let begin = worker::block("scrubbing", move || {
                store.summaries().begin_pass(now_ms);
                Ok(())
            });
            let _else_at_the_next_tick = begin.await;
        }
    }

    async fn verify_if_requested(&self) {
        if !matches!(*self.verification.lock(), Verification::Requested) {
            return;
        }

        let began = time::mono();
        self.intact_tables.lock().clear();
        for partition in PartitionId::all() {
            if let Err(error) = self.check_tables(partition, Priority::Urgent).await {
                self.record_failure(partition, &error);
                break;
            }
        }
        *self.verification.lock() = Verification::Ended { began };
    }

    fn record_failure(&self, partition: PartitionId, error: &NodeError) {
        // One damaged table can fail all partitions.
        let mut failed = self.failed.lock();
        if failed.insert(partition, time::mono()).is_none() && failed.len() <= LOGGED_FAILURES_MAX {
            tracing::warn!(%partition, %error, "the scrub cannot read a partition to its end");
        }
    }

    fn next_partition(&self) -> Option<(PartitionId, Priority)> {
        let failed = self.failed.lock();
        let first = |partitions: Partitions| partitions.iter().find(|partition| !failed.contains_key(partition));
        if let Some(partition) = first(self.store.summaries().missing()) {
            return Some((partition, Priority::Urgent));
        }

        let oldest_failure = failed.iter().min_by_key(|(_, at)| *at);
        let retry = oldest_failure.filter(|(_, at)| at.elapsed() >= RETRY_AFTER).map(|(partition, _)| *partition);
        let partition = first(*self.requested.lock()).or(first(self.store.summaries().pass().unchecked)).or(retry)?;
        Some((partition, Priority::Routine))
    }

    /// Returns whether the partition was read to its end.
    async fn scrub(&self, partition: PartitionId, priority: Priority) -> bool {
        let outcome = match self.read(partition, priority).await {
            Ok(outcome) => outcome,
            Err(error) => {
                self.record_failure(partition, &error);
                return false;
            }
        };

        if outcome == Outcome::Mismatch {
            tracing::error!(%partition, "the disk does not hold what was written; the other owners repair the partition");
            self.mismatches.fetch_add(1, Ordering::Relaxed);
        }
        let mut failed = self.failed.lock();
        // A compaction can replace a table whose only damage is in a filter.
        if failed.remove(&partition).is_some() && failed.is_empty() {
            self.damaged_table.send_replace(None);
        }
        self.requested.lock().remove(partition);
        self.scrubbed.fetch_add(1, Ordering::Relaxed);
        true
    }

    async fn read(&self, partition: PartitionId, priority: Priority) -> Result<Outcome, NodeError> {
        // A missing summary is needed sooner, so its files wait for the next pass.
        if priority == Priority::Routine {
            self.check_tables(partition, priority).await?;
        }

        loop {
            match self.scrub_page(partition, priority).await {
                Ok(Outcome::Unfinished) => {}
                ended => return ended,
            }
        }
    }

    async fn check_tables(&self, partition: PartitionId, priority: Priority) -> Result<(), NodeError> {
        let store = Arc::clone(&self.store);
        for check in worker::block("scrubbing", move || Ok(store.disk_checks(partition))).await? {
            let id = check.id();
            let known = self.damaged_table.borrow().clone();

            // A failed scan may have met damage that is newer than the check of its table.
            let is_suspect = known.is_none() && self.failed.lock().contains_key(&partition);
            let checked = match known {
                Some((damaged, detail)) if damaged == id => Err(NodeError::Corrupt { detail }),
                _ if !is_suspect && self.intact_tables.lock().contains(&id) => continue,
                _ => self.check_table(check, priority).await,
            };

            if let Err(NodeError::Corrupt { detail }) = &checked {
                self.store.damage().note(partition, &StoreError::Corrupt { detail: detail.clone() });
                self.damaged_table.send_replace(Some((id, detail.clone())));
            }
            checked?;
            self.intact_tables.lock().insert(id);
        }
        Ok(())
    }

    /// A table is damaged only if two reads fail. A glitch of the controller must not cause a rebuild.
    async fn check_table(&self, check: DiskCheck, priority: Priority) -> Result<(), NodeError> {
        let Err(error) = self.read_table(check.clone(), priority).await else { return Ok(()) };

        tracing::warn!(%error, "a table of the index failed its check, and is read again");
        tokio::time::sleep(TICK).await;
        self.read_table(check, priority).await
    }

    async fn read_table(&self, mut check: DiskCheck, priority: Priority) -> Result<(), NodeError> {
        loop {
            let page = move || Ok(check.read_page().map_err(StoreError::from)?);
            let (bytes, rest) = self.budget.run(priority, "scrubbing", page).await?;
            self.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);

            let Some(rest) = rest else { return Ok(()) };
            check = rest;
        }
    }

    async fn scrub_page(&self, partition: PartitionId, priority: Priority) -> Result<Outcome, NodeError> {
        let store = Arc::clone(&self.store);
        let control = Arc::clone(&self.control);
        let page = move || Ok(store.scrub_page(partition, &|bucket| control.view().bucket(bucket).is_some())?);

        let (outcome, bytes) = self.budget.run(priority, "scrubbing", page).await?;
        self.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(outcome)
    }

    pub(super) fn progress(&self) -> ScrubProgress {
        let pass = self.store.summaries().pass();
        ScrubProgress {
            checked: (!pass.unchecked.is_empty()).then(|| PARTITIONS - pass.unchecked.len()),
            rebuilding: self.store.summaries().missing().len(),
            unreadable: self.failed.lock().len(),
            last_pass: pass.completed_ms.map(time::rfc3339),
            last_mismatch: pass.mismatch.map(|(_, at_ms)| time::rfc3339(at_ms)),
        }
    }

    pub(super) fn gauges(&self) -> [Gauge; 5] {
        let total = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let completed_s = self.store.summaries().pass().completed_ms.map_or(0, |ms| ms / 1000);
        [
            ("ringfort_survey_partitions_total", "Partitions that the scrub has read.", total(&self.scrubbed)),
            ("ringfort_survey_bytes_total", "Bytes that the scrub has read.", total(&self.scrubbed_bytes)),
            (
                "ringfort_scrub_mismatches_total",
                "Partitions that did not match their Merkle trees.",
                total(&self.mismatches),
            ),
            ("ringfort_scrub_last_pass_timestamp_seconds", "When the last full scrub ended.", completed_s),
            (
                "ringfort_scrub_rebuilding_partitions",
                "Partitions that have no Merkle tree yet.",
                self.store.summaries().missing().len() as u64,
            ),
        ]
        .map(|(name, help, value)| Gauge { name, help, value })
    }

    /// It does not quote the error, which may name a key.
    pub(super) fn finding(&self, me: Subject) -> Option<Finding> {
        if !self.failed.lock().is_empty() {
            let cause =
                "The scrub cannot read all stored data. A machine that joins, leaves or recovers may wait for it.";
            let to_do = "Check the disk. If the machine does not repair itself, its log says why. To give the damaged data \
                         up, stop the machine and run `ringfort doctor --accept-loss`. A lone machine then gets that data back \
                         only from a backup.";
            return Some(Finding::new(Code::ScrubFailed, me, cause.to_owned(), to_do));
        }

        let mismatch = self.store.summaries().pass().mismatch;
        let (partition, _) =
            mismatch.filter(|(_, at_ms)| at_ms.abs_diff(WallTime::now().as_millis()) < PASS_EVERY_MS)?;
        let cause = format!(
            "Partition {partition} did not hold what was written to it. Other copies repair it, if there are any."
        );
        Some(Finding::new(Code::ScrubFailed, me, cause, "Check the disk."))
    }
}
