//! Prepares a partition for its refill after a loss. Its remaining keys may have been deleted and purged elsewhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::handoff::pull::{Slot, Transfer};
use crate::handoff::{FORGET_AGAIN, Handoff};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::cluster::handoff::RETRY_MS;
use ringfort_proto::cluster::ring::sources::Sources;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::message::{Request, Response, WireKey};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;

impl Transfer {
    /// Durably drops each local object that no source has too. Returns whether the merge may begin.
    ///
    /// It keeps buckets whose acked writes may exist only here. There a deleted value may come back, but no acked value
    /// is lost.
    pub(super) async fn drop_stale_keys(&self, sources: &Sources, slot: &mut Slot<'_>) -> bool {
        let assignment = self.view.assignment(self.partition);
        if self.handoff.durability.partial_refill(&self.view, assignment).is_some() {
            return true;
        }

        let me = self.handoff.cluster.who.node;
        let is_refilled = |numbers| assignment.is_owner(me, numbers) && assignment.is_elsewhere(me, numbers);
        for bucket in self.view.state.buckets.values().filter(|bucket| is_refilled(bucket.numbers)) {
            match self.drop_stale_keys_of(bucket.id, sources, slot).await {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) => {
                    tracing::warn!(partition = %self.partition, %error, "the refill cannot drop stale keys");
                    slot.sleep(FORGET_AGAIN).await;
                    return false;
                }
            }
        }
        true
    }

    /// Returns false if the pull is cancelled.
    async fn drop_stale_keys_of(
        &self,
        bucket: BucketId,
        sources: &Sources,
        slot: &mut Slot<'_>,
    ) -> Result<bool, NodeError> {
        let mut after = None;
        while slot.acquire().await.is_some() {
            let keys = self.handoff.page_of_keys(self.partition, bucket, after.clone()).await?;
            if keys.is_empty() {
                return Ok(true);
            }

            let Some(held) = self.held_by(sources, &keys).await else {
                slot.sleep(Duration::from_millis(RETRY_MS)).await;
                continue;
            };
            after = keys.last().cloned();
            self.handoff
                .remove_keys(keys, move |key, object| !held.contains(&(key.clone(), object.fingerprint())))
                .await?;
        }
        Ok(false)
    }

    /// The sources' fingerprints of these keys. `None` if too few could read them: while a source is down or damaged,
    /// this node may have the last copy of an acked write.
    async fn held_by(&self, sources: &Sources, keys: &[IndexKey]) -> Option<BTreeSet<(IndexKey, u64)>> {
        let mut responded = BTreeSet::new();
        let mut held = BTreeSet::new();

        for from in sources.from() {
            let request =
                Request::DigestsOf { partition: self.partition, keys: keys.iter().map(WireKey::from).collect() };
            if let Some(Response::Digests { digests, .. }) = self.ask(from, request).await.map(|frame| frame.response) {
                for (key, fingerprint) in digests {
                    held.insert((key.get()?, fingerprint));
                }
                responded.insert(from);
            }
        }
        sources.enough(&responded).then_some(held)
    }
}

/// Drops the keys that this node does not own. No refill covers them, and purges have not waited for these copies. If the
/// node became their owner again, repairs would spread them.
pub(super) async fn drop_unowned(handoff: &Arc<Handoff>, view: &View) -> Result<(), NodeError> {
    let me = handoff.cluster.who.node;
    for (partition, assignment) in view.state.layout.assignments() {
        for bucket in view.state.buckets.values() {
            if !assignment.is_owner(me, bucket.numbers) && assignment.is_elsewhere(me, bucket.numbers) {
                drop_bucket(handoff, partition, bucket.id).await?;
            }
        }
    }
    Ok(())
}

async fn drop_bucket(handoff: &Arc<Handoff>, partition: PartitionId, bucket: BucketId) -> Result<(), NodeError> {
    let mut keys = handoff.page_of_keys(partition, bucket, None).await?;
    while let Some(last) = keys.last().cloned() {
        handoff.remove_keys(keys, |_, _| true).await?;
        keys = handoff.page_of_keys(partition, bucket, Some(last)).await?;
    }
    Ok(())
}
