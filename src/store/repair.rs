//! Repairs the store of a stopped node. Each repair first determines what is lost, so that the
//! caller can record the loss before anything changes. A repair never writes objects directly to
//! the index (the LSM tree that stores them). Objects go through the journal (write-ahead log) and
//! the ordinary replay, which also updates the summaries (each partition's Merkle trees) and the
//! field (secondary) indexes. Each repair can be interrupted and repeated.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::disk::FsDisk;
use crate::gaps::{Gap, Gaps};
use crate::index::directory::{self, ExamineOutcome};
use crate::index::position::IndexPosition;
use crate::index::{Index, IndexError};
use crate::journal::{JournalError, salvage};
use crate::partition::fields::indexer;
use crate::partition::open::{self, DiskStore, OpenError, StoreOwner};
use crate::partition::record::{self, JournalRecord};
use crate::partition::salvage::JournalTail;
use crate::partition::summaries::scrub::ScrubOutcome;
use crate::partition::summaries::{self, footprint};
use crate::partition::{PendingCommit, StoreError, replay};
use ringfort_base::id::PartitionId;
use ringfort_base::time;
use ringfort_proto::control::orphans::StoredBuckets;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;

pub mod journal;
#[cfg(test)]
mod tests;

#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Creates an empty index if no table of the old one is left. Returns whether it did.
pub fn replace_missing_index(journal_dir: &Path, index_dir: &Path) -> Result<bool, OpenError> {
    match directory::open(index_dir, open::read_checkpoint_group(journal_dir)) {
        Ok(_) => Ok(false),
        Err(IndexError::Corrupt { .. }) => {
            Ok(directory::replace_missing(index_dir).map(|()| true)?)
        }
        Err(error) => Err(error.into()),
    }
}

/// Finds the buckets that have readable values in the journal or the index. Blocks.
pub fn stored_buckets(journal_dir: &Path, index_dir: &Path) -> Result<StoredBuckets, OpenError> {
    let mut buckets = StoredBuckets::default();
    let mut add_bucket_of = |key: &[u8], sealed: &[u8]| {
        if let Some(key) = IndexKey::parse(key)
            && let Ok(object) = Object::decode(&key, sealed)
        {
            buckets.add(key.bucket(), &object);
        }
    };

    directory::visit_salvaged(
        index_dir,
        open::read_checkpoint_group(journal_dir),
        &mut add_bucket_of,
    )?;

    let salvage = salvage::read(&Arc::new(FsDisk::new(journal_dir.to_owned())))?;
    for bytes in salvage
        .groups
        .values()
        .chain(salvage.damaged_groups.values())
        .flatten()
    {
        if let Some(JournalRecord::Object { key, object }) = record::decode(bytes) {
            add_bucket_of(key, object);
        }
    }
    Ok(buckets)
}

/// Whether an index and its journal reach the same point. A position is the number of a journal
/// group (a batch of records).
#[derive(Debug)]
pub enum PositionComparison {
    /// The index is up to date, or a replay of the journal can bring it up to date.
    Consistent,
    /// The index lacks groups of records that the journal no longer has.
    IndexIsOlder,
    JournalIsOlder(JournalError),
}

/// Compares the positions of an intact index and of a journal that ends with `last_group`. Changes
/// nothing.
pub fn compare_positions(
    journal_dir: &Path,
    index_dir: &Path,
    examined: &ExamineOutcome,
    last_group: u64,
) -> Result<PositionComparison, IndexError> {
    let checkpoint = open::read_checkpoint_group(journal_dir);
    let ExamineOutcome::Intact {
        position,
        last_change,
    } = examined
    else {
        return Ok(PositionComparison::Consistent);
    };
    let Some(checkpoint) = checkpoint else {
        return Ok(PositionComparison::Consistent);
    };

    let recorded_next_group = position.map(|position| position.next_group);
    if let Err(error) =
        replay::check_journal_reaches_index(last_group, recorded_next_group.unwrap_or(0))
    {
        return Ok(PositionComparison::JournalIsOlder(error));
    }

    let next_group =
        summaries::saved_position_if_current(&index_dir.join(directory::DB_DIR), *last_change)?
            .or(recorded_next_group);
    let first_missing_group = match next_group {
        Some(next_group) if replay::is_behind_checkpoint(next_group, checkpoint) => next_group,
        Some(_) | None => return Ok(PositionComparison::Consistent),
    };

    // The index is behind the checkpoint, but the journal may still have the groups between them.
    let tail = JournalTail::read(&Arc::new(FsDisk::new(journal_dir.to_owned())), checkpoint)?;
    if tail.groups_from(first_missing_group).is_some() {
        Ok(PositionComparison::Consistent)
    } else {
        Ok(PositionComparison::IndexIsOlder)
    }
}

/// What the index has lost, after everything readable was salvaged.
pub struct LostKeys {
    store: DiskStore,
    /// The key ranges that may be lost.
    pub gaps: Vec<Gap>,
    /// The keys whose objects are known to be lost. Each lies in one of the `gaps`.
    pub damaged_keys: Vec<IndexKey>,
}

impl LostKeys {
    /// Opens the store, and checks every table and object. Blocks.
    pub fn find(
        journal_dir: &Path,
        index_dir: &Path,
        owner: StoreOwner,
    ) -> Result<Self, RepairError> {
        let to_open_error = |source| OpenError::Io {
            doing: "requesting a check of the tables",
            source,
        };
        directory::request_check(index_dir, "doctor").map_err(to_open_error)?;
        let on_poison = Box::new(|error: &_| tracing::error!(%error, "the journal failed"));
        let (store, _) = open::open_dir(journal_dir, index_dir, owner, on_poison)?;

        match find_damaged(&store) {
            Ok(damaged_keys) => Ok(Self {
                gaps: store.gaps().all(),
                store,
                damaged_keys,
            }),
            Err(error) => {
                store.close_and_wait();
                Err(error.into())
            }
        }
    }

    /// Accepts the loss: each lost key becomes absent, or reverts to an older value that survived.
    /// Blocks.
    pub fn accept(self, index_dir: &Path) -> Result<(), RepairError> {
        let Self {
            store,
            gaps,
            damaged_keys,
        } = self;
        let remove_result = remove_all(&store, &damaged_keys);
        store.close_and_wait();
        remove_result?;

        // The field indexes have no rows for the older values that become visible again, so they
        // must be rebuilt.
        if gaps.iter().any(|gap| gap.may_hide_newer) {
            indexer::remove_tree(&index_dir.join(open::FIELDS_DIR)).map_err(OpenError::from)?;
        }
        Ok(Gaps::open(index_dir)
            .and_then(|gaps| gaps.clear())
            .map_err(OpenError::from)?)
    }
}

fn find_damaged(store: &DiskStore) -> Result<Vec<IndexKey>, StoreError> {
    for partition in PartitionId::all() {
        while store.scrub_page(partition, &|_| false)?.0 == ScrubOutcome::Unfinished {}
    }

    let mut damaged = Vec::new();
    for gap in store.gaps().all() {
        store.scan_gap(&gap, &mut |key, sealed| {
            if IndexKey::parse(key).is_none() || footprint(key, sealed).is_err() {
                damaged.push(IndexKey::from_validated(key));
            }
            ControlFlow::Continue(())
        })?;
    }
    damaged.sort();
    damaged.dedup();
    Ok(damaged)
}

fn remove_all(store: &DiskStore, keys: &[IndexKey]) -> Result<(), StoreError> {
    /// How many removals are submitted at once. This is well below the limit of the journal's
    /// queue.
    const PAGE_KEYS: usize = 500;

    for page in keys.chunks(PAGE_KEYS) {
        let pending: Result<Vec<_>, _> = page
            .iter()
            .map(|key| store.remove_without_read(key))
            .collect();
        pending?
            .into_iter()
            .try_for_each(PendingCommit::durable_blocking)?;
    }
    Ok(())
}

/// Returns the first journal group that the index in `dir` may lack, and whether the saved
/// summaries describe exactly that state of the index.
fn position_of_index(
    dir: &Path,
    checkpoint: Option<u64>,
) -> Result<(Option<u64>, bool), IndexError> {
    let index = directory::open(dir, checkpoint)?.index;
    match summaries::saved_position_if_current(&dir.join(directory::DB_DIR), index.last_change())? {
        Some(next_group) => Ok((Some(next_group), true)),
        None => Ok((index.position()?.map(|position| position.next_group), false)),
    }
}

/// Records in the index's tables that they hold all journal groups before `next_group`. This is
/// needed if the latest groups changed no key, because that position is then recorded only in the
/// saved summaries.
fn advance_position(
    dir: &Path,
    checkpoint: Option<u64>,
    next_group: u64,
) -> Result<(), IndexError> {
    /// The timeout is ample, because the flush writes only one entry.
    const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

    let index = directory::open(dir, checkpoint)?.index;
    if index
        .position()?
        .is_some_and(|position| position.next_group < next_group)
    {
        index.record_position(IndexPosition {
            next_group,
            fields_manifest_version: 0,
        });
        index.settle(time::mono() + FLUSH_TIMEOUT)?;
    }
    Ok(())
}
