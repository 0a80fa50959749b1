//! Implements CORS: web pages may call the data routes if the setting `cors_origins` lists their
//! origin. No response allows credentials (cookies). A page therefore needs a bearer token, and can
//! never use the browser's console session.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};

use ringfort_node::Node;

/// Seconds for which a browser may cache a preflight.
const PREFLIGHT_MAX_AGE_S: HeaderValue = HeaderValue::from_static("600");

/// Returns the request's `Origin` header if `cors_origins` lists it. CORS applies only to the data
/// routes and to the web port, which serves the deployed app's pages.
pub(super) fn allowed_origin(
    node: &Node,
    request: &Request,
    is_web_port: bool,
) -> Option<HeaderValue> {
    let origin = request.headers().get(header::ORIGIN)?;

    let path = request.uri().path();
    let is_data_route = [
        "/v1/kv/",
        "/v1/files/",
        "/v1/changes/",
        "/v1/cache/",
        "/v1/presence/",
        "/v1/register/",
        "/v1/queue/",
        "/v1/programs/",
        "/v1/documents/",
        "/d/",
        "/app/",
    ]
    .iter()
    .any(|prefix| path.starts_with(prefix))
        || matches!(path, "/app" | "/v1/app/call" | "/v1/batch" | "/v1/nodes");
    if !is_data_route && !is_web_port {
        return None;
    }

    let matches_origin = |listed_origin: &String| {
        listed_origin
            .as_bytes()
            .eq_ignore_ascii_case(origin.as_bytes())
    };
    let is_allowed = node
        .configuration
        .current()
        .cors_origins
        .iter()
        .any(matches_origin);
    is_allowed.then(|| origin.clone())
}

/// Adds the headers that let a page from `origin` read the response body and headers.
pub(super) fn add_allow_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static("*"),
    );
    headers.append(header::VARY, HeaderValue::from_static("origin"));
}

/// Responds to a CORS preflight request from an allowed origin. `methods` lists the methods that
/// the path accepts. Returns `None` for any other request.
pub(super) fn preflight_response(
    node: &Node,
    request: &Request,
    methods: &str,
) -> Option<Response> {
    if request.method() != Method::OPTIONS
        || !request
            .headers()
            .contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
    {
        return None;
    }
    allowed_origin(node, request, false)?;

    let mut headers = HeaderMap::new();
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_str(methods).ok()?,
    );
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE_S);
    // Echo the requested headers, because the wildcard `*` would not cover `Authorization`.
    if let Some(requested_headers) = request
        .headers()
        .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
    {
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            requested_headers.clone(),
        );
    }
    Some((StatusCode::NO_CONTENT, headers).into_response())
}
