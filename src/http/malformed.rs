//! Adds a problem document (the JSON error body of RFC 9457) to the response to a malformed
//! request. hyper rejects such a request before any middleware runs, and its response has an empty
//! body.

use axum::http::StatusCode;

use crate::problem;
use crate::problem::Problem;
use ringfort_base::limits::HEAD_BYTES_MAX;

/// hyper's limit on the number of header fields in a request.
const HEADER_FIELDS_MAX: usize = 100;

/// Whether these bytes start a 4xx response. The first digit of the status is tested first, because
/// that test is cheap and rules out most responses.
pub(super) fn starts_with_4xx_status(response: &[u8]) -> bool {
    response.get(9) == Some(&b'4') && response.starts_with(b"HTTP/1.")
}

/// Adds a problem document to an error response that hyper generated. Returns `None` for any other
/// bytes. `has_ambiguous_framing` means that the request was rejected because its length is
/// ambiguous.
pub(super) fn add_problem_document(
    response: &[u8],
    has_ambiguous_framing: bool,
) -> Option<Vec<u8>> {
    let head = std::str::from_utf8(response)
        .ok()?
        .strip_suffix("\r\n\r\n")?;
    let (before_length, after_length) = head.split_once("\r\ncontent-length: 0")?;
    let status = StatusCode::from_bytes(head.get(9..12)?.as_bytes()).ok()?;

    let document = problem_for(status, has_ambiguous_framing)
        .to_json(&problem::new_request_id())
        .to_string();
    let new_headers = format!(
        "content-type: application/problem+json\r\ncontent-length: {}\r\nx-content-type-options: nosniff\r\n\
         cache-control: no-store",
        document.len()
    );
    Some(format!("{before_length}{after_length}\r\n{new_headers}\r\n\r\n{document}").into_bytes())
}

fn problem_for(status: StatusCode, has_ambiguous_framing: bool) -> Problem {
    let (code, cause) = match status {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => (
            "head_too_large",
            format!("the head of the request has more than {HEAD_BYTES_MAX} bytes or {HEADER_FIELDS_MAX} header fields"),
        ),
        _ if has_ambiguous_framing => (
            "bad_framing",
            "the request leaves open where it ends: it may have one Content-Length, of digits, or one Transfer-Encoding, \
             `chunked`, and its lines end with CR LF"
                .to_owned(),
        ),
        _ => ("bad_head", "the first line of the request or one of its header fields cannot be read".to_owned()),
    };
    Problem::new(
        status,
        code,
        format!("{cause}; nothing was changed, and the connection is closed"),
    )
}

#[cfg(test)]
mod tests {
    use super::{add_problem_document, starts_with_4xx_status};

    const HYPER_400_RESPONSE: &str =
        "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\ndate: today\r\n\r\n";

    #[test]
    fn hyper_error_response_gets_a_problem_document_and_keeps_its_headers() {
        assert!(starts_with_4xx_status(HYPER_400_RESPONSE.as_bytes()));
        for (response, has_ambiguous_framing, code) in [
            (HYPER_400_RESPONSE.to_owned(), false, "bad_head"),
            (HYPER_400_RESPONSE.to_owned(), true, "bad_framing"),
            (
                HYPER_400_RESPONSE.replace("400", "431"),
                false,
                "head_too_large",
            ),
        ] {
            let rewritten_response = String::from_utf8(
                add_problem_document(response.as_bytes(), has_ambiguous_framing).unwrap(),
            )
            .unwrap();
            let (head, body) = rewritten_response.split_once("\r\n\r\n").unwrap();
            let document: serde_json::Value = serde_json::from_str(body).unwrap();
            assert_eq!(document["code"], code);
            assert_eq!(document["status"].to_string(), response[9..12]);
            assert_eq!(head.matches("content-length").count(), 1);
            assert!(head.contains(&format!("content-length: {}", body.len())));
            assert!(
                head.contains("\r\nconnection: close\r\ndate: today\r\n"),
                "{head}"
            );
        }
    }

    #[test]
    fn other_responses_are_not_rewritten() {
        let handler_response = "HTTP/1.1 404 Not Found\r\ncontent-type: application/problem+json\r\ncontent-length: 2\r\n\r\n";
        for response in [
            handler_response,
            &format!("{handler_response}{{}}"),
            "HTTP/1.1 400 Bad Request\r\n",
            "",
        ] {
            assert_eq!(
                add_problem_document(response.as_bytes(), false),
                None,
                "{response}"
            );
        }
        assert!(!starts_with_4xx_status(b"HTTP/1.1 200 OK\r\n\r\n"));
        assert!(!starts_with_4xx_status(b"a value: 4"));
        assert!(!starts_with_4xx_status(b""));
    }
}
