//! Shows a machine's last minutes before it went down: the final, lowest and highest value of each
//! metric, charts of the most useful metrics, and the end of the log. The data comes from the
//! machine's peers, which store copies of its recent metrics and log.

use crate::chart;
use crate::chart::{Chart, ChartData, Line, Unit};
use ringfort_base::{time, units};
use ringfort_diagnostics::inside::last_minutes::{LastView, LookView};
use ringfort_observe::logline::text;

/// The size to which a log line is truncated here. The `/logs` page shows more of each line.
const LOG_LINE_BYTES_MAX: usize = 300;

/// For each metric in the table: its label, its key in a sample, and its formatter.
const TABLE_METRICS: [(&str, &str, Formatter); 20] = [
    ("Memory", "memory_bytes", format_bytes),
    (
        "Memory that the machine had left",
        "machine_free_bytes",
        format_bytes,
    ),
    ("Open files", "open_files", format_count),
    ("Free disk", "disk_free_bytes", format_bytes),
    (
        "Free disk, change a second",
        "disk_free_bytes_per_s",
        format_bytes,
    ),
    ("Load of the machine", "load_percent", format_percent),
    ("Reads a second", "get_per_s", format_rate),
    ("Writes a second", "put_per_s", format_rate),
    ("Other requests a second", "other_per_s", format_rate),
    ("Refused a second", "refused_per_s", format_rate),
    ("Failed a second", "failed_per_s", format_rate),
    ("Reads, 99 % within", "get_p99_us", format_micros),
    ("Writes, 99 % within", "put_p99_us", format_micros),
    ("Disk syncs, 99 % within", "sync_p99_ms", format_millis),
    ("Waits for the storage index", "overlay_bytes", format_bytes),
    ("Requests inside", "requests_inside", format_count),
    ("Waits for other machines", "lanes_bytes", format_bytes),
    ("Tasks", "tasks", format_count),
    ("The runtime was late by", "lag_ms", format_millis),
    ("Lists a second", "list_per_s", format_rate),
];

/// Formats the value of a metric.
type Formatter = fn(f64) -> String;

/// The final, lowest and highest value of one metric.
pub struct MetricRow {
    pub label: &'static str,
    pub final_value: String,
    pub min_value: String,
    pub max_value: String,
}

/// A line of the machine's log.
pub struct LogRow {
    /// The time of the line, in RFC 3339 format.
    pub at: String,
    /// The CSS class and the icon name for the log level.
    pub level_style: (&'static str, &'static str),
    pub level: &'static str,
    pub text: String,
}

/// The last minutes of a machine, ready for the template.
pub struct LastMinutes {
    /// The records fetched from the machine's peers. The other fields are derived from them.
    pub view: LastView,
    pub rows: Vec<MetricRow>,
    /// The charts of the most useful metrics. Empty if there are fewer than two samples.
    pub charts: Vec<Chart>,
    /// Lines of the log, the newest first.
    pub log: Vec<LogRow>,
}

/// Builds the table, the charts and the log rows.
pub fn build_last_minutes(view: &LastView) -> LastMinutes {
    let samples = view.figures.as_slice();
    LastMinutes {
        rows: TABLE_METRICS
            .iter()
            .filter_map(|(label, metric_key, format_value)| {
                metric_row(samples, label, metric_key, *format_value)
            })
            .collect(),
        charts: if samples.len() > 1 {
            draw_charts(samples)
        } else {
            Vec::new()
        },
        log: view.log.iter().rev().map(log_row).collect(),
        view: view.clone(),
    }
}

fn log_row(line: &ringfort_diagnostics::log_search::LineView) -> LogRow {
    let mut message = text::format_body(&line.record);
    text::truncate(&mut message, LOG_LINE_BYTES_MAX);
    let level = line.record.level;
    LogRow {
        at: line.at.clone(),
        level_style: crate::logs::level_style(&level),
        level: level.name(),
        text: message,
    }
}

/// Returns a metric's row, or `None` if the metric was always 0.
fn metric_row(
    samples: &[LookView],
    label: &'static str,
    metric_key: &str,
    format_value: Formatter,
) -> Option<MetricRow> {
    let values: Vec<f64> = samples
        .iter()
        .map(|sample| sample.get(metric_key))
        .collect();
    let min_value = values.iter().copied().reduce(f64::min)?;
    let max_value = values.iter().copied().reduce(f64::max)?;
    let final_value = values.last().copied().unwrap_or_default();
    (min_value < 0.0 || max_value > 0.0).then(|| MetricRow {
        label,
        final_value: format_value(final_value),
        min_value: format_value(min_value),
        max_value: format_value(max_value),
    })
}

fn draw_charts(samples: &[LookView]) -> Vec<Chart> {
    let metric_line = |name: &str, css_class, metric_key: &str, scale: f64| Line {
        name: name.to_owned(),
        class: css_class,
        values: samples
            .iter()
            .map(|sample| Some(sample.get(metric_key) * scale))
            .collect(),
    };
    let chart_specs: [(&str, &str, Unit, Vec<Line>); 4] = [
        (
            "last-memory",
            "Memory",
            Unit::Bytes,
            vec![metric_line("Process", "c1", "memory_bytes", 1.0)],
        ),
        (
            "last-rate",
            "Requests per second",
            Unit::PerSecond,
            vec![
                metric_line("Reads", "c1", "get_per_s", 1.0),
                metric_line("Writes", "c2", "put_per_s", 1.0),
                metric_line("Refused", "c3", "refused_per_s", 1.0),
                metric_line("Failed", "c5", "failed_per_s", 1.0),
            ],
        ),
        (
            "last-latency",
            "Latency",
            Unit::Microseconds,
            vec![
                metric_line("Reads, 99 % within", "c1", "get_p99_us", 1.0),
                metric_line("Writes, 99 % within", "c2", "put_p99_us", 1.0),
                metric_line("Disk syncs, 99 % within", "c3", "sync_p99_ms", 1000.0),
                metric_line("Runtime late", "c5", "lag_ms", 1000.0),
            ],
        ),
        (
            "last-disk",
            "Free disk space",
            Unit::Bytes,
            vec![metric_line("Free", "c1", "disk_free_bytes", 1.0)],
        ),
    ];

    let sample_times_ms: Vec<u64> = samples
        .iter()
        .map(|sample| time::parse_rfc3339(&sample.at).unwrap_or_default())
        .collect();
    let first_ms = sample_times_ms.first().copied().unwrap_or_default();
    let last_ms = sample_times_ms.last().copied().unwrap_or_default();
    let span_ms = last_ms.saturating_sub(first_ms);

    let draw_chart = |(id, title, unit, lines)| {
        let sample_times_ms = sample_times_ms.clone();
        let event_marks = Vec::new();
        chart::draw(&ChartData {
            id,
            title,
            unit,
            sample_times_ms,
            end_ms: last_ms,
            span_ms,
            lines,
            marks: event_marks,
        })
    };
    chart_specs.into_iter().map(draw_chart).collect()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "saturates, and NaN becomes 0"
)]
fn round_to_u64(value: f64) -> u64 {
    value.round() as u64
}

fn with_sign(value: f64, magnitude: String) -> String {
    if value < 0.0 {
        format!("−{magnitude}")
    } else {
        magnitude
    }
}

fn format_bytes(value: f64) -> String {
    with_sign(value, units::size(round_to_u64(value.abs())))
}

fn format_count(value: f64) -> String {
    units::count(round_to_u64(value))
}

fn format_percent(value: f64) -> String {
    format!("{value:.0} %")
}

fn format_rate(value: f64) -> String {
    if value > 0.0 && value < 10.0 {
        format!("{value:.1}")
    } else {
        format_count(value)
    }
}

fn format_micros(value: f64) -> String {
    units::latency(round_to_u64(value))
}

fn format_millis(value: f64) -> String {
    units::latency(round_to_u64(value * 1000.0))
}

#[cfg(test)]
mod tests {
    use super::{draw_charts, metric_row};
    use ringfort_base::time;
    use ringfort_diagnostics::inside::last_minutes::LookView;

    fn samples(values: &[f64]) -> Vec<LookView> {
        let sample = |(index, value): (usize, &f64)| LookView {
            at: time::rfc3339(1_790_000_000_000 + index as u64 * 10_000),
            figures: [
                ("memory_bytes".into(), *value),
                ("disk_free_bytes_per_s".into(), -*value),
            ]
            .into(),
        };
        values.iter().enumerate().map(sample).collect()
    }

    #[test]
    fn a_metric_has_its_final_and_extreme_values_unless_it_was_always_zero() {
        let samples = samples(&[2048.0, 8192.0, 4096.0]);
        let memory = metric_row(&samples, "Memory", "memory_bytes", super::format_bytes).unwrap();
        assert_eq!(
            (
                memory.final_value.as_str(),
                memory.min_value.as_str(),
                memory.max_value.as_str()
            ),
            ("4.0 KiB", "2.0 KiB", "8.0 KiB")
        );
        let disk_change = metric_row(
            &samples,
            "Rate",
            "disk_free_bytes_per_s",
            super::format_bytes,
        )
        .unwrap();
        assert_eq!(
            (
                disk_change.final_value.as_str(),
                disk_change.min_value.as_str()
            ),
            ("−4.0 KiB", "−8.0 KiB")
        );
        assert!(metric_row(&samples, "Lag", "lag_ms", super::format_millis).is_none());
        assert!(metric_row(&[], "Memory", "memory_bytes", super::format_bytes).is_none());
    }

    #[test]
    fn a_chart_spans_from_the_first_sample_to_the_last() {
        let drawn_charts = draw_charts(&samples(&[1e6, 2e6, 1e6]));
        let path = &drawn_charts[0].paths[0].path;
        assert!(path.starts_with("M0.0 "), "{path}");
        assert!(path.contains("L900.0 "), "{path}");
        assert_eq!(drawn_charts.len(), 4);
    }
}
