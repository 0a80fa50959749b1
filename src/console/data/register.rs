//! The pages of a bucket that is a register, in which a program acquires an id, like a lock, and
//! saves state under it. A save by a former holder is refused, but its state is stored for
//! comparison. One page lists the ids with their holders. The other shows one id's current state
//! beside its refused states.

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
use ringfort_base::limits::PAGE_ROWS_MAX;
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

/// This limit and the next three keep a page within 150 KiB, even if each id is 1 KiB long.
const TABLE_BYTES_MAX: usize = 56 * 1024;
const REFUSED_LISTED_MAX: usize = 8;
const REFUSED_COMPARED_MAX: usize = 5;
const PREVIEWS_BYTES_MAX: usize = 24 * 1024;

/// The list of ids shows a remark instead of a state that is larger than this.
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
    by: String,
    success_message: &'static str,
    ids: Vec<IdView>,
    /// The states of as many ids as the page has room for.
    table: Table,
    first_url: Option<String>,
    next_url: Option<String>,
    /// The states whose save was refused, each with a link to its id.
    refused: Vec<(Link, RefusedView)>,
    /// The URL of the next page of refused states.
    more_refused: Option<String>,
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
    refused: Vec<(RefusedView, Preview)>,
    has_previous_page: bool,
    next: Option<String>,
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

fn link(bucket: &str, id: &[u8]) -> Link {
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
    let by = query.text_or_empty("by")?.trim().to_owned();

    let url = data::bucket_url(&bucket);
    let list_url = format!(
        "{url}?prefix={}&by={}",
        data::escape(&prefix),
        show::escaped(&by)
    );
    let prefix_text = String::from_utf8(prefix.clone()).unwrap_or_default();
    let first_url = (!after.is_empty()).then(|| list_url.clone());

    let filter = IdFilter {
        prefix,
        after,
        holder_name: Some(by.clone()).filter(|by| !by.is_empty()),
        limit: PAGE_ROWS_MAX,
    };
    let (ids, next) = node.registers.list_ids(&bucket, filter).await?;
    let states = stream::iter(ids.clone()).map(|view| read_state_entry(node, &bucket, view));
    let states: Vec<_> = states.buffered(CONCURRENCY_MAX).collect().await;
    let table = Table::of(&bucket, &states, None, TABLE_BYTES_MAX);
    let next = if table.rows.len() < ids.len() {
        table.rows.last().map(|row| row.listed.key.clone())
    } else {
        next
    };

    let refused_after = query.text_or_empty("refused")?;
    let (refused, refused_cursor) = node
        .registers
        .list_refused(&bucket, None, refused_after, REFUSED_LISTED_MAX)
        .await?;
    let with_link = |view: RefusedView| {
        let id = id_bytes(view.id.as_deref(), view.id_b64.as_deref());
        (link(&bucket, &id), view)
    };

    page::render(&IdListPage {
        page: Page::new(node, context, Section::Data, bucket.clone()),
        success_message: page::success_message_of(&query, SUCCESS_MESSAGES)?,
        next_url: next.map(|next| format!("{list_url}&after={}", data::escape(&next))),
        refused: refused.into_iter().map(with_link).collect(),
        more_refused: refused_cursor
            .map(|cursor| format!("{list_url}&refused={}", show::escaped(&cursor))),
        prefix: prefix_text,
        bucket,
        url,
        by,
        ids,
        table,
        first_url,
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
            return TableEntry::with_remark(listed, "too large for this list");
        }
        Some(_) => {}
    }

    match async { node.registers.lookup(bucket, &Key::new(key)?).await }.await {
        Ok((_, Some(state))) => TableEntry::of_body(listed, &state.content_type, &state.body.0),
        Ok((_, None)) => TableEntry::of(listed, None),
        Err(_) => TableEntry::with_remark(listed, "cannot be read now"),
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
    let (view, current_state) = registers.lookup(&bucket, &id).await?;
    let (refused_entries, next) = registers
        .list_refused(&bucket, Some(&id), after, REFUSED_COMPARED_MAX)
        .await?;

    let bytes_max = PREVIEWS_BYTES_MAX / (refused_entries.len() + 1);
    let preview = |state: SavedState| {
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

    let mut refused = Vec::new();
    for entry in refused_entries {
        match registers.refused_state(&bucket, &id, &entry.name).await {
            Ok((view, state)) => refused.push((view, preview(state))),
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
        success_message: page::success_message_of(&query, SUCCESS_MESSAGES)?,
        current_state: current_state.map(preview),
        has_previous_page: !after.is_empty(),
        next: next.map(|next| show::escaped(&next)),
        may_operate: context.caller.may(Need::Operate),
        bucket,
        view,
        refused,
    })
}

/// Handles a `POST` to [`RESTORE_PATH`], [`FREE_PATH`] or [`DISCARD_PATH`]. They make a refused
/// state the current state, release the id from its holder, and delete a refused state.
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
    let shown_etag = Some(form.text("etag")).filter(|etag| !etag.is_empty());
    let result = match action.as_str() {
        "restore" => {
            registers
                .restore_refused_state(caller, &bucket, &id, refused_state_name, shown_etag)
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
