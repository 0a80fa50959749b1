//! Handles damaged or missing files at the start. A single node refuses to start, because no peer has the lost data
//! (ADR 8). A node continues if all its partitions have other owners. It records the loss, renames the files and
//! salvages their intact parts. Peers supply the rest (`cluster::durability`).
//!
//! If the node is killed midway, the next start finds the record and finishes the work.

use std::path::Path;

use crate::open::NodeOpenError;
use ringfort_control::recover;
use ringfort_diagnostics::doctor::offline;
use ringfort_proto::control::State;
use ringfort_store::data_dir::DataDir;
use ringfort_store::disk::FsDisk;
use ringfort_store::identity::Identity;
use ringfort_store::index::{IndexError, salvage};
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::journal::{JournalError, Report, recovery};
use ringfort_store::marks;
use ringfort_store::marks::{MarksError, MarksFile};
use ringfort_store::memory::{Loss, MemoryFile};
use ringfort_store::partition::open;
use ringfort_store::partition::open::{DiskStore, OpenError, Owner};

/// Opens the files that record the durable positions of journals, and this node's part in the ring.
pub(crate) fn open_notes(dir: &DataDir, identity: &Identity) -> Result<(MemoryFile, MarksFile), NodeOpenError> {
    let journal = dir.sub("journal");
    let io = |source| NodeOpenError::Io { doing: "reading what is remembered of journals", source };
    let (memory, aside) = MemoryFile::open(&journal).map_err(io)?;
    if let Some(aside) = aside {
        tracing::warn!(kept_as = %aside.display(), "what this node remembered of journals was damaged; the others are asked");
    }
    let gone = identity.born && !journal.join(marks::NAME).exists();
    let damaged = match MarksFile::open(&journal) {
        Ok(marks) if !gone => return Ok((memory, marks)),
        Ok(_) => "the marks of its part in the ring are gone".to_owned(),
        Err(error @ MarksError::Damaged { .. }) => {
            if !others_have_it(dir, identity) {
                return Err(error.into());
            }
            "the marks of its part in the ring were damaged".to_owned()
        }
        Err(error @ MarksError::Io { .. }) => return Err(error.into()),
    };
    if others_have_it(dir, identity) {
        note(&memory, damaged)?;
        if !gone {
            let aside = MarksFile::set_aside(&journal)?;
            tracing::warn!(kept_as = %aside.display(), "damaged marks are set aside");
        }
    }
    Ok((memory, MarksFile::open(&journal)?))
}

/// [`can_be_refilled`] for use before the control group is open.
fn others_have_it(dir: &DataDir, identity: &Identity) -> bool {
    recover::examine(&dir.sub("control")).is_ok_and(|(state, _)| can_be_refilled(&state, identity))
}

fn can_be_refilled(state: &State, identity: &Identity) -> bool {
    let members = state.members.keys().filter(|node| state.member(**node).is_some()).count();
    identity.born && members > 1 && state.layout.has_others(identity.node)
}

fn note(memory: &MemoryFile, why: String) -> Result<(), NodeOpenError> {
    tracing::error!(why, "this node has lost what it had acked; it gets it back from the others before it serves");
    memory
        .change(|known| {
            let before = known.loss.take().map(|loss| loss.why);
            let why = match before {
                Some(before) if before.contains(&why) => before,
                Some(before) => format!("{before}; {why}"),
                None => why,
            };
            known.loss = Some(Loss { why, begun: false });
        })
        .map_err(|source| NodeOpenError::Io { doing: "noting what is lost", source })
}

/// Opens the store. If peers can refill it, damaged files are set aside instead of failing the start.
pub(crate) fn open_store(
    dir: &DataDir,
    identity: &Identity,
    owner: Owner,
    state: &State,
    memory: &MemoryFile,
    on_poison: &impl Fn() -> OnPoison,
) -> Result<(DiskStore, Report), NodeOpenError> {
    let journal = dir.sub("journal");
    let index = dir.sub("index");
    let opened = look(&journal, &index, owner, on_poison);
    if !can_be_refilled(state, identity) {
        return Ok(opened?);
    }
    let why = match opened {
        Ok((store, report)) if store.unreadable().is_empty() => return Ok((store, report)),
        Ok((store, _)) => {
            // Closing blocks on the journal, which a runtime thread must not do.
            std::thread::scope(|scope| drop(scope.spawn(|| store.close())));
            "a part of the index cannot be read".to_owned()
        }
        Err(OpenError::Journal(error @ JournalError::Corrupt { .. })) => error.to_string(),
        Err(OpenError::Index(error @ IndexError::Corrupt { .. })) => format!("the index is damaged: {error}"),
        Err(error) => return Err(error.into()),
    };
    note(memory, why)?;
    for lost in set_aside(dir, identity).map_err(|error| NodeOpenError::Io {
        doing: "going on without damaged files",
        source: std::io::Error::other(error.to_string()),
    })? {
        tracing::warn!(lost, "gone on without");
    }
    // The journal's directory may have been replaced.
    memory.write_again().map_err(|source| NodeOpenError::Io { doing: "noting what is lost", source })?;
    Ok(look(&journal, &index, owner, on_poison)?)
}

fn look(
    journal: &Path,
    index: &Path,
    owner: Owner,
    on_poison: &impl Fn() -> OnPoison,
) -> Result<(DiskStore, Report), OpenError> {
    open::open_dir(journal, index, owner, on_poison())
}

/// Renames the damaged files. The intact part of the journal goes into the index first.
fn set_aside(dir: &DataDir, identity: &Identity) -> Result<Vec<String>, offline::OfflineError> {
    let mut lost = salvage::accept_loss(&dir.sub("index")).map_err(offline::failed)?;
    if recovery::examine(&FsDisk::new(dir.sub("journal")), &mut |_, _| Ok(())).is_err() {
        lost.extend(offline::rebuild_journal(dir, identity)?);
    }
    Ok(lost)
}
