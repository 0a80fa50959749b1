//! Inspects and replaces the control directory (the Raft log and snapshot) of a stopped node.
//! [`recover`] makes a surviving node the only voter of a new Raft group, after the old group has
//! lost its majority. [`salvage`] repairs a directory whose files are damaged.
//!
//! The new group starts from a snapshot whose index and term are far beyond those of any old log.
//! Every other node is therefore behind the snapshot, so it installs the snapshot and discards its
//! own entries.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::lane::{RaftTransport, TransportError};
use crate::log::SEGMENT_SIZES;
use crate::log::kept::LogCache;
use crate::log::record::{PurgeCheckpoint, RaftRecord};
use crate::message::{HistoryComparison, Request, Response, ResponseFrame, Status};
use crate::snapshot::Snapshot;
use crate::types::{Ballot, EntryId, LogEntry, Members, MembershipEntry, index_after};
use crate::{copy, snapshot};
use ringfort_base::id::NodeId;
use ringfort_base::rng;
use ringfort_proto::control::State;
use ringfort_proto::control::history::{History, LogSummary};
use ringfort_proto::control::orphans::StoredBuckets;
use ringfort_proto::control::recovery::Recovery;
use ringfort_proto::level::StoredLevel;
use ringfort_store::data_dir;
use ringfort_store::disk::FsDisk;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::journal::{JournalError, RecoveryReport, recovery, superblock};

pub mod salvage;

/// How far the new Raft group's log index jumps ahead. No old log can reach the new index.
const INDEX_JUMP: u64 = 1 << 40;
/// How far the new Raft group's term jumps ahead. The term must jump too, because Raft orders
/// entries by term first. The jump is large, because other nodes may have seen many more elections
/// than this node.
const TERM_JUMP: u64 = 1 << 20;

/// Evidence of lost log entries in the node's stored data. For example, the data may belong to a
/// bucket that a lost entry created.
#[derive(Default)]
pub struct LossEvidence {
    pub buckets: StoredBuckets,
    /// The highest format level (version of the data formats) that the data directory has had.
    pub highest_format: Option<StoredLevel>,
}

/// Reads the [`LossEvidence`] from the node's data.
pub type EvidenceReader<'a> = dyn Fn() -> std::io::Result<LossEvidence> + 'a;

/// The content of an undamaged control directory.
struct ControlFiles {
    snapshot: Snapshot,
    log_cache: LogCache,
    superblock: superblock::Superblock,
    recovery_report: RecoveryReport,
}

/// An empty file that marks a control directory as older than the node's data.
const OUTDATED_MARKER: &str = "OUTDATED";

/// Marks the control directory as older than the node's data: the data has bucket ids that the Raft
/// log never issued. `ringfort doctor` then repairs the directory.
pub fn mark_outdated(dir: &Path) -> std::io::Result<()> {
    data_dir::write_atomically(&dir.join(OUTDATED_MARKER), &[])
}

fn is_outdated(dir: &Path) -> Result<bool, JournalError> {
    dir.join(OUTDATED_MARKER)
        .try_exists()
        .map_err(JournalError::io("reading the control directory"))
}

/// Reads the control directory without changing it. Fails with `Corrupt` if the directory is
/// damaged or has the `OUTDATED_MARKER`.
///
/// Also fails with `Corrupt` if the log has lost applied entries. Such a loss is detected by
/// comparing the log with the backup [copy] of the Raft state machine, which is stored next to the
/// directory.
fn read_files(dir: &Path) -> Result<ControlFiles, JournalError> {
    if is_outdated(dir)? {
        let reason = "it is older than the stored data, which has buckets that it does not know";
        return Err(corrupt_directory_error(reason));
    }

    // Read the copy before the log, because a running node keeps updating both. A copy that was
    // read later could be ahead of the log, which would then seem to have lost entries.
    let disk = FsDisk::new(dir.to_owned());
    let copy_last_entry = match recovery::read_owner(&disk)? {
        Some((cluster, _)) => copy::read(dir, cluster).and_then(|copy| copy.last_entry),
        None => None,
    };

    let snapshot = snapshot::read(dir)?;
    let mut log_cache = LogCache::for_replay(snapshot.last_entry);
    let (superblock, recovery_report) =
        recovery::replay_read_only(&disk, &mut |records, batch_end| {
            log_cache.replay(records, batch_end)
        })?;
    log_cache.finish_replay()?;

    let files = ControlFiles {
        snapshot,
        log_cache,
        superblock,
        recovery_report,
    };

    // The copy reflects only applied entries. If the log ends before the copy's last entry, the log
    // has lost entries.
    if let Some(copy_last_entry) = copy_last_entry
        && files
            .last_entry()
            .is_none_or(|last| last.index < copy_last_entry.index)
    {
        return Err(corrupt_directory_error(format!(
            "it ends before entry {}, which this node has applied",
            copy_last_entry.index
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
    /// Returns the state after applying all entries of the log. Entries that are not known to be
    /// committed are applied too, because the other voters may have committed them without telling
    /// this node.
    fn state(&self) -> State {
        let mut snapshot = self.snapshot.clone();
        let next_index = index_after(snapshot.last_entry);
        for entry in self.log_cache.entries(next_index.., usize::MAX) {
            salvage::apply_entry(&mut snapshot, &LogEntry::from(&entry));
        }
        snapshot.state
    }

    fn last_entry(&self) -> Option<EntryId> {
        self.log_cache.last_entry().max(self.snapshot.last_entry)
    }
}

/// Reads the state in `dir` without changing anything. A snapshot or record that does not decode is
/// reported as corruption.
pub fn read_state(dir: &Path) -> Result<(State, RecoveryReport), JournalError> {
    let files = read_files(dir)?;
    Ok((files.state(), files.recovery_report))
}

/// The log position and state of a node that survived the loss of the majority. A recovery compares
/// them with those of the other survivors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurvivorState {
    pub last_entry: Option<EntryId>,
    /// The last entry known to be committed. Later entries may be committed too.
    pub last_committed: Option<EntryId>,
    pub members: Members,
    /// The state after the last entry.
    pub state: State,
    /// Used to detect whether this log has diverged from a peer's log.
    pub log_summary: LogSummary,
}

/// Reads the log position and state in `dir`. Like [`read_state`], it changes nothing.
pub fn read_survivor(dir: &Path) -> Result<SurvivorState, JournalError> {
    let files = read_files(dir)?;
    let members = files
        .log_cache
        .members()
        .unwrap_or(&files.snapshot.membership.members)
        .clone();
    let last_committed = files
        .log_cache
        .last_committed
        .max(files.snapshot.last_entry);

    let state = files.state();
    let history = History::clone(&state.sections.history);
    let log_summary = LogSummary {
        history,
        applied_end_index: index_after(last_committed),
        end_index: index_after(files.last_entry()),
    };

    Ok(SurvivorState {
        last_entry: files.last_entry(),
        last_committed,
        members,
        state,
        log_summary,
    })
}

/// A peer's response to [`request_status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerStatus {
    Status(Box<Status>),
    /// The peer has been through a recovery that this node missed. Each recovery increments the
    /// cluster's generation.
    NewerGeneration,
}

/// Requests a peer's status on behalf of a stopped node. An unexpected response counts as
/// `NoResponse`.
pub async fn request_status(
    transport: &dyn RaftTransport,
    peer: NodeId,
    generation: u64,
    timeout: Duration,
) -> Result<PeerStatus, TransportError> {
    let frame = send_request(transport, peer, Request::Status.encode(generation), timeout).await?;
    if frame.response == Response::OutdatedGeneration || frame.generation > generation {
        return Ok(PeerStatus::NewerGeneration);
    }

    let Response::Status(status) = frame.response else {
        return Err(TransportError::NoResponse);
    };
    Ok(PeerStatus::Status(status))
}

/// Whether a peer confirms that it is barred from voting because it has lost a part of its Raft
/// log. Returns false if the peer does not respond. That is safe, because wrongly counting the peer
/// as a working voter can at worst prevent a recovery.
pub async fn confirms_barred_from_voting(
    transport: &dyn RaftTransport,
    peer: NodeId,
    generation: u64,
    timeout: Duration,
) -> bool {
    let response = send_request(
        transport,
        peer,
        Request::HasLostVote.encode(generation),
        timeout,
    )
    .await;
    response.is_ok_and(|frame| frame.response == Response::HasLostVote(true))
}

/// Sends the stopped node's log summary to a peer, and returns the peer's summary and buckets for
/// comparison. Returns `None` if the peer does not respond, or runs an older release.
pub async fn compare_history(
    transport: &dyn RaftTransport,
    peer: NodeId,
    survivor: &SurvivorState,
    timeout: Duration,
) -> Option<HistoryComparison> {
    let body =
        Request::CompareHistory(survivor.log_summary.clone()).encode(survivor.state.generation);
    let frame = send_request(transport, peer, body, timeout).await.ok()?;
    let Response::HistoryComparison(comparison) = frame.response else {
        return None;
    };
    Some(*comparison)
}

async fn send_request(
    transport: &dyn RaftTransport,
    peer: NodeId,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<ResponseFrame, TransportError> {
    let bytes = transport.call(peer, body, timeout).await?;
    ResponseFrame::decode(&bytes).ok_or(TransportError::NoResponse)
}

/// Recovers from the permanent loss of the majority: makes this node the only voter of a new Raft
/// group. The new state includes all of this node's log entries. The old directory stays unchanged
/// until the last step, which moves it to `quarantine_dir`.
///
/// The caller must first call [`finish_interrupted_replace`], and check that no reachable voter has
/// a newer log.
pub fn recover(
    dir: &Path,
    quarantine_dir: &Path,
    local_node: NodeId,
    recovery: Recovery,
) -> Result<(), JournalError> {
    let files = read_files(dir)?;
    let mut state = files.state();
    let random_id = rng::nonzero_u64().map_err(JournalError::io("asking for randomness"))?;

    // The state's history labels each range of the log with a random branch id. Start a new branch
    // after this node's last entry. Another node may hold later entries of the old log. Their
    // branch id then differs, so that node detects that its log has diverged.
    state.add_to_history(index_after(files.last_entry()), Some(random_id));
    if let Err(refused) = state.recover(recovery) {
        return Err(JournalError::Io {
            doing: "recovering the control group",
            source: std::io::Error::other(refused),
        });
    }

    let identity = JournalIdentity {
        cluster: files.superblock.cluster,
        node: local_node,
        generation: files.superblock.generation + 1,
        journal_id: random_id,
    };
    let start_snapshot = new_group_snapshot(
        local_node,
        files.last_entry(),
        files.log_cache.ballot,
        state,
    );
    replace_directory(dir, quarantine_dir, identity, &start_snapshot)
}

/// Replaces a damaged control directory, and moves the damaged files to `quarantine_dir`. Returns
/// descriptions of the data that was lost.
///
/// In a single-node cluster, every readable entry is kept. In a larger cluster nothing is lost,
/// because the peers resend the missing entries.
///
/// `read_evidence` reads the node's data. It is called only if entries are lost.
pub fn repair_accepting_loss(
    dir: &Path,
    quarantine_dir: &Path,
    local_node: NodeId,
    identity: JournalIdentity,
    read_evidence: &EvidenceReader<'_>,
) -> Result<Vec<String>, JournalError> {
    if finish_interrupted_replace(dir)? {
        let (state, _) = read_state(dir)?;
        return Ok(salvage::recorded_losses(&state));
    }

    let damaged_dir = salvage::DamagedDirectory::read(
        dir,
        JournalIdentity {
            node: local_node,
            ..identity
        },
    )?;
    match damaged_dir.member_start_snapshot()? {
        Some(start_snapshot) => {
            damaged_dir.repair_member(quarantine_dir, &start_snapshot)?;
            Ok(Vec::new())
        }
        None => damaged_dir.repair_single_node(quarantine_dir, read_evidence),
    }
}

/// Returns the first snapshot of a new Raft group whose only voter is `local_node`.
fn new_group_snapshot(
    local_node: NodeId,
    last_known_entry: Option<EntryId>,
    ballot: Option<Ballot>,
    state: State,
) -> Snapshot {
    let entry_term = last_known_entry.map_or(0, |id| id.term);
    let vote_term = ballot.map_or(0, |ballot| ballot.term);
    let term = entry_term.max(vote_term) + TERM_JUMP;
    let last_entry = Some(EntryId {
        term,
        node: local_node.0,
        index: last_known_entry.map_or(0, |id| id.index) + INDEX_JUMP,
    });

    Snapshot {
        last_entry,
        membership: MembershipEntry {
            id: last_entry,
            members: Members::with_sole_voter(local_node.0),
        },
        state,
    }
}

/// Returns the path at which the replacement of `dir` is built.
fn staging_dir(dir: &Path) -> PathBuf {
    dir.with_extension("fresh")
}

fn replacement_error_mapper() -> impl FnOnce(std::io::Error) -> JournalError {
    JournalError::io("setting the old control journal aside")
}

/// Completes an interrupted replacement of `dir`, and returns whether it did so. A replacement has
/// two renames: it moves the old directory away, and then renames the staging directory to `dir`.
///
/// Only a replacement that stopped between the renames is completed. If it stopped earlier, the
/// staging directory is removed, so that it cannot later replace a newer state.
pub fn finish_interrupted_replace(dir: &Path) -> Result<bool, JournalError> {
    let staging_dir = staging_dir(dir);
    if !staging_dir
        .try_exists()
        .map_err(replacement_error_mapper())?
    {
        return Ok(false);
    }

    // An empty `dir` also means that the old directory was moved away. Locking the data directory
    // recreates a missing `dir` as an empty one.
    let is_old_dir_moved = !dir.exists()
        || fs::read_dir(dir)
            .map_err(replacement_error_mapper())?
            .next()
            .is_none();
    let is_between_renames = is_old_dir_moved
        && staging_dir
            .join(snapshot::FILE_NAME)
            .try_exists()
            .map_err(replacement_error_mapper())?;

    if is_between_renames {
        rename_durably(&staging_dir, dir).map_err(replacement_error_mapper())?;
    } else {
        fs::remove_dir_all(&staging_dir).map_err(replacement_error_mapper())?;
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
/// beside the old one, and is renamed into place last. An interruption before the renames leaves
/// the old directory unchanged.
fn replace_directory(
    dir: &Path,
    quarantine_dir: &Path,
    identity: JournalIdentity,
    start_snapshot: &Snapshot,
) -> Result<(), JournalError> {
    let staging_dir = staging_dir(dir);
    data_dir::create_private_dir(&staging_dir).map_err(replacement_error_mapper())?;

    let disk = Arc::new(FsDisk::new(staging_dir.clone()));
    let (mut journal, _) = recovery::open(disk, SEGMENT_SIZES, Some(identity), &mut |_, _| Ok(()))?;
    let checkpoint_record = start_snapshot.last_entry.map(|last_entry| {
        // Store the vote as uncommitted (not yet granted by a majority), so that the node must win
        // an election before it leads.
        let ballot = Some(Ballot {
            term: last_entry.term,
            node: last_entry.node,
            is_committed: false,
        });
        RaftRecord::PurgeCheckpoint(PurgeCheckpoint {
            last_purged: last_entry,
            ballot,
            last_committed: Some(last_entry),
        })
        .encode()
    });
    journal.append(checkpoint_record.as_deref())?;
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
    .map_err(replacement_error_mapper())?;

    rename_durably(dir, quarantine_dir).map_err(replacement_error_mapper())?;
    rename_durably(&staging_dir, dir).map_err(replacement_error_mapper())
}
