//! Hinted handoff. A *hint* records that another owner (replica) of a key has missed a write, so
//! that the key can be sent when that owner returns.
//!
//! The hints for each node form a queue of segments on disk (`store::hints`). Only the first and
//! the last segment are in memory.
//!
//! If a hint is lost or dropped, anti-entropy repair still delivers its key. A hint never counts
//! towards a quorum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, mem};

use parking_lot::Mutex;

use ringfort_base::id::NodeId;
use ringfort_proto::kv::key::IndexKey;
use ringfort_store::hints::{HintFiles, hint_bytes};

/// The size at which a segment is closed. It then holds about 17,000 keys of 24 bytes. A key
/// appears at most once per segment, however often it is written.
const SEGMENT_BYTES: u64 = 512 * 1024;
/// The size limit of the open segment. That segment grows beyond `SEGMENT_BYTES` while hints cannot
/// be saved. At this limit, new hints are dropped.
const OPEN_SEGMENT_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;
/// No more hints are saved once the hints for all nodes together reach this size. That is 34
/// million keys of 24 bytes, or three days at 111 writes a second.
const DISK_BYTES_MAX: u64 = 1 << 30;
/// The maximum number of a segment's undelivered hints that are moved to the end of the queue. If
/// more are left, the receiving node probably refuses everything, so the segment is retried
/// instead.
const REQUEUED_HINTS_MAX: usize = 1000;

/// The last segment of a queue, to which new hints are appended.
#[derive(Debug, Default)]
struct OpenSegment {
    number: u64,
    keys: BTreeSet<IndexKey>,
    unsaved_keys: Vec<IndexKey>,
    bytes: u64,
}

/// The hints for one node, in the order of delivery.
#[derive(Debug, Default)]
struct HintQueue {
    /// The undelivered hints of the first segment, which is being delivered.
    head: VecDeque<IndexKey>,
    /// The sequence number of the segment that is being delivered.
    head_segment_number: Option<u64>,
    /// The size in bytes of each segment that is only on disk, by segment number.
    closed_segments: BTreeMap<u64, u64>,
    open: OpenSegment,
}

impl OpenSegment {
    fn push(&mut self, key: &IndexKey) {
        if self.keys.insert(key.clone()) {
            self.unsaved_keys.push(key.clone());
            self.bytes += hint_bytes(key);
        }
    }

    /// Returns this segment, and replaces it with an empty segment that has the next number.
    fn take(&mut self) -> Self {
        let next = Self {
            number: self.number + 1,
            ..Self::default()
        };
        mem::replace(self, next)
    }
}

#[derive(Debug)]
pub struct Hints {
    queues: Mutex<BTreeMap<NodeId, HintQueue>>,
    /// Lock `files` before `queues`, and only on threads that may block.
    files: Mutex<HintFiles>,
    dropped_count: AtomicU64,
}

/// Logs and discards a file error. Losing hints is safe, because anti-entropy repair still delivers
/// their keys.
fn ok_or_log<T>(result: io::Result<T>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(error) => {
            tracing::warn!(%error, "a file of hints failed; anti-entropy covers its keys");
            None
        }
    }
}

impl Hints {
    /// Builds the queues from the segment files that earlier runs of this node have left.
    pub fn open(files: HintFiles) -> Self {
        let mut queues = BTreeMap::<NodeId, HintQueue>::new();
        for (node, number, bytes) in ok_or_log(files.list()).into_iter().flatten() {
            let queue = queues.entry(node).or_default();
            queue.closed_segments.insert(number, bytes);
            queue.open.number = queue.open.number.max(number + 1);
        }

        Self {
            queues: Mutex::new(queues),
            files: Mutex::new(files),
            dropped_count: AtomicU64::new(0),
        }
    }

    /// Records that a node missed a write to a key.
    pub fn record(&self, node: NodeId, key: &IndexKey) {
        let mut queues = self.queues.lock();
        let open = &mut queues.entry(node).or_default().open;
        if open.bytes < OPEN_SEGMENT_BYTES_MAX {
            open.push(key);
        } else {
            self.dropped_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The nodes for which hints are queued.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.queues.lock().keys().copied().collect()
    }

    /// The number of hints in memory.
    pub fn count_in_memory(&self) -> usize {
        self.queues
            .lock()
            .values()
            .map(|queue| queue.head.len() + queue.open.keys.len())
            .sum()
    }

    /// The bytes of all undelivered hints.
    pub fn undelivered_bytes(&self) -> u64 {
        let queue_bytes = |queue: &HintQueue| {
            let head_bytes: u64 = queue.head.iter().map(hint_bytes).sum();
            let closed_bytes: u64 = queue.closed_segments.values().sum();
            head_bytes + closed_bytes + queue.open.bytes
        };
        self.queues.lock().values().map(queue_bytes).sum()
    }

    /// How many hints have been dropped because the open segment was full, since this node started.
    pub fn dropped_count(&self) -> u64 {
        self.dropped_count.load(Ordering::Relaxed)
    }

    /// Whether a hint for this key may still be queued for the node.
    pub fn is_pending(&self, node: NodeId, key: &IndexKey) -> bool {
        let queues = self.queues.lock();
        let Some(queue) = queues.get(&node) else {
            return false;
        };

        // A closed segment is only on disk, so it may hold any key.
        !queue.closed_segments.is_empty()
            || queue.open.keys.contains(key)
            || queue.head.contains(key)
    }

    pub fn has_unsaved(&self) -> bool {
        self.queues
            .lock()
            .values()
            .any(|queue| !queue.open.unsaved_keys.is_empty())
    }

    /// Appends new hints to their files, unless `DISK_BYTES_MAX` is reached. Does blocking I/O.
    pub fn save(&self) {
        let files = self.files.lock();
        if self.undelivered_bytes() >= DISK_BYTES_MAX {
            return;
        }

        // The keys are collected first, so that `queues` is not locked during the disk writes.
        let mut appends = Vec::new();
        for (node, queue) in self.queues.lock().iter_mut() {
            if queue.open.unsaved_keys.is_empty() {
                continue;
            }

            appends.push((
                *node,
                queue.open.number,
                mem::take(&mut queue.open.unsaved_keys),
            ));
            if queue.open.bytes >= SEGMENT_BYTES {
                let full_segment = queue.open.take();
                queue
                    .closed_segments
                    .insert(full_segment.number, full_segment.bytes);
            }
        }

        for (node, number, keys) in appends {
            ok_or_log(files.append(node, number, &keys));
        }
    }

    /// Moves the undelivered hints of a node's first segment to the end of the queue, and loads the
    /// next segment. Does neither if more than `REQUEUED_HINTS_MAX` are undelivered.
    ///
    /// Returns the number of loaded hints, or `None` if the queue is empty. Does blocking I/O.
    pub fn load_next_segment(&self, node: NodeId) -> Option<usize> {
        let files = self.files.lock();
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&node)?;
        if queue.head.len() > REQUEUED_HINTS_MAX {
            return Some(queue.head.len());
        }

        for key in queue.head.drain(..) {
            queue.open.push(&key);
        }

        let finished_segment_number = queue.head_segment_number.take();
        let next_segment_number = queue.closed_segments.pop_first().map(|(number, _)| number);
        if next_segment_number.is_some() {
            queue.head_segment_number = next_segment_number;
        } else if queue.open.keys.is_empty() {
            queues.remove(&node);
        } else {
            let open = queue.open.take();
            queue.head_segment_number = Some(open.number);
            queue.head.extend(open.keys);
        }
        drop(queues);

        if let Some(number) = finished_segment_number {
            ok_or_log(files.remove(node, number));
        }

        // The hints are sorted, because delivery reads each key's value, and adjacent keys share
        // blocks of the storage index.
        let keys_on_disk =
            next_segment_number.and_then(|number| ok_or_log(files.read(node, number)));
        let sorted_keys: BTreeSet<IndexKey> = keys_on_disk.into_iter().flatten().collect();
        let mut queues = self.queues.lock();
        let head = &mut queues.get_mut(&node)?.head;
        head.extend(sorted_keys);
        Some(head.len())
    }

    /// Returns up to `limit` hints from the front of a node's queue. They stay queued until
    /// [`Self::record_deliveries`] removes them.
    pub fn peek(&self, node: NodeId, limit: usize) -> Vec<IndexKey> {
        self.queues
            .lock()
            .get(&node)
            .iter()
            .flat_map(|queue| &queue.head)
            .take(limit)
            .cloned()
            .collect()
    }

    /// Records whether each hint at the front of the queue was delivered. Delivered hints are
    /// removed, and failed hints move behind the other loaded hints.
    pub fn record_deliveries(&self, node: NodeId, delivered_flags: &[bool]) {
        let mut queues = self.queues.lock();
        let Some(HintQueue { head, .. }) = queues.get_mut(&node) else {
            return;
        };

        for is_delivered in delivered_flags {
            if let Some(key) = head.pop_front()
                && !is_delivered
            {
                head.push_back(key);
            }
        }
    }

    /// Prepares for shutdown: moves the hints that are being delivered to the end of their queues,
    /// and saves all queues. Does blocking I/O.
    pub fn close(&self) {
        for HintQueue { head, open, .. } in self.queues.lock().values_mut() {
            for key in head.drain(..) {
                open.push(&key);
            }
        }
        self.save();
    }

    /// Drops the hints for a node that has left the cluster permanently. Does blocking I/O.
    pub fn remove_node(&self, node: NodeId) {
        let files = self.files.lock();
        let Some(queue) = self.queues.lock().remove(&node) else {
            return;
        };

        for number in queue
            .closed_segments
            .into_keys()
            .chain(queue.head_segment_number)
            .chain([queue.open.number])
        {
            ok_or_log(files.remove(node, number));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_base::id::BucketId;
    use ringfort_proto::kv::key::Key;

    const ABSENT_NODE: NodeId = NodeId(2);

    fn key(number: usize) -> IndexKey {
        IndexKey::new(
            BucketId(1),
            &Key::new(format!("{number:0500}").into_bytes()).unwrap(),
        )
    }

    #[test]
    fn hints_survive_a_kill_and_a_refused_hint_does_not_block_the_queue() {
        let dir = tempfile::tempdir().unwrap();
        let open_hints = || Hints::open(HintFiles::new(dir.path().to_owned()));
        let hints = open_hints();
        for number in 0..5000 {
            hints.record(ABSENT_NODE, &key(number));
            hints.save();
            assert!(hints.count_in_memory() < 1100);
        }

        let hints = open_hints();
        let mut undelivered: BTreeSet<_> = (0..5000).map(key).collect();
        assert!(hints.is_pending(ABSENT_NODE, &key(0)));
        assert!(!hints.is_pending(NodeId(3), &key(0)));
        while let Some(hint_count) = hints.load_next_segment(ABSENT_NODE) {
            let try_deliver = |hint: &IndexKey| {
                (*hint != key(0) || undelivered.len() == 1) && undelivered.remove(hint)
            };
            hints.record_deliveries(
                ABSENT_NODE,
                &hints
                    .peek(ABSENT_NODE, hint_count)
                    .iter()
                    .map(try_deliver)
                    .collect::<Vec<_>>(),
            );
        }

        assert!(undelivered.is_empty());
        assert!(hints.nodes().is_empty());
        assert!(open_hints().nodes().is_empty());
    }

    #[test]
    fn hints_that_cannot_be_saved_take_bounded_memory() {
        let dir = tempfile::tempdir().unwrap();
        let hints = Hints::open(HintFiles::new(dir.path().to_owned()));
        (0..5000).for_each(|number| hints.record(ABSENT_NODE, &key(number)));
        assert!(hints.undelivered_bytes() < OPEN_SEGMENT_BYTES_MAX + 1024);
        assert_eq!(hints.count_in_memory() as u64 + hints.dropped_count(), 5000);

        hints.save();
        hints.remove_node(ABSENT_NODE);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
