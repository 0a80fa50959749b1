//! Spawns the named tasks of this crate, and stops and awaits them together. No other file in the
//! crate spawns tasks.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use ringfort_base::exit::Exit;
use ringfort_base::tasks::Metered;
use ringfort_base::{exit, tasks};

use crate::wire::Lane;

/// A set of tasks that are stopped and awaited together.
#[derive(Clone)]
pub(super) struct TaskSet {
    stop_signal: Arc<watch::Sender<bool>>,
    running_count: Arc<watch::Sender<usize>>,
}

/// Decrements the number of running tasks on drop, even if its task is aborted.
struct RunningGuard(Arc<watch::Sender<usize>>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.send_modify(|running_count| *running_count -= 1);
    }
}

impl TaskSet {
    pub(super) fn new() -> Self {
        Self {
            stop_signal: Arc::new(watch::Sender::new(false)),
            running_count: Arc::new(watch::Sender::new(0)),
        }
    }

    /// Spawns a task that [`Self::close`] waits for. The task must end by itself when
    /// [`Self::wait_for_stop`] returns.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        spawn_on_runtime(self.track_running(tasks::track_short_lived(name, task)))
    }

    /// Like [`Self::spawn`], for a task that is essential for communicating with peers. A panic in
    /// the task restarts the process.
    pub(super) fn spawn_vital(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        spawn_on_runtime(self.track_running(tasks::track_vital(name, task, exit_after_failure)))
    }

    /// Like [`Self::spawn_vital`], for the task of an outgoing lane (the connection to a peer for
    /// one class of traffic).
    pub(super) fn spawn_outgoing_lane(
        &self,
        lane: Lane,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        spawn_for_lane(
            lane,
            self.track_running(tasks::track_vital(
                "lane to a peer",
                task,
                exit_after_failure,
            )),
        );
    }

    /// Like [`Self::spawn`], for the task of an incoming lane.
    pub(super) fn spawn_incoming_lane(
        &self,
        lane: Lane,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        spawn_for_lane(
            lane,
            self.track_running(tasks::track_short_lived("lane from a peer", task)),
        );
    }

    /// Wraps `task` so that it counts as running until it ends or is aborted.
    fn track_running(&self, task: Metered<()>) -> impl Future<Output = ()> + Send + 'static {
        self.running_count
            .send_modify(|running_count| *running_count += 1);
        let guard = RunningGuard(Arc::clone(&self.running_count));
        async move {
            let _guard = guard;
            task.await;
        }
    }

    /// Waits until [`Self::close`] is called.
    pub(super) async fn wait_for_stop(&self) {
        let mut stop_receiver = self.stop_signal.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _wait_result = stop_receiver.wait_for(|is_stopped| *is_stopped).await;
    }

    pub(super) fn is_stopped(&self) -> bool {
        *self.stop_signal.borrow()
    }

    /// Signals all tasks to stop and waits for them.
    pub(super) async fn close(&self) {
        self.stop_signal.send_replace(true);
        let mut running_count = self.running_count.subscribe();
        let _wait_result = running_count
            .wait_for(|running_count| *running_count == 0)
            .await;
    }
}

/// Spawns a task that nothing waits for.
pub(super) fn spawn(
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn_on_runtime(tasks::track_short_lived(name, task))
}

/// Spawns the handler of a peer's request. Nothing waits for the task.
pub(super) fn spawn_handler(lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
    spawn_for_lane(lane, tasks::track_short_lived("answer to a peer", task));
}

/// Spawns a task for `lane`. Tasks of `Lane::Requests` share the run queue of client requests. The
/// other lanes bypass that queue, because gossip and Raft messages must not wait behind client
/// requests.
fn spawn_for_lane(lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
    match lane {
        Lane::Requests => tasks::request_queue::spawn(task),
        Lane::Gossip | Lane::Control | Lane::Bulk => drop(spawn_on_runtime(task)),
    }
}

fn exit_after_failure(name: &'static str, reason: &str) {
    tracing::error!(
        task = name,
        why = reason,
        "task {name} failed, and no other node is reached without it; the process exits and restarts"
    );
    exit::die(Exit::Internal)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place of this layer that spawns"
)]
fn spawn_on_runtime(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task)
}
