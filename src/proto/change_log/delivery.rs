//! Decides which batch a sender posts next, and what the receiver's response means. One batch is
//! open at a time.

use super::progress::DeliveryOutcome;

const FIRST_PAUSE_MS: u64 = 250;
const PAUSE_MS_MAX: u64 = 30_000;
/// The number of suspects is limited because each search for a batch scans all of them.
const SUSPECTS_MAX: usize = 1000;
/// A failed retry pauses the sender, so retries are rare while other entries wait.
const SUSPECT_EVERY_MS: u64 = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Taken,
    /// Something in the batch is at fault.
    Rejected,
    /// The receiver failed on this batch or timed out. A smaller or different one may pass.
    Failed,
    /// The receiver is unreachable or takes no batch at all. A wrong password must never park
    /// anything.
    Unavailable,
}

impl Answer {
    pub fn of_status(status: u16) -> Self {
        match status {
            200..=299 => Self::Taken,
            400 | 413 | 415 | 422 => Self::Rejected,
            503 => Self::Unavailable,
            408 | 500.. => Self::Failed,
            _ => Self::Unavailable,
        }
    }
}

/// The delivery state of one sink on one node. `E` identifies an entry.
#[derive(Debug)]
pub struct Delivery<E> {
    open: Option<Vec<E>>,
    /// The parts of a rejected batch that are still to be tried, the next one last.
    halves: Vec<Vec<E>>,
    pause_ms: u64,
    not_before_ms: u64,
}

impl<E> Default for Delivery<E> {
    fn default() -> Self {
        Self {
            open: None,
            halves: Vec::new(),
            pause_ms: 0,
            not_before_ms: 0,
        }
    }
}

impl<E> Delivery<E> {
    /// The batch to post now, if any. `waiting` gives entries without an outcome.
    pub fn next(&mut self, now_ms: u64, waiting: impl FnOnce() -> Vec<E>) -> Option<&[E]> {
        if self.open.is_some() || now_ms < self.not_before_ms {
            return None;
        }

        let batch = self.halves.pop().unwrap_or_else(waiting);
        if !batch.is_empty() {
            self.open = Some(batch);
        }
        self.open.as_deref()
    }

    /// Handles the response to the open batch, and returns the entries that now have an outcome.
    pub fn answered(&mut self, response: Answer, now_ms: u64) -> Vec<(E, DeliveryOutcome)> {
        let Some(mut batch) = self.open.take() else {
            return Vec::new();
        };

        self.pause_ms = match response {
            Answer::Failed | Answer::Unavailable => {
                (self.pause_ms * 2).clamp(FIRST_PAUSE_MS, PAUSE_MS_MAX)
            }
            Answer::Taken | Answer::Rejected => 0,
        };
        self.not_before_ms = now_ms + self.pause_ms;

        let outcome = match response {
            Answer::Taken => DeliveryOutcome::Delivered,
            Answer::Rejected if batch.len() == 1 => DeliveryOutcome::Parked,
            Answer::Rejected => {
                self.halves
                    .extend([batch.split_off(batch.len() / 2), batch]);
                return Vec::new();
            }
            // Its entries are still waiting, and come again in a new batch.
            Answer::Failed | Answer::Unavailable => return Vec::new(),
        };
        batch.into_iter().map(|entry| (entry, outcome)).collect()
    }

    /// Posts nothing before this time, as the receiver has asked.
    pub fn pause_until(&mut self, until_ms: u64) {
        self.not_before_ms = self.not_before_ms.max(until_ms);
    }

    /// Whether the next batch is a part of a rejected one.
    pub fn is_halving(&self) -> bool {
        !self.halves.is_empty()
    }

    pub fn not_before_ms(&self) -> u64 {
        self.not_before_ms
    }
}

/// Entries that have failed alone. They may be what makes the receiver fail, so they stay out of
/// other batches. They are retried one at a time: periodically, and whenever nothing else waits.
#[derive(Debug)]
pub struct Suspects<E> {
    entries: Vec<E>,
    due_ms: u64,
}

impl<E> Default for Suspects<E> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            due_ms: 0,
        }
    }
}

impl<E> Suspects<E> {
    /// `next_post_ms` is when the sender posts again. Other entries come first then.
    pub fn add(&mut self, entry: E, next_post_ms: u64) {
        if self.entries.len() >= SUSPECTS_MAX {
            self.entries.remove(0);
        }
        self.entries.push(entry);
        self.due_ms = next_post_ms + SUSPECT_EVERY_MS;
    }

    pub fn all(&self) -> &[E] {
        &self.entries
    }

    /// Forgets the suspects that no longer wait for delivery.
    pub fn retain(&mut self, waits: impl FnMut(&E) -> bool) {
        self.entries.retain(waits);
    }

    /// Whether a suspect should be retried before the other entries.
    pub fn is_due(&self, now_ms: u64) -> bool {
        !self.entries.is_empty() && now_ms >= self.due_ms
    }

    /// Removes the suspect that has waited longest. Add it again if it fails.
    pub fn take(&mut self) -> Option<E> {
        (!self.entries.is_empty()).then(|| self.entries.remove(0))
    }
}

#[cfg(test)]
mod tests {
    use super::{Answer, Delivery, DeliveryOutcome, PAUSE_MS_MAX};

    #[test]
    fn a_rejected_entry_is_parked_alone_and_a_dead_receiver_parks_nothing() {
        let mut delivery = Delivery::default();
        for status in [401, 404, 429, 500].repeat(4) {
            let now_ms = delivery.not_before_ms();
            assert!(delivery.next(now_ms, || vec![1]).is_some());
            assert!(
                delivery
                    .answered(Answer::of_status(status), now_ms)
                    .is_empty()
            );
            assert!(delivery.next(now_ms, || vec![1]).is_none());
            assert!(delivery.not_before_ms() <= now_ms + PAUSE_MS_MAX);
        }
        let now_ms = delivery.not_before_ms();
        let mut waiting = Vec::from_iter(0..512);
        let mut outcomes = Vec::new();
        let mut posts = 0;
        while let Some(batch) = delivery.next(now_ms, || std::mem::take(&mut waiting)) {
            let answer = Answer::of_status(if batch.contains(&300) { 422 } else { 204 });
            outcomes.extend(delivery.answered(answer, now_ms));
            posts += 1;
        }
        let expected = (0..512).map(|entry| {
            (
                entry,
                if entry == 300 {
                    DeliveryOutcome::Parked
                } else {
                    DeliveryOutcome::Delivered
                },
            )
        });
        assert_eq!((outcomes, posts), (expected.collect(), 19));
    }
}
