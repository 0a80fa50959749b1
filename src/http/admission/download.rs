//! Aborts a streamed response when the client loses access.

use axum::BoxError;
use axum::body::{Body, HttpBody};
use axum::http::header;
use axum::response::Response;
use futures_util::StreamExt;

use ringfort_node::Node;
use ringfort_proto::control::credential::Credential;

/// Marks a response that streams a file. Such a response holds little memory, so the client is
/// allowed to read it slowly.
#[derive(Clone, Copy)]
pub struct FileBodyMarker;

/// Checks the credential before each chunk of a download. If it is no longer valid, the body fails
/// with an error, so that the partial download does not look complete.
///
/// Event streams are exempt, because they check access themselves.
pub fn abort_on_access_loss(
    node: &Node,
    credential: Option<Credential>,
    response: Response,
) -> Response {
    let is_streamed_data = response.body().size_hint().exact().is_none()
        && response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_none_or(|content_type| content_type != "text/event-stream");
    let is_download = is_streamed_data || response.extensions().get::<FileBodyMarker>().is_some();
    if !is_download {
        return response;
    }
    let Some(credential) = credential else {
        return response;
    };

    let node = node.clone();
    response.map(|body| {
        Body::from_stream(
            body.into_data_stream()
                .map(move |chunk| -> Result<_, BoxError> {
                    node.control.check_credential(&credential)?;
                    chunk.map_err(axum::Error::into_inner)
                }),
        )
    })
}
