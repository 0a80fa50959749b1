//! Spawns the named tasks of this crate, and stops and awaits them together. No other file in the
//! crate spawns tasks.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use ringfort_base::exit::Exit;
use ringfort_base::tasks::Metered;
use ringfort_base::{exit, tasks};

use crate::wire::Lane;

#[derive(Clone)]
pub(super) struct Tasks {
    stop: Arc<watch::Sender<bool>>,
    running: Arc<watch::Sender<usize>>,
}

/// Decrements the number of running tasks on drop, even if its task is aborted.
struct RunningGuard(Arc<watch::Sender<usize>>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.send_modify(|running| *running -= 1);
    }
}

impl Tasks {
    pub(super) fn new() -> Self {
        Self {
            stop: Arc::new(watch::Sender::new(false)),
            running: Arc::new(watch::Sender::new(0)),
        }
    }

    /// Spawns a task that [`Tasks::close`] waits for. The task must end by itself when
    /// [`Tasks::stopped`] returns.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        spawn_on_runtime(self.track_running(tasks::once(name, task)))
    }

    /// Like [`Tasks::spawn`], for a task that this node needs to reach a peer. A panic in the task
    /// restarts the process.
    pub(super) fn spawn_vital(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        spawn_on_runtime(self.track_running(tasks::vital(name, task, exit_after_failure)))
    }

    /// Like [`Tasks::spawn_vital`], for the task of an outgoing lane.
    pub(super) fn spawn_outgoing_lane(
        &self,
        lane: Lane,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        spawn_for_lane(
            lane,
            self.track_running(tasks::vital("lane to a peer", task, exit_after_failure)),
        );
    }

    /// Like [`Tasks::spawn`], for the task of an incoming lane.
    pub(super) fn spawn_incoming_lane(
        &self,
        lane: Lane,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        spawn_for_lane(
            lane,
            self.track_running(tasks::once("lane from a peer", task)),
        );
    }

    /// Wraps `task` so that it counts as running until it ends or is aborted.
    fn track_running(&self, task: Metered<()>) -> impl Future<Output = ()> + Send + 'static {
        self.running.send_modify(|running| *running += 1);
        let guard = RunningGuard(Arc::clone(&self.running));
        async move {
            let _guard = guard;
            task.await;
        }
    }

    /// Returns once [`Tasks::close`] is called.
    pub(super) async fn stopped(&self) {
        let mut stop = self.stop.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _stopped = stop.wait_for(|stop| *stop).await;
    }

    pub(super) fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Signals all tasks to stop and waits for them.
    pub(super) async fn close(&self) {
        self.stop.send_replace(true);
        let mut running = self.running.subscribe();
        let _ended = running.wait_for(|running| *running == 0).await;
    }
}

/// Spawns a task that nothing waits for.
pub(super) fn spawn(
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn_on_runtime(tasks::once(name, task))
}

/// Spawns the handler of a request. Nothing waits for it.
pub(super) fn spawn_handler(lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
    spawn_for_lane(lane, tasks::once("answer to a peer", task));
}

/// Spawns a task for `lane`. Only tasks of the request lane share the run queue of client requests,
/// because gossip and the control group must not wait behind those requests.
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
