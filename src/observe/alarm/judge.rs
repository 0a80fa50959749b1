//! Decides from measurements whether a clock is wrong, a disk is slow, a transfer is stuck or many tokens are refused.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringfort_base::id::NodeId;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::millis;

/// How long a refused thread is reported. The existing threads keep running, and work that needs another is rare.
const THREADS_MET_WITHIN: Duration = Duration::from_secs(60);
/// Refused tokens are counted over this window, in steps of the next constant.
const ACCESS_REFUSED_WINDOW: Duration = Duration::from_secs(60);
const ACCESS_REFUSED_STEP: Duration = Duration::from_secs(5);
/// Fewer refusals in the window raise no alarm. Four broken devices that retry each second cause 240, a person who
/// mistypes a few.
const ACCESS_REFUSED_MIN: u64 = 300;
/// The refusals must span this many steps. A program that stops within ten seconds is already fixed.
const ACCESS_REFUSED_STEPS_MIN: usize = 3;
/// The alarm ends after this long without a refusal. Locked-out devices retry within seconds.
const ACCESS_REFUSED_OVER: Duration = Duration::from_secs(15);
/// Addresses that are counted separately in each step. This keeps the total below 40 KiB.
const ACCESS_REFUSED_ADDRESSES: usize = 64;
/// The window over which scheduling delay is measured.
const STARVED_WINDOW: Duration = Duration::from_secs(10);
/// How often the time that a CPU limit throttled this process is sampled.
const HELD_BACK_EVERY: Duration = Duration::from_millis(500);
/// The most that a single delay counts. A process that is stopped for a minute has one delay; a throttled one has many.
const LATE_AT_ONCE: Duration = Duration::from_secs(1);
/// The limit on the 99th percentile of syncs: four times what the worn disk of a small machine takes.
const SLOW_SYNC: Duration = Duration::from_millis(500);
/// Fewer syncs in the window are not judged, because one slow sync among few is no pattern.
const SLOW_SYNCS_MIN: u64 = 20;
/// Samples of the sync histogram in the window: one minute.
const SYNC_WINDOW_LOOKS: usize = 13;
/// The step in which major page faults are counted.
const FAULTS_STEP: Duration = Duration::from_secs(2);
/// The faults must last this many steps in a row.
const FAULTS_STEPS: usize = 4;

/// The nodes whose clocks are wrong, with their offsets from the median. `ahead_ms` holds each node's offset from this
/// node, including 0 for itself. With two nodes either may be wrong, and the other one is named.
#[must_use]
pub fn skewed(ahead_ms: &[(NodeId, i64)], me: NodeId) -> Vec<(NodeId, i64)> {
    let mut sorted: Vec<i64> = ahead_ms.iter().map(|(_, ahead)| *ahead).collect();
    sorted.sort_unstable();
    let middle = match ahead_ms.len() {
        0 => return Vec::new(),
        2 => 0,
        all => sorted.get((all - 1) / 2).copied().unwrap_or(0),
    };
    let max = i64::try_from(millis(CLOCK_SKEW_MAX)).unwrap_or(i64::MAX);
    let off = ahead_ms.iter().map(|(node, ahead)| (*node, ahead.saturating_sub(middle)));
    off.filter(|(node, off)| off.saturating_abs() > max && (ahead_ms.len() != 2 || *node != me)).collect()
}

/// Bucket i of the sync histogram counts durations below 2^i ms that fit no earlier bucket.
pub const SYNC_BUCKETS: usize = 16;

#[must_use]
pub fn sync_bucket(took_ms: u64) -> usize {
    let bits = usize::try_from(u64::BITS - took_ms.leading_zeros()).unwrap_or(SYNC_BUCKETS);
    bits.min(SYNC_BUCKETS - 1)
}

/// The syncs of the last minute.
#[derive(Debug, Clone, Default)]
pub struct Syncs {
    looks: VecDeque<[u64; SYNC_BUCKETS]>,
}

impl Syncs {
    /// Takes the histogram of all syncs since the start.
    pub fn look(&mut self, counts: [u64; SYNC_BUCKETS]) {
        if self.looks.len() >= SYNC_WINDOW_LOOKS {
            self.looks.pop_front();
        }
        self.looks.push_back(counts);
    }

    /// The 99th percentile of the last minute, if it is too slow.
    #[must_use]
    pub fn too_slow_ms(&self) -> Option<u64> {
        let first = self.looks.front()?;
        let last = self.looks.back()?;
        let counts: Vec<u64> = last.iter().zip(first).map(|(now, then)| now.saturating_sub(*then)).collect();
        let all: u64 = counts.iter().sum();
        if all < SLOW_SYNCS_MIN {
            return None;
        }
        sync_p99_ms(&counts).filter(|ms| *ms > millis(SLOW_SYNC))
    }
}

/// The 99th percentile, rounded up to the end of its bucket; `None` without syncs.
#[must_use]
pub fn sync_p99_ms(counts: &[u64]) -> Option<u64> {
    let rank = (counts.iter().sum::<u64>() * 99).div_ceil(100);
    let mut below = 0;
    let fits = |(_, count): &(usize, &u64)| {
        below += **count;
        below >= rank.max(1)
    };
    counts.iter().enumerate().find(fits).map(|(bucket, _)| 1_u64 << bucket)
}

/// How late a periodic check ran recently.
#[derive(Debug, Clone, Default)]
pub struct Lateness {
    looks: VecDeque<Look>,
}

#[derive(Debug, Clone, Copy)]
struct Look {
    /// The time since the previous check, with the delay capped; then the capped and the full delay.
    took_ms: u64,
    counts_ms: u64,
    late_ms: u64,
}

impl Lateness {
    /// Records a check that was due after `due_ms` and ran `late_ms` late. The delay is capped, because a single long
    /// one means that the process was stopped, not starved.
    pub fn look(&mut self, due_ms: u64, late_ms: u64) {
        let counts_ms = late_ms.min(millis(LATE_AT_ONCE));
        self.looks.push_back(Look { took_ms: due_ms.saturating_add(counts_ms), counts_ms, late_ms });
        let mut all_ms: u64 = self.looks.iter().map(|look| look.took_ms).sum();
        while let Some(first) = self.looks.front().filter(|first| all_ms - first.took_ms >= millis(STARVED_WINDOW)) {
            all_ms -= first.took_ms;
            self.looks.pop_front();
        }
    }

    /// The delay as a percentage of the window, and the longest single delay in milliseconds.
    #[must_use]
    pub fn late(&self) -> (u64, u64) {
        let all_ms: u64 = self.looks.iter().map(|look| look.took_ms).sum();
        let late_ms: u64 = self.looks.iter().map(|look| look.counts_ms).sum();
        let longest = self.looks.iter().map(|look| look.late_ms).max().unwrap_or(0);
        if all_ms < millis(STARVED_WINDOW) / 2 { (0, longest) } else { (late_ms * 100 / all_ms, longest) }
    }
}

/// Measures how long a transfer has made no progress.
#[derive(Debug, Clone, Copy, Default)]
pub struct Stall {
    seen: Option<((usize, u64), u64)>,
}

impl Stall {
    /// Returns the milliseconds for which neither number has changed; 0 if nothing is left.
    pub fn look(&mut self, left: usize, came: u64, now_ms: u64) -> u64 {
        self.seen = match self.seen {
            _ if left == 0 => None,
            Some((figure, since_ms)) if figure == (left, came) => Some((figure, since_ms)),
            Some(_) | None => Some(((left, came), now_ms)),
        };
        self.seen.map_or(0, |(_, since_ms)| now_ms.saturating_sub(since_ms))
    }
}

/// How long a CPU limit throttled this process within [`STARVED_WINDOW`].
#[derive(Debug, Clone, Default)]
pub struct HeldBack {
    /// The time of each sample, and the total throttled time until then.
    looks: VecDeque<(u64, u64)>,
}

impl HeldBack {
    /// Takes the total throttled time and returns its percentage of the window, or 0 while the samples are too few.
    /// Calls within [`HELD_BACK_EVERY`] add no sample.
    pub fn look(&mut self, now_ms: u64, held_back_ms: u64) -> u64 {
        if self.looks.back().is_some_and(|(_, last)| *last > held_back_ms) {
            // The counter has restarted under another limit.
            self.looks.clear();
        }
        if self.looks.back().is_none_or(|(at_ms, _)| now_ms.saturating_sub(*at_ms) >= millis(HELD_BACK_EVERY)) {
            self.looks.push_back((now_ms, held_back_ms));
        }
        let is_old = |at_ms: u64| now_ms.saturating_sub(at_ms) > millis(STARVED_WINDOW);
        while self.looks.get(1).is_some_and(|(at_ms, _)| is_old(*at_ms)) {
            self.looks.pop_front();
        }
        let Some((since_ms, before_ms)) = self.looks.front().copied() else { return 0 };
        let took_ms = now_ms.saturating_sub(since_ms);
        let held_ms = held_back_ms.saturating_sub(before_ms);
        if took_ms < millis(STARVED_WINDOW) / 2 { 0 } else { (held_ms.saturating_mul(100) / took_ms).min(100) }
    }
}

/// Watches the system's count of refused threads.
#[derive(Debug, Clone, Copy, Default)]
pub struct RefusedThreads {
    seen: Option<u64>,
    rose_ms: Option<u64>,
}

impl RefusedThreads {
    /// Whether the count rose within [`THREADS_MET_WITHIN`]. Refusals before the first call are ignored.
    pub fn look(&mut self, now_ms: u64, refused: u64) -> bool {
        if self.seen.replace(refused).is_some_and(|seen| refused > seen) {
            self.rose_ms = Some(now_ms);
        }
        self.rose_ms.is_some_and(|rose| now_ms.saturating_sub(rose) <= millis(THREADS_MET_WITHIN))
    }
}

/// The rate of this process's major page faults.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// The time of each sample, and the total faults until then.
    looks: VecDeque<(u64, u64)>,
}

impl Faults {
    /// Takes the total and returns the lowest rate per second of the last [`FAULTS_STEPS`] steps, or 0 while the
    /// samples are too few. The minimum ignores the short burst in which a start loads the program.
    pub fn look(&mut self, now_ms: u64, faults: u64) -> u64 {
        if self.looks.back().is_none_or(|(at_ms, _)| now_ms.saturating_sub(*at_ms) >= millis(FAULTS_STEP)) {
            self.looks.push_back((now_ms, faults));
        }
        while self.looks.len() > FAULTS_STEPS + 1 {
            self.looks.pop_front();
        }
        if self.looks.len() <= FAULTS_STEPS {
            return 0;
        }
        let steps = self.looks.iter().zip(self.looks.iter().skip(1));
        let rates = steps.map(|((since_ms, before), (at_ms, now))| {
            now.saturating_sub(*before).saturating_mul(1000) / at_ms.saturating_sub(*since_ms).max(1)
        });
        rates.min().unwrap_or(0)
    }
}

/// Why a request's token was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenRefusal {
    Missing,
    /// It is unknown, removed or expired.
    Unknown,
    /// It is valid but lacks the right.
    NotEnough,
}

/// Requests refused because of their token within [`ACCESS_REFUSED_WINDOW`].
#[derive(Debug, Clone, Default)]
pub struct RefusedTokens {
    steps: VecDeque<Step>,
}

#[derive(Debug, Clone, Default)]
struct Step {
    began_ms: u64,
    missing: u64,
    unknown: u64,
    not_enough: u64,
    /// Refusals by address. Those beyond the limit count only in the totals.
    from: BTreeMap<IpAddr, u64>,
    not_all: bool,
}

/// A summary of refusals that justify an alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManyRefused {
    pub missing: u64,
    pub unknown: u64,
    pub not_enough: u64,
    /// Distinct addresses that were recorded.
    pub addresses: usize,
    /// Some addresses were not recorded.
    pub not_all: bool,
    /// The most frequent address, with a lower bound on its count.
    pub most: Option<(IpAddr, u64)>,
}

impl RefusedTokens {
    pub fn note(&mut self, why: TokenRefusal, from: Option<IpAddr>, now_ms: u64) {
        self.forget(now_ms);
        let is_new = |last: &Step| now_ms.saturating_sub(last.began_ms) >= millis(ACCESS_REFUSED_STEP);
        if self.steps.back().is_none_or(is_new) {
            self.steps.push_back(Step { began_ms: now_ms, ..Step::default() });
        }
        let Some(step) = self.steps.back_mut() else { return };
        match why {
            TokenRefusal::Missing => step.missing += 1,
            TokenRefusal::Unknown => step.unknown += 1,
            TokenRefusal::NotEnough => step.not_enough += 1,
        }
        let has_room = step.from.len() < ACCESS_REFUSED_ADDRESSES;
        match from.map(|from| from.to_canonical()) {
            Some(from) if has_room || step.from.contains_key(&from) => *step.from.entry(from).or_default() += 1,
            Some(_) | None => step.not_all = true,
        }
    }

    /// A summary, if the refusals are many, have lasted and still continue.
    pub fn many(&mut self, now_ms: u64) -> Option<ManyRefused> {
        self.forget(now_ms);
        let last_ms = self.steps.back()?.began_ms;
        let sum = |of: fn(&Step) -> u64| self.steps.iter().map(of).sum::<u64>();
        let missing = sum(|step| step.missing);
        let unknown = sum(|step| step.unknown);
        let not_enough = sum(|step| step.not_enough);
        let are_over = now_ms.saturating_sub(last_ms) >= millis(ACCESS_REFUSED_OVER);
        if are_over
            || self.steps.len() < ACCESS_REFUSED_STEPS_MIN
            || missing + unknown + not_enough < ACCESS_REFUSED_MIN
        {
            return None;
        }
        let mut from: BTreeMap<IpAddr, u64> = BTreeMap::new();
        for (address, count) in self.steps.iter().flat_map(|step| &step.from) {
            *from.entry(*address).or_default() += count;
        }
        let not_all = self.steps.iter().any(|step| step.not_all);
        let addresses = from.len();
        Some(ManyRefused {
            missing,
            unknown,
            not_enough,
            addresses,
            not_all,
            most: from.into_iter().max_by_key(|(_, count)| *count),
        })
    }

    fn forget(&mut self, now_ms: u64) {
        let is_old = |step: &Step| now_ms.saturating_sub(step.began_ms) >= millis(ACCESS_REFUSED_WINDOW);
        while self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }
}
