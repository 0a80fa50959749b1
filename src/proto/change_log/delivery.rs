//! Delivers change log entries in batches to a sink's receiver, the HTTP server that consumes a
//! bucket's changes. This module decides which batch to post next, and what each response means. At
//! most one batch is in flight.

use super::progress::DeliveryOutcome;
use ringfort_base::backoff;

const FIRST_BACKOFF_MS: u64 = 250;
const BACKOFF_MS_MAX: u64 = 30_000;
/// The maximum number of entries in [`Suspects`]. Building a batch scans all of them.
const SUSPECTS_MAX: usize = 1000;
/// The interval between retries of [`Suspects`] while other entries wait. It is long because each
/// failed retry starts a back-off, which delays the other entries too.
const SUSPECT_RETRY_INTERVAL_MS: u64 = 10_000;

/// The meaning of the receiver's HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverResponse {
    Accepted,
    /// The receiver rejects at least one entry of the batch.
    Rejected,
    /// The receiver failed on this batch or timed out. A smaller or different batch may succeed.
    Failed,
    /// The receiver is unreachable or refuses every batch, for example because of a wrong password.
    /// The entries are not at fault, so they are never parked (set aside for an operator).
    Unavailable,
}

impl ReceiverResponse {
    pub fn from_http_status(status: u16) -> Self {
        match status {
            200..=299 => Self::Accepted,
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
    in_flight: Option<Vec<E>>,
    /// The parts of a rejected batch that are yet to be posted, as a stack. A rejected batch is
    /// halved repeatedly, to isolate the entries that the receiver rejects.
    pending_halves: Vec<Vec<E>>,
    backoff_ms: u64,
    next_post_ms: u64,
}

impl<E> Default for Delivery<E> {
    fn default() -> Self {
        Self {
            in_flight: None,
            pending_halves: Vec::new(),
            backoff_ms: 0,
            next_post_ms: 0,
        }
    }
}

impl<E> Delivery<E> {
    /// Returns the batch to post now, if any. If a new batch is needed, `waiting_entries` supplies
    /// it from the entries that are neither delivered nor parked.
    pub fn next_batch(
        &mut self,
        now_ms: u64,
        waiting_entries: impl FnOnce() -> Vec<E>,
    ) -> Option<&[E]> {
        if self.in_flight.is_some() || now_ms < self.next_post_ms {
            return None;
        }

        let batch = self.pending_halves.pop().unwrap_or_else(waiting_entries);
        if !batch.is_empty() {
            self.in_flight = Some(batch);
        }
        self.in_flight.as_deref()
    }

    /// Handles the response to the batch in flight, and returns the entries that are now delivered
    /// or parked.
    pub fn handle_response(
        &mut self,
        response: ReceiverResponse,
        now_ms: u64,
    ) -> Vec<(E, DeliveryOutcome)> {
        let Some(mut batch) = self.in_flight.take() else {
            return Vec::new();
        };

        self.backoff_ms = match response {
            ReceiverResponse::Failed | ReceiverResponse::Unavailable => {
                backoff::next_ms(self.backoff_ms, FIRST_BACKOFF_MS, BACKOFF_MS_MAX)
            }
            ReceiverResponse::Accepted | ReceiverResponse::Rejected => 0,
        };
        self.next_post_ms = now_ms + self.backoff_ms;

        let outcome = match response {
            ReceiverResponse::Accepted => DeliveryOutcome::Delivered,
            ReceiverResponse::Rejected if batch.len() == 1 => DeliveryOutcome::Parked,
            ReceiverResponse::Rejected => {
                self.pending_halves
                    .extend([batch.split_off(batch.len() / 2), batch]);
                return Vec::new();
            }
            // The entries remain undelivered, so a later batch includes them again.
            ReceiverResponse::Failed | ReceiverResponse::Unavailable => return Vec::new(),
        };
        batch.into_iter().map(|entry| (entry, outcome)).collect()
    }

    /// Pauses the delivery until `until_ms`. Used when the receiver requests a delay.
    pub fn pause_until(&mut self, until_ms: u64) {
        self.next_post_ms = self.next_post_ms.max(until_ms);
    }

    /// Whether the next batch is a part of a rejected batch.
    pub fn is_halving(&self) -> bool {
        !self.pending_halves.is_empty()
    }

    pub fn next_post_ms(&self) -> u64 {
        self.next_post_ms
    }
}

/// Entries whose delivery failed even in a single-entry batch. They may be the cause of the
/// receiver's failures, so they are excluded from other batches. They are retried one at a time:
/// periodically, and whenever no other entry waits.
#[derive(Debug)]
pub struct Suspects<E> {
    entries: Vec<E>,
    next_retry_ms: u64,
}

impl<E> Default for Suspects<E> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            next_retry_ms: 0,
        }
    }
}

impl<E> Suspects<E> {
    /// Adds an entry that has failed, and evicts the oldest suspect if the list is full.
    ///
    /// `next_post_ms` is when the back-off after this failure ends. The next retry is due
    /// `SUSPECT_RETRY_INTERVAL_MS` after that, so that other entries are sent first.
    pub fn add(&mut self, entry: E, next_post_ms: u64) {
        if self.entries.len() >= SUSPECTS_MAX {
            self.entries.remove(0);
        }
        self.entries.push(entry);
        self.next_retry_ms = next_post_ms + SUSPECT_RETRY_INTERVAL_MS;
    }

    pub fn entries(&self) -> &[E] {
        &self.entries
    }

    /// Removes the suspects that no longer wait for delivery.
    pub fn retain(&mut self, is_waiting: impl FnMut(&E) -> bool) {
        self.entries.retain(is_waiting);
    }

    /// Whether a suspect should be retried before the other entries.
    pub fn is_retry_due(&self, now_ms: u64) -> bool {
        !self.entries.is_empty() && now_ms >= self.next_retry_ms
    }

    /// Removes and returns the suspect that has waited longest. The caller adds it again if its
    /// retry fails.
    pub fn take_oldest(&mut self) -> Option<E> {
        (!self.entries.is_empty()).then(|| self.entries.remove(0))
    }
}

#[cfg(test)]
mod tests {
    use super::{BACKOFF_MS_MAX, Delivery, DeliveryOutcome, ReceiverResponse};

    #[test]
    fn only_the_rejected_entry_is_parked_and_receiver_failures_park_nothing() {
        let mut delivery = Delivery::default();
        for status in [401, 404, 429, 500].repeat(4) {
            let now_ms = delivery.next_post_ms();
            assert!(delivery.next_batch(now_ms, || vec![1]).is_some());
            assert!(
                delivery
                    .handle_response(ReceiverResponse::from_http_status(status), now_ms)
                    .is_empty()
            );
            assert!(delivery.next_batch(now_ms, || vec![1]).is_none());
            assert!(delivery.next_post_ms() <= now_ms + BACKOFF_MS_MAX);
        }
        let now_ms = delivery.next_post_ms();
        let mut waiting_entries = Vec::from_iter(0..512);
        let mut outcomes = Vec::new();
        let mut post_count = 0;
        while let Some(batch) = delivery.next_batch(now_ms, || std::mem::take(&mut waiting_entries))
        {
            let response =
                ReceiverResponse::from_http_status(if batch.contains(&300) { 422 } else { 204 });
            outcomes.extend(delivery.handle_response(response, now_ms));
            post_count += 1;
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
        assert_eq!((outcomes, post_count), (expected.collect(), 19));
    }
}
