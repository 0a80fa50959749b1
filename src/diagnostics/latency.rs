//! Reads percentiles from a histogram of latencies, for the charts and the black box's figures.

use ringfort_runtime::telemetry::{LATENCY_BUCKETS, bucket_floor_us};

/// The latency at a percentile, interpolated within its bucket.
pub(crate) fn quantile_us(latency: &[u64; LATENCY_BUCKETS], percent: u64) -> Option<u64> {
    let total: u64 = latency.iter().sum();
    let rank = (total * percent).div_ceil(100);

    let mut below = 0;
    for (bucket, count) in latency.iter().enumerate() {
        if *count > 0 && below + count >= rank {
            let floor = bucket_floor_us(bucket);
            let ceiling = bucket_floor_us(bucket + 1);
            return Some(floor + (ceiling - floor) * (rank - below) / count);
        }
        below += count;
    }
    None
}
