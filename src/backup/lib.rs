//! Streams a backup of everything that users and devices have stored, from any node and while that
//! node serves. Each key is read from a read quorum, so the backup contains every write that was
//! acknowledged before it began. A cluster with an app or a queue is read from a snapshot, because
//! pending work moves between keys and a plain scan could miss it.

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

/// The most chunks that are buffered for a slow reader.
const BUFFERED_CHUNKS_MAX: usize = 2;

/// A backup that is being made.
pub struct NewBackup {
    /// The name for its file.
    pub name: String,
    pub pieces: Pieces,
    /// Set once a value is saved.
    has_values: Arc<OnceLock<()>>,
    /// Keeps the backup listed as running until it is stored.
    _job: Arc<Job>,
    /// The estimated size of the values before compression.
    raw_bytes: u64,
}

/// Makes backups, on request and by a schedule, and restores them.
pub struct Backups {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    keys: Keys,
    tasks: Arc<TaskService>,
    documents: Arc<DocumentService>,
    sinks: Arc<SinkService>,
    files: Arc<Files>,
    packages: Arc<dyn app::AppPackages>,
    disk: Arc<DataDisk>,
    store: Arc<DiskStore>,
    permits: Arc<Permits>,
    configuration: Arc<Configuration>,
    /// When the current schedule began, by the steady clock.
    scheduled_ms: AtomicU64,
    /// Why the last scheduled backup failed.
    failed: Mutex<Option<String>>,
    /// When this node was last up to date with its backups, by the steady clock.
    good_ms: AtomicU64,
    coverage: Coverage,
    attempts: Attempts,
    detached: Mutex<Option<restore::listed::DetachedRestore>>,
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

fn refusal_error(what: impl std::fmt::Display) -> NodeError {
    NodeError::Unsuitable(format!("{what}; nothing was changed"))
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
            keys,
            tasks,
            documents,
            sinks,
            files,
            packages,
            disk: runtime.disk.clone(),
            store: runtime.store.clone(),
            permits: runtime.permits.clone(),
            configuration: runtime.configuration.clone(),
            scheduled_ms: AtomicU64::new(SteadyTime::now().as_millis()),
            failed: Mutex::default(),
            good_ms: AtomicU64::new(SteadyTime::now().as_millis()),
            coverage: Coverage::new(),
            attempts: Attempts::default(),
            detached: Mutex::default(),
            jobs: Jobs::default(),
        }
    }

    /// Writes the start of a backup: the header, users and settings, fleets and the app's package.
    async fn begin_file(&self, state: &State, at_ms: u64) -> Result<Writer, NodeError> {
        let has_archives = state
            .visible_buckets()
            .any(|(_, bucket)| state.archives_of(bucket.id).is_some());
        let head = BackupHeader {
            format: if has_archives {
                format::FORMAT
            } else {
                format::FORMAT_WITHOUT_ARCHIVES
            },
            release: release::own().to_owned(),
            cluster: self.cluster.who.cluster.to_string(),
            node: self.cluster.who.name.clone(),
            at: time::rfc3339(at_ms),
        };
        let mut writer = Writer::default();
        writer
            .write_part(&Part::Backup(head))
            .and_then(|()| writer.write_part(&Part::Access(configuration_to_save(state))))
            .map_err(backup_io_error)?;
        manage::saved(state)
            .try_for_each(|fleet| writer.write_part(&Part::Fleet(fleet)))
            .map_err(backup_io_error)?;

        let Some(current) = state.sections.app.current() else {
            return Ok(writer);
        };
        let package = self.packages.read(current.package).await?;
        worker::block_io(ACTIVITY, move || app::save(writer, &package)).await
    }

    /// Starts a backup. A later failure aborts the stream, and a file without its last line is
    /// invalid.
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
        let mut names = self.configuration.now().backup_without.clone();

        // The app's objects are never omitted. Without their state they would restart their
        // counters, and overwrite the values that they wrote earlier.
        let is_optional = |bucket: &Bucket| {
            !state.schema(bucket.id).indexes.contains_key(ALARMS_INDEX)
                || bucket.definition.kind != Kind::Strong
        };
        names.retain(|name| state.buckets.get(name).is_some_and(is_optional));
        names
    }

    /// The size of an automatic backup before compression, as an estimate.
    fn estimated_backup_bytes(&self) -> u64 {
        let buckets = plan::buckets(
            &self.control.view(),
            &self.store,
            self.cluster.who.node,
            &self.excluded_buckets(),
        );
        buckets.iter().map(|planned| planned.size.bytes).sum()
    }

    /// Starts a backup that omits the values of the buckets in `without`. Encrypts it if
    /// `backup_keys` is set.
    async fn start_backup_excluding(
        &self,
        caller: &Caller,
        without: BTreeSet<String>,
    ) -> Result<NewBackup, NodeError> {
        let mut backup = Box::pin(self.stream(caller, without)).await?;

        // Refresh the settings, because an encryption key may have been set on another machine a
        // moment ago.
        self.configuration.change_machine(|_| {});
        let keys = &self.configuration.now().backup_keys;
        if !keys.is_empty() {
            backup.pieces =
                encryption::encrypt_stream(keys, backup.pieces).map_err(backup_io_error)?;
            backup.name += ringfort_proto::kv::backup::ENCRYPTED;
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

        self.keys.snapshot().await.map(Some)
    }

    /// Spawns the task that writes the backup, and returns its unencrypted output.
    async fn stream(
        &self,
        caller: &Caller,
        without: BTreeSet<String>,
    ) -> Result<NewBackup, NodeError> {
        let name = ringfort_proto::kv::backup::name_of(
            &self.cluster.who.name,
            WallTime::now().as_millis(),
        );
        let permit = Arc::new(self.permits.long_job()?);

        // Catch up to include the latest buckets and users, and audit the caller. Without a
        // majority the backup still runs.
        if self.control.group.catch_up().await.is_ok() {
            self.audit_backup(caller, &without).await?;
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
            closed.try_for_each(|name| view.check_open(&name))?;
        }
        let writer = self.begin_file(&state, at_ms).await?;

        let buckets = plan::buckets(&view, &self.store, self.cluster.who.node, &without);
        let job = self.jobs.start(
            name.clone(),
            JobStep::Saving,
            buckets.iter().map(PlannedBucket::weight).sum(),
        );
        let has_values = Arc::new(OnceLock::new());
        let raw_bytes = buckets.iter().map(|planned| planned.size.bytes).sum();
        let (to, pieces) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let backup = NewBackup {
            name,
            pieces,
            has_values: has_values.clone(),
            _job: job.clone(),
            raw_bytes,
        };

        let keys = self.keys.clone();
        let documents = Arc::clone(&self.documents);
        let sinks = Arc::clone(&self.sinks);
        let pace = Throttle::new(Arc::clone(&self.permits), Arc::clone(&self.store));
        let files = Arc::clone(&self.files);
        worker::feed("backup", to.clone(), async move {
            let rows_of = |bucket: &Bucket| {
                export::backup_lines(&keys, snapshot.as_ref(), bucket, at_ms, Arc::clone(&permit))
            };
            let mut saved =
                save_documents(writer, &documents, &state.sections.documents, &to).await;
            for planned in &buckets {
                let Ok(writer) = saved else { break };
                let output = Output {
                    to: &to,
                    pace: &pace,
                    has_values: &has_values,
                    job: &job,
                    row_weight: planned.row_weight(),
                };
                saved = save_planned_bucket(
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

            let walks = saved::walks(&state, snapshot.as_ref());
            let last = match async { save_undelivered(saved?, &sinks, walks, &to).await }.await {
                Ok(writer) => writer.finish().map(Into::into),
                // The client has gone.
                Err(_) if to.is_closed() => return,
                Err(error) => {
                    tracing::error!(%error, "a backup broke off");
                    Err(io::Error::other(error))
                }
            };
            let _gone = to.send(last).await;
        });
        Ok(backup)
    }

    async fn audit_backup(
        &self,
        caller: &Caller,
        without: &BTreeSet<String>,
    ) -> Result<(), NodeError> {
        let omissions: String = without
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
    to: &'o mpsc::Sender<io::Result<bytes::Bytes>>,
    pace: &'o Throttle,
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
        began: Instant,
        write_chunk: impl FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    ) -> Result<Writer, NodeError> {
        let lines_before = writer.line_count();
        writer =
            worker::block_io(ACTIVITY, move || write_chunk(&mut writer).map(|()| writer)).await?;
        self.has_values.get_or_init(|| ());
        self.job
            .advance((writer.line_count() - lines_before) * self.row_weight);

        let took = began.elapsed();
        send_compressed(&mut writer, self.to).await?;
        self.pace.pause_if_busy(took).await;
        Ok(writer)
    }
}

/// Sends the compressed bytes that are ready. Fails if the reader has gone.
async fn send_compressed(
    writer: &mut Writer,
    to: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<(), NodeError> {
    let ready = writer.take_compressed();
    if !ready.is_empty() && to.send(Ok(ready.into())).await.is_err() {
        return Err(NodeError::Unknown);
    }
    Ok(())
}

/// Writes a bucket, followed by its refused rows and its archives if it has any. Of a bucket that
/// is left out, writes only the header.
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

/// Writes a bucket's header and values. If `stamp_floor` is given, also records the bucket's
/// highest stamp (version timestamp), or that floor if it is higher.
async fn save_bucket(
    mut writer: Writer,
    head: Part,
    mut lines: Lines,
    stamp_floor: Option<Stamp>,
    output: &Output<'_>,
) -> Result<Writer, NodeError> {
    writer.write_part(&head).map_err(backup_io_error)?;
    loop {
        let began = time::mono();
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
            .write(writer, began, move |writer| writer.write_lines(&chunk))
            .await?;
    }
}

/// Writes the changes that sinks have not delivered yet.
async fn save_undelivered(
    mut writer: Writer,
    sinks: &SinkService,
    walks: Vec<saved::Undelivered>,
    to: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<Writer, NodeError> {
    for mut walk in walks {
        while let Some(changes) = next_undelivered(sinks, &mut walk).await? {
            let write = move || {
                changes
                    .into_iter()
                    .try_for_each(|change| writer.write_part(&Part::Undelivered(change)))
                    .map(|()| writer)
            };
            writer = worker::block_io(ACTIVITY, write).await?;

            send_compressed(&mut writer, to).await?;
        }
    }
    Ok(writer)
}

async fn next_undelivered(
    sinks: &SinkService,
    walk: &mut saved::Undelivered,
) -> Result<Option<Vec<saved::SavedChange>>, NodeError> {
    let mut retries = PageRetries::default();
    loop {
        match sinks.undelivered(walk).await {
            Err(error) => retries.wait_or_give_up(error).await?,
            page => return page,
        }
    }
}

async fn save_documents(
    mut writer: Writer,
    service: &DocumentService,
    documents: &Documents,
    to: &mpsc::Sender<io::Result<bytes::Bytes>>,
) -> Result<Writer, NodeError> {
    for (name, document) in &documents.all {
        for version in &document.versions {
            writer
                .write_part(&Part::Version(
                    service.saved(name, version, documents.sealed_ms).await?,
                ))
                .map_err(backup_io_error)?;
            send_compressed(&mut writer, to).await?;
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
                document.from = ringfort_base::redact::secret_parameters(&document.from);
                (name.clone(), document)
            })
            .collect(),
    }
}
