//! The failure detector's view of one peer: whether it is up, since when and why, the state of its
//! connection, and its last gossiped report. The *observer* is the node that holds the view.

use std::time::Duration;

use foca::State;

use crate::cluster::member::identity::SwimIdentity;
use crate::cluster::member::message::{Goodbye, GossipRecord, StatusReport};
use ringfort_base::limits::{FIRST_CONTACT_GRACE, NODE_LOST_AFTER, RECENT_CONTACT_WINDOW};
use ringfort_base::time::millis;

/// If a report arrives from a peer that is already marked down, `is_sending` stays true for this
/// long. The timeout is long, because a peer that receives no replies sends less and less often.
const DOWN_BUT_SENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node that announced a restart may be away before it is marked down. The node must
/// replay its journal before it responds again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Up,
    /// The peer missed a probe and may still refute the suspicion.
    Suspect,
    /// The peer failed, or runs an unsupported release, or no message from it has ever arrived.
    Down,
    /// The peer announced a graceful shutdown. It is still shutting down, or is restarting.
    Leaving,
    /// The peer has stopped gracefully.
    Gone,
}

/// Why a peer has its [`Status`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusReason {
    Responsive,
    /// The peer did not answer one probe, sent by this node or by another.
    MissedProbe,
    /// The peer was suspected and did not refute the suspicion in time.
    SuspicionTimedOut,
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
    /// When the status last changed, on the observer's monotonic clock.
    pub status_since_ms: u64,
    pub reason: StatusReason,
    /// The state of the observer's connection to the peer.
    pub connection: ConnectionState,
    /// The peer's last report, which includes whether the peer serves clients.
    pub report: Option<StatusReport>,
    /// When `report` arrived, on the observer's monotonic clock. Receiving the same report again
    /// does not update this time.
    pub reported_at_ms: Option<u64>,
    /// Whether `foca`, the SWIM library, considers the peer alive or suspect.
    is_active: bool,
}

/// Why a node cannot be considered permanently lost yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MayReturnReason {
    IsUp,
    /// The node has just announced a restart or a stop.
    IsLeaving,
    /// The node was up recently.
    WasUpRecently {
        ago_ms: u64,
    },
    /// The observer has no report from the node, but has not waited long enough to conclude that
    /// the node is lost.
    ObservedTooBriefly {
        observed_ms: u64,
    },
}

/// The inputs for computing one peer's [`PeerState`].
pub(super) struct ViewInputs<'a> {
    /// The peer's identity and state according to `foca`, or `None` if `foca` does not know the
    /// peer.
    pub(super) swim_state: Option<(SwimIdentity, State)>,
    /// The peer's newest gossip record (its report and any shutdown announcement), and when the
    /// record arrived.
    pub(super) record: Option<(&'a GossipRecord, u64)>,
    pub(super) connection: ConnectionState,
    pub(super) now_ms: u64,
}

impl StatusReason {
    /// Returns the reason as a phrase to print after the node's name, such as "gave no answer".
    pub fn describe(self) -> &'static str {
        match self {
            Self::Responsive => "answers",
            Self::MissedProbe => "did not answer one probe, neither directly nor through others",
            Self::SuspicionTimedOut => "gave no answer",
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
        let connection = ConnectionState::Unknown;
        Self {
            status,
            status_since_ms: now_ms,
            reason,
            connection,
            report: None,
            reported_at_ms: None,
            is_active: false,
        }
    }

    /// Whether the peer may still be starting: it has sent no message yet, and the grace period has
    /// not ended.
    pub fn may_be_starting(&self, now_ms: u64) -> bool {
        self.reason == StatusReason::NoContact
            && now_ms.saturating_sub(self.status_since_ms) < millis(FIRST_CONTACT_GRACE)
    }

    /// Whether the peer's reports still arrive. For a peer that is marked down, true means that it
    /// is running but fails its probes. A crashed peer sends nothing.
    pub fn is_sending(&self, now_ms: u64) -> bool {
        let Some(reported_ms) = self.reported_at_ms else {
            return false;
        };
        let report_age_ms = now_ms.saturating_sub(reported_ms);
        report_age_ms < millis(RECENT_CONTACT_WINDOW)
            || (reported_ms >= self.status_since_ms
                && report_age_ms < millis(DOWN_BUT_SENDING_TIMEOUT))
    }

    /// Returns why the peer may still return, or `None` if it has been away long enough to count as
    /// permanently lost.
    pub fn may_return(&self, now_ms: u64) -> Option<MayReturnReason> {
        // Measure the absence from the peer's last report or its last status change, whichever is
        // later. The report's age alone could overstate the absence: a peer stays up while other
        // nodes can reach it, even if its reports do not reach this node.
        let last_seen_ms = self.status_since_ms.max(self.reported_at_ms.unwrap_or(0));
        let ago_ms = now_ms.saturating_sub(last_seen_ms);
        match self.status {
            Status::Up | Status::Suspect => Some(MayReturnReason::IsUp),
            Status::Leaving => Some(MayReturnReason::IsLeaving),
            Status::Down | Status::Gone if ago_ms >= millis(NODE_LOST_AFTER) => None,
            Status::Down | Status::Gone if self.reported_at_ms.is_none() => {
                Some(MayReturnReason::ObservedTooBriefly {
                    observed_ms: ago_ms,
                })
            }
            Status::Down | Status::Gone => Some(MayReturnReason::WasUpRecently { ago_ms }),
        }
    }

    /// Returns the peer's current wall clock, extrapolated from its last report.
    pub fn wall_ms(&self, now_ms: u64) -> Option<u64> {
        let report = self.report.as_ref().filter(|report| report.wall_ms > 0)?;
        Some(
            report
                .wall_ms
                .saturating_add(now_ms.saturating_sub(self.reported_at_ms?)),
        )
    }

    /// Whether `foca` considers the peer alive or suspect. If not, this node keeps trying to
    /// establish contact, by sending the peer SWIM announcements.
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }
}

impl ViewInputs<'_> {
    /// Derives the peer's new state. `previous` supplies the time of the last status change.
    pub(super) fn next_state(&self, previous: &PeerState) -> PeerState {
        let (status, reason) = self.status_and_reason();
        let status_since_ms = if previous.status == status {
            previous.status_since_ms
        } else {
            self.now_ms
        };

        let is_active = self
            .swim_liveness()
            .is_some_and(|state| state != State::Down);
        let report = self.record.map(|(record, _)| record.report.clone());
        let reported_at_ms = self.record.map(|(_, reported_at_ms)| reported_at_ms);
        PeerState {
            status,
            status_since_ms,
            reason,
            connection: self.connection,
            report,
            reported_at_ms,
            is_active,
        }
    }

    fn swim_liveness(&self) -> Option<State> {
        self.swim_state.map(|(_, state)| state)
    }

    fn status_and_reason(&self) -> (Status, StatusReason) {
        if self
            .record
            .is_some_and(|(record, _)| record.report.is_unsupported())
        {
            return (Status::Down, StatusReason::Unsupported);
        }

        // A goodbye announces a graceful shutdown. It applies only to the incarnation (run of the
        // process) that sent it.
        let is_current_incarnation = |record: &GossipRecord| {
            self.swim_state
                .is_none_or(|(id, _)| id.incarnation <= record.incarnation)
        };
        let goodbye = match self.record {
            Some((record, reported_at_ms)) if is_current_incarnation(record) => {
                record.goodbye.map(|goodbye| (goodbye, reported_at_ms))
            }
            Some(_) | None => None,
        };

        match (goodbye, self.swim_liveness()) {
            (Some((Goodbye::Restart, reported_at_ms)), _) => {
                if self.now_ms.saturating_sub(reported_at_ms) < millis(RESTART_TIMEOUT) {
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
            (None, Some(State::Down)) => (Status::Down, StatusReason::SuspicionTimedOut),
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
        ConnectionState, MayReturnReason, PeerState, Status, StatusReason, ViewInputs,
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
            let swim_identity_and_state = Some((
                SwimIdentity {
                    node: NodeId(2),
                    incarnation,
                    rejoin_count: 0,
                },
                state,
            ));
            ViewInputs {
                swim_state: swim_identity_and_state,
                record: Some((&record, 90)),
                connection: ConnectionState::Good,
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
            (gone.status, gone.reason, gone.status_since_ms),
            (Status::Gone, StatusReason::Stopped, 100)
        );
        assert_eq!(
            derive_state(4, State::Alive, &previous).status,
            Status::Leaving
        );
        assert_eq!(derive_state(5, State::Alive, &previous).status, Status::Up);
        let failed = derive_state(5, State::Down, &previous);
        assert_eq!(
            (failed.status, failed.reason, failed.status_since_ms),
            (Status::Down, StatusReason::SuspicionTimedOut, 50)
        );
    }

    #[test]
    fn a_down_peer_counts_as_sending_while_its_reports_arrive() {
        let down_at_ms = 10_000;
        let is_sending = |reported_at_ms, now_ms| {
            PeerState {
                reported_at_ms,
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
    fn a_peer_counts_as_lost_only_after_an_hour_of_absence() {
        let hour_ms = millis(NODE_LOST_AFTER);
        let peer_state = |status, reported_at_ms| PeerState {
            status,
            reported_at_ms,
            ..PeerState::without_contact(5000)
        };
        let one_minute_later_ms = 5000 + 60_000;
        for (state, now_ms, expected) in [
            (
                peer_state(Status::Up, Some(4000)),
                5000 + 2 * hour_ms,
                Some(MayReturnReason::IsUp),
            ),
            (
                peer_state(Status::Suspect, Some(4000)),
                5000 + 2 * hour_ms,
                Some(MayReturnReason::IsUp),
            ),
            (
                peer_state(Status::Leaving, Some(5000)),
                one_minute_later_ms,
                Some(MayReturnReason::IsLeaving),
            ),
            (
                peer_state(Status::Down, Some(4000)),
                one_minute_later_ms,
                Some(MayReturnReason::WasUpRecently { ago_ms: 60_000 }),
            ),
            (
                peer_state(Status::Gone, Some(4000)),
                one_minute_later_ms,
                Some(MayReturnReason::WasUpRecently { ago_ms: 60_000 }),
            ),
            (peer_state(Status::Down, Some(4000)), 5000 + hour_ms, None),
            // The peer sent a message after it was marked down.
            (
                peer_state(Status::Down, Some(6000)),
                5000 + hour_ms,
                Some(MayReturnReason::WasUpRecently {
                    ago_ms: hour_ms - 1000,
                }),
            ),
            // The observer started a minute ago, so it cannot know that the peer was away for an
            // hour.
            (
                peer_state(Status::Down, None),
                one_minute_later_ms,
                Some(MayReturnReason::ObservedTooBriefly {
                    observed_ms: 60_000,
                }),
            ),
            (peer_state(Status::Down, None), 5000 + hour_ms, None),
        ] {
            assert_eq!(state.may_return(now_ms), expected, "{state:?} at {now_ms}");
        }
    }
}
