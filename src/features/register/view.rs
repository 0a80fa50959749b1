//! Lookups and lists of ids, in the form that the API, the console and the CLI show.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::programs::{ProgramList, is_known};
use super::{FoundRow, Registers, Stored, floor_of, from_json, register_bucket};
use crate::kv_requests::forward_range;
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::{codec, schema};
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_runtime::error::NodeError;

use ringfort_proto::paxos::operation;
use ringfort_proto::register::RegisterRow;
use ringfort_proto::tasks::lives::Lives;

/// The most rows that one page of a filtered list scans.
const SCANNED_ROWS_MAX: usize = 20_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RegisterId")]
pub struct IdView {
    pub id: Option<String>,
    /// The id in base64, if it is not UTF-8.
    #[schemars(transform = schema::base64)]
    pub id_b64: Option<String>,
    /// The latest fence, or 0 if the id was never taken.
    pub fence: u64,
    pub etag: Option<String>,
    pub holder: Option<ProgramRef>,
    #[schemars(transform = schema::time)]
    pub since: Option<String>,
    pub next: Option<ProgramRef>,
    /// The size of the state in bytes.
    pub size: Option<u64>,
    pub content_type: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RegisterProgram")]
pub struct ProgramRef {
    pub name: String,
    /// The id of the program's session. It is set only for a holder, because anyone who knows it
    /// can send that session's heartbeats, and the next in line may be any program.
    pub life: Option<String>,
    pub url: Option<String>,
    /// Milliseconds since the program's last heartbeat. Null if the leader has had no recent one.
    pub silent_ms: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub struct IdFilter {
    pub prefix: Vec<u8>,
    pub after: Vec<u8>,
    /// If set, only the ids that the program of this name holds are listed.
    pub by: Option<String>,
    pub limit: usize,
}

/// Returns an id as the pair `(id, id_b64)`: as text if it is UTF-8, and otherwise as base64.
pub(super) fn id_texts(id: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(id) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(codec::base64(id))),
    }
}

impl IdView {
    fn of(id: &[u8], row: &RegisterRow, etag: Option<String>) -> Self {
        let (id, id_b64) = id_texts(id);
        let since = row.since.clone();
        let content_type = row.content_type.clone();
        Self {
            id,
            id_b64,
            fence: row.fence,
            etag,
            holder: None,
            since,
            next: None,
            size: row.size(),
            content_type,
        }
    }

    fn with_programs(
        self,
        programs: &ProgramList,
        sessions: &Lives,
        key: &IndexKey,
        holder: Option<&str>,
    ) -> Self {
        let next = programs.next(sessions, key, holder);
        let holder = holder.and_then(|session| programs.holder(sessions, session));
        Self {
            since: if holder.is_some() { self.since } else { None },
            holder,
            next,
            ..self
        }
    }
}

impl Registers {
    pub(super) async fn view_of(&self, id: &Key, found: &FoundRow) -> IdView {
        let holder = found.row.holder(found.floor);
        if holder.is_some_and(|session| !is_known(&found.view.state.tasks.lives, session)) {
            self.control.catch_up_if_possible().await;
        }

        let programs = self.programs.list_programs().await;
        let state = self.control.state();
        IdView::of(id.as_bytes(), &found.row, found.etag.clone()).with_programs(
            &programs,
            &state.tasks.lives,
            &found.key,
            holder,
        )
    }

    pub async fn lookup(
        &self,
        name: &str,
        id: &Key,
    ) -> Result<(IdView, Option<Stored>), NodeError> {
        let found = self.find(name, id).await?;
        Ok((self.view_of(id, &found).await, found.row.state()))
    }

    /// Returns a page of ids, and the `after` of the next page. A filtered page may be short or
    /// empty although more pages follow.
    pub async fn list(
        &self,
        name: &str,
        filter: IdFilter,
    ) -> Result<(Vec<IdView>, Option<Vec<u8>>), NodeError> {
        let IdFilter {
            prefix,
            after,
            by,
            limit,
        } = filter;
        let view = self.control.view_with_bucket(name).await?;
        let limit = limit.clamp(1, LIST_PAGE_MAX);
        let bucket = register_bucket(&view, name)?.id;

        let mut rows = Vec::new();
        let mut scanned = 0;
        let mut last = Vec::new();
        let mut next = None;
        let mut failure = None;
        let mut add_row = |id: &[u8], value| -> Result<bool, NodeError> {
            if rows.len() == limit || scanned == SCANNED_ROWS_MAX {
                next = Some(std::mem::take(&mut last));
                return Ok(false);
            }

            scanned += 1;
            last = id.to_vec();

            let row: RegisterRow = from_json(&value)?;
            let key = IndexKey::new(bucket, &Key::new(id.to_vec())?);
            let holder = row.holder(floor_of(&view, &key)).map(str::to_owned);
            if by.is_none()
                || holder
                    .as_deref()
                    .and_then(|session| session.splitn(3, '.').nth(2))
                    == by.as_deref()
            {
                rows.push((
                    IdView::of(id, &row, Some(operation::etag(value.dot))),
                    key,
                    holder,
                ));
            }

            Ok(true)
        };

        let visit = |id: &[u8], object: &ringfort_proto::kv::object::Object| {
            let Some(value) = object.live(0).next() else {
                return true;
            };

            match add_row(id, value.clone()) {
                Ok(has_room) => has_room,
                Err(error) => {
                    failure = Some(error);
                    false
                }
            }
        };
        self.keys
            .visit_objects(bucket, forward_range(prefix, after), limit + 1, visit)
            .await?;

        if let Some(error) = failure {
            return Err(error);
        }

        if rows
            .iter()
            .filter_map(|(.., holder)| holder.as_ref())
            .any(|session| !is_known(&view.state.tasks.lives, session))
        {
            self.control.catch_up_if_possible().await;
        }

        let programs = self.programs.list_programs().await;
        let state = self.control.state();
        let views = rows.into_iter().map(|(id, key, holder)| {
            id.with_programs(&programs, &state.tasks.lives, &key, holder.as_deref())
        });
        Ok((
            views
                .filter(|id| by.is_none() || id.holder.is_some())
                .collect(),
            next,
        ))
    }
}
