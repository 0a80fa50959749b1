//! Detects members that are down, and reports the cause if it is known.

use crate::alarms::{gossiped, to_mib};
use ringfort_base::id::NodeId;
use ringfort_base::limits::{FIRST_CONTACT_GRACE, RECENT_CONTACT_WINDOW};
use ringfort_base::release;
use ringfort_base::time::millis;
use ringfort_net::peer::trouble::{ConnectionFailure, ConnectionFailureKind};
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::member::message::StatusReport;
use ringfort_proto::cluster::member::view::{PeerState, Status, StatusReason};
use ringfort_proto::control::members::Member;

/// Facts about a peer that supplement the failure detector's view ([`PeerState`]).
#[derive(Debug, Default)]
pub(super) struct PeerEvidence {
    /// How the node's process ended, if that was reported.
    pub(super) exit_reason: Option<String>,
    /// Why the last attempt to connect to the node failed.
    pub(super) connect_failure: Option<ConnectionFailure>,
    /// Whether messages from the node have arrived recently.
    pub(super) has_recent_messages: bool,
}

/// Returns a `member_down` finding if the member is down. Also returns a `member_vanished` finding
/// if the member has gone completely silent and no exit of its process was reported.
pub(super) fn down_findings(
    node: NodeId,
    member: &Member,
    peer: &PeerState,
    evidence: PeerEvidence,
) -> Vec<Finding> {
    let PeerEvidence {
        exit_reason,
        connect_failure,
        has_recent_messages,
    } = evidence;
    let subject = Subject::Node(node);
    let name = &member.name;
    let mut findings = Vec::new();

    if peer.reason == StatusReason::Unsupported
        && let Some(last_report) = &peer.report
    {
        let cause = format!(
            "Machine `{name}` runs release {}, which is too old for this cluster. The other machines refuse its \
             requests, and it learns of no change to tokens or buckets.",
            last_report.release
        );
        let advice = format!(
            "Stop it, and start it with release {}. Its data stays.",
            release::own()
        );
        return vec![Finding::new(Code::MemberDown, subject, cause, advice)];
    }

    // A `Leaving` node has announced a stop or restart, which normally raises no alarm. It counts
    // as down if its process is also reported to have exited, because its restart may have failed.
    let fails_at_startup = peer.status == Status::Leaving && exit_reason.is_some();
    // A different or untrusted node may respond at the member's address. That raises an alarm even
    // for a `Leaving` member, but not for one that is `Up` or `Suspect`.
    let identity_failure = connect_failure.clone().filter(|connect_failure| {
        matches!(
            connect_failure.kind,
            ConnectionFailureKind::WrongIdentity | ConnectionFailureKind::Untrusted
        ) && !is_alive(peer)
    });
    if !matches!(peer.status, Status::Down | Status::Gone)
        && !fails_at_startup
        && identity_failure.is_none()
    {
        return findings;
    }

    if peer.reason == StatusReason::SuspicionTimedOut
        && exit_reason.is_none()
        && has_recent_messages
    {
        let cause = format!(
            "Machine `{name}` does not answer the other machines, although messages from it still arrive. Nothing \
             is lost.{}",
            connect_failure
                .as_ref()
                .map(describe_connect_failure)
                .unwrap_or_default()
        );
        let advice = "Look at what keeps packets from reaching it: its firewall, its cable, the network. Do not replace it.";
        // Delay the alarm. `has_recent_messages` remains true for a moment after a machine is
        // killed or frozen, and the alarm would then wrongly blame the network.
        findings.push(Finding {
            raise_delay_ms: 2 * millis(RECENT_CONTACT_WINDOW),
            ..Finding::new(Code::MemberDown, subject, cause, advice)
        });
        return findings;
    }

    if peer.reason == StatusReason::SuspicionTimedOut && exit_reason.is_none() {
        let last_report_text = peer
            .report
            .as_ref()
            .map(describe_last_report)
            .unwrap_or_default();
        let cause_details = connect_failure.as_ref().map_or_else(
            || " The cause is not known yet.".to_owned(),
            describe_connect_failure,
        );
        let cause = format!(
            "Machine `{name}` suddenly stopped answering.{cause_details}{last_report_text}"
        );
        let advice =
            connect_failure_advice(connect_failure.as_ref().map(|failure| failure.kind), name);
        findings.push(Finding::new(Code::MemberVanished, subject, cause, advice));
    }

    let down_reason = exit_reason.unwrap_or_else(|| peer.reason.describe().to_owned());
    let cause = format!(
        "Machine `{name}` is down: it {down_reason}.{}",
        identity_failure
            .as_ref()
            .map(describe_connect_failure)
            .unwrap_or_default()
    );
    let advice = match &identity_failure {
        Some(identity_failure) => connect_failure_advice(Some(identity_failure.kind), name),
        None => format!(
            "Start it again: on {name}, `systemctl restart ringfort`. If it runs but has a new address, run `ringfort \
             members find ADDRESS`. Only if it will never come back, replace it with a new machine (`ringfort replace \
             {name}`) or remove it (`ringfort remove {name}`)."
        ),
    };

    let down_finding = Finding::new(Code::MemberDown, subject, cause, advice);
    // Delay the alarm if this node has never reached the member, which may still be starting.
    let was_never_reached = peer.reason == StatusReason::NoContact;
    let raise_delay_ms = if was_never_reached {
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

/// Describes the last status report that a member gossiped before it stopped responding. The text
/// begins with a space.
fn describe_last_report(report: &StatusReport) -> String {
    format!(
        " Its last figures: {} requests a second, load {} %, {} MiB of disk free.{}",
        report.requests_per_s,
        report.load_percent,
        to_mib(report.disk.free_bytes),
        gossiped::describe_last_alarms(report.alarms)
    )
}

fn is_alive(peer: &PeerState) -> bool {
    matches!(peer.status, Status::Up | Status::Suspect)
}

/// Describes why the last connection attempt failed. The text begins with a space. It states only
/// what was observed, and does not guess at a cause.
fn describe_connect_failure(failure: &ConnectionFailure) -> String {
    let observation = match failure.kind {
        ConnectionFailureKind::ConnectionRefused => {
            "Its machine is up, and refuses connections to Ringfort's port"
        }
        ConnectionFailureKind::Unreachable => "No machine on the network has its address",
        ConnectionFailureKind::ConnectTimedOut => "Nothing answers at its address",
        ConnectionFailureKind::HandshakeTimedOut => {
            "Its machine accepts connections, but Ringfort on it does not answer"
        }
        ConnectionFailureKind::Untrusted => "A machine answers in its name, but cannot prove it",
        ConnectionFailureKind::WrongIdentity => {
            "Another node answers at its address: another machine has the address now, or Ringfort was started there \
             with an empty or a wrong data directory"
        }
        ConnectionFailureKind::LocalConnectionLimit => {
            "This machine opens no further connections: its local ports are used up, or it has lost its address"
        }
        ConnectionFailureKind::HostNotFound => "DNS does not know its name",
        // Do not quote the peer's error message. Its text, "this key is not known here", wrongly
        // suggests that an unknown machine has taken over the address.
        ConnectionFailureKind::NotAdmitted => {
            return " Ringfort runs there, but has not admitted this machine yet.".to_owned();
        }
        ConnectionFailureKind::Other => "The last try to connect failed",
    };
    format!(" {observation} (\"{failure}\").")
}

/// Returns advice for the operator after a failure to connect to the machine `name`.
fn connect_failure_advice(failure_kind: Option<ConnectionFailureKind>, name: &str) -> String {
    let restart_advice = format!("Start it again: on {name}, `systemctl restart ringfort`.");
    match failure_kind {
        Some(ConnectionFailureKind::ConnectionRefused) => {
            format!("{restart_advice} Then look why it ended: `ringfort crashes`.")
        }
        None | Some(ConnectionFailureKind::ConnectTimedOut | ConnectionFailureKind::Other) => {
            format!(
                "{restart_advice} If {name} does not answer at all, look at its power, its cable and the network."
            )
        }
        Some(ConnectionFailureKind::Unreachable) => format!(
            "Switch {name} on, and check its cable. If it has a new address, run `ringfort members find ADDRESS`."
        ),
        Some(ConnectionFailureKind::HandshakeTimedOut) => {
            format!(
                "Restart it: on {name}, `systemctl restart ringfort`. If it hangs again, look at its disk."
            )
        }
        Some(ConnectionFailureKind::Untrusted) => format!(
            "If {name} is still joining, start it again with its invite. Otherwise find out which machine runs from \
             an old or copied data directory, and let it join with an empty one."
        ),
        Some(ConnectionFailureKind::WrongIdentity) => format!(
            "Find out which machine has the address of {name}, and with which `--data` it runs. Perhaps its disk is \
             not mounted. Do not remove {name}."
        ),
        Some(ConnectionFailureKind::NotAdmitted) => {
            format!(
                "Wait while {name} starts. If this lasts, look at its log: it may run from an old data directory."
            )
        }
        Some(ConnectionFailureKind::LocalConnectionLimit) => {
            "Look at this machine first: at its addresses, and at who uses its ports.".to_owned()
        }
        Some(ConnectionFailureKind::HostNotFound) => {
            "Look at DNS, or give the machines IP addresses instead of host names.".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::describe_connect_failure;
    use ringfort_net::peer::trouble::{ConnectionFailure, ConnectionFailureKind};

    #[test]
    fn not_admitted_error_is_not_quoted() {
        let failure = ConnectionFailure {
            kind: ConnectionFailureKind::NotAdmitted,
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
            describe(ConnectionFailureKind::ConnectionRefused)
                .contains("refuses connections to Ringfort's port (\"10.0.0.3:7400 does so\").")
        );
        assert!(
            describe(ConnectionFailureKind::Unreachable)
                .contains("No machine on the network has its address")
        );
        assert_eq!(
            describe(ConnectionFailureKind::Other),
            " The last try to connect failed (\"10.0.0.3:7400 does so\")."
        );
    }
}
