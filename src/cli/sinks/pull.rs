//! `ringfort sink pull`: writes each batch to a file of its own, and confirms it only when that file is durable.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{Named, events};
use crate::client::{Client, full};
use crate::output;
use crate::output::{Done, Failure};
use ringfort_base::exit::Exit;
use ringfort_base::{rng, time};
use ringfort_node::sinks::view::{BatchView, SinkView};

/// Longer than any wait that a request asks for.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a pull without `--follow` waits for a machine that went away.
const PATIENCE: Duration = Duration::from_secs(300);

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

struct Consumer<'a> {
    client: &'a Client,
    arguments: &'a PullArguments,
    /// Before the first answer, silence more likely means a wrong address than a restart.
    was_answered: bool,
}

pub(super) async fn pull(client: &Client, arguments: &PullArguments, as_json: bool) -> Done {
    let PullArguments { sink, into, follow } = arguments;
    let failed = |error: io::Error| Failure::io(into.display(), &error);
    make_directory(into).map_err(failed)?;
    let mut consumer = Consumer { client, arguments, was_answered: false };
    let (mut written, mut files, mut wait) = (0, 0_u64, "0s");
    loop {
        let BatchView { batch, events } = consumer.read(Method::POST, &format!("/next?wait={wait}")).await?;
        if let Some(batch) = batch {
            let lines: String = events.iter().flat_map(|event| [event.get(), "\n"]).collect();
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
        output::note(format_args!("wrote {} to {}", events(written), into.display()));
    }
    Ok(())
}

impl Consumer<'_> {
    /// An empty batch does not prove it: a copy may be running, or another consumer may hold events and then die.
    async fn is_empty(&mut self) -> Result<bool, Failure> {
        let sink: SinkView = self.read(Method::GET, "").await?;
        let is_empty = sink.waiting == 0 && sink.copying.is_empty() && sink.silent.is_empty();
        if sink.paused && !is_empty {
            let message = format!("sink {0} is paused; `ringfort sink resume {0}` ends that", sink.name);
            return Err(Failure::new(Exit::TryAgain, message));
        }
        if is_empty && sink.parked > 0 {
            output::note(format_args!("{} parked; see `ringfort sink parked {}`", events(sink.parked), sink.name));
        }
        Ok(is_empty)
    }

    async fn confirm(&mut self, batch: &str) -> Done {
        match self.request(Method::POST, "/done", &json!({ "batch": batch }).to_string()).await {
            Err((Some(StatusCode::CONFLICT), _)) => {
                output::note("a machine lost its part of the last batch; those events come again")
            }
            other => drop(other.map_err(|(_, failure)| failure)?),
        }
        Ok(())
    }

    async fn read<T: DeserializeOwned>(&mut self, method: Method, rest: &str) -> Result<T, Failure> {
        let bytes = self.request(method, rest, "").await.map_err(|(_, failure)| failure)?;
        serde_json::from_slice(&bytes)
            .map_err(|error| Failure::new(Exit::BadData, format!("the answer is not understood: {error}")))
    }

    /// Repeats a request while the machine is away or busy.
    async fn request(
        &mut self,
        method: Method,
        rest: &str,
        body: &str,
    ) -> Result<Vec<u8>, (Option<StatusCode>, Failure)> {
        let (path, began, mut was_told) = (self.arguments.sink.path(rest), time::mono(), false);
        loop {
            let mut status = None;
            let once = async {
                let headers = [("content-type", "application/json")];
                let answer = self.client.send(method.clone(), &path, &headers, full(body.to_owned())).await?;
                status = Some(answer.head.status);
                answer.bytes().await
            };
            let silent =
                |_elapsed| Err(Failure::new(Exit::Unavailable, format!("{} does not answer", self.client.target())));
            let result = tokio::time::timeout(ANSWER_TIMEOUT, once).await.unwrap_or_else(silent);
            self.was_answered |= status.is_some();
            let Err(failure) = result else { return result.map_err(|failure| (status, failure)) };
            let may_pass = matches!(failure.exit, Exit::Unavailable | Exit::TryAgain | Exit::Io);
            let is_patient = self.arguments.follow || (self.was_answered && time::mono() - began < PATIENCE);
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
    let new = directory.ancestors().take_while(|path| !path.exists()).count();
    fs::create_dir_all(&directory)?;
    directory.ancestors().skip(1).take(new).try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Readers of `*.ndjson` never see half a file. The random part keeps the names of several processes apart.
fn write_durably(directory: &Path, sink: &str, lines: &str) -> io::Result<()> {
    let now = time::rfc3339(time::wall_ms()).replace(['-', ':', '.'], "");
    let name = format!("{sink}-{now}-{:016x}", rng::nonzero_u64()?);
    let temporary = directory.join(format!(".{name}.tmp"));
    let mut file = File::create_new(&temporary)?;
    let written = file.write_all(lines.as_bytes()).and_then(|()| file.sync_all());
    written.and_then(|()| fs::rename(&temporary, directory.join(format!("{name}.ndjson")))).inspect_err(|_| {
        let _best_effort = fs::remove_file(&temporary);
    })?;
    File::open(directory)?.sync_all()
}
