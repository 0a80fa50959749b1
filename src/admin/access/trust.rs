//! Pins this node's public key, and replaces the cluster's certificate authority (CA). To pin a key
//! is to record it in the Raft-replicated control state, so that peers accept no other key for this
//! node.
//!
//! `proto::control::trust` defines the rules, and `store::identity::replacement` manages the files.
//! There is no coordinator: a replacement has several steps, and each node reads the current step
//! from the control state, performs it and reports completion.

use std::path::{Path, PathBuf};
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
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::{self, Authority, CurrentAuthority};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, json_response};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, ReloadScope};
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker::{Stop, Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::identity::peer::{self, PeerCredentials};
use ringfort_store::identity::{Identity, IdentityError, replacement};

/// How long an API request waits for all members to complete a step of a CA replacement.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuthorityStatus {
    /// The fingerprint of the certificate authority that this machine uses now.
    pub fingerprint: String,
    /// The step of the latest replacement: `prepare`, `switch`, `finish` or `cancel`. Null if the
    /// authority was never replaced.
    pub step: Option<String>,
    /// The fingerprint of the new authority that this step concerns.
    pub new_fingerprint: Option<String>,
    /// The machines that have yet to do the step.
    pub waiting_for: Vec<String>,
    /// The machines whose public keys are not yet pinned (recorded) in the cluster's state. A
    /// single machine needs no pin.
    pub unpinned: Vec<String>,
    /// What to do next, in sentences.
    pub advice: Vec<String>,
}

pub struct TrustService {
    authority: Arc<CurrentAuthority>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    identity: Identity,
    dir: PathBuf,
    /// Why the last attempt to pin the key or to perform a step failed.
    failure: Mutex<Option<String>>,
}

/// Whether the cluster has, or has invited, a second machine. Invites count because a joining
/// machine gets the CA's private key, with which it could impersonate a node whose key is not
/// pinned yet.
fn has_peers(state: &State) -> bool {
    state.members.len() > 1 || !state.invites.is_empty()
}

fn last_replacement(state: &State) -> Option<&AuthorityReplacement> {
    state.sections.trust.replacement.as_ref()
}

fn next_step_advice(state: &State) -> Vec<String> {
    let step = last_replacement(state).map(|current| current.step);
    let second_site_connects_here = state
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
            second_site_connects_here && step.is_some_and(|step| !step.is_last()),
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
            identity,
            dir: runtime.disk.dir().join("identity"),
            failure: Mutex::default(),
        }
    }

    pub fn status(&self) -> AuthorityStatus {
        let state = self.control.state();
        let latest_replacement = last_replacement(&state);
        AuthorityStatus {
            fingerprint: self.authority.get().fingerprint.clone(),
            step: latest_replacement.map(|current| current.step.name().to_owned()),
            new_fingerprint: latest_replacement
                .map(|current| certificate::format_fingerprint(&current.authority)),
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
            also_trusted_pem,
            ..
        } = Authority::clone(&self.authority.get());
        let state = self.control.state();
        let in_progress = last_replacement(&state).filter(|current| !current.step.is_last());
        let newest_sha256 = in_progress.map_or(sha256, |current| current.authority);

        let newest_pem = also_trusted_pem
            .into_iter()
            .chain([pem])
            .find(|pem| replacement::certificate_sha256(pem) == Some(newest_sha256));
        newest_pem.ok_or_else(|| {
            NodeError::Unprocessable(
                "this machine has yet to get the new authority; ask another".to_owned(),
            )
        })
    }

    /// Begins a step of the CA replacement unless it has already begun, and waits up to
    /// `STEP_TIMEOUT` for the members to complete it.
    pub async fn begin_step(
        &self,
        caller: &Caller,
        step: TrustStep,
    ) -> Result<AuthorityStatus, NodeError> {
        self.control.raft.catch_up().await?;
        if step == TrustStep::Prepare {
            self.pin_own_key().await?;
            self.wait_until(|state| state.sections.trust.is_enforced)
                .await;
        }

        let state = self.control.state();
        state.check_may_begin_ca_step(step)?;
        let cluster = self.identity.cluster;
        let authority = match &state.sections.trust.replacement {
            Some(current) if step != TrustStep::Prepare || current.step == step => {
                current.authority
            }
            Some(_) | None => {
                self.with_identity_dir(move |dir| replacement::create(dir, cluster))
                    .await?
            }
        };

        self.control
            .submit(
                caller,
                Command::Trust(TrustCommand::BeginStep { authority, step }),
            )
            .await?;
        self.wait_until(|state| state.members_with_pending_ca_step().is_empty())
            .await;
        Ok(self.status())
    }

    async fn wait_until(&self, condition: fn(&State) -> bool) {
        let mut index_changes = self.control.watch_index();
        let _timed_out = timeout(
            STEP_TIMEOUT,
            index_changes.wait_for(|_| condition(&self.control.state())),
        )
        .await;
    }

    async fn with_identity_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, IdentityError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let description = "using the files in identity/";
        let dir = self.dir.clone();
        worker::block_io(description, move || {
            work(&dir).map_err(std::io::Error::other)
        })
        .await
    }

    /// Performs this node's part of the current step. `verified_step` is the new CA's SHA-256 and
    /// the last step that this process has checked against the files in `identity/`. The check is
    /// repeated after a restart, because the files may have been restored from a snapshot.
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
            self.pin_own_key().await?;
        }

        let is_step_pending = last_replacement(&state).is_some_and(|current| {
            !current.completed_by.contains(&node)
                || *verified_step != Some((current.authority, current.step))
        });
        if !is_step_pending {
            return Ok(());
        }

        // Catch up with the Raft log first. A node that is still replaying old entries would
        // otherwise repeat a step of an earlier replacement.
        self.control.raft.catch_up().await?;
        let Some(AuthorityReplacement {
            authority,
            step,
            completed_by: done_by,
        }) = self.control.state().sections.trust.replacement.clone()
        else {
            return Ok(());
        };

        while !self
            .with_identity_dir(move |dir| replacement::take_step(dir, authority, step))
            .await?
        {
            let pem_and_key = self.fetch_new_authority(authority).await?;
            self.with_identity_dir(move |dir| replacement::receive(dir, pem_and_key.reveal()))
                .await?;
        }
        self.reload_certificates().await?;

        if !done_by.contains(&node) {
            self.control
                .raft
                .propose(Command::Trust(TrustCommand::StepDone {
                    node,
                    authority,
                    step,
                }))
                .await?;
            tracing::info!(
                step = step.name(),
                "this machine has done its part in replacing the certificate authority"
            );
        }
        *verified_step = Some((authority, step));
        Ok(())
    }

    async fn pin_own_key(&self) -> Result<(), NodeError> {
        let node = self.identity.node;
        if self.control.state().must_pin_key(node) {
            let key = self.with_identity_dir(peer::public_key).await?;
            self.control
                .raft
                .propose(Command::Trust(TrustCommand::Pin { node, key }))
                .await?;
        }
        Ok(())
    }

    /// Fetches the new authority's certificate and key from any peer that has them.
    async fn fetch_new_authority(&self, authority: [u8; 32]) -> Result<Secret, NodeError> {
        let (responses, _) = self
            .cluster
            .ask_all::<Option<Secret>>(DiagnosisQuery::NewCa(authority), DIAGNOSIS_TIMEOUT, async {
                None
            })
            .await;

        let missing_key_message = "no machine that answers has the new key; start the one that ran `ringfort ca prepare`, or run `ringfort ca cancel`";
        let pem_and_key = responses.into_iter().flatten().find(|pem_and_key| {
            replacement::certificate_sha256(pem_and_key.reveal()) == Some(authority)
        });
        pem_and_key.ok_or_else(|| NodeError::Unprocessable(missing_key_message.to_owned()))
    }

    /// Sends the new CA's certificate and key to a member. A node that was removed before the
    /// replacement began gets nothing. This holds even if this node's state is stale: a state that
    /// contains the replacement also contains every earlier removal.
    pub async fn handle_new_authority_request(
        &self,
        requester: NodeId,
        authority: [u8; 32],
    ) -> DiagnosisResponse {
        let state = self.control.state();
        let is_current =
            last_replacement(&state).is_some_and(|current| current.authority == authority);
        if !is_current || state.member(requester).is_none() {
            return DiagnosisResponse::Refused("it knows no such replacement".to_owned());
        }

        match self
            .with_identity_dir(move |dir| replacement::find(dir, authority))
            .await
        {
            Ok(pem_and_key) => {
                json_response(&pem_and_key.as_ref().map(|pem_and_key| pem_and_key.reveal()))
            }
            Err(error) => DiagnosisResponse::Refused(error.to_string()),
        }
    }

    /// Makes new connections of peers and devices use the certificates that are on disk now.
    async fn reload_certificates(&self) -> Result<(), NodeError> {
        let own_identity = self.identity.clone();
        let read_task = self.with_identity_dir(move |dir| {
            Ok((Authority::read(dir)?, peer::read(dir, &own_identity)?))
        });
        let (
            current_authority,
            PeerCredentials {
                authority,
                certificate,
                key,
            },
        ) = read_task.await?;
        let identity = PeerIdentity {
            cluster: self.identity.cluster,
            node: self.identity.node,
            authority,
            certificate,
            key,
        };

        if let Some(transport) = self.cluster.transport() {
            transport
                .renew(&identity)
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
        let value = self.status().unpinned.len() as u64;
        vec![Gauge {
            name: "ringfort_members_unpinned",
            help: "Machines whose keys are not pinned yet.",
            value,
        }]
    }

    fn own_findings(&self, this_machine: Subject) -> Vec<Finding> {
        let Some(why) = self.failure.lock().clone() else {
            return Vec::new();
        };

        let state = self.control.state();
        let unfinished = last_replacement(&state)
            .filter(|current| !current.completed_by.contains(&self.identity.node));
        let Some(unfinished) = unfinished else {
            return Vec::new();
        };

        let cause = format!(
            "It cannot do its part of the step `{}`: {why}.",
            unfinished.step.name()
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
        *self.failure.lock() = failure.as_ref().map(ToString::to_string);
        let Some(error) = failure else {
            return Wake::ControlChange;
        };
        worker::record_error(&error);
        Wake::After(RETRY_AFTER)
    }
}
