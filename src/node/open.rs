//! Opens a node from its data directory: its identity, the control state (the cluster's metadata,
//! which a Raft group replicates) and the store. A new directory becomes a cluster of one. An
//! interrupted first start resumes.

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
use ringfort_control::lane::RaftLane;
use ringfort_net::peer::{Inbox, Peers, TransportSettings};
use ringfort_net::tls::PeerIdentity;
use ringfort_net::wire::hello::Incarnation;
use ringfort_proto::cluster::durability::VoteGuard;
use ringfort_proto::cluster::join::Neighbour;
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

/// Opens or creates a node. Returns when every acknowledged write is readable. `on_poison` makes
/// the callback that a journal calls after a fatal write error.
pub async fn open(
    options: NodeOptions,
    on_poison: impl Fn() -> OnPoison,
) -> Result<OpenNode, NodeOpenError> {
    let data_dir = lock_data_dir(&options.data_dir).await?;
    unused::finish_cluster_change(&data_dir)?;

    let identity_dir = data_dir.subdir("identity");
    // A copied directory would act under another machine's identity, so check for a copy before any
    // peer connection. The check must also precede `note_stage` below: after that call, the
    // supervisor process treats the directory as this node's and reports an exit to the peers.
    let other_nodes = check_not_copied(&options, &data_dir, &identity_dir).await?;
    flight::note_stage(Stage::HoldsDataDir);

    let ResolvedIdentity {
        identity,
        neighbours,
        listener,
        reachable_at,
        advertised,
    } = resolve_identity(&options, &data_dir, &identity_dir).await?;
    record_worker_identity(&identity);
    let declaration = declaration(&options, reachable_at, advertised);

    restrict_identity_files(&identity_dir)?;
    let authority = Authority::read(&identity_dir)?;

    let io_error = |doing| move |source| NodeOpenError::Io { doing, source };
    let journal_identity = recovery::JournalIdentity {
        cluster: identity.cluster,
        node: identity.node,
        generation: 0,
        tag: rng::nonzero_u64().map_err(io_error("asking for randomness"))?,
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
    let (raft, control_report) =
        open_raft_group(&data_dir, &identity, journal_identity, &lanes, on_poison()).await?;
    let start_positions = StartPositions {
        incarnation: incarnation.number,
        data_position: 0,
        control_position: control_report.last_group,
        has_other_voters: suspend_voting(&raft, &identity, &durability_file),
    };

    require_peer_listener(&options, &transport, &raft.state())?;
    copies::refuse_outdated_copy(identity.node, &other_nodes, &raft.state())?;

    inbox.set_group(raft.clone());
    connect_to_peers(&transport, neighbours, &raft.state(), identity.node);
    log_replay("control", &control_report);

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

    // `begin_incarnation` must come after the store is opened: it writes to the journal's
    // directory, which has to be empty when the first start opens the store.
    begin_incarnation(&marks_file, incarnation.number, &store);

    // The time of the previous start (an incarnation number is also a timestamp). A node that has
    // just joined uses 0, because it receives values that were written before its first start.
    let previous_start_ms = last_start_ms.or(identity.has_joined.then_some(0));
    let clock = WallClock::open(&data_dir.subdir("journal"), previous_start_ms)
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

/// Returns the incarnation that identifies this start of the node to its peers.
fn next_incarnation(identity: &Identity, marks: &MarksFile) -> io::Result<Incarnation> {
    let number = incarnation::next_number(marks);
    if identity.is_initialized {
        incarnation::save_number(marks, number);
    }

    Ok(Incarnation {
        number,
        tie_breaker: rng::nonzero_u64()?,
    })
}

/// Gives the transport the addresses of the other nodes. Also starts fault injection, if an
/// environment variable enables it.
fn connect_to_peers(
    transport: &GossipTransport,
    neighbours: Vec<Neighbour>,
    state: &control::State,
    node: NodeId,
) {
    if let Some(peers) = &transport.peers {
        register_peers(peers, neighbours, state);
        drill::start_fault_injection(peers, node);
    }
    drill::kept::spawn_panic_injector();
}

/// Fails if the journals belong to another node, or if another machine runs with this node's id.
/// Returns the other nodes that responded at the addresses in the join token.
async fn check_not_copied(
    options: &NodeOptions,
    dir: &DataDir,
    identity_dir: &Path,
) -> Result<BTreeSet<NodeId>, NodeOpenError> {
    // `resolve_identity` reports an identity that cannot be read.
    let identity = match identity::read(identity_dir) {
        Ok(Some(identity)) if identity.is_initialized => identity,
        Ok(_) | Err(_) => return Ok(BTreeSet::new()),
    };

    check_owner(
        &[dir.subdir("journal"), dir.subdir("control")],
        identity.cluster,
        identity.node,
    )?;
    copies::probe_other_nodes(&identity, identity_dir, options.join_token.as_ref()).await
}

/// Writes this node's id and name, and the names of the operations whose counts appear in crash
/// reports, to the flight recorder: the buffer from which those reports are made.
fn record_worker_identity(identity: &Identity) {
    let operations = OPERATIONS
        .iter()
        .map(|(_, name)| (*name).to_owned())
        .collect();
    flight::note_identity(&WorkerIdentity {
        node: identity.node.0,
        name: identity.name.clone(),
        operation_names: operations,
    });
}

/// Makes the identity files unreadable for other users, and logs each file that was readable.
fn restrict_identity_files(identity_dir: &Path) -> Result<(), NodeOpenError> {
    for path in identity::restrict_to_owner(identity_dir)? {
        tracing::warn!(path = %path.display(), "other users could read this file; it is closed to them now (mode 0600)");
    }
    Ok(())
}

/// This node's identity, listener and addresses, and the peers that a join response named. All of
/// these are known before the stored data is opened.
struct ResolvedIdentity {
    identity: Identity,
    neighbours: Vec<Neighbour>,
    listener: Option<TransportSettings>,
    reachable_at: AdvertisedAddresses,
    advertised: Vec<String>,
}

/// Reads this node's identity. A new node founds a cluster or joins one.
async fn resolve_identity(
    options: &NodeOptions,
    dir: &DataDir,
    identity_dir: &Path,
) -> Result<ResolvedIdentity, NodeOpenError> {
    let stored_identity = identity::read(identity_dir)?;

    // Bind before an identity is created or a join request is sent, because a port in use is the
    // most common mistake.
    let listener = bind_peer_listener(options, stored_identity.as_ref())?;
    let reachable_at = reachability(options, listener.as_ref());
    let advertised = advertised_addresses(&reachable_at);

    let (identity, neighbours) = match (stored_identity, &options.join_token) {
        (Some(identity), Some(token))
            if !identity::replacement::is_current_or_former(
                identity_dir,
                token.authority_hash,
            )? =>
        {
            unused::switch_cluster(dir, &identity, token, &applicant(options, &advertised)).await?
        }
        // The node was admitted, but exited before the cluster's state arrived. The cause may have
        // been a wrong advertised address, so join again with the current addresses.
        (Some(identity), Some(token)) if identity.has_joined && !identity.is_initialized => {
            join::join(identity_dir, token, &applicant(options, &advertised)).await?
        }
        (Some(identity), join_token) => {
            if join_token.is_some() {
                tracing::info!(cluster = %identity.cluster, "this node is in that cluster already; the join token is not used");
            }
            (identity, Vec::new())
        }
        (None, None) => {
            check_has_no_data(dir)?;
            (identity::create(identity_dir, &options.name)?, Vec::new())
        }
        (None, Some(token)) => {
            check_has_no_data(dir)?;
            join::join(identity_dir, token, &applicant(options, &advertised)).await?
        }
    };

    Ok(ResolvedIdentity {
        identity,
        neighbours,
        listener,
        reachable_at,
        advertised,
    })
}

fn applicant(options: &NodeOptions, advertised: &[String]) -> JoiningMachine {
    JoiningMachine {
        name: options.name.clone(),
        zone: options
            .zone
            .clone()
            .unwrap_or_else(|| ZONE_DEFAULT.to_owned()),
        weight: options.weight.unwrap_or(NODE_WEIGHT_DEFAULT),
        addresses: advertised.to_vec(),
        url: None,
    }
}

/// Binds the address for peers. A standalone node starts even if binding fails, because another
/// node on this machine may be using the port.
fn bind_peer_listener(
    options: &NodeOptions,
    stored_identity: Option<&Identity>,
) -> Result<Option<TransportSettings>, NodeOpenError> {
    let Some(address) = options.peer_listen else {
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
    join::forget_join_request(identity_dir);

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

    let why = match options.peer_listen {
        Some(address) => format!("{address} is taken, or not an address of this machine"),
        None => "peer_listen is `none`".to_owned(),
    };
    // The machine may get the configured address only some time after a boot, so a failed bind is
    // transient. It must not be reported as a configuration error, after which systemd does not
    // restart the service.
    Err(NodeOpenError::NoPeerListener {
        why,
        is_transient: options.peer_listen.is_some(),
    })
}

/// Collects what this node announces about itself to the cluster.
fn declaration(
    options: &NodeOptions,
    reachable_at: AdvertisedAddresses,
    addresses: Vec<String>,
) -> NodeDeclaration {
    let layout_commit = match options.is_layout_commit_manual {
        Some(true) => Some(LayoutCommit::Manual),
        Some(false) => Some(LayoutCommit::Auto),
        None => None,
    };

    NodeDeclaration {
        advertised: reachable_at,
        addresses,
        zone: options.zone.clone(),
        weight: options.weight,
        layout_commit,
    }
}

/// Where other nodes reach this node: at the configured `advertise` addresses, or else at the
/// listener's address. A wildcard listener stands for all addresses of this machine.
fn reachability(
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

/// The addresses that this node gives to its peers.
fn advertised_addresses(reachable_at: &AdvertisedAddresses) -> Vec<String> {
    match reachable_at {
        // The network may come up later. Until then only nodes on this machine can reach this node.
        AdvertisedAddresses::AllInterfaces { port } if reachable_at.addresses(&[]).is_empty() => {
            vec![format!("127.0.0.1:{port}")]
        }
        AdvertisedAddresses::AllInterfaces { .. } | AdvertisedAddresses::Fixed(_) => {
            reachable_at.addresses(&[])
        }
    }
}

/// Saves the incarnation number, which identifies this run of the node. Also restores the purge
/// floors (the watermarks up to which tombstones were purged) from the marks file, before a
/// replicated write can resurrect deleted data.
fn begin_incarnation(marks: &MarksFile, incarnation_number: u64, store: &DiskStore) {
    incarnation::save_number(marks, incarnation_number);
    marks.read(|marks| {
        for (partition, floor) in &marks.purge_floors {
            store.raise_purge_floor(*partition, *floor);
        }
        for (partition, purged_timestamp) in &marks.highest_purged_timestamps {
            store.raise_highest_purged(*partition, Some(*purged_timestamp));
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
    let (inbox, gossip) = NodeInbox::new();
    let inbox = Arc::new(inbox);
    let Some(listener) = listener else {
        return Ok((
            GossipTransport {
                peers: None,
                gossip,
            },
            inbox,
        ));
    };

    let PeerCredentials {
        authority,
        certificate,
        key,
    } = peer::read(identity_dir, identity)?;
    let peer_identity = PeerIdentity {
        cluster: identity.cluster,
        node: identity.node,
        authority,
        certificate,
        key,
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
            gossip,
        },
        inbox,
    ))
}

/// Opens the Raft group, or creates its journal at the first start.
async fn open_raft_group(
    dir: &DataDir,
    identity: &Identity,
    journal_identity: recovery::JournalIdentity,
    lanes: &Arc<PeerLanes>,
    on_poison: OnPoison,
) -> Result<(Group, RecoveryReport), NodeOpenError> {
    let start_mode = match (identity.is_initialized, identity.has_joined) {
        (true, _) => group::StartMode::Existing,
        (false, false) => group::StartMode::Bootstrap(journal_identity),
        (false, true) => group::StartMode::Join(journal_identity),
    };

    let raft_lane = Arc::clone(lanes) as Arc<dyn RaftLane>;
    let open_result = Group::open(
        &dir.subdir("control"),
        identity.node,
        start_mode,
        raft_lane,
        on_poison,
    )
    .await;
    let (group, report) = open_result.map_err(NodeOpenError::ControlJournal)?;

    group.maintain_state_copy(&dir.subdir("control"), identity.cluster);
    let identity_dir = dir.subdir("identity");
    group.format_level_hook().set(Box::new(move |format_level| {
        identity::record_format_level(&identity_dir, format_level).map_err(std::io::Error::other)
    }));
    Ok((group, report))
}

/// Keeps this node from voting in Raft elections until `cluster::durability` has confirmed that it
/// has lost no earlier vote or log entry. Call this function before the Raft group handles
/// messages. Returns whether there are other voters.
fn suspend_voting(group: &Group, identity: &Identity, durability_file: &DurabilityFile) -> bool {
    let has_other_voters = identity.is_initialized && group.has_other_voters();
    if has_other_voters {
        let has_lost_vote_state = durability_file.read(|state| state.has_lost_raft_state);
        group.set_vote_guard(if has_lost_vote_state {
            VoteGuard::CollectingTerms
        } else {
            VoteGuard::Checking
        });
    }
    has_other_voters
}

/// Registers peers with the transport: those named in the join response, and the members in the
/// control state.
fn register_peers(peers: &Peers, neighbours: Vec<Neighbour>, state: &control::State) {
    for neighbour in neighbours {
        peers.add_member(neighbour.node, neighbour.addresses);
    }

    for (id, member) in state.members.iter() {
        if state.member(*id).is_some() {
            peers.add_member(*id, member.addresses.clone());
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

/// Refuses to create a new node in a directory that holds data but has lost its identity file,
/// because a first start would replace the existing storage index with an empty one.
fn check_has_no_data(dir: &DataDir) -> Result<(), IdentityError> {
    let path = dir.subdir("identity").join("node.json");
    for name in ["journal", "control", "index"] {
        let has_files = std::fs::read_dir(dir.subdir(name))
            .map(|mut files| files.next().is_some())
            .map_err(|source| IdentityError::Io {
                path: dir.subdir(name),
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

/// Logs what the replay of a journal has read, cut off and repaired.
fn log_replay(journal: &'static str, report: &RecoveryReport) {
    if let Some(truncation) = &report.truncated_group {
        tracing::warn!(
            journal,
            group = truncation.group,
            bytes = truncation.bytes,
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
