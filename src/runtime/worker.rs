//! Spawns named, counted and measured tasks. No other code in this crate, or in the crates that
//! depend on it, spawns async tasks. A panic is logged with the task's name and harms no other
//! task.
//!
//! [`spawn_supervised`] restarts a long-lived task after a panic. If restarts do not help, or the
//! task cannot restart ([`spawn_vital`]), the process exits with a message and its supervisor
//! process restarts it. `base::tasks` holds the statistics.

use std::fmt::Display;
use std::future::Future;
use std::io;
use std::panic::resume_unwind;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::error::NodeError;
use ringfort_base::exit::Exit;
use ringfort_base::tasks::{CatchPanic, Kind, Metered};
use ringfort_base::time::Uptime;
use ringfort_base::{exit, tasks};
use ringfort_observe::restarts::{RestartLimiter, RestartVerdict};

mod rounds;

pub use rounds::{Stop, Wake, Worker};

tokio::task_local! {
    static NAME: &'static str;
}

/// The name of the current task, if this module started it.
pub fn name() -> Option<&'static str> {
    NAME.try_with(|name| *name).ok()
}

/// Records `error` as the last error of the current task, for display. The error must quote no key,
/// value or secret.
pub fn record_error(error: &dyn Display) {
    if let Some(name) = name() {
        tasks::record_error(name, error.to_string());
    }
}

/// Runs a future under this task name, without spawning it.
pub fn with_name<T>(name: &'static str, task: impl Future<Output = T>) -> impl Future<Output = T> {
    NAME.scope(name, task)
}

pub fn running_count() -> usize {
    tasks::running_count()
}

/// Runs a task that ends by itself. A panic in it is reported by the panic hook, and counted.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    start(name, tasks::track_short_lived(name, task))
}

/// Runs a task to its end, even if the client that requested it disconnects. A proxy may do that
/// while the task downloads a large file.
pub async fn run_to_completion<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = Result<T, NodeError>> + Send + 'static,
) -> Result<T, NodeError> {
    spawn(name, task).await.map_err(|panic| NodeError::Io {
        doing: name,
        source: panic.into(),
    })?
}

/// Like [`spawn`], for a task that clients wait for and whose polls are short. See
/// [`tasks::request_queue`].
pub fn spawn_for_request(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    tasks::request_queue::spawn(NAME.scope(name, tasks::track_short_lived(name, task)));
}

fn start<T: Send + 'static>(name: &'static str, task: Metered<T>) -> JoinHandle<T> {
    tracing::trace!(task = name, "task started");
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place of this layer and above that spawns"
    )]
    tokio::spawn(NAME.scope(name, task))
}

/// Runs a task that sends the pieces of a stream through `sender`. If the task panics, the receiver
/// gets an error, so that it does not mistake the truncated stream for a complete stream.
pub fn spawn_producer<P: Send + 'static>(
    name: &'static str,
    sender: mpsc::Sender<io::Result<P>>,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn(name, async move {
        if let Err(panic) = CatchPanic::new(task).await {
            // The send fails only if the receiver was dropped, and then nobody needs the error.
            let _gone = sender
                .send(Err(io::Error::other(
                    "this node failed in the middle of it",
                )))
                .await;
            resume_unwind(panic);
        }
    })
}

/// Runs a long-lived task, and restarts it after a panic. Too many panics end the process. A task
/// that returns normally is not restarted.
pub fn spawn_supervised<F>(
    name: &'static str,
    make_task: impl Fn() -> F + Send + 'static,
) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let group = tasks::group_named(name, Kind::Kept);
    let stats = Arc::clone(&group);

    let supervised = async move {
        let mut restarts = RestartLimiter::default();
        while let Err(panic) = CatchPanic::new(make_task()).await {
            let panic_message = tasks::panic_message(panic.as_ref());
            stats.record_failure(&panic_message);
            match restarts.record_failure(Uptime::now().as_millis()) {
                RestartVerdict::RestartAfter(pause) => {
                    tracing::error!(
                        task = name,
                        why = panic_message,
                        "a task failed and is restarted"
                    );
                    tokio::time::sleep(pause).await;
                    stats.record_restart();
                }
                RestartVerdict::RestartProcess => {
                    exit_process(name, &panic_message, "failed too often")
                }
            }
        }
    };
    start(name, Metered::new(tasks::track_running(group), supervised))
}

/// Runs a task that the node needs and cannot restart. A panic in it ends the process.
pub fn spawn_vital<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let on_panic = |name, panic_message: &str| {
        exit_process(
            name,
            panic_message,
            "failed, and the node cannot be without it",
        )
    };
    start(name, tasks::track_vital(name, task, on_panic))
}

/// Ends the process, so that the supervisor restarts it.
fn exit_process(name: &'static str, panic_message: &str, reason: &'static str) -> ! {
    tracing::error!(
        task = name,
        why = panic_message,
        "task {name} {reason}; the process exits and restarts"
    );
    exit::die(Exit::Internal)
}

/// Runs blocking work on a separate thread. Fails with [`NodeError::Io`] if it panics or the
/// runtime is shutting down.
pub fn block<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> impl Future<Output = Result<T, NodeError>> + Send {
    let (sender, receiver) = oneshot::channel();
    let finished = run_blocking(name, Box::new(move || drop(sender.send(work()))));
    async move {
        finished.await?;
        receiver.await.unwrap_or(Err(NodeError::Unknown))
    }
}

/// Like [`block`], for work that fails with an I/O error.
pub fn block_io<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = Result<T, NodeError>> + Send {
    block(name, move || work().map_err(NodeError::io(name)))
}

/// The body of [`block`]. It is not generic, so that it is compiled only once.
async fn run_blocking(name: &'static str, work: Box<dyn FnOnce() + Send>) -> Result<(), NodeError> {
    let running_task = tasks::track_running(tasks::group_named(name, Kind::Blocking));
    let completion = tasks::blocking::run(move || {
        let measurement = running_task.start_poll();
        NAME.sync_scope(name, work);
        measurement.finish();
    });
    completion.await.map_err(|source| NodeError::Io {
        doing: name,
        source,
    })
}

#[cfg(test)]
mod tests;
