//! Inspects and replaces the control directory of a stopped node. [`recover`] makes a survivor the
//! only voter after its group lost the majority. [`salvage`] deals with damaged files.
//!
//! A new group starts from a snapshot far beyond the last known entry, in a far higher term. No
//! other log reaches that far. So every other node takes the whole snapshot and mixes in none of
//! its own entries.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::lane::{LaneError, RaftLane};
use crate::log::SIZES;
use crate::log::kept::LogCache;
use crate::log::record::{Base, Record};
use crate::message::{Comparison, Request, RequestFrame, Response, ResponseFrame, Status};
use crate::snapshot::Snapshot;
use crate::types::{Ballot, Id, Line, Members, MembershipEntry};
use crate::{copy, snapshot};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_proto::control::State;
use ringfort_proto::control::format::Format;
use ringfort_proto::control::history::{History, Lineage};
use ringfort_proto::control::orphans::StoredBuckets;
use ringfort_proto::control::recovery::Recovery;
use ringfort_store::data_dir;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::Birth;
use ringfort_store::journal::{JournalError, Report, recovery, superblock};

pub mod salvage;

/// How far the new group's index jumps ahead: further than any log will reach.
const AHEAD: u64 = 1 << 40;
/// How far its term jumps ahead. Raft orders entries by term first, and other nodes may have seen
/// many more elections.
const TERMS_AHEAD: u64 = 1 << 20;

/// What the rest of a data directory shows about lost entries.
#[derive(Default)]
pub struct Evidence {
    pub buckets: StoredBuckets,
    /// The highest format level that the directory has had.
    pub format: Option<Format>,
}

pub type FindEvidence<'a> = dyn Fn() -> std::io::Result<Evidence> + 'a;

struct Found {
    snapshot: Snapshot,
    kept: LogCache,
    superblock: superblock::Superblock,
    report: Report,
}

/// An empty file that marks a control directory as older than the node's data.
const OUTDATED: &str = "OUTDATED";

/// Records that the data has ids which this directory has not issued, so that the doctor repairs
/// it.
pub fn mark_outdated(dir: &Path) -> std::io::Result<()> {
    data_dir::write_whole(&dir.join(OUTDATED), &[])
}

fn is_outdated(dir: &Path) -> Result<bool, JournalError> {
    dir.join(OUTDATED)
        .try_exists()
        .map_err(JournalError::io("reading the control directory"))
}

fn look(dir: &Path) -> Result<Found, JournalError> {
    if is_outdated(dir)? {
        let reason =
            "it is older than the stored data, which has buckets that it does not know".to_owned();
        return Err(JournalError::Corrupt {
            place: "the control directory".to_owned(),
            reason,
        });
    }

    // The copy first, because on a running node it could overtake a journal that was read earlier.
    let disk = FsDisk::new(dir.to_owned());
    let copied = recovery::owner(&disk)?.and_then(|(cluster, _)| copy::read(dir, cluster)?.last);

    let snapshot = snapshot::read(dir)?;
    let mut kept = LogCache::after(snapshot.last);
    let (superblock, report) =
        recovery::examine(&disk, &mut |records, behind| kept.replay(records, behind))?;
    kept.settle()?;

    let found = Found {
        snapshot,
        kept,
        superblock,
        report,
    };
    match copied.filter(|copied| found.last().is_none_or(|last| last.index < copied.index)) {
        Some(copied) => Err(JournalError::Corrupt {
            place: "the control directory".to_owned(),
            reason: format!(
                "it ends before entry {}, which this node has applied",
                copied.index
            ),
        }),
        None => Ok(found),
    }
}

impl Found {
    /// The state after all entries, including uncommitted ones, because a survivor cannot tell
    /// which were committed.
    fn state(&self) -> State {
        let mut current = self.snapshot.clone();
        for entry in self
            .kept
            .entries(current.last.map_or(0, |id| id.index + 1).., usize::MAX)
        {
            salvage::apply(&mut current, &Line::from(&entry));
        }
        current.state
    }

    fn last(&self) -> Option<Id> {
        self.kept.last().max(self.snapshot.last)
    }
}

/// Reads the state in `dir` without changing anything. A snapshot or record that does not decode is
/// corruption.
pub fn examine(dir: &Path) -> Result<(State, Report), JournalError> {
    let found = look(dir)?;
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
    pub lineage: Lineage,
}

/// Reads the journal in `dir` like [`examine`].
pub fn known(dir: &Path) -> Result<Known, JournalError> {
    let found = look(dir)?;
    let members = found
        .kept
        .members()
        .unwrap_or(&found.snapshot.membership.members)
        .clone();
    let committed = found.kept.committed.max(found.snapshot.last);

    let state = found.state();
    let next = |id: Option<Id>| id.map_or(0, |id| id.index + 1);
    let history = History::clone(&state.sections.history);
    let lineage = Lineage {
        history,
        applied: next(committed),
        end: next(found.last()),
    };
    Ok(Known {
        last: found.last(),
        committed,
        members,
        state,
        lineage,
    })
}

/// A peer's response to a stopped node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerStatus {
    Status(Box<Status>),
    /// The peer has a later generation.
    Later,
}

/// Asks a peer for its status on behalf of a stopped node. An unexpected response counts as
/// `NoAnswer`.
pub async fn ask(
    lane: &dyn RaftLane,
    to: NodeId,
    generation: u64,
    within: Duration,
) -> Result<PeerStatus, LaneError> {
    let question = RequestFrame {
        generation,
        ask: Request::Status,
    }
    .seal();
    let reply = ResponseFrame::unseal(&lane.call(to, question, within).await?)
        .ok_or(LaneError::NoAnswer)?;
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
        | Response::NotIntroduced
        | Response::Diverged
        | Response::Compared(_)
        | Response::Unable(_) => Err(LaneError::NoAnswer),
    }
}

/// Whether a peer confirms that it has lost its vote. Without that it counts as a voter, which can
/// only prevent a recovery.
pub async fn confirms_lost_vote(
    lane: &dyn RaftLane,
    to: NodeId,
    generation: u64,
    within: Duration,
) -> bool {
    call(
        lane,
        to,
        RequestFrame {
            generation,
            ask: Request::HasLostVote,
        },
        within,
    )
    .await
        == Some(Response::HasLostVote(true))
}

/// Compares a peer's history with that of a stopped node. `None` if the peer does not respond, or
/// runs an older release.
pub async fn compare(
    lane: &dyn RaftLane,
    to: NodeId,
    known: &Known,
    within: Duration,
) -> Option<Comparison> {
    let request = RequestFrame {
        generation: known.state.generation,
        ask: Request::Compare(known.lineage.clone()),
    };
    let Response::Compared(comparison) = call(lane, to, request, within).await? else {
        return None;
    };
    Some(*comparison)
}

async fn call(
    lane: &dyn RaftLane,
    to: NodeId,
    request: RequestFrame,
    within: Duration,
) -> Option<Response> {
    Some(ResponseFrame::unseal(&lane.call(to, request.seal(), within).await.ok()?)?.answer)
}

/// Makes this node the only voter of its group, with all its entries, after the majority is
/// permanently lost. The old directory is moved to `aside`. Nothing changes before the last step.
///
/// The caller must first check that no reachable voter knows more, and call [`finish_earlier`].
pub fn recover(
    dir: &Path,
    aside: &Path,
    me: NodeId,
    recovery: Recovery,
) -> Result<(), JournalError> {
    let found = look(dir)?;
    let mut state = found.state();
    let tag = rng::nonzero_u64().map_err(JournalError::io("asking for randomness"))?;
    // A node that has more entries than this one thus sees a fork.
    state.add_to_history(found.last().map_or(0, |id| id.index + 1), Some(tag));
    if let Err(refused) = state.recover(recovery) {
        return Err(JournalError::Io {
            doing: "recovering the control group",
            source: std::io::Error::other(refused),
        });
    }

    let before = found.superblock;
    let birth = Birth {
        cluster: before.cluster,
        node: me,
        generation: before.generation + 1,
        tag,
    };
    replace(
        dir,
        aside,
        birth,
        &new_group(me, found.last(), found.kept.ballot, state),
    )
}

/// Replaces a damaged control directory, and returns a description of each loss. A single node
/// keeps all that is readable. A member loses nothing: it gets the rest from its peers. The damaged
/// files are moved to `aside`.
///
/// `find_evidence` reads the node's data. It is called only if entries are lost.
pub fn accept_loss(
    dir: &Path,
    aside: &Path,
    me: NodeId,
    birth: Birth,
    find_evidence: &FindEvidence<'_>,
) -> Result<Vec<String>, JournalError> {
    if finish_earlier(dir)? {
        return Ok(salvage::recorded_losses(&examine(dir)?.0));
    }

    let remains = salvage::Remains::read(dir, Birth { node: me, ..birth })?;
    match remains.for_member()? {
        Some(start) => remains.rejoin(aside, &start).map(|()| Vec::new()),
        None => remains.repair_alone(aside, find_evidence),
    }
}

/// The start of a group whose only voter is `me`.
fn new_group(me: NodeId, last: Option<Id>, ballot: Option<Ballot>, state: State) -> Snapshot {
    let term = last
        .map_or(0, |id| id.term)
        .max(ballot.map_or(0, |ballot| ballot.term))
        + TERMS_AHEAD;
    let last = Some(Id {
        term,
        node: me.0,
        index: last.map_or(0, |id| id.index) + AHEAD,
    });
    Snapshot {
        last,
        membership: MembershipEntry {
            id: last,
            members: Members::sole(me.0),
        },
        state,
    }
}

fn fresh(dir: &Path) -> PathBuf {
    dir.with_extension("fresh")
}

fn io() -> impl FnOnce(std::io::Error) -> JournalError {
    JournalError::io("setting the old control journal aside")
}

/// Completes an earlier attempt that stopped between its two renames, and returns whether there was
/// one. What an attempt left before that point is removed, so that it cannot replace a later state.
pub fn finish_earlier(dir: &Path) -> Result<bool, JournalError> {
    let fresh = fresh(dir);
    if !fresh.try_exists().map_err(io())? {
        return Ok(false);
    }

    // The process that takes the lock creates a missing directory.
    let is_moved = !dir.exists() || fs::read_dir(dir).map_err(io())?.next().is_none();
    let is_between = is_moved && fresh.join(snapshot::NAME).try_exists().map_err(io())?;
    if is_between {
        rename(&fresh, dir)
    } else {
        fs::remove_dir_all(&fresh)
    }
    .map_err(io())?;
    Ok(is_between)
}

fn rename(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::rename(from, to)?;
    to.parent()
        .map_or(Ok(()), |parent| fs::File::open(parent)?.sync_all())
}

/// Builds the new directory beside the old one and renames last, so an interruption leaves the old
/// one as it was.
fn replace(dir: &Path, aside: &Path, birth: Birth, start: &Snapshot) -> Result<(), JournalError> {
    let fresh = fresh(dir);
    data_dir::make(&fresh).map_err(io())?;

    let disk = Arc::new(FsDisk::new(fresh.clone()));
    let (mut log, _) = recovery::open(disk, SIZES, Some(birth), &mut |_, _| Ok(()))?;
    let base = start.last.map(|last| {
        // The vote is uncommitted, so the node leads only after an election.
        let ballot = Some(Ballot {
            term: last.term,
            node: last.node,
            committed: false,
        });
        Record::Base(Base {
            purged: last,
            ballot,
            committed: Some(last),
        })
        .seal()
    });
    log.append(base.as_deref())?;
    log.sync()?;
    log.close()?;

    // The snapshot comes last, and shows that the directory is complete.
    snapshot::write(
        &fresh,
        &snapshot::encode(start.last, &start.membership, &start.state),
    )
    .map_err(io())?;
    rename(dir, aside)
        .and_then(|()| rename(&fresh, dir))
        .map_err(io())
}
