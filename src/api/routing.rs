//! `/v1/routes` manages the routing table, which handles requests for paths under `/d/` (for
//! "devices"). Each rule maps a path to a redirect or to a key in a bucket. This module also serves
//! those requests.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use ringfort_proto::access::fleet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::describe::{OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::files::download::FileRequest;
use crate::parameter::{self, Parameter, ParameterType};
use crate::refusal::not_found;
use crate::value::Siblings;
use crate::{describe, documents, ranges, value};
use ringfort_base::{checksum, codec};
use ringfort_http::count::OutcomeOverride;
use ringfort_http::path;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_kv::requests::ReadOptions;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::documents::routes;
use ringfort_proto::documents::routes::{Table, Target};
use ringfort_proto::kv::bucket::Kind;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::telemetry::Operation;

/// The response header that contains the version of the routing table used for the request.
const TABLE_VERSION_HEADER: HeaderName = HeaderName::from_static("ringfort-routes");
const ROUTED_PATH: &str = "/d/{*path}";
const TABLE_VERSION_PATH: &str = "/v1/routes/versions/{number}";

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                ROUTED_PATH,
                Need::ReadValues,
                "Resolve a path to a redirect, a value or a file",
                route_device_request,
            )
            .with_operation(Operation::Get)
            .accessing(AccessedData::CheckedByHandler)
            .described(describe_routed_read),
            Route::post(
                ROUTED_PATH,
                Need::WriteValues,
                "Redirect a POST according to the routing table",
                route_device_request,
            )
            .without_write_quota()
            .accessing(AccessedData::CheckedByHandler)
            .described(describe_redirect)
            .without_body(),
            Route::put(
                ROUTED_PATH,
                Need::WriteValues,
                "Redirect a PUT according to the routing table",
                route_device_request,
            )
            .without_write_quota()
            .accessing(AccessedData::CheckedByHandler)
            .described(describe_redirect)
            .without_body(),
            Route::get(
                "/v1/routes",
                Need::ReadRoutes,
                "Get the routing table",
                documents::read,
            )
            .described(documents::describe_read),
            Route::put(
                "/v1/routes",
                Need::Routes,
                "Replace the routing table, now or later",
                documents::write,
            )
            .described(describe_table_write),
            Route::get(
                "/v1/routes/try",
                Need::ReadRoutes,
                "Test which routing rule matches a path",
                show_matching_rule,
            )
            .described(describe_rule_test),
            Route::get(
                "/v1/routes/versions",
                Need::ReadRoutes,
                "List routing table versions",
                documents::list_versions,
            )
            .described(documents::describe_versions),
            Route::get(
                TABLE_VERSION_PATH,
                Need::ReadRoutes,
                "Get one version of the routing table",
                documents::read_version,
            )
            .described(documents::describe_version),
            Route::delete(
                TABLE_VERSION_PATH,
                Need::Routes,
                "Cancel a staged routing table",
                documents::cancel_version,
            )
            .described(documents::describe_cancel),
            Route::get(
                "/v1/routes/diff",
                Need::ReadRoutes,
                "Compare two routing table versions",
                documents::diff,
            )
            .described(documents::describe_diff),
        ],
        path_parameters: vec![
            parameter::path(
                "number",
                "The version",
                ParameterType::IntegerAtLeast(1),
                "43",
            ),
            parameter::path(
                "path",
                "The path to match against the routing rules",
                ParameterType::Text,
                "stations/EDDF",
            ),
        ],
    }
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RouteTrial")]
pub struct RouteTestResult {
    pub path: String,
    /// The version of the routing table that was used.
    pub version: Option<u64>,
    pub rule: Option<MatchedRule>,
    /// The URL to which the path redirects, if the rule is a redirect.
    #[serde(rename = "location")]
    pub redirect_url: Option<String>,
    /// The bucket that the path maps to, if the rule is not a redirect.
    pub bucket: Option<String>,
    pub key: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct MatchedRule {
    /// The rule's position in the routing table, counted from 1.
    pub number: usize,
    #[serde(rename = "path")]
    pub path_pattern: String,
    /// The rule's target: a URL or a bucket.
    #[serde(rename = "to")]
    pub target: String,
}

/// Resolves a `/d/` path through the routing table, and responds with a redirect, a value or a
/// file.
async fn route_device_request(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let raw_path = uri.path().strip_prefix("/d").unwrap_or_default();
    let path = path::percent_decode(raw_path)?;
    let no_table_error = || not_found("no_route", "this cluster has no routing table in force");
    let (table_version, table) = node
        .documents
        .current_routing_table()
        .await?
        .ok_or_else(no_table_error)?;

    let response_future = async {
        match resolve_target(&table, &path, raw_path)? {
            Target::Redirect(url) => redirect_response(url, &uri),
            Target::Value { .. } if !method.is_safe() => Err(Problem::unprocessable(
                "unsuitable",
                "this path leads to a bucket, which a route only reads; write to it below /v1/kv or /v1/files",
            )),
            Target::Value { bucket, key }
                if !caller.may_access(
                    Need::ReadValues,
                    &bucket,
                    fleet::AccessTarget::Key(&key),
                ) =>
            {
                Err(caller.outside_areas_error("this path leads outside").into())
            }
            Target::Value { bucket, key } => {
                let key = Key::new(key).map_err(NodeError::from)?;
                read_from_bucket(&node, caller, &bucket, key, method, headers).await
            }
        }
    };

    // Label the request with its rule's target, so that the request statistics count each target
    // separately.
    let target_label = table
        .find_rule(&path)
        .map(|(_, rule)| format!("(target {})", rule.redacted_target()))
        .unwrap_or_default();
    let outcome_override = OutcomeOverride {
        detail: target_label,
        ..OutcomeOverride::default()
    };

    let mut response = (Extension(outcome_override), response_future.await).into_response();
    response
        .headers_mut()
        .insert(TABLE_VERSION_HEADER, table_version.into());
    Ok(response)
}

/// Builds a 307 redirect to `url`, keeping the query string of the request.
fn redirect_response(url: String, request_uri: &Uri) -> Result<Response, Problem> {
    let url = match request_uri.query() {
        Some(query) => format!("{url}?{query}"),
        None => url,
    };
    let location = header::HeaderValue::from_bytes(url.as_bytes())
        .map_err(|_invalid| Problem::bad_parameter("the query is not plain text"))?;
    Ok((
        StatusCode::TEMPORARY_REDIRECT,
        [(header::LOCATION, location)],
    )
        .into_response())
}

/// Serves the file or the value that a routing rule points to.
async fn read_from_bucket(
    node: &Node,
    caller: Caller,
    bucket: &str,
    key: Key,
    method: Method,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let is_file_bucket = node
        .control
        .view_with_bucket(bucket)
        .await?
        .bucket_of_any_kind(bucket)?
        .definition
        .kind
        == Kind::File;
    if is_file_bucket {
        let file = node.files.bucket(bucket).await?.file(key);
        let request = FileRequest {
            node: node.clone(),
            caller,
            file,
            method,
            headers,
        };
        return Box::pin(request.respond_now()).await;
    }

    ringfort_http::reach::check_raw_access(node, &caller, Need::ReadValues, bucket)?;
    let value = node
        .kv
        .get(bucket, &key, ReadOptions::default())
        .await?
        .ok_or_else(value::no_such_key_error)?;

    // Include the bucket and the key in the ETag. A new routing table may point this path at
    // another key whose `value_etag` is the same. With `value_etag` alone, a client would then
    // wrongly reuse its cached copy.
    let value_etag = value.object.etag(value.now_ms);
    let hash = checksum::sha256_16(&[
        value_etag.as_bytes(),
        bucket.as_bytes(),
        b"/",
        key.as_bytes(),
    ]);
    value::read_response_with_etag(&value, &headers, &format!("\"{}\"", codec::hex(&hash)))
}

fn resolve_target(table: &Table, path: &[u8], raw_path: &str) -> Result<Target, Problem> {
    let (_, rule) = table
        .find_rule(path)
        .ok_or_else(|| not_found("no_route", "no rule of the routing table fits this path"))?;
    rule.target(raw_path).ok_or_else(|| {
        Problem::bad_request(
            "bad_path",
            "a path that is redirected may not have `.` or `..` as a segment",
        )
    })
}

/// Reports which rule matches a path, and what the rule's target is. Does not read the target.
async fn show_matching_rule(
    State(node): State<Node>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<RouteTestResult>, Problem> {
    let query = parameter::parse(&uri, RULE_TEST_PARAMETERS)?;
    let path = query.text("path")?.unwrap_or("/");
    if !path.starts_with('/') {
        return Err(Problem::bad_parameter(
            "`path` is what follows /d, such as /stations/EDDF",
        ));
    }

    let version = node
        .documents
        .effective_version(
            &caller,
            routes::DOCUMENT_NAME,
            documents::parse_time_parameter(&query, "at")?,
        )
        .await?
        .version;
    let table = match version
        .as_ref()
        .and_then(|version| version.content.as_ref())
    {
        Some(content) => node.documents.parse_routing_table(content).await?,
        None => Table::default(),
    };

    let decoded_path = routes::percent_decode(path);
    let rule = table.find_rule(&decoded_path);
    let target = if rule.is_some() {
        Some(resolve_target(&table, &decoded_path, path)?)
    } else {
        None
    };
    let (redirect_url, bucket, key) = match target {
        Some(Target::Redirect(url)) => (Some(url), None, None),
        Some(Target::Value { bucket, key }) => (
            None,
            Some(bucket),
            Some(String::from_utf8_lossy(&key).into_owned()),
        ),
        None => (None, None, None),
    };

    let rule = rule.map(|(number, rule)| MatchedRule {
        number,
        path_pattern: rule.path.clone(),
        target: rule.to.clone(),
    });
    let version = version.map(|version| version.number);
    Ok(Json(RouteTestResult {
        path: path.to_owned(),
        version,
        rule,
        redirect_url,
        bucket,
        key,
    }))
}

fn describe_table_write() -> OperationSpec {
    let example = json!({ "rules": [{ "path": "/stations/*", "to": "bucket:stations" }] });
    documents::describe_write().json_body::<routes::RoutingTable>(example)
}

fn describe_routed_read() -> OperationSpec {
    ranges::add_to_spec(OperationSpec::default()).with_responses(&[
        response::stored_value(
            200,
            "The value or file from the rule's bucket. `Ringfort-Routes` names the table's version",
        ),
        response::json::<Siblings>(300, "Several concurrent values"),
        response::empty(304, "The value still matches `If-None-Match`"),
        response::empty(
            307,
            "`Location` is the rule's URL with the request's path and query",
        ),
        response::problem(400, "The path is invalid"),
        response::problem(404, "No rule matches, or there is no such bucket or value"),
        response::problem(414, "The key is longer than 1 KiB"),
    ])
}

fn describe_redirect() -> OperationSpec {
    describe::from_responses(&[
        response::empty(
            307,
            "Send the same request to `Location`. The body is not read",
        ),
        response::problem(400, "The path is invalid"),
        response::problem(404, "No rule matches"),
        response::problem(
            422,
            "The rule's target is a bucket, which routes can only read",
        ),
    ])
}

const RULE_TEST_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "path",
        "The decoded path after /d",
        ParameterType::Text,
        "/stations/EDDF",
    ),
    parameter::query(
        "at",
        "Use the table in force at this time [default: now]",
        ParameterType::TIME,
        "2026-12-18T14:05:00Z",
    ),
];

fn describe_rule_test() -> OperationSpec {
    let responses = [
        response::json::<RouteTestResult>(
            200,
            "The matching rule and its target; null if no rule matches",
        ),
        response::problem(422, "The time has no zone"),
    ];
    describe::from_responses(&responses).with_parameters(RULE_TEST_PARAMETERS)
}
