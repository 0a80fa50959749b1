//! Merges another node's copy of a key into the local copy.
//!
//! Each partition has a purge floor: a counter that rises whenever tombstones are purged
//! (permanently removed). The `purge_floor` parameters hold the floor that the sender had when it
//! read its copy. See `proto::cluster::purge`.
//!
//! A copy whose floor is below the local one may hold a deleted value whose tombstone is purged.
//! Merging it would undo the deletion, so it is refused. `PurgeFloor::refuses` describes the one
//! exception.

use crate::disk::Disk;
use crate::index::Index;
use crate::partition::{Decision, Origin, PendingCommit, Store, StoreError, record};
use ringfort_proto::change_log::entry::{self, LogKey};
use ringfort_proto::files::CHUNK_BYTES;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::merge::merge;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::wire::EncodedObject;

pub struct MergeOutcome {
    /// `None` if the result is already durable.
    pub pending: Option<PendingCommit>,
    /// The highest timestamp among the result's siblings (concurrent values), and the dot (write
    /// id) of that sibling.
    pub highest_version: Option<(Stamp, Dot)>,
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Merges an object from another node. Returns `None` if the merged object is already stored
    /// and durable. The merged object may exceed the size limit of a write, because the values of
    /// both copies were already acknowledged and must be kept.
    pub fn merge(
        &self,
        key: &IndexKey,
        object: &Object,
        bucket_kind: Kind,
        purge_floor: u64,
    ) -> Result<Option<PendingCommit>, StoreError> {
        Ok(self
            .merge_encoded(key, object, None, bucket_kind, purge_floor)?
            .pending)
    }

    /// Replaces the local copy with `object`, or removes it if `object` is `None`. An absent key
    /// stays absent.
    ///
    /// Use this if the local copy may hold values that were deleted on other nodes. A merge would
    /// keep those values if their tombstones are already purged.
    pub fn replace(
        &self,
        key: &IndexKey,
        object: Option<Object>,
        bucket_kind: Kind,
        purge_floor: u64,
    ) -> Result<Option<PendingCommit>, StoreError> {
        if let Some(object) = &object {
            self.check_space(object, bucket_kind)?;
        }

        let (pending, ()) =
            self.read_modify_write(Origin::Remote(purge_floor), key, |local_object, _| {
                match (local_object, object) {
                    (None, _) => Decision::Keep(()),
                    (Some(_), Some(object)) => Decision::Store(object.into(), ()),
                    (Some(_), None) => Decision::Remove(()),
                }
            })?;
        Ok(pending)
    }

    /// Like [`Self::merge`]. `encoded_object` must be the encoded form of `object`. If the merge
    /// result equals `object`, these bytes are stored without encoding them again.
    pub fn merge_encoded(
        &self,
        key: &IndexKey,
        object: &Object,
        encoded_object: Option<&EncodedObject>,
        bucket_kind: Kind,
        purge_floor: u64,
    ) -> Result<MergeOutcome, StoreError> {
        let origin = Origin::Remote(purge_floor);
        let skips_lookup = is_immutable_log_entry(key, object);
        let (mut partition, local_object) = if skips_lookup {
            // All copies of an immutable change log entry are equal, so there is no need to read
            // the local copy and merge with it.
            self.check_writable()?;
            (self.shared.lock(key.partition()), None)
        } else {
            self.begin_change(origin, key)?
        };

        let merged_object = local_object
            .as_ref()
            .map(|local_object| merge(local_object, object, bucket_kind));
        let resulting_object = merged_object.as_ref().unwrap_or(object);
        let highest_version = resulting_object.highest_version();
        if local_object.as_ref() == Some(resulting_object) {
            return Ok(MergeOutcome {
                pending: self.barrier_unless_durable(&partition, key)?,
                highest_version,
            });
        }

        self.check_space(resulting_object, bucket_kind)?;

        let record = match encoded_object {
            Some(encoded_object) if resulting_object == object => {
                record::from_encoded_object(key, encoded_object.as_bytes())
            }
            Some(_) | None => record::encode(key, resulting_object),
        };
        let old_object = (!skips_lookup).then_some(local_object.as_ref());
        Ok(MergeOutcome {
            pending: Some(self.submit(&mut partition, origin, None, key, old_object, record)?),
            highest_version,
        })
    }

    /// Refuses a last-writer-wins object of at least `CHUNK_BYTES`, the size of a file chunk, while
    /// free disk space is below the node's reserve. Without this check, one file upload could
    /// exhaust the reserve, and then even deletes would fail. All other objects may use the
    /// reserve.
    pub(super) fn check_space(&self, object: &Object, bucket_kind: Kind) -> Result<(), StoreError> {
        if self.is_short_of_space()
            && bucket_kind == Kind::Lww
            && object.approx_size() >= CHUNK_BYTES
        {
            return Err(StoreError::NoSpace);
        }
        Ok(())
    }
}

/// Whether `object` is an immutable entry of the change log, which holds the changes that await
/// delivery to external systems.
///
/// An entry is immutable if it was stored together with the write that it describes. In that case
/// its dot (write id) equals the entry number in its key.
fn is_immutable_log_entry(key: &IndexKey, object: &Object) -> bool {
    if !entry::is_log_bucket(key.bucket()) {
        return false;
    }

    match (
        LogKey::from_key(key.bucket(), key.user_key()),
        &object.siblings[..],
    ) {
        (Some(LogKey::Entry(entry_id)), [sibling]) => sibling.dot == entry_id.number,
        _ => false,
    }
}
