//! Serves the requests of an incremental backup from this node's part of a snapshot. A request
//! either lists the keys that changed since a given position, or reads this node's copies of some
//! keys. It may come from this node or from a peer. All functions block.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::local::LocalSnapshot;
use ringfort_base::id::BucketId;
use ringfort_base::time;
use ringfort_proto::kv::increment::Position;
use ringfort_proto::kv::increment::wire::{
    ChangePage, IncrementRequest, IncrementResponse, ListedChange, StoredCopy,
};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;
use ringfort_store::index::snapshot::ChangeListing;
use ringfort_store::partition::StoreError;
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::scan::RawEntry;

/// A response ends once it has this size, or has taken this long.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(500);
/// An upper bound on the encoded size of a `ListedChange` or a `StoredCopy`, without its key and
/// object.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// A listing of changed keys that is in progress.
pub(super) struct OpenListing {
    position: Position,
    entries: ChangeListing,
    buckets: BTreeSet<BucketId>,
}

/// The buckets whose changes a backup lists. Buckets of file chunks are left out, because a file's
/// metadata row changes whenever its content does.
fn buckets_for_backup(view: &View) -> BTreeSet<BucketId> {
    let state = &view.state;
    let mut buckets: BTreeSet<_> = state.buckets.values().map(|bucket| bucket.id).collect();
    for bucket in state.buckets.values() {
        if let Some(chunks_bucket) = state.chunks_bucket_of(bucket.id) {
            buckets.remove(&chunks_bucket.id);
        }
    }
    buckets
}

fn buckets_for_standby(view: &View) -> BTreeSet<BucketId> {
    let staging_id = view.state.staging_bucket_id();
    let ids = view.state.buckets.values().map(|bucket| bucket.id);
    ids.filter(|id| Some(*id) != staging_id).collect()
}

impl LocalSnapshot {
    pub(super) fn respond(
        &self,
        store: &DiskStore,
        request: IncrementRequest,
    ) -> Result<IncrementResponse, NodeError> {
        match request {
            IncrementRequest::FirstPage(since) => {
                self.first_page(store, since, &[], buckets_for_backup(&self.view))
            }
            IncrementRequest::FirstPageForStandby { since, after } => {
                let after = after
                    .map(|key| key.to_index_key().ok_or(NodeError::Unconfirmed))
                    .transpose()?;
                let after = after.as_ref().map_or(&[][..], IndexKey::as_bytes);
                self.first_page(store, since, after, buckets_for_standby(&self.view))
            }
            IncrementRequest::NextPage => {
                let listing = self.listing.lock().take();
                self.next_page(listing.ok_or(NodeError::Busy)?)
            }
            IncrementRequest::Copies { keys, with_objects } => {
                self.read_copies(&keys, with_objects)
            }
        }
    }

    fn first_page(
        &self,
        store: &DiskStore,
        since: Option<Position>,
        after: &[u8],
        buckets: BTreeSet<BucketId>,
    ) -> Result<IncrementResponse, NodeError> {
        let (position, entries) = store.list_changes(&self.data, since, after)?;
        self.next_page(OpenListing {
            position,
            entries,
            buckets,
        })
    }

    fn next_page(&self, mut listing: OpenListing) -> Result<IncrementResponse, NodeError> {
        let started_at = time::mono();
        let mut page = ChangePage {
            position: listing.position,
            changes: Vec::new(),
            listed_until: None,
        };
        let mut page_bytes = 0;

        while let Some(entry) = listing.entries.next() {
            let entry = entry.map_err(StoreError::from)?;
            let key = IndexKey::from_validated(&entry.key);
            if let Some((seqno, tree_entry)) = entry.change
                && listing.buckets.contains(&key.bucket())
            {
                let object = self.data.resolve(&key, tree_entry)?;
                page_bytes += entry.key.len() + ENTRY_OVERHEAD_BYTES;
                page.changes.push(ListedChange {
                    key: WireKey::from(&key),
                    seqno,
                    fingerprint: fingerprint_of(&key, &object)?,
                    object_bytes: object.len() as u64,
                });
            }

            if page_bytes >= RESPONSE_BYTES_MAX || started_at.elapsed() >= RESPONSE_TIME_MAX {
                page.listed_until = Some(WireKey::from(&key));
                *self.listing.lock() = Some(listing);
                break;
            }
        }
        Ok(IncrementResponse::Page(page))
    }

    fn read_copies(
        &self,
        keys: &[WireKey],
        with_objects: bool,
    ) -> Result<IncrementResponse, NodeError> {
        let started_at = time::mono();
        let mut copies = Vec::new();
        let mut response_bytes = 0;

        for key in keys {
            let key = key.to_index_key().ok_or(NodeError::Unconfirmed)?;
            let Some(object) = self.data.get(&key)? else {
                copies.push(None);
                continue;
            };

            // Stop before the object that would exceed the limit, because one object can fill a
            // whole message. The first entry is always sent.
            response_bytes += ENTRY_OVERHEAD_BYTES + if with_objects { object.len() } else { 0 };
            let is_full =
                response_bytes > RESPONSE_BYTES_MAX || started_at.elapsed() >= RESPONSE_TIME_MAX;
            if is_full && !copies.is_empty() {
                break;
            }
            copies.push(Some(StoredCopy {
                fingerprint: fingerprint_of(&key, &object)?,
                object_bytes: object.len() as u64,
                object: with_objects
                    .then(|| EncodedObject::from_bytes(Bytes::copy_from_slice(&object))),
            }));
        }
        Ok(IncrementResponse::Copies(copies))
    }
}

fn fingerprint_of(key: &IndexKey, encoded_object: &[u8]) -> Result<u64, StoreError> {
    RawEntry {
        key: key.as_bytes(),
        encoded_object,
    }
    .fingerprint()
}
