//! Reads one key. A read tries the overlay (the writes not yet in the index), then the cache, then
//! the index (an LSM tree). The overlay and the cache hold objects in encoded form, with a
//! checksum. An encoded object is a single allocation, so it causes fewer CPU cache misses than a
//! decoded one. Checksums are verified when objects are loaded into memory.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::disk::Disk;
use crate::index::Index;
use crate::journal::writer::{RecordBytes, Sequence};
use crate::partition::{Partition, Store, StoreError};
use ringfort_base::codec::{self, DecodeError};
use ringfort_proto::kv::causal::Context;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::{Object, verified};
use ringfort_proto::kv::wire::EncodedObject;

impl<D: Disk, I: Index> Store<D, I> {
    /// Reads the newest durable version of a key.
    pub fn read(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        Ok(self
            .decode(
                key,
                self.read_encoded_up_to(key, self.journal.durable_sequence())?,
            )?
            .map(Arc::new))
    }

    /// Like [`Self::read`], for a large value that should stay out of the main cache.
    pub fn read_bulk(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        if !self.shared.lost_key_ranges.is_empty()
            || self.shared.lock(key.partition()).overlay.contains_key(key)
        {
            return self.read(key);
        }

        match self.shared.index.get_bulk(key.as_bytes()) {
            Ok(Some(encoded)) if codec::verify(key.as_bytes(), &encoded).is_ok() => {
                Ok(self.decode(key, Some(encoded))?.map(Arc::new))
            }
            // The object may be absent, not yet flushed to a table, or damaged. An ordinary read
            // handles all three cases.
            _ => self.read(key),
        }
    }

    /// Like [`Self::read`], but returns only the causal context: the set of writes that the object
    /// has seen.
    pub fn read_context(&self, key: &IndexKey) -> Result<Option<Context>, StoreError> {
        let encoded = self.read_encoded_up_to(key, self.journal.durable_sequence())?;
        encoded
            .map(|encoded| {
                verified::decode_context(&encoded)
                    .map_err(|error| self.report_decode_error(key, &error))
            })
            .transpose()
    }

    /// Like [`Self::read`], but returns the encoded object, to be sent to another node.
    pub fn read_encoded(&self, key: &IndexKey) -> Result<Option<EncodedObject>, StoreError> {
        Ok(self
            .read_encoded_up_to(key, self.journal.durable_sequence())?
            .map(|encoded| EncodedObject::from_bytes(Bytes::from_owner(encoded))))
    }

    /// Reads the newest version of a key, durable or not.
    pub fn read_newest(&self, key: &IndexKey) -> Result<Option<Arc<Object>>, StoreError> {
        Ok(self
            .decode(key, self.read_encoded_up_to(key, Sequence::MAX)?)?
            .map(Arc::new))
    }

    /// Whether all writes of a key so far are durable.
    pub fn is_durable(&self, key: &IndexKey) -> bool {
        let partition = self.shared.lock(key.partition());
        let newest_entry = partition
            .overlay
            .get(key)
            .and_then(|entries| entries.last());
        newest_entry.is_none_or(|entry| entry.sequence <= self.journal.durable_sequence())
    }

    /// Whether the durable version and the newest version of a key both have this fingerprint (a
    /// hash of the object).
    pub fn has_durable_fingerprint(&self, key: &IndexKey, fingerprint: u64) -> bool {
        let has_fingerprint = |result: Result<Option<Arc<Object>>, StoreError>| {
            result
                .ok()
                .flatten()
                .is_some_and(|object| object.fingerprint() == fingerprint)
        };
        has_fingerprint(self.read_newest(key)) && has_fingerprint(self.read(key))
    }

    /// Like [`Self::read_newest`], for a caller that already holds the partition's lock.
    pub(super) fn read_newest_locked(
        &self,
        partition: &Partition,
        key: &IndexKey,
    ) -> Result<Option<Object>, StoreError> {
        self.read_unless_lost(key, || self.read_newest_despite_gaps(partition, key))
    }

    /// Like [`Self::read_newest_locked`], but does not fail for a key in a gap (a key range that
    /// the index may have lost).
    pub(super) fn read_newest_despite_gaps(
        &self,
        partition: &Partition,
        key: &IndexKey,
    ) -> Result<Option<Object>, StoreError> {
        let encoded = match read_from_memory(partition, key, Sequence::MAX) {
            Some(encoded) => encoded,
            None => self.read_index(key)?,
        };
        self.decode(key, encoded)
    }

    /// Runs `read`, and fails if its result may be wrong because the key is in a gap: a key range
    /// that the index may have lost. In a gap, "not found" is always an error. A value is an error
    /// only if the gap may hold outdated versions.
    ///
    /// A gap is recorded before its keys vanish, and closed after they are restored. Either event
    /// can happen during the read, so the gaps are checked both before and after it.
    fn read_unless_lost<T>(
        &self,
        key: &IndexKey,
        read: impl FnOnce() -> Result<Option<T>, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let gaps = &self.shared.lost_key_ranges;
        let gap_state = || {
            (
                gaps.contains(key.as_bytes()),
                gaps.may_be_outdated(key.as_bytes()),
            )
        };

        let gap_state_before = gap_state();
        let value = read()?;
        let is_lost = |(may_be_missing, may_be_outdated)| {
            may_be_outdated || (may_be_missing && value.is_none())
        };
        if is_lost(gap_state_before) || is_lost(gap_state()) {
            let detail = "the part of the index it would be in is lost".to_owned();
            return Err(StoreError::Corrupt { detail });
        }
        Ok(value)
    }

    /// Reads the newest version of a key whose sequence number is at most `sequence_max`.
    fn read_encoded_up_to(
        &self,
        key: &IndexKey,
        sequence_max: Sequence,
    ) -> Result<Option<RecordBytes>, StoreError> {
        self.read_unless_lost(key, || self.read_encoded_despite_gaps(key, sequence_max))
    }

    fn read_encoded_despite_gaps(
        &self,
        key: &IndexKey,
        sequence_max: Sequence,
    ) -> Result<Option<RecordBytes>, StoreError> {
        let partition = self.shared.lock(key.partition());
        if let Some(encoded) = read_from_memory(&partition, key, sequence_max) {
            return Ok(encoded);
        }

        let change_count_before = partition.index_change_count;
        drop(partition);

        let encoded = self.read_index(key)?;

        if encoded.is_some() {
            let mut partition = self.shared.lock(key.partition());
            // Do not cache the value if the index changed during the read, because it may be stale.
            if partition.index_change_count == change_count_before {
                partition.cache.put(key, encoded.clone());
            }
        }
        Ok(encoded)
    }

    pub(super) fn read_index(&self, key: &IndexKey) -> Result<Option<RecordBytes>, StoreError> {
        let stored_bytes = self
            .shared
            .index
            .get_shared(key.as_bytes())
            .map_err(|error| self.report_damage(key, error.into()))?;
        let Some(bytes) = stored_bytes else {
            return Ok(None);
        };

        codec::verify(key.as_bytes(), &bytes)
            .map_err(|error| self.report_decode_error(key, &error))?;
        Ok(Some(bytes))
    }

    pub(super) fn decode(
        &self,
        key: &IndexKey,
        encoded: Option<RecordBytes>,
    ) -> Result<Option<Object>, StoreError> {
        let object = encoded.map(|encoded| verified::decode_object(&Bytes::from_owner(encoded)));
        object
            .transpose()
            .map_err(|error| self.report_decode_error(key, &error))
    }

    fn report_decode_error(&self, key: &IndexKey, error: &DecodeError) -> StoreError {
        self.report_damage(
            key,
            StoreError::Corrupt {
                detail: error.to_string(),
            },
        )
    }

    fn report_damage(&self, key: &IndexKey, error: StoreError) -> StoreError {
        // Damage inside a gap (a lost key range) is already recorded.
        if !self.shared.lost_key_ranges.contains(key.as_bytes()) {
            self.shared.damage.record(key.partition(), &error);
        }
        error
    }
}

/// The newest version in the overlay or the cache whose sequence number is at most `sequence_max`.
/// Returns `None` if neither has such a version, and `Some(None)` if that version is a removal.
fn read_from_memory(
    partition: &Partition,
    key: &IndexKey,
    sequence_max: Sequence,
) -> Option<Option<RecordBytes>> {
    let entries = partition
        .overlay
        .get(key)
        .map_or(&[][..], SmallVec::as_slice);
    let overlay_version = entries
        .iter()
        .rev()
        .find(|entry| entry.sequence <= sequence_max)
        .map(|entry| entry.object.clone());
    overlay_version.or_else(|| partition.cache.get(key).map(Some))
}
