//! A snapshot stores the control state in one file and replaces the older part of the log.
//!
//! A separate thread writes it, so a slow disk blocks no async thread. Only one write runs at a
//! time. An older snapshot never replaces a newer one from the leader, because the log is purged up
//! to the newer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::types::{Id, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::DecodeError;
use ringfort_proto::control::State;
use ringfort_store::data_dir;
use ringfort_store::journal::JournalError;

pub const NAME: &str = "snapshot";
/// The format on disk and on the wire. Earlier formats were for a single node without Raft.
pub const VERSION: u8 = 6;
const CONTEXT: &[u8] = b"control snapshot";

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Snapshot {
    /// The last entry that it covers.
    pub last: Option<Id>,
    pub membership: MembershipEntry,
    pub state: State,
}

/// A borrowed [`Snapshot`], to encode a shared state.
#[derive(Serialize)]
struct Written<'a> {
    last: Option<Id>,
    membership: &'a MembershipEntry,
    state: &'a State,
}

pub fn encode(last: Option<Id>, membership: &MembershipEntry, state: &State) -> Vec<u8> {
    codec::seal(
        VERSION,
        CONTEXT,
        &Written {
            last,
            membership,
            state,
        },
    )
}

pub fn decode(bytes: &[u8]) -> Result<Snapshot, DecodeError> {
    codec::unseal(VERSION, CONTEXT, bytes)
}

pub fn read_bytes(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the initial state if there is no snapshot. One that does not decode is corruption.
pub fn read(dir: &Path) -> Result<Snapshot, JournalError> {
    let bytes =
        read_bytes(&dir.join(NAME)).map_err(JournalError::io("reading the control snapshot"))?;
    let Some(bytes) = bytes else {
        return Ok(Snapshot::default());
    };
    decode(&bytes).map_err(|error| JournalError::Corrupt {
        place: NAME.to_owned(),
        reason: error.to_string(),
    })
}

/// Replaces the file atomically and durably.
pub fn write(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    data_dir::write_whole(&dir.join(NAME), bytes)
}

/// Writes snapshots into a file, one at a time.
pub struct Writer {
    path: PathBuf,
    pen: Mutex<WriterState>,
    /// The last entry of the newest written snapshot.
    written: Arc<Mutex<Option<Id>>>,
}

enum WriterState {
    Free,
    Writing(thread::JoinHandle<()>),
    Closed,
}

impl Writer {
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            pen: Mutex::new(WriterState::Free),
            written: Arc::default(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    fn pen(&self) -> MutexGuard<'_, WriterState> {
        self.pen.lock()
    }

    /// Starts writing a snapshot after any write in progress, and returns a receiver for the
    /// result. A newer snapshot is not replaced. Fails if the writer is closed or no thread can be
    /// started.
    pub fn begin(
        &self,
        last: Option<Id>,
        bytes: impl FnOnce() -> Vec<u8> + Send + 'static,
    ) -> io::Result<oneshot::Receiver<io::Result<()>>> {
        let mut pen = self.pen();
        let before = match std::mem::replace(&mut *pen, WriterState::Free) {
            WriterState::Closed => {
                *pen = WriterState::Closed;
                return Err(io::Error::other("the control group is closed"));
            }
            WriterState::Writing(thread) => Some(thread),
            WriterState::Free => None,
        };
        let path = self.path.clone();
        let newest = Arc::clone(&self.written);
        let (tell, told) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn(move || {
                if let Some(before) = before {
                    wait_for(before);
                }
                let _gone = tell.send(write_newer(&path, &newest, last, bytes));
            })?;
        *pen = WriterState::Writing(thread);
        Ok(told)
    }

    /// Waits for the write in progress and refuses further ones.
    pub fn close(&self) {
        let pen = std::mem::replace(&mut *self.pen(), WriterState::Closed);
        if let WriterState::Writing(thread) = pen {
            wait_for(thread);
        }
    }
}

/// Calls never overlap, so `newest` cannot change during the write.
fn write_newer(
    path: &Path,
    newest: &Mutex<Option<Id>>,
    last: Option<Id>,
    bytes: impl FnOnce() -> Vec<u8>,
) -> io::Result<()> {
    let known = *newest.lock();
    if known > last {
        return Ok(());
    }
    data_dir::write_whole(path, &bytes())?;
    *newest.lock() = last;
    Ok(())
}

fn wait_for(thread: thread::JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("the writer of the control snapshot ended in a panic");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::{NAME, Writer, encode, read};
    use crate::types::{Id, MembershipEntry};
    use ringfort_proto::control::State;

    #[tokio::test]
    async fn an_older_snapshot_does_not_replace_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let writer = Writer::new(dir.path().join(NAME));
        let at = |index| {
            Some(Id {
                term: 2,
                node: 1,
                index,
            })
        };
        let bytes = move |index| encode(at(index), &MembershipEntry::default(), &State::default());
        let (go_on, wait) = mpsc::sync_channel::<()>(1);
        let newer = writer.begin(at(9), move || {
            let _gone = wait.recv();
            bytes(9)
        });
        let older = writer.begin(at(4), move || bytes(4)).unwrap();
        drop(go_on);
        newer.unwrap().await.unwrap().unwrap();
        older.await.unwrap().unwrap();
        assert_eq!(read(dir.path()).unwrap().last, at(9));
        writer
            .begin(at(12), move || bytes(12))
            .unwrap()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(read(dir.path()).unwrap().last, at(12));
    }
}
