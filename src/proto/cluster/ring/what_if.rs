//! Previews a change of machines with the code that plans real ones. It stages nothing.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ring::layout::{Candidate, Layout};
use crate::cluster::ring::numbers::BucketNumbers;
use crate::cluster::ring::plan::Plan;
use crate::cluster::ring::survives::Survives;
use ringfort_base::id::NodeId;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RingChange {
    Join(Candidate),
    Lose(NodeId),
    Weigh(NodeId, u32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeOutcome {
    /// Nodes that own something, before and after.
    pub nodes: [usize; 2],
    /// Copies of partitions that go to new owners.
    pub copies: usize,
    /// The failures that the cluster survives before the change.
    pub before: Survives,
    /// The same after all data has moved.
    pub after: Survives,
}

/// Applies the change to the layout as it will be after all transitions. `None` if no owner would
/// remain, or the node is not in the layout.
pub fn attempt(
    layout: &Layout,
    live: &BTreeSet<NodeId>,
    numbers: &[BucketNumbers],
    change: &RingChange,
) -> Option<ChangeOutcome> {
    let layout = &layout.when_done();
    let mut nodes = layout.nodes.clone();
    let mut live = live.clone();

    match change {
        RingChange::Join(candidate) => {
            let highest_id = layout
                .nodes
                .keys()
                .chain(live.iter())
                .map(|node| node.0)
                .max();
            let new = NodeId(highest_id.unwrap_or(0) + 1);
            nodes.insert(new, candidate.clone());
            live.insert(new);
        }
        RingChange::Lose(node) => {
            nodes.remove(node)?;
            live.remove(node);
        }
        RingChange::Weigh(node, weight) => nodes.get_mut(node)?.weight = *weight,
    }

    let count_owners =
        |nodes: &BTreeMap<NodeId, Candidate>| nodes.values().filter(|node| node.weight > 0).count();
    let owners = [count_owners(&layout.nodes), count_owners(&nodes)];
    if owners.contains(&0) {
        return None;
    }

    let preview = Plan::new(layout, nodes).preview(layout, &live, numbers);
    Some(ChangeOutcome {
        nodes: owners,
        copies: preview.moves.len(),
        before: preview.before,
        after: preview.after,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::{RingChange, attempt};
    use crate::cluster::ring::layout::{Candidate, Layout};
    use crate::cluster::ring::numbers::BucketNumbers;
    use crate::cluster::ring::plan::Plan;
    use ringfort_base::id::NodeId;

    #[test]
    fn a_join_moves_a_fair_share_and_who_is_not_there_cannot_go() {
        let candidate = || Candidate {
            zone: "a".to_owned(),
            weight: 100,
        };
        let alone = Layout::first(NodeId(1), candidate());
        let all: BTreeMap<NodeId, Candidate> =
            (1..=4).map(|node| (NodeId(node), candidate())).collect();
        let live: BTreeSet<NodeId> = all.keys().copied().collect();
        let mut four = alone.clone();
        four.commit(Plan::new(&alone, all), &[BucketNumbers::default()])
            .unwrap();
        let outcome = attempt(
            &four,
            &live,
            &[BucketNumbers::default()],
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
            attempt(&four, &live, &[], &RingChange::Weigh(NodeId(2), 100))
                .unwrap()
                .copies,
            0
        );
        assert_eq!(
            attempt(&four, &live, &[], &RingChange::Lose(NodeId(9))),
            None
        );
        assert_eq!(
            attempt(
                &alone,
                &BTreeSet::from([NodeId(1)]),
                &[],
                &RingChange::Lose(NodeId(1))
            ),
            None
        );
    }
}
