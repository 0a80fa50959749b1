//! `ringfort file get` downloads to `FILE.part`, and renames that file once its SHA-256 matches the
//! checksum that the node reports. A download resumes after a broken connection, and also when the
//! command is run again.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::{Client, NodeResponse};
use crate::output::{self, CommandResult, Failure};
use crate::transfer::TransferProgress;
use ringfort_base::checksum::IncrementalSha256;
use ringfort_base::exit::Exit;
use ringfort_base::user_file::{self, Output};
use ringfort_base::{codec, time, units};
use ringfort_net::client::full_body;

/// If no bytes arrive for this long, the download reconnects.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The command gives up after this long without receiving a byte. This is long enough for a node
/// restart.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// How many times a download may start over because its bytes do not match the stored file, for
/// example after that file was replaced.
const RESTARTS_MAX: u32 = 3;

struct Download<'d> {
    file_path: &'d Path,
    destination: Output,
    written_bytes: u64,
    hasher: IncrementalSha256,
    /// The SHA-256 of the file version that is being downloaded, from the node's ETag.
    expected_sha256: Option<[u8; 32]>,
    restart_count: u32,
    progress: TransferProgress,
    last_progress_at: Instant,
}

pub(super) async fn get(
    client: &Client,
    api_path: &str,
    file_path: &Path,
    as_json: bool,
) -> CommandResult {
    let mut download =
        Download::open(file_path).map_err(|error| Failure::io(file_path.display(), &error))?;
    if download.written_bytes > 0 {
        output::note(format_args!(
            "resuming after {}",
            units::size(download.written_bytes)
        ));
    }

    let result = download.run(client, api_path).await;
    let Download {
        destination,
        written_bytes,
        hasher,
        progress,
        ..
    } = download;
    progress.bar.finish_and_clear();
    result?;
    destination
        .finish()
        .map_err(|error| Failure::io(file_path.display(), &error))?;

    let sha256 = codec::hex(&hasher.digest());
    match as_json {
        _ if user_file::is_stdout(file_path) => {}
        true => output::json(
            &json!({ "file": file_path.to_string_lossy(), "size": written_bytes, "sha256": sha256 }),
        ),
        false => output::note(format_args!(
            "{} written to {}; SHA-256 {sha256}",
            units::size(written_bytes),
            file_path.display()
        )),
    }
    Ok(())
}

fn stall_failure<E>(_elapsed: E) -> Failure {
    Failure::new(
        Exit::Unavailable,
        format!("the node sent nothing for {} s", STALL_TIMEOUT.as_secs()),
    )
}

impl<'d> Download<'d> {
    fn open(file_path: &'d Path) -> io::Result<Self> {
        let mut destination = Output::resume(file_path)?;
        let mut hasher = IncrementalSha256::default();
        let mut written_bytes = 0;
        destination.read_existing_part(|chunk| {
            hasher.update(chunk);
            written_bytes += chunk.len() as u64;
        })?;

        let progress = TransferProgress::new(None, "downloading", false);
        Ok(Self {
            file_path,
            destination,
            written_bytes,
            hasher,
            expected_sha256: None,
            restart_count: 0,
            progress,
            last_progress_at: time::mono(),
        })
    }

    async fn run(&mut self, client: &Client, api_path: &str) -> CommandResult {
        loop {
            let mut failure = match self.fetch_rest(client, api_path).await {
                Ok(()) if self.expected_sha256 == Some(self.hasher.digest()) => return Ok(()),
                Ok(()) => {
                    self.start_over()?;
                    continue;
                }
                Err(failure) => failure,
            };

            // Retry an unreachable node only if it has responded before, so that a wrong address
            // fails immediately. `expected_sha256` is set by the first successful response.
            let is_retryable = failure.exit == Exit::TryAgain
                || (failure.exit == Exit::Unavailable && self.expected_sha256.is_some());
            if !is_retryable {
                return Err(failure);
            }
            if self.last_progress_at.elapsed() >= NO_PROGRESS_TIMEOUT {
                failure
                    .message
                    .push_str("; run the same command again to resume");
                return Err(failure);
            }

            self.progress
                .bar
                .suspend(|| output::note(format_args!("{}; trying again", failure.message)));
            sleep(RETRY_DELAY_MIN.max(self.last_progress_at.elapsed() / 4)).await;
        }
    }

    /// Sends one request for the remaining bytes, and writes them. Returns `Ok` when the node has
    /// no more bytes to send.
    async fn fetch_rest(&mut self, client: &Client, api_path: &str) -> CommandResult {
        let range = format!("bytes={}-", self.written_bytes);
        let etag = self
            .expected_sha256
            .map(|sha256| format!("\"{}\"", codec::hex(&sha256)));
        let mut headers = Vec::new();
        if self.written_bytes > 0 {
            headers.push(("range", range.as_str()));
            headers.extend(etag.as_deref().map(|etag| ("if-range", etag)));
        }

        let response = timeout(
            STALL_TIMEOUT,
            client.send(Method::GET, api_path, &headers, full_body("")),
        )
        .await
        .map_err(stall_failure)??;

        let status = response.head.status;
        if status == StatusCode::BAD_GATEWAY {
            return Err(Failure::new(
                Exit::Unavailable,
                "the proxy cannot reach the node",
            ));
        }
        if ![
            StatusCode::OK,
            StatusCode::PARTIAL_CONTENT,
            StatusCode::RANGE_NOT_SATISFIABLE,
        ]
        .contains(&status)
        {
            timeout(STALL_TIMEOUT, response.bytes())
                .await
                .map_err(stall_failure)??;
            return Err(Failure::bad_data(format!("the node answered {status}")));
        }

        let etag_sha256 = response
            .header("etag")
            .and_then(|etag| codec::from_hex(etag.trim_start_matches("W/").trim_matches('"')));
        let missing_etag_failure = || Failure::bad_data("the response has no SHA-256 as its ETag");
        self.expected_sha256 = Some(etag_sha256.ok_or_else(missing_etag_failure)?);

        if status == StatusCode::OK && self.written_bytes > 0 {
            self.start_over()?;
        }
        if status == StatusCode::RANGE_NOT_SATISFIABLE {
            Ok(())
        } else {
            self.receive(response).await
        }
    }

    async fn receive(&mut self, mut response: NodeResponse) -> CommandResult {
        let remaining_bytes: u64 = response
            .header("content-length")
            .and_then(|length| length.parse().ok())
            .unwrap_or(0);
        self.progress
            .bar
            .set_length(self.written_bytes.saturating_add(remaining_bytes));
        self.progress.bar.set_position(self.written_bytes);
        self.progress.bar.reset_eta();

        let is_stdout = user_file::is_stdout(self.file_path);
        let as_retryable = |failure| Failure {
            exit: Exit::Unavailable,
            ..failure
        };
        while let Some(chunk) = timeout(STALL_TIMEOUT, response.read_chunk())
            .await
            .map_err(stall_failure)?
            .map_err(as_retryable)?
        {
            // `output::write_raw` escapes control characters if standard output is a terminal.
            let write_result = if is_stdout {
                output::write_raw(&chunk)
            } else {
                self.destination.write_all(&chunk)
            };
            write_result.map_err(|error| Failure::io(self.file_path.display(), &error))?;

            self.hasher.update(&chunk);
            self.written_bytes += chunk.len() as u64;
            self.progress.add_bytes(chunk.len());
            self.last_progress_at = time::mono();
        }
        Ok(())
    }

    fn start_over(&mut self) -> CommandResult {
        let reason = "the bytes so far are not those of the current version";
        self.restart_count += 1;
        let is_cleared = self
            .destination
            .clear()
            .map_err(|error| Failure::io(self.file_path.display(), &error))?;
        if !is_cleared || self.restart_count > RESTARTS_MAX {
            return Err(Failure::bad_data(format!(
                "{reason}; the download is not usable; run the command again"
            )));
        }

        self.progress
            .bar
            .suspend(|| output::note(format_args!("{reason}; beginning again")));
        self.written_bytes = 0;
        self.hasher = IncrementalSha256::default();
        Ok(())
    }
}
