//! Spawns the async tasks of this crate. Each task has a name, under which its metrics are
//! recorded.

use ringfort_base::tasks;

/// Spawns a task. The task must end by itself, either at a deadline or when the Raft group closes.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    spawn_metered(tasks::track_short_lived(name, task))
}

/// Spawns a task that is already wrapped to record its metrics.
#[expect(
    clippy::disallowed_methods,
    reason = "the one place of this layer that spawns"
)]
pub(crate) fn spawn_metered<T: Send + 'static>(
    task: tasks::Metered<T>,
) -> tokio::task::JoinHandle<T> {
    tokio::spawn(task)
}
