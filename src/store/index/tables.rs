//! Opens and writes individual tables of an LSM tree, without opening the tree. Code that examines
//! or repairs a directory needs this. Opening the tree with the library lsm-tree would delete every
//! table that is not in the manifest (the list of tables).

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

/// The table files of the tree in the directory `keyspace_dir`.
pub(super) struct TableFiles {
    keyspace_dir: PathBuf,
    cache: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
}

impl TableFiles {
    pub fn new(keyspace_dir: &Path) -> Self {
        Self {
            keyspace_dir: keyspace_dir.to_owned(),
            cache: Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)),
            descriptors: Arc::new(DescriptorTable::new(OPEN_FILES_MAX)),
        }
    }

    pub fn path(&self, id: TableId) -> PathBuf {
        table_path(&self.keyspace_dir, id)
    }

    /// Opens a table. This reads only its trailer, metadata and top-level indexes.
    pub fn open(&self, listed_table: ListedTable) -> Result<Table, IndexError> {
        let open_table = || {
            let checksum = Checksum::from_raw(listed_table.checksum);
            let descriptors = Some(Arc::clone(&self.descriptors));
            let cache = Arc::clone(&self.cache);
            Table::recover(
                self.path(listed_table.id),
                checksum,
                listed_table.global_seqno,
                0,
                cache,
                descriptors,
                false,
                false,
            )
        };

        match catch_unwind(AssertUnwindSafe(open_table)) {
            Ok(table) => table.map_err(|error| from_lsm(&error)),
            Err(_panic) => Err(IndexError::Corrupt {
                detail: format!("table {} cannot be opened", listed_table.id),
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
    pub fn is_intact(&self, listed_table: ListedTable) -> Result<bool, IndexError> {
        TableCheck::of_file(self.path(listed_table.id), listed_table).verify_to_end()
    }

    pub fn create(&self, id: TableId) -> Result<NewTable, IndexError> {
        let writer = Writer::new(self.path(id), id, 0).map_err(|error| from_lsm(&error))?;
        let writer = writer
            .use_data_block_compression(CompressionType::Lz4)
            .use_partitioned_index()
            .use_partitioned_filter();
        Ok(NewTable {
            writer,
            uncompressed_bytes: 0,
        })
    }
}

pub(super) struct NewTable {
    writer: Writer,
    uncompressed_bytes: u64,
}

impl NewTable {
    /// Appends an entry. Entries must be written in key order.
    pub fn write(&mut self, entry: InternalValue) -> Result<(), IndexError> {
        self.uncompressed_bytes += (entry.key.user_key.len() + entry.value.len()) as u64;
        self.writer.write(entry).map_err(|error| from_lsm(&error))
    }

    /// The size of the entries written so far, before compression.
    pub fn uncompressed_bytes(&self) -> u64 {
        self.uncompressed_bytes
    }

    /// Syncs the table. If it has no entries, removes the file and returns `None`.
    pub fn finish(self) -> Result<Option<ListedTable>, IndexError> {
        let id_and_checksum = self.writer.finish().map_err(|error| from_lsm(&error))?;
        Ok(id_and_checksum.map(|(id, checksum)| ListedTable {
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
