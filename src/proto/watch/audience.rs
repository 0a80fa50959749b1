//! Buffers the latest change events of one bucket for the clients that watch it at one node.
//! Clients that watch the same key prefix share one queue of event numbers, and each event is
//! stored only once. So memory is bounded however slowly clients read: a client that falls behind
//! gets a reset, after which it must discard its cached state.

use std::collections::{BTreeMap, VecDeque};

/// The total size of the retained events.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long an event is retained for clients that have not read it.
const EVENT_RETENTION_MS: u64 = 60_000;
/// A prefix is retained this long after its last client leaves, so that a client can reconnect
/// without a reset.
pub const LINGER_MS: u64 = 15_000;

/// The most prefixes that are retained without a client, about 20 MiB in total. Beyond this limit a
/// prefix is dropped at once, and its client gets a reset when it reconnects.
const LINGERING_MAX: usize = 16_384;

/// What a client gets next, with the event number to continue from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextEvent<E> {
    Reset(u64),
    Event(u64, E),
}

#[derive(Debug)]
struct RetainedEvent<E> {
    key: Vec<u8>,
    event: E,
    bytes: usize,
    at_ms: u64,
}

#[derive(Debug)]
struct WatchedPrefix<S> {
    clients: usize,
    last_leave_ms: u64,
    /// A client whose last event number is below this number has missed an event.
    complete_from: u64,
    event_numbers: VecDeque<u64>,
    signal: S,
}

/// `E` is an event; `S` wakes the clients of one prefix.
#[derive(Debug)]
pub struct Audience<E, S> {
    last_number: u64,
    /// Clients get nothing before the first reset, which marks the start of the watch.
    has_sent_first_reset: bool,
    events: BTreeMap<u64, RetainedEvent<E>>,
    bytes: usize,
    /// The prefixes are grouped by length, so that matching a key takes one lookup for each length.
    prefixes: BTreeMap<usize, BTreeMap<Vec<u8>, WatchedPrefix<S>>>,
    /// The number of prefixes without a client.
    lingering_count: usize,
}

impl<E, S> Default for Audience<E, S> {
    fn default() -> Self {
        Self {
            last_number: 0,
            has_sent_first_reset: false,
            events: BTreeMap::new(),
            bytes: 0,
            prefixes: BTreeMap::new(),
            lingering_count: 0,
        }
    }
}

impl<E: Clone, S: Default> Audience<E, S> {
    /// Adds a client of this key prefix, and returns the signal that wakes the prefix's clients.
    pub fn join(&mut self, prefix: &[u8]) -> &S {
        let prefixes_of_length = self.prefixes.entry(prefix.len()).or_default();
        if prefixes_of_length
            .get(prefix)
            .is_some_and(|entry| entry.clients == 0)
        {
            self.lingering_count -= 1;
        }

        let last_number = &mut self.last_number;
        let entry = prefixes_of_length
            .entry(prefix.to_vec())
            .or_insert_with(|| {
                *last_number += 1;
                WatchedPrefix {
                    clients: 0,
                    last_leave_ms: 0,
                    complete_from: *last_number,
                    event_numbers: VecDeque::new(),
                    signal: S::default(),
                }
            });
        entry.clients += 1;
        &entry.signal
    }

    pub fn leave(&mut self, prefix: &[u8], now_ms: u64) {
        let Some(prefixes_of_length) = self.prefixes.get_mut(&prefix.len()) else {
            return;
        };
        let Some(entry) = prefixes_of_length
            .get_mut(prefix)
            .filter(|entry| entry.clients > 0)
        else {
            return;
        };

        entry.clients -= 1;
        entry.last_leave_ms = now_ms;
        if entry.clients == 0 && self.lingering_count >= LINGERING_MAX {
            prefixes_of_length.remove(prefix);
        } else if entry.clients == 0 {
            self.lingering_count += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty()
    }

    pub fn client_count(&self) -> usize {
        self.prefixes
            .values()
            .flat_map(BTreeMap::values)
            .map(|entry| entry.clients)
            .sum()
    }

    pub fn is_watched(&self, key: &[u8]) -> bool {
        self.prefixes
            .range(..=key.len())
            .any(|(len, prefixes_of_length)| {
                key.get(..*len)
                    .is_some_and(|prefix| prefixes_of_length.contains_key(prefix))
            })
    }

    fn matching_prefixes(&mut self, key: &[u8]) -> impl Iterator<Item = &mut WatchedPrefix<S>> {
        self.prefixes
            .range_mut(..=key.len())
            .filter_map(move |(len, prefixes_of_length)| {
                prefixes_of_length.get_mut(key.get(..*len)?)
            })
    }

    pub fn publish(&mut self, key: &[u8], event: E, bytes: usize, now_ms: u64, wake: impl Fn(&S)) {
        self.last_number += 1;
        let number = self.last_number;
        for entry in self.matching_prefixes(key) {
            entry.event_numbers.push_back(number);
            wake(&entry.signal);
        }

        self.bytes += bytes;
        self.events.insert(
            number,
            RetainedEvent {
                key: key.to_vec(),
                event,
                bytes,
                at_ms: now_ms,
            },
        );
        self.trim(now_ms);
    }

    pub fn reset(&mut self, wake: impl Fn(&S)) {
        self.last_number += 1;
        self.has_sent_first_reset = true;
        self.events = BTreeMap::new();
        self.bytes = 0;

        for entry in self.prefixes.values_mut().flat_map(BTreeMap::values_mut) {
            entry.complete_from = self.last_number;
            entry.event_numbers = VecDeque::new();
            wake(&entry.signal);
        }
    }

    fn trim(&mut self, now_ms: u64) {
        while let Some(oldest) = self.events.first_entry().filter(|oldest| {
            self.bytes > BYTES_MAX || now_ms >= oldest.get().at_ms + EVENT_RETENTION_MS
        }) {
            let (number, retained) = oldest.remove_entry();
            self.bytes -= retained.bytes;
            for entry in self
                .matching_prefixes(&retained.key)
                .filter(|entry| entry.event_numbers.front() == Some(&number))
            {
                entry.event_numbers.pop_front();
                entry.complete_from = number;
            }
        }
    }

    /// Forgets old events, and prefixes without clients.
    pub fn tick(&mut self, now_ms: u64) {
        self.trim(now_ms);
        self.prefixes.retain(|_, prefixes_of_length| {
            let count_before = prefixes_of_length.len();
            prefixes_of_length
                .retain(|_, entry| entry.clients > 0 || now_ms < entry.last_leave_ms + LINGER_MS);
            self.lingering_count -= count_before - prefixes_of_length.len();
            !prefixes_of_length.is_empty()
        });
    }

    /// Returns what follows the event number `last_seen`, which is `None` for a new client.
    pub fn next(&self, prefix: &[u8], last_seen: Option<u64>) -> Option<NextEvent<E>> {
        if !self.has_sent_first_reset {
            return None;
        }

        let entry = self.prefixes.get(&prefix.len())?.get(prefix)?;
        let Some(last_seen) = last_seen
            .filter(|last_seen| (entry.complete_from..=self.last_number).contains(last_seen))
        else {
            return Some(NextEvent::Reset(self.last_number));
        };

        let number = entry.event_numbers.get(
            entry
                .event_numbers
                .partition_point(|number| *number <= last_seen),
        )?;
        Some(NextEvent::Event(
            *number,
            self.events.get(number)?.event.clone(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::{Audience, BYTES_MAX, LINGER_MS, NextEvent};

    #[test]
    fn only_a_client_that_falls_behind_gets_a_reset() {
        let mut audience = Audience::<usize, ()>::default();
        audience.join(b"busy/");
        audience.join(b"quiet/");
        assert_eq!(
            audience.next(b"busy/", None),
            None,
            "not before all owners are polled"
        );
        audience.reset(|()| ());
        let Some(NextEvent::Reset(first_reset_number)) = audience.next(b"busy/", None) else {
            panic!()
        };
        let mut last_seen = first_reset_number;
        for event in 0..100 {
            audience.publish(b"busy/1", event, BYTES_MAX / 10, 0, |()| ());
            last_seen += 1;
            assert_eq!(
                audience.next(b"busy/", Some(last_seen - 1)),
                Some(NextEvent::Event(last_seen, event))
            );
        }
        assert!(audience.bytes <= BYTES_MAX);
        assert!(!audience.is_watched(b"other"));
        assert_eq!(
            audience.next(b"busy/", Some(first_reset_number)),
            Some(NextEvent::Reset(last_seen))
        );
        assert_eq!(audience.next(b"quiet/", Some(first_reset_number)), None);

        // A client that returns after its prefix was dropped gets a reset, because no changes were
        // collected for the prefix meanwhile.
        audience.leave(b"quiet/", 0);
        audience.tick(LINGER_MS);
        audience.join(b"quiet/");
        assert_eq!(
            audience.next(b"quiet/", Some(last_seen)),
            Some(NextEvent::Reset(last_seen + 1))
        );
    }

    #[test]
    fn number_of_prefixes_without_clients_is_bounded() {
        let mut audience = super::Audience::<(), ()>::default();
        for number in 0..=super::LINGERING_MAX {
            audience.join(&number.to_be_bytes());
            audience.leave(&number.to_be_bytes(), 0);
        }
        assert!(audience.is_watched(&0_usize.to_be_bytes()));
        assert!(!audience.is_watched(&super::LINGERING_MAX.to_be_bytes()));
        audience.tick(super::LINGER_MS);
        assert_eq!(audience.lingering_count, 0);
    }
}
