//! Hints record which owners missed writes of this node, for delivery when they return. Memory holds the exact keys
//! while they are few. The disk holds only their partitions (`store::marks`). So a restart or an overflow causes a
//! comparison of those partitions and loses nothing. A hint never counts towards a quorum.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use parking_lot::{Mutex, MutexGuard};

use ringfort_base::id::{NodeId, PartitionId};
use ringfort_proto::kv::key::IndexKey;
use ringfort_store::marks::MarksFile;

/// Individual keys remembered for one node, about 8 MiB. Beyond that, whole partitions are compared.
const HINTS_MAX: usize = 100_000;

#[derive(Debug, Default)]
struct Missed {
    /// The missed keys of the partitions that are not in `whole`.
    keys: BTreeMap<PartitionId, HashSet<IndexKey>>,
    /// Partitions whose missed keys are unknown.
    whole: BTreeSet<PartitionId>,
    /// Partitions that are marked on disk, or are about to be.
    marked: BTreeSet<PartitionId>,
    /// The total number of `keys`.
    count: usize,
}

/// What to deliver to a node next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Due {
    Keys(PartitionId, Vec<IndexKey>),
    Whole(PartitionId),
}

#[derive(Debug, Default)]
pub struct Hints(Mutex<BTreeMap<NodeId, Missed>>);

impl Hints {
    /// Starts with the partitions that an earlier run marked on disk.
    #[must_use]
    pub fn new(marks: &MarksFile) -> Self {
        let missed = marks.read(|marks| marks.missed.clone());
        let whole = |partitions: BTreeSet<PartitionId>| Missed {
            marked: partitions.clone(),
            whole: partitions,
            ..Missed::default()
        };
        Self(Mutex::new(missed.into_iter().map(|(node, partitions)| (node, whole(partitions))).collect()))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Missed>> {
        self.0.lock()
    }

    /// Records that a node missed a key. Returns whether the partition has to be marked on disk.
    pub fn miss(&self, node: NodeId, key: &IndexKey) -> bool {
        let mut hints = self.lock();
        let missed = hints.entry(node).or_default();
        let partition = key.partition();
        if !missed.whole.contains(&partition) {
            if missed.count >= HINTS_MAX {
                let gone = missed.keys.remove(&partition).map_or(0, |keys| keys.len());
                missed.count -= gone;
                missed.whole.insert(partition);
            } else if missed.keys.entry(partition).or_default().insert(key.clone()) {
                missed.count += 1;
            }
        }
        missed.marked.insert(partition)
    }

    /// The marks to write to disk.
    #[must_use]
    pub fn marked(&self) -> BTreeMap<NodeId, BTreeSet<PartitionId>> {
        let marked = |(node, missed): (&NodeId, &Missed)| (*node, missed.marked.clone());
        self.lock().iter().map(marked).filter(|(_, partitions)| !partitions.is_empty()).collect()
    }

    /// Nodes that missed something.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.lock().keys().copied().collect()
    }

    /// The number of known keys that a node missed, and the number of whole partitions.
    #[must_use]
    pub fn waiting(&self, node: NodeId) -> (usize, usize) {
        self.lock().get(&node).map_or((0, 0), |missed| (missed.count, missed.whole.len()))
    }

    /// Whether a node may have missed this key.
    #[must_use]
    pub fn is_pending(&self, node: NodeId, key: &IndexKey) -> bool {
        let hints = self.lock();
        let Some(missed) = hints.get(&node) else { return false };
        let known = missed.keys.get(&key.partition()).is_some_and(|keys| keys.contains(key));
        known || missed.whole.contains(&key.partition())
    }

    /// Takes the next hints for a node. After a failed delivery, put them back with [`Hints::miss`] or
    /// [`Hints::miss_all`].
    #[must_use]
    pub fn take(&self, node: NodeId, at_most: usize) -> Option<Due> {
        let mut hints = self.lock();
        let missed = hints.get_mut(&node)?;
        if let Some(mut first) = missed.keys.first_entry() {
            let partition = *first.key();
            let keys: Vec<IndexKey> = first.get_mut().extract_if(|_any| true).take(at_most).collect();
            if first.get().is_empty() {
                first.remove();
            }
            missed.count -= keys.len();
            return Some(Due::Keys(partition, keys));
        }
        missed.whole.pop_first().map(Due::Whole)
    }

    /// Records that a partition has to be compared as a whole.
    pub fn miss_all(&self, node: NodeId, partition: PartitionId) {
        let mut hints = self.lock();
        let missed = hints.entry(node).or_default();
        missed.whole.insert(partition);
        missed.marked.insert(partition);
    }

    /// Drops the marks of partitions whose hints are all delivered. Returns whether the disk has to be updated.
    pub fn settle(&self, node: NodeId) -> bool {
        let mut hints = self.lock();
        let Some(missed) = hints.get_mut(&node) else { return false };
        let before = missed.marked.len();
        let Missed { keys, whole, marked, .. } = missed;
        marked.retain(|partition| keys.contains_key(partition) || whole.contains(partition));
        let changed = marked.len() != before;
        if marked.is_empty() {
            hints.remove(&node);
        }
        changed
    }

    /// Drops the hints for a node that has left for good. Returns whether there were any.
    pub fn forget(&self, node: NodeId) -> bool {
        self.lock().remove(&node).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::{Due, HINTS_MAX, Hints};
    use ringfort_base::id::{BucketId, NodeId};
    use ringfort_proto::kv::key::{IndexKey, Key};
    use ringfort_store::marks::MarksFile;

    const THERE: NodeId = NodeId(2);

    fn place(number: usize) -> IndexKey {
        IndexKey::new(BucketId(1), &Key::new(number.to_string().into_bytes()).unwrap())
    }

    #[test]
    fn what_a_node_missed_is_told_key_by_key_and_then_no_mark_is_left() {
        let hints = Hints::default();
        assert!(hints.miss(THERE, &place(1)), "the partition is new");
        assert!(!hints.miss(THERE, &place(1)));
        assert!(hints.is_pending(THERE, &place(1)) && !hints.is_pending(NodeId(3), &place(1)));
        assert!(!hints.settle(THERE), "nothing is told yet");
        assert_eq!(hints.take(THERE, 10), Some(Due::Keys(place(1).partition(), vec![place(1)])));
        assert_eq!(hints.take(THERE, 10), None);
        assert!(hints.settle(THERE) && hints.marked().is_empty() && hints.nodes().is_empty());
    }

    #[test]
    fn too_many_keys_and_a_start_lead_to_whole_partitions() {
        let hints = Hints::default();
        for number in 0..HINTS_MAX + 1000 {
            hints.miss(THERE, &place(number));
        }
        let (keys, whole) = hints.waiting(THERE);
        assert!(keys <= HINTS_MAX && whole > 0);
        let dir = tempfile::tempdir().unwrap();
        let marks = MarksFile::open(dir.path()).unwrap();
        marks.change(|marks| marks.missed = hints.marked()).unwrap();
        let after = Hints::new(&MarksFile::open(dir.path()).unwrap());
        assert_eq!((after.waiting(THERE), after.marked()), ((0, 256), hints.marked()));
        assert!(after.is_pending(THERE, &place(3)));
        assert!(matches!(after.take(THERE, 10), Some(Due::Whole(_))));
    }
}
