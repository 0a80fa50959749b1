//! Charts that combine the metric samples of all machines. Clocks and sampling times differ by
//! seconds between machines, so the samples are first grouped into common time slots.

use std::collections::BTreeMap;

use crate::alarms::MachineNames;
use crate::chart::{Chart, ChartData, EventMark, Line, SPAN_MS_MIN, Unit};
use crate::curves::Charts;
use crate::{chart, show};
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_diagnostics::activity::{Activity, MachineActivity};
use ringfort_diagnostics::history::series::{OperationSample, Range, Sample};
use ringfort_node::Node;
use ringfort_runtime::telemetry::OPERATIONS;

/// The label and the CSS colour class of each operation, in the order of [`OPERATIONS`].
const OPERATION_STYLES: [(&str, &str); OPERATIONS.len()] = [
    ("Reads", "c1"),
    ("Writes", "c2"),
    ("Deletes", "c3"),
    ("Lists", "c4"),
    ("Batches", "c5"),
    ("App and other", "c6"),
];

/// The indexes of reads and writes in [`OPERATIONS`]. The chart lines of these two operations are
/// shown even without traffic.
const ALWAYS_SHOWN_INDEXES: [usize; 2] = [0, 1];
/// The maximum number of lines in a chart that has one line per machine.
const MACHINE_LINES_MAX: usize = 6;

/// The time axis of a chart, divided into slots of equal duration. The axis begins near the oldest
/// sample, so that even the short history of a new cluster fills the chart.
pub struct TimeSlots {
    begin_ms: u64,
    slot_ms: u64,
    slot_count: usize,
}

/// Reads one latency percentile from the sample of an operation.
type PercentileGetter = fn(&OperationSample) -> Option<u32>;

/// One machine's samples, merged into one sample per slot. A slot without data is `None`.
type SlotSamples = Vec<Option<Sample>>;

impl TimeSlots {
    pub fn of(activity: &Activity, range: Range, now_ms: u64) -> Self {
        let range_ms = time::millis(range.span());
        let slot_ms = slot_duration_ms(range);

        let oldest_ms = activity
            .machines
            .values()
            .filter_map(|machine| machine.samples.first())
            .map(|sample| sample.ended_at_ms)
            .min();
        let covered_ms = oldest_ms
            .map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
            .clamp(SPAN_MS_MIN.max(slot_ms * 2), range_ms);
        let slot_count = usize::try_from(covered_ms.div_ceil(slot_ms)).unwrap_or(1);

        Self {
            begin_ms: now_ms.saturating_sub(slot_count as u64 * slot_ms),
            slot_ms,
            slot_count,
        }
    }

    pub fn span_ms(&self) -> u64 {
        self.slot_count as u64 * self.slot_ms
    }

    fn end_ms(&self) -> u64 {
        self.begin_ms + self.span_ms()
    }

    fn samples_by_slot(&self, machine: &MachineActivity) -> SlotSamples {
        let mut slots: Vec<Vec<&Sample>> = vec![Vec::new(); self.slot_count];
        for sample in &machine.samples {
            if sample.ended_at_ms <= self.begin_ms {
                continue;
            }
            let index = usize::try_from((sample.ended_at_ms - self.begin_ms) / self.slot_ms)
                .unwrap_or(usize::MAX);
            if let Some(slot) = slots.get_mut(index.min(self.slot_count - 1)) {
                slot.push(sample);
            }
        }

        let mut slot_samples: SlotSamples =
            slots.into_iter().map(Sample::merge_consecutive).collect();
        // A slightly delayed sample can leave a single slot empty. Fill that slot with a copy of
        // the previous slot.
        for index in 1..slot_samples.len() {
            if slot_samples.get(index).is_some_and(Option::is_none)
                && (index + 1 == slot_samples.len()
                    || slot_samples.get(index + 1).is_some_and(Option::is_some))
                && let Some(previous_sample) = slot_samples.get(index - 1).copied()
                && let Some(slot) = slot_samples.get_mut(index)
            {
                *slot = previous_sample;
            }
        }
        slot_samples
    }

    /// Draws the charts of request rate, latency and free disk space. If there are several
    /// machines, adds a chart of the request rate per machine.
    pub fn charts(&self, activity: &Activity, machine_names: &MachineNames) -> Vec<Chart> {
        let slot_samples: BTreeMap<NodeId, SlotSamples> = activity
            .machines
            .iter()
            .map(|(node_id, machine)| (*node_id, self.samples_by_slot(machine)))
            .collect();
        let marks = event_marks(activity);

        let draw_chart = |id, title, unit, lines| {
            let sample_times_ms = (1..=self.slot_count as u64)
                .map(|slot_number| self.begin_ms + slot_number * self.slot_ms)
                .collect();
            let end_ms = self.end_ms();
            let span_ms = self.span_ms();
            let marks = marks.clone();
            chart::draw(&ChartData {
                id,
                title,
                unit,
                sample_times_ms,
                end_ms,
                span_ms,
                lines,
                marks,
            })
        };

        let mut charts = vec![
            draw_chart(
                "chart-rate",
                "Requests per second",
                Unit::PerSecond,
                self.rate_lines(&slot_samples),
            ),
            draw_chart(
                "chart-latency",
                "Latency of reads and writes",
                Unit::Microseconds,
                self.latency_lines(&slot_samples),
            ),
        ];

        if slot_samples.len() > 1 {
            let request_rate = |sample: &Sample| {
                let counts = sample
                    .operations
                    .iter()
                    .map(|operation| u64::from(operation.request_count));
                Some(sample.per_second(counts.sum()))
            };
            charts.push(draw_chart(
                "chart-machines",
                "Requests by machine",
                Unit::PerSecond,
                lines_by_machine(&slot_samples, machine_names, request_rate),
            ));
        }

        let free_bytes = |sample: &Sample| sample.disk_free_bytes.map(|bytes| bytes as f64);
        charts.push(draw_chart(
            "chart-disk",
            "Free disk space",
            Unit::Bytes,
            lines_by_machine(&slot_samples, machine_names, free_bytes),
        ));
        charts
    }

    /// Returns the sample of each machine that has data in the given slot.
    fn samples_in(
        slot_samples: &BTreeMap<NodeId, SlotSamples>,
        slot_index: usize,
    ) -> impl Iterator<Item = &Sample> {
        slot_samples
            .values()
            .filter_map(move |machine_samples| machine_samples.get(slot_index)?.as_ref())
    }

    fn rate_lines(&self, slot_samples: &BTreeMap<NodeId, SlotSamples>) -> Vec<Line> {
        let total_rate = |operation_index: usize, slot_index: usize| {
            let rates = Self::samples_in(slot_samples, slot_index).map(|sample| {
                let operation = sample.operations.get(operation_index);
                sample.per_second(operation.map_or(0, |operation| operation.request_count.into()))
            });
            rates.reduce(|sum, rate| sum + rate)
        };
        let lines = OPERATION_STYLES
            .iter()
            .enumerate()
            .map(|(operation_index, (name, class))| Line {
                name: (*name).to_owned(),
                class,
                values: (0..self.slot_count)
                    .map(|slot_index| total_rate(operation_index, slot_index))
                    .collect(),
            });

        let is_shown = |(operation_index, line): &(usize, Line)| {
            ALWAYS_SHOWN_INDEXES.contains(operation_index)
                || line.values.iter().flatten().any(|rate| *rate > 0.0)
        };
        lines
            .enumerate()
            .filter(is_shown)
            .map(|(_, line)| line)
            .collect()
    }

    fn latency_lines(&self, slot_samples: &BTreeMap<NodeId, SlotSamples>) -> Vec<Line> {
        let line_specs: [(&str, &str, usize, PercentileGetter); 4] = [
            ("Reads, median", "c1 thin", 0, |sample| sample.p50_us),
            ("Reads, 99th percentile", "c1", 0, |sample| sample.p99_us),
            ("Writes, median", "c2 thin", 1, |sample| sample.p50_us),
            ("Writes, 99th percentile", "c2", 1, |sample| sample.p99_us),
        ];

        let latency_in_slot =
            |operation_index: usize, percentile_of: PercentileGetter, slot_index: usize| {
                let samples = Self::samples_in(slot_samples, slot_index)
                    .filter_map(|sample| sample.operations.get(operation_index).copied());
                samples
                    .reduce(|merged, sample| merged.merged_with(&sample))
                    .and_then(|merged| percentile_of(&merged))
                    .map(f64::from)
            };

        let build_line =
            |(name, class, operation_index, percentile_of): (&str, &'static str, usize, _)| Line {
                name: name.to_owned(),
                class,
                values: (0..self.slot_count)
                    .map(|slot_index| latency_in_slot(operation_index, percentile_of, slot_index))
                    .collect(),
            };
        line_specs.into_iter().map(build_line).collect()
    }
}

/// Returns a marker on the time axis for each event in `activity.chart_marks`.
pub fn event_marks(activity: &Activity) -> Vec<EventMark> {
    activity
        .chart_marks
        .iter()
        .map(|event| EventMark {
            at_ms: event.at_ms,
            text: event.text.clone(),
        })
        .collect()
}

/// Draws the charts of one machine's last 15 minutes.
pub async fn charts_of_machine(node: &Node, machine_id: NodeId) -> Charts {
    let cluster_activity = node.activity_collector.recent(Range::FifteenMinutes).await;
    let machines = cluster_activity
        .machines
        .get(&machine_id)
        .map(|machine_activity| (machine_id, machine_activity.clone()))
        .into_iter()
        .collect();
    let activity = Activity {
        machines,
        chart_marks: cluster_activity.chart_marks.clone(),
        ..Activity::default()
    };

    let slots = TimeSlots::of(
        &activity,
        Range::FifteenMinutes,
        time::WallTime::now().as_millis(),
    );
    Charts {
        charts: slots.charts(&activity, &node.control.node_names()),
        is_missing: false,
    }
}

/// Builds one chart line for each of the first [`MACHINE_LINES_MAX`] machines.
fn lines_by_machine(
    slot_samples: &BTreeMap<NodeId, SlotSamples>,
    machine_names: &MachineNames,
    value_of: impl Fn(&Sample) -> Option<f64>,
) -> Vec<Line> {
    let lines = slot_samples
        .iter()
        .take(MACHINE_LINES_MAX)
        .map(|(node_id, machine_samples)| Line {
            name: machine_names
                .get(node_id)
                .cloned()
                .unwrap_or_else(|| node_id.to_string()),
            class: show::colour(node_id.0),
            values: machine_samples
                .iter()
                .map(|slot| slot.as_ref().and_then(&value_of))
                .collect(),
        });
    lines.collect()
}

/// Returns the duration of one slot. This is the sampling interval, or longer if needed to fit all
/// slots of `range` on a screen.
fn slot_duration_ms(range: Range) -> u64 {
    match range {
        Range::FifteenMinutes => 5_000,
        Range::Hour => 60_000,
        Range::Day => 480_000,
        Range::Week => 3_600_000,
        Range::Month => 4 * 3_600_000,
    }
}

#[cfg(test)]
mod tests {
    use super::TimeSlots;
    use ringfort_base::id::NodeId;
    use ringfort_diagnostics::activity::{Activity, MachineActivity};
    use ringfort_diagnostics::history::series::{OperationSample, Range, Sample};

    fn machine_activity(offset_ms: u64, request_count: u32) -> MachineActivity {
        let operation = OperationSample {
            request_count,
            failed_count: 0,
            p50_us: Some(request_count),
            p99_us: Some(request_count * 10),
        };
        let sample = |index: u64| Sample {
            ended_at_ms: 1_000_000 + index * 5_000 + offset_ms,
            monotonic_ms: index * 5_000,
            span_ms: 5_000,
            operations: [operation; 6],
            journal_records: 0,
            journal_syncs: 0,
            disk_free_bytes: Some(u64::from(request_count) << 30),
        };
        MachineActivity {
            samples: (0..24).filter(|index| *index != 7).map(sample).collect(),
            last_minute: None,
        }
    }

    #[test]
    fn samples_with_skewed_times_add_up_to_a_constant_rate() {
        let machines = [
            (NodeId(1), machine_activity(0, 10)),
            (NodeId(2), machine_activity(2_600, 30)),
        ]
        .into();
        let activity = Activity {
            machines,
            ..Activity::default()
        };
        let slots = TimeSlots::of(&activity, Range::FifteenMinutes, 1_118_000);
        let charts = slots.charts(&activity, &[(NodeId(1), "n1".to_owned())].into());
        let titles: Vec<_> = charts.iter().map(|chart| chart.title).collect();
        assert_eq!(
            titles,
            [
                "Requests per second",
                "Latency of reads and writes",
                "Requests by machine",
                "Free disk space"
            ]
        );
        // The two machines serve 10 and 30 requests per five seconds, or 8 per second in total.
        assert!(
            charts[0]
                .rows
                .iter()
                .skip(1)
                .take(12)
                .all(|row| row.figures[0] == "8.0/s"),
            "{:?}",
            charts[0].rows[3].figures
        );
        assert_eq!(charts[1].rows[4].figures[..2], ["25 µs", "300 µs"]);
        assert_eq!(
            charts[3]
                .paths
                .iter()
                .map(|path| path.last.as_str())
                .collect::<Vec<_>>(),
            ["10.0 GiB", "30.0 GiB"]
        );
    }
}
