//! Provides the metrics and alarms of anti-entropy repair. Also adds repair's state to the
//! diagnostic bundle, an archive that operators send to support.

use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;

use crate::repair::Repair;
use ringfort_base::id::PartitionId;
use ringfort_base::time::MonotonicTime;
use ringfort_base::units;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::exchange::starts_comparison;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// The alarm is raised once two copies of a partition have differed for this long. The delay leaves
/// time for repair: finding the differing keys takes about a minute in the largest partitions.
const ALARM_THRESHOLD_MS: u64 = 5 * 60_000;

impl Subsystem for Repair {
    fn gauges(&self) -> Vec<Gauge> {
        let load_count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.counters;
        let hints = &self.cluster.hints;
        let summaries = self.store.summaries();
        let key_counts = PartitionId::all().filter_map(|partition| {
            summaries.read(partition, |summary| summary.totals(|_| true).keys)
        });

        let repair_metrics = [
            (
                "ringfort_repair_compared_total",
                "Partitions compared with another owner, by their roots.",
                load_count(&counters.compared_roots),
            ),
            (
                "ringfort_repair_differing_total",
                "Keys that differed from another owner's, looked at twice.",
                load_count(&counters.differing_keys),
            ),
            (
                "ringfort_repair_brought_total",
                "Keys that another owner's copy changed here.",
                load_count(&counters.pulled_keys),
            ),
            (
                "ringfort_repair_sent_total",
                "Keys that another owner merged from here.",
                load_count(&counters.sent_keys),
            ),
            (
                "ringfort_repair_bytes_total",
                "Bytes of objects moved to repair keys, in both directions.",
                load_count(&counters.transferred_bytes),
            ),
            (
                "ringfort_repair_searched_bytes_total",
                "Bytes read to find differing keys.",
                load_count(&counters.searched_bytes),
            ),
            (
                "ringfort_purged_graves_total",
                "Deleted and expired keys that went for good.",
                load_count(&counters.purged_tombstones),
            ),
            (
                "ringfort_stored_keys",
                "Keys on this machine, including those that wait for their removal.",
                key_counts.sum(),
            ),
            (
                "ringfort_hints_bytes",
                "Bytes of the keys that other machines have missed.",
                hints.undelivered_bytes(),
            ),
            (
                "ringfort_hints_dropped_total",
                "Hints that found no room. Anti-entropy repairs their keys.",
                hints.dropped_count(),
            ),
        ];
        repair_metrics
            .into_iter()
            .map(|(name, help, value)| Gauge { name, help, value })
            .chain(self.scrubber.gauges())
            .collect()
    }

    fn findings(&self) -> Vec<Finding> {
        let local_node = Subject::Node(self.cluster.identity.node);
        let cleanup_finding = self.handoff.cleanup_failures.alarm_finding(local_node);
        [
            self.long_difference_finding(local_node),
            self.scrubber.alarm_finding(local_node),
            cleanup_finding,
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("copies", async {
            json!(self.convergence())
        }))
    }
}

impl Repair {
    /// Returns an alarm finding if a partition has long differed from another owner's copy. For
    /// each pair of owners, only the one that starts the comparisons raises the alarm. The other
    /// cannot distinguish a real difference from writes in flight.
    fn long_difference_finding(&self, local_node: Subject) -> Option<Finding> {
        let mut long_differing_pairs = self
            .comparison_ledger
            .lock()
            .pairs_differing_for(ALARM_THRESHOLD_MS, MonotonicTime::now().as_millis());
        long_differing_pairs.retain(|(partition, peer)| {
            starts_comparison(self.cluster.identity.node, *peer, *partition)
                && self.cluster.is_up(*peer)
        });

        let (partition, peer) = long_differing_pairs.first()?;
        let peer_name = self.control.state().member(*peer)?.name.clone();
        let duration = units::duration(ALARM_THRESHOLD_MS / 1000);
        let more_pairs_text = match long_differing_pairs.len() - 1 {
            0 => String::new(),
            more_pair_count => format!(" Further differing pairs of copies: {more_pair_count}."),
        };

        let cause = format!(
            "Partition {partition} has differed from its copy on {peer_name} for over {duration}.{more_pairs_text}"
        );
        let remedy = "Repair goes on. If the differences on the page Copies do not decrease, check both disks and the network.";
        Some(Finding::new(Code::CopiesDiffer, local_node, cause, remedy))
    }
}
