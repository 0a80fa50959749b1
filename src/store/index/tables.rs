//! Opens and writes single LSM tables without opening their tree. When the library lsm-tree opens a
//! tree, it deletes the tables that the manifest does not list, so code that examines or repairs a
//! directory must work on the files directly.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::Writer;
use lsm_tree::{Cache, Checksum, CompressionType, DescriptorTable, InternalValue, Table, TableId};

use crate::index::IndexError;
use crate::index::fjall::from_lsm;
use crate::index::manifest::{ListedTable, table_path};
use crate::index::table_check::TableCheck;

const CACHE_BYTES: u64 = 8 * 1024 * 1024;
const OPEN_FILES_MAX: usize = 64;

/// The table files of the tree in the directory `keyspace`.
pub(super) struct TableFiles {
    keyspace: PathBuf,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
}

impl TableFiles {
    pub fn new(keyspace: &Path) -> Self {
        Self {
            keyspace: keyspace.to_owned(),
            cache: Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)),
            descriptors: Arc::new(DescriptorTable::new(OPEN_FILES_MAX)),
        }
    }

    pub fn path(&self, id: TableId) -> PathBuf {
        table_path(&self.keyspace, id)
    }

    /// Reads only the table's trailer, metadata and top-level indexes.
    pub fn open(&self, listed: ListedTable) -> Result<Table, IndexError> {
        let recover = || {
            let checksum = Checksum::from_raw(listed.checksum);
            let descriptors = Some(Arc::clone(&self.descriptors));
            let cache = Arc::clone(&self.cache);
            Table::recover(
                self.path(listed.id),
                checksum,
                listed.global_seqno,
                0,
                cache,
                descriptors,
                false,
                false,
            )
        };

        match catch_unwind(AssertUnwindSafe(recover)) {
            Ok(table) => table.map_err(|error| from_lsm(&error)),
            Err(_panic) => Err(IndexError::Corrupt {
                detail: format!("table {} cannot be opened", listed.id),
            }),
        }
    }

    /// Opens a table that is not in the manifest.
    pub fn open_unlisted(&self, id: TableId) -> Result<Table, IndexError> {
        self.open(ListedTable {
            id,
            checksum: 0,
            global_seqno: 0,
        })
    }

    /// Whether the whole file matches its checksum.
    pub fn is_intact(&self, listed: ListedTable) -> Result<bool, IndexError> {
        TableCheck::of_file(self.path(listed.id), listed).read_to_end()
    }

    pub fn create(&self, id: TableId) -> Result<NewTable, IndexError> {
        let writer = Writer::new(self.path(id), id, 0).map_err(|error| from_lsm(&error))?;
        let writer = writer
            .use_data_block_compression(CompressionType::Lz4)
            .use_partitioned_index()
            .use_partitioned_filter();
        Ok(NewTable { writer, bytes: 0 })
    }
}

pub(super) struct NewTable {
    writer: Writer,
    bytes: u64,
}

impl NewTable {
    /// Entries must come in key order.
    pub fn write(&mut self, entry: InternalValue) -> Result<(), IndexError> {
        self.bytes += (entry.key.user_key.len() + entry.value.len()) as u64;
        self.writer.write(entry).map_err(|error| from_lsm(&error))
    }

    /// The size of the entries written so far, before compression.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Syncs the table. If it has no entries, removes the file and returns `None`.
    pub fn finish(self) -> Result<Option<ListedTable>, IndexError> {
        let finished = self.writer.finish().map_err(|error| from_lsm(&error))?;
        Ok(finished.map(|(id, checksum)| ListedTable {
            id,
            checksum: checksum.into_u128(),
            global_seqno: 0,
        }))
    }
}

/// The newest value of each key in these tables, in key order. The highest sequence number wins, so
/// the tables may be in any order.
pub(super) fn newest_values(
    tables: &[Table],
) -> impl Iterator<Item = Result<InternalValue, IndexError>> {
    let entries = MvccStream::new(Merger::new(tables.iter().map(Table::iter).collect()));
    entries
        .filter(|entry| !entry.as_ref().is_ok_and(InternalValue::is_tombstone))
        .map(|entry| entry.map_err(|error| from_lsm(&error)))
}
