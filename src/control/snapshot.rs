//! A snapshot stores the control state (the cluster's replicated metadata) in one file, and
//! replaces the older part of the Raft log.
//!
//! A separate thread writes the file, so a slow disk blocks no async thread. Only one write runs at
//! a time.
//!
//! An older snapshot never replaces a newer one. Without this rule, a delayed local snapshot could
//! overwrite a newer one from the leader. The entries between the two would be lost, because the
//! log is already purged up to the leader's snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::types::{EntryId, MembershipEntry};
use ringfort_base::codec;
use ringfort_base::codec::DecodeError;
use ringfort_proto::control::State;
use ringfort_store::data_dir;
use ringfort_store::journal::JournalError;

pub const FILE_NAME: &str = "snapshot";
/// The version of the format on disk and on the wire. Versions before 6 predate the use of Raft,
/// and supported only a single node.
pub const VERSION: u8 = 6;
const CHECKSUM_TAG: &[u8] = b"control snapshot";

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Snapshot {
    /// The last entry that the snapshot covers.
    pub last_entry: Option<EntryId>,
    pub membership: MembershipEntry,
    pub state: State,
}

/// A borrowed [`Snapshot`], used to encode the state without cloning it.
#[derive(Serialize)]
struct SnapshotRef<'a> {
    last_entry: Option<EntryId>,
    membership: &'a MembershipEntry,
    state: &'a State,
}

pub fn encode(last_entry: Option<EntryId>, membership: &MembershipEntry, state: &State) -> Vec<u8> {
    codec::encode_checked(
        VERSION,
        CHECKSUM_TAG,
        &SnapshotRef {
            last_entry,
            membership,
            state,
        },
    )
}

pub fn decode(bytes: &[u8]) -> Result<Snapshot, DecodeError> {
    codec::decode_checked(VERSION, CHECKSUM_TAG, bytes)
}

/// Reads a file, or returns `None` if it does not exist.
pub fn read_bytes(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the snapshot in `dir`, or returns the initial state if there is none. A snapshot that does
/// not decode is reported as corruption.
pub fn read(dir: &Path) -> Result<Snapshot, JournalError> {
    let bytes = read_bytes(&dir.join(FILE_NAME))
        .map_err(JournalError::io("reading the control snapshot"))?;
    let Some(bytes) = bytes else {
        return Ok(Snapshot::default());
    };

    decode(&bytes).map_err(|error| JournalError::Corrupt {
        place: FILE_NAME.to_owned(),
        reason: error.to_string(),
    })
}

/// Replaces the snapshot file in `dir` atomically and durably.
pub fn write(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    data_dir::write_atomically(&dir.join(FILE_NAME), bytes)
}

/// Writes snapshots into a file, one at a time.
pub struct SnapshotWriter {
    path: PathBuf,
    state: Mutex<WriterState>,
    /// The last entry of the newest written snapshot.
    newest_written_entry: Arc<Mutex<Option<EntryId>>>,
}

enum WriterState {
    Idle,
    Writing(thread::JoinHandle<()>),
    Closed,
}

impl SnapshotWriter {
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            state: Mutex::new(WriterState::Idle),
            newest_written_entry: Arc::default(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Schedules a snapshot write, and returns a receiver for its result. The write begins when any
    /// earlier write has finished. The write is skipped if this writer has already stored a newer
    /// snapshot. Fails if the writer is closed or no thread can be started.
    pub fn start_write(
        &self,
        last_entry: Option<EntryId>,
        encode_snapshot: impl FnOnce() -> Vec<u8> + Send + 'static,
    ) -> io::Result<oneshot::Receiver<io::Result<()>>> {
        let mut state = self.state.lock();
        let previous_write = match std::mem::replace(&mut *state, WriterState::Idle) {
            WriterState::Closed => {
                *state = WriterState::Closed;
                return Err(io::Error::other("the control group is closed"));
            }
            WriterState::Writing(thread) => Some(thread),
            WriterState::Idle => None,
        };

        // Each thread first joins its predecessor, so the writes run in order.
        let path = self.path.clone();
        let newest_written_entry = Arc::clone(&self.newest_written_entry);
        let (result_sender, result_receiver) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn(move || {
                if let Some(previous_write) = previous_write {
                    join_writer(previous_write);
                }
                let _receiver_dropped = result_sender.send(write_unless_outdated(
                    &path,
                    &newest_written_entry,
                    last_entry,
                    encode_snapshot,
                ));
            })?;

        *state = WriterState::Writing(thread);
        Ok(result_receiver)
    }

    /// Waits for the write in progress and refuses further ones.
    pub fn close(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), WriterState::Closed);
        if let WriterState::Writing(thread) = state {
            join_writer(thread);
        }
    }
}

/// Writes the snapshot unless a newer one has been written. Calls never overlap, so
/// `newest_written_entry` cannot change during the write.
fn write_unless_outdated(
    path: &Path,
    newest_written_entry: &Mutex<Option<EntryId>>,
    last_entry: Option<EntryId>,
    encode_snapshot: impl FnOnce() -> Vec<u8>,
) -> io::Result<()> {
    let newest_entry = *newest_written_entry.lock();
    if newest_entry > last_entry {
        return Ok(());
    }

    data_dir::write_atomically(path, &encode_snapshot())?;
    *newest_written_entry.lock() = last_entry;
    Ok(())
}

fn join_writer(thread: thread::JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("the writer of the control snapshot ended in a panic");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::{FILE_NAME, SnapshotWriter, encode, read};
    use crate::types::{EntryId, MembershipEntry};
    use ringfort_proto::control::State;

    #[tokio::test]
    async fn an_older_snapshot_does_not_replace_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let writer = SnapshotWriter::new(dir.path().join(FILE_NAME));
        let entry_id = |index| {
            Some(EntryId {
                term: 2,
                node: 1,
                index,
            })
        };
        let encode_at_index = move |index| {
            encode(
                entry_id(index),
                &MembershipEntry::default(),
                &State::default(),
            )
        };
        let (unblock_sender, unblock_receiver) = mpsc::sync_channel::<()>(1);
        let newer_write = writer.start_write(entry_id(9), move || {
            let _disconnected = unblock_receiver.recv();
            encode_at_index(9)
        });
        let older_write = writer
            .start_write(entry_id(4), move || encode_at_index(4))
            .unwrap();
        drop(unblock_sender);
        newer_write.unwrap().await.unwrap().unwrap();
        older_write.await.unwrap().unwrap();
        assert_eq!(read(dir.path()).unwrap().last_entry, entry_id(9));
        writer
            .start_write(entry_id(12), move || encode_at_index(12))
            .unwrap()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(read(dir.path()).unwrap().last_entry, entry_id(12));
    }
}
