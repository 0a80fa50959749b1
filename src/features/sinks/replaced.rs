//! Tells a bucket's sinks about the keys that disappear when the bucket is overwritten from a
//! backup (an in-place restore), by writing a delete for each key to the change log. After such a
//! restore the bucket is copied to its sinks again, but that copy has only the existing keys, so a
//! receiver would otherwise keep the removed ones.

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

const PAGE_KEYS: usize = 2000;
/// The deletes are held in memory until the restored bucket replaces the old one. This limit allows
/// about a million short keys.
const DELETES_BYTES_MAX: usize = 192 << 20;

impl SinkService {
    /// Returns a delete for each key that `bucket` has and `staging` lacks. `staging` holds the
    /// restored data, and will replace `bucket`. The list is empty for a bucket without a sink.
    pub async fn deletes_for_dropped_keys(
        &self,
        bucket: &str,
        staging: BucketId,
    ) -> Result<Vec<LoggedChange>, NodeError> {
        let view = self.control.view();
        let old_bucket = view.user_bucket(bucket)?;
        let mut deletes = Vec::new();
        let mut bytes = 0;
        let now_ms = WallTime::now().as_millis();

        let mut next_cursor = view.change_log_of(old_bucket.id).map(|_| Vec::new());
        while let Some(after) = next_cursor.take() {
            let range = forward_range("", after);

            let mut page = BTreeMap::new();
            let collect = |key: &[u8], object: &Object| {
                page.extend(
                    delete_for_key(key, object, old_bucket.definition.kind, now_ms)
                        .map(|it| (key.to_vec(), it)),
                );
                next_cursor = (page.len() >= PAGE_KEYS).then(|| key.to_vec());
                next_cursor.is_none()
            };
            self.kv
                .visit_objects(old_bucket.id, range.clone(), PAGE_KEYS, collect)
                .await?;

            let remove_restored = |key: &[u8], object: &Object| {
                if object.live_siblings(now_ms).next().is_some() {
                    page.remove(key);
                }

                page.last_key_value()
                    .is_some_and(|(last, _)| key < last.as_slice())
            };

            // A `siblings` bucket keeps concurrent values side by side. A restored value therefore
            // does not overwrite the old values at the receiver, so even a restored key needs its
            // delete.
            if old_bucket.definition.kind != Kind::Siblings {
                self.kv
                    .visit_objects(staging, range, PAGE_KEYS, remove_restored)
                    .await?;
            }

            bytes += page
                .keys()
                .map(|key| key.len() + size_of::<LoggedChange>())
                .sum::<usize>();
            if bytes > DELETES_BYTES_MAX {
                return Err(NodeError::Unprocessable("they are too many".to_owned()));
            }

            deletes.extend(page.into_values());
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

        // Catch up with the Raft leader. Until this node learns that the restored bucket has
        // replaced the old one, it knows no change log for this bucket id.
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
/// above that of the removed value, so that any later write wins over the delete.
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
