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

/// About 17,000 keys of 24 bytes. A key that is written often has one hint in each segment.
const SEGMENT_BYTES: u64 = 512 * 1024;
/// What the last segment may hold while it cannot be saved.
const OPEN_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;
/// For all nodes together: 34 million such keys, or three days at 111 writes a second.
const DISK_BYTES_MAX: u64 = 1 << 30;
/// Up to so many refused hints go to the end of the queue. More mean that the node refuses
/// everything.
const REQUEUED_MAX: usize = 1000;

/// The segment that takes new hints.
#[derive(Debug, Default)]
struct Open {
    number: u64,
    keys: BTreeSet<IndexKey>,
    unsaved: Vec<IndexKey>,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// What is left of the segment under delivery.
    head: VecDeque<IndexKey>,
    head_number: Option<u64>,
    /// The numbers and bytes of the segments that are only on disk.
    closed: BTreeMap<u64, u64>,
    open: Open,
}

impl Open {
    fn push(&mut self, key: &IndexKey) {
        if self.keys.insert(key.clone()) {
            self.unsaved.push(key.clone());
            self.bytes += bytes_of(key);
        }
    }

    fn take(&mut self) -> Self {
        mem::replace(
            self,
            Self {
                number: self.number + 1,
                ..Self::default()
            },
        )
    }
}

#[derive(Debug)]
pub struct Hints {
    queues: Mutex<BTreeMap<NodeId, Queue>>,
    /// Taken first, and only on threads that may block.
    files: Mutex<HintFiles>,
    dropped: AtomicU64,
}

fn or_lost<T>(result: io::Result<T>) -> Option<T> {
    result
        .inspect_err(
            |error| tracing::warn!(%error, "a file of hints failed; anti-entropy covers its keys"),
        )
        .ok()
}

impl Hints {
    /// Starts with the segments of earlier runs.
    pub fn open(files: HintFiles) -> Self {
        let mut queues = BTreeMap::<NodeId, Queue>::new();
        for (node, number, bytes) in or_lost(files.list()).into_iter().flatten() {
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
        let of_queue = |it: &Queue| {
            it.head
                .iter()
                .map(bytes_of)
                .chain(it.closed.values().copied())
                .sum::<u64>()
                + it.open.bytes
        };
        self.queues.lock().values().map(of_queue).sum()
    }

    /// Hints that found no room since the start.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Whether a node may have missed this key.
    pub fn is_pending(&self, node: NodeId, key: &IndexKey) -> bool {
        let queues = self.queues.lock();
        queues.get(&node).is_some_and(|it| {
            !it.closed.is_empty() || it.open.keys.contains(key) || it.head.contains(key)
        })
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

        let mut appends = Vec::new();
        for (node, queue) in self
            .queues
            .lock()
            .iter_mut()
            .filter(|(_, queue)| !queue.open.unsaved.is_empty())
        {
            appends.push((*node, queue.open.number, mem::take(&mut queue.open.unsaved)));
            if queue.open.bytes >= SEGMENT_BYTES {
                let full = queue.open.take();
                queue.closed.insert(full.number, full.bytes);
            }
        }

        for (node, number, keys) in appends {
            or_lost(files.append(node, number, &keys));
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

        queue.head.drain(..).for_each(|key| queue.open.push(&key));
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
            or_lost(files.remove(node, number));
        }

        // In key order, neighbours share the blocks of the index.
        let read = closed.and_then(|number| or_lost(files.read(node, number)));
        let sorted: BTreeSet<IndexKey> = read.into_iter().flatten().collect();
        let mut queues = self.queues.lock();
        let head = &mut queues.get_mut(&node)?.head;
        head.extend(sorted);
        Some(head.len())
    }

    /// The next loaded hints of a node. They stay until [`Self::delivered`].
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

    /// Takes the outcome for each of the first hints. Those that failed go behind the others.
    pub fn delivered(&self, node: NodeId, outcomes: &[bool]) {
        let mut queues = self.queues.lock();
        let Some(Queue { head, .. }) = queues.get_mut(&node) else {
            return;
        };
        for is_delivered in outcomes {
            let failed = head.pop_front().filter(|_| !is_delivered);
            head.extend(failed);
        }
    }

    /// Moves the hints under delivery to the end of their queues, and saves all. Blocks.
    pub fn close(&self) {
        for Queue { head, open, .. } in self.queues.lock().values_mut() {
            head.drain(..).for_each(|key| open.push(&key));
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
            or_lost(files.remove(node, number));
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
        assert!(hints.is_pending(ABSENT, &key(0)) && !hints.is_pending(NodeId(3), &key(0)));
        while let Some(count) = hints.load(ABSENT) {
            let accepts =
                |it: &IndexKey| (*it != key(0) || missing.len() == 1) && missing.remove(it);
            hints.delivered(
                ABSENT,
                &hints
                    .next(ABSENT, count)
                    .iter()
                    .map(accepts)
                    .collect::<Vec<_>>(),
            );
        }

        assert!(missing.is_empty() && hints.nodes().is_empty() && open().nodes().is_empty());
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
