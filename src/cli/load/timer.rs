//! A timer with a precision of tens of microseconds. Tokio's timers round up to a whole
//! millisecond, and that error would dominate the measured latency.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use ringfort_base::time;

/// A kernel timer (`timerfd`).
pub struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    /// Creates a disarmed timer.
    ///
    /// # Errors
    /// Fails if the process has reached its limit of open files.
    pub fn new() -> io::Result<Self> {
        let timer = timerfd_create(
            TimerfdClockId::Monotonic,
            TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
        )?;
        #[expect(
            deprecated,
            reason = "warns of types that do not own their file; this one does, and what follows is unsafe"
        )]
        AsyncFd::with_interest(timer, Interest::READABLE).map(Self)
    }

    /// Waits until `deadline`. Returns at once if that time has passed.
    pub async fn sleep_until(&self, deadline: Instant) -> io::Result<()> {
        let remaining_time = deadline.saturating_duration_since(time::mono());
        // A duration of zero would disarm the timer.
        if remaining_time.is_zero() {
            return Ok(());
        }

        let one_shot_spec = Itimerspec {
            it_interval: timespec(Duration::ZERO),
            it_value: timespec(remaining_time),
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &one_shot_spec)?;

        let read_expiration = |timer: &OwnedFd| {
            let mut expiration_count_bytes = [0; 8];
            match rustix::io::read(timer, &mut expiration_count_bytes) {
                Ok(_read_len) => Ok(()),
                Err(Errno::AGAIN) => Err(io::ErrorKind::WouldBlock.into()),
                Err(error) => Err(error.into()),
            }
        };
        self.0.async_io(Interest::READABLE, read_expiration).await
    }
}

fn timespec(duration: Duration) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: duration.subsec_nanos().into(),
    }
}
