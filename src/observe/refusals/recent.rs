//! Counts the refused requests of the last minute, by cause. A single bad request raises no alarm.
//! An alarm needs either a large share of refused requests or a high rate of refused access tokens.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};

use super::Refusal;

/// Refusals are counted over a sliding window of this length, divided into steps of [`STEP_MS`].
const WINDOW_MS: u64 = 60_000;
const STEP_MS: u64 = 5_000;
/// Refusals must occur in at least this many steps to raise an alarm. A shorter burst, such as
/// after the loss of a machine, needs no action by an operator.
const STEPS_WITH_REFUSALS_MIN: usize = 3;
/// An alarm ends after this long without a refusal. Devices retry within seconds, so a lasting
/// problem would cause another refusal within this time.
const CLEAR_AFTER_MS: u64 = 15_000;
/// The minimum number of refused requests in the window for an alarm. One device that retries every
/// few seconds causes this many.
const REFUSED_REQUESTS_MIN: u64 = 20;
/// An alarm about tokens needs at least this many token refusals in the window. Four broken devices
/// that retry every second cause only 240, so they raise no alarm.
const REFUSED_TOKENS_MIN: u64 = 300;
/// The share of refused requests that raises an alarm if the cluster is at fault.
const CLUSTER_FAULT_PERCENT: u64 = 5;
/// The share of refused requests that raises an alarm if the clients are at fault. It is higher
/// than [`CLUSTER_FAULT_PERCENT`], because some programs routinely request missing keys.
const CLIENT_FAULT_PERCENT: u64 = 50;
/// The maximum number of distinct pairs of cause and error code in one step. Token refusals do not
/// count towards this limit.
const CODES_MAX: usize = 8;
/// The maximum number of client addresses per code and step. This keeps the window's memory use
/// below 400 KiB.
const ADDRESSES_MAX: usize = 64;

/// What has caused a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalCause {
    /// The request was valid, but the cluster could not serve it.
    Cluster,
    /// The request was invalid for a reason other than its token.
    Client,
    MissingToken,
    /// The token is unknown, removed or expired.
    UnknownToken,
    /// The token is valid, but does not permit the request.
    ForbiddenToken,
}

impl RefusalCause {
    fn is_about_token(self) -> bool {
        !matches!(self, Self::Cluster | Self::Client)
    }
}

/// Statistics on the refusals that have the same cause and error code.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RefusalStats {
    pub count: u64,
    /// The latest message. It may quote the request, so it must not be shown unchecked.
    pub last_message: String,
    /// The bucket name from the request that received `last_message`. It has not been validated.
    pub bucket: Option<String>,
    /// The counts by client address. Their sum is below `count` if there were too many addresses to
    /// track.
    pub count_by_address: BTreeMap<IpAddr, u64>,
}

impl RefusalStats {
    fn merge(&mut self, later_stats: &Self) {
        self.count += later_stats.count;
        self.last_message.clone_from(&later_stats.last_message);
        self.bucket.clone_from(&later_stats.bucket);
        for (address, count) in &later_stats.count_by_address {
            *self.count_by_address.entry(*address).or_default() += count;
        }
    }

    /// The most frequent address, with a lower bound on its count.
    pub fn top_address(&self) -> Option<(IpAddr, u64)> {
        let (address, count) = self
            .count_by_address
            .iter()
            .max_by_key(|(_, count)| **count)?;
        Some((*address, *count))
    }
}

type StatsByCauseAndCode = BTreeMap<(RefusalCause, &'static str), RefusalStats>;

/// Refused requests that justify an alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedShare {
    /// All requests in the window, including refused connections.
    pub request_count: u64,
    /// The number of refusals with this `cause`.
    pub refused_count: u64,
    pub cause: RefusalCause,
    /// The most frequent error code. `code_stats` holds the statistics for this code.
    pub code: &'static str,
    pub code_stats: RefusalStats,
}

/// Token refusals (a missing, unknown or insufficient token) that are frequent enough for an alarm.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RefusedTokens {
    pub count_by_cause: BTreeMap<RefusalCause, u64>,
    pub total_stats: RefusalStats,
}

/// A sliding window over the refusals of the last minute.
#[derive(Debug, Clone, Default)]
pub struct RecentRefusals {
    steps: VecDeque<WindowStep>,
}

#[derive(Debug, Clone, Default)]
struct WindowStep {
    began_ms: u64,
    /// The total number of requests since the node started, at the beginning of this step.
    requests_at_start: u64,
    /// Refused connections, which never became requests.
    refused_connection_count: u64,
    stats_by_key: StatsByCauseAndCode,
}

impl RecentRefusals {
    /// Counts a refusal, unless its `cause` is `None`. `total_requests` is the number of all
    /// requests since the node started.
    pub(super) fn record_refusal(
        &mut self,
        refusal: &Refusal<'_>,
        total_requests: u64,
        now_ms: u64,
    ) {
        self.advance(total_requests, now_ms);
        let (Some(cause), Some(step)) = (refusal.cause, self.steps.back_mut()) else {
            return;
        };
        step.refused_connection_count += u64::from(refusal.details.route.is_none());

        let key = (cause, refusal.code);
        let non_token_keys = step
            .stats_by_key
            .keys()
            .filter(|key| !key.0.is_about_token());
        if !cause.is_about_token()
            && !step.stats_by_key.contains_key(&key)
            && non_token_keys.count() >= CODES_MAX
        {
            return;
        }

        let stats = step.stats_by_key.entry(key).or_default();
        stats.count += 1;
        if stats.last_message != refusal.message {
            refusal.message.clone_into(&mut stats.last_message);
            stats.bucket = refusal.bucket.map(str::to_owned);
        }
        if let Some(address) = refusal
            .details
            .client_address
            .map(|address| address.to_canonical())
            && (stats.count_by_address.len() < ADDRESSES_MAX
                || stats.count_by_address.contains_key(&address))
        {
            *stats.count_by_address.entry(address).or_default() += 1;
        }
    }

    fn advance(&mut self, total_requests: u64, now_ms: u64) {
        let age_ms = |step: &WindowStep| now_ms.saturating_sub(step.began_ms);
        if self
            .steps
            .back()
            .is_none_or(|last_step| age_ms(last_step) >= STEP_MS)
        {
            self.steps.push_back(WindowStep {
                began_ms: now_ms,
                requests_at_start: total_requests,
                ..WindowStep::default()
            });
        }
        self.steps.retain(|step| age_ms(step) < WINDOW_MS);
    }

    /// Sums the refusals whose cause satisfies `is_wanted`. Returns `None` if those refusals occur
    /// in too few steps, or have stopped.
    fn sustained_refusals(
        &self,
        is_wanted: impl Fn(RefusalCause) -> bool,
        now_ms: u64,
    ) -> Option<StatsByCauseAndCode> {
        let mut sums = StatsByCauseAndCode::new();
        let mut step_starts_ms = Vec::new();
        for step in &self.steps {
            for (key, stats) in step.stats_by_key.iter().filter(|(key, _)| is_wanted(key.0)) {
                sums.entry(*key).or_default().merge(stats);
                step_starts_ms.push(step.began_ms);
            }
        }
        step_starts_ms.dedup();

        let has_stopped = now_ms.saturating_sub(*step_starts_ms.last()?) >= CLEAR_AFTER_MS;
        (step_starts_ms.len() >= STEPS_WITH_REFUSALS_MIN && !has_stopped).then_some(sums)
    }

    /// Returns the refused requests if their share justifies an alarm. `total_requests` is the
    /// number of all requests since the node started.
    pub fn alarming_share(&mut self, total_requests: u64, now_ms: u64) -> Option<RefusedShare> {
        self.advance(total_requests, now_ms);
        let refused_connection_total: u64 = self
            .steps
            .iter()
            .map(|step| step.refused_connection_count)
            .sum();
        let request_count = total_requests.saturating_sub(self.steps.front()?.requests_at_start)
            + refused_connection_total;

        let share_above = |cause, percent: u64| {
            let sums = self.sustained_refusals(|other_cause| other_cause == cause, now_ms)?;
            let refused_count: u64 = sums.values().map(|stats| stats.count).sum();
            if refused_count < REFUSED_REQUESTS_MIN || refused_count * 100 < request_count * percent
            {
                return None;
            }

            let ((_, code), stats) = sums.into_iter().max_by_key(|(_, stats)| stats.count)?;
            Some(RefusedShare {
                request_count,
                refused_count,
                cause,
                code,
                code_stats: stats,
            })
        };
        share_above(RefusalCause::Cluster, CLUSTER_FAULT_PERCENT)
            .or_else(|| share_above(RefusalCause::Client, CLIENT_FAULT_PERCENT))
    }

    /// Returns the refused tokens if their number justifies an alarm.
    pub fn alarming_token_refusals(
        &mut self,
        total_requests: u64,
        now_ms: u64,
    ) -> Option<RefusedTokens> {
        self.advance(total_requests, now_ms);
        let mut refused_tokens = RefusedTokens::default();
        for ((cause, _), stats) in self.sustained_refusals(RefusalCause::is_about_token, now_ms)? {
            *refused_tokens.count_by_cause.entry(cause).or_default() += stats.count;
            refused_tokens.total_stats.merge(&stats);
        }
        (refused_tokens.total_stats.count >= REFUSED_TOKENS_MIN).then_some(refused_tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::{ADDRESSES_MAX, CODES_MAX, RecentRefusals, Refusal, RefusalCause};

    fn refusal(code: &'static str, cause: RefusalCause, host: u8) -> Refusal<'static> {
        let address = Some([10, 0, 0, host].into());
        let mut refusal = Refusal::of_connection(code, "two of three owners", address);
        refusal.cause = Some(cause);
        refusal.details.route = Some(("GET", "/"));
        refusal
    }

    /// Simulates `duration_s` seconds of traffic. Each second has `requests_per_s` requests,
    /// including those in `refusals`.
    fn simulate(duration_s: u64, requests_per_s: u64, refusals: &[Refusal<'_>]) -> RecentRefusals {
        let mut recent = RecentRefusals::default();
        for second in 0..duration_s {
            for refusal in refusals {
                recent.record_refusal(refusal, (second + 1) * requests_per_s, second * 1000);
            }
        }
        recent
    }

    #[test]
    fn a_large_share_is_reported_with_its_most_frequent_code() {
        let no_quorum = refusal("no_quorum", RefusalCause::Cluster, 2);
        let busy = refusal("busy", RefusalCause::Cluster, 1);
        let mut recent = simulate(30, 20, &[busy, no_quorum.clone(), no_quorum]);

        let share = recent.alarming_share(600, 29_000).unwrap();
        assert_eq!(
            (share.cause, share.code),
            (RefusalCause::Cluster, "no_quorum")
        );
        assert_eq!((share.refused_count, share.request_count), (90, 580));
        assert_eq!(
            share.code_stats.top_address(),
            Some(([10, 0, 0, 2].into(), 60))
        );
        assert_eq!(share.code_stats.last_message, "two of three owners");
        assert_eq!(recent.alarming_share(600, 89_000), None, "it is over");
    }

    #[test]
    fn a_burst_a_small_share_and_a_few_client_faults_are_not_reported() {
        let reported_cause = |duration_s, requests_per_s, cause| {
            let mut recent = simulate(
                duration_s,
                requests_per_s,
                &vec![refusal("code", cause, 1); 3],
            );
            let share = recent.alarming_share(duration_s * requests_per_s, (duration_s - 1) * 1000);
            share.map(|share| share.cause)
        };
        assert_eq!(reported_cause(5, 20, RefusalCause::Cluster), None);
        assert_eq!(reported_cause(30, 1000, RefusalCause::Cluster), None);
        assert_eq!(reported_cause(30, 20, RefusalCause::Client), None);
        assert_eq!(
            reported_cause(30, 5, RefusalCause::Client),
            Some(RefusalCause::Client)
        );
        assert_eq!(reported_cause(30, 3, RefusalCause::UnknownToken), None);
    }

    #[test]
    fn refused_connections_count_as_requests() {
        let failed_handshakes = vec![Refusal::of_connection("tls_handshake", "", None); 3];
        let share = simulate(30, 0, &failed_handshakes)
            .alarming_share(0, 29_000)
            .unwrap();
        assert_eq!((share.request_count, share.refused_count), (90, 90));
    }

    /// Simulates `host_count` addresses that each send ten requests per second with a refused
    /// token.
    fn refused_tokens(duration_s: u64, host_count: u8) -> RecentRefusals {
        let refusals_of_host = |host| {
            let mut refusals = vec![refusal("unauthorized", RefusalCause::UnknownToken, host); 9];
            refusals.push(refusal("forbidden", RefusalCause::ForbiddenToken, host));
            refusals
        };
        simulate(
            duration_s,
            0,
            &Vec::from_iter((1..=host_count).flat_map(refusals_of_host)),
        )
    }

    #[test]
    fn many_refused_tokens_are_reported_while_the_refusals_last() {
        let few_refusals = vec![refusal("unauthorized", RefusalCause::MissingToken, 1); 4];
        assert_eq!(
            simulate(600, 0, &few_refusals).alarming_token_refusals(0, 600_000),
            None
        );
        assert_eq!(
            refused_tokens(9, 100).alarming_token_refusals(0, 9_000),
            None,
            "burst"
        );

        let mut recent = refused_tokens(20, 5);
        let tokens = recent.alarming_token_refusals(0, 29_000).unwrap();
        let expected = [
            (RefusalCause::UnknownToken, 900),
            (RefusalCause::ForbiddenToken, 100),
        ];
        assert_eq!(tokens.count_by_cause, expected.into());
        assert_eq!(tokens.total_stats.count_by_address.len(), 5);
        assert_eq!(recent.alarming_token_refusals(0, 35_000), None);

        let last_minute = refused_tokens(600, 5)
            .alarming_token_refusals(0, 599_000)
            .unwrap();
        assert_eq!(last_minute.total_stats.count, 3_000);
    }

    #[test]
    fn codes_and_addresses_are_limited_but_refused_tokens_are_still_counted() {
        let codes = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
        let refusals_with_code =
            |code| (0..200).map(move |host| refusal(code, RefusalCause::Cluster, host));
        let mut refusals = Vec::from_iter(codes.into_iter().flat_map(refusals_with_code));
        refusals.push(refusal("forbidden", RefusalCause::ForbiddenToken, 1));

        let recent = simulate(100, 0, &refusals);
        assert_eq!(recent.steps.len(), 12);
        for step in &recent.steps {
            assert_eq!(step.stats_by_key.len(), CODES_MAX + 1);
            let address_counts = step
                .stats_by_key
                .values()
                .map(|stats| stats.count_by_address.len());
            assert_eq!(address_counts.max(), Some(ADDRESSES_MAX));
        }
    }
}
