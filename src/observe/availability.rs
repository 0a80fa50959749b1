//! Measures availability: the share of time in which all data could be read and written. Each
//! machine records what it observes. A moment counts as up if any machine observed the cluster as
//! up, because in a network partition the majority serves while the minority sees an outage. A
//! moment that no machine observed counts as down.

use ringfort_base::sort;
use serde::{Deserialize, Serialize};

/// Availability is measured over the last 30 days.
pub const WINDOW_MS: u64 = 30 * 86_400_000;
/// The maximum number of spans in one machine's record. A full record takes about 200 KiB. If the
/// availability changes more often than this in 30 days, the oldest spans are dropped.
const SPANS_MAX: usize = 2000;
/// A machine counts as stopped if its last availability check is older than this. A running machine
/// checks every second.
const CHECK_AGE_MS_MAX: u64 = 2000;
const UNOBSERVED_CAUSE: &str =
    "no machine was running, or none that answers now has a record of this time";

/// A period in which the availability did not change. Times are wall-clock milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub from_ms: u64,
    pub to_ms: u64,
    /// Why some data could not be read or written. `None` if all data was available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// The spans that one machine has observed, in order. The record is stored and sent as JSON, so
/// fields may only be added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityRecord {
    spans: Vec<Span>,
}

/// Whether a machine has been running since its last check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateSinceLastCheck {
    Running,
    Stopped,
}

/// The outages of the cluster between `from_ms` and `to_ms`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub from_ms: u64,
    pub to_ms: u64,
    /// The outages, oldest first. Each has a cause.
    pub outages: Vec<Span>,
}

impl AvailabilityRecord {
    /// Records the result of an availability check. `cause` is why some data was unavailable, or
    /// `None` if all was available. Returns whether the result begins a new span.
    pub fn observe(
        &mut self,
        now_ms: u64,
        state_since_last_check: StateSinceLastCheck,
        cause: Option<String>,
    ) -> bool {
        // Extend the last span if the machine kept running, so that a forward jump of the clock
        // leaves no gap.
        if let Some(last_span) = self.spans.last_mut()
            && state_since_last_check == StateSinceLastCheck::Running
            && last_span.from_ms <= now_ms
        {
            last_span.to_ms = now_ms;
            if last_span.cause == cause {
                return false;
            }
        }

        if self.spans.len() >= SPANS_MAX {
            self.spans.remove(0);
        }
        self.spans.push(Span {
            from_ms: now_ms,
            to_ms: now_ms,
            cause,
        });
        true
    }
}

impl Summary {
    /// Summarizes the last 30 days. Ignores the time before any machine first saw the cluster up.
    pub fn from_records(records: &[AvailabilityRecord], now_ms: u64) -> Self {
        let mut spans: Vec<&Span> = records
            .iter()
            .flat_map(|record| &record.spans)
            .filter(|span| span.from_ms <= now_ms)
            .collect();
        sort::by_key(&mut spans, |span| span.from_ms);
        let up_spans = || spans.iter().filter(|span| span.cause.is_none());

        // End the summary at the last moment that every running machine has checked. A later moment
        // could wrongly count as down, because a machine may still record it as up.
        let latest_ms = spans
            .iter()
            .map(|span| span.to_ms)
            .max()
            .unwrap_or(now_ms)
            .min(now_ms);
        let last_check_times = records
            .iter()
            .filter_map(|record| Some(record.spans.last()?.to_ms));
        let to_ms = last_check_times
            .filter(|checked_at_ms| checked_at_ms + CHECK_AGE_MS_MAX > latest_ms)
            .fold(latest_ms, u64::min);

        let from_ms = up_spans()
            .next()
            .map_or(to_ms, |first_up_span| first_up_span.from_ms.min(to_ms))
            .max(to_ms.saturating_sub(WINDOW_MS));

        // Every gap between the spans in which the cluster was up is an outage.
        let mut outages = Vec::new();
        let mut covered_until_ms = from_ms;
        for (begin_ms, end_ms) in up_spans()
            .map(|span| (span.from_ms.min(to_ms), span.to_ms))
            .chain([(to_ms, to_ms)])
        {
            if begin_ms > covered_until_ms {
                outages.push(Span {
                    from_ms: covered_until_ms,
                    to_ms: begin_ms,
                    cause: Some(outage_cause(&spans, covered_until_ms, begin_ms)),
                });
            }
            covered_until_ms = covered_until_ms.max(end_ms);
        }

        Self {
            from_ms,
            to_ms,
            outages,
        }
    }

    pub fn down_ms(&self) -> u64 {
        self.outages
            .iter()
            .map(|outage| outage.to_ms - outage.from_ms)
            .sum()
    }

    /// The availability in percent. It is rounded down to three decimals, so that even the shortest
    /// outage lowers it below 100.
    pub fn percent(&self) -> f64 {
        let total_ms = self.to_ms.saturating_sub(self.from_ms);
        let thousandths_of_percent = (total_ms.saturating_sub(self.down_ms()) * 100_000)
            .checked_div(total_ms)
            .unwrap_or(100_000);
        thousandths_of_percent as f64 / 1000.0
    }
}

/// The cause of the outage from `from_ms` to `to_ms`, taken from the span with the largest overlap.
/// Returns `UNOBSERVED_CAUSE` if the spans cover less than half of the outage.
fn outage_cause(spans: &[&Span], from_ms: u64, to_ms: u64) -> String {
    let overlap_ms = |span: &Span| {
        span.to_ms
            .min(to_ms)
            .saturating_sub(span.from_ms.max(from_ms))
    };

    let mut covered_until_ms = from_ms;
    let mut unobserved_ms = 0;
    for span in spans.iter().filter(|span| overlap_ms(span) > 0) {
        unobserved_ms += span.from_ms.saturating_sub(covered_until_ms);
        covered_until_ms = covered_until_ms.max(span.to_ms);
    }
    unobserved_ms += to_ms.saturating_sub(covered_until_ms);

    if 2 * unobserved_ms > to_ms - from_ms {
        return UNOBSERVED_CAUSE.to_owned();
    }

    let most_overlapping_span = spans.iter().max_by_key(|span| overlap_ms(span));
    most_overlapping_span
        .and_then(|span| span.cause.clone())
        .unwrap_or_else(|| UNOBSERVED_CAUSE.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{AvailabilityRecord, StateSinceLastCheck, Summary, UNOBSERVED_CAUSE, WINDOW_MS};

    /// Builds a record from one character per second: `u` if the cluster is up, `d` if it is down,
    /// and a space if the machine is off.
    fn record_from_timeline(timeline: &str) -> AvailabilityRecord {
        let mut record = AvailabilityRecord::default();
        let mut state_since_last_check = StateSinceLastCheck::Stopped;
        for (second, letter) in (0..).zip(timeline.chars()) {
            if letter != ' ' {
                record.observe(
                    second * 1000,
                    state_since_last_check,
                    (letter == 'd').then(|| "too few".to_owned()),
                );
            }
            state_since_last_check = if letter == ' ' {
                StateSinceLastCheck::Stopped
            } else {
                StateSinceLastCheck::Running
            };
        }
        record
    }

    fn outages(timelines: &[&str]) -> Vec<(u64, u64, String)> {
        let summary = Summary::from_records(
            &timelines
                .iter()
                .map(|timeline| record_from_timeline(timeline))
                .collect::<Vec<_>>(),
            60_000,
        );
        summary
            .outages
            .into_iter()
            .map(|outage| {
                (
                    outage.from_ms / 1000,
                    outage.to_ms / 1000,
                    outage.cause.unwrap(),
                )
            })
            .collect()
    }

    #[test]
    fn the_cluster_is_up_if_any_machine_observed_it_as_up() {
        assert_eq!(outages(&["uuddddduuu", "uuuuuuuuuu"]), []);
        assert_eq!(outages(&["uuu   uuuu", "uuuuuuu   "]), []);
    }

    #[test]
    fn the_time_after_the_last_check_of_a_running_machine_is_not_an_outage() {
        assert_eq!(outages(&["uuu", "dddd"]), []);
    }

    #[test]
    fn unobserved_time_counts_as_down() {
        assert_eq!(
            outages(&["uuu    duu", "uu     duu"]),
            [(2, 8, UNOBSERVED_CAUSE.to_owned())]
        );
        assert_eq!(
            outages(&["uuudddddd", "uu       "]),
            [(3, 8, "too few".to_owned())]
        );
    }

    #[test]
    fn the_measurement_begins_when_the_cluster_first_serves() {
        let summary = Summary::from_records(&[record_from_timeline("dduuuudduuu")], 10_500);
        assert_eq!(
            (
                summary.from_ms,
                summary.to_ms,
                summary.down_ms(),
                summary.percent()
            ),
            (2000, 10_000, 2000, 75.0)
        );
    }

    #[test]
    fn an_old_outage_leaves_the_window_and_a_clock_jump_is_not_an_outage() {
        let mut record = record_from_timeline("uudduu");
        record.observe(WINDOW_MS + 3000, StateSinceLastCheck::Running, None);
        assert_eq!(
            Summary::from_records(&[record.clone()], WINDOW_MS + 3000).down_ms(),
            1000
        );
        assert!(Summary::from_records(&[record.clone()], WINDOW_MS + 3000).percent() < 100.0);
        record.observe(2 * WINDOW_MS, StateSinceLastCheck::Running, None);
        assert_eq!(Summary::from_records(&[record], 2 * WINDOW_MS).outages, []);
    }

    #[test]
    fn a_record_matches_its_golden_json() {
        let golden = r#"{"spans":[{"from_ms":0,"to_ms":1000},{"from_ms":1000,"to_ms":2000,"cause":"too few"}]}"#;
        assert_eq!(
            serde_json::to_string(&record_from_timeline("udd")).unwrap(),
            golden
        );
        assert_eq!(
            serde_json::from_str::<AvailabilityRecord>(golden).unwrap(),
            record_from_timeline("udd")
        );
    }
}
