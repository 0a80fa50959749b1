//! Tests anti-entropy: the scheduling of comparisons, their single steps, and whole comparisons
//! between two owners with random data. A Merkle root is "settled" if its partition has no recent
//! writes, and the partition is "busy" otherwise.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::ledger::{
    BUSY_COMPARISON_INTERVAL_MS, ComparisonLedger, LONG_SEARCH_PAGES, THOROUGH_COMPARISON_PERIOD,
};
use super::{
    CompareMode, CompareTotals, ComparisonEffect, FingerprintPair, MerkleRoot, PAGES_PER_SAMPLE,
    RECHECK_DELAY_MS, ReplicaComparison, SAMPLE_INTERVAL_MS, starts_comparison,
};
use crate::cluster::merkle::{Difference, LeafSet, Tree};
use ringfort_base::id::{NodeId, PartitionId};

const LOCAL_NODE: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const PARTITION: PartitionId = PartitionId(3);

fn root(hash: u64, is_settled: bool) -> MerkleRoot {
    MerkleRoot { hash, is_settled }
}

#[test]
fn each_of_two_owners_starts_the_comparisons_of_half_of_the_partitions() {
    for (node, peer) in [(1, 2), (1, 3), (7, 4)] {
        let node = NodeId(node);
        let peer = NodeId(peer);
        let started_count = PartitionId::all()
            .filter(|partition| starts_comparison(node, peer, *partition))
            .count();
        let started_by_both_or_neither = PartitionId::all().filter(|partition| {
            starts_comparison(node, peer, *partition) == starts_comparison(peer, node, *partition)
        });
        assert_eq!(
            (started_count, started_by_both_or_neither.count()),
            (128, 0)
        );
        assert!(PartitionId::all().all(|partition| !starts_comparison(node, node, partition)));
    }
}

/// Returns a partition for which `LOCAL_NODE`, not `PEER`, starts the comparisons.
fn locally_started_partition() -> PartitionId {
    PartitionId::all()
        .find(|partition| starts_comparison(LOCAL_NODE, PEER, *partition))
        .unwrap()
}

/// Records differing, settled roots for [`locally_started_partition`].
fn record_differing_roots(ledger: &mut ComparisonLedger, now_ms: u64) -> Option<CompareMode> {
    let roots = (root(1, true), root(2, true));
    ledger.record_roots(LOCAL_NODE, PEER, locally_started_partition(), roots, now_ms)
}

#[test]
fn differing_roots_are_compared_at_once_if_settled_and_periodically_if_busy() {
    let mut ledger = ComparisonLedger::default();
    let partition = locally_started_partition();
    let mut triggers_comparison = |local, remote, now_ms| {
        ledger
            .record_roots(LOCAL_NODE, PEER, partition, (local, remote), now_ms)
            .is_some()
    };
    assert!(
        !triggers_comparison(root(1, true), root(1, false), 5),
        "the same"
    );
    assert!(
        !triggers_comparison(root(1, true), root(2, false), 6),
        "perhaps under way"
    );
    assert!(triggers_comparison(root(1, true), root(2, true), 7));
    assert!(
        !triggers_comparison(root(1, true), root(3, true), 8),
        "it is under way"
    );
    ledger.record_comparison_ended(PEER, partition, None, 0, 9);
    let copy_state = *ledger.copy_states().next().unwrap().2;
    assert_eq!(
        (copy_state.last_matched_ms, copy_state.differs_since_ms),
        (Some(5), Some(7))
    );
    let mut triggers_comparison = |local, remote, now_ms| {
        ledger
            .record_roots(LOCAL_NODE, PEER, partition, (local, remote), now_ms)
            .is_some()
    };
    assert!(!triggers_comparison(
        root(1, false),
        root(2, false),
        4 + BUSY_COMPARISON_INTERVAL_MS
    ));
    assert!(triggers_comparison(
        root(1, false),
        root(2, false),
        5 + BUSY_COMPARISON_INTERVAL_MS
    ));
    ledger.record_comparison_ended(
        PEER,
        partition,
        Some(CompareTotals::default()),
        0,
        6 + BUSY_COMPARISON_INTERVAL_MS,
    );
    assert_eq!(
        ledger.copy_states().next().unwrap().2.differs_since_ms,
        None,
        "it was under way"
    );
    let peer_started_partition = PartitionId::all()
        .find(|partition| starts_comparison(PEER, LOCAL_NODE, *partition))
        .unwrap();
    assert!(
        ledger
            .record_roots(
                LOCAL_NODE,
                PEER,
                peer_started_partition,
                (root(1, true), root(2, true)),
                7
            )
            .is_none(),
        "the other one asks"
    );
    assert_eq!(ledger.copy_states().count(), 2, "but it is known here too");
    ledger.retain(|_, _| false);
    assert_eq!(ledger.copy_states().count(), 0);
}

#[test]
fn a_partition_whose_roots_never_match_gets_one_thorough_comparison_per_period() {
    let mut ledger = ComparisonLedger::default();
    for comparison_number in 1..=THOROUGH_COMPARISON_PERIOD {
        let now_ms = u64::from(comparison_number) * BUSY_COMPARISON_INTERVAL_MS;
        let mode = ledger.record_roots(
            LOCAL_NODE,
            PEER,
            locally_started_partition(),
            (root(1, false), root(2, true)),
            now_ms,
        );
        assert_eq!(
            mode,
            Some(if comparison_number < THOROUGH_COMPARISON_PERIOD {
                CompareMode::Busy
            } else {
                CompareMode::Thorough
            })
        );
        ledger.record_comparison_ended(
            PEER,
            locally_started_partition(),
            Some(CompareTotals::default()),
            0,
            now_ms,
        );
    }
}

#[test]
fn long_searches_that_repair_nothing_back_off_and_the_difference_stays_known() {
    for outcome in [None, Some(CompareTotals::default())] {
        let mut ledger = ComparisonLedger::default();
        let mut start_seconds = Vec::new();
        for second in 0..200 {
            if record_differing_roots(&mut ledger, second * 1000).is_some() {
                ledger.record_comparison_ended(
                    PEER,
                    locally_started_partition(),
                    outcome,
                    LONG_SEARCH_PAGES,
                    second * 1000,
                );
                start_seconds.push(second);
            }
        }
        assert_eq!(start_seconds, [0, 10, 30, 70, 150]);
        assert_eq!(
            ledger.pairs_differing_for(200_000, 200_000),
            [(locally_started_partition(), PEER)]
        );
    }
}

#[test]
fn the_duration_of_a_difference_restarts_when_an_absent_peer_returns() {
    let mut ledger = ComparisonLedger::default();
    for second in 0..1000 {
        if !(5..600).contains(&second) {
            record_differing_roots(&mut ledger, second * 1000);
        }
        assert_eq!(
            ledger
                .pairs_differing_for(120_000, second * 1000)
                .is_empty(),
            second < 720,
            "{second}"
        );
    }
}

/// Returns the Merkle difference between two owners: one has these (key, fingerprint) pairs, and
/// the other is empty.
fn difference_of_missing_keys(keys: &[(&str, u64)]) -> Difference {
    let mut tree = Tree::default();
    keys.iter()
        .for_each(|(key, fingerprint)| tree.add(key.as_bytes(), *fingerprint));
    tree.difference(&Tree::default())
}

fn one_key_difference() -> Difference {
    difference_of_missing_keys(&[("lost", 1)])
}

fn fingerprints_request(
    request_id: u64,
    difference: &Difference,
    after: Option<u8>,
) -> ComparisonEffect<u8> {
    ComparisonEffect::RequestFingerprints {
        request_id,
        scope: difference.search_scope(),
        after,
    }
}

#[test]
fn only_leaves_that_differ_in_both_samples_are_searched() {
    for (mode, expected_difference) in [
        (CompareMode::Busy, one_key_difference()),
        (
            CompareMode::Thorough,
            difference_of_missing_keys(&[("lost", 1), ("hot", 1)]),
        ),
    ] {
        let mut comparison = ReplicaComparison::<u8>::begin(mode, 0);
        comparison.handle_leaves(
            1,
            difference_of_missing_keys(&[("lost", 1), ("hot", 1), ("earlier", 1)]),
            0,
        );
        comparison.handle_timeout(SAMPLE_INTERVAL_MS);
        assert_eq!(
            comparison.poll_effect(),
            Some(ComparisonEffect::RequestLeaves { request_id: 2 })
        );

        comparison.handle_leaves(
            2,
            difference_of_missing_keys(&[("lost", 1), ("hot", 2), ("later", 1)]),
            SAMPLE_INTERVAL_MS,
        );
        assert_eq!(
            comparison.poll_effect(),
            Some(fingerprints_request(3, &expected_difference, None))
        );
    }
}

#[test]
fn a_search_ends_when_a_new_sample_shows_no_difference() {
    let mut comparison = ReplicaComparison::begin(CompareMode::Settled, 0);
    comparison.handle_leaves(1, one_key_difference(), 0);
    while let Some(ComparisonEffect::RequestFingerprints { request_id, .. }) =
        comparison.poll_effect()
    {
        comparison.handle_fingerprints(request_id, [], [], Some(request_id), 0);
    }

    comparison.handle_leaves(u64::from(PAGES_PER_SAMPLE) + 2, Difference::default(), 0);
    assert_eq!(
        (comparison.outcome(), comparison.pages_compared()),
        (Some(CompareTotals::default()), PAGES_PER_SAMPLE)
    );
}

#[test]
fn keys_that_still_differ_at_the_recheck_are_fetched_and_sent() {
    let mut comparison = ReplicaComparison::<u8>::begin(CompareMode::Settled, 0);
    assert_eq!(
        comparison.poll_effect(),
        Some(ComparisonEffect::RequestLeaves { request_id: 1 })
    );
    comparison.handle_leaves(1, one_key_difference(), 1);
    assert_eq!(
        comparison.poll_effect(),
        Some(fingerprints_request(2, &one_key_difference(), None))
    );
    comparison.handle_fingerprints(
        2,
        [(1, 10), (2, 20), (3, 30)],
        [(1, 10), (2, 21), (4, 40)],
        Some(4),
        2,
    );
    assert_eq!(
        comparison.poll_effect(),
        Some(fingerprints_request(3, &one_key_difference(), Some(4)))
    );
    comparison.handle_fingerprints(3, [(5, 50)], [], None, 3);
    assert_eq!(
        (comparison.poll_effect(), comparison.poll_timeout()),
        (None, 3 + RECHECK_DELAY_MS)
    );
    comparison.handle_timeout(3 + RECHECK_DELAY_MS);
    assert_eq!(
        comparison.poll_effect(),
        Some(ComparisonEffect::Recheck {
            request_id: 4,
            keys: vec![2, 3, 4, 5]
        })
    );
    let pair = |local_hash, remote_hash| FingerprintPair {
        local: local_hash,
        remote: remote_hash,
    };
    let current_fingerprints = BTreeMap::from([
        (2, pair(Some(20), Some(21))),
        (3, pair(Some(30), Some(30))),
        (4, pair(None, Some(40))),
        (5, pair(Some(50), None)),
    ]);
    comparison.handle_recheck(4, &current_fingerprints, 9);
    assert_eq!(
        comparison.poll_effect(),
        Some(ComparisonEffect::Fetch {
            request_id: 5,
            keys: vec![2, 4]
        })
    );
    comparison.handle_fetched(5, 2, 10);
    assert_eq!(
        comparison.poll_effect(),
        Some(ComparisonEffect::Send {
            request_id: 6,
            keys: vec![(2, Some(21)), (5, None)]
        })
    );
    comparison.handle_sent(6, 2, 11);
    assert_eq!(
        comparison.outcome(),
        Some(CompareTotals {
            differing_key_count: 3,
            locally_repaired_count: 2,
            remotely_merged_count: 2
        })
    );
}

/// The fingerprints of a key that both owners hold.
fn fingerprint_pair(local: u64, remote: u64) -> FingerprintPair {
    FingerprintPair {
        local: Some(local),
        remote: Some(remote),
    }
}

#[test]
fn a_key_that_changes_before_the_recheck_is_not_repaired() {
    for mode in [CompareMode::Busy, CompareMode::Thorough] {
        let mut comparison = ReplicaComparison::<u8>::begin(mode, 0);
        comparison.handle_leaves(1, one_key_difference(), 0);
        comparison.handle_timeout(SAMPLE_INTERVAL_MS);
        comparison.handle_leaves(2, one_key_difference(), SAMPLE_INTERVAL_MS);
        comparison.handle_fingerprints(3, [(1, 10)], [(1, 11)], None, SAMPLE_INTERVAL_MS);
        comparison.handle_timeout(SAMPLE_INTERVAL_MS + RECHECK_DELAY_MS);

        let current_fingerprints = BTreeMap::from([(1, fingerprint_pair(10, 12))]);
        comparison.handle_recheck(
            4,
            &current_fingerprints,
            SAMPLE_INTERVAL_MS + RECHECK_DELAY_MS,
        );
        assert_eq!(
            comparison.outcome(),
            Some(CompareTotals::default()),
            "a write is under way"
        );
    }
}

#[test]
fn a_settled_partition_is_repaired_even_if_a_third_owner_changes_it_meanwhile() {
    let mut comparison = ReplicaComparison::<u8>::begin(CompareMode::Settled, 0);
    comparison.handle_leaves(1, one_key_difference(), 0);
    comparison.handle_fingerprints(2, [(1, 10), (2, 20)], [(1, 11), (2, 21)], None, 0);
    comparison.handle_timeout(RECHECK_DELAY_MS);

    comparison.handle_recheck(
        3,
        &BTreeMap::from([(1, fingerprint_pair(10, 12)), (2, fingerprint_pair(22, 22))]),
        RECHECK_DELAY_MS,
    );
    assert_eq!(
        comparison.poll_effect(),
        Some(ComparisonEffect::Fetch {
            request_id: 4,
            keys: vec![1]
        })
    );

    comparison.handle_fetched(4, 1, RECHECK_DELAY_MS);
    assert_eq!(
        comparison.poll_effect(),
        Some(ComparisonEffect::Send {
            request_id: 5,
            keys: vec![(1, Some(12))]
        })
    );
}

#[test]
fn a_comparison_is_aborted_when_the_other_owner_times_out() {
    let mut comparison = ReplicaComparison::<u8>::begin(CompareMode::Settled, 0);
    comparison.handle_failure(7);
    assert!(!comparison.has_ended(), "of another question");
    comparison.handle_timeout(super::RESPONSE_TIMEOUT_MS - 1);
    assert!(!comparison.has_ended());
    comparison.handle_timeout(super::RESPONSE_TIMEOUT_MS);
    assert_eq!(
        (
            comparison.has_ended(),
            comparison.outcome(),
            comparison.poll_effect()
        ),
        (true, None, None)
    );
    comparison.handle_leaves(1, one_key_difference(), 9000);
    assert_eq!(comparison.poll_effect(), None);
}

/// The data of two owners, each a map from key to fingerprint. A merge takes the larger
/// fingerprint.
struct TwoOwners([BTreeMap<u8, u64>; 2]);

impl TwoOwners {
    fn tree(&self, owner_index: usize) -> Tree {
        let mut tree = Tree::default();
        self.0[owner_index]
            .iter()
            .for_each(|(key, fingerprint)| tree.add(&[*key], *fingerprint));
        tree
    }

    fn page(&self, owner_index: usize, leaves: LeafSet, after: Option<u8>) -> Vec<(u8, u64)> {
        let copy_entry = |(key, fingerprint): (&u8, &u64)| (*key, *fingerprint);
        let is_in_page = |(key, _): &(u8, u64)| {
            after.is_none_or(|after| *key > after) && leaves.contains_key(&[*key])
        };
        self.0[owner_index]
            .iter()
            .map(copy_entry)
            .filter(is_in_page)
            .collect()
    }

    fn compare(&mut self, page_size: usize) -> CompareTotals {
        let mut comparison = ReplicaComparison::begin(CompareMode::Settled, 0);
        let mut now_ms = 0;
        while !comparison.has_ended() {
            match comparison.poll_effect() {
                None => {
                    now_ms = comparison.poll_timeout();
                    comparison.handle_timeout(now_ms);
                }
                Some(ComparisonEffect::RequestLeaves { request_id }) => {
                    comparison.handle_leaves(
                        request_id,
                        self.tree(0).difference(&self.tree(1)),
                        now_ms,
                    );
                }
                Some(ComparisonEffect::RequestFingerprints {
                    request_id,
                    scope,
                    after,
                }) => {
                    let leaves = scope.leaves;
                    let mut remote = self.page(1, leaves, after);
                    let last_key = (remote.len() > page_size).then(|| remote[page_size - 1].0);
                    remote.truncate(page_size);
                    let mut local = self.page(0, leaves, after);
                    local.retain(|(key, _)| last_key.is_none_or(|last_key| *key <= last_key));
                    comparison.handle_fingerprints(request_id, local, remote, last_key, now_ms);
                }
                Some(ComparisonEffect::Recheck { request_id, keys }) => {
                    let pair = |key: &u8| FingerprintPair {
                        local: self.0[0].get(key).copied(),
                        remote: self.0[1].get(key).copied(),
                    };
                    let current_fingerprints = keys.iter().map(|key| (*key, pair(key))).collect();
                    comparison.handle_recheck(request_id, &current_fingerprints, now_ms);
                }
                Some(ComparisonEffect::Fetch { request_id, keys }) => {
                    let mut changed_count = 0;
                    for key in keys {
                        let remote = self.0[1][&key];
                        let local = self.0[0].entry(key).or_default();
                        changed_count += usize::from(remote > *local);
                        *local = remote.max(*local);
                    }
                    comparison.handle_fetched(request_id, changed_count, now_ms);
                }
                Some(ComparisonEffect::Send { request_id, keys }) => {
                    let mut sent_count = 0;
                    for (key, remote) in keys {
                        let local = self.0[0][&key];
                        if Some(local) != remote {
                            self.0[1].insert(key, local);
                            sent_count += 1;
                        }
                    }
                    comparison.handle_sent(request_id, sent_count, now_ms);
                }
            }
        }
        comparison.outcome().unwrap()
    }
}

proptest! {
    #[test]
    fn two_owners_are_equal_after_one_comparison_and_the_next_repairs_nothing(
        local in proptest::collection::btree_map(any::<u8>(), 1..4_u64, 0..80),
        remote in proptest::collection::btree_map(any::<u8>(), 1..4_u64, 0..80),
        page_size in 1..9_usize,
    ) {
        let mut expected = local.clone();
        for (key, fingerprint) in &remote {
            let merged = expected.entry(*key).or_default();
            *merged = (*merged).max(*fingerprint);
        }
        let differing_count = expected.keys().filter(|key| local.get(*key) != remote.get(*key)).count();
        let mut owners = TwoOwners([local, remote]);
        prop_assert_eq!(owners.compare(page_size).differing_key_count, differing_count);
        prop_assert_eq!(&owners.0[0], &expected);
        prop_assert_eq!(&owners.0[1], &expected);
        prop_assert_eq!(owners.compare(page_size), CompareTotals::default(), "silent when nothing differs");
    }
}

#[test]
fn a_busy_partition_that_was_never_compared_is_compared_at_once() {
    let mut ledger = ComparisonLedger::default();
    let mode = ledger.record_roots(
        LOCAL_NODE,
        PEER,
        PARTITION,
        (root(1, false), root(2, false)),
        0,
    );
    assert_eq!(
        mode.is_some(),
        starts_comparison(LOCAL_NODE, PEER, PARTITION)
    );
}

#[test]
fn the_duration_of_a_difference_is_recorded_when_the_roots_match_again() {
    let mut ledger = ComparisonLedger::default();
    let mut record_roots = |local, remote, now_ms| {
        ledger.record_roots(
            LOCAL_NODE,
            PEER,
            PARTITION,
            (root(local, true), root(remote, true)),
            now_ms,
        );
        ledger.last_difference_duration_ms()
    };
    assert_eq!(
        [
            record_roots(1, 1, 5),
            record_roots(1, 2, 10),
            record_roots(3, 2, 4_000)
        ],
        [None; 3],
        "nothing was healed yet"
    );
    assert_eq!(
        [record_roots(3, 3, 9_010), record_roots(3, 3, 20_000)],
        [Some(9_000); 2],
        "since it was found first"
    );
    record_roots(4, 3, 30_000);
    ledger.record_comparison_ended(PEER, PARTITION, Some(CompareTotals::default()), 0, 31_000);
    assert_eq!(
        ledger.last_difference_duration_ms(),
        Some(9_000),
        "what was under way was no difference"
    );
}
