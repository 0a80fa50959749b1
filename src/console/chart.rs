//! Line charts, drawn as SVG on the server. Only the plot area stretches with the page. The labels
//! are outside it, so they stay readable at every width. Each chart has a title, a description and
//! a table of its values.

use std::fmt::Write as _;

use crate::chart::axis::Tick;
use ringfort_base::units;

pub mod axis;

/// The width of the SVG view box. It gives a fifteen-minute chart one unit per second.
const VIEW_BOX_WIDTH: f64 = 900.0;
const VIEW_BOX_HEIGHT: f64 = 120.0;

/// The shortest time span of a chart. With a shorter span, the chart would jump at each update.
pub const SPAN_MS_MIN: u64 = 60_000;

/// The maximum number of rows in a chart's table. The table must be short enough to follow with a
/// screen reader.
const TABLE_ROWS_MAX: usize = 15;

/// The maximum number of points per line. More points would not be visible on a screen, and would
/// make the page's HTML too large.
const POINTS_MAX: usize = 180;

/// The unit of a chart's values. The console's JavaScript mirrors [`Unit::format_value`] to show
/// the value under the mouse pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    PerSecond,
    Microseconds,
    Bytes,
    Count,
}

impl Unit {
    /// Formats a value with this unit.
    pub fn format_value(self, value: f64) -> String {
        match self {
            Self::PerSecond if value > 0.0 && value < 10.0 => format!("{value:.1}/s"),
            Self::PerSecond => format!("{}/s", units::count(round_to_u64(value))),
            Self::Microseconds => units::latency(round_to_u64(value)),
            Self::Count => units::count(round_to_u64(value)),
            Self::Bytes => units::size(round_to_u64(value)),
        }
    }

    /// The unit's name in the console's JavaScript.
    pub fn name(self) -> &'static str {
        match self {
            Self::PerSecond => "rate",
            Self::Microseconds => "time",
            Self::Count => "count",
            Self::Bytes => "size",
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "saturates, and NaN becomes 0"
)]
fn round_to_u64(number: f64) -> u64 {
    number.round() as u64
}

/// An event that is marked on a chart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventMark {
    pub at_ms: u64,
    pub text: String,
}

/// The number of event marks that fit across a chart. Two marks are merged if they are less than
/// `1 / MARKS_MAX` of the chart's width apart.
const MARKS_MAX: u64 = 40;
/// The size limit for the combined text of merged marks.
const MARK_TEXT_BYTES_MAX: usize = 240;

/// One line of a chart.
pub struct Line {
    /// The label in the legend.
    pub name: String,
    /// The CSS class for colour and dashes: `c1` to `c6`, or the class assigned to a machine.
    pub class: &'static str,
    /// The value at each sample time of the chart, or `None` for a gap.
    pub values: Vec<Option<f64>>,
}

/// The input data from which [`draw`] creates a [`Chart`].
pub struct ChartData {
    /// The id of the chart's HTML element.
    pub id: &'static str,
    pub title: &'static str,
    pub unit: Unit,
    /// The times of the samples in milliseconds since 1970, in ascending order.
    pub sample_times_ms: Vec<u64>,
    /// The time at the right edge.
    pub end_ms: u64,
    /// The time between the left and the right edge.
    pub span_ms: u64,
    /// Each line has one value per sample time.
    pub lines: Vec<Line>,
    /// The events to mark, oldest first.
    pub marks: Vec<EventMark>,
}

/// A drawn chart, ready for its template.
pub struct Chart {
    /// The id of the chart's HTML element.
    pub id: &'static str,
    pub title: &'static str,
    /// The text alternative for screen readers.
    pub description: String,
    /// The label and the y coordinate of each horizontal grid line, from top to bottom.
    pub levels: Vec<(String, String)>,
    pub ticks: Vec<Tick>,
    /// The value at the upper edge and its unit, for the console's JavaScript.
    pub scale: (f64, Unit),
    /// The times at the left and the right edge, in Unix milliseconds.
    pub ends_ms: (u64, u64),
    /// One entry for each line of the chart.
    pub paths: Vec<DrawnLine>,
    /// The x coordinate and the text of each mark.
    pub marks: Vec<(String, String)>,
    pub rows: Vec<ChartRow>,
}

/// One line of a chart as an SVG path.
pub struct DrawnLine {
    pub name: String,
    pub class: &'static str,
    pub path: String,
    /// The last value, formatted.
    pub last: String,
}

/// One row of a chart's table.
pub struct ChartRow {
    /// The time in RFC 3339.
    pub at: String,
    /// One formatted value per line.
    pub figures: Vec<String>,
}

impl Chart {
    /// Whether the chart has no data points.
    pub fn is_empty(&self) -> bool {
        self.paths
            .iter()
            .all(|drawn_line| drawn_line.path.is_empty())
    }
}

/// Scales the data, and computes the chart's SVG paths, axes, event marks and table.
pub fn draw(data: &ChartData) -> Chart {
    let values = data
        .lines
        .iter()
        .flat_map(|line| line.values.iter().flatten().copied());
    let highest_value = values.fold(0.0, f64::max);
    let grid_values = axis::grid_values(data.unit, highest_value);
    let top_value = grid_values.first().copied().unwrap_or(1.0);

    let axis_label = |value: f64| {
        (
            data.unit.format_value(value).replace(".0", ""),
            format!(
                "{:.1}",
                VIEW_BOX_HEIGHT - value / top_value * VIEW_BOX_HEIGHT
            ),
        )
    };
    let format_cell = |value: Option<f64>| {
        value.map_or_else(|| "–".to_owned(), |value| data.unit.format_value(value))
    };

    let paths = data.lines.iter().map(|line| DrawnLine {
        name: line.name.clone(),
        class: line.class,
        path: svg_path(data, &line.values, top_value),
        last: format_cell(line.values.last().copied().flatten()),
    });
    let paths: Vec<DrawnLine> = paths.collect();

    let latest_values: Vec<String> = paths
        .iter()
        .map(|drawn_line| format!("{} {}", drawn_line.name, drawn_line.last))
        .collect();
    Chart {
        id: data.id,
        title: data.title,
        description: format!(
            "Now: {}. Highest: {}.",
            latest_values.join(", "),
            data.unit.format_value(highest_value)
        ),
        levels: grid_values.into_iter().map(axis_label).collect(),
        ticks: axis::ticks(data.end_ms.saturating_sub(data.span_ms), data.span_ms),
        scale: (top_value, data.unit),
        ends_ms: (data.end_ms.saturating_sub(data.span_ms), data.end_ms),
        paths,
        marks: draw_marks(data),
        rows: table_rows(data, format_cell),
    }
}

/// Returns the x coordinate and the text of each mark. Marks that are close together are merged.
fn draw_marks(data: &ChartData) -> Vec<(String, String)> {
    let begin_ms = data.end_ms.saturating_sub(data.span_ms);
    let visible_marks = data
        .marks
        .iter()
        .filter(|mark| (begin_ms..=data.end_ms).contains(&mark.at_ms));

    let mut drawn_marks: Vec<(u64, String)> = Vec::new();
    for mark in visible_marks {
        let offset_ms = mark.at_ms - begin_ms;
        match drawn_marks.last_mut() {
            Some((last_offset_ms, text))
                if offset_ms.abs_diff(*last_offset_ms) < data.span_ms / MARKS_MAX =>
            {
                if text.len() + mark.text.len() < MARK_TEXT_BYTES_MAX {
                    text.push_str("; ");
                    text.push_str(&mark.text);
                }
            }
            Some(_) | None => drawn_marks.push((offset_ms, mark.text.clone())),
        }
    }

    let x_of = |offset_ms: u64| offset_ms as f64 / data.span_ms.max(1) as f64 * VIEW_BOX_WIDTH;
    drawn_marks
        .into_iter()
        .map(|(offset_ms, text)| (format!("{:.1}", x_of(offset_ms)), text))
        .collect()
}

/// The SVG path of one line, with a gap wherever a value is missing. `top_value` is the value at
/// the upper edge.
fn svg_path(data: &ChartData, values: &[Option<f64>], top_value: f64) -> String {
    let begin_ms = data.end_ms.saturating_sub(data.span_ms);
    let mut path = String::new();
    let mut continues_line = false;
    let chunk_size = values.len().div_ceil(POINTS_MAX).max(1);

    for (chunk_times_ms, values) in data
        .sample_times_ms
        .chunks(chunk_size)
        .zip(values.chunks(chunk_size))
    {
        // Draw the highest value of each chunk, so that no peak is lost.
        let highest_value = values.iter().flatten().copied().reduce(f64::max);
        let (Some(at_ms), Some(value)) = (
            chunk_times_ms.last().filter(|at_ms| **at_ms >= begin_ms),
            highest_value,
        ) else {
            continues_line = false;
            continue;
        };

        let x = (at_ms - begin_ms) as f64 / data.span_ms.max(1) as f64 * VIEW_BOX_WIDTH;
        let y = VIEW_BOX_HEIGHT - value / top_value * VIEW_BOX_HEIGHT;
        // At the first point and after each gap, draw `h0`, a line of length zero. Round line caps
        // show that line as a dot, so an isolated point is visible.
        let command = if continues_line { 'L' } else { 'M' };
        let dot = if continues_line { "" } else { "h0" };
        // Writing to a String cannot fail.
        let _infallible = write!(path, "{command}{x:.1} {y:.1}{dot}");
        continues_line = true;
    }
    path
}

fn table_rows(data: &ChartData, format_cell: impl Fn(Option<f64>) -> String) -> Vec<ChartRow> {
    let stride = data.sample_times_ms.len().div_ceil(TABLE_ROWS_MAX).max(1);
    // Step back from the newest sample, so that the table always includes it.
    let selected_samples = data
        .sample_times_ms
        .iter()
        .enumerate()
        .rev()
        .step_by(stride);
    let row = |(index, at_ms): (usize, &u64)| ChartRow {
        at: ringfort_base::time::rfc3339(*at_ms),
        figures: data
            .lines
            .iter()
            .map(|line| format_cell(line.values.get(index).copied().flatten()))
            .collect(),
    };
    selected_samples.map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::{ChartData, EventMark, Line, Unit, draw};

    fn chart_data(values: Vec<Option<f64>>) -> ChartData {
        let sample_times_ms: Vec<u64> = (1..=values.len() as u64).map(|step| step * 5000).collect();
        let end_ms = *sample_times_ms.last().unwrap();
        let lines = vec![Line {
            name: "Reads".to_owned(),
            class: "c1",
            values,
        }];
        let mark = |at_ms| EventMark {
            at_ms,
            text: at_ms.to_string(),
        };
        let marks = [1, end_ms - 10_000, end_ms - 9_990, end_ms]
            .map(mark)
            .to_vec();
        ChartData {
            id: "x",
            title: "X",
            unit: Unit::PerSecond,
            sample_times_ms,
            end_ms,
            span_ms: 20_000,
            lines,
            marks,
        }
    }

    #[test]
    fn a_line_is_scaled_to_the_view_box_and_has_gaps_for_missing_values() {
        let chart = draw(&chart_data(vec![Some(0.0), Some(80.0), None, Some(40.0)]));
        assert_eq!(chart.levels[0].0, "80/s");
        assert_eq!(chart.paths[0].path, "M225.0 120.0h0L450.0 0.0M900.0 60.0h0");
        assert_eq!(chart.description, "Now: Reads 40/s. Highest: 80/s.");
        assert_eq!(chart.rows[0].figures, ["40/s"]);
        assert_eq!(chart.rows[1].figures, ["–"]);
        let marks: Vec<_> = chart
            .marks
            .iter()
            .map(|(x, text)| (x.as_str(), text.as_str()))
            .collect();
        assert_eq!(
            marks,
            [("0.0", "1"), ("450.0", "10000; 10010"), ("900.0", "20000")]
        );
    }

    #[test]
    fn the_table_of_a_long_history_is_short_and_includes_the_newest_value() {
        let chart = draw(&chart_data(
            (0..180).map(|value| Some(f64::from(value))).collect(),
        ));
        assert_eq!(
            (chart.rows.len(), chart.rows[0].figures[0].as_str()),
            (15, "179/s")
        );
        assert!(draw(&chart_data(vec![None, None])).is_empty());
    }

    #[test]
    fn a_long_line_is_downsampled_without_losing_its_peak() {
        let mut day_values: Vec<_> = (0..1440).map(|_| Some(1.0)).collect();
        day_values[701] = Some(100.0);
        let mut day_data = chart_data(day_values);
        day_data.span_ms = 1440 * 5000;
        let path = &draw(&day_data).paths[0].path;
        assert!(path.matches(['M', 'L']).count() <= 180, "{path}");
        assert!(path.contains(" 0.0L"), "{path}");
        // The paths of a page with thirteen such lines must fit into 32 KiB.
        assert!(path.len() * 13 < 32 * 1024, "{} bytes", path.len());
    }
}
