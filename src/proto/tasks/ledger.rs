//! The ledger is a scheduled task's history. It has a row for each run, and a row for each series
//! of ticks (scheduled times) that did not run. The latest rows are part of the task's replicated
//! state. Older rows are copied into [`LEDGER_BUCKET`] and then dropped from that state.

use serde::{Deserialize, Serialize};

use crate::tasks::program::AttemptHolder;
use crate::tasks::schedule::Ticks;
use ringfort_base::codec;
use ringfort_base::limits::{LEDGER_ROWS_IN_METADATA, TASK_TEXT_BYTES_MAX};

/// If [`LEDGER_BUCKET`] stays unwritable, a task keeps this many of its oldest rows, and its latest
/// `LEDGER_ROWS_IN_METADATA` rows. The rows in between are merged into one summary row.
const UNCOPIED_ROWS_MAX: usize = 50;

/// The bucket of all ledgers. Users cannot create a bucket with this name, and the key-value API
/// cannot access it.
pub const LEDGER_BUCKET: &str = "~runs";
/// In [`RunResult::note`], separates the summary from the last output of the program that ran the
/// task. Only callers with permission to read data see that output.
pub const OUTPUT_SEPARATOR: &str = "\noutput:\n";

/// The format version of a row in [`LEDGER_BUCKET`].
const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"ledger row";

/// This enum is persisted by variant index, so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LedgerOutcome {
    Ok,
    Failed,
    /// The work began, but no result was reported. Also used for a summary row that merges rows
    /// with different outcomes.
    Unknown,
    /// No work began.
    Missed,
    /// The tick was skipped on purpose, because of the task's definition or a pause.
    Skipped,
}

impl LedgerOutcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
            Self::Missed => "missed",
            Self::Skipped => "skipped",
        }
    }
}

/// How an attempt or a tick ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunResult {
    pub outcome: LedgerOutcome,
    pub note: String,
    pub at_ms: u64,
}

impl RunResult {
    pub fn note_and_output(&self) -> (&str, Option<&str>) {
        self.note
            .split_once(OUTPUT_SEPARATOR)
            .map_or((&self.note, None), |(note, output)| (note, Some(output)))
    }

    /// Creates a result, and truncates `note` if it is too long.
    pub fn new(outcome: LedgerOutcome, note: &str, at_ms: u64) -> Self {
        let (note, _excess) = note.split_at(note.floor_char_boundary(TASK_TEXT_BYTES_MAX));
        Self {
            outcome,
            note: note.to_owned(),
            at_ms,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAttempt {
    pub holder: AttemptHolder,
    /// The attempt's fencing token.
    pub fence: u64,
    /// The number of this attempt within its run, starting at 1.
    pub number: u32,
    pub began_ms: u64,
    /// The most recent holder that was replaced during this run because its heartbeats stopped.
    pub taken_over_from: Option<AttemptHolder>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerRow {
    /// A sequence number that increases with each row of the task.
    pub sequence_number: u64,
    pub ticks: Ticks,
    pub is_manual: bool,
    pub last_attempt: Option<TaskAttempt>,
    pub result: RunResult,
}

impl LedgerRow {
    /// Encodes the row as a value for [`LEDGER_BUCKET`]. `node_name` is set only for a task that
    /// runs on every node.
    pub fn encode(&self, node_name: Option<&str>) -> Vec<u8> {
        codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, &(self, node_name))
    }

    pub fn decode(bytes: &[u8]) -> Option<(Self, Option<String>)> {
        codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, bytes).ok()
    }
}

/// The latest rows of a task, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LedgerRows(Vec<LedgerRow>);

impl LedgerRows {
    pub fn as_slice(&self) -> &[LedgerRow] {
        &self.0
    }

    /// The rows that will never change again, and so may be copied into [`LEDGER_BUCKET`]. Only the
    /// first `UNCOPIED_ROWS_MAX` qualify, because `push` may still merge later rows.
    pub fn final_rows(&self) -> impl Iterator<Item = &LedgerRow> {
        self.0.iter().take(UNCOPIED_ROWS_MAX)
    }

    pub(super) fn push(&mut self, row: LedgerRow) {
        self.0.push(row);
        if self.0.len() <= UNCOPIED_ROWS_MAX + 1 + LEDGER_ROWS_IN_METADATA {
            return;
        }

        let next_row = self.0.remove(UNCOPIED_ROWS_MAX + 1);
        if let Some(summary_row) = self.0.get_mut(UNCOPIED_ROWS_MAX) {
            let ticks = Ticks {
                last_ms: next_row.ticks.last_ms,
                count: summary_row.ticks.count + next_row.ticks.count,
                ..summary_row.ticks
            };
            let outcome = if summary_row.result.outcome == next_row.result.outcome {
                summary_row.result.outcome
            } else {
                LedgerOutcome::Unknown
            };
            let result = RunResult::new(
                outcome,
                "rows were added up while the ledger took no writes",
                next_row.result.at_ms,
            );
            *summary_row = LedgerRow {
                sequence_number: summary_row.sequence_number,
                ticks,
                is_manual: false,
                last_attempt: None,
                result,
            };
        }
    }

    /// Drops the rows numbered up to `last_copied_number`, but retains the latest
    /// [`LEDGER_ROWS_IN_METADATA`] rows.
    pub(super) fn trim(&mut self, last_copied_number: u64) {
        let older_rows = self
            .0
            .iter()
            .take(self.0.len().saturating_sub(LEDGER_ROWS_IN_METADATA));
        let copied_count = older_rows
            .take_while(|row| row.sequence_number <= last_copied_number)
            .count();
        self.0.drain(..copied_count);
    }
}
