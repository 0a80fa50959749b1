//! Presence tracks which ids (usually devices) are online. An id stays present as long as its
//! device renews it within a TTL. Each node that receives an id's renewals stores its own row (a
//! `PresenceClaim`) for the id, so an id may have several rows.
//!
//! This file handles arrivals, renewals and sign-offs (requests to go offline).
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
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_kv::Keys;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::{Runtime, worker};

use ringfort_observe::outcomes::{Measure, Series, SeriesKind, SeriesResult};
use ringfort_proto::control::Bucket;
use ringfort_proto::control::Command;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Action;
use ringfort_proto::message::Request;
use ringfort_proto::presence::roster::Roster;
use ringfort_proto::presence::table::RenewalTable;
use ringfort_proto::presence::{
    self, PresenceClaim, PresenceWrite, RowChange, TTL_MS_MAX, TTL_MS_MIN,
};
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_store::partition::open::DiskStore;

pub mod departures;
mod room;
mod sweeper;
pub mod view;

/// The number of locks per bucket. An id's hash selects its lock.
const LOCK_STRIPES: usize = 2048;

pub struct Presence {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    store: Arc<DiskStore>,
    kv: Keys,
    watches: Arc<Watches>,
    stopping: ShutdownSignal,
    buckets: Mutex<BTreeMap<BucketId, Arc<TrackedBucket>>>,
    /// Buckets with this id or a higher one were created after this node started.
    first_new_bucket_id: BucketId,
    /// Held while presence is enabled for a bucket, so that concurrent first arrivals send only one
    /// control command.
    enable_lock: tokio::sync::Mutex<()>,
    renewal_count: AtomicU64,
    write_count: AtomicU64,
    failure_count: AtomicU64,
}

/// What this node keeps in memory for one bucket in which presence is enabled.
struct TrackedBucket {
    bucket_id: BucketId,
    /// The internal bucket that stores the presence rows.
    rows_bucket_id: BucketId,
    /// The expiry time of each id whose renewals this node receives.
    local_leases: Mutex<RenewalTable>,
    /// The roster: all ids that are present anywhere in the cluster. It is `None` until all rows
    /// have been read, and while the subscription to row changes is interrupted.
    roster: Mutex<Option<Roster>>,
    departures: Mutex<departures::Departures>,
    /// Striped locks. An id's lock is held while this node reads and writes its row for the id.
    id_locks: Vec<tokio::sync::Mutex<()>>,
    /// When this node last received a message from each peer, including peers that have left the
    /// cluster.
    last_contact_by_node: Mutex<BTreeMap<NodeId, MonotonicTime>>,
    /// When this node began to track the bucket.
    tracked_since: MonotonicTime,
    /// The monotonic time from which this node may remove the rows of unreachable nodes. It is
    /// `u64::MAX` while the roster is being loaded.
    sweep_not_before_ms: AtomicU64,
}

impl TrackedBucket {
    fn index_key(&self, id: &str) -> Result<IndexKey, NodeError> {
        Ok(IndexKey::new(self.rows_bucket_id, &Key::new(id.into())?))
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
        let first_new_bucket_id = BucketId(runtime.control.state().next_bucket_id);
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            store: runtime.store.clone(),
            kv,
            watches,
            stopping: runtime.stopping.clone(),
            buckets: Default::default(),
            first_new_bucket_id,
            enable_lock: Default::default(),
            renewal_count: Default::default(),
            write_count: Default::default(),
            failure_count: Default::default(),
        }
    }

    /// Returns the in-memory state of a bucket, and starts its background task on first use.
    /// Returns `None` if presence is not enabled for the bucket.
    fn get_or_track_bucket(self: &Arc<Self>, bucket_id: BucketId) -> Option<Arc<TrackedBucket>> {
        let mut buckets = self.buckets.lock();
        let view = self.control.view();
        if let Some(tracked) = buckets.get(&bucket_id)
            && view.bucket_info(tracked.rows_bucket_id).is_some()
        {
            return Some(Arc::clone(tracked));
        }

        let tracked = Arc::new(TrackedBucket {
            bucket_id,
            rows_bucket_id: view
                .state
                .buckets
                .get(&presence::rows_bucket_name(bucket_id))?
                .id,
            local_leases: Mutex::default(),
            roster: Mutex::default(),
            departures: Mutex::default(),
            id_locks: std::iter::repeat_with(Default::default)
                .take(LOCK_STRIPES)
                .collect(),
            last_contact_by_node: Mutex::default(),
            tracked_since: MonotonicTime::now(),
            sweep_not_before_ms: AtomicU64::new(u64::MAX),
        });
        buckets.insert(bucket_id, Arc::clone(&tracked));

        let this = Arc::clone(self);
        let sweeper_bucket = Arc::clone(&tracked);
        worker::spawn_supervised("presence sweeper", move || {
            Arc::clone(&this).run_sweeper(Arc::clone(&sweeper_bucket))
        });
        Some(tracked)
    }

    /// Like [`Self::get_or_track_bucket`], but takes a bucket name. Before it returns `None`, it
    /// refreshes this node's copy of the cluster configuration, because another node may just have
    /// enabled presence.
    async fn find_tracked_bucket(
        self: &Arc<Self>,
        bucket_name: &str,
    ) -> Result<Option<Arc<TrackedBucket>>, NodeError> {
        let bucket_id = self
            .control
            .view_with_bucket(bucket_name)
            .await?
            .value_bucket(bucket_name)?
            .id;
        if self.get_or_track_bucket(bucket_id).is_none() {
            self.control.catch_up_if_possible().await;
        }
        Ok(self.get_or_track_bucket(bucket_id))
    }

    /// Enables presence for a bucket, unless a concurrent request has already enabled it.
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
            self.ensure_bucket_slot(caller).await?;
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

    /// Keeps an id present for `ttl_ms` from now. Returns whether a row had to be written. Fails if
    /// the TTL is out of range, or if there are too many ids or buckets with presence.
    pub async fn renew(
        self: &Arc<Self>,
        caller: &Caller,
        bucket_name: &str,
        id: &str,
        ttl_ms: u64,
        value: Blob,
    ) -> Result<bool, NodeError> {
        if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
            return Err(out_of_range("ttl", "it must be between 1s and 24h"));
        }

        let tracked = match self.find_tracked_bucket(bucket_name).await? {
            Some(tracked) => tracked,
            None => Box::pin(self.enable_for_bucket(caller, bucket_name)).await?,
        };
        if !tracked.local_leases.lock().contains(id) {
            tracked.check_capacity(id, caller.share.as_deref())?;
        }

        let row = PresenceClaim {
            node: self.cluster.identity.node,
            ttl_ms,
            online_since_ms: WallTime::now().as_millis(),
            value,
        };
        self.renewal_count.fetch_add(1, Ordering::Relaxed);
        // If the stored row has the same value and TTL, record the renewal only in memory.
        if tracked
            .local_leases
            .lock()
            .renew(id, &row, MonotonicTime::now().as_millis())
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
        // Renew again, because the lease may have expired during a long wait for the lock.
        tracked
            .local_leases
            .lock()
            .renew(id, &row, MonotonicTime::now().as_millis());

        tracked.local_leases.lock().begin_check(id);
        let previous_rows =
            Box::pin(self.change_rows(&tracked, id, RowChange::Claim(row.clone()))).await?;
        tracked.local_leases.lock().mark_stored(id, &row);
        Ok(previous_rows.is_some())
    }

    /// Ends the presence of an id on all nodes.
    pub async fn sign_off(self: &Arc<Self>, bucket_name: &str, id: &str) -> Result<(), NodeError> {
        let Some(tracked) = self.find_tracked_bucket(bucket_name).await? else {
            return Ok(());
        };

        let rows = Box::pin(self.change_rows(&tracked, id, RowChange::RemoveAll))
            .await?
            .unwrap_or_default();
        self.record_sign_off(tracked.bucket_id, id);

        // Notify the other nodes that had a row, because their subscriptions report the deletion
        // only after a delay. Until a node learns of it, the node records renewals only in memory,
        // so a renewed id would appear offline.
        let other_nodes = rows
            .iter()
            .map(|row| row.node)
            .filter(|node| *node != self.cluster.identity.node && self.cluster.is_up(*node));
        let removal_request = || Request::PresenceRemoved {
            bucket: tracked.bucket_id,
            id: id.to_owned(),
        };
        join_all(other_nodes.map(|node| {
            self.cluster
                .request(node, removal_request(), REPLICA_RESPONSE_TIMEOUT)
        }))
        .await;
        Ok(())
    }

    /// Records in memory that an id has signed off. The sign-off request may have reached this node
    /// or a peer.
    pub fn record_sign_off(&self, bucket: BucketId, id: &str) {
        let tracked = self.buckets.lock().get(&bucket).cloned();
        if let Some(tracked) = tracked {
            tracked
                .local_leases
                .lock()
                .record_sign_off(id, MonotonicTime::now().as_millis());
        }
    }

    /// Returns the time since the last message from a node, or `None` while that node is up.
    fn unreachable_ms(&self, tracked: &TrackedBucket, node: NodeId) -> Option<u64> {
        if self.cluster.is_up(node) {
            return None;
        }

        let last_contact_at = tracked
            .last_contact_by_node
            .lock()
            .get(&node)
            .copied()
            .unwrap_or(tracked.tracked_since);
        Some(time::millis(last_contact_at.elapsed()))
    }

    /// Reads the rows of an id, and applies `change` to them. Returns the previous rows, or `None`
    /// if no write was needed.
    async fn change_rows(
        &self,
        tracked: &TrackedBucket,
        id: &str,
        change: RowChange,
    ) -> Result<Option<Vec<PresenceClaim>>, NodeError> {
        let key = tracked.index_key(id)?;
        let stored_object = self.kv.read_key(&key, None).await?.unwrap_or_default();
        let Some(PresenceWrite { replaces, row }) =
            presence::plan_write(&stored_object, &change, |node| {
                self.unreachable_ms(tracked, node)
            })
        else {
            return Ok(None);
        };

        let put = |row: PresenceClaim| put_action("", Blob(row.encode().into()));
        let rows_bucket_name = presence::rows_bucket_name(tracked.bucket_id);
        let action = row.map_or(Action::Delete, put);
        self.kv
            .replace_internal(&rows_bucket_name, &key, action, replaces)
            .await?;
        self.write_count.fetch_add(1, Ordering::Relaxed);
        Ok(Some(PresenceClaim::decode_all(&stored_object)))
    }
}

impl Subsystem for Presence {
    fn monitored_counts(&self) -> Vec<(Series, u64)> {
        let present_count_sample = |(name, bucket): (&String, &Bucket)| {
            let tracked = self.buckets.lock().get(&bucket.id)?.clone();
            let id_count = tracked.roster.lock().as_ref()?.id_count();
            Some((
                Series::new(
                    "devices",
                    (SeriesKind::Bucket, name),
                    SeriesResult::Present,
                    Measure::ClusterLevel,
                ),
                id_count as u64,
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
        let sum_over_buckets = |count: fn(&TrackedBucket) -> usize| {
            buckets.iter().map(|tracked| count(tracked) as u64).sum()
        };
        let gauge = |name, help, value| Gauge { name, help, value };
        let counter =
            |name, help, count: &AtomicU64| gauge(name, help, count.load(Ordering::Relaxed));

        vec![
            gauge(
                "ringfort_presence_ids",
                "Ids that are present in the cluster.",
                sum_over_buckets(|tracked| {
                    tracked.roster.lock().as_ref().map_or(0, Roster::id_count)
                }),
            ),
            gauge(
                "ringfort_presence_ids_here",
                "Ids that renew at this machine.",
                sum_over_buckets(|tracked| tracked.local_leases.lock().id_count()),
            ),
            counter(
                "ringfort_presence_renewals_total",
                "Arrivals and renewals.",
                &self.renewal_count,
            ),
            counter(
                "ringfort_presence_writes_total",
                "Arrivals, changes and departures that were stored.",
                &self.write_count,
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
