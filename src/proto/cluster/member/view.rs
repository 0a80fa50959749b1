//! The view of a peer records whether it is alive, since when and why. It also records whether the
//! peer is reachable and whether it serves.

use std::time::Duration;

use foca::State;

use crate::cluster::member::identity::Id;
use crate::cluster::member::message::{Goodbye, GossipRecord, News};
use ringfort_base::limits::{GONE_AFTER, RECENT_CONTACT, SILENCE_SUSPECT_AFTER};
use ringfort_base::time::millis;

/// A node that has sent a message since it was marked down counts as sending for this long. It
/// announces itself less and less often to peers from which it receives nothing.
const DOWN_BUT_SENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node that announced a restart is not marked down. A start replays the journal first.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Up,
    /// The peer missed a probe and may still refute the suspicion.
    Suspect,
    /// The peer failed, or no message from it has ever arrived.
    Down,
    /// The peer sent a goodbye, and is still shutting down or is expected back.
    Leaving,
    /// The peer stopped in an orderly way.
    Gone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Answers,
    /// One probe, by any node, got no answer.
    OneProbe,
    /// The suspicion was not refuted.
    NoAnswer,
    /// No message from the peer has ever reached this node.
    NoContact,
    Restarts,
    /// It announced a restart and did not come back.
    RestartedNot,
    Stops,
    /// It announced a stop, and stopped.
    Stopped,
    /// It reports a release that cannot follow this cluster's control state.
    Unsupported,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Link {
    #[default]
    Unknown,
    Good,
    /// There is no connection, or the peer does not take what is sent.
    Broken,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerState {
    pub status: Status,
    /// When the status last changed, on the observer's steady clock.
    pub since_ms: u64,
    pub reason: Reason,
    /// Whether the peer is reachable.
    pub link: Link,
    /// The peer's last report, which includes whether it serves.
    pub news: Option<News>,
    /// When that report arrived, on the observer's steady clock. A repeated report does not update
    /// it.
    pub reported_ms: Option<u64>,
    /// `foca` counts it as a member that is not down.
    active: bool,
}

/// Why a node cannot be considered gone for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MayReturn {
    IsUp,
    /// It has just announced a restart or a stop.
    Restarts,
    /// It was up recently.
    WasThere {
        ago_ms: u64,
    },
    /// The observer has no report from the node, but has not watched for long.
    TooEarly {
        watched_ms: u64,
    },
}

/// The inputs from which the view of one node is derived.
pub(super) struct ViewInputs<'a> {
    pub(super) swim_state: Option<(Id, State)>,
    pub(super) record: Option<(&'a GossipRecord, u64)>,
    pub(super) link: Link,
    pub(super) now_ms: u64,
}

impl Reason {
    /// A phrase to follow the node's name.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Answers => "answers",
            Self::OneProbe => "did not answer one probe, neither directly nor through others",
            Self::NoAnswer => "gave no answer",
            Self::NoContact => "has had no contact with this node since its start",
            Self::Restarts => "announced a restart",
            Self::RestartedNot => "announced a restart and has not come back",
            Self::Stops => "announced a stop",
            Self::Stopped => "announced a stop, and has stopped",
            Self::Unsupported => "runs a release that is too old for this cluster",
        }
    }
}

impl PeerState {
    pub(super) fn without_contact(now_ms: u64) -> Self {
        let status = Status::Down;
        let reason = Reason::NoContact;
        let link = Link::Unknown;
        Self {
            status,
            since_ms: now_ms,
            reason,
            link,
            news: None,
            reported_ms: None,
            active: false,
        }
    }

    /// Whether no message from the peer has arrived yet, and it may still be starting.
    pub fn is_awaited(&self, now_ms: u64) -> bool {
        self.reason == Reason::NoContact
            && now_ms.saturating_sub(self.since_ms) < millis(SILENCE_SUSPECT_AFTER)
    }

    /// Whether the peer's own messages still arrive. A machine that is gone has sent none since it
    /// was suspected.
    pub fn is_sending(&self, now_ms: u64) -> bool {
        let Some(reported_ms) = self.reported_ms else {
            return false;
        };
        let ago_ms = now_ms.saturating_sub(reported_ms);
        ago_ms < millis(RECENT_CONTACT)
            || (reported_ms >= self.since_ms && ago_ms < millis(DOWN_BUT_SENDING_TIMEOUT))
    }

    /// Returns why the peer may return, or `None` if it has been away long enough to count as gone.
    pub fn may_return(&self, now_ms: u64) -> Option<MayReturn> {
        // Other nodes may have seen the peer after its last report arrived at this node.
        let last_ms = self.since_ms.max(self.reported_ms.unwrap_or(0));
        let ago_ms = now_ms.saturating_sub(last_ms);
        match self.status {
            Status::Up | Status::Suspect => Some(MayReturn::IsUp),
            Status::Leaving => Some(MayReturn::Restarts),
            Status::Down | Status::Gone if ago_ms >= millis(GONE_AFTER) => None,
            Status::Down | Status::Gone if self.reported_ms.is_none() => {
                Some(MayReturn::TooEarly { watched_ms: ago_ms })
            }
            Status::Down | Status::Gone => Some(MayReturn::WasThere { ago_ms }),
        }
    }

    /// Returns the peer's current wall clock, extrapolated from its last report.
    pub fn wall_ms(&self, now_ms: u64) -> Option<u64> {
        let news = self.news.as_ref().filter(|news| news.wall_ms > 0)?;
        Some(
            news.wall_ms
                .saturating_add(now_ms.saturating_sub(self.reported_ms?)),
        )
    }

    /// An active peer needs no announcements.
    pub(super) fn is_active(&self) -> bool {
        self.active
    }
}

impl ViewInputs<'_> {
    /// Returns the state that follows `before`.
    pub(super) fn after(&self, before: &PeerState) -> PeerState {
        let (status, reason) = self.status_and_reason();
        let since_ms = if before.status == status {
            before.since_ms
        } else {
            self.now_ms
        };

        let active = self.state().is_some_and(|state| state != State::Down);
        let news = self.record.map(|(record, _)| record.news.clone());
        let reported_ms = self.record.map(|(_, reported_ms)| reported_ms);
        PeerState {
            status,
            since_ms,
            reason,
            link: self.link,
            news,
            reported_ms,
            active,
        }
    }

    fn state(&self) -> Option<State> {
        self.swim_state.map(|(_, state)| state)
    }

    fn status_and_reason(&self) -> (Status, Reason) {
        if self
            .record
            .is_some_and(|(record, _)| record.news.is_unsupported())
        {
            return (Status::Down, Reason::Unsupported);
        }

        // A goodbye from an earlier run does not apply to this one.
        let is_current = |record: &GossipRecord| {
            self.swim_state
                .is_none_or(|(id, _)| id.start <= record.start)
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
                    (Status::Leaving, Reason::Restarts)
                } else {
                    (Status::Down, Reason::RestartedNot)
                }
            }
            (Some((Goodbye::Stop, _)), Some(State::Alive | State::Suspect)) => {
                (Status::Leaving, Reason::Stops)
            }
            (Some((Goodbye::Stop, _)), Some(State::Down) | None) => (Status::Gone, Reason::Stopped),
            (None, Some(State::Alive)) => (Status::Up, Reason::Answers),
            (None, Some(State::Suspect)) => (Status::Suspect, Reason::OneProbe),
            (None, Some(State::Down)) => (Status::Down, Reason::NoAnswer),
            (None, None) => (Status::Down, Reason::NoContact),
        }
    }
}

#[cfg(test)]
mod tests {
    use foca::State;

    use crate::cluster::member::identity::Id;
    use crate::cluster::member::message::{Goodbye, GossipRecord, News};
    use crate::cluster::member::view::{Link, MayReturn, PeerState, Reason, Status, ViewInputs};
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::{GONE_AFTER, SILENCE_SUSPECT_AFTER};
    use ringfort_base::time::millis;

    #[test]
    fn a_goodbye_applies_only_to_the_incarnation_that_sent_it() {
        let record = GossipRecord {
            start: 4,
            seq: 2,
            goodbye: Some(Goodbye::Stop),
            news: News::default(),
        };
        let seen = |start, state, before: &PeerState| {
            let contact = Some((
                Id {
                    node: NodeId(2),
                    start,
                    bump: 0,
                },
                state,
            ));
            ViewInputs {
                swim_state: contact,
                record: Some((&record, 90)),
                link: Link::Good,
                now_ms: 100,
            }
            .after(before)
        };
        let before = PeerState::without_contact(50);
        assert!(before.is_awaited(50));
        assert!(!before.is_awaited(50 + millis(SILENCE_SUSPECT_AFTER)));
        let gone = seen(4, State::Down, &before);
        assert!(!gone.is_awaited(100));
        assert_eq!(
            (gone.status, gone.reason, gone.since_ms),
            (Status::Gone, Reason::Stopped, 100)
        );
        assert_eq!(seen(4, State::Alive, &before).status, Status::Leaving);
        assert_eq!(seen(5, State::Alive, &before).status, Status::Up);
        let failed = seen(5, State::Down, &before);
        assert_eq!(
            (failed.status, failed.reason, failed.since_ms),
            (Status::Down, Reason::NoAnswer, 50)
        );
    }

    #[test]
    fn a_node_that_is_declared_down_stays_in_contact_while_it_sends() {
        let down_at = 10_000;
        let contact = |reported_ms, now_ms| {
            PeerState {
                reported_ms,
                ..PeerState::without_contact(down_at)
            }
            .is_sending(now_ms)
        };
        assert!(!contact(None, down_at));
        assert!(
            !contact(Some(down_at - 3_000), down_at),
            "it was silent before it was called down"
        );
        assert!(
            contact(Some(down_at - 500), down_at),
            "it speaks, and does not answer"
        );
        assert!(
            contact(Some(down_at + 1_000), down_at + 9_000),
            "it knocks now and then"
        );
        assert!(
            !contact(Some(down_at + 1_000), down_at + 31_000),
            "not any more"
        );
    }

    #[test]
    fn only_who_was_away_for_an_hour_is_taken_for_gone() {
        let hour = millis(GONE_AFTER);
        let away = |status, reported_ms| PeerState {
            status,
            reported_ms,
            ..PeerState::without_contact(5000)
        };
        let just_went = 5000 + 60_000;
        for (seen, now_ms, expected) in [
            (
                away(Status::Up, Some(4000)),
                5000 + 2 * hour,
                Some(MayReturn::IsUp),
            ),
            (
                away(Status::Suspect, Some(4000)),
                5000 + 2 * hour,
                Some(MayReturn::IsUp),
            ),
            (
                away(Status::Leaving, Some(5000)),
                just_went,
                Some(MayReturn::Restarts),
            ),
            (
                away(Status::Down, Some(4000)),
                just_went,
                Some(MayReturn::WasThere { ago_ms: 60_000 }),
            ),
            (
                away(Status::Gone, Some(4000)),
                just_went,
                Some(MayReturn::WasThere { ago_ms: 60_000 }),
            ),
            (away(Status::Down, Some(4000)), 5000 + hour, None),
            // It sent a message after it was marked down.
            (
                away(Status::Down, Some(6000)),
                5000 + hour,
                Some(MayReturn::WasThere {
                    ago_ms: hour - 1000,
                }),
            ),
            // An observer that started a minute ago knows nothing of the hour before.
            (
                away(Status::Down, None),
                just_went,
                Some(MayReturn::TooEarly { watched_ms: 60_000 }),
            ),
            (away(Status::Down, None), 5000 + hour, None),
        ] {
            assert_eq!(seen.may_return(now_ms), expected, "{seen:?} at {now_ms}");
        }
    }
}
