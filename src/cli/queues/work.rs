//! `ringfort queue work NAME -- COMMAND` dequeues one job at a time and runs the command for it.
//!
//! A dequeued job is leased to this worker: for a limited time, no other worker gets it. The worker
//! renews the lease while the command runs. Requests to the node identify the lease by an opaque
//! string, its *receipt*.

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

use super::{parse_jobs, queue_api_path};
use crate::alone::is_temporary;
use crate::client::Client;
use crate::output::{self, CommandResult, Failure};
use ringfort_api::queues::{JobDone, JobFailure, JobRelease, LeaseExtension, NextJob};
use ringfort_base::exit::Exit;
use ringfort_base::limits::OPERATION_BUDGET;
use ringfort_base::time::BootTime;
use ringfort_base::units;
use ringfort_features::queues::view::JobView;
use ringfort_net::client::full_body;

/// How long one dequeue request waits for a job. The wait is shorter than the timeouts of common
/// proxies.
const LONG_POLL_MS: u64 = 30_000;
/// The fixed delay before retrying a request about a leased job, such as a lease renewal. This file
/// also uses it as the unit for other short waits and thresholds.
const BASE_DELAY: Duration = Duration::from_millis(250);
/// How long a stopping worker waits for the response to its pending dequeue request. The response
/// may contain a job, which the worker must release so that other workers can take it at once.
const DEQUEUE_GRACE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub struct WorkArguments {
    /// The queue
    queue: String,
    /// Process only the jobs of this group
    #[arg(long)]
    group: Option<String>,
    /// Lease duration: if this worker dies, its job goes to another worker after this time
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = units::parse_duration_ms)]
    lease: u64,
    /// Kill a command that runs longer than this, and count the attempt as failed
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration_ms)]
    timeout: Option<u64>,
    /// Exit when no job is ready, or when no machine responds
    #[arg(long)]
    until_empty: bool,
    /// The command to run for each job. It receives the environment variables RINGFORT_JOB_ID,
    /// RINGFORT_JOB_GROUP and RINGFORT_JOB_TRY. Exit status 0 completes the job, and 65 fails it
    /// without a retry
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

struct Worker<'w> {
    /// Creates a client. It is called for each request, because at boot it can fail until the
    /// Ringfort node has started.
    connect: &'w dyn Fn() -> Result<Client, Failure>,
    options: &'w WorkArguments,
    /// The deduplication key of the last printed message. It prevents printing the same message
    /// twice in a row.
    last_message_key: RefCell<String>,
}

/// Counts termination signals. After the first signal, the running job is allowed to finish. The
/// second signal kills the job's command.
struct StopSignals {
    signals: Vec<unix::Signal>,
    received_count: usize,
}

/// A job, and the time at which this worker sent the dequeue request for it.
type DequeuedJob = (JobView, BootTime);

/// Describes a failed attempt to run a job: the error text, and what happens to the job next.
type AttemptFailure = (String, FailureAction);

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureAction {
    /// The attempt counts as failed, and the job is retried if it has attempts left.
    Retry,
    /// The job has failed permanently, and is not retried.
    Dead,
    /// The job is not at fault, so it returns to the queue and this attempt is not counted.
    Release,
}

impl StopSignals {
    fn listen() -> io::Result<Self> {
        // `SigIgn` is the mask of ignored signals. Its lowest bit stands for SIGHUP.
        let process_status_text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored_signals_mask = process_status_text
            .lines()
            .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        // Handle SIGHUP only if it is not ignored, so that `nohup` keeps its effect.
        let hangup_kind = match ignored_signals_mask {
            Some(mask) if mask & 1 == 0 => Some(SignalKind::hangup()),
            Some(_) | None => None,
        };

        let signal_kinds = [
            SignalKind::terminate(),
            SignalKind::interrupt(),
            SignalKind::quit(),
        ]
        .into_iter()
        .chain(hangup_kind);
        Ok(Self {
            signals: signal_kinds.map(unix::signal).collect::<Result<_, _>>()?,
            received_count: 0,
        })
    }

    fn has_received_any(&mut self) -> bool {
        self.wait_for_count(1).now_or_never().is_some()
    }

    async fn wait_for_count(&mut self, target_count: usize) {
        while self.received_count < target_count {
            select_all(
                self.signals
                    .iter_mut()
                    .map(|signal| Box::pin(signal.recv())),
            )
            .await;
            self.received_count += 1;
            if self.received_count < target_count {
                output::note("finishing the running job; a second signal kills it");
            }
        }
    }
}

pub(super) async fn run(
    connect: &dyn Fn() -> Result<Client, Failure>,
    options: &WorkArguments,
) -> CommandResult {
    let mut stop_signals =
        StopSignals::listen().map_err(|error| Failure::io("listening for signals", &error))?;
    let worker = Worker {
        connect,
        options,
        last_message_key: RefCell::default(),
    };
    check_executable(&options.command)?;

    let mut consecutive_failures = 0;
    while !stop_signals.has_received_any() {
        // A job's lease and TTL can expire while this machine is suspended. So use the boot clock,
        // which includes the time spent in suspend.
        let requested_at = BootTime::now();
        let dequeue_result = tokio::select! {
            biased;
            dequeue_result = worker.dequeue_job() => dequeue_result,
            () = stop_signals.wait_for_count(1).then(|()| sleep(DEQUEUE_GRACE_PERIOD)) => break,
        };

        consecutive_failures = if dequeue_result.is_ok() {
            0
        } else {
            consecutive_failures + 1
        };
        match dequeue_result {
            Ok(Some(job)) => {
                let mut next_job = Some((job, requested_at));
                while let Some((job, requested_at)) = next_job {
                    next_job =
                        Box::pin(worker.process_job(&job, requested_at, &mut stop_signals)).await?;
                }
            }
            result if options.until_empty && (result.is_ok() || consecutive_failures > 5) => {
                return result.map(drop);
            }
            Ok(None) => {}
            Err(failure) if is_temporary(&failure) => {
                worker.log_unless_repeated(
                    failure.deduplication_key(),
                    &format!("waiting: {}", failure.message),
                );
                sleep(4 * BASE_DELAY).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// Checks that the command's program is executable. The check runs before any job is dequeued, so
/// that a mistyped command does not use up any job's attempts.
fn check_executable(command: &[OsString]) -> CommandResult {
    let program = command.first().cloned().unwrap_or_default();
    let has_slash = program.as_encoded_bytes().contains(&b'/');
    let search_path = if has_slash {
        ".".into()
    } else {
        std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/bin:/usr/bin".into())
    };

    let is_executable = |file: std::path::PathBuf| {
        file.is_file() && rustix::fs::access(&file, rustix::fs::Access::EXEC_OK).is_ok()
    };
    if std::env::split_paths(&search_path).any(|dir| is_executable(dir.join(&program))) {
        return Ok(());
    }
    Err(Failure::new(
        Exit::NoInput,
        format!(
            "`{}` is not a program that can be run; no job was taken",
            program.display()
        ),
    ))
}

/// Forwards the command's standard error, and stores its last [`ERROR_BYTES_MAX`] bytes in
/// `stderr_tail`.
async fn forward_stderr(pipe: Option<&mut ChildStderr>, stderr_tail: &mut Vec<u8>) {
    let Some(pipe) = pipe else { return };
    let mut chunk = Vec::with_capacity(4096);
    while pipe
        .read_buf(&mut chunk)
        .await
        .is_ok_and(|read_len| read_len > 0)
    {
        let _write_result = io::stderr().write_all(&chunk);
        stderr_tail.append(&mut chunk);
        stderr_tail.drain(..stderr_tail.len().saturating_sub(ERROR_BYTES_MAX));
    }
}

/// Builds a job's error text from the command's `stderr_tail`, followed by `reason`. Text that is
/// too long is truncated at the front, so that the reason is not cut off.
fn error_text(stderr_tail: &[u8], reason: &str) -> String {
    let error = format!(
        "{} ({reason})",
        crate::alone::tail::strip_control_codes(stderr_tail)
    );
    error
        .split_at(error.ceil_char_boundary(error.len().saturating_sub(ERROR_BYTES_MAX)))
        .1
        .trim()
        .to_owned()
}

async fn wait_for_exit(
    child: &mut Child,
    job_body: Vec<u8>,
    stderr_tail: &mut Vec<u8>,
) -> Result<(), AttemptFailure> {
    let stdin = child.stdin.take();
    let mut stderr = child.stderr.take();

    let status = {
        // Write errors are ignored, because a command need not read its input.
        let write_stdin = async move { stdin?.write_all(&job_body).await.ok() };
        let mut pipe_io =
            pin!(async { tokio::join!(write_stdin, forward_stderr(stderr.as_mut(), stderr_tail)) });
        tokio::select! {
            _ = &mut pipe_io => child.wait().await,
            // Wait only briefly for the pipes to close. A background process started by the command
            // may hold them open.
            status = child.wait() => timeout(BASE_DELAY, pipe_io).map(|_| status).await,
        }
    };

    let status = status.map_err(|error| (error.to_string(), FailureAction::Retry))?;
    let error = error_text(stderr_tail, &status.to_string());
    let failure_action = if status.code() == Some(Exit::BadData.code().into()) {
        FailureAction::Dead
    } else {
        FailureAction::Retry
    };

    if status.success() {
        Ok(())
    } else {
        Err((error, failure_action))
    }
}

impl Worker<'_> {
    fn log(&self, message: &str) {
        self.log_unless_repeated(message, message);
    }

    /// Prints a message unless the previous message had the same `deduplication_key`.
    fn log_unless_repeated(&self, deduplication_key: &str, message: &str) {
        if self.last_message_key.replace(deduplication_key.to_owned()) != deduplication_key {
            output::note(format_args!("ringfort queue work: {message}"));
        }
    }

    fn lease_duration(&self) -> Duration {
        Duration::from_millis(self.options.lease)
    }

    async fn dequeue_job(&self) -> Result<Option<JobView>, Failure> {
        let WorkArguments {
            queue,
            group,
            lease,
            until_empty,
            ..
        } = self.options;
        let [lease_text, wait_text] =
            [*lease, if *until_empty { 0 } else { LONG_POLL_MS }].map(|ms| format!("{ms}ms"));
        let path = queue_api_path(
            queue,
            "/take",
            &[
                ("group", group.as_deref()),
                ("lease", Some(&lease_text)),
                ("wait", Some(&wait_text)),
            ],
        );

        let dequeue_request = async {
            let response = (self.connect)()?
                .send(Method::POST, &path, &[], full_body(""))
                .await?;
            let must_back_off = response.header("retry-after").is_some();
            let job = parse_jobs(response).await?.jobs.pop();
            if must_back_off && job.is_none() {
                sleep(4 * BASE_DELAY).await;
            }
            Ok(job)
        };
        timeout(
            Duration::from_millis(LONG_POLL_MS) + 2 * OPERATION_BUDGET,
            Box::pin(dequeue_request),
        )
        .await
        .unwrap_or_else(|_elapsed| Err(no_response_failure()))
    }

    /// Sends a report on a leased job, such as its completion or a lease renewal. `endpoint` is the
    /// last part of the URL path, such as `/done` or `/extend`. Retries temporary failures until
    /// `deadline`. Returns the time at which the successful request was sent.
    async fn send_report(
        &self,
        endpoint: &str,
        body: &Value,
        deadline: Instant,
    ) -> Result<Instant, Failure> {
        let path = queue_api_path(&self.options.queue, endpoint, &[]);
        // A lease renewal gets a shorter timeout. If the request hangs, there must be time for a
        // retry before the lease expires.
        let request_timeout = if endpoint == "/extend" {
            (self.lease_duration() * 2 / 5).clamp(8 * BASE_DELAY, OPERATION_BUDGET)
        } else {
            OPERATION_BUDGET
        };

        loop {
            let sent_at = Instant::now();
            let request = async {
                let response = (self.connect)()?
                    .send(Method::POST, &path, &[], full_body(body.to_string()))
                    .await?;
                let is_accepted = response.head.status == StatusCode::NO_CONTENT;
                response.bytes().await?;
                if is_accepted {
                    Ok(sent_at)
                } else {
                    Err(no_response_failure())
                }
            };

            match timeout_at(deadline.min(sent_at + request_timeout), Box::pin(request))
                .await
                .unwrap_or_else(|_elapsed| Err(no_response_failure()))
            {
                Err(failure)
                    if is_temporary(&failure) && Instant::now() + BASE_DELAY < deadline =>
                {
                    sleep(BASE_DELAY).await
                }
                result => return result,
            }
        }
    }

    /// Sends a report that also dequeues the next job. The request is never retried: if only the
    /// response was lost, the node has already leased a job to this worker, and a retry would lease
    /// a second job.
    async fn report_and_dequeue(
        &self,
        endpoint: &str,
        body: &Value,
    ) -> Result<Option<DequeuedJob>, Failure> {
        let path = queue_api_path(&self.options.queue, endpoint, &[]);
        let requested_at = BootTime::now();
        let request = async {
            let response = (self.connect)()?
                .send(Method::POST, &path, &[], full_body(body.to_string()))
                .await?;
            if response.head.status == StatusCode::NO_CONTENT {
                return Ok(None);
            }
            let job = parse_jobs(response)
                .await?
                .jobs
                .pop()
                .ok_or_else(no_response_failure)?;
            Ok(Some((job, requested_at)))
        };

        timeout(OPERATION_BUDGET, Box::pin(request))
            .await
            .unwrap_or_else(|_elapsed| Err(no_response_failure()))
    }

    /// Renews the lease periodically. Returns only if a renewal is refused, or does not succeed
    /// before the lease is about to expire.
    ///
    /// `min_lease_left` is a lower bound on the time that the lease has left when this is called.
    async fn keep_renewing_lease(&self, receipt: &str, mut min_lease_left: Duration) -> Failure {
        let renewal_body = json!(LeaseExtension {
            receipt: receipt.to_owned(),
            lease: None
        });
        let mut renewed_at = Instant::now();
        loop {
            tokio::time::sleep_until(renewed_at + min_lease_left / 4).await;
            match self
                .send_report(
                    "/extend",
                    &renewal_body,
                    renewed_at + min_lease_left * 9 / 10,
                )
                .await
            {
                Ok(sent_at) => (renewed_at, min_lease_left) = (sent_at, self.lease_duration()),
                Err(failure) => return failure,
            }
        }
    }

    fn spawn_command(&self, job: &JobView) -> io::Result<Child> {
        let (program, arguments) = self
            .options
            .command
            .split_first()
            .ok_or(io::ErrorKind::NotFound)?;
        Command::new(program)
            .args(arguments)
            .env("RINGFORT_JOB_ID", &job.id)
            .env(
                "RINGFORT_JOB_GROUP",
                job.group.as_deref().unwrap_or_default(),
            )
            .env("RINGFORT_JOB_TRY", job.nth_try.to_string())
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
    }

    /// Waits for the command while renewing the job's lease. Kills the command's process group if
    /// the lease is lost, `--timeout` elapses, or a second stop signal arrives.
    async fn supervise(
        &self,
        child: &mut Child,
        receipt: &str,
        min_lease_left: Duration,
        job_body: Vec<u8>,
        stop_signals: &mut StopSignals,
    ) -> Result<(), AttemptFailure> {
        let mut stderr_tail = Vec::new();
        let command_timeout = self
            .options
            .timeout
            .map_or(Duration::MAX, Duration::from_millis);
        let (reason, failure_action) = tokio::select! {
            biased;
            outcome = wait_for_exit(child, job_body, &mut stderr_tail) => return outcome,
            failure = self.keep_renewing_lease(receipt, min_lease_left) => {
                (format!("its lease could not be extended: {}", failure.message), FailureAction::Release)
            }
            () = sleep(command_timeout) => ("it ran longer than --timeout".to_owned(), FailureAction::Retry),
            () = stop_signals.wait_for_count(2) => ("its worker was stopped".to_owned(), FailureAction::Release),
        };

        let process_group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let _kill_result = process_group
            .map(|process_group| rustix::process::kill_process_group(process_group, Signal::KILL));
        let has_succeeded = child.wait().await.is_ok_and(|status| status.success());
        if has_succeeded {
            Ok(())
        } else {
            Err((
                error_text(&stderr_tail, &format!("killed, because {reason}")),
                failure_action,
            ))
        }
    }

    async fn report_outcome(
        &self,
        job: &JobView,
        receipt: String,
        outcome: Result<(), AttemptFailure>,
        next_job_request: Option<NextJob>,
    ) -> Result<Option<DequeuedJob>, Failure> {
        let deadline = Instant::now() + self.lease_duration().max(OPERATION_BUDGET);
        if let Err((error, failure_action)) = &outcome {
            let verb = if *failure_action == FailureAction::Release {
                "was aborted"
            } else {
                "failed"
            };
            let last_line = error.lines().last().unwrap_or_default();
            self.log(&format!(
                "try {} of job {} {verb}: {last_line}",
                job.nth_try, job.id
            ));
        }

        let endpoint = if outcome.is_ok() { "/done" } else { "/fail" };
        let report_body = |next_job_request| match &outcome {
            Ok(()) => json!(JobDone {
                receipt: receipt.clone(),
                next: next_job_request
            }),
            Err((error, failure_action)) => {
                let should_retry = Some(*failure_action != FailureAction::Dead);
                json!(JobFailure {
                    receipt: receipt.clone(),
                    error: Some(error.clone()),
                    delay: None,
                    retry: should_retry,
                    next: next_job_request
                })
            }
        };

        if matches!(outcome, Err((_, FailureAction::Release))) {
            self.send_report(
                "/release",
                &json!(JobRelease {
                    receipt: receipt.clone()
                }),
                deadline,
            )
            .await?;
            self.log(&format!("job {} gets that try back", job.id));
            return Ok(None);
        }

        // Request the next job only in the first attempt to report. If the response to that attempt
        // is lost, the node may have leased a job already, and a retry would lease a second one.
        if next_job_request.is_some()
            && let Ok(next_job) = self
                .report_and_dequeue(endpoint, &report_body(next_job_request))
                .await
        {
            return Ok(next_job);
        }
        self.send_report(endpoint, &report_body(None), deadline)
            .await
            .map(|_| None)
    }

    /// Runs the command for one job, and reports the outcome. Returns the next job if the response
    /// to the report contains one.
    async fn process_job(
        &self,
        job: &JobView,
        requested_at: BootTime,
        stop_signals: &mut StopSignals,
    ) -> Result<Option<DequeuedJob>, Failure> {
        let incomplete_job_failure =
            || Failure::bad_data("the response has a job without a receipt or a body");
        let (receipt, job_body) = job
            .receipt
            .clone()
            .zip(job.body())
            .ok_or_else(incomplete_job_failure)?;

        let time_left_of =
            |allowed_ms| (requested_at + Duration::from_millis(allowed_ms)).since(BootTime::now());
        let time_left_to_start = || {
            job.start_within_ms
                .map_or(self.lease_duration(), time_left_of)
        };
        // There are two lower bounds on when the lease expires: `start_within_ms` and `--lease`,
        // both counted from `requested_at`. Take the later one.
        let mut min_lease_left = time_left_to_start().max(time_left_of(self.options.lease));

        // Renew the lease now if it might expire soon, so that the command is not killed just after
        // it starts.
        if !time_left_to_start().is_zero()
            && min_lease_left < (self.lease_duration() / 2).min(4 * BASE_DELAY)
        {
            let renewal_body = json!(LeaseExtension {
                receipt: receipt.clone(),
                lease: None
            });
            let renewal_result = self
                .send_report(
                    "/extend",
                    &renewal_body,
                    Instant::now() + time_left_to_start(),
                )
                .await;
            min_lease_left = renewal_result.map_or(Duration::ZERO, |sent_at| {
                self.lease_duration().saturating_sub(sent_at.elapsed())
            });
        }

        let may_still_start = !time_left_to_start().is_zero() && !min_lease_left.is_zero();
        let is_stopping = stop_signals.has_received_any();
        let spawn_result = if may_still_start && !is_stopping {
            self.spawn_command(job).map(Some)
        } else {
            Ok(None)
        };
        let mut spawn_result = spawn_result.map_err(|error| {
            Failure::io(
                "starting the command, or the program in its `#!` line",
                &error,
            )
        });

        let outcome = match &mut spawn_result {
            Ok(Some(child)) => {
                self.supervise(child, &receipt, min_lease_left, job_body, stop_signals)
                    .await
            }
            Ok(None) if is_stopping => {
                Err(("its worker was stopped".to_owned(), FailureAction::Release))
            }
            Ok(None) => Err((
                "it reached its worker after its TTL or its lease".to_owned(),
                FailureAction::Release,
            )),
            Err(failure) => Err((failure.message.clone(), FailureAction::Release)),
        };

        let next_job_request = NextJob {
            group: self.options.group.clone(),
            lease: Some(format!("{}ms", self.options.lease)),
        };
        let next_job_request = (!stop_signals.has_received_any()).then_some(next_job_request);
        let report_result = tokio::select! {
            report_result = self.report_outcome(job, receipt, outcome, next_job_request) => report_result,
            () = stop_signals.wait_for_count(2).then(|()| sleep(4 * BASE_DELAY)) => Err(no_response_failure()),
        };

        let next_job = report_result.unwrap_or_else(|failure| {
            self.log(&format!(
                "job {} may run again, because its report failed: {}",
                job.id, failure.message
            ));
            None
        });
        spawn_result.map(|_| next_job)
    }
}

fn no_response_failure() -> Failure {
    Failure::new(Exit::Unavailable, "Ringfort does not answer")
}
