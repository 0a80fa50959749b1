//! Adapts the size of the batches sent to a sink, so that delivery makes progress over a link of
//! any speed. A sink delivers the entries of a bucket's change log to another system. A failed or
//! slow batch makes the next batch smaller, and a quick batch makes it larger. A batch of one entry
//! cannot shrink, so its deadline grows instead.

/// The limits of the largest batch. The entry that crosses the byte limit is still included.
pub const ENTRIES_MAX: usize = 500;
pub const BYTES_MAX: usize = 1024 * 1024;

const BASE_DEADLINE_MS: u64 = 30_000;
/// The longest deadline for a small entry. It bounds the time lost to a server that has died
/// without closing its connection.
const DEADLINE_MS_MAX: u64 = 240_000;
/// A batch that takes at most this long is quick: a batch of twice its size would still meet the
/// deadline with time to spare.
const QUICK_BATCH_MS: u64 = BASE_DEADLINE_MS / 4;
const SLOW_BATCH_MS: u64 = BASE_DEADLINE_MS * 2 / 3;
/// A large entry can make a batch exceed its byte limit. The initial deadline then grows by the
/// time to send the excess bytes at this speed.
const EXCESS_BYTES_PER_S: u64 = 4096;
/// The slowest supported link speed. The longest deadline for a batch is `DEADLINE_MS_MAX` plus the
/// time to send its excess bytes at this speed.
const EXCESS_BYTES_PER_S_MIN: u64 = 64;
/// The most times that the deadline is doubled. By then every batch has reached its longest
/// deadline, so more doublings would have no effect.
const DEADLINE_DOUBLINGS_MAX: u32 = 7;

/// The size of one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BatchSize {
    pub entry_count: usize,
    pub bytes: usize,
}

impl BatchSize {
    /// Returns the smallest entry limit that would hold this batch. The byte limit is proportional
    /// to the entry limit, so a few large entries can require a high entry limit.
    fn required_entry_limit(self) -> usize {
        self.entry_count
            .max((self.bytes.min(BYTES_MAX) * ENTRIES_MAX).div_ceil(BYTES_MAX))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchSizer {
    entries_max: usize,
    /// How many times the deadline was doubled.
    deadline_doublings: u32,
}

impl BatchSizer {
    pub const FULL_SIZE: Self = Self::with_entry_limit(ENTRIES_MAX);
    /// Starts with limits of 8 entries and 16 KiB. Even a link of 5 kbit/s carries such a batch
    /// within the deadline. On a fast link, the limits reach the full size after six batches.
    pub const SLOW_START: Self = Self::with_entry_limit(8);

    /// Creates a sizer with this entry limit, clamped to between 1 and [`ENTRIES_MAX`].
    pub const fn with_entry_limit(entries_max: usize) -> Self {
        let entries_max = if entries_max > ENTRIES_MAX {
            ENTRIES_MAX
        } else {
            entries_max
        };
        Self {
            entries_max: if entries_max == 0 { 1 } else { entries_max },
            deadline_doublings: 0,
        }
    }

    pub fn entries_max(self) -> usize {
        self.entries_max
    }

    pub fn bytes_max(self) -> usize {
        BYTES_MAX * self.entries_max / ENTRIES_MAX
    }

    /// How long this batch may take.
    pub fn deadline_ms(self, batch: BatchSize) -> u64 {
        let excess_bytes = batch.bytes.saturating_sub(self.bytes_max()) as u64;
        let initial_deadline_ms = BASE_DEADLINE_MS + excess_bytes * 1000 / EXCESS_BYTES_PER_S;
        (initial_deadline_ms << self.deadline_doublings)
            .min(DEADLINE_MS_MAX + excess_bytes * 1000 / EXCESS_BYTES_PER_S_MIN)
    }

    pub fn record_success(&mut self, batch: BatchSize, elapsed_ms: u64) {
        if elapsed_ms <= QUICK_BATCH_MS {
            *self = Self::with_entry_limit(
                self.entries_max
                    .max(2 * batch.required_entry_limit().min(self.entries_max)),
            );
        } else if elapsed_ms >= SLOW_BATCH_MS {
            self.entries_max = (batch.required_entry_limit().min(self.entries_max) / 2).max(1);
        }
    }

    /// Shrinks the next batch. If a batch of one entry timed out, also doubles the deadline. Call
    /// this after a failure that the batch's size may have caused.
    pub fn record_failure(&mut self, batch: BatchSize, elapsed_ms: u64) {
        if batch.entry_count <= 1 && elapsed_ms >= self.deadline_ms(batch) {
            self.deadline_doublings = (self.deadline_doublings + 1).min(DEADLINE_DOUBLINGS_MAX);
        }
        self.entries_max = (batch.required_entry_limit().min(self.entries_max) / 4).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::{BatchSize, BatchSizer, DEADLINE_MS_MAX};

    /// Simulates sending `entry_count` entries of equal size. Returns the elapsed time and the
    /// ideal time, which is that of a single batch without a deadline.
    fn simulate_delivery(
        sizer: &mut BatchSizer,
        entry_count: usize,
        entry_bytes: usize,
        batch_duration_ms: impl Fn(BatchSize) -> u64,
    ) -> (u64, u64) {
        let mut remaining_count = entry_count;
        let mut now_ms = 0;
        for _ in 0..10_000 {
            let batch_entry_count = remaining_count
                .min(sizer.entries_max())
                .min(sizer.bytes_max().div_ceil(entry_bytes));
            let batch = BatchSize {
                entry_count: batch_entry_count,
                bytes: batch_entry_count * entry_bytes,
            };
            let deadline_ms = sizer.deadline_ms(batch);
            now_ms += batch_duration_ms(batch).min(deadline_ms);
            if batch_duration_ms(batch) < deadline_ms {
                sizer.record_success(batch, batch_duration_ms(batch));
                remaining_count -= batch_entry_count;
            } else {
                sizer.record_failure(batch, deadline_ms);
            }
            if remaining_count == 0 {
                return (
                    now_ms,
                    batch_duration_ms(BatchSize {
                        entry_count,
                        bytes: entry_count * entry_bytes,
                    }),
                );
            }
        }
        panic!("{remaining_count} of {entry_count} entries of {entry_bytes} bytes never arrive");
    }

    #[test]
    fn all_entries_arrive_at_any_link_speed_and_timeouts_waste_little_time() {
        for bytes_per_s in [100, 300, 2000, 6000, 1_000_000] {
            for (entry_count, entry_bytes) in [(4000, 1000), (400, 50_000), (20, 1 << 20)] {
                for mut sizer in [BatchSizer::FULL_SIZE, BatchSizer::SLOW_START] {
                    let (elapsed_ms, ideal_ms) =
                        simulate_delivery(&mut sizer, entry_count, entry_bytes, |batch| {
                            batch.bytes as u64 * 1000 / bytes_per_s
                        });
                    assert!(
                        elapsed_ms <= ideal_ms * 5 / 4,
                        "{bytes_per_s} B/s, {entry_bytes} B: {elapsed_ms} ms for {ideal_ms}"
                    );
                }
            }
        }
    }

    #[test]
    fn batches_shrink_for_a_slow_receiver_and_grow_back_when_it_recovers() {
        for entry_ms in [100, 5000, 100_000] {
            let mut sizer = BatchSizer::FULL_SIZE;
            let (elapsed_ms, ideal_ms) = simulate_delivery(&mut sizer, 3000, 10, |batch| {
                batch.entry_count as u64 * entry_ms
            });
            assert!(
                elapsed_ms <= ideal_ms * 5 / 4,
                "{entry_ms} ms: {elapsed_ms} ms, {sizer:?}"
            );
            assert!(
                sizer.entries_max() < 300,
                "{entry_ms} ms: {elapsed_ms} ms, {sizer:?}"
            );
            simulate_delivery(&mut sizer, 2000, 10, |_| 1);
            assert_eq!(sizer, BatchSizer::FULL_SIZE);
        }
    }

    #[test]
    fn the_deadline_for_an_unresponsive_server_is_bounded() {
        let mut sizer = BatchSizer::FULL_SIZE;
        let batch = BatchSize {
            entry_count: 1,
            bytes: 10,
        };
        (0..100).for_each(|_| sizer.record_failure(batch, u64::MAX));
        assert_eq!(sizer.deadline_ms(batch), DEADLINE_MS_MAX);
    }
}
