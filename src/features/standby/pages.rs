//! Stores pages of objects in the internal staging bucket, and merges objects into their own
//! buckets. Pages are replicated like any value, so every node of the site can read them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::StandbyService;
use crate::kv_requests::{all_keys, put_action};
use ringfort_base::codec::Blob;
use ringfort_base::id::PartitionId;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_kv::coordinator::absorb::ForeignObject;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::map;
use ringfort_proto::kv::object::{Action, Object};
use ringfort_proto::kv::wire::{EncodedObject, WireKey};
use ringfort_proto::standby::exchange::{self, Objects};
use ringfort_proto::standby::{Pages, STAGING_BUCKET};
use ringfort_runtime::error::NodeError;

/// A page may be larger than a value, so it is stored in parts of this size.
const PART_BYTES_MAX: usize = 512 * 1024;
const CONCURRENCY_MAX: usize = 32;
/// Staged pages that no follower deletes, as after a promotion, expire after this time. It is far
/// longer than a primary waits for its standby.
pub(super) const STAGED_PAGE_TTL: Duration = Duration::from_hours(30 * 24);

#[derive(Serialize, Deserialize)]
struct Part {
    is_last: bool,
    bytes: Blob,
}

pub(super) fn objects_of(changes: &[(IndexKey, Object)]) -> Objects {
    let encode = |(key, object): &(IndexKey, Object)| {
        (WireKey::from(key), EncodedObject::encode(key, object))
    };
    Objects {
        entries: changes.iter().map(encode).collect(),
        monotonic_ms: MonotonicTime::now().as_millis(),
        wall_ms: WallTime::now().as_millis(),
        ..Objects::default()
    }
}

/// Decodes objects, and converts the expiry of their deduplication records to this node's clock.
pub(super) fn decode_objects(objects: &Objects) -> Result<Vec<(IndexKey, Object)>, NodeError> {
    let age_ms = WallTime::now().as_millis().saturating_sub(objects.wall_ms);
    let now_ms = MonotonicTime::now().as_millis();

    let decode = |(key, object): &(WireKey, EncodedObject)| {
        let key = key.to_index_key()?;
        let mut object = object.decode(&key).ok()?;
        object.convert_dedup_expiry(objects.monotonic_ms + age_ms, now_ms);
        Some((key, object))
    };
    let decoded: Option<_> = objects.entries.iter().map(decode).collect();
    decoded.ok_or_else(damaged_page_error)
}

fn damaged_page_error() -> NodeError {
    NodeError::conflict(
        "a page of the standby's data is missing or damaged; link a new cluster as the standby",
    )
}

fn key_prefix(id: u64) -> String {
    format!("{id:x}/")
}

fn part_key(id: u64, page_number: u32, part_number: usize) -> Result<Key, NodeError> {
    Ok(Key::new(
        format!("{}{page_number}/{part_number}", key_prefix(id)).into_bytes(),
    )?)
}

impl StandbyService {
    /// Stores the next page of `pages`. Without `ttl`, it stays until it is deleted.
    pub(super) async fn append_page(
        &self,
        pages: &mut Pages,
        objects: &Objects,
        ttl: Option<Duration>,
    ) -> Result<(), NodeError> {
        let page = Bytes::from(exchange::encode(objects));
        let part_count = page.len().div_ceil(PART_BYTES_MAX);
        let Pages {
            id,
            count: page_number,
        } = *pages;

        let writes = page
            .chunks(PART_BYTES_MAX)
            .enumerate()
            .map(|(number, bytes)| {
                let part = Part {
                    is_last: number + 1 == part_count,
                    bytes: Blob(page.slice_ref(bytes)),
                };
                let action = put_action("", Blob(exchange::encode(&part).into()))
                    .with_ttl(ttl.map(time::millis));
                async move {
                    self.write_part(&part_key(id, page_number, number)?, action)
                        .await
                }
            });
        try_join_all(writes).await?;

        pages.count += 1;
        Ok(())
    }

    async fn write_part(&self, key: &Key, action: Action) -> Result<(), NodeError> {
        let view = self.control.view();
        let bucket = view
            .state
            .buckets
            .get(STAGING_BUCKET)
            .ok_or(NodeError::BucketGone)?;
        Box::pin(self.kv.put_internal(&view, bucket, key, action)).await
    }

    async fn read_parts(&self, pages: Pages, page_number: u32) -> Result<Vec<Blob>, NodeError> {
        let mut parts = Vec::new();
        loop {
            let key = part_key(pages.id, page_number, parts.len())?;
            let value = Box::pin(self.kv.get_internal(STAGING_BUCKET, &key)).await?;
            let part = value.and_then(|value| exchange::decode(&value.0).ok());
            let Part { is_last, bytes } = part.ok_or_else(damaged_page_error)?;

            parts.push(bytes);
            if is_last {
                return Ok(parts);
            }
        }
    }

    pub(super) async fn read_page(
        &self,
        pages: Pages,
        page_number: u32,
    ) -> Result<Objects, NodeError> {
        let parts = self.read_parts(pages, page_number).await?;
        let bytes = Vec::from_iter(parts.iter().map(|part| &*part.0)).concat();
        exchange::decode(&bytes).or(Err(damaged_page_error()))
    }

    /// Deletes pages that the control state does not refer to. A failure only leaves them on disk.
    pub(super) async fn delete_pages(&self, pages: Pages) {
        let delete_all = async {
            for page_number in 0..pages.count {
                let part_count = self.read_parts(pages, page_number).await?.len();
                let keys = (0..part_count).map(|number| part_key(pages.id, page_number, number));
                self.delete_parts(&keys.collect::<Result<Vec<_>, _>>()?)
                    .await?;
            }
            Ok::<_, NodeError>(())
        };
        if let Err(error) = delete_all.await {
            tracing::info!(%error, "pages of the standby were not deleted");
        }
    }

    pub(super) async fn delete_parts(&self, keys: &[Key]) -> Result<(), NodeError> {
        for keys in keys.chunks(CONCURRENCY_MAX) {
            try_join_all(keys.iter().map(|key| self.write_part(key, Action::Delete))).await?;
        }
        Ok(())
    }

    /// The keys of all parts that are no unsent writes.
    pub(super) async fn list_staged_parts(&self) -> Result<Vec<Key>, NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        let Some(bucket) = state.staging_bucket_id() else {
            return Ok(Vec::new());
        };
        let unsent = state.sections.standby.unsent.iter();
        let unsent_prefixes = Vec::from_iter(unsent.map(|it| key_prefix(it.pages.id)));

        let mut keys = Vec::new();
        let collect = |key: &[u8], object: &Object| {
            let is_unsent = unsent_prefixes
                .iter()
                .any(|it| key.starts_with(it.as_bytes()));
            if !is_unsent && object.live_siblings(0).next().is_some() {
                keys.push(Key::new(key.to_vec()));
            }
            true
        };
        Box::pin(self.kv.visit_objects(bucket, all_keys(), 16, collect)).await?;
        Ok(keys.into_iter().collect::<Result<_, _>>()?)
    }

    /// The purge floor of each partition. Take them before the objects to merge are known to be
    /// current, so that no object can bring back a value that is purged meanwhile.
    pub(super) fn purge_floors(&self) -> Vec<u64> {
        PartitionId::all()
            .map(|partition| self.store.purge_floor(partition))
            .collect()
    }

    /// Keeps the fields of an expired record of a map out of a new record with the same key. The expiry
    /// is no change, so the primary may have purged the old record without telling this site.
    async fn supersede_expired_records(
        &self,
        objects: &mut [ForeignObject],
    ) -> Result<(), NodeError> {
        let is_record = |it: &&mut ForeignObject| map::latest_write(&it.object).is_some();
        let mut records = Vec::from_iter(objects.iter_mut().filter(is_record));

        for records in records.chunks_mut(CONCURRENCY_MAX) {
            let keys = Vec::from_iter(records.iter().map(|record| &record.key));
            let reads = keys.into_iter().map(|key| self.kv.read_key(key, None));
            let local_records = try_join_all(Vec::from_iter(reads)).await?;
            for (record, local) in records.iter_mut().zip(local_records) {
                if let Some(local) = local {
                    map::supersede_expired(&mut record.object, &local);
                }
            }
        }
        Ok(())
    }

    /// Merges objects into their buckets, and returns those that are not confirmed. Skips the
    /// objects of buckets that this site lacks.
    pub(super) async fn merge_objects(
        &self,
        changes: Vec<(IndexKey, Object)>,
        purge_floors: &[u64],
    ) -> Vec<(IndexKey, Object)> {
        let view = self.control.view();
        let to_foreign_object = |(key, object): (IndexKey, Object)| {
            view.bucket_info(key.bucket())?;
            let purge_floor = *purge_floors.get(usize::from(key.partition().0))?;
            Some(ForeignObject {
                key,
                object,
                purge_floor,
            })
        };
        let mut objects = Vec::from_iter(changes.into_iter().filter_map(to_foreign_object));
        if self.supersede_expired_records(&mut objects).await.is_err() {
            return objects.into_iter().map(|it| (it.key, it.object)).collect();
        }

        let results = self.kv.merge_foreign_objects(&view, &objects).await;
        let unconfirmed = objects
            .into_iter()
            .zip(results)
            .filter(|(_, result)| !matches!(result, Ok(true)));
        unconfirmed.map(|(it, _)| (it.key, it.object)).collect()
    }
}
