//! Decides which bytes a `GET` with `Range` and `If-Range` gets (RFC 9110 §13.1.5 and §14). A
//! server may ignore a range, and this one does so for several ranges, other units and invalid
//! syntax.

use std::ops::Range;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::problem::Problem;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    Whole,
    /// Not empty, and within the size.
    Part(Range<u64>),
    Unsatisfiable,
}

/// The gate has removed `Range` from a `HEAD` request.
pub fn wanted(request: &HeaderMap, etag: &[u8], size: u64) -> Wanted {
    let mut ranges = request.get_all(header::RANGE).iter();
    let Some(range) = ranges.next().filter(|_| ranges.next().is_none()) else {
        return Wanted::Whole;
    };
    // The comparison is strong. A date never fits, because no answer has `Last-Modified`.
    if request
        .get_all(header::IF_RANGE)
        .iter()
        .any(|known| known.as_bytes() != etag)
    {
        return Wanted::Whole;
    }
    range
        .to_str()
        .ok()
        .and_then(|text| parse(text, size))
        .unwrap_or(Wanted::Whole)
}

fn parse(text: &str, size: u64) -> Option<Wanted> {
    let (_, list) = text
        .split_once('=')
        .filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    let mut ranges = list
        .split(',')
        .map(str::trim)
        .filter(|range| !range.is_empty());
    let range = ranges.next().filter(|_| ranges.next().is_none())?;
    let bytes = match range.split_once('-')? {
        // This is satisfiable, but no `Content-Range` can describe it.
        ("", length) if size == 0 && number(length)? > 0 => return None,
        ("", length) => size.saturating_sub(number(length)?)..size,
        (first, "") => number(first)?..size,
        (first, last) if number(last)? < number(first)? => return None,
        (first, last) => number(first)?..number(last)?.saturating_add(1).min(size),
    };
    Some(if bytes.is_empty() {
        Wanted::Unsatisfiable
    } else {
        Wanted::Part(bytes)
    })
}

/// A position may have any number of digits.
fn number(text: &str) -> Option<u64> {
    (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| text.parse().unwrap_or(u64::MAX))
}

pub fn advertise(response: &mut Response) {
    response.headers_mut().insert(
        header::ACCEPT_RANGES,
        const { HeaderValue::from_static("bytes") },
    );
}

/// Turns a response whose body has only these bytes into a 206.
pub fn mark_partial(response: &mut Response, bytes: &Range<u64>, size: u64) {
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    let range = HeaderValue::try_from(format!("bytes {}-{}/{size}", bytes.start, bytes.end - 1));
    response
        .headers_mut()
        .extend(range.map(|range| (header::CONTENT_RANGE, range)));
}

pub fn unsatisfiable(size: u64) -> Response {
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
    use super::Wanted::{Part, Unsatisfiable, Whole};
    use super::parse;

    #[test]
    fn a_range_is_read_as_rfc_9110_says() {
        for (text, size, wanted) in [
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
            assert_eq!(parse(text, size).unwrap_or(Whole), wanted, "{text}");
        }
    }
}
