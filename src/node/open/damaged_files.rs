//! Handles damage, found at a start, that may have cost any key: a damaged journal, damaged marks,
//! or the loss of the whole index. Damage to single tables is left to the store.
//!
//! A single node refuses to start, because no peer has the lost data (ADR 8). A node continues if
//! all its partitions have other owners. It records the loss, renames the files and salvages their
//! intact parts. Peers supply the rest (`cluster::durability`).
//!
//! If the node is killed midway, the next start finds the record and finishes the work.

use crate::error::NodeOpenError;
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

/// Opens the file `memory`, which records the durable positions of journals, and the marks, which
/// record this node's part in the ring.
pub(crate) fn open_memory_and_marks(
    dir: &DataDir,
    identity: &Identity,
) -> Result<(MemoryFile, MarksFile), NodeOpenError> {
    let journal = dir.sub("journal");
    let io_error = |source| NodeOpenError::Io {
        doing: "reading what is remembered of journals",
        source,
    };
    finish_replacement(&journal).map_err(|source| NodeOpenError::Io {
        doing: "replacing the damaged journal",
        source,
    })?;

    let (memory, kept_as) = MemoryFile::open(&journal).map_err(io_error)?;
    if let Some(kept_as) = kept_as {
        tracing::warn!(kept_as = %kept_as.display(), "what this node remembered of journals was damaged; the others are asked");
    }

    let are_marks_missing = identity.born && !journal.join(marks::NAME).exists();
    let reason = match MarksFile::open(&journal) {
        Ok(marks) if !are_marks_missing => return Ok((memory, marks)),
        Ok(_) => "the marks of its part in the ring are gone".to_owned(),
        Err(error @ MarksError::Damaged { .. }) => {
            if !can_be_refilled_offline(dir, identity) {
                return Err(error.into());
            }
            "the marks of its part in the ring were damaged".to_owned()
        }
        Err(error @ MarksError::Io { .. }) => return Err(error.into()),
    };

    if can_be_refilled_offline(dir, identity) {
        record_loss(&memory, reason)?;
        if !are_marks_missing {
            let kept_as = MarksFile::set_aside(&journal)?;
            tracing::warn!(kept_as = %kept_as.display(), "damaged marks are set aside");
        }
    }

    Ok((memory, MarksFile::open(&journal)?))
}

/// Like [`can_be_refilled`], but reads the control state from disk, because the control group is
/// not open yet.
fn can_be_refilled_offline(dir: &DataDir, identity: &Identity) -> bool {
    recover::examine(&dir.sub("control")).is_ok_and(|(state, _)| can_be_refilled(&state, identity))
}

/// Whether peers hold the data of this node, so that it can copy back what it has lost.
fn can_be_refilled(state: &State, identity: &Identity) -> bool {
    let member_count = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count();
    identity.born && member_count > 1 && state.layout.has_others(identity.node)
}

/// Records a loss of acknowledged data on disk, and keeps the reasons of an earlier loss that is
/// still recorded.
fn record_loss(memory: &MemoryFile, why: String) -> Result<(), NodeOpenError> {
    tracing::error!(
        why,
        "this node has lost what it had acked; it gets it back from the others before it serves"
    );

    memory
        .change(|memory| {
            let before = memory.loss.take().map(|loss| loss.why);
            let why = match before {
                Some(before) if before.contains(&why) => before,
                Some(before) => format!("{before}; {why}"),
                None => why,
            };
            memory.loss = Some(Loss { why, begun: false });
        })
        .map_err(|source| NodeOpenError::Io {
            doing: "recording what is lost",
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

    let opened = open::open_dir(&journal, &index, owner, on_poison());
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
    record_loss(memory, why)?;

    repair::replace_missing_index(&journal, &index)?;
    if let Some(repair) = JournalRepair::plan(&journal, &index)? {
        let kept_as = repair.install(&journal, &index, owner)?;
        tracing::warn!(kept_as = %kept_as.display(), "the damaged journal is replaced by its readable records");
    }

    let (store, report) = open::open_dir(&journal, &index, owner, on_poison())?;
    close_refillable_gaps(&store, state, identity.node).map_err(|error| NodeOpenError::Io {
        doing: "closing gaps",
        source: std::io::Error::other(error),
    })?;
    Ok((store, report))
}

/// Closes the gaps for every bucket that has another owner, because the refill of the whole node
/// brings those back. Buckets that only this node owns keep their gaps.
fn close_refillable_gaps(
    store: &DiskStore,
    state: &State,
    own_id: NodeId,
) -> Result<(), StoreError> {
    let unreplicated_buckets = |gap: &Gap| {
        let assignment = state.layout.assignment(gap.partition());
        let buckets = state
            .buckets
            .values()
            .filter(|bucket| assignment.write_owners(bucket.numbers).eq([own_id]));
        buckets.map(|bucket| bucket.id).collect()
    };

    let closed: Vec<_> = store
        .gaps()
        .all()
        .into_iter()
        .map(|gap| (gap.clone(), unreplicated_buckets(&gap)))
        .collect();
    store.close_gaps(&closed)
}
