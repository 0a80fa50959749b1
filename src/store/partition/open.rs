//! Opens a store: opens the index, replays the journal, records a new incarnation (the random id of
//! this run of the node) and starts the threads. Nothing is served until all of that is done.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use parking_lot::RwLock;

use super::fields::indexer::Indexer;
use crate::damage::DamageTracker;
use crate::disk::{Disk, FsDisk};
use crate::gaps::Gaps;
use crate::index::chunks::ChunkedIndex;
use crate::index::directory::{self, OpenIndex};
use crate::index::{Index, IndexError};
use crate::journal::log::Log;
use crate::journal::writer::{Journal, OnPoison};
use crate::journal::{JournalError, Position, RecoveryReport, SegmentSizes, recovery};
use crate::partition::follow::{IndexThreadProgress, IndexWriter, JournalListener};
use crate::partition::replay::Replay;
use crate::partition::summaries::{self, PreviousVersion, Summaries};
use crate::partition::{Shared, Store, empty_partitions, record};
use ringfort_base::id::{ClusterId, Incarnation, NodeId};
use ringfort_base::limits::FIRST_SEGMENT_BYTES;
use ringfort_base::rng;
use ringfort_proto::kv::causal::Actor;

/// The size of each journal segment file except the first. At the maximum write rate, a segment
/// fills in about a second. New segments are preallocated in the background.
const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;

/// The directory of the secondary indexes on JSON fields (field indexes), relative to the index
/// directory.
pub const FIELDS_DIR: &str = "fields";
pub const SEGMENT_SIZES: SegmentSizes = SegmentSizes {
    first_segment_bytes: FIRST_SEGMENT_BYTES,
    later_segment_bytes: SEGMENT_BYTES,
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
    WrongOwner { cluster: ClusterId, node: NodeId },
    #[error("{doing}: {source}")]
    Io {
        /// The operation that failed, such as "starting a thread".
        doing: &'static str,
        source: std::io::Error,
    },
}

/// The node whose store is opened.
#[derive(Debug, Clone, Copy)]
pub struct StoreOwner {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Whether this is the node's first start. Only then is a missing journal or index created.
    pub is_first_start: bool,
}

pub type DiskStore = Store<FsDisk, ChunkedIndex>;

/// Fails with `WrongOwner` if one of these journals belongs to another node. Ignores unreadable
/// journals, because opening them reports the error. Changes nothing.
pub fn check_owner(
    journal_dirs: &[PathBuf],
    cluster: ClusterId,
    node: NodeId,
) -> Result<(), OpenError> {
    for journal_dir in journal_dirs {
        let journal_owner = recovery::read_owner(&FsDisk::new(journal_dir.clone()))
            .ok()
            .flatten();
        if let Some(journal_owner) = journal_owner
            && journal_owner != (cluster, node)
        {
            let (cluster, node) = journal_owner;
            return Err(OpenError::WrongOwner { cluster, node });
        }
    }
    Ok(())
}

/// The number of the commit group (batch of records) at which replay of the journal in `dir`
/// starts. Returns `None` if the journal is missing or its superblock is unreadable. Opening the
/// journal reports such errors.
pub fn read_checkpoint_group(dir: &Path) -> Option<u64> {
    recovery::read_superblock(&FsDisk::new(dir.to_owned()))
        .ok()?
        .map(|superblock| superblock.checkpoint.group_number)
}

pub fn open_dir(
    journal_dir: &Path,
    index_dir: &Path,
    owner: StoreOwner,
    on_poison: OnPoison,
) -> Result<(DiskStore, RecoveryReport), OpenError> {
    let OpenIndex {
        index,
        gaps: lost_key_ranges,
        repairs,
    } = if owner.is_first_start {
        directory::create(index_dir)?
    } else {
        directory::open(index_dir, read_checkpoint_group(journal_dir))?
    };

    let db_dir = index_dir.join(directory::DB_DIR);
    let recorded_position = index.position()?;
    let first_unapplied_group = summaries::saved_position_if_current(&db_dir, index.last_seqno())?
        .or(recorded_position.map(|position| position.next_group));
    let parts = IndexParts {
        summaries: Summaries::open(Some(&db_dir), &index)?,
        field_indexer: Indexer::open(
            Some(index_dir.join(FIELDS_DIR)),
            recorded_position.map_or(0, |position| position.fields_manifest_version),
        )?,
        index,
        lost_key_ranges,
        first_unapplied_group,
    };

    let (store, mut report) = open_with_parts(
        Arc::new(FsDisk::new(journal_dir.to_owned())),
        SEGMENT_SIZES,
        parts,
        owner,
        on_poison,
    )?;
    if !repairs.is_empty() {
        store.damage().count_startup_damage();
    }
    report.repairs.extend(repairs);
    Ok((store, report))
}

/// Opens a store on any disk and index. This store maintains no field indexes.
pub fn open<D: Disk, I: Index>(
    disk: Arc<D>,
    sizes: SegmentSizes,
    index: I,
    owner: StoreOwner,
    on_poison: OnPoison,
) -> Result<(Store<D, I>, RecoveryReport), OpenError> {
    let summaries = Summaries::open(None, &index)?;
    let parts = IndexParts {
        index,
        field_indexer: Indexer::open(None, 0)?,
        summaries,
        lost_key_ranges: Gaps::default(),
        first_unapplied_group: None,
    };
    open_with_parts(disk, sizes, parts, owner, on_poison)
}

/// The index and its derived data, before the replay.
struct IndexParts<I> {
    index: I,
    field_indexer: Indexer,
    /// Each partition's totals and Merkle trees, and the times at which objects can be purged.
    summaries: Summaries,
    lost_key_ranges: Gaps,
    /// The first commit group that the index may lack, if it is known.
    first_unapplied_group: Option<u64>,
}

fn open_with_parts<D: Disk, I: Index>(
    disk: Arc<D>,
    sizes: SegmentSizes,
    IndexParts {
        index,
        mut field_indexer,
        summaries,
        lost_key_ranges,
        first_unapplied_group,
    }: IndexParts<I>,
    owner: StoreOwner,
    on_poison: OnPoison,
) -> Result<(Store<D, I>, RecoveryReport), OpenError> {
    let io_error = |operation| {
        move |source| OpenError::Io {
            doing: operation,
            source,
        }
    };
    let shared = Arc::new(Shared {
        summaries,
        damage: DamageTracker::default(),
        change_feeds: super::feeds::Feeds::default(),
        change_log_events: super::logs::ChangeLogEvents::default(),
        field_indexes: Arc::clone(&field_indexer.shared),
        partitions: empty_partitions(),
        overlay_bytes: AtomicUsize::new(0),
        index,
        lost_key_ranges,
        is_actor_blocked: AtomicBool::new(false),
        are_files_missing: AtomicBool::new(false),
        enlarged_cache_partitions: Vec::new().into(),
        is_short_of_space: AtomicBool::new(false),
    });

    let mut replay = Replay::new(&shared, &mut field_indexer, &disk);
    if let Some(superblock) = recovery::read_superblock(&*disk)? {
        if (superblock.cluster, superblock.node) != (owner.cluster, owner.node) {
            return Err(OpenError::WrongOwner {
                cluster: superblock.cluster,
                node: superblock.node,
            });
        }
        replay.catch_up_to_checkpoint(&superblock, first_unapplied_group)?;
    }

    let journal_id = rng::nonzero_u64().map_err(io_error("asking for randomness"))?;
    let journal_identity = recovery::JournalIdentity {
        cluster: owner.cluster,
        node: owner.node,
        generation: 0,
        journal_id,
    };
    let journal_identity = owner.is_first_start.then_some(journal_identity);
    let (mut log, mut report) = recovery::open(
        Arc::clone(&disk),
        sizes,
        journal_identity,
        &mut |records, group_end| replay.apply_group(records, group_end.group_number - 1),
    )?;
    report
        .repairs
        .extend(replay.finish(log.position().group_number)?);
    let checkpoint = log.superblock().checkpoint;

    let incarnation = Incarnation(rng::nonzero_u64().map_err(io_error("asking for randomness"))?);

    // Every object version that this node creates carries the incarnation id, so that id must be
    // durable first. If the disk is full, block local writes and keep serving reads.
    match write_incarnation(&mut log, incarnation) {
        Err(JournalError::NoSpace { .. }) => shared.is_actor_blocked.store(true, Ordering::Release),
        result => result?,
    }
    shared.summaries.apply(
        &shared.index,
        &[],
        |_| PreviousVersion::Unknown,
        Some(log.position().group_number),
    )?;

    let index_progress = Arc::new(IndexThreadProgress::default());
    let applied_position = log.position();
    let listener = JournalListener {
        shared: Arc::clone(&shared),
        progress: Arc::clone(&index_progress),
    };
    let journal = Arc::new(
        Journal::spawn("journal", log, listener, on_poison)
            .map_err(io_error("starting a thread"))?,
    );
    spawn_index_thread(
        &shared,
        &index_progress,
        &journal,
        field_indexer,
        applied_position,
        checkpoint,
    )
    .map_err(io_error("starting a thread"))?;

    let actor = Actor {
        node: owner.node,
        incarnation,
    };
    Ok((
        Store {
            shared,
            journal,
            disk,
            index_progress,
            actor: RwLock::new(actor),
        },
        report,
    ))
}

/// Writes and syncs the record that starts an incarnation (one run of the node). The record must be
/// on disk before the incarnation's first write.
fn write_incarnation<D: Disk>(
    log: &mut Log<D>,
    incarnation: Incarnation,
) -> Result<(), JournalError> {
    log.append(
        record::encode_incarnation_start(incarnation)
            .each_ref()
            .map(Vec::as_slice),
    )?;
    log.sync()
}

fn spawn_index_thread<D: Disk, I: Index>(
    shared: &Arc<Shared<I>>,
    progress: &Arc<IndexThreadProgress>,
    journal: &Arc<Journal<D>>,
    field_indexer: Indexer,
    applied_position: Position,
    checkpoint: Position,
) -> std::io::Result<()> {
    // Hold only a weak reference. The journal's writer thread ends when the last `Journal` handle
    // is dropped, and the index thread must not prevent that.
    let journal = Arc::downgrade(journal);
    let writer = IndexWriter {
        shared: Arc::clone(shared),
        progress: Arc::clone(progress),
        report_checkpoint: Box::new(move |position| {
            if let Some(journal) = journal.upgrade() {
                journal.checkpoint(position);
            }
        }),
        field_indexer,
        applied_position,
        last_checkpoint: checkpoint,
        bytes_since_checkpoint: 0,
        has_memory_to_free: false,
        last_checkpoint_at: ringfort_base::time::mono(),
        needs_first_checkpoint: true,
    };
    thread::Builder::new()
        .name("index".to_owned())
        .spawn(move || writer.run())?;
    Ok(())
}
