//! Detects members that are down, and reports the cause if it is known.

use crate::alarms::{gossiped, to_mib};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{FIRST_CONTACT_GRACE, RECENT_CONTACT_WINDOW};
use ringfort_base::release;
use ringfort_base::time::millis;
use ringfort_net::peer::trouble::{ConnectionFailure, Kind};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::message::StatusReport;
use ringfort_proto::cluster::member::view::{PeerState, Status, StatusReason};
use ringfort_proto::control::members::Member;

/// What is known about a node besides its [`PeerState`], which is the failure detector's view.
#[derive(Debug, Default)]
pub(super) struct PeerEvidence {
    /// How the node's process ended, if that was reported.
    pub(super) exit_reason: Option<String>,
    /// Why the last attempt to connect to the node failed.
    pub(super) connect_failure: Option<ConnectionFailure>,
    /// Whether messages from the node have arrived recently.
    pub(super) is_sending: bool,
}

/// Reports a member that is down. If the member stopped responding without a known reason, also
/// returns a `member_vanished` finding.
pub(super) fn down_findings(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    evidence: PeerEvidence,
) -> Vec<Finding> {
    let PeerEvidence {
        exit_reason,
        connect_failure,
        is_sending,
    } = evidence;
    let subject = Subject::Node(node);
    let name = &member.name;
    let mut findings = Vec::new();

    if peer.reason == StatusReason::Unsupported
        && let Some(last_gossip) = &peer.report
    {
        let cause = format!(
            "Machine `{name}` runs release {}, which is too old for this cluster. The other machines refuse its \
             requests, and it learns of no change to tokens or buckets.",
            last_gossip.release
        );
        let advice_text = format!(
            "Stop it, and start it with release {}. Its data stays.",
            release::own()
        );
        return vec![Finding::new(Code::MemberDown, subject, cause, advice_text)];
    }

    let fails_at_startup = peer.status == Status::Leaving && exit_reason.is_some();
    // A different node at the member's address is reported regardless of how the member went down.
    let wrong_node_failure = connect_failure.clone().filter(|connect_failure| {
        matches!(connect_failure.kind, Kind::WrongIdentity | Kind::Untrusted) && !is_alive(peer)
    });
    if !matches!(peer.status, Status::Down | Status::Gone)
        && !fails_at_startup
        && wrong_node_failure.is_none()
    {
        return findings;
    }

    if peer.reason == StatusReason::NoAnswer && exit_reason.is_none() && is_sending {
        let cause = format!(
            "Machine `{name}` does not answer the other machines, although messages from it still arrive. Nothing \
             is lost.{}",
            connect_failure
                .as_ref()
                .map(describe_connect_failure)
                .unwrap_or_default()
        );
        let advice_text = "Look at what keeps packets from reaching it: its firewall, its cable, the network. Do not replace it.";
        // Delay the alarm, because `is_sending` also stays true for a moment after a machine is
        // killed or frozen.
        findings.push(Finding {
            raise_delay_ms: 2 * millis(RECENT_CONTACT_WINDOW),
            ..Finding::new(Code::MemberDown, subject, cause, advice_text)
        });
        return findings;
    }

    if peer.reason == StatusReason::NoAnswer && exit_reason.is_none() {
        let last_gossip_text = peer
            .report
            .as_ref()
            .map(describe_last_report)
            .unwrap_or_default();
        let cause_details = connect_failure.as_ref().map_or_else(
            || " The cause is not known yet.".to_owned(),
            describe_connect_failure,
        );
        let cause = format!(
            "Machine `{name}` suddenly stopped answering.{cause_details}{last_gossip_text}"
        );
        let advice_text = advice(connect_failure.as_ref().map(|failure| failure.kind), name);
        findings.push(Finding::new(
            Code::MemberVanished,
            subject,
            cause,
            advice_text,
        ));
    }

    let down_reason = exit_reason.unwrap_or_else(|| peer.reason.describe().to_owned());
    let cause = format!(
        "Machine `{name}` is down: it {down_reason}.{}",
        wrong_node_failure
            .as_ref()
            .map(describe_connect_failure)
            .unwrap_or_default()
    );
    let advice_text = match &wrong_node_failure {
        Some(wrong_node_failure) => advice(Some(wrong_node_failure.kind), name),
        None => format!(
            "Start it again: on {name}, `systemctl restart ringfort`. If it runs but has a new address, run `ringfort \
             members find ADDRESS`. Only if it will never come back, replace it with a new machine (`ringfort replace \
             {name}`) or remove it (`ringfort remove {name}`)."
        ),
    };

    let down_finding = Finding::new(Code::MemberDown, subject, cause, advice_text);
    // A member that this node has not reached yet may still be starting, so delay its alarm.
    let is_never_seen = peer.reason == StatusReason::NoContact;
    let raise_delay_ms = if is_never_seen {
        millis(FIRST_CONTACT_GRACE)
    } else {
        0
    };
    findings.push(Finding {
        raise_delay_ms,
        ..down_finding
    });
    findings
}

/// Describes the last report of a member before it vanished, with a leading space.
fn describe_last_report(report: &StatusReport) -> String {
    format!(
        " Its last figures: {} requests a second, load {} %, {} MiB of disk free.{}",
        report.requests_per_s,
        report.load_percent,
        to_mib(report.disk.free),
        gossiped::describe_last_alarms(report.alarms)
    )
}

fn is_alive(peer: &PeerState) -> bool {
    matches!(peer.status, Status::Up | Status::Suspect)
}

/// Describes why the last connection attempt failed, with a leading space. The text states only
/// what was observed, and does not guess at a cause.
fn describe_connect_failure(failure: &ConnectionFailure) -> String {
    let observation = match failure.kind {
        Kind::ConnectionRefused => "Its machine is up, and refuses connections to Ringfort's port",
        Kind::Unreachable => "No machine on the network has its address",
        Kind::ConnectTimedOut => "Nothing answers at its address",
        Kind::HandshakeTimedOut => {
            "Its machine accepts connections, but Ringfort on it does not answer"
        }
        Kind::Untrusted => "A machine answers in its name, but cannot prove it",
        Kind::WrongIdentity => {
            "Another node answers at its address: another machine has the address now, or Ringfort was started there \
             with an empty or a wrong data directory"
        }
        Kind::LocalConnectionLimit => {
            "This machine opens no further connections: its local ports are used up, or it has lost its address"
        }
        Kind::NoSuchName => "DNS does not know its name",
        // Do not quote the peer's error, because it reads as if an unknown machine had the address.
        Kind::NotAdmitted => {
            return " Ringfort runs there, but has not admitted this machine yet.".to_owned();
        }
        Kind::Other => "The last try to connect failed",
    };
    format!(" {observation} (\"{failure}\").")
}

/// What the operator should do after a failure to connect to the machine `name`.
fn advice(kind: Option<Kind>, name: &str) -> String {
    let restart_advice = format!("Start it again: on {name}, `systemctl restart ringfort`.");
    match kind {
        Some(Kind::ConnectionRefused) => {
            format!("{restart_advice} Then look why it ended: `ringfort crashes`.")
        }
        None | Some(Kind::ConnectTimedOut | Kind::Other) => {
            format!(
                "{restart_advice} If {name} does not answer at all, look at its power, its cable and the network."
            )
        }
        Some(Kind::Unreachable) => format!(
            "Switch {name} on, and check its cable. If it has a new address, run `ringfort members find ADDRESS`."
        ),
        Some(Kind::HandshakeTimedOut) => {
            format!(
                "Restart it: on {name}, `systemctl restart ringfort`. If it hangs again, look at its disk."
            )
        }
        Some(Kind::Untrusted) => format!(
            "If {name} is still joining, start it again with its invite. Otherwise find out which machine runs from \
             an old or copied data directory, and let it join with an empty one."
        ),
        Some(Kind::WrongIdentity) => format!(
            "Find out which machine has the address of {name}, and with which `--data` it runs. Perhaps its disk is \
             not mounted. Do not remove {name}."
        ),
        Some(Kind::NotAdmitted) => {
            format!(
                "Wait while {name} starts. If this lasts, look at its log: it may run from an old data directory."
            )
        }
        Some(Kind::LocalConnectionLimit) => {
            "Look at this machine first: at its addresses, and at who uses its ports.".to_owned()
        }
        Some(Kind::NoSuchName) => {
            "Look at DNS, or give the machines IP addresses instead of host names.".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::describe_connect_failure;
    use ringfort_net::peer::trouble::{ConnectionFailure, Kind};

    #[test]
    fn not_admitted_error_is_not_quoted() {
        let failure = ConnectionFailure {
            kind: Kind::NotAdmitted,
            text: "it refuses: this key is not known here".to_owned(),
        };
        assert_eq!(
            describe_connect_failure(&failure),
            " Ringfort runs there, but has not admitted this machine yet."
        );
    }

    #[test]
    fn last_connection_error_is_quoted_and_explained() {
        let describe = |kind| {
            describe_connect_failure(&ConnectionFailure {
                kind,
                text: "10.0.0.3:7400 does so".to_owned(),
            })
        };
        assert!(
            describe(Kind::ConnectionRefused)
                .contains("refuses connections to Ringfort's port (\"10.0.0.3:7400 does so\").")
        );
        assert!(describe(Kind::Unreachable).contains("No machine on the network has its address"));
        assert_eq!(
            describe(Kind::Other),
            " The last try to connect failed (\"10.0.0.3:7400 does so\")."
        );
    }
}
