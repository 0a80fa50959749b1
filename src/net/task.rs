//! Spawns the named tasks of this crate, and stops and awaits them together. No other file in the
//! crate spawns.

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

struct Counted(Arc<watch::Sender<usize>>);

impl Drop for Counted {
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

    /// Spawns a task that [`Tasks::close`] waits for. It must end by itself when [`Tasks::stopped`]
    /// returns.
    pub(super) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        run(self.counted(tasks::once(name, task)))
    }

    /// Like [`Tasks::spawn`], for a task that this node needs to reach a peer. A panic in it
    /// restarts the process.
    pub(super) fn vital(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        run(self.counted(tasks::vital(name, task, end)))
    }

    /// Like [`Tasks::vital`], for the task of an outgoing lane.
    pub(super) fn dial(&self, lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
        run_for(
            lane,
            self.counted(tasks::vital("lane to a peer", task, end)),
        );
    }

    /// Like [`Tasks::spawn`], for the task of an incoming lane.
    pub(super) fn serve(&self, lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
        run_for(lane, self.counted(tasks::once("lane from a peer", task)));
    }

    fn counted(&self, task: Metered<()>) -> impl Future<Output = ()> + Send + 'static {
        self.running.send_modify(|running| *running += 1);
        let counted = Counted(Arc::clone(&self.running));
        async move {
            let _counted = counted;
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
    run(tasks::once(name, task))
}

/// Spawns the handler of a request. Nothing waits for it.
pub(super) fn answer(lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
    run_for(lane, tasks::once("answer to a peer", task));
}

/// Gossip and the control group must not wait behind the requests of clients.
fn run_for(lane: Lane, task: impl Future<Output = ()> + Send + 'static) {
    match lane {
        Lane::Requests => tasks::request_queue::spawn(task),
        Lane::Gossip | Lane::Control | Lane::Bulk => drop(run(task)),
    }
}

fn end(name: &'static str, why: &str) {
    tracing::error!(
        task = name,
        why,
        "task {name} failed, and no other node is reached without it; the process ends and starts anew"
    );
    exit::die(Exit::Internal)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place of this layer that spawns"
)]
fn run(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task)
}
