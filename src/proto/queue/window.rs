//! A *window* is one node's cache of the rows at the front of a job queue. The node offers the jobs
//! in those rows to workers.
//!
//! A row stores one group of jobs, or one job that has no group. Its *ready time* is when its first
//! job may run, and the queue's `ready` index sorts the rows by ready time. The caller loads rows
//! from that index into the window, and reports every row change to the window. The window thus
//! holds exactly the rows up to its end position, and later rows cost no memory.
//!
//! An *offer* is a list of ready rows from which a worker may try to take a job. A row's *primary*
//! is its first live replica.

use std::collections::BTreeMap;

use super::is_ungrouped;
use super::request::Offer;
use super::row::{RowHeader, SKEW_MS};
use crate::kv::rows::Partitions;
use ringfort_base::codec::Blob;
use ringfort_base::id::PartitionId;

const ROWS_MAX: usize = 4096;
/// The most rows that one index search adds.
pub const REFILL_ROWS_MAX: u32 = 1024;
/// An index search loads rows whose ready time is up to this far in the future.
pub const LOOKAHEAD_MS: u64 = 10 * SKEW_MS;
/// How long an offered row is reserved. If the row has not changed by then, no worker has taken its
/// job, so it is offered again.
const RESERVATION_MS: u64 = 1_000;
/// To save a network hop, a job without a group may overtake older jobs if this node is its row's
/// primary. It overtakes only jobs that became ready at most this much earlier.
const OVERTAKE_MS_MAX: u64 = 100;
/// How many of the oldest ready rows are searched for a job that may overtake.
const OVERTAKE_ROWS_MAX: usize = 64;

/// A position in the `ready` index: a row's ready time and key.
pub type IndexPosition = (u64, Blob);

#[derive(Debug)]
struct WindowEntry {
    header: RowHeader,
    partition: PartitionId,
    /// Changes whenever the row's value changes.
    version_hash: u64,
    /// The row is not offered again before this time on the monotonic clock.
    reserved_until_ms: u64,
}

#[derive(Debug, Default)]
pub struct Window {
    rows: BTreeMap<IndexPosition, WindowEntry>,
    ready_ms_by_key: BTreeMap<Blob, u64>,
    /// The window holds all rows up to and including this position.
    end: IndexPosition,
}

/// The current time and partition ownership, on which an offer depends.
#[derive(Debug, Clone, Copy)]
pub struct OfferContext {
    /// Wall-clock time in Unix milliseconds. It may differ between nodes by up to [`SKEW_MS`].
    pub now_ms: u64,
    /// This node's monotonic clock.
    pub monotonic_ms: u64,
    /// The partitions for which this node is the primary.
    pub primary_partitions: Partitions,
}

impl WindowEntry {
    /// The time until the row is both ready and no longer reserved.
    fn available_in_ms(&self, context: &OfferContext) -> u64 {
        self.header
            .ready_in_ms(context.now_ms)
            .unwrap_or(u64::MAX)
            .max(self.reserved_until_ms.saturating_sub(context.monotonic_ms))
    }
}

impl Window {
    /// If the window needs a refill, returns the position after which to search the index.
    pub fn refill_position(&self, now_ms: u64) -> Option<&IndexPosition> {
        (self.rows.len() < REFILL_ROWS_MAX as usize && self.end.0 <= now_ms + SKEW_MS)
            .then_some(&self.end)
    }

    /// Extends the window to the position that an index search has reached. The caller must then
    /// call [`Self::update_row`] for each row that the search found.
    pub fn extend_to(&mut self, end: IndexPosition) {
        self.end = end;
    }

    /// Updates the entry of `key`. `stored_row` is the header and version hash of the row in the
    /// local replica. `None` removes the entry.
    pub fn update_row(
        &mut self,
        key: Blob,
        partition: PartitionId,
        stored_row: Option<(RowHeader, u64)>,
    ) {
        let old_entry = self
            .ready_ms_by_key
            .remove(&key)
            .and_then(|ready_ms| self.rows.remove(&(ready_ms, key.clone())));
        let Some((
            header @ RowHeader {
                ready_at_ms: Some(ready_ms),
                ..
            },
            version_hash,
        )) = stored_row
        else {
            return;
        };
        if (ready_ms, &key) > (self.end.0, &self.end.1) {
            return;
        }

        // Keep the reservation if the row's value is unchanged. This case occurs when a worker
        // takes a job: the Paxos prepare round rewrites the stored row with the same value.
        let reserved_until_ms = old_entry
            .filter(|old_entry| old_entry.version_hash == version_hash)
            .map_or(0, |old_entry| old_entry.reserved_until_ms);
        self.ready_ms_by_key.insert(key.clone(), ready_ms);
        self.rows.insert(
            (ready_ms, key),
            WindowEntry {
                header,
                partition,
                version_hash,
                reserved_until_ms,
            },
        );

        if self.rows.len() > ROWS_MAX
            && let Some(((_, last_key), _)) = self.rows.pop_last()
        {
            self.ready_ms_by_key.remove(&last_key);
            self.end = self
                .rows
                .last_key_value()
                .map(|(position, _)| position.clone())
                .unwrap_or_default();
        }
    }

    /// Returns the oldest ready rows, and reserves those for which this node is the primary.
    pub fn offer(&mut self, context: &OfferContext, limit: usize) -> Offer {
        let mut offer = Offer::default();
        let upcoming_rows = self
            .rows
            .iter_mut()
            .take_while(|((ready_ms, _), _)| *ready_ms <= context.now_ms + SKEW_MS);
        for ((ready_ms, key), entry) in
            upcoming_rows.filter(|(_, entry)| entry.available_in_ms(context) == 0)
        {
            if context.primary_partitions.contains(entry.partition) {
                entry.reserved_until_ms = context.monotonic_ms + RESERVATION_MS;
                offer.primary_rows.push(key.clone());
            } else if offer.fallback_rows.len() < limit {
                offer.fallback_rows.push((key.clone(), *ready_ms));
            }
            if offer.primary_rows.len() >= limit {
                offer.fallback_rows.clear();
                break;
            }
        }
        offer
    }

    /// The rows that may be ready according to some node's clock, oldest first.
    fn upcoming_rows(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = (&IndexPosition, &WindowEntry)> + Clone {
        self.rows
            .iter()
            .take_while(move |((ready_ms, _), _)| *ready_ms <= now_ms + SKEW_MS)
    }

    /// The partition whose primary should be asked for an offer next. `None` if no row is ready.
    pub fn preferred_partition(&self, context: &OfferContext) -> Option<PartitionId> {
        let available_rows = self
            .upcoming_rows(context.now_ms)
            .filter(|(_, entry)| entry.available_in_ms(context) == 0);
        let ((oldest_ready_ms, _), oldest_entry) = available_rows.clone().next()?;

        // Only ungrouped jobs may be reordered. Groups are served oldest first, so stop at the
        // first row that belongs to a named group.
        let local_row = available_rows
            .take(OVERTAKE_ROWS_MAX)
            .take_while(|((ready_ms, key), _)| {
                *ready_ms <= oldest_ready_ms + OVERTAKE_MS_MAX && is_ungrouped(&key.0)
            })
            .find(|(_, entry)| context.primary_partitions.contains(entry.partition));
        Some(local_row.map_or(oldest_entry.partition, |(_, entry)| entry.partition))
    }

    /// The time until this node can offer a row as its primary, capped at [`SKEW_MS`].
    pub fn next_offer_in_ms(&self, context: &OfferContext) -> u64 {
        let local_rows = self
            .upcoming_rows(context.now_ms)
            .filter(|(_, entry)| context.primary_partitions.contains(entry.partition));
        local_rows
            .map(|(_, entry)| entry.available_in_ms(context))
            .fold(SKEW_MS, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const CONTEXT: OfferContext = OfferContext {
        now_ms: 100,
        monotonic_ms: 0,
        primary_partitions: Partitions::ALL,
    };

    fn header_ready_at(ready_ms: u64) -> RowHeader {
        RowHeader {
            ready_at_ms: Some(ready_ms),
            time_ms: 0,
        }
    }

    fn put_row(window: &mut Window, (ready_ms, key): &IndexPosition, version_hash: u64) {
        window.update_row(
            key.clone(),
            PartitionId(0),
            Some((header_ready_at(*ready_ms), version_hash)),
        );
    }

    #[test]
    fn a_backlog_larger_than_the_window_is_offered_once_and_in_order() {
        let backlog: Vec<IndexPosition> = (0..10_000_u64)
            .map(|number| (number * 7 % 5, Blob(number.to_string().into())))
            .collect();
        let mut window = Window::default();
        window.extend_to((LOOKAHEAD_MS, Blob::default()));
        backlog.iter().for_each(|row| put_row(&mut window, row, 0));
        assert_eq!(
            (window.rows.len(), window.ready_ms_by_key.len()),
            (ROWS_MAX, ROWS_MAX)
        );
        let index = BTreeSet::from_iter(backlog);
        for (_, key) in &index {
            if let Some(refill_position) = window.refill_position(CONTEXT.now_ms).cloned() {
                let page: Vec<_> = index
                    .iter()
                    .filter(|position| **position > refill_position)
                    .take(REFILL_ROWS_MAX as usize)
                    .collect();
                window.extend_to(
                    page.last()
                        .map_or((LOOKAHEAD_MS, Blob::default()), |last| (*last).clone()),
                );
                page.into_iter()
                    .for_each(|row| put_row(&mut window, row, 0));
            }
            assert_eq!(
                window.offer(&CONTEXT, 1).primary_rows,
                std::slice::from_ref(key)
            );
            window.update_row(key.clone(), PartitionId(0), None);
        }
        assert_eq!(window.offer(&CONTEXT, 1), Offer::default());
    }

    #[test]
    fn local_row_overtakes_only_ungrouped_jobs_of_about_the_same_age() {
        let [local_partition, remote_partition] = [0, 1].map(PartitionId);
        let mut context = OfferContext {
            now_ms: 1000,
            primary_partitions: Partitions::default(),
            ..CONTEXT
        };
        context.primary_partitions.insert(local_partition);

        for (older_key, younger_key, ready_ms, expected_partition) in [
            ("~a", "~b", 100, local_partition),
            ("~a", "~b", 101, remote_partition),
            ("a", "~b", 1, remote_partition),
            ("~a", "b", 1, remote_partition),
        ] {
            let mut window = Window::default();
            window.extend_to((LOOKAHEAD_MS, Blob::default()));
            window.update_row(
                Blob(older_key.into()),
                remote_partition,
                Some((header_ready_at(0), 0)),
            );
            window.update_row(
                Blob(younger_key.into()),
                local_partition,
                Some((header_ready_at(ready_ms), 0)),
            );
            assert_eq!(
                window.preferred_partition(&context),
                Some(expected_partition),
                "{older_key} {younger_key} {ready_ms}"
            );
        }
    }

    #[test]
    fn an_offered_row_is_reserved_until_it_changes() {
        let row = (5, Blob("a".into()));
        let mut window = Window::default();
        window.extend_to((LOOKAHEAD_MS, Blob::default()));
        put_row(&mut window, &row, 1);
        assert_eq!(
            window
                .offer(
                    &OfferContext {
                        primary_partitions: Partitions::default(),
                        ..CONTEXT
                    },
                    9
                )
                .fallback_rows,
            [(row.1.clone(), 5)]
        );
        assert_eq!(window.offer(&CONTEXT, 9).primary_rows.len(), 1);
        put_row(&mut window, &row, 1);
        assert_eq!(window.next_offer_in_ms(&CONTEXT), RESERVATION_MS);
        put_row(&mut window, &row, 2);
        assert_eq!(window.next_offer_in_ms(&CONTEXT), 0);
    }
}
