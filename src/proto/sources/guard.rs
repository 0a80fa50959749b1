//! Defines the failures of a scheduled import, and the safety checks for mirror imports. A mirror
//! import removes the keys that its file lacks, so a broken file could otherwise delete many rows.

use serde::{Deserialize, Serialize};

use crate::tasks::ledger::LedgerOutcome;

/// A file that lacks more than this percentage of the bucket's keys is probably the wrong file, so
/// none of its rows is stored without approval. If the import's `max_removed_percent` is higher,
/// that limit applies instead.
const WRONG_FILE_PERCENT: u8 = 50;

/// Why an import did not succeed. [`Self::description`] explains each variant.
///
/// This enum is persisted by variant index, so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportFailure {
    Unreachable,
    ClusterNotReady,
    RequestDenied,
    TooLarge,
    NoContentLength,
    DownloadTruncated,
    UnexpectedWebPage,
    Unreadable,
    Interrupted,
    Empty,
    FinalNewlineLost,
    MostRowsMissing,
    RejectedRows,
    TooManyRemovals,
    /// Used only once the cluster's format level (the version of its stored and wire formats) is at
    /// least 4, because older releases cannot decode this variant.
    ColumnMissing,
}

impl ImportFailure {
    /// Describes the failure without quoting the file, so the text is safe for alarms, task
    /// histories and support bundles.
    pub fn description(self) -> &'static str {
        match self {
            Self::Unreachable => "the file cannot be reached",
            Self::ClusterNotReady => "the cluster cannot take the import now",
            Self::RequestDenied => "the server refuses or redirects the request",
            Self::TooLarge => "the file is larger than 1 GiB",
            Self::NoContentLength => {
                "the server sends no length, so a whole file cannot be told from a cut-off one"
            }
            Self::DownloadTruncated => "the download broke off, so nothing was stored",
            Self::UnexpectedWebPage => {
                "a web page came in place of the file, so nothing was stored"
            }
            Self::Unreadable => "the file cannot be imported, so nothing was stored",
            Self::Interrupted => "the import stopped before its end",
            Self::Empty => "the file has no rows, so nothing was stored or removed",
            Self::FinalNewlineLost => {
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

    /// The outcome to record in the history of the task that runs the import.
    ///
    /// An import that could not start is `Missed`. It does not count towards the task's attempt
    /// limit, and is retried without a backoff.
    pub fn outcome(self) -> LedgerOutcome {
        if matches!(self, Self::Unreachable | Self::ClusterNotReady) {
            LedgerOutcome::Missed
        } else {
            LedgerOutcome::Failed
        }
    }

    /// Whether a retry of the same import may succeed.
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Unreachable | Self::ClusterNotReady | Self::DownloadTruncated | Self::Interrupted
        )
    }

    /// Whether the file's rows are stored despite this failure.
    pub fn stores_rows(self) -> bool {
        matches!(self, Self::RejectedRows | Self::TooManyRemovals)
    }
}

/// The result of comparing a file with the bucket that mirrors it. The comparison happens before
/// anything is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MirrorComparison {
    /// The number of rows in the file.
    pub file_row_count: u64,
    /// The number of the file's rows that cannot be stored.
    pub rejected_row_count: u64,
    /// The number of keys in the bucket.
    pub bucket_key_count: u64,
    /// The number of the bucket's keys that the file lacks.
    pub missing_key_count: u64,
    /// The previous file ended in a newline, and this file does not, so it may be truncated.
    pub has_lost_final_newline: bool,
}

impl MirrorComparison {
    /// Returns why mirroring this file needs an operator's approval, or `None` if it does not.
    pub fn reason_to_require_approval(&self, max_removed_percent: u8) -> Option<ImportFailure> {
        // Always allow removing a single row. In a small bucket, even one row exceeds the
        // percentage.
        let removes_more_than = |percent: u8| {
            self.missing_key_count > 1
                && self.missing_key_count * 100 > self.bucket_key_count * u64::from(percent)
        };
        let rules = [
            (self.file_row_count == 0, ImportFailure::Empty),
            (self.has_lost_final_newline, ImportFailure::FinalNewlineLost),
            (
                removes_more_than(max_removed_percent.max(WRONG_FILE_PERCENT)),
                ImportFailure::MostRowsMissing,
            ),
            (self.rejected_row_count > 0, ImportFailure::RejectedRows),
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
