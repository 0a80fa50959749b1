//! The tracker turns the change reports of a bucket's owners (replicas) into events for watching
//! clients. If it may have missed a report, it emits a reset, after which clients must discard
//! their cached state.
//!
//! The tracker polls each owner for the keys that have changed there. It does no I/O: its caller,
//! the driver, sends the polls and performs the reads.
//!
//! An acknowledged write is on W (the write quorum) of the N owners. So while N − W + 1 owners of
//! each partition respond without a gap, at least one of them reports the write. A report stays
//! pending until a quorum read has included the reporting owner's copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::feed::{Cursor, FeedPage, KEY_OVERHEAD_BYTES};
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::BucketReplication;
use crate::kv::causal::Context;
use ringfort_base::codec::Blob;
use ringfort_base::id::{NodeId, PartitionId};

/// An owner counts as responsive for this long after a response. This covers the wait of one poll,
/// and one lost poll.
const OWNER_TIMEOUT_MS: u64 = 3500;
/// The first reset waits this long for owners that have not responded yet, because the first
/// response of each owner causes another reset.
const START_WAIT_MS: u64 = 1000;
/// While changes may go unnoticed, clients get a reset this often.
const RESET_EVERY_MS: u64 = 5000;
/// The memory for keys that wait for their read, enough for about 250,000 short ones. Beyond this
/// limit a reset is cheaper than catching up.
const PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;
const CONCURRENT_READS_MAX: usize = 128;
/// The cache of each key's last read has two generations of this size. When the young generation is
/// full, it replaces the old generation. With that cache, the other owners' reports of the same
/// change need no further read.
const LAST_READS_PER_GENERATION: usize = 8192;
/// How often the driver calls [`Tracker::tick`].
pub const TICK_MS: u64 = 250;

/// The owners of one partition, and how many of them must be responsive.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Quorum {
    epoch: u64,
    /// The owners that serve reads. A new owner that is still copying the partition is left out,
    /// because it would report every old key.
    owners: Vec<NodeId>,
    required_count: usize,
}

#[derive(Debug, Default)]
struct Owner {
    cursor: Option<Cursor>,
    responded_ms: Option<u64>,
}

/// What is known of a key that waits for its read.
#[derive(Debug, Clone, Default)]
struct PendingRead {
    /// The owners that reported a change, each with the causal context of its copy.
    reports: Vec<(NodeId, Context)>,
    /// Whether the key is read even without a report.
    is_forced: bool,
    failing_since_ms: Option<u64>,
}

/// The last read of a key.
#[derive(Debug)]
struct LastRead {
    read_context: Context,
    /// The causal context of the last report for which a read found nothing. A read gets an empty
    /// context after a deletion in a strong bucket, or once the tombstone is purged. So only the
    /// owner's report distinguishes such a deletion from the previous deletion.
    deletion_report: Context,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrackerEffect {
    /// Read this key by quorum. The read must fail unless it includes the reporter's copy.
    Read {
        key: Blob,
        reporter: Option<NodeId>,
    },
    Reset,
}

#[derive(Debug)]
pub struct Tracker {
    own_node: NodeId,
    layout_version: u64,
    quorums: Vec<Quorum>,
    owners: BTreeMap<NodeId, Owner>,
    pending: BTreeMap<Blob, PendingRead>,
    pending_bytes: usize,
    /// The keys of `pending` that may be read now, oldest first.
    queue: VecDeque<Blob>,
    /// The keys of `pending` that wait for the next tick.
    deferred_keys: BTreeSet<Blob>,
    /// The reads in progress, each with the reporting owner whose copy it must include.
    reads_in_flight: BTreeMap<Blob, (PendingRead, Option<NodeId>)>,
    last_reads: [BTreeMap<Blob, LastRead>; 2],
    began_ms: u64,
    last_reset_ms: Option<u64>,
    needs_reset: bool,
}

fn pending_key_bytes(key: &Blob) -> usize {
    key.0.len() + 2 * KEY_OVERHEAD_BYTES
}

impl Tracker {
    pub fn new(
        own_node: NodeId,
        layout: &Layout,
        quorum_sizes: BucketReplication,
        now_ms: u64,
    ) -> Self {
        let mut tracker = Self {
            own_node,
            layout_version: 0,
            quorums: Vec::new(),
            owners: BTreeMap::new(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
            queue: VecDeque::new(),
            deferred_keys: BTreeSet::new(),
            reads_in_flight: BTreeMap::new(),
            last_reads: Default::default(),
            began_ms: now_ms,
            last_reset_ms: None,
            needs_reset: true,
        };
        tracker.adopt_layout(layout, quorum_sizes);
        tracker
    }

    /// Updates the owners to poll from the cluster's partition layout. Any change causes a reset.
    pub fn adopt_layout(&mut self, layout: &Layout, quorum_sizes: BucketReplication) {
        let quorums = layout.assignments().map(|(_, assignment)| Quorum {
            epoch: assignment.epoch,
            owners: assignment.read_quorum(quorum_sizes).owners.into_owned(),
            required_count: assignment.covering_owner_count(quorum_sizes),
        });
        let quorums: Vec<Quorum> = quorums.collect();

        self.layout_version = layout.version;
        if quorums != self.quorums {
            let owners: BTreeSet<NodeId> = quorums
                .iter()
                .flat_map(|quorum| &quorum.owners)
                .copied()
                .collect();
            let with_previous_state = |node| (node, self.owners.remove(&node).unwrap_or_default());
            self.owners = owners.into_iter().map(with_previous_state).collect();
            self.quorums = quorums;
            self.needs_reset = true;
        }
    }

    /// The nodes to poll, each with the cursor to send.
    pub fn owners(&self) -> impl Iterator<Item = (NodeId, Option<Cursor>)> {
        self.owners
            .iter()
            .map(|(node, owner)| (*node, owner.cursor))
    }

    /// Handles an owner's response to a poll at `request_cursor`. `watched_partition` returns the
    /// partition of a key if a client watches that key.
    pub fn handle_page(
        &mut self,
        from: NodeId,
        request_cursor: Option<Cursor>,
        page: FeedPage,
        watched_partition: impl Fn(&[u8]) -> Option<PartitionId>,
        now_ms: u64,
    ) {
        let Some(owner) = self
            .owners
            .get_mut(&from)
            .filter(|owner| owner.cursor == request_cursor)
        else {
            return;
        };

        owner.cursor = Some(page.next_cursor);
        // If the owner knows a newer layout, this node may be polling the wrong owners, so the
        // response does not count.
        if page.layout_version <= self.layout_version {
            owner.responded_ms = Some(now_ms);
        }
        self.needs_reset |= page.has_gap;

        for (key, context) in page.changes {
            let quorum = watched_partition(&key.0)
                .and_then(|partition| self.quorums.get(usize::from(partition.0)));
            if quorum.is_some_and(|quorum| quorum.owners.contains(&from))
                && !self.is_covered_by_last_read(&key, &context)
            {
                self.add(
                    key,
                    PendingRead {
                        reports: vec![(from, context)],
                        ..PendingRead::default()
                    },
                );
            }
        }

        if self.pending_bytes > PENDING_BYTES_MAX {
            (
                self.pending,
                self.queue,
                self.deferred_keys,
                self.pending_bytes,
            ) = Default::default();
            self.needs_reset = true;
        }
    }

    /// Schedules a read without a report. It is used after a reset, for the clients that watch
    /// exactly this key.
    pub fn force_read(&mut self, key: Blob) {
        self.add(
            key,
            PendingRead {
                is_forced: true,
                ..PendingRead::default()
            },
        );
    }

    fn add(&mut self, key: Blob, addition: PendingRead) {
        let was_deferred = self.deferred_keys.remove(&key);
        if (was_deferred || !self.pending.contains_key(&key))
            && !self.reads_in_flight.contains_key(&key)
        {
            self.queue.push_back(key.clone());
        }
        self.merge_pending(key, addition);
    }

    fn merge_pending(&mut self, key: Blob, addition: PendingRead) {
        if !self.pending.contains_key(&key) {
            self.pending_bytes += pending_key_bytes(&key);
        }

        let pending = self.pending.entry(key).or_default();
        for (from, context) in addition.reports {
            match pending.reports.iter_mut().find(|(node, _)| *node == from) {
                Some((_, pending_context)) => pending_context.merge(&context),
                None => pending.reports.push((from, context)),
            }
        }

        pending.is_forced |= addition.is_forced;
        pending.failing_since_ms = pending.failing_since_ms.or(addition.failing_since_ms);
    }

    fn last_read_of(&self, key: &Blob) -> Option<&LastRead> {
        self.last_reads
            .iter()
            .find_map(|generation| generation.get(key))
    }

    fn is_covered_by_last_read(&self, key: &Blob, context: &Context) -> bool {
        self.last_read_of(key)
            .is_some_and(|last_read| last_read.read_context.includes(context))
    }

    fn is_responsive(&self, node: NodeId, now_ms: u64) -> bool {
        self.owners
            .get(&node)
            .and_then(|owner| owner.responded_ms)
            .is_some_and(|responded_ms| now_ms < responded_ms + OWNER_TIMEOUT_MS)
    }

    /// Whether a change may go unnoticed now.
    pub fn may_miss_changes(&self, now_ms: u64) -> bool {
        let responsive_owners: BTreeSet<NodeId> = self
            .owners
            .keys()
            .copied()
            .filter(|node| self.is_responsive(*node, now_ms))
            .collect();
        let lacks_owners = |quorum: &Quorum| {
            quorum
                .owners
                .iter()
                .filter(|owner| responsive_owners.contains(owner))
                .count()
                < quorum.required_count
        };

        let retried_reads = self
            .deferred_keys
            .iter()
            .filter_map(|key| self.pending.get(key))
            .chain(self.reads_in_flight.values().map(|(pending, _)| pending));

        self.quorums.iter().any(lacks_owners)
            || retried_reads
                .filter_map(|pending| pending.failing_since_ms)
                .any(|since_ms| now_ms >= since_ms + RESET_EVERY_MS)
    }

    /// The driver must call this every [`TICK_MS`].
    pub fn tick(&mut self, now_ms: u64) {
        let is_reset_due = self
            .last_reset_ms
            .is_some_and(|last_ms| now_ms >= last_ms + RESET_EVERY_MS);
        self.needs_reset |= is_reset_due && self.may_miss_changes(now_ms);
        self.queue.extend(std::mem::take(&mut self.deferred_keys));
    }

    pub fn poll_effect(&mut self, now_ms: u64) -> Option<TrackerEffect> {
        let may_reset = self.last_reset_ms.is_some()
            || now_ms >= self.began_ms + START_WAIT_MS
            || self.owners.values().all(|owner| owner.cursor.is_some());
        if may_reset && std::mem::take(&mut self.needs_reset) {
            self.last_reset_ms = Some(now_ms);
            return Some(TrackerEffect::Reset);
        }

        while self.reads_in_flight.len() < CONCURRENT_READS_MAX {
            let key = self.queue.pop_front()?;
            let Some(mut pending) = self.pending.remove(&key) else {
                continue;
            };
            self.pending_bytes -= pending_key_bytes(&key);

            let is_owner = |node: &NodeId| self.owners.contains_key(node);
            pending.reports.retain(|(node, context)| {
                is_owner(node) && !self.is_covered_by_last_read(&key, context)
            });

            let responsive_owners = pending
                .reports
                .iter()
                .map(|(node, _)| *node)
                .filter(|node| self.is_responsive(*node, now_ms));
            // Prefer this node's copy, which costs no message. After a failure, try the next
            // reporter.
            let reporter = responsive_owners
                .min_by_key(|node| *node != self.own_node || pending.failing_since_ms.is_some());
            if reporter.is_some() || pending.is_forced {
                self.reads_in_flight
                    .insert(key.clone(), (pending, reporter));
                return Some(TrackerEffect::Read { key, reporter });
            }

            // Only unresponsive owners hold the write. It may still be acknowledged, so the read is
            // deferred until one of them responds again.
            if !pending.reports.is_empty() {
                self.deferred_keys.insert(key.clone());
                self.merge_pending(
                    key,
                    PendingRead {
                        failing_since_ms: None,
                        ..pending
                    },
                );
            }
        }
        None
    }

    /// Completes a read and returns whether the key has changed. `read_context` is the causal
    /// context that was read: empty if there is no object, and `None` if the read failed.
    pub fn finish_read(&mut self, key: &Blob, read_context: Option<&Context>, now_ms: u64) -> bool {
        let Some((mut pending, reporter)) = self.reads_in_flight.remove(key) else {
            return false;
        };

        let mut is_change = false;
        let has_new_reports = self.pending.contains_key(key);
        if let Some(read_context) = read_context {
            // A read without a reporter produces no event. Do not record it, or later reports of
            // the same change would be dropped as duplicates.
            if let Some((_, reported_context)) = pending
                .reports
                .iter()
                .find(|(node, _)| Some(*node) == reporter)
            {
                is_change = self.record_read(key, read_context, reported_context);
                pending.reports.retain(|(node, context)| {
                    Some(*node) != reporter && !read_context.includes(context)
                });
            }
            pending.is_forced = false;
            pending.failing_since_ms = None;
        } else {
            pending.failing_since_ms.get_or_insert(now_ms);
            pending
                .reports
                .sort_by_key(|(node, _)| Some(*node) == reporter);
        }

        let needs_another_read = pending.is_forced || !pending.reports.is_empty();
        if read_context.is_none() {
            self.deferred_keys.insert(key.clone());
        } else if needs_another_read || has_new_reports {
            self.queue.push_back(key.clone());
        }
        if needs_another_read {
            self.merge_pending(key.clone(), pending);
        }
        is_change
    }

    /// Records the result of a read, and returns whether it differs from the previous read.
    fn record_read(
        &mut self,
        key: &Blob,
        read_context: &Context,
        reported_context: &Context,
    ) -> bool {
        let unchanged_read = self
            .last_read_of(key)
            .filter(|last| last.read_context == *read_context);
        let mut is_change = unchanged_read.is_none();
        let mut deletion_report = unchanged_read
            .map(|last| last.deletion_report.clone())
            .unwrap_or_default();
        if *read_context == Context::new() && !deletion_report.includes(reported_context) {
            is_change = true;
            deletion_report = reported_context.clone();
        }

        let [young_generation, old_generation] = &mut self.last_reads;
        if young_generation.len() >= LAST_READS_PER_GENERATION {
            *old_generation = std::mem::take(young_generation);
        }
        young_generation.insert(
            key.clone(),
            LastRead {
                read_context: read_context.clone(),
                deletion_report,
            },
        );
        is_change
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ring::fixtures::single_node_layout;
    use crate::kv::fixtures::dot;

    #[test]
    fn each_deletion_causes_one_event_even_if_the_read_finds_no_tombstone() {
        let own_node = NodeId(1);
        let key = Blob(b"k".to_vec().into());
        let layout = single_node_layout();
        let mut tracker = Tracker::new(own_node, &layout, BucketReplication::default(), 0);
        let mut is_change = |counter| {
            let mut context = Context::new();
            context.add(dot(own_node.0, counter));
            let next_cursor = Cursor {
                feed_id: 1,
                position: counter,
            };
            let page = FeedPage {
                changes: vec![(key.clone(), context)],
                next_cursor,
                has_gap: false,
                layout_version: 0,
            };
            let request_cursor = tracker.owners().next().unwrap().1;
            tracker.handle_page(own_node, request_cursor, page, |_| Some(PartitionId(0)), 0);
            while tracker.poll_effect(0).is_some() {}
            tracker.finish_read(&key, Some(&Context::new()), 0)
        };
        assert_eq!([2, 4, 4].map(&mut is_change), [true, true, false]);
    }
}
