//! The runtime's heartbeat, for the supervisor's watchdog.

use std::{io, thread};

use ringfort_base::limits::RUNTIME_BEAT;
use ringfort_base::tasks::request_queue;
use ringfort_base::{flight, tick};

/// Starts the thread that spawns a heartbeat task at each interval. A tokio timer would not work:
/// while the thread that last drove timers and sockets is stuck in a long poll, the idle threads
/// keep sleeping, which would look like a deadlock. A task spawned from outside wakes one of them,
/// which then drives the timers.
pub(super) fn start() -> io::Result<()> {
    let runtime = tokio::runtime::Handle::current();
    let beat = move || {
        loop {
            runtime.spawn(async { flight::beat_runtime() });
            request_queue::relieve();
            tick::park(RUNTIME_BEAT);
        }
    };
    thread::Builder::new()
        .name("beat".to_owned())
        .spawn(beat)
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
    async fn timers_go_on_while_one_thread_is_blocked() {
        super::start().unwrap();

        let (blocking, is_blocking) = oneshot::channel();
        let (release, released) = mpsc::sync_channel(1);
        let blocked = worker::spawn("blocked", async move {
            // A task that a timer wakes runs on the thread that drives the timers.
            sleep(Duration::from_millis(100)).await;
            blocking.send(()).unwrap();
            released.recv_timeout(Duration::from_secs(30))
        });

        // This timer starts after that thread is taken, so only the other thread can fire it.
        is_blocking.await.unwrap();
        sleep(Duration::from_millis(10)).await;

        release.send(()).unwrap();
        blocked.await.unwrap().unwrap();
    }
}
