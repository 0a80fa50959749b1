//! Spawns the tasks of this crate, each with a name and metrics.

use ringfort_base::tasks;

/// Spawns a task that must end when the control group closes, or at a deadline.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    spawn_metered(tasks::once(name, task))
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place of this layer that spawns"
)]
pub(crate) fn spawn_metered<T: Send + 'static>(
    task: tasks::Metered<T>,
) -> tokio::task::JoinHandle<T> {
    tokio::spawn(task)
}
