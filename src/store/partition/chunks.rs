//! Runs the collections of [`crate::index::chunks`] in step with the summaries and the checkpoints.
//! All calls block.

use std::collections::BTreeSet;

use crate::index::chunks::collect::{Collection, DiskSpace, Step};
use crate::partition::StoreError;
use crate::partition::open::DiskStore;
use ringfort_base::id::BucketId;

pub enum Collected {
    Page(Collection),
    All,
    /// The disk had too little room for the rest.
    Partly,
}

impl DiskStore {
    /// Keeps the large objects of these buckets out of the tree. Releases before 0.5.0 cannot read
    /// them there. Returns the buckets that need a collection.
    pub fn separate_buckets(&self, wanted: &BTreeSet<BucketId>) -> Vec<BucketId> {
        self.shared
            .index
            .set_chunk_buckets(wanted, self.is_short_of_space())
    }

    /// Only one collection may run at a time.
    pub fn begin_collection(&self, bucket: BucketId, wanted: &BTreeSet<BucketId>) -> Collection {
        self.shared.index.begin_collection(bucket, wanted)
    }

    pub fn collect_page(
        &self,
        mut collection: Collection,
        room: DiskSpace,
    ) -> Result<Collected, StoreError> {
        let index = &self.shared.index;
        match index.collect_page(&mut collection, room)? {
            Step::Moves(moves) if moves.is_empty() => Ok(Collected::Page(collection)),
            Step::Moves(moves) => {
                self.shared
                    .summaries
                    .rearrange(index, || index.relocate(&moves))?;
                self.progress.wake();
                Ok(Collected::Page(collection))
            }
            Step::Ended { needs_checkpoint } => {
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
