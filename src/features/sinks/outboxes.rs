//! Recovers writes that did not reach the change log, from which sinks deliver changes to external
//! systems.
//!
//! In a strongly consistent ("strong") bucket, each key has an *outbox*, which holds the key's
//! versions until they are in the change log. The writing node normally logs them and empties the
//! outbox. A version that stays in an outbox is a *leftover*. This module finds and logs the
//! leftovers.
//!
//! Each *owner* (a node that replicates the key) checks a key shortly after it changes. It also
//! scans the whole bucket at startup, after a data repair, and whenever it may have missed changes.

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
use ringfort_base::time::{self, MonotonicTime};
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

const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before a changed key is checked. Most outboxes are empty by then.
const CHECK_AFTER_MS: u64 = 500;
/// How long a version must stay in an outbox to count as a leftover. The first value applies on the
/// key's primary (its first live owner), and the second on its other owners.
const LEFTOVER_AFTER_MS: [u64; 2] = [2_000, 8_000];
/// The time limit for scanning one bucket in each tick.
const SCAN_MS_PER_TICK: u64 = 100;
const CONCURRENCY_MAX: usize = 32;
const KEYS_PER_PAGE: usize = 1000;

pub(super) struct OutboxScanner {
    kv: Keys,
    store: Arc<DiskStore>,

    /// This lock is held during disk reads, so it must be taken only on threads that may block.
    scans: Mutex<BTreeMap<BucketId, BucketScan>>,
    /// The keys with leftovers, and the age of the oldest leftover in milliseconds.
    leftovers: Mutex<(Vec<IndexKey>, u64)>,
    logged_version_count: AtomicU64,
}

#[derive(Default)]
struct BucketScan {
    /// The read position in the store's feed of changed keys.
    cursor: Option<Cursor>,
    unscanned_partitions: Partitions,
    /// The store's count of data repairs when the last scan began. A new repair triggers a new
    /// scan.
    repair_count: u64,
    /// The keys whose outbox may be non-empty. Maps each key to the oldest version in its outbox,
    /// and the time at which that version was first seen. Before the key's first check, the version
    /// is `None` and the time is when the key was added.
    candidates: BTreeMap<Blob, (Option<Dot>, MonotonicTime)>,
}

fn index_key(bucket: BucketId, key: &Blob) -> Option<IndexKey> {
    Some(IndexKey::new(bucket, &Key::new(key.0.to_vec()).ok()?))
}

impl OutboxScanner {
    pub(super) fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            kv,
            store: runtime.store.clone(),

            scans: Mutex::default(),
            leftovers: Mutex::default(),
            logged_version_count: AtomicU64::new(0),
        }
    }

    pub(super) fn oldest_leftover_age_ms(&self) -> u64 {
        self.leftovers.lock().1
    }

    pub(super) fn logged_version_count(&self) -> u64 {
        self.logged_version_count.load(Ordering::Relaxed)
    }

    fn strong_buckets(&self) -> Vec<BucketId> {
        let view = self.kv.view();
        view.change_logs
            .keys()
            .copied()
            .filter(|id| {
                view.bucket_info(*id)
                    .is_some_and(|bucket| bucket.kind.is_strong())
            })
            .collect()
    }

    pub(super) async fn run_scan_loop(self: &Arc<Self>) {
        let mut had_buckets = true;
        loop {
            tick::next(TICK_INTERVAL).await;
            let buckets = self.strong_buckets();
            if std::mem::replace(&mut had_buckets, !buckets.is_empty()) {
                let scanner = Arc::clone(self);
                if let Err(error) = worker::run_blocking("finding outboxes", move || {
                    scanner.find_leftovers(&buckets)
                })
                .await
                {
                    tracing::debug!(%error, "outboxes cannot be searched now");
                }
            }
        }
    }

    /// Writes the leftovers to the change log. These writes wait for quorums, so they run
    /// separately from [`Self::run_scan_loop`], which must keep up with the feed of changed keys.
    pub(super) async fn run_logging_loop(&self) {
        let log_leftover = |key: IndexKey| async move {
            let versions = self.kv.strong().read_outbox(&key).await?;
            let version_count = versions.len() as u64;

            // Call `log_versions` even if the quorum read found an empty outbox. The leftover then
            // exists only in this node's stale replica, and the write in `log_versions` updates
            // that replica.
            Box::pin(self.kv.log_versions(&key, versions)).await?;
            self.logged_version_count
                .fetch_add(version_count, Ordering::Relaxed);
            Ok::<_, NodeError>(())
        };

        loop {
            tick::next(4 * TICK_INTERVAL).await;
            let leftovers = std::mem::take(&mut self.leftovers.lock().0);

            // Ignore errors. The next check finds the leftover again, and an old leftover raises an
            // alarm.
            stream::iter(leftovers)
                .map(log_leftover)
                .buffer_unordered(CONCURRENCY_MAX)
                .count()
                .await;
        }
    }

    /// Adds a bucket's changed keys to `candidates`, and continues the bucket's full scan. The scan
    /// pauses after about `time_limit_ms`, because the other buckets' changed keys must also be
    /// read regularly.
    fn update_candidates(
        &self,
        bucket: BucketId,
        scan_state: &mut BucketScan,
        time_limit_ms: u64,
    ) -> Result<(), NodeError> {
        let changes = self
            .store
            .change_feeds()
            .drain(bucket, scan_state.cursor.take())
            .ok_or(NodeError::Busy)?;

        let mut keys = changes.keys;
        let repair_count = self.store.damage().repair_count();
        if changes.has_gap || scan_state.repair_count != repair_count {
            self.kv.wait_for_index_to_catch_up()?;
            scan_state.unscanned_partitions = Partitions::ALL;
            scan_state.repair_count = repair_count;
        }

        let deadline = MonotonicTime::now() + Duration::from_millis(time_limit_ms);

        for partition in scan_state
            .unscanned_partitions
            .iter()
            .take_while(|_| MonotonicTime::now() < deadline)
        {
            scan_state.unscanned_partitions.remove(partition);
            if self
                .store
                .summaries()
                .bucket_totals(partition, bucket)
                .is_some_and(|totals| totals.keys_with_outbox == 0)
            {
                continue;
            }

            let scan_result =
                self.store
                    .scan(partition, bucket, Bound::Unbounded, &mut |key, cell| {
                        keys.extend(
                            outbox::has_entries(&cell)
                                .then(|| Blob(key.user_key().to_vec().into())),
                        );
                        ControlFlow::Continue(())
                    });
            match scan_result {
                Ok(()) => {}
                // The scan is repeated once the damaged data has been repaired.
                Err(error @ StoreError::Corrupt { .. }) => {
                    tracing::warn!(%partition, %error, "a part of a strong bucket cannot be searched for outboxes");
                }
                Err(error) => return Err(error.into()),
            }
        }

        for key in keys {
            scan_state
                .candidates
                .entry(key)
                .or_insert((None, MonotonicTime::now()));
        }

        scan_state.cursor = Some(changes.next_cursor);
        Ok(())
    }

    fn oldest_outbox_version(&self, key: &IndexKey) -> Result<Option<Dot>, StoreError> {
        // Skip a damaged value. The damage raises its own alarm, and the other owners have the same
        // outbox.
        let cell = skip_damaged(self.store.read(key))?
            .filter(|cell| outbox::has_entries(cell) && self.kv.owns(key));
        Ok(cell.and_then(|cell| Some(Cell::from_object(Some(&cell)).state.outbox.0.first()?.dot)))
    }

    fn find_leftovers(&self, buckets: &[BucketId]) -> Result<(), NodeError> {
        let mut scans = self.scans.lock();
        scans.retain(|bucket, _| buckets.contains(bucket));

        let mut leftovers = Vec::new();
        let mut oldest_age_ms = 0;
        for bucket in buckets {
            let scan_state = scans.entry(*bucket).or_default();
            self.update_candidates(*bucket, scan_state, SCAN_MS_PER_TICK)?;
            let now = MonotonicTime::now();
            scan_state
                .candidates
                .retain(|key, (last_seen_version, first_seen_at)| {
                    let age_ms = time::millis(now.since(*first_seen_at));
                    if age_ms < CHECK_AFTER_MS {
                        return true;
                    }

                    let Some(key) = index_key(*bucket, key) else {
                        return true;
                    };

                    // If the read fails, keep the key, so that the next tick checks it again.
                    let Ok(oldest_version) = self.oldest_outbox_version(&key) else {
                        return true;
                    };

                    let Some(oldest_version) = oldest_version else {
                        return false;
                    };
                    if last_seen_version.replace(oldest_version) != Some(oldest_version) {
                        *first_seen_at = now;
                        return true;
                    }

                    let [primary_delay_ms, other_owner_delay_ms] = LEFTOVER_AFTER_MS;
                    let is_primary = self.kv.strong().remote_first_owner(&key).is_none();
                    let delay_ms = if is_primary {
                        primary_delay_ms
                    } else {
                        other_owner_delay_ms
                    };
                    if age_ms >= delay_ms {
                        oldest_age_ms = oldest_age_ms.max(age_ms);
                        leftovers.push(key);
                    }

                    true
                });
        }

        *self.leftovers.lock() = (leftovers, oldest_age_ms);
        Ok(())
    }

    /// Returns the next page of keys whose outbox is non-empty in this node's replica.
    pub(super) async fn list_outbox_keys(
        self: &Arc<Self>,
        bucket: BucketId,
        after: Blob,
    ) -> Result<Vec<Blob>, NodeError> {
        let scanner = Arc::clone(self);
        worker::run_blocking("finding outboxes", move || {
            let mut scans = scanner.scans.lock();
            let scan_state = scans.entry(bucket).or_default();
            scanner.update_candidates(bucket, scan_state, 30 * SCAN_MS_PER_TICK)?;
            if !scan_state.unscanned_partitions.is_empty() {
                return Err(NodeError::Busy);
            }

            let later_keys = scan_state.candidates.keys().filter(|key| **key > after);

            // List an unreadable key too, because its outbox may be non-empty.
            let may_have_outbox =
                |key: IndexKey| !matches!(scanner.oldest_outbox_version(&key), Ok(None));
            let outbox_keys =
                later_keys.filter(|key| index_key(bucket, key).is_some_and(may_have_outbox));
            Ok(outbox_keys.take(KEYS_PER_PAGE).cloned().collect())
        })
        .await
    }
}

impl SinkService {
    /// Returns the keys of a bucket whose outbox may be non-empty. This includes every key with a
    /// committed version that is not yet in the change log.
    pub(super) async fn keys_with_outboxes(
        &self,
        bucket: &str,
    ) -> Result<Vec<IndexKey>, NodeError> {
        let view = self.control.view();
        let bucket = view.user_bucket(bucket)?;
        let mut keys = BTreeSet::new();
        if !bucket.definition.kind.is_strong() {
            return Ok(Vec::new());
        }

        let mut responders = Vec::new();
        for node in self.members_up() {
            let mut after = Blob::default();
            while let SinkResponse::OutboxKeys(page) = self
                .request_node(
                    node,
                    SinkRequest::ListOutboxKeys {
                        bucket: bucket.id,
                        after,
                    },
                )
                .await
            {
                keys.extend(page.iter().filter_map(|key| index_key(bucket.id, key)));
                let Some(last_key) = page.last() else {
                    responders.push(node);
                    break;
                };

                after = last_key.clone();
            }
        }

        view.check_read_quorums(bucket.id, &responders)?;
        Ok(keys.into_iter().collect())
    }
}
