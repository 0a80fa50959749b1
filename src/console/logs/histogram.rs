//! The log page's histogram of lines over time. It counts only the lines that were already read for
//! the page, so it covers only the period of those lines.

use std::ops::RangeInclusive;

use ringfort_base::{time, units};
use ringfort_diagnostics::log_search::LineView;
use ringfort_proto::diagnostics::search::Level;

use super::LOGS_PATH;
use crate::filter_form::FilterForm;

/// The maximum number of bars per period; more would be too narrow on a phone. Aligning the bars to
/// round times can add one more.
const BARS_MAX: u64 = 60;
/// The minimum width of the plot in bars, so that even a period of a few seconds has room for
/// labels.
const BARS_MIN: u64 = 8;
/// The number of labels on the time axis that fit on a phone.
const TICKS_MAX: u64 = 4;
/// The allowed tick positions, in percent of the plot's width. A label is centred on its tick, so a
/// tick closer to an edge would make its label overflow the plot on a phone.
const TICK_POSITIONS_PERCENT: RangeInclusive<f64> = 12.5..=87.5;
/// The minimum height of a bar's [`Segment`], so that a single error is visible among many other
/// lines.
const SEGMENT_HEIGHT_PERCENT_MIN: f64 = 3.0;

const DAY_S: u64 = 86_400;
/// The durations that one bar can cover, in seconds. If all of them are too short, a bar covers a
/// whole number of days.
const BAR_DURATIONS_S: [u64; 16] = [
    1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21_600, 43_200,
];

pub(super) struct Histogram {
    pub(super) since: String,
    pub(super) until: String,
    /// The duration that one bar covers, such as `5 min`.
    pub(super) step: String,
    pub(super) line_count: u64,
    /// The number of lines of each level.
    pub(super) totals: Vec<(Level, u64)>,
    /// The number of lines in the highest bar.
    pub(super) peak: u64,
    /// The width of the plot in bars.
    pub(super) width: u64,
    pub(super) bars: Vec<Bar>,
    pub(super) ticks: Vec<Tick>,
}

pub(super) struct Bar {
    /// The bar's index from the left.
    pub(super) x: u64,
    pub(super) since: String,
    /// The URL of the log page for this bar's period.
    pub(super) link: String,
    /// The counts by level, as in `2 error, 40 info`.
    pub(super) summary: String,
    pub(super) segments: Vec<Segment>,
}

/// The part of a bar that represents one log level. `y` (the top edge) and `height` are in percent
/// of the plot's height.
pub(super) struct Segment {
    pub(super) level: Level,
    pub(super) y: f64,
    pub(super) height: f64,
}

/// A label on the time axis.
pub(super) struct Tick {
    pub(super) at_ms: u64,
    /// The position, in percent of the plot's width.
    pub(super) percent: f64,
    /// The label in UTC.
    pub(super) text: String,
    /// The label's precision: `second`, `minute` or `day`. The browser uses it to reformat the
    /// label in the user's time zone.
    pub(super) label_format: &'static str,
}

impl Histogram {
    /// Builds the histogram. `lines` must be all matching lines of `period_ms`, oldest first.
    pub(super) fn new(
        lines: &[LineView],
        period_ms: RangeInclusive<u64>,
        filters: &FilterForm,
    ) -> Self {
        let (since_ms, until_ms) = period_ms.into_inner();
        let bar_duration_ms = choose_bar_duration_ms(until_ms.saturating_sub(since_ms));
        let start_ms = since_ms - since_ms % bar_duration_ms;
        let bar_index_at = |at_ms: u64| at_ms.saturating_sub(start_ms) / bar_duration_ms;
        let bar_index_of_line = |line: &LineView| bar_index_at(line.record.stamp.ms());

        let lines_by_bar =
            lines.chunk_by(|line, next| bar_index_of_line(line) == bar_index_of_line(next));
        let peak = lines_by_bar
            .clone()
            .map(|bar_lines| bar_lines.len() as u64)
            .max()
            .unwrap_or(0);

        let bars = lines_by_bar.filter_map(|bar_lines| {
            let x = bar_index_of_line(bar_lines.first()?);
            let bar_start_ms = start_ms + x * bar_duration_ms;
            let since = time::rfc3339(bar_start_ms.max(since_ms));
            let until = time::rfc3339((bar_start_ms + bar_duration_ms - 1).min(until_ms));
            let link = format!(
                "{LOGS_PATH}?{}",
                filters.with_period(&since, &until).query()
            );

            let counts = count_by_level(bar_lines);
            let summary: Vec<String> = counts
                .iter()
                .map(|(level, count)| format!("{count} {level}"))
                .collect();
            Some(Bar {
                x,
                since,
                link,
                summary: summary.join(", "),
                segments: segments(&counts, peak),
            })
        });

        let width = (bar_index_at(until_ms) + 1).max(BARS_MIN);
        Self {
            since: time::rfc3339(since_ms),
            until: time::rfc3339(until_ms),
            step: units::duration(bar_duration_ms / 1000),
            line_count: lines.len() as u64,
            totals: count_by_level(lines),
            peak,
            width,
            bars: bars.collect(),
            ticks: ticks(start_ms, bar_duration_ms, width),
        }
    }
}

fn choose_bar_duration_ms(span_ms: u64) -> u64 {
    let min_duration_s = span_ms.div_ceil(BARS_MAX * 1000);
    let round_duration_s = BAR_DURATIONS_S
        .into_iter()
        .find(|duration_s| *duration_s >= min_duration_s);
    round_duration_s.unwrap_or(min_duration_s.next_multiple_of(DAY_S)) * 1000
}

/// Counts the lines of each level that occurs, the most severe level first.
fn count_by_level(lines: &[LineView]) -> Vec<(Level, u64)> {
    let mut counts = Vec::new();
    for level in Level::ALL {
        let count = lines
            .iter()
            .filter(|line| line.record.level == level)
            .count();
        if count > 0 {
            counts.push((level, count as u64));
        }
    }
    counts
}

/// Stacks the segments of a bar, with the most severe level at the bottom.
fn segments(counts: &[(Level, u64)], peak_line_count: u64) -> Vec<Segment> {
    let mut y = 100.0;
    let build_segment = |&(level, count): &(Level, u64)| {
        let height =
            (100.0 * count as f64 / peak_line_count as f64).max(SEGMENT_HEIGHT_PERCENT_MIN);
        y -= height;
        Segment { level, y, height }
    };
    counts.iter().map(build_segment).collect()
}

fn ticks(start_ms: u64, bar_duration_ms: u64, width_in_bars: u64) -> Vec<Tick> {
    let bars_per_tick = width_in_bars.div_ceil(TICKS_MAX);

    // `label_range` is the byte range of the label within an RFC 3339 timestamp.
    let (label_format, label_range) = match bar_duration_ms / 1000 {
        ..60 => ("second", 11..19),
        duration_s if duration_s * bars_per_tick < DAY_S => ("minute", 11..16),
        _ => ("day", 5..10),
    };

    let tick = |bar_index: u64| {
        let at_ms = start_ms + bar_index * bar_duration_ms;
        let text = time::rfc3339(at_ms)
            .get(label_range.clone())
            .unwrap_or_default()
            .to_owned();
        Tick {
            at_ms,
            percent: 100.0 * bar_index as f64 / width_in_bars as f64,
            text,
            label_format,
        }
    };

    let ticks = (0..width_in_bars)
        .filter(|bar_index| bar_index % bars_per_tick == bars_per_tick / 2)
        .map(tick);
    ticks
        .filter(|tick| TICK_POSITIONS_PERCENT.contains(&tick.percent))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{FilterForm, Histogram};

    #[test]
    fn every_period_has_labels_and_none_is_at_an_edge() {
        for span_s in (0..200).chain([3600, 86_400, 30 * 86_400]) {
            let histogram =
                Histogram::new(&[], 13_000..=13_000 + span_s * 1000, &FilterForm::default());
            let positions_percent = Vec::from_iter(histogram.ticks.iter().map(|tick| tick.percent));

            assert!(
                positions_percent.len() >= 2,
                "{span_s} s: {positions_percent:?}"
            );
            assert!(
                positions_percent
                    .iter()
                    .all(|percent| (12.0..88.0).contains(percent)),
                "{span_s} s: {positions_percent:?}"
            );
        }
    }
}
