//! Sizes the batches of a sender, so that it makes progress at any speed. A batch that fails or is
//! slow makes the next one smaller, and a quick one makes it larger. One entry cannot shrink, so
//! its deadline grows instead.

/// The limits of a batch at full speed. A batch ends with the entry that exceeds its bytes.
pub const ENTRIES_MAX: usize = 500;
pub const BYTES_MAX: usize = 1024 * 1024;

const DEADLINE_MS: u64 = 30_000;
/// A server that has died without closing its connection costs at most this, for a small entry.
const DEADLINE_MS_MAX: u64 = 240_000;
/// A batch is quick if one of twice its size would still meet the deadline with time to spare.
const QUICK_MS: u64 = DEADLINE_MS / 4;
const SLOW_MS: u64 = DEADLINE_MS * 2 / 3;
/// If one entry exceeds the batch size, the deadline grows by the excess at the first speed, and at
/// most at the second.
const BYTES_PER_S: u64 = 4096;
const BYTES_PER_S_MIN: u64 = 64;
/// More doublings would exceed the longest deadline anyway.
const DOUBLINGS_MAX: u32 = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    pub entries: usize,
    pub bytes: usize,
}

impl Load {
    /// The limit of entries at which this batch is full.
    fn limit(self) -> usize {
        self.entries
            .max((self.bytes.min(BYTES_MAX) * ENTRIES_MAX).div_ceil(BYTES_MAX))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSizer {
    entries_max: usize,
    /// How often the deadline was doubled.
    doublings: u32,
}

impl BatchSizer {
    pub const FULL: Self = Self::of(ENTRIES_MAX);
    /// Starts with 16 KiB, which a link of 5 kbit/s carries in time. A fast link reaches the full
    /// size in six batches.
    pub const CAUTIOUS: Self = Self::of(8);

    /// Clamps `entries_max` to its range.
    pub const fn of(entries_max: usize) -> Self {
        let entries_max = if entries_max > ENTRIES_MAX {
            ENTRIES_MAX
        } else {
            entries_max
        };
        Self {
            entries_max: if entries_max == 0 { 1 } else { entries_max },
            doublings: 0,
        }
    }

    pub fn entries_max(self) -> usize {
        self.entries_max
    }

    pub fn bytes_max(self) -> usize {
        BYTES_MAX * self.entries_max / ENTRIES_MAX
    }

    /// How long this batch may take.
    pub fn deadline_ms(self, load: Load) -> u64 {
        let excess = load.bytes.saturating_sub(self.bytes_max()) as u64;
        let first_ms = DEADLINE_MS + excess * 1000 / BYTES_PER_S;
        (first_ms << self.doublings).min(DEADLINE_MS_MAX + excess * 1000 / BYTES_PER_S_MIN)
    }

    pub fn succeeded(&mut self, load: Load, took_ms: u64) {
        if took_ms <= QUICK_MS {
            *self = Self::of(self.entries_max.max(2 * load.limit().min(self.entries_max)));
        } else if took_ms >= SLOW_MS {
            self.entries_max = (load.limit().min(self.entries_max) / 2).max(1);
        }
    }

    /// Shrinks the next batch after a failure that the size of this one may have caused.
    pub fn failed(&mut self, load: Load, took_ms: u64) {
        if load.entries <= 1 && took_ms >= self.deadline_ms(load) {
            self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        }
        self.entries_max = (load.limit().min(self.entries_max) / 4).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::{BatchSizer, DEADLINE_MS_MAX, Load};

    /// Sends entries of one size. Returns the time that this took and the best possible time.
    fn send(
        pace: &mut BatchSizer,
        count: usize,
        entry_bytes: usize,
        takes_ms: impl Fn(Load) -> u64,
    ) -> (u64, u64) {
        let mut left = count;
        let mut now_ms = 0;
        for _ in 0..10_000 {
            let entries = left
                .min(pace.entries_max())
                .min(pace.bytes_max().div_ceil(entry_bytes));
            let load = Load {
                entries,
                bytes: entries * entry_bytes,
            };
            let deadline_ms = pace.deadline_ms(load);
            now_ms += takes_ms(load).min(deadline_ms);
            if takes_ms(load) < deadline_ms {
                pace.succeeded(load, takes_ms(load));
                left -= entries;
            } else {
                pace.failed(load, deadline_ms);
            }
            if left == 0 {
                return (
                    now_ms,
                    takes_ms(Load {
                        entries: count,
                        bytes: count * entry_bytes,
                    }),
                );
            }
        }
        panic!("{left} of {count} entries of {entry_bytes} bytes never arrive");
    }

    #[test]
    fn all_entries_arrive_over_any_line_and_timeouts_waste_little() {
        for bytes_per_s in [100, 300, 2000, 6000, 1_000_000] {
            for (count, entry_bytes) in [(4000, 1000), (400, 50_000), (20, 1 << 20)] {
                for mut pace in [BatchSizer::FULL, BatchSizer::CAUTIOUS] {
                    let (took_ms, best_ms) = send(&mut pace, count, entry_bytes, |load| {
                        load.bytes as u64 * 1000 / bytes_per_s
                    });
                    assert!(
                        took_ms <= best_ms * 5 / 4,
                        "{bytes_per_s} B/s, {entry_bytes} B: {took_ms} ms for {best_ms}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_slow_receiver_gets_small_batches_and_a_recovered_one_full_batches() {
        for entry_ms in [100, 5000, 100_000] {
            let mut pace = BatchSizer::FULL;
            let (took_ms, best_ms) =
                send(&mut pace, 3000, 10, |load| load.entries as u64 * entry_ms);
            assert!(
                took_ms <= best_ms * 5 / 4,
                "{entry_ms} ms: {took_ms} ms, {pace:?}"
            );
            assert!(
                pace.entries_max() < 300,
                "{entry_ms} ms: {took_ms} ms, {pace:?}"
            );
            send(&mut pace, 2000, 10, |_| 1);
            assert_eq!(pace, BatchSizer::FULL);
        }
    }

    #[test]
    fn the_deadline_for_a_silent_server_has_a_bound() {
        let mut pace = BatchSizer::FULL;
        let load = Load {
            entries: 1,
            bytes: 10,
        };
        (0..100).for_each(|_| pace.failed(load, u64::MAX));
        assert_eq!(pace.deadline_ms(load), DEADLINE_MS_MAX);
    }
}
