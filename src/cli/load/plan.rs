//! The schedule of a load run: when which device asks for what. Pure; the same seed gives the same
//! schedule.
//!
//! Arrivals are a Poisson process, because that is what many devices that know nothing of each
//! other add up to. Devices are drawn evenly: each reports as often as the next.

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
    /// When, since the run began.
    pub due: Duration,
    pub operation: Operation,
    /// Which device, below the number of devices.
    pub device: u64,
    /// Any number: picks the value.
    pub draw: u64,
}

/// What a schedule is drawn from.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// Requests a second; 0 means that each is due when a connection is free (a closed loop).
    pub rate: u32,
    /// How long requests fall due.
    pub length: Duration,
    /// Per cent of reads.
    pub mix: u8,
    /// Devices, at least one.
    pub devices: u64,
    /// Where randomness begins.
    pub seed: u64,
    /// Each device writes once, in turn, instead of a draw.
    pub is_in_turn: bool,
}

/// The schedule, drawn as it is needed.
#[derive(Debug)]
pub struct Plan {
    shape: Shape,
    random: Random,
    last: Duration,
    /// Devices that have had their turn.
    turns: u64,
}

impl Plan {
    /// The beginning of a schedule.
    pub fn new(shape: Shape) -> Self {
        Self {
            shape,
            random: Random(SplitMix64::seed_from_u64(shape.seed)),
            last: Duration::ZERO,
            turns: 0,
        }
    }

    /// The next request; `now` matters in a closed loop only. `None` where the schedule has ended.
    pub fn next(&mut self, now: Duration) -> Option<Arrival> {
        let due = if self.shape.rate == 0 {
            now
        } else {
            self.last + self.gap()
        };
        self.last = due;
        if due >= self.shape.length {
            return None;
        }
        if self.shape.is_in_turn {
            let device = Some(self.turns).filter(|device| *device < self.shape.devices)?;
            self.turns += 1;
            return Some(Arrival {
                due,
                operation: Operation::Write,
                device,
                draw: self.random.0.next_u64(),
            });
        }
        let operation = if self.random.below(100) < u64::from(self.shape.mix) {
            Operation::Read
        } else {
            Operation::Write
        };
        let device = self.random.below(self.shape.devices);
        Some(Arrival {
            due,
            operation,
            device,
            draw: self.random.0.next_u64(),
        })
    }

    /// How many further requests fall due before `end`; the schedule ends with this.
    pub fn rest(&mut self, end: Duration) -> u64 {
        self.shape.length = self.shape.length.min(end);
        if self.shape.is_in_turn {
            return self.shape.devices - self.turns;
        }
        if self.shape.rate == 0 {
            return 0;
        }
        let mut rest = 0;
        while self.next(end).is_some() {
            rest += 1;
        }
        rest
    }

    /// Time between two arrivals: exponentially distributed, `1/rate` on average.
    fn gap(&mut self) -> Duration {
        Duration::from_secs_f64(-self.random.fraction().ln() / f64::from(self.shape.rate))
    }
}

#[derive(Debug)]
struct Random(SplitMix64);

impl Random {
    /// A number below `bound`, evenly (Lemire 2019, without the last correction: 2⁻²⁴ at a
    /// trillion).
    fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.0.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).unwrap_or(0)
    }

    /// A number above 0, up to 1.
    fn fraction(&mut self) -> f64 {
        ((self.0.next_u64() >> 11) + 1) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests;
