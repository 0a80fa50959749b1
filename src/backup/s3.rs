//! Names, lists and restores backups in S3-compatible storage.
//!
//! A backup is named `FOLDER/ringfort-CLUSTER[.empty]-TIME.backup.gz[.age]`. A node cannot decrypt
//! backups, so the name holds everything that it needs to prune them.

pub(crate) mod chain;
mod client;
mod error;
mod objects;
mod retention;
pub mod trial;
mod upload;
mod writer;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use self::client::{Client, with_timeout};
use self::error::S3Error;
use self::objects::Object;
use self::writer::UploadAnnouncement;
use super::restore::listed::fetch_and_run;
use super::restore::{RestoreOptions, RestoreReport};
use super::room::SpaceBudget;
use super::{Backups, encryption, refusal_error};
use ringfort_base::time;
use ringfort_base::{sort, units};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::chains::Destination;
use ringfort_proto::kv::backup::{self, ENCRYPTED_SUFFIX, SavedBackup, Schedule};
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::s3::S3Folder;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;
use ringfort_transfer::import::ImportProgress;

/// How long a failed request of an upload or download is retried.
const TRANSFER_RETRY_PERIOD: Duration = Duration::from_secs(120);
/// The retry period for operations that are cheap to start over, such as listing.
const SHORT_RETRY_PERIOD: Duration = Duration::from_secs(2);
/// The timeout for listing the folder. It is short, because a page of the web console waits for the
/// result.
const LIST_TIMEOUT: Duration = Duration::from_secs(8);
/// How much of a backup is downloaded to check that the given key decrypts it. This covers the
/// header of an encrypted file.
const HEADER_BYTES: usize = 64 * 1024;
const BUFFERED_CHUNKS_MAX: usize = 16;
/// In a backup's name, this suffix means that the backup has no stored values. It holds only
/// definitions, such as those of buckets, users and tokens.
const EMPTY_SUFFIX: &str = ".empty";

pub struct S3Backups {
    backups: Arc<Backups>,
    /// What this node tells its peers about its uploads.
    announcement: Mutex<UploadAnnouncement>,
    upload_count: AtomicU64,
    /// The number of this node's failed uploads.
    failure_count: AtomicU64,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct S3Backup {
    pub name: String,
    pub bytes: u64,
    /// When the backup began.
    pub at: String,
    /// The id of the cluster that made the backup.
    pub cluster: String,
    pub of_this_cluster: bool,
    pub encrypted: bool,
    /// Whether an S3 delete marker hides the backup from other S3 clients. A hidden backup can
    /// still be restored.
    #[serde(default)]
    #[serde(rename = "hidden")]
    pub is_hidden: bool,
}

pub struct S3Listing {
    /// The backups of all clusters in the folder, the newest first.
    pub backups: Vec<S3Backup>,
    /// Notes that explain why old backups are not deleted, or why the list may be incomplete.
    pub notes: Vec<String>,
}

struct BackupName {
    cluster: String,
    summary: SavedBackup,
    is_encrypted: bool,
}

impl BackupName {
    fn parse(name: &str) -> Option<Self> {
        let started_at_ms = backup::parse_start_ms(name)?;
        let (cluster_with_suffix, _) = name.split_once('-')?.1.rsplit_once('-')?;
        let cluster = cluster_with_suffix
            .strip_suffix(EMPTY_SUFFIX)
            .unwrap_or(cluster_with_suffix);
        let summary = SavedBackup {
            started_at_ms,
            has_values: cluster == cluster_with_suffix,
        };
        Some(Self {
            cluster: cluster.to_owned(),
            summary,
            is_encrypted: name.ends_with(ENCRYPTED_SUFFIX),
        })
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster_with_suffix = format!(
            "{}{}",
            self.cluster,
            if self.summary.has_values {
                ""
            } else {
                EMPTY_SUFFIX
            }
        );
        write!(
            f,
            "{}{}",
            backup::file_name(&cluster_with_suffix, self.summary.started_at_ms),
            if self.is_encrypted {
                ENCRYPTED_SUFFIX
            } else {
                ""
            }
        )
    }
}

impl Backups {
    fn s3_client(&self, folder: S3Folder, retry_period: Duration) -> Client {
        Client {
            folder,
            cluster: Arc::clone(&self.cluster),
            configuration: Arc::clone(&self.configuration),
            retry_period,
        }
    }
}

/// Awaits `listing`, and fails if it takes longer than `LIST_TIMEOUT`.
pub(crate) async fn with_list_timeout<T>(
    listing: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    with_timeout(LIST_TIMEOUT, async { Ok(listing.await) }).await?
}

impl S3Backups {
    pub fn new(backups: Arc<Backups>) -> Self {
        Self {
            backups,
            announcement: Mutex::default(),
            upload_count: AtomicU64::default(),
            failure_count: AtomicU64::default(),
        }
    }

    fn client(&self, folder: S3Folder, retry_period: Duration) -> Client {
        self.backups.s3_client(folder, retry_period)
    }

    fn configured_schedule(&self) -> Option<Schedule<S3Folder>> {
        let settings = self.backups.configuration.current();
        settings.configured().s3_backups.clone()
    }

    fn folder(&self) -> Option<S3Folder> {
        self.configured_schedule().map(|schedule| schedule.dir)
    }

    /// Lists the folder. `None` if S3 is not set up.
    pub async fn list(&self) -> Result<Option<S3Listing>, NodeError> {
        let Some(schedule) = self.configured_schedule() else {
            return Ok(None);
        };
        let client = self.client(schedule.dir.clone(), SHORT_RETRY_PERIOD);
        let mut listing = with_timeout(LIST_TIMEOUT, client.list()).await?;
        sort::by_key(&mut listing.objects, |object| {
            Reverse(backup::parse_start_ms(&object.name))
        });
        let notes = Box::pin(self.listing_warnings(&client, &schedule, &mut listing)).await;

        let to_view = |Object {
                           name,
                           bytes,
                           is_hidden,
                           ..
                       }| {
            let BackupName {
                cluster,
                summary,
                is_encrypted,
            } = BackupName::parse(&name)?;
            let of_this_cluster = cluster == self.backups.cluster.identity.cluster.to_string();
            Some(S3Backup {
                name,
                bytes,
                at: time::rfc3339(summary.started_at_ms),
                cluster,
                of_this_cluster,
                encrypted: is_encrypted,
                is_hidden,
            })
        };
        Ok(Some(S3Listing {
            backups: listing.objects.into_iter().filter_map(to_view).collect(),
            notes,
        }))
    }

    /// Downloads a backup to this node's disk, and restores it. Stops if the receiver of
    /// `progress_tx` is dropped.
    pub async fn restore(
        &self,
        caller: &Caller,
        name: &str,
        options: RestoreOptions,
        progress_tx: mpsc::Sender<ImportProgress>,
    ) -> Result<RestoreReport, NodeError> {
        let prepare_restore = async {
            let folder = self
                .folder()
                .ok_or_else(|| refusal_error("`backup_s3_url` is not set"))?;
            let object = self
                .check_restore(
                    &self.client(folder.clone(), SHORT_RETRY_PERIOD),
                    name,
                    &options,
                )
                .await?;
            let job = self.backups.start_restore_job(&options, object.bytes);

            let mut download = self.client(folder, TRANSFER_RETRY_PERIOD).download(object);
            let (chunk_tx, chunk_rx) = mpsc::channel::<io::Result<Bytes>>(BUFFERED_CHUNKS_MAX);
            let download_chunks = async {
                while let Some(chunk) = download.next().await? {
                    job.advance(chunk.len() as u64);
                    if chunk_tx.send(Ok(chunk)).await.is_err() {
                        break;
                    }
                }
                drop(chunk_tx);
                Ok(())
            };
            let receive_backup = Box::pin(self.backups.begin_restore_with_job(
                Arc::clone(&job),
                caller,
                options,
                chunk_rx,
            ));
            tokio::try_join!(biased; download_chunks, receive_backup).map(|((), restore)| restore)
        };
        fetch_and_run(prepare_restore, progress_tx).await
    }

    /// Finds the backup's S3 object, and checks the options, the decryption key and the disk space
    /// before the download starts.
    async fn check_restore(
        &self,
        client: &Client,
        name: &str,
        options: &RestoreOptions,
    ) -> Result<Object, NodeError> {
        let Backups { disk, store, .. } = &*self.backups;
        self.backups.check_restorable(options).await?;

        let object = client.list().await?.find(name).cloned();
        let object = object.ok_or_else(|| {
            Reason::NotFound
                .because("S3 has no such backup; give a name that `ringfort backups` lists, without the folder")
        })?;

        let header = read_first_bytes(client, object.clone()).await?;
        let key_file_text = options.key_file_text.clone();
        let budget = SpaceBudget::new(disk.dir(), disk, store);
        let available_bytes = worker::run_blocking("checking a backup", move || {
            encryption::decrypting_reader(
                &*header,
                key_file_text.as_ref().map(|text| text.reveal().as_bytes()),
            )
            .map_err(refusal_error)?;
            budget.available_bytes().map_err(refusal_error)
        })
        .await?;

        if available_bytes < object.bytes {
            let [needed, available] = [object.bytes, available_bytes].map(units::size);
            return Err(refusal_error(format!(
                "the download needs {needed} on this machine's disk, which can spare {available}"
            )));
        }
        Ok(object)
    }

    /// Describes the problem if the scheduled upload has failed or is overdue.
    pub fn upload_failure(&self) -> Option<String> {
        let settings = self.backups.configuration.current();
        let schedule = settings.s3_backups.as_ref()?;
        self.backups.schedule_failure(Destination::S3, schedule)
    }
}

async fn read_first_bytes(client: &Client, object: Object) -> Result<Vec<u8>, S3Error> {
    let mut download = client.download(object);
    let mut bytes = Vec::new();
    while bytes.len() < HEADER_BYTES
        && let Some(chunk) = download.next().await?
    {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

impl Subsystem for S3Backups {
    fn gauges(&self) -> Vec<Gauge> {
        let counter = |name, help, count: &AtomicU64| Gauge {
            name,
            help,
            value: count.load(Ordering::Relaxed),
        };
        vec![
            counter(
                "ringfort_s3_backups_total",
                "Backups that this machine has uploaded.",
                &self.upload_count,
            ),
            counter(
                "ringfort_s3_backup_failures_total",
                "Failed backup uploads of this machine.",
                &self.failure_count,
            ),
            Gauge {
                name: "ringfort_s3_backup_timestamp_seconds",
                help: "When the cluster's newest backup in S3 began; 0 if this machine knows of none.",
                value: self.announcement().newest_backup_ms / 1000,
            },
        ]
    }

    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        let remedy = "`ringfort config test s3` checks every machine. Fix the cause; the cluster tries again by itself.";
        let to_finding = |reason| {
            Finding::new(
                Code::BackupFailed,
                this_node,
                format!("It could not upload a backup: {reason}."),
                remedy,
            )
        };
        Vec::from_iter(self.upload_failure().map(to_finding))
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let newest_ms = Some(self.announcement().newest_backup_ms).filter(|ms| *ms > 0);
        let document = serde_json::json!({
            "uploads": self.upload_count,
            "failed": self.failure_count,
            "newest": newest_ms.map(time::rfc3339),
        });
        Some(BundlePart::new("s3", async { document }))
    }
}
