//! Prepares the files of the control group for a start, and completes a change to another history.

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
use ringfort_store::partition::open::{DiskStore, FIELDS_DIR, Owner};
use ringfort_store::repair::journal::JournalRepair;

/// How long the storage index may take to catch up with the replayed journal.
const INDEX_TIMEOUT: Duration = Duration::from_secs(600);

/// Replaces the damaged control directory of a member. At a first start, it only removes a leftover
/// copy of the control state. Call it before the file `memory` is opened, because a replacement is
/// recorded in that file.
pub(super) fn prepare(
    dir: &DataDir,
    identity: &Identity,
    journal_identity: JournalIdentity,
) -> Result<(), NodeOpenError> {
    let control = dir.sub("control");
    if !identity.born {
        // An existing copy belongs to a node that had this directory before.
        return copy::remove(&control).map_err(|source| NodeOpenError::Io {
            doing: "removing an old file",
            source,
        });
    }

    if let Some((damage, kept_as)) =
        salvage::heal_member(&control, journal_identity).map_err(NodeOpenError::Control)?
    {
        tracing::error!(
            %damage,
            kept_as = %kept_as.display(),
            "the control journal was damaged; this node gets the control state from the others; check its disk"
        );
    }
    Ok(())
}

/// Refuses to start a single node whose control files were restored without its data. A new bucket
/// would get the id, and so the values, of an earlier one. A node with peers gets the missing
/// entries from them.
pub(super) fn refuse_older_state(
    dir: &DataDir,
    state: &State,
    store: &DiskStore,
) -> Result<(), NodeOpenError> {
    let is_older = |state: &State| {
        store
            .highest_bucket_number()
            .is_some_and(|number| number >= state.next_bucket)
    };
    let member_count = state
        .members
        .keys()
        .filter(|node| state.member(**node).is_some())
        .count();
    if member_count > 1 || !is_older(state) {
        return Ok(());
    }

    // The group may not have applied its whole log yet.
    let control = dir.sub("control");
    let examine = || recover::examine(&control).map_err(NodeOpenError::Control);
    if is_older(&examine()?.0) {
        let io_error = |source| NodeOpenError::Io {
            doing: "marking the control directory as outdated",
            source,
        };
        recover::mark_outdated(&control).map_err(io_error)?;
    }

    // `examine` fails for a directory that is marked as outdated, which refuses the start.
    examine().map(drop)
}

/// If this node has left its history, drops the data of the buckets whose ids mean something else
/// now. An interrupted call is repeated at the next start, before the node serves.
pub(super) fn drop_disputed_buckets(
    dir: &DataDir,
    state: &State,
    owner: Owner,
    open_store: impl FnOnce() -> Result<DiskStore, NodeOpenError>,
) -> Result<(), NodeOpenError> {
    let io_error = |source| NodeOpenError::Io {
        doing: "dropping the data of another history",
        source,
    };
    let control = dir.sub("control");
    let Some(Fork {
        generation,
        first_bucket,
    }) = Fork::read(&control).map_err(io_error)?
    else {
        return Ok(());
    };

    if state.generation >= generation {
        let store = open_store()?;
        // Closing blocks on the journal, which a runtime thread must not do.
        let dropped =
            thread::scope(|scope| scope.spawn(|| drop_and_close(&store, first_bucket)).join());
        dropped
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            .map_err(io_error)?;
        drop(store);

        let kept_as =
            JournalRepair::drop_applied_groups(&dir.sub("journal"), &dir.sub("index"), owner)?;
        fs::remove_dir_all(kept_as).map_err(io_error)?;

        // The field indexes have rows of the dropped keys. They are rebuilt after their removal.
        match fs::remove_dir_all(dir.sub("index").join(FIELDS_DIR)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(error)),
            Ok(()) | Err(_) => {}
        }
        tracing::warn!(
            first_bucket,
            "this node has dropped the buckets that only its former history had"
        );
    }

    Fork::remove(&control).map_err(io_error)
}

/// Drops the buckets and closes the store. Removals bypass the journal, so only the checkpoint that
/// closing writes keeps a replay from bringing the data back.
fn drop_and_close(store: &DiskStore, first_bucket: u32) -> io::Result<()> {
    let dropped = drop_buckets(store, first_bucket);
    store.close();
    dropped.map_err(io::Error::other)?;

    match store.progress().failure() {
        Some(failure) => Err(io::Error::other(failure.reason)),
        None => Ok(()),
    }
}

/// Removes the keys of all buckets whose number is `first_bucket` or higher.
fn drop_buckets(store: &DiskStore, first_bucket: u32) -> Result<(), StoreError> {
    store
        .progress()
        .wait_for(store.journal().durable(), time::mono() + INDEX_TIMEOUT)?;

    let is_disputed = |bucket| number_of(bucket) >= first_bucket;
    for partition in PartitionId::all() {
        let mut cursor = store.remove_buckets_page(partition, None, &is_disputed)?;
        while cursor.is_some() {
            cursor = store.remove_buckets_page(partition, cursor, &is_disputed)?;
        }
    }
    Ok(())
}
