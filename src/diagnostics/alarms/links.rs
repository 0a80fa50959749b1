//! Detects broken, slow and flapping links to live members.

use std::collections::BTreeMap;
use std::time::Duration;

use ringfort_base::id::NodeId;
use ringfort_base::limits::FLAPS_WINDOW;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::cluster::member::view::{Link, PeerState, Status};
use ringfort_proto::control::members::Member;
use ringfort_proto::diagnostics::alarm_code::Code;

/// Missed answers of one node that raise an alarm. One is brief load, and two may be one event that two nodes saw.
const FLAPS_MIN: usize = 3;
/// A round trip this long raises an alarm. Two continents are 200 ms apart.
const LINK_SLOW: Duration = Duration::from_millis(250);
/// Broken connections per minute that raise an alarm. A restart causes one or two.
const BREAKS_MIN: usize = 6;

/// `from` names the node that cannot reach `node`. `why` begins with a space.
pub(super) fn of_link(node: NodeId, member: &Member, seen: &PeerState, from: &str, why: &str) -> Option<Finding> {
    if seen.status != Status::Up || seen.link != Link::Broken {
        return None;
    }
    let cause =
        format!("{from} cannot reach node {node} ({}), although both are up.{why} Nothing is lost.", member.name);
    let to_do = "Check the network and the firewalls between them, in both directions, also with large packets. Until then, \
                 the failure of one more machine may stop requests.";
    Some(Finding::new(Code::LinkBroken, Subject::Node(node), cause, to_do))
}

/// `breaks` counts the connections to `node` that broke recently.
pub(super) fn of_breaks(node: NodeId, member: &Member, seen: &PeerState, from: &str, breaks: usize) -> Option<Finding> {
    if breaks < BREAKS_MIN || seen.status != Status::Up {
        return None;
    }
    let cause = format!(
        "Connections between {from} and node {node} ({}) broke {breaks} times in the last {} s, although both machines are \
         up. Nothing is lost, but requests may be slow.",
        member.name,
        FLAPS_WINDOW.as_secs()
    );
    let to_do =
        "Look for a firewall, a proxy or an inspection of packets between the two, then at the cable and the switch.";
    Some(Finding::new(Code::LinkFlaps, Subject::Node(node), cause, to_do))
}

/// `took` is the round-trip time of the smallest request.
pub(super) fn of_pace(
    node: NodeId,
    member: &Member,
    seen: &PeerState,
    from: &str,
    took: Option<Duration>,
) -> Option<Finding> {
    let took = took.filter(|took| *took >= LINK_SLOW && seen.status == Status::Up)?;
    let cause = format!(
        "The network between {from} and node {node} ({}) is slow: the smallest question and its answer take {} ms. Requests that \
         need both wait as long. Nothing is lost.",
        member.name,
        took.as_millis()
    );
    let to_do = "Look at the network between the two: its speed, what else it carries, whether it loses packets; and at what else \
                 runs on both machines.";
    Some(Finding::new(Code::LinkSlow, Subject::Node(node), cause, to_do))
}

/// `doubts` counts how often each peer was suspected in the last [`FLAPS_WINDOW`]. A node that has several peers and
/// suspects them all blames its own network.
pub(super) fn of_doubts<'n>(
    me: NodeId,
    doubts: &BTreeMap<NodeId, usize>,
    name: impl Fn(&NodeId) -> &'n str,
) -> Vec<Finding> {
    let seconds = FLAPS_WINDOW.as_secs();
    let flapping: Vec<_> = doubts.iter().filter(|(_, doubts)| **doubts >= FLAPS_MIN).collect();
    let to_do = "Look at its cable, its port and the switch, and at what else runs on it.";
    let finding = |node: NodeId, cause: String| Finding::new(Code::MemberFlaps, Subject::Node(node), cause, to_do);
    if flapping.len() > 1 && flapping.len() == doubts.len() {
        let cause = format!(
            "Node {me} ({}) has a bad connection to all other machines: in the last {seconds} s each of them gave it no \
             answer {FLAPS_MIN} times or more. Either its own network is bad, or it is overloaded. Nothing is lost, but \
             requests may be slow.",
            name(&me)
        );
        return vec![finding(me, cause)];
    }
    let told = flapping.into_iter().map(|(node, doubts)| {
        let cause = format!(
            "Node {node} ({}) does not always answer: in the last {seconds} s it gave no answer {doubts} times. Either the \
             network to it is bad, or it is overloaded. Nothing is lost, but requests may be slow.",
            name(node)
        );
        finding(*node, cause)
    });
    told.collect()
}

#[cfg(test)]
mod tests {
    use super::of_doubts;
    use ringfort_base::id::NodeId;
    use ringfort_observe::alarm::Subject;

    #[test]
    fn one_doubt_is_a_moments_load_and_some_within_a_minute_are_told() {
        let told = |doubts: [usize; 2]| {
            let doubts = [(NodeId(2), doubts[0]), (NodeId(3), doubts[1])].into();
            of_doubts(NodeId(1), &doubts, |_| "gamma")
        };
        assert!(told([0, 0]).is_empty() && told([2, 2]).is_empty());
        let three = told([0, 3]);
        assert_eq!((three.len(), three[0].key.subject), (1, Subject::Node(NodeId(3))));
        assert!(three[0].cause.contains("in the last 60 s it gave no answer 3 times"));
        let all = told([3, 4]);
        assert_eq!((all.len(), all[0].key.subject), (1, Subject::Node(NodeId(1))), "it is the one itself");
        let of_two = of_doubts(NodeId(1), &[(NodeId(2), 3)].into(), |_| "beta");
        assert_eq!(of_two[0].key.subject, Subject::Node(NodeId(2)), "of two nobody knows which");
    }
}
