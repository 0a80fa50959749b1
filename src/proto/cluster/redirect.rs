//! Ranks the nodes that a client device can connect to. Nodes in the device's zone rank above all
//! others. The next criterion is the load: less loaded nodes rank higher. Ties are broken by a hash
//! of the device address and the node id. So devices spread over the nodes, and each device returns
//! to the same node.

use ringfort_base::checksum;
use ringfort_base::id::NodeId;
use ringfort_base::limits::LOAD_STEP_PERCENT;

/// A node that serves clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub node: NodeId,
    pub url: String,
    pub zone: String,
    /// The node's reported load, in per cent.
    pub load_percent: u8,
}

/// Sorts the candidates, the best first. `zone` is the zone nearest to the device.
pub fn sort_by_preference(candidates: &mut [Candidate], zone: &str, device_address: &[u8]) {
    candidates.sort_by_cached_key(|candidate| {
        let Candidate {
            node,
            zone: candidate_zone,
            load_percent,
            ..
        } = candidate;
        // Loads are compared in steps of `LOAD_STEP_PERCENT`, so similar loads tie and this hash
        // decides. Otherwise a briefly idle node would attract all devices.
        let tie_breaker = checksum::sha256_u64(&[device_address, &node.0.to_le_bytes()]);
        (
            candidate_zone != zone,
            load_percent / LOAD_STEP_PERCENT,
            tie_breaker,
            *node,
        )
    });
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Candidate, sort_by_preference};
    use ringfort_base::id::NodeId;

    fn node(node: u64, zone: &str, load_percent: u8) -> Candidate {
        Candidate {
            node: NodeId(node),
            url: format!("https://n{node}:7480"),
            zone: zone.to_owned(),
            load_percent,
        }
    }

    fn sorted_node_ids(mut nodes: Vec<Candidate>, zone: &str, device: &str) -> Vec<u64> {
        sort_by_preference(&mut nodes, zone, device.as_bytes());
        nodes
            .into_iter()
            .map(|candidate| candidate.node.0)
            .collect()
    }

    #[test]
    fn nodes_are_sorted_by_zone_and_then_by_load() {
        let nodes = vec![
            node(1, "b", 0),
            node(2, "a", 90),
            node(3, "a", 10),
            node(4, "b", 60),
        ];
        for device in ["10.0.0.1", "10.0.0.2", ""] {
            assert_eq!(sorted_node_ids(nodes.clone(), "a", device), [3, 2, 1, 4]);
            assert_eq!(sorted_node_ids(nodes.clone(), "b", device), [1, 4, 3, 2]);
            assert_eq!(
                sorted_node_ids(nodes.clone(), "nowhere", device).len(),
                4,
                "unknown zones leave nobody out"
            );
        }
    }

    #[test]
    fn devices_spread_over_equal_nodes_and_each_gets_a_stable_order() {
        let nodes: Vec<_> = [(1, 3), (2, 0), (3, 9)]
            .map(|(id, load_percent)| node(id, "a", load_percent))
            .to_vec();
        let reversed_nodes: Vec<_> = nodes.iter().rev().cloned().collect();
        let mut first_choice_counts = BTreeMap::new();
        for device in 0..300 {
            let device = format!("10.0.{}.{}", device / 100, device % 100);
            let node_order = sorted_node_ids(nodes.clone(), "a", &device);
            assert_eq!(
                node_order,
                sorted_node_ids(reversed_nodes.clone(), "a", &device)
            );
            // Removing a node does not change the order of the others.
            let order_without_node_2: Vec<u64> = node_order
                .iter()
                .copied()
                .filter(|node| *node != 2)
                .collect();
            assert_eq!(
                sorted_node_ids(vec![nodes[0].clone(), nodes[2].clone()], "a", &device),
                order_without_node_2
            );
            *first_choice_counts.entry(node_order[0]).or_insert(0) += 1;
        }
        assert!(first_choice_counts.len() == 3, "{first_choice_counts:?}");
        assert!(
            first_choice_counts
                .values()
                .all(|count| (60..140).contains(count)),
            "{first_choice_counts:?}"
        );
    }
}
