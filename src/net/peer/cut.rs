//! Records which links to peers a test or fault injection has cut, to simulate a network partition.
//! A link has one connection for each *lane* (class of traffic). This file does no I/O.

use std::collections::BTreeMap;

use crate::wire::Lane;
use ringfort_base::id::NodeId;

/// The cut lanes of all peers. An entry in `lanes_by_node` overrides `default_lanes`.
#[derive(Debug, Default)]
pub(super) struct Cuts {
    default_lanes: CutLanes,
    lanes_by_node: BTreeMap<NodeId, CutLanes>,
}

/// Whether each lane is cut, in the order of [`Lane::ALL`].
type CutLanes = [bool; Lane::ALL.len()];

impl Cuts {
    pub(super) fn set(&mut self, lane: Option<Lane>, node: Option<NodeId>, should_cut: bool) {
        let apply = |lanes: &mut CutLanes| {
            for (is_cut, candidate) in lanes.iter_mut().zip(Lane::ALL) {
                if lane.is_none_or(|lane| lane == candidate) {
                    *is_cut = should_cut;
                }
            }
        };

        match node {
            Some(node) => apply(self.lanes_by_node.entry(node).or_insert(self.default_lanes)),
            None => {
                apply(&mut self.default_lanes);
                self.lanes_by_node.values_mut().for_each(apply);
            }
        }
    }

    pub(super) fn is_cut(&self, lane: Lane, node: NodeId) -> bool {
        let lanes = self.lanes_by_node.get(&node).unwrap_or(&self.default_lanes);
        lanes
            .iter()
            .zip(Lane::ALL)
            .any(|(is_cut, candidate)| *is_cut && candidate == lane)
    }
}

#[cfg(test)]
mod tests {
    use super::Cuts;
    use crate::wire::Lane;
    use ringfort_base::id::NodeId;

    #[test]
    fn cuts_can_be_set_and_cleared_for_one_or_all_lanes_and_nodes() {
        let mut cuts = Cuts::default();
        let mut check = |lane, node: Option<u64>, should_cut, expected: [bool; 4]| {
            cuts.set(lane, node.map(NodeId), should_cut);
            let is_link_cut = |lane, node| cuts.is_cut(lane, NodeId(node));
            let actual = [
                is_link_cut(Lane::Gossip, 2),
                is_link_cut(Lane::Gossip, 3),
                is_link_cut(Lane::Bulk, 2),
                is_link_cut(Lane::Bulk, 3),
            ];
            assert_eq!(actual, expected, "{lane:?} {node:?} {should_cut}");
        };
        check(Some(Lane::Gossip), None, true, [true, true, false, false]);
        check(None, Some(3), true, [true, true, false, true]);
        check(
            Some(Lane::Gossip),
            Some(2),
            false,
            [false, true, false, true],
        );
        check(None, Some(3), false, [false, false, false, false]);
        check(None, None, true, [true; 4]);
        check(Some(Lane::Bulk), None, false, [true, true, false, false]);
        check(None, None, false, [false; 4]);
    }
}
