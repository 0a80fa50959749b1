//! Adds the usual problem document to the response for a malformed request. hyper rejects those
//! before the gate, with an empty body.

use axum::http::StatusCode;

use crate::problem;
use crate::problem::Problem;
use ringfort_base::limits::HEAD_BYTES_MAX;

/// hyper's limit on header fields.
const FIELDS_MAX: usize = 100;

/// Whether these bytes start a 4xx response. For most output it checks only one byte.
pub(super) fn may_be_refusal(response: &[u8]) -> bool {
    response.get(9) == Some(&b'4') && response.starts_with(b"HTTP/1.")
}

/// Adds a problem document to hyper's own refusal, and returns `None` for any other bytes.
/// `is_ambiguous` is whether `framing` has corrupted the request.
pub(super) fn explain(response: &[u8], is_ambiguous: bool) -> Option<Vec<u8>> {
    let head = std::str::from_utf8(response)
        .ok()?
        .strip_suffix("\r\n\r\n")?;
    let (before_length, after_length) = head.split_once("\r\ncontent-length: 0")?;
    let status = StatusCode::from_bytes(head.get(9..12)?.as_bytes()).ok()?;

    let document = problem_for(status, is_ambiguous)
        .document(&problem::request_id())
        .to_string();
    let fields = format!(
        "content-type: application/problem+json\r\ncontent-length: {}\r\nx-content-type-options: nosniff\r\n\
         cache-control: no-store",
        document.len()
    );
    Some(format!("{before_length}{after_length}\r\n{fields}\r\n\r\n{document}").into_bytes())
}

fn problem_for(status: StatusCode, is_ambiguous: bool) -> Problem {
    let (code, cause) = match status {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => (
            "head_too_large",
            format!("the head of the request has more than {HEAD_BYTES_MAX} bytes or {FIELDS_MAX} header fields"),
        ),
        _ if is_ambiguous => (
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
    use super::{explain, may_be_refusal};

    const HYPERS: &str =
        "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\ndate: today\r\n\r\n";

    #[test]
    fn hypers_refusal_is_explained_and_keeps_its_fields() {
        assert!(may_be_refusal(HYPERS.as_bytes()));
        for (response, is_ambiguous, code) in [
            (HYPERS.to_owned(), false, "bad_head"),
            (HYPERS.to_owned(), true, "bad_framing"),
            (HYPERS.replace("400", "431"), false, "head_too_large"),
        ] {
            let explained =
                String::from_utf8(explain(response.as_bytes(), is_ambiguous).unwrap()).unwrap();
            let (head, body) = explained.split_once("\r\n\r\n").unwrap();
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
    fn nothing_else_is() {
        let ours = "HTTP/1.1 404 Not Found\r\ncontent-type: application/problem+json\r\ncontent-length: 2\r\n\r\n";
        for response in [
            ours,
            &format!("{ours}{{}}"),
            "HTTP/1.1 400 Bad Request\r\n",
            "",
        ] {
            assert_eq!(explain(response.as_bytes(), false), None, "{response}");
        }
        assert!(!may_be_refusal(b"HTTP/1.1 200 OK\r\n\r\n"));
        assert!(!may_be_refusal(b"a value: 4"));
        assert!(!may_be_refusal(b""));
    }
}
