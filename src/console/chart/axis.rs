//! Computes the axes of a chart. The labels show round values and times. There are few enough
//! labels to fit a phone's screen.

use crate::chart::Unit;
use ringfort_base::time;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The possible intervals between time ticks: a time unit in milliseconds, and its allowed
/// multiples. Each interval divides the next larger unit evenly.
const TICK_INTERVALS: [(u64, &[u64]); 3] = [
    (1000, &[1, 2, 5, 10, 15, 30]),
    (MINUTE_MS, &[1, 2, 3, 5, 10, 15, 30]),
    (HOUR_MS, &[1, 2, 3, 6, 12]),
];
/// The maximum number of steps on an axis. With more, the labels would touch on a phone.
const STEPS_MAX: u8 = 4;

/// A time on the horizontal axis.
pub struct Tick {
    pub at_ms: u64,
    /// The distance from the left edge, in percent of the width.
    pub percent: String,
    /// The label, in UTC.
    pub text: String,
    /// The label's precision: `second`, `minute` or `day`. The console's JavaScript uses it to show
    /// the label in local time.
    pub form: &'static str,
    /// Whether there is room for the label. False near the left edge, where the label would overlap
    /// the vertical axis on a phone.
    pub has_room: bool,
}

/// Returns at least three evenly spaced values for the vertical axis, in descending order. The
/// first is at or above `data_max`, and the last is 0.
pub(super) fn grid_values(unit: Unit, data_max: f64) -> Vec<f64> {
    let step_min = data_max / f64::from(STEPS_MAX);
    // Each unit has a minimum step. With a smaller step, neighbouring labels would round to the
    // same text.
    let step = match unit {
        Unit::Bytes => step_min.max(1.0).log2().ceil().exp2(),
        Unit::PerSecond => round_up_to_1_2_5(step_min.max(0.5)),
        Unit::Microseconds | Unit::Count => round_up_to_1_2_5(step_min.max(1.0)),
    };

    let step_count = (2..STEPS_MAX)
        .find(|step_count| f64::from(*step_count) * step >= data_max)
        .unwrap_or(STEPS_MAX);
    (0..=step_count)
        .rev()
        .map(|step_index| f64::from(step_index) * step)
        .collect()
}

/// Rounds `value` up to the series 1, 2, 5, 10, 20, 50, …
fn round_up_to_1_2_5(value: f64) -> f64 {
    let power_of_ten = 10_f64.powf(value.log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .into_iter()
        .map(|factor| factor * power_of_ten)
        .find(|round_value| *round_value >= value)
        .unwrap_or(value)
}

pub(super) fn ticks(begin_ms: u64, span_ms: u64) -> Vec<Tick> {
    let step_ms_min = span_ms / u64::from(STEPS_MAX);
    let mut candidate_steps_ms = TICK_INTERVALS
        .into_iter()
        .flat_map(|(unit_ms, multiples)| multiples.iter().map(move |multiple| multiple * unit_ms));
    let step_ms = candidate_steps_ms
        .find(|step_ms| *step_ms >= step_ms_min)
        .unwrap_or(step_ms_min.next_multiple_of(DAY_MS));

    // `label_range` is the part of the RFC 3339 time that the label shows.
    let (precision, label_range) = match step_ms {
        ..MINUTE_MS => ("second", 11..19),
        MINUTE_MS..DAY_MS => ("minute", 11..16),
        DAY_MS.. => ("day", 5..10),
    };
    let tick = |at_ms: u64| Tick {
        at_ms,
        percent: format!(
            "{:.1}",
            (at_ms - begin_ms) as f64 * 100.0 / span_ms.max(1) as f64
        ),
        text: time::rfc3339(at_ms)
            .get(label_range.clone())
            .unwrap_or_default()
            .to_owned(),
        form: precision,
        has_room: (at_ms - begin_ms) * 7 > span_ms,
    };

    (begin_ms.div_ceil(step_ms)..=(begin_ms + span_ms) / step_ms)
        .map(|step_index| tick(step_index * step_ms))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{DAY_MS, HOUR_MS, MINUTE_MS, Unit, grid_values, ticks};

    #[test]
    fn value_labels_are_round_numbers_in_their_unit() {
        assert_eq!(grid_values(Unit::Count, 0.0), [2.0, 1.0, 0.0]);
        assert_eq!(
            grid_values(Unit::PerSecond, 101.0),
            [150.0, 100.0, 50.0, 0.0]
        );
        assert_eq!(
            grid_values(Unit::Bytes, 3000.0),
            [3072.0, 2048.0, 1024.0, 0.0]
        );
    }

    #[test]
    fn times_are_round_and_fit_the_span() {
        let tick_labels = |span_ms| {
            ticks(MINUTE_MS, span_ms)
                .into_iter()
                .map(|tick| tick.text)
                .collect::<Vec<_>>()
        };
        assert_eq!(tick_labels(0), ["00:01:00"]);
        assert_eq!(tick_labels(HOUR_MS), ["00:15", "00:30", "00:45", "01:00"]);
        assert_eq!(tick_labels(7 * DAY_MS), ["01-03", "01-05", "01-07"]);
    }
}
