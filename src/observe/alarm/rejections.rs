//! Counts recently rejected requests by cause. A single bad request raises no alarm, but a large share of them does.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringfort_base::time::millis;

/// Rejections are counted over this window, in steps of the next constant.
const REJECTED_WINDOW: Duration = Duration::from_secs(60);
const REJECTED_STEP: Duration = Duration::from_secs(5);
/// Fewer rejections in the window raise no alarm. One device that retries every few seconds causes this many.
const REJECTED_MIN: u64 = 20;
/// The rejections must span this many steps, because the loss of a machine fails some requests briefly.
const REJECTED_STEPS_MIN: usize = 3;
/// The minimum share of requests if the cluster is at fault.
const REJECTED_PERCENT: u64 = 5;
/// The minimum share if the clients are at fault. Some programs routinely ask for missing keys.
const REJECTED_THEIRS_PERCENT: u64 = 50;
/// The alarm ends after this long without a rejection. Devices retry within seconds.
const REJECTED_OVER: Duration = Duration::from_secs(15);
/// Codes that are counted separately in each step.
const REJECTED_CODES: usize = 8;
/// Addresses that are counted separately for each code and step. This keeps the total below 300 KiB.
const REJECTED_ADDRESSES: usize = 64;

/// Who is at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The request was valid.
    Ours,
    Theirs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejection<'t> {
    /// The problem code, or the code of a failure before any request.
    pub code: &'static str,
    pub fault: Fault,
    pub text: &'t str,
    /// The bucket that the request names, unchecked.
    pub bucket: Option<&'t str>,
    pub from: Option<IpAddr>,
    /// Whether the total of requests includes it.
    pub counted: bool,
}

/// The rejections within [`REJECTED_WINDOW`].
#[derive(Debug, Clone, Default)]
pub struct Rejections {
    steps: VecDeque<Step>,
}

#[derive(Debug, Clone, Default)]
struct Step {
    began_ms: u64,
    /// The total of requests when the step began.
    asked: u64,
    by_code: BTreeMap<&'static str, Count>,
    /// Rejected connections, which never became requests.
    uncounted: u64,
}

#[derive(Debug, Clone)]
struct Count {
    times: u64,
    fault: Fault,
    last: String,
    bucket: Option<String>,
    /// Addresses beyond the limit count only in `times`.
    from: BTreeMap<IpAddr, u64>,
}

/// A summary of rejections that justify an alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManyRejected {
    pub asked: u64,
    /// Rejections with this `fault`.
    pub refused: u64,
    pub fault: Fault,
    /// The most frequent code. `times` is its count.
    pub code: &'static str,
    pub times: u64,
    /// Its latest message. It may quote the request, so it must not be shown unchecked.
    pub last: String,
    /// The bucket of that latest request, unchecked.
    pub bucket: Option<String>,
    /// Its most frequent address, with a lower bound on the count.
    pub most: Option<(IpAddr, u64)>,
}

impl Rejections {
    pub fn note(&mut self, rejection: Rejection<'_>, asked: u64, now_ms: u64) {
        self.look(asked, now_ms);
        let Some(step) = self.steps.back_mut() else { return };
        step.uncounted += u64::from(!rejection.counted);
        if step.by_code.len() >= REJECTED_CODES && !step.by_code.contains_key(rejection.code) {
            return;
        }
        let new = Count { times: 0, fault: rejection.fault, last: String::new(), bucket: None, from: BTreeMap::new() };
        let count = step.by_code.entry(rejection.code).or_insert(new);
        count.times += 1;
        if count.last != rejection.text {
            rejection.text.clone_into(&mut count.last);
            count.bucket = rejection.bucket.map(str::to_owned);
        }
        if let Some(from) = rejection.from.map(|from| from.to_canonical())
            && (count.from.len() < REJECTED_ADDRESSES || count.from.contains_key(&from))
        {
            *count.from.entry(from).or_default() += 1;
        }
    }

    /// Advances the window. `asked` is the total of requests since the start.
    pub fn look(&mut self, asked: u64, now_ms: u64) {
        let is_new = |last: &Step| now_ms.saturating_sub(last.began_ms) >= millis(REJECTED_STEP);
        if self.steps.back().is_none_or(is_new) {
            self.steps.push_back(Step { began_ms: now_ms, asked, ..Step::default() });
        }
        let is_old = |step: &Step| now_ms.saturating_sub(step.began_ms) >= millis(REJECTED_WINDOW);
        while self.steps.len() > 1 && self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }

    /// A summary, if the rejections are a large share, have lasted and still continue.
    #[must_use]
    pub fn many(&mut self, asked: u64, now_ms: u64) -> Option<ManyRejected> {
        self.look(asked, now_ms);
        let asked =
            asked.saturating_sub(self.steps.front()?.asked) + self.steps.iter().map(|s| s.uncounted).sum::<u64>();
        let of = |fault, percent| self.many_of(fault, percent, asked, now_ms);
        of(Fault::Ours, REJECTED_PERCENT).or_else(|| of(Fault::Theirs, REJECTED_THEIRS_PERCENT))
    }

    fn many_of(&self, fault: Fault, percent: u64, asked: u64, now_ms: u64) -> Option<ManyRejected> {
        let counts = |step: &'_ Step| -> Vec<(&'static str, Count)> {
            let of_it = step.by_code.iter().filter(|(_, count)| count.fault == fault);
            of_it.map(|(code, count)| (*code, count.clone())).collect()
        };
        let with: Vec<(u64, Vec<_>)> = self
            .steps
            .iter()
            .map(|step| (step.began_ms, counts(step)))
            .filter(|(_, counts)| !counts.is_empty())
            .collect();
        let last_ms = with.last()?.0;
        let mut all: BTreeMap<&'static str, Count> = BTreeMap::new();
        for (code, count) in with.iter().flat_map(|(_, counts)| counts) {
            all.entry(*code).and_modify(|sum| sum.add(count)).or_insert_with(|| count.clone());
        }
        let refused: u64 = all.values().map(|count| count.times).sum();
        let is_over = now_ms.saturating_sub(last_ms) >= millis(REJECTED_OVER);
        if is_over
            || with.len() < REJECTED_STEPS_MIN
            || refused < REJECTED_MIN
            || refused.saturating_mul(100) < asked.saturating_mul(percent)
        {
            return None;
        }
        let (code, Count { times, last, from, bucket, .. }) = all.into_iter().max_by_key(|(_, count)| count.times)?;
        Some(ManyRejected {
            asked,
            refused,
            fault,
            code,
            times,
            last,
            bucket,
            most: from.into_iter().max_by_key(|(_, count)| *count),
        })
    }
}

impl Count {
    fn add(&mut self, later: &Self) {
        self.times += later.times;
        self.last.clone_from(&later.last);
        self.bucket.clone_from(&later.bucket);
        for (from, times) in &later.from {
            *self.from.entry(*from).or_default() += times;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Fault, REJECTED_CODES, Rejection, Rejections};

    fn no(code: &'static str, fault: Fault, last: u8) -> Rejection<'static> {
        Rejection {
            code,
            fault,
            text: "two of three owners",
            bucket: None,
            from: Some([10, 0, 0, last].into()),
            counted: true,
        }
    }

    /// Simulates `asked` requests in each second, including the `refused` ones.
    fn after(seconds: u64, asked: u64, refused: &[Rejection<'_>]) -> (Rejections, u64) {
        let mut away = Rejections::default();
        let mut all = 0;
        for second in 0..seconds {
            all += asked;
            away.look(all, second * 1000);
            refused.iter().for_each(|no| away.note(*no, all, second * 1000));
        }
        (away, all)
    }

    #[test]
    fn a_good_part_of_what_is_asked_is_told_with_its_commonest_reason() {
        let refused = [no("busy", Fault::Ours, 1), no("no_quorum", Fault::Ours, 2), no("no_quorum", Fault::Ours, 2)];
        let (mut away, all) = after(30, 20, &refused);
        let many = away.many(all, 29_000).unwrap();
        assert_eq!((many.code, many.times, many.refused), ("no_quorum", 60, 90));
        assert_eq!((many.fault, many.most), (Fault::Ours, Some(([10, 0, 0, 2].into(), 60))));
        assert_eq!(many.last, "two of three owners");
        assert!((560..=600).contains(&many.asked), "{}", many.asked);
        assert!(away.many(all, 29_000 + 60_000).is_none(), "it is over");
    }

    #[test]
    fn a_burst_a_small_part_and_what_a_few_ask_wrongly_are_not() {
        let ours = [no("busy", Fault::Ours, 1); 3];
        let (mut burst, all) = after(5, 20, &ours);
        assert!(burst.many(all, 4_000).is_none());
        let (mut few, all) = after(30, 1000, &ours);
        assert!(few.many(all, 29_000).is_none());
        let theirs = [no("no_such_bucket", Fault::Theirs, 1); 3];
        let (mut wrong, all) = after(30, 20, &theirs);
        assert!(wrong.many(all, 29_000).is_none());
        let (mut most, all) = after(30, 5, &theirs);
        assert_eq!(most.many(all, 29_000).unwrap().fault, Fault::Theirs);
    }

    #[test]
    fn connections_that_never_became_requests_count_among_what_was_asked() {
        let shut = [Rejection { counted: false, ..no("tls_handshake", Fault::Theirs, 1) }; 3];
        let (mut away, all) = after(30, 0, &shut);
        let many = away.many(all, 29_000).unwrap();
        assert_eq!((many.asked, many.refused), (90, 90));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut away = Rejections::default();
        for n in 0..100_000_u32 {
            let code: &'static str = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"][n as usize % 10];
            let [_, a, b, c] = n.to_be_bytes();
            away.note(Rejection { from: Some([10, a, b, c].into()), ..no(code, Fault::Ours, 0) }, 0, u64::from(n));
        }
        assert!(away.steps.len() <= 13, "{}", away.steps.len());
        for step in &away.steps {
            assert!(step.by_code.len() <= REJECTED_CODES);
            assert!(step.by_code.values().all(|count| count.from.len() <= 64));
        }
    }
}
