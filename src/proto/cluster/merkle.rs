//! A Merkle tree summarises a node's copy of a partition. Keys fall into 256 leaves by hash, and the root is the sum of
//! the leaves.
//!
//! A leaf sums one hash for each key, taken over the key and its [`Object::fingerprint`]. So the order of insertion
//! does not matter, and the trees of single buckets add up. Two owners can therefore compare just the buckets that both
//! own. A tree is the result of one scan, and later writes do not update it.
//!
//! Source: Merkle 1987; DeCandia 2007 §4.7.
//!
//! [`Object::fingerprint`]: crate::kv::object::Object::fingerprint

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3;

/// In a partition with a million keys a leaf has four thousand, whose digests fill a few messages.
pub const LEAVES: usize = 256;

/// A tree with two levels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree(Box<[u64; LEAVES]>);

/// A set of leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Leaves([u64; LEAVES / 64]);

#[must_use]
pub fn leaf_of(key: &[u8]) -> u8 {
    // The seed makes this independent of the ring's hash, whose top byte is the same for all keys of a partition.
    xxh3::xxh3_64_with_seed(key, 1).to_le_bytes()[0]
}

/// What one key adds to its leaf and to the root.
#[must_use]
pub fn entry(key: &[u8], fingerprint: u64) -> u64 {
    xxh3::xxh3_64_with_seed(key, fingerprint)
}

impl Default for Tree {
    fn default() -> Self {
        Self(Box::new([0; LEAVES]))
    }
}

impl Tree {
    /// `None` if the number of leaves is wrong.
    #[must_use]
    pub fn of(leaves: &[u64]) -> Option<Self> {
        Some(Self(Box::new(leaves.try_into().ok()?)))
    }

    pub fn add(&mut self, key: &[u8], fingerprint: u64) {
        if let Some(leaf) = self.0.get_mut(usize::from(leaf_of(key))) {
            *leaf = leaf.wrapping_add(entry(key, fingerprint));
        }
    }

    #[must_use]
    pub fn root(&self) -> u64 {
        self.0.iter().fold(0, |sum, leaf| sum.wrapping_add(*leaf))
    }

    #[must_use]
    pub fn leaves(&self) -> &[u64] {
        &self.0[..]
    }

    #[must_use]
    pub fn differing(&self, other: &Self) -> Leaves {
        let mut leaves = Leaves::default();
        for (leaf, (mine, theirs)) in (0..=u8::MAX).zip(self.0.iter().zip(other.0.iter())) {
            if mine != theirs {
                leaves.add(leaf);
            }
        }
        leaves
    }
}

impl Leaves {
    pub fn add(&mut self, leaf: u8) {
        if let Some(word) = self.0.get_mut(usize::from(leaf / 64)) {
            *word |= 1 << (leaf % 64);
        }
    }

    /// Whether the key falls into one of these leaves.
    #[must_use]
    pub fn has(&self, key: &[u8]) -> bool {
        let leaf = leaf_of(key);
        self.0.get(usize::from(leaf / 64)).is_some_and(|word| word & 1 << (leaf % 64) != 0)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{LEAVES, Leaves, Tree, leaf_of};

    fn tree(of: &BTreeMap<Vec<u8>, u64>) -> Tree {
        let mut tree = Tree::default();
        of.iter().for_each(|(key, fingerprint)| tree.add(key, *fingerprint));
        tree
    }

    #[test]
    fn a_tree_travels_as_its_leaves_and_nothing_else_is_one() {
        let mut tree = Tree::default();
        tree.add(b"a", 1);
        assert_eq!(Tree::of(tree.leaves()), Some(tree.clone()));
        assert_eq!(Tree::of(&tree.leaves()[1..]), None);
        assert_eq!(Tree::of(&[0; LEAVES]).unwrap().root(), 0, "nothing is nothing");
    }

    #[test]
    fn the_bytes_of_leaves_are_the_same_on_every_node() {
        // Golden: two releases compare their trees with each other.
        let mut tree = Tree::default();
        tree.add(b"a place", 7);
        assert_eq!((leaf_of(b"a place"), tree.root()), (147, 1_331_114_259_239_143_480));
    }

    proptest! {
            /// The tree depends only on the current keys, not on the order of writes and removals.
            #[test]
            fn a_tree_is_a_function_of_what_is_there(
                steps in proptest::collection::vec((0..40_u8, proptest::option::of(any::<u64>())), 0..200),
                order in any::<u64>(),
            ) {
                let mut there = BTreeMap::new();
                for (key, fingerprint) in steps {
                    let key = vec![key; 1 + usize::from(key % 3)];
                    match fingerprint {
                        Some(fingerprint) => drop(there.insert(key, fingerprint)),
                        None => drop(there.remove(&key)),
                    }
                }
                let mut shuffled: Vec<_> = there.iter().collect();
                shuffled.sort_by_key(|(_, fingerprint)| **fingerprint ^ order);
                let mut other = Tree::default();
    let mut halves = [Tree::default(), Tree::default()];
                for (number, (key, fingerprint)) in shuffled.into_iter().enumerate() {
                    other.add(key, *fingerprint);
                    halves[number % 2].add(key, *fingerprint);
                }
                let whole = tree(&there);
                prop_assert_eq!(&other, &whole);
                prop_assert_eq!(halves[0].root().wrapping_add(halves[1].root()), whole.root(), "parts add up");
            }

            #[test]
            fn what_differs_is_in_the_leaves_that_differ(
                mine in proptest::collection::btree_map(any::<[u8; 2]>(), 0..3_u64, 0..60),
                theirs in proptest::collection::btree_map(any::<[u8; 2]>(), 0..3_u64, 0..60),
            ) {
                let of = |map: &BTreeMap<[u8; 2], u64>| map.iter().map(|(key, what)| (key.to_vec(), *what)).collect();
                let mine: BTreeMap<Vec<u8>, u64> = of(&mine);
    let theirs: BTreeMap<Vec<u8>, u64> = of(&theirs);
                let leaves = tree(&mine).differing(&tree(&theirs));
                let mut wanted = Leaves::default();
                for key in mine.keys().chain(theirs.keys()).filter(|key| mine.get(*key) != theirs.get(*key)) {
                    prop_assert!(leaves.has(key));
                    wanted.add(leaf_of(key));
                }
                prop_assert_eq!(leaves, wanted);
                prop_assert_eq!(leaves.is_empty(), mine == theirs);
                prop_assert_eq!(tree(&mine).root() == tree(&theirs).root(), mine == theirs);
            }
        }
}
