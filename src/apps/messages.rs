//! Converts between HTTP and the engine's messages. Apps share the console's origin and the node's connections, so some
//! headers never pass.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};

use ringfort_engine::wire::Content;

/// Tells the server's response from the node's refusal.
pub(crate) const FROM_SERVER: HeaderName = HeaderName::from_static("ringfort-server");

/// Marks a refusal that the server has caused, and not this site's set-up.
#[derive(Clone)]
pub(crate) struct ServerFailure;

/// More would take the node long to parse, and devices could not read them.
const HEADERS_MAX: usize = 128;

fn is_credential(name: &str) -> bool {
    matches!(name, "authorization" | "proxy-authorization" | "cookie" | "set-cookie")
}

/// Whether a header frames the message, or affects the connection or the whole origin.
fn is_the_nodes(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "content-length"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    ) || matches!(
        name,
        "alt-svc" | "clear-site-data" | "nel" | "report-to" | "service-worker-allowed" | "strict-transport-security"
    ) || name == "ringfort-nodes"
        || name.starts_with("access-control-")
}

pub(crate) fn headers_for_engine(headers: &HeaderMap) -> String {
    let mut text = String::with_capacity(256);
    for (name, value) in headers.iter().filter(|(name, _)| !is_credential(name.as_str())) {
        text.push_str(name.as_str());
        text.push('\n');
        text.extend(value.as_bytes().iter().copied().map(char::from));
        text.push('\n');
    }
    text
}

/// Only a server gets credentials of the app, such as a token that it has given out.
pub(crate) fn headers_of_engine(text: &str, is_for_server: bool) -> Option<HeaderMap> {
    // The node adds its own.
    let mut headers = HeaderMap::with_capacity(8);
    let mut lines = text.split_terminator('\n');
    while let Some(name) = lines.next() {
        let name = HeaderName::from_bytes(name.as_bytes()).ok().filter(|_| headers.len() < HEADERS_MAX)?;
        let value: Vec<u8> = lines.next()?.chars().map(|c| u8::try_from(c).ok()).collect::<Option<_>>()?;
        if (is_for_server || !is_credential(name.as_str())) && !is_the_nodes(name.as_str()) {
            headers.append(name, HeaderValue::try_from(value).ok()?);
        }
    }
    Some(headers)
}

/// `None` if HTTP cannot carry it.
pub(crate) fn response_of(status: u16, content: Content<'_>) -> Option<Response<Bytes>> {
    let body = if matches!(status, 204 | 205 | 304) { &[] } else { content.body };
    let mut response = Response::new(Bytes::copy_from_slice(body));
    *response.status_mut() = StatusCode::from_u16(status).ok().filter(|_| (200..600).contains(&status))?;
    *response.headers_mut() = headers_of_engine(content.headers, false)?;
    Some(response)
}

/// `None` unless it is a valid request to the API.
pub(crate) fn request_of(method: &str, path: &str, content: Content<'_>) -> Option<Request<Bytes>> {
    let mut request = Request::builder().method(method).uri(path).body(Bytes::copy_from_slice(content.body)).ok()?;
    *request.headers_mut() = headers_of_engine(content.headers, false)?;
    (path.starts_with("/v1/") && !path.contains('#')).then_some(request)
}

pub(crate) fn invalid_request() -> Response<Bytes> {
    refusal(400, "bad_request", "ctx.request needs a percent-encoded path below /v1/, and a valid method and headers")
}

pub(crate) fn refusal(status: u16, code: &str, detail: &str) -> Response<Bytes> {
    let problem = serde_json::json!({ "status": status, "code": code, "detail": detail }).to_string();
    response_of(status, Content { headers: "content-type\napplication/problem+json\n", body: problem.as_bytes() })
        .unwrap_or_default()
}
