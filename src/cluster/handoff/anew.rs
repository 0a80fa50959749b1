//! Prepares a partition for its refill after a loss. The keys that remain on this node may have
//! been deleted and purged on the other owners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::handoff::pull::{PullSlot, Transfer, limit_rate};
use crate::handoff::{DROP_RETRY_AFTER, Handoff};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_base::limits::HANDOFF_BUSY_PAUSE;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::cluster::handoff::RETRY_MS;
use ringfort_proto::cluster::ring::sources::Sources;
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

/// What the sources hold for a list of keys.
pub(super) struct Copies {
    /// The number of leading keys that every response covers.
    pub covered: usize,
    pub merged: BTreeMap<IndexKey, Object>,
    /// The lowest purge floor among the sources.
    pub floor: u64,
}

impl Transfer {
    /// Replaces each local object that differs from all sources with their merged copies, or
    /// removes it if they have none. That is one write, so the key survives if a source is lost in
    /// the meantime. Returns whether the merge may begin.
    ///
    /// It skips buckets whose acknowledged writes may exist only on this node. In those a deleted
    /// value may come back, but no acknowledged value is lost.
    pub(super) async fn replace_stale_objects(
        &self,
        sources: &Sources,
        slot: &mut PullSlot<'_>,
    ) -> bool {
        let assignment = self.view.assignment(self.partition);
        let durability = &self.handoff.durability;
        if durability.partial_refill(&self.view, assignment).is_some() {
            return true;
        }

        let me = self.handoff.cluster.who.node;
        for bucket in self.view.state.buckets.values() {
            let is_refilled = assignment.is_owner(me, bucket.numbers)
                && assignment.is_elsewhere(me, bucket.numbers);
            if !is_refilled {
                continue;
            }

            let kind = bucket.definition.kind;
            match self
                .replace_stale_objects_of(bucket.id, kind, sources, slot)
                .await
            {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) => {
                    tracing::warn!(partition = %self.partition, %error, "the refill cannot replace stale objects");
                    slot.sleep(DROP_RETRY_AFTER).await;
                    return false;
                }
            }
        }
        true
    }

    /// Replaces the stale objects of one bucket, page by page. Returns false if the pull is
    /// cancelled.
    async fn replace_stale_objects_of(
        &self,
        bucket: BucketId,
        kind: Kind,
        sources: &Sources,
        slot: &mut PullSlot<'_>,
    ) -> Result<bool, NodeError> {
        let mut after = None;
        let mut stale = Vec::new();

        while slot.acquire().await.is_some() {
            if stale.is_empty() {
                let keys = self
                    .handoff
                    .page_of_keys(self.partition, bucket, after.clone())
                    .await?;
                if keys.is_empty() {
                    return Ok(true);
                }
                if let Some(digests) = self.fetch_digests(sources, &keys).await {
                    after = keys.last().cloned();
                    stale = self.without_match(keys, digests).await?;
                    continue;
                }
            } else if let Some(copies) = self.fetch_copies(sources, &stale, kind).await {
                let replaced = self.replace(&stale, copies, kind).await?;
                stale.drain(..replaced);
                continue;
            }

            // Too few sources responded, so the same step is repeated after a pause.
            slot.sleep(Duration::from_millis(RETRY_MS)).await;
        }
        Ok(false)
    }

    /// Fetches the sources' fingerprints of these keys. Returns `None` if too few sources could
    /// read them.
    pub(super) async fn fetch_digests(
        &self,
        sources: &Sources,
        keys: &[IndexKey],
    ) -> Option<Vec<(WireKey, u64)>> {
        let mut responded = BTreeSet::new();
        let mut all = Vec::new();

        for from in sources.from() {
            let request = Request::DigestsOf {
                partition: self.partition,
                keys: keys.iter().map(WireKey::from).collect(),
            };
            if let Some(Response::Digests { digests, .. }) = self
                .send_request(from, request)
                .await
                .map(|frame| frame.response)
            {
                all.extend(digests);
                responded.insert(from);
            }
        }
        sources.enough(&responded).then_some(all)
    }

    /// Returns the keys whose local object has none of these fingerprints.
    async fn without_match(
        &self,
        mut keys: Vec<IndexKey>,
        digests: Vec<(WireKey, u64)>,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let store = Arc::clone(&self.handoff.store);
        let compare = move || {
            let matches =
                |(key, theirs): (WireKey, u64)| key.get().filter(|key| store.holds(key, theirs));
            let matching: BTreeSet<_> = digests.into_iter().filter_map(matches).collect();
            keys.retain(|key| !matching.contains(key));
            Ok(keys)
        };
        worker::block("merging a partition", compare).await
    }

    /// Fetches one page of these keys from each source, and merges the copies. Returns `None` if
    /// too few sources could read it: while a source is down or damaged, this node may have the
    /// last copy of an acknowledged write.
    pub(super) async fn fetch_copies(
        &self,
        sources: &Sources,
        keys: &[IndexKey],
        kind: Kind,
    ) -> Option<Copies> {
        let mut responded = BTreeSet::new();
        let mut copies = Copies {
            covered: keys.len(),
            merged: BTreeMap::new(),
            floor: u64::MAX,
        };

        for from in sources.from() {
            let began = time::mono();
            let request = Request::These {
                partition: self.partition,
                keys: keys
                    .iter()
                    .take(copies.covered)
                    .map(WireKey::from)
                    .collect(),
            };
            let frame = self.send_request(from, request).await;
            let Some(ResponseFrame {
                response: Response::Objects { objects, more },
                steady_ms,
                floor,
                ..
            }) = frame
            else {
                continue;
            };

            if more {
                let last = objects.last()?.0.get()?;
                copies.covered = keys.iter().position(|key| *key == last)? + 1;
            }
            for (key, sealed) in &objects {
                let key = key.get()?;
                let mut object = sealed.open(&key).ok()?;
                object.rebase(steady_ms, SteadyTime::now().as_millis());
                copies
                    .merged
                    .entry(key)
                    .and_modify(|other| *other = merge(other, &object, kind))
                    .or_insert(object);
            }
            copies.floor = copies.floor.min(floor);
            responded.insert(from);

            let bytes = objects.iter().map(|(_, sealed)| sealed.len() as u64).sum();
            self.count_received(bytes);
            limit_rate(bytes, began).await;
        }
        sources.enough(&responded).then_some(copies)
    }

    /// Durably replaces the first keys, until the copies end or the store is busy. Returns the
    /// number of replaced keys.
    async fn replace(
        &self,
        keys: &[IndexKey],
        mut copies: Copies,
        kind: Kind,
    ) -> Result<usize, NodeError> {
        let keys: Vec<_> = keys.iter().take(copies.covered).cloned().collect();
        let store = Arc::clone(&self.handoff.store);
        let submit = move || {
            let mut pendings = Vec::new();
            for key in &keys {
                match store.replace(key, copies.merged.remove(key), kind, copies.floor) {
                    Err(StoreError::Busy) => break,
                    replaced => pendings.push(replaced?),
                }
            }
            Ok(pendings)
        };
        let pendings = worker::block("merging a partition", submit).await?;

        let replaced = pendings.len();
        for pending in pendings.into_iter().flatten() {
            pending.durable().await?;
        }
        if replaced == 0 {
            tokio::time::sleep(HANDOFF_BUSY_PAUSE).await;
        }
        Ok(replaced)
    }
}

/// Drops the keys that this node does not own. No refill covers them, and purges have not waited
/// for these copies. If the node became their owner again, repairs would spread them.
pub(super) async fn drop_unowned(handoff: &Arc<Handoff>, view: &View) -> Result<(), NodeError> {
    let me = handoff.cluster.who.node;
    for (partition, assignment) in view.state.layout.assignments() {
        for bucket in view.state.buckets.values() {
            if !assignment.is_owner(me, bucket.numbers)
                && assignment.is_elsewhere(me, bucket.numbers)
            {
                drop_bucket(handoff, partition, bucket.id).await?;
            }
        }
    }
    Ok(())
}

async fn drop_bucket(
    handoff: &Arc<Handoff>,
    partition: PartitionId,
    bucket: BucketId,
) -> Result<(), NodeError> {
    let mut keys = handoff.page_of_keys(partition, bucket, None).await?;
    while let Some(last) = keys.last().cloned() {
        handoff.remove_keys(keys, |_, _| true).await?;
        keys = handoff.page_of_keys(partition, bucket, Some(last)).await?;
    }
    Ok(())
}
