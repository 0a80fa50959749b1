//! Coordinates a quorum read across the key's owners (replicas). The request's task reads the local
//! copy, and then hands the read to the `batch` module, which exchanges messages with the other
//! owners. That module may continue with read repair after the client has its response.
//!
//! A *view* is a node's copy of the cluster's configuration, as of one Raft log entry. The *view
//! index* is the index of that entry. A partition's *epoch* is the version of its owner assignment.

mod batch;

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::Keys;

use ringfort_base::id::NodeId;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::quorum::fanout::Fanout;
use ringfort_proto::kv::quorum::read;
use ringfort_proto::kv::quorum::read::Read;
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::message::{RefusalReason, Request, Response};
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane};
use ringfort_runtime::control::view::{BucketInfo, View, to_owned_quorum};
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::StoreError;

/// How many owners must respond to a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadRequirements {
    /// The number of responses that the client requires (`?r=`), already validated.
    pub required_responses: Option<u8>,
    /// Whether every owner must respond.
    pub needs_all_owners: bool,
    /// An owner whose copy the result must include.
    pub(crate) required_owner: Option<NodeId>,
}

impl Keys {
    /// Reads a quorum of owners and merges their objects.
    pub(crate) async fn read_object(
        &self,
        key: &IndexKey,
        requirements: ReadRequirements,
        deadline: MonotonicTime,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let answer = loop {
            let (sender, receiver) = oneshot::channel();
            let mut coordinated_read =
                CoordinatedRead::begin(self, key, requirements, deadline, sender)
                    .ok_or(NodeError::BucketGone)?;
            coordinated_read.perform_effects(self);
            if coordinated_read.should_continue() {
                batch::add_to_batch(self, coordinated_read);
            }

            match receiver
                .await
                .map_err(|_batch_is_gone| NodeError::ReadRepairFailed)?
            {
                ReadResult::Answer(answer) => break answer,
                ReadResult::Stale { view_index } => {
                    _ = Box::pin(self.0.control.wait_for_index(view_index, deadline)).await
                }
            }
        };

        match answer {
            read::Answer::Found(object) => Ok(object),
            read::Answer::NoQuorum {
                response_count,
                needed_count,
            } => Err(NodeError::TooFewOwners {
                answered: response_count,
                need: needed_count,
            }),
            read::Answer::NotSettled => Err(NodeError::ReadRepairFailed),
        }
    }

    /// Reads from the nearest owner that has a complete copy of the partition. Tries the next owner
    /// after a failure.
    pub(crate) async fn read_from_one_owner(
        &self,
        key: &IndexKey,
        deadline: MonotonicTime,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let view = self.view();
        let bucket_info = view
            .bucket_info(key.bucket())
            .ok_or(NodeError::BucketGone)?;
        let assignment = view.assignment(key.partition());
        let owners = to_owned_quorum(assignment.read_quorum(bucket_info.replication)).owners;

        for owner in self.0.cluster.sort_in_contact_order(owners) {
            if owner == self.local_node() {
                match self.0.store.read(key) {
                    Ok(local_object) if self.0.cluster.is_serving() => return Ok(local_object),
                    Ok(_) | Err(_) => continue,
                }
            }

            let time_left_ms = time::millis(deadline.remaining());
            let body = self.encode_request(
                &view,
                key.partition(),
                time_left_ms,
                Request::Object {
                    key: WireKey::from(key),
                },
            );
            let Ok(frame) = self
                .0
                .cluster
                .send_request(owner, Lane::Foreground, body, REPLICA_RESPONSE_TIMEOUT)
                .await
            else {
                continue;
            };

            let Response::Object(optional_object) = frame.response else {
                continue;
            };
            let Some(encoded_object) = optional_object else {
                return Ok(None);
            };
            if let Ok(object) = encoded_object.decode(key) {
                return Ok(Some(Arc::new(object)));
            }
        }
        Err(NodeError::TooFewOwners {
            answered: 0,
            need: 1,
        })
    }
}

#[derive(Debug, PartialEq)]
enum OwnerResponse {
    /// A response that is passed to the read's state machine unchanged.
    ForStateMachine(NodeId, read::Input),
    /// The read must restart, because the owner has a newer epoch or has purged tombstones since
    /// the read began. The number is the owner's view index.
    Stale(NodeId, u64),
}

enum ReadResult {
    Answer(read::Answer),
    /// The read must restart once this node's view has reached `view_index`.
    Stale {
        view_index: u64,
    },
}

/// One read in progress.
pub(crate) struct CoordinatedRead {
    key: IndexKey,
    deadline: MonotonicTime,
    bucket_info: BucketInfo,
    view: Arc<View>,
    /// The partition's purge floor (a number that rises with each tombstone purge) at the start of
    /// the read. An owner with a higher floor refuses a read repair, because the repair could
    /// resurrect a deleted value.
    purge_floor: u64,
    state_machine: Read,
    /// Whether an owner that responds now is recorded as fast, so that later reads prefer it. This
    /// is true only for a read that was sent to all owners, and only until the client gets its
    /// result.
    is_sampling_latency: bool,
    /// The highest view index among the owners that refused the read as stale.
    newest_view_index: u64,
    /// The owners whose digest is still needed. A digest is the causal context of an owner's copy,
    /// without the value. The `batch` module sends these requests.
    digest_owners: Owners,
    /// The pending results of the requests and local merges that this read has started itself. The
    /// `batch` module awaits them.
    in_flight: Vec<BoxedFuture<OwnerResponse>>,
    /// The channel to the client's task. `None` once the result has been sent.
    sender: Option<oneshot::Sender<ReadResult>>,
}

/// Chooses the owners and the quorum of a read. Returns `None` if the bucket is gone.
fn new_state_machine(
    kv: &Keys,
    view: &View,
    key: &IndexKey,
    requirements: ReadRequirements,
    deadline: MonotonicTime,
) -> Option<(BucketInfo, Fanout, Read)> {
    let bucket_info = view.bucket_info(key.bucket())?;
    let assignment = view.assignment(key.partition());
    let mut read_quorum = to_owned_quorum(assignment.read_quorum(bucket_info.replication));

    let now_ms = MonotonicTime::now().as_millis();
    let fanout =
        kv.0.read_sampler
            .lock()
            .choose_fanout(kv.local_node(), &mut read_quorum.owners, now_ms);
    read_quorum.owners = kv.0.cluster.sort_in_contact_order(read_quorum.owners);

    // Move the required owner to the front. The sort is stable, so the other owners keep their
    // order.
    let required_owner = requirements
        .required_owner
        .filter(|owner| read_quorum.owners.contains(owner));
    read_quorum
        .owners
        .sort_by_key(|owner| Some(*owner) != required_owner);

    let requested_count = if requirements.needs_all_owners {
        read_quorum.owners.len()
    } else {
        requirements.required_responses.map_or(0, usize::from)
    };
    read_quorum.needed_count = read_quorum.needed_count.max(requested_count);

    let write_back_quorums = assignment
        .stable_read_quorums(bucket_info.replication)
        .map(to_owned_quorum)
        .collect();
    let mut state_machine = Read::new(
        bucket_info.kind,
        read_quorum,
        write_back_quorums,
        fanout,
        now_ms,
        deadline.as_millis(),
    );
    if let Some(owner) = required_owner {
        state_machine = state_machine.with_required_owner(owner);
    }
    Some((bucket_info, fanout, state_machine))
}

impl CoordinatedRead {
    /// Returns `None` if the bucket is gone.
    fn begin(
        kv: &Keys,
        key: &IndexKey,
        requirements: ReadRequirements,
        deadline: MonotonicTime,
        sender: oneshot::Sender<ReadResult>,
    ) -> Option<Box<Self>> {
        let view = kv.view();
        let (bucket_info, fanout, state_machine) =
            new_state_machine(kv, &view, key, requirements, deadline)?;
        Some(Box::new(Self {
            key: key.clone(),
            deadline,
            bucket_info,
            view,
            purge_floor: kv.0.store.purge_floor(key.partition()),
            state_machine,
            is_sampling_latency: fanout == Fanout::All && requirements.required_owner.is_none(),
            newest_view_index: 0,
            digest_owners: Owners::new(),
            in_flight: Vec::new(),
            sender: Some(sender),
        }))
    }

    /// Whether the read must keep running. A read stops if its client disconnects before getting
    /// the result. Otherwise abandoned reads could pile up, because the limit on concurrent
    /// requests does not count them.
    fn should_continue(&self) -> bool {
        !self.state_machine.is_done()
            && !self.sender.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    fn epoch(&self) -> u64 {
        self.view.assignment(self.key.partition()).epoch
    }

    fn handle(&mut self, kv: &Keys, response: OwnerResponse, now: MonotonicTime) {
        match response {
            OwnerResponse::ForStateMachine(owner, input) => {
                if self.is_sampling_latency && input != read::Input::Refused {
                    kv.0.read_sampler.lock().record_fast_response(owner);
                }
                self.state_machine.handle(owner, input, now.as_millis());
            }
            OwnerResponse::Stale(owner, view_index) => {
                self.newest_view_index = self.newest_view_index.max(view_index);
                self.state_machine
                    .handle(owner, read::Input::StaleEpoch, now.as_millis());
            }
        }
    }

    /// Performs the I/O that the state machine requests. Remote digest requests are only queued in
    /// `digest_owners`, so that the `batch` module can combine those of several reads.
    fn perform_effects(&mut self, kv: &Keys) {
        let local_node = kv.local_node();
        while let Some(effect) = self.state_machine.poll_effect() {
            match effect {
                read::ReadEffect::Answer(answer) => self.send_result(ReadResult::Answer(answer)),
                read::ReadEffect::Restart => {
                    self.send_result(ReadResult::Stale {
                        view_index: self.newest_view_index,
                    });
                    // End the state machine by forcing a timeout, so that it starts no read repair
                    // with outdated quorums.
                    self.state_machine
                        .handle_timeout(MonotonicTime::now().as_millis());
                }
                read::ReadEffect::RequestObject { to } if to == local_node => {
                    self.read_locally(kv, read::Input::Object)
                }
                read::ReadEffect::RequestObject { to } => self.send(
                    kv,
                    to,
                    Request::Object {
                        key: WireKey::from(&self.key),
                    },
                ),
                read::ReadEffect::RequestDigest { to } if to == local_node => {
                    self.read_locally(kv, |object| {
                        read::Input::Digest(object.map(|object| object.context.clone()))
                    });
                }
                read::ReadEffect::RequestDigest { to } => self.digest_owners.push(to),
                read::ReadEffect::WriteBack { to, object, round } if to == local_node => {
                    self.merge_locally(kv, &object, round)
                }
                read::ReadEffect::WriteBack { to, object, round } => {
                    let object = EncodedObject::encode(&self.key, &object);
                    self.send(
                        kv,
                        to,
                        Request::Merge {
                            key: WireKey::from(&self.key),
                            object,
                            round,
                        },
                    );
                }
            }
        }
    }

    fn send_result(&mut self, result: ReadResult) {
        self.is_sampling_latency = false;
        if let Some(sender) = self.sender.take() {
            let _client_gone = sender.send(result);
        }
    }

    fn read_locally(
        &mut self,
        kv: &Keys,
        to_input: impl FnOnce(Option<Arc<Object>>) -> read::Input,
    ) {
        let current_view = kv.view();
        let partition = self.key.partition();
        let input = if current_view.assignment(partition).epoch != self.epoch() {
            read::Input::StaleEpoch
        } else if kv.0.cluster.is_serving() {
            // If the local copy is damaged, this node counts as refusing, and other owners serve
            // the read.
            kv.0.store
                .read(&self.key)
                .map_or(read::Input::Refused, to_input)
        } else {
            read::Input::Refused
        };
        self.state_machine
            .handle(kv.local_node(), input, MonotonicTime::now().as_millis());
    }

    fn merge_locally(&mut self, kv: &Keys, object: &Object, round: u32) {
        let local_node = kv.local_node();
        let merge_result =
            kv.0.store
                .merge(&self.key, object, self.bucket_info.kind, self.purge_floor);

        let kv = kv.clone();
        let partition = self.key.partition();
        let epoch = self.epoch();
        self.in_flight.push(Box::pin(async move {
            let is_durable = match merge_result {
                Ok(Some(pending)) => pending.wait_durable().await.is_ok(),
                Ok(None) => true,
                Err(StoreError::BelowPurgeFloor) => {
                    return OwnerResponse::Stale(local_node, kv.view().index);
                }
                Err(_) => false,
            };
            // Do not count the merge if the partition's epoch changed before it was durable,
            // because the new owners may lack the object. Remote owners apply the same rule.
            let current_view = kv.view();
            if current_view.assignment(partition).epoch != epoch {
                return OwnerResponse::Stale(local_node, current_view.index);
            }
            OwnerResponse::ForStateMachine(
                local_node,
                if is_durable {
                    read::Input::WriteBackStored { round }
                } else {
                    read::Input::Refused
                },
            )
        }));
    }

    fn send(&mut self, kv: &Keys, to: NodeId, request: Request) {
        let time_left_ms = time::millis(self.deadline.remaining());
        let body = kv.0.cluster.encode_request(
            &self.view,
            self.key.partition(),
            self.purge_floor,
            time_left_ms,
            request,
        );

        let response =
            kv.0.cluster
                .send_request(to, Lane::Foreground, body, REPLICA_RESPONSE_TIMEOUT);
        let key = self.key.clone();
        let kv = kv.clone();
        self.in_flight.push(Box::pin(async move {
            let Ok(frame) = response.await else {
                return OwnerResponse::ForStateMachine(to, read::Input::Refused);
            };

            let input = match frame.response {
                Response::Stored { round, .. } => read::Input::WriteBackStored { round },
                Response::Object(None) => read::Input::Object(None),
                Response::Object(Some(encoded_object)) => match encoded_object.decode(&key) {
                    Ok(mut object) => {
                        object.convert_dedup_expiry(
                            frame.monotonic_ms,
                            MonotonicTime::now().as_millis(),
                        );
                        read::Input::Object(Some(Arc::new(object)))
                    }
                    Err(_damaged) => read::Input::Refused,
                },
                Response::Refused(RefusalReason::StaleEpoch) => {
                    return OwnerResponse::Stale(to, frame.view_index);
                }
                Response::Refused(RefusalReason::BelowPurgeFloor) => {
                    // The owner has purged tombstones since the read began, so adopt its purge
                    // floor and restart the read.
                    kv.0.store
                        .raise_purge_floor(key.partition(), frame.purge_floor);
                    return OwnerResponse::Stale(to, frame.view_index);
                }
                Response::Refused(_) | Response::Received => read::Input::Refused,
                Response::Objects { .. } | Response::Digests { .. } => read::Input::Refused,
                Response::ReplicaSummary(_)
                | Response::Rows { .. }
                | Response::MerkleRoots(_)
                | Response::Retired1(_)
                | Response::Retired2(_) => read::Input::Refused,
                Response::LastSeenPositions(_)
                | Response::Purgeable(_)
                | Response::Purged
                | Response::Diagnosis(_)
                | Response::Merged(_)
                | Response::Changes(_)
                | Response::Lease(_)
                | Response::Sink(_)
                | Response::Paxos(_)
                | Response::ForwardedResult(_)
                | Response::Contexts(_)
                | Response::CallResult(_)
                | Response::Queue(_)
                | Response::MerkleTrees(_)
                | Response::Index(_)
                | Response::Increment(_)
                | Response::Task(_) => read::Input::Refused,
            };
            OwnerResponse::ForStateMachine(to, input)
        }));
    }
}
