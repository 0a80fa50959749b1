//! `ringfort alone NAME -- COMMAND`: of all machines that run this line, one runs the command. It
//! waits for its turn, renews the lease while the command runs, and stops the command before the
//! lease ends. `guard` makes sure of the last part.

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
use crate::output::{Failure, read};
use crate::place::RunArguments;
use crate::{Global, connect, output};
use ringfort_api::tasks::{LeaseView, TaskHeartbeat, TaskReport};
use ringfort_base::exit::Exit;
use ringfort_base::limits::{TASK_POLL, TIMEOUT_MS};
use ringfort_base::rng;
use ringfort_base::time::BootTime;
use ringfort_net::client::full_body;
use ringfort_proto::tasks::definition::duration_ms;
use ringfort_proto::tasks::ledger::Outcome;
use ringfort_proto::tasks::program::Life;
use ringfort_proto::tasks::{TaskError, state};

mod descendants;
mod guard;
pub(crate) mod tail;

/// How long one question for the turn waits. A longer one could win the turn after this process was
/// killed.
const ASK_EVERY: Duration = Duration::from_millis(300);
/// A node answers within this time also during an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// These ask for the end; the others are only passed on.
const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];
const OTHER_SIGNALS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

#[derive(Args, Debug)]
pub struct AloneArguments {
    /// The same name on all machines
    name: String,
    /// How long the active machine may be silent before another takes over; 3s to 1h
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    patience: String,
    /// The command and its arguments; it gets RINGFORT_FENCE, a number that rises with every start
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The right to run the command.
#[derive(Debug, Clone, Copy)]
struct Turn {
    fence: u64,
    /// The end of the lease.
    until: BootTime,
}

/// Why the command ended.
#[derive(Debug, Clone, Copy, Default)]
struct Causes {
    was_signalled: bool,
    lost_turn: bool,
}

/// Runs `ringfort alone`; returns the exit status of the command.
///
/// # Errors
/// The node refuses for a reason that waiting does not mend, or no process can be started.
pub async fn alone(arguments: &AloneArguments, global: &Global) -> Result<u8, Failure> {
    let failed = |error| Failure::io("running the command", &error);
    if let Some(status) = guard::process::run_role(arguments).await.map_err(failed)? {
        return Ok(status);
    }
    let name = &arguments.name;
    let usage = |error: TaskError| Failure::new(Exit::Usage, error.to_string());
    state::check_name(name).map_err(usage)?;
    let patience_ms = duration_ms("--patience", &arguments.patience, TIMEOUT_MS).map_err(usage)?;
    let random = rng::nonzero_u64().map_err(failed)?;
    let life =
        Life::new(&format!("{name}-{:06x}", random >> 40), patience_ms, random).map_err(usage)?;
    let mut signals = Signals::listen().map_err(failed)?;
    let mut task = TaskClient {
        global,
        name,
        life,
        connection: None,
        last_message: String::new(),
    };
    loop {
        let (mut guard, mut tail) = Guard::spawn(name).await.map_err(failed)?;
        let Some(turn) = task.await_turn(&mut signals).await? else {
            return Ok(Exit::Ok.code());
        };
        task.say(&format!("starting the command with fence {}", turn.fence));
        let ran = run(arguments, &mut task, &mut guard, &mut signals, turn).await;
        // What the command left behind ends before another machine begins.
        guard.kill().await;
        let (status, causes) = ran.map_err(failed)?;
        let (outcome, note) = match causes {
            Causes {
                was_signalled: true,
                ..
            } => (Outcome::Ok, format!("stopped on request ({status})")),
            Causes {
                lost_turn: true, ..
            } => (
                Outcome::Unknown,
                "stopped: the task was paused, or the cluster was out of reach".to_owned(),
            ),
            Causes { .. } => (
                if status.success() {
                    Outcome::Ok
                } else {
                    Outcome::Failed
                },
                status.to_string(),
            ),
        };
        // A slow reader must not keep the turn from the next machine.
        let _still_copying = timeout(Duration::from_secs(1), tail.drain()).await;
        let loss = tail.loss().filter(|_| outcome == Outcome::Ok);
        let (outcome, note) = loss.map_or((outcome, note), |loss| (Outcome::Failed, loss));
        task.report(turn, outcome, &tail.append_to(&note)).await;
        if causes.was_signalled || !causes.lost_turn {
            let loss = tokio::select! {
                biased;
                () = tail.drain() => tail.loss(),
                _ = signals.next() => Some("a signal came before all output of the command was read".to_owned()),
            };
            if let Some(loss) = loss.filter(|_| status.success()) {
                return Err(Failure::new(Exit::Io, loss));
            }
            let code = status.code().or_else(|| Some(128 + status.signal()?));
            return Ok(code
                .and_then(|code| u8::try_from(code).ok())
                .unwrap_or(u8::MAX));
        }
        task.say(&format!("the command was {note}"));
    }
}

/// Runs the command until it ends, by itself or with the lease.
async fn run(
    arguments: &AloneArguments,
    task: &mut TaskClient<'_>,
    guard: &mut Guard,
    signals: &mut Signals,
    turn: Turn,
) -> std::io::Result<(ExitStatus, Causes)> {
    guard
        .start(arguments.command.clone(), turn.fence, turn.until)
        .await?;
    let grace = task.grace();
    let until = Cell::new(turn.until);
    let is_fenced = Cell::new(false);
    let mut renewing = Box::pin(task.renew(turn.fence, &until));
    let mut causes = Causes::default();
    loop {
        tokio::select! {
            status = guard.command_status() => {
                // The guard may have killed it while this process stood still.
                causes.lost_turn |= BootTime::now() >= guard.until();
                // A shell ends at the signal, while the program that it started still shuts down.
                if causes.was_signalled || causes.lost_turn {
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
            () = &mut renewing, if !is_fenced.get() => is_fenced.set(true),
            // Timers stand while the machine sleeps, and the lease does not.
            () = sleep(TASK_POLL / 2) => {}
        }
        let now = BootTime::now();
        if !causes.lost_turn {
            let is_guarded = now < guard.until() && guard.extend(until.get()).await.is_ok();
            if !is_guarded || is_fenced.get() || now + grace >= until.get() {
                causes.lost_turn = true;
                guard.signal_all(Signal::TERM).await;
            }
        }
        if now >= guard.until() {
            guard.abort().await;
        }
    }
}

/// Talks to the node about one task.
struct TaskClient<'a> {
    global: &'a Global,
    name: &'a str,
    life: Life,
    connection: Option<Connection>,
    last_message: String,
}

impl TaskClient<'_> {
    /// The time between SIGTERM and the end of the lease.
    fn grace(&self) -> Duration {
        Duration::from_millis(self.life.patience_ms / 5)
    }

    fn say(&mut self, message: &str) {
        self.say_once(message, message);
    }

    /// Prints a message unless the last one had the same `identity`.
    fn say_once(&mut self, identity: &str, message: &str) {
        if self.last_message != identity {
            output::note(format_args!("ringfort alone {}: {message}", self.name));
            identity.clone_into(&mut self.last_message);
        }
    }

    async fn post(&mut self, rest: &str, document: Option<Value>) -> Result<Option<Turn>, Failure> {
        let sent = BootTime::now();
        let request = async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                // Looked for each time: at boot this service may start before Ringfort.
                None => {
                    connect::connect(self.global, &RunArguments::default().load()?)?
                        .open()
                        .await?
                }
            };
            let path = format!("/v1/tasks/{}/{rest}", self.name);
            let body = document.map(|it| it.to_string()).unwrap_or_default();
            let answer = connection
                .send(Method::POST, &path, &[], full_body(body))
                .await?
                .json()
                .await?;
            self.connection = Some(connection);
            let lease: Option<LeaseView> = read(&answer)?;
            Ok(lease.map(|it| Turn {
                fence: it.fence,
                until: sent + Duration::from_millis(it.good_for_ms),
            }))
        };
        let answered = timeout(REQUEST_TIMEOUT, Box::pin(request)).await;
        answered.unwrap_or_else(|_late| {
            Err(Failure::new(Exit::Unavailable, "Ringfort does not answer"))
        })
    }

    /// None where a signal asks for the end first.
    async fn await_turn(&mut self, signals: &mut Signals) -> Result<Option<Turn>, Failure> {
        let take = format!(
            "take?as={}&create=always&wait={}ms",
            self.life,
            ASK_EVERY.as_millis()
        );
        loop {
            let pause = sleep(ASK_EVERY);
            let answer = self.post(&take, None).await;
            if signals
                .next()
                .now_or_never()
                .is_some_and(|signal| STOP_SIGNALS.contains(&signal))
            {
                if let Ok(Some(turn)) = answer {
                    self.report(turn, Outcome::Ok, "not started: stopped on request")
                        .await;
                }
                return Ok(None);
            }
            match answer {
                Ok(Some(turn)) if BootTime::now() + 2 * self.grace() < turn.until => {
                    return Ok(Some(turn));
                }
                Ok(Some(turn)) => {
                    self.report(
                        turn,
                        Outcome::Failed,
                        "not started: its turn reached it too late",
                    )
                    .await
                }
                Ok(None) => self.say("waiting: the command runs elsewhere, or the task is paused"),
                // A task that was removed a moment ago is made again by the next request.
                Err(failure) if is_temporary(&failure) || failure.has_code("no_such_task") => {
                    self.say_once(failure.identity(), &format!("waiting: {}", failure.message));
                }
                Err(failure) => return Err(failure),
            }
            pause.await;
        }
    }

    /// Moves the end of the lease until the node refuses.
    async fn renew(&mut self, fence: u64, until: &Cell<BootTime>) {
        // At least once a second, so that a pause takes effect soon.
        let every = Duration::from_millis((self.life.patience_ms / 10).min(1000));
        loop {
            match self
                .post("beat", Some(json!(TaskHeartbeat { fence })))
                .await
            {
                Ok(turn) => {
                    until.set(
                        until
                            .get()
                            .max(turn.map_or(BootTime::ZERO, |turn| turn.until)),
                    );
                    sleep(every).await;
                }
                Err(failure) if is_temporary(&failure) => sleep(TASK_POLL).await,
                Err(failure) => return self.say_once(failure.identity(), &failure.message),
            }
        }
    }

    /// Gives the turn back. Where that fails, the others take it after the patience.
    async fn report(&mut self, turn: Turn, outcome: Outcome, note: &str) {
        let report = json!(TaskReport {
            fence: turn.fence,
            outcome: outcome.name().into(),
            note: Some(note.into())
        });
        // The kept connection may be one that the node has closed.
        self.connection = None;
        let _unreported = self.post("done", Some(report)).await;
    }
}

pub(crate) fn is_temporary(failure: &Failure) -> bool {
    matches!(
        failure.exit,
        Exit::Unavailable | Exit::TryAgain | Exit::Io | Exit::Internal
    )
}

/// The signals that are passed on.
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
            .chain(OTHER_SIGNALS)
            .map(listen)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let came = self.0.iter_mut().find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}
