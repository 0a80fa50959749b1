//! Deletes the data of removed buckets from the index, page by page. It bypasses the journal, so it
//! works on a full disk. Every start repeats it until nothing is left, so a crash is harmless.

use std::ops::ControlFlow;

use crate::disk::Disk;
use crate::index::Index;
use crate::partition::scan::{end_of_bucket, end_of_partition};
use crate::partition::summaries::{Before, footprint};
use crate::partition::{Store, StoreError};
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::bucket::number_of;
use ringfort_proto::kv::key::IndexKey;

/// Pages are small, because the index takes no writes while it applies one.
const PAGE_KEYS: usize = 2000;
const PAGE_BYTES: usize = 4 * 1024 * 1024;

impl<D: Disk, I: Index> Store<D, I> {
    /// The highest number of a bucket that has data here. It reads only memory, and misses a
    /// partition without a summary.
    #[expect(
        clippy::disallowed_methods,
        reason = "a maximum does not depend on the order"
    )]
    pub fn highest_bucket_number(&self) -> Option<u32> {
        let in_partition = |partition| {
            // The overlay comes first, because a version leaves it only after the index has it.
            let pending = self
                .shared
                .lock(partition)
                .overlay
                .keys()
                .map(|key| number_of(key.bucket()))
                .max();
            let stored = self.shared.summaries.read(partition, |summary| {
                summary.buckets().map(|(id, _)| number_of(id)).max()
            });
            pending.max(stored.flatten())
        };
        PartitionId::all().filter_map(in_partition).max()
    }

    /// Deletes one page of a partition's removed buckets, and seeks past the others. Returns the
    /// cursor of the next page.
    pub fn remove_buckets_page(
        &self,
        partition: PartitionId,
        cursor: Option<Vec<u8>>,
        is_removed: &dyn Fn(BucketId) -> bool,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let index = &self.shared.index;
        let mut cursor = cursor.or_else(|| Some(vec![partition.0]));
        let mut found = Vec::new();
        let mut bytes = 0;

        while found.is_empty()
            && let Some(from) = cursor.take()
        {
            index.scan(
                &from,
                &end_of_partition(partition),
                &mut |stored, sealed| {
                    let key = IndexKey::of_record(stored);
                    if !is_removed(key.bucket()) {
                        cursor = Some(
                            end_of_bucket(partition, key.bucket()).max([stored, &[0]].concat()),
                        );
                    } else if found.len() >= PAGE_KEYS || bytes >= PAGE_BYTES {
                        cursor = Some(stored.to_vec());
                    } else {
                        bytes += sealed.len();
                        found.push((
                            key,
                            footprint(stored, sealed)
                                .map_or(Before::Unknown, |old| Before::Known(Some(old))),
                        ));
                        return ControlFlow::Continue(());
                    }
                    ControlFlow::Break(())
                },
            )?;
        }

        if !found.is_empty() {
            let removals: Vec<_> = found
                .iter()
                .map(|(key, _)| (key.as_bytes(), None))
                .collect();
            let before = |key: &IndexKey| {
                let at = found.partition_point(|(other, _)| other < key);
                found.get(at).map_or(Before::Unknown, |(_, before)| *before)
            };
            self.shared
                .summaries
                .apply(index, &removals, before, None)?;
            self.shared.forget_recent(partition);
            self.progress.wake();
        }

        if cursor.is_none() {
            self.shared.summaries.forget_buckets(partition, is_removed);
        }
        Ok(cursor)
    }
}
