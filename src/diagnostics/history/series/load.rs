//! Builds the load report that a node sends to its peers each time it samples its metrics. The
//! report has the request rate, the disk space, the CPU load, the progress of handoffs (transfers
//! of partitions to this node), and digests for comparing replicas.

use crate::history::series::{Range, Sampler};
use ringfort_base::limits::METRICS_SAMPLE_INTERVAL;
use ringfort_base::time::WallTime;
use ringfort_cluster::handoff::PullProgress;
use ringfort_proto::cluster::member::message::{DiskUsageReport, HandoffReport};
use ringfort_runtime::cluster::status::LoadReport;

impl Sampler {
    /// Publishes this node's load report, and samples the histogram of disk sync durations.
    pub(crate) fn publish_load_report(&self) {
        let requests_per_s = self.requests_per_s();
        let space = self.disk.space();
        let disk = DiskUsageReport {
            free_bytes: space.map_or(0, |space| space.free_bytes),
            total_bytes: space.map_or(0, |space| space.total_bytes),
            stored_bytes: self
                .repair
                .owned_bytes()
                .unwrap_or_else(|| self.store.index_bytes()),
        };

        let PullProgress {
            received_bytes,
            eta,
            ..
        } = self.handoff.progress();
        let eta_s = eta.map(|eta| eta.as_secs());
        let digests = Some(self.repair.current_digests());
        let newly_received_bytes =
            received_bytes.saturating_sub(self.cluster.local_load().handoff.received_bytes);
        let handoff = HandoffReport {
            received_bytes,
            bytes_per_s: newly_received_bytes / METRICS_SAMPLE_INTERVAL.as_secs().max(1),
            eta_s,
        };

        let cpu_percent = self.cpu_load.lock().sample();
        self.cluster.publish_load(LoadReport {
            cpu_percent,
            requests_per_s,
            disk,
            handoff,
            digests,
            wall_ms: WallTime::now().as_millis(),
        });
    }

    fn requests_per_s(&self) -> u32 {
        let Some(last_minute) = self.history(Range::FifteenMinutes).last_minute else {
            return 0;
        };
        let rate = (last_minute.request_count() * 1000)
            .checked_div(last_minute.span_ms)
            .unwrap_or(0);
        u32::try_from(rate).unwrap_or(u32::MAX)
    }
}
