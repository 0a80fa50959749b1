//! Shares a JavaScript engine process's CPU fairly among the devices that call the app.
//!
//! A turn is one uninterrupted run of JavaScript on behalf of a call. The device that made the call
//! is the turn's sender. A round is one iteration of the event loop.
//!
//! After a long turn, the sender is paused for as long as that turn took. This lets other senders'
//! calls finish, even those that wait for I/O. The pause ends early if the process is idle.
//!
//! A sender whose short turns use up its CPU budget for a round is paused only until the next
//! round.

use std::collections::BTreeMap;
use std::time::Duration;

/// A turn that uses at least this much CPU time pauses its sender. The turns of a paused sender
/// wait in the backlog. All other turns run as they arrive.
const LONG_TURN_CPU: Duration = Duration::from_millis(5);
/// The CPU time that one sender's short turns may use in one round of the event loop.
const ROUND_CPU_MAX: Duration = Duration::from_millis(10);

/// The call that a turn belongs to, and the device that made the call.
#[derive(Clone, Copy)]
pub(crate) struct TurnOrigin {
    pub(crate) sender_id: u64,
    pub(crate) call_id: u64,
}

/// The deferred turns of the paused senders. Instants such as `now` are readings of the monotonic
/// clock, passed as `Duration`s.
pub(crate) struct Backlog<T> {
    paused_senders: BTreeMap<u64, PausedSender<T>>,
    /// The CPU time that each sender has used in the current round of the event loop.
    round_cpu_by_sender: BTreeMap<u64, Duration>,
    /// The number of turns deferred so far. It serves as a sequence number, so that the turns of
    /// one call keep their order.
    deferred_count: u64,
}

struct PausedSender<T> {
    pause_ends_at: Duration,
    /// The deferred turns, keyed by call id and then by sequence number, so that the oldest call
    /// runs first. If the sender's calls were interleaved, each would finish late and all might
    /// time out.
    turns: BTreeMap<(u64, u64), T>,
}

impl<T> Backlog<T> {
    pub(crate) fn new() -> Self {
        Self {
            paused_senders: BTreeMap::new(),
            round_cpu_by_sender: BTreeMap::new(),
            deferred_count: 0,
        }
    }

    pub(crate) fn begin_round(&mut self) {
        self.round_cpu_by_sender.clear();
    }

    /// Charges a finished turn to its sender. Pauses the sender if the turn was long, or if the
    /// sender has used up [`ROUND_CPU_MAX`].
    pub(crate) fn record_turn(
        &mut self,
        sender_id: u64,
        cpu_time: Duration,
        now: impl FnOnce() -> Duration,
    ) {
        let round_cpu = self.round_cpu_by_sender.entry(sender_id).or_default();
        *round_cpu += cpu_time;

        let pause_ends_at = if cpu_time >= LONG_TURN_CPU {
            now() + cpu_time
        } else if *round_cpu >= ROUND_CPU_MAX {
            now()
        } else {
            return;
        };

        self.paused_senders
            .entry(sender_id)
            .or_insert(PausedSender {
                pause_ends_at,
                turns: BTreeMap::new(),
            })
            .pause_ends_at = pause_ends_at;
    }

    /// Queues the turn if its sender is paused. Returns false if the turn may run now.
    pub(crate) fn defer(&mut self, origin: TurnOrigin, create_turn: impl FnOnce() -> T) -> bool {
        let Some(paused) = self.paused_senders.get_mut(&origin.sender_id) else {
            return false;
        };

        self.deferred_count += 1;
        paused
            .turns
            .insert((origin.call_id, self.deferred_count), create_turn());
        true
    }

    pub(crate) fn has_deferred_turns(&self, sender_id: Option<u64>) -> bool {
        sender_id
            .and_then(|sender_id| self.paused_senders.get(&sender_id))
            .is_some_and(|paused| !paused.turns.is_empty())
    }

    /// Returns the earliest time at which a deferred turn may run.
    pub(crate) fn next_runnable_at(&self) -> Option<Duration> {
        self.paused_senders
            .values()
            .filter(|paused| !paused.turns.is_empty())
            .map(|paused| paused.pause_ends_at)
            .min()
    }

    /// Returns the sender whose pause ends first, among those with deferred turns.
    fn earliest_waiting_sender(&mut self) -> Option<&mut PausedSender<T>> {
        self.paused_senders
            .values_mut()
            .filter(|paused| !paused.turns.is_empty())
            .min_by_key(|paused| paused.pause_ends_at)
    }

    pub(crate) fn end_earliest_pause(&mut self) {
        if let Some(earliest) = self.earliest_waiting_sender() {
            earliest.pause_ends_at = Duration::ZERO;
        }
    }

    /// Takes the next turn of the sender whose pause ends first, if that pause has ended by `now`.
    pub(crate) fn take_runnable_turn(&mut self, now: Duration) -> Option<T> {
        self.paused_senders
            .retain(|_, paused| paused.pause_ends_at > now || !paused.turns.is_empty());

        let earliest = self.earliest_waiting_sender()?;
        if earliest.pause_ends_at > now {
            return None;
        }
        let (_, turn) = earliest.turns.pop_first()?;
        Some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::{Backlog, Duration, TurnOrigin};

    #[test]
    fn only_a_long_turn_pauses_its_sender_and_the_shortest_pause_ends_first() {
        let ms = Duration::from_millis;
        let mut backlog = Backlog::new();
        for (sender_id, cpu_ms) in [(1, 600), (2, 20), (3, 1)] {
            backlog.record_turn(sender_id, ms(cpu_ms), || ms(1000));
        }

        let turns = [(1, 2, "b"), (1, 1, "a"), (2, 3, "c"), (3, 4, "d")];
        let were_deferred = turns.map(|(sender_id, call_id, turn)| {
            backlog.defer(TurnOrigin { sender_id, call_id }, || turn)
        });
        assert_eq!(were_deferred, [true, true, true, false]);
        assert_eq!(backlog.next_runnable_at(), Some(ms(1020)));

        let taken_turns = [1019, 1600, 1599, 1600, 1600, 1600]
            .map(|now_ms| backlog.take_runnable_turn(ms(now_ms)));
        assert_eq!(
            taken_turns,
            [None, Some("c"), None, Some("a"), Some("b"), None]
        );
        assert!(backlog.paused_senders.is_empty());
    }

    #[test]
    fn short_turns_add_up_within_a_round() {
        let ms = Duration::from_millis;
        let mut backlog = Backlog::new();

        let were_deferred = [2, 2, 3].map(|turn_count| {
            backlog.begin_round();
            for _ in 0..turn_count {
                backlog.record_turn(1, ms(4), || ms(1000));
            }
            backlog.defer(
                TurnOrigin {
                    sender_id: 1,
                    call_id: 1,
                },
                || (),
            )
        });
        assert_eq!(
            (were_deferred, backlog.next_runnable_at()),
            ([false, false, true], Some(ms(1000)))
        );
    }
}
