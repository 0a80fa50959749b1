//! Builds the findings about the network for a diagnostics bundle's report. It combines the
//! machines' views of each other to find why a machine does not respond, and which machine the bad
//! links have in common.

use std::collections::BTreeSet;

use serde::Deserialize as _;
use serde_json::Value;

use super::{Finding, describe_memory};
use crate::bundle::documents::{Documents, document_items, items, number, text};
use crate::inside::peers::{Connect, PeerView};
use ringfort_base::limits::LATE_TIMERS_PERCENT;

/// At this CPU load or more, a machine responds to pings late.
const BUSY_PERCENT: u64 = 90;

/// A link with this many late pings counts as bad. One pause of a process cannot reach this number,
/// because the connection is closed after at most four delayed pings.
const LATE_PINGS_THRESHOLD: usize = 5;

/// One machine's view of its link to a peer.
struct PeerLink {
    from_node: u64,
    from_name: String,
    to: PeerView,
}

impl PeerLink {
    fn has_endpoint(&self, node: u64) -> bool {
        self.from_node == node || self.to.node == node
    }

    /// The ids of both ends, the lower first, so that both directions give the same pair.
    fn endpoint_pair(&self) -> (u64, u64) {
        (
            self.from_node.min(self.to.node),
            self.from_node.max(self.to.node),
        )
    }
}

/// Each machine's view of each of its peers.
fn links(documents: &Documents) -> Vec<PeerLink> {
    let all_links = document_items(documents, "machines", "/machines")
        .iter()
        .flat_map(|machine| {
            items(machine, "/peers").iter().filter_map(move |peer| {
                Some(PeerLink {
                    from_node: number(machine, "/node")?,
                    from_name: text(machine, "/name"),
                    to: PeerView::deserialize(peer).ok()?,
                })
            })
        });
    all_links.collect()
}

fn find_machine(documents: &Documents, node: u64) -> Option<&Value> {
    document_items(documents, "machines", "/machines")
        .iter()
        .find(|machine| number(machine, "/node") == Some(node))
}

/// Explains a `member_vanished` alarm, which means that a machine stopped responding for no known
/// reason. Returns `None` for other alarms, or if the other machines' observations disagree.
pub(super) fn explain_vanished_member(documents: &Documents, alarm: &Value) -> Option<Finding> {
    if text(alarm, "/code") != "member_vanished" {
        return None;
    }

    let node = number(alarm, "/node")?;
    let links = links(documents);
    let inbound_links: Vec<&PeerLink> = links
        .iter()
        .filter(|link| link.to.node == node && link.to.connect.is_some())
        .collect();
    let has_no_response = |link: &PeerLink| {
        matches!(
            link.to.connect,
            Some(Connect::Timeout | Connect::Unreachable)
        )
    };
    // Prefer a connection attempt that got some response, such as a refusal, because it reveals
    // more than a timeout.
    let most_informative = inbound_links
        .iter()
        .find(|link| !has_no_response(link))
        .or(inbound_links.first())?;
    if inbound_links
        .iter()
        .any(|link| !has_no_response(link) && link.to.connect != most_informative.to.connect)
    {
        return None;
    }

    let mut finding =
        explain_connect_failure(most_informative.to.connect?, &most_informative.to.name)?;
    if links.iter().all(has_no_response) {
        finding.unknown += &format!(
            " {} reaches no machine at all, so it may be the one that is cut off.",
            most_informative.from_name
        );
    }

    let describe_attempt = |link: &&PeerLink| {
        Some(format!(
            "{} tries to connect: {}",
            link.from_name,
            link.to.detail.as_ref()?
        ))
    };
    finding
        .evidence
        .extend(inbound_links.iter().filter_map(describe_attempt));
    let last_metrics =
        find_machine(documents, node).and_then(|machine| items(machine, "/figures").last());
    finding
        .evidence
        .extend(last_metrics.and_then(|last_metrics| {
            describe_memory(last_metrics, "/memory_bytes", "/machine_free_bytes")
        }));

    finding.consequences.push(text(alarm, "/cause"));
    finding.since = text(alarm, "/since");
    if finding.to_do.is_empty() {
        finding.to_do = text(alarm, "/to_do");
    }
    Some(finding)
}

fn explain_connect_failure(connect: Connect, name: &str) -> Option<Finding> {
    let (cause, evidence, unknown, to_do) = match connect {
        Connect::Refused => (
            format!(
                "Ringfort on {name} is gone while its machine is up: most likely all its processes were killed at once."
            ),
            "Its machine refuses connections to the port. It announced no stop, and its supervisor, which reports a \
             crash and starts it again, did neither.",
            "Who killed them. A reset after which the service did not start, and a firewall that rejects, look the \
             same. Its next start reports whether the machine restarted.",
            "",
        ),
        Connect::Mute => (
            format!("Ringfort on {name} is frozen: its processes exist and do not run."),
            "Its machine accepted connections to the port after it fell silent. Its supervisor, which ends a deadlock \
             within seconds, did not act.",
            "What holds them: SIGSTOP, a paused container, a debugger, or heavy swapping.",
            "",
        ),
        Connect::OneWay => (
            format!(
                "The network to {name} works in one direction only: it runs and sends, and what is sent to it does \
                 not arrive."
            ),
            "Its own tries to connect arrive, and stay half open because it never gets the answer.",
            "Where the packets are dropped: in its firewall, or on the way.",
            "Look at its firewall for incoming packets, and at the route to it. Do not replace it.",
        ),
        Connect::Unreachable | Connect::Timeout => (
            format!("The machine {name} is cut off from the network, or is off."),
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
        ["member_flaps", "link_flaps", "link_slow"].contains(&text(alarm, "/code").as_str())
            && number(alarm, "/node").is_some_and(|node| self.endpoints.contains(&node))
    }
}

/// Detects links with many late pings, and blames the machine that they all share, if there is one.
/// A single bad link cannot show which end is at fault.
pub(super) fn find_lossy_links(documents: &Documents) -> Option<LossyLinks> {
    let mut links = links(documents);
    // Ignore links to a machine that is down, because their ping statistics are stale.
    links.retain(|link| link.to.pings > 0 && (link.to.connect.is_none() || link.to.breaks > 1));
    let bad_links: Vec<&PeerLink> = links
        .iter()
        .filter(|link| link.to.pings_late >= LATE_PINGS_THRESHOLD)
        .collect();

    let first_link = bad_links.first()?;
    let pairs = bad_links
        .iter()
        .map(|link| link.endpoint_pair())
        .collect::<BTreeSet<_>>();
    let endpoints = [
        (first_link.from_node, &first_link.from_name),
        (first_link.to.node, &first_link.to.name),
    ];
    let common_machine = endpoints
        .into_iter()
        .find(|(node, _)| pairs.len() > 1 && bad_links.iter().all(|link| link.has_endpoint(*node)));

    let members = document_items(documents, "members", "/members").iter();
    let high_loads = members.filter_map(|member| {
        Some((
            text(member, "/name"),
            number(member, "/figures/load").filter(|load| *load >= BUSY_PERCENT)?,
        ))
    });
    let busy_machines: Vec<String> = high_loads
        .map(|(name, load)| format!("{name} ({load} %)"))
        .collect();
    // If several machines are busy, a few late pings may all involve the same machine by chance.
    let may_be_coincidence = busy_machines.len() > 1
        && bad_links
            .iter()
            .all(|link| link.to.pings_late * 10 < link.to.pings);
    let common_machine = if may_be_coincidence {
        None
    } else {
        common_machine
    };

    let mut finding = match common_machine {
        Some((node, name)) => blame_common_machine(
            documents,
            node,
            name,
            links.iter().any(|link| !link.has_endpoint(node)),
        ),
        None => Finding {
            cause: match pairs.len() {
                1 => format!(
                    "Packets between {} and {} are lost or late.",
                    first_link.from_name, first_link.to.name
                ),
                _ if may_be_coincidence => "A few packets are lost or late.".to_owned(),
                count => format!(
                    "Packets are lost or late on {count} links that have no machine in common."
                ),
            },
            unknown: "Whether the network drops them, or the machines are too busy to answer."
                .to_owned(),
            to_do: "Look at what these machines share: a switch, a line, a host.".to_owned(),
            ..Finding::default()
        },
    };

    finding
        .evidence
        .extend(bad_links.iter().map(|PeerLink { from_name, to, .. }| {
            format!(
                "{from_name} to {}: {} of the last {} pings were late.",
                to.name, to.pings_late, to.pings
            )
        }));

    if !busy_machines.is_empty() && common_machine.is_none() {
        finding.cause += &format!(
            " The processors of {} are fully used, which delays their answers.",
            busy_machines.join(", ")
        );
        "Whether the network drops packets as well.".clone_into(&mut finding.unknown);
        "Look first at what uses those processors.".clone_into(&mut finding.to_do);
    }
    Some(LossyLinks {
        finding,
        endpoints: pairs.into_iter().flat_map(<[u64; 2]>::from).collect(),
    })
}

/// Explains why all bad links involve `node`. A process that is starved of CPU also responds late,
/// so use the delay of the node's own timers to distinguish overload from a bad network.
fn blame_common_machine(
    documents: &Documents,
    node: u64,
    name: &str,
    has_other_links: bool,
) -> Finding {
    let mut finding = Finding {
        cause: format!("The network connection of {name} loses or delays packets."),
        evidence: vec![format!("Every bad link has {name} at one end.")],
        to_do: format!("Look at the cable, the network card and the switch port of {name}."),
        ..Finding::default()
    };

    match find_machine(documents, node).and_then(|machine| number(machine, "/process/late_percent"))
    {
        Some(late_percent) if late_percent >= LATE_TIMERS_PERCENT => {
            finding.cause = format!(
                "{name} answers late: it waited for its processor for {late_percent} % of the last seconds."
            );
            finding.to_do =
                format!("Look at what else runs on {name}, and at the limits of its service.");
        }
        Some(_) => finding
            .evidence
            .push("Its own timers run on time, so it is not overloaded now.".to_owned()),
        None => finding.unknown = format!("Whether {name} is overloaded instead: it did not say."),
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
