//! Prepares a partition for a refill. After this node has lost data, a refill copies the partition
//! back from the other owners (the sources).
//!
//! Stale local objects are replaced with the sources' copies, rather than merged with them. The
//! sources may have deleted those keys and purged their tombstones, so a merge would resurrect the
//! deleted values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::handoff::pull::{PartitionTransfer, PullSlot, limit_rate};
use crate::handoff::{DROP_RETRY_DELAY, Handoff};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::HANDOFF_BUSY_PAUSE;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::cluster::handoff::RETRY_PAUSE_MS;
use ringfort_proto::cluster::ring::sources::MergeSources;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::object::merge::merge;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{Request, Response, ResponseFrame};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::StoreError;

/// The sources' copies of a list of keys.
pub(super) struct SourceCopies {
    /// How many keys, counted from the start of the list, are covered by every source's response. A
    /// response covers fewer keys than requested if it reaches the page size limit.
    pub covered_count: usize,
    /// For each key, the merge of the sources' copies.
    pub merged_objects: BTreeMap<IndexKey, Object>,
    /// The lowest purge floor among the sources. A purge floor is a number that rises with each
    /// tombstone purge. It lets a node refuse copies that were read before a purge.
    pub purge_floor: u64,
}

impl PartitionTransfer {
    /// Replaces the partition's stale objects, which are those that differ from every source's
    /// copy. Each is replaced with the merge of those copies, or removed if no source has one. A
    /// replacement is a single write, so a failing source cannot leave the key missing.
    ///
    /// Skips a bucket if this node does not own it in this partition, or may hold the only copy of
    /// an acknowledged write to it. Skips the whole partition if too few sources remain for a
    /// complete refill. Skipping may resurrect a deleted value, but it loses no acknowledged value.
    ///
    /// Returns whether the transfer of the partition may begin: false after an error or
    /// cancellation.
    pub(super) async fn replace_stale_objects(
        &self,
        sources: &MergeSources,
        slot: &mut PullSlot<'_>,
    ) -> bool {
        let assignment = self.view.assignment(self.partition);
        let durability = &self.handoff.durability;
        if durability
            .partial_refill_sources(&self.view, assignment)
            .is_some()
        {
            return true;
        }

        let local_node = self.handoff.cluster.identity.node;
        for bucket in self.view.state.buckets.values() {
            let is_refillable = assignment.is_owner(local_node, bucket.replication)
                && assignment.is_copy_redundant(local_node, bucket.replication);
            if !is_refillable {
                continue;
            }

            let kind = bucket.definition.kind;
            match self
                .replace_stale_objects_in_bucket(bucket.id, kind, sources, slot)
                .await
            {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) => {
                    tracing::warn!(partition = %self.partition, %error, "the refill cannot replace stale objects");
                    slot.sleep(DROP_RETRY_DELAY).await;
                    return false;
                }
            }
        }
        true
    }

    /// Replaces the stale objects of one bucket, page by page. Returns false if the pull is
    /// cancelled.
    async fn replace_stale_objects_in_bucket(
        &self,
        bucket: BucketId,
        kind: Kind,
        sources: &MergeSources,
        slot: &mut PullSlot<'_>,
    ) -> Result<bool, NodeError> {
        let mut cursor = None;
        let mut stale_keys = Vec::new();

        while slot.acquire().await.is_some() {
            if stale_keys.is_empty() {
                let keys = self
                    .handoff
                    .page_of_keys(self.partition, bucket, cursor.clone())
                    .await?;
                if keys.is_empty() {
                    return Ok(true);
                }
                if let Some(digests) = self.fetch_digests(sources, &keys).await {
                    cursor = keys.last().cloned();
                    stale_keys = self.find_stale_keys(keys, digests).await?;
                    continue;
                }
            } else if let Some(copies) = self.fetch_copies(sources, &stale_keys, kind).await {
                let replaced_count = self.store_replacements(&stale_keys, copies, kind).await?;
                stale_keys.drain(..replaced_count);
                continue;
            }

            // Too few sources responded to one of the fetches above, so the same step is repeated
            // after a pause.
            slot.sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
        }
        Ok(false)
    }

    /// Fetches the sources' digests of these keys. A digest is a key with its object's fingerprint
    /// (content hash). Returns `None` if too few sources could read the keys.
    pub(super) async fn fetch_digests(
        &self,
        sources: &MergeSources,
        keys: &[IndexKey],
    ) -> Option<Vec<(WireKey, u64)>> {
        let mut responding_sources = BTreeSet::new();
        let mut all_digests = Vec::new();

        for source in sources.nodes() {
            let request = Request::DigestsByKey {
                partition: self.partition,
                keys: keys.iter().map(WireKey::from).collect(),
            };
            if let Some(Response::Digests { digests, .. }) = self
                .send_request(source, request)
                .await
                .map(|frame| frame.response)
            {
                all_digests.extend(digests);
                responding_sources.insert(source);
            }
        }
        sources
            .is_satisfied_by(&responding_sources)
            .then_some(all_digests)
    }

    /// Returns the stale keys: those whose local object matches none of `digests`.
    async fn find_stale_keys(
        &self,
        mut keys: Vec<IndexKey>,
        digests: Vec<(WireKey, u64)>,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let store = Arc::clone(&self.handoff.store);
        let compare = move || {
            let matching_key = |(key, source_fingerprint): (WireKey, u64)| {
                key.to_index_key()
                    .filter(|key| store.has_durable_fingerprint(key, source_fingerprint))
            };
            let matching_keys: BTreeSet<_> = digests.into_iter().filter_map(matching_key).collect();
            keys.retain(|key| !matching_keys.contains(key));
            Ok(keys)
        };
        worker::run_blocking("merging a partition", compare).await
    }

    /// Fetches one page of these keys from each source, and merges the copies. Returns `None` if
    /// too few sources could read the page. The local objects must then stay, because they may be
    /// the last readable copies of acknowledged writes.
    pub(super) async fn fetch_copies(
        &self,
        sources: &MergeSources,
        keys: &[IndexKey],
        kind: Kind,
    ) -> Option<SourceCopies> {
        let mut responding_sources = BTreeSet::new();
        let mut copies = SourceCopies {
            covered_count: keys.len(),
            merged_objects: BTreeMap::new(),
            purge_floor: u64::MAX,
        };

        for source in sources.nodes() {
            let started_at = time::mono();
            let request = Request::ObjectsByKey {
                partition: self.partition,
                keys: keys
                    .iter()
                    .take(copies.covered_count)
                    .map(WireKey::from)
                    .collect(),
            };
            let frame = self.send_request(source, request).await;
            let Some(ResponseFrame {
                response: Response::Objects { objects, has_more },
                monotonic_ms: source_monotonic_ms,
                purge_floor,
                ..
            }) = frame
            else {
                continue;
            };

            if has_more {
                let last_key = objects.last()?.0.to_index_key()?;
                copies.covered_count = keys.iter().position(|key| *key == last_key)? + 1;
            }
            for (key, encoded) in &objects {
                let key = key.to_index_key()?;
                let mut object = encoded.decode(&key).ok()?;
                object.convert_dedup_expiry(source_monotonic_ms, MonotonicTime::now().as_millis());
                copies
                    .merged_objects
                    .entry(key)
                    .and_modify(|merged_object| {
                        *merged_object = merge(merged_object, &object, kind)
                    })
                    .or_insert(object);
            }
            copies.purge_floor = copies.purge_floor.min(purge_floor);
            responding_sources.insert(source);

            let received_bytes = objects
                .iter()
                .map(|(_, encoded)| encoded.len() as u64)
                .sum();
            self.add_received_bytes(received_bytes);
            limit_rate(received_bytes, started_at).await;
        }
        sources
            .is_satisfied_by(&responding_sources)
            .then_some(copies)
    }

    /// Durably replaces the local objects with `copies`, in the order of `keys`. Stops early if the
    /// store is busy. Returns the number of replaced keys.
    async fn store_replacements(
        &self,
        keys: &[IndexKey],
        mut copies: SourceCopies,
        kind: Kind,
    ) -> Result<usize, NodeError> {
        let keys: Vec<_> = keys.iter().take(copies.covered_count).cloned().collect();
        let store = Arc::clone(&self.handoff.store);
        let submit = move || {
            let mut pending_writes = Vec::new();
            for key in &keys {
                match store.replace(
                    key,
                    copies.merged_objects.remove(key),
                    kind,
                    copies.purge_floor,
                ) {
                    Err(StoreError::Busy) => break,
                    write_result => pending_writes.push(write_result?),
                }
            }
            Ok(pending_writes)
        };
        let pending_writes = worker::run_blocking("merging a partition", submit).await?;

        let replaced_count = pending_writes.len();
        for pending in pending_writes.into_iter().flatten() {
            pending.wait_durable().await?;
        }
        if replaced_count == 0 {
            tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
        }
        Ok(replaced_count)
    }
}

/// Drops the keys that this node does not own, provided that their owners hold every acknowledged
/// write.
///
/// Such keys may be stale, because a refill does not update them. Their owners may have deleted a
/// key and purged its tombstone. If this node kept the key and became an owner again, anti-entropy
/// would resurrect it.
pub(super) async fn drop_unowned_keys(
    handoff: &Arc<Handoff>,
    view: &View,
) -> Result<(), NodeError> {
    let local_node = handoff.cluster.identity.node;
    for (partition, assignment) in view.state.layout.assignments() {
        for bucket in view.state.buckets.values() {
            if !assignment.is_owner(local_node, bucket.replication)
                && assignment.is_copy_redundant(local_node, bucket.replication)
            {
                drop_bucket_keys(handoff, partition, bucket.id).await?;
            }
        }
    }
    Ok(())
}

async fn drop_bucket_keys(
    handoff: &Arc<Handoff>,
    partition: PartitionId,
    bucket: BucketId,
) -> Result<(), NodeError> {
    let mut keys = handoff.page_of_keys(partition, bucket, None).await?;
    while let Some(last_key) = keys.last().cloned() {
        handoff.remove_keys(keys, |_, _| true).await?;
        keys = handoff
            .page_of_keys(partition, bucket, Some(last_key))
            .await?;
    }
    Ok(())
}
