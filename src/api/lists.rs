//! `GET /v1/kv/{bucket}` lists keys page by page, in byte order or in the order of a secondary
//! index.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderValue, Uri, header};
use axum::response::IntoResponse;
use ringfort_base::limits::{KEY_BYTES_MAX, LIST_PAGE_MAX};
use ringfort_base::time::{self, WallTime};
use ringfort_base::{codec, schema};
use ringfort_features::indexes::query;
use ringfort_http::path;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_kv::list::{Bounds, ListRange, ListedKey, ResultPage};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::index;
use ringfort_proto::kv::index::POSITION_BYTES_MAX;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::telemetry::Operation;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::batch::EncodedValue;
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::kv;
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_http::count::OutcomeOverride;
use ringfort_observe::outcomes::SeriesResult;

mod page;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/kv/{bucket}",
                Need::ReadValues,
                "List keys in byte order, or find them by an index",
                list,
            )
            .with_operation(Operation::List)
            .accessing(AccessedData::KeysUnderPrefix)
            .described(describe_list),
        ],
        path_parameters: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListPage<Row = ListRow> {
    pub keys: Vec<Row>,
    /// The value to pass as `after` to get the next page.
    pub next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub next_b64: Option<String>,
}

/// One key of a listing. With `values=true`, it includes the key's value.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(transform = schema::base64)]
    pub key_b64: Option<String>,
    /// The total size of the key's values, in bytes.
    pub size: u64,
    /// When the key was last written.
    #[schemars(transform = schema::time)]
    #[serde(rename = "at")]
    pub modified_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// The shortest remaining time to live among the key's values. Present only with `values=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    // Deserialization skips `value`, because serde cannot read a `RawValue` inside a flattened
    // struct. A Rust client that needs the value parses the row's JSON a second time, as an
    // `EncodedValue`.
    #[serde(flatten, skip_deserializing)]
    pub value: Option<EncodedValue>,
    /// The key's values, if it has several concurrent values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<EncodedValue>,
}

/// Returns `(text, None)` if the bytes are UTF-8, and otherwise `(None, base64)`.
pub(crate) fn text_or_base64(bytes: Vec<u8>) -> (Option<String>, Option<String>) {
    match String::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(error) => (None, Some(codec::base64(error.as_bytes()))),
    }
}

/// Builds the row of one key. `object` holds the key's stored values, if the listing includes
/// values. A single value is returned in `value`, and concurrent values in `siblings`.
fn build_row(
    ListedKey {
        key,
        size,
        modified_ms,
    }: ListedKey,
    object: Option<&Object>,
    now_ms: u64,
) -> ListRow {
    let mut values = object
        .iter()
        .flat_map(|object| &object.siblings)
        .filter_map(|sibling| EncodedValue::for_listing(sibling, now_ms));
    let (value, siblings) = match (values.next(), values.next()) {
        (Some(first_value), Some(second_value)) => (
            None,
            [first_value, second_value]
                .into_iter()
                .chain(values)
                .collect(),
        ),
        (sole_value, _) => (sole_value, Vec::new()),
    };

    let (key, key_b64) = text_or_base64(key);
    let etag = object.map(|object| object.etag(now_ms));
    let earliest_expiry_ms = object.and_then(|object| {
        object
            .live_siblings(now_ms)
            .filter_map(|sibling| sibling.expires_ms)
            .min()
    });
    let expires_in_ms = earliest_expiry_ms.map(|expiry_ms| expiry_ms.saturating_sub(now_ms));

    ListRow {
        key,
        key_b64,
        size,
        modified_at: time::rfc3339(modified_ms),
        etag,
        expires_in_ms,
        value,
        siblings,
    }
}

async fn list(State(node): State<Node>, uri: Uri) -> Result<impl IntoResponse, Problem> {
    let bucket = path::kv_bucket(uri.path())?;
    let query = parameter::parse(&uri, PARAMETERS)?;

    // Read the clock before reading the keys. With a later `now_ms`, a value could expire after its
    // key was listed, and the key's row would then have no value.
    let now_ms = WallTime::now().as_millis();
    let (rows, (next, next_b64)) = if let Some(index_name) = query.text("index")? {
        let mut listing = node
            .indexes
            .query(&bucket, &parse_index_query(index_name, &query)?)
            .await?;
        let next = listing
            .resume_after
            .take()
            .map(|position| codec::base64url(&position));
        (listing.rows, (next, None))
    } else {
        let mut listing = list_by_key(&node, &bucket, &query).await?;
        let next = listing
            .resume_after
            .take()
            .map(text_or_base64)
            .unwrap_or_default();
        (listing.rows, next)
    };

    // The metrics distinguish an empty first page from an empty page after a cursor. After a
    // cursor, an empty page is normal: the list has ended, or the client is polling for new keys.
    let has_cursor = ["after", "after_b64"]
        .iter()
        .any(|name| query.bytes(name).is_some_and(|after| !after.is_empty()));
    let empty_page_outcome = if has_cursor {
        SeriesResult::NothingNew
    } else {
        SeriesResult::Empty
    };
    let index_name = query.text("index")?;
    let outcome_override = OutcomeOverride {
        activity: index_name.map(|_| "queries"),
        result: rows.is_empty().then_some(empty_page_outcome),
        detail: index_name
            .map(|name| format!("(index `{name}`)"))
            .unwrap_or_default(),
    };

    let json = page::to_json(rows, (next, next_b64), now_ms);
    Ok((
        Extension(outcome_override),
        [(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        )],
        json,
    ))
}

async fn list_by_key(node: &Node, bucket: &str, query: &Query) -> Result<ResultPage, Problem> {
    if query.bytes("equals").or(query.bytes("starts")).is_some() {
        return Err(Problem::bad_parameter(
            "`equals` and `starts` need an `index`; for keys use `prefix`",
        ));
    }

    let (mut range, limit) = kv::parse_range_and_limit(query)?;
    if query.flag("reverse")? {
        // Without a cursor, a descending list starts at a position above every valid key.
        let after = if range.after.is_empty() {
            vec![u8::MAX; KEY_BYTES_MAX + 1]
        } else {
            range.after
        };
        range = ListRange {
            after,
            direction: ScanOrder::Backward,
            ..range
        };
    }

    let [from, before] = ["from", "before"].map(|name| query.bytes(name).map(<[u8]>::to_vec));
    Ok(node
        .kv
        .list_between(
            bucket,
            range,
            Bounds { from, before },
            limit,
            query.flag("values")?,
        )
        .await?)
}

fn parse_index_query(index_name: &str, query: &Query) -> Result<query::Query, Problem> {
    let bad_cursor_error =
        || Problem::bad_parameter("with an `index`, `after` is the `next` of the page before");
    let decode_cursor = |text| {
        codec::from_base64url(text).filter(|position| {
            position.len() <= POSITION_BYTES_MAX && index::key_of(position).is_some()
        })
    };
    let cursor = match query.text("after")? {
        None | Some("") => None,
        Some(text) => Some(decode_cursor(text).ok_or_else(bad_cursor_error)?),
    };

    if query.bytes("after_b64").is_some() {
        return Err(bad_cursor_error());
    }

    let text_parameter = |name| Ok::<_, Problem>(query.text(name)?.map(str::to_owned));
    Ok(query::Query {
        index_name: index_name.to_owned(),
        equals: text_parameter("equals")?,
        starts_with: text_parameter("starts")?,
        from: text_parameter("from")?,
        before: text_parameter("before")?,
        key_prefix: query.bytes("prefix").unwrap_or_default().to_vec(),
        cursor,
        reverse: query.flag("reverse")?,
        limit: parameter::page_limit(query, LIST_PAGE_MAX)?,
        with_values: query.flag("values")?,
    })
}

const PARAMETERS: &[Parameter] = &[
    kv::PREFIX_PARAMETER,
    kv::AFTER_KEY_PARAMETER,
    kv::AFTER_KEY_B64_PARAMETER,
    kv::PAGE_LIMIT_PARAMETER,
    parameter::query(
        "from",
        "Inclusive lower bound on keys, or on values with `index`",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "EDDA",
    ),
    parameter::query(
        "before",
        "Exclusive upper bound on keys, or on values with `index`",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "EDDZ",
    ),
    parameter::query(
        "reverse",
        "List in descending order",
        ParameterType::TRUE_OR_FALSE,
        "false",
    ),
    parameter::query(
        "values",
        "Include values; a page then ends after 4 MiB of them",
        ParameterType::TRUE_OR_FALSE,
        "true",
    ),
    parameter::query(
        "index",
        "Find keys by this index, sorted by indexed value. `after` then takes `next` from the previous page",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "country",
    ),
    parameter::query(
        "equals",
        "With `index`: only this value",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "DE",
    ),
    parameter::query(
        "starts",
        "With a text `index`: only values with this prefix",
        ParameterType::TextUpTo(KEY_BYTES_MAX),
        "D",
    ),
];

fn describe_list() -> OperationSpec {
    describe::ok::<ListPage>("A page of keys, in byte order or index order")
        .with_parameters(PARAMETERS)
        .with_responses(&[
            response::problem(404, "There is no such bucket or index"),
            response::problem(409, "The bucket holds files"),
            response::problem(422, "The index is numeric, but a condition is not a number"),
            response::problem(500, "The stored data is corrupt"),
        ])
}
