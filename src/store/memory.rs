//! Stores a node's state for the durability check (`proto::cluster::durability`) in the file
//! `journal/memory`. The check detects journals that have lost acked writes. Nodes report to each
//! other how far their journals are durable, and a starting node compares its journals with what
//! its peers recorded.
//!
//! The file is replaced atomically and durably. It holds:
//!
//! - Each local journal's id and, until the check has passed, its position at startup.
//! - Any loss that still needs a resync (*refill*) from peers.
//! - The positions that peers reported for their own journals. These change with every write, so
//!   they are saved lazily.
//!
//! If the file is missing or damaged, the journals get new ids. Peers still have the old ids, so
//! the next check detects the mismatch.
//!
//! The empty file `journal/loss-accepted` lets the current resync finish even if its source
//! replicas are incomplete. This flag is a separate file so that older releases can still read
//! `journal/memory`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::id::NodeId;
use ringfort_base::{codec, rng};
use ringfort_proto::cluster::durability::{DurablePositions, PeerPositions, RecordedPositions};

pub const FILE_NAME: &str = "memory";
const LOSS_ACCEPTED_FILE: &str = "loss-accepted";
const VERSION: u8 = 1;
const CHECKSUM_TAG: &[u8] = b"memory";

/// The durability state of one local journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalState {
    /// A random id. It is replaced once lost data has been resynced from peers.
    pub journal_id: u64,
    /// The number of the last durable commit group (batch of records) at startup. The durability
    /// check compares it with the number that the peers recorded.
    ///
    /// Until the check passes, restarts do not update it. Otherwise writes made after a loss could
    /// raise it past the peers' number, and hide the loss.
    pub unconfirmed_group: Option<u64>,
}

/// A known or suspected loss of data that this node had acked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A description for operators.
    pub description: String,
    /// Whether the resync from peers (refill) has begun. Its first step clears the list of merged
    /// partitions in [`crate::marks`]. From then on, that list shows which partitions have been
    /// resynced.
    pub has_refill_begun: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityState {
    /// The journal of the stored keys and values.
    pub data_journal: JournalState,
    /// The journal that holds the Raft log.
    pub raft_journal: JournalState,
    /// A loss that still needs a resync from peers.
    pub loss: Option<Loss>,
    /// Whether the node has lost Raft votes or Raft log entries. The Raft group holds the cluster's
    /// configuration.
    pub has_lost_raft_state: bool,
    /// The durable positions that peers reported.
    pub peer_positions: PeerPositions,
}

pub struct DurabilityFile {
    path: PathBuf,
    state: Mutex<DurabilityState>,
    /// Serializes writers and holds the last written state.
    last_written: Mutex<Option<DurabilityState>>,
    is_loss_accepted: AtomicBool,
}

/// Reads a stopped node's state without changing it. Returns `None` if the file is missing or
/// damaged.
pub fn read(dir: &Path) -> io::Result<Option<DurabilityState>> {
    match fs::read(dir.join(FILE_NAME)) {
        Ok(bytes) => Ok(codec::decode_checked(VERSION, CHECKSUM_TAG, &bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl DurabilityFile {
    /// Loads the state. A damaged file is renamed, and its new path is returned too.
    pub fn open(dir: &Path) -> io::Result<(Self, Option<PathBuf>)> {
        let path = dir.join(FILE_NAME);
        let (stored_state, damaged_path) = match fs::read(&path) {
            Ok(bytes) => match codec::decode_checked(VERSION, CHECKSUM_TAG, &bytes) {
                Ok(state) => (Some(state), None),
                Err(_damaged) => (None, Some(data_dir::rename_as_lost(&path)?)),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, None),
            Err(error) => return Err(error),
        };

        let new_journal_state = || {
            Ok::<_, io::Error>(JournalState {
                journal_id: rng::nonzero_u64()?,
                unconfirmed_group: None,
            })
        };
        let state = match &stored_state {
            Some(state) => DurabilityState::clone(state),
            None => DurabilityState {
                data_journal: new_journal_state()?,
                raft_journal: new_journal_state()?,
                loss: None,
                has_lost_raft_state: false,
                peer_positions: PeerPositions::default(),
            },
        };

        let is_loss_accepted = dir.join(LOSS_ACCEPTED_FILE).try_exists()?.into();
        Ok((
            Self {
                path,
                state: Mutex::new(state),
                last_written: Mutex::new(stored_state),
                is_loss_accepted,
            },
            damaged_path,
        ))
    }

    /// Lets the current resync finish even if its source replicas are incomplete. The flag is
    /// cleared when the resync is done. Blocks on disk I/O.
    pub fn accept_loss(&self) -> io::Result<()> {
        data_dir::write_atomically(&self.path.with_file_name(LOSS_ACCEPTED_FILE), &[])?;
        self.is_loss_accepted.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub fn is_loss_accepted(&self) -> bool {
        self.is_loss_accepted.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, DurabilityState> {
        self.state.lock()
    }

    /// Passes the state to `inspect`. Its `peer_positions` may not be on disk yet.
    pub fn read<T>(&self, inspect: impl FnOnce(&DurabilityState) -> T) -> T {
        inspect(&self.lock())
    }

    /// Records the durable positions that a peer reported, without writing the file. See
    /// [`PeerPositions`].
    pub fn record_report(
        &self,
        node: NodeId,
        positions: DurablePositions,
    ) -> Option<RecordedPositions> {
        self.lock().peer_positions.record_report(node, positions)
    }

    /// Applies a change durably. Blocks. After an error the change is only in memory.
    pub fn update(&self, change: impl FnOnce(&mut DurabilityState)) -> io::Result<()> {
        change(&mut self.lock());
        self.write()
    }

    /// Writes the file if anything has changed. Blocks.
    pub fn write(&self) -> io::Result<()> {
        let mut last_written = self.last_written.lock();
        let state = self.lock().clone();
        if state.loss.is_none() && self.is_loss_accepted() {
            fs::remove_file(self.path.with_file_name(LOSS_ACCEPTED_FILE))
                .or_else(data_dir::ignore_not_found)?;
            self.is_loss_accepted.store(false, Ordering::Relaxed);
        }

        if last_written.as_ref() != Some(&state) {
            data_dir::write_atomically(
                &self.path,
                &codec::encode_checked(VERSION, CHECKSUM_TAG, &state),
            )?;
            *last_written = Some(state);
        }
        Ok(())
    }

    /// Writes the file even if the state is unchanged. Needed after the directory has been
    /// recreated.
    pub fn force_write(&self) -> io::Result<()> {
        *self.last_written.lock() = None;
        self.write()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{DurabilityFile, DurabilityState, FILE_NAME};
    use ringfort_base::id::NodeId;
    use ringfort_proto::cluster::durability::{DurablePositions, JournalPosition};

    #[test]
    fn state_survives_reopening_and_a_damaged_file_gives_the_journals_new_ids() {
        let dir = tempfile::tempdir().unwrap();
        let (file, damaged_path) = DurabilityFile::open(dir.path()).unwrap();
        let journal_ids =
            file.read(|state| (state.data_journal.journal_id, state.raft_journal.journal_id));
        assert!(damaged_path.is_none());
        assert!(!dir.path().join(FILE_NAME).exists());
        file.update(|state| state.data_journal.unconfirmed_group = Some(7))
            .unwrap();
        let journal_position = JournalPosition {
            journal_id: 1,
            group_at_start: 2,
            last_group: 3,
        };
        let positions = DurablePositions {
            incarnation: 1,
            data: Some(journal_position),
            control: None,
        };
        assert_eq!(file.record_report(NodeId(2), positions), None);
        file.write().unwrap();
        let saved_state = file.read(DurabilityState::clone);
        let (reopened, _) = DurabilityFile::open(dir.path()).unwrap();
        assert_eq!(reopened.read(DurabilityState::clone), saved_state);
        assert_eq!(
            reopened.read(|state| (
                state.data_journal.journal_id,
                state
                    .peer_positions
                    .positions_of(NodeId(2))
                    .data
                    .map(|report| report.position)
            )),
            (journal_ids.0, Some(journal_position))
        );
        let path = dir.path().join(FILE_NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let (reset_file, damaged_path) = DurabilityFile::open(dir.path()).unwrap();
        assert_eq!(fs::read(damaged_path.unwrap()).unwrap(), bytes);
        let new_journal_ids =
            reset_file.read(|state| (state.data_journal.journal_id, state.raft_journal.journal_id));
        assert!(new_journal_ids.0 != journal_ids.0);
        assert!(new_journal_ids.1 != journal_ids.1);
        reset_file.force_write().unwrap();
        assert_eq!(
            DurabilityFile::open(dir.path())
                .unwrap()
                .0
                .read(|state| state.data_journal.journal_id),
            new_journal_ids.0
        );
    }
}
