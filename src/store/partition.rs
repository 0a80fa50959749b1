//! Reads and writes the keys of a node's partitions, on top of the journal (the write-ahead log),
//! the overlay and the index (an LSM tree).
//!
//! A write is appended to the journal. The write also stays in the partition's overlay, an
//! in-memory map, until it is applied to the index. A read returns only durable data. A
//! read-modify-write starts from the newest version, even if that is not durable yet. This is safe
//! because the journal preserves order: the result cannot become durable before the version that it
//! is based on. [`Store::update`] holds the partition's lock while it reads the old value, computes
//! the new one and queues it.
//!
//! Each write has a unique id, its *dot*, which consists of a counter and an *actor*. The actor
//! identifies the writer by its node id and a random *incarnation*. The node switches to a new
//! actor by choosing a new incarnation.
//!
//! A *purge* permanently removes tombstones, and raises a per-partition counter, the *purge floor*.
//! This node refuses data that a peer read under a lower floor. Storing that data could undo a
//! later deletion whose tombstone is already purged.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::damage::DamageTracker;
use crate::disk::Disk;
use crate::gaps::Gaps;
use crate::index::{Index, IndexError};
use crate::journal::writer::{CommitError, Journal, RecordBytes, Sequence, SubmitError};
use crate::partition::recent::ObjectCache;
use crate::partition::summaries::{PreviousVersion, Summaries};
use ringfort_base::id::{Incarnation, PartitionId};
use ringfort_base::limits::{
    MERGED_RECORD_BYTES_MAX, PARTITIONS, RECORD_BYTES_MAX, UNINDEXED_BYTES_MAX,
};
use ringfort_base::rng;
use ringfort_proto::cluster::purge::PurgeFloor;
use ringfort_proto::cluster::summary::Footprint;
use ringfort_proto::kv::causal::Actor;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::wire::EncodedObject;

pub mod chunks;
pub mod feeds;
pub mod fields;
pub mod files;
pub mod follow;
pub mod logs;
pub mod merge;
pub mod open;
mod read;
mod recent;
pub mod record;
mod removal;
pub(crate) mod replay;
pub mod salvage;
pub mod scan;
pub mod snapshot;
pub mod summaries;
#[cfg(test)]
mod tests;

/// Every variant except `Unknown` guarantees that nothing was stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The stored value is damaged. It is neither served nor overwritten.
    #[error("what is stored for this key is damaged: {detail}")]
    Corrupt { detail: String },
    #[error("too many writes are under way; nothing was stored")]
    Busy,
    #[error(
        "the key's values together have {len} bytes, more than one record may have; nothing was stored"
    )]
    TooLarge { len: usize },
    /// The sender's purge floor is too low. The sender read the data before this partition's latest
    /// tombstone purge, so the data may have been deleted since.
    #[error("what came is older than what was purged here since; nothing was stored")]
    BelowPurgeFloor,
    #[error("the disk is full; nothing was stored")]
    NoSpace,
    /// The store's files were removed or renamed, so a restart would lose the write.
    #[error("the files of this node were removed or renamed while it runs; nothing was stored")]
    FilesMissing,
    #[error("the node is stopping; nothing was stored")]
    Closed,
    /// The index cannot be read at all.
    #[error(transparent)]
    Index(IndexError),
    #[error("the node stopped before the write was confirmed; whether it is stored is unknown")]
    Unknown,
}

/// Treats a damaged object as absent, so that a scan can continue. This is safe because the store
/// has already reported the damage, and scans on the other replicas still see the key.
pub fn skip_damaged<T>(result: Result<Option<T>, StoreError>) -> Result<Option<T>, StoreError> {
    if matches!(result, Err(StoreError::Corrupt { .. })) {
        Ok(None)
    } else {
        result
    }
}

impl From<IndexError> for StoreError {
    fn from(error: IndexError) -> Self {
        match error {
            IndexError::Corrupt { detail } => Self::Corrupt { detail },
            other @ (IndexError::Full { .. } | IndexError::Io { .. } | IndexError::Stalled) => {
                Self::Index(other)
            }
        }
    }
}

impl From<SubmitError> for StoreError {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::Busy => Self::Busy,
            SubmitError::TooLarge { len } => Self::TooLarge { len },
            SubmitError::Closed => Self::Closed,
        }
    }
}

/// A write that is not yet durable.
#[derive(Debug)]
#[must_use = "the write is durable only when this says so"]
pub struct PendingCommit {
    record_ack: oneshot::Receiver<Result<(), CommitError>>,
    /// The ack for the write's change log entry, which precedes the write in the journal. The
    /// change log holds changes that await delivery to external systems.
    log_entry_ack: Option<oneshot::Receiver<Result<(), CommitError>>>,
    /// The written object, encoded and with its checksum.
    encoded_object: Option<RecordBytes>,
}

impl PendingCommit {
    fn from_ack(record_ack: oneshot::Receiver<Result<(), CommitError>>) -> Self {
        Self {
            record_ack,
            log_entry_ack: None,
            encoded_object: None,
        }
    }

    /// Takes the written object in its encoded form, so that it can be sent to a peer without
    /// encoding it again.
    pub fn take_encoded(&mut self) -> Option<EncodedObject> {
        self.encoded_object
            .take()
            .map(|encoded_object| EncodedObject::from_bytes(Bytes::from_owner(encoded_object)))
    }

    /// Waits until the write is durable. Fails with `NoSpace` or `Unknown`.
    pub async fn wait_durable(self) -> Result<(), StoreError> {
        let record_ack = self.record_ack.await.ok();
        let log_entry_ack = if let Some(log_entry_ack) = self.log_entry_ack {
            log_entry_ack.await.ok()
        } else {
            record_ack
        };
        combine_acks(record_ack, log_entry_ack)
    }

    pub fn wait_durable_blocking(self) -> Result<(), StoreError> {
        let record_ack = self.record_ack.blocking_recv().ok();
        let log_entry_ack = match self.log_entry_ack {
            Some(log_entry_ack) => log_entry_ack.blocking_recv().ok(),
            None => record_ack,
        };
        combine_acks(record_ack, log_entry_ack)
    }
}

/// Combines the acks of a record and its change log entry. `None` is an ack that never arrived.
fn combine_acks(
    record_ack: Option<Result<(), CommitError>>,
    log_entry_ack: Option<Result<(), CommitError>>,
) -> Result<(), StoreError> {
    match (record_ack, log_entry_ack) {
        (Some(Ok(())), Some(Ok(()))) => Ok(()),
        (Some(Err(CommitError::NoSpace)), Some(Err(CommitError::NoSpace))) => {
            Err(StoreError::NoSpace)
        }
        _ => Err(StoreError::Unknown),
    }
}

/// The node that created a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Local,
    /// The change comes from another node, or from a Paxos proposal. Holds the purge floor under
    /// which its data was read. See `proto::cluster::purge`.
    Remote(u64),
}

impl Origin {
    /// The record size limit. It is higher for remote changes, because a merge combines values that
    /// other nodes have already accepted.
    fn record_bytes_max(self) -> usize {
        match self {
            Self::Local => RECORD_BYTES_MAX,
            Self::Remote(_) => MERGED_RECORD_BYTES_MAX,
        }
    }
}

/// What the caller needs to create the version of a partition's next write.
#[derive(Debug, Clone, Copy)]
pub struct NextVersion {
    /// The counter for the write's dot (its unique id).
    pub counter: u64,
    /// The highest timestamp among the partition's purged tombstones. A write to an absent key must
    /// use a higher timestamp. See [`NewVersion`](ringfort_proto::kv::object::NewVersion).
    pub highest_purged_timestamp: Option<Stamp>,
}

/// What a read-modify-write does with the key. `T` is returned to the caller.
pub enum Decision<T> {
    Store(Arc<Object>, T),
    /// Store a change log entry in the same partition, then the object if one is given.
    LogAndStore(Box<(IndexKey, Arc<Object>)>, Option<Arc<Object>>, T),
    /// Drop the key, because this node no longer needs to hold it.
    Remove(T),
    /// Leave the key unchanged.
    Keep(T),
    /// Change nothing, but wait until the current version is durable.
    AwaitDurable(T),
}

/// A version of a key that the index does not have yet.
struct OverlayEntry {
    sequence: Sequence,
    /// The encoded object with its checksum, or `None` for a removal.
    object: Option<RecordBytes>,
    /// The version in the index that this entry will replace. It is `Unknown` in two cases:
    ///
    /// - The writer did not read the key.
    /// - The overlay had an earlier entry for the key, which may or may not reach the index. The
    ///   journal may refuse it, or the index thread may skip it in favor of a newer version.
    indexed_version: PreviousVersion,
    /// This version's cost against the overlay's size limit.
    charged_bytes: usize,
}

#[derive(Default)]
struct Partition {
    overlay: HashMap<IndexKey, SmallVec<OverlayEntry, 1>, ahash::RandomState>,
    /// A cache of recently read or written objects.
    cache: ObjectCache,
    /// Incremented when the index changes. A reader compares it before and after an index read, to
    /// avoid caching a stale value.
    index_change_count: u64,
    /// Incremented by every write to this partition, including remote changes and removals. The
    /// next local write uses this value plus 1 as its dot's counter.
    write_count: u64,
    /// Remote data with a lower floor is refused. See `proto::cluster::purge`.
    purge_floor: PurgeFloor,
    /// The highest timestamp among the purged tombstones. A write to an absent key gets a higher
    /// timestamp.
    highest_purged_timestamp: Option<Stamp>,
}

/// State shared by the store and the thread that updates the index.
struct Shared<I> {
    partitions: Vec<Mutex<Partition>>,
    overlay_bytes: AtomicUsize,
    /// The partitions whose caches were enlarged for a purge, least recently enlarged first.
    enlarged_cache_partitions: Mutex<Vec<PartitionId>>,
    /// Each partition's totals and Merkle hashes. This field must be declared, and thus dropped,
    /// before `index`, because the summaries' files are in the index's directory.
    summaries: Summaries,
    index: I,
    /// The key ranges that the index may have lost.
    lost_key_ranges: Gaps,
    damage: DamageTracker,
    change_feeds: feeds::Feeds,
    change_log_events: logs::ChangeLogEvents,
    field_indexes: Arc<fields::FieldIndexes>,
    /// Whether the current actor must stop writing, because the journal has refused a write.
    ///
    /// A peer may have received the refused write. If the same actor wrote that key again, the new
    /// version would supersede the refused write on the peer, without including its changes.
    is_actor_blocked: AtomicBool,
    /// Whether the store's files were removed or renamed. A restart would then lose new writes.
    are_files_missing: AtomicBool,
    is_short_of_space: AtomicBool,
}

impl<I> Shared<I> {
    fn lock(&self, id: PartitionId) -> MutexGuard<'_, Partition> {
        let partition = self
            .partitions
            .get(usize::from(id.0))
            .unwrap_or_else(|| unreachable!("256 partitions"));
        partition.lock()
    }

    /// Empties a partition's cache, and prevents concurrent reads from refilling it with old
    /// values.
    fn clear_cache(&self, partition: PartitionId) {
        let mut partition = self.lock(partition);
        partition.index_change_count += 1;
        partition.cache.clear();
        partition.overlay.shrink_to_fit();
    }

    /// The index's version of a key that has overlay entries. Returns `Unknown` if finding out
    /// would need a disk read.
    fn indexed_version(&self, key: &IndexKey) -> PreviousVersion {
        let partition = self.lock(key.partition());
        if let Some(entries) = partition.overlay.get(key)
            && let Some(oldest_entry) = entries.first()
            && matches!(oldest_entry.indexed_version, PreviousVersion::Known(_))
        {
            return oldest_entry.indexed_version;
        }

        match partition
            .cache
            .get(key)
            .map(|encoded_object| Footprint::of_verified_bytes(&encoded_object))
        {
            Some(Ok(footprint)) => PreviousVersion::Known(Some(footprint)),
            Some(Err(_)) | None => PreviousVersion::Unknown,
        }
    }
}

/// A node's key-value store, covering all of its partitions.
pub struct Store<D: Disk, I: Index> {
    shared: Arc<Shared<I>>,
    journal: Arc<Journal<D>>,
    /// The disk that holds the journal.
    disk: Arc<D>,
    index_progress: Arc<follow::IndexThreadProgress>,
    actor: RwLock<Actor>,
}

impl<D: Disk, I: Index> Store<D, I> {
    pub fn actor(&self) -> Actor {
        *self.actor.read()
    }

    /// Switches to a new actor (writer id), and waits until the id is durable. After an error, the
    /// old actor remains in use.
    ///
    /// The node must call this before it drops keys. If the old actor wrote a dropped key again,
    /// the write would supersede that actor's earlier versions on other nodes without having read
    /// them.
    pub async fn renew_actor(&self) -> Result<(), StoreError> {
        let incarnation = rng::nonzero_u64()
            .map(Incarnation)
            .map_err(|_no_randomness| StoreError::Busy)?;

        let (ack, ack_receiver) = oneshot::channel();
        let [start_record, barrier_record] = record::encode_incarnation_start(incarnation);
        self.journal.submit_all([
            (start_record.into(), ack),
            (barrier_record.into(), oneshot::channel().0),
        ])?;
        PendingCommit::from_ack(ack_receiver).wait_durable().await?;

        self.actor.write().incarnation = incarnation;
        self.shared.is_actor_blocked.store(false, Ordering::Release);
        Ok(())
    }

    /// Whether local writes are blocked because the journal refused a write. [`Self::renew_actor`]
    /// unblocks them.
    pub fn is_actor_blocked(&self) -> bool {
        self.shared.is_actor_blocked.load(Ordering::Acquire)
    }

    pub fn journal(&self) -> &Journal<D> {
        &self.journal
    }

    pub fn index_progress(&self) -> &follow::IndexThreadProgress {
        &self.index_progress
    }

    /// Bytes that are submitted but not yet in the index.
    pub fn overlay_bytes(&self) -> usize {
        self.shared.overlay_bytes.load(Ordering::Relaxed)
    }

    /// The size on disk of the main index and its auxiliary indexes.
    pub fn index_bytes(&self) -> u64 {
        self.shared.index.disk_bytes()
            + self.shared.field_indexes.disk_bytes()
            + self.summaries().due_index().disk_bytes()
    }

    pub fn is_short_of_space(&self) -> bool {
        self.shared.is_short_of_space.load(Ordering::Relaxed)
    }

    /// Tells the store and its indexes whether free disk space is below the node's reserve.
    pub fn set_short_of_space(&self, is_short: bool) {
        let was_short = self
            .shared
            .is_short_of_space
            .swap(is_short, Ordering::Relaxed);
        if is_short && !was_short {
            self.index_progress.wake();
        }

        self.shared.index.set_short_of_space(is_short);
        self.shared.field_indexes.set_short_of_space(is_short);
    }

    /// Runs a read-modify-write of one key under its partition's lock. `decide` gets the newest
    /// object and must not block.
    pub fn update<T>(
        &self,
        key: &IndexKey,
        decide: impl FnOnce(Option<&Object>, NextVersion) -> Decision<T>,
    ) -> Result<(Option<PendingCommit>, T), StoreError> {
        self.read_modify_write(Origin::Local, key, decide)
    }

    /// Like [`Self::update`], for a Paxos proposal. `purge_floor` is the purge floor at the time
    /// when the proposal began.
    pub fn update_for_proposal<T>(
        &self,
        key: &IndexKey,
        purge_floor: u64,
        decide: impl FnOnce(Option<&Object>, NextVersion) -> Decision<T>,
    ) -> Result<(Option<PendingCommit>, T), StoreError> {
        self.read_modify_write(Origin::Remote(purge_floor), key, decide)
    }

    fn read_modify_write<T>(
        &self,
        origin: Origin,
        key: &IndexKey,
        decide: impl FnOnce(Option<&Object>, NextVersion) -> Decision<T>,
    ) -> Result<(Option<PendingCommit>, T), StoreError> {
        let (mut partition, old_object) = self.begin_change(origin, key)?;
        let next_version = NextVersion {
            counter: partition.write_count + 1,
            highest_purged_timestamp: partition.highest_purged_timestamp,
        };

        let (log_entry, record, output) = match decide(old_object.as_ref(), next_version) {
            Decision::Keep(output) => return Ok((None, output)),
            Decision::AwaitDurable(output) => {
                return Ok((self.barrier_unless_durable(&partition, key)?, output));
            }
            // A blocked actor must not write, because `old_object` may lack a write that the
            // journal refused.
            //
            // The check cannot miss such a refusal. The actor is blocked before the refused write
            // leaves the overlay, and the partition has been locked since `old_object` was read.
            Decision::Store(..) | Decision::LogAndStore(..)
                if origin == Origin::Local && self.is_actor_blocked() =>
            {
                return Err(StoreError::NoSpace);
            }
            Decision::Store(object, output) => (None, record::encode(key, &object), output),
            Decision::LogAndStore(log_entry, Some(object), output) => {
                (Some(*log_entry), record::encode(key, &object), output)
            }
            Decision::LogAndStore(log_entry, None, output) => {
                let record = record::encode(&log_entry.0, &log_entry.1);
                let pending_commit =
                    self.submit(&mut partition, origin, None, &log_entry.0, None, record)?;
                return Ok((Some(pending_commit), output));
            }
            Decision::Remove(output) => {
                partition.purge_floor.enforce();
                (None, record::encode_removal(key).into(), output)
            }
        };

        let pending_commit = self.submit(
            &mut partition,
            origin,
            log_entry,
            key,
            Some(old_object.as_ref()),
            record,
        )?;
        Ok((Some(pending_commit), output))
    }

    /// Locks a key's partition, and reads the newest object.
    fn begin_change(
        &self,
        origin: Origin,
        key: &IndexKey,
    ) -> Result<(MutexGuard<'_, Partition>, Option<Object>), StoreError> {
        // Fail even if the change would turn out to write nothing. Success would make the caller
        // count this node as a durable replica.
        self.check_writable()?;

        let partition = self.shared.lock(key.partition());
        let old_object = self.read_newest_locked(&partition, key)?;
        if let Origin::Remote(purge_floor) = origin
            && partition
                .purge_floor
                .refuses(purge_floor, old_object.is_some())
        {
            return Err(StoreError::BelowPurgeFloor);
        }

        Ok((partition, old_object))
    }

    /// Fails if the store accepts no writes now, because its files are gone or the overlay is full.
    fn check_writable(&self) -> Result<(), StoreError> {
        if self.shared.are_files_missing.load(Ordering::Relaxed) {
            return Err(StoreError::FilesMissing);
        }
        if self.overlay_bytes() > UNINDEXED_BYTES_MAX {
            Err(StoreError::Busy)
        } else {
            Ok(())
        }
    }

    /// Queues a record, preceded by its change log entry if it has one. Queues both or neither.
    /// `old_object` is the key's newest object: `None` if the caller has not read it, and
    /// `Some(None)` if the key is absent.
    fn submit(
        &self,
        partition: &mut Partition,
        origin: Origin,
        log_entry: Option<(IndexKey, Arc<Object>)>,
        key: &IndexKey,
        old_object: Option<Option<&Object>>,
        record: RecordBytes,
    ) -> Result<PendingCommit, StoreError> {
        let object = record::encoded_object_in(&record);
        if record.len() > origin.record_bytes_max() {
            return Err(StoreError::TooLarge { len: record.len() });
        }

        let charged_bytes = self.shared.field_indexes.overlay_cost_bytes(key, &record);
        let mut total_charged_bytes = charged_bytes;
        let (ack, ack_receiver) = oneshot::channel();
        let mut pending_commit = PendingCommit {
            encoded_object: object.clone(),
            ..PendingCommit::from_ack(ack_receiver)
        };

        let sequence = if let Some((key, log_entry)) = log_entry {
            let entry_record = record::encode(&key, &log_entry);
            let object = record::encoded_object_in(&entry_record);
            let (log_entry_ack, entry_ack_receiver) = oneshot::channel();
            let entry_bytes = entry_record.len();
            total_charged_bytes += entry_bytes;
            pending_commit.log_entry_ack = Some(entry_ack_receiver);

            let last_sequence = self
                .journal
                .submit_all([(entry_record, log_entry_ack), (record, ack)])?;
            partition
                .overlay
                .entry(key)
                .or_default()
                .push(OverlayEntry {
                    sequence: last_sequence - 1,
                    object,
                    indexed_version: PreviousVersion::Unknown,
                    charged_bytes: entry_bytes,
                });
            last_sequence
        } else {
            self.journal.submit(record, ack)?
        };

        partition.write_count += 1;
        self.shared
            .overlay_bytes
            .fetch_add(total_charged_bytes, Ordering::Relaxed);

        let entries = partition.overlay.entry(key.clone()).or_default();
        let indexed_version = match old_object {
            Some(old_object) if entries.is_empty() => {
                PreviousVersion::Known(old_object.map(Footprint::of))
            }
            Some(_) | None => PreviousVersion::Unknown,
        };
        entries.push(OverlayEntry {
            sequence,
            object,
            indexed_version,
            charged_bytes,
        });
        Ok(pending_commit)
    }

    /// Removes a key without reading it, such as a change log entry that is no longer needed.
    pub fn remove_without_read(&self, key: &IndexKey) -> Result<PendingCommit, StoreError> {
        self.submit(
            &mut self.shared.lock(key.partition()),
            Origin::Local,
            None,
            key,
            None,
            record::encode_removal(key).into(),
        )
    }

    pub fn summaries(&self) -> &Summaries {
        &self.shared.summaries
    }

    /// Whether a partition's Merkle tree can be compared with those of other replicas: it includes
    /// all local writes, and the last write is old enough to have reached those replicas.
    pub fn is_merkle_tree_stable(&self, partition: PartitionId) -> bool {
        let are_writes_applied = self.shared.lock(partition).overlay.is_empty();
        are_writes_applied && self.summaries().is_quiet(partition)
    }

    /// The partition's purge floor: see `proto::cluster::purge`.
    pub fn purge_floor(&self, partition: PartitionId) -> u64 {
        self.shared.lock(partition).purge_floor.get()
    }

    /// Raises the purge floor in memory, so that remote data with a lower floor is refused. Returns
    /// whether the floor rose.
    pub fn raise_purge_floor(&self, partition: PartitionId, floor: u64) -> bool {
        self.shared
            .lock(partition)
            .purge_floor
            .raise_and_enforce(floor)
    }

    /// Like [`Self::raise_purge_floor`], for a purge that has removed nothing yet. The new floor
    /// applies at once to keys that this node does not hold. It applies to all keys once the purge
    /// removes its first tombstone on this node.
    pub fn raise_purge_floor_tentatively(&self, partition: PartitionId, floor: u64) -> bool {
        self.shared.lock(partition).purge_floor.agree_to(floor)
    }

    /// The highest timestamp among the partition's purged tombstones, as far as this node knows.
    pub fn highest_purged_timestamp(&self, partition: PartitionId) -> Option<Stamp> {
        self.shared.lock(partition).highest_purged_timestamp
    }

    /// Raises the highest purged timestamp. Later writes to absent keys must exceed it.
    pub fn raise_purged_timestamp(&self, partition: PartitionId, timestamp: Option<Stamp>) {
        let highest_purged = &mut self.shared.lock(partition).highest_purged_timestamp;
        *highest_purged = (*highest_purged).max(timestamp);
    }

    /// Queues a barrier (a no-op record) if the key's newest version is not yet durable. When the
    /// barrier is acked, that version is durable too.
    fn barrier_unless_durable(
        &self,
        partition: &Partition,
        key: &IndexKey,
    ) -> Result<Option<PendingCommit>, StoreError> {
        let newest_entry = partition
            .overlay
            .get(key)
            .and_then(|entries| entries.last());
        if newest_entry.is_none_or(|entry| entry.sequence <= self.journal.durable_sequence()) {
            return Ok(None);
        }

        let (ack, ack_receiver) = oneshot::channel();
        self.journal.submit(record::encode_barrier(), ack)?;
        Ok(Some(PendingCommit::from_ack(ack_receiver)))
    }

    /// The recently committed keys of watched buckets.
    pub fn change_feeds(&self) -> &feeds::Feeds {
        &self.shared.change_feeds
    }

    pub fn change_log_events(&self) -> &logs::ChangeLogEvents {
        &self.shared.change_log_events
    }

    /// The damage that reads have found.
    pub fn damage(&self) -> &DamageTracker {
        &self.shared.damage
    }

    /// Flushes queued writes, checkpoints the index and closes the journal. Blocks.
    pub fn close(&self) {
        // Wait for a barrier record, so that all submitted records reach the index thread before it
        // stops.
        let (ack, ack_receiver) = oneshot::channel();
        if self.journal.submit(record::encode_barrier(), ack).is_ok() {
            let _ack_result = ack_receiver.blocking_recv();
        }

        // Close the journal last, so that it can record the index thread's final checkpoint.
        // Without that checkpoint, the next start would replay the records.
        self.index_progress.close();
        self.journal.close();
    }

    /// Like [`Self::close`], but also waits until the store's directories are released and can be
    /// reopened.
    pub fn close_and_wait(self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);

        self.close();
        let shared = Arc::clone(&self.shared);
        drop(self);

        // The background threads keep the index open for a moment after they have finished their
        // work.
        while Arc::strong_count(&shared) > 1 {
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
}

fn empty_partitions() -> Vec<Mutex<Partition>> {
    (0..PARTITIONS)
        .map(|_| Mutex::new(Partition::default()))
        .collect()
}
