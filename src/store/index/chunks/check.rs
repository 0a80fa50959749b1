//! Verifies the on-disk data of one partition, bypassing all caches. It checks the tables of the
//! LSM tree, and the chunks to which they point. Chunks are large objects that are stored outside
//! the tree, in append-only files.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::ChunkedIndex;
use super::files::{self, PinnedFiles, Pointer};
use crate::index::fjall::from_io;
use crate::index::table_check::{TableCheck, read_uncached};
use crate::index::{Index, IndexError, SnapshotScan};
use crate::partition::scan::{end_of_bucket, end_of_partition};
use ringfort_base::codec;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_proto::kv::key::IndexKey;

/// How many keys `ChunkCheck::read_page` verifies in one call. Their chunks amount to about 1 MiB.
const KEYS_PER_PAGE: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskCheckId {
    Table(u64),
    FieldTable(u64),
    Chunks(PartitionId, BucketId),
}

/// A resumable check of one table, or of one bucket's chunks in one partition.
#[derive(Clone)]
pub enum DiskCheck {
    Table(TableCheck),
    /// A table of the secondary indexes on JSON fields.
    FieldTable(TableCheck),
    Chunks(ChunkCheck),
}

#[derive(Clone)]
pub struct ChunkCheck {
    tree_snapshot: Arc<SnapshotScan>,
    files: PinnedFiles,
    cursor: IndexKey,
}

impl ChunkedIndex {
    pub(crate) fn disk_checks(&self, partition: PartitionId) -> Vec<DiskCheck> {
        let table_checks = self
            .tree
            .table_checks(&[partition.0], &end_of_partition(partition));
        let mut checks: Vec<_> = table_checks.into_iter().map(DiskCheck::Table).collect();

        let (tree_snapshot, files) = self.files.with_files_locked(|chunk_files| {
            (self.tree.snapshot_with(Vec::new()), Arc::clone(chunk_files))
        });
        let tree_snapshot = Arc::new(tree_snapshot);
        for bucket in self.writer.lock().garbage_by_bucket.keys() {
            let cursor = IndexKey::in_partition(partition, *bucket, &[]);
            checks.push(DiskCheck::Chunks(ChunkCheck {
                tree_snapshot: tree_snapshot.clone(),
                files: files.clone(),
                cursor,
            }));
        }
        checks
    }
}

impl DiskCheck {
    pub fn id(&self) -> DiskCheckId {
        match self {
            Self::Table(check) => DiskCheckId::Table(check.table_id()),
            Self::FieldTable(check) => DiskCheckId::FieldTable(check.table_id()),
            Self::Chunks(check) => {
                DiskCheckId::Chunks(check.cursor.partition(), check.cursor.bucket())
            }
        }
    }

    /// Verifies the next page (a bounded portion of the data), and adds the keys of damaged chunks
    /// to `damaged_keys`. Returns the number of bytes read. If there are more pages, also returns
    /// the check that continues with them. Fails with `Corrupt` if a table is damaged.
    pub(crate) fn read_page(
        self,
        damaged_keys: &mut Vec<Vec<u8>>,
    ) -> Result<(u64, Option<Self>), IndexError> {
        match self {
            Self::Table(check) => check
                .verify_next_chunk()
                .map(|(bytes_read, remaining_check)| {
                    (bytes_read, remaining_check.map(Self::Table))
                }),
            Self::FieldTable(check) => {
                check
                    .verify_next_chunk()
                    .map(|(bytes_read, remaining_check)| {
                        (bytes_read, remaining_check.map(Self::FieldTable))
                    })
            }
            Self::Chunks(check) => {
                check
                    .read_page(damaged_keys)
                    .map(|(bytes_read, remaining_check)| {
                        (bytes_read, remaining_check.map(Self::Chunks))
                    })
            }
        }
    }
}

impl ChunkCheck {
    fn read_page(self, damaged_keys: &mut Vec<Vec<u8>>) -> Result<(u64, Option<Self>), IndexError> {
        let mut page_pointers = Vec::new();
        let mut next_cursor = None;
        let end = end_of_bucket(self.cursor.partition(), self.cursor.bucket());
        (self.tree_snapshot)(self.cursor.as_bytes(), &end, &mut |key, tree_entry| {
            if page_pointers.len() == KEYS_PER_PAGE {
                next_cursor = Some(IndexKey::from_validated(key));
                return ControlFlow::Break(());
            }
            page_pointers
                .push(Pointer::decode(key, tree_entry).map(|pointer| (key.to_vec(), pointer)));
            ControlFlow::Continue(())
        })?;

        let mut bytes_read = 0;
        for (key, pointer) in page_pointers.into_iter().flatten() {
            if !is_intact(&self.files, &key, pointer)? {
                damaged_keys.push(key);
            }
            bytes_read += pointer.object_bytes();
        }
        Ok((
            bytes_read,
            next_cursor.map(|cursor| Self { cursor, ..self }),
        ))
    }
}

/// Whether the object at `pointer` is readable from disk, and matches its checksum.
fn is_intact(files: &PinnedFiles, key: &[u8], pointer: Pointer) -> Result<bool, IndexError> {
    let Some(file) = files.get(&pointer.file_id) else {
        return Ok(false);
    };
    match read_uncached(&file.path, pointer.offset, pointer.len as usize) {
        Ok(object) => Ok(codec::verify(key, &object).is_ok()),
        Err(error) if files::is_damage(&error) => Ok(false),
        Err(error) => Err(from_io(&error)),
    }
}
