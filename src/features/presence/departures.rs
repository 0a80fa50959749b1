//! Records when the ids (usually devices) of one bucket went offline. A departure deletes the id's
//! presence rows, and their tombstones are soon purged. So each node keeps the latest departures in
//! memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The most departures that are kept for one bucket. They take about 1 MiB with typical ids, and 4
/// MiB with the longest ids.
pub const DEPARTURES_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Departure {
    /// The wall time of the departure. For an id that timed out, the last renewal was one TTL
    /// earlier.
    pub at_ms: u64,
    pub id: Arc<str>,
}

#[derive(Default)]
pub(super) struct Departures {
    by_id: BTreeMap<Arc<str>, u64>,
    by_time: BTreeSet<Departure>,
}

impl Departures {
    /// Records a departure. If the id already has a departure, its time stays unchanged, because a
    /// watch may deliver an event twice.
    pub(super) fn record(&mut self, id: &str, at_ms: u64) {
        if self.by_id.contains_key(id) {
            return;
        }

        let id = Arc::<str>::from(id);
        self.by_id.insert(Arc::clone(&id), at_ms);
        self.by_time.insert(Departure { at_ms, id });

        if self.by_time.len() > DEPARTURES_MAX
            && let Some(oldest) = self.by_time.pop_first()
        {
            self.by_id.remove(&oldest.id);
        }
    }

    pub(super) fn forget(&mut self, id: &str) {
        if let Some((id, at_ms)) = self.by_id.remove_entry(id) {
            self.by_time.remove(&Departure { at_ms, id });
        }
    }

    /// Returns the departures of the ids with this prefix, sorted by id.
    pub(super) fn with_prefix(&self, prefix: &str) -> Vec<Departure> {
        let entries_from_prefix = self
            .by_id
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = entries_from_prefix.take_while(|(id, _)| id.starts_with(prefix));
        matching
            .map(|(id, at_ms)| Departure {
                at_ms: *at_ms,
                id: Arc::clone(id),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{DEPARTURES_MAX, Departure, Departures};

    #[test]
    fn oldest_departure_is_evicted_and_a_duplicate_keeps_its_first_time() {
        let mut departures = Departures::default();
        departures.record("old", 1);
        departures.record("back", 2);
        departures.forget("back");
        departures.record("back", 9);
        departures.record("back", 10);
        (1..DEPARTURES_MAX).for_each(|number| departures.record(&number.to_string(), 5));
        assert_eq!(departures.with_prefix("").len(), DEPARTURES_MAX);
        assert_eq!(departures.with_prefix("old"), []);
        assert_eq!(
            departures.with_prefix("b"),
            [Departure {
                at_ms: 9,
                id: "back".into()
            }]
        );
    }
}
