//! Lists: the keys of a bucket in byte order or against it, over all partitions, page by page. A page is complete or an
//! error; it may be short or empty, and says where to go on. [`here`] walks what this node holds, [`walk`] merges what enough
//! owners hold.

use std::sync::Arc;

use crate::cluster::view::now_ms;
use crate::error::NodeError;
use crate::kv::Keys;
use crate::kv::list::walk::{Ready, Walk};
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::limits::{LIST_PAGE_MAX, OPERATION_BUDGET};
use ringfort_base::time;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::{Depth, Way};

pub(crate) mod here;
pub(crate) mod walk;

/// Bytes of a value that a list shows beside its key.
const SHORT_BYTES_MAX: usize = 4096;

/// A page that has skipped deleted and expired keys for so long ends early, before common clients give up.
const SKIPPING_MS_MAX: u64 = 3000;

/// A key in a list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    pub key: Vec<u8>,
    /// Bytes of its value, of all siblings together.
    pub size: u64,
    /// Wall milliseconds of the last write.
    pub at_ms: u64,
}

/// A page of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// In the order of the way.
    pub keys: Vec<Listed>,
    /// Where to go on, if more may follow: the last key, or a dead one behind it.
    pub next: Option<Vec<u8>>,
}

/// Which keys.
#[derive(Debug, Clone)]
pub struct Range {
    /// Only keys that begin so.
    pub prefix: Vec<u8>,
    /// Only keys beyond this one on the way: greater ones forward, smaller ones back.
    pub after: Vec<u8>,
    /// In which order.
    pub way: Way,
}

impl Keys {
    /// A page of a bucket's keys.
    ///
    /// # Errors
    /// [`NodeError`].
    pub async fn list(&self, bucket: &str, range: Range, limit: usize) -> Result<Page, NodeError> {
        let bucket = self.0.control.view_with(bucket).await?.named(bucket)?.id;
        self.list_bucket(bucket, range, limit, Depth::Brief).await.map(|(page, _)| page)
    }

    /// The same with the value of each key that has a single short one.
    ///
    /// # Errors
    /// [`NodeError`].
    pub async fn list_values(
        &self,
        bucket: &str,
        range: Range,
        limit: usize,
    ) -> Result<(Page, Vec<Option<Blob>>), NodeError> {
        let bucket = self.0.control.view_with(bucket).await?.named(bucket)?.id;
        self.list_bucket(bucket, range, limit, Depth::Whole).await
    }

    /// Shows whole objects in order, deleted ones too, until `visit` returns false. `step` are fetched at a time.
    pub(crate) async fn visit_objects(
        &self,
        bucket: BucketId,
        range: Range,
        step: usize,
        mut visit: impl FnMut(&[u8], &Object) -> bool,
    ) -> Result<(), NodeError> {
        let mut walk = Walk::new(self, bucket, range, Depth::Whole, step, Arc::new(self.0.permits.list_turn().await?));
        loop {
            match walk.ready() {
                Ready::Entry(entry) if visit(entry.key(), &entry.object) => {}
                Ready::Entry(_) | Ready::End => return Ok(()),
                Ready::Wanting => {
                    walk.fill(now_ms() + time::millis(OPERATION_BUDGET)).await?;
                    walk.widen();
                }
            }
        }
    }

    pub(crate) async fn list_bucket(
        &self,
        bucket: BucketId,
        range: Range,
        limit: usize,
        depth: Depth,
    ) -> Result<(Page, Vec<Option<Blob>>), NodeError> {
        let limit = limit.clamp(1, LIST_PAGE_MAX);
        let turn = Arc::new(self.0.permits.list_turn().await?);
        let until_ms = now_ms() + time::millis(OPERATION_BUDGET);
        let (skip_until_ms, mut has_skipped) = (now_ms() + SKIPPING_MS_MAX, false);
        // One more than are shown says whether there are more.
        let mut walk = Walk::new(self, bucket, range, depth, limit + 1, turn);
        let (mut keys, mut values, wall_ms) = (Vec::with_capacity(limit), Vec::new(), time::wall_ms());
        loop {
            match walk.ready() {
                Ready::Entry(entry) => {
                    let Some((size, at_ms)) = entry.live(wall_ms) else {
                        has_skipped = true;
                        continue;
                    };
                    if keys.len() == limit {
                        let next = keys.last().map(|last: &Listed| last.key.clone());
                        return Ok((Page { keys, next }, values));
                    }
                    let bodies: Vec<&Blob> =
                        entry.object.live(wall_ms).filter_map(|sibling| Some(sibling.live(wall_ms)?.1)).collect();
                    let size = if depth == Depth::Brief { size } else { bodies.iter().map(|b| b.0.len() as u64).sum() };
                    if depth == Depth::Whole {
                        let single = bodies.first().filter(|body| bodies.len() == 1 && body.0.len() <= SHORT_BYTES_MAX);
                        values.push(single.map(|body| Blob::clone(body)));
                    }
                    keys.push(Listed { key: entry.key().to_vec(), size, at_ms });
                }
                Ready::Wanting if has_skipped && now_ms() >= skip_until_ms => break,
                Ready::Wanting => {
                    if has_skipped {
                        walk.widen();
                    }
                    match walk.fill(until_ms).await {
                        Ok(()) => {}
                        Err(NodeError::TooSlow { .. }) if has_skipped || !keys.is_empty() => break,
                        Err(error) => return Err(error),
                    }
                }
                Ready::End => return Ok((Page { keys, next: None }, values)),
            }
        }
        // The page is complete up to here.
        Ok((Page { keys, next: Some(walk.behind().to_vec()) }, values))
    }
}
