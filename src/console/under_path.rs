//! The console behind a proxy that serves it under a path such as `/store/`, and says so in
//! `X-Forwarded-Prefix`: addresses in pages, in their live parts and in redirects begin with that
//! path.

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::{HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;

const HEADER: &str = "x-forwarded-prefix";

/// Passes a request on, and leads the addresses of its answer back to the proxy.
pub async fn add_prefix(request: Request, next: Next) -> Response {
    let prefix = prefix_of(request.headers());
    let response = next.run(request).await;
    let Some(prefix) = prefix else {
        return response;
    };
    let (mut parts, body) = response.into_parts();
    if let Some(location) = parts
        .headers
        .get(header::LOCATION)
        .and_then(|to| under(&prefix, to))
    {
        parts.headers.insert(header::LOCATION, location);
    }
    let media_type = parts
        .headers
        .get(header::CONTENT_TYPE)
        .map_or(&b""[..], HeaderValue::as_bytes);
    if ![&b"text/html"[..], b"text/event-stream"]
        .iter()
        .any(|text| media_type.starts_with(text))
    {
        return Response::from_parts(parts, body);
    }
    parts.headers.remove(header::CONTENT_LENGTH);
    let body = body.map_frame(move |frame| frame.map_data(|data| in_text(&prefix, &data)));
    Response::from_parts(parts, Body::new(body))
}

pub(crate) fn prefix_of(headers: &HeaderMap) -> Option<String> {
    headers.get(HEADER).and_then(prefix)
}

/// `/store` of a header that has nothing else than a path in it.
fn prefix(value: &HeaderValue) -> Option<String> {
    let path = value.to_str().ok()?.trim_end_matches('/');
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte));
    (path.starts_with('/') && !path.contains("//") && is_plain).then(|| path.to_owned())
}

/// A page that is come back to after a form has the path already.
fn under(prefix: &str, to: &HeaderValue) -> Option<HeaderValue> {
    let to = to
        .to_str()
        .ok()
        .filter(|to| to.starts_with('/') && !to.starts_with(&format!("{prefix}/")))?;
    HeaderValue::try_from(format!("{prefix}{to}").into_bytes()).ok()
}

/// Prefixes the addresses in tags. Text and the values of fields are the user's data, which a form
/// would save altered.
fn in_text(prefix: &str, data: &Bytes) -> Bytes {
    let mut html = String::with_capacity(data.len());
    let mut is_in_tag = false;
    let text = String::from_utf8_lossy(data);
    let mut offset = 0;

    for piece in text.split_inclusive("=\"/") {
        html.push_str(piece);
        offset += piece.len();
        // Templates escape angle brackets everywhere else.
        if let Some(bracket) = piece.rmatches(['<', '>']).next() {
            is_in_tag = bracket == "<";
        }

        let Some(before) = piece.strip_suffix("=\"/") else {
            break;
        };
        let is_data = [" value", " placeholder"]
            .iter()
            .any(|name| before.ends_with(name));
        // After a refusal, the form has the address that the browser has sent, with the prefix.
        let rest = text.get(offset..).unwrap_or_default();
        let has_prefix = rest
            .strip_prefix(prefix.trim_start_matches('/'))
            .is_some_and(|path| path.starts_with('/'));
        let is_return_address = before.ends_with("name=\"next\" value") && !has_prefix;
        if is_in_tag && (!is_data || is_return_address) {
            html.insert_str(html.len() - 1, prefix);
        }
    }
    html.into()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::{in_text, prefix, under};

    #[test]
    fn a_return_address_that_was_submitted_gets_no_second_prefix() {
        let field = |path: &str| format!("<input name=\"next\" value=\"{path}\">");
        for path in ["/data", "/store/data"] {
            assert_eq!(in_text("/store", &field(path).into()), field("/store/data"));
        }
    }

    #[test]
    fn only_a_path_is_put_before_addresses_and_only_once() {
        let of = |text: &'static str| prefix(&HeaderValue::from_static(text));
        assert_eq!(
            (of("/store/").as_deref(), of("/a/b").as_deref()),
            (Some("/store"), Some("/a/b"))
        );
        for bad in [
            "",
            "/",
            "store",
            "//elsewhere.example",
            "/\"><script>",
            "/a b",
        ] {
            assert_eq!(of(bad), None, "{bad}");
        }
        let to = |text: &'static str| under("/store", &HeaderValue::from_static(text));
        assert_eq!(to("/data"), Some(HeaderValue::from_static("/store/data")));
        assert_eq!(
            (to("/store/data"), to("https://elsewhere.example/")),
            (None, None)
        );
        assert_eq!(
            in_text("/s", &"<a href=\"/\">a=/b</a>".into()),
            "<a href=\"/s/\">a=/b</a>"
        );
    }
}
