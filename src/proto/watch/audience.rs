//! The latest events of one bucket, for the clients of one node. Clients with the same prefix share
//! one queue of numbers, and all share the events. So memory is bounded however slowly they read: a
//! client that falls behind gets a reset.

use std::collections::{BTreeMap, VecDeque};

/// The total size of the retained events.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long an event is retained for clients that have not read it.
const EVENT_RETENTION_MS: u64 = 60_000;
/// A prefix stays this long after its last client, so that a client can reconnect without a reset.
pub const LINGER_MS: u64 = 15_000;

/// The most prefixes that stay without a client, which take about 20 MiB. A client of any further
/// prefix gets a reset when it returns.
const LINGERING_MAX: usize = 16_384;

/// What a client gets next, with the number to continue from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next<E> {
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
struct Prefix<S> {
    clients: usize,
    left_ms: u64,
    /// A client whose last event number is below this one has missed an event.
    complete_from: u64,
    numbers: VecDeque<u64>,
    signal: S,
}

/// `E` is an event; `S` wakes the clients of one prefix.
#[derive(Debug)]
pub struct Audience<E, S> {
    last: u64,
    has_begun: bool,
    events: BTreeMap<u64, RetainedEvent<E>>,
    bytes: usize,
    /// The prefixes are grouped by length, so that matching a key takes one lookup for each length.
    prefixes: BTreeMap<usize, BTreeMap<Vec<u8>, Prefix<S>>>,
    /// The number of prefixes without a client.
    lingering: usize,
}

impl<E, S> Default for Audience<E, S> {
    fn default() -> Self {
        Self {
            last: 0,
            has_begun: false,
            events: BTreeMap::new(),
            bytes: 0,
            prefixes: BTreeMap::new(),
            lingering: 0,
        }
    }
}

impl<E: Clone, S: Default> Audience<E, S> {
    /// Adds a client, and returns its signal.
    pub fn join(&mut self, prefix: &[u8]) -> &S {
        let same_length = self.prefixes.entry(prefix.len()).or_default();
        if same_length
            .get(prefix)
            .is_some_and(|entry| entry.clients == 0)
        {
            self.lingering -= 1;
        }

        let last = &mut self.last;
        let entry = same_length.entry(prefix.to_vec()).or_insert_with(|| {
            *last += 1;
            Prefix {
                clients: 0,
                left_ms: 0,
                complete_from: *last,
                numbers: VecDeque::new(),
                signal: S::default(),
            }
        });
        entry.clients += 1;
        &entry.signal
    }

    pub fn leave(&mut self, prefix: &[u8], now_ms: u64) {
        let Some(same_length) = self.prefixes.get_mut(&prefix.len()) else {
            return;
        };
        let Some(entry) = same_length
            .get_mut(prefix)
            .filter(|entry| entry.clients > 0)
        else {
            return;
        };

        entry.clients -= 1;
        entry.left_ms = now_ms;
        if entry.clients == 0 && self.lingering >= LINGERING_MAX {
            same_length.remove(prefix);
        } else if entry.clients == 0 {
            self.lingering += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty()
    }

    pub fn clients(&self) -> usize {
        self.prefixes
            .values()
            .flat_map(BTreeMap::values)
            .map(|entry| entry.clients)
            .sum()
    }

    pub fn is_watched(&self, key: &[u8]) -> bool {
        self.prefixes.range(..=key.len()).any(|(len, same)| {
            key.get(..*len)
                .is_some_and(|start| same.contains_key(start))
        })
    }

    fn matching(&mut self, key: &[u8]) -> impl Iterator<Item = &mut Prefix<S>> {
        self.prefixes
            .range_mut(..=key.len())
            .filter_map(move |(len, same)| same.get_mut(key.get(..*len)?))
    }

    pub fn publish(&mut self, key: &[u8], event: E, bytes: usize, now_ms: u64, wake: impl Fn(&S)) {
        self.last += 1;
        let number = self.last;
        for entry in self.matching(key) {
            entry.numbers.push_back(number);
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
        self.last += 1;
        self.has_begun = true;
        self.events = BTreeMap::new();
        self.bytes = 0;

        for entry in self.prefixes.values_mut().flat_map(BTreeMap::values_mut) {
            entry.complete_from = self.last;
            entry.numbers = VecDeque::new();
            wake(&entry.signal);
        }
    }

    fn trim(&mut self, now_ms: u64) {
        while let Some(first) = self.events.first_entry().filter(|first| {
            self.bytes > BYTES_MAX || now_ms >= first.get().at_ms + EVENT_RETENTION_MS
        }) {
            let (number, retained) = first.remove_entry();
            self.bytes -= retained.bytes;
            for entry in self
                .matching(&retained.key)
                .filter(|entry| entry.numbers.front() == Some(&number))
            {
                entry.numbers.pop_front();
                entry.complete_from = number;
            }
        }
    }

    /// Forgets old events, and prefixes without clients.
    pub fn tick(&mut self, now_ms: u64) {
        self.trim(now_ms);
        self.prefixes.retain(|_, same| {
            let before = same.len();
            same.retain(|_, entry| entry.clients > 0 || now_ms < entry.left_ms + LINGER_MS);
            self.lingering -= before - same.len();
            !same.is_empty()
        });
    }

    /// Returns what follows the event number `seen`, which is `None` for a new client.
    pub fn next(&self, prefix: &[u8], seen: Option<u64>) -> Option<Next<E>> {
        if !self.has_begun {
            return None;
        }

        let entry = self.prefixes.get(&prefix.len())?.get(prefix)?;
        let Some(seen) = seen.filter(|seen| (entry.complete_from..=self.last).contains(seen))
        else {
            return Some(Next::Reset(self.last));
        };

        let number = entry
            .numbers
            .get(entry.numbers.partition_point(|number| *number <= seen))?;
        Some(Next::Event(*number, self.events.get(number)?.event.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::{Audience, BYTES_MAX, LINGER_MS, Next};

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
        let Some(Next::Reset(start)) = audience.next(b"busy/", None) else {
            panic!()
        };
        let mut seen = start;
        for event in 0..100 {
            audience.publish(b"busy/1", event, BYTES_MAX / 10, 0, |()| ());
            seen += 1;
            assert_eq!(
                audience.next(b"busy/", Some(seen - 1)),
                Some(Next::Event(seen, event))
            );
        }
        assert!(audience.bytes <= BYTES_MAX);
        assert!(!audience.is_watched(b"other"));
        assert_eq!(
            audience.next(b"busy/", Some(start)),
            Some(Next::Reset(seen))
        );
        assert_eq!(audience.next(b"quiet/", Some(start)), None);

        // Nobody has collected changes for it in between.
        audience.leave(b"quiet/", 0);
        audience.tick(LINGER_MS);
        audience.join(b"quiet/");
        assert_eq!(
            audience.next(b"quiet/", Some(seen)),
            Some(Next::Reset(seen + 1))
        );
    }

    #[test]
    fn prefixes_without_clients_have_a_bound() {
        let mut audience = super::Audience::<(), ()>::default();
        for number in 0..=super::LINGERING_MAX {
            audience.join(&number.to_be_bytes());
            audience.leave(&number.to_be_bytes(), 0);
        }
        assert!(audience.is_watched(&0_usize.to_be_bytes()));
        assert!(!audience.is_watched(&super::LINGERING_MAX.to_be_bytes()));
        audience.tick(super::LINGER_MS);
        assert_eq!(audience.lingering, 0);
    }
}
