//! One try of a source: fetch the file, compare it with the bucket, store its rows, remove what
//! vanished, and report.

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
    Counts, Imported, Memory, Report, Run, Source, SourceCommand,
};
use ringfort_proto::tasks::ledger::{End, LedgerOutcome};
use ringfort_proto::tasks::scheduler::Lease;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;
use ringfort_runtime::outcomes;
use ringfort_transfer::import::refusal::FileRefusal;
use ringfort_transfer::import::rows::{Format, ParseOptions};
use ringfort_transfer::import::text::{Encoding, is_web_page};
use ringfort_transfer::import::{FileKeys, ImportOptions, RowError, SurveyedFile, is_unicode_text};

/// The longest detail of a run. The control state keeps a detail with each run.
const DETAIL_BYTES_MAX: usize = 500;

pub(super) struct RunFailure {
    pub(super) trouble: ImportFailure,
    /// The full error, which may quote the file.
    pub(super) detail: String,
    /// What `detail` adds to `trouble`, without the file's content or path.
    pub(super) summary: Option<String>,
    /// The pause that the server requests before the next request.
    pub(super) retry_after: Duration,
}

impl RunFailure {
    pub(super) fn new(trouble: ImportFailure, detail: impl ToString) -> Self {
        Self {
            trouble,
            detail: detail.to_string(),
            summary: None,
            retry_after: Duration::ZERO,
        }
    }

    /// Makes a failure whose `detail` quotes neither the file nor its path, so that it can serve as
    /// the summary.
    pub(super) fn public(trouble: ImportFailure, detail: String) -> Self {
        Self {
            summary: Some(detail.clone()),
            ..Self::new(trouble, detail)
        }
    }

    fn interrupted(error: NodeError) -> Self {
        Self::new(ImportFailure::Interrupted, error)
    }
}

/// This conversion is for errors before the first write. Later ones use [`RunFailure::interrupted`].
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

/// One try of a source, with what it will report.
struct Attempt<'a> {
    sources: &'a Sources,
    name: &'a str,
    source: &'a Source,
    lease: Lease,
    watch: LeaseWatch,
    run: Run,
    memory: Memory,
    columns: Option<String>,
}

impl Sources {
    /// Runs a try and reports its end. Returns `None` if the source has been removed.
    pub async fn run(&self, name: &str, lease: Lease, watch: LeaseWatch) -> Option<LedgerOutcome> {
        let started_at = time::mono();
        let state = self.control.state();
        let (source, task) = state.source(name).ok()?;

        // Do not skip an unchanged file if rows may have expired, or on a manual run, which is
        // meant to repair the bucket.
        let may_skip = |bucket: &&Bucket| {
            bucket.definition.ttl_ms.is_none() && task.run.as_ref().is_some_and(|run| !run.by_hand)
        };
        let bucket = state
            .buckets
            .get(&source.definition.bucket)
            .filter(may_skip);
        let known = bucket.and_then(|bucket| source.imported(lease.fence, bucket.id));

        let run = Run {
            tick_ms: lease.tick_ms,
            by: self.cluster.who.name.clone(),
            ..Run::default()
        };
        let memory = Memory {
            imported: None,
            held: None,
            ..source.memory.clone()
        };

        let mut attempt = Attempt {
            sources: self,
            name,
            source,
            lease,
            watch,
            run,
            memory,
            columns: None,
        };
        let result = attempt.import(known).await;
        let Attempt {
            mut run,
            memory,
            columns,
            ..
        } = attempt;

        let mut wait = Duration::ZERO;
        self.failure_summaries
            .lock()
            .retain(|other, _| other != name && state.source(other).is_ok());
        if let Err(failure) = result {
            if let Some(summary) = failure.summary {
                self.failure_summaries
                    .lock()
                    .insert(name.to_owned(), (lease.tick_ms, summary));
            }
            (run.trouble, run.detail) = (Some(failure.trouble), failure.detail);
            wait = failure.retry_after;
        }

        // The try stays open during the pause, so no machine begins another. A pause above the
        // limit also ends the run.
        tokio::time::sleep(wait.min(TASK_RETRY_AFTER_MAX)).await;
        run.detail
            .truncate(run.detail.floor_char_boundary(DETAIL_BYTES_MAX));
        run.set_columns(columns.as_deref());
        run.took_ms = time::millis(started_at.elapsed());
        self.record_metrics(name, run.counts);

        let outcome = run.outcome();
        let is_last =
            wait > TASK_RETRY_AFTER_MAX || !run.trouble.is_some_and(ImportFailure::may_pass);
        let end = End::new(outcome, &run.note(), self.cluster.time_ms());
        let report = Box::new(Report {
            fence: lease.fence,
            revision: source.revision,
            run,
            end,
            is_last,
            memory,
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

    /// Counts a finished try of the source `name`, and its rows.
    fn record_metrics(&self, name: &str, counts: Counts) {
        self.tries.fetch_add(1, Ordering::Relaxed);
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
            self.outcomes.add(
                &outcomes::Outcome::new("rows", ("source", name), result),
                count,
            );
        }
    }
}

impl Attempt<'_> {
    async fn import(&mut self, known: Option<&Imported>) -> Result<(), RunFailure> {
        let settings = Arc::clone(&self.sources.settings.borrow());
        let etag = known.and_then(|known| known.etag.as_deref());
        let fetched =
            fetch::fetch(self.source, etag, &settings, &self.sources.imports.disk).await?;
        let etag = match fetched {
            None => etag.map(str::to_owned),
            Some((_, facts)) if known.is_some_and(|known| known.hash == facts.hash()) => facts.etag,
            Some((file, facts)) => return self.apply_file(file, facts).await,
        };

        self.memory.imported = known.map(|known| Imported {
            fence: self.lease.fence,
            etag,
            ..known.clone()
        });
        self.run.same_file = true;
        self.run.counts.unchanged = known.map_or(0, |known| known.rows);
        Ok(())
    }

    /// Updates the bucket to match a file, unless a check holds the file back for approval.
    async fn apply_file(&mut self, file: File, facts: FileFacts) -> Result<(), RunFailure> {
        let definition = &self.source.definition;
        let hash = facts.hash();
        let mut shape = shape(definition, &facts.head)?;

        // Many servers declare Latin-1 for every file, so use their charset only for a file that is
        // not UTF-8.
        if shape.encoding.is_none() && facts.charset.is_some() && !needs_no_encoding(&file).await? {
            shape.encoding = facts.charset;
        }

        let options = ImportOptions {
            shape,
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

        // Any other file ends an approval, so that a file which comes back by accident is checked
        // again.
        self.memory.approved.take_if(|approved| *approved != hash);
        let is_approved = self.memory.approved.is_some();
        let lost_newline = self.memory.ends_in_newline && facts.ends_in_newline() == Some(false);
        let objection = if is_mirror {
            Comparison {
                lost_newline,
                ..comparison
            }
            .objection(definition.max_removed)
        } else {
            lost_newline.then_some(ImportFailure::LastLineCut)
        };
        let objection = match objection {
            Some(trouble) if !trouble.stores_rows() => Some(trouble),
            _ if !is_approved && self.lacks_a_column(&surveyed, &keys).await? => {
                Some(ImportFailure::ColumnGone)
            }
            other => other,
        };
        let objection = if is_approved { None } else { objection };
        self.memory.held = objection.map(|_| hash);
        let row_summary = if is_mirror {
            format!(
                "the file lacks {} of {} rows",
                comparison.vanished, comparison.keys
            )
        } else {
            format!("the file has {} rows", keys.rows)
        };
        if let Some(trouble) = objection
            && !trouble.stores_rows()
        {
            return Err(RunFailure::public(trouble, row_summary));
        }

        self.memory.keys_before_hold = is_mirror.then_some(comparison.keys);
        let bucket = self.store(surveyed).await?;
        self.memory.ends_in_newline = facts.ends_in_newline() == Some(true);

        // The bucket can reject rows that the survey has passed.
        let rejected = self.run.counts.rejected;
        let objection =
            objection.or((rejected > 0 && !is_approved).then_some(ImportFailure::RejectedRows));
        self.memory.held = objection.map(|_| hash);
        if let Some(trouble) = objection {
            if trouble != ImportFailure::RejectedRows {
                return Err(RunFailure::public(trouble, row_summary));
            }

            let summary = Some(format!("{rejected} of its {} rows are invalid", keys.rows));
            return Err(RunFailure {
                summary,
                ..RunFailure::new(trouble, &self.run.detail)
            });
        }

        // Most files lack few keys, and then the bucket needs no second walk.
        if comparison.vanished > last_page.len() as u64 {
            self.remove_vanished(&bucket, &keys)
                .await
                .map_err(RunFailure::interrupted)?;
        } else if !last_page.is_empty() {
            self.remove(&bucket, last_page)
                .await
                .map_err(RunFailure::interrupted)?;
        }

        self.memory.keys_before_hold = None;

        // After a takeover the first runner may still have had writes in flight.
        let is_clean = self.lease.try_number == 1 && (self.run.counts.rejected == 0 || is_approved);

        // If the bucket loses its TTL, the next run must take the expiry off these rows.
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

    /// Whether the file would take a column out of the stored rows. If so, the run names the
    /// changed columns.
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
            .lost_column(&self.sources.imports, name, bucket, keys)
            .await?;

        Ok(self.columns.is_some())
    }

    /// Compares the file's keys with the bucket's. Also returns the last page of the keys that the
    /// file lacks.
    async fn compare(&self, file: &FileKeys) -> Result<(Comparison, Vec<Key>), NodeError> {
        let mut comparison = Comparison {
            rows: file.rows,
            rejected: file.rejected,
            ..Comparison::default()
        };
        let view = self.sources.control.view();
        let bucket = match view.named(&self.source.definition.bucket) {
            Err(NodeError::NoSuchBucket { .. }) => return Ok((comparison, Vec::new())),
            bucket => bucket?,
        };

        let mut vanished = VanishedKeys::new(&self.sources.imports, bucket, file).await?;
        let mut last_page = Vec::new();
        while let Some(page) = vanished.next_page().await? {
            comparison.vanished += page.len() as u64;
            last_page = page;
        }

        let before_hold = self
            .memory
            .keys_before_hold
            .filter(|keys| *keys > 0)
            .unwrap_or(u64::MAX);
        comparison.keys = vanished.keys.min(before_hold).max(comparison.vanished);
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
            .prepare(&caller, name, surveyed, Some(self.watch.clone()))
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

    async fn remove_vanished(&mut self, bucket: &Bucket, file: &FileKeys) -> Result<(), NodeError> {
        let mut vanished = VanishedKeys::new(&self.sources.imports, bucket, file).await?;
        while let Some(page) = vanished.next_page().await? {
            self.remove(bucket, page).await?;
        }
        Ok(())
    }

    async fn remove(&mut self, bucket: &Bucket, keys: Vec<Key>) -> Result<(), NodeError> {
        // Under another definition the bucket may be open to other writers.
        if self.sources.control.state().source(self.name)?.0.revision != self.source.revision {
            return Err(NodeError::Unsuitable(
                "the source was changed during the run".to_owned(),
            ));
        }
        self.run.counts.removed +=
            mirror::remove(&self.sources.imports, bucket, keys, self.watch.clone()).await?;
        Ok(())
    }
}

async fn needs_no_encoding(file: &File) -> Result<bool, NodeError> {
    const DOING: &str = "reading the file of a source";
    let file = file.try_clone().map_err(NodeError::io(DOING))?;
    ringfort_runtime::worker::block_io(DOING, move || is_unicode_text(&file)).await
}

fn shape(definition: &Definition, head: &[u8]) -> Result<ParseOptions, RunFailure> {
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
