//! Records when the presence ids (usually devices) of one bucket went offline. Storage does not
//! retain this time: a departure deletes the id's stored records, and their tombstones are soon
//! purged. Each node therefore keeps the latest departures in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The most departures that are kept for one bucket. They take about 1 MiB with typical ids, and 4
/// MiB with the longest ids.
pub const DEPARTURES_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Departure {
    /// The wall-clock time of the departure. If the id timed out, this is one TTL after its last
    /// renewal.
    pub at_ms: u64,
    pub id: Arc<str>,
}

#[derive(Default)]
pub(super) struct Departures {
    time_ms_by_id: BTreeMap<Arc<str>, u64>,
    by_time: BTreeSet<Departure>,
}

impl Departures {
    /// Records a departure. Does nothing if a departure is already recorded for the id, because the
    /// same change notification may arrive twice.
    pub(super) fn record(&mut self, id: &str, at_ms: u64) {
        if self.time_ms_by_id.contains_key(id) {
            return;
        }

        let id = Arc::<str>::from(id);
        self.time_ms_by_id.insert(Arc::clone(&id), at_ms);
        self.by_time.insert(Departure { at_ms, id });

        if self.by_time.len() > DEPARTURES_MAX
            && let Some(oldest) = self.by_time.pop_first()
        {
            self.time_ms_by_id.remove(&oldest.id);
        }
    }

    pub(super) fn remove(&mut self, id: &str) {
        if let Some((id, at_ms)) = self.time_ms_by_id.remove_entry(id) {
            self.by_time.remove(&Departure { at_ms, id });
        }
    }

    /// Returns the departures of the ids with this prefix, sorted by id.
    pub(super) fn with_prefix(&self, prefix: &str) -> Vec<Departure> {
        let entries_from_prefix = self
            .time_ms_by_id
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching_entries = entries_from_prefix.take_while(|(id, _)| id.starts_with(prefix));
        matching_entries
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
        departures.remove("back");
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
