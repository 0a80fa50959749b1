//! Opens a store: opens the index, replays the journal, records a new incarnation and starts the
//! threads. Nothing is served until all of that is done.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use parking_lot::RwLock;

use super::fields::indexer::Indexer;
use crate::damage::Damage;
use crate::disk::{Disk, FsDisk};
use crate::gaps::Gaps;
use crate::index::chunks::ChunkedIndex;
use crate::index::directory::{self, OpenIndex};
use crate::index::{Index, IndexError};
use crate::journal::log::Log;
use crate::journal::writer::{Journal, OnPoison};
use crate::journal::{JournalError, Position, Report, Sizes, recovery};
use crate::partition::follow::{Follower, FollowerProgress, IndexWriter};
use crate::partition::replay::Replay;
use crate::partition::summaries::{self, Before, Summaries};
use crate::partition::{Shared, Store, empty_partitions, record};
use ringfort_base::id::{ClusterId, Incarnation, NodeId};
use ringfort_base::limits::FIRST_SEGMENT_BYTES;
use ringfort_base::rng;
use ringfort_proto::kv::causal::Actor;

/// The size of each segment after the first: about a second of writing at full speed. It is filled
/// in the background.
const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;

/// The directory of the field indexes, relative to the index directory.
pub const FIELDS_DIR: &str = "fields";
pub const SIZES: Sizes = Sizes {
    first_segment: FIRST_SEGMENT_BYTES,
    segment: SEGMENT_BYTES,
};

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
    Io {
        doing: &'static str,
        source: std::io::Error,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct Owner {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Whether this is the node's first start, which may create a missing journal and index.
    pub is_first_start: bool,
}

pub type DiskStore = Store<FsDisk, ChunkedIndex>;

/// Fails with `Foreign` if one of these journals belongs to another node. Ignores unreadable ones,
/// because opening them reports the error. Changes nothing.
pub fn check_owner(
    journals: &[PathBuf],
    cluster: ClusterId,
    node: NodeId,
) -> Result<(), OpenError> {
    for journal in journals {
        let owner = recovery::owner(&FsDisk::new(journal.clone()))
            .ok()
            .flatten();
        if let Some(owner) = owner
            && owner != (cluster, node)
        {
            let (cluster, node) = owner;
            return Err(OpenError::Foreign { cluster, node });
        }
    }
    Ok(())
}

/// The first group that the journal in `dir` replays. `None` if its superblock is unreadable, which
/// opening it reports.
pub fn checkpoint_of(dir: &Path) -> Option<u64> {
    recovery::read_superblock(&FsDisk::new(dir.to_owned()))
        .ok()?
        .map(|superblock| superblock.proven.group)
}

pub fn open_dir(
    journal: &Path,
    index: &Path,
    owner: Owner,
    on_poison: OnPoison,
) -> Result<(DiskStore, Report), OpenError> {
    let OpenIndex {
        index: tree,
        gaps,
        repairs,
    } = if owner.is_first_start {
        directory::create(index)?
    } else {
        directory::open(index, checkpoint_of(journal))?
    };

    let db = index.join(directory::DB);
    let recorded = tree.position()?;
    let next_group = summaries::exact_position(&db, tree.last_change())?
        .or(recorded.map(|position| position.next_group));
    let parts = IndexParts {
        summaries: Summaries::open(Some(&db), &tree)?,
        fields: Indexer::open(
            Some(index.join(FIELDS_DIR)),
            recorded.map_or(0, |position| position.fields_list),
        )?,
        index: tree,
        gaps,
        next_group,
    };

    let (store, mut report) = open_with(
        Arc::new(FsDisk::new(journal.to_owned())),
        SIZES,
        parts,
        owner,
        on_poison,
    )?;
    if !repairs.is_empty() {
        store.damage().note_at_start();
    }
    report.repairs.extend(repairs);
    Ok((store, report))
}

/// Opens a store on any disk and index. It keeps no indexes on fields.
pub fn open<D: Disk, I: Index>(
    disk: Arc<D>,
    sizes: Sizes,
    index: I,
    owner: Owner,
    on_poison: OnPoison,
) -> Result<(Store<D, I>, Report), OpenError> {
    let summaries = Summaries::open(None, &index)?;
    let parts = IndexParts {
        index,
        fields: Indexer::open(None, 0)?,
        summaries,
        gaps: Gaps::default(),
        next_group: None,
    };
    open_with(disk, sizes, parts, owner, on_poison)
}

/// The index and its derived data, before the replay.
struct IndexParts<I> {
    index: I,
    fields: Indexer,
    summaries: Summaries,
    gaps: Gaps,
    /// The first group that the index may lack, if it is known.
    next_group: Option<u64>,
}

fn open_with<D: Disk, I: Index>(
    disk: Arc<D>,
    sizes: Sizes,
    IndexParts {
        index,
        mut fields,
        summaries,
        gaps,
        next_group,
    }: IndexParts<I>,
    owner: Owner,
    on_poison: OnPoison,
) -> Result<(Store<D, I>, Report), OpenError> {
    let io = |doing| move |source| OpenError::Io { doing, source };
    let shared = Arc::new(Shared {
        summaries,
        damage: Damage::default(),
        feeds: super::feeds::Feeds::default(),
        log_events: super::logs::LogEvents::default(),
        fields: Arc::clone(&fields.shared),
        partitions: empty_partitions(),
        overlay_bytes: AtomicUsize::new(0),
        index,
        gaps,
        is_actor_blocked: AtomicBool::new(false),
        are_files_missing: AtomicBool::new(false),
        enlarged_caches: Vec::new().into(),
        is_short_of_space: AtomicBool::new(false),
    });

    let mut replay = Replay::new(&shared, &mut fields, &disk);
    if let Some(superblock) = recovery::read_superblock(&*disk)? {
        if (superblock.cluster, superblock.node) != (owner.cluster, owner.node) {
            return Err(OpenError::Foreign {
                cluster: superblock.cluster,
                node: superblock.node,
            });
        }
        replay.reach_checkpoint(&superblock, next_group)?;
    }

    let tag = rng::nonzero_u64().map_err(io("asking for randomness"))?;
    let journal_identity = recovery::JournalIdentity {
        cluster: owner.cluster,
        node: owner.node,
        generation: 0,
        tag,
    };
    let journal_identity = owner.is_first_start.then_some(journal_identity);
    let (mut log, mut report) = recovery::open(
        Arc::clone(&disk),
        sizes,
        journal_identity,
        &mut |records, behind| replay.group(records, behind.group - 1),
    )?;
    report.repairs.extend(replay.finish(log.position().group)?);
    let proven = log.superblock().proven;

    let incarnation = Incarnation(rng::nonzero_u64().map_err(io("asking for randomness"))?);

    // With a full disk the node serves reads, but creates no versions until an incarnation is on
    // disk.
    match write_incarnation(&mut log, incarnation) {
        Err(JournalError::NoSpace { .. }) => shared.is_actor_blocked.store(true, Ordering::Release),
        written => written?,
    }
    shared.summaries.apply(
        &shared.index,
        &[],
        |_| Before::Unknown,
        Some(log.position().group),
    )?;

    let progress = Arc::new(FollowerProgress::default());
    let applied = log.position();
    let follower = Follower {
        shared: Arc::clone(&shared),
        progress: Arc::clone(&progress),
    };
    let journal = Arc::new(
        Journal::spawn("journal", log, follower, on_poison).map_err(io("starting a thread"))?,
    );
    spawn_index_thread(&shared, &progress, &journal, fields, applied, proven)
        .map_err(io("starting a thread"))?;

    let actor = Actor {
        node: owner.node,
        incarnation,
    };
    Ok((
        Store {
            shared,
            journal,
            disk,
            progress,
            actor: RwLock::new(actor),
        },
        report,
    ))
}

/// Writes and syncs the start of an incarnation, which must be on disk before its first dot.
fn write_incarnation<D: Disk>(
    log: &mut Log<D>,
    incarnation: Incarnation,
) -> Result<(), JournalError> {
    log.append(
        record::encode_start(incarnation)
            .each_ref()
            .map(Vec::as_slice),
    )?;
    log.sync()
}

fn spawn_index_thread<D: Disk, I: Index>(
    shared: &Arc<Shared<I>>,
    progress: &Arc<FollowerProgress>,
    journal: &Arc<Journal<D>>,
    fields: Indexer,
    applied: Position,
    proven: Position,
) -> std::io::Result<()> {
    // The reference is weak, because the journal's own thread ends only when the last handle is
    // gone.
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
        bytes_since_checkpoint: 0,
        has_worked: false,
        proven_at: ringfort_base::time::mono(),
        is_first_checkpoint: true,
    };
    thread::Builder::new()
        .name("index".to_owned())
        .spawn(move || writer.run())?;
    Ok(())
}
