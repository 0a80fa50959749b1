//! The Raft state machine applies committed entries to `proto::control::State` and makes snapshots.
//! Readers see a complete state with its log index, and are notified of each new one.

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
use ringfort_proto::access::audit::Chain;
use tokio::sync::watch;

use crate::fork::Fork;
use crate::level_mark::FormatLevelHook;
use crate::match_index::MatchIndexes;
use crate::snapshot;
use crate::snapshot::SnapshotWriter;
use crate::types::{ApplyResult, EntryId, MembershipEntry, Types, index_after};
use ringfort_proto::access::audit;
use ringfort_proto::control::State;

type RaftStorageError = StorageError<u64>;

/// A state and its position in the log.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// The index of the last applied entry plus one, or 0.
    pub next_index: u64,
    pub state: Arc<State>,
    /// The last applied entry.
    pub(crate) last_applied: Option<EntryId>,
    pub(crate) membership: MembershipEntry,
}

impl View {
    pub(crate) fn new(
        last: Option<EntryId>,
        membership: MembershipEntry,
        state: Arc<State>,
    ) -> Self {
        Self {
            next_index: index_after(last),
            state,
            last_applied: last,
            membership,
        }
    }
}

/// The state machine that openraft drives.
pub struct Machine {
    last_applied: Option<EntryId>,
    membership: MembershipEntry,
    view: watch::Sender<View>,
    snapshot_writer: Arc<SnapshotWriter>,
    match_indexes: Arc<MatchIndexes>,
    format_level_hook: FormatLevelHook,
    /// False while the entries from before a restart are replayed, so that their audit entries are
    /// not written to the node's log again.
    is_replay_finished: Arc<AtomicBool>,
    must_restart: watch::Sender<bool>,
}

impl Machine {
    /// Creates a state machine that starts from `initial_snapshot`.
    pub fn new(
        initial_snapshot: snapshot::Snapshot,
        snapshot_writer: Arc<SnapshotWriter>,
        match_indexes: Arc<MatchIndexes>,
        format_level_hook: FormatLevelHook,
    ) -> Self {
        match_indexes.record_snapshot(initial_snapshot.last.map(|id| id.index));
        match_indexes.set_members(initial_snapshot.membership.members.clone());

        let view = View::new(
            initial_snapshot.last,
            initial_snapshot.membership.clone(),
            Arc::new(initial_snapshot.state),
        );
        let (view, _) = watch::channel(view);
        Self {
            last_applied: initial_snapshot.last,
            membership: initial_snapshot.membership,
            view,
            snapshot_writer,
            match_indexes,
            format_level_hook,
            is_replay_finished: Arc::default(),
            must_restart: watch::Sender::new(false),
        }
    }

    pub fn watch(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Returns the flag that the caller must set once the replay has finished.
    pub fn replay_finished_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_replay_finished)
    }

    /// Returns a flag that becomes true when the state machine has stored the snapshot of another
    /// history, and has stopped.
    pub fn watch_must_restart(&self) -> watch::Receiver<bool> {
        self.must_restart.subscribe()
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.view.borrow().state)
    }

    fn publish(&self, state: Arc<State>) {
        self.view
            .send_replace(View::new(self.last_applied, self.membership.clone(), state));
    }

    fn apply_entry(&mut self, state: &mut Arc<State>, entry: Entry<Types>) -> ApplyResult {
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
                let previous_audit_heads = [Chain::All, Chain::Sessions]
                    .map(|chain| (chain, state.audit_chain(chain).head().seq));

                // The new state shares the parts that the command does not change.
                let result = Arc::make_mut(state).apply_entry(entry.log_id.index, command);

                if self.is_replay_finished.load(Ordering::Relaxed) {
                    for (chain, previous_head) in previous_audit_heads {
                        if let Some(newest) = state.audit_chain(chain).entries().next_back()
                            && newest.seq > previous_head
                        {
                            log_audit_entry(newest);
                        }
                    }
                }
                Some(result)
            }
        }
    }
}

/// Writes an audit entry to the node's log, which may retain it longer than the control state does.
/// All strings are quoted, so the entry takes one line.
fn log_audit_entry(entry: &audit::AuditEntry) {
    let audit::AuditEntry {
        seq,
        by,
        what,
        outcome,
        ..
    } = entry;
    let from = by.from.map(tracing::field::display);
    tracing::info!(target: "ringfort::audit", seq, by = by.name, via = ?by.via, from, what, ?outcome, "a change");
}

/// Builds a snapshot's metadata for openraft. Fails if the membership is invalid.
pub fn snapshot_meta(
    last: Option<EntryId>,
    membership: &MembershipEntry,
) -> Result<SnapshotMeta<u64, EmptyNode>, RaftStorageError> {
    let last_membership = membership
        .to_stored_membership()
        .ok_or_else(|| read_error("it names no group"))?;
    let snapshot_id = match last {
        Some(id) => format!("{}-{}-{}", id.term, id.node, id.index),
        None => "none".to_owned(),
    };

    Ok(SnapshotMeta {
        last_log_id: last.map(Into::into),
        last_membership,
        snapshot_id,
    })
}

fn read_error(error: impl std::fmt::Display) -> RaftStorageError {
    StorageIOError::read_snapshot(None, AnyError::error(error)).into()
}

fn write_error(error: impl std::fmt::Display) -> RaftStorageError {
    StorageIOError::write_snapshot(None, AnyError::error(error)).into()
}

/// Reads the snapshot on disk, if there is one. Blocks.
fn read_stored_snapshot(
    snapshot_writer: &SnapshotWriter,
) -> Result<Option<Snapshot<Types>>, RaftStorageError> {
    let Some(bytes) = snapshot::read_bytes(snapshot_writer.path()).map_err(read_error)? else {
        return Ok(None);
    };

    let stored = snapshot::decode(&bytes).map_err(read_error)?;
    Ok(Some(Snapshot {
        meta: snapshot_meta(stored.last, &stored.membership)?,
        snapshot: Box::new(Cursor::new(bytes)),
    }))
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, EmptyNode>), RaftStorageError> {
        let stored = self
            .membership
            .to_stored_membership()
            .ok_or_else(|| read_error("it names no group"))?;
        Ok((self.last_applied.map(Into::into), stored))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, RaftStorageError>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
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
            last: self.last_applied,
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
        let install_result = self.install(meta, snapshot.into_inner()).await;
        if install_result.is_err() {
            self.match_indexes.record_snapshot_failure();
        }
        install_result
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, RaftStorageError> {
        let snapshot_writer = Arc::clone(&self.snapshot_writer);
        blocking::run(move || read_stored_snapshot(&snapshot_writer))
            .await
            .map_err(read_error)?
    }
}

impl Machine {
    /// Stores a snapshot from the leader, and replaces the state with it. If the snapshot belongs
    /// to another history and local buckets must be dropped, this never returns, and the node must
    /// restart.
    async fn install(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        bytes: Vec<u8>,
    ) -> Result<(), RaftStorageError> {
        let received = snapshot::decode(&bytes).map_err(write_error)?;
        if received.last != meta.last_log_id.map(Into::into)
            || received.membership != MembershipEntry::from(&meta.last_membership)
        {
            return Err(write_error("it does not match its leader's description"));
        }

        if let Some(format) = &received.state.sections.format {
            self.format_level_hook
                .before_storing(format)
                .map_err(write_error)?;
        }

        // The fork file is written before the snapshot, so that a node that starts with the new
        // state always knows which buckets to drop.
        let next_index = self.view.borrow().next_index;
        let first_bucket_to_drop = self
            .state()
            .first_bucket_to_drop(next_index, &received.state);
        let dir = self.snapshot_writer.path().parent().map(Path::to_owned);
        if let Some(first_bucket_to_drop) = first_bucket_to_drop
            && let Some(dir) = dir
        {
            let fork = Fork {
                generation: received.state.generation,
                first_bucket: first_bucket_to_drop,
            };
            blocking::run(move || fork.write(&dir))
                .await
                .map_err(write_error)?
                .map_err(write_error)?;
        }

        write_snapshot_file(&self.snapshot_writer, received.last, move || bytes)
            .await
            .map_err(write_error)?;
        if first_bucket_to_drop.is_some() {
            // Do not publish the new state: its bucket ids differ, so the data on this disk would
            // appear in the wrong buckets.
            self.must_restart.send_replace(true);
            return std::future::pending().await;
        }

        self.last_applied = received.last;
        self.match_indexes
            .record_snapshot(received.last.map(|id| id.index));
        self.match_indexes
            .set_members(received.membership.members.clone());
        self.membership = received.membership;
        self.publish(Arc::new(received.state));
        Ok(())
    }
}

async fn write_snapshot_file(
    snapshot_writer: &SnapshotWriter,
    last: Option<EntryId>,
    encode: impl FnOnce() -> Vec<u8> + Send + 'static,
) -> io::Result<()> {
    snapshot_writer
        .begin(last, encode)?
        .await
        .map_err(io::Error::other)?
}

/// Writes a snapshot of one state.
pub struct SnapshotBuilder {
    last: Option<EntryId>,
    membership: MembershipEntry,
    state: Arc<State>,
    snapshot_writer: Arc<SnapshotWriter>,
    match_indexes: Arc<MatchIndexes>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    /// A failed write only leaves the log longer, so the error is logged and the previous snapshot
    /// is returned.
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, RaftStorageError> {
        let last = self.last;
        let membership = self.membership.clone();
        let state = Arc::clone(&self.state);
        let write_result = write_snapshot_file(&self.snapshot_writer, last, move || {
            snapshot::encode(last, &membership, &state)
        })
        .await;
        match write_result {
            Ok(()) => self
                .match_indexes
                .record_snapshot(self.last.map(|id| id.index)),
            Err(error) => tracing::warn!(%error, "the control snapshot could not be written"),
        }

        let snapshot_writer = Arc::clone(&self.snapshot_writer);
        let stored = blocking::run(move || read_stored_snapshot(&snapshot_writer))
            .await
            .map_err(read_error)??;
        Ok(stored.unwrap_or_else(|| Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::new(Cursor::new(Vec::new())),
        }))
    }
}
