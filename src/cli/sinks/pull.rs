//! `ringfort sink pull` fetches the events (bucket changes) of a sink and writes each batch to its
//! own file. It confirms receipt of a batch to the node only after the batch's file is durable.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use super::{SinkName, format_event_count};
use crate::client::Client;
use crate::output;
use crate::output::{CommandResult, Failure};
use ringfort_api::sinks::SinkConfirmation;
use ringfort_base::exit::Exit;
use ringfort_base::rng;
use ringfort_base::time::{self, WallTime};
use ringfort_features::sinks::view::{BatchView, SinkView};
use ringfort_net::client::full_body;
use ringfort_proto::change_log::pace::{BatchSize, BatchSizer};

/// The timeout for each read of a response. It is longer than any long poll that this command
/// sends.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Without `--follow`, how long a request is retried while the node is unreachable or busy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Args, Debug)]
pub struct PullArguments {
    #[command(flatten)]
    sink: SinkName,
    /// The directory to write the files to; several processes may share the directory
    #[arg(long, value_name = "DIRECTORY")]
    into: PathBuf,
    /// After the last event, keep running and wait for new events
    #[arg(long)]
    follow: bool,
}

/// Builds the part of a request's path after `/v1/sinks/NAME`. It is called again for each retry,
/// with the current `BatchSizer`, so that a retry can request a smaller batch.
type PathSuffixFn<'r> = &'r (dyn Fn(BatchSizer) -> String + Sync);

struct Consumer<'a> {
    client: &'a Client,
    arguments: &'a PullArguments,
    /// Whether the node has ever responded. A failure before the first response suggests a wrong
    /// address rather than a restarting node. Such a failure is retried only with `--follow`.
    has_responded: bool,
    /// Adapts the batch size limit. The limit shrinks when a response is interrupted.
    batch_sizer: BatchSizer,
}

pub(super) async fn run(
    client: &Client,
    arguments: &PullArguments,
    as_json: bool,
) -> CommandResult {
    let PullArguments {
        sink,
        into: output_dir,
        follow,
    } = arguments;
    let to_io_failure = |error: io::Error| Failure::io(output_dir.display(), &error);
    create_dir_durably(output_dir).map_err(to_io_failure)?;

    let mut consumer = Consumer {
        client,
        arguments,
        has_responded: false,
        batch_sizer: BatchSizer::FULL_SIZE,
    };

    let mut event_count = 0;
    let mut file_count = 0_u64;
    // How long the node may wait for new events before it responds to the next request.
    let mut long_poll_wait = "0s";
    loop {
        let requested_at = time::mono();
        let next_batch_path = |batch_sizer: BatchSizer| {
            format!(
                "/next?wait={long_poll_wait}&limit={}",
                batch_sizer.entries_max()
            )
        };
        let BatchView {
            batch_id: maybe_batch_id,
            events,
        } = consumer
            .request_json(Method::POST, &next_batch_path)
            .await?;
        if let Some(batch_id) = maybe_batch_id {
            let ndjson_text: String = events
                .iter()
                .flat_map(|event| [event.get(), "\n"])
                .collect();
            if long_poll_wait == "0s" {
                consumer.batch_sizer.record_success(
                    BatchSize {
                        entry_count: events.len(),
                        bytes: ndjson_text.len(),
                    },
                    time::millis(requested_at.elapsed()),
                );
            }

            write_durably(output_dir, &sink.name, &ndjson_text).map_err(to_io_failure)?;
            consumer.confirm(&batch_id).await?;
            (event_count, file_count, long_poll_wait) =
                (event_count + events.len() as u64, file_count + 1, "0s");
            continue;
        }

        if !follow && consumer.is_sink_empty().await? {
            break;
        }
        if long_poll_wait != "0s" {
            // A node that is overloaded, or is being drained for maintenance, answers a long poll
            // immediately. Pause, so that this loop does not spin.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        long_poll_wait = if *follow { "30s" } else { "1s" };
    }

    if as_json {
        output::json(&json!({ "events": event_count, "files": file_count }));
    } else {
        output::note(format_args!(
            "wrote {} to {}",
            format_event_count(event_count),
            output_dir.display()
        ));
    }
    Ok(())
}

impl Consumer<'_> {
    /// Whether the sink has no events left. Fails if it has some but is paused.
    ///
    /// An empty batch does not prove that the sink is empty. The sink may still be generating
    /// events for existing values, or another consumer may crash before it confirms its events.
    async fn is_sink_empty(&mut self) -> Result<bool, Failure> {
        let sink: SinkView = self.request_json(Method::GET, &|_| String::new()).await?;
        let is_empty = sink.waiting == 0 && sink.copying.is_empty() && sink.silent.is_empty();

        if sink.paused && !is_empty {
            let message = format!(
                "sink {0} is paused; `ringfort sink resume {0}` ends that",
                sink.name
            );
            return Err(Failure::new(Exit::TryAgain, message));
        }

        if is_empty && sink.parked > 0 {
            output::note(format_args!(
                "{} parked; see `ringfort sink parked {}`",
                format_event_count(sink.parked),
                sink.name
            ));
        }
        Ok(is_empty)
    }

    async fn confirm(&mut self, batch_id: &str) -> CommandResult {
        let confirmation = json!(SinkConfirmation {
            batch_id: batch_id.to_owned(),
            rejected_events: None
        });
        match self
            .request(
                Method::POST,
                &|_| "/done".to_owned(),
                &confirmation.to_string(),
            )
            .await
        {
            Err((Some(StatusCode::CONFLICT), _)) => {
                output::note("a machine lost its part of the last batch; those events come again")
            }
            result => drop(result.map_err(|(_, failure)| failure)?),
        }
        Ok(())
    }

    async fn request_json<T: DeserializeOwned>(
        &mut self,
        method: Method,
        build_path_suffix: PathSuffixFn<'_>,
    ) -> Result<T, Failure> {
        let bytes = self
            .request(method, build_path_suffix, "")
            .await
            .map_err(|(_, failure)| failure)?;
        output::parse_body(&bytes)
    }

    /// Sends a request, and retries it while the node is unreachable or busy. Without `--follow`,
    /// it retries only if the node has responded before, and for at most `RETRY_TIMEOUT`.
    async fn request(
        &mut self,
        method: Method,
        build_path_suffix: PathSuffixFn<'_>,
        body: &str,
    ) -> Result<Vec<u8>, (Option<StatusCode>, Failure)> {
        let first_attempt_at = time::mono();
        let mut has_warned = false;
        loop {
            let path = self
                .arguments
                .sink
                .api_path(&build_path_suffix(self.batch_sizer));
            let mut status = None;
            // The timeout applies to each read, not to the whole response. On a slow link, the
            // whole response may take arbitrarily long.
            let timeout_failure = |_elapsed| {
                Failure::new(
                    Exit::Unavailable,
                    format!("{} does not answer", self.client.target()),
                )
            };

            let attempt = async {
                let headers = [("content-type", "application/json")];
                let pending_response =
                    self.client
                        .send(method.clone(), &path, &headers, full_body(body.to_owned()));
                let mut response = timeout(RESPONSE_TIMEOUT, pending_response)
                    .await
                    .map_err(timeout_failure)??;
                status = Some(response.head.status);
                if !response.head.status.is_success() {
                    return timeout(RESPONSE_TIMEOUT, response.bytes())
                        .await
                        .map_err(timeout_failure)?;
                }

                let mut bytes = Vec::new();
                while let Some(chunk) = timeout(RESPONSE_TIMEOUT, response.read_chunk())
                    .await
                    .map_err(timeout_failure)??
                {
                    bytes.extend_from_slice(&chunk);
                }
                Ok(bytes)
            };

            let result = attempt.await;
            if result.is_err() && status.is_some_and(|status| status.is_success()) {
                self.batch_sizer.record_failure(
                    BatchSize {
                        entry_count: self.batch_sizer.entries_max(),
                        bytes: 0,
                    },
                    0,
                );
            }
            self.has_responded |= status.is_some();

            let Err(failure) = result else {
                return result.map_err(|failure| (status, failure));
            };
            let is_temporary =
                matches!(failure.exit, Exit::Unavailable | Exit::TryAgain | Exit::Io);
            let may_retry = self.arguments.follow
                || (self.has_responded && time::mono() - first_attempt_at < RETRY_TIMEOUT);
            if !is_temporary || !may_retry {
                return Err((status, failure));
            }

            if !std::mem::replace(&mut has_warned, true) {
                output::note(format_args!("{}; trying again", failure.message));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Creates the directory and its missing ancestors. Syncs the parent of each new directory, because
/// a file is durable only if every directory entry on its path is durable.
fn create_dir_durably(directory: &Path) -> io::Result<()> {
    let directory = std::path::absolute(directory)?;
    let missing_dir_count = directory
        .ancestors()
        .take_while(|path| !path.exists())
        .count();
    fs::create_dir_all(&directory)?;
    directory
        .ancestors()
        .skip(1)
        .take(missing_dir_count)
        .try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Writes a batch to a new file in `directory`. The file has a temporary name until it is complete,
/// so that readers of `*.ndjson` never see a partial file. The random part of the name prevents
/// collisions between concurrent processes.
fn write_durably(directory: &Path, sink_name: &str, ndjson_text: &str) -> io::Result<()> {
    let timestamp = WallTime::now().rfc3339().replace(['-', ':', '.'], "");
    let file_stem = format!("{sink_name}-{timestamp}-{:016x}", rng::nonzero_u64()?);
    let temporary_path = directory.join(format!(".{file_stem}.tmp"));

    let mut file = File::create_new(&temporary_path)?;
    let write_result = file
        .write_all(ndjson_text.as_bytes())
        .and_then(|()| file.sync_all());
    write_result
        .and_then(|()| {
            fs::rename(
                &temporary_path,
                directory.join(format!("{file_stem}.ndjson")),
            )
        })
        .inspect_err(|_| {
            let _best_effort = fs::remove_file(&temporary_path);
        })?;

    File::open(directory)?.sync_all()
}
