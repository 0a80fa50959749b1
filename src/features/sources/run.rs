//! A source imports a file into a bucket on a schedule. Each scheduled run has one or more
//! attempts. This module runs one attempt: it fetches the file, stores its rows, and reports the
//! result. In mirror mode, it also removes the stored rows that are no longer in the file.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::sources::fetch::FileInfo;
use crate::sources::mirror::VanishedKeys;
use crate::sources::{Sources, fetch, mirror};
use ringfort_base::limits::{TASK_POLL_INTERVAL, TASK_RETRY_AFTER_MAX};
use ringfort_base::{compressed, time};
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::row_write::ExistingValuePolicy;
use ringfort_observe::outcomes::{SeriesKind, SeriesResult};
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::key::Key;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::sources::definition::{Definition, FileFormat, Mode};
use ringfort_proto::sources::guard::{ImportFailure, MirrorComparison};
use ringfort_proto::sources::state::{
    AttemptReport, Counts, ImportedFile, Run, Source, SourceCommand, SourceImportState,
};
use ringfort_proto::tasks::ledger::{LedgerOutcome, RunResult};
use ringfort_proto::tasks::scheduler::Lease;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;
use ringfort_runtime::outcomes;
use ringfort_transfer::import::refusal::FileRefusal;
use ringfort_transfer::import::rows::{Format, ParseOptions};
use ringfort_transfer::import::text::{Encoding, is_web_page};
use ringfort_transfer::import::{FileKeys, ImportOptions, RowError, ScannedFile, is_unicode_text};

/// The maximum length of a run's `detail` text. The text is stored in the cluster's metadata, which
/// Raft replicates.
const DETAIL_BYTES_MAX: usize = 500;

pub(super) struct RunFailure {
    pub(super) kind: ImportFailure,
    /// The full error, which may quote the file.
    pub(super) detail: String,
    /// A description of the error that reveals neither the file's content nor its path.
    pub(super) summary: Option<String>,
    /// The delay that the server requested with `Retry-After`.
    pub(super) retry_after: Duration,
}

impl RunFailure {
    pub(super) fn new(kind: ImportFailure, detail: impl ToString) -> Self {
        Self {
            kind,
            detail: detail.to_string(),
            summary: None,
            retry_after: Duration::ZERO,
        }
    }

    /// Creates a failure that also uses `detail` as its summary. `detail` must quote neither the
    /// file nor its path.
    pub(super) fn with_safe_detail(kind: ImportFailure, detail: String) -> Self {
        Self {
            summary: Some(detail.clone()),
            ..Self::new(kind, detail)
        }
    }

    fn interrupted(error: NodeError) -> Self {
        Self::new(ImportFailure::Interrupted, error)
    }
}

/// Converts an error that occurs before the attempt has written to the bucket. Later errors use
/// [`RunFailure::interrupted`].
impl From<NodeError> for RunFailure {
    fn from(error: NodeError) -> Self {
        Self::new(
            if matches!(error, NodeError::Unprocessable(_)) {
                ImportFailure::Unreadable
            } else {
                ImportFailure::ClusterNotReady
            },
            error,
        )
    }
}

impl From<FileRefusal> for RunFailure {
    fn from(FileRefusal { error, summary }: FileRefusal) -> Self {
        Self {
            summary,
            ..error.into()
        }
    }
}

/// One import attempt. It collects the results to report.
struct Attempt<'a> {
    sources: &'a Sources,
    /// The source's name.
    name: &'a str,
    source: &'a Source,
    lease: Lease,
    lease_watch: LeaseWatch,
    run: Run,
    /// The state that each run passes on to the source's next run.
    import_state: SourceImportState,
    /// A description of how the file's columns differ from those of the stored rows.
    column_changes: Option<String>,
}

impl Sources {
    /// Runs an attempt and reports its result. Returns `None` if the source has been removed.
    pub async fn run_attempt(
        &self,
        name: &str,
        lease: Lease,
        lease_watch: LeaseWatch,
    ) -> Option<LedgerOutcome> {
        let started_at = time::mono();
        let state = self.control.state();
        let (source, task) = state.source(name).ok()?;

        // An unchanged file is normally skipped. Import it anyway if the bucket has a TTL, because
        // its rows may have expired. Also import it in a manual run, so that an operator can repair
        // the bucket.
        let may_skip_unchanged_file = |bucket: &&Bucket| {
            bucket.definition.ttl_ms.is_none()
                && task.run.as_ref().is_some_and(|run| !run.is_manual)
        };
        let bucket = state
            .buckets
            .get(&source.definition.bucket)
            .filter(may_skip_unchanged_file);
        let last_import = bucket.and_then(|bucket| source.imported_file(lease.fence, bucket.id));

        let run = Run {
            tick_ms: lease.tick_ms,
            node_name: self.cluster.identity.name.clone(),
            ..Run::default()
        };
        let import_state = SourceImportState {
            imported_file: None,
            blocked_file: None,
            ..source.import_state.clone()
        };

        let mut attempt = Attempt {
            sources: self,
            name,
            source,
            lease,
            lease_watch,
            run,
            import_state,
            column_changes: None,
        };
        let result = attempt.import(last_import).await;
        let Attempt {
            mut run,
            import_state,
            column_changes,
            ..
        } = attempt;

        let mut retry_after = Duration::ZERO;
        self.failure_summaries
            .lock()
            .retain(|source_name, _| source_name != name && state.source(source_name).is_ok());
        if let Err(failure) = result {
            if let Some(summary) = failure.summary {
                self.failure_summaries
                    .lock()
                    .insert(name.to_owned(), (lease.tick_ms, summary));
            }
            (run.failure, run.detail) = (Some(failure.kind), failure.detail);
            retry_after = failure.retry_after;
        }

        // Wait for the `Retry-After` delay before reporting, so that no other node starts the next
        // attempt early. If the delay exceeds `TASK_RETRY_AFTER_MAX`, wait only that long, and end
        // the run without a retry.
        tokio::time::sleep(retry_after.min(TASK_RETRY_AFTER_MAX)).await;
        run.detail
            .truncate(run.detail.floor_char_boundary(DETAIL_BYTES_MAX));
        run.set_column_changes(column_changes.as_deref());
        run.duration_ms = time::millis(started_at.elapsed());
        self.record_metrics(name, run.counts);

        let outcome = run.outcome();
        let is_last_attempt = retry_after > TASK_RETRY_AFTER_MAX
            || !run.failure.is_some_and(ImportFailure::is_transient);
        let run_result = RunResult::new(outcome, &run.summary(), self.cluster.earliest_time_ms());
        let report = Box::new(AttemptReport {
            fence: lease.fence,
            revision: source.revision,
            run,
            task_result: run_result,
            is_last_attempt,
            import_state,
        });
        let command = Command::Source(SourceCommand::Report {
            name: name.to_owned(),
            report,
        });

        loop {
            match self
                .control
                .raft
                .propose(command.clone())
                .await
                .map_err(NodeError::from)
            {
                Ok(_) | Err(NodeError::Control(_)) => return Some(outcome),
                Err(_transient_error) => tokio::time::sleep(TASK_POLL_INTERVAL).await,
            }
        }
    }

    /// Records the metrics for a finished attempt of the source `name`.
    fn record_metrics(&self, name: &str, counts: Counts) {
        self.finished_attempts.fetch_add(1, Ordering::Relaxed);
        self.rows_changed.fetch_add(
            counts.added + counts.changed + counts.removed,
            Ordering::Relaxed,
        );

        for (result, count) in [
            (SeriesResult::Stored, counts.added + counts.changed),
            (SeriesResult::Removed, counts.removed),
            (SeriesResult::Unchanged, counts.unchanged),
            (SeriesResult::Rejected, counts.rejected),
        ] {
            self.outcome_metrics.add(
                &outcomes::Outcome::new("rows", (SeriesKind::Source, name), result),
                count,
            );
        }
    }
}

impl Attempt<'_> {
    async fn import(&mut self, last_import: Option<&ImportedFile>) -> Result<(), RunFailure> {
        let settings = Arc::clone(&self.sources.settings.borrow());
        let etag = last_import.and_then(|last_import| last_import.etag.as_deref());
        let fetched_file =
            fetch::fetch(self.source, etag, &settings, &self.sources.imports.disk).await?;
        let etag = match fetched_file {
            None => etag.map(str::to_owned),
            Some((_, file_info))
                if last_import.is_some_and(|last_import| last_import.hash == file_info.hash()) =>
            {
                file_info.etag
            }
            Some((file, file_info)) => return self.apply_file(file, file_info).await,
        };

        self.import_state.imported_file = last_import.map(|last_import| ImportedFile {
            fence: self.lease.fence,
            etag,
            ..last_import.clone()
        });
        self.run.is_file_unchanged = true;
        self.run.counts.unchanged = last_import.map_or(0, |last_import| last_import.row_count);
        Ok(())
    }

    /// Imports a file into the bucket.
    ///
    /// A file that fails a safety check is blocked until an operator approves it. Importing a
    /// blocked file never removes rows from the bucket. Whether the file's rows are stored depends
    /// on which check failed.
    async fn apply_file(&mut self, file: File, file_info: FileInfo) -> Result<(), RunFailure> {
        let definition = &self.source.definition;
        let hash = file_info.hash();
        let options = self.import_options(&file, &file_info).await?;
        let mut scanned_file = self.sources.imports.scan_file(file, options).await?;
        let file_keys = scanned_file.take_file_keys();

        let is_mirror = definition.mode == Mode::Mirror;
        let (comparison, last_vanished_page) = if is_mirror {
            self.compare_with_bucket(&file_keys).await?
        } else {
            Default::default()
        };

        // Revoke an approval as soon as a different file arrives. If the approved file later
        // reappears by accident, it is then checked again.
        self.import_state
            .approved_file
            .take_if(|approved_hash| *approved_hash != hash);
        let is_approved = self.import_state.approved_file.is_some();
        let has_lost_final_newline =
            self.import_state.ends_in_newline && file_info.ends_in_newline() == Some(false);
        let failed_check = if is_mirror {
            MirrorComparison {
                has_lost_final_newline,
                ..comparison
            }
            .reason_to_require_approval(definition.max_removed_percent)
        } else {
            has_lost_final_newline.then_some(ImportFailure::FinalNewlineLost)
        };
        let failed_check = match failed_check {
            Some(failure) if !failure.stores_rows() => Some(failure),
            _ if !is_approved && self.lacks_a_column(&scanned_file, &file_keys).await? => {
                Some(ImportFailure::ColumnMissing)
            }
            other => other,
        };
        let failed_check = if is_approved { None } else { failed_check };
        self.import_state.blocked_file = failed_check.map(|_| hash);
        let row_summary = if is_mirror {
            format!(
                "the file lacks {} of {} rows",
                comparison.missing_key_count, comparison.bucket_key_count
            )
        } else {
            format!("the file has {} rows", file_keys.row_count)
        };
        if let Some(failure) = failed_check
            && !failure.stores_rows()
        {
            return Err(RunFailure::with_safe_detail(failure, row_summary));
        }

        self.import_state.key_count_before_block = is_mirror.then_some(comparison.bucket_key_count);
        let bucket = self.store_rows(scanned_file).await?;
        self.import_state.ends_in_newline = file_info.ends_in_newline() == Some(true);

        // Check for rejected rows only now, because a row that passed the initial scan of the file
        // can still be rejected when it is stored.
        let rejected_count = self.run.counts.rejected;
        let failed_check = failed_check
            .or((rejected_count > 0 && !is_approved).then_some(ImportFailure::RejectedRows));
        self.import_state.blocked_file = failed_check.map(|_| hash);
        if let Some(failure) = failed_check {
            if failure != ImportFailure::RejectedRows {
                return Err(RunFailure::with_safe_detail(failure, row_summary));
            }

            let summary = Some(format!(
                "{rejected_count} of its {} rows are invalid",
                file_keys.row_count
            ));
            return Err(RunFailure {
                summary,
                ..RunFailure::new(failure, &self.run.detail)
            });
        }

        // The comparison returned only the last page of the keys to remove. Usually that page holds
        // them all. If it does not, scan the bucket again.
        if comparison.missing_key_count > last_vanished_page.len() as u64 {
            self.remove_vanished_keys(&bucket, &file_keys)
                .await
                .map_err(RunFailure::interrupted)?;
        } else if !last_vanished_page.is_empty() {
            self.remove_keys(&bucket, last_vanished_page)
                .await
                .map_err(RunFailure::interrupted)?;
        }

        self.import_state.key_count_before_block = None;

        // Later runs may skip an unchanged file only if this import is complete. It is not complete
        // if rows were rejected without an operator's approval. A retry never counts as complete,
        // because writes from an earlier attempt may still be in flight.
        let is_complete_import =
            self.lease.attempt_number == 1 && (self.run.counts.rejected == 0 || is_approved);

        // Rows written under a TTL keep their expiry even if the TTL is later removed from the
        // bucket. A later run must rewrite them, so it must not skip the file.
        let has_no_ttl = bucket.definition.ttl_ms.is_none();
        let row_count = self.run.counts.added + self.run.counts.changed + self.run.counts.unchanged;
        let imported_file = ImportedFile {
            fence: self.lease.fence,
            bucket_id: bucket.id,
            hash,
            etag: file_info.etag,
            row_count,
        };
        self.import_state.imported_file =
            (is_complete_import && has_no_ttl).then_some(imported_file);
        Ok(())
    }

    async fn import_options(
        &self,
        file: &File,
        file_info: &FileInfo,
    ) -> Result<ImportOptions, RunFailure> {
        let mut parse_options = parse_options_for(&self.source.definition, &file_info.first_bytes)?;

        // Many servers declare Latin-1 for every file, so use their charset only for a file that is
        // not UTF-8.
        if parse_options.encoding.is_none()
            && file_info.charset.is_some()
            && !is_unicode_file(file).await?
        {
            parse_options.encoding = file_info.charset;
        }

        Ok(ImportOptions {
            parse_options,
            on_existing_key: ExistingValuePolicy::Replace,
        })
    }

    /// Whether the file lacks a column that the stored rows have. If so, also sets `column_changes`
    /// for the run's report.
    async fn lacks_a_column(
        &mut self,
        file: &ScannedFile,
        file_keys: &FileKeys,
    ) -> Result<bool, NodeError> {
        let state = self.sources.control.state();
        let bucket_name = &self.source.definition.bucket;
        if state.level() < FormatLevel::FOUR {
            return Ok(false);
        }

        let Some(bucket) = state.buckets.get(bucket_name) else {
            return Ok(false);
        };

        self.column_changes = file
            .describe_lost_column(&self.sources.imports, bucket_name, bucket, file_keys)
            .await?;

        Ok(self.column_changes.is_some())
    }

    /// Compares the file's keys with the bucket's. Also returns the last page of the vanished keys
    /// (those in the bucket but not in the file).
    async fn compare_with_bucket(
        &self,
        file_keys: &FileKeys,
    ) -> Result<(MirrorComparison, Vec<Key>), NodeError> {
        let mut comparison = MirrorComparison {
            file_row_count: file_keys.row_count,
            rejected_row_count: file_keys.rejected_count,
            ..MirrorComparison::default()
        };
        let view = self.sources.control.view();
        let bucket = match view.value_bucket(&self.source.definition.bucket) {
            Err(NodeError::NoSuchBucket { .. }) => return Ok((comparison, Vec::new())),
            bucket => bucket?,
        };

        let mut vanished_keys = VanishedKeys::new(&self.sources.imports, bucket, file_keys).await?;
        let mut last_vanished_page = Vec::new();
        while let Some(page) = vanished_keys.next_page().await? {
            comparison.missing_key_count += page.len() as u64;
            last_vanished_page = page;
        }

        let key_count_before_block = self
            .import_state
            .key_count_before_block
            .filter(|key_count| *key_count > 0)
            .unwrap_or(u64::MAX);
        comparison.bucket_key_count = vanished_keys
            .scanned_key_count
            .min(key_count_before_block)
            .max(comparison.missing_key_count);
        Ok((comparison, last_vanished_page))
    }

    async fn store_rows(&mut self, scanned_file: ScannedFile) -> Result<Bucket, RunFailure> {
        let imports = &self.sources.imports;
        let bucket_name = &self.source.definition.bucket;
        let caller = Caller {
            name: format!("source {}", self.name).into(),
            ..Caller::local()
        };
        let import = imports
            .prepare(
                &caller,
                bucket_name,
                scanned_file,
                Some(self.lease_watch.clone()),
            )
            .await?;

        let bucket = self.sources.control.local_bucket(bucket_name)?;
        let report = import
            .run_without_progress()
            .await
            .map_err(RunFailure::interrupted)?;

        self.column_changes = report.columns;
        self.run.counts = Counts {
            added: report.stored - report.overwritten_count,
            changed: report.overwritten_count,
            removed: 0,
            unchanged: report.unchanged,
            rejected: report.rejected,
        };
        let errors = report
            .errors
            .iter()
            .take(3)
            .map(|RowError { line, reason, .. }| format!("line {line}: {reason}"));
        self.run.detail = errors.chain(report.notes).collect::<Vec<_>>().join("; ");
        Ok(bucket)
    }

    async fn remove_vanished_keys(
        &mut self,
        bucket: &Bucket,
        file_keys: &FileKeys,
    ) -> Result<(), NodeError> {
        let mut vanished_keys = VanishedKeys::new(&self.sources.imports, bucket, file_keys).await?;
        while let Some(page) = vanished_keys.next_page().await? {
            self.remove_keys(bucket, page).await?;
        }
        Ok(())
    }

    async fn remove_keys(&mut self, bucket: &Bucket, keys: Vec<Key>) -> Result<(), NodeError> {
        // Stop if the source's definition has changed during this attempt. The source may no longer
        // be the bucket's only writer, so these keys may belong to another writer.
        if self.sources.control.state().source(self.name)?.0.revision != self.source.revision {
            return Err(NodeError::Unprocessable(
                "the source was changed during the run".to_owned(),
            ));
        }
        self.run.counts.removed += mirror::remove_keys(
            &self.sources.imports,
            bucket,
            keys,
            self.lease_watch.clone(),
        )
        .await?;
        Ok(())
    }
}

async fn is_unicode_file(file: &File) -> Result<bool, NodeError> {
    const OPERATION_NAME: &str = "reading the file of a source";
    let file = file.try_clone().map_err(NodeError::io(OPERATION_NAME))?;
    ringfort_runtime::worker::run_blocking_io(OPERATION_NAME, move || is_unicode_text(&file)).await
}

fn parse_options_for(
    definition: &Definition,
    first_bytes: &[u8],
) -> Result<ParseOptions, RunFailure> {
    if compressed::gunzip_reader(first_bytes)
        .and_then(compressed::read_head)
        .is_ok_and(|decompressed| is_web_page(&decompressed))
    {
        return Err(RunFailure::new(
            ImportFailure::UnexpectedWebPage,
            "it may be a login page; check the URL and the secret",
        ));
    }

    let format = match (
        definition.format,
        Format::from_extension(Path::new(definition.location_without_query())),
    ) {
        (Some(FileFormat::Csv), _) => Format::Csv,
        (Some(FileFormat::Ndjson), _) => Format::Ndjson,
        (None, Some(format)) => format,
        (None, None) => Format::from_content(first_bytes)
            .map_err(|error| RunFailure::new(ImportFailure::Unreadable, error))?,
    };
    Ok(ParseOptions {
        format,
        key: definition.key_column.clone(),
        encoding: definition.encoding.as_deref().and_then(Encoding::from_name),
        separator: definition.separator,
        sheet: definition.sheet.clone(),
        skip_lines: definition.skip_lines,
        table_options: definition.table_options.clone(),
    })
}
