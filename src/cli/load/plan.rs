//! The schedule of a load run: which device sends which request, and when. This module does no I/O,
//! and the same seed produces the same schedule.
//!
//! If a request rate is set, the request times form a Poisson process, which models many
//! independent devices. Each request's device is chosen uniformly at random, unless the schedule is
//! sequential.

use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Reads a device's value.
    Read,
    /// Stores a device's value.
    Write,
}

/// One request of the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduledRequest {
    /// When the request should be sent, measured from the start of the run.
    pub scheduled_at: Duration,
    pub operation: Operation,
    /// The number of the device that sends the request, counted from 0.
    pub device_number: u64,
    /// A random number that selects the value to write.
    pub value_selector: u64,
}

/// The parameters of a schedule.
#[derive(Debug, Clone, Copy)]
pub struct ScheduleOptions {
    /// Requests per second. With 0, each request is sent as soon as a connection is free (a closed
    /// loop).
    pub requests_per_s: u32,
    /// How long the run lasts. No request is scheduled after this time.
    pub duration: Duration,
    /// The percentage of requests that are reads.
    pub read_percent: u8,
    /// The number of devices, which is at least one.
    pub device_count: u64,
    /// The seed of the random generator.
    pub seed: u64,
    /// If true, each device writes once, in the order of the device numbers. If false, each
    /// request's device is chosen at random.
    pub is_sequential: bool,
}

/// A schedule that is generated lazily.
#[derive(Debug)]
pub struct Schedule {
    options: ScheduleOptions,
    random: Random,
    last_scheduled_at: Duration,
    /// In a sequential schedule, the number of the device that writes next.
    next_device_number: u64,
}

impl Schedule {
    pub fn new(options: ScheduleOptions) -> Self {
        Self {
            options,
            random: Random(SplitMix64::seed_from_u64(options.seed)),
            last_scheduled_at: Duration::ZERO,
            next_device_number: 0,
        }
    }

    /// Returns the next request, or `None` once the schedule has ended. `now` is the time since the
    /// start of the run. It is used only if `requests_per_s` is 0.
    pub fn next(&mut self, now: Duration) -> Option<ScheduledRequest> {
        let scheduled_at = if self.options.requests_per_s == 0 {
            now
        } else {
            self.last_scheduled_at + self.draw_interarrival_time()
        };
        self.last_scheduled_at = scheduled_at;
        if scheduled_at >= self.options.duration {
            return None;
        }

        if self.options.is_sequential {
            let device_number = self.next_device_number;
            if device_number >= self.options.device_count {
                return None;
            }

            self.next_device_number += 1;
            return Some(ScheduledRequest {
                scheduled_at,
                operation: Operation::Write,
                device_number,
                value_selector: self.random.0.next_u64(),
            });
        }

        let operation = if self.random.draw_below(100) < u64::from(self.options.read_percent) {
            Operation::Read
        } else {
            Operation::Write
        };
        let device_number = self.random.draw_below(self.options.device_count);
        Some(ScheduledRequest {
            scheduled_at,
            operation,
            device_number,
            value_selector: self.random.0.next_u64(),
        })
    }

    /// Ends the schedule at `end`, and returns how many requests were missed: scheduled before
    /// `end`, but never returned by [`Self::next`]. In a sequential schedule, every device that has
    /// not had its turn counts as one missed request.
    pub fn end_and_count_missed(&mut self, end: Duration) -> u64 {
        self.options.duration = self.options.duration.min(end);
        if self.options.is_sequential {
            return self.options.device_count - self.next_device_number;
        }
        if self.options.requests_per_s == 0 {
            return 0;
        }

        let mut missed_count = 0;
        while self.next(end).is_some() {
            missed_count += 1;
        }
        missed_count
    }

    /// Draws the time between two requests. It is exponentially distributed with a mean of
    /// `1 / requests_per_s` seconds.
    fn draw_interarrival_time(&mut self) -> Duration {
        Duration::from_secs_f64(
            -self.random.draw_fraction().ln() / f64::from(self.options.requests_per_s),
        )
    }
}

#[derive(Debug)]
struct Random(SplitMix64);

impl Random {
    /// Draws a uniform number below `bound`, by Lemire's multiply-and-shift method (2019). The
    /// method's rejection step is omitted. The resulting bias is only 2⁻²⁴ for a bound of a
    /// trillion.
    fn draw_below(&mut self, bound: u64) -> u64 {
        let product = u128::from(self.0.next_u64()) * u128::from(bound);
        u64::try_from(product >> 64).unwrap_or(0)
    }

    /// Draws a number above 0 and at most 1.
    fn draw_fraction(&mut self) -> f64 {
        ((self.0.next_u64() >> 11) + 1) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests;
