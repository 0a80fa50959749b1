//! Reads and lists the locks of a register, for the API, the console and the CLI. Each lock is
//! identified by an id, and may have saved state. One client program at a time may take (acquire) a
//! lock, and is then its holder.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::programs::{ProgramList, is_session_known};
use super::{LoadedRow, Registers, SavedState, decode_json_value, fence_floor_of, register_bucket};
use crate::kv_requests::forward_range;
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::{codec, schema};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_runtime::error::NodeError;

use ringfort_proto::paxos::operation;
use ringfort_proto::register::RegisterRow;
use ringfort_proto::tasks::lives::ProgramSessions;

/// The maximum number of rows that are scanned for one page of a filtered list.
const SCANNED_ROWS_MAX: usize = 20_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RegisterId")]
pub struct IdView {
    pub id: Option<String>,
    /// The id in base64, if it is not UTF-8.
    #[schemars(transform = schema::base64)]
    pub id_b64: Option<String>,
    /// The latest fencing token, or 0 if the id was never taken.
    pub fence: u64,
    pub etag: Option<String>,
    pub holder: Option<ProgramRef>,
    /// When the current holder took the id.
    #[schemars(transform = schema::time)]
    pub since: Option<String>,
    /// The running program that is next in line to take the id.
    pub next: Option<ProgramRef>,
    /// The size of the state in bytes.
    pub size: Option<u64>,
    pub content_type: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RegisterProgram")]
pub struct ProgramRef {
    pub name: String,
    /// The id of the program's session (its current run). Set only for the holder. The next
    /// program's session id is not shown, because anyone who knows a session id can send heartbeats
    /// for that session.
    #[serde(rename = "life")]
    pub session_id: Option<String>,
    pub url: Option<String>,
    /// Milliseconds since the program's last heartbeat. Null if the cluster's leader has received
    /// no recent heartbeat.
    pub silent_ms: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub struct IdFilter {
    pub prefix: Vec<u8>,
    pub after: Vec<u8>,
    /// If set, lists only the ids held by the program with this name.
    pub holder_name: Option<String>,
    pub limit: usize,
}

/// Returns an id as the pair `(id, id_b64)`: as text if it is UTF-8, and otherwise as base64.
pub(super) fn id_as_text_or_base64(id: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(id) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(codec::base64(id))),
    }
}

impl IdView {
    fn from_row(id: &[u8], row: &RegisterRow, etag: Option<String>) -> Self {
        let (id, id_b64) = id_as_text_or_base64(id);
        let since = row.held_since.clone();
        let content_type = row.content_type.clone();
        Self {
            id,
            id_b64,
            fence: row.fence,
            etag,
            holder: None,
            since,
            next: None,
            size: row.state_size(),
            content_type,
        }
    }

    fn with_programs(
        self,
        programs: &ProgramList,
        sessions: &ProgramSessions,
        key: &IndexKey,
        holder_session_id: Option<&str>,
    ) -> Self {
        let next_holder = programs.next_holder(sessions, key, holder_session_id);
        let holder =
            holder_session_id.and_then(|session_id| programs.describe_holder(sessions, session_id));
        Self {
            since: if holder.is_some() { self.since } else { None },
            holder,
            next: next_holder,
            ..self
        }
    }
}

impl Registers {
    pub(super) async fn build_id_view(&self, id: &Key, loaded: &LoadedRow) -> IdView {
        let holder_session_id = loaded.row.holder(loaded.fence_floor);
        if holder_session_id.is_some_and(|session_id| {
            !is_session_known(&loaded.view.state.tasks.sessions, session_id)
        }) {
            self.control.catch_up_if_possible().await;
        }

        let programs = self.programs.list_programs().await;
        let state = self.control.state();
        IdView::from_row(id.as_bytes(), &loaded.row, loaded.etag.clone()).with_programs(
            &programs,
            &state.tasks.sessions,
            &loaded.key,
            holder_session_id,
        )
    }

    pub async fn read_id(
        &self,
        register_name: &str,
        id: &Key,
    ) -> Result<(IdView, Option<SavedState>), NodeError> {
        let loaded = self.read_row(register_name, id).await?;
        Ok((self.build_id_view(id, &loaded).await, loaded.row.state()))
    }

    /// Returns a page of ids, and the `after` cursor of the next page. With a `holder_name` filter,
    /// a page may be short or empty even though more pages follow.
    pub async fn list_ids(
        &self,
        register_name: &str,
        filter: IdFilter,
    ) -> Result<(Vec<IdView>, Option<Vec<u8>>), NodeError> {
        let IdFilter {
            prefix,
            after,
            holder_name,
            limit,
        } = filter;
        let view = self.control.view_with_bucket(register_name).await?;
        let limit = limit.clamp(1, LIST_PAGE_MAX);
        let bucket_id = register_bucket(&view, register_name)?.id;

        let mut rows = Vec::new();
        let mut scanned_row_count = 0;
        let mut last_id = Vec::new();
        let mut next_cursor = None;
        let mut first_error = None;
        let mut add_row = |id: &[u8], value| -> Result<bool, NodeError> {
            if rows.len() == limit || scanned_row_count == SCANNED_ROWS_MAX {
                next_cursor = Some(std::mem::take(&mut last_id));
                return Ok(false);
            }

            scanned_row_count += 1;
            last_id = id.to_vec();

            let row: RegisterRow = decode_json_value(&value)?;
            let key = IndexKey::new(bucket_id, &Key::new(id.to_vec())?);
            let holder = row.holder(fence_floor_of(&view, &key)).map(str::to_owned);
            if holder_name.is_none()
                || holder
                    .as_deref()
                    .and_then(|session_id| session_id.splitn(3, '.').nth(2))
                    == holder_name.as_deref()
            {
                rows.push((
                    IdView::from_row(id, &row, Some(operation::etag(value.dot))),
                    key,
                    holder,
                ));
            }

            Ok(true)
        };

        let visit = |id: &[u8], object: &ringfort_proto::kv::object::Object| {
            let Some(value) = object.live_siblings(0).next() else {
                return true;
            };

            match add_row(id, value.clone()) {
                Ok(should_continue) => should_continue,
                Err(error) => {
                    first_error = Some(error);
                    false
                }
            }
        };
        self.kv
            .visit_objects(bucket_id, forward_range(prefix, after), limit + 1, visit)
            .await?;

        if let Some(error) = first_error {
            return Err(error);
        }

        if rows
            .iter()
            .filter_map(|(.., holder)| holder.as_ref())
            .any(|session_id| !is_session_known(&view.state.tasks.sessions, session_id))
        {
            self.control.catch_up_if_possible().await;
        }

        let programs = self.programs.list_programs().await;
        let state = self.control.state();
        let views = rows.into_iter().map(|(id_view, key, holder)| {
            id_view.with_programs(&programs, &state.tasks.sessions, &key, holder.as_deref())
        });
        Ok((
            views
                .filter(|id_view| holder_name.is_none() || id_view.holder.is_some())
                .collect(),
            next_cursor,
        ))
    }
}
