//! The pages of a register, in place of those of keys: its ids with their holders, and one id with
//! its present and refused states side by side.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use futures_util::{StreamExt, stream};

use crate::data::preview;
use crate::data::preview::{Preview, View};
use crate::data::survey::AT_ONCE;
use crate::data::table::{Entry, Table};
use crate::form::Form;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page, show};
use ringfort_base::codec;
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_features::register::{Filter, IdView, RefusedView, Stored};
use ringfort_http::path::Param;
use ringfort_http::query::Query;
use ringfort_kv::list::Listed;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::coding;
use ringfort_runtime::error::NodeError;

const ACTION_PARAM: Param = Param::from_pattern("/data/{bucket}/{action}");

pub const RESTORE: &str = "/data/{bucket}/restore";
pub const FREE: &str = "/data/{bucket}/free";
pub const DISCARD: &str = "/data/{bucket}/discard";

/// These four keep a page within 150 KiB, also with ids of 1 KiB.
const TABLE_BYTES_MAX: usize = 56 * 1024;
const REFUSED_LISTED: usize = 8;
const REFUSED_COMPARED: usize = 5;
const PREVIEWS_BYTES_MAX: usize = 24 * 1024;

/// The list reads no larger state.
const LISTED_STATE_BYTES_MAX: u64 = 64 * 1024;

const DONE: &[(&str, &str)] = &[
    ("made", "The register is made."),
    ("restore", "The state is restored, and the id is free."),
    ("free", "The id is free."),
    ("discard", "The refused state is discarded."),
];

#[derive(Template)]
#[template(path = "data/register.html")]
struct Ids {
    page: Page,
    bucket: String,
    url: String,
    prefix: String,
    by: String,
    done: &'static str,
    ids: Vec<IdView>,
    /// The states of as many ids as the page has room for.
    table: Table,
    first: Option<String>,
    next: Option<String>,
    refused: Vec<(Link, RefusedView)>,
    more_refused: Option<String>,
}

struct Link {
    url: String,
    text: String,
}

#[derive(Template)]
#[template(path = "data/register_id.html")]
struct OneId {
    page: Page,
    bucket: String,
    bucket_url: String,
    id: String,
    /// The id, escaped for a URL.
    escaped: String,
    done: &'static str,
    view: IdView,
    present: Option<Preview>,
    refused: Vec<(RefusedView, Preview)>,
    is_later: bool,
    next: Option<String>,
    may_operate: bool,
}

pub async fn is_one(node: &Node, bucket: &str) -> Result<bool, NodeError> {
    Ok(node.control.find_bucket(bucket).await?.definition.kind == Kind::Register)
}

fn bytes_of(id: Option<&str>, base64: Option<&str>) -> Vec<u8> {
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

/// `GET /data/{bucket}` of a register.
pub async fn ids(node: &Node, visit: &Visit, uri: &Uri, bucket: String) -> Answer {
    let query = Query::parse(uri, &["prefix", "by", "after", "refused", "done"])?;
    let [prefix, after] =
        ["prefix", "after"].map(|name| query.bytes(name).unwrap_or_default().to_vec());
    let by = query.text("by")?.unwrap_or_default().trim().to_owned();
    let url = data::bucket_url(&bucket);
    let here = format!(
        "{url}?prefix={}&by={}",
        data::escape(&prefix),
        show::escaped(&by)
    );
    let typed = String::from_utf8(prefix.clone()).unwrap_or_default();
    let first = (!after.is_empty()).then(|| here.clone());
    let filter = Filter {
        prefix,
        after,
        by: Some(by.clone()).filter(|by| !by.is_empty()),
        limit: PAGE_ROWS_MAX,
    };
    let (ids, next) = node.registers.list(&bucket, filter).await?;
    let states = stream::iter(ids.clone()).map(|view| state_of(node, &bucket, view));
    let states: Vec<_> = states.buffered(AT_ONCE).collect().await;
    let table = Table::of(&bucket, &states, None, TABLE_BYTES_MAX);
    let next = if table.rows.len() < ids.len() {
        table.rows.last().map(|row| row.listed.key.clone())
    } else {
        next
    };
    let refused_after = query.text("refused")?.unwrap_or_default();
    let (refused, more) = node
        .registers
        .refused(&bucket, None, refused_after, REFUSED_LISTED)
        .await?;
    let linked = |it: RefusedView| {
        (
            link(&bucket, &bytes_of(it.id.as_deref(), it.id_b64.as_deref())),
            it,
        )
    };
    page::render(&Ids {
        page: Page::new(node, visit, Section::Data, bucket.clone()),
        done: page::done_of(&query, DONE)?,
        next: next.map(|next| format!("{here}&after={}", data::escape(&next))),
        refused: refused.into_iter().map(linked).collect(),
        more_refused: more.map(|more| format!("{here}&refused={}", show::escaped(&more))),
        prefix: typed,
        bucket,
        url,
        by,
        ids,
        table,
        first,
    })
}

/// One state that cannot be read must not hide the holders of all ids.
async fn state_of(node: &Node, bucket: &str, view: IdView) -> Entry {
    let key = bytes_of(view.id.as_deref(), view.id_b64.as_deref());
    let listed = Listed {
        key: key.clone(),
        size: view.size.unwrap_or(0),
        at_ms: 0,
    };
    match view.size {
        None => return Entry::of(listed, None),
        Some(size) if size > LISTED_STATE_BYTES_MAX => {
            return Entry::unread(listed, "too large for this list");
        }
        Some(_) => {}
    }
    match async { node.registers.look_up(bucket, &Key::new(key)?).await }.await {
        Ok((_, Some(state))) => Entry::of_body(listed, &state.content_type, &state.body.0),
        Ok((_, None)) => Entry::of(listed, None),
        Err(_) => Entry::unread(listed, "cannot be read now"),
    }
}

/// `GET /data/{bucket}/key` of a register.
pub async fn one(node: &Node, visit: &Visit, uri: &Uri, bucket: String) -> Answer {
    let query = Query::parse(uri, &["k", "after", "done"])?;
    let id = data::key_of(&query)?;
    let after = query.text("after")?.unwrap_or_default();
    let registers = &node.registers;
    let (view, present) = registers.look_up(&bucket, &id).await?;
    let (listed, next) = registers
        .refused(&bucket, Some(&id), after, REFUSED_COMPARED)
        .await?;
    let bytes_max = PREVIEWS_BYTES_MAX / (listed.len() + 1);
    let preview = |state: Stored| {
        let content_type = coding::split(&state.content_type).0;
        let is_picture = preview::picture_type(content_type, &state.body.0).is_some();
        preview::of(
            content_type,
            &state.body.0,
            if is_picture { View::Hex } else { View::Fitting },
            bytes_max,
        )
    };
    let mut refused = Vec::new();
    for one in listed {
        match registers.refused_state(&bucket, &id, &one.name).await {
            Ok((view, state)) => refused.push((view, preview(state))),
            // Somebody has just discarded it.
            Err(NodeError::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    page::render(&OneId {
        page: Page::new(node, visit, Section::Data, data::shown_short(id.as_bytes())),
        bucket_url: data::bucket_url(&bucket),
        id: data::shown(id.as_bytes()),
        escaped: data::escape(id.as_bytes()),
        done: page::done_of(&query, DONE)?,
        present: present.map(preview),
        is_later: !after.is_empty(),
        next: next.map(|next| show::escaped(&next)),
        may_operate: visit.caller.may(Need::Operate),
        bucket,
        view,
        refused,
    })
}

/// `POST` of [`RESTORE`], [`FREE`] and [`DISCARD`].
pub async fn act(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    let action = ACTION_PARAM.extract(&uri)?;
    let id = data::key_of(&Query::parse(&uri, &["k"])?)?;
    let registers = &node.registers;
    let caller = &visit.caller;
    let kept = form.text("kept");
    let seen = Some(form.text("etag")).filter(|etag| !etag.is_empty());
    let done = match action.as_str() {
        "restore" => registers.restore(caller, &bucket, &id, kept, seen).await,
        "free" => registers.free(caller, &bucket, &id).await,
        _ => registers.discard(caller, &bucket, &id, kept).await,
    };

    let conflict = "the id has changed since you opened its page, so nothing was restored; free the id to stop its \
                    holder, and compare again";
    done.map_err(|error| data::explain_conflict(error, conflict))?;
    Ok(page::see_other(&format!(
        "{}&done={action}",
        data::key_url(&bucket, "key", id.as_bytes())
    )))
}
