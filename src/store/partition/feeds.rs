//! Collects the keys that become durable, for each bucket that some node watches. Without a watcher
//! a commit pays one load of a flag.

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
/// The poller of [`Feeds::drain`]. No node has this id.
const LOCAL_POLLER: NodeId = NodeId(u64::MAX);

#[derive(Default)]
pub struct Feeds {
    is_used: AtomicBool,
    all: Mutex<BTreeMap<BucketId, (Feed, watch::Sender<()>)>>,
}

/// See [`Feed::poll`].
pub struct Polled {
    pub keys: Vec<Blob>,
    pub next: Cursor,
    pub has_gap: bool,
    /// This receiver is notified when the feed gets more keys.
    pub more: watch::Receiver<()>,
}

impl Feeds {
    /// Runs on the journal's thread, after the records can be read and before they are
    /// acknowledged.
    pub(super) fn committed(&self, records: &[RecordBytes]) {
        if !self.is_used.load(Ordering::SeqCst) {
            return;
        }

        let mut all = self.all.lock();
        self.forget_unpolled(&mut all);

        for record in records {
            // A removal changes no value: the key has moved to other owners, or was dead long
            // before.
            let Some(JournalRecord::Object { key, .. }) = record::decode(record) else {
                continue;
            };
            let key = IndexKey::of_record(key);
            if let Some((feed, more)) = all.get_mut(&key.bucket()) {
                feed.push(Blob(key.user_key().to_vec().into()));
                // A notification visits all waiter lists, even if they are empty.
                if more.receiver_count() > 0 {
                    more.send_replace(());
                }
            }
        }
    }

    fn forget_unpolled(&self, all: &mut BTreeMap<BucketId, (Feed, watch::Sender<()>)>) {
        let now_ms = SteadyTime::now().as_millis();
        all.retain(|_, (feed, _)| feed.is_polled(now_ms));
        self.is_used.store(!all.is_empty(), Ordering::SeqCst);
    }

    /// All changes after the cursor, for the one subsystem of this node that follows a queue or a
    /// strong bucket.
    pub fn drain(&self, bucket: BucketId, after: Option<Cursor>) -> Option<Polled> {
        let mut all = self.poll(bucket, LOCAL_POLLER, after)?;
        let mut may_have_more = !all.keys.is_empty();
        while may_have_more {
            let mut page = self.poll(bucket, LOCAL_POLLER, Some(all.next))?;
            may_have_more = !page.keys.is_empty();
            all.keys.append(&mut page.keys);
            all = Polled {
                keys: all.keys,
                has_gap: all.has_gap || page.has_gap,
                ..page
            };
        }
        Some(all)
    }

    /// Starts the bucket's feed if needed. Returns `None` if there are too many feeds.
    pub fn poll(&self, bucket: BucketId, poller: NodeId, after: Option<Cursor>) -> Option<Polled> {
        let mut all = self.all.lock();
        if !all.contains_key(&bucket) {
            self.forget_unpolled(&mut all);
            let watched = all
                .values()
                .filter(|(feed, _)| feed.has_other_pollers_than(LOCAL_POLLER))
                .count();
            let id = rng::nonzero_u64().ok()?;
            if watched >= FEEDS_MAX && poller != LOCAL_POLLER {
                return None;
            }

            all.insert(bucket, (Feed::new(id), watch::Sender::new(())));
            self.is_used.store(true, Ordering::SeqCst);
        }

        let (feed, more) = all.get_mut(&bucket)?;
        let (keys, next, has_gap) = feed.poll(poller, after, SteadyTime::now().as_millis());
        Some(Polled {
            keys,
            next,
            has_gap,
            more: more.subscribe(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_use_no_place_of_a_watch() {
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
