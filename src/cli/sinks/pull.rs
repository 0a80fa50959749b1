//! `ringfort sink pull`: writes each batch to a file of its own, and confirms it only when that
//! file is durable.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use super::{Named, events};
use crate::client::Client;
use crate::output;
use crate::output::{Done, Failure};
use ringfort_api::sinks::SinkConfirmation;
use ringfort_base::exit::Exit;
use ringfort_base::rng;
use ringfort_base::time::{self, WallTime};
use ringfort_features::sinks::view::{BatchView, SinkView};
use ringfort_net::client::full_body;
use ringfort_proto::change_log::pace::{BatchSizer, Load};

/// Longer than any wait that a request asks for.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a pull without `--follow` waits for a machine that went away.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Args, Debug)]
pub struct PullArguments {
    #[command(flatten)]
    sink: Named,
    /// The directory for the files; several processes may share it
    #[arg(long, value_name = "DIRECTORY")]
    into: PathBuf,
    /// Wait for further changes, and do not end when the sink is empty
    #[arg(long)]
    follow: bool,
}

/// The path of a request behind that of the sink.
type Rest<'r> = &'r (dyn Fn(BatchSizer) -> String + Sync);

struct Consumer<'a> {
    client: &'a Client,
    arguments: &'a PullArguments,
    /// Before the first answer, silence more likely means a wrong address than a restart.
    was_answered: bool,
    /// Batches shrink when an answer breaks off on its way.
    pace: BatchSizer,
}

pub(super) async fn pull(client: &Client, arguments: &PullArguments, as_json: bool) -> Done {
    let PullArguments { sink, into, follow } = arguments;
    let failed = |error: io::Error| Failure::io(into.display(), &error);
    make_directory(into).map_err(failed)?;
    let mut consumer = Consumer {
        client,
        arguments,
        was_answered: false,
        pace: BatchSizer::FULL,
    };
    let mut written = 0;
    let mut files = 0_u64;
    let mut wait = "0s";
    loop {
        let began = time::mono();
        let next = |pace: BatchSizer| format!("/next?wait={wait}&limit={}", pace.entries_max());
        let BatchView { batch, events } = consumer.read(Method::POST, &next).await?;
        if let Some(batch) = batch {
            let lines: String = events
                .iter()
                .flat_map(|event| [event.get(), "\n"])
                .collect();
            if wait == "0s" {
                consumer.pace.succeeded(
                    Load {
                        entries: events.len(),
                        bytes: lines.len(),
                    },
                    time::millis(began.elapsed()),
                );
            }
            write_durably(into, &sink.name, &lines).map_err(failed)?;
            consumer.confirm(&batch).await?;
            (written, files, wait) = (written + events.len() as u64, files + 1, "0s");
            continue;
        }
        if !follow && consumer.is_empty().await? {
            break;
        }
        if wait != "0s" {
            // A machine that is drained or busy answers without waiting.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        wait = if *follow { "30s" } else { "1s" };
    }
    if as_json {
        output::json(&json!({ "events": written, "files": files }));
    } else {
        output::note(format_args!(
            "wrote {} to {}",
            events(written),
            into.display()
        ));
    }
    Ok(())
}

impl Consumer<'_> {
    /// An empty batch does not prove it: a copy may be running, or another consumer may hold events
    /// and then die.
    async fn is_empty(&mut self) -> Result<bool, Failure> {
        let sink: SinkView = self.read(Method::GET, &|_| String::new()).await?;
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
                events(sink.parked),
                sink.name
            ));
        }
        Ok(is_empty)
    }

    async fn confirm(&mut self, batch: &str) -> Done {
        let done = json!(SinkConfirmation {
            batch: batch.to_owned(),
            refused: None
        });
        match self
            .request(Method::POST, &|_| "/done".to_owned(), &done.to_string())
            .await
        {
            Err((Some(StatusCode::CONFLICT), _)) => {
                output::note("a machine lost its part of the last batch; those events come again")
            }
            other => drop(other.map_err(|(_, failure)| failure)?),
        }
        Ok(())
    }

    async fn read<T: DeserializeOwned>(
        &mut self,
        method: Method,
        rest: Rest<'_>,
    ) -> Result<T, Failure> {
        let bytes = self
            .request(method, rest, "")
            .await
            .map_err(|(_, failure)| failure)?;
        serde_json::from_slice(&bytes).map_err(|error| {
            Failure::new(
                Exit::BadData,
                format!("the answer is not understood: {error}"),
            )
        })
    }

    /// Repeats a request while the machine is away or busy.
    async fn request(
        &mut self,
        method: Method,
        rest: Rest<'_>,
        body: &str,
    ) -> Result<Vec<u8>, (Option<StatusCode>, Failure)> {
        let began = time::mono();
        let mut was_told = false;
        loop {
            let path = self.arguments.sink.path(&rest(self.pace));
            let mut status = None;
            // Only silence has a limit. On a slow line the whole answer may take any time.
            let silent = |_elapsed| {
                Failure::new(
                    Exit::Unavailable,
                    format!("{} does not answer", self.client.target()),
                )
            };
            let once = async {
                let headers = [("content-type", "application/json")];
                let sent =
                    self.client
                        .send(method.clone(), &path, &headers, full_body(body.to_owned()));
                let mut answer = timeout(ANSWER_TIMEOUT, sent).await.map_err(silent)??;
                status = Some(answer.head.status);
                if !answer.head.status.is_success() {
                    return timeout(ANSWER_TIMEOUT, answer.bytes())
                        .await
                        .map_err(silent)?;
                }
                let mut bytes = Vec::new();
                while let Some(piece) = timeout(ANSWER_TIMEOUT, answer.piece())
                    .await
                    .map_err(silent)??
                {
                    bytes.extend_from_slice(&piece);
                }
                Ok(bytes)
            };
            let result = once.await;
            if result.is_err() && status.is_some_and(|status| status.is_success()) {
                self.pace.failed(
                    Load {
                        entries: self.pace.entries_max(),
                        bytes: 0,
                    },
                    0,
                );
            }
            self.was_answered |= status.is_some();
            let Err(failure) = result else {
                return result.map_err(|failure| (status, failure));
            };
            let may_pass = matches!(failure.exit, Exit::Unavailable | Exit::TryAgain | Exit::Io);
            let is_patient =
                self.arguments.follow || (self.was_answered && time::mono() - began < TIMEOUT);
            if !may_pass || !is_patient {
                return Err((status, failure));
            }
            if !std::mem::replace(&mut was_told, true) {
                output::note(format_args!("{}; trying again", failure.message));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// A file is durable only if the entries of its new directories are too.
fn make_directory(directory: &Path) -> io::Result<()> {
    let directory = std::path::absolute(directory)?;
    let new = directory
        .ancestors()
        .take_while(|path| !path.exists())
        .count();
    fs::create_dir_all(&directory)?;
    directory
        .ancestors()
        .skip(1)
        .take(new)
        .try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Readers of `*.ndjson` never see half a file. The random part keeps the names of several
/// processes apart.
fn write_durably(directory: &Path, sink: &str, lines: &str) -> io::Result<()> {
    let now = WallTime::now().rfc3339().replace(['-', ':', '.'], "");
    let name = format!("{sink}-{now}-{:016x}", rng::nonzero_u64()?);
    let temporary = directory.join(format!(".{name}.tmp"));
    let mut file = File::create_new(&temporary)?;
    let written = file
        .write_all(lines.as_bytes())
        .and_then(|()| file.sync_all());
    written
        .and_then(|()| fs::rename(&temporary, directory.join(format!("{name}.ndjson"))))
        .inspect_err(|_| {
            let _best_effort = fs::remove_file(&temporary);
        })?;
    File::open(directory)?.sync_all()
}
