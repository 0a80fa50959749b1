//! Parses bucket names, keys and other parameters from URL paths. The raw path is first split into
//! segments, and each part is then percent-decoded once, into bytes. So `%2F` in a key is a slash,
//! `%FF` is the byte 255, and `..` has no special meaning. A malformed name causes a 400, and a key
//! that is too long causes a 414.

use axum::http::Uri;
use percent_encoding::percent_decode_str;

use crate::problem::Problem;
use ringfort_proto::kv::key::Key;

const KV_PREFIX: &str = "/v1/kv/";
pub const REGISTER_PREFIX: &str = "/v1/register/";
/// The deployed JavaScript app handles every path below this prefix.
pub const APP_PREFIX: &str = "/app/";
/// A request to this path calls a method of one of the app's objects.
pub const OBJECT_CALL_PATH: &str = "/v1/app/call";
/// The path parameter that names the bucket, document or sink of a data route.
pub const RESOURCE_PARAM: Param = Param::from_pattern("/v1/{kind}/{name}");
const WHERE_PREFIX: &str = "/v1/where/";

/// A path parameter: a named segment of a route's path. Unlike axum's `Path` extractor, it refuses
/// malformed percent-escapes, and works without the router.
#[derive(Debug, Clone, Copy)]
pub struct Param {
    segment_index: usize,
}

impl Param {
    /// Creates the parameter at the end of `pattern`, such as `id` in `/v1/tokens/{id}`. The
    /// parameter can also be extracted from longer paths that start with the pattern.
    ///
    /// # Panics
    ///
    /// If the pattern does not end with a parameter. In a constant, the panic is a compile error.
    pub const fn from_pattern(pattern: &str) -> Self {
        let mut rest = pattern.as_bytes();
        assert!(
            matches!(rest, [b'/', .., b'}']),
            "the pattern must end with its parameter"
        );

        let mut slash_count = 0;
        while let [first, tail @ ..] = rest {
            if *first == b'/' {
                slash_count += 1;
            }
            rest = tail;
        }
        Self {
            segment_index: slash_count - 1,
        }
    }

    /// Returns this parameter's percent-decoded value in `uri`.
    pub fn extract(self, uri: &Uri) -> Result<String, Problem> {
        segment(uri.path(), self.segment_index)
    }
}

/// Parses the bucket and key of `/v1/kv/{bucket}/{key}`.
pub fn kv_bucket_and_key(path: &str) -> Result<(String, Key), Problem> {
    split_bucket_and_key(path.strip_prefix(KV_PREFIX).unwrap_or_default())
}

/// Parses the bucket and key of `/v1/where/{bucket}/{key}`, the route that reports which nodes
/// store a key.
pub fn parse_where_path(path: &str) -> Result<(String, Key), Problem> {
    split_bucket_and_key(path.strip_prefix(WHERE_PREFIX).unwrap_or_default())
}

/// Parses the bucket and key of any `/v1/…/{bucket}/{key}`.
pub fn any_bucket_and_key(path: &str) -> Result<(String, Key), Problem> {
    split_bucket_and_key(path.splitn(4, '/').nth(3).unwrap_or_default())
}

/// Parses the bucket and id of `/v1/register/{bucket}/{id}` and the paths below it. Unlike a key,
/// the id ends at the next slash.
pub fn register_bucket_and_id(path: &str) -> Result<(String, Key), Problem> {
    let rest = path.strip_prefix(REGISTER_PREFIX).unwrap_or_default();
    let end = rest
        .match_indices('/')
        .nth(1)
        .map_or(rest.len(), |(offset, _)| offset);
    split_bucket_and_key(rest.get(..end).unwrap_or_default())
}

fn split_bucket_and_key(bucket_and_key: &str) -> Result<(String, Key), Problem> {
    let (bucket, key) = bucket_and_key
        .split_once('/')
        .unwrap_or((bucket_and_key, ""));
    let key = Key::new(percent_decode(key)?).map_err(ringfort_runtime::error::NodeError::from)?;
    Ok((decode_text(bucket)?, key))
}

/// The bucket of `/v1/kv/{bucket}`.
pub fn kv_bucket(path: &str) -> Result<String, Problem> {
    decode_text(path.strip_prefix(KV_PREFIX).unwrap_or_default())
}

/// Returns the decoded path segment at the zero-based `index`. For example, segment 1 of
/// `/v1/buckets/a` is `buckets`.
fn segment(path: &str, index: usize) -> Result<String, Problem> {
    decode_text(
        path.trim_start_matches('/')
            .split('/')
            .nth(index)
            .unwrap_or_default(),
    )
}

/// Percent-decodes once. A `%` without two hexadecimal digits is refused rather than taken
/// literally.
pub fn percent_decode(text: &str) -> Result<Vec<u8>, Problem> {
    if !text.as_bytes().contains(&b'%') {
        return Ok(text.as_bytes().to_vec());
    }

    let mut rest = text;
    while let Some((_, after_percent)) = rest.split_once('%') {
        let is_valid_escape = after_percent
            .as_bytes()
            .first_chunk::<2>()
            .is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        if !is_valid_escape {
            return Err(Problem::bad_request(
                "bad_escape",
                "a `%` must be followed by two hexadecimal digits; `%` itself is `%25`",
            ));
        }
        rest = after_percent;
    }
    Ok(std::borrow::Cow::from(percent_decode_str(text)).into_owned())
}

fn decode_text(text: &str) -> Result<String, Problem> {
    String::from_utf8(percent_decode(text)?)
        .map_err(|_invalid| Problem::bad_request("bad_name", "this name is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::{Param, kv_bucket_and_key, parse_where_path};

    #[test]
    fn key_is_the_path_after_the_bucket_decoded_once() {
        let key_of = |path: &str| kv_bucket_and_key(path).map(|(_, key)| key.as_bytes().to_vec());
        assert_eq!(key_of("/v1/kv/b/a/b"), Ok(b"a/b".to_vec()));
        assert_eq!(key_of("/v1/kv/b/a%2Fb"), Ok(b"a/b".to_vec()));
        assert_eq!(key_of("/v1/kv/b/../x"), Ok(b"../x".to_vec()));
        assert_eq!(key_of("/v1/kv/b/%252e"), Ok(b"%2e".to_vec()));
        assert_eq!(key_of("/v1/kv/b/%ff%00"), Ok(vec![255, 0]));
        assert_eq!(key_of("/v1/kv/b//"), Ok(b"/".to_vec()));
        assert_eq!(key_of("/v1/kv/b/").unwrap_err().status.as_u16(), 400);
        assert_eq!(key_of("/v1/kv/b/%2").unwrap_err().code, "bad_escape");
        assert_eq!(
            key_of(&format!("/v1/kv/b/{}", "k".repeat(1025)))
                .unwrap_err()
                .status
                .as_u16(),
            414
        );
        assert_eq!(kv_bucket_and_key("/v1/kv/b%C3%A4/k").unwrap().0, "bä");
        let (bucket, key) = parse_where_path("/v1/where/b/a%2Fb/c").unwrap();
        assert_eq!((bucket.as_str(), key.as_bytes()), ("b", &b"a/b/c"[..]));
        assert_eq!(
            Param::from_pattern("/v1/buckets/{name}")
                .extract(&"/v1/buckets/air%20ports/export".parse().unwrap()),
            Ok("air ports".to_owned())
        );
    }
}
