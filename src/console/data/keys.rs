//! `/data/{bucket}`: its keys under a prefix, a page at a time. Forward and back go by key, so that a page costs the
//! same wherever it is.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use serde_json::{Map, Value};

use crate::data::register;
use crate::page::{Answer, Page, Section, Visit};
use crate::{data, page};
use ringfort_base::codec::Blob;
use ringfort_base::limits::PAGE_ROWS_MAX;
use ringfort_base::time;
use ringfort_http::change_stream;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_node::diagnostics::series;
use ringfort_node::error::NodeError;
use ringfort_node::kv::list;
use ringfort_node::kv::list::{Listed, Range};
use ringfort_proto::access::scope::Need;
use ringfort_proto::control::Bucket;
use ringfort_proto::kv::bucket::BucketSize;
use ringfort_proto::kv::rows::Way;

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
    /// Those of the bucket's tables that are shown.
    columns: Vec<String>,
    rows: Vec<Row>,
    /// Keys and bytes of the whole bucket, as of a few seconds ago.
    size: BucketSize,
    previous: Option<String>,
    next: Option<String>,
    /// Devices have no token yet, and whoever looks may make one.
    needs_token: bool,
    done: &'static str,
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

const PARAMETERS: [&str; 4] = ["prefix", "after", "before", "done"];

/// `GET /data/{bucket}/changes`, with the parameters of the page that follows them.
pub async fn changes(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let prefix = Query::parse(&uri, &PARAMETERS)?.bytes("prefix").unwrap_or_default().to_vec();
    let subscription = node.watches().subscribe(&visit.caller, &data::bucket_of(&uri)?, prefix, None).await?;
    Ok(change_stream::answer(node, visit.caller, change_stream::Keys { subscription, with_values: false })?)
}

/// `GET /data/{bucket}`.
pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let bucket = data::bucket_of(&uri)?;
    if register::is_one(&node, &bucket).await? {
        return Box::pin(register::ids(&node, &visit, &uri, bucket)).await;
    }
    let query = Query::parse(&uri, &PARAMETERS)?;
    let Bucket { id, mut columns, .. } = node.control().bucket_view(&bucket).await?;
    columns.truncate(COLUMNS_MAX);
    let prefix = query.bytes("prefix").unwrap_or_default();
    let asked = KeysQuery { bucket: &bucket, prefix, columns: &columns };
    let turned = turn(&node, asked, query.bytes("after"), query.bytes("before")).await?;
    let size = node.activity(series::Range::Fine).await.sizes.get(&id).copied().unwrap_or_default();
    let url = data::bucket_url(&bucket);
    let here = format!("{url}?prefix={}", data::escape(prefix));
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
        needs_token: visit.caller.may(Need::Admin) && node.tokens().is_empty(),
        columns,
        bucket,
        url,
    };
    page::render(&template)
}

/// Keys in byte order, and where the pages on either side begin.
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
    columns: &'a [String],
}

impl KeysQuery<'_> {
    /// Values are read only where there are columns to show.
    async fn list(self, node: &Node, after: &[u8], way: Way) -> Result<(list::Page, Vec<Option<Blob>>), NodeError> {
        let range = Range { prefix: self.prefix.to_vec(), after: after.to_vec(), way };
        if self.columns.is_empty() {
            return Ok((node.keys().list(self.bucket, range, PAGE_ROWS_MAX).await?, Vec::new()));
        }
        node.keys().list_values(self.bucket, range, PAGE_ROWS_MAX).await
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
    let (mut rows, mut bytes) = (Vec::with_capacity(keys.len()), 0);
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
fn cells(columns: &[String], value: Option<&Blob>) -> Vec<String> {
    let members =
        value.and_then(|value| serde_json::from_slice::<Map<String, Value>>(&value.0).ok()).unwrap_or_default();
    let cell = |column: &String| match members.get(column) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => data::shown_within(text.as_bytes(), CELL_LETTERS_MAX),
        Some(other) => data::shown_within(other.to_string().as_bytes(), CELL_LETTERS_MAX),
    };
    columns.iter().map(cell).collect()
}

/// Signs of markup are five letters there.
fn bytes_in_html(text: &str) -> usize {
    text.bytes().map(|byte| if matches!(byte, b'<' | b'>' | b'&' | b'"' | b'\'') { 5 } else { 1 }).sum()
}
