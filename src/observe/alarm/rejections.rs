//! Counts recently rejected requests by cause. A single bad request raises no alarm, but a large
//! share of them does.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringfort_base::time::millis;

/// Rejections are counted over this window, in steps of [`REJECTED_STEP`].
const REJECTED_WINDOW: Duration = Duration::from_secs(60);
const REJECTED_STEP: Duration = Duration::from_secs(5);
/// Fewer rejections in the window raise no alarm. One device that retries every few seconds causes
/// this many.
const REJECTED_MIN: u64 = 20;
/// The rejections must span this many steps, because the loss of a machine fails some requests
/// briefly.
const REJECTED_STEPS_MIN: usize = 3;
/// The share of rejected requests that raises an alarm if the cluster is at fault.
const REJECTED_CLUSTER_FAULT_PERCENT: u64 = 5;
/// The share that raises an alarm if the clients are at fault. It is higher, because some programs
/// routinely request missing keys.
const REJECTED_CLIENT_FAULT_PERCENT: u64 = 50;
/// The alarm ends after this long without a rejection. Devices retry within seconds.
const REJECTED_CLEAR_AFTER: Duration = Duration::from_secs(15);
/// Codes that are counted separately in each step.
const REJECTED_CODES: usize = 8;
/// Addresses that are counted separately for each code and step. This keeps the total below 300
/// KiB.
const REJECTED_ADDRESSES: usize = 64;

/// The side that has caused a rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The cluster is at fault: the request was valid.
    Cluster,
    /// The client is at fault.
    Client,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejection<'t> {
    /// The problem code, or the code of a failure before any request.
    pub code: &'static str,
    pub fault: Fault,
    pub text: &'t str,
    /// The bucket name from the request, not validated.
    pub bucket: Option<&'t str>,
    pub from: Option<IpAddr>,
    /// Whether the node's request counter includes this rejection. It does not include rejected
    /// connections.
    pub counted: bool,
}

/// The rejections within `REJECTED_WINDOW`.
#[derive(Debug, Clone, Default)]
pub struct Rejections {
    steps: VecDeque<WindowStep>,
}

#[derive(Debug, Clone, Default)]
struct WindowStep {
    began_ms: u64,
    /// The total of requests when the step began.
    requests: u64,
    by_code: BTreeMap<&'static str, CodeCount>,
    /// Rejected connections, which never became requests.
    uncounted: u64,
}

#[derive(Debug, Clone)]
struct CodeCount {
    times: u64,
    fault: Fault,
    last_message: String,
    bucket: Option<String>,
    /// Rejections by client address. Addresses beyond [`REJECTED_ADDRESSES`] count only in `times`.
    from: BTreeMap<IpAddr, u64>,
}

/// A summary of rejections that justify an alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManyRejected {
    /// All requests in the window, including rejected connections.
    pub requests: u64,
    /// The number of rejections with this `fault`.
    pub refused: u64,
    pub fault: Fault,
    /// The most frequent code. `times` is its count.
    pub code: &'static str,
    pub times: u64,
    /// The latest message with that code. It may quote the request, so it must not be shown
    /// unchecked.
    pub last_message: String,
    /// The bucket name from the request with that message, not validated.
    pub bucket: Option<String>,
    /// The address that got that code most often, with a lower bound on its count.
    pub top_address: Option<(IpAddr, u64)>,
}

impl Rejections {
    pub fn record(&mut self, rejection: Rejection<'_>, requests: u64, now_ms: u64) {
        self.advance(requests, now_ms);
        let Some(step) = self.steps.back_mut() else {
            return;
        };

        step.uncounted += u64::from(!rejection.counted);
        if step.by_code.len() >= REJECTED_CODES && !step.by_code.contains_key(rejection.code) {
            return;
        }

        let new = CodeCount {
            times: 0,
            fault: rejection.fault,
            last_message: String::new(),
            bucket: None,
            from: BTreeMap::new(),
        };
        let count = step.by_code.entry(rejection.code).or_insert(new);
        count.times += 1;
        if count.last_message != rejection.text {
            rejection.text.clone_into(&mut count.last_message);
            count.bucket = rejection.bucket.map(str::to_owned);
        }

        if let Some(from) = rejection.from.map(|from| from.to_canonical())
            && (count.from.len() < REJECTED_ADDRESSES || count.from.contains_key(&from))
        {
            *count.from.entry(from).or_default() += 1;
        }
    }

    /// Advances the window. `requests` is the total of requests since the start.
    pub fn advance(&mut self, requests: u64, now_ms: u64) {
        let is_new =
            |last: &WindowStep| now_ms.saturating_sub(last.began_ms) >= millis(REJECTED_STEP);
        if self.steps.back().is_none_or(is_new) {
            self.steps.push_back(WindowStep {
                began_ms: now_ms,
                requests,
                ..WindowStep::default()
            });
        }

        let is_old =
            |step: &WindowStep| now_ms.saturating_sub(step.began_ms) >= millis(REJECTED_WINDOW);
        while self.steps.len() > 1 && self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }

    /// Returns a summary if the rejections justify an alarm: they are a large share of all
    /// requests, span several steps and have not stopped.
    #[must_use]
    pub fn summary(&mut self, requests: u64, now_ms: u64) -> Option<ManyRejected> {
        self.advance(requests, now_ms);
        let requests = requests.saturating_sub(self.steps.front()?.requests)
            + self.steps.iter().map(|step| step.uncounted).sum::<u64>();

        let summary_for = |fault, percent| self.summarize(fault, percent, requests, now_ms);
        summary_for(Fault::Cluster, REJECTED_CLUSTER_FAULT_PERCENT)
            .or_else(|| summary_for(Fault::Client, REJECTED_CLIENT_FAULT_PERCENT))
    }

    fn summarize(
        &self,
        fault: Fault,
        percent: u64,
        requests: u64,
        now_ms: u64,
    ) -> Option<ManyRejected> {
        let counts = |step: &'_ WindowStep| -> Vec<(&'static str, CodeCount)> {
            let matching = step
                .by_code
                .iter()
                .filter(|(_, count)| count.fault == fault);
            matching
                .map(|(code, count)| (*code, count.clone()))
                .collect()
        };
        let affected_steps: Vec<(u64, Vec<_>)> = self
            .steps
            .iter()
            .map(|step| (step.began_ms, counts(step)))
            .filter(|(_, counts)| !counts.is_empty())
            .collect();
        let last_ms = affected_steps.last()?.0;

        let mut totals: BTreeMap<&'static str, CodeCount> = BTreeMap::new();
        for (code, count) in affected_steps.iter().flat_map(|(_, counts)| counts) {
            totals
                .entry(*code)
                .and_modify(|sum| sum.add(count))
                .or_insert_with(|| count.clone());
        }

        let refused: u64 = totals.values().map(|count| count.times).sum();
        let is_over = now_ms.saturating_sub(last_ms) >= millis(REJECTED_CLEAR_AFTER);
        if is_over
            || affected_steps.len() < REJECTED_STEPS_MIN
            || refused < REJECTED_MIN
            || refused.saturating_mul(100) < requests.saturating_mul(percent)
        {
            return None;
        }

        let (code, most_frequent) = totals.into_iter().max_by_key(|(_, count)| count.times)?;
        Some(ManyRejected {
            requests,
            refused,
            fault,
            code,
            times: most_frequent.times,
            last_message: most_frequent.last_message,
            bucket: most_frequent.bucket,
            top_address: most_frequent
                .from
                .into_iter()
                .max_by_key(|(_, count)| *count),
        })
    }
}

impl CodeCount {
    fn add(&mut self, later: &Self) {
        self.times += later.times;
        self.last_message.clone_from(&later.last_message);
        self.bucket.clone_from(&later.bucket);
        for (from, times) in &later.from {
            *self.from.entry(*from).or_default() += times;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Fault, REJECTED_CODES, Rejection, Rejections};

    fn rejection(code: &'static str, fault: Fault, last: u8) -> Rejection<'static> {
        Rejection {
            code,
            fault,
            text: "two of three owners",
            bucket: None,
            from: Some([10, 0, 0, last].into()),
            counted: true,
        }
    }

    /// Simulates `requests` requests in each second, including the `refused` ones.
    fn after(seconds: u64, requests: u64, refused: &[Rejection<'_>]) -> (Rejections, u64) {
        let mut rejections = Rejections::default();
        let mut all = 0;
        for second in 0..seconds {
            all += requests;
            rejections.advance(all, second * 1000);
            refused
                .iter()
                .for_each(|rejection| rejections.record(*rejection, all, second * 1000));
        }
        (rejections, all)
    }

    #[test]
    fn a_large_share_of_rejections_is_reported_with_its_most_frequent_code() {
        let refused = [
            rejection("busy", Fault::Cluster, 1),
            rejection("no_quorum", Fault::Cluster, 2),
            rejection("no_quorum", Fault::Cluster, 2),
        ];
        let (mut rejections, all) = after(30, 20, &refused);
        let summary = rejections.summary(all, 29_000).unwrap();
        assert_eq!(
            (summary.code, summary.times, summary.refused),
            ("no_quorum", 60, 90)
        );
        assert_eq!(
            (summary.fault, summary.top_address),
            (Fault::Cluster, Some(([10, 0, 0, 2].into(), 60)))
        );
        assert_eq!(summary.last_message, "two of three owners");
        assert!(
            (560..=600).contains(&summary.requests),
            "{}",
            summary.requests
        );
        assert!(
            rejections.summary(all, 29_000 + 60_000).is_none(),
            "it is over"
        );
    }

    #[test]
    fn a_burst_a_small_share_and_a_few_client_faults_are_not_reported() {
        let cluster_faults = [rejection("busy", Fault::Cluster, 1); 3];
        let (mut burst, all) = after(5, 20, &cluster_faults);
        assert!(burst.summary(all, 4_000).is_none());
        let (mut few, all) = after(30, 1000, &cluster_faults);
        assert!(few.summary(all, 29_000).is_none());
        let client_faults = [rejection("no_such_bucket", Fault::Client, 1); 3];
        let (mut wrong, all) = after(30, 20, &client_faults);
        assert!(wrong.summary(all, 29_000).is_none());
        let (mut most, all) = after(30, 5, &client_faults);
        assert_eq!(most.summary(all, 29_000).unwrap().fault, Fault::Client);
    }

    #[test]
    fn rejected_connections_count_as_requests() {
        let closed = [Rejection {
            counted: false,
            ..rejection("tls_handshake", Fault::Client, 1)
        }; 3];
        let (mut rejections, all) = after(30, 0, &closed);
        let summary = rejections.summary(all, 29_000).unwrap();
        assert_eq!((summary.requests, summary.refused), (90, 90));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut rejections = Rejections::default();
        for n in 0..100_000_u32 {
            let code: &'static str =
                ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"][n as usize % 10];
            let [_, a, b, c] = n.to_be_bytes();
            rejections.record(
                Rejection {
                    from: Some([10, a, b, c].into()),
                    ..rejection(code, Fault::Cluster, 0)
                },
                0,
                u64::from(n),
            );
        }
        assert!(rejections.steps.len() <= 13, "{}", rejections.steps.len());
        for step in &rejections.steps {
            assert!(step.by_code.len() <= REJECTED_CODES);
            assert!(step.by_code.values().all(|count| count.from.len() <= 64));
        }
    }
}
