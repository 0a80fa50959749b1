//! Builds a key listing or an export by merging rows from several owners. A *row* is a key with its
//! stored object, and an *owner* is a node that stores the key's partition. This module also
//! chooses the owners to query. `kv::list` sends the requests.
//!
//! A listing queries a read quorum of each partition's owners, excluding new owners that are still
//! copying the partition. Each owner sends its rows in key order. Once every queried owner has
//! reached a key, their copies are merged and emitted. The rows include tombstones, so an owner
//! that missed a deletion cannot bring the key back.

use std::collections::{BTreeMap, VecDeque};

use ringfort_base::limits::KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::{Context, Dot};
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Content, Object, merge};
use crate::kv::quorum::Quorum;
use crate::kv::strong::cell;
use crate::kv::wire::EncodedObject;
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
    pub fn is_before(self, key: &[u8], other_key: &[u8]) -> bool {
        match self {
            Self::Forward => key < other_key,
            Self::Backward => key > other_key,
        }
    }
}

/// The first key after all keys with this prefix; `None` if there is none.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end_key = prefix.to_vec();
    while let Some(last_byte) = end_key.pop() {
        if let Some(next_byte) = last_byte.checked_add(1) {
            end_key.push(next_byte);
            return Some(end_key);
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
    let mut previous_key = prefix.to_vec();
    if let Some(lower_byte) = last_byte.checked_sub(1) {
        previous_key.push(lower_byte);
        previous_key.resize(KEY_BYTES_MAX, u8::MAX);
    }
    previous_key
}

/// How much of an object a row carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowDetail {
    /// Only the metadata that is needed to merge and list the object, without the bodies of its
    /// values.
    Brief,
    Whole,
}

/// A set of the 256 partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Partitions([u64; 4]);

impl Partitions {
    pub const ALL: Self = Self([u64::MAX; 4]);

    fn word_index_and_mask(partition: PartitionId) -> (usize, u64) {
        (usize::from(partition.0 / 64), 1 << (partition.0 % 64))
    }

    pub fn insert(&mut self, partition: PartitionId) {
        let (word_index, bit_mask) = Self::word_index_and_mask(partition);
        if let Some(word) = self.0.get_mut(word_index) {
            *word |= bit_mask;
        }
    }

    pub fn remove(&mut self, partition: PartitionId) {
        let (word_index, bit_mask) = Self::word_index_and_mask(partition);
        if let Some(word) = self.0.get_mut(word_index) {
            *word &= !bit_mask;
        }
    }

    pub fn extend(&mut self, other: Self) {
        for (bits, other_bits) in self.0.iter_mut().zip(other.0) {
            *bits |= other_bits;
        }
    }

    pub fn contains(&self, partition: PartitionId) -> bool {
        let (word_index, bit_mask) = Self::word_index_and_mask(partition);
        self.0
            .get(word_index)
            .is_some_and(|word| word & bit_mask != 0)
    }

    /// The partitions that are in both sets.
    #[must_use]
    pub fn intersection(mut self, other: Self) -> Self {
        for (bits, other_bits) in self.0.iter_mut().zip(other.0) {
            *bits &= other_bits;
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

/// A request for an owner's next page of rows from `partitions`, in key order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsRequest {
    pub partitions: Partitions,
    pub bucket: BucketId,
    pub prefix: Blob,
    /// The page starts after this key, in scan order.
    pub after_key: Blob,
    pub order: ScanOrder,
    /// The maximum number of rows. The owner may send fewer.
    pub limit: u32,
    pub detail: RowDetail,
}

/// A row on the wire. [`WireRow::into_row`] validates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRow {
    key: Blob,
    content: RowContent,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum RowContent {
    /// The object without the bodies of its values. `body_sizes` has one entry for each sibling
    /// (concurrent value).
    Brief {
        object: Object,
        body_sizes: Vec<u64>,
    },
    Whole(EncodedObject),
}

impl WireRow {
    pub fn from_row(row: &KeyedObject, detail: RowDetail) -> Self {
        let content = match detail {
            RowDetail::Brief => RowContent::Brief {
                object: row.object.clone(),
                body_sizes: row
                    .object
                    .siblings
                    .iter()
                    .map(|sibling| row.omitted_body_size(sibling.dot))
                    .collect(),
            },
            RowDetail::Whole => RowContent::Whole(EncodedObject::encode(&row.key, &row.object)),
        };

        Self {
            key: Blob(bytes::Bytes::copy_from_slice(row.key())),
            content,
        }
    }

    /// Validates and decodes the row. Returns `None` if it is invalid.
    pub fn into_row(self, bucket: BucketId) -> Option<KeyedObject> {
        let key = Key::new(self.key.0.into()).ok()?;
        let index_key = IndexKey::new(bucket, &key);
        match self.content {
            RowContent::Brief { object, body_sizes } => {
                let has_all_sizes = body_sizes.len() == object.siblings.len();
                let body_sizes = object
                    .siblings
                    .iter()
                    .map(|sibling| sibling.dot)
                    .zip(body_sizes)
                    .collect();
                has_all_sizes.then_some(KeyedObject {
                    key: index_key,
                    object,
                    body_sizes,
                    is_unconfirmed: false,
                })
            }
            RowContent::Whole(encoded) => Some(KeyedObject {
                object: encoded.decode(&index_key).ok()?,
                key: index_key,
                body_sizes: Vec::new(),
                is_unconfirmed: false,
            }),
        }
    }
}

/// A row: a key with its object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyedObject {
    pub key: IndexKey,
    /// In a [brief](RowDetail::Brief) row, the bodies of the values are empty.
    pub object: Object,
    /// In a brief row, the size of each omitted body, by the dot (write id) of its value.
    body_sizes: Vec<(Dot, u64)>,
    /// Whether the value of a strongly consistent key is still in doubt, and may never take effect.
    /// That is the case if the queried owners disagree, or a Paxos proposal is in progress.
    pub is_unconfirmed: bool,
}

/// The maximum encoded size of a dot (the id of a write).
const DOT_BYTES_MAX: usize = 32;

impl KeyedObject {
    /// Builds a brief row, which retains only the metadata that is needed to merge and list the
    /// object.
    pub fn brief(key: IndexKey, mut object: Object, kind: Kind) -> Self {
        let mut body_sizes = Vec::with_capacity(object.siblings.len());
        for sibling in &mut object.siblings {
            if let Content::Value { content_type, body } = &mut sibling.content {
                body_sizes.push((sibling.dot, body.0.len() as u64));
                content_type.clear();
                *body = Blob::default();
            }
        }

        match kind {
            // Merging these kinds compares only timestamps or Paxos ballots, so drop the causal
            // context and the deduplication records. Maps do not need them either, because brief
            // rows of maps are never merged.
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue | Kind::Map => {
                object = Object {
                    siblings: object.siblings,
                    ..Object::default()
                }
            }
            Kind::Siblings => {
                // Empty each `client_context` to save space. It must stay `Some`, because that is
                // how a merge recognizes a record with an idempotency key.
                for client_context in object
                    .dedup_records
                    .iter_mut()
                    .filter_map(|record| record.client_context.as_mut())
                {
                    *client_context = Context::default();
                }
            }
        }

        Self {
            key,
            object,
            body_sizes,
            is_unconfirmed: false,
        }
    }

    pub fn whole(key: IndexKey, object: Object) -> Self {
        Self {
            key,
            object,
            body_sizes: Vec::new(),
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
            dedup_records,
        } = &self.object;
        let value_bytes: usize = siblings
            .iter()
            .map(|sibling| 2 * DOT_BYTES_MAX + content_bytes(&sibling.content))
            .sum();
        let client_entry_count: usize = dedup_records
            .iter()
            .map(|record| {
                record
                    .client_context
                    .as_ref()
                    .map_or(0, Context::entry_count)
            })
            .sum();
        self.key().len()
            + value_bytes
            + (1 + context.entry_count() + client_entry_count + 3 * dedup_records.len())
                * DOT_BYTES_MAX
    }

    /// Returns the total size of the readable values in bytes, and the latest of their write times.
    /// `None` if no value is readable.
    pub fn size_and_modified_ms(&self, now_ms: u64) -> Option<(u64, u64)> {
        let mut size_and_time = None;
        for sibling in &self.object.siblings {
            let Some((_, body)) = sibling.live_value(now_ms) else {
                continue;
            };
            let (total_size, modified_ms) = size_and_time.unwrap_or((0_u64, 0));
            let sibling_size = self.omitted_body_size(sibling.dot).max(body.0.len() as u64);
            size_and_time = Some((
                total_size.saturating_add(sibling_size),
                sibling.written_at_ms().max(modified_ms),
            ));
        }
        size_and_time
    }

    fn omitted_body_size(&self, dot: Dot) -> u64 {
        self.body_sizes
            .iter()
            .find(|(stored_dot, _)| *stored_dot == dot)
            .map_or(0, |(_, size)| *size)
    }

    fn merge(mut self, other: Self, kind: Kind) -> Self {
        self.is_unconfirmed |= kind.is_strong()
            && cell::ballots(Some(&self.object)) != cell::ballots(Some(&other.object));
        self.object = merge::merge(&self.object, &other.object, kind);
        for (dot, size) in other.body_sizes {
            if !self
                .body_sizes
                .iter()
                .any(|(known_dot, _)| *known_dot == dot)
            {
                self.body_sizes.push((dot, size));
            }
        }
        self
    }
}

/// The error if a partition has too few available owners for a read quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooFewOwners {
    pub available_count: usize,
    pub needed_count: usize,
}

/// Chooses which partitions to read from each node. Each partition is assigned to as many owners as
/// its quorum needs. `unservable_by_node` lists the partitions that each node cannot serve.
///
/// `tiers` groups the nodes by preference, best tier first. Within a tier, the node that can serve
/// the most remaining partitions comes first, so that few nodes are queried.
pub fn assign_partitions(
    quorums: &[(PartitionId, Quorum)],
    tiers: &[Vec<NodeId>],
    unservable_by_node: &BTreeMap<NodeId, Partitions>,
) -> Result<BTreeMap<NodeId, Partitions>, TooFewOwners> {
    let mut servable_by_node: BTreeMap<NodeId, Partitions> = BTreeMap::new();
    for (partition, quorum) in quorums {
        for owner in &quorum.owners {
            if !unservable_by_node
                .get(owner)
                .is_some_and(|unservable| unservable.contains(*partition))
            {
                servable_by_node
                    .entry(*owner)
                    .or_default()
                    .insert(*partition);
            }
        }
    }

    let mut missing_owner_counts: BTreeMap<PartitionId, usize> = quorums
        .iter()
        .map(|(partition, quorum)| (*partition, quorum.needed_count))
        .filter(|(_, needed_count)| *needed_count > 0)
        .collect();
    let mut uncovered_partitions: Partitions = missing_owner_counts.keys().copied().collect();
    let mut assignment = BTreeMap::new();
    for tier in tiers {
        let coverage = |servable_by_node: &BTreeMap<NodeId, Partitions>,
                        uncovered_partitions: Partitions,
                        node: &NodeId| {
            servable_by_node.get(node).map_or(0, |partitions| {
                partitions.intersection(uncovered_partitions).len()
            })
        };
        // `max_by_key` returns the last maximum, so `rev` lets the tier's first node win a tie.
        while let Some(best_node) = tier
            .iter()
            .rev()
            .max_by_key(|node| coverage(&servable_by_node, uncovered_partitions, node))
            && coverage(&servable_by_node, uncovered_partitions, best_node) > 0
        {
            let partitions = servable_by_node
                .remove(best_node)
                .unwrap_or_default()
                .intersection(uncovered_partitions);
            for partition in partitions.iter() {
                let missing_count = missing_owner_counts.entry(partition).or_default();
                *missing_count = missing_count.saturating_sub(1);
                if *missing_count == 0 {
                    uncovered_partitions.remove(partition);
                }
            }
            assignment.insert(*best_node, partitions);
        }
    }

    match quorums
        .iter()
        .find(|(partition, _)| uncovered_partitions.contains(*partition))
    {
        None => Ok(assignment),
        Some((partition, quorum)) => {
            let missing_count = missing_owner_counts
                .get(partition)
                .copied()
                .unwrap_or_default();
            Err(TooFewOwners {
                available_count: quorum.needed_count.saturating_sub(missing_count),
                needed_count: quorum.needed_count,
            })
        }
    }
}

/// The error for rows that were not requested or are out of order, and for an empty page that is
/// not the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnexpectedRows;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowsStep {
    /// The next merged row. It may hold the tombstone of a deleted key.
    Row(Box<KeyedObject>),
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
    buffered_rows: VecDeque<KeyedObject>,
    last_key: Vec<u8>,
    has_more: bool,
}

impl RowMerger {
    /// Starts merging the keys that follow `after_key` in scan order. `assignment` is the result of
    /// [`assign_partitions`].
    pub fn new(
        assignment: BTreeMap<NodeId, Partitions>,
        order: ScanOrder,
        kind: Kind,
        after_key: &[u8],
    ) -> Self {
        let new_stream = |partitions| OwnerStream {
            partitions,
            buffered_rows: VecDeque::new(),
            last_key: after_key.to_vec(),
            has_more: true,
        };
        Self {
            order,
            kind,
            streams: assignment
                .into_iter()
                .map(|(node, partitions)| (node, new_stream(partitions)))
                .collect(),
        }
    }

    /// The owners that must send more rows, as
    /// `(owner, its partitions, key after which to continue)`.
    pub fn owners_needing_rows(&self) -> impl Iterator<Item = (NodeId, Partitions, &[u8])> {
        let drained_streams = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.needs_rows());
        drained_streams.map(|(node, stream)| (*node, stream.partitions, stream.last_key.as_slice()))
    }

    /// Adds an owner's next rows. On an error, none of them is added.
    pub fn add_rows(
        &mut self,
        owner: NodeId,
        rows: Vec<KeyedObject>,
        has_more: bool,
    ) -> Result<(), UnexpectedRows> {
        let stream = self.streams.get_mut(&owner).ok_or(UnexpectedRows)?;
        if has_more && rows.is_empty() {
            return Err(UnexpectedRows);
        }

        let mut previous_key = stream.last_key.as_slice();
        for row in &rows {
            if !self.order.is_before(previous_key, row.key())
                || !stream.partitions.contains(row.key.partition())
            {
                return Err(UnexpectedRows);
            }
            previous_key = row.key();
        }

        if let Some(last_row) = rows.last() {
            stream.last_key = last_row.key().to_vec();
        }
        stream.has_more = has_more;
        stream.buffered_rows.extend(rows);
        Ok(())
    }

    /// Returns the row of the next key, merged from all owners that sent that key.
    pub fn step(&mut self) -> RowsStep {
        if self.streams.values().any(OwnerStream::needs_rows) {
            return RowsStep::NeedsRows;
        }

        let first_keys = self
            .streams
            .values()
            .filter_map(|stream| stream.buffered_rows.front().map(KeyedObject::key));
        let next_key = first_keys.reduce(|earliest_key, key| {
            if self.order.is_before(key, earliest_key) {
                key
            } else {
                earliest_key
            }
        });
        let Some(next_key) = next_key.map(<[u8]>::to_vec) else {
            return RowsStep::End;
        };

        let mut merged_row = None::<KeyedObject>;
        let mut copy_count = 0;
        for stream in self.streams.values_mut() {
            if let Some(row) = stream
                .buffered_rows
                .pop_front_if(|row| row.key() == next_key)
            {
                copy_count += 1;
                merged_row = Some(match merged_row {
                    Some(merged_so_far) => merged_so_far.merge(row, self.kind),
                    None => row,
                });
            }
        }

        if let Some(row) = &mut merged_row
            && self.kind.is_strong()
        {
            let queried_owners = self
                .streams
                .values()
                .filter(|stream| stream.partitions.contains(row.key.partition()));
            row.is_unconfirmed |= copy_count < queried_owners.count()
                || cell::settled_ballot(Some(&row.object)).is_none();
        }
        merged_row.map_or(RowsStep::End, |row| RowsStep::Row(Box::new(row)))
    }
}

impl OwnerStream {
    fn needs_rows(&self) -> bool {
        self.has_more && self.buffered_rows.is_empty()
    }
}
