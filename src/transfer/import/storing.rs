//! Writes the rows of an import or a restore to their replicas. The writer limits the bytes in
//! flight, and waits when the storage engine falls behind.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use ringfort_base::codec::Blob;
use ringfort_proto::kv::map;
use tokio::sync::mpsc;

use crate::import::rows::ImportEntry;
use crate::import::{ImportProgress, ImportReport, RowError};
use ringfort_base::limits::{
    IMPORT_IN_FLIGHT_BYTES_MAX, KEY_BYTES_MAX, OPERATION_BUDGET, RECORD_BYTES_MAX,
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

/// The size of the metadata of one sibling (one of a key's concurrent values). The metadata is a
/// write id, a timestamp, and a record for deduplicating retries.
const SIBLING_OVERHEAD_BYTES: usize = 160;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How long the import waits for the storage index to catch up before it retries a write. Writes
/// fail with `NodeError::Busy` while the index lags behind the journal (write-ahead log).
const INDEX_CATCH_UP_WAIT: Duration = Duration::from_millis(100);

/// Returns the text of a row, to help the user fix the file.
type RowTextFn<'t> = &'t dyn Fn() -> String;

/// Why a row is incompatible with its bucket, or exceeds the limits of a write.
#[derive(Debug, thiserror::Error)]
enum RowRefusal {
    #[error(
        "the key has {value_count} values side by side, and a bucket of kind {} keeps one",
        .kind.name()
    )]
    SiblingsUnsupported { value_count: usize, kind: Kind },
    #[error(
        "the key has {value_count} values of {total_bytes} bytes side by side, and a write leaves at most {SIBLINGS_MAX} \
         values or {} MiB; merge them first, or restore a backup",
        RECORD_BYTES_MAX >> 20
    )]
    SiblingLimit {
        value_count: usize,
        total_bytes: usize,
    },
    /// `rule` explains why the bucket does not allow a TTL.
    #[error("the value expires, but {rule}")]
    TtlNotAllowed { rule: &'static str },
    #[error(transparent)]
    MapRecord(#[from] Refusal),
}

pub struct ProgressReporter {
    sender: mpsc::Sender<ImportProgress>,
    processed_rows: u64,
    total_rows: u64,
    last_report_at: Instant,
}

impl ProgressReporter {
    pub fn new(sender: mpsc::Sender<ImportProgress>, total_rows: u64) -> Self {
        Self {
            sender,
            processed_rows: 0,
            total_rows,
            last_report_at: time::mono(),
        }
    }

    /// Counts a row, and sends a progress event at most once per `PROGRESS_INTERVAL`. Fails if the
    /// receiver has been dropped, which ends the import.
    fn count_row(&mut self, rows_in_flight: usize) -> Result<(), NodeError> {
        self.processed_rows += 1;
        if self.last_report_at.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }

        self.last_report_at = time::mono();
        let done = self.processed_rows.saturating_sub(rows_in_flight as u64);
        match self.sender.try_send(ImportProgress::Progress {
            done,
            rows: self.total_rows,
        }) {
            Err(mpsc::error::TrySendError::Closed(_)) => Err(NodeError::Unconfirmed),
            // If the channel is full, drop the event. The next event supersedes it.
            Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => Ok(()),
        }
    }
}

/// Stores imported entries in one bucket. Its methods block the calling thread.
pub struct ImportWriter {
    kv: Keys,
    bucket: Bucket,
    on_existing_key: ExistingValuePolicy,
    /// The pending writes, each with its line number and the bytes that it counts against
    /// [`IMPORT_IN_FLIGHT_BYTES_MAX`].
    pending_writes: VecDeque<(u64, usize, RowWrite)>,
    /// The sum of the byte counts in `pending_writes`.
    pending_bytes: usize,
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
            pending_writes: VecDeque::new(),
            pending_bytes: 0,
            report,
            progress,
            lease: None,
        }
    }

    /// Sets the lease that makes this node the only runner of a scheduled import. Rows are then
    /// written only while the lease is valid.
    pub fn with_lease(self, lease: Option<LeaseWatch>) -> Self {
        Self { lease, ..self }
    }

    /// Waits for all pending writes.
    pub fn finish(mut self) -> Result<ImportReport, NodeError> {
        self.drain_pending_to(0)?;
        Ok(self.report)
    }

    pub fn flush(&mut self) -> Result<(), NodeError> {
        self.drain_pending_to(0)
    }

    /// Waits for pending writes, then switches to another bucket.
    pub fn switch_bucket(&mut self, bucket: Bucket) -> Result<(), NodeError> {
        self.drain_pending_to(0)?;
        self.bucket = bucket;
        Ok(())
    }

    /// Counts an invalid row.
    pub fn record_invalid_row(
        &mut self,
        error: RowError,
        row_text: RowTextFn<'_>,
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
        row_text: RowTextFn<'_>,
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
        row_text: RowTextFn<'_>,
    ) -> Result<(), NodeError> {
        self.begin_row()?;
        match self.normalize(entry) {
            Ok((entry, None)) => self.store_values(line, entry),
            Ok((_, Some(refusal))) | Err(refusal) => {
                self.reject(line, refusal.to_string(), row_text())
            }
        }
    }

    /// Stores a row of a backup. The row is stored even if it exceeds the limits of a write,
    /// because a merge of replicas can legitimately produce such a row.
    pub fn restore_entry(
        &mut self,
        line: u64,
        bucket_name: &str,
        entry: ImportEntry,
    ) -> Result<(), NodeError> {
        self.begin_row()?;
        let key = entry.key.clone();
        match self.normalize(entry) {
            // Use a normal write only for a single value within the limits. Siblings need one
            // combined write, because separate writes would collapse two equal siblings into one.
            Ok((entry, None)) if entry.values.len() <= 1 => self.store_values(line, entry),
            Ok((entry, _)) => {
                let total_bytes = entry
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
                self.track_write(
                    line,
                    total_bytes + write.bytes_in_flight(&Action::Delete),
                    write,
                )
            }
            Err(reason) => {
                let reason = format!(
                    "key `{}` of bucket `{bucket_name}`: {reason}",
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
            return self.write_value(line, &key, first_value, self.on_existing_key);
        }

        self.drain_pending_to(0)?;
        let unchanged_count_before = self.report.unchanged;
        self.write_value(line, &key, first_value, self.on_existing_key)?;
        self.drain_pending_to(0)?;
        if self.on_existing_key == ExistingValuePolicy::Keep
            && self.report.unchanged > unchanged_count_before
        {
            return Ok(());
        }

        let ImportReport {
            stored,
            overwritten_count,
            unchanged,
            ..
        } = self.report;
        for value in values {
            self.write_value(line, &key, value, ExistingValuePolicy::AddSibling)?;
            self.drain_pending_to(0)?;
        }
        // Writing the additional siblings has raised these counters. Restore them, because all
        // siblings of a key count as one row.
        (
            self.report.stored,
            self.report.overwritten_count,
            self.report.unchanged,
        ) = (stored, overwritten_count, unchanged);
        Ok(())
    }

    /// Converts a row to the form in which a read would return it, so that a repeated import finds
    /// the row unchanged. Also returns the write limit that the row exceeds, if any. Fails if the
    /// bucket cannot hold the row at all.
    fn normalize(
        &self,
        mut entry: ImportEntry,
    ) -> Result<(ImportEntry, Option<RowRefusal>), RowRefusal> {
        let kind = self.bucket.definition.kind;
        let value_count = entry.values.len();
        if value_count > 1 && kind != Kind::Siblings {
            return Err(RowRefusal::SiblingsUnsupported { value_count, kind });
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
        if let Some(rule) = ttl_ms.and_then(|_| view.state.ttl_refusal_reason(self.bucket.id)) {
            return Err(RowRefusal::TtlNotAllowed { rule });
        }

        let json = map::normalize(&body.0)?;
        // A record has ordinary fields, which replicas merge, and strongly consistent fields. Check
        // the limits of each kind separately.
        let limit_check = match view.state.strong_fields(self.bucket.id) {
            Some((strong_field_names, _)) => {
                let (merged_fields, strong_fields) =
                    map::split_strong_fields(&json, strong_field_names);
                map::patch_plain_json(None, &strong_fields)?;
                map::check_put(merged_fields.as_bytes())
            }
            None => map::check_put(json.as_bytes()),
        };

        map::JSON_CONTENT_TYPE.clone_into(content_type);
        *body = Blob(json.into_bytes().into());
        Ok(limit_check.err().map(RowRefusal::MapRecord))
    }

    /// Records the rejection of a row that is already counted in `report.rows`.
    fn reject(&mut self, line: u64, reason: String, row_text: String) -> Result<(), NodeError> {
        self.report.rejected += 1;
        self.report_error(
            RowError {
                line,
                column: 1,
                reason,
            },
            row_text,
        )
    }

    /// Counts a row and reports progress. If the lease has expired, first blocks until it is
    /// renewed. Fails if the lease is lost.
    pub fn begin_row(&mut self) -> Result<(), NodeError> {
        if let Some(lease) = &mut self.lease {
            lease.block_until_valid()?;
        }
        self.report.rows += 1;
        self.progress.count_row(self.pending_writes.len())
    }

    fn write_value(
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
                // This import's pending writes may be filling the write queue. Wait for them, then
                // retry.
                Err(NodeError::Busy) if !self.pending_writes.is_empty() => {
                    self.drain_pending_to(0)?
                }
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

    fn track_write(
        &mut self,
        line: u64,
        write_bytes: usize,
        write: RowWrite,
    ) -> Result<(), NodeError> {
        self.pending_bytes += write_bytes;
        self.pending_writes.push_back((line, write_bytes, write));
        if self.pending_bytes >= IMPORT_IN_FLIGHT_BYTES_MAX {
            self.drain_pending_to(IMPORT_IN_FLIGHT_BYTES_MAX / 2)?;
        }
        Ok(())
    }

    /// Waits for the oldest pending writes, until at most `bytes_max` bytes are in flight.
    fn drain_pending_to(&mut self, bytes_max: usize) -> Result<(), NodeError> {
        // `wait_for_first_attempt` starts a retry if the first attempt failed. Call it on every
        // write before waiting for any to be durable, so that the retries run concurrently.
        let mut oldest_writes = Vec::new();
        while self.pending_bytes > bytes_max
            && let Some((line, write_bytes, write)) = self.pending_writes.pop_front()
        {
            self.pending_bytes -= write_bytes;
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
                self.report.overwritten_count += 1;
            }
            Ok(RowEffect::Unchanged) => self.report.unchanged += 1,
            Err(corruption_error @ NodeError::Corrupt { .. }) => {
                self.reject(line, corruption_error.to_string(), String::new())?
            }
            Err(error) => {
                return Err(NodeError::ImportInterrupted {
                    line,
                    source: Box::new(error),
                });
            }
        }
        Ok(())
    }

    fn report_error(&mut self, error: RowError, row_text: String) -> Result<(), NodeError> {
        if self.report.errors.len() < LISTED_ERRORS_MAX {
            self.report.errors.push(error.clone());
        }
        self.progress
            .sender
            .blocking_send(ImportProgress::Rejected {
                error,
                row: row_text,
            })
            .map_err(|_receiver_dropped| NodeError::Unconfirmed)
    }
}

/// An upper bound for the stored size of a value, including its metadata.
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
    let value_count = siblings.len();
    let total_bytes = siblings.iter().map(estimate_stored_bytes).sum::<usize>();
    (value_count > SIBLINGS_MAX || total_bytes + KEY_BYTES_MAX > RECORD_BYTES_MAX).then_some(
        RowRefusal::SiblingLimit {
            value_count,
            total_bytes,
        },
    )
}
