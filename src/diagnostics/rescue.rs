//! The state of the rescue console, which shows operators why the server fails and what to do. The
//! server normally runs in a worker process. If the worker fails at every start, its parent
//! process, the [`crate::supervisor`], runs the rescue console in its place.
//!
//! The console does not open the store for writing, connect to peers, or join the Raft group. It
//! writes only its log lines to the data directory, unless an operator rolls back the release.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use ringfort_config::age_key::AgeKey;
use tokio::sync::{Notify, Semaphore};

use crate::bundle::Bundle;
use crate::crashes::view::{CrashQuery, CrashesView};
use crate::log_search::{LogPage, LogQuery};
use crate::logs::Logs;
use ringfort_base::exit::Exit;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_observe::crash::{CrashId, Report};
use ringfort_observe::rescue::RescueHandover;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::crashes::CrashReportDir;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::{data_dir, identity};

mod bundle;
pub mod examine;
pub mod people;
pub mod summary;

use examine::{ExaminationView, Examiner};
use people::SignIns;
use summary::{LOCK_CHECK_NAME, Overview, StoppedNodeDir};

/// How long a disk operation may take before the disk is reported as unresponsive.
const RESCUE_DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on concurrent disk operations. On a hung disk, each of them blocks a thread.
const DISK_OPERATIONS_MAX: usize = 8;
/// How often the console checks a full disk for free space.
const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A process runs as the rescue console if this environment variable is set. Its value is the
/// [`RescueHandover`], the supervisor's record of the worker's failures.
pub const RESCUE_ENV_VAR: &str = "RINGFORT_RESCUE";

/// The exit status with which the console asks the supervisor to start the worker again.
pub const EXIT_RETRY: Exit = Exit::TryAgain;

#[derive(Debug, Clone)]
pub struct RescueOptions {
    pub data_dir: PathBuf,
    /// Additional host names under which the node is reached.
    pub host_names: Vec<String>,
    /// The node's name, which is used only if the data directory has no readable identity.
    pub name: String,
    /// The disk space that must stay free.
    pub reserve_bytes: u64,
    pub handover: RescueHandover,
    /// Support bundles are encrypted to this key.
    pub age_key: Option<AgeKey>,
}

/// The state of a rescue console. Clones are cheap and share that state.
#[derive(Clone)]
pub struct Rescue(Arc<Inner>);

struct Inner {
    node_dir: StoppedNodeDir,
    handover: RescueHandover,
    host_names: Vec<String>,
    name: String,
    node: Option<NodeId>,
    cluster: ClusterId,
    sign_ins: SignIns,
    examiner: Mutex<Examiner>,
    disk_permits: Arc<Semaphore>,
    /// Notified when an operator requests a restart of the worker.
    restart_requested: Notify,
    age_key: Option<AgeKey>,
    /// The latest support bundle, held for download.
    bundle: Mutex<Option<Arc<Bundle>>>,
}

impl Rescue {
    /// Creates the console's state, even if the node's identity is unreadable. Fails only if the
    /// kernel has no entropy yet.
    pub fn open(options: RescueOptions) -> Result<Self, NodeError> {
        let RescueOptions {
            data_dir,
            host_names,
            name,
            reserve_bytes,
            handover,
            age_key,
        } = options;
        let identity = identity::read(&data_dir.join("identity"))
            .inspect_err(|error| tracing::error!(%error, "who is this?"));
        let identity = identity.ok().flatten();

        Ok(Self(Arc::new(Inner {
            handover,
            host_names,
            name: identity
                .as_ref()
                .map_or(name, |identity| identity.name.clone()),
            node: identity.as_ref().map(|identity| identity.node),
            cluster: identity
                .as_ref()
                .map_or(ClusterId(0), |identity| identity.cluster),
            sign_ins: SignIns::new(data_dir.join("identity"))?,
            node_dir: StoppedNodeDir {
                data_dir,
                reserve_bytes,
            },
            examiner: Mutex::default(),
            disk_permits: Arc::new(Semaphore::new(DISK_OPERATIONS_MAX)),
            restart_requested: Notify::new(),
            age_key,
            bundle: Mutex::default(),
        })))
    }

    /// Starts writing the log to the node's log directory. If that fails, lines are written to
    /// standard error only.
    pub fn start_log_file(&self, logs: &Logs) {
        let dir = self.0.node_dir.log_dir();
        let node = self.0.node.unwrap_or(NodeId(0));

        // Log to disk only if the directory exists, so that `start_writing` does not create it.
        if dir.is_dir()
            && let Err(error) = logs.start_writing(&dir, node)
        {
            tracing::error!(%error, "the log cannot be kept on disk; it goes to standard error only");
        }
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn node(&self) -> Option<NodeId> {
        self.0.node
    }

    /// Returns the cluster's id, or 0 if the identity is unreadable.
    pub fn cluster(&self) -> ClusterId {
        self.0.cluster
    }

    /// Whether `name` is the node's own name or one of its configured host names.
    pub fn has_host_name(&self, name: &str) -> bool {
        self.0
            .host_names
            .iter()
            .chain([&self.0.name])
            .any(|candidate| candidate.eq_ignore_ascii_case(name))
    }

    pub fn handover(&self) -> &RescueHandover {
        &self.0.handover
    }

    /// Describes the node's failure and what to do about it. Fails if the disk does not respond.
    pub async fn overview(&self) -> Result<Overview, NodeError> {
        let handover = self.0.handover.clone();
        let is_examining = self.examination().is_some_and(|view| view.running);
        let mut overview = self
            .run_on_disk("looking at the node", move |node_dir| {
                Ok(node_dir.overview(Some(&handover)))
            })
            .await?;

        // Hide the warning about a locked data directory while this console's own examination holds
        // the lock.
        overview
            .checks
            .retain(|check| !is_examining || check.name != LOCK_CHECK_NAME);
        Ok(overview)
    }

    /// Returns the matching crash reports on this machine, newest first.
    pub async fn crashes(&self, query: CrashQuery) -> Result<CrashesView, NodeError> {
        self.run_on_disk("listing crash reports", move |node_dir| {
            node_dir.crashes(&query)
        })
        .await
    }

    pub async fn crash_report(&self, id: &str) -> Result<Report, NodeError> {
        let not_found_error = || NodeError::not_found("crash report", id);
        let id = CrashId::parse(id).ok_or_else(not_found_error)?;

        let report = self.run_on_disk("reading a crash report", move |node_dir| {
            let result = CrashReportDir::in_data_dir(&node_dir.data_dir).read(&id);
            result.map_err(NodeError::io("reading a crash report"))
        });
        report.await?.ok_or_else(not_found_error)
    }

    /// Returns a page of this node's log. Fails if the log is unreadable or the search is invalid.
    pub async fn log_page(&self, query: LogQuery) -> Result<LogPage, NodeError> {
        let name = self.0.name.clone();
        self.run_on_disk("looking through the log", move |node_dir| {
            node_dir.log_page(&query, &name)
        })
        .await
    }

    /// Starts an examination (a read-only integrity check) of all stored data, unless one is
    /// already running.
    pub fn start_examination(&self) {
        self.examiner().start(&self.0.node_dir.data_dir);
    }

    /// Returns the progress of the latest examination, or `None` if none was started.
    pub fn examination(&self) -> Option<ExaminationView> {
        self.examiner().view()
    }

    /// Requests that this process exits, so that the supervisor starts a worker again. Fails with
    /// [`NodeError::Unprocessable`] if another process has locked the data directory, because the
    /// worker could not open it.
    pub async fn restart_worker(&self) -> Result<(), NodeError> {
        let was_examining = self.examiner().stop();
        let lock_check = self.run_on_disk("looking who has the directory", move |node_dir| {
            Ok(!was_examining
                && matches!(
                    data_dir::lock(&node_dir.data_dir),
                    Err(DataDirError::InUse { .. })
                ))
        });

        // If the lock cannot be checked, restart the worker anyway.
        if lock_check.await.unwrap_or(false) {
            let reason = "another process has the data directory, such as `ringfort doctor`; nothing was changed; try again \
                          when it is done";
            return Err(NodeError::Unprocessable(reason.to_owned()));
        }

        tracing::warn!("a worker is tried again because an operator asks for it");
        self.0.restart_requested.notify_one();
        Ok(())
    }

    /// Selects the previous release and requests that this process exits, so that the previous
    /// release starts. Fails with [`NodeError::Unprocessable`] if a rollback is no longer possible.
    pub async fn roll_back_release(&self) -> Result<(), NodeError> {
        let previous_release = self
            .run_on_disk("choosing the previous release", |node_dir| {
                node_dir.roll_back_release()
            })
            .await?;
        tracing::warn!(
            previous = previous_release,
            "the previous release starts because an operator asks for it"
        );

        self.examiner().stop();
        self.0.restart_requested.notify_one();
        Ok(())
    }

    /// Waits for a reason to restart the worker: an operator requests it, or a full disk has free
    /// space again.
    pub async fn wait_for_retry(&self) {
        tokio::select! {
            () = self.0.restart_requested.notified() => {}
            () = self.wait_for_free_space() => tracing::warn!("there is room on the disk again: a worker is tried"),
        }
    }

    /// Waits until a full disk has enough free space again. Waits forever if the first check fails
    /// or finds that the disk is not full.
    async fn wait_for_free_space(&self) {
        let target_result = self
            .run_on_disk("looking for room", |node_dir| {
                Ok(node_dir.free_bytes_target())
            })
            .await;
        let Ok(Some(target_bytes)) = target_result else {
            return std::future::pending().await;
        };

        let mut interval = tokio::time::interval(FREE_SPACE_POLL_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let has_space = self
                .run_on_disk("looking for room", move |node_dir| {
                    Ok(node_dir.has_free_bytes(target_bytes))
                })
                .await
                .unwrap_or(false);
            if has_space {
                return;
            }
        }
    }

    /// Stops a running examination.
    pub fn close(&self) {
        self.examiner().stop();
    }

    fn examiner(&self) -> MutexGuard<'_, Examiner> {
        self.0.examiner.lock()
    }

    /// Runs a disk operation on a blocking thread. It has a timeout, because a hung disk may be the
    /// reason why the worker fails.
    async fn run_on_disk<T: Send + 'static>(
        &self,
        operation_name: &'static str,
        work: impl FnOnce(&StoppedNodeDir) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let permit = Arc::clone(&self.0.disk_permits)
            .try_acquire_owned()
            .map_err(|_full| NodeError::Busy)?;
        let node_dir = self.0.node_dir.clone();
        let work = worker::run_blocking(operation_name, move || {
            // The thread holds the permit, so an operation that has timed out still counts towards
            // `DISK_OPERATIONS_MAX`.
            let _permit = permit;
            work(&node_dir)
        });

        let on_timeout = |_elapsed| {
            let text = format!(
                "the disk did not answer within {} s",
                RESCUE_DISK_TIMEOUT.as_secs()
            );
            Err(NodeError::Io {
                operation: operation_name,
                source: std::io::Error::new(std::io::ErrorKind::TimedOut, text),
            })
        };
        tokio::time::timeout(RESCUE_DISK_TIMEOUT, work)
            .await
            .unwrap_or_else(on_timeout)
    }
}
