//! Each key of a strongly consistent ("strong") bucket has an outbox. It holds the key's versions
//! that are not yet in the change log, from which sinks are served. The writing node normally logs
//! them and empties the outbox. This module finds the outboxes for which that did not happen
//! (leftovers), and logs their versions. Each owner (a node that replicates the key) scans the
//! whole bucket once after it starts, and from then on checks each key shortly after the key
//! changes.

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
/// The delay before a changed key is checked. Most outboxes are empty by then.
const CHECK_AFTER_MS: u64 = 500;
/// How long an owner waits for the writing node to log a version, before it treats the version as a
/// leftover. The first value is for the key's first live owner, the second for its other owners.
const LEFTOVER_AFTER_MS: [u64; 2] = [2_000, 8_000];
/// How long one bucket is scanned per tick.
const SCAN_MS_PER_TICK: u64 = 100;
const CONCURRENCY_MAX: usize = 32;
const PAGE_KEYS: usize = 1000;

pub(super) struct Outboxes {
    kv: Keys,
    store: Arc<DiskStore>,

    /// This lock is held during reads of the disk, so only blocking threads take it.
    scans: Mutex<BTreeMap<BucketId, BucketScan>>,
    /// The keys with leftovers, and the age of the oldest leftover in milliseconds.
    leftovers: Mutex<(Vec<IndexKey>, u64)>,
    logged_versions: AtomicU64,
}

#[derive(Default)]
struct BucketScan {
    /// How far the store's stream of changed keys has been read.
    cursor: Option<Cursor>,
    unscanned_partitions: Partitions,
    /// How many repairs of damaged data the store had made when the last scan began. A later repair
    /// triggers a new scan.
    repair_count: u64,
    /// The keys that may have an outbox. Each maps to the oldest version in its outbox at the last
    /// check, and to the time when that version was first seen.
    candidates: BTreeMap<Blob, (Option<Dot>, SteadyTime)>,
}

fn index_key(bucket: BucketId, key: &Blob) -> Option<IndexKey> {
    Some(IndexKey::new(bucket, &Key::new(key.0.to_vec()).ok()?))
}

impl Outboxes {
    pub(super) fn new(runtime: &Runtime, kv: Keys) -> Self {
        Self {
            kv,
            store: runtime.store.clone(),

            scans: Mutex::default(),
            leftovers: Mutex::default(),
            logged_versions: AtomicU64::new(0),
        }
    }

    pub(super) fn oldest_leftover_ms(&self) -> u64 {
        self.leftovers.lock().1
    }

    pub(super) fn logged_version_count(&self) -> u64 {
        self.logged_versions.load(Ordering::Relaxed)
    }

    fn strong_buckets(&self) -> Vec<BucketId> {
        let view = self.kv.view();
        view.change_logs
            .keys()
            .copied()
            .filter(|id| view.bucket_info(*id).is_some_and(|it| it.kind.is_strong()))
            .collect()
    }

    pub(super) async fn keep_scanning(self: &Arc<Self>) {
        let mut had_buckets = true;
        loop {
            tick::next(TICK).await;
            let buckets = self.strong_buckets();
            if std::mem::replace(&mut had_buckets, !buckets.is_empty()) {
                let outboxes = Arc::clone(self);
                if let Err(error) = worker::block("finding outboxes", move || {
                    outboxes.find_leftovers(&buckets)
                })
                .await
                {
                    tracing::debug!(%error, "outboxes cannot be searched now");
                }
            }
        }
    }

    /// Logs the leftovers. This is a separate task, because it waits for quorums, during which
    /// [`Self::keep_scanning`] must not miss changes.
    pub(super) async fn keep_logging_leftovers(&self) {
        let log_leftover = |key: IndexKey| async move {
            let versions = self.kv.strong().read_outbox(&key).await?;
            let count = versions.len() as u64;

            // Call this even if a quorum finds the outbox empty. This node's replica is then
            // outdated, and the write that trims the outbox updates it.
            Box::pin(self.kv.log_versions(&key, versions)).await?;
            self.logged_versions.fetch_add(count, Ordering::Relaxed);
            Ok::<_, NodeError>(())
        };

        loop {
            tick::next(4 * TICK).await;
            let leftovers = std::mem::take(&mut self.leftovers.lock().0);

            // Errors are ignored: a failed key is found again, and raises an alarm once it is old
            // enough.
            stream::iter(leftovers)
                .map(log_leftover)
                .buffer_unordered(CONCURRENCY_MAX)
                .count()
                .await;
        }
    }

    /// Adds the changed keys of a bucket to its candidates, and continues the bucket's full scan.
    /// The scan pauses after about `scan_ms`, because the other buckets' streams of changed keys
    /// must also be read regularly.
    fn update_candidates(
        &self,
        bucket: BucketId,
        scan_state: &mut BucketScan,
        scan_ms: u64,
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

        let deadline = SteadyTime::now() + Duration::from_millis(scan_ms);

        for partition in scan_state
            .unscanned_partitions
            .iter()
            .take_while(|_| SteadyTime::now() < deadline)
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
                .or_insert((None, SteadyTime::now()));
        }

        scan_state.cursor = Some(changes.next_cursor);
        Ok(())
    }

    fn oldest_version(&self, key: &IndexKey) -> Result<Option<Dot>, StoreError> {
        // Skip a damaged value: it raises a separate alarm, and the other owners also have its
        // outbox.
        let cell = skip_damaged(self.store.read(key))?
            .filter(|cell| outbox::has_entries(cell) && self.kv.owns(key));
        Ok(cell.and_then(|cell| Some(Cell::of(Some(&cell)).state.outbox.0.first()?.dot)))
    }

    fn find_leftovers(&self, buckets: &[BucketId]) -> Result<(), NodeError> {
        let mut scans = self.scans.lock();
        scans.retain(|bucket, _| buckets.contains(bucket));

        let mut leftovers = Vec::new();
        let mut oldest_age_ms = 0;
        for bucket in buckets {
            let scan_state = scans.entry(*bucket).or_default();
            self.update_candidates(*bucket, scan_state, SCAN_MS_PER_TICK)?;
            let now = SteadyTime::now();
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

                    // After a failed read the key is checked again in the next round.
                    let Ok(oldest) = self.oldest_version(&key) else {
                        return true;
                    };

                    let Some(oldest) = oldest else { return false };
                    if last_seen_version.replace(oldest) != Some(oldest) {
                        *first_seen_at = now;
                        return true;
                    }

                    let [first_owner_ms, other_owner_ms] = LEFTOVER_AFTER_MS;
                    let is_first_owner = self.kv.strong().first_owner(&key).is_none();
                    let delay_ms = if is_first_owner {
                        first_owner_ms
                    } else {
                        other_owner_ms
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

    /// Returns the next page of keys that have an outbox in this node's replica.
    pub(super) async fn page_of_keys(
        self: &Arc<Self>,
        bucket: BucketId,
        after: Blob,
    ) -> Result<Vec<Blob>, NodeError> {
        let outboxes = Arc::clone(self);
        worker::block("finding outboxes", move || {
            let mut scans = outboxes.scans.lock();
            let scan_state = scans.entry(bucket).or_default();
            outboxes.update_candidates(bucket, scan_state, 30 * SCAN_MS_PER_TICK)?;
            if !scan_state.unscanned_partitions.is_empty() {
                return Err(NodeError::Busy);
            }

            let later_keys = scan_state.candidates.keys().filter(|key| **key > after);

            // An unreadable key is listed, because it may have an outbox.
            let may_have_outbox =
                |key: IndexKey| !matches!(outboxes.oldest_version(&key), Ok(None));
            let outbox_keys =
                later_keys.filter(|key| index_key(bucket, key).is_some_and(may_have_outbox));
            Ok(outbox_keys.take(PAGE_KEYS).cloned().collect())
        })
        .await
    }
}

impl SinkService {
    /// Returns the keys of a bucket that may have an outbox. The result includes every key with a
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
                let Some(last) = page.last() else {
                    responders.push(node);
                    break;
                };

                after = last.clone();
            }
        }

        view.check_read_quorums(bucket.id, &responders)?;
        Ok(keys.into_iter().collect())
    }
}
