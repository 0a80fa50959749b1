//! Streams a backup of everything that users and devices have stored, from any node and without
//! interrupting service. Each key is read from a read quorum, so the backup contains every write
//! that was acknowledged before it began.
//!
//! If the cluster has an app or a queue, the backup reads from a snapshot. Apps and queues move
//! pending work between keys, and a scan of the live data would miss work that moves to an already
//! scanned key.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use ringfort_proto::control::chains::Destination;
use ringfort_proto::control::{Bucket, State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::chain::{LocalChains, NewChain};
use crate::claim::RunningAttempts;
use crate::coverage::Coverage;
use crate::format::{BackupHeader, BucketHeader, Record, SavedConfiguration, Writer};
use crate::pace::Throttle;
use crate::plan::PlannedBucket;
use crate::progress::{Job, JobStep, Jobs};
use crate::scheduler::ScheduleStatus;
use ringfort_base::release;
use ringfort_base::time::{self, WallTime};
use ringfort_features::documents::DocumentService;
use ringfort_features::files::Files;
use ringfort_features::fleets::manage;
use ringfort_features::sinks::{SinkService, saved};
use ringfort_features::tasks::TaskService;
use ringfort_features::tasks::saved::SavedTask;
use ringfort_kv::Keys;
use ringfort_kv::snapshot::Snapshot;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::documents::Documents;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::object::Stamp;
use ringfort_proto::register::refused_states_bucket;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::{BodyChunks, DataDisk};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, shared};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_transfer::export;
use ringfort_transfer::export::BackupLines;
use ringfort_transfer::export::retries::PageRetries;

pub mod app;
pub mod chain;
mod claim;
pub mod coverage;
pub mod default_dir;
mod digest;
mod directory;
pub mod encryption;
pub mod file_buckets;
mod files;
pub mod format;
mod health;
mod migrate;
mod pace;
mod plan;
pub mod progress;
pub mod restore;
mod room;
pub mod s3;
pub mod scheduler;
pub mod view;

/// Names the operation in error messages.
const ACTIVITY: &str = "writing a backup";

/// The maximum number of chunks that are buffered for a slow reader.
const BUFFERED_CHUNKS_MAX: usize = 2;

/// A backup in progress.
pub struct NewBackup {
    /// The file name for the backup.
    pub name: String,
    /// The content of the backup file, as a stream of chunks.
    pub chunks: BodyChunks,
    /// Set once the first value or file content is written. Until then, the backup has only
    /// definitions.
    has_values: Arc<OnceLock<()>>,
    /// While this handle exists, the backup is listed as running.
    _job: Arc<Job>,
    /// The estimated size of the values before compression.
    uncompressed_bytes: u64,
}

/// Makes backups, on request and on a schedule, and restores them.
pub struct Backups {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    kv: Keys,
    tasks: Arc<TaskService>,
    documents: Arc<DocumentService>,
    sinks: Arc<SinkService>,
    files: Arc<Files>,
    packages: Arc<dyn app::AppPackages>,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    permits: Arc<Permits>,
    configuration: Arc<Configuration>,
    directory_status: Mutex<ScheduleStatus>,
    s3_status: Mutex<ScheduleStatus>,
    /// Tracks whether the cluster has a recent automatic backup.
    coverage: Coverage,
    chains: LocalChains,
    restore_attempts: RunningAttempts,
    background_restore: Mutex<Option<restore::listed::BackgroundRestore>>,
    /// The progress of the backups and restores that run on this node.
    jobs: Jobs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupFile {
    pub name: String,
    pub bytes: u64,
    /// When the backup began.
    pub at: String,
}

fn backup_io_error(source: io::Error) -> NodeError {
    NodeError::Io {
        operation: ACTIVITY,
        source,
    }
}

fn refusal_error(reason: impl std::fmt::Display) -> NodeError {
    NodeError::Unprocessable(format!("{reason}; nothing was changed"))
}

impl Backups {
    pub fn new(
        runtime: &Runtime,
        kv: Keys,
        tasks: Arc<TaskService>,
        documents: Arc<DocumentService>,
        sinks: Arc<SinkService>,
        files: Arc<Files>,
        packages: Arc<dyn app::AppPackages>,
    ) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            tasks,
            documents,
            sinks,
            files,
            packages,
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            permits: runtime.permits.clone(),
            configuration: runtime.configuration.clone(),
            directory_status: Mutex::default(),
            s3_status: Mutex::default(),
            coverage: Coverage::new(),
            chains: LocalChains::default(),
            restore_attempts: RunningAttempts::default(),
            background_restore: Mutex::default(),
            jobs: Jobs::default(),
        }
    }

    /// Writes the start of a backup: the header, users and settings, fleets and the app's package.
    async fn write_preamble(&self, state: &State, started_at_ms: u64) -> Result<Writer, NodeError> {
        let has_archives = state
            .visible_buckets()
            .any(|(_, bucket)| state.archives_bucket_of(bucket.id).is_some());
        let header = BackupHeader {
            format: if has_archives {
                format::NEWEST_FORMAT
            } else {
                format::FORMAT_WITHOUT_ARCHIVES
            },
            release: release::own().to_owned(),
            cluster: self.cluster.identity.cluster.to_string(),
            node: self.cluster.identity.name.clone(),
            started_at: time::rfc3339(started_at_ms),
        };
        let mut writer = Writer::default();
        writer
            .write_record(&Record::Backup(header))
            .and_then(|()| writer.write_record(&Record::Access(configuration_to_save(state))))
            .map_err(backup_io_error)?;
        manage::backup_lines(state)
            .try_for_each(|fleet| writer.write_record(&Record::Fleet(fleet)))
            .map_err(backup_io_error)?;
        self.save_app(writer, state).await
    }

    /// Writes the app's package, if the cluster has an app.
    async fn save_app(&self, writer: Writer, state: &State) -> Result<Writer, NodeError> {
        let Some(app_version) = state.sections.app.active_version() else {
            return Ok(writer);
        };
        let package = self.packages.read(app_version.package).await?;
        worker::run_blocking_io(ACTIVITY, move || app::save(writer, &package)).await
    }

    /// Starts a backup. If the backup fails after this call has returned, its stream is aborted.
    /// The file then lacks its final checksum line, so readers reject it.
    pub async fn start_backup(&self, caller: &Caller) -> Result<NewBackup, NodeError> {
        let name = self.new_backup_name();
        self.start_backup_excluding(caller, name, BTreeSet::new(), None)
            .await
    }

    /// Starts an automatic backup. If incremental backups will build on it, also returns a new
    /// chain (a full backup and its increments). The caller must complete the chain once the backup
    /// is stored.
    async fn start_automatic_backup(
        &self,
        destination: Destination,
    ) -> Result<(NewBackup, Option<NewChain>), NodeError> {
        let name = self.new_backup_name();
        let chain = self.begin_chain(destination).await;
        let backup = self
            .start_backup_excluding(
                &Caller::local(),
                name,
                self.excluded_buckets(),
                chain.as_ref(),
            )
            .await?;
        Ok((backup, chain))
    }

    fn new_backup_name(&self) -> String {
        ringfort_proto::kv::backup::file_name(
            &self.cluster.identity.name,
            WallTime::now().as_millis(),
        )
    }

    /// The buckets whose values automatic backups omit.
    pub fn excluded_buckets(&self) -> BTreeSet<String> {
        let state = self.control.state();
        let mut names = self.configuration.current().backup_excluded_buckets.clone();

        // Never omit a bucket of app objects (stateful instances of the app's classes). An object
        // may generate keys from a counter in its state. Restored without that state, it would
        // restart the counter and overwrite its earlier values.
        //
        // Such a bucket has `Kind::Strong` and the index `ALARMS_INDEX`.
        let may_be_omitted = |bucket: &Bucket| {
            !state.schema(bucket.id).indexes.contains_key(ALARMS_INDEX)
                || bucket.definition.kind != Kind::Strong
        };
        names.retain(|name| state.buckets.get(name).is_some_and(may_be_omitted));
        names
    }

    /// The estimated size of an automatic backup before compression.
    fn estimated_backup_bytes(&self) -> u64 {
        let buckets = plan::select_buckets(
            &self.control.view(),
            &self.store,
            self.cluster.identity.node,
            &self.excluded_buckets(),
        );
        buckets.iter().map(|planned| planned.size.bytes).sum()
    }

    /// Starts a backup that omits the values of the buckets in `excluded_buckets`. Encrypts the
    /// backup if the setting `backup_key` is set.
    async fn start_backup_excluding(
        &self,
        caller: &Caller,
        name: String,
        excluded_buckets: BTreeSet<String>,
        chain: Option<&NewChain>,
    ) -> Result<NewBackup, NodeError> {
        let mut backup =
            Box::pin(self.spawn_backup_task(caller, name, excluded_buckets, chain)).await?;

        // Reload the settings, because an admin may have just set an encryption key on another
        // machine. Applying an empty change triggers the reload.
        self.configuration.change_machine_config(|_| {});
        let keys = &self.configuration.current().backup_keys;
        if !keys.is_empty() {
            backup.chunks =
                encryption::encrypt_stream(keys, backup.chunks).map_err(backup_io_error)?;
            backup.name += ringfort_proto::kv::backup::ENCRYPTED_SUFFIX;
        }
        Ok(backup)
    }

    /// Whether the cluster has no buckets and no tasks. Such a cluster may be waiting for a
    /// restore.
    fn is_cluster_empty(&self) -> bool {
        let state = self.control.state();
        state.visible_buckets().next().is_none() && state.tasks.by_name.is_empty()
    }

    /// Takes a snapshot if the cluster has an app or a queue. Other clusters need none.
    async fn take_snapshot_if_needed(
        &self,
        excluded_buckets: &BTreeSet<String>,
    ) -> Result<Option<Arc<Snapshot>>, NodeError> {
        // A standby may be in the middle of an increment.
        self.control.check_site_is_open()?;

        let state = self.control.state();
        let has_queue = state
            .visible_buckets()
            .any(|(_, bucket)| bucket.definition.kind == Kind::Queue);
        if !has_queue && state.sections.app.active_version().is_none() {
            return Ok(None);
        }

        let unread_buckets = plan::unread_buckets(&state, excluded_buckets.clone());
        self.kv.take_snapshot(&unread_buckets).await.map(Some)
    }

    /// Spawns the task that writes the backup, and returns its unencrypted output.
    async fn spawn_backup_task(
        &self,
        caller: &Caller,
        name: String,
        excluded_buckets: BTreeSet<String>,
        chain: Option<&NewChain>,
    ) -> Result<NewBackup, NodeError> {
        let permit = Arc::new(self.permits.acquire_long_job()?);

        // Fetch the latest control state (the Raft-replicated configuration), so that the backup
        // has the newest buckets and users. Then write the audit entry. Both steps need a majority
        // of the nodes. Without a majority, run the backup anyway.
        if self.control.raft.catch_up().await.is_ok() {
            self.audit_backup(caller, &excluded_buckets).await?;
        }

        let (started_at_ms, snapshot) = match chain {
            Some(chain) => (chain.base_time.at_ms, Some(Arc::clone(&chain.snapshot))),
            None => (
                self.cluster.earliest_time_ms(),
                Box::pin(self.take_snapshot_if_needed(&excluded_buckets)).await?,
            ),
        };
        let view = snapshot.as_ref().map_or_else(
            || self.control.view(),
            |snapshot| Arc::clone(&snapshot.view),
        );
        let state = Arc::clone(&view.state);
        if state.is_full_restore_unfinished() {
            let mut closed_buckets = state
                .unfinished_restores()
                .flat_map(|restore| restore.closed_buckets);
            closed_buckets.try_for_each(|name| view.check_not_restoring(&name))?;
        }
        let writer = self.write_preamble(&state, started_at_ms).await?;

        let local_node = self.cluster.identity.node;
        let mut buckets = plan::select_buckets(&view, &self.store, local_node, &excluded_buckets);
        if chain.is_some() {
            buckets
                .iter_mut()
                .for_each(|planned| planned.header = planned.header_with_id());
        }
        let job = self.jobs.start(
            name.clone(),
            JobStep::Saving,
            buckets.iter().map(PlannedBucket::weight).sum(),
        );
        let has_values = Arc::new(OnceLock::new());
        let uncompressed_bytes = buckets.iter().map(|planned| planned.size.bytes).sum();
        let (chunk_tx, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let backup = NewBackup {
            name,
            chunks,
            has_values: has_values.clone(),
            _job: job.clone(),
            uncompressed_bytes,
        };

        let kv = self.kv.clone();
        let documents = Arc::clone(&self.documents);
        let sinks = Arc::clone(&self.sinks);
        let throttle = Throttle::new(Arc::clone(&self.permits), Arc::clone(&self.store));
        let files = Arc::clone(&self.files);
        worker::spawn_producer("backup", chunk_tx.clone(), async move {
            let export_lines_of = |bucket: &Bucket| {
                export::backup_lines(
                    &kv,
                    snapshot.as_ref(),
                    bucket,
                    started_at_ms,
                    Arc::clone(&permit),
                )
            };
            let mut write_result =
                save_documents(writer, &documents, &state.sections.documents, &chunk_tx).await;
            for planned in &buckets {
                let Ok(writer) = write_result else { break };
                let output = BucketOutput {
                    chunk_tx: &chunk_tx,
                    throttle: &throttle,
                    has_values: &has_values,
                    job: &job,
                    row_weight: planned.average_row_weight(),
                };
                write_result = save_planned_bucket(
                    writer,
                    planned,
                    &state,
                    &files,
                    snapshot.as_ref(),
                    export_lines_of,
                    &output,
                )
                .await;
            }

            let scans = saved::undelivered_scans(&state, snapshot.as_ref());
            let last_chunk =
                match async { save_undelivered(write_result?, &sinks, scans, &chunk_tx).await }
                    .await
                {
                    Ok(writer) => writer.finish().map(Into::into),
                    // The client has disconnected.
                    Err(_) if chunk_tx.is_closed() => return,
                    Err(error) => {
                        tracing::error!(%error, "a backup broke off");
                        Err(io::Error::other(error))
                    }
                };
            let _receiver_dropped = chunk_tx.send(last_chunk).await;
        });
        Ok(backup)
    }

    async fn audit_backup(
        &self,
        caller: &Caller,
        excluded_buckets: &BTreeSet<String>,
    ) -> Result<(), NodeError> {
        let omissions: String = excluded_buckets
            .iter()
            .map(|name| format!(", without bucket `{name}`"))
            .collect();
        self.control
            .record_audit(
                caller,
                AuditAction::Inspect,
                format!("makes a backup{omissions}"),
            )
            .await?;
        Ok(())
    }
}

/// The output channel, throttle and progress tracker for saving one bucket.
struct BucketOutput<'o> {
    chunk_tx: &'o mpsc::Sender<io::Result<bytes::Bytes>>,
    throttle: &'o Throttle,
    job: &'o Job,
    /// The amount by which each saved row advances the job's progress.
    row_weight: u64,
    has_values: &'o OnceLock<()>,
}

impl BucketOutput<'_> {
    /// Runs `write_chunk` on a blocking thread, and sends the compressed output. If the node is
    /// busy, then pauses for as long as it took to read and write the chunk. `started_at` is when
    /// the caller began to read it.
    async fn write(
        &self,
        mut writer: Writer,
        started_at: Instant,
        write_chunk: impl FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    ) -> Result<Writer, NodeError> {
        let lines_before = writer.line_count();
        writer =
            worker::run_blocking_io(ACTIVITY, move || write_chunk(&mut writer).map(|()| writer))
                .await?;
        self.has_values.get_or_init(|| ());
        self.job
            .advance((writer.line_count() - lines_before) * self.row_weight);

        let chunk_duration = started_at.elapsed();
        send_compressed(&mut writer, self.chunk_tx).await?;
        self.throttle.pause_if_busy(chunk_duration).await;
        Ok(writer)
    }
}

/// Sends the compressed bytes that are ready. Fails if the receiver was dropped.
async fn send_compressed(
    writer: &mut Writer,
    chunk_tx: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<(), NodeError> {
    let compressed = writer.take_compressed();
    if !compressed.is_empty() && chunk_tx.send(Ok(compressed.into())).await.is_err() {
        return Err(NodeError::Unconfirmed);
    }
    Ok(())
}

/// Writes a bucket, or only its header if the bucket is excluded. Two kinds of bucket have an
/// internal companion bucket, which is written next. For a `register` bucket, the companion holds
/// the writes that were refused for an outdated fencing token. For a bucket of app objects, it
/// holds their archived idempotency keys.
async fn save_planned_bucket(
    mut writer: Writer,
    planned: &PlannedBucket,
    state: &State,
    files: &Arc<Files>,
    snapshot: Option<&Arc<Snapshot>>,
    export_lines_of: impl Fn(&Bucket) -> BackupLines,
    output: &BucketOutput<'_>,
) -> Result<Writer, NodeError> {
    let bucket = &planned.bucket;
    let BucketHeader {
        name, omits_values, ..
    } = &planned.header;
    let header = Record::Bucket(planned.header.clone());
    if *omits_values {
        writer.write_record(&header).map_err(backup_io_error)?;
        return Ok(writer);
    }

    let min_timestamp = Some(state.timestamp_floor(bucket.id).unwrap_or(Stamp(0)));
    writer = if bucket.definition.kind == Kind::File {
        Box::pin(file_buckets::save(
            writer,
            header,
            files,
            snapshot,
            (name, bucket.id),
            output,
        ))
        .await?
    } else {
        save_header_and_values(
            writer,
            header,
            export_lines_of(bucket),
            min_timestamp,
            output,
        )
        .await?
    };

    if let Some(refused_writes_bucket) = state.buckets.get(&refused_states_bucket(bucket.id)) {
        let header = Record::Refused {
            register: name.clone(),
        };
        writer = save_header_and_values(
            writer,
            header,
            export_lines_of(refused_writes_bucket),
            None,
            output,
        )
        .await?;
    }
    if let Some(archives_bucket) = state.archives_bucket_of(bucket.id) {
        writer = save_header_and_values(
            writer,
            Record::Archives {},
            export_lines_of(archives_bucket),
            None,
            output,
        )
        .await?;
    }
    Ok(writer)
}

/// Writes a bucket's header and values. `min_timestamp` is the bucket's lower bound for the
/// timestamps of new writes. If it is set, a [`Record::Versions`] line follows, which holds the
/// greater of `min_timestamp` and the values' highest timestamp.
async fn save_header_and_values(
    mut writer: Writer,
    header: Record,
    mut lines: BackupLines,
    min_timestamp: Option<Stamp>,
    output: &BucketOutput<'_>,
) -> Result<Writer, NodeError> {
    writer.write_record(&header).map_err(backup_io_error)?;
    loop {
        let started_at = time::mono();
        let (chunk, remaining_lines) = lines.next_chunk().await?;
        let Some(chunk) = chunk else {
            if let Some(Stamp(highest_timestamp)) =
                min_timestamp.and(min_timestamp.max(remaining_lines.highest_timestamp()))
            {
                writer
                    .write_record(&Record::Versions {
                        highest_ms: highest_timestamp >> 16,
                    })
                    .map_err(backup_io_error)?;
            }
            return Ok(writer);
        };
        lines = remaining_lines;
        writer = output
            .write(writer, started_at, move |writer| writer.write_lines(&chunk))
            .await?;
    }
}

/// Writes the bucket changes that sinks have not yet delivered to their consumers.
async fn save_undelivered(
    mut writer: Writer,
    sinks: &SinkService,
    scans: Vec<saved::UndeliveredScan>,
    chunk_tx: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<Writer, NodeError> {
    for mut scan in scans {
        while let Some(changes) = next_undelivered(sinks, &mut scan).await? {
            let write_changes = move || {
                changes
                    .into_iter()
                    .try_for_each(|change| writer.write_record(&Record::Undelivered(change)))
                    .map(|()| writer)
            };
            writer = worker::run_blocking_io(ACTIVITY, write_changes).await?;

            send_compressed(&mut writer, chunk_tx).await?;
        }
    }
    Ok(writer)
}

async fn next_undelivered(
    sinks: &SinkService,
    scan: &mut saved::UndeliveredScan,
) -> Result<Option<Vec<saved::SavedChange>>, NodeError> {
    let mut retries = PageRetries::default();
    loop {
        match sinks.next_undelivered(scan).await {
            Err(error) => retries.wait_or_give_up(error).await?,
            page => return page,
        }
    }
}

/// Writes every stored version of every document.
async fn save_documents(
    mut writer: Writer,
    service: &DocumentService,
    documents: &Documents,
    chunk_tx: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<Writer, NodeError> {
    for (name, document) in &documents.all {
        for version in &document.versions {
            writer
                .write_record(&Record::Version(
                    service
                        .to_backup_line(name, version, documents.sealed_until_ms)
                        .await?,
                ))
                .map_err(backup_io_error)?;
            send_compressed(&mut writer, chunk_tx).await?;
        }
    }
    Ok(writer)
}

/// Collects the users, tokens, settings, tasks, sources and sinks that a backup saves.
fn configuration_to_save(state: &State) -> SavedConfiguration {
    let tasks = state
        .tasks
        .by_name
        .iter()
        .filter(|(name, _)| !state.sections.sources.contains_key(*name));
    SavedConfiguration {
        users: (*state.users).clone(),
        user_groups: (*state.sections.user_groups).clone(),
        tokens: state.tokens.values().cloned().collect(),
        layout_commit: state.layout_commit,
        app_writable_buckets: state.sections.site_app_state.writable_buckets.clone(),
        sinks: saved::redacted_definitions(state),
        settings: shared::settings_for_backup(state),
        tasks: tasks
            .map(|(name, task)| {
                (
                    name.clone(),
                    SavedTask::from_task(task, state.sections.app.paused_jobs.contains(name)),
                )
            })
            .collect(),
        sources: state
            .sources()
            .map(|(name, source, task)| {
                let mut document = source.definition.to_document(&task.definition);
                document.from = ringfort_base::redact::without_secret_parameters(&document.from);
                (name.clone(), document)
            })
            .collect(),
    }
}
