//! A Merkle tree summarises a node's copy of a partition. Two owners (replicas) compare their trees
//! to find where their copies differ. Each key is hashed to one of 256 leaves, and the root is the
//! sum of the leaves.
//!
//! Each key adds one hash to its leaf. That hash covers the key and its [`Object::fingerprint`].
//! Because a leaf is a sum, the order of insertion does not matter, and per-bucket trees can be
//! added together. So two owners can compare just the buckets that both own. The
//! [`summary`](super::summary) module updates the trees with each write.
//!
//! Source: Merkle 1987; DeCandia 2007 §4.7.
//!
//! [`Object::fingerprint`]: crate::kv::object::Object::fingerprint

use std::collections::{BTreeMap, BTreeSet};

use ringfort_base::id::BucketId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3;

/// The number of leaves. With a million keys in a partition, each leaf covers about four thousand
/// keys. To find the differing keys in a leaf, owners exchange a hash per key, which takes only a
/// few messages.
pub const LEAF_COUNT: usize = 256;

/// A Merkle tree with two levels. Only the leaves are stored, and the root is computed from them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<u64>", try_from = "Vec<u64>")]
pub struct Tree(Box<[u64; LEAF_COUNT]>);

/// The tree of one bucket in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketTree {
    pub bucket: BucketId,
    pub root: u64,
    /// `None` if the node stores only the root for this bucket.
    pub leaves: Option<Tree>,
}

/// Where two owners' trees differ. Maps (bucket, leaf index) to the delta: one owner's leaf hash
/// minus the other's. The leaf index is `None` if only the bucket's roots could be compared.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Difference(BTreeMap<(BucketId, Option<u8>), u64>);

/// The buckets and leaves to search for the keys that cause a [`Difference`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SearchScope {
    pub buckets: BTreeSet<BucketId>,
    pub leaves: LeafSet,
}

/// A set of leaf indexes, as a bitmap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeafSet([u64; LEAF_COUNT / 64]);

pub fn leaf_of(key: &[u8]) -> u8 {
    // The seed makes this hash independent of the hash that assigns keys to partitions. That hash
    // has the same top byte for all keys of a partition, so it cannot be reused here.
    xxh3::xxh3_64_with_seed(key, 1).to_le_bytes()[0]
}

/// Returns the hash that one key adds to its leaf and to the root.
pub fn entry_hash(key: &[u8], fingerprint: u64) -> u64 {
    xxh3::xxh3_64_with_seed(key, fingerprint)
}

impl Default for Tree {
    fn default() -> Self {
        Self(Box::new([0; LEAF_COUNT]))
    }
}

impl Tree {
    /// Builds a tree. Returns `None` if the number of leaves is wrong.
    pub fn from_leaves(leaves: &[u64]) -> Option<Self> {
        Some(Self(Box::new(leaves.try_into().ok()?)))
    }

    pub fn add(&mut self, key: &[u8], fingerprint: u64) {
        self.add_to_leaf(key, entry_hash(key, fingerprint));
    }

    pub(super) fn add_to_leaf(&mut self, key: &[u8], delta: u64) {
        if let Some(leaf) = self.0.get_mut(usize::from(leaf_of(key))) {
            *leaf = leaf.wrapping_add(delta);
        }
    }

    pub fn root(&self) -> u64 {
        self.0.iter().fold(0, |sum, leaf| sum.wrapping_add(*leaf))
    }

    pub fn leaves(&self) -> &[u64] {
        &self.0[..]
    }

    /// Returns the difference between two trees that are not split by bucket. The result lists all
    /// differing leaves under bucket 0.
    pub fn difference(&self, other: &Self) -> Difference {
        let as_single_bucket = |tree: &Self| {
            [BucketTree {
                bucket: BucketId(0),
                root: tree.root(),
                leaves: Some(tree.clone()),
            }]
        };
        Difference::between(&as_single_bucket(self), &as_single_bucket(other))
    }
}

impl From<Tree> for Vec<u64> {
    fn from(tree: Tree) -> Self {
        tree.0.to_vec()
    }
}

impl TryFrom<Vec<u64>> for Tree {
    type Error = &'static str;

    fn try_from(leaves: Vec<u64>) -> Result<Self, Self::Error> {
        Self::from_leaves(&leaves).ok_or("a tree has 256 leaves")
    }
}

impl Difference {
    /// Compares two owners' trees. If an owner has no tree for a bucket, its copy of the bucket
    /// counts as empty.
    pub fn between(mine: &[BucketTree], theirs: &[BucketTree]) -> Self {
        let empty_tree = BucketTree {
            bucket: BucketId(0),
            root: 0,
            leaves: Some(Tree::default()),
        };
        let mut trees_by_bucket: BTreeMap<_, _> = mine
            .iter()
            .map(|tree| (tree.bucket, (tree, &empty_tree)))
            .collect();
        for tree in theirs {
            trees_by_bucket
                .entry(tree.bucket)
                .or_insert((&empty_tree, &empty_tree))
                .1 = tree;
        }

        let mut deltas = BTreeMap::new();
        for (bucket, (mine, theirs)) in trees_by_bucket {
            if let (Some(mine), Some(theirs)) = (&mine.leaves, &theirs.leaves) {
                let leaves = (0..=u8::MAX).zip(mine.0.iter().zip(theirs.0.iter()));
                for (leaf, (mine, theirs)) in leaves.filter(|(_, (mine, theirs))| mine != theirs) {
                    deltas.insert((bucket, Some(leaf)), mine.wrapping_sub(*theirs));
                }
            } else if mine.root != theirs.root {
                deltas.insert((bucket, None), mine.root.wrapping_sub(theirs.root));
            }
        }
        Self(deltas)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Retains only the leaves whose delta is the same as in `earlier`.
    pub fn retain_unchanged(&mut self, earlier: &Self) {
        self.0
            .retain(|leaf, delta| earlier.0.get(leaf) == Some(delta));
    }

    /// Retains only the leaves that also differ in `earlier`, by any amount.
    pub fn retain_common(&mut self, earlier: &Self) {
        self.0.retain(|leaf, _| earlier.0.contains_key(leaf));
    }

    /// The leaves that differ in each bucket.
    pub fn leaves_by_bucket(&self) -> BTreeMap<BucketId, LeafSet> {
        let mut buckets = BTreeMap::<_, LeafSet>::new();
        for (bucket, leaf) in self.0.keys() {
            let leaves = buckets.entry(*bucket).or_default();
            match leaf {
                Some(leaf) => leaves.add(*leaf),
                None => *leaves = LeafSet::ALL,
            }
        }
        buckets
    }

    pub fn search_scope(&self) -> SearchScope {
        let mut scope = SearchScope::default();
        for (bucket, leaf) in self.0.keys() {
            scope.buckets.insert(*bucket);
            match leaf {
                Some(leaf) => scope.leaves.add(*leaf),
                None => scope.leaves = LeafSet::ALL,
            }
        }
        scope
    }
}

impl LeafSet {
    pub const ALL: Self = Self([u64::MAX; _]);

    pub fn overlaps(&self, other: Self) -> bool {
        self.0
            .iter()
            .zip(other.0)
            .any(|(mine, theirs)| mine & theirs != 0)
    }

    pub fn add(&mut self, leaf: u8) {
        if let Some(word) = self.0.get_mut(usize::from(leaf / 64)) {
            *word |= 1 << (leaf % 64);
        }
    }

    /// Whether the key falls into one of these leaves.
    pub fn contains_key(&self, key: &[u8]) -> bool {
        let leaf = leaf_of(key);
        self.0
            .get(usize::from(leaf / 64))
            .is_some_and(|word| word & 1 << (leaf % 64) != 0)
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{LEAF_COUNT, LeafSet, Tree, leaf_of};

    fn tree(fingerprints: &BTreeMap<Vec<u8>, u64>) -> Tree {
        let mut tree = Tree::default();
        fingerprints
            .iter()
            .for_each(|(key, fingerprint)| tree.add(key, *fingerprint));
        tree
    }

    #[test]
    fn a_tree_round_trips_through_its_leaves_and_rejects_a_wrong_count() {
        let mut tree = Tree::default();
        tree.add(b"a", 1);
        assert_eq!(Tree::from_leaves(tree.leaves()), Some(tree.clone()));
        assert_eq!(Tree::from_leaves(&tree.leaves()[1..]), None);
        assert_eq!(
            Tree::from_leaves(&[0; LEAF_COUNT]).unwrap().root(),
            0,
            "nothing is nothing"
        );
    }

    #[test]
    fn leaf_and_root_hashes_match_the_golden_values() {
        // The hashes must not change, because nodes that run different releases compare their
        // trees.
        let mut tree = Tree::default();
        tree.add(b"a place", 7);
        assert_eq!(
            (leaf_of(b"a place"), tree.root()),
            (147, 1_331_114_259_239_143_480)
        );
    }

    proptest! {
            /// The tree depends only on the current keys, not on the order of writes and removals.
            #[test]
            fn a_tree_depends_only_on_the_current_keys(
                operations in proptest::collection::vec((0..40_u8, proptest::option::of(any::<u64>())), 0..200),
                shuffle_seed in any::<u64>(),
            ) {
                let mut current_fingerprints = BTreeMap::new();
                for (key, fingerprint) in operations {
                    let key = vec![key; 1 + usize::from(key % 3)];
                    match fingerprint {
                        Some(fingerprint) => drop(current_fingerprints.insert(key, fingerprint)),
                        None => drop(current_fingerprints.remove(&key)),
                    }
                }
                let mut shuffled: Vec<_> = current_fingerprints.iter().collect();
                shuffled.sort_by_key(|(_, fingerprint)| **fingerprint ^ shuffle_seed);
                let mut shuffled_tree = Tree::default();
    let mut halves = [Tree::default(), Tree::default()];
                for (index, (key, fingerprint)) in shuffled.into_iter().enumerate() {
                    shuffled_tree.add(key, *fingerprint);
                    halves[index % 2].add(key, *fingerprint);
                }
                let whole_tree = tree(&current_fingerprints);
                prop_assert_eq!(&shuffled_tree, &whole_tree);
                prop_assert_eq!(halves[0].root().wrapping_add(halves[1].root()), whole_tree.root(), "parts add up");
            }

            #[test]
            fn exactly_the_leaves_of_differing_keys_differ(
                mine in proptest::collection::btree_map(any::<[u8; 2]>(), 0..3_u64, 0..60),
                theirs in proptest::collection::btree_map(any::<[u8; 2]>(), 0..3_u64, 0..60),
            ) {
                let with_vec_keys = |map: &BTreeMap<[u8; 2], u64>| map.iter().map(|(key, fingerprint)| (key.to_vec(), *fingerprint)).collect();
                let mine: BTreeMap<Vec<u8>, u64> = with_vec_keys(&mine);
    let theirs: BTreeMap<Vec<u8>, u64> = with_vec_keys(&theirs);
                let leaves = tree(&mine).difference(&tree(&theirs)).search_scope().leaves;
                let mut expected_leaves = LeafSet::default();
                for key in mine.keys().chain(theirs.keys()).filter(|key| mine.get(*key) != theirs.get(*key)) {
                    prop_assert!(leaves.contains_key(key));
                    expected_leaves.add(leaf_of(key));
                }
                prop_assert_eq!(leaves, expected_leaves);
                prop_assert_eq!(leaves.is_empty(), mine == theirs);
                prop_assert_eq!(tree(&mine).root() == tree(&theirs).root(), mine == theirs);
            }
        }
}
