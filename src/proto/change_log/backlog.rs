//! One node's view of its logs: which entries it holds, which partitions it sends, and what goes
//! out next. It keeps ranges of numbers instead of entries, so its size grows with the hours of a
//! backlog and not with its changes.

use std::collections::{BTreeMap, BTreeSet};

use super::entry::{EntryId, Segment, Sinks, Slot};
use super::progress::{DeliveryOutcome, DeliveryProgress, Ledger};
use super::tally::Tally;
use crate::sink_id::SinkId;
use ringfort_base::id::{BucketId, PartitionId};

/// How long a node waits before it sends a partition that it has taken over. Meanwhile the former
/// sender stops and saves.
pub const TAKEOVER_MS: u64 = 2000;
/// Long enough for a sender to pass all partitions of a bucket that cannot be sent.
const POSTPONED_MS: u64 = 5000;
/// An entry that has failed alone waits longer than its partition, so that later entries are sent
/// first.
const ENTRY_BACKOFF_MS: u64 = 3 * POSTPONED_MS;
/// The most leases, open or confirmed, for one sink on one node.
const LEASES_MAX: usize = 256;

/// A log, as the control state describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// The name of the bucket whose changes it holds.
    pub of: String,
    pub id: BucketId,
    pub sinks: Sinks,
    /// The longest `keep` of its sinks.
    pub keep_ms: u64,
}

/// An entry on its way to a sink.
pub type Item = (SinkId, EntryId);

/// The entries of one segment that are on this node's disk.
#[derive(Debug, Default)]
struct HeldSegment {
    held: Tally,
    bytes: u64,
    /// Whether the progress was read by quorum since this node began to send the segment.
    is_read: bool,
    /// When an entry last got an outcome, by the wall clock.
    active_ms: u64,
}

#[derive(Debug)]
struct Lease {
    items: Vec<Item>,
    until_ms: u64,
}

/// What waits for one sink in the partitions that this node leads.
#[derive(Debug, Default)]
pub struct Count {
    pub waiting: u64,
    pub parked: u64,
    /// The oldest waiting entry is one of these.
    pub oldest: Vec<EntryId>,
}

#[derive(Debug, Default)]
pub struct Backlog {
    logs: BTreeMap<BucketId, Log>,
    /// An entry may arrive before this node learns of its log. Only an unknown log below this id is
    /// a removed one.
    next_log: Option<BucketId>,
    segments: BTreeMap<Segment, HeldSegment>,
    bytes: BTreeMap<BucketId, u64>,
    /// The partitions of which this node is the first live owner, and from when it may send them,
    /// by the steady clock.
    leads: BTreeMap<(BucketId, PartitionId), u64>,
    ledger: Ledger,
    /// Segments whose objects changed on this node's disk.
    changed: BTreeSet<Segment>,
    /// Segments that hold entries which are done.
    sweeps: BTreeMap<Segment, Tally>,
    /// Led segments that wait for a quorum read.
    unread: BTreeSet<Segment>,
    /// For each sink, the led segments in which something may wait.
    open: BTreeMap<SinkId, BTreeSet<Segment>>,
    leases: BTreeMap<String, BTreeMap<u64, Lease>>,
    /// For each sink, which of its buckets comes first in the next batch.
    rotations: BTreeMap<String, usize>,
    /// Until when each partition is postponed for a sink, by the steady clock.
    postponed: BTreeMap<(SinkId, PartitionId), u64>,
    backoffs: BTreeMap<Item, u64>,
}

impl Backlog {
    /// Adopts the current logs and the partitions that this node leads. `leads` has the time from
    /// which a newly led partition may be sent.
    pub fn arrange(
        &mut self,
        logs: BTreeMap<BucketId, Log>,
        next_log: BucketId,
        mut leads: BTreeMap<(BucketId, PartitionId), u64>,
    ) {
        for (partition, from_ms) in &mut leads {
            if let Some(known_ms) = self.leads.get(partition) {
                *from_ms = *known_ms;
            }
        }

        if (&logs, &leads) == (&self.logs, &self.leads) {
            return;
        }

        self.next_log = Some(next_log);
        let exists = |log: &BucketId| logs.contains_key(log) || *log >= next_log;
        self.segments.retain(|segment, _| exists(&segment.bucket));
        self.bytes.retain(|log, _| exists(log));

        let before = std::mem::replace(&mut self.leads, leads);
        self.logs = logs;
        self.open = BTreeMap::new();
        self.unread = BTreeSet::new();

        for segment in self.segments.keys().copied().collect::<Vec<_>>() {
            if !before.contains_key(&(segment.bucket, segment.partition)) {
                self.segments.entry(segment).or_default().is_read = false;
                if self.leads(segment) {
                    self.changed.insert(segment);
                }
            }
            self.reopen(segment);
        }
    }

    pub fn knows(&self, log: BucketId) -> bool {
        self.logs.contains_key(&log)
    }

    fn leads(&self, segment: Segment) -> bool {
        self.leads
            .contains_key(&(segment.bucket, segment.partition))
    }

    fn reopen(&mut self, segment: Segment) {
        if !self.leads(segment) {
            return;
        }
        let Some(held_segment) = self.segments.get(&segment) else {
            return;
        };

        if !held_segment.is_read {
            self.unread.insert(segment);
        }
        if let Some(log) = self.logs.get(&segment.bucket) {
            for sink in log.sinks.iter() {
                self.open.entry(sink).or_default().insert(segment);
            }
        }
    }

    /// Records that this node's disk holds an object of this size in this slot.
    pub fn stored(&mut self, slot: Slot, bytes: u64) {
        let segment = match slot {
            Slot::Progress(segment) if self.segments.contains_key(&segment) => segment,
            Slot::Progress(_) => return,
            Slot::Entry(id)
                if !self.knows(id.segment.bucket) && Some(id.segment.bucket) < self.next_log =>
            {
                return;
            }
            Slot::Entry(EntryId { segment, number }) => {
                let held_segment = self.segments.entry(segment).or_default();
                if !held_segment.held.contains(number) {
                    held_segment.held.add(number);
                    held_segment.bytes += bytes;
                    *self.bytes.entry(segment.bucket).or_default() += bytes;
                }
                self.reopen(segment);
                segment
            }
        };
        self.changed.insert(segment);
    }

    /// Records that this node's disk no longer holds this entry, which is assumed to be of average
    /// size.
    pub fn removed(&mut self, EntryId { segment, number }: EntryId) {
        let Some(held_segment) = self
            .segments
            .get_mut(&segment)
            .filter(|held_segment| held_segment.held.contains(number))
        else {
            return;
        };

        let bytes = held_segment.bytes / held_segment.held.count();
        held_segment.held.remove(number);
        held_segment.bytes -= bytes;
        self.bytes
            .entry(segment.bucket)
            .and_modify(|all| *all -= bytes);

        if held_segment.held.is_empty() {
            self.segments.remove(&segment);
            self.unread.remove(&segment);
        }
    }

    /// Segments to pass to [`Self::learn`].
    pub fn take_changed(&mut self) -> BTreeSet<Segment> {
        std::mem::take(&mut self.changed)
    }

    /// Merges the progress that this node's disk holds, and schedules the removal of the entries
    /// that are done.
    pub fn learn(&mut self, segment: Segment, stored: &DeliveryProgress) {
        let Some(done) = self
            .segments
            .get(&segment)
            .map(|held_segment| held_segment.held.common(stored.done()))
        else {
            return;
        };

        if !done.is_empty() {
            self.sweeps.insert(segment, done);
        }
        if self.leads(segment) {
            self.ledger.learn(segment, stored);
            self.reopen(segment);
        }
    }

    /// Entries to remove from this node's disk. If that fails, pass their segment to
    /// [`Self::recheck_segment`].
    pub fn take_done(&mut self) -> Option<(Segment, Tally)> {
        self.sweeps.pop_first()
    }

    pub fn recheck_segment(&mut self, segment: Segment) {
        self.changed.insert(segment);
    }

    /// Segments to pass to [`Self::read`], the oldest first.
    pub fn unread(&self, now_ms: u64) -> impl Iterator<Item = Segment> {
        let is_due = move |segment: &Segment| {
            self.leads
                .get(&(segment.bucket, segment.partition))
                .is_some_and(|from| *from <= now_ms)
        };
        self.unread.iter().copied().filter(is_due)
    }

    /// Takes the progress from a quorum read, and its write time. Without it a node that was away
    /// would resend what others sent.
    pub fn read(&mut self, segment: Segment, progress: &DeliveryProgress, written_ms: u64) {
        let Some(held_segment) = self.segments.get_mut(&segment) else {
            return;
        };
        if !self.unread.remove(&segment) {
            return;
        }

        held_segment.is_read = true;
        held_segment.active_ms = written_ms;
        self.ledger.learn(segment, progress);
        self.ledger.saved(segment, progress);
    }

    /// The oldest waiting entries of each of a sink's buckets that are neither leased nor in
    /// `skipped`. The buckets take turns, so one whose entries cannot be sent starves no other.
    pub fn next(
        &mut self,
        sink: &str,
        feeds: &[SinkId],
        limit: usize,
        skipped: &[Item],
        now_ms: u64,
    ) -> Vec<Item> {
        let mut excluded: BTreeMap<(SinkId, Segment), Tally> = BTreeMap::new();
        let leases = self.leases.get(sink).into_iter().flat_map(BTreeMap::values);
        let leased = leases
            .filter(|lease| now_ms < lease.until_ms)
            .flat_map(|lease| &lease.items);
        self.backoffs.retain(|_, until_ms| now_ms < *until_ms);
        for (feed, id) in leased.chain(skipped).chain(self.backoffs.keys()) {
            excluded
                .entry((*feed, id.segment))
                .or_default()
                .add(id.number);
        }

        self.postponed.retain(|_, until_ms| now_ms < *until_ms);
        let mut queues: Vec<_> = feeds
            .iter()
            .map(|feed| self.oldest(*feed, limit, &excluded))
            .collect();
        queues.retain(|queue| !queue.is_empty());

        let rotation = self.rotations.entry(sink.to_owned()).or_default();
        *rotation = rotation.wrapping_add(1);
        let first = rotation.checked_rem(queues.len()).unwrap_or(0);
        queues.rotate_left(first);
        let rounds = queues.iter().map(Vec::len).max().unwrap_or(0);
        (0..rounds)
            .flat_map(|nth| queues.iter().filter_map(move |queue| queue.get(nth)))
            .copied()
            .take(limit)
            .collect()
    }

    fn oldest(
        &mut self,
        feed: SinkId,
        limit: usize,
        excluded: &BTreeMap<(SinkId, Segment), Tally>,
    ) -> Vec<Item> {
        let open = self.open.entry(feed).or_default();
        let is_due = |segment: &Segment| {
            !self.unread.contains(segment)
                && !self.postponed.contains_key(&(feed, segment.partition))
        };

        let mut items = Vec::new();
        let mut closed = Vec::new();
        for segment in open.iter().copied().filter(is_due) {
            let held = self
                .segments
                .get(&segment)
                .map(|held_segment| &held_segment.held);
            let waiting = held
                .map(|held| self.ledger.waiting(feed, segment, held))
                .unwrap_or_default();
            if waiting.is_empty() {
                closed.push(segment);
            }

            let free = waiting.without(excluded.get(&(feed, segment)).unwrap_or(&Tally::default()));
            items.extend(
                free.iter()
                    .take(limit - items.len())
                    .map(|number| (feed, EntryId { segment, number })),
            );
            if items.len() == limit {
                break;
            }
        }

        for segment in &closed {
            open.remove(segment);
        }
        items
    }

    /// Lets other entries pass this one, which cannot be sent now. The usual cause is a missing
    /// owner, so its whole partition waits.
    pub fn postpone(&mut self, (feed, id): Item, now_ms: u64) {
        self.postponed
            .insert((feed, id.segment.partition), now_ms + POSTPONED_MS);
    }

    /// Whether this node has to send this entry.
    pub fn is_waiting(&self, (feed, EntryId { segment, number }): Item) -> bool {
        let is_held = self
            .segments
            .get(&segment)
            .is_some_and(|held_segment| held_segment.held.contains(number));
        is_held
            && self.leads(segment)
            && !self
                .ledger
                .waiting(feed, segment, &Tally::from_iter([number]))
                .is_empty()
    }

    /// Returns the entries of a lease, or `None` if the lease is unknown.
    pub fn leased(&self, sink: &str, id: u64) -> Option<&[Item]> {
        Some(&self.leases.get(sink)?.get(&id)?.items)
    }

    /// Takes entries out of a lease and postpones them, so that its confirmation leaves them
    /// waiting.
    pub fn withhold(&mut self, sink: &str, id: u64, items: &[Item], now_ms: u64) {
        if let Some(lease) = self
            .leases
            .get_mut(sink)
            .and_then(|leases| leases.get_mut(&id))
        {
            if let ([alone], [_]) = (items, lease.items.as_slice()) {
                self.backoffs.insert(*alone, now_ms + ENTRY_BACKOFF_MS);
            }
            lease.items.retain(|item| !items.contains(item));
        }

        for item in items {
            self.postpone(*item, now_ms);
        }
    }

    /// Leases entries to a consumer. Returns false if too many leases are open.
    pub fn lease(
        &mut self,
        sink: &str,
        id: u64,
        items: Vec<Item>,
        now_ms: u64,
        until_ms: u64,
    ) -> bool {
        let leases = self.leases.entry(sink.to_owned()).or_default();
        // Ended leases stay as long as there is room, so that a late or repeated confirmation
        // counts.
        if leases.len() >= LEASES_MAX {
            let ended = leases
                .iter()
                .filter(|(_, lease)| lease.until_ms <= now_ms)
                .min_by_key(|(_, lease)| lease.until_ms);
            let Some(ended) = ended.map(|(id, _)| *id) else {
                return false;
            };
            leases.remove(&ended);
        }

        leases.insert(id, Lease { items, until_ms });
        true
    }

    /// Ends a lease and returns its remaining entries, or `None` if the lease is unknown.
    pub fn end_lease(&mut self, sink: &str, id: u64, now_ms: u64) -> Option<Vec<Item>> {
        let lease = self.leases.get_mut(sink)?.get_mut(&id)?;
        lease.until_ms = now_ms;
        Some(std::mem::take(&mut lease.items))
    }

    pub fn keep_leases_of(&mut self, exists: impl Fn(&str) -> bool) {
        self.leases.retain(|sink, _| exists(sink));
        self.rotations.retain(|sink, _| exists(sink));
    }

    pub fn record(
        &mut self,
        (sink, id): Item,
        outcome: DeliveryOutcome,
        reason: &str,
        wall_ms: u64,
    ) {
        self.ledger.record(sink, id, outcome, reason);
        self.segments
            .entry(id.segment)
            .and_modify(|held_segment| held_segment.active_ms = wall_ms);
    }

    /// Marks as done what no sink needs and `keep` no longer protects. A log that is short of space
    /// keeps nothing.
    pub fn retire(&mut self, wall_ms: u64, is_short: bool) {
        for (segment, held_segment) in self
            .segments
            .iter()
            .filter(|(_, held_segment)| held_segment.is_read)
        {
            if let Some(log) = self.logs.get(&segment.bucket)
                && self
                    .leads
                    .contains_key(&(segment.bucket, segment.partition))
                && (is_short || wall_ms.abs_diff(held_segment.active_ms) >= log.keep_ms)
            {
                self.ledger.retire(*segment, &held_segment.held, &log.sinks);
            }
        }

        let Self {
            ledger,
            logs,
            segments,
            leads,
            ..
        } = self;
        ledger.retain(|segment, is_unsaved| {
            let is_led = leads.contains_key(&(segment.bucket, segment.partition))
                && segments.contains_key(&segment);
            is_led || is_unsaved && logs.contains_key(&segment.bucket)
        });
    }

    /// Omits segments that wait for a quorum read, which usually shows them as saved.
    pub fn unsaved(&self) -> impl Iterator<Item = (Segment, &DeliveryProgress)> {
        self.ledger
            .unsaved()
            .filter(|(segment, _)| !self.unread.contains(segment) && self.knows(segment.bucket))
    }

    pub fn saved(&mut self, segment: Segment, progress: &DeliveryProgress) {
        self.ledger.saved(segment, progress);
    }

    /// Bytes of each log.
    pub fn bytes(&self) -> &BTreeMap<BucketId, u64> {
        &self.bytes
    }

    /// Bytes of the entries that were logged from this hour on.
    pub fn bytes_since(&self, hour: u64) -> u64 {
        self.segments
            .iter()
            .rev()
            .take_while(|(segment, _)| segment.hour >= hour)
            .map(|(_, held_segment)| held_segment.bytes)
            .sum()
    }

    /// What this node holds of a log, the oldest first.
    pub fn held(&self, log: BucketId) -> impl Iterator<Item = (Segment, &Tally)> {
        self.segments
            .iter()
            .filter(move |(segment, _)| segment.bucket == log)
            .map(|(segment, held_segment)| (*segment, &held_segment.held))
    }

    fn led(&self, log: BucketId) -> impl Iterator<Item = (Segment, &Tally)> {
        self.held(log).filter(|(segment, _)| self.leads(*segment))
    }

    /// The waiting entries after `after` in the partitions that this node leads, in the order of
    /// their ids.
    pub fn waiting(
        &self,
        feed: SinkId,
        log: BucketId,
        after: Option<EntryId>,
        limit: usize,
    ) -> Vec<EntryId> {
        let mut ids = Vec::new();
        for (segment, held) in self
            .led(log)
            .filter(|(segment, _)| after.is_none_or(|after| *segment >= after.segment))
        {
            let waiting = self.ledger.waiting(feed, segment, held);
            let later = waiting
                .iter()
                .map(|number| EntryId { segment, number })
                .filter(|id| Some(*id) > after);
            ids.extend(later.take(limit - ids.len()));
            if ids.len() == limit {
                break;
            }
        }
        ids
    }

    /// The parked entries of the partitions that this node leads, with their reasons.
    pub fn parked(&self, feed: SinkId, log: BucketId) -> impl Iterator<Item = (EntryId, &str)> {
        let known = self
            .led(log)
            .filter_map(|(segment, held)| Some((segment, held, self.ledger.known(segment)?)));
        known.flat_map(move |(segment, held, progress)| {
            let parked = progress.parked(feed).without(&progress.waiting(feed, held));
            let with_reason = move |number| {
                (
                    EntryId { segment, number },
                    progress.reason(feed, number).unwrap_or_default(),
                )
            };
            parked
                .iter()
                .collect::<Vec<_>>()
                .into_iter()
                .map(with_reason)
        })
    }

    pub fn count(&self, feed: SinkId, log: BucketId) -> Count {
        let mut count = Count::default();
        let nothing = DeliveryProgress::default();
        for (segment, held) in self.led(log) {
            let progress = self.ledger.known(segment).unwrap_or(&nothing);
            let waiting = progress.waiting(feed, held);
            count.waiting += waiting.count();
            count.parked += progress.parked(feed).without(&waiting).count();

            if count
                .oldest
                .first()
                .is_none_or(|first| first.segment.hour == segment.hour)
            {
                count
                    .oldest
                    .extend(waiting.firsts().map(|number| EntryId { segment, number }));
            }
        }
        count
    }
}

#[cfg(test)]
mod tests;
