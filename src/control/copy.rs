//! Keeps a second copy of the control state (the cluster's replicated metadata) in the format of a
//! snapshot. The file is beside the control directory, which holds the Raft log and snapshot.
//!
//! Ids, such as those of buckets, are assigned when a log entry is applied, and are not stored in
//! the entry. If an entry is lost, the ids of later buckets cannot be derived from the log. The
//! copy is therefore written whenever ids or members change, after each change by an operator, with
//! each snapshot, and when the group closes. The copy also stands in for a damaged snapshot,
//! preserves the addresses and keys of the peers, and reveals that the control directory was
//! replaced with an older version.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::machine::StateView;
use crate::snapshot;
use crate::snapshot::{Snapshot, SnapshotWriter};
use ringfort_base::id::ClusterId;
use ringfort_base::time;

/// How long to wait before a failed write is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Returns the path of the copy that belongs to the control directory `dir`.
pub fn path(dir: &Path) -> PathBuf {
    dir.with_extension("copy")
}

/// Reads the copy. Returns `None` if it is missing, unreadable or from another cluster. The node
/// then writes a new copy at its next start.
pub fn read(dir: &Path, cluster: ClusterId) -> Option<Snapshot> {
    let bytes = std::fs::read(path(dir)).ok()?;
    let copy = snapshot::decode(&bytes).ok()?;

    let identity = copy.state.cluster_identity.as_ref()?;
    if identity.cluster != cluster {
        return None;
    }
    Some(copy)
}

/// Removes the copy. A missing file is not an error.
pub fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(path(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Keeps the copy up to date while the node runs.
pub(crate) struct CopyWriter {
    writer: SnapshotWriter,
    progress: Mutex<CopyProgress>,
}

struct CopyProgress {
    /// The state that the file holds, or will hold after the current write.
    written_view: StateView,
    /// Whether to write the next state even if it has no essential change
    /// ([`has_essential_change`]).
    is_write_requested: bool,
    /// When a failed write is repeated, even if the state has not changed.
    retry_at: Option<Instant>,
    /// Receives the result of the write in progress.
    pending_write: Option<oneshot::Receiver<io::Result<()>>>,
}

impl CopyWriter {
    pub fn new(dir: &Path, cluster: ClusterId) -> Self {
        let existing_copy = read(dir, cluster).unwrap_or_default();
        let written_view = StateView::new(
            existing_copy.last_entry,
            existing_copy.membership,
            Arc::new(existing_copy.state),
        );
        Self {
            writer: SnapshotWriter::new(path(dir)),
            progress: Mutex::new(CopyProgress {
                written_view,
                is_write_requested: false,
                retry_at: None,
                pending_write: None,
            }),
        }
    }

    /// Requests a write of the next state, even if that state has no essential change.
    pub fn request_write(&self) {
        self.progress.lock().is_write_requested = true;
    }

    /// Starts a write if the state has an essential change, a write was requested, or a failed
    /// write must be retried. Does nothing while a write is running.
    pub fn write_if_due(&self, view: &StateView) {
        let mut progress = self.progress.lock();

        // Collect the result of the previous write.
        if let Some(pending_write) = &mut progress.pending_write {
            match pending_write.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Ok(())) | Err(TryRecvError::Closed) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "the copy of the control state could not be written");
                    progress.retry_at = Some(time::mono() + RETRY_AFTER);
                }
            }
            progress.pending_write = None;
        }

        let written_view = &progress.written_view;
        let has_changed = view.next_index > written_view.next_index
            && (progress.is_write_requested || has_essential_change(written_view, view));
        if has_changed
            || progress
                .retry_at
                .is_some_and(|retry_at| time::mono() >= retry_at)
        {
            *progress = CopyProgress {
                written_view: view.clone(),
                is_write_requested: false,
                retry_at: None,
                pending_write: self.start_write(view),
            };
        }
    }

    /// Writes the final state if the copy is behind, and waits for all writes. Blocks.
    pub fn close(&self, view: &StateView) {
        let progress = self.progress.lock();
        if view.next_index > progress.written_view.next_index || progress.retry_at.is_some() {
            self.start_write(view);
        }
        self.writer.close();
    }

    fn start_write(&self, view: &StateView) -> Option<oneshot::Receiver<io::Result<()>>> {
        let StateView {
            state,
            last_applied,
            membership,
            ..
        } = view.clone();

        match self.writer.start_write(last_applied, move || {
            snapshot::encode(last_applied, &membership, &state)
        }) {
            Ok(receiver) => Some(receiver),
            Err(error) => {
                tracing::debug!(%error, "the copy of the control state was not begun");
                None
            }
        }
    }
}

/// Whether the state has changed in a way that a repair from an older copy must not undo.
fn has_essential_change(old: &StateView, new: &StateView) -> bool {
    old.membership != new.membership
        || old.state.next_ids() != new.state.next_ids()
        || old.state.members != new.state.members
        // With an older list of buckets, a finished restore would seem unfinished, and an operator
        // who followed the alarm's advice would drop the restored data.
        || old.state.buckets != new.state.buckets
        // Each change by an operator, such as blocking a device, adds an audit entry.
        || old.state.audit.entries().next_back() != new.state.audit.entries().next_back()
        || old.state.access_audit.entries().next_back() != new.state.access_audit.entries().next_back()
        || old.state.sessions != new.state.sessions
        || old.state.is_restored_copy() != new.state.is_restored_copy()
        || old.state.tokens != new.state.tokens
        || old.state.users != new.state.users
        || old.state.sections.trust != new.state.sections.trust
}
