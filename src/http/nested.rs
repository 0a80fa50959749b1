//! Serves nested requests. The app (the JavaScript code deployed on the cluster) sends these to its
//! own node. They pass through the same access checks and handlers as external API requests.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response, StatusCode, header};
use axum::response::IntoResponse;
use futures_util::FutureExt;
use tokio::time::timeout;

use crate::conversation;
use crate::long_poll;
use crate::problem::Problem;
use crate::served::ServedRoutes;
use ringfort_apps::host::{NestedRequestHandler, REPLY_BYTES_MAX, REPLY_TIME};
use ringfort_features::queues::nested::JobRun;

/// Builds the callback through which the app's JavaScript engine sends nested requests. The
/// callback limits the response time and size.
pub fn api_callback(routes: ServedRoutes) -> NestedRequestHandler {
    let routes = Arc::new(routes);
    Arc::new(move |request| {
        let routes = Arc::clone(&routes);
        Box::pin(async move {
            let timeout_error = || {
                Problem::new(
                    StatusCode::GATEWAY_TIMEOUT,
                    "too_slow",
                    "the request exceeded the app call's timeout",
                )
            };

            // Give a request that runs a queue job a longer `time_limit`, so that the timeout of
            // the app call expires first. Only that timeout counts as a failed attempt of the job.
            // If `time_limit` expired first, a slow job would be retried forever.
            let time_limit = if request.extensions().get::<Arc<JobRun>>().is_some() {
                3 * REPLY_TIME
            } else {
                REPLY_TIME
            };
            match timeout(time_limit, handle_request(&routes, request))
                .await
                .unwrap_or_else(|_elapsed| Err(timeout_error()))
            {
                Ok(response) => response,
                Err(problem) => {
                    let (head, body) = problem.into_response().into_parts();
                    Response::from_parts(
                        head,
                        to_bytes(body, REPLY_BYTES_MAX).await.unwrap_or_default(),
                    )
                }
            }
        })
    })
}

async fn handle_request(
    routes: &ServedRoutes,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, Problem> {
    let response = conversation::response_or_500(
        AssertUnwindSafe(routes.respond(request.map(Body::from)))
            .catch_unwind()
            .await,
    );

    // Refuse long polls and event streams. They would hold one of the limited permits for nested
    // requests for a long time, and so block other calls to the app.
    if long_poll::take_deferred(&response).is_some()
        || response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|content_type| content_type == "text/event-stream")
    {
        return Err(Problem::unprocessable(
            "unsuitable",
            "an app cannot wait for changes; nothing was changed",
        ));
    }

    let (head, body) = response.into_parts();
    let body = to_bytes(body, REPLY_BYTES_MAX).await.map_err(|error| {
        Problem::new(
            StatusCode::BAD_GATEWAY,
            "too_large",
            format!("the response has more than 2 MiB, or broke off: {error}"),
        )
    })?;
    Ok(Response::from_parts(head, body))
}
