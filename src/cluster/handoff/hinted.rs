//! Hinted handoff sends a returning owner the keys that it missed.

use std::sync::Arc;
use std::time::Duration;

use crate::handoff::Handoff;
use crate::handoff::give::HANDOFF_PAGE_BYTES;
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{ANSWER_BUDGET, HINTS_AT_ONCE};
use ringfort_base::time;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{Merge, Merged, Request, Response};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::partition::skip_damaged;

/// The wait after a partial delivery. An immediate retry would hardly succeed.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The outcome of sending the first keys of a list.
pub(crate) struct SentKeys {
    /// For each of those keys, whether the receiver needs nothing more of it from this node.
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

/// Delivers a node's hints until none is left, or until some fail.
pub(super) async fn run(handoff: Arc<Handoff>, to: NodeId) {
    let load = || {
        let cluster = Arc::clone(&handoff.cluster);
        worker::block("loading hints", move || Ok(cluster.hints.load(to)))
    };

    while let Ok(Some(count)) = load().await {
        if !deliver(&handoff, to, count).await {
            return tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Tries each loaded hint once. Returns whether all were delivered.
async fn deliver(handoff: &Arc<Handoff>, to: NodeId, mut remaining: usize) -> bool {
    let hints = &handoff.cluster.hints;
    let mut is_complete = true;

    while remaining > 0 {
        let keys = hints.next(to, remaining.min(HINTS_AT_ONCE));
        let Ok(SentKeys { delivered, .. }) = handoff.send_keys(to, keys).await else {
            return false;
        };

        hints.delivered(to, &delivered);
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
        let read = worker::block("reading missed keys", {
            let this = Arc::clone(self);
            let view = Arc::clone(&view);
            move || Ok(this.read_batch(&view, to, &keys))
        });
        let MergeBatch {
            mut delivered,
            merges,
            positions,
            bytes,
        } = read.await?;

        let mut outcomes = self.request_merges(&view, to, merges).await.into_iter();
        for (at, partition) in positions {
            let outcome = outcomes.next();
            if let Some(Merged::BelowFloor(floor)) = outcome {
                self.store.raise_floor(partition, floor);
            }
            if let Some(is_delivered) = delivered.get_mut(at) {
                *is_delivered &= matches!(outcome, Some(Merged::Held(_)));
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
            // On a restored disk, a key that this node no longer owns may be one that the owners
            // have purged since.
            let assignment = view.assignment(key.partition());
            let owns = |node| {
                view.bucket(key.bucket())
                    .is_some_and(|known| assignment.is_owner(node, known.numbers))
            };
            if !owns(to) || !owns(self.cluster.who.node) {
                batch.delivered.push(true);
                continue;
            }

            // The floor and the durability are taken before the object is read. The missed write
            // may not be durable on this node yet, and then its hint must stay.
            let floor = self.store.floor(key.partition());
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
                    floor,
                });
            }
            batch.delivered.push(is_durable);
        }
        batch
    }

    /// Sends the merges and returns their outcomes in order. The list is empty if the node does not
    /// respond.
    async fn request_merges(&self, view: &View, to: NodeId, merges: Vec<Merge>) -> Vec<Merged> {
        if merges.is_empty() {
            return Vec::new();
        }

        // The partition of the request is arbitrary, because each merge carries its own epoch and
        // floor.
        let count = merges.len();
        let body = self.keys.encode_request(
            view,
            PartitionId(0),
            time::millis(ANSWER_BUDGET),
            Request::Merges(merges),
        );
        let response = self
            .cluster
            .send_request(to, Lane::Bulk, body, ANSWER_BUDGET)
            .await;
        match response.map(|frame| frame.response) {
            Ok(Response::Merged(outcomes)) if outcomes.len() == count => outcomes,
            Ok(_) | Err(_) => Vec::new(),
        }
    }
}
