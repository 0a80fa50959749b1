//! Finds the outboxes of strong keys that their writers have not emptied, and logs them. An owner
//! reads the whole bucket once after its start. From then on it looks at each key a moment after it
//! has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use ringfort_proto::kv::rows::Partitions;

use super::SinkService;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::tick;
use ringfort_base::time::{self, SteadyTime};
use ringfort_kv::Keys;
use ringfort_proto::change_log::request::{SinkRequest, SinkResponse};
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::strong::cell::Cell;
use ringfort_proto::kv::strong::outbox;
use ringfort_proto::watch::feed::Cursor;
use ringfort_runtime::error::NodeError;

use ringfort_runtime::{Runtime, worker};
use ringfort_store::partition::open::DiskStore;
use ringfort_store::partition::{StoreError, skip_damaged};

const TICK: Duration = Duration::from_millis(250);
/// Most outboxes are empty by then.
const LOOK_AFTER_MS: u64 = 500;
/// How long the first live owner leaves a version to its writer, and how long the other owners do.
const LEFT_AFTER_MS: [u64; 2] = [2_000, 8_000];
const SCAN_MS: u64 = 100;
const AT_ONCE: usize = 32;
const PAGE_KEYS: usize = 1000;

pub(super) struct Outboxes {
    keys: Keys,
    store: Arc<DiskStore>,

    /// Held during reads of the disk, so only blocking threads take it.
    buckets: Mutex<BTreeMap<BucketId, Followed>>,
    /// The keys that are left now, and how long the oldest has been.
    left: Mutex<(Vec<IndexKey>, u64)>,
    logged: AtomicU64,
}

#[derive(Default)]
struct Followed {
    cursor: Option<Cursor>,
    unscanned: Partitions,
    /// The store's count of repairs when the last scan began.
    repairs: u64,
    /// Keys that may have an outbox, each with its oldest version at the last look, and since when
    /// that is so.
    suspects: BTreeMap<Blob, (Option<Dot>, SteadyTime)>,
}

fn index_key(bucket: BucketId, key: &Blob) -> Option<IndexKey> {
    Some(IndexKey::new(bucket, &Key::new(key.0.to_vec()).ok()?))
}

impl Outboxes {
    pub(super) fn new(runtime: &Runtime, keys: Keys) -> Self {
        Self {
            keys,
            store: runtime.store.clone(),

            buckets: Mutex::default(),
            left: Mutex::default(),
            logged: AtomicU64::new(0),
        }
    }

    pub(super) fn left_for_ms(&self) -> u64 {
        self.left.lock().1
    }

    pub(super) fn logged(&self) -> u64 {
        self.logged.load(Ordering::Relaxed)
    }

    fn strong_buckets(&self) -> Vec<BucketId> {
        let view = self.keys.view();
        view.logs
            .keys()
            .copied()
            .filter(|id| view.bucket(*id).is_some_and(|it| it.kind.is_strong()))
            .collect()
    }

    pub(super) async fn keep_looking(self: &Arc<Self>) {
        let mut had_buckets = true;
        loop {
            tick::next(TICK).await;
            let buckets = self.strong_buckets();
            if std::mem::replace(&mut had_buckets, !buckets.is_empty()) {
                let this = Arc::clone(self);
                if let Err(error) =
                    worker::block("finding outboxes", move || this.look(&buckets)).await
                {
                    tracing::debug!(%error, "outboxes cannot be searched now");
                }
            }
        }
    }

    /// Apart from [`Self::keep_looking`], which must not miss changes while this waits for a
    /// majority.
    pub(super) async fn keep_finishing(&self) {
        let finish = |key: IndexKey| async move {
            let versions = self.keys.strong().outbox(&key).await?;
            let count = versions.len() as u64;
            // Without versions the trim still replaces this node's outdated copy.
            Box::pin(self.keys.log_versions(&key, versions)).await?;
            self.logged.fetch_add(count, Ordering::Relaxed);
            Ok::<_, NodeError>(())
        };
        loop {
            tick::next(4 * TICK).await;
            let left = std::mem::take(&mut self.left.lock().0);
            // A key that fails is found again, and its age raises the alarm.
            stream::iter(left)
                .map(finish)
                .buffer_unordered(AT_ONCE)
                .count()
                .await;
        }
    }

    /// Scans for about `scan_ms`, because the feeds of all buckets must be drained in between.
    fn follow(
        &self,
        bucket: BucketId,
        followed: &mut Followed,
        scan_ms: u64,
    ) -> Result<(), NodeError> {
        let changed = self
            .store
            .feeds()
            .drain(bucket, followed.cursor.take())
            .ok_or(NodeError::Busy)?;
        let mut keys = changed.keys;
        let repairs = self.store.damage().repairs();
        if changed.has_gap || followed.repairs != repairs {
            self.keys.wait_for_whole_index()?;
            followed.unscanned = Partitions::ALL;
            followed.repairs = repairs;
        }
        let until = SteadyTime::now() + Duration::from_millis(scan_ms);
        for partition in followed
            .unscanned
            .iter()
            .take_while(|_| SteadyTime::now() < until)
        {
            followed.unscanned.remove(partition);
            if self
                .store
                .summaries()
                .bucket(partition, bucket)
                .is_some_and(|totals| totals.outboxes == 0)
            {
                continue;
            }

            let scanned = self
                .store
                .scan(partition, bucket, Bound::Unbounded, &mut |key, cell| {
                    keys.extend(outbox::keeps(&cell).then(|| Blob(key.user_key().to_vec().into())));
                    ControlFlow::Continue(())
                });
            match scanned {
                Ok(()) => {}
                // The scan is repeated after the repair.
                Err(error @ StoreError::Corrupt { .. }) => {
                    tracing::warn!(%partition, %error, "a part of a strong bucket cannot be searched for outboxes");
                }
                Err(error) => return Err(error.into()),
            }
        }
        for key in keys {
            followed
                .suspects
                .entry(key)
                .or_insert((None, SteadyTime::now()));
        }
        followed.cursor = Some(changed.next);
        Ok(())
    }

    fn oldest_version(&self, key: &IndexKey) -> Result<Option<Dot>, StoreError> {
        // A damaged cell raises its own alarm, and the other owners have its outbox.
        let cell = skip_damaged(self.store.read(key))?
            .filter(|cell| outbox::keeps(cell) && self.keys.owns(key));
        Ok(cell.and_then(|cell| Some(Cell::of(Some(&cell)).state.outbox.0.first()?.dot)))
    }

    fn look(&self, buckets: &[BucketId]) -> Result<(), NodeError> {
        let mut all = self.buckets.lock();
        all.retain(|bucket, _| buckets.contains(bucket));
        let mut left = Vec::new();
        let mut longest_ms = 0;
        for bucket in buckets {
            let followed = all.entry(*bucket).or_default();
            self.follow(*bucket, followed, SCAN_MS)?;
            let now = SteadyTime::now();
            followed.suspects.retain(|key, (known, since)| {
                let age_ms = time::millis(now.since(*since));
                let Some(key) = index_key(*bucket, key).filter(|_| age_ms >= LOOK_AFTER_MS) else {
                    return true;
                };
                // After a failed read the key is checked again in the next round.
                let Ok(oldest) = self.oldest_version(&key) else {
                    return true;
                };
                let Some(oldest) = oldest else { return false };
                let [as_first, as_other] = LEFT_AFTER_MS;
                if known.replace(oldest) != Some(oldest) {
                    *since = now;
                } else if age_ms
                    >= self
                        .keys
                        .strong()
                        .first_owner(&key)
                        .map_or(as_first, |_| as_other)
                {
                    longest_ms = longest_ms.max(age_ms);
                    left.push(key);
                }
                true
            });
        }
        *self.left.lock() = (left, longest_ms);
        Ok(())
    }

    /// The next keys that have an outbox in this node's copy.
    pub(super) async fn page(
        self: &Arc<Self>,
        bucket: BucketId,
        after: Blob,
    ) -> Result<Vec<Blob>, NodeError> {
        let this = Arc::clone(self);
        worker::block("finding outboxes", move || {
            let mut all = this.buckets.lock();
            let followed = all.entry(bucket).or_default();
            this.follow(bucket, followed, 30 * SCAN_MS)?;
            if !followed.unscanned.is_empty() {
                return Err(NodeError::Busy);
            }
            let later = followed.suspects.keys().filter(|key| **key > after);
            // An unreadable key is listed, because it may have an outbox.
            let may_have_outbox = |key: IndexKey| !matches!(this.oldest_version(&key), Ok(None));
            let held = later.filter(|key| index_key(bucket, key).is_some_and(may_have_outbox));
            Ok(held.take(PAGE_KEYS).cloned().collect())
        })
        .await
    }
}

impl SinkService {
    /// Includes every key of a bucket that has a chosen version which is not in the log.
    pub(super) async fn keys_with_outboxes(
        &self,
        bucket: &str,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let view = self.control.view();
        let bucket = view.defined(bucket)?;
        let mut keys = BTreeSet::new();
        if !bucket.definition.kind.is_strong() {
            return Ok(Vec::new());
        }
        let mut answered = Vec::new();
        for node in self.members_up() {
            let mut after = Blob::default();
            while let SinkResponse::Outboxes(page) = self
                .ask(
                    node,
                    SinkRequest::Outboxes {
                        bucket: bucket.id,
                        after,
                    },
                )
                .await
            {
                keys.extend(page.iter().filter_map(|key| index_key(bucket.id, key)));
                let Some(last) = page.last() else {
                    answered.push(node);
                    break;
                };
                after = last.clone();
            }
        }
        view.check_read_quorums(bucket.id, &answered)
            .map(|()| keys.into_iter().collect())
    }
}
