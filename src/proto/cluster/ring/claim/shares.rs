//! Computes how many partitions each node gets, and how many owners of one partition a zone may
//! have.
//!
//! Webster's method of apportionment gives out the partitions one by one, like seats. So an added
//! node only takes from the others, and a removed node only gives to them. No share moves between
//! the others.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use ringfort_base::limits::PARTITIONS;

#[derive(Debug, Clone, Copy)]
pub(super) struct Member {
    pub(super) zone: usize,
    pub(super) weight: u64,
}

pub(super) struct Shares {
    pub(super) members: Vec<Member>,
    sizes: Vec<usize>,
}

impl Shares {
    pub(super) fn new(members: Vec<Member>) -> Self {
        let mut sizes = BTreeMap::<usize, usize>::new();
        for member in &members {
            *sizes.entry(member.zone).or_default() += 1;
        }
        Self {
            members,
            sizes: sizes.into_values().collect(),
        }
    }

    pub(super) fn zone(&self, node: usize) -> usize {
        self.members
            .get(node)
            .map(|member| member.zone)
            .unwrap_or_default()
    }

    /// The minimum and maximum owners of each zone among the first `len` of a list: as even as the
    /// zones' sizes allow.
    fn bounds(&self, len: usize) -> Vec<(usize, usize)> {
        let has_room =
            |max: usize| self.sizes.iter().map(|size| max.min(*size)).sum::<usize>() >= len;
        let max = (1..len).find(|&max| has_room(max)).unwrap_or(len);
        self.sizes
            .iter()
            .map(|&size| (size.min(max.saturating_sub(1)), size.min(max)))
            .collect()
    }

    /// How many more owners each zone may add to `owners` in a list of `len`. Checking the maximum
    /// is enough. Single positions fill the zones level by level, and when three are taken at once,
    /// two zones that may have two each get at least one.
    pub(super) fn room(&self, len: usize, owners: &[usize]) -> Vec<usize> {
        let count = |zone| {
            owners
                .iter()
                .filter(|&&owner| self.zone(owner) == zone)
                .count()
        };
        self.bounds(len)
            .into_iter()
            .enumerate()
            .map(|(zone, (_, max))| max.saturating_sub(count(zone)))
            .collect()
    }

    /// Each node's share of the first `len` positions.
    pub(super) fn of(&self, len: usize) -> Vec<usize> {
        self.within(len, &vec![PARTITIONS; self.members.len()])
    }

    /// Like [`Self::of`], with a limit for each node.
    pub(super) fn within(&self, len: usize, max: &[usize]) -> Vec<usize> {
        let bounds = self.bounds(len);
        let mut zones = vec![0; bounds.len()];
        let mut seats = vec![0; self.members.len()];

        for left in (1..=len * PARTITIONS).rev() {
            let owed = |zone: usize| {
                let (min, _) = bounds.get(zone).copied().unwrap_or_default();
                (min * PARTITIONS).saturating_sub(zones.get(zone).copied().unwrap_or_default())
            };
            // All remaining seats are owed to zones below their minimum.
            let owed_only = (0..zones.len()).map(owed).sum::<usize>() >= left;
            let may_take_seat = |node: usize, zone: usize| {
                let (_, limit) = bounds.get(zone).copied().unwrap_or_default();
                zones
                    .get(zone)
                    .is_some_and(|count| *count < limit * PARTITIONS)
                    && seats.get(node) < max.get(node)
                    && (!owed_only || owed(zone) > 0)
            };

            let all = self.members.iter().zip(&seats).enumerate();
            let next = all
                .filter(|(node, (member, _))| may_take_seat(*node, member.zone))
                .max_by(|(a, left), (b, right)| {
                    // The first node wins a tie, regardless of the other nodes.
                    compare_quotients(*left, *right).then(b.cmp(a))
                });
            let Some((node, (member, _))) = next else {
                break;
            };

            let zone = member.zone;
            if let Some(count) = zones.get_mut(zone) {
                *count += 1;
            }
            if let Some(count) = seats.get_mut(node) {
                *count += 1;
            }
        }
        seats
    }
}

/// Compares two nodes by Webster's quotient, weight / (seats + 1/2), without a division.
fn compare_quotients((a, a_seats): (&Member, &usize), (b, b_seats): (&Member, &usize)) -> Ordering {
    let divisor = |seats: usize| u64::try_from(2 * seats + 1).unwrap_or(u64::MAX);
    a.weight
        .saturating_mul(divisor(*b_seats))
        .cmp(&b.weight.saturating_mul(divisor(*a_seats)))
}

#[cfg(test)]
mod tests {
    use super::{Member, Shares};

    fn shares(members: &[(usize, u64)]) -> Shares {
        Shares::new(
            members
                .iter()
                .map(|&(zone, weight)| Member { zone, weight })
                .collect(),
        )
    }

    #[test]
    fn seats_follow_weights_within_what_one_node_and_one_zone_can_have() {
        assert_eq!(
            shares(&[(0, 1), (0, 1), (0, 1), (0, 1), (0, 2)]).of(3),
            [128, 128, 128, 128, 256]
        );
        assert_eq!(
            shares(&[(0, 9), (0, 1), (0, 1), (0, 1)]).of(3),
            [256, 171, 171, 170]
        );
        // Three zones: each has one owner of every partition, whatever it weighs.
        assert_eq!(
            shares(&[(0, 1), (1, 1), (2, 1), (2, 3)]).of(3),
            [256, 256, 64, 192]
        );
        // Two zones: each has at least one owner of every partition, and one of them has two.
        assert_eq!(
            shares(&[(0, 1), (1, 9), (1, 9), (1, 9)]).of(3),
            [256, 171, 171, 170]
        );
        assert_eq!(
            shares(&[(0, 1), (0, 1), (1, 1), (1, 1)]).of(3),
            [192, 192, 192, 192]
        );
    }

    #[test]
    fn zones_are_as_even_as_they_are_large() {
        let all = shares(&[(0, 1), (1, 1), (1, 1), (1, 1), (2, 1), (2, 1)]);
        assert_eq!(all.room(3, &[]), [1, 1, 1]);
        assert_eq!(all.room(3, &[0]), [0, 1, 1]);
        assert_eq!(all.room(5, &[0, 1, 4]), [0, 1, 1]);
        assert_eq!(all.room(6, &[]), [1, 3, 2]);
        assert_eq!(all.bounds(5), [(1, 1), (1, 2), (1, 2)]);
        assert_eq!(shares(&[(0, 1), (0, 1), (1, 1)]).room(3, &[]), [2, 1]);
    }
}
