//! Responses whose body the node supplies after the handler's call has ended: those of `ctx.live`
//! and `ctx.file`.

use bytes::Bytes;
use http::{HeaderName, Response, StatusCode};
use percent_encoding::percent_decode_str;

use crate::manifest::Manifest;

/// Carries `KIND/BUCKET/KEY` from `prelude/served.js`. It is removed from everything that the app
/// receives, so a handler that passes foreign headers on cannot be made to set it.
pub(crate) const HEADER: HeaderName = HeaderName::from_static("ringfort-serve");

/// The body that the node must supply, stored as an extension of the handler's response.
#[derive(Debug, Clone)]
pub enum ServedBody {
    Live { bucket: String, prefix: Vec<u8> },
    File { bucket: String, key: Vec<u8> },
}

/// Replaces [`HEADER`] by a [`ServedBody`]. `None` if the manifest does not allow what it names.
pub(crate) fn resolve(
    mut response: Response<Bytes>,
    manifest: &Manifest,
) -> Option<Response<Bytes>> {
    let Some(directive) = response.headers_mut().remove(HEADER) else {
        return Some(response);
    };
    // A middleware that turns the response into a refusal may keep its headers.
    if response.status() != StatusCode::OK {
        return Some(response);
    }

    let (kind, rest) = directive.to_str().ok()?.split_once('/')?;
    let (bucket, key) = rest.split_once('/')?;
    let key = Vec::from_iter(percent_decode_str(key));
    let body = match kind {
        "live" if manifest.allows_live(bucket) => ServedBody::Live {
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
