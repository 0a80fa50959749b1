//! A feed is an in-memory queue of the keys of one bucket that changed on this node, in the order
//! in which they were written. Nodes with watching clients poll it.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::kv::causal::Context;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;

/// The memory limit of a feed. It holds about 70,000 short keys, which covers an import at full
/// speed while a poller is away for a second.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// The memory that a key takes in addition to its bytes.
pub(super) const KEY_OVERHEAD_BYTES: usize = 48;
/// The most keys in one response. A page of the longest keys still fits into a message.
const PAGE_KEYS_MAX: usize = 1024;
/// A poller that is silent for this long is forgotten, and learns of a gap ([`FeedPage::has_gap`]) if
/// it returns.
pub const POLLER_LEASE_MS: u64 = 30_000;
/// How long a poll waits for a change. Its response also serves as the polled node's heartbeat.
pub const POLL_WAIT_MS: u64 = 1000;

/// A position in a feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The feed's id. Each new feed gets a random id, so that a position from before a restart is
    /// rejected.
    pub feed_id: u64,
    pub position: u64,
}

/// The response to a poll.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedPage {
    /// Each changed key, with the causal context of this node's durable copy.
    pub changes: Vec<(Blob, Context)>,
    pub next_cursor: Cursor,
    /// The poller may have missed changes: its cursor was missing or is no longer in the feed, or a
    /// changed key has been purged.
    pub has_gap: bool,
    /// The version of the cluster layout that the polled node uses.
    pub layout_version: u64,
}

impl FeedPage {
    /// Adds a changed key with the causal context of this node's copy. A key whose tombstone was
    /// purged before this poll has no context, so the page reports a gap instead, which makes the
    /// clients discard their cached state.
    pub fn add(&mut self, key: Blob, local_context: Option<Context>) {
        match local_context {
            Some(context) => self.changes.push((key, context)),
            None => self.has_gap = true,
        }
    }
}

#[derive(Debug)]
pub struct Feed {
    id: u64,
    /// The position of the first key.
    first_position: u64,
    keys: VecDeque<Blob>,
    bytes: usize,
    /// The position of each poller, and the time of its last poll.
    pollers: BTreeMap<NodeId, (u64, u64)>,
}

impl Feed {
    pub fn new(id: u64) -> Self {
        Self {
            id,
            first_position: 0,
            keys: VecDeque::new(),
            bytes: 0,
            pollers: BTreeMap::new(),
        }
    }

    fn end_position(&self) -> u64 {
        self.first_position + self.keys.len() as u64
    }

    pub fn push(&mut self, key: Blob) {
        self.bytes += key.0.len() + KEY_OVERHEAD_BYTES;
        self.keys.push_back(key);
        while self.bytes > BYTES_MAX {
            self.pop();
        }
    }

    fn pop(&mut self) {
        self.bytes -= self
            .keys
            .pop_front()
            .map_or(0, |key| key.0.len() + KEY_OVERHEAD_BYTES);
        self.first_position += 1;
    }

    /// The keys after `cursor`, the position after them, and whether the poller may have missed
    /// keys.
    pub fn poll(
        &mut self,
        poller: NodeId,
        cursor: Option<Cursor>,
        now_ms: u64,
    ) -> (Vec<Blob>, Cursor, bool) {
        let valid_cursor = cursor.filter(|cursor| {
            cursor.feed_id == self.id
                && (self.first_position..=self.end_position()).contains(&cursor.position)
        });
        let start_position = valid_cursor.map_or(self.end_position(), |cursor| cursor.position);
        self.pollers.insert(poller, (start_position, now_ms));

        let keys_to_skip =
            usize::try_from(start_position - self.first_position).unwrap_or(usize::MAX);
        let keys: Vec<Blob> = self
            .keys
            .iter()
            .skip(keys_to_skip)
            .take(PAGE_KEYS_MAX)
            .cloned()
            .collect();
        self.prune_and_check_pollers(now_ms);

        let next = Cursor {
            feed_id: self.id,
            position: start_position + keys.len() as u64,
        };
        (keys, next, valid_cursor.is_none())
    }

    pub fn has_other_pollers_than(&self, poller: NodeId) -> bool {
        self.pollers.keys().any(|other| *other != poller)
    }

    /// Forgets silent pollers, and the keys that all remaining pollers have received. Returns
    /// whether any poller is left.
    pub fn prune_and_check_pollers(&mut self, now_ms: u64) -> bool {
        self.pollers
            .retain(|_, (_, polled_ms)| now_ms < *polled_ms + POLLER_LEASE_MS);

        let oldest_needed_position = self
            .pollers
            .values()
            .map(|(position, _)| *position)
            .min()
            .unwrap_or(self.end_position());
        while self.first_position < oldest_needed_position {
            self.pop();
        }

        !self.pollers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{BYTES_MAX, Blob, Cursor, Feed, NodeId, POLLER_LEASE_MS};

    #[test]
    fn a_poller_gets_each_key_or_a_gap() {
        let mut feed = Feed::new(7);
        let key = |len| Blob(vec![b'k'; len].into());
        let poller = NodeId(1);
        let (_, start, has_gap) = feed.poll(poller, None, 0);
        assert!(has_gap);
        assert!(
            feed.poll(
                NodeId(2),
                Some(Cursor {
                    feed_id: 8,
                    ..start
                }),
                0
            )
            .2
        );
        feed.push(key(1));
        // A response may be lost, so the same poll gives the same keys.
        let (keys, next, has_gap) = feed.poll(poller, Some(start), 1);
        assert_eq!(
            (feed.poll(poller, Some(start), 2), has_gap),
            ((keys, next, false), false)
        );
        (0..BYTES_MAX / 1000).for_each(|_| feed.push(key(1000)));
        assert!(feed.bytes <= BYTES_MAX);
        assert!(feed.poll(poller, Some(next), 3).2);
        assert!(!feed.prune_and_check_pollers(POLLER_LEASE_MS + 3));
        assert!(feed.bytes == 0);
    }
}
