//! Selects the bytes to return for a `GET` with `Range` and `If-Range` (RFC 9110 §13.1.5 and §14).
//! A server may ignore `Range`. This server ignores a header with several ranges, a unit other than
//! bytes, or invalid syntax.

use std::ops::Range;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::problem::Problem;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedRange {
    Whole,
    /// These bytes are requested. The range is not empty, and lies within the value's size.
    Part(Range<u64>),
    Unsatisfiable,
}

/// Selects the bytes to return from a value with this ETag and size. The access middleware has
/// already removed `Range` from a `HEAD` request.
pub fn requested_range(headers: &HeaderMap, etag: &[u8], size: u64) -> RequestedRange {
    let mut ranges = headers.get_all(header::RANGE).iter();
    let (Some(range), None) = (ranges.next(), ranges.next()) else {
        return RequestedRange::Whole;
    };

    // `If-Range` uses strong ETag comparison. A date in `If-Range` never matches, because no
    // response has `Last-Modified`.
    if headers
        .get_all(header::IF_RANGE)
        .iter()
        .any(|validator| validator.as_bytes() != etag)
    {
        return RequestedRange::Whole;
    }

    range
        .to_str()
        .ok()
        .and_then(|text| parse(text, size))
        .unwrap_or(RequestedRange::Whole)
}

fn parse(text: &str, size: u64) -> Option<RequestedRange> {
    let (_, range_list) = text
        .split_once('=')
        .filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    let mut ranges = range_list
        .split(',')
        .map(str::trim)
        .filter(|range| !range.is_empty());
    let (Some(range), None) = (ranges.next(), ranges.next()) else {
        return None;
    };

    let byte_range = match range.split_once('-')? {
        // By the RFC, a suffix range (`-500`) of an empty value is satisfiable. But `Content-Range`
        // cannot describe zero bytes, so ignore the range.
        ("", length) if size == 0 && parse_position(length)? > 0 => return None,
        ("", length) => size.saturating_sub(parse_position(length)?)..size,
        (first, "") => parse_position(first)?..size,
        (first, last) if parse_position(last)? < parse_position(first)? => return None,
        (first, last) => parse_position(first)?..parse_position(last)?.saturating_add(1).min(size),
    };
    Some(if byte_range.is_empty() {
        RequestedRange::Unsatisfiable
    } else {
        RequestedRange::Part(byte_range)
    })
}

/// Parses a byte position. It may have any number of digits, so an overflow saturates.
fn parse_position(text: &str) -> Option<u64> {
    (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| text.parse().unwrap_or(u64::MAX))
}

pub fn add_accept_ranges(response: &mut Response) {
    response.headers_mut().insert(
        header::ACCEPT_RANGES,
        const { HeaderValue::from_static("bytes") },
    );
}

/// Marks a response as 206 Partial Content. Its body must hold only `byte_range` of the value.
pub fn mark_partial(response: &mut Response, byte_range: &Range<u64>, size: u64) {
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    let range = HeaderValue::try_from(format!(
        "bytes {}-{}/{size}",
        byte_range.start,
        byte_range.end - 1
    ));
    response
        .headers_mut()
        .extend(range.map(|range| (header::CONTENT_RANGE, range)));
}

pub fn unsatisfiable_response(size: u64) -> Response {
    let detail = format!("the range has none of the {size} bytes that are stored");
    let problem = Problem::new(
        StatusCode::RANGE_NOT_SATISFIABLE,
        "range_not_satisfiable",
        detail,
    );
    (
        [(header::CONTENT_RANGE, format!("bytes */{size}"))],
        problem,
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use super::RequestedRange::{Part, Unsatisfiable, Whole};
    use super::parse;

    #[test]
    fn a_range_is_parsed_according_to_rfc_9110() {
        for (text, size, expected) in [
            ("bytes=0-499", 10_000, Part(0..500)),
            ("Bytes=-500", 10_000, Part(9500..10_000)),
            ("bytes=, 9500- ,", 10_000, Part(9500..10_000)),
            ("bytes=-20", 10, Part(0..10)),
            ("bytes=9-99999999999999999999999", 10, Part(9..10)),
            ("bytes=10-", 10, Unsatisfiable),
            ("bytes=-0", 10, Unsatisfiable),
            ("bytes=0-", 0, Unsatisfiable),
            ("bytes=-1", 0, Whole),
            ("bytes=0-0,-1", 10, Whole),
            ("bytes=5-4", 10, Whole),
            ("bytes=+1-2", 10, Whole),
            ("bytes=-", 10, Whole),
            ("lines=1-2", 10, Whole),
        ] {
            assert_eq!(parse(text, size).unwrap_or(Whole), expected, "{text}");
        }
    }
}
