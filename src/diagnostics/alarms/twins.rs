//! Reports that two machines run with the same node id, with their addresses if known.

use crate::alarms::Alarms;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;

impl Alarms {
    pub(super) fn duplicate_node_findings(&self) -> Vec<Finding> {
        let state = self.control.state();
        let own_address_clause = self
            .membership
            .announced_addresses()
            .first()
            .map(|address| format!(", at {address}"))
            .unwrap_or_default();

        let to_finding = |(node, duplicate)| {
            let machine_label = state.machine_label(node);
            let cause = format!(
                "Two machines run as {machine_label}: {} Its data directory was copied, or put back from a copy.",
                describe_both_machines(duplicate, &own_address_clause)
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

/// `own_address_clause` has the form `, at ADDRESS`, or is empty.
fn describe_both_machines(duplicate: DuplicateNode, own_address_clause: &str) -> String {
    match duplicate {
        DuplicateNode::Refused {
            refused_address,
            admitted_address: accepted_address,
            ..
        } => {
            let accepted_clause = accepted_address
                .map(|address| format!(" at {address}"))
                .unwrap_or_default();
            format!(
                "the cluster accepts the newer one{accepted_clause}, and refuses the one at {refused_address}."
            )
        }
        DuplicateNode::ContactedByTwin { from } => {
            format!(
                "this one{own_address_clause}, and one that called from {}.",
                from.to_canonical()
            )
        }
        DuplicateNode::RefusedByPeer { by, why } => {
            format!(
                "this one{own_address_clause}, which is refused, and another. Machine {by} says: {why}."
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
        let seen_at = |text: &str| SeenAddress::Listening(text.parse().unwrap());
        let seen_from = |text: &str| SeenAddress::Source(text.parse().unwrap());
        let describe_refused = |address, accepted_address| {
            describe_both_machines(
                DuplicateNode::Refused {
                    node: NodeId(3),
                    refused_address: address,
                    admitted_address: accepted_address,
                },
                ", at 10.0.0.1:7400",
            )
        };
        let both_addresses =
            describe_refused(seen_at("10.0.0.3:7400"), Some(seen_from("10.0.0.9")));
        assert_eq!(
            both_addresses,
            "the cluster accepts the newer one at 10.0.0.9, and refuses the one at 10.0.0.3:7400."
        );
        assert!(
            describe_refused(seen_from("10.0.0.3"), None)
                .contains("and refuses the one at 10.0.0.3.")
        );
        let fenced = DuplicateNode::RefusedByPeer {
            by: NodeId(1),
            why: "a later start is at 10.0.0.9:7400".to_owned(),
        };
        let text = describe_both_machines(fenced, ", at 10.0.0.3:7400");
        assert!(text.contains("this one, at 10.0.0.3:7400"), "{text}");
        assert!(text.contains("10.0.0.9:7400"), "{text}");
        let called_text = describe_both_machines(
            DuplicateNode::ContactedByTwin {
                from: "::ffff:10.0.0.9".parse().unwrap(),
            },
            "",
        );
        assert_eq!(called_text, "this one, and one that called from 10.0.0.9.");
    }
}
