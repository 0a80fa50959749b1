//! Inspects the control directory of a stopped node and builds a group of one from the readable part. This recovers a
//! single node with a damaged journal, or a group that lost its majority.
//!
//! The new group starts from a snapshot far beyond the last known entry, in a higher term. No other log reaches that
//! far. So every other node takes the whole snapshot and mixes in none of its own entries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::{Entry, EntryPayload};

use crate::lane::{LaneError, RaftLane};
use crate::log::SIZES;
use crate::log::kept::LogCache;
use crate::log::record::{Base, Record};
use crate::message::{Request, RequestFrame, Response, ResponseFrame, Status};
use crate::snapshot;
use crate::snapshot::Snapshot;
use crate::types::{Ballot, Content, Id, Line, Members, MembershipEntry, Types};
use ringfort_base::codec::DecodeError;
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_base::time::WallTime;
use ringfort_proto::control;
use ringfort_proto::control::recovery::Recovery;
use ringfort_proto::control::{Command, State};
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::Birth;
use ringfort_store::journal::{JournalError, Report, recovery, salvage, superblock};

/// How far the new group's index jumps ahead: further than any log will reach.
const AHEAD: u64 = 1 << 40;

struct Found {
    snapshot: Snapshot,
    kept: LogCache,
    superblock: superblock::Superblock,
    report: Report,
}

fn look(dir: &Path) -> Result<Found, JournalError> {
    let snapshot = snapshot::read(dir)?;
    let mut kept = LogCache::after(snapshot.last);
    let disk = FsDisk::new(dir.to_owned());
    let (superblock, report) = recovery::examine(&disk, &mut |records, behind| kept.replay(records, behind))?;
    kept.settle()?;
    Ok(Found { snapshot, kept, superblock, report })
}

impl Found {
    /// The state after all entries, including uncommitted ones, because a survivor cannot tell which were committed.
    fn state(&mut self) -> State {
        let behind = self.snapshot.last.map_or(0, |id| id.index + 1);
        let mut state = std::mem::take(&mut self.snapshot.state);
        for entry in self.kept.entries(behind.., usize::MAX) {
            if let Some(command) = command(entry) {
                // A refused command changes nothing.
                let _outcome = state.apply(command);
            }
        }
        state
    }

    fn last(&self) -> Option<Id> {
        self.kept.last().max(self.snapshot.last)
    }
}

fn command(entry: Entry<Types>) -> Option<Command> {
    match entry.payload {
        EntryPayload::Normal(command) => Some(command),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

/// Reads the state in `dir` without changing anything. A snapshot or record that does not decode is corruption.
pub fn examine(dir: &Path) -> Result<(State, Report), JournalError> {
    let mut found = look(dir)?;
    Ok((found.state(), found.report))
}

/// A survivor's log position and state, for comparison with other survivors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    pub last: Option<Id>,
    /// The last entry known to be committed. Later ones may be too.
    pub committed: Option<Id>,
    pub members: Members,
    /// The state after the last entry.
    pub state: State,
}

/// Reads the journal in `dir` like [`examine`].
pub fn known(dir: &Path) -> Result<Known, JournalError> {
    let mut found = look(dir)?;
    let members = found.kept.members().unwrap_or(&found.snapshot.membership.members).clone();
    let committed = found.kept.committed.max(found.snapshot.last);
    Ok(Known { last: found.last(), committed, members, state: found.state() })
}

/// A peer's response to a stopped node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerStatus {
    Status(Box<Status>),
    /// The peer has a later generation.
    Later,
}

/// Asks a peer for its status on behalf of a stopped node. An unexpected response counts as `NoAnswer`.
pub async fn ask(lane: &dyn RaftLane, to: NodeId, generation: u64, within: Duration) -> Result<PeerStatus, LaneError> {
    let question = RequestFrame { generation, ask: Request::Status }.seal();
    let reply = ResponseFrame::unseal(&lane.call(to, question, within).await?).ok_or(LaneError::NoAnswer)?;
    match reply.answer {
        Response::Over => Ok(PeerStatus::Later),
        _ if reply.generation > generation => Ok(PeerStatus::Later),
        Response::Status(status) => Ok(PeerStatus::Status(status)),
        Response::Vote { .. }
        | Response::Appended(_)
        | Response::Piece(_)
        | Response::PieceFromStart
        | Response::Proposed(_)
        | Response::HearNone(_)
        | Response::ReadIndex(_)
        | Response::Contact { .. }
        | Response::Heard
        | Response::HasLostVote(_)
        | Response::Unable(_) => Err(LaneError::NoAnswer),
    }
}

/// Whether a peer confirms that it has lost its vote. Without that it counts as a voter, which can only prevent a recovery.
pub async fn confirms_lost_vote(lane: &dyn RaftLane, to: NodeId, generation: u64, within: Duration) -> bool {
    let request = RequestFrame { generation, ask: Request::HasLostVote }.seal();
    let response = lane.call(to, request, within).await.ok().and_then(|bytes| ResponseFrame::unseal(&bytes));
    response.is_some_and(|response| matches!(response.answer, Response::HasLostVote(true)))
}

/// Makes this node the only voter of its group, with all its entries, after the majority is permanently lost. The old
/// directory is moved to `aside`. Nothing changes before the last step.
///
/// The caller must first check that no reachable voter knows more, and call [`finish_earlier`].
pub fn recover(dir: &Path, aside: &Path, me: NodeId, recovery: Recovery) -> Result<(), JournalError> {
    let mut found = look(dir)?;
    let mut state = found.state();
    if let Err(refused) = state.recover(recovery) {
        return Err(JournalError::Io { doing: "recovering the control group", source: std::io::Error::other(refused) });
    }
    let tag = rng::nonzero_u64().map_err(JournalError::io("asking for randomness"))?;
    let before = found.superblock;
    let birth = Birth { cluster: before.cluster, node: me, generation: before.generation + 1, tag };
    replace(&NewGroup { dir, aside, me, birth, last: found.last(), ballot: found.kept.ballot, state })
}

/// Replaces a single node's damaged control journal with the state from the snapshot and every intact group, in order.
/// The damaged files are moved to `aside`.
pub fn accept_loss(dir: &Path, aside: &Path, me: NodeId, birth: Birth) -> Result<Vec<String>, JournalError> {
    if finish_earlier(dir)? {
        return Ok(Vec::new());
    }
    let salvaged = salvage::read(&Arc::new(FsDisk::new(dir.to_owned())))?;
    let (snapshot, unreadable) = match snapshot::read(dir) {
        Ok(snapshot) => (snapshot, None),
        Err(error) => (Snapshot::default(), Some(error)),
    };
    let Snapshot { mut last, mut state, .. } = snapshot;
    let mut ballot = None;
    let mut purged = None;
    let mut entries = BTreeMap::new();
    let mut lost: Vec<String> = unreadable.iter().map(|error| format!("the control snapshot ({error})")).collect();
    for (group, records) in &salvaged.groups {
        for record in records {
            match Record::unseal(record) {
                Ok(Record::Line(line)) => {
                    entries.insert(line.id.index, line);
                }
                Ok(Record::Truncate { since }) => drop(entries.split_off(&since)),
                Ok(Record::Ballot(given)) => ballot = Some(given),
                Ok(Record::Base(base)) => {
                    ballot = base.ballot;
                    purged = purged.max(Some(base.purged));
                }
                Ok(Record::Committed(_)) => {}
                Err(error @ (DecodeError::Checksum | DecodeError::Version { .. } | DecodeError::Content)) => {
                    lost.push(format!("a control record of group {group} ({error})"));
                }
            }
        }
    }
    let behind = last.map_or(0, |id| id.index + 1);
    if !reaches_back(&entries, behind, purged, unreadable.is_some()) {
        lost.push(BEGUN_AGAIN.to_owned());
        state = State::begun_again(birth_of(&entries, birth)?);
        last = last.max(purged);
    }
    for (index, line) in entries.split_off(&behind) {
        last = last.max(Some(line.id));
        let Content::Command(command) = line.content else { continue };
        let known = matches!(&*command, Command::Begin(given) if state.birth.as_ref() == Some(given));
        if !known && let Err(refused) = state.apply(*command) {
            lost.push(format!("control command {index} ({refused})"));
        }
    }
    lost.extend(salvaged.missing.iter().map(|group| format!("control group {group}")));
    let generation = salvaged.superblock.map_or(birth.generation, |known| known.generation) + 1;
    let birth = Birth { generation, ..birth };
    replace(&NewGroup { dir, aside, me, birth, last, ballot, state })?;
    Ok(lost)
}

/// The message for when the earlier state is lost.
const BEGUN_AGAIN: &str = "buckets, tokens, users and settings that stood in the control snapshot only: the cluster begins \
                           again without them; the data of those buckets is removed at the next start, as nobody knows \
                           whose it is";

/// Whether the entries cover everything since the snapshot, or since the first command if there is none.
fn reaches_back(entries: &BTreeMap<u64, Line>, behind: u64, purged: Option<Id>, unreadable: bool) -> bool {
    let in_a_row = (behind..).zip(entries.range(behind..)).take_while(|(expected, (index, _))| expected == *index);
    let reached = behind + in_a_row.count() as u64;
    let from_the_first = behind > 0 || entries.values().any(|line| begins(line).is_some());
    from_the_first && purged.is_none_or(|purged| purged.index < reached) && !(unreadable && reached == behind)
}

fn begins(line: &Line) -> Option<&control::ClusterIdentity> {
    let Content::Command(command) = &line.content else { return None };
    if let Command::Begin(birth) = &**command { Some(birth) } else { None }
}

/// The cluster's original `ClusterIdentity` if it survived. Otherwise one with a new secret, which invalidates anything sealed
/// with the old.
fn birth_of(entries: &BTreeMap<u64, Line>, birth: Birth) -> Result<control::ClusterIdentity, JournalError> {
    if let Some(known) = entries.values().find_map(begins) {
        return Ok(known.clone());
    }
    let context_secret = rng::array().map_err(JournalError::io("asking for randomness"))?;
    Ok(control::ClusterIdentity {
        cluster: birth.cluster,
        node: birth.node,
        at_ms: WallTime::now().as_millis(),
        context_secret,
    })
}

struct NewGroup<'a> {
    dir: &'a Path,
    aside: &'a Path,
    me: NodeId,
    birth: Birth,
    last: Option<Id>,
    ballot: Option<Ballot>,
    state: State,
}

fn fresh(dir: &Path) -> PathBuf {
    dir.with_extension("fresh")
}

fn io() -> impl FnOnce(std::io::Error) -> JournalError {
    JournalError::io("setting the old control journal aside")
}

/// Completes an earlier attempt that stopped between its two renames. Returns whether there was one.
pub fn finish_earlier(dir: &Path) -> Result<bool, JournalError> {
    let fresh = fresh(dir);
    let between = fresh.join(snapshot::NAME).exists() && !dir.join(superblock::NAME).exists();
    if between {
        if dir.exists() {
            // The process that took the lock created this empty directory.
            std::fs::remove_dir(dir).map_err(io())?;
        }
        std::fs::rename(&fresh, dir).map_err(io())?;
    }
    Ok(between)
}

/// Builds the new directory beside the old one and renames last, so an interruption leaves the old one usable.
fn replace(anew: &NewGroup<'_>) -> Result<(), JournalError> {
    let fresh = fresh(anew.dir);
    if fresh.exists() {
        std::fs::remove_dir_all(&fresh).map_err(io())?;
    }
    std::fs::create_dir(&fresh).map_err(io())?;
    let me = anew.me.0;
    let term = anew.last.map_or(0, |id| id.term).max(anew.ballot.map_or(0, |ballot| ballot.term)) + 1;
    let last = Id { term, node: me, index: anew.last.map_or(0, |id| id.index) + AHEAD };
    let disk = Arc::new(FsDisk::new(fresh.clone()));
    let (mut log, _) = recovery::open(disk, SIZES, Some(anew.birth), &mut |_, _| Ok(()))?;
    // An uncommitted vote for itself, so the node runs an election when it starts.
    let ballot = Some(Ballot { term, node: me, committed: false });
    log.append([Record::Base(Base { purged: last, ballot, committed: Some(last) }).seal().as_slice()])?;
    log.sync()?;
    let membership = MembershipEntry { id: Some(last), members: Members::sole(me) };
    snapshot::write(&fresh, &snapshot::encode(Some(last), &membership, &anew.state)).map_err(io())?;
    log.close()?;
    std::fs::rename(anew.dir, anew.aside).map_err(io())?;
    std::fs::rename(&fresh, anew.dir).map_err(io())
}
