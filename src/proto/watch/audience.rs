//! Buffers the latest change events of one bucket for this node's watching clients. Each event has
//! a sequence number, and is stored only once. Clients that watch the same key prefix share one
//! queue of event numbers.
//!
//! Memory is bounded even if clients read slowly. A client that falls behind gets a *reset*, and
//! must then discard its cached state.

use std::collections::{BTreeMap, VecDeque};

/// The maximum total size of the retained events.
const EVENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long an event is retained, unless `EVENT_BYTES_MAX` evicts it sooner.
const EVENT_RETENTION_MS: u64 = 60_000;
/// A prefix is retained this long after its last client leaves, so that a client can reconnect
/// without a reset.
pub const LINGER_MS: u64 = 15_000;

/// The maximum number of prefixes that are retained without a client. That many take about 20 MiB.
/// Any further prefix is dropped as soon as its last client leaves, so that client gets a reset if
/// it reconnects.
const LINGERING_PREFIXES_MAX: usize = 16_384;

/// The next message for a client. Each variant holds an event number, which the client passes as
/// `last_seen_number` to get the following message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextEvent<E> {
    Reset(u64),
    Event(u64, E),
}

#[derive(Debug)]
struct RetainedEvent<E> {
    key: Vec<u8>,
    event: E,
    size_bytes: usize,
    published_at_ms: u64,
}

#[derive(Debug)]
struct WatchedPrefix<S> {
    client_count: usize,
    last_leave_ms: u64,
    /// The lowest event number from which a client can resume. A client whose last seen number is
    /// lower may have missed an event, and gets a reset.
    resumable_from_number: u64,
    event_numbers: VecDeque<u64>,
    signal: S,
}

/// The watched prefixes and the retained events of one bucket. `E` is the event type, and `S` is
/// the signal that wakes the clients of one prefix.
#[derive(Debug)]
pub struct WatchEventBuffer<E, S> {
    last_event_number: u64,
    /// Whether `reset` has been called. Clients get nothing before the first reset, which marks the
    /// start of the watch.
    has_sent_first_reset: bool,
    events: BTreeMap<u64, RetainedEvent<E>>,
    total_event_bytes: usize,
    /// The prefixes are grouped by length, so that matching a key takes one lookup for each length.
    prefixes: BTreeMap<usize, BTreeMap<Vec<u8>, WatchedPrefix<S>>>,
    /// The number of prefixes without a client.
    lingering_prefix_count: usize,
}

impl<E, S> Default for WatchEventBuffer<E, S> {
    fn default() -> Self {
        Self {
            last_event_number: 0,
            has_sent_first_reset: false,
            events: BTreeMap::new(),
            total_event_bytes: 0,
            prefixes: BTreeMap::new(),
            lingering_prefix_count: 0,
        }
    }
}

impl<E: Clone, S: Default> WatchEventBuffer<E, S> {
    /// Adds a client of this key prefix, and returns the signal that wakes the prefix's clients.
    pub fn join(&mut self, prefix: &[u8]) -> &S {
        let prefixes_of_length = self.prefixes.entry(prefix.len()).or_default();
        if prefixes_of_length
            .get(prefix)
            .is_some_and(|watched_prefix| watched_prefix.client_count == 0)
        {
            self.lingering_prefix_count -= 1;
        }

        let last_event_number = &mut self.last_event_number;
        let watched_prefix = prefixes_of_length
            .entry(prefix.to_vec())
            .or_insert_with(|| {
                *last_event_number += 1;
                WatchedPrefix {
                    client_count: 0,
                    last_leave_ms: 0,
                    resumable_from_number: *last_event_number,
                    event_numbers: VecDeque::new(),
                    signal: S::default(),
                }
            });
        watched_prefix.client_count += 1;
        &watched_prefix.signal
    }

    pub fn leave(&mut self, prefix: &[u8], now_ms: u64) {
        let Some(prefixes_of_length) = self.prefixes.get_mut(&prefix.len()) else {
            return;
        };
        let Some(watched_prefix) = prefixes_of_length
            .get_mut(prefix)
            .filter(|watched_prefix| watched_prefix.client_count > 0)
        else {
            return;
        };

        watched_prefix.client_count -= 1;
        watched_prefix.last_leave_ms = now_ms;
        if watched_prefix.client_count == 0 && self.lingering_prefix_count >= LINGERING_PREFIXES_MAX
        {
            prefixes_of_length.remove(prefix);
        } else if watched_prefix.client_count == 0 {
            self.lingering_prefix_count += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty()
    }

    pub fn client_count(&self) -> usize {
        self.prefixes
            .values()
            .flat_map(BTreeMap::values)
            .map(|watched_prefix| watched_prefix.client_count)
            .sum()
    }

    pub fn is_watched(&self, key: &[u8]) -> bool {
        self.prefixes
            .range(..=key.len())
            .any(|(prefix_len, prefixes_of_length)| {
                key.get(..*prefix_len)
                    .is_some_and(|prefix| prefixes_of_length.contains_key(prefix))
            })
    }

    fn matching_prefixes(&mut self, key: &[u8]) -> impl Iterator<Item = &mut WatchedPrefix<S>> {
        self.prefixes
            .range_mut(..=key.len())
            .filter_map(move |(prefix_len, prefixes_of_length)| {
                prefixes_of_length.get_mut(key.get(..*prefix_len)?)
            })
    }

    pub fn publish(
        &mut self,
        key: &[u8],
        event: E,
        size_bytes: usize,
        now_ms: u64,
        wake: impl Fn(&S),
    ) {
        self.last_event_number += 1;
        let event_number = self.last_event_number;
        for watched_prefix in self.matching_prefixes(key) {
            watched_prefix.event_numbers.push_back(event_number);
            wake(&watched_prefix.signal);
        }

        self.total_event_bytes += size_bytes;
        self.events.insert(
            event_number,
            RetainedEvent {
                key: key.to_vec(),
                event,
                size_bytes,
                published_at_ms: now_ms,
            },
        );
        self.evict_events(now_ms);
    }

    pub fn reset(&mut self, wake: impl Fn(&S)) {
        self.last_event_number += 1;
        self.has_sent_first_reset = true;
        self.events = BTreeMap::new();
        self.total_event_bytes = 0;

        for watched_prefix in self.prefixes.values_mut().flat_map(BTreeMap::values_mut) {
            watched_prefix.resumable_from_number = self.last_event_number;
            watched_prefix.event_numbers = VecDeque::new();
            wake(&watched_prefix.signal);
        }
    }

    fn evict_events(&mut self, now_ms: u64) {
        while let Some(oldest) = self.events.first_entry().filter(|oldest| {
            self.total_event_bytes > EVENT_BYTES_MAX
                || now_ms >= oldest.get().published_at_ms + EVENT_RETENTION_MS
        }) {
            let (event_number, retained_event) = oldest.remove_entry();
            self.total_event_bytes -= retained_event.size_bytes;
            for watched_prefix in
                self.matching_prefixes(&retained_event.key)
                    .filter(|watched_prefix| {
                        watched_prefix.event_numbers.front() == Some(&event_number)
                    })
            {
                watched_prefix.event_numbers.pop_front();
                watched_prefix.resumable_from_number = event_number;
            }
        }
    }

    /// Drops expired events, and prefixes that have had no client for [`LINGER_MS`].
    pub fn tick(&mut self, now_ms: u64) {
        self.evict_events(now_ms);
        self.prefixes.retain(|_, prefixes_of_length| {
            let count_before = prefixes_of_length.len();
            prefixes_of_length.retain(|_, watched_prefix| {
                watched_prefix.client_count > 0 || now_ms < watched_prefix.last_leave_ms + LINGER_MS
            });
            self.lingering_prefix_count -= count_before - prefixes_of_length.len();
            !prefixes_of_length.is_empty()
        });
    }

    /// Returns the next event or reset for a client of `prefix`, if there is one.
    /// `last_seen_number` is the client's last event number, or `None` for a new client.
    pub fn next(&self, prefix: &[u8], last_seen_number: Option<u64>) -> Option<NextEvent<E>> {
        if !self.has_sent_first_reset {
            return None;
        }

        let watched_prefix = self.prefixes.get(&prefix.len())?.get(prefix)?;
        let Some(last_seen_number) = last_seen_number.filter(|last_seen_number| {
            (watched_prefix.resumable_from_number..=self.last_event_number)
                .contains(last_seen_number)
        }) else {
            return Some(NextEvent::Reset(self.last_event_number));
        };

        let event_number = watched_prefix.event_numbers.get(
            watched_prefix
                .event_numbers
                .partition_point(|event_number| *event_number <= last_seen_number),
        )?;
        Some(NextEvent::Event(
            *event_number,
            self.events.get(event_number)?.event.clone(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::{EVENT_BYTES_MAX, LINGER_MS, NextEvent, WatchEventBuffer};

    #[test]
    fn only_a_client_that_falls_behind_gets_a_reset() {
        let mut buffer = WatchEventBuffer::<usize, ()>::default();
        buffer.join(b"busy/");
        buffer.join(b"quiet/");
        assert_eq!(
            buffer.next(b"busy/", None),
            None,
            "not before all owners are polled"
        );
        buffer.reset(|()| ());
        let Some(NextEvent::Reset(first_reset_number)) = buffer.next(b"busy/", None) else {
            panic!()
        };
        let mut last_seen_number = first_reset_number;
        for event in 0..100 {
            buffer.publish(b"busy/1", event, EVENT_BYTES_MAX / 10, 0, |()| ());
            last_seen_number += 1;
            assert_eq!(
                buffer.next(b"busy/", Some(last_seen_number - 1)),
                Some(NextEvent::Event(last_seen_number, event))
            );
        }
        assert!(buffer.total_event_bytes <= EVENT_BYTES_MAX);
        assert!(!buffer.is_watched(b"other"));
        assert_eq!(
            buffer.next(b"busy/", Some(first_reset_number)),
            Some(NextEvent::Reset(last_seen_number))
        );
        assert_eq!(buffer.next(b"quiet/", Some(first_reset_number)), None);

        // A client that returns after its prefix was dropped gets a reset, because no changes were
        // collected for the prefix meanwhile.
        buffer.leave(b"quiet/", 0);
        buffer.tick(LINGER_MS);
        buffer.join(b"quiet/");
        assert_eq!(
            buffer.next(b"quiet/", Some(last_seen_number)),
            Some(NextEvent::Reset(last_seen_number + 1))
        );
    }

    #[test]
    fn number_of_prefixes_without_clients_is_bounded() {
        let mut buffer = super::WatchEventBuffer::<(), ()>::default();
        for number in 0..=super::LINGERING_PREFIXES_MAX {
            buffer.join(&number.to_be_bytes());
            buffer.leave(&number.to_be_bytes(), 0);
        }
        assert!(buffer.is_watched(&0_usize.to_be_bytes()));
        assert!(!buffer.is_watched(&super::LINGERING_PREFIXES_MAX.to_be_bytes()));
        buffer.tick(super::LINGER_MS);
        assert_eq!(buffer.lingering_prefix_count, 0);
    }
}
