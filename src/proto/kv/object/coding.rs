//! `Content-Encoding` of a value: how its bytes are coded. It is kept behind the content type, after a line feed, which no type
//! has. So a value without one is stored as ever, and a node that knows nothing of codings keeps and passes it on.

/// Bytes of a value's `Content-Encoding`: several names fit, and no document.
const CONTENT_ENCODING_BYTES_MAX: usize = 64;

/// Why a content coding is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a content encoding is a name such as gzip, or several with commas, and has {CONTENT_ENCODING_BYTES_MAX} bytes at most"
)]
pub struct BadCoding;

/// A content type and the coding of the value, as they are stored. `identity` says that there is none.
pub fn join(content_type: &str, coding: &str) -> Result<String, BadCoding> {
    let coding = coding.trim();
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~, \t".contains(&byte);
    if coding.len() > CONTENT_ENCODING_BYTES_MAX || !coding.bytes().all(fits) {
        return Err(BadCoding);
    }
    let plain = coding.is_empty() || coding.eq_ignore_ascii_case("identity");
    Ok(if plain { content_type.to_owned() } else { format!("{content_type}\n{coding}") })
}

/// The content type and the coding; the second is empty where there is none.
#[must_use]
pub fn split(stored: &str) -> (&str, &str) {
    // Each read comes here several times, and a search by `split_once` takes longer to set up than this one takes.
    let end = stored.bytes().position(|byte| byte == b'\n').unwrap_or(stored.len());
    (stored.get(..end).unwrap_or_default(), stored.get(end + 1..).unwrap_or_default())
}

/// Whether a value of this type is shown as JSON where it parses. Whoever sends JSON with curl's `-d` names a form.
#[must_use]
pub fn may_be_json(content_type: &str) -> bool {
    content_type.is_empty()
        || content_type.to_ascii_lowercase().contains("json")
        || content_type.ends_with("urlencoded")
}

#[cfg(test)]
mod tests {
    use super::{BadCoding, join, split};

    #[test]
    fn a_coding_is_kept_beside_the_type_and_none_leaves_no_trace() {
        for coding in ["gzip", "deflate, gzip", "x-my.coding"] {
            let stored = join("application/json", coding).unwrap();
            assert_eq!(split(&stored), ("application/json", coding));
        }
        for none in ["", " ", "identity", "Identity"] {
            assert_eq!(join("text/plain", none), Ok("text/plain".to_owned()));
        }
        assert_eq!(split("text/plain"), ("text/plain", ""));
        assert_eq!(split(&join("", "br").unwrap()), ("", "br"));
        for bad in ["a\nb", "gzip;q=1", "ä", &"g".repeat(65)] {
            assert_eq!(join("text/plain", bad), Err(BadCoding), "{bad}");
        }
    }
}
