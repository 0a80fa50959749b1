//! Deletes the data of removed buckets, page by page, from the index: the LSM tree that stores the
//! objects.
//!
//! The deletion bypasses the write-ahead log, so that it works on a full disk. A crash is harmless,
//! because the deletion runs again at startup if any data is left.

use std::ops::ControlFlow;

use crate::disk::Disk;
use crate::index::Index;
use crate::partition::scan::{end_of_bucket, end_of_partition};
use crate::partition::summaries::{PreviousVersion, footprint};
use crate::partition::{Store, StoreError};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::bucket::sequence_number_of;
use ringfort_proto::kv::key::IndexKey;

/// The maximum number of keys in a page. It is small because the index accepts no other writes
/// while it deletes a page.
const PAGE_KEYS_MAX: usize = 2000;
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

impl<D: Disk, I: Index> Store<D, I> {
    /// The highest number of any bucket that has data on this node. A bucket's number is its id
    /// without the flag bits.
    ///
    /// This reads only the pending writes and the in-memory summary of each partition. It can
    /// therefore miss a bucket while a summary is being rebuilt.
    #[expect(
        clippy::disallowed_methods,
        reason = "a maximum does not depend on the order"
    )]
    pub fn highest_bucket_number(&self) -> Option<u32> {
        let highest_in_partition = |partition| {
            // Read the overlay (the writes not yet applied to the index) first. A version leaves
            // the overlay only after it is in the index, so this order misses none.
            let highest_in_overlay = self
                .shared
                .lock(partition)
                .overlay
                .keys()
                .map(|key| sequence_number_of(key.bucket()))
                .max();
            let highest_in_index = self.shared.summaries.read(partition, |summary| {
                summary
                    .buckets()
                    .map(|(id, _)| sequence_number_of(id))
                    .max()
            });
            highest_in_overlay.max(highest_in_index.flatten())
        };
        PartitionId::all().filter_map(highest_in_partition).max()
    }

    /// Deletes one page of keys from a partition's removed buckets. Returns the cursor of the next
    /// page, or `None` at the end.
    pub fn remove_buckets_page(
        &self,
        partition: PartitionId,
        cursor: Option<Vec<u8>>,
        is_removed: &dyn Fn(BucketId) -> bool,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let index = &self.shared.index;
        let mut cursor = cursor.or_else(|| Some(vec![partition.0]));
        let mut page_entries = Vec::new();
        let mut page_bytes = 0;

        while page_entries.is_empty()
            && let Some(scan_start) = cursor.take()
        {
            index.scan(
                &scan_start,
                &end_of_partition(partition),
                &mut |key_bytes, encoded_object| {
                    let key = IndexKey::from_validated(key_bytes);
                    if !is_removed(key.bucket()) {
                        cursor = Some(
                            end_of_bucket(partition, key.bucket()).max([key_bytes, &[0]].concat()),
                        );
                    } else if page_entries.len() >= PAGE_KEYS_MAX || page_bytes >= PAGE_BYTES_MAX {
                        cursor = Some(key_bytes.to_vec());
                    } else {
                        page_bytes += encoded_object.len();
                        page_entries.push((
                            key,
                            footprint(key_bytes, encoded_object)
                                .map_or(PreviousVersion::Unknown, |old_footprint| {
                                    PreviousVersion::Known(Some(old_footprint))
                                }),
                        ));
                        return ControlFlow::Continue(());
                    }
                    ControlFlow::Break(())
                },
            )?;
        }

        if !page_entries.is_empty() {
            let removals: Vec<_> = page_entries
                .iter()
                .map(|(key, _)| (key.as_bytes(), None))
                .collect();
            let old_version_of = |key: &IndexKey| {
                let entry_index = page_entries.partition_point(|(page_key, _)| page_key < key);
                page_entries
                    .get(entry_index)
                    .map_or(PreviousVersion::Unknown, |(_, old_version)| *old_version)
            };
            self.shared
                .summaries
                .apply(index, &removals, old_version_of, None)?;
            self.shared.clear_cache(partition);
            self.index_progress.wake();
        }

        if cursor.is_none() {
            self.shared.summaries.forget_buckets(partition, is_removed);
        }
        Ok(cursor)
    }
}
