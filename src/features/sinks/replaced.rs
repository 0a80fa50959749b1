//! Logs a delete for each key that disappears when a bucket is overwritten from a backup (an
//! in-place restore). Sinks deliver the change log to external receivers. After such a restore,
//! each sink resends all values of the bucket, but that does not cover the removed keys. Without
//! the deletes, a receiver would retain those keys.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::{CONCURRENCY_MAX, SinkService};
use crate::kv_requests::forward_range;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::time::WallTime;
use ringfort_proto::change_log::change::{Cause, LoggedChange};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::object::{Content, Object, Sibling, Stamp};
use ringfort_runtime::error::NodeError;

const PAGE_KEYS_MAX: usize = 2000;
/// The memory limit for the deletes, enough for about a million short keys. The deletes are held in
/// memory until the restored bucket replaces the old one.
const DELETES_BYTES_MAX: usize = 192 << 20;

impl SinkService {
    /// Returns a delete for each key that is in `bucket` but not in the staging bucket, which holds
    /// the restored data. In a `siblings` bucket, every key gets a delete. Returns nothing if
    /// `bucket` has no sink.
    pub async fn deletes_for_dropped_keys(
        &self,
        bucket: &str,
        staging_bucket_id: BucketId,
    ) -> Result<Vec<LoggedChange>, NodeError> {
        let view = self.control.view();
        let old_bucket = view.user_bucket(bucket)?;
        let mut deletes = Vec::new();
        let mut deletes_bytes = 0;
        let now_ms = WallTime::now().as_millis();

        let mut next_cursor = view.change_log_of(old_bucket.id).map(|_| Vec::new());
        while let Some(after) = next_cursor.take() {
            let range = forward_range("", after);

            let mut page_deletes = BTreeMap::new();
            let collect = |key: &[u8], object: &Object| {
                page_deletes.extend(
                    delete_for_key(key, object, old_bucket.definition.kind, now_ms)
                        .map(|delete| (key.to_vec(), delete)),
                );
                next_cursor = (page_deletes.len() >= PAGE_KEYS_MAX).then(|| key.to_vec());
                next_cursor.is_none()
            };
            self.kv
                .visit_objects(old_bucket.id, range.clone(), PAGE_KEYS_MAX, collect)
                .await?;

            let exclude_restored_key = |key: &[u8], object: &Object| {
                if object.live_siblings(now_ms).next().is_some() {
                    page_deletes.remove(key);
                }

                page_deletes
                    .last_key_value()
                    .is_some_and(|(last_key, _)| key < last_key.as_slice())
            };

            // In a `siblings` bucket, even a restored key needs a delete. Such a bucket retains
            // concurrent values, so the restored value would not overwrite the old values at the
            // receiver.
            if old_bucket.definition.kind != Kind::Siblings {
                self.kv
                    .visit_objects(
                        staging_bucket_id,
                        range,
                        PAGE_KEYS_MAX,
                        exclude_restored_key,
                    )
                    .await?;
            }

            deletes_bytes += page_deletes
                .keys()
                .map(|key| key.len() + size_of::<LoggedChange>())
                .sum::<usize>();
            if deletes_bytes > DELETES_BYTES_MAX {
                return Err(NodeError::Unprocessable("they are too many".to_owned()));
            }

            deletes.extend(page_deletes.into_values());
        }
        Ok(deletes)
    }

    /// Logs these changes for all sinks of a bucket.
    pub async fn log_changes(
        &self,
        bucket: BucketId,
        changes: Vec<LoggedChange>,
    ) -> Result<(), NodeError> {
        if changes.is_empty() {
            return Ok(());
        }

        // The restored `bucket` has just replaced the old one. Catch up with the Raft leader,
        // because this node cannot find the bucket's change log until it knows of the replacement.
        self.control.raft.catch_up().await?;
        let view = &self.control.view();
        let log_change = |change| self.kv.log_for_all_sinks(view, bucket, change);
        stream::iter(changes)
            .map(log_change)
            .buffer_unordered(CONCURRENCY_MAX)
            .try_collect()
            .await
    }
}

/// Returns a delete for a key, or `None` if the key has no value. The delete's timestamp is just
/// above the removed value's, so that any later write wins over the delete.
fn delete_for_key(key: &[u8], object: &Object, kind: Kind, logged_ms: u64) -> Option<LoggedChange> {
    object.live_siblings(logged_ms).next()?;
    let (Stamp(highest_stamp), dot) = object.highest_version()?;
    let version = Sibling {
        dot,
        stamp: Stamp(highest_stamp.saturating_add(1)),
        expires_ms: None,
        content: Content::Tombstone,
    };

    let replaced_versions = if kind == Kind::Siblings {
        object
            .live_siblings(logged_ms)
            .map(|sibling| (sibling.stamp, sibling.dot))
            .collect()
    } else {
        Vec::new()
    };
    Some(LoggedChange {
        key: Blob(key.to_vec().into()),
        version,
        replaced_versions,
        cause: Cause::FullCopy,
        logged_ms,
    })
}
