//! Fills in the values of the events that a sink delivers for `map` buckets. In a `map` bucket,
//! each value is a *record* of fields, and concurrent writes merge field by field. No single write
//! contains the merged record. An event therefore carries the record as it is at delivery time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ringfort_base::id::BucketId;
use ringfort_base::time::WallTime;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::{Object, merge};

use super::SinkService;

/// The maximum number of records that are read concurrently.
const CONCURRENT_READS_MAX: usize = 32;
/// The timeout for all reads of one batch. It is short, because another node may be waiting for the
/// batch on behalf of a client.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a write may take to appear in its record after it was logged. If no live replica has
/// the write by then, it was either lost, or deleted and purged.
const WRITE_ARRIVAL_MS_MAX: u64 = 30_000;

impl SinkService {
    /// Returns the bucket that the change log `log_id` belongs to, if it is a `map` bucket.
    fn map_bucket_of(&self, log_id: BucketId) -> Option<Bucket> {
        let view = self.control.view();
        let (bucket_id, _) = view
            .change_logs
            .iter()
            .find(|(_, change_log)| change_log.id == log_id)?;
        view.bucket_info(*bucket_id)
            .filter(|bucket| bucket.kind == Kind::Map)?;
        view.state
            .buckets
            .values()
            .find(|bucket| bucket.id == *bucket_id)
            .cloned()
    }

    /// Reads a record twice and merges the results. `writes` are the writes whose events this node
    /// is about to deliver.
    ///
    /// The second read ensures that at least one event carries the fully merged record. Suppose
    /// that two nodes each deliver one of two concurrent writes. After a node's first read, a
    /// quorum stores that node's write. Whichever node finishes its first read last therefore sees
    /// both writes in its second read.
    async fn read_record(
        &self,
        bucket: Bucket,
        key: IndexKey,
        writes: Vec<Dot>,
    ) -> (IndexKey, Option<Object>) {
        let read = async {
            let first_read = self
                .kv
                .read_acknowledged(&bucket, &key, &writes)
                .await
                .ok()?
                .unwrap_or_default();
            let second_read = self
                .kv
                .read_acknowledged(&bucket, &key, &[])
                .await
                .ok()?
                .unwrap_or_default();
            Some(merge::merge(&first_read, &second_read, Kind::Map))
        };
        let record = read.await;
        (key, record)
    }

    /// Replaces the value of each log entry from a `map` bucket with the current record. Other
    /// entries are returned unchanged. `T` is a tag by which the caller identifies an entry.
    /// Returns the completed entries, and the tags of the entries whose record could not be read.
    ///
    /// An entry is in neither list, and stays undelivered, in these cases:
    /// - Its record was not read in time.
    /// - Its record lacks the entry's write, and `WRITE_ARRIVAL_MS_MAX` has not yet passed.
    /// - The batch has reached `bytes_max`.
    pub(super) async fn fill_in_map_records<T>(
        &self,
        entries: Vec<(T, EntryId, LoggedChange)>,
        bytes_max: usize,
    ) -> (Vec<(T, LoggedChange)>, Vec<T>) {
        let mut map_buckets = BTreeMap::new();
        let mut pending_reads = Vec::<(Bucket, IndexKey, Vec<Dot>)>::new();
        let mut keys = Vec::new();
        for (_, id, change) in &entries {
            let bucket = map_buckets
                .entry(id.segment.bucket)
                .or_insert_with(|| self.map_bucket_of(id.segment.bucket))
                .as_ref();
            let key = bucket.and_then(|bucket| {
                Some(IndexKey::new(
                    bucket.id,
                    &Key::new(change.key.0.to_vec()).ok()?,
                ))
            });
            match (
                bucket.zip(key.clone()),
                pending_reads
                    .iter_mut()
                    .find(|(_, pending_key, _)| Some(pending_key) == key.as_ref()),
            ) {
                (_, Some((.., writes))) => writes.push(change.version.dot),
                (Some((bucket, key)), None) => {
                    pending_reads.push((bucket.clone(), key, vec![change.version.dot]))
                }
                (None, None) => {}
            }
            keys.push(key);
        }

        let reads: Vec<_> = pending_reads
            .into_iter()
            .map(|(bucket, key, writes)| self.read_record(bucket, key, writes))
            .collect();

        let mut reads = pin!(
            stream::iter(reads)
                .buffer_unordered(CONCURRENT_READS_MAX)
                .take_until(tokio::time::sleep(READ_TIMEOUT))
        );

        let mut records = BTreeMap::new();
        let mut record_bytes = 0;
        while record_bytes < 4 * bytes_max
            && let Some((key, record)) = reads.next().await
        {
            record_bytes += record.as_ref().map_or(0, Object::approx_size);
            records.insert(key, record);
        }

        let mut completed_entries = Vec::with_capacity(entries.len());
        let mut total_bytes = 0;
        let mut unreadable_tags = Vec::new();
        for ((entry_tag, _, mut change), key) in entries.into_iter().zip(keys) {
            if let Some(key) = key {
                let is_write_overdue =
                    WallTime::now().as_millis().abs_diff(change.logged_ms) > WRITE_ARRIVAL_MS_MAX;
                match records.get(&key) {
                    Some(Some(record))
                        if is_write_overdue || record.context.covers(change.version.dot) =>
                    {
                        change.version = map::sink_version(record).unwrap_or(change.version);
                    }
                    Some(None) => {
                        unreadable_tags.push(entry_tag);
                        continue;
                    }
                    Some(Some(_)) | None => continue,
                }
            }

            if total_bytes >= bytes_max {
                break;
            }

            total_bytes += change.payload_bytes();
            completed_entries.push((entry_tag, change));
        }

        (completed_entries, unreadable_tags)
    }
}
