//! Sends heartbeats to show that the async runtime still runs tasks. The supervisor (the parent
//! process) monitors the heartbeats to detect a hang.

use std::{io, thread};

use ringfort_base::limits::RUNTIME_HEARTBEAT_INTERVAL;
use ringfort_base::tasks::request_queue;
use ringfort_base::{flight, tick};

/// Starts a thread that spawns a heartbeat task at each interval. The thread also moves requests
/// that are queued behind a blocked task to other threads.
///
/// A tokio timer would not work here. Only one runtime thread at a time drives the timers, so no
/// timer fires while a task blocks that thread and the others sleep. The supervisor would then
/// wrongly suspect a deadlock. Spawning a task from outside the runtime wakes a sleeping thread,
/// which takes over the timers.
pub(super) fn start() -> io::Result<()> {
    let runtime = tokio::runtime::Handle::current();
    let heartbeat_loop = move || {
        loop {
            runtime.spawn(async { flight::record_runtime_heartbeat() });
            request_queue::spread_if_blocked();
            tick::park(RUNTIME_HEARTBEAT_INTERVAL);
        }
    };
    thread::Builder::new()
        .name("beat".to_owned())
        .spawn(heartbeat_loop)
        .map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use ringfort_runtime::worker;
    use tokio::sync::oneshot;
    use tokio::time::sleep;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn timers_fire_while_one_thread_is_blocked() {
        super::start().unwrap();

        let (started_sender, started_receiver) = oneshot::channel();
        let (unblock_sender, unblock_receiver) = mpsc::sync_channel(1);
        let blocking_task = worker::spawn("blocked", async move {
            // Sleep first, so that this task resumes on the thread that drives the timers.
            sleep(Duration::from_millis(100)).await;
            started_sender.send(()).unwrap();
            unblock_receiver.recv_timeout(Duration::from_secs(30))
        });

        // This timer starts after the task above has blocked its thread, so only the other runtime
        // thread can fire it.
        started_receiver.await.unwrap();
        sleep(Duration::from_millis(10)).await;

        unblock_sender.send(()).unwrap();
        blocking_task.await.unwrap().unwrap();
    }
}
