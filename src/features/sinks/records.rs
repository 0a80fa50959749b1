//! Gives the entries of `map` buckets their values. Concurrent writes merge into a record that none
//! of them has made, so an event carries the record as it is at delivery.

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

/// The most records that are read concurrently.
const CONCURRENCY_MAX: usize = 32;
/// The timeout for the reads of one batch. It is short, because a consumer's node is waiting.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// A write that no live owner has after this time is lost, or was deleted and purged.
const WRITE_ARRIVAL_MS_MAX: u64 = 30_000;

impl SinkService {
    /// Returns the bucket that a log belongs to, if it is a map.
    fn map_of(&self, log: BucketId) -> Option<Bucket> {
        let view = self.control.view();
        let (id, _) = view.logs.iter().find(|(_, it)| it.id == log)?;
        view.bucket(*id).filter(|known| known.kind == Kind::Map)?;
        view.state
            .buckets
            .values()
            .find(|bucket| bucket.id == *id)
            .cloned()
    }

    /// Reads a record twice. The first read puts `writes` on a quorum. If two sinks read for
    /// concurrent writes, the later of their second reads then sees both.
    async fn read_record(
        &self,
        bucket: Bucket,
        key: IndexKey,
        writes: Vec<Dot>,
    ) -> (IndexKey, Option<Object>) {
        let read = async {
            let first = self
                .keys
                .read_acknowledged(&bucket, &key, &writes)
                .await
                .ok()?
                .unwrap_or_default();
            let second = self
                .keys
                .read_acknowledged(&bucket, &key, &[])
                .await
                .ok()?
                .unwrap_or_default();
            Some(merge::merge(&first, &second, Kind::Map))
        };
        let record = read.await;
        (key, record)
    }

    /// Gives the entries of maps their current records. Entries whose records cannot be read now,
    /// and all beyond `bytes_max`, are left out and keep waiting. The second list has those whose
    /// read failed.
    pub(super) async fn with_records<T>(
        &self,
        entries: Vec<(T, EntryId, LoggedChange)>,
        bytes_max: usize,
    ) -> (Vec<(T, LoggedChange)>, Vec<T>) {
        let mut maps = BTreeMap::new();
        let mut to_read = Vec::<(Bucket, IndexKey, Vec<Dot>)>::new();
        let mut keys = Vec::new();
        for (_, id, change) in &entries {
            let bucket = maps
                .entry(id.segment.bucket)
                .or_insert_with(|| self.map_of(id.segment.bucket))
                .as_ref();
            let key = bucket.and_then(|bucket| {
                Some(IndexKey::new(
                    bucket.id,
                    &Key::new(change.key.0.to_vec()).ok()?,
                ))
            });
            match (
                bucket.zip(key.clone()),
                to_read
                    .iter_mut()
                    .find(|(_, known, _)| Some(known) == key.as_ref()),
            ) {
                (_, Some((.., writes))) => writes.push(change.version.dot),
                (Some((bucket, key)), None) => {
                    to_read.push((bucket.clone(), key, vec![change.version.dot]))
                }
                (None, None) => {}
            }
            keys.push(key);
        }

        let reads: Vec<_> = to_read
            .into_iter()
            .map(|(bucket, key, writes)| self.read_record(bucket, key, writes))
            .collect();

        let mut reads = pin!(
            stream::iter(reads)
                .buffer_unordered(CONCURRENCY_MAX)
                .take_until(tokio::time::sleep(READ_TIMEOUT))
        );

        let mut records = BTreeMap::new();
        let mut bytes = 0;
        while bytes < 4 * bytes_max
            && let Some((key, record)) = reads.next().await
        {
            bytes += record.as_ref().map_or(0, Object::approx_size);
            records.insert(key, record);
        }

        let mut filled = Vec::with_capacity(entries.len());
        let mut bytes = 0;
        let mut unreadable = Vec::new();
        for ((item, _, mut change), key) in entries.into_iter().zip(keys) {
            if let Some(key) = key {
                let is_old =
                    WallTime::now().as_millis().abs_diff(change.logged_ms) > WRITE_ARRIVAL_MS_MAX;
                match records.get(&key) {
                    Some(Some(record)) if is_old || record.context.covers(change.version.dot) => {
                        change.version = map::version(record).unwrap_or(change.version);
                    }
                    Some(None) => {
                        unreadable.push(item);
                        continue;
                    }
                    Some(Some(_)) | None => continue,
                }
            }

            if bytes >= bytes_max {
                break;
            }

            bytes += change.bytes();
            filled.push((item, change));
        }

        (filled, unreadable)
    }
}
