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
use crate::level_mark::LevelMark;
use crate::match_index::Matched;
use crate::snapshot;
use crate::snapshot::Writer;
use crate::types::{Id, MembershipEntry, Outcome, Types};
use ringfort_proto::access::audit;
use ringfort_proto::control::State;

type Failed = StorageError<u64>;

/// A state and its position in the log.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// The index of the last applied entry plus one, or 0.
    pub next: u64,
    pub state: Arc<State>,
    pub(crate) last: Option<Id>,
    pub(crate) membership: MembershipEntry,
}

impl View {
    pub(crate) fn new(last: Option<Id>, membership: MembershipEntry, state: Arc<State>) -> Self {
        Self {
            next: last.map_or(0, |id| id.index + 1),
            state,
            last,
            membership,
        }
    }
}

pub struct Machine {
    applied: Option<Id>,
    membership: MembershipEntry,
    view: watch::Sender<View>,
    writer: Arc<Writer>,
    matched: Arc<Matched>,
    level_mark: LevelMark,
    /// False while entries from before the restart are replayed.
    live: Arc<AtomicBool>,
    must_restart: watch::Sender<bool>,
}

impl Machine {
    pub fn new(
        from: snapshot::Snapshot,
        writer: Arc<Writer>,
        matched: Arc<Matched>,
        level_mark: LevelMark,
    ) -> Self {
        matched.snapshot_is(from.last.map(|id| id.index));
        matched.set_members(from.membership.members.clone());
        let view = View::new(from.last, from.membership.clone(), Arc::new(from.state));
        let (view, _) = watch::channel(view);
        Self {
            applied: from.last,
            membership: from.membership,
            view,
            writer,
            matched,
            level_mark,
            live: Arc::default(),
            must_restart: watch::Sender::new(false),
        }
    }

    pub fn watch(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Set this flag once replay has finished.
    pub fn live(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.live)
    }

    /// Turns true when the machine has stored the snapshot of another history, and has stopped.
    pub fn must_restart(&self) -> watch::Receiver<bool> {
        self.must_restart.subscribe()
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.view.borrow().state)
    }

    fn show(&self, state: Arc<State>) {
        self.view
            .send_replace(View::new(self.applied, self.membership.clone(), state));
    }

    fn apply_one(&mut self, state: &mut Arc<State>, entry: Entry<Types>) -> Outcome {
        self.applied = Some(entry.log_id.into());
        match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.membership = MembershipEntry {
                    id: self.applied,
                    members: (&membership).into(),
                };
                self.matched.set_members(self.membership.members.clone());
                Arc::make_mut(state).add_to_history(entry.log_id.index, None);
                None
            }
            EntryPayload::Normal(command) => {
                // The new state shares the parts that the command does not change.
                let heads = [Chain::All, Chain::Sessions]
                    .map(|chain| (chain, state.audit_chain(chain).head().seq));
                let outcome = Arc::make_mut(state).apply_entry(entry.log_id.index, command);
                if self.live.load(Ordering::Relaxed) {
                    for (chain, head) in heads {
                        state
                            .audit_chain(chain)
                            .entries()
                            .next_back()
                            .filter(|entry| entry.seq > head)
                            .into_iter()
                            .for_each(log);
                    }
                }
                Some(outcome)
            }
        }
    }
}

/// Logs an audit entry, because the log may keep it longer than the audit does. All texts are
/// quoted, so it takes one line.
fn log(entry: &audit::Entry) {
    let audit::Entry {
        seq,
        by,
        what,
        outcome,
        ..
    } = entry;
    let from = by.from.map(tracing::field::display);
    tracing::info!(target: "ringfort::audit", seq, by = by.name, via = ?by.via, from, what, ?outcome, "a change");
}

/// A snapshot's metadata for openraft. Fails if the membership is invalid.
pub fn meta(
    last: Option<Id>,
    membership: &MembershipEntry,
) -> Result<SnapshotMeta<u64, EmptyNode>, Failed> {
    let last_membership = membership
        .stored()
        .ok_or_else(|| unreadable("it names no group"))?;
    let snapshot_id = last.map_or_else(
        || "none".to_owned(),
        |id| format!("{}-{}-{}", id.term, id.node, id.index),
    );
    Ok(SnapshotMeta {
        last_log_id: last.map(Into::into),
        last_membership,
        snapshot_id,
    })
}

fn unreadable(error: impl std::fmt::Display) -> Failed {
    StorageIOError::read_snapshot(None, AnyError::error(error)).into()
}

fn unwritable(error: impl std::fmt::Display) -> Failed {
    StorageIOError::write_snapshot(None, AnyError::error(error)).into()
}

fn current(writer: &Writer) -> Result<Option<Snapshot<Types>>, Failed> {
    let Some(bytes) = snapshot::read_bytes(writer.path()).map_err(unreadable)? else {
        return Ok(None);
    };
    let known = snapshot::decode(&bytes).map_err(unreadable)?;
    Ok(Some(Snapshot {
        meta: meta(known.last, &known.membership)?,
        snapshot: Box::new(Cursor::new(bytes)),
    }))
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, EmptyNode>), Failed> {
        let stored = self
            .membership
            .stored()
            .ok_or_else(|| unreadable("it names no group"))?;
        Ok((self.applied.map(Into::into), stored))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, Failed>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.state();
        let outcomes = entries
            .into_iter()
            .map(|entry| self.apply_one(&mut state, entry))
            .collect();
        self.show(state);
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            last: self.applied,
            membership: self.membership.clone(),
            state: self.state(),
            writer: Arc::clone(&self.writer),
            matched: Arc::clone(&self.matched),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, Failed> {
        self.matched.snapshot_comes();
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), Failed> {
        let installed = self.install(meta, snapshot.into_inner()).await;
        if installed.is_err() {
            self.matched.snapshot_failed();
        }
        installed
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, Failed> {
        let writer = Arc::clone(&self.writer);
        blocking::run(move || current(&writer))
            .await
            .map_err(unreadable)?
    }
}

impl Machine {
    async fn install(
        &mut self,
        meta: &SnapshotMeta<u64, EmptyNode>,
        bytes: Vec<u8>,
    ) -> Result<(), Failed> {
        let sent = snapshot::decode(&bytes).map_err(unwritable)?;
        if sent.last != meta.last_log_id.map(Into::into)
            || sent.membership != MembershipEntry::from(&meta.last_membership)
        {
            return Err(unwritable("it is not what its leader said of it"));
        }
        if let Some(format) = &sent.state.sections.format {
            self.level_mark.before_storing(format).map_err(unwritable)?;
        }

        let applied = self.view.borrow().next;
        let first_bucket = self.state().first_bucket_to_drop(applied, &sent.state);
        if let Some((first_bucket, dir)) =
            first_bucket.zip(self.writer.path().parent().map(Path::to_owned))
        {
            let fork = Fork {
                generation: sent.state.generation,
                first_bucket,
            };
            blocking::run(move || fork.write(&dir))
                .await
                .map_err(unwritable)?
                .map_err(unwritable)?;
        }
        write(&self.writer, sent.last, move || bytes)
            .await
            .map_err(unwritable)?;
        if first_bucket.is_some() {
            // Under the new state, the data on this disk would appear in other buckets.
            self.must_restart.send_replace(true);
            return std::future::pending().await;
        }

        self.applied = sent.last;
        self.matched.snapshot_is(sent.last.map(|id| id.index));
        self.matched.set_members(sent.membership.members.clone());
        self.membership = sent.membership;
        self.show(Arc::new(sent.state));
        Ok(())
    }
}

async fn write(
    writer: &Writer,
    last: Option<Id>,
    bytes: impl FnOnce() -> Vec<u8> + Send + 'static,
) -> io::Result<()> {
    writer.begin(last, bytes)?.await.map_err(io::Error::other)?
}

/// Writes a snapshot of one state.
pub struct Builder {
    last: Option<Id>,
    membership: MembershipEntry,
    state: Arc<State>,
    writer: Arc<Writer>,
    matched: Arc<Matched>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    /// Best effort: a failure only leaves the log longer, and the previous snapshot is returned.
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, Failed> {
        let last = self.last;
        let membership = self.membership.clone();
        let state = Arc::clone(&self.state);
        let written = write(&self.writer, last, move || {
            snapshot::encode(last, &membership, &state)
        })
        .await;
        match written {
            Ok(()) => self.matched.snapshot_is(self.last.map(|id| id.index)),
            Err(error) => tracing::warn!(%error, "the control snapshot could not be written"),
        }
        let writer = Arc::clone(&self.writer);
        let current = blocking::run(move || current(&writer))
            .await
            .map_err(unreadable)??;
        Ok(match current {
            Some(current) => current,
            None => Snapshot {
                meta: SnapshotMeta::default(),
                snapshot: Box::new(Cursor::new(Vec::new())),
            },
        })
    }
}
