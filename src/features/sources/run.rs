//! Runs one attempt of a source: fetches the file, compares it with the bucket, stores its rows,
//! removes the rows that are no longer in the file, and reports the result.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::sources::fetch::FileFacts;
use crate::sources::mirror::VanishedKeys;
use crate::sources::{Sources, fetch, mirror};
use ringfort_base::limits::{TASK_POLL, TASK_RETRY_AFTER_MAX};
use ringfort_base::{compressed, time};
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::row_write::ExistingRow;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::key::Key;
use ringfort_proto::level::Level;
use ringfort_proto::sources::definition::{Definition, FileFormat, Mode};
use ringfort_proto::sources::guard::{Comparison, ImportFailure};
use ringfort_proto::sources::state::{
    Counts, Imported, Report, Run, Source, SourceCommand, SourceImportState,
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

/// The maximum length of a run's `detail` text, which the control state stores with each run.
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
            if matches!(error, NodeError::Unsuitable(_)) {
                ImportFailure::Unreadable
            } else {
                ImportFailure::NotReady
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
    memory: SourceImportState,
    /// A description of how the file's columns differ from those of the stored rows.
    columns: Option<String>,
}

impl Sources {
    /// Runs an attempt and reports its result. Returns `None` if the source has been removed.
    pub async fn run(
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
        let last_import = bucket.and_then(|bucket| source.imported(lease.fence, bucket.id));

        let run = Run {
            tick_ms: lease.tick_ms,
            node_name: self.cluster.identity.name.clone(),
            ..Run::default()
        };
        let memory = SourceImportState {
            imported: None,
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
            memory,
            columns: None,
        };
        let result = attempt.import(last_import).await;
        let Attempt {
            mut run,
            memory,
            columns,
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
        run.set_columns(columns.as_deref());
        run.took_ms = time::millis(started_at.elapsed());
        self.record_metrics(name, run.counts);

        let outcome = run.outcome();
        let is_last = retry_after > TASK_RETRY_AFTER_MAX
            || !run.failure.is_some_and(ImportFailure::is_transient);
        let end = RunResult::new(outcome, &run.note(), self.cluster.time_ms());
        let report = Box::new(Report {
            fence: lease.fence,
            revision: source.revision,
            run,
            end,
            is_last,
            import_state: memory,
        });
        let command = Command::Source(SourceCommand::Report {
            name: name.to_owned(),
            report,
        });

        loop {
            match self
                .control
                .group
                .propose(command.clone())
                .await
                .map_err(NodeError::from)
            {
                Ok(_) | Err(NodeError::Control(_)) => return Some(outcome),
                Err(_not_now) => tokio::time::sleep(TASK_POLL).await,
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
                &outcomes::Outcome::new("rows", ("source", name), result),
                count,
            );
        }
    }
}

impl Attempt<'_> {
    async fn import(&mut self, last_import: Option<&Imported>) -> Result<(), RunFailure> {
        let settings = Arc::clone(&self.sources.settings.borrow());
        let etag = last_import.and_then(|last_import| last_import.etag.as_deref());
        let fetched =
            fetch::fetch(self.source, etag, &settings, &self.sources.imports.disk).await?;
        let etag = match fetched {
            None => etag.map(str::to_owned),
            Some((_, facts))
                if last_import.is_some_and(|last_import| last_import.hash == facts.hash()) =>
            {
                facts.etag
            }
            Some((file, facts)) => return self.apply_file(file, facts).await,
        };

        self.memory.imported = last_import.map(|last_import| Imported {
            fence: self.lease.fence,
            etag,
            ..last_import.clone()
        });
        self.run.same_file = true;
        self.run.counts.unchanged = last_import.map_or(0, |last_import| last_import.rows);
        Ok(())
    }

    /// Updates the bucket to match a file, unless a safety check blocks the file until an operator
    /// approves it.
    async fn apply_file(&mut self, file: File, facts: FileFacts) -> Result<(), RunFailure> {
        let definition = &self.source.definition;
        let hash = facts.hash();
        let mut parse_options = parse_options_for(definition, &facts.head)?;

        // Many servers declare Latin-1 for every file, so use their charset only for a file that is
        // not UTF-8.
        if parse_options.encoding.is_none()
            && facts.charset.is_some()
            && !is_unicode_file(&file).await?
        {
            parse_options.encoding = facts.charset;
        }

        let options = ImportOptions {
            parse_options,
            existing: ExistingRow::Replace,
        };

        let mut surveyed = self.sources.imports.survey(file, options).await?;
        let keys = surveyed.take_keys();

        let is_mirror = definition.mode == Mode::Mirror;
        let (comparison, last_page) = if is_mirror {
            self.compare(&keys).await?
        } else {
            Default::default()
        };

        // An approval is revoked as soon as a different file arrives, so that the approved file is
        // checked again if it later reappears by accident.
        self.memory
            .approved_file
            .take_if(|approved| *approved != hash);
        let is_approved = self.memory.approved_file.is_some();
        let lost_newline = self.memory.ends_in_newline && facts.ends_in_newline() == Some(false);
        let failed_check = if is_mirror {
            Comparison {
                lost_newline,
                ..comparison
            }
            .approval_reason(definition.max_removed)
        } else {
            lost_newline.then_some(ImportFailure::LastLineCut)
        };
        let failed_check = match failed_check {
            Some(failure) if !failure.stores_rows() => Some(failure),
            _ if !is_approved && self.lacks_a_column(&surveyed, &keys).await? => {
                Some(ImportFailure::ColumnGone)
            }
            other => other,
        };
        let failed_check = if is_approved { None } else { failed_check };
        self.memory.blocked_file = failed_check.map(|_| hash);
        let row_summary = if is_mirror {
            format!(
                "the file lacks {} of {} rows",
                comparison.vanished, comparison.keys
            )
        } else {
            format!("the file has {} rows", keys.rows)
        };
        if let Some(failure) = failed_check
            && !failure.stores_rows()
        {
            return Err(RunFailure::with_safe_detail(failure, row_summary));
        }

        self.memory.keys_before_block = is_mirror.then_some(comparison.keys);
        let bucket = self.store(surveyed).await?;
        self.memory.ends_in_newline = facts.ends_in_newline() == Some(true);

        // The bucket may have rejected rows that passed the earlier check of the file.
        let rejected = self.run.counts.rejected;
        let failed_check =
            failed_check.or((rejected > 0 && !is_approved).then_some(ImportFailure::RejectedRows));
        self.memory.blocked_file = failed_check.map(|_| hash);
        if let Some(failure) = failed_check {
            if failure != ImportFailure::RejectedRows {
                return Err(RunFailure::with_safe_detail(failure, row_summary));
            }

            let summary = Some(format!("{rejected} of its {} rows are invalid", keys.rows));
            return Err(RunFailure {
                summary,
                ..RunFailure::new(failure, &self.run.detail)
            });
        }

        // If all keys to remove fit into one page, which is the usual case, the bucket need not be
        // scanned again.
        if comparison.vanished > last_page.len() as u64 {
            self.remove_vanished(&bucket, &keys)
                .await
                .map_err(RunFailure::interrupted)?;
        } else if !last_page.is_empty() {
            self.remove(&bucket, last_page)
                .await
                .map_err(RunFailure::interrupted)?;
        }

        self.memory.keys_before_block = None;

        // Record the import, which lets later runs skip an unchanged file, only on a first attempt.
        // After a takeover, the previous node may still have had writes in flight.
        let is_clean =
            self.lease.attempt_number == 1 && (self.run.counts.rejected == 0 || is_approved);

        // Do not record the import for a bucket with a TTL. If that TTL is removed, the next run
        // must rewrite these rows without an expiry.
        let has_no_ttl = bucket.definition.ttl_ms.is_none();
        let rows = self.run.counts.added + self.run.counts.changed + self.run.counts.unchanged;
        let imported = Imported {
            fence: self.lease.fence,
            bucket: bucket.id,
            hash,
            etag: facts.etag,
            rows,
        };
        self.memory.imported = (is_clean && has_no_ttl).then_some(imported);
        Ok(())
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

        self.columns = file
            .describe_lost_column(&self.sources.imports, name, bucket, keys)
            .await?;

        Ok(self.columns.is_some())
    }

    /// Compares the file's keys with the bucket's. Also returns the last page of the keys that the
    /// file lacks.
    async fn compare(&self, file_keys: &FileKeys) -> Result<(Comparison, Vec<Key>), NodeError> {
        let mut comparison = Comparison {
            rows: file_keys.rows,
            rejected: file_keys.rejected,
            ..Comparison::default()
        };
        let view = self.sources.control.view();
        let bucket = match view.value_bucket(&self.source.definition.bucket) {
            Err(NodeError::NoSuchBucket { .. }) => return Ok((comparison, Vec::new())),
            bucket => bucket?,
        };

        let mut vanished = VanishedKeys::new(&self.sources.imports, bucket, file_keys).await?;
        let mut last_page = Vec::new();
        while let Some(page) = vanished.next_page().await? {
            comparison.vanished += page.len() as u64;
            last_page = page;
        }

        let keys_before_blocked_file = self
            .memory
            .keys_before_block
            .filter(|keys| *keys > 0)
            .unwrap_or(u64::MAX);
        comparison.keys = vanished
            .scanned_keys
            .min(keys_before_blocked_file)
            .max(comparison.vanished);
        Ok((comparison, last_page))
    }

    async fn store(&mut self, surveyed: SurveyedFile) -> Result<Bucket, RunFailure> {
        let imports = &self.sources.imports;
        let name = &self.source.definition.bucket;
        let caller = Caller {
            name: format!("source {}", self.name).into(),
            ..Caller::local()
        };
        let import = imports
            .prepare(&caller, name, surveyed, Some(self.lease_watch.clone()))
            .await?;

        let bucket = self.sources.control.local_bucket(name)?;
        let report = import
            .run_without_progress()
            .await
            .map_err(RunFailure::interrupted)?;

        self.columns = report.columns;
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
            return Err(NodeError::Unsuitable(
                "the source was changed during the run".to_owned(),
            ));
        }
        self.run.counts.removed += mirror::remove(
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
        .and_then(compressed::head)
        .is_ok_and(|plain| is_web_page(&plain))
    {
        return Err(RunFailure::new(
            ImportFailure::WebPage,
            "it may be a login page; check the URL and the secret",
        ));
    }

    let format = match (
        definition.format,
        Format::from_extension(Path::new(definition.public_from())),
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
