//! Detectors for alarms. They decide from measurements whether a clock is wrong, a disk is slow, a
//! transfer of partitions is stuck, or the process is short of CPU, threads or memory.

use std::collections::VecDeque;
use std::time::Duration;

use ringfort_base::id::NodeId;
use ringfort_base::limits::CLOCK_SKEW_MAX;
use ringfort_base::time::millis;

/// How long the thread-shortage alarm lasts after the operating system has refused to start a
/// thread. New threads are seldom needed, so a shorter window would clear the alarm between two
/// refusals.
const THREAD_REFUSAL_WINDOW: Duration = Duration::from_secs(60);
/// The window over which scheduling delay and CPU throttling are measured.
const STARVATION_WINDOW: Duration = Duration::from_secs(10);
/// The interval between samples of the process's total throttled time (see [`CpuThrottling`]).
const THROTTLING_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The cap on a single scheduling delay, so that a suspended process does not count as starved of
/// CPU. A suspended process has one long delay, whereas a starved process has many.
const SINGLE_DELAY_MAX: Duration = Duration::from_secs(1);
/// A disk is slow if the 99th percentile of its sync (fsync) durations exceeds this threshold. Even
/// a worn disk in a small machine reaches only half of it. The value is a bucket boundary of the
/// sync histogram.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(256);
/// The minimum number of syncs in the last minute for a slow-disk alarm. With very few syncs, a
/// single slow one would determine the percentile.
const SYNC_COUNT_MIN: u64 = 20;
/// The interval between samples of the number of major page faults.
const PAGE_FAULT_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// A page fault rate is reported only if it lasts for this many consecutive sample intervals.
const PAGE_FAULT_INTERVALS_MIN: usize = 4;

/// Returns the nodes whose clocks are wrong, each with its offset from the median clock.
/// `offsets_ms` holds how far each node's clock is ahead of the local clock, including 0 for this
/// node. With only two nodes, no majority shows which clock is wrong, so each node reports its
/// peer.
pub fn skewed_clocks(offsets_ms: &[(NodeId, i64)], local_node: NodeId) -> Vec<(NodeId, i64)> {
    let mut sorted_offsets: Vec<i64> = offsets_ms.iter().map(|(_, offset_ms)| *offset_ms).collect();
    sorted_offsets.sort_unstable();
    let median_ms = match offsets_ms.len() {
        0 => return Vec::new(),
        2 => 0,
        node_count => sorted_offsets
            .get((node_count - 1) / 2)
            .copied()
            .unwrap_or(0),
    };

    let skew_max_ms = i64::try_from(millis(CLOCK_SKEW_MAX)).unwrap_or(i64::MAX);
    offsets_ms
        .iter()
        .map(|(node, offset_ms)| (*node, offset_ms.saturating_sub(median_ms)))
        .filter(|(node, skew_ms)| {
            skew_ms.saturating_abs() > skew_max_ms && (offsets_ms.len() != 2 || *node != local_node)
        })
        .collect()
}

/// The number of buckets in the histogram of sync durations. Bucket i counts durations from 2^(i-1)
/// ms to just under 2^i ms. Bucket 0 starts at 0, and the last bucket has no upper bound.
pub const SYNC_BUCKET_COUNT: usize = 16;

pub fn sync_bucket(duration_ms: u64) -> usize {
    let bit_length =
        usize::try_from(u64::BITS - duration_ms.leading_zeros()).unwrap_or(SYNC_BUCKET_COUNT);
    bit_length.min(SYNC_BUCKET_COUNT - 1)
}

/// The 99th percentile of the sync histogram `counts`, if it exceeds `SLOW_SYNC_THRESHOLD`. The
/// histogram should cover one minute.
pub fn sync_p99_ms_if_slow(counts: &[u64]) -> Option<u64> {
    if counts.iter().sum::<u64>() < SYNC_COUNT_MIN {
        return None;
    }
    sync_p99_ms(counts).filter(|p99_ms| *p99_ms > millis(SLOW_SYNC_THRESHOLD))
}

/// The 99th percentile of the sync histogram `counts`, rounded up to its bucket's upper bound.
/// `None` if the histogram is empty.
pub fn sync_p99_ms(counts: &[u64]) -> Option<u64> {
    let p99_rank = (counts.iter().sum::<u64>() * 99).div_ceil(100);
    let mut cumulative_count = 0;
    let reaches_rank = |(_, count): &(usize, &u64)| {
        cumulative_count += **count;
        cumulative_count >= p99_rank.max(1)
    };
    counts
        .iter()
        .enumerate()
        .find(reaches_rank)
        .map(|(bucket, _)| 1_u64 << bucket)
}

/// Tracks how late a periodic check has run recently, which reveals CPU starvation.
#[derive(Debug, Clone, Default)]
pub struct SchedulingDelays {
    samples: VecDeque<DelaySample>,
}

#[derive(Debug, Clone, Copy)]
struct DelaySample {
    /// The check's planned interval plus `capped_delay_ms`.
    duration_ms: u64,
    /// The delay, capped at [`SINGLE_DELAY_MAX`].
    capped_delay_ms: u64,
    /// The full delay.
    delay_ms: u64,
}

impl SchedulingDelays {
    /// Records one run of the periodic check. The run was due `interval_ms` after the previous run,
    /// and started `delay_ms` late. The delay is capped, because a single long delay means that the
    /// process was suspended, not starved.
    pub fn observe(&mut self, interval_ms: u64, delay_ms: u64) {
        let capped_delay_ms = delay_ms.min(millis(SINGLE_DELAY_MAX));
        self.samples.push_back(DelaySample {
            duration_ms: interval_ms.saturating_add(capped_delay_ms),
            capped_delay_ms,
            delay_ms,
        });
        let mut covered_ms: u64 = self.samples.iter().map(|sample| sample.duration_ms).sum();

        while let Some(oldest_sample) = self.samples.front()
            && covered_ms - oldest_sample.duration_ms >= millis(STARVATION_WINDOW)
        {
            covered_ms -= oldest_sample.duration_ms;
            self.samples.pop_front();
        }
    }

    /// Returns the total delay as a percentage of the window, and the longest single delay in
    /// milliseconds. The percentage is 0 until the samples cover half of the window.
    pub fn percent_and_longest_ms(&self) -> (u64, u64) {
        let covered_ms: u64 = self.samples.iter().map(|sample| sample.duration_ms).sum();
        let total_delay_ms: u64 = self
            .samples
            .iter()
            .map(|sample| sample.capped_delay_ms)
            .sum();
        let longest_ms = self
            .samples
            .iter()
            .map(|sample| sample.delay_ms)
            .max()
            .unwrap_or(0);

        if covered_ms < millis(STARVATION_WINDOW) / 2 {
            (0, longest_ms)
        } else {
            (total_delay_ms * 100 / covered_ms, longest_ms)
        }
    }
}

/// Measures how long a transfer of partitions to this node has made no progress.
#[derive(Debug, Clone, Copy, Default)]
pub struct TransferStall {
    /// `((partitions_left, received_bytes), since_ms)`, where `since_ms` is the time at which
    /// either count last changed.
    last_progress: Option<((usize, u64), u64)>,
}

impl TransferStall {
    /// Returns the milliseconds since `partitions_left` or `received_bytes` last changed, or 0 if
    /// no partition is left.
    pub fn observe(&mut self, partitions_left: usize, received_bytes: u64, now_ms: u64) -> u64 {
        self.last_progress = match self.last_progress {
            _ if partitions_left == 0 => None,
            Some((progress, since_ms)) if progress == (partitions_left, received_bytes) => {
                Some((progress, since_ms))
            }
            Some(_) | None => Some(((partitions_left, received_bytes), now_ms)),
        };
        self.last_progress
            .map_or(0, |(_, since_ms)| now_ms.saturating_sub(since_ms))
    }
}

/// How long a cgroup's CPU limit throttled this process within `STARVATION_WINDOW`.
#[derive(Debug, Clone, Default)]
pub struct CpuThrottling {
    /// The time of each sample, and the total throttled time until then.
    samples: VecDeque<(u64, u64)>,
}

impl CpuThrottling {
    /// Records the total throttled time. Returns the percentage of the window in which the process
    /// was throttled, or 0 until the samples cover half of the window. At most one sample is stored
    /// per `THROTTLING_SAMPLE_INTERVAL`.
    pub fn observe(&mut self, now_ms: u64, throttled_total_ms: u64) -> u64 {
        if self
            .samples
            .back()
            .is_some_and(|(_, last_total_ms)| *last_total_ms > throttled_total_ms)
        {
            // One cgroup's total never decreases, so this total must come from a different cgroup.
            // Discard the old samples.
            self.samples.clear();
        }
        if self.samples.back().is_none_or(|(sampled_at_ms, _)| {
            now_ms.saturating_sub(*sampled_at_ms) >= millis(THROTTLING_SAMPLE_INTERVAL)
        }) {
            self.samples.push_back((now_ms, throttled_total_ms));
        }

        let is_old =
            |sampled_at_ms: u64| now_ms.saturating_sub(sampled_at_ms) > millis(STARVATION_WINDOW);
        while self
            .samples
            .get(1)
            .is_some_and(|(sampled_at_ms, _)| is_old(*sampled_at_ms))
        {
            self.samples.pop_front();
        }

        let Some((since_ms, throttled_before_ms)) = self.samples.front().copied() else {
            return 0;
        };
        let duration_ms = now_ms.saturating_sub(since_ms);
        let throttled_ms = throttled_total_ms.saturating_sub(throttled_before_ms);
        if duration_ms < millis(STARVATION_WINDOW) / 2 {
            0
        } else {
            (throttled_ms.saturating_mul(100) / duration_ms).min(100)
        }
    }
}

/// Tracks whether the operating system has recently refused to start a thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct RefusedThreads {
    last_refusal_total: Option<u64>,
    last_refusal_ms: Option<u64>,
}

impl RefusedThreads {
    /// Records the total number of refusals, and returns whether it rose within
    /// `THREAD_REFUSAL_WINDOW`. Refusals before the first call are ignored.
    pub fn observe(&mut self, now_ms: u64, refusal_total: u64) -> bool {
        if self
            .last_refusal_total
            .replace(refusal_total)
            .is_some_and(|last_refusal_total| refusal_total > last_refusal_total)
        {
            self.last_refusal_ms = Some(now_ms);
        }
        self.last_refusal_ms.is_some_and(|refusal_ms| {
            now_ms.saturating_sub(refusal_ms) <= millis(THREAD_REFUSAL_WINDOW)
        })
    }
}

/// The rate of this process's major page faults.
#[derive(Debug, Clone, Default)]
pub struct PageFaults {
    /// The time of each sample, and the total faults until then.
    samples: VecDeque<(u64, u64)>,
}

impl PageFaults {
    /// Records the total number of page faults. Returns the lowest rate (faults per second) among
    /// the last `PAGE_FAULT_INTERVALS_MIN` intervals, or 0 if there are too few samples. Taking the
    /// lowest rate filters out short bursts, such as the faults while the program loads.
    pub fn observe(&mut self, now_ms: u64, fault_total: u64) -> u64 {
        if self.samples.back().is_none_or(|(sampled_at_ms, _)| {
            now_ms.saturating_sub(*sampled_at_ms) >= millis(PAGE_FAULT_SAMPLE_INTERVAL)
        }) {
            self.samples.push_back((now_ms, fault_total));
        }
        while self.samples.len() > PAGE_FAULT_INTERVALS_MIN + 1 {
            self.samples.pop_front();
        }
        if self.samples.len() <= PAGE_FAULT_INTERVALS_MIN {
            return 0;
        }

        let intervals = self.samples.iter().zip(self.samples.iter().skip(1));
        let rates = intervals.map(
            |((since_ms, faults_before), (sampled_at_ms, faults_after))| {
                faults_after
                    .saturating_sub(*faults_before)
                    .saturating_mul(1000)
                    / sampled_at_ms.saturating_sub(*since_ms).max(1)
            },
        );
        rates.min().unwrap_or(0)
    }
}
