//! Imports the rows of a file into a bucket, one key per row. The whole upload goes into an
//! anonymous file, which is read twice. The first pass changes nothing, and refuses a file that
//! cannot be read to its end or would silently lose rows.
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
use ringfort_kv::row_write::ExistingRow;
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
use ringfort_runtime::disk::{DataDisk, Pieces};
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
    pub shape: ParseOptions,
    /// What happens to keys that have a value.
    pub existing: ExistingRow,
}

/// A row that was not stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RowError {
    /// The line number, from 1 and counting the header.
    pub line: u64,
    /// CSV: the field, from 1. NDJSON: the character, from 1.
    pub column: u64,
    pub reason: String,
}

/// The result of an import. Each row counts in exactly one of `stored`, `unchanged`, `rejected`,
/// `replaced` and `expired`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ImportReport {
    pub bucket: String,
    /// The import created the bucket.
    pub bucket_made: bool,
    pub rows: u64,
    /// Rows written durably.
    pub stored: u64,
    /// How many of the `stored` rows replaced another value.
    #[serde(skip)]
    pub changed: u64,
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
    /// The first rejected or replaced rows.
    pub errors: Vec<RowError>,
    /// Other remarks about the file.
    #[serde(default)]
    pub notes: Vec<String>,
    /// How the file's columns differ from those of the rows that it replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<String>,
}

/// An event of a running import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImportProgress {
    Progress {
        done: u64,
        rows: u64,
    },
    Rejected {
        #[serde(flatten)]
        error: RowError,
        row: String,
    },
}

/// An import that is ready to store rows: its file passed the first pass, and its bucket exists.
pub struct Import {
    imports: Imports,
    /// The lease of the task that runs this import, if a task does.
    lease: Option<LeaseWatch>,
    caller: Caller,
    bucket: Bucket,
    options: ImportOptions,
    file: File,
    survey: Survey,
    report: ImportReport,
    permit: Permit,
}

/// Imports files, for API requests and for sources (tasks that fetch a file and import it).
#[derive(Clone)]
pub struct Imports {
    pub control: Arc<Control>,
    pub keys: Keys,
    pub disk: Arc<DataDisk>,
    pub permits: Arc<Permits>,
}

/// A file that passed the first pass. Nothing has changed yet.
pub struct SurveyedFile {
    options: ImportOptions,
    file: File,
    survey: Survey,
    permit: Permit,
}

/// The digests of a file's keys.
pub struct FileKeys {
    pub rows: u64,
    pub rejected: u64,
    seed: u64,
    digests: HashSet<u64>,
}

impl FileKeys {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.digests.contains(&xxh3_64_with_seed(key, self.seed))
    }
}

impl SurveyedFile {
    /// Describes the changed columns, if the file would take one out of the stored rows of bucket
    /// `name`.
    pub async fn lost_column(
        &self,
        imports: &Imports,
        name: &str,
        bucket: &Bucket,
        keys: &FileKeys,
    ) -> Result<Option<String>, NodeError> {
        let Survey {
            sample, columns, ..
        } = &self.survey;
        let drift = match sample.compare(&imports.keys, name, &bucket.columns).await? {
            Some(drift) if drift.loses_column => Some(drift),
            Some(_) | None => {
                drift::find_lost_column(
                    &imports.keys,
                    bucket,
                    columns,
                    self.options.shape.key.is_none(),
                    |key| keys.contains(key),
                )
                .await?
            }
        };
        Ok(drift.map(|drift| drift.text))
    }

    pub fn take_keys(&mut self) -> FileKeys {
        let Survey {
            rows,
            rejected,
            seed,
            ..
        } = self.survey;
        FileKeys {
            rows,
            rejected,
            seed,
            digests: std::mem::take(&mut self.survey.digests),
        }
    }
}

impl Imports {
    pub fn new(runtime: &Runtime, keys: Keys) -> Self {
        Self {
            control: runtime.control.clone(),
            keys,
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
        }
    }

    /// Receives a file, checks it, and creates the bucket if it is missing. Stores no rows.
    pub async fn begin(
        &self,
        caller: &Caller,
        name: &str,
        options: ImportOptions,
        body: Pieces,
    ) -> Result<Import, NodeError> {
        check_bucket_name(name)
            .map_err(|error| NodeError::Control(Refused::BadName(error.to_string())))?;
        self.control.view().check_writable(name)?;
        self.control.state().check_no_files(name)?;
        self.control.state().check_no_objects(name)?;

        // Refuse early if busy, but do not hold a permit during a slow upload.
        drop(self.permits.long_job()?);
        let file = self.disk.spool_to_file(body).await;
        // Check access before the upload's result, because revoked access may be why the upload was
        // aborted.
        self.control.recheck_access(caller)?;
        let mut surveyed = self.survey(file?, options).await?;
        // Free the key digests. Only a mirroring source needs them, to delete the keys that its
        // file lacks.
        drop(surveyed.take_keys());

        // Check again, because a source may have begun to mirror into the bucket during the upload.
        self.control.view().check_writable(name)?;
        let import = self.prepare(caller, name, surveyed, None).await?;
        // Write the audit entry before the first row, so that no import goes unrecorded.
        self.control
            .record_audit(
                caller,
                AuditAction::WriteData.on(ResourceKind::Bucket, name),
                format!("imports into bucket `{name}`"),
            )
            .await?;
        Ok(import)
    }

    /// The first pass: unpacks and validates the file without changing anything.
    pub async fn survey(
        &self,
        file: File,
        options: ImportOptions,
    ) -> Result<SurveyedFile, FileRefusal> {
        let permit = self.permits.long_job()?;
        let shape = options.shape;
        let disk = Arc::clone(&self.disk);
        let read = worker::block("reading a file", move || {
            let unpack::UnpackedFile { file, shape, notes } = unpack::unpack(file, shape, &disk)?;
            let scanned = Survey::scan_any_layout(&file, shape);
            Ok((file, notes, scanned))
        });
        let (file, notes, scanned) = read.await?;
        let (shape, mut survey) = scanned?;
        survey.layout_notes.splice(..0, notes);

        let options = ImportOptions { shape, ..options };
        survey.check(&options.shape)?;
        Ok(SurveyedFile {
            options,
            file,
            survey,
            permit,
        })
    }

    /// Creates the bucket if it is missing. With a lease, the import writes only while the lease is
    /// valid.
    pub async fn prepare(
        &self,
        caller: &Caller,
        name: &str,
        surveyed: SurveyedFile,
        lease: Option<LeaseWatch>,
    ) -> Result<Import, NodeError> {
        let SurveyedFile {
            options,
            file,
            survey,
            permit,
        } = surveyed;
        let creator = caller.based_on(self.control.state());
        let created = match self.control.view_with_bucket(name).await {
            Ok(_) => false,
            Err(_missing) if caller.is_limited() => {
                let why =
                    format!("bucket `{name}` does not exist, and a limited token cannot create it");
                return Err(caller.out_of_reach(&why));
            }
            Err(_missing) if survey.bucket_options().kind == Some(Kind::Register) => {
                let why = "this is the export of a register, and an import could make its fences repeat; nothing was \
                    stored; restore a backup instead, or first create a bucket of another kind";
                return Err(NodeError::Unsuitable(why.to_owned()));
            }
            Err(_missing) if survey.bucket_options().kind == Some(Kind::Queue) => {
                let why = "this is the export of a queue; nothing was stored; restore a backup instead, or first \
                    create a bucket of another kind";
                return Err(NodeError::Unsuitable(why.to_owned()));
            }
            Err(_missing) => match self
                .control
                .put_bucket(&creator, name, survey.bucket_options())
                .await
            {
                // Somebody else has just created it, and their definition stays.
                Err(error) if error.is_concurrent_change() => false,
                result => result?,
            },
        };

        let view = self.control.view_with_bucket(name).await?;
        view.check_takes_values(name)?;
        view.state.check_no_objects(name)?;
        let bucket = view.named(name)?.clone();
        let report = ImportReport {
            bucket: name.to_owned(),
            bucket_made: created,
            notes: survey.notes(),
            ..ImportReport::default()
        };
        Ok(Import {
            imports: self.clone(),
            lease,
            caller: caller.clone(),
            bucket,
            options,
            file,
            survey,
            report,
            permit,
        })
    }
}

impl Import {
    /// Stores the rows and waits until they are durable. Dropping the receiver of `to` ends the
    /// import. After an error the earlier rows are stored, and repeating the import resumes it.
    pub async fn run(self, to: mpsc::Sender<ImportProgress>) -> Result<ImportReport, NodeError> {
        let Self {
            imports,
            lease,
            caller,
            bucket,
            options,
            file,
            survey,
            mut report,
            permit,
        } = self;
        let columns = merge_columns(&bucket.columns, &survey.columns);
        let name = report.bucket.clone();
        let existing = options.existing;
        if matches!(existing, ExistingRow::Replace) && !report.bucket_made {
            match survey
                .sample
                .compare(&imports.keys, &name, &bucket.columns)
                .await
            {
                Ok(drift) => report.columns = drift.map(|drift| drift.text),
                Err(error) => report.notes.push(format!(
                    "the columns were not compared with the stored ones: {error}"
                )),
            }
        }

        let shape = options.shape;
        let storing = ImportWriter::new(
            imports.keys,
            bucket,
            existing,
            report,
            ProgressReporter::new(to, survey.rows),
        )
        .with_lease(lease);
        let stored = worker::block("importing", move || {
            let _permit = permit;
            store_all(storing, &survey, &file, &shape)
        });
        let report = stored.await?;

        if let Some(columns) = &report.columns {
            imports
                .control
                .record_audit(
                    &caller,
                    AuditAction::ChangeColumns.on(ResourceKind::Bucket, &name),
                    format!("changes the columns of bucket `{name}`: {columns}"),
                )
                .await?;
        }
        if let Some(columns) = columns
            && report.stored + report.unchanged > 0
        {
            imports
                .control
                .submit(
                    &caller,
                    Command::SetColumns {
                        bucket: name,
                        columns,
                    },
                )
                .await?;
        }
        Ok(report)
    }

    /// Like [`Import::run`], without progress events.
    pub async fn run_without_progress(self) -> Result<ImportReport, NodeError> {
        let (to, mut events) = mpsc::channel(1);
        let discard = async { while events.recv().await.is_some() {} };
        tokio::join!(self.run(to), discard).0
    }
}

/// Appends a file's new columns to those of the bucket. Returns `None` if there are none.
fn merge_columns(known: &[String], new: &[String]) -> Option<Vec<String>> {
    let more: Vec<_> = new
        .iter()
        .filter(|column| !known.contains(column))
        .cloned()
        .collect();
    if more.is_empty() {
        return None;
    }

    let all = [known, &more].concat();
    // If the union exceeds the header limits, record only this file's columns. An export discovers
    // the others itself.
    let fits = rows::check_header(&all).is_ok();
    Some(if fits { all } else { new.to_vec() })
}

fn open_rows<'f>(
    mut file: &'f File,
    shape: &ParseOptions,
) -> io::Result<Rows<Box<dyn io::Read + 'f>>> {
    file.rewind()?;
    Rows::open(
        compressed::gunzipped(file)?,
        shape,
        WallTime::now().as_millis(),
    )
}

/// The result of the first pass.
#[derive(Default)]
struct Survey {
    rows: u64,
    rejected: u64,
    first_error: Option<RowError>,
    columns: Vec<String>,
    /// The definition of the bucket that an export came from.
    definition: Option<exported::SourceBucket>,
    has_siblings: bool,
    sample: drift::Sample,
    /// The seed of the key digests. It is random, so that a collision does not recur in the next
    /// import.
    seed: u64,
    /// The digests of all keys.
    digests: HashSet<u64>,
    /// The row number and line of the last row of each repeated key, by digest. One line may hold
    /// several rows.
    repeated: HashMap<u64, (u64, u64)>,
    /// The first line that repeats a key, and that key.
    first_repeated: Option<(u64, String)>,
    /// The number of keys with surrounding spaces, and the line of the first.
    padded_keys: Option<(u64, u64)>,
    /// Which sheet was read, and where its header is.
    layout_notes: Vec<String>,
}

impl Survey {
    /// Runs the first pass. If the file is one JSON object that is not itself a row, searches it
    /// for an array of rows. Returns the shape with which the second pass must read the file.
    fn scan_any_layout(
        file: &File,
        shape: ParseOptions,
    ) -> Result<(ParseOptions, Self), FileRefusal> {
        let plain = Self::scan(file, &shape);
        let key = shape.key.as_deref();
        let is_one_object = match &plain {
            Ok(survey) => {
                survey.rows == 1 && (survey.rejected == 1 || key == Some(columns::ROW_NUMBER))
            }
            Err(_no_export) => key.is_none(),
        };
        if shape.format != Format::Ndjson
            || !is_one_object
            || key.is_some_and(|key| key.contains(wrapper::ARRAY_PATH_SEPARATOR))
        {
            return Ok((shape, plain?));
        }

        let open = || {
            let mut file = file;
            file.rewind()?;
            rows::open_text(compressed::gunzipped(file)?, &shape).map(|(text, _)| text)
        };
        let Some(key) =
            wrapper::find_nested_key(open, key).map_err(|error| FileRefusal::unreadable(&error))?
        else {
            return Ok((shape, plain?));
        };

        let note = format!(
            "the file is one object, so the rows inside it were read, as with `--key '{key}'`"
        );
        let shape = ParseOptions {
            key: Some(key),
            ..shape
        };
        let mut survey = Self::scan(file, &shape)?;
        survey.layout_notes.push(note);
        Ok((shape, survey))
    }

    /// Runs the first pass, reading the file only as `shape` specifies.
    fn scan(file: &File, shape: &ParseOptions) -> Result<Self, FileRefusal> {
        let failed = |error: io::Error| FileRefusal::unreadable(&error);
        let mut rows = open_rows(file, shape).map_err(failed)?;
        let seed = rng::nonzero_u64().map_err(NodeError::io("reading a file"))?;
        let mut survey = Self {
            columns: rows.columns().to_vec(),
            seed,
            ..Self::default()
        };

        let mut seen = HashSet::new();
        while let Some(ImportRow { line, entry }) = rows.next_row().map_err(failed)? {
            survey.rows += 1;
            match entry {
                Ok(entry) => survey.add_entry(line, &entry, &mut seen),
                Err((column, reason)) => {
                    survey.rejected += 1;
                    survey.first_error.get_or_insert(RowError {
                        line,
                        column,
                        reason,
                    });
                }
            }
        }

        survey.digests = seen;
        survey.layout_notes = rows.notes();
        if let ([first, _, ..], None) = (survey.columns.as_slice(), &shape.key) {
            survey.layout_notes.push(format!(
                "the keys are from the first column, `{first}`; `--key` chooses another"
            ));
        }
        survey.definition = rows.take_definition();
        Ok(survey)
    }

    fn add_entry(&mut self, line: u64, entry: &ImportEntry, seen: &mut HashSet<u64>) {
        self.has_siblings |= entry.values.len() > 1;
        let key = entry.key.as_bytes();
        let digest = self.digest(key);
        self.sample.offer(digest, entry);

        if !seen.insert(digest) {
            self.repeated.insert(digest, (self.rows, line));
            self.first_repeated
                .get_or_insert_with(|| (line, key.escape_ascii().to_string()));
        }
        if key.trim_ascii() != key {
            self.padded_keys.get_or_insert((0, line)).0 += 1;
        }
    }

    fn digest(&self, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.seed)
    }

    /// Refuses a file with too few valid rows, or whose default key column is not unique.
    fn check(&self, shape: &ParseOptions) -> Result<(), FileRefusal> {
        if let Some(RowError {
            line,
            column,
            reason,
        }) = &self.first_error
            && let Some(others) =
                rows::too_few_valid_message(self.rows, self.rejected, shape.format)
        {
            let message =
                format!("line {line}, column {column}: {reason}{others}; nothing was stored");
            let summary = format!(
                "{} of its {} rows are invalid, the first in line {line}",
                self.rejected, self.rows
            );
            return Err(FileRefusal::unsuitable(message, summary));
        }

        match (&self.first_repeated, self.columns.split_first()) {
            (Some((line, key)), Some((first, others))) if shape.key.is_none() => {
                let others = others.join(", ");
                let message = format!(
                    "the first column, `{first}`, is not unique: line {line} repeats `{key}`; nothing was stored. \
                     Choose the column with the keys (`--key`): {others}. `--key A,B` joins several columns, and \
                     `--key :row` numbers the rows. If you choose `{first}`, the last row of each key is stored"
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
        match &self.definition {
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
        let padded_keys = self.padded_keys.map(|(count, line)| {
            format!("{count} keys begin or end with a space and are stored so; the first is in line {line}")
        });
        self.layout_notes
            .iter()
            .cloned()
            .chain(padded_keys)
            .collect()
    }
}

/// The second pass: stores the rows, and reports those that are invalid or replaced by a later row.
fn store_all(
    mut storing: ImportWriter,
    survey: &Survey,
    file: &File,
    shape: &ParseOptions,
) -> Result<ImportReport, NodeError> {
    let mut rows = open_rows(file, shape).map_err(|error| FileRefusal::unreadable(&error))?;
    let mut number = 0;
    while let Some(ImportRow { line, entry }) = rows
        .next_row()
        .map_err(|error| FileRefusal::unreadable(&error))?
    {
        number += 1;
        let text = || rows.text();
        match entry {
            Ok(entry) => match survey.repeated.get(&survey.digest(entry.key.as_bytes())) {
                Some((last, at)) if *last != number => {
                    storing.record_replaced_row(line, *at, &text)?
                }
                Some(_) | None => storing.import_entry(line, entry, &text)?,
            },
            Err((column, reason)) => storing.record_invalid_row(
                RowError {
                    line,
                    column,
                    reason,
                },
                &text,
            )?,
        }
    }
    storing.finish()
}

/// Whether a file is valid text in UTF-8, or in the encoding of its byte order mark. It blocks.
pub fn is_unicode_text(mut file: &File) -> io::Result<bool> {
    file.rewind()?;
    let plain = compressed::ImportLimit::of_file(file.metadata()?.len()).gunzipped(file)?;
    // The import reads the file again, and reports what else is wrong with it.
    Ok(text::TextReader::open(plain, None)
        .and_then(|mut text| io::copy(&mut text, &mut io::sink()))
        .is_ok())
}

/// For the fuzzer: parses a file without a node. Panics if a row's value is not valid JSON.
pub fn read_all(bytes: &[u8], format: Format, key: Option<&str>) {
    let key_name = key.map(str::to_owned);
    let shape = ParseOptions {
        format,
        key: key_name,
        encoding: None,
        separator: None,
        sheet: None,
        skip_lines: None,
        table: Default::default(),
    };
    if format == Format::Ndjson {
        let _refused = wrapper::find_nested_key(|| Ok(bytes), key);
    }

    let Ok(mut rows) = Rows::open(bytes, &shape, 0) else {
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

/// For the fuzzer: parses `bytes` as each kind of workbook part, and as a number format.
pub fn read_as_workbook(bytes: &[u8]) {
    archive::measure_in_all_roles(bytes);
    let _code = digits::format_as_code("2035", &String::from_utf8_lossy(bytes));
}
