//! Garbage-collects chunk files. These files hold large objects (chunks) outside the index, which
//! is an LSM tree. See [`crate::index::chunks`].
//!
//! A collection moves live chunks to other files, and updates their entries in the index. Other
//! writes to the index wait during each update.
//!
//! The methods in this module are blocking unless noted.

use std::collections::BTreeSet;

use crate::index::chunks::collect::{CollectionStep, DiskSpace, GarbageCollection};
use crate::partition::StoreError;
use crate::partition::open::DiskStore;
use ringfort_base::id::BucketId;

pub enum CollectionProgress {
    /// One batch of keys is done, and the collection continues.
    InProgress(GarbageCollection),
    /// The collection is complete.
    Complete,
    /// The collection ended early for lack of disk space.
    OutOfSpace,
}

impl DiskStore {
    /// Selects the buckets whose large objects are stored in chunk files instead of the LSM tree.
    /// Returns the buckets that need a garbage collection. Releases before 0.5.0 cannot read chunk
    /// files.
    pub fn set_chunk_buckets(&self, buckets: &BTreeSet<BucketId>) -> Vec<BucketId> {
        self.shared
            .index
            .set_chunk_buckets(buckets, self.is_short_of_space())
    }

    /// Starts a garbage collection of one bucket. Only one collection may run at a time.
    pub fn begin_collection(
        &self,
        bucket: BucketId,
        chunk_buckets: &BTreeSet<BucketId>,
    ) -> GarbageCollection {
        self.shared.index.begin_collection(bucket, chunk_buckets)
    }

    /// Runs one step of `collection`, which covers one batch of keys.
    pub fn collect_page(
        &self,
        mut collection: GarbageCollection,
        space: DiskSpace,
    ) -> Result<CollectionProgress, StoreError> {
        let index = &self.shared.index;
        match index.collect_page(&mut collection, space)? {
            CollectionStep::Moves(moves) if moves.is_empty() => {
                Ok(CollectionProgress::InProgress(collection))
            }
            CollectionStep::Moves(moves) => {
                self.shared
                    .summaries
                    .relocate_objects(index, || index.relocate(&moves))?;
                self.index_progress.wake();
                Ok(CollectionProgress::InProgress(collection))
            }
            CollectionStep::Ended { needs_checkpoint } => {
                if needs_checkpoint {
                    self.index_progress.force_checkpoint();
                }
                collection.check_not_damaged()?;
                Ok(if collection.is_incomplete() {
                    CollectionProgress::OutOfSpace
                } else {
                    CollectionProgress::Complete
                })
            }
        }
    }

    /// The part of [`Self::index_bytes`] that is in chunk files. Does not block.
    pub fn chunk_bytes(&self) -> u64 {
        self.shared.index.chunk_bytes()
    }
}
