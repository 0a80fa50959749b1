//! Hinted handoff: when an owner that was unreachable returns, this node sends it the keys whose
//! writes it missed. A hint records one such key.

use std::sync::Arc;
use std::time::Duration;

use crate::handoff::Handoff;
use crate::handoff::give::HANDOFF_PAGE_BYTES;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{HINTS_AT_ONCE, REPLICA_RESPONSE_TIMEOUT};
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{Merge, MergeResult, Request, Response};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::skip_damaged;

/// The retry delay after a partial delivery. An immediate retry would most likely fail again.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The outcome of one merge request. A request covers as many keys from the start of a list as fit
/// into it.
pub(crate) struct SentKeys {
    /// For each covered key, whether it is finished: the receiver has merged it, or there was
    /// nothing to send.
    pub delivered: Vec<bool>,
    pub bytes: u64,
}

/// The objects of one request.
#[derive(Default)]
struct MergeBatch {
    /// The value of [`SentKeys::delivered`] if the receiver accepts all merges.
    delivered: Vec<bool>,
    merges: Vec<Merge>,
    /// For each merge, its position in `delivered` and its partition.
    positions: Vec<(usize, PartitionId)>,
    bytes: usize,
}

/// Delivers a node's hints until none is left or a delivery fails.
pub(super) async fn deliver_all(handoff: Arc<Handoff>, to: NodeId) {
    let load_hints = || {
        let cluster = Arc::clone(&handoff.cluster);
        worker::block("loading hints", move || {
            Ok(cluster.hints.load_next_segment(to))
        })
    };

    while let Ok(Some(count)) = load_hints().await {
        if !deliver(&handoff, to, count).await {
            return tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Makes one attempt to deliver each hint that was loaded from disk. Returns whether all were
/// delivered.
async fn deliver(handoff: &Arc<Handoff>, to: NodeId, mut remaining: usize) -> bool {
    let hints = &handoff.cluster.hints;
    let mut is_complete = true;

    while remaining > 0 {
        let keys = hints.peek(to, remaining.min(HINTS_AT_ONCE));
        let Ok(SentKeys { delivered, .. }) = handoff.send_keys(to, keys).await else {
            return false;
        };

        hints.record_deliveries(to, &delivered);
        if !delivered.contains(&true) {
            return false;
        }
        is_complete &= !delivered.contains(&false);
        remaining -= delivered.len();
    }
    is_complete
}

impl Handoff {
    /// Sends a node the durable versions of as many of these keys as fit into one merge request.
    pub(crate) async fn send_keys(
        self: &Arc<Self>,
        to: NodeId,
        keys: Vec<IndexKey>,
    ) -> Result<SentKeys, NodeError> {
        let view = self.control.view();
        let pending_batch = worker::block("reading missed keys", {
            let this = Arc::clone(self);
            let view = Arc::clone(&view);
            move || Ok(this.read_batch(&view, to, &keys))
        });
        let MergeBatch {
            mut delivered,
            merges,
            positions,
            bytes,
        } = pending_batch.await?;

        let mut outcomes = self.request_merges(&view, to, merges).await.into_iter();
        for (index, partition) in positions {
            let outcome = outcomes.next();
            if let Some(MergeResult::BelowPurgeFloor(purge_floor)) = outcome {
                self.store.raise_purge_floor(partition, purge_floor);
            }
            if let Some(is_delivered) = delivered.get_mut(index) {
                *is_delivered &= matches!(outcome, Some(MergeResult::Stored(_)));
            }
        }
        Ok(SentKeys {
            delivered,
            bytes: bytes as u64,
        })
    }

    fn read_batch(&self, view: &View, to: NodeId, keys: &[IndexKey]) -> MergeBatch {
        let mut batch = MergeBatch::default();
        for key in keys {
            // Skip a key unless both nodes own it. After a disk is restored, this node may hold a
            // key that it no longer owns, and that the owners have since deleted and purged.
            let assignment = view.assignment(key.partition());
            let owns = |node| {
                view.bucket_info(key.bucket())
                    .is_some_and(|bucket| assignment.is_owner(node, bucket.replication))
            };
            if !owns(to) || !owns(self.cluster.identity.node) {
                batch.delivered.push(true);
                continue;
            }

            // Read the partition's purge floor before the object. The floor rises with each
            // tombstone purge, and lets the receiver refuse an object that was read before a purge.
            // Also check first whether the key is durable: if the missed write is not yet durable
            // on this node, its hint must stay.
            let purge_floor = self.store.purge_floor(key.partition());
            let is_durable = self.store.is_durable(key);

            let Ok(stored) = skip_damaged(self.store.read_sealed(key)) else {
                // The hint stays for the next round.
                batch.delivered.push(false);
                continue;
            };

            // There is nothing to send for a key that is damaged or was dropped here.
            if let Some(object) = stored {
                if !batch.merges.is_empty() && batch.bytes + object.len() > HANDOFF_PAGE_BYTES {
                    break;
                }
                batch.bytes += object.len();
                batch
                    .positions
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

    /// Sends the merges and returns their outcomes in order. The list is empty if the node does not
    /// respond.
    async fn request_merges(
        &self,
        view: &View,
        to: NodeId,
        merges: Vec<Merge>,
    ) -> Vec<MergeResult> {
        if merges.is_empty() {
            return Vec::new();
        }

        // The partition of the request is arbitrary, because each merge carries the epoch and purge
        // floor of its own partition.
        let count = merges.len();
        let body = self.kv.encode_request(
            view,
            PartitionId(0),
            time::millis(REPLICA_RESPONSE_TIMEOUT),
            Request::Merges(merges),
        );
        let response = self
            .cluster
            .send_request(to, Lane::Bulk, body, REPLICA_RESPONSE_TIMEOUT)
            .await;
        match response.map(|frame| frame.response) {
            Ok(Response::Merged(outcomes)) if outcomes.len() == count => outcomes,
            Ok(_) | Err(_) => Vec::new(),
        }
    }
}
