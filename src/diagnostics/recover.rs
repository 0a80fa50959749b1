//! `ringfort recover control` lets a stopped survivor continue alone after a majority of the voters
//! is lost for good. It first asks all reachable nodes. It does nothing if one of them has a later
//! log, or if a majority can still vote. Where two histories have diverged, it makes this node's
//! the one that all follow.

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
use crate::doctor::offline::OfflineError;
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_base::time::{self, WallTime};
use ringfort_cluster::peers::Lanes;
use ringfort_control::recover;
use ringfort_control::recover::SurvivorState;
use ringfort_control::types::EntryId;
use ringfort_net::peer::trouble;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_net::peer::{Inbox, LaneState, Peers, Settings};
use ringfort_net::tls::PeerIdentity;
use ringfort_net::tls::pins::Proof;
use ringfort_net::wire::Lane;
use ringfort_proto::access::audit::{Attribution, Via};
use ringfort_proto::control::State;
use ringfort_proto::control::history::Lineage;
use ringfort_proto::control::recovery::Recovery;
use ringfort_runtime::join::join_all;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::peer::PeerFiles;
use ringfort_store::identity::{Identity, peer};
use ringfort_store::memory::{JournalState, MemoryFile};
use ringfort_store::{identity, memory};

#[cfg(test)]
mod tests;

/// How long to try other nodes before the silent ones count as lost: several connection attempts on
/// a slow link.
const RECOVERY_ASK: Duration = Duration::from_secs(3);
/// The pause between two attempts.
const RECOVERY_ASK_AGAIN: Duration = Duration::from_millis(200);

/// A voter, as the survivor sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VoterView {
    pub id: NodeId,
    pub name: String,
    pub found: String,
}

/// What was found, and what a recovery from this node costs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Survey {
    pub node: NodeId,
    pub cluster: String,
    /// The generation that the recovery ends.
    pub generation: u64,
    pub voters: Vec<VoterView>,
    /// Voters that are given up.
    pub lost: Vec<NodeId>,
    /// What is given up, one sentence each.
    pub given_up: Vec<String>,
    /// The buckets that only another history has. They are deleted with their data.
    pub dropped_buckets: BTreeSet<String>,
    /// Where the old control group is kept. Null if nothing was done.
    pub kept_as: Option<String>,
}

#[derive(Debug)]
pub enum Outcome {
    /// There is nothing to recover, or another node should do it. Nothing was changed.
    Refused(String),
    /// What a recovery would cost. Nothing was changed.
    Surveyed(Survey),
    Recovered(Survey),
    /// An earlier attempt was interrupted before its last step, and this call completed it.
    Finished,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PeerAnswer {
    /// It is up, and this is its last entry.
    Here(Option<EntryId>),
    /// Like `Here`, but it has lost its vote with a part of its journal.
    NotVoting(Option<EntryId>),
    /// It is up, and has another history.
    Diverged {
        own_buckets: Vec<String>,
        last_change: String,
    },
    /// It belongs to a later generation.
    Later,
    /// It reports that this node was removed.
    Removed(String),
    /// It names this cluster, but its key or its authority is not trusted.
    Untrusted(String),
    /// No answer, with the reason.
    Nothing(String),
}

fn failed(error: impl std::fmt::Display) -> OfflineError {
    OfflineError::Failed(error.to_string())
}

/// Examines the node in `data` and asks the other members. With `accept_loss`, the node then
/// continues alone. An error means that nothing was changed.
pub async fn recover(data: &Path, accept_loss: bool) -> Result<Outcome, OfflineError> {
    let dir = offline::hold(data)?;
    let identity = identity::read(&dir.sub("identity")).map_err(failed)?;
    let identity = identity
        .filter(|identity| identity.born)
        .ok_or_else(|| failed("no node was fully born here"))?;
    if recover::finish_interrupted_replace(&dir.sub("control")).map_err(failed)? {
        return Ok(Outcome::Finished);
    }
    let known = recover::read_survivor(&dir.sub("control")).map_err(failed)?;
    let answers = ask_all(&dir, &identity, &known).await?;
    let may_vote = !memory::read(&dir.sub("journal"))
        .map_err(failed)?
        .is_some_and(|memory| memory.pledge_broken);
    let lost = match judge(identity.node, may_vote, &known, &answers) {
        Ok(lost) => lost,
        Err(reason) => return Ok(Outcome::Refused(reason)),
    };
    let survey = survey(&identity, &known, &answers, &lost, &holders::heard(data));
    if !accept_loss {
        return Ok(Outcome::Surveyed(survey));
    }
    let by = Attribution {
        name: "local owner".to_owned(),
        via: Via::Local,
        from: None,
        at_ms: WallTime::now().as_millis(),
    };
    let recovery = Recovery {
        generation: known.state.generation.saturating_add(1),
        lost,
        by,
    };
    let aside = offline::free_name(&dir.sub("control"));
    renumber_control_journal(&dir).map_err(failed)?;
    recover::recover(&dir.sub("control"), &aside, identity.node, recovery).map_err(failed)?;
    Ok(Outcome::Recovered(Survey {
        kept_as: Some(aside.display().to_string()),
        ..survey
    }))
}

/// The new journal starts at its first group. Under the old number, a surviving peer would report
/// that as a rollback, and the only voter would lose its vote.
fn renumber_control_journal(dir: &DataDir) -> std::io::Result<()> {
    let (memory, _) = MemoryFile::open(&dir.sub("journal"))?;
    let renumbered = JournalState {
        journal: rng::nonzero_u64()?,
        doubt: None,
    };
    memory.change(|known| known.control = renumbered)
}

/// Whether this node may continue alone, and without which voters.
fn judge(
    me: NodeId,
    may_vote: bool,
    known: &SurvivorState,
    answers: &BTreeMap<NodeId, PeerAnswer>,
) -> Result<BTreeSet<NodeId>, String> {
    let members = &known.members;
    if known.state.member(me).is_none() {
        return Err(format!(
            "machine {me} is no member of this cluster any more, so that it cannot go on for it"
        ));
    }
    for (node, answer) in answers {
        match answer {
            PeerAnswer::Later => {
                return Err(format!(
                    "the cluster went on without this node: machine {node} is of a later generation"
                ));
            }
            PeerAnswer::Removed(why) => {
                return Err(format!(
                    "the cluster went on without this node: machine {node} says: {why}"
                ));
            }
            PeerAnswer::Untrusted(why) => {
                return Err(format!(
                    "the cluster may have gone on without this node: {why}; if that machine is the outdated one, stop it"
                ));
            }
            PeerAnswer::Here(last) | PeerAnswer::NotVoting(last) if *last > known.last => {
                return Err(format!(
                    "machine {node} can be reached and knows more than this one; recover there instead"
                ));
            }
            PeerAnswer::Here(_)
            | PeerAnswer::NotVoting(_)
            | PeerAnswer::Diverged { .. }
            | PeerAnswer::Nothing(_) => {}
        }
    }

    let answer = |node: u64| answers.get(&NodeId(node));
    let is_there =
        |node| node == me.0 || !matches!(answer(node), None | Some(PeerAnswer::Nothing(_)));
    let has_fork = answers
        .values()
        .any(|answer| matches!(answer, PeerAnswer::Diverged { .. }));
    let votes = |node| {
        if node == me.0 {
            may_vote
        } else {
            matches!(answer(node), Some(PeerAnswer::Here(_)))
        }
    };
    if !has_fork && (members.is_majority(votes) || members.is_majority(|node| node == me.0)) {
        let reason = "a majority of the voters is there, this node included: nothing is lost; start this node";
        return Err(reason.to_owned());
    }
    Ok(members
        .voters
        .iter()
        .flatten()
        .filter(|node| !is_there(**node))
        .copied()
        .map(NodeId)
        .collect())
}

fn survey(
    identity: &Identity,
    known: &SurvivorState,
    answers: &BTreeMap<NodeId, PeerAnswer>,
    lost: &BTreeSet<NodeId>,
    heard: &BTreeMap<NodeId, String>,
) -> Survey {
    let state = &known.state;
    let name = |node: &NodeId| {
        state
            .members
            .get(node)
            .map_or_else(|| "?".to_owned(), |member| member.name.clone())
    };
    let voters: BTreeSet<NodeId> = known
        .members
        .voters
        .iter()
        .flatten()
        .copied()
        .map(NodeId)
        .collect();
    let found = |node: &NodeId| match answers.get(node) {
        _ if *node == identity.node => "this node".to_owned(),
        Some(PeerAnswer::Here(_)) => "is there, and knows no more".to_owned(),
        Some(PeerAnswer::NotVoting(_)) => {
            "is there, but has lost its vote; it stays a member".to_owned()
        }
        Some(PeerAnswer::Diverged { .. }) => {
            "is there, and has another history; it stays a member".to_owned()
        }
        // A node that was up a moment ago may only be restarting.
        Some(PeerAnswer::Nothing(why) | PeerAnswer::Untrusted(why)) => match heard.get(node) {
            Some(at) => format!("not reached: {why}; it last said something at {at}"),
            None => format!("not reached: {why}"),
        },
        Some(PeerAnswer::Later | PeerAnswer::Removed(_)) | None => "not reached".to_owned(),
    };
    let view = |node: &NodeId| VoterView {
        id: *node,
        name: name(node),
        found: found(node),
    };

    let mut given_up = given_up(known, lost);
    let mut dropped_buckets = BTreeSet::new();
    for (node, answer) in answers {
        let PeerAnswer::Diverged {
            own_buckets,
            last_change,
        } = answer
        else {
            continue;
        };
        given_up.push(format!(
            "the other history of machine {node}, whose last change is of {last_change}"
        ));
        dropped_buckets.extend(own_buckets.iter().cloned());
    }
    given_up.extend(
        dropped_buckets
            .iter()
            .map(|name| format!("bucket `{name}` of the other history, with its data")),
    );

    Survey {
        node: identity.node,
        cluster: identity.cluster.to_string(),
        generation: state.generation,
        voters: voters.iter().map(view).collect(),
        lost: lost.iter().copied().collect(),
        given_up,
        dropped_buckets,
        kept_as: None,
    }
}

fn given_up(known: &SurvivorState, lost: &BTreeSet<NodeId>) -> Vec<String> {
    let state = &known.state;
    let names = lost
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let last = state.last_change();
    let open = known
        .last
        .map_or(0, |id| id.index)
        .saturating_sub(known.committed.map_or(0, |id| id.index));
    let listed = |node: &NodeId| lost.contains(node);
    let partitions = state
        .layout
        .assignments()
        .filter(|(_, assignment)| {
            assignment
                .lists()
                .any(|list| list.owners.iter().any(listed))
        })
        .count();
    let mut given_up = vec![format!(
        "every change of buckets, tokens, users, nodes and owners that other nodes took and this node did not hear of; the \
         last one it knows is of {last}"
    )];
    if !lost.is_empty() {
        given_up.push(format!(
            "nodes {names} themselves: they are refused for ever, whatever they still have"
        ));
    }
    if open > 0 {
        given_up
            .push(format!("certainty: the last {open} entries it has may never have been confirmed; they take effect"));
    }
    if partitions > 0 {
        given_up.push(format!(
            "no value yet: nodes {names} own data in {partitions} of 256 partitions, and what only they had is given up \
             when you say so for each (`ringfort remove NODE --accept-loss`)"
        ));
    }
    given_up
}

/// Ignores all input except reports that this node was removed.
struct RemovalInbox(Mutex<BTreeMap<NodeId, String>>, State);

impl Inbox for RemovalInbox {
    fn message(&self, _from: NodeId, _lane: Lane, _body: Vec<u8>) {}

    fn question(&self, _from: NodeId, _lane: Lane, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn guest(&self, _from: SocketAddr, _body: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn is_key_trusted(&self, proof: &Proof) -> bool {
        proof.holds_in(&self.1)
    }

    fn may_use_control_lane(&self, _node: NodeId) -> bool {
        false
    }

    fn twin(&self, _twin: DuplicateNode) {}

    fn is_removed(&self, by: NodeId, why: &str) {
        self.0.lock().insert(by, why.to_owned());
    }
}

async fn ask_all(
    dir: &DataDir,
    identity: &Identity,
    known: &SurvivorState,
) -> Result<BTreeMap<NodeId, PeerAnswer>, OfflineError> {
    let state = &known.state;
    let others = state
        .members
        .iter()
        .filter(|(id, _)| **id != identity.node && state.member(**id).is_some());
    let others: BTreeMap<NodeId, Vec<String>> = others
        .map(|(id, member)| (*id, member.addresses.clone()))
        .collect();
    if others.is_empty() {
        return Ok(BTreeMap::new());
    }
    let PeerFiles {
        authority,
        certificate,
        key,
    } = peer::read(&dir.sub("identity"), identity).map_err(failed)?;
    let proof = PeerIdentity {
        cluster: identity.cluster,
        node: identity.node,
        authority,
        certificate,
        key,
    };
    // Only makes outgoing calls, and advertises this address to nobody.
    let settings = Settings::bind(SocketAddr::from(([127, 0, 0, 1], 0))).map_err(failed)?;
    let ear = Arc::new(RemovalInbox(Mutex::default(), state.clone()));
    let peers = Peers::start(settings, &proof, Arc::<RemovalInbox>::clone(&ear)).map_err(failed)?;
    for (node, addresses) in &others {
        peers.know(*node, addresses.clone());
    }
    // Another node may have been given an address of this machine.
    peers.left(
        state
            .member(identity.node)
            .map(|me| me.addresses.clone())
            .unwrap_or_default(),
    );
    let lanes = Lanes::new(Some(peers.clone()));
    let asked = others
        .keys()
        .map(|node| ask_one(&lanes, &peers, &ear, *node, known));
    let answers = join_all(asked).await;
    peers.close().await;
    Ok(others.into_keys().zip(answers).collect())
}

async fn ask_one(
    lanes: &Lanes,
    peers: &Peers,
    ear: &RemovalInbox,
    node: NodeId,
    known: &SurvivorState,
) -> PeerAnswer {
    let generation = known.state.generation;
    let deadline = time::mono() + RECOVERY_ASK;
    loop {
        let left = deadline.saturating_duration_since(time::mono());
        match recover::request_status(lanes, node, generation, left).await {
            Ok(recover::PeerStatus::Status(status)) => {
                if let Some(theirs) = recover::compare(lanes, node, known, RECOVERY_ASK).await
                    && is_other_history(known, status.last, &theirs.lineage)
                {
                    let is_gone =
                        |id: &_| known.state.buckets.values().all(|bucket| bucket.id != *id);
                    let gone_here = theirs
                        .buckets
                        .into_iter()
                        .filter(|(_, id)| is_gone(id))
                        .map(|(name, _)| name);
                    let own_buckets = theirs.own_buckets.into_iter().chain(gone_here).collect();
                    return PeerAnswer::Diverged {
                        own_buckets,
                        last_change: theirs.last_change,
                    };
                }
                let is_lost =
                    recover::confirms_lost_vote(lanes, node, generation, RECOVERY_ASK).await;
                return if is_lost {
                    PeerAnswer::NotVoting(status.last)
                } else {
                    PeerAnswer::Here(status.last)
                };
            }
            Ok(recover::PeerStatus::Later) => return PeerAnswer::Later,
            Err(_none) => {}
        }
        if let Some(why) = ear.0.lock().get(&node) {
            return PeerAnswer::Removed(why.clone());
        }
        let lanes = peers
            .links()
            .into_iter()
            .filter(|link| link.node == node)
            .flat_map(|link| link.lanes);
        if let Some(trouble) = lanes
            .filter_map(|lane| lane.why)
            .find(|why| why.kind == trouble::Kind::Untrusted)
        {
            return PeerAnswer::Untrusted(trouble.text);
        }
        if left <= RECOVERY_ASK_AGAIN {
            return PeerAnswer::Nothing(why_not(peers, node));
        }
        tokio::time::sleep(RECOVERY_ASK_AGAIN).await;
    }
}

/// Whether the log that would win an election lacks entries that the other node has applied.
fn is_other_history(known: &SurvivorState, their_last: Option<EntryId>, theirs: &Lineage) -> bool {
    let (ahead, behind) = if their_last > known.last {
        (theirs, &known.lineage)
    } else {
        (&known.lineage, theirs)
    };
    ahead.contains(behind) == Some(false)
}

fn why_not(peers: &Peers, node: NodeId) -> String {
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
            .why
            .map_or_else(|| "no answer".to_owned(), |why| why.text),
        None => "no answer".to_owned(),
    }
}
