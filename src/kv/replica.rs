//! Handles other nodes' requests for the partitions that this node owns (replicates). This node
//! merges the objects that it receives, and serves only durable data. It refuses requests with an
//! outdated *epoch*, the version of a partition's owner assignment.

use std::sync::Arc;

use crate::coordinator::WriteRequest;
use crate::{Keys, coordinator};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OPERATION_BUDGET};
use ringfort_base::pulse;
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Update;
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::message::{
    ForwardedWrite, Merge, MergeResult, Notice, RefusalReason, ReplicaSummary, Response,
};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::{BucketInfo, View};
use ringfort_runtime::peer_error::PeerError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::StoreError;
use ringfort_store::partition::merge::MergeOutcome;
use ringfort_store::partition::open::DiskStore;

/// A merge that is not yet known to be durable.
struct PendingMerge {
    partition: PartitionId,
    epoch: u64,
    outcome: MergeOutcome,
}

/// Serves the requests that this node gets as an owner of keys.
pub struct Replica {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    kv: Keys,
    store: Arc<DiskStore>,
}

impl Replica {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            kv,
            store: runtime.store.clone(),
        }
    }

    /// Summarizes what this node holds durably for a key.
    pub fn summarize_key(&self, key: &IndexKey) -> ReplicaSummary {
        let object = match self.store.read(key) {
            Ok(Some(object)) => object,
            Ok(None) => return ReplicaSummary::Absent,
            Err(_damaged) => return ReplicaSummary::Damaged,
        };

        let now_ms = WallTime::now().as_millis();
        let bodies = object
            .live_siblings(now_ms)
            .filter_map(|sibling| sibling.live_value(now_ms));
        let (mut value_count, mut value_bytes) = (0, 0);
        for (_, body) in bodies {
            value_count += 1;
            value_bytes += body.0.len() as u64;
        }

        ReplicaSummary::Object {
            fingerprint: object.fingerprint(),
            value_bytes,
            value_count,
        }
    }

    /// Reports a key's summary for diagnostics. A node that does not own the key refuses, so that
    /// leftover data of a moved partition is not mistaken for a replica.
    pub fn report_key_summary(&self, view: &View, key: &WireKey) -> Response {
        match self.decode_owned_key(view, key) {
            Ok((key, _)) => Response::ReplicaSummary(self.summarize_key(&key)),
            Err(reason) => Response::Refused(reason),
        }
    }

    /// Decodes a key and finds its bucket's kind. Refuses a key that this node does not own.
    fn decode_owned_key(
        &self,
        view: &View,
        key: &WireKey,
    ) -> Result<(IndexKey, Kind), RefusalReason> {
        let key = key.to_index_key().ok_or(RefusalReason::Unavailable)?;
        let BucketInfo { kind, replication } = view
            .bucket_info(key.bucket())
            .ok_or(RefusalReason::Unavailable)?;

        let assignment = view.assignment(key.partition());
        if !assignment.is_owner(self.cluster.identity.node, replication) {
            return Err(RefusalReason::NotOwner);
        }
        Ok((key, kind))
    }

    /// Returns the durable object of a key. If the object is damaged, refuses the request, so that
    /// the reader uses other owners.
    pub fn read_object(&self, key: &WireKey) -> Result<Option<EncodedObject>, RefusalReason> {
        let key = key
            .to_index_key()
            .ok_or_else(|| refusal_reason(PeerError::MalformedKey))?;
        self.store.read_encoded(&key).map_err(refusal_reason)
    }

    /// Returns the causal context of a key's durable object. Refuses the request if the reader's
    /// `epoch` is outdated.
    pub fn read_context(
        &self,
        view: &View,
        key: &WireKey,
        epoch: u64,
    ) -> Result<Option<Context>, RefusalReason> {
        let key = key
            .to_index_key()
            .ok_or_else(|| refusal_reason(PeerError::MalformedKey))?;
        if view.assignment(key.partition()).is_stale_epoch(epoch) {
            return Err(RefusalReason::StaleEpoch);
        }

        self.store.read_context(&key).map_err(refusal_reason)
    }

    /// Merges objects and returns when all are durable. `sent_ms` is the send time on the sender's
    /// monotonic clock. It is needed to convert the expiry times of deduplication records to this
    /// node's clock.
    pub async fn merge(&self, view: &View, merges: Vec<Merge>, sent_ms: u64) -> Vec<MergeResult> {
        let sent_and_now = (sent_ms, MonotonicTime::now());
        let start_merge = |merge| self.start_merge(view, &merge, sent_and_now);
        let mut results: Vec<_> = self
            .store
            .journal()
            .batch_submissions(|| merges.into_iter().map(start_merge).collect());

        // Await the newest journal record first. Once it is durable, so are the earlier records,
        // and the task wakes only once.
        for result in results.iter_mut().rev() {
            if let Some(pending_commit) = result
                .as_mut()
                .ok()
                .and_then(|pending_merge| pending_merge.outcome.pending.take())
                && pending_commit.wait_durable().await.is_err()
            {
                *result = Err(MergeResult::Refused);
            }
        }

        // Do not acknowledge a merge if its partition has moved during the wait. The new owners may
        // have copied the partition before the merge was durable.
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let to_merge_result = |result| match result {
            Ok(PendingMerge {
                partition, epoch, ..
            }) if view.assignment(partition).is_too_late_to_ack(epoch) => MergeResult::StaleEpoch,
            _ if !is_serving => MergeResult::Refused,
            Ok(PendingMerge { outcome, .. }) => MergeResult::Stored(outcome.highest_version),
            Err(refusal) => refusal,
        };
        results.into_iter().map(to_merge_result).collect()
    }

    fn start_merge(
        &self,
        view: &View,
        merge: &Merge,
        (sent_ms, now): (u64, MonotonicTime),
    ) -> Result<PendingMerge, MergeResult> {
        let key = merge.key.to_index_key().ok_or(MergeResult::Refused)?;
        if view.assignment(key.partition()).is_stale_epoch(merge.epoch) {
            return Err(MergeResult::StaleEpoch);
        }

        let BucketInfo { kind, .. } = view.bucket_info(key.bucket()).ok_or(MergeResult::Refused)?;
        let mut object = merge
            .object
            .decode(&key)
            .map_err(|_damaged| MergeResult::Refused)?;
        object.convert_dedup_expiry(sent_ms, now.as_millis());

        // An object without deduplication records is unchanged by `convert_dedup_expiry`, so the
        // store can reuse the sender's encoding.
        let encoded_object = object.dedup_records.is_empty().then_some(&merge.object);
        match self
            .store
            .merge_encoded(&key, &object, encoded_object, kind, merge.purge_floor)
        {
            Ok(MergeOutcome {
                pending,
                highest_version: lww_winner,
            }) => {
                let outcome = MergeOutcome {
                    pending,
                    highest_version: if kind == Kind::Lww { lww_winner } else { None },
                };
                Ok(PendingMerge {
                    partition: key.partition(),
                    epoch: merge.epoch,
                    outcome,
                })
            }
            Err(StoreError::BelowPurgeFloor) => Err(MergeResult::BelowPurgeFloor(
                self.store.purge_floor(key.partition()),
            )),
            Err(_) => Err(MergeResult::Refused),
        }
    }

    /// Coordinates a write that another node forwarded, and sends the result later in a one-way
    /// message (a notice). Refuses unless this node is an owner, and never forwards the write
    /// again.
    pub fn handle_forwarded_write(
        &self,
        sender: NodeId,
        view: &View,
        forwarded_write: ForwardedWrite,
        deadline: MonotonicTime,
    ) -> Response {
        // Refuse if this process was just suspended or stalled. The request may be old, and its
        // sender may already have tried another owner.
        if pulse::has_just_resumed() {
            return Response::Refused(RefusalReason::Unavailable);
        }

        let ForwardedWrite {
            write_id,
            key,
            action,
            replace_scope,
            condition,
            op_id,
            has_idempotency_key,
            write_quorum,
        } = forwarded_write;
        let (key, kind) = match self.decode_owned_key(view, &key) {
            Ok(key_and_kind) => key_and_kind,
            Err(reason) => return Response::Refused(reason),
        };

        let dedup_ttl = if has_idempotency_key {
            IDEMPOTENCY_KEY_TTL
        } else {
            OPERATION_BUDGET
        };
        let dedup_until_ms = Some((MonotonicTime::now() + dedup_ttl).as_millis());
        let update = Update {
            kind,
            action,
            replace_scope,
            condition,
            op_id,
            has_idempotency_key,
            dedup_until_ms,
        };
        let request = WriteRequest {
            key,
            update,
            required_acks: write_quorum,
            deadline,
            may_be_retried: true,
            is_forwarded: true,
        };

        let kv = self.kv.clone();
        let cluster = Arc::clone(&self.cluster);
        worker::spawn_for_request("forwarded write", async move {
            let write_result = coordinator::to_forwarded_result(kv.coordinate(request).await);
            cluster.send_notice(
                sender,
                &Notice::WriteEnded {
                    write_id,
                    outcome: write_result,
                },
            );
        });
        Response::Received
    }
}

fn refusal_reason(error: impl Into<PeerError>) -> RefusalReason {
    let error: PeerError = error.into();
    error.into_refusal()
}
