//! Repairs the store of a stopped node. Each repair first determines what is lost, so that the
//! caller can record the loss before anything changes. Each repair can be interrupted and repeated.
//!
//! A repair never writes objects directly to the index (the LSM tree that stores them). It writes
//! them to the journal (write-ahead log), and the ordinary replay applies them. The replay also
//! updates the summaries (each partition's Merkle trees) and the field (secondary) indexes.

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

/// Creates an empty index if the old index has lost all its tables. Returns whether an index was
/// created.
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
    let mut add_bucket_of = |key: &[u8], encoded_object: &[u8]| {
        if let Some(key) = IndexKey::parse(key)
            && let Ok(object) = Object::decode(&key, encoded_object)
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
    for record_bytes in salvage
        .groups
        .values()
        .chain(salvage.damaged_groups.values())
        .flatten()
    {
        if let Some(JournalRecord::Object { key, object }) = record::decode(record_bytes) {
            add_bucket_of(key, object);
        }
    }
    Ok(buckets)
}

/// The result of comparing the index's position with the journal's. A position is the number of a
/// journal group (a batch of records).
#[derive(Debug)]
pub enum PositionComparison {
    /// The index is up to date, or a replay of the journal can bring it up to date.
    Consistent,
    /// The index is missing groups, and the journal has already dropped them.
    IndexIsOlder,
    /// The journal ends before the position that the index has recorded.
    JournalIsOlder(JournalError),
}

/// Compares the index's position with that of the journal, which ends with `last_group`. Returns
/// `Consistent` if the index is not intact or the journal's checkpoint is unknown. Read-only.
pub fn compare_positions(
    journal_dir: &Path,
    index_dir: &Path,
    index_examination: &ExamineOutcome,
    last_group: u64,
) -> Result<PositionComparison, IndexError> {
    let checkpoint_group = open::read_checkpoint_group(journal_dir);
    let ExamineOutcome::Intact {
        position,
        last_seqno,
    } = index_examination
    else {
        return Ok(PositionComparison::Consistent);
    };
    let Some(checkpoint_group) = checkpoint_group else {
        return Ok(PositionComparison::Consistent);
    };

    let recorded_next_group = position.map(|position| position.next_group);
    if let Err(error) =
        replay::check_journal_reaches_index(last_group, recorded_next_group.unwrap_or(0))
    {
        return Ok(PositionComparison::JournalIsOlder(error));
    }

    let next_group =
        summaries::saved_position_if_current(&index_dir.join(directory::DB_DIR), *last_seqno)?
            .or(recorded_next_group);
    let first_missing_group = match next_group {
        Some(next_group) if replay::is_behind_checkpoint(next_group, checkpoint_group) => {
            next_group
        }
        Some(_) | None => return Ok(PositionComparison::Consistent),
    };

    // The index is behind the checkpoint, but the journal may still have the missing groups.
    let tail = JournalTail::read(
        &Arc::new(FsDisk::new(journal_dir.to_owned())),
        checkpoint_group,
    )?;
    if tail.groups_from(first_missing_group).is_some() {
        Ok(PositionComparison::Consistent)
    } else {
        Ok(PositionComparison::IndexIsOlder)
    }
}

/// The keys that the index still lacks after everything readable was salvaged.
pub struct LostKeys {
    store: DiskStore,
    /// The key ranges that may be lost.
    pub gaps: Vec<Gap>,
    /// The keys whose stored objects are damaged. Each lies in one of the `gaps`.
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

        match find_damaged_keys(&store) {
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
        let remove_result = remove_keys(&store, &damaged_keys);
        store.close_and_wait();
        remove_result?;

        // Older values may become visible again. The field indexes have no rows for those values,
        // and must be rebuilt.
        if gaps.iter().any(|gap| gap.may_be_outdated) {
            indexer::remove_tree(&index_dir.join(open::FIELDS_DIR)).map_err(OpenError::from)?;
        }
        Ok(Gaps::open(index_dir)
            .and_then(|gaps| gaps.clear())
            .map_err(OpenError::from)?)
    }
}

fn find_damaged_keys(store: &DiskStore) -> Result<Vec<IndexKey>, StoreError> {
    for partition in PartitionId::all() {
        while store.scrub_page(partition, &|_| false)?.0 == ScrubOutcome::Unfinished {}
    }

    let mut damaged_keys = Vec::new();
    for gap in store.gaps().all() {
        store.scan_gap(&gap, &mut |key, encoded_object| {
            if IndexKey::parse(key).is_none() || footprint(key, encoded_object).is_err() {
                damaged_keys.push(IndexKey::from_validated(key));
            }
            ControlFlow::Continue(())
        })?;
    }
    damaged_keys.sort();
    damaged_keys.dedup();
    Ok(damaged_keys)
}

fn remove_keys(store: &DiskStore, keys: &[IndexKey]) -> Result<(), StoreError> {
    /// How many removals are submitted at once. This is well below the capacity of the journal's
    /// queue.
    const REMOVAL_BATCH_LEN: usize = 500;

    for batch in keys.chunks(REMOVAL_BATCH_LEN) {
        let pending_removals: Result<Vec<_>, _> = batch
            .iter()
            .map(|key| store.remove_without_read(key))
            .collect();
        pending_removals?
            .into_iter()
            .try_for_each(PendingCommit::wait_durable_blocking)?;
    }
    Ok(())
}

/// Returns the first journal group that the index in `index_dir` may lack, or `None` if the index
/// records no position. Also returns whether the saved summaries match the index exactly.
fn position_of_index(
    index_dir: &Path,
    checkpoint_group: Option<u64>,
) -> Result<(Option<u64>, bool), IndexError> {
    let index = directory::open(index_dir, checkpoint_group)?.index;
    match summaries::saved_position_if_current(
        &index_dir.join(directory::DB_DIR),
        index.last_seqno(),
    )? {
        Some(next_group) => Ok((Some(next_group), true)),
        None => Ok((index.position()?.map(|position| position.next_group), false)),
    }
}

/// Advances the journal position in the index's tables to `next_group`.
///
/// Call this before removing the saved summaries. If the latest journal groups changed no key, only
/// the summaries record the current position.
fn advance_position(
    index_dir: &Path,
    checkpoint_group: Option<u64>,
    next_group: u64,
) -> Result<(), IndexError> {
    /// The timeout is ample, because the flush writes only one entry.
    const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

    let index = directory::open(index_dir, checkpoint_group)?.index;
    if index
        .position()?
        .is_some_and(|position| position.next_group < next_group)
    {
        index.record_position(IndexPosition {
            next_group,
            fields_manifest_version: 0,
        });
        index.flush_all(time::mono() + FLUSH_TIMEOUT)?;
    }
    Ok(())
}
