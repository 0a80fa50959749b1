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
use ringfort_proto::kv::rows::{Depth, Entry, Partitions, Row, RowsRequest, Way, end_of};
use ringfort_proto::message::{Response, Why};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::peer_error::{PeerError, into_peer_response};
use ringfort_runtime::worker;
use ringfort_store::partition::StoreError;

/// Bytes of rows in one answer to another node: a quarter of a frame, so that it blocks a lane only
/// briefly. A larger row is sent alone.
const ROWS_BYTES: usize = 512 * 1024;
/// Budget for values that are read ahead. A value larger than its share is read again when its turn
/// comes.
const AHEAD_BYTES: usize = 4 * 1024 * 1024;
/// The least that a further fetch takes from a partition that holds whole prefixes.
const PREFIX_CHUNK_MIN: usize = 32;

/// What to scan.
#[derive(Debug, Clone)]
pub struct Part {
    pub bucket: BucketId,
    pub kind: Kind,
    pub partitions: Partitions,
    pub range: Range,
    pub depth: Depth,
    /// The id of a snapshot to scan in place of the present data. Only forwards.
    pub snapshot: Option<u64>,
}

pub struct Gathered {
    pub entries: Vec<Entry>,
    pub more: bool,
}

/// Scans this node's part of a list.
pub struct Here {
    kv: Keys,
    part: Part,
    /// Held only during [`Self::gather`], so that a stalled reader cannot keep a released snapshot
    /// on disk.
    frozen: Option<Arc<LocalSnapshot>>,
    /// Keys fetched from a partition at a time.
    chunk: usize,
    sources: Vec<Source>,
    heap: BinaryHeap<Head>,
    opened: bool,
    /// An entry that did not fit into the last answer.
    held: Option<Entry>,
    /// Partitions that cannot be read, and why the first of them cannot.
    pub lost: Partitions,
    pub why: Option<NodeError>,
}

/// The next key of a partition. The greatest `Head` is the next key of the whole scan.
#[derive(PartialEq, Eq)]
struct Head {
    key: IndexKey,
    at: usize,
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

struct Source {
    partition: PartitionId,
    /// The flag is true if the entry already has the requested depth.
    ready: VecDeque<(Entry, bool)>,
    after: Vec<u8>,
    more: bool,
}

impl Here {
    pub fn new(kv: &Keys, part: Part) -> Self {
        let after = &part.range.after;
        let source = |partition| Source {
            partition,
            ready: VecDeque::new(),
            after: after.clone(),
            more: true,
        };
        Self {
            kv: kv.clone(),
            chunk: 0,
            sources: part.partitions.iter().map(source).collect(),
            heap: BinaryHeap::with_capacity(part.partitions.len()),
            part,
            frozen: None,
            opened: false,
            held: None,
            lost: Partitions::default(),
            why: None,
        }
    }

    /// Returns up to `limit` entries that fit into one answer. Blocks, and the first call waits
    /// until the index has every acknowledged write. The caller must discard the result if `lost`
    /// is not empty.
    pub fn gather(&mut self, limit: usize) -> Gathered {
        // Twice the even share, so that few partitions need a second fetch.
        self.chunk = (limit * 2 / self.part.partitions.len().max(1)).min(limit) + 2;
        self.frozen = self
            .part
            .snapshot
            .and_then(|id| self.kv.0.snapshots.get(id));
        if self.part.snapshot.is_some() && self.frozen.is_none() {
            (self.lost, self.why) = (self.part.partitions, self.kv.0.disk.check_space().err());
        } else {
            self.open();
        }

        if PartitionBy::of(self.part.bucket) == PartitionBy::Prefix {
            self.chunk = self.chunk.max(PREFIX_CHUNK_MIN);
        }

        let mut entries = Vec::new();
        let mut weight = 0;
        while self.lost.is_empty() && entries.len() < limit && weight <= ROWS_BYTES {
            let Some(entry) = self.held.take().or_else(|| self.next()) else {
                break;
            };
            weight += entry.weight();
            if weight > ROWS_BYTES && !entries.is_empty() {
                self.held = Some(entry);
                break;
            }
            entries.push(entry);
        }
        self.frozen = None;
        Gathered {
            entries,
            more: self.held.is_some() || !self.heap.is_empty(),
        }
    }

    pub fn partitions(&self) -> Partitions {
        self.part.partitions
    }

    fn open(&mut self) {
        if self.opened {
            return;
        }
        self.opened = true;
        if self.frozen.is_none()
            && let Err(why) = self.kv.wait_for_whole_index()
        {
            (self.lost, self.why) = (self.part.partitions, Some(why));
            return;
        }
        for at in 0..self.sources.len() {
            self.advance(at);
        }
    }

    /// `None` at the end, and also if an entry cannot be read.
    fn next(&mut self) -> Option<Entry> {
        loop {
            let Head { at, .. } = self.heap.pop()?;
            let (brief, is_complete) = self.sources.get_mut(at)?.ready.pop_front()?;
            self.advance(at);
            if is_complete {
                return Some(brief);
            }
            match self.read(&brief.key) {
                Ok(Some(object)) => return Some(Entry::whole(brief.key, object)),
                // The key is gone because the partition has moved. The caller detects that
                // afterwards.
                Ok(None) => {}
                Err(why) => {
                    self.lose(at, why);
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
    fn advance(&mut self, at: usize) {
        let Some(source) = self.sources.get_mut(at) else {
            return;
        };
        if source.ready.is_empty()
            && source.more
            && let Err(why) = source.fetch(&self.kv, &self.part, self.frozen.as_deref(), self.chunk)
        {
            return self.lose(at, why);
        }
        if let Some((first, _)) = source.ready.front() {
            self.heap.push(Head {
                key: first.key.clone(),
                at,
                way: self.part.range.way,
            });
        }
    }

    fn lose(&mut self, at: usize, why: StoreError) {
        if let Some(source) = self.sources.get(at) {
            tracing::debug!(partition = %source.partition, %why, "a partition cannot be listed here");
            self.lost.insert(source.partition);
            self.why.get_or_insert(why.into());
        }
    }
}

impl Source {
    fn fetch(
        &mut self,
        kv: &Keys,
        part: &Part,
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
        if part.partitions.len() == 1 {
            ready.reserve(chunk);
        }

        let last = after.clone();
        let prefix = part.range.prefix.as_slice();
        let share = AHEAD_BYTES / (chunk * part.partitions.len()).max(1);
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
            ready.push_back(
                if part.depth == Depth::Whole && object.approx_size() <= share {
                    (Entry::whole(index_key.clone(), object), true)
                } else {
                    (
                        Entry::brief(index_key.clone(), object, part.kind),
                        part.depth == Depth::Brief,
                    )
                },
            );
            ControlFlow::Continue(())
        };
        let store = &kv.0.store;
        match part.range.way {
            Way::Back => {
                let end = end_of(prefix).filter(|end| *end < last).unwrap_or(last);
                store.scan_back(*partition, part.bucket, prefix..&end, &mut visit)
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
                    part.bucket,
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
    /// Answers another node's request for rows.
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
        // The requester truncates longer ones. The limit matters because every partition gets a
        // copy of them.
        if prefix.0.len() > KEY_BYTES_MAX || after.0.len() > KEY_BYTES_MAX + 1 {
            return into_peer_response(Err(PeerError::TooLarge));
        }
        let Some(known) = view.bucket(bucket) else {
            return Response::Refused(Why::NotYet);
        };
        let me = self.me();
        let foreign = |partition: &PartitionId| {
            !view
                .assignment(*partition)
                .reads(known.numbers)
                .owners
                .contains(&me)
        };
        let without: Partitions = partitions.iter().filter(foreign).collect();
        if !without.is_empty() {
            return Response::Rows {
                rows: Vec::new(),
                more: false,
                without,
            };
        }
        let Ok(turn) = self.0.permits.rows_turn().await else {
            return Response::Refused(Why::NotYet);
        };
        let range = Range {
            prefix: prefix.0.into(),
            after: after.0.into(),
            way,
        };
        let part = Part {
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
        let mut here = Here::new(self, part);
        let scan = worker::block("scanning rows", move || {
            // The closure holds the permit, because the scan continues if the requester gives up.
            let _turn = turn;
            let Gathered { entries, more } = here.gather(limit);
            if here.lost.is_empty() {
                let rows = entries.iter().map(|entry| Row::of(entry, depth)).collect();
                return Ok(Response::Rows {
                    rows,
                    more,
                    without: Partitions::default(),
                });
            }
            Ok(Response::Rows {
                rows: Vec::new(),
                more: false,
                without: here.lost,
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
