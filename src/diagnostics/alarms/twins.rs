//! Reports two machines with one node id, and their addresses as far as known.

use crate::alarms::Alarms;
use ringfort_net::peer::twins::DuplicateNode;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::diagnostics::alarm_code::Code;

impl Alarms {
    pub(super) fn findings_of_twins(&self) -> Vec<Finding> {
        let state = self.control.state();
        let here = self.membership.said_at().first().map(|here| format!(", at {here}")).unwrap_or_default();
        let found = |(node, twin)| {
            let name = state.members.get(&node).map(|member| format!(" ({})", member.name)).unwrap_or_default();
            let cause = format!(
                "Two machines run as node {node}{name}: {} Its data directory was copied, or put back from a copy.",
                in_words(twin, &here)
            );
            let to_do = "Stop the copy, and never start it again. If the original is refused, restart the original after \
                         that.";
            Finding::new(Code::Twin, Subject::Node(node), cause, to_do)
        };
        self.membership.twins().into_iter().map(found).collect()
    }
}

/// `here` is this node's address as `, at ADDRESS`, or empty.
fn in_words(twin: DuplicateNode, here: &str) -> String {
    match twin {
        DuplicateNode::Refused { there, other, .. } => {
            let other = other.map(|other| format!(" at {other}")).unwrap_or_default();
            format!("one{other} that was started later and is spoken with, and one at {there} that is refused.")
        }
        DuplicateNode::Called { from } => format!("this one{here}, and one that called from {}.", from.to_canonical()),
        DuplicateNode::Fenced { by, why } => {
            format!("this one{here}, which is refused, and another. Node {by} says: {why}.")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::in_words;
    use ringfort_base::id::NodeId;
    use ringfort_net::peer::twins::{DuplicateNode, Met};

    #[test]
    fn both_machines_are_named_as_far_as_they_are_known() {
        let at = |text: &str| Met::At(text.parse().unwrap());
        let from = |text: &str| Met::From(text.parse().unwrap());
        let refused =
            |there, other| in_words(DuplicateNode::Refused { node: NodeId(3), there, other }, ", at 10.0.0.1:7400");
        let both = refused(at("10.0.0.3:7400"), Some(from("10.0.0.9")));
        assert_eq!(
            both,
            "one at 10.0.0.9 that was started later and is spoken with, and one at 10.0.0.3:7400 that is refused."
        );
        assert!(refused(from("10.0.0.3"), None).contains("and one at 10.0.0.3 that is refused"));
        let fenced = DuplicateNode::Fenced { by: NodeId(1), why: "a later start is at 10.0.0.9:7400".to_owned() };
        let told = in_words(fenced, ", at 10.0.0.3:7400");
        assert!(told.contains("this one, at 10.0.0.3:7400") && told.contains("10.0.0.9:7400"), "{told}");
        let called = in_words(DuplicateNode::Called { from: "::ffff:10.0.0.9".parse().unwrap() }, "");
        assert_eq!(called, "this one, and one that called from 10.0.0.9.");
    }
}
