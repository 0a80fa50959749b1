//! A feed is an in-memory queue of the keys of one bucket that changed on this node, in the order
//! in which they were written. Nodes with watching clients poll it.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::kv::causal::Context;
use ringfort_base::codec::Blob;
use ringfort_base::id::NodeId;

/// The memory limit of a feed: about 70,000 short keys. That covers a pause of one second between
/// polls, even during an import at full speed.
const FEED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The memory that a key takes in addition to its bytes.
pub(super) const KEY_OVERHEAD_BYTES: usize = 48;
/// The maximum number of keys in one response. This many keys fit into one network message, even if
/// every key has the maximum length.
const PAGE_KEYS_MAX: usize = 1024;
/// A poller (a polling node) is removed after this long without a poll. The feed then stops
/// retaining keys for it, so its next poll may report a gap ([`FeedPage::has_gap`]).
pub const POLLER_LEASE_MS: u64 = 30_000;
/// How long a poll waits for a change. The poll's response also serves as the polled node's
/// heartbeat.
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
    /// Each changed key, with the causal context (version vector) of the polled node's durable
    /// copy.
    pub changes: Vec<(Blob, Context)>,
    pub next_cursor: Cursor,
    /// Whether the poller may have missed changes. This happens if the poll had no cursor, if the
    /// cursor's position is no longer in the feed, or if the tombstone of a changed key has been
    /// purged.
    pub has_gap: bool,
    /// The version of the cluster layout that the polled node uses.
    pub layout_version: u64,
}

impl FeedPage {
    /// Adds a changed key with the causal context of this node's copy. The context is `None` if the
    /// key's tombstone was purged before this poll. The page then reports a gap, so that the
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
    memory_bytes: usize,
    /// The position of each poller, and the time of its last poll.
    pollers: BTreeMap<NodeId, (u64, u64)>,
}

impl Feed {
    pub fn new(id: u64) -> Self {
        Self {
            id,
            first_position: 0,
            keys: VecDeque::new(),
            memory_bytes: 0,
            pollers: BTreeMap::new(),
        }
    }

    fn end_position(&self) -> u64 {
        self.first_position + self.keys.len() as u64
    }

    pub fn push(&mut self, key: Blob) {
        self.memory_bytes += key.0.len() + KEY_OVERHEAD_BYTES;
        self.keys.push_back(key);
        while self.memory_bytes > FEED_BYTES_MAX {
            self.drop_oldest_key();
        }
    }

    fn drop_oldest_key(&mut self) {
        self.memory_bytes -= self
            .keys
            .pop_front()
            .map_or(0, |key| key.0.len() + KEY_OVERHEAD_BYTES);
        self.first_position += 1;
    }

    /// Returns up to `PAGE_KEYS_MAX` keys after `cursor`, the cursor for the next poll, and whether
    /// the poller may have missed keys.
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
        self.prune_and_has_pollers(now_ms);

        let next_cursor = Cursor {
            feed_id: self.id,
            position: start_position + keys.len() as u64,
        };
        (keys, next_cursor, valid_cursor.is_none())
    }

    pub fn has_other_pollers_than(&self, poller: NodeId) -> bool {
        self.pollers
            .keys()
            .any(|other_poller| *other_poller != poller)
    }

    /// Removes expired pollers, and the keys that all remaining pollers have received. Returns
    /// whether any poller is left.
    pub fn prune_and_has_pollers(&mut self, now_ms: u64) -> bool {
        self.pollers
            .retain(|_, (_, last_poll_ms)| now_ms < *last_poll_ms + POLLER_LEASE_MS);

        let oldest_needed_position = self
            .pollers
            .values()
            .map(|(position, _)| *position)
            .min()
            .unwrap_or(self.end_position());
        while self.first_position < oldest_needed_position {
            self.drop_oldest_key();
        }

        !self.pollers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{Blob, Cursor, FEED_BYTES_MAX, Feed, NodeId, POLLER_LEASE_MS};

    #[test]
    fn a_poller_gets_each_key_or_a_gap() {
        let mut feed = Feed::new(7);
        let key_of_len = |len| Blob(vec![b'k'; len].into());
        let poller = NodeId(1);
        let (_, start_cursor, has_gap) = feed.poll(poller, None, 0);
        assert!(has_gap);
        assert!(
            feed.poll(
                NodeId(2),
                Some(Cursor {
                    feed_id: 8,
                    ..start_cursor
                }),
                0
            )
            .2
        );
        feed.push(key_of_len(1));
        // A response may be lost, so a repeated poll returns the same keys.
        let (keys, next_cursor, has_gap) = feed.poll(poller, Some(start_cursor), 1);
        assert_eq!(
            (feed.poll(poller, Some(start_cursor), 2), has_gap),
            ((keys, next_cursor, false), false)
        );
        (0..FEED_BYTES_MAX / 1000).for_each(|_| feed.push(key_of_len(1000)));
        assert!(feed.memory_bytes <= FEED_BYTES_MAX);
        assert!(feed.poll(poller, Some(next_cursor), 3).2);
        assert!(!feed.prune_and_has_pollers(POLLER_LEASE_MS + 3));
        assert!(feed.memory_bytes == 0);
    }
}
