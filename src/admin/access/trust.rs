//! Pins this node's public key, and replaces the cluster's certificate authority (CA). To pin a key
//! is to record it in the Raft-replicated control state, so that peers accept no other key for this
//! node.
//!
//! `proto::control::trust` defines the rules, and `store::identity::replacement` manages the files.
//! A CA replacement has several steps and no coordinator. Each node reads the current step from the
//! control state, performs the step, and reports completion.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use ringfort_base::id::NodeId;
use ringfort_control::consensus::Consensus as _;
use ringfort_net::tls::PeerIdentity;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::trust::{AuthorityReplacement, TrustCommand, TrustStep};
use ringfort_proto::control::{Command, State};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::secret::Secret;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::{self, Authority, CurrentAuthority};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, json_response};
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, ReloadScope};
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::{self, Stop, Wake, Worker};
use ringfort_store::identity::peer::{self, PeerCredentials};
use ringfort_store::identity::{Identity, replacement};

/// How long `begin_step` waits for all members to pin their keys, and again for them to complete
/// the step.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuthorityStatus {
    /// The fingerprint of the certificate authority that this machine uses now.
    pub fingerprint: String,
    /// The step of the latest replacement: `prepare`, `switch`, `finish` or `cancel`. Null if the
    /// authority was never replaced.
    pub step: Option<String>,
    /// The fingerprint of the new certificate authority in the latest replacement.
    pub new_fingerprint: Option<String>,
    /// The machines that have not completed `step` yet.
    pub waiting_for: Vec<String>,
    /// The machines whose public keys are not yet pinned (recorded) in the cluster's state. Empty
    /// for a cluster of one machine, which needs no pin.
    pub unpinned: Vec<String>,
    /// Instructions for the operator's next actions.
    pub advice: Vec<String>,
}

pub struct TrustService {
    authority: Arc<CurrentAuthority>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    identity: Identity,
    /// Why the last attempt to pin the key or to perform a step failed.
    last_failure: Mutex<Option<String>>,
}

/// Whether the cluster has a second machine, or has invited one. Invites count because a joining
/// machine receives the CA's private key. With the CA's key, it could impersonate any node whose
/// public key is not pinned yet.
fn has_peers(state: &State) -> bool {
    state.members.len() > 1 || !state.invites.is_empty()
}

fn latest_replacement(state: &State) -> Option<&AuthorityReplacement> {
    state.sections.trust.replacement.as_ref()
}

fn next_step_advice(state: &State) -> Vec<String> {
    let step = latest_replacement(state).map(|ca_replacement| ca_replacement.step);
    let is_dialed_by_second_site = state
        .site_link()
        .is_some_and(|link| link.dial_config().is_none());
    let conditional_advice = [
        (
            step == Some(TrustStep::Prepare),
            "Give every device and program both certificates, which `ringfort ca` prints. For a trust store that imports one at a time, `ringfort ca --new` prints the new one. Then run `ringfort ca switch`.",
        ),
        (
            step == Some(TrustStep::Switch),
            "Run `ringfort ca finish`. Earlier invites no longer work.",
        ),
        (
            is_dialed_by_second_site && step.is_some_and(|step| !step.is_terminal()),
            "After the switch, the second site needs a new line from `ringfort site invite`. Its changes wait until then.",
        ),
        (
            step == Some(TrustStep::Finish),
            "A device is safe from the old key once it no longer has the old certificate.",
        ),
    ];
    conditional_advice
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, text)| text.to_owned())
        .collect()
}

impl TrustService {
    pub fn new(runtime: &Runtime, identity: Identity) -> Self {
        Self {
            authority: runtime.authority.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            identity,
            last_failure: Mutex::default(),
        }
    }

    pub fn status(&self) -> AuthorityStatus {
        let state = self.control.state();
        let latest = latest_replacement(&state);
        AuthorityStatus {
            fingerprint: self.authority.get().fingerprint.clone(),
            step: latest.map(|ca_replacement| ca_replacement.step.name().to_owned()),
            new_fingerprint: latest.map(|ca_replacement| {
                certificate::format_fingerprint(&ca_replacement.authority_hash)
            }),
            waiting_for: state.members_with_pending_ca_step(),
            unpinned: if has_peers(&state) {
                state.unpinned_member_names()
            } else {
                Vec::new()
            },
            advice: next_step_advice(&state),
        }
    }

    /// Returns the new CA's certificate if a replacement is in progress, else the current CA's.
    pub async fn newest_certificate(&self) -> Result<String, NodeError> {
        self.control.catch_up_if_possible().await;
        let Authority {
            pem,
            sha256,
            secondary_pem,
            ..
        } = Authority::clone(&self.authority.get());
        let state = self.control.state();
        let active_replacement =
            latest_replacement(&state).filter(|ca_replacement| !ca_replacement.step.is_terminal());
        let newest_sha256 =
            active_replacement.map_or(sha256, |ca_replacement| ca_replacement.authority_hash);

        let newest_pem = secondary_pem
            .into_iter()
            .chain([pem])
            .find(|pem| replacement::certificate_sha256(pem) == Some(newest_sha256));
        newest_pem.ok_or_else(|| {
            NodeError::Unprocessable(
                "this machine has yet to get the new authority; ask another".to_owned(),
            )
        })
    }

    /// Starts a step of the CA replacement, unless the step has already started. Then waits up to
    /// `STEP_TIMEOUT` for all members to complete the step.
    pub async fn begin_step(
        &self,
        caller: &Caller,
        step: TrustStep,
    ) -> Result<AuthorityStatus, NodeError> {
        self.control.raft.catch_up().await?;
        if self.control.state().sections.standby.is_passive() {
            return Err(NodeError::conflict(
                "a standby takes the authority of its primary; replace it there",
            ));
        }
        if step == TrustStep::Prepare {
            self.pin_local_key().await?;
            self.wait_until(|state| state.sections.trust.is_enforced)
                .await;
        }

        let state = self.control.state();
        state.check_may_begin_ca_step(step)?;
        let cluster_id = self.identity.cluster;
        let ca_sha256 = match &state.sections.trust.replacement {
            Some(ca_replacement) if step != TrustStep::Prepare || ca_replacement.step == step => {
                ca_replacement.authority_hash
            }
            Some(_) | None => {
                self.disk
                    .with_identity_dir(move |dir| replacement::create(dir, cluster_id))
                    .await?
            }
        };

        self.control
            .submit(
                caller,
                Command::Trust(TrustCommand::BeginStep {
                    authority_hash: ca_sha256,
                    step,
                }),
            )
            .await?;
        self.wait_until(|state| state.members_with_pending_ca_step().is_empty())
            .await;
        Ok(self.status())
    }

    async fn wait_until(&self, condition: fn(&State) -> bool) {
        let mut index_changes = self.control.watch_index();
        let _timeout_result = timeout(
            STEP_TIMEOUT,
            index_changes.wait_for(|_| condition(&self.control.state())),
        )
        .await;
    }

    /// Performs this node's part of the current replacement step.
    ///
    /// `verified_step` holds the new CA's SHA-256 and the last step for which this process has
    /// verified the files in `identity/`. It is not persisted, because the files may be restored
    /// from an older snapshot while the node is down.
    async fn perform_current_step(
        &self,
        verified_step: &mut Option<([u8; 32], TrustStep)>,
    ) -> Result<(), NodeError> {
        let node = self.identity.node;
        let state = self.control.state();
        if state.member(node).is_none() || self.control.check_membership().is_err() {
            return Ok(());
        }

        if has_peers(&state) {
            self.pin_local_key().await?;
        }

        let is_step_pending = latest_replacement(&state).is_some_and(|ca_replacement| {
            !ca_replacement.completed_by.contains(&node)
                || *verified_step != Some((ca_replacement.authority_hash, ca_replacement.step))
        });
        if !is_step_pending {
            return Ok(());
        }

        // Catch up with the Raft log first. A node that is still replaying old entries could repeat
        // a step of an earlier replacement.
        self.control.raft.catch_up().await?;
        let Some(AuthorityReplacement {
            authority_hash,
            step,
            completed_by,
        }) = self.control.state().sections.trust.replacement.clone()
        else {
            return Ok(());
        };

        // `perform_step` returns false if this node lacks the new CA. Fetch it, and retry.
        while !self
            .disk
            .with_identity_dir(move |dir| replacement::perform_step(dir, authority_hash, step))
            .await?
        {
            let pem_and_key = self.fetch_new_authority(authority_hash).await?;
            self.disk
                .with_identity_dir(move |dir| replacement::receive(dir, pem_and_key.reveal()))
                .await?;
        }
        self.reload_certificates().await?;

        if !completed_by.contains(&node) {
            self.control
                .raft
                .propose(Command::Trust(TrustCommand::StepDone {
                    node,
                    authority_hash,
                    step,
                }))
                .await?;
            tracing::info!(
                step = step.name(),
                "this machine has done its part in replacing the certificate authority"
            );
        }
        *verified_step = Some((authority_hash, step));
        Ok(())
    }

    async fn pin_local_key(&self) -> Result<(), NodeError> {
        let node = self.identity.node;
        if self.control.state().must_pin_key(node) {
            let key = self.disk.with_identity_dir(peer::public_key).await?;
            self.control
                .raft
                .propose(Command::Trust(TrustCommand::Pin { node, key }))
                .await?;
        }
        Ok(())
    }

    /// Fetches the new CA's certificate and private key from any peer that has them.
    async fn fetch_new_authority(&self, ca_sha256: [u8; 32]) -> Result<Secret, NodeError> {
        let (responses, _) = self
            .cluster
            .query_all::<Option<Secret>>(
                DiagnosisQuery::NewCa(ca_sha256),
                DIAGNOSIS_TIMEOUT,
                async { None },
            )
            .await;

        let missing_key_message = "no machine that answers has the new key; start the one that ran `ringfort ca prepare`, or run `ringfort ca cancel`";
        let pem_and_key = responses.into_iter().flatten().find(|pem_and_key| {
            replacement::certificate_sha256(pem_and_key.reveal()) == Some(ca_sha256)
        });
        pem_and_key.ok_or_else(|| NodeError::Unprocessable(missing_key_message.to_owned()))
    }

    /// Sends the new CA's certificate and private key to a member that requests them.
    pub async fn handle_new_authority_request(
        &self,
        requester: NodeId,
        ca_sha256: [u8; 32],
    ) -> DiagnosisResponse {
        let state = self.control.state();
        // A node that was removed before the replacement began must not get the key, even if the
        // local state is stale. Raft entries apply in order, so a state that contains the
        // replacement also contains that removal.
        let is_current = latest_replacement(&state)
            .is_some_and(|ca_replacement| ca_replacement.authority_hash == ca_sha256);
        if !is_current || state.member(requester).is_none() {
            return DiagnosisResponse::Refused("it knows no such replacement".to_owned());
        }

        match self
            .disk
            .with_identity_dir(move |dir| replacement::find(dir, ca_sha256))
            .await
        {
            Ok(pem_and_key) => {
                json_response(&pem_and_key.as_ref().map(|pem_and_key| pem_and_key.reveal()))
            }
            Err(error) => DiagnosisResponse::Refused(error.to_string()),
        }
    }

    /// Reloads the certificates from disk. They apply to new connections with peers and clients.
    async fn reload_certificates(&self) -> Result<(), NodeError> {
        let local_identity = self.identity.clone();
        let read_task = self.disk.with_identity_dir(move |dir| {
            Ok((Authority::read(dir)?, peer::read(dir, &local_identity)?))
        });
        let (
            current_authority,
            PeerCredentials {
                ca_certificates: authority_pem,
                certificate_chain: certificate_pem,
                key: key_pem,
            },
        ) = read_task.await?;
        let peer_identity = PeerIdentity {
            cluster: self.identity.cluster,
            node: self.identity.node,
            authority_pem,
            certificate_pem,
            key_pem,
        };

        if let Some(transport) = self.cluster.transport() {
            transport
                .set_identity(&peer_identity)
                .map_err(NodeError::io("renewing the certificate for other machines"))?;
        }

        self.authority.set(current_authority);
        if self
            .configuration
            .current()
            .certificate
            .as_ref()
            .is_none_or(|served_cert| served_cert.is_own())
        {
            self.configuration.reload(ReloadScope::Certificate).await?;
        }
        Ok(())
    }
}

impl Subsystem for TrustService {
    fn gauges(&self) -> Vec<Gauge> {
        let unpinned_count = self.status().unpinned.len() as u64;
        vec![Gauge {
            name: "ringfort_members_unpinned",
            help: "Machines whose keys are not pinned yet.",
            value: unpinned_count,
        }]
    }

    fn local_findings(&self, this_machine: Subject) -> Vec<Finding> {
        let Some(failure_reason) = self.last_failure.lock().clone() else {
            return Vec::new();
        };

        let state = self.control.state();
        let unfinished_replacement = latest_replacement(&state)
            .filter(|ca_replacement| !ca_replacement.completed_by.contains(&self.identity.node));
        let Some(unfinished_replacement) = unfinished_replacement else {
            return Vec::new();
        };

        let cause = format!(
            "It cannot do its part of the step `{}`: {failure_reason}.",
            unfinished_replacement.step.name()
        );
        let advice = "Correct that; it tries again by itself. The cluster serves meanwhile.";
        vec![Finding::new(
            Code::AuthorityStuck,
            this_machine,
            cause,
            advice,
        )]
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        let AuthorityStatus {
            step,
            waiting_for,
            unpinned,
            ..
        } = self.status();
        let document =
            json!({ "state": step?, "waiting": waiting_for.len(), "unpinned": unpinned.len() });
        Some(BundlePart::new("authority", std::future::ready(document)))
    }
}

/// Pins this node's public key, and performs this node's part of each step of a CA replacement.
impl Worker<Option<([u8; 32], TrustStep)>> for TrustService {
    const NAME: &str = "trust";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, verified_step: &mut Option<([u8; 32], TrustStep)>) -> Wake {
        let failure = Box::pin(self.perform_current_step(verified_step))
            .await
            .err();
        *self.last_failure.lock() = failure.as_ref().map(ToString::to_string);
        let Some(error) = failure else {
            return Wake::ControlChange;
        };
        worker::record_error(&error);
        Wake::After(RETRY_DELAY)
    }
}
