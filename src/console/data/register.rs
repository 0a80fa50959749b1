//! The two pages of a register bucket: the list of ids with their holders, and the page of one id,
//! which compares its current state with its refused states.
//!
//! A register is a set of locks, each named by an id. Only a lock's holder may save state under
//! that id. A save by a former holder is kept separately, as a *refused state*.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use futures_util::{StreamExt, stream};

use crate::data::preview;
use crate::data::preview::{Preview, PreviewMode};
use crate::data::survey::CONCURRENCY_MAX;
use crate::data::table::{Table, TableEntry};
use crate::form::Form;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{data, page, show};
use ringfort_base::codec;
use ringfort_base::limits::CONSOLE_PAGE_ROWS_MAX;
use ringfort_features::register::{IdFilter, IdView, RefusedView, SavedState};
use ringfort_http::path::Param;
use ringfort_http::query::Query;
use ringfort_kv::list::ListedKey;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::coding;
use ringfort_runtime::error::NodeError;

const ACTION_PARAM: Param = Param::from_pattern("/data/{bucket}/{action}");

pub const RESTORE_PATH: &str = "/data/{bucket}/restore";
pub const FREE_PATH: &str = "/data/{bucket}/free";
pub const DISCARD_PATH: &str = "/data/{bucket}/discard";

/// The maximum HTML size of the table of ids. Together with the next three limits, it keeps a page
/// within 150 KiB, even if each id is 1 KiB long.
const TABLE_BYTES_MAX: usize = 56 * 1024;
/// The maximum number of refused states on the page that lists the ids.
const REFUSED_LISTED_MAX: usize = 8;
/// The maximum number of refused states on the page of one id.
const REFUSED_COMPARED_MAX: usize = 5;
/// The maximum total size of the state previews on the page of one id.
const PREVIEWS_BYTES_MAX: usize = 24 * 1024;

/// The maximum size of a state in the list of ids. A larger state is replaced by a placeholder.
const LISTED_STATE_BYTES_MAX: u64 = 64 * 1024;

const SUCCESS_MESSAGES: &[(&str, &str)] = &[
    ("made", "The register is made."),
    ("restore", "The state is restored, and the id is free."),
    ("free", "The id is free."),
    ("discard", "The refused state is discarded."),
];

#[derive(Template)]
#[template(path = "data/register.html")]
struct IdListPage {
    page: Page,
    bucket: String,
    url: String,
    prefix: String,
    /// The holder by which the list is filtered, or empty.
    holder_name: String,
    success_message: &'static str,
    ids: Vec<IdView>,
    /// The state of each id in `ids`, for as many ids as fit on the page.
    table: Table,
    first_page_url: Option<String>,
    next_page_url: Option<String>,
    /// The states whose save was refused, each with a link to its id.
    refused_states: Vec<(Link, RefusedView)>,
    /// The URL of the next page of refused states.
    next_refused_url: Option<String>,
}

struct Link {
    url: String,
    text: String,
}

#[derive(Template)]
#[template(path = "data/register_id.html")]
struct IdPage {
    page: Page,
    bucket: String,
    bucket_url: String,
    id: String,
    /// The id, percent-encoded for a URL.
    escaped_id: String,
    success_message: &'static str,
    view: IdView,
    current_state: Option<Preview>,
    refused_states: Vec<(RefusedView, Preview)>,
    has_previous_page: bool,
    next_cursor: Option<String>,
    may_operate: bool,
}

pub async fn is_register(node: &Node, bucket: &str) -> Result<bool, NodeError> {
    Ok(node.control.find_bucket(bucket).await?.definition.kind == Kind::Register)
}

fn id_bytes(id: Option<&str>, base64: Option<&str>) -> Vec<u8> {
    id.map(Vec::from)
        .or_else(|| codec::from_base64(base64?))
        .unwrap_or_default()
}

fn id_link(bucket: &str, id: &[u8]) -> Link {
    Link {
        url: data::key_url(bucket, "key", id),
        text: data::shown_short(id),
    }
}

/// Handles `GET /data/{bucket}` if the bucket is a register.
pub async fn list_ids(
    node: &Node,
    context: &RequestContext,
    uri: &Uri,
    bucket: String,
) -> HandlerResult {
    let query = Query::parse(uri, &["prefix", "by", "after", "refused", "done"])?;
    let [prefix, after] =
        ["prefix", "after"].map(|name| query.bytes(name).unwrap_or_default().to_vec());
    let holder_name = query.text_or_empty("by")?.trim().to_owned();

    let url = data::bucket_url(&bucket);
    let list_url = format!(
        "{url}?prefix={}&by={}",
        data::escape(&prefix),
        show::escaped(&holder_name)
    );
    let prefix_text = String::from_utf8(prefix.clone()).unwrap_or_default();
    let first_page_url = (!after.is_empty()).then(|| list_url.clone());

    let filter = IdFilter {
        prefix,
        after,
        holder_name: Some(holder_name.clone()).filter(|holder_name| !holder_name.is_empty()),
        limit: CONSOLE_PAGE_ROWS_MAX,
    };
    let (ids, next_cursor) = node.registers.list_ids(&bucket, filter).await?;
    let state_entries = stream::iter(ids.clone()).map(|view| read_state_entry(node, &bucket, view));
    let state_entries: Vec<_> = state_entries.buffered(CONCURRENCY_MAX).collect().await;
    let table = Table::of(&bucket, &state_entries, None, TABLE_BYTES_MAX);
    let next_cursor = if table.rows.len() < ids.len() {
        table.rows.last().map(|row| row.listed.key.clone())
    } else {
        next_cursor
    };

    let refused_start_cursor = query.text_or_empty("refused")?;
    let (refused_states, next_refused_cursor) = node
        .registers
        .list_refused_states(&bucket, None, refused_start_cursor, REFUSED_LISTED_MAX)
        .await?;
    let with_link = |view: RefusedView| {
        let id = id_bytes(view.id.as_deref(), view.id_b64.as_deref());
        (id_link(&bucket, &id), view)
    };

    page::render(&IdListPage {
        page: Page::new(node, context, Section::Data, bucket.clone()),
        success_message: page::success_message_from_query(&query, SUCCESS_MESSAGES)?,
        next_page_url: next_cursor
            .map(|cursor| format!("{list_url}&after={}", data::escape(&cursor))),
        refused_states: refused_states.into_iter().map(with_link).collect(),
        next_refused_url: next_refused_cursor
            .map(|cursor| format!("{list_url}&refused={}", show::escaped(&cursor))),
        prefix: prefix_text,
        bucket,
        url,
        holder_name,
        ids,
        table,
        first_page_url,
    })
}

/// Reads an id's state for the table. An error is shown in that id's row, so that the page can
/// still list the holders of all ids.
async fn read_state_entry(node: &Node, bucket: &str, view: IdView) -> TableEntry {
    let key = id_bytes(view.id.as_deref(), view.id_b64.as_deref());
    let listed = ListedKey {
        key: key.clone(),
        size: view.size.unwrap_or(0),
        modified_ms: 0,
    };

    match view.size {
        None => return TableEntry::of(listed, None),
        Some(size) if size > LISTED_STATE_BYTES_MAX => {
            return TableEntry::with_placeholder(listed, "too large for this list");
        }
        Some(_) => {}
    }

    match async { node.registers.read_id(bucket, &Key::new(key)?).await }.await {
        Ok((_, Some(state))) => TableEntry::of_body(listed, &state.content_type, &state.body.0),
        Ok((_, None)) => TableEntry::of(listed, None),
        Err(_) => TableEntry::with_placeholder(listed, "cannot be read now"),
    }
}

/// Handles `GET /data/{bucket}/key` if the bucket is a register.
pub async fn show_id(
    node: &Node,
    context: &RequestContext,
    uri: &Uri,
    bucket: String,
) -> HandlerResult {
    let query = Query::parse(uri, &["k", "after", "done"])?;
    let id = data::key_from_query(&query)?;
    let after = query.text_or_empty("after")?;
    let registers = &node.registers;
    let (view, current_state) = registers.read_id(&bucket, &id).await?;
    let (refused_entries, next_cursor) = registers
        .list_refused_states(&bucket, Some(&id), after, REFUSED_COMPARED_MAX)
        .await?;

    let bytes_max = PREVIEWS_BYTES_MAX / (refused_entries.len() + 1);
    let render_preview = |state: SavedState| {
        let content_type = coding::split(&state.content_type).0;
        let is_image = preview::safe_image_type(content_type, &state.body.0).is_some();
        preview::render(
            content_type,
            &state.body.0,
            if is_image {
                PreviewMode::Hex
            } else {
                PreviewMode::Formatted
            },
            bytes_max,
        )
    };

    let mut refused_states = Vec::new();
    for entry in refused_entries {
        match registers
            .read_refused_state(&bucket, &id, &entry.name)
            .await
        {
            Ok((view, state)) => refused_states.push((view, render_preview(state))),
            // The state was discarded after it was listed.
            Err(NodeError::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    page::render(&IdPage {
        page: Page::new(
            node,
            context,
            Section::Data,
            data::shown_short(id.as_bytes()),
        ),
        bucket_url: data::bucket_url(&bucket),
        id: data::shown(id.as_bytes()),
        escaped_id: data::escape(id.as_bytes()),
        success_message: page::success_message_from_query(&query, SUCCESS_MESSAGES)?,
        current_state: current_state.map(render_preview),
        has_previous_page: !after.is_empty(),
        next_cursor: next_cursor.map(|cursor| show::escaped(&cursor)),
        may_operate: context.caller.may(Need::Operate),
        bucket,
        view,
        refused_states,
    })
}

/// Handles three `POST` actions on an id. [`RESTORE_PATH`] makes a refused state the current state.
/// [`FREE_PATH`] forcibly releases the id's lock. [`DISCARD_PATH`] deletes a refused state.
pub async fn submit_action(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let bucket = data::bucket_from_uri(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;
    let id = data::key_from_query(&Query::parse(&uri, &["k"])?)?;

    let registers = &node.registers;
    let caller = &context.caller;
    let refused_state_name = form.text("kept");
    let seen_etag = Some(form.text("etag")).filter(|etag| !etag.is_empty());
    let result = match action.as_str() {
        "restore" => {
            registers
                .restore_refused_state(caller, &bucket, &id, refused_state_name, seen_etag)
                .await
        }
        "free" => registers.force_release(caller, &bucket, &id).await,
        _ => {
            registers
                .discard_refused_state(caller, &bucket, &id, refused_state_name)
                .await
        }
    };

    let conflict_message = "the id has changed since you opened its page, so nothing was restored; free the id to stop its \
                    holder, and compare again";
    result.map_err(|error| data::explain_conflict(error, conflict_message))?;
    let url = data::key_url(&bucket, "key", id.as_bytes());
    Ok(page::redirect_with_success(&url, &action))
}
