//! Sends and receives exit notices. An exit notice tells the peers why a process exits. The process
//! exits after a short timeout, whether or not the peers received the notice. This file also tracks
//! why a peer is down, from that peer's exit notice or crash report.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use ringfort_base::flight::truncate_text;
use ringfort_base::id::NodeId;
use ringfort_base::sort;
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_observe::crash;
use ringfort_observe::crash::Report;
use ringfort_proto::cluster::member::view::{PeerState, Status, StatusReason};
use ringfort_proto::diagnostics::facts::CrashCause;
use ringfort_proto::message::Notice;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;

/// How long an exiting process waits for its exit notice to be sent.
const SEND_TIMEOUT: Duration = Duration::from_millis(150);
const EXIT_REASON_BYTES_MAX: usize = 512;

/// How long after a peer's exit notice its last gossip message may still arrive, because the two
/// use different connections. Gossip within this time is no sign that the peer has restarted,
/// because a restart takes longer.
const REORDERING_SLACK_MS: u64 = 300;

static EXIT_NOTICE_SENDER: OnceLock<Arc<PeerExits>> = OnceLock::new();

/// Registers the [`PeerExits`] through which this process sends its exit notice. Later calls have
/// no effect.
pub fn register_exit_sender(exits: &Arc<PeerExits>) {
    let _already_set = EXIT_NOTICE_SENDER.set(exits.clone());
}

/// Sends all peers the reason why this process exits, and returns within `SEND_TIMEOUT`. A separate
/// thread sends the notice, so a held lock cannot block the exit.
pub fn send_exit_notice(reason: &str) {
    let Some(exits) = EXIT_NOTICE_SENDER.get() else {
        return;
    };
    let reason = truncate_text(reason.to_owned(), EXIT_REASON_BYTES_MAX);

    let (done_sender, done_receiver) = mpsc::sync_channel::<()>(1);
    let spawn_result = thread::Builder::new()
        .name("last-words".to_owned())
        .spawn(move || {
            let notice = Notice::Exiting { reason };
            let peers = exits.blackbox_peers();
            let has_peers = !peers.is_empty();
            for peer in peers {
                exits.cluster.send_notice(peer, &notice);
            }

            if has_peers {
                // The notices are only queued so far. Park without dropping `done_sender`, so that
                // the caller waits for the whole timeout while the async runtime sends them.
                thread::park();
            }
            drop(done_sender);
        });

    if spawn_result.is_ok() {
        let _done_or_elapsed = done_receiver.recv_timeout(SEND_TIMEOUT);
    }
}

/// What this node knows about the last exit of a peer.
#[derive(Debug, Clone, Default)]
struct PeerExit {
    /// Gossip that arrives from the peer after this time shows that the peer has restarted, and
    /// makes this record outdated. The time is on this node's monotonic clock.
    valid_until: MonotonicTime,
    /// When this node learned of the exit, on this node's monotonic clock.
    received_at: MonotonicTime,
    /// The exit time in the crash report, by the peer's wall clock. `None` if this record came from
    /// an exit notice.
    reported_exit_ms: Option<u64>,
    description: String,
    /// Whether the peer serves its rescue console, the minimal web console of a node that has
    /// failed.
    serves_rescue_console: bool,
}

/// Records how other nodes exited.
pub struct PeerExits {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    last_exits: Mutex<BTreeMap<NodeId, PeerExit>>,
}

impl PeerExits {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            last_exits: Mutex::default(),
        }
    }

    pub fn handle_exit_notice(&self, from: NodeId, reason: String) {
        if self.control.state().member(from).is_none() {
            return;
        }

        let reason = crash::printable_line(reason, EXIT_REASON_BYTES_MAX);
        tracing::warn!(%from, reason, "a node ends itself, and says why");
        let description = format!("ended itself and said why: {reason}");
        self.record_exit(
            from,
            REORDERING_SLACK_MS,
            PeerExit {
                description,
                ..PeerExit::default()
            },
        );
    }

    /// Records the exit that a crash report describes. Returns a description to follow the node's
    /// name, such as "failed: …", and the crash's cause.
    ///
    /// If an exit notice already recorded this exit, returns that notice's description. If another
    /// report already recorded it, returns `None`.
    pub fn record_crash_report(&self, report: &Report) -> Option<(String, CrashCause)> {
        let cause = report.summary().cause();
        let Report {
            node,
            at_ms: exit_ms,
            entered_rescue: serves_rescue_console,
            ..
        } = *report;

        match self.recorded_exit_for(report) {
            Some(PeerExit {
                reported_exit_ms: Some(_),
                ..
            }) => None,
            // The node sent an exit notice, but found no crash report on its disk at its next
            // start. It probably could not write the report, so blame the disk.
            Some(exit) if cause == CrashCause::Unrecorded => {
                Some((exit.description, CrashCause::Disk))
            }
            Some(exit) => Some((exit.description, cause)),
            None => {
                let description = format!("failed: {}", report.reason);
                let exit = PeerExit {
                    description: description.clone(),
                    serves_rescue_console,
                    reported_exit_ms: Some(exit_ms),
                    ..PeerExit::default()
                };
                self.record_exit(node, 0, exit);
                Some((description, cause))
            }
        }
    }

    /// Returns the node's stored exit record, if it is about the same process as `report`. That is
    /// the case if the record is newer than the process's start time, `report.since_ms`. Returns
    /// `None` if the report has no start time.
    fn recorded_exit_for(&self, report: &Report) -> Option<PeerExit> {
        let process_start_ms = report.since_ms?;
        let process_age_ms = report.id.created_ms().saturating_sub(process_start_ms);

        let is_same_process = |exit: &&PeerExit| match exit.reported_exit_ms {
            Some(exit_ms) => exit_ms > process_start_ms,
            // An exit notice has no timestamp from the peer's clock, so check that the notice's age
            // is below the process's age. The latter was measured when the report was created, so a
            // delayed report may fail to match the notice of a short-lived process.
            None => exit.received_at.elapsed() < Duration::from_millis(process_age_ms),
        };
        self.last_exits
            .lock()
            .get(&report.node)
            .filter(is_same_process)
            .cloned()
    }

    /// Describes a down node's exit, according to its exit notice or a crash report.
    pub fn describe_exit(&self, node: NodeId, peer_state: &PeerState) -> Option<String> {
        self.current_exit(node, peer_state)
            .map(|exit| exit.description)
    }

    /// Whether a node that is down serves its rescue console, according to its last report.
    pub fn serves_rescue_console(&self, node: NodeId, peer_state: &PeerState) -> bool {
        self.current_exit(node, peer_state)
            .is_some_and(|exit| exit.serves_rescue_console)
    }

    /// The exit record of a node that is down, unless later gossip has made the record outdated.
    fn current_exit(&self, node: NodeId, peer_state: &PeerState) -> Option<PeerExit> {
        // `Leaving` means that the node announced a stop or restart. It counts as down too, because
        // the node may have failed during that restart and may never come back.
        if !matches!(peer_state.status, Status::Down | Status::Leaving) {
            return None;
        }
        let last_gossip_ms = peer_state.reported_at_ms?;

        self.last_exits
            .lock()
            .get(&node)
            .filter(|exit| exit.valid_until >= MonotonicTime::from_millis(last_gossip_ms))
            .cloned()
    }

    /// Describes why a node is down, as a phrase to follow its name.
    pub(crate) fn describe_why_down(&self, node: NodeId, peer_state: &PeerState) -> String {
        if let Some(description) = self.describe_exit(node, peer_state) {
            return description;
        }

        let last_gossip_time = match peer_state.reported_at_ms {
            Some(last_gossip_ms) if peer_state.status == Status::Down => {
                let age = MonotonicTime::from_millis(last_gossip_ms).elapsed();
                Some((WallTime::now() - age).rfc3339())
            }
            _ => None,
        };
        describe_down(peer_state.reason, last_gossip_time.as_deref())
    }

    fn record_exit(&self, node: NodeId, slack_ms: u64, exit: PeerExit) {
        let received_at = MonotonicTime::now();
        self.last_exits.lock().insert(
            node,
            PeerExit {
                valid_until: received_at + Duration::from_millis(slack_ms),
                received_at,
                ..exit
            },
        );
    }

    /// Returns all peers, in order of preference for storing this node's black box (a copy of its
    /// logs and crash reports). Partition owners come first, then peers in other zones. Ties are
    /// ordered by id.
    pub fn blackbox_peers(&self) -> Vec<NodeId> {
        let state = self.control.state();
        let local_node = self.cluster.identity.node;
        let zone_of = |node: NodeId| state.member(node).map(|member| member.zone.clone());
        let local_zone = zone_of(local_node);

        let mut peers_by_preference: Vec<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|node| *node != local_node)
            .collect();
        peers_by_preference.retain(|node| state.member(*node).is_some());

        let owns_partitions = |node: NodeId| {
            state
                .layout
                .assignments()
                .any(|(_, assignment)| assignment.current.owners.contains(&node))
        };
        // The order by id starts after this node's id and wraps around.
        sort::by_key(&mut peers_by_preference, |node| {
            (
                !owns_partitions(*node),
                zone_of(*node) == local_zone,
                *node < local_node,
                *node,
            )
        });
        peers_by_preference
    }
}

/// Describes why a node is down. Includes the time of the node's last gossip, if known.
fn describe_down(reason: StatusReason, last_gossip_time: Option<&str>) -> String {
    let reason_text = reason.describe();
    let Some(last_gossip_time) = last_gossip_time else {
        return reason_text.to_owned();
    };

    match reason {
        // The peer did not vanish: it announced its stop, or this node refuses it as unsupported.
        StatusReason::RestartAnnounced
        | StatusReason::RestartTimedOut
        | StatusReason::StopAnnounced
        | StatusReason::Stopped
        | StatusReason::Unsupported => {
            format!("{reason_text}; the last news of it came at {last_gossip_time}")
        }
        StatusReason::Responsive
        | StatusReason::MissedProbe
        | StatusReason::SuspicionTimedOut
        | StatusReason::NoContact => {
            format!(
                "vanished without a word: it {reason_text}, and the last news of it came at {last_gossip_time}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use ringfort_proto::cluster::member::view::StatusReason;

    #[test]
    fn a_node_that_announced_its_restart_is_not_described_as_vanished() {
        let last_gossip_time = Some("2026-11-29T18:00:00Z");
        let description = super::describe_down(StatusReason::SuspicionTimedOut, last_gossip_time);
        assert!(
            description.starts_with("vanished without a word: it gave no answer"),
            "{description}"
        );
        assert_eq!(
            super::describe_down(StatusReason::RestartTimedOut, last_gossip_time),
            "announced a restart and has not come back; the last news of it came at 2026-11-29T18:00:00Z"
        );
        assert_eq!(
            super::describe_down(StatusReason::RestartAnnounced, None),
            "announced a restart"
        );
    }
}
