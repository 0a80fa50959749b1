//! Handles damage at the start that may have cost any key: in the journal, in the marks, or of the
//! whole index. The store itself confines damage to tables. A single node refuses to start, because
//! no peer has the lost data (ADR 8). A node continues if all its partitions have other owners. It
//! records the loss, renames the files and salvages their intact parts. Peers supply the rest
//! (`cluster::durability`).
//!
//! If the node is killed midway, the next start finds the record and finishes the work.

use std::path::Path;

use crate::open::NodeOpenError;
use ringfort_base::id::NodeId;
use ringfort_control::recover;
use ringfort_proto::control::State;
use ringfort_store::data_dir::DataDir;
use ringfort_store::gaps::Gap;
use ringfort_store::identity::Identity;
use ringfort_store::index::IndexError;
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::journal::{JournalError, Report};
use ringfort_store::marks;
use ringfort_store::marks::{MarksError, MarksFile};
use ringfort_store::memory::{Loss, MemoryFile};
use ringfort_store::partition::open::{DiskStore, OpenError, Owner};
use ringfort_store::partition::{StoreError, open};
use ringfort_store::repair;
use ringfort_store::repair::journal::{JournalRepair, finish_replacement};

/// Opens the files that record the durable positions of journals, and this node's part in the ring.
pub(crate) fn open_notes(
    dir: &DataDir,
    identity: &Identity,
) -> Result<(MemoryFile, MarksFile), NodeOpenError> {
    let journal = dir.sub("journal");
    let io = |source| NodeOpenError::Io {
        doing: "reading what is remembered of journals",
        source,
    };
    finish_replacement(&journal).map_err(|source| NodeOpenError::Io {
        doing: "replacing the damaged journal",
        source,
    })?;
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
    let members = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count();
    identity.born && members > 1 && state.layout.has_others(identity.node)
}

fn note(memory: &MemoryFile, why: String) -> Result<(), NodeOpenError> {
    tracing::error!(
        why,
        "this node has lost what it had acked; it gets it back from the others before it serves"
    );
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
        .map_err(|source| NodeOpenError::Io {
            doing: "noting what is lost",
            source,
        })
}

/// Opens the store. If peers can refill it, damaged files are set aside instead of failing the
/// start.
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
        Err(OpenError::Journal(error @ JournalError::Corrupt { .. })) => error.to_string(),
        Err(OpenError::Index(error @ IndexError::Corrupt { .. })) => {
            format!("the index is damaged: {error}")
        }
        opened => return Ok(opened?),
    };
    note(memory, why)?;

    repair::replace_missing_index(&journal, &index)?;
    if let Some(repair) = JournalRepair::plan(&journal, &index)? {
        let aside = repair.install(&journal, &index, owner)?;
        tracing::warn!(kept_as = %aside.display(), "the damaged journal is replaced by its readable records");
    }

    let (store, report) = look(&journal, &index, owner, on_poison)?;
    leave_gaps_to_the_refill(&store, state, identity.node).map_err(|error| NodeOpenError::Io {
        doing: "closing gaps",
        source: std::io::Error::other(error),
    })?;
    Ok((store, report))
}

/// The refill of the whole node brings back every bucket that has another owner. The others keep
/// their gaps.
fn leave_gaps_to_the_refill(
    store: &DiskStore,
    state: &State,
    me: NodeId,
) -> Result<(), StoreError> {
    let only_here = |gap: &Gap| {
        let assignment = state.layout.assignment(gap.partition());
        let buckets = state
            .buckets
            .values()
            .filter(|bucket| assignment.write_owners(bucket.numbers).eq([me]));
        buckets.map(|bucket| bucket.id).collect()
    };
    let closed: Vec<_> = store
        .gaps()
        .all()
        .into_iter()
        .map(|gap| (gap.clone(), only_here(&gap)))
        .collect();
    store.close_gaps(&closed)
}

fn look(
    journal: &Path,
    index: &Path,
    owner: Owner,
    on_poison: &impl Fn() -> OnPoison,
) -> Result<(DiskStore, Report), OpenError> {
    open::open_dir(journal, index, owner, on_poison())
}
