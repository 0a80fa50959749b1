//! The file `journal/memory` stores the state of the durability check
//! (`proto::cluster::durability`), which detects journals that have lost acked writes. The file is
//! replaced atomically and durably. For this node's journals it holds their ids, any position that
//! peers have yet to confirm, and any loss that has not been refilled (copied back) from peers. For
//! peers it holds their durable positions. Those change with every write and are saved lazily.
//!
//! If the file is missing or damaged, the journals get new ids. Peers remember the old ids and
//! report the difference.
//!
//! The empty file `journal/loss-accepted` lets the current refill finish even if the source
//! replicas are incomplete. It is a separate file so that older releases can still read `memory`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::id::NodeId;
use ringfort_base::{codec, rng};
use ringfort_proto::cluster::durability::{DurablePositions, Memory, Remembered};

pub const NAME: &str = "memory";
const LOSS_ACCEPTED: &str = "loss-accepted";
const VERSION: u8 = 1;
const CONTEXT: &[u8] = b"memory";

/// One journal of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalState {
    /// A random id that changes when a loss has been refilled.
    pub journal_id: u64,
    /// The last durable commit group at the first start whose durability check did not finish.
    /// `None` if the last check passed.
    pub unconfirmed_group: Option<u64>,
}

/// Data that this node had acked is lost, or may be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A description for operators.
    pub description: String,
    /// Whether the refill has begun. The node has then forgotten which partitions it had merged, so
    /// any merge recorded since counts toward the refill.
    pub is_refill_begun: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityState {
    pub data: JournalState,
    pub control: JournalState,
    /// A loss that still needs a refill.
    pub loss: Option<Loss>,
    /// The node has lost Raft votes or log entries of the control group.
    pub has_lost_raft_state: bool,
    /// The durable positions that peers reported.
    pub peer_positions: Memory,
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
        Ok(bytes) => Ok(codec::unseal(VERSION, CONTEXT, &bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl DurabilityFile {
    /// Opens the state. Also returns the new name of a damaged file that was set aside.
    pub fn open(dir: &Path) -> io::Result<(Self, Option<PathBuf>)> {
        let path = dir.join(NAME);
        let (stored, damaged_path) = match fs::read(&path) {
            Ok(bytes) => match codec::unseal(VERSION, CONTEXT, &bytes) {
                Ok(state) => (Some(state), None),
                Err(_damaged) => (None, Some(data_dir::set_aside(&path)?)),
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
                data: new_journal_state()?,
                control: new_journal_state()?,
                loss: None,
                has_lost_raft_state: false,
                peer_positions: Memory::default(),
            },
        };

        let is_loss_accepted = dir.join(LOSS_ACCEPTED).try_exists()?.into();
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
        data_dir::write_atomically(&self.path.with_file_name(LOSS_ACCEPTED), &[])?;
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

    /// Records a peer's report in memory. See [`Memory`].
    pub fn record_report(&self, node: NodeId, positions: DurablePositions) -> Option<Remembered> {
        self.lock().peer_positions.record_report(node, positions)
    }

    /// Applies a change durably. Blocks. After an error the change is only in memory.
    pub fn change(&self, change: impl FnOnce(&mut DurabilityState)) -> io::Result<()> {
        change(&mut self.lock());
        self.write()
    }

    /// Writes the file if anything has changed. Blocks.
    pub fn write(&self) -> io::Result<()> {
        let mut written = self.last_written.lock();
        let state = self.lock().clone();
        if state.loss.is_none() && self.is_loss_accepted() {
            fs::remove_file(self.path.with_file_name(LOSS_ACCEPTED))
                .or_else(data_dir::ignore_not_found)?;
            self.is_loss_accepted.store(false, Ordering::Relaxed);
        }

        if written.as_ref() != Some(&state) {
            data_dir::write_atomically(&self.path, &codec::seal(VERSION, CONTEXT, &state))?;
            *written = Some(state);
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
    use ringfort_proto::cluster::durability::{DurablePositions, Reach};

    #[test]
    fn state_survives_reopening_and_a_damaged_file_gives_the_journals_new_ids() {
        let dir = tempfile::tempdir().unwrap();
        let (memory, damaged_path) = DurabilityFile::open(dir.path()).unwrap();
        let journal_ids = memory.read(|state| (state.data.journal_id, state.control.journal_id));
        assert!(damaged_path.is_none());
        assert!(!dir.path().join(NAME).exists());
        memory
            .change(|state| state.data.unconfirmed_group = Some(7))
            .unwrap();
        let reach = Reach {
            journal_id: 1,
            group_at_start: 2,
            last_group: 3,
        };
        let positions = DurablePositions {
            incarnation: 1,
            data: Some(reach),
            control: None,
        };
        assert_eq!(memory.record_report(NodeId(2), positions), None);
        memory.write().unwrap();
        let saved = memory.read(DurabilityState::clone);
        let (reopened, _) = DurabilityFile::open(dir.path()).unwrap();
        assert_eq!(reopened.read(DurabilityState::clone), saved);
        assert_eq!(
            reopened.read(|state| (
                state.data.journal_id,
                state
                    .peer_positions
                    .positions_of(NodeId(2))
                    .data
                    .map(|report| report.reach)
            )),
            (journal_ids.0, Some(reach))
        );
        let path = dir.path().join(NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let (after_damage, damaged_path) = DurabilityFile::open(dir.path()).unwrap();
        assert_eq!(fs::read(damaged_path.unwrap()).unwrap(), bytes);
        let new_journal_ids =
            after_damage.read(|state| (state.data.journal_id, state.control.journal_id));
        assert!(new_journal_ids.0 != journal_ids.0);
        assert!(new_journal_ids.1 != journal_ids.1);
        after_damage.force_write().unwrap();
        assert_eq!(
            DurabilityFile::open(dir.path())
                .unwrap()
                .0
                .read(|state| state.data.journal_id),
            new_journal_ids.0
        );
    }
}
