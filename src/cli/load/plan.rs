//! The schedule of a load run: which device sends which request, and when. It does no I/O, and the
//! same seed gives the same schedule.
//!
//! Arrivals are a Poisson process, which models many independent devices. Devices are drawn
//! uniformly.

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
pub struct Arrival {
    /// When the request should be sent, measured from the start of the run.
    pub scheduled_at: Duration,
    pub operation: Operation,
    /// The number of the device that sends the request, counted from 0.
    pub device: u64,
    /// A random number that selects the value to write.
    pub value_selector: u64,
}

/// The parameters of a schedule.
#[derive(Debug, Clone, Copy)]
pub struct PlanOptions {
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
    /// Whether each device writes once, in order, instead of being drawn at random.
    pub is_sequential: bool,
}

/// A schedule that is generated lazily.
#[derive(Debug)]
pub struct Plan {
    options: PlanOptions,
    random: Random,
    last_scheduled_at: Duration,
    /// In a sequential plan, the number of the device that writes next.
    next_device: u64,
}

impl Plan {
    pub fn new(options: PlanOptions) -> Self {
        Self {
            options,
            random: Random(SplitMix64::seed_from_u64(options.seed)),
            last_scheduled_at: Duration::ZERO,
            next_device: 0,
        }
    }

    /// Returns the next request, or `None` once the schedule has ended. `now` is the time since the
    /// start of the run, and matters only if the rate is 0.
    pub fn next(&mut self, now: Duration) -> Option<Arrival> {
        let scheduled_at = if self.options.requests_per_s == 0 {
            now
        } else {
            self.last_scheduled_at + self.draw_gap()
        };
        self.last_scheduled_at = scheduled_at;
        if scheduled_at >= self.options.duration {
            return None;
        }

        if self.options.is_sequential {
            let device = self.next_device;
            if device >= self.options.device_count {
                return None;
            }

            self.next_device += 1;
            return Some(Arrival {
                scheduled_at,
                operation: Operation::Write,
                device,
                value_selector: self.random.0.next_u64(),
            });
        }

        let operation = if self.random.below(100) < u64::from(self.options.read_percent) {
            Operation::Read
        } else {
            Operation::Write
        };
        let device = self.random.below(self.options.device_count);
        Some(Arrival {
            scheduled_at,
            operation,
            device,
            value_selector: self.random.0.next_u64(),
        })
    }

    /// Ends the schedule at `end`, and returns how many requests were missed: scheduled before
    /// `end`, but never returned by [`Self::next`].
    pub fn end_and_count_missed(&mut self, end: Duration) -> u64 {
        self.options.duration = self.options.duration.min(end);
        if self.options.is_sequential {
            return self.options.device_count - self.next_device;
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

    /// Draws the time between two arrivals, which is exponentially distributed with mean `1/rate`.
    fn draw_gap(&mut self) -> Duration {
        Duration::from_secs_f64(
            -self.random.fraction().ln() / f64::from(self.options.requests_per_s),
        )
    }
}

#[derive(Debug)]
struct Random(SplitMix64);

impl Random {
    /// Draws a uniform number below `bound`, by Lemire's multiply-and-shift method (2019). The
    /// method's rejection step is omitted, which leaves a bias of 2⁻²⁴ for a bound of a trillion.
    fn below(&mut self, bound: u64) -> u64 {
        let product = u128::from(self.0.next_u64()) * u128::from(bound);
        u64::try_from(product >> 64).unwrap_or(0)
    }

    /// Draws a number above 0 and at most 1.
    fn fraction(&mut self) -> f64 {
        ((self.0.next_u64() >> 11) + 1) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests;
