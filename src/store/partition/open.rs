//! Opens a store: opens the index, replays the journal, records a new incarnation and starts the threads. Nothing is
//! served until all of that is done.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;

use parking_lot::RwLock;

use super::fields::indexer::Indexer;
use crate::damage::Damage;
use crate::disk::{Disk, FsDisk};
use crate::index::chunks::ChunkedIndex;
use crate::index::salvage::Unreadable;
use crate::index::{Change, Index, IndexError, salvage};
use crate::journal::log::Log;
use crate::journal::writer::{Journal, OnPoison, RecordBytes};
use crate::journal::{JournalError, Position, Report, Sizes, recovery};
use crate::partition::follow::{Follower, IndexWriter, Progress, keep_newest};
use crate::partition::record::Record;
use crate::partition::summaries::{Before, Summaries};
use crate::partition::{Shared, Store, empty_partitions, record};
use ringfort_base::id::{ClusterId, Incarnation, NodeId};
use ringfort_base::limits::FIRST_SEGMENT_BYTES;
use ringfort_base::rng;
use ringfort_proto::kv::causal::Actor;
use ringfort_proto::kv::key::IndexKey;

/// The size of each segment after the first: about a second of writing at full speed. It is filled in the background.
const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;

/// Relative to the index directory.
pub const FIELDS_DIR: &str = "fields";
pub const SIZES: Sizes = Sizes { first_segment: FIRST_SEGMENT_BYTES, segment: SEGMENT_BYTES };

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Index(#[from] IndexError),
    #[error(
        "the journal belongs to cluster {cluster}, node {node}, but this directory is another one's; nothing was changed"
    )]
    Foreign { cluster: ClusterId, node: NodeId },
    #[error("{doing}: {source}")]
    Io { doing: &'static str, source: std::io::Error },
}

#[derive(Debug, Clone, Copy)]
pub struct Owner {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Allows creating a missing journal and index.
    pub newborn: bool,
}

pub type DiskStore = Store<FsDisk, ChunkedIndex>;

/// Fails with `Foreign` if one of these journals belongs to another node. Ignores unreadable ones, because opening them
/// reports the error. Changes nothing.
pub fn check_owner(journals: &[PathBuf], cluster: ClusterId, node: NodeId) -> Result<(), OpenError> {
    for journal in journals {
        let owner = recovery::owner(&FsDisk::new(journal.clone())).ok().flatten();
        if let Some((cluster, node)) = owner.filter(|owner| *owner != (cluster, node)) {
            return Err(OpenError::Foreign { cluster, node });
        }
    }
    Ok(())
}

pub fn open_dir(
    journal: &Path,
    index: &Path,
    owner: Owner,
    on_poison: OnPoison,
) -> Result<(DiskStore, Report), OpenError> {
    let opened = if owner.newborn { salvage::create(index)? } else { salvage::open(index)? };
    let disk = Arc::new(FsDisk::new(journal.to_owned()));
    let summaries = Summaries::open(Some(&index.join(salvage::DB)), &opened.index)?;
    let fields = Indexer::open(Some(index.join(FIELDS_DIR)))?;
    let (store, mut report) =
        open_with(disk, SIZES, (opened.index, fields, summaries), opened.unreadable, owner, on_poison)?;
    report.mended.extend(opened.mended);
    Ok((store, report))
}

/// Opens a store on any disk and index. It keeps no indexes on fields.
pub fn open<D: Disk, I: Index>(
    disk: Arc<D>,
    sizes: Sizes,
    index: I,
    unreadable: Unreadable,
    owner: Owner,
    on_poison: OnPoison,
) -> Result<(Store<D, I>, Report), OpenError> {
    let summaries = Summaries::open(None, &index)?;
    open_with(disk, sizes, (index, Indexer::open(None)?, summaries), unreadable, owner, on_poison)
}

fn open_with<D: Disk, I: Index>(
    disk: Arc<D>,
    sizes: Sizes,
    (index, mut fields, summaries): (I, Indexer, Summaries),
    unreadable: Unreadable,
    owner: Owner,
    on_poison: OnPoison,
) -> Result<(Store<D, I>, Report), OpenError> {
    let io = |doing| move |source| OpenError::Io { doing, source };
    let tag = rng::nonzero_u64().map_err(io("asking for randomness"))?;
    let birth = recovery::Birth { cluster: owner.cluster, node: owner.node, generation: 0, tag };
    let birth = owner.newborn.then_some(birth);
    let (mut log, report) = recovery::open(disk, sizes, birth, &mut |records, behind| {
        replay(&index, &mut fields, &summaries, records, behind.group - 1).map_err(JournalError::from)
    })?;
    let superblock = *log.superblock();
    if (superblock.cluster, superblock.node) != (owner.cluster, owner.node) {
        return Err(OpenError::Foreign { cluster: superblock.cluster, node: superblock.node });
    }
    summaries.end_replay(log.position().group)?;

    let incarnation = Incarnation(rng::nonzero_u64().map_err(io("asking for randomness"))?);
    // With a full disk the node serves reads, but creates no versions until an incarnation is on disk.
    let burnt = match begin_life(&mut log, incarnation) {
        Err(JournalError::NoSpace { .. }) => true,
        begun => begun.map(|()| false)?,
    };
    summaries.apply(&index, &[], |_| Before::Unknown, Some(log.position().group))?;

    let shared = Arc::new(Shared {
        summaries,
        damage: Damage::default(),
        feeds: super::feeds::Feeds::default(),
        log_events: super::logs::LogEvents::default(),
        fields: Arc::clone(&fields.shared),
        partitions: empty_partitions(),
        overlay_bytes: AtomicUsize::new(0),
        index,
        unreadable,
        burnt: AtomicBool::new(burnt),
        adrift: AtomicBool::new(false),
        enlarged_caches: Vec::new().into(),
        is_short_of_space: AtomicBool::new(false),
    });
    let progress = Arc::new(Progress::default());
    let applied = log.position();
    let follower = Follower { shared: Arc::clone(&shared), progress: Arc::clone(&progress) };
    let journal = Arc::new(Journal::spawn("journal", log, follower, on_poison).map_err(io("starting a thread"))?);
    follow(&shared, &progress, &journal, fields, applied, superblock.proven).map_err(io("starting a thread"))?;
    let actor = Actor { node: owner.node, incarnation };
    Ok((Store { shared, journal, progress, actor: RwLock::new(actor) }, report))
}

/// An incarnation must be on disk before its first dot.
fn begin_life<D: Disk>(log: &mut Log<D>, incarnation: Incarnation) -> Result<(), JournalError> {
    log.append(record::encode_start(incarnation).each_ref().map(Vec::as_slice))?;
    log.sync()
}

fn follow<D: Disk, I: Index>(
    shared: &Arc<Shared<I>>,
    progress: &Arc<Progress>,
    journal: &Arc<Journal<D>>,
    fields: Indexer,
    applied: Position,
    proven: Position,
) -> std::io::Result<()> {
    // Weak: the journal's own thread ends when the last handle is gone.
    let journal = Arc::downgrade(journal);
    let writer = IndexWriter {
        shared: Arc::clone(shared),
        progress: Arc::clone(progress),
        prove: Box::new(move |position| {
            if let Some(journal) = journal.upgrade() {
                journal.prove(position);
            }
        }),
        fields,
        applied,
        proven,
        bytes_since_proof: 0,
        has_worked: false,
        proven_at: ringfort_base::time::mono(),
        is_first_proof: true,
    };
    thread::Builder::new().name("index".to_owned()).spawn(move || writer.run())?;
    Ok(())
}

/// Applies a journal group to the index again. Groups come in journal order, so the last version wins and replay is
/// idempotent.
fn replay<I: Index>(
    index: &I,
    fields: &mut Indexer,
    summaries: &Summaries,
    records: &[&[u8]],
    group: u64,
) -> Result<(), ReplayError> {
    let mut decoded = Vec::with_capacity(records.len());
    let mut changes = Vec::with_capacity(records.len());
    for bytes in records {
        decoded.push(record::decode(bytes).ok_or(ReplayError::UnknownRecord)?);
    }
    for (key, object) in decoded.iter().filter_map(Record::change) {
        if IndexKey::parse(key).is_none() {
            return Err(ReplayError::UnknownRecord);
        }
        changes.push((key, object.map(RecordBytes::new)));
    }
    keep_newest(&mut changes);

    fields.follow(index, &Change::all_of(&changes), true).map_err(ReplayError::Index)?;
    summaries.replay(index, &changes, group, record::is_start_of_older_release(&decoded)).map_err(ReplayError::Index)
}

#[derive(Debug, thiserror::Error)]
enum ReplayError {
    #[error("a record is of a kind that this release does not know; it was written by a newer one")]
    UnknownRecord,
    #[error(transparent)]
    Index(IndexError),
}

impl From<ReplayError> for JournalError {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::UnknownRecord => {
                Self::Corrupt { place: "a journal record".to_owned(), reason: error.to_string() }
            }
            ReplayError::Index(index) => {
                Self::Io { doing: "replaying into the index", source: std::io::Error::other(index) }
            }
        }
    }
}
