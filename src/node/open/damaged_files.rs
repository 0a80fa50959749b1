//! Handles damage that is found at startup and may affect any key: a damaged journal, a damaged
//! marks file (which stores this node's replication progress), or a lost storage index. Damage to a
//! single table of the index is handled by the store, not here.
//!
//! A node with such damage refuses to start if one of its partitions has no other replica, as in a
//! single-node cluster (ADR 8). Otherwise it records the loss, renames the damaged files and
//! salvages their intact parts. The module `cluster::durability` then *refills* the node: it copies
//! the lost data from the peers.
//!
//! If the node is killed midway, the next start finds the recorded loss and finishes the work.

use crate::error::NodeOpenError;
use ringfort_base::id::NodeId;
use ringfort_control::recover;
use ringfort_proto::control::State;
use ringfort_store::data_dir::DataDir;
use ringfort_store::gaps::Gap;
use ringfort_store::identity::Identity;
use ringfort_store::index::IndexError;
use ringfort_store::journal::writer::OnPoison;
use ringfort_store::journal::{JournalError, RecoveryReport};
use ringfort_store::marks;
use ringfort_store::marks::{MarksError, MarksFile};
use ringfort_store::memory::{DurabilityFile, Loss};
use ringfort_store::partition::open::{DiskStore, OpenError, StoreOwner};
use ringfort_store::partition::{StoreError, open};
use ringfort_store::repair;
use ringfort_store::repair::journal::{JournalRepair, finish_replacement};

/// Opens the marks file and the durability file. The durability file (`journal/memory`) records how
/// far each journal was synced, and any data loss.
///
/// If the marks file is damaged or missing, and peers hold replicas of this node's data, records a
/// data loss and starts with an empty marks file.
pub(crate) fn open_durability_and_marks_files(
    dir: &DataDir,
    identity: &Identity,
) -> Result<(DurabilityFile, MarksFile), NodeOpenError> {
    let journal_dir = dir.subdir("journal");
    let io_error = |source| NodeOpenError::Io {
        doing: "reading what is remembered of journals",
        source,
    };
    finish_replacement(&journal_dir).map_err(|source| NodeOpenError::Io {
        doing: "replacing the damaged journal",
        source,
    })?;

    let (durability_file, quarantine_path) =
        DurabilityFile::open(&journal_dir).map_err(io_error)?;
    if let Some(quarantine_path) = quarantine_path {
        tracing::warn!(kept_as = %quarantine_path.display(), "what this node remembered of journals was damaged; the others are asked");
    }

    let is_marks_file_missing =
        identity.is_initialized && !journal_dir.join(marks::FILE_NAME).exists();
    let loss_reason = match MarksFile::open(&journal_dir) {
        Ok(marks) if !is_marks_file_missing => return Ok((durability_file, marks)),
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
        record_loss(&durability_file, loss_reason)?;
        if !is_marks_file_missing {
            let quarantine_path = MarksFile::quarantine(&journal_dir)?;
            tracing::warn!(kept_as = %quarantine_path.display(), "damaged marks are set aside");
        }
    }

    Ok((durability_file, MarksFile::open(&journal_dir)?))
}

/// Like [`can_be_refilled`], but reads the cluster's metadata from disk. The Raft group, which
/// normally provides the metadata, is not open yet.
fn can_be_refilled_offline(dir: &DataDir, identity: &Identity) -> bool {
    recover::read_state(&dir.subdir("control"))
        .is_ok_and(|(state, _)| can_be_refilled(&state, identity))
}

/// Whether peers hold replicas of this node's data, so that this node can copy back what it has
/// lost.
fn can_be_refilled(state: &State, identity: &Identity) -> bool {
    let member_count = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count();
    identity.is_initialized
        && member_count > 1
        && state.layout.has_co_owners_everywhere(identity.node)
}

/// Durably records that acknowledged data was lost. If an earlier loss is still recorded, the new
/// reason is appended to the earlier one.
fn record_loss(durability_file: &DurabilityFile, reason: String) -> Result<(), NodeOpenError> {
    tracing::error!(
        why = reason,
        "this node has lost what it had acked; it gets it back from the others before it serves"
    );

    durability_file
        .update(|stored| {
            let earlier_reason = stored.loss.take().map(|loss| loss.description);
            let all_reasons = match earlier_reason {
                Some(earlier_reason) if earlier_reason.contains(&reason) => earlier_reason,
                Some(earlier_reason) => format!("{earlier_reason}; {reason}"),
                None => reason,
            };
            stored.loss = Some(Loss {
                description: all_reasons,
                has_refill_begun: false,
            });
        })
        .map_err(|source| NodeOpenError::Io {
            doing: "recording what is lost",
            source,
        })
}

/// Opens the store. If its journal or index is corrupt, and peers hold replicas of this node's
/// data, records a data loss and continues with the salvaged data. `on_poison` creates the callback
/// that runs if a write or sync of the journal fails.
pub(crate) fn open_store(
    dir: &DataDir,
    identity: &Identity,
    owner: StoreOwner,
    state: &State,
    durability_file: &DurabilityFile,
    on_poison: &impl Fn() -> OnPoison,
) -> Result<(DiskStore, RecoveryReport), NodeOpenError> {
    let journal_dir = dir.subdir("journal");
    let index_dir = dir.subdir("index");

    let open_result = open::open_dir(&journal_dir, &index_dir, owner, on_poison());
    if !can_be_refilled(state, identity) {
        return Ok(open_result?);
    }

    let loss_reason = match open_result {
        Err(OpenError::Journal(error @ JournalError::Corrupt { .. })) => error.to_string(),
        Err(OpenError::Index(error @ IndexError::Corrupt { .. })) => {
            format!("the index is damaged: {error}")
        }
        open_result => return Ok(open_result?),
    };
    record_loss(durability_file, loss_reason)?;

    repair::replace_missing_index(&journal_dir, &index_dir)?;
    if let Some(repair) = JournalRepair::plan(&journal_dir, &index_dir)? {
        let quarantine_path = repair.install(&journal_dir, &index_dir, owner)?;
        tracing::warn!(kept_as = %quarantine_path.display(), "the damaged journal is replaced by its readable records");
    }

    let (store, recovery_report) = open::open_dir(&journal_dir, &index_dir, owner, on_poison())?;
    close_refillable_gaps(&store, state, identity.node).map_err(|error| NodeOpenError::Io {
        doing: "closing gaps",
        source: std::io::Error::other(error),
    })?;
    Ok((store, recovery_report))
}

/// Closes the store's gaps (key ranges that the index may have lost), because the refill from peers
/// restores that data. A gap stays open for buckets that have no replica on another node.
fn close_refillable_gaps(
    store: &DiskStore,
    state: &State,
    local_id: NodeId,
) -> Result<(), StoreError> {
    let unreplicated_bucket_ids = |gap: &Gap| {
        let assignment = state.layout.assignment(gap.partition());
        let buckets = state
            .buckets
            .values()
            .filter(|bucket| assignment.write_owners(bucket.replication).eq([local_id]));
        buckets.map(|bucket| bucket.id).collect()
    };

    let gaps_to_close: Vec<_> = store
        .gaps()
        .all()
        .into_iter()
        .map(|gap| (gap.clone(), unreplicated_bucket_ids(&gap)))
        .collect();
    store.close_gaps(&gaps_to_close)
}
