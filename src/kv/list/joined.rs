//! Iterates over ("walks") a bucket as its users see it. In a `map` bucket, each value is a record
//! of fields, and its strong (linearizable) fields are stored in a separate bucket. The walk joins
//! the two parts of each record.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::map;
use ringfort_proto::kv::rows::{KeyedObject, RowDetail, ScanOrder};

use super::Range;
use super::walk::{Walk, WalkStep};
use crate::Keys;
use crate::snapshot::Snapshot;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::error::NodeError;

/// A walk over a bucket and, if it has strong fields, over their bucket too.
pub struct JoinedWalk {
    main: PeekableWalk,
    /// The walk over the strong fields, and their names.
    strong: Option<Box<(PeekableWalk, BTreeSet<String>)>>,
    direction: ScanOrder,
    order: WalkOrder,
}

/// A walk that may use any order (see [`JoinedWalk::in_any_order`]) still reads its first rows in
/// key order, up to this many. A small bucket then needs one round of requests, instead of one for
/// each of the 256 partitions.
const KEY_ORDER_ROWS: usize = 4000;

enum WalkOrder {
    Key,
    /// The walk keeps key order for this many more rows, and then goes by partition.
    KeyForRows(usize),
    /// The current partition, and the key after which each partition starts.
    Partition(PartitionId, Vec<u8>),
}

/// One of the two joined walks, with one entry of lookahead.
struct PeekableWalk {
    walk: Walk,
    peeked: WalkStep,
}

impl PeekableWalk {
    /// Loads the next entry. Returns `false` if the walk must first fetch more rows with
    /// [`Walk::fill`].
    fn peek(&mut self) -> bool {
        if matches!(self.peeked, WalkStep::NeedsFill) {
            self.peeked = self.walk.try_next();
        }
        !matches!(self.peeked, WalkStep::NeedsFill)
    }

    fn key(&self) -> Option<&[u8]> {
        if let WalkStep::Entry(entry) = &self.peeked {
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

        if let WalkStep::Entry(entry) = std::mem::replace(&mut self.peeked, WalkStep::NeedsFill) {
            Some(entry)
        } else {
            None
        }
    }
}

impl JoinedWalk {
    pub fn new(
        kv: &Keys,
        bucket: BucketId,
        range: Range,
        detail: RowDetail,
        limit: usize,
        permit: Arc<Permit>,
    ) -> Self {
        Self::with_snapshot(kv, None, bucket, range, detail, limit, permit)
    }

    /// Like [`Self::new`], but reads `snapshot` instead of the current data, if one is given.
    pub fn with_snapshot(
        kv: &Keys,
        snapshot: Option<&Arc<Snapshot>>,
        bucket: BucketId,
        range: Range,
        detail: RowDetail,
        limit: usize,
        permit: Arc<Permit>,
    ) -> Self {
        let new_walk = |bucket, detail| PeekableWalk {
            walk: Walk::new(
                kv,
                bucket,
                range.clone(),
                detail,
                limit,
                Arc::clone(&permit),
            )
            .with_snapshot(snapshot),
            peeked: WalkStep::NeedsFill,
        };

        let view = snapshot.map_or_else(|| kv.view(), |snapshot| Arc::clone(&snapshot.view));
        let strong = view.state.strong_fields(bucket);
        let strong = strong.map(|(names, strong_bucket)| {
            Box::new((new_walk(strong_bucket.id, RowDetail::Whole), names.clone()))
        });
        Self {
            main: new_walk(bucket, detail),
            strong,
            direction: range.direction,
            order: WalkOrder::Key,
        }
    }

    /// Lets the walk return keys in any order, so that it can read a large bucket one partition at
    /// a time. That is faster, because in key order each fetch seeks in all 256 partitions for a
    /// few rows each. A record and its strong fields lie in different partitions, so a bucket with
    /// strong fields is still walked in key order.
    pub fn in_any_order(self) -> Self {
        Self {
            order: WalkOrder::KeyForRows(KEY_ORDER_ROWS),
            ..self
        }
    }

    fn try_next_without_strong_fields(&mut self) -> WalkStep {
        let walk = &mut self.main.walk;
        let step = walk.try_next();
        match (&mut self.order, &step) {
            (WalkOrder::KeyForRows(0), WalkStep::NeedsFill) => {
                self.order = WalkOrder::Partition(PartitionId(0), walk.resume_after().to_vec())
            }
            (WalkOrder::KeyForRows(remaining), WalkStep::Entry(_)) => {
                *remaining = remaining.saturating_sub(1);
                return step;
            }
            (WalkOrder::Partition(partition, _), WalkStep::End) if partition.0 < u8::MAX => {
                partition.0 += 1
            }
            _ => return step,
        }

        if let WalkOrder::Partition(partition, after) = &self.order {
            walk.move_to(*partition, after.clone());
        }
        WalkStep::NeedsFill
    }

    /// Like [`Walk::try_next`]. An entry's key may name either of the two buckets, so callers must
    /// use only its user key.
    pub fn try_next(&mut self) -> WalkStep {
        let Some((strong, strong_field_names)) = self.strong.as_deref_mut() else {
            return self.try_next_without_strong_fields();
        };
        if !self.main.peek() || !strong.peek() {
            return WalkStep::NeedsFill;
        }

        let keys = self.main.key().into_iter().chain(strong.key());
        let next_key = keys
            .reduce(|left, right| {
                if self.direction.is_before(right, left) {
                    right
                } else {
                    left
                }
            })
            .map(<[u8]>::to_vec);

        let parts = [&mut self.main, strong].map(|side| side.take(next_key.as_deref()?));
        let Some(key): Option<&IndexKey> = parts.iter().flatten().next().map(|entry| &entry.key)
        else {
            return WalkStep::End;
        };

        let [other_fields, strong_fields] = parts
            .each_ref()
            .map(|part| part.as_ref().map(|entry| &entry.object));
        WalkStep::Entry(Box::new(KeyedObject::whole(
            key.clone(),
            map::with_strong_fields(
                other_fields,
                strong_fields,
                strong_field_names,
                WallTime::now().as_millis(),
            ),
        )))
    }

    pub(crate) fn grow_fetch_len(&mut self) {
        self.main.walk.grow_fetch_len();
        if let Some((strong, _)) = self.strong.as_deref_mut() {
            strong.walk.grow_fetch_len();
        }
    }

    /// Fetches more rows for the walk that made [`Self::try_next`] return `NeedsFill`.
    pub async fn fill(&mut self, deadline: SteadyTime) -> Result<(), NodeError> {
        let side = match self.strong.as_deref_mut() {
            Some((strong, _)) if !matches!(self.main.peeked, WalkStep::NeedsFill) => strong,
            Some(_) | None => &mut self.main,
        };
        side.walk.fill(deadline).await
    }
}
