//! Spawns tasks, gives each a name, and records statistics about them in `base::tasks`. This crate
//! and the crates that depend on it spawn all their async tasks through this module.
//!
//! A panic is logged with the task's name, and normally ends only that task. [`spawn_supervised`]
//! restarts a long-lived task after a panic. The process exits if such a task panics too often, or
//! if a [`spawn_vital`] task panics at all. A separate supervisor process then restarts the node.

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
    static TASK_NAME: &'static str;
}

/// The name of the current task, if this module started it.
pub fn current_task_name() -> Option<&'static str> {
    TASK_NAME.try_with(|name| *name).ok()
}

/// Records `error` as the current task's last error, which is shown in the task statistics. The
/// error must not quote any key, value or secret.
pub fn record_error(error: &dyn Display) {
    if let Some(name) = current_task_name() {
        tasks::record_error(name, error.to_string());
    }
}

/// Runs a future under this task name, without spawning it.
pub fn with_name<T>(name: &'static str, task: impl Future<Output = T>) -> impl Future<Output = T> {
    TASK_NAME.scope(name, task)
}

pub fn running_task_count() -> usize {
    tasks::running_count()
}

/// Spawns a short-lived task. A panic is logged by the panic hook and counted in the statistics.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn_metered(name, tasks::track_short_lived(name, task))
}

/// Spawns a task and waits for its result. The task keeps running if the returned future is
/// dropped, as happens when the requesting client disconnects.
pub async fn run_to_completion<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = Result<T, NodeError>> + Send + 'static,
) -> Result<T, NodeError> {
    spawn(name, task).await.map_err(|panic| NodeError::Io {
        operation: name,
        source: panic.into(),
    })?
}

/// Like [`spawn`], for a task that serves a client's request. Each poll of the task must be short.
/// See [`tasks::request_queue`].
pub fn spawn_for_request(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    tasks::request_queue::spawn(TASK_NAME.scope(name, tasks::track_short_lived(name, task)));
}

fn spawn_metered<T: Send + 'static>(name: &'static str, task: Metered<T>) -> JoinHandle<T> {
    tracing::trace!(task = name, "task started");
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place of this layer and above that spawns"
    )]
    tokio::spawn(TASK_NAME.scope(name, task))
}

/// Spawns a task that produces a stream. If the task panics, an error is sent through `sender`, so
/// that the receiver does not mistake the truncated stream for a complete one.
pub fn spawn_producer<P: Send + 'static>(
    name: &'static str,
    sender: mpsc::Sender<io::Result<P>>,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn(name, async move {
        if let Err(panic) = CatchPanic::new(task).await {
            // The send fails only if the receiver was dropped, and then nobody needs the error.
            let _send_result = sender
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
    create_task: impl Fn() -> F + Send + 'static,
) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let task_group = tasks::group_named(name, Kind::Kept);
    let stats = Arc::clone(&task_group);

    let restart_loop = async move {
        let mut restart_limiter = RestartLimiter::default();
        while let Err(panic) = CatchPanic::new(create_task()).await {
            let panic_message = tasks::panic_message(panic.as_ref());
            stats.record_panic(&panic_message);
            match restart_limiter.record_failure(Uptime::now().as_millis()) {
                RestartVerdict::RestartAfter(delay) => {
                    tracing::error!(
                        task = name,
                        why = panic_message,
                        "a task failed and is restarted"
                    );
                    tokio::time::sleep(delay).await;
                    stats.record_restart();
                }
                RestartVerdict::RestartProcess => {
                    exit_process(name, &panic_message, "failed too often")
                }
            }
        }
    };
    spawn_metered(
        name,
        Metered::new(tasks::track_running(task_group), restart_loop),
    )
}

/// Spawns a task that the node depends on, and that cannot be restarted. A panic in the task ends
/// the process.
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
    spawn_metered(name, tasks::track_vital(name, task, on_panic))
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

/// Runs blocking work on a separate thread. Fails with [`NodeError::Io`] if the work panics or the
/// runtime is shutting down.
pub fn run_blocking<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> impl Future<Output = Result<T, NodeError>> + Send {
    let (sender, receiver) = oneshot::channel();
    let completion = run_boxed_work(name, Box::new(move || drop(sender.send(work()))));
    async move {
        completion.await?;
        receiver.await.unwrap_or(Err(NodeError::Unconfirmed))
    }
}

/// Like [`run_blocking`], for work that fails with an I/O error.
pub fn run_blocking_io<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = Result<T, NodeError>> + Send {
    run_blocking(name, move || work().map_err(NodeError::io(name)))
}

/// The non-generic part of [`run_blocking`]. It is a separate function so that it is compiled only
/// once.
async fn run_boxed_work(
    name: &'static str,
    work: Box<dyn FnOnce() + Send>,
) -> Result<(), NodeError> {
    let running_task = tasks::track_running(tasks::group_named(name, Kind::Blocking));
    let completion = tasks::blocking::run(move || {
        let measurement = running_task.start_poll();
        TASK_NAME.sync_scope(name, work);
        measurement.finish();
    });
    completion.await.map_err(|source| NodeError::Io {
        operation: name,
        source,
    })
}

#[cfg(test)]
mod tests;
