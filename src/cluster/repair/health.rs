//! Provides the metrics and alarms of anti-entropy, and its part of the diagnostic bundle that
//! operators send to support.

use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;

use crate::repair::Repair;
use ringfort_base::id::PartitionId;
use ringfort_base::time::SteadyTime;
use ringfort_base::units;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::alarm_code::Code;
use ringfort_proto::cluster::exchange::starts_comparison;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;

/// Two copies that have differed for this long raise the alarm. The delay leaves time for the
/// repair, whose search for differing keys takes about a minute in the largest partitions.
const DIFFERS_ALARM_MS: u64 = 5 * 60_000;

impl Subsystem for Repair {
    fn gauges(&self) -> Vec<Gauge> {
        let total = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counts = &self.counts;
        let hints = &self.cluster.hints;
        let merkle_trees = self.store.summaries();
        let key_counts = PartitionId::all().filter_map(|partition| {
            merkle_trees.read(partition, |summary| summary.totals(|_| true).keys)
        });

        let repair_metrics = [
            (
                "ringfort_repair_compared_total",
                "Partitions compared with another owner, by their roots.",
                total(&counts.compared_roots),
            ),
            (
                "ringfort_repair_differing_total",
                "Keys that differed from another owner's, looked at twice.",
                total(&counts.differing_keys),
            ),
            (
                "ringfort_repair_brought_total",
                "Keys that another owner's copy changed here.",
                total(&counts.pulled_keys),
            ),
            (
                "ringfort_repair_sent_total",
                "Keys that another owner merged from here.",
                total(&counts.sent_keys),
            ),
            (
                "ringfort_repair_bytes_total",
                "Bytes of objects moved to repair keys, in both directions.",
                total(&counts.transferred_bytes),
            ),
            (
                "ringfort_repair_searched_bytes_total",
                "Bytes read to find differing keys.",
                total(&counts.searched_bytes),
            ),
            (
                "ringfort_purged_graves_total",
                "Deleted and expired keys that went for good.",
                total(&counts.purged_tombstones),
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
        let me = Subject::Node(self.cluster.identity.node);
        let cleanup_finding = self.handoff.cleanup_failures.alarm_finding(me);
        [
            self.long_difference_finding(me),
            self.scrubber.finding(me),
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
    /// Reports a partition that has long differed from another owner's copy. Of each pair of
    /// owners, only the one that starts the comparisons reports, because only that owner can
    /// distinguish a real difference from writes in flight.
    fn long_difference_finding(&self, me: Subject) -> Option<Finding> {
        let mut long_differing = self
            .ledger
            .lock()
            .pairs_differing_for(DIFFERS_ALARM_MS, SteadyTime::now().as_millis());
        long_differing.retain(|(partition, peer)| {
            starts_comparison(self.cluster.identity.node, *peer, *partition)
                && self.cluster.is_up(*peer)
        });

        let (partition, peer) = long_differing.first()?;
        let name = self.control.state().member(*peer)?.name.clone();
        let duration = units::duration(DIFFERS_ALARM_MS / 1000);
        let more_pairs_text = match long_differing.len() - 1 {
            0 => String::new(),
            more => format!(" Further differing pairs of copies: {more}."),
        };

        let cause = format!(
            "Partition {partition} has differed from its copy on {name} for over {duration}.{more_pairs_text}"
        );
        let remedy = "Repair goes on. If the differences on the page Copies do not decrease, check both disks and the network.";
        Some(Finding::new(Code::CopiesDiffer, me, cause, remedy))
    }
}
