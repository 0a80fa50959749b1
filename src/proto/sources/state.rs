//! The replicated state of sources (scheduled imports): their runs, what they know about the last
//! file, and the commands that change them.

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

/// The number of runs that a source keeps. Older runs are in the ledger (history) of its task.
pub const RECENT_RUNS_MAX: usize = 20;
const COLUMNS_SEPARATOR: &str = "\ncolumns: ";

/// The fewest consecutive misses that raise an alarm. A miss is an attempt that could not start the
/// import, for example because the file was unreachable.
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
    /// The failure, if any, of the last attempt that was not a miss.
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
    /// The number of keys in the bucket before the first file whose removals were blocked. The
    /// percentage of removed keys is computed from this number. Otherwise the rows that blocked
    /// files add would enlarge the bucket and lower that percentage.
    pub keys_before_block: Option<u64>,
    /// Whether the last stored file ended in a newline.
    pub ends_in_newline: bool,
}

/// A file that the bucket is known to contain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedFile {
    /// The fencing token of the last attempt after which the bucket was known to contain the file.
    /// A later attempt that never reported may have written anything.
    pub fence: u64,
    pub bucket: BucketId,
    pub hash: FileHash,
    pub etag: Option<String>,
    pub rows: u64,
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
    pub took_ms: u64,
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
pub struct Report {
    /// The attempt's fencing token.
    pub fence: u64,
    /// The revision of the definition that the attempt used.
    pub revision: u64,
    pub run: Run,
    /// The result to record in the task's history.
    pub task_result: RunResult,
    /// The run gets no further attempt.
    pub is_last_attempt: bool,
    pub import_state: SourceImportState,
}

/// A change of a source. Stored in the Raft log: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceCommand {
    Put {
        name: String,
        put: Box<Put>,
    },
    Remove {
        name: String,
    },
    /// Requests a run. If a run is in progress, the new run waits for it.
    Run {
        name: String,
        at_ms: u64,
    },
    /// Approves a blocked mirror import, including the rows that it removes, and requests a run.
    Approve {
        name: String,
        hash: FileHash,
        at_ms: u64,
    },
    Report {
        name: String,
        report: Box<Report>,
    },
    /// [`Self::Put`] for a definition with table options. See [`Self::put`].
    PutTable {
        name: String,
        put: Box<Put>,
        table: TableOptions,
    },
}

/// Creates or changes a source together with its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub definition: Definition,
    pub task: task::Definition,
    /// `None` keeps the stored secret unless the URL's origin changes. An empty secret removes it.
    pub secret: Option<Secret>,
    /// A new source starts paused instead of running at once.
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
    /// Appends a description of the run's column changes to `detail`, because the stored form has
    /// no field for them.
    pub fn set_column_changes(&mut self, columns: Option<&str>) {
        self.detail = self.detail.replace(COLUMNS_SEPARATOR, " ");
        if let Some(columns) = columns {
            self.detail.push_str(COLUMNS_SEPARATOR);
            self.detail.push_str(columns);
        }
    }

    /// Splits `detail` into the text that may quote the file, and the description of the column
    /// changes.
    pub fn detail_and_columns(&self) -> (&str, Option<&str>) {
        self.detail
            .split_once(COLUMNS_SEPARATOR)
            .map_or((&self.detail, None), |(detail, columns)| {
                (detail, Some(columns))
            })
    }

    pub fn outcome(&self) -> LedgerOutcome {
        self.failure
            .map_or(LedgerOutcome::Ok, ImportFailure::outcome)
    }

    /// Summarizes the run for the task's history, without quoting the file.
    pub fn note(&self) -> String {
        match self.failure {
            None => self.counts.to_string(),
            Some(failure) if failure.stores_rows() => {
                format!("{}; {}", self.counts, failure.text())
            }
            Some(failure) => failure.text().to_owned(),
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
        // A user who may define a source must not obtain its secret by pointing it at their own
        // server.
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
        Report {
            fence,
            revision,
            run,
            import_state: reported_state,
            ..
        }: Report,
    ) {
        if run.outcome() == LedgerOutcome::Missed {
            self.consecutive_misses = self.consecutive_misses.saturating_add(1);
            // A miss writes nothing, so the bucket still contains the imported file.
            if let Some(imported) = &mut self.import_state.imported_file
                && imported.fence + 1 == fence
            {
                imported.fence = fence;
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

        self.runs.pop_if(|last| last.tick_ms == run.tick_ms);
        self.runs.push(run);
        self.runs
            .drain(..self.runs.len().saturating_sub(RECENT_RUNS_MAX));
    }

    /// Returns the file that `bucket` is known to contain, which the attempt with this fencing
    /// token may skip.
    pub fn imported_file(&self, fence: u64, bucket: BucketId) -> Option<&ImportedFile> {
        self.import_state
            .imported_file
            .as_ref()
            .filter(|imported| imported.fence + 1 == fence && imported.bucket == bucket)
    }

    /// Returns why the source needs an operator, if it does. Misses count only when there are more
    /// of them than members, because the file may be reachable from only one machine.
    pub fn failure(&self, task: &Task, member_count: usize) -> Option<ImportFailure> {
        let last_row = task
            .ledger_rows
            .all()
            .iter()
            .rfind(|row| row.result.outcome != LedgerOutcome::Skipped);
        if last_row.is_some_and(|row| row.result.outcome == LedgerOutcome::Unknown) {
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
    /// Returns [`Self::PutTable`] if the definition has table options, and otherwise [`Self::Put`].
    pub fn put(name: String, put: Put) -> Self {
        let table = put.definition.table.clone();
        let put = Box::new(put);
        if table == TableOptions::default() {
            Self::Put { name, put }
        } else {
            Self::PutTable { name, put, table }
        }
    }

    /// The audit text: the rest of a sentence that begins with the author.
    pub fn describe(&self) -> String {
        match self {
            Self::Put { name, put } | Self::PutTable { name, put, .. } => {
                let Put {
                    definition,
                    task,
                    secret,
                    ..
                } = &**put;
                let secret = match secret.as_ref().map(Secret::reveal) {
                    None => "",
                    Some("") => ", without a secret",
                    Some(_) => ", with a new secret",
                };
                let from = mark_private(definition.location_without_query());
                let mode = definition.mode.name();
                let bucket = &definition.bucket;
                format!(
                    "sets source `{name}`: {mode} {from} to bucket `{bucket}`, {}{secret}",
                    task.schedule
                )
            }
            Self::Remove { name } => format!("removes source `{name}`"),
            Self::Run { name, .. } => format!("runs source `{name}` now"),
            Self::Approve { name, hash, .. } => {
                format!("approves file {} of source `{name}`", codec::hex(hash))
            }
            Self::Report { name, .. } => format!("records a run of source `{name}`"),
        }
    }
}
