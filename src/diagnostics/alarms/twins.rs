//! Raises an alarm if two machines run with the same node id (`Code::Twin`). The alarm includes
//! their addresses, if known.

use crate::alarms::Alarms;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;

impl Alarms {
    pub(super) fn duplicate_node_findings(&self) -> Vec<Finding> {
        let state = self.control.state();
        let local_address_clause = self
            .membership
            .announced_addresses()
            .first()
            .map(|address| format!(", at {address}"))
            .unwrap_or_default();

        let to_finding = |(node, duplicate)| {
            let machine_label = state.machine_label(node);
            let cause = format!(
                "Two machines run as {machine_label}: {} Its data directory was copied, or put back from a copy.",
                describe_both_machines(duplicate, &local_address_clause)
            );
            let advice = "Stop the copy, and never start it again. If the original is refused, restart the original \
                after that.";
            Finding::of_node(Code::Twin, node, cause, advice)
        };
        self.membership
            .duplicate_nodes()
            .into_iter()
            .map(to_finding)
            .collect()
    }
}

/// Describes the two machines that share a node id. `local_address_clause` gives this machine's
/// address in the form ", at 10.0.0.1:7400", or is empty.
fn describe_both_machines(duplicate: DuplicateNode, local_address_clause: &str) -> String {
    match duplicate {
        DuplicateNode::RefusedLocally {
            refused_address,
            admitted_address: accepted_address,
            ..
        } => {
            let accepted_address_clause = accepted_address
                .map(|address| format!(" at {address}"))
                .unwrap_or_default();
            format!(
                "the cluster accepts the newer one{accepted_address_clause}, and refuses the one at {refused_address}."
            )
        }
        DuplicateNode::ContactedByDuplicate { from: twin_address } => {
            format!(
                "this one{local_address_clause}, and one that called from {}.",
                twin_address.to_canonical()
            )
        }
        DuplicateNode::RefusedByPeer {
            peer: peer_id,
            reason,
        } => {
            format!(
                "this one{local_address_clause}, which is refused, and another. Machine {peer_id} says: {reason}."
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::describe_both_machines;
    use ringfort_base::id::NodeId;
    use ringfort_net::peer::twins::{DuplicateNode, SeenAddress};

    #[test]
    fn description_includes_each_known_address() {
        let listen_address = |text: &str| SeenAddress::Listening(text.parse().unwrap());
        let source_address = |text: &str| SeenAddress::Source(text.parse().unwrap());
        let describe_refused = |address, accepted_address| {
            describe_both_machines(
                DuplicateNode::RefusedLocally {
                    node: NodeId(3),
                    refused_address: address,
                    admitted_address: accepted_address,
                },
                ", at 10.0.0.1:7400",
            )
        };
        let both_addresses_text = describe_refused(
            listen_address("10.0.0.3:7400"),
            Some(source_address("10.0.0.9")),
        );
        assert_eq!(
            both_addresses_text,
            "the cluster accepts the newer one at 10.0.0.9, and refuses the one at 10.0.0.3:7400."
        );
        assert!(
            describe_refused(source_address("10.0.0.3"), None)
                .contains("and refuses the one at 10.0.0.3.")
        );
        let refused_by_peer = DuplicateNode::RefusedByPeer {
            peer: NodeId(1),
            reason: "a later start is at 10.0.0.9:7400".to_owned(),
        };
        let text = describe_both_machines(refused_by_peer, ", at 10.0.0.3:7400");
        assert!(text.contains("this one, at 10.0.0.3:7400"), "{text}");
        assert!(text.contains("10.0.0.9:7400"), "{text}");
        let contacted_by_twin_text = describe_both_machines(
            DuplicateNode::ContactedByDuplicate {
                from: "::ffff:10.0.0.9".parse().unwrap(),
            },
            "",
        );
        assert_eq!(
            contacted_by_twin_text,
            "this one, and one that called from 10.0.0.9."
        );
    }
}
