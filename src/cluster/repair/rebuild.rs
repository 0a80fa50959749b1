//! Restarts this node if some of its files were deleted while it was running. The next start
//! detects the loss, and copies the data back from the other replicas.
//!
//! The running process can still serve from its open files, so the restart waits until the cluster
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
/// How long a file must be missing before a restart. An operator who only renamed the file can undo
/// that in this time.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The timeout of a request to the peers. It is short, because a peer responds from memory.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The retry delay after a failed restart. It is long, because each attempt adds an entry to the
/// audit log.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// Why this node does not restart now.
#[derive(Debug, thiserror::Error)]
enum RestartBlocker {
    #[error("the cluster cannot do without this machine")]
    StillNeeded,
    #[error("another machine is down, or has lost files too")]
    PeerUnhealthy,
    #[error(transparent)]
    Configuration(#[from] ConfigCheckError),
    #[error("{machine} cannot check its disk: {why}")]
    DiskCheckUnavailable { machine: String, why: String },
    #[error("the other machines have not yet found their disks intact")]
    DisksUnverified,
    #[error(transparent)]
    RestartFailed(NodeError),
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

    /// Restarts this node, or returns why it cannot restart yet. Two conditions must hold:
    ///
    /// 1. The node is eligible: the cluster can spare it, and its configuration is valid.
    /// 2. Each peer has passed a disk check that began after the node became eligible.
    ///
    /// `eligible_since` keeps the time when the node became eligible from one call to the next.
    async fn try_restart(
        &self,
        eligible_since: &mut Option<Instant>,
    ) -> Result<(), RestartBlocker> {
        let eligible_at = eligible_since.take().unwrap_or_else(time::mono);
        self.check_cluster_can_spare_node()?;
        self.restarts.check_configuration().await?;

        *eligible_since = Some(eligible_at);
        self.check_peer_disks(eligible_at).await?;

        if let Err(error) = self
            .restarts
            .restart_self("recover its missing files", async { Ok(()) })
            .await
        {
            tracing::warn!(%error, "the restart for a recovery failed");
            tokio::time::sleep(RETRY_DELAY).await;
            return Err(RestartBlocker::RestartFailed(error));
        }
        Ok(())
    }

    /// Fails unless every peer has passed a disk check that began after `eligible_at`. The lost
    /// data will be copied from the peers, and an older check could have missed recent damage.
    async fn check_peer_disks(&self, eligible_at: Instant) -> Result<(), RestartBlocker> {
        let request = DiagnosisQuery::TablesIntact {
            max_age_ms: time::millis(eligible_at.elapsed()),
        };
        let (intact_flags, unanswered) = self
            .cluster
            .query_all(request, PEER_REQUEST_TIMEOUT, async { true })
            .await;

        if let Some(Unanswered { machine, why }) = unanswered.into_iter().next() {
            return Err(RestartBlocker::DiskCheckUnavailable { machine, why });
        }
        if intact_flags.contains(&false) {
            return Err(RestartBlocker::DisksUnverified);
        }
        Ok(())
    }

    fn check_cluster_can_spare_node(&self) -> Result<(), RestartBlocker> {
        if !self.restarts.can_spare_this_node() {
            return Err(RestartBlocker::StillNeeded);
        }

        // All other replicas must be healthy. If one is down or has lost files too, the recovery
        // would wait for it, and this node would serve nothing meanwhile.
        let state = self.control.state();
        let serving_nodes = self.cluster.serving_nodes();
        let is_healthy =
            |node| serving_nodes.contains(&node) && !self.cluster.has_alarm(node, Code::FilesGone);
        if !state
            .layout
            .candidates
            .keys()
            .all(|node| *node == self.cluster.identity.node || is_healthy(*node))
        {
            return Err(RestartBlocker::PeerUnhealthy);
        }
        Ok(())
    }
}

#[derive(Default)]
pub struct MissingFilesState {
    missing_since: Option<Instant>,
    restart_eligible_since: Option<Instant>,
    /// The last logged reason why the node could not restart.
    logged_reason: Option<String>,
}

impl Worker<MissingFilesState> for MissingFilesRecovery {
    const NAME: &str = "missing files";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, state: &mut MissingFilesState) -> Wake {
        // Restart only for a missing file. A missing directory is more likely hidden by a mount,
        // and a restart would then create a new, empty node in its place.
        let health = self.disk.health();
        if health.missing_file.is_none() || health.missing_directory.is_some() {
            *state = MissingFilesState::default();
            return Wake::Tick(CHECK_INTERVAL);
        }
        if state.missing_since.get_or_insert_with(time::mono).elapsed() < GRACE_PERIOD {
            return Wake::Tick(CHECK_INTERVAL);
        }

        let Err(error) = self.try_restart(&mut state.restart_eligible_since).await else {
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
