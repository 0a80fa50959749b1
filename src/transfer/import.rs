//! Imports the rows of a file into a bucket, one key per row. The whole upload is written to an
//! anonymous temporary file, which is read twice. The first pass only scans the file. It refuses a
//! file that cannot be read to its end, or whose import would silently lose rows. The second pass
//! stores the rows.
//!
//! A row whose value is already stored is not written again, so an import can be repeated or
//! resumed with the same result. If several rows have the same key, the last one wins.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::io::Seek;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::import::refusal::FileRefusal;
use crate::import::rows::{Format, ImportEntry, ImportRow, ParseOptions, Rows};
use crate::import::storing::{ImportWriter, ProgressReporter};
use ringfort_base::time::WallTime;
use ringfort_base::{compressed, rng};
use ringfort_kv::Keys;
use ringfort_kv::row_write::ExistingValuePolicy;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::{Definition, Kind};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::kv::object::Action;
use ringfort_proto::refusal::Refused;
use ringfort_proto::resource::ResourceKind;
use ringfort_runtime::admission::{Permit, Permits};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::control::buckets::BucketOptions;
use ringfort_runtime::disk::{BodyChunks, DataDisk};
use ringfort_runtime::error::NodeError;
use ringfort_runtime::lease::LeaseWatch;
use ringfort_runtime::{Runtime, worker};

mod archive;
mod body;
mod columns;
mod digits;
mod drift;
pub mod exported;
mod layout;
pub mod refusal;
pub mod rows;
pub mod storing;
mod table;
#[cfg(test)]
mod tests;
pub mod text;
mod unpack;
mod values;
mod workbook;
mod wrapper;

pub use text::is_web_page;

#[derive(Debug, Clone)]
pub struct ImportOptions {
    pub parse_options: ParseOptions,
    /// What to do with a row whose key already has a value.
    pub on_existing_key: ExistingValuePolicy,
}

/// A row that was not stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RowError {
    /// The line number, starting at 1. The header counts as a line.
    pub line: u64,
    /// The position in the line, starting at 1: the field for CSV, and the character for NDJSON.
    pub column: u64,
    pub reason: String,
}

/// The result of an import. Each row is counted in exactly one of `stored`, `unchanged`,
/// `rejected`, `replaced` and `expired`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ImportReport {
    pub bucket: String,
    /// Whether the import created the bucket.
    #[serde(rename = "bucket_made")]
    pub is_bucket_created: bool,
    pub rows: u64,
    /// Rows written durably.
    pub stored: u64,
    /// How many of the `stored` rows overwrote a different value.
    #[serde(skip)]
    pub overwritten_count: u64,
    /// Rows whose value was already stored.
    pub unchanged: u64,
    /// Invalid rows, which were not stored.
    pub rejected: u64,
    /// Rows skipped because a later row has the same key.
    #[serde(default)]
    pub replaced: u64,
    /// Rows skipped because they had expired.
    #[serde(default)]
    pub expired: u64,
    /// The errors of the first few rejected or replaced rows. Further errors are only counted.
    pub errors: Vec<RowError>,
    /// Other remarks about the file.
    #[serde(default)]
    pub notes: Vec<String>,
    /// How the file's columns differ from those of the overwritten rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<String>,
}

/// An event of a running import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImportProgress {
    /// `done` of the file's `rows` have been processed.
    Progress { done: u64, rows: u64 },
    /// A row was not stored. `row` is its text.
    Rejected {
        #[serde(flatten)]
        error: RowError,
        row: String,
    },
}

/// An import that is ready to store rows: its file passed the first pass, and its bucket exists.
pub struct Import {
    imports: Imports,
    /// The lease of the scheduled task that runs this import, if any. It ensures that no other node
    /// runs the same task.
    lease: Option<LeaseWatch>,
    caller: Caller,
    bucket: Bucket,
    options: ImportOptions,
    file: File,
    scan: FileScan,
    report: ImportReport,
    permit: Permit,
}

/// Imports files, for API requests and for sources (tasks that fetch a file and import it).
#[derive(Clone)]
pub struct Imports {
    pub control: Arc<Control>,
    pub kv: Keys,
    pub disk: Arc<DataDisk>,
    pub permits: Arc<Permits>,
}

/// A file that passed the first pass. No bucket has been created or written yet.
pub struct ScannedFile {
    options: ImportOptions,
    file: File,
    scan: FileScan,
    permit: Permit,
}

/// The digests (hashes) of a file's keys, and the file's row counts.
pub struct FileKeys {
    pub row_count: u64,
    pub rejected_count: u64,
    digest_seed: u64,
    key_digests: HashSet<u64>,
}

impl FileKeys {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.key_digests
            .contains(&xxh3_64_with_seed(key, self.digest_seed))
    }
}

impl ScannedFile {
    /// Checks whether importing the file would remove a column from the rows stored in `bucket`. If
    /// so, returns a description of the column changes.
    pub async fn describe_lost_column(
        &self,
        imports: &Imports,
        bucket_name: &str,
        bucket: &Bucket,
        file_keys: &FileKeys,
    ) -> Result<Option<String>, NodeError> {
        let FileScan {
            sample, columns, ..
        } = &self.scan;
        let drift = match sample
            .compare(&imports.kv, bucket_name, &bucket.csv_columns)
            .await?
        {
            Some(drift) if drift.loses_column => Some(drift),
            Some(_) | None => {
                drift::find_lost_column(
                    &imports.kv,
                    bucket,
                    columns,
                    self.options.parse_options.key.is_none(),
                    |key| file_keys.contains(key),
                )
                .await?
            }
        };
        Ok(drift.map(|drift| drift.description))
    }

    pub fn take_file_keys(&mut self) -> FileKeys {
        let FileScan {
            row_count,
            rejected_count,
            digest_seed,
            ..
        } = self.scan;
        FileKeys {
            row_count,
            rejected_count,
            digest_seed,
            key_digests: std::mem::take(&mut self.scan.key_digests),
        }
    }
}

impl Imports {
    pub fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            kv,
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
        }
    }

    /// Receives a file, checks it, and creates the bucket if it is missing. Stores no rows.
    pub async fn begin(
        &self,
        caller: &Caller,
        bucket_name: &str,
        options: ImportOptions,
        body: BodyChunks,
    ) -> Result<Import, NodeError> {
        check_bucket_name(bucket_name)
            .map_err(|error| NodeError::Control(Refused::BadName(error.to_string())))?;
        self.control.view().check_writable(bucket_name)?;
        self.control.state().check_not_file_bucket(bucket_name)?;
        self.control
            .state()
            .check_holds_no_app_objects(bucket_name)?;

        // Fail before the upload if the node already runs its maximum number of long jobs. Release
        // the permit at once, so that a slow upload does not hold it.
        drop(self.permits.acquire_long_job()?);
        let file = self.disk.spool_to_file(body).await;
        // Check access before returning an upload error. The upload may have been aborted because
        // access was revoked.
        self.control.recheck_access(caller)?;
        let mut scanned_file = self.scan_file(file?, options).await?;
        // Free the key digests. Only a mirror (a scheduled import that deletes the keys missing
        // from its file) needs them.
        drop(scanned_file.take_file_keys());

        // Check again that the bucket is writable. A mirror may have started to use the bucket
        // during the upload, and a mirror's bucket is read-only for other writers.
        self.control.view().check_writable(bucket_name)?;
        let import = self
            .prepare(caller, bucket_name, scanned_file, None)
            .await?;
        // Write the audit entry before the first row, so that no import goes unrecorded.
        self.control
            .record_audit(
                caller,
                AuditAction::WriteData.on_resource(ResourceKind::Bucket, bucket_name),
                format!("imports into bucket `{bucket_name}`"),
            )
            .await?;
        Ok(import)
    }

    /// The first pass: unpacks and validates the file without changing anything.
    pub async fn scan_file(
        &self,
        file: File,
        options: ImportOptions,
    ) -> Result<ScannedFile, FileRefusal> {
        let permit = self.permits.acquire_long_job()?;
        let parse_options = options.parse_options;
        let disk = Arc::clone(&self.disk);
        let first_pass = worker::run_blocking("reading a file", move || {
            let unpack::UnpackedFile {
                file,
                parse_options,
                notes,
            } = unpack::unpack(file, parse_options, &disk)?;
            let scan_result = FileScan::scan_any_layout(&file, parse_options);
            Ok((file, notes, scan_result))
        });
        let (file, notes, scan_result) = first_pass.await?;
        let (parse_options, mut scan) = scan_result?;
        scan.layout_notes.splice(..0, notes);

        let options = ImportOptions {
            parse_options,
            ..options
        };
        scan.check(&options.parse_options)?;
        Ok(ScannedFile {
            options,
            file,
            scan,
            permit,
        })
    }

    /// Creates the bucket if it is missing, and returns the import, ready to run. With a task's
    /// `lease`, the import writes only while that lease is valid.
    pub async fn prepare(
        &self,
        caller: &Caller,
        bucket_name: &str,
        scanned_file: ScannedFile,
        lease: Option<LeaseWatch>,
    ) -> Result<Import, NodeError> {
        let ScannedFile {
            options,
            file,
            scan,
            permit,
        } = scanned_file;
        let bucket_creator = caller.based_on(self.control.state());
        let is_bucket_created = match self.control.view_with_bucket(bucket_name).await {
            Ok(_) => false,
            Err(_missing) if caller.has_restricted_access() => {
                let reason = format!(
                    "bucket `{bucket_name}` does not exist, and a limited token cannot create it"
                );
                return Err(caller.outside_areas_error(&reason));
            }
            Err(_missing) if scan.bucket_options().kind == Some(Kind::Register) => {
                let reason = "this is the export of a register, and an import could make its fences repeat; nothing was \
                    stored; restore a backup instead, or first create a bucket of another kind";
                return Err(NodeError::Unprocessable(reason.to_owned()));
            }
            Err(_missing) if scan.bucket_options().kind == Some(Kind::Queue) => {
                let reason = "this is the export of a queue; nothing was stored; restore a backup instead, or first \
                    create a bucket of another kind";
                return Err(NodeError::Unprocessable(reason.to_owned()));
            }
            Err(_missing) => match self
                .control
                .put_bucket(&bucket_creator, bucket_name, scan.bucket_options())
                .await
            {
                // A concurrent request has just created the bucket, so keep its definition.
                Err(error) if error.is_concurrent_change() => false,
                result => result?,
            },
        };

        let view = self.control.view_with_bucket(bucket_name).await?;
        view.check_accepts_plain_writes(bucket_name)?;
        view.state.check_holds_no_app_objects(bucket_name)?;
        let bucket = view.value_bucket(bucket_name)?.clone();
        let report = ImportReport {
            bucket: bucket_name.to_owned(),
            is_bucket_created,
            notes: scan.notes(),
            ..ImportReport::default()
        };
        Ok(Import {
            imports: self.clone(),
            lease,
            caller: caller.clone(),
            bucket,
            options,
            file,
            scan,
            report,
            permit,
        })
    }
}

impl Import {
    /// Stores the rows and waits until they are durable. Dropping the receiver of `progress_tx`
    /// ends the import. After an error, the earlier rows remain stored, and repeating the import
    /// resumes it.
    pub async fn run(
        self,
        progress_tx: mpsc::Sender<ImportProgress>,
    ) -> Result<ImportReport, NodeError> {
        let Self {
            imports,
            lease,
            caller,
            bucket,
            options,
            file,
            scan,
            mut report,
            permit,
        } = self;
        let merged_columns = merge_columns(&bucket.csv_columns, &scan.columns);
        let bucket_name = report.bucket.clone();
        let on_existing_key = options.on_existing_key;
        if matches!(on_existing_key, ExistingValuePolicy::Replace) && !report.is_bucket_created {
            match scan
                .sample
                .compare(&imports.kv, &bucket_name, &bucket.csv_columns)
                .await
            {
                Ok(drift) => report.columns = drift.map(|drift| drift.description),
                Err(error) => report.notes.push(format!(
                    "the columns were not compared with the stored ones: {error}"
                )),
            }
        }

        let parse_options = options.parse_options;
        let writer = ImportWriter::new(
            imports.kv,
            bucket,
            on_existing_key,
            report,
            ProgressReporter::new(progress_tx, scan.row_count),
        )
        .with_lease(lease);
        let second_pass = worker::run_blocking("importing", move || {
            let _permit = permit;
            store_all_rows(writer, &scan, &file, &parse_options)
        });
        let report = second_pass.await?;

        let to_unfinished_error = |error| NodeError::ImportUnfinished(Box::new(error));
        if let Some(column_changes) = &report.columns {
            imports
                .control
                .record_audit(
                    &caller,
                    AuditAction::ChangeColumns.on_resource(ResourceKind::Bucket, &bucket_name),
                    format!("changes the columns of bucket `{bucket_name}`: {column_changes}"),
                )
                .await
                .map_err(to_unfinished_error)?;
        }
        if let Some(columns) = merged_columns
            && report.stored + report.unchanged > 0
        {
            imports
                .control
                .submit(
                    &caller,
                    Command::SetColumns {
                        bucket: bucket_name,
                        columns,
                    },
                )
                .await
                .map_err(to_unfinished_error)?;
        }
        Ok(report)
    }

    /// Like [`Import::run`], without progress events.
    pub async fn run_without_progress(self) -> Result<ImportReport, NodeError> {
        let (progress_tx, mut events) = mpsc::channel(1);
        let discard_events = async { while events.recv().await.is_some() {} };
        tokio::join!(self.run(progress_tx), discard_events).0
    }
}

/// Appends a file's new columns to the bucket's columns. Returns `None` if no column is new.
fn merge_columns(bucket_columns: &[String], file_columns: &[String]) -> Option<Vec<String>> {
    let new_columns: Vec<_> = file_columns
        .iter()
        .filter(|column| !bucket_columns.contains(column))
        .cloned()
        .collect();
    if new_columns.is_empty() {
        return None;
    }

    let merged = [bucket_columns, &new_columns].concat();
    // If the merged list exceeds the limits for a header row, record only this file's columns. An
    // export finds the other columns by scanning the values.
    let is_within_limits = rows::check_header(&merged).is_ok();
    Some(if is_within_limits {
        merged
    } else {
        file_columns.to_vec()
    })
}

fn open_rows<'f>(
    mut file: &'f File,
    parse_options: &ParseOptions,
) -> io::Result<Rows<Box<dyn io::Read + 'f>>> {
    file.rewind()?;
    Rows::open(
        compressed::gunzip_reader(file)?,
        parse_options,
        WallTime::now().as_millis(),
    )
}

/// The result of the first pass.
#[derive(Default)]
struct FileScan {
    row_count: u64,
    rejected_count: u64,
    first_error: Option<RowError>,
    columns: Vec<String>,
    /// If the file is a Ringfort export, the definition of the exported bucket.
    source_bucket: Option<exported::SourceBucket>,
    /// Whether any key has several concurrent values (siblings).
    has_siblings: bool,
    /// Some rows of the file, to compare with the stored rows and so detect changed columns.
    sample: drift::Sample,
    /// The seed of the key digests (hashes). It is random, so that a hash collision does not recur
    /// in the next import.
    digest_seed: u64,
    /// The digests of all keys.
    key_digests: HashSet<u64>,
    /// Maps the digest of each repeated key to the row number and line number of its last
    /// occurrence. The line number alone is not enough, because one line may hold several rows.
    repeated_keys: HashMap<u64, (u64, u64)>,
    /// The line number and the key of the first row that repeats an earlier row's key.
    first_repeated_key: Option<(u64, String)>,
    /// The number of keys with leading or trailing spaces, and the line of the first such key.
    space_padded_keys: Option<(u64, u64)>,
    /// Notes for the report about the file's layout, such as which sheet was read and where the
    /// header is.
    layout_notes: Vec<String>,
}

impl FileScan {
    /// Runs the first pass. If the file is a single JSON object that is not a row itself, looks for
    /// an array of rows inside that object. Returns the parse options for the second pass, and the
    /// scan.
    fn scan_any_layout(
        file: &File,
        parse_options: ParseOptions,
    ) -> Result<(ParseOptions, Self), FileRefusal> {
        let direct_scan = Self::scan(file, &parse_options);
        let key_spec = parse_options.key.as_deref();
        let may_be_wrapper_object = match &direct_scan {
            Ok(scan) => {
                scan.row_count == 1
                    && (scan.rejected_count == 1 || key_spec == Some(columns::ROW_NUMBER_COLUMN))
            }
            Err(_refusal) => key_spec.is_none(),
        };
        if parse_options.format != Format::Ndjson
            || !may_be_wrapper_object
            || key_spec.is_some_and(|key_spec| key_spec.contains(wrapper::ARRAY_PATH_SEPARATOR))
        {
            return Ok((parse_options, direct_scan?));
        }

        let open_text_at_start = || {
            let mut file = file;
            file.rewind()?;
            rows::open_text(compressed::gunzip_reader(file)?, &parse_options).map(|(text, _)| text)
        };
        let Some(key_spec) = wrapper::find_nested_key(open_text_at_start, key_spec)
            .map_err(|error| FileRefusal::unreadable(&error))?
        else {
            return Ok((parse_options, direct_scan?));
        };

        let note = format!(
            "the file is one object, so the rows inside it were read, as with `--key '{key_spec}'`"
        );
        let parse_options = ParseOptions {
            key: Some(key_spec),
            ..parse_options
        };
        let mut scan = Self::scan(file, &parse_options)?;
        scan.layout_notes.push(note);
        Ok((parse_options, scan))
    }

    /// Runs the first pass exactly as `parse_options` specifies, without searching for nested rows.
    fn scan(file: &File, parse_options: &ParseOptions) -> Result<Self, FileRefusal> {
        let to_refusal = |error: io::Error| FileRefusal::unreadable(&error);
        let mut rows = open_rows(file, parse_options).map_err(to_refusal)?;
        let digest_seed = rng::nonzero_u64().map_err(NodeError::io("reading a file"))?;
        let mut scan = Self {
            columns: rows.columns().to_vec(),
            digest_seed,
            ..Self::default()
        };

        let mut seen_digests = HashSet::new();
        while let Some(ImportRow { line, entry }) = rows.next_row().map_err(to_refusal)? {
            scan.row_count += 1;
            match entry {
                Ok(entry) => scan.add_entry(line, &entry, &mut seen_digests),
                Err((column, reason)) => {
                    scan.rejected_count += 1;
                    scan.first_error.get_or_insert(RowError {
                        line,
                        column,
                        reason,
                    });
                }
            }
        }

        scan.key_digests = seen_digests;
        scan.layout_notes = rows.notes();
        if let ([first_column, _, ..], None) = (scan.columns.as_slice(), &parse_options.key) {
            scan.layout_notes.push(format!(
                "the keys are from the first column, `{first_column}`; `--key` chooses another"
            ));
        }
        scan.source_bucket = rows.take_source_bucket();
        Ok(scan)
    }

    fn add_entry(&mut self, line: u64, entry: &ImportEntry, seen_digests: &mut HashSet<u64>) {
        self.has_siblings |= entry.values.len() > 1;
        let key = entry.key.as_bytes();
        let digest = self.key_digest(key);
        self.sample.add_candidate(digest, entry);

        if !seen_digests.insert(digest) {
            self.repeated_keys.insert(digest, (self.row_count, line));
            self.first_repeated_key
                .get_or_insert_with(|| (line, key.escape_ascii().to_string()));
        }
        if key.trim_ascii() != key {
            self.space_padded_keys.get_or_insert((0, line)).0 += 1;
        }
    }

    fn key_digest(&self, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.digest_seed)
    }

    /// Refuses a file with too few valid rows. If the user chose no key column, also refuses
    /// repeated keys, because they suggest that the default (the first column) is wrong.
    fn check(&self, parse_options: &ParseOptions) -> Result<(), FileRefusal> {
        if let Some(RowError {
            line,
            column,
            reason,
        }) = &self.first_error
            && let Some(message_suffix) = rows::too_few_valid_message(
                self.row_count,
                self.rejected_count,
                parse_options.format,
            )
        {
            let message = format!(
                "line {line}, column {column}: {reason}{message_suffix}; nothing was stored"
            );
            let summary = format!(
                "{} of its {} rows are invalid, the first in line {line}",
                self.rejected_count, self.row_count
            );
            return Err(FileRefusal::unsuitable(message, summary));
        }

        match (&self.first_repeated_key, self.columns.split_first()) {
            (Some((line, key)), Some((first_column, other_columns)))
                if parse_options.key.is_none() =>
            {
                let other_columns = other_columns.join(", ");
                let message = format!(
                    "the first column, `{first_column}`, is not unique: line {line} repeats `{key}`; nothing was stored. \
                     Choose the column with the keys (`--key`): {other_columns}. `--key A,B` joins several columns, and \
                     `--key :row` numbers the rows. If you choose `{first_column}`, the last row of each key is stored"
                );
                let summary =
                    format!("no key is set, and line {line} repeats a value of the first column");
                Err(FileRefusal::unsuitable(message, summary))
            }
            _ => Ok(()),
        }
    }

    /// The options for creating a missing bucket.
    fn bucket_options(&self) -> BucketOptions {
        let kind = if self.has_siblings {
            Kind::Siblings
        } else {
            Kind::Lww
        };
        match &self.source_bucket {
            None => BucketOptions {
                kind: Some(kind),
                ..BucketOptions::default()
            },
            Some(exported::SourceBucket {
                definition:
                    Definition {
                        kind,
                        n,
                        r,
                        w,
                        ttl_ms,
                        class,
                    },
                strong_fields,
                partition_by,
            }) => BucketOptions {
                strong_fields: Some(strong_fields.clone()),
                partition_by: Some(*partition_by),
                kind: Some(*kind),
                n: Some(*n),
                r: Some(*r),
                w: Some(*w),
                ttl_ms: Some(*ttl_ms),
                class: Some(*class),
            },
        }
    }

    fn notes(&self) -> Vec<String> {
        let padded_keys_note = self.space_padded_keys.map(|(count, line)| {
            format!("{count} keys begin or end with a space and are stored so; the first is in line {line}")
        });
        self.layout_notes
            .iter()
            .cloned()
            .chain(padded_keys_note)
            .collect()
    }
}

/// The second pass: stores the rows, and reports those that are invalid or replaced by a later row.
fn store_all_rows(
    mut writer: ImportWriter,
    scan: &FileScan,
    file: &File,
    parse_options: &ParseOptions,
) -> Result<ImportReport, NodeError> {
    let mut rows =
        open_rows(file, parse_options).map_err(|error| FileRefusal::unreadable(&error))?;
    let mut row_number = 0;
    while let Some(ImportRow { line, entry }) = rows
        .next_row()
        .map_err(|error| FileRefusal::unreadable(&error))?
    {
        row_number += 1;
        let row_text = || rows.last_row_text();
        match entry {
            Ok(entry) => match scan
                .repeated_keys
                .get(&scan.key_digest(entry.key.as_bytes()))
            {
                Some((last_row_number, last_line)) if *last_row_number != row_number => {
                    writer.record_replaced_row(line, *last_line, &row_text)?
                }
                Some(_) | None => writer.import_entry(line, entry, &row_text)?,
            },
            Err((column, reason)) => writer.record_invalid_row(
                RowError {
                    line,
                    column,
                    reason,
                },
                &row_text,
            )?,
        }
    }
    writer.finish()
}

/// Whether a file is valid text in UTF-8, or in the encoding of its byte order mark. Does blocking
/// I/O.
pub fn is_unicode_text(mut file: &File) -> io::Result<bool> {
    file.rewind()?;
    let decompressed =
        compressed::ImportLimit::for_file_size(file.metadata()?.len()).gunzip_reader(file)?;
    // An error that is unrelated to the encoding also counts as invalid text. The import reports
    // that error later, when it reads the file again.
    Ok(text::TextReader::open(decompressed, None)
        .and_then(|mut text| io::copy(&mut text, &mut io::sink()))
        .is_ok())
}

/// For the fuzzer: parses a file without a node. Panics if a row of a CSV file, or of a file read
/// with `key`, yields a value that is not valid JSON.
pub fn fuzz_rows(bytes: &[u8], format: Format, key: Option<&str>) {
    let key_spec = key.map(str::to_owned);
    let parse_options = ParseOptions {
        format,
        key: key_spec,
        encoding: None,
        separator: None,
        sheet: None,
        skip_lines: None,
        table_options: Default::default(),
    };
    if format == Format::Ndjson {
        let _ignored_result = wrapper::find_nested_key(|| Ok(bytes), key);
    }

    let Ok(mut rows) = Rows::open(bytes, &parse_options, 0) else {
        return;
    };
    while let Ok(Some(row)) = rows.next_row() {
        for value in row.entry.into_iter().flat_map(|entry| entry.values) {
            if let Action::Put {
                content_type, body, ..
            } = value
                && (format == Format::Csv || key.is_some())
            {
                let json = serde_json::from_slice::<&serde_json::value::RawValue>(&body.0);
                assert!(
                    content_type == "application/json" && json.is_ok(),
                    "a row is one JSON value"
                );
            }
        }
    }
}

/// For the fuzzer: parses `bytes` as each kind of XML file in an `.xlsx` archive, and as a
/// spreadsheet number format.
pub fn fuzz_workbook_parts(bytes: &[u8]) {
    archive::check_limits_in_all_roles(bytes);
    let _code = digits::format_as_code("2035", &String::from_utf8_lossy(bytes));
}
