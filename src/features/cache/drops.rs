//! Explicitly invalidates (drops) a cached result, together with all tickets issued for it so far.
//! A ticket is a signed permission to store the result.
//!
//! An invalidation first writes a marker, and then deletes the result. A caller that stores the
//! result concurrently checks the marker before and after its write. If it finds a new marker after
//! the write, it deletes the result itself. Otherwise the invalidation's delete comes later and
//! removes the result.

use super::{Cache, CacheQuery, ComputationBasis};
use crate::kv_requests::put_action;
use ringfort_base::codec::Blob;
use ringfort_kv::requests::WriteOptions;
use ringfort_proto::cache::{INVALIDATIONS_BUCKET, LastInvalidation};
use ringfort_proto::control::{Bucket, Command};
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Action;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

impl Cache {
    /// Creates the bucket for invalidation markers if it is missing. This can fail, for example
    /// without a Raft majority. A failure is only logged, because the cache also works without
    /// markers.
    pub(super) async fn create_marker_bucket(&self, caller: &Caller) {
        let state = self.control.state();
        if !state.buckets.contains_key(INVALIDATIONS_BUCKET)
            && let Err(error) = self
                .control
                .submit(caller, Command::AddCacheInvalidationBucket)
                .await
        {
            tracing::debug!(%error, "a drop does not end the tickets of the cache yet");
        }
    }

    /// Returns the bucket that holds the markers for the results in `bucket`, if it exists. Returns
    /// `None` if `bucket` has `r + w ≤ n`: such a bucket is meant to work without a majority of
    /// replicas, and markers need one.
    fn marker_bucket(&self, bucket: &str) -> Option<Bucket> {
        let state = self.control.state();
        let Definition { n, r, w, .. } = state.buckets.get(bucket)?.definition;
        if r + w <= n {
            return None;
        }
        state.buckets.get(INVALIDATIONS_BUCKET).cloned()
    }

    /// Reads the result's invalidation marker. Returns `None` if the result's bucket uses no
    /// markers.
    pub(super) async fn read_last_invalidation(
        &self,
        query: &CacheQuery,
    ) -> Result<Option<LastInvalidation>, NodeError> {
        let Some(marker_bucket) = self.marker_bucket(&query.bucket) else {
            return Ok(None);
        };
        let key = IndexKey::new(
            marker_bucket.id,
            &Key::new(LastInvalidation::marker_key(&query.index_key))?,
        );
        Ok(Some(LastInvalidation::from_marker(
            self.kv.read_key(&key, None).await?.as_deref(),
        )))
    }

    /// Returns whether the result was invalidated since `basis`, the state from which the result is
    /// computed. Fails with `Busy` if `basis` includes a marker, but this node cannot find the
    /// marker bucket.
    pub(super) async fn was_invalidated(
        &self,
        query: &CacheQuery,
        basis: ComputationBasis,
    ) -> Result<bool, NodeError> {
        if basis.last_invalidation.is_some() {
            self.catch_up_on_marker_bucket().await;
        }

        match self.read_last_invalidation(query).await? {
            Some(last_invalidation) => {
                Ok(last_invalidation.is_newer_than(basis.last_invalidation.unwrap_or_default()))
            }
            None if basis.last_invalidation.is_some() => Err(NodeError::Busy),
            None => Ok(false),
        }
    }

    /// Rechecks the marker after a result was written. Deletes the result if it was invalidated in
    /// the meantime, or if the marker cannot be read. Returns whether it was invalidated.
    pub(super) async fn delete_if_invalidated(
        &self,
        query: &CacheQuery,
        basis: ComputationBasis,
    ) -> Result<bool, NodeError> {
        let invalidation_check = self.was_invalidated(query, basis).await;
        if !matches!(invalidation_check, Ok(false)) {
            let delete = self.kv.put(
                &query.bucket,
                query.result_key.clone(),
                Action::Delete,
                WriteOptions::default(),
            );
            delete
                .await
                .map_err(|_delete_failed| NodeError::OutcomeUnknown {
                    acked_by: Vec::new(),
                })?;
        }
        invalidation_check
    }

    /// If this node does not know the marker bucket, refreshes its copy of the cluster
    /// configuration. Another node may have just created the bucket.
    async fn catch_up_on_marker_bucket(&self) {
        if !self
            .control
            .state()
            .buckets
            .contains_key(INVALIDATIONS_BUCKET)
        {
            self.control.catch_up_if_possible().await;
        }
    }

    /// Deletes a result and invalidates its tickets. After an error the caller must retry, because
    /// the tickets may still be valid.
    pub async fn invalidate_result(
        &self,
        caller: &Caller,
        (bucket, result_key): (String, Key),
    ) -> Result<(), NodeError> {
        let marker_key = Key::new(LastInvalidation::marker_key(
            &self.index_key(&bucket, &result_key).await?,
        ))?;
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
            .put(&bucket, result_key, Action::Delete, WriteOptions::default())
            .await?;
        marker_result.map_err(|_marker_error| NodeError::OutcomeUnknown {
            acked_by: Vec::new(),
        })
    }
}
