//! Builds the load report that a node sends to its peers: disk space, CPU load, incoming partition
//! transfers and replica digests. The report is rebuilt with each sample of the history, so it
//! changes no more often than the charts do.

use std::sync::atomic::Ordering;

use crate::history::series::{Range, Sampler};
use ringfort_base::limits::SAMPLE_EVERY;
use ringfort_base::time::WallTime;
use ringfort_cluster::handoff::PullProgress;
use ringfort_proto::cluster::member::message::{DiskNews, HandoffNews};
use ringfort_runtime::cluster::status::LoadReport;

impl Sampler {
    pub(crate) fn publish_load_report(&self) {
        let requests_per_s = self.requests_per_s();
        let space = self.disk.space();
        let disk = DiskNews {
            free: space.map_or(0, |space| space.free),
            total: space.map_or(0, |space| space.total),
            stored: self
                .repair
                .owned_bytes()
                .unwrap_or_else(|| self.store.index_bytes()),
        };

        let PullProgress { bytes, eta, .. } = self.handoff.progress();
        let eta_s = eta.map(|eta| eta.as_secs());
        let digests = Some(self.repair.current_digests());
        let received_bytes = bytes.saturating_sub(self.cluster.own_load().handoff.bytes);
        let handoff = HandoffNews {
            bytes,
            bytes_per_s: received_bytes / SAMPLE_EVERY.as_secs().max(1),
            eta_s,
        };

        let load = self.busy.lock().sample();
        self.cluster.publish_load(LoadReport {
            load,
            requests_per_s,
            disk,
            handoff,
            digests,
            wall_ms: WallTime::now().as_millis(),
        });

        let sync_histogram = &self.store.journal().stats().duration_histogram;
        let syncs = std::array::from_fn(|bucket| {
            sync_histogram
                .get(bucket)
                .map_or(0, |count| count.load(Ordering::Relaxed))
        });
        self.syncs.lock().record(syncs);
    }

    fn requests_per_s(&self) -> u32 {
        let Some(minute) = self.history(Range::Fine).last_minute else {
            return 0;
        };
        let per_s = (minute.requests() * 1000)
            .checked_div(minute.span_ms)
            .unwrap_or(0);
        u32::try_from(per_s).unwrap_or(u32::MAX)
    }

    /// The 99th percentile of the last minute's sync durations, if it is high enough for an alarm.
    pub(crate) fn slow_sync_ms(&self) -> Option<u64> {
        self.syncs.lock().p99_ms_if_slow()
    }
}
