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
    /// When the request is due, measured from the start of the run.
    pub due: Duration,
    pub operation: Operation,
    /// The device's number, which is below the number of devices.
    pub device: u64,
    /// A random number that selects the value to write.
    pub value_selector: u64,
}

/// The parameters of a schedule.
#[derive(Debug, Clone, Copy)]
pub struct PlanOptions {
    /// Requests per second. With 0, each request is due as soon as a connection is free (a closed
    /// loop).
    pub rate: u32,
    /// The time span within which requests are due.
    pub length: Duration,
    /// The percentage of requests that are reads.
    pub read_percent: u8,
    /// The number of devices, which is at least one.
    pub devices: u64,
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
    last_due: Duration,
    /// In a sequential plan, the number of the device that writes next.
    next_device: u64,
}

impl Plan {
    pub fn new(options: PlanOptions) -> Self {
        Self {
            options,
            random: Random(SplitMix64::seed_from_u64(options.seed)),
            last_due: Duration::ZERO,
            next_device: 0,
        }
    }

    /// Returns the next request, or `None` once the schedule has ended. Only a closed loop uses
    /// `now`.
    pub fn next(&mut self, now: Duration) -> Option<Arrival> {
        let due = if self.options.rate == 0 {
            now
        } else {
            self.last_due + self.draw_gap()
        };
        self.last_due = due;
        if due >= self.options.length {
            return None;
        }

        if self.options.is_sequential {
            let device = self.next_device;
            if device >= self.options.devices {
                return None;
            }

            self.next_device += 1;
            return Some(Arrival {
                due,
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
        let device = self.random.below(self.options.devices);
        Some(Arrival {
            due,
            operation,
            device,
            value_selector: self.random.0.next_u64(),
        })
    }

    /// Ends the schedule at `end`, and returns how many due requests were never returned by
    /// [`Self::next`].
    pub fn end_and_count_missed(&mut self, end: Duration) -> u64 {
        self.options.length = self.options.length.min(end);
        if self.options.is_sequential {
            return self.options.devices - self.next_device;
        }
        if self.options.rate == 0 {
            return 0;
        }

        let mut missed = 0;
        while self.next(end).is_some() {
            missed += 1;
        }
        missed
    }

    /// Draws the time between two arrivals, which is exponentially distributed with mean `1/rate`.
    fn draw_gap(&mut self) -> Duration {
        Duration::from_secs_f64(-self.random.fraction().ln() / f64::from(self.options.rate))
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
