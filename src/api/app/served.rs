//! A request handler of the deployed JavaScript app can let the node supply the response body. The
//! body is either a stream of a bucket's changes (`ctx.live`) or a stored file (`ctx.file`). This
//! module streams that body after the handler has returned.

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;

use crate::files::download::FileRequest;
use ringfort_apps::served::ServedBody;
use ringfort_apps::web::LiveStreamGrant;
use ringfort_base::limits::KEY_BYTES_MAX;
use ringfort_features::watch::subscription::EventId;
use ringfort_http::change_stream;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::kv::key::Key;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The headers that are copied from the app handler's response to a 2xx or 304 response. All others
/// are dropped, because a header such as `Content-Type` could make a browser execute an uploaded
/// file as a web page.
const FORWARDED_HEADERS: [HeaderName; 3] = [
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    HeaderName::from_static("ringfort-app"),
];

/// Responds with the change stream or file that `body` selects. `app_headers` are the headers that
/// the app's handler returned.
pub(super) async fn respond(
    node: Node,
    caller: Caller,
    request: Parts,
    body: ServedBody,
    app_headers: &HeaderMap,
) -> Result<Response, Problem> {
    let mut response = match body {
        ServedBody::Live { bucket, prefix } => {
            stream_changes(node, caller, &request, bucket, prefix).await?
        }
        ServedBody::File { bucket, key } => {
            let file = node
                .files
                .bucket(&bucket)
                .await?
                .file(Key::new(key).map_err(NodeError::from)?);
            let file_request = FileRequest {
                node,
                caller,
                file,
                method: request.method,
                headers: request.headers,
            };

            let mut response = file_request.respond_now().await?;
            response.headers_mut().insert(
                header::CACHE_CONTROL,
                HeaderValue::from_static("private, no-cache"),
            );
            response
        }
    };

    if response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED {
        for name in FORWARDED_HEADERS {
            if let Some(value) = app_headers.get(&name) {
                response.headers_mut().insert(name, value.clone());
            }
        }
    }
    Ok(response)
}

/// Rewrites an error of [`respond`] for a request that is not read-only. The app's handler has
/// already run and may have written data, so the error must report the outcome as unknown.
pub(super) fn with_unknown_outcome(problem: Problem) -> Problem {
    let detail = format!(
        "the app has handled the request, but its stream or file cannot be sent: {}",
        problem.code
    );
    Problem {
        detail,
        outcome: Some("unknown"),
        ..problem
    }
}

async fn stream_changes(
    node: Node,
    caller: Caller,
    request: &Parts,
    bucket: String,
    prefix: Vec<u8>,
) -> Result<Response, Problem> {
    if prefix.len() > KEY_BYTES_MAX {
        let detail = format!("the prefix of a stream has at most {KEY_BYTES_MAX} bytes");
        return Err(Problem::new(
            StatusCode::URI_TOO_LONG,
            "key_too_long",
            detail,
        ));
    }

    let last_event_id = request
        .headers
        .get("last-event-id")
        .and_then(|id| EventId::parse(id.to_str().ok()?));
    let subscription = node
        .watches
        .subscribe(&caller, &bucket, prefix, last_event_id)
        .await?;

    let source = change_stream::KeyChangeSource {
        subscription,
        with_values: true,
    };
    change_stream::respond_for_app(node, caller, source, LiveStreamGrant::new(request, bucket))
}
