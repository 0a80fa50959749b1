//! The pieces, and two owners whose contents are random.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::ledger::{BUSY_ROOT_MS, LONG_SEARCH_PAGES, Ledger, THOROUGH_EVERY};
use super::{
    Compare, CompareTotals, ExchangeEffect, Mode, PAGES_PER_SAMPLE, Pair, RECHECK_DELAY_MS, Root,
    SAMPLE_AGAIN_MS, starts_comparison,
};
use crate::cluster::merkle::{Difference, Leaves, Tree};
use ringfort_base::id::{NodeId, PartitionId};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const SLOT: PartitionId = PartitionId(3);

fn root(sum: u64, settled: bool) -> Root {
    Root { sum, settled }
}

#[test]
fn of_two_owners_one_asks_and_each_for_half_of_the_partitions() {
    for (one, two) in [(1, 2), (1, 3), (7, 4)] {
        let one = NodeId(one);
        let two = NodeId(two);
        let by_one = PartitionId::all()
            .filter(|partition| starts_comparison(one, two, *partition))
            .count();
        let both = PartitionId::all().filter(|partition| {
            starts_comparison(one, two, *partition) == starts_comparison(two, one, *partition)
        });
        assert_eq!((by_one, both.count()), (128, 0));
        assert!(PartitionId::all().all(|partition| !starts_comparison(one, one, partition)));
    }
}

/// A partition for which `ME` asks.
fn mine_to_ask() -> PartitionId {
    PartitionId::all()
        .find(|partition| starts_comparison(ME, OTHER, *partition))
        .unwrap()
}

/// Reports settled roots that differ, of a partition for which `ME` asks.
fn report_difference(ledger: &mut Ledger, now_ms: u64) -> Option<Mode> {
    let roots = (root(1, true), root(2, true));
    ledger.roots(ME, OTHER, mine_to_ask(), roots, now_ms)
}

#[test]
fn settled_roots_that_differ_are_compared_at_once_and_others_now_and_then() {
    let mut ledger = Ledger::default();
    let partition = mine_to_ask();
    let mut roots = |mine, theirs, now_ms| {
        ledger
            .roots(ME, OTHER, partition, (mine, theirs), now_ms)
            .is_some()
    };
    assert!(!roots(root(1, true), root(1, false), 5), "the same");
    assert!(
        !roots(root(1, true), root(2, false), 6),
        "perhaps under way"
    );
    assert!(roots(root(1, true), root(2, true), 7));
    assert!(!roots(root(1, true), root(3, true), 8), "it is under way");
    ledger.ended(OTHER, partition, None, 0, 9);
    let copy = *ledger.copies().next().unwrap().2;
    assert_eq!((copy.same_ms, copy.differs_since_ms), (Some(5), Some(7)));
    let mut roots = |mine, theirs, now_ms| {
        ledger
            .roots(ME, OTHER, partition, (mine, theirs), now_ms)
            .is_some()
    };
    assert!(!roots(root(1, false), root(2, false), 4 + BUSY_ROOT_MS));
    assert!(roots(root(1, false), root(2, false), 5 + BUSY_ROOT_MS));
    ledger.ended(
        OTHER,
        partition,
        Some(CompareTotals::default()),
        0,
        6 + BUSY_ROOT_MS,
    );
    assert_eq!(
        ledger.copies().next().unwrap().2.differs_since_ms,
        None,
        "it was under way"
    );
    let other = PartitionId::all()
        .find(|partition| starts_comparison(OTHER, ME, *partition))
        .unwrap();
    assert!(
        ledger
            .roots(ME, OTHER, other, (root(1, true), root(2, true)), 7)
            .is_none(),
        "the other one asks"
    );
    assert_eq!(ledger.copies().count(), 2, "but it is known here too");
    ledger.keep(|_, _| false);
    assert_eq!(ledger.copies().count(), 0);
}

#[test]
fn a_partition_whose_roots_never_match_is_seldom_compared_thoroughly() {
    let mut ledger = Ledger::default();
    for number in 1..=THOROUGH_EVERY {
        let now_ms = u64::from(number) * BUSY_ROOT_MS;
        let mode = ledger.roots(
            ME,
            OTHER,
            mine_to_ask(),
            (root(1, false), root(2, true)),
            now_ms,
        );
        assert_eq!(
            mode,
            Some(if number < THOROUGH_EVERY {
                Mode::Busy
            } else {
                Mode::Thorough
            })
        );
        ledger.ended(
            OTHER,
            mine_to_ask(),
            Some(CompareTotals::default()),
            0,
            now_ms,
        );
    }
}

#[test]
fn long_searches_that_repair_nothing_back_off_and_the_difference_stays_known() {
    for outcome in [None, Some(CompareTotals::default())] {
        let mut ledger = Ledger::default();
        let mut starts = Vec::new();
        for second in 0..200 {
            if report_difference(&mut ledger, second * 1000).is_some() {
                ledger.ended(
                    OTHER,
                    mine_to_ask(),
                    outcome,
                    LONG_SEARCH_PAGES,
                    second * 1000,
                );
                starts.push(second);
            }
        }
        assert_eq!(starts, [0, 10, 30, 70, 150]);
        assert_eq!(
            ledger.differing_for(200_000, 200_000),
            [(mine_to_ask(), OTHER)]
        );
    }
}

#[test]
fn the_absence_of_the_other_owner_does_not_count_as_failed_repair() {
    let mut ledger = Ledger::default();
    for second in 0..1000 {
        if !(5..600).contains(&second) {
            report_difference(&mut ledger, second * 1000);
        }
        assert_eq!(
            ledger.differing_for(120_000, second * 1000).is_empty(),
            second < 720,
            "{second}"
        );
    }
}

/// The other owner lacks these keys, each with its fingerprint.
fn lacking(keys: &[(&str, u64)]) -> Difference {
    let mut tree = Tree::default();
    keys.iter()
        .for_each(|(key, fingerprint)| tree.add(key.as_bytes(), *fingerprint));
    tree.difference(&Tree::default())
}

fn some() -> Difference {
    lacking(&[("lost", 1)])
}

fn request_digests(request_id: u64, of: &Difference, after: Option<u8>) -> ExchangeEffect<u8> {
    ExchangeEffect::RequestDigests {
        request_id,
        scope: of.scope(),
        after,
    }
}

#[test]
fn writes_in_flight_are_not_searched_for() {
    for (mode, searched) in [
        (Mode::Busy, some()),
        (Mode::Thorough, lacking(&[("lost", 1), ("hot", 1)])),
    ] {
        let mut compare = Compare::<u8>::begin(mode, 0);
        compare.leaves(1, lacking(&[("lost", 1), ("hot", 1), ("earlier", 1)]), 0);
        compare.handle_timeout(SAMPLE_AGAIN_MS);
        assert_eq!(
            compare.poll_effect(),
            Some(ExchangeEffect::RequestLeaves { request_id: 2 })
        );

        compare.leaves(
            2,
            lacking(&[("lost", 1), ("hot", 2), ("later", 1)]),
            SAMPLE_AGAIN_MS,
        );
        assert_eq!(
            compare.poll_effect(),
            Some(request_digests(3, &searched, None))
        );
    }
}

#[test]
fn a_search_ends_when_a_hint_has_closed_the_difference() {
    let mut compare = Compare::begin(Mode::Settled, 0);
    compare.leaves(1, some(), 0);
    while let Some(ExchangeEffect::RequestDigests { request_id, .. }) = compare.poll_effect() {
        compare.digests(request_id, [], [], Some(request_id), 0);
    }

    compare.leaves(u64::from(PAGES_PER_SAMPLE) + 2, Difference::default(), 0);
    assert_eq!(
        (compare.outcome(), compare.pages()),
        (Some(CompareTotals::default()), PAGES_PER_SAMPLE)
    );
}

#[test]
fn what_differs_twice_is_brought_and_sent() {
    let mut compare = Compare::<u8>::begin(Mode::Settled, 0);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::RequestLeaves { request_id: 1 })
    );
    compare.leaves(1, some(), 1);
    assert_eq!(
        compare.poll_effect(),
        Some(request_digests(2, &some(), None))
    );
    compare.digests(
        2,
        [(1, 10), (2, 20), (3, 30)],
        [(1, 10), (2, 21), (4, 40)],
        Some(4),
        2,
    );
    assert_eq!(
        compare.poll_effect(),
        Some(request_digests(3, &some(), Some(4)))
    );
    compare.digests(3, [(5, 50)], [], None, 3);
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
    let pair = |mine, theirs| Pair { mine, theirs };
    let now = BTreeMap::from([
        (2, pair(Some(20), Some(21))),
        (3, pair(Some(30), Some(30))),
        (4, pair(None, Some(40))),
        (5, pair(Some(50), None)),
    ]);
    compare.rechecked(4, &now, 9);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Fetch {
            request_id: 5,
            keys: vec![2, 4]
        })
    );
    compare.brought(5, 2, 10);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Send {
            request_id: 6,
            keys: vec![(2, Some(21)), (5, None)]
        })
    );
    compare.sent(6, 2, 11);
    assert_eq!(
        compare.outcome(),
        Some(CompareTotals {
            differing: 3,
            brought: 2,
            sent: 2
        })
    );
}

/// The fingerprints of a key that both owners hold.
fn both(mine: u64, theirs: u64) -> Pair {
    Pair {
        mine: Some(mine),
        theirs: Some(theirs),
    }
}

#[test]
fn what_changes_between_two_comparisons_is_left_alone() {
    for mode in [Mode::Busy, Mode::Thorough] {
        let mut compare = Compare::<u8>::begin(mode, 0);
        compare.leaves(1, some(), 0);
        compare.handle_timeout(SAMPLE_AGAIN_MS);
        compare.leaves(2, some(), SAMPLE_AGAIN_MS);
        compare.digests(3, [(1, 10)], [(1, 11)], None, SAMPLE_AGAIN_MS);
        compare.handle_timeout(SAMPLE_AGAIN_MS + RECHECK_DELAY_MS);

        let now = BTreeMap::from([(1, both(10, 12))]);
        compare.rechecked(4, &now, SAMPLE_AGAIN_MS + RECHECK_DELAY_MS);
        assert_eq!(
            compare.outcome(),
            Some(CompareTotals::default()),
            "a write is under way"
        );
    }
}

#[test]
fn a_repair_by_a_third_owner_does_not_cancel_that_of_a_settled_partition() {
    let mut compare = Compare::<u8>::begin(Mode::Settled, 0);
    compare.leaves(1, some(), 0);
    compare.digests(2, [(1, 10), (2, 20)], [(1, 11), (2, 21)], None, 0);
    compare.handle_timeout(RECHECK_DELAY_MS);

    compare.rechecked(
        3,
        &BTreeMap::from([(1, both(10, 12)), (2, both(22, 22))]),
        RECHECK_DELAY_MS,
    );
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Fetch {
            request_id: 4,
            keys: vec![1]
        })
    );

    compare.brought(4, 1, RECHECK_DELAY_MS);
    assert_eq!(
        compare.poll_effect(),
        Some(ExchangeEffect::Send {
            request_id: 5,
            keys: vec![(1, Some(12))]
        })
    );
}

#[test]
fn a_comparison_whose_other_side_falls_silent_breaks_off() {
    let mut compare = Compare::<u8>::begin(Mode::Settled, 0);
    compare.refused(7);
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
    compare.leaves(1, some(), 9000);
    assert_eq!(compare.poll_effect(), None);
}

/// Two owners, whose merge takes the larger of two numbers.
struct Two([BTreeMap<u8, u64>; 2]);

impl Two {
    fn tree(&self, side: usize) -> Tree {
        let mut tree = Tree::default();
        self.0[side]
            .iter()
            .for_each(|(key, what)| tree.add(&[*key], *what));
        tree
    }

    fn page(&self, side: usize, leaves: Leaves, after: Option<u8>) -> Vec<(u8, u64)> {
        let of = |(key, what): (&u8, &u64)| (*key, *what);
        let behind =
            |(key, _): &(u8, u64)| after.is_none_or(|after| *key > after) && leaves.has(&[*key]);
        self.0[side].iter().map(of).filter(behind).collect()
    }

    fn compare(&mut self, page: usize) -> CompareTotals {
        let mut compare = Compare::begin(Mode::Settled, 0);
        let mut now_ms = 0;
        while !compare.has_ended() {
            match compare.poll_effect() {
                None => {
                    now_ms = compare.poll_timeout();
                    compare.handle_timeout(now_ms);
                }
                Some(ExchangeEffect::RequestLeaves { request_id }) => {
                    compare.leaves(request_id, self.tree(0).difference(&self.tree(1)), now_ms);
                }
                Some(ExchangeEffect::RequestDigests {
                    request_id,
                    scope,
                    after,
                }) => {
                    let leaves = scope.leaves;
                    let mut theirs = self.page(1, leaves, after);
                    let last = (theirs.len() > page).then(|| theirs[page - 1].0);
                    theirs.truncate(page);
                    let mut mine = self.page(0, leaves, after);
                    mine.retain(|(key, _)| last.is_none_or(|last| *key <= last));
                    compare.digests(request_id, mine, theirs, last, now_ms);
                }
                Some(ExchangeEffect::Recheck { request_id, keys }) => {
                    let pair = |key: &u8| Pair {
                        mine: self.0[0].get(key).copied(),
                        theirs: self.0[1].get(key).copied(),
                    };
                    let now = keys.iter().map(|key| (*key, pair(key))).collect();
                    compare.rechecked(request_id, &now, now_ms);
                }
                Some(ExchangeEffect::Fetch { request_id, keys }) => {
                    let mut changed = 0;
                    for key in keys {
                        let theirs = self.0[1][&key];
                        let mine = self.0[0].entry(key).or_default();
                        changed += usize::from(theirs > *mine);
                        *mine = theirs.max(*mine);
                    }
                    compare.brought(request_id, changed, now_ms);
                }
                Some(ExchangeEffect::Send { request_id, keys }) => {
                    let mut count = 0;
                    for (key, theirs) in keys {
                        let mine = self.0[0][&key];
                        if Some(mine) != theirs {
                            self.0[1].insert(key, mine);
                            count += 1;
                        }
                    }
                    compare.sent(request_id, count, now_ms);
                }
            }
        }
        compare.outcome().unwrap()
    }
}

proptest! {
    #[test]
    fn two_owners_hold_the_same_after_one_comparison_and_the_next_repairs_nothing(
        mine in proptest::collection::btree_map(any::<u8>(), 1..4_u64, 0..80),
        theirs in proptest::collection::btree_map(any::<u8>(), 1..4_u64, 0..80),
        page in 1..9_usize,
    ) {
        let mut all = mine.clone();
        for (key, what) in &theirs {
            let there = all.entry(*key).or_default();
            *there = (*there).max(*what);
        }
        let differing = all.keys().filter(|key| mine.get(*key) != theirs.get(*key)).count();
        let mut two = Two([mine, theirs]);
        prop_assert_eq!(two.compare(page).differing, differing);
        prop_assert_eq!(&two.0[0], &all);
        prop_assert_eq!(&two.0[1], &all);
        prop_assert_eq!(two.compare(page), CompareTotals::default(), "silent when nothing differs");
    }
}

#[test]
fn roots_of_what_was_never_compared_are_compared() {
    let mut ledger = Ledger::default();
    let begins = ledger.roots(ME, OTHER, SLOT, (root(1, false), root(2, false)), 0);
    assert_eq!(begins.is_some(), starts_comparison(ME, OTHER, SLOT));
}

#[test]
fn how_long_the_last_difference_lasted_is_known_once_both_are_the_same() {
    let mut ledger = Ledger::default();
    let mut roots = |mine, theirs, now_ms| {
        ledger.roots(
            ME,
            OTHER,
            SLOT,
            (root(mine, true), root(theirs, true)),
            now_ms,
        );
        ledger.healed_ms()
    };
    assert_eq!(
        [roots(1, 1, 5), roots(1, 2, 10), roots(3, 2, 4_000)],
        [None; 3],
        "nothing was healed yet"
    );
    assert_eq!(
        [roots(3, 3, 9_010), roots(3, 3, 20_000)],
        [Some(9_000); 2],
        "since it was found first"
    );
    roots(4, 3, 30_000);
    ledger.ended(OTHER, SLOT, Some(CompareTotals::default()), 0, 31_000);
    assert_eq!(
        ledger.healed_ms(),
        Some(9_000),
        "what was under way was no difference"
    );
}
