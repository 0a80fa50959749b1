//! Sources as replicated state: their runs, what they remember of the last file, and the commands
//! that change them.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::privacy::private;
use crate::secret::Secret;
use ringfort_base::id::BucketId;

use crate::sources::definition::{Definition, TableOptions};
use crate::sources::guard::ImportFailure;
use crate::tasks::definition as task;
use crate::tasks::ledger::{End, LedgerOutcome};
use crate::tasks::state::Task;
use ringfort_base::codec;
use ringfort_base::shared::Shared;

/// The number of runs that a source keeps. The ledger of its task has older ones.
pub const RUNS_KEPT: usize = 20;
const BEFORE_COLUMNS: &str = "\ncolumns: ";

/// The number of consecutive misses that raise the alarm in the smallest clusters.
const MISSES_MIN: usize = 3;

pub type Sources = BTreeMap<String, Shared<Source>>;
/// The SHA-256 of a file.
pub type FileHash = [u8; 32];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub definition: Definition,
    /// Rises with each change of the definition.
    pub revision: u64,
    pub secret: Option<Secret>,
    /// The latest runs, oldest first, one for each tick.
    pub runs: Vec<Run>,
    /// What went wrong in the last try that got further than a miss.
    pub failed: Option<ImportFailure>,
    /// Misses since that try.
    pub misses: u32,
    pub memory: Memory,
}

/// What a source knows of earlier files. A new definition starts without it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Memory {
    pub imported: Option<Imported>,
    /// The file that waits for an approval.
    pub held: Option<FileHash>,
    pub approved: Option<FileHash>,
    /// The bucket's keys before the first file that was stored without its removals. The rows which
    /// such files add must not shrink the share of the vanished ones.
    pub keys_before_hold: Option<u64>,
    /// Whether the last stored file ended in a newline.
    pub ends_in_newline: bool,
}

/// A file that the bucket is known to contain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The last try after which that was true. A later try that never reported may have written
    /// anything.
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

/// The last try of a tick.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Run {
    pub tick_ms: u64,
    pub took_ms: u64,
    /// The name of the node.
    pub by: String,
    pub counts: Counts,
    /// The file was the same as before, so its rows were not read.
    pub same_file: bool,
    pub trouble: Option<ImportFailure>,
    /// Details of the result, which may quote the file.
    pub detail: String,
}

/// The end of a try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub fence: u64,
    /// The revision of the definition that the try followed.
    pub revision: u64,
    pub run: Run,
    /// For the task's ledger.
    pub end: End,
    /// The run gets no further try.
    pub is_last: bool,
    pub memory: Memory,
}

/// Stored in the control journal: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceCommand {
    Put {
        name: String,
        put: Box<Put>,
    },
    Remove {
        name: String,
    },
    /// Asks for a run, which waits for one that is under way.
    Run {
        name: String,
        at_ms: u64,
    },
    /// Lets a mirror follow the file that it holds back, and asks for a run.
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

/// Makes or changes a source together with its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub definition: Definition,
    pub task: task::Definition,
    /// `None` keeps the stored secret unless the origin changes. An empty secret removes it.
    pub secret: Option<Secret>,
    /// A new source starts paused instead of running at once.
    pub paused: bool,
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
    /// Appends the run's changes of columns to `detail`, because the stored form has no field for
    /// them.
    pub fn set_columns(&mut self, columns: Option<&str>) {
        self.detail = self.detail.replace(BEFORE_COLUMNS, " ");
        if let Some(columns) = columns {
            self.detail.push_str(BEFORE_COLUMNS);
            self.detail.push_str(columns);
        }
    }

    /// The text that may quote the file, and what the run did to the columns.
    pub fn detail_and_columns(&self) -> (&str, Option<&str>) {
        self.detail
            .split_once(BEFORE_COLUMNS)
            .map_or((&self.detail, None), |(detail, columns)| {
                (detail, Some(columns))
            })
    }

    pub fn outcome(&self) -> LedgerOutcome {
        self.trouble
            .map_or(LedgerOutcome::Ok, ImportFailure::outcome)
    }

    /// Summarizes the run for the ledger, so it quotes nothing of the file.
    pub fn note(&self) -> String {
        match self.trouble {
            None => self.counts.to_string(),
            Some(trouble) if trouble.stores_rows() => {
                format!("{}; {}", self.counts, trouble.text())
            }
            Some(trouble) => trouble.text().to_owned(),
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
            failed: None,
            misses: 0,
            memory: Memory::default(),
        }
    }

    pub(crate) fn redefine(&mut self, definition: Definition, secret: Option<Secret>) {
        // A user who may define a source must not obtain its secret by pointing it at their own
        // server.
        let stored = self.secret.take();
        let kept = if definition.origin() == self.definition.origin() {
            stored
        } else {
            None
        };
        self.secret = secret.or(kept).filter(|secret| !secret.reveal().is_empty());

        if definition != self.definition {
            self.definition = definition;
            self.revision += 1;
            self.memory = Memory::default();
        }
    }

    pub(crate) fn record(
        &mut self,
        Report {
            fence,
            revision,
            run,
            memory,
            ..
        }: Report,
    ) {
        if run.outcome() == LedgerOutcome::Missed {
            self.misses = self.misses.saturating_add(1);
            if let Some(imported) = &mut self.memory.imported
                && imported.fence + 1 == fence
            {
                imported.fence = fence;
            }
        } else {
            self.failed = run.trouble;
            self.misses = 0;
            if revision == self.revision {
                // An approval that came while the try ran is newer than what the try knows.
                let is_approved_since =
                    memory.held.is_some() && memory.held == self.memory.approved;
                self.memory = if is_approved_since {
                    Memory {
                        held: None,
                        approved: memory.held,
                        ..memory
                    }
                } else {
                    memory
                };
            }
        }

        self.runs.pop_if(|last| last.tick_ms == run.tick_ms);
        self.runs.push(run);
        self.runs.drain(..self.runs.len().saturating_sub(RUNS_KEPT));
    }

    /// The file that the try with this fence need not import again.
    pub fn imported(&self, fence: u64, bucket: BucketId) -> Option<&Imported> {
        self.memory
            .imported
            .as_ref()
            .filter(|imported| imported.fence + 1 == fence && imported.bucket == bucket)
    }

    /// Returns why the source needs an operator, if it does. A few misses do not count, because the
    /// file may be on another machine.
    pub fn failure(&self, task: &Task, members: usize) -> Option<ImportFailure> {
        let last_row = task
            .rows
            .all()
            .iter()
            .rfind(|row| row.end.outcome != LedgerOutcome::Skipped);
        if last_row.is_some_and(|row| row.end.outcome == LedgerOutcome::Unknown) {
            return Some(ImportFailure::Interrupted);
        }

        let keeps_missing = self.misses as usize >= MISSES_MIN.max(members + 1);
        match self.runs.last() {
            Some(run) if keeps_missing => run.trouble,
            Some(_) | None => self.failed,
        }
    }
}

impl SourceCommand {
    /// The command that carries all of the definition.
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
                let from = private(definition.public_from());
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
