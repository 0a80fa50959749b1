//! Checks whether a client already has the version that an ETag names.

use axum::http::{HeaderMap, header};

/// Whether `If-Match` is given and names only other versions; compared strongly (RFC 9110 §13.1.1).
pub fn is_excluded(request: &HeaderMap, etag: &[u8]) -> bool {
    let lists = request.get_all(header::IF_MATCH).iter();
    let mut wanted = lists
        .flat_map(|list| list.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii);
    request.contains_key(header::IF_MATCH) && !wanted.any(|wanted| wanted == b"*" || wanted == etag)
}

/// Whether `If-None-Match`, a list or `*`, names this ETag; compared weakly (RFC 9110 §13.1.2).
pub fn is_known(request: &HeaderMap, etag: &[u8]) -> bool {
    let fits =
        |known: &str| known == "*" || known.strip_prefix("W/").unwrap_or(known).as_bytes() == etag;
    let lists = request
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|list| list.to_str().ok());
    lists
        .flat_map(|list| list.split(','))
        .any(|known| fits(known.trim()))
}
