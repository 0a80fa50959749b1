//! Scans this node's copy of some partitions in key order, including tombstones, for its own list
//! or a peer's. The scan blocks, so callers run it on a separate thread.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::Keys;
use crate::list::Range;
use crate::snapshot::local::LocalSnapshot;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::{KEY_BYTES_MAX, ROWS_MAX};
use ringfort_proto::kv::bucket::{Kind, PartitionBy};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::{Depth, KeyedObject, Partitions, RowsRequest, Way, WireRow, end_of};
use ringfort_proto::message::{Response, Why};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, into_peer_response};
use ringfort_runtime::worker;
use ringfort_store::partition::StoreError;

/// The bytes of rows in one response to another node. They are a quarter of a frame, so that the
/// response blocks a lane only briefly. A larger row is sent alone.
const ROWS_BYTES: usize = 512 * 1024;
/// The budget for values that are read ahead. A value that is larger than its share is read again
/// when the scan reaches it.
const READ_AHEAD_BYTES: usize = 4 * 1024 * 1024;
/// The fewest keys that a further fetch takes from a partition that holds whole prefixes.
const PREFIX_CHUNK_MIN: usize = 32;

/// Describes what a [`LocalScan`] reads.
#[derive(Debug, Clone)]
pub struct ScanSpec {
    pub bucket: BucketId,
    pub kind: Kind,
    pub partitions: Partitions,
    pub range: Range,
    pub depth: Depth,
    /// The id of a snapshot to scan in place of the present data. A snapshot can only be scanned
    /// forwards.
    pub snapshot: Option<u64>,
}

pub struct ScanBatch {
    pub entries: Vec<KeyedObject>,
    /// Whether more entries follow.
    pub more: bool,
}

/// Scans this node's part of a list.
pub struct LocalScan {
    kv: Keys,
    spec: ScanSpec,
    /// The snapshot's data. It is held only during [`Self::next_batch`], so that a stalled reader
    /// cannot keep a released snapshot on disk.
    frozen: Option<Arc<LocalSnapshot>>,
    /// The number of keys that are fetched from a partition at a time.
    chunk: usize,
    sources: Vec<PartitionCursor>,
    heap: BinaryHeap<Head>,
    is_open: bool,
    /// An entry that did not fit into the last batch.
    leftover: Option<KeyedObject>,
    /// The partitions that cannot be read.
    pub unreadable: Partitions,
    /// The error of the first partition that could not be read.
    pub error: Option<NodeError>,
}

/// The next key of a partition. The greatest `Head` is the next key of the whole scan.
#[derive(PartialEq, Eq)]
struct Head {
    key: IndexKey,
    source_index: usize,
    way: Way,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        match self.way {
            Way::Forward => other.key.user_key().cmp(self.key.user_key()),
            Way::Back => self.key.user_key().cmp(other.key.user_key()),
        }
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

struct PartitionCursor {
    partition: PartitionId,
    /// The fetched entries. The flag is true if an entry already has the requested depth.
    ready: VecDeque<(KeyedObject, bool)>,
    after: Vec<u8>,
    more: bool,
}

impl LocalScan {
    pub fn new(kv: &Keys, spec: ScanSpec) -> Self {
        let after = &spec.range.after;
        let source = |partition| PartitionCursor {
            partition,
            ready: VecDeque::new(),
            after: after.clone(),
            more: true,
        };
        Self {
            kv: kv.clone(),
            chunk: 0,
            sources: spec.partitions.iter().map(source).collect(),
            heap: BinaryHeap::with_capacity(spec.partitions.len()),
            spec,
            frozen: None,
            is_open: false,
            leftover: None,
            unreadable: Partitions::default(),
            error: None,
        }
    }

    /// Returns up to `limit` entries that fit into one response. It blocks, and the first call
    /// waits until the index has every acknowledged write. The caller must discard the result if
    /// `unreadable` is not empty.
    pub fn next_batch(&mut self, limit: usize) -> ScanBatch {
        // Fetch twice the even share, so that few partitions need a second fetch.
        self.chunk = (limit * 2 / self.spec.partitions.len().max(1)).min(limit) + 2;

        self.frozen = self
            .spec
            .snapshot
            .and_then(|id| self.kv.0.snapshots.get(id));
        if self.spec.snapshot.is_some() && self.frozen.is_none() {
            self.unreadable = self.spec.partitions;
            self.error = self.kv.0.disk.check_space().err();
        } else {
            self.open();
        }

        if PartitionBy::of(self.spec.bucket) == PartitionBy::Prefix {
            self.chunk = self.chunk.max(PREFIX_CHUNK_MIN);
        }

        let mut entries = Vec::new();
        let mut weight = 0;
        while self.unreadable.is_empty() && entries.len() < limit && weight <= ROWS_BYTES {
            let Some(entry) = self.leftover.take().or_else(|| self.next()) else {
                break;
            };
            weight += entry.weight();
            if weight > ROWS_BYTES && !entries.is_empty() {
                self.leftover = Some(entry);
                break;
            }
            entries.push(entry);
        }

        self.frozen = None;
        ScanBatch {
            entries,
            more: self.leftover.is_some() || !self.heap.is_empty(),
        }
    }

    pub fn partitions(&self) -> Partitions {
        self.spec.partitions
    }

    fn open(&mut self) {
        if self.is_open {
            return;
        }
        self.is_open = true;
        if self.frozen.is_none()
            && let Err(error) = self.kv.wait_for_whole_index()
        {
            self.unreadable = self.spec.partitions;
            self.error = Some(error);
            return;
        }

        for source_index in 0..self.sources.len() {
            self.advance(source_index);
        }
    }

    /// Returns the next entry, or `None` at the end and if an entry cannot be read.
    fn next(&mut self) -> Option<KeyedObject> {
        loop {
            let Head { source_index, .. } = self.heap.pop()?;
            let (brief, is_complete) = self.sources.get_mut(source_index)?.ready.pop_front()?;
            self.advance(source_index);
            if is_complete {
                return Some(brief);
            }

            match self.read(&brief.key) {
                Ok(Some(object)) => return Some(KeyedObject::whole(brief.key, object)),
                // The key is gone because the partition has moved. The caller detects that
                // afterwards.
                Ok(None) => {}
                Err(error) => {
                    self.mark_unreadable(source_index, error);
                    return None;
                }
            }
        }
    }

    fn read(&self, key: &IndexKey) -> Result<Option<Object>, StoreError> {
        let store = &self.kv.0.store;
        let Some(frozen) = &self.frozen else {
            return Ok(store.read(key)?.map(Arc::unwrap_or_clone));
        };

        let mut found = None;
        let from = Bound::Included(key.user_key());
        store.scan_at(
            Some(&frozen.scan),
            key.partition(),
            key.bucket(),
            from,
            &mut |first, object| {
                found = (first == key).then_some(object);
                ControlFlow::Break(())
            },
        )?;
        Ok(found)
    }

    /// Puts the partition's next key into the heap, fetching more where needed.
    fn advance(&mut self, source_index: usize) {
        let Some(source) = self.sources.get_mut(source_index) else {
            return;
        };
        if source.ready.is_empty()
            && source.more
            && let Err(error) =
                source.fetch(&self.kv, &self.spec, self.frozen.as_deref(), self.chunk)
        {
            return self.mark_unreadable(source_index, error);
        }

        if let Some((first, _)) = source.ready.front() {
            self.heap.push(Head {
                key: first.key.clone(),
                source_index,
                way: self.spec.range.way,
            });
        }
    }

    fn mark_unreadable(&mut self, source_index: usize, error: StoreError) {
        if let Some(source) = self.sources.get(source_index) {
            tracing::debug!(partition = %source.partition, why = %error, "a partition cannot be listed here");
            self.unreadable.insert(source.partition);
            self.error.get_or_insert(error.into());
        }
    }
}

impl PartitionCursor {
    fn fetch(
        &mut self,
        kv: &Keys,
        spec: &ScanSpec,
        frozen: Option<&LocalSnapshot>,
        chunk: usize,
    ) -> Result<(), StoreError> {
        let Self {
            partition,
            ready,
            after,
            more,
        } = self;
        *more = false;
        if spec.partitions.len() == 1 {
            ready.reserve(chunk);
        }

        let last = after.clone();
        let prefix = spec.range.prefix.as_slice();
        let share = READ_AHEAD_BYTES / (chunk * spec.partitions.len()).max(1);
        let mut visit = |index_key: &IndexKey, object: Object| {
            let key = index_key.user_key();
            if !key.starts_with(prefix) {
                return ControlFlow::Break(());
            }
            if ready.len() == chunk {
                *more = true;
                return ControlFlow::Break(());
            }

            key.clone_into(after);
            let entry = if spec.depth == Depth::Whole && object.approx_size() <= share {
                (KeyedObject::whole(index_key.clone(), object), true)
            } else {
                let brief = KeyedObject::brief(index_key.clone(), object, spec.kind);
                (brief, spec.depth == Depth::Brief)
            };
            ready.push_back(entry);
            ControlFlow::Continue(())
        };

        let store = &kv.0.store;
        match spec.range.way {
            Way::Back => {
                let end = end_of(prefix).filter(|end| *end < last).unwrap_or(last);
                store.scan_back(*partition, spec.bucket, prefix..&end, &mut visit)
            }
            Way::Forward => {
                let from = if last.as_slice() < prefix {
                    Bound::Included(prefix)
                } else {
                    Bound::Excluded(&*last)
                };
                store.scan_at(
                    frozen.map(|frozen| &frozen.scan),
                    *partition,
                    spec.bucket,
                    from,
                    &mut visit,
                )
            }
        }
    }
}

/// Whether one of these partitions has changed since that layout version. If so, a scan may be
/// incomplete.
pub fn has_moved(view: &View, version: u64, partitions: Partitions) -> bool {
    partitions
        .iter()
        .any(|partition| view.assignment(partition).epoch > version)
}

impl Keys {
    /// Handles another node's request for rows. `version` is the layout version of that node.
    pub async fn rows(&self, view: &View, version: u64, request: RowsRequest) -> Response {
        let RowsRequest {
            partitions, bucket, ..
        } = request;
        if has_moved(view, version, partitions) {
            return Response::Refused(Why::Stale);
        }
        let response = self.scan_rows(view, request, None).await;

        // A partition that has moved, or a bucket that was removed, may have been deleted during
        // the scan.
        let view = self.view();
        if has_moved(&view, version, partitions) {
            return Response::Refused(Why::Stale);
        }
        if view.bucket(bucket).is_some() {
            response
        } else {
            Response::Refused(Why::NotYet)
        }
    }

    pub(crate) async fn scan_rows(
        &self,
        view: &View,
        request: RowsRequest,
        snapshot: Option<u64>,
    ) -> Response {
        let RowsRequest {
            partitions,
            bucket,
            prefix,
            after,
            way,
            limit,
            depth,
        } = request;
        // The requester truncates longer bounds. The limit matters because every partition gets a
        // copy of them.
        if prefix.0.len() > KEY_BYTES_MAX || after.0.len() > KEY_BYTES_MAX + 1 {
            return into_peer_response(Err(PeerError::TooLarge));
        }
        let Some(known) = view.bucket(bucket) else {
            return Response::Refused(Why::NotYet);
        };

        let me = self.me();
        let is_foreign = |partition: &PartitionId| {
            !view
                .assignment(*partition)
                .reads(known.numbers)
                .owners
                .contains(&me)
        };
        let without: Partitions = partitions.iter().filter(is_foreign).collect();
        if !without.is_empty() {
            return Response::Rows {
                rows: Vec::new(),
                more: false,
                without,
            };
        }

        let Ok(permit) = self.0.permits.wait_for_rows_permit().await else {
            return Response::Refused(Why::NotYet);
        };

        let range = Range {
            prefix: prefix.0.into(),
            after: after.0.into(),
            way,
        };
        let spec = ScanSpec {
            bucket,
            kind: known.kind,
            partitions,
            range,
            depth,
            snapshot,
        };
        let limit = usize::try_from(limit)
            .unwrap_or(usize::MAX)
            .clamp(1, ROWS_MAX);
        let mut local_scan = LocalScan::new(self, spec);

        let scan = worker::block("scanning rows", move || {
            // The closure holds the permit, because the scan continues if the requester gives up.
            let _permit = permit;
            let ScanBatch { entries, more } = local_scan.next_batch(limit);
            if local_scan.unreadable.is_empty() {
                let rows = entries
                    .iter()
                    .map(|entry| WireRow::of(entry, depth))
                    .collect();
                return Ok(Response::Rows {
                    rows,
                    more,
                    without: Partitions::default(),
                });
            }

            Ok(Response::Rows {
                rows: Vec::new(),
                more: false,
                without: local_scan.unreadable,
            })
        });
        into_peer_response(scan.await)
    }
}

#[cfg(test)]
mod tests {
    use super::end_of;

    #[test]
    fn what_follows_a_prefix_is_the_next_one_of_its_length_or_shorter() {
        assert_eq!(end_of(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(end_of(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!((end_of(b""), end_of(b"\xff\xff")), (None, None));
    }
}
