//! Implements `ringfort recover control`, for use when a majority of the Raft group's voters is
//! permanently lost. The command runs on a stopped node (the survivor), and lets that node continue
//! alone.
//!
//! The command first queries all reachable nodes. It does nothing if one of them has a newer Raft
//! log than the survivor, or if a majority can still vote. If a peer's Raft log has diverged from
//! the survivor's, recovery is allowed even with a majority, and the survivor's log wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::Serialize;

use crate::blackbox::holders;
use crate::doctor::offline;
use crate::doctor::offline::{OfflineError, to_offline_error};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_base::time;
use ringfort_cluster::peers::PeerLanes;
use ringfort_control::recover;
use ringfort_control::recover::SurvivorState;
use ringfort_control::types::EntryId;
use ringfort_net::peer::trouble;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_net::peer::{Inbox, LaneState, Peers, TransportSettings};
use ringfort_net::tls::PeerIdentity;
use ringfort_net::tls::pins::PresentedCertificates;
use ringfort_net::wire::Lane;
use ringfort_proto::control::State;
use ringfort_proto::control::history::LogSummary;
use ringfort_proto::control::recovery::Recovery;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::join::join_all;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::{Identity, peer};
use ringfort_store::memory::{DurabilityFile, JournalState};
use ringfort_store::{identity, memory};

#[cfg(test)]
mod tests;

/// How long to retry an unresponsive node before it counts as lost. This allows several connection
/// attempts on a slow link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two attempts to reach a node.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A voter of the Raft group, as the surviving node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VoterView {
    pub id: NodeId,
    pub name: String,
    /// The voter's status, as text.
    #[serde(rename = "found")]
    pub status: String,
}

/// The status of the voters, and what a recovery from this node would lose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RecoveryPlan {
    pub node: NodeId,
    pub cluster: String,
    /// The Raft group's current generation. Each recovery starts the next generation.
    pub generation: u64,
    pub voters: Vec<VoterView>,
    /// The unreachable voters, which the recovery removes permanently.
    #[serde(rename = "lost")]
    pub lost_voters: Vec<NodeId>,
    /// What the recovery loses, one sentence per item.
    #[serde(rename = "given_up")]
    pub losses: Vec<String>,
    /// The buckets that exist only in a peer's diverged Raft log. The recovery deletes them with
    /// their data.
    pub dropped_buckets: BTreeSet<String>,
    /// The path to which the old `control` directory (the Raft state) was moved. Null if no
    /// recovery was done.
    #[serde(rename = "kept_as")]
    pub old_control_path: Option<String>,
}

#[derive(Debug)]
pub enum RecoveryOutcome {
    /// There is nothing to recover, or the recovery should run on another node. Nothing was
    /// changed.
    Refused(Refusal),
    /// A dry run: the plan shows what a recovery would lose. Nothing was changed.
    DryRun(RecoveryPlan),
    Recovered(RecoveryPlan),
    /// An earlier attempt was interrupted before its last step, and this call completed it.
    CompletedEarlierAttempt,
}

/// Why this node must not continue alone.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("machine {node} is no member of this cluster any more, so that it cannot go on for it")]
    NotAMember { node: NodeId },
    #[error("the cluster went on without this node: machine {peer} is of a later generation")]
    LaterGeneration { peer: NodeId },
    #[error("the cluster went on without this node: machine {peer} says: {why}")]
    Removed { peer: NodeId, why: String },
    #[error(
        "the cluster may have gone on without this node: {why}; if that machine is the outdated one, stop it"
    )]
    UntrustedPeer { why: String },
    #[error("machine {peer} can be reached and knows more than this one; recover there instead")]
    PeerAhead { peer: NodeId },
    #[error(
        "a majority of the voters is there, this node included: nothing is lost; start this node"
    )]
    HasMajority,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PeerResponse {
    /// The peer is up. Holds the id of its last Raft log entry.
    Up(Option<EntryId>),
    /// The peer is up, but may not vote, because it has lost a part of its Raft state on disk.
    /// Holds the id of its last Raft log entry.
    NotVoting(Option<EntryId>),
    /// The peer is up, and its Raft log has diverged from this node's.
    Diverged {
        peer_only_buckets: Vec<String>,
        /// A description of the latest change in the peer's log.
        last_change: String,
    },
    /// The peer is in a later generation, so another recovery has already happened.
    NewerGeneration,
    /// The peer reports that this node was removed.
    Removed(String),
    /// The peer claims to be in this cluster, but its key or its certificate authority is not
    /// trusted.
    Untrusted(String),
    /// The peer did not respond, for this reason.
    Unresponsive(String),
}

/// Plans a recovery from the node in `data_dir`. With `accept_loss`, also carries it out, which
/// makes the node the only voter. If an earlier recovery was interrupted before its last step,
/// completes that one instead, even without `accept_loss`.
///
/// A failed call may still have changed the data directory: see `assign_new_journal_id`.
pub async fn recover(data_dir: &Path, accept_loss: bool) -> Result<RecoveryOutcome, OfflineError> {
    let dir = offline::lock_data_dir(data_dir)?;
    let identity = identity::read(&dir.subdir("identity")).map_err(to_offline_error)?;
    let identity = identity
        .filter(|identity| identity.is_initialized)
        .ok_or_else(|| to_offline_error("no node was fully born here"))?;

    if recover::finish_interrupted_replace(&dir.subdir("control")).map_err(to_offline_error)? {
        return Ok(RecoveryOutcome::CompletedEarlierAttempt);
    }

    let survivor = recover::read_survivor(&dir.subdir("control")).map_err(to_offline_error)?;
    let responses = probe_all(&dir, &identity, &survivor).await?;
    let this_node_may_vote = !memory::read(&dir.subdir("journal"))
        .map_err(to_offline_error)?
        .is_some_and(|metadata| metadata.has_lost_raft_state);
    let lost_voters =
        match find_lost_voters(identity.node, this_node_may_vote, &survivor, &responses) {
            Ok(lost_voters) => lost_voters,
            Err(reason) => return Ok(RecoveryOutcome::Refused(reason)),
        };

    let plan = build_plan(
        &identity,
        &survivor,
        &responses,
        &lost_voters,
        &holders::last_log_times(data_dir),
    );
    if !accept_loss {
        return Ok(RecoveryOutcome::DryRun(plan));
    }

    let attribution = Caller::local().attribution();
    let recovery = Recovery {
        generation: survivor.state.generation.saturating_add(1),
        lost_voters,
        author: attribution,
    };
    let old_control_path = offline::unused_sibling_path(&dir.subdir("control"));
    assign_new_journal_id(&dir).map_err(to_offline_error)?;
    recover::recover(
        &dir.subdir("control"),
        &old_control_path,
        identity.node,
        recovery,
    )
    .map_err(to_offline_error)?;
    Ok(RecoveryOutcome::Recovered(RecoveryPlan {
        old_control_path: Some(old_control_path.display().to_string()),
        ..plan
    }))
}

/// Assigns a new ID to the journal (write-ahead log) that stores the Raft log. Peers detect data
/// loss by remembering the highest position for each journal ID, and a recovery resets the
/// position. With the old ID, the reset would look like data loss, and the only voter would be
/// barred from voting.
fn assign_new_journal_id(dir: &DataDir) -> std::io::Result<()> {
    let (durability_file, _) = DurabilityFile::open(&dir.subdir("journal"))?;
    let new_journal_state = JournalState {
        journal_id: rng::nonzero_u64()?,
        unconfirmed_group: None,
    };
    durability_file.update(|stored| stored.raft_journal = new_journal_state)
}

/// Returns the unreachable voters that a recovery removes, or the reason why this node must not
/// continue alone.
fn find_lost_voters(
    this_node: NodeId,
    this_node_may_vote: bool,
    survivor: &SurvivorState,
    responses: &BTreeMap<NodeId, PeerResponse>,
) -> Result<BTreeSet<NodeId>, Refusal> {
    let members = &survivor.members;
    if survivor.state.member(this_node).is_none() {
        return Err(Refusal::NotAMember { node: this_node });
    }

    for (&peer, response) in responses {
        match response {
            PeerResponse::NewerGeneration => return Err(Refusal::LaterGeneration { peer }),
            PeerResponse::Removed(why) => {
                return Err(Refusal::Removed {
                    peer,
                    why: why.clone(),
                });
            }
            PeerResponse::Untrusted(why) => {
                return Err(Refusal::UntrustedPeer { why: why.clone() });
            }
            PeerResponse::Up(last_entry) | PeerResponse::NotVoting(last_entry)
                if *last_entry > survivor.last_entry =>
            {
                return Err(Refusal::PeerAhead { peer });
            }
            PeerResponse::Up(_)
            | PeerResponse::NotVoting(_)
            | PeerResponse::Diverged { .. }
            | PeerResponse::Unresponsive(_) => {}
        }
    }

    let response_of = |node: u64| responses.get(&NodeId(node));
    let is_reachable = |node| {
        node == this_node.0
            || !matches!(
                response_of(node),
                None | Some(PeerResponse::Unresponsive(_))
            )
    };
    let has_diverged_peer = responses
        .values()
        .any(|response| matches!(response, PeerResponse::Diverged { .. }));
    let can_vote = |node| {
        if node == this_node.0 {
            this_node_may_vote
        } else {
            matches!(response_of(node), Some(PeerResponse::Up(_)))
        }
    };
    if !has_diverged_peer
        && (members.is_majority(can_vote) || members.is_majority(|node| node == this_node.0))
    {
        return Err(Refusal::HasMajority);
    }

    Ok(members
        .voters
        .iter()
        .flatten()
        .filter(|node| !is_reachable(**node))
        .copied()
        .map(NodeId)
        .collect())
}

fn build_plan(
    identity: &Identity,
    survivor: &SurvivorState,
    responses: &BTreeMap<NodeId, PeerResponse>,
    lost_voters: &BTreeSet<NodeId>,
    last_seen_times: &BTreeMap<NodeId, String>,
) -> RecoveryPlan {
    let state = &survivor.state;
    let name_of = |node: &NodeId| {
        state
            .members
            .get(node)
            .map_or_else(|| "?".to_owned(), |member| member.name.clone())
    };
    let voters: BTreeSet<NodeId> = survivor
        .members
        .voters
        .iter()
        .flatten()
        .copied()
        .map(NodeId)
        .collect();
    let describe_status = |node: &NodeId| match responses.get(node) {
        _ if *node == identity.node => "this node".to_owned(),
        Some(PeerResponse::Up(_)) => "is there, and knows no more".to_owned(),
        Some(PeerResponse::NotVoting(_)) => {
            "is there, but has lost its vote; it stays a member".to_owned()
        }
        Some(PeerResponse::Diverged { .. }) => {
            "is there, and has another history; it stays a member".to_owned()
        }
        // Show when the node was last seen, because a node that was up a moment ago may only be
        // restarting.
        Some(PeerResponse::Unresponsive(why) | PeerResponse::Untrusted(why)) => {
            match last_seen_times.get(node) {
                Some(last_seen_at) => {
                    format!("not reached: {why}; its last message came at {last_seen_at}")
                }
                None => format!("not reached: {why}"),
            }
        }
        Some(PeerResponse::NewerGeneration | PeerResponse::Removed(_)) | None => {
            "not reached".to_owned()
        }
    };
    let voter_view = |node: &NodeId| VoterView {
        id: *node,
        name: name_of(node),
        status: describe_status(node),
    };

    let mut losses = describe_losses(survivor, lost_voters);
    let mut dropped_buckets = BTreeSet::new();

    for (node, response) in responses {
        let PeerResponse::Diverged {
            peer_only_buckets,
            last_change,
        } = response
        else {
            continue;
        };
        losses.push(format!(
            "the other history of machine {node}, whose last change is of {last_change}"
        ));
        dropped_buckets.extend(peer_only_buckets.iter().cloned());
    }
    losses.extend(
        dropped_buckets
            .iter()
            .map(|name| format!("bucket `{name}` of the other history, with its data")),
    );

    RecoveryPlan {
        node: identity.node,
        cluster: identity.cluster.to_string(),
        generation: state.generation,
        voters: voters.iter().map(voter_view).collect(),
        lost_voters: lost_voters.iter().copied().collect(),
        losses,
        dropped_buckets,
        old_control_path: None,
    }
}

/// Lists what is lost if a recovery removes `lost_voters`, one sentence per item.
fn describe_losses(survivor: &SurvivorState, lost_voters: &BTreeSet<NodeId>) -> Vec<String> {
    let state = &survivor.state;
    let lost_node_ids = lost_voters
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let last_change = state.describe_last_change();
    let uncommitted_count = survivor
        .last_entry
        .map_or(0, |id| id.index)
        .saturating_sub(survivor.last_committed.map_or(0, |id| id.index));

    let is_lost = |node: &NodeId| lost_voters.contains(node);
    let affected_partition_count = state
        .layout
        .assignments()
        .filter(|(_, assignment)| {
            assignment
                .lists()
                .any(|list| list.owners.iter().any(is_lost))
        })
        .count();

    let mut losses = vec![format!(
        "every change of buckets, tokens, users, nodes and owners that other nodes took and this node did not receive; the \
         last one it knows is of {last_change}"
    )];
    if !lost_voters.is_empty() {
        losses.push(format!(
            "nodes {lost_node_ids} themselves: they are refused for ever, whatever they still have"
        ));
    }
    if uncommitted_count > 0 {
        losses
            .push(format!("certainty: the last {uncommitted_count} entries it has may never have been confirmed; they take effect"));
    }
    if affected_partition_count > 0 {
        losses.push(format!(
            "no value yet: nodes {lost_node_ids} own data in {affected_partition_count} of 256 partitions, and what only they had is given up \
             when you say so for each (`ringfort remove NODE --accept-loss`)"
        ));
    }
    losses
}

/// Receives the peers' messages while they are probed. Ignores all messages except reports that
/// this node was removed from the cluster.
struct RemovalInbox {
    /// The reason that each peer gave for the removal.
    removals: Mutex<BTreeMap<NodeId, String>>,
    state: State,
}

impl Inbox for RemovalInbox {
    fn on_message(&self, _from: NodeId, _lane: Lane, _body: Vec<u8>) {}

    fn on_request(&self, _from: NodeId, _lane: Lane, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn on_join_request(&self, _from: SocketAddr, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn is_key_trusted(&self, certificates: &PresentedCertificates) -> bool {
        certificates.is_trusted_by(&self.state)
    }

    fn may_use_control_lane(&self, _node: NodeId) -> bool {
        false
    }

    fn on_duplicate_node(&self, _duplicate: DuplicateNode) {}

    fn on_local_removal(&self, peer: NodeId, why: &str) {
        self.removals.lock().insert(peer, why.to_owned());
    }
}

/// Requests the status of all other members concurrently.
async fn probe_all(
    dir: &DataDir,
    identity: &Identity,
    survivor: &SurvivorState,
) -> Result<BTreeMap<NodeId, PeerResponse>, OfflineError> {
    let state = &survivor.state;
    let other_members = state
        .members
        .iter()
        .filter(|(id, _)| **id != identity.node && state.member(**id).is_some());
    let other_members: BTreeMap<NodeId, Vec<String>> = other_members
        .map(|(id, member)| (*id, member.addresses.clone()))
        .collect();
    if other_members.is_empty() {
        return Ok(BTreeMap::new());
    }

    let tls_files = peer::read(&dir.subdir("identity"), identity).map_err(to_offline_error)?;
    let peer_identity = PeerIdentity {
        cluster: identity.cluster,
        node: identity.node,
        authority_pem: tls_files.ca_certificates,
        certificate_pem: tls_files.certificate_chain,
        key_pem: tls_files.key,
    };

    // Bind to any loopback port. This process only makes outgoing calls, and never advertises the
    // address.
    let settings =
        TransportSettings::bind(SocketAddr::from(([127, 0, 0, 1], 0))).map_err(to_offline_error)?;
    let inbox = Arc::new(RemovalInbox {
        removals: Mutex::default(),
        state: state.clone(),
    });
    let peers = Peers::start(settings, &peer_identity, Arc::<RemovalInbox>::clone(&inbox))
        .map_err(to_offline_error)?;
    for (node, addresses) in &other_members {
        peers.add_member(*node, addresses.clone());
    }
    // One of this stopped node's addresses may have been reassigned to a peer. So, as a last
    // resort, also try to reach the peers at this node's addresses.
    peers.set_former_addresses(
        state
            .member(identity.node)
            .map(|member| member.addresses.clone())
            .unwrap_or_default(),
    );

    // A lane is the connection to a peer for one class of traffic.
    let lanes = PeerLanes::new(Some(peers.clone()));
    let probes = other_members
        .keys()
        .map(|node| probe_peer(&lanes, &peers, &inbox, *node, survivor));
    let responses = join_all(probes).await;
    peers.close().await;
    Ok(other_members.into_keys().zip(responses).collect())
}

/// Requests the status of one member, and retries until [`PROBE_TIMEOUT`] has passed.
async fn probe_peer(
    lanes: &PeerLanes,
    peers: &Peers,
    inbox: &RemovalInbox,
    node: NodeId,
    survivor: &SurvivorState,
) -> PeerResponse {
    let generation = survivor.state.generation;
    let deadline = time::mono() + PROBE_TIMEOUT;
    loop {
        let time_left = deadline.saturating_duration_since(time::mono());
        match recover::request_status(lanes, node, generation, time_left).await {
            Ok(recover::PeerStatus::Status(status)) => {
                if let Some(peer_history) =
                    recover::compare_history(lanes, node, survivor, PROBE_TIMEOUT).await
                    && has_diverged_history(survivor, status.last_entry, &peer_history.log_summary)
                {
                    let is_missing = |id: &_| {
                        survivor
                            .state
                            .buckets
                            .values()
                            .all(|bucket| bucket.id != *id)
                    };
                    let missing_locally = peer_history
                        .buckets
                        .into_iter()
                        .filter(|(_, id)| is_missing(id))
                        .map(|(name, _)| name);
                    let peer_only_buckets = peer_history
                        .buckets_since_fork
                        .into_iter()
                        .chain(missing_locally)
                        .collect();
                    return PeerResponse::Diverged {
                        peer_only_buckets,
                        last_change: peer_history.last_change_description,
                    };
                }

                let has_lost_vote =
                    recover::confirms_barred_from_voting(lanes, node, generation, PROBE_TIMEOUT)
                        .await;
                return if has_lost_vote {
                    PeerResponse::NotVoting(status.last_entry)
                } else {
                    PeerResponse::Up(status.last_entry)
                };
            }
            Ok(recover::PeerStatus::NewerGeneration) => return PeerResponse::NewerGeneration,
            Err(_no_response) => {}
        }

        if let Some(why) = inbox.removals.lock().get(&node) {
            return PeerResponse::Removed(why.clone());
        }

        let lane_statuses = peers
            .links()
            .into_iter()
            .filter(|link| link.node == node)
            .flat_map(|link| link.lanes);
        if let Some(failure) = lane_statuses
            .filter_map(|lane| lane.last_failure)
            .find(|failure| failure.kind == trouble::ConnectionFailureKind::Untrusted)
        {
            return PeerResponse::Untrusted(failure.text);
        }

        if time_left <= PROBE_RETRY_INTERVAL {
            return PeerResponse::Unresponsive(describe_no_response(peers, node));
        }
        tokio::time::sleep(PROBE_RETRY_INTERVAL).await;
    }
}

/// Returns whether the Raft logs of the survivor and a peer have diverged, meaning that the newer
/// log lacks an entry that the other node has already applied.
fn has_diverged_history(
    survivor: &SurvivorState,
    peer_last_entry: Option<EntryId>,
    peer_summary: &LogSummary,
) -> bool {
    let (newer_summary, older_summary) = if peer_last_entry > survivor.last_entry {
        (peer_summary, &survivor.log_summary)
    } else {
        (&survivor.log_summary, peer_summary)
    };
    newer_summary.contains(older_summary) == Some(false)
}

fn describe_no_response(peers: &Peers, node: NodeId) -> String {
    let link = peers.links().into_iter().find(|link| link.node == node);
    let lane = link.and_then(|link| {
        link.lanes
            .into_iter()
            .find(|lane| lane.lane == Lane::Control)
    });
    match lane {
        Some(lane) if lane.state == LaneState::Up => {
            "it is connected and does not answer".to_owned()
        }
        Some(lane) => lane
            .last_failure
            .map_or_else(|| "no answer".to_owned(), |failure| failure.text),
        None => "no answer".to_owned(),
    }
}
