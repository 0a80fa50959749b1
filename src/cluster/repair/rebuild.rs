//! Restarts this node if some of its files were deleted while it is running. The next start detects
//! what is lost, and copies it back from the other owners (a refill). Until the restart, the
//! process may still serve from the files that it has open. So it restarts only when the cluster
//! can do without this node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::restart::{ConfigCheckError, Restarts};
use ringfort_base::time;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::Unanswered;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// The interval between two checks of the conditions for a restart.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time that an operator has to put back a file that was only renamed.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The timeout of a request to the peers. It is short, because a peer responds from memory.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The wait after a failed restart. It is long, because each attempt adds an entry to the audit
/// log.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// Why this node does not restart now.
#[derive(Debug, thiserror::Error)]
enum RebuildError {
    #[error("the cluster cannot do without this machine")]
    StillNeeded,
    #[error("another machine is down, or has lost files too")]
    PeerUnhealthy,
    #[error(transparent)]
    Configuration(#[from] ConfigCheckError),
    #[error("{machine} cannot check its disk: {why}")]
    Unanswered { machine: String, why: String },
    #[error("the other machines have not yet found their disks intact")]
    DisksUnverified,
    #[error(transparent)]
    Restart(NodeError),
}

pub struct MissingFilesRecovery {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    restarts: Arc<Restarts>,
}

impl MissingFilesRecovery {
    pub fn new(runtime: &Runtime, restarts: Arc<Restarts>) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            restarts,
        }
    }

    /// Restarts this node if all conditions hold, and otherwise returns the reason. One condition
    /// is that the peers have checked their disks. Those checks count only if they began after
    /// `possible_since`, the time since which all other conditions have held.
    async fn try_restart(&self, possible_since: &mut Option<Instant>) -> Result<(), RebuildError> {
        let since = possible_since.take().unwrap_or_else(time::mono);
        self.check_cluster_can_spare_node()?;
        self.restarts.check_configuration().await?;

        *possible_since = Some(since);
        self.check_peer_disks(since).await?;

        if let Err(error) = self
            .restarts
            .restart_self("recover its missing files", async { Ok(()) })
            .await
        {
            tracing::warn!(%error, "the restart for a recovery failed");
            tokio::time::sleep(RETRY_AFTER).await;
            return Err(RebuildError::Restart(error));
        }
        Ok(())
    }

    /// Requires that all peers have checked their disks since the time `since`. A peer may have
    /// damage that its daily disk check (scrub) has not found yet, and the refill depends on
    /// reading all of that peer's data.
    async fn check_peer_disks(&self, since: Instant) -> Result<(), RebuildError> {
        let request = DiagnosisQuery::TablesIntact {
            max_age_ms: time::millis(since.elapsed()),
        };
        let (are_intact, unanswered) = self
            .cluster
            .ask_all(request, PEER_REQUEST_TIMEOUT, async { true })
            .await;

        if let Some(Unanswered { machine, why }) = unanswered.into_iter().next() {
            return Err(RebuildError::Unanswered { machine, why });
        }
        if are_intact.contains(&false) {
            return Err(RebuildError::DisksUnverified);
        }
        Ok(())
    }

    fn check_cluster_can_spare_node(&self) -> Result<(), RebuildError> {
        if !self.restarts.can_spare_this_node() {
            return Err(RebuildError::StillNeeded);
        }

        // A refill would wait for an owner that is down or has lost files, and this node would
        // serve nothing meanwhile.
        let state = self.control.state();
        let serving = self.cluster.serving_nodes();
        let is_healthy =
            |node| serving.contains(&node) && !self.cluster.has_alarm(node, Code::FilesGone);
        if !state
            .layout
            .candidates
            .keys()
            .all(|node| *node == self.cluster.identity.node || is_healthy(*node))
        {
            return Err(RebuildError::PeerUnhealthy);
        }
        Ok(())
    }
}

#[derive(Default)]
pub struct MissingFilesState {
    missing_since: Option<Instant>,
    restart_possible_since: Option<Instant>,
    /// Why the node could not restart, as last logged.
    logged_reason: Option<String>,
}

impl Worker<MissingFilesState> for MissingFilesRecovery {
    const NAME: &str = "missing files";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut MissingFilesState) -> Wake {
        // Restart only for a missing file, not for a missing directory. A missing directory is more
        // likely hidden by a mount, and a restart would then create a new, empty node in its place.
        let health = self.disk.health();
        if health.missing_file.is_none() || health.missing_directory.is_some() {
            *state = MissingFilesState::default();
            return Wake::Tick(CHECK_INTERVAL);
        }
        if state.missing_since.get_or_insert_with(time::mono).elapsed() < GRACE_PERIOD {
            return Wake::Tick(CHECK_INTERVAL);
        }

        let Err(error) = self.try_restart(&mut state.restart_possible_since).await else {
            return Wake::Never;
        };
        let reason = error.to_string();
        if state.logged_reason.as_ref() != Some(&reason) {
            tracing::warn!(
                reason,
                "this node does not restart to recover its missing files now"
            );
            worker::record_error(&reason);
            state.logged_reason = Some(reason);
        }
        Wake::Tick(CHECK_INTERVAL)
    }
}
