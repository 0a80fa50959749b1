//! Counts the partition copies that still have to be transferred during rebalancing, for the
//! console and the command line.
//!
//! This count differs from the number of partitions that are changing owners. A change of owners
//! ends as soon as a read quorum has the data, so copies can still be missing afterwards.
//! Conversely, no copy is missing during a change whose new owners all have one already.

use super::{ListView, RingView, is_counted_owner};
use ringfort_base::id::NodeId;

impl RingView {
    /// The number of partitions that `node` has yet to receive. While `incomplete_partition_count`
    /// is above 0, only partitions that have `node` among their first three owners count. After
    /// that, all partitions of `node`'s pending transfer count.
    pub fn arriving_at(&self, node: NodeId) -> usize {
        if self.incomplete_partition_count() == 0 {
            let transfer = self.transfers.iter().find(|transfer| transfer.to == node);
            return transfer.map_or(0, |transfer| transfer.partitions);
        }

        let partitions = self.partitions.iter();
        partitions
            .filter(|partition| node_needs_copy(&partition.current, partition.next.as_ref(), node))
            .count()
    }

    /// Returns `incomplete_partition_count`, or if that is 0, the number of partitions that are
    /// changing owners.
    pub fn moving_partition_count(&self) -> usize {
        match self.incomplete_partition_count() {
            0 => self.phases.dual_write + self.phases.read_next,
            incomplete_count => incomplete_count,
        }
    }

    /// The number of partitions whose data is missing on one of their first three owners. Three is
    /// the default replica count. Buckets with more replicas may still be moving data when this is
    /// 0.
    fn incomplete_partition_count(&self) -> usize {
        let partitions = self.partitions.iter();
        partitions
            .filter(|partition| any_owner_needs_copy(&partition.current, partition.next.as_ref()))
            .count()
    }
}

fn any_owner_needs_copy(current: &ListView, next: Option<&ListView>) -> bool {
    let owners = &next.unwrap_or(current).owners;
    owners.iter().any(|id| node_needs_copy(current, next, *id))
}

/// Whether node `id` is to be one of a partition's first three owners, but lacks its data.
/// `current` lists the partition's owners now, and `next` lists its future owners during a change.
fn node_needs_copy(current: &ListView, next: Option<&ListView>, id: NodeId) -> bool {
    // `synced` alone is not enough. A bucket with three replicas uses only the first three owners.
    // So a fourth or later owner can be synced without holding any data of that bucket.
    let has_copy = |list: &ListView| is_counted_owner(list, id) && list.synced.contains(&id);
    let target = next.unwrap_or(current);
    is_counted_owner(target, id) && !has_copy(target) && !has_copy(current)
}

#[cfg(test)]
mod tests {
    use super::{ListView, NodeId, any_owner_needs_copy, node_needs_copy};

    fn list(owners: &[u64], synced: &[u64]) -> ListView {
        ListView {
            owners: owners.iter().copied().map(NodeId).collect(),
            synced: synced.iter().copied().map(NodeId).collect(),
            has_lost_owners: false,
        }
    }

    #[test]
    fn a_partition_needs_a_copy_until_every_owner_is_synced_in_either_list() {
        let before = list(&[4, 1, 2], &[1, 2, 4]);
        let after = list(&[3, 1, 2], &[1, 2]);

        assert!(any_owner_needs_copy(&before, Some(&after)));
        assert!(any_owner_needs_copy(&after, None));
        assert!(!any_owner_needs_copy(&before, Some(&list(&[1, 2, 4], &[]))));
    }

    #[test]
    fn a_node_that_moves_up_from_fourth_owner_still_needs_a_copy() {
        let current = list(&[4, 1, 2, 3], &[1, 2, 3, 4]);
        let next = list(&[3, 1, 2], &[]);

        let needs_copy = [1, 2, 3, 4].map(|id| node_needs_copy(&current, Some(&next), NodeId(id)));
        assert_eq!(needs_copy, [false, false, true, false]);
    }
}
