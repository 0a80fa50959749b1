//! `/v1/cache` stores computed results. The keys from which a result was computed are its source
//! keys. A result stays valid until a source key changes. On a cache miss, one caller gets a
//! ticket: a lease that allows it to compute and store the result. The other callers wait for that
//! result.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::json;

use crate::describe::{OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::not_found;
use crate::{describe, headers, value};
use ringfort_base::codec::Blob;
use ringfort_base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use ringfort_features::cache::{CachedResult, Lookup};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, etag, long_poll, path};
use ringfort_kv::requests::Receipt;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::cache::{CONTENT_TYPE_BYTES_MAX, LEASE_MS, SOURCES_MAX};
use ringfort_proto::kv::key::check_bucket_name;
use ringfort_proto::kv::object::check_content_type;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const TICKET_HEADER_NAME: HeaderName = HeaderName::from_static("ringfort-ticket");
const RESULT_PATH: &str = "/v1/cache/{bucket}/{*id}";
/// How long a request from the deployed JavaScript app may wait for another caller's result.
const APP_WAIT_MAX: Duration = Duration::from_secs(5);
/// The default wait for another caller's result. It is longer than a ticket's lifetime
/// (`LEASE_MS`), so a waiting caller can take over if the ticket's holder has died.
const WAIT_DEFAULT: Duration = Duration::from_millis(LEASE_MS * 3 / 2);

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                RESULT_PATH,
                Need::ReadValues,
                "Get a cached result, or a ticket to compute it",
                read,
            )
            .accessing(AccessedData::Key)
            .described(describe_read),
            Route::put(
                RESULT_PATH,
                Need::WriteValues,
                "Store a computed result, using its ticket",
                write,
            )
            .accessing(AccessedData::Key)
            .described(describe_write),
            Route::delete(
                RESULT_PATH,
                Need::WriteValues,
                "Release a ticket; without one, drop the result",
                remove,
            )
            .accessing(AccessedData::Key)
            .described(|| {
                describe_route(
                    &[TICKET_PARAMETER],
                    &[response::empty(204, "Done"), response::OUTCOME_UNKNOWN],
                )
            }),
        ],
        path_parameters: vec![parameter::path(
            "id",
            "The result's id: the rest of the path",
            ParameterType::KEY,
            "EDDF",
        )],
    }
}

/// Parses the query. GET, PUT and DELETE accept the same parameters, so that a client needs only
/// one URL.
fn parse_query(uri: &Uri) -> Result<Query, Problem> {
    Query::parse_with_repeatable(
        uri,
        READ_PARAMETERS
            .iter()
            .chain([&TTL_PARAMETER])
            .filter(|parameter| parameter.is_in_query())
            .map(|parameter| parameter.name),
        "of",
    )
}

/// Parses a source key, `BUCKET/KEY`, from one value of the query parameter `of`.
fn parse_source(source: &[u8]) -> Result<(String, Vec<u8>), Problem> {
    let mut parts = source.splitn(2, |byte| *byte == b'/');
    let bucket = parts
        .next()
        .and_then(|name| std::str::from_utf8(name).ok())
        .filter(|name| check_bucket_name(name).is_ok());
    let key = parts
        .next()
        .filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));

    match (bucket, key) {
        (Some(bucket), Some(key)) => Ok((bucket.to_owned(), key.to_vec())),
        _ => Err(Problem::bad_parameter(
            "`of` is BUCKET/KEY, such as prices/EDDF; repeat it for each source",
        )),
    }
}

fn lookup_response(lookup: &Lookup, request_headers: &HeaderMap) -> Response {
    let miss_problem = |detail| not_found("cache_miss", detail);
    match lookup {
        Lookup::Hit(_, etag) if etag::matches_if_none_match(request_headers, etag.as_bytes()) => {
            (StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response()
        }
        Lookup::Hit(result, etag) => (
            [(header::ETAG, etag)],
            value::non_executable_response(
                &result.content_type,
                &result.content_encoding,
                &result.body,
            ),
        )
            .into_response(),
        Lookup::Miss(None) => {
            miss_problem("there is no current result, and this token may not store one")
                .into_response()
        }
        Lookup::Miss(Some(ticket)) => {
            let mut problem = miss_problem(
                "there is no current result; read the sources now, compute it, and PUT it here with the header \
                 Ringfort-Ticket",
            );
            problem
                .extension_members
                .get_or_insert_default()
                .insert("ticket".to_owned(), ticket.as_str().into());
            ([(TICKET_HEADER_NAME, ticket)], problem).into_response()
        }
        Lookup::Computing(_) => {
            let problem = Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "still_computing",
                "another caller is computing this result; try again",
            );
            Problem {
                retry_after_s: Some(1),
                ..problem
            }
            .into_response()
        }
    }
}

async fn read(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let result_key = path::any_bucket_and_key(uri.path())?;
    let query = parse_query(&uri)?;
    let wait = long_poll::requested_wait(&query, &headers)?;
    // `requested_wait` returns `None` in two cases: no wait was requested, or the request has
    // `?wait=0s`. Use the default only in the first case.
    let wait = match wait {
        None if query.bytes("wait").is_none() => Some(WAIT_DEFAULT),
        requested_wait => requested_wait,
    };

    // `ttl` is used only by the PUT that later stores the result under the same URL. Validate it
    // now, so that the caller does not compute a result that the PUT would reject.
    query.ttl_ms("ttl")?;
    let sources = query
        .all_values("of")
        .map(parse_source)
        .collect::<Result<_, _>>()?;

    let cache_query = node
        .cache
        .prepare_query(&caller, result_key, sources)
        .await?;
    let lookup = node.cache.lookup(&cache_query).await?;
    let immediate_response = lookup_response(&lookup, &headers);
    let (Lookup::Computing(computation), Some(wait)) = (lookup, wait) else {
        return Ok(immediate_response);
    };

    // Cap the wait of a request from the app, so that the app's handler does not time out.
    if caller.is_app() {
        let lookup = node
            .cache
            .wait_for_result(&cache_query, computation, wait.min(APP_WAIT_MAX))
            .await?;
        return Ok(lookup_response(&lookup, &headers));
    }

    // Other callers may wait longer, so use `long_poll::respond`. A request that waits there does
    // not count against the node's limit on concurrent requests.
    Ok(long_poll::respond(
        &node.clone(),
        &caller.clone(),
        immediate_response,
        async move {
            let lookup = tokio::select! {
                lookup = node.cache.wait_for_result(&cache_query, computation, wait) => lookup?,
                interruption = node.watches.wait_for_forced_end(&caller) => {
                    interruption?;
                    Lookup::Computing(computation)
                }
            };
            node.control.recheck_access(&caller)?;
            Ok(lookup_response(&lookup, &headers))
        },
    ))
}

async fn write(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Receipt>, Problem> {
    let result_key = path::any_bucket_and_key(uri.path())?;
    let ttl_ms = parse_query(&uri)?.ttl_ms("ttl")?;
    headers::reject_content_range(&headers)?;

    let Some(ticket) = headers::text_value(&headers, &TICKET_HEADER_NAME)? else {
        let detail =
            "a result needs the header Ringfort-Ticket of a GET that missed; nothing was changed";
        return Err(Problem::new(
            StatusCode::PRECONDITION_REQUIRED,
            "ticket_needed",
            detail,
        ));
    };

    let content_type = headers::text_value(&headers, &header::CONTENT_TYPE)?
        .unwrap_or_default()
        .to_owned();
    if content_type.len() > CONTENT_TYPE_BYTES_MAX {
        let detail = format!(
            "the content type of a result has at most {CONTENT_TYPE_BYTES_MAX} bytes; nothing was changed"
        );
        return Err(Problem::bad_request("bad_header", detail));
    }
    check_content_type(&content_type).map_err(NodeError::from)?;
    let content_encoding = headers::text_value(&headers, &header::CONTENT_ENCODING)?
        .unwrap_or_default()
        .to_owned();

    let redeemed_ticket = node
        .cache
        .redeem_ticket(&caller, result_key, ticket)
        .await?;
    let request_body = body::read_all(&node, &headers, body, VALUE_BYTES_MAX).await?;
    let result = CachedResult {
        content_type,
        content_encoding,
        body: Blob(request_body.bytes.clone()),
    };

    let Some(receipt) = node.cache.store(redeemed_ticket, result, ttl_ms).await? else {
        let detail = "a source has changed or the result was dropped since the ticket was issued; nothing was stored; try again";
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "sources_changed",
            detail,
        ));
    };
    Ok(Json(receipt))
}

async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let result_key = path::any_bucket_and_key(uri.path())?;
    let _query = parse_query(&uri)?;

    match headers::text_value(&headers, &TICKET_HEADER_NAME)? {
        Some(ticket) => {
            let redeemed_ticket = node
                .cache
                .redeem_ticket(&caller, result_key, ticket)
                .await?;
            node.cache.release_ticket(redeemed_ticket).await;
        }
        None => node.cache.invalidate_result(&caller, result_key).await?,
    }
    Ok(StatusCode::NO_CONTENT)
}

const TICKET_PARAMETER: Parameter = parameter::header(
    "Ringfort-Ticket",
    "The ticket from the cache miss",
    ParameterType::TextUpTo(12 * 1024),
    "AQEG",
);
const TTL_PARAMETER: Parameter = parameter::query(
    "ttl",
    "Time to live [default: the bucket's]",
    ParameterType::DURATION,
    "1h",
);

/// Describes a cache route, including the error responses that all cache routes share.
fn describe_route(parameters: &[Parameter], responses: &[describe::ResponseSpec]) -> OperationSpec {
    let error_responses = [
        response::problem(400, "The id, a parameter or a header is invalid"),
        response::problem(404, "There is no such bucket"),
        response::problem(409, "A bucket holds files, or an update is not finished"),
        response::problem(414, "The id is longer than 1 KiB"),
        response::problem(
            422,
            "A parameter is out of range, the bucket cannot keep results, or the ticket is not for this result",
        ),
    ];
    describe::from_responses(&error_responses)
        .with_responses(responses)
        .with_parameters(parameters)
}

const READ_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "of",
        "A source key as BUCKET/KEY; repeat the parameter for each source",
        ParameterType::Other(|| {
            let source = json!({ "type": "string", "pattern": "^[a-z0-9][a-z0-9._-]{0,62}/.+$" });
            json!({ "type": "array", "maxItems": SOURCES_MAX, "items": source })
        }),
        "[\"airports/EDDM\"]",
    ),
    parameter::query(
        "wait",
        "How long to wait for another caller's result, up to 5m [default: 45s]",
        ParameterType::DURATION,
        "1s",
    ),
    parameter::header(
        "If-None-Match",
        "The ETag that the client has",
        ParameterType::TextUpTo(4096),
        "\"5d41402abc4b2a76b9719d911017c592\"",
    ),
];

fn describe_read() -> OperationSpec {
    let responses = [
        response::stored_value(200, "The result; its sources are unchanged"),
        response::empty(304, "The result still matches `If-None-Match`"),
        response::problem(
            404,
            "`cache_miss`, with `ticket` and the header `Ringfort-Ticket` if the caller may write; or there is no \
             such bucket",
        ),
        response::problem(
            503,
            "`still_computing`: the wait timed out; or the node is unavailable",
        ),
    ];
    describe_route(READ_PARAMETERS, &responses)
}

fn describe_write() -> OperationSpec {
    let responses = [
        response::json::<Receipt>(200, "The result is stored on disk"),
        response::BODY_TIMEOUT,
        response::problem(409, "`sources_changed`: nothing was stored"),
        response::problem(413, "The result is larger than 1 MiB"),
        response::problem(428, "The ticket is missing"),
        response::OUTCOME_UNKNOWN,
        response::problem(507, "The disk is full; nothing was stored"),
    ];
    describe_route(&[TICKET_PARAMETER, TTL_PARAMETER], &responses).value_body()
}
