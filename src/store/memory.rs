//! `journal/memory` stores the state of the durability check (`proto::cluster::durability`), and is
//! replaced atomically and durably. For this node's journals it holds their numbers, the start of
//! the first run in doubt, and any loss not yet refilled. For peers it holds their durable
//! positions. Those change with every write and are saved lazily.
//!
//! If the file is missing or damaged, the journals get new numbers. Peers remember the old ones and
//! report the difference.
//!
//! The empty file `journal/loss-accepted` lets the current refill end with incomplete sources. It
//! is separate so that older releases can still read `memory`.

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
    pub journal: u64,
    /// The last durable group at the start of the first run that could not confirm it. `None` if
    /// the last run confirmed it.
    pub doubt: Option<u64>,
}

/// Data that this node had acked is lost, or may be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A description for operators.
    pub why: String,
    /// Earlier merges have been invalidated, so any merge recorded since counts toward this loss.
    pub begun: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityState {
    pub data: JournalState,
    pub control: JournalState,
    /// A loss that still needs a refill.
    pub loss: Option<Loss>,
    /// The node has lost votes or entries of the control group.
    pub pledge_broken: bool,
    /// The durable positions that peers reported.
    pub others: Memory,
}

pub struct MemoryFile {
    path: PathBuf,
    known: Mutex<DurabilityState>,
    /// Serializes writers and holds the last written state.
    writing: Mutex<Option<DurabilityState>>,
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

impl MemoryFile {
    /// Opens the state. Also returns the new name of a damaged file that was set aside.
    pub fn open(dir: &Path) -> io::Result<(Self, Option<PathBuf>)> {
        let path = dir.join(NAME);
        let (found, aside) = match fs::read(&path) {
            Ok(bytes) => match codec::unseal(VERSION, CONTEXT, &bytes) {
                Ok(known) => (Some(known), None),
                Err(_damaged) => (None, Some(data_dir::set_aside(&path)?)),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, None),
            Err(error) => return Err(error),
        };

        let own = || {
            Ok::<_, io::Error>(JournalState {
                journal: rng::nonzero_u64()?,
                doubt: None,
            })
        };
        let known = match &found {
            Some(known) => DurabilityState::clone(known),
            None => DurabilityState {
                data: own()?,
                control: own()?,
                loss: None,
                pledge_broken: false,
                others: Memory::default(),
            },
        };

        let is_loss_accepted = dir.join(LOSS_ACCEPTED).try_exists()?.into();
        Ok((
            Self {
                path,
                known: Mutex::new(known),
                writing: Mutex::new(found),
                is_loss_accepted,
            },
            aside,
        ))
    }

    /// Lets the refill end with incomplete sources. This lasts until the loss is refilled. Blocks.
    pub fn accept_loss(&self) -> io::Result<()> {
        data_dir::write_whole(&self.path.with_file_name(LOSS_ACCEPTED), &[])?;
        self.is_loss_accepted.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub fn is_loss_accepted(&self) -> bool {
        self.is_loss_accepted.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, DurabilityState> {
        self.known.lock()
    }

    /// Passes the state to `inspect`. The reports of peers in it may not be durable yet.
    pub fn read<T>(&self, inspect: impl FnOnce(&DurabilityState) -> T) -> T {
        inspect(&self.lock())
    }

    /// Records a peer's report in memory. See [`Memory`].
    pub fn record_report(&self, node: NodeId, positions: DurablePositions) -> Option<Remembered> {
        self.lock().others.record_report(node, positions)
    }

    /// Applies a change durably. Blocks. After an error the change is only in memory.
    pub fn change(&self, change: impl FnOnce(&mut DurabilityState)) -> io::Result<()> {
        change(&mut self.lock());
        self.write()
    }

    /// Writes the file if anything has changed. Blocks.
    pub fn write(&self) -> io::Result<()> {
        let mut written = self.writing.lock();
        let known = self.lock().clone();
        if known.loss.is_none() && self.is_loss_accepted() {
            fs::remove_file(self.path.with_file_name(LOSS_ACCEPTED))
                .or_else(data_dir::ignore_not_found)?;
            self.is_loss_accepted.store(false, Ordering::Relaxed);
        }

        if written.as_ref() != Some(&known) {
            data_dir::write_whole(&self.path, &codec::seal(VERSION, CONTEXT, &known))?;
            *written = Some(known);
        }
        Ok(())
    }

    /// Writes the file unconditionally, for a directory that was re-created.
    pub fn write_again(&self) -> io::Result<()> {
        *self.writing.lock() = None;
        self.write()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{DurabilityState, MemoryFile, NAME};
    use ringfort_base::id::NodeId;
    use ringfort_proto::cluster::durability::{DurablePositions, Reach};

    #[test]
    fn what_was_noted_is_there_after_a_start_and_a_lost_or_damaged_one_numbers_the_journals_anew() {
        let dir = tempfile::tempdir().unwrap();
        let (memory, aside) = MemoryFile::open(dir.path()).unwrap();
        let own = memory.read(|known| (known.data.journal, known.control.journal));
        assert!(aside.is_none());
        assert!(!dir.path().join(NAME).exists());
        memory.change(|known| known.data.doubt = Some(7)).unwrap();
        let reach = Reach {
            journal: 1,
            opened: 2,
            group: 3,
        };
        let positions = DurablePositions {
            start: 1,
            data: Some(reach),
            control: None,
        };
        assert_eq!(memory.record_report(NodeId(2), positions), None);
        memory.write().unwrap();
        let before = memory.read(DurabilityState::clone);
        let (again, _) = MemoryFile::open(dir.path()).unwrap();
        assert_eq!(again.read(DurabilityState::clone), before);
        assert_eq!(
            again.read(|known| (
                known.data.journal,
                known.others.of(NodeId(2)).data.map(|report| report.reach)
            )),
            (own.0, Some(reach))
        );
        let path = dir.path().join(NAME);
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let (anew, aside) = MemoryFile::open(dir.path()).unwrap();
        assert_eq!(fs::read(aside.unwrap()).unwrap(), bytes);
        let fresh = anew.read(|known| (known.data.journal, known.control.journal));
        assert!(fresh.0 != own.0);
        assert!(fresh.1 != own.1);
        anew.write_again().unwrap();
        assert_eq!(
            MemoryFile::open(dir.path())
                .unwrap()
                .0
                .read(|known| known.data.journal),
            fresh.0
        );
    }
}
