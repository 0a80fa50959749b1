//! Converts between HTTP messages and the messages of the engine process, which runs the app's
//! code.
//!
//! The app's responses share a web origin with the admin console, and travel over connections that
//! the node manages. So this module drops the app's headers that could affect the whole origin or
//! the connection.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};

use crate::served;
use ringfort_engine::wire::Content;

/// Marks a response as coming from an external server. Error responses that the node generates lack
/// this header.
pub(crate) const FROM_EXTERNAL_SERVER_HEADER: HeaderName =
    HeaderName::from_static("ringfort-server");
/// Marks a request from the app as addressed to an external server. Such a request's path has the
/// form `server:NAME PATH`, for example `server:erp /orders`.
pub(crate) const SERVER_PATH_PREFIX: &str = "server:";

/// A response extension that blames a failed request on the external server. It is not attached if
/// the request failed because this cluster is misconfigured.
#[derive(Clone)]
pub(crate) struct ServerFailure {
    /// The error message of an outage: the server is down or overloaded, and a retry may succeed.
    /// `None` for other failures.
    pub(crate) outage_message: Option<String>,
}

/// The maximum number of headers in a message from the app. More headers would be slow to parse,
/// and too many for devices to read.
const HEADERS_MAX: usize = 128;

fn is_credential_header(name: &str) -> bool {
    matches!(
        name,
        "authorization" | "proxy-authorization" | "cookie" | "set-cookie"
    )
}

/// Whether only the node may set this header. Such headers control message framing, the connection,
/// or browser behaviour for the whole origin.
fn is_reserved_for_node(name: &str) -> bool {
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
        "alt-svc"
            | "clear-site-data"
            | "nel"
            | "report-to"
            | "service-worker-allowed"
            | "strict-transport-security"
    ) || name == "ringfort-nodes"
        || name.starts_with("access-control-")
}

/// Encodes headers for the engine, as alternating lines of name and value. Omits credentials. Also
/// omits `SERVE_HEADER`, with which only the app may ask the node to send a file or a live stream.
pub(crate) fn headers_for_engine(headers: &HeaderMap) -> String {
    let mut text = String::with_capacity(256);
    for (name, value) in headers
        .iter()
        .filter(|(name, _)| !is_credential_header(name.as_str()) && **name != served::SERVE_HEADER)
    {
        text.push_str(name.as_str());
        text.push('\n');
        text.extend(value.as_bytes().iter().copied().map(char::from));
        text.push('\n');
    }
    text
}

/// Parses the headers that the app has set. Returns `None` if they are invalid or too many.
///
/// Drops the headers that are reserved for the node. Keeps credentials only in a request to an
/// external server, which may require its own token.
pub(crate) fn headers_from_engine(text: &str, is_for_external_server: bool) -> Option<HeaderMap> {
    // Leave room for the headers that the node adds.
    let mut headers = HeaderMap::with_capacity(8);
    let mut lines = text.split_terminator('\n');
    while let Some(name) = lines.next() {
        if headers.len() >= HEADERS_MAX {
            return None;
        }

        let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
        let value: Vec<u8> = lines
            .next()?
            .chars()
            .map(|c| u8::try_from(c).ok())
            .collect::<Option<_>>()?;
        if (is_for_external_server || !is_credential_header(name.as_str()))
            && !is_reserved_for_node(name.as_str())
        {
            headers.append(name, HeaderValue::try_from(value).ok()?);
        }
    }
    Some(headers)
}

/// Builds the app's HTTP response. Returns `None` if the status or the headers are invalid.
pub(crate) fn response_from_engine(status: u16, content: Content<'_>) -> Option<Response<Bytes>> {
    if !(200..600).contains(&status) {
        return None;
    }

    let body = if matches!(status, 204 | 205 | 304) {
        &[]
    } else {
        content.body
    };

    let mut response = Response::new(Bytes::copy_from_slice(body));
    *response.status_mut() = StatusCode::from_u16(status).ok()?;
    *response.headers_mut() = headers_from_engine(content.headers, false)?;
    Some(response)
}

/// Builds a request that the app's code sends to Ringfort's API. Returns `None` unless the request
/// is valid and its path is under `/v1/`.
pub(crate) fn request_from_engine(
    method: &str,
    path: &str,
    content: Content<'_>,
) -> Option<Request<Bytes>> {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .body(Bytes::copy_from_slice(content.body))
        .ok()?;
    *request.headers_mut() = headers_from_engine(content.headers, false)?;
    (path.starts_with("/v1/") && !path.contains('#')).then_some(request)
}

pub(crate) fn invalid_request_response() -> Response<Bytes> {
    problem_response(
        400,
        "bad_request",
        "ctx.request needs a percent-encoded path below /v1/, and a valid method and headers",
    )
}

/// Builds an error response in the format `application/problem+json`.
pub(crate) fn problem_response(status: u16, code: &str, detail: &str) -> Response<Bytes> {
    let problem =
        serde_json::json!({ "status": status, "code": code, "detail": detail }).to_string();
    response_from_engine(
        status,
        Content {
            headers: "content-type\napplication/problem+json\n",
            body: problem.as_bytes(),
        },
    )
    .unwrap_or_default()
}
