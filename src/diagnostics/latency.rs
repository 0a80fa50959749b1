//! Computes percentiles from a histogram of latencies, for the console's charts and for the metrics
//! that each node logs to disk.

use ringfort_runtime::telemetry::{LATENCY_BUCKET_COUNT, bucket_min_us};

/// Returns the latency at the given percentile, interpolated within its histogram bucket. Returns
/// `None` for an empty histogram.
pub(crate) fn percentile_us(
    histogram: &[u64; LATENCY_BUCKET_COUNT],
    percentile: u64,
) -> Option<u64> {
    let total: u64 = histogram.iter().sum();
    let rank = (total * percentile).div_ceil(100);

    let mut count_below = 0;
    for (bucket, count) in histogram.iter().enumerate() {
        if *count > 0 && count_below + count >= rank {
            let lower_bound_us = bucket_min_us(bucket);
            let upper_bound_us = bucket_min_us(bucket + 1);
            return Some(
                lower_bound_us + (upper_bound_us - lower_bound_us) * (rank - count_below) / count,
            );
        }
        count_below += count;
    }
    None
}
