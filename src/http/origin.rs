//! Protects against CSRF by checking that a request comes from a page of this node. The session
//! cookie proves nothing, because browsers also send it from pages of other origins. The headers
//! `Sec-Fetch-Site` and `Origin` identify the source, and no page can forge them.

use axum::http::{HeaderMap, HeaderName, Uri, header};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The media types that this node's pages send. `text/plain` is excluded: with that type, a
/// cross-site form could send JSON text without a CORS preflight.
const ALLOWED_BODY_TYPES: [&str; 3] = [
    "application/x-www-form-urlencoded",
    "multipart/form-data",
    "application/json",
];

/// Whether the browser reports that a page with the same scheme, host and port sent the request.
/// False if the request has neither `Sec-Fetch-Site` nor `Origin`.
pub(super) fn is_same_origin(headers: &HeaderMap, uri: &Uri, is_https: bool) -> bool {
    let mut fetch_sites = headers.get_all(SEC_FETCH_SITE).iter();
    if let Some(fetch_site) = fetch_sites.next() {
        return fetch_site == "same-origin" && fetch_sites.next().is_none();
    }

    let Some(origin) = unique_header_value(headers, &header::ORIGIN) else {
        return false;
    };
    let host = unique_header_value(headers, &header::HOST)
        .or_else(|| uri.authority().map(axum::http::uri::Authority::as_str));
    let scheme = if is_https { "https" } else { "http" };
    let (Some((origin_scheme, origin_host)), Some(host)) = (origin.split_once("://"), host) else {
        return false;
    };
    origin_scheme == scheme && origin_host.eq_ignore_ascii_case(host)
}

/// Whether the browser reports that a page of another origin has sent the request.
///
/// The cookie attribute `SameSite` does not replace this check, because it ignores the port. The
/// deployed app's pages differ from the console only in their port, so their requests carry the
/// console's session cookie.
pub fn is_cross_origin(headers: &HeaderMap) -> bool {
    headers
        .get_all(SEC_FETCH_SITE)
        .iter()
        .any(|fetch_site| fetch_site != "same-origin" && fetch_site != "none")
}

/// Whether the request is a top-level navigation. The response then replaces the requesting page,
/// so that page cannot read it.
pub(super) fn is_top_level_navigation(headers: &HeaderMap) -> bool {
    headers
        .get("sec-fetch-dest")
        .is_some_and(|destination| destination == "document")
}

/// Whether the request's `Content-Type` is in [`ALLOWED_BODY_TYPES`]. A request without a body may
/// omit the header.
pub(super) fn has_allowed_body_type(headers: &HeaderMap, has_body: bool) -> bool {
    let Some(value) = headers.get(header::CONTENT_TYPE) else {
        return !has_body;
    };

    let has_one_header = headers.get_all(header::CONTENT_TYPE).iter().count() == 1;
    let media_type = value
        .to_str()
        .ok()
        .and_then(|text| text.split(';').next())
        .unwrap_or_default()
        .trim();
    has_one_header
        && ALLOWED_BODY_TYPES
            .iter()
            .any(|allowed_type| media_type.eq_ignore_ascii_case(allowed_type))
}

/// Returns the redirect target after a sign-in or a theme change: `next` if it is a path on this
/// host, and `/` if not.
pub fn safe_redirect_path(next: &str) -> &str {
    let is_local = next.starts_with('/') && !next.starts_with("//");
    let has_safe_characters = next
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_local && has_safe_characters {
        next
    } else {
        "/"
    }
}

fn unique_header_value<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    values.next().is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};

    use super::{has_allowed_body_type, is_same_origin};

    fn headers(header_fields: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in header_fields {
            headers.append(
                name.parse::<HeaderName>().unwrap(),
                HeaderValue::from_str(value).unwrap(),
            );
        }
        headers
    }

    #[test]
    fn same_origin_requires_matching_scheme_host_and_port() {
        let is_accepted = |header_fields: &[(&str, &str)], is_https| {
            is_same_origin(&headers(header_fields), &Uri::from_static("/x"), is_https)
        };
        let host = ("host", "node.example:7480");
        for (header_fields, is_https) in [
            (vec![host, ("sec-fetch-site", "same-origin")], true),
            (vec![host, ("origin", "https://node.example:7480")], true),
            (vec![host, ("origin", "http://NODE.example:7480")], false),
            (
                vec![("host", "node.example"), ("origin", "https://node.example")],
                true,
            ),
        ] {
            assert!(is_accepted(&header_fields, is_https), "{header_fields:?}");
        }
        for header_fields in [
            vec![host],
            vec![host, ("sec-fetch-site", "same-site")],
            vec![host, ("sec-fetch-site", "cross-site")],
            vec![host, ("sec-fetch-site", "none")],
            vec![host, ("sec-fetch-site", "")],
            vec![
                host,
                ("sec-fetch-site", "same-origin"),
                ("sec-fetch-site", "cross-site"),
            ],
            vec![
                host,
                ("sec-fetch-site", "cross-site"),
                ("origin", "https://node.example:7480"),
            ],
            vec![host, ("origin", "http://node.example:7480")],
            vec![host, ("origin", "https://node.example")],
            vec![host, ("origin", "https://node.example:7481")],
            vec![host, ("origin", "https://evil.example")],
            vec![host, ("origin", "null")],
            vec![host, ("origin", "")],
            vec![
                host,
                ("origin", "https://node.example:7480"),
                ("origin", "https://evil.example"),
            ],
            vec![("origin", "https://node.example:7480")],
        ] {
            assert!(!is_accepted(&header_fields, true), "{header_fields:?}");
        }
        // HTTP/2 names the host in the URI.
        let uri = Uri::from_static("https://node.example:7480/x");
        assert!(is_same_origin(
            &headers(&[("origin", "https://node.example:7480")]),
            &uri,
            true
        ));
    }

    #[test]
    fn body_must_be_a_form_or_json_or_absent() {
        let is_allowed = |content_type, has_body| {
            has_allowed_body_type(&headers(&[("content-type", content_type)]), has_body)
        };
        assert!(is_allowed("application/json", true));
        assert!(is_allowed("multipart/form-data; boundary=x", true));
        assert!(is_allowed(
            "Application/X-WWW-Form-URLencoded;charset=utf-8",
            true
        ));
        assert!(has_allowed_body_type(&headers(&[]), false));
        assert!(!is_allowed("text/plain", true));
        assert!(!is_allowed("text/plain", false));
        assert!(!is_allowed("", true));
        assert!(!has_allowed_body_type(&headers(&[]), true));
        assert!(!is_allowed("text/plain; application/json", true));
        assert!(!has_allowed_body_type(
            &headers(&[
                ("content-type", "application/json"),
                ("content-type", "text/plain")
            ]),
            true
        ));
    }
}
