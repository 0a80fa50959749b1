//! Metrics, the alarm and the support bundle section of the file service.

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

/// This many consecutive failures of the sweeper or the chunk collector raise the alarm. The
/// restart of another node causes fewer failures than this.
const FAILED_SWEEPS_MAX: u64 = 5;
/// The most damaged file versions that are tracked. Each costs a read in every sweep (the periodic
/// cleanup).
const DAMAGED_VERSIONS_MAX: usize = 64;

/// Counters since the process started, and the current problems.
#[derive(Default)]
pub(super) struct Health {
    pub(super) completed_uploads: AtomicU64,
    pub(super) broken_uploads: AtomicU64,
    pub(super) read_bytes: AtomicU64,
    pub(super) deleted_chunks: AtomicU64,
    /// The number of partitions that the current search for orphaned chunks has yet to read.
    pub(super) unsearched_partitions: AtomicU64,
    /// Set when the next sweep must search for orphaned chunks, to which no file refers.
    pub(super) has_orphans: AtomicBool,
    failed_sweeps: AtomicU64,
    pub(super) failed_collections: AtomicU64,
    /// The file versions that lack a chunk. The alarm names the first of them.
    damaged: Mutex<Vec<(FileRef, Version)>>,
}

/// Describes the damage. The message identifies the file by its digest, because keys must not
/// appear in logs and support bundles.
fn damage_message(file: &FileRef, version: &Version) -> String {
    let digest = codec::hex(version.sha256.split_at(6).0);
    format!(
        "a part of a file in the bucket `{}` is lost; its SHA-256 begins with {digest}",
        file.bucket.name
    )
}

impl Health {
    /// Records a damaged version, which raises the alarm. Returns the error message for the client.
    pub(super) fn record_damage(&self, file: &FileRef, version: &Version) -> String {
        let mut damaged = self.damaged.lock();
        if damaged.len() < DAMAGED_VERSIONS_MAX
            && damaged.iter().all(|(_, recorded)| recorded != version)
        {
            damaged.push((file.clone(), version.clone()));
        }
        damage_message(file, version)
    }

    pub(super) fn record_sweep(&self, outcome: Result<(), NodeError>) {
        let Err(error) = outcome else {
            return self.failed_sweeps.store(0, Ordering::Relaxed);
        };
        tracing::warn!(%error, "the space of old uploads was not freed");
        ringfort_runtime::worker::record_error(&error);
        self.failed_sweeps.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn clear_problems(&self) {
        self.record_sweep(Ok(()));
        self.damaged.lock().clear();
    }
}

impl Files {
    /// Forgets each damaged version that has been replaced or deleted. The alarm ends when none is
    /// left.
    pub(super) async fn recheck_damage(&self) {
        let damaged = self.health.damaged.lock().clone();
        for (file, version) in damaged {
            let is_bucket_removed = self
                .control
                .view()
                .bucket(file.bucket.rows_bucket)
                .is_none();
            if is_bucket_removed
                || self
                    .current_version(&file)
                    .await
                    .is_ok_and(|current| current.as_ref() != Some(&version))
            {
                self.health
                    .damaged
                    .lock()
                    .retain(|(_, damaged)| *damaged != version);
            }
        }
    }
}

impl Subsystem for Files {
    fn gauges(&self) -> Vec<Gauge> {
        let open_gauge = |name, help, count: usize| Gauge {
            name,
            help,
            value: count as u64,
        };
        let total = |name, help, count: &AtomicU64| Gauge {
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
            open_gauge(
                "ringfort_file_downloads_open",
                "Downloads of files in progress.",
                self.permits.downloads_now(),
            ),
            open_gauge(
                "ringfort_file_uploads_open",
                "Uploads of files in progress.",
                self.permits.uploads_now(),
            ),
            total(
                "ringfort_file_uploads_total",
                "Files that were stored through this machine.",
                &self.health.completed_uploads,
            ),
            total(
                "ringfort_file_uploads_broken_total",
                "Uploads that began and did not finish.",
                &self.health.broken_uploads,
            ),
            total(
                "ringfort_file_read_bytes_total",
                "Bytes of files read for downloads and backups.",
                &self.health.read_bytes,
            ),
            total(
                "ringfort_file_chunks_deleted_total",
                "Deleted chunks of old or broken uploads.",
                &self.health.deleted_chunks,
            ),
            total(
                "ringfort_file_partitions_unsearched",
                "Partitions left in the search for orphaned chunks.",
                &self.health.unsearched_partitions,
            ),
        ]
    }

    fn own_findings(&self, me: Subject) -> Vec<Finding> {
        let failures = [&self.health.failed_sweeps, &self.health.failed_collections];
        let damaged = self.health.damaged.lock().first().cloned();
        let (cause, remedy) = if let Some((file, version)) = &damaged {
            (
                format!("A download found that {}.", damage_message(file, version)),
                "Restore its bucket from a backup under another name, and upload that file again from there or from its \
                 original. Otherwise delete it. Until then backups fail.",
            )
        } else if failures
            .into_iter()
            .any(|count| count.load(Ordering::Relaxed) >= FAILED_SWEEPS_MAX)
        {
            (
                "It cannot free the space of old uploads.".to_owned(),
                "Its log names the cause. It keeps trying.",
            )
        } else {
            return Vec::new();
        };

        let bucket = damaged.map(|(file, _)| ResourceKind::Bucket.named(&file.bucket.name));
        vec![Finding::new(Code::FileBucketFailing, me, cause, remedy).with_resources(bucket)]
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("files", async move {
            json!({
                "downloads_open": self.permits.downloads_now(),
                "uploads": self.health.completed_uploads,
                "broken_uploads": self.health.broken_uploads,
                "read_bytes": self.health.read_bytes,
                "deleted_chunks": self.health.deleted_chunks,
                "failed_sweeps": self.health.failed_sweeps,
                "failed_collections": self.health.failed_collections,
                "chunk_bytes": self.store.chunk_bytes(),
            })
        }))
    }
}
