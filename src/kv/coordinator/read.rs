//! Coordinates a read. The request's task reads the local copy. A `batch` then carries the messages
//! to the other owners, until the read has responded and has repaired the owners that are behind.

mod batch;

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::Keys;

use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::Owners;
use ringfort_proto::kv::quorum::fanout::Fanout;
use ringfort_proto::kv::quorum::read;
use ringfort_proto::kv::quorum::read::Read;
use ringfort_proto::kv::wire::{Sealed, WireKey};
use ringfort_proto::message::{Request, Response, Why};
use ringfort_runtime::cluster::transport::{Lane, Waiting};
use ringfort_runtime::control::view::{Known, View, rule};
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::StoreError;

/// How many owners must respond to a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadLevel {
    /// The client's `?r=`, which the caller has validated.
    pub r: Option<u8>,
    /// Whether every owner must respond.
    pub all: bool,
    /// An owner whose copy the result must include.
    pub(crate) including: Option<NodeId>,
}

impl Keys {
    /// Reads a quorum of owners and merges their objects.
    pub(crate) async fn read_object(
        &self,
        key: &IndexKey,
        level: ReadLevel,
        deadline: SteadyTime,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let answer = loop {
            let (sender, receiver) = oneshot::channel();
            let mut coordinated = CoordinatedRead::begin(self, key, level, deadline, sender)
                .ok_or(NodeError::BucketGone)?;
            coordinated.perform(self);
            if coordinated.has_work() {
                batch::join(self, coordinated);
            }

            match receiver
                .await
                .map_err(|_batch_is_gone| NodeError::NotSettled)?
            {
                ReadResult::Answer(answer) => break answer,
                ReadResult::Stale { view } => {
                    _ = Box::pin(self.0.control.wait_for_index(view, deadline)).await
                }
            }
        };

        match answer {
            read::Answer::Found(found) => Ok(found),
            read::Answer::NoQuorum { answered, need } => {
                Err(NodeError::TooFewOwners { answered, need })
            }
            read::Answer::NotSettled => Err(NodeError::NotSettled),
        }
    }

    /// Reads from the nearest synced owner that responds.
    pub(crate) async fn read_one(
        &self,
        key: &IndexKey,
        deadline: SteadyTime,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let view = self.view();
        let known = view.bucket(key.bucket()).ok_or(NodeError::BucketGone)?;
        let assignment = view.assignment(key.partition());
        let owners = rule(assignment.reads(known.numbers)).owners;

        for owner in self.0.cluster.nearest(owners) {
            if owner == self.me() {
                match self.0.store.read(key) {
                    Ok(found) if self.0.cluster.is_serving() => return Ok(found),
                    Ok(_) | Err(_) => continue,
                }
            }

            let left_ms = time::millis(deadline.remaining());
            let body = self.encode_request(
                &view,
                key.partition(),
                left_ms,
                Request::Object {
                    key: WireKey::from(key),
                },
            );
            let Ok(frame) = self
                .0
                .cluster
                .send_request(owner, Lane::Requests, body, ANSWER_BUDGET)
                .await
            else {
                continue;
            };

            let Response::Object(held) = frame.response else {
                continue;
            };
            let Some(sealed) = held else { return Ok(None) };
            if let Ok(object) = sealed.open(key) {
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
    Owner(NodeId, read::Input),
    /// The read's epoch is outdated for this owner. The number is the index of the owner's view.
    Stale(NodeId, u64),
}

enum ReadResult {
    Answer(read::Answer),
    /// The read must begin again when this node's view has reached that index.
    Stale {
        view: u64,
    },
}

/// One read in progress.
pub(crate) struct CoordinatedRead {
    key: IndexKey,
    deadline: SteadyTime,
    known: Known,
    view: Arc<View>,
    /// The partition's purge floor from before any owner was read.
    floor: u64,
    core: Read,
    /// Whether the read went to all owners and the client still waits. An owner that responds in
    /// that time is among the fastest.
    samples_latency: bool,
    /// The highest view index of an owner that refused the read as stale.
    newest_view: u64,
    /// The owners from which the batch must request a digest.
    digest_owners: Owners,
    /// The pending responses to the read's own messages, until the batch takes them over.
    in_flight: Vec<Waiting<OwnerResponse>>,
    /// The channel to the client's task. `None` once the result has been sent.
    sender: Option<oneshot::Sender<ReadResult>>,
}

/// Chooses the owners and the quorum of a read. Returns `None` if the bucket is gone.
fn new_core(
    kv: &Keys,
    view: &View,
    key: &IndexKey,
    level: ReadLevel,
    deadline: SteadyTime,
) -> Option<(Known, Fanout, Read)> {
    let known = view.bucket(key.bucket())?;
    let assignment = view.assignment(key.partition());
    let mut read = rule(assignment.reads(known.numbers));

    let now_ms = SteadyTime::now().as_millis();
    let fanout =
        kv.0.read_sampler
            .lock()
            .choose(kv.me(), &mut read.owners, now_ms);
    read.owners = kv.0.cluster.nearest(read.owners);

    // The owner that must be included goes first. The sort is stable, so the others keep their
    // order.
    let included = level.including.filter(|owner| read.owners.contains(owner));
    read.owners.sort_by_key(|owner| Some(*owner) != included);

    let requested_need = if level.all {
        read.owners.len()
    } else {
        level.r.map_or(0, usize::from)
    };
    read.need = read.need.max(requested_need);

    let settle = assignment.settles(known.numbers).map(rule).collect();
    let mut core = Read::new(
        known.kind,
        read,
        settle,
        fanout,
        now_ms,
        deadline.as_millis(),
    );
    if let Some(owner) = included {
        core = core.including(owner);
    }
    Some((known, fanout, core))
}

impl CoordinatedRead {
    /// Returns `None` if the bucket is gone.
    fn begin(
        kv: &Keys,
        key: &IndexKey,
        level: ReadLevel,
        deadline: SteadyTime,
        sender: oneshot::Sender<ReadResult>,
    ) -> Option<Box<Self>> {
        let view = kv.view();
        let (known, fanout, core) = new_core(kv, &view, key, level, deadline)?;
        Some(Box::new(Self {
            key: key.clone(),
            deadline,
            known,
            view,
            floor: kv.0.store.floor(key.partition()),
            core,
            samples_latency: fanout == Fanout::All && level.including.is_none(),
            newest_view: 0,
            digest_owners: Owners::new(),
            in_flight: Vec::new(),
            sender: Some(sender),
        }))
    }

    /// Whether the read must still be driven. A read ends when its client disconnects, because the
    /// client's request slot is what limits the number of reads.
    fn has_work(&self) -> bool {
        !self.core.is_done() && !self.sender.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    fn epoch(&self) -> u64 {
        self.view.assignment(self.key.partition()).epoch
    }

    fn handle(&mut self, kv: &Keys, response: OwnerResponse, now: SteadyTime) {
        match response {
            OwnerResponse::Owner(from, input) => {
                if self.samples_latency && input != read::Input::Refused {
                    kv.0.read_sampler.lock().was_fast(from);
                }
                self.core.handle(from, input, now.as_millis());
            }
            OwnerResponse::Stale(from, view) => {
                self.newest_view = self.newest_view.max(view);
                self.core.handle(from, read::Input::Stale, now.as_millis());
            }
        }
    }

    /// Performs the core's effects. It leaves requests for digests to the batch, which combines
    /// them.
    fn perform(&mut self, kv: &Keys) {
        let me = kv.me();
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                read::ReadEffect::Answer(answer) => self.end(ReadResult::Answer(answer)),
                read::ReadEffect::Refresh => {
                    self.end(ReadResult::Stale {
                        view: self.newest_view,
                    });
                    // This closes the core, which must repair nothing under outdated rules.
                    self.core.handle_timeout(SteadyTime::now().as_millis());
                }
                read::ReadEffect::AskObject { to } if to == me => {
                    self.read_locally(kv, read::Input::Object)
                }
                read::ReadEffect::AskObject { to } => self.send(
                    kv,
                    to,
                    Request::Object {
                        key: WireKey::from(&self.key),
                    },
                ),
                read::ReadEffect::AskDigest { to } if to == me => {
                    self.read_locally(kv, |object| {
                        read::Input::Digest(object.map(|object| object.context.clone()))
                    });
                }
                read::ReadEffect::AskDigest { to } => self.digest_owners.push(to),
                read::ReadEffect::WriteBack { to, object, round } if to == me => {
                    self.merge_locally(kv, &object, round)
                }
                read::ReadEffect::WriteBack { to, object, round } => {
                    let object = Sealed::of(&self.key, &object);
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

    fn end(&mut self, result: ReadResult) {
        self.samples_latency = false;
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
            read::Input::Stale
        } else if kv.0.cluster.is_serving() {
            // Other owners can serve an object that is damaged here.
            kv.0.store
                .read(&self.key)
                .map_or(read::Input::Refused, to_input)
        } else {
            read::Input::Refused
        };
        self.core
            .handle(kv.me(), input, SteadyTime::now().as_millis());
    }

    fn merge_locally(&mut self, kv: &Keys, object: &Object, round: u32) {
        let me = kv.me();
        let merged =
            kv.0.store
                .merge(&self.key, object, self.known.kind, self.floor);

        let kv = kv.clone();
        let partition = self.key.partition();
        let epoch = self.epoch();
        self.in_flight.push(Box::pin(async move {
            let durable = match merged {
                Ok(Some(pending)) => pending.durable().await.is_ok(),
                Ok(None) => true,
                Err(StoreError::BelowFloor) => return OwnerResponse::Stale(me, kv.view().index),
                Err(_) => false,
            };
            // As on any other owner, a merge that came too late for the partition's new owners does
            // not count.
            let current_view = kv.view();
            if current_view.assignment(partition).epoch != epoch {
                return OwnerResponse::Stale(me, current_view.index);
            }
            OwnerResponse::Owner(
                me,
                if durable {
                    read::Input::Held { round }
                } else {
                    read::Input::Refused
                },
            )
        }));
    }

    fn send(&mut self, kv: &Keys, to: NodeId, request: Request) {
        let left_ms = time::millis(self.deadline.remaining());
        let body = kv.0.cluster.encode_request(
            &self.view,
            self.key.partition(),
            self.floor,
            left_ms,
            request,
        );

        let pending =
            kv.0.cluster
                .send_request(to, Lane::Requests, body, ANSWER_BUDGET);
        let key = self.key.clone();
        let kv = kv.clone();
        self.in_flight.push(Box::pin(async move {
            let Ok(frame) = pending.await else {
                return OwnerResponse::Owner(to, read::Input::Refused);
            };

            let input = match frame.response {
                Response::Held { round, .. } => read::Input::Held { round },
                Response::Object(None) => read::Input::Object(None),
                Response::Object(Some(sealed)) => match sealed.open(&key) {
                    Ok(mut object) => {
                        object.rebase(frame.steady_ms, SteadyTime::now().as_millis());
                        read::Input::Object(Some(Arc::new(object)))
                    }
                    Err(_damaged) => read::Input::Refused,
                },
                Response::Refused(Why::Stale) => return OwnerResponse::Stale(to, frame.view),
                Response::Refused(Why::BelowFloor) => {
                    // The owner has purged tombstones since the read began, so read again under the
                    // same rules with its floor.
                    kv.0.store.raise_floor(key.partition(), frame.floor);
                    return OwnerResponse::Stale(to, frame.view);
                }
                Response::Refused(_) | Response::Received => read::Input::Refused,
                Response::Objects { .. } | Response::Digests { .. } => read::Input::Refused,
                Response::Where(_)
                | Response::Rows { .. }
                | Response::Roots(_)
                | Response::Retired1(_)
                | Response::Retired2(_) => read::Input::Refused,
                Response::Remembered(_)
                | Response::Agreed(_)
                | Response::Removed
                | Response::Diagnosis(_)
                | Response::Merged(_)
                | Response::Changes(_)
                | Response::Lease(_)
                | Response::Sink(_)
                | Response::Votes(_)
                | Response::Decided(_)
                | Response::Contexts(_)
                | Response::Called(_)
                | Response::Queue(_)
                | Response::Trees(_)
                | Response::Index(_)
                | Response::Task(_) => read::Input::Refused,
            };
            OwnerResponse::Owner(to, input)
        }));
    }
}
