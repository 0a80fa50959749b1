//! A write that this node coordinates. It first fetches any version that the client has read and
//! this node lacks, then creates the new version, sends it to all owners at once, and answers when
//! enough of them hold it. `batch` carries the messages.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::Keys;
use crate::coordinator::read::Level;
use crate::coordinator::{Done, WriteRequest, write_rules};
use crate::maps::OPTIONAL_QUORUM_BUDGET;
use crate::mint::{Minted, Rule, Version};
use ringfort_base::id::NodeId;
use ringfort_base::pulse;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::object::{Basis, Condition, Object, Stamp};
use ringfort_proto::kv::quorum::write::{ReadFirst, Write};
use ringfort_proto::kv::quorum::{Owners, write};
use ringfort_proto::message::{Merge, Merged, Sealed, WireKey};
use ringfort_runtime::cluster::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::{Pending, StoreError};

pub(crate) type PendingWrite = oneshot::Receiver<Result<Done, NodeError>>;

/// A write that this node has applied, and not yet sent to the other owners.
pub(crate) struct LocalWrite {
    view: Arc<View>,
    /// The partition's floor from before the key was read.
    floor: u64,
    minted: Minted,
    /// Its stamp is fixed, so it is not minted again above a higher one.
    is_fixed: bool,
}

impl Keys {
    /// Writes as an owner. Fails with [`NodeError::OutcomeUnknown`] if too few owners acknowledge
    /// in time.
    pub(crate) async fn coordinate(&self, wanted: WriteRequest) -> Result<Done, NodeError> {
        let local = self.write_locally(&wanted).await?;
        self.finish_write(wanted, local).await
    }

    /// The first half of [`Self::coordinate`]. After an error, the write has had no effect.
    pub(crate) async fn write_locally(
        &self,
        wanted: &WriteRequest,
    ) -> Result<LocalWrite, NodeError> {
        // On a node that has heard no other, the write would reach no quorum, and surface later
        // with an unchecked stamp.
        let needs_others = || {
            self.view()
                .bucket(wanted.key.bucket())
                .is_some_and(|known| wanted.w.unwrap_or(known.numbers.now.w) > 1)
        };
        if wanted.update.kind == Kind::Lww && needs_others() {
            self.0.cluster.wait_for_stamps().await?;
        }

        let rule = self.read_first(wanted).await?;
        self.create_version(wanted, rule)
    }

    /// The second half of [`Self::coordinate`].
    pub(crate) async fn finish_write(
        &self,
        wanted: WriteRequest,
        local: LocalWrite,
    ) -> Result<Done, NodeError> {
        self.start_replication(wanted, local)?
            .ok_or(NodeError::Unknown)?
            .await
            .unwrap_or(Err(NodeError::Unknown))
    }

    /// Creates the version and starts to replicate it. This node must hold what the write replaces.
    /// `None` if the rule leaves the key as it is.
    pub(crate) fn start_write(
        &self,
        wanted: WriteRequest,
        rule: Rule<'_>,
    ) -> Result<Option<PendingWrite>, NodeError> {
        let local = self.create_version(&wanted, rule)?;
        self.start_replication(wanted, local)
    }

    fn create_version(
        &self,
        wanted: &WriteRequest,
        rule: Rule<'_>,
    ) -> Result<LocalWrite, NodeError> {
        let view = self.view();
        let floor = self.0.store.floor(wanted.key.partition());
        let minted = self.mint(&view, &wanted.key, &wanted.update, rule)?;
        Ok(LocalWrite {
            view,
            floor,
            minted,
            is_fixed: matches!(rule, Rule::At(_)),
        })
    }

    fn start_replication(
        &self,
        wanted: WriteRequest,
        local: LocalWrite,
    ) -> Result<Option<PendingWrite>, NodeError> {
        let LocalWrite {
            view,
            floor,
            minted: Minted { version, pending },
            is_fixed,
        } = local;
        let Some(version) = version else {
            return Ok(None);
        };

        let (tell, told) = oneshot::channel();
        if version.is_repeat
            && let Some(done) = self
                .0
                .answered
                .find((wanted.key.bucket(), wanted.update.op))
        {
            let _receiver_is_here = tell.send(Ok(done));
        } else {
            let wins = (wanted.update.kind == Kind::Lww && !is_fixed)
                .then_some((version.stamp, version.dot));
            self.replicate(Run::begin(
                self,
                view,
                wanted,
                (version, wins),
                floor,
                pending,
                tell,
            )?);
        }
        Ok(Some(told))
    }

    /// Fetches what the write replaces: the versions that the client has read, which this node may
    /// hold under another dot, or the cluster's current versions if the client sent no context. An
    /// `lww` write needs neither, because the stamp decides. It still reads if another owner may
    /// apply it too: see [`ReadFirst`]. A client's condition is always checked against a quorum.
    async fn read_first(&self, wanted: &WriteRequest) -> Result<Rule<'static>, NodeError> {
        let WriteRequest { key, update, .. } = wanted;
        if update.kind == Kind::Lww && matches!(update.condition, Condition::OlderThan(_)) {
            return Ok(Rule::Always);
        }

        let (misses_seen, names_nothing) = match &update.basis {
            Basis::Read(Some(seen)) => {
                let here = self.0.store.newest(key)?;
                (here.is_none_or(|here| !here.context.includes(seen)), false)
            }
            Basis::Read(None) | Basis::Current => (false, true),
        };
        let is_needed = misses_seen || update.condition != Condition::None;
        let is_wanted = match update.kind {
            Kind::Siblings => names_nothing,
            Kind::Map => true,
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue => {
                update.keyed || wanted.is_forwarded
            }
        };
        if !is_needed && !is_wanted {
            return Ok(Rule::Always);
        }

        // With W >= R, a minority refuses the write at this read, before it has any effect.
        let view = self.view();
        let numbers = view
            .bucket(key.bucket())
            .ok_or(NodeError::BucketGone)?
            .numbers
            .now;
        let (is_needed, deadline) = if is_needed || update.kind == Kind::Siblings {
            (is_needed, wanted.deadline)
        } else if numbers.w >= numbers.r {
            (true, wanted.deadline)
        } else if self.lacks_read_quorum(key) {
            return Ok(Rule::Always);
        } else {
            (false, SteadyTime::now() + OPTIONAL_QUORUM_BUDGET)
        };

        loop {
            let floor = self.0.store.floor(key.partition());
            let read = ReadFirst {
                began_ms: self.stamp_ms(&view, key.bucket()),
            };
            let found = match Box::pin(self.read_object(key, Level::default(), deadline)).await {
                // A bucket may have W < R. Versions that this node lacks then stay as siblings of
                // the new value.
                Err(NodeError::TooFewOwners { .. }) if !is_needed => return Ok(Rule::Always),
                Err(NodeError::NotSettled) if !is_needed && update.kind != Kind::Siblings => {
                    return Ok(Rule::Always);
                }
                found => found?,
            };

            match found
                .as_ref()
                .map(|object| self.0.store.merge(key, object, update.kind, floor))
                .transpose()
            {
                // The object may have been purged meanwhile.
                Err(StoreError::BelowFloor) => continue,
                merged => drop(merged?),
            }
            let is_weak = numbers.r + numbers.w <= numbers.n;
            return Ok(read
                .stamp(update.kind, is_weak, found.as_deref())
                .map_or(Rule::Always, Rule::At));
        }
    }
}

/// What a write needs from its batch.
pub(super) enum Step {
    Send {
        to: Owners,
        merge: Merge,
        /// The log entry. An owner counts only if it holds this too.
        entry: Option<Box<Merge>>,
        round: u32,
    },
    /// Wait for this node's journal.
    Sync {
        pending: Option<Pending>,
        round: u32,
        /// How many extra log entries the write has made for new sinks.
        nth: u32,
    },
    /// An owner has a newer view. Wait until this node's view reaches that index.
    Reach { view: u64, until: SteadyTime },
}

/// What a batch reports to a write.
#[derive(Clone, Copy)]
pub(super) enum Event {
    Journal {
        round: u32,
        nth: u32,
        is_durable: bool,
    },
    /// An owner's answer to what was sent in this epoch and round.
    Owner {
        from: NodeId,
        epoch: u64,
        round: u32,
        /// The index of the owner's view.
        view: u64,
        merged: Merged,
    },
    Timer,
}

/// One write in progress.
pub struct Run {
    wanted: WriteRequest,
    core: Write,
    /// The view whose quorum rules apply. Requests carry its epoch.
    view: Arc<View>,
    /// The new version. Every message includes it.
    version: Version,
    /// The first version's object as the journal got it, until it is sent.
    sealed: Option<(Arc<Object>, Sealed)>,
    /// The partition's floor from before the outgoing object was read.
    floor: u64,
    /// The highest view index of an owner that refused the write as stale.
    ahead: u64,
    /// The [`Step::Sync`] of the newest version, until the batch takes it.
    sync: Option<Step>,
    /// See [`Step::Sync`].
    syncs: u32,
    /// An owner that must be sent this node's current object again.
    again: Option<NodeId>,
    /// How often the process had paused before the write began.
    pauses: u64,
    tell: Option<oneshot::Sender<Result<Done, NodeError>>>,
}

impl Run {
    fn begin(
        kv: &Keys,
        view: Arc<View>,
        wanted: WriteRequest,
        (version, wins): (Version, Option<(Stamp, Dot)>),
        floor: u64,
        mut pending: Option<Pending>,
        tell: oneshot::Sender<Result<Done, NodeError>>,
    ) -> Result<Box<Self>, NodeError> {
        // A repeat stores at most a log entry.
        let sealed = pending
            .as_mut()
            .filter(|_| !version.is_repeat)
            .and_then(Pending::take_sealed);
        let sealed = sealed.map(|sealed| (Arc::clone(&version.object), sealed));
        let rules = write_rules(&view, &wanted.key, wanted.w).ok_or(NodeError::BucketGone)?;
        let me = kv.me();
        let deadline = wanted.deadline;
        let core = Write::new(
            me,
            rules,
            Arc::clone(&version.object),
            wins,
            SteadyTime::now().as_millis(),
            deadline.as_millis(),
        );
        let sync = Some(Step::Sync {
            pending,
            round: core.round(),
            nth: 0,
        });
        let ahead = 0;
        let again = None;
        let pauses = pulse::standstills();
        let tell = Some(tell);
        Ok(Box::new(Self {
            wanted,
            core,
            view,
            version,
            sealed,
            floor,
            ahead,
            sync,
            syncs: 0,
            again,
            pauses,
            tell,
        }))
    }

    pub(super) fn is_answered(&self) -> bool {
        self.tell.is_none()
    }

    /// When it needs [`Event::Timer`]; `None` once it has ended.
    pub(super) fn wakes_at(&self) -> Option<SteadyTime> {
        self.core.poll_timeout().map(SteadyTime::from_millis)
    }

    /// Takes one event. [`Run::perform`] must follow before the next one.
    pub(super) fn handle(&mut self, kv: &Keys, event: Event, now: SteadyTime) {
        let (from, input) = match event {
            _ if self.core.is_done() => return,
            Event::Timer if self.wakes_at() > Some(now) => return,
            Event::Timer => return self.core.handle_timeout(now.as_millis()),
            // The journal answers in order, so only its last answer covers the newest entry.
            Event::Journal {
                is_durable: true,
                nth,
                ..
            } if nth != self.syncs => return,
            Event::Journal { nth: 1.., .. } if !self.is_durable_here(kv) => {
                (kv.me(), write::Input::Refused)
            }
            Event::Journal {
                round,
                is_durable: true,
                ..
            } => (kv.me(), write::Input::Held { round, top: None }),
            Event::Journal { .. } => (kv.me(), write::Input::Refused),
            // The owner was asked again in the new epoch, and that answer counts.
            Event::Owner { epoch, .. } if epoch != self.epoch() => return,
            Event::Owner {
                from,
                round,
                view,
                merged,
                ..
            } => match merged {
                Merged::Held(top) => (from, write::Input::Held { round, top }),
                Merged::Refused => (from, write::Input::Refused),
                Merged::Stale => {
                    self.ahead = self.ahead.max(view);
                    (from, write::Input::Stale)
                }
                Merged::BelowFloor(floor) => {
                    kv.0.store.raise_floor(self.wanted.key.partition(), floor);
                    self.again = Some(from);
                    return;
                }
            },
        };
        self.core.handle(from, input, now.as_millis());
    }

    fn is_durable_here(&self, kv: &Keys) -> bool {
        kv.0.store
            .read(&self.wanted.key)
            .ok()
            .flatten()
            .is_some_and(|object| object.context.covers(self.version.dot))
    }

    fn epoch(&self) -> u64 {
        self.view.assignment(self.wanted.key.partition()).epoch
    }

    /// Performs the core's effects, and passes on those that wait for something.
    pub(super) fn perform(&mut self, kv: &Keys, out: &mut dyn FnMut(Step)) {
        self.perform_effects(kv, out);
        // This comes after the effects, because reading again moves the floor, which must match
        // each object sent.
        if let Some(to) = self.again.take() {
            match self.read_again(kv) {
                Some(object) => out(self.send(Owners::from([to]), &object, self.core.round())),
                None => self
                    .core
                    .handle(to, write::Input::Refused, SteadyTime::now().as_millis()),
            }
            self.perform_effects(kv, out);
        }
        self.sync.take().into_iter().for_each(out);
    }

    fn perform_effects(&mut self, kv: &Keys, out: &mut dyn FnMut(Step)) {
        let mut next = self.core.poll_effect();
        while let Some(effect) = next {
            match effect {
                write::Effect::Send { to, object, round } => {
                    // The object is encoded once for all its owners.
                    let mut owners = Owners::from([to]);
                    next = self.core.poll_effect();
                    while let Some(write::Effect::Send {
                        to, object: same, ..
                    }) = &next
                        && Arc::ptr_eq(same, &object)
                    {
                        owners.push(*to);
                        next = self.core.poll_effect();
                    }
                    out(self.send(owners, &object, round));
                    continue;
                }
                write::Effect::Hint { to } => {
                    self.version
                        .entry
                        .iter()
                        .for_each(|entry| kv.0.cluster.missed(to, &entry.key));
                    kv.0.cluster.missed(to, &self.wanted.key);
                }
                write::Effect::Remint { above } => self.remint(kv, above),
                write::Effect::Refresh => out(Step::Reach {
                    view: self.ahead,
                    until: self.wanted.deadline,
                }),
                write::Effect::Answer(answer) => self.answer(kv, answer),
            }
            next = self.core.poll_effect();
        }
    }

    fn send(&mut self, to: Owners, object: &Arc<Object>, round: u32) -> Step {
        let epoch = self.epoch();
        let floor = self.floor;
        let merge = |key, object| Merge {
            key: WireKey::from(key),
            object,
            epoch,
            floor,
        };
        let entry = self
            .version
            .entry
            .as_ref()
            .map(|it| Box::new(merge(&it.key, Sealed::of(&it.key, &it.object))));
        let sealed = match self.sealed.take() {
            Some((of, sealed)) if Arc::ptr_eq(&of, object) => sealed,
            Some(_) | None => Sealed::of(&self.wanted.key, object),
        };
        Step::Send {
            to,
            merge: merge(&self.wanted.key, sealed),
            entry,
            round,
        }
    }

    fn answer(&mut self, kv: &Keys, answer: write::Answer) {
        let result = match answer {
            write::Answer::Ok { acked_by } => {
                let update = &self.wanted.update;
                let context = self.version.context.clone();
                let done = Done {
                    context,
                    stamp: self.version.stamp,
                    acked_by,
                };
                if update.keyed && update.kind == Kind::Lww && self.tell.is_some() {
                    kv.0.answered
                        .keep((self.wanted.key.bucket(), update.op), done.clone());
                }
                Ok(done)
            }
            write::Answer::Unknown { acked_by } => Err(NodeError::OutcomeUnknown { acked_by }),
        };
        if let Some(tell) = self.tell.take() {
            let _client_gone = tell.send(result);
        }
    }

    /// Reads the current object, which contains this write or a later one, and notes the floor from
    /// before the read. `None` if this node's journal has refused the write.
    fn read_again(&mut self, kv: &Keys) -> Option<Arc<Object>> {
        let store = &kv.0.store;
        let key = &self.wanted.key;
        self.floor = store.floor(key.partition());
        let newest = store.newest(key).ok().flatten();
        newest.filter(|object| object.context.covers(self.version.dot))
    }

    /// Creates the version again, above a higher stamp that another owner holds. That stamp may
    /// belong to a write that ended before this one began. Gives up if the client has stopped
    /// waiting, because it may have written again since, and if the write has a condition on its
    /// stamp.
    fn remint(&mut self, kv: &Keys, above: Stamp) {
        let given_up = self.tell.as_ref().is_none_or(oneshot::Sender::is_closed)
            || pulse::standstills() != self.pauses
            || SteadyTime::now() >= self.wanted.deadline
            || self.wanted.update.condition != Condition::None;
        // A former owner may have given the key up already. A new copy would stay, and block the
        // purge of its tombstone.
        let owns = kv.owns(&self.wanted.key);
        let WriteRequest { key, update, .. } = &self.wanted;
        let floor = kv.0.store.floor(key.partition());
        let rule = Rule::Above {
            stamp: above,
            repeats: self.version.is_repeat.then_some(self.version.dot),
        };
        if !given_up
            && owns
            && let Ok(Minted {
                version: Some(version),
                pending,
            }) = kv.mint(&self.view, key, update, rule)
        {
            self.core.resend(
                Arc::clone(&version.object),
                (version.stamp, version.dot),
                SteadyTime::now().as_millis(),
            );
            (self.version, self.floor) = (version, floor);
            self.sync = Some(Step::Sync {
                pending,
                round: self.core.round(),
                nth: self.syncs,
            });
        } else {
            self.core.handle(
                kv.me(),
                write::Input::Refused,
                SteadyTime::now().as_millis(),
            );
        }
    }

    /// The sinks may have changed with the epoch. The copy of a new sink may miss this write, so
    /// its entry must name that sink.
    fn fit_entry(&mut self, kv: &Keys) {
        let WriteRequest { key, update, .. } = &self.wanted;
        let to = self.view.log_of(key.bucket());
        if self.is_answered() || to == self.version.entry.as_ref().map(|entry| entry.to) {
            return;
        }
        self.version.entry = None;
        let Some(to) = to else { return };
        self.core.await_own_journal();
        self.syncs += 1;
        match kv.log_again(to, key, update, &mut self.version) {
            Ok(pending) => {
                self.sync = Some(Step::Sync {
                    pending,
                    round: self.core.round(),
                    nth: self.syncs,
                })
            }
            Err(_) => self.answer(
                kv,
                write::Answer::Unknown {
                    acked_by: Vec::new(),
                },
            ),
        }
    }

    /// Restarts under the rules of a newer epoch. No effect may be pending: it would be sent with
    /// the new epoch and floor.
    pub(super) fn refresh(&mut self, kv: &Keys, view: &Arc<View>) {
        if !Arc::ptr_eq(view, &self.view)
            && view.assignment(self.wanted.key.partition()).epoch != self.epoch()
            && let Some(rules) = write_rules(view, &self.wanted.key, self.wanted.w)
        {
            self.view = Arc::clone(view);
            self.fit_entry(kv);
            // New owners do not know the earlier floor, so they get an object read in their epoch.
            // A write that this node's journal refused is not sent again.
            if let Some(object) = self.read_again(kv) {
                self.core
                    .restart(rules, object, SteadyTime::now().as_millis());
            }
        }
    }
}
