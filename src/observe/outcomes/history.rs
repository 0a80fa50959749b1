//! Stores one machine's history of request outcomes as time series, and merges the histories of all
//! machines. A history is stored at three resolutions (`TIERS`). Each tier is a list of time slots
//! of equal length. Merging matches slots by their age, so the machines' clocks need not agree.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::{Measure, Series};
use ringfort_base::checksum;
use ringfort_base::codec::{self, DecodeError};

/// The length of one step (sampling interval) in seconds.
pub const STEP_S: u64 = 10;

/// The maximum number of series that one machine stores, not counting `Series::overflow`. A series
/// with a full history takes 3.4 KiB.
pub const SERIES_MAX: usize = 512;

/// A history is sent to other nodes in this many parts, so that each part fits into one network
/// message.
pub const HISTORY_PARTS: u8 = 4;

/// For each tier, the steps per slot and the number of slots. The tiers cover 30 minutes, 26 hours
/// and 15 days.
pub(super) const TIERS: [(u64, usize); 3] = [(1, 180), (30, 312), (360, 360)];

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"outcomes";

/// For each tier, the sum of the samples in each slot, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Slots([VecDeque<u32>; 3]);

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History {
    /// The number of the latest recorded step.
    step: u64,
    /// For each slot, the number of steps in which the machine was running. If that is 0, the
    /// slot's values are unknown, not zero.
    #[serde(rename = "ran")]
    uptime_steps: Slots,
    /// Each series with its running total and its slots, sorted by series.
    series: Vec<(Series, u64, Slots)>,
}

/// For each tier, the mean value per step in each slot, newest first.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SlotMeans(pub(super) [Vec<f64>; 3]);

/// The merged histories of all machines.
#[derive(Debug, Clone, Default)]
pub struct MergedHistory {
    step: u64,
    /// 1 for each slot in which any machine was running, otherwise 0.
    uptime: SlotMeans,
    pub(super) series: BTreeMap<Series, SlotMeans>,
}

/// The mean value per step in a period. The period is `span_s` seconds long, and ended `age_s`
/// seconds ago.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Point {
    pub age_s: u64,
    pub span_s: u64,
    pub value: f64,
}

impl Slots {
    fn advance(&mut self, from_step: u64, to_step: u64) {
        for (slots, (steps_per_slot, slots_max)) in self.0.iter_mut().zip(TIERS) {
            for _ in (from_step / steps_per_slot..to_step / steps_per_slot).take(slots_max) {
                slots.truncate(slots_max - 1);
                slots.push_front(0);
            }
            while slots.back() == Some(&0) {
                slots.pop_back();
            }
        }
    }

    fn add(&mut self, count: u64) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        for slots in &mut self.0 {
            let sum = slots.pop_front().unwrap_or(0).saturating_add(count);
            slots.push_front(sum);
        }
    }

    /// The number of non-zero five-minute slots, which cover the last 26 hours.
    fn active_slot_count(&self) -> usize {
        self.0[1].iter().filter(|sum| **sum > 0).count()
    }

    fn means(&self, uptime_steps: &Self) -> SlotMeans {
        let mut means = SlotMeans::default();
        for (means, (sums, steps)) in means.0.iter_mut().zip(self.0.iter().zip(&uptime_steps.0)) {
            means.extend(
                sums.iter()
                    .zip(steps)
                    .map(|(sum, steps)| f64::from(*sum) / f64::from(*steps).max(1.0)),
            );
        }
        means
    }
}

impl History {
    /// Records the samples of one step. If the clock has jumped backwards, or forwards by more than
    /// the history covers, `step` is treated as directly following the previous step.
    pub fn record_step(&mut self, step: u64, samples: impl IntoIterator<Item = (Series, u64)>) {
        let [.., (steps_per_slot, slot_count)] = TIERS;
        let previous_step = std::mem::replace(&mut self.step, step);
        let from_step = if (1..steps_per_slot * slot_count as u64)
            .contains(&step.saturating_sub(previous_step))
        {
            previous_step
        } else {
            step.saturating_sub(1)
        };

        self.uptime_steps.advance(from_step, step);
        self.uptime_steps.add(1);
        self.series.retain_mut(|(_, _, slots)| {
            slots.advance(from_step, step);
            !slots.0[2].is_empty()
        });

        for (series, count) in samples.into_iter().filter(|(_, count)| *count > 0) {
            let series = if self.index_of(&series).is_ok() || self.make_room() {
                series
            } else if series.measure == Measure::Count {
                Series::overflow()
            } else {
                continue;
            };

            let index = self.index_of(&series).unwrap_or_else(|index| {
                self.series.insert(index, (series, 0, Slots::default()));
                index
            });
            if let Some((_, total, slots)) = self.series.get_mut(index) {
                *total += count;
                slots.add(count);
            }
        }
    }

    fn index_of(&self, series: &Series) -> Result<usize, usize> {
        self.series
            .binary_search_by(|(existing, ..)| existing.cmp(series))
    }

    /// Returns whether there is room for another series, evicting a rarely used series if
    /// necessary. A regularly used series is never evicted, even if its requests have stopped,
    /// because the missing requests may be a problem that must be reported.
    fn make_room(&mut self) -> bool {
        if self.series.len() < SERIES_MAX {
            return true;
        }

        let evictable_index = self
            .series
            .iter()
            .position(|(_, _, slots)| slots.0[0].is_empty() && slots.active_slot_count() <= 2);
        let Some(index) = evictable_index else {
            return false;
        };
        self.series.remove(index);
        true
    }

    /// The total of each counter, and the latest value of each gauge.
    pub fn current_values(&self) -> impl Iterator<Item = (&Series, u64)> {
        self.series
            .iter()
            .map(|(series, total, slots)| match series.measure {
                Measure::Count => (series, *total),
                Measure::Level | Measure::ClusterLevel => {
                    (series, slots.0[0].front().copied().unwrap_or(0).into())
                }
            })
    }

    /// A copy that contains only the series of part `part_number`, which must be below
    /// [`HISTORY_PARTS`].
    pub fn part(&self, part_number: u8) -> Self {
        let series = self
            .series
            .iter()
            .filter(|(series, ..)| series.part_number() == part_number)
            .cloned()
            .collect();
        Self {
            step: self.step,
            uptime_steps: self.uptime_steps.clone(),
            series,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode_checked(FORMAT_VERSION, CHECKSUM_TAG, self)
    }

    /// Decodes a stored history. The running totals are reset to zero, because Prometheus expects a
    /// new process's counters to start there.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut history: Self = codec::decode_checked(FORMAT_VERSION, CHECKSUM_TAG, bytes)?;
        for (_, total, _) in &mut history.series {
            *total = 0;
        }
        Ok(history)
    }
}

impl Series {
    /// Which of the [`HISTORY_PARTS`] of a history holds this series.
    pub fn part_number(&self) -> u8 {
        let texts = [
            &self.activity,
            &self.object,
            &self.token,
            self.result.name(),
            &self.detail,
        ];
        checksum::sha256(&texts.map(str::as_bytes))[0] % HISTORY_PARTS
    }
}

impl SlotMeans {
    pub(super) fn combine_with(&mut self, other: &Self, combine: fn(f64, f64) -> f64) {
        for (tier, other_tier) in self.0.iter_mut().zip(&other.0) {
            tier.resize(tier.len().max(other_tier.len()), 0.0);
            for (value, other_value) in tier.iter_mut().zip(other_tier) {
                *value = combine(*value, *other_value);
            }
        }
    }

    pub(super) fn sum<'m>(all_means: impl IntoIterator<Item = &'m Self>) -> Self {
        let mut sum = Self::default();
        for means in all_means {
            sum.combine_with(means, |left, right| left + right);
        }
        sum
    }
}

impl MergedHistory {
    /// Merges whole histories or their parts. This machine's history must come first.
    pub fn from_histories(histories: &[History]) -> Self {
        let mut merged = Self {
            step: histories
                .first()
                .map_or(0, |local_history| local_history.step),
            ..Self::default()
        };
        for History {
            uptime_steps,
            series,
            ..
        } in histories
        {
            merged
                .uptime
                .combine_with(&uptime_steps.means(uptime_steps), f64::max);
            for (series, _, slots) in series {
                let combine = if series.measure == Measure::ClusterLevel {
                    f64::max
                } else {
                    |left, right| left + right
                };
                merged
                    .series
                    .entry(series.clone())
                    .or_default()
                    .combine_with(&slots.means(uptime_steps), combine);
            }
        }
        merged
    }

    /// The points of one tier, newest first. Each point averages `slots_per_point` slots. Only
    /// completed slots in which a machine was running are used.
    pub(super) fn points_of_tier(
        &self,
        means: &SlotMeans,
        tier: usize,
        slots_per_point: usize,
    ) -> Vec<Point> {
        let (Some((steps_per_slot, _)), Some(uptime), Some(means)) =
            (TIERS.get(tier), self.uptime.0.get(tier), means.0.get(tier))
        else {
            return Vec::new();
        };

        let steps_in_newest_slot = self.step % steps_per_slot + 1;
        let values = means.iter().copied().chain(std::iter::repeat(0.0));
        let slots_with_uptime = (0..)
            .zip(uptime)
            .zip(values)
            .filter(|((_, uptime), _)| **uptime > 0.0);
        let ages_and_values: Vec<(u64, f64)> = slots_with_uptime
            .filter_map(|((index, _), value)| {
                Some((
                    (index * steps_per_slot + steps_in_newest_slot).checked_sub(*steps_per_slot)?,
                    value,
                ))
            })
            .collect();

        let to_point = |slots: &[(u64, f64)]| Point {
            age_s: slots.first().map_or(0, |(age_steps, _)| age_steps * STEP_S),
            span_s: slots_per_point as u64 * steps_per_slot * STEP_S,
            value: slots.iter().map(|(_, value)| value).sum::<f64>() / slots_per_point as f64,
        };
        ages_and_values
            .chunks_exact(slots_per_point)
            .map(to_point)
            .collect()
    }

    /// The whole history of a series, newest first. Each point comes from the finest tier that
    /// covers its time.
    pub(super) fn points_of_all_tiers(&self, means: &SlotMeans) -> Vec<Point> {
        let mut points = self.points_of_tier(means, 0, 1);
        for tier in 1..TIERS.len() {
            let covered_s = points.last().map_or(0, Point::start_age_s);
            let mut older_points = self.points_of_tier(means, tier, 1);
            older_points.retain(|point| point.start_age_s() > covered_s);
            // The newest of these coarser points may overlap the oldest points collected so far.
            // Replace those points with it, so that the history has neither an overlap nor a gap.
            if let [newest_coarse_point, _, ..] = older_points.as_slice() {
                points.retain(|point| point.age_s < newest_coarse_point.age_s);
                points.extend(older_points);
            }
        }
        points
    }

    /// The whole history of a series, newest first, in display units: counts are per minute.
    pub fn display_points(&self, series: &Series) -> Vec<Point> {
        let points =
            self.points_of_all_tiers(self.series.get(series).unwrap_or(&SlotMeans::default()));
        points
            .into_iter()
            .map(|point| Point {
                value: series.measure.in_display_unit(point.value),
                ..point
            })
            .collect()
    }

    pub fn all_display_points(&self) -> impl Iterator<Item = (&Series, Vec<Point>)> {
        self.series
            .keys()
            .map(|series| (series, self.display_points(series)))
    }

    /// The mean duration of the calls of one series in the last `span_s` seconds. `durations` is
    /// the history of the summed durations, in milliseconds.
    pub fn mean_duration_ms(&self, durations: &Self, series: &Series, span_s: u64) -> Option<f64> {
        // After an upgrade from a release that recorded no durations, the counts reach further back
        // than the durations.
        let span_s = span_s.min(durations.covered_s());
        let recent_mean = |merged: &Self| {
            mean(
                merged
                    .display_points(series)
                    .iter()
                    .filter(|point| point.age_s < span_s),
            )
        };

        let mean_count = recent_mean(self);
        let mean_total_ms = recent_mean(durations);
        (mean_count > 0.0 && mean_total_ms > 0.0).then(|| mean_total_ms / mean_count)
    }

    /// How many seconds the history reaches back.
    pub fn covered_s(&self) -> u64 {
        self.points_of_all_tiers(&self.uptime)
            .last()
            .map_or(0, Point::start_age_s)
    }
}

impl Measure {
    /// Converts a mean per step to display units: counts become a rate per minute.
    pub(super) fn in_display_unit(self, mean_per_step: f64) -> f64 {
        if self == Self::Count {
            mean_per_step * 60.0 / STEP_S as f64
        } else {
            mean_per_step
        }
    }
}

impl Point {
    /// How many seconds ago the point's period began.
    pub fn start_age_s(&self) -> u64 {
        self.age_s + self.span_s
    }
}

/// The time-weighted mean of the points, or 0 if there are none.
pub fn mean<'p>(points: impl IntoIterator<Item = &'p Point>) -> f64 {
    let add_point = |(sum, span_s): (f64, u64), point: &Point| {
        (
            sum + point.value * point.span_s as f64,
            span_s + point.span_s,
        )
    };
    let (sum, span_s) = points.into_iter().fold((0.0, 0), add_point);
    sum / span_s.max(1) as f64
}
