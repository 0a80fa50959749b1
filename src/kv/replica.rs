//! Handles requests of other nodes about partitions that this node owns. It merges what they send,
//! serves only durable data, and refuses requests from an older epoch.

use std::sync::Arc;

use crate::coordinator::WriteRequest;
use crate::{Keys, coordinator};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{IDEMPOTENCY_KEY_TTL, OPERATION_BUDGET};
use ringfort_base::pulse;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Update;
use ringfort_proto::kv::wire::{Sealed, WireKey};
use ringfort_proto::message::{
    ForwardedWrite, Holding, Merge, MergeResult, Notice, RefusalReason, Response,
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
    merging: MergeOutcome,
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
    pub fn holding(&self, key: &IndexKey) -> Holding {
        let object = match self.store.read(key) {
            Ok(Some(object)) => object,
            Ok(None) => return Holding::Nothing,
            Err(_damaged) => return Holding::Damaged,
        };

        let now_ms = WallTime::now().as_millis();
        let bodies = object
            .live(now_ms)
            .filter_map(|sibling| sibling.live(now_ms));
        let (mut value_count, mut size) = (0, 0);
        for (_, body) in bodies {
            value_count += 1;
            size += body.0.len() as u64;
        }

        Holding::Object {
            digest: object.fingerprint(),
            size,
            values: value_count,
        }
    }

    /// Reports [`Self::holding`] for diagnostics. A node that does not own the key refuses, so that
    /// leftover data of a moved partition is not mistaken for a replica.
    pub fn report_holding(&self, view: &View, key: &WireKey) -> Response {
        match self.owned_key(view, key) {
            Ok((key, _)) => Response::ReplicaSummary(self.holding(&key)),
            Err(reason) => Response::Refused(reason),
        }
    }

    /// Decodes a key and finds its bucket's kind. Refuses a key that this node does not own.
    fn owned_key(&self, view: &View, key: &WireKey) -> Result<(IndexKey, Kind), RefusalReason> {
        let key = key.get().ok_or(RefusalReason::NotYet)?;
        let BucketInfo { kind, numbers } =
            view.bucket(key.bucket()).ok_or(RefusalReason::NotYet)?;

        let assignment = view.assignment(key.partition());
        if !assignment.is_owner(self.cluster.identity.node, numbers) {
            return Err(RefusalReason::NotOwner);
        }
        Ok((key, kind))
    }

    /// Returns the durable object of a key. Refuses the request if the object is damaged, because
    /// other owners can serve it.
    pub fn object(&self, key: &WireKey) -> Result<Option<Sealed>, RefusalReason> {
        let key = key
            .get()
            .ok_or_else(|| refusal_reason(PeerError::MalformedKey))?;
        self.store.read_sealed(&key).map_err(refusal_reason)
    }

    /// Returns the context of the durable object, for a reader in this epoch.
    pub fn context(
        &self,
        view: &View,
        key: &WireKey,
        epoch: u64,
    ) -> Result<Option<Context>, RefusalReason> {
        let key = key
            .get()
            .ok_or_else(|| refusal_reason(PeerError::MalformedKey))?;
        if view.assignment(key.partition()).is_stale_epoch(epoch) {
            return Err(RefusalReason::Stale);
        }

        self.store.read_context(&key).map_err(refusal_reason)
    }

    /// Merges objects and returns when all are durable. `sent_ms` is on the sender's steady clock.
    pub async fn merge(&self, view: &View, merges: Vec<Merge>, sent_ms: u64) -> Vec<MergeResult> {
        let clocks = (sent_ms, SteadyTime::now());
        let start_one = |merge| self.start_merge(view, &merge, clocks);
        let mut results: Vec<_> = self
            .store
            .journal()
            .batch_submissions(|| merges.into_iter().map(start_one).collect());

        // Await the newest record first, so that the task wakes only once.
        for result in results.iter_mut().rev() {
            if let Some(pending) = result
                .as_mut()
                .ok()
                .and_then(|pending_merge| pending_merge.merging.pending.take())
                && pending.durable().await.is_err()
            {
                *result = Err(MergeResult::Refused);
            }
        }

        // Meanwhile this node may have adopted a newer layout and handed the partition to its new
        // owners without this object. The merge must then not count towards a quorum of the old
        // layout.
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let to_merged = |result| match result {
            Ok(PendingMerge {
                partition, epoch, ..
            }) if view.assignment(partition).is_too_late_to_ack(epoch) => MergeResult::Stale,
            _ if !is_serving => MergeResult::Refused,
            Ok(PendingMerge { merging, .. }) => MergeResult::Held(merging.highest_version),
            Err(refused) => refused,
        };
        results.into_iter().map(to_merged).collect()
    }

    fn start_merge(
        &self,
        view: &View,
        merge: &Merge,
        (sent_ms, now): (u64, SteadyTime),
    ) -> Result<PendingMerge, MergeResult> {
        let key = merge.key.get().ok_or(MergeResult::Refused)?;
        if view.assignment(key.partition()).is_stale_epoch(merge.epoch) {
            return Err(MergeResult::Stale);
        }

        let BucketInfo { kind, .. } = view.bucket(key.bucket()).ok_or(MergeResult::Refused)?;
        let mut object = merge
            .object
            .open(&key)
            .map_err(|_damaged| MergeResult::Refused)?;
        object.convert_op_expiry(sent_ms, now.as_millis());

        // Rebasing converts the expiry times of the object's operation ids to this node's clock. If
        // there are no such ids, the object is unchanged and the store can reuse the sender's
        // encoding.
        let sealed = object.ops.is_empty().then_some(&merge.object);
        match self
            .store
            .merge_sealed(&key, &object, sealed, kind, merge.purge_floor)
        {
            Ok(MergeOutcome {
                pending,
                highest_version: lww_winner,
            }) => {
                let merging = MergeOutcome {
                    pending,
                    highest_version: if kind == Kind::Lww { lww_winner } else { None },
                };
                Ok(PendingMerge {
                    partition: key.partition(),
                    epoch: merge.epoch,
                    merging,
                })
            }
            Err(StoreError::BelowPurgeFloor) => Err(MergeResult::BelowFloor(
                self.store.purge_floor(key.partition()),
            )),
            Err(_) => Err(MergeResult::Refused),
        }
    }

    /// Coordinates a write that another node forwarded, and sends the result later as a notice.
    /// Only an owner may do so, and it never forwards the write again.
    pub fn handle_forwarded_write(
        &self,
        from: NodeId,
        view: &View,
        forwarded: ForwardedWrite,
        deadline: SteadyTime,
    ) -> Response {
        // The request may have waited while this process was paused, and its sender may have tried
        // another owner since.
        if pulse::has_just_resumed() {
            return Response::Refused(RefusalReason::NotYet);
        }

        let ForwardedWrite {
            write_id,
            key,
            action,
            basis,
            condition,
            op,
            has_idempotency_key,
            w,
        } = forwarded;
        let (key, kind) = match self.owned_key(view, &key) {
            Ok(owned) => owned,
            Err(reason) => return Response::Refused(reason),
        };

        let op_ttl = if has_idempotency_key {
            IDEMPOTENCY_KEY_TTL
        } else {
            OPERATION_BUDGET
        };
        let op_until_ms = Some((SteadyTime::now() + op_ttl).as_millis());
        let update = Update {
            kind,
            action,
            basis,
            condition,
            op,
            has_idempotency_key,
            op_until_ms,
        };
        let request = WriteRequest {
            key,
            update,
            w,
            deadline,
            may_repeat: true,
            is_forwarded: true,
        };

        let kv = self.kv.clone();
        let cluster = Arc::clone(&self.cluster);
        worker::spawn_for_request("forwarded write", async move {
            let write_result = coordinator::to_forwarded_result(kv.coordinate(request).await);
            cluster.send_notice(
                from,
                &Notice::Ended {
                    write_id,
                    ended: write_result,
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
