//! Stores *foreign* objects, which come from a backup or from a linked cluster at a second site. An
//! *object* is a key's whole stored state, with its causal history. Each object is sent to the
//! key's owners (replicas), and a write quorum must merge it into their copies. This node need not
//! be an owner.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};

use super::write_quorums;
use crate::Keys;
use ringfort_base::id::NodeId;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::owners_of;
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::message::{Merge, MergeResult, Request, RequestFrame, Response};
use ringfort_runtime::cluster::transport::Lane;
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::StoreError;

/// The maximum total size of the objects in one message. A larger object gets its own message.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// An object that was not written in this cluster.
pub struct ForeignObject {
    pub key: IndexKey,
    pub object: Object,
    /// The partition's purge floor (a number that rises with each tombstone purge) in this cluster,
    /// taken just before the object was read from its source. An owner with a higher floor refuses
    /// the object, because the merge could resurrect a deleted value.
    pub purge_floor: u64,
}

impl Keys {
    /// Merges the objects, and returns one result for each:
    /// - `Ok(true)`: the object is durable on a quorum.
    /// - `Ok(false)`: the merge is not confirmed, because tombstones were purged, the owners
    ///   changed or the bucket was removed. To retry, read the object from its source again.
    /// - `Err`: too few owners accepted the object.
    pub async fn merge_foreign_objects(
        &self,
        view: &View,
        objects: &[ForeignObject],
    ) -> Vec<Result<bool, NodeError>> {
        let quorums_by_object: Vec<_> = objects
            .iter()
            .map(|foreign_object| {
                write_quorums(view, &foreign_object.key, None).unwrap_or_default()
            })
            .collect();

        // For each owner, the objects that it must merge, each with its index in `objects`.
        let mut objects_by_owner: BTreeMap<NodeId, Vec<(usize, &ForeignObject)>> = BTreeMap::new();
        for (indexed_object, quorums) in objects.iter().enumerate().zip(&quorums_by_object) {
            for owner in owners_of(quorums) {
                objects_by_owner
                    .entry(owner)
                    .or_default()
                    .push(indexed_object);
            }
        }

        let local_objects = objects_by_owner
            .remove(&self.local_node())
            .unwrap_or_default();
        let remote_results =
            join_all(objects_by_owner.iter().map(|(owner, owner_objects)| {
                self.merge_on_remote_owner(view, *owner, owner_objects)
            }));
        let (remote_results, local_results) = join(
            remote_results,
            self.merge_on_this_node(view, &local_objects),
        )
        .await;

        let mut results_by_object: BTreeMap<usize, Vec<(NodeId, MergeResult)>> = BTreeMap::new();
        for ((owner, owner_objects), owner_results) in objects_by_owner
            .iter()
            .zip(remote_results)
            .chain([((&self.local_node(), &local_objects), local_results)])
        {
            for ((index, foreign_object), merge_result) in owner_objects.iter().zip(owner_results) {
                if let MergeResult::BelowPurgeFloor(purge_floor) = merge_result {
                    self.0
                        .store
                        .raise_purge_floor(foreign_object.key.partition(), purge_floor);
                }
                results_by_object
                    .entry(*index)
                    .or_default()
                    .push((*owner, merge_result));
            }
        }

        let current_view = self.view();
        let mut outcomes = Vec::with_capacity(objects.len());
        for (index, (foreign_object, quorums)) in objects.iter().zip(&quorums_by_object).enumerate()
        {
            let (acked_by, failed_merges): (Vec<_>, Vec<_>) = results_by_object
                .remove(&index)
                .into_iter()
                .flatten()
                .partition(|(_, merge_result)| matches!(merge_result, MergeResult::Stored(_)));
            let acked_by: Vec<NodeId> = acked_by.into_iter().map(|(owner, _)| owner).collect();

            // Record a hint (hinted handoff) for each owner that missed the object, so that the
            // owner gets it later. A hint is useful only if some owner has stored the object.
            if !acked_by.is_empty() {
                for (owner, _) in &failed_merges {
                    if *owner != self.local_node() {
                        self.0.cluster.record_hint(*owner, &foreign_object.key);
                    }
                }
            }

            let has_partition_moved = current_view
                .assignment(foreign_object.key.partition())
                .epoch
                != view.assignment(foreign_object.key.partition()).epoch;
            let unmet_quorum = quorums.iter().find(|quorum| !quorum.is_met(&acked_by, 0));
            let are_all_failures_refusals = !has_partition_moved
                && failed_merges
                    .iter()
                    .all(|(_, merge_result)| *merge_result == MergeResult::Refused);
            outcomes.push(match unmet_quorum {
                Some(quorum) if are_all_failures_refusals => Err(NodeError::TooFewOwners {
                    answered: acked_by.len(),
                    need: quorum.needed_count,
                }),
                _ => Ok(unmet_quorum.is_none() && !has_partition_moved && !acked_by.is_empty()),
            });
        }
        outcomes
    }

    async fn merge_on_this_node(
        &self,
        view: &View,
        objects: &[(usize, &ForeignObject)],
    ) -> Vec<MergeResult> {
        let start_merge = |(
            _,
            ForeignObject {
                key,
                object,
                purge_floor,
            },
        ): &(usize, &ForeignObject)| {
            let bucket_info = match view.bucket_info(key.bucket()) {
                Some(bucket_info) if self.0.cluster.is_serving() => bucket_info,
                Some(_) | None => return Err(MergeResult::Refused),
            };

            match self
                .0
                .store
                .merge(key, object, bucket_info.kind, *purge_floor)
            {
                Err(StoreError::BelowPurgeFloor) => Err(MergeResult::BelowPurgeFloor(
                    self.0.store.purge_floor(key.partition()),
                )),
                store_result => store_result.map_err(|_refused| MergeResult::Refused),
            }
        };
        let pending_merges: Vec<_> = self
            .0
            .store
            .journal()
            .batch_submissions(|| objects.iter().map(start_merge).collect());

        let mut results = Vec::with_capacity(pending_merges.len());
        for merge in pending_merges {
            results.push(match merge {
                Ok(Some(pending)) => pending
                    .wait_durable()
                    .await
                    .map_or(MergeResult::Refused, |_| MergeResult::Stored(None)),
                Ok(None) => MergeResult::Stored(None),
                Err(refusal) => refusal,
            });
        }
        results
    }

    async fn merge_on_remote_owner(
        &self,
        view: &View,
        owner: NodeId,
        objects: &[(usize, &ForeignObject)],
    ) -> Vec<MergeResult> {
        let mut messages = Vec::<Vec<Merge>>::new();
        let mut message_bytes = 0;
        for (
            _,
            ForeignObject {
                key,
                object,
                purge_floor,
            },
        ) in objects
        {
            let epoch = view.assignment(key.partition()).epoch;
            let merge = Merge {
                key: WireKey::from(key),
                object: EncodedObject::encode(key, object),
                epoch,
                purge_floor: *purge_floor,
            };
            message_bytes += merge.approx_size();

            if message_bytes <= MESSAGE_BYTES_MAX
                && let Some(last_message) = messages.last_mut()
            {
                last_message.push(merge);
            } else {
                message_bytes = merge.approx_size();
                messages.push(vec![merge]);
            }
        }

        let send = |merges: Vec<Merge>| async move {
            let merge_count = merges.len();
            let cluster = &self.0.cluster;
            let frame = RequestFrame {
                view_index: view.index,
                ..cluster.request_frame(Request::Merges(merges), REPLICA_RESPONSE_TIMEOUT)
            };

            if cluster.is_up(owner)
                && let Ok(reply) = cluster
                    .send_request(
                        owner,
                        Lane::Foreground,
                        frame.encode(),
                        REPLICA_RESPONSE_TIMEOUT,
                    )
                    .await
                && let Response::Merged(results) = reply.response
                && results.len() == merge_count
            {
                return results;
            }
            vec![MergeResult::Refused; merge_count]
        };
        join_all(messages.into_iter().map(send)).await.concat()
    }
}
