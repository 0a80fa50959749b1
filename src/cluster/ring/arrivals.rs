//! Counts the partition copies that still have to be transferred during rebalancing, for the
//! console and the command line.
//!
//! Counting the partitions in transition would give the wrong number. A transition ends as soon as
//! a read quorum has the data, and it also makes nodes merge partitions of which they already have
//! a copy.

use super::{ListView, RingView, is_counted_owner};
use ringfort_base::id::NodeId;

impl RingView {
    /// The number of partitions of which a node still has to receive data.
    pub fn arriving_at(&self, node: NodeId) -> usize {
        if self.missing_copies() == 0 {
            let transfer = self.transfers.iter().find(|transfer| transfer.to == node);
            return transfer.map_or(0, |transfer| transfer.partitions);
        }

        let partitions = self.partitions.iter();
        partitions
            .filter(|partition| is_arriving(&partition.now, partition.next.as_ref(), node))
            .count()
    }

    /// The number of partitions of which any owner still has to receive data.
    pub fn moving_partitions(&self) -> usize {
        match self.missing_copies() {
            0 => self.phases.both + self.phases.read_next,
            missing => missing,
        }
    }

    /// The number of partitions that one of the first three owners lacks. If a bucket's replica
    /// count `n` is not 3, data can be moving while this is 0; callers then count transitions
    /// instead.
    fn missing_copies(&self) -> usize {
        let partitions = self.partitions.iter();
        partitions
            .filter(|partition| awaits_copy(&partition.now, partition.next.as_ref()))
            .count()
    }
}

fn awaits_copy(now: &ListView, next: Option<&ListView>) -> bool {
    let owners = &next.unwrap_or(now).owners;
    owners.iter().any(|id| is_arriving(now, next, *id))
}

fn is_arriving(now: &ListView, next: Option<&ListView>, id: NodeId) -> bool {
    // A node beyond the first three owners counts as synced without holding the data of buckets
    // with three replicas, so its position must be checked too.
    let has_copy = |list: &ListView| is_counted_owner(list, id) && list.synced.contains(&id);
    let target = next.unwrap_or(now);
    is_counted_owner(target, id) && !has_copy(target) && !has_copy(now)
}

#[cfg(test)]
mod tests {
    use super::{ListView, NodeId, awaits_copy, is_arriving};

    fn list(owners: &[u64], synced: &[u64]) -> ListView {
        ListView {
            owners: owners.iter().copied().map(NodeId).collect(),
            synced: synced.iter().copied().map(NodeId).collect(),
            struck: false,
        }
    }

    #[test]
    fn a_partition_awaits_a_copy_until_every_owner_is_synced_in_any_phase() {
        let before = list(&[4, 1, 2], &[1, 2, 4]);
        let after = list(&[3, 1, 2], &[1, 2]);

        assert!(awaits_copy(&before, Some(&after)));
        assert!(awaits_copy(&after, None));
        assert!(!awaits_copy(&before, Some(&list(&[1, 2, 4], &[]))));
    }

    #[test]
    fn a_node_that_moves_up_from_fourth_owner_still_needs_a_copy() {
        let now = list(&[4, 1, 2, 3], &[1, 2, 3, 4]);
        let next = list(&[3, 1, 2], &[]);

        let arrives = [1, 2, 3, 4].map(|id| is_arriving(&now, Some(&next), NodeId(id)));
        assert_eq!(arrives, [false, false, true, false]);
    }
}
