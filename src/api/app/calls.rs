//! `/app/…` passes an HTTP request to the `fetch` handler of the deployed JavaScript app.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::served;
use crate::describe::{self, OperationSpec, response};
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, ParameterType};
use crate::refusal::not_found;
use crate::value;
use ringfort_apps::call::{CallError, DEVICE_BAN_DURATION};
use ringfort_apps::content_coding::{self, CodingError};
use ringfort_apps::served::{MayHaveWritten, ServedBody};
use ringfort_http::path::APP_PREFIX;
use ringfort_http::problem::Problem;
use ringfort_http::reach::AccessedData;
use ringfort_http::route::Route;
use ringfort_http::web::PageCsp;
use ringfort_http::{body, host, long_poll, peer};
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const WILDCARD_PATH: &str = "/app/{*path}";
/// The app's root is routed both as `/app/` (`APP_PREFIX`) and as `/app`. Both are needed, because
/// a JavaScript router with the base path `/app` serves its root page without the trailing slash.
const ROOT_WITHOUT_SLASH: &str = "/app";

pub(crate) fn routes() -> Routes {
    const SUMMARY: &str = "Call the app, as a device of its fleets or with the scope data";
    let mut endpoints = Vec::new();
    for path in [WILDCARD_PATH, APP_PREFIX, ROOT_WITHOUT_SLASH] {
        for route_constructor in [
            Route::get,
            Route::post,
            Route::put,
            Route::patch,
            Route::delete,
        ] {
            let route = route_constructor(path, Need::AnyValues, SUMMARY, call_app)
                .accessing(AccessedData::CheckedByHandler)
                .with_direct_handler(|node, request| Box::pin(call_app(State(node), request)));
            let has_body = !["GET", "DELETE"].contains(&route.method);
            endpoints.push(route.described(if has_body {
                || describe_call().value_body()
            } else {
                describe_call
            }));
        }
    }

    Routes {
        endpoints,
        path_parameters: vec![parameter::path(
            "path",
            "Any path; the app decides what it means",
            ParameterType::KEY,
            "readings",
        )],
    }
}

fn describe_call() -> OperationSpec {
    describe::from_responses(&[
        response::stored_value(200, "The app's response, which may have any status"),
        response::problem(404, "The cluster has no app with code"),
        response::problem(408, "The body came too slowly"),
        response::problem(413, "The body is larger than the manifest allows"),
        response::problem(415, "The body is compressed, but not with gzip or deflate"),
        response::problem(500, "The handler threw or broke a limit"),
        response::problem(504, "Whether the handler has finished is unknown"),
        response::problem(507, "The handler hit a full disk or change log"),
    ])
}

async fn call_app(State(node): State<Node>, request: Request) -> Response {
    start_call(node, request).await.into_response()
}

/// Authorizes the request, reads its body and enqueues the call to the app's handler. Returns a
/// placeholder, which the HTTP layer replaces with the handler's response.
async fn start_call(node: Node, request: Request) -> Result<Response, Problem> {
    let (mut parts, body) = request.into_parts();
    let caller: Caller = parts.extensions.remove().ok_or(NodeError::Unconfirmed)?;

    let mut authorization = node.app.authorize(&caller, &parts);
    if matches!(authorization, Err(CallError::NotRunning)) {
        authorization = Box::pin(node.app.wait_until_running())
            .await
            .and_then(|()| node.app.authorize(&caller, &parts));
    }
    let body_bytes_max = authorization.map_err(call_error_to_problem)?;

    let encoded_body = body::read_all(&node, &parts.headers, body, body_bytes_max).await?;
    let body = content_coding::decode(&mut parts.headers, encoded_body.bytes, body_bytes_max)
        .map_err(|error| coding_error_to_problem(&error, body_bytes_max))?;

    // Only a request to the web port, which serves the app's pages to browsers, carries a
    // Content-Security-Policy (`PageCsp`).
    let page_csp = parts.extensions.remove::<PageCsp>();
    // On the web port, prefer the configured public origin. Otherwise the app's redirects would
    // bypass a proxy in front of the node.
    let public_origin = if page_csp.is_some() {
        node.configuration.current().web.url.clone()
    } else {
        None
    };
    let url = public_origin.unwrap_or_else(|| host::request_origin(&node, &parts))
        + parts
            .uri
            .path_and_query()
            .map_or(APP_PREFIX, |path| path.as_str());

    // The app receives only the claims of a device's JWT, without the signature, so that the app
    // cannot impersonate the device.
    let token = if caller.device.is_some() {
        peer::token(&parts.headers)
    } else {
        None
    };
    let claims = token
        .as_ref()
        .and_then(|token| token.split('.').nth(1))
        .unwrap_or_default();

    let pending_response = node
        .app
        .fetch(&caller, &parts, url, body, claims)
        .map_err(call_error_to_problem)?;

    // The node limits its concurrent requests with admission slots. Release this request's slot
    // before waiting, so that a slow app cannot starve key-value requests.
    Ok(long_poll::respond_without_slot(Box::pin(async move {
        let mut response = match pending_response.await {
            Ok(response) => response,
            Err(error) => return call_error_to_problem(error).into_response(),
        };

        if let Some(body) = response.extensions_mut().remove::<ServedBody>() {
            let is_read_only =
                parts.method.is_safe() && response.extensions().get::<MayHaveWritten>().is_none();
            let result = Box::pin(served::respond(
                node,
                caller,
                parts,
                body,
                response.headers(),
            ))
            .await;
            return match result {
                Err(problem) if !is_read_only => {
                    served::with_unknown_outcome(problem).into_response()
                }
                result => result.into_response(),
            };
        }

        // Forbid browsers to execute the response, except on the web port. On the other ports, the
        // app shares its origin with the admin console, so a script could use an admin's session.
        match page_csp {
            Some(PageCsp(policy)) => {
                response
                    .headers_mut()
                    .entry(header::CONTENT_SECURITY_POLICY)
                    .or_insert(policy);
            }
            None => value::forbid_execution(response.headers_mut()),
        }
        response.map(Body::from)
    })))
}

fn coding_error_to_problem(error: &CodingError, body_bytes_max: usize) -> Problem {
    let detail = format!("the body cannot be read: {error}; nothing was changed");
    match error {
        CodingError::TooLarge => body::too_large_error(body_bytes_max),
        CodingError::Unsupported(_) => {
            Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "bad_encoding", detail)
        }
        CodingError::Damaged(_) => Problem::bad_request("bad_encoding", detail),
    }
}

/// Converts a failed call to an HTTP error response. The response omits the app's error text, which
/// may quote another device's data.
fn call_error_to_problem(error: CallError) -> Problem {
    let with_retry_after = |problem| Problem {
        retry_after_s: Some(1),
        ..problem
    };
    let unavailable_problem = |reason: &str| {
        let problem = Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "app_unavailable",
            format!("{reason}; nothing was changed; try again"),
        );
        Problem {
            outcome: Some("failed"),
            ..with_retry_after(problem)
        }
    };
    let unknown_outcome_problem = |status, code, reason: &str| Problem {
        outcome: Some("unknown"),
        ..Problem::new(
            status,
            code,
            format!("{reason}; what it had written until then stays"),
        )
    };

    match error {
        CallError::Refused(error) => (*error).into(),
        CallError::NoApp => not_found("no_app", "this cluster has no app that answers requests"),
        CallError::NotRunning => unavailable_problem("the app does not run on this machine yet"),
        CallError::Busy | CallError::RetryNeeded | CallError::SpeculativeFailure(_) => {
            unavailable_problem("the app has too many calls")
        }
        CallError::DeviceBanned => {
            let detail =
                "an earlier call of this client broke a limit of the app; nothing was changed";
            Problem {
                retry_after_s: DEVICE_BAN_DURATION.as_secs().try_into().ok(),
                ..Problem::new(StatusCode::TOO_MANY_REQUESTS, "share_used_up", detail)
            }
        }
        CallError::Interrupted => unavailable_problem("the app's process ended"),
        CallError::CodeFailed(_) | CallError::NestedRequestFailed { status: 500 } => {
            unknown_outcome_problem(
                StatusCode::INTERNAL_SERVER_ERROR,
                "app_failed",
                "the app failed, and `ringfort app logs` says why",
            )
        }
        CallError::OutcomeUnknown => unknown_outcome_problem(
            StatusCode::GATEWAY_TIMEOUT,
            "app_unfinished",
            "the app did not answer",
        ),
        CallError::NestedRequestFailed { status: 429 } => {
            with_retry_after(unknown_outcome_problem(
                StatusCode::TOO_MANY_REQUESTS,
                "app_unfinished",
                "the call met a limit, such as this client's volume",
            ))
        }
        CallError::NestedRequestFailed { status: 507 } => unknown_outcome_problem(
            StatusCode::INSUFFICIENT_STORAGE,
            "app_unfinished",
            "the app met a full disk or change log",
        ),
        CallError::NestedRequestFailed { .. } => with_retry_after(unknown_outcome_problem(
            StatusCode::GATEWAY_TIMEOUT,
            "app_unfinished",
            "the app could not reach its data or a server, or lacks a secret",
        )),
    }
}
