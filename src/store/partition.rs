//! The partitions of a node: what each key holds, over journal, overlay and index.
//!
//! A write goes to the journal; until the index has it, it stands in the partition's overlay. A read answers only from
//! what is durable; a read-modify-write builds on the newest, durable or not, because the journal keeps their order.
//! [`Store::update`] holds the partition's lock while it reads the old value, computes the new one and queues it for the
//! journal.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::damage::Damage;
use crate::disk::Disk;
use crate::index::salvage::Unreadable;
use crate::index::{Index, IndexError};
use crate::journal::writer::{Journal, NotCommitted, NotSubmitted, Sequence};
use crate::partition::recent::Recent;
use ringfort_base::id::{Incarnation, PartitionId};
use ringfort_base::limits::{MERGED_BYTES_MAX, OVERLAY_BYTES_MAX, PARTITIONS, RECORD_BYTES_MAX};
use ringfort_base::rng;
use ringfort_proto::cluster::purge::Floor;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Actor;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Object, Stamp, merge};
use ringfort_proto::log::entry::{self, Slot};

pub mod feeds;
pub mod fields;
pub mod files;
pub mod follow;
pub mod logs;
pub mod open;
mod recent;
pub mod record;
mod scan;
#[cfg(test)]
mod tests;

/// Why a read or write failed. Only `Unknown` leaves open whether anything was stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// What is stored for this key is damaged. It is not served and not replaced.
    #[error("what is stored for this key is damaged: {detail}")]
    Corrupt {
        /// What does not fit.
        detail: String,
    },
    /// Too much is under way; nothing was stored.
    #[error("too many writes are under way; nothing was stored")]
    Busy,
    /// The record would be too large; nothing was stored.
    #[error("the key's values together have {len} bytes, more than one record may have; nothing was stored")]
    TooLarge {
        /// Bytes.
        len: usize,
    },
    /// It was read below this partition's floor: what it holds may be deleted and purged by now. Nothing was stored.
    #[error("what came is older than what was purged here since; nothing was stored")]
    BelowFloor,
    /// No room; nothing was stored.
    #[error("the disk is full; nothing was stored")]
    NoSpace,
    /// No next start would find it; nothing was stored.
    #[error("the files of this node were removed or renamed while it runs; nothing was stored")]
    Adrift,
    /// The node is stopping; nothing was stored.
    #[error("the node is stopping; nothing was stored")]
    Closed,
    /// The index cannot be read at all.
    #[error(transparent)]
    Index(IndexError),
    /// The node ended in between: the write may or may not be stored.
    #[error("the node stopped before the write was confirmed; whether it is stored is unknown")]
    Unknown,
}

impl From<IndexError> for StoreError {
    fn from(error: IndexError) -> Self {
        match error {
            IndexError::Corrupt { detail } => Self::Corrupt { detail },
            other @ (IndexError::Full { .. } | IndexError::Io { .. } | IndexError::Stalled) => Self::Index(other),
        }
    }
}

impl From<NotSubmitted> for StoreError {
    fn from(error: NotSubmitted) -> Self {
        match error {
            NotSubmitted::Busy => Self::Busy,
            NotSubmitted::TooLarge { len } => Self::TooLarge { len },
            NotSubmitted::Closed => Self::Closed,
        }
    }
}

/// A write on its way to the disk.
#[derive(Debug)]
#[must_use = "the write is durable only when this says so"]
pub struct Pending {
    own: oneshot::Receiver<Result<(), NotCommitted>>,
    /// Of its log entry, which the journal takes first.
    entry: Option<oneshot::Receiver<Result<(), NotCommitted>>>,
}

impl Pending {
    fn of(own: oneshot::Receiver<Result<(), NotCommitted>>) -> Self {
        Self { own, entry: None }
    }

    /// Returns when the write is durable.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Unknown`].
    pub async fn durable(self) -> Result<(), StoreError> {
        let own = self.own.await.ok();
        let entry = if let Some(entry) = self.entry { entry.await.ok() } else { own };
        committed(own, entry)
    }

    /// The same for a blocking thread.
    ///
    /// # Errors
    /// As [`Pending::durable`].
    pub fn durable_blocking(self) -> Result<(), StoreError> {
        let own = self.own.blocking_recv().ok();
        committed(own, self.entry.map_or(own, |entry| entry.blocking_recv().ok()))
    }
}

fn committed(own: Option<Result<(), NotCommitted>>, entry: Option<Result<(), NotCommitted>>) -> Result<(), StoreError> {
    match (own, entry) {
        (Some(Ok(())), Some(Ok(()))) => Ok(()),
        (Some(Err(NotCommitted::NoSpace)), Some(Err(NotCommitted::NoSpace))) => Err(StoreError::NoSpace),
        _ => Err(StoreError::Unknown),
    }
}

/// Where a change was minted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Here,
    /// And read there at this floor.
    Elsewhere(u64),
}

impl Origin {
    /// What each owner took for itself is not too large together.
    fn record_bytes_max(self) -> usize {
        match self {
            Self::Here => RECORD_BYTES_MAX,
            Self::Elsewhere(_) => MERGED_BYTES_MAX,
        }
    }
}

/// What the next write of a partition is minted with.
#[derive(Debug, Clone, Copy)]
pub struct Next {
    pub counter: u64,
    /// See [`NewVersion`](ringfort_proto::kv::object::NewVersion).
    pub above: Option<Stamp>,
}

/// What a read-modify-write decides.
pub enum Decision<T> {
    Store(Arc<Object>, T),
    /// Store a log entry of the same partition, and then the object unless it is there already.
    Log(Box<(IndexKey, Arc<Object>)>, Option<Arc<Object>>, T),
    /// Give the place up: this node has no business with it any more.
    Remove(T),
    /// Leave all as it is.
    Leave(T),
    /// Leave all as it is, and answer when what is there is durable: it may be on its way only.
    Confirm(T),
}

/// A version of a key that the index does not have yet.
struct Entry {
    sequence: Sequence,
    /// None: given up.
    object: Option<Arc<Object>>,
}

#[derive(Default)]
struct Partition {
    overlay: HashMap<IndexKey, SmallVec<[Entry; 1]>>,
    recent: Recent,
    /// How often the index came to hold something else.
    applied: u64,
    /// Dots minted by this actor in this partition.
    minted: u64,
    /// What was read elsewhere below it is not stored: see `proto::cluster::purge`.
    floor: Floor,
    /// The highest stamp of what was purged: what is minted where nothing is goes above it.
    purged: Option<Stamp>,
    /// The last record that was handed to the journal for it: whatever was found out of it before is of then.
    changed: Sequence,
}

/// What the follower and the store share.
struct Shared<I> {
    partitions: Vec<Mutex<Partition>>,
    overlay_bytes: AtomicUsize,
    index: I,
    unreadable: Unreadable,
    damage: Damage,
    feeds: feeds::Feeds,
    log_events: logs::LogEvents,
    fields: Arc<fields::Fields>,
    /// Something that the actor minted was refused by the journal and is here no more, though another node may have been
    /// told of it: what the actor mints next would claim to have seen it.
    burnt: AtomicBool,
    /// Its files are gone: what is written is found by no next start.
    adrift: AtomicBool,
}

impl<I> Shared<I> {
    fn lock(&self, id: PartitionId) -> MutexGuard<'_, Partition> {
        // There are 256 of them and 256 ids.
        let partition = self.partitions.get(usize::from(id.0)).unwrap_or_else(|| unreachable!("256 partitions"));
        partition.lock()
    }
}

/// The partitions of a node.
pub struct Store<D: Disk, I: Index> {
    shared: Arc<Shared<I>>,
    journal: Arc<Journal<D>>,
    progress: Arc<follow::Progress>,
    actor: RwLock<Actor>,
}

impl<D: Disk, I: Index> Store<D, I> {
    /// The node's present life.
    #[must_use]
    pub fn actor(&self) -> Actor {
        *self.actor.read()
    }

    /// From now on another actor mints: one knows all that it ever wrote to a key, and this node is about to give keys
    /// up. Returns when the new one is on disk.
    ///
    /// # Errors
    /// [`StoreError`]; the old one goes on.
    pub async fn renew(&self) -> Result<(), StoreError> {
        let incarnation = rng::nonzero_u64().map(Incarnation).map_err(|_none| StoreError::Busy)?;
        let (ack, acked) = oneshot::channel();
        self.journal.submit(record::encode_incarnation(incarnation), ack)?;
        Pending::of(acked).durable().await?;
        self.actor.write().incarnation = incarnation;
        self.shared.burnt.store(false, Ordering::Release);
        Ok(())
    }

    /// Whether the actor mints no more until it is renewed: the journal refused something of it.
    #[must_use]
    pub fn is_burnt(&self) -> bool {
        self.shared.burnt.load(Ordering::Acquire)
    }

    /// The journal, for its counts.
    #[must_use]
    pub fn journal(&self) -> &Journal<D> {
        &self.journal
    }

    /// How far the index has followed.
    #[must_use]
    pub fn progress(&self) -> &follow::Progress {
        &self.progress
    }

    /// Bytes acked or on their way and not yet in the index.
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        self.shared.overlay_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of the index on disk.
    #[must_use]
    pub fn index_bytes(&self) -> u64 {
        self.shared.index.bytes() + self.shared.fields.bytes()
    }

    /// Tells the index whether free space is below the reserve.
    pub fn set_short_of_space(&self, is_short: bool) {
        self.shared.index.set_short_of_space(is_short);
        self.shared.fields.set_short_of_space(is_short);
    }

    /// What is durable at a place.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::Index`].
    pub fn read(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        self.read_up_to(key, self.journal.durable())
    }

    fn read_up_to(&self, key: &IndexKey, limit: Sequence) -> Result<Option<Arc<Object>>, StoreError> {
        let partition = self.shared.lock(key.partition());
        if let Some(found) = newest(&partition, key, limit) {
            return Ok(found);
        }
        let applied = partition.applied;
        drop(partition);
        let found = self.read_index(key)?;
        if let Some(object) = &found {
            let mut partition = self.shared.lock(key.partition());
            // Else this may be of before.
            if partition.applied == applied {
                partition.recent.put(key, Some(Arc::clone(object)));
            }
        }
        Ok(found)
    }

    fn read_index(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        self.look_up(key).inspect_err(|error| self.shared.damage.note(key.partition(), error))
    }

    fn look_up(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        let Some(bytes) = self.shared.index.get(key.as_bytes())? else {
            // Where the index has lost a range, absence is not known.
            if self.shared.unreadable.contains(key.as_bytes()) {
                let detail = "the part of the index it would be in is lost".to_owned();
                return Err(StoreError::Corrupt { detail });
            }
            return Ok(None);
        };
        let object = Object::decode(key, &bytes).map_err(|error| StoreError::Corrupt { detail: error.to_string() })?;
        Ok(Some(Arc::new(object)))
    }

    /// Read-modify-write of one place as its partition's serial owner. `decide` sees the newest object and what the next write
    /// is minted with; it must not block.
    ///
    /// # Errors
    /// [`StoreError`]; nothing was stored.
    pub fn update<T>(
        &self,
        key: &IndexKey,
        decide: impl FnOnce(Option<&Object>, Next) -> Decision<T>,
    ) -> Result<(Option<Pending>, T), StoreError> {
        self.change(Origin::Here, key, decide)
    }

    /// The same for what a proposer asks, whose proposal began at this floor.
    ///
    /// # Errors
    /// [`StoreError`]; nothing was stored.
    pub fn vote<T>(
        &self,
        key: &IndexKey,
        floor: u64,
        decide: impl FnOnce(Option<&Object>, Next) -> Decision<T>,
    ) -> Result<(Option<Pending>, T), StoreError> {
        self.change(Origin::Elsewhere(floor), key, decide)
    }

    fn change<T>(
        &self,
        origin: Origin,
        key: &IndexKey,
        decide: impl FnOnce(Option<&Object>, Next) -> Decision<T>,
    ) -> Result<(Option<Pending>, T), StoreError> {
        // Nor is confirmed what is here already: it would be counted as a copy.
        self.check_open()?;
        let mut partition = self.shared.lock(key.partition());
        let old = match newest(&partition, key, Sequence::MAX) {
            Some(found) => found,
            None => self.read_index(key)?,
        };
        if let Origin::Elsewhere(floor) = origin
            && partition.floor.refuses(floor, old.is_some())
        {
            return Err(StoreError::BelowFloor);
        }
        let next = Next { counter: partition.minted + 1, above: partition.purged };
        let (entry, object, answer) = match decide(old.as_deref(), next) {
            Decision::Leave(answer) => return Ok((None, answer)),
            Decision::Confirm(answer) => return Ok((self.confirm(&partition, key)?, answer)),
            // Looked at under the partition's lock: it is set before what was refused is forgotten.
            Decision::Store(..) | Decision::Log(..) if origin == Origin::Here && self.is_burnt() => {
                return Err(StoreError::NoSpace);
            }
            Decision::Store(object, answer) => (None, Some(object), answer),
            Decision::Log(entry, Some(object), answer) => (Some(*entry), Some(object), answer),
            Decision::Log(entry, None, answer) => {
                return Ok((Some(self.submit(&mut partition, origin, None, &entry.0, Some(entry.1))?), answer));
            }
            Decision::Remove(answer) => {
                partition.floor.enforce();
                (None, None, answer)
            }
        };
        Ok((Some(self.submit(&mut partition, origin, entry, key, object)?), answer))
    }

    fn check_open(&self) -> Result<(), StoreError> {
        if self.shared.adrift.load(Ordering::Relaxed) {
            return Err(StoreError::Adrift);
        }
        if self.overlay_bytes() > OVERLAY_BYTES_MAX { Err(StoreError::Busy) } else { Ok(()) }
    }

    /// Queues a record, and before it that of its log entry: both or none.
    fn submit(
        &self,
        partition: &mut Partition,
        origin: Origin,
        entry: Option<(IndexKey, Arc<Object>)>,
        key: &IndexKey,
        object: Option<Arc<Object>>,
    ) -> Result<Pending, StoreError> {
        let record = object.as_ref().map_or_else(|| record::encode_removal(key), |object| record::encode(key, object));
        let mut bytes = record.len();
        if bytes > origin.record_bytes_max() {
            return Err(StoreError::TooLarge { len: bytes });
        }
        let (ack, acked) = oneshot::channel();
        let mut pending = Pending::of(acked);
        let sequence = if let Some((key, entry)) = entry {
            let first = record::encode(&key, &entry);
            let (first_ack, first_acked) = oneshot::channel();
            (bytes, pending.entry) = (bytes + first.len(), Some(first_acked));
            let last = self.journal.submit_all([(first, first_ack), (record, ack)])?;
            partition.overlay.entry(key).or_default().push(Entry { sequence: last - 1, object: Some(entry) });
            last
        } else {
            self.journal.submit(record, ack)?
        };
        partition.minted += 1;
        partition.changed = sequence;
        self.shared.overlay_bytes.fetch_add(bytes, Ordering::Relaxed);
        partition.overlay.entry(key.clone()).or_default().push(Entry { sequence, object });
        Ok(pending)
    }

    /// Removes a log entry that no sink needs. If a merge brings it back, it is removed again.
    ///
    /// # Errors
    /// [`StoreError`]; nothing was removed.
    pub fn remove_entry(&self, key: &IndexKey) -> Result<Pending, StoreError> {
        self.submit(&mut self.shared.lock(key.partition()), Origin::Here, None, key, None)
    }

    /// The last change of a partition in this life: what a scan finds that began behind it is of now, until it rises.
    #[must_use]
    pub fn changed(&self, partition: PartitionId) -> Sequence {
        self.shared.lock(partition).changed
    }

    /// What is newest at a place, durable or not.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`], [`StoreError::Index`].
    pub fn newest(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        self.read_up_to(key, Sequence::MAX)
    }

    /// Whether a place holds this, as its fingerprint: durable, and nothing newer on its way.
    #[must_use]
    pub fn holds(&self, key: &IndexKey, fingerprint: u64) -> bool {
        let is = |found: Result<Option<Arc<Object>>, StoreError>| {
            found.ok().flatten().is_some_and(|object| object.fingerprint() == fingerprint)
        };
        is(self.newest(key)) && is(self.read(key))
    }

    /// The partition's floor.
    #[must_use]
    pub fn floor(&self, partition: PartitionId) -> u64 {
        self.shared.lock(partition).floor.get()
    }

    /// Raises it, in memory; whether it was lower. What was read before may be stored no more from then on.
    pub fn raise_floor(&self, partition: PartitionId, to: u64) -> bool {
        self.shared.lock(partition).floor.raise(to)
    }

    /// The same for a purge that has removed nothing yet.
    pub fn agree_to_floor(&self, partition: PartitionId, to: u64) -> bool {
        self.shared.lock(partition).floor.agree(to)
    }

    /// The highest stamp of what was purged in a partition, as far as this node knows.
    #[must_use]
    pub fn purged(&self, partition: PartitionId) -> Option<Stamp> {
        self.shared.lock(partition).purged
    }

    /// What is minted in a partition where nothing is goes above this stamp from now on.
    pub fn raise_purged(&self, partition: PartitionId, to: Option<Stamp>) {
        let purged = &mut self.shared.lock(partition).purged;
        *purged = (*purged).max(to);
    }

    /// Merges what another node holds, and had read at this floor, into what is here. Returns what to wait for until the
    /// result is durable, unless it is already. It may be larger than what a write may leave: both were acked somewhere.
    ///
    /// # Errors
    /// [`StoreError`]; nothing was stored.
    pub fn merge(
        &self,
        key: &IndexKey,
        object: &Object,
        kind: Kind,
        floor: u64,
    ) -> Result<Option<Pending>, StoreError> {
        // Each copy of such an entry is the same, so it saves the search of the index.
        if is_numbered_entry(key, object) {
            self.check_open()?;
            let partition = &mut self.shared.lock(key.partition());
            return self
                .submit(partition, Origin::Elsewhere(floor), None, key, Some(Arc::new(object.clone())))
                .map(Some);
        }
        let merged = self.change(Origin::Elsewhere(floor), key, |held, _| match held {
            None => Decision::Store(Arc::new(object.clone()), ()),
            Some(held) => match merge::merge(held, object, kind) {
                merged if merged == *held => Decision::Confirm(()),
                merged => Decision::Store(Arc::new(merged), ()),
            },
        })?;
        Ok(merged.0)
    }

    /// Something to wait for, if the newest version of a place is not durable yet.
    fn confirm(&self, partition: &Partition, key: &IndexKey) -> Result<Option<Pending>, StoreError> {
        let newest = partition.overlay.get(key).and_then(|entries| entries.last());
        if newest.is_none_or(|entry| entry.sequence <= self.journal.durable()) {
            return Ok(None);
        }
        let (ack, acked) = oneshot::channel();
        self.journal.submit(record::encode_barrier(), ack)?;
        Ok(Some(Pending::of(acked)))
    }

    /// The keys that became durable lately, of the buckets that are watched.
    #[must_use]
    pub fn feeds(&self) -> &feeds::Feeds {
        &self.shared.feeds
    }

    #[must_use]
    pub fn log_events(&self) -> &logs::LogEvents {
        &self.shared.log_events
    }

    /// What the index has lost.
    #[must_use]
    pub fn unreadable(&self) -> &Unreadable {
        &self.shared.unreadable
    }

    /// What was met that cannot be read.
    #[must_use]
    pub fn damage(&self) -> &Damage {
        &self.shared.damage
    }

    /// Writes what waits, proves the index and closes in order. Blocks.
    pub fn close(&self) {
        // What is submitted before the barrier reaches the index before that is told to end; and the journal must
        // still be open to hear what the index proved, or the next start would replay all of it.
        let (ack, acked) = oneshot::channel();
        if self.journal.submit(record::encode_barrier(), ack).is_ok() {
            let _full_or_poisoned = acked.blocking_recv();
        }
        self.progress.close();
        self.journal.close();
    }
}

/// The newest version in memory that is not above `limit`; a place that is given up holds nothing.
fn newest(partition: &Partition, key: &IndexKey, limit: Sequence) -> Option<Option<Arc<Object>>> {
    let entries = partition.overlay.get(key).map_or(&[][..], SmallVec::as_slice);
    let found = entries.iter().rev().find(|entry| entry.sequence <= limit).map(|entry| entry.object.clone());
    found.or_else(|| partition.recent.get(key).map(Some))
}

/// Whether this is a log entry that was made together with its value. Its dot is its number.
fn is_numbered_entry(key: &IndexKey, object: &Object) -> bool {
    entry::is_log(key.bucket())
        && matches!((Slot::of(key.bucket(), key.user_key()), &object.siblings[..]), (Some(Slot::Entry(id)), [only]) if only.dot == id.number)
}

fn empty_partitions() -> Vec<Mutex<Partition>> {
    (0..PARTITIONS).map(|_| Mutex::new(Partition::default())).collect()
}
