//! Hints record which keys other owners have missed, for delivery when they return. Each node's
//! hints form a queue of segments on disk (`store::hints`). Only the first and the last segment are
//! in memory. Anti-entropy covers a hint that is lost or dropped, and a hint never counts towards a
//! quorum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, mem};

use parking_lot::Mutex;

use ringfort_base::id::NodeId;
use ringfort_proto::kv::key::IndexKey;
use ringfort_store::hints::{HintFiles, bytes_of};

/// A segment holds about 17,000 keys of 24 bytes. A key that is written often has one hint in each.
const SEGMENT_BYTES: u64 = 512 * 1024;
/// The limit of the open segment while it cannot be saved. Further hints are dropped.
const OPEN_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;
/// The limit for all nodes together. It holds 34 million keys of 24 bytes, or three days at 111
/// writes a second.
const DISK_BYTES_MAX: u64 = 1 << 30;
/// The most refused hints that move to the end of the queue. More than this mean that the node
/// refuses everything.
const REQUEUED_MAX: usize = 1000;

/// The segment that takes new hints.
#[derive(Debug, Default)]
struct OpenSegment {
    number: u64,
    keys: BTreeSet<IndexKey>,
    unsaved: Vec<IndexKey>,
    bytes: u64,
}

/// The hints for one node, in the order of delivery.
#[derive(Debug, Default)]
struct HintQueue {
    /// The remaining hints of the segment under delivery.
    head: VecDeque<IndexKey>,
    head_number: Option<u64>,
    /// The numbers and bytes of the segments that are only on disk.
    closed: BTreeMap<u64, u64>,
    open: OpenSegment,
}

impl OpenSegment {
    fn push(&mut self, key: &IndexKey) {
        if self.keys.insert(key.clone()) {
            self.unsaved.push(key.clone());
            self.bytes += bytes_of(key);
        }
    }

    /// Returns this segment, and replaces it with an empty one that has the next number.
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
    /// This lock is taken before `queues`, and only on threads that may block.
    files: Mutex<HintFiles>,
    dropped: AtomicU64,
}

/// Logs and discards a file error, because anti-entropy repairs the keys of lost hints.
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
    /// Starts with the segments of earlier runs.
    pub fn open(files: HintFiles) -> Self {
        let mut queues = BTreeMap::<NodeId, HintQueue>::new();
        for (node, number, bytes) in ok_or_log(files.list()).into_iter().flatten() {
            let queue = queues.entry(node).or_default();
            queue.closed.insert(number, bytes);
            queue.open.number = queue.open.number.max(number + 1);
        }

        Self {
            queues: Mutex::new(queues),
            files: Mutex::new(files),
            dropped: AtomicU64::new(0),
        }
    }

    /// Records that a node missed a key.
    pub fn miss(&self, node: NodeId, key: &IndexKey) {
        let mut queues = self.queues.lock();
        let open = &mut queues.entry(node).or_default().open;
        if open.bytes < OPEN_BYTES_MAX {
            open.push(key);
        } else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Nodes that missed something.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.queues.lock().keys().copied().collect()
    }

    /// The hints in memory.
    pub fn loaded(&self) -> usize {
        self.queues
            .lock()
            .values()
            .map(|queue| queue.head.len() + queue.open.keys.len())
            .sum()
    }

    /// The bytes of all undelivered hints.
    pub fn bytes(&self) -> u64 {
        let queue_bytes = |queue: &HintQueue| {
            let head: u64 = queue.head.iter().map(bytes_of).sum();
            let closed: u64 = queue.closed.values().sum();
            head + closed + queue.open.bytes
        };
        self.queues.lock().values().map(queue_bytes).sum()
    }

    /// The number of hints that were dropped since the start, because the open segment was full.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Whether a node may have missed this key.
    pub fn is_pending(&self, node: NodeId, key: &IndexKey) -> bool {
        let queues = self.queues.lock();
        let Some(queue) = queues.get(&node) else {
            return false;
        };

        // A closed segment is only on disk, so it may hold any key.
        !queue.closed.is_empty() || queue.open.keys.contains(key) || queue.head.contains(key)
    }

    pub fn has_unsaved(&self) -> bool {
        self.queues
            .lock()
            .values()
            .any(|queue| !queue.open.unsaved.is_empty())
    }

    /// Appends new hints to their files. Blocks.
    pub fn save(&self) {
        let files = self.files.lock();
        if self.bytes() >= DISK_BYTES_MAX {
            return;
        }

        // The keys are collected first, so that `queues` is not locked during the disk writes.
        let mut appends = Vec::new();
        for (node, queue) in self.queues.lock().iter_mut() {
            if queue.open.unsaved.is_empty() {
                continue;
            }

            appends.push((*node, queue.open.number, mem::take(&mut queue.open.unsaved)));
            if queue.open.bytes >= SEGMENT_BYTES {
                let full = queue.open.take();
                queue.closed.insert(full.number, full.bytes);
            }
        }

        for (node, number, keys) in appends {
            ok_or_log(files.append(node, number, &keys));
        }
    }

    /// Moves on to a node's next segment, unless much of the current one is left. Returns the
    /// number of hints to deliver, or `None` if the queue is empty. Blocks.
    pub fn load(&self, node: NodeId) -> Option<usize> {
        let files = self.files.lock();
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&node)?;
        if queue.head.len() > REQUEUED_MAX {
            return Some(queue.head.len());
        }

        for key in queue.head.drain(..) {
            queue.open.push(&key);
        }

        let finished = queue.head_number.take();
        let closed = queue.closed.pop_first().map(|(number, _)| number);
        if closed.is_some() {
            queue.head_number = closed;
        } else if queue.open.keys.is_empty() {
            queues.remove(&node);
        } else {
            let open = queue.open.take();
            queue.head_number = Some(open.number);
            queue.head.extend(open.keys);
        }
        drop(queues);

        if let Some(number) = finished {
            ok_or_log(files.remove(node, number));
        }

        // The hints are sorted, because adjacent keys share blocks of the index.
        let read = closed.and_then(|number| ok_or_log(files.read(node, number)));
        let sorted: BTreeSet<IndexKey> = read.into_iter().flatten().collect();
        let mut queues = self.queues.lock();
        let head = &mut queues.get_mut(&node)?.head;
        head.extend(sorted);
        Some(head.len())
    }

    /// The next loaded hints of a node. They stay queued until [`Self::delivered`] removes them.
    pub fn next(&self, node: NodeId, at_most: usize) -> Vec<IndexKey> {
        self.queues
            .lock()
            .get(&node)
            .iter()
            .flat_map(|queue| &queue.head)
            .take(at_most)
            .cloned()
            .collect()
    }

    /// Records whether each of the first hints was delivered. Failed ones move behind the others.
    pub fn delivered(&self, node: NodeId, outcomes: &[bool]) {
        let mut queues = self.queues.lock();
        let Some(HintQueue { head, .. }) = queues.get_mut(&node) else {
            return;
        };

        for is_delivered in outcomes {
            if let Some(key) = head.pop_front()
                && !is_delivered
            {
                head.push_back(key);
            }
        }
    }

    /// Moves the hints under delivery to the end of their queues, and saves all. Blocks.
    pub fn close(&self) {
        for HintQueue { head, open, .. } in self.queues.lock().values_mut() {
            for key in head.drain(..) {
                open.push(&key);
            }
        }
        self.save();
    }

    /// Drops the hints for a node that has left for good. Blocks.
    pub fn forget(&self, node: NodeId) {
        let files = self.files.lock();
        let Some(queue) = self.queues.lock().remove(&node) else {
            return;
        };

        for number in queue
            .closed
            .into_keys()
            .chain(queue.head_number)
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

    const ABSENT: NodeId = NodeId(2);

    fn key(number: usize) -> IndexKey {
        IndexKey::new(
            BucketId(1),
            &Key::new(format!("{number:0500}").into_bytes()).unwrap(),
        )
    }

    #[test]
    fn hints_outlast_a_kill_and_a_refused_one_blocks_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Hints::open(HintFiles::new(dir.path().to_owned()));
        let hints = open();
        for number in 0..5000 {
            hints.miss(ABSENT, &key(number));
            hints.save();
            assert!(hints.loaded() < 1100);
        }

        let hints = open();
        let mut missing: BTreeSet<_> = (0..5000).map(key).collect();
        assert!(hints.is_pending(ABSENT, &key(0)));
        assert!(!hints.is_pending(NodeId(3), &key(0)));
        while let Some(count) = hints.load(ABSENT) {
            let accepts =
                |hint: &IndexKey| (*hint != key(0) || missing.len() == 1) && missing.remove(hint);
            hints.delivered(
                ABSENT,
                &hints
                    .next(ABSENT, count)
                    .iter()
                    .map(accepts)
                    .collect::<Vec<_>>(),
            );
        }

        assert!(missing.is_empty());
        assert!(hints.nodes().is_empty());
        assert!(open().nodes().is_empty());
    }

    #[test]
    fn hints_that_cannot_be_saved_take_bounded_memory() {
        let dir = tempfile::tempdir().unwrap();
        let hints = Hints::open(HintFiles::new(dir.path().to_owned()));
        (0..5000).for_each(|number| hints.miss(ABSENT, &key(number)));
        assert!(hints.bytes() < OPEN_BYTES_MAX + 1024);
        assert_eq!(hints.loaded() as u64 + hints.dropped(), 5000);

        hints.save();
        hints.forget(ABSENT);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
