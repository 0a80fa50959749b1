//! A set of entry numbers, kept as ranges for each writer. It has no "last number": an earlier entry may arrive later, or never.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kv::causal::{Actor, Dot};

/// From the first number of each range to its last. No two ranges of one writer touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally(BTreeMap<(Actor, u64), u64>);

impl Tally {
    /// The writer's last range that begins at or below this number.
    fn range_below(&self, actor: Actor, number: u64) -> Option<(u64, u64)> {
        self.0.range((actor, 0)..=(actor, number)).next_back().map(|((_, first), last)| (*first, *last))
    }

    #[must_use]
    pub fn contains(&self, number: Dot) -> bool {
        self.range_below(number.actor, number.counter).is_some_and(|(_, last)| number.counter <= last)
    }

    pub fn add(&mut self, number: Dot) {
        self.add_range(number.actor, number.counter, number.counter);
    }

    fn add_range(&mut self, actor: Actor, mut first: u64, mut last: u64) {
        while let Some((from, to)) =
            self.range_below(actor, last.saturating_add(1)).filter(|(_, to)| to.saturating_add(1) >= first)
        {
            self.0.remove(&(actor, from));
            (first, last) = (first.min(from), last.max(to));
        }
        self.0.insert((actor, first), last);
    }

    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|((actor, first), last)| self.add_range(*actor, *first, *last));
    }

    pub fn iter(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().flat_map(|(&(actor, first), &last)| (first..=last).map(move |counter| Dot { actor, counter }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Actor, Dot, Tally};
    use ringfort_base::checksum;
    use ringfort_base::id::{Incarnation, NodeId};

    #[test]
    fn it_is_a_set_whatever_the_order_of_additions_and_merges() {
        let dot = |number: u64| Dot {
            actor: Actor { node: NodeId(number % 2), incarnation: Incarnation(1) },
            counter: number / 2,
        };
        for seed in 0..100_u8 {
            let (mut halves, mut set) = ([Tally::default(), Tally::default()], BTreeSet::new());
            for step in 0..seed {
                let number = dot(checksum::sha256_u64(&[&[seed, step]]) % 60);
                halves[usize::from(step % 2)].add(number);
                set.insert(number);
            }
            let ([mut merged, other], mut in_order) = (halves, Tally::default());
            merged.merge(&other);
            set.iter().for_each(|number| in_order.add(*number));
            assert_eq!((&merged, merged.iter().collect::<BTreeSet<_>>()), (&in_order, set.clone()), "seed {seed}");
            assert!((0..62).map(dot).all(|number| merged.contains(number) == set.contains(&number)), "seed {seed}");
        }
    }
}
