//! Merges the copy that another node holds of a key into this node's.

use crate::disk::Disk;
use crate::index::Index;
use crate::partition::{Decision, Origin, Pending, Store, StoreError, record};
use ringfort_proto::change_log::entry::{self, Slot};
use ringfort_proto::files::CHUNK_BYTES;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::merge::merge;
use ringfort_proto::kv::object::{Object, Stamp};
use ringfort_proto::kv::wire::Sealed;

pub struct Merging {
    /// `None` if the result is already durable.
    pub pending: Option<Pending>,
    /// [`Object::top`] of the result.
    pub top: Option<(Stamp, Dot)>,
}

impl<D: Disk, I: Index> Store<D, I> {
    /// Merges an object that another node read at `floor`. Returns `None` if the result is already
    /// durable. The result may exceed the size limit of a write, because both sides were already
    /// acked.
    pub fn merge(
        &self,
        key: &IndexKey,
        object: &Object,
        kind: Kind,
        floor: u64,
    ) -> Result<Option<Pending>, StoreError> {
        Ok(self.merge_sealed(key, object, None, kind, floor)?.pending)
    }

    /// Overwrites a copy that may hold purged values with what other nodes read at `floor`, or
    /// removes it. An absent key stays absent.
    pub fn replace(
        &self,
        key: &IndexKey,
        object: Option<Object>,
        kind: Kind,
        floor: u64,
    ) -> Result<Option<Pending>, StoreError> {
        if let Some(object) = &object {
            self.check_space(object, kind)?;
        }

        let (pending, ()) = self.change(Origin::Remote(floor), key, |local, _| {
            match (local, object) {
                (None, _) => Decision::Leave(()),
                (Some(_), Some(object)) => Decision::Store(object.into(), ()),
                (Some(_), None) => Decision::Remove(()),
            }
        })?;
        Ok(pending)
    }

    /// Like [`Self::merge`]. `sealed` must be exactly `object`. It is stored as it is if this node
    /// adds nothing to it.
    pub fn merge_sealed(
        &self,
        key: &IndexKey,
        object: &Object,
        sealed: Option<&Sealed>,
        kind: Kind,
        floor: u64,
    ) -> Result<Merging, StoreError> {
        let origin = Origin::Remote(floor);
        let skips_lookup = is_numbered_entry(key, object);
        let (mut partition, local) = if skips_lookup {
            // All copies of such an entry are equal, so the index lookup can be skipped.
            self.check_open()?;
            (self.shared.lock(key.partition()), None)
        } else {
            self.begin_change(origin, key)?
        };

        let merged = local.as_ref().map(|local| merge(local, object, kind));
        let result = merged.as_ref().unwrap_or(object);
        let top = result.top();
        if local.as_ref() == Some(result) {
            return Ok(Merging {
                pending: self.confirm(&partition, key)?,
                top,
            });
        }

        self.check_space(result, kind)?;

        let record = match sealed {
            Some(sealed) if result == object => record::of_sealed(key, sealed.as_bytes()),
            Some(_) | None => record::encode(key, result),
        };
        let old = (!skips_lookup).then_some(local.as_ref());
        Ok(Merging {
            pending: Some(self.submit(&mut partition, origin, None, key, old, record)?),
            top,
        })
    }

    /// Refuses an object as large as a file's chunk while space is short. Small copies may use the
    /// disk's reserve, but one file would use all of it, and then not even a delete could be
    /// stored.
    pub(super) fn check_space(&self, object: &Object, kind: Kind) -> Result<(), StoreError> {
        if self.is_short_of_space() && kind == Kind::Lww && object.approx_size() >= CHUNK_BYTES {
            return Err(StoreError::NoSpace);
        }
        Ok(())
    }
}

/// Whether this change log entry was created together with its value, in which case its dot is its
/// number.
fn is_numbered_entry(key: &IndexKey, object: &Object) -> bool {
    if !entry::is_log(key.bucket()) {
        return false;
    }

    match (Slot::of(key.bucket(), key.user_key()), &object.siblings[..]) {
        (Some(Slot::Entry(id)), [only]) => only.dot == id.number,
        _ => false,
    }
}
