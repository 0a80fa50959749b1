//! `ringfort queue work NAME -- COMMAND`: takes one job at a time, runs the command, and extends the lease meanwhile.

use std::cell::RefCell;
use std::ffi::OsString;
use std::io::{self, Write};
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use futures_util::future::select_all;
use hyper::{Method, StatusCode};
use ringfort_proto::queue::ERROR_BYTES_MAX;
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{jobs_in, path};
use crate::alone::is_temporary;
use crate::client::Client;
use crate::output::{self, Done, Failure};
use ringfort_api::queues::{JobDone, JobExtension, JobFailure, JobRelease};
use ringfort_base::exit::Exit;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::{time, units};
use ringfort_features::queues::view::JobView;
use ringfort_net::client::full;

/// Below the timeouts of common proxies.
const WAIT_MS: u64 = 30_000;
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub struct Work {
    /// The queue
    queue: String,
    /// Take only the jobs of this group
    #[arg(long)]
    group: Option<String>,
    /// How long after this worker's death its job goes to another
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = units::parse_duration_ms)]
    lease: u64,
    /// Kill a command that runs longer, and fail its try
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration_ms)]
    timeout: Option<u64>,
    /// End when no job is ready, or no machine answers
    #[arg(long)]
    until_empty: bool,
    /// It gets RINGFORT_JOB_ID, RINGFORT_JOB_GROUP and RINGFORT_JOB_TRY. Exit status 0 means done, and 65 dead
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct Worker<'w> {
    /// Called for each request, because at boot this service may start before Ringfort.
    connect: &'w dyn Fn() -> Result<Client, Failure>,
    options: &'w Work,
    last_message: RefCell<String>,
}

struct Stops {
    signals: Vec<unix::Signal>,
    count: usize,
}

/// Why a try has not succeeded, and what becomes of the job.
type Failed = (String, Fate);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Retry,
    Dead,
    /// The job is not at fault, so it gets its try back.
    Release,
}

impl Stops {
    fn listen() -> io::Result<Self> {
        // Listening for SIGHUP would undo `nohup`.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        let hangup = ignored.filter(|mask| mask & 1 == 0).map(|_| SignalKind::hangup());
        let kinds = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::quit()].into_iter().chain(hangup);
        Ok(Self { signals: kinds.map(unix::signal).collect::<Result<_, _>>()?, count: 0 })
    }

    async fn until(&mut self, count: usize) {
        while self.count < count {
            select_all(self.signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
            self.count += 1;
            if self.count < count {
                output::note("finishing the running job; a second signal kills it");
            }
        }
    }
}

pub(super) async fn run(connect: &dyn Fn() -> Result<Client, Failure>, options: &Work) -> Done {
    let mut stops = Stops::listen().map_err(|error| Failure::io("listening for signals", &error))?;
    let worker = Worker { connect, options, last_message: RefCell::default() };
    check_program(&options.command)?;
    let mut failures = 0;
    while stops.until(1).now_or_never().is_none() {
        // This clock goes on while the machine sleeps.
        let sent_ms = time::since_boot_ms();
        let taken = tokio::select! {
            biased;
            taken = worker.take() => taken,
            () = stops.until(1) => break,
        };
        failures = if taken.is_ok() { 0 } else { failures + 1 };
        match taken {
            Ok(Some(job)) => Box::pin(worker.work(&job, sent_ms, &mut stops)).await?,
            ended if options.until_empty && (ended.is_ok() || failures > 5) => return ended.map(drop),
            Ok(None) => {}
            Err(failure) if is_temporary(&failure) => {
                worker.say_once(failure.identity(), &format!("waiting: {}", failure.message));
                sleep(4 * PAUSE).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// A mistyped command must not use the tries of jobs.
fn check_program(command: &[OsString]) -> Done {
    let program = command.first().cloned().unwrap_or_default();
    let is_a_path = program.as_encoded_bytes().contains(&b'/');
    let places = if is_a_path {
        ".".into()
    } else {
        std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/bin:/usr/bin".into())
    };
    let runs =
        |file: std::path::PathBuf| file.is_file() && rustix::fs::access(&file, rustix::fs::Access::EXEC_OK).is_ok();
    if std::env::split_paths(&places).any(|place| runs(place.join(&program))) {
        return Ok(());
    }
    Err(Failure::new(Exit::NoInput, format!("`{}` is no program that can be run; no job was taken", program.display())))
}

/// Passes the command's standard error on, and keeps its end.
async fn keep_end(from: Option<&mut ChildStderr>, end: &mut Vec<u8>) {
    let Some(from) = from else { return };
    let mut piece = Vec::with_capacity(4096);
    while from.read_buf(&mut piece).await.is_ok_and(|read| read > 0) {
        let _nobody_reads = io::stderr().write_all(&piece);
        end.append(&mut piece);
        end.drain(..end.len().saturating_sub(ERROR_BYTES_MAX));
    }
}

/// The reason comes last, so the output must leave room for it.
fn error_of(output: &[u8], reason: &str) -> String {
    let error = format!("{} ({reason})", crate::alone::tail::plain(output));
    error.split_at(error.ceil_char_boundary(error.len().saturating_sub(ERROR_BYTES_MAX))).1.trim().to_owned()
}

async fn finish(child: &mut Child, input: Vec<u8>, end: &mut Vec<u8>) -> Result<(), Failed> {
    let stdin = child.stdin.take();
    let mut stderr = child.stderr.take();

    let status = {
        // A command need not read its input.
        let feed = async move { stdin?.write_all(&input).await.ok() };
        let mut pipes = pin!(async { tokio::join!(feed, keep_end(stderr.as_mut(), end)) });
        tokio::select! {
            _ = &mut pipes => child.wait().await,
            // A process that the command has left behind may keep the pipes open.
            status = child.wait() => timeout(PAUSE, pipes).map(|_| status).await,
        }
    };
    let status = status.map_err(|error| (error.to_string(), Fate::Retry))?;
    let error = error_of(end, &status.to_string());
    let fate = if status.code() == Some(Exit::BadData.code().into()) { Fate::Dead } else { Fate::Retry };
    if status.success() { Ok(()) } else { Err((error, fate)) }
}

impl Worker<'_> {
    fn say(&self, message: &str) {
        self.say_once(message, message);
    }

    /// Prints a message unless the last one had the same `identity`.
    fn say_once(&self, identity: &str, message: &str) {
        if self.last_message.replace(identity.to_owned()) != identity {
            output::note(format_args!("ringfort queue work: {message}"));
        }
    }

    fn lease(&self) -> Duration {
        Duration::from_millis(self.options.lease)
    }

    async fn take(&self) -> Result<Option<JobView>, Failure> {
        let Work { queue, group, lease, until_empty, .. } = self.options;
        let [lease, wait] = [*lease, if *until_empty { 0 } else { WAIT_MS }].map(|ms| format!("{ms}ms"));
        let path = path(queue, "/take", &[("group", group.as_deref()), ("lease", Some(&lease)), ("wait", Some(&wait))]);
        let take = async {
            let answer = (self.connect)()?.send(Method::POST, &path, &[], full("")).await?;
            let pauses = answer.header("retry-after").is_some();
            let job = jobs_in(answer).await?.jobs.pop();
            if pauses && job.is_none() {
                sleep(4 * PAUSE).await;
            }
            Ok(job)
        };
        timeout(Duration::from_millis(WAIT_MS) + 2 * OPERATION_BUDGET, Box::pin(take))
            .await
            .unwrap_or_else(|_late| Err(silent()))
    }

    /// Repeats a report until it is taken or refused. Returns when the last try began.
    async fn report(&self, rest: &str, document: &Value, until: Instant) -> Result<Instant, Failure> {
        let path = path(&self.options.queue, rest, &[]);
        loop {
            let began = Instant::now();
            let send = async {
                let answer = (self.connect)()?.send(Method::POST, &path, &[], full(document.to_string())).await?;
                let is_taken = answer.head.status == StatusCode::NO_CONTENT;
                answer.bytes().await.and_then(|_| if is_taken { Ok(began) } else { Err(silent()) })
            };
            match timeout_at(until.min(began + OPERATION_BUDGET), Box::pin(send))
                .await
                .unwrap_or_else(|_late| Err(silent()))
            {
                Err(failure) if is_temporary(&failure) && Instant::now() + PAUSE < until => sleep(PAUSE).await,
                ended => return ended,
            }
        }
    }

    /// Returns when the job is lost, or is about to be.
    async fn keep_lease(&self, receipt: &str) -> Failure {
        let extension = json!(JobExtension { receipt: receipt.to_owned(), lease: None });
        let mut extended = Instant::now();
        loop {
            tokio::time::sleep_until(extended + self.lease() / 4).await;
            match self.report("/extend", &extension, extended + self.lease() * 9 / 10).await {
                Ok(at) => extended = at,
                Err(failure) => return failure,
            }
        }
    }

    fn start(&self, job: &JobView) -> io::Result<Child> {
        let (program, arguments) = self.options.command.split_first().ok_or(io::ErrorKind::NotFound)?;
        Command::new(program)
            .args(arguments)
            .env("RINGFORT_JOB_ID", &job.id)
            .env("RINGFORT_JOB_GROUP", job.group.as_deref().unwrap_or_default())
            .env("RINGFORT_JOB_TRY", job.nth_try.to_string())
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
    }

    async fn supervise(
        &self,
        child: &mut Child,
        receipt: &str,
        input: Vec<u8>,
        stops: &mut Stops,
    ) -> Result<(), Failed> {
        let mut end = Vec::new();
        let limit = self.options.timeout.map_or(Duration::MAX, Duration::from_millis);
        let (why, fate) = tokio::select! {
            biased;
            outcome = finish(child, input, &mut end) => return outcome,
            failure = self.keep_lease(receipt) => {
                (format!("its lease could not be extended: {}", failure.message), Fate::Release)
            }
            () = sleep(limit) => ("it ran longer than --timeout".to_owned(), Fate::Retry),
            () = stops.until(2) => ("its worker was stopped".to_owned(), Fate::Release),
        };

        let group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let _gone = group.map(|group| rustix::process::kill_process_group(group, Signal::KILL));
        let has_succeeded = child.wait().await.is_ok_and(|status| status.success());
        if has_succeeded { Ok(()) } else { Err((error_of(&end, &format!("killed, because {why}")), fate)) }
    }

    async fn report_outcome(
        &self,
        job: &JobView,
        receipt: String,
        outcome: Result<(), Failed>,
    ) -> Result<Instant, Failure> {
        let until = Instant::now() + self.lease().max(OPERATION_BUDGET);
        let Err((error, fate)) = outcome else { return self.report("/done", &json!(JobDone { receipt }), until).await };
        let last_line = error.lines().last().unwrap_or_default();
        self.say(&format!("try {} of job {} failed: {last_line}", job.nth_try, job.id));

        // Release 0.4.0 lacks this route, and gets the failure instead.
        if fate == Fate::Release
            && let Ok(at) = self.report("/release", &json!(JobRelease { receipt: receipt.clone() }), until).await
        {
            self.say(&format!("job {} gets that try back", job.id));
            return Ok(at);
        }

        let failure = JobFailure { receipt, error: Some(error), delay: None, retry: Some(fate != Fate::Dead) };
        self.report("/fail", &json!(failure), until).await
    }

    async fn work(&self, job: &JobView, sent_ms: u64, stops: &mut Stops) -> Done {
        let incomplete = || Failure::new(Exit::BadData, "the answer has a job without a receipt or a body");
        let (receipt, input) = job.receipt.clone().zip(job.body()).ok_or_else(incomplete)?;
        let is_in_time = job.start_within_ms.is_none_or(|within_ms| time::since_boot_ms() < sent_ms + within_ms);
        let child = is_in_time.then(|| self.start(job)).transpose();
        let mut child =
            child.map_err(|error| Failure::io("starting the command, or the program in its `#!` line", &error));
        let outcome = match &mut child {
            Ok(Some(child)) => self.supervise(child, &receipt, input, stops).await,
            Ok(None) => Err(("it reached its worker after its TTL or its lease".to_owned(), Fate::Release)),
            Err(failure) => Err((failure.message.clone(), Fate::Release)),
        };

        let reported = tokio::select! {
            reported = self.report_outcome(job, receipt, outcome) => reported,
            () = stops.until(2).then(|()| sleep(4 * PAUSE)) => Err(silent()),
        };
        if let Err(failure) = reported {
            self.say(&format!("job {} may run again, because its report failed: {}", job.id, failure.message));
        }
        child.map(drop)
    }
}

fn silent() -> Failure {
    Failure::new(Exit::Unavailable, "Ringfort does not answer")
}
