//! Merges the incremental backups (*increments*) that follow a full backup (the *base*), keeping
//! only the newest state of each key. That state is stored in a temporary index on the data disk,
//! because it may not fit in memory. All functions do blocking I/O.
//!
//! A backup consists of JSON lines. A *part* is a group of lines outside the buckets, such as the
//! app's package, that an increment replaces as a whole. A *row* is a value or a file in a bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::format::{self, Line, Part, Record, SavedDefinitions, Section};
use ringfort_features::sinks::saved::{DeliveredChanges, SavedChange};
use ringfort_runtime::random::random_u64;
use ringfort_store::data_dir;
use ringfort_store::index::Index;
use ringfort_store::index::fjall::FjallIndex;

/// The name prefix of the temporary indexes in the data directory.
const DIR_PREFIX: &str = "restore-overlay-";
const CACHE_BYTES: u64 = 32 << 20;
const COPY_CHUNK_BYTES: u64 = 256 * 1024;

/// The first byte of an index key for a change that is not yet delivered to a sink. An index key
/// for a row begins with its [`Section`] instead.
const UNDELIVERED_TAG: u8 = u8::MAX - 1;
/// The first byte of an index key for a change in an outbox. An outbox holds the undelivered
/// changes of one strongly consistent key.
const OUTBOX_TAG: u8 = u8::MAX - 2;
/// Marks a row's index entry as a byte range of the spool file. The first byte distinguishes three
/// kinds of entry: this tag, `{` for a JSON line stored inline, or no byte for a deleted row.
const SPOOLED_TAG: u8 = 0;

/// Deletes the temporary indexes that a crash has left.
pub(crate) fn remove_leftovers(data_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(DIR_PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Deletes a directory when dropped.
struct TempDir(PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        // Ignore an error, because `remove_leftovers` deletes the directory at the next start.
        let _remove_result = fs::remove_dir_all(&self.0);
    }
}

/// The merged content of the increments, which overrides that of the base.
pub(super) struct Overlay {
    /// Declared before `_dir`, so that it is closed first.
    index: FjallIndex,
    _dir: TempDir,
    /// An append-only temporary file for the lines of file rows and of parts, which may be too
    /// large for the index.
    spool: File,
    spool_bytes: u64,
    /// The byte range of each part in `spool`.
    parts: BTreeMap<Part, Range<u64>>,
    /// The newest definitions. `None` if they have not changed since the base.
    pub definitions: Option<SavedDefinitions>,
    /// The highest version timestamp in each bucket, by bucket id.
    pub highest_version_ms_by_bucket: BTreeMap<u32, u64>,
    /// Whether an increment has archives, which hold the idempotency keys of app objects.
    pub has_archives: bool,
    /// The sink changes that the increments record as delivered or dropped.
    pub delivered: DeliveredChanges,
    /// The buckets for which an increment has saved an outbox. In other buckets, `begin_row` need
    /// not look for an old outbox.
    buckets_with_outboxes: BTreeSet<u32>,
    position: ReadPosition,
}

/// What the next line of an increment belongs to.
#[derive(Default)]
struct ReadPosition {
    /// The current bucket's id, and the section within that bucket.
    section: Option<(u32, Section)>,
    /// The index key of the last value or file.
    row_key: Vec<u8>,
    /// The number of changes in the outbox of that value.
    outbox_len: u32,
    /// Where the lines of the last file begin in the spool file.
    file_start: u64,
    part: Option<Part>,
}

fn row_key(bucket: u32, section: Section, key: &[u8]) -> Vec<u8> {
    [&[section as u8][..], &bucket.to_be_bytes(), key].concat()
}

fn outbox_key(row_key: &[u8], change_index: u32) -> Vec<u8> {
    [&[OUTBOX_TAG], row_key, &change_index.to_be_bytes()].concat()
}

fn undelivered_key(change: &SavedChange) -> Option<Vec<u8>> {
    Some(
        [
            &[UNDELIVERED_TAG][..],
            &change.feed?.to_be_bytes(),
            change.id.as_ref()?.as_bytes(),
        ]
        .concat(),
    )
}

fn malformed_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a line is out of place")
}

impl Overlay {
    pub fn create(data_dir: &Path) -> io::Result<Self> {
        let dir = TempDir(data_dir.join(format!("{DIR_PREFIX}{:016x}", random_u64())));
        data_dir::create_private_dir(&dir.0)?;
        Ok(Self {
            index: FjallIndex::create_with_cache(&dir.0.join("db"), CACHE_BYTES)
                .map_err(io::Error::other)?,
            _dir: dir,
            spool: data_dir::anonymous_file(data_dir)?,
            spool_bytes: 0,
            parts: BTreeMap::new(),
            definitions: None,
            highest_version_ms_by_bucket: BTreeMap::new(),
            has_archives: false,
            delivered: DeliveredChanges::default(),
            buckets_with_outboxes: BTreeSet::new(),
            position: ReadPosition::default(),
        })
    }

    /// Applies a line of an increment. The increments must be applied from the oldest to the newest.
    pub fn apply(&mut self, line: Line<'_>) -> io::Result<()> {
        let record = match line {
            Line::Record(record) => *record,
            Line::Value(text) => {
                let (key, is_deletion) =
                    format::parse_key_and_deletion_flag(text).ok_or_else(malformed_error)?;
                self.begin_row(&key)?;
                return self.put_row(if is_deletion { &[] } else { text });
            }
        };

        let current_bucket = self
            .position
            .section
            .map(|(bucket, _)| bucket)
            .ok_or_else(malformed_error);
        match &record {
            Record::Increment(_) => self.position = ReadPosition::default(),
            Record::Definitions(definitions) => self.definitions = Some(definitions.clone()),
            Record::Access(_) | Record::Fleet(_) | Record::App(_) | Record::Version(_) => {
                self.put_part(&record)?
            }
            Record::Rows { bucket, section } => self.enter_section(*bucket, *section),
            Record::Bucket(header) => {
                self.enter_section(header.id.ok_or_else(malformed_error)?, Section::Values)
            }
            Record::Refused { .. } => self.enter_section(current_bucket?, Section::Refused),
            Record::Archives {} => self.enter_section(current_bucket?, Section::Archives),
            Record::Versions { highest_ms } => {
                self.raise_highest_version(current_bucket?, *highest_ms)
            }
            Record::HighestVersions(by_bucket) => {
                by_bucket.iter().for_each(|(bucket, highest_ms)| {
                    self.raise_highest_version(*bucket, *highest_ms)
                });
            }
            Record::File(header) => {
                self.begin_row(&header.key_bytes().ok_or_else(malformed_error)?)?;
                self.position.file_start = self.spool_bytes;
                self.append_to_file_row(&record)?;
            }
            Record::Bytes(_) => self.append_to_file_row(&record)?,
            Record::Abandoned {} => self.put_row(&[])?,
            Record::Undelivered(change) => match undelivered_key(change) {
                Some(key) => self.put(&key, &serde_json::to_vec(change)?)?,
                None => {
                    self.buckets_with_outboxes.insert(current_bucket?);
                    let key = outbox_key(&self.position.row_key, self.position.outbox_len);
                    self.put(&key, &serde_json::to_vec(change)?)?;
                    self.position.outbox_len += 1;
                }
            },
            Record::Delivered(progress) => {
                self.delivered.add(progress).ok_or_else(malformed_error)?
            }
            Record::Backup(_) | Record::End(_) => return Err(malformed_error()),
        }
        Ok(())
    }

    fn enter_section(&mut self, bucket: u32, section: Section) {
        self.has_archives |= section == Section::Archives;
        self.position.section = Some((bucket, section));
    }

    pub fn raise_highest_version(&mut self, bucket: u32, highest_ms: u64) {
        let known_ms = self.highest_version_ms_by_bucket.entry(bucket).or_default();
        *known_ms = highest_ms.max(*known_ms);
    }

    /// Makes `key` the current row, and deletes its old outbox. If the key still has an outbox, the
    /// increment lists it after the key's line.
    fn begin_row(&mut self, key: &[u8]) -> io::Result<()> {
        let (bucket, section) = self.position.section.ok_or_else(malformed_error)?;
        self.position.row_key = row_key(bucket, section, key);
        self.position.outbox_len = 0;
        if !self.buckets_with_outboxes.contains(&bucket) {
            return Ok(());
        }

        for change_index in 0..u32::MAX {
            let key = outbox_key(&self.position.row_key, change_index);
            if !self.has_key(&key)? {
                break;
            }
            self.index.apply_one(&key, None).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn put_row(&self, entry: &[u8]) -> io::Result<()> {
        self.put(&self.position.row_key, entry)
    }

    fn put(&self, key: &[u8], entry: &[u8]) -> io::Result<()> {
        self.index
            .apply_one(key, Some(entry))
            .map_err(io::Error::other)
    }

    fn append_to_file_row(&mut self, record: &Record) -> io::Result<()> {
        self.append_to_spool(record)?;
        let range = [self.position.file_start, self.spool_bytes].map(u64::to_be_bytes);
        self.put_row(&[&[SPOOLED_TAG], range.as_flattened()].concat())
    }

    fn append_to_spool(&mut self, record: &Record) -> io::Result<()> {
        let mut line = Vec::new();
        format::append_line(&mut line, record)?;
        self.spool_bytes += line.len() as u64;
        self.spool.write_all(&line)
    }

    /// Adds a line to its part. If the line starts a part, it replaces any earlier version of that
    /// part.
    fn put_part(&mut self, record: &Record) -> io::Result<()> {
        let part = record.part().ok_or_else(malformed_error)?;
        let start = match self.parts.get(&part) {
            Some(range) if self.position.part.as_ref() == Some(&part) => range.start,
            Some(_) | None => self.spool_bytes,
        };
        self.append_to_spool(record)?;
        self.parts.insert(part.clone(), start..self.spool_bytes);
        self.position.part = Some(part);
        Ok(())
    }

    /// Resets the read position. Call this before adding the first line of the base.
    pub fn begin_base(&mut self) {
        self.position = ReadPosition::default();
    }

    /// Adds a line of the base's `part`, unless an increment has replaced that part.
    pub fn add_base_part(&mut self, part: &Part, record: &Record) -> io::Result<()> {
        if self.parts.contains_key(part) && self.position.part.as_ref() != Some(part) {
            return Ok(());
        }
        self.put_part(record)
    }

    /// Writes the lines of the parts that `self.definitions` lists, or of all parts if it is
    /// `None`.
    pub fn write_parts(&self, output: &mut impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let all_parts = Vec::from_iter(self.parts.keys().cloned());
        for part in self
            .definitions
            .as_ref()
            .map_or(&all_parts, |definitions| &definitions.parts)
        {
            self.copy_spooled(
                self.parts.get(part).ok_or_else(malformed_error)?.clone(),
                output,
            )?;
        }
        Ok(())
    }

    fn copy_spooled(
        &self,
        mut range: Range<u64>,
        output: &mut impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        while !range.is_empty() {
            let len = COPY_CHUNK_BYTES.min(range.end - range.start);
            let mut buffer = vec![0; usize::try_from(len).map_err(io::Error::other)?];
            self.spool.read_exact_at(&mut buffer, range.start)?;
            output(&buffer)?;
            range.start += len;
        }
        Ok(())
    }

    /// Whether an increment has replaced or deleted this key.
    pub fn has_row(&self, bucket: u32, section: Section, key: &[u8]) -> io::Result<bool> {
        self.has_key(&row_key(bucket, section, key))
    }

    /// Whether an increment has saved this undelivered change. Always false for a change in an
    /// outbox.
    pub fn has_undelivered(&self, change: &SavedChange) -> io::Result<bool> {
        undelivered_key(change).map_or(Ok(false), |key| self.has_key(&key))
    }

    fn has_key(&self, key: &[u8]) -> io::Result<bool> {
        Ok(self
            .index
            .get_shared(key)
            .map_err(io::Error::other)?
            .is_some())
    }

    /// Writes the lines of the rows in one section of a bucket. Skips deleted rows.
    pub fn write_rows(
        &self,
        bucket: u32,
        section: Section,
        output: &mut impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.visit_prefix(&row_key(bucket, section, &[]), |entry| match entry {
            [] => Ok(()),
            [SPOOLED_TAG, range @ ..] => match range.as_chunks().0 {
                [start, end] => {
                    self.copy_spooled(u64::from_be_bytes(*start)..u64::from_be_bytes(*end), output)
                }
                _ => Err(malformed_error()),
            },
            line => output(line).and_then(|()| output(b"\n")),
        })
    }

    /// Visits the changes that some increment has saved as undelivered.
    pub fn visit_undelivered(
        &self,
        mut visit: impl FnMut(SavedChange) -> io::Result<()>,
    ) -> io::Result<()> {
        for tag in [OUTBOX_TAG, UNDELIVERED_TAG] {
            self.visit_prefix(&[tag], |entry| visit(serde_json::from_slice(entry)?))?;
        }
        Ok(())
    }

    fn visit_prefix(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = ringfort_proto::kv::rows::prefix_end(prefix).ok_or_else(malformed_error)?;
        let mut result = Ok(());
        let scan_result = self.index.scan(prefix, &end, &mut |_, entry| {
            result = visit(entry);
            if result.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        scan_result.map_err(io::Error::other).and(result)
    }
}
