//! A drop invalidates earlier tickets. It first writes a marker and then deletes the result. A
//! store reads the marker before and after its write. So in any interleaving, one of them removes
//! the outdated result.

use super::{Cache, CacheQuery, ComputationBasis};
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
    /// Adds the bucket of markers. The cache also works without it, as without a majority.
    pub(super) async fn start_drops(&self, caller: &Caller) {
        let state = self.control.state();
        if !state.buckets.contains_key(DROPS_BUCKET)
            && let Err(error) = self.control.submit(caller, Command::StartCacheDrops).await
        {
            tracing::debug!(%error, "a drop does not end the tickets of the cache yet");
        }
    }

    /// The bucket of markers for this bucket's results. `None` if `r + w ≤ n`, because markers need
    /// a majority and such a bucket has opted out of that.
    fn markers(&self, bucket: &str) -> Option<Bucket> {
        let state = self.control.state();
        let Definition { n, r, w, .. } = state.buckets.get(bucket)?.definition;
        state
            .buckets
            .get(DROPS_BUCKET)
            .filter(|_| r + w > n)
            .cloned()
    }

    /// None without markers.
    pub(super) async fn last_drop(
        &self,
        question: &CacheQuery,
    ) -> Result<Option<LastDrop>, NodeError> {
        let Some(markers) = self.markers(&question.bucket) else {
            return Ok(None);
        };
        let key = IndexKey::new(markers.id, &Key::new(LastDrop::key_of(&question.key))?);
        Ok(Some(LastDrop::of(
            self.keys.read_key(&key, None).await?.as_deref(),
        )))
    }

    pub(super) async fn was_dropped(
        &self,
        question: &CacheQuery,
        basis: ComputationBasis,
    ) -> Result<bool, NodeError> {
        if basis.last_drop.is_some() {
            self.learn_of_markers().await;
        }
        match self.last_drop(question).await? {
            Some(now) => Ok(now.is_after(basis.last_drop.unwrap_or_default())),
            None if basis.last_drop.is_some() => Err(NodeError::Busy),
            None => Ok(false),
        }
    }

    /// After the write of a result: deletes it again unless it is certain that no drop came in
    /// between.
    pub(super) async fn undo_if_dropped(
        &self,
        question: &CacheQuery,
        basis: ComputationBasis,
    ) -> Result<bool, NodeError> {
        let was_dropped = self.was_dropped(question, basis).await;
        if !matches!(was_dropped, Ok(false)) {
            let deleted = self.keys.put(
                &question.bucket,
                question.id.clone(),
                Action::Delete,
                WriteOptions::default(),
            );
            deleted.await.map_err(|_stays| NodeError::OutcomeUnknown {
                acked_by: Vec::new(),
            })?;
        }
        was_dropped
    }

    /// Another node may have just added the bucket of markers.
    async fn learn_of_markers(&self) {
        if !self.control.state().buckets.contains_key(DROPS_BUCKET) {
            self.control.catch_up_if_possible().await;
        }
    }

    /// Deletes a result and invalidates its tickets. Retry after an error.
    pub async fn drop_result(
        &self,
        caller: &Caller,
        (bucket, id): (String, Key),
    ) -> Result<(), NodeError> {
        let marker = Key::new(LastDrop::key_of(&self.index_key(&bucket, &id).await?))?;
        self.learn_of_markers().await;
        Box::pin(self.start_drops(caller)).await;
        let view = self.control.view();
        let mark = Action::Put {
            content_type: String::new(),
            body: Blob::default(),
            ttl_ms: None,
        };
        let marked = match self.markers(&bucket) {
            Some(markers) => Box::pin(self.keys.put_internal(&view, &markers, &marker, mark)).await,
            None => Ok(()),
        };
        // Delete even if the marker failed: a full disk refuses the marker but accepts a delete.
        self.keys
            .put(&bucket, id, Action::Delete, WriteOptions::default())
            .await?;
        marked.map_err(|_tickets_stay_valid| NodeError::OutcomeUnknown {
            acked_by: Vec::new(),
        })
    }
}
