//! One timestamp type per clock. Serialized data, atomics and the sans-I/O state machines use raw
//! `u64` milliseconds instead.

use std::marker::PhantomData;
use std::ops::{Add, Sub};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::{millis, rfc3339, system_clock_ms, wall_offset_ms};

/// Time since 1970 by this machine's wall clock, which can jump. A clock before 1970 reads as zero.
pub type WallTime = Timestamp<Wall>;
/// Monotonic time that roughly matches the wall clock: the wall time at the process's start
/// ([`MonotonicTime::origin`]) plus the [`Uptime`]. Values from different processes are not
/// comparable.
pub type MonotonicTime = Timestamp<Monotonic>;
/// Monotonic time since this process started. More exactly, it counts from the first read of this
/// clock or [`MonotonicTime`]. It keeps running while the machine is suspended.
pub type Uptime = Timestamp<SinceProcessStart>;
/// Monotonic time since boot, the same for all processes of a machine. It keeps running while the
/// machine is suspended.
pub type BootTime = Timestamp<Boot>;

/// The readings of the boot clock and the wall clock at the instant when [`Uptime`] is zero.
static ORIGIN: LazyLock<(BootTime, WallTime)> =
    LazyLock::new(|| (BootTime::now(), WallTime::now()));

/// The source of a [`Timestamp`].
pub trait Clock: Copy {
    /// Milliseconds since the clock's zero.
    fn read() -> u64;
}

/// The clock of [`WallTime`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wall;

impl Clock for Wall {
    fn read() -> u64 {
        system_clock_ms().saturating_add_signed(wall_offset_ms())
    }
}

/// The clock of [`MonotonicTime`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Monotonic;

impl Clock for Monotonic {
    fn read() -> u64 {
        MonotonicTime::origin()
            .as_millis()
            .saturating_add(SinceProcessStart::read())
    }
}

/// The clock of [`Uptime`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SinceProcessStart;

impl Clock for SinceProcessStart {
    fn read() -> u64 {
        let (origin, _) = *ORIGIN;
        Boot::read().saturating_sub(origin.as_millis())
    }
}

/// The clock of [`BootTime`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Boot;

impl Clock for Boot {
    fn read() -> u64 {
        let now = clock_gettime(ClockId::Boottime);
        u64::try_from(now.tv_sec).unwrap_or(0) * 1000
            + u64::try_from(now.tv_nsec).unwrap_or(0) / 1_000_000
    }
}

/// An instant on the clock `C`, in whole milliseconds. Arithmetic saturates and rounds durations
/// down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp<C>(u64, PhantomData<C>);

impl<C: Clock> Timestamp<C> {
    /// The earliest instant, and the default.
    pub const ZERO: Self = Self::from_millis(0);

    /// Reads the clock.
    #[inline]
    pub fn now() -> Self {
        Self::from_millis(C::read())
    }

    /// The instant `ms` after the clock's zero. The number must come from the same clock.
    #[inline]
    pub const fn from_millis(ms: u64) -> Self {
        Self(ms, PhantomData)
    }

    /// Milliseconds since the clock's zero.
    #[inline]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// The time from `earlier` to this instant, or zero if `earlier` is later.
    #[inline]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// The time since this instant, or zero if it is in the future. Reads the clock.
    #[inline]
    pub fn elapsed(self) -> Duration {
        Self::now().since(self)
    }

    /// The time until this instant, or zero if it has passed. Reads the clock.
    #[inline]
    pub fn remaining(self) -> Duration {
        self.since(Self::now())
    }
}

impl WallTime {
    /// Formats this instant with [`rfc3339`].
    pub fn rfc3339(self) -> String {
        rfc3339(self.0)
    }
}

impl MonotonicTime {
    /// The value at which this clock starts: the wall time when [`Uptime`] was zero.
    #[inline]
    pub fn origin() -> Self {
        let (_, wall) = *ORIGIN;
        Self::from_millis(wall.as_millis())
    }
}

impl<C: Clock> Add<Duration> for Timestamp<C> {
    type Output = Self;

    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self::from_millis(self.0.saturating_add(millis(duration)))
    }
}

impl<C: Clock> Sub<Duration> for Timestamp<C> {
    type Output = Self;

    #[inline]
    fn sub(self, duration: Duration) -> Self {
        Self::from_millis(self.0.saturating_sub(millis(duration)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates_and_rounds_down() {
        let early = BootTime::from_millis(5);
        let late = early + Duration::from_micros(2999);
        assert_eq!(late.since(early), Duration::from_millis(2));
        assert_eq!(early.since(late), Duration::ZERO);
        assert_eq!(early - Duration::MAX, BootTime::ZERO);
        assert_eq!((early + Duration::MAX).as_millis(), u64::MAX);
        assert_eq!((early + Duration::MAX).elapsed(), Duration::ZERO);
        assert_eq!(BootTime::ZERO.remaining(), Duration::ZERO);
    }

    #[test]
    fn monotonic_time_is_its_origin_plus_the_uptime() {
        let before = Uptime::now();
        let uptime = Uptime::ZERO + MonotonicTime::origin().elapsed();
        assert!((before..=Uptime::now()).contains(&uptime));
    }
}
