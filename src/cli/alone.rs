//! `ringfort alone NAME -- COMMAND` runs COMMAND on only one machine at a time. Start it on several
//! machines. Each `alone` process waits for a lease, which the cluster grants for the task called
//! NAME. The lease holder runs the command and renews the lease. If renewal fails, it stops the
//! command before the lease ends. A helper process, the `guard`, enforces that deadline.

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
use crate::place::NodeArguments;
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

/// The long-polling timeout of a request for the lease, and the minimum interval between such
/// requests. If this process is killed, the node may still grant its pending request, and nobody
/// would use that lease. A short timeout makes that unlikely.
const ACQUIRE_LONG_POLL_TIMEOUT: Duration = Duration::from_millis(300);
/// The timeout of each request. A node responds within this time even during a Raft election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The signals that make `alone` stop the command and exit.
const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
/// The signals that `alone` only forwards to the command.
const FORWARDED_SIGNALS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

#[derive(Args, Debug)]
pub struct AloneArguments {
    /// The task's name; use the same name on all machines
    name: String,
    /// The heartbeat timeout, 3s to 1h; another machine takes over if the active machine is silent
    /// for this long
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    patience: String,
    /// The command and its arguments; the environment variable RINGFORT_FENCE holds a fencing token
    /// that increases with every start
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The right to run the command.
#[derive(Debug, Clone, Copy)]
struct Lease {
    /// The fencing token, which increases with every new lease.
    fencing_token: u64,
    /// The end of the lease.
    expires_at: BootTime,
}

/// Why `alone` stopped the command. Both fields are false if the command ended by itself.
#[derive(Debug, Clone, Copy, Default)]
struct StopCauses {
    got_stop_signal: bool,
    has_lost_lease: bool,
}

/// Runs `ringfort alone`; returns the exit status of the command.
///
/// # Errors
/// Fails if the node refuses the lease with a permanent error, or if no process can be started.
pub async fn alone(arguments: &AloneArguments, global: &GlobalOptions) -> Result<u8, Failure> {
    let to_failure = |error| Failure::io("running the command", &error);
    if let Some(status) = guard::process::run_role(arguments)
        .await
        .map_err(to_failure)?
    {
        return Ok(status);
    }

    let task_name = &arguments.name;
    state::check_name(task_name).map_err(Failure::usage)?;
    let heartbeat_timeout_ms = parse_duration_in_range(
        "--patience",
        &arguments.patience,
        HEARTBEAT_TIMEOUT_MS_RANGE,
    )
    .map_err(Failure::usage)?;

    let session_id = rng::nonzero_u64().map_err(to_failure)?;
    let session = ProgramSession::new(
        &format!("{task_name}-{:06x}", session_id >> 40),
        heartbeat_timeout_ms,
        session_id,
    )
    .map_err(Failure::usage)?;
    let mut signals = Signals::listen().map_err(to_failure)?;
    let mut task_client = TaskClient {
        global,
        task_name,
        session,
        connection: None,
        last_dedup_key: String::new(),
    };

    loop {
        let (mut guard, mut output_tail) = Guard::spawn(task_name).await.map_err(to_failure)?;
        let Some(lease) = task_client.await_lease(&mut signals).await? else {
            return Ok(Exit::Ok.code());
        };

        task_client.print_message(&format!(
            "starting the command with fence {}",
            lease.fencing_token
        ));
        let result =
            run_command(arguments, &mut task_client, &mut guard, &mut signals, lease).await;
        // Processes that the command left behind must end before another machine starts the
        // command.
        guard.kill().await;

        let (status, causes) = result.map_err(to_failure)?;
        let (outcome, note) = outcome_and_note(status, causes);

        // Wait only briefly for the remaining output. A slow reader of that output must not delay
        // the release of the lease.
        let _drain_result = timeout(Duration::from_secs(1), output_tail.drain()).await;
        let (outcome, note) = match output_tail.lost_output() {
            Some(output_loss) if outcome == LedgerOutcome::Ok => {
                (LedgerOutcome::Failed, output_loss)
            }
            Some(_) | None => (outcome, note),
        };
        task_client
            .report(lease, outcome, &output_tail.append_to(&note))
            .await;

        if causes.got_stop_signal || !causes.has_lost_lease {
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
            let exit_code = status.code().or_else(|| Some(128 + status.signal()?));
            return Ok(exit_code
                .and_then(|exit_code| u8::try_from(exit_code).ok())
                .unwrap_or(u8::MAX));
        }

        task_client.print_message(&format!("the command was {note}"));
    }
}

/// Returns the outcome of an ended command, and a note that describes it. Both are recorded in the
/// task's ledger (its run history).
fn outcome_and_note(status: ExitStatus, causes: StopCauses) -> (LedgerOutcome, String) {
    if causes.got_stop_signal {
        (LedgerOutcome::Ok, format!("stopped on request ({status})"))
    } else if causes.has_lost_lease {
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
    task_client: &mut TaskClient<'_>,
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

    let grace_period = task_client.grace_period();
    let lease_end = Cell::new(lease.expires_at);
    let is_renewal_refused = Cell::new(false);
    let mut renewal = Box::pin(task_client.renew(lease.fencing_token, &lease_end));
    let mut causes = StopCauses::default();

    loop {
        tokio::select! {
            status = guard.await_command_exit() => {
                // If the lease ended while this process was suspended, the guard has killed the
                // command. Count that as a lost lease.
                causes.has_lost_lease |= BootTime::now() >= guard.deadline();
                // If the command is a shell, it exits as soon as it is signalled. Its children may
                // still be shutting down, so wait for them.
                if causes.got_stop_signal || causes.has_lost_lease {
                    guard.await_descendants().await;
                }
                return Ok((status, causes));
            }
            signal = signals.next() => if STOP_SIGNALS.contains(&signal) {
                causes.got_stop_signal = true;
                guard.signal_all(signal).await;
            } else {
                guard.signal_command(signal).await;
            },
            () = &mut renewal, if !is_renewal_refused.get() => is_renewal_refused.set(true),
            // Poll the clock, because timers pause during system suspend but the lease does not.
            () = sleep(TASK_POLL_INTERVAL / 2) => {}
        }

        let now = BootTime::now();
        if !causes.has_lost_lease {
            let is_deadline_extended =
                now < guard.deadline() && guard.extend(lease_end.get()).await.is_ok();
            if !is_deadline_extended
                || is_renewal_refused.get()
                || now + grace_period >= lease_end.get()
            {
                causes.has_lost_lease = true;
                guard.signal_all(Signal::TERM).await;
            }
        }

        if now >= guard.deadline() {
            guard.abort().await;
        }
    }
}

/// A client for one task's lease: acquires, renews and releases the lease through a node.
struct TaskClient<'a> {
    global: &'a GlobalOptions,
    task_name: &'a str,
    session: ProgramSession,
    connection: Option<Connection>,
    /// Identifies the last printed message, so that [`Self::print_once`] can suppress repeats.
    last_dedup_key: String,
}

impl TaskClient<'_> {
    /// How long before the end of the lease the command is sent SIGTERM.
    fn grace_period(&self) -> Duration {
        Duration::from_millis(self.session.timeout_ms / 5)
    }

    fn print_message(&mut self, message: &str) {
        self.print_once(message, message);
    }

    /// Prints `message`, unless the previous message had the same `dedup_key`.
    fn print_once(&mut self, dedup_key: &str, message: &str) {
        if self.last_dedup_key != dedup_key {
            output::note(format_args!("ringfort alone {}: {message}", self.task_name));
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
                // Resolve the node's address for each new connection. At boot, `alone` may start
                // before the node has created its control socket.
                None => {
                    connect::connect(self.global, &NodeArguments::default().load_config()?)?
                        .open()
                        .await?
                }
            };

            let path = format!("/v1/tasks/{}/{action}", self.task_name);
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
                expires_at: sent_at + Duration::from_millis(view.valid_for_ms),
            }))
        };

        let result = timeout(REQUEST_TIMEOUT, Box::pin(request)).await;
        result.unwrap_or_else(|_elapsed| {
            Err(Failure::new(Exit::Unavailable, "Ringfort does not answer"))
        })
    }

    /// Waits for the lease. Returns `None` if a stop signal arrives first.
    async fn await_lease(&mut self, signals: &mut Signals) -> Result<Option<Lease>, Failure> {
        let acquire_action = format!(
            "take?as={}&create=always&wait={}ms",
            self.session,
            ACQUIRE_LONG_POLL_TIMEOUT.as_millis()
        );
        loop {
            let poll_delay = sleep(ACQUIRE_LONG_POLL_TIMEOUT);
            let response = self.post(&acquire_action, None).await;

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
                // `no_such_task` means that the task was just removed. Keep waiting, because the
                // next request creates the task again.
                Err(failure) if is_temporary(&failure) || failure.has_code("no_such_task") => {
                    self.print_once(
                        failure.deduplication_key(),
                        &format!("waiting: {}", failure.message),
                    );
                }
                Err(failure) => return Err(failure),
            }

            poll_delay.await;
        }
    }

    /// Sends heartbeats that extend `lease_end`. Returns when the node refuses a heartbeat.
    async fn renew(&mut self, fencing_token: u64, lease_end: &Cell<BootTime>) {
        // Send a heartbeat at least once a second. A refused heartbeat is how this process learns
        // that an operator has paused the task.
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

/// Listens for [`STOP_SIGNALS`] and [`FORWARDED_SIGNALS`].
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
