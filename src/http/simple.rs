//! Parses requests for the fast path, which serves simple requests without hyper. A request is
//! simple if it is HTTP/1.1, matches `REQUEST_PREFIXES`, has arrived in full, and has no header
//! that affects the connection or the body's framing. Everything else is left to hyper, which also
//! refuses malformed requests.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use bytes::{Buf, BytesMut};
use httparse::EMPTY_HEADER;

use crate::framing::STORED_LINE_BYTES_MAX;
use ringfort_base::limits::HEAD_BYTES_MAX;

const REQUEST_PREFIXES: [&[u8]; 10] = [
    b"GET /v1/kv/",
    b"GET /v1/register/",
    b"PUT /v1/kv/",
    b"PATCH /v1/kv/",
    b"DELETE /v1/kv/",
    b"PUT /v1/presence/",
    b"POST /v1/queue/",
    b"GET /app/",
    b"POST /app/",
    b"PUT /app/",
];
const HEAD_END: u32 = u32::from_be_bytes(*b"\r\n\r\n");
/// The maximum number of headers in a simple request. Typical clients send fewer.
const HEADERS_MAX: usize = 24;

/// Takes the first request from the buffer if it is simple. Otherwise the buffer stays unchanged.
pub fn take_request(buffer: &mut BytesMut) -> Option<Request> {
    if !REQUEST_PREFIXES
        .iter()
        .any(|prefix| buffer.starts_with(prefix))
    {
        return None;
    }
    take_request_with_any_path(buffer)
}

/// Like [`take_request`], but accepts a `GET` with any path. This is for the web port, which serves
/// the deployed app.
pub(super) fn take_web_port_request(buffer: &mut BytesMut) -> Option<Request> {
    if buffer.starts_with(b"GET /") {
        take_request_with_any_path(buffer)
    } else {
        take_request(buffer)
    }
}

fn take_request_with_any_path(buffer: &mut BytesMut) -> Option<Request> {
    let head_len = head_length(buffer).filter(|len| *len < HEAD_BYTES_MAX)?;
    let head = Bytes::copy_from_slice(buffer.get(..head_len)?);
    let (mut request, body_len) = parse_head(&head)?;

    let body = buffer.get(head_len..)?.get(..body_len)?;
    if !body.is_empty() {
        *request.body_mut() = Body::from(Bytes::copy_from_slice(body));
    }
    buffer.advance(head_len + body_len);
    Some(request)
}

/// Returns the length of the head (the request line and headers). Returns `None` if the head is
/// incomplete or contains a bare line feed, which `httparse` would accept as a line end.
fn head_length(buffer: &[u8]) -> Option<usize> {
    let mut last_four_bytes = 0_u32;
    let mut rest = buffer;
    while let [byte, remaining @ ..] = rest {
        (last_four_bytes, rest) = (last_four_bytes << 8 | u32::from(*byte), remaining);
        if last_four_bytes == HEAD_END {
            return Some(buffer.len() - rest.len());
        }
        if *byte == b'\n' && last_four_bytes & 0xffff != HEAD_END & 0xffff {
            return None;
        }
    }
    None
}

/// Parses a head. Returns the request without its body, and the length of the body.
fn parse_head(head: &Bytes) -> Option<(Request, usize)> {
    let mut header_buffer = [EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut header_buffer);
    if !parsed.parse(head).ok()?.is_complete() || parsed.version != Some(1) {
        return None;
    }

    let mut request = Request::new(Body::empty());
    *request.method_mut() = Method::from_bytes(parsed.method?.as_bytes()).ok()?;
    *request.uri_mut() = Uri::from_maybe_shared(head.slice_ref(parsed.path?.as_bytes())).ok()?;

    let mut headers = HeaderMap::with_capacity(parsed.headers.len());
    let mut body_len = None;
    for raw_header in parsed.headers {
        let name = HeaderName::from_bytes(raw_header.name.as_bytes()).ok()?;
        if name == header::CONTENT_LENGTH {
            let is_number =
                !raw_header.value.is_empty() && raw_header.value.iter().all(u8::is_ascii_digit);
            if !is_number {
                return None;
            }
            let length = std::str::from_utf8(raw_header.value).ok()?.parse().ok()?;

            // Leave the fast path if the `Content-Length` header line is too long, so that the
            // `framing` module can refuse the request.
            let line = head.get(raw_header.name.as_ptr().addr() - head.as_ptr().addr()..)?;
            let is_line_short = line
                .iter()
                .take(STORED_LINE_BYTES_MAX)
                .any(|byte| *byte == b'\n');
            if !is_line_short || body_len.replace(length).is_some() {
                return None;
            }
        } else if name == header::CONNECTION && raw_header.value.eq_ignore_ascii_case(b"keep-alive")
        {
            // Keep-alive is the default of HTTP/1.1, so this header changes nothing.
        } else if affects_connection(&name) {
            return None;
        }
        headers.append(
            name,
            HeaderValue::from_maybe_shared(head.slice_ref(raw_header.value)).ok()?,
        );
    }

    *request.headers_mut() = headers;
    Some((request, body_len.unwrap_or(0)))
}

/// Whether a header affects the connection or the body's framing.
fn affects_connection(name: &HeaderName) -> bool {
    [
        header::CONNECTION,
        header::TRANSFER_ENCODING,
        header::EXPECT,
        header::UPGRADE,
        header::TE,
        header::TRAILER,
    ]
    .contains(name)
}

#[cfg(test)]
mod tests {
    use axum::body::HttpBody;
    use bytes::BytesMut;

    use super::take_request;

    const GET_REQUEST: &str =
        "GET /v1/kv/b/k?r=2 HTTP/1.1\r\nHost: a\r\nConnection: keep-alive\r\n\r\n";
    const PUT_REQUEST: &str = "PUT /v1/kv/b/k HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc";

    #[test]
    fn simple_requests_are_taken_one_after_another() {
        let mut buffer = BytesMut::from(format!("{GET_REQUEST}{PUT_REQUEST}GET /v1").as_str());
        let get_request = take_request(&mut buffer).unwrap();
        assert_eq!(
            (
                get_request.method().as_str(),
                get_request.uri().path(),
                get_request.uri().query()
            ),
            ("GET", "/v1/kv/b/k", Some("r=2"))
        );
        assert_eq!(
            (
                get_request.headers()["host"].as_bytes(),
                get_request.body().size_hint().exact()
            ),
            (&b"a"[..], Some(0))
        );
        assert_eq!(
            take_request(&mut buffer)
                .unwrap()
                .body()
                .size_hint()
                .exact(),
            Some(3)
        );
        assert!(take_request(&mut buffer).is_none());
        assert!(buffer == "GET /v1");
    }

    #[test]
    fn other_requests_leave_the_buffer_unchanged() {
        for request_text in [
            PUT_REQUEST.trim_end_matches('c').to_owned(),
            GET_REQUEST.replace("/v1/kv", "/v1/kw"),
            GET_REQUEST.replace("HTTP/1.1", "HTTP/1.0"),
            GET_REQUEST.replace("Host: a\r\n", "Host: a\n"),
            GET_REQUEST.replace("Host: a", "Host : a"),
            GET_REQUEST.replace("Host: a", " Host: a"),
            GET_REQUEST.replace("keep-alive", "close"),
            GET_REQUEST.replace("Connection: keep-alive", "Transfer-Encoding: chunked"),
            GET_REQUEST.replace("Connection: keep-alive", "Transfer-Encoding: keep-alive"),
            GET_REQUEST.replace("Connection: keep-alive", "Expect: 100-continue"),
            GET_REQUEST.replace("/b/k", "/b/\u{1}"),
            PUT_REQUEST.replace("length: 3", "length: +3"),
            PUT_REQUEST.replace("host: a", "content-length: 3"),
            format!("\r\n{GET_REQUEST}"),
            GET_REQUEST.replace("Host: a", &"x: y\r\n".repeat(100)),
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(),
        ] {
            let mut buffer = BytesMut::from(request_text.as_str());
            assert!(take_request(&mut buffer).is_none(), "{request_text:?}");
            assert!(buffer == request_text.as_str(), "{request_text:?}");
        }
    }
}
