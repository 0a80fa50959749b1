//! Builds the network findings for a diagnostics bundle's report, by combining the machines' views
//! of each other. The findings explain why a machine does not respond, and which machine is to
//! blame for links that lose or delay packets.

use std::collections::BTreeSet;

use serde::Deserialize as _;
use serde_json::Value;

use super::{Finding, describe_memory};
use crate::bundle::documents::{Documents, document_items, items_at, number_at, text_at};
use crate::inside::peers::{Connect, PeerView};
use ringfort_base::limits::LATE_TIMERS_THRESHOLD_PERCENT;

/// A machine with at least this CPU load is expected to respond to pings late.
const BUSY_CPU_PERCENT: u64 = 90;

/// A link with this many late pings counts as bad. A single pause of the peer's process causes at
/// most four, because the connection is then closed.
const LATE_PINGS_THRESHOLD: usize = 5;

/// One machine's view of its link to a peer.
struct PeerLink {
    from_node: u64,
    from_name: String,
    peer: PeerView,
}

impl PeerLink {
    fn has_endpoint(&self, node: u64) -> bool {
        self.from_node == node || self.peer.node == node
    }

    /// The node ids of both endpoints in ascending order, so that both directions have the same
    /// pair.
    fn endpoint_pair(&self) -> (u64, u64) {
        (
            self.from_node.min(self.peer.node),
            self.from_node.max(self.peer.node),
        )
    }
}

/// Each machine's view of each of its peers.
fn all_peer_links(documents: &Documents) -> Vec<PeerLink> {
    let all_links = document_items(documents, "machines", "/machines")
        .iter()
        .flat_map(|machine| {
            items_at(machine, "/peers").iter().filter_map(move |peer| {
                Some(PeerLink {
                    from_node: number_at(machine, "/node")?,
                    from_name: text_at(machine, "/name"),
                    peer: PeerView::deserialize(peer).ok()?,
                })
            })
        });
    all_links.collect()
}

fn find_machine(documents: &Documents, node: u64) -> Option<&Value> {
    document_items(documents, "machines", "/machines")
        .iter()
        .find(|machine| number_at(machine, "/node") == Some(node))
}

/// Explains a `member_vanished` alarm, which means that a machine stopped responding for no known
/// reason. The explanation is derived from how the other machines' connection attempts fail.
/// Returns `None` for other alarms, or if those attempts are inconclusive.
pub(super) fn explain_vanished_member(documents: &Documents, alarm: &Value) -> Option<Finding> {
    if text_at(alarm, "/code") != "member_vanished" {
        return None;
    }

    let node = number_at(alarm, "/node")?;
    let links = all_peer_links(documents);
    let inbound_links: Vec<&PeerLink> = links
        .iter()
        .filter(|link| link.peer.node == node && link.peer.connect_failure.is_some())
        .collect();
    let has_no_response = |link: &PeerLink| {
        matches!(
            link.peer.connect_failure,
            Some(Connect::Timeout | Connect::Unreachable)
        )
    };
    // Prefer a connection attempt that got some response, such as a refusal, because it reveals
    // more than a timeout.
    let most_informative_link = inbound_links
        .iter()
        .find(|link| !has_no_response(link))
        .or(inbound_links.first())?;
    if inbound_links.iter().any(|link| {
        !has_no_response(link)
            && link.peer.connect_failure != most_informative_link.peer.connect_failure
    }) {
        return None;
    }

    let mut finding = explain_connect_failure(
        most_informative_link.peer.connect_failure?,
        &most_informative_link.peer.name,
    )?;
    if links.iter().all(has_no_response) {
        finding.unknown += &format!(
            " {} reaches no machine at all, so it may be the one that is cut off.",
            most_informative_link.from_name
        );
    }

    let describe_attempt = |link: &&PeerLink| {
        Some(format!(
            "{} tries to connect: {}",
            link.from_name,
            link.peer.failure_detail.as_ref()?
        ))
    };
    finding
        .evidence
        .extend(inbound_links.iter().filter_map(describe_attempt));
    let last_metrics =
        find_machine(documents, node).and_then(|machine| items_at(machine, "/figures").last());
    finding
        .evidence
        .extend(last_metrics.and_then(|last_metrics| {
            describe_memory(last_metrics, "/memory_bytes", "/machine_free_bytes")
        }));

    finding.consequences.push(text_at(alarm, "/cause"));
    finding.since = text_at(alarm, "/since");
    if finding.to_do.is_empty() {
        finding.to_do = text_at(alarm, "/to_do");
    }
    Some(finding)
}

fn explain_connect_failure(failure: Connect, machine_name: &str) -> Option<Finding> {
    let (cause, evidence, unknown, to_do) = match failure {
        Connect::Refused => (
            format!(
                "Ringfort on {machine_name} is gone while its machine is up: most likely all its processes were killed at once."
            ),
            "Its machine refuses connections to the port. It announced no stop, and its supervisor, which reports a \
             crash and starts it again, did neither.",
            "Who killed them. A reset after which the service did not start, and a firewall that rejects, look the \
             same. Its next start reports whether the machine restarted.",
            "",
        ),
        Connect::Mute => (
            format!("Ringfort on {machine_name} is frozen: its processes exist and do not run."),
            "Its machine accepted connections to the port after it fell silent. Its supervisor, which ends a deadlock \
             within seconds, did not act.",
            "What holds them: SIGSTOP, a paused container, a debugger, or heavy swapping.",
            "",
        ),
        Connect::OneWay => (
            format!(
                "The network to {machine_name} works in one direction only: it runs and sends, and what is sent to it does \
                 not arrive."
            ),
            "Its own tries to connect arrive, and stay half open because it never gets the answer.",
            "Where the packets are dropped: in its firewall, or on the way.",
            "Look at its firewall for incoming packets, and at the route to it. Do not replace it.",
        ),
        Connect::Unreachable | Connect::Timeout => (
            format!("The machine {machine_name} is cut off from the network, or is off."),
            "Nothing answers at its address. If only Ringfort had ended or hung, its machine would refuse or accept \
             connections.",
            "Which of the two: from outside, a pulled cable, a firewall that drops everything and a power cut look \
             the same.",
            "Look at its cable, its switch port, its firewall and its power.",
        ),
        Connect::Other => return None,
    };

    let evidence = vec![evidence.to_owned()];
    let unknown = unknown.to_owned();
    let to_do = to_do.to_owned();
    Some(Finding {
        cause,
        evidence,
        unknown,
        to_do,
        ..Finding::default()
    })
}

/// Links that lose or delay packets.
pub(super) struct LossyLinks {
    pub(super) finding: Finding,
    endpoints: BTreeSet<u64>,
}

impl LossyLinks {
    /// Whether the alarm is merely a symptom of these lossy links, as seen at one of their
    /// endpoints.
    pub(super) fn explains(&self, alarm: &Value) -> bool {
        ["member_flaps", "link_flaps", "link_slow"].contains(&text_at(alarm, "/code").as_str())
            && number_at(alarm, "/node").is_some_and(|node| self.endpoints.contains(&node))
    }
}

/// Detects links with many late pings, and blames their common endpoint, if they have one. A single
/// bad link cannot show which end is at fault.
pub(super) fn find_lossy_links(documents: &Documents) -> Option<LossyLinks> {
    let mut links = all_peer_links(documents);
    // Ignore links to a machine that is down, because their ping statistics are stale. A machine
    // counts as down if a connection attempt to it has failed. The exception is a link that has
    // broken repeatedly, which counts as unreliable instead.
    links.retain(|link| {
        link.peer.answered_pings > 0
            && (link.peer.connect_failure.is_none() || link.peer.broken_connections > 1)
    });
    let bad_links: Vec<&PeerLink> = links
        .iter()
        .filter(|link| link.peer.late_pings >= LATE_PINGS_THRESHOLD)
        .collect();

    let first_link = bad_links.first()?;
    let endpoint_pairs = bad_links
        .iter()
        .map(|link| link.endpoint_pair())
        .collect::<BTreeSet<_>>();
    let endpoints = [
        (first_link.from_node, &first_link.from_name),
        (first_link.peer.node, &first_link.peer.name),
    ];
    let common_endpoint = endpoints.into_iter().find(|(node, _)| {
        endpoint_pairs.len() > 1 && bad_links.iter().all(|link| link.has_endpoint(*node))
    });

    let members = document_items(documents, "members", "/members").iter();
    let high_loads = members.filter_map(|member| {
        Some((
            text_at(member, "/name"),
            number_at(member, "/figures/load").filter(|load| *load >= BUSY_CPU_PERCENT)?,
        ))
    });
    let busy_machines: Vec<String> = high_loads
        .map(|(name, load)| format!("{name} ({load} %)"))
        .collect();
    // If several machines are busy, any of them can delay a ping. A few late pings may then all
    // involve the same machine by chance.
    let may_be_coincidence = busy_machines.len() > 1
        && bad_links
            .iter()
            .all(|link| link.peer.late_pings * 10 < link.peer.answered_pings);
    let common_endpoint = if may_be_coincidence {
        None
    } else {
        common_endpoint
    };

    let mut finding = match common_endpoint {
        Some((node, name)) => blame_common_endpoint(
            documents,
            node,
            name,
            links.iter().any(|link| !link.has_endpoint(node)),
        ),
        None => Finding {
            cause: match endpoint_pairs.len() {
                1 => format!(
                    "Packets between {} and {} are lost or late.",
                    first_link.from_name, first_link.peer.name
                ),
                _ if may_be_coincidence => "A few packets are lost or late.".to_owned(),
                pair_count => format!(
                    "Packets are lost or late on {pair_count} links that have no machine in common."
                ),
            },
            unknown: "Whether the network drops them, or the machines are too busy to answer."
                .to_owned(),
            to_do: "Look at what these machines share: a switch, a line, a host.".to_owned(),
            ..Finding::default()
        },
    };

    finding.evidence.extend(bad_links.iter().map(
        |PeerLink {
             from_name, peer, ..
         }| {
            format!(
                "{from_name} to {}: {} of the last {} pings were late.",
                peer.name, peer.late_pings, peer.answered_pings
            )
        },
    ));

    if !busy_machines.is_empty() && common_endpoint.is_none() {
        finding.cause += &format!(
            " The processors of {} are fully used, which delays their answers.",
            busy_machines.join(", ")
        );
        "Whether the network drops packets as well.".clone_into(&mut finding.unknown);
        "Look first at what uses those processors.".clone_into(&mut finding.to_do);
    }
    Some(LossyLinks {
        finding,
        endpoints: endpoint_pairs
            .into_iter()
            .flat_map(<[u64; 2]>::from)
            .collect(),
    })
}

/// Builds the finding for bad links that all end at `node`. Blames CPU starvation if the node's
/// timers run late, because a bad network does not delay timers. Otherwise blames the network.
fn blame_common_endpoint(
    documents: &Documents,
    node: u64,
    machine_name: &str,
    has_other_links: bool,
) -> Finding {
    let mut finding = Finding {
        cause: format!("The network connection of {machine_name} loses or delays packets."),
        evidence: vec![format!("Every bad link has {machine_name} at one end.")],
        to_do: format!(
            "Look at the cable, the network card and the switch port of {machine_name}."
        ),
        ..Finding::default()
    };

    match find_machine(documents, node)
        .and_then(|machine| number_at(machine, "/process/late_percent"))
    {
        Some(late_percent) if late_percent >= LATE_TIMERS_THRESHOLD_PERCENT => {
            finding.cause = format!(
                "{machine_name} answers late: it waited for its processor for {late_percent} % of the last seconds."
            );
            finding.to_do = format!(
                "Look at what else runs on {machine_name}, and at the limits of its service."
            );
        }
        Some(_) => finding
            .evidence
            .push("Its own timers run on time, so it is not overloaded now.".to_owned()),
        None => {
            finding.unknown =
                format!("Whether {machine_name} is overloaded instead: it did not say.")
        }
    }

    if has_other_links {
        finding
            .evidence
            .push("The links between the other machines are good.".to_owned());
    } else {
        finding.unknown += " How the links between the other machines are: none of them said.";
    }
    finding
}
