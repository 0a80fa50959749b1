//! Hinted handoff. A hint records that a replica missed a write to a key. When that replica is
//! reachable again, this node sends it the key's current object.

use std::sync::Arc;
use std::time::Duration;

use crate::handoff::Handoff;
use crate::handoff::give::HANDOFF_PAGE_BYTES;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{CONCURRENT_HINTS_MAX, REPLICA_RESPONSE_TIMEOUT};
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{Merge, MergeResult, Request, Response};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::skip_damaged;

/// The retry delay after a hint could not be delivered. An immediate retry would most likely fail
/// again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The outcome of `Handoff::send_keys`, which sends objects for the receiver to merge with its
/// copies. It covers only the leading keys that fit into one request.
pub(crate) struct SendOutcome {
    /// One flag per covered key. True if the key need not be sent again: the receiver has merged
    /// it, or there was nothing to send.
    pub delivered: Vec<bool>,
    pub sent_bytes: u64,
}

/// The objects of one request.
#[derive(Default)]
struct MergeBatch {
    /// The value of [`SendOutcome::delivered`] if the receiver accepts all merges.
    delivered: Vec<bool>,
    merges: Vec<Merge>,
    /// For each entry of `merges`: the index of its flag in `delivered`, and its partition.
    merge_positions: Vec<(usize, PartitionId)>,
    object_bytes: usize,
}

/// Delivers the hints for `peer` until none is left or a delivery fails.
pub(super) async fn deliver_all(handoff: Arc<Handoff>, peer: NodeId) {
    let load_hints = || {
        let cluster = Arc::clone(&handoff.cluster);
        worker::run_blocking("loading hints", move || {
            Ok(cluster.hints.load_next_segment(peer))
        })
    };

    while let Ok(Some(hint_count)) = load_hints().await {
        if !deliver_loaded_hints(&handoff, peer, hint_count).await {
            return tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Makes one attempt to deliver each hint that was loaded from disk. Returns whether all were
/// delivered.
async fn deliver_loaded_hints(
    handoff: &Arc<Handoff>,
    peer: NodeId,
    mut remaining_count: usize,
) -> bool {
    let hints = &handoff.cluster.hints;
    let mut are_all_delivered = true;

    while remaining_count > 0 {
        let keys = hints.peek(peer, remaining_count.min(CONCURRENT_HINTS_MAX));
        let Ok(SendOutcome { delivered, .. }) = handoff.send_keys(peer, keys).await else {
            return false;
        };

        hints.record_deliveries(peer, &delivered);
        if !delivered.contains(&true) {
            return false;
        }
        are_all_delivered &= !delivered.contains(&false);
        remaining_count -= delivered.len();
    }
    are_all_delivered
}

impl Handoff {
    /// Sends `peer` the durable objects of these keys, as many as fit into one merge request.
    pub(crate) async fn send_keys(
        self: &Arc<Self>,
        peer: NodeId,
        keys: Vec<IndexKey>,
    ) -> Result<SendOutcome, NodeError> {
        let view = self.control.view();
        let pending_batch = worker::run_blocking("reading missed keys", {
            let this = Arc::clone(self);
            let view = Arc::clone(&view);
            move || Ok(this.read_batch(&view, peer, &keys))
        });
        let MergeBatch {
            mut delivered,
            merges,
            merge_positions,
            object_bytes,
        } = pending_batch.await?;

        let mut outcomes = self.request_merges(&view, peer, merges).await.into_iter();
        for (index, partition) in merge_positions {
            let outcome = outcomes.next();
            if let Some(MergeResult::BelowPurgeFloor(purge_floor)) = outcome {
                self.store.raise_purge_floor(partition, purge_floor);
            }
            if let Some(is_delivered) = delivered.get_mut(index) {
                *is_delivered &= matches!(outcome, Some(MergeResult::Stored(_)));
            }
        }
        Ok(SendOutcome {
            delivered,
            sent_bytes: object_bytes as u64,
        })
    }

    fn read_batch(&self, view: &View, peer: NodeId, keys: &[IndexKey]) -> MergeBatch {
        let mut batch = MergeBatch::default();
        for key in keys {
            // Skip a key unless both nodes own it. After a disk restore, this node may hold a key
            // that it no longer owns. The owners may have deleted that key since and purged its
            // tombstone, so sending it would resurrect it.
            let assignment = view.assignment(key.partition());
            let is_owner = |node| {
                view.bucket_info(key.bucket())
                    .is_some_and(|bucket| assignment.is_owner(node, bucket.replication))
            };
            if !is_owner(peer) || !is_owner(self.cluster.identity.node) {
                batch.delivered.push(true);
                continue;
            }

            // The purge floor is a per-partition value that rises when tombstones are purged. Read
            // it before the object, so that the receiver can refuse an object that predates a
            // purge.
            let purge_floor = self.store.purge_floor(key.partition());
            // Check durability before the read too. If the key's last write is not durable yet, the
            // object may lack that write, so the key does not count as delivered.
            let is_durable = self.store.is_durable(key);

            let Ok(stored_object) = skip_damaged(self.store.read_encoded(key)) else {
                // Retain the hint for the next attempt.
                batch.delivered.push(false);
                continue;
            };

            // `stored_object` is `None` if the local copy is damaged or was dropped. There is then
            // nothing to send.
            if let Some(object) = stored_object {
                if !batch.merges.is_empty()
                    && batch.object_bytes + object.len() > HANDOFF_PAGE_BYTES
                {
                    break;
                }
                batch.object_bytes += object.len();
                batch
                    .merge_positions
                    .push((batch.delivered.len(), key.partition()));
                batch.merges.push(Merge {
                    key: WireKey::from(key),
                    object,
                    epoch: assignment.epoch,
                    purge_floor,
                });
            }
            batch.delivered.push(is_durable);
        }
        batch
    }

    /// Sends the merges and returns their outcomes in order. The list is empty if `peer` sends no
    /// valid response.
    async fn request_merges(
        &self,
        view: &View,
        peer: NodeId,
        merges: Vec<Merge>,
    ) -> Vec<MergeResult> {
        if merges.is_empty() {
            return Vec::new();
        }

        // The partition of the request is arbitrary, because each merge carries the epoch and purge
        // floor of its own partition.
        let merge_count = merges.len();
        let body = self.kv.encode_request(
            view,
            PartitionId(0),
            time::millis(REPLICA_RESPONSE_TIMEOUT),
            Request::Merges(merges),
        );
        let response = self
            .cluster
            .send_request(peer, Lane::Bulk, body, REPLICA_RESPONSE_TIMEOUT)
            .await;
        match response.map(|frame| frame.response) {
            Ok(Response::Merged(outcomes)) if outcomes.len() == merge_count => outcomes,
            Ok(_) | Err(_) => Vec::new(),
        }
    }
}
