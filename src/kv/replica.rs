//! Handles requests of other nodes about partitions that this node owns. It merges what they send,
//! responds with what is durable, and refuses requests from an older epoch.

use std::sync::Arc;

use crate::coordinator::WriteRequest;
use crate::{Keys, coordinator};
use ringfort_base::id::{NodeId, PartitionId};
use ringfort_base::limits::{KEYED_OP_TTL, OPERATION_BUDGET};
use ringfort_base::pulse;
use ringfort_base::time::{SteadyTime, WallTime};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Update;
use ringfort_proto::kv::wire::{Sealed, WireKey};
use ringfort_proto::message::{Forwarded, Holding, Merge, Merged, Notice, Response, Why};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::view::{Known, View};
use ringfort_runtime::peer_error::PeerError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::StoreError;
use ringfort_store::partition::merge::Merging;
use ringfort_store::partition::open::DiskStore;

/// A merge that is not yet known to be durable.
struct PendingMerge {
    partition: PartitionId,
    epoch: u64,
    merging: Merging,
}

/// Serves the requests that this node gets as an owner of keys.
pub struct Replica {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    keys: Keys,
    store: Arc<DiskStore>,
}

impl Replica {
    pub fn new(runtime: &Runtime, keys: Keys) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            keys,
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
        let (mut values, mut size) = (0, 0);
        for (_, body) in bodies {
            values += 1;
            size += body.0.len() as u64;
        }

        Holding::Object {
            digest: object.fingerprint(),
            size,
            values,
        }
    }

    /// Reports [`Self::holding`] for diagnostics. Only an owner does, so that the remains of a
    /// partition that has moved are not mistaken for a replica.
    pub fn show(&self, view: &View, key: &WireKey) -> Response {
        match self.owned_key(view, key) {
            Ok((key, _)) => Response::Where(self.holding(&key)),
            Err(why) => Response::Refused(why),
        }
    }

    /// Decodes a key and finds its bucket's kind. Refuses a key that this node does not own.
    fn owned_key(&self, view: &View, key: &WireKey) -> Result<(IndexKey, Kind), Why> {
        let key = key.get().ok_or(Why::NotYet)?;
        let Known { kind, numbers } = view.bucket(key.bucket()).ok_or(Why::NotYet)?;

        let assignment = view.assignment(key.partition());
        if !assignment.is_owner(self.cluster.who.node, numbers) {
            return Err(Why::NotOwner);
        }
        Ok((key, kind))
    }

    /// Returns the durable object of a key. It refuses a damaged one, which other owners can serve.
    pub fn object(&self, key: &WireKey) -> Result<Option<Sealed>, Why> {
        let key = key.get().ok_or_else(|| refusal(PeerError::MalformedKey))?;
        self.store.read_sealed(&key).map_err(refusal)
    }

    /// Returns the context of the durable object, for a reader in this epoch.
    pub fn context(&self, view: &View, key: &WireKey, epoch: u64) -> Result<Option<Context>, Why> {
        let key = key.get().ok_or_else(|| refusal(PeerError::MalformedKey))?;
        if view.assignment(key.partition()).is_over(epoch) {
            return Err(Why::Stale);
        }

        self.store.read_context(&key).map_err(refusal)
    }

    /// Merges objects and returns when all are durable. `sent_ms` is on the sender's steady clock.
    pub async fn merge(&self, view: &View, merges: Vec<Merge>, sent_ms: u64) -> Vec<Merged> {
        let clocks = (sent_ms, SteadyTime::now());
        let start = |merge| self.start_merge(view, &merge, clocks);
        let mut results: Vec<_> = self
            .store
            .journal()
            .together(|| merges.into_iter().map(start).collect());

        // Await the newest record first, so that the task wakes only once.
        for result in results.iter_mut().rev() {
            if let Some(pending) = result
                .as_mut()
                .ok()
                .and_then(|started| started.merging.pending.take())
                && pending.durable().await.is_err()
            {
                *result = Err(Merged::Refused);
            }
        }

        // Meanwhile this node may have adopted a newer layout and handed the partition to its new
        // owners without this object. The merge must then not count under the old rules.
        let view = self.control.view();
        let is_serving = self.cluster.is_serving();
        let to_merged = |result| match result {
            Ok(PendingMerge {
                partition, epoch, ..
            }) if view.assignment(partition).is_too_late(epoch) => Merged::Stale,
            _ if !is_serving => Merged::Refused,
            Ok(PendingMerge { merging, .. }) => Merged::Held(merging.top),
            Err(refused) => refused,
        };
        results.into_iter().map(to_merged).collect()
    }

    fn start_merge(
        &self,
        view: &View,
        merge: &Merge,
        (sent_ms, now): (u64, SteadyTime),
    ) -> Result<PendingMerge, Merged> {
        let key = merge.key.get().ok_or(Merged::Refused)?;
        if view.assignment(key.partition()).is_over(merge.epoch) {
            return Err(Merged::Stale);
        }

        let Known { kind, .. } = view.bucket(key.bucket()).ok_or(Merged::Refused)?;
        let mut object = merge
            .object
            .open(&key)
            .map_err(|_damaged| Merged::Refused)?;
        object.rebase(sent_ms, now.as_millis());

        // The rebase changes only remembered operations. Without any, the store can reuse the
        // sender's encoding.
        let sealed = object.ops.is_empty().then_some(&merge.object);
        match self
            .store
            .merge_sealed(&key, &object, sealed, kind, merge.floor)
        {
            Ok(Merging { pending, top }) => {
                let merging = Merging {
                    pending,
                    top: if kind == Kind::Lww { top } else { None },
                };
                Ok(PendingMerge {
                    partition: key.partition(),
                    epoch: merge.epoch,
                    merging,
                })
            }
            Err(StoreError::BelowFloor) => {
                Err(Merged::BelowFloor(self.store.floor(key.partition())))
            }
            Err(_) => Err(Merged::Refused),
        }
    }

    /// Coordinates a write that another node forwarded, and sends the result later as a notice.
    /// Only an owner may do so, and it never forwards the write again.
    pub fn handle_forwarded_write(
        &self,
        from: NodeId,
        view: &View,
        forwarded: Forwarded,
        deadline: SteadyTime,
    ) -> Response {
        // The request may have waited while this process was paused, and its sender has then tried
        // another owner.
        if pulse::just_stood_still() {
            return Response::Refused(Why::NotYet);
        }

        let Forwarded {
            job,
            key,
            action,
            basis,
            condition,
            op,
            keyed,
            w,
        } = forwarded;
        let (key, kind) = match self.owned_key(view, &key) {
            Ok(owned) => owned,
            Err(why) => return Response::Refused(why),
        };

        let op_ttl = if keyed {
            KEYED_OP_TTL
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
            keyed,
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

        let keys = self.keys.clone();
        let cluster = Arc::clone(&self.cluster);
        worker::spawn_for_request("forwarded write", async move {
            let ended = coordinator::to_ended(keys.coordinate(request).await);
            cluster.send_notice(from, &Notice::Ended { job, ended });
        });
        Response::Received
    }
}

fn refusal(error: impl Into<PeerError>) -> Why {
    let error: PeerError = error.into();
    error.into_refusal()
}
