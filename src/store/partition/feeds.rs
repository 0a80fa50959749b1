//! Keeps a change feed for each bucket that some node watches. A feed is an in-memory list of the
//! keys whose writes have recently become durable, which nodes poll. If no bucket is watched, a
//! commit costs only one atomic load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::record::{self, JournalRecord};
use crate::journal::writer::RecordBytes;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::rng;
use ringfort_base::time::SteadyTime;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::watch::feed::{Cursor, Feed};

/// The limit on watched buckets, across all nodes of the cluster.
const FEEDS_MAX: usize = 256;
/// The poller id that [`Feeds::drain`] uses. No node has this id.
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
    pub changed: watch::Receiver<()>,
}

impl Feeds {
    /// Runs on the journal's thread, after the records can be read and before they are
    /// acknowledged.
    pub(super) fn on_committed(&self, records: &[RecordBytes]) {
        if !self.has_feeds.load(Ordering::SeqCst) {
            return;
        }

        let mut feeds = self.feeds.lock();
        self.remove_unpolled_feeds(&mut feeds);

        for record in records {
            // Skip removal records, which change no value: the key has moved to other nodes, or its
            // tombstone was purged.
            let Some(JournalRecord::Object { key, .. }) = record::decode(record) else {
                continue;
            };
            let key = IndexKey::from_validated(key);
            if let Some((feed, changed)) = feeds.get_mut(&key.bucket()) {
                feed.push(Blob(key.user_key().to_vec().into()));
                // Skip the notification if nobody listens, because it visits all of tokio's waiter
                // lists even if they are empty.
                if changed.receiver_count() > 0 {
                    changed.send_replace(());
                }
            }
        }
    }

    fn remove_unpolled_feeds(&self, feeds: &mut BTreeMap<BucketId, (Feed, watch::Sender<()>)>) {
        let now_ms = SteadyTime::now().as_millis();
        feeds.retain(|_, (feed, _)| feed.prune_and_check_pollers(now_ms));
        self.has_feeds.store(!feeds.is_empty(), Ordering::SeqCst);
    }

    /// Returns all changes after the cursor. This node uses it for queues and strongly consistent
    /// buckets. All callers share one poller id, so only one subsystem may drain each bucket.
    pub fn drain(&self, bucket: BucketId, after: Option<Cursor>) -> Option<PollResult> {
        let mut combined = self.poll(bucket, LOCAL_POLLER, after)?;
        let mut may_have_more = !combined.keys.is_empty();
        while may_have_more {
            let mut page = self.poll(bucket, LOCAL_POLLER, Some(combined.next_cursor))?;
            may_have_more = !page.keys.is_empty();
            combined.keys.append(&mut page.keys);
            combined = PollResult {
                keys: combined.keys,
                has_gap: combined.has_gap || page.has_gap,
                ..page
            };
        }
        Some(combined)
    }

    /// Returns the next changed keys after the cursor, and starts the bucket's feed if needed.
    /// Returns `None` if there are too many feeds.
    pub fn poll(
        &self,
        bucket: BucketId,
        poller: NodeId,
        after: Option<Cursor>,
    ) -> Option<PollResult> {
        let mut feeds = self.feeds.lock();
        if !feeds.contains_key(&bucket) {
            self.remove_unpolled_feeds(&mut feeds);
            let watched_buckets = feeds
                .values()
                .filter(|(feed, _)| feed.has_other_pollers_than(LOCAL_POLLER))
                .count();
            let id = rng::nonzero_u64().ok()?;
            if watched_buckets >= FEEDS_MAX && poller != LOCAL_POLLER {
                return None;
            }

            feeds.insert(bucket, (Feed::new(id), watch::Sender::new(())));
            self.has_feeds.store(true, Ordering::SeqCst);
        }

        let (feed, changed) = feeds.get_mut(&bucket)?;
        let (keys, next_cursor, has_gap) = feed.poll(poller, after, SteadyTime::now().as_millis());
        Some(PollResult {
            keys,
            next_cursor,
            has_gap,
            changed: changed.subscribe(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_feeds_do_not_count_toward_the_watch_limit() {
        let feeds = Feeds::default();
        assert!((0..300).all(|queue| feeds.drain(BucketId(queue), None).is_some()));
        assert_eq!(
            (300..600)
                .filter_map(|bucket| feeds.poll(BucketId(bucket), NodeId(1), None))
                .count(),
            FEEDS_MAX
        );
    }
}
