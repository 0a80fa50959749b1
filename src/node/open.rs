//! Opens a node from its data directory: its identity, the control state (the cluster's metadata,
//! which a Raft group replicates) and the store. With a new directory, the node founds a
//! single-node cluster, or joins a cluster if it has a join token. An interrupted first start is
//! resumed.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::Node;
use crate::assemble::{OpenedStorage, assemble};
use crate::dispatch::inbox::NodeInbox;
use crate::error::NodeOpenError;
use crate::options::NodeOptions;
use ringfort_base::flight::{Stage, WorkerIdentity};
use ringfort_base::id::NodeId;
use ringfort_base::limits::NODE_WEIGHT_DEFAULT;
use ringfort_base::listen::with_port;
use ringfort_base::{flight, rng, time};
use ringfort_cluster::announce::{AdvertisedAddresses, NodeDeclaration};
use ringfort_cluster::durability::StartPositions;
use ringfort_cluster::join;
use ringfort_cluster::join::JoiningMachine;
use ringfort_cluster::peers::{GossipTransport, PeerLanes};
use ringfort_control::consensus::Consensus as _;
use ringfort_control::group;
use ringfort_control::group::Group;
use ringfort_control::lane::RaftTransport;
use ringfort_net::peer::{Inbox, Peers, TransportSettings};
use ringfort_net::tls::PeerIdentity;
use ringfort_net::wire::hello::Incarnation;
use ringfort_proto::cluster::durability::VoteGuard;
use ringfort_proto::cluster::join::ExistingMember;
use ringfort_proto::control;
use ringfort_proto::control::members::{LayoutCommit, ZONE_DEFAULT};
use ringfort_runtime::certificate::Authority;
use ringfort_runtime::clock::WallClock;
use ringfort_runtime::drill;
use ringfort_runtime::telemetry::OPERATIONS;
use ringfort_store::data_dir::{DataDir, DataDirError};
use ringfort_store::identity;
use ringfort_store::identity::peer::PeerCredentials;
use ringfort_store::identity::{Identity, IdentityError, peer};
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::journal::{RecoveryReport, recovery};
use ringfort_store::marks::MarksFile;
use ringfort_store::memory::DurabilityFile;
use ringfort_store::partition::open::{DiskStore, StoreOwner, check_owner};

mod control_files;
mod copies;
mod damaged_files;
mod first;
mod incarnation;
#[cfg(test)]
mod tests;
mod unused;

/// How long a start waits for a data directory that another process has locked. A killed process
/// releases the lock only when its last disk write has completed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the lock is retried within [`LOCK_TIMEOUT`].
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An open node and the lock on its directory.
pub struct OpenNode {
    pub node: Node,
    /// The lock on the directory. The caller must keep it until the process exits.
    pub data_dir_lock: DataDir,
    /// The connections to other nodes, for `Membership::run`.
    pub transport: GossipTransport,
    /// This node's addresses, zone and weight, for `Membership::announce`.
    pub declaration: NodeDeclaration,
}

/// Opens or creates a node, and returns when every acknowledged write is readable. For each
/// journal, `on_poison` creates the callback that runs if a write error makes the journal unusable.
pub async fn open(
    options: NodeOptions,
    on_poison: impl Fn() -> OnPoison,
) -> Result<OpenNode, NodeOpenError> {
    let data_dir = lock_data_dir(&options.data_dir).await?;
    unused::finish_cluster_change(&data_dir)?;

    let identity_dir = data_dir.subdir("identity");
    // Check that the directory is not a copy of another node's before anything uses its identity.
    // In particular, once `record_stage` has run, the supervisor process reports crashes to the
    // peers under that identity.
    let responding_nodes = check_not_copied(&options, &data_dir, &identity_dir).await?;
    flight::record_stage(Stage::HoldsDataDir);

    let ResolvedIdentity {
        identity,
        known_peers,
        listener,
        address_source,
        advertised_addresses,
    } = resolve_identity(&options, &data_dir, &identity_dir).await?;
    record_identity_for_crash_reports(&identity);
    let declaration = build_declaration(&options, address_source, advertised_addresses);

    restrict_identity_files(&identity_dir)?;
    let authority = Authority::read(&identity_dir)?;

    let io_error = |doing| move |source| NodeOpenError::Io { doing, source };
    let journal_identity = recovery::JournalIdentity {
        cluster: identity.cluster,
        node: identity.node,
        generation: 0,
        journal_id: rng::nonzero_u64().map_err(io_error("asking for randomness"))?,
    };
    control_files::prepare(&data_dir, &identity, journal_identity)?;
    let (durability_file, marks_file) =
        damaged_files::open_durability_and_marks_files(&data_dir, &identity)?;

    let last_start_ms = identity
        .is_initialized
        .then(|| marks_file.read(|marks| marks.last_incarnation));
    let incarnation =
        next_incarnation(&identity, &marks_file).map_err(io_error("asking for randomness"))?;

    let (transport, inbox) = start_transport(&identity_dir, &identity, listener, incarnation)?;
    let lanes = Arc::new(PeerLanes::new(transport.peers.clone()));
    let (raft, raft_report) =
        open_raft_group(&data_dir, &identity, journal_identity, &lanes, on_poison()).await?;
    let start_positions = StartPositions {
        incarnation: incarnation.number,
        data_position: 0,
        control_position: raft_report.last_group,
        has_other_voters: suspend_voting(&raft, &identity, &durability_file),
    };

    require_peer_listener(&options, &transport, &raft.state())?;
    copies::refuse_outdated_copy(identity.node, &responding_nodes, &raft.state())?;

    inbox.set_raft_group(raft.clone());
    set_up_peers_and_fault_injection(&transport, known_peers, &raft.state(), identity.node);
    log_replay("control", &raft_report);

    let owner = StoreOwner {
        cluster: identity.cluster,
        node: identity.node,
        is_first_start: !identity.is_initialized,
    };
    let state = raft.state();
    let open_store = || {
        damaged_files::open_store(
            &data_dir,
            &identity,
            owner,
            &state,
            &durability_file,
            &on_poison,
        )
    };
    control_files::drop_disputed_buckets(&data_dir, &state, owner, || Ok(open_store()?.0))?;
    let (store, store_report) = open_store()?;
    log_replay("store", &store_report);
    control_files::refuse_outdated_control_state(&data_dir, &raft.state(), &store)?;

    // `begin_incarnation` writes to the journal directory, so call it only after opening the store.
    // At a first start, the store requires that directory to be empty.
    begin_incarnation(&marks_file, incarnation.number, &store);

    // A system clock that is ahead would expire values early. So if `WallClock` has no saved
    // history, it initially trusts the time only up to `trusted_until_ms`, which is:
    // - after a restart, the time of the previous start (its incarnation number);
    // - on a newly joined node, 0, because the node receives existing values from its peers;
    // - in a new cluster, `None` (no limit), because there are no values yet.
    let trusted_until_ms = last_start_ms.or(identity.has_joined.then_some(0));
    let clock = WallClock::open(&data_dir.subdir("journal"), trusted_until_ms)
        .map_err(io_error("reading what is known of the clock"))?;

    let cluster_identity = first::initialize_control_state(&raft, &identity).await?;
    confirm_first_start(&identity_dir, &identity)?;

    let storage = OpenedStorage {
        store,
        raft_group: raft,
        marks_file,
        durability_file,
        start_positions: StartPositions {
            data_position: store_report.last_group,
            ..start_positions
        },
        clock,
        context_secret: cluster_identity.context_secret(),
    };
    let node = assemble(options, identity, authority, storage)?;
    node.disk_monitor
        .check_disk()
        .map_err(io_error("looking at free space"))?;

    lanes.cluster.get_or_init(|| node.cluster.clone());
    node.cluster.set_transport(lanes);
    inbox.set_node(node.clone());
    Ok(OpenNode {
        node,
        data_dir_lock: data_dir,
        transport,
        declaration,
    })
}

/// Returns the incarnation that identifies this start of the node to its peers. Also saves its
/// number, except at the first start.
fn next_incarnation(identity: &Identity, marks_file: &MarksFile) -> io::Result<Incarnation> {
    let number = incarnation::next_number(marks_file);
    if identity.is_initialized {
        incarnation::save_number(marks_file, number);
    }

    Ok(Incarnation {
        number,
        tie_breaker: rng::nonzero_u64()?,
    })
}

/// Registers the other nodes' addresses with the transport. Also starts fault injection, if an
/// environment variable enables it.
fn set_up_peers_and_fault_injection(
    transport: &GossipTransport,
    known_peers: Vec<ExistingMember>,
    state: &control::State,
    local_node_id: NodeId,
) {
    if let Some(peers) = &transport.peers {
        register_peers(peers, known_peers, state);
        drill::start_fault_injection(peers, local_node_id);
    }
    drill::kept::spawn_panic_injector();
}

/// Fails if the journals belong to another node, or if another machine runs with this node's id. To
/// find such a machine, probes the addresses in the join token. Returns the other nodes that
/// responded.
async fn check_not_copied(
    options: &NodeOptions,
    data_dir: &DataDir,
    identity_dir: &Path,
) -> Result<BTreeSet<NodeId>, NodeOpenError> {
    // Ignore an unreadable identity here; `resolve_identity` reports that error later.
    let identity = match identity::read(identity_dir) {
        Ok(Some(identity)) if identity.is_initialized => identity,
        Ok(_) | Err(_) => return Ok(BTreeSet::new()),
    };

    check_owner(
        &[data_dir.subdir("journal"), data_dir.subdir("control")],
        identity.cluster,
        identity.node,
    )?;
    copies::probe_other_nodes(&identity, identity_dir, options.join_token.as_ref()).await
}

/// Writes this node's id and name to the flight recorder, the buffer from which crash reports are
/// built. Also writes the names of the operations that those reports count.
fn record_identity_for_crash_reports(identity: &Identity) {
    let operation_names = OPERATIONS
        .iter()
        .map(|(_, name)| (*name).to_owned())
        .collect();
    flight::record_identity(&WorkerIdentity {
        node: identity.node.0,
        name: identity.name.clone(),
        operation_names,
    });
}

/// Makes the identity files unreadable for other users, and logs each file that was readable.
fn restrict_identity_files(identity_dir: &Path) -> Result<(), NodeOpenError> {
    for path in identity::restrict_to_owner(identity_dir)? {
        tracing::warn!(path = %path.display(), "other users could read this file; it is closed to them now (mode 0600)");
    }
    Ok(())
}

/// This node's identity, peer listener and addresses, which are known before the stored data is
/// opened. `known_peers` holds the peers named in the join response, and is empty unless the node
/// has just joined.
struct ResolvedIdentity {
    identity: Identity,
    known_peers: Vec<ExistingMember>,
    listener: Option<TransportSettings>,
    address_source: AdvertisedAddresses,
    advertised_addresses: Vec<String>,
}

/// Reads this node's identity. A new node founds a cluster or joins one.
async fn resolve_identity(
    options: &NodeOptions,
    data_dir: &DataDir,
    identity_dir: &Path,
) -> Result<ResolvedIdentity, NodeOpenError> {
    let stored_identity = identity::read(identity_dir)?;

    // A port in use is the most common mistake. Bind first, so that this failure occurs before an
    // identity is created or a join request is sent.
    let listener = bind_peer_listener(options, stored_identity.as_ref())?;
    let address_source = choose_address_source(options, listener.as_ref());
    let advertised_addresses = resolve_addresses(&address_source);

    let (identity, known_peers) = match (stored_identity, &options.join_token) {
        (Some(identity), Some(token))
            if !identity::replacement::is_current_or_former(
                identity_dir,
                token.authority_hash,
            )? =>
        {
            unused::change_cluster(
                data_dir,
                &identity,
                token,
                &joining_machine(options, &advertised_addresses),
            )
            .await?
        }
        // The node was admitted, but exited before the cluster's state arrived. The cause may have
        // been a wrong advertised address, so join again with the current addresses.
        (Some(identity), Some(token)) if identity.has_joined && !identity.is_initialized => {
            join::join(
                identity_dir,
                token,
                &joining_machine(options, &advertised_addresses),
            )
            .await?
        }
        (Some(identity), join_token) => {
            if join_token.is_some() {
                tracing::info!(cluster = %identity.cluster, "this node is in that cluster already; the join token is not used");
            }
            (identity, Vec::new())
        }
        (None, None) => {
            check_has_no_data(data_dir)?;
            (identity::create(identity_dir, &options.name)?, Vec::new())
        }
        (None, Some(token)) => {
            check_has_no_data(data_dir)?;
            join::join(
                identity_dir,
                token,
                &joining_machine(options, &advertised_addresses),
            )
            .await?
        }
    };

    Ok(ResolvedIdentity {
        identity,
        known_peers,
        listener,
        address_source,
        advertised_addresses,
    })
}

fn joining_machine(options: &NodeOptions, advertised_addresses: &[String]) -> JoiningMachine {
    JoiningMachine {
        name: options.name.clone(),
        zone: options
            .zone
            .clone()
            .unwrap_or_else(|| ZONE_DEFAULT.to_owned()),
        weight: options.weight.unwrap_or(NODE_WEIGHT_DEFAULT),
        addresses: advertised_addresses.to_vec(),
        url: None,
    }
}

/// Binds the listen address for peer connections. A standalone node starts even if binding fails,
/// because another node on this machine may be using the port.
fn bind_peer_listener(
    options: &NodeOptions,
    stored_identity: Option<&Identity>,
) -> Result<Option<TransportSettings>, NodeOpenError> {
    let Some(address) = options.peer_listen_address else {
        return Ok(None);
    };

    let needs_peers =
        options.join_token.is_some() || stored_identity.is_some_and(|identity| identity.has_joined);
    match TransportSettings::bind(address) {
        Ok(settings) => Ok(Some(settings)),
        Err(source) if needs_peers => Err(NodeOpenError::PeerListen { address, source }),
        Err(source) => {
            tracing::warn!(%address, %source, "no other node can be let in: this address is not to be had");
            Ok(None)
        }
    }
}

/// Marks the first start as complete.
fn confirm_first_start(identity_dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    if identity.is_initialized {
        return Ok(());
    }

    identity::mark_initialized(identity_dir, identity)?;
    join::delete_join_nonce(identity_dir);

    let message = if identity.has_joined {
        "this node is one of a cluster now"
    } else {
        "a new cluster of one begins"
    };
    tracing::info!(cluster = %identity.cluster, "{message}");
    Ok(())
}

/// Refuses to start a cluster member without a peer listener. Such a node would appear healthy
/// without participating in the cluster.
fn require_peer_listener(
    options: &NodeOptions,
    transport: &GossipTransport,
    state: &control::State,
) -> Result<(), NodeOpenError> {
    let has_other_members = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count()
        > 1;
    if transport.peers.is_some() || !has_other_members {
        return Ok(());
    }

    let reason = match options.peer_listen_address {
        Some(address) => format!("{address} is taken, or not an address of this machine"),
        None => "peer_listen is `none`".to_owned(),
    };
    // A failed bind is transient, because the machine may get the configured address some time
    // after booting. Without `is_transient`, the exit code would indicate a bad configuration, and
    // systemd would not restart the service.
    Err(NodeOpenError::NoPeerListener {
        why: reason,
        is_transient: options.peer_listen_address.is_some(),
    })
}

/// Collects what this node announces about itself to the cluster.
fn build_declaration(
    options: &NodeOptions,
    address_source: AdvertisedAddresses,
    addresses: Vec<String>,
) -> NodeDeclaration {
    let layout_commit = match options.is_layout_commit_manual {
        Some(true) => Some(LayoutCommit::Manual),
        Some(false) => Some(LayoutCommit::Auto),
        None => None,
    };

    NodeDeclaration {
        advertised: address_source,
        addresses,
        zone: options.zone.clone(),
        weight: options.weight,
        layout_commit,
    }
}

/// Decides which addresses this node advertises: the configured `advertise` addresses, or else the
/// listener's address. With a wildcard listener, all addresses of this machine are advertised.
fn choose_address_source(
    options: &NodeOptions,
    listener: Option<&TransportSettings>,
) -> AdvertisedAddresses {
    let bound_address = listener.and_then(|settings| settings.listener.local_addr().ok());
    let Some(bound_address) = bound_address else {
        return AdvertisedAddresses::Fixed(Vec::new());
    };

    if !options.advertised_addresses.is_empty() {
        return AdvertisedAddresses::Fixed(
            options
                .advertised_addresses
                .iter()
                .map(|name| with_port(name, bound_address.port()))
                .collect(),
        );
    }

    if bound_address.ip().is_unspecified() {
        AdvertisedAddresses::AllInterfaces {
            port: bound_address.port(),
        }
    } else {
        AdvertisedAddresses::Fixed(vec![bound_address.to_string()])
    }
}

/// Returns the concrete addresses that this node advertises to its peers.
fn resolve_addresses(address_source: &AdvertisedAddresses) -> Vec<String> {
    match address_source {
        // No interface has a usable address yet. Until the network is up, only nodes on this
        // machine can reach this node.
        AdvertisedAddresses::AllInterfaces { port } if address_source.addresses(&[]).is_empty() => {
            vec![format!("127.0.0.1:{port}")]
        }
        AdvertisedAddresses::AllInterfaces { .. } | AdvertisedAddresses::Fixed(_) => {
            address_source.addresses(&[])
        }
    }
}

/// Saves the incarnation number of this run. Also restores the store's purge floors and highest
/// purged timestamps, which record past tombstone purges, from the marks file. Call it before any
/// replicated write arrives, because without those records the write could resurrect deleted data.
fn begin_incarnation(marks_file: &MarksFile, incarnation_number: u64, store: &DiskStore) {
    incarnation::save_number(marks_file, incarnation_number);
    marks_file.read(|marks| {
        for (partition, purge_floor) in &marks.purge_floors {
            store.raise_purge_floor(*partition, *purge_floor);
        }
        for (partition, purged_timestamp) in &marks.highest_purged_timestamps {
            store.raise_purged_timestamp(*partition, Some(*purged_timestamp));
        }
    });
}

/// Creates the inbox and, if there is a listener, starts the transport that delivers to the inbox.
fn start_transport(
    identity_dir: &Path,
    identity: &Identity,
    listener: Option<TransportSettings>,
    incarnation: Incarnation,
) -> Result<(GossipTransport, Arc<NodeInbox>), NodeOpenError> {
    let (inbox, gossip_receiver) = NodeInbox::new();
    let inbox = Arc::new(inbox);
    let Some(listener) = listener else {
        return Ok((
            GossipTransport {
                peers: None,
                gossip: gossip_receiver,
            },
            inbox,
        ));
    };

    let PeerCredentials {
        ca_certificates: authority_pem,
        certificate_chain: certificate_pem,
        key: key_pem,
    } = peer::read(identity_dir, identity)?;
    let peer_identity = PeerIdentity {
        cluster: identity.cluster,
        node: identity.node,
        authority_pem,
        certificate_pem,
        key_pem,
    };

    let dyn_inbox = Arc::clone(&inbox) as Arc<dyn Inbox>;
    let start_result = Peers::start(
        TransportSettings {
            incarnation: Some(incarnation),
            ..listener
        },
        &peer_identity,
        dyn_inbox,
    );
    let peers = start_result.map_err(|source| NodeOpenError::Io {
        doing: "listening to other nodes",
        source,
    })?;

    Ok((
        GossipTransport {
            peers: Some(peers),
            gossip: gossip_receiver,
        },
        inbox,
    ))
}

/// Opens the Raft group, or creates its journal at the first start.
async fn open_raft_group(
    data_dir: &DataDir,
    identity: &Identity,
    journal_identity: recovery::JournalIdentity,
    peer_lanes: &Arc<PeerLanes>,
    poison_handler: OnPoison,
) -> Result<(Group, RecoveryReport), NodeOpenError> {
    let start_mode = match (identity.is_initialized, identity.has_joined) {
        (true, _) => group::StartMode::Existing,
        (false, false) => group::StartMode::Bootstrap(journal_identity),
        (false, true) => group::StartMode::Join(journal_identity),
    };

    let raft_transport = Arc::clone(peer_lanes) as Arc<dyn RaftTransport>;
    let open_result = Group::open(
        &data_dir.subdir("control"),
        identity.node,
        start_mode,
        raft_transport,
        poison_handler,
    )
    .await;
    let (group, report) = open_result.map_err(NodeOpenError::ControlJournal)?;

    group.maintain_state_copy(&data_dir.subdir("control"), identity.cluster);
    let identity_dir = data_dir.subdir("identity");
    group.format_level_hook().set(Box::new(move |format_level| {
        identity::record_format_level(&identity_dir, format_level).map_err(std::io::Error::other)
    }));
    Ok((group, report))
}

/// Suspends this node's Raft voting if there are other voters, and returns whether there are. Must
/// be called before the Raft group handles messages. Voting resumes once `cluster::durability` has
/// confirmed that the node has lost no votes or log entries.
fn suspend_voting(group: &Group, identity: &Identity, durability_file: &DurabilityFile) -> bool {
    let has_other_voters = identity.is_initialized && group.has_other_voters();
    if has_other_voters {
        let has_lost_raft_state = durability_file.read(|state| state.has_lost_raft_state);
        group.set_vote_guard(if has_lost_raft_state {
            VoteGuard::CollectingTerms
        } else {
            VoteGuard::Checking
        });
    }
    has_other_voters
}

/// Registers peers with the transport: those named in the join response, and the members in the
/// control state.
fn register_peers(peers: &Peers, known_peers: Vec<ExistingMember>, state: &control::State) {
    for peer in known_peers {
        peers.add_member(peer.node, peer.addresses);
    }

    for (node_id, member) in state.members.iter() {
        if state.member(*node_id).is_some() {
            peers.add_member(*node_id, member.addresses.clone());
        }
    }
}

/// Locks the directory, waiting up to [`LOCK_TIMEOUT`].
async fn lock_data_dir(path: &Path) -> Result<DataDir, DataDirError> {
    let deadline = time::mono() + LOCK_TIMEOUT;
    loop {
        match DataDir::open(path) {
            Err(DataDirError::InUse { .. }) if time::mono() < deadline => {
                tokio::time::sleep(LOCK_POLL_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// Refuses to create a new node in a directory that has data but no identity file. A first start
/// would replace the existing storage index with an empty one.
fn check_has_no_data(data_dir: &DataDir) -> Result<(), IdentityError> {
    let path = data_dir.subdir("identity").join("node.json");
    for name in ["journal", "control", "index"] {
        let has_files = std::fs::read_dir(data_dir.subdir(name))
            .map(|mut files| files.next().is_some())
            .map_err(|source| IdentityError::Io {
                path: data_dir.subdir(name),
                source,
            })?;
        if has_files {
            let reason =
                format!("it is missing, though {name} holds a node's data; nothing was changed");
            return Err(IdentityError::Damaged { path, reason });
        }
    }
    Ok(())
}

/// Logs the result of a journal replay: any truncated write, any repairs, and the number of
/// replayed records.
fn log_replay(journal: &'static str, report: &RecoveryReport) {
    if let Some(truncation) = &report.truncated_group {
        tracing::warn!(
            journal,
            group = truncation.group_number,
            bytes = truncation.zeroed_bytes,
            records = truncation.record_count,
            "an unfinished last write was cut off; it was never acked"
        );
    }
    for repair in &report.repairs {
        tracing::warn!(journal, "{repair}");
    }
    tracing::info!(
        journal,
        groups = report.replayed_groups,
        records = report.replayed_records,
        "journal replayed"
    );
}
