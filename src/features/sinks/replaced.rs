//! Logs a delete for each key that an in-place restore removes from a bucket. After such a restore
//! the bucket is copied to its sinks again, but that copy has only the existing keys, so a receiver
//! would otherwise keep the removed ones.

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
    /// Returns a delete for each key that `bucket` has and `staging` lacks. The list is empty for a
    /// bucket without a sink.
    pub async fn find_dropped_keys(
        &self,
        bucket: &str,
        staging: BucketId,
    ) -> Result<Vec<LoggedChange>, NodeError> {
        let view = self.control.view();
        let current = view.user_bucket(bucket)?;
        let mut deletes = Vec::new();
        let mut bytes = 0;
        let now_ms = WallTime::now().as_millis();

        let mut next_cursor = view.log_of(current.id).map(|_| Vec::new());
        while let Some(after) = next_cursor.take() {
            let range = forward_range("", after);

            let mut page = BTreeMap::new();
            let collect = |key: &[u8], object: &Object| {
                page.extend(
                    delete_of(key, object, current.definition.kind, now_ms)
                        .map(|it| (key.to_vec(), it)),
                );
                next_cursor = (page.len() >= PAGE_KEYS).then(|| key.to_vec());
                next_cursor.is_none()
            };
            self.kv
                .visit_objects(current.id, range.clone(), PAGE_KEYS, collect)
                .await?;

            let remove_restored = |key: &[u8], object: &Object| {
                if object.live(now_ms).next().is_some() {
                    page.remove(key);
                }

                page.last_key_value()
                    .is_some_and(|(last, _)| key < last.as_slice())
            };

            // In a `siblings` bucket, a restored value does not overwrite the old siblings at the
            // receiver, so even a restored key needs its delete.
            if current.definition.kind != Kind::Siblings {
                self.kv
                    .visit_objects(staging, range, PAGE_KEYS, remove_restored)
                    .await?;
            }

            bytes += page
                .keys()
                .map(|key| key.len() + size_of::<LoggedChange>())
                .sum::<usize>();
            if bytes > DELETES_BYTES_MAX {
                return Err(NodeError::Unsuitable("they are too many".to_owned()));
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

        // Catch up, because control state from before the restored bucket replaced the old one has
        // no log for this bucket id.
        self.control.group.catch_up().await?;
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
fn delete_of(key: &[u8], object: &Object, kind: Kind, logged_ms: u64) -> Option<LoggedChange> {
    object.live(logged_ms).next()?;
    let (Stamp(highest_stamp), dot) = object.highest_version()?;
    let version = Sibling {
        dot,
        stamp: Stamp(highest_stamp.saturating_add(1)),
        expires_ms: None,
        content: Content::Tombstone,
    };

    let replaces = if kind == Kind::Siblings {
        object
            .live(logged_ms)
            .map(|sibling| (sibling.stamp, sibling.dot))
            .collect()
    } else {
        Vec::new()
    };
    Some(LoggedChange {
        key: Blob(key.to_vec().into()),
        version,
        replaces,
        cause: Cause::Copy,
        logged_ms,
    })
}
