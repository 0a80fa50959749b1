//! Keeps the states that a register has refused, and lets a person restore or discard them.
//!
//! Their key is `HASH/FENCE-DIGEST`. It holds a hash because the id may be as long as a key, and a
//! digest so that a repeated save adds no second copy.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::view::id_texts;
use super::{Registers, Stored, check_retry_budget, from_json, json_put_action, register_bucket};
use crate::errors::corrupt;
use crate::kv_requests::forward_range;
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_base::{checksum, codec, schema};
use ringfort_kv::list::Listed;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

use ringfort_proto::kv::object::{Action, Object};
use ringfort_proto::kv::rows::Depth;
use ringfort_proto::register::{REFUSED_MAX, RefusedState, RegisterRow, refused_bucket};

const PAGE_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RefusedView {
    /// The name of this state, which is unique among the refused states of its id.
    pub name: String,
    pub id: Option<String>,
    #[schemars(transform = schema::base64)]
    pub id_b64: Option<String>,
    /// The fence that the save used.
    pub fence: u64,
    /// The token or user that sent the save.
    pub by: String,
    #[schemars(transform = schema::time)]
    pub at: String,
    pub size: u64,
    pub content_type: String,
}

impl RefusedView {
    fn of(name: &str, refused: RefusedState) -> Self {
        let (id, id_b64) = id_texts(&codec::from_base64(&refused.id_b64).unwrap_or_default());
        Self {
            name: name.to_owned(),
            id,
            id_b64,
            fence: refused.row.fence,
            by: refused.by,
            at: refused.at,
            size: refused.row.size().unwrap_or(0),
            content_type: refused.row.content_type.unwrap_or_default(),
        }
    }
}

fn key_of(id: &[u8], name: &str) -> String {
    format!("{}/{name}", codec::hex(&checksum::sha256_16(&[id])))
}

fn name_of(fence: u64, state: &Stored) -> String {
    let digest = checksum::sha256_u64(&[state.content_type.as_bytes(), b"\0", &state.body.0]);
    format!("{fence:016x}-{digest:016x}")
}

impl Registers {
    /// Deletes the oldest refused states of an id, so that `state` fits within [`REFUSED_MAX`].
    pub(super) async fn drop_oldest_refused(
        &self,
        key: &IndexKey,
        fence: u64,
        state: &Stored,
    ) -> Result<(), NodeError> {
        let bucket = self
            .control
            .state()
            .buckets
            .get(&refused_bucket(key.bucket()))
            .map(|bucket| bucket.id);
        let bucket = bucket.ok_or(NodeError::BucketGone)?;

        let prefix = key_of(key.user_key(), "");
        let range = forward_range(prefix.as_str(), "");
        let (page, _) = self
            .keys
            .list_bucket(bucket, range, PAGE_MAX, Depth::Brief)
            .await?;

        let own_name = name_of(fence, state);
        let time_and_name = |kept: Listed| {
            Some((
                kept.at_ms,
                String::from_utf8(kept.key)
                    .ok()?
                    .strip_prefix(&prefix)?
                    .to_owned(),
            ))
        };

        let mut others: Vec<_> = page
            .keys
            .into_iter()
            .filter_map(time_and_name)
            .filter(|(_, name)| *name != own_name)
            .collect();
        others.sort_unstable();

        for (_, name) in others.iter().rev().skip(REFUSED_MAX - 1) {
            self.write_refused(key, name, Action::Delete).await?;
            self.counts.lock().dropped += 1;
        }
        Ok(())
    }

    async fn write_refused(
        &self,
        key: &IndexKey,
        name: &str,
        action: Action,
    ) -> Result<(), NodeError> {
        let view = self.control.view();
        let bucket = view
            .state
            .buckets
            .get(&refused_bucket(key.bucket()))
            .ok_or(NodeError::BucketGone)?;
        Box::pin(self.keys.put_internal(
            &view,
            bucket,
            &Key::new(key_of(key.user_key(), name).into())?,
            action,
        ))
        .await
    }

    /// Stores a refused state durably and returns its name.
    pub(super) async fn store_refused(
        &self,
        key: &IndexKey,
        by: String,
        fence: u64,
        state: &Stored,
    ) -> Result<String, NodeError> {
        let name = name_of(fence, state);
        let mut row = RegisterRow::default();
        row.fence = fence;
        row.set_state(Some(state));

        let kept = RefusedState {
            id_b64: codec::base64(key.user_key()),
            by,
            at: time::rfc3339(self.cluster.time_ms()),
            row,
        };
        self.write_refused(key, &name, json_put_action(&kept))
            .await?;

        Ok(name)
    }

    /// Returns a page of the refused states of one id by rising fence, or of all ids, and the
    /// `after` of the next page.
    pub async fn refused(
        &self,
        name: &str,
        id: Option<&Key>,
        after: &str,
        limit: usize,
    ) -> Result<(Vec<RefusedView>, Option<String>), NodeError> {
        let view = self.control.view_with_bucket(name).await?;
        let limit = limit.clamp(1, PAGE_MAX);
        let bucket = view
            .state
            .buckets
            .get(&refused_bucket(register_bucket(&view, name)?.id));
        let bucket = bucket
            .ok_or_else(|| NodeError::NoSuchBucket {
                name: name.to_owned(),
            })?
            .id;
        let prefix = id.map(|id| key_of(id.as_bytes(), "")).unwrap_or_default();

        let mut found = Vec::new();
        let wall_ms = WallTime::now().as_millis();
        let visit = |key: &[u8], object: &Object| {
            let key = String::from_utf8_lossy(key);
            let view = |kept| RefusedView::of(key.rsplit('/').next().unwrap_or_default(), kept);
            found.extend(
                object
                    .live(wall_ms)
                    .next()
                    .map(|value| (key.to_string(), from_json(value).map(view))),
            );
            found.len() <= limit
        };
        self.keys
            .visit_objects(bucket, forward_range(prefix, after), limit + 1, visit)
            .await?;

        let has_more = found.len() > limit;
        found.truncate(limit);
        let next = match found.last() {
            Some((key, _)) if has_more => Some(key.clone()),
            _ => None,
        };
        Ok((
            found
                .into_iter()
                .map(|(_, view)| view)
                .collect::<Result<_, _>>()?,
            next,
        ))
    }

    pub async fn refused_state(
        &self,
        name: &str,
        id: &Key,
        kept: &str,
    ) -> Result<(RefusedView, Stored), NodeError> {
        let bucket = refused_bucket(self.index_key(name, id).await?.bucket());
        let missing = || NodeError::not_found("refused state", kept.escape_debug());
        let key = Key::new(key_of(id.as_bytes(), kept).into()).map_err(|_too_long| missing())?;
        let body = Box::pin(self.keys.get_internal(&bucket, &key))
            .await?
            .ok_or_else(missing)?;

        let refused: RefusedState = serde_json::from_slice(&body.0).map_err(corrupt)?;
        let state = refused.row.state().ok_or_else(missing)?;
        Ok((RefusedView::of(kept, refused), state))
    }

    /// Makes a refused state the current one, and keeps the one that it replaces. It frees the id,
    /// because the holder's next save would undo it. Fails with [`Refusal::ConditionFailed`] if the
    /// row does not match `if_match`.
    pub async fn restore(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
        kept: &str,
        if_match: Option<&str>,
    ) -> Result<(), NodeError> {
        let (_, state) = self.refused_state(name, id, kept).await?;
        let started_at = SteadyTime::now();
        self.audit(caller, "restores a refused state", name, id)
            .await?;

        loop {
            let mut found = self.find(name, id).await?;
            if if_match.is_some_and(|expected| {
                expected != "*" && expected != found.etag.as_deref().unwrap_or_default()
            }) {
                return Err(Refusal::ConditionFailed.into());
            }

            if let Some(replaced) = found.row.state().filter(|current| *current != state) {
                self.store_refused(
                    &found.key,
                    format!("restore by {}", caller.name),
                    found.row.fence,
                    &replaced,
                )
                .await?;
            }

            found.row.free();
            found.row.set_state(Some(&state));
            if self.replace(name, &found).await?.is_some() {
                return self.write_refused(&found.key, kept, Action::Delete).await;
            }

            check_retry_budget(started_at)?;
        }
    }

    pub async fn discard(
        &self,
        caller: &Caller,
        name: &str,
        id: &Key,
        kept: &str,
    ) -> Result<(), NodeError> {
        self.refused_state(name, id, kept).await?;
        self.audit(caller, "discards a refused state", name, id)
            .await?;

        self.write_refused(&self.index_key(name, id).await?, kept, Action::Delete)
            .await
    }
}
