//! Tests the scheduling and the steps of an anti-entropy comparison, and whole comparisons between
//! two owners with random contents.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::ledger::{
    BUSY_COMPARISON_INTERVAL_MS, ComparisonLedger, LONG_SEARCH_PAGES, THOROUGH_COMPARISON_PERIOD,
};
use super::{
    CompareMode, CompareTotals, ExchangeEffect, FingerprintPair, MerkleRoot, PAGES_PER_SAMPLE,
    RECHECK_DELAY_MS, ReplicaComparison, SAMPLE_INTERVAL_MS, starts_comparison,
};
use crate::cluster::merkle::{Difference, LeafSet, Tree};
use ringfort_base::id::{NodeId, PartitionId};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const PARTITION: PartitionId = PartitionId(3);

fn root(hash: u64, is_settled: bool) -> MerkleRoot {
    MerkleRoot { hash, is_settled }
}

#[test]
fn exactly_one_of_two_owners_starts_and_each_for_half_of_the_partitions() {
    for (node, peer) in [(1, 2), (1, 3), (7, 4)] {
        let node = NodeId(node);
        let peer = NodeId(peer);
        let started_by_node = PartitionId::all()
            .filter(|partition| starts_comparison(node, peer, *partition))
            .count();
        let started_by_both_or_neither = PartitionId::all().filter(|partition| {
            starts_comparison(node, peer, *partition) == starts_comparison(peer, node, *partition)
        });
        assert_eq!(
            (started_by_node, started_by_both_or_neither.count()),
            (128, 0)
        );
        assert!(PartitionId::all().all(|partition| !starts_comparison(node, node, partition)));
    }
}

/// Returns a partition whose comparisons `ME` starts.
fn partition_started_by_me() -> PartitionId {
    PartitionId::all()
        .find(|partition| starts_comparison(ME, OTHER, *partition))
        .unwrap()
}

/// Records differing roots for a partition that has no recent writes, and whose comparisons `ME`
/// starts.
fn report_difference(ledger: &mut ComparisonLedger, now_ms: u64) -> Option<CompareMode> {
    let roots = (root(1, true), root(2, true));
    ledger.record_roots(ME, OTHER, partition_started_by_me(), roots, now_ms)
}

#[test]
fn differing_roots_are_compared_at_once_if_settled_and_periodically_if_busy() {
    let mut ledger = ComparisonLedger::default();
    let partition = partition_started_by_me();
    let mut triggers_comparison = |mine, theirs, now_ms| {
        ledger
            .record_roots(ME, OTHER, partition, (mine, theirs), now_ms)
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
    ledger.record_comparison_ended(OTHER, partition, None, 0, 9);
    let copy = *ledger.copy_states().next().unwrap().2;
    assert_eq!(
        (copy.last_matched_ms, copy.differs_since_ms),
        (Some(5), Some(7))
    );
    let mut triggers_comparison = |mine, theirs, now_ms| {
        ledger
            .record_roots(ME, OTHER, partition, (mine, theirs), now_ms)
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
        OTHER,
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
    let partition_started_by_other = PartitionId::all()
        .find(|partition| starts_comparison(OTHER, ME, *partition))
        .unwrap();
    assert!(
        ledger
            .record_roots(
                ME,
                OTHER,
                partition_started_by_other,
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
fn a_partition_whose_roots_never_match_is_seldom_compared_thoroughly() {
    let mut ledger = ComparisonLedger::default();
    for comparison_number in 1..=THOROUGH_COMPARISON_PERIOD {
        let now_ms = u64::from(comparison_number) * BUSY_COMPARISON_INTERVAL_MS;
        let mode = ledger.record_roots(
            ME,
            OTHER,
            partition_started_by_me(),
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
            OTHER,
            partition_started_by_me(),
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
            if report_difference(&mut ledger, second * 1000).is_some() {
                ledger.record_comparison_ended(
                    OTHER,
                    partition_started_by_me(),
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
            [(partition_started_by_me(), OTHER)]
        );
    }
}

#[test]
fn the_absence_of_the_other_owner_does_not_count_as_failed_repair() {
    let mut ledger = ComparisonLedger::default();
    for second in 0..1000 {
        if !(5..600).contains(&second) {
            report_difference(&mut ledger, second * 1000);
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

/// Returns the difference between an owner that has these (key, fingerprint) pairs and an empty
/// owner.
fn difference_of_missing_keys(keys: &[(&str, u64)]) -> Difference {
    let mut tree = Tree::default();
    keys.iter()
        .for_each(|(key, fingerprint)| tree.add(key.as_bytes(), *fingerprint));
    tree.difference(&Tree::default())
}

fn one_key_difference() -> Difference {
    difference_of_missing_keys(&[("lost", 1)])
}

fn request_fingerprints(
    request_id: u64,
    difference: &Difference,
    after: Option<u8>,
) -> ExchangeEffect<u8> {
    ExchangeEffect::RequestFingerprints {
        request_id,
        scope: difference.search_scope(),
        after,
    }
}

#[test]
fn writes_in_flight_are_not_searched_for() {
    for (mode, expected_difference) in [
        (CompareMode::Busy, one_key_difference()),
        (
            CompareMode::Thorough,
            difference_of_missing_keys(&[("lost", 1), ("hot", 1)]),
        ),
    ] {
        let mut compare = ReplicaComparison::<u8>::begin(mode, 0);
        compare.handle_leaves(
            1,
            difference_of_missing_keys(&[("lost", 1), ("hot", 1), ("earlier", 1)]),
            0,
        );
        compare.handle_timeout(SAMPLE_INTERVAL_MS);
        assert_eq!(
            compare.poll_effect(),
            Some(ExchangeEffect::RequestLeaves { request_id: 2 })
        );

        compare.handle_leaves(
            2,
            difference_of_missing_keys(&[("lost", 1), ("hot", 2), ("later", 1)]),
            SAMPLE_INTERVAL_MS,
        );
        assert_eq!(
            compare.poll_effect(),
            Some(request_fingerprints(3, &expected_difference, None))
        );
    }
}

#[test]
fn a_search_ends_when_a_new_sample_shows_no_difference() {
    let mut compare = ReplicaComparison::begin(CompareMode::Settled, 0);
    compare.handle_leaves(1, one_key_difference(), 0);
    while let Some(ExchangeEffect::RequestFingerprints { request_id, .. }) = compare.poll_effect() {
        compare.handle_fingerprints(request_id, [], [], Some(request_id), 0);
    }

    compare.handle_leaves(u64::from(PAGES_PER_SAMPLE) + 2, Difference::default(), 0);
    assert_eq!(
        (compare.outcome(), compare.pages_compared()),
        (Some(CompareTotals::default()), PAGES_PER_SAMPLE)
    );
}

#[test]
fn keys_that_still_differ_at_the_recheck_are_fetched_and_sent() {
    let mut compare = ReplicaComparison::<u8>::begin(CompareMode::Settled, 0);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::RequestLeaves { request_id: 1 })
    );
    compare.handle_leaves(1, one_key_difference(), 1);
    assert_eq!(
        compare.poll_effect(),
        Some(request_fingerprints(2, &one_key_difference(), None))
    );
    compare.handle_fingerprints(
        2,
        [(1, 10), (2, 20), (3, 30)],
        [(1, 10), (2, 21), (4, 40)],
        Some(4),
        2,
    );
    assert_eq!(
        compare.poll_effect(),
        Some(request_fingerprints(3, &one_key_difference(), Some(4)))
    );
    compare.handle_fingerprints(3, [(5, 50)], [], None, 3);
    assert_eq!(
        (compare.poll_effect(), compare.poll_timeout()),
        (None, 3 + RECHECK_DELAY_MS)
    );
    compare.handle_timeout(3 + RECHECK_DELAY_MS);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Recheck {
            request_id: 4,
            keys: vec![2, 3, 4, 5]
        })
    );
    let pair = |mine, theirs| FingerprintPair { mine, theirs };
    let current_fingerprints = BTreeMap::from([
        (2, pair(Some(20), Some(21))),
        (3, pair(Some(30), Some(30))),
        (4, pair(None, Some(40))),
        (5, pair(Some(50), None)),
    ]);
    compare.handle_recheck(4, &current_fingerprints, 9);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Fetch {
            request_id: 5,
            keys: vec![2, 4]
        })
    );
    compare.handle_fetched(5, 2, 10);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Send {
            request_id: 6,
            keys: vec![(2, Some(21)), (5, None)]
        })
    );
    compare.handle_sent(6, 2, 11);
    assert_eq!(
        compare.outcome(),
        Some(CompareTotals {
            differing_keys: 3,
            fetched_objects: 2,
            sent_objects: 2
        })
    );
}

/// The fingerprints of a key that both owners hold.
fn fingerprint_pair(mine: u64, theirs: u64) -> FingerprintPair {
    FingerprintPair {
        mine: Some(mine),
        theirs: Some(theirs),
    }
}

#[test]
fn a_key_that_changes_before_the_recheck_is_not_repaired() {
    for mode in [CompareMode::Busy, CompareMode::Thorough] {
        let mut compare = ReplicaComparison::<u8>::begin(mode, 0);
        compare.handle_leaves(1, one_key_difference(), 0);
        compare.handle_timeout(SAMPLE_INTERVAL_MS);
        compare.handle_leaves(2, one_key_difference(), SAMPLE_INTERVAL_MS);
        compare.handle_fingerprints(3, [(1, 10)], [(1, 11)], None, SAMPLE_INTERVAL_MS);
        compare.handle_timeout(SAMPLE_INTERVAL_MS + RECHECK_DELAY_MS);

        let current_fingerprints = BTreeMap::from([(1, fingerprint_pair(10, 12))]);
        compare.handle_recheck(
            4,
            &current_fingerprints,
            SAMPLE_INTERVAL_MS + RECHECK_DELAY_MS,
        );
        assert_eq!(
            compare.outcome(),
            Some(CompareTotals::default()),
            "a write is under way"
        );
    }
}

#[test]
fn a_settled_partition_is_repaired_even_if_a_third_owner_changes_it_meanwhile() {
    let mut compare = ReplicaComparison::<u8>::begin(CompareMode::Settled, 0);
    compare.handle_leaves(1, one_key_difference(), 0);
    compare.handle_fingerprints(2, [(1, 10), (2, 20)], [(1, 11), (2, 21)], None, 0);
    compare.handle_timeout(RECHECK_DELAY_MS);

    compare.handle_recheck(
        3,
        &BTreeMap::from([(1, fingerprint_pair(10, 12)), (2, fingerprint_pair(22, 22))]),
        RECHECK_DELAY_MS,
    );
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Fetch {
            request_id: 4,
            keys: vec![1]
        })
    );

    compare.handle_fetched(4, 1, RECHECK_DELAY_MS);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Send {
            request_id: 5,
            keys: vec![(1, Some(12))]
        })
    );
}

#[test]
fn a_comparison_is_aborted_when_the_other_owner_times_out() {
    let mut compare = ReplicaComparison::<u8>::begin(CompareMode::Settled, 0);
    compare.handle_failure(7);
    assert!(!compare.has_ended(), "of another question");
    compare.handle_timeout(super::RESPONSE_TIMEOUT_MS - 1);
    assert!(!compare.has_ended());
    compare.handle_timeout(super::RESPONSE_TIMEOUT_MS);
    assert_eq!(
        (
            compare.has_ended(),
            compare.outcome(),
            compare.poll_effect()
        ),
        (true, None, None)
    );
    compare.handle_leaves(1, one_key_difference(), 9000);
    assert_eq!(compare.poll_effect(), None);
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
        let mut compare = ReplicaComparison::begin(CompareMode::Settled, 0);
        let mut now_ms = 0;
        while !compare.has_ended() {
            match compare.poll_effect() {
                None => {
                    now_ms = compare.poll_timeout();
                    compare.handle_timeout(now_ms);
                }
                Some(ExchangeEffect::RequestLeaves { request_id }) => {
                    compare.handle_leaves(
                        request_id,
                        self.tree(0).difference(&self.tree(1)),
                        now_ms,
                    );
                }
                Some(ExchangeEffect::RequestFingerprints {
                    request_id,
                    scope,
                    after,
                }) => {
                    let leaves = scope.leaves;
                    let mut theirs = self.page(1, leaves, after);
                    let last_key = (theirs.len() > page_size).then(|| theirs[page_size - 1].0);
                    theirs.truncate(page_size);
                    let mut mine = self.page(0, leaves, after);
                    mine.retain(|(key, _)| last_key.is_none_or(|last_key| *key <= last_key));
                    compare.handle_fingerprints(request_id, mine, theirs, last_key, now_ms);
                }
                Some(ExchangeEffect::Recheck { request_id, keys }) => {
                    let pair = |key: &u8| FingerprintPair {
                        mine: self.0[0].get(key).copied(),
                        theirs: self.0[1].get(key).copied(),
                    };
                    let current_fingerprints = keys.iter().map(|key| (*key, pair(key))).collect();
                    compare.handle_recheck(request_id, &current_fingerprints, now_ms);
                }
                Some(ExchangeEffect::Fetch { request_id, keys }) => {
                    let mut changed_count = 0;
                    for key in keys {
                        let theirs = self.0[1][&key];
                        let mine = self.0[0].entry(key).or_default();
                        changed_count += usize::from(theirs > *mine);
                        *mine = theirs.max(*mine);
                    }
                    compare.handle_fetched(request_id, changed_count, now_ms);
                }
                Some(ExchangeEffect::Send { request_id, keys }) => {
                    let mut sent_count = 0;
                    for (key, theirs) in keys {
                        let mine = self.0[0][&key];
                        if Some(mine) != theirs {
                            self.0[1].insert(key, mine);
                            sent_count += 1;
                        }
                    }
                    compare.handle_sent(request_id, sent_count, now_ms);
                }
            }
        }
        compare.outcome().unwrap()
    }
}

proptest! {
    #[test]
    fn two_owners_are_equal_after_one_comparison_and_the_next_repairs_nothing(
        mine in proptest::collection::btree_map(any::<u8>(), 1..4_u64, 0..80),
        theirs in proptest::collection::btree_map(any::<u8>(), 1..4_u64, 0..80),
        page_size in 1..9_usize,
    ) {
        let mut expected = mine.clone();
        for (key, fingerprint) in &theirs {
            let merged = expected.entry(*key).or_default();
            *merged = (*merged).max(*fingerprint);
        }
        let differing = expected.keys().filter(|key| mine.get(*key) != theirs.get(*key)).count();
        let mut owners = TwoOwners([mine, theirs]);
        prop_assert_eq!(owners.compare(page_size).differing_keys, differing);
        prop_assert_eq!(&owners.0[0], &expected);
        prop_assert_eq!(&owners.0[1], &expected);
        prop_assert_eq!(owners.compare(page_size), CompareTotals::default(), "silent when nothing differs");
    }
}

#[test]
fn a_busy_partition_that_was_never_compared_is_compared_at_once() {
    let mut ledger = ComparisonLedger::default();
    let mode = ledger.record_roots(ME, OTHER, PARTITION, (root(1, false), root(2, false)), 0);
    assert_eq!(mode.is_some(), starts_comparison(ME, OTHER, PARTITION));
}

#[test]
fn the_duration_of_a_difference_is_recorded_when_the_roots_match_again() {
    let mut ledger = ComparisonLedger::default();
    let mut record_roots = |mine, theirs, now_ms| {
        ledger.record_roots(
            ME,
            OTHER,
            PARTITION,
            (root(mine, true), root(theirs, true)),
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
    ledger.record_comparison_ended(OTHER, PARTITION, Some(CompareTotals::default()), 0, 31_000);
    assert_eq!(
        ledger.last_difference_duration_ms(),
        Some(9_000),
        "what was under way was no difference"
    );
}
