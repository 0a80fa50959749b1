//! The backup file format: gzipped JSON lines, so that standard tools can always read it
//! (`gunzip -c FILE | less`).
//!
//! ```text
//! {"backup":{"format":4,"release":"0.6.0","cluster":"…","node":"n1","at":"2026-12-20T12:00:00.000Z"}}
//! {"access":{"users":{…},"tokens":[…],"layout_commit":"auto"}}
//! {"fleet":{"name":"meters","definition":{…},"blocked":[…]}}        format 2; repeated if many devices are blocked
//! {"app":"…"}                                                       format 3; the package's next 64 KiB, in base64
//! {"version":{"document":"tariff","number":1,…}}                    format 2
//! {"bucket":{"name":"devices","definition":{…},"columns":[…]}}      then its values as export lines, in any order
//! {"key":"a","value":1}
//! {"versions":{"highest_ms":1797768000000}}                         format 4; the bucket's highest version timestamp
//! {"refused":{"register":"devices"}}                                format 2; then its refused writes, as values
//! {"archives":{}}                                                   format 5; then archived idempotency keys, as values
//! {"file":{"key":"a.img","size":70000,"sha256":"…",…}}              format 3; in place of a value
//! {"bytes":"…"}                                                     the next 64 KiB of that file, in base64
//! {"abandoned":{}}                                                  that file was deleted or replaced; ignore it
//! {"undelivered":{"sink":"erp","bucket":"devices","entry":"…"}}     format 2
//! {"end":{"lines":4,"sha256":"…"}}                                  the count and checksum of all earlier lines
//! ```
//! "Format N" is the format version that introduced the line. [`Record`] describes each line.
//! A reader must check the last line before it trusts any of the file.
//!
//! A *chain* is a full backup followed by *increments*. Each increment holds the changes since the
//! previous file of the chain, and may contain these additional lines:
//!
//! ```text
//! {"increment":{"format":1,"release":"0.6.0","cluster":"…","at":"…","previous":"…"}}
//! {"definitions":{"buckets":[…],"parts":[…],"feeds":[…]}}   if changed; then each changed `Part`
//! {"bucket":{"name":"devices","id":7,…}}                    a new bucket, with all its lines
//! {"rows":{"bucket":7,"of":"values"}}                       then changed values or files of that bucket
//! {"key":"a","deleted":true}
//! {"delivered":{"segment":{…},"progress":"…"}}              cancels earlier `undelivered` lines
//! {"highest_versions":{"7":1797768000000}}
//! ```
//!
//! A strongly consistent key keeps its undelivered changes in its own *outbox*. In an increment,
//! their `undelivered` lines have no `id`, and follow the key's value.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::{BufRead, BufReader, Read, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use ringfort_proto::kv::index;
use serde::{Deserialize, Serialize};

use super::file_buckets::FileHeader;
use ringfort_base::checksum::IncrementalSha256;
use ringfort_base::limits::MERGED_RECORD_BYTES_MAX;
use ringfort_base::{codec, compressed};
use ringfort_features::documents::backup::SavedVersion;
use ringfort_features::fleets::manage::SavedFleet;
use ringfort_features::sinks::saved::{SavedChange, SavedProgress};
use ringfort_features::tasks::saved::SavedTask;
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::change_log::sink;
use ringfort_proto::control::members::LayoutCommit;
use ringfort_proto::control::{Token, User};
use ringfort_proto::kv::bucket::{Definition, Kind, PartitionBy};
use ringfort_proto::kv::key::Key;
use ringfort_proto::sources;

/// The newest version of the backup format. Format 2 adds fleets, documents, sinks and further
/// kinds of bucket. Format 3 adds files and the app, and allows gaps in a document's version
/// numbers. Format 4 adds `versions`, `app_outputs`, and a bucket's `partition_by` and `left_out`.
/// Format 5 adds `archives`.
pub const NEWEST_FORMAT: u32 = 5;
/// The format version that a backup declares if it has no `archives` line. Older clusters can
/// restore such a backup. Restoring archives requires level 4 of the cluster's internal data
/// format, which is numbered independently of the backup format.
pub const FORMAT_WITHOUT_ARCHIVES: u32 = 4;

/// The newest version of the format of increments.
pub const INCREMENT_FORMAT: u32 = 1;

/// The maximum length of a line. A line must have room for the largest value that merging replicas
/// can produce, encoded in base64.
const LINE_BYTES_MAX: u64 = 2 * MERGED_RECORD_BYTES_MAX as u64;
const READ_BUFFER_BYTES: usize = 256 * 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The first line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// See [`NEWEST_FORMAT`].
    pub format: u32,
    /// The release that wrote the backup.
    pub release: String,
    pub cluster: String,
    /// The name of the node that wrote the backup.
    pub node: String,
    /// When the backup began, in RFC 3339 format.
    #[serde(rename = "at")]
    pub started_at: String,
}

/// The first line of an increment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncrementHeader {
    /// See [`INCREMENT_FORMAT`].
    pub format: u32,
    pub release: String,
    pub cluster: String,
    /// The time of the increment's snapshot, in RFC 3339 format.
    pub at: String,
    /// The snapshot time of the previous file in the chain.
    pub previous: String,
}

/// A group of related lines that precede the first bucket. If anything in a part changes, the next
/// increment repeats the whole part. The variants are in file order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    Access,
    Fleets,
    App,
    /// A document's name, and the number of its version.
    Version(String, u64),
}

/// The buckets, parts and feeds that exist at the time of an increment. A restore drops any others
/// that earlier files of the chain contain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDefinitions {
    pub buckets: Vec<BucketHeader>,
    pub parts: Vec<Part>,
    /// The ids of the feeds. A feed is a sink's subscription to a bucket; see
    /// [`SavedChange::feed`].
    pub feeds: Vec<u32>,
}

/// The groups of a bucket's values, in the order of their lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Section {
    Values,
    /// See [`Record::Refused`].
    Refused,
    /// See [`Record::Archives`].
    Archives,
}

impl Section {
    pub const ALL: [Self; 3] = [Self::Values, Self::Refused, Self::Archives];
}

/// A key in a backup line: as text if it is valid UTF-8, and otherwise in base64.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SavedKey {
    Key(String),
    KeyB64(String),
}

impl SavedKey {
    pub fn new(key: &Key) -> Self {
        match key.as_text() {
            Some(text) => Self::Key(text.to_owned()),
            None => Self::KeyB64(codec::base64(key.as_bytes())),
        }
    }

    pub fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Key(text) => Some(text.into_bytes()),
            Self::KeyB64(text) => codec::from_base64(&text),
        }
    }
}

pub(crate) fn append_line(lines: &mut Vec<u8>, line: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *lines, line)?;
    lines.push(b'\n');
    Ok(())
}

/// Appends a line that deletes `key`. Only increments contain such lines.
pub(crate) fn append_deletion(lines: &mut Vec<u8>, key: &Key) -> io::Result<()> {
    #[derive(Serialize)]
    struct Deletion {
        #[serde(flatten)]
        key: SavedKey,
        deleted: bool,
    }

    append_line(
        lines,
        &Deletion {
            key: SavedKey::new(key),
            deleted: true,
        },
    )
}

/// The key of a value line, and whether the line deletes it. The value is not parsed.
pub(crate) fn parse_key_and_deletion_flag(line: &[u8]) -> Option<(Vec<u8>, bool)> {
    let (to_key, rest): (fn(String) -> SavedKey, _) = match line.strip_prefix(b"{\"key\":") {
        Some(rest) => (SavedKey::Key, rest),
        None => (SavedKey::KeyB64, line.strip_prefix(b"{\"key_b64\":")?),
    };

    let mut strings = serde_json::Deserializer::from_slice(rest).into_iter();
    let key = to_key(strings.next()?.ok()?).into_bytes()?;
    Some((
        key,
        rest.get(strings.byte_offset()..)? == b",\"deleted\":true}",
    ))
}

/// Users, tokens and other cluster-wide configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SavedConfiguration {
    /// The users by name, with their password hashes.
    pub users: BTreeMap<String, User>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub user_groups: BTreeMap<String, BTreeSet<String>>,
    /// The tokens, with the hashes of their secrets.
    pub tokens: Vec<Token>,
    pub layout_commit: LayoutCommit,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tasks: BTreeMap<String, SavedTask>,
    /// Source definitions without their secrets. Each source is run by a task, but `tasks` omits
    /// those tasks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, sources::definition::Document>,
    /// Sink definitions without their secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sinks: BTreeMap<String, sink::Document>,
    /// Cluster settings. Passwords are omitted, and so are addresses that contain a secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Every bucket that some deployed version of the app was allowed to write to. App objects
    /// (stateful instances of the app's classes) may still have queued writes for these buckets.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "app_outputs")]
    pub app_writable_buckets: BTreeSet<String>,
}

/// The definition of a bucket. Its values follow this line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHeader {
    pub name: String,
    /// The bucket's id in the cluster that made the backup. Increments refer to the bucket by this
    /// id. `None` in a backup that is not part of a chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u32>,
    pub definition: Definition,
    /// The order of the bucket's columns in a CSV export.
    pub columns: Vec<String>,
    /// For a bucket of the kind `register`, the lower bound for its fencing tokens; see
    /// `proto::register`. `None` for other kinds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "fence_floor")]
    pub fencing_token_floor: Option<u64>,
    /// The strongly consistent fields of a map bucket.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub strong_fields: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "PartitionBy::is_key")]
    pub partition_by: PartitionBy,
    /// Only the index definitions are saved. A restore rebuilds the index rows.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: BTreeMap<String, index::Definition>,
    /// Whether the backup omits this bucket's values, because the setting `backup_without` names
    /// the bucket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "left_out")]
    pub omits_values: bool,
}

impl BucketHeader {
    /// Whether the bucket holds a queue's jobs or app objects. A bucket of app objects is
    /// recognized by its [`ALARMS_INDEX`].
    pub(super) fn holds_jobs_or_objects(&self) -> bool {
        let kind = self.definition.kind;
        kind == Kind::Queue || (kind == Kind::Strong && self.indexes.contains_key(ALARMS_INDEX))
    }
}

/// The last line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trailer {
    #[serde(rename = "lines")]
    pub line_count: u64,
    pub sha256: String,
}

/// Any line of the backup other than a key-value line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// The first line.
    Backup(BackupHeader),
    /// The second line, with the cluster-wide configuration.
    Access(SavedConfiguration),
    /// A fleet (a set of devices) and its blocked devices. Fleets follow the second line.
    Fleet(SavedFleet),
    /// One version of a document. These come before the first bucket.
    Version(SavedVersion),
    /// The next bytes of the app's package, in base64. These come before the documents.
    App(String),
    /// Starts a bucket, whose values follow.
    Bucket(BucketHeader),
    /// The highest version timestamp in a bucket. This line follows the bucket's values.
    Versions {
        highest_ms: u64,
    },
    /// Ends the values of a `register` bucket. The values that follow are its refused writes. Those
    /// are writes that were refused for an outdated fencing token, and retained for recovery.
    Refused {
        register: String,
    },
    /// Ends the values of a bucket of app objects. The values that follow are archives. An archive
    /// holds the idempotency keys of older calls to one object.
    Archives {},
    File(FileHeader),
    /// The next bytes of the current file, in base64.
    Bytes(String),
    /// The current file is incomplete and must be ignored. If the file was replaced, its new
    /// version follows.
    Abandoned {},
    /// A change to a bucket that a sink has not yet delivered to its consumer. These lines follow
    /// the last bucket.
    Undelivered(SavedChange),
    End(Trailer),
    /// The first line of an increment. The variants below also occur only in increments.
    Increment(IncrementHeader),
    Definitions(SavedDefinitions),
    /// The values, files and deletions that follow belong to this section of this bucket.
    Rows {
        bucket: u32,
        #[serde(rename = "of")]
        section: Section,
    },
    /// Like [`Record::Versions`], for the changed values of each bucket.
    HighestVersions(BTreeMap<u32, u64>),
    /// A sink's delivery progress, which cancels earlier `undelivered` lines.
    Delivered(SavedProgress),
}

impl Record {
    /// The part that this line belongs to.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most lines belong to no part"
    )]
    pub(crate) fn part(&self) -> Option<Part> {
        match self {
            Self::Access(_) => Some(Part::Access),
            Self::Fleet(_) => Some(Part::Fleets),
            Self::App(_) => Some(Part::App),
            Self::Version(version) => {
                Some(Part::Version(version.document_name.clone(), version.number))
            }
            _ => None,
        }
    }
}

/// Writes a backup into a buffer that the caller drains with [`Writer::take_compressed`].
pub struct Writer {
    gzip: GzEncoder<Vec<u8>>,
    line_count: u64,
    checksum: IncrementalSha256,
}

impl Default for Writer {
    fn default() -> Self {
        // Use fast compression, because the node is serving clients. Stronger compression would not
        // save enough disk space to justify its CPU time.
        Self {
            gzip: GzEncoder::new(Vec::new(), Compression::fast()),
            line_count: 0,
            checksum: IncrementalSha256::default(),
        }
    }
}

impl Writer {
    pub fn write_record(&mut self, record: &Record) -> io::Result<()> {
        let mut line = Vec::new();
        append_line(&mut line, record)?;
        self.write_lines(&line)
    }

    /// Writes complete lines, such as the key-value lines of a bucket export.
    pub fn write_lines(&mut self, lines: &[u8]) -> io::Result<()> {
        self.line_count += lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.checksum.update(lines);
        self.gzip.write_all(lines)
    }

    pub(super) fn line_count(&self) -> u64 {
        self.line_count
    }

    /// Takes the compressed bytes that are ready.
    pub fn take_compressed(&mut self) -> Vec<u8> {
        std::mem::take(self.gzip.get_mut())
    }

    /// Writes the last line and returns the remaining bytes.
    pub fn finish(mut self) -> io::Result<Vec<u8>> {
        let trailer = Trailer {
            line_count: self.line_count,
            sha256: codec::hex(&self.checksum.digest()),
        };
        self.write_record(&Record::End(trailer))?;
        self.gzip.finish()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Line<'l> {
    Record(Box<Record>),
    /// A key-value line, in the format of a bucket export.
    Value(&'l [u8]),
}

/// A position between two lines of the unpacked file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Position {
    pub byte_offset: u64,
    pub line_count: u64,
    /// A fast running hash of all earlier lines. It replaces the file's checksum when a restore
    /// rereads only a range of lines: the hash at the end of the range must be the same as in the
    /// first pass over the whole file.
    digest: u64,
}

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file is compressed or archived in a way that cannot be unpacked.
    #[error(transparent)]
    Unsupported(io::Error),
    #[error("the file ends too early")]
    Truncated,
    #[error("the file is damaged: {0}")]
    Damaged(#[source] io::Error),
    #[error("the file is damaged: a line has no end")]
    LineTooLong,
    #[error("line {number} is damaged, or of a newer release: {source}")]
    MalformedLine {
        number: u64,
        source: serde_json::Error,
    },
    #[error("the file is damaged: its checksum is not that of its lines")]
    ChecksumMismatch,
    #[error("the file is damaged: something follows its end")]
    TrailingData,
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            Self::Truncated
        } else {
            Self::Damaged(error)
        }
    }
}

/// Reads and verifies a backup.
pub struct Reader<'r> {
    input: BufReader<Box<dyn Read + 'r>>,
    line: Vec<u8>,
    position: Position,
    /// The checksum of the lines so far. `None` once lines were skipped.
    checksum: Option<IncrementalSha256>,
}

impl<'r> Reader<'r> {
    /// Opens a backup for reading. Also accepts a backup that someone has decompressed or
    /// recompressed.
    pub fn open(source: impl Read + 'r) -> Result<Self, ReadError> {
        let unpacked = compressed::decompressing_reader(source).map_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                ReadError::Unsupported(error)
            } else {
                error.into()
            }
        })?;
        let input = BufReader::with_capacity(READ_BUFFER_BYTES, unpacked);
        Ok(Self {
            input,
            line: Vec::new(),
            position: Position::default(),
            checksum: Some(IncrementalSha256::default()),
        })
    }

    /// The number of the line that was read last, counting from 1.
    pub fn line_number(&self) -> u64 {
        self.position.line_count
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// Skips ahead to a position from an earlier pass. The checksum can no longer be verified after
    /// that, so reading the file's last line will fail.
    pub(super) fn skip_to(&mut self, position: Position) -> Result<(), ReadError> {
        let bytes_to_skip = position
            .byte_offset
            .saturating_sub(self.position.byte_offset);
        io::copy(&mut (&mut self.input).take(bytes_to_skip), &mut io::sink())?;
        self.position = position;
        self.checksum = None;
        Ok(())
    }

    /// Reads the next line. At the trailer, verifies the checksum and returns `None`.
    pub fn next_line(&mut self) -> Result<Option<Line<'_>>, ReadError> {
        self.line.clear();
        (&mut self.input)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut self.line)?;
        if self.line.last() != Some(&b'\n') {
            let is_too_long = self.line.len() as u64 == LINE_BYTES_MAX;
            return Err(if is_too_long {
                ReadError::LineTooLong
            } else {
                ReadError::Truncated
            });
        }

        let Position {
            byte_offset,
            line_count,
            digest,
        } = self.position;
        let digest = xxhash_rust::xxh3::xxh3_64(&self.line).wrapping_add(digest.rotate_left(1));
        self.position = Position {
            byte_offset: byte_offset + self.line.len() as u64,
            line_count: line_count + 1,
            digest,
        };

        // Copying an unpacked backup as text on Windows may add CRs and a byte order mark. Strip
        // them, because the checksum was computed without them.
        if self.line.ends_with(b"\r\n") {
            self.line.remove(self.line.len() - 2);
        }
        if line_count == 0 && self.line.starts_with(BYTE_ORDER_MARK) {
            self.line.drain(..BYTE_ORDER_MARK.len());
        }

        if self.line.starts_with(b"{\"key") {
            if let Some(checksum) = &mut self.checksum {
                checksum.update(&self.line);
            }
            return Ok(Some(Line::Value(self.line.trim_ascii_end())));
        }

        let record: Record =
            serde_json::from_slice(&self.line).map_err(|source| ReadError::MalformedLine {
                number: line_count + 1,
                source,
            })?;
        let Record::End(trailer) = &record else {
            if let Some(checksum) = &mut self.checksum {
                checksum.update(&self.line);
            }
            return Ok(Some(Line::Record(Box::new(record))));
        };

        if trailer.line_count != line_count
            || self
                .checksum
                .as_ref()
                .is_none_or(|checksum| codec::hex(&checksum.digest()) != trailer.sha256)
        {
            return Err(ReadError::ChecksumMismatch);
        }
        match self.input.fill_buf()? {
            [] => Ok(None),
            _ => Err(ReadError::TrailingData),
        }
    }
}
