//! Notifies systemd of this process's state, if systemd started it (`sd_notify(3)`).

use sd_notify::NotifyState;
use tokio::task::JoinHandle;

use ringfort_runtime::worker;

/// Reports that a worker or a rescue console answers requests.
pub fn is_ready() {
    let _nobody_listens = sd_notify::notify(&[NotifyState::Ready]);
}

/// Feeds systemd's watchdog until it is dropped.
pub struct Beat(JoinHandle<()>);

impl Beat {
    /// `None` if systemd's watchdog is off.
    #[must_use]
    pub fn begin() -> Option<Self> {
        let every = sd_notify::watchdog_enabled()? / 3;
        Some(Self(worker::spawn("watchdog of systemd", async move {
            let mut tick = tokio::time::interval(every);
            loop {
                tick.tick().await;
                let _nobody_listens = sd_notify::notify(&[NotifyState::Watchdog]);
            }
        })))
    }
}

impl Drop for Beat {
    fn drop(&mut self) {
        self.0.abort();
    }
}
