//! Presence tracks which ids (usually devices) are online. This file handles arrivals, renewals and
//! departures. Each node at which an id renews stores one row for that id.
//! [`ringfort_proto::presence`] explains the protocol, `sweeper` does the background work, and
//! [`view`] serves queries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::errors::out_of_range;
use crate::kv_requests::put_action;
use crate::watch::Watches;
use ringfort_base::checksum;
use ringfort_base::codec::Blob;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_kv::Keys;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::stopping::Stopping;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};

use ringfort_observe::outcomes::{Measure, PRESENT, Series, SeriesKind};
use ringfort_proto::control::Bucket;
use ringfort_proto::control::Command;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Action;
use ringfort_proto::message::Request;
use ringfort_proto::presence::roster::Roster;
use ringfort_proto::presence::table::Table;
use ringfort_proto::presence::{self, Intent, PresenceClaim, TTL_MS_MAX, TTL_MS_MIN, Write};
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_store::partition::open::DiskStore;

pub mod departures;
mod room;
mod sweeper;
pub mod view;

/// The number of locks over which the ids of a bucket are spread by their hash.
const LOCK_STRIPES: usize = 2048;

pub struct Presence {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
    kv: Keys,
    watches: Arc<Watches>,
    stopping: Stopping,
    buckets: Mutex<BTreeMap<BucketId, Arc<TrackedBucket>>>,
    /// Buckets with this id or a higher one were created after this node started.
    first_new_bucket: BucketId,
    /// Held while presence is enabled for a bucket, so that concurrent first arrivals send only one
    /// control command.
    enable_lock: tokio::sync::Mutex<()>,
    renewals: AtomicU64,
    writes: AtomicU64,
    failure_count: AtomicU64,
}

/// What this node keeps in memory for one bucket in which presence is enabled.
struct TrackedBucket {
    bucket: BucketId,
    /// The internal bucket that stores the presence rows.
    rows_bucket: BucketId,
    /// The ids that renew at this node.
    local_leases: Mutex<Table>,
    /// The ids that are present in the whole cluster. This is `None` until all rows have been read,
    /// and while the watch on the rows is interrupted.
    present_ids: Mutex<Option<Roster>>,
    departures: Mutex<departures::Departures>,
    /// An id's lock is held while this node reads and writes its own row for that id.
    id_locks: Vec<tokio::sync::Mutex<()>>,
    /// When this node last received a message from each peer, including peers that have left the
    /// cluster.
    last_contact: Mutex<BTreeMap<NodeId, SteadyTime>>,
    /// When this node began to track the bucket.
    tracked_since: SteadyTime,
    /// The monotonic time after which this node may remove the rows that unreachable nodes have
    /// stored.
    sweep_not_before_ms: AtomicU64,
}

impl TrackedBucket {
    fn index_key(&self, id: &str) -> Result<IndexKey, NodeError> {
        Ok(IndexKey::new(self.rows_bucket, &Key::new(id.into())?))
    }

    async fn lock_id(&self, id: &str) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        Some(
            self.id_locks
                .get(checksum::crc32c(&[id.as_bytes()]) as usize % LOCK_STRIPES)?
                .lock()
                .await,
        )
    }
}

impl Presence {
    pub fn new(runtime: &Runtime, kv: Keys, watches: Arc<Watches>) -> Self {
        let first_new_bucket = BucketId(runtime.control.state().next_bucket_id);
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
            kv,
            watches,
            stopping: runtime.stopping.clone(),
            buckets: Default::default(),
            first_new_bucket,
            enable_lock: Default::default(),
            renewals: Default::default(),
            writes: Default::default(),
            failure_count: Default::default(),
        }
    }

    /// Returns the in-memory state of a bucket, and starts its background task on first use.
    /// Returns `None` if presence is not enabled for the bucket.
    fn get_or_track_bucket(self: &Arc<Self>, bucket: BucketId) -> Option<Arc<TrackedBucket>> {
        let mut buckets = self.buckets.lock();
        let view = self.control.view();
        if let Some(tracked) = buckets.get(&bucket)
            && view.bucket_info(tracked.rows_bucket).is_some()
        {
            return Some(Arc::clone(tracked));
        }

        let tracked = Arc::new(TrackedBucket {
            bucket,
            rows_bucket: view
                .state
                .buckets
                .get(&presence::rows_bucket_name(bucket))?
                .id,
            local_leases: Mutex::default(),
            present_ids: Mutex::default(),
            departures: Mutex::default(),
            id_locks: std::iter::repeat_with(Default::default)
                .take(LOCK_STRIPES)
                .collect(),
            last_contact: Mutex::default(),
            tracked_since: SteadyTime::now(),
            sweep_not_before_ms: AtomicU64::new(u64::MAX),
        });
        buckets.insert(bucket, Arc::clone(&tracked));

        let this = Arc::clone(self);
        let sweeper_bucket = Arc::clone(&tracked);
        worker::spawn_supervised("presence sweeper", move || {
            Arc::clone(&this).run_sweeper(Arc::clone(&sweeper_bucket))
        });
        Some(tracked)
    }

    /// Like [`Self::get_or_track_bucket`], but by name. If presence is not enabled for the bucket,
    /// first refreshes this node's copy of the cluster configuration, because another node may have
    /// just enabled it.
    async fn find_tracked_bucket(
        self: &Arc<Self>,
        bucket: &str,
    ) -> Result<Option<Arc<TrackedBucket>>, NodeError> {
        let id = self
            .control
            .view_with_bucket(bucket)
            .await?
            .value_bucket(bucket)?
            .id;
        if self.get_or_track_bucket(id).is_none() {
            self.control.catch_up_if_possible().await;
        }
        Ok(self.get_or_track_bucket(id))
    }

    /// Enables presence for a bucket, unless a concurrent arrival has done so.
    async fn enable_for_bucket(
        self: &Arc<Self>,
        caller: &Caller,
        bucket: &str,
    ) -> Result<Arc<TrackedBucket>, NodeError> {
        let _guard = self.enable_lock.lock().await;
        let find_tracked = || {
            Ok::<_, NodeError>(
                self.get_or_track_bucket(self.control.view().value_bucket(bucket)?.id),
            )
        };
        if find_tracked()?.is_none() {
            self.free_bucket_slot(caller).await?;
            self.control
                .submit(
                    caller,
                    Command::StartPresence {
                        bucket: bucket.to_owned(),
                    },
                )
                .await?;
            self.control.raft.catch_up().await?;
        }
        find_tracked()?.ok_or(NodeError::Busy)
    }

    /// Keeps an id present for `ttl_ms` from now. Returns whether that required a write. Fails if
    /// the TTL is out of range or a limit is reached.
    pub async fn renew(
        self: &Arc<Self>,
        caller: &Caller,
        bucket: &str,
        id: &str,
        ttl_ms: u64,
        value: Blob,
    ) -> Result<bool, NodeError> {
        if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
            return Err(out_of_range("ttl", "it must be between 1s and 24h"));
        }

        let tracked = match self.find_tracked_bucket(bucket).await? {
            Some(tracked) => tracked,
            None => Box::pin(self.enable_for_bucket(caller, bucket)).await?,
        };
        if !tracked.local_leases.lock().has(id) {
            tracked.check_capacity(id, caller.share.as_deref())?;
        }

        let row = PresenceClaim {
            node: self.cluster.identity.node,
            ttl_ms,
            online_since_ms: WallTime::now().as_millis(),
            value,
        };
        self.renewals.fetch_add(1, Ordering::Relaxed);
        // A renewal that leaves the stored row valid is recorded only in memory.
        if tracked
            .local_leases
            .lock()
            .renew(id, &row, SteadyTime::now().as_millis())
        {
            return Ok(false);
        }

        if let Some(caller_quota) = &caller.share {
            tracked
                .local_leases
                .lock()
                .assign_holder(id, caller_quota.owner_id());
        }
        let _guard = tracked.lock_id(id).await;
        // Renew again, because the entry may have expired during a long wait for the lock.
        tracked
            .local_leases
            .lock()
            .renew(id, &row, SteadyTime::now().as_millis());

        tracked.local_leases.lock().begin_check(id);
        let previous_rows =
            Box::pin(self.apply_intent(&tracked, id, Intent::Claim(row.clone()))).await?;
        tracked.local_leases.lock().mark_stored(id, &row);
        Ok(previous_rows.is_some())
    }

    /// Ends the presence of an id on all nodes.
    pub async fn sign_off(self: &Arc<Self>, bucket: &str, id: &str) -> Result<(), NodeError> {
        let Some(tracked) = self.find_tracked_bucket(bucket).await? else {
            return Ok(());
        };

        let rows = Box::pin(self.apply_intent(&tracked, id, Intent::Remove))
            .await?
            .unwrap_or_default();
        self.record_sign_off(tracked.bucket, id);

        // Send a message to each other node that had a row, without waiting for its watch to report
        // the deletion. Otherwise a renewal that reaches such a node first would be recorded only
        // in memory, and would not recreate the row.
        let other_nodes = rows
            .iter()
            .map(|row| row.node)
            .filter(|node| *node != self.cluster.identity.node && self.cluster.is_up(*node));
        let removal_request = || Request::PresenceRemoved {
            bucket: tracked.bucket,
            id: id.to_owned(),
        };
        join_all(other_nodes.map(|node| {
            self.cluster
                .request(node, removal_request(), REPLICA_RESPONSE_TIMEOUT)
        }))
        .await;
        Ok(())
    }

    /// Records in memory that an id has signed off, whether through this node or another node.
    pub fn record_sign_off(&self, bucket: BucketId, id: &str) {
        let tracked = self.buckets.lock().get(&bucket).cloned();
        if let Some(tracked) = tracked {
            tracked
                .local_leases
                .lock()
                .record_sign_off(id, SteadyTime::now().as_millis());
        }
    }

    /// Returns the time since the last message from a node, or `None` while that node is up.
    fn unreachable_ms(&self, tracked: &TrackedBucket, node: NodeId) -> Option<u64> {
        if self.cluster.is_up(node) {
            return None;
        }

        let last_contact = tracked
            .last_contact
            .lock()
            .get(&node)
            .copied()
            .unwrap_or(tracked.tracked_since);
        Some(time::millis(last_contact.elapsed()))
    }

    /// Reads the rows of an id, and changes them if `intent` requires it. Returns the previous
    /// rows, or `None` if nothing was written.
    async fn apply_intent(
        &self,
        tracked: &TrackedBucket,
        id: &str,
        intent: Intent,
    ) -> Result<Option<Vec<PresenceClaim>>, NodeError> {
        let key = tracked.index_key(id)?;
        let stored_object = self.kv.read_key(&key, None).await?.unwrap_or_default();
        let Some(Write { replaces, row }) = presence::plan_write(&stored_object, &intent, |node| {
            self.unreachable_ms(tracked, node)
        }) else {
            return Ok(None);
        };

        let put = |row: PresenceClaim| put_action("", Blob(row.encode().into()));
        let bucket = presence::rows_bucket_name(tracked.bucket);
        let action = row.map_or(Action::Delete, put);
        self.kv
            .replace_internal(&bucket, &key, action, replaces)
            .await?;
        self.writes.fetch_add(1, Ordering::Relaxed);
        Ok(Some(PresenceClaim::all_of(&stored_object)))
    }
}

impl Subsystem for Presence {
    fn levels(&self) -> Vec<(Series, u64)> {
        let present_count_sample = |(name, bucket): (&String, &Bucket)| {
            let tracked = self.buckets.lock().get(&bucket.id)?.clone();
            let count = tracked.present_ids.lock().as_ref()?.size();
            Some((
                Series::new(
                    "devices",
                    (SeriesKind::Bucket, name),
                    PRESENT,
                    Measure::ClusterLevel,
                ),
                count as u64,
            ))
        };
        self.control
            .state()
            .visible_buckets()
            .filter_map(present_count_sample)
            .collect()
    }

    fn gauges(&self) -> Vec<Gauge> {
        let buckets: Vec<_> = self.buckets.lock().values().cloned().collect();
        let sum = |count: fn(&TrackedBucket) -> usize| {
            buckets.iter().map(|tracked| count(tracked) as u64).sum()
        };
        let gauge = |name, help, value| Gauge { name, help, value };
        let counter =
            |name, help, count: &AtomicU64| gauge(name, help, count.load(Ordering::Relaxed));

        vec![
            gauge(
                "ringfort_presence_ids",
                "Ids that are present in the cluster.",
                sum(|tracked| tracked.present_ids.lock().as_ref().map_or(0, Roster::size)),
            ),
            gauge(
                "ringfort_presence_ids_here",
                "Ids that renew at this machine.",
                sum(|tracked| tracked.local_leases.lock().count()),
            ),
            counter(
                "ringfort_presence_renewals_total",
                "Arrivals and renewals.",
                &self.renewals,
            ),
            counter(
                "ringfort_presence_writes_total",
                "Arrivals, changes and departures that were stored.",
                &self.writes,
            ),
            counter(
                "ringfort_presence_failures_total",
                "Departures and readings of all ids that failed, and are tried again.",
                &self.failure_count,
            ),
        ]
    }
}

/// Starts the background task of each bucket in which presence is enabled.
impl Worker for Presence {
    const NAME: &str = "presence";

    async fn work(self: &Arc<Self>, _: &mut ()) -> Wake {
        for bucket in self.control.view().state.buckets_with_presence() {
            self.get_or_track_bucket(bucket);
        }
        Wake::ControlChange
    }
}
