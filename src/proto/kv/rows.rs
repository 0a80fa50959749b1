//! Merges the rows of several owners into one list or export, and chooses the owners for each
//! partition. `kv::list` sends the requests.
//!
//! A list asks as many synced owners of each partition as a read needs. Each sends its rows in key
//! order. Tombstones are included, so an owner that missed a deletion cannot bring the key back. A
//! key is complete once every asked owner has passed it, and its row is the merge of their copies.

use std::collections::{BTreeMap, VecDeque};

use ringfort_base::limits::KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::kv::bucket::Kind;
use crate::kv::causal::{Context, Dot};
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Content, Object, merge};
use crate::kv::quorum::Quorum;
use crate::kv::strong::cell;
use crate::kv::wire::Sealed;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId, PartitionId};

#[cfg(test)]
mod tests;

/// The scan order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    /// In byte order.
    Forward,
    Back,
}

impl Way {
    pub fn is_before(self, one: &[u8], other: &[u8]) -> bool {
        match self {
            Self::Forward => one < other,
            Self::Back => one > other,
        }
    }
}

/// The first key after all keys with this prefix; `None` if there is none.
pub fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return Some(end);
        }
    }
    None
}

/// The last key that sorts before this one; empty where there is none.
pub fn key_before(key: &[u8]) -> Vec<u8> {
    if key.len() > KEY_BYTES_MAX {
        return key.iter().take(KEY_BYTES_MAX).copied().collect();
    }
    let Some((last, start)) = key.split_last() else {
        return Vec::new();
    };
    let mut before = start.to_vec();
    if let Some(lower) = last.checked_sub(1) {
        before.push(lower);
        before.resize(KEY_BYTES_MAX, u8::MAX);
    }
    before
}

/// How much of an object a row carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Depth {
    /// The row carries enough to merge the object and to list it, but no bodies.
    Brief,
    Whole,
}

/// A set of the 256 partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Partitions([u64; 4]);

impl Partitions {
    pub const ALL: Self = Self([u64::MAX; 4]);

    fn word(partition: PartitionId) -> (usize, u64) {
        (usize::from(partition.0 / 64), 1 << (partition.0 % 64))
    }

    pub fn insert(&mut self, partition: PartitionId) {
        let (at, bit) = Self::word(partition);
        if let Some(word) = self.0.get_mut(at) {
            *word |= bit;
        }
    }

    pub fn remove(&mut self, partition: PartitionId) {
        let (at, bit) = Self::word(partition);
        if let Some(word) = self.0.get_mut(at) {
            *word &= !bit;
        }
    }

    pub fn extend(&mut self, other: Self) {
        for (own_bits, other_bits) in self.0.iter_mut().zip(other.0) {
            *own_bits |= other_bits;
        }
    }

    pub fn contains(&self, partition: PartitionId) -> bool {
        let (at, bit) = Self::word(partition);
        self.0.get(at).is_some_and(|word| word & bit != 0)
    }

    /// The intersection.
    #[must_use]
    pub fn common(mut self, other: Self) -> Self {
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
    pub way: Way,
    /// The owner may send fewer.
    pub limit: u32,
    pub depth: Depth,
}

/// A row on the wire. [`WireRow::open`] validates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRow {
    key: Blob,
    held: Held,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Held {
    /// The values without their bodies, and the size of each body.
    Brief {
        object: Object,
        sizes: Vec<u64>,
    },
    Whole(Sealed),
}

impl WireRow {
    pub fn of(entry: &KeyedObject, depth: Depth) -> Self {
        let held = match depth {
            Depth::Brief => Held::Brief {
                object: entry.object.clone(),
                sizes: entry
                    .object
                    .siblings
                    .iter()
                    .map(|sibling| entry.size_of(sibling.dot))
                    .collect(),
            },
            Depth::Whole => Held::Whole(Sealed::of(&entry.key, &entry.object)),
        };

        Self {
            key: Blob(bytes::Bytes::copy_from_slice(entry.key())),
            held,
        }
    }

    /// Validates the row and converts it to an entry. Returns `None` if it is invalid.
    pub fn open(self, bucket: BucketId) -> Option<KeyedObject> {
        let key = Key::new(self.key.0.into()).ok()?;
        let index_key = IndexKey::new(bucket, &key);
        match self.held {
            Held::Brief { object, sizes } => {
                let fits = sizes.len() == object.siblings.len();
                let sizes = object
                    .siblings
                    .iter()
                    .map(|sibling| sibling.dot)
                    .zip(sizes)
                    .collect();
                fits.then_some(KeyedObject {
                    key: index_key,
                    object,
                    sizes,
                    is_doubtful: false,
                })
            }
            Held::Whole(sealed) => Some(KeyedObject {
                object: sealed.open(&index_key).ok()?,
                key: index_key,
                sizes: Vec::new(),
                is_doubtful: false,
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
    /// For a strong key: the owners that were asked differ, or a proposal is under way. Its value
    /// may never be chosen.
    pub is_doubtful: bool,
}

/// The maximum encoded size of an actor with a counter.
const DOT_BYTES: usize = 32;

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
            // The highest stamp or ballot wins regardless of the context. Records are merged only
            // whole.
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue | Kind::Map => {
                object = Object {
                    siblings: object.siblings,
                    ..Object::default()
                }
            }
            Kind::Siblings => {
                // The presence of an answer decides which operations are forgotten first. Its
                // content does not matter.
                for answer in object.ops.iter_mut().filter_map(|op| op.answer.as_mut()) {
                    *answer = Context::default();
                }
            }
        }

        Self {
            key,
            object,
            sizes,
            is_doubtful: false,
        }
    }

    pub fn whole(key: IndexKey, object: Object) -> Self {
        Self {
            key,
            object,
            sizes: Vec::new(),
            is_doubtful: false,
        }
    }

    pub fn key(&self) -> &[u8] {
        self.key.user_key()
    }

    /// An upper bound on its bytes on the wire.
    pub fn weight(&self) -> usize {
        let of_value = |content: &Content| match content {
            Content::Value { content_type, body } => content_type.len() + body.0.len(),
            Content::Tombstone => 0,
        };
        let Object {
            context,
            siblings,
            ops,
        } = &self.object;
        let values: usize = siblings
            .iter()
            .map(|one| 2 * DOT_BYTES + of_value(&one.content))
            .sum();
        let answers: usize = ops
            .iter()
            .map(|op| op.answer.as_ref().map_or(0, Context::parts))
            .sum();
        self.key().len() + values + (1 + context.parts() + answers + 3 * ops.len()) * DOT_BYTES
    }

    /// The total bytes of the readable values and the time of the latest; `None` if there is no
    /// such value.
    pub fn live(&self, now_ms: u64) -> Option<(u64, u64)> {
        let mut live = None;
        for sibling in &self.object.siblings {
            let Some((_, body)) = sibling.live(now_ms) else {
                continue;
            };
            let (size, at_ms) = live.unwrap_or((0_u64, 0));
            let own = self.size_of(sibling.dot).max(body.0.len() as u64);
            live = Some((size.saturating_add(own), sibling.at_ms().max(at_ms)));
        }
        live
    }

    fn size_of(&self, dot: Dot) -> u64 {
        self.sizes
            .iter()
            .find(|(of, _)| *of == dot)
            .map_or(0, |(_, size)| *size)
    }

    fn merge(mut self, other: Self, kind: Kind) -> Self {
        self.is_doubtful |= kind.is_strong()
            && cell::ballots(Some(&self.object)) != cell::ballots(Some(&other.object));
        self.object = merge::merge(&self.object, &other.object, kind);
        for (dot, size) in other.sizes {
            if !self.sizes.iter().any(|(known, _)| *known == dot) {
                self.sizes.push((dot, size));
            }
        }
        self
    }
}

/// Some partition has too few owners that can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooFew {
    pub there: usize,
    pub need: usize,
}

/// Assigns partitions to nodes, so that each partition is read from as many owners as its rule
/// needs. Earlier classes come first. Within a class the node that covers the most partitions comes
/// first, so that few nodes are asked. `without` lists the partitions that each node cannot serve.
pub fn plan(
    rules: &[(PartitionId, Quorum)],
    classes: &[Vec<NodeId>],
    without: &BTreeMap<NodeId, Partitions>,
) -> Result<BTreeMap<NodeId, Partitions>, TooFew> {
    let mut servable: BTreeMap<NodeId, Partitions> = BTreeMap::new();
    for (partition, rule) in rules {
        for owner in &rule.owners {
            if !without
                .get(owner)
                .is_some_and(|lost| lost.contains(*partition))
            {
                servable.entry(*owner).or_default().insert(*partition);
            }
        }
    }

    let mut missing: BTreeMap<PartitionId, usize> = rules
        .iter()
        .map(|(partition, rule)| (*partition, rule.need))
        .filter(|(_, need)| *need > 0)
        .collect();
    let mut open: Partitions = missing.keys().copied().collect();
    let mut assigned = BTreeMap::new();
    for class in classes {
        let gain = |servable: &BTreeMap<NodeId, Partitions>, open: Partitions, node: &NodeId| {
            servable
                .get(node)
                .map_or(0, |partitions| partitions.common(open).len())
        };
        // `rev` makes the first node win a tie.
        while let Some(best) = class
            .iter()
            .rev()
            .max_by_key(|node| gain(&servable, open, node))
            && gain(&servable, open, best) > 0
        {
            let partitions = servable.remove(best).unwrap_or_default().common(open);
            for partition in partitions.iter() {
                let left = missing.entry(partition).or_default();
                *left = left.saturating_sub(1);
                if *left == 0 {
                    open.remove(partition);
                }
            }
            assigned.insert(*best, partitions);
        }
    }

    match rules
        .iter()
        .find(|(partition, _)| open.contains(*partition))
    {
        None => Ok(assigned),
        Some((partition, rule)) => {
            let left = missing.get(partition).copied().unwrap_or_default();
            Err(TooFew {
                there: rule.need.saturating_sub(left),
                need: rule.need,
            })
        }
    }
}

/// An owner sent rows that were not requested, or sent them out of order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnexpectedRows;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowsStep {
    /// The next entry, which may be deleted.
    Entry(Box<KeyedObject>),
    /// An owner must send more rows first: see [`RowMerger::wanted`].
    NeedsRows,
    End,
}

/// Merges the rows of several owners into one list.
#[derive(Debug, Clone)]
pub struct RowMerger {
    way: Way,
    kind: Kind,
    streams: BTreeMap<NodeId, Stream>,
}

#[derive(Debug, Clone)]
struct Stream {
    partitions: Partitions,
    ready: VecDeque<KeyedObject>,
    after: Vec<u8>,
    more: bool,
}

impl RowMerger {
    /// Starts a merge of the keys after `after` in the scan order.
    pub fn new(plan: BTreeMap<NodeId, Partitions>, way: Way, kind: Kind, after: &[u8]) -> Self {
        let stream = |partitions| Stream {
            partitions,
            ready: VecDeque::new(),
            after: after.to_vec(),
            more: true,
        };
        Self {
            way,
            kind,
            streams: plan
                .into_iter()
                .map(|(node, partitions)| (node, stream(partitions)))
                .collect(),
        }
    }

    /// The owners that must send more rows, each with its partitions and the key to continue after.
    pub fn wanted(&self) -> impl Iterator<Item = (NodeId, Partitions, &[u8])> {
        let drained = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.needs_rows());
        drained.map(|(node, stream)| (*node, stream.partitions, stream.after.as_slice()))
    }

    /// Takes an owner's next rows. On an error it takes none of them.
    pub fn take(
        &mut self,
        from: NodeId,
        rows: Vec<KeyedObject>,
        more: bool,
    ) -> Result<(), UnexpectedRows> {
        let stream = self.streams.get_mut(&from).ok_or(UnexpectedRows)?;
        if more && rows.is_empty() {
            return Err(UnexpectedRows);
        }

        let mut last = stream.after.as_slice();
        for row in &rows {
            if !self.way.is_before(last, row.key())
                || !stream.partitions.contains(row.key.partition())
            {
                return Err(UnexpectedRows);
            }
            last = row.key();
        }

        if let Some(last) = rows.last() {
            stream.after = last.key().to_vec();
        }
        stream.more = more;
        stream.ready.extend(rows);
        Ok(())
    }

    /// The next key, merged from all owners that were asked for it.
    pub fn step(&mut self) -> RowsStep {
        if self.streams.values().any(Stream::needs_rows) {
            return RowsStep::NeedsRows;
        }

        let heads = self
            .streams
            .values()
            .filter_map(|stream| stream.ready.front().map(KeyedObject::key));
        let first = heads.reduce(|one, other| {
            if self.way.is_before(other, one) {
                other
            } else {
                one
            }
        });
        let Some(first) = first.map(<[u8]>::to_vec) else {
            return RowsStep::End;
        };

        let mut merged = None::<KeyedObject>;
        let mut copies = 0;
        for stream in self.streams.values_mut() {
            if let Some(entry) = stream.ready.pop_front_if(|entry| entry.key() == first) {
                copies += 1;
                merged = Some(match merged {
                    Some(known) => known.merge(entry, self.kind),
                    None => entry,
                });
            }
        }

        if let Some(entry) = &mut merged
            && self.kind.is_strong()
        {
            let sources = self
                .streams
                .values()
                .filter(|stream| stream.partitions.contains(entry.key.partition()));
            entry.is_doubtful |=
                copies < sources.count() || cell::settled(Some(&entry.object)).is_none();
        }
        merged.map_or(RowsStep::End, |entry| RowsStep::Entry(Box::new(entry)))
    }
}

impl Stream {
    fn needs_rows(&self) -> bool {
        self.more && self.ready.is_empty()
    }
}
