//! Reads and writes lsm-tree's manifest: the list of an LSM tree's tables (SSTables). The library
//! opens a tree only if every listed table opens, and has no call to replace one table. So
//! replacing a damaged table requires editing the manifest directly.
//!
//! ```text
//! current  = manifest number n: u64 · XXH3-128 of the file v<n> · checksum type u8
//! v<n>     = an archive of the crate `sfa`, whose section `tables` is:
//! tables   = level count u8 · the levels
//! level    = run count u8 · the runs
//! run      = table count u32 · the tables
//! table    = id u64 · checksum type u8 · XXH3-128 of its file · global seqno u64
//! ```
//! `current` and `v<n>` are files, and `·` separates fields. All integers are little-endian. The
//! checksum type is always 0. lsm-tree writes the checksum in `current`, but never checks it.

use std::collections::BTreeSet;
use std::io::{self, Cursor, Write};
use std::path::{Path, PathBuf};
use std::{fs, iter};

use bytes::{Buf, BufMut};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{AbstractTree, AnyTree, Table, TableId};
use xxhash_rust::xxh3::xxh3_128;

use crate::data_dir;
use crate::index::IndexError;
use crate::index::fjall::{CURRENT_FILE, from_io};

const LEVEL_COUNT: u8 = 7;
const TABLES_SECTION: &str = "tables";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ListedTable {
    pub id: TableId,
    pub checksum: u128,
    pub global_seqno: u64,
}

impl ListedTable {
    pub fn of(table: &Table) -> Self {
        Self {
            id: table.id(),
            checksum: table.checksum().into_u128(),
            global_seqno: table.global_seqno(),
        }
    }
}

/// A sorted run: tables in key order, with disjoint key ranges.
pub(super) type Run = Vec<ListedTable>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Manifest {
    /// The runs of each level, the newest first.
    levels: Vec<Vec<Run>>,
}

impl Manifest {
    pub fn of(tree: &AnyTree) -> Self {
        let version = tree.current_version();
        let levels = version
            .iter_levels()
            .map(|level| {
                level
                    .iter()
                    .map(|run| run.iter().map(ListedTable::of).collect())
                    .collect()
            })
            .collect();
        Self { levels }
    }

    /// Returns a manifest that has this run in its last level, and no other tables.
    pub fn with_last_level(run: Run) -> Self {
        let empty_levels = iter::repeat_n(Vec::new(), usize::from(LEVEL_COUNT) - 1);
        let last_level = if run.is_empty() {
            Vec::new()
        } else {
            vec![run]
        };
        Self {
            levels: empty_levels.chain([last_level]).collect(),
        }
    }

    /// Fails with `Corrupt` if the manifest is missing or damaged.
    pub fn read(keyspace_dir: &Path) -> Result<Self, IndexError> {
        let bytes = read_verified_bytes(keyspace_dir)?;
        decode(&bytes).ok_or_else(|| {
            corruption_error(keyspace_dir, "its list of tables has an unknown format")
        })
    }

    /// The runs of all levels, the newest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = &Run> {
        self.levels.iter().flatten()
    }

    /// The tables of all runs, the newest first.
    pub fn tables(&self) -> impl Iterator<Item = &ListedTable> {
        self.runs().flatten()
    }

    /// Replaces table `id` with `replacement`, or removes the table if `replacement` is `None`.
    pub fn replace(&mut self, id: TableId, replacement: Option<ListedTable>) {
        for level in &mut self.levels {
            for run in level.iter_mut() {
                *run = run
                    .iter()
                    .filter_map(|table| {
                        if table.id == id {
                            replacement
                        } else {
                            Some(*table)
                        }
                    })
                    .collect();
            }
            level.retain(|run| !run.is_empty());
        }
    }

    /// Makes this the current manifest of the tree in the directory `keyspace_dir`, atomically and
    /// durably. The next open deletes the table files that the manifest does not list.
    pub fn install(&self, keyspace_dir: &Path) -> io::Result<()> {
        let manifest_number = file_numbers(keyspace_dir, "v")?
            .last()
            .map_or(0, |last| last + 1);
        let bytes = self.encode()?;
        data_dir::write_atomically(&keyspace_dir.join(format!("v{manifest_number}")), &bytes)?;

        let current_file_bytes = [
            &manifest_number.to_le_bytes()[..],
            &xxh3_128(&bytes).to_le_bytes(),
            &[0],
        ]
        .concat();
        data_dir::write_atomically(&keyspace_dir.join(CURRENT_FILE), &current_file_bytes)
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut tables_section = vec![LEVEL_COUNT];
        for level in &self.levels {
            tables_section.put_u8(level.len().try_into().map_err(io::Error::other)?);
            for run in level {
                tables_section.put_u32_le(run.len().try_into().map_err(io::Error::other)?);
                for table in run {
                    tables_section.put_u64_le(table.id);
                    tables_section.put_u8(0);
                    tables_section.put_u128_le(table.checksum);
                    tables_section.put_u64_le(table.global_seqno);
                }
            }
        }

        // All sections but `tables` are constant, and describe a tree without blob files. A test
        // compares them with the sections that the library writes.
        let sections: [(&str, &[u8]); 8] = [
            ("format_version", &[3]),
            ("crate_version", b"3.1.14"),
            ("tree_type", &[0]),
            ("level_count", &[LEVEL_COUNT]),
            ("filter_hash_type", &[0]),
            (TABLES_SECTION, &tables_section),
            ("blob_files", &[0; 4]),
            ("blob_gc_stats", &[0; 4]),
        ];
        let mut archive = sfa::Writer::from_writer(Cursor::new(Vec::new()));
        for (name, bytes) in sections {
            archive.start(name)?;
            archive.write_all(bytes)?;
        }
        Ok(archive.into_inner().map_err(io::Error::other)?.into_inner())
    }
}

fn decode(bytes: &[u8]) -> Option<Manifest> {
    let archive = sfa::Reader::from_reader(&mut Cursor::new(bytes)).ok()?;
    let section = archive.toc().section(TABLES_SECTION.as_bytes())?;
    let mut rest = bytes.get(usize::try_from(section.pos()).ok()?..)?;

    let mut levels = Vec::new();
    for _ in 0..rest.try_get_u8().ok()? {
        let mut level = Vec::new();
        for _ in 0..rest.try_get_u8().ok()? {
            let table_count = rest.try_get_u32_le().ok()?;
            level.push(
                (0..table_count)
                    .map(|_| decode_table(&mut rest))
                    .collect::<Option<_>>()?,
            );
        }
        levels.push(level);
    }
    Some(Manifest { levels })
}

fn decode_table(rest: &mut &[u8]) -> Option<ListedTable> {
    let id = rest.try_get_u64_le().ok()?;
    let _checksum_type = rest.try_get_u8().ok()?;
    Some(ListedTable {
        id,
        checksum: rest.try_get_u128_le().ok()?,
        global_seqno: rest.try_get_u64_le().ok()?,
    })
}

/// Returns the bytes of the current manifest. Fails with `Corrupt` if it is missing or damaged.
pub(super) fn read_verified_bytes(keyspace_dir: &Path) -> Result<Vec<u8>, IndexError> {
    let read_file = |name: &str| {
        fs::read(keyspace_dir.join(name)).map_err(|error| match from_io(&error) {
            IndexError::Corrupt { detail } => corruption_error(
                keyspace_dir,
                &format!("its list of tables is missing: {detail}"),
            ),
            other @ (IndexError::Full { .. } | IndexError::Io { .. } | IndexError::Stalled) => {
                other
            }
        })
    };

    let current_file_bytes = read_file(CURRENT_FILE)?;
    let manifest_number = current_file_bytes
        .get(..8)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u64::from_le_bytes);
    let checksum = current_file_bytes
        .get(8..24)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u128::from_le_bytes);
    let (Some(manifest_number), Some(checksum), Some([0])) =
        (manifest_number, checksum, current_file_bytes.get(24..))
    else {
        return Err(corruption_error(
            keyspace_dir,
            "the number of its list of tables is damaged",
        ));
    };

    // Damage to the manifest changes about half the bits of its hash. A difference of one bit means
    // that only the stored checksum is damaged, so the manifest is accepted.
    let manifest_bytes = read_file(&format!("v{manifest_number}"))?;
    if (xxh3_128(&manifest_bytes) ^ checksum).count_ones() > 1 {
        return Err(corruption_error(
            keyspace_dir,
            "its list of tables is damaged",
        ));
    }
    Ok(manifest_bytes)
}

fn corruption_error(keyspace_dir: &Path, problem: &str) -> IndexError {
    IndexError::Corrupt {
        detail: format!("{}: {problem}", keyspace_dir.display()),
    }
}

pub(super) fn table_path(keyspace_dir: &Path, id: TableId) -> PathBuf {
    keyspace_dir.join(TABLES_FOLDER).join(id.to_string())
}

/// The ids of all table files, whether they are listed or not.
pub(super) fn table_file_ids(keyspace_dir: &Path) -> io::Result<BTreeSet<TableId>> {
    file_numbers(&keyspace_dir.join(TABLES_FOLDER), "")
}

fn file_numbers(dir: &Path, prefix: &str) -> io::Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    if !dir.try_exists()? {
        return Ok(numbers);
    }

    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        numbers.extend(
            name.to_str()
                .and_then(|name| name.strip_prefix(prefix)?.parse::<u64>().ok()),
        );
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lsm_tree::compaction::PullDown;
    use lsm_tree::{AbstractTree, Config, SeqNo, SequenceNumberCounter};

    use super::{Manifest, read_verified_bytes};

    #[test]
    fn a_manifest_is_read_and_written_exactly_as_the_library_does() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(
            dir.path(),
            SequenceNumberCounter::default(),
            SequenceNumberCounter::default(),
        );
        let tree = config.open().unwrap();
        for (seqno, key) in (1..).zip(["a", "a", "b", "a"]) {
            tree.insert(key, "value", seqno);
            tree.flush_active_memtable(0).unwrap();
            if seqno == 1 {
                tree.compact(Arc::new(PullDown(0, 6)), SeqNo::MAX).unwrap();
            }
        }

        let manifest = Manifest::read(dir.path()).unwrap();
        assert_eq!((manifest.runs().count(), manifest.tables().count()), (3, 4));
        assert_eq!(manifest, Manifest::of(&tree));
        assert_eq!(
            manifest.encode().unwrap(),
            read_verified_bytes(dir.path()).unwrap()
        );
    }
}
