//! Stores a value's content type and its *coding* (the `Content-Encoding`, such as `gzip`) in one
//! string. The separator is a line feed, which cannot occur in a content type. Without a coding,
//! the string is just the content type.
//!
//! An older release that does not support codings treats the whole string as the content type, and
//! so preserves the coding.

/// The maximum length of a coding. It leaves room for several names, as in `deflate, gzip`.
const CONTENT_ENCODING_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a content encoding is a name such as gzip, or several with commas, and has {CONTENT_ENCODING_BYTES_MAX} bytes at most"
)]
pub struct BadCoding;

/// Joins a content type and a coding into the stored string. The coding `identity` counts as no
/// coding.
pub fn join(content_type: &str, coding: &str) -> Result<String, BadCoding> {
    let coding = coding.trim();
    let is_allowed_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~, \t".contains(&byte);
    if coding.len() > CONTENT_ENCODING_BYTES_MAX || !coding.bytes().all(is_allowed_byte) {
        return Err(BadCoding);
    }
    let has_no_coding = coding.is_empty() || coding.eq_ignore_ascii_case("identity");
    Ok(if has_no_coding {
        content_type.to_owned()
    } else {
        format!("{content_type}\n{coding}")
    })
}

/// Splits the stored string into the content type and the coding. The coding may be empty.
pub fn split(stored_type: &str) -> (&str, &str) {
    // Each read calls this function several times. A plain byte search is faster here than
    // `split_once`, which has a high setup cost.
    let separator_index = stored_type
        .bytes()
        .position(|byte| byte == b'\n')
        .unwrap_or(stored_type.len());
    (
        stored_type.get(..separator_index).unwrap_or_default(),
        stored_type.get(separator_index + 1..).unwrap_or_default(),
    )
}

/// Whether a value with this content type may be displayed as JSON, provided that it parses. This
/// includes `application/x-www-form-urlencoded`, because `curl -d` sends JSON with that type.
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
            let stored_type = join("application/json", coding).unwrap();
            assert_eq!(split(&stored_type), ("application/json", coding));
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
