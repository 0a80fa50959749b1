//! Detects broken, slow and flapping network links to live cluster members.

use std::collections::BTreeMap;
use std::time::Duration;

use ringfort_base::id::NodeId;
use ringfort_base::limits::{CONTROL_ROUND_TRIP_MAX, CONTROL_THROUGHPUT_MIN, FLAPS_WINDOW};
use ringfort_observe::alarm::Finding;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::view::{ConnectionState, PeerState, Status};
use ringfort_proto::control::members::Member;

/// An alarm is raised if the failure detector suspects a node this many times within
/// [`FLAPS_WINDOW`]. A lower count is inconclusive: a load spike can cause one suspicion, and a
/// single event can count twice if two nodes observe it.
const SUSPICIONS_ALARM_THRESHOLD: usize = 3;
/// A round trip this long raises an alarm. For scale, a round trip between continents takes 200 ms.
const ROUND_TRIP_ALARM_THRESHOLD: Duration = Duration::from_millis(250);
/// An alarm is raised if this many connections to a peer break within [`FLAPS_WINDOW`]. A restart
/// of the peer breaks one or two.
const BREAKS_ALARM_THRESHOLD: usize = 6;

/// Reports a node that is up, but that this node cannot reach. `reason_suffix` is appended to a
/// sentence of the alarm, so it must be empty or begin with a space.
pub(super) fn broken_link_finding(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    local_node_label: &str,
    reason_suffix: &str,
) -> Option<Finding> {
    if peer.status != Status::Up || peer.connection != ConnectionState::Broken {
        return None;
    }

    let cause = format!(
        "{local_node_label} cannot reach machine `{}`, although both are up.{reason_suffix} Nothing is lost.",
        member.name
    );
    let advice = "Check the network and the firewalls between them, in both directions, also with large packets. Until \
        then, the failure of one more machine may stop requests.";
    Some(Finding::of_node(Code::LinkBroken, node, cause, advice))
}

/// Reports a link whose connections keep breaking. `break_count` is the number of connections to
/// `node` that broke recently.
pub(super) fn flapping_link_finding(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    local_node_label: &str,
    break_count: usize,
) -> Option<Finding> {
    if break_count < BREAKS_ALARM_THRESHOLD || peer.status != Status::Up {
        return None;
    }

    let cause = format!(
        "{local_node_label} lost its connection to machine `{}` {break_count} times in the last {} s, although both \
         machines are up. Nothing is lost, but requests may be slow.",
        member.name,
        FLAPS_WINDOW.as_secs()
    );
    let advice = "Look for a firewall, a proxy or an inspection of packets between the two, then at the cable and the switch.";
    Some(Finding::of_node(Code::LinkFlaps, node, cause, advice))
}

/// Reports a slow link. `round_trip` is the median latency of recent pings to `node`. `throughput`
/// is in bytes per second, measured on the last large Raft message to `node`.
pub(super) fn slow_link_finding(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    local_node_label: &str,
    round_trip: Option<Duration>,
    throughput: Option<u64>,
) -> Option<Finding> {
    let slowness_text = describe_slowness(round_trip, throughput)?;
    if !matches!(peer.status, Status::Up | Status::Suspect) {
        return None;
    }

    let cause = format!(
        "{local_node_label} has a slow network path to machine `{}`: {slowness_text} Nothing is lost.",
        member.name
    );
    let advice = "Look at the network between the two: its speed, what else it carries, whether it loses packets; and \
        at what else runs on both machines.";
    Some(Finding::of_node(Code::LinkSlow, node, cause, advice))
}

/// Describes how slow a link is. Returns `None` if it is fast enough.
fn describe_slowness(round_trip: Option<Duration>, throughput: Option<u64>) -> Option<String> {
    let describe_latency = |round_trip: Duration| {
        format!(
            "the smallest request and its response take {} ms.",
            round_trip.as_millis()
        )
    };
    let describe_requirement = |requirement: String| {
        format!("A cluster needs {requirement}, so elections and changes of settings may fail.")
    };

    match (round_trip, throughput) {
        (Some(round_trip), _) if round_trip > CONTROL_ROUND_TRIP_MAX => {
            let requirement = format!("{} ms or less", CONTROL_ROUND_TRIP_MAX.as_millis());
            Some(format!(
                "{} {}",
                describe_latency(round_trip),
                describe_requirement(requirement)
            ))
        }
        (_, Some(bytes_per_s)) if bytes_per_s < CONTROL_THROUGHPUT_MIN => Some(format!(
            "the last large request moved at {} kbit/s. {}",
            bytes_per_s * 8 / 1000,
            describe_requirement("1 Mbit/s".into())
        )),
        (Some(round_trip), _) if round_trip >= ROUND_TRIP_ALARM_THRESHOLD => Some(format!(
            "{} Requests that need both wait as long.",
            describe_latency(round_trip)
        )),
        _ => None,
    }
}

/// Reports members that often fail to respond. `suspicion_counts` holds how often each peer was
/// suspected to be down in the last [`FLAPS_WINDOW`].
///
/// If there are several peers and all of them reach `SUSPICIONS_ALARM_THRESHOLD`, the likely cause
/// is this node's own network. The function then returns a single finding, about this node.
pub(super) fn flapping_member_findings<'n>(
    local_node: NodeId,
    suspicion_counts: &BTreeMap<NodeId, usize>,
    name_of: impl Fn(&NodeId) -> &'n str,
) -> Vec<Finding> {
    let window_s = FLAPS_WINDOW.as_secs();
    let flapping_peers: Vec<_> = suspicion_counts
        .iter()
        .filter(|(_, count)| **count >= SUSPICIONS_ALARM_THRESHOLD)
        .collect();
    let advice = "Look at its cable, its port and the switch, and at what else runs on it.";
    let to_finding =
        |node: NodeId, cause: String| Finding::of_node(Code::MemberFlaps, node, cause, advice);

    if flapping_peers.len() > 1 && flapping_peers.len() == suspicion_counts.len() {
        let cause = format!(
            "Machine `{}` has a bad connection to all other machines: in the last {window_s} s each of them gave it \
             no answer {SUSPICIONS_ALARM_THRESHOLD} times or more. Either its own network is bad, or it is overloaded. Nothing is \
             lost, but requests may be slow.",
            name_of(&local_node)
        );
        return vec![to_finding(local_node, cause)];
    }

    let findings = flapping_peers.into_iter().map(|(node, suspicion_count)| {
        let cause = format!(
            "Machine `{}` does not always answer: in the last {window_s} s it gave no answer {suspicion_count} times. \
             Either the network to it is bad, or it is overloaded. Nothing is lost, but requests may be slow.",
            name_of(node)
        );
        to_finding(*node, cause)
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{describe_slowness, flapping_member_findings};
    use ringfort_base::id::NodeId;
    use ringfort_observe::alarm::Subject;

    #[test]
    fn description_of_a_slow_link_states_the_violated_limit() {
        let describe = |round_trip_ms, bytes_per_s| {
            describe_slowness(Some(Duration::from_millis(round_trip_ms)), bytes_per_s)
        };
        assert_eq!(
            (describe(200, None), describe(200, Some(50_000))),
            (None, None)
        );
        assert!(
            !describe(300, Some(50_000))
                .unwrap()
                .contains("A cluster needs")
        );
        assert!(
            describe(450, None)
                .unwrap()
                .contains("take 450 ms. A cluster needs 400 ms or less")
        );
        assert!(
            describe(20, Some(20_000))
                .unwrap()
                .contains("160 kbit/s. A cluster needs 1 Mbit/s")
        );
    }

    #[test]
    fn only_repeated_suspicions_raise_an_alarm() {
        let findings_for = |suspicion_counts: [usize; 2]| {
            let suspicion_counts = [
                (NodeId(2), suspicion_counts[0]),
                (NodeId(3), suspicion_counts[1]),
            ]
            .into();
            flapping_member_findings(NodeId(1), &suspicion_counts, |_| "gamma")
        };
        assert!(findings_for([0, 0]).is_empty());
        assert!(findings_for([2, 2]).is_empty());
        let one_peer_findings = findings_for([0, 3]);
        assert_eq!(
            (one_peer_findings.len(), one_peer_findings[0].key.subject),
            (1, Subject::Node(NodeId(3)))
        );
        assert!(
            one_peer_findings[0]
                .cause
                .contains("in the last 60 s it gave no answer 3 times")
        );
        let all_peers_findings = findings_for([3, 4]);
        assert_eq!(
            (all_peers_findings.len(), all_peers_findings[0].key.subject),
            (1, Subject::Node(NodeId(1))),
            "it is the one itself"
        );
        let sole_peer_findings =
            flapping_member_findings(NodeId(1), &[(NodeId(2), 3)].into(), |_| "beta");
        assert_eq!(
            sole_peer_findings[0].key.subject,
            Subject::Node(NodeId(2)),
            "of two nobody knows which"
        );
    }
}
