//! The view of a peer says whether it is alive, since when and why. It also says whether the peer
//! is reachable and whether it serves.

use std::time::Duration;

use foca::State;

use crate::cluster::member::identity::Id;
use crate::cluster::member::message::{Goodbye, News, Record};
use ringfort_base::limits::{GONE_AFTER, HEARD_LATELY, UNHEARD_DOUBT};
use ringfort_base::time::millis;

/// How long a node that is marked down but has sent a message since counts as heard. It announces
/// itself less and less often to peers that it does not hear.
const HEARD_STILL: Duration = Duration::from_secs(30);
/// How long a node that announced a restart is not marked down. A start replays the journal first.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Up,
    /// It missed a probe and may still refute the suspicion.
    Suspect,
    /// It failed, or was never heard.
    Down,
    /// It said goodbye, and is still shutting down or is expected back.
    Leaving,
    /// It stopped in an orderly way.
    Gone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Answers,
    /// One probe, by any node, got no answer.
    OneProbe,
    /// The suspicion was not refuted.
    NoAnswer,
    /// This node has never heard from it.
    NeverHeard,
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
    /// Since when, on the observer's steady clock.
    pub since_ms: u64,
    pub reason: Reason,
    /// Whether it is reachable.
    pub link: Link,
    /// Its last report, which includes whether it serves.
    pub news: Option<News>,
    /// When that report arrived, on the observer's steady clock. A repeated report does not update
    /// it.
    pub said_ms: Option<u64>,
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
    /// The observer has never heard it, but has not watched for long.
    TooEarly {
        watched_ms: u64,
    },
}

/// The inputs from which the view of one node is derived.
pub(super) struct PeerStatuses<'a> {
    pub(super) heard: Option<(Id, State)>,
    pub(super) record: Option<(&'a Record, u64)>,
    pub(super) link: Link,
    pub(super) now_ms: u64,
}

impl Reason {
    /// A phrase to follow the node's name.
    pub fn in_words(self) -> &'static str {
        match self {
            Self::Answers => "answers",
            Self::OneProbe => "did not answer one probe, neither directly nor through others",
            Self::NoAnswer => "gave no answer",
            Self::NeverHeard => "was not heard since this node started",
            Self::Restarts => "said that it restarts",
            Self::RestartedNot => "said that it restarts and has not come back",
            Self::Stops => "said that it stops",
            Self::Stopped => "said that it stops, and did",
            Self::Unsupported => "runs a release that is too old for this cluster",
        }
    }
}

impl PeerState {
    pub(super) fn unheard(now_ms: u64) -> Self {
        let status = Status::Down;
        let reason = Reason::NeverHeard;
        let link = Link::Unknown;
        Self {
            status,
            since_ms: now_ms,
            reason,
            link,
            news: None,
            said_ms: None,
            active: false,
        }
    }

    /// Whether it has not been heard yet and may still be starting.
    pub fn is_awaited(&self, now_ms: u64) -> bool {
        self.reason == Reason::NeverHeard
            && now_ms.saturating_sub(self.since_ms) < millis(UNHEARD_DOUBT)
    }

    /// Whether its own messages still arrive. A machine that is gone has sent none since it was
    /// suspected.
    pub fn is_heard(&self, now_ms: u64) -> bool {
        let Some(said_ms) = self.said_ms else {
            return false;
        };
        let ago_ms = now_ms.saturating_sub(said_ms);
        ago_ms < millis(HEARD_LATELY) || (said_ms >= self.since_ms && ago_ms < millis(HEARD_STILL))
    }

    /// `None` if it has been away long enough to count as gone.
    pub fn may_return(&self, now_ms: u64) -> Option<MayReturn> {
        // Other nodes may have seen it after this node last heard it.
        let last_ms = self.since_ms.max(self.said_ms.unwrap_or(0));
        let ago_ms = now_ms.saturating_sub(last_ms);
        match self.status {
            Status::Up | Status::Suspect => Some(MayReturn::IsUp),
            Status::Leaving => Some(MayReturn::Restarts),
            Status::Down | Status::Gone if ago_ms >= millis(GONE_AFTER) => None,
            Status::Down | Status::Gone if self.said_ms.is_none() => {
                Some(MayReturn::TooEarly { watched_ms: ago_ms })
            }
            Status::Down | Status::Gone => Some(MayReturn::WasThere { ago_ms }),
        }
    }

    /// Its current wall clock, extrapolated from its last report.
    pub fn wall_ms(&self, now_ms: u64) -> Option<u64> {
        let news = self.news.as_ref().filter(|news| news.wall_ms > 0)?;
        Some(
            news.wall_ms
                .saturating_add(now_ms.saturating_sub(self.said_ms?)),
        )
    }

    /// An active peer needs no announcements.
    pub(super) fn is_active(&self) -> bool {
        self.active
    }
}

impl PeerStatuses<'_> {
    /// The state that follows `before`.
    pub(super) fn after(&self, before: &PeerState) -> PeerState {
        let (status, reason) = self.judge();
        let since_ms = if before.status == status {
            before.since_ms
        } else {
            self.now_ms
        };
        let active = self.state().is_some_and(|state| state != State::Down);
        let news = self.record.map(|(record, _)| record.news.clone());
        let said_ms = self.record.map(|(_, said_ms)| said_ms);
        PeerState {
            status,
            since_ms,
            reason,
            link: self.link,
            news,
            said_ms,
            active,
        }
    }

    fn state(&self) -> Option<State> {
        self.heard.map(|(_, state)| state)
    }

    fn judge(&self) -> (Status, Reason) {
        if self
            .record
            .is_some_and(|(record, _)| record.news.is_unsupported())
        {
            return (Status::Down, Reason::Unsupported);
        }

        // A goodbye from an earlier run does not apply to this one.
        let valid = |record: &Record| self.heard.is_none_or(|(id, _)| id.start <= record.start);
        let goodbye = self
            .record
            .filter(|(record, _)| valid(record))
            .and_then(|(record, said)| Some((record.goodbye?, said)));
        match (goodbye, self.state()) {
            (Some((Goodbye::Restart, said_ms)), _) => {
                if self.now_ms.saturating_sub(said_ms) < millis(RESTART_TIMEOUT) {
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
            (None, None) => (Status::Down, Reason::NeverHeard),
        }
    }
}

#[cfg(test)]
mod tests {
    use foca::State;

    use crate::cluster::member::identity::Id;
    use crate::cluster::member::message::{Goodbye, News, Record};
    use crate::cluster::member::view::{Link, MayReturn, PeerState, PeerStatuses, Reason, Status};
    use ringfort_base::id::NodeId;
    use ringfort_base::limits::{GONE_AFTER, UNHEARD_DOUBT};
    use ringfort_base::time::millis;

    #[test]
    fn a_goodbye_is_true_of_the_life_that_said_it() {
        let record = Record {
            start: 4,
            seq: 2,
            goodbye: Some(Goodbye::Stop),
            news: News::default(),
        };
        let seen = |start, state, before: &PeerState| {
            let heard = Some((
                Id {
                    node: NodeId(2),
                    start,
                    bump: 0,
                },
                state,
            ));
            PeerStatuses {
                heard,
                record: Some((&record, 90)),
                link: Link::Good,
                now_ms: 100,
            }
            .after(before)
        };
        let before = PeerState::unheard(50);
        assert!(before.is_awaited(50) && !before.is_awaited(50 + millis(UNHEARD_DOUBT)));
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
    fn who_is_called_down_is_heard_as_long_as_it_goes_on_to_speak() {
        let down_at = 10_000;
        let heard = |said_ms, now_ms| {
            PeerState {
                said_ms,
                ..PeerState::unheard(down_at)
            }
            .is_heard(now_ms)
        };
        assert!(!heard(None, down_at));
        assert!(
            !heard(Some(down_at - 3_000), down_at),
            "it was silent before it was called down"
        );
        assert!(
            heard(Some(down_at - 500), down_at),
            "it speaks, and does not answer"
        );
        assert!(
            heard(Some(down_at + 1_000), down_at + 9_000),
            "it knocks now and then"
        );
        assert!(
            !heard(Some(down_at + 1_000), down_at + 31_000),
            "not any more"
        );
    }

    #[test]
    fn only_who_was_away_for_an_hour_is_taken_for_gone() {
        let hour = millis(GONE_AFTER);
        let away = |status, said_ms| PeerState {
            status,
            said_ms,
            ..PeerState::unheard(5000)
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
