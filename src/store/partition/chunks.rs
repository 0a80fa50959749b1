//! Runs the collections of [`crate::index::chunks`] in step with the summaries and the checkpoints.
//! All calls block.

use std::collections::BTreeSet;

use crate::index::chunks::collect::{Collection, CollectionStep, DiskSpace};
use crate::partition::StoreError;
use crate::partition::open::DiskStore;
use ringfort_base::id::BucketId;

pub enum Collected {
    /// One page is done, and the collection continues.
    Page(Collection),
    /// The collection is complete.
    All,
    /// The disk had too little room for the rest.
    Partly,
}

impl DiskStore {
    /// Keeps the large objects of these buckets out of the tree. Releases before 0.5.0 cannot read
    /// them there. Returns the buckets that need a collection.
    pub fn separate_buckets(&self, buckets: &BTreeSet<BucketId>) -> Vec<BucketId> {
        self.shared
            .index
            .set_chunk_buckets(buckets, self.is_short_of_space())
    }

    /// Starts a garbage collection of one bucket. Only one collection may run at a time.
    pub fn begin_collection(&self, bucket: BucketId, buckets: &BTreeSet<BucketId>) -> Collection {
        self.shared.index.begin_collection(bucket, buckets)
    }

    pub fn collect_page(
        &self,
        mut collection: Collection,
        space: DiskSpace,
    ) -> Result<Collected, StoreError> {
        let index = &self.shared.index;
        match index.collect_page(&mut collection, space)? {
            CollectionStep::Moves(moves) if moves.is_empty() => Ok(Collected::Page(collection)),
            CollectionStep::Moves(moves) => {
                self.shared
                    .summaries
                    .rearrange(index, || index.relocate(&moves))?;
                self.progress.wake();
                Ok(Collected::Page(collection))
            }
            CollectionStep::Ended { needs_checkpoint } => {
                if needs_checkpoint {
                    self.progress.force_checkpoint();
                }
                collection.check_damage()?;
                Ok(if collection.is_incomplete() {
                    Collected::Partly
                } else {
                    Collected::All
                })
            }
        }
    }

    /// The part of [`Self::index_bytes`] that is in files of chunks. Does not block.
    pub fn chunk_bytes(&self) -> u64 {
        self.shared.index.chunk_bytes()
    }
}
