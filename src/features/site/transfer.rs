//! Moves data between this cluster and the other site, a cluster with which it replicates buckets.
//! An object is a key's stored value with its version metadata. This module packs objects into
//! messages (parcels), and merges the objects that arrive. A key that fails does not block the
//! other keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::kv::map;

use super::SiteService;
use crate::errors::invalid_field_error;
use ringfort_base::id::PartitionId;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_kv::coordinator::absorb::ForeignObject;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_proto::level::Level;
use ringfort_proto::refusal::Refused;
use ringfort_proto::site::LinkTerms;
use ringfort_proto::site::exchange::{self, ChangedKey, PARCEL_KEYS_MAX, Parcel, SitePurgeFloors};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// The maximum number of keys that are read or logged concurrently.
const CONCURRENCY_MAX: usize = 32;
/// How often an empty log is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long [`SiteService::next_batch`] waits for a change.
const BATCH_WAIT: Duration = Duration::from_secs(3);
/// [`SiteService::pack_parcel`] stops reading after this time, so that its caller does not time
/// out.
const PACK_TIMEOUT: Duration = Duration::from_secs(5);

/// A set of leased change log entries.
pub(super) struct Batch {
    pub(super) id: String,
    /// The number of log entries. Several entries may refer to the same key.
    pub(super) entry_count: usize,
    pub(super) keys: Vec<ChangedKey>,
}

/// Keys that cannot be transferred now, with the first error that occurred.
#[derive(Default)]
pub(super) struct StuckKeys {
    pub(super) keys: Vec<ChangedKey>,
    pub(super) error: Option<NodeError>,
}

impl StuckKeys {
    pub(super) fn add(&mut self, keys: impl IntoIterator<Item = ChangedKey>, error: NodeError) {
        self.keys.extend(keys);
        self.error.get_or_insert(error);
    }

    pub(super) fn merge(&mut self, other: Self) {
        if let Some(error) = other.error {
            self.add([], error);
        }
        self.keys.extend(other.keys);
    }
}

pub(super) struct PackedParcel {
    pub(super) parcel: Parcel,
    /// The keys that did not fit.
    pub(super) remaining_keys: Vec<ChangedKey>,
    pub(super) stuck: StuckKeys,
}

#[derive(Default)]
pub(super) struct UnpackedParcel {
    pub(super) merged_count: usize,
    /// The keys that the sender must read and send again.
    pub(super) keys_to_reread: Vec<ChangedKey>,
    pub(super) stuck: StuckKeys,
}

impl UnpackedParcel {
    /// Returns the keys that the sender must send again, or the error if the parcel had only stuck
    /// keys.
    pub(super) fn into_keys_to_resend(self) -> Result<Vec<ChangedKey>, NodeError> {
        match self.stuck.error {
            Some(error) if self.merged_count == 0 && self.keys_to_reread.is_empty() => Err(error),
            Some(_) | None => Ok([self.keys_to_reread, self.stuck.keys].concat()),
        }
    }
}

/// Returns the bucket and index key of a key. Fails unless the link covers its bucket.
fn bucket_and_index_key<'v>(
    view: &'v View,
    terms: &LinkTerms,
    changed_key: &ChangedKey,
) -> Result<(&'v Bucket, IndexKey), NodeError> {
    if !terms.buckets.contains(&changed_key.bucket) {
        return Err(NodeError::Forbidden(
            "a bucket is linked on one site only; link again".to_owned(),
        ));
    }

    let bucket = view.value_bucket(&changed_key.bucket)?;
    Ok((
        bucket,
        IndexKey::new(bucket.id, &Key::new(changed_key.key.0.to_vec())?),
    ))
}

impl SiteService {
    /// Returns this site's purge floors, which show how far tombstones have been purged in each
    /// partition; see [`SitePurgeFloors`].
    pub(super) fn purge_floors(&self) -> SitePurgeFloors {
        let layout_version = self.control.state().layout.version;
        SitePurgeFloors {
            layout_version,
            by_partition: PartitionId::all()
                .map(|partition| self.store.purge_floor(partition))
                .collect(),
        }
    }

    /// Leases the next batch of changes. Waits up to [`BATCH_WAIT`] if there are none.
    pub(super) async fn next_batch(
        &self,
        lease: Duration,
        sizer: BatchSizer,
    ) -> Result<Option<Batch>, NodeError> {
        let started_at = time::mono();

        loop {
            let leased_batch = self
                .sinks
                .lease_changes(
                    SITE_SINK_NAME,
                    sizer.entries_max(),
                    sizer.bytes_max(),
                    lease,
                )
                .await?;

            if let Some(id) = leased_batch.batch_id {
                let entry_count = leased_batch.changes.len();
                let keys = ChangedKey::of(
                    leased_batch
                        .changes
                        .into_iter()
                        .map(|(_, bucket, change)| (bucket, change)),
                );
                return Ok(Some(Batch {
                    id,
                    entry_count,
                    keys,
                }));
            }

            if started_at.elapsed() >= BATCH_WAIT || self.stopping.has_begun() {
                return Ok(None);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn confirm_batch(&self, batch: &str) -> Result<(), NodeError> {
        match self
            .sinks
            .confirm_batch(SITE_SINK_NAME, batch, Vec::new())
            .await
        {
            // A machine has lost the batch's lease, so its changes will be delivered again.
            Err(NodeError::Control(Refused::Rejected { .. })) => Ok(()),
            result => result,
        }
    }

    /// Removes these keys from a batch, so that their changes stay undelivered when the batch is
    /// confirmed.
    pub(super) async fn withhold_keys(
        &self,
        batch: &str,
        keys: &[ChangedKey],
    ) -> Result<(), NodeError> {
        let keys: Vec<_> = keys
            .iter()
            .map(|changed_key| (changed_key.bucket.as_str(), &changed_key.key))
            .collect();
        if keys.is_empty() {
            Ok(())
        } else {
            self.sinks.withhold_keys(SITE_SINK_NAME, batch, &keys).await
        }
    }

    async fn read_changed_key(
        &self,
        view: &View,
        terms: &LinkTerms,
        changed_key: ChangedKey,
    ) -> (ChangedKey, Result<Option<Arc<Object>>, NodeError>) {
        let read = match bucket_and_index_key(view, terms, &changed_key) {
            Ok((bucket, key)) => {
                self.kv
                    .read_acknowledged(bucket, &key, &changed_key.dots)
                    .await
            }
            Err(error) => Err(error),
        };
        (changed_key, read)
    }

    /// Reads the current objects of as many keys as fit into one parcel. `level` is the version of
    /// the data format that the other site accepts.
    pub(super) async fn pack_parcel(
        &self,
        terms: &LinkTerms,
        level: Level,
        mut keys: Vec<ChangedKey>,
        sizer: BatchSizer,
    ) -> PackedParcel {
        let view = self.control.view();
        let started_at = time::mono();
        let mut reads = stream::iter(keys.clone())
            .map(|changed_key| self.read_changed_key(&view, terms, changed_key))
            .buffered(CONCURRENCY_MAX);

        let mut objects = Vec::new();
        let mut stuck = StuckKeys::default();
        let mut keys_read = 0;
        let mut bytes = 0;
        while bytes < sizer.bytes_max()
            && keys_read < PARCEL_KEYS_MAX
            && started_at.elapsed() < PACK_TIMEOUT
            && let Some((changed_key, read)) = reads.next().await
        {
            keys_read += 1;
            match read {
                Ok(Some(object)) => {
                    bytes += changed_key.key.0.len() + object.approx_size();
                    let object = Arc::unwrap_or_clone(object);
                    objects.push((
                        changed_key,
                        if level >= Level::FOUR {
                            object
                        } else {
                            map::without_add_notes(object)
                        },
                    ));
                }
                Ok(None) => {}
                Err(error) => stuck.add([changed_key], error),
            }
        }

        self.sent_objects
            .fetch_add(objects.len() as u64, Ordering::Relaxed);
        PackedParcel {
            parcel: Parcel {
                objects,
                steady_ms: SteadyTime::now().as_millis(),
            },
            remaining_keys: keys.split_off(keys_read),
            stuck,
        }
    }

    /// Merges a parcel into this site's data. `floors` are the purge floors that this site had
    /// before the other site read the parcel's objects.
    pub(super) async fn merge_parcel(
        &self,
        terms: &LinkTerms,
        floors: &SitePurgeFloors,
        parcel: Parcel,
    ) -> UnpackedParcel {
        let view = &*self.control.view();
        let mut unpacked = UnpackedParcel::default();
        let mut valid_objects = Vec::new();
        for (changed_key, mut object) in parcel.objects {
            object.convert_op_expiry(parcel.steady_ms, SteadyTime::now().as_millis());
            match self.validate_object(view, terms, floors, &changed_key, object) {
                Ok(Some(foreign)) => valid_objects.push((changed_key, foreign)),
                Ok(None) => unpacked.keys_to_reread.push(changed_key),
                Err(error) => unpacked.stuck.add([changed_key], error),
            }
        }

        // Log the changes for this site's sinks before merging. Otherwise, after a crash just after
        // the merge, the retry would find nothing new to log.
        let logged_objects = self
            .log_matching(
                view,
                valid_objects,
                |object| map::latest_write(object).is_none(),
                &mut unpacked.stuck,
            )
            .await;

        let (keys, objects_to_merge): (Vec<_>, Vec<_>) = logged_objects.into_iter().unzip();
        let outcomes = self.kv.merge_foreign_objects(view, &objects_to_merge).await;
        let mut merged_objects = Vec::new();
        for ((changed_key, foreign), outcome) in
            keys.into_iter().zip(objects_to_merge).zip(outcomes)
        {
            match outcome {
                Ok(true) => merged_objects.push((changed_key, foreign)),
                Ok(false) => unpacked.keys_to_reread.push(changed_key),
                Err(error) => unpacked.stuck.add([changed_key], error),
            }
        }

        // Changes of `map` buckets are logged after the merge instead, because for those a sink
        // reads the merged value when it delivers the change. They are logged on every attempt, so
        // a retry cannot miss them.
        unpacked.merged_count = self
            .log_matching(
                view,
                merged_objects,
                |object| map::latest_write(object).is_some(),
                &mut unpacked.stuck,
            )
            .await
            .len();
        self.received_objects
            .fetch_add(unpacked.merged_count as u64, Ordering::Relaxed);
        unpacked
    }

    /// Validates an object from the other site. Returns `None` if the object was read before this
    /// site last purged tombstones or moved the key's partition. Such an object could revive a
    /// deleted value, so it must be read again.
    fn validate_object(
        &self,
        view: &View,
        terms: &LinkTerms,
        floors: &SitePurgeFloors,
        changed_key: &ChangedKey,
        object: Object,
    ) -> Result<Option<ForeignObject>, NodeError> {
        let (bucket, key) = bucket_and_index_key(view, terms, changed_key)?;
        if !exchange::is_valid_object(&object, bucket.definition.kind) {
            return Err(invalid_field_error("parcel", "an object is malformed"));
        }

        if object.live_siblings(0).next().is_some() {
            self.disk.check_space()?;
        }

        let partition = key.partition();
        let purge_floor = floors.of(partition, view.assignment(partition).epoch);
        Ok(purge_floor
            .filter(|purge_floor| *purge_floor >= self.store.purge_floor(partition))
            .map(|purge_floor| ForeignObject {
                key,
                object,
                purge_floor,
            }))
    }

    /// Logs the objects that pass `should_log` for this site's sinks. Adds the keys that fail to
    /// `stuck`, and returns all other objects.
    async fn log_matching(
        &self,
        view: &View,
        objects: Vec<(ChangedKey, ForeignObject)>,
        should_log: fn(&Object) -> bool,
        stuck: &mut StuckKeys,
    ) -> Vec<(ChangedKey, ForeignObject)> {
        let log = |(changed_key, foreign): (ChangedKey, ForeignObject)| async move {
            let log_result = if should_log(&foreign.object) {
                self.log_for_sinks(view, &changed_key, &foreign).await
            } else {
                Ok(())
            };
            (changed_key, foreign, log_result)
        };

        let mut log_writes = stream::iter(objects)
            .map(log)
            .buffer_unordered(CONCURRENCY_MAX);
        let mut succeeded = Vec::new();
        while let Some((changed_key, foreign, log_result)) = log_writes.next().await {
            match log_result {
                Ok(()) => succeeded.push((changed_key, foreign)),
                Err(error) => stuck.add([changed_key], error),
            }
        }
        succeeded
    }

    async fn log_for_sinks(
        &self,
        view: &View,
        changed_key: &ChangedKey,
        foreign: &ForeignObject,
    ) -> Result<(), NodeError> {
        let mut sinks = view.state.sections.sinks.by_name.iter();
        if !sinks.any(|(name, sink)| {
            name != SITE_SINK_NAME && sink.feeds.contains_key(&changed_key.bucket)
        }) {
            return Ok(());
        }

        let bucket = view.value_bucket(&changed_key.bucket)?;
        if let Some(newest_write) = map::latest_write(&foreign.object) {
            let change = LoggedChange::for_map_write(
                changed_key.key.clone(),
                newest_write,
                Cause::SecondSite,
                WallTime::now().as_millis(),
            );
            return self.kv.log_for_all_sinks(view, bucket.id, change).await;
        }

        let local_object = self
            .kv
            .read_acknowledged(bucket, &foreign.key, &[])
            .await?
            .unwrap_or_default();

        for change in exchange::changes_from_merge(
            &changed_key.key,
            &local_object,
            &foreign.object,
            bucket.definition.kind,
            WallTime::now().as_millis(),
        ) {
            self.kv.log_for_all_sinks(view, bucket.id, change).await?;
        }
        Ok(())
    }
}
