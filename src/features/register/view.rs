//! Looks ids up and lists them, as the API, the console and the commands show them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::programs::{Heard, is_known};
use super::{Found, Registers, Stored, floor_of, from_json, register};
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::{codec, schema};
use ringfort_kv::list::Range;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_runtime::error::NodeError;

use ringfort_proto::kv::rows::Way;
use ringfort_proto::kv::strong::operation;
use ringfort_proto::register::Row;
use ringfort_proto::tasks::lives::Lives;

/// The most rows that one page of a filtered list scans.
const LOOK_AT_MAX: usize = 20_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RegisterId")]
pub struct IdView {
    pub id: Option<String>,
    /// Set for an id that is not UTF-8.
    #[schemars(transform = schema::base64)]
    pub id_b64: Option<String>,
    /// The latest one; 0 if the id was never taken.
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
    /// Set only for a holder. Anyone who knows a life can send its heartbeats, and the next in line
    /// may be any program.
    pub life: Option<String>,
    pub url: Option<String>,
    /// Null if the leader has had no recent heartbeat from it.
    pub silent_ms: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub struct Filter {
    pub prefix: Vec<u8>,
    pub after: Vec<u8>,
    /// The name of the holder.
    pub by: Option<String>,
    pub limit: usize,
}

/// An id as text, or else as base64.
pub(super) fn id_texts(id: &[u8]) -> (Option<String>, Option<String>) {
    std::str::from_utf8(id).map_or_else(
        |_| (None, Some(codec::base64(id))),
        |text| (Some(text.to_owned()), None),
    )
}

impl IdView {
    fn of(id: &[u8], row: &Row, etag: Option<String>) -> Self {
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
        heard: &Heard,
        lives: &Lives,
        key: &IndexKey,
        holder: Option<&str>,
    ) -> Self {
        let next = heard.next(lives, key, holder);
        let holder = holder.and_then(|life| heard.holder(lives, life));
        Self {
            since: self.since.filter(|_| holder.is_some()),
            holder,
            next,
            ..self
        }
    }
}

impl Registers {
    pub(super) async fn view_of(&self, id: &Key, found: &Found) -> IdView {
        let holder = found.row.holder(found.floor);
        if holder.is_some_and(|life| !is_known(&found.view.state.tasks.lives, life)) {
            self.control.catch_up_if_possible().await;
        }
        let heard = self.programs.heard().await;
        let state = self.control.state();
        IdView::of(id.as_bytes(), &found.row, found.etag.clone()).with_programs(
            &heard,
            &state.tasks.lives,
            &found.key,
            holder,
        )
    }

    pub async fn look_up(
        &self,
        name: &str,
        id: &Key,
    ) -> Result<(IdView, Option<Stored>), NodeError> {
        let found = self.find(name, id).await?;
        Ok((self.view_of(id, &found).await, found.row.state()))
    }

    /// A page of ids, and where the next one begins. It may be short or empty.
    pub async fn list(
        &self,
        name: &str,
        filter: Filter,
    ) -> Result<(Vec<IdView>, Option<Vec<u8>>), NodeError> {
        let Filter {
            prefix,
            after,
            by,
            limit,
        } = filter;
        let view = self.control.view_with_bucket(name).await?;
        let limit = limit.clamp(1, LIST_PAGE_MAX);
        let bucket = register(&view, name)?.id;
        let mut rows = Vec::new();
        let mut looked_at = 0;
        let mut last = Vec::new();
        let mut next = None;
        let mut failure = None;
        let mut take = |id: &[u8], value| -> Result<bool, NodeError> {
            if rows.len() == limit || looked_at == LOOK_AT_MAX {
                next = Some(std::mem::take(&mut last));
                return Ok(false);
            }
            (looked_at, last) = (looked_at + 1, id.to_vec());
            let row: Row = from_json(&value)?;
            let key = IndexKey::new(bucket, &Key::new(id.to_vec())?);
            let holder = row.holder(floor_of(&view, &key)).map(str::to_owned);
            if by.is_none()
                || holder
                    .as_deref()
                    .and_then(|life| life.splitn(3, '.').nth(2))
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
            let taken = object
                .live(0)
                .next()
                .map_or(Ok(true), |value| take(id, value.clone()));
            taken
                .map_err(|error| failure = Some(error))
                .unwrap_or(false)
        };
        self.keys
            .visit_objects(
                bucket,
                Range {
                    prefix,
                    after,
                    way: Way::Forward,
                },
                limit + 1,
                visit,
            )
            .await?;
        failure.map_or(Ok(()), Err)?;
        if rows
            .iter()
            .filter_map(|(.., holder)| holder.as_ref())
            .any(|life| !is_known(&view.state.tasks.lives, life))
        {
            self.control.catch_up_if_possible().await;
        }
        let heard = self.programs.heard().await;
        let state = self.control.state();
        let views = rows.into_iter().map(|(id, key, holder)| {
            id.with_programs(&heard, &state.tasks.lives, &key, holder.as_deref())
        });
        Ok((
            views
                .filter(|id| by.is_none() || id.holder.is_some())
                .collect(),
            next,
        ))
    }
}
