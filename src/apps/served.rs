//! Lets the app's HTTP handler delegate a response body to the node: a live stream of changes
//! (`ctx.live`) or a stored file (`ctx.file`). The node sends the body after the handler has
//! returned.

use bytes::Bytes;
use http::{HeaderName, Response, StatusCode};
use percent_encoding::percent_decode_str;

use crate::manifest::Manifest;

/// The header in which `prelude/served.js` names the body to serve, as `KIND/BUCKET/KEY`. The node
/// strips it from everything that the app receives, so a handler that forwards a client's or a
/// server's headers cannot be tricked into setting it.
pub(crate) const SERVE_HEADER: HeaderName = HeaderName::from_static("ringfort-serve");

/// The body that the node must supply, stored as an extension of the handler's response.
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

/// Replaces the `ringfort-serve` header with a [`ServedBody`] extension. Returns `None` if the
/// header is malformed, or if the manifest does not allow its bucket to be served in that way.
pub(crate) fn resolve(
    mut response: Response<Bytes>,
    manifest: &Manifest,
) -> Option<Response<Bytes>> {
    let Some(directive) = response.headers_mut().remove(SERVE_HEADER) else {
        return Some(response);
    };
    // The app's middleware may have turned the response into an error and left the header in place.
    // Serve no body in that case.
    if response.status() != StatusCode::OK {
        return Some(response);
    }

    let (kind, rest) = directive.to_str().ok()?.split_once('/')?;
    let (bucket, key) = rest.split_once('/')?;
    let key = Vec::from_iter(percent_decode_str(key));
    let body = match kind {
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

    response.extensions_mut().insert(body);
    Some(response)
}
