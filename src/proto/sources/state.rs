//! The replicated state of sources (scheduled file imports), and the commands that change it.
//!
//! Each source runs as a scheduled task of the same name. A *run* is the work for one scheduled
//! time (*tick*), and has one or more *attempts*. Each attempt's fencing token (*fence*) is one
//! higher than the previous attempt's. A *miss* is an attempt that could not start the import, for
//! example because the file was unreachable.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::privacy::mark_private;
use crate::secret::Secret;
use ringfort_base::id::BucketId;

use crate::sources::definition::{Definition, TableOptions};
use crate::sources::guard::ImportFailure;
use crate::tasks::definition as task;
use crate::tasks::ledger::{LedgerOutcome, RunResult};
use crate::tasks::state::Task;
use ringfort_base::codec;
use ringfort_base::shared::Shared;

/// The number of runs retained in a source's state. Older runs are in the history of its task.
pub const RECENT_RUNS_MAX: usize = 20;
const COLUMNS_SEPARATOR: &str = "\ncolumns: ";

/// The fewest consecutive misses that raise an alarm.
const ALARM_MISSES_MIN: usize = 3;

pub type Sources = BTreeMap<String, Shared<Source>>;
/// The SHA-256 of a file.
pub type FileHash = [u8; 32];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub definition: Definition,
    /// Rises with each change of the definition.
    pub revision: u64,
    pub secret: Option<Secret>,
    /// The latest runs, oldest first, one for each scheduled time.
    pub runs: Vec<Run>,
    /// The failure of the last attempt that was not a miss. `None` if that attempt succeeded.
    pub last_failure: Option<ImportFailure>,
    /// The number of consecutive misses: attempts that could not start the import.
    pub consecutive_misses: u32,
    pub import_state: SourceImportState,
}

/// What a source knows about earlier files. A change of the definition resets it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SourceImportState {
    pub imported_file: Option<ImportedFile>,
    /// The file whose import is blocked until an operator approves it, for example because it would
    /// remove too many keys.
    pub blocked_file: Option<FileHash>,
    pub approved_file: Option<FileHash>,
    /// The bucket's key count before the first blocked import. It is the base for the percentage of
    /// keys that a file would remove. A blocked import may still add rows, so using the current
    /// count would understate that percentage.
    pub key_count_before_block: Option<u64>,
    /// Whether the last stored file ended in a newline.
    pub ends_in_newline: bool,
}

/// A file that the bucket is known to contain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedFile {
    /// The fencing token of the last attempt after which the bucket was known to contain the file.
    /// Only attempt `fence + 1` may rely on this record. With a larger gap, an attempt in between
    /// may have changed the bucket without reporting.
    pub fence: u64,
    pub bucket_id: BucketId,
    pub hash: FileHash,
    pub etag: Option<String>,
    pub row_count: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Counts {
    pub added: u64,
    pub changed: u64,
    pub removed: u64,
    pub unchanged: u64,
    pub rejected: u64,
}

/// The result of the last attempt for one scheduled time (tick).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Run {
    pub tick_ms: u64,
    pub duration_ms: u64,
    /// The name of the node that made the attempt.
    pub node_name: String,
    pub counts: Counts,
    /// The file was the same as before, so its rows were not read.
    pub is_file_unchanged: bool,
    pub failure: Option<ImportFailure>,
    /// Details of the result, which may quote the file.
    pub detail: String,
}

/// The result that a node reports when an attempt ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptReport {
    /// The attempt's fencing token.
    pub fence: u64,
    /// The revision of the definition that the attempt used.
    pub revision: u64,
    pub run: Run,
    /// The result to record in the task's history.
    pub task_result: RunResult,
    /// Whether the run ends with this attempt, without a retry.
    pub is_last_attempt: bool,
    pub import_state: SourceImportState,
}

/// A change of a source.
///
/// The Raft log stores this enum by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceCommand {
    Put {
        name: String,
        put: Box<PutSource>,
    },
    Remove {
        name: String,
    },
    /// Requests a run. If a run is in progress, the new run waits for it.
    RunNow {
        name: String,
        at_ms: u64,
    },
    /// Approves the blocked file with this hash for import, and requests a run.
    Approve {
        name: String,
        hash: FileHash,
        at_ms: u64,
    },
    Report {
        name: String,
        report: Box<AttemptReport>,
    },
    /// Like `Put`, for a definition with header or footer options (`TableOptions`). See
    /// [`Self::put`].
    PutWithTableOptions {
        name: String,
        put: Box<PutSource>,
        table: TableOptions,
    },
}

/// Creates or changes a source together with its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutSource {
    pub definition: Definition,
    pub task: task::Definition,
    /// `None` keeps the stored secret, unless the URL's origin changes. An empty string removes the
    /// stored secret.
    pub secret: Option<Secret>,
    /// Whether a new source starts paused, instead of running at once.
    pub starts_paused: bool,
    pub at_ms: u64,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            added,
            changed,
            removed,
            unchanged,
            rejected,
        } = self;
        write!(
            f,
            "{added} added, {changed} changed, {removed} removed, {unchanged} unchanged, {rejected} rejected"
        )
    }
}

impl Run {
    /// Records how the file's columns have changed. The text is appended to `detail`, because the
    /// stored format has no field for it.
    pub fn set_column_changes(&mut self, column_changes: Option<&str>) {
        self.detail = self.detail.replace(COLUMNS_SEPARATOR, " ");
        if let Some(column_changes) = column_changes {
            self.detail.push_str(COLUMNS_SEPARATOR);
            self.detail.push_str(column_changes);
        }
    }

    /// Splits `detail` into its main text and the description of the column changes.
    pub fn detail_and_columns(&self) -> (&str, Option<&str>) {
        self.detail
            .split_once(COLUMNS_SEPARATOR)
            .map_or((&self.detail, None), |(detail, column_changes)| {
                (detail, Some(column_changes))
            })
    }

    pub fn outcome(&self) -> LedgerOutcome {
        self.failure
            .map_or(LedgerOutcome::Ok, ImportFailure::outcome)
    }

    /// Summarizes the run for the task's history, without quoting the file.
    pub fn summary(&self) -> String {
        match self.failure {
            None => self.counts.to_string(),
            Some(failure) if failure.stores_rows() => {
                format!("{}; {}", self.counts, failure.description())
            }
            Some(failure) => failure.description().to_owned(),
        }
    }
}

impl Source {
    pub fn new(definition: Definition) -> Self {
        Self {
            definition,
            revision: 0,
            secret: None,
            runs: Vec::new(),
            last_failure: None,
            consecutive_misses: 0,
            import_state: SourceImportState::default(),
        }
    }

    pub(crate) fn redefine(&mut self, definition: Definition, secret: Option<Secret>) {
        // Drop the stored secret if the URL's origin changes. Otherwise a user could steal the
        // secret by pointing the source at their own server.
        let stored_secret = self.secret.take();
        let inherited_secret = if definition.origin() == self.definition.origin() {
            stored_secret
        } else {
            None
        };
        self.secret = secret
            .or(inherited_secret)
            .filter(|secret| !secret.reveal().is_empty());

        if definition != self.definition {
            self.definition = definition;
            self.revision += 1;
            self.import_state = SourceImportState::default();
        }
    }

    pub(crate) fn record_report(
        &mut self,
        AttemptReport {
            fence,
            revision,
            run,
            import_state: reported_state,
            ..
        }: AttemptReport,
    ) {
        if run.outcome() == LedgerOutcome::Missed {
            self.consecutive_misses = self.consecutive_misses.saturating_add(1);
            // A miss writes nothing, so the bucket still contains the imported file. Advance
            // `imported_file.fence` to this attempt, so that the next attempt can still skip the
            // import of an unchanged file.
            if let Some(imported_file) = &mut self.import_state.imported_file
                && imported_file.fence + 1 == fence
            {
                imported_file.fence = fence;
            }
        } else {
            self.last_failure = run.failure;
            self.consecutive_misses = 0;
            if revision == self.revision {
                // Keep an approval that arrived during the attempt, because the attempt's report
                // predates it.
                let was_approved_meanwhile = reported_state.blocked_file.is_some()
                    && reported_state.blocked_file == self.import_state.approved_file;
                self.import_state = if was_approved_meanwhile {
                    SourceImportState {
                        blocked_file: None,
                        approved_file: reported_state.blocked_file,
                        ..reported_state
                    }
                } else {
                    reported_state
                };
            }
        }

        self.runs.pop_if(|last_run| last_run.tick_ms == run.tick_ms);
        self.runs.push(run);
        self.runs
            .drain(..self.runs.len().saturating_sub(RECENT_RUNS_MAX));
    }

    /// Returns the file that `bucket` is known to contain at the start of the attempt with this
    /// fencing token. The attempt need not import that file again.
    pub fn imported_file(&self, fence: u64, bucket: BucketId) -> Option<&ImportedFile> {
        self.import_state
            .imported_file
            .as_ref()
            .filter(|imported_file| {
                imported_file.fence + 1 == fence && imported_file.bucket_id == bucket
            })
    }

    /// Returns the failure that needs an operator's attention, if any.
    ///
    /// Consecutive misses are reported only once their number reaches `ALARM_MISSES_MIN` and
    /// exceeds `member_count`. This gives every cluster member a turn, in case only one of them can
    /// reach the file.
    pub fn failure_to_report(&self, task: &Task, member_count: usize) -> Option<ImportFailure> {
        let last_history_row = task
            .ledger_rows
            .as_slice()
            .iter()
            .rfind(|row| row.result.outcome != LedgerOutcome::Skipped);
        if last_history_row.is_some_and(|row| row.result.outcome == LedgerOutcome::Unknown) {
            return Some(ImportFailure::Interrupted);
        }

        let has_too_many_misses =
            self.consecutive_misses as usize >= ALARM_MISSES_MIN.max(member_count + 1);
        match self.runs.last() {
            Some(run) if has_too_many_misses => run.failure,
            Some(_) | None => self.last_failure,
        }
    }
}

impl SourceCommand {
    /// Builds the command that stores `put`: [`Self::PutWithTableOptions`] if the definition has
    /// table options, and otherwise `Put`.
    pub fn put(name: String, put: PutSource) -> Self {
        let table = put.definition.table_options.clone();
        let put = Box::new(put);
        if table == TableOptions::default() {
            Self::Put { name, put }
        } else {
            Self::PutWithTableOptions { name, put, table }
        }
    }

    /// Describes the command for the audit log, which puts the author's name before this text.
    pub fn describe(&self) -> String {
        match self {
            Self::Put { name, put } | Self::PutWithTableOptions { name, put, .. } => {
                let PutSource {
                    definition,
                    task,
                    secret,
                    ..
                } = &**put;
                let secret_suffix = match secret.as_ref().map(Secret::reveal) {
                    None => "",
                    Some("") => ", without a secret",
                    Some(_) => ", with a new secret",
                };
                let location = mark_private(definition.location_without_query());
                let mode = definition.mode.name();
                let bucket = &definition.bucket;
                format!(
                    "sets source `{name}`: {mode} {location} to bucket `{bucket}`, {}{secret_suffix}",
                    task.schedule
                )
            }
            Self::Remove { name } => format!("removes source `{name}`"),
            Self::RunNow { name, .. } => format!("runs source `{name}` now"),
            Self::Approve { name, hash, .. } => {
                format!("approves file {} of source `{name}`", codec::hex(hash))
            }
            Self::Report { name, .. } => format!("records a run of source `{name}`"),
        }
    }
}
