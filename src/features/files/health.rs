//! The file service's metrics, its alarm, and its section of the support bundle.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde_json::json;

use super::{FileRef, Files};
use ringfort_base::codec;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::files::Version;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// The alarm is raised after this many consecutive failures of either the sweep (the periodic
/// cleanup of old uploads) or the garbage collection of chunks. The threshold is high enough to
/// tolerate the restart of another node.
const FAILURES_FOR_ALARM: u64 = 5;
/// The maximum number of damaged file versions that are tracked. Each costs a read in every sweep.
const DAMAGED_VERSIONS_MAX: usize = 64;

/// Counters since the process started, and the current problems.
#[derive(Default)]
pub(super) struct Health {
    pub(super) completed_uploads: AtomicU64,
    pub(super) aborted_uploads: AtomicU64,
    pub(super) read_bytes: AtomicU64,
    pub(super) deleted_chunks: AtomicU64,
    /// The number of partitions left in the current search for orphaned chunks (chunks that no file
    /// refers to).
    pub(super) unsearched_partitions: AtomicU64,
    /// Whether the next sweep must start a search for orphaned chunks.
    pub(super) needs_orphan_search: AtomicBool,
    consecutive_sweep_failures: AtomicU64,
    pub(super) consecutive_collection_failures: AtomicU64,
    /// The file versions that lack a chunk. The alarm names the first of them.
    damaged_versions: Mutex<Vec<(FileRef, Version)>>,
}

/// Describes the damage. The message identifies the file by its digest, because keys must not
/// appear in logs and support bundles.
fn damage_message(file: &FileRef, version: &Version) -> String {
    let digest_prefix = codec::hex(version.sha256.split_at(6).0);
    format!(
        "a part of a file in the bucket `{}` is lost; its SHA-256 begins with {digest_prefix}",
        file.bucket.name
    )
}

impl Health {
    /// Records a damaged version, which raises the alarm. Returns the error message for the client.
    pub(super) fn record_damage(&self, file: &FileRef, version: &Version) -> String {
        let mut damaged_versions = self.damaged_versions.lock();
        if damaged_versions.len() < DAMAGED_VERSIONS_MAX
            && damaged_versions
                .iter()
                .all(|(_, recorded_version)| recorded_version != version)
        {
            damaged_versions.push((file.clone(), version.clone()));
        }
        damage_message(file, version)
    }

    pub(super) fn record_sweep(&self, outcome: Result<(), NodeError>) {
        let Err(error) = outcome else {
            return self.consecutive_sweep_failures.store(0, Ordering::Relaxed);
        };
        tracing::warn!(%error, "the space of old uploads was not freed");
        ringfort_runtime::worker::record_error(&error);
        self.consecutive_sweep_failures
            .fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn clear_problems(&self) {
        self.record_sweep(Ok(()));
        self.damaged_versions.lock().clear();
    }
}

impl Files {
    /// Forgets each damaged version that has been replaced or deleted. The alarm ends when none is
    /// left.
    pub(super) async fn recheck_damage(&self) {
        let damaged_versions = self.health.damaged_versions.lock().clone();
        for (file, version) in damaged_versions {
            let is_bucket_removed = self
                .control
                .view()
                .bucket_info(file.bucket.rows_bucket_id)
                .is_none();
            if is_bucket_removed
                || self
                    .current_version(&file)
                    .await
                    .is_ok_and(|current| current.as_ref() != Some(&version))
            {
                self.health
                    .damaged_versions
                    .lock()
                    .retain(|(_, recorded_version)| *recorded_version != version);
            }
        }
    }
}

impl Subsystem for Files {
    fn gauges(&self) -> Vec<Gauge> {
        let transfers_gauge = |name, help, count: usize| Gauge {
            name,
            help,
            value: count as u64,
        };
        let gauge_from_atomic = |name, help, count: &AtomicU64| Gauge {
            name,
            help,
            value: count.load(Ordering::Relaxed),
        };
        vec![
            Gauge {
                name: "ringfort_file_chunk_bytes",
                help: "Bytes in this machine's files of chunks, including those not yet freed.",
                value: self.store.chunk_bytes(),
            },
            transfers_gauge(
                "ringfort_file_downloads_open",
                "Downloads of files in progress.",
                self.permits.active_downloads(),
            ),
            transfers_gauge(
                "ringfort_file_uploads_open",
                "Uploads of files in progress.",
                self.permits.active_uploads(),
            ),
            gauge_from_atomic(
                "ringfort_file_uploads_total",
                "Files that were stored through this machine.",
                &self.health.completed_uploads,
            ),
            gauge_from_atomic(
                "ringfort_file_uploads_broken_total",
                "Uploads that began and did not finish.",
                &self.health.aborted_uploads,
            ),
            gauge_from_atomic(
                "ringfort_file_read_bytes_total",
                "Bytes of files read for downloads and backups.",
                &self.health.read_bytes,
            ),
            gauge_from_atomic(
                "ringfort_file_chunks_deleted_total",
                "Deleted chunks of old or broken uploads.",
                &self.health.deleted_chunks,
            ),
            gauge_from_atomic(
                "ringfort_file_partitions_unsearched",
                "Partitions left in the search for orphaned chunks.",
                &self.health.unsearched_partitions,
            ),
        ]
    }

    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        let failure_counts = [
            &self.health.consecutive_sweep_failures,
            &self.health.consecutive_collection_failures,
        ];
        let first_damaged = self.health.damaged_versions.lock().first().cloned();
        let (cause, remedy) = if let Some((file, version)) = &first_damaged {
            (
                format!("A download found that {}.", damage_message(file, version)),
                "Restore its bucket from a backup under another name, and upload that file again from there or from its \
                 original. Otherwise delete it. Until then backups fail.",
            )
        } else if failure_counts
            .into_iter()
            .any(|count| count.load(Ordering::Relaxed) >= FAILURES_FOR_ALARM)
        {
            (
                "It cannot free the space of old uploads.".to_owned(),
                "Its log names the cause. It keeps trying.",
            )
        } else {
            return Vec::new();
        };

        let bucket = first_damaged.map(|(file, _)| ResourceKind::Bucket.named(&file.bucket.name));
        vec![
            Finding::new(Code::FileBucketFailing, this_machine, cause, remedy)
                .with_resources(bucket),
        ]
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("files", async move {
            json!({
                "downloads_open": self.permits.active_downloads(),
                "uploads": self.health.completed_uploads,
                "broken_uploads": self.health.aborted_uploads,
                "read_bytes": self.health.read_bytes,
                "deleted_chunks": self.health.deleted_chunks,
                "failed_sweeps": self.health.consecutive_sweep_failures,
                "failed_collections": self.health.consecutive_collection_failures,
                "chunk_bytes": self.store.chunk_bytes(),
            })
        }))
    }
}
