//! A write that this node coordinates. It first fetches any version that the client has read and this node lacks, then creates
//! the new version, sends it to all owners at once, and answers when enough of them hold it.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{oneshot, watch};

use crate::base::id::NodeId;
use crate::base::limits::ANSWER_BUDGET;
use crate::base::pulse;
use crate::node::cluster::view::{Lane, View, Waiting, now_ms};
use crate::node::error::NodeError;
use crate::node::kv::coordinator::read::Level;
use crate::node::kv::coordinator::timer::Timer;
use crate::node::kv::coordinator::{Done, WriteRequest, bucket_gone, write_rules};
use crate::node::{Node, worker};
use crate::proto::kv::bucket::Kind;
use crate::proto::kv::causal::{Context, Dot};
use crate::proto::kv::object::apply::Outcome;
use crate::proto::kv::object::{Basis, Condition, Object, Stamp, apply};
use crate::proto::kv::quorum::write;
use crate::proto::kv::quorum::write::Write;
use crate::proto::message::{Request, Response, ResponseFrame, Sealed, Why, WireKey};
use crate::store::partition::{Decision, Pending, StoreError};

/// A write in this node's journal, or on its way there.
struct CreatedVersion {
    object: Arc<Object>,
    dot: Dot,
    context: Context,
    stamp: Stamp,
    /// The partition's floor before it was minted.
    floor: u64,
    /// None: it is durable already.
    pending: Option<Pending>,
    /// It is the same operation as an earlier one.
    is_repeat: bool,
}

impl Node {
    /// Writes as an owner.
    ///
    /// # Errors
    /// [`NodeError`]; [`NodeError::OutcomeUnknown`] where too few owners said in time that they hold it.
    pub(in crate::node) async fn coordinate(&self, wanted: WriteRequest) -> Result<Done, NodeError> {
        self.bring_what_was_seen(&wanted).await?;
        let minted = self.mint(&wanted)?;
        if minted.is_repeat
            && let Some(done) = self.0.answered.find(wanted.update.op)
        {
            return Ok(done);
        }
        let (tell, told) = oneshot::channel();
        let run = Run::begin(self.clone(), wanted, minted, tell)?;
        // Goes on after the answer, and when nobody waits for it any more.
        worker::spawn("write", run.run());
        told.await.unwrap_or(Err(NodeError::Unknown))
    }

    /// What is to be replaced has to be here first: what the client has seen, which might be here under another dot, or what
    /// the cluster has now where the client names no read. In an `lww` bucket the stamp decides; but whether a named
    /// operation was done before is only known for certain with the others. And a condition is judged by what enough owners
    /// hold.
    async fn bring_what_was_seen(&self, wanted: &WriteRequest) -> Result<(), NodeError> {
        let (place, update) = (&wanted.place, &wanted.update);
        let (misses_seen, names_nothing) = match &update.basis {
            Basis::Read(Some(seen)) => {
                let here = self.0.store.newest(place)?;
                (here.is_none_or(|here| !here.context.includes(seen)), false)
            }
            Basis::Read(None) | Basis::Current => (false, true),
        };
        let is_needed = misses_seen || update.condition != Condition::None;
        let is_wanted = match update.kind {
            Kind::Siblings => names_nothing,
            Kind::Lww => update.keyed,
        };
        if !is_needed && !is_wanted {
            return Ok(());
        }
        loop {
            let floor = self.0.store.floor(place.partition());
            let found = match Box::pin(self.read_object(place, Level::default(), wanted.deadline_ms)).await {
                // A bucket may need fewer owners for a write than for a read. What is not known here stays beside the new value.
                Err(NodeError::TooFewOwners { .. }) if !is_needed => return Ok(()),
                found => found?,
            };
            let Some(object) = found else { return Ok(()) };
            match self.0.store.merge(place, &object, wanted.update.kind, floor) {
                // It was purged meanwhile, perhaps.
                Err(StoreError::BelowFloor) => {}
                merged => return Ok(merged.map(|_durable_with_the_write| ())?),
            }
        }
    }

    /// The serial owner of a partition: read, decide, hand to the journal, all at once.
    fn mint(&self, wanted: &WriteRequest) -> Result<CreatedVersion, NodeError> {
        let (place, update) = (&wanted.place, &wanted.update);
        let room = self.room_for(&update.action);
        let (actor, floor) = (self.0.store.actor(), self.0.store.floor(place.partition()));
        let (pending, minted) = self.0.store.update(place, |old, next| {
            let counter = next.counter;
            match (apply::apply(old, update, self.next_mint(next)), room) {
                (Outcome::Applied { .. }, Err(full)) => Decision::Leave(Err(full)),
                (Outcome::Applied { object, context, stamp }, Ok(())) => {
                    let object = Arc::new(object);
                    let minted = (Arc::clone(&object), Dot { actor, counter }, context, stamp, false);
                    Decision::Store(object, Ok(minted))
                }
                (Outcome::Duplicate { context, stamp }, _) => {
                    let seen = old.and_then(|old| {
                        let seen = old.ops.iter().find(|seen| seen.id == update.op)?;
                        Some((Arc::new(old.clone()), seen.dot, context, stamp, true))
                    });
                    Decision::Confirm(seen.ok_or(NodeError::Unknown))
                }
                (Outcome::Refused(refusal), _) => Decision::Leave(Err(refusal.into())),
            }
        })?;
        let (object, dot, context, stamp, is_repeat) = minted?;
        Ok(CreatedVersion { object, dot, context, stamp, floor, pending, is_repeat })
    }
}

/// What was waited for.
enum OwnerAnswer {
    Own(write::Input),
    /// Another owner, asked under the epoch of that number.
    Owner(NodeId, u64, write::Input),
    /// An owner's view has come so far, and by it the write is of an older epoch.
    Stale(NodeId, u64, u64),
    /// An owner's floor is higher than the one at which what was sent was read.
    BelowFloor(NodeId, u64, u64),
    /// An owner is ahead; this node's view has come as far, or time is over.
    Caught,
}

/// One write under way.
struct Run {
    node: Node,
    wanted: WriteRequest,
    core: Write,
    /// The view whose rules are counted: what is asked speaks of its epoch.
    view: Arc<View>,
    context: Context,
    stamp: Stamp,
    /// What was minted, of which all that is sent has heard.
    dot: Dot,
    /// See [`CreatedVersion::is_repeat`].
    is_repeat: bool,
    /// The partition's floor before the object was read that is sent.
    floor: u64,
    /// How far the view of an owner has come that refused it.
    ahead: u64,
    waits: FuturesUnordered<Waiting<OwnerAnswer>>,
    timer: Timer,
    /// The pauses of the process before the write began.
    pauses: u64,
    tell: Option<oneshot::Sender<Result<Done, NodeError>>>,
    /// What was sent last: the same for every owner.
    sent: Option<(u32, Vec<u8>)>,
}

impl Run {
    fn begin(
        node: Node,
        wanted: WriteRequest,
        minted: CreatedVersion,
        tell: oneshot::Sender<Result<Done, NodeError>>,
    ) -> Result<Self, NodeError> {
        let CreatedVersion { object, dot, context, stamp, floor, pending, is_repeat } = minted;
        let view = node.view();
        let rules = write_rules(&view, &wanted.place, wanted.w).ok_or_else(|| bucket_gone(&wanted.place))?;
        let wins = (wanted.update.kind == Kind::Lww).then_some((stamp, dot));
        let (me, deadline_ms) = (node.who().node, wanted.deadline_ms);
        let core = Write::new(me, rules, object, wins, now_ms(), deadline_ms);
        let (waits, tell) = (FuturesUnordered::new(), Some(tell));
        let (ahead, sent, timer) = (0, None, Timer::default());
        let run = Self {
            node,
            wanted,
            core,
            view,
            context,
            stamp,
            dot,
            is_repeat,
            floor,
            ahead,
            waits,
            timer,
            pauses: pulse::standstills(),
            tell,
            sent,
        };
        run.await_own(pending);
        Ok(run)
    }

    /// The own copy counts when it is durable.
    fn await_own(&self, pending: Option<Pending>) {
        let round = self.core.round();
        self.waits.push(Box::pin(async move {
            let durable = match pending {
                Some(pending) => pending.durable().await.is_ok(),
                None => true,
            };
            OwnerAnswer::Own(if durable { write::Input::Held { round, top: None } } else { write::Input::Refused })
        }));
    }

    async fn run(mut self) {
        let mut moved = self.node.moved();
        loop {
            while let Some(effect) = self.core.poll_effect() {
                self.perform(effect);
            }
            // Freed now, its memory is still in the processor's cache for the next write.
            self.sent = None;
            let Some(until_ms) = self.core.poll_timeout() else { break };
            self.wait(&mut moved, until_ms).await;
        }
    }

    async fn wait(&mut self, moved: &mut watch::Receiver<u64>, until_ms: u64) {
        tokio::select! {
            biased;
            Some(heard) = self.waits.next(), if !self.waits.is_empty() => match heard {
                OwnerAnswer::Own(input) => self.take(self.node.who().node, self.epoch(), input),
                OwnerAnswer::Owner(from, epoch, input) => self.take(from, epoch, input),
                OwnerAnswer::Stale(from, epoch, view) => {
                    self.ahead = self.ahead.max(view);
                    if epoch == self.epoch() {
                        self.core.handle(from, write::Input::Stale, now_ms());
                    }
                }
                OwnerAnswer::BelowFloor(from, epoch, floor) if epoch == self.epoch() => self.send_again(from, floor),
                OwnerAnswer::BelowFloor(..) => {}
                OwnerAnswer::Caught => self.refresh(),
            },
            Ok(()) = moved.changed() => self.refresh(),
            () = self.timer.until(until_ms) => self.core.handle_timeout(now_ms()),
        }
    }

    /// Nothing is counted by rules that this node knows to be over. Whoever was asked under an earlier epoch was asked once
    /// more, and its later answer counts.
    fn take(&mut self, from: NodeId, epoch: u64, input: write::Input) {
        let own = from == self.node.who().node;
        self.refresh();
        if own || epoch == self.epoch() {
            self.core.handle(from, input, now_ms());
        }
    }

    /// The one whose rules are counted.
    fn epoch(&self) -> u64 {
        self.view.slot(self.wanted.place.partition()).epoch
    }

    fn perform(&mut self, effect: write::Effect) {
        match effect {
            write::Effect::Send { to, object, round } => self.send(to, &object, round),
            write::Effect::Hint { to } => self.node.missed(to, &self.wanted.place),
            write::Effect::Remint { above } => self.remint(above),
            write::Effect::Refresh => {
                let (node, index, until_ms) = (self.node.clone(), self.ahead, self.wanted.deadline_ms);
                self.waits.push(Box::pin(async move {
                    node.reach(index, until_ms).await;
                    OwnerAnswer::Caught
                }));
            }
            write::Effect::Answer(answer) => {
                let result = match answer {
                    write::Answer::Ok { acked_by } => {
                        let (update, context) = (&self.wanted.update, self.context.clone());
                        let done = Done { context, stamp: self.stamp, acked_by };
                        if update.keyed && update.kind == Kind::Lww {
                            self.node.0.answered.keep(update.op, done.clone());
                        }
                        Ok(done)
                    }
                    write::Answer::Unknown { acked_by } => Err(NodeError::OutcomeUnknown { acked_by }),
                };
                if let Some(tell) = self.tell.take() {
                    let _client_gone = tell.send(result);
                }
            }
        }
    }

    fn send(&mut self, to: NodeId, object: &Object, round: u32) {
        let body = match self.sent.take() {
            Some((sent, body)) if sent == round => body,
            _ => {
                let place = &self.wanted.place;
                let request = Request::Merge { place: WireKey::from(place), object: Sealed::of(place, object), round };
                let left_ms = self.wanted.deadline_ms.saturating_sub(now_ms());
                self.node.question_at(&self.view, place.partition(), self.floor, left_ms, request)
            }
        };
        let answer = self.node.ask(to, Lane::Requests, &body, ANSWER_BUDGET);
        self.sent = Some((round, body));
        let epoch = self.epoch();
        self.waits.push(Box::pin(async move {
            let input = match answer.await {
                Ok(ResponseFrame { response: Response::Held { top, round }, .. }) => write::Input::Held { round, top },
                Ok(ResponseFrame { response: Response::Refused(Why::Stale), view, .. }) => {
                    return OwnerAnswer::Stale(to, epoch, view);
                }
                Ok(ResponseFrame { response: Response::Refused(Why::BelowFloor), floor, .. }) => {
                    return OwnerAnswer::BelowFloor(to, epoch, floor);
                }
                Ok(_) | Err(_) => write::Input::Refused,
            };
            OwnerAnswer::Owner(to, epoch, input)
        }));
    }

    /// What stands here now, with this write in it, or what came after it; and the floor before it was read. None where the
    /// own journal has refused the write.
    fn read_again(&mut self) -> Option<Arc<Object>> {
        let (store, place) = (&self.node.0.store, &self.wanted.place);
        self.floor = store.floor(place.partition());
        let newest = store.newest(place).ok().flatten();
        newest.filter(|object| object.context.covers(self.dot))
    }

    /// An owner holds nothing of the key, and its floor has risen since the object was read here.
    fn send_again(&mut self, to: NodeId, floor: u64) {
        self.node.0.store.raise_floor(self.wanted.place.partition(), floor);
        self.sent = None;
        match self.read_again() {
            Some(object) => self.send(to, &object, self.core.round()),
            None => self.core.handle(to, write::Input::Refused, now_ms()),
        }
    }

    /// A higher stamp stands elsewhere, perhaps of a write that ended before this one began: this one is minted above it. Not
    /// where nobody waits for it any more: its client may have written again since.
    fn remint(&mut self, above: Stamp) {
        let given_up = self.tell.as_ref().is_none_or(oneshot::Sender::is_closed)
            || pulse::standstills() != self.pauses
            || now_ms() >= self.wanted.deadline_ms;
        // A former owner may have given the key up already. A new copy would stay, and block the purge of its tombstone.
        let owns = self.node.owns(&self.wanted.place);
        let (node, store) = (&self.node, &self.node.0.store);
        let (actor, update, (dot, is_repeat)) = (store.actor(), &self.wanted.update, (self.dot, self.is_repeat));
        let floor = store.floor(self.wanted.place.partition());
        let reminted = store.update(&self.wanted.place, |old, next| {
            let empty = Object::default();
            let old = old.unwrap_or(&empty);
            if given_up || !owns || is_repeat && !apply::may_remint_repeat(old, update, dot) {
                return Decision::Leave(None);
            }
            let counter = next.counter;
            let (object, context, stamp) = apply::remint(old, update, above, node.next_mint(next));
            let object = Arc::new(object);
            Decision::Store(Arc::clone(&object), Some((object, Dot { actor, counter }, context, stamp)))
        });
        if let Ok((pending, Some((object, dot, context, stamp)))) = reminted {
            (self.context, self.stamp, self.dot, self.floor) = (context, stamp, dot, floor);
            self.core.resend(object, (stamp, dot), now_ms());
            self.await_own(pending);
        } else {
            self.core.handle(self.node.who().node, write::Input::Refused, now_ms());
        }
    }

    /// Begins again under the rules of a newer epoch.
    fn refresh(&mut self) {
        let (view, partition) = (self.node.view(), self.wanted.place.partition());
        if view.slot(partition).epoch != self.view.slot(partition).epoch
            && let Some(rules) = write_rules(&view, &self.wanted.place, self.wanted.w)
        {
            (self.view, self.sent) = (view, None);
            // New owners know no floor of before: they get what was read in their epoch. What the own journal refused
            // nobody is sent any more.
            if let Some(object) = self.read_again() {
                self.core.restart(rules, object, now_ms());
            }
        }
    }
}
