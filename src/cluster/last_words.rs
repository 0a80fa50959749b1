//! Sends the reason for an exit to the peers, in the notice `LastWords`. The process exits after a
//! short fixed time, whether or not they received it. This file also tracks why a peer is down,
//! from that notice or from its crash report.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use ringfort_base::flight::cut;
use ringfort_base::id::NodeId;
use ringfort_base::sort;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_observe::crash;
use ringfort_observe::crash::Report;
use ringfort_proto::cluster::member::view::{PeerState, Reason, Status};
use ringfort_proto::diagnostics::facts::CrashCause;
use ringfort_proto::message::Notice;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;

/// How long an exiting process waits for its message to go out.
const SEND_TIMEOUT: Duration = Duration::from_millis(150);
const LAST_WORDS_BYTES_MAX: usize = 512;

/// The notice may arrive this much before the peer's last gossip, because they use different lanes.
/// The time is shorter than any restart, so the notice is not attributed to the next run.
const ORDER_SLACK_MS: u64 = 300;

static SENDER: OnceLock<Arc<PeerExits>> = OnceLock::new();

/// Registers the node for which [`last_words`] sends its notice. Only the first call counts.
pub fn register_exit_sender(exits: &Arc<PeerExits>) {
    let _already_set = SENDER.set(exits.clone());
}

/// Sends all peers the reason why this process exits, and returns within `SEND_TIMEOUT`. It sends
/// from its own thread, which can hang on a lock without blocking the exit.
pub fn last_words(reason: &str) {
    let Some(exits) = SENDER.get() else { return };
    let reason = cut(reason.to_owned(), LAST_WORDS_BYTES_MAX);

    let (done_sender, done) = mpsc::sync_channel::<()>(1);
    let spawned = thread::Builder::new()
        .name("last-words".to_owned())
        .spawn(move || {
            let notice = Notice::LastWords { reason };
            let peers = exits.blackbox_peers();
            let has_peers = !peers.is_empty();
            for peer in peers {
                exits.cluster.send_notice(peer, &notice);
            }

            if has_peers {
                // Parking makes the caller wait its full time, while the runtime writes the
                // messages.
                thread::park();
            }
            drop(done_sender);
        });

    if spawned.is_ok() {
        let _done_or_elapsed = done.recv_timeout(SEND_TIMEOUT);
    }
}

/// What this node knows about the last exit of a peer.
#[derive(Debug, Clone, Default)]
struct PeerExit {
    /// Gossip after this time, on this node's steady clock, belongs to a later run of the peer.
    until: SteadyTime,
    /// When this node learned of the exit, on the same clock.
    received_at: SteadyTime,
    /// The time of the exit from a crash report, by the peer's wall clock. It is `None` if the exit
    /// is known from the peer's notice.
    reported_ms: Option<u64>,
    text: String,
    /// The node serves its rescue console after the exit.
    rescue: bool,
}

/// Records how other nodes exited.
pub struct PeerExits {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    known: Mutex<BTreeMap<NodeId, PeerExit>>,
}

impl PeerExits {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            known: Mutex::default(),
        }
    }

    pub fn handle_last_words(&self, from: NodeId, reason: String) {
        if self.control.state().member(from).is_none() {
            return;
        }

        let reason = crash::line(reason, LAST_WORDS_BYTES_MAX);
        tracing::warn!(%from, reason, "a node ends itself, and says why");
        let text = format!("ended itself and said why: {reason}");
        self.record(
            from,
            ORDER_SLACK_MS,
            PeerExit {
                text,
                ..PeerExit::default()
            },
        );
    }

    /// Records a crash report, and returns a phrase to follow the node's name. If the report only
    /// guesses the cause and the node sent a notice of its exit, the phrase comes from that notice.
    /// Returns `None` if an earlier report covered this exit.
    pub fn record_crash_report(&self, report: &Report) -> Option<(String, CrashCause)> {
        let cause = report.short().cause();
        let Report {
            node,
            at_ms,
            rescue,
            ..
        } = *report;

        match self.known_exit(report) {
            Some(PeerExit {
                reported_ms: Some(_),
                ..
            }) => None,
            // The node's supervisor has announced the crash, but could not store a report.
            Some(exit) if cause == CrashCause::Unrecorded => Some((exit.text, CrashCause::Disk)),
            Some(exit) => Some((exit.text, cause)),
            None => {
                let text = format!("failed: {}", report.reason);
                let exit = PeerExit {
                    text: text.clone(),
                    rescue,
                    reported_ms: Some(at_ms),
                    ..PeerExit::default()
                };
                self.record(node, 0, exit);
                Some((text, cause))
            }
        }
    }

    /// Returns the known exit of the report's run, if the report only guesses the cause. Clocks
    /// differ between machines, so this compares ages instead of times. A report that was delayed
    /// for long can fail to match a short run.
    fn known_exit(&self, report: &Report) -> Option<PeerExit> {
        let since_ms = report.since_ms?;
        let run_age_ms = report.id.made_ms().saturating_sub(since_ms);

        let is_of_that_run = |exit: &&PeerExit| match exit.reported_ms {
            Some(at_ms) => at_ms > since_ms,
            None => exit.received_at.elapsed() < Duration::from_millis(run_age_ms),
        };
        self.known
            .lock()
            .get(&report.node)
            .filter(is_of_that_run)
            .cloned()
    }

    /// Describes how a node that is down exited, according to its notice or a crash report.
    pub fn reported_exit(&self, node: NodeId, seen: &PeerState) -> Option<String> {
        self.current_exit(node, seen).map(|exit| exit.text)
    }

    /// Whether a node that is down serves its rescue console, according to its last report.
    pub fn is_rescued(&self, node: NodeId, seen: &PeerState) -> bool {
        self.current_exit(node, seen)
            .is_some_and(|exit| exit.rescue)
    }

    fn current_exit(&self, node: NodeId, seen: &PeerState) -> Option<PeerExit> {
        // `Leaving` counts too: a node that announced a restart and then failed does not come back
        // by itself.
        if !matches!(seen.status, Status::Down | Status::Leaving) {
            return None;
        }
        let last_gossip_ms = seen.reported_ms?;

        self.known
            .lock()
            .get(&node)
            .filter(|exit| exit.until >= SteadyTime::from_millis(last_gossip_ms))
            .cloned()
    }

    /// Describes why a node is down, as a phrase to follow its name.
    pub(crate) fn why_down(&self, node: NodeId, seen: &PeerState) -> String {
        if let Some(exit) = self.reported_exit(node, seen) {
            return exit;
        }

        let last_gossip = match seen.reported_ms {
            Some(at_ms) if seen.status == Status::Down => {
                let age = SteadyTime::from_millis(at_ms).elapsed();
                Some((WallTime::now() - age).rfc3339())
            }
            _ => None,
        };
        describe_down(seen.reason, last_gossip.as_deref())
    }

    fn record(&self, node: NodeId, slack_ms: u64, exit: PeerExit) {
        let received_at = SteadyTime::now();
        self.known.lock().insert(
            node,
            PeerExit {
                until: received_at + Duration::from_millis(slack_ms),
                received_at,
                ..exit
            },
        );
    }

    /// Returns the peers that keep this node's black box, in order of preference: owners first,
    /// among them those in other zones, then by id.
    pub fn blackbox_peers(&self) -> Vec<NodeId> {
        let state = self.control.state();
        let me = self.cluster.who.node;
        let zone = |node: NodeId| state.member(node).map(|member| member.zone.clone());
        let own_zone = zone(me);

        let mut others: Vec<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|node| *node != me)
            .collect();
        others.retain(|node| state.member(*node).is_some());

        let owns = |node: NodeId| {
            state
                .layout
                .assignments()
                .any(|(_, assignment)| assignment.now.owners.contains(&node))
        };
        // The order by id starts after this node's id and wraps around.
        sort::by_key(&mut others, |node| {
            (!owns(*node), zone(*node) == own_zone, *node < me, *node)
        });
        others
    }
}

/// Describes the reason, with the time of the node's last gossip if that is known.
fn describe_down(reason: Reason, last_gossip: Option<&str>) -> String {
    let description = reason.describe();
    let Some(at) = last_gossip else {
        return description.to_owned();
    };

    match reason {
        // The node announced its stop or is refused, so it did not vanish.
        Reason::Restarts
        | Reason::RestartedNot
        | Reason::Stops
        | Reason::Stopped
        | Reason::Unsupported => {
            format!("{description}; the last news of it came at {at}")
        }
        Reason::Answers | Reason::OneProbe | Reason::NoAnswer | Reason::NoContact => {
            format!(
                "vanished without a word: it {description}, and the last news of it came at {at}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use ringfort_proto::cluster::member::view::Reason;

    #[test]
    fn a_node_that_announced_its_restart_has_not_vanished() {
        let at = Some("2026-11-29T18:00:00Z");
        let silent = super::describe_down(Reason::NoAnswer, at);
        assert!(
            silent.starts_with("vanished without a word: it gave no answer"),
            "{silent}"
        );
        assert_eq!(
            super::describe_down(Reason::RestartedNot, at),
            "announced a restart and has not come back; the last news of it came at 2026-11-29T18:00:00Z"
        );
        assert_eq!(
            super::describe_down(Reason::Restarts, None),
            "announced a restart"
        );
    }
}
