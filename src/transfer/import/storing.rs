//! Writes the rows of an import or a restore to their replicas. It limits the bytes in flight, and
//! waits when the storage engine falls behind.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use ringfort_base::codec::Blob;
use ringfort_proto::kv::map;
use tokio::sync::mpsc;

use crate::import::rows::ImportEntry;
use crate::import::{ImportProgress, ImportReport, RowError};
use ringfort_base::limits::{
    IMPORT_BYTES_IN_FLIGHT, KEY_BYTES_MAX, OPERATION_BUDGET, RECORD_BYTES_MAX,
};
use ringfort_base::time;
use ringfort_kv::Keys;
use ringfort_kv::row_write::{ExistingValuePolicy, RowEffect, RowWrite};
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::{Kind, NO_TTL_MESSAGE};
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Action;
use ringfort_proto::kv::object::apply::{Refusal, SIBLINGS_MAX};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;

/// The most row errors that a report lists. Further ones are only counted.
const LISTED_ERRORS_MAX: usize = 100;

/// The metadata bytes of a sibling (one of a key's concurrent values): its write id, its timestamp,
/// and the record that deduplicates retries.
const SIBLING_OVERHEAD_BYTES: usize = 160;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait for the storage index to catch up, before a refused write is retried.
const INDEX_CATCH_UP_WAIT: Duration = Duration::from_millis(100);

/// Returns the text of a row, to help the user fix the file.
type RowText<'t> = &'t dyn Fn() -> String;

/// Why a row is incompatible with its bucket, or exceeds the limits of a write.
#[derive(Debug, thiserror::Error)]
enum RowRefusal {
    #[error(
        "the key has {count} values side by side, and a bucket of kind {} keeps one",
        .kind.name()
    )]
    SiblingsUnsupported { count: usize, kind: Kind },
    #[error(
        "the key has {count} values of {bytes} bytes side by side, and a write leaves at most {SIBLINGS_MAX} \
         values or {} MiB; merge them first, or restore a backup",
        RECORD_BYTES_MAX >> 20
    )]
    SiblingLimit { count: usize, bytes: usize },
    /// `rule` explains why the bucket does not allow a TTL.
    #[error("the value expires, but {rule}")]
    TtlNotAllowed { rule: &'static str },
    #[error(transparent)]
    Record(#[from] Refusal),
}

pub struct ProgressReporter {
    sender: mpsc::Sender<ImportProgress>,
    processed_rows: u64,
    total_rows: u64,
    reported_at: Instant,
}

impl ProgressReporter {
    pub fn new(sender: mpsc::Sender<ImportProgress>, total_rows: u64) -> Self {
        Self {
            sender,
            processed_rows: 0,
            total_rows,
            reported_at: time::mono(),
        }
    }

    /// Counts a row, and sends a progress event at most once per `PROGRESS_INTERVAL`. Fails if the
    /// receiver is gone, which ends the import.
    fn count_row(&mut self, rows_in_flight: usize) -> Result<(), NodeError> {
        self.processed_rows += 1;
        if self.reported_at.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }

        self.reported_at = time::mono();
        let done = self.processed_rows.saturating_sub(rows_in_flight as u64);
        match self.sender.try_send(ImportProgress::Progress {
            done,
            rows: self.total_rows,
        }) {
            Err(mpsc::error::TrySendError::Closed(_)) => Err(NodeError::Unknown),
            // If the channel is full, drop the event. The next event supersedes it.
            Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => Ok(()),
        }
    }
}

/// Stores imported entries in one bucket. Its methods block.
pub struct ImportWriter {
    kv: Keys,
    bucket: Bucket,
    on_existing_key: ExistingValuePolicy,
    /// The pending writes, each with its line number and its weight: the bytes that it counts
    /// against [`IMPORT_BYTES_IN_FLIGHT`].
    in_flight: VecDeque<(u64, usize, RowWrite)>,
    /// The total weight of `in_flight`.
    in_flight_weight: usize,
    report: ImportReport,
    progress: ProgressReporter,
    lease: Option<LeaseWatch>,
}

impl ImportWriter {
    pub fn new(
        kv: Keys,
        bucket: Bucket,
        on_existing_key: ExistingValuePolicy,
        report: ImportReport,
        progress: ProgressReporter,
    ) -> Self {
        Self {
            kv,
            bucket,
            on_existing_key,
            in_flight: VecDeque::new(),
            in_flight_weight: 0,
            report,
            progress,
            lease: None,
        }
    }

    /// Sets the lease under which a scheduled task runs the import on this node. A row is then
    /// written only while that lease is valid.
    pub fn with_lease(self, lease: Option<LeaseWatch>) -> Self {
        Self { lease, ..self }
    }

    /// Waits for all pending writes.
    pub fn finish(mut self) -> Result<ImportReport, NodeError> {
        self.drain_to(0)?;
        Ok(self.report)
    }

    pub fn flush(&mut self) -> Result<(), NodeError> {
        self.drain_to(0)
    }

    /// Waits for pending writes, then switches to another bucket.
    pub fn switch_bucket(&mut self, bucket: Bucket) -> Result<(), NodeError> {
        self.drain_to(0)?;
        self.bucket = bucket;
        Ok(())
    }

    /// Counts an invalid row.
    pub fn record_invalid_row(
        &mut self,
        error: RowError,
        row_text: RowText<'_>,
    ) -> Result<(), NodeError> {
        self.begin_row()?;
        self.report.rejected += 1;
        self.report_error(error, row_text())
    }

    /// Counts a row that is skipped because the row in `last_line` has the same key.
    pub fn record_replaced_row(
        &mut self,
        line: u64,
        last_line: u64,
        row_text: RowText<'_>,
    ) -> Result<(), NodeError> {
        self.begin_row()?;
        self.report.replaced += 1;
        let reason = format!("line {last_line} has the same key, and the last one counts");
        self.report_error(
            RowError {
                line,
                column: 1,
                reason,
            },
            row_text(),
        )
    }

    /// Stores a row of an import. Rejects the row if the bucket cannot hold it, or if it exceeds
    /// the limits of a normal write.
    pub fn import_entry(
        &mut self,
        line: u64,
        entry: ImportEntry,
        row_text: RowText<'_>,
    ) -> Result<(), NodeError> {
        self.begin_row()?;
        match self.normalize(entry) {
            Ok((entry, None)) => self.store_values(line, entry),
            Ok((_, Some(refusal))) | Err(refusal) => {
                self.reject(line, refusal.to_string(), row_text())
            }
        }
    }

    /// Stores a row of a backup. The row may exceed the limits of a write, because merging replicas
    /// can produce such rows.
    pub fn restore_entry(
        &mut self,
        line: u64,
        bucket: &str,
        entry: ImportEntry,
    ) -> Result<(), NodeError> {
        self.begin_row()?;
        let key = entry.key.clone();
        match self.normalize(entry) {
            // A normal write would collapse two equal siblings into one.
            Ok((entry, None)) if entry.values.len() <= 1 => self.store_values(line, entry),
            Ok((entry, _)) => {
                let bytes = entry
                    .values
                    .iter()
                    .map(estimate_stored_bytes)
                    .sum::<usize>();
                let write = self.kv.put_merged_row(
                    &self.bucket,
                    &entry.key,
                    entry.values,
                    self.on_existing_key,
                );
                self.track_write(line, bytes + write.bytes_in_flight(&Action::Delete), write)
            }
            Err(reason) => {
                let reason = format!(
                    "key `{}` of bucket `{bucket}`: {reason}",
                    key.as_bytes().escape_ascii()
                );
                self.reject(line, reason, String::new())
            }
        }
    }

    fn store_values(
        &mut self,
        line: u64,
        ImportEntry { key, values }: ImportEntry,
    ) -> Result<(), NodeError> {
        let mut values = values.into_iter();
        let Some(first_value) = values.next() else {
            self.report.expired += 1;
            return Ok(());
        };
        if values.len() == 0 {
            return self.store(line, &key, first_value, self.on_existing_key);
        }

        self.drain_to(0)?;
        let unchanged_before = self.report.unchanged;
        self.store(line, &key, first_value, self.on_existing_key)?;
        self.drain_to(0)?;
        if self.on_existing_key == ExistingValuePolicy::Keep
            && self.report.unchanged > unchanged_before
        {
            return Ok(());
        }

        let ImportReport {
            stored,
            changed,
            unchanged,
            ..
        } = self.report;
        for value in values {
            self.store(line, &key, value, ExistingValuePolicy::AddSibling)?;
            self.drain_to(0)?;
        }
        // Restore the counters, because all siblings together count as one row.
        (
            self.report.stored,
            self.report.changed,
            self.report.unchanged,
        ) = (stored, changed, unchanged);
        Ok(())
    }

    /// Normalizes a row to the form that its bucket would return, so that a second import finds the
    /// row unchanged. Also returns the write limit that the row exceeds, if any. Fails if the
    /// bucket cannot hold the row at all.
    fn normalize(
        &self,
        mut entry: ImportEntry,
    ) -> Result<(ImportEntry, Option<RowRefusal>), RowRefusal> {
        let kind = self.bucket.definition.kind;
        let count = entry.values.len();
        if count > 1 && kind != Kind::Siblings {
            return Err(RowRefusal::SiblingsUnsupported { count, kind });
        }

        let exceeded_limit = match (kind, entry.values.as_mut_slice()) {
            (
                Kind::Strong | Kind::Register,
                [
                    Action::Put {
                        ttl_ms: Some(_), ..
                    },
                ],
            ) => {
                return Err(RowRefusal::TtlNotAllowed {
                    rule: NO_TTL_MESSAGE,
                });
            }
            (Kind::Map, [record]) => self.normalize_record(record)?,
            (Kind::Siblings, siblings) => exceeded_sibling_limit(siblings),
            _ => None,
        };
        Ok((entry, exceeded_limit))
    }

    /// Like [`Self::normalize`], for the value of a map bucket: a JSON record of fields.
    fn normalize_record(&self, record: &mut Action) -> Result<Option<RowRefusal>, RowRefusal> {
        let Action::Put {
            content_type,
            body,
            ttl_ms,
        } = record
        else {
            return Ok(None);
        };
        let view = self.kv.view();
        if let Some(rule) = ttl_ms.and_then(|_| view.state.why_no_ttl(self.bucket.id)) {
            return Err(RowRefusal::TtlNotAllowed { rule });
        }

        let json = map::normalize(&body.0)?;
        // The limits apply separately to the fields that replicas merge and to the strongly
        // consistent fields.
        let limit_check = match view.state.strong_fields(self.bucket.id) {
            Some((names, _)) => {
                let (merged_fields, strong_fields) = map::split_strong_fields(&json, names);
                map::patch_plain_json(None, &strong_fields)?;
                map::check_put(merged_fields.as_bytes())
            }
            None => map::check_put(json.as_bytes()),
        };

        map::JSON_CONTENT_TYPE.clone_into(content_type);
        *body = Blob(json.into_bytes().into());
        Ok(limit_check.err().map(RowRefusal::Record))
    }

    /// Records the rejection of a row that is already counted in `report.rows`.
    fn reject(&mut self, line: u64, reason: String, row: String) -> Result<(), NodeError> {
        self.report.rejected += 1;
        self.report_error(
            RowError {
                line,
                column: 1,
                reason,
            },
            row,
        )
    }

    /// Counts a row and reports progress. If the lease has expired, blocks until it is renewed, or
    /// fails if it is lost.
    pub fn begin_row(&mut self) -> Result<(), NodeError> {
        if let Some(lease) = &mut self.lease {
            lease.block_until_valid()?;
        }
        self.report.rows += 1;
        self.progress.count_row(self.in_flight.len())
    }

    fn store(
        &mut self,
        line: u64,
        key: &Key,
        action: Action,
        on_existing_key: ExistingValuePolicy,
    ) -> Result<(), NodeError> {
        let deadline = time::mono() + OPERATION_BUDGET;
        let write = loop {
            match self
                .kv
                .put_row(&self.bucket, key, action.clone(), on_existing_key)
            {
                // This import's own writes fill the queue: wait for them, then retry.
                Err(NodeError::Busy) if !self.in_flight.is_empty() => self.drain_to(0)?,
                // The storage index lags behind the journal: wait for it to catch up.
                Err(NodeError::Busy) if time::mono() < deadline => {
                    self.kv.wait_for_index_progress(INDEX_CATCH_UP_WAIT)
                }
                result => break result,
            }
        };

        match write {
            Ok(write) => self.track_write(line, write.bytes_in_flight(&action), write),
            Err(error) => self.record_outcome(line, Err(error)),
        }
    }

    fn track_write(&mut self, line: u64, weight: usize, write: RowWrite) -> Result<(), NodeError> {
        self.in_flight_weight += weight;
        self.in_flight.push_back((line, weight, write));
        if self.in_flight_weight >= IMPORT_BYTES_IN_FLIGHT {
            self.drain_to(IMPORT_BYTES_IN_FLIGHT / 2)?;
        }
        Ok(())
    }

    /// Waits for the oldest rows until at most `weight_max` weight is in flight.
    fn drain_to(&mut self, weight_max: usize) -> Result<(), NodeError> {
        // Waiting for a write's first attempt starts its retry, if it needs one. Do that for all
        // writes before waiting for any to be durable, so that the retries run concurrently.
        let mut oldest_writes = Vec::new();
        while self.in_flight_weight > weight_max
            && let Some((line, weight, write)) = self.in_flight.pop_front()
        {
            self.in_flight_weight -= weight;
            oldest_writes.push((line, write.wait_for_first_attempt(&self.kv)));
        }

        oldest_writes.into_iter().try_for_each(|(line, write)| {
            self.record_outcome(
                line,
                write.and_then(|write| write.block_until_durable(&self.kv)),
            )
        })
    }

    fn record_outcome(
        &mut self,
        line: u64,
        outcome: Result<RowEffect, NodeError>,
    ) -> Result<(), NodeError> {
        match outcome {
            Ok(RowEffect::Added) => self.report.stored += 1,
            Ok(RowEffect::Changed) => {
                self.report.stored += 1;
                self.report.changed += 1;
            }
            Ok(RowEffect::Unchanged) => self.report.unchanged += 1,
            Err(corrupt @ NodeError::Corrupt { .. }) => {
                self.reject(line, corrupt.to_string(), String::new())?
            }
            Err(error) => {
                return Err(NodeError::Interrupted {
                    line,
                    source: Box::new(error),
                });
            }
        }
        Ok(())
    }

    fn report_error(&mut self, error: RowError, row: String) -> Result<(), NodeError> {
        if self.report.errors.len() < LISTED_ERRORS_MAX {
            self.report.errors.push(error.clone());
        }
        self.progress
            .sender
            .blocking_send(ImportProgress::Rejected { error, row })
            .map_err(|_receiver_dropped| NodeError::Unknown)
    }
}

/// An upper estimate of a value's size in its stored object.
fn estimate_stored_bytes(value: &Action) -> usize {
    if let Action::Put {
        content_type, body, ..
    } = value
    {
        content_type.len() + body.0.len() + SIBLING_OVERHEAD_BYTES
    } else {
        0
    }
}

/// Describes the write limit that these siblings exceed. `None` if they are within the limits.
fn exceeded_sibling_limit(siblings: &[Action]) -> Option<RowRefusal> {
    let count = siblings.len();
    let bytes = siblings.iter().map(estimate_stored_bytes).sum::<usize>();
    (count > SIBLINGS_MAX || bytes + KEY_BYTES_MAX > RECORD_BYTES_MAX)
        .then_some(RowRefusal::SiblingLimit { count, bytes })
}
