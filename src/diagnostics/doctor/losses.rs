//! Describes the data that a repair with `ringfort doctor --accept-loss` discards, in terms of
//! buckets and keys. Each loss is recorded on disk before the data is discarded, so the final
//! report is complete even if the repair was interrupted and run again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use crate::doctor::{bucket_name, user_key};
use ringfort_base::time;
use ringfort_proto::control::{Bucket, State};
use ringfort_proto::kv::key::IndexKey;
use ringfort_store::data_dir;
use ringfort_store::gaps::{Gap, GapExtent};
use ringfort_store::repair::journal::LossInterval;

/// The name of the file, in the data directory, that holds the repair's report until the repair
/// ends.
const UNFINISHED_REPORT_FILE: &str = "repair.json";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Loss {
    /// The last write of this key is lost. The key is absent, or has an older value.
    Key {
        bucket: String,
        /// If Ringfort created `bucket` internally for a user's bucket, the name of the user's
        /// bucket.
        part_of: Option<String>,
        key: String,
    },
    /// Some keys of a bucket are lost, and their names are unknown.
    Keys {
        bucket: String,
        /// If Ringfort created `bucket` internally for a user's bucket, the name of the user's
        /// bucket.
        part_of: Option<String>,
        partitions: BTreeSet<u8>,
        /// An upper bound on the number of lost keys, or `None` if it is unknown.
        missing: Option<u64>,
        /// Whether keys may have reverted to older values, and deleted keys may have reappeared.
        may_be_outdated: bool,
    },
    /// Writes to any bucket between the times `after` and `before` may be lost.
    Writes {
        after: Option<String>,
        before: Option<String>,
    },
    /// A part of the cluster's configuration (the Raft-replicated control state) is lost.
    Control { text: String },
}

impl Loss {
    pub(super) fn of_key(state: &State, key: &IndexKey) -> Self {
        let bucket = bucket_name(state, key.as_bytes());
        Self::Key {
            part_of: state.parent_bucket_name(&bucket).cloned(),
            bucket,
            key: user_key(key.as_bytes()),
        }
    }

    /// Describes a period of lost writes. The period is widened by at least a second at each end,
    /// because a write gets its timestamp a moment before it is appended to the journal.
    pub(super) fn of_writes(lost_writes: LossInterval) -> Self {
        Self::Writes {
            after: lost_writes
                .after_ms
                .map(|ms| time::rfc3339((ms / 1000).saturating_sub(1) * 1000)),
            before: lost_writes
                .before_ms
                .map(|ms| time::rfc3339((ms / 1000 + 2) * 1000)),
        }
    }

    /// Returns one loss for each bucket that has gaps (ranges of lost keys). Skips single-key gaps,
    /// which [`Self::of_key`] describes.
    pub(super) fn of_gaps(state: &State, gaps: &[Gap]) -> Vec<Self> {
        let loss_of_bucket = |(name, bucket): (&String, &Bucket)| {
            let range_gaps = gaps.iter().filter(|gap| gap.extent != GapExtent::OneKey);
            let bucket_gaps: Vec<_> = range_gaps
                .filter_map(|gap| gap.part_in_bucket(bucket.id))
                .collect();
            let missing_count = |gap: &Gap| {
                if let GapExtent::MissingKeys(count) = gap.extent {
                    Some(count)
                } else {
                    None
                }
            };

            (!bucket_gaps.is_empty()).then(|| Self::Keys {
                bucket: name.clone(),
                part_of: state.parent_bucket_name(name).cloned(),
                partitions: bucket_gaps.iter().map(|gap| gap.partition().0).collect(),
                missing: bucket_gaps.iter().map(missing_count).sum(),
                may_be_outdated: bucket_gaps.iter().any(|gap| gap.may_be_outdated),
            })
        };
        state.buckets.iter().filter_map(loss_of_bucket).collect()
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe_bucket = |bucket: &str, part_of: &Option<String>| match part_of {
            Some(parent_bucket) => format!("`{bucket}`, a part of `{parent_bucket}`"),
            None => format!("`{bucket}`"),
        };

        match self {
            Self::Key {
                bucket,
                part_of,
                key,
            } => {
                write!(
                    f,
                    "the last write of key `{key}` in bucket {}",
                    describe_bucket(bucket, part_of)
                )
            }
            Self::Keys {
                bucket,
                part_of,
                partitions,
                missing,
                may_be_outdated,
            } => {
                let count_text = match missing {
                    Some(count) => format!("up to {count}"),
                    None => "an unknown number of".to_owned(),
                };
                write!(
                    f,
                    "{count_text} keys of bucket {}, in {} of its 256 partitions",
                    describe_bucket(bucket, part_of),
                    partitions.len()
                )?;
                if *may_be_outdated {
                    f.write_str(
                        "; other keys there may have older values, and deleted ones may be back",
                    )?;
                }
                Ok(())
            }
            Self::Writes { after, before } => match (after, before) {
                (Some(after), Some(before)) => write!(
                    f,
                    "possibly further writes to any bucket between {after} and {before}"
                ),
                (Some(after), None) => write!(f, "possibly writes to any bucket after {after}"),
                (None, Some(before)) => write!(
                    f,
                    "possibly writes to any bucket before {before}, since the index was last saved"
                ),
                (None, None) => {
                    f.write_str("possibly writes to any bucket since the index was last saved")
                }
            },
            Self::Control { text } => f.write_str(text),
        }
    }
}

/// The result of `ringfort doctor --accept-loss`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairReport {
    #[serde(rename = "lost")]
    pub losses: Vec<Loss>,
    /// Notes for the operator: the repair's other actions, and what happens next.
    pub notes: Vec<String>,
}

/// The report of a repair in progress. It is saved on disk, so that it survives an interruption.
pub(super) struct PendingRepairReport {
    path: PathBuf,
    report: RepairReport,
}

impl PendingRepairReport {
    /// Loads the report of an interrupted repair, or starts an empty report.
    pub fn open(data_path: &Path) -> io::Result<Self> {
        let path = data_path.join(UNFINISHED_REPORT_FILE);
        let report = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| RepairReport {
                losses: Vec::new(),
                notes: vec![format!(
                    "an interrupted repair may have given up more; its report is damaged: {error}"
                )],
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => RepairReport::default(),
            Err(error) => return Err(error),
        };
        Ok(Self { path, report })
    }

    /// Whether the data directory holds the report of a repair that has not finished.
    pub fn is_unfinished(data_path: &Path) -> bool {
        data_path.join(UNFINISHED_REPORT_FILE).exists()
    }

    /// Adds losses and saves the report durably. Skips losses that are already in the report,
    /// because a repair that is repeated after an interruption finds the same losses again.
    pub fn record(&mut self, losses: impl IntoIterator<Item = Loss>) -> io::Result<()> {
        let earlier_count = self.report.losses.len();
        for loss in losses {
            let mut earlier_losses = self.report.losses.iter().take(earlier_count);
            if !earlier_losses.any(|other| *other == loss) {
                self.report.losses.push(loss);
            }
        }

        data_dir::write_atomically(&self.path, &serde_json::to_vec_pretty(&self.report)?)
    }

    pub fn add_note(&mut self, note: String) {
        self.report.notes.push(note);
    }

    pub fn loss_count(&self) -> usize {
        self.report.losses.len()
    }

    /// Calls `show` to display the report to the operator, and only then marks the repair as
    /// finished. The report file is renamed, and stays in the data directory.
    pub fn finish<T>(mut self, show: impl FnOnce(&RepairReport) -> T) -> io::Result<T> {
        self.record([])?;
        let final_path = data_dir::unused_lost_path(&self.path);
        self.add_note(format!("this report is kept as {}", final_path.display()));

        let show_result = show(&self.report);
        data_dir::rename_as_lost(&self.path)?;
        Ok(show_result)
    }
}

#[cfg(test)]
mod tests {
    use super::{Loss, PendingRepairReport, UNFINISHED_REPORT_FILE};

    const GOLDEN_REPORT_JSON: &str = r#"{"lost": [
        {"kind": "key", "bucket": "b", "part_of": null, "key": "k"},
        {"kind": "keys", "bucket": "ringfort.chunks.2", "part_of": "f", "partitions": [7], "missing": 3, "may_be_outdated": false},
        {"kind": "writes", "after": "2027-01-05T10:00:00Z", "before": null},
        {"kind": "control", "text": "entries 4 to 4"}
    ], "notes": ["a note"]}"#;

    #[test]
    fn interrupted_report_is_resumed_and_stays_unfinished_until_it_is_shown() {
        let data_dir = tempfile::tempdir().unwrap();
        std::fs::write(
            data_dir.path().join(UNFINISHED_REPORT_FILE),
            GOLDEN_REPORT_JSON,
        )
        .unwrap();
        let golden: serde_json::Value = serde_json::from_str(GOLDEN_REPORT_JSON).unwrap();

        let mut pending_report = PendingRepairReport::open(data_dir.path()).unwrap();
        pending_report
            .record([Loss::Control {
                text: "entries 4 to 4".to_owned(),
            }])
            .unwrap();
        let show_result = pending_report.finish(|report| {
            (
                serde_json::json!(report.losses),
                PendingRepairReport::is_unfinished(data_dir.path()),
            )
        });

        assert_eq!(show_result.unwrap(), (golden["lost"].clone(), true));
        assert!(!PendingRepairReport::is_unfinished(data_dir.path()));
    }
}
