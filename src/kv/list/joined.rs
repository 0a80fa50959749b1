//! Walks a bucket as its users see it: each record of a map together with its strong fields, which
//! lie in another bucket.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::map;
use ringfort_proto::kv::rows::{Depth, KeyedObject, Way};

use super::Range;
use super::walk::{Ready, Walk};
use crate::Keys;
use crate::snapshot::Snapshot;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::error::NodeError;

/// A walk over a bucket and, if it has strong fields, over their bucket too.
pub struct Joined {
    main: Side,
    /// The walk over the strong fields, and their names.
    strong: Option<Box<(Side, BTreeSet<String>)>>,
    way: Way,
    order: WalkOrder,
}

/// The number of rows that an unordered walk still takes in key order. A small bucket then needs
/// one round instead of 256.
const ORDERED_ROWS: usize = 4000;

enum WalkOrder {
    Keys,
    /// The walk keeps key order for this many more rows.
    KeysFor(usize),
    /// The current partition, and the key after which each partition starts.
    Partition(PartitionId, Vec<u8>),
}

/// One of the two joined walks, with one entry of lookahead.
struct Side {
    walk: Walk,
    next: Ready,
}

impl Side {
    /// Loads the next entry. Returns `false` if the walk must be filled first.
    fn peek(&mut self) -> bool {
        if matches!(self.next, Ready::NeedsFill) {
            self.next = self.walk.ready();
        }
        !matches!(self.next, Ready::NeedsFill)
    }

    fn key(&self) -> Option<&[u8]> {
        if let Ready::Entry(entry) = &self.next {
            Some(entry.key())
        } else {
            None
        }
    }

    /// Takes the next entry if it has this key.
    fn take(&mut self, key: &[u8]) -> Option<Box<KeyedObject>> {
        if self.key() != Some(key) {
            return None;
        }

        if let Ready::Entry(entry) = std::mem::replace(&mut self.next, Ready::NeedsFill) {
            Some(entry)
        } else {
            None
        }
    }
}

impl Joined {
    pub fn new(
        kv: &Keys,
        bucket: BucketId,
        range: Range,
        depth: Depth,
        limit: usize,
        permit: Arc<Permit>,
    ) -> Self {
        Self::at(kv, None, bucket, range, depth, limit, permit)
    }

    /// Reads this snapshot, if one is given, in place of the present data.
    pub fn at(
        kv: &Keys,
        snapshot: Option<&Arc<Snapshot>>,
        bucket: BucketId,
        range: Range,
        depth: Depth,
        limit: usize,
        permit: Arc<Permit>,
    ) -> Self {
        let side = |bucket, depth| Side {
            walk: Walk::new(kv, bucket, range.clone(), depth, limit, Arc::clone(&permit))
                .at(snapshot),
            next: Ready::NeedsFill,
        };

        let view = snapshot.map_or_else(|| kv.view(), |snapshot| Arc::clone(&snapshot.view));
        let strong = view.state.strong_fields(bucket);
        let strong =
            strong.map(|(names, strong)| Box::new((side(strong.id, Depth::Whole), names.clone())));
        Self {
            main: side(bucket, depth),
            strong,
            way: range.way,
            order: WalkOrder::Keys,
        }
    }

    /// Walks a large bucket one partition at a time, because in key order each step seeks in all
    /// 256 partitions for a few rows each. A record and its strong fields lie in different
    /// partitions, so such buckets stay in key order.
    pub fn in_any_order(self) -> Self {
        Self {
            order: WalkOrder::KeysFor(ORDERED_ROWS),
            ..self
        }
    }

    fn ready_without_strong_fields(&mut self) -> Ready {
        let walk = &mut self.main.walk;
        let ready = walk.ready();
        match (&mut self.order, &ready) {
            (WalkOrder::KeysFor(0), Ready::NeedsFill) => {
                self.order = WalkOrder::Partition(PartitionId(0), walk.behind().to_vec())
            }
            (WalkOrder::KeysFor(remaining), Ready::Entry(_)) => {
                *remaining = remaining.saturating_sub(1);
                return ready;
            }
            (WalkOrder::Partition(partition, _), Ready::End) if partition.0 < u8::MAX => {
                partition.0 += 1
            }
            _ => return ready,
        }

        if let WalkOrder::Partition(partition, after) = &self.order {
            walk.move_to(*partition, after.clone());
        }
        Ready::NeedsFill
    }

    /// Like [`Walk::ready`]. Only the user key of an entry's index key is meaningful.
    pub fn ready(&mut self) -> Ready {
        let Some((strong, names)) = self.strong.as_deref_mut() else {
            return self.ready_without_strong_fields();
        };
        if !self.main.peek() || !strong.peek() {
            return Ready::NeedsFill;
        }

        let keys = self.main.key().into_iter().chain(strong.key());
        let first = keys
            .reduce(|one, other| {
                if self.way.is_before(other, one) {
                    other
                } else {
                    one
                }
            })
            .map(<[u8]>::to_vec);

        let parts = [&mut self.main, strong].map(|side| side.take(first.as_deref()?));
        let Some(key): Option<&IndexKey> = parts.iter().flatten().next().map(|entry| &entry.key)
        else {
            return Ready::End;
        };

        let [merged, strong] = parts
            .each_ref()
            .map(|part| part.as_ref().map(|entry| &entry.object));
        Ready::Entry(Box::new(KeyedObject::whole(
            key.clone(),
            map::joined(merged, strong, names, WallTime::now().as_millis()),
        )))
    }

    pub(crate) fn grow_limit(&mut self) {
        self.main.walk.grow_limit();
        if let Some((strong, _)) = self.strong.as_deref_mut() {
            strong.walk.grow_limit();
        }
    }

    /// Fills the side for which [`Self::ready`] has stopped.
    pub async fn fill(&mut self, until: SteadyTime) -> Result<(), NodeError> {
        let side = match self.strong.as_deref_mut() {
            Some((strong, _)) if !matches!(self.main.next, Ready::NeedsFill) => strong,
            Some(_) | None => &mut self.main,
        };
        side.walk.fill(until).await
    }
}
