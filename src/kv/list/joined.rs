//! Iterates over ("walks") a bucket as its users see it. In a `map` bucket, each value is a record
//! of fields. A record's strong (linearizable) fields are stored in a separate bucket, so the walk
//! joins the two parts of each record.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::map;
use ringfort_proto::kv::rows::{KeyedObject, RowDetail, ScanOrder};

use super::ListRange;
use super::walk::{Walk, WalkStep};
use crate::Keys;
use crate::snapshot::Snapshot;
use ringfort_runtime::admission::Permit;
use ringfort_runtime::error::NodeError;

/// A walk over a bucket, joined with a walk over the bucket that stores its strong fields, if any.
pub struct JoinedWalk {
    main_walk: PeekableWalk,
    /// The walk over the strong fields, and the names of those fields.
    strong_walk: Option<Box<(PeekableWalk, BTreeSet<String>)>>,
    direction: ScanOrder,
    order: WalkOrder,
}

/// An unordered walk (see [`JoinedWalk::in_any_order`]) reads at least this many rows in key order
/// before it switches to one partition at a time. A small bucket ends before the switch, and so
/// avoids a round of requests for each of the 256 partitions.
const INITIAL_KEY_ORDER_ROWS: usize = 4000;

enum WalkOrder {
    Key,
    /// Key order for this many more rows, then one partition at a time.
    KeyThenPartition(usize),
    /// One partition at a time. Holds the current partition, and the last key that was returned
    /// before the switch to this order. Each partition is scanned from after that key.
    Partition(PartitionId, Vec<u8>),
}

/// One of the two joined walks, with one entry of lookahead.
struct PeekableWalk {
    walk: Walk,
    peeked: WalkStep,
}

impl PeekableWalk {
    /// Loads the next step into `peeked`. Returns `false` if the walk must first call
    /// [`Walk::fetch_more`].
    fn try_peek(&mut self) -> bool {
        if matches!(self.peeked, WalkStep::NeedsFetch) {
            self.peeked = self.walk.try_next();
        }
        !matches!(self.peeked, WalkStep::NeedsFetch)
    }

    fn key(&self) -> Option<&[u8]> {
        if let WalkStep::Entry(entry) = &self.peeked {
            Some(entry.key())
        } else {
            None
        }
    }

    /// Takes the next entry if it has this key.
    fn take_if_key(&mut self, key: &[u8]) -> Option<Box<KeyedObject>> {
        if self.key() != Some(key) {
            return None;
        }

        if let WalkStep::Entry(entry) = std::mem::replace(&mut self.peeked, WalkStep::NeedsFetch) {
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
        range: ListRange,
        detail: RowDetail,
        fetch_len: usize,
        permit: Arc<Permit>,
    ) -> Self {
        Self::with_snapshot(kv, None, bucket, range, detail, fetch_len, permit)
    }

    /// Like [`Self::new`], but reads `snapshot` instead of the current data, if one is given.
    pub fn with_snapshot(
        kv: &Keys,
        snapshot: Option<&Arc<Snapshot>>,
        bucket: BucketId,
        range: ListRange,
        detail: RowDetail,
        fetch_len: usize,
        permit: Arc<Permit>,
    ) -> Self {
        let new_walk = |bucket, detail| PeekableWalk {
            walk: Walk::new(
                kv,
                bucket,
                range.clone(),
                detail,
                fetch_len,
                Arc::clone(&permit),
            )
            .with_snapshot(snapshot),
            peeked: WalkStep::NeedsFetch,
        };

        let view = snapshot.map_or_else(|| kv.view(), |snapshot| Arc::clone(&snapshot.view));
        let strong_fields = view.state.strong_fields(bucket);
        let strong_walk = strong_fields.map(|(field_names, strong_bucket)| {
            Box::new((
                new_walk(strong_bucket.id, RowDetail::Whole),
                field_names.clone(),
            ))
        });
        Self {
            main_walk: new_walk(bucket, detail),
            strong_walk,
            direction: range.direction,
            order: WalkOrder::Key,
        }
    }

    /// Lets the walk return keys in any order, so that it can read a large bucket one partition at
    /// a time. That is faster: in key order, each fetch seeks in all 256 partitions, and reads only
    /// a few rows from each.
    ///
    /// A bucket with strong fields is still walked in key order, because a record and its strong
    /// fields lie in different partitions.
    pub fn in_any_order(self) -> Self {
        Self {
            order: WalkOrder::KeyThenPartition(INITIAL_KEY_ORDER_ROWS),
            ..self
        }
    }

    fn try_next_without_strong_fields(&mut self) -> WalkStep {
        let walk = &mut self.main_walk.walk;
        let step = walk.try_next();
        match (&mut self.order, &step) {
            (WalkOrder::KeyThenPartition(0), WalkStep::NeedsFetch) => {
                self.order = WalkOrder::Partition(PartitionId(0), walk.resume_after().to_vec())
            }
            (WalkOrder::KeyThenPartition(remaining_rows), WalkStep::Entry(_)) => {
                *remaining_rows = remaining_rows.saturating_sub(1);
                return step;
            }
            (WalkOrder::Partition(partition, _), WalkStep::End) if partition.0 < u8::MAX => {
                partition.0 += 1
            }
            _ => return step,
        }

        if let WalkOrder::Partition(partition, after) = &self.order {
            walk.restart_in_partition(*partition, after.clone());
        }
        WalkStep::NeedsFetch
    }

    /// Like [`Walk::try_next`]. The bucket id in an entry's key may be that of the main bucket or
    /// of the strong fields' bucket, so callers must use only the user key.
    pub fn try_next(&mut self) -> WalkStep {
        let Some((strong_walk, strong_field_names)) = self.strong_walk.as_deref_mut() else {
            return self.try_next_without_strong_fields();
        };
        if !self.main_walk.try_peek() || !strong_walk.try_peek() {
            return WalkStep::NeedsFetch;
        }

        let keys = self.main_walk.key().into_iter().chain(strong_walk.key());
        let next_key = keys
            .reduce(|left, right| {
                if self.direction.is_before(right, left) {
                    right
                } else {
                    left
                }
            })
            .map(<[u8]>::to_vec);

        let parts = [&mut self.main_walk, strong_walk]
            .map(|peekable_walk| peekable_walk.take_if_key(next_key.as_deref()?));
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
        self.main_walk.walk.grow_fetch_len();
        if let Some((strong_walk, _)) = self.strong_walk.as_deref_mut() {
            strong_walk.walk.grow_fetch_len();
        }
    }

    /// Call this after [`Self::try_next`] has returned `NeedsFetch`. It fetches more rows for
    /// whichever of the two walks ran out.
    pub async fn fetch_more(&mut self, deadline: MonotonicTime) -> Result<(), NodeError> {
        let peekable_walk = match self.strong_walk.as_deref_mut() {
            Some((strong_walk, _)) if !matches!(self.main_walk.peeked, WalkStep::NeedsFetch) => {
                strong_walk
            }
            Some(_) | None => &mut self.main_walk,
        };
        peekable_walk.walk.fetch_more(deadline).await
    }
}
