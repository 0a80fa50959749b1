//! Previews the effect of adding, removing or reweighting a node. The preview uses the same code
//! that plans real changes, but does not modify the layout (the assignment of partitions to nodes).

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::layout::{Candidate, Layout};
use crate::cluster::ring::numbers::BucketReplication;
use crate::cluster::ring::plan::Plan;
use crate::cluster::ring::survives::FaultTolerance;
use ringfort_base::id::NodeId;

/// A hypothetical change to the cluster's nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RingChange {
    /// Adds a new node with this zone and weight.
    Join(Candidate),
    /// Removes the node from the cluster.
    Lose(NodeId),
    /// Sets the node's weight, which is its relative share of the partitions.
    Weigh(NodeId, u32),
}

/// The predicted effect of a `RingChange`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeOutcome {
    /// The number of nodes that own partitions, before and after the change.
    pub nodes: [usize; 2],
    /// The number of partition copies that must be transferred to new owners.
    pub copies: usize,
    /// The failures that the cluster survives before the change.
    pub before: FaultTolerance,
    /// The failures that the cluster survives after all data has moved.
    pub after: FaultTolerance,
}

/// Simulates the change. It starts from `layout` as it will be once all ownership changes in
/// progress are complete. Returns `None` if the node to remove or reweight is not in the layout, or
/// if the cluster would have no data owner either before or after the change.
pub fn simulate(
    layout: &Layout,
    live_nodes: &BTreeSet<NodeId>,
    replication_settings: &[BucketReplication],
    change: &RingChange,
) -> Option<ChangeOutcome> {
    let layout = &layout.after_transitions();
    let mut candidates = layout.candidates.clone();
    let mut live_nodes = live_nodes.clone();

    match change {
        RingChange::Join(candidate) => {
            let highest_id = layout
                .candidates
                .keys()
                .chain(live_nodes.iter())
                .map(|node| node.0)
                .max();
            let new_node = NodeId(highest_id.unwrap_or(0) + 1);
            candidates.insert(new_node, candidate.clone());
            live_nodes.insert(new_node);
        }
        RingChange::Lose(node) => {
            candidates.remove(node)?;
            live_nodes.remove(node);
        }
        RingChange::Weigh(node, weight) => candidates.get_mut(node)?.weight = *weight,
    }

    let count_owners = |candidates: &BTreeMap<NodeId, Candidate>| {
        candidates.values().filter(|node| node.weight > 0).count()
    };
    let owner_counts = [count_owners(&layout.candidates), count_owners(&candidates)];
    if owner_counts.contains(&0) {
        return None;
    }

    let preview = Plan::new(layout, candidates).preview(layout, &live_nodes, replication_settings);
    Some(ChangeOutcome {
        nodes: owner_counts,
        copies: preview.moves.len(),
        before: preview.tolerance_before,
        after: preview.tolerance_after,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::{RingChange, simulate};
    use crate::cluster::ring::layout::{Candidate, Layout};
    use crate::cluster::ring::numbers::BucketReplication;
    use crate::cluster::ring::plan::Plan;
    use ringfort_base::id::NodeId;

    #[test]
    fn a_join_moves_a_fair_share_and_an_unknown_or_last_node_cannot_be_removed() {
        let candidate = || Candidate {
            zone: "a".to_owned(),
            weight: 100,
        };
        let one_node_layout = Layout::single_node(NodeId(1), candidate());
        let candidates: BTreeMap<NodeId, Candidate> =
            (1..=4).map(|node| (NodeId(node), candidate())).collect();
        let live_nodes: BTreeSet<NodeId> = candidates.keys().copied().collect();
        let mut four_node_layout = one_node_layout.clone();
        four_node_layout
            .commit_plan(
                Plan::new(&one_node_layout, candidates),
                &[BucketReplication::default()],
            )
            .unwrap();
        let outcome = simulate(
            &four_node_layout,
            &live_nodes,
            &[BucketReplication::default()],
            &RingChange::Join(candidate()),
        )
        .unwrap();
        assert_eq!(outcome.nodes, [4, 5]);
        assert!(
            (150..=160).contains(&outcome.copies),
            "256 × 3 / 5 of them: {}",
            outcome.copies
        );
        assert_eq!(
            simulate(
                &four_node_layout,
                &live_nodes,
                &[],
                &RingChange::Weigh(NodeId(2), 100)
            )
            .unwrap()
            .copies,
            0
        );
        assert_eq!(
            simulate(
                &four_node_layout,
                &live_nodes,
                &[],
                &RingChange::Lose(NodeId(9))
            ),
            None
        );
        assert_eq!(
            simulate(
                &one_node_layout,
                &BTreeSet::from([NodeId(1)]),
                &[],
                &RingChange::Lose(NodeId(1))
            ),
            None
        );
    }
}
