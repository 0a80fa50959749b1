//! A source imports a file into a bucket on a schedule. Each scheduled run has one or more
//! attempts. This module makes one attempt: it fetches the file, compares it with the bucket,
//! stores its rows, removes the rows that are no longer in the file, and reports the result.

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
use ringfort_observe::outcomes::SeriesKind;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::key::Key;
use ringfort_proto::level::Level;
use ringfort_proto::sources::definition::{Definition, FileFormat, Mode};
use ringfort_proto::sources::guard::{Comparison, ImportFailure};
use ringfort_proto::sources::state::{
    Counts, ImportedFile, Report, Run, Source, SourceCommand, SourceImportState,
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
use ringfort_transfer::import::{FileKeys, ImportOptions, RowError, SurveyedFile, is_unicode_text};

/// The maximum length of a run's `detail` text, which is stored with each run in the metadata that
/// Raft replicates.
const DETAIL_BYTES_MAX: usize = 500;

pub(super) struct RunFailure {
    pub(super) kind: ImportFailure,
    /// The full error, which may quote the file.
    pub(super) detail: String,
    /// A description of the error that is safe to show, because it has neither the file's content
    /// nor its path.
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

    /// Creates a failure whose `detail` quotes neither the file nor its path, and is therefore also
    /// used as the summary.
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

/// Converts an error that occurs before the first write. Later errors use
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

/// One attempt of a source, with the results that it will report.
struct Attempt<'a> {
    sources: &'a Sources,
    name: &'a str,
    source: &'a Source,
    lease: Lease,
    lease_watch: LeaseWatch,
    run: Run,
    /// The source's state that is carried over from one run to the next.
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

        // Do not skip an unchanged file if rows may have expired, or on a manual run, which is
        // meant to repair the bucket.
        let may_skip = |bucket: &&Bucket| {
            bucket.definition.ttl_ms.is_none()
                && task.run.as_ref().is_some_and(|run| !run.is_manual)
        };
        let bucket = state
            .buckets
            .get(&source.definition.bucket)
            .filter(may_skip);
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

        // Keep the attempt open while waiting for `Retry-After`, so that no other node starts the
        // next attempt early. A delay above the limit also ends the run without a retry.
        tokio::time::sleep(retry_after.min(TASK_RETRY_AFTER_MAX)).await;
        run.detail
            .truncate(run.detail.floor_char_boundary(DETAIL_BYTES_MAX));
        run.set_column_changes(column_changes.as_deref());
        run.took_ms = time::millis(started_at.elapsed());
        self.record_metrics(name, run.counts);

        let outcome = run.outcome();
        let is_last_attempt = retry_after > TASK_RETRY_AFTER_MAX
            || !run.failure.is_some_and(ImportFailure::is_transient);
        let run_result = RunResult::new(outcome, &run.note(), self.cluster.earliest_time_ms());
        let report = Box::new(Report {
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
        self.rows_written.fetch_add(
            counts.added + counts.changed + counts.removed,
            Ordering::Relaxed,
        );

        for (result, count) in [
            ("stored", counts.added + counts.changed),
            ("removed", counts.removed),
            ("unchanged", counts.unchanged),
            ("rejected", counts.rejected),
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
        let fetched =
            fetch::fetch(self.source, etag, &settings, &self.sources.imports.disk).await?;
        let etag = match fetched {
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
        self.run.counts.unchanged = last_import.map_or(0, |last_import| last_import.rows);
        Ok(())
    }

    /// Updates the bucket to match a file, unless a safety check blocks the file until an operator
    /// approves it.
    async fn apply_file(&mut self, file: File, file_info: FileInfo) -> Result<(), RunFailure> {
        let definition = &self.source.definition;
        let hash = file_info.hash();
        let options = self.import_options(&file, &file_info).await?;
        let mut surveyed_file = self.sources.imports.survey(file, options).await?;
        let keys = surveyed_file.take_file_keys();

        let is_mirror = definition.mode == Mode::Mirror;
        let (comparison, last_vanished_page) = if is_mirror {
            self.compare(&keys).await?
        } else {
            Default::default()
        };

        // An approval is revoked as soon as a different file arrives, so that the approved file is
        // checked again if it later reappears by accident.
        self.import_state
            .approved_file
            .take_if(|approved| *approved != hash);
        let is_approved = self.import_state.approved_file.is_some();
        let has_lost_final_newline =
            self.import_state.ends_in_newline && file_info.ends_in_newline() == Some(false);
        let failed_check = if is_mirror {
            Comparison {
                has_lost_final_newline,
                ..comparison
            }
            .approval_reason(definition.max_removed_percent)
        } else {
            has_lost_final_newline.then_some(ImportFailure::LastLineCut)
        };
        let failed_check = match failed_check {
            Some(failure) if !failure.stores_rows() => Some(failure),
            _ if !is_approved && self.lacks_a_column(&surveyed_file, &keys).await? => {
                Some(ImportFailure::ColumnMissing)
            }
            other => other,
        };
        let failed_check = if is_approved { None } else { failed_check };
        self.import_state.blocked_file = failed_check.map(|_| hash);
        let row_summary = if is_mirror {
            format!(
                "the file lacks {} of {} rows",
                comparison.keys_missing_from_file, comparison.bucket_keys
            )
        } else {
            format!("the file has {} rows", keys.row_count)
        };
        if let Some(failure) = failed_check
            && !failure.stores_rows()
        {
            return Err(RunFailure::with_safe_detail(failure, row_summary));
        }

        self.import_state.keys_before_block = is_mirror.then_some(comparison.bucket_keys);
        let bucket = self.store_rows(surveyed_file).await?;
        self.import_state.ends_in_newline = file_info.ends_in_newline() == Some(true);

        // The bucket may have rejected rows that passed the earlier check of the file.
        let rejected = self.run.counts.rejected;
        let failed_check =
            failed_check.or((rejected > 0 && !is_approved).then_some(ImportFailure::RejectedRows));
        self.import_state.blocked_file = failed_check.map(|_| hash);
        if let Some(failure) = failed_check {
            if failure != ImportFailure::RejectedRows {
                return Err(RunFailure::with_safe_detail(failure, row_summary));
            }

            let summary = Some(format!(
                "{rejected} of its {} rows are invalid",
                keys.row_count
            ));
            return Err(RunFailure {
                summary,
                ..RunFailure::new(failure, &self.run.detail)
            });
        }

        // If all keys to remove fit into one page, which is the usual case, the bucket need not be
        // scanned again.
        if comparison.keys_missing_from_file > last_vanished_page.len() as u64 {
            self.remove_vanished(&bucket, &keys)
                .await
                .map_err(RunFailure::interrupted)?;
        } else if !last_vanished_page.is_empty() {
            self.remove(&bucket, last_vanished_page)
                .await
                .map_err(RunFailure::interrupted)?;
        }

        self.import_state.keys_before_block = None;

        // Record the import, which lets later runs skip an unchanged file, only on a first attempt.
        // During a later attempt, writes of an earlier attempt on another node may still be in
        // flight.
        let is_complete_import =
            self.lease.attempt_number == 1 && (self.run.counts.rejected == 0 || is_approved);

        // Do not record the import for a bucket with a TTL. If that TTL is removed, the next run
        // must rewrite these rows without an expiry.
        let has_no_ttl = bucket.definition.ttl_ms.is_none();
        let rows = self.run.counts.added + self.run.counts.changed + self.run.counts.unchanged;
        let imported = ImportedFile {
            fence: self.lease.fence,
            bucket: bucket.id,
            hash,
            etag: file_info.etag,
            rows,
        };
        self.import_state.imported_file = (is_complete_import && has_no_ttl).then_some(imported);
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

    /// Whether the file lacks a column that the stored rows have. If so, the column changes are
    /// saved for the run's report.
    async fn lacks_a_column(
        &mut self,
        file: &SurveyedFile,
        keys: &FileKeys,
    ) -> Result<bool, NodeError> {
        let state = self.sources.control.state();
        let name = &self.source.definition.bucket;
        if state.level() < Level::FOUR {
            return Ok(false);
        }

        let Some(bucket) = state.buckets.get(name) else {
            return Ok(false);
        };

        self.column_changes = file
            .describe_lost_column(&self.sources.imports, name, bucket, keys)
            .await?;

        Ok(self.column_changes.is_some())
    }

    /// Compares the file's keys with the bucket's. Also returns the last page of the keys that the
    /// file lacks.
    async fn compare(&self, file_keys: &FileKeys) -> Result<(Comparison, Vec<Key>), NodeError> {
        let mut comparison = Comparison {
            file_rows: file_keys.row_count,
            rejected_rows: file_keys.rejected_count,
            ..Comparison::default()
        };
        let view = self.sources.control.view();
        let bucket = match view.value_bucket(&self.source.definition.bucket) {
            Err(NodeError::NoSuchBucket { .. }) => return Ok((comparison, Vec::new())),
            bucket => bucket?,
        };

        let mut vanished = VanishedKeys::new(&self.sources.imports, bucket, file_keys).await?;
        let mut last_vanished_page = Vec::new();
        while let Some(page) = vanished.next_page().await? {
            comparison.keys_missing_from_file += page.len() as u64;
            last_vanished_page = page;
        }

        let keys_before_blocked_file = self
            .import_state
            .keys_before_block
            .filter(|keys| *keys > 0)
            .unwrap_or(u64::MAX);
        comparison.bucket_keys = vanished
            .scanned_keys
            .min(keys_before_blocked_file)
            .max(comparison.keys_missing_from_file);
        Ok((comparison, last_vanished_page))
    }

    async fn store_rows(&mut self, surveyed_file: SurveyedFile) -> Result<Bucket, RunFailure> {
        let imports = &self.sources.imports;
        let name = &self.source.definition.bucket;
        let caller = Caller {
            name: format!("source {}", self.name).into(),
            ..Caller::local()
        };
        let import = imports
            .prepare(&caller, name, surveyed_file, Some(self.lease_watch.clone()))
            .await?;

        let bucket = self.sources.control.local_bucket(name)?;
        let report = import
            .run_without_progress()
            .await
            .map_err(RunFailure::interrupted)?;

        self.column_changes = report.columns;
        self.run.counts = Counts {
            added: report.stored - report.changed,
            changed: report.changed,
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

    async fn remove_vanished(
        &mut self,
        bucket: &Bucket,
        file_keys: &FileKeys,
    ) -> Result<(), NodeError> {
        let mut vanished = VanishedKeys::new(&self.sources.imports, bucket, file_keys).await?;
        while let Some(page) = vanished.next_page().await? {
            self.remove(bucket, page).await?;
        }
        Ok(())
    }

    async fn remove(&mut self, bucket: &Bucket, keys: Vec<Key>) -> Result<(), NodeError> {
        // Stop if the source's definition has changed, because the bucket may then have other
        // writers.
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
    const DESCRIPTION: &str = "reading the file of a source";
    let file = file.try_clone().map_err(NodeError::io(DESCRIPTION))?;
    ringfort_runtime::worker::block_io(DESCRIPTION, move || is_unicode_text(&file)).await
}

fn parse_options_for(definition: &Definition, head: &[u8]) -> Result<ParseOptions, RunFailure> {
    if compressed::gunzipped(head)
        .and_then(compressed::read_head)
        .is_ok_and(|decompressed| is_web_page(&decompressed))
    {
        return Err(RunFailure::new(
            ImportFailure::WebPage,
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
        (None, None) => Format::from_content(head)
            .map_err(|error| RunFailure::new(ImportFailure::Unreadable, error))?,
    };
    Ok(ParseOptions {
        format,
        key: definition.key.clone(),
        encoding: definition.encoding.as_deref().and_then(Encoding::from_name),
        separator: definition.separator,
        sheet: definition.sheet.clone(),
        skip_lines: definition.skip_lines,
        table: definition.table.clone(),
    })
}
