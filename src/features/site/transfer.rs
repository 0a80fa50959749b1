//! Moves data between this cluster and the other site, a cluster with which it replicates buckets.
//! This module builds the object batches to send, and merges those that arrive. An object is a
//! key's stored value with its version metadata. The failure of one key does not block the other
//! keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringfort_proto::kv::map;

use super::SiteService;
use crate::errors::invalid_field_error;
use ringfort_base::id::PartitionId;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_kv::coordinator::absorb::ForeignObject;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::refusal::Refused;
use ringfort_proto::site::LinkTerms;
use ringfort_proto::site::exchange::{
    self, BATCH_KEYS_MAX, ChangedKey, ObjectBatch, SinkFingerprints, SitePurgeFloors,
};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// The maximum number of keys that are read or logged concurrently.
const CONCURRENCY_MAX: usize = 32;
/// How often the change log is polled while it is empty.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for a change when the change log is empty.
const LOG_BATCH_WAIT: Duration = Duration::from_secs(3);
/// The time limit for reading one object batch. It keeps the request that waits for the batch from
/// timing out.
const READ_TIME_LIMIT: Duration = Duration::from_secs(5);

/// A log batch: a set of leased change log entries, each of which names a changed key.
pub(super) struct LogBatch {
    pub(super) id: String,
    /// The number of log entries. Several entries may refer to the same key.
    pub(super) entry_count: usize,
    pub(super) keys: Vec<ChangedKey>,
}

/// Keys that cannot be transferred now, with the first error that occurred.
#[derive(Default)]
pub(super) struct KeyFailures {
    pub(super) keys: Vec<ChangedKey>,
    pub(super) error: Option<NodeError>,
}

impl KeyFailures {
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

pub(super) struct BatchReadResult {
    pub(super) object_batch: ObjectBatch,
    /// The keys that were not read, because the object batch reached its size or time limit.
    pub(super) remaining_keys: Vec<ChangedKey>,
    pub(super) failures: KeyFailures,
}

#[derive(Default)]
pub(super) struct BatchMergeResult {
    pub(super) merged_count: usize,
    /// The keys that the sender must read and send again.
    pub(super) keys_to_reread: Vec<ChangedKey>,
    pub(super) failures: KeyFailures,
}

impl BatchMergeResult {
    /// Returns the keys that the sender must send again. If every key failed, returns the first
    /// error instead.
    pub(super) fn into_keys_to_resend(self) -> Result<Vec<ChangedKey>, NodeError> {
        match self.failures.error {
            Some(error) if self.merged_count == 0 && self.keys_to_reread.is_empty() => Err(error),
            Some(_) | None => Ok([self.keys_to_reread, self.failures.keys].concat()),
        }
    }
}

/// Returns the bucket of `changed_key`, and the key's form in the storage index. Fails unless the
/// bucket is linked between the sites.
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

    /// Leases the next log batch. Waits up to [`LOG_BATCH_WAIT`] if the change log is empty.
    pub(super) async fn lease_log_batch(
        &self,
        lease_duration: Duration,
        sizer: BatchSizer,
    ) -> Result<Option<LogBatch>, NodeError> {
        let started_at = time::mono();

        loop {
            let leased_batch = self
                .sinks
                .lease_changes(
                    SITE_SINK_NAME,
                    sizer.entries_max(),
                    sizer.bytes_max(),
                    lease_duration,
                )
                .await?;

            if let Some(id) = leased_batch.batch_id {
                self.log_deletions_for_newer_sinks(&leased_batch.changes)
                    .await?;

                let entry_count = leased_batch.changes.len();
                let keys = ChangedKey::from_changes(
                    leased_batch
                        .changes
                        .into_iter()
                        .map(|(_, bucket, change)| (bucket, change)),
                );
                return Ok(Some(LogBatch {
                    id,
                    entry_count,
                    keys,
                }));
            }

            if started_at.elapsed() >= LOG_BATCH_WAIT || self.stopping.has_begun() {
                return Ok(None);
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn confirm_batch(&self, batch_id: &str) -> Result<(), NodeError> {
        match self
            .sinks
            .confirm_batch(SITE_SINK_NAME, batch_id, Vec::new())
            .await
        {
            // One of this site's machines no longer has the batch's lease. This is not an error:
            // the changes will be delivered again.
            Err(NodeError::Control(Refused::Rejected { .. })) => Ok(()),
            result => result,
        }
    }

    /// Removes `keys` from a log batch. Their changes then remain in the change log as undelivered
    /// when the batch is confirmed.
    pub(super) async fn withhold_keys(
        &self,
        batch_id: &str,
        keys: &[ChangedKey],
    ) -> Result<(), NodeError> {
        let keys: Vec<_> = keys
            .iter()
            .map(|changed_key| (changed_key.bucket.as_str(), &changed_key.key))
            .collect();
        if keys.is_empty() {
            Ok(())
        } else {
            self.sinks
                .withhold_keys(SITE_SINK_NAME, batch_id, &keys)
                .await
        }
    }

    async fn read_changed_key(
        &self,
        view: &View,
        terms: &LinkTerms,
        changed_key: ChangedKey,
    ) -> (ChangedKey, Result<Option<Arc<Object>>, NodeError>) {
        let read_result = match bucket_and_index_key(view, terms, &changed_key) {
            Ok((bucket, key)) => {
                self.kv
                    .read_acknowledged(bucket, &key, &changed_key.dots)
                    .await
            }
            Err(error) => Err(error),
        };
        (changed_key, read_result)
    }

    /// Reads the current objects of as many keys as fit into one object batch. `format_level` is
    /// the version of the data format that the other site accepts.
    pub(super) async fn read_object_batch(
        &self,
        terms: &LinkTerms,
        format_level: FormatLevel,
        mut keys: Vec<ChangedKey>,
        sizer: BatchSizer,
    ) -> BatchReadResult {
        let view = self.control.view();
        let started_at = time::mono();
        let mut reads = stream::iter(keys.clone())
            .map(|changed_key| self.read_changed_key(&view, terms, changed_key))
            .buffered(CONCURRENCY_MAX);

        let mut objects = Vec::new();
        let mut failures = KeyFailures::default();
        let mut read_key_count = 0;
        let mut batch_bytes = 0;
        while batch_bytes < sizer.bytes_max()
            && read_key_count < BATCH_KEYS_MAX
            && started_at.elapsed() < READ_TIME_LIMIT
            && let Some((changed_key, read_result)) = reads.next().await
        {
            read_key_count += 1;
            match read_result {
                Ok(Some(object)) => {
                    batch_bytes += changed_key.key.0.len() + object.approx_size();
                    let object = Arc::unwrap_or_clone(object);
                    objects.push((
                        changed_key,
                        if format_level >= FormatLevel::FOUR {
                            object
                        } else {
                            map::without_add_notes(object)
                        },
                    ));
                }
                Ok(None) => {}
                Err(error) => failures.add([changed_key], error),
            }
        }

        self.sent_object_count
            .fetch_add(objects.len() as u64, Ordering::Relaxed);
        BatchReadResult {
            object_batch: ObjectBatch {
                objects,
                monotonic_ms: MonotonicTime::now().as_millis(),
            },
            remaining_keys: keys.split_off(read_key_count),
            failures,
        }
    }

    /// Merges an object batch into this site's data. `purge_floors` show how far this site had
    /// purged tombstones before the other site read the objects.
    pub(super) async fn merge_object_batch(
        &self,
        terms: &LinkTerms,
        purge_floors: &SitePurgeFloors,
        object_batch: ObjectBatch,
        remote_sinks: &SinkFingerprints,
    ) -> BatchMergeResult {
        let view = &*self.control.view();
        let mut merge_result = BatchMergeResult::default();
        let mut valid_objects = Vec::new();
        for (changed_key, mut object) in object_batch.objects {
            object
                .convert_dedup_expiry(object_batch.monotonic_ms, MonotonicTime::now().as_millis());
            match self.validate_object(view, terms, purge_floors, &changed_key, object) {
                Ok(Some(foreign_object)) => valid_objects.push((changed_key, foreign_object)),
                Ok(None) => merge_result.keys_to_reread.push(changed_key),
                Err(error) => merge_result.failures.add([changed_key], error),
            }
        }

        // Log the changes for this site's own sinks before merging. In the other order, a crash
        // between the two steps would lose the log entries, because the retry would see no change.
        // Changes to `map` buckets are logged later.
        let logged_objects = self
            .log_selected_objects(
                view,
                remote_sinks,
                valid_objects,
                |object| map::latest_write(object).is_none(),
                &mut merge_result.failures,
            )
            .await;

        let (keys, objects_to_merge): (Vec<_>, Vec<_>) = logged_objects.into_iter().unzip();
        let outcomes = self.kv.merge_foreign_objects(view, &objects_to_merge).await;
        let mut merged_objects = Vec::new();
        for ((changed_key, foreign_object), outcome) in
            keys.into_iter().zip(objects_to_merge).zip(outcomes)
        {
            match outcome {
                Ok(true) => merged_objects.push((changed_key, foreign_object)),
                Ok(false) => merge_result.keys_to_reread.push(changed_key),
                Err(error) => merge_result.failures.add([changed_key], error),
            }
        }

        // Log the changes to `map` buckets after the merge, because a sink reads the merged value
        // when it delivers such a change. This order is crash-safe: a retry logs a `map` change
        // even if the object is already merged.
        merge_result.merged_count = self
            .log_selected_objects(
                view,
                remote_sinks,
                merged_objects,
                |object| map::latest_write(object).is_some(),
                &mut merge_result.failures,
            )
            .await
            .len();
        self.received_object_count
            .fetch_add(merge_result.merged_count as u64, Ordering::Relaxed);
        merge_result
    }

    /// Validates an object from the other site.
    ///
    /// Returns `None` if the key's partition has moved or has had tombstones purged since this site
    /// reported `purge_floors`. The object could then revive a deleted value, so the other site
    /// must read it again.
    fn validate_object(
        &self,
        view: &View,
        terms: &LinkTerms,
        purge_floors: &SitePurgeFloors,
        changed_key: &ChangedKey,
        object: Object,
    ) -> Result<Option<ForeignObject>, NodeError> {
        let (bucket, key) = bucket_and_index_key(view, terms, changed_key)?;
        if !exchange::is_valid_object(&object, bucket.definition.kind) {
            return Err(invalid_field_error("parcel", "an object is malformed"));
        }

        if object.live_siblings(0).next().is_some() {
            self.disk.check_accepts_writes()?;
        }

        let partition = key.partition();
        let purge_floor = purge_floors.floor_of(partition, view.assignment(partition).epoch);
        Ok(purge_floor
            .filter(|purge_floor| *purge_floor >= self.store.purge_floor(partition))
            .map(|purge_floor| ForeignObject {
                key,
                object,
                purge_floor,
            }))
    }

    /// Writes change log entries for this site's sinks, for each object that `should_log` selects.
    /// Adds the keys that fail to `failures`. Returns the objects that were logged or did not need
    /// logging.
    async fn log_selected_objects(
        &self,
        view: &View,
        remote_sinks: &SinkFingerprints,
        objects: Vec<(ChangedKey, ForeignObject)>,
        should_log: fn(&Object) -> bool,
        failures: &mut KeyFailures,
    ) -> Vec<(ChangedKey, ForeignObject)> {
        let log_object = |(changed_key, foreign_object): (ChangedKey, ForeignObject)| async move {
            let log_result = if should_log(&foreign_object.object) {
                self.log_for_sinks(view, remote_sinks, &changed_key, &foreign_object)
                    .await
            } else {
                Ok(())
            };
            (changed_key, foreign_object, log_result)
        };

        let mut log_writes = stream::iter(objects)
            .map(log_object)
            .buffer_unordered(CONCURRENCY_MAX);
        let mut successful_objects = Vec::new();
        while let Some((changed_key, foreign_object, log_result)) = log_writes.next().await {
            match log_result {
                Ok(()) => successful_objects.push((changed_key, foreign_object)),
                Err(error) => failures.add([changed_key], error),
            }
        }
        successful_objects
    }
}
