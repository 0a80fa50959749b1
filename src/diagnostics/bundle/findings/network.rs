//! Combines the machines' views of each other to find why one is silent, and which one the bad links have in common.

use std::collections::BTreeSet;

use serde::Deserialize as _;
use serde_json::Value;

use super::{Finding, memory};
use crate::bundle::documents::{Documents, items, list, number, text};
use crate::inside::peers::{Connect, PeerView};
use ringfort_base::limits::LATE_PERCENT;

/// From this processor load on, a machine answers pings late.
const BUSY_PERCENT: u64 = 90;

/// Late pings that make a link bad: one pause of a process delays four at most before its connection ends.
const PINGS_LATE_MIN: usize = 5;

/// What one machine sees of another.
struct Link {
    from: u64,
    from_name: String,
    to: PeerView,
}

impl Link {
    fn touches(&self, node: u64) -> bool {
        self.from == node || self.to.node == node
    }

    fn pair(&self) -> (u64, u64) {
        (self.from.min(self.to.node), self.from.max(self.to.node))
    }
}

fn links(documents: &Documents) -> Vec<Link> {
    let of_each = list(documents, "machines", "/machines").iter().flat_map(|machine| {
        items(machine, "/peers").iter().filter_map(move |peer| {
            Some(Link {
                from: number(machine, "/node")?,
                from_name: text(machine, "/name"),
                to: PeerView::deserialize(peer).ok()?,
            })
        })
    });
    of_each.collect()
}

fn machine(documents: &Documents, node: u64) -> Option<&Value> {
    list(documents, "machines", "/machines").iter().find(|machine| number(machine, "/node") == Some(node))
}

/// Why a machine stopped answering without notice. `None` for other alarms, and if the other machines disagree.
pub(super) fn of_silence(documents: &Documents, alarm: &Value) -> Option<Finding> {
    alarm.get("code").filter(|code| *code == "member_vanished")?;
    let node = number(alarm, "/node")?;
    let links = links(documents);
    let to_it: Vec<&Link> = links.iter().filter(|link| link.to.node == node && link.to.connect.is_some()).collect();
    let is_dark = |link: &Link| matches!(link.to.connect, Some(Connect::Timeout | Connect::Unreachable));
    // Any response is more informative than none.
    let telling = to_it.iter().find(|link| !is_dark(link)).or(to_it.first())?;
    if to_it.iter().any(|link| !is_dark(link) && link.to.connect != telling.to.connect) {
        return None;
    }
    let mut finding = meaning(telling.to.connect?, &telling.to.name)?;
    if links.iter().all(is_dark) {
        finding.unknown +=
            &format!(" {} reaches no machine at all, so it may be the one that is cut off.", telling.from_name);
    }
    let tried = |link: &&Link| Some(format!("{} tries to connect: {}", link.from_name, link.to.detail.as_ref()?));
    finding.evidence.extend(to_it.iter().filter_map(tried));
    let last = machine(documents, node).and_then(|machine| items(machine, "/figures").last());
    finding.evidence.extend(last.and_then(|last| memory(last, "/memory_bytes", "/machine_free_bytes")));
    finding.follow.push(text(alarm, "/cause"));
    finding.since = text(alarm, "/since");
    if finding.to_do.is_empty() {
        finding.to_do = text(alarm, "/to_do");
    }
    Some(finding)
}

fn meaning(connect: Connect, name: &str) -> Option<Finding> {
    let (cause, evidence, unknown, to_do) = match connect {
        Connect::Refused => (
            format!(
                "Ringfort on {name} is gone while its machine is up: most likely all its processes were killed at once."
            ),
            "Its machine refuses connections to the port. It announced no stop, and its supervisor, which reports a crash and \
             starts it again, did neither.",
            "Who killed them. A reset after which the service did not start, and a firewall that rejects, look the same. Its next \
             start reports whether the machine restarted.",
            "",
        ),
        Connect::Mute => (
            format!("Ringfort on {name} is frozen: its processes exist and do not run."),
            "Its machine accepted connections to the port after it fell silent. Its supervisor, which ends a deadlock within \
             seconds, did not act.",
            "What holds them: SIGSTOP, a paused container, a debugger, or heavy swapping.",
            "",
        ),
        Connect::OneWay => (
            format!(
                "The network to {name} works in one direction only: it runs and sends, and what is sent to it does not arrive."
            ),
            "Its own tries to connect arrive, and stay half open because it never gets the answer.",
            "Where the packets are dropped: in its firewall, or on the way.",
            "Look at its firewall for incoming packets, and at the route to it. Do not replace it.",
        ),
        Connect::Unreachable | Connect::Timeout => (
            format!("The machine {name} is cut off from the network, or is off."),
            "Nothing answers at its address. If only Ringfort had ended or hung, its machine would refuse or accept connections.",
            "Which of the two: from outside, a pulled cable, a firewall that drops everything and a power cut look the same.",
            "Look at its cable, its switch port, its firewall and its power.",
        ),
        Connect::Other => return None,
    };
    let evidence = vec![evidence.to_owned()];
    let unknown = unknown.to_owned();
    let to_do = to_do.to_owned();
    Some(Finding { cause, evidence, unknown, to_do, ..Finding::default() })
}

/// Links that lose or delay packets.
pub(super) struct Lossy {
    pub(super) finding: Finding,
    ends: BTreeSet<u64>,
}

impl Lossy {
    /// Whether the alarm is one machine's view of these links.
    pub(super) fn explains(&self, alarm: &Value) -> bool {
        ["member_flaps", "link_flaps", "link_slow"].contains(&text(alarm, "/code").as_str())
            && number(alarm, "/node").is_some_and(|node| self.ends.contains(&node))
    }
}

/// Names the machine that all bad links share. A single bad link cannot show which end is at fault.
pub(super) fn of_loss(documents: &Documents) -> Option<Lossy> {
    let mut links = links(documents);
    // Pings to a machine that is gone are stale.
    links.retain(|link| link.to.pings > 0 && (link.to.connect.is_none() || link.to.breaks > 1));
    let bad: Vec<&Link> = links.iter().filter(|link| link.to.pings_late >= PINGS_LATE_MIN).collect();
    let first = bad.first()?;
    let pairs = bad.iter().map(|link| link.pair()).collect::<BTreeSet<_>>();
    let ends = [(first.from, &first.from_name), (first.to.node, &first.to.name)];
    let common = ends.into_iter().find(|(node, _)| pairs.len() > 1 && bad.iter().all(|link| link.touches(*node)));
    let members = list(documents, "members", "/members").iter();
    let loads = members
        .filter_map(|it| Some((text(it, "/name"), number(it, "/figures/load").filter(|load| *load >= BUSY_PERCENT)?)));
    let busy: Vec<String> = loads.map(|(name, load)| format!("{name} ({load} %)")).collect();
    // Among busy machines, a few late pings may all end at one by chance.
    let is_by_chance = busy.len() > 1 && bad.iter().all(|link| link.to.pings_late * 10 < link.to.pings);
    let common = common.filter(|_| !is_by_chance);
    let mut finding = match common {
        Some((node, name)) => of_common(documents, node, name, links.iter().any(|link| !link.touches(node))),
        None => Finding {
            cause: match pairs.len() {
                1 => format!("Packets between {} and {} are lost or late.", first.from_name, first.to.name),
                _ if is_by_chance => "A few packets are lost or late.".to_owned(),
                count => format!("Packets are lost or late on {count} links that have no machine in common."),
            },
            unknown: "Whether the network drops them, or the machines are too busy to answer.".to_owned(),
            to_do: "Look at what these machines share: a switch, a line, a host.".to_owned(),
            ..Finding::default()
        },
    };
    finding.evidence.extend(bad.iter().map(|Link { from_name, to, .. }| {
        format!("{from_name} to {}: {} of the last {} pings were late.", to.name, to.pings_late, to.pings)
    }));
    if !busy.is_empty() && common.is_none() {
        finding.cause += &format!(" The processors of {} are fully used, which delays their answers.", busy.join(", "));
        "Whether the network drops packets as well.".clone_into(&mut finding.unknown);
        "Look first at what uses those processors.".clone_into(&mut finding.to_do);
    }
    Some(Lossy { finding, ends: pairs.into_iter().flat_map(<[u64; 2]>::from).collect() })
}

/// A process that waits for its processor also answers late. Its own timers distinguish that from a bad network.
fn of_common(documents: &Documents, node: u64, name: &str, others_are_seen: bool) -> Finding {
    let mut finding = Finding {
        cause: format!("The network connection of {name} loses or delays packets."),
        evidence: vec![format!("Every bad link has {name} at one end.")],
        to_do: format!("Look at the cable, the network card and the switch port of {name}."),
        ..Finding::default()
    };
    match machine(documents, node).and_then(|machine| number(machine, "/process/late_percent")) {
        Some(late) if late >= LATE_PERCENT => {
            finding.cause =
                format!("{name} answers late: it waited for its processor for {late} % of the last seconds.");
            finding.to_do = format!("Look at what else runs on {name}, and at the limits of its service.");
        }
        Some(_) => finding.evidence.push("Its own timers run on time, so it is not overloaded now.".to_owned()),
        None => finding.unknown = format!("Whether {name} is overloaded instead: it did not say."),
    }
    if others_are_seen {
        finding.evidence.push("The links between the other machines are good.".to_owned());
    } else {
        finding.unknown += " How the links between the other machines are: none of them said.";
    }
    finding
}
