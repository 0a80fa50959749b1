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

/// How long this node must be without a control group before it deletes the CA key on a peer's
/// claim that it was removed. The claim may be false: a node that was recovered by mistake sends it
/// to the nodes of the healthy majority.
const WITHOUT_CONTROL_MIN: Duration = Duration::from_secs(10);

/// Contact with a leader refutes a peer's claim that this node was removed, but only if the contact
/// is at least this long after the claim. After a real removal, contact can continue for a moment.
const REFUTED_AFTER: Duration = Duration::from_secs(5);

/// Why this node is no longer a member, if an earlier run recorded that.
pub fn recorded_reason(data_dir: &Path) -> OnceLock<String> {
    removed::reason(&data_dir.join("identity"))
        .map(OnceLock::from)
        .unwrap_or_default()
}

fn refutes(contact_age: Option<Duration>, claim_age: Duration) -> bool {
    contact_age.is_some_and(|age| age + REFUTED_AFTER <= claim_age)
}

/// Returns the reason for this node's departure, once it is certain enough to delete the key.
fn confirmed_reason(identity_files: &IdentityFiles, is_refuted: bool) -> Option<String> {
    let state = identity_files.control.state();
    let me = state.members.get(&identity_files.cluster.identity.node);
    if let Some(me) = me.filter(|me| me.state == MemberState::Removed) {
        return Some(me.reason.clone());
    }

    let claim = identity_files.control.departure_reason.get()?;
    if is_refuted {
        return None;
    }

    let is_leaving = me.is_some_and(|me| me.state == MemberState::Leaving);
    let is_confirmed = is_leaving
        || identity_files
            .control
            .contact_age_if_stale()
            .is_some_and(|age| age >= WITHOUT_CONTROL_MIN);
    is_confirmed.then(|| claim.clone())
}

async fn mark_removed(identity_files: &IdentityFiles, reason: String) -> Result<(), NodeError> {
    let dir = identity_files.disk.dir().join("identity");
    let description = "marking this machine as removed";
    worker::block_io(description, move || removed::mark(&dir, &reason)).await
}

#[derive(Default)]
pub struct Departure {
    /// When a peer first claimed that this node has been removed.
    claimed_at: Option<Instant>,
    is_refuted: bool,
    has_warned: bool,
    is_recorded: bool,
}

/// Waits for this node's departure and records it.
impl Worker<Departure> for IdentityFiles {
    const NAME: &str = "departure";

    async fn work(self: &Arc<Self>, progress: &mut Departure) -> Wake {
        if progress.is_recorded {
            return Wake::Never;
        }
        if self.control.departure_reason.get().is_some() {
            let claim_age = progress.claimed_at.get_or_insert_with(time::mono).elapsed();
            progress.is_refuted |= refutes(self.control.group.contact_age(), claim_age);
        }

        if let Some(reason) = confirmed_reason(self, progress.is_refuted) {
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

    async fn finish(self: &Arc<Self>, progress: &mut Departure) {
        // Check once more, because operators stop a node right after it has left the cluster.
        self.work(progress).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::refutes;

    #[test]
    fn only_contact_well_after_a_claim_refutes_it() {
        let ago = Duration::from_secs;
        assert!(
            refutes(Some(ago(20)), ago(60)),
            "the majority was lost long after the claim"
        );
        assert!(!refutes(Some(ago(59)), ago(60)));
        assert!(!refutes(Some(ago(90)), ago(60)));
        assert!(!refutes(None, ago(60)));
    }
}
