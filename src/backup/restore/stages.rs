//! Stores the values of a restore, after a first pass has verified the whole backup file. A stage
//! is a group of buckets that become available to clients together, once all of them are stored.
//! All functions block.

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

/// Small buckets join the first stage up to this total [`TargetBucket::weight`], or up to
/// 1/[`FIRST_STAGE_BUDGET_DIVISOR`] of the whole restore if that is more.
const FIRST_STAGE_BUDGET_MIN: u64 = 10_000_000;
const FIRST_STAGE_BUDGET_DIVISOR: u64 = 200;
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
        end.bytes - start.bytes + (end.lines - start.lines) * ROW_WEIGHT
    }
}

/// Groups the buckets into stages. The first stage has the queues, the small buckets and the
/// buckets of the app's stored objects. Each other bucket is a stage of its own, and smaller
/// buckets come first.
pub(super) fn group_into_stages(mut targets: Vec<TargetBucket>) -> Vec<Vec<TargetBucket>> {
    let mut weight_left = FIRST_STAGE_BUDGET_MIN
        .max(targets.iter().map(TargetBucket::weight).sum::<u64>() / FIRST_STAGE_BUDGET_DIVISOR);
    sort::by_key(&mut targets, TargetBucket::weight);
    let (mut first_stage, mut later_targets): (Vec<_>, Vec<_>) =
        targets.into_iter().partition(|target| {
            target.saved.header.holds_jobs_or_objects()
                || weight_left
                    .checked_sub(target.weight())
                    .map(|rest| weight_left = rest)
                    .is_some()
        });

    // Seeking backwards means decompressing the file from its start, so buckets of similar weight
    // stay in file order.
    sort::by_key(&mut first_stage, |target| target.saved.lines.start.bytes);
    sort::by_key(&mut later_targets, |target| {
        (
            target.weight().checked_ilog10(),
            target.saved.lines.start.bytes,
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
    /// The number of stored rows that hold the archived idempotency keys of the app's objects. The
    /// report does not count these as values.
    pub archive_rows: u64,
}

impl<'f> BackupCursor<'f> {
    pub fn new(upload: &'f Upload) -> Self {
        Self {
            upload,
            reader: None,
            archive_rows: 0,
        }
    }

    /// Visits each line with its number. Fails at the end if the lines differ from what the first
    /// pass read.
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
            .filter(|reader| reader.position().bytes <= lines.start.bytes);
        let reader = self
            .reader
            .insert(reusable_reader.map_or_else(|| self.upload.open_reader(), Ok)?);
        reader.skip_to(lines.start).map_err(refusal_error)?;

        let file_changed_error =
            || refusal_error("this machine's copy of the file has changed since its check");
        for line_number in lines.start.lines + 1..=lines.end.lines {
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

    /// Stores one bucket, and waits until it is durable. Returns the number of files, which is 0
    /// unless it is a file bucket.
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
        let line_weight = target.weight() / (lines.end.lines - lines.start.lines).max(1);
        let mut uploader = Uploader::new(Arc::clone(&backups.files));

        // Each saved value carries its own expiry time. A value that was written before the bucket
        // got a `ttl` has no expiry time, and must not get one now.
        let mut bucket_without_ttl = bucket.clone();
        bucket_without_ttl.definition.ttl_ms = None;
        import_writer.switch_bucket(bucket_without_ttl)?;

        // The number of archive rows read so far. `None` until the `archives` line is reached.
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
                            .ok_or(NodeError::Unknown)?,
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
                    import_writer.switch_bucket(refused_states_bucket.ok_or(NodeError::Unknown)?)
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

        self.archive_rows += archive_row_count.unwrap_or(0);
        import_writer.flush()?;
        uploader.finish()
    }

    /// Appends the undelivered changes of the given (sink, bucket) pairs to the sinks' logs.
    pub fn store_undelivered(
        &mut self,
        backups: &Backups,
        lines: &Range<Position>,
        sink_buckets: &BTreeSet<(String, String)>,
    ) -> Result<(), NodeError> {
        let append_to_log = |page| Handle::current().block_on(backups.sinks.restore_changes(page));
        let mut page = Vec::new();
        let mut page_bytes = 0;

        self.visit_lines(lines, |_, line| {
            if let Line::Record(record) = line
                && let Record::Undelivered(change) = *record
                && sink_buckets.contains(&(change.sink.clone(), change.bucket.clone()))
            {
                page_bytes += change.entry.len();
                page.push(change);
            }
            if page_bytes > UNDELIVERED_BATCH_BYTES {
                page_bytes = 0;
                append_to_log(std::mem::take(&mut page))?;
            }
            Ok(())
        })?;
        append_to_log(page)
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
    line: u64,
    text: &[u8],
    is_archive: bool,
) -> Result<(), NodeError> {
    let mut entry = match exported::parse_line(text, WallTime::now().as_millis()) {
        Ok((entry, _)) => entry,
        Err((column, reason)) => {
            return import_writer.record_invalid_row(
                RowError {
                    line,
                    column,
                    reason,
                },
                &String::new,
            );
        }
    };

    if is_archive {
        entry.key = restored_archive_key(&entry.key, target.bucket.id)
            .ok_or_else(|| refusal_error(format!("line {line} has no key of an archive")))?;
    }
    if target.bucket.definition.kind == Kind::Queue {
        entry.values.iter_mut().for_each(release_running_job);
    }
    import_writer.restore_entry(line, &target.saved.header.name, entry)
}

/// Ends the lease of a queue row's running job, because its worker will not report to the restored
/// cluster.
fn release_running_job(value: &mut Action) {
    if let Action::Put { body, .. } = value
        && let Some(mut row) = QueueRow::decode(&body.0)
        && row.release_after_restore()
        && let Some(released_row) = row.encode()
    {
        body.0 = released_row.into();
    }
}
