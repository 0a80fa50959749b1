//! The file `journal/memory` stores the state of the durability check
//! (`proto::cluster::durability`), which detects journals that have lost acked writes. Nodes report
//! to each other how far their journals are durable, and a starting node compares its journals with
//! what its peers recorded.
//!
//! For this node's journals the file holds their ids, any position that peers have yet to confirm,
//! and any loss that still needs a refill (copying the lost data back from peers). For peers it
//! holds their reported positions, which change with every write and are saved lazily. The file is
//! replaced atomically and durably.
//!
//! If the file is missing or damaged, the journals get new ids. Peers still have the old ids, so
//! the next check detects the mismatch.
//!
//! The empty file `journal/loss-accepted` lets the current refill finish even if the replicas that
//! it copies from are incomplete. It is a separate file so that older releases can still read
//! `memory`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::id::NodeId;
use ringfort_base::{codec, rng};
use ringfort_proto::cluster::durability::{DurablePositions, PeerPositions, RecordedPositions};

pub const NAME: &str = "memory";
const LOSS_ACCEPTED_FILE: &str = "loss-accepted";
const VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"memory";

/// One journal of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalState {
    /// A random id that changes when a loss has been refilled.
    pub journal_id: u64,
    /// The number of the last durable commit group (batch of records) at startup, saved until the
    /// durability check has passed. If the node restarts before then, the check uses this number,
    /// so that newer writes cannot hide a loss.
    pub unconfirmed_group: Option<u64>,
}

/// Data that this node had acked is lost, or may be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A description for operators.
    pub description: String,
    /// Whether the refill has begun. The node has then cleared its record of the partitions that it
    /// had copied from peers, so every partition recorded there since has been refilled.
    pub is_refill_begun: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityState {
    /// The journal of the stored keys and values.
    pub data_journal: JournalState,
    /// The journal that holds the Raft log.
    pub control_journal: JournalState,
    /// A loss that still needs a refill.
    pub loss: Option<Loss>,
    /// Whether the node has lost votes or log entries of the Raft group that holds the cluster's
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

/// Reads the state that a stopped node has recorded, and changes nothing. Without a valid file, the
/// node's next start asks its peers.
pub fn read(dir: &Path) -> io::Result<Option<DurabilityState>> {
    match fs::read(dir.join(NAME)) {
        Ok(bytes) => Ok(codec::unseal(VERSION, CHECKSUM_CONTEXT, &bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl DurabilityFile {
    /// Opens the state. Also returns the new name of a damaged file that was set aside.
    pub fn open(dir: &Path) -> io::Result<(Self, Option<PathBuf>)> {
        let path = dir.join(NAME);
        let (stored, damaged_path) = match fs::read(&path) {
            Ok(bytes) => match codec::unseal(VERSION, CHECKSUM_CONTEXT, &bytes) {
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
        let state = match &stored {
            Some(state) => DurabilityState::clone(state),
            None => DurabilityState {
                data_journal: new_journal_state()?,
                control_journal: new_journal_state()?,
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
                last_written: Mutex::new(stored),
                is_loss_accepted,
            },
            damaged_path,
        ))
    }

    /// Lets the refill finish even if the source replicas are incomplete. This lasts until the
    /// refill is done. Blocks.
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

    /// Passes the state to `inspect`. The reports of peers in it may not be durable yet.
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
    pub fn change(&self, change: impl FnOnce(&mut DurabilityState)) -> io::Result<()> {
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
                &codec::seal(VERSION, CHECKSUM_CONTEXT, &state),
            )?;
            *last_written = Some(state);
        }
        Ok(())
    }

    /// Writes the file unconditionally, for a directory that was re-created.
    pub fn force_write(&self) -> io::Result<()> {
        *self.last_written.lock() = None;
        self.write()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{DurabilityFile, DurabilityState, NAME};
    use ringfort_base::id::NodeId;
    use ringfort_proto::cluster::durability::{DurablePositions, JournalPosition};

    #[test]
    fn state_survives_reopening_and_a_damaged_file_gives_the_journals_new_ids() {
        let dir = tempfile::tempdir().unwrap();
        let (file, damaged_path) = DurabilityFile::open(dir.path()).unwrap();
        let journal_ids = file.read(|state| {
            (
                state.data_journal.journal_id,
                state.control_journal.journal_id,
            )
        });
        assert!(damaged_path.is_none());
        assert!(!dir.path().join(NAME).exists());
        file.change(|state| state.data_journal.unconfirmed_group = Some(7))
            .unwrap();
        let reach = JournalPosition {
            journal_id: 1,
            group_at_start: 2,
            last_group: 3,
        };
        let positions = DurablePositions {
            incarnation: 1,
            data: Some(reach),
            control: None,
        };
        assert_eq!(file.record_report(NodeId(2), positions), None);
        file.write().unwrap();
        let saved = file.read(DurabilityState::clone);
        let (reopened, _) = DurabilityFile::open(dir.path()).unwrap();
        assert_eq!(reopened.read(DurabilityState::clone), saved);
        assert_eq!(
            reopened.read(|state| (
                state.data_journal.journal_id,
                state
                    .peer_positions
                    .positions_of(NodeId(2))
                    .data
                    .map(|report| report.position)
            )),
            (journal_ids.0, Some(reach))
        );
        let path = dir.path().join(NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let (after_damage, damaged_path) = DurabilityFile::open(dir.path()).unwrap();
        assert_eq!(fs::read(damaged_path.unwrap()).unwrap(), bytes);
        let new_journal_ids = after_damage.read(|state| {
            (
                state.data_journal.journal_id,
                state.control_journal.journal_id,
            )
        });
        assert!(new_journal_ids.0 != journal_ids.0);
        assert!(new_journal_ids.1 != journal_ids.1);
        after_damage.force_write().unwrap();
        assert_eq!(
            DurabilityFile::open(dir.path())
                .unwrap()
                .0
                .read(|state| state.data_journal.journal_id),
            new_journal_ids.0
        );
    }
}
