//! Charts of all machines together. Their clocks and looks differ by seconds: what they did is put
//! into slots of time.

use std::collections::BTreeMap;

use crate::alarms::Names;
use crate::chart::{Chart, Line, Mark, Plot, SPAN_MS_MIN, Unit};
use crate::curves::Charts;
use crate::{chart, show};
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_diagnostics::activity::{Activity, MachineActivity};
use ringfort_diagnostics::series::{OperationSample, Range, Sample};
use ringfort_node::Node;
use ringfort_runtime::telemetry::OPERATIONS;

/// Names and colours of the operations, in the order of [`OPERATIONS`].
const NAMES: [(&str, &str); OPERATIONS.len()] = [
    ("Reads", "c1"),
    ("Writes", "c2"),
    ("Deletes", "c3"),
    ("Lists", "c4"),
    ("Batches", "c5"),
    ("App and other", "c6"),
];

/// Reads and writes: what devices do, and whose latency people watch.
const WATCHED: [usize; 2] = [0, 1];
/// Machines with a line of their own.
const MACHINES_MAX: usize = 6;

/// Slots of time, from the oldest sample on: the lines of a young cluster are lines.
pub struct Slots {
    begin_ms: u64,
    width_ms: u64,
    count: usize,
}

/// Reads a figure of an operation.
type Figure = fn(&OperationSample) -> Option<u32>;

/// What one machine did in each slot.
type Filled = Vec<Option<Sample>>;

impl Slots {
    pub fn of(activity: &Activity, range: Range, now_ms: u64) -> Self {
        let full_ms = time::millis(range.span());
        let width_ms = width_ms(range);
        let first = activity
            .machines
            .values()
            .filter_map(|machine| machine.samples.first())
            .map(|first| first.at_ms)
            .min();
        let have_ms = first
            .map_or(0, |first| now_ms.saturating_sub(first))
            .clamp(SPAN_MS_MIN.max(width_ms * 2), full_ms);
        let count = usize::try_from(have_ms.div_ceil(width_ms)).unwrap_or(1);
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

    fn fill(&self, machine: &MachineActivity) -> Filled {
        let mut slots: Vec<Vec<&Sample>> = vec![Vec::new(); self.count];
        for sample in machine
            .samples
            .iter()
            .filter(|sample| sample.at_ms > self.begin_ms)
        {
            let at = usize::try_from((sample.at_ms - self.begin_ms) / self.width_ms)
                .unwrap_or(usize::MAX);
            if let Some(slot) = slots.get_mut(at.min(self.count - 1)) {
                slot.push(sample);
            }
        }
        let mut filled: Filled = slots.into_iter().map(Sample::together).collect();
        // A look that came a moment late leaves one slot empty.
        for at in 1..filled.len() {
            if filled.get(at).is_some_and(Option::is_none)
                && (at + 1 == filled.len() || filled.get(at + 1).is_some_and(Option::is_some))
                && let Some(before) = filled.get(at - 1).copied()
                && let Some(slot) = filled.get_mut(at)
            {
                *slot = before;
            }
        }
        filled
    }

    /// Requests, how long they took, and the same by machine with its disk.
    pub fn charts(&self, activity: &Activity, names: &Names) -> Vec<Chart> {
        let filled: BTreeMap<NodeId, Filled> = activity
            .machines
            .iter()
            .map(|(node, machine)| (*node, self.fill(machine)))
            .collect();
        let marks = marks(activity);
        let plot = |id, title, unit, lines| {
            let instants = (1..=self.count as u64)
                .map(|slot| self.begin_ms + slot * self.width_ms)
                .collect();
            let end_ms = self.end_ms();
            let span_ms = self.span_ms();
            let marks = marks.clone();
            chart::draw(&Plot {
                id,
                title,
                unit,
                instants,
                end_ms,
                span_ms,
                lines,
                marks,
            })
        };
        let mut charts = vec![
            plot(
                "chart-rate",
                "Requests per second",
                Unit::PerSecond,
                self.rates(&filled),
            ),
            plot(
                "chart-latency",
                "Latency of reads and writes",
                Unit::Microseconds,
                self.latencies(&filled),
            ),
        ];
        if filled.len() > 1 {
            let requests = |sample: &Sample| {
                Some(sample.per_second(sample.operations.iter().map(|o| u64::from(o.count)).sum()))
            };
            charts.push(plot(
                "chart-machines",
                "Requests by machine",
                Unit::PerSecond,
                by_machine(&filled, names, requests),
            ));
        }
        let free = |sample: &Sample| sample.disk_free.map(|free| free as f64);
        charts.push(plot(
            "chart-disk",
            "Free disk space",
            Unit::Bytes,
            by_machine(&filled, names, free),
        ));
        charts
    }

    /// All machines in one slot; none where nobody told anything of it.
    fn all(filled: &BTreeMap<NodeId, Filled>, slot: usize) -> impl Iterator<Item = &Sample> {
        filled
            .values()
            .filter_map(move |machine| machine.get(slot)?.as_ref())
    }

    fn rates(&self, filled: &BTreeMap<NodeId, Filled>) -> Vec<Line> {
        let rate = |index: usize, slot: usize| {
            let rates = Self::all(filled, slot).map(|sample| {
                sample.per_second(sample.operations.get(index).map_or(0, |o| o.count.into()))
            });
            rates.reduce(|sum, rate| sum + rate)
        };
        let lines = NAMES.iter().enumerate().map(|(index, (name, class))| Line {
            name: (*name).to_owned(),
            class,
            values: (0..self.count).map(|slot| rate(index, slot)).collect(),
        });
        let is_shown = |(index, line): &(usize, Line)| {
            WATCHED.contains(index) || line.values.iter().flatten().any(|rate| *rate > 0.0)
        };
        lines
            .enumerate()
            .filter(is_shown)
            .map(|(_, line)| line)
            .collect()
    }

    fn latencies(&self, filled: &BTreeMap<NodeId, Filled>) -> Vec<Line> {
        let lines: [(&str, &str, usize, Figure); 4] = [
            ("Reads, median", "c1 thin", 0, |o| o.p50_us),
            ("Reads, 99th percentile", "c1", 0, |o| o.p99_us),
            ("Writes, median", "c2 thin", 1, |o| o.p50_us),
            ("Writes, 99th percentile", "c2", 1, |o| o.p99_us),
        ];
        let value = |index: usize, figure: Figure, slot: usize| {
            let of_all =
                Self::all(filled, slot).filter_map(|sample| sample.operations.get(index).copied());
            of_all
                .reduce(|one, other| one.and(&other))
                .and_then(|all| figure(&all))
                .map(f64::from)
        };
        let line = |(name, class, index, figure): (&str, &'static str, usize, _)| Line {
            name: name.to_owned(),
            class,
            values: (0..self.count)
                .map(|slot| value(index, figure, slot))
                .collect(),
        };
        lines.into_iter().map(line).collect()
    }
}

pub fn marks(activity: &Activity) -> Vec<Mark> {
    activity
        .changes
        .iter()
        .map(|change| Mark {
            at_ms: change.at_ms,
            text: change.text.clone(),
        })
        .collect()
}

/// The charts of one machine's last 15 minutes.
pub async fn of_machine(node: &Node, machine: NodeId) -> Charts {
    let all = node.activities.recent(Range::Fine).await;
    let machines = all
        .machines
        .get(&machine)
        .map(|own| (machine, own.clone()))
        .into_iter()
        .collect();
    let activity = Activity {
        machines,
        changes: all.changes.clone(),
        ..Activity::default()
    };

    let slots = Slots::of(&activity, Range::Fine, time::WallTime::now().as_millis());
    Charts {
        charts: slots.charts(&activity, &node.control.node_names()),
        is_missing: false,
    }
}

/// A line for each of the first machines.
fn by_machine(
    filled: &BTreeMap<NodeId, Filled>,
    names: &Names,
    figure: impl Fn(&Sample) -> Option<f64>,
) -> Vec<Line> {
    let lines = filled.iter().take(MACHINES_MAX).map(|(node, slots)| Line {
        name: names.get(node).cloned().unwrap_or_else(|| node.to_string()),
        class: show::colour(node.0),
        values: slots
            .iter()
            .map(|slot| slot.as_ref().and_then(&figure))
            .collect(),
    });
    lines.collect()
}

/// How long a slot is: as long as a sample, or so long that all fit on a screen.
fn width_ms(range: Range) -> u64 {
    match range {
        Range::Fine => 5_000,
        Range::Hour => 60_000,
        Range::Day => 480_000,
        Range::Week => 3_600_000,
        Range::Month => 4 * 3_600_000,
    }
}

#[cfg(test)]
mod tests {
    use super::Slots;
    use ringfort_base::id::NodeId;
    use ringfort_diagnostics::activity::{Activity, MachineActivity};
    use ringfort_diagnostics::series::{OperationSample, Range, Sample};

    fn machine(offset_ms: u64, count: u32) -> MachineActivity {
        let operation = OperationSample {
            count,
            failed: 0,
            p50_us: Some(count),
            p99_us: Some(count * 10),
        };
        let sample = |at: u64| Sample {
            at_ms: 1_000_000 + at * 5_000 + offset_ms,
            mono_ms: at * 5_000,
            span_ms: 5_000,
            operations: [operation; 6],
            records: 0,
            syncs: 0,
            disk_free: Some(u64::from(count) << 30),
        };
        MachineActivity {
            samples: (0..24).filter(|at| *at != 7).map(sample).collect(),
            minute: None,
        }
    }

    #[test]
    fn machines_whose_looks_differ_by_seconds_are_one_steady_line() {
        let machines = [(NodeId(1), machine(0, 10)), (NodeId(2), machine(2_600, 30))].into();
        let activity = Activity {
            machines,
            ..Activity::default()
        };
        let slots = Slots::of(&activity, Range::Fine, 1_118_000);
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
        // 10 and 30 in five seconds.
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
