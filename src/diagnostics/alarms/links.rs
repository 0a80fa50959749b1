//! Detects broken, slow and flapping links to live members.

use std::collections::BTreeMap;
use std::time::Duration;

use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_ROUND_TRIP_MAX, CONTROL_THROUGHPUT_MIN, FLAPS_WINDOW};
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::{Link, PeerState, Status};
use ringfort_proto::control::members::Member;

/// A node that is suspected this often within [`FLAPS_WINDOW`] raises an alarm. One suspicion may
/// be a load spike, and two may be the same event as seen by two nodes.
const FLAPS_MIN: usize = 3;
/// A round trip this long raises an alarm. For scale, a round trip between continents takes 200 ms.
const LINK_SLOW: Duration = Duration::from_millis(250);
/// This many broken connections in a minute raise an alarm. A restart causes one or two.
const BREAKS_MIN: usize = 6;

/// Reports a node that is up but cannot be reached from the node named `from`. `why` is appended to
/// the cause, so it begins with a space.
pub(super) fn broken_link(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    from: &str,
    why: &str,
) -> Option<Finding> {
    if peer.status != Status::Up || peer.link != Link::Broken {
        return None;
    }

    let cause = format!(
        "{from} cannot reach machine `{}`, although both are up.{why} Nothing is lost.",
        member.name
    );
    let to_do = "Check the network and the firewalls between them, in both directions, also with large packets. Until \
        then, the failure of one more machine may stop requests.";
    Some(Finding::of_node(Code::LinkBroken, node, cause, to_do))
}

/// Reports a link whose connections keep breaking. `breaks` counts the connections to `node` that
/// broke recently.
pub(super) fn flapping_link(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    from: &str,
    breaks: usize,
) -> Option<Finding> {
    if breaks < BREAKS_MIN || peer.status != Status::Up {
        return None;
    }

    let cause = format!(
        "Connections between {from} and machine `{}` broke {breaks} times in the last {} s, although both \
         machines are up. Nothing is lost, but requests may be slow.",
        member.name,
        FLAPS_WINDOW.as_secs()
    );
    let to_do = "Look for a firewall, a proxy or an inspection of packets between the two, then at the cable and the switch.";
    Some(Finding::of_node(Code::LinkFlaps, node, cause, to_do))
}

/// Reports a slow link. `round_trip` is measured with the smallest request, and `throughput` in
/// bytes a second with the last large one of the control group.
pub(super) fn slow_link(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    from: &str,
    round_trip: Option<Duration>,
    throughput: Option<u64>,
) -> Option<Finding> {
    let slowness = describe_slowness(round_trip, throughput)?;
    if !matches!(peer.status, Status::Up | Status::Suspect) {
        return None;
    }

    let cause = format!(
        "The network between {from} and machine `{}` is slow: {slowness} Nothing is lost.",
        member.name
    );
    let to_do = "Look at the network between the two: its speed, what else it carries, whether it loses packets; and \
        at what else runs on both machines.";
    Some(Finding::of_node(Code::LinkSlow, node, cause, to_do))
}

/// Describes how slow a link is. Returns `None` if it is fast enough.
fn describe_slowness(round_trip: Option<Duration>, throughput: Option<u64>) -> Option<String> {
    let describe_latency = |round_trip: Duration| {
        format!(
            "the smallest request and its response take {} ms.",
            round_trip.as_millis()
        )
    };
    let describe_limit = |limit: String| {
        format!("A cluster needs {limit}, so elections and changes of settings may fail.")
    };

    match (round_trip, throughput) {
        (Some(round_trip), _) if round_trip > CONTROL_ROUND_TRIP_MAX => {
            let limit = format!("{} ms or less", CONTROL_ROUND_TRIP_MAX.as_millis());
            Some(format!(
                "{} {}",
                describe_latency(round_trip),
                describe_limit(limit)
            ))
        }
        (_, Some(bytes)) if bytes < CONTROL_THROUGHPUT_MIN => Some(format!(
            "the last large request moved at {} kbit/s. {}",
            bytes * 8 / 1000,
            describe_limit("1 Mbit/s".into())
        )),
        (Some(round_trip), _) if round_trip >= LINK_SLOW => Some(format!(
            "{} Requests that need both wait as long.",
            describe_latency(round_trip)
        )),
        _ => None,
    }
}

/// Reports members that often fail to respond. `suspicions` counts how often each peer was
/// suspected in the last [`FLAPS_WINDOW`]. A node that has several peers and suspects them all
/// blames its own network.
pub(super) fn flapping_members<'n>(
    me: NodeId,
    suspicions: &BTreeMap<NodeId, usize>,
    name: impl Fn(&NodeId) -> &'n str,
) -> Vec<Finding> {
    let seconds = FLAPS_WINDOW.as_secs();
    let flapping: Vec<_> = suspicions
        .iter()
        .filter(|(_, suspicions)| **suspicions >= FLAPS_MIN)
        .collect();
    let to_do = "Look at its cable, its port and the switch, and at what else runs on it.";
    let finding =
        |node: NodeId, cause: String| Finding::of_node(Code::MemberFlaps, node, cause, to_do);

    if flapping.len() > 1 && flapping.len() == suspicions.len() {
        let cause = format!(
            "Machine `{}` has a bad connection to all other machines: in the last {seconds} s each of them gave it \
             no answer {FLAPS_MIN} times or more. Either its own network is bad, or it is overloaded. Nothing is \
             lost, but requests may be slow.",
            name(&me)
        );
        return vec![finding(me, cause)];
    }

    let findings = flapping.into_iter().map(|(node, suspicions)| {
        let cause = format!(
            "Machine `{}` does not always answer: in the last {seconds} s it gave no answer {suspicions} times. \
             Either the network to it is bad, or it is overloaded. Nothing is lost, but requests may be slow.",
            name(node)
        );
        finding(*node, cause)
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{describe_slowness, flapping_members};
    use ringfort_base::id::NodeId;
    use ringfort_observe::alarm::Subject;

    #[test]
    fn a_line_beyond_a_limit_is_named_with_that_limit() {
        let text = |ms, bytes| describe_slowness(Some(Duration::from_millis(ms)), bytes);
        assert_eq!((text(200, None), text(200, Some(50_000))), (None, None));
        assert!(!text(300, Some(50_000)).unwrap().contains("A cluster needs"));
        assert!(
            text(450, None)
                .unwrap()
                .contains("take 450 ms. A cluster needs 400 ms or less")
        );
        assert!(
            text(20, Some(20_000))
                .unwrap()
                .contains("160 kbit/s. A cluster needs 1 Mbit/s")
        );
    }

    #[test]
    fn only_repeated_suspicions_raise_an_alarm() {
        let findings_for = |suspicions: [usize; 2]| {
            let suspicions = [(NodeId(2), suspicions[0]), (NodeId(3), suspicions[1])].into();
            flapping_members(NodeId(1), &suspicions, |_| "gamma")
        };
        assert!(findings_for([0, 0]).is_empty());
        assert!(findings_for([2, 2]).is_empty());
        let three = findings_for([0, 3]);
        assert_eq!(
            (three.len(), three[0].key.subject),
            (1, Subject::Node(NodeId(3)))
        );
        assert!(
            three[0]
                .cause
                .contains("in the last 60 s it gave no answer 3 times")
        );
        let all = findings_for([3, 4]);
        assert_eq!(
            (all.len(), all[0].key.subject),
            (1, Subject::Node(NodeId(1))),
            "it is the one itself"
        );
        let of_two = flapping_members(NodeId(1), &[(NodeId(2), 3)].into(), |_| "beta");
        assert_eq!(
            of_two[0].key.subject,
            Subject::Node(NodeId(2)),
            "of two nobody knows which"
        );
    }
}
