//! Drops (explicitly invalidates) a cached result, and with it all earlier tickets to store that
//! result. A drop first writes a marker and then deletes the result. A caller that stores a result
//! reads the marker before and after its write. So in any interleaving, either the drop or that
//! caller removes the outdated result.

use super::{Cache, CacheQuery, ComputationBasis};
use crate::kv_requests::put_action;
use ringfort_base::codec::Blob;
use ringfort_kv::requests::WriteOptions;
use ringfort_proto::cache::{DROPS_BUCKET, LastDrop};
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Action;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

impl Cache {
    /// Creates the bucket of drop markers if it is missing. A failure, such as a control group
    /// without a majority, is only logged, because the cache also works without markers.
    pub(super) async fn create_marker_bucket(&self, caller: &Caller) {
        let state = self.control.state();
        if !state.buckets.contains_key(DROPS_BUCKET)
            && let Err(error) = self.control.submit(caller, Command::StartCacheDrops).await
        {
            tracing::debug!(%error, "a drop does not end the tickets of the cache yet");
        }
    }

    /// Returns the bucket that holds the drop markers for the results in `bucket`. Returns `None`
    /// if the marker bucket does not exist, or if `bucket` has `r + w ≤ n`: markers need a
    /// majority, and such a bucket is meant to work without one.
    fn marker_bucket(&self, bucket: &str) -> Option<Bucket> {
        let state = self.control.state();
        let Definition { n, r, w, .. } = state.buckets.get(bucket)?.definition;
        if r + w <= n {
            return None;
        }
        state.buckets.get(DROPS_BUCKET).cloned()
    }

    /// Reads the result's drop marker. Returns `None` if the result's bucket uses no markers.
    pub(super) async fn last_drop(
        &self,
        query: &CacheQuery,
    ) -> Result<Option<LastDrop>, NodeError> {
        let Some(marker_bucket) = self.marker_bucket(&query.bucket) else {
            return Ok(None);
        };
        let key = IndexKey::new(
            marker_bucket.id,
            &Key::new(LastDrop::key_of(&query.index_key))?,
        );
        Ok(Some(LastDrop::of(
            self.kv.read_key(&key, None).await?.as_deref(),
        )))
    }

    /// Returns whether the result was dropped after `basis` was read.
    pub(super) async fn was_dropped(
        &self,
        query: &CacheQuery,
        basis: ComputationBasis,
    ) -> Result<bool, NodeError> {
        if basis.last_drop.is_some() {
            self.catch_up_on_marker_bucket().await;
        }

        match self.last_drop(query).await? {
            Some(last_drop) => Ok(last_drop.is_after(basis.last_drop.unwrap_or_default())),
            None if basis.last_drop.is_some() => Err(NodeError::Busy),
            None => Ok(false),
        }
    }

    /// Deletes a result that was just written, if it was dropped meanwhile or the marker cannot be
    /// read. Returns whether the result was dropped.
    pub(super) async fn undo_if_dropped(
        &self,
        query: &CacheQuery,
        basis: ComputationBasis,
    ) -> Result<bool, NodeError> {
        let was_dropped = self.was_dropped(query, basis).await;
        if !matches!(was_dropped, Ok(false)) {
            let delete = self.kv.put(
                &query.bucket,
                query.id.clone(),
                Action::Delete,
                WriteOptions::default(),
            );
            delete
                .await
                .map_err(|_delete_failed| NodeError::OutcomeUnknown {
                    acked_by: Vec::new(),
                })?;
        }
        was_dropped
    }

    /// Refreshes this node's control state if it lacks the marker bucket, because another node may
    /// have just created that bucket.
    async fn catch_up_on_marker_bucket(&self) {
        if !self.control.state().buckets.contains_key(DROPS_BUCKET) {
            self.control.catch_up_if_possible().await;
        }
    }

    /// Deletes a result and invalidates its tickets. After an error the caller must retry, because
    /// the tickets may still be valid.
    pub async fn drop_result(
        &self,
        caller: &Caller,
        (bucket, id): (String, Key),
    ) -> Result<(), NodeError> {
        let marker_key = Key::new(LastDrop::key_of(&self.index_key(&bucket, &id).await?))?;
        self.catch_up_on_marker_bucket().await;
        Box::pin(self.create_marker_bucket(caller)).await;

        let view = self.control.view();
        let put_marker = put_action("", Blob::default());
        let marker_result = match self.marker_bucket(&bucket) {
            Some(marker_bucket) => {
                Box::pin(
                    self.kv
                        .put_internal(&view, &marker_bucket, &marker_key, put_marker),
                )
                .await
            }
            None => Ok(()),
        };

        // Delete even if writing the marker failed: a full disk refuses the marker but accepts a
        // delete.
        self.kv
            .put(&bucket, id, Action::Delete, WriteOptions::default())
            .await?;
        marker_result.map_err(|_tickets_stay_valid| NodeError::OutcomeUnknown {
            acked_by: Vec::new(),
        })
    }
}
