//! Implements the Raft state machine. It applies committed entries to the control state
//! (`proto::control::State`, the cluster's metadata) and creates snapshots. Readers get an
//! immutable state with its log position, and are notified of each new state.

#![expect(clippy::result_large_err, reason = "the errors are openraft's")]

use std::io;
use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, EmptyNode, Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership,
};
use ringfort_base::tasks::blocking;
use ringfort_proto::access::audit::AuditChain;
use tokio::sync::watch;

use crate::fork::Fork;
use crate::level_mark::FormatLevelHook;
use crate::match_index::ReplicationProgress;
use crate::snapshot;
use crate::snapshot::SnapshotWriter;
use crate::types::{ApplyResult, EntryId, MembershipEntry, RaftTypes, index_after};
use ringfort_proto::access::audit;
use ringfort_proto::control::State;

type RaftStorageError = StorageError<u64>;

/// A state and its position in the log.
#[derive(Debug, Clone, Default)]
pub struct StateView {
    /// The index of the last applied entry plus one, or 0 if no entry has been applied.
    pub applied_end_index: u64,
    pub state: Arc<State>,
    /// The last applied entry.
    pub(crate) last_applied: Option<EntryId>,
    pub(crate) membership: MembershipEntry,
}

impl StateView {
    pub(crate) fn new(
        last_applied: Option<EntryId>,
        membership: MembershipEntry,
        state: Arc<State>,
    ) -> Self {
        Self {
            applied_end_index: index_after(last_applied),
            state,
            last_applied,
            membership,
        }
    }
}

/// The state machine that openraft drives.
pub struct StateMachine {
    last_applied: Option<EntryId>,
    membership: MembershipEntry,
    view_sender: watch::Sender<StateView>,
    snapshot_writer: Arc<SnapshotWriter>,
    match_indexes: Arc<ReplicationProgress>,
    format_level_hook: FormatLevelHook,
    /// False while old entries are replayed at startup. A replayed command must not write its audit
    /// entry to the `tracing` log a second time.
    is_replay_finished: Arc<AtomicBool>,
    must_restart: watch::Sender<bool>,
}

impl StateMachine {
    /// Creates a state machine that starts from `initial_snapshot`.
    pub fn new(
        initial_snapshot: snapshot::Snapshot,
        snapshot_writer: Arc<SnapshotWriter>,
        match_indexes: Arc<ReplicationProgress>,
        format_level_hook: FormatLevelHook,
    ) -> Self {
        match_indexes.record_snapshot(initial_snapshot.last_entry.map(|id| id.index));
        match_indexes.set_members(initial_snapshot.membership.members.clone());

        let view = StateView::new(
            initial_snapshot.last_entry,
            initial_snapshot.membership.clone(),
            Arc::new(initial_snapshot.state),
        );
        let (view_sender, _) = watch::channel(view);
        Self {
            last_applied: initial_snapshot.last_entry,
            membership: initial_snapshot.membership,
            view_sender,
            snapshot_writer,
            match_indexes,
            format_level_hook,
            is_replay_finished: Arc::default(),
            must_restart: watch::Sender::new(false),
        }
    }

    pub fn watch(&self) -> watch::Receiver<StateView> {
        self.view_sender.subscribe()
    }

    /// Returns the flag that the caller must set once the replay has finished.
    pub fn replay_finished_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_replay_finished)
    }

    /// Returns a flag that becomes true once this node has stored a snapshot from a leader whose
    /// log has diverged from this node's. The state machine then applies no more entries, and the
    /// node must restart.
    pub fn watch_must_restart(&self) -> watch::Receiver<bool> {
        self.must_restart.subscribe()
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.view_sender.borrow().state)
    }

    fn publish(&self, state: Arc<State>) {
        self.view_sender.send_replace(StateView::new(
            self.last_applied,
            self.membership.clone(),
            state,
        ));
    }

    fn apply_entry(&mut self, state: &mut Arc<State>, entry: Entry<RaftTypes>) -> ApplyResult {
        self.last_applied = Some(entry.log_id.into());

        match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.membership = MembershipEntry {
                    id: self.last_applied,
                    members: (&membership).into(),
                };
                self.match_indexes
                    .set_members(self.membership.members.clone());
                Arc::make_mut(state).add_to_history(entry.log_id.index, None);
                None
            }
            EntryPayload::Normal(command) => {
                let previous_audit_seqs = [AuditChain::All, AuditChain::Sessions]
                    .map(|chain| (chain, state.audit_chain(chain).head().seq));

                // `make_mut` may clone the state. The clone shares the parts that the command does
                // not change.
                let result = Arc::make_mut(state).apply_entry(entry.log_id.index, command);

                if self.is_replay_finished.load(Ordering::Relaxed) {
                    for (chain, previous_seq) in previous_audit_seqs {
                        if let Some(newest_entry) = state.audit_chain(chain).entries().next_back()
                            && newest_entry.seq > previous_seq
                        {
                            log_audit_entry(newest_entry);
                        }
                    }
                }
                Some(result)
            }
        }
    }
}

/// Writes an audit entry to the `tracing` log, which may retain the entry longer than the control
/// state does. All strings are quoted, so that the entry fits on one line.
fn log_audit_entry(entry: &audit::AuditEntry) {
    let audit::AuditEntry {
        seq,
        author,
        description,
        outcome,
        ..
    } = entry;
    let client_address = author.address.map(tracing::field::display);
    tracing::info!(target: "ringfort::audit", seq, by = author.name, via = ?author.via, from = client_address, what = description, ?outcome, "a change");
}

/// Builds a snapshot's metadata for openraft. Fails if the membership is invalid.
pub fn snapshot_meta(
    last_entry: Option<EntryId>,
    membership: &MembershipEntry,
) -> Result<SnapshotMeta<u64, EmptyNode>, RaftStorageError> {
    let last_membership = membership
        .to_stored_membership()
        .ok_or_else(|| snapshot_read_error("it names no group"))?;
    let snapshot_id = match last_entry {
        Some(id) => format!("{}-{}-{}", id.term, id.node, id.index),
        None => "none".to_owned(),
    };

    Ok(SnapshotMeta {
        last_log_id: last_entry.map(Into::into),
        last_membership,
        snapshot_id,
    })
}

fn snapshot_read_error(error: impl std::fmt::Display) -> RaftStorageError {
    StorageIOError::read_snapshot(None, AnyError::error(error)).into()
}

fn snapshot_write_error(error: impl std::fmt::Display) -> RaftStorageError {
    StorageIOError::write_snapshot(None, AnyError::error(error)).into()
}

/// Reads the snapshot on disk, if there is one. Blocks.
fn read_stored_snapshot(
    snapshot_writer: &SnapshotWriter,
) -> Result<Option<Snapshot<RaftTypes>>, RaftStorageError> {
    let Some(bytes) = snapshot::read_bytes(snapshot_writer.path()).map_err(snapshot_read_error)?
    else {
        return Ok(None);
    };

    let stored_snapshot = snapshot::decode(&bytes).map_err(snapshot_read_error)?;
    Ok(Some(Snapshot {
        meta: snapshot_meta(stored_snapshot.last_entry, &stored_snapshot.membership)?,
        snapshot: Box::new(Cursor::new(bytes)),
    }))
}

impl RaftStateMachine<RaftTypes> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, EmptyNode>), RaftStorageError> {
        let stored_membership = self
            .membership
            .to_stored_membership()
            .ok_or_else(|| snapshot_read_error("it names no group"))?;
        Ok((self.last_applied.map(Into::into), stored_membership))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, RaftStorageError>
    where
        I: IntoIterator<Item = Entry<RaftTypes>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.state();
        let outcomes = entries
            .into_iter()
            .map(|entry| self.apply_entry(&mut state, entry))
            .collect();

        self.publish(state);
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            last_applied: self.last_applied,
            membership: self.membership.clone(),
            state: self.state(),
            snapshot_writer: Arc::clone(&self.snapshot_writer),
            match_indexes: Arc::clone(&self.match_indexes),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, RaftStorageError> {
        self.match_indexes.record_snapshot_incoming();
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), RaftStorageError> {
        let install_result = self.store_and_install(meta, snapshot.into_inner()).await;
        if install_result.is_err() {
            self.match_indexes.record_snapshot_failure();
        }
        install_result
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<RaftTypes>>, RaftStorageError> {
        let snapshot_writer = Arc::clone(&self.snapshot_writer);
        blocking::run(move || read_stored_snapshot(&snapshot_writer))
            .await
            .map_err(snapshot_read_error)?
    }
}

impl StateMachine {
    /// Stores a snapshot from the leader, and replaces the state with it.
    ///
    /// If the leader's log has diverged from this node's, one bucket id may mean different buckets
    /// in the two logs. This method then stores the snapshot, sets `must_restart` and never
    /// returns. The restart drops the local data that is stored under such ids.
    async fn store_and_install(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        bytes: Vec<u8>,
    ) -> Result<(), RaftStorageError> {
        let received_snapshot = snapshot::decode(&bytes).map_err(snapshot_write_error)?;
        if received_snapshot.last_entry != meta.last_log_id.map(Into::into)
            || received_snapshot.membership != MembershipEntry::from(&meta.last_membership)
        {
            return Err(snapshot_write_error(
                "it does not match its leader's description",
            ));
        }

        if let Some(format) = &received_snapshot.state.sections.format {
            self.format_level_hook
                .run_before_storing(format)
                .map_err(snapshot_write_error)?;
        }

        // If the logs have diverged, write the `Fork` file, which tells the next start which
        // buckets' data to drop. Write it before the snapshot, so that a crash cannot leave the new
        // snapshot without that file.
        let applied_end_index = self.view_sender.borrow().applied_end_index;
        let first_bucket_to_drop = self
            .state()
            .first_bucket_to_drop(applied_end_index, &received_snapshot.state);
        let control_dir = self.snapshot_writer.path().parent().map(Path::to_owned);
        if let Some(first_bucket_to_drop) = first_bucket_to_drop
            && let Some(control_dir) = control_dir
        {
            let fork = Fork {
                generation: received_snapshot.state.generation,
                first_bucket_to_drop,
            };
            blocking::run(move || fork.write(&control_dir))
                .await
                .map_err(snapshot_write_error)?
                .map_err(snapshot_write_error)?;
        }

        write_snapshot_file(
            &self.snapshot_writer,
            received_snapshot.last_entry,
            move || bytes,
        )
        .await
        .map_err(snapshot_write_error)?;
        if first_bucket_to_drop.is_some() {
            // Do not publish the new state. It assigns some bucket ids to different buckets, so the
            // data stored under those ids would appear in the wrong buckets.
            self.must_restart.send_replace(true);
            return std::future::pending().await;
        }

        self.last_applied = received_snapshot.last_entry;
        self.match_indexes
            .record_snapshot(received_snapshot.last_entry.map(|id| id.index));
        self.match_indexes
            .set_members(received_snapshot.membership.members.clone());
        self.membership = received_snapshot.membership;
        self.publish(Arc::new(received_snapshot.state));
        Ok(())
    }
}

async fn write_snapshot_file(
    snapshot_writer: &SnapshotWriter,
    last_entry: Option<EntryId>,
    encode: impl FnOnce() -> Vec<u8> + Send + 'static,
) -> io::Result<()> {
    snapshot_writer
        .start_write(last_entry, encode)?
        .await
        .map_err(io::Error::other)?
}

/// Writes a snapshot of the control state as it was when the builder was created.
pub struct SnapshotBuilder {
    last_applied: Option<EntryId>,
    membership: MembershipEntry,
    state: Arc<State>,
    snapshot_writer: Arc<SnapshotWriter>,
    match_indexes: Arc<ReplicationProgress>,
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotBuilder {
    /// Writes a snapshot and returns it. If the write fails, logs the error and returns the
    /// previous snapshot. Such a failure only postpones the purge of the Raft log's old entries.
    async fn build_snapshot(&mut self) -> Result<Snapshot<RaftTypes>, RaftStorageError> {
        let last_applied = self.last_applied;
        let membership = self.membership.clone();
        let state = Arc::clone(&self.state);
        let write_result = write_snapshot_file(&self.snapshot_writer, last_applied, move || {
            snapshot::encode(last_applied, &membership, &state)
        })
        .await;
        match write_result {
            Ok(()) => self
                .match_indexes
                .record_snapshot(self.last_applied.map(|id| id.index)),
            Err(error) => tracing::warn!(%error, "the control snapshot could not be written"),
        }

        let snapshot_writer = Arc::clone(&self.snapshot_writer);
        let stored_snapshot = blocking::run(move || read_stored_snapshot(&snapshot_writer))
            .await
            .map_err(snapshot_read_error)??;
        Ok(stored_snapshot.unwrap_or_else(|| Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::new(Cursor::new(Vec::new())),
        }))
    }
}
