//! Computes how many partitions each node gets, and how many owners of one partition a zone may
//! have.
//!
//! Webster's method of apportionment hands out the positions in the partitions' owner lists one by
//! one, like seats in a parliament. So an added node only takes partitions from the other nodes,
//! and a removed node only gives partitions to them. The shares of the other nodes never shift
//! among themselves.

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
    /// The number of nodes in each zone.
    zone_sizes: Vec<usize>,
}

impl Shares {
    pub(super) fn new(members: Vec<Member>) -> Self {
        let mut zone_sizes = BTreeMap::<usize, usize>::new();
        for member in &members {
            *zone_sizes.entry(member.zone).or_default() += 1;
        }
        Self {
            members,
            zone_sizes: zone_sizes.into_values().collect(),
        }
    }

    pub(super) fn zone_of(&self, node: usize) -> usize {
        self.members
            .get(node)
            .map(|member| member.zone)
            .unwrap_or_default()
    }

    /// Returns each zone's minimum and maximum number of owners in a list of length `list_len`. The
    /// owners are spread as evenly as the zones' sizes allow.
    fn zone_bounds(&self, list_len: usize) -> Vec<(usize, usize)> {
        let has_room = |max: usize| {
            self.zone_sizes
                .iter()
                .map(|size| max.min(*size))
                .sum::<usize>()
                >= list_len
        };
        let max = (1..list_len).find(|&max| has_room(max)).unwrap_or(list_len);
        self.zone_sizes
            .iter()
            .map(|&size| (size.min(max.saturating_sub(1)), size.min(max)))
            .collect()
    }

    /// Returns how many more owners each zone may add to `owners` in a list of length `list_len`.
    /// Enforcing each zone's maximum also meets its minimum. Positions that are filled one at a
    /// time fill the zones evenly. When three positions are filled at once from two zones, a
    /// maximum of two owners for one zone leaves at least one owner for the other zone.
    pub(super) fn room_by_zone(&self, list_len: usize, owners: &[usize]) -> Vec<usize> {
        let owners_in_zone = |zone| {
            owners
                .iter()
                .filter(|&&owner| self.zone_of(owner) == zone)
                .count()
        };
        self.zone_bounds(list_len)
            .into_iter()
            .enumerate()
            .map(|(zone, (_, max))| max.saturating_sub(owners_in_zone(zone)))
            .collect()
    }

    /// Returns for each node the number of partitions in which it gets one of the first `list_len`
    /// positions.
    pub(super) fn apportion(&self, list_len: usize) -> Vec<usize> {
        self.apportion_with_limits(list_len, &vec![PARTITIONS; self.members.len()])
    }

    /// Like [`Self::apportion`], with a limit for each node.
    pub(super) fn apportion_with_limits(
        &self,
        list_len: usize,
        node_limits: &[usize],
    ) -> Vec<usize> {
        let zone_bounds = self.zone_bounds(list_len);
        let mut seats_by_zone = vec![0; zone_bounds.len()];
        let mut seats = vec![0; self.members.len()];

        for seats_left in (1..=list_len * PARTITIONS).rev() {
            let seats_owed = |zone: usize| {
                let (min, _) = zone_bounds.get(zone).copied().unwrap_or_default();
                (min * PARTITIONS)
                    .saturating_sub(seats_by_zone.get(zone).copied().unwrap_or_default())
            };
            // Once the zones below their minimum need all remaining seats, only those zones get
            // seats.
            let are_all_seats_owed =
                (0..seats_by_zone.len()).map(seats_owed).sum::<usize>() >= seats_left;
            let may_take_seat = |node: usize, zone: usize| {
                let (_, limit) = zone_bounds.get(zone).copied().unwrap_or_default();
                seats_by_zone
                    .get(zone)
                    .is_some_and(|count| *count < limit * PARTITIONS)
                    && seats.get(node) < node_limits.get(node)
                    && (!are_all_seats_owed || seats_owed(zone) > 0)
            };

            let candidates = self.members.iter().zip(&seats).enumerate();
            let winner = candidates
                .filter(|(node, (member, _))| may_take_seat(*node, member.zone))
                .max_by(|(a, left), (b, right)| {
                    // The first node wins a tie, regardless of the other nodes.
                    compare_quotients(*left, *right).then(b.cmp(a))
                });
            let Some((node, (member, _))) = winner else {
                break;
            };

            let zone = member.zone;
            if let Some(count) = seats_by_zone.get_mut(zone) {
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
    fn shares_follow_weights_within_the_limits_of_nodes_and_zones() {
        assert_eq!(
            shares(&[(0, 1), (0, 1), (0, 1), (0, 1), (0, 2)]).apportion(3),
            [128, 128, 128, 128, 256]
        );
        assert_eq!(
            shares(&[(0, 9), (0, 1), (0, 1), (0, 1)]).apportion(3),
            [256, 171, 171, 170]
        );
        // With three zones, each zone has one owner of every partition, whatever its weight.
        assert_eq!(
            shares(&[(0, 1), (1, 1), (2, 1), (2, 3)]).apportion(3),
            [256, 256, 64, 192]
        );
        // With two zones, every partition has two owners in one zone and one owner in the other.
        assert_eq!(
            shares(&[(0, 1), (1, 9), (1, 9), (1, 9)]).apportion(3),
            [256, 171, 171, 170]
        );
        assert_eq!(
            shares(&[(0, 1), (0, 1), (1, 1), (1, 1)]).apportion(3),
            [192, 192, 192, 192]
        );
    }

    #[test]
    fn owners_are_spread_over_zones_as_evenly_as_zone_sizes_allow() {
        let uneven_zones = shares(&[(0, 1), (1, 1), (1, 1), (1, 1), (2, 1), (2, 1)]);
        assert_eq!(uneven_zones.room_by_zone(3, &[]), [1, 1, 1]);
        assert_eq!(uneven_zones.room_by_zone(3, &[0]), [0, 1, 1]);
        assert_eq!(uneven_zones.room_by_zone(5, &[0, 1, 4]), [0, 1, 1]);
        assert_eq!(uneven_zones.room_by_zone(6, &[]), [1, 3, 2]);
        assert_eq!(uneven_zones.zone_bounds(5), [(1, 1), (1, 2), (1, 2)]);
        assert_eq!(
            shares(&[(0, 1), (0, 1), (1, 1)]).room_by_zone(3, &[]),
            [2, 1]
        );
    }
}
