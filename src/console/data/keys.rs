//! `/data/{bucket}`: its keys under a prefix, a page at a time. Forward and back go by key, so that a page costs the
//! same wherever it is.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use ringfort_http::problem::Problem;
use ringfort_kv::list::Found;
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::index::Type;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::pointer;

use crate::data::find::{self, Column, Filter, Method};
use crate::data::register;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_base::codec::Blob;
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_base::time;
use ringfort_diagnostics::series;
use ringfort_http::change_stream;
use ringfort_http::query::Query;
use ringfort_kv::list;
use ringfort_kv::list::{Listed, Range};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::error::NodeError;

/// Bytes of the rows of one page of keys: a key of 1 KiB is up to 3 KiB in the address of its page. A hundred keys
/// like UUIDs fit; with everything around and loaded the page stays within 150 KiB.
const PAGE_ROWS_BYTES_MAX: usize = 32 * 1024;

#[derive(Template)]
#[template(path = "data/keys.html")]
struct Keys {
    page: Page,
    bucket: String,
    url: String,
    /// As typed; empty where it is no text.
    prefix: String,
    /// As seen; empty for none.
    prefix_shown: String,
    /// Those that are shown.
    columns: Vec<Column>,
    /// Those that can be searched, and the pointer of the chosen one.
    choices: Vec<Column>,
    column: String,
    search: Option<Search>,
    rows: Vec<Row>,
    /// Keys and bytes of the whole bucket, as of a few seconds ago.
    size: BucketSize,
    previous: Option<String>,
    next: Option<String>,
    /// Devices have no token yet, and whoever looks may make one.
    needs_token: bool,
    done: &'static str,
}

/// How a filter has found its rows.
struct Search {
    method: Method,
    /// No key begins with the text, so the values were searched.
    is_fallback: bool,
    /// The last key that an unfinished scan has read.
    reached: Option<String>,
    /// A column that has the text and no index.
    offer: Option<Column>,
}

struct Row {
    url: String,
    key: String,
    size: u64,
    at: String,
    /// The values of the columns.
    cells: Vec<String>,
}

/// Columns of a bucket that are shown beside its keys.
const COLUMNS_MAX: usize = 6;
/// Letters of a value in one.
const CELL_LETTERS_MAX: usize = 40;

/// Bytes of a row beside its address and what is shown of its key.
const ROW_BYTES: usize = 220;
/// Bytes of a cell beside its text.
const CELL_BYTES: usize = 40;

const PARAMETERS: [&str; 6] = ["prefix", "after", "before", "done", "column", "scan"];

/// `GET /data/{bucket}/changes`, with the parameters of the page that follows them.
pub async fn changes(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &PARAMETERS)?;
    let is_filtered = query.bytes("column").is_some_and(|column| !column.is_empty());
    let prefix = query.bytes("prefix").filter(|_| !is_filtered).unwrap_or_default().to_vec();
    let subscription = node.watches.subscribe(&visit.caller, &data::bucket_of(&uri)?, prefix, None).await?;
    Ok(change_stream::answer(node, visit.caller, change_stream::Keys { subscription, with_values: false })?)
}

pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    if data::files::is_one(&node, &bucket).await? {
        return Box::pin(data::files::list(&node, &visit, &uri, bucket)).await;
    }
    if data::queue::is_one(&node, &bucket).await? {
        return Box::pin(data::queue::show(&node, &visit, &uri, bucket)).await;
    }
    if register::is_one(&node, &bucket).await? {
        return Box::pin(register::ids(&node, &visit, &uri, bucket)).await;
    }
    let query = Query::parse(&uri, &PARAMETERS)?;
    let Bucket { id, columns, definition, .. } = node.control.bucket_view(&bucket).await?;
    let choices = find::columns(&node, &bucket).await?;
    let prefix = query.bytes("prefix").unwrap_or_default();
    let column = query.text("column")?.unwrap_or_default();
    let shown = if columns.is_empty() && definition.kind != Kind::Map { 0 } else { COLUMNS_MAX };
    let mut columns: Vec<Column> = choices.iter().take(shown).cloned().collect();
    let asked = KeysQuery { bucket: &bucket, prefix, columns: &columns };
    let mut turned = if column.is_empty() {
        turn(&node, asked, query.bytes("after"), query.bytes("before")).await?
    } else {
        KeysPage::default()
    };
    let is_unknown = turned.rows.is_empty() && turned.before.is_none() && turned.after.is_none() && !prefix.is_empty();
    let mut search = None;
    if let Some(text) = std::str::from_utf8(prefix).ok().filter(|_| is_unknown || !column.is_empty()) {
        let found;
        (turned, columns, found) = Box::pin(filtered(&node, &bucket, &query, text.trim(), &choices)).await?;
        search = Some(found);
    }
    let size = node.activities.recent(series::Range::Fine).await.sizes.get(&id).copied().unwrap_or_default();
    let url = data::bucket_url(&bucket);
    let how = search.as_ref().map_or_else(String::new, |search| {
        let column = data::escape(if column.is_empty() { find::ANY } else { column }.as_bytes());
        format!("&column={column}&scan={}", matches!(search.method, Method::Scan(_)))
    });
    let here = format!("{url}?prefix={}{how}", data::escape(prefix));
    let there = |way: &str, key: Option<Vec<u8>>| key.map(|key| format!("{here}&{way}={}", data::escape(&key)));
    let template = Keys {
        page: Page::new(&node, &visit, Section::Data, bucket.clone()),
        prefix: String::from_utf8(prefix.to_vec()).unwrap_or_default(),
        prefix_shown: data::shown(prefix),
        rows: turned.rows,
        size,
        previous: there("before", turned.before),
        next: there("after", turned.after),
        done: match query.text("done")? {
            Some("made") => "The bucket is made.",
            Some("deleted") => "The key is deleted.",
            Some(_) | None => "",
        },
        needs_token: visit.caller.may(Need::Admin) && node.access.tokens().is_empty(),
        columns,
        choices,
        column: column.to_owned(),
        search,
        bucket,
        url,
    };
    page::render(&template)
}

/// The rows whose column has a text, with the columns to show.
async fn filtered(
    node: &Node,
    bucket: &str,
    query: &Query,
    text: &str,
    choices: &[Column],
) -> Result<(KeysPage, Vec<Column>, Search), Problem> {
    let column = query.text("column")?.unwrap_or_default();
    let path = Some(column).filter(|column| !["", find::ANY].contains(column)).map(pointer::of_field).transpose();
    let path = path.map_err(|why| Problem::bad_request("bad_parameter", why))?;
    let filter = Filter { bucket, path, text, after: query.bytes("after"), scans: query.flag("scan")? };
    let mut limit = PAGE_ROWS_MAX;
    loop {
        let (Found { rows: hits, next, .. }, method) = filter.find(node, limit).await?;
        let first = hits.first().and_then(|(_, object)| object.as_deref());
        let has_text = |column: &&Column| first.is_some_and(|first| find::contains(first, &column.path, text));
        let matched = filter.path.as_deref().map(Column::of).or_else(|| choices.iter().find(has_text).cloned());
        let mut columns: Vec<Column> = choices.iter().take(COLUMNS_MAX).cloned().collect();
        if let Some(matched) = matched.clone().filter(|matched| !columns.contains(matched)) {
            columns.truncate(COLUMNS_MAX - 1);
            columns.push(matched);
        }
        let count = hits.len();
        let now_ms = time::wall_ms();
        let value = |object: Option<Arc<Object>>| Some(object?.live(now_ms).next()?.live(now_ms)?.1.clone());
        let (mut keys, values): (Vec<_>, Vec<_>) =
            hits.into_iter().map(|(listed, object)| (listed, value(object))).unzip();
        let (rows, _) = rows(KeysQuery { bucket, prefix: &[], columns: &columns }, &mut keys, &values);
        if rows.len() < count {
            // Only the search knows where a shorter page ends.
            limit = rows.len();
            continue;
        }
        let has_index = |column: &Column| Filter { path: Some(column.path.clone()), ..filter }.index(node).is_some();
        let reached = next.as_deref().filter(|_| matches!(method, Method::Scan(_))).map(data::shown_short);
        let search =
            Search { method, is_fallback: column.is_empty(), reached, offer: matched.filter(|it| !has_index(it)) };
        return Ok((KeysPage { rows, before: None, after: next }, columns, search));
    }
}

/// Keys in byte order, and where the pages on either side begin.
#[derive(Default)]
struct KeysPage {
    rows: Vec<Row>,
    before: Option<Vec<u8>>,
    after: Option<Vec<u8>>,
}

/// What is listed, and what of its values is shown.
#[derive(Clone, Copy)]
struct KeysQuery<'a> {
    bucket: &'a str,
    prefix: &'a [u8],
    columns: &'a [Column],
}

impl KeysQuery<'_> {
    /// Values are read only where there are columns to show.
    async fn list(self, node: &Node, after: &[u8], way: Way) -> Result<(list::Page, Vec<Option<Blob>>), NodeError> {
        let range = Range { prefix: self.prefix.to_vec(), after: after.to_vec(), way };
        if self.columns.is_empty() {
            return Ok((node.keys.list(self.bucket, range, PAGE_ROWS_MAX).await?, Vec::new()));
        }
        node.keys.list_values(self.bucket, range, PAGE_ROWS_MAX).await
    }
}

async fn turn(
    node: &Node,
    asked: KeysQuery<'_>,
    after: Option<&[u8]>,
    before: Option<&[u8]>,
) -> Result<KeysPage, NodeError> {
    if let Some(before) = before {
        let (mut rows, first, next) = walk(node, asked, before, Way::Back).await?;
        rows.reverse();
        if next.is_some() {
            return Ok(KeysPage { rows, after: first.or_else(|| next.clone()), before: next });
        }
        // This is the first page: shown from the beginning, and full.
    }
    let after = after.filter(|_| before.is_none()).unwrap_or_default();
    let (rows, first, next) = walk(node, asked, after, Way::Forward).await?;
    Ok(KeysPage { rows, before: first.or_else(|| next.clone()).filter(|_| !after.is_empty()), after: next })
}

/// Rows in the order of `way`, the first of their keys, and where to go on. A page without rows may go on too.
async fn walk(
    node: &Node,
    asked: KeysQuery<'_>,
    from: &[u8],
    way: Way,
) -> Result<(Vec<Row>, Option<Vec<u8>>, Option<Vec<u8>>), NodeError> {
    let (list::Page { mut keys, next }, values) = asked.list(node, from, way).await?;
    let (rows, cut) = rows(asked, &mut keys, &values);
    let key = |listed: &Listed| listed.key.clone();
    Ok((rows, keys.first().map(key), if cut { keys.last().map(key) } else { next }))
}

/// The rows of the first keys, as many as a page bears and at least one; the other keys are left to the next page.
fn rows(asked: KeysQuery<'_>, keys: &mut Vec<Listed>, values: &[Option<Blob>]) -> (Vec<Row>, bool) {
    let mut rows = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for (at, listed) in keys.iter().enumerate() {
        let value = values.get(at).and_then(Option::as_ref);
        let row = Row {
            url: data::key_url(asked.bucket, "key", &listed.key),
            key: data::shown_short(&listed.key),
            size: listed.size,
            at: time::rfc3339(listed.at_ms),
            cells: cells(asked.columns, value),
        };
        let in_cells: usize = row.cells.iter().map(|cell| CELL_BYTES + bytes_in_html(cell)).sum();
        bytes += ROW_BYTES + row.url.len() + bytes_in_html(&row.key) + in_cells;
        if bytes > PAGE_ROWS_BYTES_MAX && !rows.is_empty() {
            break;
        }
        rows.push(row);
    }
    let cut = rows.len() < keys.len();
    keys.truncate(rows.len());
    (rows, cut)
}

/// What a value has in these columns.
fn cells(columns: &[Column], value: Option<&Blob>) -> Vec<String> {
    let cell = |column: &Column| {
        let json = value
            .and_then(|value| pointer::find(&value.0, &column.path))
            .filter(|json| *json != "null")
            .unwrap_or_default();
        data::shown_within(serde_json::from_str::<String>(json).as_deref().unwrap_or(json).as_bytes(), CELL_LETTERS_MAX)
    };
    columns.iter().map(cell).collect()
}

/// Signs of markup are five letters there.
pub(super) fn bytes_in_html(text: &str) -> usize {
    text.bytes().map(|byte| if matches!(byte, b'<' | b'>' | b'&' | b'"' | b'\'') { 5 } else { 1 }).sum()
}
