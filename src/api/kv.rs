//! `/v1/kv`: values, one at a time.

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{Content, Described};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Form, Parameter};
use crate::{changes, describe, ranges};
use ringfort_base::codec::Blob;
use ringfort_base::limits::{LIST_PAGE_MAX, VALUE_BYTES_MAX};
use ringfort_base::{codec, schema, time};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::Touches;
use ringfort_http::route::Route;
use ringfort_http::{body, etag, long_poll, path};
use ringfort_kv::list::Range;
use ringfort_kv::requests::{Consistency, ReadOptions, Receipt, Value, WriteOptions};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::object::{Action, Sibling, check_content_type, coding};
use ringfort_proto::kv::rows::Way;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Operation;

/// Bytes in an `Idempotency-Key`: two UUIDs and a prefix.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

/// A value's path, as axum matches it.
pub(crate) const KV_KEY: &str = "/v1/kv/{bucket}/{*key}";
/// The same with nothing behind the slash: an empty key.
pub(crate) const KV_EMPTY: &str = "/v1/kv/{bucket}/";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(KV_KEY, Need::ReadValues, "Read a value", read)
                .counted_as(Operation::Get)
                .touching(Touches::Key)
                .answered_by(|node, request| Box::pin(read(State(node), request).map(IntoResponse::into_response)))
                .described(describe_read),
            Route::put(KV_KEY, Need::WriteValues, "Store a value; answers when it is on disk", write)
                .counted_as(Operation::Put)
                .touching(Touches::Key)
                .answered_by(|node, request| Box::pin(write(State(node), request).map(IntoResponse::into_response)))
                .described(describe_write),
            Route::delete(KV_KEY, Need::WriteValues, "Delete a value; answers when that is on disk", remove)
                .counted_as(Operation::Delete)
                .touching(Touches::Key)
                .answered_by(|node, request| Box::pin(remove(State(node), request).map(IntoResponse::into_response)))
                .described(describe_delete),
            Route::get(KV_EMPTY, Need::ReadValues, "An empty key is refused", read)
                .counted_as(Operation::Get)
                .touching(Touches::Nothing)
                .described(Described::default),
            Route::put(KV_EMPTY, Need::WriteValues, "An empty key is refused", write)
                .counted_as(Operation::Put)
                .touching(Touches::Nothing)
                .described(Described::default),
            Route::delete(KV_EMPTY, Need::WriteValues, "An empty key is refused", remove)
                .counted_as(Operation::Delete)
                .touching(Touches::Nothing)
                .described(Described::default),
        ],
        in_path: Vec::new(),
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Siblings {
    pub siblings: Vec<SiblingView>,
    pub context: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SiblingView {
    pub sibling: usize,
    pub content_type: String,
    pub size: usize,
    #[schemars(transform = schema::time)]
    pub at: String,
    #[schemars(transform = schema::base64)]
    pub value_b64: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<String>,
}

/// The causal context of a read, for the write that is based on it.
pub const CONTEXT: HeaderName = HeaderName::from_static("ringfort-context");
/// The stored type of a value that goes out as a download.
pub const CONTENT_TYPE: HeaderName = HeaderName::from_static("ringfort-content-type");
/// How old an answer may be.
pub const AGE_MS: HeaderName = HeaderName::from_static("ringfort-age-ms");
/// How long a value with a TTL still lives. An expiry is no event of the watch, so a cache needs this. It is a duration
/// because the reader's clock may differ.
const EXPIRES_IN_MS: HeaderName = HeaderName::from_static("ringfort-expires-in-ms");
/// The strong fields that the answer to a read lacks.
const UNAVAILABLE_FIELDS: HeaderName = HeaderName::from_static("ringfort-unavailable-fields");
/// Names an operation over retries.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

pub async fn read(State(node): State<Node>, request: Request) -> Result<Response, Problem> {
    let (bucket, key) = path::bucket_and_key(request.uri().path())?;
    let query = parameter::parse(request.uri(), READ_PARAMETERS)?;
    let consistency = match query.text("consistency")? {
        None | Some("quorum") => Consistency::Quorum,
        Some("all") => Consistency::All,
        Some("local") => Consistency::Local,
        Some(_) => return Err(Problem::bad_request("bad_parameter", "consistency is local, quorum or all")),
    };
    let options = ReadOptions { r: query.number("r")?, consistency };
    if let Some(wait) = long_poll::wanted(&query, request.headers())? {
        let is_plain = options == ReadOptions::default() && query.bytes("sibling").is_none();
        let head = request.headers().clone();
        let is_required = query.bytes("wait").is_some();
        let caller = request.extensions().get::<Caller>().cloned();
        match caller.filter(|_| is_plain) {
            Some(caller) => {
                return Box::pin(changes::poll(node, caller, (bucket, key), head, (wait, is_required))).await;
            }
            None if is_required => {
                return Err(Problem::bad_request("bad_parameter", "`wait` goes with no other parameter"));
            }
            None => {}
        }
    }
    let found = node.keys.get(&bucket, &key, options).await?;
    let Some(value) = found else { return Err(absent()) };
    let mut response = match query.number::<usize>("sibling")? {
        Some(number) => one_of(&value, number)?,
        None => all(&value, request.headers())?,
    };
    if consistency == Consistency::Local && node.keys.key_owners(&bucket, &key)?.owners.len() == 1 {
        // The only owner's answer is never stale. How old one of several may be, nobody measures yet: nothing is claimed.
        response.headers_mut().insert(AGE_MS, HeaderValue::from_static("0"));
    }
    Ok(response)
}

pub(crate) fn absent() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "no_such_key", "this key has no value")
}

fn one_of(value: &Value, number: usize) -> Result<Response, Problem> {
    let sibling = value.object.live(value.now_ms).nth(number).ok_or_else(absent)?;
    let mut response = raw(sibling, value.now_ms);
    response.headers_mut().insert(CONTEXT, header_value(&value.context));
    Ok(response)
}

pub(crate) fn all(value: &Value, request: &HeaderMap) -> Result<Response, Problem> {
    with_etag(value, request, &value.object.etag(value.now_ms))
}

pub(crate) fn with_etag(value: &Value, request: &HeaderMap, etag: &str) -> Result<Response, Problem> {
    let mut live = value.object.live(value.now_ms);
    let first = live.next();
    let several = live.next().is_some();
    let etag = header_value(etag);
    let mut response = match first {
        None => {
            // Deleted or expired: the context lets the next writer replace the tombstone.
            absent().into_response()
        }
        Some(_) if !ranges::fits_if_match(request, &etag) => {
            Problem::from(NodeError::from(Refusal::ConditionFailed)).into_response()
        }
        Some(_) if etag::is_known(request, etag.as_bytes()) => StatusCode::NOT_MODIFIED.into_response(),
        Some(only) if !several => ranges::of_value(only, value.now_ms, request, &etag),
        Some(_) => {
            let mut response = (StatusCode::MULTIPLE_CHOICES, Json(siblings(value))).into_response();
            never_executed(response.headers_mut());
            response
        }
    };
    let headers = response.headers_mut();
    headers.insert(CONTEXT, header_value(&value.context));
    if first.is_some() {
        headers.insert(header::ETAG, etag);
    }
    if let Some(ends_ms) = value.object.live(value.now_ms).filter_map(|sibling| sibling.expires_ms).min() {
        headers.insert(EXPIRES_IN_MS, ends_ms.saturating_sub(value.now_ms).into());
    }
    if !value.unavailable.is_empty() {
        headers.insert(UNAVAILABLE_FIELDS, header_value(&value.unavailable.join(", ")));
    }
    Ok(response)
}

/// The concurrent values and the context that replaces them all.
fn siblings(value: &Value) -> Siblings {
    let one = |(number, sibling): (usize, &Sibling)| {
        let (content_type, body) =
            sibling.live(value.now_ms).unwrap_or_else(|| unreachable!("only live ones are listed"));
        SiblingView {
            sibling: number,
            content_type: content_type.to_owned(),
            size: body.0.len(),
            at: time::rfc3339(sibling.at_ms()),
            value_b64: codec::base64(&body.0),
            content_encoding: Some(sibling.coding().to_owned()).filter(|coding| !coding.is_empty()),
        }
    };
    let siblings = value.object.live(value.now_ms).enumerate().map(one).collect();
    Siblings { siblings, context: value.context.clone() }
}

/// A value as it was stored, in a form that no browser executes.
pub(crate) fn raw(sibling: &Sibling, now_ms: u64) -> Response {
    let (content_type, body) = sibling.live(now_ms).unwrap_or_else(|| unreachable!("only live ones are served"));
    harmless(content_type, sibling.coding(), body)
}

/// Any bytes of users under their type, in a form that no browser executes.
pub(crate) fn harmless(content_type: &str, coding: &str, body: &Blob) -> Response {
    let mut response = Response::new(Body::from(body.0.clone()));
    let headers = response.headers_mut();
    // The gate and the server add theirs: the table would grow on every read.
    headers.reserve(12);
    if !coding.is_empty() {
        headers.insert(header::CONTENT_ENCODING, header_value(coding));
    }
    let executable = is_executable(content_type);
    let served = if executable || content_type.is_empty() {
        HeaderValue::from_static("application/octet-stream")
    } else {
        header_value(content_type)
    };
    headers.insert(header::CONTENT_TYPE, served);
    if executable {
        headers.insert(CONTENT_TYPE, header_value(content_type));
        headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    }
    never_executed(headers);
    response
}

pub(crate) fn never_executed(headers: &mut HeaderMap) {
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
    headers.insert(header::CONTENT_SECURITY_POLICY, const { HeaderValue::from_static("default-src 'none'; sandbox") });
}

/// Types that a browser might run, or that are not types at all: they go out as downloads.
fn is_executable(content_type: &str) -> bool {
    if matches!(content_type, "application/json" | "application/octet-stream" | "text/plain") {
        return false;
    }

    // A browser takes the last type of a list. A quoted parameter can have commas too, as that of a video's codecs.
    let mut members = content_type.split(',');
    members.next().into_iter().chain(members.filter(|member| member.contains('/'))).any(is_executable_type)
}

fn is_executable_type(content_type: &str) -> bool {
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let Some((kind, name)) = essence.split_once('/') else { return !essence.is_empty() };
    let token = |c: char| c.is_ascii_alphanumeric() || "!#$&^_.+-".contains(c);
    let malformed = kind.is_empty() || name.is_empty() || !kind.chars().all(token) || !name.chars().all(token);
    let runs = ["html", "xml", "svg", "xsl", "javascript", "ecmascript", "jscript", "livescript", "vbscript", "wasm"];
    let shows_others = ["application/pdf", "application/x-shockwave-flash", "text/css", "text/cache-manifest"];
    malformed
        || runs.iter().any(|word| name.contains(word))
        || shows_others.contains(&essence.as_str())
        || matches!(kind, "multipart" | "message")
}

/// Header values come from checked input or from us.
pub(crate) fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_invalid| HeaderValue::from_static("application/octet-stream"))
}

pub async fn write(State(node): State<Node>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let (bucket, key) = path::bucket_and_key(parts.uri.path())?;
    let options = options(&parameter::parse(&parts.uri, WRITE_PARAMETERS)?, &parts.headers, parts.extensions.get())?;
    let content_type = content_type(&parts.headers)?;
    check_whole(&parts.headers)?;
    let whole = body::whole(&node, &parts.headers, body, VALUE_BYTES_MAX).await?;
    let action = Action::Put { content_type, body: Blob(whole.bytes.clone()), ttl_ms: None };
    match node.keys.put(&bucket, key.clone(), action, options).await {
        Ok(receipt) => {
            let mut response = receipt_response(&receipt);
            if let Some(etag) = &receipt.etag {
                response.headers_mut().insert(header::ETAG, header_value(etag));
            }
            Ok(response)
        }
        Err(refused @ NodeError::Refused(Refusal::TooManySiblings))
            if parts.extensions.get().is_some_and(|caller| may_read(caller, &bucket, &key)) =>
        {
            Err(Box::pin(with_siblings(refused.into(), &node, &bucket, &key)).await)
        }
        Err(error) => Err(error.into()),
    }
}

/// Like [`Json`], whose small buffer would grow in every write.
fn receipt_response(receipt: &Receipt) -> Response {
    let mut json = Vec::with_capacity(256 + receipt.context.len());
    serde_json::to_writer(&mut json, receipt).unwrap_or_else(|error| unreachable!("a receipt is JSON: {error}"));
    let mut response = Response::new(Body::from(json));
    response.headers_mut().insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    response
}

pub(crate) fn check_whole(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::CONTENT_RANGE) {
        let detail = "a value is written whole: send all of it, without Content-Range; nothing was changed";
        return Err(Problem::bad_request("partial_value", detail));
    }
    Ok(())
}

/// The gate has checked that the caller reaches the key, but only for a write.
fn may_read(caller: &Caller, bucket: &str, key: &Key) -> bool {
    caller.may_at(Need::ReadValues, bucket, key)
}

/// A refusal with what the writer has to merge. Where that cannot be read now, the refusal alone.
async fn with_siblings(problem: Problem, node: &Node, bucket: &str, key: &Key) -> Problem {
    match node.keys.get(bucket, key, ReadOptions::default()).await {
        Ok(Some(value)) => problem.with_members(json!(siblings(&value))),
        Ok(None) | Err(_) => problem,
    }
}

pub async fn remove(State(node): State<Node>, request: Request) -> Result<Json<Receipt>, Problem> {
    let (bucket, key) = path::bucket_and_key(request.uri().path())?;
    let options =
        options(&parameter::parse(request.uri(), WRITE_PARAMETERS)?, request.headers(), request.extensions().get())?;
    Ok(Json(node.keys.put(&bucket, key, Action::Delete, options).await?))
}

pub(crate) fn options(query: &Query, headers: &HeaderMap, caller: Option<&Caller>) -> Result<WriteOptions, Problem> {
    let if_none_match = text(headers, &header::IF_NONE_MATCH)?;
    if if_none_match.is_some_and(|value| value.trim() != "*") {
        return Err(Problem::bad_request("bad_condition", "a write takes `If-None-Match: *` only"));
    }
    let etags =
        text(headers, &header::IF_MATCH)?.map(|list| list.split(',').map(|one| one.trim().to_owned()).collect());
    Ok(WriteOptions {
        context: text(headers, &CONTEXT)?.map(str::to_owned),
        if_absent: if_none_match.is_some(),
        if_match: etags,
        idempotency: idempotency(headers, caller)?,
        ttl_ms: query.ttl_ms("ttl")?,
        w: query.number("w")?,
    })
}

/// Reads what a request says beside its key and body, without a node.
pub fn read_request(uri: &Uri, headers: &HeaderMap) {
    let _options = parameter::parse(uri, WRITE_PARAMETERS)
        .and_then(|query| options(&query, headers, Some(&Caller::anonymous(None))));
    let _known = etag::is_known(headers, b"\"\"");
    let _range = ringfort_http::range::wanted(headers, b"\"\"", 1000);
    let _condition = crate::files::precondition(headers);
    let _digest = crate::files::named_digests(uri, headers);
    if let Ok(content_type) = content_type(headers) {
        let _served = (is_executable(&content_type), header_value(&content_type));
    }
}

/// One caller's keys are not another's: a user and a token may have one name, so it counts how they came in as well.
pub(crate) fn idempotency(headers: &HeaderMap, caller: Option<&Caller>) -> Result<Option<Vec<u8>>, Problem> {
    // The gate has put it there.
    let (Some(key), Some(caller)) = (headers.get(&IDEMPOTENCY_KEY), caller) else { return Ok(None) };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let detail = format!("an Idempotency-Key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes");
        return Err(Problem::bad_request("bad_idempotency_key", detail));
    }
    let device = match (&caller.device, &caller.share) {
        (Some(device), _) => format!("/{}", device.id),
        (None, Some(share)) if caller.is_app() => format!("/{}", share.number()),
        (None, _) => String::new(),
    };
    // The number that the audit chains too: it never changes.
    Ok(Some([&[caller.via as u8], caller.name.as_bytes(), device.as_bytes(), b"\0", key.as_bytes()].concat()))
}

pub(crate) fn text<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Result<Option<&'h str>, Problem> {
    let bad = || Problem::bad_request("bad_header", format!("the header {name} is not plain text"));
    headers.get(name).map(|value| value.to_str().map_err(|_invalid| bad())).transpose()
}

/// The type of a value and how its bytes are coded, as they are stored.
pub(crate) fn content_type(headers: &HeaderMap) -> Result<String, Problem> {
    let content_type = text(headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    check_content_type(content_type).map_err(NodeError::from)?;
    let coding = text(headers, &header::CONTENT_ENCODING)?.unwrap_or_default();
    coding::join(content_type, coding).map_err(|bad| Problem::bad_request("bad_header", bad.to_string()))
}

/// The keys that a list is asked for, and how many of them.
pub(crate) fn range(query: &Query) -> Result<(Range, usize), Problem> {
    let after = match (query.bytes("after"), query.text("after_b64")?) {
        (Some(_), Some(_)) => return Err(Problem::bad_request("bad_parameter", "give after or after_b64, not both")),
        (None, Some(text)) => {
            codec::from_base64(text).ok_or_else(|| Problem::bad_request("bad_parameter", "after_b64 is not base64"))?
        }
        (after, None) => after.unwrap_or_default().to_vec(),
    };
    let prefix = query.bytes("prefix").unwrap_or_default().to_vec();
    Ok((Range { prefix, after, way: Way::Forward }, limit(query, LIST_PAGE_MAX)?))
}

pub(crate) fn limit(query: &Query, max: usize) -> Result<usize, Problem> {
    let limit = Some(query.number("limit")?.unwrap_or(max)).filter(|limit| (1..=max).contains(limit));
    limit.ok_or_else(|| Problem::bad_request("bad_parameter", format!("limit is 1 to {max}")))
}

const READ_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "r",
        "Replicas that must agree; may only raise the bucket's number. A strong bucket ignores it",
        Form::REPLICAS,
        "2",
    ),
    parameter::query(
        "consistency",
        "Who must agree; local is this node alone. A strong bucket ignores it: every read is linearizable",
        Form::OneOf(&["local", "quorum", "all"]),
        "quorum",
    ),
    parameter::query("sibling", "Which of several concurrent values, from 0", Form::AtLeast(0), "0"),
    parameter::query(
        "wait",
        "Wait up to 5m for another value than that of `If-None-Match`; without it, for any value",
        Form::DURATION,
        "1s",
    ),
    parameter::header(
        "If-None-Match",
        "ETags: 304 where one still fits",
        Form::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
];

fn describe_read() -> Described {
    let responses = [
        (
            200,
            "The value. `Ringfort-Expires-In-Ms` says when its TTL ends. `Ringfort-Unavailable-Fields` names the strong fields \
             of a record that it lacks",
            Content::Stored,
        ),
        (300, "Several concurrent values; `sibling` picks one", Content::json::<Siblings>()),
        (304, "The value is still the one with this ETag", Content::Nothing),
        (400, "The key or a parameter is invalid", Content::Problem),
        (404, "There is no such bucket or value", Content::Problem),
        (
            409,
            "The bucket holds files. With `wait`: an update is not finished, or too many buckets are watched",
            Content::Problem,
        ),
        (414, "The key is longer than 1 KiB", Content::Problem),
        (422, "A parameter is out of range", Content::Problem),
        (500, "What is stored for this key is damaged", Content::Problem),
    ];
    ranges::describe(describe::plain(&responses).taking(READ_PARAMETERS))
}

pub(crate) fn describe_write() -> Described {
    written().taking(WRITE_PARAMETERS).value()
}

fn describe_delete() -> Described {
    written().taking(WRITE_PARAMETERS).without(&[408])
}

pub(crate) const W: Parameter = parameter::query(
    "w",
    "Replicas that must be on disk; may only raise the bucket's number, and not that of a strong bucket",
    Form::REPLICAS,
    "2",
);
pub(crate) const TTL: Parameter =
    parameter::query("ttl", "Time to live, from 1ms to 3660d; not in a strong bucket", Form::DURATION, "1h");
pub(crate) const BASED_ON: Parameter = parameter::header(
    "Ringfort-Context",
    "The context of the read that this is based on. A strong bucket ignores it",
    Form::TextUpTo(12 * 1024),
    "AQEB",
);
pub(crate) const ONCE: Parameter = parameter::header(
    "Idempotency-Key",
    "The same for every retry of one operation",
    Form::Other(|| json!({ "type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX })),
    "order-1",
);
const WRITE_PARAMETERS: &[Parameter] = &[
    W,
    TTL,
    BASED_ON,
    ONCE,
    parameter::header(
        "If-Match",
        "Only where one of these ETags fits. Only a strong bucket makes this a compare-and-set across all nodes",
        Form::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
    parameter::header(
        "If-None-Match",
        "`*`: only where no value is. Only a strong bucket ensures one winner across all nodes",
        Form::TextUpTo(16),
        "*",
    ),
];

pub(crate) fn written() -> Described {
    describe::plain(&[
        (200, "On disk. In a strong bucket, the answer to a PUT has the new `ETag`", Content::json::<Receipt>()),
        (400, "The key, the context or a header is invalid", Content::Problem),
        (404, "There is no such bucket", Content::Problem),
        (408, "The body came too slowly", Content::Problem),
        (
            409,
            "The bucket takes no values, the idempotency key was used for another request, or there are too many \
             siblings",
            Content::Problem,
        ),
        (412, "The condition does not hold; nothing was changed", Content::Problem),
        (413, "The value is larger than 1 MiB, or all values of the key are together", Content::Problem),
        (414, "The key is longer than 1 KiB", Content::Problem),
        (
            422,
            "A parameter is out of range, or a condition, a `ttl` or the value does not suit the kind of the bucket",
            Content::Problem,
        ),
        (428, "A deletion needs the context of a read", Content::Problem),
        (429, "Too many idempotency keys for this key", Content::Problem),
        (500, "What is stored for this key is damaged", Content::Problem),
        (504, "Whether the write is stored is unknown; it may still take effect later", Content::Problem),
        (507, "The disk is full; nothing was stored", Content::Problem),
    ])
}

pub(crate) const PREFIX: Parameter = parameter::query("prefix", "Only keys that begin so", Form::TextUpTo(1024), "ED");
pub(crate) const AFTER: Parameter =
    parameter::query("after", "Only keys behind this one, in byte order", Form::TextUpTo(1024), "EDDF");
pub(crate) const AFTER_B64: Parameter = parameter::query(
    "after_b64",
    "The same as base64, for keys that are not UTF-8; not both",
    Form::Other(|| json!({ "type": "string", "pattern": "^([A-Za-z0-9+/]{4}){0,340}$" })),
    "RURE",
);
pub(crate) const LIMIT: Parameter = parameter::query("limit", "Keys of a page", Form::UpTo(LIST_PAGE_MAX), "100");

#[cfg(test)]
mod tests {
    use super::is_executable;

    #[test]
    fn what_a_browser_could_run_is_a_download_and_nothing_else_is() {
        for runs in [
            "text/html",
            "TEXT/HTML; charset=utf-8",
            " application/xhtml+xml",
            "image/svg+xml",
            "text/xml",
            "a/b+xml",
            "text/javascript",
            "application/x-javascript",
            "application/pdf",
            "multipart/related",
            "text",
            "/",
            "a/b c",
            "text/html/",
            "application/wasm",
            "text/xsl",
            "text/plain;a=b,text/html",
        ] {
            assert!(is_executable(runs), "{runs}");
        }
        for shows in ["", "application/json", "application/senml+json", "audio/ogg", "image/png", "text/plain;x=<b>"] {
            assert!(!is_executable(shows), "{shows}");
        }
    }
}
