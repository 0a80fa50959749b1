//! Prepares, at startup, the files that hold the control state (the cluster's metadata, which Raft
//! replicates). A disaster recovery can give the cluster a Raft log that contradicts this node's
//! own. This module also completes the switch to such another history.

use std::time::Duration;
use std::{fs, io, thread};

use crate::error::NodeOpenError;
use ringfort_base::id::PartitionId;
use ringfort_base::time;
use ringfort_control::copy;
use ringfort_control::fork::Fork;
use ringfort_control::recover::{self, salvage};
use ringfort_proto::control::State;
use ringfort_proto::kv::bucket::number_of;
use ringfort_store::data_dir::DataDir;
use ringfort_store::identity::Identity;
use ringfort_store::journal::recovery::JournalIdentity;
use ringfort_store::partition::StoreError;
use ringfort_store::partition::open::{DiskStore, FIELDS_DIR, StoreOwner};
use ringfort_store::repair::journal::JournalRepair;

/// How long the storage index may take to catch up with the replayed journal.
const INDEX_TIMEOUT: Duration = Duration::from_secs(600);

/// Replaces the control directory of a cluster member if it is damaged. At a first start, this
/// function only removes any leftover backup copy of the control state. Call this function before
/// `journal/memory` (the state of the durability check) is opened, because a replacement is
/// recorded in that file.
pub(super) fn prepare(
    dir: &DataDir,
    identity: &Identity,
    journal_identity: JournalIdentity,
) -> Result<(), NodeOpenError> {
    let control_dir = dir.subdir("control");
    if !identity.is_initialized {
        // An existing copy was left by a node that used this directory earlier.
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

/// Refuses to start a single node whose control files are older than its data, as after restoring
/// only those files. A new bucket would reuse the id of a bucket that is still stored, and so
/// inherit its values. A node with peers gets the missing control log entries from its peers.
pub(super) fn refuse_outdated_control_state(
    dir: &DataDir,
    state: &State,
    store: &DiskStore,
) -> Result<(), NodeOpenError> {
    let is_older_than_data = |state: &State| {
        store
            .highest_bucket_number()
            .is_some_and(|number| number >= state.next_bucket_id)
    };
    let member_count = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count();
    if member_count > 1 || !is_older_than_data(state) {
        return Ok(());
    }

    // `state` may be older only because Raft has not applied its whole log yet, so confirm with the
    // state on disk.
    let control_dir = dir.subdir("control");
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

/// If this node has switched to another history of the control state, drops the data of the buckets
/// whose ids are disputed: in the new history they identify other buckets. An interrupted call is
/// repeated at the next start, before the node serves.
pub(super) fn drop_disputed_buckets(
    dir: &DataDir,
    state: &State,
    owner: StoreOwner,
    open_store: impl FnOnce() -> Result<DiskStore, NodeOpenError>,
) -> Result<(), NodeOpenError> {
    let io_error = |source| NodeOpenError::Io {
        doing: "dropping the data of another history",
        source,
    };
    let control_dir = dir.subdir("control");
    let Some(Fork {
        generation,
        first_bucket_to_drop: first_bucket,
    }) = Fork::read(&control_dir).map_err(io_error)?
    else {
        return Ok(());
    };

    // A lower generation means that the new history was never stored, so no id has changed.
    if state.generation >= generation {
        let store = open_store()?;
        // Use a separate thread, because closing the store waits for the journal and must not block
        // the async runtime.
        let drop_result =
            thread::scope(|scope| scope.spawn(|| drop_and_close(&store, first_bucket)).join());
        drop_result
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            .map_err(io_error)?;
        drop(store);

        let old_journal_dir = JournalRepair::drop_applied_groups(
            &dir.subdir("journal"),
            &dir.subdir("index"),
            owner,
        )?;
        fs::remove_dir_all(old_journal_dir).map_err(io_error)?;

        // The secondary indexes still have rows for the dropped keys. Delete the indexes, so that
        // they are rebuilt.
        match fs::remove_dir_all(dir.subdir("index").join(FIELDS_DIR)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(error)),
            Ok(()) | Err(_) => {}
        }
        tracing::warn!(
            first_bucket,
            "this node has dropped the buckets that only its former history had"
        );
    }

    Fork::remove(&control_dir).map_err(io_error)
}

/// Drops the buckets and closes the store. Removals bypass the journal, so a replay of the journal
/// would bring the data back. Closing prevents that by writing a checkpoint, so this function fails
/// if closing does.
fn drop_and_close(store: &DiskStore, first_bucket: u32) -> io::Result<()> {
    let drop_result = drop_buckets(store, first_bucket);
    store.close();
    drop_result.map_err(io::Error::other)?;

    match store.index_progress().failure() {
        Some(failure) => Err(io::Error::other(failure.reason)),
        None => Ok(()),
    }
}

/// Removes the keys of all buckets whose number is `first_bucket` or higher.
fn drop_buckets(store: &DiskStore, first_bucket: u32) -> Result<(), StoreError> {
    store.index_progress().wait_for(
        store.journal().durable_sequence(),
        time::mono() + INDEX_TIMEOUT,
    )?;

    let is_disputed = |bucket| number_of(bucket) >= first_bucket;
    for partition in PartitionId::all() {
        let mut cursor = store.remove_buckets_page(partition, None, &is_disputed)?;
        while cursor.is_some() {
            cursor = store.remove_buckets_page(partition, cursor, &is_disputed)?;
        }
    }
    Ok(())
}
