//! Records which periods the backup chains of one destination cover, and which chains are damaged.
//! A *chain* is a full backup (its *base*) followed by increments. A *hole* is a period that no
//! intact chain covers.
//!
//! The backup files alone do not reveal holes. No increment is written while nothing changes, so a
//! period without files may simply have been idle.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use ringfort_base::time::millis;

/// A `Segment` of a chain ends when the chain makes no progress for longer than this.
const SEGMENT_PAUSE_MAX: Duration = Duration::from_secs(150);
/// The maximum number of stored segments. When the oldest segment is dropped, a hole that followed
/// it is no longer reported.
const SEGMENTS_MAX: usize = 512;
const DAMAGED_CHAINS_MAX: usize = 16;
/// How far the pause between two segments may exceed the regular interval between increments before
/// it counts as a hole.
const INCREMENT_DELAY_MAX: Duration = Duration::from_secs(15);
/// If the clock is more than this long before a time that a chain has saved, it has been set back.
pub(super) const CLOCK_SETBACK_MIN: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainHistory {
    /// The segments of all chains, in the order in which they were recorded.
    segments: VecDeque<Segment>,
    /// One entry for each damaged chain, in the order in which the damage was found.
    pub damage: VecDeque<Damage>,
    /// The current *clock epoch*: the number of times that the clock has been set back. A chain of
    /// a later epoch has newer data than a chain of an earlier epoch, regardless of their
    /// timestamps.
    pub clock_epoch: u32,
}

/// A period in which one chain was extended without a long pause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Segment {
    base_name: String,
    from_ms: u64,
    until_ms: u64,
    /// The snapshot time of the last file that the chain had written by `until_ms`.
    newest_file_ms: u64,
    clock_epoch: u32,
}

/// A damaged or missing file of a chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    pub base_name: String,
    /// The latest time to which the chain can still be restored.
    pub intact_until_ms: u64,
    pub found_at_ms: u64,
    /// The text for the alarm, which names the damaged or missing file.
    pub description: String,
}

impl ChainHistory {
    /// Records that a new chain begins at `at_ms`. Starts a new clock epoch if a segment of the
    /// current epoch ends well after `at_ms`, which means that the clock has been set back.
    pub(super) fn record_chain_start(&mut self, at_ms: u64) {
        let ends_in_the_future = |segment: &Segment| {
            segment.clock_epoch == self.clock_epoch
                && segment.until_ms > at_ms + millis(CLOCK_SETBACK_MIN)
        };
        if self.segments.iter().any(ends_in_the_future) {
            self.clock_epoch += 1;
        }
    }

    /// Records that the chain based on `base_name` contains every change up to `at_ms`.
    pub(super) fn record_progress(&mut self, base_name: &str, at_ms: u64, newest_file_ms: u64) {
        if let Some(segment) = self.segments.back_mut()
            && segment.base_name == base_name
            && at_ms <= segment.until_ms + millis(SEGMENT_PAUSE_MAX)
        {
            segment.until_ms = at_ms;
            segment.newest_file_ms = newest_file_ms;
            return;
        }

        if self.segments.len() == SEGMENTS_MAX {
            self.segments.pop_front();
        }
        self.segments.push_back(Segment {
            base_name: base_name.to_owned(),
            from_ms: at_ms,
            until_ms: at_ms,
            newest_file_ms,
            clock_epoch: self.clock_epoch,
        });
    }

    pub(super) fn record_damage(&mut self, damage: Damage) {
        self.clear_damage(&damage.base_name);
        if self.damage.len() == DAMAGED_CHAINS_MAX {
            self.damage.pop_front();
        }
        self.damage.push_back(damage);
    }

    pub(super) fn clear_damage(&mut self, base_name: &str) {
        self.damage.retain(|damage| damage.base_name != base_name);
    }

    /// Whether no chain has ever completed its base.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub fn damage_of(&self, base_name: &str) -> Option<&Damage> {
        self.damage
            .iter()
            .find(|damage| damage.base_name == base_name)
    }

    /// The base names of all recorded chains. Some of these bases may have been deleted since.
    pub fn base_names(&self) -> BTreeSet<&str> {
        self.segments
            .iter()
            .map(|segment| &*segment.base_name)
            .collect()
    }

    /// Returns the snapshot time of the chain's newest recorded file at or before `at_ms`. Callers
    /// use it to detect that a chain's last files are missing, which a directory listing cannot
    /// show.
    pub fn newest_file_until(&self, base_name: &str, at_ms: u64) -> Option<u64> {
        let segments = self
            .segments
            .iter()
            .filter(|segment| segment.base_name == base_name);
        segments
            .map(|segment| segment.newest_file_ms)
            .filter(|file_ms| *file_ms <= at_ms)
            .max()
    }

    /// Returns the clock epoch whose chains should be used for a restore to `at_ms`. If no segment
    /// covers `at_ms`, returns the epoch of the last segment before it.
    pub fn epoch_at(&self, at_ms: u64) -> Option<u32> {
        let pause_max_ms = millis(SEGMENT_PAUSE_MAX);
        let earlier_segments = self
            .segments
            .iter()
            .filter(|segment| segment.from_ms <= at_ms);
        let epochs: BTreeSet<_> = earlier_segments
            .clone()
            .filter(|segment| {
                at_ms <= segment.until_ms + pause_max_ms || self.segments.back() == Some(*segment)
            })
            .map(|segment| segment.clock_epoch)
            .collect();
        let (Some(&oldest_epoch), Some(&newest_epoch)) = (epochs.first(), epochs.last()) else {
            return Some(
                earlier_segments
                    .max_by_key(|segment| segment.until_ms)?
                    .clock_epoch,
            );
        };

        // If several epochs cover `at_ms`, the clock was wrong in all but one of them. Prefer the
        // newest epoch, unless it pauses after `at_ms`. That pause may be a forward correction of a
        // clock that was behind. The epoch's earlier files would then hold writes that are newer
        // than their timestamps.
        let mut adjacent_pairs = self.segments.iter().zip(self.segments.iter().skip(1));
        let clock_may_have_lagged = adjacent_pairs.any(|(before, after)| {
            before.clock_epoch == newest_epoch
                && after.from_ms > at_ms.max(before.until_ms + pause_max_ms)
        });
        Some(if clock_may_have_lagged {
            oldest_epoch
        } else {
            newest_epoch
        })
    }

    /// The name of the base whose chain had saved the most by `at_ms`. If several chains had saved
    /// that time, as while a new base was written, the oldest is returned.
    pub fn chain_at(&self, at_ms: u64) -> Option<&str> {
        let clock_epoch = self.epoch_at(at_ms)?;
        self.segments
            .iter()
            .filter(|segment| segment.clock_epoch == clock_epoch && segment.from_ms <= at_ms)
            .rev()
            .max_by_key(|segment| segment.until_ms.min(at_ms))
            .map(|segment| &*segment.base_name)
    }

    /// Returns the holes in chronological order. A restore is possible to either bound of a hole,
    /// but not to a time between them. A hole that is still open has the end `u64::MAX`.
    ///
    /// `has_base` tells whether the base with the given name still exists. `interval` is the
    /// regular time between two increments.
    pub fn holes(&self, has_base: impl Fn(&str) -> bool, interval: Duration) -> Vec<Range<u64>> {
        let pause_max_ms = millis(interval.max(Duration::from_mins(1)) + INCREMENT_DELAY_MAX);
        let mut segments = Vec::from_iter(&self.segments);
        segments.sort_by_key(|segment| segment.from_ms);

        let mut holes = Vec::new();
        let mut covered_until_ms = segments.first().map_or(0, |first| first.from_ms);
        let mut has_lost_files = false;

        for segment in segments {
            let intact_until_ms = self
                .damage_of(&segment.base_name)
                .map_or(u64::MAX, |damage| damage.intact_until_ms);
            if !has_base(&segment.base_name) || intact_until_ms < segment.from_ms {
                has_lost_files = true;
                continue;
            }

            let pause_ms = segment.from_ms.saturating_sub(covered_until_ms);
            if pause_ms > pause_max_ms || (has_lost_files && pause_ms > 0) {
                holes.push(covered_until_ms..segment.from_ms);
            }
            covered_until_ms = covered_until_ms.max(segment.until_ms.min(intact_until_ms));
            has_lost_files = intact_until_ms < segment.until_ms;
        }

        if has_lost_files {
            holes.push(covered_until_ms..u64::MAX);
        }
        holes
    }
}

/// Returns the parts of the period from `from_ms` to `until_ms` that lie outside `holes`. Each part
/// is a pair of inclusive bounds.
pub fn periods_outside_holes(
    holes: &[Range<u64>],
    (mut from_ms, until_ms): (u64, u64),
) -> Vec<(u64, u64)> {
    let mut periods = Vec::new();
    for hole in holes.iter().filter(|hole| hole.start < until_ms) {
        if hole.start >= from_ms {
            periods.push((from_ms, hole.start));
        }
        from_ms = from_ms.max(hole.end);
    }

    if from_ms <= until_ms {
        periods.push((from_ms, until_ms));
    }
    periods
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{ChainHistory, Damage, periods_outside_holes};

    const MINUTE_MS: u64 = 60_000;

    /// Builds a history from `(base name, range of minutes)` pairs. Each chain writes one increment
    /// in every minute of its range.
    fn history_of(chains: &[(&str, std::ops::RangeInclusive<u64>)]) -> ChainHistory {
        let mut history = ChainHistory::default();
        for (base_name, minutes) in chains {
            history.record_chain_start(minutes.start() * MINUTE_MS);
            for minute in minutes.clone() {
                history.record_progress(base_name, minute * MINUTE_MS, minute * MINUTE_MS);
            }
        }
        history
    }

    /// The restorable periods of the first hundred minutes. The base named `gone` counts as
    /// deleted.
    fn restorable_minutes(history: &ChainHistory, interval_minutes: u64) -> Vec<(u64, u64)> {
        let holes = history.holes(|name| name != "gone", Duration::from_mins(interval_minutes));
        let periods = periods_outside_holes(&holes, (0, 100 * MINUTE_MS)).into_iter();
        periods
            .map(|(from_ms, until_ms)| (from_ms / MINUTE_MS, until_ms / MINUTE_MS))
            .collect()
    }

    fn damage(base_name: &str, intact_until_minute: u64) -> Damage {
        Damage {
            base_name: base_name.to_owned(),
            intact_until_ms: intact_until_minute * MINUTE_MS,
            found_at_ms: 0,
            description: String::new(),
        }
    }

    #[test]
    fn overlapping_and_adjacent_chains_form_one_period() {
        let history = history_of(&[("a", 0..=40), ("b", 30..=60), ("c", 61..=100)]);

        assert_eq!(restorable_minutes(&history, 1), [(0, 100)]);
    }

    #[test]
    fn a_pause_is_a_hole_only_if_it_exceeds_the_interval() {
        let history = history_of(&[("a", 0..=20), ("a", 50..=100)]);

        assert_eq!(restorable_minutes(&history, 1), [(0, 20), (50, 100)]);
        assert_eq!(restorable_minutes(&history, 30), [(0, 100)]);
    }

    #[test]
    fn two_minutes_between_two_chains_are_a_hole() {
        let history = history_of(&[("a", 0..=20), ("b", 22..=100)]);

        assert_eq!(restorable_minutes(&history, 1), [(0, 20), (22, 100)]);
    }

    #[test]
    fn a_chain_whose_base_is_gone_leaves_a_hole() {
        let history = history_of(&[("a", 0..=20), ("gone", 21..=60), ("c", 61..=100)]);

        assert_eq!(restorable_minutes(&history, 1), [(0, 20), (61, 100)]);
    }

    #[test]
    fn damage_leaves_a_hole_until_the_next_chain_or_its_repair() {
        let mut history = history_of(&[("a", 0..=40), ("b", 41..=100)]);

        history.record_damage(damage("a", 39));
        history.record_damage(damage("b", 70));
        assert_eq!(restorable_minutes(&history, 1), [(0, 39), (41, 70)]);

        history.clear_damage("b");
        assert_eq!(restorable_minutes(&history, 1), [(0, 39), (41, 100)]);
    }

    #[test]
    fn an_epoch_whose_clock_was_ahead_is_not_chosen() {
        let history = history_of(&[("a", 0..=20), ("a", 70..=80), ("b", 31..=100)]);

        let epochs = [10, 75, 200].map(|minute| history.epoch_at(minute * MINUTE_MS));

        assert_eq!(epochs, [Some(0), Some(1), Some(1)]);
        assert_eq!(restorable_minutes(&history, 1), [(0, 20), (31, 100)]);
    }

    #[test]
    fn an_epoch_whose_clock_was_behind_is_not_chosen() {
        let history = history_of(&[("a", 0..=60), ("b", 20..=25), ("b", 66..=100)]);

        let epochs = [22, 59, 64, 70].map(|minute| history.epoch_at(minute * MINUTE_MS));

        assert_eq!(epochs, [Some(0), Some(0), Some(0), Some(1)]);
    }

    #[test]
    fn a_clock_that_is_set_back_starts_an_epoch() {
        let mut history = history_of(&[("a", 0..=20), ("b", 500..=510)]);

        history.record_chain_start(510 * MINUTE_MS - 1000);
        assert_eq!(history.clock_epoch, 0);

        history.record_chain_start(40 * MINUTE_MS);
        history.record_chain_start(40 * MINUTE_MS);
        assert_eq!(history.clock_epoch, 1);
    }
}
