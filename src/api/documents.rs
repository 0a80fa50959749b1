//! `/v1/documents` serves documents. A document is a named, versioned piece of configuration. The
//! routing table is stored as a document too, so [`crate::routing`] reuses these handlers for
//! `/v1/routes`.
//!
//! Each version has a start time. The version is staged until that time, and then takes effect.
//! Error messages and the API docs use "in force" to mean effective.
//!
//! The history of all documents is immutable up to a timestamp called the seal. A wrong clock can
//! push the seal into the future. `/v1/seal/reset` moves it back to the present.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::definitions::put_status;
use crate::describe::{Content, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::headers::header_value;
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::not_found;
use crate::{describe, headers, value};
use ringfort_base::limits::LIST_PAGE_MAX;
use ringfort_base::schema;
use ringfort_features::documents::view::{DocumentView, VersionView, VersionsView};
use ringfort_features::documents::{EffectiveVersion, VersionOptions, content};
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::{body, etag, long_poll};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::documents::{Version, parse_time, routes};
use ringfort_proto::tasks::schedule::format_tick;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const DOCUMENT_PARAM: Param = Param::from_pattern(DOCUMENT_PATH);

/// The time at which the returned version takes effect, or took effect.
const EFFECTIVE_FROM_HEADER: HeaderName = HeaderName::from_static("ringfort-from");
/// The number and start time of the next staged version.
const NEXT_VERSION_HEADER: HeaderName = HeaderName::from_static("ringfort-next");
/// Set in the response to a read with `?at=TIME`. It is `true` if no later write can change which
/// version is effective at that time.
const FINAL_HEADER: HeaderName = HeaderName::from_static("ringfort-final");

const DOCUMENT_PATH: &str = "/v1/documents/{name}";
const VERSION_PATH: &str = "/v1/documents/{name}/versions/{number}";

/// A routing table may refer to buckets that do not exist. The response to a write of the table
/// warns about each missing bucket, up to this many.
const MISSING_BUCKET_WARNINGS_MAX: usize = 10;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/documents",
                Need::ReadData,
                "List documents with current and staged versions",
                list,
            )
            .described(|| describe::ok::<Documents>("All documents, sorted by name")),
            Route::get(
                DOCUMENT_PATH,
                Need::ReadValues,
                "Read a document as of now or a given time",
                read,
            )
            .accessing(AccessedData::Document)
            .described(describe_read),
            Route::put(
                DOCUMENT_PATH,
                Need::Data,
                "Add a document version that takes effect now or later",
                write,
            )
            .accessing(AccessedData::Document)
            .described(|| {
                describe_write().body("*/*", describe::ANY_SCHEMA, json!({ "cents_per_kwh": 31 }))
            }),
            Route::delete(
                DOCUMENT_PATH,
                Need::Data,
                "Remove a document, keeping its history",
                remove,
            )
            .accessing(AccessedData::Document)
            .described(describe_remove),
            Route::get(
                "/v1/documents/{name}/versions",
                Need::ReadData,
                "List a document's versions",
                list_versions,
            )
            .accessing(AccessedData::Document)
            .described(describe_versions),
            Route::get(
                VERSION_PATH,
                Need::ReadData,
                "Read one version of a document",
                read_version,
            )
            .accessing(AccessedData::Document)
            .described(describe_version),
            Route::delete(
                VERSION_PATH,
                Need::Data,
                "Cancel a staged version of a document",
                cancel_version,
            )
            .accessing(AccessedData::Document)
            .described(describe_cancel),
            Route::get(
                "/v1/documents/{name}/diff",
                Need::ReadData,
                "Compare two versions of a document",
                diff,
            )
            .accessing(AccessedData::Document)
            .described(describe_diff),
            Route::post(
                "/v1/seal/reset",
                Need::Admin,
                "Reset the document seal after a clock error",
                reset_seal,
            )
            .described(|| {
                describe::from_responses(&[
                    response::empty(204, "The seal is reset to the present"),
                    response::problem(409, "An update is not finished"),
                    response::OUTCOME_UNKNOWN,
                ])
            })
            .without_body(),
        ],
        path_parameters: vec![
            parameter::path("name", "The document", ParameterType::BUCKET_NAME, "tariff"),
            parameter::path(
                "number",
                "The version",
                ParameterType::IntegerAtLeast(1),
                "43",
            ),
        ],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Documents {
    pub documents: Vec<DocumentView>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct DocumentReceipt {
    pub name: String,
    pub version: u64,
    /// When the version takes effect.
    #[schemars(transform = schema::time)]
    #[serde(rename = "from")]
    pub effective_from: String,
    /// The document's versions that have not taken effect yet.
    #[serde(rename = "staged")]
    pub staged_versions: Vec<VersionView>,
    /// Warnings, for example that a staged version will replace this version.
    #[serde(rename = "notes")]
    pub warnings: Vec<String>,
}

/// Returns the name of the document that the path addresses. `/v1/routes` addresses the document
/// that holds the routing table.
fn document_name(uri: &Uri) -> Result<String, Problem> {
    if uri.path().starts_with("/v1/routes") {
        Ok(routes::DOCUMENT_NAME.to_owned())
    } else {
        DOCUMENT_PARAM.extract(uri)
    }
}

fn parse_version_number(uri: &Uri) -> Result<u64, Problem> {
    let last_segment = uri.path().rsplit('/').next().unwrap_or_default();
    last_segment
        .parse()
        .map_err(|_invalid| Problem::bad_request("bad_name", "a version is a number"))
}

pub(crate) fn parse_time_parameter(
    query: &Query,
    name: &'static str,
) -> Result<Option<u64>, Problem> {
    match query.text(name)? {
        Some(text) => Ok(Some(parse_time(name, text).map_err(NodeError::from)?)),
        None => Ok(None),
    }
}

fn etag_of(number: u64) -> String {
    format!("\"{number}\"")
}

async fn list(State(node): State<Node>) -> Json<Documents> {
    Json(Documents {
        documents: node.documents.views(),
    })
}

pub(crate) async fn read(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let name = document_name(&uri)?;
    let query = parameter::parse(&uri, READ_PARAMETERS)?;
    let as_of_ms = parse_time_parameter(&query, "at")?;
    let wait = long_poll::requested_wait(&query, &headers)?;
    if as_of_ms.is_some() && query.text("wait")?.is_some() {
        return Err(Problem::bad_parameter("give `at` or `wait`, not both"));
    }

    let effective_version = node
        .documents
        .effective_version(&caller, &name, as_of_ms)
        .await?;
    let current_version_number = effective_version
        .version
        .as_ref()
        .map(|version| version.number);
    let is_final = effective_version.is_final;
    let mut response =
        effective_version_response(&node, &name, effective_version, &headers).await?;
    if as_of_ms.is_some() {
        response
            .headers_mut()
            .insert(FINAL_HEADER, header_value(&is_final.to_string()));
        return Ok(response);
    }

    // Wait only if the client is up to date: its ETag matches, or it sent no ETag and no version is
    // effective.
    let is_client_up_to_date = response.status() == StatusCode::NOT_MODIFIED
        || (current_version_number.is_none() && !headers.contains_key(header::IF_NONE_MATCH));
    let wait = match wait {
        Some(wait) if is_client_up_to_date => wait,
        _ => return Ok(response),
    };

    Ok(long_poll::respond(
        &node.clone(),
        &caller.clone(),
        response,
        async move {
            node.documents
                .wait_for_change(&caller, &name, current_version_number, wait)
                .await;
            node.control.recheck_access(&caller)?;

            let effective_version = node
                .documents
                .effective_version(&caller, &name, None)
                .await?;
            effective_version_response(&node, &name, effective_version, &headers).await
        },
    ))
}

/// Responds with the effective version, or with 404 if there is none. In both cases,
/// [`NEXT_VERSION_HEADER`] announces the next staged version if one exists.
async fn effective_version_response(
    node: &Node,
    name: &str,
    effective_version: EffectiveVersion,
    request_headers: &HeaderMap,
) -> Result<Response, Problem> {
    let mut response = match &effective_version.version {
        Some(version) => version_response(node, version, request_headers).await?,
        None => not_found(
            "no_version",
            format!("no version of `{name}` is in force at this time"),
        )
        .into_response(),
    };

    if let Some((number, from_ms)) = effective_version.next_version {
        response.headers_mut().insert(
            NEXT_VERSION_HEADER,
            header_value(&format!("{number} at {}", format_tick(from_ms))),
        );
    }
    Ok(response)
}

async fn version_response(
    node: &Node,
    version: &Version,
    request_headers: &HeaderMap,
) -> Result<Response, Problem> {
    let etag = etag_of(version.number);
    let mut response = match &version.content {
        None => {
            return Err(not_found("no_version", "this version removes the document"));
        }
        Some(_) if etag::matches_if_none_match(request_headers, etag.as_bytes()) => {
            StatusCode::NOT_MODIFIED.into_response()
        }
        Some(content) => value::non_executable_response(
            &content.content_type,
            "",
            &node.documents.body(content).await?,
        ),
    };

    response
        .headers_mut()
        .insert(header::ETAG, header_value(&etag));
    response.headers_mut().insert(
        EFFECTIVE_FROM_HEADER,
        header_value(&format_tick(version.from_ms)),
    );
    Ok(response)
}

pub(crate) async fn read_version(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let name = document_name(&uri)?;
    let number = parse_version_number(&uri)?;

    let version = node.documents.version(&caller, &name, number).await?;
    version_response(&node, &version, &headers).await
}

/// Parses the options of a write or a removal:
/// - `?from=` is the time at which the change takes effect.
/// - `If-Match` sets `base_version`, the version that the client expects to replace.
/// - `If-None-Match: *` sets `base_version` to 0, which requires that the document has neither
///   current content nor a staged version.
fn parse_version_options(query: &Query, headers: &HeaderMap) -> Result<VersionOptions, Problem> {
    let bad_condition = || {
        Problem::bad_request(
            "bad_condition",
            "a change takes `If-Match` with one version, such as \"42\", or `If-None-Match: *`",
        )
    };

    let base_version = match (
        headers::text_value(headers, &header::IF_MATCH)?,
        headers::text_value(headers, &header::IF_NONE_MATCH)?,
    ) {
        (None, None) => None,
        // Ignore the prefix `W/`, which a compressing proxy adds to mark the ETag as weak.
        (Some(etag), None) => Some(
            etag.trim()
                .trim_start_matches("W/")
                .trim_matches('"')
                .parse()
                .map_err(|_invalid| bad_condition())?,
        ),
        (None, Some("*")) => Some(0),
        (_, Some(_)) => return Err(bad_condition()),
    };

    Ok(VersionOptions {
        from_ms: parse_time_parameter(query, "from")?,
        base_version,
    })
}

pub(crate) async fn write(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let name = document_name(&uri)?;
    let query = parameter::parse(&uri, &[FROM_PARAMETER, ALLOW_EMPTY_PARAMETER])?;
    caller.check(ringfort_features::documents::permission_to_change(&name))?;

    headers::reject_content_range(&headers)?;
    if headers::text_value(&headers, &header::CONTENT_ENCODING)?
        .is_some_and(|coding| coding != "identity")
    {
        return Err(Problem::bad_request(
            "bad_header",
            "send a document without Content-Encoding; nothing was changed",
        ));
    }

    let options = parse_version_options(&query, &headers)?;
    let content_type = headers::text_value(&headers, &header::CONTENT_TYPE)?.unwrap_or_default();
    let request_body =
        body::read_all(&node, &headers, body, content::request_bytes_max(&name)).await?;
    let content = content::from_request_body(
        &name,
        content_type,
        &request_body.bytes,
        query.text("empty")? == Some("yes"),
    )?;

    let mut warnings = Vec::new();
    if name == routes::DOCUMENT_NAME {
        let missing_buckets = node
            .documents
            .missing_buckets(&node.documents.parse_routing_table(&content).await?);
        for bucket in missing_buckets.iter().take(MISSING_BUCKET_WARNINGS_MAX) {
            warnings.push(format!(
                "there is no bucket `{bucket}`; its rules answer 404"
            ));
        }
    }

    let (number, is_new) = node
        .documents
        .put(&caller, &name, Some(content), options)
        .await?;
    let from_ms = node
        .documents
        .version(&caller, &name, number)
        .await?
        .from_ms;

    let staged_versions = node.documents.view(&caller, &name).await?.staged;
    for staged_version in &staged_versions {
        if parse_time("from", &staged_version.from)
            .is_ok_and(|staged_from_ms| staged_from_ms > from_ms)
        {
            warnings.push(format!(
                "version {} is staged, and replaces this one at {}",
                staged_version.version, staged_version.from
            ));
        }
    }

    let receipt = DocumentReceipt {
        name,
        version: number,
        effective_from: format_tick(from_ms),
        staged_versions,
        warnings,
    };
    let status = put_status(is_new && number == 1);
    Ok((status, [(header::ETAG, etag_of(number))], Json(receipt)).into_response())
}

pub(crate) async fn remove(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    let name = document_name(&uri)?;
    let options = parse_version_options(&parameter::parse(&uri, &[FROM_PARAMETER])?, &headers)?;

    node.documents.put(&caller, &name, None, options).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn list_versions(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<VersionsView>, Problem> {
    let query = parameter::parse(&uri, VERSIONS_PARAMETERS)?;
    let limit = parameter::page_limit_with_default(&query, 100, LIST_PAGE_MAX)?;
    let name = document_name(&uri)?;
    let before_version = query.number("before")?;

    let page = node
        .documents
        .versions(&caller, &name, before_version, limit)
        .await?;
    Ok(Json(page))
}

pub(crate) async fn cancel_version(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    node.documents
        .cancel(&caller, &document_name(&uri)?, parse_version_number(&uri)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn diff(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<String, Problem> {
    let query = parameter::parse(&uri, DIFF_PARAMETERS)?;
    let name = document_name(&uri)?;
    let old_version = query.number("old")?;
    let new_version = query.number("new")?;

    Ok(node
        .documents
        .diff(&caller, &name, old_version, new_version)
        .await?)
}

async fn reset_seal(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
) -> Result<StatusCode, Problem> {
    node.documents.reset_seal(&caller).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn describe_get(parameters: &[Parameter], responses: &[describe::ResponseSpec]) -> OperationSpec {
    let error_responses = [
        response::problem(400, "A parameter is invalid"),
        response::problem(404, "There is no such document or version"),
        response::problem(422, "A time has no zone, or a parameter is out of range"),
    ];
    describe::from_responses(&error_responses)
        .with_responses(responses)
        .with_parameters(parameters)
}

const READ_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "at",
        "Read the version in force at this time. `Ringfort-Final` indicates whether the result can still change",
        ParameterType::TIME,
        "2026-12-18T14:05:00Z",
    ),
    parameter::query(
        "wait",
        "Wait up to 5m for a version that differs from `If-None-Match`",
        ParameterType::DURATION,
        "1s",
    ),
    parameter::header(
        "If-None-Match",
        "The ETag that the client has",
        ParameterType::TextUpTo(64),
        "\"42\"",
    ),
];

pub(crate) fn describe_read() -> OperationSpec {
    let success_response = response::stored_value(
        200,
        "The document. `ETag` is its version, `Ringfort-From` its start, `Ringfort-Next` the next staged version",
    );
    describe_get(
        READ_PARAMETERS,
        &[
            success_response,
            response::empty(304, "The client's version is still in force"),
        ],
    )
}

pub(crate) fn describe_version() -> OperationSpec {
    describe_get(
        &[],
        &[response::stored_value(200, "The body of this version")],
    )
}

const VERSIONS_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "before",
        "`next` from the previous page",
        ParameterType::IntegerAtLeast(1),
        "42",
    ),
    parameter::query(
        "limit",
        "Maximum versions per page",
        ParameterType::IntegerUpTo(LIST_PAGE_MAX),
        "100",
    ),
];

pub(crate) fn describe_versions() -> OperationSpec {
    describe_get(
        VERSIONS_PARAMETERS,
        &[response::json::<VersionsView>(
            200,
            "A page of versions, highest number first",
        )],
    )
}

const DIFF_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "old",
        "The base version [default: the one that `new` replaces]",
        ParameterType::IntegerAtLeast(1),
        "42",
    ),
    parameter::query(
        "new",
        "The version to compare [default: the highest not cancelled]",
        ParameterType::IntegerAtLeast(1),
        "43",
    ),
];

pub(crate) fn describe_diff() -> OperationSpec {
    describe_get(
        DIFF_PARAMETERS,
        &[(
            200,
            "A unified diff; empty if the versions are equal",
            Content::Text,
        )],
    )
}

pub(crate) fn describe_cancel() -> OperationSpec {
    describe::removal().with_responses(&[response::problem(
        409,
        "The version has already taken effect",
    )])
}

const FROM_PARAMETER: Parameter = parameter::query(
    "from",
    "When the change takes effect [default: at once]",
    ParameterType::TIME,
    "2036-12-20T01:00:00Z",
);
const IF_MATCH_PARAMETER: Parameter = parameter::header(
    "If-Match",
    "The version in force, or the latest staged version. Required while a version is staged",
    ParameterType::TextUpTo(64),
    "\"42\"",
);
const ALLOW_EMPTY_PARAMETER: Parameter = parameter::query(
    "empty",
    "Confirms an empty body, or a table without rules",
    ParameterType::OneOf(&["yes"]),
    "yes",
);

pub(crate) fn describe_remove() -> OperationSpec {
    describe::removal()
        .with_parameters(&[FROM_PARAMETER, IF_MATCH_PARAMETER])
        .with_responses(&[
            response::problem(
                409,
                "A limit is reached, an update is not finished, or the seal lies in the future",
            ),
            response::problem(412, "`If-Match` names another version"),
            response::problem(422, "The name, the time or the body is not valid"),
            response::problem(428, "A version is staged, so `If-Match` is needed"),
        ])
}

pub(crate) fn describe_write() -> OperationSpec {
    describe_remove()
        .with_parameters(&[ALLOW_EMPTY_PARAMETER])
        .without_statuses(&[204])
        .with_responses(&[
            response::json::<DocumentReceipt>(
                200,
                "The new version, or the existing version with the same body",
            ),
            response::json::<DocumentReceipt>(201, "The first version"),
            response::BODY_TIMEOUT,
            response::problem(413, "The body is too large"),
        ])
}
