//! Coordinates a write. If the client has read versions that this node lacks, this node first
//! fetches them. It then creates ("mints") the new version, sends it to all of the key's owners
//! (replicas) at once, and responds when enough of them hold it. The module `batch` sends the
//! messages.
//!
//! - A *view* is a node's copy of the cluster's configuration, as of one Raft log entry. The *view
//!   index* is the index of that entry.
//! - A partition's *epoch* is the version of its owner assignment.
//! - A partition's *purge floor* is a number that rises when its tombstones are purged. Owners
//!   refuse an object that was read under a lower floor, because the object could resurrect a
//!   deleted value.
//! - A write begins a new *round* each time its version is recreated with a higher timestamp. This
//!   happens only in last-write-wins (`lww`) buckets.
//! - A bucket's *change log* records its writes for delivery to external systems (*sinks*).

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::Keys;
use crate::coordinator::read::ReadRequirements;
use crate::coordinator::{CompletedWrite, WriteRequest, write_quorums};
use crate::maps::OPTIONAL_QUORUM_TIMEOUT;
use crate::mint::{MintOutcome, MintRule, Version};
use ringfort_base::id::NodeId;
use ringfort_base::pulse;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::object::{Condition, Object, ReplaceScope, Stamp};
use ringfort_proto::kv::quorum::write::{PreWriteRead, Write};
use ringfort_proto::kv::quorum::{Owners, write};
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::message::{Merge, MergeResult};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::partition::{PendingCommit, StoreError};

/// Receives the result of a write whose replication has started.
pub(crate) type PendingWrite = oneshot::Receiver<Result<CompletedWrite, NodeError>>;

/// A write that this node has applied, and not yet sent to the other owners.
pub(crate) struct LocalWrite {
    view: Arc<View>,
    /// The partition's purge floor from before the key was read.
    purge_floor: u64,
    minted: MintOutcome,
    /// Whether the timestamp is fixed. If so, the version is not recreated when another owner holds
    /// a higher timestamp.
    has_fixed_timestamp: bool,
}

impl Keys {
    /// Coordinates a write of a key that this node owns. Fails with [`NodeError::OutcomeUnknown`]
    /// if too few owners acknowledge in time.
    pub(crate) async fn coordinate(
        &self,
        request: WriteRequest,
    ) -> Result<CompletedWrite, NodeError> {
        let local_write = self.write_locally(&request).await?;
        self.finish_write(request, local_write).await
    }

    /// Runs the first half of [`Self::coordinate`], which creates the version. After an error, the
    /// write has had no effect.
    pub(crate) async fn write_locally(
        &self,
        request: &WriteRequest,
    ) -> Result<LocalWrite, NodeError> {
        // Before an `lww` write, wait until this node has learned the cluster's time from a peer.
        // Otherwise the write could be stored with a wrong timestamp and replicated later. A write
        // that needs only one acknowledgement does not wait, because it can succeed without any
        // peer.
        let needs_other_owners = || {
            self.view()
                .bucket_info(request.key.bucket())
                .is_some_and(|bucket_info| {
                    request
                        .required_acks
                        .unwrap_or(bucket_info.replication.latest.w)
                        > 1
                })
        };
        if request.update.kind == Kind::Lww && needs_other_owners() {
            self.0.cluster.wait_for_version_clock().await?;
        }

        let rule = self.read_before_write(request).await?;
        self.create_version(request, rule)
    }

    /// Runs the second half of [`Self::coordinate`], which replicates the version and waits for a
    /// quorum.
    pub(crate) async fn finish_write(
        &self,
        request: WriteRequest,
        local_write: LocalWrite,
    ) -> Result<CompletedWrite, NodeError> {
        self.start_replication(request, local_write)?
            .ok_or(NodeError::Unconfirmed)?
            .await
            .unwrap_or(Err(NodeError::Unconfirmed))
    }

    /// Creates the version and starts to replicate it. This node must already hold the versions
    /// that the write replaces. Returns `None` if `rule` skips the write.
    pub(crate) fn start_write(
        &self,
        request: WriteRequest,
        rule: MintRule<'_>,
    ) -> Result<Option<PendingWrite>, NodeError> {
        let local_write = self.create_version(&request, rule)?;
        self.start_replication(request, local_write)
    }

    fn create_version(
        &self,
        request: &WriteRequest,
        rule: MintRule<'_>,
    ) -> Result<LocalWrite, NodeError> {
        let view = self.view();
        let purge_floor = self.0.store.purge_floor(request.key.partition());
        let minted = self.mint(&view, &request.key, &request.update, rule)?;
        Ok(LocalWrite {
            view,
            purge_floor,
            minted,
            has_fixed_timestamp: matches!(rule, MintRule::WithTimestamp(_)),
        })
    }

    fn start_replication(
        &self,
        request: WriteRequest,
        local_write: LocalWrite,
    ) -> Result<Option<PendingWrite>, NodeError> {
        let LocalWrite {
            view,
            purge_floor,
            minted:
                MintOutcome {
                    version,
                    pending_commit,
                },
            has_fixed_timestamp,
        } = local_write;
        let Some(version) = version else {
            return Ok(None);
        };

        let (sender, receiver) = oneshot::channel();
        if version.is_retry
            && let Some(completed_write) = self
                .0
                .recent_responses
                .find((request.key.bucket(), request.update.op_id))
        {
            let _cannot_fail = sender.send(Ok(completed_write));
        } else {
            let lww_version = if request.update.kind == Kind::Lww && !has_fixed_timestamp {
                Some((version.stamp, version.dot))
            } else {
                None
            };
            self.replicate(CoordinatedWrite::begin(
                self,
                view,
                request,
                (version, lww_version),
                purge_floor,
                pending_commit,
                sender,
            )?);
        }
        Ok(Some(receiver))
    }

    /// Reads the key from a quorum if the write needs that, merges the result into the local copy,
    /// and returns how to apply the write. The read runs if:
    ///
    /// - the client has read versions that this node lacks;
    /// - the write has a condition, such as `If-Match` (except `OlderThan` in an `lww` bucket);
    /// - a write to a `siblings` bucket has no causal context, and so replaces all current
    ///   versions;
    /// - the write is to a `map` bucket; or
    /// - an `lww` write is forwarded or has an idempotency key, so that a second owner may apply it
    ///   too (see [`PreWriteRead`]).
    async fn read_before_write(
        &self,
        request: &WriteRequest,
    ) -> Result<MintRule<'static>, NodeError> {
        let WriteRequest { key, update, .. } = request;
        if update.kind == Kind::Lww && matches!(update.condition, Condition::OlderThan(_)) {
            return Ok(MintRule::Always);
        }

        let (lacks_client_versions, has_no_context) = match &update.replace_scope {
            ReplaceScope::ReadContext(Some(client_context)) => {
                let local_object = self.0.store.read_newest(key)?;
                (
                    local_object
                        .is_none_or(|local_object| !local_object.context.includes(client_context)),
                    false,
                )
            }
            ReplaceScope::ReadContext(None) | ReplaceScope::Current => (false, true),
        };

        let is_read_required = lacks_client_versions || update.condition != Condition::None;
        let is_read_useful = match update.kind {
            Kind::Siblings => has_no_context,
            Kind::Map => true,
            Kind::Lww | Kind::Strong | Kind::Register | Kind::File | Kind::Queue => {
                update.has_idempotency_key || request.is_forwarded
            }
        };
        if !is_read_required && !is_read_useful {
            return Ok(MintRule::Always);
        }

        // Decide whether a failed read fails the write, and how long the read may take.
        let view = self.view();
        let quorum_sizes = view
            .bucket_info(key.bucket())
            .ok_or(NodeError::BucketGone)?
            .replication
            .latest;
        let (is_read_required, deadline) = if is_read_required || update.kind == Kind::Siblings {
            (is_read_required, request.deadline)
        } else if quorum_sizes.w >= quorum_sizes.r {
            // The write quorum (W) is at least as large as the read quorum (R). So if the read
            // reaches too few owners, the write would too. Require the read, so that such a write
            // fails before it has any effect.
            (true, request.deadline)
        } else if self.lacks_read_quorum(key) {
            return Ok(MintRule::Always);
        } else {
            (false, MonotonicTime::now() + OPTIONAL_QUORUM_TIMEOUT)
        };

        loop {
            let purge_floor = self.0.store.purge_floor(key.partition());
            let pre_write_read = PreWriteRead {
                started_at_ms: self.version_clock_ms(&view, key.bucket()),
            };
            let read_result = match Box::pin(self.read_object(
                key,
                ReadRequirements::default(),
                deadline,
            ))
            .await
            {
                // With W < R, the write may succeed without a read quorum. Versions that this
                // node lacks then stay as siblings (concurrent values) of the new value.
                Err(NodeError::TooFewOwners { .. }) if !is_read_required => {
                    return Ok(MintRule::Always);
                }
                Err(NodeError::ReadRepairFailed)
                    if !is_read_required && update.kind != Kind::Siblings =>
                {
                    return Ok(MintRule::Always);
                }
                read_result => read_result?,
            };

            match read_result
                .as_ref()
                .map(|object| self.0.store.merge(key, object, update.kind, purge_floor))
                .transpose()
            {
                // Tombstones were purged during the read, so the result may be outdated. Read
                // again.
                Err(StoreError::BelowPurgeFloor) => continue,
                merge_result => drop(merge_result?),
            }

            let reads_may_miss_writes = quorum_sizes.r + quorum_sizes.w <= quorum_sizes.n;
            return Ok(pre_write_read
                .write_stamp(update.kind, reads_may_miss_writes, read_result.as_deref())
                .map_or(MintRule::Always, MintRule::WithTimestamp));
        }
    }
}

/// An action that a write asks the module `batch` to perform.
pub(super) enum WriteStep {
    /// Send the object to these owners.
    Send {
        to: Owners,
        merge: Merge,
        /// The change log entry. An owner counts towards the quorum only if it stores both the
        /// entry and the object.
        log_entry: Option<Box<Merge>>,
        round: u32,
    },
    /// Wait for this node's journal.
    Sync {
        /// The journal commit to wait for.
        pending: Option<PendingCommit>,
        round: u32,
        /// How often this write has recreated its change log entry because the bucket's sinks
        /// changed. Only the sync with the highest number counts as this node's acknowledgement.
        sync_number: u32,
    },
    /// An owner has a newer view. Wait until this node's view has reached the given index.
    WaitForView {
        view_index: u64,
        deadline: MonotonicTime,
    },
}

/// An event that the module `batch` reports to a write.
#[derive(Clone, Copy)]
pub(super) enum WriteEvent {
    JournalSynced {
        round: u32,
        sync_number: u32,
        is_durable: bool,
    },
    /// An owner's response to the message that was sent in this epoch and round.
    OwnerResponded {
        from: NodeId,
        epoch: u64,
        round: u32,
        /// The index of the owner's view.
        view_index: u64,
        merge_result: MergeResult,
    },
    Timer,
}

/// One write in progress.
pub struct CoordinatedWrite {
    request: WriteRequest,
    state_machine: Write,
    /// The view from which the write's quorums were computed. Each request carries the partition's
    /// epoch in this view.
    view: Arc<View>,
    /// The new version. Every object (the key's whole stored state) that is sent to an owner
    /// contains this version, or a later one that replaces it.
    version: Version,
    /// The new object, with the encoding that was written to the journal. The first message to the
    /// owners reuses that encoding.
    object_and_encoding: Option<(Arc<Object>, EncodedObject)>,
    /// The partition's purge floor from before the outgoing object was read.
    purge_floor: u64,
    /// The highest view index among the owners that refused the write for its stale epoch.
    newest_view_index: u64,
    /// The step that waits until the newest version is durable in this node's journal. `None` once
    /// the step has been passed to the batch.
    sync_step: Option<WriteStep>,
    /// The `sync_number` of the newest [`WriteStep::Sync`].
    last_sync_number: u32,
    /// An owner that refused the write because this node's purge floor was outdated. This node must
    /// read its local copy again, and send that copy to the owner.
    resend_to: Option<NodeId>,
    /// How many times the process had been paused (suspended or stalled) when the write began.
    pause_count_at_start: u64,
    /// The channel to the client's task. `None` once the response has been sent.
    sender: Option<oneshot::Sender<Result<CompletedWrite, NodeError>>>,
}

impl CoordinatedWrite {
    fn begin(
        kv: &Keys,
        view: Arc<View>,
        request: WriteRequest,
        (version, lww_version): (Version, Option<(Stamp, Dot)>),
        purge_floor: u64,
        mut pending: Option<PendingCommit>,
        sender: oneshot::Sender<Result<CompletedWrite, NodeError>>,
    ) -> Result<Box<Self>, NodeError> {
        // A retry of an applied write does not store the object again, so the journal has no
        // encoding to reuse.
        let encoding = match &mut pending {
            Some(pending) if !version.is_retry => pending.take_encoded(),
            Some(_) | None => None,
        };
        let object_and_encoding = encoding.map(|encoding| (Arc::clone(&version.object), encoding));

        let quorums = write_quorums(&view, &request.key, request.required_acks)
            .ok_or(NodeError::BucketGone)?;
        let local_node = kv.local_node();
        let deadline = request.deadline;
        let state_machine = Write::new(
            local_node,
            quorums,
            Arc::clone(&version.object),
            lww_version,
            MonotonicTime::now().as_millis(),
            deadline.as_millis(),
        );

        let sync_step = Some(WriteStep::Sync {
            pending,
            round: state_machine.round(),
            sync_number: 0,
        });
        let pause_count_at_start = pulse::pause_count();
        Ok(Box::new(Self {
            request,
            state_machine,
            view,
            version,
            object_and_encoding,
            purge_floor,
            newest_view_index: 0,
            sync_step,
            last_sync_number: 0,
            resend_to: None,
            pause_count_at_start,
            sender: Some(sender),
        }))
    }

    pub(super) fn has_responded(&self) -> bool {
        self.sender.is_none()
    }

    /// Returns when the write needs a [`WriteEvent::Timer`], or `None` once it has ended.
    pub(super) fn next_timeout(&self) -> Option<MonotonicTime> {
        self.state_machine
            .poll_timeout()
            .map(MonotonicTime::from_millis)
    }

    /// Handles one event. The caller must call [`Self::collect_steps`] before the next event.
    pub(super) fn handle(&mut self, kv: &Keys, event: WriteEvent, now: MonotonicTime) {
        let (from, input) = match event {
            _ if self.state_machine.is_done() => return,
            WriteEvent::Timer if self.next_timeout() > Some(now) => return,
            WriteEvent::Timer => return self.state_machine.handle_timeout(now.as_millis()),
            // A newer change log entry is waiting for its own sync, so ignore this earlier sync.
            WriteEvent::JournalSynced {
                is_durable: true,
                sync_number,
                ..
            } if sync_number != self.last_sync_number => return,
            WriteEvent::JournalSynced {
                sync_number: 1.., ..
            } if !self.is_durable_locally(kv) => (kv.local_node(), write::Input::Refused),
            WriteEvent::JournalSynced {
                round,
                is_durable: true,
                ..
            } => (
                kv.local_node(),
                write::Input::Stored {
                    round,
                    lww_winner: None,
                },
            ),
            WriteEvent::JournalSynced { .. } => (kv.local_node(), write::Input::Refused),
            // Ignore a response from an earlier epoch. The write has been resent to that owner in
            // the current epoch.
            WriteEvent::OwnerResponded { epoch, .. } if epoch != self.epoch() => return,
            WriteEvent::OwnerResponded {
                from,
                round,
                view_index,
                merge_result,
                ..
            } => match merge_result {
                MergeResult::Stored(lww_winner) => {
                    (from, write::Input::Stored { round, lww_winner })
                }
                MergeResult::Refused => (from, write::Input::Refused),
                MergeResult::StaleEpoch => {
                    self.newest_view_index = self.newest_view_index.max(view_index);
                    (from, write::Input::StaleEpoch)
                }
                MergeResult::BelowPurgeFloor(purge_floor) => {
                    kv.0.store
                        .raise_purge_floor(self.request.key.partition(), purge_floor);
                    self.resend_to = Some(from);
                    return;
                }
            },
        };

        self.state_machine.handle(from, input, now.as_millis());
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

    /// Performs the effects of the state machine. Effects that involve waiting, such as sends and
    /// syncs, are passed to `emit`.
    pub(super) fn collect_steps(&mut self, kv: &Keys, emit: &mut dyn FnMut(WriteStep)) {
        self.perform_effects(kv, emit);

        // This must follow `perform_effects`. `reload_object` overwrites `self.purge_floor`, and
        // objects that were read earlier must still be sent with the earlier floor.
        if let Some(to) = self.resend_to.take() {
            match self.reload_object(kv) {
                Some(object) => {
                    emit(self.send_step(Owners::from([to]), &object, self.state_machine.round()))
                }
                None => self.state_machine.handle(
                    to,
                    write::Input::Refused,
                    MonotonicTime::now().as_millis(),
                ),
            }
            self.perform_effects(kv, emit);
        }

        if let Some(sync_step) = self.sync_step.take() {
            emit(sync_step);
        }
    }

    fn perform_effects(&mut self, kv: &Keys, emit: &mut dyn FnMut(WriteStep)) {
        let mut next_effect = self.state_machine.poll_effect();
        while let Some(effect) = next_effect {
            match effect {
                write::WriteEffect::Send { to, object, round } => {
                    // Collect all owners that get this object, so that it is encoded only once.
                    let mut owners = Owners::from([to]);
                    next_effect = self.state_machine.poll_effect();
                    while let Some(write::WriteEffect::Send {
                        to,
                        object: next_object,
                        ..
                    }) = &next_effect
                        && Arc::ptr_eq(next_object, &object)
                    {
                        owners.push(*to);
                        next_effect = self.state_machine.poll_effect();
                    }
                    emit(self.send_step(owners, &object, round));
                    continue;
                }
                write::WriteEffect::StoreHint { to } => {
                    if let Some(entry) = &self.version.log_entry {
                        kv.0.cluster.record_hint(to, &entry.key);
                    }
                    kv.0.cluster.record_hint(to, &self.request.key);
                }
                write::WriteEffect::Remint { stamp_to_beat } => {
                    self.recreate_version(kv, stamp_to_beat)
                }
                write::WriteEffect::RefreshRules => emit(WriteStep::WaitForView {
                    view_index: self.newest_view_index,
                    deadline: self.request.deadline,
                }),
                write::WriteEffect::Answer(answer) => self.respond(kv, answer),
            }
            next_effect = self.state_machine.poll_effect();
        }
    }

    fn send_step(&mut self, to: Owners, object: &Arc<Object>, round: u32) -> WriteStep {
        let epoch = self.epoch();
        let purge_floor = self.purge_floor;
        let to_merge = |key, object| Merge {
            key: WireKey::from(key),
            object,
            epoch,
            purge_floor,
        };

        let log_entry = self.version.log_entry.as_ref().map(|log_entry| {
            Box::new(to_merge(
                &log_entry.key,
                EncodedObject::encode(&log_entry.key, &log_entry.object),
            ))
        });

        let encoding = match self.object_and_encoding.take() {
            Some((cached_object, encoding)) if Arc::ptr_eq(&cached_object, object) => encoding,
            Some(_) | None => EncodedObject::encode(&self.request.key, object),
        };
        WriteStep::Send {
            to,
            merge: to_merge(&self.request.key, encoding),
            log_entry,
            round,
        }
    }

    fn respond(&mut self, kv: &Keys, answer: write::Answer) {
        let result = match answer {
            // The last snapshot before a switch may have missed a write that completes after this
            // node has closed.
            write::Answer::Ok { acked_by }
                if !kv.view().state.accepts_writes_to(self.request.key.bucket()) =>
            {
                Err(NodeError::OutcomeUnknown { acked_by })
            }
            write::Answer::Ok { acked_by } => {
                let update = &self.request.update;
                let context = self.version.context.clone();
                let completed_write = CompletedWrite {
                    context,
                    stamp: self.version.stamp,
                    acked_by,
                };
                if update.has_idempotency_key && update.kind == Kind::Lww && self.sender.is_some() {
                    kv.0.recent_responses.insert(
                        (self.request.key.bucket(), update.op_id),
                        completed_write.clone(),
                    );
                }
                Ok(completed_write)
            }
            write::Answer::Unknown { acked_by } => Err(NodeError::OutcomeUnknown { acked_by }),
        };

        if let Some(sender) = self.sender.take() {
            let _client_gone = sender.send(result);
        }
    }

    /// Reads this node's current object, which contains this write or a later one. Sets
    /// `self.purge_floor` to the floor from before the read. Returns `None` if this node's journal
    /// has refused the write.
    fn reload_object(&mut self, kv: &Keys) -> Option<Arc<Object>> {
        let store = &kv.0.store;
        let key = &self.request.key;
        self.purge_floor = store.purge_floor(key.partition());
        let newest_object = store.read_newest(key).ok().flatten();
        newest_object.filter(|object| object.context.covers(self.version.dot))
    }

    /// Recreates the version with a timestamp above `stamp_to_beat`, the timestamp of another
    /// owner's version. Otherwise that version would win, although it may be an older write from a
    /// clock that was ahead.
    ///
    /// Gives up if the write has a condition, if this node is no longer an owner, or if the client
    /// may have stopped waiting.
    fn recreate_version(&mut self, kv: &Keys, stamp_to_beat: Stamp) {
        // After a disconnect, a pause of this process or the deadline, the client may have sent a
        // newer write, which this write must not replace.
        let must_give_up = self.sender.as_ref().is_none_or(oneshot::Sender::is_closed)
            || pulse::pause_count() != self.pause_count_at_start
            || MonotonicTime::now() >= self.request.deadline
            || self.request.update.condition != Condition::None;

        // A former owner may already have deleted its copy of the key. A copy that it stored now
        // would never be removed, and would block the purge of the key's tombstone.
        let is_owner = kv.owns(&self.request.key);

        let WriteRequest { key, update, .. } = &self.request;
        let purge_floor = kv.0.store.purge_floor(key.partition());
        let rule = MintRule::AboveTimestamp {
            stamp: stamp_to_beat,
            earlier_attempt: self.version.is_retry.then_some(self.version.dot),
        };

        if !must_give_up
            && is_owner
            && let Ok(MintOutcome {
                version: Some(version),
                pending_commit,
            }) = kv.mint(&self.view, key, update, rule)
        {
            self.state_machine.resend(
                Arc::clone(&version.object),
                (version.stamp, version.dot),
                MonotonicTime::now().as_millis(),
            );
            (self.version, self.purge_floor) = (version, purge_floor);
            self.sync_step = Some(WriteStep::Sync {
                pending: pending_commit,
                round: self.state_machine.round(),
                sync_number: self.last_sync_number,
            });
        } else {
            self.state_machine.handle(
                kv.local_node(),
                write::Input::Refused,
                MonotonicTime::now().as_millis(),
            );
        }
    }

    /// Recreates the change log entry if the bucket's sinks differ in the new view. A new sink
    /// needs the entry, because its backfill (its initial copy of the bucket's data) may miss this
    /// write.
    fn update_log_entry(&mut self, kv: &Keys) {
        let WriteRequest { key, update, .. } = &self.request;
        let log_target = self.view.change_log_of(key.bucket());
        if self.has_responded()
            || log_target
                == self
                    .version
                    .log_entry
                    .as_ref()
                    .map(|entry| entry.log_target)
        {
            return;
        }

        self.version.log_entry = None;
        let Some(log_target) = log_target else { return };
        self.state_machine.discard_local_ack();
        self.last_sync_number += 1;
        match kv.recreate_log_entry(log_target, key, update, &mut self.version) {
            Ok(pending) => {
                self.sync_step = Some(WriteStep::Sync {
                    pending,
                    round: self.state_machine.round(),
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

    /// Restarts the write with new quorums if `view` has a newer epoch. Call `collect_steps` before
    /// this method. Otherwise objects that were read earlier would be sent with the new epoch and
    /// purge floor.
    pub(super) fn restart_if_epoch_changed(&mut self, kv: &Keys, view: &Arc<View>) {
        if !Arc::ptr_eq(view, &self.view)
            && view.assignment(self.request.key.partition()).epoch != self.epoch()
            && let Some(quorums) =
                write_quorums(view, &self.request.key, self.request.required_acks)
        {
            self.view = Arc::clone(view);
            self.update_log_entry(kv);

            // Read the object again, because the earlier read may predate a tombstone purge. New
            // owners do not know the earlier purge floors, so they would accept that object and
            // resurrect a deleted value.
            if let Some(object) = self.reload_object(kv) {
                self.state_machine
                    .restart(quorums, object, MonotonicTime::now().as_millis());
            }
        }
    }
}
