//! Keeps a second copy of the control state beside the control directory, in the format of a
//! snapshot.
//!
//! A log entry does not name the ids that it issues, so after a lost entry the ids of later buckets
//! would be unknown. The copy is therefore written whenever ids or members change, after each
//! change of an operator, with each snapshot, and at the close. It also replaces a damaged
//! snapshot, gives a member its peers' addresses and keys, and shows that older files were put
//! back.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::machine::View;
use crate::snapshot;
use crate::snapshot::{Snapshot, Writer};
use ringfort_base::id::ClusterId;
use ringfort_base::time;

const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The copy that belongs to a control directory.
pub fn path(dir: &Path) -> PathBuf {
    dir.with_extension("copy")
}

/// `None` if the copy is missing, unreadable or of another cluster. The next start writes it again.
pub fn read(dir: &Path, cluster: ClusterId) -> Option<Snapshot> {
    let copy = snapshot::decode(&std::fs::read(path(dir)).ok()?).ok()?;
    copy.state
        .birth
        .as_ref()
        .is_some_and(|birth| birth.cluster == cluster)
        .then_some(copy)
}

pub fn remove(dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(path(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes the copy of a running node.
pub(crate) struct Keeper {
    writer: Writer,
    progress: Mutex<Progress>,
}

struct Progress {
    /// What the file holds, or will hold after the current write.
    written: View,
    /// Whether the next newer state is written even if it has the same ids and members.
    is_due: bool,
    /// When a failed write is repeated, even if the state has not changed.
    retry_at: Option<Instant>,
    writing: Option<oneshot::Receiver<io::Result<()>>>,
}

impl Keeper {
    pub fn new(dir: &Path, cluster: ClusterId) -> Self {
        let found = read(dir, cluster).unwrap_or_default();
        let written = View::new(found.last, found.membership, Arc::new(found.state));
        Self {
            writer: Writer::new(path(dir)),
            progress: Mutex::new(Progress {
                written,
                is_due: false,
                retry_at: None,
                writing: None,
            }),
        }
    }

    pub fn request(&self) {
        self.progress.lock().is_due = true;
    }

    /// Starts a write if one is due and none is running.
    pub fn follow(&self, view: &View) {
        let mut progress = self.progress.lock();
        if let Some(writing) = &mut progress.writing {
            match writing.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Ok(())) | Err(TryRecvError::Closed) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "the copy of the control state could not be written");
                    progress.retry_at = Some(time::mono() + RETRY_AFTER);
                }
            }
            progress.writing = None;
        }

        let written = &progress.written;
        let has_changed =
            view.next > written.next && (progress.is_due || has_essential_change(written, view));
        if has_changed || progress.retry_at.is_some_and(|at| time::mono() >= at) {
            *progress = Progress {
                written: view.clone(),
                is_due: false,
                retry_at: None,
                writing: self.begin(view),
            };
        }
    }

    /// Writes the last state and waits for it.
    pub fn close(&self, view: &View) {
        let progress = self.progress.lock();
        if view.next > progress.written.next || progress.retry_at.is_some() {
            self.begin(view);
        }
        self.writer.close();
    }

    fn begin(&self, view: &View) -> Option<oneshot::Receiver<io::Result<()>>> {
        let View {
            state,
            last,
            membership,
            ..
        } = view.clone();
        let begun = self
            .writer
            .begin(last, move || snapshot::encode(last, &membership, &state));
        begun
            .inspect_err(
                |error| tracing::debug!(%error, "the copy of the control state was not begun"),
            )
            .ok()
    }
}

fn has_essential_change(old: &View, new: &View) -> bool {
    old.membership != new.membership
        || old.state.next_ids() != new.state.next_ids()
        || old.state.members != new.state.members
        // An older state would reopen a finished restore, whose remedies then drop the data.
        || old.state.buckets != new.state.buckets
        // Each change of an operator has an audit entry, such as the block of a device.
        || old.state.audit.entries().next_back() != new.state.audit.entries().next_back()
        || old.state.access_audit.entries().next_back() != new.state.access_audit.entries().next_back()
        || old.state.sessions != new.state.sessions
        || old.state.is_restored_copy() != new.state.is_restored_copy()
        || old.state.tokens != new.state.tokens
        || old.state.users != new.state.users
        || old.state.sections.trust != new.state.sections.trust
}
