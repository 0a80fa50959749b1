//! `/v1/kv` reads, writes and deletes single values.

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use serde_json::json;

use crate::describe::{OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::headers::{
    CAUSAL_CONTEXT_HEADER, IDEMPOTENCY_KEY_BYTES_MAX, header_value, reject_content_range,
    scoped_idempotency_key, stored_content_type, text_value,
};
use crate::parameter::{self, Parameter, ParameterType};
use crate::value::{
    AGE_MS_HEADER, Siblings, no_such_key_error, read_response, sibling_response, siblings_view,
};
use crate::{changes, describe, ranges};
use ringfort_base::codec;
use ringfort_base::codec::Blob;
use ringfort_base::limits::{LIST_PAGE_MAX, VALUE_BYTES_MAX};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, long_poll, path};
use ringfort_kv::list::ListRange;
use ringfort_kv::requests::{Consistency, ReadOptions, Receipt, WriteOptions};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Action;
use ringfort_proto::kv::object::apply::Refusal;
use ringfort_proto::kv::rows::ScanOrder;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Operation;

/// The axum route pattern for one key.
pub(crate) const KEY_PATH: &str = "/v1/kv/{bucket}/{*key}";
/// The route pattern for an empty key, which [`KEY_PATH`] does not match.
pub(crate) const EMPTY_KEY_PATH: &str = "/v1/kv/{bucket}/";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(KEY_PATH, Need::ReadValues, "Read a value", read)
                .with_operation(Operation::Get)
                .accessing(AccessedData::Key)
                .with_direct_handler(|node, request| {
                    Box::pin(read(State(node), request).map(IntoResponse::into_response))
                })
                .described(describe_read),
            Route::put(
                KEY_PATH,
                Need::WriteValues,
                "Store a value; responds once it is on disk",
                write,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::Key)
            .with_direct_handler(|node, request| {
                Box::pin(write(State(node), request).map(IntoResponse::into_response))
            })
            .described(describe_write),
            Route::delete(
                KEY_PATH,
                Need::WriteValues,
                "Delete a value; responds once the deletion is on disk",
                remove,
            )
            .with_operation(Operation::Delete)
            .accessing(AccessedData::Key)
            .with_direct_handler(|node, request| {
                Box::pin(remove(State(node), request).map(IntoResponse::into_response))
            })
            .described(describe_delete),
            Route::get(
                EMPTY_KEY_PATH,
                Need::ReadValues,
                "An empty key is refused",
                read,
            )
            .with_operation(Operation::Get)
            .accessing(AccessedData::Nothing)
            .described(OperationSpec::default),
            Route::put(
                EMPTY_KEY_PATH,
                Need::WriteValues,
                "An empty key is refused",
                write,
            )
            .with_operation(Operation::Put)
            .accessing(AccessedData::Nothing)
            .described(OperationSpec::default),
            Route::delete(
                EMPTY_KEY_PATH,
                Need::WriteValues,
                "An empty key is refused",
                remove,
            )
            .with_operation(Operation::Delete)
            .accessing(AccessedData::Nothing)
            .described(OperationSpec::default),
        ],
        path_parameters: Vec::new(),
    }
}

pub async fn read(State(node): State<Node>, request: Request) -> Result<Response, Problem> {
    let (bucket, key) = path::kv_bucket_and_key(request.uri().path())?;
    let query = parameter::parse(request.uri(), READ_PARAMETERS)?;
    let consistency = match query.text("consistency")? {
        None | Some("quorum") => Consistency::Quorum,
        Some("all") => Consistency::All,
        Some("local") => Consistency::Local,
        Some(_) => {
            return Err(Problem::bad_parameter(
                "consistency is local, quorum or all",
            ));
        }
    };
    let options = ReadOptions {
        required_responses: query.number("r")?,
        consistency,
    };

    if let Some(wait) = long_poll::requested_wait(&query, request.headers())? {
        // Only a read with the default options can be long-polled. For any other read, `?wait=` is
        // an error, while the header `Prefer: wait` is ignored because it is only a hint.
        let has_default_options =
            options == ReadOptions::default() && query.bytes("sibling").is_none();
        let headers = request.headers().clone();
        let is_wait_required = query.bytes("wait").is_some();
        let caller = request.extensions().get::<Caller>().cloned();

        match caller {
            Some(caller) if has_default_options => {
                return Box::pin(changes::long_poll_key(
                    node,
                    caller,
                    (bucket, key),
                    headers,
                    (wait, is_wait_required),
                ))
                .await;
            }
            _ if is_wait_required => {
                return Err(Problem::bad_parameter(
                    "`wait` goes with no other parameter",
                ));
            }
            _ => {}
        }
    }

    let stored_value = node.kv.get(&bucket, &key, options).await?;
    let Some(value) = stored_value else {
        return Err(no_such_key_error());
    };

    let mut response = match query.number::<usize>("sibling")? {
        Some(sibling_index) => sibling_response(&value, sibling_index)?,
        None => read_response(&value, request.headers())?,
    };

    if consistency == Consistency::Local && node.kv.key_owners(&bucket, &key)?.owners.len() == 1 {
        // `AGE_MS_HEADER` reports how stale a local read may be. A key with only one replica cannot
        // be stale, so its age is 0. With several replicas, staleness is not measured, and the
        // header is omitted.
        response
            .headers_mut()
            .insert(AGE_MS_HEADER, HeaderValue::from_static("0"));
    }
    Ok(response)
}

pub async fn write(State(node): State<Node>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let (bucket, key) = path::kv_bucket_and_key(parts.uri.path())?;
    let options = parse_write_options(
        &parameter::parse(&parts.uri, WRITE_PARAMETERS)?,
        &parts.headers,
        parts.extensions.get(),
    )?;
    let content_type = stored_content_type(&parts.headers)?;
    reject_content_range(&parts.headers)?;

    let request_body = body::read_all(&node, &parts.headers, body, VALUE_BYTES_MAX).await?;
    let action = Action::Put {
        content_type,
        body: Blob(request_body.bytes.clone()),
        ttl_ms: None,
    };

    match node.kv.put(&bucket, key.clone(), action, options).await {
        Ok(receipt) => {
            let mut response = receipt_response(&receipt);
            if let Some(etag) = &receipt.etag {
                response
                    .headers_mut()
                    .insert(header::ETAG, header_value(etag));
            }
            Ok(response)
        }
        Err(error @ NodeError::Refused(Refusal::TooManySiblings))
            if may_read(parts.extensions.get(), &bucket, &key) =>
        {
            Err(Box::pin(with_siblings(error.into(), &node, &bucket, &key)).await)
        }
        Err(error) => Err(error.into()),
    }
}

/// Builds the response to a successful write, with `receipt` as its JSON body. Does not use
/// [`Json`], whose initial buffer is smaller than a receipt and would be reallocated on every
/// write.
fn receipt_response(receipt: &Receipt) -> Response {
    let mut json = Vec::with_capacity(256 + receipt.context.len());
    serde_json::to_writer(&mut json, receipt)
        .unwrap_or_else(|error| unreachable!("a receipt is JSON: {error}"));

    let mut response = Response::new(Body::from(json));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        const { HeaderValue::from_static("application/json") },
    );
    response
}

/// Whether the caller of a write may also read the key. The access middleware (`http::gate`) has
/// checked only write access.
fn may_read(caller: Option<&Caller>, bucket: &str, key: &Key) -> bool {
    caller.is_some_and(|caller| caller.is_allowed_on_key(Need::ReadValues, bucket, key))
}

/// Attaches the key's siblings (concurrent values) to `problem`, so that the writer can merge them.
/// If they cannot be read, returns `problem` unchanged.
async fn with_siblings(problem: Problem, node: &Node, bucket: &str, key: &Key) -> Problem {
    match node.kv.get(bucket, key, ReadOptions::default()).await {
        Ok(Some(value)) => problem.with_members(json!(siblings_view(&value))),
        Ok(None) | Err(_) => problem,
    }
}

pub async fn remove(State(node): State<Node>, request: Request) -> Result<Json<Receipt>, Problem> {
    let (bucket, key) = path::kv_bucket_and_key(request.uri().path())?;
    let options = parse_write_options(
        &parameter::parse(request.uri(), WRITE_PARAMETERS)?,
        request.headers(),
        request.extensions().get(),
    )?;

    Ok(Json(
        node.kv.put(&bucket, key, Action::Delete, options).await?,
    ))
}

pub(crate) fn parse_write_options(
    query: &Query,
    headers: &HeaderMap,
    caller: Option<&Caller>,
) -> Result<WriteOptions, Problem> {
    let if_none_match = text_value(headers, &header::IF_NONE_MATCH)?;
    if if_none_match.is_some_and(|value| value.trim() != "*") {
        return Err(Problem::bad_request(
            "bad_condition",
            "a write takes `If-None-Match: *` only",
        ));
    }

    Ok(WriteOptions {
        context_token: text_value(headers, &CAUSAL_CONTEXT_HEADER)?.map(str::to_owned),
        if_absent: if_none_match.is_some(),
        if_match: crate::headers::if_match_etags(headers),
        if_older_than: None,
        idempotency_key: scoped_idempotency_key(headers, caller)?,
        ttl_ms: query.ttl_ms("ttl")?,
        required_acks: query.number("w")?,
    })
}

/// Parses the key range and the page size of a list request.
pub(crate) fn parse_range_and_limit(query: &Query) -> Result<(ListRange, usize), Problem> {
    let after = match (query.bytes("after"), query.text("after_b64")?) {
        (Some(_), Some(_)) => {
            return Err(Problem::bad_parameter("give after or after_b64, not both"));
        }
        (None, Some(text)) => codec::from_base64(text)
            .ok_or_else(|| Problem::bad_parameter("after_b64 is not base64"))?,
        (after, None) => after.unwrap_or_default().to_vec(),
    };

    let range = ListRange {
        prefix: query.bytes("prefix").unwrap_or_default().to_vec(),
        after,
        direction: ScanOrder::Forward,
    };
    Ok((range, parameter::page_limit(query, LIST_PAGE_MAX)?))
}

const READ_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "r",
        "Read quorum; may only raise the bucket's `r`. A strong bucket ignores it",
        ParameterType::REPLICA_COUNT,
        "2",
    ),
    parameter::query(
        "consistency",
        "Which replicas must agree; `local` is this node alone. Ignored by strong buckets, which are linearizable",
        ParameterType::OneOf(&["local", "quorum", "all"]),
        "quorum",
    ),
    parameter::query(
        "sibling",
        "Select one of several concurrent values, counted from 0",
        ParameterType::IntegerAtLeast(0),
        "0",
    ),
    parameter::query(
        "wait",
        "Wait up to 5m for a value that differs from `If-None-Match`, or for any value if that header is absent",
        ParameterType::DURATION,
        "1s",
    ),
    parameter::header(
        "If-None-Match",
        "Respond with 304 if one of these ETags matches",
        ParameterType::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
];

fn describe_read() -> OperationSpec {
    let responses = [
        response::stored_value(
            200,
            "The value. `Ringfort-Expires-In-Ms` is its remaining TTL. `Ringfort-Unavailable-Fields` lists a record's \
             strong fields that could not be read",
        ),
        response::json::<Siblings>(300, "Several concurrent values; `sibling` picks one"),
        response::empty(304, "The value still matches `If-None-Match`"),
        response::problem(400, "The key or a parameter is invalid"),
        response::problem(404, "There is no such bucket or value"),
        response::problem(
            409,
            "The bucket holds files. With `wait`: an update is not finished, or too many buckets are watched",
        ),
        response::problem(414, "The key is longer than 1 KiB"),
        response::problem(422, "A parameter is out of range"),
        response::problem(500, "The stored data for this key is corrupt"),
    ];
    ranges::add_to_spec(describe::from_responses(&responses).with_parameters(READ_PARAMETERS))
}

pub(crate) fn describe_write() -> OperationSpec {
    describe_write_responses()
        .with_parameters(WRITE_PARAMETERS)
        .value_body()
}

fn describe_delete() -> OperationSpec {
    describe_write_responses()
        .with_parameters(WRITE_PARAMETERS)
        .without_statuses(&[408])
}

pub(crate) const WRITE_QUORUM_PARAMETER: Parameter = parameter::query(
    "w",
    "Write quorum; may only raise the bucket's `w`, and not in a strong bucket",
    ParameterType::REPLICA_COUNT,
    "2",
);
pub(crate) const TTL_PARAMETER: Parameter = parameter::query(
    "ttl",
    "Time to live, from 1ms to 3660d; not in a strong bucket",
    ParameterType::DURATION,
    "1h",
);
pub(crate) const CONTEXT_HEADER: Parameter = parameter::header(
    "Ringfort-Context",
    "The causal context of the read that this write is based on. A strong bucket ignores it",
    ParameterType::TextUpTo(12 * 1024),
    "AQEB",
);
pub(crate) const IDEMPOTENCY_KEY_HEADER: Parameter = parameter::header(
    "Idempotency-Key",
    "Identifies the operation; send the same key with every retry",
    ParameterType::Other(
        || json!({ "type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX }),
    ),
    "order-1",
);
pub(crate) const WRITE_PARAMETERS: &[Parameter] = &[
    WRITE_QUORUM_PARAMETER,
    TTL_PARAMETER,
    CONTEXT_HEADER,
    IDEMPOTENCY_KEY_HEADER,
    parameter::header(
        "If-Match",
        "Write only if one of these ETags matches. A strong bucket checks this across all nodes, and a `siblings` \
         bucket on each node alone. `lww` and `map` buckets refuse it",
        ParameterType::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
    parameter::header(
        "If-None-Match",
        "`*`: write only if the key has no value. A strong bucket ensures one winner, and a `siblings` bucket \
         keeps all concurrent values. `lww` and `map` buckets refuse it",
        ParameterType::TextUpTo(16),
        "*",
    ),
];

pub(crate) fn describe_write_responses() -> OperationSpec {
    describe::from_responses(&[
        response::json::<Receipt>(
            200,
            "The write is on disk. In a strong bucket, a PUT returns the new `ETag`",
        ),
        response::problem(400, "The key, the context or a header is invalid"),
        response::problem(404, "There is no such bucket"),
        response::BODY_TIMEOUT,
        response::problem(
            409,
            "The bucket takes no values, the idempotency key was used for another request, or there are too many \
             siblings",
        ),
        response::problem(412, "The precondition failed; nothing was changed"),
        response::problem(
            413,
            "The value exceeds 1 MiB, or the key's siblings together are too large",
        ),
        response::problem(414, "The key is longer than 1 KiB"),
        response::problem(
            422,
            "A parameter is out of range, or a condition, a `ttl` or the value does not suit the kind of the bucket",
        ),
        response::problem(428, "A deletion needs the context of a read"),
        response::problem(429, "Too many idempotency keys for this key"),
        response::problem(500, "The stored data for this key is corrupt"),
        response::problem(
            504,
            "Whether the write is stored is unknown; it may still take effect later",
        ),
        response::problem(507, "The disk is full; nothing was stored"),
    ])
}

pub(crate) const PREFIX_PARAMETER: Parameter = parameter::query(
    "prefix",
    "Only keys with this prefix",
    ParameterType::TextUpTo(1024),
    "ED",
);
pub(crate) const AFTER_KEY_PARAMETER: Parameter = parameter::query(
    "after",
    "Only keys after this one, in byte order",
    ParameterType::TextUpTo(1024),
    "EDDF",
);
pub(crate) const AFTER_KEY_B64_PARAMETER: Parameter = parameter::query(
    "after_b64",
    "`after` in base64, for keys that are not UTF-8; cannot be combined with `after`",
    ParameterType::Other(|| json!({ "type": "string", "pattern": "^([A-Za-z0-9+/]{4}){0,340}$" })),
    "RURE",
);
pub(crate) const PAGE_LIMIT_PARAMETER: Parameter = parameter::query(
    "limit",
    "Maximum keys per page",
    ParameterType::IntegerUpTo(LIST_PAGE_MAX),
    "100",
);
