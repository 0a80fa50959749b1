//! `ringfort import` and `ringfort export`: whole files, with progress.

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
use crate::output::{Done, Failure};
use crate::transfer::job_progress::with_job_progress;
use crate::transfer::source::{ImportFile, Source};
use crate::{client, output};
use ringfort_base::exit::Exit;
use ringfort_base::file::Privacy;
use ringfort_base::user_file::Output;
use ringfort_base::{compressed, time, user_file};
use ringfort_http::lines::Line;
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
const CHUNKS_AHEAD: usize = 4;
/// How many unstored rows are printed. The file of rejected rows has all of them.
const ERRORS_SHOWN: usize = 10;
const NDJSON: &str = "application/x-ndjson";
/// Extensions of formats that an export cannot write.
const UNSUPPORTED_EXTENSIONS: &str = "xlsx xlsm xlsb xls ods numbers xml html htm pdf parquet arrow feather avro orc sql sqlite db yaml yml toml tar tgz";
/// How often a progress line is printed when no bar is shown.
const PLAIN_EVERY: Duration = Duration::from_secs(5);

/// How rows are written.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFormat {
    /// Columns with a header row
    Csv,
    /// One JSON value a line; an import reads any JSON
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

/// For whom a CSV file is.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// Excel, LibreOffice and others, which would change numbers, dates and formulas
    Spreadsheet,
}

/// `ringfort import`.
#[derive(Args, Debug, Clone, Default)]
pub struct ImportArguments {
    /// The bucket; made where it is missing
    pub bucket: String,
    /// The file: CSV, JSON or an .xlsx workbook, plain or gzip; `-` reads standard input
    pub file: PathBuf,
    /// The field whose text is the key; `A,B` joins several, and `:row` numbers the rows. For JSON
    /// also a path such as `device.serial`, or `results[].id` for rows inside an object [default:
    /// CSV: the first column; NDJSON: lines of an export]
    #[arg(long, value_name = "FIELD")]
    pub key: Option<String>,
    /// How rows are written [default: by the file's extension; without one, by its content]
    #[arg(long)]
    pub format: Option<FileFormat>,
    /// How letters are written, such as windows-1252 or cp850 [default: UTF-8, or what the file's
    /// mark says]
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<String>,
    /// What stands between columns: one character, or `tab` [default: what the header row shows]
    #[arg(long, value_name = "CHARACTER")]
    pub separator: Option<String>,
    /// The sheet of a workbook [default: the first visible sheet with data]
    #[arg(long, value_name = "NAME")]
    pub sheet: Option<String>,
    /// Lines above the header; 0 takes the first line as the header [default: title lines are
    /// detected]
    #[arg(long, value_name = "COUNT")]
    pub skip_lines: Option<u32>,
    /// The file has no header, and these are its columns, such as id,name
    #[arg(long, value_name = "NAMES")]
    pub no_header: Option<String>,
    /// Rows at the end that are no data; all others are then data [default: a doubtful row is
    /// rejected]
    #[arg(long, value_name = "COUNT")]
    pub skip_footer: Option<u32>,
    /// Where rows that are not stored are written, with the reason of each [default:
    /// FILE.rejected.csv]
    #[arg(long, value_name = "FILE")]
    pub rejected: Option<PathBuf>,
    /// Continue after an interruption: do not change keys that have a value already
    #[arg(long)]
    pub resume: bool,
    /// No bar: others write to the terminal meanwhile
    #[arg(skip)]
    pub plain: bool,
}

/// `ringfort export`.
#[derive(Args, Debug)]
pub struct ExportArguments {
    /// The bucket
    pub bucket: String,
    /// The file: .csv, .tsv or .ndjson; a name that ends in .gz gets gzip [default: standard
    /// output]
    pub file: Option<PathBuf>,
    /// How rows are written [default: by the file's name, else NDJSON]
    #[arg(long)]
    pub format: Option<FileFormat>,
    /// Only keys that begin so
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,
    /// Write CSV so that its reader leaves every text as it is
    #[arg(long = "for", value_name = "READER")]
    pub reader: Option<Reader>,
    /// What stands between columns of CSV: one character, or `tab` [default: a comma; a tab for
    /// .tsv]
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
pub async fn import(client: &Client, arguments: &ImportArguments, as_json: bool) -> Done {
    let report = upload(client, arguments, ImportFile::open(arguments)?).await?;
    if as_json {
        output::json(&report);
    }

    let report: ImportReport = output::read(&report)?;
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

    if report.bucket_made {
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
    } in errors.iter().take(ERRORS_SHOWN)
    {
        output::note(format_args!("line {line} column {column}: {reason}"));
    }
    let more = (rejected + replaced).saturating_sub(errors.len().min(ERRORS_SHOWN) as u64);
    if more > 0 {
        output::note(format_args!("and {more} more"));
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

/// Sends a file and returns the node's report.
pub async fn upload(
    client: &Client,
    arguments: &ImportArguments,
    file: ImportFile,
) -> Result<Value, Failure> {
    let ImportFile { source, format } = file;
    let skip_lines = arguments.skip_lines.map(|lines| lines.to_string());
    let skip_footer = arguments.skip_footer.map(|rows| rows.to_string());
    let path = with_query(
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

    let default_rejected = (!user_file::is_stream(&arguments.file))
        .then(|| user_file::with_suffix(&arguments.file, ".rejected.csv"));
    let rejected = arguments.rejected.clone().or(default_rejected);
    send(
        client,
        Sending {
            path,
            source,
            what: &arguments.bucket,
            plain: arguments.plain,
            rejected,
            job: None,
        },
    )
    .await
}

/// Describes the upload of a file to a node.
pub struct Sending<'f> {
    /// The path of the request, with its query.
    pub path: String,
    pub source: Source,
    /// The name of what is sent, which is shown beside the progress bar.
    pub what: &'f str,
    /// Whether to hide the progress bar, because other output shares the terminal.
    pub plain: bool,
    /// Where rows that are not stored are written.
    pub rejected: Option<PathBuf>,
    /// The name of the restore whose progress is shown.
    pub job: Option<String>,
}

/// Sends a file, shows how far the node is with it, and returns its report.
pub async fn send(client: &Client, sending: Sending<'_>) -> Result<Value, Failure> {
    let progress = TransferProgress::new(
        sending.source.len,
        &format!("sending {}", sending.what),
        sending.plain,
    );
    let job = sending.job.clone().map(|name| (name, progress.clone()));
    Box::pin(with_job_progress(
        client,
        job,
        send_and_follow(client, sending, progress),
    ))
    .await
}

async fn send_and_follow(
    client: &Client,
    sending: Sending<'_>,
    mut progress: TransferProgress,
) -> Result<Value, Failure> {
    let Sending {
        path,
        source: Source { reader, len },
        what,
        rejected,
        ..
    } = sending;
    let len_text = len.map(|len| len.to_string());
    let mut headers = vec![("accept", NDJSON)];
    headers.extend(len_text.as_deref().map(|len| ("content-length", len)));

    let response = client
        .send(
            Method::POST,
            &path,
            &headers,
            upload_body(reader, progress.clone()),
        )
        .await?;

    let is_progress_stream =
        response.head.status.is_success() && response.header("content-type") == Some(NDJSON);
    // A refusal comes as one problem document.
    let report = if is_progress_stream {
        progress.switch_to_rows(&format!("storing {what}"));
        let mut rejected = RejectedRows {
            file: rejected,
            rows: None,
        };
        let report = follow(response, &mut progress, &mut rejected).await;
        rejected.end();
        report
    } else {
        response.json().await
    };

    progress.bar.finish_and_clear();
    report
}

/// Reads the progress lines of an import until its report arrives.
async fn follow(
    mut response: NodeResponse,
    progress: &mut TransferProgress,
    rejected: &mut RejectedRows,
) -> Result<Value, Failure> {
    let mut ready = Vec::new();
    while let Some(piece) = response.read_chunk().await? {
        ready.extend_from_slice(&piece);
        while let Some(end) = ready.iter().position(|byte| *byte == b'\n') {
            let rest = ready.split_off(end + 1);
            let line = std::mem::replace(&mut ready, rest);

            match output::parse(&line)? {
                Line::Progress(ImportProgress::Progress { rows: 0, .. }) => {}
                Line::Progress(ImportProgress::Progress { done, rows }) => {
                    progress.set_rows_done(done, rows)
                }
                Line::Progress(ImportProgress::Rejected { error, row }) => {
                    rejected.note(&error, &row)
                }
                Line::Problem(problem) => return Err(client::refused(&problem)),
                Line::Report(report) => return Ok(report),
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
    rows: Option<csv::Writer<Output>>,
}

impl RejectedRows {
    fn note(&mut self, error: &RowError, row: &str) {
        let Some(file) = &self.file else { return };
        // People open this file in a spreadsheet, which would evaluate such a cell as a formula.
        let text = |cell: &str| {
            if cell.starts_with(['=', '+', '-', '@', '\t']) {
                as_formula(cell)
            } else {
                cell.to_owned()
            }
        };
        let record = [
            error.line.to_string(),
            error.column.to_string(),
            text(&error.reason),
            text(row),
        ];

        let written = match &mut self.rows {
            Some(rows) => rows.write_record(record),
            None => Output::create(file, Privacy::Public)
                .map_err(csv::Error::from)
                .and_then(|output| {
                    let mut rows = csv::Writer::from_writer(output);
                    rows.write_record(["line", "column", "reason", "row"])?;
                    rows.write_record(record)?;
                    self.rows = Some(rows);
                    Ok(())
                }),
        };

        if let Err(error) = written {
            output::note(format_args!(
                "rejected rows are not kept: {}: {error}",
                file.display()
            ));
            self.file = None;
        }
    }

    fn end(self) {
        if let (Some(rows), Some(file)) = (self.rows, self.file) {
            match rows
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
    let (sender, chunks) = mpsc::channel::<Result<Bytes, io::Error>>(CHUNKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let read = reader.read(&mut chunk);
            let is_last = !matches!(read, Ok(1..));
            let sent = match read {
                Ok(0) => return,
                Ok(len) => {
                    progress.sent(len);
                    Ok(Bytes::copy_from_slice(chunk.get(..len).unwrap_or_default()))
                }
                Err(error) => {
                    // The connection reports only that its body has failed.
                    output::note(format_args!("the file cannot be read to its end: {error}"));
                    Err(error)
                }
            };
            if sender.blocking_send(sent).is_err() || is_last {
                return;
            }
        }
    });

    let chunks = stream::unfold(chunks, async |mut chunks| {
        Some((chunks.recv().await?, chunks))
    });
    StreamBody::new(chunks.map_ok(Frame::data)).boxed()
}

/// Shows progress as a bar on a terminal, and as plain lines elsewhere.
#[derive(Clone)]
pub(crate) struct TransferProgress {
    pub(crate) bar: ProgressBar,
    plain: bool,
    what: String,
    last_line: std::time::Instant,
    /// Whether a clone of this value shows a text instead of the counts.
    has_text: Arc<AtomicBool>,
}

impl TransferProgress {
    pub(crate) fn new(len: Option<u64>, what: &str, plain: bool) -> Self {
        let bar = match len {
            Some(len) => ProgressBar::new(len),
            None => ProgressBar::no_length(),
        };
        let style = match len {
            Some(_) => "{msg} [{wide_bar}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
            None => "{msg}: {bytes} {bytes_per_sec}",
        };
        if let Ok(style) = ProgressStyle::with_template(style) {
            bar.set_style(style);
        }
        bar.set_message(what.to_owned());
        if plain {
            bar.set_draw_target(ProgressDrawTarget::hidden());
        }

        Self {
            bar,
            plain: plain || !output::is_terminal(),
            what: what.to_owned(),
            last_line: time::mono(),
            has_text: Arc::default(),
        }
    }

    pub(crate) fn sent(&mut self, len: usize) {
        self.bar.inc(len as u64);
        if !self.has_text.load(Ordering::Relaxed) && self.is_due() {
            let rate = self.bar.per_sec() / 1024.0;
            output::note(format_args!(
                "{}: {} bytes, {rate:.0} KiB/s",
                self.what,
                self.bar.position()
            ));
        }
    }

    fn show_text(&mut self, text: String) {
        self.has_text.store(true, Ordering::Relaxed);
        if self.is_due() {
            output::note(&text);
        }
        if let Ok(style) = ProgressStyle::with_template("{msg}") {
            self.bar.set_style(style);
        }
        self.bar.set_message(text);
    }

    /// Whether it is time for a plain line.
    fn is_due(&mut self) -> bool {
        let is_due = self.plain && self.last_line.elapsed() >= PLAIN_EVERY;
        if is_due {
            self.last_line = time::mono();
        }
        is_due
    }

    /// Resets the bar to count stored rows instead of sent bytes.
    fn switch_to_rows(&mut self, what: &str) {
        what.clone_into(&mut self.what);
        self.bar.reset();
        if let Ok(style) =
            ProgressStyle::with_template("{msg} [{wide_bar}] {pos}/{len} rows {per_sec} {eta}")
        {
            self.bar.set_style(style);
        }
        self.bar.set_message(what.to_owned());
    }

    fn set_rows_done(&mut self, done: u64, rows: u64) {
        self.bar.set_length(rows);
        self.bar.set_position(done);
        if !self.has_text.load(Ordering::Relaxed) && self.is_due() {
            output::note(format_args!(
                "{}: {done} of {rows} rows, {:.0} a second",
                self.what,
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
    let by_reader = arguments.reader.map(|_| FileFormat::Csv);
    let format = arguments
        .format
        .or(by_reader)
        .or_else(|| format_by_extension(file))
        .unwrap_or(FileFormat::Ndjson);

    if arguments.format.is_none() {
        if UNSUPPORTED_EXTENSIONS
            .split(' ')
            .any(|other| other == extension)
        {
            let advice = "name the file .csv (with --for spreadsheet for Excel or LibreOffice), .tsv or .ndjson";
            let what = format!(
                "{}: Ringfort does not write .{extension}; {advice}",
                file.display()
            );
            return Err(Failure::usage(what));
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

pub async fn export(client: &Client, arguments: &ExportArguments) -> Done {
    let file = arguments.file.as_deref().unwrap_or(Path::new("-"));
    let (format, separator) = export_format(arguments, file)?;
    let path = with_query(
        &format!("/v1/buckets/{}/export", escape(arguments.bucket.as_bytes())),
        &[
            ("format", Some(format.name())),
            ("prefix", arguments.prefix.as_deref()),
            (
                "for",
                arguments.reader.map(|Reader::Spreadsheet| "spreadsheet"),
            ),
            ("separator", separator),
        ],
    );

    let compressor = compressed::named_by(file);
    if let Some(other) = compressor.filter(|compressor| *compressor != "gzip") {
        let advice = format!(
            "Ringfort does not write {other}; name the file .gz, or pipe the export into {other}"
        );
        return Err(Failure::usage(format!("{}: {advice}", file.display())));
    }

    let what = &format!("exporting {}", arguments.bucket);
    receive(
        client,
        Receiving {
            path: &path,
            file,
            what,
            privacy: Privacy::Public,
            gzip: compressor.is_some(),
        },
    )
    .await
}

/// Describes the download of a file from a node.
pub struct Receiving<'f> {
    /// The path of the request, with its query.
    pub path: &'f str,
    pub file: &'f Path,
    /// The text beside the bar.
    pub what: &'f str,
    pub privacy: Privacy,
    /// Whether this command compresses the download with gzip.
    pub gzip: bool,
}

/// Downloads into a file, or to standard output.
pub async fn receive(client: &Client, receiving: Receiving<'_>) -> Done {
    let Receiving {
        path,
        file,
        what,
        privacy,
        gzip,
    } = receiving;
    let is_stdout = user_file::is_stdout(file);
    let name = if is_stdout {
        "standard output".to_owned()
    } else {
        file.display().to_string()
    };
    let failed = |error: io::Error| Failure::io(&name, &error);

    // Open the file before sending the request, because opening a named pipe waits for its reader.
    let mut destination = Output::create(file, privacy).map_err(failed)?;
    let mut response = client.send_get(path).await?;
    if !response.head.status.is_success() {
        return response.bytes().await.map(drop);
    }

    // An encoder that wrote to the file would end it when dropped, and a broken download would look
    // complete.
    let mut encoder = gzip.then(|| GzEncoder::new(Vec::new(), Compression::default()));
    let mut progress = (!is_stdout).then(|| TransferProgress::new(None, what, false));

    let attachment = response
        .header("content-disposition")
        .and_then(|value| value.split('"').nth(1));
    let job = attachment
        .filter(|name| backup::time_of(name).is_some())
        .map(|name| backup::plain_name(name).to_owned());
    let job = job.zip(progress.clone());

    let mut write = |bytes: &[u8]| {
        if let Some(progress) = &mut progress {
            progress.sent(bytes.len());
        }
        // `raw` escapes what a terminal would act on.
        if is_stdout {
            output::raw(bytes)
        } else {
            destination.write_all(bytes)
        }
    };

    let broken = |failure: Failure| Failure {
        message: format!(
            "{}; `ringfort status` or `ringfort logs` names the cause",
            failure.message
        ),
        ..failure
    };
    let copy = async {
        while let Some(piece) = response.read_chunk().await.map_err(broken)? {
            let written = match &mut encoder {
                Some(encoder) => encoder
                    .write_all(&piece)
                    .and_then(|()| write(&std::mem::take(encoder.get_mut()))),
                None => write(&piece),
            };
            written.map_err(failed)?;
        }
        Ok::<(), Failure>(())
    };
    Box::pin(with_job_progress(client, job, copy)).await?;

    if let Some(encoder) = encoder {
        let trailer = encoder.finish().map_err(failed)?;
        write(&trailer).map_err(failed)?;
    }
    destination.finish().map_err(failed)?;

    if let Some(TransferProgress { bar, .. }) = progress {
        bar.finish_and_clear();
        output::note(format_args!("{} bytes written to {name}", bar.position()));
    }
    Ok(())
}
