//! Scans this node's copy of some partitions in key order, including tombstones. The scan serves a
//! list request that this node or a peer coordinates. It blocks, so callers run it on a separate
//! thread.
//!
//! An *entry* is a key with its stored object. A *row* is an entry as it is sent to a peer.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::Keys;
use crate::list::ListRange;
use crate::snapshot::local::LocalSnapshot;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{KEY_BYTES_MAX, PEER_ROWS_MAX};
use ringfort_proto::kv::bucket::{Kind, PartitionBy};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::{
    KeyedObject, Partitions, RowDetail, RowsRequest, ScanOrder, WireRow, prefix_end,
};
use ringfort_proto::message::{RefusalReason, Response};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, into_peer_response};
use ringfort_runtime::worker;
use ringfort_store::partition::StoreError;

/// The maximum size of the rows in one response to another node. The limit is a quarter of the
/// maximum frame size, so that a response occupies its connection only briefly. A larger row is
/// sent alone.
const ROWS_BYTES_MAX: usize = 512 * 1024;
/// The memory for values that are read ahead, divided equally among the prefetched keys. A value
/// that exceeds its share is dropped, and read again when the scan reaches it.
const READ_AHEAD_BYTES: usize = 4 * 1024 * 1024;
/// The minimum number of keys per fetch in a bucket that is partitioned by key prefix. In such a
/// bucket, consecutive keys often lie in one partition, and would otherwise take many small
/// fetches. The minimum does not apply to the scan's first fetch from each partition.
const PREFIX_FETCH_LEN_MIN: usize = 32;

/// Describes what a [`LocalScan`] reads.
#[derive(Debug, Clone)]
pub struct ScanSpec {
    pub bucket: BucketId,
    pub kind: Kind,
    pub partitions: Partitions,
    pub range: ListRange,
    pub detail: RowDetail,
    /// The id of a snapshot to scan instead of the current data. A snapshot can only be scanned
    /// forwards.
    pub snapshot_id: Option<u64>,
}

pub struct ScanBatch {
    pub entries: Vec<KeyedObject>,
    /// Whether more entries follow.
    pub has_more: bool,
}

/// A scan of this node's copies of some partitions, merged in key order.
pub struct LocalScan {
    kv: Keys,
    spec: ScanSpec,
    /// The data of the snapshot `spec.snapshot_id`. It is held only during [`Self::next_batch`], so
    /// that a stalled reader cannot keep a released snapshot on disk.
    snapshot_data: Option<Arc<LocalSnapshot>>,
    /// The number of keys that are fetched from a partition at a time.
    fetch_len: usize,
    cursors: Vec<PartitionCursor>,
    heap: BinaryHeap<HeapEntry>,
    has_started: bool,
    /// An entry that did not fit into the last batch.
    leftover_entry: Option<KeyedObject>,
    /// The partitions that cannot be read.
    pub unreadable_partitions: Partitions,
    /// The error of the first partition that could not be read.
    pub first_error: Option<NodeError>,
}

/// The next key of one partition. Entries are ordered so that the top of the max-heap is the next
/// key in the scan's direction.
#[derive(PartialEq, Eq)]
struct HeapEntry {
    key: IndexKey,
    cursor_index: usize,
    direction: ScanOrder,
}

impl Ord for HeapEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        match self.direction {
            ScanOrder::Forward => other.key.user_key().cmp(self.key.user_key()),
            ScanOrder::Backward => self.key.user_key().cmp(other.key.user_key()),
        }
    }
}

impl PartialOrd for HeapEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

struct PartitionCursor {
    partition: PartitionId,
    /// The fetched entries, each with an `is_complete` flag. If the flag is false, the entry's
    /// value was too large to read ahead, and must still be read.
    prefetched: VecDeque<(KeyedObject, bool)>,
    last_fetched_key: Vec<u8>,
    has_more: bool,
}

impl LocalScan {
    pub fn new(kv: &Keys, spec: ScanSpec) -> Self {
        let after = &spec.range.after;
        let new_cursor = |partition| PartitionCursor {
            partition,
            prefetched: VecDeque::new(),
            last_fetched_key: after.clone(),
            has_more: true,
        };
        Self {
            kv: kv.clone(),
            fetch_len: 0,
            cursors: spec.partitions.iter().map(new_cursor).collect(),
            heap: BinaryHeap::with_capacity(spec.partitions.len()),
            spec,
            snapshot_data: None,
            has_started: false,
            leftover_entry: None,
            unreadable_partitions: Partitions::default(),
            first_error: None,
        }
    }

    /// Returns up to `limit` entries, but no more than fit into one response. Blocks the thread.
    /// The first call waits until the storage index has applied every acknowledged write. The
    /// caller must discard the result if `unreadable_partitions` is not empty after the call.
    pub fn next_batch(&mut self, limit: usize) -> ScanBatch {
        // Each partition's fair share is `limit` divided by the number of partitions. Fetch double
        // that share, so that few partitions need a second fetch.
        self.fetch_len = (limit * 2 / self.spec.partitions.len().max(1)).min(limit) + 2;

        self.snapshot_data = self
            .spec
            .snapshot_id
            .and_then(|id| self.kv.0.snapshots.get_and_renew(id));
        if self.spec.snapshot_id.is_some() && self.snapshot_data.is_none() {
            self.unreadable_partitions = self.spec.partitions;
            self.first_error = self.kv.0.disk.check_accepts_writes().err();
        } else {
            self.start_if_needed();
        }

        if PartitionBy::of_bucket(self.spec.bucket) == PartitionBy::Prefix {
            self.fetch_len = self.fetch_len.max(PREFIX_FETCH_LEN_MIN);
        }

        let mut entries = Vec::new();
        let mut batch_bytes = 0;
        while self.unreadable_partitions.is_empty()
            && entries.len() < limit
            && batch_bytes <= ROWS_BYTES_MAX
        {
            let Some(entry) = self.leftover_entry.take().or_else(|| self.next_entry()) else {
                break;
            };
            batch_bytes += entry.max_encoded_bytes();
            if batch_bytes > ROWS_BYTES_MAX && !entries.is_empty() {
                self.leftover_entry = Some(entry);
                break;
            }
            entries.push(entry);
        }

        self.snapshot_data = None;
        ScanBatch {
            entries,
            has_more: self.leftover_entry.is_some() || !self.heap.is_empty(),
        }
    }

    pub fn partitions(&self) -> Partitions {
        self.spec.partitions
    }

    fn start_if_needed(&mut self) {
        if self.has_started {
            return;
        }
        self.has_started = true;
        if self.snapshot_data.is_none()
            && let Err(error) = self.kv.wait_for_index_to_catch_up()
        {
            self.unreadable_partitions = self.spec.partitions;
            self.first_error = Some(error);
            return;
        }

        for cursor_index in 0..self.cursors.len() {
            self.advance(cursor_index);
        }
    }

    /// Returns the next entry. Returns `None` at the end of the scan, or after a read error.
    fn next_entry(&mut self) -> Option<KeyedObject> {
        loop {
            let HeapEntry { cursor_index, .. } = self.heap.pop()?;
            let (entry, is_complete) =
                self.cursors.get_mut(cursor_index)?.prefetched.pop_front()?;
            self.advance(cursor_index);
            if is_complete {
                return Some(entry);
            }

            match self.read_object(&entry.key) {
                Ok(Some(object)) => return Some(KeyedObject::whole(entry.key, object)),
                // The key is gone because the partition has moved to other nodes. The caller
                // detects that afterwards, with `has_partition_moved`.
                Ok(None) => {}
                Err(error) => {
                    self.mark_unreadable(cursor_index, error);
                    return None;
                }
            }
        }
    }

    fn read_object(&self, key: &IndexKey) -> Result<Option<Object>, StoreError> {
        let store = &self.kv.0.store;
        let Some(snapshot_data) = &self.snapshot_data else {
            return Ok(store.read(key)?.map(Arc::unwrap_or_clone));
        };

        let mut stored_object = None;
        let start_bound = Bound::Included(key.user_key());
        store.scan_snapshot_or_live(
            Some(&snapshot_data.data.scan),
            key.partition(),
            key.bucket(),
            start_bound,
            &mut |first_key, object| {
                stored_object = (first_key == key).then_some(object);
                ControlFlow::Break(())
            },
        )?;
        Ok(stored_object)
    }

    /// Pushes the partition's next key onto the heap. First fetches more entries if the cursor has
    /// none left.
    fn advance(&mut self, cursor_index: usize) {
        let Some(cursor) = self.cursors.get_mut(cursor_index) else {
            return;
        };
        if cursor.prefetched.is_empty()
            && cursor.has_more
            && let Err(error) = cursor.fetch(
                &self.kv,
                &self.spec,
                self.snapshot_data.as_deref(),
                self.fetch_len,
            )
        {
            return self.mark_unreadable(cursor_index, error);
        }

        if let Some((next_entry, _)) = cursor.prefetched.front() {
            self.heap.push(HeapEntry {
                key: next_entry.key.clone(),
                cursor_index,
                direction: self.spec.range.direction,
            });
        }
    }

    fn mark_unreadable(&mut self, cursor_index: usize, error: StoreError) {
        if let Some(cursor) = self.cursors.get(cursor_index) {
            tracing::debug!(partition = %cursor.partition, why = %error, "a partition cannot be listed here");
            self.unreadable_partitions.insert(cursor.partition);
            self.first_error.get_or_insert(error.into());
        }
    }
}

impl PartitionCursor {
    fn fetch(
        &mut self,
        kv: &Keys,
        spec: &ScanSpec,
        snapshot_data: Option<&LocalSnapshot>,
        fetch_len: usize,
    ) -> Result<(), StoreError> {
        let Self {
            partition,
            prefetched,
            last_fetched_key,
            has_more,
        } = self;
        *has_more = false;
        if spec.partitions.len() == 1 {
            prefetched.reserve(fetch_len);
        }

        let start_after = last_fetched_key.clone();
        let prefix = spec.range.prefix.as_slice();
        let value_bytes_max = READ_AHEAD_BYTES / (fetch_len * spec.partitions.len()).max(1);
        let mut visit = |index_key: &IndexKey, object: Object| {
            let key = index_key.user_key();
            if !key.starts_with(prefix) {
                return ControlFlow::Break(());
            }
            if prefetched.len() == fetch_len {
                *has_more = true;
                return ControlFlow::Break(());
            }

            key.clone_into(last_fetched_key);
            let entry =
                if spec.detail == RowDetail::Whole && object.approx_size() <= value_bytes_max {
                    (KeyedObject::whole(index_key.clone(), object), true)
                } else {
                    let brief_entry = KeyedObject::brief(index_key.clone(), object, spec.kind);
                    (brief_entry, spec.detail == RowDetail::Brief)
                };
            prefetched.push_back(entry);
            ControlFlow::Continue(())
        };

        let store = &kv.0.store;
        match spec.range.direction {
            ScanOrder::Backward => {
                let end = prefix_end(prefix)
                    .filter(|end| *end < start_after)
                    .unwrap_or(start_after);
                store.scan_back(*partition, spec.bucket, prefix..&end, &mut visit)
            }
            ScanOrder::Forward => {
                let start_bound = if start_after.as_slice() < prefix {
                    Bound::Included(prefix)
                } else {
                    Bound::Excluded(&*start_after)
                };
                store.scan_snapshot_or_live(
                    snapshot_data.map(|snapshot_data| &snapshot_data.data.scan),
                    *partition,
                    spec.bucket,
                    start_bound,
                    &mut visit,
                )
            }
        }
    }
}

/// Whether any of these partitions has changed its owners (replicas) since version `layout_version`
/// of the partition layout. If so, a scan may be incomplete, because a former owner deletes its
/// copy.
pub fn has_partition_moved(view: &View, layout_version: u64, partitions: Partitions) -> bool {
    partitions
        .iter()
        .any(|partition| view.assignment(partition).epoch > layout_version)
}

impl Keys {
    /// Handles another node's request for rows. `layout_version` is the version of that node's
    /// partition layout.
    pub async fn handle_rows_request(
        &self,
        view: &View,
        layout_version: u64,
        request: RowsRequest,
    ) -> Response {
        let RowsRequest {
            partitions, bucket, ..
        } = request;
        if has_partition_moved(view, layout_version, partitions) {
            return Response::Refused(RefusalReason::StaleEpoch);
        }
        let response = self.scan_rows(view, request, None).await;

        // Check again after the scan. If a partition has moved or the bucket was removed meanwhile,
        // its data may have been deleted during the scan.
        let view = self.view();
        if has_partition_moved(&view, layout_version, partitions) {
            return Response::Refused(RefusalReason::StaleEpoch);
        }
        if view.bucket_info(bucket).is_some() {
            response
        } else {
            Response::Refused(RefusalReason::Unavailable)
        }
    }

    pub(crate) async fn scan_rows(
        &self,
        view: &View,
        request: RowsRequest,
        snapshot_id: Option<u64>,
    ) -> Response {
        let RowsRequest {
            partitions,
            bucket,
            prefix,
            after_key,
            order,
            limit,
            detail,
        } = request;
        // Refuse an overlong `prefix` or `after_key`, because both are copied for each partition. A
        // correct sender never exceeds these limits.
        if prefix.0.len() > KEY_BYTES_MAX || after_key.0.len() > KEY_BYTES_MAX + 1 {
            return into_peer_response(Err(PeerError::TooLarge));
        }
        let Some(bucket_info) = view.bucket_info(bucket) else {
            return Response::Refused(RefusalReason::Unavailable);
        };

        let local_node = self.local_node();
        let is_not_owned = |partition: &PartitionId| {
            !view
                .assignment(*partition)
                .read_quorum(bucket_info.replication)
                .owners
                .contains(&local_node)
        };
        let unowned_partitions: Partitions = partitions.iter().filter(is_not_owned).collect();
        if !unowned_partitions.is_empty() {
            return Response::Rows {
                rows: Vec::new(),
                has_more: false,
                unavailable_partitions: unowned_partitions,
            };
        }

        let Ok(permit) = self.0.permits.wait_for_peer_rows_permit().await else {
            return Response::Refused(RefusalReason::Unavailable);
        };

        let range = ListRange {
            prefix: prefix.0.into(),
            after: after_key.0.into(),
            direction: order,
        };
        let spec = ScanSpec {
            bucket,
            kind: bucket_info.kind,
            partitions,
            range,
            detail,
            snapshot_id,
        };
        let limit = usize::try_from(limit)
            .unwrap_or(usize::MAX)
            .clamp(1, PEER_ROWS_MAX);
        let mut local_scan = LocalScan::new(self, spec);

        let scan_task = worker::run_blocking("scanning rows", move || {
            // The closure holds the permit, because the scan keeps running even if the request is
            // cancelled.
            let _permit = permit;
            let ScanBatch { entries, has_more } = local_scan.next_batch(limit);
            if local_scan.unreadable_partitions.is_empty() {
                let rows = entries
                    .iter()
                    .map(|entry| WireRow::from_row(entry, detail))
                    .collect();
                return Ok(Response::Rows {
                    rows,
                    has_more,
                    unavailable_partitions: Partitions::default(),
                });
            }

            Ok(Response::Rows {
                rows: Vec::new(),
                has_more: false,
                unavailable_partitions: local_scan.unreadable_partitions,
            })
        });
        into_peer_response(scan_task.await)
    }
}

#[cfg(test)]
mod tests {
    use super::prefix_end;

    #[test]
    fn prefix_end_returns_the_exclusive_upper_bound_of_a_prefix() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!((prefix_end(b""), prefix_end(b"\xff\xff")), (None, None));
    }
}
