//! Computes each node's share (its number of partitions), and how many owners of one partition may
//! be in the same zone. A zone is a failure domain.
//!
//! Each position in a partition's list of owners is a *seat*. Webster's method of apportionment
//! assigns the seats to nodes one by one, by weight. With this method, adding a node only takes
//! seats from the other nodes, and removing a node only gives seats to them. In both cases, no seat
//! moves from one unchanged node to another.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use ringfort_base::limits::PARTITIONS;

#[derive(Debug, Clone, Copy)]
pub(super) struct WeightedNode {
    pub(super) zone_index: usize,
    pub(super) weight: u64,
}

pub(super) struct Shares {
    pub(super) nodes: Vec<WeightedNode>,
    /// The number of nodes in each zone.
    zone_sizes: Vec<usize>,
}

impl Shares {
    pub(super) fn new(nodes: Vec<WeightedNode>) -> Self {
        let mut zone_sizes = BTreeMap::<usize, usize>::new();
        for member in &nodes {
            *zone_sizes.entry(member.zone_index).or_default() += 1;
        }
        Self {
            nodes,
            zone_sizes: zone_sizes.into_values().collect(),
        }
    }

    pub(super) fn zone_of(&self, node: usize) -> usize {
        self.nodes
            .get(node)
            .map(|member| member.zone_index)
            .unwrap_or_default()
    }

    /// Returns each zone's minimum and maximum number of owners in a list of length `list_len`. The
    /// owners are spread as evenly as the zones' sizes allow.
    fn zone_bounds(&self, list_len: usize) -> Vec<(usize, usize)> {
        let can_fill_list = |max: usize| {
            self.zone_sizes
                .iter()
                .map(|size| max.min(*size))
                .sum::<usize>()
                >= list_len
        };
        let max = (1..list_len)
            .find(|&max| can_fill_list(max))
            .unwrap_or(list_len);
        self.zone_sizes
            .iter()
            .map(|&size| (size.min(max.saturating_sub(1)), size.min(max)))
            .collect()
    }

    /// Returns how many more owners each zone may add to `owners` in a list of length `list_len`.
    ///
    /// The minimums from `zone_bounds` need no separate check, because callers fill a list in one
    /// of two ways:
    /// - One position at a time. The maximum rises only after every zone has reached it or run out
    ///   of nodes, and the old maximum becomes the new minimum.
    /// - The first three positions at once. The minimum matters only if there are two zones. Each
    ///   of them may then fill at most two positions, so the other fills at least one.
    pub(super) fn capacity_by_zone(&self, list_len: usize, owners: &[usize]) -> Vec<usize> {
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

    /// Returns each node's share: the number of partitions in which the node gets one of the first
    /// `list_len` positions.
    pub(super) fn apportion(&self, list_len: usize) -> Vec<usize> {
        self.apportion_with_limits(list_len, &vec![PARTITIONS; self.nodes.len()])
    }

    /// Like [`Self::apportion`], but caps each node's share at its entry in `node_limits`.
    pub(super) fn apportion_with_limits(
        &self,
        list_len: usize,
        node_limits: &[usize],
    ) -> Vec<usize> {
        let zone_bounds = self.zone_bounds(list_len);
        let mut seats_by_zone = vec![0; zone_bounds.len()];
        let mut seats_by_node = vec![0; self.nodes.len()];

        for seats_left in (1..=list_len * PARTITIONS).rev() {
            let seats_below_minimum = |zone: usize| {
                let (min, _) = zone_bounds.get(zone).copied().unwrap_or_default();
                (min * PARTITIONS)
                    .saturating_sub(seats_by_zone.get(zone).copied().unwrap_or_default())
            };
            // Once the zones need all remaining seats to reach their minimums, only zones below
            // their minimum get seats.
            let are_all_seats_reserved = (0..seats_by_zone.len())
                .map(seats_below_minimum)
                .sum::<usize>()
                >= seats_left;
            let may_take_seat = |node: usize, zone: usize| {
                let (_, zone_owners_max) = zone_bounds.get(zone).copied().unwrap_or_default();
                seats_by_zone
                    .get(zone)
                    .is_some_and(|count| *count < zone_owners_max * PARTITIONS)
                    && seats_by_node.get(node) < node_limits.get(node)
                    && (!are_all_seats_reserved || seats_below_minimum(zone) > 0)
            };

            let candidates = self.nodes.iter().zip(&seats_by_node).enumerate();
            let winner = candidates
                .filter(|(node, (member, _))| may_take_seat(*node, member.zone_index))
                .max_by(|(a, left), (b, right)| {
                    // The lower node index wins a tie, so the order of two nodes does not depend on
                    // any other node.
                    compare_quotients(*left, *right).then(b.cmp(a))
                });
            let Some((node, (member, _))) = winner else {
                break;
            };

            let zone = member.zone_index;
            if let Some(count) = seats_by_zone.get_mut(zone) {
                *count += 1;
            }
            if let Some(count) = seats_by_node.get_mut(node) {
                *count += 1;
            }
        }
        seats_by_node
    }
}

/// Compares two nodes by Webster's quotient, weight / (seats + 1/2), without a division.
fn compare_quotients(
    (a, a_seats): (&WeightedNode, &usize),
    (b, b_seats): (&WeightedNode, &usize),
) -> Ordering {
    let divisor = |seats: usize| u64::try_from(2 * seats + 1).unwrap_or(u64::MAX);
    a.weight
        .saturating_mul(divisor(*b_seats))
        .cmp(&b.weight.saturating_mul(divisor(*a_seats)))
}

#[cfg(test)]
mod tests {
    use super::{Shares, WeightedNode};

    fn shares(members: &[(usize, u64)]) -> Shares {
        Shares::new(
            members
                .iter()
                .map(|&(zone_index, weight)| WeightedNode { zone_index, weight })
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
        // With three zones, each zone has one owner of every partition, regardless of weights.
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
        assert_eq!(uneven_zones.capacity_by_zone(3, &[]), [1, 1, 1]);
        assert_eq!(uneven_zones.capacity_by_zone(3, &[0]), [0, 1, 1]);
        assert_eq!(uneven_zones.capacity_by_zone(5, &[0, 1, 4]), [0, 1, 1]);
        assert_eq!(uneven_zones.capacity_by_zone(6, &[]), [1, 3, 2]);
        assert_eq!(uneven_zones.zone_bounds(5), [(1, 1), (1, 2), (1, 2)]);
        assert_eq!(
            shares(&[(0, 1), (0, 1), (1, 1)]).capacity_by_zone(3, &[]),
            [2, 1]
        );
    }
}
