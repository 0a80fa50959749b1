//! Coordinates a read across the owners of a key. The request's task drives it until the answer. Read repair then
//! continues in a separate task.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::Keys;
use crate::coordinator::bucket_gone;
use crate::coordinator::timer::Timer;
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::quorum::fanout::Fanout;
use ringfort_proto::kv::quorum::read;
use ringfort_proto::kv::quorum::read::Read;
use ringfort_proto::message::{Request, Response, Sealed, Why, WireKey};
use ringfort_runtime::cluster::view::{Known, Lane, View, Waiting, now_ms, rule};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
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
        deadline_ms: u64,
    ) -> Result<Option<Arc<Object>>, NodeError> {
        let mut run = Run::begin(self.clone(), key.clone(), level, deadline_ms)?;
        let answer = run.answer().await?;
        if run.core.poll_timeout().is_some() {
            worker::spawn("read repair", run.repair());
        }
        match answer {
            read::Answer::Found(found) => Ok(found),
            read::Answer::NoQuorum { answered, need } => Err(NodeError::TooFewOwners { answered, need }),
            read::Answer::NotSettled => Err(NodeError::NotSettled),
        }
    }

    /// Reads from the nearest synced owner that answers.
    pub(crate) async fn read_one(&self, key: &IndexKey, deadline_ms: u64) -> Result<Option<Arc<Object>>, NodeError> {
        let view = self.view();
        let known = view.bucket(key.bucket()).ok_or_else(|| bucket_gone(key))?;
        let assignment = view.assignment(key.partition());
        for owner in self.0.cluster.nearest(rule(assignment.reads(known.numbers)).owners) {
            if owner == self.me() {
                match self.0.store.read(key) {
                    Ok(found) if self.0.cluster.is_serving() => return Ok(found),
                    Ok(_) | Err(_) => continue,
                }
            }
            let left_ms = deadline_ms.saturating_sub(now_ms());
            let body = self.question(&view, key.partition(), left_ms, Request::Object { key: WireKey::from(key) });
            let Ok(answer) = self.0.cluster.ask(owner, Lane::Requests, body, ANSWER_BUDGET).await else { continue };
            let Response::Object(held) = answer.response else { continue };
            let Some(sealed) = held else { return Ok(None) };
            if let Ok(object) = sealed.open(key) {
                return Ok(Some(Arc::new(object)));
            }
        }
        Err(NodeError::TooFewOwners { answered: 0, need: 1 })
    }
}

enum OwnerAnswer {
    Owner(NodeId, read::Input),
    /// The read's epoch is outdated for this owner. Holds the index of the owner's view.
    Stale(NodeId, u64),
}

struct Run {
    kv: Keys,
    key: IndexKey,
    level: Level,
    deadline_ms: u64,
    known: Known,
    view: Arc<View>,
    /// The partition's floor before any owner was asked.
    floor: u64,
    core: Read,
    /// All owners were asked and the client still waits, so an owner that answers is among the fastest.
    is_race: bool,
    /// The highest view index of an owner that refused the read as stale.
    ahead: u64,
    waits: FuturesUnordered<Waiting<OwnerAnswer>>,
    timer: Timer,
}

fn core_of(kv: &Keys, view: &View, key: &IndexKey, level: Level, deadline_ms: u64) -> Option<(Known, Fanout, Read)> {
    let known = view.bucket(key.bucket())?;
    let assignment = view.assignment(key.partition());
    let mut read = rule(assignment.reads(known.numbers));
    let now_ms = now_ms();
    let fanout = kv.0.read_sampler.lock().choose(kv.me(), &mut read.owners, now_ms);
    read.owners = kv.0.cluster.nearest(read.owners);
    let included = level.including.filter(|owner| read.owners.contains(owner));
    read.owners.sort_by_key(|owner| Some(*owner) != included);
    let more = if level.all { read.owners.len() } else { level.r.map_or(0, usize::from) };
    read.need = read.need.max(more);
    let settle = assignment.settles(known.numbers).map(rule).collect();
    let core = Read::new(known.kind, read, settle, fanout, now_ms, deadline_ms);
    Some((known, fanout, included.into_iter().fold(core, Read::including)))
}

impl Run {
    fn begin(kv: Keys, key: IndexKey, level: Level, deadline_ms: u64) -> Result<Self, NodeError> {
        let view = kv.view();
        let (known, fanout, core) = core_of(&kv, &view, &key, level, deadline_ms).ok_or_else(|| bucket_gone(&key))?;
        let waits = FuturesUnordered::new();
        let floor = kv.0.store.floor(key.partition());
        Ok(Self {
            kv,
            key,
            level,
            deadline_ms,
            known,
            view,
            floor,
            core,
            is_race: fanout == Fanout::All && level.including.is_none(),
            ahead: 0,
            waits,
            timer: Timer::default(),
        })
    }

    async fn answer(&mut self) -> Result<read::Answer, NodeError> {
        loop {
            while let Some(effect) = self.core.poll_effect() {
                match effect {
                    read::Effect::Answer(answer) => return Ok(answer),
                    read::Effect::Refresh => Box::pin(self.begin_again()).await?,
                    read::Effect::AskObject { to } => self.ask_object(to),
                    read::Effect::AskDigest { to } => self.ask_digest(to),
                    read::Effect::WriteBack { to, object, round } => self.write_back(to, &object, round),
                }
            }
            // A core that has not answered always has a timeout.
            let Some(until_ms) = self.core.poll_timeout() else { return Err(NodeError::NotSettled) };
            self.wait(until_ms).await;
        }
    }

    async fn repair(mut self) {
        self.is_race = false;
        loop {
            while let Some(effect) = self.core.poll_effect() {
                match effect {
                    read::Effect::Answer(_) | read::Effect::Refresh => {}
                    read::Effect::AskObject { to } => self.ask_object(to),
                    read::Effect::AskDigest { to } => self.ask_digest(to),
                    read::Effect::WriteBack { to, object, round } => self.write_back(to, &object, round),
                }
            }
            let Some(until_ms) = self.core.poll_timeout() else { break };
            self.wait(until_ms).await;
        }
    }

    async fn begin_again(&mut self) -> Result<(), NodeError> {
        self.kv.0.control.reach(self.ahead, self.deadline_ms).await;
        let fresh = Self::begin(self.kv.clone(), self.key.clone(), self.level, self.deadline_ms)?;
        *self = fresh;
        Ok(())
    }

    async fn wait(&mut self, until_ms: u64) {
        tokio::select! {
            biased;
            Some(heard) = self.waits.next(), if !self.waits.is_empty() => match heard {
                OwnerAnswer::Owner(from, input) => {
                    if self.is_race && input != read::Input::Refused {
                        self.kv.0.read_sampler.lock().was_fast(from);
                    }
                    self.core.handle(from, input, now_ms());
                }
                OwnerAnswer::Stale(from, view) => {
                    self.ahead = self.ahead.max(view);
                    self.core.handle(from, read::Input::Stale, now_ms());
                }
            },
            () = self.timer.until(until_ms) => self.core.handle_timeout(now_ms()),
        }
    }

    fn ask_object(&mut self, to: NodeId) {
        if self.is_me(to) {
            return self.look_here(to, read::Input::Object);
        }
        self.ask(to, Request::Object { key: WireKey::from(&self.key) });
    }

    fn ask_digest(&mut self, to: NodeId) {
        if self.is_me(to) {
            let digest = |object: Option<Arc<Object>>| object.map(|object| object.context.clone());
            return self.look_here(to, |object| read::Input::Digest(digest(object)));
        }
        self.ask(to, Request::Digest { key: WireKey::from(&self.key) });
    }

    fn write_back(&mut self, to: NodeId, object: &Object, round: u32) {
        if self.is_me(to) {
            return self.merge_here(to, object, round);
        }
        let object = Sealed::of(&self.key, object);
        self.ask(to, Request::Merge { key: WireKey::from(&self.key), object, round });
    }

    fn is_me(&self, node: NodeId) -> bool {
        node == self.kv.me()
    }

    fn look_here(&mut self, me: NodeId, say: impl FnOnce(Option<Arc<Object>>) -> read::Input) {
        let now = self.kv.view();
        let partition = self.key.partition();
        let input = if now.assignment(partition).epoch != self.view.assignment(partition).epoch {
            read::Input::Stale
        } else if self.kv.0.cluster.is_serving() {
            // Other owners can serve an object that is damaged here.
            self.kv.0.store.read(&self.key).map_or(read::Input::Refused, say)
        } else {
            read::Input::Refused
        };
        self.core.handle(me, input, now_ms());
    }

    fn merge_here(&mut self, me: NodeId, object: &Object, round: u32) {
        let merged = self.kv.0.store.merge(&self.key, object, self.known.kind, self.floor);
        let kv = self.kv.clone();
        let partition = self.key.partition();
        let epoch = self.view.assignment(partition).epoch;
        self.waits.push(Box::pin(async move {
            let durable = match merged {
                Ok(Some(pending)) => pending.durable().await.is_ok(),
                Ok(None) => true,
                Err(StoreError::BelowFloor) => return OwnerAnswer::Stale(me, kv.view().index),
                Err(_) => false,
            };
            // As on any other owner, a merge that came too late for the partition's new owners does not count.
            let now = kv.view();
            if now.assignment(partition).epoch != epoch {
                return OwnerAnswer::Stale(me, now.index);
            }
            OwnerAnswer::Owner(me, if durable { read::Input::Held { round } } else { read::Input::Refused })
        }));
    }

    fn ask(&mut self, to: NodeId, request: Request) {
        let left_ms = self.deadline_ms.saturating_sub(now_ms());
        let body = self.kv.0.cluster.question_at(&self.view, self.key.partition(), self.floor, left_ms, request);
        let answer = self.kv.0.cluster.ask(to, Lane::Requests, body, ANSWER_BUDGET);
        let key = self.key.clone();
        let kv = self.kv.clone();
        self.waits.push(Box::pin(async move {
            let Ok(answer) = answer.await else { return OwnerAnswer::Owner(to, read::Input::Refused) };
            let input = match answer.response {
                Response::Held { round, .. } => read::Input::Held { round },
                Response::Digest(context) => read::Input::Digest(context),
                Response::Object(None) => read::Input::Object(None),
                Response::Object(Some(sealed)) => match sealed.open(&key) {
                    Ok(mut object) => {
                        object.rebase(answer.steady_ms, now_ms());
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
                Response::Where(_) | Response::Rows { .. } | Response::Roots(_) | Response::Leaves(_) => {
                    read::Input::Refused
                }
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
                | Response::Index(_)
                | Response::Task(_) => read::Input::Refused,
            };
            OwnerAnswer::Owner(to, input)
        }));
    }
}
