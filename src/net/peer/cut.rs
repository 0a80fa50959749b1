//! Records which connections to peers are *cut*. A test or fault injection cuts a connection to
//! simulate a network partition: its traffic is silently dropped. Each peer has one connection for
//! each *lane* (class of traffic). This file does no I/O.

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
    /// Cuts or restores connections. `None` selects all lanes, or all nodes.
    pub(super) fn set(&mut self, lane: Option<Lane>, node: Option<NodeId>, should_cut: bool) {
        let update_lanes = |lanes: &mut CutLanes| {
            for (is_cut, candidate_lane) in lanes.iter_mut().zip(Lane::ALL) {
                if lane.is_none_or(|lane| lane == candidate_lane) {
                    *is_cut = should_cut;
                }
            }
        };

        match node {
            Some(node) => {
                update_lanes(self.lanes_by_node.entry(node).or_insert(self.default_lanes))
            }
            None => {
                update_lanes(&mut self.default_lanes);
                self.lanes_by_node.values_mut().for_each(update_lanes);
            }
        }
    }

    pub(super) fn is_cut(&self, lane: Lane, node: NodeId) -> bool {
        let lanes = self.lanes_by_node.get(&node).unwrap_or(&self.default_lanes);
        lanes
            .iter()
            .zip(Lane::ALL)
            .any(|(is_cut, candidate_lane)| *is_cut && candidate_lane == lane)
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
        let mut set_and_check = |lane, node: Option<u64>, should_cut, expected_cuts: [bool; 4]| {
            cuts.set(lane, node.map(NodeId), should_cut);
            let is_lane_cut = |lane, node| cuts.is_cut(lane, NodeId(node));
            let actual = [
                is_lane_cut(Lane::Gossip, 2),
                is_lane_cut(Lane::Gossip, 3),
                is_lane_cut(Lane::Bulk, 2),
                is_lane_cut(Lane::Bulk, 3),
            ];
            assert_eq!(actual, expected_cuts, "{lane:?} {node:?} {should_cut}");
        };
        set_and_check(Some(Lane::Gossip), None, true, [true, true, false, false]);
        set_and_check(None, Some(3), true, [true, true, false, true]);
        set_and_check(
            Some(Lane::Gossip),
            Some(2),
            false,
            [false, true, false, true],
        );
        set_and_check(None, Some(3), false, [false, false, false, false]);
        set_and_check(None, None, true, [true; 4]);
        set_and_check(Some(Lane::Bulk), None, false, [true, true, false, false]);
        set_and_check(None, None, false, [false; 4]);
    }
}
