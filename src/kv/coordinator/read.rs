//! A read that this node coordinates. The request's task reads the local copy. A `batch` then
//! carries the messages to the other owners, until the read has answered and repaired those that
//! are behind.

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
use ringfort_proto::message::{Request, Response, Sealed, Why, WireKey};
use ringfort_runtime::cluster::view::{Known, Lane, View, Waiting, rule};
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::StoreError;

/// How many owners must answer a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Level {
    /// `?r=`, already validated.
    pub r: Option<u8>,
    pub all: bool,
    /// An owner whose copy the answer must include.
    pub(crate) including: Option<NodeId>,
}

impl Keys {
    /// Reads a quorum of owners and merges their objects.
    pub(crate) async fn read_object(
        &self,
        key: &IndexKey,
        level: Level,
        deadline: SteadyTime,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let answer = loop {
            let (tell, told) = oneshot::channel();
            let mut run =
                Run::begin(self, key, level, deadline, tell).ok_or(NodeError::BucketGone)?;
            run.perform(self);
            if run.has_work() {
                batch::join(self, run);
            }
            match told.await.map_err(|_batch_is_gone| NodeError::NotSettled)? {
                Ending::Answer(answer) => break answer,
                Ending::Stale { view } => {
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

    /// Reads from the nearest synced owner that answers.
    pub(crate) async fn read_one(
        &self,
        key: &IndexKey,
        deadline: SteadyTime,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let view = self.view();
        let known = view.bucket(key.bucket()).ok_or(NodeError::BucketGone)?;
        let assignment = view.assignment(key.partition());
        for owner in self
            .0
            .cluster
            .nearest(rule(assignment.reads(known.numbers)).owners)
        {
            if owner == self.me() {
                match self.0.store.read(key) {
                    Ok(found) if self.0.cluster.is_serving() => return Ok(found),
                    Ok(_) | Err(_) => continue,
                }
            }
            let left_ms = time::millis(deadline.remaining());
            let body = self.question(
                &view,
                key.partition(),
                left_ms,
                Request::Object {
                    key: WireKey::from(key),
                },
            );
            let Ok(answer) = self
                .0
                .cluster
                .ask(owner, Lane::Requests, body, ANSWER_BUDGET)
                .await
            else {
                continue;
            };
            let Response::Object(held) = answer.response else {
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
enum OwnerAnswer {
    Owner(NodeId, read::Input),
    /// The read's epoch is outdated for this owner. Holds the index of the owner's view.
    Stale(NodeId, u64),
}

enum Ending {
    Answer(read::Answer),
    /// The read must begin again when this node's view has reached that index.
    Stale {
        view: u64,
    },
}

/// One read in progress.
pub(crate) struct Run {
    key: IndexKey,
    deadline: SteadyTime,
    known: Known,
    view: Arc<View>,
    /// The partition's floor before any owner was asked.
    floor: u64,
    core: Read,
    /// All owners were asked and the client still waits, so an owner that answers is among the
    /// fastest.
    is_race: bool,
    /// The highest view index of an owner that refused the read as stale.
    ahead: u64,
    /// The owners that the batch must ask for a digest.
    wants_digests: Owners,
    /// Answers to the read's own messages, until the batch takes them.
    waits: Vec<Waiting<OwnerAnswer>>,
    tell: Option<oneshot::Sender<Ending>>,
}

fn core_of(
    kv: &Keys,
    view: &View,
    key: &IndexKey,
    level: Level,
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
    let included = level.including.filter(|owner| read.owners.contains(owner));
    read.owners.sort_by_key(|owner| Some(*owner) != included);
    let more = if level.all {
        read.owners.len()
    } else {
        level.r.map_or(0, usize::from)
    };
    read.need = read.need.max(more);
    let settle = assignment.settles(known.numbers).map(rule).collect();
    let core = Read::new(
        known.kind,
        read,
        settle,
        fanout,
        now_ms,
        deadline.as_millis(),
    );
    Some((
        known,
        fanout,
        included.into_iter().fold(core, Read::including),
    ))
}

impl Run {
    /// `None` if the bucket is gone.
    fn begin(
        kv: &Keys,
        key: &IndexKey,
        level: Level,
        deadline: SteadyTime,
        tell: oneshot::Sender<Ending>,
    ) -> Option<Box<Self>> {
        let view = kv.view();
        let (known, fanout, core) = core_of(kv, &view, key, level, deadline)?;
        Some(Box::new(Self {
            key: key.clone(),
            deadline,
            known,
            view,
            floor: kv.0.store.floor(key.partition()),
            core,
            is_race: fanout == Fanout::All && level.including.is_none(),
            ahead: 0,
            wants_digests: Owners::new(),
            waits: Vec::new(),
            tell: Some(tell),
        }))
    }

    /// A read ends when its client leaves, because the client's request slot is what limits the
    /// number of reads.
    fn has_work(&self) -> bool {
        !self.core.is_done() && !self.tell.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    fn epoch(&self) -> u64 {
        self.view.assignment(self.key.partition()).epoch
    }

    fn handle(&mut self, kv: &Keys, answer: OwnerAnswer, now: SteadyTime) {
        match answer {
            OwnerAnswer::Owner(from, input) => {
                if self.is_race && input != read::Input::Refused {
                    kv.0.read_sampler.lock().was_fast(from);
                }
                self.core.handle(from, input, now.as_millis());
            }
            OwnerAnswer::Stale(from, view) => {
                self.ahead = self.ahead.max(view);
                self.core.handle(from, read::Input::Stale, now.as_millis());
            }
        }
    }

    fn perform(&mut self, kv: &Keys) {
        let me = kv.me();
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                read::Effect::Answer(answer) => self.end(Ending::Answer(answer)),
                read::Effect::Refresh => {
                    self.end(Ending::Stale { view: self.ahead });
                    // This closes the core, which must repair nothing under outdated rules.
                    self.core.handle_timeout(SteadyTime::now().as_millis());
                }
                read::Effect::AskObject { to } if to == me => {
                    self.look_here(kv, read::Input::Object)
                }
                read::Effect::AskObject { to } => self.ask(
                    kv,
                    to,
                    Request::Object {
                        key: WireKey::from(&self.key),
                    },
                ),
                read::Effect::AskDigest { to } if to == me => {
                    self.look_here(kv, |object| {
                        read::Input::Digest(object.map(|object| object.context.clone()))
                    });
                }
                read::Effect::AskDigest { to } => self.wants_digests.push(to),
                read::Effect::WriteBack { to, object, round } if to == me => {
                    self.merge_here(kv, &object, round)
                }
                read::Effect::WriteBack { to, object, round } => {
                    let object = Sealed::of(&self.key, &object);
                    self.ask(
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

    fn end(&mut self, ending: Ending) {
        self.is_race = false;
        if let Some(tell) = self.tell.take() {
            let _client_gone = tell.send(ending);
        }
    }

    fn look_here(&mut self, kv: &Keys, say: impl FnOnce(Option<Arc<Object>>) -> read::Input) {
        let now = kv.view();
        let partition = self.key.partition();
        let input = if now.assignment(partition).epoch != self.epoch() {
            read::Input::Stale
        } else if kv.0.cluster.is_serving() {
            // Other owners can serve an object that is damaged here.
            kv.0.store.read(&self.key).map_or(read::Input::Refused, say)
        } else {
            read::Input::Refused
        };
        self.core
            .handle(kv.me(), input, SteadyTime::now().as_millis());
    }

    fn merge_here(&mut self, kv: &Keys, object: &Object, round: u32) {
        let me = kv.me();
        let merged =
            kv.0.store
                .merge(&self.key, object, self.known.kind, self.floor);
        let kv = kv.clone();
        let partition = self.key.partition();
        let epoch = self.epoch();
        self.waits.push(Box::pin(async move {
            let durable = match merged {
                Ok(Some(pending)) => pending.durable().await.is_ok(),
                Ok(None) => true,
                Err(StoreError::BelowFloor) => return OwnerAnswer::Stale(me, kv.view().index),
                Err(_) => false,
            };
            // As on any other owner, a merge that came too late for the partition's new owners does
            // not count.
            let now = kv.view();
            if now.assignment(partition).epoch != epoch {
                return OwnerAnswer::Stale(me, now.index);
            }
            OwnerAnswer::Owner(
                me,
                if durable {
                    read::Input::Held { round }
                } else {
                    read::Input::Refused
                },
            )
        }));
    }

    fn ask(&mut self, kv: &Keys, to: NodeId, request: Request) {
        let left_ms = time::millis(self.deadline.remaining());
        let body = kv.0.cluster.question_at(
            &self.view,
            self.key.partition(),
            self.floor,
            left_ms,
            request,
        );
        let answer = kv.0.cluster.ask(to, Lane::Requests, body, ANSWER_BUDGET);
        let key = self.key.clone();
        let kv = kv.clone();
        self.waits.push(Box::pin(async move {
            let Ok(answer) = answer.await else {
                return OwnerAnswer::Owner(to, read::Input::Refused);
            };
            let input = match answer.response {
                Response::Held { round, .. } => read::Input::Held { round },
                Response::Object(None) => read::Input::Object(None),
                Response::Object(Some(sealed)) => match sealed.open(&key) {
                    Ok(mut object) => {
                        object.rebase(answer.steady_ms, SteadyTime::now().as_millis());
                        read::Input::Object(Some(Arc::new(object)))
                    }
                    Err(_damaged) => read::Input::Refused,
                },
                Response::Refused(Why::Stale) => return OwnerAnswer::Stale(to, answer.view),
                Response::Refused(Why::BelowFloor) => {
                    // Read again under the same rules.
                    kv.0.store.raise_floor(key.partition(), answer.floor);
                    return OwnerAnswer::Stale(to, answer.view);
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
            OwnerAnswer::Owner(to, input)
        }));
    }
}
