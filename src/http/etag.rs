//! Evaluates the conditional headers `If-Match` and `If-None-Match` against an ETag.

use axum::http::{HeaderMap, header};

/// Whether `If-Match` is present and names neither this ETag nor `*`. The comparison is strong (RFC
/// 9110 §13.1.1).
pub fn fails_if_match(headers: &HeaderMap, etag: &[u8]) -> bool {
    let header_values = headers.get_all(header::IF_MATCH).iter();
    let mut tags = header_values
        .flat_map(|list| list.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii);
    headers.contains_key(header::IF_MATCH) && !tags.any(|tag| tag == b"*" || tag == etag)
}

/// Whether `If-None-Match` is `*` or lists this ETag. The comparison is weak (RFC 9110 §13.1.2).
pub fn matches_if_none_match(headers: &HeaderMap, etag: &[u8]) -> bool {
    let is_match =
        |tag: &str| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag).as_bytes() == etag;
    let header_values = headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|list| list.to_str().ok());
    header_values
        .flat_map(|list| list.split(','))
        .any(|tag| is_match(tag.trim()))
}
