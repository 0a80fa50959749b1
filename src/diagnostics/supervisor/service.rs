//! Notifies systemd of this process's state, if systemd started it (`sd_notify(3)`).

use sd_notify::NotifyState;
use tokio::task::JoinHandle;

use ringfort_runtime::worker;

/// Notifies systemd that the service is ready: the server or its rescue console accepts requests.
pub fn notify_ready() {
    let _best_effort = sd_notify::notify(&[NotifyState::Ready]);
}

/// Sends keepalives to systemd's watchdog until this value is dropped.
pub struct SystemdWatchdog(JoinHandle<()>);

impl SystemdWatchdog {
    /// Starts the task that sends the keepalives. Returns `None` if systemd's watchdog is off.
    #[must_use]
    pub fn start_keepalives() -> Option<Self> {
        let period = sd_notify::watchdog_enabled()? / 3;
        Some(Self(worker::spawn("watchdog of systemd", async move {
            let mut tick = tokio::time::interval(period);
            loop {
                tick.tick().await;
                let _best_effort = sd_notify::notify(&[NotifyState::Watchdog]);
            }
        })))
    }
}

impl Drop for SystemdWatchdog {
    fn drop(&mut self) {
        self.0.abort();
    }
}
