//! Maintains a change feed for each bucket that a watching node or a local consumer polls. A feed
//! is an in-memory list of recently committed keys. If there are no feeds, this module adds only
//! one atomic load to a commit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::record::{self, JournalRecord};
use crate::journal::writer::RecordBytes;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::rng;
use ringfort_base::time::MonotonicTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::watch::feed::{Cursor, Feed};

/// Once this many feeds have a poller other than `LOCAL_POLLER`, only `LOCAL_POLLER` can start a
/// new feed.
const FEEDS_MAX: usize = 256;
/// The node id under which [`Feeds::drain`] polls. No node has this id.
const LOCAL_POLLER: NodeId = NodeId(u64::MAX);

#[derive(Default)]
pub struct Feeds {
    has_feeds: AtomicBool,
    feeds: Mutex<BTreeMap<BucketId, (Feed, watch::Sender<()>)>>,
}

/// The result of a poll. See [`Feed::poll`].
pub struct PollResult {
    pub keys: Vec<Blob>,
    pub next_cursor: Cursor,
    /// Whether the poller may have missed keys.
    pub has_gap: bool,
    /// This receiver is notified when the feed gets more keys.
    pub change_receiver: watch::Receiver<()>,
}

impl Feeds {
    /// Adds the committed keys to their feeds. Runs on the journal's thread, after the records
    /// become readable and before they are acknowledged.
    pub(super) fn on_committed(&self, records: &[RecordBytes]) {
        if !self.has_feeds.load(Ordering::SeqCst) {
            return;
        }

        let mut feeds = self.feeds.lock();
        self.remove_unpolled_feeds(&mut feeds);

        for record in records {
            // Skip removal records, because they change no value. A removal means that the key has
            // moved to other nodes, or that its tombstone was purged.
            let Some(JournalRecord::Object { key, .. }) = record::decode(record) else {
                continue;
            };
            let key = IndexKey::from_validated(key);
            if let Some((feed, change_sender)) = feeds.get_mut(&key.bucket()) {
                feed.push(Blob(key.user_key().to_vec().into()));
                // Notify only if there are receivers. `send_replace` visits all of tokio's waiter
                // lists, even empty ones.
                if change_sender.receiver_count() > 0 {
                    change_sender.send_replace(());
                }
            }
        }
    }

    fn remove_unpolled_feeds(&self, feeds: &mut BTreeMap<BucketId, (Feed, watch::Sender<()>)>) {
        let now_ms = MonotonicTime::now().as_millis();
        feeds.retain(|_, (feed, _)| feed.prune_and_has_pollers(now_ms));
        self.has_feeds.store(!feeds.is_empty(), Ordering::SeqCst);
    }

    /// Returns all changes after the cursor. This is for local consumers: the code that runs queues
    /// and strongly consistent buckets. All callers poll as `LOCAL_POLLER`, so each bucket may have
    /// only one local consumer.
    pub fn drain(&self, bucket: BucketId, after: Option<Cursor>) -> Option<PollResult> {
        let mut combined_result = self.poll(bucket, LOCAL_POLLER, after)?;
        let mut may_have_more = !combined_result.keys.is_empty();
        while may_have_more {
            let mut page = self.poll(bucket, LOCAL_POLLER, Some(combined_result.next_cursor))?;
            may_have_more = !page.keys.is_empty();
            combined_result.keys.append(&mut page.keys);
            combined_result = PollResult {
                keys: combined_result.keys,
                has_gap: combined_result.has_gap || page.has_gap,
                ..page
            };
        }
        Some(combined_result)
    }

    /// Returns the next changed keys after the cursor, and starts the bucket's feed if needed.
    /// Returns `None` if the feed cannot be started: `FEEDS_MAX` is reached, or the random number
    /// generator fails.
    pub fn poll(
        &self,
        bucket: BucketId,
        poller: NodeId,
        after: Option<Cursor>,
    ) -> Option<PollResult> {
        let mut feeds = self.feeds.lock();
        if !feeds.contains_key(&bucket) {
            self.remove_unpolled_feeds(&mut feeds);
            let watched_bucket_count = feeds
                .values()
                .filter(|(feed, _)| feed.has_other_pollers_than(LOCAL_POLLER))
                .count();
            let feed_id = rng::nonzero_u64().ok()?;
            if watched_bucket_count >= FEEDS_MAX && poller != LOCAL_POLLER {
                return None;
            }

            feeds.insert(bucket, (Feed::new(feed_id), watch::Sender::new(())));
            self.has_feeds.store(true, Ordering::SeqCst);
        }

        let (feed, change_sender) = feeds.get_mut(&bucket)?;
        let (keys, next_cursor, has_gap) =
            feed.poll(poller, after, MonotonicTime::now().as_millis());
        Some(PollResult {
            keys,
            next_cursor,
            has_gap,
            change_receiver: change_sender.subscribe(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_feeds_do_not_count_toward_the_watch_limit() {
        let feeds = Feeds::default();
        assert!((0..300).all(|bucket| feeds.drain(BucketId(bucket), None).is_some()));
        assert_eq!(
            (300..600)
                .filter_map(|bucket| feeds.poll(BucketId(bucket), NodeId(1), None))
                .count(),
            FEEDS_MAX
        );
    }
}
