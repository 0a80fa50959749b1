//! Stores the data of refused saves (*refused states*), and lets an operator restore or discard
//! them. A register is a set of locks, each identified by an id. Only a lock's holder may save
//! state under it, so a save with an outdated fencing token is refused.
//!
//! A refused state is stored under the key `HASH/FENCE-DIGEST`. The part `FENCE-DIGEST` is the
//! state's name. `HASH` is a hash of the id, because the id itself could make the key too long.
//! `FENCE` is the fencing token. `DIGEST` is a digest of the state, so that a repeated save does
//! not add a second copy.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::view::id_as_text_or_base64;
use super::{
    Registers, SavedState, check_retry_budget, decode_json_value, json_put_action, register_bucket,
};
use crate::errors::corrupt_error;
use crate::kv_requests::forward_range;
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_base::{checksum, codec, schema};
use ringfort_kv::list::ListedKey;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

use ringfort_proto::kv::object::{Action, Object};
use ringfort_proto::kv::rows::RowDetail;
use ringfort_proto::register::{
    REFUSED_STATES_MAX, RefusedState, RegisterRow, refused_states_bucket,
};

const PAGE_STATES_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RefusedView {
    /// The name of this state, which is unique among the refused states of its id.
    pub name: String,
    pub id: Option<String>,
    /// The id in base64, if it is not UTF-8.
    #[schemars(transform = schema::base64)]
    pub id_b64: Option<String>,
    /// The fencing token that the refused save used.
    pub fence: u64,
    /// The name of the access token or user that sent the save.
    pub by: String,
    /// When the save was refused.
    #[schemars(transform = schema::time)]
    pub at: String,
    /// The size of the state in bytes.
    pub size: u64,
    pub content_type: String,
}

impl RefusedView {
    fn from_stored(state_name: &str, refused: RefusedState) -> Self {
        let (id, id_b64) =
            id_as_text_or_base64(&codec::from_base64(&refused.id_b64).unwrap_or_default());
        Self {
            name: state_name.to_owned(),
            id,
            id_b64,
            fence: refused.row.fence,
            by: refused.sender,
            at: refused.refused_at,
            size: refused.row.state_size().unwrap_or(0),
            content_type: refused.row.content_type.unwrap_or_default(),
        }
    }
}

fn refused_state_key(id: &[u8], state_name: &str) -> String {
    format!("{}/{state_name}", codec::hex(&checksum::sha256_16(&[id])))
}

fn refused_state_name(fence: u64, state: &SavedState) -> String {
    let digest = checksum::sha256_u64(&[state.content_type.as_bytes(), b"\0", &state.body.0]);
    format!("{fence:016x}-{digest:016x}")
}

impl Registers {
    /// Makes room for `state` by deleting the id's oldest refused states. An id may have at most
    /// [`REFUSED_STATES_MAX`] refused states.
    pub(super) async fn evict_refused_states(
        &self,
        key: &IndexKey,
        fence: u64,
        state: &SavedState,
    ) -> Result<(), NodeError> {
        let bucket = self
            .control
            .state()
            .buckets
            .get(&refused_states_bucket(key.bucket()))
            .map(|bucket| bucket.id);
        let bucket = bucket.ok_or(NodeError::BucketGone)?;

        let prefix = refused_state_key(key.user_key(), "");
        let range = forward_range(prefix.as_str(), "");
        let (page, _) = self
            .kv
            .list_bucket(bucket, range, PAGE_STATES_MAX, RowDetail::Brief)
            .await?;

        let new_state_name = refused_state_name(fence, state);
        let to_time_and_name = |listed_key: ListedKey| {
            Some((
                listed_key.modified_ms,
                String::from_utf8(listed_key.key)
                    .ok()?
                    .strip_prefix(&prefix)?
                    .to_owned(),
            ))
        };

        let mut other_states: Vec<_> = page
            .keys
            .into_iter()
            .filter_map(to_time_and_name)
            .filter(|(_, state_name)| *state_name != new_state_name)
            .collect();
        other_states.sort_unstable();

        for (_, state_name) in other_states.iter().rev().skip(REFUSED_STATES_MAX - 1) {
            self.write_refused_state(key, state_name, Action::Delete)
                .await?;
            self.counts.lock().evicted_state_count += 1;
        }
        Ok(())
    }

    async fn write_refused_state(
        &self,
        key: &IndexKey,
        state_name: &str,
        action: Action,
    ) -> Result<(), NodeError> {
        let view = self.control.view();
        let bucket = view
            .state
            .buckets
            .get(&refused_states_bucket(key.bucket()))
            .ok_or(NodeError::BucketGone)?;
        Box::pin(self.kv.put_internal(
            &view,
            bucket,
            &Key::new(refused_state_key(key.user_key(), state_name).into())?,
            action,
        ))
        .await
    }

    /// Stores a refused state durably and returns its name.
    pub(super) async fn store_refused_state(
        &self,
        key: &IndexKey,
        saved_by: String,
        fence: u64,
        state: &SavedState,
    ) -> Result<String, NodeError> {
        let state_name = refused_state_name(fence, state);
        let mut row = RegisterRow::default();
        row.fence = fence;
        row.set_state(Some(state));

        let refused = RefusedState {
            id_b64: codec::base64(key.user_key()),
            sender: saved_by,
            refused_at: time::rfc3339(self.cluster.earliest_time_ms()),
            row,
        };
        self.write_refused_state(key, &state_name, json_put_action(&refused))
            .await?;

        Ok(state_name)
    }

    /// Returns a page of refused states, and the `after` cursor of the next page. If `id` is set,
    /// lists only that id's states, by ascending fencing token.
    pub async fn list_refused_states(
        &self,
        register_name: &str,
        id: Option<&Key>,
        after: &str,
        limit: usize,
    ) -> Result<(Vec<RefusedView>, Option<String>), NodeError> {
        let view = self.control.view_with_bucket(register_name).await?;
        let limit = limit.clamp(1, PAGE_STATES_MAX);
        let bucket = view.state.buckets.get(&refused_states_bucket(
            register_bucket(&view, register_name)?.id,
        ));
        let bucket = bucket
            .ok_or_else(|| NodeError::NoSuchBucket {
                name: register_name.to_owned(),
            })?
            .id;
        let prefix = id
            .map(|id| refused_state_key(id.as_bytes(), ""))
            .unwrap_or_default();

        let mut states = Vec::new();
        let wall_ms = WallTime::now().as_millis();
        let visit = |key: &[u8], object: &Object| {
            let key = String::from_utf8_lossy(key);
            let to_view = |refused| {
                RefusedView::from_stored(key.rsplit('/').next().unwrap_or_default(), refused)
            };
            states.extend(
                object
                    .live_siblings(wall_ms)
                    .next()
                    .map(|value| (key.to_string(), decode_json_value(value).map(to_view))),
            );
            states.len() <= limit
        };
        self.kv
            .visit_objects(bucket, forward_range(prefix, after), limit + 1, visit)
            .await?;

        let has_more = states.len() > limit;
        states.truncate(limit);
        let next_cursor = match states.last() {
            Some((key, _)) if has_more => Some(key.clone()),
            _ => None,
        };
        Ok((
            states
                .into_iter()
                .map(|(_, view)| view)
                .collect::<Result<_, _>>()?,
            next_cursor,
        ))
    }

    pub async fn read_refused_state(
        &self,
        register_name: &str,
        id: &Key,
        state_name: &str,
    ) -> Result<(RefusedView, SavedState), NodeError> {
        let bucket = refused_states_bucket(self.index_key(register_name, id).await?.bucket());
        let not_found_error = || NodeError::not_found("refused state", state_name.escape_debug());
        let key = Key::new(refused_state_key(id.as_bytes(), state_name).into())
            .map_err(|_too_long| not_found_error())?;
        let body = Box::pin(self.kv.get_internal(&bucket, &key))
            .await?
            .ok_or_else(not_found_error)?;

        let refused: RefusedState = serde_json::from_slice(&body.0).map_err(corrupt_error)?;
        let state = refused.row.state().ok_or_else(not_found_error)?;
        Ok((RefusedView::from_stored(state_name, refused), state))
    }

    /// Makes a refused state the id's current state. The previous state becomes a refused state.
    /// Also releases the id's lock, because the holder's next save would otherwise undo the
    /// restore. Fails with [`Refusal::ConditionFailed`] if the id's ETag does not match `if_match`.
    pub async fn restore_refused_state(
        &self,
        caller: &Caller,
        register_name: &str,
        id: &Key,
        state_name: &str,
        if_match: Option<&str>,
    ) -> Result<(), NodeError> {
        let (_, state) = self
            .read_refused_state(register_name, id, state_name)
            .await?;
        let started_at = MonotonicTime::now();
        self.record_audit(caller, "restores a refused state", register_name, id)
            .await?;

        loop {
            let mut loaded = self.read_row(register_name, id).await?;
            if if_match.is_some_and(|expected_etag| {
                expected_etag != "*" && expected_etag != loaded.etag.as_deref().unwrap_or_default()
            }) {
                return Err(Refusal::ConditionFailed.into());
            }

            if let Some(replaced_state) = loaded
                .row
                .state()
                .filter(|current_state| *current_state != state)
            {
                self.store_refused_state(
                    &loaded.key,
                    format!("restore by {}", caller.name),
                    loaded.row.fence,
                    &replaced_state,
                )
                .await?;
            }

            loaded.row.release();
            loaded.row.set_state(Some(&state));
            if self.replace_row(register_name, &loaded).await?.is_some() {
                return self
                    .write_refused_state(&loaded.key, state_name, Action::Delete)
                    .await;
            }

            check_retry_budget(started_at)?;
        }
    }

    pub async fn discard_refused_state(
        &self,
        caller: &Caller,
        register_name: &str,
        id: &Key,
        state_name: &str,
    ) -> Result<(), NodeError> {
        self.read_refused_state(register_name, id, state_name)
            .await?;
        self.record_audit(caller, "discards a refused state", register_name, id)
            .await?;

        self.write_refused_state(
            &self.index_key(register_name, id).await?,
            state_name,
            Action::Delete,
        )
        .await
    }
}
