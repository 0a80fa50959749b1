//! Lets a reverse proxy serve the console under a path prefix such as `/store/`. The proxy sends
//! the prefix in `X-Forwarded-Prefix`. The prefix is added to the URLs in pages, live updates and
//! redirects.

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::{HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;

const PREFIX_HEADER: &str = "x-forwarded-prefix";

/// Middleware that adds the proxy's prefix to the URLs in a response.
pub async fn add_prefix(request: Request, next: Next) -> Response {
    let prefix = forwarded_prefix(request.headers());
    let response = next.run(request).await;
    let Some(prefix) = prefix else {
        return response;
    };

    let (mut parts, body) = response.into_parts();
    if let Some(location) = parts
        .headers
        .get(header::LOCATION)
        .and_then(|location| prefix_location(&prefix, location))
    {
        parts.headers.insert(header::LOCATION, location);
    }

    let media_type = parts
        .headers
        .get(header::CONTENT_TYPE)
        .map_or(&b""[..], HeaderValue::as_bytes);
    let has_html =
        media_type.starts_with(b"text/html") || media_type.starts_with(b"text/event-stream");
    if !has_html {
        return Response::from_parts(parts, body);
    }

    parts.headers.remove(header::CONTENT_LENGTH);
    let body = body.map_frame(move |frame| frame.map_data(|data| prefix_urls(&prefix, &data)));
    Response::from_parts(parts, Body::new(body))
}

pub(crate) fn forwarded_prefix(headers: &HeaderMap) -> Option<String> {
    headers.get(PREFIX_HEADER).and_then(parse_prefix)
}

/// Parses the header as a prefix such as `/store`. Accepts only an absolute path of ASCII letters,
/// digits and `/-_.~`, without `//`.
fn parse_prefix(value: &HeaderValue) -> Option<String> {
    let path = value.to_str().ok()?.trim_end_matches('/');
    let has_only_safe_chars = path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte));
    (path.starts_with('/') && !path.contains("//") && has_only_safe_chars).then(|| path.to_owned())
}

/// Adds the prefix to a redirect's `Location`. Returns `None` if the location does not start with
/// `/`, or already has the prefix. A form's return path (its `next` field) already has it, for
/// example.
fn prefix_location(prefix: &str, location: &HeaderValue) -> Option<HeaderValue> {
    let location = location.to_str().ok().filter(|location| {
        location.starts_with('/') && !location.starts_with(&format!("{prefix}/"))
    })?;
    HeaderValue::try_from(format!("{prefix}{location}").into_bytes()).ok()
}

/// Adds the prefix to each HTML attribute value that starts with `/`. Skips the attributes `value`
/// and `placeholder`, which may hold user data that the form would save. The exception is the
/// `value` of the `next` field, which is the form's return path.
fn prefix_urls(prefix: &str, data: &Bytes) -> Bytes {
    let mut html = String::with_capacity(data.len());
    let mut is_in_tag = false;
    let text = String::from_utf8_lossy(data);
    let mut segment_end = 0;

    for segment in text.split_inclusive("=\"/") {
        html.push_str(segment);
        segment_end += segment.len();
        // Every angle bracket starts or ends a tag, because templates escape those in text.
        if let Some(bracket) = segment.rmatches(['<', '>']).next() {
            is_in_tag = bracket == "<";
        }

        let Some(text_before_url) = segment.strip_suffix("=\"/") else {
            break;
        };
        let is_value_or_placeholder = [" value", " placeholder"]
            .iter()
            .any(|attribute| text_before_url.ends_with(attribute));

        // Avoid prefixing a return path twice. A rejected form is rendered again with its submitted
        // return path, which already has the prefix.
        let text_after_slash = text.get(segment_end..).unwrap_or_default();
        let has_prefix = text_after_slash
            .strip_prefix(prefix.trim_start_matches('/'))
            .is_some_and(|path| path.starts_with('/'));
        let is_unprefixed_return_path =
            text_before_url.ends_with("name=\"next\" value") && !has_prefix;
        if is_in_tag && (!is_value_or_placeholder || is_unprefixed_return_path) {
            html.insert_str(html.len() - 1, prefix);
        }
    }
    html.into()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::{parse_prefix, prefix_location, prefix_urls};

    #[test]
    fn a_submitted_return_path_is_not_prefixed_twice() {
        let next_field_html = |path: &str| format!("<input name=\"next\" value=\"{path}\">");
        for path in ["/data", "/store/data"] {
            assert_eq!(
                prefix_urls("/store", &next_field_html(path).into()),
                next_field_html("/store/data")
            );
        }
    }

    #[test]
    fn invalid_prefixes_are_ignored_and_a_valid_prefix_is_added_once() {
        let parse = |text: &'static str| parse_prefix(&HeaderValue::from_static(text));
        assert_eq!(
            (parse("/store/").as_deref(), parse("/a/b").as_deref()),
            (Some("/store"), Some("/a/b"))
        );
        for invalid_prefix in [
            "",
            "/",
            "store",
            "//elsewhere.example",
            "/\"><script>",
            "/a b",
        ] {
            assert_eq!(parse(invalid_prefix), None, "{invalid_prefix}");
        }
        let prefixed_redirect =
            |text: &'static str| prefix_location("/store", &HeaderValue::from_static(text));
        assert_eq!(
            prefixed_redirect("/data"),
            Some(HeaderValue::from_static("/store/data"))
        );
        assert_eq!(
            (
                prefixed_redirect("/store/data"),
                prefixed_redirect("https://elsewhere.example/")
            ),
            (None, None)
        );
        assert_eq!(
            prefix_urls("/s", &"<a href=\"/\">a=/b</a>".into()),
            "<a href=\"/s/\">a=/b</a>"
        );
    }
}
