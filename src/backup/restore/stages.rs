//! Stores the values of a restore, after a first pass has verified the whole backup file. A stage
//! is a group of buckets that become available to clients together, once all of them are stored.
//! The functions that store data block the thread.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::contents::{SavedBucket, Upload};
use crate::claim::RestoreLock;
use crate::file_buckets::Uploader;
use crate::format::{Line, Position, Reader, Record};
use crate::plan::ROW_WEIGHT;
use crate::progress::Job;
use crate::{Backups, refusal_error};
use ringfort_base::sort;
use ringfort_base::time::WallTime;
use ringfort_proto::app::AppCommand;
use ringfort_proto::app::archive::restored_archive_key;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::object::Action;
use ringfort_proto::queue::row::QueueRow;
use ringfort_proto::register::refused_states_bucket;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_transfer::import::storing::ImportWriter;
use ringfort_transfer::import::{RowError, exported};

/// The first stage takes the smallest buckets whose total [`TargetBucket::weight`] fits a budget.
/// The budget is the weight of the whole restore divided by [`FIRST_STAGE_BUDGET_DIVISOR`], but at
/// least this value.
const FIRST_STAGE_BUDGET_MIN: u64 = 10_000_000;
const FIRST_STAGE_BUDGET_DIVISOR: u64 = 200;
/// Undelivered changes are appended to the sinks' logs in batches of about this size.
const UNDELIVERED_BATCH_BYTES: usize = 1024 * 1024;

/// A newly created bucket, and the lines of the backup that fill it.
pub(super) struct TargetBucket {
    pub saved: SavedBucket,
    pub bucket: Bucket,
}

impl TargetBucket {
    /// The estimated cost of restoring the bucket: its bytes, plus [`ROW_WEIGHT`] for each line.
    pub fn weight(&self) -> u64 {
        let Range { start, end } = &self.saved.lines;
        end.byte_offset - start.byte_offset + (end.line_count - start.line_count) * ROW_WEIGHT
    }
}

/// Groups the buckets into stages. The first stage has the queues, the small buckets and the
/// buckets of app objects (stateful instances of the app's classes). Each remaining bucket gets its
/// own stage, roughly from the smallest to the largest.
pub(super) fn group_into_stages(mut targets: Vec<TargetBucket>) -> Vec<Vec<TargetBucket>> {
    let mut remaining_budget = FIRST_STAGE_BUDGET_MIN
        .max(targets.iter().map(TargetBucket::weight).sum::<u64>() / FIRST_STAGE_BUDGET_DIVISOR);
    sort::by_key(&mut targets, TargetBucket::weight);
    let (mut first_stage, mut later_targets): (Vec<_>, Vec<_>) =
        targets.into_iter().partition(|target| {
            target.saved.header.holds_jobs_or_objects()
                || remaining_budget
                    .checked_sub(target.weight())
                    .map(|new_budget| remaining_budget = new_budget)
                    .is_some()
        });

    // Prefer file order, because seeking backwards means decompressing the file from its start.
    // Sort the first stage by file position. Sort the later buckets by the order of magnitude of
    // their weight, and then by file position.
    sort::by_key(&mut first_stage, |target| {
        target.saved.lines.start.byte_offset
    });
    sort::by_key(&mut later_targets, |target| {
        (
            target.weight().checked_ilog10(),
            target.saved.lines.start.byte_offset,
        )
    });

    let first_stage = (!first_stage.is_empty() || later_targets.is_empty()).then_some(first_stage);
    first_stage
        .into_iter()
        .chain(later_targets.into_iter().map(|target| vec![target]))
        .collect()
}

/// Reads ranges of lines from a backup file that the first pass has verified.
pub(super) struct BackupCursor<'f> {
    upload: &'f Upload,
    reader: Option<Reader<'f>>,
    /// The number of archive rows stored. An archive row holds the old idempotency keys of an app
    /// object. The restore's report does not count these rows as values.
    pub archive_row_count: u64,
}

impl<'f> BackupCursor<'f> {
    pub fn new(upload: &'f Upload) -> Self {
        Self {
            upload,
            reader: None,
            archive_row_count: 0,
        }
    }

    /// Calls `visit` with each line and its line number. Afterwards, fails if the lines have
    /// changed since the first pass.
    fn visit_lines(
        &mut self,
        lines: &Range<Position>,
        mut visit: impl FnMut(u64, Line<'_>) -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        if lines.start == lines.end {
            return Ok(());
        }

        let reusable_reader = self
            .reader
            .take()
            .filter(|reader| reader.position().byte_offset <= lines.start.byte_offset);
        let reader = self
            .reader
            .insert(reusable_reader.map_or_else(|| self.upload.open_reader(), Ok)?);
        reader.skip_to(lines.start).map_err(refusal_error)?;

        let file_changed_error =
            || refusal_error("this machine's copy of the file has changed since its check");
        for line_number in lines.start.line_count + 1..=lines.end.line_count {
            visit(
                line_number,
                reader
                    .next_line()
                    .map_err(refusal_error)?
                    .ok_or_else(file_changed_error)?,
            )?;
        }
        if reader.position() == lines.end {
            Ok(())
        } else {
            Err(file_changed_error())
        }
    }

    /// Stores one bucket, and waits until it is durable. Returns the number of stored files, which
    /// is 0 for a bucket of values.
    pub fn store_bucket(
        &mut self,
        backups: &Backups,
        lock: &RestoreLock,
        job: &Job,
        import_writer: &mut ImportWriter,
        target: &TargetBucket,
    ) -> Result<u64, NodeError> {
        let TargetBucket {
            saved: SavedBucket { header, lines },
            bucket,
        } = target;
        let line_weight = target.weight() / (lines.end.line_count - lines.start.line_count).max(1);
        let mut uploader = Uploader::new(Arc::clone(&backups.files));

        // Write without the bucket's `ttl`, because each saved value carries its own expiry time,
        // if any. Otherwise, a value that was written before the `ttl` was set would gain an expiry
        // time.
        let mut bucket_without_ttl = bucket.clone();
        bucket_without_ttl.definition.ttl_ms = None;
        import_writer.switch_bucket(bucket_without_ttl)?;

        // The number of archive rows read so far. They follow a `Record::Archives` line, and this
        // is `None` until that line is reached.
        let mut archive_row_count = None;
        self.visit_lines(lines, |line_number, line| {
            lock.check_writable(bucket)?;
            job.advance(line_weight);

            match line {
                Line::Value(text) => {
                    archive_row_count = archive_row_count.map(|count| count + 1);
                    store_value(
                        import_writer,
                        target,
                        line_number,
                        text,
                        archive_row_count.is_some(),
                    )
                }
                Line::Record(record) if bucket.definition.kind == Kind::File => {
                    uploader.handle_record(
                        &backups
                            .files
                            .bucket_by_id(&header.name, bucket.id)
                            .ok_or(NodeError::Unconfirmed)?,
                        &record,
                    )?;
                    import_writer.begin_row()
                }
                Line::Record(record) if matches!(*record, Record::Refused { .. }) => {
                    let refused_states_bucket = backups
                        .control
                        .state()
                        .buckets
                        .get(&refused_states_bucket(bucket.id))
                        .cloned();
                    import_writer
                        .switch_bucket(refused_states_bucket.ok_or(NodeError::Unconfirmed)?)
                }
                Line::Record(record) if matches!(*record, Record::Archives {}) => {
                    archive_row_count = Some(0);
                    import_writer.switch_bucket(
                        Handle::current().block_on(create_archive_bucket(backups, bucket))?,
                    )
                }
                Line::Record(_) => Ok(()),
            }
        })?;

        self.archive_row_count += archive_row_count.unwrap_or(0);
        import_writer.flush()?;
        uploader.finish()
    }

    /// Restores the changes that sinks (change feeds of buckets) had not yet delivered, by
    /// appending them to the sinks' logs. A change is skipped unless `sink_bucket_pairs` lists its
    /// sink and its bucket.
    pub fn store_undelivered(
        &mut self,
        backups: &Backups,
        lines: &Range<Position>,
        sink_bucket_pairs: &BTreeSet<(String, String)>,
    ) -> Result<(), NodeError> {
        let append_to_log =
            |batch| Handle::current().block_on(backups.sinks.restore_changes(batch));
        let mut batch = Vec::new();
        let mut batch_bytes = 0;

        self.visit_lines(lines, |_, line| {
            if let Line::Record(record) = line
                && let Record::Undelivered(change) = *record
                && sink_bucket_pairs.contains(&(change.sink.clone(), change.bucket.clone()))
            {
                batch_bytes += change.entry.len();
                batch.push(change);
            }
            if batch_bytes > UNDELIVERED_BATCH_BYTES {
                batch_bytes = 0;
                append_to_log(std::mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        append_to_log(batch)
    }
}

async fn create_archive_bucket(
    backups: &Backups,
    objects_bucket: &Bucket,
) -> Result<Bucket, NodeError> {
    backups
        .control
        .submit(
            &Caller::local(),
            Command::App(AppCommand::StartArchives(objects_bucket.id)),
        )
        .await?;
    backups
        .control
        .state()
        .archives_bucket_of(objects_bucket.id)
        .cloned()
        .ok_or(NodeError::BucketGone)
}

fn store_value(
    import_writer: &mut ImportWriter,
    target: &TargetBucket,
    line_number: u64,
    text: &[u8],
    is_archive_row: bool,
) -> Result<(), NodeError> {
    let mut entry = match exported::parse_line(text, WallTime::now().as_millis()) {
        Ok((entry, _)) => entry,
        Err((column, reason)) => {
            return import_writer.record_invalid_row(
                RowError {
                    line: line_number,
                    column,
                    reason,
                },
                &String::new,
            );
        }
    };

    if is_archive_row {
        entry.key = restored_archive_key(&entry.key, target.bucket.id)
            .ok_or_else(|| refusal_error(format!("line {line_number} has no key of an archive")))?;
    }
    if target.bucket.definition.kind == Kind::Queue {
        entry.values.iter_mut().for_each(release_running_job);
    }
    import_writer.restore_entry(line_number, &target.saved.header.name, entry)
}

/// If a queue row has a running job, ends that job's lease. The job's worker belongs to the
/// original cluster, and will never report to the restored cluster.
fn release_running_job(value: &mut Action) {
    if let Action::Put { body, .. } = value
        && let Some(mut row) = QueueRow::decode(&body.0)
        && row.release_after_restore()
        && let Some(released_row) = row.encode()
    {
        body.0 = released_row.into();
    }
}
