//! Coordinates a write. The coordinator first fetches any version that the client has read and this
//! node lacks. It then creates the new version, sends it to all owners at once, and responds when
//! enough of them hold it. `batch` carries the messages.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::Keys;
use crate::coordinator::read::ReadLevel;
use crate::coordinator::{CompletedWrite, WriteRequest, write_rules};
use crate::maps::OPTIONAL_QUORUM_BUDGET;
use crate::mint::{MintRule, Minted, Version};
use ringfort_base::id::NodeId;
use ringfort_base::pulse;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::object::{Basis, Condition, Object, Stamp};
use ringfort_proto::kv::quorum::write::{ReadFirst, Write};
use ringfort_proto::kv::quorum::{Owners, write};
use ringfort_proto::kv::wire::{Sealed, WireKey};
use ringfort_proto::message::{Merge, Merged};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::{Pending, StoreError};

pub(crate) type PendingWrite = oneshot::Receiver<Result<CompletedWrite, NodeError>>;

/// A write that this node has applied, and not yet sent to the other owners.
pub(crate) struct LocalWrite {
    view: Arc<View>,
    /// The partition's purge floor from before the key was read.
    floor: u64,
    minted: Minted,
    /// Whether the stamp is fixed, so that the version is not minted again above a higher one.
    has_fixed_stamp: bool,
}

impl Keys {
    /// Writes as an owner. Fails with [`NodeError::OutcomeUnknown`] if too few owners acknowledge
    /// in time.
    pub(crate) async fn coordinate(
        &self,
        request: WriteRequest,
    ) -> Result<CompletedWrite, NodeError> {
        let local = self.write_locally(&request).await?;
        self.finish_write(request, local).await
    }

    /// Runs the first half of [`Self::coordinate`], which creates the version. After an error, the
    /// write has had no effect.
    pub(crate) async fn write_locally(
        &self,
        request: &WriteRequest,
    ) -> Result<LocalWrite, NodeError> {
        // On a node that has not reached any peer, the write would get no quorum, and would surface
        // later with a stamp from an unchecked clock.
        let needs_others = || {
            self.view()
                .bucket(request.key.bucket())
                .is_some_and(|known| request.w.unwrap_or(known.numbers.now.w) > 1)
        };
        if request.update.kind == Kind::Lww && needs_others() {
            self.0.cluster.wait_for_stamps().await?;
        }

        let rule = self.read_before_write(request).await?;
        self.create_version(request, rule)
    }

    /// Runs the second half of [`Self::coordinate`], which replicates the version and waits for a
    /// quorum.
    pub(crate) async fn finish_write(
        &self,
        request: WriteRequest,
        local: LocalWrite,
    ) -> Result<CompletedWrite, NodeError> {
        self.start_replication(request, local)?
            .ok_or(NodeError::Unknown)?
            .await
            .unwrap_or(Err(NodeError::Unknown))
    }

    /// Creates the version and starts to replicate it. This node must hold what the write replaces.
    /// Returns `None` if the rule leaves the key as it is.
    pub(crate) fn start_write(
        &self,
        request: WriteRequest,
        rule: MintRule<'_>,
    ) -> Result<Option<PendingWrite>, NodeError> {
        let local = self.create_version(&request, rule)?;
        self.start_replication(request, local)
    }

    fn create_version(
        &self,
        request: &WriteRequest,
        rule: MintRule<'_>,
    ) -> Result<LocalWrite, NodeError> {
        let view = self.view();
        let floor = self.0.store.floor(request.key.partition());
        let minted = self.mint(&view, &request.key, &request.update, rule)?;
        Ok(LocalWrite {
            view,
            floor,
            minted,
            has_fixed_stamp: matches!(rule, MintRule::At(_)),
        })
    }

    fn start_replication(
        &self,
        request: WriteRequest,
        local: LocalWrite,
    ) -> Result<Option<PendingWrite>, NodeError> {
        let LocalWrite {
            view,
            floor,
            minted: Minted { version, pending },
            has_fixed_stamp,
        } = local;
        let Some(version) = version else {
            return Ok(None);
        };

        let (sender, receiver) = oneshot::channel();
        if version.is_repeat
            && let Some(done) = self
                .0
                .recent_responses
                .find((request.key.bucket(), request.update.op))
        {
            let _cannot_fail = sender.send(Ok(done));
        } else {
            let lww_version = if request.update.kind == Kind::Lww && !has_fixed_stamp {
                Some((version.stamp, version.dot))
            } else {
                None
            };
            self.replicate(CoordinatedWrite::begin(
                self,
                view,
                request,
                (version, lww_version),
                floor,
                pending,
                sender,
            )?);
        }
        Ok(Some(receiver))
    }

    /// Fetches what the write replaces: the versions that the client has read, which this node may
    /// hold under another dot, or the cluster's current versions if the client sent no context. An
    /// `lww` write needs neither, because the stamp decides. It still reads if another owner may
    /// apply it too: see [`ReadFirst`]. A client's condition is always checked against a quorum.
    async fn read_before_write(
        &self,
        request: &WriteRequest,
    ) -> Result<MintRule<'static>, NodeError> {
        let WriteRequest { key, update, .. } = request;
        if update.kind == Kind::Lww && matches!(update.condition, Condition::OlderThan(_)) {
            return Ok(MintRule::Always);
        }

        let (lacks_seen_versions, has_no_context) = match &update.basis {
            Basis::Read(Some(seen)) => {
                let local = self.0.store.newest(key)?;
                (
                    local.is_none_or(|local| !local.context.includes(seen)),
                    false,
                )
            }
            Basis::Read(None) | Basis::Current => (false, true),
        };

        let is_required = lacks_seen_versions || update.condition != Condition::None;
        let is_useful = match update.kind {
            Kind::Siblings => has_no_context,
            Kind::Map => true,
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue => {
                update.keyed || request.is_forwarded
            }
        };
        if !is_required && !is_useful {
            return Ok(MintRule::Always);
        }

        // With W >= R, a minority refuses the write at this read, before it has any effect.
        let view = self.view();
        let numbers = view
            .bucket(key.bucket())
            .ok_or(NodeError::BucketGone)?
            .numbers
            .now;
        let (is_required, deadline) = if is_required || update.kind == Kind::Siblings {
            (is_required, request.deadline)
        } else if numbers.w >= numbers.r {
            (true, request.deadline)
        } else if self.lacks_read_quorum(key) {
            return Ok(MintRule::Always);
        } else {
            (false, SteadyTime::now() + OPTIONAL_QUORUM_BUDGET)
        };

        loop {
            let floor = self.0.store.floor(key.partition());
            let read = ReadFirst {
                began_ms: self.stamp_ms(&view, key.bucket()),
            };
            let found = match Box::pin(self.read_object(key, ReadLevel::default(), deadline)).await
            {
                // A bucket may have W < R. Versions that this node lacks then stay as siblings of
                // the new value.
                Err(NodeError::TooFewOwners { .. }) if !is_required => return Ok(MintRule::Always),
                Err(NodeError::NotSettled) if !is_required && update.kind != Kind::Siblings => {
                    return Ok(MintRule::Always);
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
                .map_or(MintRule::Always, MintRule::At));
        }
    }
}

/// An action that a write needs from its batch.
pub(super) enum WriteStep {
    /// Send the object to these owners.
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
        /// The number of extra log entries that the write has made for new sinks. It identifies the
        /// newest sync.
        sync_number: u32,
    },
    /// An owner has a newer view. Wait until this node's view reaches that index.
    WaitForView { view: u64, deadline: SteadyTime },
}

/// An event that a batch reports to a write.
#[derive(Clone, Copy)]
pub(super) enum WriteEvent {
    Journal {
        round: u32,
        sync_number: u32,
        is_durable: bool,
    },
    /// An owner's response to the message that was sent in this epoch and round.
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
pub struct CoordinatedWrite {
    request: WriteRequest,
    core: Write,
    /// The view whose quorum rules apply. Requests carry its epoch.
    view: Arc<View>,
    /// The new version. Every message includes it.
    version: Version,
    /// The first version's object with the encoding that the journal got, so that the first message
    /// need not encode it again.
    sealed: Option<(Arc<Object>, Sealed)>,
    /// The partition's purge floor from before the outgoing object was read.
    floor: u64,
    /// The highest view index of an owner that refused the write as stale.
    newest_view: u64,
    /// The [`WriteStep::Sync`] of the newest version, until the batch takes it.
    sync: Option<WriteStep>,
    /// The `sync_number` of the newest [`WriteStep::Sync`].
    last_sync_number: u32,
    /// An owner that must be sent this node's current object again.
    resend_to: Option<NodeId>,
    /// How often the process had paused before the write began.
    pauses_at_start: u64,
    /// The channel to the client's task. `None` once the response has been sent.
    sender: Option<oneshot::Sender<Result<CompletedWrite, NodeError>>>,
}

impl CoordinatedWrite {
    fn begin(
        kv: &Keys,
        view: Arc<View>,
        request: WriteRequest,
        (version, lww_version): (Version, Option<(Stamp, Dot)>),
        floor: u64,
        mut pending: Option<Pending>,
        sender: oneshot::Sender<Result<CompletedWrite, NodeError>>,
    ) -> Result<Box<Self>, NodeError> {
        // A repeat stores at most a log entry, so the journal has no encoding of its object.
        let sealed = match &mut pending {
            Some(pending) if !version.is_repeat => pending.take_sealed(),
            Some(_) | None => None,
        };
        let sealed = sealed.map(|sealed| (Arc::clone(&version.object), sealed));

        let rules = write_rules(&view, &request.key, request.w).ok_or(NodeError::BucketGone)?;
        let me = kv.me();
        let deadline = request.deadline;
        let core = Write::new(
            me,
            rules,
            Arc::clone(&version.object),
            lww_version,
            SteadyTime::now().as_millis(),
            deadline.as_millis(),
        );

        let sync = Some(WriteStep::Sync {
            pending,
            round: core.round(),
            sync_number: 0,
        });
        let pauses_at_start = pulse::standstills();
        Ok(Box::new(Self {
            request,
            core,
            view,
            version,
            sealed,
            floor,
            newest_view: 0,
            sync,
            last_sync_number: 0,
            resend_to: None,
            pauses_at_start,
            sender: Some(sender),
        }))
    }

    pub(super) fn has_responded(&self) -> bool {
        self.sender.is_none()
    }

    /// Returns when the write needs a [`WriteEvent::Timer`], or `None` once it has ended.
    pub(super) fn next_timeout(&self) -> Option<SteadyTime> {
        self.core.poll_timeout().map(SteadyTime::from_millis)
    }

    /// Handles one event. The caller must call [`Self::perform`] before the next one.
    pub(super) fn handle(&mut self, kv: &Keys, event: WriteEvent, now: SteadyTime) {
        let (from, input) = match event {
            _ if self.core.is_done() => return,
            WriteEvent::Timer if self.next_timeout() > Some(now) => return,
            WriteEvent::Timer => return self.core.handle_timeout(now.as_millis()),
            // The journal syncs in order, so only its last result covers the newest log entry.
            WriteEvent::Journal {
                is_durable: true,
                sync_number,
                ..
            } if sync_number != self.last_sync_number => return,
            WriteEvent::Journal {
                sync_number: 1.., ..
            } if !self.is_durable_locally(kv) => (kv.me(), write::Input::Refused),
            WriteEvent::Journal {
                round,
                is_durable: true,
                ..
            } => (kv.me(), write::Input::Held { round, top: None }),
            WriteEvent::Journal { .. } => (kv.me(), write::Input::Refused),
            // The write was sent to the owner again in the new epoch, and only that response
            // counts.
            WriteEvent::Owner { epoch, .. } if epoch != self.epoch() => return,
            WriteEvent::Owner {
                from,
                round,
                view,
                merged,
                ..
            } => match merged {
                Merged::Held(top) => (from, write::Input::Held { round, top }),
                Merged::Refused => (from, write::Input::Refused),
                Merged::Stale => {
                    self.newest_view = self.newest_view.max(view);
                    (from, write::Input::Stale)
                }
                Merged::BelowFloor(floor) => {
                    kv.0.store.raise_floor(self.request.key.partition(), floor);
                    self.resend_to = Some(from);
                    return;
                }
            },
        };

        self.core.handle(from, input, now.as_millis());
    }

    fn is_durable_locally(&self, kv: &Keys) -> bool {
        kv.0.store
            .read(&self.request.key)
            .ok()
            .flatten()
            .is_some_and(|object| object.context.covers(self.version.dot))
    }

    fn epoch(&self) -> u64 {
        self.view.assignment(self.request.key.partition()).epoch
    }

    /// Performs the core's effects, and passes those that must wait for something to `emit`.
    pub(super) fn perform(&mut self, kv: &Keys, emit: &mut dyn FnMut(WriteStep)) {
        self.perform_effects(kv, emit);

        // The resend follows the effects, because reloading the object moves the floor, which must
        // match each object that is sent.
        if let Some(to) = self.resend_to.take() {
            match self.reload_object(kv) {
                Some(object) => {
                    emit(self.send_step(Owners::from([to]), &object, self.core.round()))
                }
                None => self
                    .core
                    .handle(to, write::Input::Refused, SteadyTime::now().as_millis()),
            }
            self.perform_effects(kv, emit);
        }

        if let Some(sync) = self.sync.take() {
            emit(sync);
        }
    }

    fn perform_effects(&mut self, kv: &Keys, emit: &mut dyn FnMut(WriteStep)) {
        let mut next = self.core.poll_effect();
        while let Some(effect) = next {
            match effect {
                write::WriteEffect::Send { to, object, round } => {
                    // Collect all owners that get this object, so that it is encoded only once.
                    let mut owners = Owners::from([to]);
                    next = self.core.poll_effect();
                    while let Some(write::WriteEffect::Send {
                        to,
                        object: next_object,
                        ..
                    }) = &next
                        && Arc::ptr_eq(next_object, &object)
                    {
                        owners.push(*to);
                        next = self.core.poll_effect();
                    }
                    emit(self.send_step(owners, &object, round));
                    continue;
                }
                write::WriteEffect::Hint { to } => {
                    if let Some(entry) = &self.version.entry {
                        kv.0.cluster.missed(to, &entry.key);
                    }
                    kv.0.cluster.missed(to, &self.request.key);
                }
                write::WriteEffect::Remint { above } => self.remint(kv, above),
                write::WriteEffect::Refresh => emit(WriteStep::WaitForView {
                    view: self.newest_view,
                    deadline: self.request.deadline,
                }),
                write::WriteEffect::Answer(answer) => self.respond(kv, answer),
            }
            next = self.core.poll_effect();
        }
    }

    fn send_step(&mut self, to: Owners, object: &Arc<Object>, round: u32) -> WriteStep {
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
            .map(|entry| Box::new(merge(&entry.key, Sealed::of(&entry.key, &entry.object))));

        let sealed = match self.sealed.take() {
            Some((encoded, sealed)) if Arc::ptr_eq(&encoded, object) => sealed,
            Some(_) | None => Sealed::of(&self.request.key, object),
        };
        WriteStep::Send {
            to,
            merge: merge(&self.request.key, sealed),
            entry,
            round,
        }
    }

    fn respond(&mut self, kv: &Keys, answer: write::Answer) {
        let result = match answer {
            write::Answer::Ok { acked_by } => {
                let update = &self.request.update;
                let context = self.version.context.clone();
                let done = CompletedWrite {
                    context,
                    stamp: self.version.stamp,
                    acked_by,
                };
                if update.keyed && update.kind == Kind::Lww && self.sender.is_some() {
                    kv.0.recent_responses
                        .insert((self.request.key.bucket(), update.op), done.clone());
                }
                Ok(done)
            }
            write::Answer::Unknown { acked_by } => Err(NodeError::OutcomeUnknown { acked_by }),
        };

        if let Some(sender) = self.sender.take() {
            let _client_gone = sender.send(result);
        }
    }

    /// Reads the current object, which contains this write or a later one, and records the floor
    /// from before the read. Returns `None` if this node's journal has refused the write.
    fn reload_object(&mut self, kv: &Keys) -> Option<Arc<Object>> {
        let store = &kv.0.store;
        let key = &self.request.key;
        self.floor = store.floor(key.partition());
        let newest = store.newest(key).ok().flatten();
        newest.filter(|object| object.context.covers(self.version.dot))
    }

    /// Creates the version again, above a higher stamp that another owner holds, because that stamp
    /// may belong to a write that ended before this one began. Gives up if the client may have
    /// stopped waiting, because it may have written again since. Also gives up if the write has a
    /// condition.
    fn remint(&mut self, kv: &Keys, above: Stamp) {
        let gives_up = self.sender.as_ref().is_none_or(oneshot::Sender::is_closed)
            || pulse::standstills() != self.pauses_at_start
            || SteadyTime::now() >= self.request.deadline
            || self.request.update.condition != Condition::None;

        // A former owner may have deleted the key already. A new copy would stay, and block the
        // purge of its tombstone.
        let owns = kv.owns(&self.request.key);

        let WriteRequest { key, update, .. } = &self.request;
        let floor = kv.0.store.floor(key.partition());
        let rule = MintRule::Above {
            stamp: above,
            repeats: self.version.is_repeat.then_some(self.version.dot),
        };

        if !gives_up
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
            self.sync = Some(WriteStep::Sync {
                pending,
                round: self.core.round(),
                sync_number: self.last_sync_number,
            });
        } else {
            self.core.handle(
                kv.me(),
                write::Input::Refused,
                SteadyTime::now().as_millis(),
            );
        }
    }

    /// Adapts the log entry to the sinks of the current view, which may have changed with the
    /// epoch. The initial copy for a new sink may miss this write, so the entry must name that
    /// sink.
    fn update_log_entry(&mut self, kv: &Keys) {
        let WriteRequest { key, update, .. } = &self.request;
        let to = self.view.log_of(key.bucket());
        if self.has_responded() || to == self.version.entry.as_ref().map(|entry| entry.to) {
            return;
        }

        self.version.entry = None;
        let Some(to) = to else { return };
        self.core.await_own_journal();
        self.last_sync_number += 1;
        match kv.log_again(to, key, update, &mut self.version) {
            Ok(pending) => {
                self.sync = Some(WriteStep::Sync {
                    pending,
                    round: self.core.round(),
                    sync_number: self.last_sync_number,
                })
            }
            Err(_) => self.respond(
                kv,
                write::Answer::Unknown {
                    acked_by: Vec::new(),
                },
            ),
        }
    }

    /// Restarts the write under the rules of a newer epoch, if `view` has one. No effect may be
    /// pending, because it would be sent with the new epoch and floor.
    pub(super) fn refresh(&mut self, kv: &Keys, view: &Arc<View>) {
        if !Arc::ptr_eq(view, &self.view)
            && view.assignment(self.request.key.partition()).epoch != self.epoch()
            && let Some(rules) = write_rules(view, &self.request.key, self.request.w)
        {
            self.view = Arc::clone(view);
            self.update_log_entry(kv);

            // New owners do not know the earlier floor, so they get an object read in their epoch.
            // A write that this node's journal refused is not sent again.
            if let Some(object) = self.reload_object(kv) {
                self.core
                    .restart(rules, object, SteadyTime::now().as_millis());
            }
        }
    }
}
