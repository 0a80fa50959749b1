//! The ledger of a task: a row for each run, and one for ticks that did not run. The latest rows
//! are task state; nodes copy them into a bucket before they leave it.

use serde::{Deserialize, Serialize};

use crate::tasks::program::Holder;
use crate::tasks::schedule::Ticks;
use ringfort_base::codec;
use ringfort_base::limits::{LEDGER_ROWS_KEPT, TASK_TEXT_BYTES_MAX};

/// The most rows of a task that wait for the ledger's bucket. While that bucket accepts no writes,
/// further rows are summed into one.
const LEDGER_ROWS_WAITING_MAX: usize = 50;

/// The bucket of all ledgers. No bucket of a user can have this name, and no request for values
/// reaches it.
pub const BUCKET: &str = "~runs";
/// In a note, what follows this is the last output of a program. Only those who may read data get
/// it.
pub const BEFORE_OUTPUT: &str = "\noutput:\n";

/// The format version of a row in [`BUCKET`].
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"ledger row";

/// Stored: variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LedgerOutcome {
    Ok,
    Failed,
    /// The work began, and nobody reported its end.
    Unknown,
    /// No work began.
    Missed,
    /// The tick was left out because of the definition or a pause.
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

/// How a try or a tick ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub outcome: LedgerOutcome,
    pub note: String,
    pub at_ms: u64,
}

impl End {
    pub fn note_and_output(&self) -> (&str, Option<&str>) {
        self.note
            .split_once(BEFORE_OUTPUT)
            .map_or((&self.note, None), |(note, output)| (note, Some(output)))
    }

    /// Cuts a note that is too long.
    pub fn new(outcome: LedgerOutcome, note: &str, at_ms: u64) -> Self {
        let (note, _cut) = note.split_at(note.floor_char_boundary(TASK_TEXT_BYTES_MAX));
        Self {
            outcome,
            note: note.to_owned(),
            at_ms,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Try {
    pub holder: Holder,
    pub fence: u64,
    /// The number of this try within its run, starting at 1.
    pub number: u32,
    pub began_ms: u64,
    /// The last holder of this run that fell silent.
    pub taken_over_from: Option<Holder>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerRow {
    /// Rises within a task.
    pub number: u64,
    pub ticks: Ticks,
    pub by_hand: bool,
    pub last_try: Option<Try>,
    pub end: End,
}

impl LedgerRow {
    /// Encodes the row as a value for [`BUCKET`]. `node` is set for a task that runs on each node.
    pub fn encode(&self, node: Option<&str>) -> Vec<u8> {
        codec::seal(VERSION, CONTEXT, &(self, node))
    }

    pub fn decode(bytes: &[u8]) -> Option<(Self, Option<String>)> {
        codec::unseal(VERSION, CONTEXT, bytes).ok()
    }
}

/// The latest rows of a task, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rows(Vec<LedgerRow>);

impl Rows {
    pub fn all(&self) -> &[LedgerRow] {
        &self.0
    }

    /// The rows that never change again, and so may be copied.
    pub fn settled(&self) -> impl Iterator<Item = &LedgerRow> {
        self.0.iter().take(LEDGER_ROWS_WAITING_MAX)
    }

    pub(super) fn push(&mut self, row: LedgerRow) {
        self.0.push(row);
        if self.0.len() <= LEDGER_ROWS_WAITING_MAX + 1 + LEDGER_ROWS_KEPT {
            return;
        }

        let next = self.0.remove(LEDGER_ROWS_WAITING_MAX + 1);
        if let Some(sum) = self.0.get_mut(LEDGER_ROWS_WAITING_MAX) {
            let ticks = Ticks {
                last_ms: next.ticks.last_ms,
                count: sum.ticks.count + next.ticks.count,
                ..sum.ticks
            };
            let outcome = if sum.end.outcome == next.end.outcome {
                sum.end.outcome
            } else {
                LedgerOutcome::Unknown
            };
            let end = End::new(
                outcome,
                "rows were added up while the ledger took no writes",
                next.end.at_ms,
            );
            *sum = LedgerRow {
                number: sum.number,
                ticks,
                by_hand: false,
                last_try: None,
                end,
            };
        }
    }

    /// Drops the copied rows except the latest.
    pub(super) fn trim(&mut self, copied: u64) {
        let old = self
            .0
            .iter()
            .take(self.0.len().saturating_sub(LEDGER_ROWS_KEPT));
        let count = old.take_while(|row| row.number <= copied).count();
        self.0.drain(..count);
    }
}
