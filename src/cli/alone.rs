//! `ringfort alone NAME -- COMMAND`: several machines run this command line, and only one at a time
//! runs COMMAND. `alone` waits for the lease of the cluster task called NAME, renews the lease
//! while the command runs, and stops the command before the lease ends. A helper process, the
//! [`guard`], enforces that deadline.

use std::cell::Cell;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::task::Poll;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use hyper::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::signal::unix;
use tokio::time::{sleep, timeout};

use crate::alone::guard::Guard;
use crate::client::Connection;
use crate::output::{Failure, parse_response};
use crate::place::RunArguments;
use crate::{GlobalOptions, connect, output};
use ringfort_api::tasks::{LeaseView, TaskHeartbeat, TaskReport};
use ringfort_base::exit::Exit;
use ringfort_base::limits::{HEARTBEAT_TIMEOUT_MS_RANGE, TASK_POLL_INTERVAL};
use ringfort_base::rng;
use ringfort_base::time::BootTime;
use ringfort_net::client::full_body;
use ringfort_proto::tasks::definition::parse_duration_in_range;
use ringfort_proto::tasks::ledger::LedgerOutcome;
use ringfort_proto::tasks::program::ProgramSession;
use ringfort_proto::tasks::state;

mod descendants;
mod guard;
pub(crate) mod tail;

/// How long the node may hold one request for the lease open (long polling). It is short, because a
/// pending request could still win the lease after this process was killed.
const ACQUIRE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A node responds within this time even during an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// These signals stop the command. [`FORWARDED_SIGNALS`] are only forwarded to it.
const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
const FORWARDED_SIGNALS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

#[derive(Args, Debug)]
pub struct AloneArguments {
    /// The task's name; use the same name on all machines
    name: String,
    /// How long the active machine may send no heartbeat before another machine takes over; 3s to
    /// 1h
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    patience: String,
    /// The command and its arguments; its environment gets RINGFORT_FENCE, a fencing token that
    /// rises with every start
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The right to run the command.
#[derive(Debug, Clone, Copy)]
struct Lease {
    /// The fencing token, which rises with every new lease.
    fencing_token: u64,
    /// The end of the lease.
    expires_at: BootTime,
}

/// Why the command ended.
#[derive(Debug, Clone, Copy, Default)]
struct StopCauses {
    was_signalled: bool,
    lost_lease: bool,
}

/// Runs `ringfort alone`; returns the exit status of the command.
///
/// # Errors
/// Fails if the node refuses for a permanent reason, or if no process can be started.
pub async fn alone(arguments: &AloneArguments, global: &GlobalOptions) -> Result<u8, Failure> {
    let to_failure = |error| Failure::io("running the command", &error);
    if let Some(status) = guard::process::run_role(arguments)
        .await
        .map_err(to_failure)?
    {
        return Ok(status);
    }

    let name = &arguments.name;
    state::check_name(name).map_err(Failure::usage)?;
    let timeout_ms = parse_duration_in_range(
        "--patience",
        &arguments.patience,
        HEARTBEAT_TIMEOUT_MS_RANGE,
    )
    .map_err(Failure::usage)?;

    let session_id = rng::nonzero_u64().map_err(to_failure)?;
    let session = ProgramSession::new(
        &format!("{name}-{:06x}", session_id >> 40),
        timeout_ms,
        session_id,
    )
    .map_err(Failure::usage)?;
    let mut signals = Signals::listen().map_err(to_failure)?;
    let mut task = TaskClient {
        global,
        name,
        session,
        connection: None,
        last_dedup_key: String::new(),
    };

    loop {
        let (mut guard, mut output_tail) = Guard::spawn(name).await.map_err(to_failure)?;
        let Some(lease) = task.await_lease(&mut signals).await? else {
            return Ok(Exit::Ok.code());
        };

        task.print_message(&format!(
            "starting the command with fence {}",
            lease.fencing_token
        ));
        let result = run_command(arguments, &mut task, &mut guard, &mut signals, lease).await;
        // Processes that the command left behind must end before another machine starts.
        guard.kill().await;

        let (status, causes) = result.map_err(to_failure)?;
        let (outcome, note) = describe_end(status, causes);

        // Wait only briefly for the output, because a slow reader must not delay the next machine's
        // lease.
        let _drain_result = timeout(Duration::from_secs(1), output_tail.drain()).await;
        let (outcome, note) = match output_tail.lost_output() {
            Some(output_loss) if outcome == LedgerOutcome::Ok => {
                (LedgerOutcome::Failed, output_loss)
            }
            Some(_) | None => (outcome, note),
        };
        task.report(lease, outcome, &output_tail.append_to(&note))
            .await;

        if causes.was_signalled || !causes.lost_lease {
            let output_loss = tokio::select! {
                biased;
                () = output_tail.drain() => output_tail.lost_output(),
                _ = signals.next() => Some("a signal came before all output of the command was read".to_owned()),
            };
            if let Some(output_loss) = output_loss
                && status.success()
            {
                return Err(Failure::new(Exit::Io, output_loss));
            }

            // A shell reports death by a signal as 128 plus the signal's number.
            let code = status.code().or_else(|| Some(128 + status.signal()?));
            return Ok(code
                .and_then(|code| u8::try_from(code).ok())
                .unwrap_or(u8::MAX));
        }

        task.print_message(&format!("the command was {note}"));
    }
}

/// Returns the outcome and the note that the task's ledger (its run history) records for an ended
/// command.
fn describe_end(status: ExitStatus, causes: StopCauses) -> (LedgerOutcome, String) {
    if causes.was_signalled {
        (LedgerOutcome::Ok, format!("stopped on request ({status})"))
    } else if causes.lost_lease {
        (
            LedgerOutcome::Unknown,
            "stopped: the task was paused, or the cluster was out of reach".to_owned(),
        )
    } else if status.success() {
        (LedgerOutcome::Ok, status.to_string())
    } else {
        (LedgerOutcome::Failed, status.to_string())
    }
}

/// Runs the command and renews its lease. Stops the command on a stop signal, or when the lease is
/// about to end.
async fn run_command(
    arguments: &AloneArguments,
    task: &mut TaskClient<'_>,
    guard: &mut Guard,
    signals: &mut Signals,
    lease: Lease,
) -> std::io::Result<(ExitStatus, StopCauses)> {
    guard
        .start(
            arguments.command.clone(),
            lease.fencing_token,
            lease.expires_at,
        )
        .await?;

    let grace_period = task.grace_period();
    let lease_end = Cell::new(lease.expires_at);
    let is_renewal_refused = Cell::new(false);
    let mut renewal = Box::pin(task.renew(lease.fencing_token, &lease_end));
    let mut causes = StopCauses::default();

    loop {
        tokio::select! {
            status = guard.command_status() => {
                // The guard may have killed the command while this process was suspended.
                causes.lost_lease |= BootTime::now() >= guard.deadline();
                // A shell exits at once on the signal, while its child may still be shutting down.
                if causes.was_signalled || causes.lost_lease {
                    guard.await_descendants().await;
                }
                return Ok((status, causes));
            }
            signal = signals.next() => if STOP_SIGNALS.contains(&signal) {
                causes.was_signalled = true;
                guard.signal_all(signal).await;
            } else {
                guard.signal_command(signal).await;
            },
            () = &mut renewal, if !is_renewal_refused.get() => is_renewal_refused.set(true),
            // Timers pause while the machine sleeps, but the lease does not, so poll.
            () = sleep(TASK_POLL_INTERVAL / 2) => {}
        }

        let now = BootTime::now();
        if !causes.lost_lease {
            let is_guarded = now < guard.deadline() && guard.extend(lease_end.get()).await.is_ok();
            if !is_guarded || is_renewal_refused.get() || now + grace_period >= lease_end.get() {
                causes.lost_lease = true;
                guard.signal_all(Signal::TERM).await;
            }
        }

        if now >= guard.deadline() {
            guard.abort().await;
        }
    }
}

/// Sends the requests for one task to the node.
struct TaskClient<'a> {
    global: &'a GlobalOptions,
    name: &'a str,
    session: ProgramSession,
    connection: Option<Connection>,
    last_dedup_key: String,
}

impl TaskClient<'_> {
    /// The time between SIGTERM and the end of the lease.
    fn grace_period(&self) -> Duration {
        Duration::from_millis(self.session.timeout_ms / 5)
    }

    fn print_message(&mut self, message: &str) {
        self.print_once(message, message);
    }

    /// Prints `message`, unless the previous message had the same `dedup_key`.
    fn print_once(&mut self, dedup_key: &str, message: &str) {
        if self.last_dedup_key != dedup_key {
            output::note(format_args!("ringfort alone {}: {message}", self.name));
            dedup_key.clone_into(&mut self.last_dedup_key);
        }
    }

    /// Sends one request for the task, and returns the lease if the response has one.
    async fn post(
        &mut self,
        action: &str,
        json_body: Option<Value>,
    ) -> Result<Option<Lease>, Failure> {
        let sent_at = BootTime::now();
        let request = async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                // Find the node's address anew for each connection, because at boot this service
                // may start before Ringfort.
                None => {
                    connect::connect(self.global, &RunArguments::default().load_config()?)?
                        .open()
                        .await?
                }
            };

            let path = format!("/v1/tasks/{}/{action}", self.name);
            let body = json_body.map(|it| it.to_string()).unwrap_or_default();
            let response = connection
                .send(Method::POST, &path, &[], full_body(body))
                .await?
                .json()
                .await?;
            self.connection = Some(connection);

            let lease: Option<LeaseView> = parse_response(&response)?;
            Ok(lease.map(|view| Lease {
                fencing_token: view.fence,
                expires_at: sent_at + Duration::from_millis(view.good_for_ms),
            }))
        };

        let result = timeout(REQUEST_TIMEOUT, Box::pin(request)).await;
        result.unwrap_or_else(|_elapsed| {
            Err(Failure::new(Exit::Unavailable, "Ringfort does not answer"))
        })
    }

    /// Waits for the lease. Returns `None` if a stop signal arrives first.
    async fn await_lease(&mut self, signals: &mut Signals) -> Result<Option<Lease>, Failure> {
        let take_action = format!(
            "take?as={}&create=always&wait={}ms",
            self.session,
            ACQUIRE_POLL_INTERVAL.as_millis()
        );
        loop {
            let pause = sleep(ACQUIRE_POLL_INTERVAL);
            let response = self.post(&take_action, None).await;

            if signals
                .next()
                .now_or_never()
                .is_some_and(|signal| STOP_SIGNALS.contains(&signal))
            {
                if let Ok(Some(lease)) = response {
                    self.report(lease, LedgerOutcome::Ok, "not started: stopped on request")
                        .await;
                }
                return Ok(None);
            }

            match response {
                Ok(Some(lease)) if BootTime::now() + 2 * self.grace_period() < lease.expires_at => {
                    return Ok(Some(lease));
                }
                Ok(Some(lease)) => {
                    self.report(
                        lease,
                        LedgerOutcome::Failed,
                        "not started: its turn reached it too late",
                    )
                    .await
                }
                Ok(None) => {
                    self.print_message("waiting: the command runs elsewhere, or the task is paused")
                }
                // If the task was just removed, the next request creates it again.
                Err(failure) if is_temporary(&failure) || failure.has_code("no_such_task") => {
                    self.print_once(
                        failure.deduplication_key(),
                        &format!("waiting: {}", failure.message),
                    );
                }
                Err(failure) => return Err(failure),
            }

            pause.await;
        }
    }

    /// Sends heartbeats that extend `lease_end`. Returns when the node refuses a heartbeat.
    async fn renew(&mut self, fencing_token: u64, lease_end: &Cell<BootTime>) {
        // Renew at least once a second, so that pausing the task takes effect soon.
        let interval = Duration::from_millis((self.session.timeout_ms / 10).min(1000));
        loop {
            match self
                .post(
                    "beat",
                    Some(json!(TaskHeartbeat {
                        fence: fencing_token
                    })),
                )
                .await
            {
                Ok(lease) => {
                    if let Some(lease) = lease {
                        lease_end.set(lease_end.get().max(lease.expires_at));
                    }
                    sleep(interval).await;
                }
                Err(failure) if is_temporary(&failure) => sleep(TASK_POLL_INTERVAL).await,
                Err(failure) => {
                    return self.print_once(failure.deduplication_key(), &failure.message);
                }
            }
        }
    }

    /// Reports the outcome, which releases the lease. If the request fails, another machine gets
    /// the lease after the heartbeat timeout.
    async fn report(&mut self, lease: Lease, outcome: LedgerOutcome, note: &str) {
        let report = json!(TaskReport {
            fence: lease.fencing_token,
            outcome: outcome.name().into(),
            note: Some(note.into())
        });

        // Use a new connection, because the node may have closed the cached one.
        self.connection = None;
        let _report_result = self.post("done", Some(report)).await;
    }
}

/// Whether a retry of the failed request may succeed.
pub(crate) fn is_temporary(failure: &Failure) -> bool {
    matches!(
        failure.exit,
        Exit::Unavailable | Exit::TryAgain | Exit::Io | Exit::Internal
    )
}

/// Listens for the signals that are forwarded to the command.
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    fn listen() -> std::io::Result<Self> {
        let listen = |signal: Signal| {
            Ok((
                signal,
                unix::signal(unix::SignalKind::from_raw(signal.as_raw()))?,
            ))
        };
        STOP_SIGNALS
            .into_iter()
            .chain(FORWARDED_SIGNALS)
            .map(listen)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let received = self.0.iter_mut().find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}
