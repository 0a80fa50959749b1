//! Inspects and replaces the control directory (the Raft log and snapshot) of a stopped node.
//! [`recover`] makes a surviving node the only voter of a new Raft group, after the old group has
//! lost its majority. [`salvage`] deals with damaged files.
//!
//! The new group starts from a snapshot whose index and term are far beyond those of the last known
//! entry. No other log reaches that far, so every other node installs the whole snapshot and keeps
//! none of its own entries.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::lane::{LaneError, RaftLane};
use crate::log::SEGMENT_SIZES;
use crate::log::kept::LogCache;
use crate::log::record::{Base, RaftRecord};
use crate::message::{Comparison, Request, Response, ResponseFrame, Status};
use crate::snapshot::Snapshot;
use crate::types::{Ballot, EntryId, LogEntry, Members, MembershipEntry, index_after};
use crate::{copy, snapshot};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_proto::control::State;
use ringfort_proto::control::history::{History, LogSummary};
use ringfort_proto::control::orphans::StoredBuckets;
use ringfort_proto::control::recovery::Recovery;
use ringfort_proto::level::Format;
use ringfort_store::data_dir;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::journal::{JournalError, RecoveryReport, recovery, superblock};

pub mod salvage;

/// How far the new group's index jumps ahead: further than any log will reach.
const INDEX_JUMP: u64 = 1 << 40;
/// How far the new group's term jumps ahead. Raft orders entries by term first, and other nodes
/// may have seen many more elections.
const TERM_JUMP: u64 = 1 << 20;

/// What the node's stored data shows about the effects of lost log entries, such as buckets that
/// those entries created.
#[derive(Default)]
pub struct LossEvidence {
    pub buckets: StoredBuckets,
    /// The highest format level (version of the data formats) that the data directory has had.
    pub format: Option<Format>,
}

/// Reads the [`LossEvidence`] from the node's data.
pub type FindEvidence<'a> = dyn Fn() -> std::io::Result<LossEvidence> + 'a;

/// The content of an undamaged control directory.
struct ControlFiles {
    snapshot: Snapshot,
    cache: LogCache,
    superblock: superblock::Superblock,
    report: RecoveryReport,
}

/// An empty file that marks a control directory as older than the node's data.
const OUTDATED_MARKER: &str = "OUTDATED";

/// Marks the control directory as older than the node's data, which has bucket ids that this log
/// never issued. `ringfort doctor` then repairs the directory.
pub fn mark_outdated(dir: &Path) -> std::io::Result<()> {
    data_dir::write_atomically(&dir.join(OUTDATED_MARKER), &[])
}

fn is_outdated(dir: &Path) -> Result<bool, JournalError> {
    dir.join(OUTDATED_MARKER)
        .try_exists()
        .map_err(JournalError::io("reading the control directory"))
}

/// Reads the control directory without changing it. Fails with `Corrupt` if it is damaged, or older
/// than the node's data or than the second [copy] of the control state.
fn read_files(dir: &Path) -> Result<ControlFiles, JournalError> {
    if is_outdated(dir)? {
        let reason = "it is older than the stored data, which has buckets that it does not know";
        return Err(corrupt_directory_error(reason));
    }

    // Read the copy before the journal. On a running node, a copy that is read later could be newer
    // than the journal that was read, which would look like a loss.
    let disk = FsDisk::new(dir.to_owned());
    let last_in_copy = match recovery::read_owner(&disk)? {
        Some((cluster, _)) => copy::read(dir, cluster).and_then(|copy| copy.last_entry),
        None => None,
    };

    let snapshot = snapshot::read(dir)?;
    let mut cache = LogCache::for_replay(snapshot.last_entry);
    let (superblock, report) = recovery::examine(&disk, &mut |records, group_end| {
        cache.replay(records, group_end)
    })?;
    cache.finish_replay()?;

    let files = ControlFiles {
        snapshot,
        cache,
        superblock,
        report,
    };

    // The copy holds only applied entries, so a log that ends before it has lost entries.
    if let Some(last_in_copy) = last_in_copy
        && files
            .last_entry()
            .is_none_or(|last| last.index < last_in_copy.index)
    {
        return Err(corrupt_directory_error(format!(
            "it ends before entry {}, which this node has applied",
            last_in_copy.index
        )));
    }
    Ok(files)
}

fn corrupt_directory_error(reason: impl Into<String>) -> JournalError {
    JournalError::Corrupt {
        place: "the control directory".to_owned(),
        reason: reason.into(),
    }
}

impl ControlFiles {
    /// Returns the state after all entries. This includes entries that are not known to be
    /// committed, because the lost majority may have committed them.
    fn state(&self) -> State {
        let mut snapshot = self.snapshot.clone();
        let next_index = index_after(snapshot.last_entry);
        for entry in self.cache.entries(next_index.., usize::MAX) {
            salvage::apply_entry(&mut snapshot, &LogEntry::from(&entry));
        }
        snapshot.state
    }

    fn last_entry(&self) -> Option<EntryId> {
        self.cache.last_entry().max(self.snapshot.last_entry)
    }
}

/// Reads the state in `dir` without changing anything. A snapshot or record that does not decode is
/// corruption.
pub fn read_state(dir: &Path) -> Result<(State, RecoveryReport), JournalError> {
    let files = read_files(dir)?;
    Ok((files.state(), files.report))
}

/// A survivor's log position and state, for comparison with other survivors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurvivorState {
    pub last_entry: Option<EntryId>,
    /// The last entry known to be committed. Later entries may be committed too.
    pub last_committed: Option<EntryId>,
    pub members: Members,
    /// The state after the last entry.
    pub state: State,
    /// A summary of the log, which shows whether it has diverged from a peer's.
    pub lineage: LogSummary,
}

/// Reads the log position and state in `dir`. Like [`read_state`], it changes nothing.
pub fn read_survivor(dir: &Path) -> Result<SurvivorState, JournalError> {
    let files = read_files(dir)?;
    let members = files
        .cache
        .members()
        .unwrap_or(&files.snapshot.membership.members)
        .clone();
    let last_committed = files.cache.last_committed.max(files.snapshot.last_entry);

    let state = files.state();
    let history = History::clone(&state.sections.history);
    let lineage = LogSummary {
        history,
        applied_end_index: index_after(last_committed),
        end_index: index_after(files.last_entry()),
    };

    Ok(SurvivorState {
        last_entry: files.last_entry(),
        last_committed,
        members,
        state,
        lineage,
    })
}

/// A peer's response to a stopped node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerStatus {
    Status(Box<Status>),
    /// The peer has a later generation, so it has been through a recovery that this node missed.
    NewerGeneration,
}

/// Requests a peer's status on behalf of a stopped node. An unexpected response counts as
/// `NoAnswer`.
pub async fn request_status(
    lane: &dyn RaftLane,
    to: NodeId,
    generation: u64,
    timeout: Duration,
) -> Result<PeerStatus, LaneError> {
    let response = send_request(lane, to, Request::Status.seal(generation), timeout).await?;
    if response.response == Response::OutdatedGeneration || response.generation > generation {
        return Ok(PeerStatus::NewerGeneration);
    }

    let Response::Status(status) = response.response else {
        return Err(LaneError::NoAnswer);
    };
    Ok(PeerStatus::Status(status))
}

/// Whether a peer confirms that it is barred from voting because it has lost data. Without that
/// confirmation the peer counts as able to vote. That is the safe assumption, because at worst it
/// prevents a recovery.
pub async fn confirms_lost_vote(
    lane: &dyn RaftLane,
    to: NodeId,
    generation: u64,
    timeout: Duration,
) -> bool {
    let response = send_request(lane, to, Request::HasLostVote.seal(generation), timeout).await;
    response.is_ok_and(|response| response.response == Response::HasLostVote(true))
}

/// Compares a peer's log (history) with that of a stopped node. Returns `None` if the peer does not
/// respond, or runs an older release.
pub async fn compare_history(
    lane: &dyn RaftLane,
    to: NodeId,
    survivor: &SurvivorState,
    timeout: Duration,
) -> Option<Comparison> {
    let body = Request::CompareHistory(survivor.lineage.clone()).seal(survivor.state.generation);
    let response = send_request(lane, to, body, timeout).await.ok()?;
    let Response::HistoryComparison(comparison) = response.response else {
        return None;
    };
    Some(*comparison)
}

async fn send_request(
    lane: &dyn RaftLane,
    to: NodeId,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<ResponseFrame, LaneError> {
    let bytes = lane.call(to, body, timeout).await?;
    ResponseFrame::unseal(&bytes).ok_or(LaneError::NoAnswer)
}

/// Makes this node the only voter of its group, with all its entries, after the majority is
/// permanently lost. The old directory is moved to `aside_dir`. Nothing changes before the last
/// step.
///
/// The caller must first check that no reachable voter has a newer log, and call
/// [`finish_interrupted_replace`].
pub fn recover(
    dir: &Path,
    aside_dir: &Path,
    me: NodeId,
    recovery: Recovery,
) -> Result<(), JournalError> {
    let files = read_files(dir)?;
    let mut state = files.state();
    let tag = rng::nonzero_u64().map_err(JournalError::io("asking for randomness"))?;

    // Begin a new branch (a run of log entries with a random id), so that a node with more entries
    // detects that its log has diverged from this one.
    state.add_to_history(index_after(files.last_entry()), Some(tag));
    if let Err(refused) = state.recover(recovery) {
        return Err(JournalError::Io {
            doing: "recovering the control group",
            source: std::io::Error::other(refused),
        });
    }

    let identity = JournalIdentity {
        cluster: files.superblock.cluster,
        node: me,
        generation: files.superblock.generation + 1,
        tag,
    };
    let start_snapshot = new_group_snapshot(me, files.last_entry(), files.cache.ballot, state);
    replace_directory(dir, aside_dir, identity, &start_snapshot)
}

/// Replaces a damaged control directory, and returns a description of each loss. A single node
/// keeps every readable entry. A node with peers loses nothing, because it gets the missing entries
/// from them. The damaged files are moved to `aside_dir`.
///
/// `find_evidence` reads the node's data. It is called only if entries are lost.
pub fn accept_loss(
    dir: &Path,
    aside_dir: &Path,
    me: NodeId,
    identity: JournalIdentity,
    find_evidence: &FindEvidence<'_>,
) -> Result<Vec<String>, JournalError> {
    if finish_interrupted_replace(dir)? {
        let (state, _) = read_state(dir)?;
        return Ok(salvage::recorded_losses(&state));
    }

    let damaged_dir = salvage::DamagedDirectory::read(
        dir,
        JournalIdentity {
            node: me,
            ..identity
        },
    )?;
    match damaged_dir.member_snapshot()? {
        Some(start_snapshot) => {
            damaged_dir.repair_member(aside_dir, &start_snapshot)?;
            Ok(Vec::new())
        }
        None => damaged_dir.repair_single_node(aside_dir, find_evidence),
    }
}

/// Returns the first snapshot of a new group whose only voter is `me`.
fn new_group_snapshot(
    me: NodeId,
    last_known_entry: Option<EntryId>,
    ballot: Option<Ballot>,
    state: State,
) -> Snapshot {
    let entry_term = last_known_entry.map_or(0, |id| id.term);
    let vote_term = ballot.map_or(0, |ballot| ballot.term);
    let term = entry_term.max(vote_term) + TERM_JUMP;
    let last_entry = Some(EntryId {
        term,
        node: me.0,
        index: last_known_entry.map_or(0, |id| id.index) + INDEX_JUMP,
    });

    Snapshot {
        last_entry,
        membership: MembershipEntry {
            id: last_entry,
            members: Members::with_sole_voter(me.0),
        },
        state,
    }
}

/// Returns the path at which the replacement of `dir` is built.
fn staging_dir(dir: &Path) -> PathBuf {
    dir.with_extension("fresh")
}

fn replace_error() -> impl FnOnce(std::io::Error) -> JournalError {
    JournalError::io("setting the old control journal aside")
}

/// Completes an interrupted replacement of `dir`, and returns whether it did so. A replacement
/// moves the old directory aside, and then renames the new one to `dir`. If it stopped before the
/// first rename, its files are removed instead, so that they cannot replace a later state.
pub fn finish_interrupted_replace(dir: &Path) -> Result<bool, JournalError> {
    let staging_dir = staging_dir(dir);
    if !staging_dir.try_exists().map_err(replace_error())? {
        return Ok(false);
    }

    // An empty directory counts as moved, because locking the data directory creates a missing
    // control directory.
    let is_old_dir_moved =
        !dir.exists() || fs::read_dir(dir).map_err(replace_error())?.next().is_none();
    let is_between_renames = is_old_dir_moved
        && staging_dir
            .join(snapshot::FILE_NAME)
            .try_exists()
            .map_err(replace_error())?;

    if is_between_renames {
        rename_durably(&staging_dir, dir).map_err(replace_error())?;
    } else {
        fs::remove_dir_all(&staging_dir).map_err(replace_error())?;
    }
    Ok(is_between_renames)
}

fn rename_durably(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::rename(from, to)?;

    match to.parent() {
        Some(parent) => fs::File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Replaces `dir` with a directory that starts from `start_snapshot`. The new directory is built
/// beside the old one and renamed last, so an interruption before the renames leaves the old
/// directory unchanged.
fn replace_directory(
    dir: &Path,
    aside_dir: &Path,
    identity: JournalIdentity,
    start_snapshot: &Snapshot,
) -> Result<(), JournalError> {
    let staging_dir = staging_dir(dir);
    data_dir::create_private_dir(&staging_dir).map_err(replace_error())?;

    let disk = Arc::new(FsDisk::new(staging_dir.clone()));
    let (mut journal, _) = recovery::open(disk, SEGMENT_SIZES, Some(identity), &mut |_, _| Ok(()))?;
    let base_record = start_snapshot.last_entry.map(|last| {
        // The vote is uncommitted, so the node leads only after an election.
        let ballot = Some(Ballot {
            term: last.term,
            node: last.node,
            is_committed: false,
        });
        RaftRecord::Base(Base {
            last_purged: last,
            ballot,
            last_committed: Some(last),
        })
        .seal()
    });
    journal.append(base_record.as_deref())?;
    journal.sync()?;
    journal.close()?;

    // The snapshot is written last, so its presence shows that the directory is complete.
    snapshot::write(
        &staging_dir,
        &snapshot::encode(
            start_snapshot.last_entry,
            &start_snapshot.membership,
            &start_snapshot.state,
        ),
    )
    .map_err(replace_error())?;

    rename_durably(dir, aside_dir).map_err(replace_error())?;
    rename_durably(&staging_dir, dir).map_err(replace_error())
}
