//! Lets the app's HTTP handler delegate a response body to the node: a live stream of changes
//! (`ctx.live`) or a stored file (`ctx.file`). The node sends the body after the handler has
//! returned.

use bytes::Bytes;
use http::{HeaderName, Response, StatusCode};
use percent_encoding::percent_decode_str;

use crate::manifest::Manifest;

/// The response header with which the handler requests a body from the node. Its value is
/// `KIND/BUCKET/KEY`, and `prelude/served.js` sets it.
///
/// The node strips this header from every message that the app receives. Otherwise a client or an
/// external server could send the header, and a handler that copies headers into its response would
/// request a body by accident.
pub(crate) const SERVE_HEADER: HeaderName = HeaderName::from_static("ringfort-serve");

/// The response body that the node must supply. It is attached to the handler's response as an
/// extension.
#[derive(Debug, Clone)]
pub enum ServedBody {
    /// A stream of the changes to the keys that start with `prefix`.
    Live {
        bucket: String,
        prefix: Vec<u8>,
    },
    File {
        bucket: String,
        key: Vec<u8>,
    },
}

/// A response extension that marks that the handler may have written data. Even a `GET` handler can
/// write. If the node replaces such a response with an error, the error must not claim that nothing
/// was changed.
#[derive(Debug, Clone, Copy)]
pub struct MayHaveWritten;

/// Replaces the `ringfort-serve` header with a [`ServedBody`] extension. Returns `None` if the
/// header is malformed, or if the manifest does not allow this kind of body for the bucket.
pub(crate) fn resolve_serve_header(
    mut response: Response<Bytes>,
    manifest: &Manifest,
) -> Option<Response<Bytes>> {
    let Some(header_value) = response.headers_mut().remove(SERVE_HEADER) else {
        return Some(response);
    };
    // The app's middleware may have turned the response into an error and left the header in place.
    // Serve no body in that case.
    if response.status() != StatusCode::OK {
        return Some(response);
    }

    let (kind, bucket_and_key) = header_value.to_str().ok()?.split_once('/')?;
    let (bucket, key) = bucket_and_key.split_once('/')?;
    let key = Vec::from_iter(percent_decode_str(key));
    let served_body = match kind {
        "live" if manifest.allows_live_stream(bucket) => ServedBody::Live {
            bucket: bucket.to_owned(),
            prefix: key,
        },
        "file" if manifest.holds_files(bucket) => ServedBody::File {
            bucket: bucket.to_owned(),
            key,
        },
        _ => return None,
    };

    response.extensions_mut().insert(served_body);
    Some(response)
}
