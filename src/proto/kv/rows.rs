//! Merges the rows (keys with their objects) of several owners (replicas) into one listing or
//! export, and chooses the owners for each partition. `kv::list` sends the requests.
//!
//! For each partition, a list asks as many owners as a quorum read needs, among those that are
//! fully synced. Each owner sends its rows in key order. Tombstones are included, so an owner that
//! missed a deletion cannot bring the key back. A key is complete once the rows of every asked
//! owner have reached or passed it, and its row is the merge of their copies.

use std::collections::{BTreeMap, VecDeque};

use ringfort_base::limits::KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::{Context, Dot};
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Content, Object, merge};
use crate::kv::quorum::Quorum;
use crate::kv::strong::cell;
use crate::kv::wire::SealedObject;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// The direction in which keys are listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanOrder {
    /// In byte order.
    Forward,
    Backward,
}

impl ScanOrder {
    pub fn is_before(self, one: &[u8], other: &[u8]) -> bool {
        match self {
            Self::Forward => one < other,
            Self::Backward => one > other,
        }
    }
}

/// The first key after all keys with this prefix; `None` if there is none.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return Some(end);
        }
    }
    None
}

/// The greatest valid key that sorts before `key`, or an empty key if there is none.
pub fn key_before(key: &[u8]) -> Vec<u8> {
    if key.len() > KEY_BYTES_MAX {
        return key.iter().take(KEY_BYTES_MAX).copied().collect();
    }
    let Some((last_byte, prefix)) = key.split_last() else {
        return Vec::new();
    };
    let mut before = prefix.to_vec();
    if let Some(lower) = last_byte.checked_sub(1) {
        before.push(lower);
        before.resize(KEY_BYTES_MAX, u8::MAX);
    }
    before
}

/// How much of an object a row carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowDetail {
    /// The row carries enough to merge the object and to list it, but no bodies.
    Brief,
    Whole,
}

/// A set of the 256 partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Partitions([u64; 4]);

impl Partitions {
    pub const ALL: Self = Self([u64::MAX; 4]);

    fn word_and_bit(partition: PartitionId) -> (usize, u64) {
        (usize::from(partition.0 / 64), 1 << (partition.0 % 64))
    }

    pub fn insert(&mut self, partition: PartitionId) {
        let (index, bit) = Self::word_and_bit(partition);
        if let Some(word) = self.0.get_mut(index) {
            *word |= bit;
        }
    }

    pub fn remove(&mut self, partition: PartitionId) {
        let (index, bit) = Self::word_and_bit(partition);
        if let Some(word) = self.0.get_mut(index) {
            *word &= !bit;
        }
    }

    pub fn extend(&mut self, other: Self) {
        for (own_bits, other_bits) in self.0.iter_mut().zip(other.0) {
            *own_bits |= other_bits;
        }
    }

    pub fn contains(&self, partition: PartitionId) -> bool {
        let (index, bit) = Self::word_and_bit(partition);
        self.0.get(index).is_some_and(|word| word & bit != 0)
    }

    /// The partitions that are in both sets.
    #[must_use]
    pub fn intersection(mut self, other: Self) -> Self {
        for (own_bits, other_bits) in self.0.iter_mut().zip(other.0) {
            *own_bits &= other_bits;
        }
        self
    }

    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0 == [0; 4]
    }

    pub fn iter(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let partitions = *self;
        PartitionId::all().filter(move |partition| partitions.contains(*partition))
    }
}

impl FromIterator<PartitionId> for Partitions {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> Self {
        let mut set = Self::default();
        for partition in partitions {
            set.insert(partition);
        }
        set
    }
}

/// Asks an owner for its next rows across these partitions, in key order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsRequest {
    pub partitions: Partitions,
    pub bucket: BucketId,
    pub prefix: Blob,
    /// Only keys after this one in the scan order.
    pub after: Blob,
    pub order: ScanOrder,
    /// The maximum number of rows. The owner may send fewer.
    pub limit: u32,
    pub detail: RowDetail,
}

/// A row on the wire. [`WireRow::into_entry`] validates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRow {
    key: Blob,
    content: RowContent,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum RowContent {
    /// The values without their bodies, and the size of each body.
    Brief {
        object: Object,
        sizes: Vec<u64>,
    },
    Whole(SealedObject),
}

impl WireRow {
    pub fn of(entry: &KeyedObject, detail: RowDetail) -> Self {
        let content = match detail {
            RowDetail::Brief => RowContent::Brief {
                object: entry.object.clone(),
                sizes: entry
                    .object
                    .siblings
                    .iter()
                    .map(|sibling| entry.size_of(sibling.dot))
                    .collect(),
            },
            RowDetail::Whole => RowContent::Whole(SealedObject::of(&entry.key, &entry.object)),
        };

        Self {
            key: Blob(bytes::Bytes::copy_from_slice(entry.key())),
            content,
        }
    }

    /// Validates the row and converts it to an entry. Returns `None` if it is invalid.
    pub fn into_entry(self, bucket: BucketId) -> Option<KeyedObject> {
        let key = Key::new(self.key.0.into()).ok()?;
        let index_key = IndexKey::new(bucket, &key);
        match self.content {
            RowContent::Brief { object, sizes } => {
                let has_all_sizes = sizes.len() == object.siblings.len();
                let sizes = object
                    .siblings
                    .iter()
                    .map(|sibling| sibling.dot)
                    .zip(sizes)
                    .collect();
                has_all_sizes.then_some(KeyedObject {
                    key: index_key,
                    object,
                    sizes,
                    is_unconfirmed: false,
                })
            }
            RowContent::Whole(sealed) => Some(KeyedObject {
                object: sealed.open(&index_key).ok()?,
                key: index_key,
                sizes: Vec::new(),
                is_unconfirmed: false,
            }),
        }
    }
}

/// A key with its object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyedObject {
    pub key: IndexKey,
    /// A brief entry omits the bodies.
    pub object: Object,
    /// In a brief entry, the size of each body by its dot.
    sizes: Vec<(Dot, u64)>,
    /// Set for a strongly consistent key if the asked owners differ or a Paxos proposal is under
    /// way. The value may then never take effect.
    pub is_unconfirmed: bool,
}

/// The maximum encoded size of a dot (the id of a write).
const DOT_BYTES_MAX: usize = 32;

impl KeyedObject {
    /// Keeps only what is needed to merge the object and to list it.
    pub fn brief(key: IndexKey, mut object: Object, kind: Kind) -> Self {
        let mut sizes = Vec::with_capacity(object.siblings.len());
        for sibling in &mut object.siblings {
            if let Content::Value { content_type, body } = &mut sibling.content {
                sizes.push((sibling.dot, body.0.len() as u64));
                content_type.clear();
                *body = Blob::default();
            }
        }

        match kind {
            // The context is not needed: the highest timestamp or ballot wins, and map records are
            // merged only from whole rows.
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue | Kind::Map => {
                object = Object {
                    siblings: object.siblings,
                    ..Object::default()
                }
            }
            Kind::Siblings => {
                // A merge only checks whether a deduplication record has a client context, to
                // decide which records to drop first. So the context's entries are not sent.
                for client_context in object
                    .ops
                    .iter_mut()
                    .filter_map(|op| op.client_context.as_mut())
                {
                    *client_context = Context::default();
                }
            }
        }

        Self {
            key,
            object,
            sizes,
            is_unconfirmed: false,
        }
    }

    pub fn whole(key: IndexKey, object: Object) -> Self {
        Self {
            key,
            object,
            sizes: Vec::new(),
            is_unconfirmed: false,
        }
    }

    pub fn key(&self) -> &[u8] {
        self.key.user_key()
    }

    /// An upper bound on the encoded size in bytes.
    pub fn max_encoded_bytes(&self) -> usize {
        let content_bytes = |content: &Content| match content {
            Content::Value { content_type, body } => content_type.len() + body.0.len(),
            Content::Tombstone => 0,
        };
        let Object {
            context,
            siblings,
            ops,
        } = &self.object;
        let value_bytes: usize = siblings
            .iter()
            .map(|sibling| 2 * DOT_BYTES_MAX + content_bytes(&sibling.content))
            .sum();
        let client_context_entries: usize = ops
            .iter()
            .map(|op| op.client_context.as_ref().map_or(0, Context::entry_count))
            .sum();
        self.key().len()
            + value_bytes
            + (1 + context.entry_count() + client_context_entries + 3 * ops.len()) * DOT_BYTES_MAX
    }

    /// The total bytes of the readable values and the time at which the latest was written; `None`
    /// if there is no such value.
    pub fn size_and_modified_ms(&self, now_ms: u64) -> Option<(u64, u64)> {
        let mut totals = None;
        for sibling in &self.object.siblings {
            let Some((_, body)) = sibling.live_value(now_ms) else {
                continue;
            };
            let (size, at_ms) = totals.unwrap_or((0_u64, 0));
            let sibling_size = self.size_of(sibling.dot).max(body.0.len() as u64);
            totals = Some((
                size.saturating_add(sibling_size),
                sibling.written_ms().max(at_ms),
            ));
        }
        totals
    }

    fn size_of(&self, dot: Dot) -> u64 {
        self.sizes
            .iter()
            .find(|(stored_dot, _)| *stored_dot == dot)
            .map_or(0, |(_, size)| *size)
    }

    fn merge(mut self, other: Self, kind: Kind) -> Self {
        self.is_unconfirmed |= kind.is_strong()
            && cell::ballots(Some(&self.object)) != cell::ballots(Some(&other.object));
        self.object = merge::merge(&self.object, &other.object, kind);
        for (dot, size) in other.sizes {
            if !self.sizes.iter().any(|(known_dot, _)| *known_dot == dot) {
                self.sizes.push((dot, size));
            }
        }
        self
    }
}

/// The error for a partition that has too few owners that can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooFewOwners {
    pub available: usize,
    pub need: usize,
}

/// Assigns partitions to nodes, so that each partition is read from as many owners as its rule
/// needs. `tiers` groups the nodes by preference, the most preferred first. Within a tier, the node
/// that covers the most partitions comes first, so that few nodes are asked. `unavailable` lists
/// the partitions that each node cannot serve.
pub fn assign_partitions(
    rules: &[(PartitionId, Quorum)],
    tiers: &[Vec<NodeId>],
    unavailable: &BTreeMap<NodeId, Partitions>,
) -> Result<BTreeMap<NodeId, Partitions>, TooFewOwners> {
    let mut servable: BTreeMap<NodeId, Partitions> = BTreeMap::new();
    for (partition, rule) in rules {
        for owner in &rule.owners {
            if !unavailable
                .get(owner)
                .is_some_and(|unservable| unservable.contains(*partition))
            {
                servable.entry(*owner).or_default().insert(*partition);
            }
        }
    }

    let mut owners_needed: BTreeMap<PartitionId, usize> = rules
        .iter()
        .map(|(partition, rule)| (*partition, rule.needed_count))
        .filter(|(_, need)| *need > 0)
        .collect();
    let mut uncovered: Partitions = owners_needed.keys().copied().collect();
    let mut assigned = BTreeMap::new();
    for tier in tiers {
        let coverage =
            |servable: &BTreeMap<NodeId, Partitions>, uncovered: Partitions, node: &NodeId| {
                servable
                    .get(node)
                    .map_or(0, |partitions| partitions.intersection(uncovered).len())
            };
        // `rev` makes the first node win a tie.
        while let Some(best) = tier
            .iter()
            .rev()
            .max_by_key(|node| coverage(&servable, uncovered, node))
            && coverage(&servable, uncovered, best) > 0
        {
            let partitions = servable
                .remove(best)
                .unwrap_or_default()
                .intersection(uncovered);
            for partition in partitions.iter() {
                let still_needed = owners_needed.entry(partition).or_default();
                *still_needed = still_needed.saturating_sub(1);
                if *still_needed == 0 {
                    uncovered.remove(partition);
                }
            }
            assigned.insert(*best, partitions);
        }
    }

    match rules
        .iter()
        .find(|(partition, _)| uncovered.contains(*partition))
    {
        None => Ok(assigned),
        Some((partition, rule)) => {
            let still_needed = owners_needed.get(partition).copied().unwrap_or_default();
            Err(TooFewOwners {
                available: rule.needed_count.saturating_sub(still_needed),
                need: rule.needed_count,
            })
        }
    }
}

/// An owner sent rows that were not requested, or sent them out of order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnexpectedRows;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowsStep {
    /// The next entry. It may be the tombstone of a deleted key.
    Entry(Box<KeyedObject>),
    /// An owner must send more rows first: see [`RowMerger::owners_needing_rows`].
    NeedsRows,
    End,
}

/// Merges the rows of several owners into one list.
#[derive(Debug, Clone)]
pub struct RowMerger {
    order: ScanOrder,
    kind: Kind,
    streams: BTreeMap<NodeId, OwnerStream>,
}

#[derive(Debug, Clone)]
struct OwnerStream {
    partitions: Partitions,
    buffered: VecDeque<KeyedObject>,
    after: Vec<u8>,
    has_more: bool,
}

impl RowMerger {
    /// Starts a merge of the keys after `after` in the scan order.
    pub fn new(
        plan: BTreeMap<NodeId, Partitions>,
        order: ScanOrder,
        kind: Kind,
        after: &[u8],
    ) -> Self {
        let stream = |partitions| OwnerStream {
            partitions,
            buffered: VecDeque::new(),
            after: after.to_vec(),
            has_more: true,
        };
        Self {
            order,
            kind,
            streams: plan
                .into_iter()
                .map(|(node, partitions)| (node, stream(partitions)))
                .collect(),
        }
    }

    /// The owners that must send more rows, each with its partitions and the key to continue after.
    pub fn owners_needing_rows(&self) -> impl Iterator<Item = (NodeId, Partitions, &[u8])> {
        let drained_streams = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.needs_rows());
        drained_streams.map(|(node, stream)| (*node, stream.partitions, stream.after.as_slice()))
    }

    /// Adds an owner's next rows. On an error, none of them is added.
    pub fn add_rows(
        &mut self,
        from: NodeId,
        rows: Vec<KeyedObject>,
        has_more: bool,
    ) -> Result<(), UnexpectedRows> {
        let stream = self.streams.get_mut(&from).ok_or(UnexpectedRows)?;
        if has_more && rows.is_empty() {
            return Err(UnexpectedRows);
        }

        let mut last = stream.after.as_slice();
        for row in &rows {
            if !self.order.is_before(last, row.key())
                || !stream.partitions.contains(row.key.partition())
            {
                return Err(UnexpectedRows);
            }
            last = row.key();
        }

        if let Some(last) = rows.last() {
            stream.after = last.key().to_vec();
        }
        stream.has_more = has_more;
        stream.buffered.extend(rows);
        Ok(())
    }

    /// The next key, merged from all owners that were asked for it.
    pub fn step(&mut self) -> RowsStep {
        if self.streams.values().any(OwnerStream::needs_rows) {
            return RowsStep::NeedsRows;
        }

        let heads = self
            .streams
            .values()
            .filter_map(|stream| stream.buffered.front().map(KeyedObject::key));
        let next_key = heads.reduce(|one, other| {
            if self.order.is_before(other, one) {
                other
            } else {
                one
            }
        });
        let Some(next_key) = next_key.map(<[u8]>::to_vec) else {
            return RowsStep::End;
        };

        let mut merged = None::<KeyedObject>;
        let mut copies = 0;
        for stream in self.streams.values_mut() {
            if let Some(entry) = stream
                .buffered
                .pop_front_if(|entry| entry.key() == next_key)
            {
                copies += 1;
                merged = Some(match merged {
                    Some(merged_so_far) => merged_so_far.merge(entry, self.kind),
                    None => entry,
                });
            }
        }

        if let Some(entry) = &mut merged
            && self.kind.is_strong()
        {
            let asked_owners = self
                .streams
                .values()
                .filter(|stream| stream.partitions.contains(entry.key.partition()));
            entry.is_unconfirmed |= copies < asked_owners.count()
                || cell::settled_ballot(Some(&entry.object)).is_none();
        }
        merged.map_or(RowsStep::End, |entry| RowsStep::Entry(Box::new(entry)))
    }
}

impl OwnerStream {
    fn needs_rows(&self) -> bool {
        self.has_more && self.buffered.is_empty()
    }
}
