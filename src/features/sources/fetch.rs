//! Fetches the file of a source, which is a scheduled import into a bucket. The file comes from a
//! server, or from the local directory that the `import_dir` setting names. The whole file is
//! copied into an anonymous temporary file.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode, header};
use rustix::fs::OFlags;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::sources::run::RunFailure;
use ringfort_base::checksum::IncrementalSha256;
use ringfort_base::{compressed, release};
use ringfort_net::call::{self, Endpoint, EndpointError};
use ringfort_net::client::Response;
use ringfort_proto::sources::definition::Definition;
use ringfort_proto::sources::guard::ImportFailure;
use ringfort_proto::sources::state::{FileHash, Source};
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::settings::Settings;
use ringfort_runtime::worker;
use ringfort_transfer::import::text::Encoding;

const FILE_BYTES_MAX: u64 = 1 << 30;
/// A download fails if the server sends no data for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How many bytes from the start of a file are saved for detecting its format. This is enough even
/// if the file is gzipped.
const FIRST_BYTES_MAX: usize = 64 * 1024;
const CHUNK_BYTES: u64 = 256 * 1024;
const REDIRECTS_MAX: usize = 5;
const BUFFERED_CHUNKS_MAX: usize = 4;
/// A longer ETag is not stored. An unchanged file is then detected by its hash instead.
const ETAG_BYTES_MAX: usize = 256;

type ChunkSender = mpsc::Sender<io::Result<Bytes>>;

/// Why a source may not read from its URL or path.
#[derive(Debug, thiserror::Error)]
pub(super) enum LocationError {
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("a source reads files only where ringfort.toml sets `import_dir`")]
    NoImportDir,
    #[error("`import_dir`: {0}")]
    BadImportDir(#[source] io::Error),
    #[error("the file is not below `import_dir`, which is {}", dir.display())]
    OutsideImportDir { dir: PathBuf },
}

/// Information about a file that is collected while the file is copied.
#[derive(Default)]
pub(super) struct FileInfo {
    pub(super) first_bytes: Vec<u8>,
    pub(super) etag: Option<String>,
    /// The `charset` of the server's `Content-Type`.
    pub(super) charset: Option<Encoding>,
    /// Used to detect a final line break. Zero bytes are skipped, because in UTF-16 a zero byte may
    /// follow the line break.
    last_nonzero_byte: u8,
    size_bytes: u64,
    hasher: IncrementalSha256,
}

impl FileInfo {
    fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), RunFailure> {
        self.first_bytes
            .extend(chunk.iter().take(FIRST_BYTES_MAX - self.first_bytes.len()));
        self.last_nonzero_byte = chunk
            .iter()
            .copied()
            .rfind(|byte| *byte != 0)
            .unwrap_or(self.last_nonzero_byte);
        self.hasher.update(chunk);
        self.size_bytes += chunk.len() as u64;
        check_size(self.size_bytes)
    }

    pub(super) fn hash(&self) -> FileHash {
        self.hasher.digest()
    }

    /// Whether the file ends with a line break, a sign that it was not truncated. Returns `None`
    /// for compressed files and archives (including spreadsheets), whose decoders detect
    /// truncation.
    pub(super) fn ends_in_newline(&self) -> Option<bool> {
        compressed::unpack_advice(&self.first_bytes)
            .is_none()
            .then_some(matches!(self.last_nonzero_byte, b'\n' | b'\r'))
    }
}

fn check_size(size_bytes: u64) -> Result<(), RunFailure> {
    if size_bytes > FILE_BYTES_MAX {
        Err(RunFailure::new(
            ImportFailure::TooLarge,
            "compress it with gzip",
        ))
    } else {
        Ok(())
    }
}

fn unreachable_failure(reason: impl ToString) -> RunFailure {
    RunFailure::new(ImportFailure::Unreachable, reason)
}

/// Fails unless this machine's configuration lets a source read from its URL or path.
pub(super) fn check_allowed(
    definition: &Definition,
    settings: &Settings,
) -> Result<(), LocationError> {
    match definition.origin() {
        Some(_) => Endpoint::new(&definition.location, &settings.outbound_allowlist)
            .map(drop)
            .map_err(LocationError::Endpoint),
        None => resolve_import_path(&definition.location, settings).map(drop),
    }
}

/// Returns the absolute paths of `import_dir` and of the file in it. Does not resolve symbolic
/// links.
fn resolve_import_path(
    location: &str,
    settings: &Settings,
) -> Result<(PathBuf, PathBuf), LocationError> {
    let dir = settings
        .import_dir
        .as_ref()
        .ok_or(LocationError::NoImportDir)?;
    let dir = std::path::absolute(dir).map_err(LocationError::BadImportDir)?;
    let path = dir.join(location);
    if path.starts_with(&dir) {
        Ok((dir, path))
    } else {
        Err(LocationError::OutsideImportDir { dir })
    }
}

/// Copies the source's file into a temporary file. Returns `None` if the server reports that the
/// file still matches `etag`.
pub(super) async fn fetch(
    source: &Source,
    etag: Option<&str>,
    settings: &Settings,
    disk: &DataDisk,
) -> Result<Option<(File, FileInfo)>, RunFailure> {
    let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let read_file = async move {
        if source.definition.origin().is_some() {
            return download(source, etag, settings, sender).await;
        }

        let (dir, path) = resolve_import_path(&source.definition.location, settings)
            .map_err(unreachable_failure)?;
        worker::run_blocking("reading the file of a source", move || {
            Ok(copy_local_file(&dir, &path, &sender))
        })
        .await?
        .map(Some)
    };
    let (file_info, file) = tokio::join!(read_file, disk.spool_to_file(chunks));
    let file = file?;
    Ok(file_info?.map(|file_info| (file, file_info)))
}

/// Sends a GET request for the source's URL, and follows redirects. The source's secret is dropped
/// at the first redirect to another origin.
async fn get_following_redirects(
    source: &Source,
    etag: Option<&str>,
    settings: &Settings,
) -> Result<Response, RunFailure> {
    let mut url = source.definition.location.clone();
    let mut endpoint =
        Endpoint::new(&url, &settings.outbound_allowlist).map_err(unreachable_failure)?;
    let mut secret = source.secret.as_ref().map(|secret| secret.reveal().trim());
    for _ in 0..=REDIRECTS_MAX {
        let response = send_get(settings, &mut endpoint, etag, secret).await?;
        if !call::is_redirect(&response) {
            return Ok(response);
        }

        // Error messages quote only the host from the `Location` header, because the path or query
        // may contain a secret.
        let redirect_failure = |reason: &str| {
            RunFailure::new(
                ImportFailure::RequestDenied,
                format!("the server answers {}, but {reason}", response.head.status),
            )
        };
        url = call::redirect_location(&url, &response)
            .ok_or_else(|| redirect_failure("names no valid address"))?;
        let next_endpoint = endpoint
            .redirect_target(&url, &settings.outbound_allowlist)
            .map_err(|error| redirect_failure(&error.to_string()))?;
        if !next_endpoint.has_same_origin(&endpoint) {
            secret = None;
        }

        endpoint = next_endpoint;
    }

    Err(RunFailure::new(
        ImportFailure::RequestDenied,
        format!("the server redirects more than {REDIRECTS_MAX} times"),
    ))
}

pub fn parse_charset(content_type: &str) -> Option<Encoding> {
    let mut parameters = content_type
        .split(';')
        .filter_map(|parameter| parameter.split_once('='));
    let (_, charset) = parameters.find(|(key, _)| key.trim().eq_ignore_ascii_case("charset"))?;
    Encoding::from_name(charset.trim().trim_matches('"'))
}

async fn send_get(
    settings: &Settings,
    endpoint: &mut Endpoint,
    etag: Option<&str>,
    secret: Option<&str>,
) -> Result<Response, RunFailure> {
    let stream = settings.outbound.connect(endpoint).await.map_err(|error| {
        RunFailure::with_safe_detail(ImportFailure::Unreachable, error.to_string())
    })?;

    let mut headers = vec![("user-agent", format!("ringfort/{}", release::own()))];
    headers.extend(etag.map(|etag| ("if-none-match", etag.to_owned())));
    if let Some(secret) = secret {
        headers.push((
            "authorization",
            if secret.contains(' ') {
                secret.to_owned()
            } else {
                format!("Bearer {secret}")
            },
        ));
    }

    let response = timeout(
        STALL_TIMEOUT,
        endpoint.request(stream, Method::GET, &headers, Bytes::new()),
    )
    .await;

    response
        .map_err(|_timed_out| {
            RunFailure::with_safe_detail(ImportFailure::Unreachable, stall_message())
        })?
        .map_err(unreachable_failure)
}

fn stall_message() -> String {
    format!("the server sent nothing for {} s", STALL_TIMEOUT.as_secs())
}

/// Converts an unexpected HTTP status into a failure. The response body is not quoted, because it
/// may repeat the secret.
fn status_failure(status: StatusCode) -> RunFailure {
    let message = format!("the server answers {status}");
    match status.as_u16() {
        404 | 408 | 429 | 500.. => {
            RunFailure::with_safe_detail(ImportFailure::Unreachable, message)
        }
        401 | 403 => RunFailure::with_safe_detail(
            ImportFailure::RequestDenied,
            format!("{message}; check the source's secret"),
        ),
        _ => RunFailure::with_safe_detail(ImportFailure::RequestDenied, message),
    }
}

async fn download(
    source: &Source,
    etag: Option<&str>,
    settings: &Settings,
    sender: ChunkSender,
) -> Result<Option<FileInfo>, RunFailure> {
    let mut response = get_following_redirects(source, etag, settings).await?;
    match response.head.status {
        StatusCode::OK => {}
        StatusCode::NOT_MODIFIED if etag.is_some() => return Ok(None),
        status => {
            let retry_after = call::retry_after(&response.head.headers).unwrap_or_default();
            return Err(RunFailure {
                retry_after,
                ..status_failure(status)
            });
        }
    }

    if !response.is_delimited() {
        return Err(RunFailure::new(
            ImportFailure::NoContentLength,
            "let it send Content-Length or chunks",
        ));
    }

    let header_text = |name| {
        response
            .head
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    check_size(
        header_text(header::CONTENT_LENGTH)
            .and_then(|length| length.parse().ok())
            .unwrap_or(0),
    )?;
    let etag = header_text(header::ETAG)
        .filter(|etag| etag.len() <= ETAG_BYTES_MAX)
        .map(str::to_owned);

    let mut file_info = FileInfo {
        etag,
        charset: header_text(header::CONTENT_TYPE).and_then(parse_charset),
        ..FileInfo::default()
    };

    loop {
        let chunk = timeout(STALL_TIMEOUT, response.next_chunk()).await;
        let truncation_failure = |reason: &dyn std::fmt::Display| {
            RunFailure::new(
                ImportFailure::DownloadTruncated,
                format!("after {} bytes: {reason}", file_info.size_bytes),
            )
        };
        let chunk = chunk.map_err(|_timed_out| truncation_failure(&stall_message()))?;
        let Some(chunk) = chunk.map_err(|error| truncation_failure(&error))? else {
            return Ok(Some(file_info));
        };

        file_info.add_chunk(&chunk)?;
        sender
            .send(Ok(chunk))
            .await
            .map_err(|_send_error| temp_file_failure())?;
    }
}

fn temp_file_failure() -> RunFailure {
    RunFailure::new(ImportFailure::ClusterNotReady, "the file cannot be kept")
}

/// Sends the contents of a local file to `sender`. Fails if the file changes during the copy.
/// Blocks the thread.
fn copy_local_file(
    import_dir: &Path,
    path: &Path,
    sender: &ChunkSender,
) -> Result<FileInfo, RunFailure> {
    let read_failure = |error: io::Error| RunFailure {
        summary: Some(format!("reading the file fails: {}", error.kind())),
        ..unreachable_failure(format!("{}: {error}", path.display()))
    };
    let real_path = path.canonicalize().map_err(read_failure)?;
    if !real_path.starts_with(import_dir.canonicalize().map_err(read_failure)?) {
        let import_dir = import_dir.to_owned();
        return Err(RunFailure::new(
            ImportFailure::Unreadable,
            LocationError::OutsideImportDir { dir: import_dir },
        ));
    }

    // `NONBLOCK` is needed because opening a named pipe would otherwise wait for a writer.
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = File::options()
        .read(true)
        .custom_flags(flags)
        .open(real_path)
        .map_err(read_failure)?;
    let metadata_before = file.metadata().map_err(read_failure)?;
    if !metadata_before.is_file() {
        return Err(RunFailure::new(
            ImportFailure::Unreadable,
            format!("{} is not a regular file", path.display()),
        ));
    }

    check_size(metadata_before.len())?;

    let mut file_info = FileInfo::default();
    loop {
        let mut chunk = Vec::new();
        if (&file)
            .take(CHUNK_BYTES)
            .read_to_end(&mut chunk)
            .map_err(read_failure)?
            == 0
        {
            break;
        }

        file_info.add_chunk(&chunk)?;
        sender
            .blocking_send(Ok(chunk.into()))
            .map_err(|_send_error| temp_file_failure())?;
    }

    let metadata_after = file.metadata().map_err(read_failure)?;
    if [file_info.size_bytes, metadata_after.len()] != [metadata_before.len(); 2]
        || metadata_after.modified().ok() != metadata_before.modified().ok()
    {
        return Err(unreachable_failure(
            "the file changed while it was read; write it under another name, then rename it",
        ));
    }
    Ok(file_info)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_file_that_grows_while_it_is_copied_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows.csv");
        std::fs::write(&path, vec![b'x'; 1 << 20]).unwrap();
        let (sender, mut chunks) = mpsc::channel(1);
        let copy_result = std::thread::scope(|scope| {
            let dir = dir.path();
            let path = &path;
            let copy_thread = scope.spawn(move || copy_local_file(dir, path, &sender));
            assert!(chunks.blocking_recv().is_some());
            File::options()
                .append(true)
                .open(path)
                .unwrap()
                .write_all(b"more")
                .unwrap();
            while chunks.blocking_recv().is_some() {}
            copy_thread.join().unwrap()
        });
        assert!(
            copy_result
                .err()
                .unwrap()
                .detail
                .contains("changed while it was read")
        );
    }
}
