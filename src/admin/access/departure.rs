//! Deletes the private key of the cluster's certificate authority (CA) when this node has left its
//! cluster or was removed. Records the departure on disk, so that it survives a restart.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::access::operators::IdentityFiles;
use ringfort_base::time;
use ringfort_proto::control::members::MemberState;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_store::identity::removed;
use std::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long this node must be out of contact with the Raft group before it believes a peer's claim
/// that this node was removed. A node that is already leaving does not wait.
///
/// The wait keeps a false claim from deleting the CA key. For example, if disaster recovery is run
/// on a node by mistake, that node tells all healthy nodes that they were removed.
const RAFT_CONTACT_LOST_MIN: Duration = Duration::from_secs(10);

/// Contact with the Raft leader refutes a removal claim only if it occurs at least this long after
/// the claim. Earlier contact proves nothing, because contact can continue briefly after a real
/// removal.
const REFUTATION_DELAY_MIN: Duration = Duration::from_secs(5);

/// Why this node is no longer a member, if that was recorded before this process started.
pub fn recorded_reason(data_dir: &Path) -> OnceLock<String> {
    removed::reason(&data_dir.join("identity"))
        .map(OnceLock::from)
        .unwrap_or_default()
}

/// Whether the last contact with the Raft leader refutes a peer's claim that this node was removed.
/// The arguments are the times since that contact and since the claim.
fn contact_refutes_claim(contact_age: Option<Duration>, claim_age: Duration) -> bool {
    contact_age.is_some_and(|age| age + REFUTATION_DELAY_MIN <= claim_age)
}

/// Returns the reason for this node's departure, once the departure is certain enough to delete the
/// CA key.
fn confirmed_departure_reason(
    identity_files: &IdentityFiles,
    is_claim_refuted: bool,
) -> Option<String> {
    let state = identity_files.control.state();
    let local_member = state.members.get(&identity_files.cluster.identity.node);
    if let Some(local_member) = local_member.filter(|member| member.state == MemberState::Removed) {
        return Some(local_member.state_reason.clone());
    }

    let claimed_reason = identity_files.control.departure_reason.get()?;
    if is_claim_refuted {
        return None;
    }

    let is_leaving = local_member.is_some_and(|member| member.state == MemberState::Leaving);
    let is_confirmed = is_leaving
        || identity_files
            .control
            .contact_age_if_stale()
            .is_some_and(|age| age >= RAFT_CONTACT_LOST_MIN);
    is_confirmed.then(|| claimed_reason.clone())
}

async fn mark_removed(identity_files: &IdentityFiles, reason: String) -> Result<(), NodeError> {
    let identity_dir = identity_files.disk.dir().join("identity");
    let task_name = "marking this machine as removed";
    worker::run_blocking_io(task_name, move || {
        removed::mark_as_removed(&identity_dir, &reason)
    })
    .await
}

/// The progress of the background task that detects and records this node's departure.
#[derive(Default)]
pub struct DepartureProgress {
    /// When a peer first claimed that this node has been removed.
    first_claim_at: Option<Instant>,
    is_claim_refuted: bool,
    has_logged_error: bool,
    is_recorded: bool,
}

/// Waits for this node's departure and records it.
impl Worker<DepartureProgress> for IdentityFiles {
    const NAME: &str = "departure";

    async fn work(self: &Arc<Self>, progress: &mut DepartureProgress) -> Wake {
        if progress.is_recorded {
            return Wake::Never;
        }
        if self.control.departure_reason.get().is_some() {
            let claim_age = progress
                .first_claim_at
                .get_or_insert_with(time::mono)
                .elapsed();
            progress.is_claim_refuted |=
                contact_refutes_claim(self.control.raft.contact_age(), claim_age);
        }

        if let Some(reason) = confirmed_departure_reason(self, progress.is_claim_refuted) {
            let reason = self.control.departure_reason.get_or_init(|| reason);
            match mark_removed(self, reason.clone()).await {
                Ok(()) => {
                    progress.is_recorded = true;
                    tracing::info!(
                        "this machine is no longer in the cluster; it has deleted the authority's key and accepts no token"
                    );
                }
                Err(_) if progress.has_logged_error => {}
                Err(error) => {
                    progress.has_logged_error = true;
                    tracing::error!(%error, "this machine is no longer in the cluster; make sure that ca.key is deleted");
                    worker::record_error(&error);
                }
            }
        }
        Wake::ControlChangeOrTick(CHECK_INTERVAL)
    }

    async fn finish(self: &Arc<Self>, progress: &mut DepartureProgress) {
        // Check once more at shutdown, because an operator may stop a node right after it has left
        // the cluster.
        self.work(progress).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::contact_refutes_claim;

    #[test]
    fn only_contact_well_after_a_claim_refutes_it() {
        let seconds_ago = Duration::from_secs;
        assert!(
            contact_refutes_claim(Some(seconds_ago(20)), seconds_ago(60)),
            "the majority was lost long after the claim"
        );
        assert!(!contact_refutes_claim(
            Some(seconds_ago(59)),
            seconds_ago(60)
        ));
        assert!(!contact_refutes_claim(
            Some(seconds_ago(90)),
            seconds_ago(60)
        ));
        assert!(!contact_refutes_claim(None, seconds_ago(60)));
    }
}
