//! The ways in which a scheduled import can fail, and the rules that keep a mirror import (which
//! removes the keys that its file lacks) from deleting rows because of a broken file.

use serde::{Deserialize, Serialize};

use crate::tasks::ledger::LedgerOutcome;

/// A file that lacks more than this percentage of the bucket's keys is probably the wrong file, so
/// none of its rows is stored.
const WRONG_FILE_PERCENT: u8 = 50;

/// Why an import did not succeed. [`Self::text`] explains each variant. Stored: variants are
/// appended, never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportFailure {
    Unreachable,
    ClusterNotReady,
    Denied,
    TooLarge,
    NoLength,
    DownloadCutOff,
    WebPage,
    Unreadable,
    Interrupted,
    Empty,
    LastLineCut,
    MostRowsMissing,
    RejectedRows,
    TooManyRemovals,
    /// Needs the cluster's data format level 4.
    ColumnMissing,
}

impl ImportFailure {
    /// Describes the problem for alarms, task histories and support bundles, and therefore quotes
    /// nothing from the file.
    pub fn text(self) -> &'static str {
        match self {
            Self::Unreachable => "the file cannot be reached",
            Self::ClusterNotReady => "the cluster cannot take the import now",
            Self::Denied => "the server refuses or redirects the request",
            Self::TooLarge => "the file is larger than 1 GiB",
            Self::NoLength => {
                "the server sends no length, so a whole file cannot be told from a cut-off one"
            }
            Self::DownloadCutOff => "the download broke off, so nothing was stored",
            Self::WebPage => "a web page came in place of the file, so nothing was stored",
            Self::Unreadable => "the file cannot be imported, so nothing was stored",
            Self::Interrupted => "the import stopped before its end",
            Self::Empty => "the file has no rows, so nothing was stored or removed",
            Self::LastLineCut => {
                "the file no longer ends in a newline and may be cut off, so nothing was stored"
            }
            Self::MostRowsMissing => {
                "the file lacks most rows of the bucket, so nothing was stored or removed"
            }
            Self::ColumnMissing => {
                "the file lacks a column of the stored rows, or has another as its key, so nothing was stored"
            }
            Self::RejectedRows => {
                "the file has rejected rows; the others were stored, and nothing was removed"
            }
            Self::TooManyRemovals => {
                "more rows vanished than `max_removed` allows, so nothing was removed"
            }
        }
    }

    /// The outcome to record in the history of the import's task. `Missed` means that nothing
    /// changed, so the failure does not use up an attempt, and another machine retries at once.
    pub fn outcome(self) -> LedgerOutcome {
        if matches!(self, Self::Unreachable | Self::ClusterNotReady) {
            LedgerOutcome::Missed
        } else {
            LedgerOutcome::Failed
        }
    }

    /// Whether another attempt of the same run may succeed.
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Unreachable | Self::ClusterNotReady | Self::DownloadCutOff | Self::Interrupted
        )
    }

    /// Whether the file's rows are stored despite this problem.
    pub fn stores_rows(self) -> bool {
        matches!(self, Self::RejectedRows | Self::TooManyRemovals)
    }
}

/// A file compared with the bucket that mirrors it, before anything is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Comparison {
    /// The number of rows in the file.
    pub file_rows: u64,
    /// The number of the file's rows that cannot be stored.
    pub rejected_rows: u64,
    /// The number of keys in the bucket.
    pub bucket_keys: u64,
    /// The number of the bucket's keys that the file lacks.
    pub keys_missing_from_file: u64,
    /// The previous file ended in a newline, and this file does not.
    pub has_lost_final_newline: bool,
}

impl Comparison {
    /// Returns why mirroring this file needs an operator's approval, or `None` if it does not.
    pub fn approval_reason(&self, max_removed_percent: u8) -> Option<ImportFailure> {
        // One row may always be removed, or a small bucket could never lose a row without an
        // approval.
        let removes_more_than = |percent: u8| {
            self.keys_missing_from_file > 1
                && self.keys_missing_from_file * 100 > self.bucket_keys * u64::from(percent)
        };
        let rules = [
            (self.file_rows == 0, ImportFailure::Empty),
            (self.has_lost_final_newline, ImportFailure::LastLineCut),
            (
                removes_more_than(max_removed_percent.max(WRONG_FILE_PERCENT)),
                ImportFailure::MostRowsMissing,
            ),
            (self.rejected_rows > 0, ImportFailure::RejectedRows),
            (
                removes_more_than(max_removed_percent),
                ImportFailure::TooManyRemovals,
            ),
        ];
        rules
            .into_iter()
            .find_map(|(applies, failure)| applies.then_some(failure))
    }
}
