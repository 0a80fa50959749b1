//! Tracks the change log entries on one node. A change log records a bucket's changes for delivery
//! to sinks (external consumers). The [`Backlog`] knows which entries the node holds on disk, for
//! which partitions the node delivers them, and what to send next. It stores only ranges of entry
//! numbers. Its size thus grows with the time span of the held entries, not with their number.
//!
//! Terms:
//! - A node *leads* a partition if it is the partition's first live owner (replica). The leader
//!   sends the partition's entries.
//! - A *segment* is the part of a log for one partition and one hour.
//! - A *feed* is the stream of one bucket's changes to one sink. A [`SinkId`] identifies a feed,
//!   not a sink. A sink is identified by its name.
//! - An entry is *waiting* for a feed until it has an *outcome*: delivered, parked (rejected by
//!   the receiver or set aside by an operator), or dropped by an operator.
//! - A *lease* reserves entries for a consumer until the consumer confirms them or the lease
//!   expires.

use std::collections::{BTreeMap, BTreeSet};

use super::entry::{EntryId, LogKey, Segment, Sinks};
use super::progress::{DeliveryOutcome, DeliveryProgress, ProgressLedger};
use super::tally::EntryNumberSet;
use crate::sink_id::SinkId;
use ringfort_base::id::{BucketId, PartitionId};

/// How long a node waits before it sends the entries of a partition that it has taken over.
/// Meanwhile the former leader stops and saves its progress.
pub const TAKEOVER_DELAY_MS: u64 = 2000;
/// How long a partition is skipped after one of its entries could not be sent. That leaves time to
/// try all other partitions first, even if they all fail too.
const PARTITION_BACKOFF_MS: u64 = 5000;
/// How long an entry is skipped after it has failed in a single-entry batch. This exceeds
/// [`PARTITION_BACKOFF_MS`], so that the later entries of its partition are sent first.
const ENTRY_BACKOFF_MS: u64 = 3 * PARTITION_BACKOFF_MS;
/// The maximum number of leases, open or ended, for one sink on one node.
const LEASES_MAX: usize = 256;

/// The change log of one bucket, as the cluster's configuration describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDefinition {
    /// The name of the bucket whose changes the log holds.
    pub source_bucket: String,
    pub id: BucketId,
    pub sinks: Sinks,
    /// How long delivered entries are retained: the longest `keep` option among the log's sinks.
    pub retention_ms: u64,
}

/// A log entry together with the feed that it is delivered to.
pub type FeedEntry = (SinkId, EntryId);

/// The entries of one segment that are on this node's disk.
#[derive(Debug, Default)]
struct HeldSegment {
    entry_numbers: EntryNumberSet,
    bytes: u64,
    /// Whether this node has made a quorum read of the delivery progress since it became the
    /// partition's leader.
    is_progress_read: bool,
    /// When an entry of the segment last got a delivery outcome, by the wall clock.
    last_outcome_ms: u64,
}

#[derive(Debug)]
struct Lease {
    entries: Vec<FeedEntry>,
    until_ms: u64,
}

/// The entry counts of one feed, over the partitions that this node leads.
#[derive(Debug, Default)]
pub struct FeedCounts {
    pub waiting_count: u64,
    /// The number of entries that the receiver has rejected or an operator has set aside.
    pub parked_count: u64,
    /// The candidates for the oldest waiting entry: the first entry of each waiting range in the
    /// oldest hour. Entry numbers do not show which is oldest, because each writer counts
    /// separately.
    pub oldest_candidates: Vec<EntryId>,
}

#[derive(Debug, Default)]
pub struct Backlog {
    logs: BTreeMap<BucketId, LogDefinition>,
    /// The id that the next new log will get. An unknown log with a lower id has been removed. Any
    /// other unknown log is new, and its entries have arrived before its definition.
    next_log_id: Option<BucketId>,
    segments: BTreeMap<Segment, HeldSegment>,
    bytes_by_log: BTreeMap<BucketId, u64>,
    /// The partitions that this node leads, each with the monotonic time at which sending may
    /// start.
    led_partitions: BTreeMap<(BucketId, PartitionId), u64>,
    /// The delivery progress of each segment, including the part that is not saved yet.
    ledger: ProgressLedger,
    /// Segments whose entries or progress record changed on this node's disk.
    changed_segments: BTreeSet<Segment>,
    /// For each segment, the held entries that no sink needs any more.
    removable_entries: BTreeMap<Segment, EntryNumberSet>,
    /// The segments of led partitions whose delivery progress must still be read by quorum.
    segments_needing_read: BTreeSet<Segment>,
    /// For each feed, the segments of led partitions that may have waiting entries.
    candidate_segments: BTreeMap<SinkId, BTreeSet<Segment>>,
    /// The leases by sink name and lease id.
    leases: BTreeMap<String, BTreeMap<u64, Lease>>,
    /// For each sink name, a counter that selects which feed comes first in the next batch.
    round_robin_positions: BTreeMap<String, usize>,
    /// For each feed and postponed partition, the monotonic time until which the partition is
    /// skipped.
    partition_backoff_until_ms: BTreeMap<(SinkId, PartitionId), u64>,
    /// The end of the back-off for each entry that failed in a single-entry batch.
    entry_backoff_until_ms: BTreeMap<FeedEntry, u64>,
}

impl Backlog {
    /// Replaces the logs and the partitions that this node leads. `led_partitions` holds the time
    /// at which sending may start for each partition. A partition that this node already leads
    /// keeps its existing start time.
    pub fn update_layout(
        &mut self,
        logs: BTreeMap<BucketId, LogDefinition>,
        next_log_id: BucketId,
        mut led_partitions: BTreeMap<(BucketId, PartitionId), u64>,
    ) {
        for (partition, send_from_ms) in &mut led_partitions {
            if let Some(existing_send_from_ms) = self.led_partitions.get(partition) {
                *send_from_ms = *existing_send_from_ms;
            }
        }

        if (&logs, &led_partitions) == (&self.logs, &self.led_partitions) {
            return;
        }

        self.next_log_id = Some(next_log_id);
        let log_may_exist = |log: &BucketId| logs.contains_key(log) || *log >= next_log_id;
        self.segments
            .retain(|segment, _| log_may_exist(&segment.bucket));
        self.bytes_by_log.retain(|log, _| log_may_exist(log));

        let previously_led = std::mem::replace(&mut self.led_partitions, led_partitions);
        self.logs = logs;
        self.candidate_segments = BTreeMap::new();
        self.segments_needing_read = BTreeSet::new();

        for segment in self.segments.keys().copied().collect::<Vec<_>>() {
            if !previously_led.contains_key(&(segment.bucket, segment.partition)) {
                self.segments.entry(segment).or_default().is_progress_read = false;
                if self.is_led(segment) {
                    self.changed_segments.insert(segment);
                }
            }
            self.mark_candidate(segment);
        }
    }

    pub fn has_log(&self, log: BucketId) -> bool {
        self.logs.contains_key(&log)
    }

    fn is_led(&self, segment: Segment) -> bool {
        self.led_partitions
            .contains_key(&(segment.bucket, segment.partition))
    }

    /// Marks the segment as possibly having waiting entries for each feed, and schedules a quorum
    /// read of its progress if needed. Does nothing unless this node leads the segment's partition.
    fn mark_candidate(&mut self, segment: Segment) {
        if !self.is_led(segment) {
            return;
        }
        let Some(held_segment) = self.segments.get(&segment) else {
            return;
        };

        if !held_segment.is_progress_read {
            self.segments_needing_read.insert(segment);
        }
        if let Some(log) = self.logs.get(&segment.bucket) {
            for feed in log.sinks.iter() {
                self.candidate_segments
                    .entry(feed)
                    .or_default()
                    .insert(segment);
            }
        }
    }

    /// Records that an entry or a progress record of size `bytes` is stored under `key` on this
    /// node's disk.
    pub fn on_stored(&mut self, key: LogKey, bytes: u64) {
        let segment = match key {
            LogKey::Progress(segment) if self.segments.contains_key(&segment) => segment,
            LogKey::Progress(_) => return,
            LogKey::Entry(id)
                if !self.has_log(id.segment.bucket)
                    && Some(id.segment.bucket) < self.next_log_id =>
            {
                return;
            }
            LogKey::Entry(EntryId { segment, number }) => {
                let held_segment = self.segments.entry(segment).or_default();
                if !held_segment.entry_numbers.contains(number) {
                    held_segment.entry_numbers.add(number);
                    held_segment.bytes += bytes;
                    *self.bytes_by_log.entry(segment.bucket).or_default() += bytes;
                }
                self.mark_candidate(segment);
                segment
            }
        };
        self.changed_segments.insert(segment);
    }

    /// Records that an entry was removed from this node's disk. The entry's size is estimated as
    /// the average of its segment.
    pub fn on_removed(&mut self, EntryId { segment, number }: EntryId) {
        let Some(held_segment) = self
            .segments
            .get_mut(&segment)
            .filter(|held_segment| held_segment.entry_numbers.contains(number))
        else {
            return;
        };

        let bytes = held_segment.bytes / held_segment.entry_numbers.count();
        held_segment.entry_numbers.remove(number);
        held_segment.bytes -= bytes;
        self.bytes_by_log
            .entry(segment.bucket)
            .and_modify(|total| *total -= bytes);

        if held_segment.entry_numbers.is_empty() {
            self.segments.remove(&segment);
            self.segments_needing_read.remove(&segment);
        }
    }

    /// Takes the segments that have changed on disk. Pass each to [`Self::merge_local_progress`].
    pub fn take_changed_segments(&mut self) -> BTreeSet<Segment> {
        std::mem::take(&mut self.changed_segments)
    }

    /// Merges the delivery progress that is stored on this node's disk, and schedules the removal
    /// of the entries that no sink needs any more.
    pub fn merge_local_progress(&mut self, segment: Segment, stored_progress: &DeliveryProgress) {
        let Some(removable) = self.segments.get(&segment).map(|held_segment| {
            held_segment
                .entry_numbers
                .intersection(stored_progress.removable())
        }) else {
            return;
        };

        if !removable.is_empty() {
            self.removable_entries.insert(segment, removable);
        }
        if self.is_led(segment) {
            self.ledger.merge_stored(segment, stored_progress);
            self.mark_candidate(segment);
        }
    }

    /// Takes entries to remove from this node's disk. If the removal fails, pass their segment to
    /// [`Self::recheck_segment`].
    pub fn take_removable_entries(&mut self) -> Option<(Segment, EntryNumberSet)> {
        self.removable_entries.pop_first()
    }

    pub fn recheck_segment(&mut self, segment: Segment) {
        self.changed_segments.insert(segment);
    }

    /// The segments whose progress must be read by quorum now, the oldest first. Pass each result
    /// to [`Self::on_quorum_read`].
    pub fn segments_to_read(&self, now_ms: u64) -> impl Iterator<Item = Segment> {
        let is_ready = move |segment: &Segment| {
            self.led_partitions
                .get(&(segment.bucket, segment.partition))
                .is_some_and(|send_from_ms| *send_from_ms <= now_ms)
        };
        self.segments_needing_read.iter().copied().filter(is_ready)
    }

    /// Records a segment's progress from a quorum read. `written_ms` is when that progress was
    /// written. Without this read, a new leader with stale local progress would resend entries that
    /// other nodes have sent.
    pub fn on_quorum_read(
        &mut self,
        segment: Segment,
        progress: &DeliveryProgress,
        written_ms: u64,
    ) {
        let Some(held_segment) = self.segments.get_mut(&segment) else {
            return;
        };
        if !self.segments_needing_read.remove(&segment) {
            return;
        }

        held_segment.is_progress_read = true;
        held_segment.last_outcome_ms = written_ms;
        self.ledger.merge_stored(segment, progress);
        self.ledger.mark_saved(segment, progress);
    }

    /// Selects the oldest waiting entries of a sink's feeds. Leased entries and those in `skipped`
    /// are excluded. The feeds are served round-robin, so one blocked feed does not starve the
    /// others.
    pub fn next_batch(
        &mut self,
        sink_name: &str,
        feeds: &[SinkId],
        limit: usize,
        skipped: &[FeedEntry],
        now_ms: u64,
    ) -> Vec<FeedEntry> {
        let mut excluded: BTreeMap<(SinkId, Segment), EntryNumberSet> = BTreeMap::new();
        let leases = self
            .leases
            .get(sink_name)
            .into_iter()
            .flat_map(BTreeMap::values);
        let leased = leases
            .filter(|lease| now_ms < lease.until_ms)
            .flat_map(|lease| &lease.entries);
        self.entry_backoff_until_ms
            .retain(|_, until_ms| now_ms < *until_ms);
        for (feed, id) in leased
            .chain(skipped)
            .chain(self.entry_backoff_until_ms.keys())
        {
            excluded
                .entry((*feed, id.segment))
                .or_default()
                .add(id.number);
        }

        self.partition_backoff_until_ms
            .retain(|_, until_ms| now_ms < *until_ms);
        let mut queues: Vec<_> = feeds
            .iter()
            .map(|feed| self.oldest_waiting(*feed, limit, &excluded))
            .collect();
        queues.retain(|queue| !queue.is_empty());

        let position = self
            .round_robin_positions
            .entry(sink_name.to_owned())
            .or_default();
        *position = position.wrapping_add(1);
        let first_queue_index = position.checked_rem(queues.len()).unwrap_or(0);
        queues.rotate_left(first_queue_index);
        let round_count = queues.iter().map(Vec::len).max().unwrap_or(0);
        (0..round_count)
            .flat_map(|round| queues.iter().filter_map(move |queue| queue.get(round)))
            .copied()
            .take(limit)
            .collect()
    }

    fn oldest_waiting(
        &mut self,
        feed: SinkId,
        limit: usize,
        excluded: &BTreeMap<(SinkId, Segment), EntryNumberSet>,
    ) -> Vec<FeedEntry> {
        let candidate_segments = self.candidate_segments.entry(feed).or_default();
        let is_ready = |segment: &Segment| {
            !self.segments_needing_read.contains(segment)
                && !self
                    .partition_backoff_until_ms
                    .contains_key(&(feed, segment.partition))
        };

        let mut entries = Vec::new();
        let mut drained_segments = Vec::new();
        for segment in candidate_segments.iter().copied().filter(is_ready) {
            let held_numbers = self
                .segments
                .get(&segment)
                .map(|held_segment| &held_segment.entry_numbers);
            let waiting = held_numbers
                .map(|held_numbers| self.ledger.waiting_entries(feed, segment, held_numbers))
                .unwrap_or_default();
            if waiting.is_empty() {
                drained_segments.push(segment);
            }

            let available = waiting.without(
                excluded
                    .get(&(feed, segment))
                    .unwrap_or(&EntryNumberSet::default()),
            );
            entries.extend(
                available
                    .iter()
                    .take(limit - entries.len())
                    .map(|number| (feed, EntryId { segment, number })),
            );
            if entries.len() == limit {
                break;
            }
        }

        for segment in &drained_segments {
            candidate_segments.remove(segment);
        }
        entries
    }

    /// Skips an entry that cannot be sent now, so that other entries are sent first. The usual
    /// cause is an unavailable owner, so the entry's whole partition is skipped.
    pub fn postpone(&mut self, (feed, id): FeedEntry, now_ms: u64) {
        self.partition_backoff_until_ms
            .insert((feed, id.segment.partition), now_ms + PARTITION_BACKOFF_MS);
    }

    /// Whether the entry is waiting, and this node both holds it and leads its partition.
    pub fn is_waiting(&self, (feed, EntryId { segment, number }): FeedEntry) -> bool {
        let is_held = self
            .segments
            .get(&segment)
            .is_some_and(|held_segment| held_segment.entry_numbers.contains(number));
        is_held
            && self.is_led(segment)
            && !self
                .ledger
                .waiting_entries(feed, segment, &EntryNumberSet::from_iter([number]))
                .is_empty()
    }

    /// Returns the entries of a lease, or `None` if the lease is unknown.
    pub fn leased_entries(&self, sink_name: &str, lease_id: u64) -> Option<&[FeedEntry]> {
        Some(&self.leases.get(sink_name)?.get(&lease_id)?.entries)
    }

    /// Takes entries out of a lease, so that confirming the lease does not mark them as delivered.
    /// Their partitions are skipped for `PARTITION_BACKOFF_MS`. If the lease held only one entry,
    /// that entry is skipped for the longer `ENTRY_BACKOFF_MS`.
    pub fn withhold(&mut self, sink_name: &str, lease_id: u64, entries: &[FeedEntry], now_ms: u64) {
        if let Some(lease) = self
            .leases
            .get_mut(sink_name)
            .and_then(|leases| leases.get_mut(&lease_id))
        {
            if let ([only_entry], [_]) = (entries, lease.entries.as_slice()) {
                self.entry_backoff_until_ms
                    .insert(*only_entry, now_ms + ENTRY_BACKOFF_MS);
            }
            lease.entries.retain(|entry| !entries.contains(entry));
        }

        for entry in entries {
            self.postpone(*entry, now_ms);
        }
    }

    /// Leases entries to a consumer. Returns false if too many leases are open.
    pub fn start_lease(
        &mut self,
        sink_name: &str,
        lease_id: u64,
        entries: Vec<FeedEntry>,
        now_ms: u64,
        until_ms: u64,
    ) -> bool {
        let leases = self.leases.entry(sink_name.to_owned()).or_default();
        // Ended leases are retained as long as there is room, so that a late or repeated
        // confirmation is still accepted.
        if leases.len() >= LEASES_MAX {
            let oldest_ended = leases
                .iter()
                .filter(|(_, lease)| lease.until_ms <= now_ms)
                .min_by_key(|(_, lease)| lease.until_ms);
            let Some(ended_id) = oldest_ended.map(|(id, _)| *id) else {
                return false;
            };
            leases.remove(&ended_id);
        }

        leases.insert(lease_id, Lease { entries, until_ms });
        true
    }

    /// Ends a lease and returns its remaining entries, or `None` if the lease is unknown.
    pub fn end_lease(
        &mut self,
        sink_name: &str,
        lease_id: u64,
        now_ms: u64,
    ) -> Option<Vec<FeedEntry>> {
        let lease = self.leases.get_mut(sink_name)?.get_mut(&lease_id)?;
        lease.until_ms = now_ms;
        Some(std::mem::take(&mut lease.entries))
    }

    /// Drops the leases and the round-robin positions of the sinks that no longer exist.
    pub fn retain_sinks(&mut self, sink_exists: impl Fn(&str) -> bool) {
        self.leases.retain(|sink_name, _| sink_exists(sink_name));
        self.round_robin_positions
            .retain(|sink_name, _| sink_exists(sink_name));
    }

    pub fn record_outcome(
        &mut self,
        (feed, id): FeedEntry,
        outcome: DeliveryOutcome,
        reason: &str,
        wall_ms: u64,
    ) {
        self.ledger.record_outcome(feed, id, outcome, reason);
        self.segments
            .entry(id.segment)
            .and_modify(|held_segment| held_segment.last_outcome_ms = wall_ms);
    }

    /// In the led partitions, marks the entries that no sink needs as removable. A segment is
    /// skipped until the retention time has passed since its last outcome, unless space is short.
    pub fn mark_removable_entries(&mut self, wall_ms: u64, is_short_of_space: bool) {
        for (segment, held_segment) in self
            .segments
            .iter()
            .filter(|(_, held_segment)| held_segment.is_progress_read)
        {
            if let Some(log) = self.logs.get(&segment.bucket)
                && self
                    .led_partitions
                    .contains_key(&(segment.bucket, segment.partition))
                && (is_short_of_space
                    || wall_ms.abs_diff(held_segment.last_outcome_ms) >= log.retention_ms)
            {
                self.ledger
                    .mark_removable(*segment, &held_segment.entry_numbers, &log.sinks);
            }
        }

        let Self {
            ledger,
            logs,
            segments,
            led_partitions,
            ..
        } = self;
        ledger.retain(|segment, is_unsaved| {
            let is_led = led_partitions.contains_key(&(segment.bucket, segment.partition))
                && segments.contains_key(&segment);
            is_led || is_unsaved && logs.contains_key(&segment.bucket)
        });
    }

    /// The delivery progress that has not been saved yet. Omits the segments that still await their
    /// quorum read, because that read usually finds their progress already saved.
    pub fn unsaved_progress(&self) -> impl Iterator<Item = (Segment, &DeliveryProgress)> {
        self.ledger.unsaved_progress().filter(|(segment, _)| {
            !self.segments_needing_read.contains(segment) && self.has_log(segment.bucket)
        })
    }

    pub fn on_progress_saved(&mut self, segment: Segment, progress: &DeliveryProgress) {
        self.ledger.mark_saved(segment, progress);
    }

    /// For each log, the total size of the entries that this node holds.
    pub fn bytes_by_log(&self) -> &BTreeMap<BucketId, u64> {
        &self.bytes_by_log
    }

    /// The total size of the held entries that were logged in `hour` (counted from 1970) or later.
    pub fn bytes_since(&self, hour: u64) -> u64 {
        self.segments
            .iter()
            .rev()
            .take_while(|(segment, _)| segment.hour >= hour)
            .map(|(_, held_segment)| held_segment.bytes)
            .sum()
    }

    /// A log's entries on this node, grouped by segment. The oldest segment comes first.
    pub fn held_entries(&self, log: BucketId) -> impl Iterator<Item = (Segment, &EntryNumberSet)> {
        self.segments
            .iter()
            .filter(move |(segment, _)| segment.bucket == log)
            .map(|(segment, held_segment)| (*segment, &held_segment.entry_numbers))
    }

    fn led_segments(&self, log: BucketId) -> impl Iterator<Item = (Segment, &EntryNumberSet)> {
        self.held_entries(log)
            .filter(|(segment, _)| self.is_led(*segment))
    }

    /// Returns up to `limit` waiting entries of the partitions that this node leads, in id order.
    /// If `start_after` is set, only entries with a higher id are returned.
    pub fn waiting_entries(
        &self,
        feed: SinkId,
        log: BucketId,
        start_after: Option<EntryId>,
        limit: usize,
    ) -> Vec<EntryId> {
        let mut ids = Vec::new();
        for (segment, held_numbers) in self.led_segments(log).filter(|(segment, _)| {
            start_after.is_none_or(|start_after| *segment >= start_after.segment)
        }) {
            let waiting = self.ledger.waiting_entries(feed, segment, held_numbers);
            let later_ids = waiting
                .iter()
                .map(|number| EntryId { segment, number })
                .filter(|id| Some(*id) > start_after);
            ids.extend(later_ids.take(limit - ids.len()));
            if ids.len() == limit {
                break;
            }
        }
        ids
    }

    /// The parked entries of the partitions that this node leads, each with the reason for parking
    /// it.
    pub fn parked_entries(
        &self,
        feed: SinkId,
        log: BucketId,
    ) -> impl Iterator<Item = (EntryId, &str)> {
        let segments_with_progress =
            self.led_segments(log)
                .filter_map(|(segment, held_numbers)| {
                    Some((segment, held_numbers, self.ledger.latest_progress(segment)?))
                });
        segments_with_progress.flat_map(move |(segment, held_numbers, progress)| {
            let parked = progress
                .parked_entries(feed)
                .without(&progress.waiting_entries(feed, held_numbers));
            let with_reason = move |number| {
                (
                    EntryId { segment, number },
                    progress.parking_reason(feed, number).unwrap_or_default(),
                )
            };
            parked
                .iter()
                .collect::<Vec<_>>()
                .into_iter()
                .map(with_reason)
        })
    }

    pub fn feed_counts(&self, feed: SinkId, log: BucketId) -> FeedCounts {
        let mut counts = FeedCounts::default();
        let no_progress = DeliveryProgress::default();
        for (segment, held_numbers) in self.led_segments(log) {
            let progress = self.ledger.latest_progress(segment).unwrap_or(&no_progress);
            let waiting = progress.waiting_entries(feed, held_numbers);
            counts.waiting_count += waiting.count();
            counts.parked_count += progress.parked_entries(feed).without(&waiting).count();

            if counts
                .oldest_candidates
                .first()
                .is_none_or(|first| first.segment.hour == segment.hour)
            {
                counts.oldest_candidates.extend(
                    waiting
                        .range_starts()
                        .map(|number| EntryId { segment, number }),
                );
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests;
