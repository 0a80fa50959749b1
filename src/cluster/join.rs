//! Implements both sides of joining a cluster. A member issues an invite, in the form of a join
//! token. The new machine sends a join request with that token, and a member admits the machine.
//!
//! An admitted node gets its id and its certificate. It also gets the certificate and key of the
//! cluster's certificate authority, so it can admit other nodes itself.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::invites::Invites;
use crate::ring::Ring;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{NODE_ADDRESSES_MAX, PEER_DIAL_TIMEOUT};
use ringfort_base::listen::Listen;
use ringfort_base::redact::Redacted;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec, listen, program, release, rng, schema};
use ringfort_control::consensus::Consensus as _;
use ringfort_net::peer::guest;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::applied::Applied;
use ringfort_proto::cluster::invite;
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::cluster::join::{ExistingMember, JoinCredentials, JoinRequest, JoinResponse};
use ringfort_proto::control::Command;
use ringfort_proto::control::members::{AdmissionRequest, ClusterChange, Invite};
use ringfort_proto::refusal::Refused;
use ringfort_runtime::Runtime;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::CurrentAuthority;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_store::identity::{Identity, IdentityError};
use ringfort_store::{data_dir, identity};

/// How long a joining machine retries if the cluster does not respond. An operator may start the
/// join before opening the firewall.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of one join request to one address.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between rounds of join requests. Each round tries all seeds: the member addresses in
/// the join token.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long to wait for a seed address when creating an invite. A node that has just started may
/// not have announced its address yet.
const SEED_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const AUTHORITY_SWITCH_MESSAGE: &str =
    "the machine has yet to switch to the cluster's new certificate authority";
/// The name of the file that holds the join request's random nonce until the node has joined. If a
/// response is lost, the cluster recognises the repeated request by that nonce.
pub const NONCE_FILE: &str = "knock";

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{0}")]
    Refused(String),
    /// No node admitted or refused the machine. The fields are the reason and the last seed tried.
    #[error(
        "no node of the cluster could be asked ({0}); nothing was changed; check that TCP {1} can be reached from \
         here, also with large packets (MTU), and start again with the same token"
    )]
    Unreachable(String, String),
    #[error("the answer of {0} is not understood; nothing was changed; is it of another release?")]
    InvalidResponse(String),
    /// The identity could not be stored.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// The settings of a machine that wants to join.
#[derive(Debug, Clone)]
pub struct JoiningMachine {
    pub name: String,
    pub zone: String,
    pub weight: u32,
    /// The addresses at which other nodes reach the machine.
    pub addresses: Vec<String>,
    pub url: Option<String>,
}

/// Sends the join request to the token's seed addresses until a node answers, and stores the
/// identity that the cluster issues.
pub async fn join(
    dir: &Path,
    token: &JoinToken,
    machine: &JoiningMachine,
) -> Result<(Identity, Vec<ExistingMember>), JoinError> {
    let JoiningMachine {
        name,
        zone,
        weight,
        addresses,
        url,
    } = machine.clone();
    let request = JoinRequest {
        secret: *token.secret.reveal(),
        nonce: load_or_create_nonce(dir)?,
        name: name.clone(),
        zone,
        weight,
        addresses,
        url,
        release: release::own().to_owned(),
    };

    let credentials = request_admission(token, &request.encode()).await?;
    let JoinCredentials {
        cluster,
        node,
        authority_certificate,
        authority_key,
        certificate,
        private_key,
        members,
    } = credentials;

    let issued_credentials = identity::IssuedCredentials {
        authority: authority_certificate,
        authority_key: Redacted::new(authority_key),
        certificate,
        key: Redacted::new(private_key),
    };
    let identity = identity::join(dir, cluster, node, &name, &issued_credentials)?;
    tracing::info!(%cluster, %node, "this machine was let into the cluster");
    Ok((identity, members))
}

/// Returns the stored nonce of an earlier attempt to join, or creates and stores a new one.
fn load_or_create_nonce(dir: &Path) -> Result<[u8; 32], IdentityError> {
    let path = dir.join(NONCE_FILE);
    let to_io_error = |source| IdentityError::Io {
        path: path.clone(),
        source,
    };
    if let Some(nonce) = std::fs::read_to_string(&path)
        .ok()
        .and_then(|text| codec::from_hex(text.trim()))
    {
        return Ok(nonce);
    }

    let nonce = rng::array::<32>().map_err(to_io_error)?;
    data_dir::write_atomically(&path, codec::hex(&nonce).as_bytes()).map_err(to_io_error)?;
    Ok(nonce)
}

/// Deletes the nonce file. With the nonce, anyone who has a copy of this directory could be
/// admitted as this node.
pub fn delete_join_nonce(dir: &Path) {
    if let Err(error) = std::fs::remove_file(dir.join(NONCE_FILE))
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "the files of this machine's join request could not be removed");
    }
}

/// Identifies the node at each of the token's seed addresses, and returns the addresses by node id.
/// Nodes that do not respond in time are left out.
pub async fn identify_nodes(token: &JoinToken) -> BTreeMap<NodeId, String> {
    let identify = |seed: &String| {
        let seed = seed.clone();
        async move {
            let node = guest::identify_node(&seed, token.authority_hash, PEER_DIAL_TIMEOUT).await;
            node.ok().map(|node| (node, seed))
        }
    };
    join_all(token.seeds.iter().map(identify))
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn request_admission(
    token: &JoinToken,
    request: &[u8],
) -> Result<JoinCredentials, JoinError> {
    let deadline = time::mono() + JOIN_TIMEOUT;
    loop {
        let mut last_error = JoinError::Unreachable("it names none".to_owned(), String::new());
        for seed in &token.seeds {
            match request_admission_at(seed, token, request).await {
                Err(error @ JoinError::Unreachable(..)) => last_error = error,
                result => return result,
            }
        }

        if time::mono() >= deadline {
            return Err(last_error);
        }
        tracing::info!(reason = %last_error, "nobody lets this machine in yet; it knocks again");
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
}

async fn request_admission_at(
    seed: &str,
    token: &JoinToken,
    request: &[u8],
) -> Result<JoinCredentials, JoinError> {
    let response =
        guest::send_join_request(seed, token.authority_hash, request, JOIN_REQUEST_TIMEOUT).await;
    let bytes = response.map_err(|error| match error {
        guest::GuestError::Refused { .. } => JoinError::Refused(error.to_string()),
        guest::GuestError::ExchangeFailed { .. }
        | guest::GuestError::Busy { .. }
        | guest::GuestError::HandlerFailed { .. } => {
            JoinError::Unreachable(error.to_string(), seed.to_owned())
        }
    })?;

    match JoinResponse::decode(&bytes) {
        Ok(JoinResponse::Admitted(credentials)) => Ok(*credentials),
        Ok(JoinResponse::Refused(reason)) => Err(JoinError::Refused(reason)),
        Ok(JoinResponse::RetryLater(reason)) => {
            Err(JoinError::Unreachable(reason, seed.to_owned()))
        }
        Err(_unreadable) => Err(JoinError::InvalidResponse(seed.to_owned())),
    }
}

/// The response to a join request while this node is still starting.
pub fn still_starting_response() -> Vec<u8> {
    JoinResponse::RetryLater("the node is still starting".to_owned()).encode()
}

/// Picks the seeds for a join token, up to `NODE_ADDRESSES_MAX`. Takes the first address of every
/// node, then the second address of every node, and so on.
fn pick_seeds(members: &[ExistingMember]) -> Vec<String> {
    let nth_addresses = |index: usize| {
        members
            .iter()
            .filter_map(move |member| member.addresses.get(index).cloned())
    };
    (0..NODE_ADDRESSES_MAX)
        .flat_map(nth_addresses)
        .take(NODE_ADDRESSES_MAX)
        .collect()
}

/// A new invite. Its token is shown only once.
#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Invite")]
pub struct Invitation {
    pub id: u64,
    pub token: String,
    #[schemars(transform = schema::time)]
    pub expires_at: String,
    /// The addresses of the cluster that the new machine will contact.
    pub seeds: Vec<String>,
    /// The command to run on the new machine. It configures the same client ports as the inviting
    /// machine has.
    #[serde(default)]
    pub command: String,
    /// A note for the operator: whether client devices and browsers can reach the new machine.
    #[serde(default)]
    pub devices: String,
}

/// Returns the command to run on the new machine, and a note on whether clients can reach that
/// machine. They become the `command` and `devices` fields of an [`Invitation`].
fn join_instructions(token: &str, listeners: &[Listen], is_packaged: bool) -> (String, String) {
    let listen_args: String = match listeners {
        [only_listener] if only_listener.to_string() == listen::WILDCARD_URL => String::new(),
        urls => urls.iter().map(|url| format!(" --listen {url}")).collect(),
    };

    let ports: Vec<String> = listeners
        .iter()
        .map(|url| url.address.port().to_string())
        .collect();
    let reachability_note = if ports.is_empty() {
        format!(
            "the new machine listens on loopback only, as this one does: devices on other machines cannot reach it; for them \
             add `--listen {}` to the line",
            listen::WILDCARD_URL
        )
    } else {
        format!(
            "devices and browsers reach the new machine at TCP {}",
            ports.join(", ")
        )
    };

    // Assume that the new machine is set up like this one. With the package installed, `ringfort`
    // is on the path. Otherwise it is a downloaded file in the working directory.
    let install_command = if is_packaged {
        "ringfort install"
    } else {
        "./ringfort install"
    };
    // `listeners` is empty if this node listens only on loopback. All nodes then presumably share
    // one machine, so the new one is run directly instead of being installed as a service.
    let command = if listeners.is_empty() {
        "ringfort run"
    } else {
        install_command
    };
    (
        format!("{command} --join {token}{listen_args}"),
        reachability_note,
    )
}

/// Invites and admits new nodes.
pub struct JoinService {
    addresses: Arc<Addresses>,
    authority: Arc<CurrentAuthority>,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    ring: Arc<Ring>,
}

impl JoinService {
    pub fn new(runtime: &Runtime, ring: Arc<Ring>) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            authority: runtime.authority.clone(),
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            ring,
        }
    }

    /// Returns the members and their addresses.
    pub(crate) fn member_addresses(&self) -> Vec<ExistingMember> {
        let state = self.control.state();
        state
            .members
            .iter()
            .filter(|(id, _)| state.member(**id).is_some())
            .map(|(id, member)| ExistingMember {
                node: *id,
                addresses: member.addresses.clone(),
            })
            .collect()
    }

    /// Returns the seed addresses for a token. Waits briefly if no node has announced one yet.
    async fn wait_for_seeds(&self) -> Vec<String> {
        let deadline = time::mono() + SEED_WAIT_TIMEOUT;
        let mut index_changes = self.control.watch_index();
        loop {
            let seeds = pick_seeds(&self.member_addresses());
            let time_left = deadline.saturating_duration_since(time::mono());
            if !seeds.is_empty() || time_left.is_zero() {
                return seeds;
            }
            let _changed_or_elapsed =
                tokio::time::timeout(time_left, index_changes.changed()).await;
        }
    }

    /// Creates an invite for one machine. `replaces` names a node that the new machine will
    /// replace. `gone_for_good` confirms that the replaced node will never return, although it was
    /// up recently. Refuses if the Raft group would have too few live voters without the replaced
    /// node.
    pub async fn invite(
        &self,
        caller: &Caller,
        ttl: Duration,
        replaces: Option<&str>,
        gone_for_good: bool,
    ) -> Result<Invitation, NodeError> {
        let authority_hash = self.authority.get().sha256;
        if !self
            .control
            .state()
            .may_admit_with_authority(authority_hash)
        {
            return Err(NodeError::Unprocessable(format!(
                "{AUTHORITY_SWITCH_MESSAGE}; nothing was changed; try again"
            )));
        }

        let replaces = replaces
            .map(|node_name| self.control.find_node(node_name))
            .transpose()?;
        if let Some(replaced_node) = replaces {
            self.ring.check_replaceable(replaced_node, gone_for_good)?;
            self.ring.check_enough_voters_without(replaced_node)?;
        }

        let seeds = self.wait_for_seeds().await;
        if seeds.is_empty() {
            let reason = "no node of this cluster listens to others; start it with --peer-listen ADDRESS:PORT";
            return Err(NodeError::Unprocessable(format!(
                "{reason}; nothing was changed"
            )));
        }

        let to_entropy_error = NodeError::io("asking for randomness");
        let secret = Redacted::new(rng::array::<32>().map_err(to_entropy_error)?);
        let created_ms = WallTime::now().as_millis();
        let expires_ms = created_ms.saturating_add(time::millis(ttl));
        let invite = Invite {
            secret_hash: invite::secret_hash(&secret),
            created_ms,
            expires_ms,
            replaces,
            used_by: None,
        };
        let id = self.invites().add(caller, invite).await?;

        let token = JoinToken {
            seeds: seeds.clone(),
            authority_hash,
            secret,
            expires_ms,
        }
        .reveal();
        let (command, reachability_note) = join_instructions(
            &token,
            &listen::wildcard_listeners(self.addresses.listener_urls()),
            program::is_package_installed(),
        );
        Ok(Invitation {
            id,
            token,
            expires_at: time::rfc3339(expires_ms),
            seeds,
            command,
            devices: reachability_note,
        })
    }

    pub fn invites(&self) -> Invites<'_> {
        Invites::new(&self.control.raft)
    }

    /// Handles an encoded join request, and returns the encoded response.
    pub async fn handle_join_request(&self, remote_address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
        let response = match JoinRequest::decode(bytes) {
            Ok(request) => self.admit(remote_address, request).await,
            Err(_)
                if let Some(joiner_architecture) = JoinRequest::mismatched_architecture(bytes) =>
            {
                JoinResponse::Refused(format!(
                    "this machine is {joiner_architecture} and the cluster is {}; all its machines need one architecture; move the \
                 data with a backup",
                    std::env::consts::ARCH
                ))
            }
            Err(_unreadable) => JoinResponse::Refused(
                "this is no request to join that this release knows".to_owned(),
            ),
        };
        response.encode()
    }

    async fn admit(&self, remote_address: SocketAddr, request: JoinRequest) -> JoinResponse {
        let JoinRequest {
            secret,
            nonce,
            name,
            zone,
            weight,
            addresses,
            url,
            release,
        } = request;
        let admission = AdmissionRequest {
            secret_hash: invite::secret_hash(&Redacted::new(secret)),
            join_nonce_hash: checksum::sha256(&[&nonce]),
            name: name.clone(),
            zone,
            weight,
            addresses,
            url,
            release,
            received_at_ms: WallTime::now().as_millis(),
        };

        let node_id = match self.propose_admission(remote_address, admission).await {
            Ok(Applied::Admitted(node_id) | Applied::AlreadyAdmitted(node_id)) => node_id,
            Err(error @ NodeError::Control(Refused::NameTaken { .. })) => {
                return JoinResponse::Refused(format!(
                    "{error}; start this machine with another --name"
                ));
            }
            Err(error @ (NodeError::Control(_) | NodeError::NotFound { .. })) => {
                return JoinResponse::Refused(error.to_string());
            }
            Ok(_) | Err(_) => {
                return JoinResponse::RetryLater(
                    "the cluster cannot take a decision now".to_owned(),
                );
            }
        };

        let state = self.control.state();
        if !state.may_admit_with_authority(self.authority.get().sha256) {
            return JoinResponse::RetryLater(AUTHORITY_SWITCH_MESSAGE.to_owned());
        }

        let dir = self.disk.dir().join("identity");
        let issued_credentials = match identity::issue_credentials(
            &dir,
            self.cluster.identity.cluster,
            node_id,
        ) {
            Ok(issued_credentials) => issued_credentials,
            Err(error) => {
                tracing::error!(%error, "a certificate for a node that is to join could not be made");
                return JoinResponse::RetryLater(
                    "the node cannot make a certificate now".to_owned(),
                );
            }
        };

        tracing::info!(node = %node_id, name, "a node was let in");
        tracing::debug!(node = %node_id, from = %remote_address, "where it came from");
        JoinResponse::Admitted(Box::new(JoinCredentials {
            cluster: self.cluster.identity.cluster,
            node: node_id,
            authority_certificate: issued_credentials.authority,
            authority_key: issued_credentials.authority_key.reveal().clone(),
            certificate: issued_credentials.certificate,
            private_key: issued_credentials.key.reveal().clone(),
            members: self.member_addresses(),
        }))
    }

    async fn propose_admission(
        &self,
        remote_address: SocketAddr,
        admission: AdmissionRequest,
    ) -> Result<Applied, NodeError> {
        self.control.check_membership()?;
        self.invites()
            .check_not_revoked(&admission.secret_hash)
            .await?;

        let attribution = Attribution {
            name: "an invite".to_owned(),
            via: Via::Anonymous,
            address: Some(remote_address.ip()),
            at_ms: WallTime::now().as_millis(),
        };

        let command = Command::Cluster(ClusterChange::Admit(Box::new(admission)));
        let audit_text = command.describe();
        let state = self.control.state();
        let record = command.audit_record(&state);
        Ok(self
            .control
            .raft
            .propose(command.with_audit(attribution, audit_text, record))
            .await?)
    }
}

#[cfg(test)]
mod tests {
    use super::{JoinError, join_instructions, pick_seeds};
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::NODE_ADDRESSES_MAX;
    use ringfort_base::listen;
    use ringfort_proto::cluster::join::ExistingMember;

    #[test]
    fn the_join_command_uses_the_listen_ports_of_the_inviting_machine() {
        let instructions_for = |url: &str| {
            join_instructions(
                "TOKEN",
                &listen::wildcard_listeners(&[url.to_owned()]),
                false,
            )
        };
        let packaged_instructions = join_instructions(
            "TOKEN",
            &listen::wildcard_listeners(&[listen::WILDCARD_URL.to_owned()]),
            true,
        );
        assert_eq!(packaged_instructions.0, "ringfort install --join TOKEN");
        let (command, reachability_note) = instructions_for("https://10.0.0.5:443");
        assert_eq!(
            command,
            "./ringfort install --join TOKEN --listen https://0.0.0.0:443"
        );
        assert_eq!(
            instructions_for("https://10.0.0.5:7480").0,
            "./ringfort install --join TOKEN"
        );
        assert!(reachability_note.contains("TCP 443"), "{reachability_note}");
        let (command, reachability_note) = instructions_for("http://127.0.0.1:7481");
        assert_eq!(
            command, "ringfort run --join TOKEN",
            "several on one machine"
        );
        assert!(
            reachability_note.contains("cannot reach it"),
            "{reachability_note}"
        );
        assert!(
            reachability_note.contains("--listen https://0.0.0.0:7480"),
            "{reachability_note}"
        );
    }

    #[test]
    fn the_unreachable_error_mentions_the_port_and_the_mtu() {
        let message = JoinError::Unreachable("no answer in time".to_owned(), "n1:7400".to_owned())
            .to_string();
        assert!(
            message.contains("TCP n1:7400 can be reached from here, also with large packets (MTU)"),
            "{message}"
        );
    }

    #[test]
    fn seeds_are_picked_round_robin_from_all_nodes() {
        let member = |node: u64, address_count: u64| ExistingMember {
            node: NodeId(node),
            addresses: (0..address_count)
                .map(|index| format!("n{node}-{index}:7400"))
                .collect(),
        };
        let seeds = pick_seeds(&[member(1, 5), member(2, 0), member(3, 5), member(4, 1)]);
        assert_eq!(seeds.len(), NODE_ADDRESSES_MAX);
        assert_eq!(
            seeds[..5],
            [
                "n1-0:7400",
                "n3-0:7400",
                "n4-0:7400",
                "n1-1:7400",
                "n3-1:7400"
            ]
        );
        assert_eq!(pick_seeds(&[member(1, 2)]), ["n1-0:7400", "n1-1:7400"]);
    }
}
