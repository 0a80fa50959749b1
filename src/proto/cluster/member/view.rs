//! The failure detector's view of one peer: whether the peer is alive, since when and why, whether
//! it is reachable, and whether it serves clients.

use std::time::Duration;

use foca::State;

use crate::cluster::member::identity::SwimIdentity;
use crate::cluster::member::message::{Goodbye, GossipRecord, StatusReport};
use ringfort_base::limits::{FIRST_CONTACT_GRACE, NODE_LOST_AFTER, RECENT_CONTACT_WINDOW};
use ringfort_base::time::millis;

/// If a peer sends a message after it was marked down, it counts as still sending for this long
/// after that message. The timeout is long because a node that receives no replies sends less and
/// less often.
const DOWN_BUT_SENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node that announced a restart may be away before it is marked down. The node must
/// replay its journal before it responds again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Up,
    /// The peer missed a probe and may still refute the suspicion.
    Suspect,
    /// The peer failed, or no message from it has ever arrived.
    Down,
    /// The peer announced an orderly exit, and is still shutting down or is expected back.
    Leaving,
    /// The peer stopped in an orderly way.
    Gone,
}

/// Why a peer has its [`Status`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusReason {
    Responsive,
    /// The peer missed one probe from some node.
    MissedProbe,
    /// The peer was suspected and did not refute the suspicion in time.
    NoAnswer,
    /// No message from the peer has ever reached this node.
    NoContact,
    RestartAnnounced,
    /// The peer announced a restart and did not come back.
    RestartTimedOut,
    StopAnnounced,
    /// The peer announced a stop, and has stopped.
    Stopped,
    /// The peer runs a release that is too old to apply this cluster's Raft-replicated state.
    Unsupported,
}

/// The state of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConnectionState {
    #[default]
    Unknown,
    Good,
    /// There is no connection, or the peer does not read what is sent to it.
    Broken,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerState {
    pub status: Status,
    /// When the status last changed, on the observer's steady clock.
    pub since_ms: u64,
    pub reason: StatusReason,
    /// Whether the peer is reachable.
    pub link: ConnectionState,
    /// The peer's last report, which includes whether it serves.
    pub report: Option<StatusReport>,
    /// When that report arrived, on the observer's steady clock. A repeated report does not update
    /// it.
    pub reported_ms: Option<u64>,
    /// Whether the SWIM library `foca` counts the peer as a member that is not down.
    is_active: bool,
}

/// Why a node cannot be considered gone for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MayReturn {
    IsUp,
    /// The node has just announced a restart or a stop.
    IsLeaving,
    /// The node was up recently.
    WasUpRecently {
        ago_ms: u64,
    },
    /// The observer has no report from the node, but has not been observing it for long.
    ObservedTooBriefly {
        observed_ms: u64,
    },
}

/// The inputs from which the view of one node is derived.
pub(super) struct ViewInputs<'a> {
    pub(super) swim_state: Option<(SwimIdentity, State)>,
    /// The peer's newest record, and when it arrived.
    pub(super) record: Option<(&'a GossipRecord, u64)>,
    pub(super) link: ConnectionState,
    pub(super) now_ms: u64,
}

impl StatusReason {
    /// Returns a phrase that follows the node's name in a message.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Responsive => "answers",
            Self::MissedProbe => "did not answer one probe, neither directly nor through others",
            Self::NoAnswer => "gave no answer",
            Self::NoContact => "has had no contact with this node since its start",
            Self::RestartAnnounced => "announced a restart",
            Self::RestartTimedOut => "announced a restart and has not come back",
            Self::StopAnnounced => "announced a stop",
            Self::Stopped => "announced a stop, and has stopped",
            Self::Unsupported => "runs a release that is too old for this cluster",
        }
    }
}

impl PeerState {
    pub(super) fn without_contact(now_ms: u64) -> Self {
        let status = Status::Down;
        let reason = StatusReason::NoContact;
        let link = ConnectionState::Unknown;
        Self {
            status,
            since_ms: now_ms,
            reason,
            link,
            report: None,
            reported_ms: None,
            is_active: false,
        }
    }

    /// Whether no message from the peer has arrived yet, and it may still be starting.
    pub fn may_be_starting(&self, now_ms: u64) -> bool {
        self.reason == StatusReason::NoContact
            && now_ms.saturating_sub(self.since_ms) < millis(FIRST_CONTACT_GRACE)
    }

    /// Whether the peer's own messages still arrive, even if it is marked down. A machine that has
    /// really failed has sent nothing since it was suspected.
    pub fn is_sending(&self, now_ms: u64) -> bool {
        let Some(reported_ms) = self.reported_ms else {
            return false;
        };
        let ago_ms = now_ms.saturating_sub(reported_ms);
        ago_ms < millis(RECENT_CONTACT_WINDOW)
            || (reported_ms >= self.since_ms && ago_ms < millis(DOWN_BUT_SENDING_TIMEOUT))
    }

    /// Returns why the peer may return, or `None` if it has been away long enough to count as gone.
    pub fn may_return(&self, now_ms: u64) -> Option<MayReturn> {
        // Count from the status change if that came later, because other nodes may have seen the
        // peer after its last report arrived at this node.
        let last_seen_ms = self.since_ms.max(self.reported_ms.unwrap_or(0));
        let ago_ms = now_ms.saturating_sub(last_seen_ms);
        match self.status {
            Status::Up | Status::Suspect => Some(MayReturn::IsUp),
            Status::Leaving => Some(MayReturn::IsLeaving),
            Status::Down | Status::Gone if ago_ms >= millis(NODE_LOST_AFTER) => None,
            Status::Down | Status::Gone if self.reported_ms.is_none() => {
                Some(MayReturn::ObservedTooBriefly {
                    observed_ms: ago_ms,
                })
            }
            Status::Down | Status::Gone => Some(MayReturn::WasUpRecently { ago_ms }),
        }
    }

    /// Returns the peer's current wall clock, extrapolated from its last report.
    pub fn wall_ms(&self, now_ms: u64) -> Option<u64> {
        let news = self.report.as_ref().filter(|news| news.wall_ms > 0)?;
        Some(
            news.wall_ms
                .saturating_add(now_ms.saturating_sub(self.reported_ms?)),
        )
    }

    /// Whether SWIM counts the peer as a member that is not down. This node announces itself only
    /// to inactive peers.
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }
}

impl ViewInputs<'_> {
    /// Derives the peer's new state. `previous` supplies the time of the last status change.
    pub(super) fn next_state(&self, previous: &PeerState) -> PeerState {
        let (status, reason) = self.status_and_reason();
        let since_ms = if previous.status == status {
            previous.since_ms
        } else {
            self.now_ms
        };

        let is_active = self.state().is_some_and(|state| state != State::Down);
        let report = self.record.map(|(record, _)| record.report.clone());
        let reported_ms = self.record.map(|(_, reported_ms)| reported_ms);
        PeerState {
            status,
            since_ms,
            reason,
            link: self.link,
            report,
            reported_ms,
            is_active,
        }
    }

    fn state(&self) -> Option<State> {
        self.swim_state.map(|(_, state)| state)
    }

    fn status_and_reason(&self) -> (Status, StatusReason) {
        if self
            .record
            .is_some_and(|(record, _)| record.report.is_unsupported())
        {
            return (Status::Down, StatusReason::Unsupported);
        }

        // A goodbye (the announcement of an orderly exit) applies only to the incarnation, or run
        // of the process, that sent it.
        let is_current = |record: &GossipRecord| {
            self.swim_state
                .is_none_or(|(id, _)| id.incarnation <= record.incarnation)
        };
        let goodbye = match self.record {
            Some((record, reported_ms)) if is_current(record) => {
                record.goodbye.map(|goodbye| (goodbye, reported_ms))
            }
            Some(_) | None => None,
        };

        match (goodbye, self.state()) {
            (Some((Goodbye::Restart, reported_ms)), _) => {
                if self.now_ms.saturating_sub(reported_ms) < millis(RESTART_TIMEOUT) {
                    (Status::Leaving, StatusReason::RestartAnnounced)
                } else {
                    (Status::Down, StatusReason::RestartTimedOut)
                }
            }
            (Some((Goodbye::Stop, _)), Some(State::Alive | State::Suspect)) => {
                (Status::Leaving, StatusReason::StopAnnounced)
            }
            (Some((Goodbye::Stop, _)), Some(State::Down) | None) => {
                (Status::Gone, StatusReason::Stopped)
            }
            (None, Some(State::Alive)) => (Status::Up, StatusReason::Responsive),
            (None, Some(State::Suspect)) => (Status::Suspect, StatusReason::MissedProbe),
            (None, Some(State::Down)) => (Status::Down, StatusReason::NoAnswer),
            (None, None) => (Status::Down, StatusReason::NoContact),
        }
    }
}

#[cfg(test)]
mod tests {
    use foca::State;

    use crate::cluster::member::identity::SwimIdentity;
    use crate::cluster::member::message::{Goodbye, GossipRecord, StatusReport};
    use crate::cluster::member::view::{
        ConnectionState, MayReturn, PeerState, Status, StatusReason, ViewInputs,
    };
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::{FIRST_CONTACT_GRACE, NODE_LOST_AFTER};
    use ringfort_base::time::millis;

    #[test]
    fn a_goodbye_applies_only_to_the_incarnation_that_sent_it() {
        let record = GossipRecord {
            incarnation: 4,
            seq: 2,
            goodbye: Some(Goodbye::Stop),
            report: StatusReport::default(),
        };
        let derive_state = |incarnation, state, previous: &PeerState| {
            let swim_member = Some((
                SwimIdentity {
                    node: NodeId(2),
                    incarnation,
                    rejoin_count: 0,
                },
                state,
            ));
            ViewInputs {
                swim_state: swim_member,
                record: Some((&record, 90)),
                link: ConnectionState::Good,
                now_ms: 100,
            }
            .next_state(previous)
        };
        let previous = PeerState::without_contact(50);
        assert!(previous.may_be_starting(50));
        assert!(!previous.may_be_starting(50 + millis(FIRST_CONTACT_GRACE)));
        let gone = derive_state(4, State::Down, &previous);
        assert!(!gone.may_be_starting(100));
        assert_eq!(
            (gone.status, gone.reason, gone.since_ms),
            (Status::Gone, StatusReason::Stopped, 100)
        );
        assert_eq!(
            derive_state(4, State::Alive, &previous).status,
            Status::Leaving
        );
        assert_eq!(derive_state(5, State::Alive, &previous).status, Status::Up);
        let failed = derive_state(5, State::Down, &previous);
        assert_eq!(
            (failed.status, failed.reason, failed.since_ms),
            (Status::Down, StatusReason::NoAnswer, 50)
        );
    }

    #[test]
    fn a_node_that_is_declared_down_stays_in_contact_while_it_sends() {
        let down_at_ms = 10_000;
        let is_sending = |reported_ms, now_ms| {
            PeerState {
                reported_ms,
                ..PeerState::without_contact(down_at_ms)
            }
            .is_sending(now_ms)
        };
        assert!(!is_sending(None, down_at_ms));
        assert!(
            !is_sending(Some(down_at_ms - 3_000), down_at_ms),
            "it was silent before it was called down"
        );
        assert!(
            is_sending(Some(down_at_ms - 500), down_at_ms),
            "it speaks, and does not answer"
        );
        assert!(
            is_sending(Some(down_at_ms + 1_000), down_at_ms + 9_000),
            "it knocks now and then"
        );
        assert!(
            !is_sending(Some(down_at_ms + 1_000), down_at_ms + 31_000),
            "not any more"
        );
    }

    #[test]
    fn a_peer_counts_as_gone_only_after_an_hour_of_absence() {
        let hour_ms = millis(NODE_LOST_AFTER);
        let peer_state = |status, reported_ms| PeerState {
            status,
            reported_ms,
            ..PeerState::without_contact(5000)
        };
        let one_minute_later_ms = 5000 + 60_000;
        for (state, now_ms, expected) in [
            (
                peer_state(Status::Up, Some(4000)),
                5000 + 2 * hour_ms,
                Some(MayReturn::IsUp),
            ),
            (
                peer_state(Status::Suspect, Some(4000)),
                5000 + 2 * hour_ms,
                Some(MayReturn::IsUp),
            ),
            (
                peer_state(Status::Leaving, Some(5000)),
                one_minute_later_ms,
                Some(MayReturn::IsLeaving),
            ),
            (
                peer_state(Status::Down, Some(4000)),
                one_minute_later_ms,
                Some(MayReturn::WasUpRecently { ago_ms: 60_000 }),
            ),
            (
                peer_state(Status::Gone, Some(4000)),
                one_minute_later_ms,
                Some(MayReturn::WasUpRecently { ago_ms: 60_000 }),
            ),
            (peer_state(Status::Down, Some(4000)), 5000 + hour_ms, None),
            // The peer sent a message after it was marked down.
            (
                peer_state(Status::Down, Some(6000)),
                5000 + hour_ms,
                Some(MayReturn::WasUpRecently {
                    ago_ms: hour_ms - 1000,
                }),
            ),
            // An observer that started a minute ago knows nothing of the hour before.
            (
                peer_state(Status::Down, None),
                one_minute_later_ms,
                Some(MayReturn::ObservedTooBriefly {
                    observed_ms: 60_000,
                }),
            ),
            (peer_state(Status::Down, None), 5000 + hour_ms, None),
        ] {
            assert_eq!(state.may_return(now_ms), expected, "{state:?} at {now_ms}");
        }
    }
}
