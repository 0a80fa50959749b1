//! A set of change log entry numbers, stored as ranges. An entry number is a [`Dot`]: the entry's
//! writer (an [`Actor`]) and that writer's counter. Storing only each writer's highest counter is
//! not enough, because an entry with a lower counter may arrive later, or never.

use serde::{Deserialize, Serialize};

use crate::kv::causal::{Actor, Dot};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Range {
    actor: Actor,
    first: u64,
    last: u64,
}

impl Range {
    fn single(Dot { actor, counter }: Dot) -> Self {
        Self {
            actor,
            first: counter,
            last: counter,
        }
    }

    fn first_number(self) -> Dot {
        Dot {
            actor: self.actor,
            counter: self.first,
        }
    }
}

/// A set of entry numbers. Its ranges are sorted, and no two ranges of one writer overlap or are
/// adjacent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryNumberSet(Vec<Range>);

impl EntryNumberSet {
    /// Returns the indexes of the ranges of `actor` that overlap `first..=last`.
    fn overlapping_indexes(&self, actor: Actor, first: u64, last: u64) -> std::ops::Range<usize> {
        let start_index = self
            .0
            .partition_point(|range| (range.actor, range.last) < (actor, first));
        start_index
            ..self
                .0
                .partition_point(|range| (range.actor, range.first) <= (actor, last))
    }

    pub fn contains(&self, number: Dot) -> bool {
        !self
            .overlapping_indexes(number.actor, number.counter, number.counter)
            .is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self) -> u64 {
        self.0
            .iter()
            .map(|range| range.last - range.first + 1)
            .sum()
    }

    pub fn add(&mut self, number: Dot) {
        self.add_range(Range::single(number));
    }

    fn add_range(&mut self, added_range: Range) {
        let touching_indexes = self.overlapping_indexes(
            added_range.actor,
            added_range.first.saturating_sub(1),
            added_range.last.saturating_add(1),
        );
        let extend_to_cover = |merged_range: Range, range: &Range| Range {
            first: merged_range.first.min(range.first),
            last: merged_range.last.max(range.last),
            ..merged_range
        };
        let merged_range = self
            .0
            .get(touching_indexes.clone())
            .into_iter()
            .flatten()
            .fold(added_range, extend_to_cover);

        self.0.splice(touching_indexes, [merged_range]);
    }

    pub fn remove(&mut self, number: Dot) {
        self.remove_range(Range::single(number));
    }

    fn remove_range(&mut self, removed_range: Range) {
        let overlapping_indexes =
            self.overlapping_indexes(removed_range.actor, removed_range.first, removed_range.last);
        let ranges = self.0.get(overlapping_indexes.clone()).unwrap_or_default();

        let lower_remainder = ranges
            .first()
            .filter(|range| range.first < removed_range.first)
            .map(|range| Range {
                last: removed_range.first - 1,
                ..*range
            });
        let upper_remainder = ranges
            .last()
            .filter(|range| range.last > removed_range.last)
            .map(|range| Range {
                first: removed_range.last + 1,
                ..*range
            });

        self.0.splice(
            overlapping_indexes,
            lower_remainder.into_iter().chain(upper_remainder),
        );
    }

    pub fn merge(&mut self, other: &Self) {
        for range in &other.0 {
            self.add_range(*range);
        }
    }

    #[must_use]
    pub fn without(mut self, other: &Self) -> Self {
        for range in &other.0 {
            self.remove_range(*range);
        }
        self
    }

    pub fn intersection(&self, other: &Self) -> Self {
        self.clone().without(&self.clone().without(other))
    }

    /// Returns the ranges whose first number satisfies `predicate`.
    pub fn filter_ranges(&self, predicate: impl Fn(Dot) -> bool) -> Self {
        Self(
            self.0
                .iter()
                .copied()
                .filter(|range| predicate(range.first_number()))
                .collect(),
        )
    }

    /// The first number of each range.
    pub fn range_starts(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().map(|range| range.first_number())
    }

    pub fn iter(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().flat_map(|&Range { actor, first, last }| {
            (first..=last).map(move |counter| Dot { actor, counter })
        })
    }
}

impl FromIterator<Dot> for EntryNumberSet {
    fn from_iter<I: IntoIterator<Item = Dot>>(numbers: I) -> Self {
        let mut set = Self::default();
        for number in numbers {
            set.add(number);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::EntryNumberSet;
    use crate::kv::fixtures;
    use ringfort_base::checksum;

    #[test]
    fn the_ranges_behave_as_a_set_in_any_order_of_additions_and_merges() {
        let dot = |number: u64| fixtures::dot(number % 2, number / 2);
        for seed in 0..100_u8 {
            let mut halves = [EntryNumberSet::default(), EntryNumberSet::default()];
            let mut expected_set = BTreeSet::new();
            for step in 0..seed {
                let number = dot(checksum::sha256_u64(&[&[seed, step]]) % 60);
                halves[usize::from(step % 2)].add(number);
                expected_set.insert(number);
            }
            let [left, right] = &halves;
            let difference: EntryNumberSet = left
                .iter()
                .filter(|number| !right.contains(*number))
                .collect();
            let intersection: EntryNumberSet = left
                .iter()
                .filter(|number| right.contains(*number))
                .collect();
            assert_eq!(
                (left.clone().without(right), left.intersection(right)),
                (difference, intersection),
                "seed {seed}"
            );
            assert_eq!(left.count(), left.iter().count() as u64);
            let [mut merged, right] = halves;
            let mut added_in_order = EntryNumberSet::default();
            merged.merge(&right);
            expected_set
                .iter()
                .for_each(|number| added_in_order.add(*number));
            assert_eq!(
                (&merged, merged.iter().collect::<BTreeSet<_>>()),
                (&added_in_order, expected_set.clone()),
                "seed {seed}"
            );
            assert!(
                (0..62)
                    .map(dot)
                    .all(|number| merged.contains(number) == expected_set.contains(&number)),
                "seed {seed}"
            );
        }
    }
}
