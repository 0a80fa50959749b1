//! Stores a value's `Content-Encoding` after its content type, separated by a line feed, which no
//! content type contains. A value without an encoding stores only its type. A node that does not
//! support encodings treats the whole string as the type, and so preserves it.

/// The limit leaves room for several names, as in `deflate, gzip`.
const CONTENT_ENCODING_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a content encoding is a name such as gzip, or several with commas, and has {CONTENT_ENCODING_BYTES_MAX} bytes at most"
)]
pub struct BadCoding;

/// Builds the stored form of a content type and a content encoding (coding). `identity` means no
/// coding.
pub fn join(content_type: &str, coding: &str) -> Result<String, BadCoding> {
    let coding = coding.trim();
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~, \t".contains(&byte);
    if coding.len() > CONTENT_ENCODING_BYTES_MAX || !coding.bytes().all(is_allowed) {
        return Err(BadCoding);
    }
    let has_no_coding = coding.is_empty() || coding.eq_ignore_ascii_case("identity");
    Ok(if has_no_coding {
        content_type.to_owned()
    } else {
        format!("{content_type}\n{coding}")
    })
}

/// Returns the content type and the coding, which may be empty.
pub fn split(stored: &str) -> (&str, &str) {
    // Each read calls this several times, and the setup of `split_once` alone is slower than this
    // byte search.
    let end = stored
        .bytes()
        .position(|byte| byte == b'\n')
        .unwrap_or(stored.len());
    (
        stored.get(..end).unwrap_or_default(),
        stored.get(end + 1..).unwrap_or_default(),
    )
}

/// Whether a value of this type is shown as JSON if it parses. The type
/// `application/x-www-form-urlencoded` counts too, because `curl -d` sends JSON with that type.
pub fn may_be_json(content_type: &str) -> bool {
    matches!(content_type, "" | "application/json")
        || content_type.to_ascii_lowercase().contains("json")
        || content_type.ends_with("urlencoded")
}

#[cfg(test)]
mod tests {
    use super::{BadCoding, join, split};

    #[test]
    fn a_coding_is_stored_with_the_type_and_identity_is_omitted() {
        for coding in ["gzip", "deflate, gzip", "x-my.coding"] {
            let stored = join("application/json", coding).unwrap();
            assert_eq!(split(&stored), ("application/json", coding));
        }
        for no_coding in ["", " ", "identity", "Identity"] {
            assert_eq!(join("text/plain", no_coding), Ok("text/plain".to_owned()));
        }
        assert_eq!(split("text/plain"), ("text/plain", ""));
        assert_eq!(split(&join("", "br").unwrap()), ("", "br"));
        for bad_coding in ["a\nb", "gzip;q=1", "ä", &"g".repeat(65)] {
            assert_eq!(
                join("text/plain", bad_coding),
                Err(BadCoding),
                "{bad_coding}"
            );
        }
    }
}
