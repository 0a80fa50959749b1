//! Restores a backup that the client names instead of uploading it. The node fetches the file
//! itself, for example from the backup directory of any machine in the cluster.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{Restore, RestoreOptions, RestoreReport};
use crate::progress::{Job, JobStep};
use crate::{Backups, refusal_error};
use ringfort_base::codec;
use ringfort_base::id::NodeId;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::kv::backup;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{QueryError, json_response};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::ImportProgress;

/// How often a progress event is sent while the backup is fetched and checked. Without these
/// events, a proxy could close the idle connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The size of a chunk that is fetched from a peer. A chunk arrives within [`CHUNK_TIMEOUT`] even
/// at 100 kbit/s.
const CHUNK_BYTES: u64 = 256 * 1024;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFERED_CHUNKS_MAX: usize = 16;

/// The state of the last restore that this node ran in the background, with no client waiting for
/// it.
#[derive(Clone)]
pub enum BackgroundRestore {
    Running,
    Ended(Result<RestoreReport, Arc<NodeError>>),
}

/// Why a chunk of a backup file could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChunkError {
    #[error(transparent)]
    Local(#[from] NodeError),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("its response is not base64")]
    NotBase64,
}

/// Awaits `prepare_restore`, which fetches and checks a backup, and then runs the restore. Stops if
/// the receiver of `progress_tx` is dropped.
pub(crate) async fn fetch_and_run(
    prepare_restore: impl Future<Output = Result<Restore, NodeError>>,
    progress_tx: mpsc::Sender<ImportProgress>,
) -> Result<RestoreReport, NodeError> {
    let restore = with_keep_alive(prepare_restore, &progress_tx).await?;
    Box::pin(restore.run(progress_tx)).await
}

/// Sends empty progress events while `work` runs. Stops if the receiver is dropped.
pub(super) async fn with_keep_alive<T>(
    work: impl Future<Output = Result<T, NodeError>>,
    progress_tx: &mpsc::Sender<ImportProgress>,
) -> Result<T, NodeError> {
    let keep_alive = async {
        while progress_tx
            .send(ImportProgress::Progress { done: 0, rows: 0 })
            .await
            .is_ok()
        {
            tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
        }
    };

    tokio::select! {
        result = Box::pin(work) => result,
        () = keep_alive => Err(NodeError::Unconfirmed),
    }
}

/// Runs a restore and discards its progress events.
pub async fn without_progress<F: Future>(
    restore: impl FnOnce(mpsc::Sender<ImportProgress>) -> F,
) -> F::Output {
    let (progress_tx, mut events) = mpsc::channel(1);
    let discard_events = async { while events.recv().await.is_some() {} };
    tokio::join!(restore(progress_tx), discard_events).0
}

impl Backups {
    /// Restores the backup `name` from this machine's backup directory, or else from another
    /// machine's. Stops if the receiver of `progress_tx` is dropped.
    pub async fn restore_from_backup_dir(
        self: &Arc<Self>,
        caller: &Caller,
        name: &str,
        options: RestoreOptions,
        progress_tx: mpsc::Sender<ImportProgress>,
    ) -> Result<RestoreReport, NodeError> {
        let prepare_restore = async {
            self.check_restorable(&options).await?;
            let job = self.start_restore_job(&options, 0);
            let file = match self.open_local_backup(name).await? {
                Some(file) => file,
                None => self.fetch_from_peer(name, &job).await?,
            };
            self.verify_and_lock(job, caller, options, file).await
        };
        fetch_and_run(prepare_restore, progress_tx).await
    }

    /// Starts a restore that continues after the client's request has ended.
    /// [`Self::background_restore`] returns its state. Fails if such a restore is already running.
    pub fn restore_in_background(
        self: &Arc<Self>,
        restore: impl Future<Output = Result<RestoreReport, NodeError>> + Send + 'static,
    ) -> Result<(), NodeError> {
        if matches!(
            self.background_restore
                .lock()
                .replace(BackgroundRestore::Running),
            Some(BackgroundRestore::Running)
        ) {
            return Err(refusal_error(
                "this machine is restoring another backup; wait for it to finish",
            ));
        }

        let restore_task = worker::spawn("restore", restore);
        let this = Arc::clone(self);
        worker::spawn("restore", async move {
            let outcome = restore_task.await.unwrap_or(Err(NodeError::Unconfirmed));
            *this.background_restore.lock() =
                Some(BackgroundRestore::Ended(outcome.map_err(Arc::new)));
        });
        Ok(())
    }

    pub fn background_restore(&self) -> Option<BackgroundRestore> {
        self.background_restore.lock().clone()
    }

    /// Responds to a peer's [`DiagnosisQuery::BackupChunk`] with one chunk of a backup, in base64.
    /// The chunk is empty at the end of the file.
    pub async fn handle_chunk_request(&self, name: &str, offset: u64) -> DiagnosisResponse {
        match self.read_local_chunk(name, offset).await {
            Ok(chunk) => json_response(&codec::base64(&chunk)),
            Err(error) => DiagnosisResponse::Refused(error.to_string()),
        }
    }

    async fn read_local_chunk(&self, name: &str, offset: u64) -> Result<Vec<u8>, NodeError> {
        let file = self.open_local_backup(name).await?;
        let mut file = file.ok_or_else(|| Reason::NotFound.because("no such backup"))?;
        worker::run_blocking_io("reading a backup", move || {
            let mut chunk = Vec::new();
            file.seek(SeekFrom::Start(offset))?;
            file.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
            Ok(chunk)
        })
        .await
    }

    /// Opens the backup `name` in this machine's configured or default backup directory. `None` if
    /// there is no such backup.
    pub(crate) async fn open_local_backup(&self, name: &str) -> Result<Option<File>, NodeError> {
        // Accept only the name of a full backup or of a file that belongs to an incremental backup.
        // This prevents path traversal and access to other files.
        let is_backup_name = (backup::parse_start_ms(name).is_some() && !name.contains('/'))
            || backup::chain_files::is_chain_file(name);
        let dirs = self.local_dirs().into_iter();
        let paths: Vec<_> = if is_backup_name {
            dirs.map(|dir| dir.join(name)).collect()
        } else {
            Vec::new()
        };

        let open = move || {
            let is_missing = |open_result: &io::Result<File>| {
                open_result
                    .as_ref()
                    .is_err_and(|it| it.kind() == io::ErrorKind::NotFound)
            };
            paths
                .iter()
                .map(File::open)
                .find(|open_result| !is_missing(open_result))
                .transpose()
        };
        worker::run_blocking_io("opening a backup", open).await
    }

    /// Finds the machine that has the backup, and copies the file to this node's disk.
    async fn fetch_from_peer(&self, name: &str, job: &Job) -> Result<File, NodeError> {
        let (machines, unresponsive_machines) = self.cluster_status().await;
        let machine_and_file = machines.iter().find_map(|machine| {
            Some((
                machine,
                machine.backups.iter().find(|file| file.name == name)?,
            ))
        });
        let Some((source_machine, file)) = machine_and_file else {
            let unresponsive_details: String = unresponsive_machines
                .iter()
                .map(|it| format!("; {}: {}", it.machine, it.why))
                .collect();
            let reason = format!(
                "no machine lists this backup{unresponsive_details}; give a name that `ringfort backups` shows"
            );
            return Err(Reason::NotFound.because(reason).into());
        };
        let node = self.control.find_node(&source_machine.machine)?;
        job.begin_step(JobStep::Receiving, file.bytes);

        let (chunk_tx, chunk_rx) = mpsc::channel::<io::Result<Bytes>>(BUFFERED_CHUNKS_MAX);
        let fetch_chunks = async move {
            let mut offset = 0;
            loop {
                let chunk = self.fetch_chunk(node, name, offset).await;
                let chunk = chunk.map_err(|reason| {
                    refusal_error(format!(
                        "{} cannot send it: {reason}",
                        source_machine.machine
                    ))
                })?;
                offset += chunk.len() as u64;
                job.advance(chunk.len() as u64);
                if chunk.is_empty() || chunk_tx.send(Ok(chunk.into())).await.is_err() {
                    return Ok(());
                }
            }
        };
        tokio::try_join!(biased; fetch_chunks, self.disk.spool_to_file(chunk_rx))
            .map(|((), file)| file)
    }

    /// Reads a chunk of a file in the backup directory of `node`, which may be this node. The chunk
    /// is empty at the end of the file.
    pub(crate) async fn fetch_chunk(
        &self,
        node: NodeId,
        name: &str,
        offset: u64,
    ) -> Result<Vec<u8>, ChunkError> {
        if node == self.cluster.identity.node {
            return Ok(self.read_local_chunk(name, offset).await?);
        }

        let query = DiagnosisQuery::BackupChunk {
            name: name.to_owned(),
            offset,
        };
        let json = self.cluster.query_peer(node, query, CHUNK_TIMEOUT).await?;
        let text = serde_json::from_slice::<String>(&json.0)?;
        codec::from_base64(&text).ok_or(ChunkError::NotBase64)
    }
}
