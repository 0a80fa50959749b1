//! The tracker turns the change reports of a bucket's owners (replicas) into events for watching
//! clients. If it may have missed a report, it emits a reset, after which clients must discard
//! their cached state.
//!
//! The tracker polls each owner for the keys that have changed there. It does no I/O: its caller,
//! the driver, sends the polls and performs the reads. A response has a *gap* if it may omit
//! changes.
//!
//! An acknowledged write is stored on W (the write quorum) of a partition's N owners. So while at
//! least N − W + 1 owners respond without gaps, one of them reports the write. The tracker then
//! reads the key by quorum. It retries until a read has included the reporting owner's copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::feed::{Cursor, FeedPage, KEY_OVERHEAD_BYTES};
use crate::cluster::ring::layout::Layout;
use crate::cluster::ring::numbers::BucketReplication;
use crate::kv::causal::Context;
use ringfort_base::codec::Blob;
use ringfort_base::id::{NodeId, PartitionId};

/// An owner counts as responsive for this long after a response. This is long enough for one long
/// poll to be lost and for the next one to return.
const OWNER_TIMEOUT_MS: u64 = 3500;
/// How long the first reset waits for every owner to respond. An owner's first response always
/// reports a gap, so without the wait each one would cause another reset.
const FIRST_RESET_WAIT_MS: u64 = 1000;
/// While changes may go unnoticed, clients get a reset this often.
const RESET_INTERVAL_MS: u64 = 5000;
/// The memory limit for keys with a pending read: about 250,000 short keys. Beyond this limit, a
/// reset is cheaper than reading them all.
const PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;
const CONCURRENT_READS_MAX: usize = 128;
/// The capacity of each of the two generations of `Tracker::last_reads`. When the young generation
/// is full, it replaces the old one.
const LAST_READS_PER_GENERATION: usize = 8192;
/// How often the driver calls [`Tracker::tick`].
pub const TICK_MS: u64 = 250;

/// The owners of one partition, and how many of them must be responsive.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PartitionQuorum {
    /// The version of the partition's owner assignment.
    epoch: u64,
    /// The owners that serve reads. This excludes a new owner that is still copying the partition,
    /// because that owner would report every copied key as changed.
    owners: Vec<NodeId>,
    required_owner_count: usize,
}

#[derive(Debug, Default)]
struct OwnerState {
    cursor: Option<Cursor>,
    last_response_ms: Option<u64>,
}

/// The state of a key that is waiting to be read.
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
    /// If the read found no object, the causal context that an owner reported for the key's
    /// deletion. Otherwise empty.
    ///
    /// A read finds no object for a deleted key if the bucket is strongly consistent or the
    /// tombstone is purged. `read_context` is then empty, so only this field distinguishes one
    /// deletion from the next.
    deletion_context: Context,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrackerEffect {
    /// Read this key by quorum. `reporter` is an owner that reported the change, and the read must
    /// fail unless it includes that owner's copy.
    Read {
        key: Blob,
        reporter: Option<NodeId>,
    },
    Reset,
}

#[derive(Debug)]
pub struct Tracker {
    local_node: NodeId,
    layout_version: u64,
    quorums: Vec<PartitionQuorum>,
    owners: BTreeMap<NodeId, OwnerState>,
    pending_reads: BTreeMap<Blob, PendingRead>,
    pending_bytes: usize,
    /// The keys of `pending_reads` that may be read now, oldest first.
    ready_keys: VecDeque<Blob>,
    /// The keys of `pending_reads` that wait for the next tick.
    deferred_keys: BTreeSet<Blob>,
    /// The reads in progress, each with the reporting owner whose copy it must include.
    reads_in_flight: BTreeMap<Blob, (PendingRead, Option<NodeId>)>,
    /// A cache that avoids a second read when several owners report the same change. It holds the
    /// young generation, then the old one.
    last_reads: [BTreeMap<Blob, LastRead>; 2],
    started_at_ms: u64,
    last_reset_ms: Option<u64>,
    needs_reset: bool,
}

fn pending_key_bytes(key: &Blob) -> usize {
    key.0.len() + 2 * KEY_OVERHEAD_BYTES
}

impl Tracker {
    pub fn new(
        local_node: NodeId,
        layout: &Layout,
        replication: BucketReplication,
        now_ms: u64,
    ) -> Self {
        let mut tracker = Self {
            local_node,
            layout_version: 0,
            quorums: Vec::new(),
            owners: BTreeMap::new(),
            pending_reads: BTreeMap::new(),
            pending_bytes: 0,
            ready_keys: VecDeque::new(),
            deferred_keys: BTreeSet::new(),
            reads_in_flight: BTreeMap::new(),
            last_reads: Default::default(),
            started_at_ms: now_ms,
            last_reset_ms: None,
            needs_reset: true,
        };
        tracker.adopt_layout(layout, replication);
        tracker
    }

    /// Updates the set of owners to poll, using the cluster's partition layout. A change in any
    /// partition's quorum causes a reset.
    pub fn adopt_layout(&mut self, layout: &Layout, replication: BucketReplication) {
        let quorums = layout.assignments().map(|(_, assignment)| PartitionQuorum {
            epoch: assignment.epoch,
            owners: assignment.read_quorum(replication).owners.into_owned(),
            required_owner_count: assignment.covering_owner_count(replication),
        });
        let quorums: Vec<PartitionQuorum> = quorums.collect();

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

    /// Handles an owner's response to a poll at `request_cursor`. `partition_if_watched` returns
    /// the partition of a key if a client watches that key.
    pub fn handle_page(
        &mut self,
        owner_id: NodeId,
        request_cursor: Option<Cursor>,
        page: FeedPage,
        partition_if_watched: impl Fn(&[u8]) -> Option<PartitionId>,
        now_ms: u64,
    ) {
        let Some(owner) = self
            .owners
            .get_mut(&owner_id)
            .filter(|owner| owner.cursor == request_cursor)
        else {
            return;
        };

        owner.cursor = Some(page.next_cursor);
        // A newer layout in the response means that this node's layout is outdated, and that this
        // node may be polling the wrong owners. So do not count such an owner as responsive.
        if page.layout_version <= self.layout_version {
            owner.last_response_ms = Some(now_ms);
        }
        self.needs_reset |= page.has_gap;

        for (key, context) in page.changes {
            let quorum = partition_if_watched(&key.0)
                .and_then(|partition| self.quorums.get(usize::from(partition.0)));
            if quorum.is_some_and(|quorum| quorum.owners.contains(&owner_id))
                && !self.is_covered_by_last_read(&key, &context)
            {
                self.schedule_read(
                    key,
                    PendingRead {
                        reports: vec![(owner_id, context)],
                        ..PendingRead::default()
                    },
                );
            }
        }

        if self.pending_bytes > PENDING_BYTES_MAX {
            (
                self.pending_reads,
                self.ready_keys,
                self.deferred_keys,
                self.pending_bytes,
            ) = Default::default();
            self.needs_reset = true;
        }
    }

    /// Schedules a read of a key that no owner has reported. After a reset, the driver calls this
    /// for each key that a client watches individually.
    pub fn force_read(&mut self, key: Blob) {
        self.schedule_read(
            key,
            PendingRead {
                is_forced: true,
                ..PendingRead::default()
            },
        );
    }

    fn schedule_read(&mut self, key: Blob, new_read: PendingRead) {
        let was_deferred = self.deferred_keys.remove(&key);
        if (was_deferred || !self.pending_reads.contains_key(&key))
            && !self.reads_in_flight.contains_key(&key)
        {
            self.ready_keys.push_back(key.clone());
        }
        self.merge_pending(key, new_read);
    }

    fn merge_pending(&mut self, key: Blob, new_read: PendingRead) {
        if !self.pending_reads.contains_key(&key) {
            self.pending_bytes += pending_key_bytes(&key);
        }

        let pending_read = self.pending_reads.entry(key).or_default();
        for (reporter, context) in new_read.reports {
            match pending_read
                .reports
                .iter_mut()
                .find(|(node, _)| *node == reporter)
            {
                Some((_, pending_context)) => pending_context.merge(&context),
                None => pending_read.reports.push((reporter, context)),
            }
        }

        pending_read.is_forced |= new_read.is_forced;
        pending_read.failing_since_ms = pending_read.failing_since_ms.or(new_read.failing_since_ms);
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
            .and_then(|owner| owner.last_response_ms)
            .is_some_and(|last_response_ms| now_ms < last_response_ms + OWNER_TIMEOUT_MS)
    }

    /// Whether a change may go unnoticed now.
    pub fn may_miss_changes(&self, now_ms: u64) -> bool {
        let responsive_owners: BTreeSet<NodeId> = self
            .owners
            .keys()
            .copied()
            .filter(|node| self.is_responsive(*node, now_ms))
            .collect();
        let lacks_owners = |quorum: &PartitionQuorum| {
            quorum
                .owners
                .iter()
                .filter(|owner| responsive_owners.contains(owner))
                .count()
                < quorum.required_owner_count
        };

        let retried_reads = self
            .deferred_keys
            .iter()
            .filter_map(|key| self.pending_reads.get(key))
            .chain(
                self.reads_in_flight
                    .values()
                    .map(|(pending_read, _)| pending_read),
            );

        self.quorums.iter().any(lacks_owners)
            || retried_reads
                .filter_map(|pending_read| pending_read.failing_since_ms)
                .any(|since_ms| now_ms >= since_ms + RESET_INTERVAL_MS)
    }

    /// The driver must call this every [`TICK_MS`].
    pub fn tick(&mut self, now_ms: u64) {
        let is_reset_due = self
            .last_reset_ms
            .is_some_and(|last_reset_ms| now_ms >= last_reset_ms + RESET_INTERVAL_MS);
        self.needs_reset |= is_reset_due && self.may_miss_changes(now_ms);
        self.ready_keys
            .extend(std::mem::take(&mut self.deferred_keys));
    }

    pub fn poll_effect(&mut self, now_ms: u64) -> Option<TrackerEffect> {
        let may_reset = self.last_reset_ms.is_some()
            || now_ms >= self.started_at_ms + FIRST_RESET_WAIT_MS
            || self.owners.values().all(|owner| owner.cursor.is_some());
        if may_reset && std::mem::take(&mut self.needs_reset) {
            self.last_reset_ms = Some(now_ms);
            return Some(TrackerEffect::Reset);
        }

        while self.reads_in_flight.len() < CONCURRENT_READS_MAX {
            let key = self.ready_keys.pop_front()?;
            let Some(mut pending_read) = self.pending_reads.remove(&key) else {
                continue;
            };
            self.pending_bytes -= pending_key_bytes(&key);

            let is_owner = |node: &NodeId| self.owners.contains_key(node);
            pending_read.reports.retain(|(node, context)| {
                is_owner(node) && !self.is_covered_by_last_read(&key, context)
            });

            let responsive_reporters = pending_read
                .reports
                .iter()
                .map(|(node, _)| *node)
                .filter(|node| self.is_responsive(*node, now_ms));
            // Prefer this node's copy, which needs no network request. After a failed read, take
            // the first reporter in the list: `finish_read` has moved the failed reporter to the
            // end.
            let reporter = responsive_reporters.min_by_key(|node| {
                *node != self.local_node || pending_read.failing_since_ms.is_some()
            });
            if reporter.is_some() || pending_read.is_forced {
                self.reads_in_flight
                    .insert(key.clone(), (pending_read, reporter));
                return Some(TrackerEffect::Read { key, reporter });
            }

            // Any remaining reports come from unresponsive owners. Keep them, because the reported
            // write may still succeed. Defer the read until one of those owners responds again.
            if !pending_read.reports.is_empty() {
                self.deferred_keys.insert(key.clone());
                self.merge_pending(
                    key,
                    PendingRead {
                        failing_since_ms: None,
                        ..pending_read
                    },
                );
            }
        }
        None
    }

    /// Completes a read and returns whether the key has changed. `read_context` is the causal
    /// context that was read: empty if there is no object, and `None` if the read failed.
    pub fn finish_read(&mut self, key: &Blob, read_context: Option<&Context>, now_ms: u64) -> bool {
        let Some((mut pending_read, reporter)) = self.reads_in_flight.remove(key) else {
            return false;
        };

        let mut has_changed = false;
        let has_new_reports = self.pending_reads.contains_key(key);
        if let Some(read_context) = read_context {
            // Cache the read only if it has a reporter. A forced read without one produces no
            // event. If it were cached, a later report of the change would be dropped as a
            // duplicate, and no client would be notified.
            if let Some((_, reported_context)) = pending_read
                .reports
                .iter()
                .find(|(node, _)| Some(*node) == reporter)
            {
                has_changed = self.record_read(key, read_context, reported_context);
                pending_read.reports.retain(|(node, context)| {
                    Some(*node) != reporter && !read_context.includes(context)
                });
            }
            pending_read.is_forced = false;
            pending_read.failing_since_ms = None;
        } else {
            pending_read.failing_since_ms.get_or_insert(now_ms);
            pending_read
                .reports
                .sort_by_key(|(node, _)| Some(*node) == reporter);
        }

        let needs_another_read = pending_read.is_forced || !pending_read.reports.is_empty();
        if read_context.is_none() {
            self.deferred_keys.insert(key.clone());
        } else if needs_another_read || has_new_reports {
            self.ready_keys.push_back(key.clone());
        }
        if needs_another_read {
            self.merge_pending(key.clone(), pending_read);
        }
        has_changed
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
            .filter(|last_read| last_read.read_context == *read_context);
        let mut has_changed = unchanged_read.is_none();
        let mut deletion_context = unchanged_read
            .map(|last_read| last_read.deletion_context.clone())
            .unwrap_or_default();
        if *read_context == Context::new() && !deletion_context.includes(reported_context) {
            has_changed = true;
            deletion_context = reported_context.clone();
        }

        let [young_generation, old_generation] = &mut self.last_reads;
        if young_generation.len() >= LAST_READS_PER_GENERATION {
            *old_generation = std::mem::take(young_generation);
        }
        young_generation.insert(
            key.clone(),
            LastRead {
                read_context: read_context.clone(),
                deletion_context,
            },
        );
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ring::fixtures::single_node_layout;
    use crate::kv::fixtures::dot;

    #[test]
    fn each_deletion_causes_one_event_even_if_the_read_finds_no_tombstone() {
        let local_node = NodeId(1);
        let key = Blob(b"k".to_vec().into());
        let layout = single_node_layout();
        let mut tracker = Tracker::new(local_node, &layout, BucketReplication::default(), 0);
        let mut is_reported_as_change = |counter| {
            let mut context = Context::new();
            context.add(dot(local_node.0, counter));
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
            tracker.handle_page(
                local_node,
                request_cursor,
                page,
                |_| Some(PartitionId(0)),
                0,
            );
            while tracker.poll_effect(0).is_some() {}
            tracker.finish_read(&key, Some(&Context::new()), 0)
        };
        assert_eq!(
            [2, 4, 4].map(&mut is_reported_as_change),
            [true, true, false]
        );
    }
}
