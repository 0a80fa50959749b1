//! Implements `ringfort import` and `ringfort export`. Other commands also use this module to
//! upload and download files with a progress bar.

use std::io;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{TryStreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::{Bytes, Frame};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::client::{Client, NodeResponse, escape, with_query};
use crate::output::{CommandResult, Failure};
use crate::transfer::job_progress::with_job_progress;
use crate::transfer::source::{ImportFile, UploadSource};
use crate::{client, output};
use ringfort_base::exit::Exit;
use ringfort_base::file::Privacy;
use ringfort_base::user_file::Output;
use ringfort_base::{compressed, time, user_file};
use ringfort_http::lines::ProgressLine;
use ringfort_net::client::RequestBody;
use ringfort_proto::kv::backup;
use ringfort_transfer::export::table::as_formula;
use ringfort_transfer::import::rows::Format;
use ringfort_transfer::import::{ImportProgress, ImportReport, RowError};

mod job_progress;
pub mod source;

/// The size of one chunk of an upload.
const CHUNK_BYTES: usize = 64 * 1024;
/// How many chunks are read ahead of the network.
const READ_AHEAD_CHUNKS: usize = 4;
/// The maximum number of row errors to print. The file of rejected rows, if there is one, lists all
/// of them.
const ERRORS_SHOWN_MAX: usize = 10;
const NDJSON_CONTENT_TYPE: &str = "application/x-ndjson";
/// The extensions of the file formats that an export cannot write, separated by spaces.
const UNSUPPORTED_EXTENSIONS: &str = "xlsx xlsm xlsb xls ods numbers xml html htm pdf parquet arrow feather avro orc sql sqlite db yaml yml toml tar tgz";
/// How often a progress line is printed when no bar is shown.
const PLAIN_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The format of an imported or exported file.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFormat {
    /// Columns with a header row
    Csv,
    /// One JSON value per line; an import also reads other JSON files
    #[value(alias = "json")]
    Ndjson,
}

impl FileFormat {
    fn name(self) -> &'static str {
        match self {
            Self::Csv => "csv",
            Self::Ndjson => "ndjson",
        }
    }
}

/// The kind of program that will open an exported CSV file.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetProgram {
    /// Excel, LibreOffice and the like; prevents them from converting text that looks like a
    /// number, date or formula
    Spreadsheet,
}

/// The arguments of `ringfort import`.
#[derive(Args, Debug, Clone, Default)]
pub struct ImportArguments {
    /// The bucket; created if missing
    pub bucket: String,
    /// The file: CSV, JSON or an .xlsx workbook, plain or gzip; `-` reads standard input
    pub file: PathBuf,
    /// The field to use as the key; `A,B` joins several fields, and `:row` uses the row number. For
    /// JSON, give a path such as `device.serial`, or `results[].id` if the rows are in the array
    /// `results`. Without this option, NDJSON must be in the format that `ringfort export` writes
    /// [default: the first column of CSV]
    #[arg(long, value_name = "FIELD")]
    pub key: Option<String>,
    /// The format of the file [default: detected from its extension, or from its content if it has
    /// no extension]
    #[arg(long)]
    pub format: Option<FileFormat>,
    /// The character encoding, such as windows-1252 or cp850 [default: UTF-8, unless the file has a
    /// byte order mark]
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<String>,
    /// The column separator: one character, or `tab` [default: detected from the header row]
    #[arg(long, value_name = "CHARACTER")]
    pub separator: Option<String>,
    /// The sheet of a workbook [default: the first visible sheet with data]
    #[arg(long, value_name = "NAME")]
    pub sheet: Option<String>,
    /// The number of lines above the header; 0 takes the first line as the header [default: title
    /// lines are detected]
    #[arg(long, value_name = "COUNT")]
    pub skip_lines: Option<u32>,
    /// The column names for a file without a header row, such as id,name
    #[arg(long, value_name = "NAMES")]
    pub no_header: Option<String>,
    /// The number of footer rows to skip; turns off the detection of footers [default: reject rows
    /// that look like a footer]
    #[arg(long, value_name = "COUNT")]
    pub skip_footer: Option<u32>,
    /// The file that lists rejected rows, each with the reason [default: FILE.rejected.csv]
    #[arg(long, value_name = "FILE")]
    pub rejected: Option<PathBuf>,
    /// Continue after an interruption: do not change keys that have a value already
    #[arg(long)]
    pub resume: bool,
    /// Hides the progress bar, because other output shares the terminal
    #[arg(skip)]
    pub plain: bool,
}

/// The arguments of `ringfort export`.
#[derive(Args, Debug)]
pub struct ExportArguments {
    /// The bucket
    pub bucket: String,
    /// The file: .csv, .tsv or .ndjson; compressed with gzip if the name ends in .gz [default:
    /// standard output]
    pub file: Option<PathBuf>,
    /// The output format [default: detected from the file's name, else NDJSON]
    #[arg(long)]
    pub format: Option<FileFormat>,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Write CSV that this kind of program opens without altering any value
    #[arg(long = "for", value_name = "READER")]
    pub reader: Option<TargetProgram>,
    /// The column separator for CSV: one character, or `tab` [default: a comma; a tab for .tsv]
    #[arg(long, value_name = "CHARACTER")]
    pub separator: Option<String>,
}

impl From<Format> for FileFormat {
    fn from(format: Format) -> Self {
        match format {
            Format::Csv => Self::Csv,
            Format::Ndjson => Self::Ndjson,
        }
    }
}

fn format_by_extension(path: &Path) -> Option<FileFormat> {
    Format::from_extension(path).map(FileFormat::from)
}

/// Runs `ringfort import`.
///
/// # Errors
/// Fails if the file cannot be read or the request fails. The exit status is 65 if rows were
/// rejected.
pub async fn import(client: &Client, arguments: &ImportArguments, as_json: bool) -> CommandResult {
    let report = upload_for_import(client, arguments, ImportFile::open(arguments)?).await?;
    if as_json {
        output::json(&report);
    }

    let report: ImportReport = output::parse_response(&report)?;
    let ImportReport {
        rows,
        stored,
        unchanged,
        rejected,
        replaced,
        expired,
        errors,
        ..
    } = report;

    if report.is_bucket_created {
        output::note(format_args!("bucket {} is new", arguments.bucket));
    }
    report.notes.iter().for_each(output::note);
    if let Some(columns) = &report.columns {
        output::note(format_args!("the columns have changed: {columns}"));
    }

    for RowError {
        line,
        column,
        reason,
    } in errors.iter().take(ERRORS_SHOWN_MAX)
    {
        output::note(format_args!("line {line} column {column}: {reason}"));
    }
    let unlisted_count =
        (rejected + replaced).saturating_sub(errors.len().min(ERRORS_SHOWN_MAX) as u64);
    if unlisted_count > 0 {
        output::note(format_args!("and {unlisted_count} more"));
    }

    let mut summary =
        format!("{rows} rows: {stored} stored, {unchanged} there already, {rejected} rejected");
    for (count, description) in [
        (replaced, "replaced by a later row with the same key"),
        (expired, "whose time was over"),
    ] {
        if count > 0 {
            summary.push_str(&format!(", {count} {description}"));
        }
    }
    output::note(summary);

    if rejected > 0 {
        return Err(Failure::bad_data(
            "some rows were rejected; the others are stored",
        ));
    }
    Ok(())
}

/// Uploads `file` to the bucket's import endpoint, and returns the node's import report.
pub async fn upload_for_import(
    client: &Client,
    arguments: &ImportArguments,
    file: ImportFile,
) -> Result<Value, Failure> {
    let ImportFile { source, format } = file;
    let skip_lines = arguments.skip_lines.map(|lines| lines.to_string());
    let skip_footer = arguments.skip_footer.map(|rows| rows.to_string());
    let request_path = with_query(
        &format!("/v1/buckets/{}/import", escape(arguments.bucket.as_bytes())),
        &[
            ("format", Some(format.name())),
            ("key", arguments.key.as_deref()),
            ("encoding", arguments.encoding.as_deref()),
            ("separator", arguments.separator.as_deref()),
            ("sheet", arguments.sheet.as_deref()),
            ("skip_lines", skip_lines.as_deref()),
            ("no_header", arguments.no_header.as_deref()),
            ("skip_footer", skip_footer.as_deref()),
            ("existing", arguments.resume.then_some("keep")),
        ],
    );

    let default_rejected_file = (!user_file::is_stream(&arguments.file))
        .then(|| user_file::with_suffix(&arguments.file, ".rejected.csv"));
    let rejected_file = arguments.rejected.clone().or(default_rejected_file);
    upload_file(
        client,
        FileUpload {
            request_path,
            source,
            label: &arguments.bucket,
            hide_bar: arguments.plain,
            rejected_file,
            restore_name: None,
        },
    )
    .await
}

/// Describes the upload of a file to a node.
pub struct FileUpload<'f> {
    /// The path of the request, with its query.
    pub request_path: String,
    pub source: UploadSource,
    /// Names the upload in the text beside the progress bar.
    pub label: &'f str,
    /// Whether to hide the progress bar, because other output shares the terminal.
    pub hide_bar: bool,
    /// The file to which rejected rows are written.
    pub rejected_file: Option<PathBuf>,
    /// The name of the restore job, if the file is a backup to restore. The bar then shows the
    /// job's progress instead of the bytes sent.
    pub restore_name: Option<String>,
}

/// Sends a file, shows the node's progress, and returns the node's report.
pub async fn upload_file(client: &Client, file_upload: FileUpload<'_>) -> Result<Value, Failure> {
    let progress = TransferProgress::new(
        file_upload.source.len,
        &format!("sending {}", file_upload.label),
        file_upload.hide_bar,
    );
    let restore_job = file_upload
        .restore_name
        .clone()
        .map(|name| (name, progress.clone()));
    Box::pin(with_job_progress(
        client,
        restore_job,
        send_and_read_progress(client, file_upload, progress),
    ))
    .await
}

async fn send_and_read_progress(
    client: &Client,
    file_upload: FileUpload<'_>,
    mut progress: TransferProgress,
) -> Result<Value, Failure> {
    let FileUpload {
        request_path,
        source: UploadSource { reader, len },
        label,
        rejected_file,
        ..
    } = file_upload;
    let len_text = len.map(|len| len.to_string());
    let mut headers = vec![("accept", NDJSON_CONTENT_TYPE)];
    headers.extend(len_text.as_deref().map(|len| ("content-length", len)));

    let response = client
        .send(
            Method::POST,
            &request_path,
            &headers,
            upload_body(reader, progress.clone()),
        )
        .await?;

    let is_progress_stream = response.head.status.is_success()
        && response.header("content-type") == Some(NDJSON_CONTENT_TYPE);
    // If the node refuses the upload, it sends one JSON error instead of progress lines.
    let report_result = if is_progress_stream {
        progress.switch_to_rows(&format!("storing {label}"));
        let mut rejected_rows = RejectedRows {
            file: rejected_file,
            writer: None,
        };
        let report_result =
            read_progress_until_report(response, &mut progress, &mut rejected_rows).await;
        rejected_rows.finish();
        report_result
    } else {
        response.json().await
    };

    progress.bar.finish_and_clear();
    report_result
}

/// Reads the NDJSON progress lines of an import until the node's final report arrives.
async fn read_progress_until_report(
    mut response: NodeResponse,
    progress: &mut TransferProgress,
    rejected_rows: &mut RejectedRows,
) -> Result<Value, Failure> {
    let mut buffer = Vec::new();
    while let Some(chunk) = response.read_chunk().await? {
        buffer.extend_from_slice(&chunk);
        while let Some(newline_index) = buffer.iter().position(|byte| *byte == b'\n') {
            let rest = buffer.split_off(newline_index + 1);
            let line = std::mem::replace(&mut buffer, rest);

            match output::parse_body(&line)? {
                ProgressLine::Progress(ImportProgress::Progress { rows: 0, .. }) => {}
                ProgressLine::Progress(ImportProgress::Progress { done, rows }) => {
                    progress.set_rows_done(done, rows)
                }
                ProgressLine::Progress(ImportProgress::Rejected { error, row }) => {
                    rejected_rows.write_row(&error, &row)
                }
                ProgressLine::Problem(problem) => {
                    return Err(client::failure_from_problem(&problem));
                }
                ProgressLine::Report(report) => return Ok(report),
            }
        }
    }

    Err(Failure::new(
        Exit::TryAgain,
        "the answer ends too early; the rows before are stored; repeat the command to go on",
    ))
}

/// The CSV file of rows that were not stored. It is created when the first such row arrives.
struct RejectedRows {
    file: Option<PathBuf>,
    writer: Option<csv::Writer<Output>>,
}

impl RejectedRows {
    fn write_row(&mut self, error: &RowError, row: &str) {
        let Some(file) = &self.file else { return };
        // People open this file in a spreadsheet. Escape each cell that the spreadsheet would
        // evaluate as a formula.
        let escape_formula = |cell: &str| {
            if cell.starts_with(['=', '+', '-', '@', '\t']) {
                as_formula(cell)
            } else {
                cell.to_owned()
            }
        };
        let record = [
            error.line.to_string(),
            error.column.to_string(),
            escape_formula(&error.reason),
            escape_formula(row),
        ];

        let write_result = match &mut self.writer {
            Some(writer) => writer.write_record(record),
            None => Output::create(file, Privacy::Public)
                .map_err(csv::Error::from)
                .and_then(|output| {
                    let mut writer = csv::Writer::from_writer(output);
                    writer.write_record(["line", "column", "reason", "row"])?;
                    writer.write_record(record)?;
                    self.writer = Some(writer);
                    Ok(())
                }),
        };

        if let Err(error) = write_result {
            output::note(format_args!(
                "rejected rows are not kept: {}: {error}",
                file.display()
            ));
            self.file = None;
        }
    }

    fn finish(self) {
        if let (Some(writer), Some(file)) = (self.writer, self.file) {
            match writer
                .into_inner()
                .map_err(csv::IntoInnerError::into_error)
                .and_then(Output::finish)
            {
                Ok(()) => output::note(format_args!(
                    "rows that are not stored, with the reasons: {}",
                    file.display()
                )),
                Err(error) => output::note(format_args!(
                    "rejected rows are not kept: {}: {error}",
                    file.display()
                )),
            }
        }
    }
}

/// Turns a file into a request body. A blocking thread reads a few chunks ahead.
pub(crate) fn upload_body(
    mut reader: Box<dyn Read + Send>,
    mut progress: TransferProgress,
) -> RequestBody {
    let (sender, chunk_receiver) = mpsc::channel::<Result<Bytes, io::Error>>(READ_AHEAD_CHUNKS);
    tokio::task::spawn_blocking(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let read_result = reader.read(&mut chunk);
            let is_last = !matches!(read_result, Ok(1..));
            let item = match read_result {
                Ok(0) => return,
                Ok(len) => {
                    progress.add_bytes(len);
                    Ok(Bytes::copy_from_slice(chunk.get(..len).unwrap_or_default()))
                }
                Err(error) => {
                    // Print the cause here, because the HTTP client only reports that the request
                    // body failed.
                    output::note(format_args!("the file cannot be read to its end: {error}"));
                    Err(error)
                }
            };
            if sender.blocking_send(item).is_err() || is_last {
                return;
            }
        }
    });

    let chunks = stream::unfold(chunk_receiver, async |mut chunks| {
        Some((chunks.recv().await?, chunks))
    });
    StreamBody::new(chunks.map_ok(Frame::data)).boxed()
}

/// Shows progress as a bar on a terminal, and as plain lines elsewhere.
#[derive(Clone)]
pub(crate) struct TransferProgress {
    pub(crate) bar: ProgressBar,
    prints_plain_lines: bool,
    label: String,
    last_printed_at: std::time::Instant,
    /// Whether the bar shows the status text of a backup or restore job, instead of byte or row
    /// counts. All clones share this flag.
    shows_job_status: Arc<AtomicBool>,
}

impl TransferProgress {
    pub(crate) fn new(file_bytes: Option<u64>, label: &str, hide_bar: bool) -> Self {
        let bar = match file_bytes {
            Some(file_bytes) => ProgressBar::new(file_bytes),
            None => ProgressBar::no_length(),
        };
        let template = match file_bytes {
            Some(_) => "{msg} [{wide_bar}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
            None => "{msg}: {bytes} {bytes_per_sec}",
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        bar.set_message(label.to_owned());
        if hide_bar {
            bar.set_draw_target(ProgressDrawTarget::hidden());
        }

        Self {
            bar,
            prints_plain_lines: hide_bar || !output::stderr_is_terminal(),
            label: label.to_owned(),
            last_printed_at: time::mono(),
            shows_job_status: Arc::default(),
        }
    }

    pub(crate) fn add_bytes(&mut self, len: usize) {
        self.bar.inc(len as u64);
        if !self.shows_job_status.load(Ordering::Relaxed) && self.should_print_line() {
            let kib_per_s = self.bar.per_sec() / 1024.0;
            output::note(format_args!(
                "{}: {} bytes, {kib_per_s:.0} KiB/s",
                self.label,
                self.bar.position()
            ));
        }
    }

    fn show_job_status(&mut self, text: String) {
        self.shows_job_status.store(true, Ordering::Relaxed);
        if self.should_print_line() {
            output::note(&text);
        }
        if let Ok(style) = ProgressStyle::with_template("{msg}") {
            self.bar.set_style(style);
        }
        self.bar.set_message(text);
    }

    /// Whether it is time to print the next plain progress line. If so, the interval restarts.
    fn should_print_line(&mut self) -> bool {
        let should_print_line =
            self.prints_plain_lines && self.last_printed_at.elapsed() >= PLAIN_LINE_INTERVAL;
        if should_print_line {
            self.last_printed_at = time::mono();
        }
        should_print_line
    }

    /// Resets the bar to count stored rows instead of sent bytes.
    fn switch_to_rows(&mut self, label: &str) {
        label.clone_into(&mut self.label);
        self.bar.reset();
        if let Ok(style) =
            ProgressStyle::with_template("{msg} [{wide_bar}] {pos}/{len} rows {per_sec} {eta}")
        {
            self.bar.set_style(style);
        }
        self.bar.set_message(label.to_owned());
    }

    fn set_rows_done(&mut self, done_rows: u64, total_rows: u64) {
        self.bar.set_length(total_rows);
        self.bar.set_position(done_rows);
        if !self.shows_job_status.load(Ordering::Relaxed) && self.should_print_line() {
            output::note(format_args!(
                "{}: {done_rows} of {total_rows} rows, {:.0} a second",
                self.label,
                self.bar.per_sec()
            ));
        }
    }
}

/// Returns the format and separator of an export, from the options or else from the file's name.
fn export_format<'a>(
    arguments: &'a ExportArguments,
    file: &Path,
) -> Result<(FileFormat, Option<&'a str>), Failure> {
    let extension = compressed::inner_extension(file).unwrap_or_default();
    let target_program_format = arguments.reader.map(|_| FileFormat::Csv);
    let format = arguments
        .format
        .or(target_program_format)
        .or_else(|| format_by_extension(file))
        .unwrap_or(FileFormat::Ndjson);

    if arguments.format.is_none() {
        if UNSUPPORTED_EXTENSIONS
            .split(' ')
            .any(|unsupported| unsupported == extension)
        {
            let advice = "name the file .csv (with --for spreadsheet for Excel or LibreOffice), .tsv or .ndjson";
            let message = format!(
                "{}: Ringfort does not write .{extension}; {advice}",
                file.display()
            );
            return Err(Failure::usage(message));
        }
        if extension == "json" && format == FileFormat::Ndjson {
            output::note(
                "the file has one JSON value a line (NDJSON); `jq -s . FILE` makes one array of them",
            );
        }
    }

    let is_tsv = extension == "tsv" && format == FileFormat::Csv;
    Ok((
        format,
        arguments.separator.as_deref().or(is_tsv.then_some("tab")),
    ))
}

pub async fn export(client: &Client, arguments: &ExportArguments) -> CommandResult {
    let file = arguments.file.as_deref().unwrap_or(Path::new("-"));
    let (format, separator) = export_format(arguments, file)?;
    let path = with_query(
        &format!("/v1/buckets/{}/export", escape(arguments.bucket.as_bytes())),
        &[
            ("format", Some(format.name())),
            ("prefix", arguments.prefix.as_deref()),
            (
                "for",
                arguments
                    .reader
                    .map(|TargetProgram::Spreadsheet| "spreadsheet"),
            ),
            ("separator", separator),
        ],
    );

    let compression_format = compressed::format_from_extension(file);
    if let Some(unsupported) =
        compression_format.filter(|compression_format| *compression_format != "gzip")
    {
        let advice = format!(
            "Ringfort does not write {unsupported}; name the file .gz, or pipe the export into {unsupported}"
        );
        return Err(Failure::usage(format!("{}: {advice}", file.display())));
    }

    let label = &format!("exporting {}", arguments.bucket);
    download_file(
        client,
        FileDownload {
            request_path: &path,
            file,
            label,
            privacy: Privacy::Public,
            should_gzip: compression_format.is_some(),
        },
    )
    .await
}

/// Describes the download of a file from a node.
pub struct FileDownload<'f> {
    /// The path of the request, with its query.
    pub request_path: &'f str,
    pub file: &'f Path,
    /// The text beside the progress bar.
    pub label: &'f str,
    pub privacy: Privacy,
    /// Whether to compress the downloaded bytes with gzip before writing them.
    pub should_gzip: bool,
}

/// Downloads into a file, or to standard output.
pub async fn download_file(client: &Client, file_download: FileDownload<'_>) -> CommandResult {
    let FileDownload {
        request_path,
        file,
        label,
        privacy,
        should_gzip,
    } = file_download;
    let is_stdout = user_file::is_stdout(file);
    let output_name = if is_stdout {
        "standard output".to_owned()
    } else {
        file.display().to_string()
    };
    let to_io_failure = |error: io::Error| Failure::io(&output_name, &error);

    // Open the file before sending the request. Opening a named pipe blocks until the pipe has a
    // reader, and the node's response would stall during that time.
    let mut destination = Output::create(file, privacy).map_err(to_io_failure)?;
    let mut response = client.send_get(request_path).await?;
    if !response.head.status.is_success() {
        return response.bytes().await.map(drop);
    }

    // Compress into a buffer, not directly into the file. An encoder writes the gzip trailer when
    // it is dropped, even after an error. If that trailer reached the file, an interrupted download
    // would look complete.
    let mut encoder = should_gzip.then(|| GzEncoder::new(Vec::new(), Compression::default()));
    let mut progress = (!is_stdout).then(|| TransferProgress::new(None, label, false));

    // If the download is a backup, show the backup job's progress. The file name in the response
    // identifies the job.
    let attachment_name = response
        .header("content-disposition")
        .and_then(|value| value.split('"').nth(1));
    let backup_job = attachment_name
        .filter(|name| backup::parse_start_ms(name).is_some())
        .map(|name| backup::without_encrypted_suffix(name).to_owned());
    let backup_job = backup_job.zip(progress.clone());

    let mut write_output = |bytes: &[u8]| {
        if let Some(progress) = &mut progress {
            progress.add_bytes(bytes.len());
        }
        // `output::write_raw` escapes control characters that a terminal would interpret.
        if is_stdout {
            output::write_raw(bytes)
        } else {
            destination.write_all(bytes)
        }
    };

    let add_advice = |failure: Failure| Failure {
        message: format!(
            "{}; `ringfort status` or `ringfort logs` names the cause",
            failure.message
        ),
        ..failure
    };
    let copy_body = async {
        while let Some(chunk) = response.read_chunk().await.map_err(add_advice)? {
            let write_result = match &mut encoder {
                Some(encoder) => encoder
                    .write_all(&chunk)
                    .and_then(|()| write_output(&std::mem::take(encoder.get_mut()))),
                None => write_output(&chunk),
            };
            write_result.map_err(to_io_failure)?;
        }
        Ok::<(), Failure>(())
    };
    Box::pin(with_job_progress(client, backup_job, copy_body)).await?;

    if let Some(encoder) = encoder {
        let trailer = encoder.finish().map_err(to_io_failure)?;
        write_output(&trailer).map_err(to_io_failure)?;
    }
    destination.finish().map_err(to_io_failure)?;

    if let Some(TransferProgress { bar, .. }) = progress {
        bar.finish_and_clear();
        output::note(format_args!(
            "{} bytes written to {output_name}",
            bar.position()
        ));
    }
    Ok(())
}
