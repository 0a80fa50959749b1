//! A process that is about to exit sends the reason to its peers. It exits after a short fixed
//! time, whether or not they received it. This file also tracks why a peer is down: its last words,
//! its crash report, or neither.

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
const LAST_WORDS: Duration = Duration::from_millis(150);
const LAST_WORDS_BYTES_MAX: usize = 512;

/// Last words may arrive this much before the last gossip, because they use different lanes. It is
/// shorter than any restart, so they are not attributed to the next run.
const ORDER_SLACK_MS: u64 = 300;

static SPEAKER: OnceLock<Arc<Ends>> = OnceLock::new();

/// Registers the node that [`last_words`] speaks for. Only the first call counts.
pub fn speaks(ends: &Arc<Ends>) {
    let _first_counts = SPEAKER.set(ends.clone());
}

/// Tells all peers why this process exits, and returns within `LAST_WORDS`. It sends from its own
/// thread, which can hang on a lock without blocking the exit.
pub fn last_words(reason: &str) {
    let Some(ends) = SPEAKER.get() else { return };
    let reason = cut(reason.to_owned(), LAST_WORDS_BYTES_MAX);
    let (never, silent) = mpsc::sync_channel::<()>(1);
    let said = thread::Builder::new()
        .name("last-words".to_owned())
        .spawn(move || {
            let word = Notice::LastWords { reason };
            let blackbox_peers = ends.blackbox_peers();
            let is_heard = !blackbox_peers.is_empty();
            blackbox_peers
                .into_iter()
                .for_each(|peer| ends.cluster.say(peer, &word));
            if is_heard {
                // Make the caller wait its full time, while the runtime writes the messages.
                thread::park();
            }
            drop(never);
        });
    if said.is_ok() {
        let _time_is_over = silent.recv_timeout(LAST_WORDS);
    }
}

#[derive(Debug, Clone, Default)]
struct End {
    /// On this node's steady clock. Later gossip belongs to another run.
    until: SteadyTime,
    /// When this node learned of the exit, on the same clock.
    heard_at: SteadyTime,
    /// The time of the exit from a crash report, by that machine's wall clock. `None` for last
    /// words.
    reported_ms: Option<u64>,
    text: String,
    /// The node serves its rescue console after the exit.
    rescue: bool,
}

/// Records how other nodes exited.
pub struct Ends {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    known: Mutex<BTreeMap<NodeId, End>>,
}

impl Ends {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            known: Mutex::default(),
        }
    }

    pub fn hear_last_words(&self, from: NodeId, reason: String) {
        if self.control.state().member(from).is_none() {
            return;
        }
        let reason = crash::line(reason, LAST_WORDS_BYTES_MAX);
        tracing::warn!(%from, reason, "a node ends itself, and says why");
        let text = format!("ended itself and said why: {reason}");
        self.note(
            from,
            ORDER_SLACK_MS,
            End {
                text,
                ..End::default()
            },
        );
    }

    /// Records a crash report, and returns a phrase to follow the node's name. If the report only
    /// guesses the cause and the node sent last words, returns those. `None` if an earlier report
    /// covered this exit.
    pub fn note_end(&self, report: &Report) -> Option<(String, CrashCause)> {
        let cause = report.short().cause();
        let Report {
            node,
            at_ms,
            rescue,
            ..
        } = *report;
        match self.end_known(report) {
            Some(End {
                reported_ms: Some(_),
                ..
            }) => None,
            // Its supervisor has announced the crash, but could not store a report.
            Some(end) if cause == CrashCause::Unrecorded => Some((end.text, CrashCause::Disk)),
            Some(end) => Some((end.text, cause)),
            None => {
                let text = format!("failed: {}", report.reason);
                let end = End {
                    text: text.clone(),
                    rescue,
                    reported_ms: Some(at_ms),
                    ..End::default()
                };
                self.note(node, 0, end);
                Some((text, cause))
            }
        }
    }

    /// The known exit of the run, if its report only guesses the cause. Clocks differ between
    /// machines, so this compares ages instead of times. A report that was delayed for long can
    /// fail to match a short run.
    fn end_known(&self, report: &Report) -> Option<End> {
        let since_ms = report.since_ms?;
        let began_ago_ms = report.id.made_ms().saturating_sub(since_ms);
        let is_of_that_run = |end: &&End| match end.reported_ms {
            Some(at_ms) => at_ms > since_ms,
            None => end.heard_at.elapsed() < Duration::from_millis(began_ago_ms),
        };
        self.known
            .lock()
            .get(&report.node)
            .filter(is_of_that_run)
            .cloned()
    }

    /// How a node that is down exited, according to its last words or a crash report.
    pub fn end_told(&self, node: NodeId, seen: &PeerState) -> Option<String> {
        self.end_of(node, seen).map(|end| end.text)
    }

    /// Whether a node that is down serves its rescue console, as its last report says.
    pub fn is_rescued(&self, node: NodeId, seen: &PeerState) -> bool {
        self.end_of(node, seen).is_some_and(|end| end.rescue)
    }

    fn end_of(&self, node: NodeId, seen: &PeerState) -> Option<End> {
        // `Leaving` counts too: a node that announced a restart and then failed does not come back
        // by itself.
        let said_ms = seen
            .said_ms
            .filter(|_| matches!(seen.status, Status::Down | Status::Leaving))?;
        self.known
            .lock()
            .get(&node)
            .filter(|end| end.until >= SteadyTime::from_millis(said_ms))
            .cloned()
    }

    /// Why a node is down, as a phrase to follow its name.
    pub(crate) fn why_down(&self, node: NodeId, seen: &PeerState) -> String {
        if let Some(end) = self.end_told(node, seen) {
            return end;
        }
        let heard = seen
            .said_ms
            .filter(|_| seen.status == Status::Down)
            .map(|said_ms| {
                let ago = SteadyTime::from_millis(said_ms).elapsed();
                (WallTime::now() - ago).rfc3339()
            });
        down_in_words(seen.reason, heard.as_deref())
    }

    fn note(&self, node: NodeId, slack_ms: u64, end: End) {
        let heard_at = SteadyTime::now();
        self.known.lock().insert(
            node,
            End {
                until: heard_at + Duration::from_millis(slack_ms),
                heard_at,
                ..end
            },
        );
    }

    /// The peers that keep this node's black box, in order of preference: owners first, among them
    /// those in other zones, then by id.
    pub fn blackbox_peers(&self) -> Vec<NodeId> {
        let state = self.control.state();
        let me = self.cluster.who.node;
        let zone = |node: NodeId| state.member(node).map(|member| member.zone.clone());
        let own = zone(me);
        let mut others: Vec<NodeId> = state
            .members
            .keys()
            .copied()
            .filter(|node| *node != me)
            .collect();
        others.retain(|node| state.member(*node).is_some());
        // Ids count upwards from this node's and wrap around.
        let owns = |node: NodeId| {
            state
                .layout
                .assignments()
                .any(|(_, assignment)| assignment.now.owners.contains(&node))
        };
        sort::by_key(&mut others, |node| {
            (!owns(*node), zone(*node) == own, *node < me, *node)
        });
        others
    }
}

/// The reason, with the time of the last news from the node.
fn down_in_words(reason: Reason, heard: Option<&str>) -> String {
    let words = reason.in_words();
    let Some(at) = heard else {
        return words.to_owned();
    };
    match reason {
        // The node announced its stop or is refused, so it did not vanish.
        Reason::Restarts
        | Reason::RestartedNot
        | Reason::Stops
        | Reason::Stopped
        | Reason::Unsupported => {
            format!("{words}; the last news of it came at {at}")
        }
        Reason::Answers | Reason::OneProbe | Reason::NoAnswer | Reason::NeverHeard => {
            format!("vanished without a word: it {words}, and the last news of it came at {at}")
        }
    }
}

#[cfg(test)]
mod tests {
    use ringfort_proto::cluster::member::view::Reason;

    #[test]
    fn who_said_that_it_restarts_has_not_vanished_without_a_word() {
        let at = Some("2026-11-29T18:00:00Z");
        let silent = super::down_in_words(Reason::NoAnswer, at);
        assert!(
            silent.starts_with("vanished without a word: it gave no answer"),
            "{silent}"
        );
        assert_eq!(
            super::down_in_words(Reason::RestartedNot, at),
            "said that it restarts and has not come back; the last news of it came at 2026-11-29T18:00:00Z"
        );
        assert_eq!(
            super::down_in_words(Reason::Restarts, None),
            "said that it restarts"
        );
    }
}
