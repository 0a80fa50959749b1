//! The ways in which a scheduled import can fail, and the rules that keep a mirror from deleting
//! rows because of a broken file.

use serde::{Deserialize, Serialize};

use crate::tasks::ledger::LedgerOutcome;

/// A file that lacks more than this percentage of the bucket's keys is probably the wrong file, so
/// none of its rows is stored.
const WRONG_FILE_PERCENT: u8 = 50;

/// Why a run did not succeed. Stored: variants are appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportFailure {
    Unreachable,
    NotReady,
    Denied,
    TooLarge,
    NoLength,
    CutOff,
    WebPage,
    Unreadable,
    Interrupted,
    Empty,
    LastLineCut,
    MostRowsGone,
    RejectedRows,
    TooManyGone,
    /// Needs format level 4.
    ColumnGone,
}

impl ImportFailure {
    /// Describes the problem for alarms, task histories and support bundles, and therefore quotes
    /// nothing from the file.
    pub fn text(self) -> &'static str {
        match self {
            Self::Unreachable => "the file cannot be reached",
            Self::NotReady => "the cluster cannot take the import now",
            Self::Denied => "the server refuses or redirects the request",
            Self::TooLarge => "the file is larger than 1 GiB",
            Self::NoLength => {
                "the server sends no length, so a whole file cannot be told from a cut-off one"
            }
            Self::CutOff => "the download broke off, so nothing was stored",
            Self::WebPage => "a web page came in place of the file, so nothing was stored",
            Self::Unreadable => "the file cannot be imported, so nothing was stored",
            Self::Interrupted => "the import stopped before its end",
            Self::Empty => "the file has no rows, so nothing was stored or removed",
            Self::LastLineCut => {
                "the file no longer ends in a newline and may be cut off, so nothing was stored"
            }
            Self::MostRowsGone => {
                "the file lacks most rows of the bucket, so nothing was stored or removed"
            }
            Self::ColumnGone => {
                "the file lacks a column of the stored rows, or has another as its key, so nothing was stored"
            }
            Self::RejectedRows => {
                "the file has rejected rows; the others were stored, and nothing was removed"
            }
            Self::TooManyGone => {
                "more rows vanished than `max_removed` allows, so nothing was removed"
            }
        }
    }

    /// The outcome to record for the task. `Missed` means that nothing changed, so it does not
    /// count as an attempt, and the next machine takes the run at once.
    pub fn outcome(self) -> LedgerOutcome {
        if matches!(self, Self::Unreachable | Self::NotReady) {
            LedgerOutcome::Missed
        } else {
            LedgerOutcome::Failed
        }
    }

    /// Whether another attempt of the same run may succeed.
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Unreachable | Self::NotReady | Self::CutOff | Self::Interrupted
        )
    }

    /// Whether the file's rows are stored despite this problem.
    pub fn stores_rows(self) -> bool {
        matches!(self, Self::RejectedRows | Self::TooManyGone)
    }
}

/// A file compared with the bucket that mirrors it, before anything is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Comparison {
    /// The number of rows in the file.
    pub rows: u64,
    /// The number of the file's rows that cannot be stored.
    pub rejected: u64,
    /// The number of keys in the bucket.
    pub keys: u64,
    /// The number of the bucket's keys that the file lacks.
    pub vanished: u64,
    /// The previous file ended in a newline, and this file does not.
    pub lost_newline: bool,
}

impl Comparison {
    /// Returns why mirroring this file needs an operator's approval, or `None` if it does not.
    pub fn approval_reason(&self, max_removed_percent: u8) -> Option<ImportFailure> {
        // One row may always be removed, or a small bucket could never lose any.
        let exceeds =
            |percent: u8| self.vanished > 1 && self.vanished * 100 > self.keys * u64::from(percent);
        let rules = [
            (self.rows == 0, ImportFailure::Empty),
            (self.lost_newline, ImportFailure::LastLineCut),
            (
                exceeds(max_removed_percent.max(WRONG_FILE_PERCENT)),
                ImportFailure::MostRowsGone,
            ),
            (self.rejected > 0, ImportFailure::RejectedRows),
            (exceeds(max_removed_percent), ImportFailure::TooManyGone),
        ];
        rules
            .into_iter()
            .find_map(|(applies, failure)| applies.then_some(failure))
    }
}
