//! Lists the keys of a bucket across all partitions, page by page, in ascending or descending byte
//! order. A request fails rather than omit keys that cannot be read. A page may be short or empty
//! even if more keys follow, so only its `resume_after` shows whether the list has ended.
//!
//! [`here`] scans this node's data. [`walk`] merges the scans of a quorum of nodes into one ordered
//! iteration, called a *walk*.

use std::sync::Arc;
use std::time::Duration;

use crate::Keys;
use crate::list::joined::JoinedWalk;
use crate::list::walk::{Walk, WalkStep};
use crate::snapshot::Snapshot;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;
use ringfort_base::limits::{LIST_PAGE_MAX, OPERATION_BUDGET};
use ringfort_base::time::{MonotonicTime, WallTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::{KeyedObject, RowDetail, ScanOrder, key_before};
use ringfort_runtime::error::NodeError;

pub mod here;
pub mod joined;
pub mod walk;

/// The maximum size of a value that a list returns inline with its key.
const SHORT_VALUE_BYTES_MAX: usize = 4096;

/// How long a list request may spend skipping keys, such as deleted or expired ones, before it
/// returns a short page. It is below the timeouts of common clients.
const SKIPPING_TIME_MAX: Duration = Duration::from_secs(3);

/// A page accepts no more values once their total size reaches this limit.
pub const PAGE_VALUE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A live key in a list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedKey {
    pub key: Vec<u8>,
    /// The total bytes of the key's value, or of all its concurrent values (siblings).
    pub size: u64,
    /// The wall-clock time of the last write.
    pub modified_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyListPage {
    pub keys: Vec<ListedKey>,
    /// The key after which the next page starts, or `None` on the last page. It is the last listed
    /// key, or a later key that was skipped as deleted or expired.
    pub resume_after: Option<Vec<u8>>,
}

#[derive(Debug, Clone)]
pub struct ListRange {
    pub prefix: Vec<u8>,
    /// The exclusive start: a forward list has only greater keys, a backward list only smaller
    /// ones.
    pub after: Vec<u8>,
    pub direction: ScanOrder,
}

/// The bounds of a list. `from` is inclusive and `before` is exclusive, in either direction.
#[derive(Debug, Clone, Default)]
pub struct Bounds {
    pub from: Option<Vec<u8>>,
    pub before: Option<Vec<u8>>,
}

impl ListRange {
    /// Extends `self.prefix` to the common prefix of the two bounds, which every key in the range
    /// shares. A longer prefix may confine the list to one partition.
    fn narrow_prefix(&mut self, Bounds { from, before }: &Bounds) {
        let (lower_bound, upper_bound) = match self.direction {
            ScanOrder::Forward => (from.iter().chain([&self.after]).max(), before.as_ref()),
            ScanOrder::Backward => (from.as_ref(), before.iter().chain([&self.after]).min()),
        };
        let Some((lower_bound, upper_bound)) = lower_bound.zip(upper_bound) else {
            return;
        };

        let common_prefix: Vec<u8> = lower_bound
            .iter()
            .zip(upper_bound)
            .take_while(|(lower_byte, upper_byte)| lower_byte == upper_byte)
            .map(|(byte, _)| *byte)
            .collect();
        if common_prefix.starts_with(&self.prefix) {
            self.prefix = common_prefix;
        }
    }

    /// Applies the starting bound to `self.after`: `from` for a forward list, `before` for a
    /// backward list. Returns the other bound as an exclusive end.
    fn apply_bounds(&mut self, Bounds { from, before }: Bounds) -> Option<Vec<u8>> {
        match self.direction {
            ScanOrder::Forward => {
                let start = from.as_deref().map(key_before).unwrap_or_default();
                if start > self.after {
                    self.after = start;
                }
                before
            }
            ScanOrder::Backward => {
                if let Some(start) = before
                    && start < self.after
                {
                    self.after = start;
                }
                from.as_deref().map(key_before)
            }
        }
    }
}

/// A page of a list or a query.
#[derive(Debug)]
pub struct ResultPage {
    /// The keys, each with its stored object (values and causal history) if values were requested.
    pub rows: Vec<(ListedKey, Option<Arc<Object>>)>,
    /// The key after which the next page starts, or `None` on the last page.
    pub resume_after: Option<Vec<u8>>,
    limit: usize,
    /// The total size of the page's values. `None` for a page without values.
    value_bytes: Option<u64>,
}

impl ResultPage {
    pub fn new(limit: usize, with_values: bool) -> Self {
        Self {
            rows: Vec::new(),
            resume_after: None,
            limit: limit.clamp(1, LIST_PAGE_MAX),
            value_bytes: with_values.then_some(0),
        }
    }

    /// Adds a row. Returns `false`, and adds nothing, if the page is full.
    pub fn push(&mut self, listed_key: ListedKey, object: Arc<Object>) -> bool {
        if self.rows.len() >= self.limit || self.value_bytes >= Some(PAGE_VALUE_BYTES_MAX) {
            return false;
        }

        self.value_bytes = self.value_bytes.map(|bytes| bytes + listed_key.size);
        self.rows
            .push((listed_key, self.value_bytes.map(|_| object)));
        true
    }
}

/// The result of trying to add a key to a page, in [`Keys::walk_page`].
enum AddOutcome {
    Added,
    Skipped,
    PageFull,
}

impl Keys {
    /// Returns a page of live keys, without their values.
    pub async fn list(
        &self,
        bucket: &str,
        range: ListRange,
        limit: usize,
    ) -> Result<KeyListPage, NodeError> {
        let bucket = self.bucket_id(bucket).await?;
        self.list_bucket(bucket, range, limit, RowDetail::Brief)
            .await
            .map(|(page, _)| page)
    }

    /// Visits the stored objects (each key's values and causal history) in key order, including
    /// tombstones, until `visit` returns false. Fetches `batch_len` objects at first, and larger
    /// batches afterwards.
    pub async fn visit_objects(
        &self,
        bucket: BucketId,
        range: ListRange,
        batch_len: usize,
        visit: impl FnMut(&[u8], &Object) -> bool,
    ) -> Result<(), NodeError> {
        self.visit_objects_in_snapshot(None, bucket, range, batch_len, visit)
            .await
    }

    /// Like [`Self::visit_objects`], but reads `snapshot` instead of the current data, if one is
    /// given.
    pub async fn visit_objects_in_snapshot(
        &self,
        snapshot: Option<&Arc<Snapshot>>,
        bucket: BucketId,
        range: ListRange,
        batch_len: usize,
        visit: impl FnMut(&[u8], &Object) -> bool,
    ) -> Result<(), NodeError> {
        let permit = Arc::new(self.0.permits.wait_for_list_permit().await?);
        Self::visit_walk(
            Walk::new(self, bucket, range, RowDetail::Whole, batch_len, permit)
                .with_snapshot(snapshot),
            visit,
        )
        .await
    }

    /// Like [`Self::visit_objects`], but runs a Paxos proposal on each strong (linearizable) key
    /// before visiting it. That completes or aborts any write in progress, so the write cannot take
    /// effect after the visit.
    pub async fn visit_settled_objects(
        &self,
        bucket: BucketId,
        range: ListRange,
        batch_len: usize,
        visit: impl FnMut(&[u8], &Object) -> bool,
    ) -> Result<(), NodeError> {
        let permit = Arc::new(self.0.permits.wait_for_list_permit().await?);
        Self::visit_walk(
            Walk::new(self, bucket, range, RowDetail::Whole, batch_len, permit)
                .with_pending_writes_resolved(),
            visit,
        )
        .await
    }

    async fn visit_walk(
        mut walk: Walk,
        mut visit: impl FnMut(&[u8], &Object) -> bool,
    ) -> Result<(), NodeError> {
        loop {
            match walk.try_next() {
                WalkStep::Entry(entry) if visit(entry.key(), &entry.object) => {}
                WalkStep::Entry(_) | WalkStep::End => return Ok(()),
                WalkStep::NeedsFetch => {
                    walk.fetch_more(MonotonicTime::now() + OPERATION_BUDGET)
                        .await?;
                    walk.grow_fetch_len();
                }
            }
        }
    }

    /// Returns a page of live keys. If `detail` is [`RowDetail::Whole`], also returns each key's
    /// [`short_value`].
    pub async fn list_bucket(
        &self,
        bucket: BucketId,
        range: ListRange,
        limit: usize,
        detail: RowDetail,
    ) -> Result<(KeyListPage, Vec<Option<Blob>>), NodeError> {
        let limit = limit.clamp(1, LIST_PAGE_MAX);
        let mut keys = Vec::new();
        let mut values = Vec::new();
        let wall_ms = WallTime::now().as_millis();

        let add_to_page = |entry: KeyedObject, listed_key| {
            if keys.len() == limit {
                return AddOutcome::PageFull;
            }
            keys.push(listed_key);
            if detail == RowDetail::Whole {
                values.push(short_value(&entry.object, wall_ms));
            }
            AddOutcome::Added
        };

        let resume_after = self
            .walk_page(bucket, (range, None), (detail, limit), add_to_page)
            .await?;
        Ok((KeyListPage { keys, resume_after }, values))
    }

    /// Returns a page of the keys within a range and its bounds. A page with values also ends once
    /// it holds [`PAGE_VALUE_BYTES_MAX`] bytes of them.
    pub async fn list_between(
        &self,
        bucket: &str,
        mut range: ListRange,
        bounds: Bounds,
        limit: usize,
        with_values: bool,
    ) -> Result<ResultPage, NodeError> {
        let bucket = self.bucket_id(bucket).await?;
        range.narrow_prefix(&bounds);
        let exclusive_end = range.apply_bounds(bounds);

        let mut page = ResultPage::new(limit, with_values);
        let detail = if with_values {
            RowDetail::Whole
        } else {
            RowDetail::Brief
        };
        let add_to_page = |entry: KeyedObject, listed_key| {
            if page.push(listed_key, Arc::new(entry.object)) {
                AddOutcome::Added
            } else {
                AddOutcome::PageFull
            }
        };

        page.resume_after = self
            .walk_page(bucket, (range, exclusive_end), (detail, limit), add_to_page)
            .await?;
        Ok(page)
    }

    /// Returns a page of the values that pass `filter`, in key order, and the number of values
    /// examined. If few values match, the page ends early after a few seconds.
    pub async fn scan_values(
        &self,
        bucket: &str,
        range: ListRange,
        limit: usize,
        filter: impl Fn(&[u8], &Object) -> bool,
    ) -> Result<(ResultPage, u64), NodeError> {
        let bucket = self.bucket_id(bucket).await?;

        let mut page = ResultPage::new(limit, true);
        let mut examined_count = 0;
        let add_to_page = |entry: KeyedObject, listed_key| {
            let is_match = filter(entry.key(), &entry.object);
            if is_match && !page.push(listed_key, Arc::new(entry.object)) {
                return AddOutcome::PageFull;
            }
            examined_count += 1;
            if is_match {
                AddOutcome::Added
            } else {
                AddOutcome::Skipped
            }
        };

        page.resume_after = self
            .walk_page(
                bucket,
                (range, None),
                (RowDetail::Whole, limit),
                add_to_page,
            )
            .await?;
        Ok((page, examined_count))
    }

    async fn bucket_id(&self, name: &str) -> Result<BucketId, NodeError> {
        let view = self.0.control.view_with_bucket(name).await?;
        Ok(view.value_bucket(name)?.id)
    }

    /// Passes each live key to `add_to_page`, in the range's direction and up to the exclusive
    /// `end`. Stops early if the page is full, or if skipping or fetching keys takes too long.
    /// Returns the key after which the next page starts, or `None` on the last page.
    async fn walk_page(
        &self,
        bucket: BucketId,
        (range, end): (ListRange, Option<Vec<u8>>),
        (detail, limit): (RowDetail, usize),
        mut add_to_page: impl FnMut(KeyedObject, ListedKey) -> AddOutcome,
    ) -> Result<Option<Vec<u8>>, NodeError> {
        let permit = Arc::new(self.0.permits.wait_for_list_permit().await?);
        let deadline = MonotonicTime::now() + OPERATION_BUDGET;
        let skip_deadline = MonotonicTime::now() + SKIPPING_TIME_MAX;
        let direction = range.direction;
        let wall_ms = WallTime::now().as_millis();
        let mut has_skipped = false;
        let mut last_visited_key = None;
        let mut last_added_key = None;
        let to_user_key = |key: &IndexKey| key.user_key().to_vec();

        // Fetch one extra row, to detect whether another page follows.
        let mut walk = JoinedWalk::new(self, bucket, range, detail, limit + 1, permit);
        loop {
            match walk.try_next() {
                WalkStep::Entry(entry)
                    if end
                        .as_ref()
                        .is_none_or(|end| direction.is_before(entry.key(), end)) =>
                {
                    let key = entry.key.clone();
                    let listed_key =
                        entry
                            .size_and_modified_ms(wall_ms)
                            .map(|(size, modified_ms)| ListedKey {
                                key: to_user_key(&key),
                                size,
                                modified_ms,
                            });

                    let outcome = match listed_key {
                        Some(listed_key) => add_to_page(*entry, listed_key),
                        None => AddOutcome::Skipped,
                    };
                    match outcome {
                        AddOutcome::PageFull => {
                            return Ok(last_added_key.as_ref().map(to_user_key));
                        }
                        AddOutcome::Added => last_added_key = Some(key.clone()),
                        AddOutcome::Skipped => has_skipped = true,
                    }
                    last_visited_key = Some(key);
                }
                WalkStep::Entry(_) | WalkStep::End => return Ok(None),
                WalkStep::NeedsFetch if has_skipped && MonotonicTime::now() >= skip_deadline => {
                    return Ok(last_visited_key.as_ref().map(to_user_key));
                }
                WalkStep::NeedsFetch => {
                    if has_skipped {
                        walk.grow_fetch_len();
                    }
                    match walk.fetch_more(deadline).await {
                        // The fetch timed out, but no key up to the last visited one is missing.
                        // Return a short page.
                        Err(NodeError::TooSlow { .. }) if last_visited_key.is_some() => {
                            return Ok(last_visited_key.as_ref().map(to_user_key));
                        }
                        fetch_result => fetch_result?,
                    }
                }
            }
        }
    }
}

/// Returns the value of a key if it has exactly one live sibling, of at most
/// `SHORT_VALUE_BYTES_MAX` bytes.
pub fn short_value(object: &Object, wall_ms: u64) -> Option<Blob> {
    let mut bodies = object
        .siblings
        .iter()
        .filter_map(|sibling| Some(sibling.live_value(wall_ms)?.1));

    let body = bodies.next()?;
    if body.0.len() <= SHORT_VALUE_BYTES_MAX && bodies.next().is_none() {
        Some(body.clone())
    } else {
        None
    }
}
