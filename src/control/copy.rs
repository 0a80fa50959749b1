//! Maintains a backup copy of the control state (the cluster's replicated metadata), in snapshot
//! format. The file is next to the control directory, which holds the Raft log and snapshot.
//!
//! The copy has these uses:
//!
//! - It preserves ids if a log entry is lost. Ids are not logged, but taken from a counter when an
//!   entry is applied. A replay that lacks the creation of one bucket would therefore give all
//!   later buckets the wrong ids.
//! - It replaces a damaged snapshot.
//! - It preserves the peers' addresses and keys.
//! - It reveals that the control directory was rolled back to an older version.
//!
//! The copy is rewritten after each essential change (see `has_essential_change`), with each
//! snapshot, and when Raft shuts down.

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

/// The delay before a failed write is retried.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Returns the path of the copy, which is next to `control_dir`.
pub fn path(control_dir: &Path) -> PathBuf {
    control_dir.with_extension("copy")
}

/// Reads the copy. Returns `None` if it is missing, unreadable or from another cluster. The node
/// then writes a new copy at its next start.
pub fn read(control_dir: &Path, cluster: ClusterId) -> Option<Snapshot> {
    let bytes = std::fs::read(path(control_dir)).ok()?;
    let copy = snapshot::decode(&bytes).ok()?;

    let identity = copy.state.cluster_identity.as_ref()?;
    if identity.cluster != cluster {
        return None;
    }
    Some(copy)
}

/// Removes the copy. A missing file is not an error.
pub fn remove(control_dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(path(control_dir)) {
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
    /// Whether to write the next state even if [`has_essential_change`] is false for it.
    is_write_requested: bool,
    /// When to retry a failed write. The retry happens even if the state has not changed.
    retry_at: Option<Instant>,
    /// Receives the result of the write in progress.
    pending_write: Option<oneshot::Receiver<io::Result<()>>>,
}

impl CopyWriter {
    pub fn new(control_dir: &Path, cluster: ClusterId) -> Self {
        let existing_copy = read(control_dir, cluster).unwrap_or_default();
        let written_view = StateView::new(
            existing_copy.last_entry,
            existing_copy.membership,
            Arc::new(existing_copy.state),
        );
        Self {
            writer: SnapshotWriter::new(path(control_dir)),
            progress: Mutex::new(CopyProgress {
                written_view,
                is_write_requested: false,
                retry_at: None,
                pending_write: None,
            }),
        }
    }

    /// Requests a write of the next state, even if [`has_essential_change`] is false for it.
    pub fn request_write(&self) {
        self.progress.lock().is_write_requested = true;
    }

    /// Starts a write if [`has_essential_change`] is true, a write was requested, or a failed write
    /// must be retried. Does nothing while a write is running.
    pub fn write_if_due(&self, view: &StateView) {
        let mut progress = self.progress.lock();

        // Collect the result of the previous write.
        if let Some(pending_write) = &mut progress.pending_write {
            match pending_write.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Ok(())) | Err(TryRecvError::Closed) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "the copy of the control state could not be written");
                    progress.retry_at = Some(time::mono() + WRITE_RETRY_DELAY);
                }
            }
            progress.pending_write = None;
        }

        let written_view = &progress.written_view;
        let has_change_to_write = view.applied_end_index > written_view.applied_end_index
            && (progress.is_write_requested || has_essential_change(written_view, view));
        if has_change_to_write
            || progress
                .retry_at
                .is_some_and(|retry_at| time::mono() >= retry_at)
        {
            let pending_write = self.start_write(view);
            *progress = CopyProgress {
                written_view: view.clone(),
                is_write_requested: false,
                retry_at: pending_write
                    .is_none()
                    .then(|| time::mono() + WRITE_RETRY_DELAY),
                pending_write,
            };
        }
    }

    /// Writes the final state if the copy is outdated, and waits for all writes. Blocks.
    pub fn close(&self, view: &StateView) {
        let progress = self.progress.lock();
        if view.applied_end_index > progress.written_view.applied_end_index
            || progress.retry_at.is_some()
        {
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

/// Whether the change from `old` to `new` is important enough to rewrite the copy. A damaged Raft
/// log is repaired from the copy, so a change that the copy lacks may be lost.
fn has_essential_change(old: &StateView, new: &StateView) -> bool {
    old.membership != new.membership
        || old.state.id_counters() != new.state.id_counters()
        || old.state.members != new.state.members
        // Each bucket records whether its restore from a backup has finished. If the copy missed
        // that change, a repair would make the restore appear unfinished, and an alarm would advise
        // dropping the restored data.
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
