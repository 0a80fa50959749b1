//! An in-memory window over the next ready rows of one queue on one node. A row stores one group of
//! jobs, and is ready when its first job may run. The caller fills the window from the `ready`
//! index, which orders the rows by that time, and passes it every row change. The window thus holds
//! exactly the rows up to its end position, and later rows cost no memory.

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
/// How far past the current time an index search reads.
pub const LOOKAHEAD_MS: u64 = 10 * SKEW_MS;
/// How long an offered row is reserved. If the row has not changed by then, no worker has taken its
/// job, so it is offered again.
const RESERVATION_MS: u64 = 1_000;
/// A job without a group may overtake a job that is up to this much older, if that saves a request
/// to another node.
const OVERTAKE_MS: u64 = 100;
/// The most rows that a job without a group may overtake.
const OVERTAKE_ROWS_MAX: usize = 64;

/// A position in the `ready` index: the time at which a row is ready, and its key.
pub type Position = (u64, Blob);

#[derive(Debug)]
struct WindowEntry {
    head: RowHeader,
    partition: PartitionId,
    /// A hash of the row's version.
    version: u64,
    /// The row is not offered again before this time on the monotonic clock.
    reserved_until_ms: u64,
}

#[derive(Debug, Default)]
pub struct Window {
    rows: BTreeMap<Position, WindowEntry>,
    ready_ms_by_key: BTreeMap<Blob, u64>,
    /// The window holds all rows up to and including this position.
    end: Position,
}

/// The current time and partition ownership, on which an offer depends.
#[derive(Debug, Clone, Copy)]
pub struct OfferContext {
    /// The cluster's time.
    pub now_ms: u64,
    /// This node's monotonic clock.
    pub steady_ms: u64,
    /// The partitions for which this node is the first owner: the first live node among their
    /// replicas.
    pub first_owner_partitions: Partitions,
}

impl WindowEntry {
    /// The time until the row is both ready and no longer reserved.
    fn available_in_ms(&self, context: &OfferContext) -> u64 {
        self.head
            .ready_in_ms(context.now_ms)
            .unwrap_or(u64::MAX)
            .max(self.reserved_until_ms.saturating_sub(context.steady_ms))
    }
}

impl Window {
    /// If the window needs a refill, returns the position after which to search the index.
    pub fn refill_position(&self, now_ms: u64) -> Option<&Position> {
        (self.rows.len() < REFILL_ROWS_MAX as usize && self.end.0 <= now_ms + SKEW_MS)
            .then_some(&self.end)
    }

    /// Extends the window to the position that a search has reached. Pass the search's rows to
    /// [`Self::update_row`] next.
    pub fn extend_to(&mut self, end: Position) {
        self.end = end;
    }

    /// Updates the entry of `key` with the header and version of the local row, or removes it if
    /// `stored` is `None`.
    pub fn update_row(
        &mut self,
        key: Blob,
        partition: PartitionId,
        stored: Option<(RowHeader, u64)>,
    ) {
        let old_entry = self
            .ready_ms_by_key
            .remove(&key)
            .and_then(|ready| self.rows.remove(&(ready, key.clone())));
        let Some((
            head @ RowHeader {
                ready: Some(ready), ..
            },
            version,
        )) = stored
        else {
            return;
        };
        if (ready, &key) > (self.end.0, &self.end.1) {
            return;
        }

        // Keep the reservation if the version is unchanged: the Paxos prepare phase of a dequeue
        // rewrites the stored row with the same value.
        let reserved_until_ms = old_entry
            .filter(|old_entry| old_entry.version == version)
            .map_or(0, |old_entry| old_entry.reserved_until_ms);
        self.ready_ms_by_key.insert(key.clone(), ready);
        self.rows.insert(
            (ready, key),
            WindowEntry {
                head,
                partition,
                version,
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

    /// Returns the oldest ready rows, and reserves those for which this node is the first owner.
    pub fn offer(&mut self, context: &OfferContext, limit: usize) -> Offer {
        let mut offer = Offer::default();
        let upcoming = self
            .rows
            .iter_mut()
            .take_while(|((ready, _), _)| *ready <= context.now_ms + SKEW_MS);
        for ((ready, key), entry) in
            upcoming.filter(|(_, entry)| entry.available_in_ms(context) == 0)
        {
            if context.first_owner_partitions.contains(entry.partition) {
                entry.reserved_until_ms = context.steady_ms + RESERVATION_MS;
                offer.own_rows.push(key.clone());
            } else if offer.other_rows.len() < limit {
                offer.other_rows.push((key.clone(), *ready));
            }
            if offer.own_rows.len() >= limit {
                offer.other_rows.clear();
                break;
            }
        }
        offer
    }

    /// The rows that may be ready according to some node's clock, oldest first.
    fn upcoming(&self, now_ms: u64) -> impl Iterator<Item = (&Position, &WindowEntry)> + Clone {
        self.rows
            .iter()
            .take_while(move |((ready, _), _)| *ready <= now_ms + SKEW_MS)
    }

    /// The partition whose first owner should get the next request for an offer. `None` if no row
    /// is ready.
    pub fn preferred_partition(&self, context: &OfferContext) -> Option<PartitionId> {
        let available_rows = self
            .upcoming(context.now_ms)
            .filter(|(_, entry)| entry.available_in_ms(context) == 0);
        let ((oldest_ms, _), oldest) = available_rows.clone().next()?;

        // Groups are served strictly in order, so a group's row neither overtakes another row nor
        // is overtaken.
        let local_row = available_rows
            .take(OVERTAKE_ROWS_MAX)
            .take_while(|((ready, key), _)| {
                *ready <= oldest_ms + OVERTAKE_MS && is_ungrouped(&key.0)
            })
            .find(|(_, entry)| context.first_owner_partitions.contains(entry.partition));
        Some(local_row.map_or(oldest.partition, |(_, entry)| entry.partition))
    }

    /// The time until [`Self::offer`] has a row for which this node is the first owner, capped at
    /// [`SKEW_MS`].
    pub fn next_offer_in_ms(&self, context: &OfferContext) -> u64 {
        let local_rows = self
            .upcoming(context.now_ms)
            .filter(|(_, entry)| context.first_owner_partitions.contains(entry.partition));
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
        steady_ms: 0,
        first_owner_partitions: Partitions::ALL,
    };

    fn ready_at(ready_ms: u64) -> RowHeader {
        RowHeader {
            ready: Some(ready_ms),
            at: 0,
        }
    }

    fn put_row(window: &mut Window, (ready, key): &Position, version: u64) {
        window.update_row(
            key.clone(),
            PartitionId(0),
            Some((ready_at(*ready), version)),
        );
    }

    #[test]
    fn a_backlog_larger_than_the_window_is_offered_once_and_in_order() {
        let backlog: Vec<Position> = (0..10_000_u64)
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
                window.offer(&CONTEXT, 1).own_rows,
                std::slice::from_ref(key)
            );
            window.update_row(key.clone(), PartitionId(0), None);
        }
        assert_eq!(window.offer(&CONTEXT, 1), Offer::default());
    }

    #[test]
    fn local_row_overtakes_only_ungrouped_jobs_of_about_the_same_age() {
        let [local, remote] = [0, 1].map(PartitionId);
        let mut context = OfferContext {
            now_ms: 1000,
            first_owner_partitions: Partitions::default(),
            ..CONTEXT
        };
        context.first_owner_partitions.insert(local);

        for (older_key, younger_key, ready, preferred) in [
            ("~a", "~b", 100, local),
            ("~a", "~b", 101, remote),
            ("a", "~b", 1, remote),
            ("~a", "b", 1, remote),
        ] {
            let mut window = Window::default();
            window.extend_to((LOOKAHEAD_MS, Blob::default()));
            window.update_row(Blob(older_key.into()), remote, Some((ready_at(0), 0)));
            window.update_row(Blob(younger_key.into()), local, Some((ready_at(ready), 0)));
            assert_eq!(
                window.preferred_partition(&context),
                Some(preferred),
                "{older_key} {younger_key} {ready}"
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
                        first_owner_partitions: Partitions::default(),
                        ..CONTEXT
                    },
                    9
                )
                .other_rows,
            [(row.1.clone(), 5)]
        );
        assert_eq!(window.offer(&CONTEXT, 9).own_rows.len(), 1);
        put_row(&mut window, &row, 1);
        assert_eq!(window.next_offer_in_ms(&CONTEXT), RESERVATION_MS);
        put_row(&mut window, &row, 2);
        assert_eq!(window.next_offer_in_ms(&CONTEXT), 0);
    }
}
