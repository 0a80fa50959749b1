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

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long this node must have had no contact with the Raft group before it deletes the CA key
/// merely because a peer claims that this node was removed. The claim may be false: a node on which
/// disaster recovery was run by mistake makes that claim to all nodes of the healthy majority.
const RAFT_CONTACT_LOST_MIN: Duration = Duration::from_secs(10);

/// Contact with the Raft leader refutes a peer's claim that this node was removed, but only if the
/// contact is at least this long after the claim. After a real removal, contact can continue for a
/// moment.
const REFUTATION_DELAY_MIN: Duration = Duration::from_secs(5);

/// Why this node is no longer a member, if an earlier run recorded that.
pub fn recorded_reason(data_dir: &Path) -> OnceLock<String> {
    removed::reason(&data_dir.join("identity"))
        .map(OnceLock::from)
        .unwrap_or_default()
}

/// Whether the last contact with the Raft leader, `contact_age` ago, disproves a peer's claim, made
/// `claim_age` ago, that this node was removed.
fn contact_refutes_claim(contact_age: Option<Duration>, claim_age: Duration) -> bool {
    contact_age.is_some_and(|age| age + REFUTATION_DELAY_MIN <= claim_age)
}

/// Returns the reason for this node's departure, once it is certain enough to delete the key.
fn confirmed_reason(identity_files: &IdentityFiles, is_claim_refuted: bool) -> Option<String> {
    let state = identity_files.control.state();
    let own_member = state.members.get(&identity_files.cluster.identity.node);
    if let Some(own_member) = own_member.filter(|member| member.state == MemberState::Removed) {
        return Some(own_member.state_reason.clone());
    }

    let claim = identity_files.control.departure_reason.get()?;
    if is_claim_refuted {
        return None;
    }

    let is_leaving = own_member.is_some_and(|member| member.state == MemberState::Leaving);
    let is_confirmed = is_leaving
        || identity_files
            .control
            .contact_age_if_stale()
            .is_some_and(|age| age >= RAFT_CONTACT_LOST_MIN);
    is_confirmed.then(|| claim.clone())
}

async fn mark_removed(identity_files: &IdentityFiles, reason: String) -> Result<(), NodeError> {
    let dir = identity_files.disk.dir().join("identity");
    let description = "marking this machine as removed";
    worker::block_io(description, move || removed::mark_as_removed(&dir, &reason)).await
}

/// The progress of the background task that detects and records this node's departure.
#[derive(Default)]
pub struct DepartureProgress {
    /// When a peer first claimed that this node has been removed.
    claimed_at: Option<Instant>,
    is_claim_refuted: bool,
    has_warned: bool,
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
            let claim_age = progress.claimed_at.get_or_insert_with(time::mono).elapsed();
            progress.is_claim_refuted |=
                contact_refutes_claim(self.control.raft.contact_age(), claim_age);
        }

        if let Some(reason) = confirmed_reason(self, progress.is_claim_refuted) {
            let reason = self.control.departure_reason.get_or_init(|| reason);
            match mark_removed(self, reason.clone()).await {
                Ok(()) => {
                    progress.is_recorded = true;
                    tracing::info!(
                        "this machine is no longer in the cluster; it has deleted the authority's key and accepts no token"
                    );
                }
                Err(_) if progress.has_warned => {}
                Err(error) => {
                    progress.has_warned = true;
                    tracing::error!(%error, "this machine is no longer in the cluster; make sure that ca.key is deleted");
                    worker::record_error(&error);
                }
            }
        }
        Wake::ControlChangeOrTick(CHECK_EVERY)
    }

    async fn finish(self: &Arc<Self>, progress: &mut DepartureProgress) {
        // Check once more, because operators stop a node right after it has left the cluster.
        self.work(progress).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::contact_refutes_claim;

    #[test]
    fn only_contact_well_after_a_claim_refutes_it() {
        let ago = Duration::from_secs;
        assert!(
            contact_refutes_claim(Some(ago(20)), ago(60)),
            "the majority was lost long after the claim"
        );
        assert!(!contact_refutes_claim(Some(ago(59)), ago(60)));
        assert!(!contact_refutes_claim(Some(ago(90)), ago(60)));
        assert!(!contact_refutes_claim(None, ago(60)));
    }
}
