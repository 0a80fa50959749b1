//! Charts that combine the samples of all machines. Clocks and sampling times differ by seconds
//! between machines, so the samples are first sorted into common time slots.

use std::collections::BTreeMap;

use crate::alarms::MachineNames;
use crate::chart::{Chart, EventMark, Line, Plot, SPAN_MS_MIN, Unit};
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

/// The indexes of reads and writes in [`OPERATIONS`]. Their lines are shown even without traffic.
const ALWAYS_SHOWN_OPERATIONS: [usize; 2] = [0, 1];
/// The most machines that get a line of their own in a chart.
const MACHINES_MAX: usize = 6;

/// The time axis of a chart, divided into slots of equal length. The slots begin at the oldest
/// sample, so that the lines of a new cluster fill the chart's width.
pub struct TimeSlots {
    begin_ms: u64,
    width_ms: u64,
    count: usize,
}

/// Reads one latency percentile from the sample of an operation.
type PercentileOf = fn(&OperationSample) -> Option<u32>;

/// One machine's combined sample for each slot, or `None` for a slot without data.
type SlotSamples = Vec<Option<Sample>>;

impl TimeSlots {
    pub fn of(activity: &Activity, range: Range, now_ms: u64) -> Self {
        let range_ms = time::millis(range.span());
        let width_ms = slot_width_ms(range);

        let oldest_ms = activity
            .machines
            .values()
            .filter_map(|machine| machine.samples.first())
            .map(|sample| sample.at_ms)
            .min();
        let covered_ms = oldest_ms
            .map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
            .clamp(SPAN_MS_MIN.max(width_ms * 2), range_ms);
        let count = usize::try_from(covered_ms.div_ceil(width_ms)).unwrap_or(1);

        Self {
            begin_ms: now_ms.saturating_sub(count as u64 * width_ms),
            width_ms,
            count,
        }
    }

    pub fn span_ms(&self) -> u64 {
        self.count as u64 * self.width_ms
    }

    fn end_ms(&self) -> u64 {
        self.begin_ms + self.span_ms()
    }

    fn samples_by_slot(&self, machine: &MachineActivity) -> SlotSamples {
        let mut slots: Vec<Vec<&Sample>> = vec![Vec::new(); self.count];
        for sample in &machine.samples {
            if sample.at_ms <= self.begin_ms {
                continue;
            }
            let index = usize::try_from((sample.at_ms - self.begin_ms) / self.width_ms)
                .unwrap_or(usize::MAX);
            if let Some(slot) = slots.get_mut(index.min(self.count - 1)) {
                slot.push(sample);
            }
        }

        let mut slot_samples: SlotSamples =
            slots.into_iter().map(Sample::merge_consecutive).collect();
        // A sample that was taken a moment late leaves one slot empty. Fill such a single-slot gap
        // with a copy of the previous slot.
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

    /// Draws the charts of request rates, latency and free disk space. With several machines, it
    /// adds a chart of the requests by machine.
    pub fn charts(&self, activity: &Activity, names: &MachineNames) -> Vec<Chart> {
        let slot_samples: BTreeMap<NodeId, SlotSamples> = activity
            .machines
            .iter()
            .map(|(node, machine)| (*node, self.samples_by_slot(machine)))
            .collect();
        let marks = event_markers(activity);

        let draw_chart = |id, title, unit, lines| {
            let sample_times_ms = (1..=self.count as u64)
                .map(|slot| self.begin_ms + slot * self.width_ms)
                .collect();
            let end_ms = self.end_ms();
            let span_ms = self.span_ms();
            let marks = marks.clone();
            chart::draw(&Plot {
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
                    .map(|operation| u64::from(operation.count));
                Some(sample.per_second(counts.sum()))
            };
            charts.push(draw_chart(
                "chart-machines",
                "Requests by machine",
                Unit::PerSecond,
                lines_by_machine(&slot_samples, names, request_rate),
            ));
        }

        let free_bytes = |sample: &Sample| sample.disk_free.map(|bytes| bytes as f64);
        charts.push(draw_chart(
            "chart-disk",
            "Free disk space",
            Unit::Bytes,
            lines_by_machine(&slot_samples, names, free_bytes),
        ));
        charts
    }

    /// Returns the samples of all machines that have data for `slot`.
    fn samples_in(
        slot_samples: &BTreeMap<NodeId, SlotSamples>,
        slot: usize,
    ) -> impl Iterator<Item = &Sample> {
        slot_samples
            .values()
            .filter_map(move |machine| machine.get(slot)?.as_ref())
    }

    fn rate_lines(&self, slot_samples: &BTreeMap<NodeId, SlotSamples>) -> Vec<Line> {
        let rate = |index: usize, slot: usize| {
            let rates = Self::samples_in(slot_samples, slot).map(|sample| {
                let operation = sample.operations.get(index);
                sample.per_second(operation.map_or(0, |operation| operation.count.into()))
            });
            rates.reduce(|sum, rate| sum + rate)
        };
        let lines = OPERATION_STYLES
            .iter()
            .enumerate()
            .map(|(index, (name, class))| Line {
                name: (*name).to_owned(),
                class,
                values: (0..self.count).map(|slot| rate(index, slot)).collect(),
            });

        let is_shown = |(index, line): &(usize, Line)| {
            ALWAYS_SHOWN_OPERATIONS.contains(index)
                || line.values.iter().flatten().any(|rate| *rate > 0.0)
        };
        lines
            .enumerate()
            .filter(is_shown)
            .map(|(_, line)| line)
            .collect()
    }

    fn latency_lines(&self, slot_samples: &BTreeMap<NodeId, SlotSamples>) -> Vec<Line> {
        let lines: [(&str, &str, usize, PercentileOf); 4] = [
            ("Reads, median", "c1 thin", 0, |sample| sample.p50_us),
            ("Reads, 99th percentile", "c1", 0, |sample| sample.p99_us),
            ("Writes, median", "c2 thin", 1, |sample| sample.p50_us),
            ("Writes, 99th percentile", "c2", 1, |sample| sample.p99_us),
        ];

        let latency_in_slot = |operation_index: usize, percentile_of: PercentileOf, slot: usize| {
            let samples = Self::samples_in(slot_samples, slot)
                .filter_map(|sample| sample.operations.get(operation_index).copied());
            samples
                .reduce(|sum, sample| sum.merged_with(&sample))
                .and_then(|merged| percentile_of(&merged))
                .map(f64::from)
        };

        let line =
            |(name, class, operation_index, percentile_of): (&str, &'static str, usize, _)| Line {
                name: name.to_owned(),
                class,
                values: (0..self.count)
                    .map(|slot| latency_in_slot(operation_index, percentile_of, slot))
                    .collect(),
            };
        lines.into_iter().map(line).collect()
    }
}

/// Returns a marker on the time axis for each change in `activity`.
pub fn event_markers(activity: &Activity) -> Vec<EventMark> {
    activity
        .chart_marks
        .iter()
        .map(|change| EventMark {
            at_ms: change.at_ms,
            text: change.text.clone(),
        })
        .collect()
}

/// Draws the charts of one machine's last 15 minutes.
pub async fn charts_of_machine(node: &Node, machine: NodeId) -> Charts {
    let recent = node.activities.recent(Range::FifteenMinutes).await;
    let machines = recent
        .machines
        .get(&machine)
        .map(|machine_activity| (machine, machine_activity.clone()))
        .into_iter()
        .collect();
    let activity = Activity {
        machines,
        chart_marks: recent.chart_marks.clone(),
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

/// Builds one line for each of the first [`MACHINES_MAX`] machines.
fn lines_by_machine(
    slot_samples: &BTreeMap<NodeId, SlotSamples>,
    names: &MachineNames,
    value_of: impl Fn(&Sample) -> Option<f64>,
) -> Vec<Line> {
    let lines = slot_samples
        .iter()
        .take(MACHINES_MAX)
        .map(|(node, slots)| Line {
            name: names.get(node).cloned().unwrap_or_else(|| node.to_string()),
            class: show::colour(node.0),
            values: slots
                .iter()
                .map(|slot| slot.as_ref().and_then(&value_of))
                .collect(),
        });
    lines.collect()
}

/// Returns the duration of one slot. It equals the sampling interval, unless the range would then
/// have too many slots for a screen.
fn slot_width_ms(range: Range) -> u64 {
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

    fn machine(offset_ms: u64, count: u32) -> MachineActivity {
        let operation = OperationSample {
            count,
            failed_count: 0,
            p50_us: Some(count),
            p99_us: Some(count * 10),
        };
        let sample = |index: u64| Sample {
            at_ms: 1_000_000 + index * 5_000 + offset_ms,
            mono_ms: index * 5_000,
            span_ms: 5_000,
            operations: [operation; 6],
            journal_records: 0,
            journal_syncs: 0,
            disk_free: Some(u64::from(count) << 30),
        };
        MachineActivity {
            samples: (0..24).filter(|index| *index != 7).map(sample).collect(),
            last_minute: None,
        }
    }

    #[test]
    fn samples_with_skewed_times_add_up_to_a_steady_rate() {
        let machines = [(NodeId(1), machine(0, 10)), (NodeId(2), machine(2_600, 30))].into();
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
        // The machines serve 10 and 30 requests in five seconds, which is 8 per second.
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
