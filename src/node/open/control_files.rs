//! Prepares, at startup, the files that hold the control state (the cluster's metadata, which Raft
//! replicates).
//!
//! After a disaster recovery, the cluster's Raft log may contradict this node's log. The node then
//! switches to the cluster's history, and this module completes that switch.

use std::time::Duration;
use std::{fs, io, thread};

use crate::error::NodeOpenError;
use ringfort_base::id::PartitionId;
use ringfort_base::time;
use ringfort_control::copy;
use ringfort_control::fork::Fork;
use ringfort_control::recover::{self, salvage};
use ringfort_proto::control::State;
use ringfort_proto::kv::bucket::sequence_number_of;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::Identity;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::partition::StoreError;
use ringfort_store::partition::open::{DiskStore, FIELDS_DIR, StoreOwner};
use ringfort_store::repair::journal::JournalRepair;

/// How long the storage index may take to catch up with the replayed journal.
const INDEX_TIMEOUT: Duration = Duration::from_secs(600);

/// Replaces a cluster member's control directory if it is damaged. At a first start, instead
/// removes any leftover backup copy of the control state.
///
/// Call this before opening the durability file (`journal/memory`), because a replacement is
/// recorded there as a data loss.
pub(super) fn prepare(
    data_dir: &DataDir,
    identity: &Identity,
    journal_identity: JournalIdentity,
) -> Result<(), NodeOpenError> {
    let control_dir = data_dir.subdir("control");
    if !identity.is_initialized {
        // Any backup copy is left over from a node that used this directory earlier.
        return copy::remove(&control_dir).map_err(|source| NodeOpenError::Io {
            doing: "removing an old file",
            source,
        });
    }

    if let Some((damage, backup_path)) =
        salvage::repair_member_if_damaged(&control_dir, journal_identity)
            .map_err(NodeOpenError::ControlJournal)?
    {
        tracing::error!(
            %damage,
            kept_as = %backup_path.display(),
            "the control journal was damaged; this node gets the control state from the others; check its disk"
        );
    }
    Ok(())
}

/// Refuses to start a single-node cluster whose control files are older than its data. This happens
/// if only the control files were restored from a backup. A new bucket would then reuse the id of a
/// stored bucket, and inherit its values. A node with peers may start, because it gets the missing
/// Raft log entries from them.
pub(super) fn refuse_outdated_control_state(
    data_dir: &DataDir,
    state: &State,
    store: &DiskStore,
) -> Result<(), NodeOpenError> {
    let is_older_than_data = |state: &State| {
        store
            .highest_bucket_number()
            .is_some_and(|bucket_number| bucket_number >= state.next_bucket_id)
    };
    let member_count = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count();
    if member_count > 1 || !is_older_than_data(state) {
        return Ok(());
    }

    // `state` also looks outdated if Raft has not applied its whole log yet. To rule that out,
    // check the state that is stored on disk.
    let control_dir = data_dir.subdir("control");
    let read_state_from_disk =
        || recover::read_state(&control_dir).map_err(NodeOpenError::ControlJournal);
    if is_older_than_data(&read_state_from_disk()?.0) {
        let io_error = |source| NodeOpenError::Io {
            doing: "marking the control directory as outdated",
            source,
        };
        recover::mark_outdated(&control_dir).map_err(io_error)?;
    }

    // Reading fails if the directory is marked as outdated, and that error stops the start.
    read_state_from_disk().map(drop)
}

/// Drops the data of disputed buckets after this node has switched to another history of the
/// control state. A bucket is disputed if its id refers to a different bucket in the new history.
/// If this call is interrupted, it is repeated at the next start, before the node serves.
pub(super) fn drop_disputed_buckets(
    data_dir: &DataDir,
    state: &State,
    owner: StoreOwner,
    open_store: impl FnOnce() -> Result<DiskStore, NodeOpenError>,
) -> Result<(), NodeOpenError> {
    let io_error = |source| NodeOpenError::Io {
        doing: "dropping the data of another history",
        source,
    };
    let control_dir = data_dir.subdir("control");
    let Some(Fork {
        generation,
        first_bucket_to_drop: first_bucket_number,
    }) = Fork::read(&control_dir).map_err(io_error)?
    else {
        return Ok(());
    };

    // Each disaster recovery increments the generation. If `state` has not reached the new
    // history's `generation`, that history was never stored, and no bucket is disputed.
    if state.generation >= generation {
        let store = open_store()?;
        // Closing the store calls `blocking_recv`, which panics on a thread of the async runtime.
        // So use a separate thread.
        let drop_result = thread::scope(|scope| {
            scope
                .spawn(|| drop_and_close(&store, first_bucket_number))
                .join()
        });
        drop_result
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            .map_err(io_error)?;
        drop(store);

        let old_journal_dir = JournalRepair::drop_applied_groups(
            &data_dir.subdir("journal"),
            &data_dir.subdir("index"),
            owner,
        )?;
        fs::remove_dir_all(old_journal_dir).map_err(io_error)?;

        // The secondary indexes still have rows for the dropped keys. Delete the indexes, so that
        // they are rebuilt.
        match fs::remove_dir_all(data_dir.subdir("index").join(FIELDS_DIR)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(error)),
            Ok(()) | Err(_) => {}
        }
        tracing::warn!(
            first_bucket = first_bucket_number,
            "this node has dropped the buckets that only its former history had"
        );
    }

    Fork::remove(&control_dir).map_err(io_error)
}

/// Drops the disputed buckets and closes the store. Fails if the closing checkpoint fails: the
/// removals are not journaled, so without the checkpoint a journal replay would restore the data.
fn drop_and_close(store: &DiskStore, first_bucket_number: u32) -> io::Result<()> {
    let drop_result = drop_buckets(store, first_bucket_number);
    store.close();
    drop_result.map_err(io::Error::other)?;

    match store.index_progress().failure() {
        Some(failure) => Err(io::Error::other(failure.reason)),
        None => Ok(()),
    }
}

/// Removes the keys of all buckets whose number is `first_bucket_number` or higher.
fn drop_buckets(store: &DiskStore, first_bucket_number: u32) -> Result<(), StoreError> {
    store.index_progress().wait_for(
        store.journal().durable_sequence(),
        time::mono() + INDEX_TIMEOUT,
    )?;

    let is_disputed = |bucket| sequence_number_of(bucket) >= first_bucket_number;
    for partition in PartitionId::all() {
        let mut cursor = store.remove_buckets_page(partition, None, &is_disputed)?;
        while cursor.is_some() {
            cursor = store.remove_buckets_page(partition, cursor, &is_disputed)?;
        }
    }
    Ok(())
}
