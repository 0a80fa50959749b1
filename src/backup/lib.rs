//! Streams a backup of everything that users and devices have stored, from any node and without
//! interrupting service. Each key is read from a read quorum, so the backup contains every write
//! that was acknowledged before it began. A cluster with an app or a queue is read from a snapshot,
//! because pending work moves between keys and a plain scan could miss it.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use ringfort_proto::control::{Bucket, State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::claim::Attempts;
use crate::coverage::Coverage;
use crate::format::{BackupHeader, BucketHeader, Part, SavedConfiguration, Writer};
use crate::pace::Throttle;
use crate::plan::PlannedBucket;
use crate::progress::{Job, JobStep, Jobs};
use ringfort_base::release;
use ringfort_base::time::{self, SteadyTime, WallTime};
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
use ringfort_proto::register::refused_bucket;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::{DataDisk, Pieces};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, shared};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_transfer::export;
use ringfort_transfer::export::Lines;
use ringfort_transfer::export::retries::PageRetries;

pub mod app;
mod claim;
pub mod coverage;
mod default_dir;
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

/// A backup that is being made.
pub struct NewBackup {
    /// The file name for the backup.
    pub name: String,
    /// The content of the backup file, as a stream of chunks.
    pub pieces: Pieces,
    /// Set once a value is saved.
    has_values: Arc<OnceLock<()>>,
    /// Keeps the backup listed as running until it is stored.
    _job: Arc<Job>,
    /// The estimated size of the values before compression.
    raw_bytes: u64,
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
    /// When the current schedule took effect, as a [`SteadyTime`] in milliseconds.
    schedule_started_ms: AtomicU64,
    /// Why the last scheduled backup failed.
    last_failure: Mutex<Option<String>>,
    /// The last time at which this node had no backup overdue, as a [`SteadyTime`] in milliseconds.
    last_up_to_date_ms: AtomicU64,
    /// Tracks whether the cluster has a recent automatic backup.
    coverage: Coverage,
    restore_attempts: Attempts,
    background_restore: Mutex<Option<restore::listed::DetachedRestore>>,
    /// The progress of the backups and restores that run on this node.
    jobs: Jobs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupFile {
    pub name: String,
    pub bytes: u64,
    pub at: String,
}

fn backup_io_error(source: io::Error) -> NodeError {
    NodeError::Io {
        doing: ACTIVITY,
        source,
    }
}

fn refusal_error(reason: impl std::fmt::Display) -> NodeError {
    NodeError::Unsuitable(format!("{reason}; nothing was changed"))
}

impl Backups {
    pub fn new(
        runtime: &Runtime,
        keys: Keys,
        tasks: Arc<TaskService>,
        documents: Arc<DocumentService>,
        sinks: Arc<SinkService>,
        files: Arc<Files>,
        packages: Arc<dyn app::AppPackages>,
    ) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv: keys,
            tasks,
            documents,
            sinks,
            files,
            packages,
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            permits: runtime.permits.clone(),
            configuration: runtime.configuration.clone(),
            schedule_started_ms: AtomicU64::new(SteadyTime::now().as_millis()),
            last_failure: Mutex::default(),
            last_up_to_date_ms: AtomicU64::new(SteadyTime::now().as_millis()),
            coverage: Coverage::new(),
            restore_attempts: Attempts::default(),
            background_restore: Mutex::default(),
            jobs: Jobs::default(),
        }
    }

    /// Writes the start of a backup: the header, users and settings, fleets and the app's package.
    async fn begin_file(&self, state: &State, at_ms: u64) -> Result<Writer, NodeError> {
        let has_archives = state
            .visible_buckets()
            .any(|(_, bucket)| state.archives_of(bucket.id).is_some());
        let header = BackupHeader {
            format: if has_archives {
                format::FORMAT
            } else {
                format::FORMAT_WITHOUT_ARCHIVES
            },
            release: release::own().to_owned(),
            cluster: self.cluster.identity.cluster.to_string(),
            node: self.cluster.identity.name.clone(),
            at: time::rfc3339(at_ms),
        };
        let mut writer = Writer::default();
        writer
            .write_part(&Part::Backup(header))
            .and_then(|()| writer.write_part(&Part::Access(configuration_to_save(state))))
            .map_err(backup_io_error)?;
        manage::backup_lines(state)
            .try_for_each(|fleet| writer.write_part(&Part::Fleet(fleet)))
            .map_err(backup_io_error)?;

        let Some(current) = state.sections.app.current() else {
            return Ok(writer);
        };
        let package = self.packages.read(current.package).await?;
        worker::block_io(ACTIVITY, move || app::save(writer, &package)).await
    }

    /// Starts a backup. A later failure aborts the stream. The file then lacks its final checksum
    /// line, so readers reject it.
    pub async fn start_backup(&self, caller: &Caller) -> Result<NewBackup, NodeError> {
        self.start_backup_excluding(caller, BTreeSet::new()).await
    }

    async fn start_automatic_backup(&self) -> Result<NewBackup, NodeError> {
        self.start_backup_excluding(&Caller::local(), self.excluded_buckets())
            .await
    }

    /// The buckets whose values automatic backups omit.
    pub fn excluded_buckets(&self) -> BTreeSet<String> {
        let state = self.control.state();
        let mut names = self.configuration.current().backup_excluded_buckets.clone();

        // Never omit a bucket that holds the app's objects. Restored without their state, the
        // objects would restart their counters, and overwrite the values that they wrote earlier.
        let may_be_omitted = |bucket: &Bucket| {
            !state.schema(bucket.id).indexes.contains_key(ALARMS_INDEX)
                || bucket.definition.kind != Kind::Strong
        };
        names.retain(|name| state.buckets.get(name).is_some_and(may_be_omitted));
        names
    }

    /// The estimated size of an automatic backup before compression.
    fn estimated_backup_bytes(&self) -> u64 {
        let buckets = plan::buckets(
            &self.control.view(),
            &self.store,
            self.cluster.identity.node,
            &self.excluded_buckets(),
        );
        buckets.iter().map(|planned| planned.size.bytes).sum()
    }

    /// Starts a backup that omits the values of the buckets in `excluded_buckets`. Encrypts it if
    /// `backup_keys` is set.
    async fn start_backup_excluding(
        &self,
        caller: &Caller,
        excluded_buckets: BTreeSet<String>,
    ) -> Result<NewBackup, NodeError> {
        let mut backup = Box::pin(self.spawn_backup_task(caller, excluded_buckets)).await?;

        // Refresh the settings, because an encryption key may have been set on another machine a
        // moment ago.
        self.configuration.change_machine(|_| {});
        let keys = &self.configuration.current().backup_keys;
        if !keys.is_empty() {
            backup.pieces =
                encryption::encrypt_stream(keys, backup.pieces).map_err(backup_io_error)?;
            backup.name += ringfort_proto::kv::backup::ENCRYPTED_SUFFIX;
        }
        Ok(backup)
    }

    /// Whether the cluster has no buckets and no tasks, and so may be waiting for a restore.
    fn is_cluster_empty(&self) -> bool {
        let state = self.control.state();
        state.visible_buckets().next().is_none() && state.tasks.all.is_empty()
    }

    /// Takes a snapshot if the cluster has an app or a queue. Other clusters need none.
    async fn snapshot(&self) -> Result<Option<Arc<Snapshot>>, NodeError> {
        let state = self.control.state();
        let has_queue = state
            .visible_buckets()
            .any(|(_, bucket)| bucket.definition.kind == Kind::Queue);
        if !has_queue && state.sections.app.current().is_none() {
            return Ok(None);
        }

        self.kv.snapshot().await.map(Some)
    }

    /// Spawns the task that writes the backup, and returns its unencrypted output.
    async fn spawn_backup_task(
        &self,
        caller: &Caller,
        excluded_buckets: BTreeSet<String>,
    ) -> Result<NewBackup, NodeError> {
        let name = ringfort_proto::kv::backup::name_of(
            &self.cluster.identity.name,
            WallTime::now().as_millis(),
        );
        let permit = Arc::new(self.permits.acquire_long_job()?);

        // Fetch the latest control state, so that the backup has the newest buckets and users, and
        // write the audit entry. If no majority is reachable, skip both and run the backup anyway.
        if self.control.group.catch_up().await.is_ok() {
            self.audit_backup(caller, &excluded_buckets).await?;
        }

        let at_ms = self.cluster.time_ms();
        let snapshot = Box::pin(self.snapshot()).await?;
        let view = snapshot.as_ref().map_or_else(
            || self.control.view(),
            |snapshot| Arc::clone(&snapshot.view),
        );
        let state = Arc::clone(&view.state);
        if state.is_being_restored() {
            let mut closed = state
                .unfinished_restores()
                .flat_map(|restore| restore.closed);
            closed.try_for_each(|name| view.check_not_restoring(&name))?;
        }
        let writer = self.begin_file(&state, at_ms).await?;

        let buckets = plan::buckets(
            &view,
            &self.store,
            self.cluster.identity.node,
            &excluded_buckets,
        );
        let job = self.jobs.start(
            name.clone(),
            JobStep::Saving,
            buckets.iter().map(PlannedBucket::weight).sum(),
        );
        let has_values = Arc::new(OnceLock::new());
        let raw_bytes = buckets.iter().map(|planned| planned.size.bytes).sum();
        let (chunk_tx, pieces) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let backup = NewBackup {
            name,
            pieces,
            has_values: has_values.clone(),
            _job: job.clone(),
            raw_bytes,
        };

        let keys = self.kv.clone();
        let documents = Arc::clone(&self.documents);
        let sinks = Arc::clone(&self.sinks);
        let throttle = Throttle::new(Arc::clone(&self.permits), Arc::clone(&self.store));
        let files = Arc::clone(&self.files);
        worker::spawn_producer("backup", chunk_tx.clone(), async move {
            let rows_of = |bucket: &Bucket| {
                export::backup_lines(&keys, snapshot.as_ref(), bucket, at_ms, Arc::clone(&permit))
            };
            let mut write_result =
                save_documents(writer, &documents, &state.sections.documents, &chunk_tx).await;
            for planned in &buckets {
                let Ok(writer) = write_result else { break };
                let output = Output {
                    chunk_tx: &chunk_tx,
                    throttle: &throttle,
                    has_values: &has_values,
                    job: &job,
                    row_weight: planned.row_weight(),
                };
                write_result = save_planned_bucket(
                    writer,
                    planned,
                    &state,
                    &files,
                    snapshot.as_ref(),
                    rows_of,
                    &output,
                )
                .await;
            }

            let cursors = saved::undelivered_scans(&state, snapshot.as_ref());
            let last_chunk =
                match async { save_undelivered(write_result?, &sinks, cursors, &chunk_tx).await }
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
struct Output<'o> {
    chunk_tx: &'o mpsc::Sender<io::Result<bytes::Bytes>>,
    throttle: &'o Throttle,
    job: &'o Job,
    row_weight: u64,
    has_values: &'o OnceLock<()>,
}

impl Output<'_> {
    /// Runs `write_chunk` on a blocking thread, sends the compressed output, and pauses if the node
    /// is busy.
    async fn write(
        &self,
        mut writer: Writer,
        started_at: Instant,
        write_chunk: impl FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    ) -> Result<Writer, NodeError> {
        let lines_before = writer.line_count();
        writer =
            worker::block_io(ACTIVITY, move || write_chunk(&mut writer).map(|()| writer)).await?;
        self.has_values.get_or_init(|| ());
        self.job
            .advance((writer.line_count() - lines_before) * self.row_weight);

        let duration = started_at.elapsed();
        send_compressed(&mut writer, self.chunk_tx).await?;
        self.throttle.pause_if_busy(duration).await;
        Ok(writer)
    }
}

/// Sends the compressed bytes that are ready. Fails if the receiver was dropped.
async fn send_compressed(
    writer: &mut Writer,
    chunk_tx: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<(), NodeError> {
    let ready = writer.take_compressed();
    if !ready.is_empty() && chunk_tx.send(Ok(ready.into())).await.is_err() {
        return Err(NodeError::Unknown);
    }
    Ok(())
}

/// Writes a bucket, followed by its internal companion buckets, if any: a register's refused
/// states, or the archived idempotency keys of the app's objects. For an excluded bucket, writes
/// only the header.
async fn save_planned_bucket(
    mut writer: Writer,
    planned: &PlannedBucket,
    state: &State,
    files: &Arc<Files>,
    snapshot: Option<&Arc<Snapshot>>,
    rows_of: impl Fn(&Bucket) -> Lines,
    output: &Output<'_>,
) -> Result<Writer, NodeError> {
    let bucket = &planned.bucket;
    let BucketHeader { name, left_out, .. } = &planned.head;
    let head = Part::Bucket(planned.head.clone());
    if *left_out {
        writer.write_part(&head).map_err(backup_io_error)?;
        return Ok(writer);
    }

    let stamp_floor = Some(state.stamp_floor(bucket.id).unwrap_or(Stamp(0)));
    writer = if bucket.definition.kind == Kind::File {
        Box::pin(file_buckets::save(
            writer,
            head,
            files,
            snapshot,
            (name, bucket.id),
            output,
        ))
        .await?
    } else {
        save_bucket(writer, head, rows_of(bucket), stamp_floor, output).await?
    };

    if let Some(refused) = state.buckets.get(&refused_bucket(bucket.id)) {
        let head = Part::Refused {
            register: name.clone(),
        };
        writer = save_bucket(writer, head, rows_of(refused), None, output).await?;
    }
    if let Some(archives) = state.archives_of(bucket.id) {
        writer = save_bucket(writer, Part::Archives {}, rows_of(archives), None, output).await?;
    }
    Ok(writer)
}

/// Writes a bucket's header and values. If `stamp_floor` is given, also records the highest version
/// timestamp of the values, or `stamp_floor` if that is higher. `stamp_floor` is the lower bound
/// for the timestamps of the bucket's new versions.
async fn save_bucket(
    mut writer: Writer,
    head: Part,
    mut lines: Lines,
    stamp_floor: Option<Stamp>,
    output: &Output<'_>,
) -> Result<Writer, NodeError> {
    writer.write_part(&head).map_err(backup_io_error)?;
    loop {
        let started_at = time::mono();
        let (chunk, rest) = lines.next().await?;
        let Some(chunk) = chunk else {
            if let Some(Stamp(highest)) = stamp_floor.and(stamp_floor.max(rest.highest_stamp())) {
                writer
                    .write_part(&Part::Versions {
                        highest_ms: highest >> 16,
                    })
                    .map_err(backup_io_error)?;
            }
            return Ok(writer);
        };
        lines = rest;
        writer = output
            .write(writer, started_at, move |writer| writer.write_lines(&chunk))
            .await?;
    }
}

/// Writes the changes that sinks have not delivered yet.
async fn save_undelivered(
    mut writer: Writer,
    sinks: &SinkService,
    cursors: Vec<saved::UndeliveredScan>,
    chunk_tx: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<Writer, NodeError> {
    for mut cursor in cursors {
        while let Some(changes) = next_undelivered(sinks, &mut cursor).await? {
            let write = move || {
                changes
                    .into_iter()
                    .try_for_each(|change| writer.write_part(&Part::Undelivered(change)))
                    .map(|()| writer)
            };
            writer = worker::block_io(ACTIVITY, write).await?;

            send_compressed(&mut writer, chunk_tx).await?;
        }
    }
    Ok(writer)
}

async fn next_undelivered(
    sinks: &SinkService,
    cursor: &mut saved::UndeliveredScan,
) -> Result<Option<Vec<saved::SavedChange>>, NodeError> {
    let mut retries = PageRetries::default();
    loop {
        match sinks.next_undelivered(cursor).await {
            Err(error) => retries.wait_or_give_up(error).await?,
            page => return page,
        }
    }
}

async fn save_documents(
    mut writer: Writer,
    service: &DocumentService,
    documents: &Documents,
    chunk_tx: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<Writer, NodeError> {
    for (name, document) in &documents.all {
        for version in &document.versions {
            writer
                .write_part(&Part::Version(
                    service
                        .to_backup_line(name, version, documents.sealed_ms)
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
        .all
        .iter()
        .filter(|(name, _)| !state.sections.sources.contains_key(*name));
    SavedConfiguration {
        users: (*state.users).clone(),
        user_groups: (*state.sections.user_groups).clone(),
        tokens: state.tokens.values().cloned().collect(),
        layout_commit: state.layout_commit,
        app_outputs: state.sections.app_site.outputs.clone(),
        sinks: saved::documents(state),
        settings: shared::for_backup(state),
        tasks: tasks
            .map(|(name, task)| {
                (
                    name.clone(),
                    SavedTask::of(task, state.sections.app.paused.contains(name)),
                )
            })
            .collect(),
        sources: state
            .sources()
            .map(|(name, source, task)| {
                let mut document = source.definition.document(&task.definition);
                document.from = ringfort_base::redact::without_secret_parameters(&document.from);
                (name.clone(), document)
            })
            .collect(),
    }
}
