//! Records a download in the metrics when its body ends, which may be hours after its headers were
//! sent.

use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::Response;
use http_body_util::BodyExt;

use super::record_outcome;
use crate::activity::DOWNLOADS;
use ringfort_node::Node;
use ringfort_observe::outcomes::{Series, SeriesKind, SeriesResult};
use ringfort_runtime::outcomes::Outcome;

pub(super) struct DownloadTracker {
    node: Node,
    series: Series,
    /// The time from the start of the request until the response headers were ready.
    time_to_headers: Duration,
    unsent_bytes: usize,
}

impl DownloadTracker {
    /// Wraps the response body, so that the download is counted as complete or unfinished when the
    /// body is dropped. A response that is empty or has no `Content-Length` is counted as complete
    /// at once.
    pub(super) fn track(
        node: &Node,
        series: Series,
        time_to_headers: Duration,
        response: &mut Response,
    ) {
        let content_length = response
            .headers()
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let mut tracker = Self {
            node: node.clone(),
            series,
            time_to_headers,
            unsent_bytes: content_length.unwrap_or(0),
        };
        if tracker.unsent_bytes > 0 {
            *response.body_mut() =
                Body::new(std::mem::take(response.body_mut()).map_frame(move |frame| {
                    tracker.record_sent_bytes(frame.data_ref().map_or(0, bytes::Bytes::len));
                    frame
                }));
        }
    }

    fn record_sent_bytes(&mut self, bytes: usize) {
        self.unsent_bytes = self.unsent_bytes.saturating_sub(bytes);
    }
}

impl Drop for DownloadTracker {
    fn drop(&mut self) {
        let result = if self.unsent_bytes == 0 {
            SeriesResult::Ok
        } else {
            SeriesResult::Unfinished
        };
        let outcome = Outcome::new(DOWNLOADS, (SeriesKind::Bucket, &self.series.object), result);
        record_outcome(
            &self.node,
            &Outcome {
                token_name: &self.series.token,
                duration: self.time_to_headers,
                ..outcome
            },
        );
    }
}
