//! Merges another node's copy of a key into this node's copy. The parameter `floor` is the
//! partition's purge floor on that node when it read the copy. The floor rises with each purge
//! (permanent removal) of tombstones. A copy that was read under a lower floor than ours is
//! refused, because it may have been deleted since: see `proto::cluster::purge`.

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
use ringfort_proto::kv::wire::SealedObject;

pub struct MergeOutcome {
    /// `None` if the result is already durable.
    pub pending: Option<PendingCommit>,
    /// The highest timestamp among the result's siblings (concurrent values), and the dot (write
    /// id) of that sibling.
    pub highest_version: Option<(Stamp, Dot)>,
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Merges an object from another node. Returns `None` if the result is already durable. The
    /// result may exceed the size limit of a write, because both copies were already acked.
    pub fn merge(
        &self,
        key: &IndexKey,
        object: &Object,
        kind: Kind,
        floor: u64,
    ) -> Result<Option<PendingCommit>, StoreError> {
        Ok(self.merge_sealed(key, object, None, kind, floor)?.pending)
    }

    /// Overwrites a local copy that may hold deleted values, whose tombstones were purged, with
    /// `object` from other nodes, or removes the copy if `object` is `None`. An absent key stays
    /// absent.
    pub fn replace(
        &self,
        key: &IndexKey,
        object: Option<Object>,
        kind: Kind,
        floor: u64,
    ) -> Result<Option<PendingCommit>, StoreError> {
        if let Some(object) = &object {
            self.check_space(object, kind)?;
        }

        let (pending, ()) = self.change(Origin::Remote(floor), key, |local, _| {
            match (local, object) {
                (None, _) => Decision::Keep(()),
                (Some(_), Some(object)) => Decision::Store(object.into(), ()),
                (Some(_), None) => Decision::Remove(()),
            }
        })?;
        Ok(pending)
    }

    /// Like [`Self::merge`]. `sealed` must be the encoded form of `object`, and is stored unchanged
    /// if the merge adds nothing to `object`.
    pub fn merge_sealed(
        &self,
        key: &IndexKey,
        object: &Object,
        sealed: Option<&SealedObject>,
        kind: Kind,
        floor: u64,
    ) -> Result<MergeOutcome, StoreError> {
        let origin = Origin::Remote(floor);
        let skips_lookup = is_immutable_log_entry(key, object);
        let (mut partition, local_object) = if skips_lookup {
            // All copies of such a change log entry are equal, so the index lookup can be skipped.
            self.check_writable()?;
            (self.shared.lock(key.partition()), None)
        } else {
            self.begin_change(origin, key)?
        };

        let merged = local_object
            .as_ref()
            .map(|local_object| merge(local_object, object, kind));
        let result = merged.as_ref().unwrap_or(object);
        let highest_version = result.highest_version();
        if local_object.as_ref() == Some(result) {
            return Ok(MergeOutcome {
                pending: self.barrier_unless_durable(&partition, key)?,
                highest_version,
            });
        }

        self.check_space(result, kind)?;

        let record = match sealed {
            Some(sealed) if result == object => record::encode_sealed(key, sealed.as_bytes()),
            Some(_) | None => record::encode(key, result),
        };
        let old = (!skips_lookup).then_some(local_object.as_ref());
        Ok(MergeOutcome {
            pending: Some(self.submit(&mut partition, origin, None, key, old, record)?),
            highest_version,
        })
    }

    /// Refuses an object as large as a file's chunk while space is short. Small objects may use the
    /// reserved disk space, but one file would use all of the reserve, and then not even a delete
    /// could be stored.
    pub(super) fn check_space(&self, object: &Object, kind: Kind) -> Result<(), StoreError> {
        if self.is_short_of_space() && kind == Kind::Lww && object.approx_size() >= CHUNK_BYTES {
            return Err(StoreError::NoSpace);
        }
        Ok(())
    }
}

/// Whether `object` is a change log entry that was written together with the value that it logs.
/// The dot (write id) of such an entry equals its entry number.
fn is_immutable_log_entry(key: &IndexKey, object: &Object) -> bool {
    if !entry::is_log_bucket(key.bucket()) {
        return false;
    }

    match (
        LogKey::from_key(key.bucket(), key.user_key()),
        &object.siblings[..],
    ) {
        (Some(LogKey::Entry(id)), [sibling]) => sibling.dot == id.number,
        _ => false,
    }
}
